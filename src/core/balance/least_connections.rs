//! Policies that choose the least loaded backend, either among all candidates or among two random ones.

use std::collections::VecDeque;

use super::BackendIndex;
use super::policy::{BackendRequest, Policy, RequestOutcome, cell};
use crate::base::random::{Random, unit};
use crate::base::time::Instant;

/// Chooses the backend with the fewest open requests relative to its weight. Ties are broken round-robin; idle backends
/// take turns in proportion to their weights.
///
/// A failed request still counts as open during the next `8 * n` picks, where `n` is the number of
/// candidates. Otherwise a backend that fails immediately would always look idle, and attract all requests.
/// This penalty is measured in picks, so it needs no clock, and it expires even if no other request finishes.
#[derive(Clone, Debug, Default)]
pub struct LeastConnections {
    open: Vec<SlotLoad>,
    /// For each slot, `(open requests + 1) / weight`: its load if it got one more request. Each pick compares
    /// these values, so they are computed in advance.
    next_load: Vec<f64>,
    /// The failed requests that still count as open, in order of expiry. Each entry is `(until, slot)`, and
    /// expires when `picks` reaches `until`.
    failed: VecDeque<(u64, BackendIndex)>,
    /// The number of picks so far.
    picks: u64,
    /// A failed request still counts as open for this many picks.
    failure_picks: u64,
    /// The highest `SlotLoad::turn` that any idle backend had when it was chosen.
    turn: f64,
    /// The position in the list of candidates at which the next search begins.
    search_start: usize,
}

#[derive(Clone, Debug, Default)]
struct SlotLoad {
    count: u32,
    inverse_weight: f64,
    /// The backend's place in the rotation of idle backends: the one with the lowest `turn` gets the next
    /// request. That request adds `inverse_weight` to `turn`, so heavier backends are chosen more often.
    turn: f64,
}

/// A failed request still counts as open for `FAILURE_PICKS * n` picks, where `n` is the number of candidates.
const FAILURE_PICKS: u64 = 8;

impl LeastConnections {
    /// Starts a pick: removes the failed requests that have expired. Must be called once before each choice.
    #[inline]
    fn begin(&mut self, candidates: usize) {
        self.picks += 1;
        self.failure_picks = FAILURE_PICKS * candidates as u64;
        while let Some(&(until, slot)) = self.failed.front()
            && until <= self.picks
        {
            self.failed.pop_front();
            self.end(slot);
        }
    }

    /// Returns the load that `slot` would have with one more request, divided by its weight.
    #[inline]
    fn next_load(&self, slot: BackendIndex) -> f64 {
        self.next_load[slot as usize]
    }

    /// Returns the next turn of `slot` if it is idle, or `None`.
    ///
    /// Idle backends are chosen by turn instead of by load. If requests come one at a time, all backends are
    /// idle, and comparing `next_load` would always choose the backend with the greatest weight.
    #[inline]
    fn idle_turn(&self, slot: BackendIndex) -> Option<f64> {
        let open = &self.open[slot as usize];
        (open.count == 0).then_some(open.turn)
    }

    #[inline]
    fn take(&mut self, slot: BackendIndex) {
        let open = &mut self.open[slot as usize];
        if open.count == 0 {
            // Advance from the shared `self.turn`, not from the backend's own turn, which falls behind while
            // the backend is busy. Otherwise the backend would get all requests until its turn had caught up.
            self.turn = self.turn.max(open.turn);
            open.turn = self.turn + open.inverse_weight;
        }
        self.charge(slot);
    }

    #[inline]
    fn end(&mut self, slot: BackendIndex) {
        // A caller may call `done` without `pick` by mistake; the load must not become negative.
        let count = &mut self.open[slot as usize].count;
        *count = count.saturating_sub(1);
        self.recount(slot);
    }

    fn clear_loads(&mut self) {
        self.failed.clear();
        for (open, next_load) in self.open.iter_mut().zip(&mut self.next_load) {
            open.count = 0;
            *next_load = open.inverse_weight;
        }
    }

    #[inline]
    fn recount(&mut self, slot: BackendIndex) {
        let open = &self.open[slot as usize];
        self.next_load[slot as usize] = f64::from(open.count + 1) * open.inverse_weight;
    }
}

