//! Members on real sockets and disks, and their guarantees when processes, disks and networks fail.

#![expect(clippy::disallowed_methods, reason = "members live by the real clock")]

mod client;
mod clients;
mod disk;
mod group;
mod load;
mod network_faults;
mod processes;
#[cfg(feature = "raised-version")]
mod releases;
mod restarts;
mod system;
mod tls;
mod unauthorized;
mod upgrade;
