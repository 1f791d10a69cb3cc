//! Compares the members' clocks, writes the time into the log, and keeps queries from reading keys that have expired.

use std::time::Duration;

use bytes::Bytes;

use super::super::answers::{CommandSource, CommandWaiter};
use super::super::clock::LeaderTime;
use super::super::{LogCommand, ReplicaEvent, ReplicaMessage, ReplicaTimer, RequestToken};
use super::{Replica, arm};
use crate::base::id::NodeId;
use crate::base::protocol::Outbox;
use crate::base::random::mix;
use crate::base::time::Instant;
use crate::state::{AGREED_TIME_FROM, Milliseconds, RATE_LIMITS_FROM};

/// How often a member asks the voters for their clocks.
const COMPARE_EVERY: Duration = Duration::from_secs(1);

/// A member whose wall clock moves by this much asks the voters at once, because their clocks may have moved, too.
const JUMP_MIN: Duration = Duration::from_millis(100);

/// How long after the start of its election a leader holds back commands, unless most clocks agree sooner.
const CLOCK_WAIT: Duration = Duration::from_millis(250);

/// The leader sweeps one more slice for this many entries, so that clients cannot set keys faster than they expire.
const ENTRIES_PER_SWEEP: u64 = 512;

/// Comparing clocks.
impl Replica {
    /// Returns the time since 1970 on which most voters' wall clocks agree, if this member knows it.
    pub fn agreed_time(&self, now: Instant) -> Option<Duration> {
        self.time.agreed(now)
    }

    /// Returns the time since 1970 by this member's own wall clock, once the driver has reported it.
    pub fn wall_time(&self, now: Instant) -> Option<Duration> {
        self.time.wall(now)
    }

    pub(super) fn set_wall_clock(&mut self, now: Instant, since_1970: Duration) {
        if self.time.set_wall(now, since_1970) >= JUMP_MIN {
            self.compare_at = now;
        }
        self.update_time(now);
    }

    fn update_time(&mut self, now: Instant) {
        self.time.update(now, self.raft.id(), self.raft.membership());
    }

    /// Compares the clocks afresh, because of an election. Its cause may be that this machine was paused, after which
    /// old answers still look recent.
    pub(super) fn forget_clocks(&mut self, now: Instant) {
        self.time.forget_readings(now);
        self.compare_at = now;
    }

    /// Asks the voters for their clocks, if that is due.
    #[inline]
    pub(super) fn compare_clocks(&mut self, now: Instant, out: &mut Outbox<Self>) {
        if self.clock.term != self.raft.term() {
            self.clock.term = self.raft.term();
            self.clock.wait_until = now + CLOCK_WAIT;
            self.forget_clocks(now);
        }
        let is_due = self.compare_at <= now && self.time.wall(now).is_some();
        if is_due {
            self.compare_at = now + COMPARE_EVERY;
            self.raft.membership().each_voter().for_each(|voter| self.ask_for_clock(now, voter, out));
        }
        // The second case lets a new membership take effect at once.
        if is_due || self.time.is_undecided() {
            self.update_time(now);
        }
    }

    /// Asks a voter that was just heard for its clock, so that a member knows the time before it can win an election.
    #[inline]
    pub(super) fn ask_for_missing_clock(&self, now: Instant, peer: NodeId, out: &mut Outbox<Self>) {
        if self.time.is_undecided()
            && !self.time.has_reading_of(peer)
            && self.raft.membership().is_voter(peer)
        {
            self.ask_for_clock(now, peer, out);
        }
    }

    fn ask_for_clock(&self, now: Instant, voter: NodeId, out: &mut Outbox<Self>) {
        if voter != self.id() {
            out.send(voter, ReplicaMessage::AskClock { asked: now.as_nanos() });
        }
    }

    pub(super) fn tell_clock(&self, now: Instant, to: NodeId, asked: u64, out: &mut Outbox<Self>) {
        if let Some(wall) = self.time.wall(now) {
            out.send(to, ReplicaMessage::Clock { asked, wall, unused: None });
        }
    }

    pub(super) fn take_clock(&mut self, now: Instant, asked: u64, voter: NodeId, wall: Duration) {
        if self.raft.membership().is_voter(voter) {
            self.time.note_reading(voter, wall, Instant::from_nanos(asked), now);
            self.update_time(now);
        }
    }
}

/// The time of the log.
impl Replica {
    /// Returns what this member, as the leader, writes into the log.
    fn leader_time(&self, now: Instant) -> Option<LeaderTime> {
        if self.time.is_undecided() {
            Some(LeaderTime::Unknown)
        } else {
            self.time.best(now).map(LeaderTime::Known)
        }
    }

    /// Whether this member leads, and must propose nothing until it has learned more about the time.
    #[inline]
    pub(super) fn awaits_time(&self, now: Instant) -> bool {
        if !self.time.is_undecided() || self.led_term().is_none() {
            return false;
        }
        // Silence is no disagreement. Nothing commits without a majority anyway, and entries that only count elapsed
        // time could keep the log from making up the outage.
        let has_answered = |voter| voter == self.id() || self.time.has_reading_of(voter);
        let lacks_answers = self.raft.membership().reached(has_answered) != Some(true);
        let may_need_first_time = self.releases.present < AGREED_TIME_FROM && !self.knows_format();
        now < self.clock.wait_until || lacks_answers || may_need_first_time
    }

