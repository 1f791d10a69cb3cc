//! Moves reductions and running sums along the last axis into the pass that reads their results.
//!
//! | expression | becomes |
//! |---|---|
//! | a reduction of very short rows, as in a distance between points | elementwise operations on the columns |
//! | a reduction that is broadcast back to its rows, as in a softmax | [`Op::RowFold`] |
//! | running sums along rows | [`Op::RowScan`] |
//! | another reduction of very many short rows | [`Op::NestedFold`] |
//!
//! None is used where a reader asks for a part of a row. All add the elements in the same order as a pass of their own.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::compile::{ValueKey, value_key};
use super::expression::{AxisSpan, Expression, ExpressionNode, FinishedResults, Op};
use super::grid::Grids;
use super::need::needs;
use super::plan::{ends_a_pass, is_elementwise, joined_axes, repeated_bytes};
use super::regroup::{is_transposed, regroup};
use super::rewrite;
use super::view::{Axis, compose, identity};

/// The longest rows that are reduced column by column.
const COLUMNS: usize = 4;
/// The fewest rows that justify a step for each column.
const MANY_ROWS: usize = 1 << 10;
/// The longest rows that a reader reduces itself. With longer ones, storing the results costs next to nothing.
const LONGEST_NESTED: usize = 32;
/// Fewer results than this stay in the CPU's cache if they are stored.
const FEWEST_NESTED: usize = 1 << 16;
/// The longest row in a tile. A few of them fit the CPU's cache.
const LONGEST: usize = 1 << 16;
/// The longest row in a tile of a transposed array. Enough of them fit a tile to use whole cache lines.
const LONGEST_TRANSPOSED: usize = 128;
/// Fewer running sums than this are divided among tasks, to keep all threads busy.
pub(super) const MANY_SCANS: usize = 64;

type Nodes = BTreeSet<*const ExpressionNode>;

/// Returns equal expressions that need fewer passes.
pub(super) fn fuse_rows(mut roots: Vec<Expression>) -> Vec<Expression> {
    let mut order = rewrite::order(&roots);
    if !order.iter().any(|node| rows_of(node).is_some()) {
        return regroup(&roots, &order);
    }
    // The first two read their inputs through views, which the operations of the others do not allow.
    for fuse in [reduce_by_columns, regroup, reduce_in_tiles, reduce_in_readers] {
        let fused = fuse(&roots, &order);
        let is_changed = fused.iter().zip(&roots).any(|(new, old)| !Arc::ptr_eq(new, old));
        // If many passes read a result, storing it is better than computing it in each of them.
        if is_changed && repeated_bytes(&fused) <= repeated_bytes(&roots) {
            roots = fused;
            order = rewrite::order(&roots);
        }
    }
    roots
}

/// Returns the input of a reduction or of running sums, if they go along the last of several axes.
fn rows_of(node: &Expression) -> Option<&Expression> {
    let input = node.inputs.first()?;
    let [_, .., length] = input.shape[..] else { return None };
    let last = input.shape.len() - 1;
    let is_along_rows = match &node.op {
        Op::Fold(_, reduced) => reduced.iter().position(|is_reduced| *is_reduced) == Some(last),
        Op::Scan(_, axis) => *axis == last && input.size() / MANY_SCANS >= length,
        _ => false,
    };
    (is_along_rows && (2..=LONGEST).contains(&length) && input.size() > 0).then_some(input)
}

/// Returns the nodes that some pass reads through a view, or in blocks that divide their rows.
fn read_in_parts(order: &[Expression]) -> Nodes {
    let mut nodes = Nodes::new();
    for node in order.iter().rev() {
        for (operand, input) in node.inputs.iter().enumerate() {
            let is_in_parts = match &node.op {
                op if ends_a_pass(op) => false,
                op if is_elementwise(op) => nodes.contains(&Arc::as_ptr(node)),
                Op::Call(call) => match call.spans[operand].last() {
                    Some(AxisSpan::Same(dim)) => call.cuts[*dim] != [0, input.shape[input.shape.len() - 1]],
                    Some(AxisSpan::Ranges(..)) => true,
                    Some(AxisSpan::All) | None => false,
                },
                _ => true,
            };
            if is_in_parts {
                nodes.insert(Arc::as_ptr(input));
            }
        }
    }
    nodes
}

