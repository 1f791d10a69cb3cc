//! Replicas in a small simulation, whose network and disks the tests control.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::{Application, Effect, Outbox, PeerLink, Protocol};
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, Encode, Malformed, VERSION};
use coterie_core::raft::{
    self, CommandBatch, Index, LeaderLease, Membership, MembershipChange, RaftRecord, RaftRole,
};
use coterie_core::replica::{
    Consistency, EntryOutcome, ForwardReply, Machine, MemberAnswer, Replica, ReplicaError, ReplicaEvent,
    ReplicaMessage, ReplicaRequest, ReplicaSettings, ReplicaTimer, RequestToken, SessionId, SessionLimits,
    SessionStamp, SnapshotStore, StateMachine,
};
use coterie_core::store::{Deferrable, LeaseChange, LeaseTerms};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use crate::helpers::ms;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

// ── The simulation ─────────────────────────────────────────────────────────────────────────────────────────

/// A text to which each command appends. It shows which commands were applied, in which order, and how often.
#[derive(Debug, Default, PartialEq)]
struct Text(String);

impl StateMachine for Text {
    fn apply(&mut self, _: Index, command: &Bytes) -> Deferrable {
        self.0.push_str(&String::from_utf8_lossy(command));
        Deferrable::Now(Bytes::new())
    }

    fn query(&mut self, _: RequestToken, _: &Bytes) -> Deferrable {
        Deferrable::Now(self.0.clone().into())
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.clone().into()
    }

    fn restore(&mut self, bytes: &Bytes) -> Result<(), Malformed> {
        self.0 = String::from_utf8_lossy(bytes).into_owned();
        Ok(())
    }
}

/// The next step of a member.
#[derive(Clone, Debug)]
enum Step {
    Deliver {
        from: NodeId,
        message: ReplicaMessage,
    },
    Alarm(ReplicaTimer),
    Flush,
    /// This many of the items queued for the disk have become durable.
    Synced(usize),
    /// A request of the application.
    Applied(ReplicaRequest),
}

#[derive(Clone, Debug)]
enum Queued {
    Record(RaftRecord),
    Checkpoint(RaftRecord),
    Promise(NodeId, ReplicaMessage),
}

struct Member {
    replica: Replica,
    machine: Machine<Text>,
    up: bool,
    life: u64,
    durable: Vec<RaftRecord>,
    queued: Vec<Queued>,
    syncing: bool,
    flushing: bool,
    timers: BTreeMap<ReplicaTimer, Instant>,
    application_free: Instant,
}

struct Faults {
    loss: f64,
    duplication: f64,
    latency: Duration,
    jitter: Duration,
}

struct World {
    now: Instant,
    random: Random,
    settings: ReplicaSettings,
    limits: SessionLimits,
    members: BTreeMap<NodeId, Member>,
    /// The scheduled steps, ordered by time and sequence number, each with its member and that member's
    /// incarnation.
    schedule: BTreeMap<(Instant, u64), (NodeId, u64, Step)>,
    count: u64,
    cut: BTreeSet<(NodeId, NodeId)>,
    faults: Faults,
    answers: BTreeMap<RequestId, Result<MemberAnswer, ReplicaError>>,
    requests: u64,
    /// All messages that were sent while `records_sent` is set.
    sent: Vec<(NodeId, NodeId, ReplicaMessage)>,
    records_sent: bool,
}

impl World {
    fn new(members: u64, settings: ReplicaSettings, seed: u64) -> Self {
        let mut world = Self {
            now: Instant::from_nanos(1_000_000_000),
            random: Random::new(seed),
            settings,
            limits: SessionLimits::default(),
            members: BTreeMap::new(),
            schedule: BTreeMap::new(),
            count: 0,
            cut: BTreeSet::new(),
            faults: Faults { loss: 0.0, duplication: 0.0, latency: ms(1), jitter: Duration::ZERO },
            answers: BTreeMap::new(),
            requests: 0,
            sent: Vec::new(),
            records_sent: false,
        };
        for id in (1..=members).map(NodeId) {
            let member = world.new_member(id, 0, Vec::new(), SnapshotStore::new());
            world.members.insert(id, member);
            world.start(id);
        }
        let everyone = Membership::of((1..=members).map(NodeId));
        for id in (1..=members).map(NodeId) {
            world.ask(id, ReplicaRequest::Raft(raft::RaftRequest::Bootstrap(everyone.clone())));
        }
        world
    }

    /// Returns a simulation of three members, with A as the leader.
    fn three() -> Self {
        Self::led_by_a(ReplicaSettings::default())
    }

    fn led_by_a(settings: ReplicaSettings) -> Self {
        let mut world = Self::new(3, settings, 1);
        world.make_leader(A);
        world
    }

    fn make_leader(&mut self, id: NodeId) {
        for _ in 0..200 {
            if self.leader() == Some(id) && self.everyone_knows(id) {
                return;
            }
            match self.leader() {
                Some(leader) if leader != id => {
                    let _ = self.ask(leader, ReplicaRequest::Raft(raft::RaftRequest::Transfer { to: id }));
                }
                _ => drop(self.ask(id, ReplicaRequest::Raft(raft::RaftRequest::Campaign))),
            }
            self.run(ms(100));
        }
        let seen = self.members.values().map(|member| member.replica.raft().status()).collect::<Vec<_>>();
        panic!("{id:?} does not come to lead: {seen:#?}");
    }

    fn everyone_knows(&self, leader: NodeId) -> bool {
        self.members
            .values()
            .filter(|member| member.up)
            .all(|member| member.replica.raft().leader() == Some(leader))
    }

    fn new_member(
        &self,
        id: NodeId,
        life: u64,
        durable: Vec<RaftRecord>,
        snapshots: SnapshotStore,
    ) -> Member {
        Member {
            replica: Replica::new(id, self.settings.clone()).expect("good settings"),
            machine: Machine::open(id, Text::default(), self.limits, snapshots),
            up: true,
            life,
            durable,
            queued: Vec::new(),
            syncing: false,
            flushing: false,
            timers: BTreeMap::new(),
            application_free: self.now,
        }
    }

    fn start(&mut self, id: NodeId) {
        let random = self.random.split();
        let records = self.members[&id].durable.clone();
        self.call(id, |replica, now, out| replica.start(now, random, records, out));
    }

    fn crash(&mut self, id: NodeId) {
        let keep = self.random.below(1 + self.members[&id].queued.len() as u64) as usize;
        let member = self.members.get_mut(&id).expect("a member");
        member.up = false;
        member.life += 1;
        member.syncing = false;
        for queued in member.queued.drain(..).take(keep) {
            match queued {
                Queued::Record(record) => member.durable.push(record),
                Queued::Checkpoint(record) => member.durable = vec![record],
                Queued::Promise(..) => {}
            }
        }
    }

    fn restart(&mut self, id: NodeId) {
        let old = self.members.remove(&id).expect("a member");
        assert!(!old.up);
        let member = self.new_member(id, old.life, old.durable, old.machine.crash());
        self.members.insert(id, member);
        self.start(id);
    }

