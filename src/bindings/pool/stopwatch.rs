//! Measures where time is spent, without reading the clock for each item.
#![forbid(unsafe_code)]

use std::cell::Cell;
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coterie_core::base::time::Instant;
use coterie_pool::channel::WorkerChannel;
use coterie_pool::system::{self, ThreadUsage};

/// The maximum number of items per measurement. At this stride, reading the clock costs only a nanosecond or
/// two per item.
const STRIDE_MAX: u32 = 64;
/// Items that take longer than this, in nanoseconds, are measured one by one.
const LONG: u64 = 20_000;
/// Asking the system how long a thread has waited for a CPU takes up to a microsecond, so it is done only this often.
const USAGE_INTERVAL: Duration = Duration::from_micros(500);

thread_local! {
    /// The time that this thread has spent in [`count_as_fixed`] since its stopwatch last reported.
    static FIXED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Runs a step that a longer batch would not repeat, such as loading a class. Its time is not that of an item.
pub(super) fn count_as_fixed<R>(step: impl FnOnce() -> R) -> R {
    let before = FIXED.get(); // steps may be nested
    let began = system::now();
    let result = step();
    FIXED.set(before + (system::now() - began));
    result
}

/// A worker's stopwatch. It reports all elapsed time except pauses. It splits that time into reading, calling
/// and writing, in the same proportions as for the last measured item. It also reports how long the items themselves
/// took, from which the pool chooses the size of its batches.
pub(super) struct Stopwatch {
    /// The number of items that have begun in the period that has not been reported yet.
    items: u32,
    /// The thread's usage, and when it was read.
    usage: (Instant, Option<ThreadUsage>),
    /// The start of the period that has not been reported yet.
    since: Instant,
    /// One item in this many is measured.
    stride: u32,
    /// How many items are skipped before the next one is measured.
    left: u32,
    /// Timestamps for the item being measured: its start, the end of reading, and the end of the call.
    marks: [Instant; 3],
    /// How many of the marks are set; zero if the current item is not measured.
    count: usize,
    /// The nanoseconds spent on each phase (reading, calling, writing) of the last measured item.
    parts: [u64; 3],
}

impl Stopwatch {
    pub(super) fn new() -> Self {
        let since = system::now();
        // Until an item has been measured, all time is attributed to the user's code.
        Self {
            items: 0,
            usage: (since, system::thread_usage()),
            since,
            stride: 1,
            left: 0,
            marks: [since; 3],
            count: 0,
            parts: [0, 1, 0],
        }
    }

    /// Marks the start of an item.
    #[inline]
    pub(super) fn begin(&mut self) {
        self.items += 1;
        if self.left > 0 {
            self.left -= 1;
            return;
        }
        self.marks[0] = system::now();
        self.count = 1;
    }

    /// Ends one phase of the item, such as reading or calling.
    #[inline]
    pub(super) fn lap(&mut self) {
        if self.count > 0 && self.count < 3 {
            self.marks[self.count] = system::now();
            self.count += 1;
        }
    }

    /// Ends the item, and reports the time since the last report if the item was measured.
    #[inline]
    pub(super) fn end(&mut self, channel: &WorkerChannel) {
        if self.count == 0 {
            return;
        }
        self.count = 0;
        let now = system::now();
        let [began, read, called] = self.marks;
        let between = |from: Instant, to: Instant| (to - from).as_nanos() as u64;
        self.parts = [between(began, read), between(read, called), between(called, now)];
        let is_long = between(self.since, now) / u64::from(self.stride) > LONG;
        self.stride = if is_long { 1 } else { (self.stride * 2).min(STRIDE_MAX) };
        self.left = self.stride - 1;
        self.settle(now, channel);
        if self.usage.1.is_none() && channel.has_next() {
            self.usage = (now, system::thread_usage());
        }
    }

    /// Pauses the stopwatch while the worker has no item to run.
    pub(super) fn pause(&mut self, channel: &WorkerChannel) {
        self.settle(system::now(), channel);
    }

    /// Ends a pause.
    pub(super) fn resume(&mut self) {
        let now = system::now();
        // Start again, because the pause's sleep is not that of an item. A short call must not wait for that, so after
        // short items `end` does it, if more items follow.
        self.usage = (now, if self.stride == 1 { system::thread_usage() } else { None });
        self.since = now;
        self.left = 0; // the next items may call another function
    }

    /// Returns how long the thread is known to have waited for a CPU since it last asked.
    fn take_cpu_wait(&mut self, now: Instant) -> Option<Duration> {
        let (asked, before) = self.usage;
        if now - asked < USAGE_INTERVAL {
            return None;
        }
        self.usage = (now, system::thread_usage());
        let (before, after) = before.zip(self.usage.1)?;
        // A thread that has never slept has wanted a CPU all the time.
        let running = after.running.saturating_sub(before.running);
        (after.sleeps == before.sleeps).then(|| (now - asked).saturating_sub(running))
    }

    fn settle(&mut self, now: Instant, channel: &WorkerChannel) {
        // The thread may have waited during a fixed step, so the two times are not added.
        let fixed = FIXED.take().max(self.take_cpu_wait(now).unwrap_or_default());
        let items = mem::take(&mut self.items);
        if items > 0
            && let Some(own) = (now - self.since).checked_sub(fixed)
        {
            channel.measure(items, own);
        }
        let span = (now - self.since).as_nanos() as u64;
        self.since = now;
        let whole: u64 = self.parts.iter().sum::<u64>().max(1);
        // Use 128 bits: the product of two durations in nanoseconds overflows 64 bits if each is a few seconds long.
        let share = |part: u64| (u128::from(span) * u128::from(part) / u128::from(whole)) as u64;
        channel.spend(self.parts.map(share));
    }
}

/// A guard that, when dropped, adds the time since its creation to a counter.
pub(super) struct Spent<'a> {
    sum: &'a AtomicU64,
    began: Instant,
}

impl<'a> Spent<'a> {
    pub(super) fn on(sum: &'a AtomicU64) -> Self {
        Self { sum, began: system::now() }
    }

    /// Runs `body` without counting its time.
    pub(super) fn uncounted<R>(&mut self, body: impl FnOnce() -> R) -> R {
        let from = system::now();
        let result = body();
        self.began = self.began + (system::now() - from);
        result
    }
}

impl Drop for Spent<'_> {
    fn drop(&mut self) {
        let span = (system::now() - self.began).as_nanos() as u64;
        self.sum.fetch_add(span, Ordering::Relaxed); // relaxed, because this is only a statistic
    }
}
