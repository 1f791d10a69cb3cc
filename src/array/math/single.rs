//! The functions of [`super`] in single precision, which fits twice as many elements into a vector.
//!
//! The polynomials are least-squares fits of the relative error at Chebyshev nodes.

use std::f32::consts::{FRAC_2_PI, FRAC_PI_2, LN_2, LOG2_E, LOG10_2, LOG10_E};
use std::hint::select_unpredictable;

/// If this constant is added to a small `x`, the lowest bits of the sum hold `x` rounded to the nearest integer.
const ROUND: f32 = 12_582_912.0; // 1.5 · 2^23
/// What `LN_2` lacks.
const LN_2_LOW: f32 = -1.904_654_2e-9;

/// Evaluates a polynomial. The constant term comes first.
#[inline(always)]
fn polynomial<const N: usize>(x: f32, coefficients: [f32; N]) -> f32 {
    let mut sum = coefficients[N - 1];
    for power in (0..N - 1).rev() {
        sum = sum.mul_add(x, coefficients[power]);
    }
    sum
}

/// Whether [`sin_cos`] supports an argument.
#[inline(always)]
#[expect(clippy::neg_cmp_op_on_partial_ord, reason = "nan fits, and this is a single comparison")]
pub(crate) fn fits_sin_cos(x: f32) -> bool {
    !(x.abs() > 131_072.0)
}

/// Returns the sine and the cosine.
#[inline(always)]
pub(crate) fn sin_cos(x: f32) -> (f32, f32) {
    sin_cos_of_reduced(x, reduce_angle(x))
}

/// Like [`sin_cos`], for all arguments that double precision supports.
#[inline(always)]
pub(crate) fn sin_cos_of_large(x: f32) -> (f32, f32) {
    let angle = f64::from(x.abs());
    let shifted = angle.mul_add(std::f64::consts::FRAC_2_PI, super::ROUND);
    let q = shifted - super::ROUND;
    let r = q.mul_add(-super::FRAC_PI_2_LOW, q.mul_add(-std::f64::consts::FRAC_PI_2, angle));
    // A small argument must give the same result whatever its neighbors are.
    let small = reduce_angle(x);
    let r = select_unpredictable(fits_sin_cos(x), small.0, r as f32);
    sin_cos_of_reduced(x, (r, select_unpredictable(fits_sin_cos(x), small.1, shifted.to_bits() as u32)))
}

/// Returns `(r, q)`, such that |x| is r + q · π/2. Only the lowest bits of `q` count.
#[inline(always)]
fn reduce_angle(x: f32) -> (f32, u32) {
    // Without its sign, which the reduction would lose for -0.
    let angle = x.abs();
    let shifted = angle.mul_add(FRAC_2_PI, ROUND);
    let q = shifted - ROUND;
    (q.mul_add(1.715_124_5e-15, q.mul_add(4.371_139e-8, q.mul_add(-FRAC_PI_2, angle))), shifted.to_bits())
}

#[inline(always)]
fn sin_cos_of_reduced(x: f32, (r, quarter): (f32, u32)) -> (f32, f32) {
    let z = r * r;
    let sine = (z * r).mul_add(polynomial(z, [-0.166_666_54, 0.008_332_109, -0.000_195_083_7]), r);
    let cosine = polynomial(z, [1.0, -0.5, 0.041_666_646, -0.001_388_730_1, 2.443_066_5e-5]);
    let (first, second) = if quarter & 1 == 0 { (sine, cosine) } else { (cosine, sine) };
    let flipped = |value: f32, sign: u32| f32::from_bits(value.to_bits() ^ (sign & (1 << 31)));
    (flipped(first, (quarter << 30) ^ x.to_bits()), flipped(second, quarter.wrapping_add(1) << 30))
}

/// Returns two to the power of an integer between -126 and 127.
#[inline(always)]
fn power_of_two(n: i32) -> f32 {
    f32::from_bits((n.wrapping_add(127) as u32) << 23)
}

