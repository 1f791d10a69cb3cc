//! Checks that the results of client commands and reads are consistent with the log.
//!
//! The log already gives the order of the operations: a command takes effect at its index, and a read reports which
//! state it saw. So checking takes one lookup per request, whereas a search for an order that explains all answers
//! would take exponential time.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::{Checked, Violation, ensure};

/// Checks commands and read requests as they happen. The caller identifies each command by a number, and uses
/// the same number for every request that carries the command.
#[derive(Clone, Debug, Default)]
pub struct RequestChecker {
    commands: BTreeMap<u64, JudgedCommand>,
    /// The latest state that any client has seen, identified by a log index or a revision.
    seen: u64,
    reads: u64,
    writes: u64,
}

#[derive(Clone, Debug, Default)]
struct JudgedCommand {
    /// How many times the command may take effect: once per request, or once in total if the command belongs to a
    /// session.
    asked: usize,
    /// How many requests for the command were not refused, and so may have had an effect.
    open: usize,
    /// The indexes at which the command took effect.
    applied: SmallVec<u64, 1>,
}

impl RequestChecker {
    /// Records a request for `command`. If `once` is set, further requests are retries, and the command may
    /// take effect only once.
    pub fn asked(&mut self, command: u64, once: bool) {
        let state = self.commands.entry(command).or_default();
        state.asked = if once { 1 } else { state.asked + 1 };
        state.open += 1;
    }

    /// Records that `command` takes effect at `index`. Call this when the first member applies that entry.
    pub fn applied(&mut self, command: u64, index: u64) -> Checked {
        let state = self.commands.entry(command).or_default();
        state.applied.push(index);
        state.check()
    }

    /// Records that a request for `command` was refused: it has not taken effect and never will.
    pub fn refused(&mut self, command: u64) -> Checked {
        let state = self.commands.entry(command).or_default();
        // Check again, because the refused command may already have been applied, which is a violation.
        state.open = state.open.saturating_sub(1);
        state.check()
    }

    /// Records that a client was told that `command` took effect at `index`.
    pub fn acknowledged(&mut self, command: u64, index: u64) -> Checked {
        self.writes += 1;
        let applied = self.commands.get(&command).map_or(&[][..], |state| &state.applied);
        let detail = || format!("a command was acknowledged at index {index}, but applied at {applied:?}");
        ensure(applied.contains(&index), "no acknowledged write lost", detail)
    }

    /// Records that a read returned the state at index or revision `at`. `since` is the latest index or
    /// revision that any client had seen when the read began.
    pub fn read(&mut self, since: u64, at: u64) -> Checked {
        self.reads += 1;
        let detail = || format!("a read saw state {at}, but began after a client had seen state {since}");
        ensure(since <= at, "linearizable reads", detail)
    }

    /// Records that a client has seen the state at index or revision `at`. Later reads must not see an older state.
    pub fn saw(&mut self, at: u64) {
        self.seen = self.seen.max(at);
    }

    /// Returns the latest state that a client has seen.
    pub const fn seen(&self) -> u64 {
        self.seen
    }

    /// Returns the number of answered reads and the number of acknowledged writes.
    pub const fn counts(&self) -> (u64, u64) {
        (self.reads, self.writes)
    }
}

impl JudgedCommand {
    fn check(&self) -> Checked {
        let invariant = match self.applied.len() {
            count if count <= self.asked.min(self.open) => return Ok(()),
            _ if self.asked == 0 => "only requested commands are applied",
            count if count > self.asked => "exactly once",
            _ => "refused operations have no effect",
        };
        let detail = format!("a command was applied at {:?}, {} requests for it", self.applied, self.open);
        Err(Violation::new(invariant, format!("{detail} may have had an effect")))
    }
}
