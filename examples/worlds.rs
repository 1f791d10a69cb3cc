//! Runs the standard simulations, and prints their statistics and failures.
//!
//! ```text
//! cargo run --release --example worlds -- [--from 0] [--count 10000] [--budget SECONDS] [--threads 2] \
//!     [--world replica|store|bare] [--fidelity values|bytes]
//! cargo run --release --example worlds --features mutants -- --mutants all [--ranges 20] [--limit 1000] [--shrink 30]
//! ```
//!
//! By default it simulates replicas, with clients that have sessions. `--world store` simulates the real
//! store, with leases, locks and watches, and `--world bare` simulates Raft alone.
//!
//! The first form runs consecutive seeds, and fails if an invariant is violated. With a budget, it stops when
//! the time is up, and prints the seeds that it has run. With `--fidelity bytes`, messages are encoded in
//! frames, and records are stored in write-ahead logs, which suffer bit rot.
//!
//! The second form plants each bug in turn, and counts the simulations until an invariant is violated, in
//! disjoint ranges of seeds. With `--shrink SECONDS`, it instead shrinks each of these failures for at most
//! that long, and prints how small they have become.
#![expect(clippy::disallowed_methods, reason = "a command: it measures, and uses all cores")]

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use coterie_core::raft::Raft;
use coterie_core::replica::Replica;
use coterie_core::verification::sim::standard::replicated::Replicated;
use coterie_core::verification::sim::standard::{EPILOGUE, HORIZON, replicated};
use coterie_core::verification::sim::{
    ByteMedium, FaultKind, Fingerprint, Medium, SimulatedHost, World, WorldFailure, WorldLoad, WorldWatch,
};

#[expect(dead_code, unreachable_pub, reason = "the tests need more of it")]
#[path = "../tests/rust/raft_simulation/mod.rs"]
mod raft_simulation;
#[expect(dead_code, unreachable_pub, reason = "the tests need more of it")]
#[path = "../tests/rust/store_simulation/mod.rs"]
mod stored;
use raft_simulation::{Standard, StandardScenario};
use stored::Stored;

struct Options {
    from: u64,
    count: u64,
    budget: Duration,
    threads: usize,
    bytes: bool,
    mutants: Option<String>,
    ranges: u64,
    limit: u64,
    shrink: Option<Duration>,
    world: WorldKind,
}

/// The kinds of standard simulation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WorldKind {
    Bare,
    Replica,
    Store,
}

fn options() -> Options {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut options = Options {
        from: 0,
        count: 10_000,
        budget: Duration::MAX,
        threads: cores,
        bytes: false,
        mutants: None,
        ranges: 20,
        limit: 1000,
        shrink: None,
        world: WorldKind::Replica,
    };
    let mut arguments = std::env::args().skip(1);
    while let Some(name) = arguments.next() {
        let value = arguments.next().unwrap_or_else(|| panic!("{name} needs a value"));
        let number = || value.parse().unwrap_or_else(|_| panic!("{name} needs a number, not {value}"));
        match name.as_str() {
            "--from" => options.from = number(),
            "--count" => options.count = number(),
            "--budget" => options.budget = Duration::from_secs(number()),
            "--threads" => options.threads = number() as usize,
            "--fidelity" => {
                options.bytes = match value.as_str() {
                    "values" => false,
                    "bytes" => true,
                    other => panic!("--fidelity is values or bytes, not {other}"),
                }
            }
            "--mutants" => options.mutants = Some(value),
            "--ranges" => options.ranges = number(),
            "--limit" => options.limit = number(),
            "--shrink" => options.shrink = Some(Duration::from_secs(number())),
            "--world" => match value.as_str() {
                "bare" => options.world = WorldKind::Bare,
                "replica" => options.world = WorldKind::Replica,
                "store" => options.world = WorldKind::Store,
                other => {
                    panic!("there are worlds of `bare` Raft, of a `replica` and of a `store`, not of {other}")
                }
            },
            other => panic!("{other}? See the head of examples/worlds.rs"),
        }
    }
    options
}