fn reduce_by_columns(roots: &[Expression], order: &[Expression]) -> Vec<Expression> {
    rewrite_readers_of_memory(roots, order, |_, node| combine_columns(node))
}

fn reduce_in_readers(roots: &[Expression], order: &[Expression]) -> Vec<Expression> {
    let results: Nodes = roots.iter().map(Arc::as_ptr).collect();
    let stacked = with_stacked_rows(order);
    rewrite_readers_of_memory(roots, order, |old, node| {
        let Op::Fold(fold, _) = node.op else { return None };
        let pays = node.size() >= FEWEST_NESTED && *rows_of(node)?.shape.last()? <= LONGEST_NESTED;
        (pays && !results.contains(&Arc::as_ptr(old)) && !stacked.contains(&Arc::as_ptr(&old.inputs[0])))
            .then(|| node.with_op(Op::NestedFold(fold), &node.shape))
    })
}

/// Returns the nodes that read a stack along their rows. A pass of its own reads each part of the stack in long runs,
/// whereas a tile of whole rows takes a few elements from every part.
fn with_stacked_rows(order: &[Expression]) -> Nodes {
    let mut masks = BTreeMap::new();
    let mut nodes = Nodes::new();
    for node in order {
        let inner = node.inputs.iter().fold(0, |mask, input| mask | masks[&Arc::as_ptr(input)]);
        let is_stacked =
            |dim: &usize| node.shape[*dim] > COLUMNS && node.inputs.iter().all(|part| part.shape[*dim] == 1);
        let mask = match &node.op {
            Op::Assemble(_) => {
                (0..node.shape.len()).filter(is_stacked).fold(inner, |mask, dim| mask | 1 << dim)
            }
            op if is_elementwise(op) || matches!(op, Op::View(_)) => joined_axes(node, inner),
            _ => 0,
        };
        masks.insert(Arc::as_ptr(node), mask);
        if mask != 0 && mask.ilog2() as usize + 1 == node.shape.len() {
            nodes.insert(Arc::as_ptr(node));
        }
    }
    nodes
}

/// Like [`rewrite::rewritten`], for the nodes that are read whole and depend only on memory.
fn rewrite_readers_of_memory(
    roots: &[Expression],
    order: &[Expression],
    change: impl Fn(&Expression, &Expression) -> Option<Expression>,
) -> Vec<Expression> {
    let in_parts = read_in_parts(order);
    // Functions and random numbers produce consecutive elements much faster than columns.
    let mut consecutive = Nodes::new();
    rewrite::rewritten(roots, order, |old, node| {
        let reads_consecutive = old.inputs.iter().any(|input| consecutive.contains(&Arc::as_ptr(input)));
        if reads_consecutive || matches!(old.op, Op::Call(_) | Op::Random(..)) {
            consecutive.insert(Arc::as_ptr(old));
            return None;
        }
        if in_parts.contains(&Arc::as_ptr(old)) { None } else { change(old, node) }
    })
}

/// Returns a reduction of short rows as elementwise operations.
fn combine_columns(node: &Expression) -> Option<Expression> {
    let input = rows_of(node).filter(|_| node.size() >= MANY_ROWS)?;
    let Op::Fold(fold, _) = node.op else { return None };
    let name = fold.ufunc()?;
    let dtype = if fold.is_exact() { input.dtype } else { node.dtype };
    let length = input.shape.last().filter(|length| **length <= COLUMNS)?;
    let column = |at| {
        let mut axes = identity(node.shape.len());
        axes.push(Axis::Fixed(at));
        ExpressionNode::cast(&ExpressionNode::view(input, node.shape.clone(), axes), dtype)
    };
    let combine = |result, at| ExpressionNode::map(name, &[result, column(at)?], &node.shape);
    ExpressionNode::cast(&(1..*length).try_fold(column(0)?, combine)?, node.dtype)
}

