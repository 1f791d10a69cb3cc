//! Temporary files for arrays and chunks that do not fit into memory. They have no name, and disappear with
//! the process.

#![forbid(unsafe_code)]

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::{env, io};

use super::dtype::DType;
use super::expression::Block;
use super::memory::{Buffer, ElementMemory, with_bytes};
use super::run::{ComputeError, Result};

/// Returns the directory for large temporary files: `/var/tmp` by default, as `/tmp` is often in RAM.
pub(super) fn spill_directory() -> PathBuf {
    env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from)
}

/// Allocates a buffer in a file of its own. The kernel can evict its pages under memory pressure.
pub(super) fn buffer_in_file(bytes: usize) -> io::Result<Buffer> {
    let file = tempfile::tempfile_in(spill_directory())?;
    // `mmap` refuses a length of zero.
    let bytes = bytes.max(64);
    reserve(&file, bytes)?;
    // The mapping keeps the file alive after its descriptor is closed.
    Buffer::map(&file, 0, bytes)
}

/// Reserves disk space for a file. Otherwise a write to its mapping would crash the process on a full disk.
fn reserve(file: &File, bytes: usize) -> io::Result<()> {
    match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes as u64) {
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::INVAL) => {}
        outcome => return Ok(outcome?),
    }
    // The file system does not support `fallocate`, so reserve the space by writing zeros.
    let zeros = vec![0; 1 << 20];
    for offset in (0..bytes).step_by(zeros.len()) {
        file.write_all_at(&zeros[..zeros.len().min(bytes - offset)], offset as u64)?;
    }
    Ok(())
}

/// The file for spilled chunks. It is created on first use.
#[derive(Default)]
pub(super) struct SpillFile {
    file: Mutex<Option<Arc<File>>>,
    end: AtomicU64,
}

impl SpillFile {
    fn file(&self) -> io::Result<Arc<File>> {
        match &mut *self.file.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(file) => Ok(Arc::clone(file)),
            none => Ok(Arc::clone(none.insert(Arc::new(tempfile::tempfile_in(spill_directory())?)))),
        }
    }

    /// Whether the disk's free space exceeds the space that the file occupies.
    pub(super) fn has_plenty(&self) -> bool {
        let Ok(file) = self.file() else { return false };
        let (Ok(disk), Ok(own)) = (rustix::fs::fstatvfs(&file), file.metadata()) else { return false };
        disk.f_bavail.saturating_mul(disk.f_frsize) > own.blocks() * 512
    }

    pub(super) fn write(&self, block: &Block) -> io::Result<SpilledBlock> {
        let file = self.file()?;
        with_bytes(block, |bytes| {
            // A mapping must begin at a page boundary.
            let length = bytes.len().max(1).next_multiple_of(rustix::param::page_size());
            let offset = self.end.fetch_add(length as u64, Ordering::Relaxed);
            let spilled =
                SpilledBlock { file, offset, length, shape: block.shape.clone(), dtype: block.dtype };
            spilled.file.write_all_at(bytes, offset).map(|()| spilled)
        })?
    }
}

/// A block in the spill file.
pub(super) struct SpilledBlock {
    file: Arc<File>,
    offset: u64,
    length: usize,
    shape: Vec<usize>,
    dtype: DType,
}

impl SpilledBlock {
    /// Maps the block into memory, so that reading a thin slice loads only the pages of that slice.
    pub(super) fn map(self: Arc<Self>) -> Result<Block> {
        let failed = |error| ComputeError::no_file("a chunk of an earlier step", self.length, &error);
        let mut buffer = Buffer::map(&self.file, self.offset, self.length).map_err(failed)?;
        buffer.spilled = Some(Arc::clone(&self));
        let memory = ElementMemory::dense(Arc::new(buffer), &self.shape, self.dtype);
        Ok(Block { memory, shape: self.shape.clone(), dtype: self.dtype })
    }
}

#[cfg(target_os = "linux")]
impl Drop for SpilledBlock {
    fn drop(&mut self) {
        use rustix::fs::{FallocateFlags, fallocate};
        // If punching the hole fails, the space is freed when the file is closed.
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let _ = fallocate(&self.file, flags, self.offset, self.length as u64);
    }
}
