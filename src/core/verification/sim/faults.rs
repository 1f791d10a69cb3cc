//! Faults and fault plans. A plan is a list of faults, written by hand or drawn at random.
//!
//! A plan is plain data. Each fault draws from its own random generator, which is seeded by the fault's
//! `key`. Removing one fault therefore leaves the others their sequences of random numbers, which lets a failing
//! plan be shrunk. A link's fault draws one number for each message that no earlier `Drop` has lost.

use std::time::Duration;

use coterie_macros::{Dataclass, Describe};

use super::latency::nanos;
use crate::base::id::NodeId;
use crate::base::random::{Random, mix};
use crate::base::time::Instant;

/// A kind of fault, with its parameters.
#[derive(Clone, Debug, PartialEq, Dataclass, Describe)]
#[python(module = "coterie.sim", name = "a fault")]
pub enum FaultKind {
    /// Splits the network in two: the processes in `side` are cut off from the rest, in both directions.
    Partition {
        /// The members on one side of the partition. All remaining members form the other side.
        side: Vec<NodeId>,
    },
    /// Messages from `from` do not reach `to`. An empty list means all processes.
    OneWay {
        /// The members whose messages are lost.
        #[python(name = "senders")]
        from: Vec<NodeId>,
        /// The members that do not receive these messages.
        #[python(name = "receivers")]
        to: Vec<NodeId>,
    },
    /// The processes in `left` and `right` cannot reach each other. A process in neither list reaches both.
    Bridge {
        /// The members on one side.
        left: Vec<NodeId>,
        /// The members on the other side.
        right: Vec<NodeId>,
    },
    /// Messages on these links are lost.
    Drop {
        /// The fraction of messages that are lost.
        rate: f64,
        /// The links that are affected.
        on: Links,
    },
    /// Messages on these links arrive twice.
    Duplicate {
        /// The fraction of messages that are duplicated.
        rate: f64,
        /// The links that are affected.
        on: Links,
    },
    /// Messages on these links are held back for up to `by`, so that later ones overtake them.
    Reorder {
        /// The fraction of messages that are held back.
        rate: f64,
        /// The longest time for which a message is held back.
        by: Duration,
        /// The links that are affected.
        on: Links,
    },
    /// Frames on these links arrive damaged.
    Corrupt {
        /// The fraction of messages that are damaged.
        rate: f64,
        /// The links that are affected.
        on: Links,
    },
    /// Messages on these links take longer.
    SlowLink {
        /// The extra delay of each message.
        by: Duration,
        /// The links that are affected.
        on: Links,
    },
    /// All other processes are told that their connection to this process has ended, though it has not. When
    /// the fault ends, they are told that the connection is up.
    FalseEvidence {
        /// The member whose connections are reported as lost.
        about: NodeId,
        /// If true, the other processes are told that the connection was refused rather than that it ended.
        refused: bool,
    },
    /// The process crashes at a random point while running its next batch of effects. It restarts when the fault ends.
    Crash {
        /// The affected member.
        node: NodeId,
    },
    /// The process is suspended. Its inputs wait until the fault ends.
    Pause {
        /// The affected member.
        node: NodeId,
    },
    /// The clock of the process jumps ahead, once.
    Jump {
        /// The affected member.
        node: NodeId,
        /// How far the clock jumps.
        by: Duration,
    },
    /// The clock of the process runs too fast or too slow.
    Drift {
        /// The affected member.
        node: NodeId,
        /// The drift in parts per million; negative if the clock runs too slow.
        ppm: i64,
    },
    /// The syncs of the process's disk take longer.
    SlowDisk {
        /// The affected member.
        node: NodeId,
        /// The extra delay of each sync.
        by: Duration,
    },
    /// The process's next sync fails. The driver drops the protocol machine and restarts it when the fault ends.
    FailSync {
        /// The affected member.
        node: NodeId,
    },
    /// The disk is full: no sync begins until the fault ends.
    FullDisk {
        /// The affected member.
        node: NodeId,
    },
    /// The disk does not answer: no sync ends until the fault ends.
    StalledDisk {
        /// The affected member.
        node: NodeId,
    },
    /// Heals the processes in `core` and the links among them, by ending their active faults permanently.
    /// Also cancels their faults that are listed before this one in the plan but have not begun. The other
    /// processes are unaffected. An empty `core` means all processes.
    Heal {
        /// The members that are healed.
        core: Vec<NodeId>,
    },
    /// Flips a bit in a part of the write-ahead log that was on the disk before the last sync. The process
    /// detects the damage when it restarts, and then stays down permanently. This fault applies only to
    /// simulations that use [`ByteMedium`](super::ByteMedium).
    Rot {
        /// The affected member.
        node: NodeId,
    },
}

