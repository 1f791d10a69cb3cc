//! Large changes of shape and running sums as functions on blocks, so that their results need no memory.
//!
//! Otherwise both are written to memory as a whole, which is faster. Here the input of a running sum is read
//! twice: the first time for the sum of each block, where the next one begins.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use super::expression::{
    Axis, AxisSpan, Block, BlockFunction, Call, Expression, ExpressionNode, FunctionFailure, FunctionInput,
    Op,
};
use super::fold::Fold;
use super::part;
use super::run::{ComputeError, NoObserver};
use super::solve::{SolveSettings, compute};

/// The number of elements in a block, if the shape allows it.
const BLOCK: usize = 1 << 19;

/// Replaces the changes of shape and the running sums that have more than `room` bytes. The roots themselves
/// stay, as their results are wanted in memory.
pub(super) fn split(roots: &[Expression], room: usize) -> Option<Vec<Expression>> {
    let is_large = |node: &Expression| {
        matches!(node.op, Op::Reshape(_) | Op::Scan { .. }) && node.size() * node.dtype.size() > room
    };
    let order = part::order(roots);
    if !order.iter().any(is_large) {
        return None;
    }
    let results: BTreeSet<_> = roots.iter().map(Arc::as_ptr).collect();
    let is_split = |node: &Expression| is_large(node) && !results.contains(&Arc::as_ptr(node));
    Some(part::rewritten(roots, &order, |node, new| match &new.op {
        Op::Reshape(input) if is_split(node) => reshape(new, input),
        Op::Scan { fold, input, axis } if is_split(node) => scan(new, *fold, input, *axis),
        _ => None,
    }))
}

/// Computes an expression on the calling thread alone, as a function on blocks has to.
pub fn compute_block(expression: Expression) -> Result<Block, ComputeError> {
    if let Op::Memory(memory) = &expression.op {
        return Ok(expression.block(memory.clone()));
    }
    // The other threads are busy with other blocks of the caller's pass, which also watches for signals.
    let settings = SolveSettings { threads: 0, limit: None, spills_results: false, watch: &NoObserver };
    Ok(compute(&[expression], settings)?.remove(0))
}

