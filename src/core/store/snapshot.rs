//! Snapshots of the store. A snapshot is written in pieces, while the store keeps changing.
//!
//! Starting a snapshot *pins* the current revision. The state is not copied, because the history already
//! contains it: the snapshot consists of each key's versions up to the pinned revision. A version is saved
//! separately only if a compaction removes it before the snapshot has written it.
//!
//! ```text
//!   header                 wire version, semantics (from wire version 2 on), revision, compacted, alarm,
//!                          the history's digest, limits, leases, and the commands that wait for locks;
//!                          from semantics 4 on, also the leases' owners and the head of the audit trail;
//!                          from 8 on, also the leases' deadlines, the cluster's identity and the time of the log;
//!                          from 9 on, also the revisions in which keys became overdue
//!   1, key, versions …     for each key, in order; the oldest version first
//!   2, key, version        a version that a compaction removed while the snapshot was being written
//!   0                      the end
//! ```

use std::collections::BTreeSet;

use bytes::Bytes;

use super::backup::DEADLINES_IN_BACKUPS;
use super::callers::UserId;
use super::deadlines::deadline_in;
use super::history::{HistoryPin, StoreHistory};
use super::leases::StoreLease;
use super::locks::LockQueues;
use super::log_clock::LogClock;
use super::versions::{KeyHistory, KeyVersion};
use super::{
    AGREED_TIME_FROM, AuditHead, CALLERS_FROM, CommandTicket, DEADLINES_FROM, KeyRange, LeaseId, LeaseTerms,
    Revision, SEMANTICS, Store, StoreLimits,
};
use crate::base::wire::{Decode, Encode, Malformed, WireReader, write_count, write_range};
use crate::replica::SnapshotPieces;
use crate::state::SNAPSHOT_LAYOUT;

/// The first [wire format](crate::base::wire) version in which snapshots record the store's semantics version.
const VERSION_OF_SEMANTICS: u16 = 2;

pub(super) const END: u8 = 0;
pub(super) const KEY: u8 = 1;
const SAVED: u8 = 2;

/// A handle to a snapshot that is being written. The store keeps the versions that the snapshot needs until
/// [`SnapshotPieces::unpin`] releases the handle.
#[derive(Debug)]
pub struct PinnedSnapshot {
    id: u64,
    header: Vec<u8>,
    done: bool,
}

/// The waiting commands of one contender in a lock's queue: `((lock name, contender key), (lease, commands))`.
type StoredWait = ((Bytes, Bytes), (LeaseId, Vec<CommandTicket>));

impl SnapshotPieces for Store {
    type Pinned = PinnedSnapshot;

    /// Returns the oldest wire format version that supports the store's semantics version.
    fn version_min(&self) -> u16 {
        self.semantics()
    }

    fn pin(&mut self, version: u16) -> PinnedSnapshot {
        // Leases, waiting commands and limits have no history from which they could be read later, so they
        // are encoded now.
        let mut header = Vec::new();
        self.encode_header(version, &mut header);
        let id = self.history.pins.last_key_value().map_or(0, |(last, _)| last + 1);
        let pin = HistoryPin { revision: self.revision(), ..HistoryPin::default() };
        self.history.pins.insert(id, pin);
        PinnedSnapshot { id, header, done: false }
    }

    fn write(&mut self, pinned: &mut PinnedSnapshot, bytes: usize, out: &mut Vec<u8>) -> bool {
        let end = out.len().saturating_add(bytes);
        out.append(&mut pinned.header);
        if pinned.done {
            return false;
        }
        // Take the pin out of the map, so that it can be modified while the history is read. The pin is missing if
        // the store has been restored from another snapshot meanwhile.
        let Some(mut pin) = self.history.pins.remove(&pinned.id) else { return false };
        let mut last = None;
        // Resume after the last key that was written. An index would not work, because keys may be added or
        // removed between two pieces.
        for slot in self.history.after(pin.written.as_deref()) {
            if out.len() >= end {
                break;
            }
            slot.encode_through(pin.revision, out);
            last = Some(slot);
        }
        pin.written = last.map(|slot| slot.key.clone()).or(pin.written);
        while out.len() < end
            && let Some((key, version)) = pin.saved.pop()
        {
            out.push(SAVED);
            write_range(&key, out);
            version.encode(out);
        }
        let more = !pin.saved.is_empty() || self.history.after(pin.written.as_deref()).next().is_some();
        pinned.done = !more;
        self.history.pins.insert(pinned.id, pin);
        if pinned.done {
            out.push(END);
        }
        more
    }

    fn is_whole(pinned: &PinnedSnapshot) -> bool {
        pinned.done
    }

    fn unpin(&mut self, pinned: PinnedSnapshot) {
        self.history.pins.remove(&pinned.id);
    }
}

