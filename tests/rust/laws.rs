//! Checks that every protocol keeps the laws of `src/core/base/protocol.rs`.
//!
//! A few members of one protocol run under a seed: messages are lost, duplicated, late and out of order,
//! disks lag behind, and members crash at any moment. The laws are checked at every call. A failure names its
//! seed: `COTERIE_SEED=17 cargo test laws` runs only that seed.

mod raft;
mod replica;
mod small;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::{Effect, Outbox, PeerLink, Promises, Protocol};
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;

/// What the tests must know of a protocol to check the laws.
pub(crate) trait Subject: Protocol + Clone + Debug + PartialEq + Promises {
    /// Returns a member before its start.
    fn fresh(id: NodeId, seed: u64) -> Self;
    /// Returns the request that each of the first members gets once, at the beginning.
    fn beginning(members: &[NodeId]) -> Option<Self::Request>;
    /// Returns a random request of a user.
    fn any_request(random: &mut Random, now: Instant) -> Self::Request;
    /// Returns the application's request in response to an event, if there is one.
    fn reaction(&self, event: &Self::Event) -> Option<Self::Request>;
    /// Returns a message that no correct member would send now: a random one, or one `like` a real message
    /// with altered fields.
    fn nonsense(random: &mut Random, like: Option<&Self::Message>) -> Self::Message;
    /// Returns all timers of the protocol.
    fn timers() -> Vec<Self::Timer>;
    /// Returns whether the error leaves open what happened.
    fn is_unknown(error: &Self::Error) -> bool;
    /// Law 3: returns whether the message says something that a crash could undo. Such a message must be a
    /// promise.
    fn binds(message: &Self::Message) -> bool;
    /// Law 3: checks that the records contain what the promise says. Records before the last checkpoint do
    /// not count.
    fn backs(records: &[Self::Record], to: NodeId, promise: &Self::Message) -> Result<(), String>;
    /// Law 4: returns the decisions in an event, by slot. No two members may decide differently.
    fn decided(event: &Self::Event) -> Vec<(u64, String)>;
}

macro_rules! hold_to_the_laws {
    ($($name:ident: $protocol:ty, $seeds:expr, $steps:expr;)*) => {$(
        #[test]
        #[ignore = "slow"]
        fn $name() {
            hold::<$protocol>($seeds, $steps);
        }
    )*};
}

// A new protocol gets a line here, and an implementation of `Subject`.
hold_to_the_laws! {
    raft_keeps_the_laws: coterie_core::raft::Raft, 300, 2000;
    replica_keeps_the_laws: coterie_core::replica::Replica, 200, 2000;
    paxos_keeps_the_laws: coterie_core::textbook::paxos::Paxos, 500, 400;
    commit_keeps_the_laws: coterie_core::textbook::commit::Commit, 500, 400;
    election_keeps_the_laws: coterie_core::textbook::election::Election, 200, 1000;
    gossip_keeps_the_laws: coterie_core::textbook::gossip::Gossip, 200, 1000;
    ledger_keeps_the_laws: coterie_core::textbook::ledger::Ledger, 200, 1000;
    replication_keeps_the_laws: coterie_core::textbook::replication::Replication, 200, 1000;
}

fn hold<P: Subject>(seeds: u64, steps: usize) {
    let wanted: Option<u64> = std::env::var("COTERIE_SEED").ok().and_then(|seed| seed.parse().ok());
    let mut seen = Seen::default();
    for seed in wanted.map_or(0..seeds, |seed| seed..seed + 1) {
        let run = || {
            let mut world = World::<P>::new(seed);
            (0..steps).for_each(|_| world.step());
            world.seen
        };
        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(run) => seen.add(&run),
            Err(broken) => {
                eprintln!("to see it again: COTERIE_SEED={seed} cargo test laws");
                resume_unwind(broken)
            }
        }
    }
    println!("{seen:?}");
    // A law that is never exercised cannot fail.
    assert!(wanted.is_some() || seen.is_full(), "a law was hardly ever tried: {seen:?}");
}

/// Planted bugs that break a law which is checked at each call. Stale reads break no law, and the situation
/// of figure 3.7 is too rare here: conversations and worlds find those bugs.
#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn the_laws_see_planted_bugs() {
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
    let mut unseen = Vec::new();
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
            None => unseen.push(mutant),
        }
    }
    assert!(unseen.is_empty(), "no law sees {unseen:?}");
}

/// How often each law was checked.
#[derive(Debug, Default)]
struct Seen {
    calls: u64,
    refusals: u64,
    promises: u64,
    decisions: u64,
    restarts: u64,
    stale_alarms: u64,
    nonsense: u64,
    answers: u64,
}

impl Seen {
    fn add(&mut self, other: &Self) {
        self.calls += other.calls;
        self.refusals += other.refusals;
        self.promises += other.promises;
        self.decisions += other.decisions;
        self.restarts += other.restarts;
        self.stale_alarms += other.stale_alarms;
        self.nonsense += other.nonsense;
        self.answers += other.answers;
    }

