//! The checker for a replicated store. It checks Raft's invariants and the store's guarantees to clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::super::super::host::{ProcessView, SimulatedHost, WorldWatch};
use super::super::ByProcess;
use super::super::raft::RaftChecker;
use super::{LIMITS, Replicates};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Application, Effect};
use crate::base::random::mix;
use crate::base::time::Instant;
use crate::base::wire::{Decode, Encode, VERSION};
use crate::raft::{Entries, Index, RaftEvent, RaftRecord, RaftRequest, Run, RunPayload};
use crate::replica::{
    Consistency, EntryOutcome, LogCommand, Machine, MemberAnswer, Replica, ReplicaError, ReplicaEvent,
    ReplicaRequest, SessionId, SessionStamp, SnapshotStore,
};
use crate::store::{
    CommandOutcome, ReadAt, Revision, Store, StoreAnswer, StoreLimits, StoreQuery, StoreRefusal,
};
use crate::verification::check::{Checked, ProgressChecker, RequestChecker, Violation, ensure};

/// Applies the log to its own reference store, and compares each answer and each member's state with that store.
#[derive(Clone, Debug)]
pub struct ReplicatedChecker {
    /// Checks the properties that Raft guarantees.
    pub raft: RaftChecker,
    /// Checks the commands and reads of the clients.
    pub requests: RequestChecker,
    /// Checks that the cluster makes progress once the faults are healed.
    pub progress: ProgressChecker,
    reference: Machine<Store>,
    /// For each log index, the digest of the store after that entry was applied.
    digests: Vec<u64>,
    /// The known results of commands, keyed by log index.
    results: BTreeMap<Index, Bytes>,
    pending: BTreeMap<RequestId, AskedRequest>,
    /// The members that end up healthy and must answer within `answer_within`. Empty means all members.
    core: Vec<NodeId>,
    answer_within: Duration,
    /// For each running member, its applied index and its revision as of the last check.
    members: ByProcess<(Index, Revision)>,
    /// The digest of the session table at each log index where a snapshot was made.
    sessions: BTreeMap<Index, u64>,
    /// Sessions that were opened by a log entry, but whose ids no client has received yet.
    ungiven: BTreeSet<SessionId>,
    counts: JudgedCounts,
}

/// A request that has no answer yet.
#[derive(Clone, Debug)]
pub struct AskedRequest {
    /// The member that was asked.
    pub node: NodeId,
    /// When the request was made.
    pub at: Instant,
    /// The request.
    pub request: ReplicaRequest,
    /// For a query: the lowest revision that the answer may show.
    pub since: Revision,
}

/// The number of checks that were made, by kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JudgedCounts {
    /// Commands that were skipped because the session table refused them or recognized them as retries.
    pub repeated: u64,
    /// Stale reads.
    pub stale_reads: u64,
    /// Sessions that clients opened.
    pub sessions: u64,
    /// Answers that reported an expired session.
    pub expired: u64,
    /// Comparisons of a member's state with the reference store.
    pub states: u64,
}

impl ReplicatedChecker {
    /// Creates a checker for stores with the given `limits`. The members in `core` must answer each request
    /// within the duration `answer`. An empty `core` means all members.
    pub fn new(limits: StoreLimits, progress: ProgressChecker, core: Vec<NodeId>, answer: Duration) -> Self {
        let reference = Machine::open(NodeId(0), Store::new(limits), LIMITS, SnapshotStore::new());
        Self {
            raft: RaftChecker::default(),
            requests: RequestChecker::default(),
            progress,
            // Index 0 holds the digest of the empty store, so the vector's length is always the next index to apply.
            digests: vec![reference.state().digest()],
            reference,
            results: BTreeMap::new(),
            pending: BTreeMap::new(),
            core,
            answer_within: answer,
            members: ByProcess::default(),
            sessions: BTreeMap::new(),
            ungiven: BTreeSet::new(),
            counts: JudgedCounts::default(),
        }
    }

    /// Returns how many checks were made, not counting those of the request checker.
    pub const fn counts(&self) -> JudgedCounts {
        self.counts
    }

    /// Returns the reference store. It has applied every entry that any member has applied.
    pub const fn store(&self) -> &Store {
        self.reference.state()
    }

    /// Returns the digests of the store after each entry, from index 0 on.
    pub fn digests(&self) -> &[u64] {
        &self.digests
    }

