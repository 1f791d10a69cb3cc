//! The application that a replica drives. It adds snapshots and exactly-once commands to a user's state machine.

use bytes::Bytes;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::codec::LogCommand;
use super::{
    EntryOutcome, Replica, ReplicaEvent, ReplicaRequest, RequestToken, SessionLimits, SessionTable,
    SnapshotStore,
};
use crate::base::id::NodeId;
use crate::base::protocol::Application;
use crate::base::wire::{Decode, Encode, Malformed, WireReader};
use crate::raft::{Entries, Index, Position, RaftEvent, RaftRequest, RunPayload, Snapshot, SnapshotId};
use crate::state::{
    ClockLeap, Deferrable, HistoryExcess, LeaseChange, LeaseId, Milliseconds, Revision, SNAPSHOT_LAYOUT,
};

/// A deterministic state machine to replicate. An implementation reads no clock, draws no random numbers and
/// depends on no hash order, so that all members that have applied the same commands have the same state.
///
/// Only the first four methods are required. The others support blocking commands, leases, deadlines, and the
/// compaction of history.
pub trait StateMachine {
    /// Applies the command of the entry at `index`. The effect must be the same on every member, even for malformed
    /// bytes. If a later entry produces the result, [`StateMachine::take_woken`] returns it with `index`.
    fn apply(&mut self, index: Index, command: &Bytes) -> Deferrable;

    /// Answers a query from the current state, without changing it. If the answer comes later,
    /// [`StateMachine::take_watched`] returns it with `token`.
    fn query(&mut self, token: RequestToken, query: &Bytes) -> Deferrable;

    /// Returns the whole state as bytes.
    fn snapshot(&self) -> Vec<u8>;

    /// Replaces the state with the one encoded in `bytes`. If `bytes` is malformed, keeps the current state.
    /// Copy any data that the state retains, because a slice would keep the whole snapshot in memory.
    fn restore(&mut self, bytes: &Bytes) -> Result<(), Malformed>;

    /// Returns a number that identifies the user who sent a command; 0 if the command names no user. A
    /// session serves one user only.
    fn sender(&self, _command: &[u8]) -> u64 {
        0
    }

    /// Ends a lease that has expired according to the leader's clock. Does nothing if the holder has attached
    /// a newer connection than `attachment`. Like `apply`, this is called when a log entry is applied.
    fn expire(&mut self, _lease: LeaseId, _attachment: u64) {}

    /// Drops the history before `revision`. The leader has decided that this history is old enough. Like
    /// `apply`, this is called when a log entry is applied.
    fn compact(&mut self, _revision: Revision) {}

    /// Switches to the given version of the command semantics, and returns whether this build supports it. Called
    /// when an upgrade entry is applied. That entry is proposed only after all members have reported support.
    fn upgrade(&mut self, _semantics: u16) -> bool {
        true
    }

    /// Returns which part of the history should be dropped to free space, if any.
    fn crowded(&self) -> Option<HistoryExcess> {
        None
    }

    /// Sets the maximum size of the state, in bytes. Like `apply`, this is called when a log entry is applied.
    fn set_quota(&mut self, _bytes: u64) {}

    /// Takes `identity` as that of the cluster, unless it has one. Like `apply`, this is called when a log entry is
    /// applied.
    fn identify(&mut self, _identity: u64) {}

    /// Learns the time of the members' wall clocks. Like `apply`, this is called when a log entry is applied.
    fn set_clock(&mut self, _now: Milliseconds) {}

    /// Learns how much time has elapsed, and that the members' wall clocks show at least `earliest`. Like `apply`, this
    /// is called when a log entry is applied.
    fn pass_time(&mut self, _elapsed: Milliseconds, _earliest: Milliseconds) {}

    /// Like [`StateMachine::set_clock`], if the wall clocks may have leaped ahead.
    fn leap(&mut self, _leap: ClockLeap) {}

    /// Returns whether [`StateMachine::sweep`] has work to do.
    fn has_overdue_keys(&self) -> bool {
        false
    }

    /// Deletes some of the keys that have expired. Like `apply`, this is called when a log entry is applied.
    fn sweep(&mut self) {}

    /// Returns the time at which [`StateMachine::set_clock`] would next change the state.
    fn next_deadline(&self) -> Option<Milliseconds> {
        None
    }

