//! What a consumer does outside the commands: it announces itself with a lease, and watches for work.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::WorkerProfile;
use crate::base::wire::Encode as _;
use crate::store::Revision;
use crate::store::scheduler::keys::{self, CONSUMER_PREFIX, LIVING, PAUSES, PROFILES};
use crate::store::work::ItemRecord;

/// Returns the keys that a consumer sets with its lease, in that order, and without the queue's prefix.
pub fn consumer_keys(consumer: &str, label: Bytes, profile: Option<&WorkerProfile>) -> Vec<(Bytes, Bytes)> {
    let key = |prefix: &[u8]| Bytes::from([prefix, consumer.as_bytes()].concat());
    // The profile comes first, because a consumer without one counts as knowing every task.
    let profile = profile.map(|profile| (key(PROFILES), profile.to_bytes()));
    profile.into_iter().chain([(key(CONSUMER_PREFIX), label)]).collect()
}

/// Returns the prefix of the keys whose changes may let a job start, unless its task is paused.
pub const fn watched_prefix() -> &'static [u8] {
    LIVING
}

/// Returns the revisions of the last event that may have freed an item, and of the last end of an item; or 0.
///
/// Each event has a path, the new value unless the key is deleted, and a revision. The latest event comes first.
pub fn last_changes<P: AsRef<[u8]>, V: AsRef<[u8]>>(
    events: impl IntoIterator<Item = (P, Option<V>, Revision)>,
) -> (Revision, Revision) {
    let mut ended_at = 0;
    // The items that were taken later on.
    let mut taken = BTreeSet::new();
    for (path, value, revision) in events {
        let path = path.as_ref();
        let frees_item = match value {
            Some(value) if keys::is_item(path) => {
                match ItemRecord::parse_any_priority(value.as_ref()).map(|item| item.consumer.is_empty()) {
                    // It was added or given back.
                    Some(true) => !taken.contains(path),
                    Some(false) => {
                        taken.insert(path.to_vec());
                        false
                    }
                    None => false,
                }
            }
            Some(_) => false,
            None if keys::is_item(path) => {
                ended_at = ended_at.max(revision);
                false
            }
            None => path.starts_with(CONSUMER_PREFIX) || path.starts_with(PAUSES),
        };
        if frees_item {
            return (revision, ended_at);
        }
    }
    (0, ended_at)
}
