//! The driver: passes inputs to the replica and performs the effects that the replica asks for, in order.

mod asks;
mod background;
mod callers;
mod closing;
mod formats;
mod forming;
mod indexes;
mod named_secrets;
mod outages;
mod quota;
mod reads;
mod report;
mod waiting_takes;
mod wall_clock;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError, mpsc};
use std::time::Duration;

use coterie_core::base::executor::{Executor, ExecutorTask};
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::Application;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::base::wal::{self, Wal};
use coterie_core::raft::{Membership, RaftEvent, RaftRecord, RaftRole, Snapshot, SnapshotId};
use coterie_core::replica::asks::{MemberResult, ReplicaError};
use coterie_core::replica::{
    Machine, Replica, ReplicaEvent, ReplicaMessage, ReplicaRequest, SnapshotWriting,
};
use coterie_core::store::{Caller, Store};
use crossbeam_channel::Sender;
use tokio::net::TcpListener;
use tokio::task::spawn_local;

use self::background::BackgroundJob;
use self::callers::{HeldRequests, HoldReason};
use self::closing::ClosingStage;
use self::outages::OutageWatch;
use self::quota::QuotaState;
use self::reads::ReadLanes;
use self::report::Observations;
use self::wall_clock::WallClockState;
use super::clients::ServedConnection;
use super::clock::{self, ThreadAlarm};
use super::directory::{DataDirectory, MemberIdentity};
use super::failure::REPLACE;
use super::inbox::{MemberInput, RequestSource};
use super::log::LogLevel;
use super::network::MemberNetwork;
use super::requests::{RequestKind, RequestTable, Subscription};
use super::shared::{MemberPart, MemberShared, Running};
use super::snapshots::{self, SnapshotJob};
use super::{Config, MemberFailure};
use crate::rpc::{Hello, Priority};
use crate::system::locked;

/// The state of a member's thread.
pub(super) struct Driver {
    pub(super) config: Config,
    pub(super) executor: Executor<Replica, Wal>,
    pub(super) shared: Arc<MemberShared>,
    pub(super) network: Rc<MemberNetwork>,
    pub(super) directory: DataDirectory,
    pub(super) identity: MemberIdentity,
    pub(super) syncs: mpsc::Sender<wal::SyncPlan>,
    pub(super) jobs: Sender<SnapshotJob>,
    pub(super) work: MemberWork,
}

/// The parts of the driver's state that start with their default values.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(super) struct MemberWork {
    /// When the current round began. A round handles one batch of inputs.
    now: Instant,
    requests: RequestTable,
    reads: ReadLanes,
    /// Pending requests whose watch or connection ended during this batch of inputs. The driver cancels them
    /// with a single `Abandon`, because each `Abandon` makes the replica search all its pending requests.
    abandoned: Vec<RequestId>,
    /// The messages to other members from this batch of inputs.
    messages: Vec<(NodeId, ReplicaMessage)>,
    /// The client connections on which this batch of inputs has queued replies.
    replied: Vec<Arc<ServedConnection>>,
    /// The snapshot that is being written, if any.
    writing: Option<SnapshotWriting<Store>>,
    /// The greatest size of the store since memory was last returned to the system, in bytes.
    largest: u64,
    /// For each member, a snapshot that it needs but cannot read because the snapshot's version is too new.
    too_new: BTreeMap<NodeId, SnapshotId>,
    /// The members of other clusters that have connected. Their messages are dropped.
    foreign: BTreeSet<NodeId>,
    /// Peers that mistake this member for an earlier one with the same name. Ignored once this member is in a cluster.
    mistaken: BTreeSet<NodeId>,
    /// Whether a peer of this cluster has completed a handshake since the start.
    has_met_peer: bool,
    /// Each peer's handshake message, keyed by the peer's name. Kept until the cluster is formed.
    met: BTreeMap<String, Hello>,
    membership: Arc<Membership>,
    failure: Option<MemberFailure>,
    closing: Option<ClosingStage>,
    /// Whether the member is closing because the disk is full.
    is_disk_full: bool,
    killed: bool,
    syncs: u64,
    /// The version of the store's semantics; 0 until the store has applied an entry.
    semantics: u16,
    /// The identity of callers in this process.
    own_caller: Caller,
    /// Requests that the member cannot handle yet, indexed by their [`HoldReason`].
    held: [HeldRequests; 3],
    background: BackgroundJob,
    /// Whether the member has caught up with a majority since its start. If certificates and roles are both
    /// in use, this flag is reset whenever the member has no leader.
    has_caught_up: bool,
    /// The pending read, if any, whose answer tells the member that it has caught up.
    roles_probe: Option<RequestId>,
    /// True only while the requests are retried that have waited for that read.
    are_roles_current: bool,
    /// Whether requests with a named secret wait for that read.
    holds_named_secrets: bool,
    outages: OutageWatch,
    wall_clock: WallClockState,
    observations: Observations,
    quota: QuotaState,
    /// The time at which to write the pending lines of the audit trail.
    audit_at: Option<Instant>,
    indexes: indexes::Indexes,
    waiting_takes: waiting_takes::WaitingTakes,
    /// The term and the leader that were last reported in a log message.
    leader: Option<(u64, NodeId)>,
}

