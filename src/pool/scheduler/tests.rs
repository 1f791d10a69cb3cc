//! Tests of the scheduler with simulated workers, which claim and finish items when the test says so.

use std::collections::VecDeque;

use coterie_core::base::random::Random;
use proptest::prelude::*;

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);

/// The state of a simulated worker.
#[derive(Debug, Default)]
struct FakeWorker {
    queue: VecDeque<(JobId, u64)>,
    claims: u64,
    room: u64,
    running: Option<(JobId, u64)>,
    began: Instant,
    retired: bool,
    killed: bool,
}

impl FakeWorker {
    fn new() -> Self {
        Self { room: 1000, ..Self::default() }
    }
}

impl Lanes for Vec<FakeWorker> {
    fn hand(&mut self, worker: usize, job: JobId, items: Range<u64>) -> u64 {
        let worker = &mut self[worker];
        let count = (items.end - items.start).min(worker.room - worker.queue.len() as u64);
        worker.queue.extend((items.start..items.start + count).map(|index| (job, index)));
        count
    }

    fn recall(&mut self, worker: usize, spare: impl Fn(u64) -> u64) -> u64 {
        let queue = &mut self[worker].queue;
        let count = spare(queue.len() as u64);
        queue.truncate(queue.len() - count as usize);
        count
    }

    fn kill(&mut self, worker: usize) {
        self[worker].killed = true;
    }

    fn retire(&mut self, worker: usize) {
        self[worker].retired = true;
    }
}

struct TestPool {
    scheduler: Scheduler,
    rings: Vec<FakeWorker>,
    now: Instant,
}

fn settings(workers: usize) -> PoolSettings {
    PoolSettings { workers, ..PoolSettings::default() }
}

impl TestPool {
    fn new(settings: PoolSettings) -> Self {
        let mut pool = Self::starting(settings);
        (0..settings.workers).for_each(|worker| pool.scheduler.mark_ready(worker, pool.now));
        pool
    }

    fn starting(settings: PoolSettings) -> Self {
        let mut scheduler = Scheduler::new(settings);
        let now = Instant::ZERO;
        (0..settings.workers).for_each(|worker| scheduler.start(worker, now));
        Self { scheduler, rings: (0..settings.workers).map(|_| FakeWorker::new()).collect(), now }
    }

    fn waiting(&self, worker: usize) -> Vec<u64> {
        self.rings[worker].queue.iter().map(|(_, index)| *index).collect()
    }

    fn submit(&mut self, job: JobId, count: u64) {
        self.submit_chunks(job, count, 1);
    }

    fn submit_chunks(&mut self, job: JobId, count: u64, chunk: u64) {
        self.scheduler.open(job, chunk);
        self.scheduler.offer(job, count);
        self.poll();
    }

    fn poll(&mut self) {
        self.scheduler.poll(self.now, &mut self.rings);
    }

    fn pass(&mut self, span: Duration) {
        self.now = self.now + span;
        self.poll();
    }

    fn claim(&mut self, worker: usize) -> Option<u64> {
        let ring = &mut self.rings[worker];
        let item = ring.queue.pop_front()?;
        ring.running = Some(item);
        ring.claims += 1;
        ring.began = self.now;
        self.scheduler.claimed(worker, ring.claims, self.now);
        Some(item.1)
    }

    fn finish(&mut self, worker: usize) -> (JobId, u64) {
        let item = self.rings[worker].running.take().expect("it runs something");
        let front = self.scheduler.front(worker).expect("a piece");
        assert_eq!((front.job, front.first), item, "results belong to what was handed over, in order");
        self.scheduler.finished(worker, 1, self.now);
        self.scheduler.measure(worker, 1, self.now - self.rings[worker].began);
        item
    }

    /// Lets the worker claim an item, run it for `span` and finish it, then polls the scheduler.
    fn run(&mut self, worker: usize, span: Duration) -> Option<u64> {
        self.claim(worker)?;
        self.now = self.now + span;
        let (_, index) = self.finish(worker);
        self.poll();
        Some(index)
    }

    fn die(&mut self, worker: usize) -> Option<ItemVerdict> {
        self.rings[worker] = FakeWorker::new();
        self.scheduler.died(worker)
    }

