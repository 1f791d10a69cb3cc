//! Idle connections to backends. They are only a cache, so they are closed when a descriptor is needed for other work.
//!
//! The limit of open files applies to the whole process. So any proxy may close the idle connections of any other.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};

use tokio::time::Instant;

use super::locked;
use super::stream::Stream;
use crate::descriptors::forks;
use crate::system::sockets::is_out_of_sockets;

/// A backend's idle connections, each with the time of its last use, oldest first.
pub(super) type IdlePool = Mutex<Vec<(Stream, Instant)>>;

/// The pools of one process. A forked child has its own registry: its parent's sockets are closed in the child, and
/// their locks may be held forever.
#[derive(Default)]
struct Registry {
    pools: Mutex<Vec<Weak<IdlePool>>>,
    child: OnceLock<Box<Self>>,
}

pub(super) fn new_pool() -> Arc<IdlePool> {
    let pool = Arc::default();
    let mut pools = pools();
    pools.retain(|other| other.strong_count() > 0);
    pools.push(Arc::downgrade(&pool));
    pool
}

/// Returns the number of idle connections in the process.
pub(super) fn count() -> usize {
    pools().iter().filter_map(Weak::upgrade).map(|pool| locked(&pool).len()).sum()
}

/// Calls `open`, which takes a descriptor. While none is free, closes idle connections and calls it again.
pub(super) fn with_descriptor<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let mut may_retry = true;
    loop {
        match open() {
            // Try once more even if nothing was left to close, because another thread may just have closed the rest.
            Err(error) if may_retry && is_out_of_sockets(&error) => may_retry = close_oldest(),
            result => return result,
        }
    }
}

/// Like [`with_descriptor`], for an asynchronous `open`.
pub(super) async fn with_descriptor_async<T, F>(open: impl Fn() -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let mut may_retry = true;
    loop {
        match open().await {
            Err(error) if may_retry && is_out_of_sockets(&error) => may_retry = close_oldest(),
            result => return result,
        }
    }
}

/// Closes the older half of each pool, and returns whether there was any connection. Closing only one would keep the
/// process at its limit, where the rest of the program can open nothing.
pub(super) fn close_oldest() -> bool {
    let mut has_closed = false;
    for pool in pools().iter().filter_map(Weak::upgrade) {
        let mut idle = locked(&pool);
        let half = idle.len().div_ceil(2);
        idle.drain(..half);
        has_closed |= half > 0;
    }
    has_closed
}

fn pools() -> MutexGuard<'static, Vec<Weak<IdlePool>>> {
    static FIRST: Registry = Registry { pools: Mutex::new(Vec::new()), child: OnceLock::new() };
    let own = (0..forks()).fold(&FIRST, |parent, _| parent.child.get_or_init(Box::default));
    locked(&own.pools)
}
