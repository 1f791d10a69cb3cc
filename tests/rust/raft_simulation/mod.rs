//! Simulation scenarios drawn from a seed, for Raft alone and for a replicated key-value store.

mod clients;
mod judge;

use std::time::Duration;

pub use clients::RaftClients;
use coterie_core::base::random::{Random, mix};
use coterie_core::base::time::Instant;
use coterie_core::raft::{LeaderLease, Raft, RaftSettings};
use coterie_core::replica::ReplicaSettings;
use coterie_core::verification::sim::standard::replicated::{self, Replicated, ReplicatedScenario};
use coterie_core::verification::sim::standard::{EPILOGUE, HORIZON, KeyWrites, Orders};
use coterie_core::verification::sim::{
    ByteMedium, ClientOperation, ClientWorkload, Fault, FaultKind, FaultPlan, Latency, Medium, Swarm,
    ValueMedium, World, WorldFailure, WorldSettings,
};
pub use judge::StandardJudge;

/// The standard simulation of Raft alone.
pub type Standard<M = ValueMedium> = World<Raft, KeyWrites, StandardJudge, RaftClients, M>;

/// The settings drawn from a seed. A test may change them before it builds the simulation.
#[derive(Clone, Debug, PartialEq)]
pub struct StandardScenario {
    /// The simulation's seed, network, disks, clocks and faults.
    pub world: WorldSettings,
    /// The settings of the members.
    pub raft: RaftSettings,
    /// The clients and the operator.
    pub clients: Workload,
}

/// The behaviour of the clients and the operator.
#[derive(Clone, Debug, PartialEq)]
pub struct Workload {
    /// The number of clients. Each has one operation in flight.
    pub count: u64,
    /// The mean wait between a client's operations.
    pub interval: Duration,
    /// The number of keys.
    pub keys: u64,
    /// The timeout of each request. A client waits twice this long; then it starts another operation, usually
    /// at another member.
    pub timeout: Duration,
    /// The share of reads, in thousandths.
    pub reads: u64,
    /// The size of each put in bytes, or 0 for the minimum.
    pub put_bytes: usize,
    /// How many of the clients stay with the leader they know even if it does not answer.
    pub stubborn: u64,
    /// The maximum number of filler commands that are proposed together with a put.
    pub ballast: u64,
    /// Whether the operator transfers leadership.
    pub transfers: bool,
    /// Whether the operator demotes, removes and promotes members.
    pub changes: bool,
    /// Whether the operator tells members to campaign.
    pub campaigns: bool,
    /// The mean time between two actions of the operator.
    pub operations: Duration,
    /// When the clients become calm: from then on they use no short timeouts or filler commands, leave
    /// unresponsive leaders, and write regularly.
    pub until: Duration,
}

impl Workload {
    /// Returns the actions that the operator may take.
    pub const fn orders(&self) -> Orders {
        let Self { transfers, changes, campaigns, operations, .. } = *self;
        Orders { transfers, changes, campaigns, interval: operations }
    }
}

