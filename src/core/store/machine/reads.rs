//! Reads: ranges of keys at the current or a past revision, and the events for watches.

use bytes::Bytes;

use super::Store;
use super::migration::as_ordinary_key;
use crate::store::contenders::is_contender_key;
use crate::store::history::Match;
use crate::store::order::KeyId;
use crate::store::versions::{KeyHistory, KeyVersion};
use crate::store::{
    CommandOutcome, EntryField, KeyEvent, KeyRange, OperationOutcome, RangeQuery, ReadAt, Refusable,
    Revision, SortDirection, StoreRefusal, WatchQuery,
};

impl Store {
    /// Returns a filter for the slots that are visible to a query of `keys`. The keys of lock queues (contenders)
    /// are visible only if the queried range starts in the reserved key range.
    fn shows(&self, keys: &KeyRange) -> impl Fn(&KeyHistory) -> bool + use<> {
        // In semantics version 1, lock queues consist of ordinary keys, so nothing is hidden. A single-key query
        // can always see a queue key, because a lock's holder uses its queue key in transaction conditions.
        let all = self.semantics() == 1 || matches!(keys, KeyRange::One(_)) || is_contender_key(keys.start());
        move |slot| all || !is_contender_key(&slot.key)
    }

    /// Like [`Store::shows`], but also hides the slots that the current caller may not read.
    fn readable(&self, keys: &KeyRange) -> impl Fn(&KeyHistory) -> bool {
        let shown = self.shows(keys);
        let user = self.limits_of(self.served);
        move |slot| shown(slot) && user.is_none_or(|user| user.sees(&slot.key))
    }

    /// Returns the existing keys of a range, in order.
    pub(super) fn present(&self, keys: &KeyRange) -> impl DoubleEndedIterator<Item = &KeyHistory> {
        self.present_ids(keys).map(|key_id| self.history.slot(key_id))
    }

    pub(super) fn present_ids(&self, keys: &KeyRange) -> impl DoubleEndedIterator<Item = KeyId> {
        let shown = self.shows(keys);
        let is_unexpired = self.unexpired_at(None);
        self.history.present(keys).filter(move |key_id| {
            let slot = self.history.slot(*key_id);
            shown(slot) && is_unexpired(&slot.latest)
        })
    }

    /// Returns the past revision to read, or `None` for the current state. Refuses a revision that has been
    /// compacted or is in the future.
    pub(super) fn resolve_revision(&self, past: ReadAt) -> Refusable<Option<Revision>> {
        let oldest = self.compacted();
        let latest = self.revision();
        match past {
            ReadAt::Now => Ok(None),
            ReadAt::At(revision) if revision > latest => Err(StoreRefusal::Future { revision: latest }),
            // A compaction keeps the versions that are visible at the compacted revision, so that revision can still be
            // read.
            ReadAt::At(revision) if revision < oldest => Err(StoreRefusal::Compacted { revision: oldest }),
            ReadAt::At(revision) => Ok(Some(revision)),
        }
    }

    /// Reads the keys of a range, at the current or a past revision.
    pub(super) fn range(&self, range: &RangeQuery) -> Refusable<OperationOutcome> {
        let within =
            |bounds: Option<(u64, u64)>, at| bounds.is_none_or(|(least, most)| least <= at && at <= most);
        let past = self.resolve_revision(range.past)?;
        let is_unexpired = self.unexpired_at(past);
        let fits = |version: &KeyVersion| {
            within(range.modified, version.mod_revision)
                && within(range.created, version.origin().create_revision)
                && is_unexpired(version)
        };
        // No access check is needed for a single key, because a caller who may not read it has already been denied.
        if let KeyRange::One(key) = &range.keys {
            let slot = self.history.slot_of(key);
            // A read of the current state uses `Revision::MAX` instead of `self.revision()`, because a transaction must
            // see the uncommitted changes of its earlier steps.
            let version_at = slot.and_then(|slot| Some((slot, slot.at(past.unwrap_or(Revision::MAX))?)));
            let version_at = version_at.filter(|(_, version)| !version.is_deletion() && fits(version));
            return Ok(self.gather(range, version_at.into_iter()));
        }
        let readable = self.readable(&range.keys);
        let is_wanted = |(slot, version): &Match<'_>| readable(slot) && fits(version);
        if let Some(revision) = past {
            return Ok(self.gather_sorted(range, self.history.past(&range.keys, revision).filter(is_wanted)));
        }
        // For the current state, use the index of live keys, which omits the deleted keys that history still holds.
        let slots = self.history.present(&range.keys).map(|key_id| self.history.slot(key_id));
        Ok(self.gather_sorted(range, slots.map(|slot| (slot, &slot.latest)).filter(is_wanted)))
    }

