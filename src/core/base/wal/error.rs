//! The errors of a write-ahead log, and how to recover from them.

use super::FileError;
use crate::base::wire::{Malformed, VERSION, VERSION_MIN};

/// Why a write-ahead log cannot be opened, or cannot be used any more.
///
/// The member must stop after any error except [`WalError::TooLarge`]. Records that were already durable
/// remain unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// An operation on the disk has failed. Records that were not yet durable may be missing after a restart,
    /// but the member has not acknowledged them to anyone. To recover, free disk space or repair the disk,
    /// then start the member again.
    #[error(transparent)]
    Disk(#[from] FileError),
    /// Records that were already durable are damaged. No repair was attempted, because the member may already
    /// have acknowledged these records.
    ///
    /// If a majority of the other members is intact, recover by removing this member from the cluster and
    /// adding it again with an empty directory. The others then send it all the data. Without such a
    /// majority, restore the file from a copy of the disk.
    #[error(
        "{segment} is damaged at byte {offset}, where there should be {what}; remove this member from the \
         cluster and add it again with an empty directory, or restore the file"
    )]
    Rotten {
        /// The file.
        segment: String,
        /// The offset of the first damage.
        offset: u64,
        /// A description of the data that was expected at this offset.
        what: &'static str,
    },
    /// A file of the write-ahead log is missing. Recover as for [`WalError::Rotten`].
    #[error(
        "{segment} is missing; remove this member from the cluster and add it again with an empty directory, or \
         restore the file"
    )]
    Missing {
        /// The file.
        segment: String,
    },
    /// The last durable records are gone: the newest file was deleted, or the records were overwritten with zeros.
    /// Recover as for [`WalError::Rotten`].
    #[error(
        "{segment} has lost its records from byte {offset} on; remove this member from the cluster and add it again with \
         an empty directory, or restore the file"
    )]
    LostEnd {
        /// The file.
        segment: String,
        /// The offset of the first lost batch; 0 if the file is missing or blank.
        offset: u64,
    },
    /// The file has a version that this build cannot read. To recover, start a build that can read it.
    #[error("{segment} has version {version}; this build reads versions {VERSION_MIN} to {VERSION}")]
    UnknownVersion {
        /// The file.
        segment: String,
        /// Its version.
        version: u16,
    },
    /// A record has a valid checksum but cannot be decoded. Recover as for [`WalError::Rotten`].
    #[error("{segment} has a record at byte {offset} that cannot be read: {malformed}")]
    Malformed {
        /// The file.
        segment: String,
        /// The offset of the record.
        offset: u64,
        /// The decoding error.
        malformed: Malformed,
    },
    /// The record does not fit into the queue. The log is unchanged. Sync the queued records, or write a
    /// smaller record.
    #[error(
        "a record of {bytes} bytes does not fit into the queue, which has {queued} of at most {limit} bytes"
    )]
    TooLarge {
        /// The record's size.
        bytes: usize,
        /// The number of bytes that are queued already.
        queued: usize,
        /// The maximum number of bytes that may be queued.
        limit: usize,
    },
    /// The log has run out of segment numbers or batch numbers. This cannot happen in normal use, so its
    /// files must have been renamed. Recover as for [`WalError::Rotten`].
    #[error(
        "the write-ahead log's files have numbers that are too large, probably because files were renamed; remove \
         this member from the cluster and add it again with an empty directory, or restore the files"
    )]
    Exhausted,
    /// An earlier write or sync has failed. It is not retried, because only a restart can find out what is on
    /// the disk.
    #[error("the write-ahead log accepts no more records, because its disk has failed")]
    Poisoned,
}
