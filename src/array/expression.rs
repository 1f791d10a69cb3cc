//! Expressions: graphs of operations on arrays. Building an expression computes nothing.

use std::any::Any;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::{mem, slice};

use coterie_core::base::random::Random;

use super::boxes::{Bounds, Region, lengths};
use super::dots::TERM;
use super::dtype::DType;
use super::error::{ComputeError, FunctionFailure, Result};
use super::fold::Fold;
use super::memory::{Block, ElementMemory, strides};
use super::random::Distribution;
use super::ufunc::{ElementLoop, Ufunc};
use super::view::{Address, Axis, compose, identity};
use super::{cast, kernel};

/// The maximum depth of an elementwise expression whose inputs are reshaped recursively (see `reshaped`).
const DEPTH_MAX: usize = 1_000;

/// A shared, immutable expression.
pub type Expression = Arc<ExpressionNode>;

/// One operation with its inputs, and the shape and type of its result.
pub struct ExpressionNode {
    /// The length along each axis.
    pub shape: Vec<usize>,
    /// The type of the elements.
    pub dtype: DType,
    /// The length of the longest chain of operations below this node.
    pub(super) depth: usize,
    /// The operation.
    pub op: Op,
    /// The arrays that the operation reads. Only `Map`, `Assemble` and `Call` can have more than one.
    pub inputs: Vec<Expression>,
}

/// An operation on the inputs of a node.
#[derive(Clone)]
pub enum Op {
    /// Elements in memory.
    Memory(ElementMemory),
    /// The integers 0, 1, 2 … in C order.
    Count,
    /// Random numbers, each a function of the seed and of its index in C order.
    Random(Distribution, Random),
    /// An elementwise operation, given by its NumPy name and its loop. All inputs have the shape of the result.
    Map(Box<str>, ElementLoop),
    /// A view, whose elements are elements of the input. There is one [`Axis`] for each axis of the input.
    View(Vec<Axis>),
    /// The input's elements in C order, in another shape.
    Reshape,
    /// An array assembled from its inputs. Each input fills one region. Where regions overlap, the last one wins.
    Assemble(Vec<Region>),
    /// A reduction. For each axis of the input, a flag says whether the axis is reduced.
    Fold(Fold, Vec<bool>),
    /// Cumulative sums or products along the given axis.
    Scan(Fold, usize),
    /// For each element, the reduction of its row. Only the planner creates this operation and the next two.
    RowFold(Fold),
    /// Cumulative sums or products along the last axis, which need no pass of their own.
    RowScan(Fold),
    /// A reduction along the last axis, which its reader computes tile by tile.
    NestedFold(Fold),
    /// The result of calling a [`BlockFunction`] for each block.
    Call(Call),
}

/// A function that the engine does not implement: a user's, or one of NumPy's.
pub trait BlockFunction: Any + Send + Sync {
    /// Computes a block of the result from blocks of the inputs. `block` is the block's index along each axis, and
    /// `region` is the box that it covers in the result.
    fn call(&self, block: &[usize], region: &Bounds, inputs: Vec<Block>) -> Result<Block, FunctionFailure>;

    /// Records the function's operations on one block as an expression. `inputs` are the input regions that
    /// the block needs. Returns `None` if the function uses an operation that the engine lacks. Blocks of the
    /// same shape must produce the same expression, except for the first and last blocks along an axis.
    fn traced(&self, _block: &[usize], _region: &Bounds, _inputs: &[Region]) -> Option<TracedBlock> {
        None
    }

    /// Whether the function returns a view of its only input, and also accepts the whole array as one block.
    fn is_view(&self) -> bool {
        false
    }
}

/// A function's result as an expression, and the placeholder nodes that stand for the input blocks in it.
pub type TracedBlock = (Expression, Vec<Expression>);

/// A call of a function for each block of an array.
#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub struct Call {
    /// The function.
    pub function: Arc<dyn BlockFunction>,
    /// The function's name for messages.
    pub name: String,
    /// For each axis of each input, the part that one block of the result needs.
    pub spans: Vec<Vec<AxisSpan>>,
    /// For each axis of the result, the start of each block and the end of the last one.
    pub cuts: Vec<Vec<usize>>,
    /// Whether the function can compute any region of the result, not just the blocks in `cuts`. Such a function
    /// is either elementwise, or has no inputs and reads a data source whose chunk boundaries are `cuts`.
    pub is_elastic: bool,
    /// Whether the inputs may be passed as borrowed memory. If so, the function must not modify or keep them.
    pub borrows: bool,
    /// Whether a call mostly waits for another machine, as a read from an object store does.
    pub is_remote: bool,
    /// Whether [`BlockFunction::traced`] may return an expression.
    pub is_traceable: bool,
}

