//! Searches for a valid order of the operations. This is Wing and Gong's algorithm, with Lowe's memoization
//! and just-in-time linearization.
//!
//! The search builds the order by *placing* one operation at a time. An answer is *explained* once its operation is
//! placed and gives that answer. An *unknown* operation is one with an unknown outcome. A *configuration* holds the
//! first unexplained answer, the pending operations that are already placed, and the state. An operation is placed
//! only when an answer needs it (Lowe, "Testing for linearizability", 2017, "just-in-time"). No configuration is
//! visited twice (Wing and Gong, 1993, with Lowe's memoization). Seven further reductions prune the search. Each
//! one discards an order only if the search keeps another order that is at least as good:
//!
//! 1. **Pure operations first.** A pure operation changes no state. It is placed as soon as it is pending and its
//!    answer fits the state. Placing it later would explain no more answers, so the search never branches on it.
//! 2. **No branching at a pure answer.** If reduction 1 already explains the next answer, all other pending
//!    operations can wait: they are placed just in time.
//! 3. **Domination.** Let configurations A and B have the same next answer, state and placed impure operations.
//!    Suppose that A has used a subset of B's unknown operations, and has placed a superset of B's pure operations.
//!    Then A can do whatever B can.
//! 4. **The earlier of two equal operations.** If two pending operations do the same thing, the one with the earlier
//!    end goes first; an unknown outcome counts as the latest end. This loses nothing: both have begun, so they can be
//!    swapped in any order that has them the other way round. For the same reason, of two equal unknown operations, the
//!    one that began earlier goes first.
//! 5. **An unknown operation must matter to the next operation.** Suppose that the next operation leads to the same
//!    state with or without the unknown operation, and that no pure operation was placed between the two. Then the
//!    configuration that omits the unknown operation dominates.
//! 6. **Unknown operations whose effect nobody can have seen** are removed beforehand: [`Model::prune`].
//! 7. **Looking ahead.** If states only grow (like append-only text), the state must be a prefix of what an upcoming
//!    read saw. Any other state is a dead end, unless an operation can reset the state before that read.
//!
//! `tests/rust/linearizability.rs` compares the search with a naive implementation.

use hashbrown::HashTable;

use super::bits::Bits;
use super::plan::{HistoryPlan, NONE};
use super::{Model, StateNumber, Verdict};

/// A configuration of the search.
#[derive(Clone, Copy, Debug)]
struct SearchNode<const N: usize> {
    /// The impure pending operations that are placed, by slot.
    placed: Bits<N>,
    /// The pure pending operations that are placed, by slot.
    seen: Bits<N>,
    /// The operations of unknown outcome that are placed, by index in `HistoryPlan::unknown`.
    used: Bits<N>,
    /// The next answer to explain.
    event: u32,
    state: StateNumber,
    /// For reduction 5: the state before the last placed operation, if that operation has an unknown outcome
    /// and nothing has observed it yet. Otherwise `NONE`.
    before: StateNumber,
    /// The next node in the linked list of nodes that share this node's event, state and placed operations.
    next: u32,
}

/// A search that can be interrupted at each step.
#[derive(Clone, Debug)]
pub(super) struct Search<const N: usize> {
    nodes: Vec<SearchNode<N>>,
    /// The index of the first node of each linked list (see [`SearchNode::next`]).
    table: HashTable<u32>,
    stack: Vec<u32>,
    /// The furthest event that any node has reached.
    deepest: u32,
    started: bool,
}

/// A flag that is set in a node's `event` when a later node dominates it, so that the search skips the node.
const DEAD: u32 = 1 << 31;

impl<const N: usize> Search<N> {
    pub(super) fn new() -> Self {
        Self {
            nodes: Vec::with_capacity(64),
            table: HashTable::with_capacity(64),
            stack: Vec::with_capacity(64),
            deepest: 0,
            started: false,
        }
    }