/// The id of all requests that the driver makes itself. Their answers are dropped. [`RequestTable`] never
/// issues this id: the low 32 bits of its ids are a slot index, and the table never grows to 2^32 slots.
pub(super) const INTERNAL_REQUEST: u64 = u64::MAX;
/// The size by which the store must have shrunk before memory is returned to the system, in bytes.
const SHRUNK_MIN: u64 = 16 << 20;
/// The size of a snapshot piece, in bytes. The driver encodes one piece after each batch of inputs.
const PIECE_BYTES: usize = 256 << 10;
/// The greatest number of pieces that wait to be written to disk.
const PIECES_MAX: usize = 16;
/// How long lines of the audit trail are batched, so that the snapshot thread is not woken for each write.
const AUDIT_EVERY: Duration = Duration::from_millis(50);

impl Driver {
    /// Runs the member until it is closed, is killed or fails.
    pub(super) async fn run(
        mut self,
        listener: TcpListener,
        random: Random,
        records: Vec<RaftRecord>,
    ) -> Result<(), MemberFailure> {
        let listening = spawn_local(Rc::clone(&self.network).listen(listener));
        let running = Running::new(&self.shared);
        spawn_local(Rc::clone(&self.network).keep_reloading());
        let mut alarm = ThreadAlarm::new();
        let mut batch = Vec::new();
        self.begin(random, records);
        // Run this check before handling any input, so that no write has been acknowledged if it fails.
        if let Some(failure) = self.look_for_another_cluster().await {
            self.fail(failure);
        }
        self.campaign_if_sole_voter();
        while !self.has_ended() {
            alarm.wait(self.next_alarm(), &self.shared.inbox).await;
            self.shared.inbox.take(&mut batch);
            // Read the clock after taking the inputs, so that `now` is not earlier than any of them.
            self.work.now = clock::now();
            self.follow_wall_clock();
            self.notice_stall();
            batch.drain(..).for_each(|input| self.take(input));
            self.end_waits(self.work.now);
            self.notice_leader();
            // Handle timers after the inputs. If this thread was paused, the inputs may include the leader's heartbeat,
            // which makes an election unnecessary.
            self.executor.expire(self.work.now);
            self.probe_roles();
            self.advance_watches();
            self.run_effects();
            // Retry the held requests, because the member may now know the current access roles or semantics version.
            if self.release_for_roles()
                | self.release(HoldReason::Semantics)
                | self.release(HoldReason::Store)
            {
                self.run_effects();
            }
            if !self.work.background.has_store() {
                if self.work.audit_at.is_some_and(|at| at <= self.work.now) {
                    self.write_audit();
                }
                self.write_snapshot();
            }
            self.check_disk_space();
            self.go_on_closing();
            self.note_round();
            self.check_wall_clock();
            self.publish();
            // Let the network tasks send the queued messages before the next round. Do this after `publish`, because
            // some messages are safe to send only after other threads can see the new state of the leader's lease.
            clock::yield_to_ready_tasks().await;
            self.start_sync();
            self.tend_indexes();
        }
        drop(running);
        self.end();
        listening.abort();
        self.linger().await;
        self.work.failure.map_or(Ok(()), Err)
    }