/// The part of an input's axis that one block of the result needs.
#[derive(Clone, Debug)]
pub enum AxisSpan {
    /// The whole axis.
    All,
    /// The same range that the block covers along the given result axis.
    Same(usize),
    /// One input range for each block along the given result axis.
    Ranges(usize, Arc<[Range<usize>]>),
}

impl Drop for ExpressionNode {
    /// Drops the inputs in a loop. A recursive drop could overflow the stack, as a loop in a user's program
    /// may have built a very deep expression.
    fn drop(&mut self) {
        let mut left = mem::take(&mut self.inputs);
        while let Some(next) = left.pop() {
            // A node is freed only if this was the last reference to it.
            if let Some(mut node) = Arc::into_inner(next) {
                left.append(&mut node.inputs);
            }
        }
    }
}

impl Call {
    /// Whether the function is elementwise, such as one of NumPy's: it gets blocks of any shape.
    pub(super) fn is_elementwise(&self) -> bool {
        self.is_elastic && !self.spans.is_empty()
    }

    /// Whether the function reads a source, such as a file. Any part of a source can be read.
    pub(super) fn is_source(&self) -> bool {
        self.is_elastic && self.spans.is_empty()
    }

    /// Whether the result comes in chunks: the function reads a source, or computes several blocks.
    pub(super) fn has_chunks(&self) -> bool {
        !self.is_elementwise() && !self.is_whole()
    }

    /// Whether every call of the function receives the entire input at index `input`.
    pub(super) fn reads_whole(&self, input: usize) -> bool {
        let is_all = |span: &AxisSpan| matches!(span, AxisSpan::All);
        !self.is_elastic && (self.is_whole() || self.spans[input].iter().all(is_all))
    }

    /// Whether a single call computes the whole result.
    pub(super) fn is_whole(&self) -> bool {
        self.cuts.iter().all(|cuts| cuts.len() <= 2) && !self.is_elastic
    }
}

impl ExpressionNode {
    fn make(shape: Vec<usize>, dtype: DType, op: Op, inputs: Vec<Expression>) -> Expression {
        let depth = inputs.iter().map(|input| input.depth + 1).max().unwrap_or(0);
        Arc::new(Self { shape, dtype, depth, op, inputs })
    }

    /// Returns a node that applies the same operation to other inputs, and has the given shape.
    pub(super) fn with_inputs(&self, shape: &[usize], inputs: Vec<Expression>) -> Expression {
        Self::make(shape.to_vec(), self.dtype, self.op.clone(), inputs)
    }

    /// Wraps `memory` in a block that has this expression's shape and type.
    pub fn block(&self, memory: ElementMemory) -> Block {
        Block { memory, shape: self.shape.clone(), dtype: self.dtype }
    }

    /// Returns the number of elements.
    pub fn size(&self) -> usize {
        self.shape.iter().product()
    }

