//! The sorted order of the keys.

use super::KeyRange;
use super::versions::KeyHistory;

/// The index of a key's slot in `StoreHistory::slots`.
pub(super) type KeyId = u32;

/// The maximum number of keys in a chunk.
const CHUNK_MAX: usize = 256;

/// Slot indexes, sorted by key. The keys stay in their slots, so this structure needs only 4 to 8 bytes per
/// key. A `BTreeMap` of the keys would need about 60. The indexes are stored in chunks, like the leaves of a
/// B-tree with no inner nodes. A lookup does a binary search for the chunk, and another within the chunk.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyOrder {
    /// The chunks, in key order. No chunk is empty.
    chunks: Vec<Vec<KeyId>>,
    len: usize,
    /// The position after the latest insertion. It may be outdated.
    hint: OrderPosition,
}

/// The position of a key: its chunk, and its offset in the chunk. The position after the last key is
/// `(chunks.len(), 0)`.
type OrderPosition = (usize, usize);

impl KeyOrder {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the position of the first key that is greater than or equal to `key`, or strictly greater if `beyond` is
    /// set.
    #[inline]
    fn position(&self, slots: &[KeyHistory], key: &[u8], beyond: bool) -> OrderPosition {
        let is_before = |key_id: KeyId| {
            let there = &*slots[key_id as usize].key;
            there < key || beyond && there == key
        };
        let chunk = self.chunks.partition_point(|chunk| chunk.last().is_some_and(|last| is_before(*last)));
        let at = self.chunks.get(chunk).map_or(0, |chunk| chunk.partition_point(|key_id| is_before(*key_id)));
        (chunk, at)
    }

    /// Adds a slot. Its key must not be present yet.
    pub(super) fn insert(&mut self, slots: &[KeyHistory], key_id: KeyId) {
        self.len += 1;
        let key = &*slots[key_id as usize].key;
        let (chunk, at) =
            if self.is_at_hint(slots, key) { self.hint } else { self.position(slots, key, false) };
        self.hint = (chunk, at + 1);
        if let Some(ids) = self.chunks.get_mut(chunk) {
            ids.insert(at, key_id);
            if ids.len() > CHUNK_MAX {
                // An insertion shifts the rest of its chunk, so the chunks must stay small.
                let rest = ids.split_off(CHUNK_MAX / 2);
                self.chunks.insert(chunk + 1, rest);
            }
            return;
        }
        // The key sorts last. Append it without splitting, so that keys added in ascending order leave full chunks.
        match self.chunks.last_mut().filter(|last| last.len() < CHUNK_MAX) {
            Some(last) => last.push(key_id),
            None => self.chunks.push(vec![key_id]),
        }
    }

    /// Returns whether a key belongs right after the latest one, as in a batch of neighboring keys.
    fn is_at_hint(&self, slots: &[KeyHistory], key: &[u8]) -> bool {
        let (chunk, at) = self.hint;
        let neighbors = self.chunks.get(chunk).and_then(|ids| ids.get(at.checked_sub(1)?..=at));
        let key_of = |key_id: &KeyId| &*slots[*key_id as usize].key;
        matches!(neighbors, Some([before, after]) if key_of(before) < key && key < key_of(after))
    }

    /// Removes these slots, if present. Slots that are adjacent in key order are removed together, so that deleting
    /// many keys does not need one search per key.
    pub(super) fn remove(&mut self, slots: &[KeyHistory], key_ids: &[KeyId]) {
        let mut rest = key_ids;
        while let Some(&first) = rest.first() {
            let (chunk, at) = self.position(slots, &slots[first as usize].key, false);
            let mut count = 0;
            if let Some(ids) = self.chunks.get_mut(chunk) {
                count = ids[at..].iter().zip(rest).take_while(|(here, key_id)| here == key_id).count();
                ids.drain(at..at + count);
                if ids.is_empty() {
                    self.chunks.remove(chunk);
                }
            }
            self.len -= count;
            // `count` is 0 if the first slot was not present. Skip that slot.
            rest = &rest[count.max(1)..];
        }
    }

    /// Returns the slots of a range of keys, in order.
    pub(super) fn range(
        &self,
        slots: &[KeyHistory],
        keys: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = KeyId> + use<'_> {
        let (from, to) = match keys {
            KeyRange::One(key) => (self.position(slots, key, false), self.position(slots, key, true)),
            KeyRange::Between(start, end) => {
                let from = self.position(slots, start, false);
                // A client may send a range that ends before it begins. Such a range is empty.
                (from, if start < end { self.position(slots, end, false) } else { from })
            }
            KeyRange::From(start) => (self.position(slots, start, false), (self.chunks.len(), 0)),
        };
        self.between(from, to)
    }