    /// Returns whether the answer to a query may change if the clock is set to `now`.
    fn reads_overdue_key(&self, _query: &Bytes, _now: Milliseconds) -> bool {
        false
    }

    /// Returns the version of the command semantics in use, or `None` if the machine is not versioned.
    fn semantics(&self) -> Option<u16> {
        None
    }

    /// Drops a waiting query, because no caller waits for its answer any longer.
    fn forget(&mut self, _token: RequestToken) {}

    /// Returns whether the command at index `ticket` still waits for its result.
    fn is_waiting(&self, _ticket: Index) -> bool {
        false
    }

    /// Removes and returns the deferred command results that are now ready, each with its command's index.
    fn take_woken(&mut self) -> Vec<(Index, Bytes)> {
        Vec::new()
    }

    /// Removes and returns the deferred query answers that are now ready, each with its query's token.
    fn take_watched(&mut self) -> Vec<(RequestToken, Bytes)> {
        Vec::new()
    }

    /// Returns the lease changes since the last call, in order.
    fn take_lease_changes(&mut self) -> Vec<LeaseChange> {
        Vec::new()
    }

    /// Returns all leases.
    fn leases(&self) -> Vec<LeaseChange> {
        Vec::new()
    }

    /// Returns the latest revision of the history; `None` if there is no history to compact.
    fn revision(&self) -> Option<Revision> {
        None
    }
}

/// The application of a [`Replica`]: a state machine, together with its session table and its snapshots.
#[derive(Clone, Debug)]
pub struct Machine<S> {
    id: NodeId,
    state: S,
    sessions: SessionTable,
    applied: Position,
    snapshots: SnapshotStore,
    /// The latest revision that was reported to the replica.
    noted: Revision,
    /// The version of the command semantics that was last reported to the replica.
    announced_semantics: Option<u16>,
    /// The deadline that was last reported to the replica.
    announced_deadline: Option<Milliseconds>,
    /// Whether there were overdue keys, as last reported to the replica.
    announced_overdue_keys: bool,
    /// The history that should be dropped, as last reported to the replica.
    excess: HistoryExcess,
    damage: Option<&'static str>,
}

/// The number of new revisions after which the machine reports its revision to the replica. The replica
/// therefore tracks the age of the history only at this granularity.
const NOTED_EVERY: Revision = 64;

/// The token of the queries in the log. Those of other queries begin in the lower half of the range.
const LOGGED_QUERY: RequestToken = RequestToken::MAX;

/// The offset at which the checksummed bytes begin: after the version.
const SUMMED_FROM: usize = size_of::<u16>();

impl<S: StateMachine> Machine<S> {
    /// Creates the machine of member `id` at startup. `state` is empty, and `snapshots` holds the snapshots
    /// from before the restart.
    pub fn open(id: NodeId, state: S, limits: SessionLimits, snapshots: SnapshotStore) -> Self {
        Self {
            id,
            state,
            sessions: SessionTable::new(limits),
            applied: Position::default(),
            snapshots,
            noted: 0,
            announced_semantics: None,
            announced_deadline: None,
            announced_overdue_keys: false,
            excess: HistoryExcess::default(),
            damage: None,
        }
    }

    /// Simulates a crash: consumes the machine, and returns its snapshots, which survive.
    pub fn crash(self) -> SnapshotStore {
        self.snapshots
    }

    /// The user's state machine.
    pub const fn state(&self) -> &S {
        &self.state
    }

    /// Returns the user's state machine, so that the caller can take the output that it has buffered. The
    /// caller must not change the replicated state.
    pub const fn state_mut(&mut self) -> &mut S {
        &mut self.state
    }

    /// Consumes the machine, and returns the user's state machine.
    pub fn into_state(self) -> S {
        self.state
    }

    /// The session table.
    pub const fn sessions(&self) -> &SessionTable {
        &self.sessions
    }

    /// The position of the last applied entry.
    pub const fn applied(&self) -> Position {
        self.applied
    }

    /// The snapshots.
    pub const fn snapshots(&self) -> &SnapshotStore {
        &self.snapshots
    }

    /// The reason why the machine is damaged, if it is. A damaged machine applies and answers nothing, and
    /// the replica halts.
    pub const fn damage(&self) -> Option<&'static str> {
        self.damage
    }
}

