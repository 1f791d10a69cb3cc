//! The process's limit on open files. Connections must leave some descriptors for the write-ahead log and the
//! snapshots.
//!
//! The kernel always assigns the lowest free descriptor, so a high number means that few are left. The member
//! refuses connections that get the highest numbers, which keeps those descriptors free for files. So there
//! is no need to count the descriptors opened by this member, by other members or by the host program.

use crate::system::children::Descriptor;
use crate::system::{descriptor_limit, raise_descriptor_limit};

/// The number of descriptors that client connections must leave free, capped at a quarter of the limit. Peers and
/// handshakes may use half of this reserve.
const RESERVE: u64 = 64;
/// The number of descriptors that the process should be able to open besides client connections.
const SPARE: u64 = 1024;

/// The kinds of connection for which enough descriptors are left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionRoom {
    Anybody,
    PeersOnly,
    Nobody,
}

/// Returns which kinds of connection can still be accepted, judging by the descriptor of a new socket.
pub(super) fn room_for(connection: &impl Descriptor) -> ConnectionRoom {
    let Some(limit) = descriptor_limit() else { return ConnectionRoom::Anybody };
    let left = limit.saturating_sub(connection.descriptor() as u64);
    let reserve = RESERVE.min(limit / 4);
    if left > reserve {
        ConnectionRoom::Anybody
    } else if left > reserve / 2 {
        ConnectionRoom::PeersOnly
    } else {
        ConnectionRoom::Nobody
    }
}

/// Raises the soft limit to make room for `clients` connections, but not above the hard limit.
pub(super) fn raise_limit(clients: usize) {
    // If this fails, the member just accepts fewer clients.
    raise_descriptor_limit((clients as u64).saturating_add(SPARE));
}
