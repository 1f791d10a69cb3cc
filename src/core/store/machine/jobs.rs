//! Runs the [scheduler](crate::store::WorkScheduler) of each queue on the store's keys.
//!
//! Taking an item ignores the quota, because only consumers can drain a full store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::Store;
use super::claims::checked_id;
use crate::store::contenders::is_contender_key;
use crate::store::leases::LEASE_WEIGHT;
use crate::store::scheduler::keys::{self, CONSUMER_PREFIX, ITEM_PREFIXES, NEEDED, OUTCOMES, PREFIXES};
use crate::store::versions::KeyHistory;
use crate::store::work::{ItemRecord, TICKETS};
use crate::store::{
    CommandOutcome, Finish, JobLinks, KeyRange, NewItems, Put, PutLease, QueueKey, RateLimit, RateRoom,
    RateRule, Refusable, Revision, SCHEDULER_FROM, StoreCommand, StoreRefusal, TakeRequest, TaskCounts,
    WorkBatch, WorkChoice, WorkScheduler,
};

/// The most items that one command adds, finishes or takes.
pub const BATCH_ITEMS_MAX: u64 = 1024;
/// The key that is written with each take that other takes depend on. A consumer that chooses from a copy of the keys,
/// as it does just after an upgrade, compares it, and so notices that its copy is behind.
const GUARD: &[u8] = b"guard/members";
const GUARD_TTL: Duration = Duration::from_secs(600);
/// The most keys that one command deletes because no job needs them.
const GARBAGE_MAX: usize = 1 << 15;

impl Store {
    /// Executes [`StoreCommand::AddItems`].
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

    /// Executes [`StoreCommand::ExchangeItems`].
    pub(super) fn exchange_items(
        &mut self,
        queue: &[u8],
        finishes: &[Finish],
        request: &TakeRequest,
    ) -> Refusable {
        let id = checked_id(&request.consumer)?;
        self.admit_exchange(queue, finishes, request.count)?;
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
            let Some(path) = scheduler.garbage().next().cloned() else { break };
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

    /// Looks at a rate limit that the present caller would be charged to.
    fn room_for_caller(&self, queue: &[u8], rate: &RateRule) -> RateRoom {
        // Another worker may have registered the key, so the right to use the queue is not enough.
        let command = StoreCommand::RateLimit { key: rate.key.clone(), limit: limit_of(rate), cost: 1 };
        if rate.key.starts_with(queue) || self.deny_command(&command).is_some() {
            return RateRoom::Unusable;
        }
        self.room_of(rate)
    }

    fn room_of(&self, rate: &RateRule) -> RateRoom {
        // A request for one unit has all checks that a later one has. Its new state is dropped.
        match self.decide_rate(&rate.key, limit_of(rate), 1) {
            Ok((decision, _)) if decision.allowed => {
                RateRoom::Open(decision.remaining + 1, decision.reset_after)
            }
            Ok((decision, _)) => RateRoom::Open(0, decision.retry_after),
            Err(_) => RateRoom::Unusable,
        }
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

    /// Calls a function with the scheduler of a queue. The function must not commit.
    pub(super) fn with_scheduler<T>(
        &mut self,
        queue: &[u8],
        function: impl FnOnce(&mut Self, &mut WorkScheduler) -> T,
    ) -> T {
        let known = self.schedulers.remove_entry(queue);
        let (queue, mut scheduler) =
            known.unwrap_or_else(|| (queue.into(), self.new_scheduler(queue).into()));
        let result = function(self, &mut scheduler);
        if !scheduler.is_unused() {
            self.schedulers.insert(queue, scheduler);
        }
        result
    }

    /// Reads all keys of a queue into a new index.
    pub(super) fn new_scheduler(&self, queue: &[u8]) -> WorkScheduler {
        let mut scheduler = WorkScheduler::default();
        // The index serves all callers, so it includes every key. Each caller's rights cover the whole queue.
        for (prefix, _) in PREFIXES {
            // In the order of their creation, items go to the ends of the index's trees, which stay in the cache.
            let mut slots: Vec<_> = self.history.under([queue, prefix].concat()).collect();
            slots.sort_by_cached_key(|slot| slot.latest.origin().create_revision);
            for slot in slots {
                scheduler.update(&slot.key[queue.len()..], queue_key(slot));
            }
        }
        scheduler
    }

    /// Brings the schedulers up to date with the keys that the current command has changed.
    pub(super) fn schedule_changed_keys(&mut self) {
        for &key_id in &self.changed_keys {
            let slot = self.history.slot(key_id);
            if let Some((queue, ..)) = keys::classify(&slot.key)
                && let Some(scheduler) = self.schedulers.get_mut(queue)
            {
                scheduler.update(&slot.key[queue.len()..], queue_key(slot));
                if scheduler.is_unused() {
                    self.schedulers.remove(queue);
                }
            }
        }
    }
}

fn queue_key(slot: &KeyHistory) -> Option<QueueKey<'_>> {
    let version = Some(&slot.latest).filter(|version| !version.is_deletion())?;
    let origin = version.origin();
    Some(QueueKey { value: version.value(), created: origin.create_revision, version: origin.count })
}

const fn limit_of(rate: &RateRule) -> RateLimit {
    RateLimit { n: rate.n, per: rate.per, fixed_window: false }
}
