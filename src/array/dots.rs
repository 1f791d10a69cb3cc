//! Sums of products along one axis of a tile, as in a matrix times a vector. The products are never stored.
//!
//! A tile's sums have the precision of its elements, and are written as doubles. The loops use no FMA, so the sums do
//! not depend on the CPU.

use std::hint::black_box;
use std::ops::{Mul, Range};

use super::extremes::Float;
use super::kernel::{CACHE_LINE, Kernel, LoopCall, Operand, prefetch, prefetch_line};
use super::lanes::group_starts;

/// The name of a multiplication whose sums may use these loops, which add in another order than other sums do.
pub(super) const TERM: &str = "term";
/// A row of this length keeps the CPU busy by itself.
const LONG_ROW: usize = 256;
/// The longest rows whose products are added in order. For longer ones, it is faster to store and transpose them.
pub(super) const LONGEST_IN_ORDER: usize = 16;
/// The distance in bytes at which rows are prefetched.
const AHEAD: usize = 4096;

/// The axis of a tile along which products are summed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Summed {
    /// The last axis, which leaves a sum for each row.
    Rows,
    /// Like `Rows`, for short rows of doubles. The sums have the same bits as those of the stored products.
    RowsInOrder,
    /// The axis before it, which leaves a sum for each column.
    Columns,
}

impl Summed {
    /// Returns the axis that suits a reduction of these axes, if any does.
    pub(super) fn of(reduced: &[bool]) -> Option<Self> {
        match reduced {
            [.., true] => Some(Self::Rows),
            [.., true, false] => Some(Self::Columns),
            _ => None,
        }
    }

    pub(super) fn axis(self, ndim: usize) -> usize {
        ndim - if self == Self::Columns { 2 } else { 1 }
    }
}

/// The two factors of a tile, which are floats. The first has all elements, in C order.
#[derive(Clone, Copy)]
pub(super) struct Factors<'a> {
    pub(super) starts: [*const u8; 2],
    /// The size of an element in bytes.
    pub(super) size: usize,
    /// The shape of the tile.
    pub(super) lengths: &'a [usize],
    pub(super) summed: Summed,
    /// The number of elements from one row of the second factor to the next.
    pub(super) row_step: usize,
    /// Whether the second factor has one element for a whole row. Only sums of columns allow this.
    pub(super) is_column: bool,
}

impl Factors<'_> {
    /// # Safety
    /// The elements must exist, and `output` must have a word for each sum and overlap neither factor.
    pub(super) unsafe fn write_sums(self, output: *mut u8) {
        let count = self.lengths.iter().product();
        // SAFETY: as the caller promises.
        unsafe { sums()(&[Operand::scalar(&self)], &[output], count) }
    }
}

compiled_twice!(sums, sums_loop, <>, ());

#[inline(always)]
unsafe fn sums_loop(call: LoopCall<'_>) {
    // SAFETY: as the caller promises.
    unsafe {
        let factors = call.first::<Factors<'_>>(0);
        if factors.size == 4 { sums_of::<f32>(factors, call) } else { sums_of::<f64>(factors, call) }
    }
}

#[inline(always)]
unsafe fn sums_of<T: Float + Mul<Output = T>>(factors: Factors<'_>, call: LoopCall<'_>) {
    let Factors { starts, lengths, summed, row_step, is_column, .. } = factors;
    let length = lengths[lengths.len() - 1];
    let terms = lengths[summed.axis(lengths.len())];
    let table = Rows { starts: starts.map(<*const u8>::cast::<T>), length, row_step };
    // SAFETY: as the caller promises.
    unsafe {
        let sums = LoopCall { count: call.count / terms, ..call }.output::<f64>(0);
        match summed {
            Summed::Rows if length >= LONG_ROW => table.sum_rows::<1, 32>(sums),
            Summed::Rows if sums.len() >= 4 => table.sum_rows::<4, 8>(sums),
            Summed::Rows => table.sum_rows::<1, 8>(sums),
            Summed::RowsInOrder if sums.len() >= 4 => table.sum_rows_in_order::<4>(sums),
            Summed::RowsInOrder => table.sum_rows_in_order::<1>(sums),
            Summed::Columns => {
                for (at, sums) in sums.chunks_exact_mut(length).enumerate() {
                    let table = table.from(at * terms);
                    match length {
                        32.. => table.sum_columns::<32>(terms, is_column, sums),
                        16.. => table.sum_columns::<16>(terms, is_column, sums),
                        8.. => table.sum_columns::<8>(terms, is_column, sums),
                        4.. => table.sum_columns::<4>(terms, is_column, sums),
                        2.. => table.sum_columns::<2>(terms, is_column, sums),
                        _ => table.sum_columns::<1>(terms, is_column, sums),
                    }
                }
            }
        }
    }
}

/// The rows of both factors. The methods are unsafe, because the elements that they read must exist.
#[derive(Clone, Copy)]
struct Rows<T> {
    starts: [*const T; 2],
    length: usize,
    row_step: usize,
}

