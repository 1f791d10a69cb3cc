//! The standard simulation of a replicated store, with clients that use sessions and timeouts.

mod client;
mod judge;

use std::time::Duration;

pub use client::{StoreClient, StoreClientScript};
pub use judge::{AskedRequest, JudgedCounts, ReplicatedChecker};

use super::super::clients::ClientWorkload;
use super::super::faults::FaultKind;
use super::super::host::SimulatedHost;
use super::super::medium::{Medium, ValueMedium};
use super::super::settings::WorldSettings;
use super::super::trace::{Fingerprint, ProcessRole};
use super::super::world::{World, WorldFailure};
use super::{EPILOGUE, HORIZON, LoadGenerator, Operator, Orders, PROGRESS_BOUND, RaftInside};
use crate::base::id::NodeId;
use crate::base::protocol::Protocol;
use crate::base::random::Random;
use crate::base::time::Instant;
use crate::base::wire::value::WireValue;
use crate::raft::{self, Raft};
use crate::replica::{
    self, Machine, MemberAnswer, Replica, ReplicaError, ReplicaEvent, ReplicaMessage, ReplicaRequest,
    SessionLimits, SnapshotStore, StateMachine,
};
use crate::store::{CALLERS_FROM, Store, StoreLimits};
use crate::verification::check::ProgressChecker;
use crate::verification::sim::TraceSubject;

/// The simulation of a replicated store. Tests that plant bugs replace the protocol `P` or the application `H`.
pub type Replicated<M = ValueMedium, P = Replica, H = Machine<Store>> =
    World<P, H, ReplicatedChecker, StoreClients, M>;

/// The load generator for a replicated store. It runs the clients and the simulated operator.
pub type StoreClients = LoadGenerator<StoreClient>;

/// The limits of the session table. They are low, so that a client that comes back late finds its session expired.
pub const LIMITS: SessionLimits =
    SessionLimits { sessions_max: 8, results_max: 8192, result_bytes_max: 64 << 20 };

/// The settings of a simulation. They differ from seed to seed, and can be changed before the simulation is
/// built.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicatedScenario {
    /// The simulation: its seed, network, disks, clocks and faults.
    pub world: WorldSettings,
    /// The settings of the members.
    pub replica: replica::ReplicaSettings,
    /// The workload of the clients.
    pub clients: ClientWorkload,
    /// The kinds of admin commands that the simulated operator issues, and how often. It stops at `HORIZON`.
    pub orders: Option<Orders>,
}

impl ReplicatedScenario {
    /// Builds the simulation. If the fault plan has a `Heal`, the cluster must make progress after it. If the
    /// plan is empty, the cluster must make progress from the start.
    ///
    /// # Panics
    ///
    /// Panics if the settings are invalid.
    pub fn build(self) -> Replicated {
        self.build_over()
    }

    /// Builds the simulation over the medium `M`.
    ///
    /// # Panics
    ///
    /// Panics if the settings are invalid.
    pub fn build_over<M: Medium<Replica>>(self) -> Replicated<M> {
        self.build_with(|id, settings| Replica::new(id, settings).expect("settings that work"))
    }

    /// Builds the simulation, calling `make` to create each member. For tests that inject a bug into a member.
    pub fn build_with<P, H, M>(
        self,
        make: impl Fn(NodeId, replica::ReplicaSettings) -> P + Send + 'static,
    ) -> Replicated<M, P, H>
    where
        P: Replicates + Fingerprint,
        H: SimulatedHost<P> + AsRef<Machine<Store>>,
        M: Medium<P>,
    {
        let seed = self.world.seed;
        let members = self.world.members;
        let operator = self.orders.map(|orders| Operator::new(seed, members, orders));
        // Floating-point division gives the same result on every platform. A rate that is negative or not a
        // number counts as 0.
        let interval = (self.clients.count as f64 * 1e9 / self.clients.rate.max(0.0)) as u64;
        let script =
            StoreClientScript { clients: self.clients.clone(), abandons: operator.is_some(), tags: 0 };
        let each = client::clients(seed, self.clients.count);
        let callers = StoreClients::new(each, script, Duration::from_nanos(interval), members, operator);
        // Elections and client timeouts delay progress, so raise the bound when the timeouts are long.
        let longest_wait = (self.replica.raft.election_timeout * 20).max(self.clients.timeout * 12);
        let bound = PROGRESS_BOUND.max(longest_wait);
        let (from, core) = heals(&self.world.faults);
        let mut progress = ProgressChecker::new(bound);
        // Raft guarantees progress only with `pre_vote` and `check_quorum`. The progress check also needs
        // active clients, because only an acknowledged command counts as progress.
        let is_live = self.replica.raft.pre_vote && self.replica.raft.check_quorum;
        if let Some(from) = from.filter(|_| is_live && self.clients.rate > 0.0 && self.clients.count > 0) {
            progress.expect_from(Instant::ZERO + from);
        }
        let answer = self.clients.timeout * 2 + Duration::from_secs(4);
        let judge = ReplicatedChecker::new(StoreLimits::default(), progress, core, answer);
        // Cap the store's semantics version at `CALLERS_FROM`. A single-member cluster writes this version to
        // its log, so a newer version would change the simulation digests that users have stored.
        let settings =
            replica::ReplicaSettings { semantics: self.replica.semantics.min(CALLERS_FROM), ..self.replica };
        World::with(self.world, move |id| make(id, settings.clone()), judge, callers)
    }
}

