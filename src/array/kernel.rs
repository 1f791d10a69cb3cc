//! Inner loops: each applies one operation to the elements of a tile. On x86-64 each loop is compiled for several
//! instruction sets; the version is chosen at run time.

use std::f64::consts::{LN_2, PI};
use std::{mem, slice};

use libm::Libm;

#[cfg(target_arch = "x86_64")]
use super::cpu::{InstructionSet, instruction_set};
use super::dtype::DType::{self, Bool, F32, F64};
use super::math::{self, Division, single};
use super::system::HAS_ACCURATE_SINE;

/// An operand of a loop: an array of elements, or a scalar that is used for all results.
#[derive(Clone, Copy, Debug)]
pub struct Operand {
    /// The first element.
    pub start: *const u8,
    /// Whether there is only one element, which is used for all results.
    pub is_scalar: bool,
}

impl Operand {
    pub(super) fn array(start: *const u8) -> Self {
        Self { start, is_scalar: false }
    }

    pub(super) fn scalar<T>(value: &T) -> Self {
        Self { start: std::ptr::from_ref(value).cast(), is_scalar: true }
    }
}

/// A loop with the arguments `(operands, outputs, count)`. It writes `count` results to each output.
///
/// # Safety
/// Each operand must have `count` elements, or one element if it is a scalar. If all are scalars, `count` must be 1.
/// Each output must have room for `count` elements, and must not overlap any operand or any other output.
pub type Kernel = unsafe fn(&[Operand], &[*mut u8], usize);

/// The arguments of a [`Kernel`]. The methods are unsafe: they rely on the safety contract of [`Kernel`], and
/// `T` must be the type of the elements.
#[derive(Clone, Copy)]
pub(super) struct LoopCall<'a> {
    pub(super) inputs: &'a [Operand],
    pub(super) outputs: &'a [*mut u8],
    pub(super) count: usize,
    /// Whether the loop was compiled for vector instructions and FMA.
    pub(super) is_modern: bool,
}

impl<'a> LoopCall<'a> {
    /// Returns the elements of an operand that is not a scalar.
    #[inline(always)]
    pub(super) unsafe fn elements<T>(self, input: usize) -> &'a [T] {
        // SAFETY: as the caller promises.
        unsafe { slice::from_raw_parts(self.inputs[input].start.cast::<T>(), self.count) }
    }

    /// Returns the first element of an operand.
    #[inline(always)]
    pub(super) unsafe fn first<T: Copy>(self, input: usize) -> T {
        // SAFETY: as the caller promises.
        unsafe { *self.inputs[input].start.cast::<T>() }
    }

    /// Returns an output with one slot per element. A loop may hold only one such slice of each output.
    #[inline(always)]
    pub(super) unsafe fn output<T>(self, output: usize) -> &'a mut [T] {
        // SAFETY: as the caller promises.
        unsafe { slice::from_raw_parts_mut(self.outputs[output].cast::<T>(), self.count) }
    }
}

/// Whether the CPU has 256-bit vectors (AVX2), fused multiply-add (FMA) and BMI2.
#[cfg(target_arch = "x86_64")]
pub(super) fn is_modern() -> bool {
    instruction_set() >= InstructionSet::Avx2
}

pub(super) const CACHE_LINE: usize = 64;

/// Asks the CPU to load some bytes into its second-level cache.
#[inline(always)]
pub(super) fn prefetch(start: *const u8, bytes: usize) {
    for offset in (0..start.addr() % CACHE_LINE + bytes).step_by(CACHE_LINE) {
        prefetch_line(start.wrapping_add(offset));
    }
}

/// Stable Rust can prefetch only on x86-64.
#[inline(always)]
pub(super) fn prefetch_line(address: *const u8) {
    cfg_select! {
        target_arch = "x86_64" => {
            use std::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
            // SAFETY: a prefetch is only a hint, which is ignored for an address that cannot be read.
            unsafe { _mm_prefetch::<_MM_HINT_T1>(address.cast()) }
        }
        _ => {
            let _ = address;
        }
    }
}

