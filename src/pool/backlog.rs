//! Submitted work (*offers*) that is waiting to enter the pool. Large arguments are encoded only shortly before
//! workers need them, so memory use depends on the work in progress rather than on the total work submitted.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::ops::Range;

use super::scheduler::JobId;

/// Offers below this many bytes do not count toward the load, so small calls never fill up the pool.
const LARGE: usize = 1 << 15;
/// Bounds on how many bytes of offers may be encoded in advance. The limit is the size of the arena (the
/// shared memory for large buffers), clamped to this range.
const AHEAD: Range<usize> = 1 << 20..1 << 26;

/// The offers that are encoded but not yet finished, keyed by the index of their first item. An offer is a large item
/// or a batch of small items.
#[derive(Debug, Default)]
pub struct EncodedLoad {
    items: BTreeMap<(JobId, u64), usize>,
    bytes: usize,
    bytes_max: usize,
    /// At least this many offers are encoded in advance, however large they are, so that all workers stay busy.
    count_min: usize,
}

impl EncodedLoad {
    /// Returns an empty load. `memory` is the number of bytes that the pool may use for large buffers.
    pub fn new(workers: usize, memory: usize) -> Self {
        Self { bytes_max: memory.clamp(AHEAD.start, AHEAD.end), count_min: 2 * workers, ..Self::default() }
    }

    /// Adds an encoded offer. `index` is the index of its first item.
    pub fn add(&mut self, job: JobId, index: u64, bytes: usize) {
        if bytes >= LARGE {
            self.bytes += bytes;
            self.items.insert((job, index), bytes);
        }
    }

    /// Adds an offer that leaves no room until its first item has finished, whatever its size.
    pub fn fill(&mut self, job: JobId, index: u64) {
        self.add(job, index, self.bytes_max);
    }

    /// Removes each offer whose first item is in `indices`. Called when those items finish or are dropped.
    pub fn remove(&mut self, job: JobId, indices: Range<u64>) {
        let range = (job, indices.start)..(job, indices.end);
        while let Some((&key, &bytes)) = self.items.range(range.clone()).next() {
            self.items.remove(&key);
            self.bytes -= bytes;
        }
    }

    /// Returns whether workers may soon run out of work. Only then does the submitting thread encode a single
    /// call itself, because encoding would block any event loop that the thread is running.
    pub fn is_short(&self) -> bool {
        self.items.len() < self.count_min
    }

    /// Returns whether more items should be encoded.
    pub fn has_room(&self) -> bool {
        self.bytes < self.bytes_max || self.is_short()
    }
}

/// One job's offers that are waiting for room in the pool. A single call gets its index when it starts to
/// wait, so waiting calls must enter the pool in index order.
#[derive(Debug, Default)]
pub struct Backlog {
    /// How many single calls are being encoded. Each gets the next index when it enters the pool.
    entering: u64,
    waiting: u64,
    /// How many offers of a map have had to wait.
    parts: u64,
    /// Whether the host (the Python side) was told that there is room, and has not responded yet.
    is_called: bool,
}

impl Backlog {
    /// Registers a single call. `count` is the number of items in the job. Returns `None` if the call may
    /// enter the pool at once. Otherwise the call must wait, and this returns its index.
    pub fn enter(&mut self, count: u64, has_room: bool) -> Option<u64> {
        // Calls must enter in index order. A waiting call already has its index, so a new call must not overtake it.
        if self.waiting == 0 && has_room {
            self.entering += 1;
            return None;
        }
        self.waiting += 1;
        // This call enters after the calls that are being encoded and those that are already waiting.
        Some(count + self.entering + self.waiting - 1)
    }

    /// Registers an offer of a map that must wait. Returns a position after those of all earlier offers.
    pub fn wait(&mut self) -> u64 {
        self.waiting += 1;
        self.parts += 1;
        self.parts
    }

    /// Records that a single call has entered the pool. If `entering` is nonzero, the call must be one of
    /// those that it counts, because a waiting call is admitted only when `entering` is zero.
    pub fn entered(&mut self) {
        if self.entering > 0 {
            self.entering -= 1;
        } else {
            self.served();
        }
    }

    /// Records that an offer is no longer waiting.
    pub fn served(&mut self) {
        self.waiting = self.waiting.saturating_sub(1);
    }

    /// Returns whether any offers are waiting.
    pub fn is_waiting(&self) -> bool {
        self.waiting > 0
    }

    /// Returns whether to notify the host that the next offer may enter. After one notification, this returns
    /// false until the host responds.
    pub fn call(&mut self) -> bool {
        self.waiting > 0 && self.entering == 0 && !std::mem::replace(&mut self.is_called, true)
    }

    /// Registers the host's response; returns whether the next offer may enter.
    pub fn host_responded(&mut self) -> bool {
        self.is_called = false;
        self.waiting > 0 && self.entering == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_room_until_both_the_count_and_the_byte_limit_are_reached() {
        let mut load = EncodedLoad::new(2, 10 << 20);
        for index in 0..4 {
            assert!(load.has_room());
            load.add(0, index, 20 << 20);
        }
        assert!(!load.has_room());
        load.remove(0, 1..2);
        assert!(load.has_room(), "a worker may wait");
        (0..100).for_each(|index| load.add(1, index, LARGE - 1));
        assert_eq!(load.items.len(), 3, "small ones do not count");
        load.remove(0, 0..u64::MAX);
        assert_eq!(load.bytes, 0);
    }

    #[test]
    fn calls_that_wait_have_the_indices_that_they_enter_with() {
        let mut backlog = Backlog::default();
        let mut count = 7;
        assert_eq!(backlog.enter(count, true), None);
        assert_eq!(backlog.enter(count, false), Some(8), "one is on its way");
        assert_eq!(backlog.enter(count, true), Some(9), "nobody overtakes");
        assert!(!backlog.call(), "the one on its way goes first");
        for _ in 0..3 {
            backlog.entered();
            count += 1;
        }
        assert!(!backlog.is_waiting());
        assert_eq!((count, backlog.enter(count, false)), (10, Some(10)));
    }

    #[test]
    fn an_offer_of_a_map_never_gets_the_position_of_one_that_still_waits() {
        let mut backlog = Backlog::default();
        let first = backlog.wait();
        let second = backlog.wait();
        backlog.served();
        assert!(first < second && second < backlog.wait());
    }

    #[test]
    fn the_host_is_notified_once_until_it_responds() {
        let mut backlog = Backlog::default();
        assert!(!backlog.call());
        backlog.wait();
        assert!(backlog.call() && !backlog.call());
        assert!(backlog.host_responded() && backlog.call());
        backlog.served();
        assert!(!backlog.host_responded() && !backlog.call());
    }
}
