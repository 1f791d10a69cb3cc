//! The client's transport over TCP: one connection to one member, preferably the leader. When the connection
//! ends, the client connects to another member.
//!
//! ```text
//!   submit ──► inbox ──► the client's thread ── requests ──► a member
//!                          │  waiting requests, by id ◄── replies ──
//!                          └── the connection has ended: dial the other endpoints, resend what is repeatable
//! ```
//!
//! Any member accepts requests, but only the leader can serve them without forwarding. So the client regularly
//! asks its member who leads, and moves to the leader. The client also leaves a member that does not answer
//! this question.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::calls::locked;
use super::transport::{ConnectionObserver, MemberConnection, AnswerHandler, Transport, WatchHandler};
use super::turns::Turns;
use super::{WaitingCall, now, socket};
use crate::base::id::NodeId;
use crate::base::random::Random;
use crate::base::time::Instant;
use crate::base::wire::frame;
use crate::base::wire::{Decode, Encode, VERSION, WireReader};
use crate::cluster::net::{
    self, Agreement, CLIENT_PAYLOAD_MAX, ConnectionParty, Counters, FrameReader, HandshakeError,
    HandshakeRefusal, Hello, MarkedDescriptor, OutgoingBytes, Priority, Receiving, Secret, Sending, Tls,
};
use crate::cluster::replica::Consistency;
use crate::cluster::replica::asks::{
    ASKS, AnswerEnvelope, CLIENTS_LIMIT, MEMBERS_REQUEST_ID, MemberAnswer, MemberRequest, MemberResult,
    REPLIES, ReplicaError, RequestEnvelope,
};
use crate::cluster::store::{self, RangeQuery, StoreQuery, WatchQuery};

/// The addresses of a cluster's members, and what a client needs to authenticate to them.
#[derive(Clone, Debug)]
pub struct Endpoints {
    /// Addresses of members, as `host:port`. One is enough, because a member names the others.
    pub addresses: Vec<String>,
    /// The cluster's name.
    pub cluster: String,
    /// The secret that members and clients share, if the cluster has one.
    pub secret: Option<Secret>,
    /// The certificates for TLS, if the members require TLS.
    pub tls: Option<Tls>,
    /// Whether the client stays with these addresses, and does not move to the leader: to ask a member about itself.
    pub stays: bool,
}

/// A client's [`Transport`] to the members of a cluster, over TCP.
pub struct ClientNetwork {
    shared: Arc<SharedConnection>,
    /// The number of forks before this process: a forked child does not have `thread`.
    forks: u64,
    turns: Arc<Turns>,
    runtime: Weak<Runtime>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct SharedConnection {
    inbox: Mutex<RequestInbox>,
    wakeup: Notify,
    connection: Mutex<Option<LiveConnection>>,
    trouble: Mutex<ConnectionTrouble>,
    observer: Mutex<Option<Weak<dyn ConnectionObserver>>>,
    /// The grace that the connected member has granted, in nanoseconds.
    grace: AtomicU64,
    counters: Counters,
}

/// The current connection to a member.
#[derive(Clone, Copy)]
struct LiveConnection {
    connection: MemberConnection,
    socket: RawFd,
    /// When the client's thread last ran while the connection was established.
    ran: Instant,
}

/// Why no member answers.
#[derive(Default)]
struct ConnectionTrouble {
    /// By address: why the last attempt to connect failed there.
    unreached: BTreeMap<String, String>,
    /// Why the connected member knows of no leader, if that is so.
    leaderless: Option<String>,
    /// The addresses about which a warning was logged already.
    logged: BTreeSet<String>,
}

#[derive(Default)]
struct RequestInbox {
    asks: Vec<WaitingRequest>,
    /// The numbers of the watches that the client has closed.
    unwatched: Vec<u64>,
    closed: bool,
}

/// A request that waits for its reply.
struct WaitingRequest {
    deadline: Instant,
    ask: MemberRequest,
    hears: AnswerListener,
    asked: Instant,
    /// The number of connections on which the request was sent.
    sent: u32,
}

/// The callback that receives the reply to a request.
enum AnswerListener {
    Once(AnswerHandler),
    /// The number of a watch, and the callback that receives each of its replies.
    Each(u64, WatchHandler),
}

/// How often the client asks its member who leads while requests wait. This also checks that the member still
/// answers.
const LOOK_EVERY: Duration = Duration::from_millis(150);
/// A member that has not answered that question for so long counts as unresponsive, and the client dials the
/// others.
const SILENT: Duration = Duration::from_millis(300);
/// The same while a large request is on its way, at least: a few lost packets silence a busy connection for a second or
/// two, and another member would get the request from its beginning.
const SILENT_UPLOADING: Duration = Duration::from_secs(3);
/// The longest interval between these questions. The interval grows while requests wait, because thousands of
/// clients may wait for one lock.
const LOOK_MAX: Duration = Duration::from_secs(5);
/// A client's thread that has not run for so long takes its connection for lost: the client's last message
/// may have been sent up to one ping interval before the thread last ran.
const STALL_MAX: Duration = Duration::from_secs(net::SILENCE_MAX.as_secs() - net::PING_EVERY.as_secs());
/// How exactly the client notes when its tasks last ran.
const RAN_EVERY: Duration = Duration::from_millis(1);
/// How often the client looks whether the connection to the previous member can be closed after a move. Leases that are
/// not attached to the new connection by then would be freed, and attaching may have to wait for large values.
const OLD_CONNECTION_LINGER: Duration = Duration::from_secs(2);
/// How often the client looks at most: a member closes a silent connection by itself after [`net::SILENCE_MAX`].
const LINGERS_MAX: u32 = 10;
/// The timeout of an attempt to connect to an endpoint, including the handshake. It doubles after each attempt that
/// took too long, because a line or a machine may be slower than that.
const DIAL: Duration = Duration::from_secs(1);
const DIAL_MAX: Duration = Duration::from_secs(8);
/// The delay between dialling one endpoint and dialling the next.
const STAGGER: Duration = Duration::from_millis(4);
/// The pause before the client leaves a member that is stopping, or repeats a question that the member could
/// not answer yet.
const STOPPING: Duration = Duration::from_millis(10);
/// The number of round trips in which a client surely connects again and attaches its leases.
const RECONNECT_ROUNDS: u32 = 16;
/// The time to connect again for which a client need not ask, because members grant it by default.
const GRACE_DEFAULT: Duration = Duration::from_millis(30);
/// The back-off after all endpoints have failed: its initial value and its maximum.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// A request that has waited so long for any member is logged. Those that fail sooner end with an exception that
/// says the same.
const LOGGED_AFTER: Duration = Duration::from_secs(3);
/// How long after a request's deadline the client still waits: the member sends its own reply at the
/// deadline.
const SLACK: Duration = Duration::from_millis(50);
/// The maximum number of requests that wait for replies.
const WAITING_MAX: usize = 1 << 17;
/// A frame of requests is sent as soon as it holds this many bytes, so its last request may exceed the bound.
const FRAME_BYTES: usize = 1 << 20;
/// The size from which on a request is not sent again only to reach the leader directly, in bytes.
const LARGE: usize = 64 << 10;
/// The maximum number of bytes that wait to be written to a connection.
const OUT_BYTES_MAX: usize = 256 << 20;
/// The id of the client's own question for the cluster's current revision.
const REVISION_REQUEST_ID: u64 = u64::MAX;
/// The id of the requests that end watches. No caller waits for their replies.
const UNWATCH: u64 = u64::MAX - 1;
/// The first frame version in which a watch gets more than one reply.
const WATCHES: u16 = 2;
/// The first frame version in which members report their health and their log.
const REPORTS: u16 = 4;

impl ClientNetwork {
    /// Starts the client's thread, which dials the members. If `wait` is true, requests wait for a member
    /// until their timeouts; otherwise they fail as soon as no member could be reached.
    pub fn start(endpoints: Endpoints, wait: bool) -> std::io::Result<Arc<Self>> {
        let shared = Arc::<SharedConnection>::default();
        let runtime = Arc::new(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
        let turns = Arc::<Turns>::default();
        let life = runtime.spawn(NetworkTask::new(endpoints, wait, Arc::clone(&shared)).run());
        // Only the thread owns the runtime: dropped by one of its own tasks, it would panic.
        let (weak, theirs) = (Arc::downgrade(&runtime), Arc::clone(&turns));
        let thread = std::thread::Builder::new().name("coterie-client".to_owned());
        let thread = thread.spawn(move || theirs.run(&runtime, life))?;
        let thread = Mutex::new(Some(thread));
        Ok(Arc::new(Self { shared, forks: net::forks(), turns, runtime: weak, thread }))
    }

    fn is_of_the_parent(&self) -> bool {
        self.forks != net::forks()
    }
}

impl Transport for ClientNetwork {
    fn submit(&self, timeout: Duration, ask: MemberRequest, respond: AnswerHandler) {
        // A forked child has no thread that would answer, and may have inherited the inbox's lock while it
        // was taken.
        if self.is_of_the_parent() {
            respond(Err(ReplicaError::Stopped(
                "the client belongs to the parent process; connect again in this one".into(),
            )));
            return;
        }
        let (bytes, limit) = (weight(&ask), CLIENT_PAYLOAD_MAX / 2);
        if bytes > limit {
            // No member accepts such a large frame: it would close the connection, on which other requests
            // wait too.
            respond(Err(ReplicaError::TooLarge { bytes: bytes as u64, limit: limit as u64 }));
            return;
        }
        self.shared.submit(now() + timeout, ask, AnswerListener::Once(respond));
    }

