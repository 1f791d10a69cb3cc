//! Checks a history one object at a time, by analyzing its values (`Model::by_values`) or by searching for an order.

use std::collections::VecDeque;
use std::ops::Range;

use super::plan::HistoryPlan;
use super::search::Search;
use super::{Model, Operation};

/// Whether some order explains a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Some order explains the history.
    Linearizable,
    /// No order explains the history. [`Judge::part`] returns the operations of the offending object.
    Violation {
        /// The position of the first answer that contradicts the earlier answers in every possible order.
        /// `None` if the search did not find that position.
        position: Option<u32>,
    },
    /// The checker gave up.
    Unknown(UnknownReason),
}

/// Why a checker gave up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownReason {
    /// The checker would have exceeded its memory limit.
    Memory,
    /// The search cannot track this many state-changing operations that are concurrent or have unknown outcomes.
    Width {
        /// The number of such operations.
        operations: usize,
    },
    /// The model raised an error.
    Model,
    /// The caller's step budget was used up.
    Steps,
}

/// The maximum number of operations that a search can track at once, using the widest bit sets.
const WIDTH_MAX: usize = 64 * 16;

/// A search with the narrowest bit sets that the history allows. Narrow sets matter because they are copied at each
/// step.
#[derive(Clone, Debug)]
pub(super) enum Widths {
    Narrow(Search<1>),
    Middle(Search<4>),
    Wide(Search<16>),
}

/// The check of one object's history.
#[derive(Clone, Debug)]
pub(super) enum ObjectTrial<A> {
    Decided(Verdict),
    Searching(Box<(HistoryPlan<A>, Widths)>),
}

impl<A: Copy + Ord + std::fmt::Debug> ObjectTrial<A> {
    /// Creates a check for `operations`, which must be sorted by call position. `memory` is the limit in bytes.
    pub(super) fn new(
        model: &impl Model<Action = A>,
        mut operations: Vec<Operation<A>>,
        memory: usize,
    ) -> Self {
        match model.by_values(&operations) {
            Some(true) => return Self::Decided(Verdict::Linearizable),
            Some(false) => return Self::Decided(Verdict::Violation { position: None }),
            None => {}
        }
        // Each operation of unknown outcome permanently occupies a bit in the search's sets, so first remove
        // those that cannot explain any answer.
        model.prune(&mut operations);
        // The lists of pending operations in `HistoryPlan` may use half of the memory limit. An entry is four bytes.
        let Some(plan) = HistoryPlan::new(model, &operations, memory / 8) else {
            return Self::Decided(Verdict::Unknown(UnknownReason::Memory));
        };
        let widths = match plan.width {
            0..=64 => Widths::Narrow(Search::new()),
            65..=256 => Widths::Middle(Search::new()),
            257..=WIDTH_MAX => Widths::Wide(Search::new()),
            operations => return Self::Decided(Verdict::Unknown(UnknownReason::Width { operations })),
        };
        Self::Searching(Box::new((plan, widths)))
    }

    /// Returns the memory that the check uses, in bytes.
    fn memory(&self) -> usize {
        let Self::Searching(searching) = self else { return 0 };
        match &**searching {
            (plan, Widths::Narrow(search)) => plan.memory() + search.memory(),
            (plan, Widths::Middle(search)) => plan.memory() + search.memory(),
            (plan, Widths::Wide(search)) => plan.memory() + search.memory(),
        }
    }

    /// Works for about `steps` steps, and subtracts the steps that it used. Returns `None` until there is a verdict.
    pub(super) fn advance<M: Model<Action = A>>(
        &mut self,
        model: &mut M,
        steps: &mut u64,
        memory: usize,
    ) -> Option<Verdict> {
        loop {
            let (plan, widths) = match self {
                Self::Decided(verdict) => return Some(*verdict),
                Self::Searching(searching) => &mut **searching,
            };
            // Run a limited number of steps at a time, so that memory use is checked regularly.
            let mut slice = (*steps).min(1 << 14);
            let before = slice;
            let verdict = match widths {
                Widths::Narrow(search) => search.advance(model, plan, &mut slice),
                Widths::Middle(search) => search.advance(model, plan, &mut slice),
                Widths::Wide(search) => search.advance(model, plan, &mut slice),
            };
            *steps -= before - slice;
            // Overwriting `self` also frees the `HistoryPlan` and the search's nodes.
            *self = Self::Decided(match verdict {
                Some(verdict) => verdict,
                None if model.has_failed() => Verdict::Unknown(UnknownReason::Model),
                None if self.memory() + model.memory() > memory => Verdict::Unknown(UnknownReason::Memory),
                None if *steps == 0 => return None,
                None => continue,
            });
        }
    }
}

