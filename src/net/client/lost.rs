//! Whether an acquired lock is still held.
//!
//! The client relies on a lease only until the earliest time at which a member could end it. Each call of
//! [`Lost::is_lost`] checks whether that time has passed. An operator can also free a lock by deleting its
//! key. To notice this, the client asks a member for the key after each renewal of the lease.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::replica::Consistency;
use coterie_core::store::{CommandOutcome, LeaseId, OperationOutcome, RangeQuery, Revision, StoreQuery};

use super::calls::ClientInner;
use crate::system::locked;

/// The timeout for asking a member whether a key exists.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Reports that a lock is lost, either because its lease was lost or because its key was deleted.
#[derive(Default)]
pub struct Lost {
    inner: Weak<ClientInner>,
    lease: LeaseId,
    pub(super) key: Bytes,
    pub(super) token: Revision,
    over: AtomicBool,
    /// Whether the holder has released the lock. From then on, `over` does not change.
    settled: AtomicBool,
    /// The callbacks by id. Each is called once, when the lock is lost.
    hear: Mutex<BTreeMap<u64, Box<dyn FnOnce() + Send>>>,
}

impl Lost {
    pub(super) fn new(inner: &Arc<ClientInner>, lease: LeaseId, key: Bytes, token: Revision) -> Self {
        Self { inner: Arc::downgrade(inner), lease, key, token, ..Self::default() }
    }

    /// Whether the lock is lost. This method checks the clock directly, so it does not
    /// depend on another thread.
    pub fn is_lost(&self) -> bool {
        if !self.over.load(Ordering::Acquire) && !self.settled.load(Ordering::Acquire) {
            let inner = self.inner.upgrade();
            // If the client was dropped, nothing renews the lease any more.
            if inner.is_none_or(|inner| !inner.lease_lives(self.lease)) {
                self.lose();
            }
        }
        self.over.load(Ordering::Acquire)
    }

    /// Returns how long the lock's lease lasts if no further renewal succeeds.
    pub fn time_left(&self) -> Duration {
        let left = |inner: Arc<ClientInner>| Some(inner.leases.trusted_until(self.lease)? - inner.now());
        self.inner.upgrade().and_then(left).unwrap_or_default()
    }

    /// Calls `hear` on the thread that notices the loss, or at once if the lock is lost already. `hear` must
    /// not block. Returns an id for [`Lost::stop_listening`].
    pub fn listen(&self, hear: impl FnOnce() + Send + 'static) -> u64 {
        // `lose` sets `over` under this mutex, so exactly one of `lose` and `listen` runs the callback.
        let mut all = locked(&self.hear);
        let id = all.last_key_value().map_or(0, |(last, _)| last + 1);
        if self.over.load(Ordering::Acquire) {
            drop(all);
            hear();
        } else {
            all.insert(id, Box::new(hear));
        }
        id
    }

    /// Drops a callback that has not been called. Its id may then be reused for another callback.
    pub fn stop_listening(&self, id: u64) {
        locked(&self.hear).remove(&id);
    }

    pub(super) fn settle(&self) {
        self.settled.store(true, Ordering::Release);
    }

    pub(super) fn lose(&self) {
        if self.settled.load(Ordering::Acquire) {
            return;
        }
        let mut listeners = locked(&self.hear);
        self.over.store(true, Ordering::Release);
        let all = std::mem::take(&mut *listeners);
        // Release the mutex first, because a callback may call `listen`.
        drop(listeners);
        for hear in all.into_values() {
            hear();
        }
    }

    /// Asks a member whether the lock's key still exists.
    pub(super) fn check(self: &Arc<Self>, inner: &Arc<ClientInner>) {
        let this = Arc::clone(self);
        let query = StoreQuery::Range(RangeQuery { keys_only: true, ..RangeQuery::one(self.key.clone()) });
        inner.query(&query, Consistency::Lease, inner.now() + QUERY_TIMEOUT, move |answer| {
            // Ignore a failed query. If the key was created at another revision, it belongs to a later acquisition.
            if let Ok(answer) = answer
                && let CommandOutcome::Done(OperationOutcome::Range { entries, .. }) = answer.reply
                && entries.first().is_none_or(|entry| entry.create_revision != this.token)
            {
                this.lose();
            }
        });
    }
}
