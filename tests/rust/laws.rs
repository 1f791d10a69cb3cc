//! Checks that every protocol keeps the laws of `src/core/base/protocol.rs`.
//!
//! A few members of one protocol run under a seed: messages are lost, duplicated, late and out of order,
//! disks lag behind, and members crash at any moment. The laws are checked at every call. A failure names its
//! seed: `COTERIE_SEED=17 cargo test laws` runs only that seed.

mod raft;
mod replica;
mod textbook;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::{Effect, Outbox, PeerLink, Promises, Protocol};
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;

/// The protocol-specific knowledge that the tests need to check the laws.
pub(crate) trait Subject: Protocol + Clone + Debug + PartialEq + Promises {
    /// Returns a member before its start.
    fn fresh(id: NodeId, seed: u64) -> Self;
    /// Returns the request that each founding member gets once, at the start.
    fn bootstrap_request(members: &[NodeId]) -> Option<Self::Request>;
    /// Returns a random request of a user.
    fn any_request(random: &mut Random, now: Instant) -> Self::Request;
    /// Returns the application's request in response to an event, if there is one.
    fn reaction(&self, event: &Self::Event) -> Option<Self::Request>;
    /// Returns a message that no correct member would send now: a random one, or a copy of `like` with
    /// altered fields.
    fn invalid_message(random: &mut Random, like: Option<&Self::Message>) -> Self::Message;
    /// Returns all timers of the protocol.
    fn timers() -> Vec<Self::Timer>;
    /// Returns whether the error means that the outcome is unknown.
    fn is_unknown(error: &Self::Error) -> bool;
    /// Law 3: returns whether the message states something that a crash could undo. Such a message must be a
    /// promise, which is sent only after a sync.
    fn needs_sync(message: &Self::Message) -> bool;
    /// Law 3: checks that the records back the promise. Records before the last checkpoint do not count.
    fn check_promise(records: &[Self::Record], to: NodeId, promise: &Self::Message) -> Result<(), String>;
    /// Law 4: returns the decisions in an event, by slot. No two members may decide differently.
    fn decided(event: &Self::Event) -> Vec<(u64, String)>;
}

macro_rules! law_tests {
    ($($name:ident: $protocol:ty, $seeds:expr, $steps:expr;)*) => {$(
        #[test]
        #[ignore = "slow"]
        fn $name() {
            check_laws::<$protocol>($seeds, $steps);
        }
    )*};
}

// A new protocol gets a line here, and an implementation of `Subject`.
law_tests! {
    raft_keeps_the_laws: coterie_core::raft::Raft, 300, 2000;
    replica_keeps_the_laws: coterie_core::replica::Replica, 200, 2000;
    paxos_keeps_the_laws: coterie_core::textbook::paxos::Paxos, 500, 400;
    commit_keeps_the_laws: coterie_core::textbook::commit::Commit, 500, 400;
    election_keeps_the_laws: coterie_core::textbook::election::Election, 200, 1000;
    gossip_keeps_the_laws: coterie_core::textbook::gossip::Gossip, 200, 1000;
    ledger_keeps_the_laws: coterie_core::textbook::ledger::Ledger, 200, 1000;
    replication_keeps_the_laws: coterie_core::textbook::replication::Replication, 200, 1000;
}

fn check_laws<P: Subject>(seeds: u64, steps: usize) {
    let only_seed: Option<u64> = std::env::var("COTERIE_SEED").ok().and_then(|seed| seed.parse().ok());
    let mut coverage = Coverage::default();
    for seed in only_seed.map_or(0..seeds, |seed| seed..seed + 1) {
        let run = || {
            let mut world = World::<P>::new(seed);
            (0..steps).for_each(|_| world.step());
            world.coverage
        };
        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(run) => coverage.add(&run),
            Err(broken) => {
                eprintln!("to see it again: COTERIE_SEED={seed} cargo test laws");
                resume_unwind(broken)
            }
        }
    }
    println!("{coverage:?}");
    // A law that is never exercised cannot fail.
    assert!(only_seed.is_some() || coverage.is_sufficient(), "a law was hardly ever tried: {coverage:?}");
}

