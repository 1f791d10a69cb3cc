//! The expressions of `coterie.array`, and the Python functions that they call.

#![expect(clippy::disallowed_methods, reason = "the clock limits how often progress is reported")]

mod ufuncs;

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use coterie_array::{
    Axis, AxisSpan, Block, BlockFunction, Bounds, Call, ComputeError, DType, Distribution, ElementMemory,
    Expression, ExpressionNode, Fold, FunctionFailure, Op, Region, SolveSettings, ThreadWrapper, TracedBlock,
    kernel, rewrite,
};
use coterie_core::base::random::Random;
use coterie_macros::shielded;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyMemoryError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyTuple};

use super::{errors, interpreter};

/// An expression over a whole array. Use `coterie.array.Array`.
#[pyclass(frozen, from_py_object, module = "coterie._coterie")]
#[derive(Clone)]
pub(super) struct ArrayNode(Expression);

/// A Python object that owns memory. Dropping this wrapper attaches to the interpreter to release the reference.
struct Owner(Option<Py<PyAny>>);

impl Owner {
    fn new(object: Bound<'_, PyAny>) -> Self {
        Self(Some(object.unbind()))
    }

    fn bind<'py>(&self, py: Python<'py>) -> &Bound<'py, PyAny> {
        self.0.as_ref().expect("only `drop` takes the object").bind(py)
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        // The interpreter may already be gone at process exit. In that case, leak the reference.
        interpreter::try_attach(|_| drop(self.0.take()));
        std::mem::forget(self.0.take());
    }
}

/// Borrows the memory of an object with NumPy's array interface.
fn borrowed(array: &Bound<'_, PyAny>) -> PyResult<Block> {
    let interface = array.getattr("__array_interface__")?;
    let interface: &Bound<'_, PyDict> = interface.cast()?;
    let get = |name: &str| interface.get_item(name).map(|item| item.filter(|item| !item.is_none()));
    let missing = || errors::internal("the array's __array_interface__ is incomplete");
    let shape: Vec<usize> = get("shape")?.ok_or_else(missing)?.extract()?;
    let (address, _): (usize, bool) = get("data")?.ok_or_else(missing)?.extract()?;
    let kind: String = get("typestr")?.ok_or_else(missing)?.extract()?;
    let dtype = parsed(&kind);
    let strides = match get("strides")? {
        Some(strides) => strides.extract()?,
        // The array interface gives no strides for an array in C order.
        None => coterie_array::strides(&shape, dtype.size()),
    };
    let owner = Arc::new(Owner::new(array.clone()));
    // SAFETY: the array owns that memory or keeps its owner alive, and `owner` keeps the array alive.
    let memory = unsafe { ElementMemory::borrow(address as *const u8, strides, &shape, dtype.size(), owner) };
    Ok(Block { memory, shape, dtype })
}

/// NumPy's character for the machine's byte order.
const NATIVE: char = if cfg!(target_endian = "little") { '<' } else { '>' };

fn typestr(dtype: DType) -> String {
    // NumPy writes `|` where the byte order has no meaning.
    let order = if dtype.size() == 1 || matches!(dtype, DType::Opaque(_)) { '|' } else { NATIVE };
    format!("{order}{}{}", dtype.kind(), dtype.size())
}

/// Parses a NumPy type string: byte order, kind and size.
fn parsed(kind: &str) -> DType {
    let mut letters = kind.chars();
    let (Some(order), Some(letter)) = (letters.next(), letters.next()) else { return DType::Opaque(0) };
    // Dates and durations have their unit in brackets after the size, as in `<M8[ns]`.
    let size = letters.as_str().split('[').next().and_then(|size| size.parse::<u32>().ok()).unwrap_or(0);
    // NumPy gives the size of a text type in characters, which have four bytes each.
    let bytes = size * if letter == 'U' { 4 } else { 1 };
    // Elements in a foreign byte order are opaque: the engine can copy them, but cannot compute with them.
    if [NATIVE, '|', '='].contains(&order) { DType::new(letter, bytes) } else { DType::Opaque(bytes) }
}