/// Returns `(m, n)`, such that e to the power of x is m · 2ⁿ.
#[inline(always)]
fn split_exp(x: f32) -> (f32, i32) {
    let shifted = x.mul_add(LOG2_E, ROUND);
    let n = shifted - ROUND;
    let r = n.mul_add(-LN_2_LOW, n.mul_add(-LN_2, x));
    let series = [1.0, 1.0, 0.499_999_88, 0.166_665_18, 0.041_669_652, 0.008_368_951, 0.001_374_504_1];
    (polynomial(r, series), shifted.to_bits().wrapping_sub(ROUND.to_bits()) as i32)
}

/// Whether [`exp`] supports an argument: the result is not subnormal, and not close to overflowing.
#[inline(always)]
pub(crate) fn fits_exp(x: f32) -> bool {
    x.abs() <= 87.0
}

/// Returns e to the power of x.
#[inline(always)]
pub(crate) fn exp(x: f32) -> f32 {
    let (mantissa, n) = split_exp(x);
    mantissa * power_of_two(n)
}

/// Like [`exp`], for every x.
#[inline(always)]
pub(crate) fn exp_of_any(x: f32) -> f32 {
    // A product that underflows is slow on many CPUs, and a masked softmax is full of -inf.
    let is_zero = x < -104.0;
    let x = if is_zero { 0.0 } else { x };
    let (mantissa, n) = split_exp(if x > 89.0 { 89.0 } else { x });
    let half = n >> 1;
    let scaled = if is_zero { 0.0 } else { mantissa * power_of_two(half) };
    scaled * power_of_two(n - half)
}

/// Returns the hyperbolic tangent, for every x.
#[inline(always)]
pub(crate) fn tanh(x: f32) -> f32 {
    let a = x.abs();
    let a = if a > 10.0 { 10.0 } else { a };
    let z = a * a;
    let series = [-0.333_332_8, 0.133_314_19, -0.053_738_285, 0.020_635_376, -0.005_701_541];
    let near = (z * a).mul_add(polynomial(z, series), a);
    let (mantissa, n) = split_exp(a + a);
    let far = 1.0 - 2.0 / mantissa.mul_add(power_of_two(n), 1.0);
    if a < 0.625 { near } else { far }.copysign(x)
}

/// Whether [`ln`] supports an argument.
#[inline(always)]
pub(crate) fn fits_ln(x: f32) -> bool {
    (f32::MIN_POSITIVE..=f32::MAX).contains(&x)
}

/// Returns the natural logarithm.
#[inline(always)]
pub(crate) fn ln(x: f32) -> f32 {
    natural(split_ln(x), -0.0)
}

/// Like [`ln`], for every x.
#[inline(always)]
pub(crate) fn ln_of_any(x: f32) -> f32 {
    with_special_logarithms(x, natural(split_ln_of_any(x), -0.0))
}

/// Returns the decimal logarithm, for every x.
#[inline(always)]
pub(crate) fn log10(x: f32) -> f32 {
    let [k, f, series] = split_ln_of_any(x);
    // These terms make up for the rounding of `LOG10_2` and `LOG10_E`.
    let low = f.mul_add(-1.010_305_2e-8, k * -1.432_098_9e-8);
    let small = (f * f * series).mul_add(LOG10_E, low);
    with_special_logarithms(x, k.mul_add(LOG10_2, f.mul_add(LOG10_E, small)))
}

/// Returns ln(1 + x), for every x.
#[inline(always)]
pub(crate) fn ln_1p(x: f32) -> f32 {
    let sum = 1.0 + x;
    let lost = x - (sum - 1.0);
    with_special_logarithms(sum, natural(split_ln(sum), lost / sum).copysign(x))
}

