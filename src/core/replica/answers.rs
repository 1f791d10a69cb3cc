//! Sends answers to clients, and replies to the members that forwarded requests.

use std::collections::BTreeMap;

use super::{
    EntryOutcome, ForwardReply, LeaseReply, MemberAnswer, Replica, ReplicaError, ReplicaMessage, RequestToken,
};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::Outbox;
use crate::base::time::Instant;
use crate::raft::Term;

/// The origin of a command, which is also where its answer goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommandSource {
    /// A client of this member.
    Client(RequestId),
    /// Another member, which forwarded the command.
    Peer(NodeId, RequestToken),
    /// The command was proposed by this member itself, as the leader of the given term.
    Own(Term),
    /// The caller has already been answered.
    Gone,
}

/// A caller that is waiting for the answer to a command.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct CommandWaiter {
    pub(super) asker: CommandSource,
    pub(super) deadline: Instant,
    /// Whether applying the command twice has the same effect as applying it once.
    pub(super) repeatable: bool,
    /// Whether an earlier attempt may have been applied. If so, the caller must not get an error that says
    /// the command had no effect.
    pub(super) uncertain: bool,
    /// How many times the command has been retried.
    pub(super) tries: u8,
}

impl CommandWaiter {
    pub(super) const fn new(asker: CommandSource, deadline: Instant, repeatable: bool) -> Self {
        Self { asker, deadline, repeatable, uncertain: false, tries: 0 }
    }

    #[inline]
    pub(super) fn is_gone(&self) -> bool {
        self.asker == CommandSource::Gone
    }
}

/// The result of a command, as reported to its caller.
type Completion = Result<EntryOutcome, ReplicaError>;

pub(super) type ForwardReplies = Vec<(RequestToken, ForwardReply)>;
pub(super) type LeaseReplies = Vec<(RequestToken, LeaseReply)>;

/// Gives each request exactly one answer, and counts the pending requests.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct AnswerTracker {
    pub(super) pending: usize,
    /// The number of pending commands that the leader has proposed itself.
    pub(super) own: usize,
    /// Queued replies to other members. They are sent when the current input batch ends.
    replies: BTreeMap<NodeId, ForwardReplies>,
    lease_replies: BTreeMap<NodeId, LeaseReplies>,
}

impl AnswerTracker {
    /// Answers a caller, unless it has already been answered.
    #[inline]
    pub(super) fn answer_caller(
        &mut self,
        waiter: &mut CommandWaiter,
        completion: Completion,
        out: &mut Outbox<Replica>,
    ) {
        // After a timeout, a waiter stays in its `CommandParcel`, next to its command. Marking the waiter as `Gone`
        // prevents a second answer if the entry is applied after all.
        match std::mem::replace(&mut waiter.asker, CommandSource::Gone) {
            CommandSource::Gone => return,
            CommandSource::Own(_) => self.own -= 1,
            CommandSource::Client(id) => {
                // Every error but `Unknown` promises that the command had no effect. If an earlier attempt
                // may have been applied, report `Unknown` instead.
                let reported = |error| if waiter.uncertain { ReplicaError::Unknown } else { error };
                out.answer(id, completion.and_then(client_answer).map_err(reported));
            }
            CommandSource::Peer(node, token) => {
                if let Some(reply) = peer_reply(completion) {
                    self.replies.entry(node).or_default().push((token, reply));
                }
            }
        }
        self.pending -= 1;
    }

    /// Answers a lease request. A reply to another member is queued until the end of the batch of inputs.
    pub(super) fn answer_lease(&mut self, to: CommandSource, reply: LeaseReply, out: &mut Outbox<Replica>) {
        self.pending -= 1;
        let answer = match reply {
            LeaseReply::Alive { ttl, left } => Ok(MemberAnswer::Lease { ttl, left }),
            LeaseReply::Over => Err(ReplicaError::LeaseNotFound),
            LeaseReply::Refused { term, leader } => Err(ReplicaError::NotLeader { term, leader }),
        };
        match to {
            CommandSource::Client(id) => out.answer(id, answer),
            CommandSource::Peer(id, token) => self.lease_replies.entry(id).or_default().push((token, reply)),
            CommandSource::Own(_) | CommandSource::Gone => {}
        }
    }

    /// Sends all queued replies. Replies to forwarded commands are split into messages of about `bytes_max`
    /// bytes.
    pub(super) fn send_replies(&mut self, bytes_max: usize, out: &mut Outbox<Replica>) {
        while let Some((to, mut replies)) = self.replies.pop_first() {
            while !replies.is_empty() {
                // Results can be as large as commands, so a batch of results may be too large for a single
                // message.
                let later = replies.split_off(fitting(&replies, bytes_max));
                out.send(to, ReplicaMessage::Forwarded(std::mem::replace(&mut replies, later)));
            }
        }
        while let Some((to, replies)) = self.lease_replies.pop_first() {
            out.send(to, ReplicaMessage::Leases(replies));
        }
    }
}

/// Returns how many of these replies fit into one message, but at least one.
fn fitting(replies: &[(RequestToken, ForwardReply)], bytes_max: usize) -> usize {
    let mut bytes = 0;
    let fits = replies.iter().take_while(|(_, reply)| {
        let before = bytes;
        if let ForwardReply::Applied(EntryOutcome::Result { result, .. } | EntryOutcome::Queried(result)) =
            reply
        {
            bytes += result.len();
        }
        before == 0 || bytes <= bytes_max
    });
    fits.count()
}

/// Returns the answer for a client whose entry was applied.
#[inline]
fn client_answer(outcome: EntryOutcome) -> Result<MemberAnswer, ReplicaError> {
    match outcome {
        EntryOutcome::Result { index, result } => Ok(MemberAnswer::Result { index, result }),
        EntryOutcome::Queried(result) => Ok(MemberAnswer::Queried(result)),
        EntryOutcome::Opened(session) => Ok(MemberAnswer::Session(session)),
        EntryOutcome::Closed => Ok(MemberAnswer::Done),
        EntryOutcome::SessionExpired => Err(ReplicaError::SessionExpired),
        EntryOutcome::TooManyResults => Err(ReplicaError::Overloaded { limit: "results_max".into() }),
        EntryOutcome::Malformed => Err(ReplicaError::Malformed),
        // No result is available. Either the client has already acknowledged it, so it was dropped, or none exists yet.
        EntryOutcome::Answered | EntryOutcome::Nothing | EntryOutcome::Waiting { .. } => {
            Err(ReplicaError::Unknown)
        }
    }
}

/// Returns the reply for the member that forwarded the command. Returns `None` for a timeout, because that
/// member enforces the deadline itself.
fn peer_reply(completion: Completion) -> Option<ForwardReply> {
    match completion {
        Ok(outcome) => Some(ForwardReply::Applied(outcome)),
        Err(ReplicaError::NotLeader { term, leader }) => Some(ForwardReply::Refused { term, leader }),
        Err(ReplicaError::TimedOut) => None,
        Err(ReplicaError::Unknown) => Some(ForwardReply::Unknown),
        // All other errors mean that the command had no effect. Reply with `Overloaded`, because `Refused` would
        // make the peer send the command again.
        Err(_) => Some(ForwardReply::Overloaded),
    }
}
