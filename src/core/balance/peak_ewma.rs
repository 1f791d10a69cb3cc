//! The policy that chooses the backend with the least expected latency.

use std::time::Duration;

use super::BackendIndex;
use super::least_connections::pair;
use super::policy::{BackendRequest, Policy, RequestOutcome, cell};
use crate::base::random::Random;
use crate::base::time::Instant;

/// Draws two random backends, and chooses the one with the lower cost. The cost is
/// `expected latency * (open requests + 1) / weight`.
///
/// The expected latency is a moving average that rises to each peak at once and decays exponentially, as in
/// Twitter's Finagle (`PeakEwma`, 2015). The latency of a failure counts as at least `penalty`, so that a
/// backend that fails fast does not look fast (linkerd/linkerd2-proxy#4537).
#[derive(Clone, Debug)]
pub struct PeakEwma {
    slots: Vec<Expectation>,
    random: Random,
    decay: f64,
    penalty: f64,
}

#[derive(Clone, Debug, Default)]
struct Expectation {
    /// The expected latency in seconds at the time `stamp`; `None` until the first answer.
    latency: Option<f64>,
    stamp: Instant,
    /// The number of open requests.
    open: u32,
    inverse_weight: f64,
}

impl PeakEwma {
    /// Returns a policy whose random choices depend on `seed`. The weight of an observation falls to 1/e
    /// after `decay`; a failure counts as a latency of at least `penalty`.
    pub fn new(seed: u64, decay: Duration, penalty: Duration) -> Self {
        let decay = decay.as_secs_f64();
        let penalty = penalty.as_secs_f64();
        Self { slots: Vec::new(), random: Random::new(seed), decay, penalty }
    }

    /// Returns the fraction of its weight that an observation still has after `age`.
    #[inline]
    fn rest(&self, age: Duration) -> f64 {
        // `libm::exp` gives the same result on every platform, so a seed gives the same choices.
        libm::exp(-age.as_secs_f64() / self.decay)
    }

    #[inline]
    fn cost(&self, now: Instant, slot: BackendIndex) -> f64 {
        let expectation = &self.slots[slot as usize];
        let open = f64::from(expectation.open);
        match expectation.latency {
            // The expected latency decays even without answers, so a backend that was once slow is tried again.
            Some(latency) => {
                latency * self.rest(now - expectation.stamp) * (open + 1.0) * expectation.inverse_weight
            }
            // A backend without a measured latency gets one request immediately, but no second request until the first
            // has ended.
            None if expectation.open == 0 => 0.0,
            None => f64::MAX / 2.0,
        }
    }
}

impl Policy for PeakEwma {
    fn restart(&mut self, _draw: u64) {
        for expectation in &mut self.slots {
            expectation.open = 0;
        }
    }

    fn charge(&mut self, slot: BackendIndex) {
        self.slots[slot as usize].open += 1;
    }

    fn reseed(&mut self, seed: u64) {
        self.random = Random::new(seed);
    }

    fn weigh(&mut self, slot: BackendIndex, weight: f64) {
        cell(&mut self.slots, slot).inverse_weight = 1.0 / weight;
    }

    fn forget(&mut self, slot: BackendIndex) {
        *cell(&mut self.slots, slot) = Expectation::default();
    }

    fn pick(&mut self, request: BackendRequest<'_>, candidates: &[BackendIndex]) -> Option<BackendIndex> {
        let (first, second) = pair(&mut self.random, candidates);
        let chosen =
            if self.cost(request.now, second) < self.cost(request.now, first) { second } else { first };
        self.charge(chosen);
        Some(chosen)
    }

    fn done(&mut self, now: Instant, slot: BackendIndex, outcome: RequestOutcome) {
        let open = &mut self.slots[slot as usize].open;
        *open = open.saturating_sub(1);
        let seconds = match outcome {
            RequestOutcome::Answered(latency) => latency.as_secs_f64(),
            RequestOutcome::Failed(latency) => latency.as_secs_f64().max(self.penalty),
            // The time that the caller waited is a lower bound on an abandoned request's latency. If such
            // requests were ignored, a backend that never answers would look fast, and get all requests.
            RequestOutcome::Abandoned(waited) if waited <= self.latency(now, slot).unwrap_or_default() => {
                return;
            }
            RequestOutcome::Abandoned(waited) => waited.as_secs_f64(),
        };
        let rest = self.rest(now - self.slots[slot as usize].stamp);
        let expectation = &mut self.slots[slot as usize];
        // A slower answer replaces the average at once. A faster one is blended in, with a weight that grows
        // with the age of the average.
        expectation.latency = Some(match expectation.latency {
            Some(latency) if seconds < latency => latency * rest + seconds * (1.0 - rest),
            _ => seconds,
        });
        expectation.stamp = now;
    }

    fn timed(&self) -> bool {
        true
    }

    fn latency(&self, now: Instant, slot: BackendIndex) -> Option<Duration> {
        let expectation = self.slots.get(slot as usize)?;
        let seconds = expectation.latency? * self.rest(now - expectation.stamp);
        // The conversion fails only if rounding has pushed the latency above `Duration::MAX`.
        Some(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
    }
}
