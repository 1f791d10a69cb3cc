//! The protocols of Coterie, as state machines without I/O.
//!
//! ```text
//!  verification         simulations in virtual time, and checkers of their histories
//!  store                keys, locks, leases and queues: the state that a replica keeps
//!  replica              applies Raft's log to a state, once for each request; with `lease` and `state`
//!  raft  textbook       consensus; small protocols for teaching and first experiments
//!  ring  balance        keys → nodes, requests → backends
//!  base                 ids, instants, randomness, messages as bytes, the write-ahead log
//! ```
//!
//! Nothing here reads a clock, opens a file or a socket, or starts a thread, and all randomness comes from a seed.

#![deny(unsafe_code)]

// The derive macros refer to this crate by name, because other crates use them, too.
extern crate self as coterie_core;

pub mod balance;
pub mod base;
mod lease;
pub mod raft;
pub mod replica;
pub mod ring;
pub mod state;
pub mod store;
pub mod textbook;
pub mod verification;