    /// Returns the slots of all keys that sort after `key`, in order.
    pub(super) fn after(&self, slots: &[KeyHistory], key: Option<&[u8]>) -> impl Iterator<Item = KeyId> {
        let from = key.map_or((0, 0), |key| self.position(slots, key, true));
        self.between(from, (self.chunks.len(), 0))
    }

    fn between(&self, from: OrderPosition, to: OrderPosition) -> impl DoubleEndedIterator<Item = KeyId> {
        let part = |chunk: usize, from: usize, to: usize| {
            self.chunks.get(chunk).map_or(&[][..], |chunk| &chunk[from..to.min(chunk.len())])
        };
        let (head, middle, tail) = if from.0 == to.0 {
            (part(from.0, from.1, to.1), &[][..], &[][..])
        } else {
            (part(from.0, from.1, usize::MAX), &self.chunks[from.0 + 1..to.0], part(to.0, 0, to.1))
        };
        head.iter().chain(middle.iter().flatten()).chain(tail).copied()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use xxhash_rust::xxh3::xxh3_64;

    use super::super::versions::{KeyBytes, KeyVersion};
    use super::*;

    /// Checks that every kind of lookup gives the same result as a `BTreeMap`.
    fn compare(order: &KeyOrder, slots: &[KeyHistory], twin: &BTreeMap<KeyBytes, KeyId>, drawn: u64) {
        let key = |number: u64| Bytes::copy_from_slice(&slots[number as usize % slots.len()].key);
        let start = key(drawn);
        let end = key(drawn >> 20);
        let ids_in = |keys: &KeyRange| order.range(slots, keys).collect::<Vec<_>>();
        let of = |within: &dyn Fn(&[u8]) -> bool| {
            twin.iter().filter(|(key, _)| within(key)).map(|(_, key_id)| *key_id).collect::<Vec<_>>()
        };
        assert_eq!(order.len(), twin.len());
        assert_eq!(ids_in(&KeyRange::One(start.clone())), of(&|key| key == start));
        assert_eq!(ids_in(&KeyRange::From(start.clone())), of(&|key| key >= &start[..]));
        assert_eq!(order.after(slots, Some(&start)).collect::<Vec<_>>(), of(&|key| key > &start[..]));
        let between = KeyRange::Between(start.clone(), end.clone());
        let forwards = ids_in(&between);
        assert_eq!(forwards, of(&|key| key >= &start[..] && key < &end[..]));
        assert!(order.range(slots, &between).rev().eq(forwards.into_iter().rev()));
    }

    #[test]
    fn the_order_matches_a_btree_while_chunks_split_and_vanish() {
        let slot = |number: u64| {
            KeyHistory::new(&xxh3_64(&number.to_le_bytes()).to_be_bytes()[..4], KeyVersion::deletion(1))
        };
        let slots: Vec<KeyHistory> = (0..6000).map(slot).collect();
        let mut order = KeyOrder::default();
        let mut twin = BTreeMap::new();
        let all: Vec<KeyId> = (0..slots.len() as KeyId).collect();
        let mut sorted = all.clone();
        sorted.sort_by_key(|key_id| &slots[*key_id as usize].key);
        for (round, key_ids) in [&all, &sorted, &all].into_iter().enumerate() {
            for &key_id in key_ids {
                order.insert(&slots, key_id);
                twin.insert(slots[key_id as usize].key.clone(), key_id);
                if key_id % 700 == 0 {
                    compare(&order, &slots, &twin, xxh3_64(&key_id.to_le_bytes()));
                }
            }
            assert!(order.chunks.len() > 5);
            // The rounds remove keys one by one, then in unsorted batches, then in sorted batches.
            let (key_ids, many) = [(&sorted, 1), (&all, 500), (&sorted, 500)][round];
            for key_ids in key_ids.chunks(many) {
                order.remove(&slots, key_ids);
                order.remove(&slots, key_ids);
                for &key_id in key_ids {
                    twin.remove(&slots[key_id as usize].key);
                }
                if key_ids[0] % 500 == 0 {
                    compare(&order, &slots, &twin, xxh3_64(&key_ids[0].to_le_bytes()));
                }
            }
            assert!(order.chunks.is_empty());
        }
    }
}
