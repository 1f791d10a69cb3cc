//! Rewrites large reshapes, running sums and reductions as functions on blocks, so that their results need not be held
//! in memory.
//!
//! Without this rewrite, each result is written to memory as a whole, which is faster. A rewritten running
//! sum has to read its input twice. The first read computes each block's total. The second read computes the
//! sums, starting from the totals of the earlier blocks.

#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use super::boxes::{Bounds, Cuts, box_count, lengths};
use super::error::{FunctionFailure, Result};
use super::expression::{
    AxisSpan, BlockFunction, Call, Expression, ExpressionNode, FinishedResults, Op, axis_groups,
};
use super::fold::Fold;
use super::grid::{Grids, ends, grid, largest, refined};
use super::memory::Block;
use super::rewrite;

/// The target number of elements in a block. Not every shape allows exactly this size.
const BLOCK: usize = 1 << 19;
/// An axis with more elements than this is a long signal.
const LONG: usize = 4 * BLOCK;

/// Computes the expression of one block. The solver passes itself, so a computation contains smaller ones.
pub(super) type Evaluator = fn(Expression) -> Result<Block>;

/// Replaces large operations with functions on blocks. This applies to reshapes and running sums of more than `room`
/// bytes, to large reshapes, running sums and reductions of chunked arrays, and to long signals that are cut into
/// frames. The roots are not replaced, because their results are needed in memory.
pub(super) fn split(roots: &[Expression], room: usize, evaluate: Evaluator) -> Vec<Expression> {
    let order = rewrite::order(roots);
    let results: BTreeSet<_> = roots.iter().map(Arc::as_ptr).collect();
    let framing = framing_steps(&order, &results);
    let mut grids = Grids::default();
    let done = FinishedResults::new();
    // `new` has the rewritten inputs, which may have gained chunks.
    let mut is_large = |node: &Expression, new: &Expression| match &node.op {
        _ if results.contains(&Arc::as_ptr(node)) => false,
        Op::Reshape | Op::Scan(..) if node.bytes() > room || framing.contains(&Arc::as_ptr(node)) => true,
        Op::Reshape | Op::Scan(..) => node.size() > 2 * BLOCK && grids.of(&new.inputs, &done).is_some(),
        Op::Fold(..) => node.size() > 2 * BLOCK,
        _ => false,
    };
    if !order.iter().any(|node| is_large(node, node)) {
        return roots.to_vec();
    }
    rewrite::rewritten(roots, &order, |node, new| match &new.op {
        _ if !is_large(node, new) => None,
        Op::Reshape => reshape(new, evaluate),
        Op::Fold(fold, reduced) => reduction(new, *fold, reduced, evaluate),
        Op::Scan(fold, axis) => scan(new, *fold, *axis, evaluate),
        _ => None,
    })
}

/// Returns the operations that cut a long signal into frames, and the reshapes and running sums that lead to the signal.
fn framing_steps(
    order: &[Expression],
    results: &BTreeSet<*const ExpressionNode>,
) -> BTreeSet<*const ExpressionNode> {
    // A smaller signal is faster to compute as a whole, and takes little more memory than the threads' blocks.
    let is_long =
        |node: &Expression| node.size() > 4 * LONG && node.shape.iter().any(|length| *length > LONG);
    let cuts_frames = |node: &&Expression| match &node.op {
        _ if results.contains(&Arc::as_ptr(node)) => false,
        Op::Reshape => is_long(&node.inputs[0]),
        Op::Call(call) => call.function.is_view() && is_long(&node.inputs[0]),
        _ => false,
    };
    let frames: Vec<_> = order.iter().filter(cuts_frames).cloned().collect();
    // A function of whole arrays needs its inputs in memory anyway.
    let is_whole =
        |node: &Expression| matches!(&node.op, Op::Call(call) if call.is_whole() && !call.function.is_view());
    let is_step = |node: &&Expression| match node.op {
        Op::Reshape => !is_whole(&node.inputs[0]) && (is_long(node) || is_long(&node.inputs[0])),
        Op::Scan(_, axis) => is_long(node) && node.shape[axis] > LONG,
        _ => false,
    };
    rewrite::order_without(&frames, is_whole).iter().filter(is_step).map(Arc::as_ptr).collect()
}

/// Wraps `node` in a block function whose blocks follow the node's chunk boundaries. Each block is then
/// computed once, on demand, and the blocks can be read in any order.
pub(super) fn in_blocks(node: &Expression, evaluate: Evaluator) -> Option<Expression> {
    let cuts = block_grid(node)?;
    Some(blockwise("shared steps", evaluate, node, cuts, same_blocks(node), |_, inputs| {
        Some(Arc::clone(&inputs[0]))
    }))
}

