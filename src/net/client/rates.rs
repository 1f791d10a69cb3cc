//! Asks rate limits so that a flood of refusals writes nothing.
//!
//! A command costs a sync of the members' disks even if it is refused. So a query goes first, unless the key had room
//! the last time. Only the command lets units pass, so a wrong guess costs a round trip or a sync, and nothing else.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::replica::Consistency;
use coterie_core::store::{CommandOutcome, RateLimit, StoreAnswer, StoreCommand, StoreQuery};

use super::calls::CallResult;
use super::{Client, ClientFailure, OnDone};

impl Client {
    /// Answers like [`StoreCommand::RateLimit`]. A caller that `expects_room` sends only that command.
    pub fn limit_rate(
        &self,
        (key, limit, cost): (Bytes, RateLimit, u64),
        expects_room: bool,
        timeout: Duration,
        done: impl OnDone<StoreAnswer>,
    ) {
        let inner = Arc::clone(&self.inner);
        let deadline = inner.now() + timeout;
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        let bit = 1 << (hasher.finish() % 64);
        let had_room = cost > 0 && inner.rate_room.load(Relaxed) & bit != 0;
        let query = StoreQuery::RateLimit { key: key.clone(), limit, cost, now: 0 };
        let finish = move |known: Option<CallResult>| {
            if let Some(answer) = known {
                return done(answer);
            }
            Arc::clone(&inner).command(
                &StoreCommand::RateLimit { key, limit, cost },
                deadline,
                move |answer: CallResult| {
                    match answer.as_ref().map(|answer| &answer.reply) {
                        _ if cost == 0 => {}
                        Ok(CommandOutcome::RateLimit(decision)) if decision.remaining >= cost => {
                            inner.rate_room.fetch_or(bit, Relaxed);
                        }
                        _ => _ = inner.rate_room.fetch_and(!bit, Relaxed),
                    }
                    done(answer);
                },
            );
        };
        if expects_room || had_room || self.is_simulated() {
            return finish(None);
        }
        self.inner.query(&query, Consistency::Lease, deadline, move |answer: CallResult| {
            let is_final = match answer.as_ref().map(|answer| &answer.reply) {
                Ok(CommandOutcome::RateLimit(decision)) => cost == 0 || !decision.allowed,
                // The member may not know the query. Any other refusal is repeated for the command.
                Ok(_) | Err(ClientFailure::Refused(_)) => false,
                Err(_) => true,
            };
            finish(is_final.then_some(answer));
        });
    }
}