impl<S: StateMachine> Application<Replica> for Machine<S> {
    fn hear(&mut self, event: ReplicaEvent) -> Vec<ReplicaRequest> {
        if self.damage.is_some() {
            return Vec::new();
        }
        match event {
            ReplicaEvent::Apply { entries, wanted } => self.apply(&entries, wanted),
            ReplicaEvent::Query { token, query } => match self.state.query(token, &query) {
                Deferrable::Now(result) => vec![ReplicaRequest::Queried { token, result }],
                Deferrable::Later => vec![ReplicaRequest::Held { token }],
            },
            ReplicaEvent::Screen { token, query, time } => {
                let is_overdue = self.state.reads_overdue_key(&query, time);
                vec![ReplicaRequest::Screened { token, query, is_overdue }]
            }
            ReplicaEvent::Forget(token) => {
                self.state.forget(token);
                Vec::new()
            }
            ReplicaEvent::Parked(tickets) => self.recall(tickets),
            ReplicaEvent::Raft(RaftEvent::Restore(snapshot)) => {
                // The member may have crashed before it could delete older snapshots.
                self.snapshots.discard_before(snapshot.id.last);
                self.load_snapshot(&snapshot)
            }
            ReplicaEvent::Raft(RaftEvent::Install(snapshot)) => {
                // Keep complete snapshots until Raft discards them, because the write-ahead log may still refer to one.
                self.snapshots.discard_parts_before(snapshot.id.last);
                self.load_snapshot(&snapshot)
            }
            ReplicaEvent::Raft(RaftEvent::MakeSnapshot) => self.make_snapshot(),
            ReplicaEvent::Raft(RaftEvent::Read { snapshot, offset, length, to }) => {
                let data = self.snapshots.read(snapshot, offset, length);
                vec![ReplicaRequest::Raft(RaftRequest::Chunk { snapshot, offset, to, data })]
            }
            ReplicaEvent::Raft(RaftEvent::Write { snapshot, offset, data }) => {
                let offset = self.snapshots.write(&snapshot, offset, &data);
                vec![ReplicaRequest::Raft(RaftRequest::Written { snapshot: snapshot.id, offset })]
            }
            ReplicaEvent::Raft(RaftEvent::Discard(snapshot)) => {
                self.snapshots.discard(snapshot);
                Vec::new()
            }
            ReplicaEvent::Raft(_) => Vec::new(),
        }
    }
}