    /// Returns the result of the command at `index`, if it is known.
    pub fn result(&self, index: Index) -> Option<&Bytes> {
        self.results.get(&index)
    }

    /// Checks at the end that the cluster made progress and that every request to a healthy member was answered.
    pub fn finish(&self, now: Instant) -> Checked {
        self.progress.check(now)?;
        let is_healthy = |node| self.core.is_empty() || self.core.contains(&node);
        self.pending.iter().try_for_each(|(id, AskedRequest { node, at, request, .. })| {
            let is_late = is_healthy(*node) && now - *at > self.answer_within;
            let detail = || format!("{id:?} has waited at {node:?} since {at:?}: {request:?}");
            ensure(!is_late, "requests are answered by their deadlines", detail)
        })
    }
}

/// Checks of the log and of each member's state.
impl ReplicatedChecker {
    /// Returns the entries that no member has applied yet. Each entry is returned in a `Run` of its own.
    pub fn fresh(&self, entries: &Entries) -> impl Iterator<Item = Run> + use<> {
        let next = self.digests.len() as Index;
        // Filter before cloning, so that each `Run` is cloned only for the first member that applies it.
        let runs: Vec<_> = entries.runs().iter().filter(|run| run.last() >= next).cloned().collect();
        runs.into_iter()
            .flat_map(move |run| (run.first.max(next)..=run.last()).map(move |index| run.slice(index, index)))
    }

    /// Applies the next entry to the reference store. If the entry holds a command, returns the entry and its outcome.
    pub fn apply(&mut self, run: Run) -> Checked<Option<(Bytes, EntryOutcome)>> {
        let index = run.first;
        let entry = match &run.payload {
            RunPayload::Commands(batch) => batch.shared().next(),
            RunPayload::Blank | RunPayload::Membership(_) => None,
        };
        // Apply one entry at a time, because a member's state may be compared with the digest at any index.
        let event = ReplicaEvent::Apply { entries: Entries::one(run), wanted: true };
        let mut outcome = EntryOutcome::Nothing;
        for request in Application::<Replica>::hear(&mut self.reference, event) {
            match request {
                ReplicaRequest::Applied { mut outcomes, .. } => outcome = outcomes.pop().unwrap_or(outcome),
                // This entry completes earlier commands that were waiting, for example for a lock. Store each
                // result under the log index of the command that was waiting.
                ReplicaRequest::Woken(woken) => {
                    let woken = woken.into_iter().filter_map(|(ticket, result)| Some((ticket, result?)));
                    self.results.extend(woken);
                }
                _ => {}
            }
        }
        self.digests.push(self.reference.state().digest());
        let Some(entry) = entry else { return Ok(None) };
        let command = match LogCommand::decode(&entry) {
            Some(LogCommand::Plain(command)) => Some((None, command)),
            Some(LogCommand::Stamped(stamp, command)) => Some((Some(stamp), command)),
            Some(LogCommand::Open) => {
                self.ungiven.insert(index);
                None
            }
            // Nothing to track for entries that the leader creates itself, or for those that close sessions.
            Some(_) => None,
            None => {
                let detail = format!("no client has requested the entry at index {index}");
                return Err(Violation::new("only requested commands are applied", detail));
            }
        };
        if let Some((stamp, command)) = command {
            // For a retry, the outcome holds the result and the index of the original entry. So this entry
            // has taken effect only if the outcome's index equals `index`.
            match &outcome {
                EntryOutcome::Result { index: first, result } if *first == index => {
                    self.results.insert(index, result.clone());
                    self.requests.applied(name_of(stamp, command), index)?;
                }
                EntryOutcome::Waiting { ticket } if *ticket == index => {
                    self.requests.applied(name_of(stamp, command), index)?;
                }
                _ => self.counts.repeated += 1,
            }
        }
        Ok(Some((entry, outcome)))
    }

