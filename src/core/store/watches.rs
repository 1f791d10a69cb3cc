//! Watches that wait for events. They are not replicated: each member has its own.
//!
//! A watch does not buffer events. It reads them from the history, whose size is bounded by compaction. A
//! watch stores only the first revision that has an event for it, so a watch without events costs nothing.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::callers::ServedUser;
use super::{
    CommandOutcome, Deferrable, KeyRange, Revision, Store, StoreAnswer, StoreQuery, WatchQuery, WatchToken,
};

/// All watches that wait for an event.
#[derive(Clone, Debug, Default)]
pub(super) struct WaitingWatches {
    waiting: BTreeMap<WatchToken, Watcher>,
    /// The watches that have no events yet, with one index per kind of range. Each index maps a start key to
    /// the watches whose range begins there. Empty indexes are removed.
    indexes: BTreeMap<RangeKind, BTreeMap<Bytes, BTreeSet<WatchToken>>>,
    /// The watches that may have events, each with the earliest revision to check. These watches are removed
    /// from `indexes`, so that a command that changes many keys visits each watch only once.
    ready: BTreeMap<WatchToken, Revision>,
    /// Whether answers are fetched for one watch at a time. See [`Store::pace_watches`].
    is_paced: bool,
    /// The watches that have become ready since the last `take_woken_watches`. Used only if `is_paced` is set.
    woken: Vec<WatchToken>,
}

/// A watch query and the user who sent it.
type Watcher = (WatchQuery, ServedUser);

/// The kind of a watched range. It determines how the watch is looked up when a key changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RangeKind {
    Single,
    /// A prefix of this length.
    Prefix(usize),
    Other,
}

impl RangeKind {
    fn of(keys: &KeyRange) -> Self {
        match keys {
            KeyRange::One(_) => Self::Single,
            // All keys begin with the empty prefix.
            KeyRange::From(start) if start.is_empty() => Self::Prefix(0),
            KeyRange::Between(start, _) if KeyRange::prefix(start.clone()) == *keys => {
                Self::Prefix(start.len())
            }
            _ => Self::Other,
        }
    }
}

impl WaitingWatches {
    /// Adds a watch that waits for events at revision `watch.from` or later.
    fn add(&mut self, token: WatchToken, watch: WatchQuery, user: ServedUser) {
        let index = self.indexes.entry(RangeKind::of(&watch.keys)).or_default();
        index.entry(watch.keys.start().clone()).or_default().insert(token);
        self.waiting.insert(token, (watch, user));
    }

    /// Adds a watch that may have events from revision `from` on.
    fn add_ready(&mut self, token: WatchToken, watcher: Watcher, from: Revision) {
        self.waiting.insert(token, watcher);
        self.ready.insert(token, from);
        self.woken.extend(self.is_paced.then_some(token));
    }

    /// Removes a watch, and returns its query and the user who sent it.
    pub(super) fn remove(&mut self, token: WatchToken) -> Option<Watcher> {
        let (watch, user) = self.waiting.remove(&token)?;
        if self.ready.remove(&token).is_none()
            && let Entry::Occupied(mut index) = self.indexes.entry(RangeKind::of(&watch.keys))
            && let Some(tokens) = index.get_mut().get_mut(watch.keys.start())
        {
            tokens.remove(&token);
            if tokens.is_empty() {
                index.get_mut().remove(watch.keys.start());
            }
            if index.get().is_empty() {
                index.remove();
            }
        }
        Some((watch, user))
    }

