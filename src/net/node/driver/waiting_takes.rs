//! Holds the take of an idle process until a job is enqueued, and then logs both together, so that they share one sync.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode as _, Encode as _};
use coterie_core::replica::SessionStamp;
use coterie_core::replica::asks::{MemberAnswer, MemberRequest};
use coterie_core::store::{self, CommandOutcome, QueueAction, QueueCommand, StoreAnswer, StoreCommand, Take};

use super::Driver;
use crate::node::clients::ServedConnection;
use crate::node::inbox::RequestSource;

/// How long a take waits. Its caller cannot do anything else meanwhile, not even stop.
const WAIT: Duration = Duration::from_millis(500);

/// The takes that wait, the oldest first.
#[derive(Default)]
pub(super) struct WaitingTakes(VecDeque<WaitingTake>);

struct WaitingTake {
    asker: RequestSource,
    arrived: Instant,
    deadline: Instant,
    stamp: Option<SessionStamp>,
    queue: Bytes,
    command: Box<QueueCommand>,
}

impl WaitingTakes {
    /// Returns when the next wait ends.
    pub(super) fn until(&self) -> Option<Instant> {
        self.0.front().map(|take| take.arrived + WAIT)
    }

    pub(super) fn forget(&mut self, connection: &Arc<ServedConnection>) {
        self.0.retain(|take| take.asker.connection().is_none_or(|own| !Arc::ptr_eq(own, connection)));
    }

    /// Removes the first takes that match.
    fn remove(&mut self, most: usize, matches: impl Fn(&WaitingTake) -> bool) -> Vec<WaitingTake> {
        let mut removed = Vec::new();
        while removed.len() < most
            && let Some(at) = self.0.iter().position(&matches)
        {
            removed.extend(self.0.remove(at));
        }
        removed
    }
}

impl Driver {
    /// Passes a request on, unless it is a take that waits. An enqueue is followed by the takes that have waited for it.
    pub(super) fn pass_on_or_hold(&mut self, asker: RequestSource, deadline: Instant, ask: MemberRequest) {
        let Some((stamp, queue, command)) = self.queue_command_in(&ask) else {
            return self.pass_on(asker, deadline, ask);
        };
        if let Some(take) = pure_take(&command) {
            // A consumer that asks again has learned of jobs that came another way, so all its processes are needed.
            let is_own = |other: &WaitingTake| {
                pure_take(&other.command).is_some_and(|own| own.consumer == take.consumer)
            };
            for earlier in self.work.waiting_takes.remove(usize::MAX, is_own) {
                self.dismiss(earlier);
            }
            if take.waits {
                let arrived = self.work.now;
                return self.work.waiting_takes.0.push_back(WaitingTake {
                    asker,
                    arrived,
                    deadline,
                    stamp,
                    queue,
                    command,
                });
            }
        }
        self.pass_on(asker, deadline, ask);
        for mut take in self.work.waiting_takes.remove(ready_jobs(&command), |take| take.queue == queue) {
            take.command.now.0 =
                take.command.now.0.saturating_add(self.work.now.since(take.arrived).as_micros() as u64);
            let command = StoreCommand::Queue { queue: take.queue, command: take.command }.to_bytes();
            self.pass_on(take.asker, take.deadline, MemberRequest::Command { stamp: take.stamp, command });
        }
    }

    /// Answers the takes whose waits have ended by a time.
    pub(super) fn end_waits(&mut self, now: Instant) {
        while let Some(take) = self.work.waiting_takes.0.pop_front_if(|take| take.arrived + WAIT <= now) {
            self.dismiss(take);
        }
    }

    /// Answers a take without an offer. It was never logged.
    fn dismiss(&mut self, take: WaitingTake) {
        let result = StoreAnswer { revision: 0, reply: CommandOutcome::Queue(Box::default()) }.to_bytes();
        self.reply(take.asker, Ok(MemberAnswer::Result { index: 0, result }));
    }

    /// Decodes the command of a queue, if it may concern a take that waits.
    fn queue_command_in(
        &self,
        ask: &MemberRequest,
    ) -> Option<(Option<SessionStamp>, Bytes, Box<QueueCommand>)> {
        let MemberRequest::Command { stamp, command } = ask else { return None };
        let is_waited_for = !self.work.waiting_takes.0.is_empty() && StoreCommand::is_of_queue(command);
        if !(is_waited_for || StoreCommand::may_be_waiting_take(command)) {
            return None;
        }
        let StoreCommand::Queue { queue, command } =
            StoreCommand::from_bytes(command.clone(), store::VERSION).ok()?
        else {
            return None;
        };
        Some((*stamp, queue, command))
    }
}

/// Returns the take of a command that ends no try.
fn pure_take(command: &QueueCommand) -> Option<&Take> {
    let QueueAction::Settle { ends, take } = &command.action else { return None };
    take.as_ref().filter(|_| ends.is_empty())
}

/// Returns how many jobs a command adds that wait for no time and for no other job.
fn ready_jobs(command: &QueueCommand) -> usize {
    match &command.action {
        QueueAction::Enqueue(enqueue) if enqueue.due.is_none() && !enqueue.is_held => {
            enqueue.jobs.iter().filter(|job| job.needs.is_empty()).count()
        }
        _ => 0,
    }
}