/// Runs a standard simulation to its end. Then checks that the cluster made progress and that every request
/// to a healthy member was answered.
pub fn finish<M: Medium<Replica>>(world: &mut Replicated<M>) -> Result<(), WorldFailure> {
    finish_within(world, HORIZON + EPILOGUE)
}

/// Like [`finish`], but runs the simulation only for the duration `length`.
pub fn finish_within<P, H, M>(world: &mut Replicated<M, P, H>, length: Duration) -> Result<(), WorldFailure>
where
    P: Replicates + Fingerprint,
    H: SimulatedHost<P> + AsRef<Machine<Store>>,
    M: Medium<P>,
{
    world.run(length)?;
    world.finish(ReplicatedChecker::finish)
}

/// A replica, or a wrapper around a replica in a test.
pub trait Replicates:
    RaftInside<Event = ReplicaEvent, Request = ReplicaRequest, Answer = MemberAnswer, Error = ReplicaError>
{
}

impl<
    P: RaftInside<Event = ReplicaEvent, Request = ReplicaRequest, Answer = MemberAnswer, Error = ReplicaError>,
> Replicates for P
{
}

impl RaftInside for Replica {
    fn raft_request(request: raft::RaftRequest) -> ReplicaRequest {
        ReplicaRequest::Raft(request)
    }

    fn named_leader(answer: &Result<MemberAnswer, ReplicaError>) -> Option<NodeId> {
        match answer {
            Ok(MemberAnswer::Transferred { leader, .. }) => Some(*leader),
            Err(ReplicaError::NotLeader { leader, .. }) => *leader,
            _ => None,
        }
    }

    fn raft(&self) -> &Raft {
        self.raft()
    }

    fn inner_message(message: &ReplicaMessage) -> Option<&raft::RaftMessage> {
        if let ReplicaMessage::Raft(message) = message { Some(message) } else { None }
    }

    fn inner_event(event: &ReplicaEvent) -> Option<&raft::RaftEvent> {
        if let ReplicaEvent::Raft(event) = event { Some(event) } else { None }
    }

    fn applied_entries(event: &ReplicaEvent) -> Option<&raft::Entries> {
        if let ReplicaEvent::Apply { entries, .. } = event { Some(entries) } else { None }
    }
}

impl Fingerprint for Replica {
    fn value(subject: TraceSubject<'_, Self>) -> Option<WireValue> {
        Some(subject.value())
    }

    fn hidden_deadline(&self) -> Option<Instant> {
        self.raft().hidden_deadline()
    }

    fn part(event: &ReplicaEvent) -> Option<ProcessRole> {
        Self::inner_event(event).and_then(Raft::part)
    }
}

/// Lets the checker read a member's application, even if a test has wrapped the application.
impl<S> AsRef<Self> for Machine<S> {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl<P, S> SimulatedHost<P> for Machine<S>
where
    P: Protocol,
    Self: crate::base::protocol::Application<P>,
    S: StateMachine + Default,
{
    type Disk = SnapshotStore;

    fn open(id: NodeId, snapshots: SnapshotStore) -> Self {
        Self::open(id, S::default(), LIMITS, snapshots)
    }

    fn crash(self, _random: &mut Random) -> SnapshotStore {
        self.crash()
    }
}

/// Returns the time after which the cluster must make progress, or `None` if it never has to. Also returns
/// the members that must make progress. An empty list means all members.
pub fn heals(plan: &super::super::faults::FaultPlan) -> (Option<Duration>, Vec<NodeId>) {
    let heal = plan.faults.iter().find_map(|fault| match &fault.kind {
        FaultKind::Heal { core } => Some((Some(fault.start.since(Instant::ZERO)), core.clone())),
        _ => None,
    });
    heal.unwrap_or((plan.faults.is_empty().then_some(Duration::ZERO), Vec::new()))
}
