//! What all protocols share.
//!
//! ```text
//!   protocol   the interface of a pure state machine     executor   runs it: timers, log, sends after a sync
//!   wire  wal  messages as bytes; the write-ahead log
//!   id  time  random  quorum                             names, instants that are handed in, seeded randomness, majorities
//!   descriptors  system                                  those that a forked child has to close; real clocks, system calls
//!   line  declaration                                    what messages say in one line; what Python's classes are written from
//! ```

#![deny(unsafe_code)]

pub mod declaration;
#[cfg(feature = "member")]
#[expect(unsafe_code, reason = "a handler for forks closes descriptors")]
pub mod descriptors;
pub mod executor;
pub mod id;
pub mod line;
pub mod protocol;
pub mod quorum;
pub mod random;
#[cfg(feature = "member")]
#[expect(unsafe_code, reason = "system calls without a safe wrapper")]
pub mod system;
pub mod time;
pub mod wal;
pub mod wire;
