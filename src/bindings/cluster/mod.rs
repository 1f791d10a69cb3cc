//! Clients and members.

pub(super) mod backup;
#[cfg(unix)]
pub(super) mod client;
pub(super) mod member;
