//! Parts of expressions that read only the inputs they need, so that little has to be sent to other machines.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::expression::{ArrayPart, Axis, Call, Expression, ExpressionNode, FunctionInput, Op};

type Region = Vec<Range<usize>>;

/// The greatest depth of an expression that is divided or reshaped operation by operation: the traversal is
/// recursive, and takes stack.
pub(super) const DEPTH_MAX: usize = 1_000;

/// Returns the elements of a box, as an expression that reads only the inputs they need.
pub fn cut(expression: &Expression, region: &[Range<usize>]) -> Expression {
    Cutter::default().cut(expression, region)
}

#[derive(Default)]
struct Cutter {
    /// The boxes that are cut already, by node and by start and end along each axis.
    known: BTreeMap<(*const ExpressionNode, Vec<[usize; 2]>), Expression>,
}

impl Cutter {
    fn cut(&mut self, node: &Expression, region: &[Range<usize>]) -> Expression {
        // A shared input stays shared in the box. Otherwise the expression would double with each step that
        // reads the last one twice.
        let key = (Arc::as_ptr(node), region.iter().map(|range| [range.start, range.end]).collect());
        if let Some(known) = self.known.get(&key) {
            return Arc::clone(known);
        }
        let is_empty = region.iter().any(Range::is_empty);
        let deeper = if is_empty || node.depth > DEPTH_MAX { None } else { self.push(node, region) };
        // A view of the whole is always right; it only keeps more inputs than the box needs.
        let part = deeper.unwrap_or_else(|| view_of_box(node, region));
        self.known.insert(key, Arc::clone(&part));
        part
    }

    /// Returns a box of an operation's result as the same operation on boxes of its inputs, or `None` if that
    /// is not possible.
    fn push(&mut self, node: &Expression, region: &[Range<usize>]) -> Option<Expression> {
        let shape: Vec<usize> = region.iter().map(Range::len).collect();
        match &node.op {
            Op::Map { inputs, .. } => {
                Some(node.with_inputs(&shape, inputs.iter().map(|input| self.cut(input, region)).collect()))
            }
            Op::View { input, axes } => {
                let mut read = Region::new();
                let mut moved = Vec::new();
                for (axis, length) in axes.iter().zip(&input.shape) {
                    let (range, axis) = narrowed(axis, region)?;
                    if range.end > *length {
                        return None;
                    }
                    read.push(range);
                    moved.push(axis);
                }
                Some(ExpressionNode::view(&self.cut(input, &read), shape, moved))
            }
            Op::Assemble(parts) => {
                let parts: Vec<ArrayPart> = parts.iter().filter_map(|part| self.part(part, region)).collect();
                (!parts.is_empty()).then(|| ExpressionNode::assemble(parts, shape, node.dtype))
            }
            Op::Fold { fold, input, reduced } => {
                // A box of a reduction needs the reduced axes in full.
                let mut kept = region.iter().cloned();
                let read: Region = input
                    .shape
                    .iter()
                    .zip(reduced)
                    .map(|(length, reduced)| if *reduced { Some(0..*length) } else { kept.next() })
                    .collect::<Option<_>>()?;
                ExpressionNode::fold(*fold, &self.cut(input, &read), reduced.clone())
            }
            Op::Call(call) if call.is_elementwise() => {
                let input = |input: &FunctionInput| FunctionInput {
                    expression: self.cut(&input.expression, region),
                    spans: input.spans.clone(),
                };
                let call = Call {
                    function: Arc::clone(&call.function),
                    inputs: call.inputs.iter().map(input).collect(),
                    cuts: shape.iter().map(|length| vec![0, *length]).collect(),
                    ..*call
                };
                Some(ExpressionNode::call(call, shape, node.dtype))
            }
            _ => None,
        }
    }

    fn part(&mut self, part: &ArrayPart, region: &[Range<usize>]) -> Option<ArrayPart> {
        let (mut origin, mut inner) = (Vec::new(), Region::new());
        for ((first, length), range) in part.origin.iter().zip(&part.expression.shape).zip(region) {
            let (start, end) = ((*first).max(range.start), (first + length).min(range.end));
            if start >= end {
                return None;
            }
            origin.push(start - range.start);
            inner.push(start - first..end - first);
        }
        Some(ArrayPart { origin, expression: self.cut(&part.expression, &inner) })
    }
}

