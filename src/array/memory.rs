//! The memory of arrays: borrowed from its owner, or allocated by the engine.

use std::alloc::{self, Layout};
use std::any::Any;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::ptr::NonNull;
use std::sync::Arc;

use smallvec::SmallVec;

use super::boxes::{Bounds, common, count, lengths, offset, whole};
use super::dtype::DType;
use super::error::{ComputeError, Result};
use super::strided::copy;
use super::system::{self, Mapping};

/// The elements of an array in memory.
#[derive(Clone, Debug)]
pub struct ElementMemory {
    /// The first element.
    pub(super) start: *const u8,
    /// For each axis, the distance to the next element in bytes.
    pub(super) strides: Vec<isize>,
    /// The range of addresses that may be read. A view inherits this range from the array that it was made from.
    pub(super) reach: Range<isize>,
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
        let start = buffer.start();
        let strides = strides(shape, dtype.size());
        let reach = reach(start, &strides, shape, dtype.size());
        Self { start, strides, reach, owner: buffer }
    }

    /// Wraps 64-bit words as an array of this shape, in C order.
    pub(super) fn of_words(words: Vec<u64>, shape: &[usize]) -> Self {
        assert_eq!(words.len(), shape.iter().product::<usize>());
        let start = words.as_ptr().cast();
        let strides = strides(shape, 8);
        Self { start, reach: reach(start, &strides, shape, 8), strides, owner: Arc::new(words) }
    }

    /// Returns another view of the same memory.
    pub(super) fn with(&self, start: *const u8, strides: Vec<isize>) -> Self {
        Self { start, strides, reach: self.reach.clone(), owner: Arc::clone(&self.owner) }
    }

    /// Whether elements of `size` bytes at these distances from the first element lie in this memory.
    pub(super) fn holds(&self, offsets: RangeInclusive<isize>, size: usize) -> bool {
        let start = self.start.addr() as isize;
        start + offsets.start() >= self.reach.start && start + offsets.end() + size as isize <= self.reach.end
    }

    /// Returns the address of the first element, and the strides in bytes.
    pub fn layout(&self) -> (*const u8, &[isize]) {
        (self.start, &self.strides)
    }
}

/// A block of elements that a function receives or returns.
#[derive(Clone, Debug)]
pub struct Block {
    /// The elements.
    pub memory: ElementMemory,
    /// The length along each axis.
    pub shape: Vec<usize>,
    /// The elements' type.
    pub dtype: DType,
}

/// Returns the smallest address range that contains all of an array's elements.
fn reach(start: *const u8, strides: &[isize], shape: &[usize], size: usize) -> Range<isize> {
    let start = start.addr() as isize;
    let mut low = start;
    let mut high = start + size as isize;
    for (stride, length) in strides.iter().zip(shape) {
        // An array with an empty axis has no element, so nothing may be read.
        let Some(last) = length.checked_sub(1) else { return start..start };
        let far = stride * last as isize;
        // A negative stride reaches below the first element.
        low += far.min(0);
        high += far.max(0);
    }
    low..high
}

/// Returns the strides of an array in C order, for elements of `size` bytes.
pub fn strides(shape: &[usize], size: usize) -> Vec<isize> {
    dense_steps(shape, size).into_vec()
}

/// Like [`strides`], usually without an allocation.
pub(super) fn dense_steps(shape: &[usize], size: usize) -> SmallVec<isize, 6> {
    let mut strides: SmallVec<_, _> = smallvec::from_elem(0, shape.len());
    let mut next = size as isize;
    for (stride, length) in strides.iter_mut().zip(shape).rev() {
        *stride = next;
        next *= (*length).max(1) as isize;
    }
    strides
}

/// Memory that the engine has allocated; at first it is uninitialized.
pub(super) struct Buffer {
    start: *mut u8,
    bytes: usize,
    storage: Storage,
}

/// Where a buffer lies.
enum Storage {
    Heap {
        base: *mut u8,
        layout: Layout,
    },
    /// The owner keeps the mapped part of the file from being freed, so it is dropped last.
    File {
        _mapping: Mapping,
        _owner: Option<Arc<dyn Any + Send + Sync>>,
    },
}

// SAFETY: a buffer is plain memory. Every write to it has a comment on why no other thread writes there.
unsafe impl Send for Buffer {}
// SAFETY: as above.
unsafe impl Sync for Buffer {}

/// The size of a huge page. Large buffers request huge pages, because faulting in the same memory in 4 KiB
/// pages takes ten times as long.
pub(super) const HUGE: usize = 2 << 20;

