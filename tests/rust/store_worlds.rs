//! The standard simulations of a store keep their invariants, and their checker finds planted bugs. Further
//! tests check individual guarantees for clients.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::Application;
use coterie_core::base::wire::{Decode, Encode, VERSION};
use coterie_core::raft::{self, CommandBatch, Entries, Membership, RaftRole, Run, RunPayload, Snapshot};
use coterie_core::replica::{
    self, Consistency, Machine, MemberAnswer, Replica, ReplicaError, ReplicaEvent, ReplicaRequest, SessionId,
    SessionStamp, SnapshotStore,
};
use coterie_core::store::{
    self, CommandOutcome, KeyRange, LeaseId, Put, RangeQuery, Store, StoreCommand, StoreQuery, StoreRefusal,
    WatchQuery, lock_key,
};
use coterie_core::verification::sim::standard::PROGRESS_BOUND;
use coterie_core::verification::sim::standard::replicated::LIMITS;
#[cfg(feature = "mutants")]
use coterie_core::verification::sim::standard::{EPILOGUE, HORIZON};
use coterie_core::verification::sim::{Fault, FaultKind, Latency, Links, World, WorldSettings, replay};

use crate::helpers::{bytes, ms};
use crate::store_simulation::{self as stored, Scenario, StoreHost};

// ── Simulations ────────────────────────────────────────────────────────────────────────────────────────────

#[test]
#[ignore = "slow"]
fn store_simulations_keep_their_invariants() {
    let mut seen = [0; 11];
    for seed in 0..25 {
        let world = stored::run(seed).unwrap_or_else(|failure| panic!("{failure}"));
        let counts = world.watch().counts();
        let words = [
            counts.answers,
            counts.reads,
            counts.events,
            counts.compacted,
            counts.sections,
            counts.waited,
            counts.renewals,
            counts.expired,
            counts.transactions,
            counts.closed,
            counts.upgrades,
        ];
        for (sum, count) in seen.iter_mut().zip(words) {
            *sum += count;
        }
    }
    println!(
        "answers, reads, events, compacted, sections, waited, renewals, expired, transactions, closed, upgrades: {seen:?}"
    );
    assert!(seen.iter().all(|&count| count > 10), "the worlds are too tame: {seen:?}");
}

/// The members keep committing, but only after the clients have timed out.
#[test]
#[ignore = "slow"]
fn a_slow_leader_outside_the_healed_quorum_is_not_a_liveness_violation() {
    let seconds = Duration::from_secs;
    let mut scenario = Scenario::new(31_679);
    (scenario.world.faults.faults, scenario.orders) = (Vec::new(), None);
    scenario.clients.timeout = Duration::from_millis(200);
    // The followers must not consider the leader dead when its links become slow.
    scenario.replica.raft.election_timeout = Duration::from_millis(400);
    let mut calm = scenario.clone().build();
    calm.run(seconds(3)).expect("no faults");
    let leads = |node: &NodeId| calm.machine(*node).is_some_and(|it| it.raft().role() == RaftRole::Leader);
    let leader = calm.nodes().find(leads).expect("a leader");

    let (by, on) = (scenario.clients.timeout, Links { from: Some(leader), to: None });
    let core = calm.nodes().filter(|node| *node != leader).take(3).collect();
    scenario.world.faults.push(Fault::new(seconds(3), seconds(12), FaultKind::SlowLink { by, on }));
    scenario.world.faults.push(Fault::new(seconds(4), Duration::MAX, FaultKind::Heal { core }));
    let mut world = scenario.build();
    let mut run = |length| {
        world.run(length).unwrap_or_else(|failure| panic!("{failure}"));
        (world.watch().counts().answers, world.machine(leader).expect("running").applied())
    };
    let (before, slow, after) = (run(seconds(5)), run(seconds(9)), run(seconds(3)));
    assert!(slow.0 == before.0 && slow.1 > before.1 && after.0 > slow.0, "{before:?} {slow:?} {after:?}");
}

/// Each chunk of a snapshot waits for the previous one. The estimate uses the latencies of the simulated
/// links and disks.
#[test]
#[ignore = "slow"]
fn a_snapshot_transfer_fits_within_the_progress_bound() {
    const SNAPSHOT_BYTES: usize = 16 << 10;
    for seed in 0..2_000 {
        let Scenario { world, replica, .. } = Scenario::new(seed);
        let chunks = SNAPSHOT_BYTES.div_ceil(replica.raft.chunk_bytes) as u32;
        let mean = |latency: Latency| latency.min + latency.tail;
        let each = mean(world.network.latency) * 2 + mean(world.disk.sync);
        assert!(each * chunks <= PROGRESS_BOUND, "seed {seed}: {chunks} chunks, {each:?} each");
    }
}

