//! Files and directories.
//!
//! All files are opened so that they can be renamed and removed meanwhile. Other programs, such as virus scanners,
//! often do not allow that, so we wait for them to close the file.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _, SeekFrom, Write as _};
use std::os::windows::ffi::OsStrExt as _;
use std::os::windows::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::os::windows::io::{AsHandle, AsRawHandle as _, HandleOrInvalid, OwnedHandle};
use std::path::{Component, Path, PathBuf, Prefix};
use std::ptr::null_mut;
use std::time::Duration;

use windows_sys::Win32::Foundation::{
    ERROR_ACCESS_DENIED, ERROR_INVALID_FUNCTION, ERROR_LOCK_VIOLATION, ERROR_SHARING_VIOLATION, GENERIC_READ,
    GENERIC_WRITE,
};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, CREATE_NEW, CreateDirectoryW, CreateFileW, FILE_ATTRIBUTE_COMPRESSED,
    FILE_ATTRIBUTE_NORMAL, FILE_ATTRIBUTE_SPARSE_FILE, FILE_ATTRIBUTE_TEMPORARY, FILE_FLAG_BACKUP_SEMANTICS,
    FILE_FLAG_DELETE_ON_CLOSE, FILE_SHARE_DELETE, FILE_SHARE_READ, FILE_SHARE_WRITE, FILE_STANDARD_INFO,
    FILE_TYPE_DISK, FileStandardInfo, GetDiskFreeSpaceExW, GetFileInformationByHandle,
    GetFileInformationByHandleEx, GetFileType, LOCKFILE_EXCLUSIVE_LOCK, LOCKFILE_FAIL_IMMEDIATELY,
    LockFileEx, OPEN_ALWAYS,
};
use windows_sys::Win32::System::IO::OVERLAPPED;

use super::clocks::now;
use super::security::{AccessList, admits_others};
use super::{checked, has_code};
use crate::system::files::IfExists;

pub(crate) const HOME_VARIABLE: &str = "LOCALAPPDATA";
pub(crate) const MAKE_PRIVATE: &str = "take the other users out of its access list";

/// Locks also block reads and writes, so we lock a byte beyond the end of any file. The Python package probes the
/// same byte.
const LOCKED_BYTE: u64 = 1 << 62;
/// How long to wait for a lock. Windows may take its time over the locks of a process that has ended.
const LOCK_TIMEOUT: Duration = Duration::from_millis(250);
/// How long to wait for another program to close a file.
const SHARING_TIMEOUT: Duration = Duration::from_secs(10);
/// The same after "access denied", which may also mean just that.
const DENIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads and writes at an offset. The file's position is undefined afterwards.
pub(crate) trait FileExt {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

impl FileExt for File {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            match self.seek_read(&mut bytes[done..], offset + done as u64)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                count => done += count,
            }
        }
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            match self.seek_write(&bytes[done..], offset + done as u64)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                count => done += count,
            }
        }
        Ok(())
    }
}

pub(crate) fn state_directory(home: &Path) -> PathBuf {
    home.to_owned()
}

pub(crate) fn is_device_name(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    match stem.strip_suffix(|last: char| last.is_ascii_digit()) {
        Some(port) => matches!(port, "com" | "lpt"),
        None => matches!(stem.as_str(), "aux" | "con" | "nul" | "prn"),
    }
}

/// `fs::canonicalize` fails on some drives, and its result begins with `\\?\`, which would show in every message.
pub(crate) fn resolve(path: &Path) -> io::Result<PathBuf> {
    std::path::absolute(path)
}

pub(crate) fn open_private(path: &Path, existing: IfExists) -> io::Result<File> {
    let disposition = if existing == IfExists::Fail { CREATE_NEW } else { OPEN_ALWAYS };
    let file = retry(
        |error| has_code(error, ERROR_SHARING_VIOLATION).then_some(SHARING_TIMEOUT),
        || create_file(path, &AccessList::owner_only()?, disposition, FILE_ATTRIBUTE_NORMAL),
    )?;
    if existing == IfExists::Truncate {
        file.set_len(0)?;
    }
    Ok(file)
}

pub(crate) fn create_anonymous(path: &Path) -> io::Result<File> {
    let flags = FILE_ATTRIBUTE_TEMPORARY | FILE_FLAG_DELETE_ON_CLOSE;
    create_file(path, &AccessList::owner_only()?, CREATE_NEW, flags)
}

/// The standard library cannot create a file with an access list, and setting the list afterwards would be too late.
fn create_file(path: &Path, list: &AccessList, disposition: u32, flags: u32) -> io::Result<File> {
    let name = extended(path)?;
    let attributes = list.attributes();
    let access = GENERIC_READ | GENERIC_WRITE;
    let sharing = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    // SAFETY: the name ends with a zero, the attributes are valid, and the result is a new handle or invalid.
    let handle = unsafe {
        let raw = CreateFileW(
            name.as_ptr(),
            access,
            sharing,
            &raw const attributes,
            disposition,
            flags,
            null_mut(),
        );
        HandleOrInvalid::from_raw_handle(raw)
    };
    OwnedHandle::try_from(handle).map(File::from).map_err(|_| io::Error::last_os_error())
}

