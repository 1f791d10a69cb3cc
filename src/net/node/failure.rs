//! The failures that make a member stop.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;

use coterie_core::base::wal::{FileErrorReason, WalError};

use super::directory::DataDirectory;
use super::files::is_full;

/// The remedy for a data directory that cannot be used.
pub(super) const REPLACE: &str = "start this member with an empty directory and `--peers` or `--join`";

/// The result of an operation on the files of a member.
pub(super) type StorageResult<T> = Result<T, MemberFailure>;

/// A failure that stopped a member or prevented it from starting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberFailure {
    /// The disk has failed, or its data is damaged. The member never acknowledged a write that it had not stored.
    #[error("{} {complaint}", path.display())]
    Storage {
        /// The file, or the directory.
        path: PathBuf,
        /// The offset in the file, if it is known.
        offset: Option<u64>,
        /// The problem and its remedy.
        complaint: String,
    },
    /// The cluster refuses this member. For example, this member uses the name of an existing member but does
    /// not have the existing member's data.
    #[error("{complaint}")]
    Refused {
        /// The problem and its remedy.
        complaint: String,
    },
    /// A bug in this library. Please report it.
    #[error("{complaint}")]
    Internal {
        /// The description of the error.
        complaint: String,
    },
}

impl MemberFailure {
    pub(super) fn internal(complaint: impl Display) -> Self {
        Self::Internal { complaint: complaint.to_string() }
    }

    /// Returns the failure for a file or directory that cannot be used.
    pub(super) fn unusable(path: impl Into<PathBuf>, complaint: impl Into<String>) -> Self {
        Self::Storage { path: path.into(), offset: None, complaint: complaint.into() }
    }

    pub(super) fn storage(path: impl Into<PathBuf>, what: &str, error: &io::Error) -> Self {
        let advice = if is_full(error) { "; free disk space and start the member again" } else { "" };
        Self::unusable(path, format!("{what}: {error}{advice}"))
    }

    /// Converts an error from the write-ahead log in `directory` into a failure.
    pub(super) fn journal(directory: &DataDirectory, error: &WalError) -> Self {
        let accept_loss = format!("coterie accept-loss {}", crate::system::shell_word(&directory.path));
        let (file, offset, complaint) = match error {
            WalError::Disk(error) => {
                let is_full = error.reason == FileErrorReason::Full;
                let remedy = if is_full { "free disk space" } else { "check the disk" };
                let stop = format!("the member has stopped; {remedy} and start it again");
                (&error.file, None, format!("failed ({error}): {stop}"))
            }
            WalError::Rotten { segment, offset, what } => {
                let complaint = format!(
                    "is damaged at byte {offset}, where there should be {what}: while a majority of the other members \
                     works, {REPLACE}. Otherwise restore all members from a backup, best one of an intact member's \
                     directory, or accept the loss of all later writes: {accept_loss}"
                );
                (segment, Some(*offset), complaint)
            }
            WalError::LostEnd { segment, offset } => {
                let state =
                    if *offset == 0 { "is missing or blank" } else { &format!("ends at byte {offset}") };
                let complaint = format!(
                    "{state}, and acknowledged writes are lost: put this very file back or, while a majority of the \
                     other members works, {REPLACE}. Otherwise restore all members from a backup, or accept the loss \
                     of those writes: {accept_loss}"
                );
                (segment, Some(*offset), complaint)
            }
            WalError::Missing { segment } => {
                let remedy = "put this very file back; an older copy would lose acknowledged writes";
                (segment, None, format!("is missing or blank: {REPLACE}, or {remedy}"))
            }
            WalError::UnknownVersion { segment, version } => {
                let remedy = "start a build that can";
                (segment, Some(0), format!("is of version {version}, which this build cannot read: {remedy}"))
            }
            WalError::Malformed { segment, offset, malformed } => {
                let problem = format!("has a record at byte {offset} that cannot be read ({malformed})");
                (segment, Some(*offset), format!("{problem}: {REPLACE}"))
            }
            WalError::Exhausted => return Self::unusable(directory.wal(), error.to_string()),
            WalError::TooLarge { .. } | WalError::Poisoned => return Self::internal(error),
        };
        Self::Storage { path: directory.wal().join(file), offset, complaint }
    }
}