#[test]
#[ignore = "slow"]
fn a_store_simulation_is_deterministic() {
    for seed in [3, 4] {
        replay(|| Scenario::new(seed).build(), Duration::from_secs(20))
            .unwrap_or_else(|differs| panic!("{differs}"));
    }
}

/// With this seed, a paused leader accepts renewals before it learns that it was deposed. The answer to an
/// earlier lease request, which Raft confirms late, must not include those renewals.
#[test]
#[ignore = "slow"]
fn a_late_confirmation_of_a_lease_does_not_count_later_renewals() {
    let mut scenario = Scenario::through_bytes(21_801);
    scenario.clients.actions.retain(|action| *action != stored::Action::Share);
    let mut world = scenario.build_over::<coterie_core::verification::sim::ByteMedium>();
    stored::finish_within(&mut world, Duration::from_secs(20)).unwrap_or_else(|failure| panic!("{failure}"));
}

/// Each planted bug is found within the first seeds. `examples/worlds.rs` measures more ranges of seeds.
#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn mutants_of_the_store_are_found() {
    const LIMIT: u64 = 300;
    let find =
        |name: String,
         run: &dyn Fn(Scenario) -> Result<(), coterie_core::verification::sim::WorldFailure>| {
            let caught =
                (0..LIMIT).find_map(|seed| run(Scenario::new(seed)).err().map(|failure| (seed + 1, failure)));
            let (worlds, failure) = caught.unwrap_or_else(|| panic!("{name} is not seen in {LIMIT} worlds"));
            println!("{name}: seen in world {worlds}: {}", failure.violation.invariant);
        };
    for (index, mutant) in store::StoreMutant::ALL.iter().enumerate() {
        find(format!("{mutant:?}"), &|scenario| stored::run_mutant(scenario, index + 1, HORIZON + EPILOGUE));
    }
    for mutant in replica::ReplicaMutant::ALL {
        find(format!("{mutant:?}"), &|mut scenario: Scenario| {
            scenario.replica.mutant = Some(*mutant);
            stored::run_mutant(scenario, 0, HORIZON + EPILOGUE)
        });
    }
}

// ── Single guarantees ──────────────────────────────────────────────────────────────────────────────────────

type ClusterWorld = World<Replica, StoreHost, (), ()>;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

/// Three members, one of which leads.
struct Cluster {
    world: ClusterWorld,
    leader: NodeId,
    session: SessionId,
    sequence: u64,
}

impl Cluster {
    fn new(grace: Option<Duration>) -> Self {
        // The clocks have no skew or drift, so that tests can set exact deadlines.
        let settings =
            WorldSettings { skew_max: Duration::ZERO, drift_ppm_max: 0, ..WorldSettings::new(5, 3) };
        let replica = replica::ReplicaSettings { grace, ..replica::ReplicaSettings::default() };
        let make = move |id| Replica::new(id, replica.clone()).expect("settings that work");
        let mut world = World::with(settings, make, (), ());
        for node in [A, B, C] {
            world
                .request(node, ReplicaRequest::Raft(raft::RaftRequest::Bootstrap(Membership::of([A, B, C]))));
        }
        let mut cluster = Self { world, leader: A, session: 0, sequence: 0 };
        cluster.run(ms(900));
        cluster.leader = cluster.find_leader();
        let asked = cluster
            .ask(A, ReplicaRequest::OpenSession { deadline: coterie_core::base::time::Instant::NEVER });
        cluster.run(ms(90));
        match cluster.answer(asked) {
            Some(Ok(MemberAnswer::Session(session))) => cluster.session = session,
            other => panic!("no session: {other:?}"),
        }
        cluster
    }

    fn run(&mut self, span: Duration) {
        self.world.run(span).unwrap_or_else(|failure| panic!("{failure}"));
    }

