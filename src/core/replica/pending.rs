//! Pending commands, from the request to the answer, with the callers that wait for them.
//!
//! ```text
//!   request ──► gathered ──► proposed ──► committed ──► answered
//!                 ▲  │           │
//!                 │  └► forwarded┤ (to the leader)
//!                 └──────────────┘ retried if it provably had no effect, or is safe to repeat
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use super::answers::{CommandSource, CommandWaiter};
use super::{ForwardReply, LogCommand, ReplicaMessage, RequestToken};
use crate::base::id::{NodeId, RequestId};
use crate::base::time::Instant;
use crate::raft::{CommandBatch, CommandBatchBuilder, Index, Run, Term};

/// The time allowed for [`BLOCK_BYTES`] to reach the leader and then its followers, assuming 100 kB/s.
/// Retrying sooner rarely helps, because an open connection loses data only if its send queue is full.
const SLOW_BLOCK: Duration = Duration::from_millis(1_300);
const BLOCK_BYTES: usize = 64 << 10;

/// Commands that are queued until the current input batch ends, or until a leader is known.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct GatheredCommands {
    commands: CommandBatchBuilder,
    pub(super) waiters: Vec<CommandWaiter>,
}

/// A batch of commands, and the caller that is waiting for each one. Both lists have the same order.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct CommandParcel {
    pub(super) commands: CommandBatch,
    pub(super) waiters: Vec<CommandWaiter>,
}

impl GatheredCommands {
    #[inline]
    pub(super) fn push(&mut self, command: &[u8], waiter: CommandWaiter) {
        self.commands.push(command);
        self.waiters.push(waiter);
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.commands.bytes()
    }

    /// Drops the commands whose caller no longer waits, once they make up more than half of the queue.
    pub(super) fn drop_answered(&mut self) {
        let gone = self.waiters.iter().filter(|waiter| waiter.is_gone()).count();
        // Dropping commands copies all the remaining ones, so wait until more than half are gone. That keeps
        // the amortized cost constant.
        if gone > self.waiters.len() / 2 {
            self.retain_awaited();
        }
    }

    /// Takes all commands for which a caller still waits.
    pub(super) fn seal(&mut self) -> Option<CommandParcel> {
        // Never send a command whose caller has been answered: the answer may have said that it had no effect.
        if self.waiters.iter().any(CommandWaiter::is_gone) {
            self.retain_awaited();
        }
        (!self.is_empty()).then(|| self.take_all())
    }

    /// Like [`GatheredCommands::seal`], but puts entries in front for which nobody waits. They are never retried.
    pub(super) fn seal_behind<'a>(
        &mut self,
        first: impl Iterator<Item = LogCommand<'a>>,
    ) -> Option<CommandParcel> {
        let rest = self.seal();
        let mut entry = Vec::new();
        for command in first {
            entry.clear();
            command.encode(&mut entry);
            self.push(&entry, CommandWaiter::new(CommandSource::Gone, Instant::NEVER, false));
        }
        if self.is_empty() {
            return rest;
        }
        if let Some(rest) = rest {
            self.commands.extend(&rest.commands);
            self.waiters.extend(rest.waiters);
        }
        Some(self.take_all())
    }

    fn retain_awaited(&mut self) {
        for (command, waiter) in self.take_all().iter().filter(|(_, waiter)| !waiter.is_gone()) {
            self.push(command, *waiter);
        }
    }

    fn take_all(&mut self) -> CommandParcel {
        CommandParcel { commands: self.commands.seal(), waiters: std::mem::take(&mut self.waiters) }
    }
}

impl CommandParcel {
    /// Splits off as many commands as fit into `bytes`, but at least one. Returns `None` when no commands are
    /// left.
    pub(super) fn split_head(&mut self, bytes: usize) -> Option<Self> {
        let all = self.commands.len();
        let count = self.commands.fit(bytes).max(1).min(all);
        let commands = self.commands.slice(0, count);
        self.commands = self.commands.slice(count, all);
        let rest = self.waiters.split_off(count);
        let waiters = std::mem::replace(&mut self.waiters, rest);
        (count > 0).then_some(Self { commands, waiters })
    }

    fn iter(&self) -> impl Iterator<Item = (&[u8], &CommandWaiter)> {
        self.commands.iter().zip(&self.waiters)
    }
}

