//! False evidence that a leader is gone, such as a broken connection, costs at most an election and never
//! causes a stale read. `docs/design.md` promises both: evidence ends leader stickiness, but never a lease.

use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::raft::{self, LeaderLease, Raft, RaftRole, Term};
use coterie_core::replica::{self, Replica};
use coterie_core::verification::sim::standard::replicated::{self, Replicated, ReplicatedScenario};
use coterie_core::verification::sim::{
    ClientOperation, ClientWorkload, Fault, FaultKind, FaultPlan, LEADER, WorldFailure, WorldSettings,
};

const MEMBERS: u64 = 5;
/// The time allowed for the first election.
const FIRST_ELECTION: Duration = Duration::from_secs(2);
/// How long the simulation is observed after the first election.
const OBSERVED: Duration = Duration::from_secs(28);
const INTERVAL: Duration = Duration::from_millis(400);
const SEEDS: u64 = 16;

/// With leases, heartbeats still arrive and renew the lease, so misled members do not even request votes.
#[test]
#[ignore = "slow"]
fn false_evidence_costs_nothing_while_a_lease_is_renewed() {
    let totals = over_seeds(&settings());
    println!("with leases: {totals:?}");
    assert!(totals.elections <= totals.false_reports / 20 && totals.reads > 10_000, "{totals:?}");
}

#[test]
#[ignore = "slow"]
fn false_evidence_costs_at_most_an_election_and_never_a_stale_read() {
    let totals = over_seeds(&raft::RaftSettings { lease: None, ..settings() });
    println!("without leases: {totals:?}");
    // Otherwise the evidence had no effect, and nothing was tested.
    assert!(totals.elections > totals.false_reports / 4 && totals.reads > 10_000, "{totals:?}");
    assert!(totals.costs_an_election(), "more than an election: {totals:?}");
}

#[derive(Debug, Default)]
struct Totals {
    false_reports: u64,
    elections: u64,
    reads: u64,
    gap_median: Duration,
    /// The 99th percentile.
    gap_p99: Duration,
    gap_max: Duration,
}

impl Totals {
    /// Returns whether each leaderless period was no longer than an election. An election takes messages and
    /// syncs, and a few pauses when votes are split, but no member waits for a timeout.
    fn costs_an_election(&self) -> bool {
        self.gap_p99 <= Duration::from_millis(50) && self.gap_max <= settings().election_timeout
    }
}

fn over_seeds(settings: &raft::RaftSettings) -> Totals {
    let (mut totals, mut gaps) = (Totals::default(), Vec::new());
    for seed in 0..SEEDS {
        let mut world = world(seed, &false_report, settings.clone());
        let run = watch(&mut world).unwrap_or_else(|failure| panic!("{failure}"));
        let false_reports =
            world.statistics().faults[FaultKind::FalseEvidence { about: LEADER, refused: false }.number()];
        assert!(
            run.elections <= false_reports,
            "seed {seed}: {} elections by {false_reports} rumours",
            run.elections
        );
        totals.false_reports += false_reports;
        totals.elections += run.elections;
        totals.reads += world.watch().requests.counts().0;
        gaps.extend(run.gaps);
    }
    gaps.sort_unstable();
    let at = |rank: usize| gaps.get(rank).copied().unwrap_or_default();
    (totals.gap_median, totals.gap_p99) = (at(gaps.len() / 2), at(gaps.len() * 99 / 100));
    totals.gap_max = at(gaps.len().saturating_sub(1));
    totals
}

/// Failover does not wait for an election timeout (300 ms here). It waits only for the lease, if one was
/// granted.
#[test]
#[ignore = "slow"]
fn a_leader_that_dies_is_replaced_within_milliseconds() {
    for (lease, bound) in
        [(None, Duration::from_millis(10)), (Some(LeaderLease::default()), Duration::from_millis(50))]
    {
        let raft = raft::RaftSettings { lease, ..settings() };
        let mut gaps = Vec::new();
        for seed in 0..3 {
            let mut world = world(seed, &leader_crash, raft.clone());
            gaps.extend(watch(&mut world).unwrap_or_else(|failure| panic!("{failure}")).gaps);
        }
        gaps.sort_unstable();
        let at = |share: usize| gaps[(gaps.len() - 1) * share / 100];
        println!("{} deaths, {lease:?}: {:?}, 90 %: {:?}, most {:?}", gaps.len(), at(50), at(90), at(100));
        assert!(gaps.len() > 100 && at(50) < bound, "{} gaps, median {:?}", gaps.len(), at(50));
    }
}

/// On a busy machine messages take milliseconds, so two survivors often ask each other for pre-votes at the
/// same time. If neither gave way, they would split the vote.
#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn two_survivors_that_campaign_at_the_same_time_rarely_split_the_vote() {
    let slow_deaths = |mutant| {
        let (mut gaps, ms) = (Vec::new(), Duration::from_millis);
        for seed in 0..8 {
            let mut settings = WorldSettings::new(seed, 3);
            settings.network.latency = coterie_core::verification::sim::Latency::new(ms(1), ms(2));
            let raft = raft::RaftSettings { lease: None, mutant, ..self::settings() };
            let mut world = world_of(settings, &leader_crash, raft);
            gaps.extend(watch(&mut world).unwrap_or_else(|failure| panic!("{failure}")).gaps);
        }
        gaps.sort_unstable();
        let at = |share: usize| gaps[(gaps.len() - 1) * share / 100];
        println!("{} deaths, {mutant:?}: {:?}, 75 %: {:?}", gaps.len(), at(50), at(75));
        at(75)
    };
    assert!(slow_deaths(None) * 2 < slow_deaths(Some(raft::RaftMutant::BothCandidatesGoOn)));
}