    fn watch(&self, number: u64, watch: &WatchQuery, hear: WatchHandler) -> bool {
        let is_ours = !self.is_of_the_parent();
        if is_ours {
            let ask = MemberRequest::Watch { watch: watch.to_bytes() };
            self.shared.submit(Instant::NEVER, ask, AnswerListener::Each(number, hear));
        }
        is_ours
    }

    fn unwatch(&self, number: u64) {
        if !self.is_of_the_parent() {
            locked(&self.shared.inbox).unwatched.push(number);
            self.shared.wakeup.notify_one();
        }
    }

    fn connection(&self) -> Option<MemberConnection> {
        locked(&self.shared.connection).map(|up| up.connection)
    }

    fn ended(&self) -> Option<(MemberConnection, Instant)> {
        self.shared.ended()
    }

    fn grace(&self) -> Duration {
        Duration::from_nanos(self.shared.grace.load(Ordering::Relaxed))
    }

    fn trouble(&self) -> Option<String> {
        let is_up = self.connection().is_some();
        locked(&self.shared.trouble).describe(is_up)
    }

    fn listen(&self, heard: Weak<dyn ConnectionObserver>) {
        let connection = self.connection();
        *locked(&self.shared.observer) = Some(Weak::clone(&heard));
        if let (Some(connection), Some(heard)) = (connection, heard.upgrade()) {
            heard.up(connection);
        }
    }

    fn wait(&self, until: Instant, call: &mut WaitingCall<'_>) -> bool {
        self.turns.wait(&self.runtime, until, call)
    }

    fn close(&self) {
        if !self.is_of_the_parent() {
            locked(&self.shared.inbox).closed = true;
            self.shared.wakeup.notify_one();
        }
    }
}

impl Drop for ClientNetwork {
    fn drop(&mut self) {
        self.close();
        let thread = self.thread.get_mut().unwrap_or_else(std::sync::PoisonError::into_inner).take();
        if self.is_of_the_parent() {
            // The thread does not exist in this process, so it can be neither joined nor detached.
            std::mem::forget(thread);
        } else if let Some(thread) = thread.filter(|_| Handle::try_current().is_err()) {
            // Not in one of the client's own tasks, for which the thread waits.
            let _ = thread.join();
        }
    }
}

impl WaitingRequest {
    fn stop(self) {
        self.hears.last(Err(ReplicaError::Stopped("the client is closed".into())));
    }

