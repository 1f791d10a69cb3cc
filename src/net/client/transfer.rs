//! Transfers leadership to another member, and retries until that member leads.

use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::replica::asks::{MemberAnswer, MemberRequest};

use super::{Client, ClientFailure, now};

type OnTransferred = Box<dyn FnOnce(Result<MemberAnswer, ClientFailure>) + Send>;

/// The delay before a failed transfer is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl Client {
    /// Transfers leadership to another voter. The transfer is done when that voter leads, whichever member
    /// led before. One attempt lasts an election timeout at most, and a disk may be slower than that, so the
    /// client retries until `timeout` is over.
    pub fn transfer(
        &self,
        to: NodeId,
        timeout: Duration,
        done: impl FnOnce(Result<MemberAnswer, ClientFailure>) + Send + 'static,
    ) {
        transfer_unless_leading(self, to, now() + timeout, Box::new(done));
    }
}

/// Requests the transfer, unless the member leads already.
fn transfer_unless_leading(client: &Client, to: NodeId, deadline: Instant, done: OnTransferred) {
    let again = client.clone();
    client.ask(MemberRequest::Members, deadline - now(), move |answer| match answer {
        Ok(MemberAnswer::Members { leader: Some(leader), .. }) if leader == to => {
            done(Ok(MemberAnswer::Done));
        }
        Ok(_) => hand_over(&again, to, deadline, done),
        Err(failure) => done(Err(failure)),
    });
}

fn hand_over(client: &Client, to: NodeId, deadline: Instant, done: OnTransferred) {
    let again = client.clone();
    client.ask(MemberRequest::Transfer(to), deadline - now(), move |answer| {
        let failure = match answer {
            Ok(MemberAnswer::Transferred { leader, .. }) if leader == to => {
                return done(Ok(MemberAnswer::Done));
            }
            // An earlier attempt has succeeded, or the voter won an election without the transfer.
            Err(ClientFailure::NotLeader { leader, .. }) if leader == Some(to) => {
                return done(Ok(MemberAnswer::Done));
            }
            // Another member was elected, or the old leader was re-elected.
            Ok(_) => ClientFailure::Unknown,
            Err(failure) => failure,
        };
        let is_transient = matches!(failure, ClientFailure::Unknown | ClientFailure::Unavailable(_));
        if is_transient && deadline > now() + RETRY_DELAY && !again.is_closed() {
            let inner = again.inner.clone();
            inner
                .leases
                .run_later(&inner, RETRY_DELAY, move |_| transfer_unless_leading(&again, to, deadline, done));
        } else {
            done(Err(failure));
        }
    });
}
