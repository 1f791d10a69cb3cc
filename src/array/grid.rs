//! The grid of an expression: the boundaries of the chunks that the expression reads. The engine aligns its tasks and
//! blocks to the grid, so that most tasks read just one chunk of each source, without a copy.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;

use super::boxes::{Cuts, box_count};
use super::expression::{Expression, ExpressionNode, FinishedResults, Op};
use super::view::{Axis, steps_to};
use super::workers::with_deep_stack;

/// The minimum number of elements in a piece of a grid. Smaller pieces add more overhead than they are worth.
const SMALL: usize = 1 << 14;

/// A cache of the grids of expressions.
#[derive(Default)]
pub(super) struct Grids(BTreeMap<*const ExpressionNode, Option<Arc<Cuts>>>);

impl Grids {
    /// Returns the combined grid of `nodes`, or `None` if they read no chunks. All nodes must have the same shape.
    pub(super) fn of(&mut self, nodes: &[Expression], done: &FinishedResults) -> Option<Arc<Cuts>> {
        nodes.iter().filter_map(|node| self.one(node, done)).reduce(|first, other| merged(first, &other))
    }

    fn one(&mut self, node: &Expression, done: &FinishedResults) -> Option<Arc<Cuts>> {
        if done.contains_key(&Arc::as_ptr(node)) || node.size() == 0 {
            return None;
        }
        if let Some(known) = self.0.get(&Arc::as_ptr(node)) {
            return known.clone();
        }
        let grid = match &node.op {
            Op::Call(call) if call.has_chunks() => Some(sorted(call.cuts.clone())),
            Op::Call(call) if call.is_whole() => None,
            Op::Call(_) | Op::Map(..) | Op::RowFold(_) | Op::RowScan(_) => self.of(&node.inputs, done),
            Op::View(axes) => self.one(&node.inputs[0], done).map(|cuts| viewed(&cuts, axes, &node.shape)),
            Op::Assemble(boxes) => {
                let mut all = None;
                for (part, input) in boxes.iter().zip(&node.inputs) {
                    let Some(inner) = self.one(input, done) else { continue };
                    let all = all.get_or_insert_with(|| ends(&node.shape));
                    for ((all, inner), range) in all.iter_mut().zip(&*inner).zip(part) {
                        all.extend(inner.iter().map(|cut| cut + range.start));
                    }
                }
                all.map(sorted)
            }
            _ => None,
        };
        self.0.insert(Arc::as_ptr(node), grid.clone());
        grid
    }
}

/// Returns the grid of an expression, or `None` if it reads no chunks.
pub fn grid(node: &Expression) -> Option<Cuts> {
    let find = || Grids::default().one(node, &FinishedResults::new()).map(Arc::unwrap_or_clone);
    with_deep_stack(node.depth, &|_| Ok(()), |_| Ok(find())).ok().flatten()
}

/// Returns the grid of an undivided array. Its only boundaries are the start and the end of each axis.
pub(super) fn ends(shape: &[usize]) -> Cuts {
    shape.iter().map(|length| vec![0, *length]).collect()
}

fn sorted(mut cuts: Cuts) -> Arc<Cuts> {
    for cuts in &mut cuts {
        cuts.sort_unstable();
        cuts.dedup();
    }
    Arc::new(cuts)
}

/// Adds the cuts of `other` to `first`, except for cuts that would create very thin pieces. Such cuts come, for
/// example, from a view that is shifted by one element.
fn merged(first: Arc<Cuts>, other: &Arc<Cuts>) -> Arc<Cuts> {
    if first == *other {
        return first;
    }
    let mut all = Cuts::clone(&first);
    for ((all, first), other) in all.iter_mut().zip(&*first).zip(&**other) {
        for around in other.windows(3) {
            let cut = around[1];
            let shorter = (around[1] - around[0]).min(around[2] - around[1]);
            let next = first.partition_point(|known| *known < cut);
            if (first[next] - cut).min(cut - first[next - 1]) >= shorter.div_ceil(4) {
                all.push(cut);
            }
        }
    }
    let all = sorted(all);
    // Limit the number of pieces, because merging a grid of rows with a grid of columns would produce tiny ones.
    let size: usize = first.iter().map(|cuts| cuts[cuts.len() - 1]).product();
    let most = (size / SMALL).max(box_count(&first).saturating_add(box_count(other)));
    if box_count(&all) > most { first } else { all }
}

/// Returns the grid of a view. `cuts` is the grid of the view's input, and `shape` is the view's shape.
fn viewed(cuts: &Cuts, axes: &[Axis], shape: &[usize]) -> Arc<Cuts> {
    let mut all = ends(shape);
    for (axis, cuts) in axes.iter().zip(cuts) {
        match axis {
            Axis::Fixed(_) | Axis::Along { step: 0, .. } => {}
            Axis::Along { dim, start, step } => {
                all[*dim].extend(cuts.iter().map(|cut| steps_to(*cut, *start, *step).min(shape[*dim])));
            }
            Axis::Table { dim, at } => {
                let chunk = |k: usize| cuts.partition_point(|cut| *cut <= at[k]);
                let changes: Vec<usize> = (1..at.len()).filter(|k| chunk(*k) != chunk(k - 1)).collect();
                // Add a boundary wherever the indices move to another chunk, unless that happens too often, as it
                // does for shuffled indices. In that case, the elements are gathered from several chunks instead.
                if changes.len() <= (shape.iter().product::<usize>() / SMALL).max(2 * cuts.len()) {
                    all[*dim].extend(changes);
                }
            }
        }
    }
    sorted(all)
}

/// Returns the number of elements in the largest box of a grid.
pub(super) fn largest(cuts: &[Vec<usize>]) -> usize {
    cuts.iter().map(|cuts| cuts.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0)).product()
}

/// Splits each box of the grid that has more than about `most` elements. Leading axes are split first.
pub(super) fn refined(mut cuts: Cuts, most: usize) -> Cuts {
    for axis in 0..cuts.len() {
        let row = largest(&cuts[axis + 1..]);
        let length = (most / row.max(1)).max(1);
        let pieces = cuts[axis].windows(2).flat_map(|pair| {
            let start = pair[0];
            let all = pair[1] - pair[0];
            let count = all.div_ceil(length).max(1);
            (1..=count).map(move |piece| start + piece * all / count)
        });
        cuts[axis] = std::iter::once(0).chain(pieces).collect();
        if row <= most {
            break;
        }
    }
    cuts
}
