//! Inlines the block functions whose operations can be recorded (*traced*) as expressions. An inlined
//! function runs as part of the surrounding pass, so its blocks need no memory.
//!
//! Blocks are of the same *kind* if they have the same shape and read their inputs at the same relative
//! offsets. The engine traces one block of each kind. If each result element depends only on input elements at
//! fixed offsets, as in a stencil, one expression can compute all blocks of a kind, or even the whole array.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::slice;
use std::sync::Arc;

use super::boxes::{Bounds, Cuts, Region, box_count, lengths, region, whole};
use super::chunks::area;
use super::compile::{PARTS, ValueKey, value_key};
use super::expression::{AxisSpan, Call, Expression, ExpressionNode, Op};
use super::memory::Block;
use super::plan::{REPEATED, weight};
use super::rewrite;
use super::view::{Axis, compose, read_part, shifted};

/// The maximum depth of a traced expression. Inlining is recursive, so this bounds its use of the stack.
const DEPTH: usize = 200;

/// Inlines the calls of traceable functions, and of those that only view memory.
pub(super) fn with_loops(roots: &[Expression]) -> Vec<Expression> {
    let order = rewrite::order(roots);
    let is_known = |node: &Expression| matches!(&node.op, Op::Call(call) if call.is_traceable);
    if !order.iter().any(|node| is_known(node) || viewed_block(node).is_some()) {
        return roots.to_vec();
    }
    let mut costs = Costs::default();
    rewrite::rewritten(roots, &order, |_, node| {
        if let Some(input) = viewed_block(node) {
            let view =
                node.checked_call(&vec![0; node.shape.len()], &whole(&node.shape), vec![input]).ok()?;
            return Some(ExpressionNode::memory(view.memory, view.shape, node.dtype));
        }
        (is_known(node) && node.size() > 0).then(|| looped(node, &mut costs))?
    })
}

/// Returns the input of a function that only views it, if that input is in memory.
fn viewed_block(node: &Expression) -> Option<Block> {
    let (Op::Call(call), [input]) = (&node.op, &node.inputs[..]) else { return None };
    let Op::Memory(memory) = &input.op else { return None };
    call.function.is_view().then(|| input.block(memory.clone()))
}

/// Inlines the function that `node` calls: returns an equivalent expression built from the node's inputs.
fn looped(node: &Expression, costs: &mut Costs) -> Option<Expression> {
    let call = node.as_call();
    let costs: Vec<usize> = node.inputs.iter().map(|input| costs.of(input)).collect();
    let kinds: Cuts = (0..node.shape.len()).map(|dim| kinds(call, dim)).collect();
    let count = box_count(&kinds);
    if count > PARTS {
        return None;
    }
    let groups: Vec<_> = (0..count).map(|group| region(&kinds, group)).collect();
    // In most cases, one expression can compute the whole array.
    let mut uniform: Option<Expression> = None;
    let is_uniform = groups.iter().all(|blocks| {
        let repeats = call.cuts.iter().map(|cuts| cuts.len() > 2).collect();
        let result = Blocks::new(node, blocks, repeats).and_then(|mut kind| kind.result(&node.shape, &costs));
        result.is_some_and(|result| uniform.get_or_insert_with(|| Arc::clone(&result)).is_same(&result))
    });
    if is_uniform {
        return uniform;
    }
    if costs.contains(&usize::MAX) {
        return None; // an input calls a function, and each part would repeat that call
    }
    let mut parts = Vec::new();
    for blocks in groups {
        let mut add = |blocks: &Bounds| {
            let mut kind = Blocks::new(node, blocks, blocks.iter().map(|range| range.len() > 1).collect())?;
            let origin = kind.first.iter().map(|range| range.start).collect();
            kind.first = whole(&lengths(&kind.first));
            let shape = lengths(&area(&call.cuts, blocks));
            parts.push((origin, kind.result(&shape, &costs)?));
            (parts.len() <= PARTS).then_some(())
        };
        // Try a single expression for all blocks of this kind. If that is impossible or too slow, try one per block.
        if add(&blocks).is_none() {
            let single: Cuts = blocks.into_iter().map(|range| (range.start..=range.end).collect()).collect();
            (0..box_count(&single)).try_for_each(|block| add(&region(&single, block)))?;
        }
    }
    Some(ExpressionNode::assemble(parts, node.shape.clone(), node.dtype))
}

