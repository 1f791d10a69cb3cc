//! Checks liveness: once enough members are healthy, the system never goes longer than a bound without progress.

use std::time::Duration;

use super::{Checked, ensure};
use crate::base::time::Instant;

/// Checks that there is progress.
#[derive(Clone, Debug)]
pub struct ProgressChecker {
    bound: Duration,
    /// The start of the current wait for progress; `None` until progress is expected.
    since: Option<Instant>,
}

impl ProgressChecker {
    /// Creates a checker that expects progress at least once per `bound`. Checking starts when
    /// [`expect_from`](Self::expect_from) is called.
    pub const fn new(bound: Duration) -> Self {
        Self { bound, since: None }
    }

    /// Starts expecting progress at `at`, the time from which a quorum is healthy. Replaces any earlier start time.
    pub const fn expect_from(&mut self, at: Instant) {
        self.since = Some(at);
    }

    /// Restarts the wait for progress. Call this when a member starts, since it could make no progress while down.
    pub fn begun(&mut self, at: Instant) {
        // Keep the maximum, because `expect_from` may have set `since` to a time in the future.
        self.since = self.since.map(|since| since.max(at));
    }

    /// Records progress. Progress that comes too late is a violation.
    pub fn made(&mut self, at: Instant) -> Checked {
        self.check(at)?;
        self.begun(at);
        Ok(())
    }

    /// Checks that the current wait has not exceeded the bound.
    pub fn check(&self, now: Instant) -> Checked {
        let waited = self.since.map_or(Duration::ZERO, |since| now - since);
        let detail = || format!("no progress for {waited:?}, though some is due within {:?}", self.bound);
        ensure(waited <= self.bound, "liveness", detail)
    }
}
