//! Detects the end of an outage, a period in which no client could renew a lease. An outage occurs when this
//! member is suspended, or when the cluster has no leader for longer than the election timeout.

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

    /// Detects the end of an outage. Must be called before the round's timers fire, because they would expire the
    /// leases.
    pub(super) fn notice_outage(&mut self) {
        // A pause counts as an outage if it exceeds the election timeout. A leader that paused for that long
        // would be replaced, and a change of leader resets every lease's time to live just as an outage does.
        let (now, limit) = (self.work.now, self.config.election_timeout);
        let OutageWatch { last_round, leaderless_limit } = self.work.outages;
        let has_paused = last_round.is_some_and(|at| now.since(at) > limit);
        let has_leader = self.replica().raft().leader().is_some();
        if has_paused || (has_leader && now > leaderless_limit) {
            self.executor.protocol.resume_leases(now);
        }
        self.work.outages.leaderless_limit =
            if has_leader { Instant::NEVER } else { leaderless_limit.min(now + limit) };
    }

    /// Updates `last_round` at the end of a round.
    pub(super) fn note_round(&mut self) {
        self.work.outages.last_round = self.replica().has_leases().then_some(self.work.now);
    }
}