    fn find_leader(&self) -> NodeId {
        let leads = |node: &NodeId| {
            self.world.machine(*node).is_some_and(|machine| machine.raft().role() == RaftRole::Leader)
        };
        let leaders: Vec<NodeId> = [A, B, C].into_iter().filter(leads).collect();
        let term = |node: &NodeId| self.world.machine(*node).map(|machine| machine.raft().term());
        leaders.into_iter().max_by_key(term).expect("a leader")
    }

    fn follower(&self) -> NodeId {
        [A, B, C].into_iter().find(|node| *node != self.leader).expect("another")
    }

    fn ask(&mut self, node: NodeId, request: ReplicaRequest) -> RequestId {
        self.world.request(node, request)
    }

    fn answer(&self, asked: RequestId) -> Option<Result<MemberAnswer, ReplicaError>> {
        self.world.answer(asked).cloned()
    }

    /// Sends a command that takes effect exactly once.
    fn command(&mut self, node: NodeId, command: &StoreCommand) -> RequestId {
        self.sequence += 1;
        let session = SessionStamp { session: self.session, sequence: self.sequence, answered_below: 0 };
        let (session, command) = (Some(session), command.to_bytes());
        self.ask(
            node,
            ReplicaRequest::Command { session, command, deadline: coterie_core::base::time::Instant::NEVER },
        )
    }

    fn reply(&self, asked: RequestId) -> Option<CommandOutcome> {
        let result = match self.answer(asked)? {
            Ok(MemberAnswer::Result { result, .. } | MemberAnswer::Queried(result)) => result,
            other => panic!("{other:?}"),
        };
        Some(store::StoreAnswer::from_bytes(result, VERSION).expect("an answer").reply)
    }

    #[track_caller]
    fn done(&mut self, node: NodeId, command: &StoreCommand) -> CommandOutcome {
        let asked = self.command(node, command);
        self.run(ms(100));
        self.reply(asked).expect("an answer within 100 ms")
    }

    fn grant(&mut self, node: NodeId, lease: LeaseId, ttl: Duration) -> u64 {
        match self.done(node, &StoreCommand::Grant { lease, ttl, home: node.0 }) {
            CommandOutcome::Granted { attachment, .. } => attachment,
            other => panic!("{other:?}"),
        }
    }

    fn acquire(&mut self, node: NodeId, name: &str, lease: LeaseId) -> RequestId {
        self.command(
            node,
            &StoreCommand::Acquire { name: bytes(name), lease, value: Bytes::new(), wait: true },
        )
    }

    fn renew(&mut self, node: NodeId, lease: LeaseId) -> RequestId {
        self.ask(
            node,
            ReplicaRequest::Lease { lease, renew: true, deadline: coterie_core::base::time::Instant::NEVER },
        )
    }

    fn query(&mut self, node: NodeId, query: &StoreQuery) -> RequestId {
        let (query, consistency) = (query.to_bytes(), Consistency::Stale);
        self.ask(
            node,
            ReplicaRequest::Query { query, consistency, deadline: coterie_core::base::time::Instant::NEVER },
        )
    }

    fn store(&self, node: NodeId) -> &store::Store {
        self.world.host(node).expect("it is up").as_ref().state()
    }

    fn has_key(&self, key: &[u8]) -> bool {
        self.store(self.find_leader()).get(key).is_some()
    }
}

#[test]
fn an_unrenewed_lease_expires_and_its_keys_are_deleted() {
    let mut cluster = Cluster::new(None);
    let node = cluster.follower();
    cluster.grant(node, 7, ms(500));
    let put = Put { lease: store::PutLease::With(7), ..Put::new(bytes("k"), bytes("v")) };
    cluster.done(node, &StoreCommand::Put(put));
    for _ in 0..10 {
        let asked = cluster.renew(node, 7);
        cluster.run(ms(200));
        let left = match cluster.answer(asked) {
            Some(Ok(MemberAnswer::Lease { ttl, left })) if ttl == ms(500) => left,
            other => panic!("{other:?}"),
        };
        assert_eq!(left, ms(500), "counted from when it was asked");
    }
    assert!(cluster.has_key(b"k"));
    cluster.run(ms(290));
    assert!(cluster.has_key(b"k"), "490 ms after it was renewed");
    cluster.run(ms(60));
    assert!(!cluster.has_key(b"k"));
    let asked = cluster.renew(node, 7);
    cluster.run(ms(100));
    assert_eq!(cluster.answer(asked), Some(Err(ReplicaError::LeaseNotFound)));
}