/// Creates a closure from its type alone. A closure without captures holds no data. A loop that is generic
/// over the closure's type can therefore create the closure instead of taking it as an argument.
///
/// # Safety
/// `F` is a closure without captures, and so has no size.
#[inline(always)]
pub(super) unsafe fn zero_sized<F: Copy>() -> F {
    const { assert!(mem::size_of::<F>() == 0, "a kernel captures nothing") };
    // SAFETY: `F` is zero-sized, so no bytes are read.
    unsafe { mem::transmute_copy::<(), F>(&()) }
}

compiled_twice!(unary, unary_loop, <A, B>, (F: Fn(A) -> B));
compiled_twice!(binary, binary_loop, <A, B, C>, (F: Fn(A, B) -> C));
compiled_twice!(ternary, ternary_loop, <T>, (F: Fn(T, T, T) -> T));
compiled_thrice!(
    /// Returns a loop for a function with three implementations. It uses `Fast` for a tile if `Fits` accepts all of its
    /// arguments, and otherwise `General`, which must agree with it. A CPU without FMA gets `System`, from the system's
    /// math library.
    checking, checking_loop, <A, B>, (Fits: Fn(A) -> bool, Fast: Fn(A) -> B, General: Fn(A) -> B, System: Fn(A) -> B)
);

compiled_thrice!(
    /// Like `checking`, with the fast implementation divided into two loops. `Finish` gets the argument and the result of
    /// `Begin`. A CPU overlaps more elements if the chain of dependent instructions for each one is short.
    staged, staged_loop, <T>,
    (Fits: Fn(T) -> bool, Begin: Fn(T) -> T, Finish: Fn(T, T) -> T, General: Fn(T) -> T, System: Fn(T) -> T)
);

compiled_thrice!(
    /// Like `checking`, for a function that leaves its rare other arguments to `System`.
    fitting, fitting_loop, <A, B>, (Fits: Fn(A) -> bool, Fast: Fn(A) -> B, System: Fn(A) -> B)
);

compiled_thrice!(
    /// Returns a loop for a function of two arguments. Wherever `Fast` gives nan, `System` computes the result.
    retrying, retrying_loop, <T>, (Fast: Fn(T, T) -> T, System: Fn(T, T) -> T, IsNan: Fn(T) -> bool)
);

compiled_thrice!(
    /// Returns the loop for the sine or the cosine in single precision. `Pick` chooses one of the two.
    single_sine, single_sine_loop, <>, (Pick: Fn((f32, f32)) -> f32, System: Fn(f32) -> f32)
);

compiled_thrice!(
    /// Returns the loop that computes both sine and cosine, which costs little more than computing one.
    sin_cos, sin_cos_loop, <>, ()
);

#[inline(always)]
unsafe fn unary_loop<A: Copy, B: Copy>(call: LoopCall<'_>, f: impl Fn(A) -> B) {
    // SAFETY: as the caller promises.
    let (input, output) = unsafe { (call.elements::<A>(0), call.output::<B>(0)) };
    for (output, input) in output.iter_mut().zip(input) {
        *output = f(*input);
    }
}

#[inline(always)]
unsafe fn binary_loop<A: Copy, B: Copy, C: Copy>(call: LoopCall<'_>, f: impl Fn(A, B) -> C) {
    // SAFETY: as the caller promises; only the first element of a scalar is read.
    unsafe {
        let output = call.output::<C>(0);
        match (call.inputs[0].is_scalar, call.inputs[1].is_scalar) {
            (true, false) => {
                // A scalar is read once before the loop, so that the loop compiles to vector instructions.
                let a = call.first(0);
                for (output, b) in output.iter_mut().zip(call.elements(1)) {
                    *output = f(a, *b);
                }
            }
            (false, true) => {
                let b = call.first(1);
                for (output, a) in output.iter_mut().zip(call.elements(0)) {
                    *output = f(*a, b);
                }
            }
            _ => {
                for ((output, a), b) in output.iter_mut().zip(call.elements(0)).zip(call.elements(1)) {
                    *output = f(*a, *b);
                }
            }
        }
    }
}

