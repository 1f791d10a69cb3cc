//! nginx's smooth weighted round robin.

use super::BackendIndex;
use super::policy::{BackendRequest, Policy, cell};

/// Chooses each backend in turn, in proportion to its weight, and interleaves the turns: backends a, b and c
/// with weights 5, 1 and 1 are chosen in the order `a a b a c a a`.
///
/// At each pick the current value of every candidate grows by its weight. The candidate with the highest
/// value is chosen, and its value is reduced by the sum of all weights. The sequence is the same as nginx's
/// (`ngx_http_upstream_get_peer`, commit 52327e0627f4, 2012), including ties, which go to the backend that
/// was added first.
#[derive(Clone, Debug, Default)]
pub struct WeightedRoundRobin {
    standings: Vec<BackendTurn>,
}

#[derive(Clone, Debug, Default)]
struct BackendTurn {
    weight: f64,
    current: f64,
}

impl Policy for WeightedRoundRobin {
    fn weigh(&mut self, slot: BackendIndex, weight: f64) {
        cell(&mut self.standings, slot).weight = weight;
    }

    fn forget(&mut self, slot: BackendIndex) {
        *cell(&mut self.standings, slot) = BackendTurn::default();
    }

    fn restart(&mut self, draw: u64) {
        // Skip a random number of picks at once: each backend has had its share of them, rounded down, and the
        // remaining picks have gone to the backends with the largest remainders.
        let picks = (draw >> 40) as f64;
        let total: f64 = self.standings.iter().map(|standing| standing.weight).sum();
        let mut ranking: Vec<_> =
            self.standings.iter_mut().filter(|standing| standing.weight > 0.0).collect();
        for standing in &mut ranking {
            standing.current = picks * standing.weight % total;
        }
        let remaining = ranking.iter().map(|standing| standing.current / total).sum::<f64>().round();
        ranking.sort_by(|one, other| other.current.total_cmp(&one.current));
        for standing in ranking.into_iter().take(remaining as usize) {
            standing.current -= total;
        }
    }

    fn pick(&mut self, _request: BackendRequest<'_>, candidates: &[BackendIndex]) -> Option<BackendIndex> {
        let mut total = 0.0;
        let mut highest = f64::NEG_INFINITY;
        let mut chosen = candidates[0];
        for &slot in candidates {
            let standing = &mut self.standings[slot as usize];
            standing.current += standing.weight;
            total += standing.weight;
            if standing.current > highest {
                highest = standing.current;
                chosen = slot;
            }
        }
        self.standings[chosen as usize].current -= total;
        Some(chosen)
    }
}
