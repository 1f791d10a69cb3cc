//! Failing fault plans shrink to the faults that matter, and keep failing in the same way.

use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::verification::check::pattern;
use coterie_core::verification::sim::{
    Fault, FaultKind, FaultPlan, Links, ShrinkTrial, Shrunk, Swarm, shrink,
};

const MINUTE: Duration = Duration::from_secs(60);

fn swarm(seed: u64) -> FaultPlan {
    Swarm { share: 1.0, ..Swarm::new(5, Duration::from_secs(50)) }.draw(seed)
}

/// Returns the first moment at which a fault that `first` selects and one that `second` selects are both
/// active.
fn overlap(
    plan: &FaultPlan,
    first: impl Fn(&FaultKind) -> bool,
    second: impl Fn(&FaultKind) -> bool,
) -> Option<Duration> {
    let of = |selects: &dyn Fn(&FaultKind) -> bool| {
        plan.faults.iter().filter(|fault| selects(&fault.kind)).cloned().collect::<Vec<Fault>>()
    };
    let pairs =
        of(&first).into_iter().flat_map(|one| of(&second).into_iter().map(move |two| (one.clone(), two)));
    pairs
        .filter_map(|(one, two)| {
            let start = one.start.max(two.start);
            (start < one.end() && start < two.end()).then(|| start.since(Instant::ZERO))
        })
        .min()
}

const fn is_crash(kind: &FaultKind) -> bool {
    matches!(kind, FaultKind::Crash { node: NodeId(3) })
}

const fn is_slow_disk(kind: &FaultKind) -> bool {
    matches!(kind, FaultKind::SlowDisk { .. })
}

fn within(at: Option<Duration>, length: Duration) -> ShrinkTrial {
    at.filter(|at| *at <= length).map_or(ShrinkTrial::Different, ShrinkTrial::Same)
}

#[test]
fn shrinking_keeps_only_the_two_faults_that_must_overlap() {
    let mut tested = 0;
    for seed in 0..40 {
        let plan = swarm(seed);
        let Some(at) = overlap(&plan, is_crash, is_slow_disk) else { continue };
        tested += 1;
        let shrunk = shrink(&plan, at, |plan, length| {
            assert!(length <= at, "a run is never longer than the first");
            within(overlap(plan, is_crash, is_slow_disk), length)
        })
        .expect("it fails again");
        assert_eq!(shrunk.plan.faults.len(), 2, "{:?}", shrunk.plan);
        assert_eq!(overlap(&shrunk.plan, is_crash, is_slow_disk), Some(shrunk.length));
        assert!(shrunk.length < Duration::from_millis(2), "both can begin at once: {shrunk:?}");
        assert!(shrunk.exhausted);
    }
    assert!(tested > 5, "{tested} of 40 plans had such a pair");
}

#[test]
fn shrinking_rounds_times_and_renumbers_keys() {
    // The crash must not begin before this moment.
    let fails = |plan: &FaultPlan| {
        let late = |fault: &&Fault| is_crash(&fault.kind) && fault.start >= Instant::from_seconds(1.2345);
        plan.faults.iter().find(late).map(|fault| fault.start.since(Instant::ZERO))
    };
    let fault = Fault::new(Duration::from_nanos(7_654_321_987), MINUTE, FaultKind::Crash { node: NodeId(3) });
    let plan = FaultPlan::new([Fault { key: 0xdead_beef, ..fault }]);
    let at = fails(&plan).expect("it fails");
    let shrunk = shrink(&plan, at, |plan, length| within(fails(plan), length)).expect("it fails again");
    let [fault] = &shrunk.plan.faults[..] else { panic!("{shrunk:?}") };
    assert_eq!(fault.key, 1);
    let start = fault.start.as_nanos();
    assert!((1_234_500_000..2_500_000_000).contains(&start), "{fault:?}");
    assert_eq!(start % 1_000_000, 0, "whole milliseconds at least: {fault:?}");
}

#[test]
fn shrinking_simplifies_each_fault() {
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
    let plan = FaultPlan::new([
        Fault::new(Duration::ZERO, MINUTE, FaultKind::Partition { side: nodes(&[1, 2, 4]) }),
        Fault::new(Duration::ZERO, MINUTE, FaultKind::Drop { on: Links::ALL, rate: 0.25 }),
        Fault::new(Duration::ZERO, MINUTE, FaultKind::Bridge { left: nodes(&[1, 2]), right: nodes(&[4, 5]) }),
    ]);
    let fails = |plan: &FaultPlan| {
        let cuts = |fault: &Fault| match &fault.kind {
            FaultKind::Partition { side } => side.contains(&NodeId(2)),
            FaultKind::Drop { rate, .. } => *rate > 0.0,
            FaultKind::Bridge { left, right } => left.contains(&NodeId(1)) && right.contains(&NodeId(5)),
            _ => false,
        };
        (plan.faults.iter().filter(|fault| cuts(fault)).count() == 3).then_some(Duration::from_secs(1))
    };
    let shrunk = shrink(&plan, MINUTE, |plan, length| within(fails(plan), length)).expect("it fails again");
    let kinds: Vec<FaultKind> = shrunk.plan.faults.into_iter().map(|fault| fault.kind).collect();
    assert_eq!(
        kinds,
        [
            FaultKind::Partition { side: nodes(&[2]) },
            FaultKind::Drop { on: Links::ALL, rate: 1.0 },
            FaultKind::Bridge { left: nodes(&[1]), right: nodes(&[5]) }
        ]
    );
}