/// Returns the grid of an expression, with very large chunks divided into smaller blocks.
fn block_grid(node: &Expression) -> Option<Cuts> {
    Some(refined(grid(node)?, 16 * BLOCK))
}

/// A block function that the engine evaluates itself.
struct EngineFunction<F> {
    /// Builds the expression for a block.
    build: F,
    evaluate: Evaluator,
}

impl<F: Fn(Vec<usize>, &[Expression]) -> Option<Expression> + Send + Sync + 'static> BlockFunction
    for EngineFunction<F>
{
    fn call(&self, _: &[usize], region: &Bounds, inputs: Vec<Block>) -> Result<Block, FunctionFailure> {
        let in_memory = |block: Block| ExpressionNode::memory(block.memory, block.shape, block.dtype);
        let inputs: Vec<_> = inputs.into_iter().map(in_memory).collect();
        let expression =
            (self.build)(lengths(region), &inputs).ok_or("the engine has no loop for this block")?;
        Ok((self.evaluate)(expression)?)
    }
}

/// A function's input, paired with the span that a block needs along each of the input's axes.
type FunctionInput = (Expression, Vec<AxisSpan>);

/// Returns an array that is computed block by block, on the grid `cuts`. It has the element type of `node`.
/// `build` receives a block's shape and inputs, and returns the block as an expression.
fn blockwise(
    name: &str,
    evaluate: Evaluator,
    node: &Expression,
    cuts: Cuts,
    inputs: Vec<FunctionInput>,
    build: impl Fn(Vec<usize>, &[Expression]) -> Option<Expression> + Send + Sync + 'static,
) -> Expression {
    let shape = cuts.iter().map(|cuts| cuts[cuts.len() - 1]).collect();
    let function = Arc::new(EngineFunction { build, evaluate });
    let name = name.to_owned();
    let (inputs, spans) = inputs.into_iter().unzip();
    let call = Call {
        function,
        name,
        spans,
        cuts,
        is_elastic: false,
        borrows: true,
        is_remote: false,
        is_traceable: false,
    };
    ExpressionNode::call(call, inputs, shape, node.dtype)
}

/// Returns a grid that has `cuts` along `axis`, and leaves the other axes of `node` whole.
fn along(node: &Expression, axis: usize, cuts: Vec<usize>) -> Cuts {
    let mut all = ends(&node.shape);
    all[axis] = cuts;
    all
}

/// Returns an input list with just `input`. Each block of the result reads the matching region of `input`.
fn same_blocks(input: &Expression) -> Vec<FunctionInput> {
    vec![(Arc::clone(input), (0..input.shape.len()).map(AxisSpan::Same).collect())]
}

/// Describes an input of a function whose result is split into blocks along `axis`. Block `i` reads `ranges[i]`
/// along the input's axis `at`, and the full length of all other axes.
fn input(expression: &Expression, at: usize, axis: usize, ranges: Vec<Range<usize>>) -> FunctionInput {
    let mut spans = vec![AxisSpan::All; expression.shape.len()];
    spans[at] = AxisSpan::Ranges(axis, ranges.into());
    (Arc::clone(expression), spans)
}

/// Divides `axis` into blocks of at least `length`, and returns their boundaries, including the end. Blocks
/// start at multiples of `unit`, and at chunk boundaries of the input if possible.
pub fn cuts(input: &Expression, axis: usize, length: usize, unit: usize) -> Vec<usize> {
    let end = input.shape[axis];
    let length = length.next_multiple_of(unit);
    let mut cuts = grid(input).map_or_default(|mut grid| grid.swap_remove(axis));
    cuts.retain(|cut| cut.is_multiple_of(unit) || *cut == end);
    // Ignore the chunks if their usable boundaries are far apart. Otherwise a block could be arbitrarily large.
    if cuts.is_empty() || cuts.windows(2).any(|pair| pair[1] - pair[0] > 4 * length) {
        return (0..end).step_by(length).chain([end]).collect();
    }
    cuts.dedup_by(|cut, previous| *cut < end && *cut - *previous < length);
    cuts
}

fn ranges(cuts: &[usize]) -> Vec<Range<usize>> {
    cuts.windows(2).map(|pair| pair[0]..pair[1]).collect()
}