    /// Returns the time at which the next round must run, even if no input arrives.
    fn next_alarm(&self) -> Instant {
        let MemberWork { reads, closing, held, audit_at, indexes, waiting_takes, .. } = &self.work;
        let closing = closing.as_ref().map(ClosingStage::next);
        let of_store = (!self.work.background.has_store()).then(|| {
            [*audit_at, indexes.check_at].into_iter().flatten().fold(reads.next_alarm(), Instant::min)
        });
        let optional = [
            closing,
            held[0].until,
            held[1].until,
            held[2].until,
            of_store,
            waiting_takes.until(),
            self.next_pause_check(),
        ];
        optional.into_iter().flatten().fold(self.executor.next_alarm(), Instant::min)
    }

    fn begin(&mut self, random: Random, records: Vec<RaftRecord>) {
        let now = clock::now();
        self.work.now = now;
        self.work.observations.started = now;
        self.work.own_caller = Caller { name: self.config.name.clone(), is_trusted: true };
        let address = self.network.address();
        let directory = self.directory.path.display();
        self.log(LogLevel::Info, format!("starts at {address}, with the data in {directory}"));
        self.network.identity.set(self.directory.read_cluster_identity());
        self.executor.start(now, random, records);
        self.follow_wall_clock();
        self.begin_quota(self.with_machine(|machine| machine.state().limits().quota));
        self.run_effects();
        self.begin_forming();
        self.publish();
        self.start_sync();
    }

    fn take(&mut self, input: MemberInput) {
        let now = self.work.now;
        if let MemberInput::Message(peer, _) | MemberInput::Heard(peer) = input {
            self.work.observations.heard.insert(peer, now);
        }
        match input {
            MemberInput::Message(from, _)
                if self.work.foreign.contains(&from) || self.is_taken_for_another(from) => {}
            // Drop forwarded requests from former members, because the caller's name in such a request is not verified.
            MemberInput::Message(from, ReplicaMessage::Forward { .. } | ReplicaMessage::Transfer { .. })
                if self.network.has_roles() && self.network.is_removed(from) => {}
            MemberInput::Message(_, ReplicaMessage::Raft(ref message))
                if self.replica().raft().is_contradicted_by(message) =>
            {
                let name = &self.config.name;
                let directory = crate::system::shell_word(&self.directory.path);
                let complaint = format!(
                    "{name:?} has committed writes that the leader lacks, as after `coterie accept-loss` on the others. \
                     Save them with `coterie backup {directory} FILE --accept-loss`. Then restore that file on all \
                     members, or {REPLACE}"
                );
                self.fail(MemberFailure::Refused { complaint });
            }
            MemberInput::Message(from, message) => {
                self.adopt_initial_quota(from);
                self.executor.receive(now, from, message);
            }
            MemberInput::InitialQuota(peer, bytes) => _ = self.work.quota.initial.insert(peer, bytes),
            MemberInput::Link(peer, link) => {
                self.executor.link(now, peer, link);
                self.show_members();
            }
            MemberInput::Heard(peer) => self.executor.heard(now, peer),
            MemberInput::PeerGrace(member, grace) => self.ask([ReplicaRequest::Grace { member, grace }]),
            MemberInput::Met(agreement) => self.handle_handshake(agreement),
            MemberInput::KnownMembers(peer, members) => self.learn(peer, members),
            MemberInput::Refused(refusal) => self.be_refused(refusal),
            MemberInput::Synced(outcome) => self.synced(outcome),
            MemberInput::Ask(asker, timeout, ask) => self.take_ask(asker, now + timeout, ask),
            MemberInput::Change(asker, change) => match change.and_then(|it| self.check_majority(it)) {
                Ok(change) => _ = self.request(asker, ReplicaRequest::Raft(change)),
                Err(why) => self.reply(asker, Err(ReplicaError::Refused(why.into()))),
            },
            MemberInput::Snapshots(Ok(request)) => self.ask([ReplicaRequest::Raft(request)]),
            MemberInput::Snapshots(Err(failure)) => self.fail(failure),
            MemberInput::JobEnded => self.end_background_job(),
            MemberInput::TooNew(snapshot, to) => self.warn_too_new(snapshot, to),
            MemberInput::Gone { connection, has_exited } => self.lose_client(connection, has_exited),
            MemberInput::Partition(peer) => self.network.cut(&peer),
            MemberInput::Heal => self.network.heal(),
            MemberInput::Close => self.begin_closing(),
            MemberInput::Kill => self.work.killed = true,
        }
    }

