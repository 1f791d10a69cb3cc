//! Simple clients over a socket.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::wire::{Decode, Encode, VERSION, frame};
use coterie_core::replica::SessionStamp;
use coterie_core::replica::asks::{
    ASKS, AnswerEnvelope, MemberAnswer, MemberRequest, MemberResult, REPLIES, ReplicaError, RequestEnvelope,
};
use coterie_net::rpc::{
    Agreement, ConnectionParty, FrameReader, HandshakeError, Hello, Protection, Secret, Sending, Statistics,
    dial_in,
};
use coterie_net::rpc::{CLIENT_PAYLOAD_MAX, PEER_PAYLOAD_MAX, PING, Receiving};
use tokio::io::AsyncWriteExt;
use tokio::runtime::{Builder, Runtime};

use crate::group::TIMEOUT;

pub(crate) const SECRET: &[u8] = b"the secret of these tests";

/// A connection to one member.
pub(crate) struct Client {
    runtime: Runtime,
    frames: FrameReader<Receiving>,
    sending: Sending,
    counters: coterie_net::rpc::Counters,
    next: u64,
    pub(crate) member: Hello,
    pub(crate) version: u16,
}

pub(crate) fn hello(cluster: &str) -> Hello {
    Hello {
        party: ConnectionParty::Client,
        cluster: cluster.to_owned(),
        id: NodeId(0),
        name: "a client".to_owned(),
        address: String::new(),
        formed: false,
        observes: false,
        members: Vec::new(),
    }
}

impl Client {
    pub(crate) fn connect(address: &str) -> Result<Self, HandshakeError> {
        Self::connect_as(address, &hello("coterie"), Some(&Secret::new(SECRET)))
    }

    pub(crate) fn connect_as(
        address: &str,
        hello: &Hello,
        secret: Option<&Secret>,
    ) -> Result<Self, HandshakeError> {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let (stream, agreement) = runtime.block_on(async {
            let mut stream = Protection::Plain(None).connect(address).await?;
            let agreement = dial_in(&mut stream, hello, VERSION, secret).await?;
            Ok::<_, HandshakeError>((stream, agreement))
        })?;
        let (receiving, sending) = stream.split();
        let Agreement { hello: member, version, .. } = agreement;
        let frames = FrameReader::new(receiving, PEER_PAYLOAD_MAX, version);
        let counters = coterie_net::rpc::Counters::default();
        Ok(Self { runtime, frames, sending, counters, next: 0, member, version })
    }

    /// Sends a request and waits for the reply. Returns `None` if the connection has ended.
    pub(crate) fn ask(&mut self, ask: MemberRequest) -> Option<MemberResult> {
        self.ask_all([ask], TIMEOUT)?.pop()
    }

    /// Sends all requests at once, in one frame, and waits for all replies.
    pub(crate) fn ask_all(
        &mut self,
        asks: impl IntoIterator<Item = MemberRequest>,
        timeout: Duration,
    ) -> Option<Vec<MemberResult>> {
        let ids = self.send_all(asks, timeout)?;
        let mut replies = BTreeMap::new();
        while replies.len() < ids.clone().count() {
            for AnswerEnvelope { id, reply } in self.receive()? {
                assert!(ids.contains(&id) && replies.insert(id, reply).is_none(), "one reply to each ask");
            }
        }
        Some(replies.into_values().collect())
    }

    /// Sends a request without waiting for the reply. Returns the request's id.
    pub(crate) fn send(&mut self, ask: MemberRequest) -> u64 {
        self.send_all([ask], TIMEOUT).expect("a connection").start
    }