impl Buffer {
    /// Allocates this many bytes; returns `None` if the system does not have them.
    pub(super) fn new(bytes: usize) -> Option<Self> {
        // A huge page has to begin at a multiple of its size. Other buffers begin at a cache line.
        // The padding must not take a buffer over the size up to which glibc reuses freed memory.
        const REUSED: usize = 32 << 20;
        let align = if bytes >= 2 * HUGE && !(REUSED - HUGE..REUSED).contains(&bytes) { HUGE } else { 64 };
        // Align the buffer manually. glibc's aligned allocation leaves small fragments that prevent the reuse of freed
        // blocks, so memory use would grow with the number of blocks.
        let layout = Layout::from_size_align(bytes.checked_add(align)?, 8).ok()?;
        // SAFETY: the size is not zero.
        let base = NonNull::new(unsafe { alloc::alloc(layout) })?.as_ptr();
        let start = base.wrapping_add(base.addr().wrapping_neg() % align);
        if bytes >= 2 * HUGE {
            let skipped = start.addr().wrapping_neg() % HUGE;
            // SAFETY: the range was just allocated.
            unsafe { system::advise_huge_pages(start.add(skipped), (bytes - skipped) / HUGE * HUGE) };
        }
        Some(Self { start, bytes, storage: Storage::Heap { base, layout } })
    }

    /// Wraps a mapping of this many bytes. `owner` is dropped after the mapping.
    pub(super) fn mapped(mapping: Mapping, bytes: usize, owner: Option<Arc<dyn Any + Send + Sync>>) -> Self {
        Self { start: mapping.start(), bytes, storage: Storage::File { _mapping: mapping, _owner: owner } }
    }

    /// Returns the address of the first byte.
    pub(super) fn start(&self) -> *mut u8 {
        self.start
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Lets the system take back the pages until they are written again. Returns whether it supports that.
    pub(super) fn discard(&mut self) -> bool {
        let skipped = self.start.addr().wrapping_neg() % HUGE;
        let bytes = self.bytes.saturating_sub(skipped) / HUGE * HUGE;
        // SAFETY: the range lies in the buffer, whose contents count as uninitialized from now on.
        bytes > 0 && unsafe { system::free_lazily(self.start.add(skipped), bytes) }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Storage::Heap { base, layout } = self.storage {
            // SAFETY: `new` has allocated this memory.
            unsafe { alloc::dealloc(base, layout) };
        }
    }
}

/// Allocates a block for `region`. Also returns the block's buffer, which the caller must fill.
pub(super) fn new_block(region: &Bounds, dtype: DType) -> Result<(Block, Arc<Buffer>)> {
    let shape = lengths(region);
    let bytes = count(region) * dtype.size();
    let buffer = Arc::new(Buffer::new(bytes).ok_or_else(|| ComputeError::no_memory(bytes, "a block"))?);
    Ok((Block { memory: ElementMemory::dense(Arc::clone(&buffer), &shape, dtype), shape, dtype }, buffer))
}

/// Copies the region `part` of an array from `block` to `buffer`. `from` is the region that `block` holds,
/// and `to` is the region that `buffer` holds, in C order. No other thread may use the bytes being written.
pub(super) fn copy_box(part: &Bounds, block: &Block, from: &Bounds, buffer: &Buffer, to: &Bounds) {
    let size = block.dtype.size();
    let is_inside = common(part, from) == part && common(part, to) == part;
    assert!(is_inside && lengths(from) == block.shape && count(to) * size <= buffer.bytes);
    let inner = &block.memory.strides;
    let outer = strides(&lengths(to), size);
    let source = block.memory.start.wrapping_offset(offset(part, inner) - offset(from, inner));
    let target = buffer.start().wrapping_offset(offset(part, &outer) - offset(to, &outer));
    // SAFETY: the box lies in both `from` and `to`, as asserted above.
    unsafe { copy(source, inner, target, &outer, &lengths(part), size) }
}

/// Calls `body` with the bytes of a block's elements, in C order.
pub(super) fn with_bytes<T>(block: &Block, body: impl FnOnce(&[u8]) -> T) -> io::Result<T> {
    let region = whole(&block.shape);
    let mut dense = block.clone();
    if block.memory.strides != strides(&block.shape, block.dtype.size()) {
        let buffer;
        (dense, buffer) = new_block(&region, block.dtype).map_err(|_| io::ErrorKind::OutOfMemory)?;
        copy_box(&region, block, &region, &buffer, &region);
    }
    // SAFETY: the elements are contiguous, and `dense` keeps them alive.
    Ok(body(unsafe { std::slice::from_raw_parts(dense.memory.start, count(&region) * block.dtype.size()) }))
}
