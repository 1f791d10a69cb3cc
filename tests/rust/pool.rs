//! Runs the pool with real ring buffers and with worker threads that die at random. Every item must be
//! answered exactly once and at its own index, and may run again only if its worker died. Planted bugs must
//! be found.

use std::assert_matches;
#[cfg(feature = "mutants")]
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread;
use std::time::Duration;

use coterie_core::base::random::Random;
use coterie_pool::channel::{NextTask, PoolMemory, WorkerChannel};
use coterie_pool::driver::{Pool, PoolHost, PoolNotice, WaitEnd};
use coterie_pool::message::{BodyKind, append, split};
use coterie_pool::ring::ReaderResult;
use coterie_pool::scheduler::PoolSettings;
use coterie_pool::store::{ItemOffer, ResultOrder, ResultRun};
use coterie_pool::system;

/// Decides when workers die, and counts what happens to each item.
struct Tracker {
    pool: OnceLock<Weak<Pool>>,
    seed: u64,
    workers_started: AtomicU64,
    /// On average, a worker dies once in this many items. With 0, workers never die.
    deaths: u64,
    /// For each item, how often it was started. `died` counts how often its worker died before the result.
    started: Vec<AtomicU32>,
    died: Vec<AtomicU32>,
}

impl Tracker {
    fn new(seed: u64, items: usize, deaths: u64) -> Arc<Self> {
        let counts = || (0..items).map(|_| AtomicU32::new(0)).collect();
        Arc::new(Self {
            pool: OnceLock::new(),
            seed,
            workers_started: AtomicU64::new(0),
            deaths,
            started: counts(),
            died: counts(),
        })
    }

    /// Runs a worker, until the pool dismisses it or it dies.
    #[expect(clippy::disallowed_methods, reason = "an item that takes long is what is tested")]
    fn run_worker(&self, memory: &Arc<PoolMemory>, worker: usize) {
        let mut random = Random::new(self.seed ^ self.workers_started.fetch_add(1, Ordering::Relaxed) << 20);
        let mut channel = WorkerChannel::new(Arc::clone(memory), worker);
        channel.ready();
        loop {
            match channel.claim() {
                NextTask::Quit => return,
                NextTask::Nothing => drop(channel.wait(WorkerChannel::has_next)),
                NextTask::Item => {
                    let value = take(&mut channel);
                    let item = value as usize;
                    self.started[item].fetch_add(1, Ordering::SeqCst);
                    let roll = if self.deaths > 0 { random.below(self.deaths * 2) } else { 2 };
                    if roll == 0 {
                        self.died[item].fetch_add(1, Ordering::SeqCst);
                        return; // it dies before it writes the result
                    }
                    if random.below(2000) == 0 {
                        thread::sleep(Duration::from_micros(random.below(4000))); // delays later results
                    }
                    // Without a measurement, the pool would hand over one item at a time.
                    channel.measure(1, Duration::from_micros(50));
                    let result = (value * 3).to_le_bytes();
                    while !channel.write(BodyKind::Int, &result) {
                        let head = channel.result_head();
                        channel.ring();
                        channel.wait(move |channel| channel.result_head() != head);
                    }
                    if roll == 1 {
                        return; // it dies after it has written the result
                    }
                }
            }
        }
    }
}

/// Reads the claimed item, and returns its number.
fn take(channel: &mut WorkerChannel) -> i64 {
    loop {
        let value = match channel.read() {
            ReaderResult::Message(header, body) if header.kind == BodyKind::Int => {
                Some(i64::from_le_bytes(body.try_into().expect("eight bytes")))
            }
            ReaderResult::Message(..) => None, // the function that the items call
            other => panic!("no item: {other:?}"),
        };
        channel.release();
        if let Some(value) = value {
            return value;
        }
    }
}

struct Workers(Arc<Tracker>);

impl PoolHost for Workers {
    fn start(&self, worker: usize) -> Result<i32, String> {
        let tracker = Arc::clone(&self.0);
        let pool = tracker.pool.get().and_then(Weak::upgrade).ok_or("it is gone")?;
        let body = move || {
            tracker.run_worker(pool.memory(), worker);
            pool.left(worker);
        };
        let thread = thread::Builder::new().name("worker".into()).spawn(body);
        thread.map(|_| 0).map_err(|error| error.to_string())
    }

    fn reap(&self, _: usize) -> Option<i32> {
        None
    }

    fn dismiss(&self) {}

    fn notify(&self, _: Vec<PoolNotice>) {}
}

/// Runs a job. Returns an error if its answers are wrong.
fn soak(
    order: ResultOrder,
    seed: u64,
    items: usize,
    deaths: u64,
    settings: PoolSettings,
) -> Result<(), String> {
    let tracker = Tracker::new(seed, items, deaths);
    let memory = PoolMemory::private(settings.workers).expect("memory");
    let pool = Pool::new(memory, settings, Arc::new(Workers(Arc::clone(&tracker)))).expect("a pool");
    tracker.pool.set(Arc::downgrade(&pool)).expect("once");
    pool.populate(usize::MAX)?;
    pool.watch().expect("threads");
    let outcome =
        answers(&pool, order, items).and_then(|runs| check(&tracker, &runs, items, settings.retries));
    pool.terminate();
    let wait_for_workers =
        |pool: &Pool| pool.wait_stopped(system::now() + Duration::from_secs(60), || Ok::<_, ()>(()));
    wait_for_workers(&pool).expect("nobody interrupts");
    pool.join_threads();
    outcome
}