/// A set of one-way network links, selected by sender and receiver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Dataclass, Describe)]
#[python(module = "coterie.sim")]
pub struct Links {
    /// The sending process; `None` for all processes.
    #[python(name = "sender")]
    pub from: Option<NodeId>,
    /// The receiving process; `None` for all processes.
    #[python(name = "receiver")]
    pub to: Option<NodeId>,
}

impl Links {
    /// All links.
    pub const ALL: Self = Self { from: None, to: None };

    /// Returns whether this set includes the link from `from` to `to`.
    pub(super) fn contains(self, from: NodeId, to: NodeId) -> bool {
        self.from.is_none_or(|own| own == from) && self.to.is_none_or(|own| own == to)
    }
}

/// A placeholder for whichever process is the leader when the fault begins, as reported by
/// [`WorldWatch::target`](super::WorldWatch::target). If there is no leader, the fault picks a random
/// process.
pub const LEADER: NodeId = NodeId(u64::MAX);
/// A placeholder for whichever process has voted most recently when the fault begins.
pub const VOTER: NodeId = NodeId(u64::MAX - 1);

/// Defines [`FaultKind::NAMES`] and [`FaultKind::number`] from one table.
macro_rules! kinds {
    ($($kind:ident => $name:literal,)*) => {
        /// The names of all fault kinds, indexed by [`FaultKind::number`].
        pub const NAMES: [&'static str; [$($name),*].len()] = [$($name),*];

        /// Returns the number of this kind, its index in [`FaultKind::NAMES`].
        pub const fn number(&self) -> usize {
            enum Number { $($kind),* }
            match self { $(Self::$kind { .. } => Number::$kind as usize),* }
        }
    };
}

impl FaultKind {
    // The numbers are part of simulation digests, so add new kinds only at the end.
    kinds! {
        Partition => "partition",
        OneWay => "one-way partition",
        Bridge => "bridge",
        Drop => "drop",
        Duplicate => "duplicate",
        Reorder => "reorder",
        Corrupt => "corrupt",
        SlowLink => "slow link",
        FalseEvidence => "false evidence",
        Crash => "crash",
        Pause => "pause",
        Jump => "jump",
        Drift => "drift",
        SlowDisk => "slow disk",
        FailSync => "failed sync",
        FullDisk => "full disk",
        StalledDisk => "stalled disk",
        Heal => "heal",
        Rot => "rot",
    }

    /// Returns the affected process, or `None` if the fault affects links or several processes.
    pub const fn node(&self) -> Option<NodeId> {
        match self {
            Self::FalseEvidence { about: node, .. }
            | Self::Crash { node }
            | Self::Pause { node }
            | Self::Jump { node, .. }
            | Self::Drift { node, .. }
            | Self::SlowDisk { node, .. }
            | Self::FailSync { node }
            | Self::FullDisk { node }
            | Self::StalledDisk { node }
            | Self::Rot { node } => Some(*node),
            _ => None,
        }
    }

    /// Returns a process that this fault isolates. [`Swarm`] may add a `FalseEvidence` fault for that process.
    fn cut_off(&self) -> Option<NodeId> {
        match self {
            Self::Partition { side } | Self::OneWay { from: side, .. } => side.first().copied(),
            Self::Pause { node } => Some(*node),
            _ => None,
        }
    }

    /// Returns a copy of the fault in which each process id is mapped through `at`.
    pub(super) fn aimed(&self, at: impl Fn(NodeId) -> NodeId) -> Self {
        let aim = |node: &mut NodeId| *node = at(*node);
        let mut kind = self.clone();
        match &mut kind {
            Self::FalseEvidence { about: node, .. }
            | Self::Crash { node }
            | Self::Pause { node }
            | Self::Jump { node, .. }
            | Self::Drift { node, .. }
            | Self::SlowDisk { node, .. }
            | Self::FailSync { node }
            | Self::FullDisk { node }
            | Self::StalledDisk { node }
            | Self::Rot { node } => aim(node),
            Self::Partition { side: nodes } | Self::Heal { core: nodes } => nodes.iter_mut().for_each(aim),
            Self::OneWay { from: one, to: two } | Self::Bridge { left: one, right: two } => {
                one.iter_mut().chain(two).for_each(aim);
            }
            Self::Drop { on, .. }
            | Self::Duplicate { on, .. }
            | Self::Reorder { on, .. }
            | Self::Corrupt { on, .. }
            | Self::SlowLink { on, .. } => on.from.iter_mut().chain(&mut on.to).for_each(aim),
        }
        kind
    }
}

/// A fault with its start and its length.
#[derive(Clone, Debug, PartialEq)]
pub struct Fault {
    /// The start, as simulated time since the beginning of the simulation.
    pub start: Instant,
    /// The length; [`Fault::FOR_EVER`] for a fault that never ends.
    pub length: Duration,
    /// The kind of fault, with its parameters.
    pub kind: FaultKind,
    /// The seed of the fault's random generator. Faults with equal keys draw the same numbers.
    pub key: u64,
}

impl Fault {
    /// The length of a fault that never ends.
    pub const FOR_EVER: Duration = Duration::MAX;

    /// Creates a fault that begins at `start` and lasts for `length`. Adding it to a plan sets its `key`.
    pub fn new(start: Duration, length: Duration, kind: FaultKind) -> Self {
        Self { start: Instant::ZERO + start, length, kind, key: 0 }
    }

    /// Derives the fault's `key` from the random number `word` and returns the fault. The key is never 0,
    /// because 0 means "not set yet".
    pub(super) const fn keyed(mut self, word: u64) -> Self {
        self.key = word | 1;
        self
    }

    /// The moment at which the fault ends.
    pub fn end(&self) -> Instant {
        self.start + self.length
    }
}

/// Describes which faults a [`FaultKind::Heal`] has ended. Faults that come after the heal, such as those
/// that a user adds later, are not affected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HealedFaults {
    /// The index of the heal in the plan. All faults with a lower index end permanently, even those that have not
    /// begun.
    pub(super) before: usize,
    /// The time of the heal. Faults that began before this time end too, even if they come after the heal in the plan.
    pub(super) began_before: Instant,
}

