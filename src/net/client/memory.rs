//! The `memory:` cluster. Its single member runs in a thread of this process. It has the same state machine
//! as other members, but no write-ahead log on disk. Its data is discarded when its last client is gone.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use coterie_core::base::executor::{Executor, ExecutorTask, NoJournal};
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::Application;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::raft::{self, Membership};
use coterie_core::replica::asks::{MemberAnswer, MemberInfo, MemberRequest, MemberResult, ReplicaError};
use coterie_core::replica::{
    ConnectionLeases, Machine, Replica, ReplicaRequest, ReplicaSettings, SessionLimits, SnapshotStore,
};
use coterie_core::store::{LeaseId, Store, StoreLimits};
use crossbeam_channel::{Receiver, SendError, Sender};

use super::now;
use super::transport::{AnswerHandler, Transport};
use crate::system::{WallClockWatch, locked};

/// A member that runs in a thread of this process.
pub struct MemoryMember {
    inputs: Sender<MemoryInput>,
    users: Mutex<MemoryUsers>,
    thread: Option<JoinHandle<()>>,
}

/// A client's connection to a [`MemoryMember`].
struct MemoryConnection {
    memory: Arc<MemoryMember>,
    number: u64,
    closed: AtomicBool,
}

#[derive(Default)]
struct MemoryUsers {
    /// The number of connections opened so far, used to number the next connection.
    connections: u64,
    /// The number of open connections.
    open: u64,
    /// The number of callers that have asked for this member by its name and are about to connect.
    awaited: u64,
}

enum MemoryInput {
    Ask { connection: u64, deadline: Instant, ask: MemberRequest, respond: AnswerHandler },
    Closed(u64),
    Stop,
}

const MEMBER: NodeId = NodeId(1);
const NAME: &str = "memory";
/// The error for requests that the member will never answer.
const STOPPED: ReplicaError = ReplicaError::Stopped(Cow::Borrowed("the cluster in memory was closed"));

/// The named members, keyed by process id and name. A forked child must not find its parent's members,
/// because their threads do not exist in the child.
static NAMED: Mutex<BTreeMap<(u32, String), Weak<MemoryMember>>> = Mutex::new(BTreeMap::new());

impl MemoryMember {
    /// Starts an unnamed member. Only the caller can connect to it.
    pub fn start() -> std::io::Result<Arc<Self>> {
        let (inputs, received) = crossbeam_channel::unbounded();
        let thread = std::thread::Builder::new().name("coterie-memory".to_owned());
        let thread = thread.spawn(move || MemoryDriver::new().drive(&received))?;
        Ok(Arc::new(Self { inputs, users: Mutex::default(), thread: Some(thread) }))
    }

    /// Returns the member of that name, which all callers in this process share. Starts the member if there
    /// is none.
    pub fn named(name: &str) -> std::io::Result<Arc<Self>> {
        let mut named = locked(&NAMED);
        named.retain(|_, memory| memory.strong_count() > 0);
        let key = (std::process::id(), name.to_owned());
        // Do not reuse a member that all clients have left. Such a member may still exist while a thread handles its
        // last answer.
        if let Some(memory) = named.get(&key).and_then(Weak::upgrade)
            && memory.await_one_more()
        {
            return Ok(memory);
        }
        let memory = Self::start()?;
        // Count this caller in `awaited`. Otherwise the member would look abandoned to other callers until
        // this caller connects.
        locked(&memory.users).awaited += 1;
        named.insert(key, Arc::downgrade(&memory));
        Ok(memory)
    }

    /// Opens a new connection.
    pub fn connect(self: &Arc<Self>) -> Arc<dyn Transport> {
        let mut users = locked(&self.users);
        users.connections += 1;
        users.open += 1;
        users.awaited = users.awaited.saturating_sub(1);
        let (memory, number) = (Arc::clone(self), users.connections);
        Arc::new(MemoryConnection { memory, number, closed: AtomicBool::new(false) })
    }

    /// Returns whether the member is in use. If so, adds the caller to `awaited`.
    fn await_one_more(&self) -> bool {
        let mut users = locked(&self.users);
        let in_use = users.open + users.awaited > 0;
        users.awaited += u64::from(in_use);
        in_use
    }
}

impl Drop for MemoryMember {
    fn drop(&mut self) {
        let _ = self.inputs.send(MemoryInput::Stop);
        let thread = self.thread.take();
        // This code may be running on the member's own thread, if a reply callback dropped the last
        // reference. A thread cannot join itself.
        if let Some(thread) = thread.filter(|thread| thread.thread().id() != std::thread::current().id()) {
            let _ = thread.join();
        }
    }
}

impl Transport for MemoryConnection {
    fn submit(&self, timeout: Duration, ask: MemberRequest, respond: AnswerHandler) {
        let ask = MemoryInput::Ask { connection: self.number, deadline: now() + timeout, ask, respond };
        if let Err(SendError(MemoryInput::Ask { respond, .. })) = self.memory.inputs.send(ask) {
            respond(Err(STOPPED));
        }
    }

    fn member(&self) -> Option<NodeId> {
        Some(MEMBER)
    }

    fn hold(&self, lease: LeaseId, attachment: u64) {
        self.submit(Duration::from_secs(1), MemberRequest::Hold { lease, attachment }, Box::new(drop));
    }

    fn close(&self) {
        // `Drop` calls `close` again, and the count of open connections must be decremented only once.
        if !self.closed.swap(true, Ordering::AcqRel) {
            locked(&self.memory.users).open -= 1;
            let _ = self.memory.inputs.send(MemoryInput::Closed(self.number));
        }
    }
}