fn answers(pool: &Pool, order: ResultOrder, items: usize) -> Result<Vec<ResultRun>, String> {
    let function = pool.define(b"nothing that anybody reads", Vec::new()).expect("room");
    let job = pool.open(order, 1, false).expect("it runs");
    let numbers: Vec<i64> = (0..items as i64).collect();
    for part in numbers.chunks(1000) {
        let (mut bytes, mut starts) = (Vec::new(), Vec::new());
        for number in part {
            starts.push(bytes.len() as u32);
            append(&mut bytes, BodyKind::Int, function, &number.to_le_bytes());
        }
        let offer = ItemOffer { bytes, starts, ..ItemOffer::default() };
        pool.offer(job, function, offer, false, true);
    }
    pool.offer(job, function, ItemOffer::default(), true, true);
    let mut runs = Vec::new();
    loop {
        let (more, is_over, _) = pool.turn(job).ok_or("the job was dropped")?;
        if is_over {
            runs.extend(more);
            return Ok(runs);
        }
        if more.is_empty() {
            let deadline = system::now() + Duration::from_secs(20);
            let waited = pool.wait_results(job, None, deadline, || Ok::<_, ()>(()));
            match waited.expect("nobody interrupts") {
                WaitEnd::Over => {}
                waiting => return Err(format!("no answer: {waiting:?}")),
            }
        }
        runs.extend(more);
    }
}

fn check(tracker: &Tracker, runs: &[ResultRun], items: usize, retries: u32) -> Result<(), String> {
    let mut answered = vec![0_u32; items];
    for run in runs {
        let mut bytes = &run.bytes[..];
        for index in run.first..run.first + run.count {
            let index = index as usize;
            let (header, body, rest) = split(bytes).ok_or("no message")?;
            bytes = rest;
            let died = tracker.died[index].load(Ordering::SeqCst);
            answered[index] += 1;
            match header.kind {
                BodyKind::Int if body == (index as i64 * 3).to_le_bytes() && died <= retries => {}
                BodyKind::Died if died == retries + 1 => {}
                kind => return Err(format!("item {index}: {kind:?} {body:?} after {died} deaths")),
            }
        }
    }
    for (index, &count) in answered.iter().enumerate() {
        let (started, died) = (&tracker.started[index], &tracker.died[index]);
        let (started, died) = (started.load(Ordering::SeqCst), died.load(Ordering::SeqCst));
        if count != 1 {
            return Err(format!("item {index} was answered {count} times"));
        }
        let done = u32::from(died <= retries);
        if started != died + done {
            return Err(format!("item {index} was begun {started} times in {died} deaths"));
        }
    }
    Ok(())
}

fn settings(workers: usize, retries: u32) -> PoolSettings {
    PoolSettings { workers, retries, ..PoolSettings::default() }
}

#[test]
#[ignore = "slow"]
fn every_item_is_answered_once_at_its_index_while_workers_die() {
    for (seed, order) in [ResultOrder::Sorted, ResultOrder::Arrival].into_iter().enumerate() {
        for (workers, retries, deaths) in [(1, 0, 50), (2, 1, 20), (4, 0, 500), (3, 2, 0)] {
            let outcome = soak(order, seed as u64, 20_000, deaths, settings(workers, retries));
            assert_eq!(outcome, Ok(()), "{order:?} {workers} workers, {retries} retries");
        }
    }
}

/// A host whose `reap`, which fetches the exit status of a dead worker, panics.
struct PanickingHost(Arc<Tracker>);

impl PoolHost for PanickingHost {
    fn start(&self, worker: usize) -> Result<i32, String> {
        Workers(Arc::clone(&self.0)).start(worker)
    }

    fn reap(&self, worker: usize) -> Option<i32> {
        panic!("worker {worker} cannot be asked about");
    }

    fn dismiss(&self) {}

    fn notify(&self, _: Vec<PoolNotice>) {}
}

#[test]
fn a_panic_in_a_pool_thread_is_reported_and_no_caller_hangs() {
    const ITEMS: usize = 1000;
    let tracker = Tracker::new(1, ITEMS, 1);
    let memory = PoolMemory::private(2).expect("memory");
    let host = Arc::new(PanickingHost(Arc::clone(&tracker)));
    let pool = Pool::new(memory, settings(2, 0), host).expect("a pool");
    tracker.pool.set(Arc::downgrade(&pool)).expect("once");
    pool.populate(usize::MAX).expect("threads start");
    pool.watch().expect("threads");
    let answered = answers(&pool, ResultOrder::Arrival, ITEMS);
    assert!(
        answered.as_ref().is_err_and(|why| why.contains("panicked")),
        "{:?}",
        answered.map(|runs| runs.len())
    );
    pool.terminate();
    let deadline = system::now() + Duration::from_secs(20);
    let stopped = pool.wait_stopped(deadline, || Ok::<_, ()>(())).expect("nobody interrupts");
    assert_matches!(stopped, WaitEnd::Over);
    pool.join_threads();
}

#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn mutants_of_the_pool_are_detected() {
    for &mutant in coterie_pool::scheduler::PoolMutant::ALL {
        let settings = PoolSettings { mutant: Some(mutant), ..settings(3, 1) };
        // A mutant may also trip the pool's own consistency checks. Such a panic counts as detection.
        let outcome = catch_unwind(AssertUnwindSafe(|| soak(ResultOrder::Arrival, 1, 20_000, 50, settings)));
        assert!(!matches!(outcome, Ok(Ok(()))), "{mutant:?} went by");
    }
}
