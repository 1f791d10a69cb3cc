//! Policies that use a hash ring to choose a backend from the request's key.

use std::sync::Arc;

use super::policy::{BackendRequest, Policy, RequestOutcome};
use super::{BackendIndex, Stateless};
use crate::base::time::Instant;
use crate::ring::{BoundedLoad, Ring, RingKey, downcast};

/// A ring, and the balancer's slot for each of its nodes.
#[derive(Clone, Debug)]
pub struct RingBackends {
    /// The ring that places keys on nodes.
    pub ring: Arc<dyn Ring>,
    /// Each node's slot, in the order of [`Ring::nodes`]; [`NOWHERE`] for a node without a slot.
    pub slots: Vec<BackendIndex>,
}

/// A placeholder slot for a node that is on the ring but is currently being added to or removed from the balancer.
pub const NOWHERE: BackendIndex = BackendIndex::MAX;

impl RingBackends {
    /// Returns a policy that places requests on this ring by their keys.
    pub fn policy(self) -> Box<dyn Policy> {
        match downcast::<BoundedLoad>(&*self.ring).cloned() {
            Some(ring) => Box::new(BoundedHashed { ring, slots: self.slots }),
            None => Box::new(self),
        }
    }
}

/// Goes through the key's nodes in preference order, owner first. Returns the first one that is in `candidates`.
fn first_candidate(
    ring: &dyn Ring,
    key: RingKey<'_>,
    slots: &[BackendIndex],
    candidates: &[BackendIndex],
) -> Option<BackendIndex> {
    let slot = |position: u32| {
        slots.get(position as usize).copied().filter(|slot| *slot != NOWHERE && candidates.contains(slot))
    };
    if let Some(slot) = ring.owner(key).and_then(slot) {
        return Some(slot);
    }
    // The owner is not a candidate. Choose the node that would own the key if the owner were removed.
    let mut count = 2;
    loop {
        let positions = ring.several(key, count);
        if let Some(slot) = positions.iter().copied().find_map(slot) {
            return Some(slot);
        }
        if positions.len() < count {
            // No node on the ring is a candidate, so fall back to any backend in `candidates`.
            return candidates.first().copied();
        }
        // Each iteration repeats the work of the previous one. `count` grows geometrically, so the total cost
        // is only a little more than the cost of the last iteration.
        count *= 4;
    }
}

/// Chooses the owner of the request's key, or the next available node if the owner is unavailable.
impl Stateless for RingBackends {
    fn pick(&self, request: BackendRequest<'_>, candidates: &[BackendIndex]) -> Option<BackendIndex> {
        first_candidate(&*self.ring, request.key?, &self.slots, candidates)
    }

    fn set_ring(&mut self, backends: RingBackends) {
        *self = backends;
    }
}

/// Places requests by key on a ring with bounded loads. Each open request adds to the load of its node, and the keys
/// of a full node go to the next node.
#[derive(Debug)]
struct BoundedHashed {
    ring: BoundedLoad,
    slots: Vec<BackendIndex>,
}

impl BoundedHashed {
    fn position(&self, slot: BackendIndex) -> Option<u32> {
        self.slots.iter().position(|&other| other == slot).map(|position| position as u32)
    }
}

impl Policy for BoundedHashed {
    fn pick(&mut self, request: BackendRequest<'_>, candidates: &[BackendIndex]) -> Option<BackendIndex> {
        let slot = first_candidate(&self.ring, request.key?, &self.slots, candidates)?;
        // Avoid `BoundedLoad::acquire`: it adds the load to the key's owner, which may not be the chosen node.
        self.charge(slot);
        Some(slot)
    }

    fn charge(&mut self, slot: BackendIndex) {
        if let Some(position) = self.position(slot) {
            self.ring.charge(position);
        }
    }

    fn restart(&mut self, _draw: u64) {
        self.ring.set_loads(vec![0; self.slots.len()]);
    }

    fn done(&mut self, _now: Instant, slot: BackendIndex, _outcome: RequestOutcome) {
        if let Some(position) = self.position(slot) {
            self.ring.discharge(position);
        }
    }

    fn set_ring(&mut self, backends: RingBackends) {
        let Some(mut ring) = downcast::<BoundedLoad>(&*backends.ring).cloned() else { return };
        // Copy each node's load to the new ring. Match the nodes by slot, because their positions may have changed.
        let load = |slot: BackendIndex| match self.position(slot) {
            Some(before) if slot != NOWHERE => self.ring.loads()[before as usize],
            _ => 0,
        };
        ring.set_loads(backends.slots.iter().map(|&slot| load(slot)).collect());
        self.ring = ring;
        self.slots = backends.slots;
    }
}
