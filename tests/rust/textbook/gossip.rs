//! All members converge on the same value, and no member replaces a newer value with an older one.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::Effect;
use coterie_core::base::time::Instant;
use coterie_core::textbook::gossip::{Gossip, GossipEvent, GossipRequest, GossipVersion, ROUND, Versioned};
use coterie_core::verification::check::Violation;
use coterie_core::verification::sim::{NoApplication, ProcessView, World, WorldSettings, WorldWatch};

use super::{CALM, Callers, HORIZON, broken};

#[derive(Default)]
struct Judge {
    written: BTreeMap<GossipVersion, Bytes>,
    current: BTreeMap<NodeId, GossipVersion>,
    acknowledged: GossipVersion,
}

impl WorldWatch<Gossip, NoApplication> for Judge {
    fn recovered(&mut self, _at: Instant, node: NodeId, records: &[Versioned]) -> Result<(), Violation> {
        self.current.insert(node, records.last().map_or_default(|last| last.version));
        Ok(())
    }

    fn effect(
        &mut self,
        seen: &ProcessView<'_, Gossip, NoApplication>,
        effect: &Effect<Gossip>,
    ) -> Result<(), Violation> {
        match effect {
            Effect::Answer(_, Ok(version)) => self.acknowledged = self.acknowledged.max(*version),
            Effect::Notify(GossipEvent::Changed { to, .. }) => {
                let before = self.current.insert(seen.node, to.version).unwrap_or_default();
                if before >= to.version {
                    let detail = format!("{:?}: {:?} after {before:?}", seen.node, to.version);
                    return Err(Violation::new("no member goes back", detail));
                }
            }
            // A value that is sent to other members.
            Effect::Send(_, coterie_core::textbook::gossip::GossipMessage::Value(value)) => {
                return self.check_sent(value);
            }
            _ => {}
        }
        Ok(())
    }

    fn promised(
        &mut self,
        _seen: &ProcessView<'_, Gossip, NoApplication>,
        _to: NodeId,
        message: &coterie_core::textbook::gossip::GossipMessage,
    ) -> Result<(), Violation> {
        match message {
            coterie_core::textbook::gossip::GossipMessage::Value(value) => self.check_sent(value),
            coterie_core::textbook::gossip::GossipMessage::Offer(_) => Ok(()),
        }
    }
}

impl Judge {
    fn check_sent(&mut self, value: &Versioned) -> Result<(), Violation> {
        let known = self.written.entry(value.version).or_insert_with(|| value.value.clone());
        if *known == value.value {
            return Ok(());
        }
        let detail = format!("{:?}: {known:?} and {:?}", value.version, value.value);
        Err(Violation::new("no two writes have one version", detail))
    }
}

fn run(seed: u64, make: impl Fn(Gossip) -> Gossip + Send + 'static) -> Result<(), String> {
    let members = 2 + seed % 4;
    let make = move |id| make(Gossip::new(id, (1..=members).map(NodeId)));
    let load = Callers::new(seed, Duration::from_millis(50), |_, count| {
        GossipRequest::Write(count.to_string().into())
    });
    let mut world: World<Gossip, NoApplication, Judge, Callers<Gossip>> =
        World::with(broken(seed, members), make, Judge::default(), load);
    world.run(HORIZON + CALM).map_err(|failure| failure.to_string())?;
    let ends: Vec<_> = world.nodes().map(|node| world.machine(node).map(Gossip::current)).collect();
    if ends.windows(2).any(|pair| pair[0] != pair[1]) {
        return Err(format!("seed {seed}: members differ at the end: {ends:?}"));
    }
    match ends[0] {
        Some(end) if end.version >= world.watch().acknowledged => Ok(()),
        _ => Err(format!(
            "seed {seed}: {:?} was acknowledged, {:?} is left",
            world.watch().acknowledged,
            ends[0]
        )),
    }
}

#[test]
#[ignore = "slow"]
fn members_converge_under_all_faults() {
    for seed in 0..300 {
        run(seed, |machine| machine).unwrap_or_else(|error| panic!("{error}"));
    }
}

/// In each round, nearly every member sends to another one, so the number of members that know a value about
/// doubles.
#[test]
#[ignore = "slow"]
fn a_value_spreads_in_a_logarithmic_number_of_rounds() {
    for members in [4_u64, 16, 64, 256] {
        let logarithm = members.ilog2();
        let worst = (0..10).map(|seed| {
            let make = move |id| Gossip::new(id, (1..=members).map(NodeId));
            let mut world = World::<Gossip>::new(WorldSettings::new(seed, members), make);
            world.request(NodeId(1), GossipRequest::Write("news".into()));
            let all_have = |world: &World<Gossip>| {
                world
                    .nodes()
                    .all(|node| world.machine(node).is_some_and(|machine| machine.current().value == "news"))
            };
            let done = world.run_until(ROUND * 10 * logarithm, all_have).expect("nothing is watched");
            assert!(done, "{members} members, seed {seed}");
            (world.now() - Instant::ZERO).as_secs_f64() / ROUND.as_secs_f64()
        });
        let worst = worst.fold(0.0, f64::max);
        println!("{members} members: {worst:.1} rounds at most");
        assert!(worst <= 3.0 * f64::from(logarithm) + 3.0, "{members} members: {worst} rounds");
    }
}

#[cfg(feature = "mutants")]
#[test]
fn planted_bugs_of_gossip_are_found() {
    use coterie_core::textbook::gossip::GossipMutant::{
        CountsItsOwnWrites, KeepsItsOwnOfTwo, KeepsWhatIsNewer, SpreadsBeforeItsRecord,
    };
    let all = [KeepsItsOwnOfTwo, CountsItsOwnWrites, SpreadsBeforeItsRecord, KeepsWhatIsNewer];
    super::find(&all, 10_000, |seed, mutant| run(seed, move |machine| machine.with(mutant)));
}
