//! Reductions and running sums of a *table*: consecutive rows of one length within a tile.

use std::mem::MaybeUninit;
use std::slice;

use super::accumulate::Indices;
use super::columns;
use super::dtype::DType;
use super::fold::{Fold, ReductionLoops};
use super::kernel::Operand;
use super::lanes::LANES;
use super::program::TILE;
use super::transpose::transpose;

/// Rows below this length leave vector instructions idle, so loops go along the columns instead.
const SHORT: usize = 16;

/// The address of a cell's word in each plane.
pub(super) type Planes = [*mut u8; 3];

/// The methods are unsafe: the elements must exist and have the type that the loops are for, and `planes` must have
/// the cells. A table has at most [`TILE`] rows, and at most as many elements if its rows are shorter than [`LANES`].
#[derive(Clone, Copy)]
pub(super) struct Table {
    pub(super) start: *const u8,
    /// The size of an element in bytes.
    pub(super) size: usize,
    pub(super) rows: usize,
    pub(super) length: usize,
}

impl Table {
    fn is_narrow(self) -> bool {
        self.length < SHORT && self.rows >= 2 * SHORT
    }

    /// Calls `body` with a transposed copy.
    unsafe fn with_transposed(self, body: impl FnOnce(Self)) {
        #[repr(align(64))]
        struct Copy(MaybeUninit<[u64; TILE]>);
        assert!(self.rows * self.length <= TILE);
        let mut copy = Copy(MaybeUninit::uninit());
        let start = copy.0.as_mut_ptr().cast();
        // SAFETY: the copy has room for a tile of the widest numbers.
        unsafe { transpose(self.start, start, [self.rows, self.length], self.size) };
        body(Self { start, size: self.size, rows: self.length, length: self.rows });
    }

    /// Accumulates each row in its own cell. `indices` are those of the elements in a row.
    pub(super) unsafe fn reduce_rows(self, loops: &ReductionLoops, planes: Planes, indices: Indices) {
        let inputs = [Operand::array(self.start), Operand::scalar(&indices), Operand::scalar(&self.rows)];
        // SAFETY: as the caller promises.
        unsafe { (loops.run)(&inputs, &planes, self.length) }
    }

    /// Like `reduce_rows`, in the order that is fastest.
    pub(super) unsafe fn reduce_short_rows(self, loops: &ReductionLoops, planes: Planes, indices: Indices) {
        // SAFETY: as the caller promises.
        unsafe {
            if self.is_narrow() {
                self.with_transposed(|table| table.reduce_columns(loops, planes, indices));
            } else {
                self.reduce_rows(loops, planes, indices);
            }
        }
    }

    /// Accumulates each column in its own cell, row by row. `indices` are those of the elements in a column.
    pub(super) unsafe fn reduce_columns(self, loops: &ReductionLoops, planes: Planes, indices: Indices) {
        for row in 0..self.rows {
            let indices = indices.from(row);
            let start = self.start.wrapping_add(row * self.length * self.size);
            // SAFETY: as the caller promises.
            unsafe { (loops.rows)(&[Operand::array(start), Operand::scalar(&indices)], &planes, self.length) }
        }
    }

    /// Like `reduce_columns`, in the order that is fastest.
    pub(super) unsafe fn reduce_long_columns(self, loops: &ReductionLoops, planes: Planes, indices: Indices) {
        // SAFETY: as the caller promises.
        unsafe {
            if self.is_narrow() {
                self.with_transposed(|table| table.reduce_rows(loops, planes, indices));
            } else {
                self.reduce_columns(loops, planes, indices);
            }
        }
    }

    /// Writes the result of each row to `output`, as one word.
    pub(super) unsafe fn write_results(self, loops: &ReductionLoops, output: *mut u8) {
        // Rows that are too short for lanes are reduced in the order of their elements, whichever loop is used.
        if let Some(kernel) = loops.columns
            && self.length < LANES
            && self.rows >= columns::ROWS
        {
            let length = Operand::scalar(&self.length);
            // SAFETY: as the caller promises.
            return unsafe {
                self.with_transposed(|table| {
                    kernel(&[Operand::array(table.start), length], &[output], self.rows);
                });
            };
        }
        assert!(self.rows <= TILE);
        let mut second = MaybeUninit::<[u64; TILE]>::uninit();
        let mut third = MaybeUninit::<[u64; TILE]>::uninit();
        let planes = [output, second.as_mut_ptr().cast(), third.as_mut_ptr().cast()];
        // SAFETY: each plane has a word for each row.
        unsafe {
            loops.clear(planes, self.rows);
            self.reduce_short_rows(loops, planes, Indices::ALL);
            (loops.finish)(&[], &planes, self.rows);
        }
    }

    /// Writes the running sums or products of each row to `output`. The elements have eight bytes.
    pub(super) unsafe fn scan_rows(self, fold: Fold, dtype: DType, output: *mut u8) {
        // SAFETY: as the caller promises.
        unsafe { scanning!(fold, dtype, join, self.scan_with(output, join)) }
    }

    unsafe fn scan_with<T: Copy>(self, output: *mut u8, join: impl Fn(T, T) -> T) {
        let count = self.rows * self.length;
        // SAFETY: as the caller promises.
        let (elements, totals) = unsafe {
            (
                slice::from_raw_parts(self.start.cast::<T>(), count),
                slice::from_raw_parts_mut(output.cast::<T>(), count),
            )
        };
        for (row, totals) in elements.chunks_exact(self.length).zip(totals.chunks_exact_mut(self.length)) {
            let mut total = row[0];
            totals[0] = total;
            for (element, output) in row[1..].iter().zip(&mut totals[1..]) {
                total = join(total, *element);
                *output = total;
            }
        }
    }
}
