//! Sends a client's commands and queries, and handles sessions, back-off and retries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, Encode};
use coterie_core::replica::asks::{self, MemberRequest, MemberResult, ReplicaError};
use coterie_core::replica::{Consistency, SessionId, SessionStamp};
use coterie_core::store::{self, Put, Revision, StoreAnswer, StoreCommand, StoreQuery};

use super::batches;
use super::holders::HolderLocks;
use super::leases::LeaseRenewer;
use super::stamps::Stamps;
use super::transport::Transport;
use super::{ClientFailure, WaitingCall};
use crate::rpc::{DialFailure, describe_silent_host};
use crate::system::locked;

/// The settings of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientSettings {
    /// How long the client's leases outlive its process, if that is longer than the members' own
    /// [`grace`](coterie_core::replica::ReplicaSettings::grace). With `None`, they last for their time to live.
    /// Default 30 ms.
    pub grace: Option<Duration>,
}

impl Default for ClientSettings {
    fn default() -> Self {
        Self { grace: Some(Duration::from_millis(30)) }
    }
}

/// A client of a cluster. Clones are handles to the same client.
#[derive(Clone)]
pub struct Client {
    pub(super) inner: Arc<ClientInner>,
}

/// The state shared by all handles to a client.
pub struct ClientInner {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) settings: ClientSettings,
    sessions: Mutex<ClientSessions>,
    pub(super) leases: Arc<LeaseRenewer>,
    pub(super) holder: Mutex<HolderLocks>,
    closed: AtomicBool,
    /// The latest revision in any answer so far.
    seen: AtomicU64,
    /// The number of watches created so far, used to number the next watch.
    pub(super) watches: AtomicU64,
    /// One bit for each hash of a rate limit's key. It is set if the latest answer for such a key has left room.
    pub(super) rate_room: AtomicU64,
    /// The reason why the client closed itself. It stays unset if the user closes the client.
    why: OnceLock<String>,
}

/// The result of a command or query.
pub(super) type CallResult = Result<StoreAnswer, ClientFailure>;

/// The callback that receives the result of a call.
pub trait OnDone<T>: FnOnce(Result<T, ClientFailure>) + Send + 'static {}
impl<T, F: FnOnce(Result<T, ClientFailure>) + Send + 'static> OnDone<T> for F {}

/// A stored [`OnDone`].
pub(super) type CallHandler<T> = Box<dyn FnOnce(Result<T, ClientFailure>) + Send>;

#[derive(Default)]
struct ClientSessions {
    /// The session in which commands are sent, if one is open.
    current: Option<Stamps>,
    /// The commands that have not been sent. The queue is created when a session is requested or a put is held back,
    /// and is removed when all its commands have been sent. While it exists, new commands join it.
    queue: Option<CommandQueue>,
    is_corked: bool,
    /// Whether `queue` exists only because of corking. The thread that clears this flag sends the commands.
    is_held: bool,
    /// Sessions that were replaced but still have unanswered commands.
    retired: BTreeMap<SessionId, Stamps>,
}

impl ClientSessions {
    /// Retires the current session, if there is one. Returns the commands that have not been sent yet.
    fn retire(&mut self) -> CommandQueue {
        self.retired.extend(self.current.take().map(|stamps| (stamps.session, stamps)));
        self.is_held = false;
        self.queue.take().unwrap_or_default()
    }
}

pub(super) type CommandQueue = VecDeque<PendingCommand>;

/// A command that waits for its result.
pub(super) struct PendingCommand {
    /// The encoded command. It is empty while `put` is set.
    command: Bytes,
    /// The key and value of a put that has not been sent, and may still become part of a batch.
    pub(super) put: Option<(Bytes, Bytes)>,
    pub(super) deadline: Instant,
    tries: u32,
    /// How many times the command was refused because a member was overloaded.
    refusals: u32,
    /// Whether the outcome of an earlier attempt is unknown. If so, that attempt may have applied the command, so an
    /// error from a later attempt does not prove that the command had no effect.
    uncertain: bool,
    pub(super) done: CallHandler<StoreAnswer>,
}

