//! A job's items that are not yet assigned to workers, and an estimate of how long an item takes.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use super::SLICE;

/// A run may take this long if it is no longer than a chunk, for whose results the caller would wait anyway. Each run
/// wakes the pool's process, which takes a CPU from a worker.
const CHUNK_SLICE: Duration = Duration::from_millis(16);

/// The number of past turns to remember. A turn is a series of consecutive `offer` calls for one job. Items
/// that are taken back from a worker rejoin the queue according to the turn in which they were added.
const PAST_TURNS: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct PoolJob {
    pub(super) chunk: u64,
    pub(super) offered: u64,
    pub(super) finished: u64,
    /// Whether more items will be added to the job after those that are waiting now.
    pub(super) expects_more: bool,
    /// For each item that is being retried, how many times its worker has died.
    pub(super) tries: BTreeMap<u64, u32>,
    /// Items to hand out, in order. Items that were taken back return to their old position.
    pending: VecDeque<Range<u64>>,
    /// The number of items in `pending`.
    pub(super) waiting: u64,
    /// The turns in which items were offered, as pairs: (turn number, index just past the turn's last item).
    turns: VecDeque<(u64, u64)>,
    /// From this item on, a chunk stays together: one worker runs all of its items, in order.
    together_from: Option<u64>,
    cancelled: bool,
    /// How many times `SLICE` the pool's slice is.
    scale: u64,
    /// Mean time of an item in nanoseconds, once a worker has measured it.
    mean: Option<f64>,
}

impl PoolJob {
    pub(super) fn new(chunk: u64, scale: u32) -> Self {
        Self { chunk: chunk.max(1), scale: scale.into(), ..Self::default() }
    }

    /// From now on, keeps each offered chunk together.
    pub(super) fn keep_together(&mut self) {
        self.together_from.get_or_insert(self.offered);
    }

    /// Returns the size of this item's chunk if the chunk stays together, or else 1.
    pub(super) fn together(&self, index: u64) -> u64 {
        if self.together_from.is_some_and(|from| index >= from) { self.chunk } else { 1 }
    }

    /// Returns the index just past the last item that may be assigned. If a chunk must run on one worker, it
    /// is held back until all of its items have been added.
    fn complete(&self, together: u64) -> u64 {
        if self.expects_more { self.offered - self.offered % together } else { self.offered }
    }

    pub(super) fn offer(&mut self, count: u64, turn: u64) {
        let end = self.offered + count;
        match self.turns.back_mut() {
            Some(last) if last.0 == turn => last.1 = end,
            _ => self.turns.push_back((turn, end)),
        }
        let first = self.pending.front().map_or(self.offered, |items| items.start);
        while self.turns.get(PAST_TURNS).is_some_and(|&(_, end)| end <= first) {
            self.turns.pop_front();
        }
        match self.pending.back_mut() {
            Some(last) if last.end == self.offered => last.end = end,
            _ => self.pending.push_back(self.offered..end),
        }
        self.offered = end;
        self.waiting += count;
    }

    /// Adds an already finished item. Later items start a new range in `pending`.
    pub(super) fn offer_finished(&mut self) {
        self.offered += 1;
        self.finished += 1;
    }

    /// Cancels the waiting items and counts them as finished.
    pub(super) fn cancel(&mut self) {
        self.cancelled = true;
        self.finished += self.waiting;
        self.waiting = 0;
        self.pending.clear();
    }

    /// Removes one waiting item; returns false if it was not waiting.
    pub(super) fn withdraw(&mut self, index: u64) -> bool {
        let position = self.pending.partition_point(|range| range.end <= index);
        let Some(range) = self.pending.get_mut(position).filter(|range| range.start <= index) else {
            return false;
        };
        let before = range.start..index;
        range.start = index + 1;
        if range.is_empty() {
            self.pending.remove(position);
        }
        if !before.is_empty() {
            self.pending.insert(position, before);
        }
        self.waiting -= 1;
        self.finished += 1;
        self.tries.remove(&index);
        true
    }