#[test]
fn renewals_are_not_written_to_the_log() {
    let mut cluster = Cluster::new(None);
    let node = cluster.follower();
    cluster.grant(node, 7, ms(500));
    let last = cluster.world.machine(cluster.leader).map(|machine| machine.raft().last());
    for _ in 0..20 {
        cluster.renew(node, 7);
        cluster.run(ms(100));
    }
    assert_eq!(cluster.world.machine(cluster.leader).map(|machine| machine.raft().last()), last);
}

#[test]
fn a_lock_waiter_at_a_follower_is_answered_after_the_leader_crashes() {
    let mut cluster = Cluster::new(None);
    let node = cluster.follower();
    cluster.grant(node, 1, ms(10_000));
    cluster.grant(node, 2, ms(10_000));
    let first = cluster.acquire(node, "lock", 1);
    let second = cluster.acquire(node, "lock", 2);
    cluster.run(ms(100));
    assert_matches!(cluster.reply(first), Some(CommandOutcome::Locked { .. }));
    assert_eq!(cluster.reply(second), None, "it waits");
    cluster.world.crash(cluster.leader);
    cluster.command(node, &StoreCommand::Release { name: bytes("lock"), lease: 1 });
    cluster.run(ms(500));
    let Some(CommandOutcome::Locked { key, .. }) = cluster.reply(second) else { panic!("it waits for ever") };
    assert_eq!(key, lock_key(b"lock", 2));
}

#[test]
fn the_lock_of_a_disconnected_holder_is_freed_after_the_grace_period() {
    let mut cluster = Cluster::new(Some(ms(30)));
    let node = cluster.follower();
    let attachment = cluster.grant(node, 1, ms(10_000));
    cluster.grant(node, 2, ms(10_000));
    cluster.acquire(node, "lock", 1);
    let second = cluster.acquire(node, "lock", 2);
    cluster.run(ms(100));
    assert_eq!(cluster.reply(second), None);
    cluster.ask(node, ReplicaRequest::Detached { lease: 1, attachment });
    cluster.run(ms(25));
    assert_eq!(cluster.reply(second), None, "it may come back");
    cluster.run(ms(25));
    assert!(
        matches!(cluster.reply(second), Some(CommandOutcome::Locked { .. })),
        "50 ms after its holder had gone"
    );
}

#[test]
fn a_holder_that_reconnects_within_the_grace_period_keeps_its_lock() {
    let mut cluster = Cluster::new(Some(ms(30)));
    let node = cluster.follower();
    let attachment = cluster.grant(node, 1, ms(10_000));
    cluster.acquire(node, "lock", 1);
    cluster.run(ms(100));
    cluster.ask(node, ReplicaRequest::Detached { lease: 1, attachment });
    cluster.run(ms(10));
    let back = cluster.done(cluster.leader, &StoreCommand::Attach { lease: 1, home: cluster.leader.0 });
    assert_matches!(back, CommandOutcome::Attached { .. });
    cluster.run(ms(200));
    assert!(cluster.has_key(&lock_key(b"lock", 1)));
    // A late duplicate of the disconnection report changes nothing.
    cluster.ask(node, ReplicaRequest::Detached { lease: 1, attachment });
    cluster.run(ms(200));
    assert!(cluster.has_key(&lock_key(b"lock", 1)));
}

#[test]
fn a_lock_held_in_a_crashed_leader_is_freed_before_its_lease_expires() {
    let mut cluster = Cluster::new(Some(ms(30)));
    let (leader, node) = (cluster.leader, cluster.follower());
    cluster.grant(leader, 1, ms(60_000));
    cluster.grant(node, 2, ms(60_000));
    cluster.acquire(leader, "lock", 1);
    cluster.run(ms(20));
    let second = cluster.acquire(node, "lock", 2);
    cluster.run(ms(100));
    assert_eq!(cluster.reply(second), None, "it waits");
    cluster.world.crash(leader);
    cluster.run(ms(1_000));
    assert_matches!(cluster.reply(second), Some(CommandOutcome::Locked { .. }));
}