    /// Performs all effects that the replica asks for. The write-ahead log is synced at once, unless there
    /// are messages to send first.
    fn run_effects(&mut self) {
        if !self.work.abandoned.is_empty() {
            let ended = std::mem::take(&mut self.work.abandoned);
            self.ask([ReplicaRequest::Abandon(ended)]);
        }
        self.perform_all();
        let until = ReadLanes::end_of_slice(self.work.now);
        while self.work.failure.is_none() && self.serve_reads(until) {
            self.perform_all();
            if until <= clock::now() {
                break;
            }
        }
        if self.work.reads.has_work() && !self.work.background.has_store() {
            // Handle the remaining reads in the next round, even if no input arrives.
            self.shared.inbox.wake();
        }
        // Each send takes a system call, so the most urgent work goes first: replies to the waiting clients, then
        // messages to the other members (which still have to sync what they receive), and last this member's own sync.
        for connection in self.work.replied.drain(..) {
            connection.send_replies();
        }
        // If there are messages, `run` starts the sync instead, after it has yielded to the tasks that send them.
        if self.work.messages.is_empty() {
            self.start_sync();
        }
        for (to, message) in self.work.messages.drain(..) {
            let priority = if message.may_pass() { Priority::Urgent } else { Priority::Bulk };
            self.network.send(to, priority, &message);
        }
    }

    fn perform_all(&mut self) {
        // The time for the latency statistics. Consecutive answers share one reading of the clock.
        let mut answered_at = None;
        while self.work.failure.is_none() {
            match self.executor.next(self.work.now) {
                Ok(Some(ExecutorTask::Send(to, message))) => self.work.messages.push((to, message)),
                Ok(Some(ExecutorTask::Answer(RequestId(INTERNAL_REQUEST), _))) => {}
                Ok(Some(ExecutorTask::Answer(id, answer))) => {
                    self.answer(id, answer, *answered_at.get_or_insert_with(clock::now));
                }
                Ok(Some(ExecutorTask::Notify(event))) => {
                    self.notify(event);
                    answered_at = None;
                }
                Ok(None) => break,
                Err(error) => self.fail(MemberFailure::journal(&self.directory, &error)),
            }
        }
        self.queue_woken_watches();
    }

    /// Starts a sync of the write-ahead log, if it holds new records and no other sync is running.
    fn start_sync(&mut self) {
        if let Some(sync) = self.executor.journal.begin_sync() {
            // The write-ahead log's thread ends early only after it has reported its error, so this result
            // can be ignored.
            let _ = self.syncs.send(sync);
            self.work.observations.syncing = Some(clock::now());
        }
    }

    fn answer(&mut self, id: RequestId, answer: MemberResult, answered_at: Instant) {
        self.closing_hears(id);
        if self.work.roles_probe.take_if(|probe| *probe == id).is_some() && answer.is_ok() {
            self.work.has_caught_up = true;
            self.network.confirm_roles();
        }
        let Some((asker, kind, began)) = self.work.requests.take(id) else { return };
        if kind == RequestKind::Grant {
            self.count_lease(&asker, &answer);
        }
        self.work.observations.note_answer(kind, answered_at.since(began));
        self.reply(asker, answer);
    }