impl<S: StateMachine> Machine<S> {
    fn apply(&mut self, entries: &Entries, wanted: bool) -> Vec<ReplicaRequest> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Vec::new() };
        // Skipping or repeating an entry would make this member's state differ from that of the others.
        if first != self.applied.index + 1 {
            return self.damaged("the next entries of the log do not follow the applied ones");
        }
        // Outcomes are collected only if a caller waits for one of them, which is rare on a follower.
        let mut outcomes = Vec::with_capacity(if wanted { entries.len() as usize } else { 0 });
        let mut woken = Vec::new();
        for run in entries.runs() {
            let RunPayload::Commands(commands) = &run.payload else {
                // The replica matches outcomes to entries by position, so every entry needs an outcome.
                outcomes.extend(wanted.then_some(EntryOutcome::Nothing));
                continue;
            };
            for (index, command) in (run.first..).zip(commands.shared()) {
                let outcome = self.apply_one(index, &command);
                self.store_woken_results(&mut woken);
                if wanted {
                    outcomes.push(outcome);
                }
            }
        }
        if let Some(why) = self.damage {
            return self.damaged(why);
        }
        self.applied = last;
        let mut requests = Vec::with_capacity(1);
        requests.extend(self.report_semantics());
        // Report lease changes before `Applied`, because the replica assumes that it knows the leases of all
        // applied entries.
        requests.extend(self.note(false));
        requests.extend(self.report_deadline());
        requests.push(ReplicaRequest::Applied { through: last.index, outcomes });
        // Report `Woken` after `Applied`. A command may start and finish waiting within one batch, and the
        // replica learns that the command is waiting only from `Applied`.
        if !woken.is_empty() {
            requests.push(ReplicaRequest::Woken(woken));
        }
        requests.extend(self.watched());
        requests.extend(self.crowded());
        requests
    }

    fn apply_one(&mut self, index: Index, entry: &Bytes) -> EntryOutcome {
        // Every member decodes the same bytes, so all of them skip a malformed entry and stay identical.
        let Some(command) = LogCommand::decode(entry) else { return EntryOutcome::Malformed };
        match command {
            // `slice_ref` shares the memory of the entry, so the command is not copied.
            LogCommand::Plain(command) => {
                return match self.state.apply(index, &entry.slice_ref(command)) {
                    Deferrable::Now(result) => EntryOutcome::Result { index, result },
                    Deferrable::Later => EntryOutcome::Waiting { ticket: index },
                };
            }
            LogCommand::Stamped(stamp, command) => {
                // Reject commands in another user's session. Session ids are guessable, and sessions store results.
                if !self.sessions.claim(stamp.session, self.state.sender(command)) {
                    return EntryOutcome::SessionExpired;
                }
                // The outcome may be known without applying the command, for example because it is a duplicate.
                if let Err(outcome) = self.sessions.admit(index, stamp) {
                    return outcome;
                }
                return self.sessions.keep(index, stamp, self.state.apply(index, &entry.slice_ref(command)));
            }
            LogCommand::Open => return self.sessions.open(index),
            LogCommand::Close(session) => return self.sessions.close(session),
            LogCommand::Expire { lease, attachment } => self.state.expire(lease, attachment),
            LogCommand::Compact(revision) => {
                self.state.compact(revision);
                // Forget the last compaction request, so that a new one is sent if the history is still too
                // large after this compaction.
                self.excess = HistoryExcess::default();
            }
            LogCommand::Upgrade { semantics } => {
                // Stop if this build does not support the new semantics version. Under the old version, this
                // member would get different results for later commands than the other members.
                if !self.state.upgrade(semantics) {
                    self.damage =
                        Some("the log was written by a later release than this build; start that release");
                }
            }
            LogCommand::Quota(bytes) => self.state.set_quota(bytes),
            LogCommand::Clock(now) => self.state.set_clock(now),
            LogCommand::Elapsed { elapsed, earliest } => self.state.pass_time(elapsed, earliest),
            LogCommand::Leap(leap) => self.state.leap(leap),
            LogCommand::Sweep => self.state.sweep(),
            LogCommand::Identify(identity) => self.state.identify(identity),
            LogCommand::Query(query) => return self.answer_logged(&entry.slice_ref(query)),
        }
        EntryOutcome::Nothing
    }

    /// Answers a query that has passed through the log. Such a query cannot wait for later changes.
    fn answer_logged(&mut self, query: &Bytes) -> EntryOutcome {
        match self.state.query(LOGGED_QUERY, query) {
            Deferrable::Now(result) => EntryOutcome::Queried(result),
            Deferrable::Later => {
                self.state.forget(LOGGED_QUERY);
                EntryOutcome::Malformed
            }
        }
    }

    /// Stores the deferred results that the last applied entry has produced. This runs after every entry, because the
    /// very next entry may be a duplicate of a waiting command, and must find that command's result.
    fn store_woken_results(&mut self, woken: &mut Vec<(Index, Option<Bytes>)>) {
        for (ticket, result) in self.state.take_woken() {
            self.sessions.store_result(ticket, &result);
            woken.push((ticket, Some(result)));
        }
    }

    /// Reports which of these commands are no longer waiting. Includes each result that a session still holds.
    fn recall(&self, tickets: Vec<Index>) -> Vec<ReplicaRequest> {
        let gone = tickets.into_iter().filter(|ticket| !self.state.is_waiting(*ticket));
        let woken: Vec<_> = gone.map(|ticket| (ticket, self.sessions.result_at(ticket))).collect();
        if woken.is_empty() { Vec::new() } else { vec![ReplicaRequest::Woken(woken)] }
    }

    fn watched(&mut self) -> impl Iterator<Item = ReplicaRequest> + use<S> {
        let watched = self.state.take_watched();
        watched.into_iter().map(|(token, result)| ReplicaRequest::Queried { token, result })
    }

    /// Reports changed leases and the latest revision to the replica, if there is anything new. If `anew` is
    /// true, reports all leases.
    fn note(&mut self, anew: bool) -> Option<ReplicaRequest> {
        // Drain the changes even when reporting all leases. Otherwise the next report would repeat them.
        let changes = self.state.take_lease_changes();
        let leases = if anew { self.state.leases() } else { changes };
        let revision = self.state.revision().unwrap_or(0);
        let due = revision >= self.noted + NOTED_EVERY;
        if leases.is_empty() && !due && !(anew && revision > 0) {
            return None;
        }
        self.noted = revision;
        Some(ReplicaRequest::Noted { anew, leases, revision })
    }

    /// Asks the replica to compact the history, but only in two cases. Either the compaction has become urgent, or
    /// the cutoff revision has advanced since the last request by at least half the number of revisions to keep.
    pub fn crowded(&mut self) -> Option<ReplicaRequest> {
        let latest = self.state.revision()?;
        let excess = self.state.crowded()?;
        let before = self.excess;
        let has_become_urgent = before.awaited.is_some() && excess.awaited.is_none();
        // Throttle these requests, because each one makes the leader propose an entry. Without throttling,
        // every write would cause a proposal once the history is full.
        let advance = excess.revision.saturating_sub(before.revision);
        if !has_become_urgent && advance < ((latest - excess.revision) / 2).max(1) {
            return None;
        }
        self.excess = excess;
        Some(ReplicaRequest::Crowded(excess))
    }

    /// Reports the version of the command semantics in use, if the replica does not know it yet.
    fn report_semantics(&mut self) -> Option<ReplicaRequest> {
        let semantics = self.state.semantics().filter(|now| Some(*now) != self.announced_semantics)?;
        self.announced_semantics = Some(semantics);
        Some(ReplicaRequest::WorksBy(semantics))
    }

    /// Reports when the next key expires and whether keys are overdue, if the replica does not know that yet.
    fn report_deadline(&mut self) -> impl Iterator<Item = ReplicaRequest> + use<S> {
        let deadline = self.state.next_deadline();
        let has_overdue_keys = self.state.has_overdue_keys();
        let deadline_before = std::mem::replace(&mut self.announced_deadline, deadline);
        let had_overdue_keys = std::mem::replace(&mut self.announced_overdue_keys, has_overdue_keys);
        let next = (deadline != deadline_before).then_some(ReplicaRequest::NextDeadline(deadline));
        let overdue = (has_overdue_keys != had_overdue_keys)
            .then_some(ReplicaRequest::HasOverdueKeys(has_overdue_keys));
        next.into_iter().chain(overdue)
    }

    fn make_snapshot(&mut self) -> Vec<ReplicaRequest> {
        let id = SnapshotId { last: self.applied, by: self.id };
        let bytes = self.to_snapshot();
        let length = bytes.len() as u64;
        self.snapshots.put(id, bytes.into());
        vec![ReplicaRequest::Raft(RaftRequest::Snapshotted { last: self.applied.index, length })]
    }

    /// Returns a snapshot as of the last applied entry. It holds the version, the sessions, the state and a
    /// checksum. The checksum prevents a damaged snapshot from being loaded.
    pub fn to_snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        SNAPSHOT_LAYOUT.max(self.state.semantics().unwrap_or(0)).encode(&mut bytes);
        self.sessions.encode(&mut bytes);
        bytes.extend_from_slice(&self.state.snapshot());
        xxh3_64(&bytes[SUMMED_FROM..]).encode(&mut bytes);
        bytes
    }

    fn load_snapshot(&mut self, snapshot: &Snapshot) -> Vec<ReplicaRequest> {
        let bytes = self.snapshots.finished(snapshot);
        self.install(snapshot, bytes)
    }

    /// Loads a snapshot from bytes that the caller supplies, for callers that do not keep snapshots in
    /// memory. `bytes` is `None` if the caller does not have the snapshot.
    pub fn install(&mut self, snapshot: &Snapshot, bytes: Option<Bytes>) -> Vec<ReplicaRequest> {
        let Some(bytes) = bytes else { return self.damaged("the snapshot is not there") };
        match self.restore(bytes) {
            Ok(()) => {}
            // The snapshot may be intact, so tell the operator to upgrade the software, not to repair the snapshot.
            Err(Malformed { what: Malformed::UNKNOWN_VERSION, .. }) => {
                return self.damaged(
                    "the snapshot is of a version that this build does not read; start a later build",
                );
            }
            Err(_) => return self.damaged("the snapshot is damaged"),
        }
        self.applied = snapshot.id.last;
        let mut requests: Vec<_> = self.report_semantics().into_iter().chain(self.note(true)).collect();
        requests.extend(self.report_deadline());
        requests.push(ReplicaRequest::Applied { through: self.applied.index, outcomes: Vec::new() });
        requests.extend(self.watched());
        requests
    }

    fn restore(&mut self, bytes: Bytes) -> Result<(), Malformed> {
        let mut input = WireReader::versioned(bytes)?;
        let length = input.remaining().checked_sub(size_of::<u64>());
        let body = input.take(length.ok_or_else(|| input.malformed("a checksum"))?)?;
        if input.u64()? != xxh3_64(&body) {
            return Err(input.malformed("what was summed before this"));
        }
        let mut input = WireReader::new(body, input.version());
        let sessions = SessionTable::decode(&mut input)?;
        let state = input.take(input.remaining())?;
        // The sessions are replaced last, so that a malformed snapshot changes nothing.
        self.state.restore(&state)?;
        self.sessions = sessions;
        Ok(())
    }

    fn damaged(&mut self, what: &'static str) -> Vec<ReplicaRequest> {
        self.damage = Some(what);
        vec![ReplicaRequest::Damaged(what)]
    }
}

