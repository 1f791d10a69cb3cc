//! Hands the first free item of a queue of work to a consumer.

use bytes::Bytes;

use super::Store;
use crate::cluster::store::work::{CONSUMERS, ITEMS, ItemRecord, WorkIndex, queue_of};
use crate::cluster::store::{
    CLAIMS_FROM, CommandAnswer, KeyRange, OperationResult, Put, StoreOperation, StoreRefusal,
};

impl Store {
    /// Executes [`StoreCommand::Claim`](crate::cluster::store::StoreCommand::Claim).
    pub(super) fn claim(
        &mut self,
        queue: &[u8],
        consumer: &[u8],
        now: u64,
        tries: u64,
    ) -> Result<CommandAnswer, StoreRefusal> {
        // The id goes into JSON as it is.
        let is_plain = |id: &&str| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let id = std::str::from_utf8(consumer).ok().filter(is_plain);
        // Members of earlier releases cannot decode this command, and refuse it. So every member must.
        let id = id.filter(|_| self.semantics() >= CLAIMS_FROM).ok_or(StoreRefusal::Malformed)?;
        // Without its key, the item of this consumer would be free for all others at once.
        let is_alive = self.history.get(&[queue, CONSUMERS, consumer].concat()).is_some();
        let mut entries = Vec::new();
        if is_alive && let Some(key) = self.first_free_item(queue, now) {
            let slot = self.history.get(&key).ok_or(StoreRefusal::KeyNotFound)?;
            let record = ItemRecord::parse(slot.latest.value()).ok_or(StoreRefusal::Malformed)?;
            if u64::from(record.tries) < tries {
                let value = record.taken_by(id);
                let (bytes, limit) = ((key.len() + value.len()) as u64, self.limits.request_bytes_max);
                if bytes > limit {
                    return Err(StoreRefusal::TooLarge { bytes, limit });
                }
                self.transact_one(StoreOperation::Put(Put::new(key.clone(), value)))?;
                entries.extend(self.get(&key));
            }
        }
        let count = entries.len() as u64;
        Ok(CommandAnswer::Done(OperationResult::Range { entries, more: false, count }))
    }

    fn first_free_item(&mut self, queue: &[u8], now: u64) -> Option<Bytes> {
        if !self.work.contains_key(queue) {
            let mut index = WorkIndex::default();
            // Not through `present`, because an index serves all callers. The right to read the whole queue is checked.
            for key_id in self.history.present(&KeyRange::prefix([queue, ITEMS].concat().into())) {
                let slot = self.history.slot(key_id);
                if queue_of(&slot.key) == Some(queue) {
                    index.update(slot);
                }
            }
            if index.is_empty() {
                return None;
            }
            self.work.insert(queue.into(), index);
        }
        let mut key = [queue, CONSUMERS].concat();
        self.work.get_mut(queue)?.first_free(now, |consumer| {
            key.truncate(queue.len() + CONSUMERS.len());
            key.extend_from_slice(consumer.as_bytes());
            self.history.get(&key).is_some()
        })
    }

    /// Brings the indexes up to date with the keys that the present command has changed.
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
