//! The policy that chooses the less loaded of two random backends.

use super::BackendIndex;
use super::least_connections::OpenRequestCounts;
use super::policy::{BackendRequest, Policy, RequestOutcome};
use crate::base::random::Random;
use crate::base::time::Instant;

/// Draws two different backends and chooses the less loaded one.
///
/// The load is nearly as even as if all backends were compared, but a pick takes constant time, and several
/// clients do not all choose the same least loaded backend.
///
/// M. Mitzenmacher (2001), "The power of two choices in randomized load balancing".
#[derive(Clone, Debug)]
pub struct TwoChoices {
    load: OpenRequestCounts,
    random: Random,
}

impl TwoChoices {
    /// Returns a policy whose random choices depend on `seed`.
    pub fn new(seed: u64) -> Self {
        Self { load: OpenRequestCounts::default(), random: Random::new(seed) }
    }
}

/// Returns two different random candidates, or the only candidate twice.
#[inline]
pub(super) fn pair(random: &mut Random, candidates: &[BackendIndex]) -> (BackendIndex, BackendIndex) {
    let count = candidates.len() as u64;
    // Both draws use the same random word, because its two halves are independent.
    let word = random.word();
    let first = ((word >> 32) * count) >> 32;
    // An offset of 1 to count - 1 gives each other candidate the same chance, without a second try.
    let second =
        if count > 1 { (first + 1 + (((word & 0xffff_ffff) * (count - 1)) >> 32)) % count } else { first };
    (candidates[first as usize], candidates[second as usize])
}

impl Policy for TwoChoices {
    fn reseed(&mut self, seed: u64) {
        self.random = Random::new(seed);
    }

    fn weigh(&mut self, slot: BackendIndex, weight: f64) {
        self.load.weigh(slot, weight);
    }

    fn forget(&mut self, slot: BackendIndex) {
        self.load.forget(slot);
    }

    fn pick(&mut self, _request: BackendRequest<'_>, candidates: &[BackendIndex]) -> Option<BackendIndex> {
        self.load.begin(candidates.len());
        let (first, second) = pair(&mut self.random, candidates);
        let is_second = match (self.load.idle_turn(first), self.load.idle_turn(second)) {
            (Some(one), Some(other)) => other < one,
            _ => self.load.next_load(second) < self.load.next_load(first),
        };
        let chosen = if is_second { second } else { first };
        self.load.take(chosen);
        Some(chosen)
    }

    fn done(&mut self, _now: Instant, slot: BackendIndex, outcome: RequestOutcome) {
        self.load.done(slot, outcome);
    }
}
