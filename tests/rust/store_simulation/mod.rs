//! The standard simulation of a store: clients put, read, compare, queue for locks, watch, and let leases
//! expire.

mod clients;
mod judge;
mod plain;

use std::time::Duration;

pub use clients::{Action, StoreClients};
use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::{Application, Protocol};
use coterie_core::base::random::{Random, mix};
use coterie_core::replica::{self, Machine, Replica, ReplicaEvent, ReplicaRequest, SnapshotStore};
#[cfg(feature = "mutants")]
use coterie_core::store::StoreMutant;
use coterie_core::store::{SEMANTICS, Store, StoreLimits};
use coterie_core::verification::sim::Fingerprint;
use coterie_core::verification::sim::SimulatedHost;
use coterie_core::verification::sim::WorldSettings;
use coterie_core::verification::sim::standard::replicated::{LIMITS, Replicates};
use coterie_core::verification::sim::standard::{EPILOGUE, HORIZON, PROGRESS_BOUND};
use coterie_core::verification::sim::standard::{Operator, Orders};
use coterie_core::verification::sim::{Fault, FaultKind};
use coterie_core::verification::sim::{Medium, ValueMedium};
use coterie_core::verification::sim::{World, WorldFailure};
pub use judge::Judge;
pub use plain::Plain;

use crate::raft_simulation::{StandardScenario, rot};

/// The simulation of a replicated store.
pub type Stored<M = ValueMedium> = World<Replica, StoreHost, Judge, StoreClients, M>;

/// The settings drawn from a seed. A test may change them before it builds the simulation.
#[derive(Clone, Debug, PartialEq)]
pub struct Scenario {
    /// The simulation's seed, network, disks, clocks and faults.
    pub world: WorldSettings,
    /// The settings of the members.
    pub replica: replica::ReplicaSettings,
    /// The clients.
    pub clients: Clients,
    /// The actions that the operator takes until `HORIZON`.
    pub orders: Option<Orders>,
}

/// The workload of a store's clients.
#[derive(Clone, Debug, PartialEq)]
pub struct Clients {
    /// The number of clients. Each has one command or query in flight, besides a watch and a renewal.
    pub count: u64,
    /// The total rate of commands and queries per second.
    pub rate: f64,
    /// The actions of the clients. Each element is equally likely.
    pub actions: Vec<Action>,
    /// The number of keys, not counting those of locks.
    pub keys: u64,
    /// The number of locks.
    pub locks: u64,
    /// How long a lease lives without being renewed.
    pub ttl: Duration,
    /// The timeout of each request. A client waits between a quarter of this time and twice this time.
    pub timeout: Duration,
    /// Whether all clients but the first run in processes of their own. The lease of any other client ends with its
    /// member, as if it ran in the member's process.
    pub are_remote: bool,
}

/// Returns the limits of the simulated stores. The history is so short that it is compacted constantly.
pub fn limits() -> StoreLimits {
    StoreLimits { revisions_max: 300, answer_bytes_max: 4 << 10, ..StoreLimits::default() }
}

impl Scenario {
    /// Draws the scenario of `seed`. Faults, members and operator are those of [`StandardScenario::new`].
    pub fn new(seed: u64) -> Self {
        let bare = StandardScenario::new(seed);
        let mut random = Random::new(mix(seed ^ 0x7374_6f72_6564_2121));
        let actions = Action::FIRST
            .into_iter()
            .filter(|action| *action == Action::Put || random.below(8) < 6)
            .collect();
        let ms = Duration::from_millis;
        let mut pick = |of: [u64; 4]| of[random.below(4) as usize];
        let mut clients = Clients {
            count: 4,
            rate: 80.0,
            actions,
            keys: 8,
            locks: pick([1, 1, 2, 3]),
            ttl: ms(pick([400, 800, 1_500, 4_000])),
            timeout: ms(pick([200, 500, 500, 1_000])),
            are_remote: false,
        };
        let grace = pick([0, 0, 30, 200]);
        clients.are_remote = grace > 0 && bare.world.members > 1;
        let mut raft = bare.raft;
        if bare.world.network.latency.tail + bare.world.disk.sync.tail >= ms(10) {
            // A store's snapshots are large, and each chunk waits for the previous one. If a transfer took
            // longer than the progress bound, a quorum that needs the snapshot would miss the bound.
            raft.chunk_bytes *= 8;
        }
        let replica = replica::ReplicaSettings {
            raft,
            grace: (grace > 0).then(|| ms(grace)),
            history: Some(ms(pick([1_000, 4_000, 20_000, 3_600_000]))),
            ..replica::ReplicaSettings::default()
        };
        let mut scenario = Self { world: bare.world, replica, clients, orders: Some(bare.clients.orders()) };
        if random.below(2) == 0 {
            scenario.upgrade(ms(1_000 + random.below(20_000)), ms(200 + random.below(2_000)));
            if random.below(4) > 0 {
                // Only with an upgrade, because members of earlier releases refuse shared locks.
                scenario.clients.actions.extend([Action::Share; 3]);
            }
        }
        scenario
    }

    /// Draws the scenario of `seed` for a simulation with encoded frames and logs: that of [`Scenario::new`],
    /// plus bit rot unless the membership changes.
    pub fn through_bytes(seed: u64) -> Self {
        let mut scenario = Self::new(seed);
        let (members, changes) =
            (scenario.world.members, scenario.orders.is_some_and(|orders| orders.changes));
        rot(&mut scenario.world.faults, members, seed, changes);
        scenario
    }