    /// Queues the member's own requests. The replica handles them after its current effects have been performed.
    fn ask(&mut self, requests: impl IntoIterator<Item = ReplicaRequest>) {
        for request in requests {
            if let ReplicaRequest::WorksBy(semantics) = request {
                // Require this semantics version from peers, because a peer of an earlier release would execute the
                // following commands differently.
                self.network.version_min.set(semantics);
                self.work.semantics = semantics;
            }
            self.executor.request_later(RequestId(INTERNAL_REQUEST), request);
        }
    }

    fn synced(&mut self, outcome: Result<(), wal::FileError>) {
        if let Err(error) = self.executor.journal.end_sync(outcome) {
            return self.fail(MemberFailure::journal(&self.directory, &error));
        }
        self.work.syncs += 1;
        self.work.observations.note_sync(self.work.now);
        // The messages that have waited for this sync are sent with the effects of this batch.
        self.executor.synced();
    }

    const fn replica(&self) -> &Replica {
        &self.executor.protocol
    }

    fn reply(&mut self, asker: RequestSource, reply: MemberResult) {
        let mut reply = self.report_denial(&asker, reply);
        if let Some(connection) = asker.connection() {
            reply = ServedConnection::fit(self.withhold_from_named_secret(connection, reply));
        }
        match asker {
            RequestSource::Local(respond) => respond(reply),
            RequestSource::Client(connection, id) => {
                if connection.reply(id, reply) {
                    // Add the connection only for its first reply, because a batch's replies are sent together.
                    self.work.replied.push(connection);
                }
            }
            // A watch receives a series of replies. It continues unless this reply ends it.
            RequestSource::Watcher(connection, number, mut subscription) => {
                let goes_on = subscription.hear(&reply);
                // Forget the id of the request that was just answered, so that an `Unwatch` does not try to
                // abandon it. `self.watch` below records the id of the watch's next request.
                locked(&connection.watches).remove(&number);
                // The replies of a watch must keep their order, so they all have the same priority regardless of size.
                if connection.tell(Priority::Bulk, number, reply) {
                    self.work.replied.push(Arc::clone(&connection));
                }
                if goes_on && !self.has_ended() {
                    self.watch(&connection, number, subscription);
                }
            }
            RequestSource::Nobody => {}
        }
    }

    /// Asks the store for the next events of a watch.
    fn watch(&mut self, connection: &Arc<ServedConnection>, number: u64, subscription: Box<Subscription>) {
        let request = subscription.request(&connection.caller);
        let id = self.work.requests.add(RequestSource::Watcher(Arc::clone(connection), number, subscription));
        locked(&connection.watches).insert(number, id);
        self.executor.request_later(id, request);
    }

    fn log(&self, level: LogLevel, text: String) {
        self.network.log.write(level, text);
    }

    /// Records why the member cannot go on. The driver performs no more effects after this.
    fn fail(&mut self, failure: MemberFailure) {
        self.log(LogLevel::Error, format!("stops: {failure}"));
        // The first failure is kept, because later ones may be its consequences.
        self.work.failure.get_or_insert(failure);
    }

    const fn has_ended(&self) -> bool {
        self.work.failure.is_some()
            || self.work.killed
            || matches!(self.work.closing, Some(ClosingStage::Over))
    }