/// Only bugs that break a law are planted. Stale reads break none, and the situation of the thesis's figure
/// 3.7 is too rare here: conversations and simulations find those bugs.
#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn the_laws_detect_planted_bugs() {
    use coterie_core::raft::RaftMutant;

    let visible = [
        RaftMutant::VoteBeforeItsRecord,
        RaftMutant::VoteRequestBeforeItsRecord,
        RaftMutant::DuplicateAppendAcknowledgedEarly,
        RaftMutant::ChangeOverChange,
        RaftMutant::MatchAboveTheQuorum,
        RaftMutant::TruncationBelowCommit,
        RaftMutant::CommitBeyondALostTail,
    ];
    let mut undetected = Vec::new();
    for mutant in visible {
        let number =
            RaftMutant::ALL.iter().position(|other| *other == mutant).expect("one of all") as u64 + 1;
        let breaks = |seed: &u64| {
            let run = || {
                let mut world = World::<coterie_core::raft::Raft>::new(number << 32 | seed);
                (0..3000).for_each(|_| world.step());
            };
            catch_unwind(AssertUnwindSafe(run)).is_err()
        };
        match (0..3000).find(breaks) {
            Some(seed) => println!("{mutant:?}: seed {seed}"),
            None => undetected.push(mutant),
        }
    }
    assert!(undetected.is_empty(), "no law sees {undetected:?}");
}

/// How often each law was checked.
#[derive(Debug, Default)]
struct Coverage {
    calls: u64,
    refusals: u64,
    promises: u64,
    decisions: u64,
    restarts: u64,
    stale_alarms: u64,
    invalid_messages: u64,
    answers: u64,
}

impl Coverage {
    fn add(&mut self, other: &Self) {
        self.calls += other.calls;
        self.refusals += other.refusals;
        self.promises += other.promises;
        self.decisions += other.decisions;
        self.restarts += other.restarts;
        self.stale_alarms += other.stale_alarms;
        self.invalid_messages += other.invalid_messages;
        self.answers += other.answers;
    }

    fn is_sufficient(&self) -> bool {
        [
            self.calls,
            self.refusals,
            self.promises,
            self.decisions,
            self.restarts,
            self.stale_alarms,
            self.invalid_messages,
            self.answers,
        ]
        .iter()
        .all(|&count| count > 100)
    }
}

const MEMBERS: u64 = 4;
/// The number of founding members. The others join only if a request adds them.
const FOUNDERS: u64 = 3;

struct World<P: Subject> {
    seed: u64,
    random: Random,
    now: Instant,
    nodes: Vec<Node<P>>,
    in_flight: Vec<(NodeId, NodeId, P::Message)>,
    decided: BTreeMap<u64, String>,
    asked: u64,
    coverage: Coverage,
}

struct Node<P: Subject> {
    id: NodeId,
    machine: P,
    starts: u64,
    /// All records that have survived crashes so far. The first `durable` of them are synced.
    journal: Vec<(P::Record, Kind)>,
    durable: usize,
    /// Promises that are not sent yet, each with the number of records that must be durable first.
    waiting: VecDeque<(usize, NodeId, P::Message)>,
    /// The promises made so far, each with two record counts: how many it waited for, and how many there were
    /// at the end of that call.
    given: Vec<(usize, usize, P::Promised)>,
    alarms: BTreeMap<P::Timer, Instant>,
    pending: BTreeSet<RequestId>,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Appended,
    Checkpoint,
}

/// Returns the part of a write-ahead log that `start` gets: the records from the last checkpoint on.
fn records_of<R: Clone>(journal: &[(R, Kind)]) -> Vec<R> {
    let start = journal.iter().rposition(|(_, kind)| *kind == Kind::Checkpoint).unwrap_or(0);
    journal[start..].iter().map(|(record, _)| record.clone()).collect()
}

