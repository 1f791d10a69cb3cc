//! Compatibility with semantics version 1, which stored each contender in a lock's queue as an ordinary key.

use bytes::Bytes;

use super::Store;
use crate::store::contenders::{Contender, contender_of_version_1, contenders_of};
use crate::store::leases::move_key;
use crate::store::locks::{EndedWait, LockQueues, WaitingCommands};
use crate::store::versions::{KeyHistory, KeyVersion};
use crate::store::{KeyEvent, KeyRange, LeaseId, WatchQuery};

impl Store {
    /// If `watch` targets a lock's queue, returns the reserved key ranges that now hold that queue.
    /// A version 1 client targets the queue by watching the prefix `name/`.
    pub(super) fn contenders_watched(&self, watch: &WatchQuery) -> Vec<KeyRange> {
        let start = watch.keys.start();
        let name = start.strip_suffix(b"/").filter(|_| watch.places && self.semantics() > 1);
        name.filter(|_| KeyRange::prefix(start.clone()) == watch.keys).map_or(Vec::new(), contenders_of)
    }

    /// Migrates the lock queues of version 1. Each contender moves to the reserved key range, and keeps its fencing
    /// token, value, lease and waiting commands. A command stops waiting if its key no longer counts as a contender.
    ///
    /// The old, ordinary key is kept as long as the contender exists. The holder may use that key to guard
    /// transactions. The key may also be ordinary client data that only looks like a contender.
    pub(in crate::store) fn move_contenders(&mut self, semantics: u16) {
        let revision = self.revision() + 1;
        let contender = |slot: &KeyHistory| {
            // Keep the key's create revision (in `origin`), because it is the holder's token and decides the
            // order of the queue.
            let version = KeyVersion::new(revision, slot.latest.origin(), slot.latest.value());
            Some((contender_of_version_1(&slot.key, version.value(), version.lease())?, version))
        };
        let contenders: Vec<(Bytes, KeyVersion)> =
            self.present(&KeyRange::all()).filter_map(contender).collect();
        for (key, version) in contenders {
            let lease = version.lease();
            self.history.restore_version(&key, version);
            move_key(&mut self.leases, &key, 0, lease);
            self.changed_keys.extend(self.history.find(&key));
        }
        // Remove the lock queues, so that the commit does not answer any waiting command. The loop below queues
        // those commands again, each under its new key.
        let queues = std::mem::replace(&mut self.locks, LockQueues::new(semantics)).queues;
        self.commit();
        let mut ended = Vec::new();
        for (name, queue) in queues {
            for WaitingCommands { lease, tickets } in queue.waits.into_values() {
                let contender = self.locks.keys(&name, lease).find(|key| self.history.get(key).is_some());
                match contender {
                    Some(key) => self.add_waits(&name, key, lease, &tickets),
                    // The key was detached from its lease, so it is no longer a contender.
                    None => ended.push(EndedWait::Gone { tickets, lease }),
                }
            }
            // Version 1 treats every key under `name/` as a contender, but later versions do not. A command may
            // have been blocked by a key that is no longer a contender, so look for new holders.
            self.locks.end_waits_of_holders(&name, false, &mut ended);
        }
        self.answer_ended_waits(ended);
    }

    /// If `key` is the old key of a migrated contender, returns its new key. Deleting the contender deletes both.
    pub(in crate::store) fn migrated_contender(&self, key: &[u8]) -> Option<Bytes> {
        let slash = key.iter().rposition(|byte| *byte == b'/')?;
        let digits = std::str::from_utf8(&key[slash + 1..]).ok()?;
        let lease = LeaseId::from_str_radix(digits, 16).ok()?;
        let create_revision = |key: &[u8]| Some(self.history.get(key)?.latest.origin().create_revision);
        let created = create_revision(key)?;
        self.locks.keys(&key[..slash], lease).find(|contender| create_revision(contender) == Some(created))
    }

    /// Deletes the old version 1 key of each migrated contender that has just been deleted. The old key is
    /// recognized by having the same create revision as the contender, which can only result from the migration.
    pub(super) fn delete_ordinary_keys(&mut self) {
        // Iterate by index, because the loop appends to `changed_keys`. The appended keys need not be visited.
        for at in 0..self.changed_keys.len() {
            let slot = self.history.slot(self.changed_keys[at]);
            let ended = slot.latest.is_deletion().then(|| Contender::read(&slot.key)).flatten();
            let Some((contender, before)) = ended.zip(slot.before()) else { continue };
            let Some(ordinary) = self.history.find(&contender.ordinary_key()) else { continue };
            let created = before.origin().create_revision;
            let revision = self.revision() + 1;
            let latest = &self.history.slot(ordinary).latest;
            // A key has at most one version per revision, so skip a key that this revision has changed.
            if latest.origin().create_revision == created && latest.mod_revision < revision {
                self.delete_slots(&[ordinary]);
            }
        }
    }
}

/// If the event's key is a contender in a queue, replaces it with the ordinary key that version 1 used instead.
pub(super) fn as_ordinary_key(mut event: KeyEvent) -> KeyEvent {
    for entry in std::iter::once(&mut event.entry).chain(&mut event.previous) {
        if let Some(contender) = Contender::read(&entry.key) {
            entry.key = contender.ordinary_key();
        }
    }
    event
}
