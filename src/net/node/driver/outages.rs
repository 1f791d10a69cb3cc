//! Detects the end of an outage, a period in which no client could renew a lease. An outage occurs when this
//! member is suspended, or when the cluster has no leader for longer than the election timeout.

use std::time::Duration;

use coterie_core::base::time::Instant;

use super::Driver;

/// The state of outage detection, kept from one round to the next.
#[derive(Default)]
pub(super) struct OutageWatch {
    /// When the last round began, or `None` if no lease existed at its end.
    last_round: Option<Instant>,
    /// The deadline for finding a leader; missing it counts as an outage. The value is zero at startup,
    /// [`Instant::NEVER`] while there is a leader, and otherwise one election timeout after the leader was lost.
    leaderless_limit: Instant,
}

impl Driver {
    /// Returns the deadline for the next round. While leases exist, a round runs at least every half election
    /// timeout, so that a much longer gap shows that the process was paused.
    pub(super) fn next_pause_check(&self) -> Option<Instant> {
        self.work.outages.last_round.map(|at| at + self.config.election_timeout / 2)
    }

    /// Detects that this member was suspended. Must be called before the round's inputs, which belong to the time
    /// after the stall.
    pub(super) fn notice_stall(&mut self) {
        // The first election timeout of each pause counts as usual. So leases expire even if all rounds are slow.
        let now = self.work.now;
        let pause = self.work.outages.last_round.map_or(Duration::ZERO, |at| now.since(at));
        // A leader that was elected during a job confirms no renewal until the job has ended, so a job is one long pause.
        let job = self.work.background.began().map_or(Duration::ZERO, |at| now.since(at));
        let stalled = pause.max(job).saturating_sub(self.config.election_timeout).min(pause);
        if !stalled.is_zero() {
            self.executor.protocol.resume_leases(now, stalled);
        }
    }

    /// Detects the end of a period without a leader. Must be called before the round's timers fire, because they
    /// would expire the leases.
    pub(super) fn notice_leader(&mut self) {
        let now = self.work.now;
        let limit = self.work.outages.leaderless_limit;
        let has_leader = self.replica().raft().leader().is_some();
        if has_leader && now > limit {
            self.executor.protocol.resume_leases(now, Duration::ZERO);
        }
        self.work.outages.leaderless_limit =
            if has_leader { Instant::NEVER } else { limit.min(now + self.config.election_timeout) };
    }

    /// Updates `last_round` at the end of a round.
    pub(super) fn note_round(&mut self) {
        self.work.outages.last_round = self.replica().has_leases().then_some(self.work.now);
    }
}
