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
use super::strided::transpose;

/// Rows below this length leave vector instructions idle, so loops go along the columns instead.
pub(super) const SHORT: usize = 16;

/// The address of a cell's word in each plane.
pub(super) type Planes = [*mut u8; 4];

/// The methods are unsafe: the elements must exist and have the type that the loops are for, and `planes` must have
/// the cells.
#[derive(Clone, Copy)]
pub(super) struct Table {
    pub(super) start: *const u8,
    /// The size of an element in bytes.
    pub(super) size: usize,
    pub(super) rows: usize,
    pub(super) length: usize,
}

impl Table {
    pub(super) fn is_narrow(self) -> bool {
        self.length < SHORT && self.rows >= 2 * SHORT
    }

    /// Divides the table into parts of about equal size, with at most `most` rows. Each comes with its first row's index.
    fn parts(self, most: usize) -> impl Iterator<Item = (usize, Self)> {
        let count = self.rows.div_ceil(most);
        (0..count).map(move |part| {
            let first = part * self.rows / count;
            let start = self.start.wrapping_add(first * self.length * self.size);
            (first, Self { start, rows: (part + 1) * self.rows / count - first, ..self })
        })
    }

    /// Calls `body` with transposed copies of the parts of a table with short rows.
    unsafe fn with_transposed(self, mut body: impl FnMut(usize, Self)) {
        #[repr(align(64))]
        struct Copy(MaybeUninit<[u64; TILE]>);
        let mut buffer = Copy(MaybeUninit::uninit());
        let start = buffer.0.as_mut_ptr().cast();
        let size = self.size as isize;
        for (first, part) in self.parts(size_of::<Copy>() / (self.length * self.size).max(1)) {
            let Self { rows, length, .. } = part;
            // SAFETY: the buffer has room for the part.
            unsafe {
                transpose(
                    part.start,
                    start,
                    (rows, length as isize * size, size),
                    (length, size, rows as isize * size),
                    self.size,
                );
            };
            body(first, Self { start, size: self.size, rows: length, length: rows });
        }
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
                self.with_transposed(|first, table| {
                    table.reduce_columns(loops, planes.map(|plane| plane.add(first * 8)), indices);
                });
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
                self.with_transposed(|first, table| table.reduce_rows(loops, planes, indices.from(first)));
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
                self.with_transposed(|first, table| {
                    kernel(&[Operand::array(table.start), length], &[output.add(first * 8)], table.length);
                });
            };
        }
        let mut others = MaybeUninit::<[[u64; TILE]; 3]>::uninit();
        let others = others.as_mut_ptr().cast::<[u64; TILE]>();
        let [second, third, fourth] = [0, 1, 2].map(|plane| others.wrapping_add(plane).cast());
        for (first, part) in self.parts(TILE) {
            let planes = [output.wrapping_add(first * 8), second, third, fourth];
            // SAFETY: each plane has a word for each row.
            unsafe {
                loops.clear(planes, part.rows);
                part.reduce_short_rows(loops, planes, Indices::ALL);
                (loops.finish)(&[], &planes, part.rows);
            }
        }
    }

    /// Writes the running sums or products of each row to `output`. The elements have eight bytes.
    pub(super) unsafe fn scan_rows(self, fold: Fold, dtype: DType, output: *mut u8) {
        // SAFETY: as the caller promises.
        unsafe { scanning!(fold, dtype, join, self.scan_with(output, join)) }
    }

    #[inline(never)] // its loop is slower inside that of a program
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
