//! Tells in advance which work touches so many keys that a member must not do it on the thread that sends heartbeats.

use bytes::Bytes;

use super::{AGREED_TIME_FROM, KeyRange, LeaseId, Revision, Store, StoreCommand, StoreOperation, WatchToken};
use crate::base::wire::Decode;
use crate::raft::{Entries, RunPayload};
use crate::replica::LogCommand;

/// Work on this many keys takes about ten milliseconds.
pub(super) const KEYS_MANY: usize = 20_000;

impl Store {
    /// Whether applying these entries may touch very many keys that exist now.
    #[inline]
    pub fn is_slow_to_apply(&self, entries: &Entries) -> bool {
        if self.history.len().max(self.history.changes_through(Revision::MAX)) < KEYS_MANY {
            return false;
        }
        let mut keys = 0;
        entries.runs().iter().any(|run| {
            let RunPayload::Commands(commands) = &run.payload else { return false };
            commands.iter().filter_map(LogCommand::decode).any(|entry| {
                keys += self.keys_of_entry(entry);
                keys >= KEYS_MANY
            })
        })
    }

    /// Whether the answer to a woken watch may hold a revision with very many events.
    pub fn is_slow_to_answer(&self, token: WatchToken) -> bool {
        self.watches.ready_from(token).is_some_and(|from| from <= self.history.large_revision)
    }

    fn keys_of_entry(&self, entry: LogCommand) -> usize {
        match entry {
            LogCommand::Plain(command) | LogCommand::Stamped(_, command) => {
                let command = self.header_of(command).map_or(command, |(_, rest)| rest);
                // Most commands are puts, which are not worth decoding twice.
                let decoded = StoreCommand::may_touch_many_keys(command)
                    .then(|| StoreCommand::from_bytes(Bytes::copy_from_slice(command), super::VERSION));
                decoded.and_then(Result::ok).map_or(0, |command| self.keys_of_command(&command))
            }
            LogCommand::Expire { lease, .. } => self.keys_of_lease(lease),
            LogCommand::Compact(revision) => self.history.changes_through(revision),
            LogCommand::Clock(now) => {
                let time = self.deadlines.clock.at(now);
                let leases = self.deadlines.leases.range(..(time + 1, 0)).take(KEYS_MANY).count();
                let is_sliced = self.semantics() >= AGREED_TIME_FROM;
                leases
                    + if is_sliced { 0 } else { self.deadlines.due_between(0, time).take(KEYS_MANY).count() }
            }
            _ => 0,
        }
    }

    fn keys_of_command(&self, command: &StoreCommand) -> usize {
        let of_step = |step: &StoreOperation| match step {
            StoreOperation::Delete { keys, .. } => self.keys_of_range(keys),
            StoreOperation::Range(range) if range.limit == 0 => self.keys_of_range(&range.keys),
            StoreOperation::Range(_) | StoreOperation::Put(_) => 0,
        };
        match command {
            StoreCommand::Delete { keys, .. } => self.keys_of_range(keys),
            StoreCommand::Transaction { compares, success, failure } => {
                let compared = compares.iter().map(|compare| self.keys_of_range(&compare.keys));
                compared.chain(success.iter().chain(failure).map(of_step)).sum()
            }
            StoreCommand::Revoke { lease } => self.keys_of_lease(*lease),
            StoreCommand::Compact { revision } => self.history.changes_through(*revision),
            _ => 0,
        }
    }

    fn keys_of_range(&self, keys: &KeyRange) -> usize {
        if matches!(keys, KeyRange::One(_)) { 0 } else { self.history.present(keys).take(KEYS_MANY).count() }
    }

    fn keys_of_lease(&self, lease: LeaseId) -> usize {
        self.leases.get(&lease).map_or(0, |lease| lease.keys.len())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::base::wire::Encode;
    use crate::raft::{CommandBatch, Run};
    use crate::replica::StateMachine as _;
    use crate::store::{Put, PutLease, SEMANTICS, WatchQuery};

    fn is_slow(store: &Store, entry: LogCommand) -> bool {
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        let payload = RunPayload::Commands(CommandBatch::new([bytes]));
        store.is_slow_to_apply(&Entries::one(Run { term: 1, first: 1, payload }))
    }

    #[test]
    fn only_work_on_very_many_keys_is_slow() {
        let mut store = Store::default();
        store.upgrade(SEMANTICS);
        store.pace_watches();
        store.operate(1, StoreCommand::Grant { lease: 7, ttl: Duration::from_secs(9), home: 0 });
        for number in 0..KEYS_MANY as u64 {
            let put = Put::new(format!("many/{number}").into(), Bytes::new());
            store.operate(2 + number, StoreCommand::Put(Put { lease: PutLease::With(7), ..put }));
        }
        let delete = |prefix: &'static str| StoreCommand::Delete {
            keys: KeyRange::prefix(prefix.into()),
            previous: false,
        };
        let success = vec![StoreOperation::Delete { keys: KeyRange::all(), previous: false }];
        for (command, expected) in [
            (delete("many/"), true),
            (delete("many/1"), false),
            (StoreCommand::Transaction { compares: Vec::new(), success, failure: Vec::new() }, true),
            (StoreCommand::Revoke { lease: 7 }, true),
            (StoreCommand::Compact { revision: store.revision() }, true),
            (StoreCommand::Compact { revision: 100 }, false),
        ] {
            assert_eq!(is_slow(&store, LogCommand::Plain(&command.to_bytes())), expected, "{command:?}");
        }
        assert!(is_slow(&store, LogCommand::Expire { lease: 7, attachment: 1 }));
        assert!(is_slow(&store, LogCommand::Compact(store.revision())));

        let watch = WatchQuery { keys: KeyRange::all(), from: 2, previous: false, wait: true, places: false };
        store.watch(1, watch);
        assert!(!store.is_slow_to_answer(1));
        store.operate(1 << 20, delete("many/"));
        assert!(store.is_slow_to_answer(1));
    }
}
