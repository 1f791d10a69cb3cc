//! The fallbacks for members of earlier releases, and for clusters that are still in an earlier format.
//!
//! The client does not guess a cluster's format. It sends the newest request, which members that do not know it refuse
//! without any effect.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::replica::asks::ReplicaError;
use coterie_core::store::{
    CommandOutcome, LeaseId, LeaseTerms, Put, PutLease, QueuePurpose, StoreAnswer, StoreCommand, StoreQuery,
};

use super::calls::{CallHandler, CallResult, ClientInner};
use super::{AcquireOptions, Client, ClientFailure, OnDone};
use crate::system::locked;

/// Whether the members have refused a request because they do not know it, or may not serve it yet.
pub(super) fn is_unsupported(answer: &CallResult) -> bool {
    answer.as_ref().is_err_and(ClientFailure::is_unsupported)
}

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
                Err(failure) if failure.is_unsupported() => Ok(0),
                Err(failure) => Err(failure),
            });
        });
    }

    /// Sets a key that is deleted after `ttl`. `timeout` applies to each request.
    pub fn put_expiring(&self, put: Put, ttl: Duration, timeout: Duration, done: impl OnDone<StoreAnswer>) {
        let client = self.clone();
        self.command(
            &StoreCommand::Put(Put { lease: PutLease::For(ttl), ..put.clone() }),
            timeout,
            move |answer| {
                if is_unsupported(&answer) {
                    client.put_with_lease(put, ttl, timeout, Box::new(done));
                } else {
                    done(answer);
                }
            },
        );
    }

    /// Lets a key expire below format 8: by a lease of its own, which is never renewed.
    fn put_with_lease(self, put: Put, ttl: Duration, timeout: Duration, done: CallHandler<StoreAnswer>) {
        let began = self.inner.now();
        let grant = StoreCommand::Grant { lease: 0, ttl, home: LeaseTerms::NO_HOLDER };
        self.clone().command(&grant, timeout, move |answer| {
            let lease = match answer.map(|answer| answer.reply) {
                Ok(CommandOutcome::Granted { lease, .. }) => lease,
                Ok(_) => {
                    return done(Err(ClientFailure::Internal("the answer to a grant has the wrong type")));
                }
                Err(failure) => return done(Err(failure)),
            };
            let leased = StoreCommand::Put(Put { lease: PutLease::With(lease), ..put.clone() });
            self.clone().command(&leased, timeout, move |answer| {
                if matches!(answer, Ok(_) | Err(ClientFailure::Unknown | ClientFailure::Unavailable(_))) {
                    return done(answer);
                }
                // The key was not set, perhaps because the lease had expired.
                let spent = self.inner.now() - began;
                self.clone().command(&StoreCommand::Revoke { lease }, timeout, move |_| {
                    if spent < ttl {
                        done(answer);
                    } else {
                        self.put_with_lease(put, spent * 2, timeout, done);
                    }
                });
            });
        });
    }
}

impl ClientInner {
    /// Whether to send only the request types that Coterie's first release supports.
    pub(super) fn is_of_first_release(&self) -> bool {
        // Another member may run a later release.
        let member = *locked(&self.first_release);
        member.is_some() && member == self.transport.member()
    }

    /// Restricts the client to the request types of Coterie's first release. Called when the connected member
    /// does not understand a newer request, or is not yet allowed to serve it.
    pub(super) fn assume_first_release(&self) {
        *locked(&self.first_release) = self.transport.member();
    }
}

/// Returns the command of the first release for an acquisition. That command takes an exclusive lock, so read-write locks
/// and semaphores have none.
pub(super) fn first_release_acquire(
    acquire: &AcquireOptions,
    lease: LeaseId,
    wait: bool,
) -> Option<StoreCommand> {
    let value = match acquire.purpose {
        // A request with a value counts as an election, which would not exclude other locks after an upgrade.
        QueuePurpose::Lock => Bytes::new(),
        QueuePurpose::Any | QueuePurpose::Election => acquire.value.clone(),
        QueuePurpose::Reader | QueuePurpose::Writer | QueuePurpose::Permit => return None,
    };
    Some(StoreCommand::Acquire { name: acquire.name.clone(), lease, value, wait })
}

/// Returns whether the caller's roles forbid a request. For a command, that is the result which its session has
/// stored, so it holds for every attempt.
///
/// Refused credentials say nothing about earlier attempts. Released members tell the two apart only by their text.
pub(super) fn is_denial(error: &ReplicaError) -> bool {
    let ReplicaError::Unauthorized(why) = error else { return false };
    let Some((caller, _)) = why.split_once(" may not ") else { return false };
    caller.starts_with("the client ") || caller.starts_with("a client ")
}
