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
//! - [`scheduler`]: decides which worker runs which items, and when; a pure state machine that is passed the
//!   time.
//! - [`message`], [`ring`], `channel`: the message format, ring buffers in shared memory, and the protocol
//!   between the pool and a worker.
//! - [`arena`], [`parcel`]: shared memory for large buffers, which are written once and read in place;
//!   messages that refer to them.
//! - [`store`], [`functions`], [`backlog`]: a job's items and results; the functions that tasks call; offers
//!   that wait until there is room.
//! - `outgoing`, `driver`: connect the scheduler to real rings, threads and processes.
//! - `gate`: keeps the pool's threads out of Python while a user thread forks.
//! - `system`: calls to the operating system. All conditional code is there.

pub mod arena;
pub mod backlog;
pub mod functions;
pub mod message;
pub mod parcel;
pub mod ring;
pub mod scheduler;
pub mod store;

#[cfg(any(target_os = "linux", target_os = "macos"))]
pub mod channel;
#[cfg(any(target_os = "linux", target_os = "macos"))]
pub mod driver;
#[cfg(any(target_os = "linux", target_os = "macos"))]
pub mod gate;
#[cfg(any(target_os = "linux", target_os = "macos"))]
mod outgoing;
#[cfg(any(target_os = "linux", target_os = "macos"))]
pub mod system;