    const fn is_watch(&self) -> bool {
        matches!(self.hears, AnswerListener::Each(..))
    }

    /// When the client gives the request up.
    fn due(&self) -> Instant {
        // The member's own reply at the deadline may say that nothing happened, which the client could not
        // tell.
        if self.sent > 0 { self.deadline + SLACK } else { self.deadline }
    }

    /// Whether the request may have taken effect without a reply, after it was sent on `sent` connections.
    fn may_have_happened(&self, sent: u32) -> bool {
        sent > 0 && !self.ask.only_reads()
    }

    /// Fails a request that has got no reply: with `error` if it certainly had no effect.
    fn give_up(self, error: ReplicaError) {
        let error = if self.may_have_happened(self.sent) { ReplicaError::Unknown } else { error };
        self.hears.last(Err(error));
    }

    fn take(self, reply: MemberResult) {
        // An earlier attempt may have taken effect, whatever the reply to the last attempt says.
        let uncertain = self.may_have_happened(self.sent - 1);
        self.hears.last(if uncertain { reply.map_err(|_| ReplicaError::Unknown) } else { reply });
    }
}

impl AnswerListener {
    /// Calls the callback with the last reply.
    fn last(self, reply: MemberResult) {
        match self {
            Self::Once(respond) => respond(reply),
            Self::Each(_, mut hear) => {
                hear(reply);
            }
        }
    }
}

/// The state of the client's main task.
struct NetworkTask {
    endpoints: Arc<Endpoints>,
    waits: bool,
    shared: Arc<SharedConnection>,
    waiting: BTreeMap<u64, WaitingRequest>,
    deadlines: BTreeSet<(Instant, u64)>,
    next: u64,
    /// The request id of each watch, by the watch's number.
    watches: BTreeMap<u64, u64>,
    /// The request ids of the watches that the member is still to be told to end.
    unwanted: Vec<u64>,
    /// Whether the cluster is known to have the history that this client has seen. While the client had no
    /// connection, the cluster may have been put back to an earlier state.
    is_known: bool,
    /// How many times in a row the member knew of no leader.
    leaderless: u32,
    /// The timeout of the next attempt to connect.
    dial_timeout: Duration,
    /// The longest of the latest round trips to a member.
    round_trip: Duration,
    /// The addresses to dial, the likeliest first.
    addresses: Vec<String>,
    random: Random,
}

/// Decodes the replies in a frame. Returns `None` if the frame is malformed.
fn replies_in(frame: frame::Frame) -> Option<Vec<AnswerEnvelope>> {
    Vec::decode(&mut WireReader::new(frame.payload, frame.version)).ok()
}

/// An established connection to a member.
struct OpenConnection {
    address: String,
    hello: Hello,
    socket: RawFd,
    /// The version of frames that both ends speak.
    version: u16,
    /// The version of the frames in which large requests are sent in parts, if the member can read parts.
    parts: Option<u16>,
    receiving: Receiving,
    sending: Sending,
    /// Marks the socket's descriptor, so that a forked child closes its copy.
    _mark: MarkedDescriptor,
}

/// An attempt to connect that is under way.
type DialResult = Pin<Box<dyn Future<Output = Result<OpenConnection, HandshakeError>> + Send>>;

/// Why [`NetworkTask::serve_connection`] has returned.
enum Disconnect {
    /// The client is closed.
    Closed,
    /// The connection has ended.
    Lost,
    /// The client moves to another member, to which this connection is established already.
    Moved(Box<OpenConnection>),
}

impl NetworkTask {
    fn new(endpoints: Endpoints, waits: bool, shared: Arc<SharedConnection>) -> Self {
        let addresses = endpoints.addresses.clone();
        // Seeded by the clock, so that the clients of a machine do not all back off for the same time.
        let random = Random::new(now().as_nanos());
        Self {
            endpoints: Arc::new(endpoints),
            waits,
            shared,
            waiting: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            // Ids rise with each request, so `waiting` is in the order of submission, also after a
            // reconnection.
            next: MEMBERS_REQUEST_ID + 1,
            watches: BTreeMap::new(),
            unwanted: Vec::new(),
            is_known: true,
            leaderless: 0,
            dial_timeout: DIAL,
            round_trip: Duration::ZERO,
            addresses,
            random,
        }
    }

    async fn run(mut self) {
        let mut next = None;
        for number in 1.. {
            let mut line = match next.take() {
                Some(line) => line,
                None => match self.find_member(number == 1).await {
                    Some(line) => line,
                    None => break,
                },
            };
            self.shared.report_up(MemberConnection { member: line.hello.id, number }, line.socket);
            match self.serve_connection(&mut line).await {
                Disconnect::Closed => {
                    self.shared.report_down();
                    break;
                }
                Disconnect::Lost => {
                    // The cluster may be restored from a backup before the next connection. A move leaves no
                    // such gap.
                    self.is_known = false;
                    // Before `line` is dropped: the kernel knows when the connection ended only while the
                    // socket is open.
                    self.shared.report_down();
                    // The member may have stopped, so its address is dialled last.
                    self.addresses.retain(|other| *other != line.address);
                    self.addresses.push(line.address);
                }
                Disconnect::Moved(leader) => {
                    next = Some(*leader);
                    // The old connection stays open until the leases are attached to the new one, because its
                    // end would start their grace.
                    let shared = Arc::clone(&self.shared);
                    tokio::spawn(async move {
                        for _ in 0..LINGERS_MAX {
                            tokio::time::sleep(OLD_CONNECTION_LINGER).await;
                            if shared.observer().is_none_or(|heard| heard.is_attached()) {
                                break;
                            }
                        }
                        drop(line);
                    });
                }
            }
            self.forget_what_cannot_be_repeated();
        }
        self.shared.report_down();
        // Every request gets a reply, also one that the task has not taken from the inbox yet.
        let late = std::mem::take(&mut locked(&self.shared.inbox).asks);
        std::mem::take(&mut self.waiting).into_values().chain(late).for_each(WaitingRequest::stop);
    }