    /// Returns the memory that the search uses, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.nodes.capacity() * size_of::<SearchNode<N>>()
            + self.table.allocation_size()
            + self.stack.capacity() * size_of::<u32>()
    }

    /// Continues the search for about `steps` configurations. Returns `None` if the search is not finished.
    pub(super) fn advance<M: Model>(
        &mut self,
        model: &mut M,
        plan: &HistoryPlan<M::Action>,
        steps: &mut u64,
    ) -> Option<Verdict> {
        if !self.started {
            self.started = true;
            let [placed, seen, used] = [Bits::EMPTY; 3];
            let state = model.initial();
            let root = SearchNode { placed, seen, used, event: 0, state, before: NONE, next: NONE };
            if plan.events() == 0 || self.reach(model, plan, root, steps) {
                return Some(Verdict::Linearizable);
            }
        }
        while let Some(index) = self.stack.pop() {
            let node = self.nodes[index as usize];
            if node.event & DEAD != 0 {
                continue;
            }
            // Put the node back on the stack, so that the next call to `advance` begins with it.
            if *steps == 0 || model.has_failed() {
                self.stack.push(index);
                return None;
            }
            *steps -= 1;
            if self.expand(model, plan, &node, steps) {
                return Some(Verdict::Linearizable);
            }
        }
        // After an error, the model rejects every action, so an empty stack does not prove a violation.
        (!model.has_failed()).then(|| Verdict::Violation { position: Some(plan.position(self.deepest)) })
    }

    /// Tries every way to place one more operation after `node`. Returns whether all answers are explained.
    #[inline]
    fn expand<M: Model>(
        &mut self,
        model: &mut M,
        plan: &HistoryPlan<M::Action>,
        node: &SearchNode<N>,
        steps: &mut u64,
    ) -> bool {
        let due = plan.known[node.event as usize];
        let impure = plan.impure(node.event);
        // Returns whether `action` is the action of `due` or of any unplaced operation in `others`.
        let can_place = |action, others: &[u32]| {
            let mut others = others.iter().map(|&other| &plan.known[other as usize]);
            due.action == action || others.any(|other| other.action == action && !node.placed.has(other.slot))
        };
        // The node that is pushed last is visited first. So the search first tries the operation whose answer
        // is due, then the other pending operations, and the unknown operations last.
        for index in (0..plan.unknown_begun(node.event)).rev() {
            let unknown = &plan.unknown[index as usize];
            // Reduction 4: of equal unknown operations, the one that began first is used first.
            if node.used.has(index) || unknown.before != NONE && !node.used.has(unknown.before) {
                continue;
            }
            // Reduction 4: if an answered operation has the same action, place that one first. It must be
            // placed anyway, and the unknown operation stays available for later.
            if can_place(unknown.action, impure) {
                continue;
            }
            let Some(state) = node.step(model, unknown.action) else { continue };
            // Do not use up an unknown operation that leaves the state unchanged.
            if state != node.state {
                let child = SearchNode { used: node.used.with(index), state, before: node.state, ..*node };
                if self.reach(model, plan, child, steps) {
                    return true;
                }
            }
        }
        for (position, &other) in impure.iter().enumerate().rev() {
            let known = plan.known[other as usize];
            // Reduction 4: of equal operations, only the one that is answered first is tried.
            if node.placed.has(known.slot) || can_place(known.action, &impure[..position]) {
                continue;
            }
            if let Some(state) = node.step(model, known.action) {
                let child = SearchNode { placed: node.placed.with(known.slot), state, before: NONE, ..*node };
                if self.reach(model, plan, child, steps) {
                    return true;
                }
            }
        }
        // Skip `due` if it is pure: `reach` would already have placed it if it fit this state.
        if !due.is_pure
            && let Some(state) = node.step(model, due.action)
        {
            let child = SearchNode { placed: node.placed.with(due.slot), state, before: NONE, ..*node };
            return self.reach(model, plan, child, steps);
        }
        false
    }

    /// Advances `node` until the search has to branch, and remembers that configuration. Returns whether all
    /// answers are explained.
    #[inline]
    fn reach<M: Model>(
        &mut self,
        model: &mut M,
        plan: &HistoryPlan<M::Action>,
        mut node: SearchNode<N>,
        steps: &mut u64,
    ) -> bool {
        loop {
            // Place each pending read whose result matches the state. A read changes nothing, so placing it
            // later would not make any other order possible.
            for &other in plan.pure(node.event) {
                let known = &plan.known[other as usize];
                if !node.seen.has(known.slot) && model.step(node.state, known.action).is_some() {
                    // The read may have seen the unknown operation that was placed last, so reduction 5 no longer
                    // applies to that operation.
                    node.seen = node.seen.with(known.slot);
                    node.before = NONE;
                }
            }
            // To get past the next answer, the search must have placed its operation. The operation's slot is
            // then free for reuse.
            let due = &plan.known[node.event as usize];
            if due.is_pure {
                if !node.seen.has(due.slot) && model.step(node.state, due.action).is_none() {
                    break;
                }
                node.seen = node.seen.without(due.slot);
            } else {
                if !node.placed.has(due.slot) {
                    break;
                }
                node.placed = node.placed.without(due.slot);
            }
            node.before = NONE;
            node.event += 1;
            if node.event == plan.events() {
                return true;
            }
        }
        // If the search fails, the furthest event reached is the first answer that no order explains.
        self.deepest = self.deepest.max(node.event);
        // If states only grow, this node is a dead end when its state cannot grow into what an upcoming read saw.
        let mut ahead =
            plan.ahead(node.event).filter(|(_, slot)| slot.is_none_or(|slot| !node.seen.has(slot)));
        if ahead.all(|(read, _)| model.grows_to(node.state, read)) {
            self.remember(node, steps);
        }
        false
    }

    /// Puts `node` on the stack, unless an earlier node dominates it.
    #[inline]
    fn remember(&mut self, mut node: SearchNode<N>, steps: &mut u64) {
        // `used` and `seen` are not part of the key, so that nodes which differ only in them share a list and
        // can be compared for domination (reduction 3).
        let hash = hash(&node);
        let nodes = &mut self.nodes;
        let head = self.table.find(hash, |&index| {
            let other = &nodes[index as usize];
            other.event & !DEAD == node.event && other.placed == node.placed && other.state == node.state
        });
        let index = nodes.len() as u32;
        let Some(&head) = head else {
            nodes.push(node);
            self.table.insert_unique(hash, index, |&index| self::hash(&nodes[index as usize]));
            self.stack.push(index);
            return;
        };
        let mut cursor = head;
        loop {
            let other = &mut nodes[cursor as usize];
            if other.event & DEAD == 0 {
                if other.dominates(&node) {
                    return;
                }
                // The dominated node may be on the stack, so mark it as dead instead of removing it.
                if node.dominates(other) {
                    other.event |= DEAD;
                }
            }
            // Lists can get long, so count each visited node as a step. Otherwise a call to `advance` could
            // take far longer than its step count suggests.
            *steps = steps.saturating_sub(1);
            if other.next == NONE {
                break;
            }
            cursor = other.next;
        }
        // Insert the node after the head of the list, so that the entry in the table stays valid.
        node.next = nodes[head as usize].next;
        nodes[head as usize].next = index;
        nodes.push(node);
        self.stack.push(index);
    }
}

impl<const N: usize> SearchNode<N> {
    /// Returns the state after `action`. Returns `None` if the action is impossible, or if it would have the same
    /// result without the preceding unknown operation.
    #[inline]
    fn step<M: Model>(&self, model: &mut M, action: M::Action) -> Option<StateNumber> {
        let state = model.step(self.state, action)?;
        (self.before == NONE || model.step(self.before, action) != Some(state)).then_some(state)
    }

    /// Returns whether this node can do whatever `other` can. Both nodes must have the same event, state and placed
    /// operations.
    #[inline]
    fn dominates(&self, other: &Self) -> bool {
        // `before` forbids some next steps (reduction 5), so a node with `before` set can dominate only a node with the
        // same restriction.
        self.used.is_within(&other.used)
            && other.seen.is_within(&self.seen)
            && (self.before == NONE || self.before == other.before)
    }
}

#[inline]
fn hash<const N: usize>(node: &SearchNode<N>) -> u64 {
    node.placed.hash(u64::from(node.event & !DEAD) << 32 | u64::from(node.state))
}
