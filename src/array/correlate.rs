//! Weighted sums of sliding windows.

use super::lanes::{LANES, group_starts};

/// Sets each `sums[i]` to the bytes of the sum of `weights[k] * elements[i + offsets[k]]`. The terms are added in order and without
/// FMA, so a sum depends neither on its position nor on the CPU.
///
/// # Panics
/// If an index lies beyond the elements.
pub fn correlate(elements: &[f64], weights: &[f64], offsets: &[usize], sums: &mut [[u8; 8]]) {
    if sums.len() < LANES {
        return in_groups::<1>(elements, weights, offsets, sums);
    }
    #[cfg(target_arch = "x86_64")]
    if super::kernel::is_modern() {
        #[target_feature(enable = "avx2")]
        fn modern(elements: &[f64], weights: &[f64], offsets: &[usize], sums: &mut [[u8; 8]]) {
            in_groups::<LANES>(elements, weights, offsets, sums);
        }
        // SAFETY: the CPU has these instructions.
        return unsafe { modern(elements, weights, offsets, sums) };
    }
    in_groups::<LANES>(elements, weights, offsets, sums);
}

/// Computes `GROUP` sums at a time, which stay in registers.
#[inline(always)]
fn in_groups<const GROUP: usize>(elements: &[f64], weights: &[f64], offsets: &[usize], sums: &mut [[u8; 8]]) {
    for start in group_starts(sums.len(), GROUP) {
        let mut group = [0.0_f64; GROUP];
        for (weight, offset) in weights.iter().zip(offsets) {
            let terms = &elements[start + offset..][..GROUP];
            for lane in 0..GROUP {
                group[lane] += weight * terms[lane];
            }
        }
        for (bytes, sum) in sums[start..][..GROUP].iter_mut().zip(group) {
            *bytes = sum.to_ne_bytes();
        }
    }
}
