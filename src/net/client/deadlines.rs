//! Keys that expire, and the dates of their deadlines.

use std::time::Duration;

use coterie_core::store::{CommandOutcome, Dating, Put, PutLease, StoreAnswer, StoreCommand, StoreQuery};

use super::{Client, ClientFailure, OnDone};
use crate::system::unix_time;

const WRONG_TIME_ANSWER: &str = "the answer about the time of the log has the wrong type";

impl Client {
    /// Sets a key that is deleted after `ttl`.
    pub fn put_expiring(&self, put: Put, ttl: Duration, timeout: Duration, done: impl OnDone<StoreAnswer>) {
        self.command(&StoreCommand::Put(Put { lease: PutLease::For(ttl), ..put }), timeout, done);
    }

    /// Asks how to turn deadlines into dates. `timeout` applies to each request.
    pub fn dating(&self, timeout: Duration, done: impl OnDone<Dating>) {
        let client = self.clone();
        // In this order, the result is also right if the clocks begin to agree between the two requests.
        self.query(&StoreQuery::UndatedTime, timeout, move |answer| {
            let now = unix_time().as_millis() as u64;
            let time = match answer.map(|answer| answer.reply) {
                Ok(CommandOutcome::UndatedTime(time)) => time,
                Ok(_) => return done(Err(ClientFailure::Internal(WRONG_TIME_ANSWER))),
                Err(failure) => return done(Err(failure)),
            };
            client.query(&StoreQuery::ClockLead, timeout, move |answer| {
                done(answer.and_then(|answer| match answer.reply {
                    CommandOutcome::ClockLead(lead) => Ok(Dating::new(lead as i64, time, now)),
                    _ => Err(ClientFailure::Internal(WRONG_TIME_ANSWER)),
                }));
            });
        });
    }
}
