//! The plan of a computation: which expressions get memory of their own, in which order they are computed,
//! and how long each result is kept.
//!
//! Expressions that get memory are called *kept*. All others are recomputed wherever they are needed. An expression
//! that takes many operations and is needed in several places is kept, because otherwise the running time could
//! double with each iteration of a user's loop.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::expression::{Expression, ExpressionNode, Op};
use super::need::{Needs, needs};
use super::rewrite;
use super::split::{Evaluator, in_blocks};
use super::ufunc::ElementLoop;
use super::view::Axis;

/// An expression with several readers is recomputed, not stored, if it has at most this many operations per element.
pub(super) const REPEATED: usize = 32;
/// Above this many operations per element, a shared expression is stored even if it takes most of the memory.
const ENDLESS: usize = 100_000;
/// The maximum nesting of assembled arrays and block functions. Each level uses space on the threads' stacks.
const NESTED: usize = 32;
/// The maximum total size in bytes of the expressions that are stored because they are broadcast. It does not
/// depend on the memory limit, because storing an expression can change the order in which a sum is added up.
const BROADCAST_BYTES: usize = 1 << 18;

/// The planner's state for one expression.
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
struct Node {
    expression: Expression,
    inputs: Vec<usize>,
    /// Whether the result gets memory of its own.
    is_kept: bool,
    /// The number of passes that must run before the expression can be read. Only nodes with `is_kept` add a pass.
    level: usize,
    /// Whether the expression is read in several places, such as at different indices or in different passes.
    is_shared: bool,
    /// An upper bound on the operations per element, not counting inputs that are kept.
    cost: usize,
    /// A bit mask of the axes along which the array is assembled from several parts.
    joined_axes: u64,
    /// Whether at least some elements come from chunks of a source or from blocks of a function.
    reads_chunks: bool,
    /// Whether the expression is computed in blocks that are cached until they are read, instead of being kept whole.
    wants_blocks: bool,
    /// The nesting depth of assembled arrays and block functions.
    nesting: usize,
}

impl Node {
    fn is_memory(&self) -> bool {
        matches!(self.expression.op, Op::Memory(_))
    }

    /// Whether the result comes in chunks. Each chunk is computed only once, no matter how often it is read.
    fn has_chunks(&self) -> bool {
        self.wants_blocks || matches!(&self.expression.op, Op::Call(call) if call.has_chunks())
    }

    /// Returns the index of the pass that would compute the expression if it were kept in memory.
    fn pass(&self) -> usize {
        if self.is_kept { self.level } else { self.level + 1 }
    }
}

/// Identifies a place where an expression is read. It is `(node, operand)` for one input of a node,
/// `(node, usize::MAX)` for all inputs of a shared node, and `(usize::MAX, level)` for a whole pass.
type Reader = (usize, usize);

pub(super) struct ArrayPlan {
    /// The requested expressions, after rewriting.
    pub(super) roots: Vec<Expression>,
    /// The region of each expression that the roots need. `None` unless a function is called on parts of an array.
    pub(super) needs: Option<Needs>,
    /// The expressions that are kept, grouped by level, in the order in which the levels can be computed.
    pub(super) levels: Vec<Vec<Expression>>,
    /// For each expression, the last level that reads it.
    pub(super) last_read: BTreeMap<*const ExpressionNode, usize>,
}

impl ArrayPlan {
    /// Plans how to compute `roots`. An intermediate result that could be recomputed is stored only if it fits in
    /// `room` bytes. With `evaluate`, a result computed from chunks may be cached block by block instead.
    pub(super) fn new(roots: &[Expression], room: usize, evaluate: Option<Evaluator>) -> Self {
        let order = rewrite::order(roots);
        let (mut nodes, root_numbers) = analyze(roots, &order);
        keep_repeated_nodes(&mut nodes, room, evaluate.is_some());
        if let Some(evaluate) = evaluate
            && nodes.iter().any(|node| node.wants_blocks)
        {
            let wanted = nodes.iter().filter(|node| node.wants_blocks);
            let wanted: BTreeSet<_> = wanted.map(|node| Arc::as_ptr(&node.expression)).collect();
            let change =
                |old: &_, new: &_| wanted.contains(&Arc::as_ptr(old)).then(|| in_blocks(new, evaluate))?;
            return Self::new(&rewrite::rewritten(roots, &order, change), room, None);
        }
        let has_calls = order.iter().any(|node| matches!(&node.op, Op::Call(call) if !call.is_whole()));
        set_levels(&mut nodes);
        let last_read = last_reads(&nodes, &root_numbers);
        let broadcast = find_broadcast(&nodes);
        let mut levels: Vec<Vec<Expression>> = Vec::new();
        for (at, node) in nodes.into_iter().enumerate() {
            if node.is_kept || root_numbers.contains(&at) || broadcast.contains(&at) {
                levels.resize_with(levels.len().max(node.pass()), Vec::new);
                levels[node.pass() - 1].push(node.expression);
            }
        }
        Self { roots: roots.to_vec(), needs: has_calls.then(|| needs(roots)), levels, last_read }
    }
}

