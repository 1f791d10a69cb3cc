//! The loops that convert elements to another type.
//!
//! C does not define the integer for nan, or for a float out of range, so NumPy's results depend on the CPU. On x86-64
//! they are the least integer. On ARM they are the nearest one, and 0 for nan, as in Rust.

#![expect(clippy::cast_lossless, reason = "one text is compiled for every type")]

use super::dtype::DType::{self, Bool, F32, F64};
use super::kernel::{Kernel, unary};

const IS_X86: bool = cfg!(target_arch = "x86_64");

/// Truncates a float of the type `$A` to a signed integer.
macro_rules! to_signed {
    ($x:expr, $A:ty, $I:ty) => {
        if IS_X86 {
            let least = <$I>::MIN as $A;
            let inside = if $x.abs() < -least { $x } else { least };
            // SAFETY: the number is in range. Unlike `as`, this conversion becomes a vector instruction.
            unsafe { inside.to_int_unchecked::<$I>() }
        } else {
            $x as $I
        }
    };
}

/// Truncates a float to the unsigned integer `$U`. x86-64 converts it to `$I` without the highest bit, so negative
/// numbers wrap around.
macro_rules! to_unsigned {
    ($x:expr, $A:ty, $I:ty, $U:ty) => {
        if IS_X86 {
            const TOP: $U = 1 << (<$U>::BITS - 1);
            let (rest, highest) = if $x >= TOP as $A { ($x - TOP as $A, TOP) } else { ($x, 0) };
            to_signed!(rest, $A, $I) as $U ^ highest
        } else {
            $x as $U
        }
    };
}

/// Half precision, which is opaque to the engine. No other opaque type of this size is ever converted.
pub(super) const HALF: DType = DType::Opaque(2);

/// Returns the loops from the float `$A` to half precision and back. `$I` is the signed integer of the same size.
/// As in NumPy, numbers round to the nearest even, and nan keeps its leading bits.
macro_rules! half_loops {
    ($A:ty, $I:ty) => {{
        const FRACTION: u32 = <$A>::MANTISSA_DIGITS - 1;
        const DROPPED: u32 = FRACTION - 10;
        /// The difference between the biases of the two exponents.
        const REBIAS: $I = (<$A>::MAX_EXP as $I - 16) << FRACTION;
        /// The least subnormal half.
        const UNIT: $A = 1.0 / 16_777_216.0;
        let narrow = unary(|x: $A| {
            // The last place of this number has the value `UNIT`, so adding it rounds.
            const ROUND: $A = UNIT / <$A>::EPSILON;
            let bits = x.abs().to_bits() as $I;
            let subnormal = (x.abs() + ROUND).to_bits().wrapping_sub(ROUND.to_bits()) as $I;
            let normal = (bits - REBIAS + (1 << (DROPPED - 1)) - 1 + (bits >> DROPPED & 1)) >> DROPPED;
            let half = if x.abs() < 1024.0 * UNIT { subnormal } else { normal.min(0x7c00) };
            let half = if x.is_nan() { 0x7c00 | (bits >> DROPPED & 0x3ff).max(1) } else { half };
            u16::to_ne_bytes(half as u16 | (x.to_bits() >> (<$I>::BITS - 16)) as u16 & 0x8000)
        });
        let widen = unary(|half: [u8; 2]| {
            let half = <$I>::from(u16::from_ne_bytes(half));
            let size = half & 0x7fff;
            let normal = (size << DROPPED) + if size < 0x7c00 { REBIAS } else { 2 * REBIAS };
            let bits = if size < 0x400 { (size as i32 as $A * UNIT).to_bits() as $I } else { normal };
            bits | half >> 15 << (<$I>::BITS - 1)
        });
        (narrow, widen)
    }};
}

/// Returns the loop that converts elements from one type to another.
pub(super) fn find(from: DType, to: DType) -> Option<Kernel> {
    // A loop that keeps only the low bits serves both the signed and the unsigned type.
    macro_rules! without_sign {
        ($dtype:expr, $T:ident, $kernel:expr) => {
            floats!($dtype, $T, $kernel).or_else(|| unsigned!($dtype.without_sign(), $T, $kernel))
        };
    }
    match (from, to) {
        // Times are opaque to the engine, but count ticks in 64 bits. Opaque elements need not be aligned.
        (DType::Opaque(8), DType::I64) | (DType::I64, DType::Opaque(8)) => {
            Some(unary(|bytes: [u8; 8]| bytes))
        }
        (F32, HALF) => Some(half_loops!(f32, i32).0),
        (F64, HALF) => Some(half_loops!(f64, i64).0),
        (HALF, F32) => Some(half_loops!(f32, i32).1),
        (HALF, F64) => Some(half_loops!(f64, i64).1),
        (_, Bool) => without_sign!(from, A, unary(|x: A| x != (0 as A))),
        (Bool, _) => without_sign!(to, T, unary(|x: u8| u8::from(x != 0) as T)),
        (F32 | F64, _) => floats!(from, A, {
            match to {
                // The float is converted to 32 bits first. So -5.0 becomes 251 as `U8`.
                DType::I8 | DType::U8 => unary(|x: A| to_signed!(x, A, i32) as u8),
                DType::I16 | DType::U16 => unary(|x: A| to_signed!(x, A, i32) as u16),
                DType::I32 => unary(|x: A| to_signed!(x, A, i32)),
                DType::I64 => unary(|x: A| to_signed!(x, A, i64)),
                DType::U32 => unary(|x: A| to_unsigned!(x, A, i32, u32)),
                DType::U64 => unary(|x: A| to_unsigned!(x, A, i64, u64)),
                _ => floats!(to, T, unary(|x: A| x as T))?,
            }
        }),
        _ => integers!(from, A, without_sign!(to, T, unary(|x: A| x as T))?),
    }
}
