//! Simulated worlds, in which protocols meet faults in virtual time, and judges of the histories that come of them.

#![forbid(unsafe_code)]

pub mod check;
pub mod sim;
