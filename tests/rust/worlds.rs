//! The standard simulations of Raft: random faults, all invariants, and progress once the faults heal.

use std::assert_matches;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::raft::{Raft, RaftAnswer, RaftRequest, RaftSettings};
use coterie_core::verification::sim::standard::{EPILOGUE, HORIZON};
use coterie_core::verification::sim::{
    ByteMedium, DiskSettings, Fault, FaultKind, FaultPlan, Latency, NetworkSettings, replay,
};

use crate::raft_simulation::{self, Standard, StandardScenario};

#[test]
#[ignore = "slow"]
fn standard_simulations_keep_their_invariants() {
    let mut faults = [0; FaultKind::NAMES.len()];
    let (mut steps, mut reads, mut writes) = (0, 0, 0);
    for seed in 0..30 {
        let world = raft_simulation::run(seed).unwrap_or_else(|failure| panic!("{failure}"));
        steps += world.steps();
        let (read, written) = world.watch().requests.counts();
        (reads, writes) = (reads + read, writes + written);
        for (sum, count) in faults.iter_mut().zip(world.statistics().faults) {
            *sum += count;
        }
    }
    println!("{steps} inputs, {reads} reads, {writes} writes");
    for (name, count) in FaultKind::NAMES.iter().zip(faults) {
        println!("{count:>6} {name}");
    }
    assert!(reads > 20_000 && writes > 20_000, "{reads} reads, {writes} writes");
}

/// A follower's whole window of in-flight appends is lost. Meanwhile the leader compacts those entries.
#[test]
#[ignore = "slow"]
fn a_follower_whose_next_entry_is_compacted_gets_the_snapshot() {
    for seed in 0..10 {
        let mut scenario = StandardScenario::new(seed);
        let cut = FaultKind::OneWay { from: Vec::new(), to: vec![NodeId(3)] };
        scenario.world.faults =
            FaultPlan::new([Fault::new(Duration::from_secs(3), Duration::from_millis(250), cut)]);
        (scenario.world.disk, scenario.world.network) = (DiskSettings::default(), NetworkSettings::default());
        (scenario.clients.transfers, scenario.clients.changes) = (false, false);
        scenario.clients.campaigns = false;
        let raft = &mut scenario.raft;
        (raft.pre_vote, raft.in_flight_messages_max, raft.message_bytes_max) = (true, 1, 1);
        (raft.snapshot_log_entries, raft.retained_entries) = (5, 0);
        let mut world = scenario.build();
        world.run(Duration::from_secs(5)).unwrap_or_else(|failure| panic!("{failure}"));
        let commit = |node| world.machine(node).expect("nothing crashes").commit();
        let commits: Vec<u64> = world.nodes().map(commit).collect();
        let (least, most) = (commits.iter().min(), commits.iter().max());
        assert!(least.zip(most).is_some_and(|(least, most)| most - least < 20), "{commits:?}");
    }
}

/// With in-memory compaction, lagging followers need new snapshots, and members restart from write-ahead logs
/// that hold more entries than they had in memory.
#[test]
#[ignore = "slow"]
fn standard_simulations_keep_their_invariants_with_little_log_in_memory() {
    let mut shorter = 0;
    for seed in 0..20 {
        let mut scenario = StandardScenario::new(seed);
        (scenario.raft.snapshot_log_bytes, scenario.raft.snapshot_log_entries) = (1000, u64::MAX);
        scenario.raft.log_bytes_max = 10_000;
        let world = raft_simulation::run_scenario(scenario).unwrap_or_else(|failure| panic!("{failure}"));
        let snapshot = |member: &Raft| member.snapshot().map_or(0, |snapshot| snapshot.id.last.index);
        let members = world.nodes().filter_map(|node| world.machine(node));
        shorter += members.filter(|member| member.base().index > snapshot(member)).count();
    }
    assert!(shorter > 0);
}

