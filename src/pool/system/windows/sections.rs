//! Shared memory: sections without a name, which the paging file backs.
//!
//! Windows counts committed memory against a limit for the whole machine, whether it is used or not. So a section is
//! only reserved, and each range is committed before its first use. A section's pages cannot be decommitted: they
//! count until the last process closes it.

use std::io;
use std::ops::Range;
use std::os::windows::io::{AsRawHandle, OwnedHandle};
use std::ptr::{self, NonNull};

use windows_sys::Win32::Foundation::INVALID_HANDLE_VALUE;
use windows_sys::Win32::System::Memory::{
    CreateFileMappingW, FILE_MAP_WRITE, MEM_COMMIT, MEM_RESET, MEMORY_BASIC_INFORMATION,
    MEMORY_MAPPED_VIEW_ADDRESS, MapViewOfFile, PAGE_READWRITE, SEC_RESERVE, UnmapViewOfFile, VirtualAlloc,
    VirtualQuery, VirtualUnlock,
};

use super::{Descriptor, descriptor, owned};

/// Whether shared memory must be committed before it is used: see [`Mapping::commit`].
pub const NEEDS_COMMIT: bool = true;

/// The size of a page in bytes, on every CPU that Windows supports.
const PAGE: usize = 4096;

/// Memory shared between processes or between threads.
#[derive(Debug)]
pub struct Mapping {
    base: NonNull<u8>,
    length: usize,
    section: Option<Section>,
}

#[derive(Debug)]
struct Section {
    handle: OwnedHandle,
    size: usize,
}

