//! Merges the cells of a reduction's tasks.
//!
//! Floating-point addition is not associative, so each cell takes its tasks' results in task order. Different cells do
//! not depend on each other. They are therefore divided into *stripes*, and threads merge into different stripes at
//! the same time. No lock is held during a merge.
//!
//! A task's cells wait while an earlier task of their *group* is unfinished. A group is the set of tasks that differ
//! only along the reduced axes, and so have the same cells. [`Unmerged`] limits how many cells wait.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use super::boxes::{Cuts, Region, box_count, coordinates, count, lengths, region};
use super::dtype::DType;
use super::fold::ReductionLoops;
use super::kernel::Operand;
use super::memory::{Block, Buffer, ElementMemory, strides};

/// The number of cells in a stripe. Merging them takes hundreds of times as long as taking the stripe's lock.
const STRIPE: usize = 1 << 14;

/// The merged cells of a reduction whose tasks share cells.
pub(super) struct Merger {
    loops: ReductionLoops,
    /// The boundaries of the groups. Each reduced axis has the single range `0..1`.
    group_cuts: Cuts,
    /// The number of tasks in each group.
    group_size: usize,
    groups: Vec<Group>,
}

struct Group {
    /// The cells of all groups, one group after the other, each laid out as a task's cells. A complete group lets go
    /// of them, so that the last one frees them.
    cells: Mutex<Option<Arc<Buffer>>>,
    /// The index of the group's first word in `cells`.
    offset: usize,
    stripes: Vec<Mutex<Stripe>>,
    /// The number of stripes that still lack a task.
    unfinished: AtomicUsize,
}

#[derive(Default)]
struct Stripe {
    /// The position in the group of the task to merge next. A thread that merges has removed that task from `waiting`,
    /// and raises this number only afterwards, so no other thread finds work in this stripe meanwhile.
    next: usize,
    waiting: BTreeMap<usize, Arc<PartialResult>>,
}

/// The cells of a finished task.
struct PartialResult {
    cells: Vec<u64>,
    backlog: Arc<Unmerged>,
}

impl Drop for PartialResult {
    fn drop(&mut self) {
        self.backlog.remove(self.cells.len() * 8);
    }
}

impl Merger {
    /// Creates the merger for tasks with these boundaries. `cells` must have a word in each plane for each result.
    pub(super) fn new(loops: ReductionLoops, cuts: &Cuts, reduced: &[bool], cells: Buffer) -> Self {
        let axes = cuts.iter().zip(reduced);
        let group_cuts: Cuts =
            axes.map(|(cuts, reduced)| if *reduced { vec![0, 1] } else { cuts.clone() }).collect();
        let cells = Arc::new(cells);
        let mut groups = Vec::new();
        let mut offset = 0;
        for group in 0..box_count(&group_cuts) {
            let plane = count(&region(&group_cuts, group));
            let stripes: Vec<_> = (0..plane.div_ceil(STRIPE)).map(|_| Mutex::default()).collect();
            let cells = Mutex::new(Some(Arc::clone(&cells)));
            groups.push(Group { cells, offset, unfinished: AtomicUsize::new(stripes.len()), stripes });
            offset += plane * loops.planes;
        }
        let group_size = box_count(cuts) / groups.len().max(1);
        Self { loops, group_cuts, group_size, groups }
    }

