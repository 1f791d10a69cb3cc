//! The clients of a replicated store.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::super::super::clients::{ClientOperation, ClientWorkload};
use super::super::super::host::LoadRequests;
use super::super::load::{PendingRequest, Serves, SimulatedClient};
use crate::base::id::NodeId;
use crate::base::random::{Random, mix};
use crate::base::time::Instant;
use crate::base::wire::{Decode, Encode, VERSION};
use crate::replica::{Consistency, MemberAnswer, ReplicaError, ReplicaRequest, SessionId, SessionStamp};
use crate::store::{
    CommandOutcome, ComparedValue, KeyRange, OperationOutcome, Put, PutLease, RangeQuery, StoreAnswer,
    StoreCommand, StoreQuery,
};

/// Once a value has this many bytes, an append replaces the value instead of extending it.
const APPENDED_MAX: usize = 64;

/// A client with sessions and timeouts.
#[derive(Clone, Debug)]
pub struct StoreClient {
    random: Random,
    /// The member that most recently answered this client.
    favourite: Option<NodeId>,
    session: Option<SessionId>,
    /// The sequence number of the session's next command.
    sequence: u64,
    /// Sessions that the client left without closing them, with their next sequence numbers. It may use them again.
    left: Vec<(SessionId, u64)>,
    /// The command to retry next, with its session id and sequence number. Set when a command's outcome is unknown.
    again: Option<(SessionStamp, StoreCommand)>,
    /// For each key, the value that the client last saw.
    seen: BTreeMap<Bytes, Option<Bytes>>,
}

/// The state that all clients of a simulation share.
#[derive(Clone, Debug)]
pub struct StoreClientScript {
    /// The operations, keys and timeouts of the clients.
    pub clients: ClientWorkload,
    /// Whether clients sometimes send `Abandon` after a timeout. Always false in simulations that users create.
    pub abandons: bool,
    /// The number of values written so far. Each value is a unique number.
    pub tags: u64,
}

/// The purpose of a request.
#[derive(Clone, Debug)]
pub enum StoreIntent {
    /// To open a session.
    Session,
    /// To close a session.
    Closing,
    /// To run a command. Includes the session id and sequence number if the command is sent within a session.
    Command(Option<SessionStamp>, StoreCommand),
    /// To read the value of a key.
    Value(Bytes),
}

/// Creates `count` clients, whose random generators are derived from `seed`.
pub(super) fn clients(seed: u64, count: u64) -> impl Iterator<Item = StoreClient> {
    let mut random = Random::new(mix(seed ^ 0x6361_6c6c_6572_7321));
    (0..count).map(move |_| StoreClient {
        random: random.split(),
        favourite: None,
        session: None,
        sequence: 0,
        left: Vec::new(),
        again: None,
        seen: BTreeMap::new(),
    })
}

impl SimulatedClient for StoreClient {
    type Request = ReplicaRequest;
    type Answer = MemberAnswer;
    type Error = ReplicaError;
    type Intent = StoreIntent;
    type Shared = StoreClientScript;

    fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    fn ask<P: Serves<Self>>(
        &mut self,
        script: &mut StoreClientScript,
        asks: &mut LoadRequests<'_, P>,
    ) -> Option<PendingRequest<StoreIntent>> {
        let drawn = NodeId(1 + self.random.below(asks.processes()));
        // Half of the requests go to a random member, so that followers get requests, too.
        let node = self.favourite.filter(|_| self.random.below(2) == 0).unwrap_or(drawn);
        // Clocks are offset from each other, so a deadline must be on the clock of the member that is asked.
        let deadline = asks.clock(node) + script.clients.timeout;
        let (request, intent) = self.draw(&script.clients, &mut script.tags, deadline);
        let id = asks.request(node, request);
        Some(PendingRequest { id, node, intent, timeout: self.draw_timeout(script.clients.timeout) })
    }

    fn answered(&mut self, request: PendingRequest<StoreIntent>, answer: Result<MemberAnswer, ReplicaError>) {
        self.favourite = answer.is_ok().then_some(request.node);
        self.learn(request.intent, answer);
    }