impl Store {
    /// Returns a snapshot of the whole present state.
    pub fn snapshot(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode_header(SNAPSHOT_LAYOUT.max(self.semantics()), &mut out);
        for slot in self.history.after(None) {
            slot.encode_through(self.revision(), &mut out);
        }
        out.push(END);
        out
    }

    /// Restores the state from a snapshot. If the snapshot is malformed, nothing changes. Waiting watches are
    /// kept, and are answered if the new state has events for them.
    pub fn restore(&mut self, bytes: Bytes) -> Result<(), Malformed> {
        let mut input = WireReader::versioned(bytes)?;
        // The snapshot is read into a separate store, so that an error leaves this one unchanged.
        let mut restored = self.read(&mut input)?;
        input.finish()?;
        self.watches.wake_all(self.revision());
        // Carry over the watches, their pending answers and the `audit.keeps` flag. All of these are local to
        // this member, and not part of a snapshot.
        restored.watches = std::mem::take(&mut self.watches);
        restored.watched = std::mem::take(&mut self.watched);
        // Record that the next audit lines follow the snapshot's last line, so that the audit file's writer can
        // detect the gap.
        restored.audit.keeps = self.audit.keeps;
        restored.audit.lines.after = restored.audit.head;
        *self = restored;
        Ok(())
    }

    pub(super) fn encode_header(&self, version: u16, out: &mut Vec<u8>) {
        debug_assert!(
            version >= self.version_min(),
            "version {version} cannot say by which semantics this works"
        );
        version.encode(out);
        if version >= VERSION_OF_SEMANTICS {
            self.semantics().encode(out);
        }
        for word in [self.revision(), self.compacted(), u64::from(self.alarm), self.history.digest] {
            word.encode(out);
        }
        let StoreLimits { quota, request_bytes_max, answer_bytes_max, operations_max, revisions_max, .. } =
            self.limits;
        for word in [quota, request_bytes_max, answer_bytes_max, operations_max, revisions_max] {
            word.encode(out);
        }
        write_count(self.leases.len(), out);
        for (id, lease) in &self.leases {
            id.encode(out);
            lease.terms.encode(out);
            // The store's semantics version, not the wire version, decides whether the lease's owner is written.
            // So members that run earlier releases can read the snapshot until the semantics version is upgraded.
            if self.semantics() >= CALLERS_FROM {
                lease.owner.0.encode(out);
            }
            if self.semantics() >= DEADLINES_FROM {
                lease.deadline.encode(out);
            }
        }
        if self.semantics() >= DEADLINES_FROM {
            self.identity.encode(out);
            self.deadlines.clock.encode(self.semantics(), out);
        }
        if self.semantics() >= AGREED_TIME_FROM {
            Vec::from(self.deadlines.overdue_since.clone()).encode(out);
        }
        if self.semantics() >= CALLERS_FROM {
            self.audit.head.encode(out);
        }
        write_count(self.locks.waits().count(), out);
        for (name, key, waits) in self.locks.waits() {
            name.encode(out);
            key.encode(out);
            waits.lease.encode(out);
            waits.tickets.encode(out);
        }
    }

