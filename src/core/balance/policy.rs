//! The interface of the policies that choose a backend.
//!
//! A policy is never offered backends that were removed, excluded or (except in panic mode) ejected.
//! `Policy::forget` is called only when the balancer no longer tracks any request of the removed backend.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use super::{BackendIndex, RingBackends, Stateless};
use crate::base::time::Instant;
use crate::ring::RingKey;

/// A request that needs a backend.
#[derive(Clone, Copy, Debug)]
pub struct BackendRequest<'a> {
    /// The current time. It is used only by layers and by policies for which [`Policy::timed`] is true.
    pub now: Instant,
    /// The request's key, for policies that place requests by key.
    pub key: Option<RingKey<'a>>,
    /// Backends that must not get the request, such as the one that failed a first attempt.
    pub exclude: &'a [BackendIndex],
}

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The backend answered after this time.
    Answered(Duration),
    /// The request failed after this time.
    Failed(Duration),
    /// The outcome is unknown, because the request was cancelled or its lease was never closed. The request
    /// would have taken longer than this duration.
    Abandoned(Duration),
}

/// A policy that chooses one of several candidates.
pub trait Policy: Debug + Send {
    /// Sets the weight of a new or existing backend. Weights are finite and positive.
    fn weigh(&mut self, _slot: BackendIndex, _weight: f64) {}

    /// Forgets a removed backend. Its slot may be reused for another backend.
    fn forget(&mut self, _slot: BackendIndex) {}

    /// Chooses one of `candidates`, a non-empty list of slots in the order in which their backends were added. Returns
    /// `None` if the request lacks the key that the policy needs.
    fn pick(&mut self, request: BackendRequest<'_>, candidates: &[BackendIndex]) -> Option<BackendIndex>;

    /// Records an open request on `slot`, which this policy has not picked.
    fn charge(&mut self, _slot: BackendIndex) {}

    /// Records the end of a request that was picked for `slot`.
    fn done(&mut self, _now: Instant, _slot: BackendIndex, _outcome: RequestOutcome) {}

    /// Replaces the ring of a policy that places requests by key.
    fn set_ring(&mut self, _backends: RingBackends) {}

    /// Reseeds the policy's random choices, if it makes any.
    fn reseed(&mut self, _seed: u64) {}

    /// Forgets all open requests. A policy that takes turns moves to the turn that the random number `draw` selects.
    fn restart(&mut self, _draw: u64) {}

    /// Returns whether `pick` and `done` use the time.
    fn timed(&self) -> bool {
        false
    }

    /// Returns the latency that the policy expects of a backend; `None` if the policy does not measure latency.
    fn latency(&self, _now: Instant, _slot: BackendIndex) -> Option<Duration> {
        None
    }

    /// Returns a lock-free form of the policy, which makes the same choices. Returns `None` if the policy
    /// keeps more state between picks than a single counter.
    fn stateless(&self) -> Option<Arc<dyn Stateless>> {
        None
    }
}

/// Returns `column[slot]`, first extending `column` with default values if it is too short.
pub fn cell<T: Default>(column: &mut Vec<T>, slot: BackendIndex) -> &mut T {
    let slot = slot as usize;
    if column.len() <= slot {
        column.resize_with(slot + 1, T::default);
    }
    &mut column[slot]
}
