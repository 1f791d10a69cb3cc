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
//!   rpc       a frame over TCP                                   rpc       a frame over TCP
//!     ▼ MemberRequest                                              ▲ MemberAnswer
//!   node      hands it to the member's thread                    node      finds the connection
//!     ▼ ReplicaRequest                                             ▲ MemberAnswer
//!   replica   passes it to the leader, notes who waits           replica   finds who waits
//!     ▼ LogCommand                                                 ▲ EntryAnswer
//!   raft      appends it to the log, sends it to the members     store     changes keys, locks and leases
//!     ▼ RaftRecord                                                 ▲ ReplicaEvent::Apply
//!   wal       writes it and syncs, on each member ─────────────► raft      commits it: a majority has it on disk
//! ```

#![deny(unsafe_code)]

pub mod client;
#[expect(unsafe_code, reason = "a handler for forks closes descriptors")]
pub mod descriptors;
pub mod node;
pub mod proxy;
pub mod rpc;
#[expect(unsafe_code, reason = "system calls without a safe wrapper")]
pub mod system;