impl Drop for MemoryConnection {
    fn drop(&mut self) {
        self.close();
    }
}

/// Runs the replica and its state machine. There is no disk, so all data is treated as durable immediately.
struct MemoryDriver {
    executor: Executor<Replica, NoJournal>,
    machine: Machine<Store>,
    /// The id of the latest request to the replica.
    asked: RequestId,
    responders: BTreeMap<RequestId, (u64, AnswerHandler)>,
    /// The leases of each connection.
    holds: BTreeMap<u64, ConnectionLeases>,
    wall_clock: WallClockWatch,
}

impl MemoryDriver {
    fn new() -> Self {
        let settings = ReplicaSettings {
            raft: raft::RaftSettings { cluster: 1, ..raft::RaftSettings::default() },
            ..ReplicaSettings::default()
        };
        let replica = Replica::new(MEMBER, settings).expect("the defaults make sense");
        let store = Store::new(StoreLimits::default());
        Self {
            executor: Executor::new(MEMBER, replica, NoJournal),
            machine: Machine::open(MEMBER, store, SessionLimits::default(), SnapshotStore::default()),
            asked: RequestId(0),
            responders: BTreeMap::new(),
            holds: BTreeMap::new(),
            wall_clock: WallClockWatch::default(),
        }
    }

    fn drive(mut self, inputs: &Receiver<MemoryInput>) {
        let time = now();
        // Any seed will do: random timeouts only matter between members, and there is no other member.
        self.executor.start(time, Random::new(1), Vec::new());
        // The member campaigns at once, so that the first request does not wait for an election timeout.
        for request in [raft::RaftRequest::Bootstrap(Membership::of([MEMBER])), raft::RaftRequest::Campaign] {
            self.asked.0 += 1;
            self.executor.request_later(self.asked, ReplicaRequest::Raft(request));
        }
        self.run_effects(time);
        loop {
            let first =
                inputs.recv_timeout((self.executor.next_alarm() - now()).min(Duration::from_secs(60)));
            // Collect the batch before handling it. Otherwise clients that keep sending could postpone `run_effects`,
            // which delivers the answers.
            let batch: Vec<MemoryInput> = first.into_iter().chain(inputs.try_iter()).collect();
            let time = now();
            self.executor.expire(time);
            for input in batch {
                match input {
                    MemoryInput::Ask { connection, deadline, ask, respond } => {
                        match ask.into_request(deadline) {
                            Ok(request) => {
                                self.asked.0 += 1;
                                self.responders.insert(self.asked, (connection, respond));
                                self.executor.request(time, self.asked, request);
                            }
                            Err(ask) => respond(self.answer(connection, &ask)),
                        }
                    }
                    MemoryInput::Closed(connection) => self.close(time, connection),
                    MemoryInput::Stop => {
                        return self.responders.into_values().for_each(|(_, respond)| respond(Err(STOPPED)));
                    }
                }
            }
            self.run_effects(time);
        }
    }

    /// Answers a request that need not be submitted to the replica.
    fn answer(&mut self, connection: u64, ask: &MemberRequest) -> MemberResult {
        let replica = &self.executor.protocol;
        match *ask {
            MemberRequest::Hold { lease, attachment } => {
                let is_outdated = |lease, attachment| replica.is_outdated(lease, attachment);
                self.holds.entry(connection).or_default().insert(lease, attachment, is_outdated);
                Ok(MemberAnswer::Done)
            }
            MemberRequest::Status => Ok(MemberAnswer::Status(replica.status(NAME))),
            MemberRequest::Members => {
                let (term, leader) = (replica.raft().term(), replica.raft().leader());
                let own =
                    MemberInfo { id: MEMBER, name: NAME.to_owned(), address: String::new(), vote: Some(1) };
                Ok(MemberAnswer::Members { term, leader, members: vec![own] })
            }
            _ => {
                let why = "a cluster at memory: always has exactly one member".to_owned();
                Err(ReplicaError::Refused(why.into()))
            }
        }
    }

    /// Handles a closed client connection: detaches its leases, so that they end soon, and fails its pending requests.
    fn close(&mut self, time: Instant, connection: u64) {
        for (lease, attachment) in self.holds.remove(&connection).unwrap_or_default().iter() {
            self.asked.0 += 1;
            self.executor.request(time, self.asked, ReplicaRequest::Detached { lease, attachment });
        }
        for (id, (whose, respond)) in std::mem::take(&mut self.responders) {
            if whose == connection {
                respond(Err(ReplicaError::Stopped("the client is closed".into())));
            } else {
                self.responders.insert(id, (whose, respond));
            }
        }
    }

    /// Executes all tasks of the replica, after a batch of inputs.
    fn run_effects(&mut self, time: Instant) {
        if let Some(since_1970) = self.wall_clock.read_if_moved(time) {
            self.asked.0 += 1;
            self.executor.request(time, self.asked, ReplicaRequest::WallClock(since_1970));
        }
        while let Ok(Some(task)) = self.executor.next(time) {
            match task {
                // There are no other members.
                ExecutorTask::Send(..) => {}
                ExecutorTask::Answer(id, answer) => {
                    if let Some((_, respond)) = self.responders.remove(&id) {
                        respond(answer);
                    }
                }
                ExecutorTask::Notify(event) => {
                    for request in self.machine.hear(event) {
                        self.asked.0 += 1;
                        self.executor.request_later(self.asked, request);
                    }
                }
            }
        }
    }
}