    fn restart(&mut self, worker: usize) {
        self.scheduler.start(worker, self.now);
        self.scheduler.mark_ready(worker, self.now);
        self.poll();
    }
}

#[test]
fn an_item_is_withdrawn_unless_it_has_begun() {
    let mut pool = TestPool::new(settings(1));
    pool.submit(1, 6);
    assert_eq!(pool.claim(0), Some(0));
    for (index, in_time) in [(0, false), (1, true), (1, false), (3, true), (5, true), (6, false)] {
        assert_eq!(pool.scheduler.withdraw(1, index, &mut pool.rings), in_time, "item {index}");
        pool.poll();
    }
    assert!(!pool.scheduler.withdraw(2, 0, &mut pool.rings), "there is no such job");
    pool.finish(0);
    pool.poll();
    let begun: Vec<_> = std::iter::from_fn(|| pool.run(0, Duration::ZERO)).collect();
    assert_eq!(begun, [2, 4]);
    assert_eq!(pool.scheduler.unfinished(1), 0);
}

#[test]
fn an_overdue_workers_item_times_out_without_a_retry() {
    let mut pool = TestPool::new(PoolSettings { retries: 3, ..settings(1) });
    pool.submit(1, 2);
    assert_eq!(pool.claim(0), Some(0));
    pool.pass(MILLISECOND);
    assert_eq!(pool.scheduler.runs_for(0, pool.now), Some(MILLISECOND));
    pool.scheduler.set_stage(0, WorkerStage::Overdue);
    assert_eq!(pool.die(0), Some(ItemVerdict { job: 1, index: 0, is_timeout: true }), "despite its retries");
    assert_eq!(pool.scheduler.runs_for(0, pool.now), None);
}

#[test]
fn one_item_goes_to_each_worker_while_nothing_is_known_of_their_time() {
    let mut pool = TestPool::new(settings(3));
    pool.submit(1, 100);
    assert_eq!((0..3).map(|worker| pool.waiting(worker)).collect::<Vec<_>>(), [[0], [1], [2]]);
}

/// Opens a job with chunks of five items that stay together.
fn chunks_of_five(pool: &mut TestPool, count: u64) {
    pool.scheduler.open(1, 5);
    pool.scheduler.keep_together(1);
    pool.scheduler.offer(1, count);
    pool.poll();
}

#[test]
fn one_worker_runs_all_items_of_a_chunk_that_stays_together() {
    let mut pool = TestPool::new(settings(3));
    pool.rings[0].room = 2; // the rest follows as soon as there is room
    chunks_of_five(&mut pool, 10);
    assert_eq!((pool.waiting(0), pool.waiting(1)), (vec![0, 1], vec![5, 6, 7, 8, 9]));
    assert_eq!((pool.claim(0), pool.claim(1)), (Some(0), Some(5)));
    pool.pass(MILLISECOND * 100);
    assert!(pool.waiting(2).is_empty(), "a slow item keeps the others, though a worker is idle");
    pool.finish(0);
    pool.submit(2, 1);
    assert_eq!(pool.claim(2), Some(0), "other jobs go to other workers");
    let run: Vec<_> = std::iter::from_fn(|| pool.run(0, MILLISECOND)).collect();
    assert_eq!(run, [1, 2, 3, 4]);
    assert_eq!(pool.die(1), Some(ItemVerdict { job: 1, index: 5, is_timeout: false }));
    pool.poll();
    assert_eq!(pool.waiting(0), [6, 7], "another worker goes on where one has died");
}

#[test]
fn a_chunk_that_stays_together_does_not_wait_for_a_worker_that_never_begins() {
    for (ready, expected) in [(0, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]), (1, [5, 6, 7, 8, 9, 0, 1, 2, 3, 4])] {
        let mut pool = TestPool::starting(settings(2));
        chunks_of_five(&mut pool, 10);
        pool.scheduler.mark_ready(ready, pool.now);
        let run: Vec<_> = std::iter::from_fn(|| pool.run(ready, MILLISECOND)).collect();
        assert_eq!(run, expected);
        assert_eq!(pool.scheduler.unfinished(1), 0);
    }
}