    /// Schedules a rolling upgrade: the members crash one after another, and restart with the current
    /// release.
    fn upgrade(&mut self, start: Duration, step: Duration) {
        for member in 1..=self.world.members {
            let at = start + step * member as u32;
            self.world.faults.push(Fault::new(at, step / 4, FaultKind::Crash { node: NodeId(member) }));
        }
    }

    /// Returns whether progress is guaranteed once the faults heal.
    const fn is_live(&self) -> bool {
        self.replica.raft.pre_vote && self.replica.raft.check_quorum
    }

    /// Builds the simulation.
    ///
    /// # Panics
    ///
    /// If the settings are invalid.
    pub fn build(self) -> Stored {
        self.build_over()
    }

    /// Builds the simulation over the medium `M`, which carries its messages and records.
    ///
    /// # Panics
    ///
    /// If the settings are invalid.
    pub fn build_over<M: Medium<Replica>>(self) -> Stored<M> {
        self.build_of()
    }

    /// Builds the simulation with the application `H`, for tests that plant a bug in the application.
    ///
    /// # Panics
    ///
    /// If the settings are invalid.
    pub fn build_of<H, M>(self) -> World<Replica, H, Judge, StoreClients, M>
    where
        H: SimulatedHost<Replica> + AsRef<Machine<Store>>,
        M: Medium<Replica>,
    {
        let (seed, members) = (self.world.seed, self.world.members);
        let operator = self.orders.map(|orders| Operator::new(seed, members, orders));
        let store_clients = clients::store_clients(seed, members, self.clients.clone(), operator);
        // Allow time for elections and for client timeouts.
        let recovery_time = (self.replica.raft.election_timeout * 20).max(self.clients.timeout * 12);
        let judge = Judge::new(&self, PROGRESS_BOUND.max(recovery_time));
        let settings = self.replica;
        let make = move |id| Replica::new(id, settings.clone()).expect("settings that work");
        World::with(self.world, make, judge, store_clients)
    }
}

/// Runs the standard simulation of `seed` to its end.
pub fn run(seed: u64) -> Result<Stored, WorldFailure> {
    let mut world = Scenario::new(seed).build();
    finish(&mut world)?;
    Ok(world)
}

/// Runs a standard simulation to its end, and then makes the final checks.
pub fn finish<P, H, M>(world: &mut World<P, H, Judge, StoreClients, M>) -> Result<(), WorldFailure>
where
    P: Replicates + Fingerprint,
    H: SimulatedHost<P> + AsRef<Machine<Store>>,
    M: Medium<P>,
{
    finish_within(world, HORIZON + EPILOGUE)
}

/// Runs a standard simulation like [`finish`], but for `length`.
pub fn finish_within<P, H, M>(
    world: &mut World<P, H, Judge, StoreClients, M>,
    length: Duration,
) -> Result<(), WorldFailure>
where
    P: Replicates + Fingerprint,
    H: SimulatedHost<P> + AsRef<Machine<Store>>,
    M: Medium<P>,
{
    world.run(length)?;
    world.finish(Judge::finish)
}

/// Runs a scenario for `length` with bug number `mutant` planted in its stores, or none if that is 0.
///
/// # Panics
///
/// If there is no bug of that number.
#[cfg(feature = "mutants")]
pub fn run_mutant(scenario: Scenario, mutant: usize, length: Duration) -> Result<(), WorldFailure> {
    MUTANT.set(mutant.checked_sub(1).map(|position| StoreMutant::ALL[position]));
    let verdict = finish_within(&mut scenario.build(), length);
    MUTANT.set(None);
    verdict
}

#[cfg(feature = "mutants")]
thread_local! {
    /// The bug in the stores of this thread. It is not a type parameter, because each bug would compile the
    /// whole simulation again.
    static MUTANT: std::cell::Cell<Option<StoreMutant>> = const { std::cell::Cell::new(None) };
}

/// The application of a simulated member: a store. It starts as the first release, and restarts after a crash
/// as the current release.
#[derive(Clone, Debug)]
pub struct StoreHost(Machine<Store>);

/// The state that survives a crash: the snapshots, and whether the next start runs the current release.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// The snapshots.
    pub snapshots: SnapshotStore,
    is_upgraded: bool,
}

impl AsRef<Machine<Store>> for StoreHost {
    fn as_ref(&self) -> &Machine<Store> {
        &self.0
    }
}

impl<P: Protocol<Event = ReplicaEvent, Request = ReplicaRequest>> Application<P> for StoreHost {
    fn hear(&mut self, event: ReplicaEvent) -> Vec<ReplicaRequest> {
        self.0.hear(event)
    }
}

impl<P: Protocol<Event = ReplicaEvent, Request = ReplicaRequest>> SimulatedHost<P> for StoreHost {
    type Disk = Disk;

    fn open(id: NodeId, disk: Disk) -> Self {
        #[cfg_attr(not(feature = "mutants"), expect(unused_mut, reason = "bugs are planted"))]
        let mut limits = limits();
        #[cfg(feature = "mutants")]
        {
            limits.mutant = MUTANT.get();
        }
        // Any crash upgrades a member, so a simulation has members of both releases for a while.
        let known = if disk.is_upgraded { SEMANTICS } else { 1 };
        Self(Machine::open(id, Store::knowing(limits, known), LIMITS, disk.snapshots))
    }

    fn crash(self, _random: &mut Random) -> Disk {
        Disk { snapshots: self.0.crash(), is_upgraded: true }
    }
}
