//! The history of all keys: their versions by revision.
//!
//! ```text
//!   keys ─┐                          ┌─ latest
//!   live ─┼─ key id ─► slot: a key ──┤
//!   table ┘   ▲                      └─ earlier … back to the last one that history needs
//!             │
//!            log: (revision, key id), one for each change since the last compaction
//! ```
//!
//! `keys` holds all keys in sorted order, and `live` holds only those that exist now, so that reading the
//! current keys never iterates over deleted keys. A key whose latest version is a deletion stays until a
//! compaction removes it. Compaction iterates over the oldest log entries, not over the keys.

use std::collections::{BTreeMap, VecDeque};

use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use super::order::{KeyId, KeyOrder};
use super::scheduler::keys::NAMED_QUEUES;
use super::versions::{KeyBytes, KeyHistory, KeyOrigin, KeyVersion};
use super::workload::KEYS_MANY;
use super::{KeyRange, LeaseId, Revision};

/// Limits the work that `changes_by_key` wastes on a range with many keys. It gives up after
/// `n / LOG_STEPS_PER_KEY` steps, where `n` is the number of entries that a change log scan would visit.
const LOG_STEPS_PER_KEY: usize = 4;

/// A key, and the version of it that a query reads.
pub(super) type Match<'a> = (&'a KeyHistory, &'a KeyVersion);

/// A revision, and a key that changed in it.
type Change<'a> = (Revision, &'a KeyHistory);
type Changes<'a> = Box<dyn Iterator<Item = Change<'a>> + 'a>;

/// An entry of the change log. The log may hold one for every key, so entries are packed into 12 bytes instead of 16.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(Rust, packed(4))]
struct KeyChange {
    revision: Revision,
    key_id: KeyId,
}

/// All keys with their histories.
#[derive(Clone, Debug, Default)]
pub(super) struct StoreHistory {
    pub(super) revision: Revision,
    /// The revision up to which history was compacted, or 0 if it was never compacted. Earlier revisions
    /// cannot be read.
    pub(super) compacted: Revision,
    /// The latest revision that has changed very many keys, since this store was created or loaded.
    pub(super) large_revision: Revision,
    slots: Vec<KeyHistory>,
    free: Vec<KeyId>,
    /// Maps a key to its slot. Most commands name a single key, and this saves them a search in `keys`.
    table: HashTable<KeyId>,
    keys: KeyOrder,
    live: KeyOrder,
    log: VecDeque<KeyChange>,
    /// The size of all versions, in bytes.
    pub(super) bytes: u64,
    /// The size of the latest versions of existing keys, in bytes.
    pub(super) live_bytes: u64,
    /// The size of the past versions and deletions of the keys of queues, in bytes.
    pub(super) past_queue_bytes: u64,
    /// The sum of the digests of all versions.
    pub(super) digest: u64,
    /// The pinned state of each snapshot in progress, keyed by snapshot id.
    pub(super) pins: BTreeMap<u64, HistoryPin>,
}

/// Tracks a snapshot that is being written. If a compaction removes a version that the snapshot still needs,
/// the version is kept in `saved`.
#[derive(Clone, Debug, Default)]
pub(super) struct HistoryPin {
    pub(super) revision: Revision,
    /// The last key that was written to the snapshot.
    pub(super) written: Option<KeyBytes>,
    pub(super) saved: Vec<(KeyBytes, KeyVersion)>,
}