#[test]
fn a_chunk_that_has_begun_survives_a_cancellation_but_no_interruption() {
    let mut pool = TestPool::new(settings(1));
    pool.rings[0].room = 2;
    chunks_of_five(&mut pool, 10);
    pool.claim(0);
    pool.scheduler.cancel(1, &mut pool.rings);
    assert_eq!((pool.scheduler.unfinished(1), pool.scheduler.runs_chunk(1)), (5, true));
    pool.scheduler.interrupt(1, &mut pool.rings);
    assert_eq!((pool.scheduler.unfinished(1), pool.scheduler.runs_chunk(1)), (1, false));
}

#[test]
fn cancelling_a_job_drops_what_is_left_of_a_chunk() {
    let mut pool = TestPool::new(settings(1));
    pool.rings[0].room = 2;
    chunks_of_five(&mut pool, 10);
    pool.scheduler.cancel(1, &mut pool.rings);
    assert_eq!(pool.scheduler.unfinished(1), 0);
    pool.scheduler.close(1);
    pool.submit(2, 1);
    assert_eq!(pool.waiting(0), [0]);
}

#[test]
fn runs_of_short_items_last_about_a_slice() {
    let mut pool = TestPool::new(settings(1));
    pool.submit(1, 100_000);
    pool.rings[0].room = 100_000;
    pool.run(0, Duration::from_micros(10));
    let length = pool.waiting(0).len();
    assert!((100..=400).contains(&length), "{length} items of 10 µs");
}

#[test]
fn the_time_that_a_worker_waits_for_a_cpu_does_not_shorten_its_runs() {
    let mut pool = TestPool::new(settings(1));
    pool.submit(1, 100_000);
    pool.claim(0);
    pool.pass(MILLISECOND * 100);
    pool.scheduler.finished(0, 1, pool.now);
    pool.scheduler.measure(0, 1, Duration::from_micros(10));
    pool.poll();
    assert_eq!(pool.waiting(0).len(), 200);
}

#[test]
fn a_large_pool_has_longer_runs() {
    let mut pool = TestPool::new(settings(32));
    pool.submit(1, 100_000);
    pool.run(0, Duration::from_micros(10));
    assert_eq!(pool.waiting(0).len(), 800);
}

#[test]
fn a_job_with_long_chunks_has_longer_runs_and_is_checked_less_often() {
    let mut pool = TestPool::new(settings(1));
    pool.submit_chunks(1, 4000, 1000);
    pool.run(0, Duration::from_micros(100));
    assert_eq!(pool.waiting(0).len(), 160);
    assert_eq!(pool.scheduler.deadline(pool.now), pool.now + MILLISECOND * 16);
}

#[test]
fn the_last_runs_of_tiny_items_are_whole_chunks() {
    let mut pool = TestPool::new(settings(1));
    pool.submit_chunks(1, 41, 30);
    pool.run(0, Duration::from_micros(1));
    assert_eq!(pool.waiting(0).len(), 30);
}

#[test]
fn items_that_turn_out_to_be_longer_are_shared_with_an_idle_worker() {
    let mut pool = TestPool::new(settings(2));
    pool.submit(1, 400);
    pool.run(0, Duration::from_micros(1));
    while pool.run(1, Duration::from_micros(1)).is_some() {}
    pool.run(0, MILLISECOND);
    pool.claim(0);
    pool.poll();
    assert!(!pool.waiting(1).is_empty());
}

#[test]
fn no_item_waits_behind_one_that_runs_longer_than_a_slice() {
    let mut pool = TestPool::new(settings(2));
    pool.submit(1, 50);
    pool.claim(1);
    pool.run(0, Duration::from_micros(100));
    pool.claim(0);
    assert!(pool.waiting(0).len() > 1, "short items are handed over together");
    assert!(pool.scheduler.deadline(pool.now) <= pool.now + SLICE);
    pool.pass(SLICE);
    assert!(pool.waiting(0).is_empty());
    assert!(pool.waiting(1).is_empty(), "the other one runs as long, and gets nothing either");
    pool.finish(1);
    pool.poll();
    assert_eq!(pool.waiting(1)[0], 3, "what was taken back comes first");
}

