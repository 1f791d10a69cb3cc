//! Hands the items of a work queue to consumers, and takes them back.
//!
//! These commands ignore the quota, because only consumers can drain a full store. Growth is still bounded:
//! each command replaces only the first line of an item, and the leader compacts the history.

use bytes::Bytes;

use super::Store;
use crate::store::contenders::is_contender_key;
use crate::store::work::{CONSUMERS, FAILED, ITEMS, ItemRecord, LIVE, TICKETS, WorkIndex, queue_of};
use crate::store::{
    CLAIMS_FROM, CommandOutcome, ItemRequest, KeyRange, Put, Refusable, Revision, SCHEDULER_FROM,
    StoreRefusal, WorkOffer,
};

/// The maximum size in bytes of a consumer id, and of the first line of an item that a consumer hands back.
const HEADER_BYTES_MAX: usize = 1024;

impl Store {
    /// Executes [`StoreCommand::TakeItem`](crate::store::StoreCommand::TakeItem).
    pub(super) fn take_item(&mut self, queue: &[u8], request: &ItemRequest) -> Refusable<WorkOffer> {
        let live = Self::live_prefix(queue)?;
        let id = checked_id(&request.consumer)?;
        self.build_index(&live);
        let is_alive = |id: &str| self.history.get(&[&live[..], CONSUMERS, id.as_bytes()].concat()).is_some();
        if !id.is_empty() && !is_alive(id) {
            return Ok(WorkOffer::Expired);
        }
        let Some(index) = self.work.get_mut(&live[..]) else { return Ok(WorkOffer::Empty { due: None }) };
        let ItemRequest { now, until, tries, isolates, .. } = *request;
        let mut first = index.first_free(now, None, is_alive);
        // A suspect is an item that has one attempt left and whose consumer has died. Skip suspects if this
        // consumer already holds an item on its last attempt. Otherwise one crash would fail both items for good.
        if isolates
            && first.as_ref().is_some_and(|key| index.is_suspect(key, tries))
            && index.held_by(id).any(|(_, tried)| tried >= tries)
        {
            first = index.first_free(now, Some(tries), is_alive);
        }
        let Some(key) = first else { return Ok(WorkOffer::Empty { due: index.next_due(now, is_alive) }) };
        let version = &self.history.get(&key).ok_or(StoreRefusal::KeyNotFound)?.latest;
        let record = ItemRecord::parse(version.value()).ok_or(StoreRefusal::Malformed)?;
        if u64::from(record.tries) >= tries {
            return Ok(WorkOffer::Exhausted(version.entry(&key)));
        }
        let value = if id.is_empty() { record.taken_until(until) } else { record.taken_by(id) };
        self.set(&key, &value, 0);
        self.get(&key).map(WorkOffer::Taken).ok_or(StoreRefusal::KeyNotFound)
    }

    /// Executes [`StoreCommand::ReturnItem`](crate::store::StoreCommand::ReturnItem).
    pub(super) fn return_item(
        &mut self,
        (queue, name): (&[u8], &[u8]),
        revision: Revision,
        header: &[u8],
        has_failed: bool,
    ) -> Refusable {
        Self::live_prefix(queue)?;
        if header.len() > HEADER_BYTES_MAX || first_line(header) != Some(header) {
            return Err(StoreRefusal::Malformed);
        }
        let Some(key) = self.unchanged_item(queue, name, revision) else {
            return Ok(CommandOutcome::Transaction { succeeded: false, results: Vec::new() });
        };
        let value = self.history.get(&key).ok_or(StoreRefusal::KeyNotFound)?.latest.value();
        let value = [header, &value[first_line(value).ok_or(StoreRefusal::Malformed)?.len()..]].concat();
        if has_failed {
            self.delete(&KeyRange::One(key.into()), false);
            self.delete(&KeyRange::One([queue, TICKETS, name].concat().into()), false);
            self.set(&[queue, FAILED, name].concat(), &value, 0);
        } else {
            self.set(&key, &value, 0);
        }
        Ok(CommandOutcome::Transaction { succeeded: true, results: Vec::new() })
    }

