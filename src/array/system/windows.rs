//! Windows.

use std::fs::File;
use std::os::windows::ffi::OsStrExt;
use std::os::windows::fs::FileExt;
use std::os::windows::io::{AsRawHandle, FromRawHandle, OwnedHandle};
use std::path::PathBuf;
use std::{env, io, ptr};

use windows_sys::Win32::Storage::FileSystem::{
    FILE_STANDARD_INFO, FileStandardInfo, GetDiskFreeSpaceExW, GetFileInformationByHandleEx,
};
use windows_sys::Win32::System::IO::DeviceIoControl;
use windows_sys::Win32::System::JobObjects::{
    JOB_OBJECT_LIMIT_JOB_MEMORY, JOB_OBJECT_LIMIT_PROCESS_MEMORY, JOBOBJECT_EXTENDED_LIMIT_INFORMATION,
    JobObjectExtendedLimitInformation, QueryInformationJobObject,
};
use windows_sys::Win32::System::Memory::{
    CreateFileMappingW, FILE_MAP_WRITE, MEMORY_MAPPED_VIEW_ADDRESS, MapViewOfFile, PAGE_READWRITE,
    UnmapViewOfFile,
};
use windows_sys::Win32::System::SystemInformation::{GlobalMemoryStatusEx, MEMORYSTATUSEX};

/// A view of a file must begin at a multiple of this many bytes.
const ALLOCATION_GRANULARITY: u64 = 64 << 10;
const FSCTL_SET_SPARSE: u32 = 0x0009_00C4;
const FSCTL_SET_ZERO_DATA: u32 = 0x0009_80C8;

pub(crate) fn page_size() -> usize {
    4096
}

/// Returns the size of the machine's memory.
pub(super) fn physical_memory() -> usize {
    let mut status = MEMORYSTATUSEX { dwLength: size_of::<MEMORYSTATUSEX>() as u32, ..Default::default() };
    // SAFETY: the structure is writable, and states its size.
    let is_known = unsafe { GlobalMemoryStatusEx(&raw mut status) } != 0;
    if is_known { status.ullTotalPhys as usize } else { usize::MAX }
}

/// Returns the lowest memory limit of the job object that this process belongs to, as in a container.
pub fn container_memory_limit() -> Option<usize> {
    let mut job = JOBOBJECT_EXTENDED_LIMIT_INFORMATION::default();
    // SAFETY: the structure is writable, and has the given size. A null handle means this process's job.
    let outcome = unsafe {
        QueryInformationJobObject(
            ptr::null_mut(),
            JobObjectExtendedLimitInformation,
            (&raw mut job).cast(),
            size_of_val(&job) as u32,
            ptr::null_mut(),
        )
    };
    check(outcome).ok()?;
    let limits = [
        (JOB_OBJECT_LIMIT_JOB_MEMORY, job.JobMemoryLimit),
        (JOB_OBJECT_LIMIT_PROCESS_MEMORY, job.ProcessMemoryLimit),
    ];
    let flags = job.BasicLimitInformation.LimitFlags;
    limits.into_iter().filter(|(flag, _)| flags & flag != 0).map(|(_, bytes)| bytes).min()
}

/// Does nothing, because large pages need a privilege that ordinary users lack.
pub(crate) unsafe fn advise_huge_pages(_start: *mut u8, _bytes: usize) {}

/// Does nothing, and returns false. Pages that Windows may reclaim still count against its commit limit.
pub(crate) unsafe fn free_lazily(_start: *mut u8, _bytes: usize) -> bool {
    false
}

pub(super) fn default_spill_directory() -> PathBuf {
    env::temp_dir()
}

/// Returns the free bytes of the disk that holds a temporary file. Windows asks for its directory instead.
pub(crate) fn disk_space_free(_file: &File) -> io::Result<u64> {
    // The path of a network share must end with a separator.
    let directory = super::spill_directory().join("");
    let directory: Vec<u16> = directory.as_os_str().encode_wide().chain([0]).collect();
    let mut free = 0;
    // SAFETY: the path ends with a zero, and the results that we do not need may be null.
    check(unsafe {
        GetDiskFreeSpaceExW(directory.as_ptr(), &raw mut free, ptr::null_mut(), ptr::null_mut())
    })?;
    Ok(free)
}

