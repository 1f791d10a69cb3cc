//! The commands and queries of queues in format 11. They are in stored logs, and clients of 0.11.0 send them.
//!
//! Taking an item ignores the quota, because only consumers can drain a full store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::Store;
use super::claims::checked_id;
use super::queues::{limit_of, queue_key};
use crate::store::contenders::is_contender_key;
use crate::store::leases::LEASE_WEIGHT;
use crate::store::scheduler::keys::{self, CONSUMER_PREFIX, GUARD, ITEM_PREFIXES, NEEDED, OUTCOMES};
use crate::store::work::{ItemRecord, TICKETS};
use crate::store::{
    CommandOutcome, Finish, JOBS_FROM, JobLinks, KeyRange, NewItems, Put, PutLease, Refusable, Revision,
    SCHEDULER_FROM, StoreRefusal, TakeRequest, TaskCounts, WorkBatch, WorkChoice, WorkScheduler,
};

/// The most items that one command adds, finishes or takes.
pub const BATCH_ITEMS_MAX: u64 = 1024;
/// The lifetime of the key that tells a consumer with a copy of the keys that this copy is behind.
const GUARD_TTL: Duration = Duration::from_secs(600);
/// The most keys that one command deletes because no job needs them.
const GARBAGE_MAX: usize = 1 << 15;

impl Store {
    /// Executes [`StoreCommand::AddItems`](crate::store::StoreCommand::AddItems).
    pub(super) fn add_items(&mut self, queue: &[u8], batch: &NewItems) -> Refusable {
        let NewItems { header, ticket, have_rules, items } = batch;
        self.admit_exchange(queue, &[], items.len() as u64)?;
        if !items.is_sorted_by(|(one, _), (other, _)| one < other) {
            return Err(StoreRefusal::DuplicateKey);
        }
        let prefix = ITEM_PREFIXES[usize::from(*have_rules)];
        let shared = 2 * queue.len() + prefix.len() + header.len() + TICKETS.len() + ticket.len();
        let weight = |(name, value): &(Bytes, Bytes)| (shared + 2 * name.len() + value.len()) as u64;
        self.reserve_quota(items.iter().map(|item| weight(item) + 2 * LEASE_WEIGHT).sum())?;
        for (name, value) in items {
            self.set(&[queue, prefix, name].concat(), &[&header[..], value].concat(), 0);
            self.set(&[queue, TICKETS, name].concat(), ticket, 0);
        }
        Ok(CommandOutcome::Transaction { succeeded: true, results: Vec::new() })
    }

    /// Executes [`StoreCommand::ExchangeItems`](crate::store::StoreCommand::ExchangeItems).
    pub(super) fn exchange_items(
        &mut self,
        queue: &[u8],
        finishes: &[Finish],
        request: &TakeRequest,
    ) -> Refusable {
        let id = checked_id(&request.consumer)?;
        self.admit_exchange(queue, finishes, request.count)?;
        if self.semantics() >= JOBS_FROM
            && request.count > 0
            && self.with_scheduler(queue, |_, index| {
                request.profile.is_some() || index.is_old_worker(id.as_bytes())
            })
        {
            return Ok(CommandOutcome::OutdatedWorker);
        }
        let batch = self.with_scheduler(queue, |store, scheduler| {
            let finished: Vec<_> = finishes.iter().map(|it| store.finish(queue, it, scheduler)).collect();
            store.delete_garbage(queue, scheduler);
            for (finish, _) in finishes.iter().zip(&finished).filter(|(_, is_removed)| **is_removed) {
                store.keep_outcome(queue, finish, scheduler);
            }
            let key = [queue, CONSUMER_PREFIX, id.as_bytes()].concat();
            if !id.is_empty() && store.history.get(&key).is_none() {
                return WorkBatch { finished, is_expired: true, ..WorkBatch::default() };
            }
            let bytes_max = store.limits.answer_bytes_max;
            let choice = scheduler.choose(request, bytes_max, |rate| store.room_for_caller(queue, rate));
            WorkBatch { finished, ..store.take(queue, (id, request), choice) }
        });
        Ok(CommandOutcome::Work(batch.into()))
    }

    /// Refuses an invalid exchange. One that passes this check cannot fail later.
    fn admit_exchange(&mut self, queue: &[u8], finishes: &[Finish], count: u64) -> Refusable<()> {
        if is_contender_key(queue) {
            return Err(StoreRefusal::ReservedKey);
        }
        let count = count.max(finishes.len() as u64);
        if count > BATCH_ITEMS_MAX {
            return Err(StoreRefusal::TooMany { count, limit: BATCH_ITEMS_MAX });
        }
        let (mut keys, mut bytes) = (BTreeSet::new(), 0);
        for kept in finishes.iter().flat_map(|finish| &finish.kept) {
            if !kept.key.starts_with(queue) || keys::classify(&kept.key).is_some() {
                return Err(StoreRefusal::Malformed);
            }
            if !keys.insert(&kept.key) {
                return Err(StoreRefusal::DuplicateKey);
            }
            self.admit_put(&Put {
                lease: PutLease::For(kept.ttl),
                ..Put::new(kept.key.clone(), Bytes::new())
            })?;
            bytes += (kept.key.len() + kept.value.len()) as u64 + LEASE_WEIGHT;
        }
        self.reserve_quota(bytes)
    }

