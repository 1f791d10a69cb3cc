//! Locks, elections and semaphores: their commands, and the queues in which commands wait for their turn.
//!
//! A *contender* is a holder or a waiter, and is stored as a key. Those keys form the queue, so the only extra
//! state here is the waiting commands. A queue is tracked only while a command is waiting in it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::contenders::{Contender, ContenderAge, Contenders, key_of, permits};
use super::history::fold;
use super::leases::LEASE_WEIGHT;
use super::versions::KeyHistory;
use super::{
    CommandOutcome, CommandTicket, KeyRange, LeaseId, LockKind, OperationOutcome, Refusable, Revision, Store,
    StoreRefusal,
};

/// The quota that a waiting command uses, in bytes.
const TICKET_WEIGHT: u64 = 64;

/// The lock and election queues that have waiting commands, keyed by name.
#[derive(Clone, Debug)]
pub(super) struct LockQueues {
    /// The store's semantics version. It determines which keys represent contenders in a queue.
    pub(super) semantics: u16,
    pub(super) queues: BTreeMap<Bytes, LockQueue>,
    ticket_count: u64,
}

/// The queue for one lock, election or semaphore name.
#[derive(Clone, Debug)]
pub(super) struct LockQueue {
    contenders: Contenders,
    /// The waiting commands, by the key of their contender.
    pub(super) waits: BTreeMap<Bytes, WaitingCommands>,
}

/// The commands of one contender. They wait until it gets the lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WaitingCommands {
    pub(super) lease: LeaseId,
    pub(super) tickets: Vec<CommandTicket>,
}

/// The reason why commands have stopped waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EndedWait {
    /// The commands' contender now holds the lock.
    Holds { tickets: Vec<CommandTicket>, key: Bytes, token: Revision },
    /// The commands' contender has left the queue, because its key was deleted.
    Gone { tickets: Vec<CommandTicket>, lease: LeaseId },
}

impl Store {
    /// Joins the queue for a lock, an election or a permit. Returns `None` if the command has to wait for its turn.
    pub(super) fn acquire(
        &mut self,
        index: CommandTicket,
        (name, lock_kind): (&Bytes, LockKind),
        lease: LeaseId,
        value: &Bytes,
        wait: bool,
    ) -> Refusable<Option<CommandOutcome>> {
        // Check the lease when the command is applied, because the lease may have ended since the command was sent.
        if !self.leases.contains_key(&lease) && !mutant!(self, LockOfADeadLease) {
            return Err(StoreRefusal::LeaseNotFound);
        }
        let (key, lock_kind) = self.contender(lock_kind, name, lease);
        let contenders = self.contenders(name, lock_kind);
        if lock_kind == LockKind::Permit {
            let wanted = permits(value).ok_or(StoreRefusal::Malformed)?;
            // All holders must agree on the number of permits. Otherwise one program could admit more holders than
            // another expects.
            if let Some(permits) = contenders.permits().filter(|permits| *permits != wanted) {
                return Err(StoreRefusal::Permits { permits });
            }
        }
        let there = self.history.get(&key).map(|slot| &slot.latest);
        // A lease that is already queued keeps its place and its fencing token. A new contender uses the next revision
        // as its token. That is greater than all earlier tokens, so the contender goes to the back of the queue.
        let own =
            (there.map_or(self.revision() + 1, |contender| contender.origin().create_revision), key.clone());
        let ignored = match lock_kind {
            LockKind::Reader => {
                mutant!(self, WaitingWriterIsOvertaken)
                    && contenders.barrier(lock_kind) != contenders.barrier(LockKind::Writer)
            }
            LockKind::Permit => mutant!(self, PermitsWithoutEnd),
            _ => false,
        };
        // The barrier is the oldest contender in the queue that blocks all later requests for this kind of lock. It
        // does not block itself, so the caller has to wait only if its contender is strictly behind the barrier.
        let barrier = contenders.barrier(lock_kind).filter(|barrier| own > **barrier && !ignored);
        let holder = barrier.map(|(token, _)| *token);
        // A failed non-blocking attempt must not leave a contender in the queue, because it would later get the
        // lock unnoticed. A repeated acquire rewrites its contender only if the value or the lease differs.
        let stays_out = there.is_none() && holder.is_some() && !wait;
        if !stays_out
            && there.is_none_or(|contender| contender.value() != value || contender.lease() != lease)
        {
            self.reserve_quota((key.len() + value.len()) as u64 + LEASE_WEIGHT)?;
            self.set(&key, value, lease);
        }
        match holder {
            None => Ok(Some(CommandOutcome::Locked { key, token: own.0 })),
            Some(token) if !wait => Ok(Some(CommandOutcome::Held { token })),
            Some(_) => {
                // This command is answered when a later log entry hands the lock over. The client does not
                // have to ask again, which saves a round trip.
                self.add_waits(name, key, lease, &[index]);
                Ok(None)
            }
        }
    }