/// A command takes 1.5 seconds on each link, and there is always one in flight.
#[test]
#[ignore = "slow"]
fn large_commands_on_slow_links_cause_no_election_and_delay_no_read() {
    let ms = Duration::from_millis;
    for seed in 0..3 {
        let mut scenario = StandardScenario::new(seed);
        scenario.world.faults = FaultPlan::none();
        scenario.world.disk = DiskSettings::default();
        scenario.world.network = NetworkSettings {
            latency: Latency::new(ms(10), ms(1)),
            bandwidth: Some(1_000_000),
            ..NetworkSettings::default()
        };
        scenario.raft = RaftSettings { cluster: 1, ..RaftSettings::default() };
        let clients = &mut scenario.clients;
        (clients.reads, clients.ballast, clients.put_bytes) = (0, 0, 1_500_000);
        (clients.transfers, clients.changes, clients.campaigns) = (false, false, false);
        clients.timeout = ms(60_000);
        let mut world: Standard<ByteMedium> = scenario.build_over();
        let run = |world: &mut Standard<ByteMedium>, length| {
            world.run(length).unwrap_or_else(|failure| panic!("{failure}"));
        };
        run(&mut world, ms(2_000));
        let state = |world: &Standard<ByteMedium>| {
            let member = world.machine(NodeId(1)).expect("nothing crashes");
            (member.term(), member.leader(), member.commit())
        };
        let (term, leader, commit) = state(&world);
        let leader = leader.expect("an election takes less than two seconds");
        for _ in 0..20 {
            let deadline = world.clock(leader) + ms(1_000);
            let read = world.request(leader, RaftRequest::Read { lease: false, deadline });
            run(&mut world, ms(60));
            assert_matches!(world.answer(read), Some(Ok(RaftAnswer::Read(_))), "seed {seed}");
            run(&mut world, ms(940));
        }
        let (last_term, last_leader, last_commit) = state(&world);
        assert_eq!((last_term, last_leader), (term, Some(leader)), "seed {seed}");
        assert!(last_commit > commit + 5, "seed {seed}: {commit} to {last_commit}");
    }
}

#[test]
#[ignore = "slow"]
fn a_standard_simulation_is_deterministic() {
    for seed in [3, 4] {
        replay(|| StandardScenario::new(seed).build(), Duration::from_secs(20))
            .unwrap_or_else(|differs| panic!("{differs}"));
    }
}

/// Each planted bug is found within the first seeds. `examples/worlds.rs` measures more ranges of seeds.
#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn mutants_are_found() {
    const LIMIT: u64 = 1_000;
    let range = |mutant: coterie_core::raft::RaftMutant| {
        (0..LIMIT).find_map(|seed| {
            let mut scenario = StandardScenario::new(seed);
            scenario.raft.mutant = Some(mutant);
            raft_simulation::run_scenario(scenario)
                .err()
                .map(|failure| (seed + 1, failure.violation.invariant))
        })
    };
    for &mutant in coterie_core::raft::RaftMutant::ALL {
        let (worlds, invariant) =
            range(mutant).unwrap_or_else(|| panic!("{mutant:?} is not seen in {LIMIT} worlds"));
        println!("{mutant:?}: seen in world {worlds}: {invariant}");
    }
}

/// Reruns one simulation and prints how it ends:
/// `SEED=7 cargo test --test rust worlds::one_world -- --ignored --nocapture`.
#[test]
#[ignore = "for debugging a failure"]
fn one_world() {
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    let scenario = StandardScenario::new(seed);
    println!("{:?}\n{:?}", scenario.clients, scenario.raft);
    for fault in scenario
        .world
        .faults
        .faults
        .iter()
        .filter(|fault| fault.end() > coterie_core::base::time::Instant::ZERO + HORIZON)
    {
        println!("{fault:?}");
    }
    let mut world = scenario.build();
    let verdict = world.run(HORIZON + EPILOGUE);
    for node in world.nodes() {
        println!("{node:?} {:?}", world.machine(node).map(coterie_core::raft::Raft::status));
    }
    for row in world.trace().rows().rev().take(60).collect::<Vec<_>>().into_iter().rev() {
        println!("{row}");
    }
    println!("{verdict:?} {:?}", world.watch().progress.check(world.now()));
}
