//! A member's clock, and the alarm that wakes its thread.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use coterie_core::base::time::Instant;
use tokio::time::{Instant as Moment, Sleep, sleep_until};

use super::inbox::Inbox;
pub(super) use crate::system::{now, unix_time};

/// The alarm that wakes a member's thread.
pub(super) struct ThreadAlarm(Pin<Box<Sleep>>);

impl ThreadAlarm {
    pub(super) fn new() -> Self {
        Self(Box::pin(sleep_until(Moment::now())))
    }

    /// Waits until an input arrives or the deadline `next` passes. May return early.
    pub(super) async fn wait(&mut self, next: Instant, inbox: &Inbox) {
        // `next` may be `Instant::NEVER`, so limit the wait to about 12 days. Returning early is allowed.
        let at = Moment::now() + next.since(now()).min(Duration::from_secs(1 << 20));
        let Self(sleep) = self;
        // Do not reset the timer if it would fire only slightly early. An early wake-up costs less than
        // resetting the timer every time.
        if sleep.is_elapsed() || at < sleep.deadline() || at > sleep.deadline() + Duration::from_millis(20) {
            sleep.as_mut().reset(at);
        }
        let mut has_waited = false;
        let note_wait = poll_fn(|_| {
            has_waited = true;
            Poll::<()>::Pending
        });
        tokio::select! {
            biased;
            () = inbox.news() => {}
            () = sleep.as_mut() => {}
            () = note_wait => {}
        }
        // If the wait ended at once, the runtime has not polled for network events. Yield, so that it does.
        if !has_waited {
            tokio::task::yield_now().await;
        }
    }
}

/// Lets the ready tasks run. Unlike [`tokio::task::yield_now`], this does not poll for network events, which
/// takes a system call.
pub(super) async fn yield_to_ready_tasks() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        // The task goes to the end of the runtime's queue.
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
