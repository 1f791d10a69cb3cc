//! Limits the number of client connections, and decides which connection to close when a new client is waiting at the
//! limit.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::Throttle;
use crate::descriptors::MarkedDescriptor;

/// How long a connection must be idle before it may be closed to make room for a new client. On a connection
/// that was used more recently, the next request may well be in flight already.
pub(super) const IDLE_MIN: Duration = Duration::from_secs(1);

pub(super) struct Admission {
    limit: usize,
    permits: Arc<Semaphore>,
    /// Idle connections wait for this notification. They are woken in the order in which they began to wait.
    eviction: Notify,
    is_crowded: AtomicBool,
    warnings: Throttle,
}

impl Admission {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            permits: Arc::new(Semaphore::new(limit)),
            eviction: Notify::new(),
            is_crowded: AtomicBool::new(false),
            warnings: Throttle::default(),
        }
    }

    /// Returns a permit for a new client. If the connection limit is reached, this evicts a connection that
    /// is between requests, and waits until a permit is free.
    pub(super) async fn admit(&self, client: &TcpStream) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            return Some(permit);
        }
        let _mark = MarkedDescriptor::of(client);
        if self.warnings.allows() {
            tracing::warn!(
                target: "coterie::proxy",
                "all {} connections are in use, so idle ones are closed and new clients may wait; raise connections (--connections)",
                self.limit
            );
        }
        self.is_crowded.store(true, Ordering::Relaxed);
        self.eviction.notify_one();
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok();
        self.is_crowded.store(false, Ordering::Relaxed);
        // If no idle connection has consumed the notification, consume it here. Otherwise it would needlessly
        // close the next connection that becomes idle.
        pin!(self.eviction.notified()).enable();
        permit
    }

    /// Waits until the calling connection, which is idle, should close.
    pub(super) async fn evicted(&self) {
        self.eviction.notified().await;
    }

    /// Returns whether the calling connection should close after its response, to make room for a waiting client.
    /// Without this, clients that are never idle could keep all others out.
    pub(super) fn should_yield(&self) -> bool {
        self.is_crowded.load(Ordering::Relaxed) && self.is_crowded.swap(false, Ordering::Relaxed)
    }
}