    fn is_full(&self) -> bool {
        [
            self.calls,
            self.refusals,
            self.promises,
            self.decisions,
            self.restarts,
            self.stale_alarms,
            self.nonsense,
            self.answers,
        ]
        .iter()
        .all(|&count| count > 100)
    }
}

const MEMBERS: u64 = 4;
/// The number of members that begin together. The others join by request, if at all.
const FIRST: u64 = 3;

struct World<P: Subject> {
    seed: u64,
    random: Random,
    now: Instant,
    seats: Vec<Seat<P>>,
    letters: Vec<(NodeId, NodeId, P::Message)>,
    decided: BTreeMap<u64, String>,
    asked: u64,
    seen: Seen,
}

struct Seat<P: Subject> {
    id: NodeId,
    machine: P,
    lives: u64,
    /// All records that no crash has taken, of all lives; and how many of them are durable.
    journal: Vec<(P::Record, Kind)>,
    durable: usize,
    /// Promises that are not sent yet, each with the number of records that must be durable first.
    waiting: VecDeque<(usize, NodeId, P::Message)>,
    /// What was promised, with two numbers of records: those for which the promise waited, and all up to the
    /// end of that call.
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
        let seats = ids
            .iter()
            .map(|&id| Seat {
                id,
                machine: P::fresh(id, seed),
                lives: 0,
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
            seats,
            letters: Vec::new(),
            decided: BTreeMap::new(),
            asked: 0,
            seen: Seen::default(),
        };
        for at in 0..world.seats.len() {
            world.start(at);
            if at < FIRST as usize
                && let Some(request) = P::beginning(&ids[..FIRST as usize])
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
            66..70 => self.ring_next(),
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
            96..98 => self.ring_stale(at),
            _ => self.hear_nonsense(at),
        }
    }

    /// Delivers a message, not always the oldest. Sometimes the message is kept and comes again, and
    /// sometimes it is lost.
    fn deliver(&mut self) {
        let Some(last) = (self.letters.len() as u64).checked_sub(1) else { return };
        // Mostly the oldest message, or the members would make no progress.
        let at = if self.random.below(8) > 0 { 0 } else { self.random.below(last + 1) } as usize;
        let (from, to, message) = match self.random.below(20) {
            0 => self.letters[at].clone(),
            1 => return drop(self.letters.remove(at)),
            _ => self.letters.remove(at),
        };
        self.give(to.0 as usize - 1, &Input::Receive(from, message));
    }

    fn ring_next(&mut self) {
        let due = self
            .seats
            .iter()
            .enumerate()
            .flat_map(|(at, seat)| seat.alarms.iter().map(move |(timer, when)| (*when, at, *timer)));
        if let Some((when, at, timer)) = due.min() {
            // Alarms may ring late, but not early.
            let late = Duration::from_micros(self.random.below(2_000));
            self.now = self.now.max(when) + late;
            self.seats[at].alarms.remove(&timer);
            self.give(at, &Input::Expire(timer));
        }
    }

    fn ask(&mut self, at: usize, request: P::Request) {
        self.asked += 1;
        let id = RequestId(self.asked);
        self.seats[at].pending.insert(id);
        // After a flush, the machine has gathered nothing and knows the time. Then a refused request must
        // change nothing at all.
        self.give(at, &Input::Flush);
        let before = self.seats[at].machine.clone();
        let out = self.call(at, &Input::Request(id, request));
        let refused = |effect: &Effect<P>| matches!(effect, Effect::Answer(asked, Err(error)) if *asked == id && !P::is_unknown(error));
        if out.as_slice().iter().any(refused) {
            assert_eq!(out.len(), 1, "law 2: a refused request has effects: {out:?}");
            assert!(
                self.seats[at].machine == before,
                "law 2: a refused request changes the machine: {out:?}\nbefore: {before:?}\nafter:  {:?}",
                self.seats[at].machine
            );
            self.seen.refusals += 1;
        }
        self.act(at, out);
        self.give(at, &Input::Flush);
    }

    /// Checks law 6 on a copy of the machine.
    fn ring_stale(&mut self, at: usize) {
        self.give(at, &Input::Flush);
        for timer in P::timers() {
            if self.seats[at].alarms.contains_key(&timer) {
                continue;
            }
            let mut copy = self.seats[at].machine.clone();
            let mut out = Outbox::new();
            copy.expire(self.now, timer, &mut out);
            assert!(out.is_empty(), "law 6: {timer:?} was not set, and does {out:?}");
            assert!(copy == self.seats[at].machine, "law 6: {timer:?} was not set, and changes the machine");
            self.seen.stale_alarms += 1;
        }
    }

