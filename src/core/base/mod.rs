//! The building blocks that all protocols share.
//!
//! ```text
//!   protocol   the interface of a pure state machine     executor   runs it: timers, log, sends after a sync
//!   wire  wal  messages as bytes; the write-ahead log
//!   id  time  random  quorum                             names, instants that are handed in, seeded randomness, majorities
//!   line  declaration                                    what messages say in one line; what Python's classes are written from
//! ```

pub mod declaration;
pub mod executor;
pub mod id;
pub mod line;
pub mod protocol;
pub mod quorum;
pub mod random;
pub mod time;
pub mod wal;
pub mod wire;
