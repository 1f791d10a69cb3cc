//! Reads: ranges of keys at the current or a past revision, and the events for watches.

use bytes::Bytes;

use super::Store;
use super::migration::as_ordinary_key;
use crate::store::order::KeyId;
use crate::store::places::{asks_for_places, is_place};
use crate::store::versions::{KeyHistory, KeyVersion};
use crate::store::{
    CommandOutcome, EntryField, KeyEvent, KeyRange, OperationOutcome, RangeQuery, ReadAt, Revision,
    SortDirection, StoreRefusal, WatchQuery,
};

/// A key, and the version of it that a query reads.
type Match<'a> = (&'a KeyHistory, &'a KeyVersion);

impl Store {
    /// Returns a filter for the slots that are visible to a query of `keys`. The keys of lock queues (places)
    /// are visible only to a query that asks for them.
    fn shows(&self, keys: &KeyRange) -> impl Fn(&KeyHistory) -> bool + use<> {
        // In version 1 places are ordinary keys, and no key is hidden.
        let all = self.semantics() == 1 || asks_for_places(keys);
        move |slot| all || !is_place(&slot.key)
    }

    /// Returns a filter for the slots that the current caller may read.
    fn readable(&self) -> impl Fn(&KeyHistory) -> bool {
        let user = self.limits_of(self.served);
        move |slot| user.is_none_or(|user| user.sees(&slot.key))
    }

    /// Returns the existing keys of a range, in order.
    pub(super) fn present(&self, keys: &KeyRange) -> impl DoubleEndedIterator<Item = &KeyHistory> {
        self.present_ids(keys).map(|key_id| self.history.slot(key_id))
    }

    pub(super) fn present_ids(&self, keys: &KeyRange) -> impl DoubleEndedIterator<Item = KeyId> {
        let shown = self.shows(keys);
        self.history.present(keys).filter(move |key_id| shown(self.history.slot(*key_id)))
    }

    /// Returns the past revision to read, or `None` for the current state. Refuses revisions that were
    /// compacted or are not reached yet.
    pub(super) fn resolve_revision(&self, past: ReadAt) -> Result<Option<Revision>, StoreRefusal> {
        match past {
            ReadAt::Now => Ok(None),
            ReadAt::At(revision) if revision > self.revision() => {
                Err(StoreRefusal::Future { revision: self.revision() })
            }
            // A compaction keeps the versions that are visible at the compacted revision, so that revision can still be
            // read.
            ReadAt::At(revision) if revision < self.compacted() => {
                Err(StoreRefusal::Compacted { revision: self.compacted() })
            }
            ReadAt::At(revision) => Ok(Some(revision)),
        }
    }

    /// Reads the keys of a range, at the current or a past revision.
    pub(super) fn range(&self, range: &RangeQuery) -> Result<OperationOutcome, StoreRefusal> {
        let within =
            |bounds: Option<(u64, u64)>, at| bounds.is_none_or(|(least, most)| least <= at && at <= most);
        let fits = |version: &KeyVersion| {
            within(range.modified, version.mod_revision)
                && within(range.created, version.origin().create_revision)
        };
        let past = self.resolve_revision(range.past)?;
        // A single key needs no filter for rights, because a caller who may not read it has already been denied.
        if let KeyRange::One(key) = &range.keys {
            let slot = self.history.find(key).map(|key_id| self.history.slot(key_id));
            // A read of the current state uses `Revision::MAX` instead of `self.revision()`, because a transaction must
            // see the uncommitted changes of its earlier steps.
            let version_at = slot.and_then(|slot| Some((slot, slot.at(past.unwrap_or(Revision::MAX))?)));
            let version_at = version_at.filter(|(_, version)| !version.is_deletion() && fits(version));
            return Ok(self.gather(range, version_at.into_iter()));
        }
        let readable = self.readable();
        // For the current state, use the index of live keys, which omits the deleted keys that history still holds.
        let Some(revision) = past else {
            let all =
                self.present(&range.keys).filter(|slot| readable(slot)).map(|slot| (slot, &slot.latest));
            return Ok(self.gather_sorted(range, all.filter(|pair| fits(pair.1))));
        };
        let shown = self.shows(&range.keys);
        let all = self.history.past(&range.keys, revision).filter(|(slot, _)| shown(slot) && readable(slot));
        Ok(self.gather_sorted(range, all.filter(|pair| fits(pair.1))))
    }

    fn gather_sorted<'a>(
        &self,
        range: &RangeQuery,
        matches: impl DoubleEndedIterator<Item = Match<'a>>,
    ) -> OperationOutcome {
        let descends = range.sort.order == SortDirection::Descending;
        match range.sort.by {
            _ if range.count_only => self.gather(range, matches),
            // The matches are already in key order, so a page costs only the entries that it returns. Any other sort
            // order must collect all entries first.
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

    fn gather<'a>(
        &self,
        range: &RangeQuery,
        mut matches: impl Iterator<Item = Match<'a>>,
    ) -> OperationOutcome {
        if range.count_only {
            let count = matches.count() as u64;
            return OperationOutcome::Range { entries: Vec::new(), more: false, count };
        }
        let limit = if range.limit == 0 { u64::MAX } else { range.limit };
        let (mut entries, mut bytes, mut more) = (Vec::new(), 0, false);
        for (slot, version) in matches.by_ref() {
            let entry = if range.keys_only { version.outline(&slot.key) } else { version.entry(&slot.key) };
            bytes += (entry.key.len() + entry.value.len()) as u64;
            // The first entry is returned whatever its size, or a client that reads page by page would never
            // get past it.
            let full = bytes > self.limits.answer_bytes_max && !entries.is_empty();
            if entries.len() as u64 >= limit || full {
                more = true;
                break;
            }
            entries.push(entry);
        }
        // Count the remaining entries only if there is no limit. A query with a limit wants one page quickly.
        let rest = if more && range.limit == 0 { 1 + matches.count() as u64 } else { u64::from(more) };
        let count = entries.len() as u64 + rest;
        OperationOutcome::Range { entries, more, count }
    }

    /// Returns the events of the watched keys from the watch's revision on.
    pub(super) fn read_events(&self, watch: &WatchQuery) -> Result<CommandOutcome, StoreRefusal> {
        let from = if watch.from == 0 { self.revision() + 1 } else { watch.from };
        // Compacted events are gone. Refuse the watch, or its client would miss them without noticing.
        if from < self.compacted() {
            return Err(StoreRefusal::Compacted { revision: self.compacted() });
        }
        let splits = mutant!(self, EventsSplitARevision);
        let fit = self.limits.answer_bytes_max;
        let (shown, readable) = (self.shows(&watch.keys), self.readable());
        let is_seen = |slot: &KeyHistory| shown(slot) && readable(slot);
        let (mut events, mut next) =
            self.history.events((&watch.keys, is_seen), from, watch.previous, fit, splits);
        for keys in self.places_watched(watch) {
            let (places, stopped_at) =
                self.history.events((&keys, &readable), from, watch.previous, fit, splits);
            events.extend(places.into_iter().map(as_ordinary_key));
            next = next.min(stopped_at);
        }
        if self.semantics() > 1 {
            // Each key range may have stopped at a different revision, and `next` is the earliest of them. Drop the
            // events from `next` on, because the next answer includes them and they would otherwise arrive twice.
            events.retain(|event| event.entry.mod_revision < next);
            // The sort is stable, so when a queue key has moved, its deletion stays before the event that sets it.
            events.sort_by(|one, other| order_of(one).cmp(&order_of(other)));
        }
        Ok(CommandOutcome::Events { events, next })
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
