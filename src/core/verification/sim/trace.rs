//! The trace of a simulation. It consists of a digest of all events, a list of the most recent events and, if
//! enabled in the settings, a full recording.
//!
//! The digest covers the events, not how they are displayed. Tests compare digests with stored values, so
//! keep data out of the digest if it is used only for diagrams.

use std::fmt::{self, Debug, Write};
use std::hash::{Hash, Hasher};

use xxhash_rust::xxh3::xxh3_64;

use super::faults::FaultKind;
use super::subject::TraceSubject;
use crate::base::id::NodeId;
use crate::base::protocol::Protocol;
use crate::base::random::mix;
use crate::base::time::Instant;
use crate::base::wire::Encode as _;
use crate::base::wire::value::WireValue;

/// Computes digests of a protocol's values, so that two runs can be compared. Different values must have
/// different digests, and equal values must have the same digest on every platform.
pub trait Fingerprint: Protocol {
    /// The digest of a message.
    fn of_message(message: &Self::Message) -> u64 {
        of_hash(message)
    }

    /// The digest of a record.
    fn of_record(record: &Self::Record) -> u64 {
        of_hash(record)
    }

    /// The digest of a timer's name.
    fn of_timer(timer: Self::Timer) -> u64 {
        of_hash(&timer)
    }

    /// The digest of an event that is passed to the application.
    fn of_event(event: &Self::Event) -> u64 {
        of_hash(event)
    }

    /// The digest of a request.
    fn of_request(request: &Self::Request) -> u64 {
        of_hash(request)
    }

    /// The digest of an answer.
    fn of_answer(answer: &Result<Self::Answer, Self::Error>) -> u64 {
        of_hash(answer)
    }

    /// Returns the process's new role, if the event announces one. Roles are used only for diagrams and are not part of
    /// the digest.
    fn part(_event: &Self::Event) -> Option<ProcessRole> {
        None
    }

    /// Returns the value that a recorded row holds. Values are not part of the digest.
    fn value(_subject: TraceSubject<'_, Self>) -> Option<WireValue> {
        None
    }

    /// Returns when the election timer expires, if the machine postpones that timer without an effect.
    fn hidden_deadline(&self) -> Option<Instant> {
        None
    }

    /// Returns the earliest time at which `timer` may expire, if the machine relies on exact timers. Such a machine
    /// never gets the expiry of a timer that it has canceled or set again, even within a batch of inputs.
    fn exact_deadline(&self, _timer: Self::Timer) -> Option<Instant> {
        None
    }
}

/// The role of a process in its protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessRole {
    /// The name of the role, as the protocol calls it.
    pub role: &'static str,
    /// The term in which the process has this role.
    pub term: u64,
}

/// Returns a digest of a value's `Debug` output.
pub fn of_debug(value: &impl Debug) -> u64 {
    let mut digest = TraceDigest::default();
    // Writing to a digest cannot fail.
    let _ = write!(digest, "{value:?}");
    digest.word()
}

/// Returns a digest of a value, computed with its `Hash` implementation.
pub fn of_hash(value: &impl Hash) -> u64 {
    let mut digest = TraceDigest::default();
    value.hash(&mut digest);
    digest.word()
}

/// A running digest of 64-bit words. The result is the same on every platform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceDigest(u64);

impl Default for TraceDigest {
    fn default() -> Self {
        Self(0x243f_6a88_85a3_08d3)
    }
}

impl TraceDigest {
    /// Adds a word to the digest.
    #[inline]
    pub const fn fold(&mut self, word: u64) {
        // Multiplication mixes each bit only into higher bits. The shift then mixes the high bits into the low ones.
        let folded = (self.0 ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = folded ^ (folded >> 29);
    }

    /// The digest of all words so far.
    #[inline]
    pub const fn word(self) -> u64 {
        mix(self.0)
    }
}

// This hasher widens `usize` and `isize` and never uses the native byte order, so a derived `Hash` gives the
// same digest on every platform.
impl Hasher for TraceDigest {
    fn finish(&self) -> u64 {
        self.word()
    }

    fn write(&mut self, bytes: &[u8]) {
        self.fold(xxh3_64(bytes));
    }

    fn write_u8(&mut self, value: u8) {
        self.fold(u64::from(value));
    }

    fn write_u16(&mut self, value: u16) {
        self.fold(u64::from(value));
    }

    fn write_u32(&mut self, value: u32) {
        self.fold(u64::from(value));
    }

    fn write_u64(&mut self, value: u64) {
        self.fold(value);
    }

    fn write_u128(&mut self, value: u128) {
        self.fold(value as u64);
        self.fold((value >> 64) as u64);
    }

    fn write_usize(&mut self, value: usize) {
        self.fold(value as u64);
    }

