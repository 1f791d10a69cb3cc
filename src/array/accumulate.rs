//! The loops that accumulate elements in cells, and merge cells. [`super::fold`] chooses them for each reduction.

use std::hint::select_unpredictable;
use std::slice;

use super::kernel::{Kernel, LoopCall, Operand, prefetch, zero_sized};
use super::lanes::{self, LANES};

/// The indices that `argmin` and `argmax` return for consecutive elements.
#[derive(Clone, Copy)]
pub(super) struct Indices {
    pub(super) first: i64,
    pub(super) step: i64,
}

impl Indices {
    /// 0, 1, 2 …
    pub(super) const ALL: Self = Self { first: 0, step: 1 };

    /// Returns the indices from the element `at` on.
    #[inline(always)]
    pub(super) fn from(self, at: usize) -> Self {
        Self { first: self.first + at as i64 * self.step, ..self }
    }
}

compiled_twice!(run, run_loop, <T, W>, (Reduce: Fn(&[T]) -> W, Join: Fn(W, W) -> W));
compiled_twice!(rows, rows_loop, <T, W>, (Widen: Fn(T) -> W, Join: Fn(W, W) -> W));
compiled_twice!(
    run_index, run_index_loop, <T, W>,
    (Widen: Fn(T) -> W, Beats: Fn(W, W) -> bool,
     Extreme: Fn(&[T]) -> T, Position: Fn(&[T], T, bool) -> Option<usize>)
);
compiled_twice!(rows_index, rows_index_loop, <T, W>, (Widen: Fn(T) -> W, Join: Fn(W, W) -> W, Beats: Fn(W, W) -> bool));
compiled_twice!(merge_index, merge_index_loop, <W>, (Join: Fn(W, W) -> W, Same: Fn(W, W) -> bool));
compiled_twice!(run_sum, run_sum_loop, <T>, (Widen: Fn(T) -> f64));
compiled_twice!(finish_sum, finish_sum_loop, <>, ());
compiled_twice!(merge_sum, merge_sum_loop, <>, ());
compiled_twice!(run_deviations, run_deviations_loop, <T>, (Widen: Fn(T) -> f64, Skips: Fn(f64) -> bool));
compiled_twice!(rows_deviations, rows_deviations_loop, <T>, (Widen: Fn(T) -> f64, Skips: Fn(f64) -> bool));
compiled_twice!(merge_deviations, merge_deviations_loop, <>, ());

/// Sums are computed in blocks of this many elements. Each block is summed without error compensation, and
/// its sum is added to a compensated total. This keeps the rounding errors of long sums small.
pub(super) const BLOCK: usize = 32 * LANES;

/// Returns the runs of a call of a `run` loop, and a call whose outputs have a cell for each.
#[inline(always)]
unsafe fn runs<'a, T: 'a>(call: LoopCall<'a>) -> (impl Iterator<Item = &'a [T]>, LoopCall<'a>) {
    // SAFETY: as the caller promises.
    unsafe {
        let count = call.first::<usize>(2);
        let start = call.inputs[0].start.cast::<T>();
        let run = move |at| slice::from_raw_parts(start.add(at * call.count), call.count);
        ((0..count).map(run), LoopCall { count, ..call })
    }
}

pub(super) unsafe fn take_plane<const PLANE: usize>(_: &[Operand], planes: &[*mut u8], count: usize) {
    // SAFETY: as the caller promises.
    unsafe { planes[0].copy_from_nonoverlapping(planes[PLANE], count * 8) }
}

#[inline(always)]
unsafe fn run_loop<T: Copy, W: Copy>(
    call: LoopCall<'_>,
    reduce: impl Fn(&[T]) -> W,
    join: impl Fn(W, W) -> W,
) {
    // SAFETY: as the caller promises.
    unsafe {
        let (runs, cells) = runs::<T>(call);
        for (run, cell) in runs.zip(cells.output(0)) {
            *cell = join(*cell, reduce(run));
        }
    }
}

#[inline(always)]
unsafe fn rows_loop<T: Copy, W: Copy>(call: LoopCall<'_>, widen: impl Fn(T) -> W, join: impl Fn(W, W) -> W) {
    // SAFETY: as the caller promises.
    let (elements, cells) = unsafe { (call.elements::<T>(0), call.output::<W>(0)) };
    for (cell, element) in cells.iter_mut().zip(elements) {
        *cell = join(*cell, widen(*element));
    }
}

