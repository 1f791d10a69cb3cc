//! Why a member has stopped by itself.

use std::io;
use std::path::{Path, PathBuf};

use coterie_core::base::wal::{FileError, FileErrorReason, WalError};

use super::files::is_full;

/// The remedy for a data directory that cannot be used.
pub(super) const REPLACE: &str = "start this member with an empty directory and `--peers` or `--join`";

/// Why a member has stopped by itself, or did not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberFailure {
    /// The disk has failed, or its data is damaged. The member has acknowledged only what it had stored.
    #[error("{} {complaint}", path.display())]
    Storage {
        /// The file, or the directory.
        path: PathBuf,
        /// The offset in the file, if it is known.
        offset: Option<u64>,
        /// The problem and its remedy.
        complaint: String,
        /// Whether the only cause is a full disk.
        full: bool,
    },
    /// The cluster refuses this member. For example, the cluster already has a member with this name, and this member
    /// does not have that member's data.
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
    pub(super) fn storage(path: impl Into<PathBuf>, what: &str, error: &io::Error) -> Self {
        let full = is_full(error);
        let advice = if full { "; free disk space and start the member again" } else { "" };
        Self::Storage { path: path.into(), offset: None, complaint: format!("{what}: {error}{advice}"), full }
    }

    /// Returns the failure for a file or directory whose contents cannot be used.
    pub(super) fn damaged(
        path: impl Into<PathBuf>,
        offset: Option<u64>,
        complaint: impl Into<String>,
    ) -> Self {
        Self::Storage { path: path.into(), offset, complaint: complaint.into(), full: false }
    }

    /// Returns the failure of a member that has used its reserve of disk space to close gracefully.
    pub(super) fn crowded(directory: &Path) -> Self {
        let complaint = "is on a full disk: the member has completed its writes, transferred its leadership and stopped; free \
                         disk space and start it again";
        Self::Storage { path: directory.into(), offset: None, complaint: complaint.to_owned(), full: true }
    }

    /// Returns the failure for an error of the write-ahead log in `directory`.
    pub(super) fn journal(directory: &Path, error: &WalError) -> Self {
        match error {
            WalError::Disk(error) => Self::disk(directory, error),
            WalError::Rotten { segment, offset, what } => {
                let complaint = format!(
                    "is damaged at byte {offset}, where there should be {what}: while a majority of the other members \
                     works, {REPLACE}. Otherwise restore all \
                     members from a backup, best one of an intact member's directory, or accept the loss of all later writes: coterie accept-loss {}",
                    directory.parent().unwrap_or(directory).display()
                );
                Self::damaged(directory.join(segment), Some(*offset), complaint)
            }
            WalError::LostEnd { segment, offset } => {
                let state = if *offset == 0 {
                    "is missing or blank".to_owned()
                } else {
                    format!("ends at byte {offset}")
                };
                let complaint = format!(
                    "{state}, and acknowledged writes are lost: put this very file back or, while a majority of the other \
                     members works, {REPLACE}. Otherwise restore \
                     all members from a backup, or accept the loss of those writes: coterie accept-loss {}",
                    directory.parent().unwrap_or(directory).display()
                );
                Self::damaged(directory.join(segment), Some(*offset), complaint)
            }
            WalError::Missing { segment } => {
                let complaint = format!(
                    "is missing or blank: {REPLACE}, or put this very file back; an older copy would lose \
                     acknowledged writes"
                );
                Self::damaged(directory.join(segment), None, complaint)
            }
            WalError::UnknownVersion { segment, version } => {
                let complaint =
                    format!("is of version {version}, which this build cannot read: start a build that can");
                Self::damaged(directory.join(segment), Some(0), complaint)
            }
            WalError::Malformed { segment, offset, malformed } => {
                let complaint =
                    format!("has a record at byte {offset} that cannot be read ({malformed}): {REPLACE}");
                Self::damaged(directory.join(segment), Some(*offset), complaint)
            }
            WalError::Exhausted => Self::damaged(directory, None, error.to_string()),
            WalError::TooLarge { .. } | WalError::Poisoned => Self::Internal { complaint: error.to_string() },
        }
    }

    fn disk(directory: &Path, error: &FileError) -> Self {
        let advice = match error.reason {
            FileErrorReason::Full => "free disk space",
            FileErrorReason::Failed(_) => "check the disk",
        };
        Self::Storage {
            path: directory.join(&error.file),
            offset: None,
            complaint: format!("failed ({error}): the member has stopped; {advice} and start it again"),
            full: error.reason == FileErrorReason::Full,
        }
    }
}
