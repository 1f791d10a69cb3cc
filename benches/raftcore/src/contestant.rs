//! The interface of a Raft core under test, and the limits that all cores get.

/// The length of a tick in milliseconds. Elections time out after 10 to 20 ticks, and a leader sends
/// heartbeats at each tick.
pub const TICK_MILLIS: u64 = 10;
/// The election timeout in ticks.
pub const ELECTION_TICKS: u32 = 10;
/// The maximum bytes of entries in one message.
pub const MESSAGE_BYTES: usize = 1 << 20;
/// The maximum number of appends in flight to one member.
pub const MESSAGES_IN_FLIGHT: usize = 256;
/// The number of applied entries that are kept when a log is compacted.
pub const TAIL: u64 = 1024;

/// One member of a core under test. Pre-vote and check-quorum are on, and each command is one entry. A member
/// stores entries in memory before it acknowledges them; nothing is written to disk.
pub trait Contestant {
    /// A message between members.
    type Message;

    /// Creates a member of a cluster of `members`.
    fn new(id: u64, members: &[u64]) -> Self;
    /// Tells the member that a tick of the clock has passed.
    fn tick(&mut self);
    /// Replicates a command; the slice is the caller's buffer.
    fn propose(&mut self, command: &[u8]);
    /// Gives the member a message that has arrived.
    fn receive(&mut self, from: u64, message: Self::Message);
    /// Does all pending work: stores entries, sends messages (to `send`) and applies commands (to `applied`).
    fn work(&mut self, send: &mut Vec<(u64, Self::Message)>, applied: &mut Applied);
    /// Discards the log, except for the last [`TAIL`] applied entries and later ones.
    fn compact(&mut self);
    /// Transfers leadership.
    fn transfer(&mut self, to: u64);
    /// Whether this member leads.
    fn leads(&self) -> bool;
    /// The index of the last entry that this member has applied, of any kind.
    fn applied_index(&self) -> u64;

    /// Appends the wire form of a message to a buffer.
    fn encode(message: &Self::Message, buffer: &mut Vec<u8>);
    /// Reads a message from its wire form.
    fn decode(bytes: &[u8]) -> Self::Message;
}

/// The state machine of a member: counts commands, and checks that each arrives whole, once and in order.
#[derive(Default)]
pub struct Applied {
    /// How many commands were applied.
    pub commands: u64,
}

impl Applied {
    /// Applies one command, which begins with its sequence number.
    #[inline]
    pub fn apply(&mut self, command: &[u8]) {
        let number = command.first_chunk().map(|number| u64::from_le_bytes(*number));
        assert_eq!(number, Some(self.commands), "a command was lost, repeated or reordered");
        self.commands += 1;
    }
}