    fn write_isize(&mut self, value: isize) {
        self.fold(value as i64 as u64);
    }
}

impl Write for TraceDigest {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        // Hash byte by byte, because the digest must not depend on how the formatter splits the text.
        for byte in text.bytes() {
            self.fold(u64::from(byte));
        }
        Ok(())
    }
}

/// The kind of an event in the trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TraceVerb {
    /// A process started.
    Start,
    /// A message arrived.
    Receive,
    /// A timer expired.
    Expire,
    /// A request arrived.
    Request,
    /// The process was told that the state of a connection changed.
    Link,
    /// A sync ended: records are durable.
    Synced,
    /// A message was sent.
    Send,
    /// A message was queued. It is sent once all earlier records are durable.
    Promise,
    /// A record was appended.
    Persist,
    /// A record was appended that replaces all records before it.
    Checkpoint,
    /// A timer was set.
    Set,
    /// A timer was canceled.
    Cancel,
    /// A request was answered.
    Answer,
    /// The application was notified of an event.
    Notify,
    /// A message was lost. The event belongs to the receiver if the message got that far, and otherwise to the sender.
    Lost,
    /// A process crashed.
    Crash,
    /// A fault began.
    Begin,
    /// A fault ended.
    End,
    /// A process changed its role.
    Become,
}

use TraceVerb::{Become, Begin, Crash, End, Expire, Link, Lost, Receive, Request, Start, Synced};

impl TraceVerb {
    /// Returns the name of this kind, in lower case.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Creates a trace event of this kind for the process whose index is `node`.
    #[inline]
    pub(super) const fn at(self, node: usize, peer: Option<NodeId>, fingerprint: u64) -> TraceEvent {
        TraceEvent {
            verb: self,
            node: Some(NodeId(node as u64 + 1)),
            peer,
            fingerprint,
            sent: None,
            message: None,
        }
    }

    /// Returns an event of this kind about a fault.
    pub(super) const fn of_fault(self, kind: &FaultKind) -> TraceEvent {
        let peer = kind.node();
        let fingerprint = kind.number() as u64;
        TraceEvent { verb: self, node: None, peer, fingerprint, sent: None, message: None }
    }

    /// Returns whether the event is an input to a process, as opposed to an effect that the process produces.
    pub const fn is_input(self) -> bool {
        matches!(self, Start | Receive | Expire | Request | Link | Synced | Crash)
    }
}

/// An event as the simulation reports it to the digest and the trace. The fields are those of [`Row`].
#[derive(Clone, Copy)]
pub(super) struct TraceEvent {
    pub(super) verb: TraceVerb,
    pub(super) node: Option<NodeId>,
    pub(super) peer: Option<NodeId>,
    pub(super) fingerprint: u64,
    pub(super) sent: Option<Instant>,
    pub(super) message: Option<u32>,
}

impl TraceEvent {
    /// Returns the row of this event, without text.
    #[inline]
    pub(super) const fn row(self, at: Instant, step: u64) -> Row {
        let Self { verb, node, peer, fingerprint, sent, message } = self;
        Row {
            at,
            step,
            node,
            verb,
            peer,
            fingerprint,
            sent,
            part: None,
            text: String::new(),
            message,
            value: None,
            deadline: None,
        }
    }

    /// Returns this event with the id of the message that it is about.
    #[inline]
    pub(super) const fn of_message(self, id: u32) -> Self {
        Self { message: Some(id), ..self }
    }
}

/// One event in the trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The simulated time.
    pub at: Instant,
    /// The number of inputs that the simulation had handled when the event happened.
    pub step: u64,
    /// The process where the event happened, or `None` if it concerns the whole simulation.
    pub node: Option<NodeId>,
    /// The kind of the event.
    pub verb: TraceVerb,
    /// The other process: the sender or the receiver of a message.
    pub peer: Option<NodeId>,
    /// The digest of the event's subject, such as a message or a record.
    pub fingerprint: u64,
    /// When the message was sent. Set only for a message that reached its receiver, whether or not it was then dropped.
    pub sent: Option<Instant>,
    /// The new role of the process, in a row of the kind [`TraceVerb::Become`].
    pub part: Option<ProcessRole>,
    /// The event as text. Rows for the beginning and the end of a fault always have a text. Other rows have
    /// one only if the simulation records all events.
    pub text: String,
    /// The id of the message. The rows that send, deliver, duplicate or lose one message have the same id.
    pub message: Option<u32>,
    /// The event's subject, as an encoded [`WireValue`]. As with the text, only faults always have one.
    pub value: Option<Box<[u8]>>,
    /// In a recording, the simulated time at which a timer will expire: the timer that the row sets, or, for the
    /// last input of a batch, the one of [`Fingerprint::hidden_deadline`].
    pub deadline: Option<Instant>,
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nanoseconds = self.at.as_nanos();
        write!(f, "{:>7} {:>4}.{:09} ", self.step, nanoseconds / 1_000_000_000, nanoseconds % 1_000_000_000)?;
        match self.node {
            Some(node) => write!(f, "{node:?} {}", self.verb.name())?,
            None => write!(f, "world {}", self.verb.name())?,
        }
        if let Some(peer) = self.peer {
            write!(f, " {peer:?}")?;
        }
        if let Some(ProcessRole { role, term }) = self.part {
            return write!(f, " {role} term={term}");
        }
        if self.text.is_empty() {
            write!(f, " #{:016x}", self.fingerprint)
        } else {
            write!(f, " {}", self.text)
        }
    }
}

