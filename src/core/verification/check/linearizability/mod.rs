//! Linearizability: whether some order of the operations explains what every client saw.
//!
//! The order must contain each operation that was answered, may contain operations of unknown outcome, and
//! must keep the order of operations that did not overlap (Herlihy and Wing, "Linearizability: A Correctness
//! Condition for Concurrent Objects", 1990). Finding such an order is NP-complete in general (Gibbons and
//! Korach, "Testing Shared Memories", 1997), so the checker uses three methods, from fast to slow:
//!
//! 1. Objects that do not affect each other are checked one by one ("P-compositionality", Horn and Kroening,
//!    "Faster linearizability checking via P-compositionality", 2015): keys, and elements of a set.
//! 2. If each value is written only once, the value that a read returns identifies the write that it saw. Sorting
//!    is then enough. See [`Model::by_values`].
//! 3. Otherwise the `search` module looks for an order, and remembers the configurations that it has visited.
//!
//! This module never reads a clock. [`Judge::advance`] runs a limited number of steps, so that the caller can
//! check the time between calls.

mod bits;
mod conflict;
mod judge;
mod models;
mod plan;
mod search;

pub use conflict::{Conflict, ConflictRole};
pub use judge::{Judge, UnknownReason, Verdict};
pub use models::counter::{Counter, CounterAction};
pub use models::lock::{Lock, LockAction};
pub use models::queue::{FifoAction, Queue};
pub use models::register::{Register, RegisterAction};
pub use models::sequences::{SequenceKind, Sequences};
pub use models::set::{Set, SetAction};

/// An id for a value: equal values have equal numbers. The caller decides which value each number stands for.
pub type ValueNumber = u32;

/// The id of the value that an object holds before the first write, such as `None` or `nil`.
pub const NOTHING: ValueNumber = 0;

/// An id for a state of a model.
pub type StateNumber = u32;

/// The end position of an operation whose outcome is unknown.
pub const NEVER: u32 = u32::MAX;

/// An operation: the request, the answer, and their positions in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation<A> {
    /// The number of the object. Operations on different objects do not affect each other.
    pub object: u32,
    /// The request together with its answer.
    pub action: A,
    /// The position of the operation's call in the history, which orders all calls and completions. Positions are
    /// unique. If a call and a completion have the same time, the call comes first, so that the two operations overlap.
    pub call: u32,
    /// The position of the operation's completion; [`NEVER`] if the outcome is unknown.
    pub end: u32,
}

impl<A> Operation<A> {
    /// Returns whether the operation was answered.
    pub const fn is_known(&self) -> bool {
        self.end != NEVER
    }
}

/// A sequential specification: the behavior of an object when operations come one after the other.
pub trait Model {
    /// An operation together with its answer.
    type Action: Copy + Ord + std::fmt::Debug;

    /// Returns the state before the first operation.
    fn initial(&mut self) -> StateNumber {
        0
    }

    /// Returns the state after `action`, or `None` if the action's answer is impossible in `state`.
    fn step(&mut self, state: StateNumber, action: Self::Action) -> Option<StateNumber>;

    /// Returns whether the action never changes the state, like a read or a refused request.
    fn is_pure(&self, action: Self::Action) -> bool;

    /// Returns the action with its answer removed. The result describes what the operation may have done if
    /// its outcome is unknown. Returns `None` if the operation cannot have changed the state.
    fn forget(&self, action: Self::Action) -> Option<Self::Action>;

    /// Returns the part of the object that the action affects, if parts are independent of each other; `None`
    /// for the whole object.
    fn part(&self, _action: Self::Action) -> Option<u32> {
        None
    }

    /// Removes each operation whose outcome is unknown and which cannot help to explain any answer.
    fn prune(&self, _operations: &mut Vec<Operation<Self::Action>>) {}

    /// Decides in `O(n log n)` time whether a history is linearizable. This works only if each value is
    /// written once, and returns `None` otherwise. `operations` must be sorted by call position.
    fn by_values(&self, _operations: &[Operation<Self::Action>]) -> Option<bool> {
        None
    }

    /// Returns whether the state only grows: each state contains the previous one, except after a
    /// [reset](Model::resets). If so, the search looks ahead to later reads.
    fn grows(&self) -> bool {
        false
    }

    /// Returns whether the state after `action` may lack some of the previous state's contents.
    fn resets(&self, _action: Self::Action) -> bool {
        true
    }

    /// Returns whether `state` can grow into the state that the `read` action observed. Always returns true
    /// if the action is not a read.
    fn grows_to(&self, _state: StateNumber, _read: Self::Action) -> bool {
        true
    }

    /// Returns the size of the state that `read` saw; `u64::MAX` if the action is not a read.
    fn size(&self, _read: Self::Action) -> u64 {
        u64::MAX
    }

    /// Returns whether a user-defined model has raised an error and so cannot continue.
    fn has_failed(&self) -> bool {
        false
    }

    /// Returns the memory that the model uses, in bytes.
    fn memory(&self) -> usize {
        0
    }
}
