//! Finds the minimum or maximum of a slice of floats, and its position, at the elements' own width.

use std::hint::{black_box, select_unpredictable};
use std::ops::Add;

use super::lanes::{LANES, group_starts, join_halves, read_ahead, reduce_lanes};

pub(super) trait Float: Copy + PartialOrd + Add<Output = Self> + From<f32> + Into<f64> {
    /// Returns a bit for each element, which is set if it equals `wanted`. Compilers do not find these instructions.
    ///
    /// # Safety
    /// The CPU must have AVX2.
    #[cfg(target_arch = "x86_64")]
    unsafe fn matches(group: &[Self; LANES], wanted: Self) -> u32;
}

macro_rules! float {
    ($T:ty, $width:literal, $load:ident, $repeat:ident, $compare:ident, $bits:ident) => {
        impl Float for $T {
            #[cfg(target_arch = "x86_64")]
            #[target_feature(enable = "avx2")]
            #[inline]
            unsafe fn matches(group: &[Self; LANES], wanted: Self) -> u32 {
                use std::arch::x86_64::{_CMP_EQ_OQ, $bits, $compare, $load, $repeat};
                let mut bits = 0;
                for (at, part) in group.as_chunks::<$width>().0.iter().enumerate() {
                    // SAFETY: the part fills a vector.
                    let vector = unsafe { $load(part.as_ptr()) };
                    bits |= ($bits($compare::<_CMP_EQ_OQ>(vector, $repeat(wanted))) as u32) << (at * $width);
                }
                bits
            }
        }
    };
}
float!(f32, 8, _mm256_loadu_ps, _mm256_set1_ps, _mm256_cmp_ps, _mm256_movemask_ps);
float!(f64, 4, _mm256_loadu_pd, _mm256_set1_pd, _mm256_cmp_pd, _mm256_movemask_pd);

/// Returns the first nan, or else the element that no other one `beats`. `limit` beats no element.
#[inline(always)]
pub(super) fn with_nan<T: Float>(elements: &[T], limit: f32, beats: impl Fn(T, T) -> bool) -> T {
    let (extreme, may_have_nan) = scan::<T, true>(elements, limit.into(), beats);
    if may_have_nan && let Some(at) = first_nan(elements) { elements[at] } else { extreme }
}

/// Like [`with_nan`], but the result is nan only if all elements are.
#[inline(always)]
pub(super) fn without_nan<T: Float>(elements: &[T], limit: f32, beats: impl Fn(T, T) -> bool) -> T {
    let (extreme, _) = scan::<T, false>(elements, limit.into(), beats);
    if extreme == limit.into() && !any(elements, |x| x == extreme) { elements[0] } else { extreme }
}

/// Returns the best element that is not nan, or else `limit`. With `SEEKS_NAN`, also tells whether there may be a nan.
#[inline(always)]
fn scan<T: Float, const SEEKS_NAN: bool>(
    elements: &[T],
    limit: T,
    beats: impl Fn(T, T) -> bool,
) -> (T, bool) {
    // In this form, each choice is a single instruction. A sum is the cheapest way to notice nan.
    let join = |best, x| if beats(x, best) { x } else { best };
    if elements.len() < LANES {
        return (elements.iter().copied().fold(limit, join), true);
    }
    let mut bests = [limit; LANES];
    let mut sums = [T::from(0.0); LANES / 4];
    // An element may count twice, so a whole group takes the remainder.
    for start in group_starts(elements.len(), LANES) {
        let group = group_at(elements, start);
        read_ahead(group.as_ptr());
        for lane in 0..LANES {
            bests[lane] = join(bests[lane], group[lane]);
        }
        let half: [T; LANES / 2] = join_halves(group, T::add);
        for lane in 0..LANES / 4 {
            sums[lane] = sums[lane] + (half[lane] + half[lane + LANES / 4]);
        }
    }
    (reduce_lanes(&bests, join), SEEKS_NAN && any(&black_box(sums), is_nan))
}

#[inline(always)]
fn group_at<T>(elements: &[T], start: usize) -> &[T; LANES] {
    &elements[start..start + LANES].as_chunks().0[0]
}

/// Unlike `Iterator::any`, this has no early exit, and so is vectorized.
#[inline(always)]
fn any<T: Copy>(elements: &[T], test: impl Fn(T) -> bool) -> bool {
    let mut has_passed = false;
    for element in elements {
        has_passed |= test(*element);
    }
    has_passed
}