#[inline(always)]
unsafe fn run_index_loop<T: Copy, W: Copy>(
    call: LoopCall<'_>,
    widen: impl Fn(T) -> W,
    beats: impl Fn(W, W) -> bool,
    extreme: impl Fn(&[T]) -> T,
    position: impl Fn(&[T], T, bool) -> Option<usize>,
) {
    // SAFETY: as the caller promises.
    unsafe {
        let (runs, cells) = runs::<T>(call);
        let indices = call.first::<Indices>(1);
        for ((run, best), index) in runs.zip(cells.output::<W>(0)).zip(cells.output::<i64>(1)) {
            // Search for the index only if the minimum or maximum can replace the cell's value. The smaller index wins a tie.
            let extreme = extreme(run);
            let value = widen(extreme);
            let is_better = beats(value, *best);
            if !is_better && (beats(*best, value) || *index < indices.first) {
                continue;
            }
            let at = indices.from(position(run, extreme, call.is_modern).unwrap_or(0)).first;
            *index = if is_better { at } else { at.min(*index) };
            *best = value;
        }
    }
}

#[inline(always)]
unsafe fn rows_index_loop<T: Copy, W: Copy>(
    call: LoopCall<'_>,
    widen: impl Fn(T) -> W,
    join: impl Fn(W, W) -> W,
    beats: impl Fn(W, W) -> bool,
) {
    // SAFETY: as the caller promises.
    let (elements, at, bests, indices) = unsafe {
        (call.elements::<T>(0), call.first::<Indices>(1).first, call.output::<W>(0), call.output::<i64>(1))
    };
    const GROUP: usize = 64;
    for start in (0..call.count).step_by(GROUP) {
        let end = call.count.min(start + GROUP);
        let elements = &elements[start..end];
        let bests = &mut bests[start..end];
        let indices = &mut indices[start..end];
        // Prefetch explicitly, because the loop has too many instructions for the CPU to issue its loads far enough
        // ahead.
        prefetch(elements.as_ptr().wrapping_add(4 * GROUP).cast(), GROUP * size_of::<T>());
        for k in 0..end - start {
            let value = widen(elements[k]);
            let before = bests[k];
            let index = &mut indices[k];
            // Use two `if` expressions with one comparison each. A single `if` with a combined condition
            // takes three times as long.
            let unless_better = if beats(before, value) { *index } else { at.min(*index) };
            *index = if beats(value, before) { at } else { unless_better };
            bests[k] = join(before, value);
        }
    }
}

#[inline(always)]
unsafe fn merge_index_loop<W: Copy>(
    call: LoopCall<'_>,
    join: impl Fn(W, W) -> W,
    same: impl Fn(W, W) -> bool,
) {
    // SAFETY: as the caller promises.
    let (value, at, bests, indices) = unsafe {
        (call.elements::<W>(0), call.elements::<i64>(1), call.output::<W>(0), call.output::<i64>(1))
    };
    for (((best, index), &value), at) in bests.iter_mut().zip(indices).zip(value).zip(at) {
        if same(join(*best, value), value) && (!same(*best, value) || at < index) {
            *best = value;
            *index = *at;
        }
    }
}

/// Returns the rounded sum and its rounding error (Knuth's two-sum).
#[inline(always)]
fn two_sum(a: f64, b: f64) -> (f64, f64) {
    let sum = a + b;
    let part = sum - a;
    (sum, (a - (sum - part)) + (b - part))
}

#[inline(always)]
unsafe fn run_sum_loop<T: Copy>(call: LoopCall<'_>, widen: impl Fn(T) -> f64 + Copy) {
    // SAFETY: as the caller promises.
    unsafe {
        let (runs, cells) = runs::<T>(call);
        for ((run, high), low) in runs.zip(cells.output::<f64>(0)).zip(cells.output::<f64>(1)) {
            for block in run.chunks(BLOCK) {
                let (next, error) = two_sum(*high, total(block, widen));
                *high = next;
                *low += error;
            }
        }
    }
}

#[inline(always)]
unsafe fn finish_sum_loop(call: LoopCall<'_>) {
    // SAFETY: as the caller promises.
    let [highs, lows] = [0, 1].map(|plane| unsafe { call.output::<f64>(plane) });
    for (high, low) in highs.iter_mut().zip(lows) {
        // Skip the error term `low` if it is 0, because adding 0 would lose the sign of −0. Also skip it for an
        // infinite sum, whose error term is nan.
        *high += if (*low == 0.0) | !high.is_finite() { -0.0 } else { *low };
    }
}

#[inline(always)]
unsafe fn merge_sum_loop(call: LoopCall<'_>) {
    // SAFETY: as the caller promises.
    let (from, [highs, lows]) = unsafe {
        ([0, 1].map(|plane| call.elements::<f64>(plane)), [0, 1].map(|plane| call.output::<f64>(plane)))
    };
    for cell_number in 0..call.count {
        let (high, error) = two_sum(highs[cell_number], from[0][cell_number]);
        (highs[cell_number], lows[cell_number]) = (high, lows[cell_number] + from[1][cell_number] + error);
    }
}