#[test]
fn a_watch_resumes_at_another_member() {
    let mut cluster = Cluster::new(None);
    let (leader, node) = (cluster.leader, cluster.follower());
    let watch = |from| {
        StoreQuery::Watch(WatchQuery {
            keys: KeyRange::prefix(bytes("k")),
            from,
            previous: false,
            wait: true,
            places: true,
        })
    };
    let first = cluster.query(node, &watch(2));
    cluster.run(ms(100));
    assert_eq!(cluster.reply(first), None, "nothing has happened");
    cluster.done(leader, &StoreCommand::Put(Put::new(bytes("k1"), bytes("a"))));
    let Some(CommandOutcome::Events { events, next }) = cluster.reply(first) else {
        panic!("it was not told")
    };
    assert_eq!((events.len(), &events[0].entry.value[..], next), (1, &b"a"[..], 3));
    cluster.done(leader, &StoreCommand::Put(Put::new(bytes("k2"), bytes("b"))));
    cluster.done(leader, &StoreCommand::Put(Put::new(bytes("other"), bytes("c"))));
    let second = cluster.query(leader, &watch(next));
    cluster.run(ms(10));
    let Some(CommandOutcome::Events { events, next }) = cluster.reply(second) else {
        panic!("it was not told")
    };
    assert_eq!((events.len(), &events[0].entry.value[..], next), (1, &b"b"[..], 5));
}

#[test]
fn a_waiting_query_times_out_and_is_removed() {
    let mut cluster = Cluster::new(None);
    let query = StoreQuery::Watch(WatchQuery {
        keys: KeyRange::all(),
        from: 0,
        previous: false,
        wait: true,
        places: true,
    })
    .to_bytes();
    let deadline = cluster.world.now() + ms(50);
    let asked = cluster.ask(A, ReplicaRequest::Query { query, consistency: Consistency::Stale, deadline });
    cluster.run(ms(40));
    assert_eq!((cluster.answer(asked), cluster.store(A).watches()), (None, 1));
    cluster.run(ms(20));
    assert_eq!((cluster.answer(asked), cluster.store(A).watches()), (Some(Err(ReplicaError::TimedOut)), 0));
}

#[test]
fn malformed_commands_are_answered_and_change_nothing() {
    let mut cluster = Cluster::new(None);
    let deadline = coterie_core::base::time::Instant::NEVER;
    let asked =
        cluster.ask(A, ReplicaRequest::Command { session: None, command: bytes("nonsense"), deadline });
    cluster.run(ms(100));
    assert_eq!(cluster.reply(asked), Some(CommandOutcome::Refused(StoreRefusal::Malformed)));
    let all = cluster.query(A, &StoreQuery::Range(RangeQuery::of(KeyRange::all())));
    cluster.run(ms(100));
    assert_matches!(
        cluster.reply(all),
        Some(CommandOutcome::Done(store::OperationOutcome::Range { count: 0, .. }))
    );
}

#[test]
fn a_snapshot_written_in_pieces_has_the_state_at_its_start() {
    let put = |index: u64| {
        let command =
            StoreCommand::Put(Put::new(bytes(&format!("k{}", index % 50)), bytes("value"))).to_bytes();
        let mut entry = Vec::new();
        replica::LogCommand::Plain(&command).encode(&mut entry);
        let payload = RunPayload::Commands(CommandBatch::new([entry]));
        ReplicaEvent::Apply { entries: Entries::one(Run { term: 1, first: index, payload }), wanted: false }
    };
    let new = |snapshots| Machine::open(A, Store::new(stored::limits()), LIMITS, snapshots);
    let mut machine = new(SnapshotStore::new());
    for index in 1..=700 {
        machine.hear(put(index));
    }
    let at_start = machine.clone();
    let mut writing = machine.begin_snapshot(VERSION);
    let mut written = Vec::new();
    let mut index = 700;
    while machine.write_snapshot(&mut writing, 100, &mut written) {
        index += 1;
        machine.hear(put(index));
    }
    assert!(writing.is_whole() && index > 750, "others went on meanwhile: {index}");
    let id = writing.id();
    machine.end_snapshot(writing);
    let mut snapshots = SnapshotStore::new();
    let length = written.len() as u64;
    snapshots.put(id, written.into());
    let mut restored = new(snapshots);
    let snapshot = Snapshot { id, membership: (0, Arc::new(Membership::default())), length };
    restored.hear(ReplicaEvent::Raft(raft::RaftEvent::Restore(Arc::new(snapshot))));
    assert_eq!(restored.damage(), None);
    assert_eq!(restored.state().contents(), at_start.state().contents());
    assert_eq!(
        (restored.applied(), restored.state().digest()),
        (at_start.applied(), at_start.state().digest())
    );
    assert_eq!(restored.sessions(), at_start.sessions());
}
