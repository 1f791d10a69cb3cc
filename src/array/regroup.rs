//! Reorders the axes of reductions, so that their loops follow memory.
//!
//! A reduction of a transposed array is the transposed reduction of the array. The order depends only on strides, and
//! so the bits of a sum do not depend on chunks or threads.

#![forbid(unsafe_code)]

use std::cmp::Reverse;
use std::sync::Arc;

use coterie_core::base::maps::LookupMap;
use coterie_core::base::sort::sort_few_by_key;

use super::expression::{Expression, ExpressionNode, Op};
use super::memory::strides;
use super::plan::is_elementwise;
use super::rewrite;
use super::view::Axis;

/// The fewest elements that justify a rewrite.
const LARGE: usize = 1 << 7;

/// Returns equal expressions whose reductions visit their largest input in the order of its strides.
pub(super) fn regroup(roots: &[Expression], order: &[Expression]) -> Vec<Expression> {
    if !order.iter().any(is_large_reduction) {
        return roots.to_vec();
    }
    let mut layouts = LookupMap::new();
    for node in order {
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

/// Returns a reduction that visits the axes of its input in `order`, or `None` if `node` already does.
fn reduce_in_order(node: &Expression, order: &[usize], transposes: &mut Transposes) -> Option<Expression> {
    let Op::Fold(fold, reduced) = &node.op else { return None };
    let (inner, kept): (Vec<usize>, Vec<usize>) = order.iter().partition(|dim| reduced[**dim]);
    // An index into several axes counts in their order.
    if order.is_sorted() || fold.is_index() && !inner.is_sorted() {
        return None;
    }
    let input = transposes.of(&node.inputs[0], order);
    let result = ExpressionNode::fold(*fold, &input, order.iter().map(|dim| reduced[*dim]).collect())?;
    let original = |dim: &usize| along(kept.iter().filter(|other| *other < dim).count());
    Some(ExpressionNode::view(&result, node.shape.clone(), kept.iter().map(original).collect()))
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
        sort_few_by_key(&mut long, |dim| Reverse(self.strides[*dim]));
        let mut long = long.into_iter();
        (0..shape.len()).filter_map(|dim| if shape[dim] > 1 { long.next() } else { Some(dim) }).collect()
    }
}

/// The results of [`Transposes::of`], so that reductions keep sharing their steps. Each entry keeps its node alive.
#[derive(Default)]
struct Transposes(LookupMap<(*const ExpressionNode, Vec<usize>), [Expression; 2]>);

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
