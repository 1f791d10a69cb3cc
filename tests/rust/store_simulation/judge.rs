//! The checker of a store simulation.
//!
//! `ReplicatedChecker` applies the log to a reference store, which runs the same code as the members. This
//! checker also applies it to a simple model (`Plain`), which defines the meaning of each entry. From time to
//! time the two are compared in full. Locks, leases, watches and sessions are checked against the guarantees
//! that their clients were given.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, Encode, VERSION};
use coterie_core::raft::{Entries, Index, RaftRecord, Run};
use coterie_core::replica::{
    self, EntryOutcome, LogCommand as Entry, Machine, ReplicaError, ReplicaEvent, ReplicaRequest, SessionId,
};
use coterie_core::store::{
    self, CommandOutcome, LeaseId, LockKind, OperationOutcome, RangeQuery, ReadAt, Revision, Store,
    StoreAnswer, StoreCommand, StoreQuery, StoreRefusal, contender_key,
};
use coterie_core::verification::check::{ProgressChecker, Violation};
use coterie_core::verification::sim::standard::replicated::{
    AskedRequest, ReplicatedChecker, Replicates, heals,
};
use coterie_core::verification::sim::{Fault, FaultKind, ProcessView, SimulatedHost, WorldWatch};

use super::clients::NAMED;
use super::plain::{excludes, permits, read_contender};
use super::{Plain, Scenario, limits};

/// Checks each answer and each member's state against the log and the guarantees for clients.
#[derive(Clone, Debug)]
pub struct Judge {
    /// Checks the invariants of any replicated store.
    pub log: ReplicatedChecker,
    plain: Plain,
    /// The keys at each recent revision, which queries may still read.
    states: BTreeMap<Revision, BTreeMap<Bytes, store::KeyEntry>>,
    /// For each log index that granted a lease or attached a client to one: when it was applied.
    granted: BTreeMap<Index, Instant>,
    /// The greatest token of each lock so far. Holders that do not exclude each other may learn their tokens
    /// in any order.
    tokens: BTreeMap<Bytes, Revision>,
    leases: BTreeMap<LeaseId, LeaseGuarantee>,
    sections: Vec<Section>,
    /// The last revision under version 1 of the semantics, or 0 while version 1 is in effect.
    upgraded: Revision,
    /// When the holder last requested a release, by lock name and lease. An empty name stands for all locks
    /// of the lease.
    let_go: BTreeMap<(Bytes, LeaseId), Instant>,
    /// The sessions that the log has closed. `known_closed` has those that a client knows to be closed.
    closed: BTreeSet<SessionId>,
    known_closed: BTreeSet<SessionId>,
    /// The requests sent in a session that its client already knew to be closed.
    late: BTreeSet<RequestId>,
    grace: Option<Duration>,
    /// For each attachment whose connections have all closed: when its holder stops relying on the lease.
    cut_off: BTreeMap<Index, Instant>,
    /// The members that have crashed, which also ends the lease holders in their processes.
    crashed: BTreeSet<NodeId>,
    /// Whether the network may falsely report a refused connection to a running member.
    has_false_refusals: bool,
    /// When the faults healed, if progress is required from then on.
    healed: Option<Instant>,
    counts: Counts,
}

/// The number of checks of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Answers to commands.
    pub answers: u64,
    /// Answers to queries that were compared with the log.
    pub reads: u64,
    /// Events delivered to watches.
    pub events: u64,
    /// Watches that were refused because the history no longer reached back far enough.
    pub compacted: u64,
    /// Critical sections under a lock.
    pub sections: u64,
    /// Critical sections for which the holder had to wait.
    pub waited: u64,
    /// Renewals that were confirmed.
    pub renewals: u64,
    /// Leases that ended because they were not renewed, or because their holders were gone.
    pub expired: u64,
    /// Transactions of more than one step that took effect.
    pub transactions: u64,
    /// Sessions that were closed.
    pub closed: u64,
    /// Entries that switch to later semantics of commands.
    pub upgrades: u64,
}

