//! Log entries, grouped into runs of consecutive entries.
//!
//! A [`Run`] is a range of the log that one leader appended in one term. Its commands are stored in one
//! immutable buffer, which is shared by the log, messages, disk records and events. So the commands are
//! copied only once, when they are proposed or received.

use std::fmt;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use coterie_macros::{Dataclass, Describe, Wire};
use smallvec::SmallVec;

use super::Membership;

/// The number of a leader's term, counted from 1 (thesis §3.3). The term is 0 before the first election.
pub type Term = u64;
/// The index of a log entry, counted from 1. Index 0 is the position before the first entry.
pub type Index = u64;

/// The term and index of a log entry. Positions compare by term, then by index, so a log with a greater last
/// position is "more up-to-date" in the sense of the thesis (§3.6.1).
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Wire, Dataclass, Describe)]
#[python(module = "coterie.raft.log")]
pub struct Position {
    /// The term in which the entry was appended.
    pub term: Term,
    /// The entry's index in the log.
    pub index: Index,
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.term, self.index)
    }
}

/// Commands that are stored contiguously in a shared buffer, each preceded by its length (u32,
/// little-endian).
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct CommandBatch {
    bytes: Bytes,
    count: u32,
}

/// Collects commands into a [`CommandBatch`]. The builder stores successive batches in one large buffer, so a
/// small batch needs no allocation of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CommandBatchBuilder {
    bytes: BytesMut,
    count: u32,
}

/// The size of the buffers that a builder allocates, in bytes.
const BUFFER: usize = 1 << 16;

/// The size of each command's length prefix, in bytes.
const PREFIX: usize = 4;

impl CommandBatch {
    /// Creates a batch of these commands.
    pub fn new<C: AsRef<[u8]>>(commands: impl IntoIterator<Item = C>) -> Self {
        let mut builder = CommandBatchBuilder::default();
        for command in commands {
            builder.push(command.as_ref());
        }
        builder.seal()
    }

    /// Reads a batch from its wire form. Returns `None` unless `bytes` hold exactly `count` commands.
    pub fn from_bytes(bytes: Bytes, count: u32) -> Option<Self> {
        let mut rest = &bytes[..];
        // All lengths are checked once here, so that `iter` can split the bytes without a check of its own. Each
        // iteration consumes a length prefix, so the loop ends early if `count` is far too large.
        for _ in 0..count {
            let (prefix, after) = rest.split_first_chunk::<PREFIX>()?;
            rest = after.get(u32::from_le_bytes(*prefix) as usize..)?;
        }
        rest.is_empty().then_some(Self { bytes, count })
    }

    /// The wire form.
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The number of commands.
    pub const fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether the batch has no commands.
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The commands in order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let (prefix, after) = rest.split_first_chunk::<PREFIX>()?;
            let (command, after) = after.split_at(u32::from_le_bytes(*prefix) as usize);
            rest = after;
            Some(command)
        })
    }

    /// The commands in order, as slices that share the batch's buffer.
    pub fn shared(&self) -> impl Iterator<Item = Bytes> + '_ {
        let mut at = 0;
        self.iter().map(move |command| {
            let start = at + PREFIX;
            at = start + command.len();
            self.bytes.slice(start..at)
        })
    }

    /// Returns the offset at which the command with index `position` begins, including its length prefix.
    fn offset(&self, position: usize) -> usize {
        if position >= self.len() {
            return self.bytes.len();
        }
        self.iter().take(position).map(|command| PREFIX + command.len()).sum()
    }

    /// Returns the commands `from..to` as a batch that shares the buffer.
    #[must_use]
    pub fn slice(&self, from: usize, to: usize) -> Self {
        let from = from.min(self.len());
        let to = to.min(self.len());
        // Fast path for the whole batch: avoid `offset`, which has to walk over the commands.
        if from == 0 && to == self.len() {
            return self.clone();
        }
        Self { bytes: self.bytes.slice(self.offset(from)..self.offset(to)), count: (to - from) as u32 }
    }

    /// Returns how many leading commands fit into `bytes` bytes when encoded.
    pub fn fit(&self, bytes: usize) -> usize {
        if self.bytes.len() <= bytes {
            return self.len();
        }
        let mut size = 0;
        let fits = move |command: &&[u8]| {
            size += PREFIX + command.len();
            size <= bytes
        };
        self.iter().take_while(fits).count()
    }
}

impl fmt::Debug for CommandBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let commands = self.iter().map(|command| command.escape_ascii().to_string());
        f.debug_list().entries(commands).finish()
    }
}

impl CommandBatchBuilder {
    /// Creates an empty builder with room for `bytes` bytes of encoded commands.
    pub fn with_capacity(bytes: usize) -> Self {
        Self { bytes: BytesMut::with_capacity(bytes), count: 0 }
    }

    /// Appends a copy of a command.
    #[inline]
    pub fn push(&mut self, command: &[u8]) {
        let size = PREFIX + command.len();
        if self.bytes.capacity() - self.bytes.len() < size {
            self.bytes.reserve(size.max(BUFFER));
        }
        self.bytes.put_u32_le(command.len() as u32);
        self.bytes.put_slice(command);
        self.count += 1;
    }

    /// Appends copies of all commands of a batch.
    pub fn extend(&mut self, batch: &CommandBatch) {
        self.bytes.extend_from_slice(&batch.bytes);
        self.count += batch.count;
    }