/// How a view indexes one axis of its input. `Along` has a start and a step, and `Table` has an array of
/// indices. In both, the first field is the corresponding axis of the result. `Fixed` is a single index.
#[derive(FromPyObject)]
enum PyAxis<'py> {
    Along(usize, isize, isize),
    Table(usize, Bound<'py, PyAny>),
    Fixed(usize),
}

fn axis(axis: PyAxis<'_>) -> PyResult<Axis> {
    Ok(match axis {
        PyAxis::Along(dim, start, step) => Axis::Along { dim, start, step },
        PyAxis::Table(dim, indices) => {
            let Block { memory, shape, dtype } = borrowed(&indices)?;
            if dtype != DType::I64 || shape.len() != 1 {
                return Err(errors::internal("indices are not a one-dimensional array of 64-bit integers"));
            }
            let (start, strides) = memory.layout();
            // SAFETY: the array has `shape[0]` elements, which are `strides[0]` bytes apart.
            let index = |k: isize| unsafe { start.offset(k * strides[0]).cast::<i64>().read_unaligned() };
            Axis::at(dim, (0..shape[0]).map(|k| index(k as isize) as usize).collect())
        }
        PyAxis::Fixed(at) => Axis::Fixed(at),
    })
}

/// The range that a block reads along one axis of an input. `All` is the whole axis. `Same` is the block's own
/// range along a given result axis. `Ranges` has an explicit range for each block along a given result axis.
#[derive(FromPyObject)]
enum PySpan {
    Ranges(usize, Vec<(usize, usize)>),
    Same(usize),
    All(Option<usize>),
}

impl From<PySpan> for AxisSpan {
    fn from(span: PySpan) -> Self {
        match span {
            PySpan::Ranges(dim, ranges) => Self::Ranges(dim, ranges.into_iter().map(|(a, b)| a..b).collect()),
            PySpan::Same(dim) | PySpan::All(Some(dim)) => Self::Same(dim),
            PySpan::All(None) => Self::All,
        }
    }
}

fn law_of(name: &str, bound: u64) -> Distribution {
    match name {
        "uniform" => Distribution::Uniform,
        "normal" => Distribution::Normal,
        _ => Distribution::Below(bound),
    }
}

fn expressions(nodes: Vec<ArrayNode>) -> Vec<Expression> {
    nodes.into_iter().map(|node| node.0).collect()
}

#[shielded]
#[pymethods]
impl ArrayNode {
    /// Returns an expression that borrows the memory of an array.
    #[staticmethod]
    fn memory(array: &Bound<'_, PyAny>) -> PyResult<Self> {
        let Block { memory, shape, dtype } = borrowed(array)?;
        Ok(Self(ExpressionNode::memory(memory, shape, dtype)))
    }

    /// Returns the integers 0, 1, 2 … in C order.
    #[staticmethod]
    fn count(shape: Vec<usize>) -> Self {
        Self(ExpressionNode::count(shape))
    }

    /// Returns random numbers: uniform, normal, or integers below a bound.
    #[staticmethod]
    fn random(shape: Vec<usize>, law: &str, bound: u64, seed: u64, draw: u64) -> Self {
        // Each `draw` number gets its own random stream, so that two arrays from the same generator are independent.
        let mut seeds = Random::new(Random::new(seed).nth(draw));
        Self(ExpressionNode::random(shape, law_of(law, bound), seeds.split()))
    }

    /// Rebuilds an expression of random numbers from the arguments that `array_steps` returns for it.
    #[staticmethod]
    fn drawn(shape: Vec<usize>, law: &str, bound: u64, state: (u64, u64)) -> Self {
        Self(ExpressionNode::random(shape, law_of(law, bound), Random::with_state(state)))
    }

    /// Returns the elementwise operation that NumPy calls `name`, applied to inputs of a single type. Returns None if
    /// the engine has no loop for the operation.
    #[staticmethod]
    fn map(py: Python<'_>, name: &str, inputs: Vec<Self>, shape: Vec<usize>) -> PyResult<Option<Self>> {
        let inputs = expressions(inputs);
        let own = ExpressionNode::map(name, &inputs, &shape).map(Self);
        let Some(first) = inputs.first() else { return Ok(None) };
        if own.is_some() && !kernel::prefers_numpy(name, first.dtype) {
            return Ok(own);
        }
        let Some(ufunc) = ufuncs::find(py, name, first.dtype, inputs.len())? else { return Ok(own) };
        // SAFETY: the loop was found for these inputs.
        Ok(Some(Self(unsafe { ExpressionNode::map_ufunc(name, ufunc, &inputs, &shape) })))
    }

