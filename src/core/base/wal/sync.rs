//! A sync plan: the file operations that make queued records durable.

use bytes::Bytes;

use super::{DirectoryAccess, FileError, HighWater, segment};

/// One operation on the write-ahead log's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileOperation {
    /// [`DirectoryAccess::create`].
    Create {
        /// The file's name.
        file: String,
        /// The expected size of the file, in bytes.
        room: u64,
    },
    /// [`DirectoryAccess::write`].
    Write {
        /// The file's name.
        file: String,
        /// The offset in the file.
        offset: u64,
        /// The bytes to write.
        bytes: Bytes,
    },
    /// [`DirectoryAccess::sync`].
    Sync {
        /// The file's name.
        file: String,
    },
    /// Writes the end-of-log mark with [`DirectoryAccess::write`], then calls [`DirectoryAccess::set_high_water`].
    /// These steps only help recovery distinguish a damaged or lost batch from a torn one. Errors are therefore
    /// ignored, except for an error from `set_high_water` when `syncs` is true.
    Mark {
        /// Where the last batch ends.
        at: HighWater,
        /// The encoded end-of-log mark, which is written at `at`.
        bytes: Bytes,
        /// Whether to sync the high-water mark.
        syncs: bool,
    },
    /// [`DirectoryAccess::sync_directory`].
    SyncDirectory,
    /// [`DirectoryAccess::remove`].
    Remove {
        /// The file's name.
        file: String,
    },
}

/// The file operations that make a batch of records durable. Run them in order. If one fails, stop and report
/// the error to [`Wal::end_sync`](super::Wal::end_sync).
#[derive(Debug)]
#[must_use = "nothing becomes durable until its operations are done"]
pub struct SyncPlan {
    pub(super) operations: std::vec::IntoIter<FileOperation>,
}

impl SyncPlan {
    /// Returns the remaining operations, in order.
    pub fn operations(&self) -> impl ExactSizeIterator<Item = &FileOperation> {
        self.operations.as_slice().iter()
    }

    /// Runs the next operation. Returns whether there are more.
    pub fn step(&mut self, files: &mut impl DirectoryAccess) -> Result<bool, FileError> {
        if let Some(operation) = self.operations.next() {
            operation.run(files)?;
        }
        Ok(!self.operations.as_slice().is_empty())
    }

    /// Runs all remaining operations.
    pub fn run(mut self, files: &mut impl DirectoryAccess) -> Result<(), FileError> {
        self.operations.try_for_each(|operation| operation.run(files))
    }
}

impl FileOperation {
    fn run(&self, files: &mut impl DirectoryAccess) -> Result<(), FileError> {
        match self {
            Self::Create { file, room } => files.create(file, *room),
            Self::Write { file, offset, bytes } => files.write(file, *offset, bytes),
            Self::Mark { at, bytes, syncs } => {
                let _ = files.write(&segment::name(at.segment), at.end, bytes);
                files.set_high_water(*at, *syncs).or_else(|error| if *syncs { Err(error) } else { Ok(()) })
            }
            Self::Sync { file } => files.sync(file),
            Self::SyncDirectory => files.sync_directory(),
            Self::Remove { file } => files.remove(file),
        }
    }
}
