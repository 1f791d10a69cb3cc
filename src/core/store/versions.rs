//! The versions of one key. A store may have millions of keys, so these types are as compact as possible.

use std::collections::VecDeque;
use std::ops::Deref;

use bytes::Bytes;
use coterie_macros::Wire;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::history::fold;
use super::{EventKind, KeyEntry, KeyEvent, LeaseId, Revision};
use crate::base::wire::{Decode, Encode, Malformed, WireReader, write_range};

/// The overhead in bytes that each version adds to quota usage, on top of its key and value.
const VERSION_WEIGHT: usize = 64;

/// Values of at least this many bytes are shared with readers. Shorter values are copied.
const SHARED_FROM: usize = 4096;

/// A key. Short ones are stored without an allocation, which also makes searches faster.
pub(super) type KeyBytes = SmallVec<u8, 16>;

/// The bytes of a version. They are always copied from their source, because a slice would keep a whole log
/// entry or snapshot in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
enum StoredBytes {
    Short(Box<[u8]>),
    Long(Box<Bytes>),
}

/// One version of a key. A deletion is a version, too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyVersion {
    pub(super) mod_revision: Revision,
    /// The encoded [`KeyOrigin`], followed by the value. Empty if this version is a deletion. The origin
    /// takes a single byte in the common case of a key that was set once and has no lease.
    stored: StoredBytes,
}

/// The metadata of a version: the key's creation revision, its version number and its lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub(super) struct KeyOrigin {
    /// The revision that created the key, or 0 if this version is a deletion.
    pub(super) create_revision: Revision,
    /// The number of times that the key was set since it was created.
    pub(super) count: u64,
    pub(super) lease: LeaseId,
}

/// The versions before the latest one, oldest first. Most keys have no earlier versions, and the empty list takes a
/// single word.
#[derive(Clone, Debug, Default)]
#[expect(clippy::box_collection, reason = "most keys have no earlier versions, and a deque takes four words")]
pub(super) struct EarlierVersions(Option<Box<VecDeque<KeyVersion>>>);

/// A key and its versions.
#[derive(Clone, Debug)]
pub(super) struct KeyHistory {
    pub(super) key: KeyBytes,
    pub(super) latest: KeyVersion,
    pub(super) earlier: EarlierVersions,
}

impl Deref for StoredBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Short(bytes) => bytes,
            Self::Long(bytes) => bytes,
        }
    }
}

impl Encode for KeyVersion {
    fn encode(&self, out: &mut Vec<u8>) {
        self.mod_revision.encode(out);
        self.origin().encode(out);
        write_range(self.value(), out);
    }
}

impl Decode for KeyVersion {
    const SIZE_MIN: usize = u64::SIZE_MIN + KeyOrigin::SIZE_MIN + Bytes::SIZE_MIN;

    fn decode(input: &mut WireReader) -> Result<Self, Malformed> {
        let revision = input.u64()?;
        let origin = KeyOrigin::decode(input)?;
        let value = input.range()?;
        if revision > 0 && origin == KeyOrigin::default() && value.is_empty() {
            return Ok(Self::deletion(revision));
        }
        // Reject values that would make the subtractions in `new` overflow.
        if origin.create_revision == 0 || origin.create_revision > revision || origin.count == 0 {
            return Err(input.malformed("a version that can be before this"));
        }
        Ok(Self::new(revision, origin, &value))
    }
}

impl KeyVersion {
    /// Creates a version that sets a key.
    pub(super) fn new(mod_revision: Revision, origin: KeyOrigin, value: &[u8]) -> Self {
        let KeyOrigin { create_revision, count, lease } = origin;
        // All three numbers are 0 for a key that was set once and has no lease. The first byte has a bit for each
        // non-zero number, and only those numbers are stored.
        let numbers = [mod_revision - create_revision, count - 1, lease];
        let present = numbers.iter().filter(|number| **number != 0);
        // The capacity is exact, so that the conversion below neither copies nor wastes memory.
        let mut bytes = Vec::with_capacity(1 + present.count() * size_of::<u64>() + value.len());
        bytes.push(0);
        for (bit, number) in numbers.into_iter().enumerate().filter(|(_, number)| *number != 0) {
            bytes[0] |= 1 << bit;
            number.encode(&mut bytes);
        }
        bytes.extend_from_slice(value);
        let stored = if value.len() < SHARED_FROM {
            StoredBytes::Short(bytes.into())
        } else {
            StoredBytes::Long(Box::new(bytes.into()))
        };
        Self { mod_revision, stored }
    }

