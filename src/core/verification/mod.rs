//! Simulations, in which protocols meet faults in virtual time, and checkers of the histories that they produce.

pub mod check;
pub mod sim;