    fn finish(&mut self, queue: &[u8], finish: &Finish, scheduler: &mut WorkScheduler) -> bool {
        let Some(key) = self.unchanged_item(queue, &finish.name, finish.revision) else { return false };
        // The choice that follows must see this, although the command is not committed yet.
        scheduler.update(&key[queue.len()..], None);
        self.delete(&KeyRange::One(key.into()), false);
        self.delete(&KeyRange::One([queue, TICKETS, &finish.name].concat().into()), false);
        for kept in &finish.kept {
            let deadline = self.deadlines.field_for(kept.ttl);
            self.set(&kept.key, &kept.value, deadline);
        }
        true
    }

    fn delete_garbage(&mut self, queue: &[u8], scheduler: &mut WorkScheduler) {
        for _ in 0..GARBAGE_MAX {
            let Some(path) = scheduler.first_garbage() else { break };
            scheduler.update(&path, None);
            self.delete(&KeyRange::One([queue, &path].concat().into()), false);
        }
    }

    /// Copies the result of a job that others need to a key that does not expire.
    fn keep_outcome(&mut self, queue: &[u8], finish: &Finish, scheduler: &mut WorkScheduler) {
        let Some(result) = finish.kept.first() else { return };
        if self.history.get(&[queue, NEEDED, &finish.name].concat()).is_some() {
            let key = [queue, OUTCOMES, &finish.name].concat();
            self.set(&key, &result.value, 0);
            scheduler.update(&key[queue.len()..], self.history.get(&key).and_then(queue_key));
        }
    }

    /// Returns the key of the item with this name, if it has not changed since a revision.
    pub(super) fn unchanged_item(&self, queue: &[u8], name: &[u8], revision: Revision) -> Option<Vec<u8>> {
        let prefixes = if self.semantics() < SCHEDULER_FROM { &ITEM_PREFIXES[..1] } else { &ITEM_PREFIXES };
        let mut keys = prefixes.iter().map(|prefix| [queue, prefix, name].concat());
        keys.find(|key| self.history.get(key).is_some_and(|slot| slot.latest.mod_revision == revision))
    }

    /// Gives a consumer the chosen items, and charges their rate limits.
    fn take(&mut self, queue: &[u8], (id, request): (&str, &TakeRequest), choice: WorkChoice) -> WorkBatch {
        let mut starts = BTreeMap::new();
        let mut taken = Vec::with_capacity(choice.items.len());
        for item in &choice.items {
            let key = [queue, &item.path].concat();
            let record =
                self.history.get(&key).and_then(|slot| ItemRecord::parse_any_priority(slot.latest.value()));
            let Some(record) = record else { continue };
            let value = match id {
                "" => record.taken_until(request.until),
                _ if item.is_chore || item.task.is_empty() => record.taken_by(id),
                _ => record.started_by(id, request.now),
            };
            self.set(&key, &value, 0);
            taken.extend(self.get(&key));
            if let Some(rate) = &item.rate {
                starts.entry(&rate.key).or_insert((limit_of(rate), 0)).1 += 1;
            }
        }
        if choice.items.iter().any(|item| item.line.is_some() || item.has_concurrency) {
            let deadline = self.deadlines.field_for(GUARD_TTL);
            self.set(&[queue, GUARD].concat(), b"", deadline);
        }
        for (key, (limit, cost)) in starts {
            if let Ok((_, Some(state))) = self.decide_rate(key, limit, cost) {
                self.store_rate(key, &state);
            }
        }
        let exhausted =
            choice.exhausted.iter().filter_map(|path| self.get(&[queue, path].concat())).collect();
        let WorkChoice { is_empty, due, awaits_end, obstacles, .. } = choice;
        WorkBatch { taken, exhausted, is_empty, due, awaits_end, obstacles, ..WorkBatch::default() }
    }

    /// Answers [`StoreQuery::Tasks`](crate::store::StoreQuery::Tasks) from the index, which it keeps for the next time.
    pub(super) fn count_tasks(&mut self, queue: &[u8], now: u64) -> Vec<TaskCounts> {
        self.with_scheduler(queue, |store, scheduler| scheduler.count(now, |rate| store.room_of(rate)))
    }

    /// Gives the same answer by reading all keys of the queue.
    pub(super) fn count_tasks_by_scan(&self, queue: &[u8], now: u64) -> Vec<TaskCounts> {
        self.new_scheduler(queue).count(now, |rate| self.room_of(rate))
    }

    /// Answers [`StoreQuery::Links`](crate::store::StoreQuery::Links) from the index.
    pub(super) fn job_links(&mut self, queue: &[u8], name: &[u8]) -> JobLinks {
        self.with_scheduler(queue, |_, scheduler| scheduler.links_of(name))
    }
}