    fn plan(&mut self, at: Instant, id: NodeId, step: Step) {
        self.count += 1;
        let life = self.members[&id].life;
        self.schedule.insert((at, self.count), (id, life, step));
    }

    fn ask(&mut self, id: NodeId, request: ReplicaRequest) -> RequestId {
        self.requests += 1;
        let asked = RequestId(self.requests);
        if self.members[&id].up {
            self.call(id, |replica, now, out| replica.request(now, asked, request, out));
        }
        asked
    }

    fn call(&mut self, id: NodeId, verb: impl FnOnce(&mut Replica, Instant, &mut Outbox<Replica>)) {
        let now = self.now;
        let mut out = Outbox::new();
        let member = self.members.get_mut(&id).expect("a member");
        verb(&mut member.replica, now, &mut out);
        for effect in out.drain() {
            self.perform(id, effect);
        }
        let spread = self.faults.jitter.as_nanos() as u64 / 20;
        let at = now + Duration::from_nanos(self.random.below(1 + spread));
        let member = self.members.get_mut(&id).expect("a member");
        if !std::mem::replace(&mut member.flushing, true) {
            self.plan(at, id, Step::Flush);
        }
    }

    fn perform(&mut self, id: NodeId, effect: Effect<Replica>) {
        let member = self.members.get_mut(&id).expect("a member");
        match effect {
            Effect::Send(to, message) => self.send(id, to, &message),
            Effect::Persist(record) => self.queue(id, Queued::Record(record)),
            Effect::Checkpoint(record) => self.queue(id, Queued::Checkpoint(record)),
            Effect::SendAfterSync(to, message) => self.queue(id, Queued::Promise(to, message)),
            Effect::Set(timer, at) => {
                member.timers.insert(timer, at);
                self.plan(at.max(self.now), id, Step::Alarm(timer));
            }
            Effect::Cancel(timer) => drop(member.timers.remove(&timer)),
            Effect::Answer(asked, answer) => {
                if asked.0 < 1 << 40 {
                    let before = self.answers.insert(asked, answer);
                    assert_eq!(before, None, "{asked:?} is answered twice");
                }
            }
            Effect::Notify(event) => self.notify(id, event),
        }
    }

    fn notify(&mut self, id: NodeId, event: ReplicaEvent) {
        let spread = self.faults.jitter.as_nanos() as u64 / 4;
        let at = self.now + Duration::from_nanos(self.random.below(1 + spread));
        let member = self.members.get_mut(&id).expect("a member");
        member.application_free = member.application_free.max(at);
        let at = member.application_free;
        for request in member.machine.hear(event) {
            self.plan(at, id, Step::Applied(request));
        }
    }

    fn queue(&mut self, id: NodeId, queued: Queued) {
        let spread = self.faults.jitter.as_nanos() as u64;
        let at = self.now + Duration::from_micros(100) + Duration::from_nanos(self.random.below(1 + spread));
        let member = self.members.get_mut(&id).expect("a member");
        member.queued.push(queued);
        let count = member.queued.len();
        if !std::mem::replace(&mut member.syncing, true) {
            self.plan(at, id, Step::Synced(count));
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: &ReplicaMessage) {
        if self.records_sent {
            self.sent.push((from, to, message.clone()));
        }
        if self.cut.contains(&(from, to)) || !self.members.contains_key(&to) {
            return;
        }
        let copies = u32::from(self.random.unit() >= self.faults.loss)
            + u32::from(self.random.unit() < self.faults.duplication);
        for _ in 0..copies {
            let jitter = Duration::from_nanos(self.random.below(1 + self.faults.jitter.as_nanos() as u64));
            let at = self.now + self.faults.latency + jitter;
            // The message goes to whichever incarnation of the member is running when it arrives.
            self.count += 1;
            let step = Step::Deliver { from, message: message.clone() };
            self.schedule.insert((at, self.count), (to, u64::MAX, step));
        }
    }

    fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some((&(at, n), _)) = self.schedule.first_key_value() {
            if at > end {
                break;
            }
            self.now = self.now.max(at);
            let (id, life, step) = self.schedule.remove(&(at, n)).expect("it is there");
            let member = &self.members[&id];
            if member.up && (life == member.life || life == u64::MAX) {
                self.step(id, step);
            }
        }
        self.now = end;
    }

    fn step(&mut self, id: NodeId, step: Step) {
        match step {
            Step::Deliver { from, message } => {
                if !self.cut.contains(&(from, id)) {
                    self.call(id, |replica, now, out| replica.receive(now, from, message, out));
                }
            }
            Step::Alarm(timer) => {
                let now = self.now;
                let timers = &mut self.members.get_mut(&id).expect("a member").timers;
                if timers.get(&timer).is_some_and(|at| *at <= now) {
                    timers.remove(&timer);
                    self.call(id, |replica, now, out| replica.expire(now, timer, out));
                }
            }
            Step::Flush => {
                self.members.get_mut(&id).expect("a member").flushing = true;
                self.call(id, Replica::flush);
                self.members.get_mut(&id).expect("a member").flushing = false;
            }
            Step::Synced(count) => self.synced(id, count),
            Step::Applied(request) => {
                self.count += 1;
                let asked = RequestId((1 << 40) + self.count);
                self.call(id, |replica, now, out| replica.request(now, asked, request, out));
            }
        }
    }

    fn synced(&mut self, id: NodeId, count: usize) {
        let member = self.members.get_mut(&id).expect("a member");
        member.syncing = false;
        let done: Vec<Queued> = member.queued.drain(..count).collect();
        let more = !member.queued.is_empty();
        for queued in done {
            match queued {
                Queued::Record(record) => self.members.get_mut(&id).expect("a member").durable.push(record),
                Queued::Checkpoint(record) => {
                    self.members.get_mut(&id).expect("a member").durable = vec![record];
                }
                Queued::Promise(to, message) if to == id => {
                    self.call(id, |replica, now, out| replica.receive(now, id, message, out));
                }
                Queued::Promise(to, message) => self.send(id, to, &message),
            }
        }
        let member = self.members.get_mut(&id).expect("a member");
        if more && !std::mem::replace(&mut member.syncing, true) {
            let count = member.queued.len();
            self.plan(self.now + Duration::from_micros(100), id, Step::Synced(count));
        }
    }

    fn isolate(&mut self, id: NodeId) {
        for other in self.members.keys().copied().filter(|other| *other != id) {
            self.cut.extend([(id, other), (other, id)]);
        }
    }

    fn heal(&mut self) {
        self.cut.clear();
    }

    fn leader(&self) -> Option<NodeId> {
        let leads = |member: &&Member| member.up && member.replica.raft().role() == RaftRole::Leader;
        let leaders = self.members.values().filter(leads);
        leaders.max_by_key(|member| member.replica.raft().term()).map(|member| member.replica.id())
    }

    fn within(&self, span: Duration) -> Instant {
        self.now + span
    }

    fn answer(&self, asked: RequestId) -> Option<&Result<MemberAnswer, ReplicaError>> {
        self.answers.get(&asked)
    }