    /// Checks that a member's state equals the state that the log produces at the same index.
    fn state_agrees(&mut self, node: NodeId, host: &Machine<Store>) -> Checked {
        let index = host.applied().index;
        let revision = host.state().revision();
        // Skip the comparison if the member has applied nothing since the last batch, which is the usual case.
        let Some(known) = self.members.get(node).filter(|known| known.0 != index) else { return Ok(()) };
        // An installed snapshot may replace a member's whole state, but never with an older one.
        let detail = || format!("{node:?} was at revision {}, and is at {revision}", known.1);
        ensure(known.1 <= revision, "revisions only grow", detail)?;
        self.members.insert(node, (index, revision));
        self.counts.states += 1;
        let agrees = self.digests.get(index as usize) == Some(&host.state().digest());
        let detail = || format!("the state of {node:?} at index {index} differs from what the log gives");
        ensure(agrees, "state-machine safety", detail)?;
        // Comparing session tables requires encoding them, so compare them only at indexes where a snapshot was made.
        if self.sessions.contains_key(&index) { self.sessions_agree(node, host) } else { Ok(()) }
    }

    /// Checks that all members have the same sessions at a log index where a snapshot is made.
    fn sessions_agree(&mut self, node: NodeId, host: &Machine<Store>) -> Checked {
        let index = host.applied().index;
        let digest = xxh3_64(&host.sessions().to_bytes());
        let detail = || format!("the sessions of {node:?} at index {index} differ from another member's");
        ensure(*self.sessions.entry(index).or_insert(digest) == digest, "state-machine safety", detail)
    }
}

/// Checks of client requests and their answers.
impl ReplicatedChecker {
    /// Records a request. A member that is down need not answer, so a command sent to it may have any outcome.
    pub fn asked(&mut self, at: Instant, node: NodeId, id: RequestId, request: &ReplicaRequest) {
        let there = self.members.get(node);
        let since = match request {
            ReplicaRequest::Command { session, command, .. } => {
                self.requests.asked(name_of(*session, command), session.is_some());
                0
            }
            // A stale read may miss what other clients have seen, but must include all that this member had applied.
            ReplicaRequest::Query { consistency: Consistency::Stale, .. } => there.map_or(0, |known| known.1),
            ReplicaRequest::Query { .. } => self.requests.seen(),
            ReplicaRequest::OpenSession { .. }
            | ReplicaRequest::CloseSession { .. }
            | ReplicaRequest::Lease { .. }
            | ReplicaRequest::Raft(RaftRequest::Change { .. } | RaftRequest::Transfer { .. }) => 0,
            _ => return,
        };
        // A member that is down never gets the request, and owes no answer.
        if there.is_some() {
            self.pending.insert(id, AskedRequest { node, at, request: request.clone(), since });
        }
    }

    /// Checks an answer, and returns the request to which it belongs.
    pub fn answered(
        &mut self,
        at: Instant,
        id: RequestId,
        answer: &Result<MemberAnswer, ReplicaError>,
    ) -> Checked<Option<AskedRequest>> {
        let Some(asked) = self.pending.remove(&id) else { return Ok(None) };
        match (&asked.request, answer) {
            (
                ReplicaRequest::Command { session, command, .. },
                Ok(MemberAnswer::Result { index, result }),
            ) => {
                self.progress.made(at)?;
                self.requests.acknowledged(name_of(*session, command), *index)?;
                let expected = self.results.get(index);
                ensure(expected == Some(result), "results match the log", || {
                    format!("{id:?} got {result:?} of index {index}, where the log gives {expected:?}")
                })?;
                self.requests.saw(read_answer(id, result)?.revision);
            }
            (ReplicaRequest::Command { session, command, .. }, Err(error))
                if *error != ReplicaError::Unknown =>
            {
                // Every error but `Unknown` promises that this request has no effect, now or later.
                self.requests.refused(name_of(*session, command))?;
                if *error == ReplicaError::SessionExpired {
                    self.counts.expired += 1;
                    self.is_closed(session.map_or(0, |stamp| stamp.session))?;
                }
            }
            (ReplicaRequest::Query { query, consistency, .. }, Ok(MemberAnswer::Queried(result))) => {
                let answer = read_answer(id, result)?;
                self.requests.read(asked.since, answer.revision)?;
                // Later reads must see what this read saw, unless this read was allowed to be stale.
                match consistency {
                    Consistency::Stale => self.counts.stale_reads += 1,
                    _ => self.requests.saw(answer.revision),
                }
                self.read(query, &answer)?;
            }
            (ReplicaRequest::OpenSession { .. }, Ok(MemberAnswer::Session(session))) => {
                self.counts.sessions += 1;
                ensure(self.ungiven.remove(session), "each session belongs to one client", || {
                    format!("{id:?} got {session}, which belongs to another client or was never opened")
                })?;
            }
            (ReplicaRequest::CloseSession { session, .. }, Ok(_)) => {
                self.progress.made(at)?;
                self.is_closed(*session)?;
            }
            (_, Ok(MemberAnswer::Result { .. } | MemberAnswer::Queried(_))) => {
                return Err(Violation::new("answers match their requests", format!("{id:?}: {answer:?}")));
            }
            _ => {}
        }
        Ok(Some(asked))
    }