enum Input<P: Protocol> {
    Receive(NodeId, P::Message),
    Expire(P::Timer),
    Request(RequestId, P::Request),
    Link(NodeId, PeerLink),
    Flush,
}

impl<P: Protocol> Input<P> {
    fn give(&self, machine: &mut P, now: Instant, out: &mut Outbox<P>) {
        match self {
            Self::Receive(from, message) => machine.receive(now, *from, message.clone(), out),
            Self::Expire(timer) => machine.expire(now, *timer, out),
            Self::Request(id, request) => machine.request(now, *id, request.clone(), out),
            Self::Link(peer, link) => machine.link(now, *peer, *link, out),
            Self::Flush => machine.flush(now, out),
        }
    }
}

impl<P: Subject> World<P> {
    fn new(seed: u64) -> Self {
        let ids: Vec<NodeId> = (1..=MEMBERS).map(NodeId).collect();
        let nodes = ids
            .iter()
            .map(|&id| Node {
                id,
                machine: P::fresh(id, seed),
                starts: 0,
                journal: Vec::new(),
                durable: 0,
                waiting: VecDeque::new(),
                given: Vec::new(),
                alarms: BTreeMap::new(),
                pending: BTreeSet::new(),
            })
            .collect();
        let mut world = Self {
            seed,
            random: Random::new(seed),
            now: Instant::ZERO,
            nodes,
            in_flight: Vec::new(),
            decided: BTreeMap::new(),
            asked: 0,
            coverage: Coverage::default(),
        };
        for at in 0..world.nodes.len() {
            world.start(at);
            if at < FOUNDERS as usize
                && let Some(request) = P::bootstrap_request(&ids[..FOUNDERS as usize])
            {
                world.ask(at, request);
            }
        }
        world
    }

    fn step(&mut self) {
        let at = self.random.below(MEMBERS) as usize;
        match self.random.below(100) {
            0..66 => self.deliver(),
            66..70 => self.fire_next_timer(),
            70..77 => {
                let request = P::any_request(&mut self.random, self.now);
                self.ask(at, request);
            }
            77..78 => {
                let link = [PeerLink::Up, PeerLink::Down, PeerLink::Refused][self.random.below(3) as usize];
                let peer = NodeId(1 + self.random.below(MEMBERS));
                self.give(at, &Input::Link(peer, link));
            }
            78..95 => self.sync(at),
            95..96 => self.crash(at),
            96..98 => self.fire_unset_timers(at),
            _ => self.receive_invalid(at),
        }
    }

    /// Delivers a message, not always the oldest. Sometimes the message is kept and comes again, and
    /// sometimes it is lost.
    fn deliver(&mut self) {
        let Some(last) = (self.in_flight.len() as u64).checked_sub(1) else { return };
        // Usually the oldest message, or the members would make no progress.
        let at = if self.random.below(8) > 0 { 0 } else { self.random.below(last + 1) } as usize;
        let (from, to, message) = match self.random.below(20) {
            0 => self.in_flight[at].clone(),
            1 => return drop(self.in_flight.remove(at)),
            _ => self.in_flight.remove(at),
        };
        self.give(to.0 as usize - 1, &Input::Receive(from, message));
    }

    fn fire_next_timer(&mut self) {
        let due = self
            .nodes
            .iter()
            .enumerate()
            .flat_map(|(at, node)| node.alarms.iter().map(move |(timer, when)| (*when, at, *timer)));
        if let Some((when, at, timer)) = due.min() {
            // Timers may fire late, but not early.
            let late = Duration::from_micros(self.random.below(2_000));
            self.now = self.now.max(when) + late;
            self.nodes[at].alarms.remove(&timer);
            self.give(at, &Input::Expire(timer));
        }
    }