    fn value(&self, id: NodeId) -> String {
        self.members[&id].machine.state().0.clone()
    }

    fn open_session(&mut self, at: NodeId) -> SessionId {
        let asked = self.ask(at, ReplicaRequest::OpenSession { deadline: self.within(ms(2_000)) });
        self.run(ms(300));
        match self.answer(asked) {
            Some(Ok(MemberAnswer::Session(session))) => *session,
            other => panic!("no session: {other:?}"),
        }
    }

    fn append(&mut self, at: NodeId, text: &str, session: Option<SessionStamp>, span: Duration) -> RequestId {
        let command = Bytes::copy_from_slice(text.as_bytes());
        let deadline = self.within(span);
        self.ask(at, ReplicaRequest::Command { session, command, deadline })
    }

    fn read(&mut self, at: NodeId, consistency: Consistency, span: Duration) -> RequestId {
        let deadline = self.within(span);
        self.ask(at, ReplicaRequest::Query { query: Bytes::new(), consistency, deadline })
    }

    /// Returns the value that a query returned, or `None` if the query has not been answered.
    fn seen(&self, asked: RequestId) -> Option<String> {
        match self.answer(asked)? {
            Ok(MemberAnswer::Queried(text)) => Some(String::from_utf8_lossy(text).into_owned()),
            other => panic!("{other:?}"),
        }
    }

    fn is_done(&self, asked: RequestId) -> bool {
        matches!(self.answer(asked), Some(Ok(MemberAnswer::Result { .. })))
    }
}

const fn stamp(session: SessionId, sequence: u64) -> SessionStamp {
    SessionStamp { session, sequence, answered_below: 0 }
}

// ── Commands at any member ─────────────────────────────────────────────────────────────────────────────────

#[test]
fn a_command_sent_to_any_member_is_applied_once_on_every_member() {
    let mut world = World::three();
    let asked: Vec<_> = [(A, "a"), (B, "b"), (C, "c")]
        .into_iter()
        .map(|(at, text)| {
            let asked = world.append(at, text, None, ms(1_000));
            world.run(ms(150));
            asked
        })
        .collect();
    assert!(asked.iter().all(|asked| world.is_done(*asked)), "{:?}", world.answers);
    for id in [A, B, C] {
        assert_eq!(world.value(id), "abc");
        assert_eq!(world.members[&id].replica.pending(), 0);
    }
}

#[test]
fn a_batch_of_commands_is_forwarded_in_one_message_and_keeps_its_order() {
    let mut world = World::three();
    world.records_sent = true;
    let asked: Vec<_> = (0..50).map(|n| world.append(B, &format!("{n},"), None, ms(1_000))).collect();
    world.run(ms(150));
    assert!(asked.iter().all(|asked| world.is_done(*asked)));
    assert_eq!(world.value(C), (0..50).map(|n| format!("{n},")).collect::<Vec<_>>().concat());
    let forwards =
        world.sent.iter().filter(|(_, _, message)| matches!(message, ReplicaMessage::Forward { .. }));
    assert_eq!(forwards.count(), 1);
}

#[test]
fn a_retried_stamped_command_gets_its_first_answer() {
    let mut world = World::three();
    let session = world.open_session(B);
    let asked: Vec<_> = [B, C, A]
        .into_iter()
        .map(|at| {
            let asked = world.append(at, "x", Some(stamp(session, 1)), ms(1_000));
            world.run(ms(150));
            world.answer(asked).cloned()
        })
        .collect();
    assert_matches!(asked[0], Some(Ok(MemberAnswer::Result { .. })));
    assert!(asked.iter().all(|answer| *answer == asked[0]), "{asked:?}");
    assert_eq!(world.value(A), "x");
}

#[test]
fn a_command_sent_to_a_dead_leader_ends_as_unknown_and_later_ones_succeed() {
    let mut world = World::three();
    world.crash(A);
    let asked = world.append(B, "x", None, ms(5_000));
    let held = world.members[&B].replica.pending();
    assert_eq!(held, 1);
    world.run(ms(3_000));
    // B may have sent the command to A before B knew of the crash, so the outcome is unknown.
    assert_eq!(world.answer(asked), None);
    let again = world.append(B, "y", None, ms(5_000));
    world.run(ms(500));
    assert!(world.is_done(again));
    world.run(ms(3_000));
    assert_eq!(world.answer(asked), Some(&Err(ReplicaError::Unknown)));
    assert_eq!(world.value(C), "y");
}

#[test]
fn a_command_without_a_leader_times_out_with_no_effect() {
    let mut world = World::three();
    world.crash(A);
    world.crash(C);
    world.run(ms(2_000));
    let asked = world.append(B, "x", None, ms(200));
    let read = world.read(B, Consistency::Linearizable, ms(200));
    world.run(ms(202));
    assert_eq!(world.answer(asked), Some(&Err(ReplicaError::TimedOut)));
    assert_eq!(world.answer(read), Some(&Err(ReplicaError::TimedOut)));
    assert_eq!(world.members[&B].replica.pending(), 0);
    world.restart(A);
    world.restart(C);
    world.run(ms(2_000));
    assert_eq!(world.value(B), "");
}

#[test]
fn an_abandoned_request_ends_as_if_it_had_timed_out() {
    let mut world = World::three();
    world.isolate(A);
    world.run(ms(1_000));
    let (command, query) =
        (world.append(A, "x", None, ms(60_000)), world.read(A, Consistency::Linearizable, ms(60_000)));
    let other = world.append(A, "y", None, ms(60_000));
    world.run(ms(10));
    let abandoned = world.ask(A, ReplicaRequest::Abandon(vec![command, query, RequestId(1 << 40)]));
    world.run(ms(10));
    assert_eq!(world.answer(abandoned), Some(&Ok(MemberAnswer::Done)));
    assert_eq!(world.answer(command), Some(&Err(ReplicaError::TimedOut)), "it had not left");
    assert_eq!(world.answer(query), Some(&Err(ReplicaError::TimedOut)));
    assert_eq!(world.answer(other), None);
    assert_eq!(world.members[&A].replica.pending(), 1);
    world.heal();
    world.run(ms(2_000));
    assert!(world.is_done(other), "what somebody waits for goes on");
}

#[test]
fn a_refused_request_names_its_cause_and_changes_nothing() {
    let settings = ReplicaSettings { pending_max: 2, ..ReplicaSettings::default() };
    let mut world = World::led_by_a(settings);
    world.isolate(B);
    world.run(ms(2_000));
    let late = world.append(B, "x", None, Duration::ZERO);
    assert_eq!(world.answer(late), Some(&Err(ReplicaError::TimedOut)));
    let large = world.append(B, &"x".repeat(2 << 20), None, ms(100));
    assert!(
        matches!(world.answer(large), Some(Err(ReplicaError::TooLarge { limit, .. })) if *limit == 3 << 19)
    );
    let held = [world.append(B, "x", None, ms(100)), world.append(B, "x", None, ms(100))];
    let more = world.append(B, "x", None, ms(100));
    assert_eq!(world.answer(more), Some(&Err(ReplicaError::Overloaded { limit: "pending_max".into() })));
    let change = ReplicaRequest::Raft(raft::RaftRequest::Change {
        changes: vec![MembershipChange::Remove(C)],
        deadline: world.within(ms(100)),
    });
    let change = world.ask(B, change);
    assert_matches!(world.answer(change), Some(Err(ReplicaError::NotLeader { .. })));
    world.run(ms(200));
    assert!(held.iter().all(|asked| world.answer(*asked) == Some(&Err(ReplicaError::TimedOut))));
}