    /// Dials all endpoints until one answers. Returns `None` if the client is closed.
    async fn find_member(&mut self, is_first: bool) -> Option<OpenConnection> {
        let mut pause = PAUSE_MIN;
        loop {
            let (mut refusals, mut full) = (0, 0);
            let mut why = String::new();
            let mut dialling = self.dial_all_but(None);
            loop {
                // Requests keep arriving and expiring while no member answers.
                let until = self.next_deadline(Instant::NEVER);
                tokio::select! {
                    dialled = dialling.join_next() => match dialled {
                        Some(Ok(Ok(line))) => return Some(line),
                        Some(Ok(Err((address, error)))) => {
                            self.note_slow_dial(&error);
                            locked(&self.shared.trouble).unreached.insert(address, error.to_string());
                            full += usize::from(matches!(error, HandshakeError::ByPeer(HandshakeRefusal::Full)));
                            if is_for_good(&error) {
                                refusals += 1;
                                why = error.to_string();
                            }
                        }
                        Some(Err(_)) => {}
                        None => break,
                    },
                    () = self.shared.wakeup.notified() => {}
                    () = sleep_until(until) => {}
                }
                if !self.take_asks() {
                    return None;
                }
                self.expire();
            }
            // One member may be set up wrongly. Only if all refuse the client is it useless to wait.
            if refusals == self.addresses.len() {
                self.give_up_all(&ReplicaError::Unauthorized(why));
            } else if is_first && self.waits && full == self.addresses.len() {
                // A client that had a connection waits for room instead, so that its watches go on.
                self.give_up_all(&ReplicaError::Overloaded { limit: CLIENTS_LIMIT.into() });
            } else if self.waits {
                let first = self.waiting.first_key_value();
                if first.is_some_and(|(_, pending)| now() - pending.asked > LOGGED_AFTER) {
                    self.shared.log_unreached();
                }
            } else {
                self.give_up_all(&ReplicaError::TimedOut);
            }
            // Members may have replaced the addresses that the user gave. The user's addresses are tried
            // again too, because those from the members may be gone for good.
            for address in &self.endpoints.addresses {
                if !self.addresses.contains(address) {
                    self.addresses.push(address.clone());
                }
            }
            // The jitter keeps the clients of a failed member from all dialling at the same moment.
            let wait = pause / 2 + Duration::from_nanos(self.random.below(pause.as_nanos() as u64));
            pause = (pause * 2).min(PAUSE_MAX);
            let until = now() + wait;
            while now() < until {
                let wake = self.next_deadline(until);
                tokio::select! {
                    () = self.shared.wakeup.notified() => {}
                    () = sleep_until(wake) => {}
                }
                if !self.take_asks() {
                    return None;
                }
                self.expire();
            }
        }
    }

    fn note_slow_dial(&mut self, error: &HandshakeError) {
        if matches!(error, HandshakeError::TooSlow) {
            self.dial_timeout = (self.dial_timeout * 2).min(DIAL_MAX);
        }
    }

    /// Dials all endpoints except `here`, each [`STAGGER`] after the one before. An endpoint is not waited
    /// for before the next is dialled: leases may have only milliseconds to be attached to a new connection.
    fn dial_all_but(&self, here: Option<&str>) -> JoinSet<Result<OpenConnection, (String, HandshakeError)>> {
        let mut dialling = JoinSet::new();
        let elsewhere = self.addresses.iter().filter(|address| Some(address.as_str()) != here);
        for (position, address) in elsewhere.cloned().enumerate() {
            let (endpoints, timeout) = (Arc::clone(&self.endpoints), self.dial_timeout);
            dialling.spawn(async move {
                if position > 0 {
                    tokio::time::sleep(STAGGER * position as u32).await;
                }
                dial(&endpoints, &address, timeout).await.map_err(|error| (address, error))
            });
        }
        dialling
    }

    /// Dials all endpoints except `here`, and resolves to the first connection that is established.
    fn dial_another(&self, here: &str) -> DialResult {
        let mut dialling = self.dial_all_but(Some(here));
        Box::pin(async move {
            loop {
                match dialling.join_next().await {
                    Some(Ok(Ok(line))) => return Ok(line),
                    Some(_) => {}
                    None => return Err(HandshakeError::TooSlow),
                }
            }
        })
    }

