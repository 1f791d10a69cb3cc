//! Policies that need no lock, because their only state between picks is an atomic counter.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::alias::Alias;
use super::policy::{BackendRequest, Policy, cell};
use super::{BackendIndex, RingBackends};
use crate::base::random::{GOLDEN, mix, scale, unit};

/// A policy that any number of threads can use at once. Each such policy is also a [`Policy`]. Lock-free
/// picks use a clone of the policy. So if the policy has a counter, all its clones must share that counter.
pub trait Stateless: Debug + Send + Sync {
    /// Like [`Policy::weigh`]. When a backend is removed, its weight is set to 0.
    fn weigh(&mut self, _slot: BackendIndex, _weight: f64) {}

    /// Like [`Policy::set_ring`].
    fn set_ring(&mut self, _backends: RingBackends) {}

    /// Like [`Policy::reseed`], but affects all clones of the policy.
    fn reseed(&self, _seed: u64) {}

    /// Like [`Policy::restart`], but affects all clones of the policy.
    fn restart(&self, _draw: u64) {}

    /// Chooses one of `candidates`. Returns `None` if the request lacks the key that the policy needs.
    fn pick(&self, request: BackendRequest<'_>, candidates: &[BackendIndex]) -> Option<BackendIndex>;
}

impl<S: Stateless + Clone + 'static> Policy for S {
    fn weigh(&mut self, slot: BackendIndex, weight: f64) {
        Stateless::weigh(self, slot, weight);
    }
    fn forget(&mut self, slot: BackendIndex) {
        Stateless::weigh(self, slot, 0.0);
    }
    fn pick(&mut self, request: BackendRequest<'_>, candidates: &[BackendIndex]) -> Option<BackendIndex> {
        Stateless::pick(self, request, candidates)
    }
    fn set_ring(&mut self, backends: RingBackends) {
        Stateless::set_ring(self, backends);
    }
    fn reseed(&mut self, seed: u64) {
        Stateless::reseed(self, seed);
    }
    fn restart(&mut self, draw: u64) {
        Stateless::restart(self, draw);
    }
    fn stateless(&self) -> Option<Arc<dyn Stateless>> {
        Some(Arc::new(self.clone()))
    }
}

/// Chooses each backend in turn.
#[derive(Clone, Debug, Default)]
pub struct RoundRobin {
    turn: Arc<AtomicU64>,
}

impl Stateless for RoundRobin {
    fn restart(&self, draw: u64) {
        // 31 bits, so that the turn does not wrap around soon.
        self.turn.store(draw >> 33, Ordering::Relaxed);
    }

    #[inline]
    fn pick(&self, _request: BackendRequest<'_>, candidates: &[BackendIndex]) -> Option<BackendIndex> {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        // A 32-bit division is several times faster than a 64-bit one. The cast to `u32` disturbs the
        // rotation only when the 32-bit value wraps around.
        Some(candidates[(turn as u32 % candidates.len() as u32) as usize])
    }
}

/// Chooses a backend uniformly at random.
#[derive(Clone, Debug, Default)]
pub struct RandomChoice {
    /// The state of a `SplitMix64` generator, which all clones share.
    counter: Arc<AtomicU64>,
}

impl RandomChoice {
    /// Returns a policy whose random choices depend on `seed`.
    pub fn new(seed: u64) -> Self {
        Self { counter: Arc::new(AtomicU64::new(seed)) }
    }

    /// Draws a random `u64`. `SplitMix64` applies a mixing function to a counter, so a draw needs only one
    /// atomic addition. `Relaxed` ordering is enough, because no other data is published through the counter.
    fn word(&self) -> u64 {
        mix(self.counter.fetch_add(GOLDEN, Ordering::Relaxed).wrapping_add(GOLDEN))
    }
}

impl Stateless for RandomChoice {
    fn reseed(&self, seed: u64) {
        self.counter.store(seed, Ordering::Relaxed);
    }

    #[inline]
    fn pick(&self, _request: BackendRequest<'_>, candidates: &[BackendIndex]) -> Option<BackendIndex> {
        Some(candidates[scale(self.word(), candidates.len() as u64) as usize])
    }
}

/// Chooses a random backend with a probability proportional to its weight. Uses the alias method.
#[derive(Clone, Debug, Default)]
pub struct WeightedRandom {
    draws: RandomChoice,
    weights: Vec<f64>,
    /// Maps each column of the alias table to a backend's slot.
    members: Vec<BackendIndex>,
    table: Alias,
}

impl WeightedRandom {
    /// Returns a policy whose random choices depend on `seed`.
    pub fn new(seed: u64) -> Self {
        Self { draws: RandomChoice::new(seed), ..Self::default() }
    }

    /// Makes a weighted random choice among `candidates`, using a linear scan of their weights.
    fn scan(&self, candidates: &[BackendIndex]) -> Option<BackendIndex> {
        let weight = |slot: BackendIndex| self.weights[slot as usize];
        let total: f64 = candidates.iter().map(|&slot| weight(slot)).sum();
        let mut left = unit(self.draws.word()) * total;
        for &slot in candidates {
            left -= weight(slot);
            if left < 0.0 {
                return Some(slot);
            }
        }
        // Rounding errors may let the loop finish without a choice. In that case, take the last candidate.
        candidates.last().copied()
    }
}

impl Stateless for WeightedRandom {
    fn reseed(&self, seed: u64) {
        Stateless::reseed(&self.draws, seed);
    }

    fn weigh(&mut self, slot: BackendIndex, weight: f64) {
        *cell(&mut self.weights, slot) = weight;
        let weights: Vec<f64>;
        (self.members, weights) = (0u32..).zip(&self.weights).filter(|(_, weight)| **weight > 0.0).unzip();
        self.table = Alias::new(&weights);
    }

    #[inline]
    fn pick(&self, _request: BackendRequest<'_>, candidates: &[BackendIndex]) -> Option<BackendIndex> {
        // The alias table covers all backends, so draw again if the result is not a candidate. After four misses,
        // `scan` is the faster method. The draws are independent, so the probabilities are exact either way.
        for _ in 0..4 {
            let column = self.table.draw(self.draws.word(), self.draws.word())?;
            let slot = self.members[column];
            // The candidates are a subset of `members`, so if both have the same length, no search is needed.
            if candidates.len() == self.members.len() || candidates.contains(&slot) {
                return Some(slot);
            }
        }
        self.scan(candidates)
    }
}