#[test]
fn items_longer_than_a_slice_are_never_handed_over_ahead() {
    let mut pool = TestPool::new(settings(2));
    pool.submit(1, 50);
    for _ in 0..10 {
        for worker in 0..2 {
            pool.run(worker, SLICE * 2);
            assert!(pool.waiting(worker).len() <= 1);
        }
    }
}

#[test]
fn the_last_runs_are_shared_among_the_workers() {
    let mut pool = TestPool::new(settings(2));
    pool.submit(1, 41);
    pool.run(0, Duration::from_micros(1));
    // 40 items are left, and the other worker has one of them. Thousands of items would fit into one
    // slice, but only a quarter of the remaining items is handed over.
    assert_eq!(pool.waiting(0).len(), 10);
}

#[test]
fn items_are_divided_evenly_at_once_while_more_are_to_come() {
    let mut pool = TestPool::new(settings(2));
    pool.submit(1, 41);
    pool.scheduler.expect_more(1, true);
    pool.run(0, Duration::from_micros(1));
    assert_eq!([0, 1].map(|worker| pool.waiting(worker).len()), [20, 20]);
}

#[test]
fn a_workers_death_costs_the_item_that_it_ran_and_no_other() {
    let mut pool = TestPool::new(settings(1));
    pool.submit(1, 20);
    pool.run(0, Duration::from_micros(10));
    let running = pool.claim(0).expect("an item");
    let waiting = pool.waiting(0);
    assert!(!waiting.is_empty());
    assert_eq!(pool.die(0), Some(ItemVerdict { job: 1, index: running, is_timeout: false }));
    assert_eq!(pool.scheduler.absent().collect::<Vec<_>>(), [0]);
    pool.restart(0);
    assert_eq!(pool.waiting(0)[0], waiting[0]);
}

#[test]
fn items_that_were_not_begun_are_handed_out_again_and_that_counts_as_no_retry() {
    let mut pool = TestPool::new(settings(1));
    pool.submit(1, 5);
    for _ in 0..3 {
        assert_eq!(pool.die(0), None);
        pool.restart(0);
    }
    assert_eq!(pool.run(0, MILLISECOND), Some(0));
}

#[test]
fn an_item_is_retried_as_often_as_it_may_be() {
    let mut pool = TestPool::new(PoolSettings { retries: 2, ..settings(1) });
    pool.submit(1, 1);
    for verdict in [None, None, Some(ItemVerdict { job: 1, index: 0, is_timeout: false })] {
        assert_eq!(pool.claim(0), Some(0));
        assert_eq!(pool.die(0), verdict);
        pool.restart(0);
    }
    assert_eq!(pool.scheduler.unfinished(1), 0);
    assert!(pool.waiting(0).is_empty());
}

#[test]
fn items_that_kill_their_workers_never_end_the_pool() {
    let mut pool = TestPool::new(PoolSettings { retries: 2, ..settings(1) });
    pool.submit(1, 20);
    for _ in 0..60 {
        assert!(pool.claim(0).is_some());
        pool.die(0);
        assert!(!pool.scheduler.is_hopeless());
        pool.restart(0);
    }
    assert_eq!(pool.scheduler.unfinished(1), 0);
}

/// Lets `count` workers die in a slot before they are ready, and returns whether the pool gives up.
fn fail_to_start(scheduler: &mut Scheduler, worker: usize, count: usize) -> bool {
    for _ in 0..count {
        scheduler.start(worker, Instant::ZERO);
        scheduler.died(worker);
    }
    scheduler.is_hopeless()
}

#[test]
fn more_than_ten_failed_starts_in_a_row_are_hopeless() {
    let mut scheduler = Scheduler::new(settings(1));
    assert!(!fail_to_start(&mut scheduler, 0, 10));
    scheduler.start(0, Instant::ZERO);
    scheduler.mark_ready(0, Instant::ZERO);
    scheduler.died(0);
    assert!(!fail_to_start(&mut scheduler, 0, 10), "a worker has started in between");
    assert!(fail_to_start(&mut scheduler, 0, 1));
}

#[test]
fn a_pool_with_one_good_worker_is_not_hopeless() {
    let mut pool = TestPool::new(settings(2));
    assert!(!fail_to_start(&mut pool.scheduler, 0, 100));
}