/// Commands in this member's log, at consecutive indexes.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Proposal {
    pub(super) id: RequestId,
    pub(super) term: Term,
    pub(super) first: Index,
    pub(super) parcel: CommandParcel,
    /// How many commands at the start of `parcel` have a known outcome.
    pub(super) decided: usize,
}

/// The commands that this member proposed as leader and whose outcome is still unknown. The outcome is known
/// only once an entry is committed at the command's index, or one of a later term at a lower index. Until then, an
/// entry that was overwritten locally may still be committed, and an entry that is stored on many members may still
/// be lost (redpanda#3003).
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Proposals {
    /// The proposals of the latest term in which this member led, in the order of the log.
    current: VecDeque<Proposal>,
    /// The proposals of earlier terms. Other entries may have taken their indexes.
    earlier: Vec<Proposal>,
}

impl Proposals {
    pub(super) fn push(&mut self, proposal: Proposal) {
        // Indexes increase within a term, but not always across terms, because the log may have been truncated.
        if self.current.back().is_some_and(|last| last.term != proposal.term) {
            self.earlier.extend(self.current.drain(..));
        }
        self.current.push_back(proposal);
    }

    /// Removes a proposal that Raft refused to append, and returns its commands.
    pub(super) fn remove(&mut self, id: RequestId) -> Option<CommandParcel> {
        let at = self.current.iter().rposition(|proposal| proposal.id == id)?;
        self.current.remove(at).map(|proposal| proposal.parcel)
    }

    /// Handles a run of newly committed entries. If a command is in the run, its caller moves to `committed`.
    /// If a different entry was committed at the command's index, the command goes back to `gathered`.
    #[inline]
    pub(super) fn decide(
        &mut self,
        run: &Run,
        committed: &mut VecDeque<(Index, CommandWaiter)>,
        gathered: &mut GatheredCommands,
    ) {
        let mut decide = |proposal: &mut Proposal| {
            // Index and term identify an entry (Log Matching), so the commands need not be compared.
            if proposal.term == run.term {
                proposal.commit(run.last(), committed);
            } else {
                proposal.lose(run.last(), |command, waiter| gathered.push(command, waiter));
            }
            proposal.is_decided()
        };
        while let Some(proposal) = self.current.front_mut().filter(|proposal| proposal.first <= run.last()) {
            // If the committed entries end inside this proposal, they say nothing about later proposals.
            if !decide(proposal) {
                break;
            }
            self.current.pop_front();
        }
        self.earlier.retain_mut(|proposal| proposal.first > run.last() || !decide(proposal));
        self.requeue_before(run.term, gathered);
    }

    /// Requeues the undecided commands of the terms before `term`, which is that of the last committed entry.
    ///
    /// Terms never decrease along a log, so these commands cannot be committed any more. The log of an idle cluster
    /// would never reach their indexes.
    pub(super) fn requeue_before(&mut self, term: Term, gathered: &mut GatheredCommands) {
        if self.current.front().is_some_and(|proposal| proposal.term < term) {
            self.earlier.extend(self.current.drain(..));
        }
        for mut proposal in self.earlier.extract_if(.., |proposal| proposal.term < term) {
            let last = proposal.first + proposal.parcel.waiters.len() as u64 - 1;
            proposal.lose(last, |command, waiter| gathered.push(command, waiter));
        }
    }

    /// Calls `lost` for each command at an index up to `through`. The outcome of these commands is unknown, because a
    /// snapshot has replaced that part of the log.
    pub(super) fn lose(&mut self, through: Index, mut lost: impl FnMut(&[u8], CommandWaiter)) {
        let mut lose = |proposal: &mut Proposal| {
            proposal.lose(through, &mut lost);
            !proposal.is_decided()
        };
        self.current.retain_mut(&mut lose);
        self.earlier.retain_mut(lose);
    }

    pub(super) fn waiters_mut(&mut self) -> impl Iterator<Item = &mut CommandWaiter> {
        let proposals = self.current.iter_mut().chain(&mut self.earlier);
        // Skip commands whose outcome is known. Their waiters were copied to another queue and are answered there.
        proposals.flat_map(|proposal| proposal.parcel.waiters.iter_mut().skip(proposal.decided))
    }
}

