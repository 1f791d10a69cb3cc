//! Transposes a small table, so that loops can go along its columns.

use super::strided::copy_row;

/// Copies the columns of a table in C order to consecutive rows at `to`.
///
/// # Safety
/// `from` has `rows * length` elements of `size` bytes, and `to` has room for them.
pub(super) unsafe fn transpose(from: *const u8, to: *mut u8, [rows, length]: [usize; 2], size: usize) {
    // SAFETY: as the caller promises. The CPU has AVX2 where it is used.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        if rows >= 8 && super::kernel::is_modern() {
            match (size, length) {
                (4, 4..) => return x86::of_singles(from.cast(), to.cast(), rows, length),
                (8, 2..) => return x86::of_doubles(from.cast(), to.cast(), rows, length),
                _ => {}
            }
        }
        let column = (rows, (length * size) as isize, size as isize);
        for at in 0..length {
            copy_row(from.add(at * size), to.add(at * rows * size), column, size);
        }
    }
}

/// Compilers do not find these shuffles. They only move bits, so they serve integers, too.
#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::{
        _mm256_loadu2_m128, _mm256_loadu2_m128d, _mm256_shuffle_ps, _mm256_storeu_pd, _mm256_storeu_ps,
        _mm256_unpackhi_pd, _mm256_unpackhi_ps, _mm256_unpacklo_pd, _mm256_unpacklo_ps,
    };

    use crate::lanes::group_starts;

    #[target_feature(enable = "avx2")]
    pub(super) unsafe fn of_singles(from: *const f32, to: *mut f32, rows: usize, length: usize) {
        for column in group_starts(length, 4) {
            for row in group_starts(rows, 8) {
                // SAFETY: the block of eight rows and four columns lies in the table.
                unsafe {
                    let from = from.add(row * length + column);
                    let load =
                        |at: usize| _mm256_loadu2_m128(from.add((at + 4) * length), from.add(at * length));
                    let [a, b, c, d] = [load(0), load(1), load(2), load(3)];
                    let left = [_mm256_unpacklo_ps(a, b), _mm256_unpacklo_ps(c, d)];
                    let right = [_mm256_unpackhi_ps(a, b), _mm256_unpackhi_ps(c, d)];
                    let to = to.add(column * rows + row);
                    _mm256_storeu_ps(to, _mm256_shuffle_ps::<0x44>(left[0], left[1]));
                    _mm256_storeu_ps(to.add(rows), _mm256_shuffle_ps::<0xee>(left[0], left[1]));
                    _mm256_storeu_ps(to.add(2 * rows), _mm256_shuffle_ps::<0x44>(right[0], right[1]));
                    _mm256_storeu_ps(to.add(3 * rows), _mm256_shuffle_ps::<0xee>(right[0], right[1]));
                }
            }
        }
    }

    #[target_feature(enable = "avx2")]
    pub(super) unsafe fn of_doubles(from: *const f64, to: *mut f64, rows: usize, length: usize) {
        for column in group_starts(length, 2) {
            for row in group_starts(rows, 4) {
                // SAFETY: the block of four rows and two columns lies in the table.
                unsafe {
                    let from = from.add(row * length + column);
                    let even = _mm256_loadu2_m128d(from.add(2 * length), from);
                    let odd = _mm256_loadu2_m128d(from.add(3 * length), from.add(length));
                    let to = to.add(column * rows + row);
                    _mm256_storeu_pd(to, _mm256_unpacklo_pd(even, odd));
                    _mm256_storeu_pd(to.add(rows), _mm256_unpackhi_pd(even, odd));
                }
            }
        }
    }
}