    /// Answers all waiting requests when the member ends. The requests in progress are answered with
    /// [`ReplicaError::Unknown`], because they may have taken effect or may still do so.
    fn end(&mut self) {
        // Withdraw the leader's lease. Other threads can still reach the store after the member has ended,
        // and the lease would let them read it.
        self.shared.lease.publish(None, 0);
        self.work.background.join();
        if self.work.killed || self.work.failure.is_some() {
            self.network.reset();
        }
        for asker in self.work.requests.drain() {
            // A killed member answers no remote client. Local callers are answered, or they would wait forever.
            if matches!(asker, RequestSource::Local(_)) || !self.work.killed {
                self.reply(asker, Err(ReplicaError::Unknown));
            }
        }
        if !self.work.killed {
            self.write_audit();
        }
        self.end_waits(Instant::NEVER);
        // Held and queued requests never reached the replica, so they certainly had no effect.
        let held = std::mem::take(&mut self.work.held).into_iter().flat_map(|held| held.requests);
        let held = held.map(|(asker, _, ask)| MemberInput::Ask(asker, Duration::ZERO, ask));
        for input in held.chain(self.shared.inbox.close(self.work.failure.as_ref())) {
            if let MemberInput::Ask(asker, ..) | MemberInput::Change(asker, ..) = input {
                let why = self.work.failure.as_ref().map_or("closed".to_owned(), ToString::to_string);
                self.reply(asker, Err(ReplicaError::Stopped(why.into())));
            }
        }
        for connection in self.work.replied.drain(..) {
            connection.send_replies();
        }
        self.network.close();
    }
}

/// Methods that manage the store, its snapshots, and the state that other threads read.
impl Driver {
    fn notify(&mut self, event: ReplicaEvent) {
        let Some(event) = self.work.background.defer(event) else { return };
        let event = match event {
            ReplicaEvent::Raft(event) => event,
            ReplicaEvent::Apply { ref entries, .. }
                if self.with_machine(|it| it.state().is_slow_to_apply(entries)) =>
            {
                let complete = |driver: &mut Self, asked| driver.change_store(|_| asked);
                return self.in_background(|machine| machine.hear(event), complete);
            }
            ReplicaEvent::Query { token, query } => return self.take_query(token, query),
            event => return self.change_store(|machine| machine.hear(event)),
        };
        match event {
            RaftEvent::Restore(snapshot) => {
                // Keep the snapshot that the write-ahead log refers to. Any others are left from earlier runs.
                let tidied = snapshots::tidy(&self.directory.snapshots(), Some(snapshot.id));
                tidied.unwrap_or_else(|failure| self.fail(failure));
                self.install(&snapshot);
            }
            RaftEvent::Install(snapshot) => self.install(&snapshot),
            RaftEvent::MakeSnapshot => self.begin_snapshot(),
            RaftEvent::Read { snapshot, offset, length, to } => {
                // The receiver may run an earlier release, which cannot read later versions.
                let version = self.network.version_of_all([to]);
                self.send_snapshot_job(SnapshotJob::Read { id: snapshot, offset, length, to, version });
            }
            RaftEvent::Write { snapshot, offset, data } => {
                let id = snapshot.id;
                let length = snapshot.length;
                self.send_snapshot_job(SnapshotJob::Write { id, length, offset, data });
            }
            RaftEvent::Discard(snapshot) => self.send_snapshot_job(SnapshotJob::Discard(snapshot)),
            RaftEvent::Role { role, term, leader } => {
                if leader.is_none() {
                    self.doubt_membership();
                }
                self.log_election(role, term, leader);
            }
            RaftEvent::Membership(index, membership) => {
                self.network.set_members(&membership);
                self.work.membership = membership;
                let names: Vec<String> = self.work.membership.each().map(|id| self.name_of(id)).collect();
                let text = format!("the members are {}, since entry {index}", names.join(", "));
                self.log(LogLevel::Info, text);
                self.shared.update(|status| status.awaited.clear());
                self.write_identity();
                self.review_met_peers();
            }
            RaftEvent::Halted(why) => {
                let complaint = format!("cannot be used: {why}; {REPLACE}");
                self.fail(MemberFailure::unusable(&self.directory.path, complaint));
            }
            RaftEvent::Committed(_) => self.change_store(|machine| machine.hear(ReplicaEvent::Raft(event))),
        }
    }

