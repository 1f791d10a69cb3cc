//! Mathematical functions without branches, so that compilers turn loops over them into vector instructions.
//!
//! Each function is accurate to 2 ULP (units in the last place) for arguments that pass its `fits_*` check. All need a
//! CPU with fused multiply-add. The polynomials of the sine, the cosine and the logarithm come from Sun's fdlibm.

#![forbid(unsafe_code)]

pub(super) mod single;

use std::f64::consts::{FRAC_2_PI, FRAC_PI_2, LOG2_E};

/// If this constant is added to a small `x`, the lowest bits of the sum hold `x` rounded to the nearest integer.
const ROUND: f64 = 6_755_399_441_055_744.0; // 1.5 · 2^52
/// Like [`ROUND`], but the lowest bits become the exponent field of that power of two.
const BIASED: f64 = ROUND + 1023.0;
/// What `FRAC_PI_2` lacks.
const FRAC_PI_2_LOW: f64 = 6.123_233_995_736_766e-17;

/// Whether [`sin_cos`] supports an argument.
#[inline(always)]
#[expect(clippy::neg_cmp_op_on_partial_ord, reason = "nan fits, and this is a single comparison")]
pub(super) fn fits_sin_cos(x: f64) -> bool {
    !(x.abs() > 1e9)
}

/// Returns the sine and the cosine.
#[inline(always)]
pub(super) fn sin_cos(x: f64) -> (f64, f64) {
    // Reduce the argument with π/2 split into three parts (Cody and Waite 1980). With an FMA, the first difference is
    // exact.
    const LOWEST: f64 = -1.497_384_904_859_183_5e-33;
    let shifted = x.mul_add(FRAC_2_PI, ROUND);
    let quarter = shifted.to_bits();
    let q = shifted - ROUND;
    let a = q.mul_add(-FRAC_PI_2, x);
    let p = q * FRAC_PI_2_LOW;
    let r = a - p;
    // `r` is too large by `excess`, because `r` was rounded and omits the third part of π/2. Near a multiple
    // of π, this correction makes up most of the sine. Subtracting `excess`, rather than adding its negation,
    // preserves the sign of sin(-0): -0 - 0 is -0, but -0 + 0 is 0.
    let excess = q.mul_add(LOWEST, q.mul_add(FRAC_PI_2_LOW, -p) - ((a - r) - p));

    // The polynomials are evaluated by Estrin's scheme (1960), which lets a CPU compute pairs of terms in parallel.
    let z = r * r;
    let w = z * z;
    let high = z.mul_add(1.589_690_995_211_55e-10, -2.505_076_025_340_686_4e-8);
    let middle = z.mul_add(2.755_731_370_707_006_8e-6, -1.984_126_982_985_795e-4);
    let low = z.mul_add(8.333_333_333_322_49e-3, -0.166_666_666_666_666_32);
    let sine = r - (z * r).mul_add(-w.mul_add(w.mul_add(high, middle), low), excess);

    let top = w.mul_add(
        -1.135_964_755_778_819_5e-11,
        z.mul_add(2.087_572_321_298_175e-9, -2.755_731_435_139_066_3e-7),
    );
    let middle = z.mul_add(2.480_158_728_947_673e-5, -1.388_888_888_887_411e-3);
    let low = z.mul_add(4.166_666_666_666_66e-2, -0.5);
    let cosine = z.mul_add(w.mul_add(w.mul_add(top, middle), low), 1.0);

    // Adding π/2 to the angle swaps sine and cosine, and adding π negates both. `quarter` counts the
    // multiples of π/2, so its bit 1 is XORed into the sign bit.
    let (first, second) = if quarter & 1 == 0 { (sine, cosine) } else { (cosine, sine) };
    let flipped = |value: f64, quarter: u64| f64::from_bits(value.to_bits() ^ ((quarter & 2) << 62));
    (flipped(first, quarter), flipped(second, quarter.wrapping_add(1)))
}

/// Returns two to the power of an integer between -1022 and 1023.
#[inline(always)]
fn power_of_two(n: f64) -> f64 {
    f64::from_bits((n + ROUND).to_bits().wrapping_add(1023) << 52)
}

