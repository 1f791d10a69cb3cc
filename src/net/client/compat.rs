//! The fallbacks for members of earlier releases, and for clusters that are still in an earlier format.
//!
//! The client does not guess a cluster's format. It sends the newest request, which members that do not know it refuse
//! without any effect.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::time::Instant;
use coterie_core::replica::asks::{DENIED_FROM, MemberResult, ReplicaError};
use coterie_core::store::{
    CommandOutcome, Dating, LeaseId, LeaseTerms, LockKind, Put, PutLease, StoreAnswer, StoreCommand,
    StoreQuery, StoreRefusal,
};

use super::batches::BATCH_BYTES_MAX;
use super::calls::{CallHandler, CallResult, ClientInner};
use super::{AcquireOptions, Client, ClientFailure, OnDone};
use crate::system::{locked, unix_time};

/// How long a client waits before it asks again whether the members support batches.
const ASK_AGAIN: Duration = Duration::from_secs(60);

const WRONG_TIME_ANSWER: &str = "the answer about the time of the log has the wrong type";

/// Whether the members support [`StoreCommand::PutMany`].
#[derive(Clone, Copy, Default)]
pub(super) struct BatchSupport {
    /// The maximum batch size in bytes, or 0 if each item needs its own command.
    pub(super) bytes_max: usize,
    /// The time of the next test for batch support. Members that have refused a batch may be upgraded later.
    pub(super) test_at: Instant,
}

/// Whether the members have refused a request because they do not know it, or may not serve it yet.
pub(super) fn is_unsupported(answer: &CallResult) -> bool {
    answer.as_ref().is_err_and(ClientFailure::is_unsupported)
}

impl Client {
    /// Asks how to turn deadlines into dates. `timeout` applies to each request.
    pub fn dating(&self, timeout: Duration, done: impl OnDone<Dating>) {
        let client = self.clone();
        // In this order, the result is also right if the clocks begin to agree between the two requests.
        self.query(&StoreQuery::UndatedTime, timeout, move |answer| {
            let now = unix_time().as_millis() as u64;
            let time = match answer.map(|answer| answer.reply) {
                Ok(CommandOutcome::UndatedTime(time)) => time,
                Ok(_) => return done(Err(ClientFailure::Internal(WRONG_TIME_ANSWER))),
                Err(failure) if failure.is_unsupported() => None,
                Err(failure) => return done(Err(failure)),
            };
            client.clock_lead(timeout, move |lead| done(lead.map(|lead| Dating::new(lead, time, now))));
        });
    }

    /// Asks by how many milliseconds the time of the log is ahead of the members' wall clocks.
    ///
    /// Members below format 9 do not say, which counts as 0. Their log is ahead only if a clock was set back, and it is
    /// never behind, so no deadline comes out too early.
    fn clock_lead(&self, timeout: Duration, done: impl OnDone<i64>) {
        self.query(&StoreQuery::ClockLead, timeout, |answer| {
            done(match answer.map(|answer| answer.reply) {
                Ok(CommandOutcome::ClockLead(lead)) => Ok(lead as i64),
                Ok(_) => Err(ClientFailure::Internal(WRONG_TIME_ANSWER)),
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
                if matches!(answer, Ok(_) | Err(ClientFailure::Unknown(_) | ClientFailure::Unavailable(_))) {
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
    /// Asks whether the members support batches, and passes the maximum batch size to `done`.
    pub(super) fn test_batches(self: &Arc<Self>, deadline: Instant, done: impl OnDone<usize>) {
        // Test with an empty batch. If the members refused a real batch, the client would have to resend its items one
        // by one, which could reorder writes to the same key.
        let inner = Arc::clone(self);
        self.command(&StoreCommand::PutMany(Vec::new()), deadline, move |answer| {
            let (bytes_max, test_at) = match answer {
                Ok(StoreAnswer { reply: CommandOutcome::Batch(_), .. }) => (BATCH_BYTES_MAX, Instant::NEVER),
                Ok(_) | Err(ClientFailure::Refused(StoreRefusal::Malformed)) => (0, inner.now() + ASK_AGAIN),
                Err(failure) => return done(Err(failure)),
            };
            *locked(&inner.batches) = BatchSupport { bytes_max, test_at };
            done(Ok(bytes_max));
        });
    }

    /// Starts that test if it is due. Until it has succeeded, each put is a command of its own.
    pub(super) fn test_batches_if_due(self: &Arc<Self>) {
        let mut support = locked(&self.batches);
        let later = self.now() + ASK_AGAIN;
        if support.test_at <= self.now() {
            support.test_at = later;
            drop(support);
            self.test_batches(later, drop);
        }
    }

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
    let value = match acquire.lock_kind {
        // A request with a value counts as an election, which would not exclude other locks after an upgrade.
        LockKind::Lock => Bytes::new(),
        LockKind::Any | LockKind::Election => acquire.value.clone(),
        LockKind::Reader | LockKind::Writer | LockKind::Permit => return None,
    };
    Some(StoreCommand::Acquire { name: acquire.name.clone(), lease, value, wait })
}

/// Translates a reply that has arrived in a frame of this version into its current form.
pub(super) fn upgrade_reply(reply: MemberResult, version: u16) -> MemberResult {
    match reply {
        Err(ReplicaError::Unauthorized(why)) if version < DENIED_FROM && is_denial(&why) => {
            Err(ReplicaError::Denied(why))
        }
        reply => reply,
    }
}

/// Whether an earlier release says with this text that the caller's roles forbid a request, and not that its
/// credentials are refused.
fn is_denial(why: &str) -> bool {
    let Some((caller, _)) = why.split_once(" may not ") else { return false };
    caller.starts_with("the client ") || caller.starts_with("a client ")
}

#[test]
fn only_the_denials_of_earlier_formats_are_recognized_by_their_text() {
    let refusal = |why: &str| Err(ReplicaError::Unauthorized(why.to_owned()));
    for why in ["the client \"web\" may not write all keys", "a client without a name may not lock anything"]
    {
        assert_eq!(upgrade_reply(refusal(why), DENIED_FROM - 1), Err(ReplicaError::Denied(why.to_owned())));
        assert_eq!(upgrade_reply(refusal(why), DENIED_FROM), refusal(why));
    }
    let former = refusal("the certificate of \"n0\" is no longer that of a member");
    assert_eq!(upgrade_reply(former.clone(), DENIED_FROM - 1), former);
}