    pub(super) fn deletion(revision: Revision) -> Self {
        Self { mod_revision: revision, stored: StoredBytes::Short(Box::default()) }
    }

    pub(super) fn origin(&self) -> KeyOrigin {
        let Some((present, mut rest)) = self.stored.split_first() else { return KeyOrigin::default() };
        let [age, more, lease] = [0, 1, 2].map(|bit| match rest.split_first_chunk() {
            Some((number, after)) if present & 1 << bit != 0 => {
                rest = after;
                u64::from_le_bytes(*number)
            }
            _ => 0,
        });
        KeyOrigin { create_revision: self.mod_revision - age, count: more + 1, lease }
    }

    /// Returns the offset of the value in the stored bytes.
    fn value_at(&self) -> usize {
        self.stored.first().map_or(0, |present| 1 + present.count_ones() as usize * size_of::<u64>())
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.stored[self.value_at()..]
    }

    /// Returns the value as `Bytes`: a copy of a short value, or a shared slice of a long one.
    pub(super) fn read_value(&self) -> Bytes {
        match &self.stored {
            StoredBytes::Short(_) => Bytes::copy_from_slice(self.value()),
            StoredBytes::Long(bytes) => bytes.slice(self.value_at()..),
        }
    }

    pub(super) fn lease(&self) -> LeaseId {
        self.origin().lease
    }

    pub(super) fn is_deletion(&self) -> bool {
        // Even a version with an empty value stores a flags byte, so `stored` is empty only for a deletion.
        self.stored.is_empty()
    }

    pub(super) fn entry(&self, key: &[u8]) -> KeyEntry {
        KeyEntry { value: self.read_value(), ..self.outline(key) }
    }

    /// Returns the entry without its value.
    pub(super) fn outline(&self, key: &[u8]) -> KeyEntry {
        let KeyOrigin { create_revision, count: version, lease } = self.origin();
        let key = Bytes::copy_from_slice(key);
        let mod_revision = self.mod_revision;
        KeyEntry { key, value: Bytes::new(), create_revision, mod_revision, version, lease }
    }

    /// Returns the digest of this version. `key` is the hash of the version's key.
    pub(super) fn digest(&self, key: u64) -> u64 {
        let KeyOrigin { create_revision, count, lease } = self.origin();
        let words = [self.mod_revision, create_revision, count, lease, xxh3_64(self.value())];
        words.into_iter().fold(key, fold)
    }
}

impl Deref for EarlierVersions {
    type Target = VecDeque<KeyVersion>;

    fn deref(&self) -> &VecDeque<KeyVersion> {
        static NONE: VecDeque<KeyVersion> = VecDeque::new();
        self.0.as_deref().unwrap_or(&NONE)
    }
}

impl EarlierVersions {
    pub(super) fn insert(&mut self, at: usize, version: KeyVersion) {
        // Start with a capacity of 1, because keys rarely have more than one earlier version.
        self.0.get_or_insert_with(|| Box::new(VecDeque::with_capacity(1))).insert(at, version);
    }

    /// Removes and returns the oldest version, if it meets the condition.
    pub(super) fn pop_front_if(&mut self, condition: impl Fn(&KeyVersion) -> bool) -> Option<KeyVersion> {
        let versions = self.0.as_mut().filter(|versions| versions.front().is_some_and(condition))?;
        let first = versions.pop_front();
        if versions.is_empty() {
            self.0 = None;
        }
        first
    }
}

impl KeyHistory {
    pub(super) fn new(key: &[u8], latest: KeyVersion) -> Self {
        Self { key: KeyBytes::from(key), latest, earlier: EarlierVersions::default() }
    }