#[test]
fn the_bytes_that_wait_for_a_leader_are_limited() {
    let settings = ReplicaSettings { pending_bytes_max: 1_000, ..ReplicaSettings::default() };
    let mut world = World::led_by_a(settings);
    world.isolate(B);
    world.run(ms(2_000));
    let first = world.append(B, &"x".repeat(900), None, ms(100));
    let second = world.append(B, &"x".repeat(900), None, ms(100));
    assert_eq!(
        world.answer(second),
        Some(&Err(ReplicaError::Overloaded { limit: "pending_bytes_max".into() }))
    );
    world.run(ms(200));
    assert_eq!(world.answer(first), Some(&Err(ReplicaError::TimedOut)));
    let third = world.append(B, &"x".repeat(900), None, ms(100));
    assert_eq!(world.answer(third), None, "who is gone leaves room");
}

// ── Forwarding ─────────────────────────────────────────────────────────────────────────────────────────────

#[test]
fn a_duplicated_forward_is_applied_once_even_without_a_session() {
    let mut world = World::three();
    world.records_sent = true;
    let asked = world.append(B, "x", None, ms(1_000));
    world.run(ms(100));
    let forward =
        world.sent.iter().find(|(_, _, message)| matches!(message, ReplicaMessage::Forward { .. })).cloned();
    let (_, _, forward) = forward.expect("B asks A");
    for _ in 0..3 {
        world.send(B, A, &forward);
        world.run(ms(100));
    }
    // A does not accept the command again as the leader of a later term, nor after a restart.
    world.make_leader(C);
    world.make_leader(A);
    world.send(B, A, &forward);
    world.run(ms(100));
    world.crash(A);
    world.restart(A);
    world.run(ms(2_000));
    world.make_leader(A);
    world.send(B, A, &forward);
    world.run(ms(100));
    assert!(world.is_done(asked));
    assert_eq!(world.value(A), "x");
}

#[test]
fn a_forwarded_transfer_counts_only_in_its_term() {
    let mut world = World::three();
    let transfer = ReplicaMessage::Transfer { term: world.members[&A].replica.raft().term(), to: C };
    for leader in [C, A] {
        world.send(B, A, &transfer);
        world.run(ms(500));
        assert_eq!(world.leader(), Some(leader));
        world.make_leader(A);
    }
}

#[test]
fn a_follower_refuses_a_forward_with_a_leader_hint_and_does_not_relay_it() {
    let mut world = World::three();
    world.records_sent = true;
    let term = world.members[&A].replica.raft().term();
    let mut entry = Vec::new();
    coterie_core::replica::LogCommand::Plain(b"x").encode(&mut entry);
    let commands = CommandBatch::new([entry]);
    let forward = ReplicaMessage::Forward {
        term,
        life: 5,
        settled: 5,
        first: 5,
        timeout: ms(1_000),
        commands: commands.clone(),
    };
    world.sent.clear();
    world.send(B, C, &forward);
    world.run(ms(100));
    let replies: Vec<_> =
        world.sent.iter().filter(|(_, _, message)| matches!(message, ReplicaMessage::Forwarded(_))).collect();
    let refused = ReplicaMessage::Forwarded(vec![(5, ForwardReply::Refused { term, leader: Some(A) })]);
    assert_eq!(replies, [&(C, B, refused)]);
    assert_eq!(
        world.sent.iter().filter(|(_, _, message)| matches!(message, ReplicaMessage::Forward { .. })).count(),
        1
    );
    assert_eq!(world.value(A), "");
    // Malformed messages from a peer are counted, and change nothing.
    for (life, settled, first, commands) in [
        (5, 4, 9, commands.clone()),
        (5, 10, 9, commands.clone()),
        (u64::MAX, u64::MAX, u64::MAX, commands),
        (5, 5, 9, CommandBatch::new(Vec::<Vec<u8>>::new())),
        (5, 5, 9, CommandBatch::new([b"no entry"])),
    ] {
        world.send(
            B,
            A,
            &ReplicaMessage::Forward { term, life, settled, first, timeout: Duration::MAX, commands },
        );
    }
    world.send(
        B,
        A,
        &ReplicaMessage::Forwarded(vec![
            (7, ForwardReply::Unknown),
            (u64::MAX, ForwardReply::Refused { term: 9, leader: None }),
        ]),
    );
    world.run(ms(100));
    assert_eq!(world.members[&A].replica.malformed_count(), 5);
    assert_eq!(world.members[&A].replica.pending(), 0);
}

#[test]
fn raft_rs_58_forwarded_proposals_do_not_hang_when_the_leader_crashes() {
    for stamped in [true, false] {
        let mut world = World::three();
        let session = world.open_session(B);
        let session = stamped.then_some(stamp(session, 1));
        // A commits the command, but its reply is lost, and then A crashes.
        world.cut.insert((A, B));
        let asked = world.append(B, "x", session, ms(4_000));
        world.run(ms(50));
        assert_eq!(world.value(A), "x", "A has applied it");
        world.crash(A);
        world.heal();
        world.run(ms(2_000));
        if stamped {
            assert!(world.is_done(asked), "sent again to the next leader: {:?}", world.answer(asked));
        } else {
            assert_eq!(world.answer(asked), None);
            world.run(ms(2_100));
            assert_eq!(world.answer(asked), Some(&Err(ReplicaError::Unknown)), "it is not sent twice");
        }
        assert_eq!(world.value(C), "x");
    }
}

#[test]
fn a_lost_forward_is_resent_if_it_is_stamped() {
    let mut world = World::three();
    let session = world.open_session(B);
    world.faults.loss = 1.0;
    let asked = world.append(B, "x", Some(stamp(session, 1)), ms(3_000));
    world.run(ms(20));
    world.faults.loss = 0.0;
    world.run(ms(1_000));
    assert!(world.is_done(asked), "{:?}", world.answer(asked));
    assert_eq!(world.value(C), "x");
}

#[test]
fn a_follower_accepts_an_answer_about_a_lease_that_comes_after_its_retry() {
    for loses_first_attempt in [false, true] {
        let mut world = World::three();
        let timeout = world.settings.raft.election_timeout;
        // The answer takes four messages, because the leader must confirm that it leads.
        for fifths in 1..=3 {
            world.faults.latency = timeout * fifths / 5;
            world.run(timeout * 2);
        }
        world.faults.loss = f64::from(loses_first_attempt);
        let asked = world.ask(B, ReplicaRequest::Lease { lease: 7, renew: true, deadline: Instant::NEVER });
        world.run(ms(1));
        world.faults.loss = 0.0;
        world.run(timeout * 5);
        assert_eq!(world.leader(), Some(A));
        assert_eq!(world.answer(asked), Some(&Err(ReplicaError::LeaseNotFound)));
    }
}

