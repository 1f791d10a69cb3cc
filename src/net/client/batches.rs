//! Batches of puts: those of one `put_many`, and those of concurrent calls.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::time::Instant;
use coterie_core::store::{
    CommandOutcome, OperationOutcome, Put, PutFailure, PutLease, Revision, StoreAnswer, StoreCommand,
    StoreRefusal,
};

use super::calls::{CallHandler, CallResult, ClientInner, CommandQueue, PendingCommand};
use super::{Client, ClientFailure, OnDone, now};
use crate::system::locked;

/// The maximum size of a batch. It is small because a member serves no other request while it applies a batch.
const BATCH_BYTES_MAX: usize = 64 << 10;
/// The overhead in bytes that each item adds to the size of a batch, on top of its key and value.
const ITEM_WEIGHT: usize = 64;
/// How far apart the deadlines of the calls in a batch may be.
const DEADLINE_SPREAD: Duration = Duration::from_millis(5);
/// How long a client waits before it asks again whether the members support batches.
const ASK_AGAIN: Duration = Duration::from_secs(60);

/// Whether the members support [`StoreCommand::PutMany`].
#[derive(Clone, Copy, Default)]
pub(super) struct BatchSupport {
    /// The maximum batch size in bytes, or 0 if each item needs its own command.
    pub(super) bytes_max: usize,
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
        self.inner.test_batches(deadline, move |tested| match tested {
            Ok(bytes_max) => inner.put_all(items, bytes_max, deadline, done),
            Err(failure) => done(Err(failure)),
        });
    }
}

impl ClientInner {
    /// Asks whether the members support batches, and passes the maximum batch size to `done`.
    fn test_batches(self: &Arc<Self>, deadline: Instant, done: impl OnDone<usize>) {
        // Test with an empty batch. If the members refused a real batch, the client would have to resend its items one
        // by one, which could reorder writes to the same key.
        let inner = Arc::clone(self);
        self.command(&StoreCommand::PutMany(Vec::new()), deadline, move |answer| {
            let (bytes_max, test_at) = match answer {
                Ok(StoreAnswer { reply: CommandOutcome::Batch(_), .. }) => (BATCH_BYTES_MAX, Instant::NEVER),
                Ok(_) | Err(ClientFailure::Refused(StoreRefusal::Malformed)) => (0, now() + ASK_AGAIN),
                Err(failure) => return done(Err(failure)),
            };
            *locked(&inner.batches) = BatchSupport { bytes_max, test_at };
            done(Ok(bytes_max));
        });
    }

    /// Starts that test if it is due. Until it has succeeded, each put is a command of its own.
    pub(super) fn test_batches_if_due(self: &Arc<Self>) {
        let (mut support, later) = (locked(&self.batches), now() + ASK_AGAIN);
        if support.test_at <= now() {
            support.test_at = later;
            drop(support);
            self.test_batches(later, drop);
        }
    }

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

/// Returns the key and value of a put that a batch can hold.
pub(super) fn item_of(command: &StoreCommand) -> Option<(Bytes, Bytes)> {
    match command {
        StoreCommand::Put(Put { key, value: Some(value), lease: PutLease::None, previous: false }) => {
            Some((key.clone(), value.clone())).filter(|item| weight(item) <= BATCH_BYTES_MAX)
        }
        _ => None,
    }
}

/// Removes the first command of a queue. Consecutive puts with about the same deadline become one batch.
pub(super) fn next_command(queue: &mut CommandQueue, bytes_max: usize) -> Option<PendingCommand> {
    let (first, mut bytes) = (queue.front()?.deadline, 0);
    let fits = |pending: &&PendingCommand| {
        let Some(item) = &pending.put else { return false };
        bytes += weight(item);
        bytes <= bytes_max && (first..=first + DEADLINE_SPREAD).contains(&pending.deadline)
    };
    let count = queue.iter().take_while(fits).count();
    if count < 2 {
        return queue.pop_front();
    }
    let deadline = queue.range(..count).map(|pending| pending.deadline).max()?;
    let (items, callers): (_, Vec<_>) =
        queue.drain(..count).filter_map(|pending| Some((pending.put?, pending.done))).unzip();
    let done = move |answer| split(answer, count).zip(callers).for_each(|(answer, done)| done(answer));
    Some(PendingCommand::new(&StoreCommand::PutMany(items), deadline, Box::new(done)))
}

/// Returns the result of each of the `count` puts of a command.
fn split(mut answer: CallResult, count: usize) -> impl Iterator<Item = CallResult> {
    let mut failures = match &mut answer {
        Ok(StoreAnswer { reply: CommandOutcome::Batch(failures), .. }) => std::mem::take(failures),
        _ => Vec::new(),
    };
    let mut later_successes = count.saturating_sub(failures.len()) as u64;
    failures.reverse();
    (0..count as u64).map(move |position| match failures.pop_if(|(failed, _)| *failed == position) {
        Some((_, PutFailure::Refused(refusal))) => Err(ClientFailure::Refused(refusal)),
        Some((_, PutFailure::Unauthorized(why))) => Err(ClientFailure::Auth(why)),
        Some((_, PutFailure::Denied { .. })) => Err(ClientFailure::Internal("a denial has no message")),
        None => {
            later_successes = later_successes.saturating_sub(1);
            let last = answer.as_ref().map_err(ClientFailure::clone)?.revision;
            let reply = CommandOutcome::Done(OperationOutcome::Put { previous: None });
            Ok(StoreAnswer { revision: last.saturating_sub(later_successes), reply })
        }
    })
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
        match split(answer, count).try_fold(0, |_, answer| Ok(answer?.revision)) {
            Ok(revision) => self.revision = self.revision.max(revision),
            Err(failure) => _ = self.failures.insert(position, failure),
        }
        self.left -= count;
        if let Some(done) = self.done.take_if(|_| self.left == 0) {
            done(self.failures.pop_first().map_or(Ok(self.revision), |(_, failure)| Err(failure)));
        }
    }
}