    /// Merges the cells of a finished task, or leaves them to the thread that finishes the missing earlier task. Returns
    /// the group's box and results if the group is now complete.
    pub(super) fn add(
        &self,
        cuts: &Cuts,
        task: usize,
        cells: Vec<u64>,
        backlog: &Arc<Unmerged>,
    ) -> Option<(Region, Block)> {
        let (number, position) = self.place_of(cuts, task);
        let group = &self.groups[number];
        let region = region(&self.group_cuts, number);
        let plane = count(&region);
        assert_eq!(cells.len(), plane * self.loops.planes);
        let buffer = group.cells.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
        let merged = buffer.start().cast::<u64>().wrapping_add(group.offset);
        backlog.add(cells.len() * 8);
        let partial = Arc::new(PartialResult { cells, backlog: Arc::clone(backlog) });
        let mut is_complete = false;
        for (start, stripe) in (0..).step_by(STRIPE).zip(&group.stripes) {
            let range = start..plane.min(start + STRIPE);
            let lock = || stripe.lock().unwrap_or_else(PoisonError::into_inner);
            let mut guard = lock();
            guard.waiting.insert(position, Arc::clone(&partial));
            loop {
                let next = guard.next;
                let Some(partial) = guard.waiting.remove(&next) else { break };
                drop(guard);
                // SAFETY: this thread has taken the stripe's next task, so it alone uses the stripe.
                unsafe { self.merge(merged, &range, next, &partial.cells) };
                drop(partial);
                // `AcqRel` makes the results of all stripes visible to the thread that finishes the last one.
                is_complete |=
                    next + 1 == self.group_size && group.unfinished.fetch_sub(1, Ordering::AcqRel) == 1;
                guard = lock();
                guard.next += 1;
            }
        }
        is_complete.then(|| {
            group.cells.lock().unwrap_or_else(PoisonError::into_inner).take();
            let shape = lengths(&region);
            let all = ElementMemory::dense(buffer, &[group.offset + plane], DType::U64);
            let memory = all.with(merged.cast(), strides(&shape, 8));
            (region, Block { memory, shape, dtype: DType::U64 })
        })
    }

    /// Returns a task's group, and its position in that group.
    fn place_of(&self, cuts: &Cuts, task: usize) -> (usize, usize) {
        let mut group = 0;
        let mut position = 0;
        for ((index, of_tasks), of_groups) in
            coordinates(cuts, task).into_iter().zip(cuts).zip(&self.group_cuts)
        {
            let parts = of_tasks.len() - 1;
            if of_groups.len() == of_tasks.len() {
                group = group * parts + index;
            } else {
                position = position * parts + index;
            }
        }
        (group, position)
    }

    /// Merges a range of a task's cells. After the group's last task, puts their results into the first plane.
    ///
    /// # Safety
    /// `merged` must point to as many words as `cells` has, and no other thread may use this range of them. The tasks
    /// before `position` must have been merged.
    unsafe fn merge(&self, merged: *mut u64, range: &Range<usize>, position: usize, cells: &[u64]) {
        let ReductionLoops { planes, merge, finish, .. } = self.loops;
        let plane = cells.len() / planes;
        // If a cell has fewer than four words, its last plane is repeated. The kernels ignore the repetitions.
        let starts = [0, 1, 2, 3].map(|at| at.min(planes - 1) * plane + range.start);
        let into = starts.map(|start| merged.wrapping_add(start).cast());
        let from = starts.map(|start| Operand { start: cells[start..].as_ptr().cast(), is_scalar: false });
        // SAFETY: `into` and `from` each point to `range.len()` words in each plane, and this thread owns `into`.
        unsafe {
            if position == 0 {
                self.loops.clear(into, range.len());
            }
            merge(&from, &into, range.len());
            if position + 1 == self.group_size {
                finish(&[], &into, range.len());
            }
        }
    }
}

/// Counts the bytes of the cells that wait to be merged, and holds threads back while there are too many.
#[derive(Default)]
pub(super) struct Unmerged {
    bytes: AtomicUsize,
    limit: usize,
    lock: Mutex<()>,
    shrunk: Condvar,
}

impl Unmerged {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, ..Self::default() })
    }

    fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn remove(&self, bytes: usize) {
        if self.bytes.fetch_sub(bytes, Ordering::Relaxed) > self.limit {
            // Take the lock, so that no thread is between its check and its wait.
            let _guard = self.lock.lock();
            self.shrunk.notify_all();
        }
    }

    /// Waits at most `timeout` for the backlog to fall to its limit, and returns whether it has.
    ///
    /// Only a thread without a task may wait. The missing tasks were begun earlier, so they are running, and will end.
    pub(super) fn wait_for_room(&self, timeout: Duration) -> bool {
        let is_full = || self.bytes.load(Ordering::Relaxed) > self.limit;
        if is_full() {
            let guard = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
            drop(self.shrunk.wait_timeout_while(guard, timeout, |()| is_full()));
        }
        !is_full()
    }
}