    /// Exchanges messages with a member until the connection ends, the client is closed or the client moves
    /// to another member.
    #[expect(
        clippy::too_many_lines,
        reason = "one loop waits for everything that can happen to a connection"
    )]
    async fn serve_connection(&mut self, line: &mut OpenConnection) -> Disconnect {
        let OpenConnection { address: here, hello, version, parts, receiving, sending, .. } = line;
        let (hello, version) = (&*hello, *version);
        let out = ConnectionWriter { out: OutgoingBytes::new(OUT_BYTES_MAX), version };
        let shared = Arc::clone(&self.shared);
        let writing = out.out.run(sending, *parts, &shared.counters);
        tokio::pin!(writing);
        let mut frames = FrameReader::new(receiving, net::REPLY_PAYLOAD_MAX, version);
        // A client that has seen no revision yet has no history that could differ.
        self.is_known |= shared.observer().is_none_or(|heard| heard.seen() == 0);
        if self.is_known {
            self.send_all(&out);
        } else {
            out.ask_for_history();
        }
        // When the client last looked whether to ask who leads.
        let mut looked = Instant::ZERO;
        // A member closes connections that have been silent for `net::SILENCE_MAX`.
        let mut ping = now() + net::PING_EVERY;
        // Set while that question is unanswered: when it was sent, or when bytes last arrived since.
        let mut asked: Option<Instant> = None;
        // When the last question about the leader was sent, and the grace that the client has asked for.
        let (mut sent, mut wished) = (Instant::ZERO, Duration::ZERO);
        let mut moving: Option<DialResult> = None;
        // Whether the client leaves because the member is silent.
        let mut is_suspect = false;
        // Whether the connection is new or the inbox had news since the last look. An idle client asks
        // nothing.
        let mut fresh = true;
        // Whether the member has answered that it stops.
        let mut stopping = false;
        loop {
            if stopping {
                // Without this pause, the client would redial a stopping member in a busy loop if there is no
                // other member.
                if self.addresses.len() < 2 {
                    tokio::time::sleep(STOPPING).await;
                }
                return Disconnect::Lost;
            }
            let time = now();
            if !shared.runs_on_time(time) {
                return Disconnect::Lost;
            }
            if looked + self.look_every(fresh || asked.is_some(), time) <= time
                && (fresh || !self.waiting.is_empty())
            {
                if moving.is_none() && asked.is_some_and(|asked| time - asked > self.silence_max(asked)) {
                    // The member may only be slow, and leases are safe while the connection lasts. So the
                    // client leaves only once another member has answered.
                    moving = Some(self.dial_another(here));
                    is_suspect = true;
                }
                fresh = false;
                looked = time;
                if asked.is_none() {
                    (asked, sent) = (Some(time), time);
                    let ask = RequestEnvelope {
                        id: MEMBERS_REQUEST_ID,
                        timeout: SILENT,
                        ask: MemberRequest::Members,
                    };
                    out.write(Priority::Urgent, &[ask]);
                }
            }
            if ping <= time {
                ping = time + net::PING_EVERY;
                out.ping(None);
            }
            let look = looked + self.look_every(asked.is_some(), time);
            // The alarm stays the same from one request to the next, because an earlier one costs a system call.
            let wake = if self.waiting.is_empty() && look <= time { ping } else { look.min(ping) };
            let wake = self.next_deadline(wake);
            tokio::select! {
                _ = &mut writing => return Disconnect::Lost,
                // The read has no time limit to speak of, because the question about the leader detects
                // silence.
                read = frames.fill(Duration::from_secs(1 << 30), &shared.counters) => {
                    if read.is_err() {
                        return Disconnect::Lost;
                    }
                    // The answer may be behind a large reply, or the member is still receiving a large request.
                    asked = asked.map(|_| now());
                    // The member lives, so the search for another one ends. A move to the leader goes on.
                    if std::mem::take(&mut is_suspect) {
                        moving = None;
                    }
                }
                () = shared.wakeup.notified() => fresh = true,
                () = sleep_until(wake) => {}
                moved = poll(&mut moving) => {
                    moving = None;
                    is_suspect = false;
                    match moved {
                        Ok(line) if self.may_move() => return Disconnect::Moved(Box::new(line)),
                        Ok(_) => {}
                        Err(error) => self.note_slow_dial(&error),
                    }
                }
            }
            loop {
                match frames.take() {
                    Ok(Some(frame)) if frame.kind == REPLIES => {
                        let Some(replies) = replies_in(frame) else { return Disconnect::Lost };
                        for AnswerEnvelope { id, reply } in replies {
                            if id == REVISION_REQUEST_ID {
                                if !self.handle_revision(&out, reply).await {
                                    return Disconnect::Closed;
                                }
                            } else if id == MEMBERS_REQUEST_ID {
                                // Only a member that closes sends this answer without being asked.
                                let is_closing = asked.take().is_none();
                                if !is_closing {
                                    self.ask_for_grace(&out, now() - sent, &mut wished);
                                }
                                if moving.is_none() {
                                    // After a move, a large value that is on its way is sent again, so the client
                                    // moves only if it must.
                                    let leader = self.leader_elsewhere(hello, reply);
                                    moving =
                                        leader.filter(|_| is_closing || self.uploading_since().is_none());
                                }
                            } else {
                                stopping |= !self.answer(id, reply);
                            }
                        }
                    }
                    Ok(Some(frame)) if frame.kind == net::PING => shared.note_grace(frame),
                    Ok(Some(_)) | Err(_) => return Disconnect::Lost,
                    Ok(None) => break,
                }
            }
            // Until the history is confirmed, new requests only wait: their stamps and leases might be those
            // of other clients.
            let first = self.next;
            if !self.take_asks() {
                if self.is_known {
                    // Requests that were submitted before the close get a moment to leave.
                    self.send(&out, first..self.next);
                    out.out.close();
                    let _ = tokio::time::timeout(SLACK, &mut writing).await;
                }
                return Disconnect::Closed;
            }
            if self.is_known {
                self.send(&out, first..self.next);
            }
            self.expire();
        }
    }

    /// Handles the member's reply about the current revision. If the cluster has the history that this client
    /// has seen, sends all waiting requests; if the reply does not say, asks again. Returns `false` if the
    /// history differs.
    async fn handle_revision(&mut self, out: &ConnectionWriter, history: MemberResult) -> bool {
        match self.shared.judge_history(history) {
            Some(true) => {
                self.is_known = true;
                self.send_all(out);
            }
            Some(false) => return false,
            None => {
                tokio::time::sleep(STOPPING).await;
                out.ask_for_history();
            }
        }
        true
    }

    /// Sends all waiting requests over this connection.
    fn send_all(&mut self, out: &ConnectionWriter) {
        let all: Vec<u64> = self.waiting.keys().copied().collect();
        self.send(out, all);
    }

    /// Returns the interval between two questions about the leader. The interval is longer when all requests
    /// have waited for long, as requests that queue for a lock do.
    fn look_every(&self, soon: bool, time: Instant) -> Duration {
        let latest = self.waiting.last_key_value().map(|(_, pending)| time - pending.asked);
        let patient = latest.filter(|_| !soon && self.leaderless == 0).unwrap_or_default();
        (patient / 2).clamp(LOOK_EVERY, LOOK_MAX)
    }