#[test]
fn a_large_pool_may_lose_each_starting_worker_once() {
    let mut scheduler = Scheduler::new(settings(64));
    assert!((0..64).all(|worker| !fail_to_start(&mut scheduler, worker, 1)));
}

#[test]
fn workers_that_never_begin_their_items_are_hopeless() {
    let mut pool = TestPool::new(settings(1));
    pool.submit(1, 1);
    for _ in 0..11 {
        pool.die(0);
        pool.restart(0);
    }
    assert!(pool.scheduler.is_hopeless());
}

#[test]
fn the_timeout_counts_from_the_start_of_an_item_and_kills_its_worker() {
    let limit = Duration::from_millis(100);
    let mut pool = TestPool::new(PoolSettings { task_timeout: Some(limit), retries: 5, ..settings(1) });
    pool.submit(1, 2);
    pool.pass(limit * 5);
    assert!(!pool.rings[0].killed, "a worker that is still starting runs nothing");
    pool.claim(0);
    pool.pass(Duration::from_nanos(99_999_999));
    assert!(!pool.rings[0].killed);
    assert_eq!(pool.scheduler.deadline(pool.now), pool.now + Duration::from_nanos(1));
    pool.pass(Duration::from_nanos(1));
    assert!(pool.rings[0].killed);
    assert_eq!(pool.die(0), Some(ItemVerdict { job: 1, index: 0, is_timeout: true }));
    assert!(!pool.scheduler.is_hopeless());
}

#[test]
fn a_worker_that_claims_nothing_is_killed_and_its_item_runs_elsewhere() {
    let limit = CLAIM_TIMEOUT_MIN * 2;
    let mut pool = TestPool::starting(PoolSettings { task_timeout: Some(limit), ..settings(1) });
    pool.submit(1, 1);
    pool.pass(limit * 5);
    pool.scheduler.mark_ready(0, pool.now);
    pool.pass(limit / 2);
    assert!(!pool.rings[0].killed, "the initializer's time does not count");
    pool.pass(limit / 2);
    assert!(pool.rings[0].killed);
    assert_eq!(pool.die(0), None);
    pool.restart(0);
    assert_eq!(pool.run(0, Duration::ZERO), Some(0));
}

#[test]
fn only_the_item_that_ran_too_long_is_killed() {
    let limit = 100 * MILLISECOND;
    for has_moved_on in [false, true] {
        let mut pool = TestPool::new(PoolSettings { task_timeout: Some(limit), ..settings(1) });
        pool.scheduler.open(1, 4);
        pool.scheduler.keep_together(1);
        pool.scheduler.offer(1, 4);
        pool.poll();
        pool.claim(0);
        pool.rings[0].queue.pop_front_if(|_| has_moved_on); // a claim that the scheduler has not seen yet
        pool.pass(limit);
        assert_eq!(pool.rings[0].killed, !has_moved_on);
        assert_eq!(pool.waiting(0), if has_moved_on { &[2, 3][..] } else { &[] });
    }
}

#[test]
fn a_worker_retires_after_tasks_max_tasks() {
    let mut pool = TestPool::new(PoolSettings { tasks_max: Some(2), ..settings(1) });
    pool.submit_chunks(1, 20, 3);
    let done: Vec<_> = std::iter::from_fn(|| pool.run(0, Duration::from_micros(1))).collect();
    assert_eq!(done, [0, 1, 2, 3, 4, 5], "two chunks of three");
    assert!(pool.rings[0].retired);
    assert_eq!(pool.die(0), None);
    pool.restart(0);
    assert_eq!(pool.run(0, Duration::from_micros(1)), Some(6));
}

#[test]
fn a_chunk_that_was_begun_stays_with_its_worker_where_tasks_are_counted() {
    let mut pool = TestPool::new(PoolSettings { tasks_max: Some(1), ..settings(2) });
    pool.submit_chunks(0, 6, 3);
    assert_eq!((pool.waiting(0), pool.waiting(1)), (vec![0, 1, 2], vec![3, 4, 5]));
    for index in [0, 1, 2] {
        pool.claim(0);
        pool.pass(20 * MILLISECOND);
        assert_eq!(pool.finish(0), (0, index), "however long its items take");
        pool.pass(20 * MILLISECOND);
    }
    assert!(pool.rings[0].retired, "it has done its task");
}