#[inline(always)]
unsafe fn ternary_loop<T: Copy>(call: LoopCall<'_>, f: impl Fn(T, T, T) -> T) {
    let steps = [0, 1, 2].map(|operand: usize| usize::from(!call.inputs[operand].is_scalar));
    let [a, b, c] = [0, 1, 2].map(|operand: usize| call.inputs[operand].start.cast::<T>());
    // SAFETY: as the caller promises; only the first element of a scalar is read.
    unsafe {
        let output = call.output::<T>(0);
        let all = |start: *const T| slice::from_raw_parts(start, call.count);
        // The usual combinations of arrays and scalars have their own loops, which keep the scalars in registers. In
        // any other combination, each operand is read with a step of 0 or 1.
        match steps {
            [1, 0, 0] => {
                let b = *b;
                let c = *c;
                for (output, a) in output.iter_mut().zip(all(a)) {
                    *output = f(*a, b, c);
                }
            }
            [1, 0, 1] => {
                let b = *b;
                for ((output, a), c) in output.iter_mut().zip(all(a)).zip(all(c)) {
                    *output = f(*a, b, *c);
                }
            }
            [1, 1, 0] => {
                let c = *c;
                for ((output, a), b) in output.iter_mut().zip(all(a)).zip(all(b)) {
                    *output = f(*a, *b, c);
                }
            }
            [1, 1, 1] => {
                for (((output, a), b), c) in output.iter_mut().zip(all(a)).zip(all(b)).zip(all(c)) {
                    *output = f(*a, *b, *c);
                }
            }
            _ => {
                for (k, output) in output.iter_mut().enumerate() {
                    *output = f(*a.add(k * steps[0]), *b.add(k * steps[1]), *c.add(k * steps[2]));
                }
            }
        }
    }
}

#[inline(always)]
unsafe fn checking_loop<A: Copy, B: Copy>(
    call: LoopCall<'_>,
    fits: impl Fn(A) -> bool,
    fast: impl Fn(A) -> B,
    general: impl Fn(A) -> B,
    system: impl Fn(A) -> B,
) {
    // SAFETY: as the caller promises.
    unsafe {
        if !call.is_modern {
            unary_loop(call, system);
        } else if call.elements::<A>(0).iter().fold(true, |all, x| all & fits(*x)) {
            unary_loop(call, fast);
        } else {
            unary_loop(call, general);
        }
    }
}

#[inline(always)]
unsafe fn staged_loop<T: Copy>(
    call: LoopCall<'_>,
    fits: impl Fn(T) -> bool,
    begin: impl Fn(T) -> T,
    finish: impl Fn(T, T) -> T,
    general: impl Fn(T) -> T,
    system: impl Fn(T) -> T,
) {
    // SAFETY: as the caller promises.
    unsafe {
        let input = call.elements::<T>(0);
        if !call.is_modern {
            return unary_loop(call, system);
        }
        // Unfit arguments seldom come alone, so a few tell whether the fast loops are worth a try.
        let mut unfit = input.iter().take(8).fold(0, |any, x| any | u64::from(!fits(*x)));
        if unfit == 0 {
            for (output, x) in call.output::<T>(0).iter_mut().zip(input) {
                *output = begin(*x);
                // A flag as wide as the elements needs no packing in a vector.
                unfit |= u64::from(!fits(*x));
            }
        }
        if unfit != 0 {
            return unary_loop(call, general);
        }
        for (output, x) in call.output::<T>(0).iter_mut().zip(input) {
            *output = finish(*x, *output);
        }
    }
}

#[inline(always)]
unsafe fn fitting_loop<A: Copy, B: Copy>(
    call: LoopCall<'_>,
    fits: impl Fn(A) -> bool,
    fast: impl Fn(A) -> B,
    system: impl Fn(A) -> B,
) {
    // SAFETY: as the caller promises.
    let (input, output) = unsafe { (call.elements::<A>(0), call.output::<B>(0)) };
    // The first loop has no branch, so it is vectorized.
    let mut unfit = !call.is_modern;
    if call.is_modern {
        for (output, x) in output.iter_mut().zip(input) {
            *output = fast(*x);
            unfit |= !fits(*x);
        }
    }
    if unfit {
        for (output, x) in output.iter_mut().zip(input).filter(|(_, x)| !call.is_modern || !fits(**x)) {
            *output = system(*x);
        }
    }
}

