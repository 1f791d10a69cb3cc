//! The commands of locks, elections and permits.

use bytes::Bytes;

use super::Store;
use crate::store::leases::LEASE_WEIGHT;
use crate::store::locks::EndedWait;
use crate::store::places::permits;
use crate::store::versions::KeyVersion;
use crate::store::{
    CommandOutcome, CommandTicket, KeyRange, LeaseId, OperationOutcome, QueuePurpose, StoreAnswer,
    StoreRefusal,
};

impl Store {
    /// Queues for a lock, an election or a permit. Returns `None` if the command has to wait for its turn.
    pub(super) fn acquire(
        &mut self,
        index: CommandTicket,
        (name, purpose): (&Bytes, QueuePurpose),
        lease: LeaseId,
        value: &Bytes,
        wait: bool,
    ) -> Result<Option<CommandOutcome>, StoreRefusal> {
        // Check the lease when the command is applied, because the lease may have ended since the command was sent.
        if !self.leases.contains(lease) && !mutant!(self, LockOfADeadLease) {
            return Err(StoreRefusal::LeaseNotFound);
        }
        let (key, purpose) = self.locks.place(&self.history, purpose, name, lease);
        let places = self.locks.places(&self.history, name, purpose);
        if purpose == QueuePurpose::Permit {
            let wanted = permits(value).ok_or(StoreRefusal::Malformed)?;
            // All holders must agree on the number of permits. Otherwise one program could admit more holders than
            // another expects.
            if let Some(permits) = places.permits().filter(|permits| *permits != wanted) {
                return Err(StoreRefusal::Permits { permits });
            }
        }
        let there = self.history.get(&key).map(|slot| &slot.latest);
        // A lease that acquires again keeps its place and its token. A new place gets the next revision, so
        // it is the youngest, and its token is greater than all previous ones.
        let own = (there.map_or(self.revision() + 1, |place| place.origin().create_revision), key.clone());
        let ignored = match purpose {
            QueuePurpose::Reader => {
                mutant!(self, WaitingWriterIsOvertaken)
                    && places.barrier(purpose) != places.barrier(QueuePurpose::Writer)
            }
            QueuePurpose::Permit => mutant!(self, PermitsWithoutEnd),
            _ => false,
        };
        // The barrier is the oldest place that blocks all younger places. The barrier itself holds the lock,
        // so this place has to wait only if it is strictly younger.
        let barrier = places.barrier(purpose).filter(|barrier| own > **barrier && !ignored);
        let holder = barrier.map(|(token, _)| *token);
        // A failed non-blocking attempt must not leave a place in the queue, because that place would later get the
        // lock unnoticed. A repeated acquire rewrites its place only if the value or the lease differs.
        let stays_out = there.is_none() && holder.is_some() && !wait;
        if !stays_out && there.is_none_or(|place| place.value() != value || place.lease() != lease) {
            let before = there.map_or(0, KeyVersion::lease);
            self.reserve_quota((key.len() + value.len()) as u64 + LEASE_WEIGHT)?;
            self.set(&key, value, lease, before);
        }
        match holder {
            None => Ok(Some(CommandOutcome::Locked { key, token: own.0 })),
            Some(token) if !wait => Ok(Some(CommandOutcome::Held { token })),
            Some(_) => {
                // This command is answered when a later log entry hands the lock over. So the client need not ask
                // again, which saves a round trip.
                self.locks.wait(&self.history, name, key, lease, index);
                Ok(None)
            }
        }
    }

    pub(super) fn release(&mut self, name: &[u8], lease: LeaseId) -> CommandOutcome {
        let mut was_queued = false;
        // A release does not name a purpose, so it deletes the lease's places for all purposes.
        for key in self.locks.keys(name, lease).collect::<Vec<_>>() {
            was_queued |=
                matches!(self.delete(&KeyRange::One(key), false), OperationOutcome::Deleted { count: 1, .. });
        }
        CommandOutcome::Released { was_queued }
    }

    /// Queues the answers to the commands whose wait has ended.
    pub(super) fn answer_ended_wait(&mut self, turn: EndedWait) {
        let (tickets, reply) = match turn {
            EndedWait::Holds { tickets, key, token } => (tickets, CommandOutcome::Locked { key, token }),
            // If the lease is alive, its place was released or deleted. Otherwise the place has ended with
            // the lease.
            EndedWait::Gone { tickets, lease } if self.leases.contains(lease) => {
                (tickets, CommandOutcome::Released { was_queued: true })
            }
            EndedWait::Gone { tickets, .. } => {
                (tickets, CommandOutcome::Refused(StoreRefusal::LeaseNotFound))
            }
        };
        let answer = StoreAnswer { revision: self.revision(), reply };
        self.woken.extend(tickets.into_iter().map(|ticket| (ticket, answer.clone())));
    }
}