/// Splits a reshape into blocks along the first axis of each shape. If those are still long, as the channels of a
/// signal are, it also cuts later axes. Each input block holds the same elements as one output block.
fn reshape(node: &Expression, evaluate: Evaluator) -> Option<Expression> {
    let below = &node.inputs[0];
    let mut spans = vec![AxisSpan::All; below.shape.len()];
    let mut new = ends(&node.shape);
    for (mut old_axes, mut new_axes) in axis_groups(&below.shape, &node.shape) {
        let size: usize = below.shape[old_axes.clone()].iter().product();
        let from = old_axes.find(|axis| below.shape[*axis] > 1);
        let Some((from, to)) = from.zip(new_axes.find(|axis| node.shape[*axis] > 1)) else { continue };
        let row = size / below.shape[from];
        let new_row = size / node.shape[to];
        let length = BLOCK.div_ceil(largest(&new) / below.shape[from]);
        // Each cut must fall on a row boundary in both shapes.
        let old = cuts(below, from, length, new_row / common_divisor(row, new_row));
        new[to] = old.iter().map(|cut| cut * row / new_row).collect();
        spans[from] = AxisSpan::Ranges(to, ranges(&old).into());
        if largest(&new) <= LONG {
            break;
        }
    }
    let inputs = vec![(Arc::clone(below), spans)];
    let reshaped = |shape, inputs: &[Expression]| Some(ExpressionNode::reshape(&inputs[0], shape));
    (box_count(&new) > 1).then(|| blockwise("reshape", evaluate, node, new, inputs, reshaped))
}

/// Reduces each chunk separately, if each chunk covers the full length of the reduced axes.
fn reduction(node: &Expression, fold: Fold, reduced: &[bool], evaluate: Evaluator) -> Option<Expression> {
    let below = &node.inputs[0];
    let mut cuts = Vec::new();
    let mut spans = Vec::new();
    for (along, is_reduced) in block_grid(below)?.into_iter().zip(reduced) {
        if *is_reduced {
            spans.push((along.len() == 2).then_some(AxisSpan::All)?);
        } else {
            spans.push(AxisSpan::Same(cuts.len()));
            cuts.push(along);
        }
    }
    let reduced = reduced.to_vec();
    let reduce = move |_, inputs: &[Expression]| ExpressionNode::fold(fold, &inputs[0], reduced.clone());
    let inputs = vec![(Arc::clone(below), spans)];
    (box_count(&cuts) > 1).then(|| blockwise(fold.name(), evaluate, node, cuts, inputs, reduce))
}

fn common_divisor(a: usize, b: usize) -> usize {
    if b == 0 { a } else { common_divisor(b, a % b) }
}

fn scan(node: &Expression, fold: Fold, axis: usize, evaluate: Evaluator) -> Option<Expression> {
    let below = &node.inputs[0];
    let sums_of = move |_: Vec<usize>, inputs: &[Expression]| ExpressionNode::scan(fold, &inputs[0], axis);
    // Blocks that span the full length of `axis` are independent of each other.
    if let Some(cuts) = block_grid(below).filter(|cuts| cuts[axis].len() == 2) {
        return Some(blockwise("running sums", evaluate, node, cuts, same_blocks(below), sums_of));
    }
    if let Some(other) = (0..axis).find(|other| node.shape[*other] > 1 && node.shape[axis] <= LONG) {
        let cuts = cuts(below, other, BLOCK.div_ceil(node.size() / node.shape[other]), 1);
        let inputs = vec![input(below, other, other, ranges(&cuts))];
        return Some(blockwise("running sums", evaluate, node, along(node, other, cuts), inputs, sums_of));
    }
    let lanes = node.size() / node.shape[axis];
    // Make each block at least as long as the square root of the axis length. The array of block totals is then
    // no larger than about one block.
    let cuts = cuts(below, axis, BLOCK.div_ceil(lanes).max(node.shape[axis].isqrt()), 1);
    let blocks = ranges(&cuts);
    // With only one block, the function would get its inputs in full, and so would wrongly start from its own total.
    if blocks.len() < 2 {
        return None;
    }
    let total = move |shape: Vec<usize>, inputs: &[Expression]| {
        let reduced = (0..shape.len()).map(|dim| dim == axis).collect();
        Some(ExpressionNode::reshape(&ExpressionNode::fold(fold, &inputs[0], reduced)?, shape))
    };
    let inputs = vec![input(below, axis, axis, blocks.clone())];
    let one_per_block = along(node, axis, (0..=blocks.len()).collect());
    let totals = blockwise("sums of blocks", evaluate, node, one_per_block, inputs, total);
    let before = ExpressionNode::scan(fold, &totals, axis)?;
    let name = if fold == Fold::Sum { "add" } else { "multiply" };
    let resumed = move |shape: Vec<usize>, inputs: &[Expression]| {
        let sums = ExpressionNode::scan(fold, &inputs[0], axis)?;
        if inputs[1].size() == 0 {
            return Some(sums);
        }
        ExpressionNode::map(name, &[Arc::clone(&inputs[1]), sums], &shape)
    };
    // Each block starts from the total of all blocks before it. The first block has none, so its range is empty.
    let first = std::iter::once(0..0).chain((1..blocks.len()).map(|block| block - 1..block)).collect();
    let inputs = vec![input(below, axis, axis, blocks), input(&before, axis, axis, first)];
    Some(blockwise("running sums", evaluate, node, along(node, axis, cuts), inputs, resumed))
}
