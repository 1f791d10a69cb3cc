//! The fallbacks for members of earlier releases, and for clusters that are still in an earlier format.

use std::time::Duration;

use coterie_core::store::{CommandOutcome, StoreQuery, StoreRefusal};

use super::{Client, ClientFailure, OnDone};

impl Client {
    /// Asks by how many milliseconds the time of the log is ahead of the members' wall clocks.
    ///
    /// Members below format 9 do not say, which counts as 0. Their log is ahead only if a clock was set back, and it is
    /// never behind, so no deadline comes out too early.
    pub fn clock_lead(&self, timeout: Duration, done: impl OnDone<i64>) {
        self.query(&StoreQuery::ClockLead, timeout, |answer| {
            done(match answer.map(|answer| answer.reply) {
                Ok(CommandOutcome::ClockLead(lead)) => Ok(lead as i64),
                Ok(_) => {
                    Err(ClientFailure::Internal("the answer about the time of the log has the wrong type"))
                }
                Err(ClientFailure::Refused(StoreRefusal::Malformed)) => Ok(0),
                Err(failure) => Err(failure),
            });
        });
    }
}