/// Returns three members that know lease 7, and whose applications then stall on a command for two seconds.
fn stalled_with_a_lease() -> World {
    let mut world = World::three();
    let terms = Some(LeaseTerms { ttl: ms(60_000), home: 0, attachment: 1 });
    for id in [A, B, C] {
        let leases = vec![LeaseChange { lease: 7, terms }];
        world.ask(id, ReplicaRequest::Noted { anew: false, leases, revision: 0 });
        world.members.get_mut(&id).expect("a member").application_free = world.now + ms(2_000);
    }
    world.ask(A, ReplicaRequest::Command { session: None, command: "x".into(), deadline: Instant::NEVER });
    world.run(ms(20));
    world
}

const fn renewal(lease: u64) -> ReplicaRequest {
    ReplicaRequest::Lease { lease, renew: true, deadline: Instant::NEVER }
}

#[test]
fn only_the_renewal_of_a_known_lease_overtakes_a_slow_entry() {
    let mut world = stalled_with_a_lease();
    let known = [A, B].map(|id| world.ask(id, renewal(7)));
    let unknown = world.ask(A, renewal(8));
    world.run(ms(50));
    for asked in known {
        assert_matches!(world.answer(asked), Some(Ok(MemberAnswer::Lease { .. })));
    }
    assert_eq!(world.answer(unknown), None, "the slow entry may grant the lease");
    world.run(ms(2_000));
    assert_eq!(world.answer(unknown), Some(&Err(ReplicaError::LeaseNotFound)));
}

#[test]
fn no_renewal_overtakes_an_entry_of_an_earlier_leader() {
    let mut world = stalled_with_a_lease();
    world.make_leader(B);
    let asked = world.ask(B, renewal(7));
    world.run(ms(500));
    assert_eq!(world.answer(asked), None, "the slow entry may end the lease");
    world.run(ms(2_000));
    assert_matches!(world.answer(asked), Some(Ok(MemberAnswer::Lease { .. })));
}

#[test]
fn a_deposed_leaders_commands_complete_though_the_log_never_reaches_their_indexes() {
    let letters = "abcdefghijklmnopqrstuvwxyz";
    // Depending on how much the others write, A catches up by entries, by a snapshot, or by both.
    for writes in 0..12 {
        let mut settings = ReplicaSettings::default();
        settings.raft.snapshot_log_entries = 8;
        settings.raft.retained_entries = 0;
        let mut world = World::led_by_a(settings);
        let session = world.open_session(A);
        world.isolate(A);
        // Nobody waits for these any more when A returns, so they are not sent again to fill the log.
        for _ in 0..20 {
            world.append(A, "expired", None, ms(100));
        }
        let mut asked = Vec::new();
        for (sequence, letter) in (0..).zip(letters.chars()) {
            asked.push(world.append(A, &letter.to_string(), Some(stamp(session, sequence)), ms(10_000)));
        }
        world.run(ms(2_000));
        for _ in 0..writes {
            world.append(B, "-", None, ms(1_000));
            world.run(ms(20));
        }
        world.heal();
        world.run(ms(2_000));
        assert!(asked.iter().all(|asked| world.is_done(*asked)), "after {writes} writes");
        assert_eq!(world.value(A), "-".repeat(writes) + letters);
    }
}

// ── Bugs of other implementations (each test names its issue) ──────────────────────────────────────────────

#[test]
fn hashicorp_raft_696_a_failed_transfer_does_not_block_proposals_forever() {
    let mut world = World::three();
    world.isolate(C);
    world.ask(A, ReplicaRequest::Raft(raft::RaftRequest::Transfer { to: C }));
    let at_leader = world.append(A, "a", None, ms(3_000));
    let at_follower = world.append(B, "b", None, ms(3_000));
    world.run(ms(100));
    assert_eq!((world.answer(at_leader), world.answer(at_follower)), (None, None), "they wait");
    world.run(ms(900));
    assert!(world.is_done(at_leader) && world.is_done(at_follower), "{:?}", world.answers);
    // Meanwhile the leader steps down for another reason, and then leads again.
    world.heal();
    world.run(ms(1_000));
    world.make_leader(A);
    world.isolate(C);
    world.ask(A, ReplicaRequest::Raft(raft::RaftRequest::Transfer { to: C }));
    world.isolate(A);
    world.run(ms(1_000));
    world.heal();
    world.run(ms(1_000));
    world.make_leader(A);
    let again = world.append(A, "c", None, ms(1_000));
    world.run(ms(100));
    assert!(world.is_done(again), "{:?}", world.answer(again));
}

#[test]
fn redpanda_2606_commands_sent_during_a_transfer_complete_under_the_next_leader() {
    let mut world = World::three();
    // B lacks an entry that A and C commit, so the transfer must wait for B.
    world.cut.insert((A, B));
    let before = world.append(A, "1", None, ms(3_000));
    world.run(ms(20));
    assert!(world.is_done(before));
    world.ask(A, ReplicaRequest::Raft(raft::RaftRequest::Transfer { to: B }));
    let during = [world.append(A, "2", None, ms(3_000)), world.append(C, "3", None, ms(3_000))];
    world.run(ms(10));
    world.heal();
    world.run(ms(1_000));
    assert_eq!(world.leader(), Some(B));
    assert!(during.iter().all(|asked| world.is_done(*asked)), "{:?}", world.answers);
    let mut value: Vec<char> = world.value(A).chars().collect();
    value.sort_unstable();
    assert_eq!(value, ['1', '2', '3']);
}

#[test]
fn redpanda_3003_only_committed_commands_are_answered() {
    let mut world = World::three();
    world.isolate(A);
    let lost = world.append(A, "lost?", None, ms(10_000));
    world.run(ms(100));
    let last = world.members[&A].replica.raft().last();
    assert!(last.index > world.members[&A].replica.raft().commit(), "A has stored it");
    world.run(ms(2_000));
    let other = world.append(B, "other", None, ms(3_000));
    world.run(ms(500));
    assert!(world.is_done(other));
    assert_eq!(world.answer(lost), None, "stored is not committed");
    world.heal();
    world.run(ms(1_000));
    // Another entry was committed in its place, so the command had no effect and is proposed again.
    assert!(world.is_done(lost), "{:?}", world.answer(lost));
    for id in [A, B, C] {
        assert_eq!(world.value(id), "otherlost?");
    }
}

#[test]
fn etcd_741_a_leader_in_a_minority_serves_no_linearizable_read() {
    let mut world = World::three();
    let first = world.append(A, "old", None, ms(1_000));
    world.run(ms(100));
    assert!(world.is_done(first));
    world.isolate(A);
    let at_once = world.read(A, Consistency::Linearizable, ms(5_000));
    world.run(ms(1_500));
    let second = world.append(B, "+new", None, ms(1_000));
    world.run(ms(500));
    assert!(world.is_done(second));
    let timing_out = world.read(A, Consistency::Linearizable, ms(100));
    let stale = world.read(A, Consistency::Stale, ms(100));
    world.run(ms(200));
    assert_eq!(world.answer(at_once), None);
    assert_eq!(world.answer(timing_out), Some(&Err(ReplicaError::TimedOut)));
    assert_eq!(world.seen(stale).as_deref(), Some("old"), "who asks for stale gets stale");
    world.heal();
    world.run(ms(1_000));
    assert_eq!(world.seen(at_once).as_deref(), Some("old+new"));
}