    /// Returns the size of all elements in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.size() * self.dtype.size()
    }

    /// Whether the elements are products that a sum need not store: see [`super::dots`].
    pub(super) fn is_term(&self) -> bool {
        matches!(&self.op, Op::Map(name, _) if &**name == TERM) && self.dtype.kind() == 'f'
    }

    /// Like `is_term`, but false once the products are stored, because their factors may then have been freed.
    pub(super) fn is_pending_term(&self, done: &FinishedResults) -> bool {
        self.is_term() && !done.contains_key(&std::ptr::from_ref(self))
    }

    /// Returns the operation of a node that is known to call a function.
    pub(super) fn as_call(&self) -> &Call {
        let Op::Call(call) = &self.op else { unreachable!("the node calls no function") };
        call
    }

    /// Returns the box of each input that the node's function needs for the block with these coordinates.
    pub(super) fn input_regions(&self, block: &[usize]) -> Vec<Region> {
        let Call { cuts, spans, .. } = self.as_call();
        let range = |(span, length): (&AxisSpan, &usize)| match span {
            AxisSpan::All => 0..*length,
            AxisSpan::Same(dim) => cuts[*dim][block[*dim]]..cuts[*dim][block[*dim] + 1],
            AxisSpan::Ranges(dim, ranges) => ranges[block[*dim]].clone(),
        };
        let inputs = spans.iter().zip(&self.inputs);
        inputs.map(|(spans, input)| spans.iter().zip(&input.shape).map(range).collect()).collect()
    }

    /// Calls the node's function for a block. Validates the result, because it comes from foreign code and
    /// will be read through raw pointers.
    pub(super) fn checked_call(&self, block: &[usize], region: &Bounds, inputs: Vec<Block>) -> Result<Block> {
        let block = self.as_call().function.call(block, region, inputs)?;
        let is_right = block.dtype.size() == self.dtype.size() && block.shape == lengths(region);
        if is_right { Ok(block) } else { Err(ComputeError::Internal("a function's block has another shape")) }
    }

    /// Returns an expression for elements in memory.
    pub fn memory(memory: ElementMemory, shape: Vec<usize>, dtype: DType) -> Expression {
        Self::make(shape, dtype, Op::Memory(memory), Vec::new())
    }

    /// Returns the integers 0, 1, 2 … in C order.
    pub fn count(shape: Vec<usize>) -> Expression {
        Self::make(shape, DType::I64, Op::Count, Vec::new())
    }

    /// Returns random numbers that depend only on the seed and on their index in C order.
    pub fn random(shape: Vec<usize>, law: Distribution, seed: Random) -> Expression {
        Self::make(shape, law.dtype(), Op::Random(law, seed), Vec::new())
    }

    /// Applies the elementwise operation that NumPy calls `name` to inputs of one type. Returns `None` if the
    /// engine has no loop for it.
    pub fn map(name: &str, inputs: &[Expression], shape: &[usize]) -> Option<Expression> {
        let (kernel, dtype) =
            kernel::find(if name == TERM { "multiply" } else { name }, inputs.first()?.dtype)?;
        Some(Self::apply(name, ElementLoop::Own(kernel), dtype, inputs, shape))
    }

    /// Like [`Self::map`], with one of NumPy's loops.
    ///
    /// # Safety
    /// The loop must be for the number and the type of the inputs.
    pub unsafe fn map_ufunc(name: &str, ufunc: Ufunc, inputs: &[Expression], shape: &[usize]) -> Expression {
        Self::apply(name, ElementLoop::NumPy(ufunc), ufunc.result, inputs, shape)
    }

    /// Converts elements to another type. Returns `None` if the engine does not support one of the types.
    pub fn cast(input: &Expression, dtype: DType) -> Option<Expression> {
        if input.dtype == dtype {
            return Some(Arc::clone(input));
        }
        // Single precision holds every integer that is finite in half precision, so nothing is rounded twice.
        if dtype == cast::HALF && input.dtype.kind() != 'f' {
            return Self::cast(&Self::cast(input, DType::F32)?, dtype);
        }
        let kernel = ElementLoop::Own(cast::find(input.dtype, dtype)?);
        Some(Self::apply("cast", kernel, dtype, slice::from_ref(input), &input.shape))
    }

    /// Returns the elements of `yes` where `mask` is true, and of `no` elsewhere, or `None` if the engine has
    /// no loop for elements of this size.
    pub fn select(mask: Expression, yes: Expression, no: Expression, shape: &[usize]) -> Option<Expression> {
        let dtype = yes.dtype;
        Some(Self::apply("where", ElementLoop::Own(kernel::select(dtype)?), dtype, &[mask, yes, no], shape))
    }

    fn apply(
        name: &str,
        kernel: ElementLoop,
        dtype: DType,
        inputs: &[Expression],
        shape: &[usize],
    ) -> Expression {
        let inputs: Vec<_> = inputs.iter().map(|input| Self::broadcast(input, shape)).collect();
        let op = Op::Map(name.into(), kernel);
        // If the inputs are reshaped, apply the operation first and reshape its result. A reshape needs a copy,
        // but some later operations, such as a sum over all axes, can skip a reshape that comes right before them.
        if let Some(inputs) = before_reshape(&inputs) {
            let map = Self::make(inputs[0].shape.clone(), dtype, op, inputs);
            return Self::make(shape.to_vec(), dtype, Op::Reshape, vec![map]);
        }
        Self::make(shape.to_vec(), dtype, op, inputs)
    }

    /// Broadcasts the input to a shape, which has to be compatible.
    pub fn broadcast(input: &Expression, shape: &[usize]) -> Expression {
        if input.shape == shape {
            return Arc::clone(input);
        }
        // As in NumPy, the two shapes are aligned at their last axes.
        let first = shape.len() - input.shape.len();
        let axes = input.shape.iter().enumerate().map(|(axis, length)| {
            let dim = first + axis;
            if *length == 1 { Axis::Fixed(0) } else { Axis::Along { dim, start: 0, step: 1 } }
        });
        Self::view(input, shape.to_vec(), axes.collect())
    }

    /// Returns a view: all or some elements of the input, in any order.
    pub fn view(input: &Expression, shape: Vec<usize>, axes: Vec<Axis>) -> Expression {
        let is_affine = axes.iter().all(|axis| !matches!(axis, Axis::Table { .. }));
        if shape == input.shape && axes == identity(shape.len()) {
            return Arc::clone(input);
        }
        match &input.op {
            // If no axis uses an index table, a view of an in-memory array only needs a new start and new strides.
            Op::Memory(memory) if is_affine => {
                let Address { base, steps, .. } = Address::new(&axes, &memory.strides, shape.len());
                // An empty view may begin outside of the memory.
                let start =
                    if shape.contains(&0) { memory.start } else { memory.start.wrapping_offset(base) };
                Self::memory(memory.with(start, steps), shape, input.dtype)
            }
            // A view of a view becomes one view, so that slicing in a loop does not deepen the expression.
            Op::View(inner) => Self::view(&input.inputs[0], shape.clone(), compose(inner, &axes, &shape)),
            _ => Self::make(shape, input.dtype, Op::View(axes), vec![Arc::clone(input)]),
        }
    }

    /// Returns the elements in C order, in another shape of the same size.
    pub fn reshape(input: &Expression, shape: Vec<usize>) -> Expression {
        reshaped(input, &shape, &mut Reshapes::new())
            .unwrap_or_else(|| Self::make(shape, input.dtype, Op::Reshape, vec![Arc::clone(input)]))
    }

    /// Returns an array that consists of parts, each given with the index of its first element. Where parts
    /// overlap, the last one wins.
    pub fn assemble(parts: Vec<(Vec<usize>, Expression)>, shape: Vec<usize>, dtype: DType) -> Expression {
        let mut boxes: Vec<Region> = Vec::new();
        let mut inputs: Vec<Expression> = Vec::new();
        for (origin, part) in parts {
            boxes.push(origin.iter().zip(&part.shape).map(|(at, length)| *at..at + length).collect());
            inputs.push(part);
        }
        // Flatten nested `Assemble` nodes. If a user's loop updates an array one region at a time, the result
        // is then a long list of regions instead of a deep expression.
        const BOXES: usize = 64;
        if let Some(first) = inputs.first().cloned()
            && first.shape == shape
            && let Op::Assemble(below) = &first.op
            && below.len() + boxes.len() <= BOXES
        {
            boxes.splice(..1, below.clone());
            inputs.splice(..1, first.inputs.clone());
        }
        Self::make(shape, dtype, Op::Assemble(boxes), inputs)
    }

    /// Reduces the axes flagged in `reduced`. Returns `None` if the engine lacks this reduction for the type.
    pub fn fold(fold: Fold, input: &Expression, reduced: Vec<bool>) -> Option<Expression> {
        fold.loops(input.dtype)?;
        let shape = (0..input.shape.len()).filter(|dim| !reduced[*dim]).map(|dim| input.shape[dim]).collect();
        // A reduction over all axes can skip a reshape, unless its result is an index.
        let skips = matches!(input.op, Op::Reshape) && !fold.is_index() && !reduced.contains(&false);
        let input = if skips { &input.inputs[0] } else { input };
        let reduced = if skips { vec![true; input.shape.len()] } else { reduced };
        Some(Self::make(shape, fold.dtype(input.dtype), Op::Fold(fold, reduced), vec![Arc::clone(input)]))
    }

    /// Returns the cumulative sums or products along an axis, or `None` if the elements are not 64-bit
    /// numbers.
    pub fn scan(fold: Fold, input: &Expression, axis: usize) -> Option<Expression> {
        let is_wide = matches!(input.dtype, DType::F64 | DType::I64 | DType::U64);
        let is_known = is_wide && matches!(fold, Fold::Sum | Fold::Product);
        let inputs = vec![Arc::clone(input)];
        is_known.then(|| Self::make(input.shape.clone(), input.dtype, Op::Scan(fold, axis), inputs))
    }

    /// Returns a node with the same inputs and type, and with another operation and shape.
    pub(super) fn with_op(&self, op: Op, shape: &[usize]) -> Expression {
        Self::make(shape.to_vec(), self.dtype, op, self.inputs.clone())
    }

    /// Returns an expression that calls a [`BlockFunction`] for each block.
    pub fn call(call: Call, inputs: Vec<Expression>, shape: Vec<usize>, dtype: DType) -> Expression {
        Self::make(shape, dtype, Op::Call(call), inputs)
    }

    /// Returns the bytes of the one element that the expression repeats, if it is a constant.
    pub(super) fn constant(&self) -> Option<&[u8]> {
        let Op::Memory(memory) = &self.op else { return None };
        let is_constant = self.size() > 0 && memory.strides.iter().all(|stride| *stride == 0);
        // SAFETY: the array is not empty, so its memory holds at least one element.
        is_constant.then(|| unsafe { slice::from_raw_parts(memory.start, self.dtype.size()) })
    }

    /// Whether two expressions are the same node, or were built in the same way from the same inputs. False
    /// negatives are possible.
    pub fn is_same(self: &Arc<Self>, other: &Arc<Self>) -> bool {
        self.is_same_as(other, &mut BTreeSet::new())
    }

    /// Implements `is_same`. A node may be the input of many others, so `known` records the pairs of nodes
    /// that were already compared, to avoid comparing them again.
    fn is_same_as(self: &Arc<Self>, other: &Arc<Self>, known: &mut BTreeSet<[*const Self; 2]>) -> bool {
        // A pair that was seen before is equal, because the first difference would have ended the comparison.
        if Arc::ptr_eq(self, other) || !known.insert([Arc::as_ptr(self), Arc::as_ptr(other)]) {
            return true;
        }
        let is_alike = self.shape == other.shape && self.dtype == other.dtype && self.depth == other.depth;
        let is_same_op = match (&self.op, &other.op) {
            // Deep expressions count as different, to limit the recursion.
            _ if !is_alike || self.depth > 100 => false,
            // Constants are compared by value, because each use of a scalar has its own memory.
            (Op::Memory(a), Op::Memory(b)) => {
                a.layout() == b.layout()
                    || self.constant().is_some_and(|bytes| Some(bytes) == other.constant())
            }
            (Op::Map(a, _), Op::Map(b, _)) => a == b,
            (Op::View(a), Op::View(b)) => a == b,
            _ => false,
        };
        is_same_op && self.inputs.iter().zip(&other.inputs).all(|(a, b)| a.is_same_as(b, known))
    }
}

