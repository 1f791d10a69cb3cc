//! Simulated network links. A link decides each message's delay, and whether it is lost, duplicated or damaged.

use std::time::Duration;

use smallvec::SmallVec;

use super::faults::{FaultKind, HealedFaults, Links};
use super::latency::{Draw, Latency, Quantiles, nanos};
use crate::base::id::NodeId;
use crate::base::random::{Random, mix, scale};
use crate::base::time::Instant;

/// The properties of a network without faults.
#[derive(Clone, Debug, PartialEq)]
pub struct NetworkSettings {
    /// The latency of a message.
    pub latency: Latency,
    /// Whether messages on a link arrive in the order in which they were sent, as on a TCP connection.
    pub fifo: bool,
    /// The share of messages that are lost.
    pub drop: f64,
    /// Whether processes are notified when a connection to a peer goes down or comes back up.
    pub hints: bool,
    /// The bandwidth of each link, in bytes per second. If `None`, a message's size adds no delay. Messages
    /// wait their turn on the link, unless they are allowed to overtake others. Bandwidth matters only with
    /// [`ByteMedium`](super::ByteMedium), because messages have no size otherwise.
    pub bandwidth: Option<u64>,
}

impl Default for NetworkSettings {
    /// A latency of 50 µs plus an exponential tail with a mean of 50 µs; messages arrive in order, and none is lost.
    fn default() -> Self {
        let latency = Latency::new(Duration::from_micros(50), Duration::from_micros(50));
        Self { latency, fifo: true, drop: 0.0, hints: true, bandwidth: None }
    }
}

/// When and in what condition a message arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    /// The nanoseconds until the message arrives.
    pub(super) after: u64,
    /// The nanoseconds until a duplicate arrives, if there is one.
    pub(super) again: Option<u64>,
    /// If the message is to be damaged, the random number that determines how.
    pub(super) damage: Option<u64>,
    /// Whether a fault has changed how the message arrives.
    pub(super) disturbed: bool,
}

/// One direction of the connection between two processes.
struct LinkState {
    random: Random,
    /// The arrival time of the latest message. Used only if messages stay in order.
    last: u64,
    /// Two times, `(sent, arrived)`. At `sent`, the link finishes sending its queue of in-order messages. At
    /// `arrived`, the last of those messages reaches the receiver.
    busy: (u64, u64),
    /// The number of active partitions that cut this link.
    cuts: u32,
    /// The faults that no longer affect the link.
    healed: HealedFaults,
    /// The active faults on this link, by index in the plan.
    faults: SmallVec<u32, 4>,
}

/// An active network fault, with its own random generator.
struct ActiveLinkFault {
    random: Random,
    what: LinkFault,
}

enum LinkFault {
    Drop(u64),
    Duplicate(u64),
    Reorder(u64, u64),
    Corrupt(u64),
    Slow(u64),
}

/// All links between `members` processes, which are numbered from 0.
pub(super) struct LinkTable {
    members: usize,
    links: Vec<LinkState>,
    /// The link faults that have begun, by index in the plan.
    active_faults: Vec<Option<ActiveLinkFault>>,
    pub(super) quantiles: Quantiles,
    latency: Draw,
    drop: u64,
    fifo: bool,
    bandwidth: Option<u64>,
}

impl LinkTable {
    pub(super) fn new(network: &NetworkSettings, members: usize, mut random: Random) -> Self {
        let link = |_| LinkState {
            random: random.split(),
            last: 0,
            busy: (0, 0),
            cuts: 0,
            healed: HealedFaults::default(),
            faults: SmallVec::new(),
        };
        Self {
            members,
            links: (0..members * members).map(link).collect(),
            active_faults: Vec::new(),
            quantiles: Quantiles::new(),
            latency: network.latency.into(),
            drop: threshold(network.drop),
            fifo: network.fifo,
            bandwidth: network.bandwidth,
        }
    }