#[test]
fn openraft_1747_a_lease_does_not_outlive_a_transfer() {
    let mut settings = ReplicaSettings::default();
    settings.raft.heartbeat_interval = ms(10);
    settings.raft.lease = Some(LeaderLease { length: ms(100), drift: ms(3) });
    let mut world = World::led_by_a(settings);
    world.run(ms(200));
    let held = world.read(A, Consistency::Lease, ms(50));
    assert_eq!(world.answer(held), None);
    world.run(Duration::from_micros(1));
    assert_eq!(world.seen(held).as_deref(), Some(""), "a lease answers without a round trip");
    world.ask(A, ReplicaRequest::Raft(raft::RaftRequest::Transfer { to: B }));
    // From now on A receives nothing, but B has been told to campaign.
    world.cut.extend([(B, A), (C, A)]);
    world.run(ms(20));
    assert_eq!(world.members[&B].replica.raft().role(), RaftRole::Leader);
    let write = world.append(B, "new", None, ms(1_000));
    world.run(ms(20));
    assert!(world.is_done(write));
    let read = world.read(A, Consistency::Lease, ms(30));
    world.run(ms(40));
    assert_eq!(world.answer(read), Some(&Err(ReplicaError::TimedOut)));
}

#[test]
fn openraft_1828_an_idle_cluster_converges_though_the_log_is_purged() {
    let mut settings = ReplicaSettings::default();
    settings.raft.snapshot_log_entries = 50;
    settings.raft.retained_entries = 0;
    settings.raft.chunk_bytes = 64;
    let mut world = World::led_by_a(settings);
    let session = world.open_session(A);
    world.isolate(C);
    for n in 0..200 {
        world.append(A, &format!("{n},"), Some(stamp(session, n)), ms(1_000));
        world.run(ms(5));
    }
    assert!(world.members[&A].replica.raft().snapshot().is_some());
    assert_eq!(world.value(C), "");
    world.heal();
    world.run(ms(1_000));
    // C crashes while it receives the snapshot, and still catches up.
    world.crash(C);
    world.restart(C);
    world.run(ms(5_000));
    assert_eq!(world.value(C), world.value(A));
    assert_eq!(world.members[&C].machine.sessions(), world.members[&A].machine.sessions());
    let duplicate = world.append(C, "never", Some(stamp(session, 0)), ms(1_000));
    world.run(ms(500));
    assert!(world.is_done(duplicate), "sessions are part of the snapshot");
    assert!(!world.value(A).contains("never"));
}

#[test]
fn dragonboat_25_replies_from_before_a_restart_answer_no_new_request() {
    let mut world = World::three();
    world.records_sent = true;
    let read = world.read(B, Consistency::Linearizable, ms(1_000));
    let command = world.append(B, "1", None, ms(1_000));
    world.run(Duration::from_micros(1_500));
    world.cut.insert((A, B));
    world.run(ms(50));
    world.crash(B);
    let replies: Vec<ReplicaMessage> =
        world.sent.iter().filter(|sent| sent.1 == B).map(|sent| sent.2.clone()).collect();
    world.restart(B);
    world.heal();
    world.run(ms(1_000));
    world.faults.loss = 1.0;
    let new_read = world.read(B, Consistency::Linearizable, ms(400));
    let new_command = world.append(B, "2", None, ms(400));
    world.run(ms(1));
    world.faults.loss = 0.0;
    assert!(replies.iter().any(|message| matches!(message, ReplicaMessage::Forwarded(_))), "A had replied");
    for message in replies {
        if matches!(
            message,
            ReplicaMessage::Forwarded(_) | ReplicaMessage::Raft(coterie_core::raft::RaftMessage::Read { .. })
        ) {
            world.send(A, B, &message);
        }
    }
    world.run(ms(20));
    assert_eq!(world.answer(new_command), None, "the reply was the earlier life's");
    assert_eq!(world.answer(new_read), None);
    world.run(ms(1_000));
    assert_eq!((world.answer(read), world.answer(command)), (None, None), "the dead answer nothing");
    assert_eq!(world.answer(new_command), Some(&Err(ReplicaError::Unknown)));
}

#[test]
fn etcd_11456_a_command_fails_if_its_session_ends_while_it_waits() {
    let mut world = World::three();
    let session = world.open_session(B);
    world.isolate(B);
    world.run(ms(1_000));
    let waiting = world.append(B, "x", Some(stamp(session, 1)), ms(5_000));
    let close = ReplicaRequest::CloseSession { session, deadline: world.within(ms(1_000)) };
    let close = world.ask(C, close);
    world.run(ms(500));
    assert_eq!(world.answer(close), Some(&Ok(MemberAnswer::Done)));
    world.heal();
    world.run(ms(1_000));
    assert_eq!(world.answer(waiting), Some(&Err(ReplicaError::SessionExpired)));
    assert_eq!(world.value(A), "");
}

#[test]
fn nats_jepsen_2025_a_member_with_a_damaged_snapshot_neither_votes_nor_leads() {
    let mut settings = ReplicaSettings::default();
    settings.raft.snapshot_log_entries = 20;
    let mut world = World::led_by_a(settings);
    for n in 0..60 {
        world.append(A, &format!("{n},"), None, ms(1_000));
        world.run(ms(5));
    }
    world.run(ms(500));
    world.crash(C);
    let snapshots = world.members[&C].machine.snapshots().clone();
    let name = snapshots.names().last().expect("a snapshot");
    let mut bytes = snapshots.read(name, 0, u64::MAX).expect("its bytes").to_vec();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let mut damaged = snapshots;
    damaged.put(name, bytes.into());
    world.members.get_mut(&C).expect("C").machine =
        Machine::open(C, Text::default(), SessionLimits::default(), damaged);
    world.records_sent = true;
    world.restart(C);
    world.sent.clear();
    world.run(ms(1));
    assert!(world.members[&C].machine.damage().is_some());
    world.crash(A);
    world.run(ms(3_000));
    assert_eq!(world.leader(), None, "B alone is no quorum");
    assert!(world.sent.iter().all(|(from, _, _)| *from != C));
    let asked = world.append(C, "x", None, ms(100));
    assert_matches!(world.answer(asked), Some(Err(ReplicaError::Stopped(_))));
}

