//! A Raft core, with its write-ahead log in memory and its timers in an array.

use bytes::BytesMut;
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::{Effect, Outbox, Protocol};
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, Encode, WireReader};
use coterie_core::raft::{
    CommandBatchBuilder, Membership, Raft, RaftEvent, RaftMessage, RaftRecord, RaftRequest, RaftRole,
    RaftSettings, RaftTimer, RunPayload,
};
use std::cell::RefCell;
use std::time::Duration;

/// The length of a tick in milliseconds. Elections time out after 10 to 20 ticks, and a leader sends
/// heartbeats at each tick.
const TICK_MILLIS: u64 = 10;
/// The election timeout in ticks.
const ELECTION_TICKS: u32 = 10;
/// The maximum bytes of entries in one message.
const MESSAGE_BYTES: usize = 1 << 20;
/// The maximum number of appends in flight to one member.
const MESSAGES_IN_FLIGHT: usize = 256;
/// The number of applied entries that are kept when a log is compacted.
const TAIL: u64 = 1024;

const TIMERS: [RaftTimer; 5] =
    [RaftTimer::Election, RaftTimer::Heartbeat, RaftTimer::Quorum, RaftTimer::Transfer, RaftTimer::Deadline];

thread_local! {
    static RECEIVED: RefCell<BytesMut> = RefCell::new(BytesMut::new());
}

/// One member. Each command is one entry, and nothing is written to disk.
pub struct Member {
    raft: Raft,
    now: Instant,
    /// The commands proposed since the last call of `work`, batched as a real driver does.
    gathered: CommandBatchBuilder,
    outbox: Outbox<Raft>,
    journal: Vec<RaftRecord>,
    alarms: [Instant; TIMERS.len()],
    to_oneself: Vec<RaftMessage>,
    requests: u64,
    applied: u64,
}

impl Member {
    /// Creates a member of a cluster of `members`.
    pub fn new(id: u64, members: &[u64]) -> Self {
        let tick = Duration::from_millis(TICK_MILLIS);
        let settings = RaftSettings {
            election_timeout: tick * ELECTION_TICKS,
            heartbeat_interval: tick,
            message_bytes_max: MESSAGE_BYTES,
            in_flight_messages_max: MESSAGES_IN_FLIGHT,
            snapshot_log_bytes: usize::MAX,
            snapshot_log_entries: u64::MAX,
            retained_entries: TAIL,
            ..RaftSettings::default()
        };
        let mut member = Self {
            raft: Raft::new(NodeId(id), settings).expect("valid settings"),
            now: Instant::ZERO,
            gathered: CommandBatchBuilder::default(),
            outbox: Outbox::new(),
            journal: Vec::new(),
            alarms: [Instant::NEVER; TIMERS.len()],
            to_oneself: Vec::new(),
            requests: 0,
            applied: 0,
        };
        member.raft.start(member.now, Random::new(id), vec![], &mut member.outbox);
        member.ask(RaftRequest::Bootstrap(Membership::of(members.iter().map(|&id| NodeId(id)))));
        member
    }

    /// Tells the member that a tick of the clock has passed.
    pub fn tick(&mut self) {
        self.now = self.now + Duration::from_millis(TICK_MILLIS);
        for timer in TIMERS {
            let alarm = &mut self.alarms[timer as usize];
            if *alarm <= self.now {
                *alarm = Instant::NEVER;
                self.raft.expire(self.now, timer, &mut self.outbox);
            }
        }
    }

    /// Replicates a command; the slice is the caller's buffer.
    pub fn propose(&mut self, command: &[u8]) {
        self.gathered.push(command);
    }

    /// Gives the member a message that has arrived.
    pub fn receive(&mut self, from: u64, message: RaftMessage) {
        self.raft.receive(self.now, NodeId(from), message, &mut self.outbox);
    }