impl Proposal {
    /// Returns how many of the commands have a decided outcome once the log is committed up to index `through`.
    fn reach(&self, through: Index) -> usize {
        let reach = (through + 1).saturating_sub(self.first).min(self.parcel.waiters.len() as u64);
        (reach as usize).max(self.decided)
    }

    fn is_decided(&self) -> bool {
        self.decided == self.parcel.waiters.len()
    }

    fn commit(&mut self, through: Index, committed: &mut VecDeque<(Index, CommandWaiter)>) {
        let reach = self.reach(through);
        let indexes = self.first + self.decided as u64..;
        let waiters = indexes.zip(self.parcel.waiters[self.decided..reach].iter().copied());
        committed.extend(waiters.filter(|(_, waiter)| !waiter.is_gone()));
        self.decided = reach;
    }

    fn lose(&mut self, through: Index, mut lost: impl FnMut(&[u8], CommandWaiter)) {
        let reach = self.reach(through);
        let commands = self.parcel.iter().take(reach).skip(self.decided);
        for (command, waiter) in commands.filter(|(_, waiter)| !waiter.is_gone()) {
            lost(command, *waiter);
        }
        self.decided = reach;
    }
}

/// A member that is believed to lead a term. Leaders of later terms compare as greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Leader {
    pub(super) term: Term,
    pub(super) id: NodeId,
}

/// Commands that were forwarded to the leader of a term.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ForwardedParcel {
    pub(super) to: Leader,
    pub(super) sent: Instant,
    /// How long these commands, and those before them, may take to reach the leader and then its followers.
    /// Retrying sooner would only congest the connections.
    pub(super) travel_max: Duration,
    parcel: CommandParcel,
    /// The number of commands for which a caller still waits.
    left: usize,
}

/// The forwarded commands that have no reply yet. Each batch is keyed by the token of its first command.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Forwards {
    parcels: BTreeMap<RequestToken, ForwardedParcel>,
    pub(super) bytes: usize,
    /// All tokens that this member has used for forwarded commands since it started.
    pub(super) tokens: Range<RequestToken>,
}

impl Forwards {
    /// Records that these commands are sent to a leader. Returns the message to send.
    pub(super) fn push(&mut self, now: Instant, to: Leader, parcel: CommandParcel) -> ReplicaMessage {
        let life = self.tokens.start;
        let first = self.tokens.end;
        let left = parcel.waiters.len();
        self.tokens.end += left as u64;
        // No caller is waiting for a token below `settled`. Lost messages leave gaps in the leader's
        // `ForwardDedup` table, and the leader uses this bound to fill them.
        let settled = self.parcels.keys().next().copied().unwrap_or(first);
        // The clocks of members are not compared, so the latest deadline is sent as a duration.
        let timeout = parcel.waiters.iter().map(|waiter| waiter.deadline).max().unwrap_or(now).since(now);
        let commands = parcel.commands.clone();
        self.bytes += commands.bytes().len();
        // This batch queues behind all unanswered batches, so their bytes count towards its travel time.
        let travel_max = SLOW_BLOCK * (self.bytes / BLOCK_BYTES) as u32;
        self.parcels.insert(first, ForwardedParcel { to, sent: now, travel_max, parcel, left });
        ReplicaMessage::Forward { term: to.term, life, settled, first, timeout, commands }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parcels.is_empty()
    }

    /// Takes the caller that waits for `token`, if its command was forwarded to `from`.
    pub(super) fn take(&mut self, from: NodeId, token: RequestToken) -> Option<CommandWaiter> {
        // The token comes from another member and may be stale or repeated, so each step may find nothing.
        let (&first, forwarded) = self.parcels.range_mut(..=token).next_back()?;
        let offset = usize::try_from(token - first).ok()?;
        let waiter = forwarded.parcel.waiters.get_mut(offset).filter(|_| forwarded.to.id == from)?;
        let taken = *waiter;
        waiter.asker = CommandSource::Gone;
        forwarded.left -= usize::from(!taken.is_gone());
        if forwarded.left == 0 {
            self.bytes -= forwarded.parcel.commands.bytes().len();
            self.parcels.remove(&first);
        }
        (!taken.is_gone()).then_some(taken)
    }