/// Returns `(m, n)`, such that e to the power of x is m · 2ⁿ.
#[inline(always)]
fn split_exp(x: f64) -> (f64, f64) {
    let (r, rest, n) = exp_terms(x);
    ((r * r).mul_add(rest, r) + 1.0, n)
}

/// Returns `(r, s, n)`, such that e to the power of x is (1 + r + r² · s) · 2ⁿ.
#[inline(always)]
fn exp_terms(x: f64) -> (f64, f64, f64) {
    let r = begin_exp(x);
    (r, exp_series(r), x.mul_add(LOG2_E, BIASED) - BIASED)
}

/// Returns (eʳ - 1 - r) / r², for r up to ln(2) / 2. The polynomial interpolates at Chebyshev nodes.
#[inline(always)]
fn exp_series(r: f64) -> f64 {
    let s = r * r;
    let q = s * s;
    let first = s.mul_add(
        r.mul_add(8.333_333_333_330_062e-3, 4.166_666_666_662_413e-2),
        r.mul_add(0.166_666_666_666_666_69, 0.500_000_000_000_000_1),
    );
    let second = s.mul_add(
        r.mul_add(2.755_726_845_999_706_4e-6, 2.480_152_129_595_437_6e-5),
        r.mul_add(1.984_126_986_305_361_8e-4, 1.388_888_891_721_371_7e-3),
    );
    q.mul_add(q.mul_add(r.mul_add(2.510_038_549_551_032e-8, 2.762_008_844_540_974_6e-7), second), first)
}

/// Whether [`finish_exp`] supports an argument: the result is not subnormal, and not close to overflowing.
#[inline(always)]
#[expect(clippy::neg_cmp_op_on_partial_ord, reason = "nan fits, and this is a single comparison")]
pub(super) fn fits_exp(x: f64) -> bool {
    !(x.abs() > 708.0)
}

/// Returns what is left of x after subtracting the nearest multiple of ln 2.
#[inline(always)]
pub(super) fn begin_exp(x: f64) -> f64 {
    let n = x.mul_add(LOG2_E, BIASED) - BIASED;
    // ln 2 is split into two parts, so that the remainder keeps its precision for a large n.
    n.mul_add(-1.908_214_929_270_587_7e-10, n.mul_add(-0.693_147_180_369_123_8, x))
}

/// Returns e to the power of x. `r` is the result of [`begin_exp`].
#[inline(always)]
pub(super) fn finish_exp(x: f64, r: f64) -> f64 {
    ((r * r).mul_add(exp_series(r), r) + 1.0) * f64::from_bits(x.mul_add(LOG2_E, BIASED).to_bits() << 52)
}

/// Returns e to the power of x, for every x.
#[inline(always)]
pub(super) fn exp_of_any(x: f64) -> f64 {
    // Beyond these bounds the result is infinite or 0 anyway. nan fails both comparisons, and passes through.
    let x = if x > 710.0 { 710.0 } else { x };
    let x = if x < -746.0 { -746.0 } else { x };
    let (mantissa, n) = split_exp(x);
    // Multiply by 2ⁿ in two steps: the result may be subnormal, and 2ⁿ itself may be too large for a float.
    let half = (0.5 * n + ROUND) - ROUND;
    mantissa * power_of_two(half) * power_of_two(n - half)
}

/// Returns the hyperbolic tangent, for every x.
#[inline(always)]
pub(super) fn tanh(x: f64) -> f64 {
    // Beyond this bound the result rounds to 1.
    let a = x.abs();
    let a = if a > 20.0 { 20.0 } else { a };
    let (mantissa, n) = split_exp(a + a);
    let far = 1.0 - 2.0 / mantissa.mul_add(power_of_two(n), 1.0);
    // Near 0 that difference cancels, so a polynomial takes over: a least-squares fit at Chebyshev nodes.
    let z = a * a;
    let w = z * z;
    let mut series = -1.607_510_052_173_756e-5;
    series = w.mul_add(series, z.mul_add(7.714_940_593_784_619e-5, -2.285_684_029_089_354_7e-4));
    series = w.mul_add(series, z.mul_add(5.863_184_069_196_762e-4, -1.454_959_344_288_653_2e-3));
    series = w.mul_add(series, z.mul_add(3.591_989_232_196_168e-3, -8.863_221_003_407_402e-3));
    series = w.mul_add(series, z.mul_add(2.186_948_757_534_787e-2, -5.396_825_393_117_541e-2));
    series = w.mul_add(series, z.mul_add(0.133_333_333_332_616_6, -0.333_333_333_333_328_5));
    if a < 0.625 { (z * a).mul_add(series, a) } else { far }.copysign(x)
}

