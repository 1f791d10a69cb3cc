//! Adds random bit rot to a fault plan. This is separate from [`Swarm`](super::Swarm), because only
//! simulations that use `ByteMedium` have bit rot.

use std::time::Duration;

use super::faults::{Fault, FaultKind, FaultPlan};
use crate::base::id::NodeId;
use crate::base::random::Random;

/// The probability that a process outside the healed core gets a bit flip.
const SHARE: f64 = 0.5;
/// How long a crashed process stays down before it restarts and detects the damage.
const DOWN: Duration = Duration::from_millis(300);

impl FaultPlan {
    /// Adds bit rot to a plan for `members` processes. The *core* is the set of processes that the plan heals.
    ///
    /// A process with a corrupt write-ahead log never starts again, and the core must make progress in the
    /// end. So only processes outside the core are affected, each with a probability of one half. Only a
    /// restart detects the damage, so half of them also crash soon afterwards. A plan stays unchanged if it
    /// heals no core, or if it heals all processes.
    pub fn add_rot(&mut self, members: u64, horizon: Duration, seed: u64) {
        let core = self.faults.iter().find_map(|fault| match &fault.kind {
            FaultKind::Heal { core } if !core.is_empty() => Some(core.clone()),
            _ => None,
        });
        let Some(core) = core else { return };
        let mut root = Random::new(seed);
        for node in (1..=members).map(NodeId).filter(|node| !core.contains(node)) {
            // Each process has its own random stream, so that its draws do not affect the other processes.
            let mut random = root.split();
            if random.unit() < SHARE {
                let at = Duration::from_nanos(random.below(horizon.as_nanos() as u64));
                self.push(Fault::new(at, Duration::ZERO, FaultKind::Rot { node }).keyed(random.word()));
                if random.below(2) == 0 {
                    let soon = at + Duration::from_nanos(random.below(1_000_000_000));
                    self.push(Fault::new(soon, DOWN, FaultKind::Crash { node }).keyed(random.word()));
                }
            }
        }
    }
}
