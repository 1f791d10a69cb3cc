//! The clients in simulations of Raft alone, without a replica around it.

use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::random::{Random, mix};
use coterie_core::base::time::Instant;
use coterie_core::raft::{CommandBatch, RaftAnswer, RaftError, RaftRequest};
use coterie_core::verification::sim::LoadRequests;
use coterie_core::verification::sim::standard::Operator;
use coterie_core::verification::sim::standard::PutKey;
use coterie_core::verification::sim::standard::{LoadGenerator, PendingRequest, Serves, SimulatedClient};

use super::{StandardScenario, Workload};

/// The clients of the standard simulation, and its operator.
pub type RaftClients = LoadGenerator<RaftClient>;

/// A client that puts and reads keys.
#[derive(Clone, Debug)]
pub struct RaftClient {
    random: Random,
    /// Whether the client stays with the leader it knows even if that member does not answer.
    is_stubborn: bool,
    /// The leader, as far as the client knows.
    leader: Option<NodeId>,
}

/// The state that all clients of a simulation share.
#[derive(Clone, Debug)]
pub struct RaftClientScript {
    workload: Workload,
    has_lease: bool,
    members: u64,
    operations: u64,
}

/// The minimum timeout once clients are calm; see `RaftClientScript::is_calm`.
const CALM_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// A filler command with no effect.
const BALLAST: [u8; 15] = [0; 15];

/// Returns the clients of this scenario.
pub(super) fn clients_of(scenario: &StandardScenario) -> RaftClients {
    let mut random = Random::new(mix(scenario.world.seed ^ 0x636c_6965_6e74));
    let (seed, members) = (scenario.world.seed, scenario.world.members);
    let workload = scenario.clients.clone();
    let (count, interval, stubborn) = (workload.count, workload.interval, workload.stubborn);
    let each = (0..count).map(|number| RaftClient {
        random: random.split(),
        is_stubborn: number < stubborn,
        leader: None,
    });
    let operator = Operator::new(seed, members, workload.orders());
    let has_lease = scenario.raft.lease.is_some();
    let script = RaftClientScript { workload, has_lease, members, operations: 0 };
    RaftClients::new(each, script, interval, members, Some(operator))
}

impl RaftClientScript {
    /// Returns whether clients have become calm: they use longer timeouts, leave unresponsive leaders, and
    /// write regularly. Otherwise they could prevent progress, which only writes count toward.
    fn is_calm(&self, now: Instant) -> bool {
        now.since(Instant::ZERO) >= self.workload.until
    }
}

impl SimulatedClient for RaftClient {
    type Request = RaftRequest;
    type Answer = RaftAnswer;
    type Error = RaftError;
    type Intent = ();
    type Shared = RaftClientScript;

    fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    fn ask<P: Serves<Self>>(
        &mut self,
        script: &mut RaftClientScript,
        asks: &mut LoadRequests<'_, P>,
    ) -> Option<PendingRequest<()>> {
        let (is_calm, workload) = (script.is_calm(asks.now()), &script.workload);
        let drawn = NodeId(1 + self.random.below(script.members));
        // One request in ten goes to any member, so that followers are asked, too.
        let node = self.leader.filter(|_| self.random.below(10) > 0).unwrap_or(drawn);
        let timeout = if is_calm { workload.timeout.max(CALM_TIMEOUT_MIN) } else { workload.timeout };
        let deadline = asks.clock(node) + timeout;
        let key = self.random.below(workload.keys);
        let reads = if is_calm { workload.reads.min(500) } else { workload.reads };
        let request = if self.random.below(1_000) < reads {
            RaftRequest::Read { lease: script.has_lease && self.random.below(2) == 0, deadline }
        } else {
            script.operations += 1;
            let put = PutKey { operation: script.operations, key };
            let ballast = if is_calm { 0 } else { self.random.below(workload.ballast + 1) };
            // Ballast is one byte too short for a `PutKey`, so the application and the checker skip it.
            let ballast = std::iter::repeat_n(&BALLAST[..], ballast as usize);
            let mut put = put.to_bytes().to_vec();
            put.resize(put.len().max(workload.put_bytes), 0);
            // The put comes last, because the answer names the position of the last command.
            let commands = CommandBatch::new(ballast.chain([&put[..]]));
            RaftRequest::Propose { commands, deadline }
        };
        Some(PendingRequest { id: asks.request(node, request), node, intent: (), timeout: timeout * 2 })
    }

    fn answered(&mut self, request: PendingRequest<()>, answer: Result<RaftAnswer, RaftError>) {
        self.leader = match answer {
            Ok(_) => Some(self.leader.unwrap_or(request.node)),
            Err(RaftError::NotLeader { leader, .. }) => leader,
            Err(_) if self.is_stubborn => self.leader,
            Err(_) => None,
        };
    }

    fn timed_out<P: Serves<Self>>(
        &mut self,
        _request: PendingRequest<()>,
        script: &mut RaftClientScript,
        asks: &mut LoadRequests<'_, P>,
    ) {
        // A stubborn client keeps sending to a partitioned leader, whose log then grows with entries that are
        // never committed.
        let stays = !script.is_calm(asks.now()) && self.is_stubborn && self.random.below(8) > 0;
        self.leader = self.leader.filter(|_| stays);
    }
}
