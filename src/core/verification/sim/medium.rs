//! How messages travel and how records are stored: by value, which is fast, or as bytes, as in a real cluster.

use std::collections::VecDeque;

use crate::base::protocol::Protocol;
use crate::base::random::Random;
use crate::verification::check::Violation;

/// The layer between a protocol machine and the simulated network and disk.
pub trait Medium<P: Protocol> {
    /// A message in flight.
    type Parcel: Clone;
    /// The write-ahead log of a process. It survives a crash of the process.
    type Journal: SimulatedJournal<P>;

    /// Creates an empty write-ahead log. The random number `word` determines its settings.
    fn journal(word: u64) -> Self::Journal;

    /// Packs a message for the network.
    fn pack(message: P::Message) -> Self::Parcel;

    /// Unpacks a message that arrived.
    fn open(parcel: Self::Parcel) -> Result<P::Message, Damage>;

    /// Returns the size of a message in flight, in bytes. Returns 0 if this medium does not encode messages.
    fn size(_parcel: &Self::Parcel) -> usize {
        0
    }

    /// Damages a message in flight, in a way that the random `word` determines. Returns `None` if the message
    /// is lost instead.
    fn damage(parcel: Self::Parcel, word: u64) -> Option<Self::Parcel>;
}

/// The write-ahead log of a process. A sync covers all records that were appended before it began; the
/// simulation decides when a sync begins and ends.
pub trait SimulatedJournal<P: Protocol> {
    /// Appends a record, which is not durable yet.
    fn append(&mut self, record: P::Record);

    /// Appends a record that replaces all records before it once it is durable.
    fn checkpoint(&mut self, record: P::Record);

    /// Begins a sync. No other sync is in progress.
    #[inline]
    fn begin_sync(&mut self) {}

    /// Ends the sync in progress, which covers the first `count` appends since the process started. Returns
    /// how many of these appends are durable. If `failing` is `Some`, the sync fails, and the random number
    /// that it holds determines the kind of failure.
    fn end_sync(&mut self, count: u64, failing: Option<u64>) -> Result<u64, DiskFailed>;

    /// Handles a crash of the process. Some or all of the records that are not yet durable may be lost.
    fn crash(&mut self, random: &mut Random);

    /// Flips one bit of the data on the disk. Returns false if there is no data to damage.
    fn rot(&mut self, _random: &mut Random) -> bool {
        false
    }

    /// Returns the records that the process recovers when it restarts, in order.
    fn recover(&mut self, random: &mut Random) -> Result<Vec<P::Record>, Damage>;
}

/// The write-ahead log's disk has failed. The driver drops the protocol machine and does not retry the sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the disk has failed")]
pub struct DiskFailed;

/// A message that differs from what was sent, or a write-ahead log that differs from what was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The damage was detected, as it should be. A damaged message is dropped; a process with a damaged log stays down.
    #[error("damaged: {0}")]
    Noticed(String),
    /// Damage was not noticed, or undamaged data was refused. The medium has a bug.
    #[error(transparent)]
    Missed(#[from] Violation),
}

/// Passes messages and records by value, without encoding. A damaged message is lost, as if it had failed its
/// checksum.
#[derive(Clone, Copy, Debug, Default)]
pub struct ValueMedium;

impl<P: Protocol> Medium<P> for ValueMedium {
    type Parcel = P::Message;
    type Journal = ValueJournal<P::Record>;

    fn journal(_word: u64) -> Self::Journal {
        ValueJournal::default()
    }

    #[inline]
    fn pack(message: P::Message) -> P::Message {
        message
    }

    #[inline]
    fn open(parcel: P::Message) -> Result<P::Message, Damage> {
        Ok(parcel)
    }

    fn damage(_parcel: P::Message, _word: u64) -> Option<P::Message> {
        None
    }
}

/// A write-ahead log that keeps records by value.
#[derive(Clone, Debug)]
pub struct ValueJournal<R> {
    pub(super) durable: Vec<R>,
    /// Records that are not durable yet; `true` marks a checkpoint.
    pub(super) queued: VecDeque<(R, bool)>,
    /// The number of appends that are durable, counting from the process's latest start.
    synced: u64,
}

impl<R> Default for ValueJournal<R> {
    fn default() -> Self {
        Self { durable: Vec::new(), queued: VecDeque::new(), synced: 0 }
    }
}

impl<R> ValueJournal<R> {
    /// Marks the first `count` appends as durable, counting from the process's latest start. Returns the durable count.
    #[inline]
    pub(super) fn confirm(&mut self, count: u64) -> u64 {
        let fresh = count.saturating_sub(self.synced);
        self.keep((fresh as usize).min(self.queued.len()));
        self.synced = self.synced.max(count);
        self.synced
    }

    /// Drops the records that are not durable, and restarts the count of appends.
    pub(super) fn reset(&mut self) {
        self.queued.clear();
        self.synced = 0;
    }

    /// Makes the next `count` queued records durable.
    pub(super) fn keep(&mut self, count: usize) {
        for (record, replaces) in self.queued.drain(..count) {
            if replaces {
                self.durable.clear();
            }
            self.durable.push(record);
        }
    }
}

impl<P: Protocol> SimulatedJournal<P> for ValueJournal<P::Record> {
    #[inline]
    fn append(&mut self, record: P::Record) {
        self.queued.push_back((record, false));
    }

    fn checkpoint(&mut self, record: P::Record) {
        self.queued.push_back((record, true));
    }

    #[inline]
    fn end_sync(&mut self, count: u64, failing: Option<u64>) -> Result<u64, DiskFailed> {
        if failing.is_some() { Err(DiskFailed) } else { Ok(self.confirm(count)) }
    }

    fn crash(&mut self, random: &mut Random) {
        // Only a prefix survives, as in a real log: a record never survives without the records before it.
        self.keep(random.below(self.queued.len() as u64 + 1) as usize);
        self.reset();
    }

    fn recover(&mut self, _random: &mut Random) -> Result<Vec<P::Record>, Damage> {
        Ok(self.durable.clone())
    }
}
