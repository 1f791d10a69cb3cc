//! Transposes tables with vector instructions. Compilers do not find these shuffles.

/// A table whose rows are contiguous, and the place for its columns, each of which becomes contiguous.
#[derive(Clone, Copy)]
#[cfg_attr(not(target_arch = "x86_64"), expect(dead_code, reason = "only x86-64 has a loop"))]
pub(super) struct Transposition {
    pub(super) from: *const u8,
    /// The distance between the rows at `from`, in bytes.
    pub(super) from_step: isize,
    pub(super) to: *mut u8,
    /// The distance between the columns at `to`, in bytes.
    pub(super) to_step: isize,
    pub(super) rows: usize,
    pub(super) columns: usize,
}

impl Transposition {
    /// Copies as many leading rows and columns as suit the CPU's vectors, and returns how many these are. The caller
    /// must copy the others afterward.
    ///
    /// # Safety
    /// The table's elements of `size` bytes can be read and written, and the two places do not overlap.
    pub(super) unsafe fn copy_most(self, size: usize) -> [usize; 2] {
        #[cfg(target_arch = "x86_64")]
        if super::kernel::is_modern() {
            // SAFETY: as the caller promises. The CPU has AVX2.
            unsafe {
                match size {
                    1 => return x86::copy_most::<16>(self),
                    2 => return x86::copy_most::<8>(self),
                    4 => return x86::copy_most::<4>(self),
                    8 => return x86::copy_most::<2>(self),
                    _ => {}
                }
            }
        }
        let _ = (self, size);
        [0, 0]
    }
}

/// `N` is the number of elements in half a vector. A block has `2 * N` rows and `N` columns.
#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::{
        __m256i, _mm256_loadu2_m128i, _mm256_setzero_si256, _mm256_storeu_si256, _mm256_unpackhi_epi8,
        _mm256_unpackhi_epi16, _mm256_unpackhi_epi32, _mm256_unpackhi_epi64, _mm256_unpacklo_epi8,
        _mm256_unpacklo_epi16, _mm256_unpacklo_epi32, _mm256_unpacklo_epi64,
    };

    use super::Transposition;
    use crate::kernel::{CACHE_LINE, prefetch_line};
    use crate::lanes::group_starts;

    #[target_feature(enable = "avx2")]
    pub(super) unsafe fn copy_most<const N: usize>(table: Transposition) -> [usize; 2] {
        let Transposition { from, from_step, to, to_step, mut rows, mut columns } = table;
        let size = 16 / N;
        // A block may be wider than the table if the rows follow each other. It then reads into the next rows.
        if columns < N && columns > 4 && from_step == (columns * size) as isize && rows >= 4 * N {
            rows -= N / columns;
        // Likewise, a block that is too high writes into the next columns, which are written later.
        } else if rows < 2 * N && rows > 4 && to_step == (rows * size) as isize && columns >= 4 * N {
            columns -= 2 * N / rows;
        } else if rows < 2 * N || columns < N {
            return [0, 0];
        }
        let mut offsets = [[0; N]; 2];
        for (at, offset) in offsets.as_flattened_mut().iter_mut().enumerate() {
            *offset = at.min(rows - 1) as isize * from_step;
        }
        let source = |row: usize, column: usize| {
            from.wrapping_offset(row as isize * from_step).wrapping_add(column * size)
        };
        let target = |row: usize, column: usize| {
            to.wrapping_offset(column as isize * to_step).wrapping_add(row * size)
        };
        if from_step.unsigned_abs() <= 2 * CACHE_LINE {
            // Short rows stay in the cache, so the inner loop may take the long way.
            let last = rows.max(2 * N) - 2 * N;
            let width = if N <= 4 { N } else { columns }; // a constant, where no block can be too wide
            for column in group_starts(columns.max(N), N) {
                // SAFETY: the blocks lie in the table, or in the rows and columns that were left out above.
                unsafe {
                    for group in 0..last.div_ceil(2 * N) {
                        let row = group * 2 * N;
                        copy_block(source(row, column), &offsets, target(row, column), to_step, width);
                    }
                    copy_block(source(last, column), &offsets, target(last, column), to_step, width);
                }
            }
            return [rows, columns];
        }
        for row in group_starts(rows.max(2 * N), 2 * N) {
            for column in group_starts(columns, N) {
                // The CPU does not foresee the jump to rows on other pages.
                if (column * size).is_multiple_of(CACHE_LINE) && rows > 2 * N {
                    for offset in offsets.as_flattened() {
                        prefetch_line(source(row + (2 * N).max(8), column).wrapping_offset(*offset));
                    }
                }
                // SAFETY: as above.
                unsafe { copy_block(source(row, column), &offsets, target(row, column), to_step, N) }
            }
        }
        [rows, columns]
    }

    /// Transposes the block whose rows are at `offsets`, and writes at most this many `columns`.
    #[inline(always)]
    unsafe fn copy_block<const N: usize>(
        from: *const u8,
        offsets: &[[isize; N]; 2],
        to: *mut u8,
        to_step: isize,
        columns: usize,
    ) {
        // SAFETY: as the caller promises.
        unsafe {
            let mut block = [_mm256_setzero_si256(); N];
            for (at, vector) in block.iter_mut().enumerate() {
                *vector = _mm256_loadu2_m128i(
                    from.offset(offsets[1][at]).cast(),
                    from.offset(offsets[0][at]).cast(),
                );
            }
            for _ in 0..N.ilog2() {
                block = interleave(block);
            }
            for (at, vector) in block.into_iter().enumerate() {
                if at < columns {
                    _mm256_storeu_si256(to.offset(at as isize * to_step).cast(), vector);
                }
            }
        }
    }

    /// Interleaves the elements of the first half of the rows with those of the second half. This rotates the bits of
    /// an element's index by one, so `log2(N)` rounds exchange its row and column.
    #[target_feature(enable = "avx2")]
    #[inline]
    fn interleave<const N: usize>(rows: [__m256i; N]) -> [__m256i; N] {
        let mut mixed = rows;
        for at in 0..N / 2 {
            let a = rows[at];
            let b = rows[at + N / 2];
            (mixed[2 * at], mixed[2 * at + 1]) = match N {
                16 => (_mm256_unpacklo_epi8(a, b), _mm256_unpackhi_epi8(a, b)),
                8 => (_mm256_unpacklo_epi16(a, b), _mm256_unpackhi_epi16(a, b)),
                4 => (_mm256_unpacklo_epi32(a, b), _mm256_unpackhi_epi32(a, b)),
                _ => (_mm256_unpacklo_epi64(a, b), _mm256_unpackhi_epi64(a, b)),
            };
        }
        mixed
    }
}