#[inline(always)]
unsafe fn retrying_loop<T: Copy>(
    call: LoopCall<'_>,
    fast: impl Fn(T, T) -> T,
    system: impl Fn(T, T) -> T,
    is_nan: impl Fn(T) -> bool,
) {
    // SAFETY: as the caller promises; only the first element of a scalar is read.
    unsafe {
        if call.is_modern {
            binary_loop(call, fast);
        }
        let is_missing = |result: T| !call.is_modern || is_nan(result);
        let output = call.output::<T>(0);
        if !output.iter().fold(false, |any, result| any | is_missing(*result)) {
            return;
        }
        let element = |input: Operand, at| *input.start.cast::<T>().add(if input.is_scalar { 0 } else { at });
        // A bit for each element avoids a branch for each, which the CPU could not predict.
        for (number, group) in output.chunks_mut(64).enumerate() {
            let flags = group.iter().enumerate().map(|(at, result)| u64::from(is_missing(*result)) << at);
            let mut missing = flags.fold(0, |all, flag| all | flag);
            while missing != 0 {
                let at = number * 64 + missing.trailing_zeros() as usize;
                group[at % 64] = system(element(call.inputs[0], at), element(call.inputs[1], at));
                missing &= missing - 1;
            }
        }
    }
}

#[inline(always)]
unsafe fn single_sine_loop(
    call: LoopCall<'_>,
    pick: impl Fn((f32, f32)) -> f32,
    system: impl Fn(f32) -> f32,
) {
    // SAFETY: as the caller promises.
    let (input, output) = unsafe { (call.elements::<f32>(0), call.output::<f32>(0)) };
    // Large arguments seldom come alone, so the first one tells whether the fast loop is worth a try.
    let mut unfit = !call.is_modern || input.first().is_some_and(|x| !single::fits_sin_cos(*x));
    if !unfit {
        for (output, x) in output.iter_mut().zip(input) {
            *output = pick(single::sin_cos(*x));
            unfit |= !single::fits_sin_cos(*x);
        }
    }
    if unfit {
        // SAFETY: as the caller promises.
        unsafe {
            fitting_loop(
                call,
                |x: f32| math::fits_sin_cos(x.into()),
                #[inline(always)]
                |x| pick(single::sin_cos_of_large(x)),
                system,
            );
        }
    }
}

/// Writes the sine and the cosine of each argument.
#[inline(always)]
unsafe fn sin_cos_loop(call: LoopCall<'_>) {
    let is_modern = call.is_modern;
    // SAFETY: as the caller promises.
    let (input, sine, cosine) = unsafe { (call.elements::<f64>(0), call.output(0), call.output(1)) };
    let mut unfit = !is_modern;
    if is_modern {
        for ((sine, cosine), x) in sine.iter_mut().zip(cosine.iter_mut()).zip(input) {
            (*sine, *cosine) = math::sin_cos(*x);
            unfit |= !math::fits_sin_cos(*x);
        }
    }
    if unfit {
        for ((sine, cosine), x) in sine.iter_mut().zip(cosine.iter_mut()).zip(input) {
            let fits = is_modern && math::fits_sin_cos(*x);
            (*sine, *cosine) = match (fits, HAS_ACCURATE_SINE) {
                (true, _) => math::sin_cos(*x),
                (false, true) => x.sin_cos(),
                (false, false) => libm::sincos(*x),
            };
        }
    }
}

/// Operations that can be fused with another step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fusible {
    Sine,
    Cosine,
    Product,
    Sum,
    Difference,
}

/// Returns the loop for `first(a, b) + c`, or for `first(a, b) - c` if `is_sum` is false. The intermediate
/// result is rounded, as if there were two loops. Returns `None` if there is no such loop.
pub(super) fn with_sum(first: Fusible, is_sum: bool) -> Option<Kernel> {
    Some(match (first, is_sum) {
        (Fusible::Product, true) => ternary(|a: f64, b: f64, c: f64| a * b + c),
        (Fusible::Product, false) => ternary(|a: f64, b: f64, c: f64| a * b - c),
        (Fusible::Sum, true) => ternary(|a: f64, b: f64, c: f64| a + b + c),
        (Fusible::Sum, false) => ternary(|a: f64, b: f64, c: f64| a + b - c),
        (Fusible::Difference, true) => ternary(|a: f64, b: f64, c: f64| a - b + c),
        (Fusible::Difference, false) => ternary(|a: f64, b: f64, c: f64| a - b - c),
        (Fusible::Sine | Fusible::Cosine, _) => return None,
    })
}

