//! Tells an outage, in which no member answers, from an election, in which members answer but have no leader.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use coterie_core::replica::asks::MemberRequest;

use super::calls::ClientInner;
use super::{Client, ClientFailure, OnDone};
use crate::system::locked;

/// Checks are moved back to multiples of this time, so that those of many calls share one wake-up.
const CHECK_NANOS: u64 = 50_000_000;

impl Client {
    /// Waits until any member answers, even one without a leader.
    pub fn ping(&self, timeout: Duration, done: impl OnDone<()>) {
        self.inner.submit(timeout, MemberRequest::Members, |inner, reply| match reply {
            // After a lost connection, requests are held back until a member with a leader has named its cluster.
            Err(error) if !inner.transport.is_in_contact() => done(Err(error.into())),
            _ => done(Ok(())),
        });
    }

    /// Returns the callback for a call. `done` gets its result, or an unknown outcome if the client is in contact with
    /// no member after `max_silence`. The call then goes on.
    pub fn unless_down<T, D: OnDone<T>>(&self, max_silence: Duration, done: D) -> impl OnDone<T> + use<T, D> {
        let waiting = Arc::new(Mutex::new(Some(done)));
        self.inner.check_contact_later(max_silence, Arc::clone(&waiting));
        move |result| locked(&waiting).take().map_or((), |done| done(result))
    }
}

impl ClientInner {
    fn check_contact_later<T>(
        self: &Arc<Self>,
        max_silence: Duration,
        waiting: Arc<Mutex<Option<impl OnDone<T>>>>,
    ) {
        let pause = max_silence.saturating_sub(Duration::from_nanos(self.now().as_nanos() % CHECK_NANOS));
        self.run_later(pause, move |inner| {
            if locked(&waiting).is_none() || inner.is_closed() {
                return;
            }
            if inner.transport.is_in_contact() {
                inner.check_contact_later(max_silence, waiting);
            } else if let Some(done) = locked(&waiting).take() {
                done(Err(ClientFailure::Unknown(inner.transport.trouble())));
            }
        });
    }
}
