//! Everything that differs between Linux, macOS and Windows: the size of memory, temporary files that are
//! mapped into it, and the quality of the C library's sine.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::env;
use std::path::PathBuf;

#[cfg(unix)]
use unix as native;
#[cfg(windows)]
use windows as native;

pub use native::container_memory_limit;
pub(super) use native::{
    Mapping, advise_huge_pages, allow_holes, disk_space_free, disk_space_used, free_lazily, page_size,
    punch_hole, reserve, write_all_at,
};

/// Whether the C library's sine and cosine are accurate for all arguments. Those of `MinGW` are wrong for large ones.
pub(super) const HAS_ACCURATE_SINE: bool = !cfg!(all(windows, target_env = "gnu"));

/// Whether NumPy has its loops for AVX-512. It has most of them only on Linux.
#[cfg(target_arch = "x86_64")]
pub(super) const NUMPY_HAS_AVX512_LOOPS: bool = cfg!(target_os = "linux");

/// Returns how many bytes this process may use: the size of the machine's memory, or the limit of its container.
pub fn memory_size() -> usize {
    native::physical_memory().min(container_memory_limit().unwrap_or(usize::MAX))
}

/// Returns the directory for large temporary files.
pub(super) fn spill_directory() -> PathBuf {
    env::var_os("TMPDIR").map_or_else(native::default_spill_directory, PathBuf::from)
}
