//! Writes the leader's time into the log, and keeps queries from reading keys that have expired.

use bytes::Bytes;

use super::super::answers::{CommandSource, CommandWaiter};
use super::super::{LogCommand, ReplicaEvent, ReplicaTimer, RequestToken};
use super::{Replica, arm};
use crate::base::protocol::Outbox;
use crate::base::random::mix;
use crate::base::time::Instant;
use crate::state::{DEADLINES_FROM, Milliseconds};

impl Replica {
    /// Returns the entries that the leader proposes before the commands of a batch.
    ///
    /// They do not depend on the semantics in use, because an upgrade may be in the log and not yet applied. Before
    /// the upgrade they change nothing, and earlier releases skip them.
    pub(super) fn take_preamble(
        &mut self,
        now: Instant,
    ) -> impl Iterator<Item = LogCommand<'static>> + use<> {
        let term = self.raft.term();
        let is_first = self.clock.is_unwritten_in(term);
        let time = self.clock.take(now, term).filter(|_| self.settings.semantics >= DEADLINES_FROM);
        let identity = time.filter(|_| is_first).map(|time| self.identity(time));
        identity.into_iter().chain(time.map(LogCommand::Clock))
    }

    /// Proposes the entries that follow an upgrade, so that the very next command finds a time.
    pub(super) fn propose_first_time(&mut self, now: Instant) {
        if let Some(time) = self.clock.time(now) {
            self.propose_own(&self.identity(time));
            self.propose_own(&LogCommand::Clock(time));
        }
    }

    /// Returns the entry that gives the cluster an identity if it has none. It is as random as the member's id.
    const fn identity(&self, time: Milliseconds) -> LogCommand<'static> {
        LogCommand::Identify(mix(self.id().0 ^ time) | 1)
    }

    /// Whether this member leads, and must propose its time even if there are no commands.
    #[inline]
    pub(super) fn is_clock_due(&self, now: Instant) -> bool {
        self.clock_due_at(now).is_some_and(|due| due <= now)
    }

    #[inline]
    fn clock_due_at(&self, now: Instant) -> Option<Instant> {
        self.clock.next_due(now, self.led_term()?)
    }

    pub(super) fn arm_clock(&mut self, now: Instant, out: &mut Outbox<Self>) {
        if let Some(due) = self.clock_due_at(now) {
            // An entry that is still due after a flush was refused. Do not repeat it in a busy loop.
            let at = if due > now { due } else { now + self.settings.raft.heartbeat_interval };
            arm(&mut self.clock_at, ReplicaTimer::Clock, at, out);
        }
    }

    /// Continues with a query that the application has screened. If it would read an overdue key, it passes through
    /// the log, behind the leader's time. So the leader's clock alone decides, and all members agree.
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
