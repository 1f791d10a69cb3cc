//! The decision of a rate limit, for stores that run it under compare-and-swap.

use coterie_core::store::RateLimit;
use coterie_macros::shielded;
use pyo3::prelude::*;

use crate::errors::RequestError;

/// Decide whether `cost` units pass a limit, which is ``(n, per, fixed_window)``. Times are in milliseconds.
///
/// Return ``(allowed, remaining, retry_after, reset_after)``, and the new value with its expiry if units have passed.
#[shielded]
#[pyfunction]
#[expect(clippy::type_complexity, reason = "Python receives tuples")]
pub(crate) fn rate_decide(
    stored: Option<&[u8]>,
    limit: (u64, u64, bool),
    cost: u64,
    now: u64,
) -> PyResult<((bool, u64, u64, u64), Option<(Vec<u8>, u64)>)> {
    let (n, per, fixed_window) = limit;
    let (decision, state) = RateLimit { n, per, fixed_window }
        .decide(stored, cost, now)
        .map_err(|error| RequestError::new_err(error.to_string()))?;
    let fields = (decision.allowed, decision.remaining, decision.retry_after, decision.reset_after);
    Ok((fields, state.map(|state| (state.value, state.expires_at))))
}

/// Return a value without a unit that has passed `age` milliseconds before `now`; None if it counts no longer.
#[shielded]
#[pyfunction]
pub(crate) fn rate_refund(stored: &[u8], limit: (u64, u64, bool), age: u64, now: u64) -> Option<Vec<u8>> {
    let (n, per, fixed_window) = limit;
    RateLimit { n, per, fixed_window }.refund(stored, age, now)
}