    fn timed_out<P: Serves<Self>>(
        &mut self,
        request: PendingRequest<StoreIntent>,
        script: &mut StoreClientScript,
        asks: &mut LoadRequests<'_, P>,
    ) {
        // Half of the time the client tells the member that it stopped waiting.
        if script.abandons && self.random.below(2) == 0 {
            asks.request(request.node, ReplicaRequest::Abandon(vec![request.id]));
        }
        self.favourite = None;
        self.learn(request.intent, Err(ReplicaError::Unknown));
        // Send up to `writes_after_timeout` more writes to the member that timed out. Do not wait for answers.
        let node = request.node;
        let writes_after_timeout = script.clients.writes_after_timeout;
        if writes_after_timeout == 0 {
            return;
        }
        let deadline = asks.clock(node) + script.clients.timeout;
        for _ in 0..self.random.below(writes_after_timeout + 1) {
            let key = self.draw_key(&script.clients);
            let put = self.write(ClientOperation::Put, key, &mut script.tags);
            asks.request(node, command_request(None, put, deadline).0);
        }
    }
}

/// A request and its purpose. The client keeps the purpose until the answer arrives.
type DrawnRequest = (ReplicaRequest, StoreIntent);

impl StoreClient {
    /// Draws the next request.
    fn draw(&mut self, clients: &ClientWorkload, tags: &mut u64, deadline: Instant) -> DrawnRequest {
        // The retry has the same session and sequence number, so that the command takes effect at most once.
        if let Some((stamp, command)) = self.again.take() {
            return command_request(Some(stamp), command, deadline);
        }
        if clients.operations.contains(&ClientOperation::Session)
            && let Some(drawn) = self.draw_session(deadline)
        {
            return drawn;
        }
        let key = self.draw_key(clients);
        let kind = self.kind(clients);
        let consistency = match kind {
            ClientOperation::Get => Some(Consistency::Linearizable),
            ClientOperation::LeaseGet => Some(Consistency::Lease),
            ClientOperation::StaleGet => Some(Consistency::Stale),
            // The store has no append command, so the client reads the value first and later sets a longer value.
            ClientOperation::Append if !self.seen.contains_key(&key) => Some(Consistency::Linearizable),
            _ => None,
        };
        if let Some(consistency) = consistency {
            let query = StoreQuery::Range(RangeQuery::one(key.clone())).to_bytes();
            return (ReplicaRequest::Query { query, consistency, deadline }, StoreIntent::Value(key));
        }
        let command = self.write(kind, key, tags);
        // Send some commands outside the session, so that the log mixes commands with and without a session.
        let stamped = self.random.below(8) > 0;
        let stamp = self.session.filter(|_| stamped).map(|session| self.stamp(session));
        command_request(stamp, command, deadline)
    }

    fn draw_key(&mut self, clients: &ClientWorkload) -> Bytes {
        format!("k{}", self.random.below(clients.keys.max(1))).into()
    }

    /// Randomly opens, closes, abandons or resumes a session. Returns a request only for opening and closing.
    fn draw_session(&mut self, deadline: Instant) -> Option<DrawnRequest> {
        match self.session {
            Some(session) if self.random.below(80) == 0 => {
                return Some((ReplicaRequest::CloseSession { session, deadline }, StoreIntent::Closing));
            }
            Some(session) if self.random.below(80) == 0 => {
                // The client leaves without closing the session, which may expire before it comes back.
                self.left.push((session, self.sequence));
                self.session = None;
            }
            None if !self.left.is_empty() && self.random.below(4) == 0 => {
                let back = self.random.below(self.left.len() as u64) as usize;
                let (session, sequence) = self.left.swap_remove(back);
                self.session = Some(session);
                self.sequence = sequence;
            }
            None if self.random.below(4) > 0 => {
                return Some((ReplicaRequest::OpenSession { deadline }, StoreIntent::Session));
            }
            _ => {}
        }
        None
    }

