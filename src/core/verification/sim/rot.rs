//! Adds random bit rot to a fault plan. This is separate from [`Swarm`](super::Swarm), because only
//! simulations that use `ByteMedium` have bit rot.

use std::time::Duration;

use super::faults::{Fault, FaultKind, FaultPlan};
use crate::base::id::NodeId;
use crate::base::random::Random;

/// The probability of a bit flip for each process that the plan does not heal.
const SHARE: f64 = 0.5;
/// How long a crashed process stays down before it restarts and detects the damage.
const DOWN: Duration = Duration::from_millis(300);

impl FaultPlan {
    /// Adds bit rot to a plan for `members` processes. Only the processes that the plan does not heal are affected.
    ///
    /// The healed processes are spared because they must make progress in the end, and a process with a corrupt
    /// write-ahead log never starts again. Each other process gets a bit flip with a probability of one half. Half
    /// of the affected processes also crash soon afterwards, because only a restart detects the damage. A plan
    /// stays unchanged if it heals no processes, or if it heals all of them.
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