    fn ask(&mut self, at: usize, request: P::Request) {
        self.asked += 1;
        let id = RequestId(self.asked);
        self.nodes[at].pending.insert(id);
        // After a flush, the machine has nothing batched and knows the current time, so a refused request
        // must change nothing at all.
        self.give(at, &Input::Flush);
        let before = self.nodes[at].machine.clone();
        let out = self.call(at, &Input::Request(id, request));
        let refused = |effect: &Effect<P>| matches!(effect, Effect::Answer(asked, Err(error)) if *asked == id && !P::is_unknown(error));
        if out.as_slice().iter().any(refused) {
            assert_eq!(out.len(), 1, "law 2: a refused request has effects: {out:?}");
            assert!(
                self.nodes[at].machine == before,
                "law 2: a refused request changes the machine: {out:?}\nbefore: {before:?}\nafter:  {:?}",
                self.nodes[at].machine
            );
            self.coverage.refusals += 1;
        }
        self.act(at, out);
        self.give(at, &Input::Flush);
    }

    /// Checks law 6 on a copy of the machine.
    fn fire_unset_timers(&mut self, at: usize) {
        self.give(at, &Input::Flush);
        for timer in P::timers() {
            if self.nodes[at].alarms.contains_key(&timer) {
                continue;
            }
            let mut copy = self.nodes[at].machine.clone();
            let mut out = Outbox::new();
            copy.expire(self.now, timer, &mut out);
            assert!(out.is_empty(), "law 6: {timer:?} was not set, and does {out:?}");
            assert!(copy == self.nodes[at].machine, "law 6: {timer:?} was not set, and changes the machine");
            self.coverage.stale_alarms += 1;
        }
    }

    /// Checks law 7 on a copy of the machine, which must not panic. More inputs follow the message, because
    /// its effect may show only later.
    fn receive_invalid(&mut self, at: usize) {
        let mut copy = self.nodes[at].machine.clone();
        let mut out = Outbox::new();
        let mut now = self.now;
        for _ in 0..20 {
            let like = (self.random.below(2) > 0 && !self.in_flight.is_empty())
                .then(|| self.random.below(self.in_flight.len() as u64) as usize)
                .map(|at| &self.in_flight[at].2);
            let message = P::invalid_message(&mut self.random, like);
            let from = NodeId(if self.random.below(5) == 0 {
                self.random.word()
            } else {
                1 + self.random.below(MEMBERS)
            });
            copy.receive(now, from, message, &mut out);
            self.coverage.invalid_messages += 1;
            match self.random.below(6) {
                0 => now = now + Duration::from_millis(self.random.below(500)),
                1 => copy.request(now, RequestId(u64::MAX), P::any_request(&mut self.random, now), &mut out),
                2 => P::timers().into_iter().for_each(|timer| copy.expire(now, timer, &mut out)),
                3 => copy.link(now, from, PeerLink::Down, &mut out),
                _ => copy.flush(now, &mut out),
            }
            for effect in out.drain().collect::<Vec<_>>() {
                if let Effect::Notify(event) = effect
                    && let Some(request) = copy.reaction(&event)
                {
                    copy.request(now, RequestId(u64::MAX), request, &mut out);
                }
            }
        }
        copy.flush(now, &mut out);
    }

    fn start(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.starts += 1;
        node.machine = P::fresh(node.id, self.seed);
        let mut out = Outbox::new();
        let random = Random::new(node.id.0 << 32 | node.starts);
        node.machine.start(self.now, random, records_of(&node.journal), &mut out);
        self.act(at, out);
        self.give(at, &Input::Flush);
    }

    /// Crashes a member, and checks law 5. Some of the records that are not durable survive, and all promises
    /// that are not sent yet are lost.
    fn crash(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let unsynced = (node.journal.len() - node.durable) as u64;
        let kept = node.durable + self.random.below(unsynced + 1) as usize;
        let durable = node.durable;
        node.journal.truncate(kept);
        node.durable = kept;
        node.waiting.clear();
        node.alarms.clear();
        node.pending.clear();
        let mut given = std::mem::take(&mut node.given);
        given.retain(|(waited, all, _)| *waited <= durable && *all <= kept);
        self.start(at);
        if let Some((.., promised)) = given.pop() {
            let now = self.nodes[at].machine.promised();
            assert!(now >= promised, "law 5: {now:?} after a restart, {promised:?} had been promised");
            self.coverage.restarts += 1;
        }
    }