/// The last events of a simulation, or all of them in a recording.
#[derive(Clone, Debug, Default)]
pub struct Trace {
    /// A ring buffer: once it holds `kept` rows, each new row overwrites the row at index `oldest`.
    rows: Vec<Row>,
    oldest: usize,
    kept: usize,
    /// Whether all rows are kept, with their texts.
    pub(super) recording: bool,
    /// Whether the effects of processes get rows too, and not only their inputs.
    pub(super) effects: bool,
    /// Rows that were dropped from `rows` but still describe the state of a process or a fault.
    before: Vec<Row>,
}

impl Trace {
    pub(super) fn new(kept: usize, recording: bool) -> Self {
        // Cap the initial capacity: the limit may be millions of rows, which a short simulation never reaches.
        let rows = Vec::with_capacity(if recording { 0 } else { kept.min(1024) });
        Self { rows, kept, recording, effects: recording, ..Self::default() }
    }

    #[inline]
    pub(super) const fn keeps(&self, verb: TraceVerb) -> bool {
        self.effects || verb.is_input() || matches!(verb, Lost | Begin | End | Become)
    }

    /// Adds the row of an event. `subject` is formatted only if the row needs text.
    pub(super) fn record(
        &mut self,
        at: Instant,
        step: u64,
        event: TraceEvent,
        subject: &dyn std::fmt::Debug,
    ) {
        let has_text = self.recording || matches!(event.verb, Begin | End);
        let text = if has_text { format!("{subject:?}") } else { String::new() };
        self.push(Row { text, ..event.row(at, step) });
    }

    #[inline]
    pub(super) fn push(&mut self, row: Row) {
        if self.recording || self.rows.len() < self.kept {
            return self.rows.push(row);
        }
        // `get` returns `None` only if the trace is configured to keep no rows.
        if let Some(old) = self.rows.get(self.oldest) {
            // Keep the old row if it records a lasting change to a process, fault or role. No later row repeats it.
            if matches!(old.verb, Start | Crash | Begin | End | Become) {
                self.retain_state(old.clone());
            }
            self.rows[self.oldest] = row;
            self.oldest = if self.oldest + 1 == self.kept { 0 } else { self.oldest + 1 };
        }
    }

    /// Returns the row that was pushed last.
    pub(super) fn last_mut(&mut self) -> Option<&mut Row> {
        let index = self.oldest.checked_sub(1).or_else(|| self.rows.len().checked_sub(1))?;
        self.rows.get_mut(index)
    }

    /// Stores a value in the row that was pushed last.
    pub(super) fn set_value(&mut self, value: &WireValue) {
        if let Some(row) = self.last_mut() {
            row.value = Some(Box::from(&value.to_bytes()[..]));
        }
    }

    /// Moves a dropped row to `before`, where it replaces the rows that it makes obsolete.
    #[cold]
    fn retain_state(&mut self, row: Row) {
        let is_its_beginning = |other: &Row| {
            (other.verb, other.peer, other.fingerprint, &other.text)
                == (Begin, row.peer, row.fingerprint, &row.text)
        };
        match row.verb {
            // The fault ended before the oldest row that is still in `rows`, so forget its `Begin` row as well.
            End => {
                if let Some(position) = self.before.iter().position(is_its_beginning) {
                    self.before.remove(position);
                }
                return;
            }
            // A start or a crash makes the process's earlier rows obsolete, including the row with its role.
            Start | Crash => self.before.retain(|other| other.node != row.node),
            Become => self.before.retain(|other| other.verb != Become || other.node != row.node),
            _ => {}
        }
        self.before.push(row);
    }

    /// Returns the dropped rows that describe the state at the start of the trace: each process's last start
    /// or crash, its role, and the active faults. The rows are in chronological order.
    pub fn before(&self) -> impl DoubleEndedIterator<Item = &Row> + Clone {
        self.before.iter()
    }

    /// Returns all rows, in order.
    pub fn rows(&self) -> impl DoubleEndedIterator<Item = &Row> + Clone {
        self.rows[self.oldest..].iter().chain(&self.rows[..self.oldest])
    }
}
