//! Writes many keys at once by batching them into a few commands.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::time::Instant;
use coterie_core::store::{Put, Revision, StoreCommand, StoreRefusal};

use super::calls::{CallHandler, CallResult, ClientInner};
use super::{Client, ClientFailure, OnDone, now};
use crate::system::locked;

/// The maximum size of a batch. It is small because a member serves no other request while it applies a batch.
const BATCH_BYTES_MAX: usize = 64 << 10;
/// The overhead in bytes that each item adds to the size of a batch, on top of its key and value.
const ITEM_WEIGHT: usize = 64;
/// How long a client waits before it asks again whether the members support batches.
const ASK_AGAIN: Duration = Duration::from_secs(60);

/// Whether the members support [`StoreCommand::PutMany`].
#[derive(Clone, Copy, Default)]
pub(super) struct BatchSupport {
    /// The maximum batch size in bytes, or 0 if each item needs its own command.
    bytes_max: usize,
    /// The time of the next test for batch support. Members that have refused a batch may be upgraded later.
    test_at: Instant,
}

impl Client {
    /// Sets the keys, creating one revision per key. Passes the latest revision to `done`, or 0 if `items` is empty.
    /// If some items fail, the rest are still set, and `done` gets the error of the first failed item in `items`.
    pub fn put_many(&self, items: Vec<(Bytes, Bytes)>, timeout: Duration, done: impl OnDone<Revision>) {
        let (inner, deadline, done) = (Arc::clone(&self.inner), now() + timeout, Box::new(done));
        let BatchSupport { bytes_max, test_at } = *locked(&inner.batches);
        if items.len() < 2 || now() < test_at {
            return inner.put_all(items, bytes_max, deadline, done);
        }
        // Test for support with an empty batch. If the members refused a real batch, the client would have to
        // resend its items one by one, which could reorder writes to the same key.
        self.command(&StoreCommand::PutMany(Vec::new()), timeout, move |answer| {
            let (bytes_max, test_at) = match answer {
                Ok(_) => (BATCH_BYTES_MAX, Instant::NEVER),
                Err(ClientFailure::Refused(StoreRefusal::Malformed)) => (0, now() + ASK_AGAIN),
                Err(failure) => return done(Err(failure)),
            };
            *locked(&inner.batches) = BatchSupport { bytes_max, test_at };
            inner.put_all(items, bytes_max, deadline, done);
        });
    }
}

impl ClientInner {
    /// Sends all items concurrently, in batches of at most `bytes_max` bytes.
    fn put_all(
        self: &Arc<Self>,
        items: Vec<(Bytes, Bytes)>,
        bytes_max: usize,
        deadline: Instant,
        done: CallHandler<Revision>,
    ) {
        // Finish at once. An empty list sends no command, so there would be no answer to trigger `done`.
        if items.is_empty() {
            return done(Ok(0));
        }
        let outcome = Outcome { left: items.len(), revision: 0, failures: BTreeMap::new(), done: Some(done) };
        let (outcome, mut items) = (Arc::new(Mutex::new(outcome)), items.into_iter().peekable());
        for position in 0.. {
            let Some(first) = items.next() else { return };
            let mut bytes = weight(&first);
            let mut fits = |item: &_| {
                bytes += weight(item);
                bytes <= bytes_max
            };
            let rest = std::iter::from_fn(|| items.next_if(&mut fits));
            let batch: Vec<_> = std::iter::once(first).chain(rest).collect();
            let (outcome, count) = (Arc::clone(&outcome), batch.len());
            // A single item is sent as a plain put, which all members support and which has the usual size limit.
            let command = match <[_; 1]>::try_from(batch) {
                Ok([(key, value)]) => StoreCommand::Put(Put::new(key, value)),
                Err(batch) => StoreCommand::PutMany(batch),
            };
            self.command(&command, deadline, move |answer| locked(&outcome).add(position, count, answer));
        }
    }
}

const fn weight((key, value): &(Bytes, Bytes)) -> usize {
    key.len() + value.len() + ITEM_WEIGHT
}

/// The combined result of many commands.
struct Outcome {
    /// The number of items whose command has not been answered.
    left: usize,
    revision: Revision,
    /// The failures so far, keyed by the index of the failed command.
    failures: BTreeMap<usize, ClientFailure>,
    done: Option<CallHandler<Revision>>,
}

impl Outcome {
    /// Records the answer to a command that carried `count` items. Calls `done` after the last answer.
    fn add(&mut self, position: usize, count: usize, answer: CallResult) {
        match answer {
            Ok(answer) => self.revision = self.revision.max(answer.revision),
            Err(failure) => _ = self.failures.insert(position, failure),
        }
        self.left -= count;
        if let Some(done) = self.done.take_if(|_| self.left == 0) {
            done(self.failures.pop_first().map_or(Ok(self.revision), |(_, failure)| Err(failure)));
        }
    }
}
