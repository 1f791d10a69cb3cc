//! The only member of a cluster in memory. It reads no clock, so it serves both `memory:` and simulations.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::base::executor::{Executor, ExecutorTask, NoJournal};
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::Application;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::raft::{Membership, RaftRequest, RaftSettings};
use coterie_core::replica::asks::{MemberAnswer, MemberInfo, MemberRequest, MemberResult, ReplicaError};
use coterie_core::replica::{
    ConnectionLeases, Machine, Replica, ReplicaRequest, ReplicaSettings, SessionLimits, SnapshotStore,
};
use coterie_core::store::{Contents, Store, StoreLimits};

use super::transport::AnswerHandler;

pub(super) const MEMBER: NodeId = NodeId(1);
const NAME: &str = "memory";
/// The error for requests that the member will never answer.
pub(super) const STOPPED: ReplicaError =
    ReplicaError::Stopped(Cow::Borrowed("the cluster in memory was closed"));

pub(super) enum MemoryInput {
    Ask {
        connection: u64,
        deadline: Instant,
        ask: MemberRequest,
        respond: AnswerHandler,
    },
    Closed(u64),
    /// The time since 1970.
    WallClock(Duration),
    Stop,
}

/// Runs the replica and its state machine. There is no disk, so all data is treated as durable immediately.
pub(super) struct MemoryDriver {
    executor: Executor<Replica, NoJournal>,
    machine: Machine<Store>,
    /// The id of the latest request to the replica.
    asked: RequestId,
    responders: BTreeMap<RequestId, (u64, AnswerHandler)>,
    /// The leases of each connection.
    holds: BTreeMap<u64, ConnectionLeases>,
}

impl MemoryDriver {
    /// Returns a member that leads after its first batch of inputs, which must set the wall clock.
    pub(super) fn start(time: Instant, raft: &RaftSettings) -> Self {
        let settings = ReplicaSettings {
            raft: RaftSettings { cluster: 1, ..raft.clone() },
            ..ReplicaSettings::default()
        };
        let replica = Replica::new(MEMBER, settings).expect("the settings make sense");
        let store = Store::new(StoreLimits::default());
        let mut driver = Self {
            executor: Executor::new(MEMBER, replica, NoJournal),
            machine: Machine::open(MEMBER, store, SessionLimits::default(), SnapshotStore::default()),
            asked: RequestId(0),
            responders: BTreeMap::new(),
            holds: BTreeMap::new(),
        };
        // Any seed will do: random timeouts only matter between members, and there is no other member.
        driver.executor.start(time, Random::new(1), Vec::new());
        // The member campaigns at once, so that the first request does not wait for an election timeout.
        for request in [RaftRequest::Bootstrap(Membership::of([MEMBER])), RaftRequest::Campaign] {
            driver.asked.0 += 1;
            driver.executor.request_later(driver.asked, ReplicaRequest::Raft(request));
        }
        driver
    }

    /// Returns when the next timer is due.
    pub(super) fn next_alarm(&self) -> Instant {
        self.executor.next_alarm()
    }

    /// Fires the timers that are due, and handles a batch of inputs. Returns `false` if the member has stopped.
    pub(super) fn handle(&mut self, time: Instant, batch: Vec<MemoryInput>) -> bool {
        self.executor.expire(time);
        for input in batch {
            match input {
                MemoryInput::Ask { connection, deadline, ask, respond } => match ask.into_request(deadline) {
                    Ok(request) => {
                        self.asked.0 += 1;
                        self.responders.insert(self.asked, (connection, respond));
                        self.executor.request(time, self.asked, request);
                    }
                    Err(ask) => respond(self.answer(connection, &ask)),
                },
                MemoryInput::Closed(connection) => self.close(time, connection),
                MemoryInput::WallClock(since_1970) => {
                    self.asked.0 += 1;
                    self.executor.request(time, self.asked, ReplicaRequest::WallClock(since_1970));
                }
                MemoryInput::Stop => {
                    for (_, respond) in std::mem::take(&mut self.responders).into_values() {
                        respond(Err(STOPPED));
                    }
                    return false;
                }
            }
        }
        self.run_effects(time);
        true
    }

    /// Returns the store's revision.
    pub(super) fn revision(&self) -> u64 {
        self.machine.state().revision()
    }

    /// Returns the store's whole state.
    pub(super) fn contents(&self) -> Contents {
        self.machine.state().contents()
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
                let term = replica.raft().term();
                let leader = replica.raft().leader();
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