/// Returns a node for each expression in `order`, and the indices of the roots among them.
fn analyze(roots: &[Expression], order: &[Expression]) -> (Vec<Node>, BTreeSet<usize>) {
    let numbers: BTreeMap<_, _> = order.iter().map(Arc::as_ptr).zip(0..).collect();
    let number = |node: &Expression| -> usize { numbers[&Arc::as_ptr(node)] };
    let root_numbers: BTreeSet<usize> = roots.iter().map(number).collect();
    let mut nodes: Vec<Node> = Vec::new();
    for expression in order {
        let inputs: Vec<usize> = expression.inputs.iter().map(number).collect();
        let is_reshape = matches!(expression.op, Op::Reshape);
        // The input of a reshape must be stored in memory, in C order. The input of a function must be
        // stored if every call of the function reads that entire input.
        for (operand, input) in inputs.iter().enumerate() {
            let is_read_whole = matches!(&expression.op, Op::Call(call) if call.reads_whole(operand));
            nodes[*input].is_kept |= is_reshape || is_read_whole && !nodes[*input].is_memory();
        }
        nodes.push(Node {
            expression: Arc::clone(expression),
            inputs,
            is_kept: ends_a_pass(&expression.op),
            level: 0,
            is_shared: false,
            cost: 0,
            joined_axes: 0,
            reads_chunks: false,
            wants_blocks: false,
            nesting: 0,
        });
    }
    // `set_levels` runs twice. It runs here because `find_shared` uses the levels to tell passes apart.
    // It runs again in `ArrayPlan::new`, because storing a shared node in memory adds a pass, which changes the levels.
    set_levels(&mut nodes);
    find_shared(&mut nodes, &root_numbers);
    (nodes, root_numbers)
}

/// Returns the size of the results that a plan without a memory limit would store only to avoid repeating work.
pub(super) fn repeated_bytes(roots: &[Expression]) -> usize {
    let (mut nodes, _) = analyze(roots, &rewrite::order(roots));
    keep_repeated_nodes(&mut nodes, usize::MAX, false);
    let stored =
        nodes.iter().filter(|node| node.is_kept && node.is_shared && !ends_a_pass(&node.expression.op));
    stored.map(|node| node.expression.bytes()).fold(0, usize::saturating_add)
}

/// Whether the operation always ends a pass.
pub(super) fn ends_a_pass(op: &Op) -> bool {
    matches!(op, Op::Fold(..) | Op::Scan(..) | Op::Reshape) || matches!(op, Op::Call(call) if call.is_whole())
}

/// Sets each node's level to the highest level among its inputs, plus one if the node is kept.
fn set_levels(nodes: &mut [Node]) {
    for at in 0..nodes.len() {
        let ready = nodes[at].inputs.iter().map(|input| nodes[*input].level).max().unwrap_or(0);
        nodes[at].level = ready + usize::from(nodes[at].is_kept);
    }
}

/// Finds the expressions that are read in several places. The inputs of an elementwise operation count as being read in
/// the same place as the operation itself.
fn find_shared(nodes: &mut [Node], roots: &BTreeSet<usize>) {
    let mut readers: Vec<Option<Reader>> = vec![None; nodes.len()];
    for root in roots {
        readers[*root] = Some((usize::MAX, nodes[*root].pass()));
    }
    // In reverse topological order, all readers of a node are known before its own inputs are visited.
    for at in (0..nodes.len()).rev() {
        let node = &nodes[at];
        let own: Reader = match readers[at] {
            _ if node.is_kept => (usize::MAX, node.level), // results of one level share a pass
            Some(reader) if !node.is_shared => reader,
            _ => (at, usize::MAX),
        };
        // The input of a reduction is read in the same pass that computes the reduction.
        let op = &node.expression.op;
        let is_together = is_elementwise(op) || matches!(op, Op::Fold(..) | Op::Scan(..));
        for (operand, input) in node.inputs.clone().into_iter().enumerate() {
            let reader = if is_together { own } else { (at, operand) };
            nodes[input].is_shared |= *readers[input].get_or_insert(reader) != reader;
        }
    }
}

