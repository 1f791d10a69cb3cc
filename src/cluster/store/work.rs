//! Queues of work: the layout of their keys, and an index that finds the first free item.
//!
//! Clients keep a queue in ordinary keys. `PREFIX/consumer/ID` exists while a consumer lives, and the value of
//! `PREFIX/item/NAME` is a line of JSON followed by the item's bytes:
//!
//! ```text
//!   {"priority": 0, "due": 0.0, "tries": 1, "consumer": "ID"}
//! ```
//!
//! An index is a cache: it is in no snapshot, and is built by the first claim that needs it. So what it finds must depend
//! only on the keys and on the arguments, never on earlier searches.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

use super::Revision;
use super::versions::KeyHistory;

/// What follows the prefix of a queue in the keys of its items.
pub(super) const ITEMS: &[u8] = b"item/";
/// What follows the prefix of a queue in the keys of its consumers.
pub(super) const CONSUMERS: &[u8] = b"consumer/";

/// The value of an item's key.
pub(super) struct ItemRecord<'a> {
    /// The text before the tries, which a claim keeps as it is.
    start: &'a str,
    priority: i64,
    /// In microseconds since 1970.
    due: u64,
    pub(super) tries: u32,
    consumer: &'a str,
    /// The end of the first line, and the item's bytes.
    rest: &'a [u8],
}

/// The priority, the revision that created the key, and the key: the order in which items are taken.
type Position = (i64, Revision, Bytes);

/// The items of one queue.
#[derive(Clone, Debug, Default)]
pub(super) struct WorkIndex {
    items: BTreeMap<Bytes, IndexedItem>,
    /// The items of each consumer, with the time at which they are due. The empty id has those that nobody has taken.
    by_consumer: BTreeMap<Box<str>, BTreeMap<Position, u64>>,
    /// The items that a search has found not to be due. They are left out of `by_consumer`.
    delayed: BTreeSet<(u64, Bytes)>,
}

#[derive(Clone, Debug)]
struct IndexedItem {
    position: Position,
    due: u64,
    consumer: Box<str>,
}

impl<'a> ItemRecord<'a> {
    /// Reads a value that is spelled exactly as clients write it.
    #[expect(clippy::cast_sign_loss, reason = "a time before 1970 is due, as 0 is")]
    pub(super) fn parse(value: &'a [u8]) -> Option<Self> {
        let (line, rest) = value.split_at(value.iter().position(|byte| *byte == b'\n')?);
        let (start, end) = std::str::from_utf8(line).ok()?.split_once(r#", "tries": "#)?;
        let (priority, due) = start.strip_prefix(r#"{"priority": "#)?.split_once(r#", "due": "#)?;
        let (tries, consumer) = end.strip_suffix(r#""}"#)?.split_once(r#", "consumer": ""#)?;
        let due = (due.parse::<f64>().ok()? * 1e6).ceil() as u64;
        Some(Self {
            start,
            priority: priority.parse().ok()?,
            due,
            tries: tries.parse().ok()?,
            consumer,
            rest,
        })
    }

    /// Returns the value during the item's next try.
    pub(super) fn taken_by(&self, consumer: &str) -> Bytes {
        let (start, tries) = (self.start, u64::from(self.tries) + 1);
        let line = format!(r#"{start}, "tries": {tries}, "consumer": "{consumer}"}}"#);
        [line.as_bytes(), self.rest].concat().into()
    }
}

impl WorkIndex {
    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Takes note of the present state of an item's key.
    pub(super) fn update(&mut self, slot: &KeyHistory) {
        let key = self.remove(&slot.key);
        if slot.latest.is_deletion() {
            return;
        }
        let key = key.unwrap_or_else(|| Bytes::copy_from_slice(&slot.key));
        // The position of a value that cannot be read is unknown. It comes first, so that no item overtakes it.
        let (priority, due, consumer) = ItemRecord::parse(slot.latest.value())
            .map_or((i64::MIN, 0, ""), |record| (record.priority, record.due, record.consumer));
        let position = (priority, slot.latest.origin().create_revision, key.clone());
        self.by_consumer.entry(consumer.into()).or_default().insert(position.clone(), due);
        self.items.insert(key, IndexedItem { position, due, consumer: consumer.into() });
    }

    /// Returns the key of the first item that is due at `now`, and that no living consumer has taken.
    pub(super) fn first_free(&mut self, now: u64, mut is_alive: impl FnMut(&str) -> bool) -> Option<Bytes> {
        while self.delayed.first().is_some_and(|(due, _)| *due <= now) {
            let item = &self.items[&self.delayed.pop_first()?.1];
            self.by_consumer
                .entry(item.consumer.clone())
                .or_default()
                .insert(item.position.clone(), item.due);
        }
        self.by_consumer.retain(|_, items| !items.is_empty());
        let free = self.by_consumer.iter_mut().filter(|(id, _)| id.is_empty() || !is_alive(id));
        let firsts = free.filter_map(|(_, items)| {
            // Also an item that was due for an earlier search, because the clocks of consumers differ.
            while let Some(first) = items.first_entry().filter(|first| *first.get() > now) {
                let ((_, _, key), due) = first.remove_entry();
                self.delayed.insert((due, key));
            }
            items.keys().next().cloned()
        });
        firsts.min().map(|(_, _, key)| key)
    }

    /// Forgets an item, and returns its key if it was known.
    fn remove(&mut self, key: &[u8]) -> Option<Bytes> {
        let (key, item) = self.items.remove_entry(key)?;
        self.delayed.remove(&(item.due, key.clone()));
        if let Some(items) = self.by_consumer.get_mut(&item.consumer) {
            items.remove(&item.position);
            if items.is_empty() {
                self.by_consumer.remove(&item.consumer);
            }
        }
        Some(key)
    }
}

/// Returns the prefix of the queue of which this key would be an item.
pub(super) fn queue_of(key: &[u8]) -> Option<&[u8]> {
    key[..=key.iter().rposition(|byte| *byte == b'/')?].strip_suffix(ITEMS)
}