impl<T: Float + Mul<Output = T>> Rows<T> {
    #[inline(always)]
    fn from(self, row: usize) -> Self {
        let [first, second] = self.starts;
        Self {
            starts: [first.wrapping_add(row * self.length), second.wrapping_add(row * self.row_step)],
            ..self
        }
    }

    /// Adds the products of the first row, from the column `at` on, to `lanes`.
    #[inline(always)]
    unsafe fn add_to<const LANES: usize>(self, lanes: &mut [T; LANES], at: usize, is_column: bool) {
        let [first, second] = self.starts;
        // SAFETY: as the caller promises.
        let (a, b) = unsafe {
            let group = |start: *const T| start.add(at).cast::<[T; LANES]>().read_unaligned();
            (group(first), if is_column { [second.read_unaligned(); LANES] } else { group(second) })
        };
        for lane in 0..LANES {
            lanes[lane] = lanes[lane] + a[lane] * b[lane];
        }
    }

    /// Sums `ROWS` rows side by side. A row's sum depends only on `LANES`.
    #[inline(always)]
    unsafe fn sum_rows<const ROWS: usize, const LANES: usize>(self, sums: &mut [f64]) {
        let zero = T::from(0.0);
        let wide_end = self.length / LANES * LANES;
        let narrow_end = self.length / 4 * 4;
        for start in group_starts(sums.len(), ROWS) {
            let rows = self.from(start);
            let mut wide = [[zero; LANES]; ROWS];
            let mut narrow = [[zero; 4]; ROWS];
            let mut last = [[zero]; ROWS];
            // SAFETY: as the caller promises.
            unsafe {
                rows.add_columns(&mut wide, 0..wide_end);
                // Without `black_box`, the compiler vectorizes across the rows, or not at all.
                for (narrow, wide) in narrow.iter_mut().zip(black_box(&wide)) {
                    for group in wide.as_chunks::<4>().0 {
                        *narrow = [0, 1, 2, 3].map(|lane| narrow[lane] + group[lane]);
                    }
                }
                rows.add_columns(&mut narrow, wide_end..narrow_end);
                rows.add_columns(&mut last, narrow_end..self.length);
            }
            for ((sum, [a, b, c, d]), [rest]) in
                sums[start..][..ROWS].iter_mut().zip(black_box(&narrow)).zip(last)
            {
                *sum = ((*a + *c) + (*b + *d) + rest).into();
            }
        }
    }

    /// Sums `ROWS` rows side by side, each from left to right.
    #[inline(always)]
    unsafe fn sum_rows_in_order<const ROWS: usize>(self, sums: &mut [f64]) {
        for start in group_starts(sums.len(), ROWS) {
            let rows = self.from(start);
            prefetch(rows.starts[0].cast::<u8>().wrapping_add(AHEAD), ROWS * self.length * size_of::<T>());
            let mut totals = [[T::from(-0.0)]; ROWS];
            // SAFETY: as the caller promises.
            unsafe { rows.add_columns(&mut totals, 0..self.length) }
            for (sum, [total]) in sums[start..][..ROWS].iter_mut().zip(totals) {
                *sum = total.into();
            }
        }
    }

    /// Adds the products in `columns`, which are whole groups, to the lanes of each row.
    #[inline(always)]
    unsafe fn add_columns<const ROWS: usize, const LANES: usize>(
        self,
        lanes: &mut [[T; LANES]; ROWS],
        columns: Range<usize>,
    ) {
        let mut held = *lanes;
        for group in 0..columns.len() / LANES {
            for (row, lanes) in held.iter_mut().enumerate() {
                // The CPU does not foresee reads that alternate between short rows, nor far enough along a long one.
                if LANES >= 8 {
                    let read = self.starts[0].wrapping_add((group * ROWS + row) * LANES);
                    for line in 0..size_of::<[T; LANES]>().div_ceil(CACHE_LINE) {
                        prefetch_line(read.cast::<u8>().wrapping_add(AHEAD + line * CACHE_LINE));
                    }
                }
                // SAFETY: as the caller promises.
                unsafe { self.from(row).add_to(lanes, columns.start + group * LANES, false) }
            }
        }
        *lanes = held;
    }

    /// Sums `LANES` columns at a time, which stay in registers.
    #[inline(always)]
    unsafe fn sum_columns<const LANES: usize>(self, rows: usize, is_column: bool, sums: &mut [f64]) {
        // The CPU does not foresee reads that go down columns, so the next tile is prefetched meanwhile.
        let mut ahead = self.from(rows).starts[0];
        for start in group_starts(self.length, LANES) {
            let mut lanes = [T::from(0.0); LANES];
            for row in 0..rows {
                for line in 0..size_of::<[T; LANES]>().div_ceil(CACHE_LINE) {
                    prefetch_line(ahead.cast::<u8>().wrapping_add(line * CACHE_LINE));
                }
                ahead = ahead.wrapping_add(LANES);
                // SAFETY: as the caller promises.
                unsafe { self.from(row).add_to(&mut lanes, start, is_column) }
            }
            for (sum, total) in sums[start..][..LANES].iter_mut().zip(black_box(lanes)) {
                *sum = total.into();
            }
        }
    }
}