/// A function on blocks that the engine computes itself. It gets the shape of its result.
struct EngineFunction<F>(F, &'static str);

impl<F: Fn(Vec<usize>, &[Expression]) -> Option<Expression> + Send + Sync + 'static> BlockFunction
    for EngineFunction<F>
{
    fn call(
        &self,
        _: &[usize],
        region: &[Range<usize>],
        inputs: Vec<Block>,
    ) -> Result<Block, FunctionFailure> {
        let inputs: Vec<_> = inputs
            .into_iter()
            .map(|block| ExpressionNode::memory(block.memory, block.shape, block.dtype))
            .collect();
        let shape = region.iter().map(Range::len).collect();
        Ok(compute_block((self.0)(shape, &inputs).ok_or("the engine has no loop for this block")?)?)
    }

    fn name(&self) -> &str {
        self.1
    }

    fn may_repeat(&self) -> bool {
        true
    }
}

/// Returns the result of a function on blocks along one axis.
fn call(
    function: impl BlockFunction + 'static,
    inputs: Vec<FunctionInput>,
    node: &Expression,
    axis: usize,
    cuts: Vec<usize>,
) -> Expression {
    let mut shape = node.shape.clone();
    // The sums of blocks are shorter than `node` along the axis: they have one element for each block.
    shape[axis] = cuts.last().copied().unwrap_or(0);
    let mut all: Vec<Vec<usize>> = shape.iter().map(|length| vec![0, *length]).collect();
    all[axis] = cuts;
    let call = Call { function: Arc::new(function), inputs, cuts: all, is_elastic: false, borrows: true };
    ExpressionNode::call(call, shape, node.dtype)
}

/// Returns an input of which each block gets a range along one axis, and all of the others.
fn input(expression: &Expression, at: usize, axis: usize, ranges: Vec<Range<usize>>) -> FunctionInput {
    let mut spans = vec![AxisSpan::All; expression.shape.len()];
    spans[at] = AxisSpan::Ranges(axis, ranges.into());
    FunctionInput { expression: Arc::clone(expression), spans }
}

/// Returns the starts of blocks of at least `length`, and the end of the last one: multiples of `unit` that lie
/// between two blocks of the input.
pub fn cuts(input: &Expression, axis: usize, length: usize, unit: usize) -> Vec<usize> {
    let (end, length) = (input.shape[axis], length.next_multiple_of(unit));
    let mut cuts: Vec<usize> = match grid(input, axis, length) {
        None => (0..end).step_by(length).collect(),
        Some(grid) => {
            let mut cuts = vec![0];
            for cut in grid.iter().filter(|cut| cut.is_multiple_of(unit) && **cut < end) {
                if cut - cuts[cuts.len() - 1] >= length {
                    cuts.push(*cut);
                }
            }
            cuts
        }
    };
    cuts.push(end);
    cuts
}

/// Returns the blocks of the function that computes the elements, if one does: each can be computed only as a
/// whole. Of a source, these are its chunks if none is longer than `length`: each is then read only once.
fn grid(root: &Expression, axis: usize, length: usize) -> Option<&[usize]> {
    // Each node is searched once, and without recursion: a loop in a user's program may have built a very deep
    // expression, in which each step reads the last one twice.
    let (mut left, mut seen) = (vec![(root, axis)], BTreeSet::new());
    while let Some((node, axis)) = left.pop() {
        if !seen.insert((Arc::as_ptr(node), axis)) {
            continue;
        }
        match &node.op {
            Op::Call(call) if call.is_elementwise() => {
                left.extend(call.inputs.iter().rev().map(|input| (&input.expression, axis)));
            }
            Op::Call(call) => {
                let is_short = || call.cuts[axis].windows(2).all(|pair| pair[1] - pair[0] <= length);
                if !call.is_source() || is_short() {
                    return Some(&call.cuts[axis]);
                }
            }
            Op::Map { inputs, .. } => left.extend(inputs.iter().rev().map(|input| (input, axis))),
            Op::View { input, axes } => {
                let is_it = |at: &Axis| matches!(at, Axis::Along { dim, start: 0, step: 1 } if *dim == axis);
                let below =
                    axes.iter().position(is_it).filter(|below| input.shape[*below] == node.shape[axis]);
                left.extend(below.map(|below| (input, below)));
            }
            _ => {}
        }
    }
    None
}

fn ranges(cuts: &[usize]) -> Vec<Range<usize>> {
    cuts.windows(2).map(|pair| pair[0]..pair[1]).collect()
}

/// Divides both shapes along their first axes, where that gives blocks of the same elements.
fn reshape(node: &Expression, below: &Expression) -> Option<Expression> {
    let first = |shape: &[usize]| shape.iter().position(|length| *length > 1);
    let (from, to) = (first(&below.shape)?, first(&node.shape)?);
    let (row, new_row) = (node.size() / below.shape[from], node.size() / node.shape[to]);
    // Each block ends where a row ends in both shapes.
    let old = cuts(below, from, BLOCK.div_ceil(row), new_row / common_divisor(row, new_row));
    let new: Vec<usize> = old.iter().map(|cut| cut * row / new_row).collect();
    let function = EngineFunction(
        |shape: Vec<usize>, inputs: &[Expression]| Some(ExpressionNode::reshape(&inputs[0], shape)),
        "reshape",
    );
    let is_divided = old.len() > 2;
    is_divided.then(|| call(function, vec![input(below, from, to, ranges(&old))], node, to, new))
}

fn common_divisor(a: usize, b: usize) -> usize {
    if b == 0 { a } else { common_divisor(b, a % b) }
}

fn scan(node: &Expression, fold: Fold, below: &Expression, axis: usize) -> Option<Expression> {
    let sums_of = move |_: Vec<usize>, inputs: &[Expression]| ExpressionNode::scan(fold, &inputs[0], axis);
    // Blocks with whole lines along the axis need nothing of each other.
    if let Some(other) = (0..axis).find(|other| node.shape[*other] > 1) {
        let cuts = cuts(below, other, BLOCK.div_ceil(node.size() / node.shape[other]), 1);
        let inputs = vec![input(below, other, other, ranges(&cuts))];
        return Some(call(EngineFunction(sums_of, "running sums"), inputs, node, other, cuts));
    }
    let lanes = node.size() / node.shape[axis];
    // With blocks at least as long as the square root of the axis, the sums of all blocks are no larger than
    // about one block.
    let cuts = cuts(below, axis, BLOCK.div_ceil(lanes).max(node.shape[axis].isqrt()), 1);
    let blocks = ranges(&cuts);
    let total = move |shape: Vec<usize>, inputs: &[Expression]| {
        let reduced = (0..shape.len()).map(|dim| dim == axis).collect();
        Some(ExpressionNode::reshape(&ExpressionNode::fold(fold, &inputs[0], reduced)?, shape))
    };
    let inputs = vec![input(below, axis, axis, blocks.clone())];
    let numbers = (0..=blocks.len()).collect();
    let totals = call(EngineFunction(total, "sums of blocks"), inputs, node, axis, numbers);
    let before = ExpressionNode::scan(fold, &totals, axis)?;
    let name = if fold == Fold::Sum { "add" } else { "multiply" };
    let resumed = move |shape: Vec<usize>, inputs: &[Expression]| {
        let sums = ExpressionNode::scan(fold, &inputs[0], axis)?;
        if inputs[1].size() == 0 {
            return Some(sums);
        }
        ExpressionNode::map(name, vec![Arc::clone(&inputs[1]), sums], &shape)
    };
    // Each block continues from the total of all blocks before it; the first one gets an empty input.
    let first = std::iter::once(0..0).chain((1..blocks.len()).map(|block| block - 1..block)).collect();
    let inputs = vec![input(below, axis, axis, blocks), input(&before, axis, axis, first)];
    Some(call(EngineFunction(resumed, "running sums"), inputs, node, axis, cuts))
}