    fn kind(&mut self, clients: &ClientWorkload) -> ClientOperation {
        // Sessions are drawn separately, in `draw_session`.
        let kinds = || clients.operations.iter().filter(|kind| **kind != ClientOperation::Session);
        let drawn = self.random.below((kinds().count() as u64).max(1)) as usize;
        kinds().nth(drawn).copied().unwrap_or(ClientOperation::Put)
    }

    /// Returns the command for a write of this `kind`. Every command except a delete writes a unique value.
    fn write(&self, kind: ClientOperation, key: Bytes, tags: &mut u64) -> StoreCommand {
        // Each value is unique, so a read shows which write it saw.
        *tags += 1;
        let seen = self.seen.get(&key).cloned().flatten();
        let value = match (kind, &seen) {
            // Extend only short values, and replace long ones. Each command holds the whole value, so
            // unbounded growth would exceed the size limits of a small log.
            (ClientOperation::Append, Some(seen)) if seen.len() < APPENDED_MAX => {
                format!("{} {tags}", String::from_utf8_lossy(seen))
            }
            _ => tags.to_string(),
        };
        match kind {
            ClientOperation::Delete => StoreCommand::Delete { keys: KeyRange::One(key), previous: false },
            ClientOperation::Append | ClientOperation::CompareAndSwap => StoreCommand::CompareAndSwap {
                key,
                expected: seen.map(ComparedValue::Value),
                value: Some(value.into()),
                lease: PutLease::None,
            },
            _ => StoreCommand::Put(Put::new(key, value.into())),
        }
    }

    fn stamp(&mut self, session: SessionId) -> SessionStamp {
        let sequence = self.sequence;
        self.sequence += 1;
        // `answered_below` tells the members which results the client has received. Set it 0 to 3 below `sequence`.
        let answered_below = sequence.saturating_sub(self.random.below(4));
        SessionStamp { session, sequence, answered_below }
    }

    /// Updates the client's state with an answer. A timeout counts as the error `Unknown`.
    fn learn(&mut self, intent: StoreIntent, answer: Result<MemberAnswer, ReplicaError>) {
        match (intent, answer) {
            (StoreIntent::Session, Ok(MemberAnswer::Session(session))) => {
                self.session = Some(session);
                self.sequence = 0;
            }
            (StoreIntent::Closing, Ok(_))
            | (StoreIntent::Command(Some(_), _), Err(ReplicaError::SessionExpired)) => {
                self.session = None;
            }
            (StoreIntent::Value(key), Ok(MemberAnswer::Queried(result))) => {
                if let Some(CommandOutcome::Done(OperationOutcome::Range { mut entries, .. })) = reply(result)
                {
                    self.seen.insert(key, entries.pop().map(|entry| entry.value));
                }
            }
            (StoreIntent::Command(_, command), Ok(MemberAnswer::Result { result, .. })) => {
                self.wrote(command, reply(result));
            }
            // Usually the client retries the command at another member to learn its outcome. Sometimes it
            // gives up.
            (StoreIntent::Command(Some(stamp), command), Err(_)) if self.random.below(6) > 0 => {
                self.again = Some((stamp, command));
            }
            _ => {}
        }
    }

    fn wrote(&mut self, command: StoreCommand, reply: Option<CommandOutcome>) {
        let (key, value) = match (command, reply) {
            (StoreCommand::Put(Put { key, value, .. }), _) => (key, value),
            (
                StoreCommand::CompareAndSwap { key, value, .. },
                Some(CommandOutcome::Swapped { swapped, previous }),
            ) => (key, if swapped { value } else { previous.map(|entry| entry.value) }),
            (StoreCommand::Delete { keys: KeyRange::One(key), .. }, _) => (key, None),
            _ => return,
        };
        self.seen.insert(key, value);
    }
}

fn reply(result: Bytes) -> Option<CommandOutcome> {
    Some(StoreAnswer::from_bytes(result, VERSION).ok()?.reply)
}

fn command_request(stamp: Option<SessionStamp>, command: StoreCommand, deadline: Instant) -> DrawnRequest {
    let request = ReplicaRequest::Command { session: stamp, command: command.to_bytes(), deadline };
    (request, StoreIntent::Command(stamp, command))
}