fn main() -> ExitCode {
    let options = options();
    let good = match &options.mutants {
        None => worlds(&options),
        Some(which) => mutants(&options, which),
    };
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The totals of all simulations.
#[derive(Default)]
struct Totals {
    worlds: u64,
    steps: u64,
    reads: u64,
    writes: u64,
    corrupted: u64,
    rotted: u64,
    damaged: u64,
    faults: [u64; FaultKind::NAMES.len()],
    failures: Vec<String>,
}

/// Runs simulations until all are done or the time is up. Returns whether all invariants held.
fn worlds(options: &Options) -> bool {
    let begun = Instant::now();
    let totals = Mutex::new(Totals::default());
    let next = AtomicU64::new(options.from);
    std::thread::scope(|scope| {
        for _ in 0..options.threads {
            scope.spawn(|| {
                while begun.elapsed() < options.budget {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= options.from + options.count {
                        return;
                    }
                    one_world(options, seed, &totals);
                }
            });
        }
    });
    let totals = totals.into_inner().expect("no thread has panicked");
    report(options, &totals, begun.elapsed());
    totals.failures.is_empty()
}

fn one_world(options: &Options, seed: u64, totals: &Mutex<Totals>) {
    match (options.world, options.bytes) {
        (WorldKind::Bare, false) => bare(StandardScenario::new(seed).build(), totals),
        (WorldKind::Bare, true) => {
            bare(StandardScenario::through_bytes(seed).build_over::<ByteMedium>(), totals);
        }
        (WorldKind::Replica, false) => replica(raft_simulation::replicated_scenario(seed).build(), totals),
        (WorldKind::Replica, true) => {
            replica(replicated_through_bytes(seed).build_over::<ByteMedium>(), totals);
        }
        (WorldKind::Store, false) => store(stored::Scenario::new(seed).build(), totals),
        (WorldKind::Store, true) => {
            store(stored::Scenario::through_bytes(seed).build_over::<ByteMedium>(), totals);
        }
    }
}

/// Returns the scenario of `seed` for replicas, with bit rot unless the membership changes.
fn replicated_through_bytes(seed: u64) -> replicated::ReplicatedScenario {
    let mut scenario = raft_simulation::replicated_scenario(seed);
    let changes = scenario.orders.is_some_and(|orders| orders.changes);
    raft_simulation::rot(&mut scenario.world.faults, scenario.world.members, seed, changes);
    scenario
}

fn bare<M: Medium<Raft>>(mut world: Standard<M>, totals: &Mutex<Totals>) {
    let outcome = raft_simulation::finish(&mut world);
    let counts = world.watch().requests.counts();
    add(totals, &world, outcome, counts);
}

fn replica<M: Medium<Replica>>(mut world: Replicated<M>, totals: &Mutex<Totals>) {
    let outcome = replicated::finish(&mut world);
    let counts = world.watch().requests.counts();
    add(totals, &world, outcome, counts);
}

fn store<M: Medium<Replica>>(mut world: Stored<M>, totals: &Mutex<Totals>) {
    let outcome = stored::finish(&mut world);
    let counts = world.watch().counts();
    add(totals, &world, outcome, (counts.reads, counts.answers));
}

fn add<P, H, W, L, M>(
    totals: &Mutex<Totals>,
    world: &World<P, H, W, L, M>,
    outcome: Result<(), WorldFailure>,
    (reads, writes): (u64, u64),
) where
    P: Fingerprint,
    H: SimulatedHost<P>,
    W: WorldWatch<P, H>,
    L: WorldLoad<P>,
    M: Medium<P>,
{
    let mut totals = totals.lock().expect("no thread has panicked");
    totals.worlds += 1;
    totals.steps += world.steps();
    totals.reads += reads;
    totals.writes += writes;
    totals.corrupted += world.statistics().corrupted;
    totals.rotted += world.statistics().rotted;
    totals.damaged += world.statistics().damaged;
    for (all, count) in totals.faults.iter_mut().zip(world.statistics().faults) {
        *all += count;
    }
    if let Err(failure) = outcome {
        println!("{failure}");
        totals.failures.push(failure.to_string());
    }
}

fn report(options: &Options, totals: &Totals, took: Duration) {
    let (first, last) = (options.from, options.from + totals.worlds.saturating_sub(1));
    let simulated = totals.worlds as f64 * (HORIZON + EPILOGUE).as_secs_f64();
    let seconds = took.as_secs_f64();
    println!(
        "{} standard worlds, seeds {first} to {last}: {} violations, {:.1} min on {} threads",
        totals.worlds,
        totals.failures.len(),
        seconds / 60.0,
        options.threads
    );
    println!(
        "{} events, {:.2} M a second; {:.0} simulated seconds a second; {} writes and {} reads judged",
        totals.steps,
        totals.steps as f64 / seconds / 1e6,
        simulated / seconds,
        totals.writes,
        totals.reads
    );
    println!(
        "{} damaged frames refused; {} bits rotted in journals, {} journals refused",
        totals.corrupted, totals.rotted, totals.damaged
    );
    for (name, count) in FaultKind::NAMES.iter().zip(totals.faults) {
        println!("{count:>10} {name}");
    }
}

#[cfg(not(feature = "mutants"))]
fn mutants(_options: &Options, _which: &str) -> bool {
    println!("mutants need --features mutants");
    false
}

/// A bug to plant, by the layer that it is in.
#[cfg(feature = "mutants")]
#[derive(Clone, Copy, Debug)]
enum Planted {
    Raft(coterie_core::raft::RaftMutant),
    Replica(coterie_core::replica::ReplicaMutant),
    /// A bug of the store, by its number, counted from 1.
    Store(usize),
}

#[cfg(feature = "mutants")]
impl Planted {
    /// Returns the bugs to plant in simulations of this kind. Those of the store leave out Raft's bugs.
    fn all(world: WorldKind) -> Vec<Self> {
        if world == WorldKind::Store {
            let replica = coterie_core::replica::ReplicaMutant::ALL.iter().copied().map(Self::Replica);
            let store = (1..=coterie_core::store::StoreMutant::ALL.len()).map(Self::Store);
            return replica.chain(store).collect();
        }
        coterie_core::raft::RaftMutant::ALL.iter().copied().map(Self::Raft).collect()
    }

    fn name(self) -> String {
        match self {
            Self::Raft(mutant) => format!("{mutant:?}"),
            Self::Replica(mutant) => format!("{mutant:?}"),
            Self::Store(number) => format!("{:?}", coterie_core::store::StoreMutant::ALL[number - 1]),
        }
    }
}

/// Plants each bug, and counts the simulations until it is detected.
#[cfg(feature = "mutants")]
fn mutants(options: &Options, which: &str) -> bool {
    let all = Planted::all(options.world);
    let chosen: Vec<Planted> =
        all.iter().copied().filter(|mutant| which == "all" || mutant.name() == which).collect();
    let names: Vec<String> = all.iter().map(|mutant| mutant.name()).collect();
    assert!(!chosen.is_empty(), "no mutant is called {which}; there are {names:?}");
    match options.shrink {
        None => planted::search_all(options, &chosen),
        Some(timeout) => planted::shrink_all(options, &chosen, timeout),
    }
}

#[cfg(feature = "mutants")]
mod planted {
    use std::collections::BTreeMap;

    use coterie_core::verification::sim::{FaultPlan, ShrinkTrial, shrink};

    use super::{
        AtomicU64, Duration, EPILOGUE, HORIZON, Instant, Mutex, Options, Ordering, Planted, StandardScenario,
        WorldFailure, WorldKind, raft_simulation, replicated, stored,
    };

    /// The detection of a planted bug.
    struct Detection {
        seed: u64,
        worlds: u64,
        failure: WorldFailure,
    }

    /// Counts the simulations until each bug is detected.
    pub(super) fn search_all(options: &Options, chosen: &[Planted]) -> bool {
        let mut good = true;
        println!("{:34} {:>6} {:>6} {:>6}  seen as", "worlds until it is seen", "least", "median", "most");
        for &mutant in chosen {
            let detections = search(options, mutant);
            let worlds =
                |detection: &Option<Detection>| detection.as_ref().map_or(options.limit + 1, |it| it.worlds);
            let mut counts: Vec<u64> = detections.iter().map(worlds).collect();
            counts.sort_unstable();
            let median = counts[counts.len() / 2];
            let most = counts[counts.len() - 1];
            let mut names = BTreeMap::<&'static str, u64>::new();
            for one in detections.iter().flatten() {
                *names.entry(one.failure.violation.invariant).or_default() += 1;
            }
            let mut names: Vec<_> = names.into_iter().map(|(name, count)| (count, name)).collect();
            names.sort_unstable_by(|one, other| other.cmp(one));
            let names: Vec<String> =
                names.into_iter().map(|(count, name)| format!("{name} ({count})")).collect();
            let name = mutant.name();
            println!("{name:34} {:>6} {median:>6} {most:>6}  {}", counts[0], names.join(", "));
            good &= most <= options.limit && median <= 50;
        }
        good
    }

    /// Shrinks each failure that is found, and prints how small it becomes.
    pub(super) fn shrink_all(options: &Options, chosen: &[Planted], timeout: Duration) -> bool {
        let mut all = Vec::new();
        println!(
            "{:34} {:>6} {:>13} {:>17} {:>6} {:>7}  seen as",
            "", "seed", "faults", "seconds", "took", "trials"
        );
        for &mutant in chosen {
            for detection in search(options, mutant).into_iter().flatten() {
                all.push(shrink_one(options, mutant, &detection, timeout));
            }
        }
        let median = |of: fn(&Size) -> f64| {
            let mut values: Vec<f64> = all.iter().map(of).collect();
            values.sort_by(f64::total_cmp);
            values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
        };
        let (faults, share, took) = (median(|it| it.faults), median(|it| it.share), median(|it| it.took));
        println!(
            "{} failures; medians: {faults} faults, {:.1} % of the run, {took:.1} s",
            all.len(),
            share * 100.0
        );
        faults <= 10.0 && share <= 0.1 && took <= 30.0
    }

    struct Size {
        faults: f64,
        share: f64,
        took: f64,
    }

    fn shrink_one(options: &Options, mutant: Planted, detection: &Detection, timeout: Duration) -> Size {
        let begun = Instant::now();
        let plan = plan_of(options, detection.seed);
        let kind = detection.failure.violation.kind();
        let at = detection.failure.at.since(coterie_core::base::time::Instant::ZERO);
        let trial = |plan: &FaultPlan, length| {
            if begun.elapsed() > timeout {
                return ShrinkTrial::Stop;
            }
            match run(options, mutant, detection.seed, Some(plan), length) {
                Err(failure) if failure.violation.kind() == kind => {
                    ShrinkTrial::Same(failure.at.since(coterie_core::base::time::Instant::ZERO))
                }
                _ => ShrinkTrial::Different,
            }
        };
        let shrunk = shrink(&plan, at, trial).expect("the same world fails again");
        let took = begun.elapsed().as_secs_f64();
        let whole = (HORIZON + EPILOGUE).as_secs_f64();
        println!(
            "{:34} {:>6} {:>6} -> {:>3} {:>7.2} -> {:>6.2} {took:>6.1} {:>7}  {kind}",
            mutant.name(),
            detection.seed,
            plan.faults.len(),
            shrunk.plan.faults.len(),
            at.as_secs_f64(),
            shrunk.length.as_secs_f64(),
            shrunk.trials,
        );
        let again = run(options, mutant, detection.seed, Some(&shrunk.plan), shrunk.length);
        assert!(
            again.is_err_and(|failure| failure.violation.kind() == kind),
            "what was shrunk fails in the same way"
        );
        Size { faults: shrunk.plan.faults.len() as f64, share: shrunk.length.as_secs_f64() / whole, took }
    }

    fn plan_of(options: &Options, seed: u64) -> FaultPlan {
        match options.world {
            WorldKind::Bare => StandardScenario::new(seed).world.faults,
            WorldKind::Replica => raft_simulation::replicated_scenario(seed).world.faults,
            WorldKind::Store => stored::Scenario::new(seed).world.faults,
        }
    }

    /// Runs the simulation of `seed` with a planted bug, under `plan` or else the seed's own fault plan.
    fn run(
        options: &Options,
        mutant: Planted,
        seed: u64,
        plan: Option<&FaultPlan>,
        length: Duration,
    ) -> Result<(), WorldFailure> {
        let faults = |own: &mut FaultPlan| *own = plan.cloned().unwrap_or_else(|| std::mem::take(own));
        match mutant {
            Planted::Raft(mutant) if options.world == WorldKind::Bare => {
                let mut scenario = StandardScenario::new(seed);
                scenario.raft.mutant = Some(mutant);
                faults(&mut scenario.world.faults);
                raft_simulation::finish_within(&mut scenario.build(), length)
            }
            Planted::Raft(mutant) => {
                let mut scenario = raft_simulation::replicated_scenario(seed);
                scenario.replica.raft.mutant = Some(mutant);
                faults(&mut scenario.world.faults);
                replicated::finish_within(&mut scenario.build(), length)
            }
            Planted::Replica(_) | Planted::Store(_) => {
                let mut scenario = stored::Scenario::new(seed);
                faults(&mut scenario.world.faults);
                let number = match mutant {
                    Planted::Store(number) => number,
                    Planted::Replica(mutant) => {
                        scenario.replica.mutant = Some(mutant);
                        0
                    }
                    Planted::Raft(_) => unreachable!("it has a world of its own, above"),
                };
                stored::run_mutant(scenario, number, length)
            }
        }
    }

    /// Returns the first failure in each range of seeds.
    fn search(options: &Options, mutant: Planted) -> Vec<Option<Detection>> {
        let detections = Mutex::new(Vec::new());
        let next = AtomicU64::new(0);
        std::thread::scope(|scope| {
            for _ in 0..options.threads {
                scope.spawn(|| {
                    loop {
                        let range = next.fetch_add(1, Ordering::Relaxed);
                        if range >= options.ranges {
                            return;
                        }
                        let first = options.from + range * options.limit;
                        let seen = (0..options.limit).find_map(|count| {
                            let seed = first + count;
                            let failure = run(options, mutant, seed, None, HORIZON + EPILOGUE).err()?;
                            Some(Detection { seed, worlds: count + 1, failure })
                        });
                        detections.lock().expect("no panic").push((range, seen));
                    }
                });
            }
        });
        let mut detections = detections.into_inner().expect("no panic");
        detections.sort_by_key(|(range, _)| *range);
        detections.into_iter().map(|(_, seen)| seen).collect()
    }
}
