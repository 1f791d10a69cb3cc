//! Backups. A backup holds the keys at one revision, but no history, leases, leased keys or locks.
//!
//! ```text
//!   "coterbak" │ sum u64 │ length of the header u32 │ header │ 1, key, 1, version │ … │ 0
//! ```
//!
//! From the header on, a backup is a [snapshot](Store::snapshot) of a store that contains only these keys.
//! Their deadlines are times of the wall clock, because the restored cluster has another log.
//! The checksum covers the header and everything after it. A differential backup holds the differences from a
//! full one:
//!
//! ```text
//!   "coterdif" │ sum u64 │ sum of the full backup u64 │ revision │ the deleted keys │ the changed entries
//! ```
//!
//! A backup names its store by [`Store::identity`], where earlier releases read it without effect. A full backup has
//! it as the header's `revisions_max`, which a restore resets. Identities are odd, and earlier releases wrote an even
//! number. A differential backup has it in its first deleted key, which no store can have.

use std::collections::BTreeMap;
use std::iter;
use std::ops::Bound;

use bytes::Bytes;
use coterie_macros::Wire;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::history::fold;
use super::locks::LockQueues;
use super::versions::{KeyBytes, KeyOrigin, KeyVersion};
use super::{DEADLINES_FROM, KeyEntry, Revision, Store, StoreLimits};
use crate::base::wire::{Decode, Encode, Malformed, WireReader, write_count, write_range};
use crate::state::SNAPSHOT_LAYOUT;

const MAGIC: &[u8; 8] = b"coterbak";
const DIFFERENTIAL: &[u8; 8] = b"coterdif";
/// The beginning of the deleted key that names a store. Clients cannot write under the prefix of lock queues.
const STORE_KEY: &[u8] = b"\0queue/store";
const DAMAGED: &str = "it is damaged, or not all of it is there";
const IMPOSSIBLE: &str = "it has an entry that no store can have";

/// The format version of a backup in which a key has a deadline. All other backups stay readable for earlier releases.
pub(super) const DEADLINES_IN_BACKUPS: u16 = 9;

/// How far a restored store's revision jumps ahead of its backup's revision. The jump skips the revisions and
/// fencing tokens that may have been issued after the backup. The jump is large enough for four months of
/// writes at 100,000 revisions per second.
pub const RESTORED_BY: Revision = 1_000_000_000_000;

/// Returns the identity of the store that a full or differential backup names, and the backup's revision. Both are 0 if
/// it names no store. Returns `None` if the file is no backup. The first 256 bytes of the file are enough.
pub fn source_of_backup(head: &[u8]) -> Option<(u64, Revision)> {
    let (magic, rest) = head.split_first_chunk()?;
    let word = |at: usize| rest.get(at..).and_then(<[u8]>::first_chunk).map(|it| u64::from_le_bytes(*it));
    // In both kinds of backup, the revision follows 16 bytes.
    let identity = match magic {
        // A header of version 1 is shorter. In the others, the identity is the ninth word from the revision on.
        MAGIC => word(16 + 8 * 8).filter(|_| rest[12..14] != [1, 0]),
        // The revision, the number of deleted keys and the length of the first one precede that key.
        DIFFERENTIAL => word(32 + STORE_KEY.len()).filter(|_| rest[32..].starts_with(STORE_KEY)),
        _ => return None,
    };
    Some(identity.filter(|it| it & 1 == 1).zip(word(16)).unwrap_or_default())
}

fn store_of_backup(backup: &[u8]) -> u64 {
    source_of_backup(backup).unwrap_or_default().0
}

/// A backup that is being written, page by page.
pub struct BackupPages {
    /// The identity of the store, or 0.
    store: u64,
    /// The revision of the backup.
    revision: Revision,
    /// See [`Store::clock_lead`].
    clock_lead: i64,
    has_deadlines: bool,
    keys: u64,
    digest: u64,
    sum: Xxh3,
}

impl BackupPages {
    /// Begins a backup of all keys at `revision`, from a store with this identity and [`Store::clock_lead`].
    pub fn new(store: u64, revision: Revision, clock_lead: i64) -> Self {
        Self { store, revision, clock_lead, has_deadlines: false, keys: 0, digest: 0, sum: Xxh3::new() }
    }

    /// Returns the revision of the backup.
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the number of keys that were added.
    pub const fn keys(&self) -> u64 {
        self.keys
    }