/// The results of the expressions that have already been computed.
pub(super) type FinishedResults = BTreeMap<*const ExpressionNode, ElementMemory>;

pub(super) fn memory_of(node: &Expression, done: &FinishedResults) -> Option<ElementMemory> {
    match &node.op {
        Op::Memory(memory) => Some(memory.clone()),
        _ => done.get(&Arc::as_ptr(node)).cloned(),
    }
}

/// Returns the inputs of an elementwise operation as they were before a reshape. Returns `None` unless all inputs,
/// apart from constants, were reshaped from the same shape.
fn before_reshape(inputs: &[Expression]) -> Option<Vec<Expression>> {
    let before = &inputs.iter().find(|input| matches!(input.op, Op::Reshape))?.inputs[0].shape;
    let one = |input: &Expression| match &input.op {
        Op::Reshape if input.inputs[0].shape == *before => Some(Arc::clone(&input.inputs[0])),
        Op::Memory(memory) if memory.strides.iter().all(|stride| *stride == 0) => {
            let memory = memory.with(memory.start, vec![0; before.len()]);
            Some(ExpressionNode::memory(memory, before.clone(), input.dtype))
        }
        _ => None,
    };
    inputs.iter().map(one).collect()
}

/// Caches the results of [`reshaped`], because the same node may be an input of many other nodes.
type Reshapes = BTreeMap<*const ExpressionNode, Option<Expression>>;

