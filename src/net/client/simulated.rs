//! A cluster in simulated time, for testing applications.
//!
//! The clients and the member are the real ones. Only the network between them is simulated, and it can only delay or
//! lose what passes through it. So a client sees nothing here that it could not see in production. Nothing happens
//! between two calls of [`SimulatedCluster::advance`].

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::Encode;
use coterie_core::raft::RaftSettings;
use coterie_core::replica::asks::{MemberRequest, MemberResult, ReplicaError};
use coterie_core::store::{Contents, LeaseId, Revision, StoreCommand};

use super::calls::ClientInner;
use super::memory_driver::{MEMBER, MemoryDriver, MemoryInput};
use super::transport::{AnswerHandler, Transport};
use crate::system::locked;

/// The number of a simulated process. Faults strike all of its connections together.
pub type Host = u64;

/// A fault of a [`Host`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostFault {
    /// The process does not run, so it renews no lease and reads no answer.
    Pause,
    /// The process cannot reach the member.
    Outage,
    /// An outage that begins when the process sends its next command.
    Unknown {
        /// Whether the member receives that command.
        is_applied: bool,
    },
}

/// A member, its clients' connections, and a clock.
pub struct SimulatedCluster {
    /// The time in nanoseconds.
    now: AtomicU64,
    member: Mutex<MemoryDriver>,
    network: Mutex<Network>,
}

#[derive(Default)]
struct Network {
    hosts: BTreeMap<Host, HostState>,
    /// The open connections, by number.
    connections: BTreeMap<u64, (Host, Weak<ClientInner>)>,
    /// The requests that wait for their answer, in the order of their numbers.
    requests: Vec<Request>,
    /// The inputs that no fault can keep from the member.
    inputs: Vec<MemoryInput>,
    /// The latest number of a connection or a request.
    count: u64,
}

#[derive(Clone, Copy, Default)]
struct HostState {
    paused_until: Instant,
    cut_until: Instant,
    /// A [`HostFault::Unknown`] that has not begun: whether the command is applied, and when the outage ends.
    armed: Option<(bool, Instant)>,
}

struct Request {
    number: u64,
    connection: u64,
    host: Host,
    deadline: Instant,
    /// `None` once the member has received the request.
    ask: Option<MemberRequest>,
    only_reads: bool,
    /// Whether the request has left the client, so that the client cannot know its outcome without an answer.
    is_sent: bool,
    answer: Option<MemberResult>,
    respond: AnswerHandler,
}

struct SimulatedConnection {
    cluster: Arc<SimulatedCluster>,
    host: Host,
    number: u64,
}

/// The only member needs no heartbeats, and rare ones let time pass faster.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// The extra time that a request waits after its deadline, so that the member's own timeout reply can arrive.
const SLACK: Duration = Duration::from_millis(1);

impl SimulatedCluster {
    /// Returns an empty cluster at [`Instant::ZERO`], when the wall clock shows `since_1970`.
    pub fn new(since_1970: Duration) -> Arc<Self> {
        let raft = RaftSettings {
            heartbeat_interval: HEARTBEAT_INTERVAL,
            election_timeout: 2 * HEARTBEAT_INTERVAL,
            ..RaftSettings::default()
        };
        let mut member = MemoryDriver::start(Instant::ZERO, &raft);
        member.handle(Instant::ZERO, vec![MemoryInput::WallClock(since_1970)]);
        Arc::new(Self { now: AtomicU64::new(0), member: Mutex::new(member), network: Mutex::default() })
    }

    /// Returns the simulated time.
    pub fn now(&self) -> Instant {
        Instant::from_nanos(self.now.load(Ordering::Relaxed))
    }

    /// Returns the store's revision.
    pub fn revision(&self) -> Revision {
        locked(&self.member).revision()
    }

    /// Returns the store's whole state, with the earlier versions of its keys.
    pub fn contents(&self) -> Contents {
        locked(&self.member).contents()
    }

    /// Opens a connection of a host.
    pub fn connect(self: &Arc<Self>, host: Host) -> Arc<dyn Transport> {
        let mut network = locked(&self.network);
        let number = network.next_number();
        network.connections.insert(number, (host, Weak::new()));
        Arc::new(SimulatedConnection { cluster: Arc::clone(self), host, number })
    }