    fn log_election(&mut self, role: RaftRole, term: u64, leader: Option<NodeId>) {
        let before = std::mem::replace(&mut self.work.leader, leader.map(|leader| (term, leader)));
        let text = match (leader, before) {
            (Some(_), _) if before == self.work.leader => return,
            (Some(_), _) if role == RaftRole::Leader => format!("was elected the leader of term {term}"),
            (Some(leader), _) => format!("follows the leader {} in term {term}", self.name_of(leader)),
            (None, _) if role == RaftRole::Candidate => format!("asks for votes in term {term}"),
            (None, Some((_, id))) if id == self.replica().id() => "is no longer the leader".to_owned(),
            (None, Some((_, leader))) => format!("no longer follows the leader {}", self.name_of(leader)),
            (None, None) => return,
        };
        self.log(LogLevel::Info, text);
    }

    /// Passes the new lines of the audit trail to the thread that writes them.
    fn write_audit(&mut self) {
        if self.work.audit_at.take().is_some() {
            let lines = self.with_machine(|machine| machine.state_mut().take_audit_lines());
            self.send_snapshot_job(SnapshotJob::Audit(lines));
        }
    }

    /// Changes the store and reacts to its new state: updates the roles and the quota, schedules audit lines, and
    /// frees memory.
    fn change_store(&mut self, change: impl FnOnce(&mut Machine<Store>) -> Vec<ReplicaRequest>) {
        let mut identity = 0;
        let (asked, bytes, quota, is_full, has_roles, has_lines) = self.with_machine(|machine| {
            self.bound_history(machine);
            let asked = change(machine);
            let store = machine.state();
            identity = store.identity();
            let quota = store.limits().quota;
            (asked, store.bytes(), quota, store.is_full(), store.has_roles(), store.has_audit_lines())
        });
        if identity != 0 && self.network.identity.replace(identity) != identity {
            // After a restart, the log is applied only once there is a leader, but clients ask before that.
            self.directory.write_cluster_identity(identity).unwrap_or_else(|failure| self.fail(failure));
        }
        self.ask(asked);
        self.network.set_roles(has_roles);
        self.follow_quota(quota);
        if is_full {
            self.warn_of_full_store(bytes);
        }
        if has_lines && self.work.audit_at.is_none() {
            self.work.audit_at = Some(clock::now() + AUDIT_EVERY);
        }
        // Memory is returned to the system once the store has shrunk by a quarter, after a deletion or a
        // compaction.
        self.work.largest = self.work.largest.max(bytes);
        if self.work.largest - bytes > SHRUNK_MIN.max(self.work.largest / 4) {
            self.work.largest = bytes;
            self.send_snapshot_job(SnapshotJob::TrimMemory);
        }
    }

    /// Returns a member's name. If the name is unknown, returns the id, formatted as in `coterie status`.
    fn name_of(&self, id: NodeId) -> String {
        self.network.find(id).map_or_else(|| format!("{:016x}", id.0), |known| known.name)
    }

    fn with_machine<R>(&self, work: impl FnOnce(&mut Machine<Store>) -> R) -> R {
        work(&mut self.shared.machine.write().unwrap_or_else(PoisonError::into_inner))
    }

    fn install(&mut self, snapshot: &Snapshot) {
        let bytes = match snapshots::load(&self.directory.snapshots(), snapshot) {
            Ok(bytes) => bytes,
            Err(failure) => return self.fail(failure),
        };
        // Pending audit lines are written before the snapshot replaces the store.
        self.write_audit();
        self.change_store(|machine| machine.install(snapshot, bytes));
        // Loading a snapshot skips some audit lines. Write the audit file immediately to record that gap.
        self.work.audit_at = self.config.audit.as_ref().map(|_| Instant::ZERO);
        self.log(LogLevel::Info, format!("has loaded a snapshot up to entry {}", snapshot.id.last.index));
    }

    fn send_snapshot_job(&self, job: SnapshotJob) {
        if matches!(job, SnapshotJob::Append { .. }) {
            self.shared.pieces.fetch_add(1, Relaxed);
        }
        // The snapshot thread ends early only after it has reported its error, so this result can be ignored.
        let _ = self.jobs.send(job);
    }