    /// The size of the collected commands in wire form, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// The number of collected commands.
    pub const fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether no commands are collected.
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the collected commands as a batch and empties the builder.
    pub fn seal(&mut self) -> CommandBatch {
        // `split` keeps the buffer's spare capacity for the next batch.
        CommandBatch { bytes: self.bytes.split().freeze(), count: std::mem::take(&mut self.count) }
    }
}

/// The content of a run's entries.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub enum RunPayload {
    /// One entry without a command: the first entry of a new leader (thesis §6.4).
    #[tag(1)]
    Blank,
    /// One entry that sets the membership, which takes effect as soon as the entry is in the log (thesis
    /// §4.1).
    #[tag(2)]
    Membership(Arc<Membership>),
    /// One entry for each command.
    #[tag(3)]
    Commands(CommandBatch),
}

/// Consecutive log entries of one term.
#[derive(Clone, PartialEq, Eq, Hash, Wire, Dataclass, Describe)]
#[python(module = "coterie.raft.log")]
pub struct Run {
    /// The term of the entries.
    pub term: Term,
    /// The index of the first entry.
    pub first: Index,
    /// The content of the entries; a run has at least one entry.
    pub payload: RunPayload,
}

impl Run {
    /// The number of entries.
    pub const fn len(&self) -> u64 {
        match &self.payload {
            RunPayload::Blank | RunPayload::Membership(_) => 1,
            RunPayload::Commands(batch) => batch.len() as u64,
        }
    }

    /// Whether the run has no entries, which is never true in a log.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The index of the last entry.
    pub const fn last(&self) -> Index {
        self.first + self.len() - 1
    }

    /// The approximate size in memory and on the wire, in bytes.
    pub fn bytes(&self) -> usize {
        match &self.payload {
            RunPayload::Blank => 1,
            RunPayload::Membership(membership) => 16 * membership.len().max(1),
            // Count no per-run overhead, so that splitting a run does not change the log's total size.
            RunPayload::Commands(batch) => batch.bytes().len(),
        }
    }

    /// Returns how many entries, counted from the start of the run, fit into `bytes` bytes.
    pub(super) fn fit(&self, bytes: usize) -> u64 {
        match &self.payload {
            RunPayload::Commands(batch) => batch.fit(bytes) as u64,
            _ => u64::from(self.bytes() <= bytes),
        }
    }

    /// Returns the entries of this run from index `from` through index `to`. The run must hold at least one
    /// of them.
    #[must_use]
    pub fn slice(&self, from: Index, to: Index) -> Self {
        let from = from.max(self.first);
        let to = to.min(self.last());
        let offset = |index: Index| (index - self.first) as usize;
        let payload = match &self.payload {
            RunPayload::Commands(batch) => RunPayload::Commands(batch.slice(offset(from), offset(to) + 1)),
            other => other.clone(),
        };
        Self { term: self.term, first: from, payload }
    }
}

/// A sequence of runs, in index order and without gaps. Usually there is just one. The runs are
/// reference-counted, so a message, record or event that carries them stays small.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Entries(SmallVec<Arc<Run>, 1>);

impl Entries {
    /// No entries.
    pub const fn new() -> Self {
        Self(SmallVec::new())
    }

    /// Creates an `Entries` value that holds a single run.
    pub fn one(run: impl Into<Arc<Run>>) -> Self {
        Self(SmallVec::from([run.into()]))
    }

    /// Appends a run, which must start right after the last entry.
    pub fn push(&mut self, run: impl Into<Arc<Run>>) {
        let run = run.into();
        debug_assert!(self.0.last().is_none_or(|last| last.last() + 1 == run.first));
        self.0.push(run);
    }

    /// The runs.
    pub fn runs(&self) -> &[Arc<Run>] {
        &self.0
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of entries.
    pub fn len(&self) -> u64 {
        self.0.iter().map(|run| run.len()).sum()
    }

    /// The index of the first entry.
    pub fn first(&self) -> Option<Index> {
        self.0.first().map(|run| run.first)
    }

    /// The index and term of the last entry.
    pub fn last(&self) -> Option<Position> {
        self.0.last().map(|run| Position { term: run.term, index: run.last() })
    }

    /// The approximate size, in bytes.
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|run| run.bytes()).sum()
    }

    /// Whether the runs are valid in a log: no run is empty, each starts right after the run before, and
    /// terms never decrease.
    pub fn well_formed(&self) -> bool {
        let is_valid =
            |run: &Run| !run.is_empty() && run.first > 0 && run.first.checked_add(run.len()).is_some();
        let follows = |one: &Run, next: &Run| one.last() + 1 == next.first && one.term <= next.term;
        // `is_valid` is checked first, because `Run::last` overflows for invalid runs.
        self.0.iter().all(|run| is_valid(run)) && self.0.windows(2).all(|pair| follows(&pair[0], &pair[1]))
    }
}

impl<R: Into<Arc<Run>>> FromIterator<R> for Entries {
    fn from_iter<I: IntoIterator<Item = R>>(runs: I) -> Self {
        Self(runs.into_iter().map(Into::into).collect())
    }
}

impl IntoIterator for Entries {
    type Item = Arc<Run>;
    type IntoIter = smallvec::IntoIter<Arc<Run>, 1>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.0).finish()
    }
}
