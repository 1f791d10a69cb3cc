//! Why a call could not be answered.

use coterie_core::base::id::NodeId;
use coterie_core::replica::asks::{RefusalReason, ReplicaError, is_transient};
use coterie_core::store::StoreRefusal;

/// Why a call failed. Unless the failure is [`ClientFailure::Unknown`], the request had no effect and never will.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientFailure {
    /// The call timed out because no member was reachable or there was no leader.
    #[error("{0}")]
    Unavailable(String),
    /// The wait for a lock is over, and no member has said whether the lock is held.
    #[error("{why}")]
    Unanswered {
        /// Why no answer came.
        why: String,
        /// Whether the client had found the cluster unavailable by the end of the caller's own wait.
        was_unavailable: bool,
    },
    /// The request may have taken effect, or may still do so. The text says who has not answered, if that is known.
    #[error("the outcome is unknown: no answer came in time, and the request may have taken effect{}", .0.as_ref().map_or_default(|why| format!("; {why}")))]
    Unknown(Option<String>),
    /// Only the leader accepts this request, and the member that received it is not the leader.
    #[error("the member that was asked is not the leader of term {term}")]
    NotLeader {
        /// The Raft term.
        term: u64,
        /// The leader of that term, if known.
        leader: Option<NodeId>,
    },
    /// A limit is reached. Retry later.
    #[error("overloaded: {limit} is reached; ask again later")]
    Overloaded {
        /// The name of the setting whose limit was reached.
        limit: String,
    },
    /// The store has refused the request.
    #[error(transparent)]
    Refused(StoreRefusal),
    /// A member has refused the request. The string gives the reason.
    #[error("{0}")]
    Rejected(String),
    /// Equally many of the client's addresses belong to two clusters.
    #[error("{0}")]
    AmbiguousCluster(String),
    /// The member is of a release that does not know the request.
    #[error("the member does not understand the request")]
    Unsupported,
    /// The lease has expired, or a member has detected that the lease's holder is gone.
    #[error("the lease has expired")]
    LeaseLost,
    /// This client, or the member that it is connected to, was closed.
    #[error("stopped: {0}")]
    Stopped(String),
    /// The client has closed itself, because its cluster was restored or replaced.
    #[error("stopped: {0}")]
    Replaced(String),
    /// The client could not authenticate to the members.
    #[error("{0}")]
    Auth(String),
    /// The answer does not match the request, which is a bug in Coterie.
    #[error("{0}")]
    Internal(&'static str),
}

impl ClientFailure {
    /// Returns the failure of a request that has reached a member, but no majority.
    pub(super) fn no_majority(why: &str) -> Self {
        Self::Unavailable(format!("no majority of the members answered in time: {why}"))
    }

    /// Whether a member is overloaded, but may have room for the request in a moment.
    pub(super) fn is_brief_overload(&self) -> bool {
        matches!(self, Self::Overloaded { limit } if is_transient(limit))
    }
}

impl From<ReplicaError> for ClientFailure {
    fn from(error: ReplicaError) -> Self {
        match error {
            ReplicaError::NotLeader { term, leader } => Self::NotLeader { term, leader },
            ReplicaError::Overloaded { limit } => Self::Overloaded { limit: limit.into_owned() },
            ReplicaError::TooLarge { bytes, limit } => Self::Refused(StoreRefusal::TooLarge { bytes, limit }),
            ReplicaError::TimedOut => {
                Self::no_majority("there was no leader, or the member that was asked was cut off")
            }
            ReplicaError::LeaseNotFound => Self::LeaseLost,
            ReplicaError::Malformed => Self::Unsupported,
            ReplicaError::Refused(RefusalReason::AmbiguousCluster(why)) => Self::AmbiguousCluster(why),
            ReplicaError::Refused(why) => Self::Rejected(why.to_string()),
            ReplicaError::Stopped(why) => Self::Stopped(why.into_owned()),
            ReplicaError::Unauthorized(why) | ReplicaError::Denied(why) => Self::Auth(why),
            // Commands in a session are retried after these errors, so reaching this arm means that no attempts are
            // left.
            ReplicaError::SessionExpired | ReplicaError::Unknown => Self::Unknown(None),
        }
    }
}
