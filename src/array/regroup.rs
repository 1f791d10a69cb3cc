//! Reorders the axes of reductions, so that their loops follow memory.
//!
//! A reduction of a transposed array is the transposed reduction of the array. The order depends only on strides, and
//! so the bits of a sum do not depend on chunks or threads.

#![forbid(unsafe_code)]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::expression::{Expression, ExpressionNode, Op};
use super::fold::Fold;
use super::lanes::LANES;
use super::memory::strides;
use super::plan::is_elementwise;
use super::rewrite;
use super::view::{Axis, identity};

/// The fewest elements that justify a rewrite.
const LARGE: usize = 1 << 7;
/// The fewest elements and the longest rows for [`compare_slices`], and its number of slices.
const SLICED: usize = 1 << 16;
const SHORT: usize = 256;
const SLICES: usize = 8;

/// Returns equal expressions whose reductions visit their largest input in the order of its strides.
pub(super) fn regroup(roots: &[Expression], order: &[Expression]) -> Vec<Expression> {
    if !order.iter().any(is_large_reduction) {
        return roots.to_vec();
    }
    let mut layouts = BTreeMap::new();
    let mut chunked = BTreeSet::new();
    for node in order {
        if matches!(&node.op, Op::Call(call) if call.has_chunks())
            || node.inputs.iter().any(|input| chunked.contains(&Arc::as_ptr(input)))
        {
            chunked.insert(Arc::as_ptr(node));
            // Parts may share chunks, all of which would wait in memory if one part were visited after the other.
            if matches!(node.op, Op::Assemble(_)) {
                continue;
            }
        }
        let inputs: Vec<_> = node.inputs.iter().map(|input| layouts.get(&Arc::as_ptr(input))).collect();
        if let Some(layout) = Layout::of(node, &inputs) {
            layouts.insert(Arc::as_ptr(node), layout);
        }
    }
    let mut transposes = Transposes::default();
    rewrite::rewritten(roots, order, |old, node| {
        let layout = layouts.get(&Arc::as_ptr(old.inputs.first().filter(|_| is_large_reduction(old))?))?;
        reduce_in_order(node, &layout.order(&node.inputs[0].shape), &mut transposes)
    })
}

fn is_large_reduction(node: &Expression) -> bool {
    matches!(&node.op, Op::Fold(_, reduced) if reduced.len() > 1) && node.inputs[0].size() >= LARGE
}

/// Returns a reduction that visits the axes of its input in `order`, or `None` if `node` is as good.
fn reduce_in_order(node: &Expression, order: &[usize], transposes: &mut Transposes) -> Option<Expression> {
    let Op::Fold(fold, reduced) = &node.op else { return None };
    let (inner, kept): (Vec<usize>, Vec<usize>) = order.iter().partition(|dim| reduced[**dim]);
    if order.is_sorted() {
        return compare_slices(node);
    }
    // An index into several axes counts in their order. Its loop needs a call for each row.
    let long = order.iter().map(|dim| (dim, node.inputs[0].shape[*dim])).filter(|(_, length)| *length > 1);
    let is_fortran =
        kept.is_empty() && long.clone().rev().is_sorted() && long.clone().next_back()?.1 >= LARGE;
    let fold = match fold {
        _ if !fold.is_index() || inner.is_sorted() => *fold,
        Fold::WhereMinimum if is_fortran => Fold::FortranWhereMinimum,
        Fold::WhereMaximum if is_fortran => Fold::FortranWhereMaximum,
        _ => return None,
    };
    let input = transposes.of(&node.inputs[0], order);
    let result = ExpressionNode::fold(fold, &input, order.iter().map(|dim| reduced[*dim]).collect())?;
    let result = compare_slices(&result).unwrap_or(result);
    let original = |dim: &usize| along(kept.iter().filter(|other| *other < dim).count());
    Some(ExpressionNode::view(&result, node.shape.clone(), kept.iter().map(original).collect()))
}

/// Finds the minima or maxima of a few long columns mostly with elementwise loops, which need no call for each row.
fn compare_slices(node: &Expression) -> Option<Expression> {
    let Op::Fold(fold, reduced) = &node.op else { return None };
    let input = &node.inputs[0];
    let name = fold.ufunc().filter(|_| fold.is_exact() && matches!(input.op, Op::Memory(_)))?;
    let [true, .., false] = reduced[..] else { return None };
    if input.size() < SLICED || input.size() / input.shape[0] > SHORT {
        return None;
    }
    let mut shape = input.shape.clone();
    shape[0] = shape[0].div_ceil(SLICES);
    let slice = |start: usize| {
        // The last slice may overlap the one before it.
        let mut axes = identity(shape.len());
        axes[0] = Axis::Along { dim: 0, start: start.min(input.shape[0] - shape[0]) as isize, step: 1 };
        ExpressionNode::view(input, shape.clone(), axes)
    };
    let mut later = (shape[0]..input.shape[0]).step_by(shape[0]).map(slice);
    let extremes = later.try_fold(slice(0), |best, next| ExpressionNode::map(name, &[best, next], &shape))?;
    ExpressionNode::fold(*fold, &extremes, reduced.clone())
}