/// Whether [`ln`] supports an argument.
#[inline(always)]
pub(super) fn fits_ln(x: f64) -> bool {
    (f64::MIN_POSITIVE..=f64::MAX).contains(&x)
}

/// Returns the natural logarithm.
#[inline(always)]
pub(super) fn ln(x: f64) -> f64 {
    scaled_ln(x, -0.0, -0.0)
}

/// Like [`ln`], for every x.
#[inline(always)]
pub(super) fn ln_of_any(x: f64) -> f64 {
    let (factor, exponent) = if x < f64::MIN_POSITIVE { (power_of_two(53.0), -53.0) } else { (1.0, 0.0) };
    with_special_logarithms(x, scaled_ln(x * factor, exponent, -0.0))
}

/// Returns ln(1 + x), for every x.
#[inline(always)]
pub(super) fn ln_1p(x: f64) -> f64 {
    with_special_logarithms(1.0 + x, finish_ln_1p(x, begin_ln(1.0 + x)))
}

/// Whether [`finish_ln_1p`] supports an argument.
#[inline(always)]
#[expect(clippy::neg_cmp_op_on_partial_ord, reason = "nan fits")]
pub(super) fn fits_ln_1p(x: f64) -> bool {
    !(x <= -1.0) & (x != f64::INFINITY)
}

/// Returns ln(1 + x). `s` is the result of [`begin_ln`] for 1 + x.
#[inline(always)]
pub(super) fn finish_ln_1p(x: f64, s: f64) -> f64 {
    let sum = 1.0 + x;
    // What the sum has rounded away, times the derivative of the logarithm, corrects the result.
    let lost = x - (sum - 1.0);
    finish_ln(sum, s, -0.0, lost / sum).copysign(x)
}

/// Returns ln(eˣ + eʸ), or nan if the result could be inaccurate.
#[inline(always)]
pub(super) fn ln_add_exp(x: f64, y: f64) -> f64 {
    let (larger, smaller) = if x > y { (x, y) } else { (y, x) };
    // The result is larger + ln(1 + eᵈ). Each rounding error on the way is kept, starting with that of d (Knuth's
    // TwoSum), which the exponential magnifies.
    let d = smaller - larger;
    let d_lost = (smaller - (d - (d - smaller))) - (larger + (d - smaller));
    let (r, rest, n) = exp_terms(d);
    let head = 1.0 + r;
    let tail = (r * r).mul_add(rest, r - (head - 1.0));
    let mantissa = head + tail;
    let power = mantissa * power_of_two(n);
    let sum = 1.0 + power;
    let lost =
        mantissa.mul_add(d_lost, tail - (mantissa - head)).mul_add(power_of_two(n), power - (sum - 1.0));
    // The parabola is close enough to 1 / sum.
    let term = scaled_ln(sum, -0.0, lost * power.mul_add(power.mul_add(0.5, -1.0), 1.0));
    let result = larger + term;
    // If the two cancel in part, the error of the term counts for more.
    let result = if (result.abs() >= term) & fits_exp(d) { result } else { f64::NAN };
    if d < -746.0 { larger + 0.0 } else { result }
}

/// Returns `logarithm` if `x` is positive and finite, and otherwise the logarithm of `x`.
#[inline(always)]
fn with_special_logarithms(x: f64, logarithm: f64) -> f64 {
    let result = if x < f64::INFINITY { logarithm } else { x };
    let result = if x < 0.0 { f64::NAN } else { result };
    if x == 0.0 { f64::NEG_INFINITY } else { result }
}

/// Returns `ln(x · 2^exponent) + correction`. An argument of -0 costs nothing, because adding it changes no number.
#[inline(always)]
fn scaled_ln(x: f64, exponent: f64, correction: f64) -> f64 {
    finish_ln(x, begin_ln(x), exponent, correction)
}

