//! A queue: first in, first out.

use std::collections::BTreeMap;

use super::super::{Model, NEVER, Operation, StateNumber, ValueNumber};
use super::Interned;

/// An operation on a queue, with its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FifoAction {
    /// The value was added at the end.
    Enqueue(ValueNumber),
    /// This value was removed from the front.
    Dequeue(ValueNumber),
    /// A dequeue found the queue empty.
    DequeueEmpty,
    /// The first value was removed, but the answer is unknown.
    DequeueUnheard,
}

use FifoAction::{Dequeue, DequeueEmpty, DequeueUnheard, Enqueue};

/// A queue, which is empty at first.
#[derive(Clone, Debug, Default)]
pub struct Queue {
    contents: Interned,
}

impl Queue {
    fn without_first(&mut self, state: StateNumber) -> StateNumber {
        self.contents.changed(state, |values| _ = values.remove(0))
    }
}

impl Model for Queue {
    type Action = FifoAction;

    fn step(&mut self, state: StateNumber, action: FifoAction) -> Option<StateNumber> {
        let first = self.contents.content(state).first().copied();
        match action {
            Enqueue(value) => Some(self.contents.changed(state, |values| values.push(value))),
            Dequeue(value) => (first == Some(value)).then(|| self.without_first(state)),
            DequeueEmpty => first.is_none().then_some(state),
            DequeueUnheard => first.is_some().then(|| self.without_first(state)),
        }
    }

    fn is_pure(&self, action: FifoAction) -> bool {
        action == DequeueEmpty
    }

    fn forget(&self, action: FifoAction) -> Option<FifoAction> {
        // Even a dequeue that found the queue empty becomes `DequeueUnheard`, because once its answer is
        // ignored, it may have removed a value.
        Some(if matches!(action, Enqueue(_)) { action } else { DequeueUnheard })
    }

    /// Removes an enqueue if its outcome is unknown and no known dequeue returned its value. Such an enqueue
    /// cannot help to explain any answer.
    fn prune(&self, operations: &mut Vec<Operation<FifoAction>>) {
        let taken = |operation: &Operation<_>| match operation.action {
            Dequeue(value) if operation.is_known() => Some(value),
            _ => None,
        };
        let mut taken: Vec<ValueNumber> = operations.iter().filter_map(taken).collect();
        taken.sort_unstable();
        operations.retain(|operation| match operation.action {
            Enqueue(value) => operation.is_known() || taken.binary_search(&value).is_ok(),
            _ => true,
        });
    }

    /// If each value is enqueued only once, a history is linearizable exactly when it has none of these four
    /// patterns (Henzinger, Sezgin and Vafeiadis, "Aspect-oriented linearizability proofs", 2013): (1) a
    /// value is dequeued without having been enqueued first; (2) a value is dequeued twice; (3) two values
    /// are dequeued in the wrong order; (4) a dequeue finds the queue empty, although the queue was non-empty
    /// during the whole operation.
    ///
    /// Dequeues of unknown outcome are matched to values by deadline (see `take_away`). If the history is not
    /// linearizable with that matching, only the search can decide.
    fn by_values(&self, operations: &[Operation<FifoAction>]) -> Option<bool> {
        let mut spans: BTreeMap<ValueNumber, ValueSpan> = BTreeMap::new();
        let mut perhaps = Vec::new();
        for operation in operations {
            match operation.action {
                Enqueue(value) => {
                    let span = ValueSpan { enqueued: (operation.call, operation.end), dequeued: None };
                    // The value is enqueued twice, so it is not known which enqueue a dequeue belongs to.
                    if spans.insert(value, span).is_some() {
                        return None;
                    }
                }
                _ if !operation.is_known() => perhaps.push(operation.call),
                Dequeue(_) | DequeueEmpty => {}
                DequeueUnheard => return None,
            }
        }
        for operation in operations.iter().filter(|operation| operation.is_known()) {
            if let Dequeue(value) = operation.action {
                let Some(span) = spans.get_mut(&value) else { return Some(false) };
                let early = operation.end < span.enqueued.0;
                if early || span.dequeued.replace((operation.call, operation.end)).is_some() {
                    return Some(false);
                }
            }
        }
        // An enqueue of unknown outcome whose value was never dequeued is treated as if it never happened.
        spans.retain(|_, span| span.dequeued.is_some() || span.put_in_before() != NEVER);
        let mut spans: Vec<ValueSpan> = spans.into_values().collect();
        let is_explained = |spans: &[ValueSpan]| is_in_order(spans) && empty_was_possible(spans, operations);
        if perhaps.is_empty() {
            return Some(is_explained(&spans));
        }
        // If the known dequeues contradict each other, the unknown ones cannot resolve the contradiction.
        let taken: Vec<ValueSpan> = spans.iter().filter(|span| span.dequeued.is_some()).copied().collect();
        if !is_explained(&taken) || !take_away(&mut spans, operations, &perhaps) {
            return Some(false);
        }
        // `take_away` has tried only one way to match dequeues to values, so a failure here proves nothing.
        is_explained(&spans).then_some(true)
    }

