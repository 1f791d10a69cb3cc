//! A set.

use std::collections::BTreeMap;

use super::super::{Model, Operation, StateNumber, ValueNumber};
use super::{Earliest, Interned};

/// An operation on a set, with its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SetAction {
    /// The element was added. The answer, if known, says whether it was new.
    Insert(ValueNumber, Option<bool>),
    /// The element was removed. The answer, if known, says whether it was in the set.
    Remove(ValueNumber, Option<bool>),
    /// The answer says whether the element was in the set.
    Contains(ValueNumber, bool),
    /// All members were read. The number is an index into the `seen` argument of [`Set::new`].
    Members(u32),
}

use SetAction::{Contains, Insert, Members, Remove};

/// A set, which is empty at first.
#[derive(Clone, Debug)]
pub struct Set {
    states: Interned,
    /// The result of each `Members` operation, sorted in ascending order.
    seen: Vec<Box<[ValueNumber]>>,
    /// For each entry of `seen`, the state that has exactly those members.
    seen_as: Vec<StateNumber>,
}

impl Set {
    /// Creates an empty set. `seen` holds the result of each `Members` operation, sorted in ascending order.
    pub fn new(seen: Vec<Box<[ValueNumber]>>) -> Self {
        let mut states = Interned::default();
        // Each state is a sorted list with a unique number, so checking a `Members` operation takes only one
        // comparison of two numbers.
        let seen_as = seen.iter().map(|members| states.number(members)).collect();
        Self { states, seen, seen_as }
    }

    fn position(&self, state: StateNumber, element: ValueNumber) -> Result<usize, usize> {
        self.states.content(state).binary_search(&element)
    }
}

impl Model for Set {
    type Action = SetAction;

    fn step(&mut self, state: StateNumber, action: SetAction) -> Option<StateNumber> {
        match action {
            Insert(element, was_new) => match self.position(state, element) {
                Ok(_) => (was_new != Some(true)).then_some(state),
                Err(_) if was_new == Some(false) => None,
                Err(at) => Some(self.states.changed(state, |members| members.insert(at, element))),
            },
            Remove(element, was_there) => match self.position(state, element) {
                Err(_) => (was_there != Some(true)).then_some(state),
                Ok(_) if was_there == Some(false) => None,
                Ok(at) => Some(self.states.changed(state, |members| _ = members.remove(at))),
            },
            Contains(element, found) => (self.position(state, element).is_ok() == found).then_some(state),
            Members(seen) => (self.seen_as[seen as usize] == state).then_some(state),
        }
    }

    fn is_pure(&self, action: SetAction) -> bool {
        matches!(action, Contains(..) | Members(_) | Insert(_, Some(false)) | Remove(_, Some(false)))
    }

    fn forget(&self, action: SetAction) -> Option<SetAction> {
        match action {
            Insert(element, _) => Some(Insert(element, None)),
            Remove(element, _) => Some(Remove(element, None)),
            Contains(..) | Members(_) => None,
        }
    }

    fn part(&self, action: SetAction) -> Option<u32> {
        match action {
            Insert(element, _) | Remove(element, _) | Contains(element, _) => Some(element),
            Members(_) => None,
        }
    }

    /// If each element is inserted once and none is removed, the set only grows, so the reads can be ordered
    /// by how many members they saw. Each read is placed in the linearization as early as possible: after the
    /// insertions that it saw, and before all other insertions.
    fn by_values(&self, operations: &[Operation<SetAction>]) -> Option<bool> {
        let mut inserts = BTreeMap::new();
        let mut reads = Vec::new();
        for operation in operations {
            match operation.action {
                Insert(element, None | Some(true)) => {
                    if inserts.insert(element, operation).is_some() {
                        return None;
                    }
                }
                Members(seen) if operation.is_known() => reads.push((&*self.seen[seen as usize], operation)),
                Members(_) => {}
                _ => return None,
            }
        }
        Some(grows(inserts, reads))
    }

    fn memory(&self) -> usize {
        self.states.memory()
    }
}

type Inserts<'a> = BTreeMap<ValueNumber, &'a Operation<SetAction>>;

fn grows(mut inserts: Inserts<'_>, mut reads: Vec<(&[ValueNumber], &Operation<SetAction>)>) -> bool {
    reads.sort_by_key(|(seen, read)| (seen.len(), read.call));
    let mut by_end: Vec<(u32, ValueNumber)> =
        inserts.iter().map(|(element, insert)| (insert.end, *element)).collect();
    by_end.sort_unstable();
    let mut ended = by_end.into_iter().peekable();
    let mut earliest = Earliest::default();
    let mut before: &[ValueNumber] = &[];
    for (seen, read) in reads {
        // The set only grows, so this read must have seen every element that the previous read saw.
        if !before.iter().all(|element| seen.binary_search(element).is_ok()) {
            return false;
        }
        let fresh = seen.iter().filter(|element| before.binary_search(element).is_err());
        // The lookup fails if an element was never inserted, or if the read saw it twice.
        let Some(fresh) = fresh.map(|element| inserts.remove(element)).collect::<Option<Vec<_>>>() else {
            return false;
        };
        if !earliest.place_beside(fresh.into_iter()) || !earliest.place(read) {
            return false;
        }
        // The read must have seen every insertion that ended before the read's linearization point.
        let mut finished = std::iter::from_fn(|| ended.next_if(|(end, _)| *end <= earliest.now));
        if finished.any(|(_, element)| seen.binary_search(&element).is_err()) {
            return false;
        }
        before = seen;
    }
    true
}