#[test]
fn a_run_that_does_not_fail_again_is_not_shrunk() {
    assert_eq!(shrink(&swarm(1), MINUTE, |_, _| ShrinkTrial::Different), None);
}

#[test]
fn stopping_early_returns_the_best_plan_so_far() {
    let plan = swarm(2);
    let at = Duration::from_secs(10);
    let mut trials = 0;
    let shrunk = shrink(&plan, at, |_, _| {
        trials += 1;
        if trials > 5 { ShrinkTrial::Stop } else { ShrinkTrial::Same(at) }
    });
    let Shrunk { plan: left, trials: reported, exhausted, .. } = shrunk.expect("it fails again");
    assert!(!exhausted);
    assert!((trials, reported) == (6, 6), "nothing is tried after that: {trials}, {reported}");
    assert!(left.faults.len() < plan.faults.len());
}

#[test]
fn shrinking_is_deterministic() {
    let shrunk = |seed| {
        let plan = swarm(seed);
        let at = overlap(&plan, is_crash, is_slow_disk)?;
        shrink(&plan, at, |plan, length| within(overlap(plan, is_crash, is_slow_disk), length))
    };
    for seed in 0..10 {
        assert_eq!(shrunk(seed), shrunk(seed));
    }
}

#[test]
fn failure_patterns_mask_names_and_numbers() {
    assert_eq!(pattern("n3 and n12 both lead term 7"), "# and # both lead term #");
    assert_eq!(pattern("waits 2.75s, not 10.5ms"), "waits #, not #");
    assert_eq!(pattern("no leader"), "no leader");
    assert_eq!(pattern(""), "");
}

/// Shrinks failures that planted bugs cause.
#[cfg(feature = "mutants")]
mod mutants {
    use coterie_core::raft::RaftMutant;
    use coterie_core::verification::sim::WorldFailure;
    use coterie_core::verification::sim::standard::{EPILOGUE, HORIZON};

    use super::*;
    use crate::raft_simulation::{StandardScenario, finish_within};

    /// The limit is a number of runs, so that slow and fast machines get the same result.
    const TRIALS: u64 = 800;

    fn run(
        mutant: RaftMutant,
        seed: u64,
        plan: Option<&FaultPlan>,
        length: Duration,
    ) -> Result<(), WorldFailure> {
        let mut scenario = StandardScenario::new(seed);
        scenario.raft.mutant = Some(mutant);
        scenario.world.faults = plan.cloned().unwrap_or(scenario.world.faults);
        finish_within(&mut scenario.build(), length)
    }

    #[test]
    #[ignore = "slow"]
    fn failures_of_mutants_shrink_to_the_same_failure() {
        let whole = HORIZON + EPILOGUE;
        let (mut faults, mut lengths) = (Vec::new(), Vec::new());
        for &mutant in RaftMutant::ALL {
            let failing = |seed| run(mutant, seed, None, whole).err().map(|failure| (seed, failure));
            let (seed, failure) = (0..1_000).find_map(failing).expect("each is seen");
            let kind = failure.violation.kind();
            let plan = StandardScenario::new(seed).world.faults;
            let mut trials = 0;
            let shrunk = shrink(&plan, failure.at.since(Instant::ZERO), |plan, length| {
                trials += 1;
                match run(mutant, seed, Some(plan), length) {
                    _ if trials > TRIALS => ShrinkTrial::Stop,
                    Err(failure) if failure.violation.kind() == kind => {
                        ShrinkTrial::Same(failure.at.since(Instant::ZERO))
                    }
                    _ => ShrinkTrial::Different,
                }
            })
            .expect("the same world fails again");
            let again = run(mutant, seed, Some(&shrunk.plan), shrunk.length).expect_err("it fails");
            assert_eq!(again.violation.kind(), kind, "{mutant:?}");
            println!(
                "{mutant:?}, seed {seed}: {} -> {} faults, {:?} -> {:?}: {again}",
                plan.faults.len(),
                shrunk.plan.faults.len(),
                failure.at.since(Instant::ZERO),
                shrunk.length
            );
            faults.push(shrunk.plan.faults.len());
            lengths.push(shrunk.length);
        }
        faults.sort_unstable();
        lengths.sort_unstable();
        let median = (faults[faults.len() / 2], lengths[lengths.len() / 2]);
        assert!(median.0 <= 10 && median.1 <= whole / 10, "{faults:?} {lengths:?}");
    }
}
