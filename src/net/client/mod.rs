//! A client of a cluster: sessions, retries, leases that are kept alive, locks, watches.
//!
//! ```text
//!   Client ── stamps, deadlines ──┐
//!   leases ── renewals, loss ─────┼──► Transport ──► a member: `memory:`, simulated, in this process, or over TCP
//!   locks, watches ───────────────┘        └── answers each request once, resends repeatable ones
//! ```
//!
//! Calls do not block: each takes a callback, which runs on the thread that receives the answer. That may be
//! the caller's own thread, if it waits in [`Client::wait`].
//!
//! **Exactly once.** Every command carries a session id and a sequence number
//! ([`SessionStamp`](coterie_core::replica::SessionStamp)). The client opens the session for its first
//! command. When a caller stops waiting for a command, the client marks the command's sequence number as
//! answered. If a command with that number arrives later, the members do not apply it.
//!
//! **Leases.** The client's position in a lock's queue is tied to one of its leases, and ends with that
//! lease. One lease can serve many locks. But two concurrent acquisitions of the same lock never share a
//! lease, so two threads of one client exclude each other just as two clients do. A thread renews the leases,
//! and no Python code can delay that thread. Each check for a lost lease reads the clock. So the client
//! detects a loss before any member can give the lock to another client.
//!
//! **Sessions are not leases.** A session makes each command take effect once, and the members discard idle
//! sessions. A lease shows that a process is alive. If locks depended on sessions, an idle holder would lose
//! its lock when the members discard its session to make room for busier clients.

mod batches;
mod calls;
mod deadlines;
mod failure;
mod holders;
mod labels;
mod leases;
mod local;
mod locks;
mod lost;
mod memory;
mod memory_driver;
mod network;
mod outages;
mod rates;
mod simulated;
mod stamps;
mod transfer;
mod transport;
mod turns;
mod watch;

pub use calls::{Client, ClientSettings, OnDone};
pub use failure::ClientFailure;
pub use local::Local;
pub use locks::{AcquireOptions, Acquisition, HeldLock};
pub use lost::Lost;
pub use memory::MemoryMember;
pub use network::{ClientNetwork, Endpoints};
pub use simulated::{Host, HostFault, SimulatedCluster};
pub use transport::{AnswerHandler, Transport, WatchHandler};
pub use turns::{WaitingCall, park};
pub use watch::{EventBatch, Watcher};

pub use crate::system::now;