    /// Returns the elements of `yes` where the mask is true, and of `no` elsewhere, or None if the engine has
    /// no loop for their size.
    #[staticmethod]
    fn select(mask: Self, yes: Self, no: Self, shape: Vec<usize>) -> Option<Self> {
        ExpressionNode::select(mask.0, yes.0, no.0, &shape).map(Self)
    }

    /// Returns an array assembled from rectangular parts. Where parts overlap, the last one wins.
    #[staticmethod]
    fn assemble(parts: Vec<(Vec<usize>, Self)>, shape: Vec<usize>) -> PyResult<Self> {
        let dtype = parts.first().ok_or_else(|| errors::internal("an array has no parts"))?.1.0.dtype;
        let parts = parts.into_iter().map(|(origin, part)| (origin, part.0));
        Ok(Self(ExpressionNode::assemble(parts.collect(), shape, dtype)))
    }

    /// Returns the result of a function on blocks. The function receives the block's index, its position, and the
    /// blocks of the inputs.
    #[staticmethod]
    #[pyo3(signature = (function, name, inputs, shape, kind, cuts, elastic = false, borrows = false))]
    #[expect(clippy::too_many_arguments, reason = "called from one place")]
    fn call(
        function: Bound<'_, PyAny>,
        name: String,
        inputs: Vec<(Self, Vec<PySpan>)>,
        shape: Vec<usize>,
        kind: &str,
        cuts: Vec<Vec<usize>>,
        elastic: bool,
        borrows: bool,
    ) -> Self {
        let (inputs, spans): (Vec<Self>, Vec<Vec<PySpan>>) = inputs.into_iter().unzip();
        let spans = spans.into_iter().map(|spans| spans.into_iter().map(AxisSpan::from).collect()).collect();
        let has = |name: &str| function.hasattr(name).unwrap_or(false);
        let is_elastic = elastic;
        let is_traceable = has("trace");
        let is_remote = has("is_remote");
        let is_view = function.getattr("is_view").and_then(|flag| flag.is_truthy()).unwrap_or(false);
        let function = Arc::new(PyFunction { callable: Owner::new(function), is_view });
        let call = Call { function, name, spans, cuts, is_elastic, borrows, is_remote, is_traceable };
        Self(ExpressionNode::call(call, expressions(inputs), shape, parsed(kind)))
    }

    /// Converts the elements to another type; returns None if the engine does not support one of the types.
    fn cast(&self, kind: &str) -> Option<Self> {
        ExpressionNode::cast(&self.0, parsed(kind)).map(Self)
    }

    /// Returns a view: all or some elements, in any order.
    fn view(&self, shape: Vec<usize>, axes: Vec<PyAxis<'_>>) -> PyResult<Self> {
        Ok(Self(ExpressionNode::view(&self.0, shape, axes.into_iter().map(axis).collect::<PyResult<_>>()?)))
    }

    /// Broadcasts the elements to a shape.
    fn broadcast(&self, shape: Vec<usize>) -> Self {
        Self(ExpressionNode::broadcast(&self.0, &shape))
    }

    /// Returns the elements in C order, in another shape.
    fn reshape(&self, shape: Vec<usize>) -> Self {
        Self(ExpressionNode::reshape(&self.0, shape))
    }

    /// Reduces axes; returns None if the engine has no such reduction for this type.
    fn fold(&self, name: &str, reduced: Vec<bool>) -> Option<Self> {
        ExpressionNode::fold(Fold::parse(name)?, &self.0, reduced).map(Self)
    }

    /// Returns the cumulative sums or products along an axis, or None if the engine does not support the
    /// type.
    fn scan(&self, name: &str, axis: usize) -> Option<Self> {
        ExpressionNode::scan(Fold::parse(name)?, &self.0, axis).map(Self)
    }

    /// The type string of the elements, as NumPy writes it.
    #[getter]
    fn kind(&self) -> String {
        typestr(self.0.dtype)
    }

