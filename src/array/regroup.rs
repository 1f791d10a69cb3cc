//! Rewrites reductions whose loops would use vector instructions poorly.

#![forbid(unsafe_code)]

use coterie_core::base::maps::LookupSet;

use super::expression::{Expression, ExpressionNode, Op};
use super::rewrite;
use super::view::{Axis, identity};

/// The fewest elements that justify a rewrite.
const LARGE: usize = 1 << 16;
/// The longest rows of a transposed array that are reduced as columns.
const SHORT: usize = 8;
/// The number of slices that are compared before a minimum or maximum goes to its cells.
const SLICES: usize = 8;

/// Returns equal expressions with faster reductions.
pub(super) fn regroup(roots: &[Expression], order: &[Expression]) -> Vec<Expression> {
    if !order.iter().any(|node| matches!(node.op, Op::Fold(..)) && !node.shape.is_empty()) {
        return roots.to_vec();
    }
    let transposed: LookupSet<_> =
        order.iter().filter(|node| is_transposed(node)).map(|node| &node.shape).collect();
    rewrite::rewritten(roots, order, |_, node| {
        let input = node.inputs.first().filter(|input| input.size() >= LARGE)?;
        if transposed.contains(&input.shape) { swap_last_axes(node) } else { compare_slices(node) }
    })
}

/// Reduces the short rows of a transposed array in the order of its memory.
fn swap_last_axes(node: &Expression) -> Option<Expression> {
    let Op::Fold(fold, reduced) = &node.op else { return None };
    let input = &node.inputs[0];
    let ([.., rows, ..=SHORT], [.., false, true]) = (&input.shape[..], &reduced[..]) else { return None };
    fn swapped<T>(mut items: Vec<T>) -> Vec<T> {
        let last = items.len() - 1;
        items.swap(last - 1, last);
        items
    }
    let view = ExpressionNode::view(input, swapped(input.shape.clone()), swapped(identity(reduced.len())));
    ExpressionNode::fold(*fold, &view, swapped(reduced.clone())).filter(|_| *rows > 4 * SHORT)
}

/// Finds the minima or maxima of columns mostly at the elements' own width. Cells always have 64 bits.
fn compare_slices(node: &Expression) -> Option<Expression> {
    let Op::Fold(fold, reduced) = &node.op else { return None };
    let input = &node.inputs[0];
    let name = fold.ufunc().filter(|_| fold.is_exact() && matches!(input.op, Op::Memory(_)))?;
    let [true, .., false] = reduced[..] else { return None };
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
