//! Rings, balancers and proxies.

pub(super) mod balance;
mod keys;
pub(super) mod ring;
