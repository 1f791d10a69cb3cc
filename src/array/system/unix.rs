//! Linux and macOS.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{io, ptr};

use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use rustix::io::Errno;
use rustix::mm::{self, MapFlags, ProtFlags};
pub(crate) use rustix::param::page_size;

/// Returns the size of the machine's memory.
pub(super) fn physical_memory() -> usize {
    // SAFETY: the call only returns a number.
    let pages = usize::try_from(unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) });
    pages.map_or(usize::MAX, |pages| pages * page_size())
}

/// Returns the memory limit of this process's container in bytes, if it has one.
pub fn container_memory_limit() -> Option<usize> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    cgroup_limit(&groups, Path::new("/sys/fs/cgroup"))
}

/// Returns the lowest memory limit among the control groups listed in `/proc/self/cgroup` and their
/// ancestors. Supports cgroup v1 and v2.
fn cgroup_limit(groups: &str, root: &Path) -> Option<usize> {
    // Each line holds a hierarchy's id, its controllers and a path. In cgroup v2, the list of controllers is empty.
    let files = groups.lines().filter_map(|line| match line.splitn(3, ':').collect::<Vec<_>>()[..] {
        [_, "", group] => Some((root.to_owned(), group, "memory.max")),
        [_, controllers, group] if controllers.split(',').any(|name| name == "memory") => {
            Some((root.join("memory"), group, "memory.limit_in_bytes"))
        }
        _ => None,
    });
    let files = files.flat_map(|(root, group, name)| {
        Path::new(group.trim_start_matches('/')).ancestors().map(move |group| root.join(group).join(name))
    });
    files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).min()
}

/// Asks for huge pages in a range of memory.
///
/// # Safety
/// The caller has allocated the range.
#[cfg(target_os = "linux")]
pub(crate) unsafe fn advise_huge_pages(start: *mut u8, bytes: usize) {
    // SAFETY: the caller owns the range. The call is only advice, so an error can be ignored.
    let _ = unsafe { mm::madvise(start.cast(), bytes, mm::Advice::LinuxHugepage) };
}

/// Does nothing, because only Linux takes such advice.
#[cfg(not(target_os = "linux"))]
pub(crate) unsafe fn advise_huge_pages(_start: *mut u8, _bytes: usize) {}

/// Lets the system reclaim a range's pages when it needs memory, until they are written. Returns whether it will.
///
/// # Safety
/// The caller has allocated the range, and no longer needs its contents.
#[cfg(target_os = "linux")]
pub(crate) unsafe fn free_lazily(start: *mut u8, bytes: usize) -> bool {
    // SAFETY: as the caller promises.
    unsafe { mm::madvise(start.cast(), bytes, mm::Advice::LinuxFree) }.is_ok()
}

/// Does nothing, and returns false.
#[cfg(not(target_os = "linux"))]
pub(crate) unsafe fn free_lazily(_start: *mut u8, _bytes: usize) -> bool {
    false
}

/// Returns `/var/tmp`, as `/tmp` is often in RAM.
pub(super) fn default_spill_directory() -> PathBuf {
    PathBuf::from("/var/tmp")
}

/// Returns the free bytes of the disk that holds a temporary file.
pub(crate) fn disk_space_free(file: &File) -> io::Result<u64> {
    let disk = fstatvfs(file)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Returns the bytes that a file occupies on its disk.
pub(crate) fn disk_space_used(file: &File) -> io::Result<u64> {
    Ok(file.metadata()?.blocks() * 512)
}

/// Writes at an offset. Several threads may write to one file.
pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}

/// Reserves disk space for an empty file. Otherwise a write to its mapping would crash the process on a full disk.
pub(crate) fn reserve(file: &File, bytes: usize) -> io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), 0, bytes as u64) {
        Err(Errno::OPNOTSUPP | Errno::INVAL) => {}
        outcome => return Ok(outcome?),
    }
    // The file system does not support `fallocate`, so reserve the space by writing zeros.
    let zeros = vec![0; 1 << 20];
    for offset in (0..bytes).step_by(zeros.len()) {
        file.write_all_at(&zeros[..zeros.len().min(bytes - offset)], offset as u64)?;
    }
    Ok(())
}

/// Does nothing, because any file may have holes.
pub(crate) fn allow_holes(_file: &File) {}

/// Tries to free the disk space of a part of a file.
#[cfg(target_os = "linux")]
pub(crate) fn punch_hole(file: &File, offset: u64, bytes: usize) {
    let _ = fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes as u64);
}

/// Does nothing. The space is freed when the file is closed.
#[cfg(not(target_os = "linux"))]
pub(crate) fn punch_hole(_file: &File, _offset: u64, _bytes: usize) {}

/// A part of a temporary file, mapped for reading and writing. It keeps the file alive.
pub(crate) struct Mapping {
    start: *mut u8,
    bytes: usize,
}

impl Mapping {
    /// Maps at least one byte, from a page boundary on. The file must already have these bytes.
    pub(crate) fn new(file: &File, offset: u64, bytes: usize) -> io::Result<Self> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new mapping, at an address that the system chooses. Nobody else can open the file.
        let start = unsafe { mm::mmap(ptr::null_mut(), bytes, access, MapFlags::SHARED, file, offset) }?;
        Ok(Self { start: start.cast(), bytes })
    }

    /// Returns the address of the first byte.
    pub(crate) fn start(&self) -> *mut u8 {
        self.start
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `new` has mapped this range.
        let _ = unsafe { mm::munmap(self.start.cast(), self.bytes) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_limit_of_a_control_group_and_its_ancestors_counts() {
        let root = tempfile::tempdir().unwrap();
        let files = [
            ("pod/memory.max", "2000\n"),
            ("pod/app/memory.max", "max\n"),
            ("pod/job/memory.max", "900\n"),
            ("memory/memory.limit_in_bytes", "700\n"),
        ];
        for (file, limit) in files {
            fs::create_dir_all(root.path().join(file).parent().unwrap()).unwrap();
            fs::write(root.path().join(file), limit).unwrap();
        }
        assert_eq!(cgroup_limit("0::/pod/app\n", root.path()), Some(2000));
        assert_eq!(cgroup_limit("0::/pod/job\n", root.path()), Some(900));
        assert_eq!(cgroup_limit("5:cpu:/a\n4:memory:/docker/1\n", root.path()), Some(700));
        assert_eq!(cgroup_limit("4:cpu,memory:/docker/1\n", root.path()), Some(700));
        assert_eq!(cgroup_limit("0::/other\n", root.path()), None);
    }
}
