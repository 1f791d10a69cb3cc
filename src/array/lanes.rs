//! Reduces a slice in *lanes*: partial results that vector instructions update side by side.

#![forbid(unsafe_code)]

use std::hint::black_box;

use super::kernel::{CACHE_LINE, prefetch_line};

/// The number of lanes. They fill several vectors, because a CPU can start an addition before the last one has finished.
pub(super) const LANES: usize = 32;

/// Widens the elements and reduces them with `join`. There must be at least one.
#[inline(always)]
pub(super) fn reduce<T: Copy, W: Copy>(
    elements: &[T],
    widen: impl Fn(T) -> W,
    join: impl Fn(W, W) -> W,
) -> W {
    let (mut result, rest) = match elements.as_chunks::<LANES>() {
        ([first, groups @ ..], rest) => (reduce_groups(first, groups, &widen, &join), rest),
        _ => (widen(elements[0]), &elements[1..]),
    };
    for element in rest {
        result = join(result, widen(*element));
    }
    result
}

/// Returns where groups of `group` elements start that cover `length` elements. The last two may overlap.
#[inline(always)]
pub(super) fn group_starts(length: usize, group: usize) -> impl Iterator<Item = usize> {
    (0..length.div_ceil(group)).map(move |at| (at * group).min(length - group))
}

/// Prefetches the elements that follow a group at some distance. They then keep arriving while a row is finished.
#[inline(always)]
pub(super) fn read_ahead<T>(group: *const T) {
    const DISTANCE: usize = 2048;
    for line in 0..size_of::<[T; LANES]>() / CACHE_LINE {
        prefetch_line(group.cast::<u8>().wrapping_add(DISTANCE + line * CACHE_LINE));
    }
}

#[inline(always)]
fn reduce_groups<T: Copy, W: Copy>(
    first: &[T; LANES],
    groups: &[[T; LANES]],
    widen: impl Fn(T) -> W,
    join: impl Fn(W, W) -> W,
) -> W {
    read_ahead(first.as_ptr());
    // Initialize the lanes from the first elements, so that `join` needs no identity element.
    let mut lanes = [widen(first[0]); LANES];
    for lane in 1..LANES {
        lanes[lane] = widen(first[lane]);
    }
    for group in groups {
        read_ahead(group.as_ptr());
        for lane in 0..LANES {
            lanes[lane] = join(lanes[lane], widen(group[lane]));
        }
    }
    reduce_lanes(&lanes, join)
}

#[inline(always)]
pub(super) fn reduce_lanes<W: Copy>(lanes: &[W; LANES], join: impl Fn(W, W) -> W) -> W {
    // Without `black_box`, the compiler vectorizes the loops before it with short vectors, or not at all.
    let lanes: [W; 16] = join_halves(lanes, &join);
    let lanes: [W; 8] = black_box(join_halves(&lanes, &join));
    let [a, b, c, d] = join_halves(&lanes, &join);
    join(join(a, c), join(b, d))
}

#[inline(always)]
pub(super) fn join_halves<W: Copy, const HALF: usize>(lanes: &[W], join: impl Fn(W, W) -> W) -> [W; HALF] {
    let mut half = [lanes[0]; HALF];
    for lane in 0..HALF {
        half[lane] = join(lanes[lane], lanes[lane + HALF]);
    }
    half
}