const fn along(dim: usize) -> Axis {
    Axis::Along { dim, start: 0, step: 1 }
}

/// How the largest input of an expression lies in memory.
#[derive(Clone)]
struct Layout {
    /// For each axis of the expression, the distance between the input's elements.
    strides: Vec<usize>,
    /// The size of the input's elements.
    size: usize,
}

impl Layout {
    /// Returns `None` if the expression only reads broadcast arrays, which are small.
    fn of(node: &Expression, inputs: &[Option<&Self>]) -> Option<Self> {
        let own = |strides: &[isize]| Self {
            strides: strides.iter().map(|stride| stride.unsigned_abs()).collect(),
            size: node.dtype.size(),
        };
        let layout = match &node.op {
            Op::Memory(memory) => own(&memory.strides),
            Op::View(axes) => inputs[0]?.viewed(axes, node.shape.len()),
            Op::Assemble(_) => {
                let parts = node.inputs.iter().zip(inputs);
                let (part, layout) = parts.max_by_key(|(part, layout)| layout.map(|_| part.size()))?;
                let mut layout = (*layout)?.clone();
                // Along the axis of a stack, neighbors lie in different arrays.
                for dim in (0..part.shape.len()).filter(|dim| part.shape[*dim] == 1) {
                    layout.strides[dim] = usize::MAX;
                }
                layout
            }
            op if is_elementwise(op) => {
                let weight = |layout: &&&Self| (layout.size, layout.order(&node.shape).is_sorted());
                (*inputs.iter().flatten().max_by_key(weight)?).clone()
            }
            // Generators, functions and earlier passes produce their elements in C order.
            _ => own(&strides(&node.shape, 1)),
        };
        let is_broadcast =
            layout.strides.iter().zip(&node.shape).any(|(step, length)| *step == 0 && *length > 1);
        (!is_broadcast).then_some(layout)
    }

    fn viewed(&self, axes: &[Axis], ndim: usize) -> Self {
        let mut strides = vec![0_usize; ndim];
        for (axis, stride) in axes.iter().zip(&self.strides) {
            let Some(dim) = axis.dim() else { continue };
            let step = if let Axis::Along { step, .. } = axis { step.unsigned_abs() } else { 1 };
            strides[dim] = strides[dim].saturating_add(stride.saturating_mul(step));
        }
        Self { strides, size: self.size }
    }

    /// Returns the axes by descending stride. Those of length one stay in their places.
    fn order(&self, shape: &[usize]) -> Vec<usize> {
        let mut long: Vec<usize> = (0..shape.len()).filter(|dim| shape[*dim] > 1).collect();
        long.sort_by_key(|dim| Reverse(self.strides[*dim]));
        // Axes with equal strides are those of sliding windows. Their offsets go first if they would make rows short.
        let is_tie = |pair: &[usize]| {
            self.strides[pair[0]] == self.strides[pair[1]] && self.strides[pair[0]] < usize::MAX
        };
        if let Some(at) = long.windows(2).rposition(is_tie)
            && long.len() > 2
            && shape[long[at]] > shape[long[at + 1]]
            && long[at + 2..].iter().map(|dim| shape[*dim]).product::<usize>() < LANES
        {
            long.swap(at, at + 1);
        }
        let mut long = long.into_iter();
        (0..shape.len()).filter_map(|dim| if shape[dim] > 1 { long.next() } else { Some(dim) }).collect()
    }
}

/// The results of [`Transposes::of`], so that reductions keep sharing their steps. Each entry keeps its node alive.
#[derive(Default)]
struct Transposes(BTreeMap<(*const ExpressionNode, Vec<usize>), [Expression; 2]>);

impl Transposes {
    /// Returns `node` with its axes in `order`. Elementwise operations are applied to transposed inputs.
    fn of(&mut self, node: &Expression, order: &[usize]) -> Expression {
        let key = (Arc::as_ptr(node), order.to_vec());
        if let Some([_, known]) = self.0.get(&key) {
            return Arc::clone(known);
        }
        let shape: Vec<usize> = order.iter().map(|dim| node.shape[*dim]).collect();
        let transposed = if matches!(node.op, Op::Map(..)) {
            node.with_inputs(&shape, node.inputs.iter().map(|input| self.of(input, order)).collect())
        } else {
            let position = |dim: usize| along(order.iter().take_while(|other| **other != dim).count());
            ExpressionNode::view(node, shape, (0..order.len()).map(position).collect())
        };
        self.0.insert(key, [Arc::clone(node), Arc::clone(&transposed)]);
        transposed
    }
}

/// Whether the neighbors in a row are farther apart in memory than those along another axis.
pub(super) fn is_transposed(node: &Expression) -> bool {
    let Some(last) = node.shape.len().checked_sub(1) else { return false };
    match &node.op {
        Op::Memory(memory) => {
            let closer = 1..memory.strides[last].abs();
            (0..last).any(|dim| node.shape[dim] > 1 && closer.contains(&memory.strides[dim].abs()))
        }
        Op::View(axes) => axes.iter().filter_map(Axis::dim).rev().skip(1).any(|dim| dim == last),
        _ => false,
    }
}
