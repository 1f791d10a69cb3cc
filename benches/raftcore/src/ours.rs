//! Coterie's core, with its write-ahead log in memory and its timers in an array.

use crate::contestant::{
    Applied, Contestant, ELECTION_TICKS, MESSAGE_BYTES, MESSAGES_IN_FLIGHT, TAIL, TICK_MILLIS,
};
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

const TIMERS: [RaftTimer; 5] =
    [RaftTimer::Election, RaftTimer::Heartbeat, RaftTimer::Quorum, RaftTimer::Transfer, RaftTimer::Deadline];

thread_local! {
    static RECEIVED: RefCell<BytesMut> = RefCell::new(BytesMut::new());
}

/// A member with Coterie's core.
pub struct Ours {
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

impl Ours {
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

impl Contestant for Ours {
    type Message = RaftMessage;

    fn new(id: u64, members: &[u64]) -> Self {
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

    fn tick(&mut self) {
        self.now = self.now + Duration::from_millis(TICK_MILLIS);
        for timer in TIMERS {
            let alarm = &mut self.alarms[timer as usize];
            if *alarm <= self.now {
                *alarm = Instant::NEVER;
                self.raft.expire(self.now, timer, &mut self.outbox);
            }
        }
    }

    fn propose(&mut self, command: &[u8]) {
        self.gathered.push(command);
    }

    fn receive(&mut self, from: u64, message: RaftMessage) {
        self.raft.receive(self.now, NodeId(from), message, &mut self.outbox);
    }

    fn work(&mut self, send: &mut Vec<(u64, RaftMessage)>, applied: &mut Applied) {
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

    fn compact(&mut self) {
        self.ask(RaftRequest::Snapshotted { last: self.applied, length: 0 });
    }

    fn transfer(&mut self, to: u64) {
        self.ask(RaftRequest::Transfer { to: NodeId(to) });
    }

    fn leads(&self) -> bool {
        self.raft.role() == RaftRole::Leader
    }

    fn applied_index(&self) -> u64 {
        self.applied
    }

    fn encode(message: &RaftMessage, buffer: &mut Vec<u8>) {
        message.encode(buffer);
    }

    fn decode(bytes: &[u8]) -> RaftMessage {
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
}