    /// Returns the boundaries, including the end, that split an axis into pieces of at least this length.
    /// They fall between blocks of the function or file that produces the elements.
    fn cuts(&self, axis: usize, length: usize) -> Vec<usize> {
        coterie_array::cuts(&self.0, axis, length, 1)
    }

    /// Returns where the chunks that the expression reads begin and end along each axis, or None if it reads
    /// none.
    fn grid(&self) -> Option<Vec<Vec<usize>>> {
        coterie_array::grid(&self.0)
    }

    /// Whether the elements are in memory, so that nothing has to be computed.
    #[getter]
    fn is_memory(&self) -> bool {
        matches!(self.0.op, Op::Memory(_))
    }

    /// Whether both expressions were built in the same way from the same inputs.
    fn is_same(&self, other: &Self) -> bool {
        self.0.is_same(&other.0)
    }
}

/// Memory of the engine, which NumPy can view.
#[pyclass(frozen, module = "coterie._coterie")]
pub(super) struct ArrayBlock(Block);

#[shielded]
#[pymethods]
impl ArrayBlock {
    /// NumPy's array interface.
    #[getter]
    fn __array_interface__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let (start, strides) = self.0.memory.layout();
        let interface = PyDict::new(py);
        interface.set_item("version", 3)?;
        interface.set_item("typestr", typestr(self.0.dtype))?;
        interface.set_item("shape", PyTuple::new(py, &self.0.shape)?)?;
        interface.set_item("strides", PyTuple::new(py, strides)?)?;
        interface.set_item("data", (start as usize, false))?;
        Ok(interface)
    }
}

/// A Python function that the engine calls on blocks. Its optional method `trace` may return an expression for a block.
struct PyFunction {
    callable: Owner,
    is_view: bool,
}

impl BlockFunction for PyFunction {
    fn call(&self, block: &[usize], region: &Bounds, inputs: Vec<Block>) -> Result<Block, FunctionFailure> {
        let expression = interpreter::try_attach(|py| -> PyResult<Expression> {
            let region = PyTuple::new(py, region.iter().map(|range| (range.start, range.end)))?;
            let inputs: Vec<ArrayBlock> = inputs.into_iter().map(ArrayBlock).collect();
            let result = self.callable.bind(py).call1((PyTuple::new(py, block)?, region, inputs))?;
            Ok(result.extract().or_else(|_| ArrayNode::memory(&result))?.0)
        });
        let expression = expression.ok_or("the interpreter has ended")??;
        // Compute the returned expression while detached from the interpreter, so that other functions can run.
        Ok(coterie_array::compute_block(expression)?)
    }

    fn traced(&self, block: &[usize], region: &Bounds, inputs: &[Region]) -> Option<TracedBlock> {
        let traced = interpreter::try_attach(|py| -> PyResult<_> {
            let shape = |region: &Bounds| PyTuple::new(py, region.iter().map(Range::len));
            let shapes: Vec<_> = inputs.iter().map(|region| shape(region)).collect::<PyResult<_>>()?;
            let arguments = (PyTuple::new(py, block)?, shape(region)?, shapes);
            let traced: Option<(ArrayNode, _)> =
                self.callable.bind(py).call_method1("trace", arguments)?.extract()?;
            Ok(traced.map(|(node, inputs)| (node.0, expressions(inputs))))
        });
        // If tracing fails, the function is called normally, and that call reports any error to the user.
        traced?.unwrap_or_default()
    }

    fn is_view(&self) -> bool {
        self.is_view
    }
}

/// Returns the observer of a computation, which handles signals and reports the progress.
fn observer(progress: Option<Py<PyAny>>) -> impl Fn(f64) -> Result<(), FunctionFailure> + Sync {
    let reported = Mutex::new(Instant::now());
    move |share| {
        // During a computation, this thread is detached from the interpreter. This is its only chance to handle Ctrl-C.
        interpreter::attach(|py| {
            py.check_signals()?;
            let Some(progress) = &progress else { return Ok(()) };
            let mut reported = reported.lock().unwrap_or_else(PoisonError::into_inner);
            if reported.elapsed() >= Duration::from_millis(100) {
                *reported = Instant::now();
                // No lock may be held while Python code runs.
                drop(reported);
                progress.call1(py, (share,))?;
            }
            Ok(())
        })
    }
}

