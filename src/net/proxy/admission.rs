//! Limits the number of client connections, and decides which connection to close when a new client is waiting at the
//! limit.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::{ROUND, Throttle, idle, locked};
use crate::descriptors::MarkedDescriptor;
use crate::system::children::Descriptor;
use crate::system::{descriptor_limit, open_descriptors};

/// The number of descriptors that clients leave for buffered bodies, health checks and the rest of the program.
const RESERVE: usize = 64;
/// How many bodies may always be sent from files, on descriptors of the reserve. Otherwise all could wait for each other.
const FILES_MIN: usize = 8;

/// How long a connection must be idle before it may be closed to make room for a new client. On a connection
/// that was used more recently, the next request may well be in flight already.
pub(super) const IDLE_MIN: Duration = Duration::from_secs(1);

pub(super) struct Admission {
    connections_max: usize,
    /// How many clients the process has descriptors for, and when that was counted.
    room: Mutex<Option<(usize, Instant)>>,
    open: AtomicUsize,
    /// The number of requests that need a third descriptor, because their body is sent from a file.
    files: AtomicUsize,
    closed: Notify,
    /// Idle connections wait for this notification. They are woken in the order in which they began to wait.
    eviction: Notify,
    is_crowded: AtomicBool,
    warnings: Throttle,
}

/// Counts a client's connection as open until it is dropped.
pub(super) struct Permit(Arc<Admission>);

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
        self.0.closed.notify_waiters();
    }
}

/// Counts a request's third descriptor until it is dropped.
pub(super) struct FilePermit<'a>(&'a Admission);

impl Drop for FilePermit<'_> {
    fn drop(&mut self) {
        self.0.files.fetch_sub(1, Ordering::Relaxed);
        self.0.closed.notify_waiters();
    }
}

impl Admission {
    pub(super) fn new(connections_max: usize) -> Self {
        Self {
            connections_max,
            room: Mutex::default(),
            open: AtomicUsize::new(0),
            files: AtomicUsize::new(0),
            closed: Notify::new(),
            eviction: Notify::new(),
            is_crowded: AtomicBool::new(false),
            warnings: Throttle::default(),
        }
    }

    /// Returns a permit for a new client. At the limit, this evicts connections that are between requests, and waits
    /// until there is room. `requests` counts the open requests, each of which has a connection to a backend.
    pub(super) async fn admit(self: &Arc<Self>, client: &TcpStream, requests: &AtomicU64) -> Permit {
        loop {
            let limit = self.connections_max.min(self.beside_files(self.room(client, requests)));
            if self.open.load(Ordering::Relaxed) < limit {
                self.open.fetch_add(1, Ordering::Relaxed);
                return Permit(Arc::clone(self));
            }
            let _mark = MarkedDescriptor::of(client);
            if self.warnings.allows() {
                let remedy = if limit < self.connections_max {
                    "the limit of open files (ulimit -n)"
                } else {
                    "connections (--connections)"
                };
                tracing::warn!(
                    target: "coterie::proxy",
                    "all {limit} connections are in use, so idle ones are closed and new clients may wait; raise {remedy}"
                );
            }
            self.is_crowded.store(true, Ordering::Relaxed);
            self.eviction.notify_one();
            // The timeout notices descriptors that the rest of the program has closed.
            let _ = timeout(ROUND, self.closed.notified()).await;
            self.is_crowded.store(false, Ordering::Relaxed);
            self.cancel_eviction();
        }
    }

    /// Waits until a request whose body is in a file may also open a connection to a backend.
    pub(super) async fn admit_file(&self) -> FilePermit<'_> {
        loop {
            let room = locked(&self.room).map_or(usize::MAX, |(clients, _)| clients);
            if self.files.load(Ordering::Relaxed) < FILES_MIN
                || self.open.load(Ordering::Relaxed) < self.beside_files(room)
            {
                self.files.fetch_add(1, Ordering::Relaxed);
                return FilePermit(self);
            }
            let _ = timeout(ROUND, self.closed.notified()).await;
        }
    }

    /// Returns what is left of the `room` for clients. Two files take as many descriptors as one client.
    fn beside_files(&self, room: usize) -> usize {
        room.saturating_sub(self.files.load(Ordering::Relaxed).div_ceil(2))
    }

    /// Returns how many clients fit into the limit of open files, if each also gets a connection to a backend.
    fn room(&self, client: &TcpStream, requests: &AtomicU64) -> usize {
        let mut room = locked(&self.room);
        if let Some((clients, counted)) = *room
            && counted.elapsed() < ROUND
        {
            return clients;
        }
        let Some(limit) = descriptor_limit().map(|limit| limit as usize) else { return usize::MAX };
        let open = self.open.load(Ordering::Relaxed);
        // Counting takes time for each descriptor. A new socket gets the lowest free number, so low means plenty.
        if open.max(client.descriptor() as usize) < limit / 4 {
            *room = None;
            return usize::MAX;
        }
        let own = open + self.files.load(Ordering::Relaxed) + requests.load(Ordering::Relaxed) as usize;
        // Idle connections to backends take no room, because they are closed when their descriptors are needed.
        let others = (open_descriptors().unwrap_or(0) as usize).saturating_sub(own + idle::count());
        let free = limit.saturating_sub(others);
        let clients = ((free - RESERVE.min(free / 4)) / 2).max(1);
        room.insert((clients, Instant::now())).0
    }

    /// Closes an idle client's connection, if there is one, because the process has no descriptor left for a new client.
    pub(super) fn free_descriptor(&self) {
        *locked(&self.room) = None;
        self.eviction.notify_one();
        self.cancel_eviction();
    }

    /// Consumes a notification that no idle connection has taken. It would close the next one that becomes idle.
    fn cancel_eviction(&self) {
        pin!(self.eviction.notified()).enable();
    }

    /// Runs a client's `handshake` within `limit`. A client that stalls in it can be evicted like an idle one.
    pub(super) async fn handshake<T>(
        &self,
        limit: Duration,
        handshake: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let evicted = async {
            sleep(IDLE_MIN).await;
            self.evicted().await;
        };
        tokio::select! {
            biased;
            result = timeout(limit, handshake) => result?,
            () = evicted => Err(io::Error::other("its handshake has stalled, and a new client needs the connection")),
        }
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