impl StandardScenario {
    /// Draws the scenario of `seed`.
    pub fn new(seed: u64) -> Self {
        // Each draw shifts all later ones, so draw any new setting last, or the scenario of every seed
        // changes.
        let mut random = Random::new(mix(seed ^ 0x7374_616e_6461_7264));
        let members = 5;
        let mut world = WorldSettings::new(seed, members);
        let mut raft = draw_raft_settings(&mut random);
        world.network.fifo = random.below(2) == 0;
        // Scenarios also differ in speed: a situation that never occurs at one speed is common at another.
        let ms = Duration::from_millis;
        let sync = Duration::from_micros(pick(&mut random, [100, 1_000, 10_000, 40_000]));
        world.disk.sync = Latency::new(sync / 4, sync);
        let latency = Duration::from_micros(pick(&mut random, [50, 200, 2_000, 10_000]));
        world.network.latency = Latency::new(latency, latency);
        if sync + latency >= ms(10) {
            // With one entry per message, only twenty would be sent per second: too few for a lagging member
            // to catch up within the progress bound.
            raft.message_bytes_max = raft.message_bytes_max.max(64);
            raft.in_flight_messages_max = raft.in_flight_messages_max.max(4);
        }
        let mut swarm = Swarm::new(members, HORIZON);
        swarm.interval = ms(pick(&mut random, [500, 1_000, 2_000, 6_000]));
        swarm.length = ms(pick(&mut random, [30, 200, 800, 2_000]));
        swarm.aimed = pick(&mut random, [0, 300, 700, 1_000]);
        swarm.evident = pick(&mut random, [0, 300, 700, 1_000]);
        swarm.stagger = ms(pick(&mut random, [0, 10, 50, 200]));
        world.faults = swarm.draw(random.word());
        let clients = Workload {
            count: 3,
            interval: ms(30),
            keys: 10,
            timeout: ms(pick(&mut random, [50, 200, 500, 500])),
            reads: pick(&mut random, [100, 500, 500, 900]),
            put_bytes: 0,
            stubborn: random.below(3),
            ballast: pick(&mut random, [0, 0, 3, 15]),
            transfers: random.below(2) == 0,
            changes: random.below(2) == 0,
            campaigns: random.below(2) == 0,
            operations: ms(pick(&mut random, [200, 500, 2_000, 2_000])),
            until: HORIZON,
        };
        // Real members apply entries and store snapshots on other threads, while Raft keeps running.
        world.apply = Latency::new(Duration::ZERO, ms(pick(&mut random, [0, 0, 5, 50])));
        if clients.changes {
            // With membership changes, the final quorum is not known in advance, so all members heal.
            for fault in &mut world.faults.faults {
                if let FaultKind::Heal { core } = &mut fault.kind {
                    core.clear();
                }
            }
        }
        Self { world, raft, clients }
    }

    /// Draws the scenario of `seed` for a simulation with encoded frames and logs: that of
    /// [`StandardScenario::new`], plus bit rot unless the membership changes.
    pub fn through_bytes(seed: u64) -> Self {
        let mut scenario = Self::new(seed);
        let members = scenario.world.members;
        rot(&mut scenario.world.faults, members, seed, scenario.clients.changes);
        scenario
    }

    /// Returns whether progress is guaranteed once the faults heal. With pre-vote and check-quorum, members
    /// that stay faulty cannot disrupt the others.
    const fn is_live(&self) -> bool {
        self.raft.pre_vote && self.raft.check_quorum
    }

    /// Builds the simulation, which passes messages and records by value.
    ///
    /// # Panics
    ///
    /// If the Raft settings are invalid.
    pub fn build(self) -> Standard {
        self.build_over()
    }

    /// Builds the simulation over the medium `M`, which carries its messages and records.
    ///
    /// # Panics
    ///
    /// If the Raft settings are invalid.
    pub fn build_over<M: Medium<Raft>>(self) -> Standard<M> {
        let raft = self.raft.clone();
        let factory = move |id| Raft::new(id, raft.clone()).expect("settings that work");
        let clients = clients::clients_of(&self);
        // Without pre-vote and check-quorum, members that stay faulty could disrupt the others, so progress
        // is not guaranteed.
        let healed = self.is_live().then_some(Instant::ZERO + HORIZON);
        World::with(self.world, factory, StandardJudge::new(healed), clients)
    }
}

/// Draws the number of entries between snapshots. Each power of two is equally likely, so that snapshots
/// coincide with all other kinds of events.
const fn log_entries(random: &mut Random) -> u64 {
    let least = 5 << random.below(7);
    least + random.below(least)
}

/// Draws the settings of the members.
fn draw_raft_settings(random: &mut Random) -> RaftSettings {
    let ms = Duration::from_millis;
    let length = pick(random, [30, 100, 250, 250]);
    let lease = (random.below(2) == 0).then(|| LeaderLease { length: ms(length), drift: ms(length / 10) });
    // Tiny limits make flow control and split appends common, which the defaults would reach only under heavy
    // load.
    let message_bytes_max = pick(random, [1, 64, 4 << 10, 1 << 20]) as usize;
    let in_flight_messages_max = pick(random, [1, 4, 256, 256]) as usize;
    // A leader that sends one entry at a time must not have a long queue.
    let quick = message_bytes_max > 64 && in_flight_messages_max > 1;
    RaftSettings {
        cluster: 1,
        pre_vote: random.below(4) > 0,
        check_quorum: random.below(4) > 0,
        // At least three heartbeats fit into a lease.
        heartbeat_interval: ms(if lease.is_some() { 50.min(length / 3) } else { 50 }),
        lease,
        message_bytes_max,
        in_flight_messages_max,
        uncommitted_bytes_max: if quick { 64 << 20 } else { 512 },
        snapshot_log_entries: log_entries(random),
        retained_entries: pick(random, [0, 0, 5, 100]),
        chunk_bytes: 64 + random.below(512) as usize,
        ..RaftSettings::default()
    }
}

