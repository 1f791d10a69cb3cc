//! Policies that place requests by key, on a ring.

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
    /// The slot of the node at each position on the ring; [`NOWHERE`] for a node without a slot.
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

/// Tries the key's nodes in order of preference, starting with its owner, and returns the first candidate.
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
            // All nodes of the ring have been tried and none is a candidate, so any candidate will do.
            return candidates.first().copied();
        }
        // Each round repeats the work of the round before. With geometric growth, all rounds together cost
        // little more than the last one.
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
        // `acquire` is not used, because the node that takes the request may differ from the ring's choice.
        if let Some(position) = self.position(slot) {
            self.ring.charge(position);
        }
        Some(slot)
    }

    fn done(&mut self, _now: Instant, slot: BackendIndex, _outcome: RequestOutcome) {
        if let Some(position) = self.position(slot) {
            self.ring.discharge(position);
        }
    }

    fn set_ring(&mut self, backends: RingBackends) {
        let Some(mut ring) = downcast::<BoundedLoad>(&*backends.ring).cloned() else { return };
        // The counts of open requests are carried over by slot, because positions change when the ring changes.
        let load = |slot: BackendIndex| match self.position(slot) {
            Some(before) if slot != NOWHERE => self.ring.loads()[before as usize],
            _ => 0,
        };
        ring.set_loads(backends.slots.iter().map(|&slot| load(slot)).collect());
        (self.ring, self.slots) = (ring, backends.slots);
    }
}
