//! The history of one object, prepared for the search. For each answer, it lists the operations still pending.

use std::collections::BTreeMap;

use super::{Model, Operation};

/// A sentinel for no operation or no state.
pub(super) const NONE: u32 = u32::MAX;

/// An operation that was answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct AnsweredOperation<A> {
    pub(super) action: A,
    /// The operation's position in the search's bit sets. Pure operations (which change no state) and impure
    /// ones have separate sets. Within one set, operations that overlap in time have different slots.
    pub(super) slot: u32,
    pub(super) is_pure: bool,
    call: u32,
    end: u32,
}

/// An operation whose outcome is unknown: it may take effect at any time after its call, or never.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnansweredOperation<A> {
    pub(super) action: A,
    /// The index of the previous unanswered operation with the same action, or `NONE`. The search uses that one first.
    pub(super) before: u32,
    call: u32,
}

/// The operations that are pending at an event (an answer), as ranges of [`HistoryPlan::others`].
#[derive(Clone, Copy, Debug, Default)]
struct PendingOperation {
    /// The index of the first impure operation.
    impure: u32,
    /// The index of the first pure operation, which is also the end of the impure operations.
    pure: u32,
    /// The end of the pure operations.
    end: u32,
    /// The number of operations of unknown outcome that have begun.
    unknown: u32,
}

/// The history of one object. Each answer is an *event*. Events are numbered from 0, in history order.
#[derive(Clone, Debug)]
pub(super) struct HistoryPlan<A> {
    /// The answered operations, in the order of their answers.
    pub(super) known: Vec<AnsweredOperation<A>>,
    /// The operations of unknown outcome, in the order of their calls.
    pub(super) unknown: Vec<UnansweredOperation<A>>,
    pending: Vec<PendingOperation>,
    others: Vec<u32>,
    /// The number of bits needed in each of the search's bit sets.
    pub(super) width: usize,
    upcoming: Option<UpcomingReads>,
}

/// Look-ahead data for models whose states only grow. For each event, it identifies the upcoming reads.
#[derive(Clone, Debug)]
struct UpcomingReads {
    /// The pure operations as `(read, clear)` pairs, in the order of their answers. `clear` is the first
    /// event by which every [reset](Model::resets) that could precede `read` has completed.
    reads: Vec<(u32, u32)>,
    /// For each event, the index in `reads` of the first read that is answered at that event or later.
    from: Vec<u32>,
    /// For each event, the read that saw the smallest state among the reads that begin after that event.
    least: Vec<u32>,
    /// The first event after which no operation resets the state.
    clear: u32,
}

/// The number of upcoming reads that the search considers.
const LOOK_AHEAD: usize = 8;

/// Returns the indexes of `times`, from the earliest time to the latest. All models share this sort of integers.
fn sorted_indexes(times: impl Iterator<Item = u32>) -> std::vec::IntoIter<u32> {
    let mut keys: Vec<u64> = times.zip(0..).map(|(time, index)| u64::from(time) << 32 | index).collect();
    keys.sort_unstable();
    let indexes: Vec<u32> = keys.iter().map(|&key| key as u32).collect();
    indexes.into_iter()
}

impl<A: Copy + Ord> HistoryPlan<A> {
    /// Prepares `operations`, which are in the order of their calls. Returns `None` if the lists of pending
    /// operations would need more than `pending_max` entries.
    pub(super) fn new<M: Model<Action = A>>(
        model: &M,
        operations: &[Operation<A>],
        pending_max: usize,
    ) -> Option<Self> {
        let mut known = Vec::with_capacity(operations.len());
        let mut unknown = Vec::new();
        let mut latest = BTreeMap::new();
        for operation in operations {
            let Operation { action, call, end, .. } = *operation;
            // Skip an unanswered operation that changes nothing. It cannot affect the order or any other answer.
            if operation.is_known() {
                known.push(AnsweredOperation { action, slot: 0, is_pure: model.is_pure(action), call, end });
            } else if let Some(action) = model.forget(action) {
                // Equal operations of unknown outcome are interchangeable once both have been called, since neither
                // has an end. So the earlier one is always used first.
                let before = latest.insert(action, unknown.len() as u32).unwrap_or(NONE);
                unknown.push(UnansweredOperation { action, before, call });
            }
        }
        // From here on, the index of an operation in `known` is also the number of its event.
        let by_end = sorted_indexes(known.iter().map(|operation| operation.end));
        let known: Vec<_> = by_end.map(|index| known[index as usize]).collect();
        let mut plan = Self {
            pending: Vec::with_capacity(known.len()),
            others: Vec::new(),
            width: unknown.len(),
            known,
            unknown,
            upcoming: None,
        };
        plan.upcoming = model.grows().then(|| plan.upcoming_reads(model));
        plan.overlap(pending_max).then_some(plan)
    }