    /// Whether an entry of this term is applied. Until then, the log may hold an upgrade that has not taken effect.
    fn knows_format(&self) -> bool {
        self.raft.term_at(self.applied) == Some(self.raft.term())
    }

    /// Returns the entries that the leader proposes before the commands of a batch.
    ///
    /// They do not wait for the upgrade to deadlines, which may be in the log and not yet applied. Before that
    /// upgrade they change nothing.
    pub(super) fn take_preamble(
        &mut self,
        now: Instant,
    ) -> impl Iterator<Item = LogCommand<'static>> + use<> {
        let term = self.raft.term();
        let is_first = self.clock.is_unwritten_in(term);
        let is_alone = self.is_only_voter();
        let times = self.leader_time(now).map_or_default(|time| self.clock.take(now, term, time, is_alone));
        let identity = if is_first { self.identity(now) } else { None };
        let can_elapse = self.releases.present >= AGREED_TIME_FROM || self.time.is_undecided();
        let can_leap = self.settings.semantics >= RATE_LIMITS_FROM;
        let is_supported = |entry: &LogCommand| match entry {
            LogCommand::Elapsed { .. } => can_elapse,
            LogCommand::Leap(_) => can_leap,
            _ => true,
        };
        let times = times.map(|time| time.filter(is_supported));
        [identity].into_iter().chain(times).flatten()
    }

    /// Proposes the entries that follow an upgrade, so that the very next command finds a time.
    pub(super) fn propose_first_time(&mut self, now: Instant) {
        if let Some((identity, time)) = self.identity(now).zip(self.leader_time(now)) {
            self.propose_own(&identity);
            self.propose_own(&match time {
                LeaderTime::Known(time) => LogCommand::Clock(time),
                // The deadlines of restored keys are dates, so the log must begin at some date.
                LeaderTime::Unknown => LogCommand::Elapsed { elapsed: 0, earliest: self.time.earliest(now) },
            });
        }
    }

    /// Returns the entry that gives the cluster an identity if it has none. It is as random as the member's id.
    fn identity(&self, now: Instant) -> Option<LogCommand<'static>> {
        Some(LogCommand::Identify(mix(self.id().0 ^ self.time.best(now)?) | 1))
    }

    /// Proposes to delete the next slice of overdue keys once the previous one is gone, so that the commands of clients
    /// get in between.
    #[inline]
    pub(super) fn propose_sweep(&mut self) {
        let Some(swept_at) = self.clock.swept_at.filter(|_| self.answers.own == 0) else { return };
        let last = self.raft.last().index;
        self.clock.swept_at = Some(last);
        if self.led_term().is_some() {
            for _ in 0..=last.saturating_sub(swept_at) / ENTRIES_PER_SWEEP {
                self.propose_own(&LogCommand::Sweep);
            }
        }
    }

    /// Whether this member leads, and must propose its time even if there are no commands.
    #[inline]
    pub(super) fn is_clock_due(&self, now: Instant) -> bool {
        self.clock_due_at(now).is_some_and(|due| due <= now)
    }

    #[inline]
    fn clock_due_at(&self, now: Instant) -> Option<Instant> {
        self.clock.next_deadline?;
        self.clock.next_due(now, self.led_term()?, self.leader_time(now)?, self.is_only_voter())
    }

    fn is_only_voter(&self) -> bool {
        self.raft.membership().voters().len() == 1
    }

    pub(super) fn arm_clock(&mut self, now: Instant, out: &mut Outbox<Self>) {
        if let Some(due) = self.clock_due_at(now) {
            // An entry that is still due after a flush was refused. Do not repeat it in a busy loop.
            let at = if due > now { due } else { now + self.settings.raft.heartbeat_interval };
            arm(&mut self.clock_at, ReplicaTimer::Clock, at, out);
        }
        if self.awaits_time(now) && self.clock.wait_until > now {
            arm(&mut self.clock_at, ReplicaTimer::Clock, self.clock.wait_until, out);
        }
        if self.compare_at > now && self.raft.membership().len() > 1 {
            arm(&mut self.clock_at, ReplicaTimer::Clock, self.compare_at, out);
        }
    }

    /// Returns the time at an instant, if a key has expired by then.
    #[inline]
    pub(super) fn time_if_overdue(&self, at: Instant) -> Option<Milliseconds> {
        let deadline = self.clock.next_deadline?;
        self.time.best(at).filter(|time| deadline <= *time)
    }

    /// Continues with a query that the application has screened. If it would read an overdue key, it passes through
    /// the log, behind the leader's time. So the log alone decides, and all members agree.
    pub(super) fn take_screened(
        &mut self,
        token: RequestToken,
        query: Bytes,
        is_overdue: bool,
        out: &mut Outbox<Self>,
    ) {
        if !is_overdue {
            out.notify(ReplicaEvent::Query { token, query });
        } else if let Some((id, deadline)) = self.queries.withdraw(token) {
            let mut entry = Vec::new();
            LogCommand::Query(&query).encode(&mut entry);
            self.gathered.push(&entry, CommandWaiter::new(CommandSource::Client(id), deadline, true));
        }
    }
}