pub(crate) fn create_private_directory(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing: Vec<&Path> = path.ancestors().take_while(|directory| !directory.is_dir()).collect();
    let list = AccessList::owner_only()?;
    let attributes = list.attributes();
    for directory in missing.into_iter().rev() {
        let name = extended(directory)?;
        // SAFETY: the name ends with a zero, and the attributes are valid.
        let created = checked(unsafe { CreateDirectoryW(name.as_ptr(), &raw const attributes) });
        // Another process may have been faster.
        if !directory.is_dir() {
            created?;
        }
    }
    Ok(())
}

pub(crate) fn is_exposed(path: &Path) -> io::Result<bool> {
    admits_others(&File::open(path)?)
}

/// Replaces a file with a copy that every user can read.
#[cfg(test)]
pub(crate) fn expose(path: &Path) {
    let bytes = fs::read(path).expect("there");
    remove(path).expect("removed");
    let everybody = AccessList::parse("D:P(A;;FA;;;WD)").expect("a list");
    let mut file = create_file(path, &everybody, CREATE_NEW, FILE_ATTRIBUTE_NORMAL).expect("a file");
    file.write_all(&bytes).expect("written");
}

pub(crate) fn duplicate(stream: &impl AsHandle) -> io::Result<File> {
    stream.as_handle().try_clone_to_owned().map(File::from)
}

/// The file is not opened for appending only, because such a handle cannot truncate it.
pub(crate) fn append(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    file.seek(SeekFrom::End(0))?;
    file.write_all(bytes)
}

pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    retry(|error| timeout_if_open(error).filter(|_| !to.is_dir()), || fs::rename(from, to))
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    retry(timeout_if_open, || fs::remove_file(path))
}

pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    // The flag is needed to open a directory, and write access is needed to flush it.
    let open = || File::options().write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path);
    let directory = retry(|error| has_code(error, ERROR_SHARING_VIOLATION).then_some(SHARING_TIMEOUT), open)?;
    match directory.sync_all() {
        // Network shares cannot flush a directory.
        Err(error) if has_code(&error, ERROR_INVALID_FUNCTION) => Ok(()),
        synced => synced,
    }
}

pub(crate) fn try_lock(file: &File) -> io::Result<bool> {
    lock_within(file, LOCKFILE_EXCLUSIVE_LOCK, Some(LOCK_TIMEOUT))
}

pub(crate) fn try_lock_shared(file: &File) -> io::Result<bool> {
    lock_within(file, 0, None)
}

fn lock_within(file: &File, mode: u32, timeout: Option<Duration>) -> io::Result<bool> {
    let lock = || {
        let mut position = OVERLAPPED::default();
        position.Anonymous.Anonymous.OffsetHigh = (LOCKED_BYTE >> 32) as u32;
        let flags = mode | LOCKFILE_FAIL_IMMEDIATELY;
        // SAFETY: the handle is open and synchronous, so `position` is not used after the call.
        checked(unsafe { LockFileEx(file.as_raw_handle(), flags, 0, 1, 0, &raw mut position) })
    };
    match retry(|error| timeout.filter(|_| has_code(error, ERROR_LOCK_VIOLATION)), lock) {
        Err(error) if has_code(&error, ERROR_LOCK_VIOLATION) => Ok(false),
        locked => locked.map(|()| true),
    }
}

/// `File::metadata` fails for a console, and takes a pipe for a file.
#[expect(clippy::unnecessary_wraps, reason = "it can fail on Unix")]
pub(crate) fn is_regular(file: &File) -> io::Result<bool> {
    // SAFETY: the handle is open.
    Ok(unsafe { GetFileType(file.as_raw_handle()) } == FILE_TYPE_DISK)
}

pub(crate) fn is_same_file(file: &File, path: &Path) -> io::Result<bool> {
    // A pipe or a device has no identity, and cannot be moved.
    if !is_regular(file)? {
        return Ok(true);
    }
    let open = identity(file)?;
    // Ask for no access, so that no other program's sharing mode is in the way.
    let named = File::options().access_mode(0).open(path).and_then(|named| identity(&named));
    Ok(named.is_ok_and(|named| named == open))
}

/// Returns the numbers of a file's volume and of the file.
fn identity(file: &File) -> io::Result<[u32; 3]> {
    let mut facts = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the handle is open, and the call only writes to `facts`.
    checked(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &raw mut facts) })?;
    Ok([facts.dwVolumeSerialNumber, facts.nFileIndexHigh, facts.nFileIndexLow])
}