fn raised(error: ComputeError) -> PyErr {
    match error {
        ComputeError::Failed(failure) => match failure.downcast::<PyErr>() {
            // An exception from a user's function or a signal handler reaches the caller unchanged.
            Ok(error) => *error,
            Err(other) => errors::internal(&other.to_string()),
        },
        ComputeError::Internal(_) | ComputeError::Stopped => errors::internal(&error.to_string()),
        ComputeError::OutOfMemory(message) => PyMemoryError::new_err(message),
    }
}

/// Returns the wrapper that keeps a thread's Python state between its calls, and first calls `initializer` there.
fn thread_wrapper(initializer: Option<Bound<'_, PyAny>>) -> ThreadWrapper {
    let initializer = initializer.map(Owner::new);
    Arc::new(move |work| {
        interpreter::with_thread_state(|| {
            if let Some(initializer) = &initializer {
                interpreter::try_attach(|py| {
                    if let Err(error) = initializer.bind(py).call0() {
                        error.write_unraisable(py, None);
                    }
                });
            }
            work();
        });
    })
}

/// Computes expressions together. Each thread that runs functions first calls `initializer`.
#[shielded]
#[pyfunction]
#[pyo3(signature = (
    nodes, threads, limit = None, progress = None, spills_results = false, remote_threads = 0, may_exceed_limit = false,
    initializer = None,
))]
#[expect(clippy::too_many_arguments, reason = "they are the fields of `SolveSettings`")]
pub(super) fn array_compute(
    py: Python<'_>,
    nodes: Vec<ArrayNode>,
    threads: usize,
    limit: Option<usize>,
    progress: Option<Py<PyAny>>,
    spills_results: bool,
    remote_threads: usize,
    may_exceed_limit: bool,
    initializer: Option<Bound<'_, PyAny>>,
) -> PyResult<Vec<ArrayBlock>> {
    let roots = expressions(nodes);
    let watch = observer(progress);
    let wrapper = thread_wrapper(initializer);
    let settings = SolveSettings {
        threads,
        remote_threads,
        limit,
        may_exceed_limit,
        spills_results,
        watch: &watch,
        wrapper: Some(&wrapper),
    };
    let blocks = py.detach(|| {
        coterie_array::compute(&roots, settings).inspect_err(|_| interpreter::park_if_left_behind())
    });
    if blocks.is_err() {
        // Functions may still be running on other threads. The exit waits, so that they leave no half-written
        // files.
        static REGISTERED: AtomicBool = AtomicBool::new(false);
        if !REGISTERED.swap(true, Ordering::Relaxed) {
            let wait = wrap_pyfunction!(array_wait, py)?;
            py.import("atexit")?.call_method1("register", (wait,))?;
        }
    }
    Ok(blocks.map_err(raised)?.into_iter().map(ArrayBlock).collect())
}

/// Copies an array to C order, on this many threads.
#[shielded]
#[pyfunction]
pub(super) fn array_snapshot(
    py: Python<'_>,
    array: &Bound<'_, PyAny>,
    threads: usize,
) -> PyResult<ArrayBlock> {
    let block = borrowed(array)?;
    let watch = observer(None);
    let settings = SolveSettings { threads, watch: &watch, ..SolveSettings::default() };
    let copy = py.detach(|| {
        coterie_array::snapshot(block, settings).inspect_err(|_| interpreter::park_if_left_behind())
    });
    copy.map(ArrayBlock).map_err(raised)
}

/// Waits until the functions of computations that failed or were interrupted have ended.
#[shielded]
#[pyfunction]
pub(super) fn array_wait(py: Python<'_>) -> PyResult<()> {
    // The functions need the interpreter in order to finish, so this thread sleeps while detached. Each sleep is short,
    // so that Ctrl-C works.
    while coterie_array::any_function_running() {
        py.detach(|| std::thread::sleep(Duration::from_millis(5)));
        py.check_signals()?;
    }
    Ok(())
}

/// Describes how expressions would be computed.
#[shielded]
#[pyfunction]
pub(super) fn array_explain(py: Python<'_>, nodes: Vec<ArrayNode>) -> PyResult<String> {
    let roots = expressions(nodes);
    py.detach(|| coterie_array::explain(&roots)).map_err(raised)
}