/// Reshapes `input` without copying it. Returns `None` if a copy is needed.
fn reshaped(input: &Expression, shape: &[usize], known: &mut Reshapes) -> Option<Expression> {
    if input.shape == shape {
        return Some(Arc::clone(input));
    }
    if let Some(result) = known.get(&Arc::as_ptr(input)) {
        return result.clone();
    }
    let result = without_ones(input, shape).or_else(|| match &input.op {
        Op::Memory(memory) => {
            let strides = merged_strides(&input.shape, &memory.strides, shape)?;
            Some(ExpressionNode::memory(memory.with(memory.start, strides), shape.to_vec(), input.dtype))
        }
        Op::Reshape => Some(ExpressionNode::reshape(&input.inputs[0], shape.to_vec())),
        // `Count` and `Random` use only each element's flat index, which a reshape keeps. `Map` reshapes its inputs.
        Op::Count | Op::Random(..) | Op::Map(..) if input.depth <= DEPTH_MAX => {
            let inputs = input.inputs.iter().map(|input| reshaped(input, shape, known));
            Some(input.with_inputs(shape, inputs.collect::<Option<_>>()?))
        }
        _ => None,
    });
    known.insert(Arc::as_ptr(input), result.clone());
    result
}

/// Returns the input in another shape as a view, if the shapes differ only in axes of length one.
fn without_ones(input: &Expression, shape: &[usize]) -> Option<Expression> {
    let long = |shape: &[usize]| shape.iter().copied().filter(|length| *length != 1).collect::<Vec<_>>();
    if long(&input.shape) != long(shape) {
        return None;
    }
    let mut dims = (0..shape.len()).filter(|dim| shape[*dim] != 1);
    let axis = |length: &usize| match *length {
        1 => Some(Axis::Fixed(0)),
        _ => Some(Axis::Along { dim: dims.next()?, start: 0, step: 1 }),
    };
    let axes = input.shape.iter().map(axis).collect::<Option<_>>()?;
    Some(ExpressionNode::view(input, shape.to_vec(), axes))
}