    /// Executes [`StoreCommand::HeldItems`](crate::store::StoreCommand::HeldItems).
    pub(super) fn held_items(&mut self, queue: &[u8], consumer: &[u8]) -> Refusable {
        let live = Self::live_prefix(queue)?;
        let id = plain_id(consumer).ok_or(StoreRefusal::Malformed)?;
        if self.semantics() >= SCHEDULER_FROM {
            return Ok(CommandOutcome::of_entries(self.with_scheduler(queue, |store, scheduler| {
                let keys = scheduler.held_by(consumer).map(|path| [queue, path].concat());
                keys.filter_map(|key| Some(store.history.get(&key)?.latest.outline(&key))).collect()
            })));
        }
        self.build_index(&live);
        let held = self.work.get(&live[..]).into_iter().flat_map(|index| index.held_by(id));
        let mut entries: Vec<_> =
            held.filter_map(|(key, _)| Some(self.history.get(key)?.latest.outline(key))).collect();
        entries.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        Ok(CommandOutcome::of_entries(entries))
    }

    /// Executes [`StoreCommand::Claim`](crate::store::StoreCommand::Claim). Unlike the other commands here, it is
    /// subject to the quota.
    pub(super) fn claim(&mut self, live: &[u8], consumer: &[u8], now: u64, tries: u64) -> Refusable {
        // If the semantics version is below `CLAIMS_FROM`, refuse the command as malformed, as earlier releases do.
        let id = plain_id(consumer).filter(|id| !id.is_empty() && self.semantics() >= CLAIMS_FROM);
        let id = id.ok_or(StoreRefusal::Malformed)?;
        self.build_index(live);
        let is_alive = |id: &str| self.history.get(&[live, CONSUMERS, id.as_bytes()].concat()).is_some();
        // A consumer whose key is gone counts as dead. It gets no item, since other consumers could steal it at once.
        let index = self.work.get_mut(live).filter(|_| is_alive(id));
        let mut entries = Vec::new();
        if let Some(key) = index.and_then(|index| index.first_free(now, None, is_alive)) {
            let slot = self.history.get(&key).ok_or(StoreRefusal::KeyNotFound)?;
            let record = ItemRecord::parse(slot.latest.value()).ok_or(StoreRefusal::Malformed)?;
            if u64::from(record.tries) < tries {
                let value = record.taken_by(id);
                let bytes = (key.len() + value.len()) as u64;
                let limit = self.limits.request_bytes_max;
                if bytes > limit {
                    return Err(StoreRefusal::TooLarge { bytes, limit });
                }
                self.try_put(&Put::new(key.clone(), value))?;
                entries.extend(self.get(&key));
            }
        }
        Ok(CommandOutcome::of_entries(entries))
    }

    /// Returns the key prefix of a queue's items and consumers. Refuses a queue in the reserved key range.
    fn live_prefix(queue: &[u8]) -> Refusable<Bytes> {
        if is_contender_key(queue) {
            Err(StoreRefusal::ReservedKey)
        } else {
            Ok([queue, LIVE].concat().into())
        }
    }

    /// Builds the index of a queue, unless the queue already has an index or has no items.
    fn build_index(&mut self, live: &[u8]) {
        if self.work.contains_key(live) {
            return;
        }
        let mut index = WorkIndex::default();
        // The index serves all callers, so it includes every item. The current caller's right to read the whole
        // queue has already been checked.
        let items = self.history.under([live, ITEMS].concat());
        items.filter(|slot| queue_of(&slot.key) == Some(live)).for_each(|slot| index.update(slot));
        if !index.is_empty() {
            self.work.insert(live.into(), index);
        }
    }

    /// Brings the indexes up to date with the keys that the current command has changed.
    pub(super) fn index_changed_items(&mut self) {
        for &key_id in &self.changed_keys {
            let slot = self.history.slot(key_id);
            if let Some(queue) = queue_of(&slot.key)
                && let Some(index) = self.work.get_mut(queue)
            {
                index.update(slot);
                if index.is_empty() {
                    self.work.remove(queue);
                }
            }
        }
    }
}

/// Returns the id of a consumer, if it fits into the header of an item.
pub(super) fn checked_id(consumer: &[u8]) -> Refusable<&str> {
    plain_id(consumer).filter(|id| id.len() <= HEADER_BYTES_MAX).ok_or(StoreRefusal::Malformed)
}

/// Returns the id of a consumer if the id can be written into JSON without escaping.
fn plain_id(consumer: &[u8]) -> Option<&str> {
    std::str::from_utf8(consumer).ok().filter(|id| id.bytes().all(|byte| byte.is_ascii_alphanumeric()))
}

/// Returns the bytes up to and including the first line feed.
fn first_line(value: &[u8]) -> Option<&[u8]> {
    Some(&value[..=value.iter().position(|byte| *byte == b'\n')?])
}
