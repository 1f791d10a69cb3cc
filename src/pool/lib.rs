//! The process pool: runs items on many workers, and survives the death of any of them.
//!
//! ```text
//!  user's threads ──offer, wait──▶ ┌────────────────────────────┐      ring, 256 KiB       ┌────────┐
//!                                  │ driver: one lock           │ ───── tasks ───────────▶ │ worker │
//!  dispatcher ──────pump─────────▶ │  scheduler (pure)          │ ◀──── results ────────── │        │
//!  supervisor ──deaths, starts───▶ │  store · functions · lanes │      words: claim,       └────────┘
//!                                  └────────────────────────────┘      tails, wake, bell        ⋮
//! ```
//!
//! # Scheduling items
//!
//! An *item* is one call of a function, and a *job* is a sequence of items, such as a map. The scheduler does no I/O:
//! you report what the workers did, and it assigns items to them through [`scheduler::Lanes`].
//!
//! ```
//! use std::ops::Range;
//!
//! use coterie_core::base::time::Instant;
//! use coterie_pool::scheduler::{JobId, Lanes, PoolSettings, Scheduler};
//!
//! struct Handed(Vec<(usize, Range<u64>)>);
//!
//! impl Lanes for Handed {
//!     fn hand(&mut self, worker: usize, _: JobId, items: Range<u64>) -> u64 {
//!         self.0.push((worker, items.clone()));
//!         items.end - items.start // there was room for all of them
//!     }
//!     fn recall(&mut self, _: usize, _: impl Fn(u64) -> u64) -> u64 { 0 }
//!     fn kill(&mut self, _: usize) {}
//!     fn retire(&mut self, _: usize) {}
//! }
//!
//! let mut scheduler = Scheduler::new(PoolSettings { workers: 2, retries: 1, ..PoolSettings::default() });
//! let (job, now, mut handed) = (0, Instant::ZERO, Handed(Vec::new()));
//! scheduler.start(0, now);
//! scheduler.start(1, now);
//! scheduler.open(job, 1);
//! scheduler.offer(job, 100);
//!
//! // Until the time of an item is known, each worker gets one.
//! scheduler.poll(now, &mut handed);
//! assert_eq!(handed.0, [(0, 0..1), (1, 1..2)]);
//!
//! // Worker 0 begins its item and dies. Its replacement retries the item.
//! scheduler.claimed(0, 1, now);
//! assert_eq!(scheduler.died(0), None);
//! scheduler.start(0, now);
//! scheduler.poll(now, &mut handed);
//! assert_eq!(handed.0[2], (0, 0..1));
//! ```
//!
//! # Passing a message
//!
//! Each worker has a ring for tasks and a ring for results. Here one thread plays both sides.
//!
//! ```
//! use std::sync::Arc;
//!
//! use coterie_pool::channel::{NextTask, PoolMemory, WorkerChannel, WorkerLane};
//! use coterie_pool::message::{BodyKind, Header};
//! use coterie_pool::ring::ReaderResult;
//!
//! let memory = Arc::new(PoolMemory::private(1)?);
//! let (mut pool, mut worker) = (WorkerLane::new(&memory, 0), WorkerChannel::new(memory, 0));
//! assert!(pool.write_message(Header::new(BodyKind::Str, 0, 4), b"ping"));
//! pool.hand(1);
//!
//! assert_eq!(worker.claim(), NextTask::Item);
//! assert!(matches!(worker.read(), ReaderResult::Message(_, b"ping")));
//! assert!(worker.write(BodyKind::Str, b"pong"));
//! assert!(matches!(pool.read_one(), ReaderResult::Message(_, b"pong")));
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! # Modules
//!
//! - [`scheduler`]: decides which worker runs which items, and when; a pure state machine that takes the
//!   current time as an argument.
//! - [`message`], [`ring`], `channel`: the message format, ring buffers in shared memory, and the protocol
//!   between the pool and a worker.
//! - [`arena`], [`parcel`]: shared memory for large buffers, which are written once and read in place,
//!   and the messages that refer to those buffers.
//! - [`store`], [`functions`], [`backlog`]: a job's items and results; the functions that tasks call; offered
//!   items that are waiting for room in the pool.
//! - `outgoing`, `driver`: connect the scheduler to real rings, threads and processes.
//! - `gate`: keeps the pool's threads out of Python while a user thread forks.
//! - `system`: calls to the operating system. All platform-specific code is there.

pub mod arena;
pub mod backlog;
pub mod channel;
pub mod driver;
pub mod functions;
pub mod gate;
pub mod message;
mod outgoing;
pub mod parcel;
pub mod ring;
pub mod scheduler;
pub mod store;
pub mod system;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Takes a lock even if it is poisoned. A panic under a lock is a bug in this crate, but a half-updated state is
/// still better than a pool that hangs.
fn locked<T>(lock: &Mutex<T>) -> MutexGuard<'_, T> {
    lock.lock().unwrap_or_else(PoisonError::into_inner)
}