/// Members cut off from the leader believe that it is gone, while the leader keeps serving reads under its
/// lease.
#[test]
#[ignore = "slow"]
fn a_partitioned_leader_that_is_reported_dead_serves_no_stale_read() {
    for seed in 0..4 {
        let mut world = world(seed, &false_report_and_partition, settings());
        let run = watch(&mut world).unwrap_or_else(|failure| panic!("{failure}"));
        println!("cut off: {} elections", run.elections);
        assert!(run.elections > 20, "seed {seed}: {} elections", run.elections);
    }
}

#[cfg(feature = "mutants")]
#[test]
fn mutants_that_let_evidence_end_a_lease_are_detected() {
    let mut mixed = settings();
    mixed.mutant = Some(raft::RaftMutant::EvidenceEndsTheLease);
    let caught = (0..6).find_map(|seed| {
        let failure = watch(&mut world(seed, &false_report_and_partition, mixed.clone())).err()?;
        Some((seed + 1, failure))
    });
    let (worlds, failure) = caught.expect("in its first worlds");
    println!("in world {worlds}: {}", failure.violation);
}

/// This bug is slow but safe, so no checker finds a violation.
#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn a_mutant_whose_false_evidence_costs_more_than_an_election_is_detected() {
    let mutant = Some(raft::RaftMutant::PreVoteIsForgotten);
    let totals = over_seeds(&raft::RaftSettings { lease: None, mutant, ..settings() });
    println!("with the mutant: {totals:?}");
    assert!(!totals.costs_an_election(), "{totals:?}");
}

fn settings() -> raft::RaftSettings {
    raft::RaftSettings {
        lease: Some(LeaderLease::default()),
        heartbeat_interval: Duration::from_millis(10),
        ..raft::RaftSettings::default()
    }
}

fn world(seed: u64, faults: &dyn Fn(Duration) -> Vec<Fault>, raft: raft::RaftSettings) -> Replicated {
    world_of(WorldSettings::new(seed, MEMBERS), faults, raft)
}

fn world_of(
    mut world: WorldSettings,
    faults: &dyn Fn(Duration) -> Vec<Fault>,
    raft: raft::RaftSettings,
) -> Replicated {
    let starts =
        (0u32..).map(|number| FIRST_ELECTION + INTERVAL * number).take_while(|start| *start < OBSERVED);
    world.faults = FaultPlan::new(starts.flat_map(faults));
    let clients = ClientWorkload {
        count: 6,
        rate: 300.0,
        operations: vec![ClientOperation::Put, ClientOperation::Get, ClientOperation::LeaseGet],
        keys: 2,
        ..ClientWorkload::default()
    };
    let replica = replica::ReplicaSettings { raft, ..replica::ReplicaSettings::default() };
    ReplicatedScenario { world, replica, clients, orders: None }.build()
}

fn false_report(start: Duration) -> Vec<Fault> {
    let refused = start.as_millis().is_multiple_of(800);
    vec![Fault::new(start, Duration::from_millis(30), FaultKind::FalseEvidence { about: LEADER, refused })]
}

fn leader_crash(start: Duration) -> Vec<Fault> {
    vec![Fault::new(start, Duration::from_millis(200), FaultKind::Crash { node: LEADER })]
}

fn false_report_and_partition(start: Duration) -> Vec<Fault> {
    let cut = FaultKind::Partition { side: vec![LEADER] };
    let mut faults = false_report(start);
    faults.push(Fault::new(start, Duration::from_millis(150), cut));
    faults
}

struct Run {
    /// The number of terms that began after the first election.
    elections: u64,
    /// The length of each period in which no member led the newest term.
    gaps: Vec<Duration>,
}

/// Runs a simulation, and checks for a leader at short intervals.
fn watch(world: &mut Replicated) -> Result<Run, WorldFailure> {
    const STEP: Duration = Duration::from_micros(200);
    world.run(FIRST_ELECTION)?;
    let (first, _) = newest(world);
    let (mut gaps, mut gap) = (Vec::new(), Duration::ZERO);
    for _ in 0..OBSERVED.as_micros() / STEP.as_micros() {
        world.run(STEP)?;
        let (_, led) = newest(world);
        if !led {
            gap += STEP;
        } else if !gap.is_zero() {
            gaps.push(std::mem::take(&mut gap));
        }
    }
    world.finish(replicated::ReplicatedChecker::finish)?;
    Ok(Run { elections: newest(world).0 - first, gaps })
}

/// Returns the newest term, and whether a member leads it.
fn newest(world: &Replicated) -> (Term, bool) {
    let members = || world.nodes().filter_map(|node: NodeId| world.machine(node)).map(Replica::raft);
    let term = members().map(Raft::term).max().unwrap_or(0);
    (term, members().any(|raft| raft.term() == term && raft.role() == RaftRole::Leader))
}