/// Groups the blocks along an axis into kinds. Blocks of one kind have the same shape, and the same input ranges
/// relative to their own position. Returns the index of the first block of each kind, followed by the total number of
/// blocks.
fn kinds(call: &Call, dim: usize) -> Vec<usize> {
    let cuts = &call.cuts[dim];
    let last = cuts.len() - 2;
    let kind = |block: usize| {
        let inputs = call.spans.iter().flatten().filter_map(|span| match span {
            AxisSpan::Ranges(along, ranges) if *along == dim => {
                Some((ranges[block].len(), ranges[block].start as isize - cuts[block] as isize))
            }
            _ => None,
        });
        // The first and the last block are separate kinds, because `BlockFunction::traced` may return different
        // expressions for them.
        (block == 0, block == last, cuts[block + 1] - cuts[block], inputs.collect::<Vec<_>>())
    };
    (0..=last).filter(|block| *block == 0 || kind(*block) != kind(block - 1)).chain([last + 1]).collect()
}

/// Caches each expression's cost, in operations per element. An expression that calls a function costs
/// `usize::MAX`, because inlining must never repeat a call.
#[derive(Default)]
struct Costs(BTreeMap<*const ExpressionNode, (usize, Expression)>);

impl Costs {
    fn of(&mut self, root: &Expression) -> usize {
        let is_known = |node: &Expression| self.0.contains_key(&Arc::as_ptr(node));
        for node in rewrite::order_without(slice::from_ref(root), is_known) {
            let below = node.inputs.iter().map(|input| self.0[&Arc::as_ptr(input)].0);
            let cost = match &node.op {
                Op::Call(_) => usize::MAX,
                Op::Map(..) | Op::Random(..) => below.fold(weight(&node.op), usize::saturating_add),
                Op::View(_) | Op::Assemble(_) => below.max().unwrap_or(0),
                _ => 0, // a leaf, or the result of an earlier pass
            };
            // The entry keeps the node alive, so that no other node gets its address.
            self.0.insert(Arc::as_ptr(&node), (cost, Arc::clone(&node)));
        }
        self.0[&Arc::as_ptr(root)].0
    }
}

/// A group of blocks that differ only in position, and so share one traced expression.
struct Blocks<'a> {
    /// The node that calls the function.
    node: &'a Expression,
    /// The region that the first block covers in the array that [`Self::result`] builds.
    first: Region,
    /// For each axis, whether there are several blocks along it.
    repeats: Vec<bool>,
    result: Expression,
    /// One pair for each input: the placeholder node that stands for the input in `result`, and the region of
    /// the input that the first block needs.
    inputs: Vec<(Expression, Region)>,
    /// How many times the blocks read each input.
    reads: Vec<usize>,
    operations: usize,
    /// Caches the results of [`Self::joined`], keyed by its arguments. A key refers to index tables by
    /// address, so each entry also stores the axes, which keep those tables alive.
    known: BTreeMap<(ValueKey, Vec<usize>), (Expression, Vec<Axis>)>,
}

impl<'a> Blocks<'a> {
    /// Traces the function for the first block of a group. `blocks` holds the group's block indices along each axis.
    fn new(node: &'a Expression, blocks: &Bounds, repeats: Vec<bool>) -> Option<Self> {
        let call = node.as_call();
        let coordinates: Vec<usize> = blocks.iter().map(|range| range.start).collect();
        let first = area(&call.cuts, &coordinates.iter().map(|at| *at..at + 1).collect::<Vec<_>>());
        let needed = node.input_regions(&coordinates);
        let (result, inputs) = call.function.traced(&coordinates, &first, &needed)?;
        let inputs = inputs.into_iter().zip(needed).collect();
        let reads = vec![0; node.inputs.len()];
        let kind =
            Self { node, first, repeats, result, inputs, reads, operations: 0, known: BTreeMap::new() };
        (kind.result.depth <= DEPTH).then_some(kind)
    }

    /// Returns one expression that computes all of these blocks, or `None` if there is none or it would be too slow.
    fn result(&mut self, shape: &[usize], costs: &[usize]) -> Option<Expression> {
        let result = Arc::clone(&self.result);
        let axes = shifted(self.first.iter().map(|range| -(range.start as isize)));
        let joined = self.joined(&result, axes, shape)?;
        // Inlining recomputes an input for every read, so do not inline if an expensive input is read several times.
        let is_expensive =
            |(cost, reads): (&usize, &usize)| *reads > 1 && cost.saturating_mul(*reads) > REPEATED;
        let steps = rewrite::order(&[result]).len();
        let is_wasteful =
            self.operations > steps.max(2 * REPEATED) || costs.iter().zip(&self.reads).any(is_expensive);
        (!is_wasteful).then_some(joined)
    }

