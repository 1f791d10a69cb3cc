//! Loops that reduce many short rows side by side, each in one lane of a vector.
//!
//! The operands are a transposed table and its number of columns. `count` is the number of rows, and at least
//! [`ROWS`]. The output gets the result of each row as one word.

use std::hint::select_unpredictable;

use super::kernel::{Kernel, LoopCall, Operand, zero_sized};
use super::lanes::group_starts;

/// The number of rows that are reduced at a time.
pub(super) const ROWS: usize = 16;

compiled_twice!(reduce, reduce_loop, <T, W>, (Read: Fn(T) -> W, Join: Fn(W, W) -> W, Widen: Fn(W) -> f64));
compiled_twice!(index, index_loop, <T>, (Beats: Fn(T, T) -> bool));
compiled_twice!(deviations, deviations_loop, <T>, (Widen: Fn(T) -> f64, Skips: Fn(f64) -> bool));

/// Returns the elements of each column for the group of rows at `start`.
#[inline(always)]
unsafe fn columns<T: Copy>(call: LoopCall<'_>, start: usize) -> impl Iterator<Item = [T; ROWS]> {
    // SAFETY: as the caller promises.
    unsafe {
        let first = call.inputs[0].start.cast::<T>().add(start);
        (0..call.first::<usize>(1))
            .map(move |column| first.add(column * call.count).cast::<[T; ROWS]>().read())
    }
}

/// Writes the results of the group at `start`.
#[inline(always)]
unsafe fn write<W>(call: LoopCall<'_>, start: usize, word: impl Fn(usize) -> W) {
    let results = call.outputs[0].cast::<W>();
    for lane in 0..ROWS {
        // SAFETY: as the caller promises.
        unsafe { results.add(start + lane).write(word(lane)) }
    }
}

#[inline(always)]
unsafe fn reduce_loop<T: Copy, W: Copy>(
    call: LoopCall<'_>,
    read: impl Fn(T) -> W,
    join: impl Fn(W, W) -> W,
    widen: impl Fn(W) -> f64,
) {
    for start in group_starts(call.count, ROWS) {
        // SAFETY: as the caller promises.
        let mut columns = unsafe { columns::<T>(call, start) };
        let Some(first) = columns.next() else { return };
        let mut results = [read(first[0]); ROWS];
        for lane in 1..ROWS {
            results[lane] = read(first[lane]);
        }
        for column in columns {
            for lane in 0..ROWS {
                results[lane] = join(results[lane], read(column[lane]));
            }
        }
        // Without `black_box`, the loop above would use vectors of as few elements as the wider results have.
        let results = std::hint::black_box(results);
        // SAFETY: as the caller promises.
        unsafe { write(call, start, |lane| widen(results[lane])) }
    }
}

#[inline(always)]
unsafe fn index_loop<T: Copy>(call: LoopCall<'_>, beats: impl Fn(T, T) -> bool) {
    for start in group_starts(call.count, ROWS) {
        // SAFETY: as the caller promises.
        let mut columns = unsafe { columns::<T>(call, start) };
        let Some(mut bests) = columns.next() else { return };
        let mut indices = [0_u32; ROWS];
        for (column, at) in columns.zip(1..) {
            for lane in 0..ROWS {
                let is_better = beats(column[lane], bests[lane]);
                bests[lane] = select_unpredictable(is_better, column[lane], bests[lane]);
                indices[lane] = select_unpredictable(is_better, at, indices[lane]);
            }
        }
        let indices = std::hint::black_box(indices);
        // SAFETY: as the caller promises.
        unsafe { write(call, start, |lane| i64::from(indices[lane])) }
    }
}

#[inline(always)]
unsafe fn deviations_loop<T: Copy>(
    call: LoopCall<'_>,
    widen: impl Fn(T) -> f64,
    skips: impl Fn(f64) -> bool,
) {
    let term = |x: f64, value: f64| if skips(x) { 0.0 } else { value };
    for start in group_starts(call.count, ROWS) {
        let mut counts = [0.0; ROWS];
        let mut means = [0.0; ROWS];
        let mut squares = [0.0; ROWS];
        let mut origins = [0.0; ROWS];
        // SAFETY: as the caller promises.
        unsafe {
            let Some(first) = columns::<T>(call, start).next() else { return };
            for lane in 0..ROWS {
                origins[lane] = widen(first[lane]);
            }
            for column in columns::<T>(call, start) {
                for lane in 0..ROWS {
                    let x = widen(column[lane]);
                    origins[lane] = if skips(origins[lane]) { x } else { origins[lane] };
                    counts[lane] += term(x, 1.0);
                    means[lane] += term(x, x - origins[lane]);
                }
            }
            for lane in 0..ROWS {
                means[lane] = origins[lane] + means[lane] / counts[lane];
            }
            for column in columns::<T>(call, start) {
                for lane in 0..ROWS {
                    let x = widen(column[lane]);
                    squares[lane] += term(x, (x - means[lane]) * (x - means[lane]));
                }
            }
            write(call, start, |lane| squares[lane]);
        }
    }
}