/// Counts the numbers in each bin between evenly spaced edges. Returns the counts as the bytes of 64-bit integers. Both
/// arrays must be one-dimensional, contiguous arrays of doubles.
#[shielded]
#[pyfunction]
pub(super) fn array_bins<'py>(
    py: Python<'py>,
    numbers: &Bound<'py, PyAny>,
    edges: &Bound<'py, PyAny>,
) -> PyResult<Bound<'py, PyBytes>> {
    let numbers = borrowed(numbers)?;
    let edges = borrowed(edges)?;
    let numbers = floats(&numbers)?;
    let edges = floats(&edges)?;
    let counts = py.detach(|| coterie_array::count_in_bins(numbers, edges));
    let bytes: Vec<u8> = counts.into_iter().flat_map(i64::to_ne_bytes).collect();
    Ok(PyBytes::new(py, &bytes))
}

/// Returns the sum of `weights[k] * numbers[i + offsets[k]]` for each `i` that has all its terms, as the bytes of
/// doubles. Both arrays must be one-dimensional, contiguous arrays of doubles.
#[shielded]
#[pyfunction]
pub(super) fn array_correlate<'py>(
    py: Python<'py>,
    numbers: &Bound<'py, PyAny>,
    weights: &Bound<'py, PyAny>,
    offsets: Vec<usize>,
) -> PyResult<Bound<'py, PyBytes>> {
    let numbers = borrowed(numbers)?;
    let weights = borrowed(weights)?;
    let numbers = floats(&numbers)?;
    let weights = floats(&weights)?;
    let count = numbers.len().saturating_sub(offsets.iter().copied().max().unwrap_or(0));
    PyBytes::new_with(py, 8 * count, |bytes| {
        py.detach(|| coterie_array::correlate(numbers, weights, &offsets, bytes.as_chunks_mut().0));
        Ok(())
    })
}

#[expect(clippy::cast_ptr_alignment, reason = "the alignment is checked")]
fn floats(block: &Block) -> PyResult<&[f64]> {
    let (start, strides) = block.memory.layout();
    if block.dtype != DType::F64 || strides != [8] || !start.addr().is_multiple_of(8) {
        return Err(errors::internal("the numbers are not a contiguous array of 64-bit floats"));
    }
    // SAFETY: the block has a single axis of contiguous doubles, and keeps them alive.
    Ok(unsafe { std::slice::from_raw_parts(start.cast::<f64>(), block.shape[0]) })
}

/// Sorts an array in place along its last axis. The array must be writable, be in C order and hold 64-bit numbers, and
/// no other thread may use it.
#[shielded]
#[pyfunction]
#[expect(clippy::cast_ptr_alignment, reason = "the alignment is checked")]
pub(super) fn array_sort(py: Python<'_>, numbers: &Bound<'_, PyAny>) -> PyResult<()> {
    let Block { memory, shape, dtype } = borrowed(numbers)?;
    let start = memory.layout().0;
    let count = shape.iter().product();
    let is_plain: bool = numbers.getattr("flags")?.getattr("carray")?.extract()?;
    let is_wide = matches!(dtype, DType::F64 | DType::I64 | DType::U64);
    if !is_plain || !is_wide || count == 0 {
        return Err(errors::internal("the numbers are not a writable, contiguous array of 64-bit numbers"));
    }
    // SAFETY: NumPy's flag says that the elements are contiguous, aligned and writable, and `memory` keeps them alive.
    let words = unsafe { std::slice::from_raw_parts_mut(start.cast::<u64>().cast_mut(), count) };
    py.detach(|| coterie_array::sort_lines(words, shape.last().copied().unwrap_or(1), dtype));
    Ok(())
}

/// Returns an expression in which nodes are replaced. `others` has pairs of an old and a new node.
#[shielded]
#[pyfunction]
pub(super) fn array_replace(node: &ArrayNode, others: Vec<(ArrayNode, ArrayNode)>) -> ArrayNode {
    let others: Vec<_> = others.into_iter().map(|(old, new)| (old.0, new.0)).collect();
    ArrayNode(rewrite::replaced(&node.0, &others))
}

