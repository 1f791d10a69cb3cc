//! The clock and the alarm of members.

use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant as Moment, Sleep, sleep_until};

use super::inbox::Inbox;
pub(super) use crate::base::system::{now, since_1970};
use crate::base::time::Instant;

/// The alarm that wakes a member's thread.
pub(super) struct ThreadAlarm(Pin<Box<Sleep>>);

impl ThreadAlarm {
    pub(super) fn new() -> Self {
        Self(Box::pin(sleep_until(Moment::now())))
    }

    /// Waits until there is an input or the time is `next`. May return early.
    pub(super) async fn wait(&mut self, next: Instant, inbox: &Inbox) {
        // `next` may be `Instant::NEVER`. The wait is cut to about 12 days, because returning early is
        // allowed.
        let at = Moment::now() + next.since(now()).min(Duration::from_secs(1 << 20));
        let Self(sleep) = self;
        // Waking up too early costs less than setting the timer again each time.
        if sleep.is_elapsed() || at < sleep.deadline() || at > sleep.deadline() + Duration::from_millis(20) {
            sleep.as_mut().reset(at);
        }
        tokio::select! {
            biased;
            () = inbox.news() => {}
            () = sleep.as_mut() => {}
        }
    }
}