/// The guarantee that the holder of a lease was given.
#[derive(Clone, Copy, Debug)]
struct LeaseGuarantee {
    /// The lease lives at least until this time.
    until: Instant,
    /// When the last request that may extend the lease was sent.
    touched: Instant,
    /// Whether the lease ended after its holder had died or given it up.
    gone: bool,
}

/// A critical section under a lock. It begins when the holder learns that it has the lock, and ends when the
/// holder requests the release.
#[derive(Clone, Debug)]
struct Section {
    name: Bytes,
    lock_kind: LockKind,
    /// The key of the holder's entry in the lock's queue.
    key: Bytes,
    lease: LeaseId,
    token: Revision,
}

/// Returns the violation for a command of a closed session that took effect or returned a result.
fn closed_session_violation(session: SessionId, what: &dyn Debug) -> Violation {
    Violation::new("nothing of a closed session comes back", format!("{session} gave {what:?}"))
}

/// Returns the violation for a difference between the reference store and the model.
fn differs(detail: impl Into<String>) -> Violation {
    Violation::new("the store means what the log means", detail)
}

/// Returns a lower bound on the real length of a span measured by a leader's clock, which may run 1% fast.
fn lower_bound(span: Duration) -> Duration {
    span / 1_000 * 985
}

/// How many revisions are kept for checking reads of past revisions.
const STATES: usize = 3_000;

impl Judge {
    pub(super) fn new(scenario: &Scenario, bound: Duration) -> Self {
        let mut progress = ProgressChecker::new(bound);
        let (from, core) = heals(&scenario.world.faults);
        let (live, clients) = (scenario.is_live(), &scenario.clients);
        let from = from.filter(|_| live && clients.rate > 0.0 && clients.count > 0);
        if let Some(from) = from {
            // A member outside the healed quorum keeps its faults, and may lead. While it is so slow that
            // clients give up before their commands are committed, there is progress that no client sees.
            let is_too_slow = |fault: &&Fault| match fault.kind {
                FaultKind::SlowLink { by, .. } | FaultKind::SlowDisk { by, .. } => by * 2 >= clients.timeout,
                _ => false,
            };
            let slow = scenario.world.faults.faults.iter().filter(is_too_slow);
            let ends = slow.filter(|_| !core.is_empty()).map(|fault| fault.start + fault.length);
            let ends = ends.filter(|end| *end < Instant::NEVER);
            progress.expect_from(ends.fold(Instant::ZERO + from, Instant::max));
        }
        let answer = clients.timeout * 5 + Duration::from_secs(4);
        Self {
            log: ReplicatedChecker::new(limits(), progress, core, answer),
            plain: Plain::new(limits()),
            states: BTreeMap::from([(0, BTreeMap::new()), (1, BTreeMap::new())]),
            granted: BTreeMap::new(),
            tokens: BTreeMap::new(),
            leases: BTreeMap::new(),
            sections: Vec::new(),
            upgraded: 0,
            let_go: BTreeMap::new(),
            closed: BTreeSet::new(),
            known_closed: BTreeSet::new(),
            late: BTreeSet::new(),
            grace: scenario.replica.grace,
            cut_off: BTreeMap::new(),
            crashed: BTreeSet::new(),
            has_false_refusals: (scenario.world.faults.faults.iter())
                .any(|fault| matches!(fault.kind, FaultKind::FalseEvidence { refused: true, .. })),
            healed: from.map(|from| Instant::ZERO + from),
            counts: Counts::default(),
        }
    }

    /// Returns the number of checks of each kind.
    pub const fn counts(&self) -> Counts {
        self.counts
    }