#[test]
fn braft_461_a_snapshot_is_kept_while_the_log_refers_to_it() {
    let mut settings = ReplicaSettings::default();
    settings.raft.snapshot_log_entries = 20;
    let mut world = World::led_by_a(settings);
    let mut names = 0;
    for n in 0..200 {
        world.append(A, &format!("{n},"), None, ms(1_000));
        // At any moment at which the power could fail, the snapshot that the write-ahead log names must
        // exist.
        for _ in 0..50 {
            world.run(Duration::from_micros(100));
            let member = &world.members[&A];
            let named = member.durable.iter().rev().find_map(|record| match record {
                RaftRecord::Checkpoint(checkpoint) => checkpoint.snapshot.clone(),
                _ => None,
            });
            if let Some(snapshot) = named {
                names += 1;
                assert!(
                    member.machine.snapshots().names().any(|name| name == snapshot.id),
                    "{:?} is gone",
                    snapshot.id
                );
            }
        }
    }
    let kept = world.members[&A].machine.snapshots().names().count();
    assert!(names > 1_000 && kept <= 2, "{names} looks, {kept} kept");
}

// ── The application's side ─────────────────────────────────────────────────────────────────────────────────

#[test]
fn an_application_request_with_a_wrong_index_or_token_is_refused() {
    let mut world = World::three();
    let applied = world.members[&A].replica.applied();
    for request in [
        ReplicaRequest::Applied { through: applied + 10, outcomes: Vec::new() },
        ReplicaRequest::Applied { through: applied, outcomes: vec![EntryOutcome::Nothing; 1000] },
        ReplicaRequest::Queried { token: 3, result: Bytes::new() },
    ] {
        let asked = world.ask(A, request);
        assert_eq!(world.answer(asked), Some(&Err(raft::RaftError::Stale.into())));
    }
    assert_eq!(world.members[&A].replica.applied(), applied);
}

#[test]
fn a_stale_timer_does_nothing() {
    let mut world = World::three();
    world.append(B, "x", None, ms(1_000));
    let mut replica = world.members[&B].replica.clone();
    let before = format!("{replica:?}");
    let mut out = Outbox::new();
    for timer in [ReplicaTimer::Deadline, ReplicaTimer::Retry] {
        replica.expire(world.now, timer, &mut out);
    }
    assert!(out.is_empty());
    assert_eq!(format!("{replica:?}"), before);
}

fn reply() -> impl Strategy<Value = ForwardReply> {
    let outcome = prop_oneof![
        Just(EntryOutcome::Nothing),
        (any::<u64>(), vec(any::<u8>(), 0..20))
            .prop_map(|(index, result)| EntryOutcome::Result { index, result: result.into() }),
        any::<u64>().prop_map(EntryOutcome::Opened),
        Just(EntryOutcome::Closed),
        Just(EntryOutcome::SessionExpired),
        Just(EntryOutcome::TooManyResults),
        Just(EntryOutcome::Answered),
        Just(EntryOutcome::Malformed),
    ];
    prop_oneof![
        outcome.prop_map(ForwardReply::Applied),
        (any::<u64>(), option::of(any::<u64>()))
            .prop_map(|(term, leader)| ForwardReply::Refused { term, leader: leader.map(NodeId) }),
        Just(ForwardReply::Overloaded),
        Just(ForwardReply::Unknown),
    ]
}

