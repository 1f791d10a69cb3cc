//! The memory of arrays: borrowed from its owner, or allocated by the engine.

use std::alloc::{self, Layout};
use std::any::Any;
use std::fs::{self, File, OpenOptions};
use std::ops::{Range, RangeInclusive};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, fmt, io, process, ptr};

use super::dtype::DType;

/// The elements of an array in memory.
#[derive(Clone)]
pub struct ElementMemory {
    /// The first element.
    pub(super) start: *const u8,
    /// For each axis, the distance to the next element in bytes.
    pub(super) strides: Vec<isize>,
    /// The addresses that may be read: those of the elements for which the owner was asked.
    reach: Range<isize>,
    /// Keeps the memory alive.
    owner: Arc<dyn Any + Send + Sync>,
}

// SAFETY: the engine only reads the memory at `start`, and `owner` keeps it alive. If another thread writes
// to borrowed memory meanwhile, the engine reads the old or the new value, as threads that use NumPy do.
unsafe impl Send for ElementMemory {}
// SAFETY: as above.
unsafe impl Sync for ElementMemory {}

impl ElementMemory {
    /// Borrows an array of this shape, with elements of `size` bytes, from the memory's owner.
    ///
    /// # Safety
    /// All of the array's elements stay readable until `owner` is dropped.
    pub unsafe fn borrow(
        start: *const u8,
        strides: Vec<isize>,
        shape: &[usize],
        size: usize,
        owner: Arc<dyn Any + Send + Sync>,
    ) -> Self {
        let reach = reach(start, &strides, shape, size);
        Self { start, strides, reach, owner }
    }

    /// Returns the elements of a buffer, in C order.
    pub(super) fn dense(buffer: Arc<Buffer>, shape: &[usize], dtype: DType) -> Self {
        let (start, strides) = (buffer.start(), strides(shape, dtype.size()));
        let reach = reach(start, &strides, shape, dtype.size());
        Self { start, strides, reach, owner: buffer }
    }

    /// Returns other elements of the same owner.
    pub(super) fn with(&self, start: *const u8, strides: Vec<isize>) -> Self {
        Self { start, strides, reach: self.reach.clone(), owner: Arc::clone(&self.owner) }
    }

    /// Whether both are parts of the same memory.
    pub(super) fn has_owner_of(&self, other: &Self) -> bool {
        self.reach == other.reach
    }

    /// Whether elements of `size` bytes at these distances from the first element lie in this memory.
    pub(super) fn holds(&self, offsets: RangeInclusive<isize>, size: usize) -> bool {
        let start = self.start.addr() as isize;
        start + offsets.start() >= self.reach.start && start + offsets.end() + size as isize <= self.reach.end
    }

    /// Returns the address of the first element, and the strides in bytes.
    pub fn place(&self) -> (*const u8, &[isize]) {
        (self.start, &self.strides)
    }
}

impl fmt::Debug for ElementMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Memory").field("strides", &self.strides).finish_non_exhaustive()
    }
}

/// Returns the addresses from the first byte of an array's elements to the end of the last one.
fn reach(start: *const u8, strides: &[isize], shape: &[usize], size: usize) -> Range<isize> {
    let start = start.addr() as isize;
    let (mut low, mut high) = (start, start + size as isize);
    for (stride, length) in strides.iter().zip(shape) {
        // An array with an empty axis has no element, so nothing may be read.
        let Some(last) = length.checked_sub(1) else { return start..start };
        let far = stride * last as isize;
        // A negative stride reaches below the first element.
        (low, high) = (low + far.min(0), high + far.max(0));
    }
    low..high
}

/// Returns the strides of an array in C order, for elements of `size` bytes.
pub fn strides(shape: &[usize], size: usize) -> Vec<isize> {
    let mut strides = vec![0; shape.len()];
    let mut next = size as isize;
    for (stride, length) in strides.iter_mut().zip(shape).rev() {
        *stride = next;
        next *= (*length).max(1) as isize;
    }
    strides
}

/// Memory that the engine has allocated; at first it is uninitialized.
pub(super) struct Buffer {
    start: NonNull<u8>,
    layout: Layout,
    is_file: bool,
}