/// Whether NumPy's loop for an operation is faster on this CPU than the engine's, and as accurate.
pub fn prefers_numpy(name: &str, operand: DType) -> bool {
    #[cfg(target_arch = "x86_64")]
    if is_modern() {
        return super::system::NUMPY_HAS_AVX512_LOOPS
            && instruction_set() == InstructionSet::Avx512
            && matches!((name, operand), ("log1p" | "log10", _) | ("log", F64) | ("tanh", F32));
    }
    matches!((name, operand), ("tanh" | "log1p" | "log10", _))
}

/// Returns the loop for the operation that NumPy calls `name` on operands of this type, and the type of its
/// results. Returns `None` if the engine has no such loop, and NumPy has to do the work.
pub fn find(name: &str, operand: DType) -> Option<(Kernel, DType)> {
    if let Some(kernel) = predicate(name, operand) {
        return Some((kernel, Bool));
    }
    // These operations have their own names, because the engine cannot tell complex numbers from other opaque elements.
    match (name, operand) {
        ("complex_real", DType::Opaque(8)) => return Some((unary(|z: Complex<f32>| z.0), F32)),
        ("complex_imag", DType::Opaque(8)) => return Some((unary(|z: Complex<f32>| z.1), F32)),
        ("complex_real", DType::Opaque(16)) => return Some((unary(|z: Complex<f64>| z.0), F64)),
        ("complex_imag", DType::Opaque(16)) => return Some((unary(|z: Complex<f64>| z.1), F64)),
        ("complex", F32) => return Some((binary(Complex::<f32>), DType::Opaque(8))),
        ("complex", F64) => return Some((binary(Complex::<f64>), DType::Opaque(16))),
        _ => {}
    }
    if let Some(kernel) = function(name, operand) {
        return Some((kernel, if operand == F32 { F32 } else { F64 }));
    }
    let kernel = match operand {
        Bool => of_bools(name),
        F32 | F64 => of_floats(name, operand),
        _ => of_integers(name, operand),
    };
    Some((kernel?, operand))
}

/// A complex number. It is packed, because opaque elements need not be aligned.
#[derive(Clone, Copy)]
#[repr(C, packed)]
struct Complex<T: Copy>(T, T);