/// Returns the steps that rebuild the given expressions, and for each expression the index of the step that produces
/// it. A step consists of a constructor's name and its arguments. An argument refers to the result of an earlier step
/// by that step's index.
#[shielded]
#[pyfunction]
pub(super) fn array_steps(py: Python<'_>, nodes: Vec<ArrayNode>) -> PyResult<(Vec<Step<'_>>, Vec<usize>)> {
    let roots = expressions(nodes);
    let order = rewrite::order(&roots);
    let numbers: BTreeMap<_, usize> = order.iter().map(Arc::as_ptr).zip(0..).collect();
    let number = |node: &Expression| numbers[&Arc::as_ptr(node)];
    let steps = order.iter().map(|node| step(py, node, node.inputs.iter().map(number).collect()));
    Ok((steps.collect::<PyResult<_>>()?, roots.iter().map(number).collect()))
}

type Step<'py> = (&'static str, Bound<'py, PyTuple>);

/// Returns the step that rebuilds `node`. `inputs` are the indices of the steps that rebuild its inputs.
fn step<'py>(py: Python<'py>, node: &Expression, inputs: Vec<usize>) -> PyResult<Step<'py>> {
    let shape = &node.shape;
    Ok(match &node.op {
        Op::Memory(memory) => ("memory", (ArrayBlock(node.block(memory.clone())),).into_pyobject(py)?),
        Op::Count => ("count", (shape,).into_pyobject(py)?),
        Op::Random(law, seed) => {
            let (name, bound) = match law {
                Distribution::Uniform => ("uniform", 0),
                Distribution::Normal => ("normal", 0),
                Distribution::Below(bound) => ("below", *bound),
            };
            ("drawn", (shape, name, bound, seed.state()).into_pyobject(py)?)
        }
        Op::Map(name, _) => ("map", (&**name, inputs, shape, typestr(node.dtype)).into_pyobject(py)?),
        Op::View(axes) => {
            let axes = axes.iter().map(|axis| match axis {
                Axis::Fixed(at) => at.into_bound_py_any(py),
                Axis::Along { dim, start, step } => (dim, start, step).into_bound_py_any(py),
                Axis::Table { dim, at } => (dim, &at[..]).into_bound_py_any(py),
            });
            ("view", (inputs[0], shape, axes.collect::<PyResult<Vec<_>>>()?).into_pyobject(py)?)
        }
        Op::Reshape => ("reshape", (inputs[0], shape).into_pyobject(py)?),
        Op::Assemble(boxes) => {
            let origins = boxes.iter().map(|part| part.iter().map(|range| range.start).collect::<Vec<_>>());
            ("assemble", (origins.zip(inputs).collect::<Vec<_>>(), shape).into_pyobject(py)?)
        }
        Op::Fold(fold, reduced) => ("fold", (inputs[0], fold.name(), reduced).into_pyobject(py)?),
        Op::Scan(fold, axis) => ("scan", (inputs[0], fold.name(), *axis).into_pyobject(py)?),
        Op::RowFold(_) | Op::RowScan(_) | Op::NestedFold(_) => {
            return Err(errors::internal("an expression has a step of a plan"));
        }
        Op::Call(call) => {
            let function = (&*call.function as &dyn Any).downcast_ref::<PyFunction>();
            let function = function.map(|function| function.callable.bind(py));
            let span = |span: &AxisSpan| match span {
                AxisSpan::All => Ok(py.None().into_bound(py)),
                AxisSpan::Same(dim) => dim.into_bound_py_any(py),
                AxisSpan::Ranges(dim, ranges) => {
                    let ranges: Vec<_> = ranges.iter().map(|range| (range.start, range.end)).collect();
                    (dim, ranges).into_bound_py_any(py)
                }
            };
            let spans = call.spans.iter().map(|spans| spans.iter().map(span).collect::<PyResult<Vec<_>>>());
            let inputs: Vec<_> = inputs.into_iter().zip(spans.collect::<PyResult<Vec<_>>>()?).collect();
            let name = &call.name;
            let kind = typestr(node.dtype);
            let parts = (function, name, inputs, shape, kind, &call.cuts, call.is_elastic, call.borrows);
            ("call", parts.into_pyobject(py)?)
        }
    })
}