    fn read(&self, input: &mut WireReader) -> Result<Self, Malformed> {
        let semantics = if input.version() >= VERSION_OF_SEMANTICS { input.u16()? } else { 1 };
        if !(1..=SEMANTICS).contains(&semantics) {
            return Err(input.malformed(Malformed::UNKNOWN_VERSION));
        }
        let revision = input.u64()?;
        let compacted = input.u64()?;
        let alarm = input.u64()?;
        let digest = input.u64()?;
        // Revisions begin at 1, and the next one must not overflow.
        if revision == 0 || revision == u64::MAX || compacted > revision || alarm > 1 {
            return Err(input.malformed("a history that can be before this"));
        }
        // The snapshot's limits replace this member's own, because they decide which commands are refused.
        let mut limits = self.limits;
        let StoreLimits { quota, request_bytes_max, answer_bytes_max, operations_max, revisions_max, .. } =
            &mut limits;
        for limit in [quota, request_bytes_max, answer_bytes_max, operations_max, revisions_max] {
            *limit = input.u64()?;
        }
        let mut store = Self::knowing(limits, self.known);
        store.locks = LockQueues::new(semantics);
        store.alarm = alarm == 1;
        store.history.revision = revision;
        store.history.compacted = compacted;
        for _ in 0..input.count(u64::SIZE_MIN + LeaseTerms::SIZE_MIN)? {
            let id = input.u64()?;
            let terms = LeaseTerms::decode(input)?;
            let owner = UserId(if semantics >= CALLERS_FROM { input.u64()? } else { 0 });
            let deadline = if semantics >= DEADLINES_FROM { Option::decode(input)? } else { None };
            store.deadlines.leases.extend(deadline.map(|deadline| (deadline, id)));
            let lease = StoreLease { terms, keys: BTreeSet::new(), owner, deadline };
            if id == 0 || store.leases.insert(id, lease).is_some() {
                return Err(input.malformed("a lease of its own before this"));
            }
        }
        if semantics >= DEADLINES_FROM {
            store.identity = input.u64()?;
            store.deadlines.clock = LogClock::decode(semantics, input)?;
        }
        if semantics >= AGREED_TIME_FROM {
            store.deadlines.overdue_since = Vec::decode(input)?.into();
        }
        if semantics >= CALLERS_FROM {
            store.audit.head = AuditHead::decode(input)?;
            // Reject a huge line number, so that incrementing it cannot overflow. No real audit trail is that long.
            if store.audit.head.line > u64::MAX / 2 {
                return Err(input.malformed("an audit trail that can be"));
            }
        }
        // The waiting commands are read now but added last, because they refer to queue keys in the history.
        let waits = Vec::<StoredWait>::decode(input)?;
        store.history.read(input)?;
        // `read` has computed a digest of the versions that it found, so a mismatch means a lost or changed version.
        if store.history.digest != digest {
            return Err(input.malformed("the history that was summed before this"));
        }
        // The snapshot does not store the roles or each lease's keys separately. Both are derived from the history.
        store.read_roles();
        store.link_leases(input)?;
        store.build_schedulers();
        if !mutant!(store, RestartForgetsTheQueue) {
            store.link_waits(waits, input)?;
        }
        #[cfg(feature = "mutants")]
        if mutant!(store, RestartFindsTheRevision) {
            let live = store.history.under(Vec::new());
            store.history.revision = live.map(|slot| slot.latest.mod_revision).max().unwrap_or(1);
            store.history.compacted = compacted.min(store.history.revision);
        }
        Ok(store)
    }

    /// Rebuilds each lease's set of keys, and the index of deadlines.
    fn link_leases(&mut self, input: &WireReader) -> Result<(), Malformed> {
        // The second case is that of a backup, whose semantics version is always the same.
        let has_deadlines = self.semantics() >= DEADLINES_FROM || input.version() >= DEADLINES_IN_BACKUPS;
        for key_id in self.history.present(&KeyRange::all()) {
            let slot = self.history.slot(key_id);
            let id = slot.latest.lease();
            match self.leases.get_mut(&id) {
                Some(lease) => _ = lease.keys.insert(slot.read_key()),
                None if id == 0 => {}
                None if has_deadlines && deadline_in(id).is_some() => {
                    self.deadlines.move_key((key_id, &slot.key), 0, id);
                }
                // With a planted bug, keys may outlive their leases.
                #[cfg(feature = "mutants")]
                None if self.limits.mutant.is_some() => {}
                None => return Err(input.malformed("leases for all keys that have one")),
            }
        }
        Ok(())
    }

    fn link_waits(&mut self, waits: Vec<StoredWait>, input: &WireReader) -> Result<(), Malformed> {
        for ((name, key), (lease, tickets)) in waits {
            let under = self.locks.keys(&name, lease).any(|own| own == key);
            if !under || tickets.is_empty() || self.history.get(&key).is_none() {
                return Err(input.malformed("waits of keys that are there"));
            }
            // The key is copied, because a slice would keep the whole snapshot in memory.
            self.add_waits(&name, Bytes::copy_from_slice(&key), lease, &tickets);
        }
        Ok(())
    }
}

impl KeyHistory {
    /// Encodes the key and its versions up to `revision`. Writes nothing if there are no such versions.
    fn encode_through(&self, revision: Revision, out: &mut Vec<u8>) {
        let count = self.versions().take_while(|version| version.mod_revision <= revision).count();
        // A key that was created after the pinned revision is not part of the snapshot.
        if count > 0 {
            out.push(KEY);
            write_range(&self.key, out);
            write_count(count, out);
            self.versions().take(count).for_each(|version| version.encode(out));
        }
    }
}

impl StoreHistory {
    fn read(&mut self, input: &mut WireReader) -> Result<(), Malformed> {
        loop {
            let (key, count) = match input.u8()? {
                END => break,
                KEY => (input.range()?, input.count(KeyVersion::SIZE_MIN)?),
                SAVED => (input.range()?, 1),
                _ => return Err(input.malformed("a key, or the end, before this")),
            };
            for _ in 0..count {
                let version = KeyVersion::decode(input)?;
                let is_possible = !key.is_empty() && version.mod_revision <= self.revision;
                if !is_possible || !self.restore_version(&key, version) {
                    return Err(input.malformed("a version of its own before this"));
                }
            }
        }
        self.restore_log();
        Ok(())
    }
}