/// Finds the small elementwise results that are broadcast to large arrays, such as the means in `x - x.mean(axis=0)`.
/// They are computed ahead of their readers, so that their operations are not repeated for each row. They add no
/// level, because that could separate passes that read the same chunks.
fn find_broadcast(nodes: &[Node]) -> BTreeSet<usize> {
    let mut room = BROADCAST_BYTES;
    let mut calls = Vec::new();
    let mut broadcast = BTreeSet::new();
    for Node { expression, inputs, is_kept, .. } in nodes {
        // Expressions that call functions are left out, because a reader in the same batch would repeat the calls.
        calls.push(!is_kept && (matches!(expression.op, Op::Call(_)) || inputs.iter().any(|at| calls[*at])));
        if let (Op::View(_), [input]) = (&expression.op, &expression.inputs[..])
            && matches!(input.op, Op::Map(..))
            && !calls[inputs[0]]
            // A scalar is already computed once per tile, and a small reader does not justify another pass.
            && input.size() > 1
            && expression.size() / 16 >= input.size().max(1 << 16)
            && input.bytes() <= room
            && broadcast.insert(inputs[0])
        {
            room -= input.bytes();
        }
    }
    broadcast
}

fn keep_repeated_nodes(nodes: &mut [Node], room: usize, may_add_blocks: bool) {
    for at in 0..nodes.len() {
        if nodes[at].is_kept || nodes[at].is_memory() {
            continue;
        }
        let expression = Arc::clone(&nodes[at].expression);
        // A view that uses a list of indices cannot be split across the parts of an assembled array. So the
        // assembled array is computed first. It is computed in blocks if it reads chunks, and as a whole otherwise.
        if let Op::View(axes) = &expression.op {
            let input = nodes[at].inputs[0];
            let input = &mut nodes[input];
            let crosses = |(axis, at): (&Axis, u32)| {
                matches!(axis, Axis::Table { .. }) && input.joined_axes >> at & 1 == 1
            };
            if !input.is_kept && axes.iter().zip(0..).any(crosses) {
                input.wants_blocks = input.reads_chunks && may_add_blocks;
                input.is_kept = !input.wants_blocks;
                input.joined_axes = 0;
            }
        }
        if expression.is_term()
            && let Some(vector) = broadcast_row(nodes, nodes[at].inputs[1])
        {
            let vector = &mut nodes[vector];
            vector.is_kept |= !vector.reads_chunks && vector.expression.bytes() <= room;
        }
        let node = &nodes[at];
        let below = || node.inputs.iter().map(|input| &nodes[*input]).filter(|input| !input.is_kept);
        let reads_chunks = node.has_chunks() || below().any(|input| input.reads_chunks);
        let inner_axes = below().fold(0, |axes, input| axes | input.joined_axes);
        let joined_axes = if node.has_chunks() { 0 } else { joined_axes(&expression, inner_axes) };
        let costs = below().map(|input| if input.has_chunks() { 1 } else { input.cost });
        let cost = costs.fold(weight(&expression.op), usize::saturating_add);
        let is_nested =
            matches!(expression.op, Op::Assemble(_)) || node.has_chunks() && !node.inputs.is_empty();
        let nesting = below().map(|input| input.nesting).max().unwrap_or(0) + usize::from(is_nested);
        // `cost` may be too high, because it counts a shared input once for each use. So if it exceeds the
        // limit, confirm that with the slower `costs_more_than`.
        let is_repeated =
            node.is_shared && !node.has_chunks() && cost > REPEATED && costs_more_than(nodes, at, REPEATED);
        let wants_blocks = is_repeated && reads_chunks && may_add_blocks && nesting < NESTED;
        let has_room = || expression.bytes() <= room || cost > ENDLESS && costs_more_than(nodes, at, ENDLESS);
        let is_kept = nesting > NESTED || is_repeated && !wants_blocks && has_room();
        let node = &mut nodes[at];
        node.is_kept = is_kept;
        node.wants_blocks = wants_blocks;
        node.reads_chunks = reads_chunks;
        node.joined_axes = if wants_blocks { 0 } else { joined_axes };
        node.cost = cost;
        node.nesting = nesting + usize::from(wants_blocks);
    }
}