    fn gather_sorted<'a>(
        &self,
        range: &RangeQuery,
        matches: impl DoubleEndedIterator<Item = Match<'a>>,
    ) -> OperationOutcome {
        let descends = range.sort.order == SortDirection::Descending;
        match range.sort.by {
            _ if range.count_only => self.gather(range, matches),
            // The matches are already in key order, so only the entries on the requested page are visited.
            // For any other sort order, all entries must be collected first.
            EntryField::Key if descends => self.gather(range, matches.rev()),
            EntryField::Key => self.gather(range, matches),
            by => {
                let mut all: Vec<_> = matches.collect();
                // A stable sort, so that equal entries stay in the order of their keys in both directions.
                all.sort_by(|one, other| {
                    let order = compare_by(by, one, other);
                    if descends { order.reverse() } else { order }
                });
                self.gather(range, all.into_iter())
            }
        }
    }

    fn gather<'a>(&self, range: &RangeQuery, mut pairs: impl Iterator<Item = Match<'a>>) -> OperationOutcome {
        if range.count_only {
            return OperationOutcome::Range { entries: Vec::new(), more: false, count: pairs.count() as u64 };
        }
        let limit = if range.limit == 0 { u64::MAX } else { range.limit };
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut more = false;
        for (slot, version) in pairs.by_ref() {
            let entry = if range.keys_only { version.outline(&slot.key) } else { version.entry(&slot.key) };
            bytes += (entry.key.len() + entry.value.len()) as u64;
            // Always return the first entry, whatever its size. Otherwise a client that reads page by page
            // would never get past it.
            let full = bytes > self.limits.answer_bytes_max && !entries.is_empty();
            if entries.len() as u64 >= limit || full {
                more = true;
                break;
            }
            entries.push(entry);
        }
        // Count the remaining entries only if there is no limit. A query for a single page should stay fast.
        let rest = if more && range.limit == 0 { 1 + pairs.count() as u64 } else { u64::from(more) };
        OperationOutcome::Range { count: entries.len() as u64 + rest, entries, more }
    }

    /// Returns the events of the watched keys, starting at revision `watch.from`.
    pub(super) fn read_events(&self, watch: &WatchQuery) -> Refusable {
        let from = if watch.from == 0 { self.revision() + 1 } else { watch.from };
        // Compacted events are gone. Refuse the watch, or its client would miss them without noticing.
        if from < self.compacted() {
            return Err(StoreRefusal::Compacted { revision: self.compacted() });
        }
        let (mut events, mut next) = self.events(&watch.keys, from, watch.previous);
        for keys in self.contenders_watched(watch) {
            let (contenders, stopped_at) = self.events(&keys, from, watch.previous);
            events.extend(contenders.into_iter().map(as_ordinary_key));
            next = next.min(stopped_at);
        }
        if self.semantics() > 1 {
            // Each key range may have stopped at a different revision, and `next` is the earliest of them. Drop the
            // events from `next` on, because the next answer includes them and they would otherwise arrive twice.
            events.retain(|event| event.entry.mod_revision < next);
            // Events of a lock's queue are reported under their version 1 keys, so one key may have two events
            // in a revision. The sort is stable, so the ordinary key's event stays before the queue's event.
            events.sort_by(|one, other| order_of(one).cmp(&order_of(other)));
        }
        Ok(CommandOutcome::Events { events, next })
    }

    /// Returns the events for the readable keys in `keys`, starting at revision `from`, which must not be
    /// compacted. Adds whole revisions until the answer is full. If there are any events, at least one
    /// revision is included. Also returns the revision from which the next call should continue.
    fn events(&self, keys: &KeyRange, from: Revision, previous: bool) -> (Vec<KeyEvent>, Revision) {
        let readable = self.readable(keys);
        let splits = mutant!(self, EventsSplitARevision);
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut latest = 0;
        for (revision, slot) in self.history.changes(keys, from).filter(|(_, slot)| readable(slot)) {
            // An answer ends only between two revisions: a client continues by revision, so it would miss the
            // rest of a revision that was split.
            if bytes >= self.limits.answer_bytes_max && !events.is_empty() && (revision > latest || splits) {
                return (events, latest + 1);
            }
            latest = revision;
            if let Some((event, weight)) = slot.event(revision, previous) {
                bytes += weight;
                events.push(event);
            }
        }
        // `from` may be ahead of this member's revision, if the client has used another member before. The
        // client must not be told to continue from an earlier revision.
        (events, from.max(self.revision() + 1))
    }
}

const fn order_of(event: &KeyEvent) -> (Revision, &Bytes) {
    (event.entry.mod_revision, &event.entry.key)
}

fn compare_by(by: EntryField, one: &Match<'_>, other: &Match<'_>) -> std::cmp::Ordering {
    match by {
        EntryField::Key => one.0.key.cmp(&other.0.key),
        EntryField::Version => one.1.origin().count.cmp(&other.1.origin().count),
        EntryField::Created => one.1.origin().create_revision.cmp(&other.1.origin().create_revision),
        EntryField::Modified => one.1.mod_revision.cmp(&other.1.mod_revision),
        EntryField::Value => one.1.value().cmp(other.1.value()),
    }
}