    /// Decides how a message sent at `now` is delivered. Returns `None` if the message is lost.
    #[inline]
    pub(super) fn route(&mut self, now: u64, from: usize, to: usize) -> Option<Route> {
        let link = &mut self.links[from * self.members + to];
        // Draw exactly one random number from the link's generator per message, so that removing a fault
        // leaves all other draws unchanged.
        let word = link.random.word();
        let after = self.quantiles.draw(self.latency, word);
        let mut route = Route { after, again: None, damage: None, disturbed: false };
        // Reuse `word` to decide whether the message is lost to the baseline drop rate, which avoids an extra
        // draw. That rate no longer applies once the link has been healed.
        if self.drop > 0 && mix(word ^ 3) < self.drop && link.healed == HealedFaults::default() {
            return None;
        }
        let mut overtakes = false;
        if link.cuts > 0 || !link.faults.is_empty() {
            let usual = route;
            for &fault in &link.faults {
                let Some(active) = &mut self.active_faults[fault as usize] else { continue };
                overtakes |= active.apply(&mut route, &self.quantiles, self.latency)?;
            }
            // Check for partitions only after the other faults have drawn their random numbers, so that
            // removing a partition does not change those numbers.
            if link.cuts > 0 {
                return None;
            }
            route.disturbed = route != usual;
        }
        // Keep the link in FIFO order, except for a message that a fault holds back. If that message were
        // included, all later messages would wait for it instead of overtaking it.
        if self.fifo && !overtakes {
            route.after = route.after.max(link.last.saturating_sub(now));
            link.last = now.saturating_add(route.after);
        }
        Some(route)
    }

    /// Returns the delay of a message whose size is `bytes`. `after` is the delay of an empty message. If
    /// `passes` is set, the message does not queue behind earlier ones.
    #[inline]
    pub(super) fn carry(
        &mut self,
        now: u64,
        (from, to): (usize, usize),
        after: u64,
        bytes: usize,
        passes: bool,
    ) -> u64 {
        let Some(bandwidth) = self.bandwidth else { return after };
        let takes = (bytes as u64).saturating_mul(1_000_000_000) / bandwidth.max(1);
        if passes {
            return after + takes;
        }
        let (sent, arrived) = &mut self.links[from * self.members + to].busy;
        *sent = now.max(*sent) + takes;
        // Latencies vary, so use `max` to keep this message from arriving before the previous one.
        *arrived = (*sent + after).max(*arrived);
        *arrived - now
    }

    /// Returns true if neither direction between the two processes is cut by a partition.
    pub(super) fn connects(&self, one: usize, two: usize) -> bool {
        self.links[one * self.members + two].cuts == 0 && self.links[two * self.members + one].cuts == 0
    }

    /// Samples a latency of the fault-free network, using the random number `word`.
    pub(super) fn latency(&self, word: u64) -> u64 {
        self.quantiles.draw(self.latency, word)
    }

    /// Begins the fault at index `fault_index` of the plan.
    pub(super) fn begin(&mut self, fault_index: usize, start: Instant, kind: &FaultKind, random: Random) {
        let fault = LinkFault::of(kind);
        for (from, to, link) in self.each().filter(|(.., link)| !link.healed.has(fault_index, start)) {
            // `cuts` is a count rather than a flag, because partitions can overlap and a link opens only when the last
            // of them ends.
            link.cuts += u32::from(cuts(kind, from, to));
            if fault.as_ref().is_some_and(|(on, _)| on.contains(from, to)) {
                link.faults.push(fault_index as u32);
            }
        }
        if self.active_faults.len() <= fault_index {
            self.active_faults.resize_with(fault_index + 1, || None);
        }
        self.active_faults[fault_index] = fault.map(|(_, what)| ActiveLinkFault { random, what });
    }

    /// Ends the fault at index `fault_index` of the plan.
    pub(super) fn end(&mut self, fault_index: usize, start: Instant, kind: &FaultKind) {
        for (from, to, link) in self.each() {
            // Do not decrement `cuts` for a fault that a heal has already ended. The heal reset `cuts` to 0,
            // so it counts only the partitions that began afterwards.
            if cuts(kind, from, to) && !link.healed.has(fault_index, start) {
                link.cuts = link.cuts.saturating_sub(1);
            }
            link.faults.retain(|fault| *fault as usize != fault_index);
        }
    }