/// Returns ln(eˣ + eʸ), or nan if the result could be inaccurate.
#[inline(always)]
pub(crate) fn ln_add_exp(x: f32, y: f32) -> f32 {
    // The result is larger + ln(1 + eᵈ). Double precision leaves digits to spare when the two cancel.
    let larger = f64::from(if x > y { x } else { y });
    let d = -(f64::from(x) - f64::from(y)).abs();
    let d = if d < -110.0 { -110.0 } else { d };
    let n = d.mul_add(std::f64::consts::LOG2_E, super::ROUND) - super::ROUND;
    let r = n.mul_add(-std::f64::consts::LN_2, d);
    // eʳ is (even + odd) / (even - odd), a Padé approximant, so one division serves it and the logarithm.
    let q = r * r;
    let (even, odd) = (q.mul_add(q + 180.0, 1680.0), r * q.mul_add(20.0, 840.0));
    let numerator = (even + odd) * super::power_of_two(n);
    // ln(1 + eᵈ) is 2 artanh(s), where s is at most 1/3.
    let s = numerator / (even - odd).mul_add(2.0, numerator);
    let (z, w) = (s * s, s * s * (s * s));
    let pair = |odd: f64| z.mul_add(2.0 / (odd + 2.0), 2.0 / odd);
    let high = w.mul_add(w.mul_add(pair(17.0), pair(13.0)), pair(9.0));
    let result = s.mul_add((w * w).mul_add(high, w.mul_add(pair(5.0), pair(1.0))), larger);
    if result.abs() > 1e-3 * s { result as f32 } else { f32::NAN }
}

/// Returns `logarithm` if `x` is positive and finite, and otherwise the logarithm of `x`.
#[inline(always)]
fn with_special_logarithms(x: f32, logarithm: f32) -> f32 {
    let result = if x < f32::INFINITY { logarithm } else { x };
    let result = if x < 0.0 { f32::NAN } else { result };
    if x == 0.0 { f32::NEG_INFINITY } else { result }
}

/// Returns the natural logarithm from its parts, plus `correction`.
#[inline(always)]
fn natural([k, f, series]: [f32; 3], correction: f32) -> f32 {
    k.mul_add(LN_2, (f * f).mul_add(series, k.mul_add(LN_2_LOW, correction)) + f)
}

/// Like [`split_ln`], also for a subnormal x.
#[inline(always)]
fn split_ln_of_any(x: f32) -> [f32; 3] {
    let (factor, exponent) = if x < f32::MIN_POSITIVE { (power_of_two(24), 24.0) } else { (1.0, 0.0) };
    let [k, f, series] = split_ln(x * factor);
    [k - exponent, f, series]
}

/// Returns `[k, f, s]`, such that ln x is k · ln 2 + f + f² · s.
#[inline(always)]
fn split_ln(x: f32) -> [f32; 3] {
    const ROOT: u32 = 0x3f35_04f3; // √½
    const FRACTION: u32 = (1 << 23) - 1;
    // x is 2ᵏ (1 + f), with 1 + f between √½ and √2.
    let bits = x.to_bits().wrapping_sub(ROOT);
    let k = (bits as i32 >> 23) as f32;
    let f = f32::from_bits((bits & FRACTION) + ROOT) - 1.0;
    let z = f * f;
    let even = polynomial(z, [0.333_333_25, 0.200_020_13, 0.141_808_11, 0.129_115_52]);
    let odd = polynomial(z, [-0.250_016, -0.166_087_69, -0.132_442_09, -0.076_281_734]);
    [k, f, polynomial(f, [-0.499_999_88, even, odd])]
}

/// Returns the length of the vector `(x, y)`, for all arguments.
#[inline(always)]
pub(crate) fn hypot(x: f32, y: f32) -> f32 {
    let length = super::hypot(x.into(), y.into()) as f32;
    // An infinite side decides the result, even beside nan.
    if x.is_infinite() | y.is_infinite() { f32::INFINITY } else { length }
}