// SAFETY: a buffer is plain memory; code that writes to it explains why no other thread does so.
unsafe impl Send for Buffer {}
// SAFETY: as above.
unsafe impl Sync for Buffer {}

/// The size of a huge page. Large buffers ask for huge pages, because the first access to 4 KiB pages takes
/// ten times as long.
const HUGE: usize = 2 << 20;

impl Buffer {
    /// Allocates this many bytes; returns `None` if the system does not have them.
    pub(super) fn new(bytes: usize) -> Option<Self> {
        // A huge page has to begin at a multiple of its size. Other buffers begin at a cache line.
        let align = if bytes >= 2 * HUGE { HUGE } else { 64 };
        // An allocator must not be asked for zero bytes.
        let layout = Layout::from_size_align(bytes.max(64), align).ok()?;
        // SAFETY: the size is not zero.
        let start = NonNull::new(unsafe { alloc::alloc(layout) })?;
        #[cfg(target_os = "linux")]
        if align == HUGE {
            // SAFETY: the range was just allocated. It is advice: an error changes nothing.
            unsafe { libc::madvise(start.as_ptr().cast(), bytes / HUGE * HUGE, libc::MADV_HUGEPAGE) };
        }
        Some(Self { start, layout, is_file: false })
    }

    /// Allocates memory whose elements lie in a file. The system takes its pages whenever it needs them for
    /// something else, so this is not memory that the process holds.
    pub(super) fn in_file(bytes: usize) -> io::Result<Self> {
        // `mmap` refuses a length of zero.
        let layout = Layout::from_size_align(bytes.max(64), 64).map_err(io::Error::other)?;
        let file = nameless_file()?;
        reserve(&file, layout.size())?;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping, at an address that the system chooses. Nobody else can open the file, and all of its
        // space is reserved, so that no access fails.
        let start = unsafe {
            libc::mmap(ptr::null_mut(), layout.size(), access, libc::MAP_SHARED, file.as_raw_fd(), 0)
        };
        match NonNull::new(start.cast::<u8>()) {
            // The mapping keeps the file alive after its descriptor is closed.
            Some(start) if start.as_ptr().cast::<libc::c_void>() != libc::MAP_FAILED => {
                Ok(Self { start, layout, is_file: true })
            }
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Returns the address of the first byte.
    pub(super) fn start(&self) -> *mut u8 {
        self.start.as_ptr()
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // SAFETY: allocated in `new` or mapped in `in_file`, with this layout.
        unsafe {
            if self.is_file {
                libc::munmap(self.start.as_ptr().cast(), self.layout.size());
            } else {
                alloc::dealloc(self.start.as_ptr(), self.layout);
            }
        }
    }
}

/// Returns the folder for large temporary files. In many systems `/tmp` is memory, and `/var/tmp` is not.
pub(super) fn spill_folder() -> PathBuf {
    env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from)
}

/// Creates a file that has no name any more, and so disappears with the process.
fn nameless_file() -> io::Result<File> {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    loop {
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = spill_folder().join(format!("coterie-array-{}-{count}", process::id()));
        // The folder may be shared with other users: `create_new` follows no link that somebody has put
        // there, and only the owner may open the file.
        match OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path) {
            Ok(file) => return fs::remove_file(&path).map(|()| file),
            // A process with the same number was killed between these two steps.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
}

/// Reserves space for a file. Without that, a full disk would end the process when it writes to the mapping.
fn reserve(file: &File, bytes: usize) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    // SAFETY: the file is open, and the call accesses no memory of this process.
    match unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, bytes as libc::off_t) } {
        0 => return Ok(()),
        libc::EOPNOTSUPP | libc::EINVAL => {}
        error => return Err(io::Error::from_raw_os_error(error)),
    }
    // Where space cannot be reserved by a call, writing zeros reserves it.
    let zeros = vec![0; 1 << 20];
    for offset in (0..bytes).step_by(zeros.len()) {
        file.write_all_at(&zeros[..zeros.len().min(bytes - offset)], offset as u64)?;
    }
    Ok(())
}