    /// Checks, at the end of a simulation, that there was progress, that requests to healthy members were
    /// answered, and that no lease outlives its last renewal for long.
    pub fn finish(&self, now: Instant) -> Result<(), Violation> {
        self.log.finish(now)?;
        if self.log.store().contents() != self.plain.contents() {
            return Err(differs("at the end"));
        }
        let Some(healed) = self.healed else { return Ok(()) };
        for (lease, terms) in self.plain.leases() {
            let touched = self.leases.get(&lease).map_or(Instant::ZERO, |guarantee| guarantee.touched);
            let granted = self.granted.get(&terms.attachment).copied().unwrap_or_default();
            let touched = touched.max(granted);
            // A lease may last for its time to live, as long again after a leader change, and then until its
            // expiry is committed.
            if now - touched.max(healed) > terms.ttl * 2 + super::PROGRESS_BOUND {
                let detail = format!("{lease:x} lives at {now:?}, was touched at {touched:?}");
                return Err(Violation::new("leases end", detail));
            }
        }
        Ok(())
    }
}

/// Checks of the log.
impl Judge {
    /// Applies entries that a member has applied, except those that another member has applied before.
    fn advance(&mut self, at: Instant, entries: &Entries) -> Result<(), Violation> {
        self.log.fresh(entries).try_for_each(|run| self.take(at, run))
    }

    fn take(&mut self, at: Instant, run: Run) -> Result<(), Violation> {
        let index = run.first;
        if let Some((entry, outcome)) = self.log.apply(run)? {
            self.entry(at, index, &entry, outcome)?;
        }
        let revision = self.plain.revision();
        if !self.states.contains_key(&revision) {
            self.states.insert(revision, self.plain.state().clone());
            if self.states.len() > STATES {
                self.states.pop_first();
            }
        }
        // A full comparison copies both stores with their history, so it is made only now and then. Each
        // answer is compared anyway.
        if index.is_multiple_of(64) && self.log.store().contents() != self.plain.contents() {
            return Err(differs(format!("at {index}")));
        }
        Ok(())
    }

    fn entry(
        &mut self,
        at: Instant,
        index: Index,
        entry: &Bytes,
        outcome: EntryOutcome,
    ) -> Result<(), Violation> {
        let decoded = Entry::decode(entry);
        if let Some(Entry::Stamped(stamp, _)) = &decoded
            && self.closed.contains(&stamp.session)
        {
            return match outcome {
                EntryOutcome::SessionExpired => Ok(()),
                other => Err(closed_session_violation(stamp.session, &other)),
            };
        }
        match decoded {
            Some(Entry::Plain(command) | Entry::Stamped(_, command)) => {
                // The model has no sessions, so it gets only the commands that the reference store has not
                // recognized as retries.
                let fresh = matches!(outcome, EntryOutcome::Result { index: first, .. } | EntryOutcome::Waiting { ticket: first } if first == index);
                if !fresh {
                    return Ok(());
                }
                let foreign = |_| Violation::new("only what was asked", format!("a command at {index}"));
                let command =
                    StoreCommand::from_bytes(Bytes::copy_from_slice(command), VERSION).map_err(foreign)?;
                let expected = self.plain.operate(index, &command);
                let actual = match outcome {
                    EntryOutcome::Result { result, .. } => Some(result),
                    _ => None,
                };
                // A release that was never answered may take effect after the client has acquired the lock
                // again.
                self.end_released_sections(at, &command);
                self.agree(index, expected, actual.as_ref())?;
                self.record_effect(at, index, &command);
            }
            Some(Entry::Expire { lease, attachment }) => {
                let home = NodeId(self.plain.lease(lease).map_or(0, |terms| terms.home));
                if self.plain.expire(lease, attachment) {
                    self.counts.expired += 1;
                    self.ended(at, (lease, attachment), home)?;
                }
                self.check_woken()?;
            }
            Some(Entry::Compact(revision)) => {
                self.plain.operate(index, &StoreCommand::Compact { revision });
            }
            Some(Entry::Upgrade { semantics }) => {
                if self.plain.semantics() == 1 {
                    self.upgraded = self.plain.revision();
                }
                self.plain.upgrade(semantics);
                self.counts.upgrades += 1;
                let mut sections = std::mem::take(&mut self.sections);
                for section in &mut sections {
                    section.lock_kind = self.lock_kind_of(section);
                }
                self.sections = sections;
                self.check_woken()?;
            }
            Some(Entry::Close(session)) => {
                self.closed.insert(session);
            }
            Some(Entry::Quota(_)) => unreachable!("no simulated member reports a quota"),
            Some(
                Entry::Clock(_)
                | Entry::Elapsed { .. }
                | Entry::Leap(_)
                | Entry::Sweep
                | Entry::Identify(_)
                | Entry::Query(_),
            ) => {
                unreachable!("these members have no wall clock, unlike those in rust/time.rs")
            }
            Some(Entry::Open) | None => {}
        }
        Ok(())
    }

