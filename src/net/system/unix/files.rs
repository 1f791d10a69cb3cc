//! Files and directories.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::fd::AsFd;
pub(crate) use std::os::unix::fs::FileExt;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

#[cfg(target_os = "linux")]
use rustix::fs::{FallocateFlags, SeekFrom, fallocate};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::system::files::IfExists;

/// The environment variable that names this user's own directory.
pub(crate) const HOME_VARIABLE: &str = "HOME";
/// The remedy for a file that other users can read.
pub(crate) const MAKE_PRIVATE: &str = "set its mode to 0600";

/// Returns the directory for programs' state, given the value of [`HOME_VARIABLE`].
pub(crate) fn state_directory(home: &Path) -> PathBuf {
    home.join(".local/state")
}

/// Returns whether a file name means a device in every directory.
pub(crate) const fn is_device_name(_name: &str) -> bool {
    false
}

/// Returns a path for an existing file that stays valid when the working directory changes.
pub(crate) fn resolve(path: &Path) -> io::Result<PathBuf> {
    fs::canonicalize(path)
}

/// Opens a file for reading and writing. Only this user can open a newly created file.
pub(crate) fn open_private(path: &Path, existing: IfExists) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .create_new(existing == IfExists::Fail)
        .truncate(existing == IfExists::Truncate)
        .append(existing == IfExists::Append)
        .mode(0o600)
        .open(path)
}

/// Creates a private file that is deleted when it is closed. The path must not exist.
pub(crate) fn create_anonymous(path: &Path) -> io::Result<File> {
    let file = open_private(path, IfExists::Fail)?;
    fs::remove_file(path)?;
    Ok(file)
}

/// Creates a directory and its missing parents. Only this user can open those that are new.
pub(crate) fn create_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Returns whether users other than the owner and the administrators have access to a file.
pub(crate) fn is_exposed(path: &Path) -> io::Result<bool> {
    Ok(fs::metadata(path)?.mode() & 0o077 != 0)
}

/// Lets every user read a file.
#[cfg(test)]
pub(crate) fn expose(path: &Path) {
    use std::os::unix::fs::PermissionsExt as _;
    fs::set_permissions(path, fs::Permissions::from_mode(0o644)).expect("allowed");
}

/// Returns a file that writes to the same place as a standard stream.
pub(crate) fn duplicate(stream: &impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

/// Writes at the end of a file that was opened with [`IfExists::Append`].
pub(crate) fn append(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    file.write_all(bytes)
}

/// Renames a file, and replaces any file at `to` in one step.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)
}

/// Removes a file.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
}

/// Syncs a directory, so that the names of its files survive a power failure.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Locks a file until it is closed. Returns false if the lock is held already.
pub(crate) fn try_lock(file: &File) -> io::Result<bool> {
    try_flock(file, FlockOperation::NonBlockingLockExclusive)
}

/// Like [`try_lock`], but any number of these locks can be held at once.
pub(crate) fn try_lock_shared(file: &File) -> io::Result<bool> {
    try_flock(file, FlockOperation::NonBlockingLockShared)
}

fn try_flock(file: &File, operation: FlockOperation) -> io::Result<bool> {
    match flock(file, operation) {
        Err(Errno::WOULDBLOCK) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}

/// Returns whether a file is stored on a disk, unlike a pipe or a terminal.
pub(crate) fn is_regular(file: &File) -> io::Result<bool> {
    Ok(file.metadata()?.is_file())
}

/// Returns whether `path` still names an open file.
pub(crate) fn is_same_file(file: &File, path: &Path) -> io::Result<bool> {
    let open = file.metadata()?;
    Ok(fs::metadata(path).is_ok_and(|named| named.dev() == open.dev() && named.ino() == open.ino()))
}

/// Returns the free space available to this user on the disk that holds `directory`.
pub(crate) fn free_bytes(directory: &Path) -> Option<u64> {
    rustix::fs::statvfs(directory).ok().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Returns how much disk space a file is known to occupy.
pub(crate) fn allocated_bytes(file: &File) -> io::Result<u64> {
    // The unit is 512 bytes on every file system.
    Ok(file.metadata()?.blocks() * 512)
}

/// Allocates disk space for an empty file. The space reads as zeros and counts towards the file's length. Returns
/// false, and leaves the length unchanged, if the file system does not support this.
#[cfg(target_os = "linux")]
pub(crate) fn allocate(file: &File, room: u64) -> io::Result<bool> {
    i64::try_from(room).map_err(|_| io::ErrorKind::FileTooLarge)?;
    match rustix::io::retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, room)) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}

/// Returns the offset up to which a file was written. Allocated space beyond it reads as zeros and need not
/// be read.
#[cfg(target_os = "linux")]
pub(crate) fn written(file: &File) -> io::Result<u64> {
    // Seeking is harmless, because all reads and writes use explicit offsets instead of the file position.
    Ok(end_of_data(file.metadata()?.len(), |to| rustix::fs::seek(file, to)))
}

/// Returns the offset at which a file's data ends. Only `ENXIO` means that there is no more data. If `seek`
/// returns any other error or an implausible offset, the whole file is treated as data.
#[cfg(target_os = "linux")]
fn end_of_data(length: u64, seek: impl Fn(SeekFrom) -> Result<u64, Errno>) -> u64 {
    let mut end = 0;
    while end < length {
        match seek(SeekFrom::Data(end)) {
            Ok(data) if data >= end => match seek(SeekFrom::Hole(data)) {
                // A file system without holes reports a hole at the end of the file.
                Ok(hole) if hole > data => end = hole,
                _ => return length,
            },
            Err(Errno::NXIO) => return end,
            _ => return length,
        }
    }
    length
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn written(file: &File) -> io::Result<u64> {
    Ok(file.metadata()?.len())
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn allocate(_file: &File, _room: u64) -> io::Result<bool> {
    Ok(false)
}

#[cfg(target_os = "linux")]
#[test]
fn only_one_error_means_that_there_is_no_more_data() {
    assert_eq!(end_of_data(100, |_| Err(Errno::NXIO)), 0);
    for code in [Errno::INVAL, Errno::IO, Errno::NOSYS, Errno::BADF] {
        assert_eq!(end_of_data(100, |_| Err(code)), 100, "{code}");
    }
    let holes = |to| match to {
        SeekFrom::Data(0) => Ok(8),
        SeekFrom::Hole(8) => Ok(40),
        _ => Err(Errno::NXIO),
    };
    assert_eq!(end_of_data(100, holes), 40);
    assert_eq!(end_of_data(100, |_| Ok(0)), 100, "an implausible answer");
}