    /// Checks that a range query returned the store's contents as of the revision in the answer.
    fn read(&self, query: &Bytes, answer: &StoreAnswer) -> Checked {
        let query = StoreQuery::from_bytes(query.clone(), VERSION);
        let (Ok(StoreQuery::Range(mut range)), CommandOutcome::Done(_)) = (query, &answer.reply) else {
            return Ok(());
        };
        // The reference store may be ahead by now, so it is queried at the answer's revision.
        if range.past == ReadAt::Now {
            range.past = ReadAt::At(answer.revision);
        }
        let expected = self.store().query(&StoreQuery::Range(range)).reply;
        // If the reference store has compacted that revision in the meantime, the answer cannot be compared.
        let is_compacted = matches!(expected, CommandOutcome::Refused(StoreRefusal::Compacted { .. }));
        let detail = || format!("a read saw {answer:?} instead of {expected:?}");
        ensure(expected == answer.reply || is_compacted, "reads return what was written", detail)
    }

    /// Checks that `session` is closed in the reference store. Called when a client is told that it is closed.
    fn is_closed(&self, session: SessionId) -> Checked {
        let detail = || format!("a client was told that {session} is closed, but it is open");
        ensure(!self.reference.sessions().is_open(session), "a closed session stays closed", detail)
    }
}

/// Returns the number that identifies a command in the request checker. A command that is retried within a
/// session keeps its number.
fn name_of(stamp: Option<SessionStamp>, command: &[u8]) -> u64 {
    xxh3_64_with_seed(command, stamp.map_or(0, |stamp| mix(stamp.session ^ stamp.sequence.rotate_left(32))))
}

fn read_answer(id: RequestId, result: &Bytes) -> Checked<StoreAnswer> {
    let malformed = |_| Violation::new("answers match their requests", format!("{id:?}: {result:?}"));
    StoreAnswer::from_bytes(result.clone(), VERSION).map_err(malformed)
}

impl<P: Replicates, H: SimulatedHost<P> + AsRef<Machine<Store>>> WorldWatch<P, H> for ReplicatedChecker {
    fn recovered(&mut self, at: Instant, node: NodeId, records: &[RaftRecord]) -> Checked {
        self.progress.begun(at);
        self.members.insert(node, (0, 0));
        self.raft.recovered(node, records)
    }

    fn asked(&mut self, at: Instant, node: NodeId, id: RequestId, request: &ReplicaRequest) {
        self.asked(at, node, id, request);
    }

    fn handled(&mut self, seen: &ProcessView<'_, P, H>, _effects: &[Effect<P>]) -> Checked {
        self.raft.handled(seen)?;
        self.state_agrees(seen.node, seen.host.as_ref())
    }

    fn effect(&mut self, seen: &ProcessView<'_, P, H>, effect: &Effect<P>) -> Checked {
        // Run the Raft checks first, because `fresh` relies on them. They ensure that all members apply the
        // same entries in the same order.
        self.raft.effect(seen, effect)?;
        match effect {
            Effect::Notify(ReplicaEvent::Apply { entries, .. }) => {
                self.fresh(entries).try_for_each(|run| self.apply(run).map(drop))
            }
            Effect::Notify(ReplicaEvent::Raft(RaftEvent::MakeSnapshot)) => {
                self.sessions_agree(seen.node, seen.host.as_ref())
            }
            Effect::Answer(id, answer) => self.answered(seen.at, *id, answer).map(drop),
            _ => Ok(()),
        }
    }

    fn promised(&mut self, seen: &ProcessView<'_, P, H>, to: NodeId, message: &P::Message) -> Checked {
        self.raft.promised(seen, to, message)
    }

    fn target(&self, whom: NodeId) -> Option<NodeId> {
        self.raft.target(whom)
    }

    fn crashed(&mut self, _at: Instant, node: NodeId) {
        self.members.remove(node);
        // The crashed member will never answer its pending requests.
        self.pending.retain(|_, asked| asked.node != node);
        self.raft.crashed(node);
    }
}
