//! NumPy's inner loops as steps of a program. They use the CPU's widest vectors, and need no interpreter.
//!
//! Such a loop may choose its algorithm by its strides, which would make the last bits depend on the shape of a tile.
//! So a loop that computes floats always gets contiguous arrays.

use std::ffi::c_void;
use std::mem::MaybeUninit;
use std::slice;

use super::dtype::DType;
use super::kernel::{Kernel, Operand};
use super::strided::copy_row;

/// NumPy's `PyUFuncGenericFunction`, with the arguments `(addresses, count, strides, data)`.
pub type UfuncFunction = unsafe extern "C" fn(*mut *mut u8, *const isize, *const isize, *mut c_void);

/// The inner loop of a NumPy ufunc, for one or two operands of one type and a single result.
#[derive(Clone, Copy)]
pub struct Ufunc {
    pub(super) name: &'static str,
    function: UfuncFunction,
    /// The address of the function's last argument.
    data: usize,
    operand: DType,
    pub(super) result: DType,
}

/// The number of elements that are copied at a time, for an operand that cannot be passed in place.
const STAGED: usize = 256;
/// The widest element: a complex number in double precision.
type Widest = [f64; 2];

impl Ufunc {
    /// Wraps an inner loop.
    ///
    /// # Safety
    /// The function must have these types. Any thread may call it with `data`, for as long as the process runs.
    pub unsafe fn new(
        name: &'static str,
        function: UfuncFunction,
        data: *mut c_void,
        operand: DType,
        result: DType,
    ) -> Self {
        assert!(operand.size() <= size_of::<Widest>());
        Self { name, function, data: data.expose_provenance(), operand, result }
    }

    /// # Safety
    /// As for [`Kernel`].
    unsafe fn call(&self, inputs: &[Operand], output: *mut u8, count: usize) {
        let size = self.operand.size();
        // Integers and booleans are exact, and NumPy divides much faster by a scalar.
        let takes_scalars = matches!(self.result.kind(), 'b' | 'i' | 'u');
        let is_staged = |input: &Operand| {
            input.is_scalar && !takes_scalars
                || !input.start.addr().is_multiple_of(size.min(align_of::<Widest>()))
        };
        let piece = if inputs.iter().any(is_staged) { STAGED } else { count.max(1) };
        let mut copies = [MaybeUninit::<[Widest; STAGED]>::uninit(); 2];
        for done in (0..count).step_by(piece) {
            let length = piece.min(count - done);
            // The entry after the operands is the result.
            let mut addresses = [output.wrapping_add(done * self.result.size()); 3];
            let mut strides = [self.result.size() as isize; 3];
            for (at, input) in inputs.iter().enumerate() {
                let stride = if input.is_scalar { 0 } else { size as isize };
                let start = input.start.wrapping_offset(done as isize * stride);
                if !is_staged(input) {
                    addresses[at] = start.cast_mut();
                    strides[at] = stride;
                    continue;
                }
                addresses[at] = copies[at].as_mut_ptr().cast();
                strides[at] = size as isize;
                if done == 0 || !input.is_scalar {
                    // SAFETY: the operand has these elements, and the copy has room for them.
                    unsafe { copy_row(start, addresses[at], (length, stride, strides[at]), size) }
                }
            }
            let data = std::ptr::with_exposed_provenance_mut(self.data);
            // SAFETY: as the caller promises, and as was promised to `new`.
            unsafe { (self.function)(addresses.as_mut_ptr(), &(length as isize), strides.as_ptr(), data) }
        }
    }
}

/// Defines a function that calls the loop of `power`, and rounds the results for the simplest exponents correctly.
/// NumPy does so only if the exponent has the stride 0. Here only its value counts.
macro_rules! power {
    ($name:ident, $T:ty) => {
        unsafe fn $name(ufunc: &Ufunc, inputs: &[Operand], output: *mut u8, count: usize) {
            let is_simple = |y: $T| (y == 2.0) | (y == 1.0) | (y == 0.5) | (y == 0.0) | (y == -1.0);
            let simple_powers = |powers: &mut [$T], bases: &[$T], exponent: $T| {
                let pairs = powers.iter_mut().zip(bases);
                match exponent {
                    2.0 => pairs.for_each(|(power, x)| *power = x * x),
                    1.0 => powers.copy_from_slice(bases),
                    // Unlike their square roots, these powers of -0 and -inf are positive.
                    0.5 => pairs
                        .for_each(|(power, x)| *power = if x.is_infinite() { *x } else { x.sqrt() }.abs()),
                    0.0 => powers.fill(1.0),
                    _ => pairs.for_each(|(power, x)| *power = x.recip()),
                }
            };
            // SAFETY: as the caller promises; a scalar has one element.
            unsafe {
                let [bases, exponents] = [inputs[0], inputs[1]].map(|input| {
                    slice::from_raw_parts(input.start.cast::<$T>(), if input.is_scalar { 1 } else { count })
                });
                let has_simple = exponents.iter().fold(false, |any, y| any | is_simple(*y));
                if has_simple && exponents.len() == 1 && bases.len() == count {
                    return simple_powers(
                        slice::from_raw_parts_mut(output.cast(), count),
                        bases,
                        exponents[0],
                    );
                }
                ufunc.call(inputs, output, count);
                if has_simple {
                    let powers = slice::from_raw_parts_mut(output.cast::<$T>(), count);
                    for ((power, x), y) in
                        powers.iter_mut().zip(bases.iter().cycle()).zip(exponents.iter().cycle())
                    {
                        if is_simple(*y) {
                            simple_powers(slice::from_mut(power), &[*x], *y);
                        }
                    }
                }
            }
        }
    };
}
power!(power_of_singles, f32);
power!(power_of_doubles, f64);

/// The loop of an elementwise operation.
#[derive(Clone, Copy)]
pub enum ElementLoop {
    /// One of the engine's.
    Own(Kernel),
    /// One of NumPy's.
    NumPy(Ufunc),
}

impl ElementLoop {
    /// Writes `count` results to each output.
    ///
    /// # Safety
    /// As for [`Kernel`].
    #[inline]
    pub(super) unsafe fn run(&self, inputs: &[Operand], outputs: &[*mut u8], count: usize) {
        // SAFETY: as the caller promises.
        unsafe {
            match self {
                Self::Own(kernel) => kernel(inputs, outputs, count),
                Self::NumPy(ufunc) => match (ufunc.name, ufunc.operand) {
                    ("power", DType::F32) => power_of_singles(ufunc, inputs, outputs[0], count),
                    ("power", DType::F64) => power_of_doubles(ufunc, inputs, outputs[0], count),
                    _ => ufunc.call(inputs, outputs[0], count),
                },
            }
        }
    }

    /// Whether both loops compute the same. False negatives are possible.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Own(a), Self::Own(b)) => std::ptr::fn_addr_eq(*a, *b),
            (Self::NumPy(a), Self::NumPy(b)) => (a.name, a.operand) == (b.name, b.operand),
            _ => false,
        }
    }
}