    /// Begins a fault that lasts until `until`.
    pub fn strike(&self, host: Host, fault: HostFault, until: Instant) {
        let mut network = locked(&self.network);
        let state = network.hosts.entry(host).or_default();
        match fault {
            HostFault::Pause => state.paused_until = state.paused_until.max(until),
            HostFault::Outage => state.cut_until = state.cut_until.max(until),
            HostFault::Unknown { is_applied } => state.armed = Some((is_applied, until)),
        }
    }

    /// Ends all faults now.
    pub fn heal(&self) {
        locked(&self.network).hosts.clear();
    }

    /// Ends a host's process, whose connections close without a last request.
    pub fn kill(&self, host: Host) {
        for client in self.clients(|whose, _| whose == host) {
            client.abandon("its simulated process has ended".to_owned());
            // A client that was closing has an open connection still. Its delayed tasks would keep it alive.
            client.transport.close();
            client.revoke_leases(drop);
        }
    }

    /// Revokes a lease, and tells its holder at once.
    pub fn end_lease(&self, lease: LeaseId) {
        for client in self.clients(|_, _| true) {
            client.leases.lose(lease);
        }
        let ask = MemberRequest::Command { stamp: None, command: StoreCommand::Revoke { lease }.to_bytes() };
        let input =
            MemoryInput::Ask { connection: 0, deadline: Instant::NEVER, ask, respond: Box::new(drop) };
        locked(&self.network).inputs.push(input);
    }

    /// Lets time pass until `until`, or until a client has got an answer or done some work. Returns the new time.
    pub fn advance(self: &Arc<Self>, until: Instant) -> Instant {
        let mut has_news = false;
        loop {
            let time = self.now();
            match self.step(time) {
                None => has_news = true,
                Some(_) if has_news || time >= until => return time,
                Some(next) => self.now.store(next.clamp(time, until).as_nanos(), Ordering::Relaxed),
            }
        }
    }

    /// Does what is due at `time`. Returns when more is due, or `None` if a client was active.
    fn step(self: &Arc<Self>, time: Instant) -> Option<Instant> {
        let mut next = Some(Instant::NEVER);
        for client in self.clients(|_, host| host.paused_until <= time) {
            next = next.min(client.run_due_actions());
        }
        let inputs = self.take_inputs(time);
        let mut member = locked(&self.member);
        if !inputs.is_empty() || member.next_alarm() <= time {
            member.handle(time, inputs);
        }
        let alarm = member.next_alarm();
        drop(member);
        let mut network = locked(&self.network);
        let answers = network.take_answers(time);
        let change = network.next_change(time);
        drop(network);
        for (respond, answer) in answers {
            respond(answer);
            next = None;
        }
        next.map(|next| next.min(alarm).min(change))
    }

    /// Returns the open clients whose host is selected.
    fn clients(&self, select: impl Fn(Host, HostState) -> bool) -> Vec<Arc<ClientInner>> {
        let network = locked(&self.network);
        let selected = network.connections.values().filter(|(host, _)| select(*host, network.host(*host)));
        selected.filter_map(|(_, client)| client.upgrade()).collect()
    }

    /// Takes the inputs that reach the member now.
    fn take_inputs(self: &Arc<Self>, time: Instant) -> Vec<MemoryInput> {
        let Network { hosts, requests, inputs, .. } = &mut *locked(&self.network);
        let mut inputs = std::mem::take(inputs);
        for request in requests {
            let host = hosts.entry(request.host).or_default();
            if host.cut_until > time || request.ask.is_none() {
                continue;
            }
            request.is_sent = true;
            let is_command = matches!(request.ask, Some(MemberRequest::Command { .. }));
            if let Some((is_applied, until)) = host.armed.take_if(|(_, until)| is_command && *until > time) {
                host.cut_until = until;
                if !is_applied {
                    continue;
                }
            }
            let Request { number, connection, deadline, .. } = *request;
            let cluster = Arc::downgrade(self);
            let respond = Box::new(move |answer| {
                if let Some(cluster) = cluster.upgrade() {
                    locked(&cluster.network).answer(number, answer);
                }
            });
            inputs.extend(request.ask.take().map(|ask| MemoryInput::Ask {
                connection,
                deadline,
                ask,
                respond,
            }));
        }
        inputs
    }
}

