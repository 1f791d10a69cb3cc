//! Transfers leadership to another member, and retries until that member leads.

use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::replica::asks::{MemberAnswer, MemberRequest};

use super::calls::CallHandler;
use super::{Client, ClientFailure, OnDone, now};

/// The delay before a failed transfer is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl Client {
    /// Transfers leadership to the voter `to`. The call succeeds once `to` is the leader, no matter which
    /// member led before. A single attempt lasts at most one election timeout, which may be too short for a
    /// slow disk. So the client retries until `timeout` expires.
    pub fn transfer(&self, to: NodeId, timeout: Duration, done: impl OnDone<MemberAnswer>) {
        self.transfer_unless_leading(to, now() + timeout, Box::new(done));
    }

    /// Requests the transfer, unless `to` leads already.
    fn transfer_unless_leading(&self, to: NodeId, deadline: Instant, done: CallHandler<MemberAnswer>) {
        let client = self.clone();
        self.ask(MemberRequest::Members, deadline - now(), move |answer| match answer {
            Ok(MemberAnswer::Members { leader, .. }) if leader == Some(to) => done(Ok(MemberAnswer::Done)),
            Ok(_) => client.hand_over(to, deadline, done),
            Err(failure) => done(Err(failure)),
        });
    }

    fn hand_over(&self, to: NodeId, deadline: Instant, done: CallHandler<MemberAnswer>) {
        let client = self.clone();
        self.ask(MemberRequest::Transfer(to), deadline - now(), move |answer| match answer {
            Ok(MemberAnswer::Transferred { leader, .. }) if leader == to => done(Ok(MemberAnswer::Done)),
            // An earlier attempt has succeeded, or the voter won an election without the transfer.
            Err(ClientFailure::NotLeader { leader, .. }) if leader == Some(to) => {
                done(Ok(MemberAnswer::Done));
            }
            // Any other `Ok` means that another member was elected, or that the old leader was re-elected.
            Ok(_) | Err(ClientFailure::Unknown(_) | ClientFailure::Unavailable(_))
                if deadline > now() + RETRY_DELAY && !client.is_closed() =>
            {
                let inner = client.inner.clone();
                inner.run_later(RETRY_DELAY, move |_| client.transfer_unless_leading(to, deadline, done));
            }
            answer => done(answer.and(Err(ClientFailure::Unknown(None)))),
        });
    }
}