    /// Learns the members' addresses from `reply`. Returns an attempt to connect to the leader, if another
    /// member leads, or to the next address, if the member has known of no leader twice in a row.
    fn leader_elsewhere(&mut self, here: &Hello, reply: MemberResult) -> Option<DialResult> {
        let Ok(MemberAnswer::Members { leader, members, .. }) = reply else { return None };
        if self.endpoints.stays {
            return None;
        }
        let known = members.iter().filter(|member| !member.address.is_empty());
        let addresses: Vec<String> = known.map(|member| member.address.clone()).collect();
        // A member that waits for the others at its first start names none, and the known addresses stay.
        if !addresses.is_empty() {
            self.addresses = addresses;
        }
        let address = match leader {
            Some(leader) if leader == here.id => {
                self.leaderless = 0;
                locked(&self.shared.trouble).leaderless = None;
                return None;
            }
            Some(leader) => members.into_iter().find(|member| member.id == leader)?.address,
            // The first time, an election may be under way. The second time, this member may be cut off from
            // the majority that has a leader.
            None => {
                self.leaderless += 1;
                let missing = if members.is_empty() {
                    "waits for the other members: at the first start all of them must run"
                } else {
                    "knows of no leader: a majority of the members must run"
                };
                locked(&self.shared.trouble).leaderless = Some(format!("{} {missing}", here.address));
                let elsewhere = self.addresses.iter().position(|address| *address == here.address);
                let next = elsewhere.map_or(0, |position| (position + 1) % self.addresses.len());
                if self.leaderless < 2 {
                    return None;
                }
                self.addresses[next].clone()
            }
        };
        if address.is_empty() || address == here.address {
            return None;
        }
        self.leaderless = 0;
        let (endpoints, timeout) = (Arc::clone(&self.endpoints), self.dial_timeout);
        Some(Box::pin(async move { dial(&endpoints, &address, timeout).await }))
    }

    /// Asks the member to keep the client's leases for as long as the client needs to connect again: a few round trips,
    /// which take long if the member is far away or a machine is busy.
    fn ask_for_grace(&mut self, out: &ConnectionWriter, round_trip: Duration, wished: &mut Duration) {
        // The estimate rises at once and falls slowly, because a grace that is too short loses locks.
        self.round_trip = round_trip.max(self.round_trip * 7 / 8);
        let needed = self.round_trip * RECONNECT_ROUNDS;
        let needed = if needed > GRACE_DEFAULT { needed } else { Duration::ZERO };
        // Round trips vary, and small changes are not worth a message.
        if needed.abs_diff(*wished) > *wished / 4 {
            *wished = needed;
            out.ping(Some(needed));
        }
    }

    /// Returns after how much silence the client looks for another member, if it last heard from this one at `heard`.
    fn silence_max(&self, heard: Instant) -> Duration {
        // Elsewhere a large request begins anew. So the client waits for as long as that would lose: then it never takes
        // more than twice the time that would have been best.
        self.uploading_since().map_or(SILENT, |since| (heard - since).max(SILENT_UPLOADING))
    }

    /// Returns since when a large request is under way, if there is one.
    fn uploading_since(&self) -> Option<Instant> {
        let large = |pending: &&WaitingRequest| pending.sent > 0 && weight(&pending.ask) >= LARGE;
        self.waiting.values().find(large).map(|pending| pending.asked)
    }

    /// Whether the client may move to another member: not while a request is under way that must not be
    /// repeated.
    fn may_move(&self) -> bool {
        self.waiting.values().all(|pending| pending.sent == 0 || pending.ask.is_repeatable())
    }

    /// Takes the submitted requests from the inbox. Returns whether the client is still open.
    fn take_asks(&mut self) -> bool {
        let mut inbox = locked(&self.shared.inbox);
        let (asks, closed) = (std::mem::take(&mut inbox.asks), inbox.closed);
        let unwatched = std::mem::take(&mut inbox.unwatched);
        drop(inbox);
        for pending in asks {
            if self.waiting.len() >= WAITING_MAX {
                pending
                    .hears
                    .last(Err(ReplicaError::Overloaded { limit: "the limit of waiting requests".into() }));
                continue;
            }
            if let AnswerListener::Each(number, _) = pending.hears {
                self.watches.insert(number, self.next);
            }
            self.deadlines.insert((pending.deadline, self.next));
            self.waiting.insert(self.next, pending);
            self.next += 1;
        }
        // Watches are ended after the new requests are taken, because one may be opened and closed in the
        // same batch.
        for number in unwatched {
            let Some(id) = self.watches.remove(&number) else { continue };
            // The member knows only those watches whose requests were sent.
            if self.remove(id).is_some_and(|pending| pending.sent > 0) {
                self.unwanted.push(id);
            }
        }
        !closed
    }

    fn send(&mut self, out: &ConnectionWriter, ids: impl IntoIterator<Item = u64>) {
        let time = now();
        // Commands keep their order, and everything else passes them: a lease is renewed between two large
        // values.
        let mut commands = Vec::new();
        // Watches end first, so that they make room for new ones.
        let unwatch =
            |id| RequestEnvelope { id: UNWATCH, timeout: Duration::MAX, ask: MemberRequest::Unwatch(id) };
        let mut asks: Vec<_> = self.unwanted.drain(..).map(unwatch).collect();
        let (mut ask_bytes, mut command_bytes) = (0, 0);
        for id in ids {
            let Some(pending) = self.waiting.get_mut(&id) else { continue };
            // A member closes the connection after a request that it does not know, so such a request fails
            // here. On this error a watcher asks for each batch instead of subscribing.
            let is_report = matches!(pending.ask, MemberRequest::Report(_));
            if (pending.is_watch() && out.version < WATCHES) || (is_report && out.version < REPORTS) {
                if let Some(pending) = self.remove(id) {
                    pending.hears.last(Err(ReplicaError::Malformed));
                }
                continue;
            }
            pending.sent += 1;
            // The end of a session counts as a command, because it must not overtake the commands of the
            // session.
            let (priority, queue, bytes) =
                if matches!(pending.ask, MemberRequest::Command { .. } | MemberRequest::CloseSession(_)) {
                    (Priority::Bulk, &mut commands, &mut command_bytes)
                } else {
                    (Priority::Urgent, &mut asks, &mut ask_bytes)
                };
            *bytes += weight(&pending.ask);
            queue.push(RequestEnvelope { id, timeout: pending.deadline - time, ask: pending.ask.clone() });
            if *bytes >= FRAME_BYTES {
                out.write(priority, queue);
                queue.clear();
                *bytes = 0;
            }
        }
        out.write(Priority::Urgent, &asks);
        out.write(Priority::Bulk, &commands);
    }

