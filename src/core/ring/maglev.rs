//! Maglev hashing: one table access per lookup and near-perfect balance, but it moves slightly more keys than needed.
//!
//! Eisenbud et al., "Maglev: a fast and reliable software network load balancer", NSDI 2016, section 3.4.
//! Weights work as in Envoy: a node with half the largest weight takes a slot in every second round.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    Deferred, Ring, RingError, RingKey, RingNode, SIZE_MAX, admit, admit_all, by_name, downcast,
    first_distinct, position,
};
use crate::base::random::scale;

/// A ring that looks keys up in a table of owners.
#[derive(Clone, Debug)]
pub struct Maglev {
    nodes: Vec<RingNode>,
    size: usize,
    /// The owner of each slot; empty if there are no nodes.
    table: Deferred<Vec<u32>>,
}

impl Maglev {
    /// Returns a ring of these nodes with a table of `size` slots, which must be a prime.
    pub fn new(nodes: Vec<RingNode>, size: usize) -> Result<Self, RingError> {
        if size > SIZE_MAX || !is_prime(size) {
            return Err(RingError::TableSize(size));
        }
        admit_all(&nodes)?;
        check_room(nodes.len(), size)?;
        let ring = Self { nodes, size, table: Deferred::default() };
        ring.table();
        Ok(ring)
    }

    #[inline]
    fn table(&self) -> &[u32] {
        self.table.get(|| populate(&self.nodes, self.size)).as_slice()
    }

    #[inline]
    fn slot(&self, key: RingKey<'_>) -> usize {
        scale(key.xxh3(), self.size as u64) as usize
    }
}

/// The state of a node while the table is filled.
struct NodeTurn {
    owner: u32,
    /// The next slot in the node's permutation of all slots.
    slot: usize,
    /// The step from one slot of the permutation to the next.
    skip: usize,
    /// The node's weight relative to the largest weight.
    weight: f64,
    /// The node takes its next slot when the running sum of its weight reaches this value.
    due: f64,
}

/// Returns the owner of each slot, by the algorithm in the paper's Pseudocode 1.
///
/// Nodes take turns in the order of their names, so the table does not depend on the order in which they were added.
fn populate(nodes: &[RingNode], size: usize) -> Vec<u32> {
    const FREE: u32 = u32::MAX;
    if nodes.is_empty() {
        return Vec::new();
    }
    let heaviest = nodes.iter().map(|node| node.weight).fold(0.0, f64::max);
    let turn = |owner: u32| {
        let node = &nodes[owner as usize];
        let hash = |seed| xxh3_64_with_seed(node.name.as_bytes(), seed);
        NodeTurn {
            owner,
            slot: (hash(1) % size as u64) as usize,
            // Any skip from 1 to size - 1 visits every slot, because the size is a prime.
            skip: (hash(2) % (size as u64 - 1)) as usize + 1,
            // The heaviest node takes a slot in every round, so there are at most `size` rounds.
            weight: node.weight / heaviest,
            due: 0.0,
        }
    };
    let mut turns: Vec<NodeTurn> = by_name(nodes).into_iter().map(turn).collect();
    let mut table = vec![FREE; size];
    let mut filled = 0;
    let mut gathered = 0.0;
    loop {
        gathered += 1.0;
        for turn in &mut turns {
            // The paper's algorithm has no weights. Here, each node adds its weight to a running sum in every
            // round. It takes a slot each time that sum has grown by one.
            if gathered * turn.weight < turn.due {
                continue;
            }
            turn.due += 1.0;
            while table[turn.slot] != FREE {
                // `slot` and `skip` are both below `size`, so a subtraction can replace the modulo operation.
                let next = turn.slot + turn.skip;
                turn.slot = if next >= size { next - size } else { next };
            }
            table[turn.slot] = turn.owner;
            filled += 1;
            if filled == size {
                return table;
            }
        }
    }
}

fn check_room(nodes: usize, size: usize) -> Result<(), RingError> {
    if nodes < size { Ok(()) } else { Err(RingError::TableTooSmall { nodes, size }) }
}

fn is_prime(number: usize) -> bool {
    number >= 2 && (2..=number.isqrt()).all(|divisor| !number.is_multiple_of(divisor))
}

impl Ring for Maglev {
    fn nodes(&self) -> &[RingNode] {
        &self.nodes
    }

    fn owner(&self, key: RingKey<'_>) -> Option<u32> {
        self.table().get(self.slot(key)).copied()
    }

    fn owners(&self, keys: &[RingKey<'_>], out: &mut [u32]) {
        let table = self.table();
        for (&key, out) in keys.iter().zip(out) {
            *out = *table.get(self.slot(key)).unwrap_or(out);
        }
    }

    fn several(&self, key: RingKey<'_>, count: usize) -> Vec<u32> {
        let Some((before, after)) = self.table().split_at_checked(self.slot(key)) else { return Vec::new() };
        first_distinct(after.iter().chain(before).copied(), self.nodes.len(), count)
    }

    fn shares(&self) -> Vec<f64> {
        let mut slots = vec![0u32; self.nodes.len()];
        for &owner in self.table() {
            slots[owner as usize] += 1;
        }
        slots.into_iter().map(|count| f64::from(count) / self.size as f64).collect()
    }

    fn insert(&mut self, node: RingNode) -> Result<(), RingError> {
        admit(&self.nodes, &node)?;
        check_room(self.nodes.len() + 1, self.size)?;
        self.nodes.push(node);
        self.table.take();
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<u32, RingError> {
        let at = position(&self.nodes, name)?;
        self.nodes.remove(at);
        self.table.take();
        Ok(at as u32)
    }

    /// Compares two tables of the same size, slot by slot.
    fn moved(&self, other: &dyn Ring) -> Option<f64> {
        let other = downcast::<Self>(other).filter(|other| other.table().len() == self.table().len())?;
        let owners = self.table().iter().zip(other.table());
        let moved = owners
            .filter(|&(&mine, &theirs)| self.nodes[mine as usize].name != other.nodes[theirs as usize].name);
        Some(moved.count() as f64 / self.size as f64)
    }
}