    /// Appends entries, leaving out those that have a lease. Each key must be added only once.
    pub fn add(&mut self, entries: Vec<KeyEntry>, out: &mut Vec<u8>) {
        let start = out.len();
        // A lease represents a process that is connected to this cluster, so the lease's keys would mean nothing in a
        // restored cluster.
        for entry in entries.into_iter().filter(|entry| entry.lease == 0 || entry.deadline().is_some()) {
            let deadline =
                entry.deadline().map(|it| it.saturating_add_signed(self.clock_lead.saturating_neg()));
            self.has_deadlines |= deadline.is_some();
            let KeyEntry { key, value, create_revision, mod_revision, version: count, lease } =
                entry.with_deadline(deadline);
            let origin = KeyOrigin { create_revision, count, lease };
            let version = KeyVersion::new(mod_revision, origin, &value);
            self.digest = self.digest.wrapping_add(version.digest(xxh3_64(&key)));
            self.keys += 1;
            out.push(super::snapshot::KEY);
            key.encode(out);
            write_count(1, out);
            version.encode(out);
        }
        self.sum.update(&out[start..]);
    }

    /// Appends the end marker.
    pub fn end(&mut self, out: &mut Vec<u8>) {
        out.push(super::snapshot::END);
        self.sum.update(&[super::snapshot::END]);
    }

    /// Returns the bytes that precede the pages in the file. They are final only after all pages are written,
    /// but their length is always the same.
    pub fn head(&self) -> Vec<u8> {
        // The header is encoded from an empty store, so that the code that reads snapshots can also read a backup.
        let mut store = Store::default();
        store.locks = LockQueues::new(SNAPSHOT_LAYOUT);
        store.history.revision = self.revision;
        store.history.compacted = self.revision;
        store.history.digest = self.digest;
        if self.store != 0 {
            store.limits.revisions_max = self.store;
        }
        let mut header = Vec::new();
        store.encode_header(
            if self.has_deadlines { DEADLINES_IN_BACKUPS } else { SNAPSHOT_LAYOUT },
            &mut header,
        );
        let mut head = MAGIC.to_vec();
        // Hash the header and the pages separately, because the header comes first in the file but is
        // computed last.
        fold(xxh3_64(&header), self.sum.digest()).encode(&mut head);
        write_range(&header, &mut head);
        head
    }
}

impl Store {
    /// Returns a store with the keys of a backup and the given quota. The store's revision
    /// [jumps ahead](RESTORED_BY), so that clients of the old store get a "compacted" error. On failure, the
    /// error says what is wrong with the file.
    pub fn from_backup(backup: &Bytes, quota: u64) -> Result<Self, &'static str> {
        Self::from_backup_at(backup, quota, None)
    }

    /// Like [`Store::from_backup`], but the revision jumps to `start`, if that is after the backup's.
    pub fn from_backup_at(backup: &Bytes, quota: u64, start: Option<Revision>) -> Result<Self, &'static str> {
        let mut store = Self::read_backup(backup)?;
        store.limits = StoreLimits { quota, revisions_max: 0, ..store.limits };
        if store.next_deadline().is_some() {
            store.locks.semantics = store.semantics().max(DEADLINES_FROM);
        }
        let revision = start.filter(|it| *it > store.revision()).unwrap_or(store.revision() + RESTORED_BY);
        store.history.revision = revision;
        store.history.compacted = revision;
        // Rebuild the change log. This drops all its entries, because their revisions now count as compacted.
        store.history.restore_log();
        Ok(store)
    }

    fn read_backup(backup: &Bytes) -> Result<Self, &'static str> {
        if backup.starts_with(DIFFERENTIAL) {
            return Err(
                "it is a differential backup, which is restored together with its full one: give --base FILE",
            );
        }
        let rest = backup.strip_prefix(MAGIC).ok_or("it is no backup")?;
        let (sum, rest) = rest.split_first_chunk().ok_or(DAMAGED)?;
        let (length, snapshot) = rest.split_first_chunk().ok_or(DAMAGED)?;
        let (header, pages) =
            snapshot.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or(DAMAGED)?;
        // Verify the checksum before decoding. Otherwise a file with a damaged version number could be
        // reported as coming from a later release.
        if fold(xxh3_64(header), xxh3_64(pages)) != u64::from_le_bytes(*sum) {
            return Err(DAMAGED);
        }
        let mut store = Self::default();
        store.restore(backup.slice_ref(snapshot)).map_err(|malformed| match malformed.what {
            Malformed::UNKNOWN_VERSION => "it is of a later release than this one",
            _ => DAMAGED,
        })?;
        Ok(store)
    }
}