    /// Returns a copy of the key as `Bytes`.
    pub(super) fn read_key(&self) -> Bytes {
        Bytes::copy_from_slice(&self.key)
    }

    /// Adds a version that is later than all others.
    #[inline]
    pub(super) fn add(&mut self, version: KeyVersion) {
        let before = std::mem::replace(&mut self.latest, version);
        self.earlier.insert(self.earlier.len(), before);
    }

    /// Returns the version that was current at `revision`.
    pub(super) fn at(&self, revision: Revision) -> Option<&KeyVersion> {
        if self.latest.mod_revision <= revision {
            return Some(&self.latest);
        }
        let before = self.earlier.partition_point(|version| version.mod_revision <= revision);
        self.earlier.get(before.checked_sub(1)?)
    }

    /// Returns all versions, the oldest first.
    pub(super) fn versions(&self) -> impl Iterator<Item = &KeyVersion> {
        self.earlier.iter().chain([&self.latest])
    }

    /// Returns the revisions in which the key changed, in order, starting at `from`.
    pub(super) fn revisions_from(&self, from: Revision) -> impl Iterator<Item = Revision> {
        let first = self.earlier.partition_point(|version| version.mod_revision < from);
        let revisions = self.earlier.range(first..).chain([&self.latest]).map(|version| version.mod_revision);
        revisions.filter(move |revision| *revision >= from)
    }

    /// Returns the version before the latest one.
    pub(super) fn before(&self) -> Option<&KeyVersion> {
        self.earlier.back()
    }

    /// Returns how many bytes of the quota a version of this key uses.
    pub(super) fn weight(&self, version: &KeyVersion) -> u64 {
        (self.key.len() + version.value().len() + VERSION_WEIGHT) as u64
    }

    /// Returns the size of the latest version, in bytes; 0 if the key does not exist now.
    pub(super) fn live_weight(&self) -> u64 {
        if self.latest.is_deletion() { 0 } else { self.weight(&self.latest) }
    }

    /// If the key changed at `revision`, returns the event and its size in bytes.
    pub(super) fn event(&self, revision: Revision, previous: bool) -> Option<(KeyEvent, u64)> {
        let before = self.earlier.partition_point(|version| version.mod_revision < revision);
        let version = self.earlier.get(before).unwrap_or(&self.latest);
        if version.mod_revision != revision {
            return None;
        }
        let previous = before.checked_sub(1).filter(|_| previous).and_then(|at| self.earlier.get(at));
        // A key that is recreated after a deletion has no previous entry.
        let previous = previous.filter(|version| !version.is_deletion());
        let weight = self.weight(version) + previous.map_or(0, |version| self.weight(version));
        let kind = if version.is_deletion() { EventKind::Delete } else { EventKind::Put };
        let entry = version.entry(&self.key);
        let previous = previous.map(|version| version.entry(&self.key));
        Some((KeyEvent { kind, entry, previous }, weight))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_pointer_width = "64")]
    fn a_short_key_without_a_history_takes_56_bytes_besides_its_value() {
        assert_eq!(size_of::<KeyHistory>(), 56);
    }

    fn reread(version: &KeyVersion) -> KeyVersion {
        KeyVersion::from_bytes(version.to_bytes(), crate::base::wire::VERSION).expect("sound")
    }

    #[test]
    fn a_version_round_trips_and_shares_long_values() {
        for length in [0, 1, SHARED_FROM - 1, SHARED_FROM, SHARED_FROM + 1] {
            let value = vec![7; length];
            for (create_revision, count, lease) in
                [(9, 1, 0), (8, 1, 0), (9, 2, 0), (9, 1, u64::MAX), (1, 5, 6)]
            {
                let origin = KeyOrigin { create_revision, count, lease };
                let version = KeyVersion::new(9, origin, &value);
                assert_eq!((version.origin(), version.value()), (origin, &value[..]));
                assert_eq!(version.read_value(), value);
                assert_eq!(version.read_value().as_ptr() == version.value().as_ptr(), length >= SHARED_FROM);
                assert_eq!(reread(&version), version);
            }
        }
        assert_eq!(reread(&KeyVersion::deletion(9)), KeyVersion::deletion(9));
    }
}