/// Returns the input of a view that repeats it for several rows. Unless it is kept, it is computed again for each.
fn broadcast_row(nodes: &[Node], view: usize) -> Option<usize> {
    let Node { expression, inputs, .. } = &nodes[view];
    let Op::View(axes) = &expression.op else { return None };
    let input = &nodes[inputs[0]];
    let varies = axes.iter().any(|axis| axis.dim().is_some_and(|dim| dim + 1 == expression.shape.len()));
    (varies && !input.is_memory() && input.expression.size() < expression.size()).then_some(inputs[0])
}

/// Returns a bit mask of the axes along which `node` is assembled from several parts. `inner` is the combined
/// mask of the node's inputs.
pub(super) fn joined_axes(node: &Expression, inner: u64) -> u64 {
    match &node.op {
        Op::View(axes) => {
            let joined = axes.iter().zip(0..).filter(|(_, at)| inner >> at & 1 == 1);
            joined.filter_map(|(axis, _)| axis.dim()).fold(0, |axes, dim| axes | 1 << dim)
        }
        Op::Assemble(_) => {
            let is_joined = |dim: &usize| node.inputs.iter().any(|part| part.shape[*dim] != node.shape[*dim]);
            (0..node.shape.len()).filter(is_joined).fold(inner, |axes, dim| axes | 1 << dim)
        }
        _ => inner,
    }
}

/// Returns the approximate cost of an operation, in additions.
pub(super) fn weight(op: &Op) -> usize {
    match op {
        Op::Memory(_) => 0,
        Op::Random(..) | Op::Call(_) | Op::RowScan(_) => 8,
        Op::RowFold(_) => 4,
        Op::NestedFold(_) => REPEATED + 1,
        Op::Map(_, ElementLoop::NumPy(ufunc)) if matches!(ufunc.result.kind(), 'f' | 'V') => 4,
        Op::Map(name, _) => match &**name {
            "sin" | "cos" | "exp" | "log" | "log1p" | "log10" | "tanh" => 4,
            _ => 1,
        },
        _ => 1,
    }
}

/// Whether an expression takes more than `limit` operations per element. An operation that is used several times at
/// the same indices (by the same `Reader`) is computed only once, so it counts only once.
fn costs_more_than(nodes: &[Node], root: usize, limit: usize) -> bool {
    let mut cost = 0;
    let mut seen: BTreeSet<(usize, Reader)> = BTreeSet::new();
    let mut left = vec![(root, (root, 0))];
    while let Some((at, reader)) = left.pop() {
        let node = &nodes[at];
        if at != root && (node.is_kept || node.has_chunks()) || !seen.insert((at, reader)) {
            continue;
        }
        cost += weight(&node.expression.op);
        if cost > limit {
            return true;
        }
        let is_elementwise = is_elementwise(&node.expression.op);
        for (operand, input) in node.inputs.iter().enumerate() {
            left.push((*input, if is_elementwise { reader } else { (at, seen.len() + operand) }));
        }
    }
    false
}

/// Whether each tile of the result depends only on the same tile of the inputs.
pub(super) fn is_elementwise(op: &Op) -> bool {
    matches!(op, Op::Map(..) | Op::RowFold(_) | Op::RowScan(_))
        || matches!(op, Op::Call(call) if call.is_elementwise())
}

/// Maps each expression to the last level that reads it.
fn last_reads(nodes: &[Node], roots: &BTreeSet<usize>) -> BTreeMap<*const ExpressionNode, usize> {
    let mut last = vec![0; nodes.len()];
    for at in (0..nodes.len()).rev() {
        if roots.contains(&at) {
            // The caller reads the results after all levels.
            last[at] = usize::MAX;
        }
        // If a node is not kept, each reader recomputes it. So its inputs must live until the last reader has run.
        let reader = if nodes[at].is_kept { nodes[at].level } else { last[at] };
        for input in &nodes[at].inputs {
            last[*input] = last[*input].max(reader);
        }
    }
    nodes.iter().zip(last).map(|(node, last)| (Arc::as_ptr(&node.expression), last)).collect()
}