/// Returns the loop for a function of [`math`].
fn function(name: &str, operand: DType) -> Option<Kernel> {
    // Only what is inlined into a loop is compiled for its CPU.
    macro_rules! inlined {
        ($pick:ident, |$x:ident: $T:ty| $($body:expr),+) => { $pick($(#[inline(always)] |$x: $T| $body),+) };
    }
    macro_rules! of_all {
        (|$x:ident: $T:ty| $($body:expr),+) => { fitting(|_| true, $(#[inline(always)] |$x: $T| $body),+) };
    }
    macro_rules! of_two {
        (|$x:ident, $y:ident: $T:ty| $($body:expr),+) => {
            retrying($(#[inline(always)] |$x: $T, $y: $T| $body,)+ <$T>::is_nan)
        };
    }
    macro_rules! in_stages {
        (|$x:ident, $begun:ident| $fits:expr, $begin:expr, $finish:expr, $($other:expr),+) => {
            staged(
                #[inline(always)] |$x: f64| $fits,
                #[inline(always)] |$x: f64| $begin,
                #[inline(always)] |$x: f64, $begun: f64| $finish,
                $(#[inline(always)] |$x: f64| $other),+
            )
        };
    }
    macro_rules! system_sine {
        ($T:ty, $name:ident) => {
            |x: $T| if HAS_ACCURATE_SINE { x.$name() } else { Libm::<$T>::$name(x) }
        };
    }
    macro_rules! of_both_types {
        ($T:ty, $math:ident) => {
            match name {
                "log" => {
                    inlined!(checking, |x: $T| $math::fits_ln(x), $math::ln(x), $math::ln_of_any(x), x.ln())
                }
                "tanh" => of_all!(|x: $T| $math::tanh(x), x.tanh()),
                "logaddexp" => of_two!(|x, y: $T| $math::ln_add_exp(x, y), {
                    // NumPy's formula, which gives NumPy's rounding errors.
                    let larger = if x > y { x } else { y };
                    larger + if x == y { LN_2 as $T } else { (-(x - y).abs()).exp().ln_1p() }
                }),
                "fmod" => of_two!(|x, y: $T| x.fmod(y), x % y),
                "remainder" => of_two!(|x, y: $T| x.divmod(y, x.fmod(y)).1, x.divmod(y, x % y).1),
                "floor_divide" => of_two!(|x, y: $T| x.divmod(y, x.fmod(y)).0, x.divmod(y, x % y).0),
                _ => return None,
            }
        };
    }
    Some(match (name, operand) {
        ("complex_absolute", DType::Opaque(16)) => {
            inlined!(
                fitting,
                |z: Complex<f64>| math::fits_hypot(z.0, z.1),
                math::hypot(z.0, z.1),
                z.0.hypot(z.1)
            )
        }
        ("sin", F32) => single_sine(|both| both.0, system_sine!(f32, sin)),
        ("cos", F32) => single_sine(|both| both.1, system_sine!(f32, cos)),
        ("sin", F64) => {
            inlined!(fitting, |x: f64| math::fits_sin_cos(x), math::sin_cos(x).0, system_sine!(f64, sin)(x))
        }
        ("cos", F64) => {
            inlined!(fitting, |x: f64| math::fits_sin_cos(x), math::sin_cos(x).1, system_sine!(f64, cos)(x))
        }
        ("exp", F32) => {
            inlined!(checking, |x: f32| single::fits_exp(x), single::exp(x), single::exp_of_any(x), x.exp())
        }
        ("exp", F64) => in_stages!(
            |x, r| math::fits_exp(x),
            math::begin_exp(x),
            math::finish_exp(x, r),
            math::exp_of_any(x),
            x.exp()
        ),
        ("log1p", F32) => of_all!(|x: f32| single::ln_1p(x), x.ln_1p()),
        ("log1p", F64) => in_stages!(
            |x, s| math::fits_ln_1p(x),
            math::begin_ln(1.0 + x),
            math::finish_ln_1p(x, s),
            math::ln_1p(x),
            x.ln_1p()
        ),
        ("log10", F32) => of_all!(|x: f32| single::log10(x), x.log10()),
        ("hypot", F32) => binary(single::hypot),
        ("hypot", F64) => {
            of_two!(|x, y: f64| if math::fits_hypot(x, y) { math::hypot(x, y) } else { f64::NAN }, x.hypot(y))
        }
        (_, F32) => of_both_types!(f32, single),
        (_, F64) => of_both_types!(f64, math),
        _ => return None,
    })
}

fn predicate(name: &str, operand: DType) -> Option<Kernel> {
    match name {
        "isnan" => floats!(operand, T, unary(T::is_nan)),
        "isfinite" => floats!(operand, T, unary(T::is_finite)),
        "isinf" => floats!(operand, T, unary(T::is_infinite)),
        "signbit" => floats!(operand, T, unary(T::is_sign_negative)),
        _ => None,
    }
}

/// Booleans are read as bytes: borrowed memory may hold any value, and every value but 0 is true.
fn of_bools(name: &str) -> Option<Kernel> {
    Some(match name {
        "logical_and" | "bitwise_and" | "multiply" | "minimum" => binary(|a: u8, b: u8| (a != 0) & (b != 0)),
        "logical_or" | "bitwise_or" | "add" | "maximum" => binary(|a: u8, b: u8| (a != 0) | (b != 0)),
        "logical_xor" | "bitwise_xor" => binary(|a: u8, b: u8| (a != 0) ^ (b != 0)),
        "logical_not" | "invert" => unary(|a: u8| a == 0),
        _ => return None,
    })
}

fn of_floats(name: &str, operand: DType) -> Option<Kernel> {
    floats!(operand, T, {
        match name {
            "add" => binary(|a: T, b: T| a + b),
            "subtract" => binary(|a: T, b: T| a - b),
            "multiply" => binary(|a: T, b: T| a * b),
            "divide" => binary(|a: T, b: T| a / b),
            // `maximum` and `minimum` propagate nan, and `fmax` and `fmin` ignore it. Rust's `max` always ignores it.
            "maximum" => binary(|a: T, b: T| if a >= b || a.is_nan() { a } else { b }),
            "minimum" => binary(|a: T, b: T| if a <= b || a.is_nan() { a } else { b }),
            "fmax" => binary(|a: T, b: T| if a >= b || b.is_nan() { a } else { b }),
            "fmin" => binary(|a: T, b: T| if a <= b || b.is_nan() { a } else { b }),
            "negative" => unary(|a: T| -a),
            "absolute" | "fabs" => unary(T::abs),
            // NumPy makes a call for each element. It rounds these factors in the same way.
            "degrees" | "rad2deg" => unary(|a: T| a * (180.0 / PI as T)),
            "radians" | "deg2rad" => unary(|a: T| a * (PI as T / 180.0)),
            "square" => unary(|a: T| a * a),
            "reciprocal" => unary(T::recip),
            "sign" => {
                unary(|a: T| if a.is_nan() { a } else { T::from(i8::from(a > 0.0) - i8::from(a < 0.0)) })
            }
            "floor" => unary(T::floor),
            "ceil" => unary(T::ceil),
            "trunc" => unary(T::trunc),
            "rint" => unary(T::round_ties_even),
            "sqrt" => unary(T::sqrt),
            "copysign" => binary(T::copysign),
            _ => return None,
        }
    })
}

/// As in NumPy, results wrap around.
fn of_integers(name: &str, operand: DType) -> Option<Kernel> {
    match name {
        "maximum" | "fmax" => integers!(operand, T, binary(T::max)),
        "minimum" | "fmin" => integers!(operand, T, binary(T::min)),
        // In two's complement, these results do not depend on whether the type has a sign.
        _ => unsigned!(operand.without_sign(), T, {
            match name {
                "add" => binary(T::wrapping_add),
                "subtract" => binary(T::wrapping_sub),
                "multiply" => binary(T::wrapping_mul),
                "negative" => unary(T::wrapping_neg),
                "square" => unary(|a: T| a.wrapping_mul(a)),
                "bitwise_and" => binary(|a: T, b: T| a & b),
                "bitwise_or" => binary(|a: T, b: T| a | b),
                "bitwise_xor" => binary(|a: T, b: T| a ^ b),
                "invert" => unary(|a: T| !a),
                _ => return None,
            }
        }),
    }
}

/// Returns the loop for `where`: the first operand is a mask that selects the second operand where it is
/// true, and the third elsewhere.
pub fn select(dtype: DType) -> Option<Kernel> {
    // Elements are only copied, so their size is all that matters.
    match dtype.size() {
        1 => Some(choose::<u8>()),
        2 => Some(choose::<u16>()),
        4 => Some(choose::<u32>()),
        8 => Some(choose::<u64>()),
        _ => None,
    }
}

compiled_twice!(choose, choose_loop, <T>, ());

#[inline(always)]
unsafe fn choose_loop<T: Copy>(call: LoopCall<'_>) {
    /// Both elements are loaded before the choice, so the loop has no branch and is vectorized.
    #[inline(always)]
    fn fill<T: Copy>(
        output: &mut [T],
        mask: &[u8],
        yes: impl Iterator<Item = T>,
        no: impl Iterator<Item = T>,
    ) {
        for (((output, mask), yes), no) in output.iter_mut().zip(mask).zip(yes).zip(no) {
            *output = std::hint::select_unpredictable(*mask != 0, yes, no);
        }
    }
    let is_scalar = |operand: usize| call.inputs[operand].is_scalar;
    // SAFETY: as the caller promises; for a scalar, only the first element is read.
    unsafe {
        let output = call.output::<T>(0);
        let each = |operand: usize| call.elements::<T>(operand).iter().copied();
        let same = |operand: usize| {
            let element = call.first::<T>(operand);
            (0..call.count).map(move |_| element)
        };
        if is_scalar(0) {
            let chosen = if call.first::<u8>(0) == 0 { 2 } else { 1 };
            return if is_scalar(chosen) {
                output.fill(call.first(chosen));
            } else {
                output.copy_from_slice(call.elements(chosen));
            };
        }
        let mask = call.elements::<u8>(0);
        match (is_scalar(1), is_scalar(2)) {
            (false, false) => fill(output, mask, each(1), each(2)),
            (false, true) => fill(output, mask, each(1), same(2)),
            (true, false) => fill(output, mask, same(1), each(2)),
            (true, true) => fill(output, mask, same(1), same(2)),
        }
    }
}