    fn upcoming_reads<M: Model<Action = A>>(&self, model: &M) -> UpcomingReads {
        // The resets in the order of their calls, each with the first event by which it has completed.
        let answered = (0..).zip(&self.known).filter(|(_, it)| !it.is_pure && model.resets(it.action));
        let mut resets: Vec<(u32, u32)> = answered.map(|(event, it)| (it.call, event + 1)).collect();
        // A reset of unknown outcome never completes, since it may take effect at any later time.
        resets.extend(self.unknown.iter().filter(|it| model.resets(it.action)).map(|it| (it.call, u32::MAX)));
        resets.sort_unstable();
        let mut reads = Vec::new();
        let mut from = Vec::with_capacity(self.known.len());
        // The answers are in time order, so a reset that began before one answer also began before all later
        // answers. That is why `begun` and `clear` carry over from one iteration to the next.
        let mut begun = 0;
        let mut clear = 0;
        for (event, known) in (0..).zip(&self.known) {
            from.push(reads.len() as u32);
            while let Some(&(_, past)) = resets.get(begun).filter(|(call, _)| *call < known.end) {
                clear = clear.max(past);
                begun += 1;
            }
            if known.is_pure {
                reads.push((event, clear));
            }
        }
        let mut by_call: Vec<(u32, u32)> =
            reads.iter().map(|&(read, _)| (self.known[read as usize].call, read)).collect();
        by_call.sort_unstable();
        let mut least = vec![NONE; self.known.len()];
        // Iterate backwards, because the reads that begin after an event include all reads that begin after any later
        // event.
        let mut smallest = (u64::MAX, NONE);
        for event in (0..self.known.len()).rev() {
            while let Some((_, read)) = by_call.pop_if(|(call, _)| *call > self.known[event].end) {
                smallest = smallest.min((model.size(self.known[read as usize].action), read));
            }
            least[event] = smallest.1;
        }
        UpcomingReads { reads, from, least, clear }
    }

    /// Returns the reads to look ahead to: the next few reads, plus the read that saw the smallest state among those
    /// yet to begin. The state at `event` must be able to grow into what each of them saw. Omits a read if a future
    /// reset could precede it. A read that has begun comes with its slot, since the search may already have placed it.
    #[inline]
    pub(super) fn ahead(&self, event: u32) -> impl Iterator<Item = (A, Option<u32>)> + '_ {
        let now = self.known[event as usize].end;
        self.upcoming.iter().flat_map(move |upcoming| {
            let from = upcoming.from[event as usize] as usize;
            let next = upcoming.reads[from..].iter().take(LOOK_AHEAD);
            // Stop at the first read that a future reset could precede. A reset could then precede all later
            // reads as well, because `clear` never decreases.
            let next = next.take_while(move |&&(_, clear)| clear <= event).map(|&(read, _)| read);
            let least = upcoming.least[event as usize];
            let least = (least != NONE && upcoming.clear <= event).then_some(least);
            least.into_iter().chain(next).map(move |read| {
                let read = &self.known[read as usize];
                (read.action, (read.call < now).then_some(read.slot))
            })
        })
    }

    /// Finds the operations that are pending at each event, and assigns the slots. Returns false if the lists
    /// would exceed `pending_max` entries.
    fn overlap(&mut self, pending_max: usize) -> bool {
        let mut calls = sorted_indexes(self.known.iter().map(|operation| operation.call)).peekable();
        // The pending operations in the order of their answers: [0] impure, [1] pure.
        let mut waiting: [Vec<u32>; 2] = [Vec::new(), Vec::new()];
        let mut free: [Vec<u32>; 2] = [Vec::new(), Vec::new()];
        let mut slots = [0_u32; 2];
        let mut begun = 0;
        for event in 0..self.known.len() {
            let end = self.known[event].end;
            while let Some(index) = calls.next_if(|&index| self.known[index as usize].call < end) {
                let kind = usize::from(self.known[index as usize].is_pure);
                // Slots are reused, so the search's bit sets need one bit per concurrently pending operation,
                // not one per operation in the history.
                self.known[index as usize].slot = free[kind].pop().unwrap_or_else(|| {
                    slots[kind] += 1;
                    slots[kind] - 1
                });
                let position = waiting[kind].partition_point(|&other| other < index);
                waiting[kind].insert(position, index);
            }
            let kind = usize::from(self.known[event].is_pure);
            // All other pending operations are answered later, so this operation is the first in its list.
            waiting[kind].remove(0);
            free[kind].push(self.known[event].slot);
            while self.unknown.get(begun).is_some_and(|operation| operation.call < end) {
                begun += 1;
            }
            let impure = self.others.len();
            let pure = impure + waiting[0].len();
            let last = pure + waiting[1].len();
            // The total size of the lists can be quadratic: it is the number of events times the number of
            // overlapping operations.
            if last > pending_max {
                return false;
            }
            self.others.extend_from_slice(&waiting[0]);
            self.others.extend_from_slice(&waiting[1]);
            let [impure, pure, end, unknown] = [impure, pure, last, begun].map(|index| index as u32);
            self.pending.push(PendingOperation { impure, pure, end, unknown });
        }
        // The search keeps impure, pure and unknown operations in separate bit sets, so use the largest width.
        self.width = self.width.max(slots[0].max(slots[1]) as usize);
        true
    }

    /// Returns the number of answers.
    #[inline]
    pub(super) const fn events(&self) -> u32 {
        self.known.len() as u32
    }

    /// Returns the operations that are still pending at `event` and may change the state, in the order of
    /// their answers.
    #[inline]
    pub(super) fn impure(&self, event: u32) -> &[u32] {
        let pending = &self.pending[event as usize];
        &self.others[pending.impure as usize..pending.pure as usize]
    }

    /// Returns the operations that are still pending at `event` and do not change the state.
    #[inline]
    pub(super) fn pure(&self, event: u32) -> &[u32] {
        let pending = &self.pending[event as usize];
        &self.others[pending.pure as usize..pending.end as usize]
    }

    /// Returns the number of operations of unknown outcome that have begun by the event.
    #[inline]
    pub(super) fn unknown_begun(&self, event: u32) -> u32 {
        self.pending[event as usize].unknown
    }

    /// Returns the position of the event in the history.
    pub(super) fn position(&self, event: u32) -> u32 {
        self.known[event as usize].end
    }

    /// Returns the memory that the plan uses, in bytes.
    pub(super) const fn memory(&self) -> usize {
        self.known.len() * (size_of::<AnsweredOperation<A>>() + size_of::<PendingOperation>())
            + self.unknown.len() * size_of::<UnansweredOperation<A>>()
            + self.others.len() * size_of::<u32>()
    }
}
