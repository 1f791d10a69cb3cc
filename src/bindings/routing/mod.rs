//! Rings, balancers and proxies.

pub(super) mod balance;
mod keys;
pub(super) mod proxy;
pub(super) mod ring;