impl HealedFaults {
    /// Returns whether the heal has ended the fault that is at index `fault_index` of the plan and begins at `start`.
    pub(super) fn has(&self, fault_index: usize, start: Instant) -> bool {
        fault_index < self.before || start < self.began_before
    }
}

/// A list of faults, in any order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FaultPlan {
    /// The faults. Each can be removed without changing the random draws of the others.
    pub faults: Vec<Fault>,
}

impl FaultPlan {
    /// A plan without faults.
    pub const fn none() -> Self {
        Self { faults: Vec::new() }
    }

    /// Creates a plan from `faults`. If a fault's `key` is not set, it defaults to the fault's 1-based position.
    pub fn new(faults: impl IntoIterator<Item = Fault>) -> Self {
        let mut plan = Self::none();
        for fault in faults {
            plan.push(fault);
        }
        plan
    }

    /// Adds a fault.
    pub fn push(&mut self, mut fault: Fault) {
        // The fault keeps this key from here on, so that removing an earlier fault does not change this fault's random
        // draws.
        if fault.key == 0 {
            fault.key = self.faults.len() as u64 + 1;
        }
        self.faults.push(fault);
    }
}

/// Draws random plans, each with only some kinds of faults enabled (Groce et al., "Swarm testing", ISSTA
/// 2012). This finds rare combinations that would stay hidden if all kinds were always enabled.
#[derive(Clone, Debug, PartialEq)]
pub struct Swarm {
    /// The number of processes. Their ids count from 1.
    pub members: u64,
    /// The time after which no fault begins. At that time, a random quorum of processes heals permanently.
    /// The other processes may stay broken.
    pub horizon: Duration,
    /// Whether a quorum heals at the horizon.
    pub heals: bool,
    /// The probability that a given kind of fault is enabled in a plan.
    pub share: f64,
    /// The mean time between two faults of the same kind, if that kind is enabled.
    pub interval: Duration,
    /// The mean length of a fault.
    pub length: Duration,
    /// The maximum drift of a clock in parts per million; 0 for clocks without drift.
    pub drift_ppm_max: i64,
    /// The maximum jump of a clock; zero for clocks that do not jump.
    pub jump_max: Duration,
    /// The fraction of faults that target the current leader or the process that voted last, in thousandths.
    pub aimed: u64,
    /// The fraction of partitions and pauses that also close connections, in thousandths. Closing a
    /// connection lets the other processes notice the fault quickly.
    pub evident: u64,
    /// When several processes crash together, the maximum time between the first crash and the last.
    pub stagger: Duration,
}