fn pick(random: &mut Random, of: [u64; 4]) -> u64 {
    of[random.below(4) as usize]
}

/// Runs the standard simulation of `seed` to its end.
pub fn run(seed: u64) -> Result<Standard, WorldFailure> {
    run_scenario(StandardScenario::new(seed))
}

/// Runs the simulation of a scenario to its end.
pub fn run_scenario(scenario: StandardScenario) -> Result<Standard, WorldFailure> {
    let mut world = scenario.build();
    finish(&mut world)?;
    Ok(world)
}

/// Runs a standard simulation to its end, and checks that it makes progress.
pub fn finish<M: Medium<Raft>>(world: &mut Standard<M>) -> Result<(), WorldFailure> {
    finish_within(world, HORIZON + EPILOGUE)
}

/// Runs a standard simulation like [`finish`], but for `length`.
pub fn finish_within<M: Medium<Raft>>(world: &mut Standard<M>, length: Duration) -> Result<(), WorldFailure> {
    world.run(length)?;
    world.finish(|judge, now| judge.progress.check(now))
}

/// Draws the scenario of `seed` for a replicated store. Faults, members and operator are those of
/// [`StandardScenario::new`].
pub fn replicated_scenario(seed: u64) -> ReplicatedScenario {
    let bare = StandardScenario::new(seed);
    let mut random = Random::new(mix(seed ^ 0x7265_706c_6963_6173));
    // Puts are always enabled, because only commands count as progress.
    let mut operations = vec![ClientOperation::Put];
    for (kind, _) in ClientOperation::ALL.into_iter().skip(1) {
        // Most guarantees can only be checked with sessions.
        let odds = if kind == ClientOperation::Session { 7 } else { 5 };
        if random.below(8) < odds {
            operations.push(kind);
        }
    }
    let mut raft = bare.raft;
    // A store's snapshots include its history, and each chunk waits for the previous one. If a transfer took
    // longer than the progress bound, a quorum that needs the snapshot would miss the bound.
    raft.chunk_bytes *= 64;
    let writes_after_timeout = [0, 24][random.below(2) as usize];
    // A member outside the healed quorum may lead while it loses messages. With one message in flight, it
    // commits only twenty entries per second, and insistent clients queue more than their timeout allows.
    let stays_lossy =
        |fault: &Fault| matches!(fault.kind, FaultKind::Drop { .. }) && fault.length == Duration::MAX;
    if writes_after_timeout > 0 && bare.world.faults.faults.iter().any(stays_lossy) {
        raft.in_flight_messages_max = raft.in_flight_messages_max.max(4);
    }
    let replica = ReplicaSettings { raft, ..ReplicaSettings::default() };
    let clients = ClientWorkload { operations, writes_after_timeout, ..ClientWorkload::default() };
    ReplicatedScenario { world: bare.world, replica, clients, orders: Some(bare.clients.orders()) }
}

/// Runs the standard simulation of a replicated store to its end.
pub fn run_replicated(seed: u64) -> Result<Replicated, WorldFailure> {
    let mut world = replicated_scenario(seed).build();
    replicated::finish(&mut world)?;
    Ok(world)
}

/// Adds bit rot to a plan, unless the membership changes: then a single voter may remain, which must not lose
/// its log.
pub fn rot(faults: &mut FaultPlan, members: u64, seed: u64, changes: bool) {
    if !changes {
        faults.add_rot(members, HORIZON, mix(seed ^ 0x726f_7400));
    }
}

/// Runs the standard simulation of `seed`, with encoded frames and logs, to its end.
pub fn run_through_bytes(seed: u64) -> Result<Standard<ByteMedium>, WorldFailure> {
    let mut world = StandardScenario::through_bytes(seed).build_over();
    finish(&mut world)?;
    Ok(world)
}