    /// Returns the first token of the batch that contains `token`, or `None` if that batch is no longer pending.
    fn parcel_of(&self, token: RequestToken) -> Option<RequestToken> {
        let (&first, forwarded) = self.parcels.range(..=token).next_back()?;
        (token - first < forwarded.parcel.waiters.len() as u64).then_some(first)
    }

    /// Requeues the commands that member `from` has refused, along with their callers. Returns the leaders
    /// (id and term) that those commands were sent to.
    pub(super) fn take_refused(
        &mut self,
        from: NodeId,
        replies: &[(RequestToken, ForwardReply)],
        gathered: &mut GatheredCommands,
    ) -> Vec<Leader> {
        let refused = replies.iter().filter(|(_, reply)| matches!(reply, ForwardReply::Refused { .. }));
        let refused: Vec<_> = refused.map(|&(token, _)| (self.parcel_of(token), token)).collect();
        let mut leaders = Vec::new();
        // Group the tokens by parcel, so that each parcel is scanned only once for consecutive refusals.
        for group in refused.chunk_by(|one, other| one.0 == other.0) {
            if let Some(first) = group[0].0
                && let Some(forwarded) = self.parcels.get_mut(&first).filter(|it| it.to.id == from)
            {
                let offsets: BTreeSet<u64> = group.iter().map(|(_, token)| token - first).collect();
                leaders.push(forwarded.to);
                forwarded.take_where(gathered, |offset, _| offsets.contains(&(offset as u64)));
            }
        }
        if !leaders.is_empty() {
            self.forget_settled();
        }
        leaders
    }

    /// Requeues the repeatable commands of each parcel for which `is_lost` returns true. These commands may
    /// have been applied already, but are safe to send again.
    pub(super) fn take_repeatable(
        &mut self,
        gathered: &mut GatheredCommands,
        mut is_lost: impl FnMut(&ForwardedParcel) -> bool,
    ) {
        for forwarded in self.parcels.values_mut().filter(|forwarded| is_lost(forwarded)) {
            // A retry could apply a non-repeatable command twice, so such commands wait for their reply or deadline.
            for waiter in forwarded.parcel.waiters.iter_mut().filter(|waiter| waiter.repeatable) {
                waiter.uncertain = true;
                waiter.tries = waiter.tries.saturating_add(1);
            }
            forwarded.take_where(gathered, |_, waiter| waiter.repeatable);
        }
        self.forget_settled();
    }

    /// Drops the batches that no caller is waiting for. Call this after marking any waiter in a batch as answered.
    pub(super) fn forget_settled(&mut self) {
        self.parcels.retain(|_, forwarded| {
            forwarded.left = forwarded.parcel.waiters.iter().filter(|waiter| !waiter.is_gone()).count();
            if forwarded.left == 0 {
                self.bytes -= forwarded.parcel.commands.bytes().len();
            }
            forwarded.left > 0
        });
    }

    /// Handles the loss of the connection to a leader: nothing is in flight to it any longer.
    pub(super) fn disconnected(&mut self, leader: NodeId) {
        for forwarded in self.parcels.values_mut().filter(|forwarded| forwarded.to.id == leader) {
            forwarded.travel_max = Duration::ZERO;
        }
    }

    pub(super) fn waiters_mut(&mut self) -> impl Iterator<Item = &mut CommandWaiter> {
        self.parcels.values_mut().flat_map(|forwarded| forwarded.parcel.waiters.iter_mut())
    }
}

impl ForwardedParcel {
    /// Moves each command for which `wanted(offset, waiter)` returns true back to `queue`.
    fn take_where(&mut self, queue: &mut GatheredCommands, wanted: impl Fn(usize, &CommandWaiter) -> bool) {
        let commands = self.parcel.commands.iter().zip(&mut self.parcel.waiters);
        for (offset, (command, waiter)) in commands.enumerate() {
            if !waiter.is_gone() && wanted(offset, waiter) {
                queue.push(command, *waiter);
                waiter.asker = CommandSource::Gone;
            }
        }
    }

    /// Returns the highest number of retries among these commands.
    pub(super) fn tries(&self) -> u8 {
        self.parcel.waiters.iter().map(|waiter| waiter.tries).max().unwrap_or(0)
    }
}