/// A state machine whose snapshots are written in pieces, while it continues to apply entries.
pub trait SnapshotPieces: StateMachine {
    /// A view of the state that stays unchanged until it has been written.
    type Pinned;

    /// Returns the oldest format version that can represent the state.
    fn version_min(&self) -> u16;

    /// Pins the current state so that it can be written in format `version`.
    fn pin(&mut self, version: u16) -> Self::Pinned;

    /// Appends the next piece, of about `bytes` bytes. Returns whether there is more.
    fn write(&mut self, pinned: &mut Self::Pinned, bytes: usize, out: &mut Vec<u8>) -> bool;

    /// Returns whether the whole state was written.
    fn is_whole(pinned: &Self::Pinned) -> bool;

    /// Releases a pinned state.
    fn unpin(&mut self, pinned: Self::Pinned);
}

/// A snapshot that is written in pieces while the machine keeps applying entries. Meant for drivers with a
/// large store. [`MakeSnapshot`](crate::raft::RaftEvent::MakeSnapshot) writes a snapshot in one step instead.
/// Both kinds are restored in the same way.
pub struct SnapshotWriting<S: SnapshotPieces> {
    id: SnapshotId,
    version: u16,
    head: Vec<u8>,
    pinned: S::Pinned,
    sum: Xxh3,
}

