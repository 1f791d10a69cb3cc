//! Batches of puts: those of one `put_many`, and those of concurrent calls.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::store::{
    CommandOutcome, OperationOutcome, Put, PutFailure, PutLease, Revision, StoreAnswer, StoreCommand,
};
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use super::calls::{CallHandler, CallResult, ClientInner, CommandQueue, PendingCommand};
use super::{Client, ClientFailure, OnDone};
use crate::system::locked;

/// The maximum size of a batch. It is small because a member serves no other request while it applies a batch.
const BATCH_BYTES_MAX: usize = 64 << 10;
/// A wave takes no more batches once it has this many keys. A member applies all the batches that it has received before
/// it sends its next heartbeat.
const WAVE_KEYS: usize = 8192;
/// The overhead in bytes that each item adds to the size of a batch, on top of its key and value.
const ITEM_WEIGHT: usize = 64;
/// How far apart the deadlines of the calls in a batch may be.
const DEADLINE_SPREAD: Duration = Duration::from_millis(5);

/// The keys and values of one command.
type PutBatch = Vec<(Bytes, Bytes)>;

impl Client {
    /// Sets the keys, creating one revision per item. A key that appears twice ends with its last value. Passes the
    /// latest revision to `done`, or 0 if `items` is empty.
    /// If some items fail, the rest are still set, and `done` gets the error of the first failed item in `items`.
    /// Each wave of batches has the whole `timeout`.
    pub fn put_many(&self, items: Vec<(Bytes, Bytes)>, timeout: Duration, done: impl OnDone<Revision>) {
        let waves = waves_of(batches_of(items));
        self.inner.put_next_wave(Outcome {
            waves,
            timeout,
            done: Some(Box::new(done)),
            ..Outcome::default()
        });
    }
}

impl ClientInner {
    /// Sends the batches of the next wave concurrently. If none is left, reports the outcome.
    fn put_next_wave(self: &Arc<Self>, mut outcome: Outcome) {
        let Some(wave) = outcome.waves.pop_front() else { return outcome.report() };
        let sent = outcome.sent;
        let deadline = self.now() + outcome.timeout;
        outcome.sent += wave.len();
        outcome.left = wave.len();
        let outcome = Arc::new(Mutex::new(outcome));
        for (position, batch) in (sent..).zip(wave) {
            let count = batch.len();
            // A single item is sent as a plain put, which has the usual size limit.
            let command = match <[_; 1]>::try_from(batch) {
                Ok([(key, value)]) => StoreCommand::Put(Put::new(key, value)),
                Err(batch) => StoreCommand::PutMany(batch),
            };
            let this = Arc::clone(self);
            let outcome = Arc::clone(&outcome);
            self.command(&command, deadline, move |answer| {
                let ended = locked(&outcome).add(position, count, answer);
                if let Some(outcome) = ended {
                    this.put_next_wave(outcome);
                }
            });
        }
    }
}

/// Splits items into batches of at most [`BATCH_BYTES_MAX`], or of one item.
fn batches_of(items: Vec<(Bytes, Bytes)>) -> impl Iterator<Item = PutBatch> {
    let mut items = items.into_iter().peekable();
    std::iter::from_fn(move || {
        let first = items.next()?;
        let mut bytes = weight(&first);
        let mut fits = |item: &_| {
            bytes += weight(item);
            bytes <= BATCH_BYTES_MAX
        };
        let rest = std::iter::from_fn(|| items.next_if(&mut fits));
        Some(std::iter::once(first).chain(rest).collect())
    })
}

/// Groups consecutive batches into waves, so that no two batches of a wave set the same key. Batches that are sent
/// together may take effect in any order, because some are sent again when the leader changes.
fn waves_of(batches: impl Iterator<Item = PutBatch>) -> VecDeque<Vec<PutBatch>> {
    let mut waves = VecDeque::<Vec<PutBatch>>::new();
    // The hashes of the keys in the last wave. A collision only begins a wave too early.
    let mut taken = HashTable::<u64>::new();
    for batch in batches {
        let hashes: Vec<u64> = batch.iter().map(|(key, _)| xxh3_64(key)).collect();
        let repeats_key = hashes.iter().any(|hash| taken.find(*hash, |other| other == hash).is_some());
        if let Some(wave) = waves.back_mut().filter(|_| !repeats_key && taken.len() < WAVE_KEYS) {
            wave.push(batch);
        } else {
            waves.push_back(vec![batch]);
            taken = HashTable::new();
        }
        for hash in hashes {
            taken.entry(hash, |other| *other == hash, |other| *other).or_insert(hash);
        }
    }
    waves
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
pub(super) fn next_command(queue: &mut CommandQueue) -> Option<PendingCommand> {
    let first = queue.front()?.deadline;
    let mut bytes = 0;
    let fits = |pending: &&PendingCommand| {
        let Some(item) = &pending.put else { return false };
        bytes += weight(item);
        bytes <= BATCH_BYTES_MAX && (first..=first + DEADLINE_SPREAD).contains(&pending.deadline)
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
#[derive(Default)]
struct Outcome {
    /// The waves that have not been sent.
    waves: VecDeque<Vec<PutBatch>>,
    timeout: Duration,
    /// The number of commands that have been sent, and of those that have not been answered.
    sent: usize,
    left: usize,
    revision: Revision,
    /// The failures so far, keyed by the index of the failed command.
    failures: BTreeMap<usize, ClientFailure>,
    done: Option<CallHandler<Revision>>,
}

impl Outcome {
    /// Records the answer to a command that carried `count` items. After the last answer of a wave, returns itself.
    fn add(&mut self, position: usize, count: usize, answer: CallResult) -> Option<Self> {
        // Without an answer of the store, the batch may still take effect, and the next wave would have none either.
        if answer
            .as_ref()
            .is_err_and(|failure| !matches!(failure, ClientFailure::Refused(_) | ClientFailure::Auth(_)))
        {
            self.waves.clear();
        }
        match split(answer, count).try_fold(0, |_, answer| Ok(answer?.revision)) {
            Ok(revision) => self.revision = self.revision.max(revision),
            Err(failure) => _ = self.failures.insert(position, failure),
        }
        self.left -= 1;
        (self.left == 0).then(|| std::mem::take(self))
    }

    fn report(mut self) {
        if let Some(done) = self.done {
            done(self.failures.pop_first().map_or(Ok(self.revision), |(_, failure)| Err(failure)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_keys_are_sent_in_waves_of_a_bounded_size() {
        let items = (0..100_000).map(|number: u32| (Bytes::from(number.to_string()), Bytes::new())).collect();
        let waves = waves_of(batches_of(items));
        let sizes: Vec<usize> = waves.iter().map(|wave| wave.iter().map(Vec::len).sum()).collect();
        assert_eq!(sizes.iter().sum::<usize>(), 100_000);
        assert!(sizes.iter().all(|size| *size < WAVE_KEYS + BATCH_BYTES_MAX / ITEM_WEIGHT), "{sizes:?}");
    }
}
