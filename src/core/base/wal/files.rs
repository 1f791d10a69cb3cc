//! Access to the directory of a write-ahead log.

use std::fmt;

use bytes::Bytes;

/// A directory of files. Its methods may block. They are called only by [`Wal::open`](super::Wal::open),
/// [`Wal::accept_loss`](super::Wal::accept_loss) and a running [`SyncPlan`](super::SyncPlan).
///
/// A file's contents survive a power failure once the file has been synced. Creating or removing a file
/// becomes durable once the directory has been synced.
pub trait DirectoryAccess {
    /// Returns the names of all files.
    fn list(&mut self) -> Result<Vec<String>, FileError>;

    /// Returns the data that was written to a file. Trailing zeros may be omitted.
    fn read(&mut self, file: &str) -> Result<Bytes, FileError>;

    /// Returns the length of a file, including any trailing zeros.
    fn length(&mut self, file: &str) -> Result<u64, FileError>;

    /// Creates a file filled with `room` zero bytes. The file must not exist yet. Also allocates the disk space, if the
    /// file system supports that.
    fn create(&mut self, file: &str, room: u64) -> Result<(), FileError>;

    /// Writes at an offset; the file grows as needed.
    fn write(&mut self, file: &str, offset: u64, bytes: &[u8]) -> Result<(), FileError>;

    /// Makes the contents of a file durable.
    fn sync(&mut self, file: &str) -> Result<(), FileError>;

    /// Makes the creation and the removal of files durable.
    fn sync_directory(&mut self) -> Result<(), FileError>;

    /// Removes a file.
    fn remove(&mut self, file: &str) -> Result<(), FileError>;

    /// Returns the [high-water mark](HighWater), which is stored separately from the log's files. Returns
    /// `HighWater::default()` if there is no valid mark.
    fn high_water(&mut self) -> Result<HighWater, FileError>;

    /// Replaces the high-water mark. Unless `syncs` is true, a power failure may restore an earlier mark.
    fn set_high_water(&mut self, mark: HighWater, syncs: bool) -> Result<(), FileError>;
}

/// The high-water mark: all data before this position in the log was made durable. The default value means "unknown".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HighWater {
    /// The number of a segment.
    pub segment: u64,
    /// The offset at which a batch ends in this segment.
    pub end: u64,
}

/// The kind of an operation on files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileAction {
    /// [`DirectoryAccess::list`].
    List,
    /// [`DirectoryAccess::read`].
    Read,
    /// [`DirectoryAccess::create`].
    Create,
    /// [`DirectoryAccess::write`].
    Write,
    /// [`DirectoryAccess::sync`].
    Sync,
    /// [`DirectoryAccess::sync_directory`].
    SyncDirectory,
    /// [`DirectoryAccess::remove`].
    Remove,
    /// [`DirectoryAccess::set_high_water`].
    Mark,
}

/// Why an operation has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileErrorReason {
    /// The disk is full.
    #[error("the disk is full")]
    Full,
    /// The operating system's error message.
    #[error("{0}")]
    Failed(String),
}

/// An operation on files has failed. A part of it may have taken effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("could not {action} {file}: {reason}")]
pub struct FileError {
    /// The operation that failed.
    pub action: FileAction,
    /// The name of the file; empty for the directory.
    pub file: String,
    /// Why the operation has failed.
    pub reason: FileErrorReason,
}

impl fmt::Display for FileAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::List => "list the directory",
            Self::Read => "read",
            Self::Create => "create",
            Self::Write => "write",
            Self::Sync => "sync",
            Self::SyncDirectory => "sync the directory",
            Self::Remove => "remove",
            Self::Mark => "note the end of the log in",
        })
    }
}