/// Combines two groups, each given by its count, its mean and the sum of squared deviations from the mean
/// (Chan, Golub and Le Veque 1979).
///
/// A cell measures its mean from an *origin*, its first element, which it keeps in the fourth plane. Otherwise the
/// rounding error of a large mean would enter each difference.
#[inline(always)]
fn combine_moments(a: [f64; 3], b: [f64; 3]) -> [f64; 3] {
    let count = a[0] + b[0];
    if count == 0.0 {
        return a;
    }
    let difference = b[1] - a[1];
    let share = b[0] / count;
    // The factors are multiplied in this order so that nothing overflows when one of the groups is empty.
    [count, a[1] + difference * share, a[2] + b[2] + difference * (a[0] * share) * difference]
}

#[inline(always)]
unsafe fn run_deviations_loop<T: Copy>(
    call: LoopCall<'_>,
    widen: impl Fn(T) -> f64,
    skips: impl Fn(f64) -> bool,
) {
    // SAFETY: as the caller promises.
    let (runs, cells) = unsafe { runs::<T>(call) };
    // SAFETY: as the caller promises.
    let [counts, means, squares, origins] = [0, 1, 2, 3].map(|plane| unsafe { cells.output::<f64>(plane) });
    let term = |x: T, value: f64| if skips(widen(x)) { 0.0 } else { value };
    for (at, run) in runs.enumerate() {
        for block in run.chunks(BLOCK) {
            let count = if skips(f64::NAN) { total(block, |x| term(x, 1.0)) } else { block.len() as f64 };
            if count == 0.0 {
                continue;
            }
            if counts[at] == 0.0 {
                origins[at] = block.iter().map(|x| widen(*x)).find(|x| !skips(*x)).unwrap_or(0.0);
            }
            let origin = origins[at];
            // Read the block twice (it stays in the cache): first for its mean, and then for the squared deviations from
            // that mean. This avoids the cancellation in a difference of two large sums.
            let mean = total(block, |x| term(x, widen(x) - origin)) / count;
            let center = origin + mean;
            let deviations = total(block, |x| term(x, (widen(x) - center) * (widen(x) - center)));
            [counts[at], means[at], squares[at]] =
                combine_moments([counts[at], means[at], squares[at]], [count, mean, deviations]);
        }
    }
}

/// Returns the sum of `term` over all elements.
#[inline(always)]
fn total<T: Copy>(elements: &[T], term: impl Fn(T) -> f64) -> f64 {
    lanes::reduce(elements, term, |a, b| a + b)
}

#[inline(always)]
unsafe fn rows_deviations_loop<T: Copy>(
    call: LoopCall<'_>,
    widen: impl Fn(T) -> f64,
    skips: impl Fn(f64) -> bool,
) {
    // SAFETY: as the caller promises.
    let (elements, [counts, means, squares, origins]) =
        unsafe { (call.elements::<T>(0), [0, 1, 2, 3].map(|plane| call.output::<f64>(plane))) };
    // Update the count, the mean and the squared deviations with each element (Welford 1962).
    let cells = counts.iter_mut().zip(means).zip(squares).zip(origins);
    for ((((count, mean), squares), origin), element) in cells.zip(elements) {
        *origin = select_unpredictable(*count == 0.0, widen(*element), *origin);
        // A skipped element is replaced by the mean and gets the weight 0, so that the loop needs no branch.
        let is_skipped = skips(widen(*element));
        let x = if is_skipped { *mean } else { widen(*element) - *origin };
        *count += if is_skipped { 0.0 } else { 1.0 };
        let difference = x - *mean;
        *mean += difference / if skips(f64::NAN) { count.max(1.0) } else { *count };
        *squares += difference * (x - *mean);
    }
}

#[inline(always)]
unsafe fn merge_deviations_loop(call: LoopCall<'_>) {
    // SAFETY: as the caller promises.
    let from = [0, 1, 2, 3].map(|plane| unsafe { call.elements::<f64>(plane) });
    // SAFETY: as the caller promises.
    let [counts, means, squares, origins] = [0, 1, 2, 3].map(|plane| unsafe { call.output::<f64>(plane) });
    for at in 0..call.count {
        origins[at] = if counts[at] == 0.0 { from[3][at] } else { origins[at] };
        // An empty cell has no origin.
        let mean = if from[0][at] == 0.0 { 0.0 } else { from[3][at] - origins[at] + from[1][at] };
        [counts[at], means[at], squares[at]] =
            combine_moments([counts[at], means[at], squares[at]], [from[0][at], mean, from[2][at]]);
    }
}