    pub(super) fn give_back(&mut self, mut items: Range<u64>) {
        // Items that are taken back from a worker after the job was cancelled count as finished, just like
        // the items that were waiting when it was cancelled.
        if self.cancelled {
            self.finished += items.end - items.start;
            return;
        }
        self.waiting += items.end - items.start;
        let position = self.pending.partition_point(|range| range.start < items.start);
        // Merge adjacent ranges. Items are handed out from one range at a time, so split ranges mean smaller handovers.
        if let Some(next) = self.pending.get(position).filter(|next| next.start == items.end) {
            items.end = next.end;
            self.pending.remove(position);
        }
        match self.pending.range_mut(..position).next_back() {
            Some(previous) if previous.end == items.start => previous.end = items.end,
            _ => self.pending.insert(position, items),
        }
    }

    /// Returns the turn of the first waiting item, if that item may be handed out.
    pub(super) fn turn(&self) -> Option<u64> {
        let first = self.pending.front()?.start;
        self.turn_of(first).filter(|_| first < self.complete(self.together(first))).map(|(turn, _)| turn)
    }

    fn turn_of(&self, index: u64) -> Option<(u64, u64)> {
        self.turns.get(self.turns.partition_point(|&(_, end)| end <= index)).copied()
    }

    /// Returns the next range of consecutive items: up to `most` items, all from one turn. If the range ends
    /// inside a chunk that is kept together, it is extended to the end of that chunk.
    pub(super) fn peek(&self, most: u64) -> Option<Range<u64>> {
        let Range { start, end } = *self.pending.front()?;
        let together = self.together(start);
        let wanted = (start + most).min(self.turn_of(start)?.1).next_multiple_of(together);
        // If the range starts before `together_from`, end it there. From that item on, chunks are kept together.
        let limit =
            self.together_from.filter(|&from| from > start).unwrap_or_else(|| self.complete(together));
        Some(start..end.min(wanted).min(limit))
    }

    /// Removes the first `count` items, which were handed out.
    pub(super) fn take(&mut self, count: u64) {
        self.waiting -= count;
        let Some(first) = self.pending.front_mut() else { return };
        first.start += count;
        if first.is_empty() {
            self.pending.pop_front();
        }
    }

    /// Returns how many items make a run, or 1 if the time per item is unknown.
    pub(super) fn run(&self) -> u64 {
        // Items that take longer than `SLICE` go singly even in a large pool, unless they are in chunks.
        let in_slice = self.count_within(SLICE) * self.scale;
        in_slice.max(self.count_within(CHUNK_SLICE).min(self.chunk)).max(1)
    }

    /// Returns how long a run is expected to take, up to `CHUNK_SLICE`.
    pub(super) fn run_time(&self) -> Duration {
        let nanoseconds = self.mean.unwrap_or(0.0) * self.run() as f64;
        if self.run() > 1 {
            Duration::from_nanos(nanoseconds as u64).min(CHUNK_SLICE)
        } else {
            Duration::ZERO
        }
    }

    /// Returns the length to which the last runs shrink. Shorter ones would cost more than they even out.
    pub(super) fn shortest_run(&self) -> u64 {
        // The estimate may be wrong, so this is no longer than a chunk of multiprocessing.
        (self.count_within(SLICE / 8) * self.scale).clamp(1, self.chunk)
    }

    fn count_within(&self, span: Duration) -> u64 {
        // Clamp the mean to at least one nanosecond, because a coarse clock may measure zero.
        self.mean.map_or(0, |mean| (span.as_nanos() as f64 / mean.max(1.0)) as u64)
    }

    /// Updates the mean time per item, given that `count` items took `span` in total.
    pub(super) fn measure(&mut self, count: u64, span: Duration) {
        let each = span.as_nanos() as f64 / count as f64;
        // Old measurements fade fast, because task times drift, and a first call may have to import modules.
        self.mean = Some(self.mean.map_or(each, |mean| f64::midpoint(mean, each)));
    }
}