    /// Checks that the model and the reference store give the same answer.
    fn agree(
        &mut self,
        index: Index,
        expected: Option<StoreAnswer>,
        actual: Option<&Bytes>,
    ) -> Result<(), Violation> {
        let expected = expected.map(|answer| answer.to_bytes());
        if expected.as_ref() != actual {
            return Err(differs(format!("{index} gave {actual:?} instead of {expected:?}")));
        }
        self.check_woken()
    }

    /// Compares the results of commands that were waiting and have now completed.
    fn check_woken(&mut self) -> Result<(), Violation> {
        for (ticket, answer) in self.plain.take_woken() {
            if self.log.result(ticket) != Some(&answer.to_bytes()) {
                return Err(differs(format!("{ticket} was not given {answer:?}")));
            }
            self.grant(&answer.reply)?;
        }
        Ok(())
    }

    /// Records the details that later checks need about a command that took effect.
    fn record_effect(&mut self, at: Instant, index: Index, command: &StoreCommand) {
        if let StoreCommand::Transaction { success, failure, .. } = command
            && success.len().max(failure.len()) > 1
        {
            self.counts.transactions += 1;
        }
        let answer = self.log.result(index).cloned().map(|bytes| StoreAnswer::from_bytes(bytes, VERSION));
        if let Some(Ok(StoreAnswer { reply, .. })) = answer {
            if matches!(reply, CommandOutcome::Granted { .. } | CommandOutcome::Attached { .. }) {
                self.granted.insert(index, at);
            }
            // A repeated acquire returns its earlier token, which is not a violation.
            let _ = self.grant(&reply);
        }
    }

    /// Checks that the tokens of a lock grow in the order of the log.
    fn grant(&mut self, reply: &CommandOutcome) -> Result<(), Violation> {
        let CommandOutcome::Locked { key, token } = reply else { return Ok(()) };
        // Without its lease suffix, the key has the lock's name and, from version 2 on, the lock kind.
        let name = key.rsplitn(2, |byte| [b'/', 0].contains(byte)).nth(1).unwrap_or_default();
        let lock_kind = read_contender(key).map(|(lock_kind, ..)| lock_kind);
        if matches!(lock_kind, Some(LockKind::Reader | LockKind::Permit)) {
            return Ok(());
        }
        let latest = self.tokens.entry(Bytes::copy_from_slice(name)).or_default();
        if *token < *latest {
            let detail = format!("{key:?} holds by {token}, after {latest}");
            return Err(Violation::new("tokens grow", detail));
        }
        *latest = *token;
        Ok(())
    }

    /// Checks that a lease did not expire while its holder could rely on it.
    fn ended(
        &mut self,
        at: Instant,
        (lease, attachment): (LeaseId, Index),
        home: NodeId,
    ) -> Result<(), Violation> {
        let has_died = self.crashed.contains(&home) || home.0 != 0 && self.has_false_refusals;
        let has_given_up = self.cut_off.get(&attachment).is_some_and(|cut_off| *cut_off <= at);
        if self.grace.is_some() && (has_died || has_given_up) {
            self.touch(at, lease).gone = true;
            self.let_go(at, Bytes::new(), lease);
        }
        let Some(guarantee) = self.leases.get(&lease) else { return Ok(()) };
        if guarantee.gone || guarantee.until <= at {
            return Ok(());
        }
        let detail = format!(
            "{lease:x} ended at {at:?}; its holder was told that it lives until {:?}",
            guarantee.until
        );
        Err(Violation::new("no lease ends early", detail))
    }
}