    /// Removes the waiting request with this id and returns it.
    fn remove(&mut self, id: u64) -> Option<WaitingRequest> {
        let pending = self.waiting.remove(&id)?;
        self.deadlines.remove(&(pending.deadline, id));
        if let AnswerListener::Each(number, _) = pending.hears {
            self.watches.remove(&number);
        }
        Some(pending)
    }

    /// Passes a reply to the request's listener. Returns `false` if the member is stopping: the request then
    /// stays, to be sent to another member.
    fn answer(&mut self, id: u64, reply: MemberResult) -> bool {
        // A watch stays in `waiting` for further replies, until an error or its listener ends it.
        if let Some(WaitingRequest { hears: AnswerListener::Each(_, hear), .. }) = self.waiting.get_mut(&id)
            && reply.is_ok()
        {
            if !hear(reply) {
                self.remove(id);
                self.unwanted.push(id);
            }
            return true;
        }
        let may_repeat = self.waiting.get(&id).is_some_and(|pending| pending.ask.is_repeatable());
        if matches!(reply, Err(ReplicaError::Stopped(_))) && may_repeat {
            return false;
        }
        if let Some(pending) = self.remove(id) {
            pending.take(reply);
        }
        true
    }

    /// Fails all waiting requests, because no member was reached or none accepts this client.
    fn give_up_all(&mut self, error: &ReplicaError) {
        self.deadlines.clear();
        for pending in std::mem::take(&mut self.waiting).into_values() {
            pending.give_up(error.clone());
        }
    }

    /// Fails the requests that were sent over the ended connection and must not be repeated. Their outcomes
    /// are unknown.
    fn forget_what_cannot_be_repeated(&mut self) {
        // A watch may have received events. Only its watcher knows from which revision to continue.
        let ends =
            |pending: &WaitingRequest| pending.sent > 0 && (pending.is_watch() || !pending.ask.is_repeatable());
        let gone: Vec<u64> =
            self.waiting.iter().filter(|(_, pending)| ends(pending)).map(|(id, _)| *id).collect();
        // Subscriptions end with their connection, so the next member need not be told.
        self.unwanted.clear();
        for id in gone {
            if let Some(pending) = self.remove(id) {
                pending.give_up(ReplicaError::TimedOut);
            }
        }
    }

    /// Fails the requests whose time is over.
    fn expire(&mut self) {
        let time = now();
        while let Some(&(deadline, id)) = self.deadlines.first() {
            let due = self.waiting.get(&id).is_none_or(|pending| pending.due() <= time);
            if !due {
                break;
            }
            self.deadlines.remove(&(deadline, id));
            if let Some(pending) = self.remove(id) {
                pending.give_up(ReplicaError::TimedOut);
            }
        }
    }

    /// Returns when the next request expires, or `until` if that is earlier.
    fn next_deadline(&self, until: Instant) -> Instant {
        let first = self.deadlines.first().and_then(|(_, id)| self.waiting.get(id));
        first.map_or(until, |pending| pending.due().min(until))
    }
}

impl SharedConnection {
    /// Hands a request to the client's thread.
    fn submit(&self, deadline: Instant, ask: MemberRequest, hears: AnswerListener) {
        let pending = WaitingRequest { deadline, ask, hears, asked: now(), sent: 0 };
        let mut inbox = locked(&self.inbox);
        if inbox.closed {
            drop(inbox);
            pending.stop();
            return;
        }
        inbox.asks.push(pending);
        let first = inbox.asks.len() == 1;
        drop(inbox);
        // The thread takes the whole inbox, so only the first request need wake it.
        if first {
            self.wakeup.notify_one();
        }
    }

    /// Notes the grace that a member has granted in a ping.
    fn note_grace(&self, ping: frame::Frame) {
        if let Ok(granted) = Duration::from_bytes(ping.payload, ping.version) {
            self.grace.store(granted.as_nanos() as u64, Ordering::Relaxed);
        }
    }

    fn report_up(&self, connection: MemberConnection, socket: RawFd) {
        // A grace holds for one connection. `Relaxed` is enough, because no other data are published with it.
        self.grace.store(0, Ordering::Relaxed);
        *locked(&self.connection) = Some(LiveConnection { connection, socket, ran: now() });
        let mut trouble = locked(&self.trouble);
        trouble.unreached.clear();
        trouble.leaderless = None;
        drop(trouble);
        if let Some(heard) = self.observer() {
            heard.up(connection);
        }
    }

    /// Reports that the connection has ended. Its socket must still be open: observers ask the kernel when
    /// the end came.
    fn report_down(&self) {
        let is_up = locked(&self.connection).is_some();
        if let Some(heard) = self.observer().filter(|_| is_up) {
            heard.down();
        }
        *locked(&self.connection) = None;
    }

    /// Returns the connection and when it ended, if it has ended. Either the kernel says so, or the client's
    /// thread has not run for so long that the member has given the connection up.
    fn ended(&self) -> Option<(MemberConnection, Instant)> {
        // The lock is held until the kernel has answered, so that the socket is not closed and its descriptor
        // reused meanwhile.
        let up = locked(&self.connection);
        let LiveConnection { connection, socket, ran } = (*up)?;
        let time = now();
        if time - ran > STALL_MAX {
            return Some((connection, ran + STALL_MAX));
        }
        let gone = socket::gone_for(socket)?;
        drop(up);
        let at = Instant::from_nanos(time.as_nanos().saturating_sub(gone.as_nanos() as u64));
        // The last packet of an idle connection may be old, but the connection was still established at
        // `ran`.
        Some((connection, at.max(ran)))
    }

