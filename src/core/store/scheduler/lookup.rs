//! A hash map from paths to values. It cannot be iterated, so no decision depends on its order.
//!
//! The names of items are random, so in a large tree each level of a search would miss the cache.

use std::ops::Index;

use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use super::Path;

#[derive(Clone, Debug)]
pub(super) struct Lookup<V>(HashTable<(Path, V)>);

impl<V> Lookup<V> {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn get_key_value(&self, key: &[u8]) -> Option<&(Path, V)> {
        self.0.find(xxh3_64(key), |(other, _)| **other == *key)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&V> {
        self.get_key_value(key).map(|(_, value)| value)
    }

    pub(super) fn get_mut(&mut self, key: &[u8]) -> Option<&mut V> {
        self.0.find_mut(xxh3_64(key), |(other, _)| **other == *key).map(|(_, value)| value)
    }

    pub(super) fn insert(&mut self, key: Path, value: V) {
        let entry = self.0.entry(xxh3_64(&key), |(other, _)| *other == key, |(key, _)| xxh3_64(key));
        entry.insert((key, value));
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        if let Ok(entry) = self.0.find_entry(xxh3_64(key), |(other, _)| **other == *key) {
            entry.remove();
        }
        // A backlog that has been worked off gives its memory back.
        if self.0.len() < self.0.capacity() / 16 {
            self.0.shrink_to(2 * self.0.len() + 64, |(key, _)| xxh3_64(key));
        }
    }
}

impl<V> Default for Lookup<V> {
    fn default() -> Self {
        Self(HashTable::new())
    }
}

impl<V> Index<&Path> for Lookup<V> {
    type Output = V;

    fn index(&self, key: &Path) -> &V {
        self.get(key).expect("the index has only paths of known items")
    }
}
