//! Members on real sockets and disks, and their guarantees when processes, disks and networks fail.

#![expect(clippy::disallowed_methods, reason = "members live by the real clock")]

mod client;
mod clients;
mod cuts;
mod disk;
mod group;
mod life;
mod load;
mod processes;
mod releases;
mod strangers;
mod system;
mod tls;
mod upgrade;
