//! The process's limit of open files, of which connections must leave some to the write-ahead log and the snapshots.
//!
//! The kernel gives out the lowest free descriptor. So while no connection keeps one of the highest, files find those
//! free, and nothing needs to be counted: not even what other members and the program itself have opened.

use std::os::fd::AsRawFd;

/// The number of descriptors that clients leave free, but at most a quarter of the limit. Peers and handshakes may take
/// half of them.
const RESERVE: libc::rlim_t = 64;
/// The number of descriptors that the process should have besides those of clients.
const SPARE: libc::rlim_t = 1024;

/// For whom a new connection may be kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionRoom {
    Anybody,
    PeersOnly,
    Nobody,
}

/// Returns for whom a connection that was just accepted may be kept.
pub(super) fn room_for(connection: &impl AsRawFd) -> ConnectionRoom {
    let limit = soft_limit().unwrap_or(libc::RLIM_INFINITY);
    let (left, reserve) =
        (limit.saturating_sub(connection.as_raw_fd() as libc::rlim_t), RESERVE.min(limit / 4));
    if left > reserve {
        ConnectionRoom::Anybody
    } else if left > reserve / 2 {
        ConnectionRoom::PeersOnly
    } else {
        ConnectionRoom::Nobody
    }
}

/// Raises the soft limit so that it has room for this many clients, as far as the hard limit allows.
pub(super) fn raise_limit(clients: usize) {
    let Some(limit) = limits() else { return };
    let wanted = (clients as libc::rlim_t).saturating_add(SPARE).min(limit.rlim_max);
    if wanted > limit.rlim_cur {
        let raised = libc::rlimit { rlim_cur: wanted, ..limit };
        // SAFETY: the call only reads `raised`. If it fails, the member refuses clients earlier.
        unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised) };
    }
}

/// Returns how many descriptors the process may have.
pub(super) fn soft_limit() -> Option<libc::rlim_t> {
    limits().map(|limit| limit.rlim_cur)
}

fn limits() -> Option<libc::rlimit> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is an rlimit to write to.
    (unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) } == 0).then_some(limit)
}