/// Returns strides for viewing the same memory in the shape `new`. Returns `None` unless each group of axes
/// (see [`axis_groups`]) is contiguous in memory.
fn merged_strides(old: &[usize], old_strides: &[isize], new: &[usize]) -> Option<Vec<isize>> {
    // No element is ever read, so any strides will do.
    if new.contains(&0) {
        return Some(strides(new, 1));
    }
    // Ignore axes of length one. Their strides are arbitrary, and could look like gaps in memory.
    let (old, old_strides): (Vec<usize>, Vec<isize>) =
        old.iter().zip(old_strides).filter(|(length, _)| **length != 1).unzip();
    let mut merged = vec![0; new.len()];
    for (from, to) in axis_groups(&old, new) {
        let last = from.end - 1;
        let has_gap = |axis: usize| old_strides[axis] != old_strides[axis + 1] * old[axis + 1] as isize;
        if (from.start..last).any(has_gap) {
            return None;
        }
        let mut stride = old_strides[last];
        for dim in to.rev() {
            merged[dim] = stride;
            stride *= new[dim] as isize;
        }
    }
    Some(merged)
}

/// Pairs up groups of adjacent axes in `old` and `new`. The two groups in a pair have the same number of
/// elements, and are as short as possible. Both shapes must have the same nonzero size.
pub(super) fn axis_groups(old: &[usize], new: &[usize]) -> Vec<(Range<usize>, Range<usize>)> {
    let mut groups = Vec::new();
    let mut from = 0..1;
    let mut to = 0..1;
    while let (Some(old), Some(new)) = (old.get(from.clone()), new.get(to.clone())) {
        match old.iter().product::<usize>().cmp(&new.iter().product()) {
            Ordering::Less => from.end += 1,
            Ordering::Greater => to.end += 1,
            Ordering::Equal => {
                groups.push((from.clone(), to.clone()));
                from = from.end..from.end + 1;
                to = to.end..to.end + 1;
            }
        }
    }
    groups
}