fn message() -> impl Strategy<Value = ReplicaMessage> {
    let forward = (any::<[u64; 5]>(), vec(vec(any::<u8>(), 0..20), 1..5)).prop_map(|(words, commands)| {
        let [term, life, settled, first, timeout] = words;
        let (timeout, commands) = (Duration::from_nanos(timeout), CommandBatch::new(commands));
        ReplicaMessage::Forward { term, life, settled, first, timeout, commands }
    });
    prop_oneof![
        any::<[u64; 3]>().prop_map(|[term, token, index]| {
            ReplicaMessage::Raft(coterie_core::raft::RaftMessage::Read { term, token, index })
        }),
        forward,
        vec((any::<u64>(), reply()), 0..5).prop_map(ReplicaMessage::Forwarded),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_message_round_trips_and_no_prefix_of_it_decodes(message in message(), cut in any::<usize>()) {
        let bytes = message.to_bytes();
        let back = ReplicaMessage::from_bytes(bytes.clone(), VERSION);
        prop_assert_eq!(back.as_ref(), Ok(&message));
        prop_assert!(ReplicaMessage::from_bytes(bytes.slice(..cut % bytes.len()), VERSION).is_err());
    }

    #[test]
    fn random_bytes_are_refused_or_are_a_canonical_encoding(tag in 0u8..6, bytes in vec(any::<u8>(), 0..80)) {
        let bytes = Bytes::from([&[tag][..], &bytes].concat());
        if let Ok(message) = ReplicaMessage::from_bytes(bytes.clone(), VERSION) {
            prop_assert_eq!(message.to_bytes(), bytes);
        }
    }
}

// ── Exactly once ───────────────────────────────────────────────────────────────────────────────────────────

/// A client that sends one request at a time, to any member, until it knows the outcome.
struct Client {
    session: Option<SessionId>,
    sequence: u64,
    /// The request in flight, the member that has it, that member's incarnation, and the operation.
    asked: Option<(RequestId, NodeId, u64, Operation)>,
    /// The operation to send again.
    again: Option<Operation>,
}

#[derive(Clone, Debug)]
enum Operation {
    Open,
    Stamped(u64, String),
    Plain(String),
    /// A query, with the texts that were acknowledged before it was sent.
    Query(BTreeSet<String>),
}

#[derive(Default)]
struct Tally {
    acknowledged: BTreeSet<String>,
    never: BTreeSet<String>,
    texts: u64,
    queries: u64,
}

fn words(value: &str) -> Vec<String> {
    value.split_terminator(',').map(str::to_owned).collect()
}

impl Client {
    fn act(&mut self, world: &mut World, tally: &mut Tally, random: &mut Random) {
        if let Some((asked, at, life, operation)) = self.asked.clone() {
            let answer = world.answer(asked).cloned();
            let member = &world.members[&at];
            let dead = member.life != life || !member.up;
            if answer.is_none() && !dead {
                return;
            }
            self.asked = None;
            self.learn(answer, operation, tally);
        }
        if random.below(3) > 0 {
            return;
        }
        let operation = self.again.take().unwrap_or_else(|| self.decide(tally, random));
        let at = NodeId(1 + random.below(world.members.len() as u64));
        let deadline = world.within(ms(50 + random.below(1_500)));
        let request = match &operation {
            Operation::Open => ReplicaRequest::OpenSession { deadline },
            Operation::Stamped(sequence, text) => {
                let session = self.session.expect("a session");
                let stamp = SessionStamp { session, sequence: *sequence, answered_below: *sequence };
                ReplicaRequest::Command { session: Some(stamp), command: text.clone().into(), deadline }
            }
            Operation::Plain(text) => {
                ReplicaRequest::Command { session: None, command: text.clone().into(), deadline }
            }
            Operation::Query(_) => {
                let consistency = Consistency::Linearizable;
                ReplicaRequest::Query { query: Bytes::new(), consistency, deadline }
            }
        };
        if world.members[&at].up {
            let life = world.members[&at].life;
            self.asked = Some((world.ask(at, request), at, life, operation));
        } else {
            self.again = Some(operation);
        }
    }

    fn decide(&mut self, tally: &mut Tally, random: &mut Random) -> Operation {
        if self.session.is_none() {
            return Operation::Open;
        }
        tally.texts += 1;
        match random.below(3) {
            0 => {
                self.sequence += 1;
                Operation::Stamped(self.sequence, format!("s{},", tally.texts))
            }
            1 => Operation::Plain(format!("p{},", tally.texts)),
            _ => Operation::Query(tally.acknowledged.clone()),
        }
    }

    /// Handles an answer. `None` means that the member crashed and will not answer.
    fn learn(
        &mut self,
        answer: Option<Result<MemberAnswer, ReplicaError>>,
        operation: Operation,
        tally: &mut Tally,
    ) {
        let dead = answer.is_none();
        match (operation, answer.unwrap_or(Err(ReplicaError::Unknown))) {
            (Operation::Open, Ok(MemberAnswer::Session(session))) => {
                self.session = Some(session);
                self.sequence = 0;
            }
            (Operation::Stamped(_, text) | Operation::Plain(text), Ok(MemberAnswer::Result { .. })) => {
                tally.acknowledged.insert(text.trim_end_matches(',').to_owned());
            }
            (Operation::Stamped(..), Err(ReplicaError::SessionExpired)) => self.session = None,
            (operation @ Operation::Stamped(..), Err(_)) => self.again = Some(operation),
            (Operation::Open, Err(_)) | (Operation::Plain(_), Err(ReplicaError::Unknown)) => {}
            (Operation::Plain(text), Err(_)) => {
                tally.never.insert(text.trim_end_matches(',').to_owned());
            }
            (Operation::Query(before), Ok(MemberAnswer::Queried(result))) => {
                let seen: BTreeSet<String> = words(&String::from_utf8_lossy(&result)).into_iter().collect();
                let missing: Vec<_> = before.difference(&seen).collect();
                assert!(missing.is_empty(), "a linearizable read misses {missing:?}");
                tally.queries += 1;
            }
            (Operation::Query(_), Err(error)) => assert!(dead || error != ReplicaError::Unknown),
            (operation, answer) => panic!("{operation:?} is answered with {answer:?}"),
        }
    }
}

fn exactly_once(seed: u64) -> (usize, u64) {
    let mut random = Random::new(seed);
    let mut settings = ReplicaSettings::default();
    if random.below(2) == 0 {
        settings.raft.snapshot_log_entries = 20 + random.below(60);
        settings.raft.retained_entries = random.below(10);
        settings.raft.chunk_bytes = 50 + random.below(1_000) as usize;
    }
    let members = 3 + 2 * random.below(2);
    let mut world = World::new(members, settings, seed);
    let limits = SessionLimits { sessions_max: 3 + random.below(4) as usize, ..SessionLimits::default() };
    // No member has applied anything yet, so the limits can still be changed.
    world.limits = limits;
    for (id, member) in &mut world.members {
        member.machine = Machine::open(*id, Text::default(), limits, SnapshotStore::new());
    }
    world.faults = Faults {
        loss: random.unit() * 0.2,
        duplication: random.unit() * 0.3,
        latency: ms(1),
        jitter: ms(1 + random.below(30)),
    };
    let crashes = random.below(2) == 0;
    let cuts = random.below(2) == 0;
    let mut clients: Vec<Client> =
        (0..5).map(|_| Client { session: None, sequence: 0, asked: None, again: None }).collect();
    let mut tally = Tally::default();
    for _ in 0..1_500 {
        world.run(ms(10));
        for client in &mut clients {
            client.act(&mut world, &mut tally, &mut random);
        }
        inject_faults(&mut world, &mut random, crashes, cuts);
    }
    // Then all faults end, and the open requests get their answers.
    world.heal();
    world.faults = Faults { loss: 0.0, duplication: 0.0, latency: ms(1), jitter: ms(1) };
    for id in (1..=members).map(NodeId) {
        if !world.members[&id].up {
            world.restart(id);
        }
    }
    world.run(ms(5_000));
    for client in &mut clients {
        if let Some((asked, _, _, operation)) = client.asked.take() {
            let answer = world.answer(asked).cloned();
            client.learn(answer, operation, &mut tally);
        }
    }
    let value = world.value(NodeId(1));
    let applied = words(&value);
    let distinct: BTreeSet<String> = applied.iter().cloned().collect();
    assert_eq!(distinct.len(), applied.len(), "a command was applied twice");
    let lost: Vec<_> = tally.acknowledged.difference(&distinct).collect();
    assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    let wrongly_applied: Vec<_> = tally.never.intersection(&distinct).collect();
    assert!(wrongly_applied.is_empty(), "said never to happen, and happened: {wrongly_applied:?}");
    for member in world.members.values() {
        assert_eq!(member.machine.state(), world.members[&A].machine.state(), "{:?}", member.replica.id());
        assert_eq!(member.machine.sessions(), world.members[&A].machine.sessions());
        assert_eq!(member.replica.pending(), 0, "{:?}", member.replica.id());
    }
    (tally.acknowledged.len(), tally.queries)
}

fn inject_faults(world: &mut World, random: &mut Random, crashes: bool, cuts: bool) {
    let id = NodeId(1 + random.below(world.members.len() as u64));
    let up = world.members[&id].up;
    if !up && random.below(20) == 0 {
        world.restart(id);
        for other in world.members.keys().copied().collect::<Vec<_>>() {
            if other != id && world.members[&other].up {
                world.call(other, |replica, now, out| replica.link(now, id, PeerLink::Up, out));
            }
        }
    } else if up && crashes && random.below(80) == 0 {
        world.crash(id);
        for other in world.members.keys().copied().collect::<Vec<_>>() {
            if other != id && world.members[&other].up && random.below(2) == 0 {
                world.call(other, |replica, now, out| replica.link(now, id, PeerLink::Down, out));
            }
        }
    }
    if cuts && random.below(60) == 0 {
        if random.below(2) == 0 { world.isolate(id) } else { world.heal() }
    }
    if up && random.below(150) == 0 {
        let to = NodeId(1 + random.below(world.members.len() as u64));
        world.ask(id, ReplicaRequest::Raft(raft::RaftRequest::Transfer { to }));
    }
}

#[test]
#[ignore = "slow"]
fn each_command_is_applied_at_most_once_and_an_acknowledged_one_exactly_once() {
    let (mut acknowledged, mut queries) = (0, 0);
    let seeds =
        std::env::var("COTERIE_REPLICA_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(60);
    let first = std::env::var("COTERIE_REPLICA_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    for seed in first..first + seeds {
        let done = std::panic::catch_unwind(|| exactly_once(seed));
        let (commands, reads) = done.unwrap_or_else(|panic| {
            eprintln!("again: COTERIE_REPLICA_SEED={seed} COTERIE_REPLICA_SEEDS=1 cargo test --test rust each_command");
            std::panic::resume_unwind(panic)
        });
        acknowledged += commands;
        queries += reads;
    }
    println!("{acknowledged} commands acknowledged, {queries} queries answered in {seeds} worlds");
    assert!(acknowledged > 50 * seeds as usize && queries > 20 * seeds, "{acknowledged} {queries}");
}