    /// Sends all requests in one frame. Returns their ids, or `None` if the connection has ended.
    fn send_all(
        &mut self,
        asks: impl IntoIterator<Item = MemberRequest>,
        timeout: Duration,
    ) -> Option<Range<u64>> {
        let first = self.next;
        let envelopes = (first..).zip(asks).map(|(id, ask)| RequestEnvelope { id, timeout, ask });
        let envelopes: Vec<RequestEnvelope> = envelopes.collect();
        self.next += envelopes.len() as u64;
        let mut bytes = Vec::new();
        frame::write_in(self.version, ASKS, 0, &mut bytes, |payload| envelopes.encode(payload));
        assert!(bytes.len() < CLIENT_PAYLOAD_MAX);
        self.runtime.block_on(self.sending.write_all(&bytes)).ok()?;
        Some(first..self.next)
    }

    /// Waits for the next frame, and returns its replies.
    pub(crate) fn receive(&mut self) -> Option<Vec<AnswerEnvelope>> {
        loop {
            match self.frames.take().ok()? {
                Some(frame) if frame.kind == PING => {}
                Some(frame) => {
                    assert_eq!(frame.kind, REPLIES);
                    return Some(Vec::from_bytes(frame.payload, frame.version).expect("replies"));
                }
                None => self.runtime.block_on(self.frames.fill(TIMEOUT * 2, &self.counters)).ok()?,
            }
        }
    }

    /// Sends arbitrary bytes, such as a malformed frame or one that the member does not accept.
    pub(crate) fn send_raw(&mut self, bytes: &[u8]) {
        let Self { runtime, sending, .. } = self;
        let _ = runtime.block_on(sending.write_all(bytes));
    }
}

/// A client that fails over to another member, and retries a command with the same stamp.
pub(crate) struct RetryingClient {
    addresses: Vec<String>,
    client: Option<Client>,
    turn: usize,
    session: Option<u64>,
    sequence: u64,
}

impl RetryingClient {
    pub(crate) fn new(addresses: impl IntoIterator<Item = String>) -> Self {
        let addresses = addresses.into_iter().collect();
        Self { addresses, client: None, turn: 0, session: None, sequence: 0 }
    }

    /// Repeats a request until there is an answer.
    pub(crate) fn ask(&mut self, ask: &MemberRequest) -> MemberAnswer {
        let started = std::time::Instant::now();
        loop {
            assert!(started.elapsed() < TIMEOUT * 2, "no answer in time to {ask:?}");
            let Some(client) = self.connected() else {
                std::thread::sleep(Duration::from_millis(2));
                continue;
            };
            // This timeout is shorter than the test's, so that the client moves on from a suspended member.
            match client
                .ask_all([ask.clone()], Duration::from_millis(800))
                .and_then(|mut replies| replies.pop())
            {
                Some(Ok(answer)) => return answer,
                Some(Err(
                    ReplicaError::Unknown
                    | ReplicaError::TimedOut
                    | ReplicaError::Stopped(_)
                    | ReplicaError::NotLeader { .. },
                ))
                | None => {
                    self.client = None;
                }
                Some(Err(error)) => panic!("{error}"),
            }
        }
    }

    /// Executes a command exactly once.
    pub(crate) fn command(&mut self, command: &bytes::Bytes) -> MemberAnswer {
        let session = self.session.unwrap_or_else(|| match self.ask(&MemberRequest::OpenSession) {
            MemberAnswer::Session(session) => session,
            other => panic!("{other:?}"),
        });
        self.session = Some(session);
        self.sequence += 1;
        let stamp = SessionStamp { session, sequence: self.sequence, answered_below: self.sequence };
        self.ask(&MemberRequest::Command { stamp: Some(stamp), command: command.clone() })
    }

    fn connected(&mut self) -> Option<&mut Client> {
        if self.client.is_none() {
            self.turn += 1;
            self.client = Client::connect(&self.addresses[self.turn % self.addresses.len()]).ok();
        }
        self.client.as_mut()
    }
}

/// Returns the nonzero counters of refused connections and frames.
pub(crate) fn refused(now: &Statistics) -> BTreeMap<&'static str, u64> {
    let ordinary = ["accepted", "connected", "bytes_received", "bytes_sent"];
    now.each().filter(|(name, count)| *count > 0 && !ordinary.contains(name)).collect()
}
