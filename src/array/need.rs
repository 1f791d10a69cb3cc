//! Finds, for each expression, the box that the results depend on. Passes compute only these boxes. So if a user
//! selects a small part of a result, only the chunks for that part are read.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::boxes::{Bounds, Cuts, Region, bounding, common, count, hull, whole};
use super::chunks::{area, chunk_numbers};
use super::expression::{AxisSpan, Expression, ExpressionNode, Op, axis_groups};
use super::rewrite;
use super::view::read_region;

/// Maps each expression to the region that must be computed. An expression without an entry is not needed at all.
pub(super) type Needs = BTreeMap<*const ExpressionNode, Region>;

pub(super) fn needs(roots: &[Expression]) -> Needs {
    let mut needs: Needs = roots.iter().map(|root| (Arc::as_ptr(root), whole(&root.shape))).collect();
    // Use reverse topological order, so that a node is visited after all nodes that read it.
    for node in rewrite::order(roots).iter().rev() {
        let Some(region) = needs.get(&Arc::as_ptr(node)).cloned() else { continue };
        for (number, input) in node.inputs.iter().enumerate() {
            let Some(read) = read_of_input(node, &region, number) else { continue };
            needs.entry(Arc::as_ptr(input)).and_modify(|all| *all = bounding(all, &read)).or_insert(read);
        }
    }
    needs
}

/// Returns the box that must be read from `node.inputs[number]` to compute `region` of the node. Returns
/// `None` if that input is not needed.
pub(super) fn read_of_input(node: &Expression, region: &Bounds, number: usize) -> Option<Region> {
    let input = &node.inputs[number];
    let all = || whole(&input.shape);
    Some(match &node.op {
        // Compute the input even if the result is empty, so that errors in the input's functions are reported.
        _ if count(region) == 0 => all(),
        Op::View(axes) => read_region(axes, region),
        Op::Reshape => before_reshape(region, &node.shape, &input.shape),
        Op::Assemble(boxes) => {
            let shared = Some(common(region, &boxes[number])).filter(|shared| count(shared) > 0)?;
            let axes = shared.iter().zip(&boxes[number]);
            axes.map(|(range, part)| range.start - part.start..range.end - part.start).collect()
        }
        Op::Fold(_, reduced) => {
            let mut kept = region.iter().cloned();
            let range = |(all, reduced): (_, &bool)| if *reduced { Some(all) } else { kept.next() };
            all().into_iter().zip(reduced).map(range).collect::<Option<_>>()?
        }
        Op::NestedFold(_) => region.iter().cloned().chain(all().pop()).collect(),
        Op::Scan(_, axis) => {
            let mut read = region.to_vec();
            read[*axis].start = 0;
            read
        }
        Op::Call(call) if call.reads_whole(number) => all(),
        Op::Call(call) if !call.is_elementwise() => {
            let blocks = chunk_numbers(&call.cuts, region);
            let covered = area(&call.cuts, &blocks);
            let span = |(span, all): (&AxisSpan, Range<usize>)| match span {
                AxisSpan::All => Some(all),
                AxisSpan::Same(dim) => Some(covered[*dim].clone()),
                AxisSpan::Ranges(dim, ranges) => {
                    let ranges = ranges[blocks[*dim].clone()].iter();
                    ranges.filter(|range| !range.is_empty()).cloned().reduce(hull)
                }
            };
            call.spans[number].iter().zip(all()).map(span).collect::<Option<_>>()?
        }
        _ => region.to_vec(),
    })
}

/// `region` is a box in the shape `new`. Returns the bounding box of the same elements in the shape `old`.
fn before_reshape(region: &Bounds, new: &[usize], old: &[usize]) -> Region {
    let mut read = whole(old);
    for (from, to) in axis_groups(old, new) {
        let mut first = to.clone().fold(0, |flat, dim| flat * new[dim] + region[dim].start);
        let mut last = to.fold(0, |flat, dim| flat * new[dim] + region[dim].end - 1);
        // Find the first axis where the box's first and last elements differ. The group's later axes are read in full.
        for axis in from.clone() {
            let row: usize = old[axis + 1..from.end].iter().product();
            read[axis] = first / row..last / row + 1;
            if read[axis].len() > 1 {
                break;
            }
            first %= row;
            last %= row;
        }
    }
    read
}

/// Clips the boundaries in `cuts` to `region`.
pub(super) fn clipped(cuts: Cuts, region: &Bounds) -> Cuts {
    let clip = |(cuts, range): (Vec<usize>, &Range<usize>)| {
        let inner = cuts.into_iter().filter(|cut| range.start < *cut && *cut < range.end);
        std::iter::once(range.start).chain(inner).chain([range.end]).collect()
    };
    cuts.into_iter().zip(region).map(clip).collect()
}