impl<S: SnapshotPieces> SnapshotWriting<S> {
    /// The id of the snapshot.
    pub const fn id(&self) -> SnapshotId {
        self.id
    }

    /// Returns whether the whole snapshot was written. Writing ends early, with an incomplete snapshot, if an
    /// installed snapshot has replaced the state in the meantime.
    pub fn is_whole(&self) -> bool {
        S::is_whole(&self.pinned)
    }
}

impl<S: SnapshotPieces> Machine<S> {
    /// Pins the applied state for a snapshot in format `version`. If that version cannot express the state, uses the
    /// oldest version that can.
    pub fn begin_snapshot(&mut self, version: u16) -> SnapshotWriting<S> {
        let version = version.max(self.state.version_min());
        let id = SnapshotId { last: self.applied, by: self.id };
        // Encode the sessions now, because they must match the pinned state and later entries will change
        // them.
        let mut head = Vec::new();
        self.sessions.encode_in(version, &mut head);
        SnapshotWriting { id, version, head, pinned: self.state.pin(version), sum: Xxh3::new() }
    }

    /// Appends the next piece, of about `bytes` bytes. Returns whether there is more.
    pub fn write_snapshot(
        &mut self,
        writing: &mut SnapshotWriting<S>,
        bytes: usize,
        out: &mut Vec<u8>,
    ) -> bool {
        if writing.is_whole() {
            return false;
        }
        // `head` holds the encoded sessions until the first piece is written, and is empty afterwards. The first piece
        // begins with the version, which the checksum does not cover (as in `to_snapshot`).
        if !writing.head.is_empty() {
            writing.version.encode(out);
        }
        let start = out.len();
        out.append(&mut writing.head);
        let more = self.state.write(&mut writing.pinned, bytes, out);
        writing.sum.update(&out[start..]);
        if writing.is_whole() {
            writing.sum.digest().encode(out);
        }
        more
    }

    /// Releases the pinned state, whether or not it was written.
    pub fn end_snapshot(&mut self, writing: SnapshotWriting<S>) {
        self.state.unpin(writing.pinned);
    }
}
