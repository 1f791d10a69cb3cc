//! The label of a lease, which names the client's host and process to operators.
//!
//! A lock has a label in its own value. The values of elections and semaphores have another meaning, so their contenders
//! are named through their leases. The label is the value of a read lock that all clients share. It costs one write
//! for each lease, and is deleted with the lease. `python/coterie/_cluster/client/holders.py` reads it.

use std::sync::Arc;

use bytes::Bytes;
use coterie_core::base::time::Instant;
use coterie_core::store::{LeaseId, LockKind, StoreCommand};

use super::ClientFailure;
use super::calls::ClientInner;
use crate::system::{host_name, unix_time};

/// The name of the read lock. Lists of locks leave out all names below `coterie/lease/`.
const LABEL_LOCK: &[u8] = b"coterie/lease/label";

impl ClientInner {
    /// Writes the label of a lease in the background, unless the lease has one. No acquisition depends on the result.
    pub(super) fn label(self: &Arc<Self>, lease: LeaseId, deadline: Instant) {
        // A simulated run must not depend on the real host, process or time.
        if self.transport.is_simulated() || !self.leases.set_labeled(lease, true) {
            return;
        }
        let time_and_process = format!("{:.3} {} ", unix_time().as_secs_f64(), std::process::id());
        let command = StoreCommand::AcquireFor {
            lock_kind: LockKind::Reader,
            name: Bytes::from_static(LABEL_LOCK),
            lease,
            value: [time_and_process.into_bytes(), host_name()].concat().into(),
            wait: false,
        };
        let leases = Arc::clone(&self.leases);
        self.command(&command, deadline, move |answer| {
            // After an outage, the next acquisition tries again. A refusal, as by a role, would only be repeated.
            if matches!(answer, Err(ClientFailure::Unavailable(_) | ClientFailure::Unknown(_))) {
                leases.set_labeled(lease, false);
            }
        });
    }
}