impl PendingCommand {
    pub(super) fn new(command: &StoreCommand, deadline: Instant, done: CallHandler<StoreAnswer>) -> Self {
        let put = batches::item_of(command);
        let command = if put.is_some() { Bytes::new() } else { command.to_bytes() };
        Self { command, put, deadline, tries: 0, refusals: 0, uncertain: false, done }
    }
}

/// The maximum gap in sequence numbers between a session's oldest unanswered command and its latest one. At
/// this limit, the client opens a new session. Otherwise, one long wait for a lock would force the members to
/// keep the results of all later commands.
const SPAN_MAX: usize = 4096;

/// The initial and maximum timeout of an `OpenSession` request. It starts short, because a command that is queued
/// later may have an earlier deadline. It doubles after each unanswered request, because the cluster may be slow.
const OPEN_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const OPEN_TIMEOUT_MAX: Duration = Duration::from_secs(32);

/// How often a command is resent at once if its outcome is unknown or its session has expired. An unknown outcome is
/// retried after that, too, but with pauses.
const TRIES_MAX: u32 = 16;

/// The initial and maximum back-off after an overloaded member refuses a command. The member has room again
/// once it has written a snapshot and freed its log's memory, which takes up to a second.
const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(128);

/// The timeout of a request to close a session, and of the requests that revoke a closing client's leases.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// Returns a client that sends its requests through `transport`.
    pub fn new(transport: Arc<dyn Transport>, settings: ClientSettings) -> Self {
        let inner = Arc::new(ClientInner {
            transport,
            settings,
            sessions: Mutex::default(),
            leases: Arc::default(),
            holder: Mutex::default(),
            closed: AtomicBool::new(false),
            seen: AtomicU64::new(0),
            watches: AtomicU64::new(0),
            rate_room: AtomicU64::new(0),
            why: OnceLock::new(),
        });
        // Use a weak reference. The client owns the transport, so a strong reference from the transport to the client
        // would keep both alive forever.
        inner.transport.listen(Arc::downgrade(&inner));
        Self { inner }
    }

    /// Executes a command.
    pub fn command(&self, command: &StoreCommand, timeout: Duration, done: impl OnDone<StoreAnswer>) {
        self.inner.command(command, self.inner.now() + timeout, done);
    }

    /// Sends a query to the store. If the cluster uses leader leases, the leader may answer without a quorum.
    pub fn query(&self, query: &StoreQuery, timeout: Duration, done: impl OnDone<StoreAnswer>) {
        self.inner.query(query, Consistency::Lease, self.inner.now() + timeout, done);
    }

    /// Answers a query on this thread, if the client's member is in this process and holds a read lease.
    pub fn read_locally(&self, query: &StoreQuery) -> Option<Result<StoreAnswer, ClientFailure>> {
        self.inner.read_locally(query)
    }

    /// Whether the client's member is in this process.
    pub fn is_local(&self) -> bool {
        self.inner.transport.home() != 0
    }

    /// Asks a member about itself or its cluster.
    pub fn ask(&self, ask: MemberRequest, timeout: Duration, done: impl OnDone<asks::MemberAnswer>) {
        self.inner.submit(timeout, ask, |inner, reply| done(reply.map_err(|error| inner.failure(error))));
    }

    /// Turns corking on or off. While it is on, new requests are held back for a millisecond at most.
    /// Requests that are sent together share one message and one sync of the members' disks, and consecutive puts
    /// also share one entry of the log.
    pub fn cork(&self, is_on: bool) {
        self.inner.release();
        let is_corked = self.inner.transport.cork(is_on);
        locked(&self.inner.sessions).is_corked = is_corked;
    }

    /// Polls `call` on this thread until it is ready or the deadline `until` passes. Returns whether it is ready.
    pub fn wait(&self, until: Instant, call: &mut WaitingCall<'_>) -> bool {
        self.inner.transport.wait(until, call)
    }

    /// Closes the client. This revokes its leases (releasing its locks), ends its sessions and closes the
    /// transport. `done` is called when that has finished, or after two seconds at most.
    pub fn close(&self, done: impl FnOnce() + Send + 'static) {
        let inner = &self.inner;
        inner.release();
        if inner.closed.swap(true, Ordering::AcqRel) {
            return done();
        }
        // The transport closes when the last of the requests below is answered, or at once if there are none.
        let guard = Arc::new(CloseOnDrop { inner: Arc::clone(inner), done: Mutex::new(Some(done)) });
        let send = |ask| {
            let guard = Arc::clone(&guard);
            inner.transport.submit(CLOSE_TIMEOUT, ask, Box::new(move |_| drop(guard)));
        };
        inner.revoke_leases(send);
        let mut sessions = locked(&inner.sessions);
        let unsent = sessions.retire();
        let open = std::mem::take(&mut sessions.retired);
        drop(sessions);
        for waiting in unsent {
            (waiting.done)(Err(inner.stopped()));
        }
        open.into_keys().map(MemberRequest::CloseSession).for_each(send);
    }

    /// Returns why the cluster is unavailable, if no member can be reached or there is no leader.
    pub fn trouble(&self) -> Option<String> {
        self.inner.transport.trouble()
    }

    /// Returns why the latest attempt to connect to an address has failed, unless the client has connected since.
    pub fn dial_failure(&self, address: &str) -> Option<DialFailure> {
        self.inner.transport.dial_failure(address)
    }

    /// Whether the client belongs to a [`SimulatedCluster`](super::SimulatedCluster).
    pub fn is_simulated(&self) -> bool {
        self.inner.transport.is_simulated()
    }

    /// Whether the client was closed.
    pub fn is_closed(&self) -> bool {
        self.inner.is_closed()
    }
}