    pub(super) fn release(&mut self, name: &[u8], lease: LeaseId) -> CommandOutcome {
        let mut was_queued = false;
        // `Release` does not say which kind of lock it means, so delete the lease's queue key for every kind.
        for key in self.locks.keys(name, lease).collect::<Vec<_>>() {
            was_queued |=
                matches!(self.delete(&KeyRange::One(key), false), OperationOutcome::Deleted { count: 1, .. });
        }
        CommandOutcome::Released { was_queued }
    }

    /// Adds an answer to `woken` for each command that has stopped waiting.
    #[inline]
    pub(super) fn answer_ended_waits(&mut self, ended: Vec<EndedWait>) {
        for wait in ended {
            let (tickets, reply) = match wait {
                EndedWait::Holds { tickets, key, token } => {
                    (tickets, Ok(CommandOutcome::Locked { key, token }))
                }
                // If the lease still exists, its contender was released or deleted. Otherwise the contender was
                // deleted because the lease ended.
                EndedWait::Gone { tickets, lease } if self.leases.contains_key(&lease) => {
                    (tickets, Ok(CommandOutcome::Released { was_queued: true }))
                }
                EndedWait::Gone { tickets, .. } => (tickets, Err(StoreRefusal::LeaseNotFound)),
            };
            let answer = self.answer(reply);
            self.woken.extend(tickets.into_iter().map(|ticket| (ticket, answer.clone())));
        }
    }

    /// Returns the contender that leads an election. Contenders created under version 1 of the semantics are
    /// considered too, because they may belong to an election.
    pub(super) fn leader(&self, name: &[u8]) -> Option<&KeyHistory> {
        let first = |lock_kind| self.contenders(name, lock_kind).barrier(lock_kind).cloned();
        let leader: ContenderAge = first(LockKind::Election)?;
        let is_any = Contender::read(&leader.1).is_none_or(|contender| contender.lock_kind == LockKind::Any);
        // A version 1 client's contender may be for either a lock or an election. So it counts as the leader only
        // if it is not blocked by an older lock of the same name.
        let holds = !is_any || first(LockKind::Any).as_ref() == Some(&leader);
        self.history.get(&leader.1).filter(|_| holds)
    }

    /// Returns the contenders in the queue of `name` that can block a request with the given `lock_kind`.
    fn contenders(&self, name: &[u8], lock_kind: LockKind) -> Cow<'_, Contenders> {
        match self.locks.queues.get(name) {
            Some(queue) => Cow::Borrowed(&queue.contenders),
            // The queue is not tracked because it has no waiters, so read its contenders from the keys. This way,
            // an uncontended lock leaves no state behind.
            None => Cow::Owned(Contenders::of(&self.history, self.semantics(), name, lock_kind.exclusive())),
        }
    }

    /// Returns the key and the lock kind of a lease's contender. If the lease has none yet, returns the key
    /// and the lock kind that a new contender would have.
    fn contender(&self, lock_kind: LockKind, name: &[u8], lease: LeaseId) -> (Bytes, LockKind) {
        let key = |lock_kind| (key_of(self.semantics(), lock_kind, name, lease), lock_kind);
        // A version 1 client cannot say whether it wants a lock or an election, so the lease may already be queued
        // under another lock kind. Reuse that contender, because a second one would have to wait for the first.
        let lock_kinds = LockKind::of(self.semantics()).filter(|other| other.covers(lock_kind));
        lock_kinds.map(key).find(|(key, _)| self.history.get(key).is_some()).unwrap_or_else(|| key(lock_kind))
    }

    /// Registers commands that are waiting for the lock `name`. `key` is the key of their contender in the queue.
    pub(super) fn add_waits(&mut self, name: &[u8], key: Bytes, lease: LeaseId, tickets: &[CommandTicket]) {
        let semantics = self.semantics();
        // The name is copied, because a slice would keep its whole log entry in memory.
        let queue = self.locks.queues.entry(Bytes::copy_from_slice(name)).or_insert_with(|| {
            // Contenders of all lock kinds are loaded, because later commands for this name share the queue,
            // whatever their lock kind.
            let contenders = Contenders::of(&self.history, semantics, name, LockKind::of(semantics));
            LockQueue { contenders, waits: BTreeMap::new() }
        });
        let waits = queue.waits.entry(key).or_default();
        waits.lease = lease;
        // A second acquire may arrive for the same lease while the first is waiting. Both are answered together.
        waits.tickets.extend(tickets);
        self.locks.ticket_count += tickets.len() as u64;
    }
}

impl LockQueues {
    pub(super) const fn new(semantics: u16) -> Self {
        Self { semantics, queues: BTreeMap::new(), ticket_count: 0 }
    }

