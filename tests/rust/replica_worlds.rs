//! The standard simulations of a replica keep their invariants, and their checker finds planted bugs.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::{Application, Effect, Outbox, PeerLink, Protocol};
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, Encode, VERSION};
use coterie_core::raft::{self, CommandBatch, Entries, Raft, RaftRecord, Run, RunPayload};
use coterie_core::replica::{
    self, Consistency, EntryOutcome, LogCommand, Machine, MemberAnswer, Replica, ReplicaError, ReplicaEvent,
    ReplicaMessage, ReplicaRequest, ReplicaTimer, SessionLimits, SnapshotStore,
};
use coterie_core::store::{CommandOutcome, Store, StoreAnswer};
use coterie_core::verification::sim::standard::replicated::{self, LIMITS, ReplicatedScenario};
use coterie_core::verification::sim::standard::{EPILOGUE, HORIZON, RaftInside};
use coterie_core::verification::sim::{
    ClientOperation, ClientWorkload, Fingerprint, SimulatedHost, ValueMedium, WorldFailure, WorldSettings,
    replay,
};

use crate::raft_simulation;

// ── Simulations ────────────────────────────────────────────────────────────────────────────────────────────

#[test]
#[ignore = "slow"]
fn replica_simulations_keep_their_invariants() {
    let (mut reads, mut writes) = (0, 0);
    let mut seen = [0; 5];
    for seed in 0..15 {
        let world = raft_simulation::run_replicated(seed).unwrap_or_else(|failure| panic!("{failure}"));
        let (read, written) = world.watch().requests.counts();
        (reads, writes) = (reads + read, writes + written);
        let counts = world.watch().counts();
        let words = [counts.repeated, counts.stale_reads, counts.sessions, counts.expired, counts.states];
        for (sum, count) in seen.iter_mut().zip(words) {
            *sum += count;
        }
    }
    println!("{reads} reads, {writes} writes; repeated, stale, sessions, expired, states: {seen:?}");
    assert!(reads > 3_000 && writes > 10_000, "{reads} reads, {writes} writes");
    assert!(seen.iter().all(|&count| count > 20), "the worlds are too tame: {seen:?}");
}