    /// Notes that the client's thread runs. Returns `false` if it has not run for so long that the member has
    /// ended the connection, or is about to.
    fn runs_on_time(&self, time: Instant) -> bool {
        let mut up = locked(&self.connection);
        let Some(up) = &mut *up else { return false };
        // The kernel is asked only now and then, because that costs as much as sending a request.
        if time - up.ran < RAN_EVERY {
            return true;
        }
        let is_late = time - up.ran > STALL_MAX;
        // `ran` stays behind once the connection has ended, because `ended` takes it for an instant before
        // the end.
        if !is_late && socket::gone_for(up.socket).is_none() {
            up.ran = time;
        }
        !is_late
    }

    /// Logs a warning for each address at which no member was reached, once per address.
    fn log_unreached(&self) {
        let ConnectionTrouble { unreached, logged, .. } = &mut *locked(&self.trouble);
        for (address, why) in unreached.iter().filter(|(address, _)| logged.insert((*address).clone())) {
            tracing::warn!("no member could be reached at {address} yet: {why}");
        }
    }

    /// Whether the cluster has the history that this client has seen. Returns `None` if the reply does not
    /// say.
    fn judge_history(&self, reply: MemberResult) -> Option<bool> {
        let Ok(MemberAnswer::Queried(answer)) = reply else { return None };
        let answer = store::StoreAnswer::from_bytes(answer, store::VERSION).ok()?;
        Some(self.observer().is_none_or(|heard| heard.knows(answer.revision)))
    }

    fn observer(&self) -> Option<Arc<dyn ConnectionObserver>> {
        locked(&self.observer).as_ref().and_then(Weak::upgrade)
    }
}

impl ConnectionTrouble {
    /// Describes the trouble for the user, with what can be done about it.
    fn describe(&self, is_connected: bool) -> Option<String> {
        if is_connected {
            return self.leaderless.clone();
        }
        let (first, _) = self.unreached.first_key_value()?;
        let each: Vec<String> =
            self.unreached.iter().map(|(address, why)| format!("{address}: {why}")).collect();
        Some(format!(
            "no member could be reached ({}); if none runs, `coterie member NAME --data-dir FOLDER --listen {first}` starts one",
            each.join("; ")
        ))
    }
}

async fn dial(
    endpoints: &Endpoints,
    address: &str,
    timeout: Duration,
) -> Result<OpenConnection, HandshakeError> {
    if let Some(secret) = &endpoints.secret {
        // After an error the earlier secret is tried. If that is out of date, the members refuse it.
        let _ = secret.reload(ConnectionParty::Client);
    }
    let reach = |secret: Option<Secret>| async move {
        let mut stream = net::connect(address, endpoints.tls.as_ref()).await?;
        // A forked child's copy of the socket would keep the connection, and so the locks, after this process
        // has died.
        let mark = MarkedDescriptor::of(stream.tcp());
        let own = Hello {
            party: ConnectionParty::Client,
            cluster: endpoints.cluster.clone(),
            id: NodeId(0),
            name: String::new(),
            address: String::new(),
            formed: false,
            observes: false,
            members: Vec::new(),
        };
        let agreement = net::dial_in(&mut stream, &own, VERSION, secret.as_ref()).await?;
        let parts = agreement.parts();
        let Agreement { hello, version, .. } = agreement;
        let (address, socket) = (address.to_owned(), stream.tcp().as_raw_fd());
        let (receiving, sending) = stream.split();
        Ok(OpenConnection { address, hello, socket, version, parts, receiving, sending, _mark: mark })
    };
    let reach = net::with_each_secret(endpoints.secret.as_ref(), reach);
    tokio::time::timeout(timeout, reach).await.unwrap_or(Err(HandshakeError::TooSlow))
}

/// Whether dialling again would not help.
fn is_for_good(refused: &HandshakeError) -> bool {
    match refused {
        HandshakeError::Here(refusal) | HandshakeError::ByPeer(refusal) => {
            matches!(
                refusal,
                HandshakeRefusal::Secret | HandshakeRefusal::OtherCluster | HandshakeRefusal::Version { .. }
            )
        }
        // TLS reports rejected certificates, at either end, as errors of these kinds.
        HandshakeError::Network(error) => {
            matches!(error.kind(), std::io::ErrorKind::PermissionDenied | std::io::ErrorKind::InvalidData)
        }
        HandshakeError::Encrypted => true,
        HandshakeError::TooSlow | HandshakeError::Garbage(_) => false,
    }
}

/// Returns the approximate encoded size of a request, in bytes.
fn weight(ask: &MemberRequest) -> usize {
    64 + match ask {
        MemberRequest::Command { command, .. } => command.len(),
        MemberRequest::Query { query, .. } => query.len(),
        _ => 0,
    }
}

/// Writes frames to a connection, in the version that both ends agreed on.
struct ConnectionWriter {
    out: OutgoingBytes,
    version: u16,
}

impl ConnectionWriter {
    fn write(&self, priority: Priority, asks: &[RequestEnvelope]) {
        if asks.is_empty() {
            return;
        }
        // If the queue is full, the frame is dropped and its requests fail at their deadlines: a member that
        // reads nothing is about to be left.
        self.out.push(priority, |out| {
            frame::write_in(self.version, ASKS, 0, out, |payload| asks.encode(payload));
        });
    }

    /// Asks for the cluster's current revision, confirmed by a quorum or by the leader's lease.
    fn ask_for_history(&self) {
        // Any query will do, because each answer names the revision. This one returns no data.
        let range = RangeQuery { count_only: true, ..RangeQuery::one(Bytes::from_static(b"\0")) };
        let ask = MemberRequest::Query {
            query: StoreQuery::Range(range).to_bytes(),
            consistency: Consistency::Lease,
        };
        self.write(Priority::Urgent, &[RequestEnvelope { id: REVISION_REQUEST_ID, timeout: SILENT, ask }]);
    }

    fn ping(&self, grace: Option<Duration>) {
        self.out.push(Priority::Urgent, |out| net::ping(self.version, grace, out));
    }
}

async fn sleep_until(until: Instant) {
    tokio::time::sleep((until - now()).min(Duration::from_secs(3600))).await;
}

/// Awaits `future` if there is one; otherwise waits forever.
async fn poll<F: Future + Unpin>(future: &mut Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