impl Network {
    const fn next_number(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    fn host(&self, host: Host) -> HostState {
        self.hosts.get(&host).copied().unwrap_or_default()
    }

    /// Stores the member's answer, unless its client has stopped waiting.
    fn answer(&mut self, number: u64, answer: MemberResult) {
        if let Ok(index) = self.requests.binary_search_by_key(&number, |request| request.number) {
            self.requests[index].answer = Some(answer);
        }
    }

    /// Takes the answers that reach their clients now, and the errors of the requests that have timed out.
    fn take_answers(&mut self, time: Instant) -> Vec<(AnswerHandler, MemberResult)> {
        let hosts = &self.hosts;
        let ended = self.requests.extract_if(.., |request| {
            let host = hosts.get(&request.host).copied().unwrap_or_default();
            if host.paused_until > time {
                return false;
            }
            if host.cut_until <= time && request.answer.is_some() {
                return true;
            }
            let is_overdue = request.deadline + SLACK <= time;
            if is_overdue {
                request.answer = None;
            }
            is_overdue
        });
        ended.map(|request| request.end(ReplicaError::TimedOut)).collect()
    }

    /// Returns when the next fault ends or the next request times out.
    fn next_change(&self, time: Instant) -> Instant {
        let faults = self.hosts.values().flat_map(|host| [host.paused_until, host.cut_until]);
        let deadlines = self.requests.iter().map(|request| request.deadline + SLACK);
        faults.chain(deadlines).filter(|at| *at > time).min().unwrap_or(Instant::NEVER)
    }
}

impl Request {
    /// Returns the callback and its result. Without an answer, that is `error` if the request had no effect.
    fn end(self, error: ReplicaError) -> (AnswerHandler, MemberResult) {
        let error = if self.is_sent && !self.only_reads { ReplicaError::Unknown } else { error };
        (self.respond, self.answer.unwrap_or(Err(error)))
    }
}

const fn closed() -> ReplicaError {
    ReplicaError::Stopped(std::borrow::Cow::Borrowed("the client is closed"))
}

impl Transport for SimulatedConnection {
    fn submit(&self, timeout: Duration, ask: MemberRequest, respond: AnswerHandler) {
        let mut network = locked(&self.cluster.network);
        if !network.connections.contains_key(&self.number) {
            drop(network);
            return respond(Err(closed()));
        }
        let request = Request {
            number: network.next_number(),
            connection: self.number,
            host: self.host,
            deadline: self.now() + timeout,
            only_reads: ask.only_reads(),
            ask: Some(ask),
            is_sent: false,
            answer: None,
            respond,
        };
        network.requests.push(request);
    }

    fn now(&self) -> Instant {
        self.cluster.now()
    }

    fn is_simulated(&self) -> bool {
        true
    }

    fn member(&self) -> Option<NodeId> {
        (locked(&self.cluster.network).host(self.host).cut_until <= self.now()).then_some(MEMBER)
    }

    fn hold(&self, lease: LeaseId, attachment: u64) {
        self.submit(Duration::MAX, MemberRequest::Hold { lease, attachment }, Box::new(drop));
    }

    fn trouble(&self) -> Option<String> {
        self.member().is_none().then(|| "no member could be reached (a simulated outage)".to_owned())
    }

    fn listen(&self, observer: Weak<ClientInner>) {
        locked(&self.cluster.network).connections.insert(self.number, (self.host, observer));
    }

    fn close(&self) {
        let mut network = locked(&self.cluster.network);
        if network.connections.remove(&self.number).is_none() {
            return;
        }
        // In an outage the member does not see the connection close, and its leases last for their time to live.
        if network.host(self.host).cut_until <= self.now() {
            network.inputs.push(MemoryInput::Closed(self.number));
        }
        let pending = network.requests.extract_if(.., |request| request.connection == self.number);
        let pending: Vec<_> = pending.map(|request| request.end(closed())).collect();
        drop(network);
        for (respond, answer) in pending {
            respond(answer);
        }
    }
}

impl Drop for SimulatedConnection {
    fn drop(&mut self) {
        self.close();
    }
}
