//! Watches that wait for events. They are not replicated: each member has its own.
//!
//! A watch has no buffer of events: history, which compaction bounds, serves as its buffer. A watch only
//! stores the first revision that has an event for it, so a watch without events costs nothing.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

use super::callers::ServedUser;
use super::{KeyRange, Revision, WatchQuery, WatchToken};

/// All watches that wait for an event.
#[derive(Clone, Debug, Default)]
pub(super) struct WaitingWatches {
    waiting: BTreeMap<WatchToken, (WatchQuery, ServedUser)>,
    /// Watches of a single key.
    single: BTreeMap<Bytes, BTreeSet<WatchToken>>,
    /// Watches of a prefix, and the number of watches by the length of the prefix. With the lengths, the
    /// prefixes of a changed key can be looked up directly.
    prefixes: BTreeMap<Bytes, BTreeSet<WatchToken>>,
    lengths: BTreeMap<usize, usize>,
    /// All other watches, by the first key of their range.
    ranges: BTreeSet<(Bytes, WatchToken)>,
    /// The watches that have events, with the revision of their first event.
    ready: BTreeMap<WatchToken, Revision>,
}

/// The index in which a watch is entered.
enum WatchPlace<'a> {
    Single(&'a Bytes),
    Prefix(&'a Bytes),
    Range(&'a Bytes),
}

impl WaitingWatches {
    /// Adds a watch, which waits for events from its revision on.
    pub(super) fn add(&mut self, token: WatchToken, watch: WatchQuery, user: ServedUser) {
        match place(&watch.keys) {
            WatchPlace::Single(key) => {
                self.single.entry(key.clone()).or_default().insert(token);
            }
            WatchPlace::Prefix(prefix) => {
                *self.lengths.entry(prefix.len()).or_default() += 1;
                self.prefixes.entry(prefix.clone()).or_default().insert(token);
            }
            WatchPlace::Range(start) => {
                self.ranges.insert((start.clone(), token));
            }
        }
        self.waiting.insert(token, (watch, user));
    }

    /// Removes a watch and returns its query and its caller.
    pub(super) fn remove(&mut self, token: WatchToken) -> Option<(WatchQuery, ServedUser)> {
        let (watch, user) = self.waiting.remove(&token)?;
        self.ready.remove(&token);
        match place(&watch.keys) {
            WatchPlace::Single(key) => forget(&mut self.single, key, token),
            WatchPlace::Prefix(prefix) => {
                forget(&mut self.prefixes, prefix, token);
                if let Some(count) = self.lengths.get_mut(&prefix.len()) {
                    *count -= 1;
                    if *count == 0 {
                        self.lengths.remove(&prefix.len());
                    }
                }
            }
            WatchPlace::Range(start) => {
                self.ranges.remove(&(start.clone(), token));
            }
        }
        Some((watch, user))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Marks the watches of a changed key as ready.
    pub(super) fn changed(&mut self, key: &[u8], revision: Revision) {
        let mut concerned: Vec<WatchToken> = Vec::new();
        if let Some(tokens) = self.single.get(key) {
            concerned.extend(tokens);
        }
        // One look-up for each length of prefix that is in use, however many watches there are.
        for &length in self.lengths.keys().take_while(|length| **length <= key.len()) {
            concerned.extend(self.prefixes.get(&key[..length]).into_iter().flatten());
        }
        // Ranges are sorted by their start only, so the loop below checks their ends.
        let before = self.ranges.iter().take_while(|(start, _)| start[..] <= *key);
        concerned.extend(before.map(|(_, token)| *token));
        for token in concerned {
            let Some((watch, _)) = self.waiting.get(&token) else { continue };
            // A watch may begin at a revision that this member has not reached yet. One that is ready keeps
            // its first revision, because its events are read from there.
            if watch.from <= revision && watch.keys.contains(key) {
                self.ready.entry(token).or_insert(revision);
            }
        }
    }

    /// Marks the watches that roles may limit as ready, so that they are checked again.
    pub(super) fn roles_changed(&mut self, revision: Revision) {
        for (token, (watch, user)) in &self.waiting {
            if user.is_limited && watch.from <= revision {
                self.ready.entry(*token).or_insert(revision);
            }
        }
    }

    /// Takes all watches that have events, with the revision of their first event.
    pub(super) fn take_ready(&mut self) -> Vec<(WatchToken, (WatchQuery, ServedUser), Revision)> {
        let ready = std::mem::take(&mut self.ready);
        let taken = |(token, revision)| self.remove(token).map(|watch| (token, watch, revision));
        ready.into_iter().filter_map(taken).collect()
    }

    /// Takes the watches that begin at `revision` or earlier and have had no event since.
    pub(super) fn take_quiet(&mut self, revision: Revision) -> Vec<WatchToken> {
        // A ready watch is left alone: an empty answer with a later revision would make its client skip
        // events.
        let old = self.waiting.iter().filter(|(_, (watch, _))| watch.from <= revision);
        let tokens: Vec<WatchToken> =
            old.map(|(token, _)| *token).filter(|token| !self.ready.contains_key(token)).collect();
        for token in &tokens {
            self.remove(*token);
        }
        tokens
    }

    /// Takes all watches, because a snapshot replaces the state that they watch.
    pub(super) fn take_all(&mut self) -> Vec<(WatchToken, (WatchQuery, ServedUser))> {
        let all = std::mem::take(self);
        all.waiting.into_iter().collect()
    }
}

fn forget(map: &mut BTreeMap<Bytes, BTreeSet<WatchToken>>, key: &Bytes, token: WatchToken) {
    if let Some(tokens) = map.get_mut(key) {
        tokens.remove(&token);
        if tokens.is_empty() {
            map.remove(key);
        }
    }
}

fn place(keys: &KeyRange) -> WatchPlace<'_> {
    match keys {
        KeyRange::One(key) => WatchPlace::Single(key),
        // All keys begin with the empty prefix.
        KeyRange::From(start) if start.is_empty() => WatchPlace::Prefix(start),
        KeyRange::Between(start, _) if KeyRange::prefix(start.clone()) == *keys => WatchPlace::Prefix(start),
        KeyRange::Between(start, _) | KeyRange::From(start) => WatchPlace::Range(start),
    }
}