pub(super) const fn fold(sum: u64, word: u64) -> u64 {
    let sum = (sum ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    sum ^ (sum >> 29)
}

impl StoreHistory {
    pub(super) fn new() -> Self {
        Self { revision: 1, ..Self::default() }
    }

    pub(super) fn slot(&self, key_id: KeyId) -> &KeyHistory {
        &self.slots[key_id as usize]
    }

    /// Returns the slot index of a key that has a history.
    #[inline]
    pub(super) fn find(&self, key: &[u8]) -> Option<KeyId> {
        self.find_hashed(key, xxh3_64(key))
    }

    #[inline]
    fn find_hashed(&self, key: &[u8], hash: u64) -> Option<KeyId> {
        self.table.find(hash, |key_id| *self.slots[*key_id as usize].key == *key).copied()
    }

    /// Returns the slot of a key that has a history, even if the key is deleted.
    #[inline]
    pub(super) fn slot_of(&self, key: &[u8]) -> Option<&KeyHistory> {
        self.find(key).map(|key_id| self.slot(key_id))
    }

    /// Returns the slot of a key that exists now.
    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<&KeyHistory> {
        self.slot_of(key).filter(|slot| !slot.latest.is_deletion())
    }

    /// Returns the number of keys that exist now.
    pub(super) fn len(&self) -> usize {
        self.live.len()
    }

    /// Returns the ids of the existing keys in a range, in key order.
    pub(super) fn present(&self, keys: &KeyRange) -> impl DoubleEndedIterator<Item = KeyId> + use<'_> {
        self.live.range(&self.slots, keys)
    }

    /// Returns the slots of the existing keys that begin with `prefix`, in order.
    pub(super) fn under(&self, prefix: Vec<u8>) -> impl Iterator<Item = &KeyHistory> {
        self.present(&KeyRange::prefix(prefix.into())).map(|key_id| self.slot(key_id))
    }

    /// Reads a range as of revision `at`. Returns the keys that existed then, in order, with their versions.
    pub(super) fn past(&self, keys: &KeyRange, at: Revision) -> impl DoubleEndedIterator<Item = Match<'_>> {
        let slots = self.keys.range(&self.slots, keys).map(|key_id| self.slot(key_id));
        slots.filter_map(move |slot| Some((slot, slot.at(at).filter(|version| !version.is_deletion())?)))
    }

    /// Sets a key at revision `at`. The key must not already have a change in that revision. Returns the
    /// key's id and its previous lease.
    #[inline]
    pub(super) fn put(&mut self, at: Revision, key: &[u8], value: &[u8], lease: LeaseId) -> (KeyId, LeaseId) {
        let hash = xxh3_64(key);
        let key_id = self.find_hashed(key, hash);
        // For a new or deleted key, `before` is all zeros. The key is then created at this revision, as version 1.
        let before = key_id.map_or_else(KeyOrigin::default, |key_id| self.slot(key_id).latest.origin());
        let create_revision = if before.count == 0 { at } else { before.create_revision };
        let origin = KeyOrigin { create_revision, count: before.count + 1, lease };
        let version = KeyVersion::new(at, origin, value);
        let Some(key_id) = key_id else { return (self.create(key, hash, version), 0) };
        self.add_latest(key_id, hash, version);
        (key_id, before.lease)
    }

    /// Deletes existing keys at `revision`. They must not have been changed in that revision yet.
    pub(super) fn delete(&mut self, revision: Revision, key_ids: &[KeyId]) {
        for &key_id in key_ids {
            self.add_latest(key_id, xxh3_64(&self.slot(key_id).key), KeyVersion::deletion(revision));
        }
        self.live.remove(&self.slots, key_ids);
    }

    fn create(&mut self, key: &[u8], hash: u64, latest: KeyVersion) -> KeyId {
        let is_live = !latest.is_deletion();
        let slot = KeyHistory::new(key, latest);
        // Slots never move, because `table`, `keys`, `live` and the log refer to them by index. Instead, the slots of
        // removed keys are reused.
        let key_id = if let Some(key_id) = self.free.pop() {
            self.slots[key_id as usize] = slot;
            key_id
        } else {
            self.slots.push(slot);
            self.slots.len() as KeyId - 1
        };
        self.keys.insert(&self.slots, key_id);
        if is_live {
            self.live.insert(&self.slots, key_id);
        }
        // The table holds no keys, so it reads them from the slots when it grows.
        self.table.insert_unique(hash, key_id, |key_id| xxh3_64(&self.slots[*key_id as usize].key));
        self.add_to_totals(key_id, hash);
        key_id
    }

    /// Adds the newest version of a key. If that version is a deletion, the caller must remove the key from
    /// `live`. This is left to the caller because removing many keys at once is faster.
    #[inline]
    fn add_latest(&mut self, key_id: KeyId, hash: u64, version: KeyVersion) {
        let slot = &mut self.slots[key_id as usize];
        let comes_back = slot.latest.is_deletion() && !version.is_deletion();
        self.live_bytes -= slot.live_weight();
        if slot.key.starts_with(NAMED_QUEUES) {
            self.past_queue_bytes += slot.live_weight();
        }
        slot.add(version);
        if comes_back {
            self.live.insert(&self.slots, key_id);
        }
        self.add_to_totals(key_id, hash);
    }

    #[inline]
    fn add_to_totals(&mut self, key_id: KeyId, hash: u64) {
        let slot = &self.slots[key_id as usize];
        self.bytes += slot.weight(&slot.latest);
        self.live_bytes += slot.live_weight();
        if slot.latest.is_deletion() && slot.key.starts_with(NAMED_QUEUES) {
            self.past_queue_bytes += slot.weight(&slot.latest);
        }
        // The digest is a sum, so versions can be added in any order, and a compaction can subtract them.
        // The digest therefore never has to be recomputed from all keys.
        self.digest = self.digest.wrapping_add(slot.latest.digest(hash));
    }

    /// Makes `revision` the current revision and logs that the keys with these ids have changed in it.
    #[inline]
    pub(super) fn commit(&mut self, revision: Revision, key_ids: &mut [KeyId]) {
        if key_ids.len() > 1 {
            // Snapshots do not store the order of a revision's changes. Sort the changes by key, so that their order
            // is the same on every member and after a restart.
            self.sort(key_ids);
            if key_ids.len() >= KEYS_MANY {
                self.large_revision = revision;
            }
        }
        self.log.extend(key_ids.iter().map(|&key_id| KeyChange { revision, key_id }));
        self.revision = revision;
    }

    /// Whether the latest revision has set a key of a queue.
    pub(super) fn ends_with_put_in_queue(&self) -> bool {
        let latest = self.log.iter().rev().take_while(|change| change.revision == self.revision);
        latest
            .map(|change| self.slot(change.key_id))
            .any(|slot| !slot.latest.is_deletion() && slot.key.starts_with(NAMED_QUEUES))
    }

    /// Returns the number of changes that history has, up to and including a revision.
    pub(super) fn changes_through(&self, revision: Revision) -> usize {
        if revision >= self.revision {
            self.log.len()
        } else {
            self.log.partition_point(|change| change.revision <= revision)
        }
    }

    /// Sorts ids in the order of their keys.
    pub(super) fn sort(&self, key_ids: &mut [KeyId]) {
        key_ids.sort_by(|one, other| self.slot(*one).key.cmp(&self.slot(*other).key));
    }

    /// Forgets the versions that no reader at `revision` or later needs. `revision` must lie between the
    /// revision of the last compaction and the current revision.
    pub(super) fn compact(&mut self, revision: Revision, forgets_deletions: bool) {
        self.compacted = revision;
        // A change at or before `revision` makes the earlier versions of its key unreadable. Other keys are
        // unaffected, so the cost is proportional to the number of changes, not to the size of the store.
        let within = self.changes_through(revision);
        for at in 0..within {
            let KeyChange { revision: changed, key_id } = self.log[at];
            let is_before = |first: &KeyVersion| first.mod_revision < changed;
            while let Some(version) = self.slots[key_id as usize].earlier.pop_front_if(is_before) {
                self.subtract_from_totals(key_id, &version);
            }
        }
        // A watch can still start at `revision`, so keep that revision's deletions until the next compaction.
        let reach = if forgets_deletions { revision + 1 } else { revision };
        let mut gone = Vec::new();
        while let Some(&KeyChange { revision: changed, key_id }) = self.log.front()
            && changed < reach
        {
            self.log.pop_front();
            if self.forget_deletion(key_id, changed) {
                gone.push(key_id);
            }
        }
        // Update the sorted order before the loop below clears the slots, because the search compares their keys.
        self.keys.remove(&self.slots, &gone);
        for key_id in gone {
            let key = std::mem::take(&mut self.slots[key_id as usize].key);
            if let Ok(entry) = self.table.find_entry(xxh3_64(&key), |there| *there == key_id) {
                entry.remove();
            }
            self.free.push(key_id);
        }
    }

    /// Removes a key's deletion marker once the versions before it are gone. Returns true if the marker is
    /// the key's latest version, in which case nothing is left of the key.
    fn forget_deletion(&mut self, key_id: KeyId, revision: Revision) -> bool {
        let is_it = |version: &KeyVersion| version.mod_revision == revision && version.is_deletion();
        let slot = &mut self.slots[key_id as usize];
        let is_latest = is_it(&slot.latest);
        // A slot always has a `latest` version. If that is the marker, it stays until the caller frees the slot.
        let version = if is_latest { Some(slot.latest.clone()) } else { slot.earlier.pop_front_if(is_it) };
        if let Some(version) = version {
            self.subtract_from_totals(key_id, &version);
        }
        is_latest
    }

    fn subtract_from_totals(&mut self, key_id: KeyId, version: &KeyVersion) {
        let slot = &self.slots[key_id as usize];
        self.bytes -= slot.weight(version);
        if slot.key.starts_with(NAMED_QUEUES) {
            self.past_queue_bytes -= slot.weight(version);
        }
        self.digest = self.digest.wrapping_sub(version.digest(xxh3_64(&slot.key)));
        // Save this version for each snapshot in progress that includes it but has not written its key yet.
        for pin in self.pins.values_mut() {
            let is_unwritten = pin.written.as_ref().is_none_or(|written| *written < slot.key);
            if version.mod_revision <= pin.revision && is_unwritten {
                pin.saved.push((slot.key.clone(), version.clone()));
            }
        }
    }

    /// Returns all changes to `keys` in order, starting at revision `from`.
    pub(super) fn changes<'a>(&'a self, keys: &'a KeyRange, from: Revision) -> Changes<'a> {
        if let KeyRange::One(key) = keys {
            // For a single key, scan its own versions, which are fewer than the entries of the change log.
            let slot = self.slot_of(key).into_iter();
            return Box::new(slot.flat_map(move |slot| slot.revisions_from(from).map(move |at| (at, slot))));
        }
        let start = self.log.partition_point(|change| change.revision < from);
        if let Some(changes) = self.changes_by_key(keys, from, (self.log.len() - start) / LOG_STEPS_PER_KEY) {
            return Box::new(changes.into_iter());
        }
        let changes = self.log.range(start..).map(|change| (change.revision, self.slot(change.key_id)));
        Box::new(changes.filter(|(_, slot)| keys.contains(&slot.key)))
    }

    /// Finds the changes by scanning each key's versions, so that a watch on a few keys need not scan the log.
    /// Returns `None` if this takes `steps_max` steps or more. Each key and each change counts as one step.
    fn changes_by_key(&self, keys: &KeyRange, from: Revision, steps_max: usize) -> Option<Vec<Change<'_>>> {
        let mut steps_left = steps_max.checked_sub(1)?;
        let mut changes = Vec::new();
        for slot in self.keys.range(&self.slots, keys).map(|key_id| self.slot(key_id)) {
            steps_left = steps_left.checked_sub(1)?;
            for revision in slot.revisions_from(from) {
                steps_left = steps_left.checked_sub(1)?;
                changes.push((revision, slot));
            }
        }
        // A stable sort keeps the order of the keys within a revision, as the log has it.
        changes.sort_by_key(|(revision, _)| *revision);
        Some(changes)
    }

    /// Returns the slots of all keys that sort after `key` and have a history, in order.
    pub(super) fn after(&self, key: Option<&[u8]>) -> impl Iterator<Item = &KeyHistory> {
        self.keys.after(&self.slots, key).map(|key_id| self.slot(key_id))
    }

    /// Adds a version from a snapshot. The versions of a key may come in any order. Returns false if the key
    /// has a version of that revision already.
    pub(super) fn restore_version(&mut self, key: &[u8], version: KeyVersion) -> bool {
        let hash = xxh3_64(key);
        let Some(key_id) = self.find_hashed(key, hash) else {
            self.create(key, hash, version);
            return true;
        };
        let slot = &mut self.slots[key_id as usize];
        let at = slot.earlier.partition_point(|other| other.mod_revision < version.mod_revision);
        if slot.earlier.get(at).unwrap_or(&slot.latest).mod_revision == version.mod_revision {
            return false;
        }
        // A version arrives out of order if a compaction removed it while the snapshot was being written.
        if version.mod_revision < slot.latest.mod_revision {
            self.bytes += slot.weight(&version);
            self.digest = self.digest.wrapping_add(version.digest(hash));
            slot.earlier.insert(at, version);
            return true;
        }
        if version.is_deletion() {
            self.live.remove(&self.slots, &[key_id]);
        }
        self.add_latest(key_id, hash, version);
        true
    }

    /// Rebuilds the log of changes after all versions were restored.
    pub(super) fn restore_log(&mut self) {
        let mut changes = Vec::new();
        for key_id in self.keys.after(&self.slots, None) {
            let revisions = self.slot(key_id).versions().map(|version| version.mod_revision);
            // A version older than the compacted revision can still be read, but watches no longer report it.
            let kept = revisions.filter(|revision| *revision >= self.compacted);
            changes.extend(kept.map(|revision| KeyChange { revision, key_id }));
        }
        // The changes are in the order of their keys, and a stable sort keeps that order within a revision.
        changes.sort_by_key(|change| change.revision);
        self.log = changes.into();
    }
}
