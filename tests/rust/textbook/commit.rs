//! Either all members commit or none does. With three phases, no member waits for a coordinator that is gone.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::{Application, Effect};
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::textbook::commit::{
    Commit, CommitEvent, CommitRequest, CommitSettings, CommitState, Phases,
};
use coterie_core::verification::check::Violation;
use coterie_core::verification::sim::{
    self, Fault, FaultKind, FaultPlan, Links, LoadRequests, ProcessView, SimulatedHost, World, WorldLoad,
    WorldWatch,
};

use super::{CALM, HORIZON};

const COORDINATOR: NodeId = NodeId(1);

/// Votes yes, unless it is the fifth member.
struct Voter(bool);

impl Application<Commit> for Voter {
    fn hear(&mut self, event: CommitEvent) -> Vec<CommitRequest> {
        if event == CommitEvent::Prepare { vec![CommitRequest::Vote(self.0)] } else { Vec::new() }
    }
}

impl SimulatedHost<Commit> for Voter {
    type Disk = ();

    fn open(id: NodeId, (): ()) -> Self {
        Self(id != NodeId(5))
    }

    fn crash(self, _random: &mut Random) {}
}

#[derive(Default)]
struct Judge {
    decided: Option<bool>,
    prepared: BTreeSet<NodeId>,
}

impl WorldWatch<Commit, Voter> for Judge {
    fn recovered(&mut self, _at: Instant, node: NodeId, records: &[CommitState]) -> Result<(), Violation> {
        if records.is_empty() {
            self.prepared.remove(&node);
        }
        Ok(())
    }

