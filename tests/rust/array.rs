//! The array engine: its kernels are compared with plain loops, and whole computations with expected results.

#![expect(clippy::cast_ptr_alignment, reason = "results are aligned for every type")]
#![expect(clippy::float_cmp, reason = "the same bits are meant")]

use std::assert_matches;
use std::ops::Range;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use coterie_array::kernel::{self, Operand};
use coterie_array::{
    Axis, AxisSpan, Block, BlockFunction, Call, ComputeError, DType, Distribution, ElementMemory, Expression,
    ExpressionNode, Fold, FunctionFailure, SolveSettings,
};
use coterie_core::base::random::Random;

type Unary = fn(f64) -> f64;
type Binary = fn(f64, f64) -> f64;

fn settings(threads: usize, limit: Option<usize>) -> SolveSettings<'static> {
    SolveSettings { threads, limit, ..SolveSettings::default() }
}

fn array(values: Vec<f64>, shape: &[usize]) -> Expression {
    let mut strides = vec![8; shape.len()];
    for dim in (1..shape.len()).rev() {
        strides[dim - 1] = strides[dim] * shape[dim] as isize;
    }
    let owner = Arc::new(values);
    // SAFETY: the vector has as many elements as the shape, and `owner` keeps it alive.
    let memory =
        unsafe { ElementMemory::borrow(owner.as_ptr().cast(), strides, shape, 8, Arc::clone(&owner) as _) };
    ExpressionNode::memory(memory, shape.to_vec(), DType::F64)
}

fn numbers(count: usize) -> Vec<f64> {
    let mut random = Random::new(1);
    (0..count).map(|_| random.unit() * 20.0 - 10.0).collect()
}

fn computed(root: &Expression, threads: usize) -> Vec<f64> {
    let blocks =
        coterie_array::compute(slice::from_ref(root), settings(threads, None)).expect("nothing fails");
    let block = &blocks[0];
    let (start, _) = block.memory.layout();
    // SAFETY: a result is contiguous, and has as many elements as its shape.
    unsafe { slice::from_raw_parts(start.cast::<f64>(), block.shape.iter().product()) }.to_vec()
}

fn scalar(value: f64) -> Expression {
    array(vec![value], &[])
}

/// Runs a kernel on doubles. An input that is shorter than the longest one must have a single element, which
/// is broadcast.
fn run(name: &str, inputs: &[&[f64]]) -> Vec<f64> {
    let (kernel, _) = kernel::find(name, DType::F64).expect("a loop of that name");
    let count = inputs.iter().map(|input| input.len()).max().unwrap_or(0);
    let mut output = vec![0.0_f64; count];
    let operands: Vec<Operand> = inputs
        .iter()
        .map(|input| Operand { start: input.as_ptr().cast(), is_scalar: input.len() < count })
        .collect();
    // SAFETY: each operand has `count` elements or one, and the output has `count`.
    unsafe { kernel(&operands, &[output.as_mut_ptr().cast()], count) }
    output
}

#[test]
fn kernels_match_plain_loops() {
    let (a, b) = (numbers(1003), numbers(1003).into_iter().rev().collect::<Vec<_>>());
    let references: [(&str, Binary); 6] = [
        ("add", |a, b| a + b),
        ("subtract", |a, b| a - b),
        ("multiply", |a, b| a * b),
        ("divide", |a, b| a / b),
        ("maximum", f64::max),
        ("minimum", f64::min),
    ];
    for (name, plain) in references {
        let expected: Vec<f64> = a.iter().zip(&b).map(|(a, b)| plain(*a, *b)).collect();
        assert_eq!(run(name, &[&a, &b]), expected, "{name}");
        let expected: Vec<f64> = a.iter().map(|a| plain(*a, 3.5)).collect();
        assert_eq!(run(name, &[&a, &[3.5]]), expected, "{name} with one number");
        let expected: Vec<f64> = a.iter().map(|a| plain(3.5, *a)).collect();
        assert_eq!(run(name, &[&[3.5], &a]), expected, "one number with {name}");
    }
}

/// Returns the distance between two doubles in units in the last place.
fn distance(a: f64, b: f64) -> u64 {
    if a == b || a.is_nan() && b.is_nan() {
        return 0;
    }
    let order =
        |x: f64| if x.is_sign_negative() { -i128::from(x.abs().to_bits()) } else { i128::from(x.to_bits()) };
    (order(a) - order(b)).unsigned_abs() as u64
}