    /// Marks a watch as having events from revision `from` on. A watch that is already ready keeps its earlier
    /// revision, so that it misses no event.
    fn wake(&mut self, token: WatchToken, from: Revision) {
        if !self.ready.contains_key(&token)
            && let Some(watcher) = self.remove(token)
        {
            self.add_ready(token, watcher, from);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the first revision that may have an event for a watch, if the watch is ready.
    pub(super) fn ready_from(&self, token: WatchToken) -> Option<Revision> {
        self.ready.get(&token).copied()
    }

    /// Marks the watches of a changed key as ready.
    pub(super) fn changed(&mut self, key: &[u8], revision: Revision) {
        let mut concerned: Vec<WatchToken> = Vec::new();
        // This costs one lookup for each prefix length that is in use, however many watches there are.
        for (kind, index) in self.indexes.range(..=RangeKind::Prefix(key.len())) {
            let start = if let RangeKind::Prefix(length) = *kind { &key[..length] } else { key };
            concerned.extend(index.get(start).into_iter().flatten());
        }
        // `RangeKind::Other` ranges are indexed only by their start key, so the loop below checks their end.
        let others = self.indexes.get(&RangeKind::Other).into_iter().flatten();
        concerned.extend(others.take_while(|(start, _)| start[..] <= *key).flat_map(|(_, tokens)| tokens));
        for token in concerned {
            let Some((watch, _)) = self.waiting.get(&token) else { continue };
            // A watch may begin at a revision that this member has not reached yet.
            if watch.from <= revision && watch.keys.contains(key) {
                self.wake(token, revision);
            }
        }
    }

    /// Marks the watches of restricted users as ready, so that their rights are checked again.
    pub(super) fn roles_changed(&mut self, revision: Revision) {
        for token in self.begun_by(revision) {
            let (_, user) = &self.waiting[&token];
            if user.is_limited {
                self.wake(token, revision);
            }
        }
    }

    /// Returns the watches that begin at `revision` or earlier.
    pub(super) fn begun_by(&self, revision: Revision) -> Vec<WatchToken> {
        let begun = self.waiting.iter().filter(|(_, (watch, _))| watch.from <= revision);
        begun.map(|(token, _)| *token).collect()
    }

    /// Marks all watches as ready when a snapshot replaces the state. `revision` is the old state's revision.
    pub(super) fn wake_all(&mut self, revision: Revision) {
        let all = self.waiting.iter().map(|(token, (watch, _))| (*token, watch.from.max(revision + 1)));
        for (token, from) in all.collect::<Vec<_>>() {
            self.wake(token, from);
        }
    }
}

impl Store {
    /// Returns the events for the watched keys. If there are none and `watch.wait` is set, the store keeps
    /// the watch until an event occurs.
    pub fn watch(&mut self, token: WatchToken, mut watch: WatchQuery) -> Deferrable<StoreAnswer> {
        if watch.from == 0 {
            // Resolve 0 ("the next revision") to a fixed revision here. A waiting watch may be evaluated again later,
            // and resolving 0 at that time would skip the events in between.
            watch.from = self.revision() + 1;
        }
        if watch.wait && watch.from <= self.revision() && self.watches.is_paced {
            let from = watch.from;
            self.watches.add_ready(token, (watch, self.served), from);
            return Deferrable::Later;
        }
        let answer = self.query(&StoreQuery::Watch(watch.clone()));
        if watch.wait && matches!(&answer.reply, CommandOutcome::Events { events, .. } if events.is_empty()) {
            self.watches.add(token, watch, self.served);
            return Deferrable::Later;
        }
        Deferrable::Now(answer)
    }

    /// Returns the answers for all watches that have events. No events are lost if this call comes late. The
    /// answers just contain more events.
    pub fn take_watched(&mut self) -> Vec<(WatchToken, StoreAnswer)> {
        // If `is_paced` is set, leave the ready watches for `answer_watch` to answer one at a time.
        let ready =
            if self.watches.is_paced { BTreeMap::new() } else { std::mem::take(&mut self.watches.ready) };
        for (token, from) in ready {
            let Some((watch, user)) = self.watches.waiting.remove(&token) else { continue };
            let answer = self.query_events(&watch, user, from);
            match &answer.reply {
                // The watch keeps waiting, because the changed key is hidden from it. It is either a contender in a
                // lock's queue, which this watch leaves out, or a key that the caller may not see.
                CommandOutcome::Events { events, next } if events.is_empty() => {
                    self.watches.add(token, WatchQuery { from: *next, ..watch }, user);
                }
                _ => self.watched.push((token, answer)),
            }
        }
        std::mem::take(&mut self.watched)
    }

    /// Returns the number of watches that wait for an event.
    pub fn watches(&self) -> usize {
        self.watches.waiting.len()
    }

    /// Builds the answer for a ready watch. `from` is the first revision that may have an event for the
    /// watch. Starting there skips earlier, unrelated changes.
    fn query_events(&mut self, watch: &WatchQuery, user: ServedUser, from: Revision) -> StoreAnswer {
        // The query checks the user's rights again, because the roles may have changed while the watch waited.
        self.served = user;
        let answer = self.query(&StoreQuery::Watch(WatchQuery { from, ..watch.clone() }));
        self.served = ServedUser::default();
        answer
    }
}

/// With *paced* watches, the caller fetches one answer at a time. Thousands of watches may have events at
/// once. Pacing lets a member build their answers gradually, and skip clients that are not reading.
impl Store {
    /// Turns pacing on. Answers are then fetched with [`Store::answer_watch`] instead of [`Store::take_watched`].
    pub const fn pace_watches(&mut self) {
        self.watches.is_paced = true;
    }

    /// Takes the paced watches that may have received events since the last call.
    pub fn take_woken_watches(&mut self) -> Vec<WatchToken> {
        std::mem::take(&mut self.watches.woken)
    }

    /// Answers a woken watch. Returns `None` if the watch was removed, or if it has no events and keeps waiting.
    pub fn answer_watch(&mut self, token: WatchToken) -> Option<StoreAnswer> {
        let from = self.watches.ready_from(token)?;
        let (watch, user) = self.watches.remove(token)?;
        let answer = self.query_events(&watch, user, from);
        if matches!(&answer.reply, CommandOutcome::Events { events, .. } if events.is_empty()) {
            // Keep the watch's original `from`, because the client has not been told of any later revision.
            self.watches.add(token, watch, user);
            return None;
        }
        Some(answer)
    }

    /// Returns the watches that lag behind the store: those that start at or before the current revision.
    /// This includes idle watches, which lag only because none of their keys has changed.
    pub fn lagging_watches(&self) -> Vec<WatchToken> {
        self.watches.begun_by(self.revision())
    }

    /// Removes a watch that has no events, and returns an empty answer for it. The answer names the next revision, so
    /// that the client continues from there after a reconnection. Returns `None` if the watch is ready or unknown.
    pub fn advance_watch(&mut self, token: WatchToken) -> Option<StoreAnswer> {
        // A ready watch has pending events. An empty answer would make its client skip them.
        if self.watches.ready.contains_key(&token) {
            return None;
        }
        let (watch, _) = self.watches.remove(token)?;
        let revision = self.revision();
        let next = watch.from.max(self.revision() + 1);
        Some(StoreAnswer { revision, reply: CommandOutcome::Events { events: Vec::new(), next } })
    }
}