#[test]
fn a_worker_that_begins_nothing_loses_its_chunk_but_keeps_its_budget() {
    let mut pool = TestPool::starting(PoolSettings { tasks_max: Some(1), ..settings(2) });
    pool.submit_chunks(0, 3, 3);
    assert_eq!(pool.waiting(0), [0, 1, 2]);
    pool.scheduler.mark_ready(1, pool.now);
    pool.poll();
    assert_eq!((pool.waiting(0), pool.waiting(1)), (vec![], vec![0, 1, 2]));
    assert!(!pool.rings[0].retired && !pool.rings[1].retired);
}

#[test]
fn items_begin_in_the_order_of_their_offers() {
    // Short items are queued at the worker in advance, and are taken back when they are stuck behind a long item.
    for long_every in [1, 7, 1000] {
        let mut pool = TestPool::new(settings(1));
        let mut offered = Vec::new();
        (1..=3).for_each(|job| pool.scheduler.open(job, 1));
        for (job, items) in [(2, 0..50), (1, 0..1), (3, 0..20), (1, 1..30), (2, 50..51), (1, 30..31)] {
            pool.scheduler.offer(job, items.end - items.start);
            offered.extend(items.map(|index| (job, index)));
            pool.poll();
        }
        for (count, item) in offered.into_iter().enumerate() {
            pool.claim(0);
            pool.pass(if count % long_every == 0 { SLICE * 2 } else { SLICE / 100 });
            assert_eq!(pool.finish(0), item);
            pool.poll();
        }
    }
}

#[test]
fn the_remaining_items_of_a_closed_job_are_not_handed_out() {
    let mut pool = TestPool::new(settings(1));
    pool.submit(1, 5);
    pool.claim(0);
    pool.scheduler.close(1);
    pool.finish(0);
    pool.poll();
    assert!(pool.waiting(0).is_empty());
}

#[test]
fn short_chunks_are_handed_over_ahead_and_taken_back_whole() {
    let mut pool = TestPool::new(settings(1));
    chunks_of_five(&mut pool, 1000);
    pool.run(0, Duration::from_micros(10));
    assert!(pool.waiting(0).len() > 50);
    assert_eq!(pool.claim(0), Some(1));
    pool.pass(SLICE);
    assert_eq!(pool.waiting(0), [2, 3, 4]);
    assert_eq!(pool.scheduler.deadline(pool.now), Instant::NEVER, "nothing more can be taken back");
}

