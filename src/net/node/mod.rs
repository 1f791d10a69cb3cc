//! A member: a [`Replica`](coterie_core::replica::Replica) of the [`Store`](coterie_core::store::Store) that
//! uses real sockets, a real disk and the clock.
//!
//! ```text
//!   any thread            the member's thread (a tokio runtime)                  thread "journal"
//!   ──────────            ─────────────────────────────────────                  ────────────────
//!   submit ────► Inbox ──► Driver ── effects, in order ──► wal ── Sync ──────────► write, fdatasync
//!   lease_read ─► Store ◄────┤ ▲                            ▲                           │
//!                            │ └──── Inbox ◄── frames ──┐   └─────────── Synced ◄───────┘
//!                            └──► Outgoing ──► sockets ─┘                         thread "snapshots"
//! ```
//!
//! - `driver`: takes the inputs, performs the effects of the replica in order, delays acknowledgements until
//!   the records before them are durable, and applies entries. It never blocks except to wait for the next
//!   input or alarm.
//! - `network`: connections to peers, from peers and from clients; `clients`: the requests on a client's
//!   connection.
//! - `files`, `directory`, `snapshots`: the disk. A write or a sync that fails ends the member and is never
//!   retried.
//! - `log`, `audit_file`: the member's log and its audit trail.
//! - `member`: the handle. Everything else is private.
//!
//! **Identity.** A member chooses a random id at its first start, and makes it durable in the write-ahead log
//! before it tells any other member. The member whose name sorts first learns the ids of all members in its
//! `peers`, and forms the cluster with them, unless one of them belongs to a cluster already. From then on,
//! the log determines the membership. Names and addresses are only hints, which the members exchange.
//!
//! **Threads.** One thread handles all inputs, because on a machine with few cores, a context switch can cost
//! as much as a whole write.

mod audit_file;
mod backup;
mod clients;
mod clock;
mod config;
mod directory;
mod driver;
mod failure;
mod files;
mod inbox;
mod log;
mod member;
mod network;
mod open_files;
mod requests;
mod reserve;
pub mod secrets;
mod shared;
mod snapshots;
mod threads;

pub use backup::{BackupWriter, RestoreTarget, RestoredMember, SavedBackup, StoppedMember, restore};
pub use config::{Certificates, Config, ConfigError, SecretSource};
pub use failure::MemberFailure;
pub use member::{Member, StartError, accept_loss};
pub use shared::{MemberPart, NodeStatus};