    /// Returns every key that a lease's contender can have in the queue for `name`.
    pub(super) fn keys(&self, name: &[u8], lease: LeaseId) -> impl Iterator<Item = Bytes> {
        LockKind::of(self.semantics).map(move |lock_kind| key_of(self.semantics, lock_kind, name, lease))
    }

    /// Returns all waiting commands, along with their lock's name and the key of their contender in its queue.
    pub(super) fn waits(&self) -> impl Iterator<Item = (&Bytes, &Bytes, &WaitingCommands)> {
        let queues = self.queues.iter();
        queues.flat_map(|(name, queue)| queue.waits.iter().map(move |(key, waits)| (name, key, waits)))
    }

    /// Returns the quota that all waiting commands use, in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        self.ticket_count * TICKET_WEIGHT
    }

    /// Updates the queues after a revision. `slots` holds the keys that the revision changed. Returns the
    /// commands that have stopped waiting.
    pub(super) fn changed<'a>(
        &mut self,
        slots: impl Iterator<Item = &'a KeyHistory> + Clone,
        unfair: bool,
    ) -> Vec<EndedWait> {
        // A fast path: this runs for every commit, and usually no command waits.
        if self.queues.is_empty() {
            return Vec::new();
        }
        let mut ended = Vec::new();
        let mut touched: Vec<Bytes> = Vec::new();
        // Remove all deleted contenders before determining the new holders, because one revision may delete several,
        // including the next one in the queue.
        for slot in slots {
            for (name, lock_kind) in self.queues_of(&slot.key) {
                let Some(queue) = self.queues.get_mut(&name) else { continue };
                touched.push(name);
                if !slot.latest.is_deletion() {
                    queue.contenders.insert(lock_kind, slot);
                    continue;
                }
                // Contenders are sorted by their create revision. A deletion does not record it, so read it from
                // the previous version.
                if let Some(before) = slot.before() {
                    queue.contenders.remove(lock_kind, slot, before.origin().create_revision);
                }
                if let Some(WaitingCommands { lease, tickets }) = queue.waits.remove(&*slot.key) {
                    self.ticket_count -= tickets.len() as u64;
                    ended.push(EndedWait::Gone { tickets, lease });
                }
            }
        }
        for name in touched {
            self.end_waits_of_holders(&name, unfair, &mut ended);
        }
        ended
    }

    /// Finds the waiting commands whose contender now holds the lock `name`, and moves them to `ended`.
    pub(super) fn end_waits_of_holders(&mut self, name: &Bytes, unfair: bool, ended: &mut Vec<EndedWait>) {
        let Some(queue) = self.queues.get_mut(name) else { return };
        for (token, key) in queue.contenders.holders(unfair) {
            // A contender that already held the lock has no waiting commands, so only new holders are answered.
            if let Some((key, WaitingCommands { tickets, .. })) = queue.waits.remove_entry(key) {
                self.ticket_count -= tickets.len() as u64;
                ended.push(EndedWait::Holds { tickets, key, token: *token });
            }
        }
        // Stop tracking a queue without waiters. Its contenders remain as keys, from which `add_waits` can rebuild it.
        if queue.waits.is_empty() {
            self.queues.remove(name);
        }
    }

    /// For each tracked queue in which `key` is a contender, returns the queue's name and the contender's lock kind.
    fn queues_of(&self, key: &[u8]) -> Vec<(Bytes, LockKind)> {
        if self.semantics > 1 {
            let tracked = |contender: Contender<'_>| {
                Some((self.queues.get_key_value(contender.name)?.0.clone(), contender.lock_kind))
            };
            return Contender::read(key).and_then(tracked).into_iter().collect();
        }
        // Either look up each prefix of the key that ends at a slash, or check each queue's name against the
        // key. Choose whichever takes fewer steps, because there may be a million slashes or a million names.
        let slashes = || key.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at);
        let any = |name: &Bytes| (name.clone(), LockKind::Any);
        if slashes().nth(self.queues.len()).is_none() {
            let known = |at| self.queues.get_key_value(&key[..at]).map(|(name, _)| any(name));
            return slashes().filter_map(known).collect();
        }
        let is_under = |name: &&Bytes| key.strip_prefix(&name[..]).is_some_and(|rest| rest.starts_with(b"/"));
        self.queues.keys().filter(is_under).map(any).collect()
    }

    pub(super) fn digest(&self) -> u64 {
        // Only the waiting commands are hashed. The contenders are keys, so the history's digest already covers them.
        let mut sum = 0;
        for (name, key, waits) in self.waits() {
            sum = [xxh3_64(name), xxh3_64(key), waits.lease].into_iter().fold(sum, fold);
            sum = waits.tickets.iter().copied().fold(sum, fold);
        }
        sum
    }
}