/// Like [`any`], with an early exit after each block.
#[inline(always)]
pub(super) fn contains<T: Copy>(elements: &[T], test: impl Fn(T) -> bool + Copy) -> bool {
    let (blocks, rest) = elements.as_chunks::<{ 4 * LANES }>();
    for block in blocks {
        if any(block, test) {
            return true;
        }
    }
    any(rest, test)
}

#[inline(never)]
fn first_nan<T: Float>(elements: &[T]) -> Option<usize> {
    position_in_groups(elements, is_nan)
}

/// Like `Iterator::position`, with vector instructions for the groups that have no match.
#[inline(always)]
pub(super) fn position_in_groups<T: Copy>(elements: &[T], test: impl Fn(T) -> bool + Copy) -> Option<usize> {
    let mut start = 0;
    while start + LANES < elements.len() && !any(group_at(elements, start), test) {
        start += LANES;
    }
    elements[start..].iter().position(|x| test(*x)).map(|at| start + at)
}

/// Returns the index of the first element that is `wanted`, which may be nan.
///
/// # Safety
/// `is_modern` must be that of the calling loop.
#[inline(always)]
pub(super) unsafe fn position<T: Float>(elements: &[T], wanted: T, is_modern: bool) -> Option<usize> {
    if is_nan(wanted) {
        return first_nan(elements);
    }
    if is_modern && elements.len() >= LANES {
        #[cfg(target_arch = "x86_64")]
        for start in group_starts(elements.len(), LANES) {
            // This row is in the cache already, so keep the memory busy with the next.
            read_ahead(elements.as_ptr_range().end.wrapping_add(start / 2));
            // SAFETY: as the caller promises.
            let bits = unsafe { T::matches(group_at(elements, start), wanted) };
            if bits != 0 {
                return Some(start + bits.trailing_zeros() as usize);
            }
        }
    }
    position_in_groups(elements, |x| x == wanted)
}

/// Returns the minimum or maximum of integers.
#[inline(always)]
pub(super) fn integer_extreme<T: Copy>(elements: &[T], read: impl Fn(T) -> T, join: impl Fn(T, T) -> T) -> T {
    let mut result = read(elements[0]);
    for element in elements {
        result = join(result, read(*element));
    }
    result
}

#[inline(always)]
#[expect(clippy::eq_op, reason = "only nan differs from itself")]
pub(super) fn is_nan<T: Copy + PartialEq>(x: T) -> bool {
    x != x
}

#[inline(always)]
pub(super) fn is_same<T: Copy + PartialEq>(a: T, b: T) -> bool {
    a == b || is_nan(a) && is_nan(b)
}

/// nan propagates, as in NumPy. Rust's `min` and `max` would skip it.
#[inline(always)]
pub(super) fn minimum<T: Float>(a: T, b: T) -> T {
    select_unpredictable(b < a, b, a) + nan_or_nothing(b)
}

#[inline(always)]
pub(super) fn maximum<T: Float>(a: T, b: T) -> T {
    select_unpredictable(b > a, b, a) + nan_or_nothing(b)
}

/// Adding this is faster than a second choice, which compilers turn into a masked store.
#[inline(always)]
fn nan_or_nothing<T: Float>(x: T) -> T {
    select_unpredictable(is_nan(x), x, T::from(-0.0))
}

/// Whether `argmin` prefers `x` to an earlier element. The first nan beats all numbers.
#[inline(always)]
#[expect(clippy::neg_cmp_op_on_partial_ord, reason = "it is true for nan")]
pub(super) fn is_new_minimum<T: Copy + PartialOrd>(x: T, earlier: T) -> bool {
    !(x >= earlier) & !is_nan(earlier)
}

#[inline(always)]
#[expect(clippy::neg_cmp_op_on_partial_ord, reason = "it is true for nan")]
pub(super) fn is_new_maximum<T: Copy + PartialOrd>(x: T, earlier: T) -> bool {
    !(x <= earlier) & !is_nan(earlier)
}

#[inline(always)]
pub(super) fn least_number<T: Copy + PartialOrd>(a: T, b: T) -> T {
    select_unpredictable(is_nan(a), b, select_unpredictable(b < a, b, a))
}

#[inline(always)]
pub(super) fn greatest_number<T: Copy + PartialOrd>(a: T, b: T) -> T {
    select_unpredictable(is_nan(a), b, select_unpredictable(b > a, b, a))
}