/// Returns the range of an input's axis that a box of a view reads, and the view's axis relative to that
/// range.
fn narrowed(axis: &Axis, region: &[Range<usize>]) -> Option<(Range<usize>, Axis)> {
    match axis {
        Axis::Fixed(at) => Some((*at..at + 1, Axis::Fixed(0))),
        Axis::Along { dim, start, step } => {
            let index = |k: usize| usize::try_from(start + step * k as isize).ok();
            let range = &region[*dim];
            let (first, last) = (index(range.start)?, index(range.end - 1)?);
            // With a negative step, the last element has the lowest index.
            let low = first.min(last);
            let along = Axis::Along { dim: *dim, start: (first - low) as isize, step: *step };
            Some((low..first.max(last) + 1, along))
        }
        Axis::Table { dim, at } => {
            let indices = at.get(region[*dim].clone())?;
            let (low, high) = (*indices.iter().min()?, *indices.iter().max()?);
            let at = indices.iter().map(|index| index - low).collect();
            Some((low..high + 1, Axis::Table { dim: *dim, at }))
        }
    }
}

/// Returns a box as a view of the whole array.
fn view_of_box(node: &Expression, region: &[Range<usize>]) -> Expression {
    if region.iter().zip(&node.shape).all(|(range, length)| *range == (0..*length)) {
        return Arc::clone(node);
    }
    let axis =
        |(dim, range): (usize, &Range<usize>)| Axis::Along { dim, start: range.start as isize, step: 1 };
    let axes = region.iter().enumerate().map(axis).collect();
    ExpressionNode::view(node, region.iter().map(Range::len).collect(), axes)
}

/// Returns all nodes of expressions in topological order: each once, after its inputs.
pub fn order(roots: &[Expression]) -> Vec<Expression> {
    let mut sorted = Vec::new();
    let mut known = BTreeSet::new();
    let mut stack: Vec<(Expression, bool)> = roots.iter().map(|root| (Arc::clone(root), false)).collect();
    while let Some((node, is_ready)) = stack.pop() {
        if is_ready {
            sorted.push(node);
        } else if known.insert(Arc::as_ptr(&node)) {
            // The node lies below its inputs on the stack, so it comes up again after all of them.
            stack.push((Arc::clone(&node), true));
            stack.extend(node.op.inputs().map(|input| (Arc::clone(input), false)));
        }
    }
    sorted
}

/// Returns an expression in which nodes are replaced. `others` has pairs of an old and a new node.
pub fn replaced(root: &Expression, others: &[(Expression, Expression)]) -> Expression {
    let others: BTreeMap<_, _> = others.iter().map(|(old, new)| (Arc::as_ptr(old), new)).collect();
    let roots = std::slice::from_ref(root);
    rewritten(roots, &order(roots), |old, _| others.get(&Arc::as_ptr(old)).copied().cloned()).remove(0)
}

/// Returns expressions in which `change` replaces nodes; it gets each node as it was, and with its new inputs. `order` has
/// all nodes.
pub(super) fn rewritten(
    roots: &[Expression],
    order: &[Expression],
    mut change: impl FnMut(&Expression, &Expression) -> Option<Expression>,
) -> Vec<Expression> {
    let mut known: BTreeMap<*const ExpressionNode, Expression> = BTreeMap::new();
    for node in order {
        let inputs: Vec<_> = node.op.inputs().map(|input| Arc::clone(&known[&Arc::as_ptr(input)])).collect();
        // An unchanged node keeps its address, by which other expressions share it.
        let is_same = node.op.inputs().zip(&inputs).all(|(old, new)| Arc::ptr_eq(old, new));
        let new = if is_same { Arc::clone(node) } else { node.with_inputs(&node.shape, inputs) };
        known.insert(Arc::as_ptr(node), change(node, &new).unwrap_or(new));
    }
    roots.iter().map(|root| Arc::clone(&known[&Arc::as_ptr(root)])).collect()
}

/// Returns expressions in which equal operations on the same inputs are one node, so that they are computed once.
pub(super) fn deduplicated(roots: &[Expression]) -> Vec<Expression> {
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Operation {
        Constant(Vec<u8>),
        Map(Box<str>),
        View(Vec<Axis>),
        Reshape,
        Fold(&'static str, Vec<bool>),
    }
    let mut known = BTreeMap::new();
    let results: BTreeSet<_> = roots.iter().map(Arc::as_ptr).collect();
    rewritten(roots, &order(roots), |old, node| {
        let operation = match &node.op {
            // Each result has memory of its own.
            _ if results.contains(&Arc::as_ptr(old)) => return None,
            Op::Memory(_) => Operation::Constant(node.constant()?.to_vec()),
            Op::Map { name, .. } => Operation::Map(name.clone()),
            Op::View { axes, .. } => Operation::View(axes.clone()),
            Op::Reshape(_) => Operation::Reshape,
            Op::Fold { fold, reduced, .. } => Operation::Fold(fold.name(), reduced.clone()),
            _ => return None,
        };
        let inputs: Vec<_> = node.op.inputs().map(Arc::as_ptr).collect();
        let key = (inputs, operation, node.shape.clone(), node.dtype);
        Some(Arc::clone(known.entry(key).or_insert_with(|| Arc::clone(node))))
    })
}