    /// Does all pending work: stores entries, sends messages (to `send`) and applies commands (to `applied`).
    pub fn work(&mut self, send: &mut Vec<(u64, RaftMessage)>, applied: &mut Applied) {
        if !self.gathered.is_empty() {
            let commands = self.gathered.seal();
            self.ask(RaftRequest::Propose { commands, deadline: Instant::NEVER });
        }
        self.raft.flush(self.now, &mut self.outbox);
        self.perform(send, applied);
        // All records are already stored, so messages to the member itself that wait for a sync arrive at
        // once.
        while !self.to_oneself.is_empty() {
            let own = self.raft.id();
            for message in self.to_oneself.drain(..) {
                self.raft.receive(self.now, own, message, &mut self.outbox);
            }
            self.raft.flush(self.now, &mut self.outbox);
            self.perform(send, applied);
        }
    }

    /// Discards the log, except for the last [`TAIL`] applied entries and later ones.
    pub fn compact(&mut self) {
        self.ask(RaftRequest::Snapshotted { last: self.applied, length: 0 });
    }

    /// Whether this member leads.
    pub fn leads(&self) -> bool {
        self.raft.role() == RaftRole::Leader
    }

    /// The index of the last entry that this member has applied, of any kind.
    pub fn applied_index(&self) -> u64 {
        self.applied
    }

    /// Appends the wire form of a message to a buffer.
    pub fn encode(message: &RaftMessage, buffer: &mut Vec<u8>) {
        message.encode(buffer);
    }

    /// Reads a message from its wire form.
    pub fn decode(bytes: &[u8]) -> RaftMessage {
        // As with a connection, frames arrive one after the other in a buffer, and messages share the memory
        // of that buffer.
        let frame = RECEIVED.with_borrow_mut(|buffer| {
            if buffer.capacity() < bytes.len() {
                buffer.reserve(bytes.len().max(1 << 16));
            }
            buffer.extend_from_slice(bytes);
            buffer.split().freeze()
        });
        let mut reader = WireReader::new(frame, coterie_core::base::wire::VERSION);
        RaftMessage::decode(&mut reader).expect("what was encoded")
    }

    fn ask(&mut self, request: RaftRequest) {
        self.requests += 1;
        self.raft.request(self.now, RequestId(self.requests), request, &mut self.outbox);
    }

    fn perform(&mut self, send: &mut Vec<(u64, RaftMessage)>, applied: &mut Applied) {
        let own = self.raft.id();
        for effect in self.outbox.drain() {
            match effect {
                Effect::SendAfterSync(to, message) if to == own => self.to_oneself.push(message),
                Effect::Send(to, message) | Effect::SendAfterSync(to, message) => send.push((to.0, message)),
                Effect::Persist(record) => self.journal.push(record),
                Effect::Checkpoint(record) => {
                    self.journal.clear();
                    self.journal.push(record);
                }
                Effect::Set(timer, at) => self.alarms[timer as usize] = at,
                Effect::Cancel(timer) => self.alarms[timer as usize] = Instant::NEVER,
                Effect::Notify(RaftEvent::Committed(entries)) => {
                    for run in entries.runs() {
                        if let RunPayload::Commands(batch) = &run.payload {
                            batch.iter().for_each(|command| applied.apply(command));
                        }
                    }
                    self.applied = entries.last().map_or(self.applied, |last| last.index);
                }
                Effect::Answer(..) | Effect::Notify(_) => {}
            }
        }
    }
}

/// The state machine of a member: counts commands, and checks that each arrives whole, once and in order.
#[derive(Default)]
pub struct Applied {
    /// How many commands were applied.
    pub commands: u64,
}

impl Applied {
    /// Applies one command, which begins with its sequence number.
    #[inline]
    fn apply(&mut self, command: &[u8]) {
        let number = command.first_chunk().map(|number| u64::from_le_bytes(*number));
        assert_eq!(number, Some(self.commands), "a command was lost, repeated or reordered");
        self.commands += 1;
    }
}