    fn memory(&self) -> usize {
        self.contents.memory()
    }
}

/// When a value was enqueued and dequeued, as the `(call, end)` positions of the two operations.
#[derive(Clone, Copy, Debug)]
struct ValueSpan {
    enqueued: (u32, u32),
    dequeued: Option<(u32, u32)>,
}

impl ValueSpan {
    /// Returns the position by which the value was certainly enqueued.
    fn put_in_before(&self) -> u32 {
        self.enqueued.1
    }

    /// Returns the earliest position at which the value may have been dequeued.
    fn taken_out_after(&self) -> u32 {
        self.dequeued.map_or(u32::MAX, |(call, _)| call)
    }
}

/// Matches missing values with the dequeues of unknown outcome, whose call positions are in `perhaps`. A
/// value is missing if it must have left the queue but no known dequeue returned it. It must have left if a
/// value that was enqueued after it has been dequeued, or if a later dequeue found the queue empty.
///
/// The value with the earliest deadline gets the dequeue with the earliest call. Returns whether every
/// missing value gets a dequeue before its deadline.
fn take_away(spans: &mut [ValueSpan], operations: &[Operation<FifoAction>], perhaps: &[u32]) -> bool {
    // Each entry is `(call, end)`: a value that was enqueued before `call` must have left the queue before `end`.
    let mut after: Vec<(u32, u32)> = found_empty(operations).collect();
    after.extend(spans.iter().filter_map(|span| Some((span.enqueued.0, span.dequeued?.1))));
    after.sort_unstable();
    // A value's deadline is the smallest `end` among the entries of `after` whose `call` comes after the
    // value was enqueued.
    let mut earliest = u32::MAX;
    for (_, end) in after.iter_mut().rev() {
        earliest = earliest.min(*end);
        *end = earliest;
    }
    let mut left: Vec<(u32, &mut ValueSpan)> = Vec::new();
    for span in spans.iter_mut().filter(|span| span.dequeued.is_none()) {
        let next = after.partition_point(|&(call, _)| call < span.put_in_before());
        if let Some(&(_, deadline)) = after.get(next) {
            left.push((deadline, span));
        }
    }
    left.sort_unstable_by_key(|(deadline, _)| *deadline);
    left.len() <= perhaps.len()
        && left.into_iter().zip(perhaps).all(|((deadline, span), &call)| {
            span.dequeued = Some((call, u32::MAX));
            call < deadline
        })
}

/// Returns whether the values were dequeued in the order in which they were enqueued.
fn is_in_order(spans: &[ValueSpan]) -> bool {
    let mut by_end: Vec<&ValueSpan> = spans.iter().collect();
    by_end.sort_unstable_by_key(|span| span.put_in_before());
    let mut by_call: Vec<(u32, u32)> =
        spans.iter().filter_map(|span| Some((span.enqueued.0, span.dequeued?.1))).collect();
    by_call.sort_unstable();
    let mut earlier = by_end.into_iter().peekable();
    // `latest` is the latest dequeue call for any value that was certainly enqueued before the current one. A
    // value that was never dequeued counts as dequeued infinitely late.
    let mut latest = 0;
    by_call.into_iter().all(|(call, out)| {
        while let Some(span) = earlier.next_if(|span| span.put_in_before() < call) {
            latest = latest.max(span.taken_out_after());
        }
        latest <= out
    })
}

/// Returns whether the queue may have been empty at some moment during each `DequeueEmpty` operation.
fn empty_was_possible(spans: &[ValueSpan], operations: &[Operation<FifoAction>]) -> bool {
    let inside = spans.iter().map(|span| (span.put_in_before(), span.taken_out_after()));
    let mut inside: Vec<(u32, u32)> = inside.filter(|(from, to)| from < to).collect();
    inside.sort_unstable();
    // The merged intervals during which the queue was certainly not empty. Each covers the moments
    // `from..to`, where moment `n` is right after position `n`.
    let mut full: Vec<(u32, u32)> = Vec::new();
    for (from, to) in inside {
        match full.last_mut() {
            Some((_, end)) if from <= *end => *end = (*end).max(to),
            _ => full.push((from, to)),
        }
    }
    found_empty(operations).all(|(call, end)| {
        // The intervals are merged, so the dequeue is impossible only if a single interval covers all of it.
        let next = full.partition_point(|&(from, _)| from <= call);
        next == 0 || full[next - 1].1 < end
    })
}

/// Returns the call and the end of each dequeue that found the queue empty.
fn found_empty(operations: &[Operation<FifoAction>]) -> impl Iterator<Item = (u32, u32)> {
    operations.iter().filter(|it| it.action == DequeueEmpty && it.is_known()).map(|it| (it.call, it.end))
}