proptest! {
    /// Each chunk runs on one worker with no other item in between, no matter how the items are offered or
    /// how long they take.
    #[test]
    fn a_chunk_that_stays_together_is_never_divided(seed in any::<u64>(), workers in 1_usize..4, chunk in 2_u64..20) {
        let mut random = Random::new(seed);
        let mut pool = TestPool::new(settings(workers));
        pool.rings.iter_mut().for_each(|ring| ring.room = 13);
        let mut left = [1 + random.below(200), 1 + random.below(200)];
        let counts = left;
        for job in 0..2 {
            pool.scheduler.open(job, chunk);
            pool.scheduler.keep_together(job);
        }
        let mut run: Vec<Vec<(JobId, u64)>> = vec![Vec::new(); workers];
        for step in 0.. {
            prop_assert!(step < 100_000, "it comes to no end");
            let worker = random.below(workers as u64) as usize;
            let job = random.below(2);
            let span = if random.below(30) == 0 { 3000 } else { 20 };
            pool.now = pool.now + Duration::from_micros(random.below(span));
            let left_of_job = &mut left[job as usize];
            if *left_of_job > 0 && random.below(4) == 0 {
                let count = 1 + random.below(30.min(*left_of_job));
                *left_of_job -= count;
                pool.scheduler.offer(job, count);
                pool.scheduler.expect_more(job, *left_of_job > 0);
            } else if pool.rings[worker].running.is_some() {
                run[worker].push(pool.finish(worker));
            } else {
                pool.claim(worker);
            }
            pool.poll();
            if left == [0, 0] && (0..2).all(|job| pool.scheduler.unfinished(job) == 0) {
                break;
            }
        }
        prop_assert_eq!(run.iter().map(Vec::len).sum::<usize>() as u64, counts.iter().sum::<u64>());
        for items in &run {
            for (position, &(job, index)) in items.iter().enumerate() {
                prop_assert!(index % chunk == 0 || items[..position].last() == Some(&(job, index - 1)));
            }
        }
    }

    /// Each item finishes exactly once, with a result or an `ItemVerdict`, no matter what happens to the workers.
    #[test]
    fn every_item_ends_exactly_once(seed in any::<u64>(), workers in 1_usize..5, retries in 0_u32..3) {
        let mut random = Random::new(seed);
        let mut pool = TestPool::new(PoolSettings { retries, ..settings(workers) });
        pool.rings.iter_mut().for_each(|ring| ring.room = 7); // a full ring must not lose items either
        let counts = [random.below(200), random.below(50)];
        for (job, &count) in counts.iter().enumerate() {
            pool.submit(job as JobId, count);
        }
        let mut ended = Vec::new();
        let mut steps = 0;
        while (0..2).any(|job| pool.scheduler.unfinished(job) > 0) {
            steps += 1;
            prop_assert!(steps < 100_000, "it comes to no end");
            let worker = random.below(workers as u64) as usize;
            pool.now = pool.now + Duration::from_micros(random.below(2000));
            match random.below(20) {
                0 => {
                    ended.extend(pool.die(worker).map(|verdict| (verdict.job, verdict.index)));
                    pool.rings[worker].room = 7;
                    pool.restart(worker);
                }
                1..5 => pool.poll(),
                _ if pool.rings[worker].running.is_some() => ended.push(pool.finish(worker)),
                _ => _ = pool.claim(worker),
            }
            pool.poll();
        }
        ended.sort_unstable();
        let expected = (0..2).flat_map(|job: JobId| (0..counts[job as usize]).map(move |index| (job, index)));
        prop_assert_eq!(ended, expected.collect::<Vec<_>>());
    }

    /// Item durations vary widely and are not known in advance. No item waits behind a long item. The total time is no
    /// longer than if each worker had fetched one item at a time, plus a short delay per worker.
    #[test]
    fn items_are_taken_back_from_a_slow_worker(
        durations in proptest::collection::vec(
            prop_oneof![10 => 1_u64..200, 2 => 1_000_u64..5_000, 1 => 20_000_u64..60_000], 1..150,
        ),
        workers in 1_usize..5,
    ) {
        let length = |index: u64| Duration::from_micros(durations[index as usize]);
        let begin = |pool: &mut TestPool, worker| pool.claim(worker).map(|index| (pool.now, pool.now + length(index)));
        let mut pool = TestPool::new(settings(workers));
        pool.submit(1, durations.len() as u64);
        let mut running: Vec<Option<(Instant, Instant)>> = vec![None; workers];
        loop {
            for (worker, runs) in running.iter_mut().enumerate() {
                if runs.take_if(|(_, end)| *end <= pool.now).is_some() {
                    pool.finish(worker);
                }
                *runs = runs.or_else(|| begin(&mut pool, worker));
            }
            pool.poll();
            for (worker, runs) in running.iter_mut().enumerate() {
                *runs = runs.or_else(|| begin(&mut pool, worker));
                let is_slow = runs.is_some_and(|(begun, _)| pool.now - begun >= SLICE);
                prop_assert!(!is_slow || pool.waiting(worker).is_empty(), "one waits behind a long one");
            }
            if pool.scheduler.unfinished(1) == 0 {
                break;
            }
            let ends = running.iter().flatten().map(|&(_, end)| end).min().unwrap_or(Instant::NEVER);
            pool.now = ends.min(pool.scheduler.deadline(pool.now));
        }
        let longest = durations.iter().max().copied().unwrap_or_default();
        let bound = durations.iter().sum::<u64>() / workers as u64 + longest + 2_000 * workers as u64;
        prop_assert!(pool.now - Instant::ZERO <= Duration::from_micros(bound));
    }
}