    /// Begins a snapshot. Any member may need it later, so it uses a format version that all members can read.
    fn begin_snapshot(&mut self) {
        // Skip this if a snapshot is in progress, because a second snapshot would wait behind the first and then
        // replace it immediately.
        if self.work.writing.is_none() && self.shared.pieces.load(Relaxed) == 0 {
            // Send the audit lines to the snapshot thread before the snapshot, so that they are durable when the
            // snapshot is complete. That matters because a restart does not reapply the entries that a snapshot covers.
            self.write_audit();
            let version = self.network.version_of_all(self.work.membership.each());
            self.work.writing = Some(self.with_machine(|machine| machine.begin_snapshot(version)));
        }
    }

    /// Warns that a member cannot read the version of a snapshot that it needs. This happens if the member
    /// was added after the snapshot was made, or was rolled back to an earlier build. The member must wait
    /// for a new snapshot, which the replica requests if entries were applied since the last one.
    fn warn_too_new(&mut self, snapshot: SnapshotId, to: NodeId) {
        // The replica may try again; warn once for each member and snapshot.
        if self.work.too_new.insert(to, snapshot) != Some(snapshot) {
            let peer = self.name_of(to);
            let text = format!(
                "a snapshot was not sent, because {peer} has an older version: upgrade it, or wait for a new \
                 snapshot after the next write"
            );
            self.log(LogLevel::Warning, text);
        }
    }

    /// Writes the next piece of a snapshot, between two batches of inputs.
    fn write_snapshot(&mut self) {
        // Pause while the disk is behind. Otherwise the whole state would queue up in memory.
        if self.shared.pieces.load(Relaxed) >= PIECES_MAX {
            return;
        }
        let Some(mut writing) = self.work.writing.take() else { return };
        // The last item of a piece may reach beyond `PIECE_BYTES`.
        let mut data = Vec::with_capacity(PIECE_BYTES + 4096);
        let more = self.with_machine(|machine| machine.write_snapshot(&mut writing, PIECE_BYTES, &mut data));
        let id = writing.id();
        if more {
            self.send_snapshot_job(SnapshotJob::Append { id, data, last: false });
            self.work.writing = Some(writing);
            // Write the next piece in the next round, even if no input arrives.
            self.shared.inbox.wake();
            return;
        }
        // This snapshot is incomplete if the store was replaced by another member's snapshot in the meantime.
        let is_whole = writing.is_whole();
        self.with_machine(|machine| machine.end_snapshot(writing));
        let last = SnapshotJob::Append { id, data, last: true };
        self.send_snapshot_job(if is_whole { last } else { SnapshotJob::Discard(id) });
        // Most of the log's memory is free now.
        self.send_snapshot_job(SnapshotJob::TrimMemory);
    }

    /// Publishes the member's lease and status to other threads.
    fn publish(&self) {
        let raft = self.replica().raft();
        // Lease reads are allowed only after an entry of the current term has been applied. By then, every
        // entry that was acknowledged in an earlier term has been applied too.
        let until = raft.readable_until().filter(|_| !self.work.background.has_store());
        let lease = until.map(|until| (raft.term(), until.as_nanos()));
        debug_assert!(lease.is_none_or(|(_, until)| until > 0) && self.work.now > Instant::ZERO);
        // The lease is stored in separate atomics, so that lease reads do not take the status lock.
        self.shared.lease.publish(lease, raft.commit());
        self.shared.update(|status| {
            let member = &mut status.member;
            member.role = raft.role();
            member.term = raft.term();
            member.leader = raft.leader();
            member.last = raft.last().index;
            member.commit = raft.commit();
            member.applied = self.replica().applied();
            member.pending = self.replica().pending() as u64;
            status.part = match raft.role() {
                _ if self.work.membership.is_empty() => MemberPart::Waiting,
                RaftRole::Leader => MemberPart::Leader,
                RaftRole::PreCandidate | RaftRole::Candidate => MemberPart::Candidate,
                RaftRole::Follower if self.work.membership.is_voter(raft.id()) => MemberPart::Follower,
                RaftRole::Follower => MemberPart::Learner,
            };
            status.syncs = self.work.syncs;
            status.rounds += 1;
        });
    }
}