    /// Checks law 7 on a copy of the machine, which must not panic. More inputs follow the message, because
    /// its effect may show only later.
    fn hear_nonsense(&mut self, at: usize) {
        let mut copy = self.seats[at].machine.clone();
        let mut out = Outbox::new();
        let mut now = self.now;
        for _ in 0..20 {
            let like = (self.random.below(2) > 0 && !self.letters.is_empty())
                .then(|| self.random.below(self.letters.len() as u64) as usize)
                .map(|at| &self.letters[at].2);
            let message = P::nonsense(&mut self.random, like);
            let from = NodeId(if self.random.below(5) == 0 {
                self.random.word()
            } else {
                1 + self.random.below(MEMBERS)
            });
            copy.receive(now, from, message, &mut out);
            self.seen.nonsense += 1;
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
        let seat = &mut self.seats[at];
        seat.lives += 1;
        seat.machine = P::fresh(seat.id, self.seed);
        let mut out = Outbox::new();
        let random = Random::new(seat.id.0 << 32 | seat.lives);
        seat.machine.start(self.now, random, records_of(&seat.journal), &mut out);
        self.act(at, out);
        self.give(at, &Input::Flush);
    }

    /// Crashes a member, and checks law 5. Some of the records that are not durable survive, and all promises
    /// that are not sent yet are lost.
    fn crash(&mut self, at: usize) {
        let seat = &mut self.seats[at];
        let unsynced = (seat.journal.len() - seat.durable) as u64;
        let kept = seat.durable + self.random.below(unsynced + 1) as usize;
        let durable = seat.durable;
        seat.journal.truncate(kept);
        seat.durable = kept;
        seat.waiting.clear();
        seat.alarms.clear();
        seat.pending.clear();
        let mut given = std::mem::take(&mut seat.given);
        given.retain(|(waited, all, _)| *waited <= durable && *all <= kept);
        self.start(at);
        if let Some((.., promised)) = given.pop() {
            let now = self.seats[at].machine.promised();
            assert!(now >= promised, "law 5: {now:?} after a restart, {promised:?} had been promised");
            self.seen.restarts += 1;
        }
    }

    /// Makes some more records durable, and sends the promises that waited for them.
    fn sync(&mut self, at: usize) {
        let seat = &mut self.seats[at];
        let unsynced = (seat.journal.len() - seat.durable) as u64;
        seat.durable += self.random.below(unsynced + 1) as usize;
        // Mostly all of them.
        if self.random.below(3) > 0 {
            seat.durable = seat.journal.len();
        }
        let (id, lives) = (seat.id, seat.lives);
        let ready = seat.waiting.iter().take_while(|(records, ..)| *records <= seat.durable).count();
        for (_, to, message) in seat.waiting.drain(..ready).collect::<Vec<_>>() {
            if to != id {
                self.letters.push((id, to, message));
            } else if self.seats[at].lives == lives {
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
        self.seen.calls += 1;
        let machine = &mut self.seats[at].machine;
        let mut twin = machine.clone();
        let (mut out, mut again) = (Outbox::new(), Outbox::new());
        input.give(machine, self.now, &mut out);
        input.give(&mut twin, self.now, &mut again);
        assert_eq!(out.as_slice(), again.as_slice(), "law 1: the same input, another outbox");
        assert!(twin == *machine, "law 1: the same input, another machine");
        out
    }

    fn act(&mut self, at: usize, mut out: Outbox<P>) {
        let mut waited = None;
        let mut reactions = Vec::new();
        for effect in out.drain() {
            let seat = &mut self.seats[at];
            match effect {
                Effect::Send(to, message) => {
                    assert_ne!(to, seat.id, "only a promise goes to oneself");
                    assert!(!P::binds(&message), "law 3: {message:?} does not wait for the disk");
                    self.letters.push((seat.id, to, message));
                }
                Effect::Persist(record) => seat.journal.push((record, Kind::Appended)),
                Effect::Checkpoint(record) => seat.journal.push((record, Kind::Checkpoint)),
                Effect::SendAfterSync(to, message) => {
                    // Law 3.
                    if let Err(complaint) = P::backs(&records_of(&seat.journal), to, &message) {
                        panic!("law 3: {message:?} to {to}: {complaint}");
                    }
                    self.seen.promises += 1;
                    waited = Some(seat.journal.len());
                    seat.waiting.push_back((seat.journal.len(), to, message));
                }
                Effect::Set(timer, when) => drop(seat.alarms.insert(timer, when)),
                Effect::Cancel(timer) => drop(seat.alarms.remove(&timer)),
                Effect::Answer(id, _) => {
                    self.seen.answers += 1;
                    assert!(seat.pending.remove(&id), "{id:?} was not asked, or is answered twice");
                }
                Effect::Notify(event) => {
                    reactions.extend(seat.machine.reaction(&event));
                    for (slot, what) in P::decided(&event) {
                        self.seen.decisions += 1;
                        let known = self.decided.entry(slot).or_insert_with(|| what.clone());
                        assert_eq!(*known, what, "law 4: two decisions at {slot}");
                    }
                }
            }
        }
        if let Some(waited) = waited {
            let seat = &mut self.seats[at];
            let promised = seat.machine.promised();
            seat.given.push((waited, seat.journal.len(), promised));
        }
        for request in reactions {
            self.ask(at, request);
        }
        // Limit the messages under way, so that members can keep up.
        let excess = self.letters.len().saturating_sub(200);
        self.letters.drain(..excess);
    }
}