    fn effect(
        &mut self,
        seen: &ProcessView<'_, Commit, Voter>,
        effect: &Effect<Commit>,
    ) -> Result<(), Violation> {
        match effect {
            Effect::Persist(CommitState::Prepared) => drop(self.prepared.insert(seen.node)),
            Effect::Notify(CommitEvent::Decided(commits)) => {
                let decided = *self.decided.get_or_insert(*commits);
                if decided != *commits {
                    let detail = format!("{:?}: {commits}, others: {decided}", seen.node);
                    return Err(Violation::new("all do it or none does", detail));
                }
                if *commits && seen.node != COORDINATOR && !self.prepared.contains(&seen.node) {
                    let detail = format!("{:?} has never voted for it", seen.node);
                    return Err(Violation::new("what is committed was prepared", detail));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Asks the coordinator to commit, once, at the given time.
struct Begin(Duration);

impl WorldLoad<Commit> for Begin {
    fn begin(&mut self, asks: &mut LoadRequests<'_, Commit>) {
        asks.wake_at(Instant::ZERO + self.0, 0);
    }

    fn wake(&mut self, _token: u64, asks: &mut LoadRequests<'_, Commit>) {
        asks.request(COORDINATOR, CommitRequest::Commit);
    }
}

type Transaction = World<Commit, Voter, Judge, Begin>;

fn transaction(
    world: sim::WorldSettings,
    phases: Phases,
    change: impl FnOnce(&mut CommitSettings),
) -> Transaction {
    begun(world, Duration::from_millis(1), phases, change)
}

fn begun(
    world: sim::WorldSettings,
    at: Duration,
    phases: Phases,
    change: impl FnOnce(&mut CommitSettings),
) -> Transaction {
    let participants = (2..=world.members).map(NodeId);
    let mut settings = CommitSettings::new(phases, COORDINATOR, participants);
    change(&mut settings);
    World::with(world, move |id| Commit::new(id, settings.clone()), Judge::default(), Begin(at))
}

/// Runs a simulation to its end, and checks that each participant knows the outcome. Returns whether the
/// transaction was committed.
fn ends(world: &mut Transaction) -> Result<bool, String> {
    world.run(HORIZON + CALM).map_err(|failure| failure.to_string())?;
    let open = world.nodes().find(|node| {
        let state = world.machine(*node).map(Commit::state);
        state.is_some_and(|state| {
            matches!(state, CommitState::Asked | CommitState::Prepared | CommitState::Ready)
        })
    });
    match open {
        Some(node) => Err(format!("seed {}: {node:?} does not know how it ended", world.seed())),
        None => Ok(world.watch().decided == Some(true)),
    }
}

fn in_two_phases(seed: u64, change: impl FnOnce(&mut CommitSettings)) -> Result<bool, String> {
    let at = Duration::from_micros(Random::new(seed).below(HORIZON.as_micros() as u64));
    ends(&mut begun(super::broken(seed, 3 + seed % 3), at, Phases::Two, change))
}

const DELAY: Duration = Duration::from_millis(10);

/// Runs a three-phase commit. Members crash, possibly while sending, so that only some members get a message.
/// All restart eventually, and there are no other faults.
fn in_three_phases(seed: u64, change: impl FnOnce(&mut CommitSettings)) -> Result<bool, String> {
    let members = 3 + seed % 3;
    let mut random = Random::new(seed);
    let mut world = transaction(sim::WorldSettings::new(seed, members), Phases::Three, |settings| {
        settings.delay = DELAY;
        change(settings);
    });
    for _ in 0..random.below(7) {
        for _ in 0..random.below(30) {
            world.step();
        }
        let node = NodeId(1 + random.below(members));
        if random.below(3) == 0 {
            world.restart(node);
            continue;
        }
        let loss = FaultKind::Drop { on: Links { from: Some(node), to: None }, rate: 0.5 };
        world.strike(DELAY / 10, loss);
        world.step();
        world.step();
        world.crash(node);
        // Let the message loss end, so that the member's messages arrive after its restart.
        world.run(DELAY / 10).map_err(|failure| failure.to_string())?;
    }
    for node in world.nodes() {
        world.restart(node);
    }
    ends(&mut world)
}

#[test]
#[ignore = "slow"]
fn two_phase_commit_is_safe_under_all_faults() {
    let committed =
        (0..500).filter(|seed| in_two_phases(*seed, |_| {}).unwrap_or_else(|error| panic!("{error}")));
    let committed = committed.count();
    assert!(committed > 50, "only {committed} were committed");
}

#[test]
#[ignore = "slow"]
fn three_phase_commit_is_safe_under_crashes() {
    let holds = |seed: &u64| in_three_phases(*seed, |_| {}).unwrap_or_else(|error| panic!("{error}"));
    let committed = (0..5_000).filter(holds).count();
    assert!(committed > 1_000, "only {committed} were committed");
}

/// The coordinator crashes permanently once all members have voted. With two phases the members wait for it;
/// with three they do not.
#[test]
fn only_two_phase_commit_blocks() {
    for (phases, ends) in [(Phases::Two, false), (Phases::Three, true)] {
        let mut world = transaction(sim::WorldSettings::new(1, 4), phases, |_| {});
        let voted = |world: &Transaction| {
            (2..=4).all(|node| {
                world.machine(NodeId(node)).is_some_and(|machine| machine.state() == CommitState::Prepared)
            })
        };
        assert!(world.run_until(Duration::from_secs(1), voted).expect("nothing is violated"));
        world.crash(COORDINATOR);
        world.run(Duration::from_secs(60)).expect("nothing is violated");
        let states: Vec<_> =
            (2..=4).filter_map(|node| world.machine(NodeId(node)).map(Commit::state)).collect();
        let known = states.iter().all(|state| state.outcome().is_some());
        assert_eq!(known, ends, "{phases:?}: {states:?}");
    }
}

/// Three-phase commit does not claim to survive a partition: the two sides may decide differently.
#[test]
fn a_partition_breaks_three_phase_but_not_two_phase_commit() {
    let breaks = |seed: &u64, phases| {
        let mut random = Random::new(*seed);
        let side = (1..=4).map(NodeId).filter(|_| random.below(2) == 0).collect();
        let start = Duration::from_micros(1_000 + random.below(2_000));
        let mut world = sim::WorldSettings::new(*seed, 4);
        world.faults =
            FaultPlan::new([Fault::new(start, Duration::from_secs(2), FaultKind::Partition { side })]);
        let mut world = transaction(world, phases, |settings| settings.delay = DELAY);
        world.run(HORIZON + CALM).is_err()
    };
    assert!((0..1_000).any(|seed| breaks(&seed, Phases::Three)));
    assert!(!(0..1_000).any(|seed| breaks(&seed, Phases::Two)));
}

#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn planted_bugs_of_commit_are_found() {
    use coterie_core::textbook::commit::CommitMutant::{
        self, AbortsWhenInDoubt, DecidesBeforeItsRecord, OneVoteIsMissing, VotesBeforeItsRecord,
    };
    let all = [OneVoteIsMissing, VotesBeforeItsRecord, AbortsWhenInDoubt, DecidesBeforeItsRecord];
    super::find(&all, 5_000, |seed, mutant| {
        in_two_phases(seed, |settings| settings.mutant = Some(mutant)).map(drop)
    });
    super::find(&[CommitMutant::AbortsWhatIsReady], 5_000, |seed, mutant| {
        in_three_phases(seed, |settings| settings.mutant = Some(mutant)).map(drop)
    });
}