/// The index of [`FaultKind::Crash`] among the kinds of faults.
const CRASH: u64 = FaultKind::Crash { node: NodeId(0) }.number() as u64;
/// The index of the last kind of fault that [`Swarm::draw`] draws.
const LAST_DRAWN: u64 = FaultKind::StalledDisk { node: NodeId(0) }.number() as u64;

impl Swarm {
    /// Creates the default settings for `members` processes and faults that begin before `horizon`.
    pub const fn new(members: u64, horizon: Duration) -> Self {
        Self {
            members,
            horizon,
            heals: true,
            share: 0.4,
            interval: Duration::from_secs(6),
            length: Duration::from_millis(1500),
            drift_ppm_max: 10_000,
            jump_max: Duration::ZERO,
            aimed: 0,
            evident: 0,
            stagger: Duration::ZERO,
        }
    }

    /// Draws a random plan, using `seed` as the random seed.
    pub fn draw(&self, seed: u64) -> FaultPlan {
        let mut root = Random::new(seed);
        let mut plan = FaultPlan::none();
        for kind in 0..=LAST_DRAWN {
            // Each kind has its own random stream, so that switching one kind off leaves the draws of the
            // others unchanged.
            let mut random = root.split();
            if random.unit() < self.share {
                self.strike(kind, &mut random, &mut plan);
            }
        }
        // Put the `Heal` last in the plan, because it permanently ends the faults that are listed before it,
        // even those that have not begun.
        if self.heals {
            self.heal(&mut root, &mut plan);
        }
        plan
    }