/// When dropped, closes the client's transport and runs the callback. Each of the client's final requests holds a
/// reference to this guard until its reply arrives.
struct CloseOnDrop<F: FnOnce()> {
    inner: Arc<ClientInner>,
    done: Mutex<Option<F>>,
}

impl<F: FnOnce()> Drop for CloseOnDrop<F> {
    fn drop(&mut self) {
        self.inner.transport.close();
        // Other clients now revoke the leases that this one could not.
        *locked(&self.inner.holder) = HolderLocks::default();
        if let Some(done) = locked(&self.done).take() {
            done();
        }
    }
}

impl ClientInner {
    pub(super) fn now(&self) -> Instant {
        self.transport.now()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Returns the failure that each call to a closed client gets.
    pub(super) fn stopped(&self) -> ClientFailure {
        let closed = || ClientFailure::Stopped("the client is closed".to_owned());
        self.why.get().cloned().map_or_else(closed, ClientFailure::Replaced)
    }

    /// Decodes an answer of the store. Returns an error if the store has refused the request.
    fn read(&self, answer: Bytes) -> CallResult {
        let answer = StoreAnswer::from_bytes(answer, store::VERSION);
        let answer = answer.map_err(|_| ClientFailure::Internal("an answer of the store cannot be read"))?;
        // Keep the maximum, because answers arrive in any order and may come from members that lag behind.
        self.seen.fetch_max(answer.revision, Ordering::AcqRel);
        answer.refusal().map_or(Ok(answer), |refusal| Err(ClientFailure::Refused(refusal)))
    }

    /// Submits a request, and keeps the client alive until `respond` has received the reply.
    pub(super) fn submit(
        self: &Arc<Self>,
        timeout: Duration,
        ask: MemberRequest,
        respond: impl FnOnce(&Arc<Self>, MemberResult) + Send + 'static,
    ) {
        let inner = Arc::clone(self);
        self.transport.submit(timeout, ask, Box::new(move |reply| respond(&inner, reply)));
    }

    pub(super) fn command(
        self: &Arc<Self>,
        command: &StoreCommand,
        deadline: Instant,
        done: impl OnDone<StoreAnswer>,
    ) {
        if self.is_closed() {
            return done(Err(self.stopped()));
        }
        self.send(PendingCommand::new(command, deadline, Box::new(done)));
    }

    pub(super) fn query(
        self: &Arc<Self>,
        query: &StoreQuery,
        consistency: Consistency,
        deadline: Instant,
        done: impl OnDone<StoreAnswer>,
    ) {
        if self.is_closed() {
            return done(Err(self.stopped()));
        }
        if consistency == Consistency::Lease
            && let Some(answer) = self.read_locally(query)
        {
            return done(answer);
        }
        self.send_query(query.to_bytes(), consistency, deadline, 0, Box::new(done));
    }

    fn read_locally(&self, query: &StoreQuery) -> Option<CallResult> {
        // A watch may have to wait, questions about jobs need their index, and a rate limit needs the members' time. So these
        // are always submitted as requests.
        if matches!(
            query,
            StoreQuery::Watch(_)
                | StoreQuery::Tasks { .. }
                | StoreQuery::Links { .. }
                | StoreQuery::Queue { .. }
                | StoreQuery::RateLimit { .. }
        ) || self.is_closed()
        {
            return None;
        }
        let answer = self.transport.read(query)?;
        Some(answer.refusal().map_or(Ok(answer), |refusal| Err(ClientFailure::Refused(refusal))))
    }

    fn send_query(
        self: &Arc<Self>,
        query: Bytes,
        consistency: Consistency,
        deadline: Instant,
        refusals: u32,
        done: CallHandler<StoreAnswer>,
    ) {
        let ask = MemberRequest::Query { query: query.clone(), consistency };
        self.submit(deadline - self.now(), ask, move |inner, reply| {
            // A member gives a query up when it stops, or when it loses track of one that passes through the log.
            let was_given_up = reply == Err(ReplicaError::Unknown);
            let answer = inner.queried(reply);
            let may_succeed = was_given_up || answer.as_ref().is_err_and(ClientFailure::is_brief_overload);
            if !(may_succeed && inner.may_back_off(refusals, deadline)) {
                return done(answer);
            }
            inner.run_later(backoff(refusals), move |inner| {
                inner.send_query(query, consistency, deadline, refusals + 1, done);
            });
        });
    }

    /// Returns the store's answer to a query, from a member's reply.
    pub(super) fn queried(&self, reply: MemberResult) -> CallResult {
        match reply {
            Ok(asks::MemberAnswer::Queried(answer)) => self.read(answer),
            Ok(_) => Err(ClientFailure::Internal("the answer to a query has the wrong type")),
            // A query changes nothing, so an unknown outcome is reported as a plain timeout.
            Err(ReplicaError::Unknown) => Err(self.failure(ReplicaError::TimedOut)),
            Err(error) => Err(self.failure(error)),
        }
    }

    fn send(self: &Arc<Self>, waiting: PendingCommand) {
        let mut sessions = locked(&self.sessions);
        match &mut *sessions {
            // The command must not overtake the queued commands. Only puts are held back, because other commands may be
            // urgent, such as those that keep a lease.
            ClientSessions { queue: Some(queue), .. } => {
                let ends_hold = waiting.put.is_none();
                queue.push_back(waiting);
                drop(sessions);
                if ends_hold {
                    self.release();
                }
            }
            ClientSessions { current: Some(_), is_corked: true, .. } if waiting.put.is_some() => {
                sessions.queue = Some(VecDeque::from([waiting]));
                sessions.is_held = true;
                drop(sessions);
                self.transport.note_hold();
            }
            ClientSessions { current: Some(stamps), .. } if stamps.span() < SPAN_MAX => {
                // The lock is released before the command is sent, because a transport may call back at once.
                let stamp = stamps.next();
                drop(sessions);
                self.send_stamped(stamp, waiting);
            }
            _ => self.open_another(sessions, VecDeque::from([waiting])),
        }
    }

    /// Sends the commands that corking has held back.
    pub(super) fn release(self: &Arc<Self>) {
        if std::mem::take(&mut locked(&self.sessions).is_held) {
            self.send_queued();
        }
    }

    /// Sends the queued commands, in the order in which they were submitted.
    fn send_queued(self: &Arc<Self>) {
        loop {
            // Lock again for each command, because sending may run a callback that changes the sessions.
            let mut sessions = locked(&self.sessions);
            let ClientSessions { current: Some(stamps), queue: Some(queue), .. } = &mut *sessions else {
                return;
            };
            if stamps.span() >= SPAN_MAX && !queue.is_empty() {
                let rest = std::mem::take(queue);
                return self.open_another(sessions, rest);
            }
            // Without a queue, other threads send commands directly, so remove the queue only when it is empty.
            let Some(waiting) = batches::next_command(queue) else {
                sessions.queue = None;
                return;
            };
            let stamp = stamps.next();
            drop(sessions);
            self.send_stamped(stamp, waiting);
        }
    }

    /// Opens a new session for the commands in `queue`, which must not be empty. The current session takes no
    /// more commands, but stays open until those already sent are answered.
    fn open_another(self: &Arc<Self>, mut sessions: MutexGuard<'_, ClientSessions>, queue: CommandQueue) {
        let deadline = queue.iter().map(|waiting| waiting.deadline).max().unwrap_or(Instant::NEVER);
        sessions.retire();
        sessions.queue = Some(queue);
        drop(sessions);
        self.open_session(deadline - self.now(), OPEN_TIMEOUT_MIN);
    }

    fn open_session(self: &Arc<Self>, time_left: Duration, limit: Duration) {
        let timeout = time_left.min(limit);
        let checks = (1..=timeout.as_secs()).map(Duration::from_secs);
        for pause in checks.filter(|pause| *pause < timeout) {
            self.run_later(pause, Self::fail_overdue_commands);
        }
        self.submit(timeout, MemberRequest::OpenSession, move |inner, reply| {
            inner.session_answered(reply, limit);
        });
    }

    /// Fails the commands whose deadlines have passed while they waited for a session.
    fn fail_overdue_commands(self: &Arc<Self>) {
        let time = self.now();
        let mut sessions = locked(&self.sessions);
        let ClientSessions { current: None, queue: Some(queue), .. } = &mut *sessions else { return };
        let (overdue, others) = queue.drain(..).partition(|waiting| waiting.deadline <= time);
        *queue = others;
        drop(sessions);
        for waiting in overdue {
            self.back_off_or_fail(waiting, self.failure(ReplicaError::TimedOut));
        }
    }

    fn session_answered(self: &Arc<Self>, reply: MemberResult, limit: Duration) {
        let is_unanswered = reply == Err(ReplicaError::Unknown);
        let next_limit = if is_unanswered { (limit * 2).min(OPEN_TIMEOUT_MAX) } else { limit };
        let mut sessions = locked(&self.sessions);
        // If there is no queue, the client was closed in the meantime and has already failed the queued commands.
        let ClientSessions { current: None, queue: Some(queue), .. } = &mut *sessions else { return };
        let failure = match reply {
            Ok(asks::MemberAnswer::Session(session)) => {
                sessions.current = Some(Stamps::new(session));
                // The session is valid only in this cluster, and each store has at least revision 1.
                self.seen.fetch_max(1, Ordering::AcqRel);
                drop(sessions);
                return self.send_queued();
            }
            Ok(_) => ClientFailure::Internal("the answer to the opening of a session has the wrong type"),
            // Report an unknown outcome as a timeout, because none of the waiting commands was sent.
            Err(ReplicaError::Unknown) => self.failure(ReplicaError::TimedOut),
            Err(error) => self.failure(error),
        };
        // Send another request for the commands that still have time left.
        let time = self.now();
        let again = matches!(failure, ClientFailure::Unavailable(_)) && !self.is_closed();
        let (retried, failed): (VecDeque<_>, VecDeque<_>) =
            queue.drain(..).partition(|waiting| again && waiting.deadline > time);
        let timeout = retried.iter().map(|waiting| waiting.deadline - time).min();
        // Restore the queue before releasing the lock, so that new commands queue behind the retried commands.
        sessions.queue = timeout.is_some().then_some(retried);
        drop(sessions);
        for waiting in failed {
            self.back_off_or_fail(waiting, failure.clone());
        }
        if let Some(timeout) = timeout {
            self.open_session(timeout, next_limit);
        }
    }

    fn send_stamped(self: &Arc<Self>, stamp: SessionStamp, mut waiting: PendingCommand) {
        if let Some((key, value)) = waiting.put.take() {
            waiting.command = StoreCommand::Put(Put::new(key, value)).to_bytes();
        }
        let ask = MemberRequest::Command { stamp: Some(stamp), command: waiting.command.clone() };
        let timeout = waiting.deadline - self.now();
        self.submit(timeout, ask, move |inner, reply| inner.handle_reply(stamp, waiting, reply));
    }

    fn handle_reply(self: &Arc<Self>, stamp: SessionStamp, mut waiting: PendingCommand, reply: MemberResult) {
        waiting.tries = waiting.tries.saturating_add(1);
        let has_tries = waiting.tries < TRIES_MAX;
        if reply == Err(ReplicaError::Unknown) && waiting.deadline > self.now() && !self.is_closed() {
            // Resending is safe, because the members use the session stamp to detect a duplicate command.
            waiting.uncertain = true;
            let pause = BACKOFF_MAX.min(waiting.deadline - self.now());
            let resend = move |inner: &Arc<Self>| inner.send_stamped(stamp, waiting);
            return if has_tries { resend(self) } else { self.run_later(pause, resend) };
        }
        // Whatever the reply, this stamp is not used again. Any retry below gets a new stamp.
        self.mark_answered(stamp, reply == Err(ReplicaError::SessionExpired));
        let answer = match reply {
            Ok(asks::MemberAnswer::Result { result, .. }) => self.read(result),
            Ok(_) => Err(ClientFailure::Internal("the answer to a command has the wrong type")),
            // This arm must come before the arms that retry. A retry uses a new stamp, so a command that was already
            // applied would be applied again.
            Err(error) if waiting.uncertain && !matches!(error, ReplicaError::Denied(_)) => {
                Err(ClientFailure::Unknown(self.silent_host()))
            }
            // The command was not applied in this session, so it is sent in a new one.
            Err(ReplicaError::SessionExpired) if has_tries => return self.send(waiting),
            Err(error) => return self.back_off_or_fail(waiting, self.failure(error)),
        };
        (waiting.done)(answer);
    }

    /// Resends the command after a back-off if the member was overloaded but may soon have room. This is safe
    /// because the refused command was not applied. In all other cases, fails the command.
    fn back_off_or_fail(self: &Arc<Self>, mut waiting: PendingCommand, failure: ClientFailure) {
        if !(failure.is_brief_overload() && self.may_back_off(waiting.refusals, waiting.deadline)) {
            return (waiting.done)(Err(failure));
        }
        let pause = backoff(waiting.refusals);
        waiting.refusals += 1;
        self.run_later(pause, |inner| {
            if inner.is_closed() { (waiting.done)(Err(inner.stopped())) } else { inner.send(waiting) }
        });
    }

    /// Whether a retry after the back-off would begin before the deadline.
    fn may_back_off(&self, refusals: u32, deadline: Instant) -> bool {
        deadline > self.now() + backoff(refusals) && !self.is_closed()
    }

    /// Converts an error into a failure for the caller, and adds the cause if the client knows it.
    fn failure(&self, error: ReplicaError) -> ClientFailure {
        if error == ReplicaError::TimedOut
            && let Some(why) = self.silent_host()
        {
            return ClientFailure::Unavailable(why);
        }
        match (error, self.transport.trouble()) {
            (ReplicaError::Unknown, _) => ClientFailure::Unknown(self.silent_host()),
            // If the client has closed itself, report the client's reason, which the transport does not know.
            (ReplicaError::Stopped(_), _) if self.why.get().is_some() => self.stopped(),
            // If no member could be reached, there is no need to add that no majority answered.
            (ReplicaError::TimedOut, Some(trouble)) if self.transport.member().is_none() => {
                ClientFailure::Unavailable(trouble)
            }
            (ReplicaError::TimedOut, Some(trouble)) => ClientFailure::no_majority(&trouble),
            (error, _) => error.into(),
        }
    }

    /// Explains a missing answer, if this is a client of a `local:` directory.
    pub(super) fn silent_host(&self) -> Option<String> {
        let directory = self.transport.directory().filter(|_| !self.is_closed())?;
        Some(self.transport.trouble().unwrap_or_else(|| describe_silent_host(directory)))
    }

    fn mark_answered(self: &Arc<Self>, stamp: SessionStamp, expired: bool) {
        let mut sessions = locked(&self.sessions);
        let ClientSessions { current, retired, .. } = &mut *sessions;
        let current = current.as_mut().filter(|stamps| stamps.session == stamp.session);
        let is_current = current.is_some();
        if let Some(stamps) = current.or_else(|| retired.get_mut(&stamp.session)) {
            stamps.mark_answered(stamp.sequence);
        }
        // The members have forgotten an expired session, so the commands that are queued for it need a new one.
        let queue = if is_current && expired { sessions.retire() } else { VecDeque::new() };
        // Keep a retired session open while it has unanswered commands, because closing it would drop their
        // results.
        let over = sessions.retired.get(&stamp.session).is_some_and(Stamps::is_settled);
        if over {
            sessions.retired.remove(&stamp.session);
        }
        if queue.is_empty() {
            drop(sessions);
        } else {
            self.open_another(sessions, queue);
        }
        // All commands of the session are answered, so the members may forget it.
        if over {
            let ask = MemberRequest::CloseSession(stamp.session);
            self.transport.submit(CLOSE_TIMEOUT, ask, Box::new(|_| {}));
        }
    }

    /// Returns the latest revision that the client has seen, or 0 if it has seen none.
    pub(super) fn seen(&self) -> Revision {
        self.seen.load(Ordering::Acquire)
    }

    /// Closes the client, because its connection has led to another cluster. Each later call fails with `why`.
    pub(super) fn abandon(&self, why: String) {
        // Neither revoke the leases nor end the sessions, because their ids may belong to other clients there.
        if self.why.set(why).is_ok() && !self.closed.swap(true, Ordering::AcqRel) {
            self.leases.forget();
            self.transport.close();
        }
    }
}

/// Returns the delay before retrying a request that was refused `refusals` times.
fn backoff(refusals: u32) -> Duration {
    // The bound on the exponent keeps the shift from overflowing.
    (BACKOFF_MIN * (1 << refusals.min(16))).min(BACKOFF_MAX)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::client::{AnswerHandler, now};
    use coterie_core::base::id::NodeId;

    /// A transport that passes each request to a function.
    struct FakeMember<F>(F);

    impl<F: Fn(MemberRequest, AnswerHandler) + Send + Sync> Transport for FakeMember<F> {
        fn submit(&self, _timeout: Duration, ask: MemberRequest, respond: AnswerHandler) {
            self.0(ask, respond);
        }

        fn member(&self) -> Option<NodeId> {
            None
        }

        fn close(&self) {}
    }

    fn client_of(member: impl Fn(MemberRequest, AnswerHandler) + Send + Sync + 'static) -> Client {
        Client::new(Arc::new(FakeMember(member)), ClientSettings::default())
    }

    /// Returns a put that no batch can hold.
    fn command(n: usize) -> StoreCommand {
        StoreCommand::Put(Put { previous: true, ..Put::new(Bytes::from(n.to_string()), Bytes::new()) })
    }

    /// Runs a put and returns its failure. The member answers each attempt with the next error in `errors`.
    fn put<const N: usize>(errors: [ReplicaError; N]) -> ClientFailure {
        let errors = Mutex::new(errors.into_iter());
        let client = client_of(move |ask, respond| {
            respond(match ask {
                MemberRequest::OpenSession => Ok(asks::MemberAnswer::Session(7)),
                MemberRequest::Command { .. } => Err(locked(&errors).next().expect("no further attempt")),
                _ => Ok(asks::MemberAnswer::Done),
            });
        });
        let (sender, receiver) = crossbeam_channel::unbounded();
        client.command(&command(0), Duration::from_secs(10), move |answer| drop(sender.send(answer)));
        receiver.recv_timeout(Duration::from_secs(10)).expect("an answer").expect_err("no result")
    }

    #[test]
    fn queued_commands_keep_their_order_across_several_sessions() {
        const COMMANDS: usize = 10_000;
        let (open, openings) = crossbeam_channel::unbounded();
        let (send, sent) = crossbeam_channel::unbounded();
        let client = client_of(move |ask, respond| match ask {
            MemberRequest::OpenSession => drop(open.send(respond)),
            MemberRequest::Command { stamp: Some(stamp), command } => drop(send.send((stamp, command))),
            _ => {}
        });
        for n in 0..COMMANDS {
            client.command(&command(n), Duration::from_secs(10), |_| {});
        }
        for session in 1..=3 {
            let opening = openings.try_recv().expect("one is asked for");
            opening(Ok(asks::MemberAnswer::Session(session)));
        }
        assert!(openings.is_empty());
        let expected = (0..COMMANDS).map(|n| (1 + (n / SPAN_MAX) as SessionId, command(n).to_bytes()));
        assert!(sent.try_iter().map(|(stamp, command)| (stamp.session, command)).eq(expected));
    }

    /// A member that needs ten seconds for each request. It times out those with less time, and keeps the others.
    struct SlowMember(crossbeam_channel::Sender<(MemberRequest, AnswerHandler)>);

    impl Transport for SlowMember {
        fn submit(&self, timeout: Duration, ask: MemberRequest, respond: AnswerHandler) {
            if timeout < Duration::from_secs(10) {
                respond(Err(ReplicaError::Unknown));
            } else {
                let _ = self.0.send((ask, respond));
            }
        }

        fn member(&self) -> Option<NodeId> {
            None
        }

        fn close(&self) {}
    }

    #[test]
    fn a_session_opens_on_a_slow_cluster_and_commands_time_out_meanwhile() {
        let timeout = Duration::from_secs(10);
        let (keep, kept) = crossbeam_channel::unbounded();
        let client = Client::new(Arc::new(SlowMember(keep)), ClientSettings::default());
        client.command(&command(0), Duration::from_secs(60), |_| {});
        let (_, open) = kept.recv_timeout(timeout).expect("an attempt with enough time");

        let (sender, answers) = crossbeam_channel::unbounded();
        client.command(&command(1), Duration::from_millis(10), move |answer| drop(sender.send(answer)));
        assert_matches!(answers.recv_timeout(timeout), Ok(Err(ClientFailure::Unavailable(_))));

        open(Ok(asks::MemberAnswer::Session(7)));
        let (sent, _) = kept.try_recv().expect("the first command");
        assert!(
            matches!(sent, MemberRequest::Command { command: bytes, .. } if bytes == command(0).to_bytes())
        );
        assert!(kept.is_empty());
    }

    #[test]
    fn a_command_in_back_off_fails_when_the_cluster_turns_out_to_be_restored() {
        let client = client_of(|_, _| {});
        let (sender, receiver) = crossbeam_channel::unbounded();
        // This delayed task simulates a command that is backing off from an overloaded member. A real
        // back-off lasts only milliseconds.
        client.inner.run_later(Duration::from_secs(3600), move |inner| _ = sender.send(inner.is_closed()));
        client.inner.abandon("restored".to_owned());
        assert_eq!(receiver.recv_timeout(Duration::from_secs(10)), Ok(true));
    }

    #[test]
    fn a_query_that_a_member_has_given_up_is_sent_again() {
        let errors = Mutex::new(vec![ReplicaError::Malformed, ReplicaError::Unknown, ReplicaError::Unknown]);
        let client = client_of(move |_, respond| {
            let error = locked(&errors).pop().expect("no further attempt");
            respond(Err(error));
        });
        let (sender, receiver) = crossbeam_channel::unbounded();
        let timeout = Duration::from_secs(10);
        client.inner.query(&StoreQuery::Status, Consistency::Linearizable, now() + timeout, move |answer| {
            drop(sender.send(answer));
        });
        assert_eq!(receiver.recv_timeout(timeout), Ok(Err(ReplicaError::Malformed.into())));
    }

    #[test]
    fn an_unknown_outcome_stays_unknown_after_a_failed_retry() {
        let stopped = || ReplicaError::Stopped("the member has ended".into());
        let ended = ClientFailure::Stopped("the member has ended".to_owned());
        assert_eq!(put([stopped()]), ended);
        assert_eq!(put([ReplicaError::Unknown, stopped()]), ClientFailure::Unknown(None));
        assert_eq!(put([ReplicaError::Unknown, ReplicaError::TimedOut]), ClientFailure::Unknown(None));
        assert_eq!(put([ReplicaError::Unknown, ReplicaError::SessionExpired]), ClientFailure::Unknown(None));
        assert_eq!(put([ReplicaError::SessionExpired, stopped()]), ended);
    }

    #[test]
    fn a_denial_settles_an_unknown_outcome_but_refused_credentials_do_not() {
        let why = || "no".to_owned();
        assert_eq!(put([ReplicaError::Unknown, ReplicaError::Denied(why())]), ClientFailure::Auth(why()));
        assert_eq!(
            put([ReplicaError::Unknown, ReplicaError::Unauthorized(why())]),
            ClientFailure::Unknown(None)
        );
    }
}
