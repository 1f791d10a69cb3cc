//! Clients and members.

#![forbid(unsafe_code)]

pub(super) mod backup;
pub(super) mod client;
pub(super) mod member;
pub(super) mod patch;
pub(super) mod queues;
pub(super) mod rate;
pub(super) mod simulated;