    /// Adds faults of the kind with this [number](FaultKind::number), at random times before the horizon.
    fn strike(&self, kind: u64, random: &mut Random, plan: &mut FaultPlan) {
        // Randomize the mean interval and the mean length for each plan, between 0.5 and 2 times their settings.
        let interval = share(self.interval, 500, 2_000, random);
        let length = share(self.length, 500, 2_000, random);
        let mut at = Duration::ZERO;
        loop {
            at += share(interval, 100, 1_900, random);
            if at >= self.horizon {
                return;
            }
            // Sometimes crash several processes together. A bug that loses log records shows up only when a
            // whole quorum is down at once, and that rarely happens with independent crashes.
            if kind == CRASH && random.below(3) == 0 {
                self.crash_together(at, length, random, plan);
                continue;
            }
            let lasting = share(length, 20, 1_980, random);
            // Skip clock jumps and clock drifts if the settings disable them.
            let Some(drawn) = self.kind(kind, random) else { continue };
            let key = random.word() | 1;
            let drawn = self.aim(drawn, random);
            let evident = random.below(1_000) < self.evident;
            // Draw these values even if they are unused, so that `self.evident` does not affect later draws.
            let after = share(Duration::from_millis(20), 0, 1_000, random);
            let refused = random.below(2) == 0;
            if let (true, Some(about)) = (evident, drawn.cut_off()) {
                let evidence = FaultKind::FalseEvidence { about, refused };
                plan.push(Fault::new(at + after, lasting, evidence).keyed(mix(key)));
            }
            plan.push(Fault::new(at, lasting, drawn).keyed(key));
        }
    }

    /// Adds faults that crash several processes at once or in quick succession. This models a power failure
    /// or a shared bug.
    fn crash_together(&self, at: Duration, length: Duration, random: &mut Random, plan: &mut FaultPlan) {
        let mut nodes = self.shuffled(random);
        nodes.truncate(1 + random.below(self.members) as usize);
        if random.below(1_000) < self.aimed {
            nodes.insert(0, LEADER);
        }
        for node in nodes {
            let after = share(self.stagger, 0, 1_000, random);
            let lasting = share(length, 20, 1_980, random);
            plan.push(Fault::new(at + after, lasting, FaultKind::Crash { node }).keyed(random.word()));
        }
    }

    /// Draws a fault of the kind with this [number](FaultKind::number), unless the settings rule that kind out.
    fn kind(&self, number: u64, random: &mut Random) -> Option<FaultKind> {
        // The product of two uniform numbers gives mostly low rates, and occasionally rates of about 0.5.
        let rate = 0.02 + 0.5 * random.unit() * random.unit();
        let by = Duration::from_nanos(1_000_000 + random.below(300_000_000));
        let node = self.node(random);
        let on = self.links(random);
        Some(match number {
            0 => FaultKind::Partition { side: self.some(random) },
            1 => FaultKind::OneWay { from: self.some(random), to: self.some(random) },
            2 => {
                let mut ids = self.shuffled(random);
                // `pop` removes the bridge process, which belongs to neither side. The bridge and the left
                // side together form a majority.
                let right = ids.split_off(ids.len() / 2 + 1);
                ids.pop();
                FaultKind::Bridge { left: ids, right }
            }
            3 => FaultKind::Drop { on, rate },
            4 => FaultKind::Duplicate { on, rate },
            5 => FaultKind::Reorder { on, rate, by },
            6 => FaultKind::Corrupt { on, rate },
            7 => FaultKind::SlowLink { on, by },
            8 => FaultKind::FalseEvidence { about: node, refused: random.below(2) == 0 },
            9 => FaultKind::Crash { node },
            10 => FaultKind::Pause { node },
            11 if self.jump_max > Duration::ZERO => {
                FaultKind::Jump { node, by: share(self.jump_max, 0, 1_000, random) }
            }
            12 if self.drift_ppm_max > 0 => {
                let bound = self.drift_ppm_max;
                FaultKind::Drift { node, ppm: random.below(2 * bound as u64 + 1) as i64 - bound }
            }
            13 => FaultKind::SlowDisk { node, by },
            14 => FaultKind::FailSync { node },
            15 => FaultKind::FullDisk { node },
            16 => FaultKind::StalledDisk { node },
            _ => return None,
        })
    }

