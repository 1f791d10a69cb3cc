//! One value is chosen, and it is one that was proposed.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::Effect;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::textbook::paxos::{Paxos, PaxosEvent, PaxosRequest};
use coterie_core::verification::check::Violation;
use coterie_core::verification::sim::{Latency, NoApplication, ProcessView, World, WorldWatch};

use super::{CALM, Callers, HORIZON, broken};

#[derive(Default)]
struct Judge {
    proposed: BTreeSet<Bytes>,
    chosen: Option<Bytes>,
}

impl WorldWatch<Paxos, NoApplication> for Judge {
    fn asked(&mut self, _at: Instant, _node: NodeId, _id: RequestId, request: &PaxosRequest) {
        let PaxosRequest::Propose(value) = request;
        self.proposed.insert(value.clone());
    }

    fn effect(
        &mut self,
        seen: &ProcessView<'_, Paxos, NoApplication>,
        effect: &Effect<Paxos>,
    ) -> Result<(), Violation> {
        let Effect::Notify(PaxosEvent::Chosen(value)) = effect else { return Ok(()) };
        let chosen = self.chosen.get_or_insert_with(|| value.clone());
        if chosen != value {
            let detail = format!("{:?} and, says {:?}, {value:?}", chosen, seen.node);
            return Err(Violation::new("one value is chosen", detail));
        }
        if self.proposed.contains(value) {
            return Ok(());
        }
        Err(Violation::new("what is chosen was proposed", format!("{value:?}")))
    }
}

fn run(seed: u64, make: impl Fn(Paxos) -> Paxos + Send + 'static) -> Result<(), String> {
    let members = 3 + seed % 3;
    let make = move |id| make(Paxos::new(id, (1..=members).map(NodeId)));
    let mut load = Callers::new(seed, Duration::from_millis(5), |_, count| {
        PaxosRequest::Propose(count.to_string().into())
    });
    // Paxos finishes quickly, so start it while faults are active, and make many messages late or lost.
    load.from = Duration::from_micros(Random::new(seed).below(HORIZON.as_micros() as u64 / 2));
    let mut settings = broken(seed, members);
    settings.network.drop = 0.2;
    settings.network.latency = Latency::new(Duration::from_micros(50), Duration::from_millis(5));
    let mut world: World<Paxos, NoApplication, Judge, Callers<Paxos>> =
        World::with(settings, make, Judge::default(), load);
    world.run(HORIZON + CALM).map_err(|failure| failure.to_string())?;
    // If all members that knew the value crashed at the same time, none may know it now. The next request
    // would recover it.
    let knows = |node: &NodeId| world.machine(*node).is_some_and(|machine| machine.chosen().is_some());
    match world.nodes().find(|node| !knows(node)) {
        Some(node) if world.nodes().any(|node| knows(&node)) => {
            Err(format!("seed {seed}: {node:?} never learned the value"))
        }
        _ => Ok(()),
    }
}

#[test]
#[ignore = "slow"]
fn one_value_is_chosen_under_all_faults() {
    for seed in 0..1_000 {
        run(seed, |machine| machine).unwrap_or_else(|error| panic!("{error}"));
    }
}

#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn planted_bugs_of_paxos_are_found() {
    use coterie_core::textbook::paxos::PaxosMutant::{
        AcceptsBelowItsPromise, HalfIsEnough, InsistsOnItsValue,
    };
    let all = [InsistsOnItsValue, AcceptsBelowItsPromise, HalfIsEnough];
    super::find(&all, 5_000, |seed, mutant| run(seed, move |machine| machine.with(mutant)));
}
