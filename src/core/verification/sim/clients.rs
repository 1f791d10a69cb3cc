//! The clients of a replicated store, and their operations.

use std::time::Duration;

/// The clients of a replicated store. Each client has one operation in progress at a time, and may send it to
/// any member.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientWorkload {
    /// The number of clients. Default 3.
    pub count: u64,
    /// The number of operations started per second, summed over all clients. Default 100.
    pub rate: f64,
    /// The kinds of operations to run, each with equal probability. Default: all kinds.
    pub operations: Vec<ClientOperation>,
    /// The number of keys. Default 10.
    pub keys: u64,
    /// The timeout of each request. If a command times out after a member has forwarded it, its outcome is
    /// unknown. A client waits between 0.25 and 2 times this duration for an answer. It then switches to another
    /// member, and either retries the command within its session or starts a new operation. Default 500 ms.
    pub timeout: Duration,
    /// After a timeout, a client sends up to this many extra writes to the same member, without waiting for
    /// answers. These writes make an isolated leader's log longer than the other members' logs. Default 0.
    pub writes_after_timeout: u64,
}

/// A kind of client operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ClientOperation {
    /// Sets a key to a value that no other operation writes.
    Put,
    /// Reads a key. The result reflects all writes that were acknowledged before the read began.
    Get,
    /// Like [`Get`](ClientOperation::Get), but the read relies on the leader's lease if the leader holds one.
    LeaseGet,
    /// Reads a key from the state that the member has applied, which may be stale.
    StaleGet,
    /// Sets a key if its value is still the one that the client last saw.
    CompareAndSwap,
    /// Appends to a key's value: reads it, and sets the longer value if the key has not changed since.
    Append,
    /// Deletes a key.
    Delete,
    /// Opens sessions, and sends most commands within a session, so that they take effect at most once. A client
    /// may close its session, or abandon it and perhaps resume it later. Members keep only eight sessions, so
    /// an unused session expires.
    Session,
}

impl ClientOperation {
    /// All kinds of operations, with their names.
    pub const ALL: [(Self, &str); 8] = [
        (Self::Put, "put"),
        (Self::Get, "get"),
        (Self::LeaseGet, "lease_get"),
        (Self::StaleGet, "stale_get"),
        (Self::CompareAndSwap, "compare_and_swap"),
        (Self::Append, "append"),
        (Self::Delete, "delete"),
        (Self::Session, "session"),
    ];

    /// Returns the kind with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find_map(|(kind, known)| (known == name).then_some(kind))
    }
}

impl Default for ClientWorkload {
    fn default() -> Self {
        Self {
            count: 3,
            rate: 100.0,
            operations: ClientOperation::ALL.map(|(kind, _)| kind).to_vec(),
            keys: 10,
            timeout: Duration::from_millis(500),
            writes_after_timeout: 0,
        }
    }
}
