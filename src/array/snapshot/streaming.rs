//! Non-temporal stores, for large copies.

use std::ptr;

/// Copies bytes past the CPU's cache, which saves reading the old contents of the target.
///
/// # Safety
/// As for [`ptr::copy_nonoverlapping`], and `to` is a multiple of 16.
pub(super) unsafe fn stream(from: *const u8, to: *mut u8, bytes: usize) {
    let streamed = if cfg!(target_arch = "x86_64") { bytes / 64 * 64 } else { 0 };
    #[cfg(target_arch = "x86_64")]
    // SAFETY: as the caller promises. The fence orders these stores before any later access.
    unsafe {
        use std::arch::x86_64::{_mm_loadu_si128, _mm_sfence, _mm_stream_si128};
        const AHEAD: usize = 2048;
        for line in (0..streamed).step_by(64) {
            crate::kernel::prefetch_line(from.wrapping_add(line + AHEAD));
            for at in [0, 16, 32, 48].map(|at| line + at) {
                _mm_stream_si128(to.add(at).cast(), _mm_loadu_si128(from.add(at).cast()));
            }
        }
        _mm_sfence();
    }
    // SAFETY: as the caller promises.
    unsafe { ptr::copy_nonoverlapping(from.add(streamed), to.add(streamed), bytes - streamed) }
}