fn reduce_in_tiles(roots: &[Expression], order: &[Expression]) -> Vec<Expression> {
    let in_parts = read_in_parts(order);
    let shapes = shapes_with_whole_rows(roots, order);
    let mut broadcasts = Broadcasts::default();
    rewrite::rewritten(roots, order, |old, node| match &node.op {
        _ if !shapes.contains(&node.shape[..]) || in_parts.contains(&Arc::as_ptr(old)) => None,
        Op::Scan(fold, _) => rows_of(node).map(|_| node.with_op(Op::RowScan(*fold), &node.shape)),
        Op::View(axes) => broadcasts.fuse(&node.inputs[0], axes, &node.shape),
        _ => None,
    })
}

/// Returns the shapes whose passes can use tiles of whole rows. Expressions of one shape may share a pass, so each of
/// them has to allow it.
fn shapes_with_whole_rows<'a>(roots: &[Expression], order: &'a [Expression]) -> BTreeSet<&'a [usize]> {
    let mut shapes: BTreeSet<_> = order.iter().filter_map(rows_of).map(|input| &input.shape[..]).collect();
    let needs = order.iter().any(|node| matches!(node.op, Op::Call(_))).then(|| needs(roots));
    // Slow tiles still cost less than a second pass over chunks, or than running sums across the parts of a stack.
    let allows_pass = needs.is_none() && !order.iter().any(|node| matches!(node.op, Op::Scan(..)));
    let stacked = if allows_pass { with_stacked_rows(order) } else { Nodes::new() };
    let mut grids = Grids::default();
    for node in order {
        if !shapes.contains(&node.shape[..]) {
            continue;
        }
        let last = node.shape.len() - 1;
        let length = node.shape[last];
        let is_divided = needs.as_ref().is_some_and(|needs| {
            let grid = grids.of(std::slice::from_ref(node), &FinishedResults::new());
            grid.is_some_and(|grid| grid[last].len() > 2)
                || needs.get(&Arc::as_ptr(node)).is_some_and(|region| region[last].len() < length)
        });
        let is_stacked = stacked.contains(&Arc::as_ptr(node));
        if is_divided || is_stacked || length > LONGEST_TRANSPOSED && is_transposed(node) {
            shapes.remove(&node.shape[..]);
        }
    }
    shapes
}

/// The results of [`Broadcasts::fuse`] for a node, a view and a shape. Each entry keeps its node alive.
#[derive(Default)]
struct Broadcasts(BTreeMap<(ValueKey, Vec<usize>), (Expression, Option<Expression>)>);

impl Broadcasts {
    /// Returns a view of `node` that computes the reductions of its own rows, or `None` if it reads none.
    fn fuse(&mut self, node: &Expression, axes: &[Axis], shape: &[usize]) -> Option<Expression> {
        let last = shape.len() - 1;
        if axes.iter().any(|axis| axis.dim() == Some(last) || matches!(axis, Axis::Table { .. })) {
            return None;
        }
        let key = (value_key(node, axes), shape.to_vec());
        if let Some((_, known)) = self.0.get(&key) {
            return known.clone();
        }
        let fused = match &node.op {
            Op::View(inner) => self.fuse(&node.inputs[0], &compose(inner, axes, shape), shape),
            Op::Map(..) => {
                let fused: Vec<_> = node.inputs.iter().map(|input| self.fuse(input, axes, shape)).collect();
                let view = |input| ExpressionNode::view(input, shape.to_vec(), axes.to_vec());
                let inputs = fused
                    .iter()
                    .zip(&node.inputs)
                    .map(|(fused, input)| fused.clone().unwrap_or_else(|| view(input)));
                fused.iter().any(Option::is_some).then(|| node.with_inputs(shape, inputs.collect()))
            }
            Op::Fold(fold, _) => {
                let is_aligned =
                    |dim: usize| shape[dim] == 1 || axes[dim] == Axis::Along { dim, start: 0, step: 1 };
                let input = rows_of(node).filter(|input| input.shape == shape && (0..last).all(is_aligned));
                input.map(|_| node.with_op(Op::RowFold(*fold), shape))
            }
            _ => None,
        };
        self.0.insert(key, (Arc::clone(node), fused.clone()));
        fused
    }
}