    /// Turns the traced `node`, viewed through `axes`, into one expression that covers all blocks. Returns
    /// `None` if the expression would depend on the block's position.
    fn joined(&mut self, node: &Expression, axes: Vec<Axis>, shape: &[usize]) -> Option<Expression> {
        let key = (value_key(node, &axes), shape.to_vec());
        if let Some((joined, _)) = self.known.get(&key) {
            return Some(Arc::clone(joined));
        }
        let input = self.inputs.iter().position(|(block, _)| Arc::ptr_eq(block, node));
        let joined = match &node.op {
            _ if input.is_some() => self.input(input?, &axes, shape)?,
            Op::Map(..) => {
                self.operations += 1;
                let inputs = node.inputs.iter().map(|input| self.joined(input, axes.clone(), shape));
                node.with_inputs(shape, inputs.collect::<Option<_>>()?)
            }
            Op::View(inner) => self.joined(&node.inputs[0], compose(inner, &axes, shape), shape)?,
            Op::Assemble(_) => self.assembled(node, &axes, shape)?,
            // An array created inside the function is indexed from 0 in every block. So a single view works
            // for all blocks only if the array is constant along every axis that has several blocks.
            Op::Memory(memory) => {
                let mut strides = axes.iter().zip(&memory.strides);
                let is_same = strides.all(|(axis, stride)| *stride == 0 || self.repeated(axis).is_none());
                is_same.then(|| ExpressionNode::view(node, shape.to_vec(), axes.clone()))?
            }
            Op::Count if axes.iter().all(|axis| self.repeated(axis).is_none()) => {
                ExpressionNode::view(node, shape.to_vec(), axes.clone())
            }
            _ => return None,
        };
        self.known.insert(key, (Arc::clone(&joined), axes));
        Some(joined)
    }

    /// Returns the result axis that `axis` depends on, if there are several blocks along that result axis.
    fn repeated(&self, axis: &Axis) -> Option<usize> {
        axis.dim().filter(|dim| self.repeats[*dim])
    }

    /// Returns one view of `input` for all blocks. `axes` says how the traced function indexes its input block.
    fn input(&mut self, input: usize, axes: &[Axis], shape: &[usize]) -> Option<Expression> {
        let (_, region) = &self.inputs[input];
        for (axis, span) in axes.iter().zip(&self.node.as_call().spans[input]) {
            // One view can serve all blocks only if, from block to block, the input region shifts as far as the block.
            let along = match span {
                AxisSpan::Ranges(dim, _) | AxisSpan::Same(dim) if self.repeats[*dim] => Some(*dim),
                _ => None,
            };
            let is_step = matches!(axis, Axis::Along { step: 1, .. });
            if self.repeated(axis) != along || along.is_some() && !is_step {
                return None;
            }
        }
        self.reads[input] += 1;
        let moved = compose(&shifted(region.iter().map(|range| range.start as isize)), axes, shape);
        Some(ExpressionNode::view(&self.node.inputs[input], shape.to_vec(), moved))
    }

    fn assembled(&mut self, node: &Expression, axes: &[Axis], shape: &[usize]) -> Option<Expression> {
        let Op::Assemble(boxes) = &node.op else { return None };
        if axes.iter().any(|axis| matches!(axis, Axis::Table { .. })) {
            return None;
        }
        let block = self.first.iter().zip(&self.repeats).zip(shape);
        let block = block.map(|((range, repeats), length)| if *repeats { range.clone() } else { 0..*length });
        let block: Vec<_> = block.collect();
        let mut met = Vec::new();
        for (part, input) in boxes.iter().zip(&node.inputs) {
            let Some((within, inner)) = read_part(part, axes, &block) else { continue };
            let mut origin = vec![0; shape.len()];
            let mut lengths = shape.to_vec();
            for (dim, range) in within.iter().enumerate() {
                if !self.repeats[dim] {
                    (origin[dim], lengths[dim]) = (range.start, range.len());
                } else if *range != block[dim] {
                    // This part would repeat in every block with gaps in between, so it would not be a single box.
                    return None;
                }
            }
            let inner = compose(&inner, &shifted(origin.iter().map(|start| *start as isize)), &lengths);
            if lengths == shape {
                met.clear(); // this part overwrites all earlier parts
            }
            met.push((origin, self.joined(input, inner, &lengths)?));
        }
        match &met[..] {
            [(_, part)] if part.shape == shape => Some(Arc::clone(part)),
            _ => Some(ExpressionNode::assemble(met, shape.to_vec(), node.dtype)),
        }
    }
}