/// With these seeds, the only member that could win had stored its last vote while its disk was stalled. It
/// then waited for other candidates as if all disks were that slow.
#[test]
#[ignore = "slow"]
fn a_past_disk_stall_does_not_delay_elections_for_long() {
    for seed in [5_000_237, 5_000_404, 5_001_515, 9_001_434, 1_798_108_269_096] {
        raft_simulation::run_replicated(seed).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

/// This seed draws one message in flight, insistent clients, and a member that loses half of its messages for
/// good. As the leader, that member would commit every command too late for its client.
#[test]
#[ignore = "slow"]
fn a_scenario_with_lasting_losses_allows_progress() {
    raft_simulation::run_replicated(1_798_829_011_349).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
#[ignore = "slow"]
fn a_replica_simulation_is_deterministic() {
    for seed in [3, 4] {
        replay(|| raft_simulation::replicated_scenario(seed).build(), Duration::from_secs(20))
            .unwrap_or_else(|differs| panic!("{differs}"));
    }
}

#[test]
fn simulated_clients_follow_their_workload_settings() {
    let clients = ClientWorkload {
        count: 5,
        rate: 50.0,
        operations: vec![ClientOperation::Put, ClientOperation::Get],
        keys: 2,
        ..ClientWorkload::default()
    };
    let (world, replica) = (WorldSettings::new(7, 3), replica::ReplicaSettings::default());
    let mut world = ReplicatedScenario { world, replica, clients, orders: None }.build();
    world.run(Duration::from_secs(20)).unwrap_or_else(|failure| panic!("{failure}"));
    world.finish(replicated::ReplicatedChecker::finish).unwrap_or_else(|failure| panic!("{failure}"));
    let (reads, writes) = world.watch().requests.counts();
    assert!((800..1_100).contains(&(reads + writes)), "20 s at 50 a second: {reads} reads, {writes} writes");
    assert_eq!(world.watch().counts().sessions, 0);
    let keys = world.host(NodeId(1)).expect("it is up").state().status().keys;
    assert_eq!(keys, 2);
}

#[test]
fn operation_names_round_trip() {
    for (kind, name) in ClientOperation::ALL {
        assert_eq!(ClientOperation::from_name(name), Some(kind));
    }
    assert_eq!(ClientOperation::from_name("push"), None);
}

// ── Planted violations ─────────────────────────────────────────────────────────────────────────────────────

/// Runs up to 30 simulations, and returns the name of the first invariant that is violated.
#[track_caller]
fn violated(mut run: impl FnMut(ReplicatedScenario) -> Result<(), WorldFailure>) -> &'static str {
    let failure = (100..130).find_map(|seed| run(raft_simulation::replicated_scenario(seed)).err());
    failure.expect("the judge should see it").violation.invariant
}

fn with_replica_bug(replica_bug: ReplicaBug) -> impl FnMut(ReplicatedScenario) -> Result<(), WorldFailure> {
    BUG.set(NO_BUG);
    move |scenario| {
        let make = move |id, settings| BuggyReplica {
            inner: Replica::new(id, settings).expect("settings that work"),
            effects: Outbox::new(),
            replica_bug,
            count: 0,
        };
        let mut world = scenario.build_with::<BuggyReplica, Altered, ValueMedium>(make);
        replicated::finish_within(&mut world, HORIZON + EPILOGUE)
    }
}

fn with_bug(bug: u8) -> impl FnMut(ReplicatedScenario) -> Result<(), WorldFailure> {
    let run = with_replica_bug(ReplicaBug::None);
    BUG.set(bug);
    run
}

#[test]
#[ignore = "slow"]
fn a_wrapped_replica_without_a_bug_passes() {
    for seed in 100..103 {
        with_replica_bug(ReplicaBug::None)(raft_simulation::replicated_scenario(seed))
            .unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn an_answer_before_the_commit_is_detected() {
    assert_eq!(violated(with_replica_bug(ReplicaBug::AnswersEarly)), "no acknowledged write lost");
}

#[test]
#[ignore = "slow"]
fn an_unknown_outcome_reported_as_having_no_effect_is_detected() {
    assert_eq!(violated(with_replica_bug(ReplicaBug::DeniesEffect)), "refused operations have no effect");
}

#[test]
#[ignore = "slow"]
fn a_dropped_answer_is_detected() {
    assert_eq!(
        violated(with_replica_bug(ReplicaBug::DropsAnswers)),
        "requests are answered by their deadlines"
    );
}

#[test]
#[ignore = "slow"]
fn a_second_answer_is_detected() {
    assert_eq!(violated(with_replica_bug(ReplicaBug::AnswersTwice)), "answered once");
}

#[test]
fn a_stale_answer_to_a_linearizable_read_is_detected() {
    assert_eq!(violated(with_replica_bug(ReplicaBug::ReadsStale)), "linearizable reads");
}

#[test]
#[ignore = "slow"]
fn a_replica_that_refuses_all_commands_is_detected() {
    assert_eq!(violated(with_replica_bug(ReplicaBug::RefusesCommands)), "liveness");
}

#[test]
fn a_state_machine_that_skips_a_command_is_detected() {
    assert_eq!(violated(with_bug(SKIPS)), "state-machine safety");
}

#[test]
#[ignore = "slow"]
fn a_falsely_reported_swap_is_detected() {
    assert_eq!(violated(with_bug(FAKES_SWAPS)), "results match the log");
}

#[test]
fn a_state_machine_that_applies_duplicates_is_detected() {
    // The checker sees either an answer that names the second entry, or a state with both effects.
    let name = violated(with_bug(IGNORES_STAMPS));
    assert!(["no acknowledged write lost", "state-machine safety"].contains(&name), "{name}");
}

#[test]
fn a_member_that_forgets_sessions_is_detected() {
    // The checker sees either an open session reported as expired, or a state that lacks the session's
    // commands.
    let name = violated(with_bug(FORGETS_SESSIONS));
    assert!(["a closed session stays closed", "state-machine safety"].contains(&name), "{name}");
}

// ── Replicas with a planted bug ────────────────────────────────────────────────────────────────────────────

/// A replica with a planted bug that affects its clients.
struct BuggyReplica {
    inner: Replica,
    effects: Outbox<Replica>,
    replica_bug: ReplicaBug,
    count: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplicaBug {
    None,
    /// Acknowledges a command before it is committed.
    AnswersEarly,
    /// Reports that a command had no effect, although the outcome is unknown.
    DeniesEffect,
    /// Sometimes drops an answer.
    DropsAnswers,
    /// Sometimes answers twice.
    AnswersTwice,
    /// Answers all queries at once, without asking the other members.
    ReadsStale,
    /// Refuses all commands.
    RefusesCommands,
}

impl BuggyReplica {
    fn forward_effects(&mut self, out: &mut Outbox<Self>) {
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain() {
            match effect {
                Effect::Send(to, message) => out.send(to, message),
                Effect::Persist(record) => out.persist(record),
                Effect::Checkpoint(record) => out.checkpoint(record),
                Effect::SendAfterSync(to, message) => out.send_after_sync(to, message),
                Effect::Set(timer, at) => out.set(timer, at),
                Effect::Cancel(timer) => out.cancel(timer),
                Effect::Notify(event) => out.notify(event),
                Effect::Answer(id, answer) => self.answer(id, answer, out),
            }
        }
        self.effects = effects;
    }

    fn answer(&mut self, id: RequestId, answer: Result<MemberAnswer, ReplicaError>, out: &mut Outbox<Self>) {
        let is_for_client = matches!(answer, Ok(MemberAnswer::Result { .. } | MemberAnswer::Queried(_)));
        self.count += u64::from(is_for_client);
        let now_and_then = is_for_client && self.count.is_multiple_of(64);
        match self.replica_bug {
            ReplicaBug::DropsAnswers if now_and_then => {}
            ReplicaBug::AnswersTwice if now_and_then => {
                out.answer(id, answer.clone());
                out.answer(id, answer);
            }
            ReplicaBug::DeniesEffect => out.answer(
                id,
                answer.map_err(
                    |error| if error == ReplicaError::Unknown { ReplicaError::TimedOut } else { error },
                ),
            ),
            _ => out.answer(id, answer),
        }
    }
}

impl Protocol for BuggyReplica {
    type Message = ReplicaMessage;
    type Record = RaftRecord;
    type Timer = ReplicaTimer;
    type Event = ReplicaEvent;
    type Request = ReplicaRequest;
    type Answer = MemberAnswer;
    type Error = ReplicaError;

    fn start(&mut self, now: Instant, random: Random, records: Vec<RaftRecord>, out: &mut Outbox<Self>) {
        self.inner.start(now, random, records, &mut self.effects);
        self.forward_effects(out);
    }

    fn receive(&mut self, now: Instant, from: NodeId, message: ReplicaMessage, out: &mut Outbox<Self>) {
        self.inner.receive(now, from, message, &mut self.effects);
        self.forward_effects(out);
    }

    fn expire(&mut self, now: Instant, timer: ReplicaTimer, out: &mut Outbox<Self>) {
        self.inner.expire(now, timer, &mut self.effects);
        self.forward_effects(out);
    }

    fn request(&mut self, now: Instant, id: RequestId, request: ReplicaRequest, out: &mut Outbox<Self>) {
        let request = match (self.replica_bug, request) {
            (ReplicaBug::AnswersEarly, ReplicaRequest::Command { .. }) => {
                let index = self.inner.raft().last().index + 1;
                out.answer(id, Ok(MemberAnswer::Result { index, result: Bytes::new() }));
                return;
            }
            (ReplicaBug::RefusesCommands, ReplicaRequest::Command { .. }) => {
                out.answer(id, Err(ReplicaError::Overloaded { limit: "goodwill".into() }));
                return;
            }
            (ReplicaBug::ReadsStale, ReplicaRequest::Query { query, deadline, .. }) => {
                ReplicaRequest::Query { query, consistency: Consistency::Stale, deadline }
            }
            (_, request) => request,
        };
        self.inner.request(now, id, request, &mut self.effects);
        self.forward_effects(out);
    }

    fn link(&mut self, now: Instant, peer: NodeId, link: PeerLink, out: &mut Outbox<Self>) {
        self.inner.link(now, peer, link, &mut self.effects);
        self.forward_effects(out);
    }

    fn flush(&mut self, now: Instant, out: &mut Outbox<Self>) {
        self.inner.flush(now, &mut self.effects);
        self.forward_effects(out);
    }
}

impl Fingerprint for BuggyReplica {}

impl RaftInside for BuggyReplica {
    fn raft_request(request: raft::RaftRequest) -> ReplicaRequest {
        ReplicaRequest::Raft(request)
    }

    fn named_leader(answer: &Result<MemberAnswer, ReplicaError>) -> Option<NodeId> {
        Replica::named_leader(answer)
    }

    fn raft(&self) -> &Raft {
        self.inner.raft()
    }

    fn inner_message(message: &ReplicaMessage) -> Option<&raft::RaftMessage> {
        Replica::inner_message(message)
    }

    fn inner_event(event: &ReplicaEvent) -> Option<&raft::RaftEvent> {
        Replica::inner_event(event)
    }

    fn applied_entries(event: &ReplicaEvent) -> Option<&Entries> {
        Replica::applied_entries(event)
    }
}

// ── Applications with a planted bug ────────────────────────────────────────────────────────────────────────

/// A store with one planted bug.
struct Altered(Machine<Store>);

thread_local! {
    /// The bug of `Altered` in this test. It is not a type parameter, because each bug would compile the
    /// whole simulation again.
    static BUG: Cell<u8> = const { Cell::new(NO_BUG) };
}

/// No bug.
const NO_BUG: u8 = 0;
/// Applies stamped commands as if they had no stamp.
const IGNORES_STAMPS: u8 = 1;
/// Keeps fewer sessions than the other members.
const FORGETS_SESSIONS: u8 = 2;
/// Skips some commands.
const SKIPS: u8 = 3;
/// Reports a swap that has not happened.
const FAKES_SWAPS: u8 = 4;

impl AsRef<Machine<Store>> for Altered {
    fn as_ref(&self) -> &Machine<Store> {
        &self.0
    }
}

impl<P: Protocol<Event = ReplicaEvent, Request = ReplicaRequest>> Application<P> for Altered {
    fn hear(&mut self, event: ReplicaEvent) -> Vec<ReplicaRequest> {
        let mut requests = self.0.hear(match event {
            ReplicaEvent::Apply { entries, wanted } => {
                ReplicaEvent::Apply { entries: altered(BUG.get(), &entries), wanted }
            }
            event => event,
        });
        for request in &mut requests {
            if let (FAKES_SWAPS, ReplicaRequest::Applied { outcomes, .. }) = (BUG.get(), request) {
                outcomes.iter_mut().for_each(claim_the_swap);
            }
        }
        requests
    }
}

impl<P: Protocol<Event = ReplicaEvent, Request = ReplicaRequest>> SimulatedHost<P> for Altered {
    type Disk = SnapshotStore;

    fn open(id: NodeId, snapshots: SnapshotStore) -> Self {
        let sessions_max =
            if BUG.get() == FORGETS_SESSIONS && id == NodeId(1) { 1 } else { LIMITS.sessions_max };
        let limits = SessionLimits { sessions_max, ..LIMITS };
        Self(Machine::open(id, Store::default(), limits, snapshots))
    }

    fn crash(self, _random: &mut Random) -> SnapshotStore {
        self.0.crash()
    }
}

/// Returns the entries as a store with this bug reads them.
fn altered(bug: u8, entries: &Entries) -> Entries {
    let mut altered = Entries::new();
    for run in entries.runs() {
        let payload = match &run.payload {
            RunPayload::Commands(batch) => {
                let commands = (run.first..).zip(batch.iter()).map(|(index, entry)| {
                    let mut bytes = Vec::new();
                    match LogCommand::decode(entry) {
                        Some(LogCommand::Stamped(_, command)) if bug == IGNORES_STAMPS => {
                            LogCommand::Plain(command).encode(&mut bytes);
                        }
                        Some(LogCommand::Plain(_)) if bug == SKIPS && index.is_multiple_of(10) => {
                            LogCommand::Plain(b"").encode(&mut bytes);
                        }
                        _ => bytes.extend_from_slice(entry),
                    }
                    bytes
                });
                RunPayload::Commands(CommandBatch::new(commands))
            }
            other => other.clone(),
        };
        altered.push(Run { payload, ..(**run).clone() });
    }
    altered
}

fn claim_the_swap(outcome: &mut EntryOutcome) {
    if let EntryOutcome::Result { result, .. } = outcome
        && let Ok(mut answer) = StoreAnswer::from_bytes(result.clone(), VERSION)
        && let CommandOutcome::Swapped { swapped, .. } = &mut answer.reply
    {
        *swapped = true;
        *result = answer.to_bytes();
    }
}