pub(crate) fn free_bytes(directory: &Path) -> Option<u64> {
    // The name of a network share must end with a backslash.
    let name = extended(&directory.join("")).ok()?;
    let mut free = 0;
    // SAFETY: the name ends with a zero, and the call only writes to `free`.
    checked(unsafe { GetDiskFreeSpaceExW(name.as_ptr(), &raw mut free, null_mut(), null_mut()) }).ok()?;
    Some(free)
}

pub(crate) fn allocated_bytes(file: &File) -> io::Result<u64> {
    // For these files, the reported size includes space that they do not occupy.
    if file.metadata()?.file_attributes() & (FILE_ATTRIBUTE_COMPRESSED | FILE_ATTRIBUTE_SPARSE_FILE) != 0 {
        return Ok(0);
    }
    let mut facts = FILE_STANDARD_INFO::default();
    let size = size_of_val(&facts) as u32;
    // SAFETY: the handle is open, and the call writes at most `size` bytes to `facts`.
    checked(unsafe {
        GetFileInformationByHandleEx(file.as_raw_handle(), FileStandardInfo, (&raw mut facts).cast(), size)
    })?;
    Ok(facts.AllocationSize as u64)
}

/// Extending a file allocates its space, unless the file is sparse or compressed.
pub(crate) fn allocate(file: &File, room: u64) -> io::Result<bool> {
    file.set_len(room)?;
    Ok(true)
}

pub(crate) fn written(file: &File) -> io::Result<u64> {
    Ok(file.metadata()?.len())
}

/// Returns how long to retry if an error may mean that another program has the file open.
fn timeout_if_open(error: &io::Error) -> Option<Duration> {
    if has_code(error, ERROR_SHARING_VIOLATION) {
        return Some(SHARING_TIMEOUT);
    }
    has_code(error, ERROR_ACCESS_DENIED).then_some(DENIAL_TIMEOUT)
}

/// Repeats `work` until it succeeds, or until the timeout for its error has passed.
#[expect(clippy::disallowed_methods, reason = "Windows does not announce that a file was closed")]
fn retry<T>(
    timeout: impl Fn(&io::Error) -> Option<Duration>,
    work: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    let began = now();
    loop {
        match work() {
            Err(error) if timeout(&error).is_some_and(|timeout| now() < began + timeout) => {
                std::thread::sleep(Duration::from_millis(5));
            }
            result => return result,
        }
    }
}

/// Returns a path in the form that may exceed 260 characters, with a zero at its end.
fn extended(path: &Path) -> io::Result<Vec<u16>> {
    // That form allows neither `..` nor forward slashes, and `absolute` removes both.
    let path = std::path::absolute(path)?;
    let (prefix, skipped) = match path.components().next() {
        Some(Component::Prefix(it)) if matches!(it.kind(), Prefix::Disk(_)) => (r"\\?\", 0),
        Some(Component::Prefix(it)) if matches!(it.kind(), Prefix::UNC(..)) => (r"\\?\UNC", 1),
        _ => ("", 0),
    };
    let rest = path.as_os_str().encode_wide().skip(skipped);
    Ok(OsStr::new(prefix).encode_wide().chain(rest).chain([0]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_get_the_prefix_that_lifts_the_limit_on_their_length() {
        let cases = [
            (r"C:/a/../b", r"\\?\C:\b"),
            (r"\\host\share\a", r"\\?\UNC\host\share\a"),
            (r"\\?\C:\a", r"\\?\C:\a"),
        ];
        for (path, expected) in cases {
            let name = extended(Path::new(path)).expect("a path");
            assert_eq!(String::from_utf16_lossy(&name), format!("{expected}\0"));
        }
    }

    #[test]
    fn device_names_are_recognized_in_any_case_and_with_any_extension() {
        assert!(["con", "NUL", "aux.eu", "Com1"].into_iter().all(is_device_name));
        assert!(!["config", "com", "con1", "eu.aux"].into_iter().any(is_device_name));
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the reader must close the file during the wait")]
    fn a_file_is_replaced_and_removed_once_its_reader_has_closed_it() {
        let scratch = tempfile::tempdir().expect("a directory");
        let old = scratch.path().join("old");
        let new = scratch.path().join("new");
        fs::write(&old, "old").expect("written");
        fs::write(&new, "new").expect("written");
        let read_for_a_moment = || {
            let reader = File::options().read(true).share_mode(FILE_SHARE_READ).open(&old).expect("there");
            assert!(fs::remove_file(&old).is_err());
            std::thread::spawn(move || {
                std::thread::sleep(Duration::from_millis(50));
                drop(reader);
            });
        };
        read_for_a_moment();
        rename(&new, &old).expect("replaced");
        assert_eq!(fs::read(&old).expect("there"), b"new");
        read_for_a_moment();
        remove(&old).expect("removed");
    }
}