/// The content of a differential backup.
#[derive(Wire)]
struct BackupDifference {
    base: u64,
    revision: Revision,
    deleted: Vec<Bytes>,
    changed: Vec<KeyEntry>,
}

/// An error in one of two backups. The flag is true if the error is in the base backup, and the string is the message.
type BackupComplaint = (bool, &'static str);

/// Compares two full backups, and returns a differential backup that turns `base` into `full`.
pub fn differential_backup(base: &Bytes, full: &Bytes) -> Result<Vec<u8>, BackupComplaint> {
    if base.starts_with(DIFFERENTIAL) {
        return Err((true, "it is a differential backup: give the full one"));
    }
    let before = Store::read_backup(base).map_err(|what| (true, what))?;
    let after = Store::read_backup(full).map_err(|what| (false, what))?;
    let deleted = before.history.after(None).filter(|slot| after.history.get(&slot.key).is_none());
    let entries = after.history.after(None).map(|slot| slot.latest.entry(&slot.key));
    let name = [STORE_KEY, &store_of_backup(full).to_le_bytes()].concat();
    let difference = BackupDifference {
        base: xxh3_64(base),
        revision: after.revision(),
        deleted: iter::once(name.into()).chain(deleted.map(super::versions::KeyHistory::read_key)).collect(),
        changed: entries.filter(|entry| before.get(&entry.key).as_ref() != Some(entry)).collect(),
    };
    let content = difference.to_bytes();
    Ok([DIFFERENTIAL, &xxh3_64(&content).to_le_bytes(), &content[..]].concat())
}

/// Returns the full backup that results from applying a differential backup to its `base`.
pub fn combine_backups(base: &Bytes, differential: &Bytes) -> Result<Vec<u8>, BackupComplaint> {
    let rest = differential.strip_prefix(DIFFERENTIAL).ok_or((false, "it is no differential backup"))?;
    let content =
        rest.split_first_chunk().filter(|(sum, content)| u64::from_le_bytes(**sum) == xxh3_64(content));
    let read =
        |(_, content)| BackupDifference::from_bytes(differential.slice_ref(content), super::VERSION).ok();
    let difference = content.and_then(read).ok_or((false, DAMAGED))?;
    let (_, mut keys) = BackupKeyMap::decode(base).map_err(|what| (true, what))?;
    // Read the base backup before comparing its checksum. Otherwise a damaged base would be reported as the
    // wrong backup.
    if difference.base != xxh3_64(base) {
        return Err((true, "the differential backup was made since another full backup"));
    }
    difference.changed.iter().try_for_each(|entry| keys.put(entry)).map_err(|what| (false, what))?;
    for key in &difference.deleted {
        keys.remove(key);
    }
    keys.store = store_of_backup(differential);
    let mut full = Vec::new();
    keys.encode(difference.revision).map_err(|what| (false, what))?.for_each(|piece| full.extend(piece));
    Ok(full)
}

/// The keys of a full backup, to which later changes can be applied. They take about as much memory as in a store.
#[derive(Debug, Default)]
pub struct BackupKeyMap {
    /// The identity of the store, or 0.
    store: u64,
    keys: BTreeMap<KeyBytes, KeyVersion>,
}

impl BackupKeyMap {
    /// Returns the revision and the keys of a full backup.
    pub fn decode(backup: &Bytes) -> Result<(Revision, Self), &'static str> {
        // The store checks all that a restore checks. It is dropped first, so that the keys can reuse its memory.
        let revision = Store::read_backup(backup)?.revision();
        let keys = Self::read_pages(backup).map_err(|_| DAMAGED)?;
        Ok((revision, keys))
    }

    fn read_pages(backup: &Bytes) -> Result<Self, Malformed> {
        let mut input = WireReader::new(backup.slice(MAGIC.len()..), SNAPSHOT_LAYOUT);
        let _sum = input.u64()?;
        let _header = input.range()?;
        let mut keys = BTreeMap::new();
        while input.u8()? == super::snapshot::KEY {
            let key = input.range()?;
            let _versions = input.count(KeyVersion::SIZE_MIN)?;
            keys.insert(KeyBytes::from(&key[..]), KeyVersion::decode(&mut input)?);
        }
        input.finish()?;
        Ok(Self { store: store_of_backup(backup), keys })
    }

    /// Returns the number of keys.
    pub fn count(&self) -> usize {
        self.keys.len()
    }

    /// Returns the entry of a key.
    pub fn get(&self, key: &[u8]) -> Option<KeyEntry> {
        self.keys.get(key).map(|version| version.entry(key))
    }

    /// Returns the entries of all keys that are greater than `key`, in order.
    pub fn after(&self, key: &[u8]) -> impl Iterator<Item = KeyEntry> + use<'_> {
        let greater = self.keys.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded));
        greater.map(|(key, version)| version.entry(key))
    }

    /// Adds or replaces an entry.
    pub fn put(&mut self, entry: &KeyEntry) -> Result<(), &'static str> {
        let KeyEntry { ref key, ref value, create_revision, mod_revision, version: count, lease } = *entry;
        if !(1..=mod_revision).contains(&create_revision) || count == 0 || key.is_empty() {
            return Err(IMPOSSIBLE);
        }
        let origin = KeyOrigin { create_revision, count, lease };
        self.keys.insert(KeyBytes::from(&key[..]), KeyVersion::new(mod_revision, origin, value));
        Ok(())
    }

    /// Removes a key if it exists.
    pub fn remove(&mut self, key: &[u8]) {
        self.keys.remove(key);
    }

    /// Returns the full backup of a store that has these keys at `revision`, in small pieces.
    pub fn encode(&self, revision: Revision) -> Result<impl Iterator<Item = Vec<u8>>, &'static str> {
        if self.keys.values().any(|version| version.mod_revision > revision) {
            return Err(IMPOSSIBLE);
        }
        let page = |backup: &mut BackupPages, entry| {
            let mut page = Vec::new();
            backup.add(vec![entry], &mut page);
            page
        };
        // The head has the checksum of the pages. Encode them twice, because keeping them would double the memory.
        let mut backup = BackupPages::new(self.store, revision, 0);
        self.after(b"").for_each(|entry| drop(page(&mut backup, entry)));
        let mut end = Vec::new();
        backup.end(&mut end);
        let head = backup.head();
        let pages = self.after(b"").map(move |entry| page(&mut backup, entry));
        Ok(iter::once(head).chain(pages).chain([end]))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::replica::StateMachine as _;
    use crate::store::{
        CommandOutcome, KeyRange, OperationOutcome, Put, PutLease, RangeQuery, StoreCommand, StoreQuery,
        StoreRefusal, WatchQuery,
    };

    const IDENTITY: u64 = 0x1234_5678_9abc_def1;

    fn put(key: impl Into<Bytes>, value: &'static str) -> StoreCommand {
        StoreCommand::Put(Put::new(key.into(), value.into()))
    }

    fn read(store: &Store, keys: KeyRange) -> Vec<KeyEntry> {
        let reply = store.query(&StoreQuery::Range(RangeQuery::of(keys))).reply;
        let CommandOutcome::Done(OperationOutcome::Range { entries, .. }) = reply else { panic!("a range") };
        entries
    }

    fn backup(store: &Store) -> Bytes {
        let entries = read(store, KeyRange::all());
        let mut backup = BackupPages::new(IDENTITY, store.revision(), store.clock_lead());
        let mut pages = Vec::new();
        let length = backup.head().len();
        let (first, second) = entries.split_at(entries.len() / 2);
        backup.add(first.to_vec(), &mut pages);
        backup.add(second.to_vec(), &mut pages);
        backup.end(&mut pages);
        assert_eq!(backup.head().len(), length);
        [backup.head(), pages].concat().into()
    }

    fn store() -> Store {
        let mut store = Store::new(StoreLimits::default());
        store.upgrade(SNAPSHOT_LAYOUT);
        let grant = StoreCommand::Grant { lease: 7, ttl: std::time::Duration::from_secs(9), home: 0 };
        let lock = StoreCommand::Acquire { name: "door".into(), lease: 7, value: Bytes::new(), wait: false };
        let leased = Put { lease: PutLease::With(7), ..Put::new("leased".into(), "v".into()) };
        let puts = (0..10).map(|n| put(format!("k{}", n % 7), "v"));
        for (index, command) in (1..).zip(puts.chain([grant, lock, StoreCommand::Put(leased)])) {
            store.operate(index, command);
        }
        store
    }

    #[test]
    fn a_restored_store_has_no_leases_locks_or_leased_keys() {
        let before = store();
        let after = Store::from_backup(&backup(&before), 1 << 20).expect("a backup");
        assert_eq!(after.revision(), before.revision() + RESTORED_BY);
        assert_eq!((after.status().keys, after.status().leases), (7, 0));
        assert_eq!(read(&after, KeyRange::One("k1".into())), read(&before, KeyRange::One("k1".into())));
        for from in [1, before.revision() + 1, after.revision() - 1] {
            let watch =
                WatchQuery { keys: KeyRange::all(), from, previous: false, wait: false, places: false };
            let reply = after.query(&StoreQuery::Watch(watch)).reply;
            let revision = after.revision();
            assert_eq!(reply, CommandOutcome::Refused(StoreRefusal::Compacted { revision }));
        }
        let again = Store::from_backup(&backup(&after), 1 << 20).expect("a backup");
        assert_eq!(again.revision(), after.revision() + RESTORED_BY);
    }

    #[test]
    fn a_restored_key_expires_at_the_same_time_of_the_wall_clock() {
        let mut before = store();
        before.upgrade(crate::store::SEMANTICS);
        let base = backup(&before);
        // After this the log is 90 seconds ahead of the clock.
        before.set_clock(100_000);
        before.set_clock(10_000);
        let lease = PutLease::For(std::time::Duration::from_secs(5));
        before.operate(20, StoreCommand::Put(Put { lease, ..Put::new("code".into(), "v".into()) }));
        let full = backup(&before);
        let differential = Bytes::from(differential_backup(&base, &full).expect("backups"));
        assert_eq!(combine_backups(&base, &differential).as_deref(), Ok(&full[..]));

        let mut after = Store::default();
        after
            .restore(Store::from_backup(&full, 1 << 20).expect("a backup").snapshot().into())
            .expect("a snapshot");
        assert_eq!([14_999, 15_000].map(|now| after.count_deadlines(now)), [(0, 1), (1, 0)]);
        after.set_clock(14_999);
        assert!(after.get(b"code").is_some());
        after.set_clock(15_000);
        assert_eq!(after.get(b"code"), None);
    }

    #[test]
    fn a_differential_backup_and_its_base_give_the_later_backup() {
        let mut store = store();
        let base = backup(&store);
        store.operate(20, put("k1", "new"));
        store.operate(21, put("more", "new"));
        store.operate(22, StoreCommand::Delete { keys: KeyRange::One("k2".into()), previous: false });
        let full = backup(&store);
        let differential = Bytes::from(differential_backup(&base, &full).expect("backups"));
        assert_eq!(combine_backups(&base, &differential).as_deref(), Ok(&full[..]));
        assert_matches!(combine_backups(&full, &differential), Err((true, _)));
        assert_eq!(
            [&full, &differential].map(|it| source_of_backup(it)),
            [Some((IDENTITY, store.revision())); 2]
        );
        for at in 0..differential.len() {
            let mut damaged = differential.to_vec();
            damaged[at] ^= 1;
            assert_matches!(combine_backups(&base, &damaged.into()), Err((false, _)), "byte {at}");
        }
    }

    #[test]
    fn backups_round_trip_and_invalid_entries_are_refused() {
        let sound = backup(&store());
        let (revision, mut keys) = BackupKeyMap::decode(&sound).expect("a backup");
        assert_eq!(keys.encode(revision).expect("possible keys").flatten().collect::<Bytes>(), sound);
        let first = keys.get(b"k0").expect("a key");
        assert!(keys.put(&KeyEntry { version: 0, ..first.clone() }).is_err());
        assert!(keys.put(&KeyEntry { create_revision: first.mod_revision + 1, ..first.clone() }).is_err());
        assert!(keys.encode(first.mod_revision - 1).is_err());
    }

    #[test]
    fn a_damaged_or_truncated_backup_is_refused() {
        let sound = backup(&store());
        for at in 0..sound.len() {
            let mut damaged = sound.to_vec();
            damaged[at] ^= 1 << (at % 8);
            assert!(Store::from_backup(&damaged.into(), 1 << 20).is_err(), "byte {at}");
            assert!(Store::from_backup(&sound.slice(..at), 1 << 20).is_err(), "cut at {at}");
        }
    }
}