#[test]
#[cfg_attr(all(windows, target_env = "gnu"), ignore = "the math library of MinGW is imprecise")]
fn functions_are_within_two_units_in_the_last_place() {
    let special = [
        0.0,
        -0.0,
        1.0,
        -1.0,
        f64::NAN,
        f64::INFINITY,
        f64::NEG_INFINITY,
        f64::MIN_POSITIVE,
        5e-324,
        f64::MAX,
        709.7,
        710.0,
        -745.0,
        -746.0,
        -708.5,
        1e9,
        1e10,
        1e300,
        std::f64::consts::PI,
        std::f64::consts::FRAC_PI_2,
        1e-300,
    ];
    let mut arguments = special.to_vec();
    // Sine and cosine lose the most precision near multiples of π/2.
    arguments.extend((1..20_000).map(|k| f64::from(k) * std::f64::consts::FRAC_PI_2));
    for scale in [1e-8, 1.0, 1e3, 1e8] {
        arguments.extend(numbers(50_000).into_iter().map(|x| x * scale));
    }
    let functions: [(&str, Unary); 5] =
        [("sin", f64::sin), ("cos", f64::cos), ("exp", f64::exp), ("log", f64::ln), ("log1p", f64::ln_1p)];
    for (name, plain) in functions {
        let actual = run(name, &[&arguments]);
        for (x, actual) in arguments.iter().zip(actual) {
            let off = distance(actual, plain(*x));
            assert!(off <= 2, "{name}({x:e}) is {actual:e}, {off} away from {:e}", plain(*x));
        }
    }
}

/// Python's tests reach some of these loops only on CPUs without AVX-512.
#[test]
#[cfg_attr(all(windows, target_env = "gnu"), ignore = "the math library of MinGW is imprecise")]
fn functions_of_singles_are_within_two_units_in_the_last_place() {
    let arguments: Vec<f32> = (0..u32::MAX).step_by(65_521).map(f32::from_bits).collect();
    let functions: [(&str, Unary); 7] = [
        ("sin", f64::sin),
        ("cos", f64::cos),
        ("exp", f64::exp),
        ("log", f64::ln),
        ("log1p", f64::ln_1p),
        ("log10", f64::log10),
        ("tanh", f64::tanh),
    ];
    for (name, plain) in functions {
        let (kernel, _) = kernel::find(name, DType::F32).expect("a loop of that name");
        let mut results = arguments.clone();
        let operand = Operand { start: arguments.as_ptr().cast(), is_scalar: false };
        // SAFETY: the operand and the output have this many elements.
        unsafe { kernel(&[operand], &[results.as_mut_ptr().cast()], arguments.len()) }
        for (x, actual) in arguments.iter().zip(results) {
            let wanted = plain(f64::from(*x)) as f32;
            let is_near = actual.to_bits().abs_diff(wanted.to_bits()) <= 2;
            assert!(
                is_near || actual.is_nan() && wanted.is_nan(),
                "{name}({x:e}) is {actual:e}, not {wanted:e}"
            );
        }
    }
}

#[test]
fn sums_are_as_accurate_as_compensated_summation() {
    let values: Vec<f64> = numbers(1_000_000).into_iter().map(|x| x * 1e6 + 0.1).collect();
    // Neumaier's summation (1974).
    let (mut sum, mut rest) = (0.0_f64, 0.0);
    for x in &values {
        let next = sum + x;
        rest += if sum.abs() >= x.abs() { (sum - next) + x } else { (x - next) + sum };
        sum = next;
    }
    let total =
        ExpressionNode::fold(Fold::Sum, &array(values, &[1_000_000]), vec![true]).expect("a sum of doubles");
    let actual = computed(&total, 2)[0];
    assert!(((actual - (sum + rest)) / sum).abs() < 1e-13, "{actual} and {}", sum + rest);
}

#[test]
#[ignore = "slow"]
fn results_are_bitwise_equal_for_any_number_of_threads() {
    let x = ExpressionNode::random(vec![700, 900], Distribution::Normal, Random::new(3));
    let squares =
        ExpressionNode::map("multiply", &[Arc::clone(&x), Arc::clone(&x)], &[700, 900]).expect("a product");
    for reduced in [vec![true, true], vec![true, false], vec![false, true]] {
        let sum = ExpressionNode::fold(Fold::Sum, &squares, reduced).expect("a sum");
        let alone = computed(&sum, 1);
        for threads in [2, 3, 8] {
            assert!(alone.iter().zip(computed(&sum, threads)).all(|(a, b)| a.to_bits() == b.to_bits()));
        }
    }
}