/// Returns `(k, f)`, such that x is 2ᵏ (1 + f), with 1 + f between √½ and √2.
#[inline(always)]
fn split_ln(x: f64) -> (f64, f64) {
    const ROOT: u64 = 0x3fe6_a09e_0000_0000; // √½
    const ONE: u64 = 0x3ff0_0000_0000_0000;
    const FRACTION: u64 = (1 << 52) - 1;
    // The addition carries into the exponent if the mantissa is at least √2.
    let bits = x.to_bits().wrapping_add(ONE - ROOT);
    // Convert the exponent to a float by manipulating its bits, because no vector instruction does this conversion
    // before AVX-512.
    let k = f64::from_bits((bits >> 52) | 0x4330_0000_0000_0000) - (4_503_599_627_370_496.0 + 1023.0);
    (k, f64::from_bits((bits & FRACTION) + ROOT) - 1.0)
}

/// Returns the s for which ln(1 + f) = ln(1 + s) - ln(1 - s). That series has only odd powers of s.
#[inline(always)]
pub(super) fn begin_ln(x: f64) -> f64 {
    let (_, f) = split_ln(x);
    f / (2.0 + f)
}

/// Like [`scaled_ln`]. `s` is the result of [`begin_ln`].
#[inline(always)]
fn finish_ln(x: f64, s: f64, exponent: f64, correction: f64) -> f64 {
    let (k, f) = split_ln(x);
    let k = k + exponent;
    let z = s * s;
    let w = z * z;
    let even =
        w * w.mul_add(w.mul_add(0.153_138_376_992_093_73, 0.222_221_984_321_497_84), 0.399_999_999_994_094_2);
    let odd = z * w.mul_add(
        w.mul_add(w.mul_add(0.147_981_986_051_165_86, 0.181_835_721_616_180_5), 0.285_714_287_436_623_9),
        0.666_666_666_666_673_5,
    );
    let half = 0.5 * f * f;
    // The small terms come first, so that the large ones do not round them away.
    k * 1.908_214_929_270_587_7e-10 + correction + s * (half + even + odd) - half
        + f
        + k * 0.693_147_180_369_123_8
}

/// Whether [`hypot`] supports these arguments: the sum of their squares neither underflows nor overflows.
#[inline(always)]
pub(super) fn fits_hypot(x: f64, y: f64) -> bool {
    (1e-290..=f64::MAX).contains(&(x * x + y * y)) | (x == 0.0) & (y == 0.0)
}

/// Returns the length of the vector `(x, y)`.
#[inline(always)]
pub(super) fn hypot(x: f64, y: f64) -> f64 {
    (x * x + y * y).sqrt()
}

/// Division with a remainder. The results equal NumPy's.
pub(super) trait Division: Sized {
    /// Returns `self % divisor`, or nan if the divisor is infinite or the quotient is too large to be exact.
    fn fmod(self, divisor: Self) -> Self;
    /// Returns the quotient, rounded down, and its remainder. `fmod` is `self % divisor`.
    fn divmod(self, divisor: Self, fmod: Self) -> (Self, Self);
}

macro_rules! division {
    ($($T:ty),*) => {$(
        impl Division for $T {
            #[inline(always)]
            fn fmod(self, divisor: Self) -> Self {
                let quotient = (self / divisor).abs().trunc();
                // The FMA is exact. It is negative if the division has rounded up to an integer.
                let rest = quotient.mul_add(-divisor.abs(), self.abs());
                let rest = if rest < 0.0 { rest + divisor.abs() } else { rest };
                if quotient < 2.0 / Self::EPSILON { rest.copysign(self) } else { Self::NAN }
            }

            #[inline(always)]
            fn divmod(self, divisor: Self, fmod: Self) -> (Self, Self) {
                let wraps = (fmod != 0.0) & ((fmod < 0.0) != (divisor < 0.0));
                let near = (self - fmod) / divisor - if wraps { 1.0 } else { 0.0 };
                let quotient = near.floor() + if near - near.floor() > 0.5 { 1.0 } else { 0.0 };
                let ratio = self / divisor;
                let remainder = if wraps { fmod + divisor } else { fmod };
                (if divisor == 0.0 { ratio } else { quotient.copysign(ratio) }, remainder.copysign(divisor))
            }
        }
    )*};
}
division!(f32, f64);
