//! Checkers of the invariants that must hold in every history. They take plain values, such as ids and indexes.
//!
//! A simulation (or the write-ahead logs of a real cluster) reports events to a checker as they happen. The
//! checker returns a [`Violation`] as soon as an event contradicts an invariant. The checkers do not depend
//! on any particular protocol.

mod consensus;
mod leases;
pub mod linearizability;
mod liveness;
mod requests;
mod votes;

pub use consensus::{ConsensusChecker, LogEntryDigest};
pub use leases::LeaseChecker;
pub use liveness::ProgressChecker;
pub use requests::RequestChecker;
pub use votes::VoteChecker;

/// The result of a check.
pub type Checked<T = ()> = Result<T, Violation>;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{invariant}: {detail}")]
pub struct Violation {
    /// The invariant.
    pub invariant: &'static str,
    /// The events that contradict it.
    pub detail: String,
}

impl Violation {
    /// Creates a violation of `invariant`.
    pub fn new(invariant: &'static str, detail: impl Into<String>) -> Self {
        Self { invariant, detail: detail.into() }
    }

    /// Returns a string for grouping similar violations. It consists of the invariant and the detail, with a
    /// placeholder for each word that contains a digit (members, terms, indexes, times).
    pub fn kind(&self) -> String {
        format!("{}: {}", self.invariant, pattern(&self.detail))
    }
}

/// Returns a violation of `invariant` if `holds` is false. `detail` is called only in that case.
#[inline]
pub(crate) fn ensure(holds: bool, invariant: &'static str, detail: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Violation::new(invariant, detail())) }
}

/// Replaces each word that contains a digit by `#`.
pub fn pattern(text: &str) -> String {
    let is_word = |c: char| c.is_alphanumeric() || matches!(c, '_' | '.' | '\\');
    let chars: Vec<char> = text.chars().collect();
    let pieces = chars.chunk_by(|&one, &next| is_word(one) == is_word(next));
    pieces.flat_map(|piece| if piece.iter().any(char::is_ascii_digit) { &['#'] } else { piece }).collect()
}