    /// Heals a quorum permanently. Each of the other processes gets at most one fault that never ends.
    fn heal(&self, root: &mut Random, plan: &mut FaultPlan) {
        let mut random = root.split();
        let mut core = self.shuffled(&mut random);
        let rest = core.split_off(core.len() / 2 + 1);
        core.sort_unstable();
        for &node in &rest {
            let kind = match random.below(7) {
                0 => FaultKind::Crash { node },
                1 => FaultKind::Pause { node },
                2 => FaultKind::Partition { side: vec![node] },
                3 => FaultKind::OneWay { from: vec![node], to: Vec::new() },
                4 => FaultKind::OneWay { from: Vec::new(), to: vec![node] },
                5 => FaultKind::Drop { on: Links { from: None, to: Some(node) }, rate: 0.5 },
                // Some processes outside the quorum get no new fault, but nothing heals them either.
                _ => continue,
            };
            plan.push(Fault::new(self.horizon, Fault::FOR_EVER, kind).keyed(random.word()));
        }
        // The heal covers only the processes in `core` and the links among them, so the faults above stay active.
        plan.push(Fault::new(self.horizon, Fault::FOR_EVER, FaultKind::Heal { core }).keyed(random.word()));
    }

    fn node(&self, random: &mut Random) -> NodeId {
        NodeId(1 + random.below(self.members))
    }

    fn links(&self, random: &mut Random) -> Links {
        let from = (random.below(3) > 0).then(|| self.node(random));
        let to = (random.below(3) > 0).then(|| self.node(random));
        Links { from, to }
    }

    /// Returns a random subset of the processes. It contains at least one process, but not all of them.
    fn some(&self, random: &mut Random) -> Vec<NodeId> {
        let mut ids = self.shuffled(random);
        ids.truncate(1 + random.below(self.members.saturating_sub(1)) as usize);
        ids.sort_unstable();
        ids
    }

    fn shuffled(&self, random: &mut Random) -> Vec<NodeId> {
        let mut ids: Vec<NodeId> = (1..=self.members).map(NodeId).collect();
        // Fisher-Yates shuffle.
        for position in (1..ids.len()).rev() {
            ids.swap(position, random.below(position as u64 + 1) as usize);
        }
        ids
    }

    /// Returns the fault, sometimes retargeted at the leader or at the last voter.
    fn aim(&self, kind: FaultKind, random: &mut Random) -> FaultKind {
        let whom = match (random.below(1_000) < self.aimed, random.below(4)) {
            (false, _) => return kind,
            (true, 0) => VOTER,
            (true, _) => LEADER,
        };
        let alone = random.below(2) == 0;
        let on = Links { from: (!alone).then_some(whom), to: alone.then_some(whom) };
        match kind {
            FaultKind::Partition { .. } if alone => FaultKind::Partition { side: vec![whom] },
            // Isolate the target with at most one other process, so that their side is a minority in a cluster of five.
            FaultKind::Partition { side } => {
                FaultKind::Partition { side: [whom].into_iter().chain(side.get(1).copied()).collect() }
            }
            FaultKind::OneWay { .. } if alone => FaultKind::OneWay { from: Vec::new(), to: vec![whom] },
            FaultKind::OneWay { to, .. } => FaultKind::OneWay { from: vec![whom], to },
            FaultKind::Bridge { mut left, right } => {
                left[0] = whom;
                FaultKind::Bridge { left, right }
            }
            FaultKind::Drop { rate, .. } => FaultKind::Drop { on, rate },
            FaultKind::SlowLink { by, .. } => FaultKind::SlowLink { on, by },
            FaultKind::Reorder { rate, by, .. } => FaultKind::Reorder { on, rate, by },
            one if one.node().is_some() => one.aimed(|_| whom),
            other => other,
        }
    }
}

/// Returns a random fraction of a duration, between `from` and `to` thousandths. Integer arithmetic makes the result
/// the same on every platform.
fn share(of: Duration, from: u64, to: u64, random: &mut Random) -> Duration {
    let part = from + random.below(to - from + 1);
    Duration::from_nanos((u128::from(nanos(of)) * u128::from(part) / 1_000) as u64)
}