    /// Ends the `healed` faults on all links among the processes whose entry in `core` is true.
    pub(super) fn heal(&mut self, core: &[bool], healed: HealedFaults) {
        let is_core = |node: NodeId| core[node.0 as usize - 1];
        for (.., link) in self.each().filter(|(from, to, _)| is_core(*from) && is_core(*to)) {
            link.healed = healed;
            link.cuts = 0;
            link.faults.clear();
        }
    }

    /// Returns all links, each with its sender and its receiver.
    fn each(&mut self) -> impl Iterator<Item = (NodeId, NodeId, &mut LinkState)> {
        let ids = (1..=self.members as u64).map(NodeId);
        let ends = ids.clone().flat_map(move |from| ids.clone().map(move |to| (from, to)));
        ends.zip(&mut self.links).map(|((from, to), link)| (from, to, link))
    }
}

/// Returns whether a fault of this kind cuts the link from `from` to `to`.
fn cuts(kind: &FaultKind, from: NodeId, to: NodeId) -> bool {
    let within = |set: &[NodeId], node| set.is_empty() || set.contains(&node);
    match kind {
        FaultKind::Partition { side } => side.contains(&from) != side.contains(&to),
        FaultKind::OneWay { from: unheard, to: deaf } => within(unheard, from) && within(deaf, to),
        FaultKind::Bridge { left, right } => {
            (left.contains(&from) && right.contains(&to)) || (right.contains(&from) && left.contains(&to))
        }
        _ => false,
    }
}

impl LinkFault {
    fn of(kind: &FaultKind) -> Option<(Links, Self)> {
        match *kind {
            FaultKind::Drop { on, rate } => Some((on, Self::Drop(threshold(rate)))),
            FaultKind::Duplicate { on, rate } => Some((on, Self::Duplicate(threshold(rate)))),
            FaultKind::Reorder { on, rate, by } => Some((on, Self::Reorder(threshold(rate), nanos(by)))),
            FaultKind::Corrupt { on, rate } => Some((on, Self::Corrupt(threshold(rate)))),
            FaultKind::SlowLink { on, by } => Some((on, Self::Slow(nanos(by)))),
            _ => None,
        }
    }
}

/// A delay that is longer than any simulation, but far too small to cause an overflow.
const FOR_EVER: u64 = 1 << 62;

impl ActiveLinkFault {
    /// Applies the fault to a message. Returns `None` if the message is lost. Otherwise, returns whether
    /// later messages may overtake it.
    fn apply(&mut self, route: &mut Route, quantiles: &Quantiles, latency: Draw) -> Option<bool> {
        // Each fault draws from its own generator, so that its removal leaves the draws of the link and of
        // the other faults unchanged.
        let word = self.random.word();
        match self.what {
            LinkFault::Drop(rate) if word < rate => return None,
            LinkFault::Duplicate(rate) if word < rate => {
                route.again = Some(route.after.saturating_add(quantiles.draw(latency, mix(word))));
            }
            LinkFault::Reorder(rate, by) if word < rate => {
                route.after = route.after.saturating_add(scale(mix(word), by));
                return Some(true);
            }
            LinkFault::Corrupt(rate) if word < rate => route.damage = Some(mix(word)),
            LinkFault::Slow(by) => route.after = route.after.saturating_add(by).min(FOR_EVER),
            _ => {}
        }
        Some(false)
    }
}

/// Converts a probability to a threshold. An event happens if a random `u64` is below the threshold.
fn threshold(rate: f64) -> u64 {
    // The cast saturates at `u64::MAX`, so even an event with probability 1 is missed once in 2^64 draws.
    (rate.clamp(0.0, 1.0) * 18_446_744_073_709_551_616.0) as u64
}
