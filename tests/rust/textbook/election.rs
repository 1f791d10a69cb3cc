//! No term has two leaders, and eventually the member with the greatest weight leads.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::Effect;
use coterie_core::textbook::election::{Election, ElectionEvent, ElectionRequest, ElectionTerm};
use coterie_core::verification::check::Violation;
use coterie_core::verification::sim::{NoApplication, ProcessView, World, WorldWatch};

use super::{CALM, Callers, HORIZON, broken};

#[derive(Default)]
struct Judge {
    leaders: BTreeMap<ElectionTerm, NodeId>,
}

impl WorldWatch<Election, NoApplication> for Judge {
    fn effect(
        &mut self,
        seen: &ProcessView<'_, Election, NoApplication>,
        effect: &Effect<Election>,
    ) -> Result<(), Violation> {
        let Effect::Notify(ElectionEvent::Elected { term, leader }) = effect else { return Ok(()) };
        let known = self.leaders.entry(*term).or_insert(*leader);
        if known == leader {
            return Ok(());
        }
        let detail = format!("term {term}: {known:?} and, says {:?}, {leader:?}", seen.node);
        Err(Violation::new("one leader a term", detail))
    }
}

fn run(seed: u64, make: impl Fn(Election) -> Election + Send + 'static) -> Result<(), String> {
    let members = 3 + seed % 3;
    let weight = move |id: NodeId| seed.rotate_right(7 * id.0 as u32) % 10;
    let make = move |id| make(Election::new(id, (1..=members).map(NodeId), weight(id)));
    let load =
        Callers::new(seed, Duration::from_millis(500), |random, _| ElectionRequest::Weigh(random.below(10)));
    let mut world: World<Election, NoApplication, Judge, Callers<Election>> =
        World::with(broken(seed, members), make, Judge::default(), load);
    world.run(HORIZON + CALM).map_err(|failure| failure.to_string())?;
    let machines: Vec<(NodeId, &Election)> =
        world.nodes().filter_map(|node| Some((node, world.machine(node)?))).collect();
    let heaviest =
        machines.iter().max_by_key(|(node, machine)| (machine.weight(), *node)).map(|(node, _)| *node);
    match machines.iter().find(|(_, machine)| machine.leader() != heaviest) {
        Some((node, machine)) => {
            Err(format!("seed {seed}: {heaviest:?} is the heaviest; {node:?} follows {:?}", machine.leader()))
        }
        None => Ok(()),
    }
}

#[test]
#[ignore = "slow"]
fn each_term_has_one_leader_and_the_heaviest_member_eventually_leads() {
    for seed in 0..300 {
        run(seed, |machine| machine).unwrap_or_else(|error| panic!("{error}"));
    }
}

#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn planted_bugs_of_the_election_are_found() {
    use coterie_core::textbook::election::ElectionMutant::{
        HalfIsEnough, LighterLeaderStays, VotesBeforeItsRecord, VotesTwice,
    };
    let all = [VotesTwice, VotesBeforeItsRecord, HalfIsEnough, LighterLeaderStays];
    super::find(&all, 20_000, |seed, mutant| run(seed, move |machine| machine.with(mutant)));
}