#[test]
fn views_read_the_right_elements() {
    let x = array((0..12).map(f64::from).collect(), &[3, 4]);
    let one = ExpressionNode::map("add", &[Arc::clone(&x), scalar(0.0)], &[3, 4]).expect("a sum");
    for input in [&x, &one] {
        let transposed = ExpressionNode::view(
            input,
            vec![4, 3],
            vec![Axis::Along { dim: 1, start: 0, step: 1 }, Axis::Along { dim: 0, start: 0, step: 1 }],
        );
        assert_eq!(computed(&transposed, 1), [0., 4., 8., 1., 5., 9., 2., 6., 10., 3., 7., 11.]);
        let diagonal = Axis::Along { dim: 0, start: 2, step: -1 };
        let crossed =
            ExpressionNode::view(input, vec![3], vec![diagonal, Axis::Along { dim: 0, start: 0, step: 1 }]);
        assert_eq!(computed(&crossed, 1), [8., 5., 2.]);
        let picked = Axis::Table { dim: 0, at: vec![3, 0, 3].into() };
        let columns = ExpressionNode::view(&transposed, vec![3], vec![picked, Axis::Fixed(1)]);
        assert_eq!(computed(&columns, 1), [7., 4., 7.]);
        assert_eq!(computed(&ExpressionNode::reshape(&transposed, vec![2, 6]), 1)[..4], [0., 4., 8., 1.]);
    }
    let parts =
        vec![(vec![0, 0], Arc::clone(&x)), (vec![1, 1], ExpressionNode::broadcast(&scalar(-1.0), &[1, 2]))];
    let covered = ExpressionNode::assemble(parts, vec![3, 4], DType::F64);
    assert_eq!(computed(&covered, 1)[4..8], [4., -1., -1., 7.]);
}

/// Adds one to each element of a block, and counts its calls.
struct Counted(AtomicUsize);

impl BlockFunction for Counted {
    fn call(
        &self,
        _: &[usize],
        region: &[Range<usize>],
        inputs: Vec<Block>,
    ) -> Result<Block, FunctionFailure> {
        self.0.fetch_add(1, Ordering::Relaxed);
        let shape: Vec<usize> = region.iter().map(Range::len).collect();
        let expression = ExpressionNode::memory(inputs[0].memory.clone(), shape.clone(), DType::F64);
        let sum = ExpressionNode::map("add", &[expression, scalar(1.0)], &shape).expect("a sum");
        Ok(coterie_array::compute(&[sum], settings(1, None))?.remove(0))
    }
}

#[test]
fn functions_get_each_block_once() {
    let counted = Arc::new(Counted(AtomicUsize::new(0)));
    let call = Call {
        function: Arc::clone(&counted) as _,
        name: "counted".into(),
        spans: vec![vec![AxisSpan::Same(0), AxisSpan::Same(1)]],
        cuts: vec![vec![0, 2, 4, 6], vec![0, 10]],
        is_elastic: false,
        borrows: true,
        is_remote: false,
        is_traceable: false,
    };
    let result = ExpressionNode::call(call, vec![array(numbers(60), &[6, 10])], vec![6, 10], DType::F64);
    let expected: Vec<f64> = numbers(60).into_iter().map(|x| x + 1.0).collect();
    assert_eq!(computed(&result, 3), expected);
    assert_eq!(counted.0.swap(0, Ordering::Relaxed), 3);
    // The result is read in two orders, and the function is still called only once for each block.
    let transposed = ExpressionNode::view(
        &result,
        vec![10, 6],
        vec![Axis::Along { dim: 1, start: 0, step: 1 }, Axis::Along { dim: 0, start: 0, step: 1 }],
    );
    let roots = [
        ExpressionNode::fold(Fold::Sum, &result, vec![true, true]),
        ExpressionNode::fold(Fold::Sum, &transposed, vec![true, true]),
    ];
    let roots = roots.map(|root| root.expect("a sum"));
    coterie_array::compute(&roots, settings(2, None)).expect("nothing fails");
    assert_eq!(counted.0.load(Ordering::Relaxed), 3);
}

#[test]
fn an_array_over_the_memory_limit_is_refused_with_both_sizes() {
    let large = ExpressionNode::count(vec![1 << 20]);
    let refused = coterie_array::compute(&[large], settings(1, Some(1 << 20)));
    assert_matches!(refused, Err(ComputeError::OutOfMemory(_)));
    assert_eq!(
        refused.map(drop).expect_err("too large").to_string(),
        "an array of shape [1048576] needs 8.0 MiB, but only 1.0 MiB of the memory limit of 1.0 MiB are left"
    );
}

#[test]
fn reductions_of_transposed_arrays_visit_every_element_once() {
    // A transposed array is read in tiles of 32 × 32, so a side of 33 leaves one column over.
    let (planes, side) = (2, 33);
    let values = numbers(planes * side * side);
    let along = |dim| Axis::Along { dim, start: 0, step: 1 };
    let stored = array(values.clone(), &[planes, side, side]);
    let transposed =
        ExpressionNode::view(&stored, vec![planes, side, side], vec![along(0), along(2), along(1)]);
    let sums = ExpressionNode::fold(Fold::Sum, &transposed, vec![true, false, false]).expect("a sum");
    let expected = (0..side * side).map(|at| {
        let (row, column) = (at / side, at % side);
        values[column * side + row] + values[side * side + column * side + row]
    });
    assert_eq!(computed(&sums, 1), expected.collect::<Vec<_>>());
}