/// Checks a history, a limited number of steps at a time.
///
/// The history is split into independent *parts*, such as keys. The parts take turns being checked, and a part's turns
/// grow longer over time. So an obvious violation in one part is found quickly, even if other parts are hard to check.
#[derive(Clone, Debug)]
pub struct Judge<M: Model> {
    model: M,
    /// The operations, sorted by object and part, and within each part by call position.
    operations: Vec<Operation<M::Action>>,
    /// The index of the first operation whose part has had no turn yet.
    next: usize,
    /// The part whose turn it is.
    current: Option<JudgeTurn<M::Action>>,
    /// The parts that need another turn. They wait until every part has had its first turn.
    waiting: VecDeque<JudgeTurn<M::Action>>,
    /// The memory limit, in bytes.
    memory: usize,
    /// The memory that the waiting parts use, in bytes.
    held: usize,
    /// Why a part could not be decided.
    gave_up: Option<UnknownReason>,
}

#[derive(Clone, Debug)]
struct JudgeTurn<A> {
    part: Range<usize>,
    trial: ObjectTrial<A>,
    /// The steps left in this turn.
    left: u64,
    /// The total number of steps allotted to this turn and all earlier turns.
    had: u64,
}

/// The number of steps in a part's first turn. Most parts need no more.
const FIRST_TURN: u64 = 4_096;

impl<M: Model> Judge<M> {
    /// Creates a checker of `operations` that uses at most about `memory` bytes. The caller must leave out failed
    /// operations, which had no effect.
    pub fn new(model: M, mut operations: Vec<Operation<M::Action>>, memory: usize) -> Self {
        // Split objects into parts only if every operation affects a single part. One operation on a whole object, such
        // as a read of all members of a set, ties the parts together.
        if operations.iter().all(|operation| model.part(operation.action).is_some()) {
            // With cached keys, all models share the code of the sort.
            operations.sort_by_cached_key(|it| (it.object, model.part(it.action), it.call));
            // Each part counts as an object of its own.
            let mut object = 0;
            let mut before = None;
            for operation in &mut operations {
                let part = Some((operation.object, model.part(operation.action)));
                object += u32::from(before.is_some() && before != part);
                operation.object = object;
                before = part;
            }
        } else {
            let key = |operation: &Operation<_>| (operation.object, operation.call);
            // The history of a single object is usually sorted already.
            if !operations.is_sorted_by_key(key) {
                operations.sort_by_cached_key(key);
            }
        }
        Self {
            model,
            operations,
            next: 0,
            current: None,
            waiting: VecDeque::new(),
            memory,
            held: 0,
            gave_up: None,
        }
    }

    /// Runs about `steps` steps (a step takes about 50 ns). Returns `None` until there is a verdict. A part
    /// that needs no search is decided within one call, whatever its size.
    pub fn advance(&mut self, mut steps: u64) -> Option<Verdict> {
        loop {
            let Some(mut turn) = self.current.take().or_else(|| self.take_turn()) else {
                return Some(self.gave_up.map_or(Verdict::Linearizable, Verdict::Unknown));
            };
            let mut slice = steps.min(turn.left);
            let before = slice;
            // The waiting searches still hold their memory, so this search may use only the rest.
            let verdict =
                turn.trial.advance(&mut self.model, &mut slice, self.memory.saturating_sub(self.held));
            steps -= before - slice;
            turn.left -= before - slice;
            match verdict {
                Some(Verdict::Linearizable) => {}
                Some(Verdict::Violation { .. } | Verdict::Unknown(UnknownReason::Model)) => {
                    // Keep this turn as the current one, so that the next call returns the same verdict.
                    self.current = Some(turn);
                    return verdict;
                }
                // Continue, because another part may still contain a definite violation.
                Some(Verdict::Unknown(reason)) => self.gave_up = Some(reason),
                None if turn.left == 0 => {
                    self.held += turn.trial.memory();
                    self.waiting.push_back(turn);
                }
                None => self.current = Some(turn),
            }
            if steps == 0 {
                return None;
            }
        }
    }

    /// Returns the next turn. Parts that have not had a turn yet go before the waiting parts.
    fn take_turn(&mut self) -> Option<JudgeTurn<M::Action>> {
        let rest = &self.operations[self.next..];
        if let Some(first) = rest.first() {
            let length = rest.partition_point(|operation| operation.object == first.object);
            let trial = ObjectTrial::new(&self.model, rest[..length].to_vec(), self.memory);
            let part = self.next..self.next + length;
            self.next += length;
            return Some(JudgeTurn { part, trial, left: FIRST_TURN, had: FIRST_TURN });
        }
        let mut turn = self.waiting.pop_front()?;
        self.held = self.held.saturating_sub(turn.trial.memory());
        // Each turn is as long as all earlier turns together, so a hard part needs only a logarithmic number of turns.
        turn.left = turn.had;
        turn.had *= 2;
        Some(turn)
    }

    /// After a violation, returns the operations of the part that is not linearizable, in the order of their calls.
    pub fn part(&self) -> &[Operation<M::Action>] {
        self.current.as_ref().map_or(&[], |turn| &self.operations[turn.part.clone()])
    }

    /// Returns the model.
    pub const fn model(&self) -> &M {
        &self.model
    }
}