/// Returns the bytes that a file occupies on its disk.
pub(crate) fn disk_space_used(file: &File) -> io::Result<u64> {
    let mut info = FILE_STANDARD_INFO::default();
    let size = size_of_val(&info) as u32;
    // SAFETY: the handle is open, and the structure is writable and has the given size.
    check(unsafe {
        GetFileInformationByHandleEx(file.as_raw_handle(), FileStandardInfo, (&raw mut info).cast(), size)
    })?;
    Ok(info.AllocationSize as u64)
}

/// Writes at an offset. Several threads may write to one file, because none of them uses its cursor.
pub(crate) fn write_all_at(file: &File, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        let written = file.seek_write(bytes, offset)?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        bytes = &bytes[written..];
        offset += written as u64;
    }
    Ok(())
}

/// Reserves disk space for an empty file. Otherwise a write to its mapping would crash the process on a full disk.
pub(crate) fn reserve(file: &File, bytes: usize) -> io::Result<()> {
    // A file that is not sparse gets its clusters when it is extended.
    file.set_len(bytes as u64)
}

/// Tries to make a file sparse, which [`punch_hole`] needs.
pub(crate) fn allow_holes(file: &File) {
    let _ = control(file, FSCTL_SET_SPARSE, &[]);
}

/// Tries to free the disk space of a part of a file.
pub(crate) fn punch_hole(file: &File, offset: u64, bytes: usize) {
    let _ = control(file, FSCTL_SET_ZERO_DATA, &[offset, offset + bytes as u64]);
}

/// Sends a request without a result to the file system.
fn control(file: &File, code: u32, input: &[u64]) -> io::Result<()> {
    let start = if input.is_empty() { ptr::null() } else { input.as_ptr() };
    let mut returned = 0;
    // SAFETY: the handle is open and synchronous, and the input has the given size.
    check(unsafe {
        DeviceIoControl(
            file.as_raw_handle(),
            code,
            start.cast(),
            size_of_val(input) as u32,
            ptr::null_mut(),
            0,
            &raw mut returned,
            ptr::null_mut(),
        )
    })
}

fn check(outcome: i32) -> io::Result<()> {
    if outcome == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// A part of a temporary file, mapped for reading and writing. It keeps the file alive.
pub(crate) struct Mapping {
    view: MEMORY_MAPPED_VIEW_ADDRESS,
    /// The bytes by which the view begins before the requested part.
    lead: usize,
    /// The file is deleted when its last handle is closed, which must happen after the view is gone.
    _file: File,
}

impl Mapping {
    /// Maps at least one byte, from a page boundary on. The file must already have these bytes.
    pub(crate) fn new(file: &File, offset: u64, bytes: usize) -> io::Result<Self> {
        let file = file.try_clone()?;
        // SAFETY: the handle is open. A size of zero means the file's present size, so the file does not change.
        let section = unsafe {
            CreateFileMappingW(file.as_raw_handle(), ptr::null(), PAGE_READWRITE, 0, 0, ptr::null())
        };
        if section.is_null() {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the handle is new. The view stays valid after it is closed.
        let section = unsafe { OwnedHandle::from_raw_handle(section) };
        let lead = (offset % ALLOCATION_GRANULARITY) as usize;
        let first = offset - lead as u64;
        // SAFETY: a new view, at an address that the system chooses. Nobody else can open the file.
        let view = unsafe {
            MapViewOfFile(
                section.as_raw_handle(),
                FILE_MAP_WRITE,
                (first >> 32) as u32,
                first as u32,
                lead + bytes,
            )
        };
        if view.Value.is_null() {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { view, lead, _file: file })
    }

    /// Returns the address of the first byte.
    pub(crate) fn start(&self) -> *mut u8 {
        self.view.Value.cast::<u8>().wrapping_add(self.lead)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `new` has mapped this view.
        unsafe { UnmapViewOfFile(self.view) };
    }
}
