//! The standard world of a store: clients that put, read, compare, queue for locks, watch, and let leases run
//! out.

mod clients;
mod judge;
mod plain;

use std::time::Duration;

pub use clients::{Deed, Patrons};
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

use crate::scenarios::{StandardScenario, rot};

/// The world of a replicated store.
pub type Stored<M = ValueMedium> = World<Replica, StoreHost, Judge, Patrons, M>;

/// The settings that are drawn from a seed. A test may change them before it builds the world.
#[derive(Clone, Debug, PartialEq)]
pub struct Scenario {
    /// The world: its seed, network, disks, clocks and faults.
    pub world: WorldSettings,
    /// The settings of the members.
    pub replica: replica::ReplicaSettings,
    /// The clients.
    pub clients: Clients,
    /// What the operator orders until the horizon.
    pub orders: Option<Orders>,
}

/// Clients of a store.
#[derive(Clone, Debug, PartialEq)]
pub struct Clients {
    /// The number of clients. Each has one command or query under way, besides a watch and a renewal.
    pub count: u64,
    /// How many commands and queries all clients together begin per second.
    pub rate: f64,
    /// What the clients do. Each kind is equally likely.
    pub deeds: Vec<Deed>,
    /// The number of keys, without those of locks.
    pub keys: u64,
    /// The number of locks.
    pub locks: u64,
    /// How long a lease lives without being renewed.
    pub ttl: Duration,
    /// The deadline of each request. A client waits between a quarter of this time and twice this time.
    pub timeout: Duration,
    /// Whether all clients but the first hold their leases by connections to two members. The other clients have one
    /// connection, and their leases end with its member, as if they ran in its process.
    pub have_witnesses: bool,
}

/// Returns the limits of the stores in these worlds. The history is so short that it is compacted all the
/// time.
pub fn limits() -> StoreLimits {
    StoreLimits { revisions_max: 300, answer_bytes_max: 4 << 10, ..StoreLimits::default() }
}

impl Scenario {
    /// Draws the scenario of `seed`. Faults, members and operator are those of [`StandardScenario::new`].
    pub fn new(seed: u64) -> Self {
        let bare = StandardScenario::new(seed);
        let mut random = Random::new(mix(seed ^ 0x7374_6f72_6564_2121));
        let deeds =
            Deed::FIRST.into_iter().filter(|deed| *deed == Deed::Put || random.below(8) < 6).collect();
        let ms = Duration::from_millis;
        let mut pick = |of: [u64; 4]| of[random.below(4) as usize];
        let mut clients = Clients {
            count: 4,
            rate: 80.0,
            deeds,
            keys: 8,
            locks: pick([1, 1, 2, 3]),
            ttl: ms(pick([400, 800, 1_500, 4_000])),
            timeout: ms(pick([200, 500, 500, 1_000])),
            have_witnesses: false,
        };
        let grace = pick([0, 0, 30, 200]);
        clients.have_witnesses = grace > 0 && bare.world.members > 1;
        let mut raft = bare.raft;
        if bare.world.network.latency.tail + bare.world.disk.sync.tail >= ms(10) {
            // The snapshots of a store are larger than those of a few keys, and each chunk waits for the
            // previous one. If a snapshot took longer than the progress bound, a quorum that needs it would
            // miss the bound.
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
                // Members of earlier releases refuse it.
                scenario.clients.deeds.extend([Deed::Share; 3]);
            }
        }
        scenario
    }

    /// Draws the scenario of `seed` for a world through bytes: that of [`Scenario::new`], with bit rot unless
    /// the membership changes.
    pub fn through_bytes(seed: u64) -> Self {
        let mut scenario = Self::new(seed);
        let (members, changes) =
            (scenario.world.members, scenario.orders.is_some_and(|orders| orders.changes));
        rot(&mut scenario.world.faults, members, seed, changes);
        scenario
    }

    /// Crashes the members one after another. Each comes back with the present release.
    fn upgrade(&mut self, start: Duration, step: Duration) {
        for member in 1..=self.world.members {
            let at = start + step * member as u32;
            self.world.faults.push(Fault::new(at, step / 4, FaultKind::Crash { node: NodeId(member) }));
        }
    }

    /// Returns whether the world must make progress in the end.
    const fn is_live(&self) -> bool {
        self.replica.raft.pre_vote && self.replica.raft.check_quorum
    }

    /// Builds the world.
    ///
    /// # Panics
    ///
    /// When the settings cannot work.
    pub fn build(self) -> Stored {
        self.build_over()
    }

    /// Builds the world over a medium.
    ///
    /// # Panics
    ///
    /// When the settings cannot work.
    pub fn build_over<M: Medium<Replica>>(self) -> Stored<M> {
        self.build_of()
    }

    /// Builds the same world with another application, for tests that plant a bug in the application.
    ///
    /// # Panics
    ///
    /// When the settings cannot work.
    pub fn build_of<H, M>(self) -> World<Replica, H, Judge, Patrons, M>
    where
        H: SimulatedHost<Replica> + AsRef<Machine<Store>>,
        M: Medium<Replica>,
    {
        let (seed, members) = (self.world.seed, self.world.members);
        let operator = self.orders.map(|orders| Operator::new(seed, members, orders));
        let patrons = clients::patrons(seed, members, self.clients.clone(), operator);
        // Allow for elections, and for clients that wait in vain.
        let recovery_time = (self.replica.raft.election_timeout * 20).max(self.clients.timeout * 12);
        let judge = Judge::new(&self, PROGRESS_BOUND.max(recovery_time));
        let settings = self.replica;
        let make = move |id| Replica::new(id, settings.clone()).expect("settings that work");
        World::with(self.world, make, judge, patrons)
    }
}

/// Runs the standard world of `seed` to its end.
pub fn run(seed: u64) -> Result<Stored, WorldFailure> {
    let mut world = Scenario::new(seed).build();
    finish(&mut world)?;
    Ok(world)
}

/// Runs a standard world from beginning to end, and checks what can be checked only at the end.
pub fn finish<P, H, M>(world: &mut World<P, H, Judge, Patrons, M>) -> Result<(), WorldFailure>
where
    P: Replicates + Fingerprint,
    H: SimulatedHost<P> + AsRef<Machine<Store>>,
    M: Medium<P>,
{
    finish_within(world, HORIZON + EPILOGUE)
}

/// Runs a standard world like [`finish`], but for `length`.
pub fn finish_within<P, H, M>(
    world: &mut World<P, H, Judge, Patrons, M>,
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

/// Runs a scenario for `length` with bug number `mutant` planted in its stores; 0: none.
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
    /// The bug in the stores of this thread. As a parameter of the type, each bug would compile all of a world once more.
    static MUTANT: std::cell::Cell<Option<StoreMutant>> = const { std::cell::Cell::new(None) };
}

/// The application of the members in these worlds: a store. It begins as a store of the first release. After
/// a crash, the member comes back with the present release.
#[derive(Clone, Debug)]
pub struct StoreHost(Machine<Store>);

/// What survives a crash: the snapshots, and whether the next start is of the present release.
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
        // So any crash upgrades a member, and a world has members of both releases for a while.
        let known = if disk.is_upgraded { SEMANTICS } else { 1 };
        Self(Machine::open(id, Store::knowing(limits, known), LIMITS, disk.snapshots))
    }

    fn crash(self, _random: &mut Random) -> Disk {
        Disk { snapshots: self.0.crash(), is_upgraded: true }
    }
}