    /// Makes some more records durable, and sends the promises that waited for them.
    fn sync(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let unsynced = (node.journal.len() - node.durable) as u64;
        node.durable += self.random.below(unsynced + 1) as usize;
        // Usually all records become durable.
        if self.random.below(3) > 0 {
            node.durable = node.journal.len();
        }
        let (id, starts) = (node.id, node.starts);
        let ready = node.waiting.iter().take_while(|(records, ..)| *records <= node.durable).count();
        for (_, to, message) in node.waiting.drain(..ready).collect::<Vec<_>>() {
            if to != id {
                self.in_flight.push((id, to, message));
            } else if self.nodes[at].starts == starts {
                self.give(at, &Input::Receive(id, message));
            }
        }
    }

    fn give(&mut self, at: usize, input: &Input<P>) {
        let out = self.call(at, input);
        self.act(at, out);
        // Several inputs may form a batch before the next flush.
        if !matches!(input, Input::Flush) && self.random.below(3) > 0 {
            self.give(at, &Input::Flush);
        }
    }

    /// Gives a machine an input, and checks law 1: a copy of the machine must do the same.
    fn call(&mut self, at: usize, input: &Input<P>) -> Outbox<P> {
        self.coverage.calls += 1;
        let machine = &mut self.nodes[at].machine;
        let mut copy = machine.clone();
        let (mut out, mut again) = (Outbox::new(), Outbox::new());
        input.give(machine, self.now, &mut out);
        input.give(&mut copy, self.now, &mut again);
        assert_eq!(out.as_slice(), again.as_slice(), "law 1: the same input, another outbox");
        assert!(copy == *machine, "law 1: the same input, another machine");
        out
    }

    fn act(&mut self, at: usize, mut out: Outbox<P>) {
        let mut waited = None;
        let mut reactions = Vec::new();
        for effect in out.drain() {
            let node = &mut self.nodes[at];
            match effect {
                Effect::Send(to, message) => {
                    assert_ne!(to, node.id, "only a promise goes to oneself");
                    assert!(!P::needs_sync(&message), "law 3: {message:?} does not wait for the disk");
                    self.in_flight.push((node.id, to, message));
                }
                Effect::Persist(record) => node.journal.push((record, Kind::Appended)),
                Effect::Checkpoint(record) => node.journal.push((record, Kind::Checkpoint)),
                Effect::SendAfterSync(to, message) => {
                    // Law 3.
                    if let Err(reason) = P::check_promise(&records_of(&node.journal), to, &message) {
                        panic!("law 3: {message:?} to {to}: {reason}");
                    }
                    self.coverage.promises += 1;
                    waited = Some(node.journal.len());
                    node.waiting.push_back((node.journal.len(), to, message));
                }
                Effect::Set(timer, when) => drop(node.alarms.insert(timer, when)),
                Effect::Cancel(timer) => drop(node.alarms.remove(&timer)),
                Effect::Answer(id, _) => {
                    self.coverage.answers += 1;
                    assert!(node.pending.remove(&id), "{id:?} was not asked, or is answered twice");
                }
                Effect::Notify(event) => {
                    reactions.extend(node.machine.reaction(&event));
                    for (slot, what) in P::decided(&event) {
                        self.coverage.decisions += 1;
                        let known = self.decided.entry(slot).or_insert_with(|| what.clone());
                        assert_eq!(*known, what, "law 4: two decisions at {slot}");
                    }
                }
            }
        }
        if let Some(waited) = waited {
            let node = &mut self.nodes[at];
            let promised = node.machine.promised();
            node.given.push((waited, node.journal.len(), promised));
        }
        for request in reactions {
            self.ask(at, request);
        }
        // Limit the messages in flight, so that members can keep up.
        let excess = self.in_flight.len().saturating_sub(200);
        self.in_flight.drain(..excess);
    }
}