impl Policy for LeastConnections {
    fn restart(&mut self, draw: u64) {
        self.clear_loads();
        let mut random = Random::new(draw);
        // With exponentially distributed delays, a backend comes first with a probability in proportion to its weight.
        for open in &mut self.open {
            open.turn = self.turn - libm::log(1.0 - unit(random.word())) * open.inverse_weight;
        }
    }

    fn charge(&mut self, slot: BackendIndex) {
        self.open[slot as usize].count += 1;
        self.recount(slot);
    }

    fn weigh(&mut self, slot: BackendIndex, weight: f64) {
        cell(&mut self.open, slot).inverse_weight = 1.0 / weight;
        cell(&mut self.next_load, slot);
        self.recount(slot);
    }

    fn forget(&mut self, slot: BackendIndex) {
        *cell(&mut self.open, slot) = SlotLoad::default();
        *cell(&mut self.next_load, slot) = 0.0;
        // Forget the slot's failed requests. Otherwise, when they expired, they would lower the load of the
        // next backend to use this slot.
        self.failed.retain(|&(_, other)| other != slot);
    }

    fn pick(&mut self, _request: BackendRequest<'_>, candidates: &[BackendIndex]) -> Option<BackendIndex> {
        self.begin(candidates.len());
        // Start just past the previously chosen backend. Only a strictly lower load wins, so ties go round-robin.
        let first = if self.search_start < candidates.len() { self.search_start } else { 0 };
        let mut least = f64::INFINITY;
        let mut chosen = 0;
        // Two plain loops are faster than a modulo operation for each candidate.
        for range in [first..candidates.len(), 0..first] {
            let offset = range.start;
            for (step, &slot) in candidates[range].iter().enumerate() {
                let load = self.next_load(slot);
                if load < least {
                    least = load;
                    chosen = offset + step;
                }
            }
        }
        if self.idle_turn(candidates[chosen]).is_some() {
            let mut next = f64::INFINITY;
            for position in (first..candidates.len()).chain(0..first) {
                if let Some(turn) = self.idle_turn(candidates[position])
                    && turn < next
                {
                    next = turn;
                    chosen = position;
                }
            }
        }
        self.search_start = chosen + 1;
        let slot = candidates[chosen];
        self.take(slot);
        Some(slot)
    }

    fn done(&mut self, _now: Instant, slot: BackendIndex, outcome: RequestOutcome) {
        match outcome {
            RequestOutcome::Failed(_) => self.failed.push_back((self.picks + self.failure_picks, slot)),
            RequestOutcome::Answered(_) | RequestOutcome::Abandoned(_) => self.end(slot),
        }
    }
}

/// Draws two different backends and chooses the less loaded one.
///
/// This spreads the load almost as evenly as comparing all backends, but takes constant time. It also keeps
/// multiple clients from all choosing the same least loaded backend.
///
/// M. Mitzenmacher (2001), "The power of two choices in randomized load balancing".
#[derive(Clone, Debug)]
pub struct TwoChoices {
    /// Used only to track each backend's load. Its `pick` method is never called.
    load: LeastConnections,
    random: Random,
}

impl TwoChoices {
    /// Returns a policy whose random choices depend on `seed`.
    pub fn new(seed: u64) -> Self {
        Self { load: LeastConnections::default(), random: Random::new(seed) }
    }
}

/// Returns two different random candidates, or the only candidate twice.
#[inline]
pub(super) fn pair(random: &mut Random, candidates: &[BackendIndex]) -> (BackendIndex, BackendIndex) {
    let count = candidates.len() as u64;
    // One random `u64` is enough for both draws, because its two halves are independent.
    let word = random.word();
    let first = ((word >> 32) * count) >> 32;
    // Add a random offset in `1..count`. All remaining candidates are equally likely, and no retry is needed.
    let second =
        if count > 1 { (first + 1 + (((word & 0xffff_ffff) * (count - 1)) >> 32)) % count } else { first };
    (candidates[first as usize], candidates[second as usize])
}

impl Policy for TwoChoices {
    fn restart(&mut self, _draw: u64) {
        self.load.clear_loads();
    }

    fn charge(&mut self, slot: BackendIndex) {
        self.load.charge(slot);
    }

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

    fn done(&mut self, now: Instant, slot: BackendIndex, outcome: RequestOutcome) {
        self.load.done(now, slot, outcome);
    }
}