/// Checks of requests and answers.
impl Judge {
    fn asked(&mut self, at: Instant, node: NodeId, id: RequestId, request: &ReplicaRequest) {
        self.log.asked(at, node, id, request);
        match request {
            ReplicaRequest::Command { session: Some(stamp), .. }
                if self.known_closed.contains(&stamp.session) =>
            {
                self.late.insert(id);
            }
            ReplicaRequest::Command { command, .. } => {
                if let Ok(command) = StoreCommand::from_bytes(command.clone(), VERSION) {
                    // From the moment at which a client sends a release, it no longer relies on the lock.
                    self.end_released_sections(at, &command);
                    if let StoreCommand::Attach { lease, .. } = command {
                        self.touch(at, lease);
                    }
                }
            }
            ReplicaRequest::Lease { lease, renew: true, .. } => {
                self.touch(at, *lease);
            }
            ReplicaRequest::Detached { lease, attachment } => self.disconnected(at, *lease, *attachment),
            _ => {}
        }
    }

    /// Records that the last connection of an attachment has closed. Its holder stops relying on the lease
    /// after three quarters of the grace period.
    fn disconnected(&mut self, at: Instant, lease: LeaseId, attachment: Index) {
        self.touch(at, lease);
        if let Some(grace) = self.grace {
            self.cut_off.entry(attachment).or_insert(at + grace / 4 * 3);
        }
    }

    /// Ends the critical sections that a command gives up. Any command could delete the keys of locks, but
    /// simulated clients delete them only with the commands below.
    fn end_released_sections(&mut self, at: Instant, command: &StoreCommand) {
        match command {
            StoreCommand::Release { name, lease } => self.let_go(at, name.clone(), *lease),
            StoreCommand::Revoke { lease } => self.let_go(at, Bytes::new(), *lease),
            _ => {}
        }
    }

    /// Ends the critical section of a lease under one lock or, if the name is empty, under all locks.
    fn let_go(&mut self, at: Instant, name: Bytes, lease: LeaseId) {
        self.sections.retain(|section| section.lease != lease || (!name.is_empty() && section.name != name));
        self.let_go.insert((name, lease), at);
    }

    fn touch(&mut self, at: Instant, lease: LeaseId) -> &mut LeaseGuarantee {
        let fresh = LeaseGuarantee { until: Instant::ZERO, touched: at, gone: false };
        let guarantee = self.leases.entry(lease).or_insert(fresh);
        guarantee.touched = at;
        guarantee
    }