// SAFETY: the memory stays mapped as long as this value lives, whichever thread holds it. The channels define
// which side writes which words.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Returns new, zeroed memory, which is freed when the last process stops using it. Workers open the memory
    /// through its handle. Large buffers are stored starting at offset `buffers`, and are not committed yet.
    pub fn shared(length: usize, buffers: usize) -> io::Result<Self> {
        let handle = reserve(length)?;
        let mut mapping = Self::of(&handle, 0..length)?;
        mapping.commit(0..buffers.min(length))?;
        mapping.section = Some(Section { handle, size: length });
        Ok(mapping)
    }

    /// Returns new, zeroed memory for threads of this process alone.
    pub fn private(length: usize) -> io::Result<Self> {
        // The view keeps the section alive.
        let mapping = Self::of(&reserve(length)?, 0..length)?;
        mapping.commit(0..length)?;
        Ok(mapping)
    }

    /// Maps and commits the first `length` bytes of the memory that [`Mapping::shared`] has created with `size` bytes.
    pub fn open(handle: OwnedHandle, size: usize, length: usize) -> io::Result<Self> {
        let mut mapping = Self::of(&handle, 0..length)?;
        mapping.commit(0..length)?;
        mapping.section = Some(Section { handle, size });
        Ok(mapping)
    }

    /// Maps a range of the same section, without committing it. The range must begin at a multiple of 64 KiB.
    pub fn part(&self, offsets: Range<usize>) -> io::Result<Self> {
        let section = self.section.as_ref().ok_or(io::ErrorKind::InvalidInput)?;
        Self::of(&section.handle, offsets)
    }

    /// Fails, because processes on Windows cannot wake each other through a word in a file.
    ///
    /// # Safety
    /// The descriptor must stay open during the call.
    pub unsafe fn inheritable(_file: Descriptor, _length: usize) -> io::Result<Self> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "Windows cannot wait for a word in a file"))
    }

    fn of(section: &OwnedHandle, offsets: Range<usize>) -> io::Result<Self> {
        let length = offsets.len();
        let (high, low) = halves(offsets.start);
        // SAFETY: the system chooses an address that is not in use.
        let view = unsafe { MapViewOfFile(section.as_raw_handle(), FILE_MAP_WRITE, high, low, length) };
        let base = NonNull::new(view.Value.cast()).ok_or_else(io::Error::last_os_error)?;
        Ok(Self { base, length, section: None })
    }

    /// Does nothing, because no process forks.
    pub const fn keep_for_children(&self, _memory: NonNull<u8>, _offsets: Range<usize>) -> io::Result<()> {
        Ok(())
    }

    /// Makes these bytes of the mapping accessible. Bytes that any process has committed before keep their contents.
    /// Fails if the machine has too little memory left.
    pub fn commit(&self, offsets: Range<usize>) -> io::Result<()> {
        if offsets.is_empty() {
            return Ok(());
        }
        assert!(offsets.end <= self.length);
        let start = self.at(offsets.start).as_ptr().cast();
        // SAFETY: the range is inside the view.
        let pages = unsafe { VirtualAlloc(start, offsets.len(), MEM_COMMIT, PAGE_READWRITE) };
        if pages.is_null() { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Returns whether the memory is mapped in this process. Without forks, it always is.
    pub const fn is_ours(&self) -> bool {
        true
    }

    /// Returns the address of the first byte.
    #[inline]
    pub fn base(&self) -> NonNull<u8> {
        self.base
    }

    /// Returns the address of the byte at `offset`, which must be inside the mapping.
    #[inline]
    pub fn at(&self, offset: usize) -> NonNull<u8> {
        assert!(offset < self.length);
        self.base.map_addr(|base| base.saturating_add(offset))
    }

    /// Returns the handle by which another process opens the memory; private memory has none.
    pub fn file(&self) -> Option<Descriptor> {
        self.section.as_ref().map(|section| descriptor(&section.handle))
    }

    #[cfg(test)]
    pub(in crate::system) const fn length(&self) -> usize {
        self.length
    }

    /// Returns the size of the section, which may exceed the mapping's. Private memory has none.
    pub fn file_size(&self) -> usize {
        self.section.as_ref().map_or(0, |section| section.size)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the address of the view, and no reference into it outlives `self`.
        unsafe { UnmapViewOfFile(MEMORY_MAPPED_VIEW_ADDRESS { Value: self.base.as_ptr().cast() }) };
    }
}

/// Returns a new section, of which no page is committed.
fn reserve(size: usize) -> io::Result<OwnedHandle> {
    let (high, low) = halves(size);
    let protection = PAGE_READWRITE | SEC_RESERVE;
    // SAFETY: the handle is new and ours.
    unsafe {
        owned(CreateFileMappingW(INVALID_HANDLE_VALUE, ptr::null(), protection, high, low, ptr::null()))
    }
}

const fn halves(size: usize) -> (u32, u32) {
    ((size as u64 >> 32) as u32, size as u32)
}

/// Returns the word at `offset` of a section.
pub fn read_word(section: &OwnedHandle, offset: usize) -> io::Result<u64> {
    assert!(offset.is_multiple_of(align_of::<u64>()));
    let end = offset + size_of::<u64>();
    let mapping = Mapping::of(section, 0..end)?;
    mapping.commit(offset..end)?;
    // SAFETY: inside the mapping, committed, and aligned.
    Ok(unsafe { mapping.at(offset).cast::<u64>().read_volatile() })
}

/// Lets the system discard all whole pages within a range of shared memory. Their contents are lost, either
/// immediately or later. They stay committed.
pub fn release(memory: NonNull<u8>, length: usize) {
    let end = (memory.addr().get() + length) / PAGE * PAGE;
    let mut start = memory.as_ptr().map_addr(|address| address.next_multiple_of(PAGE));
    while start.addr() < end {
        let mut region = MEMORY_BASIC_INFORMATION::default();
        // SAFETY: `region` outlives the call.
        if unsafe { VirtualQuery(start.cast(), &raw mut region, size_of_val(&region)) } == 0 {
            return;
        }
        let size = region.RegionSize.min(end - start.addr());
        if region.State == MEM_COMMIT {
            // SAFETY: the caller owns the range. Unlocking pages that are not locked takes them out of the working set.
            unsafe {
                VirtualAlloc(start.cast(), size, MEM_RESET, PAGE_READWRITE);
                VirtualUnlock(start.cast(), size);
            }
        }
        start = start.wrapping_add(size);
    }
}

/// Returns `None`, because Windows limits only committed memory.
pub const fn address_space_limit() -> Option<usize> {
    None
}
