//! Simulations, which run protocols under injected faults in virtual time, and checkers for the histories
//! that they produce.

pub mod check;
pub mod sim;