    fn answered(
        &mut self,
        at: Instant,
        id: RequestId,
        answer: &Result<replica::MemberAnswer, ReplicaError>,
    ) -> Result<(), Violation> {
        let late = self.late.remove(&id);
        let Some(AskedRequest { at: asked, request, .. }) = self.log.answered(at, id, answer)? else {
            return Ok(());
        };
        match (&request, answer) {
            (ReplicaRequest::Command { session: Some(stamp), .. }, Ok(answer)) if late => {
                Err(closed_session_violation(stamp.session, answer))
            }
            (
                ReplicaRequest::Command { command, .. },
                Ok(replica::MemberAnswer::Result { index, result }),
            ) => {
                self.counts.answers += 1;
                let command = StoreCommand::from_bytes(command.clone(), VERSION);
                match (command, StoreAnswer::from_bytes(result.clone(), VERSION)) {
                    (Ok(command), Ok(answer)) => self.done(at, asked, *index, &command, &answer),
                    _ => Ok(()),
                }
            }
            (ReplicaRequest::Query { query, .. }, Ok(replica::MemberAnswer::Queried(result))) => {
                let query = StoreQuery::from_bytes(query.clone(), VERSION);
                match (query, StoreAnswer::from_bytes(result.clone(), VERSION)) {
                    (Ok(query), Ok(answer)) => self.read(&query, &answer),
                    _ => Ok(()),
                }
            }
            (
                ReplicaRequest::Lease { lease, renew: true, .. },
                Ok(replica::MemberAnswer::Lease { left, .. }),
            ) => {
                self.counts.renewals += 1;
                // Count from the request, not from the answer: the leader started its timer somewhere in
                // between.
                let until = asked + lower_bound(*left);
                let guarantee = self.touch(asked, *lease);
                guarantee.until = guarantee.until.max(until);
                Ok(())
            }
            (ReplicaRequest::Lease { lease, .. }, Err(ReplicaError::LeaseNotFound)) => {
                self.gone(at, asked, *lease)
            }
            (ReplicaRequest::CloseSession { session, .. }, Ok(_)) => {
                self.counts.closed += 1;
                self.known_closed.insert(*session);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Checks an answer that says that a lease does not exist. The answer is also valid if the lease was
    /// granted again, attached or renewed while the request was in flight.
    fn gone(&self, at: Instant, asked: Instant, lease: LeaseId) -> Result<(), Violation> {
        let Some(terms) = self.plain.lease(lease) else { return Ok(()) };
        let touched = self.leases.get(&lease).map_or(at, |guarantee| guarantee.touched);
        if touched >= asked || self.granted_since(terms.attachment) {
            return Ok(());
        }
        Err(Violation::new("a lease that is over is gone", format!("{lease:x} lives")))
    }

    /// Returns whether the entry at `index` is so recent that some members may not have applied it.
    fn granted_since(&self, index: Index) -> bool {
        self.log.digests().len() as u64 - index < 200
    }

    fn done(
        &mut self,
        at: Instant,
        asked: Instant,
        index: Index,
        command: &StoreCommand,
        answer: &StoreAnswer,
    ) -> Result<(), Violation> {
        match (command, &answer.reply) {
            (StoreCommand::Grant { ttl, .. }, CommandOutcome::Granted { lease, .. }) => {
                // A late answer to a repeated command may be about an earlier lease with the same id.
                if self.plain.lease(*lease).is_some_and(|terms| terms.attachment == index) {
                    // If the command was repeated, the time to live may have begun with an earlier attempt.
                    let asked = self.granted.get(&index).map_or(asked, |granted| asked.min(*granted));
                    let until = asked + lower_bound(*ttl);
                    let guarantee = LeaseGuarantee { until, touched: at, gone: false };
                    self.leases.insert(*lease, guarantee);
                    // Critical sections under an earlier lease with the same id are over.
                    self.sections.retain(|section| section.lease != *lease);
                }
                Ok(())
            }
            (StoreCommand::Attach { lease, .. }, CommandOutcome::Attached { .. }) => {
                if self.plain.lease(*lease).is_some_and(|terms| terms.attachment == index) {
                    self.touch(at, *lease);
                }
                Ok(())
            }
            (
                StoreCommand::Acquire { name, lease, .. } | StoreCommand::AcquireFor { name, lease, .. },
                CommandOutcome::Locked { key, token },
            ) => {
                let let_go = |name: Bytes| self.let_go.get(&(name, *lease)).is_some_and(|at| *at >= asked);
                // The client has requested a release since this acquire, so it does not rely on this answer.
                if let_go(name.clone()) || let_go(Bytes::new()) {
                    return Ok(());
                }
                let (name, key) = (name.clone(), key.clone());
                let section = Section { name, lock_kind: LockKind::Any, key, lease: *lease, token: *token };
                self.check_exclusion(at, index, Section { lock_kind: self.lock_kind_of(&section), ..section })
            }
            _ => Ok(()),
        }
    }

    /// Returns the lock kind of a section, according to the key of its queue entry. A lease that already has an
    /// entry keeps it, whatever lock kind it requests.
    fn lock_kind_of(&self, section: &Section) -> LockKind {
        if let Some((lock_kind, ..)) = read_contender(&section.key) {
            return lock_kind;
        }
        // The key is from version 1 of the semantics. The switch to version 2 turned queue entries with a
        // value into elections, which do not exclude locks.
        let key = contender_key(LockKind::Election, &section.name, section.lease);
        let contender = self.plain.state().get(&key);
        let is_election = contender.is_some_and(|contender| contender.create_revision == section.token);
        if is_election { LockKind::Election } else { LockKind::Any }
    }

    /// Checks mutual exclusion when a client learns that it holds a lock: each earlier holder that excludes
    /// it must have requested the release, or be unable to rely on its lease. A semaphore allows several
    /// holders.
    fn check_exclusion(&mut self, at: Instant, index: Index, section: Section) -> Result<(), Violation> {
        let existing = self.plain.state().get(&section.key);
        // A late answer to a repeated command may be about a queue entry that no longer exists.
        let Some(contender) = existing.filter(|entry| entry.create_revision == section.token) else {
            return Ok(());
        };
        let shares = section.lock_kind == LockKind::Permit;
        let mut room = if shares { permits(&contender.value).unwrap_or(0) } else { 1 };
        let first = self.plain.semantics() == 1;
        let excludes = |other: &Section| {
            other.name == section.name && (first || excludes(other.lock_kind, section.lock_kind))
        };
        for other in self.sections.iter().filter(|other| excludes(other)) {
            // The same grant was answered again.
            if other.token == section.token {
                return Ok(());
            }
            if other.lease == section.lease {
                continue;
            }
            let guarantee = self.leases.get(&other.lease);
            let may_rely = guarantee.is_some_and(|guarantee| !guarantee.gone && guarantee.until > at);
            // A holder whose lease may have ended does not count: it cannot rely on the lock, and only its
            // token protects the data.
            room -= u64::from(may_rely);
            if room == 0 || other.token > section.token && !shares {
                let detail = format!("{section:?} and {other:?}");
                return Err(Violation::new("mutual exclusion", detail));
            }
        }
        self.counts.sections += 1;
        // The answer names the index of the command, even if the command had to wait and took effect later.
        let at_once = self.log.digests().len() as u64 - index < 3;
        self.counts.waited += u64::from(!at_once);
        self.sections.retain(|other| !excludes(other) || shares && other.lease != section.lease);
        self.sections.push(section);
        Ok(())
    }

    /// Checks that a query saw the state at the revision that the answer names.
    fn read(&mut self, query: &StoreQuery, answer: &StoreAnswer) -> Result<(), Violation> {
        let seen = || Violation::new("reads are of what was", format!("{query:?} saw {answer:?}"));
        match (query, &answer.reply) {
            (StoreQuery::Watch(watch), reply) => return self.check_watch(watch, answer.revision, reply),
            (
                StoreQuery::Range(RangeQuery { past: ReadAt::At(revision), .. }),
                CommandOutcome::Refused(refusal),
            ) => {
                let sound = match refusal {
                    StoreRefusal::Compacted { revision: first } => {
                        revision < first && *first <= self.plain.compacted()
                    }
                    StoreRefusal::Future { revision: last } => revision > last,
                    _ => false,
                };
                if !sound {
                    return Err(seen());
                }
            }
            (StoreQuery::Holder(name), CommandOutcome::Done(OperationOutcome::Range { entries, .. })) => {
                let Some(state) = self.states.get(&answer.revision) else { return Ok(()) };
                // Before the switch to version 2, the holder was the oldest of all keys under the name.
                let oldest = || {
                    let prefix = [name, &b"/"[..]].concat();
                    let under = state.values().filter(|entry| entry.key.starts_with(&prefix));
                    under.min_by_key(|entry| entry.create_revision)
                };
                let was = answer.revision <= self.upgraded && oldest() == entries.first();
                if !was && self.plain.leader(name, state) != entries.first() {
                    return Err(seen());
                }
            }
            (StoreQuery::Status, CommandOutcome::Status(status)) => {
                // The digest must be that of some earlier state, usually a recent one.
                if !self.log.digests().iter().rev().any(|digest| *digest == status.digest) {
                    return Err(seen());
                }
            }
            (StoreQuery::Leases, CommandOutcome::Leases(leases)) => {
                let known = |lease: &LeaseId| *lease >= NAMED || self.granted.contains_key(lease);
                if !leases.is_sorted() || !leases.iter().all(known) {
                    return Err(seen());
                }
            }
            // `self.log` has already checked ranges.
            (StoreQuery::Range(_), CommandOutcome::Done(_))
            | (
                StoreQuery::Lease(_),
                CommandOutcome::Lease { .. } | CommandOutcome::Refused(StoreRefusal::LeaseNotFound),
            ) => {}
            _ => return Err(seen()),
        }
        self.counts.reads += 1;
        Ok(())
    }

    /// Checks that a watch received all events in order, each once, and never only part of a revision.
    fn check_watch(
        &mut self,
        watch: &store::WatchQuery,
        revision: Revision,
        reply: &CommandOutcome,
    ) -> Result<(), Violation> {
        match reply {
            CommandOutcome::Events { events, next } => {
                // A watch that begins with the next event does not name a revision.
                let first = events.first().map_or(*next, |event| event.entry.mod_revision);
                let from = if watch.from == 0 { first } else { watch.from };
                let mut received = events.iter();
                for event in &self.plain.events_of(watch, from, *next, |_| true) {
                    let Some(next) = received.next() else {
                        let detail = format!("{watch:?} was not told {event:?}");
                        return Err(Violation::new("watches miss nothing", detail));
                    };
                    let same = (next.kind, &next.entry) == (event.kind, &event.entry);
                    // A previous value may be missing, because it was not requested or is compacted. It must
                    // not be wrong.
                    let known = next.previous.is_none() || next.previous == event.previous;
                    if !same || !known {
                        let detail = format!("{watch:?} was told {next:?} instead of {event:?}");
                        return Err(Violation::new("watches miss nothing", detail));
                    }
                }
                if received.next().is_some() || *next > from.max(revision + 1) {
                    let detail = format!("{watch:?} was told {events:?} before {next}");
                    return Err(Violation::new("watches see what happened", detail));
                }
                self.counts.events += events.len() as u64;
                Ok(())
            }
            // A member of the first release refuses watches without `places`.
            CommandOutcome::Refused(StoreRefusal::Malformed) if !watch.places => Ok(()),
            CommandOutcome::Refused(StoreRefusal::Compacted { revision: first })
                if watch.from < *first && *first <= self.plain.compacted() =>
            {
                self.counts.compacted += 1;
                Ok(())
            }
            other => {
                let detail = format!("{watch:?} was answered {other:?}");
                Err(Violation::new("answers match their requests", detail))
            }
        }
    }
}

impl<P: Replicates, H: SimulatedHost<P> + AsRef<Machine<Store>>> WorldWatch<P, H> for Judge {
    fn recovered(&mut self, at: Instant, node: NodeId, records: &[RaftRecord]) -> Result<(), Violation> {
        WorldWatch::<P, H>::recovered(&mut self.log, at, node, records)
    }

    fn asked(&mut self, at: Instant, node: NodeId, id: RequestId, request: &ReplicaRequest) {
        self.asked(at, node, id, request);
    }

    fn handled(
        &mut self,
        seen: &ProcessView<'_, P, H>,
        effects: &[protocol::Effect<P>],
    ) -> Result<(), Violation> {
        self.log.handled(seen, effects)
    }

    fn effect(
        &mut self,
        seen: &ProcessView<'_, P, H>,
        effect: &protocol::Effect<P>,
    ) -> Result<(), Violation> {
        match effect {
            protocol::Effect::Notify(ReplicaEvent::Apply { entries, .. }) => {
                // `self.log.effect` would apply the entries itself, but `advance` needs the outcome of each.
                self.log.raft.effect(seen, effect)?;
                self.advance(seen.at, entries)
            }
            protocol::Effect::Answer(id, answer) => self.answered(seen.at, *id, answer),
            _ => self.log.effect(seen, effect),
        }
    }

    fn promised(
        &mut self,
        seen: &ProcessView<'_, P, H>,
        to: NodeId,
        message: &P::Message,
    ) -> Result<(), Violation> {
        self.log.promised(seen, to, message)
    }

    fn target(&self, whom: NodeId) -> Option<NodeId> {
        self.log.raft.target(whom)
    }

    fn crashed(&mut self, at: Instant, node: NodeId) {
        self.crashed.insert(node);
        WorldWatch::<P, H>::crashed(&mut self.log, at, node);
    }
}

#[cfg(test)]
mod tests;
