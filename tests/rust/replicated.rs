//! Standard worlds of a replica hold, and their checker finds planted bugs.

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
    self, Consistency, EntryAnswer, LogCommand, Machine, MemberAnswer, Replica, ReplicaError, ReplicaEvent,
    ReplicaMessage, ReplicaRequest, ReplicaTimer, SessionLimits, SnapshotStore,
};
use coterie_core::store::{CommandAnswer, Store, StoreAnswer};
use coterie_core::verification::sim::standard::replicated::{self, LIMITS, ReplicatedScenario};
use coterie_core::verification::sim::standard::{LogEvent, RaftInside};
use coterie_core::verification::sim::{
    ClientOperation, ClientWorkload, Fingerprint, SimulatedHost, ValueMedium, WorldFailure, WorldSettings,
    replay,
};

use crate::scenarios;

// ── Worlds ─────────────────────────────────────────────────────────────────────────────────────────────────

#[test]
#[ignore = "slow"]
fn worlds_of_a_replica_hold() {
    let (mut reads, mut writes) = (0, 0);
    let mut seen = [0; 5];
    for seed in 0..15 {
        let world = scenarios::run_replicated(seed).unwrap_or_else(|failure| panic!("{failure}"));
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

/// In these worlds the only member that could win had stored its last vote while its disk was stalled, and waited for
/// other candidates as if all disks were that slow.
#[test]
#[ignore = "slow"]
fn a_disk_that_was_stalled_once_holds_up_no_election_for_long() {
    for seed in [5_000_237, 5_000_404, 5_001_515, 9_001_434, 1_798_108_269_096] {
        scenarios::run_replicated(seed).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
#[ignore = "slow"]
fn a_world_of_a_replica_is_the_same_twice() {
    for seed in [3, 4] {
        replay(|| scenarios::replicated_scenario(seed).build(), Duration::from_secs(20))
            .unwrap_or_else(|differs| panic!("{differs}"));
    }
}

#[test]
fn clients_ask_what_their_settings_say() {
    let clients = ClientWorkload {
        count: 5,
        rate: 50.0,
        operations: vec![ClientOperation::Put, ClientOperation::Get],
        keys: 2,
        ..ClientWorkload::default()
    };
    let mut world = replicated::world(WorldSettings::new(7, 3), replica::ReplicaSettings::default(), clients)
        .expect("settings that work");
    world.run(Duration::from_secs(20)).unwrap_or_else(|failure| panic!("{failure}"));
    world.finish(replicated::ReplicatedJudge::finish).unwrap_or_else(|failure| panic!("{failure}"));
    let (reads, writes) = world.watch().requests.counts();
    assert!((800..1_100).contains(&(reads + writes)), "20 s at 50 a second: {reads} reads, {writes} writes");
    assert_eq!(world.watch().counts().sessions, 0);
    let keys = world.host(NodeId(1)).expect("it is up").state().status().keys;
    assert_eq!(keys, 2);
}

#[test]
fn operations_have_names() {
    for kind in ClientOperation::ALL {
        assert_eq!(ClientOperation::from_name(kind.name()), Some(kind));
    }
    assert_eq!(ClientOperation::from_name("push"), None);
}

// ── Planted violations ─────────────────────────────────────────────────────────────────────────────────────

/// Returns the name of the invariant that is violated first, in the first of 30 worlds with a violation.
#[track_caller]
fn seen(mut run: impl FnMut(ReplicatedScenario) -> Result<(), WorldFailure>) -> &'static str {
    let failure = (100..130).find_map(|seed| run(scenarios::replicated_scenario(seed)).err());
    failure.expect("the judge should see it").violation.invariant
}

fn with_trick(trick: Trick) -> impl FnMut(ReplicatedScenario) -> Result<(), WorldFailure> {
    BUG.set(NOT);
    move |scenario| {
        let make = move |id, settings| Disguise {
            inner: Replica::new(id, settings).expect("settings that work"),
            effects: Outbox::new(),
            trick,
            count: 0,
        };
        replicated::finish(&mut scenario.build_with::<Disguise, Altered, ValueMedium>(make))
    }
}

fn with_bug(bug: u8) -> impl FnMut(ReplicatedScenario) -> Result<(), WorldFailure> {
    let run = with_trick(Trick::None);
    BUG.set(bug);
    run
}

#[test]
#[ignore = "slow"]
fn a_disguise_without_a_trick_is_not_seen() {
    for seed in 100..103 {
        with_trick(Trick::None)(scenarios::replicated_scenario(seed))
            .unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn an_answer_before_the_commit_is_seen() {
    assert_eq!(seen(with_trick(Trick::AnswersEarly)), "no acknowledged write lost");
}

#[test]
#[ignore = "slow"]
fn a_lie_that_nothing_happened_is_seen() {
    assert_eq!(seen(with_trick(Trick::Denies)), "refused operations have no effect");
}

#[test]
#[ignore = "slow"]
fn a_swallowed_answer_is_seen() {
    assert_eq!(seen(with_trick(Trick::Swallows)), "requests are answered by their deadlines");
}

#[test]
#[ignore = "slow"]
fn a_second_answer_is_seen() {
    assert_eq!(seen(with_trick(Trick::Repeats)), "answered once");
}

#[test]
fn a_stale_read_that_is_called_linearizable_is_seen() {
    assert_eq!(seen(with_trick(Trick::ReadsStale)), "linearizable reads");
}

#[test]
#[ignore = "slow"]
fn a_replica_that_serves_nobody_is_seen() {
    assert_eq!(seen(with_trick(Trick::ServesNobody)), "liveness");
}

#[test]
fn a_machine_that_skips_a_command_is_seen() {
    assert_eq!(seen(with_bug(SKIPS)), "state-machine safety");
}

#[test]
#[ignore = "slow"]
fn a_compare_and_swap_that_lies_is_seen() {
    assert_eq!(seen(with_bug(SWAPS_IN_WORDS)), "results match the log");
}

#[test]
fn a_machine_that_does_not_know_a_duplicate_is_seen() {
    // The checker sees either an answer that names the second entry, or a state with both effects.
    let name = seen(with_bug(STAMPLESS));
    assert!(["no acknowledged write lost", "state-machine safety"].contains(&name), "{name}");
}

#[test]
fn a_member_that_forgets_sessions_is_seen() {
    // The checker sees either the answer that an open session has expired, or a state that lacks its commands.
    let name = seen(with_bug(AMNESIAC));
    assert!(["a closed session stays closed", "state-machine safety"].contains(&name), "{name}");
}

// ── Replicas with a planted bug ────────────────────────────────────────────────────────────────────────────

/// A replica with a planted bug that affects its clients.
struct Disguise {
    inner: Replica,
    effects: Outbox<Replica>,
    trick: Trick,
    count: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trick {
    None,
    /// Acknowledges a command before it is committed.
    AnswersEarly,
    /// Reports that a command had no effect, although the outcome is unknown.
    Denies,
    /// Sometimes leaves out an answer.
    Swallows,
    /// Sometimes answers twice.
    Repeats,
    /// Answers all queries at once, without asking the other members.
    ReadsStale,
    /// Refuses all commands.
    ServesNobody,
}

impl Disguise {
    fn pass(&mut self, out: &mut Outbox<Self>) {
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
        let theirs = matches!(answer, Ok(MemberAnswer::Result { .. } | MemberAnswer::Queried(_)));
        self.count += u64::from(theirs);
        let now_and_then = theirs && self.count.is_multiple_of(64);
        match self.trick {
            Trick::Swallows if now_and_then => {}
            Trick::Repeats if now_and_then => {
                out.answer(id, answer.clone());
                out.answer(id, answer);
            }
            Trick::Denies => out.answer(
                id,
                answer.map_err(
                    |error| if error == ReplicaError::Unknown { ReplicaError::TimedOut } else { error },
                ),
            ),
            _ => out.answer(id, answer),
        }
    }
}

impl Protocol for Disguise {
    type Message = ReplicaMessage;
    type Record = RaftRecord;
    type Timer = ReplicaTimer;
    type Event = ReplicaEvent;
    type Request = ReplicaRequest;
    type Answer = MemberAnswer;
    type Error = ReplicaError;

    fn start(&mut self, now: Instant, random: Random, records: Vec<RaftRecord>, out: &mut Outbox<Self>) {
        self.inner.start(now, random, records, &mut self.effects);
        self.pass(out);
    }

    fn receive(&mut self, now: Instant, from: NodeId, message: ReplicaMessage, out: &mut Outbox<Self>) {
        self.inner.receive(now, from, message, &mut self.effects);
        self.pass(out);
    }

    fn expire(&mut self, now: Instant, timer: ReplicaTimer, out: &mut Outbox<Self>) {
        self.inner.expire(now, timer, &mut self.effects);
        self.pass(out);
    }

    fn request(&mut self, now: Instant, id: RequestId, request: ReplicaRequest, out: &mut Outbox<Self>) {
        let request = match (self.trick, request) {
            (Trick::AnswersEarly, ReplicaRequest::Command { .. }) => {
                let index = self.inner.raft().last().index + 1;
                out.answer(id, Ok(MemberAnswer::Result { index, result: Bytes::new() }));
                return;
            }
            (Trick::ServesNobody, ReplicaRequest::Command { .. }) => {
                out.answer(id, Err(ReplicaError::Overloaded { limit: "goodwill".into() }));
                return;
            }
            (Trick::ReadsStale, ReplicaRequest::Query { query, deadline, .. }) => {
                ReplicaRequest::Query { query, consistency: Consistency::Stale, deadline }
            }
            (_, request) => request,
        };
        self.inner.request(now, id, request, &mut self.effects);
        self.pass(out);
    }

    fn link(&mut self, now: Instant, peer: NodeId, link: PeerLink, out: &mut Outbox<Self>) {
        self.inner.link(now, peer, link, &mut self.effects);
        self.pass(out);
    }

    fn flush(&mut self, now: Instant, out: &mut Outbox<Self>) {
        self.inner.flush(now, &mut self.effects);
        self.pass(out);
    }
}

impl Fingerprint for Disguise {}

impl RaftInside for Disguise {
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

    fn log_event(event: &ReplicaEvent) -> LogEvent<'_> {
        Replica::log_event(event)
    }
}

// ── Applications with a planted bug ────────────────────────────────────────────────────────────────────────

/// A store with one planted bug.
struct Altered(Machine<Store>);

thread_local! {
    /// The bug of `Altered` in this test. As a parameter of the type, each bug would compile all of a world once more.
    static BUG: Cell<u8> = const { Cell::new(NOT) };
}

/// No bug.
const NOT: u8 = 0;
/// Applies stamped commands as if they had no stamp.
const STAMPLESS: u8 = 1;
/// Keeps fewer sessions than the log demands.
const AMNESIAC: u8 = 2;
/// Skips some commands.
const SKIPS: u8 = 3;
/// Reports a swap that has not happened.
const SWAPS_IN_WORDS: u8 = 4;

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
            if let (SWAPS_IN_WORDS, ReplicaRequest::Applied { outcomes, .. }) = (BUG.get(), request) {
                outcomes.iter_mut().for_each(claim_the_swap);
            }
        }
        requests
    }
}

impl<P: Protocol<Event = ReplicaEvent, Request = ReplicaRequest>> SimulatedHost<P> for Altered {
    type Disk = SnapshotStore;

    fn open(id: NodeId, snapshots: SnapshotStore) -> Self {
        let sessions_max = if BUG.get() == AMNESIAC && id == NodeId(1) { 1 } else { LIMITS.sessions_max };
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
                        Some(LogCommand::Stamped(_, command)) if bug == STAMPLESS => {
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

fn claim_the_swap(outcome: &mut EntryAnswer) {
    if let EntryAnswer::Result { result, .. } = outcome
        && let Ok(mut answer) = StoreAnswer::from_bytes(result.clone(), VERSION)
        && let CommandAnswer::Swapped { swapped, .. } = &mut answer.reply
    {
        *swapped = true;
        *result = answer.to_bytes();
    }
}
