//! Members that keep a store together, and their clients.
//!
//! The way of a write, down the left side to the disks, and up the right side with the answer. Each arrow names the
//! type that is passed on:
//!
//! ```text
//!   client.kv["a"] = "1"                                         revision 7
//!     ▼ StoreCommand                                               ▲ StoreAnswer
//!   client    stamps it, so that it takes effect once            client    finds the call that waits
//!     ▼ RequestEnvelope                                                ▲ AnswerEnvelope
//!   net       a frame over TCP                                   net       a frame over TCP
//!     ▼ MemberRequest                                              ▲ MemberAnswer
//!   node      hands it to the member's thread                    node      finds the connection
//!     ▼ ReplicaRequest                                             ▲ MemberAnswer
//!   replica   passes it to the leader, notes who waits           replica   finds who waits
//!     ▼ LogCommand                                                 ▲ EntryAnswer
//!   raft      appends it to the log, sends it to the members     store     changes keys, locks and leases
//!     ▼ RaftRecord                                                 ▲ ReplicaEvent::Apply
//!   wal       writes it and syncs, on each member ─────────────► raft      commits it: a majority has it on disk
//! ```

#![forbid(unsafe_code)]

#[cfg(feature = "member")]
pub mod client;
pub(crate) mod lease;
#[cfg(feature = "member")]
pub mod net;
#[cfg(feature = "member")]
pub mod node;
pub mod raft;
pub mod replica;
pub mod state;
pub mod store;
