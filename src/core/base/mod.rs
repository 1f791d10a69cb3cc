//! The building blocks that all protocols share.
//!
//! ```text
//!   protocol  executor        the interface of a pure state machine; a driver for its timers and its log
//!   wire  wal                 the binary encoding of messages; the write-ahead log
//!   id  time  random  quorum  ids, instants, seeded random numbers, majorities
//!   line  declaration         a one-line text format for messages; metadata to generate Python classes
//!   describe                  messages as values with named fields, for traces
//! ```

pub mod declaration;
pub mod describe;
pub mod executor;
pub mod id;
pub mod line;
pub mod protocol;
pub mod quorum;
pub mod random;
pub mod time;
pub mod wal;
pub mod wire;
