//! Watches, which deliver the events for a range of keys in batches and without gaps.
//!
//! A watch's position in the history is a revision. The watch asks any member for the events after that
//! position. It keeps asking whether or not a caller is waiting for events, so its position advances even
//! while its keys do not change. The watch pauses only when it has buffered [`READY_BYTES_MAX`] of
//! undelivered events. If the members compact the history past its position meanwhile, the watch fails.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use coterie_core::base::time::Instant;
use coterie_core::replica::Consistency;
use coterie_core::replica::asks::MemberResult;
use coterie_core::store::{
    CommandOutcome, KeyEvent, KeyRange, Revision, StoreAnswer, StoreQuery, WatchQuery,
};

use super::calls::{CallHandler, CallResult, ClientInner};
use super::{Client, ClientFailure, OnDone};
use crate::system::locked;

/// A batch of a watch's events, with no gaps up to the revision `next`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventBatch {
    /// The events, in the order of their revisions.
    pub events: Vec<KeyEvent>,
    /// The revision from which the watch continues. All events before it have been delivered.
    pub next: Revision,
}

/// A watch of a range of keys.
pub struct Watcher {
    inner: Arc<ClientInner>,
    /// The keys and the options. Each request sets its own `from` and `wait`.
    query: WatchQuery,
    /// The number that identifies the watch in its transport.
    number: u64,
    progress: Mutex<WatchState>,
}

#[derive(Default)]
struct WatchState {
    /// The revision from which the watch continues. `None` means that the watch starts at the current
    /// revision, and that no member has reported that revision yet.
    next: Option<Revision>,
    asking: bool,
    /// The callback to run once the watch's start revision is known.
    begun: Option<CallHandler<()>>,
    waiter: Option<BatchWaiter>,
    /// The events or the error that arrived while no caller was waiting.
    ready: Option<Result<EventBatch, ClientFailure>>,
    /// The error that has ended the watch for good.
    failure: Option<ClientFailure>,
    is_closed: bool,
}

/// The callback that waits for the next batch, and a reference that keeps the watch alive until then.
struct BatchWaiter {
    done: CallHandler<Option<EventBatch>>,
    _watcher: Arc<Watcher>,
}

/// If no event arrives for this long, the watch advances its position to the current revision. The members
/// can then compact the older history without breaking the watch.
const POLL: Duration = Duration::from_secs(10);
/// The deadlines of watch requests are rounded up to a multiple of this interval.
const GRID: Duration = Duration::from_secs(1);

/// The watch stops requesting events once it has buffered this many bytes of undelivered events. A single
/// answer may exceed this size.
const READY_BYTES_MAX: usize = 1 << 20;

impl Client {
    /// Watches keys, starting at revision `from`, or at the current revision if `from` is `None`.
    pub fn watch(&self, keys: KeyRange, from: Option<Revision>, previous: bool) -> Arc<Watcher> {
        self.begin_watch(WatchQuery { keys, from: 0, previous, wait: false, places: false }, from)
    }

    /// Watches the queue of a lock or an election. The watch reports each change to the queue and to the keys
    /// under `name/`.
    pub fn watch_queue(&self, name: &[u8], from: Option<Revision>) -> Arc<Watcher> {
        let keys = KeyRange::prefix([name, b"/"].concat().into());
        self.begin_watch(WatchQuery { keys, from: 0, previous: false, wait: false, places: true }, from)
    }

    fn begin_watch(&self, query: WatchQuery, from: Option<Revision>) -> Arc<Watcher> {
        let inner = Arc::clone(&self.inner);
        let number = inner.watches.fetch_add(1, Ordering::Relaxed);
        let progress = Mutex::new(WatchState { next: from, ..WatchState::default() });
        let watcher = Arc::new(Watcher { inner, query, number, progress });
        watcher.ask_if_idle();
        // A simulated cluster is never restored, and its seeds depend on the number of requests.
        if let Some(from) = from.filter(|from| *from > self.inner.seen() + 1 && !self.is_simulated()) {
            watcher.fail_if_ahead(from);
        }
        watcher
    }
}

impl Watcher {
    /// Ends the watch with an error if the cluster has not reached the revision before `from`. The caller has then
    /// saved it with another cluster, or before a rollback, and would miss the changes until that revision.
    fn fail_if_ahead(self: &Arc<Self>, from: Revision) {
        let present = StoreQuery::Watch(WatchQuery { from: 0, wait: false, ..self.query.clone() });
        let this = Arc::downgrade(self);
        self.inner.query(&present, Consistency::Lease, self.inner.now() + POLL, move |answer| {
            let Some(this) = this.upgrade().filter(|this| !locked(&this.progress).is_closed) else { return };
            match answer {
                Ok(StoreAnswer { revision, .. }) if revision + 1 < from => this.fail(ClientFailure::Stopped(format!(
                    "the watch begins at revision {from}, but the cluster is only at revision {revision}: it has \
                     lost data, or is another cluster. Read the keys anew, and watch from their revision + 1"
                ))),
                Err(ClientFailure::Unavailable(_)) => this.fail_if_ahead(from),
                _ => {}
            }
        });
    }

    /// Gives an error to the waiting caller, and to all later ones.
    fn fail(&self, failure: ClientFailure) {
        let mut progress = locked(&self.progress);
        progress.failure = Some(failure.clone());
        let waiter = progress.waiter.take();
        drop(progress);
        if let Some(waiter) = waiter {
            (waiter.done)(Err(failure));
        }
    }

    /// Returns the client that the watch belongs to.
    pub fn client(&self) -> Client {
        Client { inner: Arc::clone(&self.inner) }
    }

    /// Waits for the next batch. `done` receives `None` when the watch was closed. Only one caller can wait
    /// at a time.
    pub fn next(self: &Arc<Self>, done: impl OnDone<Option<EventBatch>>) {
        let mut progress = locked(&self.progress);
        if progress.is_closed {
            drop(progress);
            done(Ok(None));
        } else if let Some(failure) = progress.failure.clone() {
            drop(progress);
            done(Err(failure));
        } else if let Some(ready) = progress.ready.take() {
            drop(progress);
            // Resume requesting events, in case a full buffer had paused the watch. After an error, the watch
            // resumes only when a caller waits again.
            if ready.is_ok() {
                self.ask_if_idle();
            }
            done(ready.map(Some));
        } else if progress.waiter.is_some() {
            drop(progress);
            done(Err(ClientFailure::Rejected("another call is already waiting for this watch".to_owned())));
        } else {
            progress.waiter = Some(BatchWaiter { done: Box::new(done), _watcher: Arc::clone(self) });
            drop(progress);
            self.ask_if_idle();
        }
    }

    /// Waits until the watch's start revision is known. No event after that revision is missed. Only one
    /// caller can wait at a time.
    pub fn begun(&self, done: impl OnDone<()>) {
        let mut progress = locked(&self.progress);
        if progress.next.is_none() && progress.ready.is_none() && !progress.is_closed {
            progress.begun = Some(Box::new(done));
        } else {
            drop(progress);
            done(Ok(()));
        }
    }

    /// Cancels the pending wait. The next batch is kept for the next caller. Returns whether a caller was waiting.
    pub fn cancel(&self) -> bool {
        let waiter = locked(&self.progress).waiter.take();
        waiter.is_some()
    }

    /// Puts an undelivered batch back into the buffer. The next caller receives it ahead of any newer events.
    pub fn put_back(&self, mut batch: EventBatch) {
        let mut progress = locked(&self.progress);
        // A stored error is dropped, because it will recur on the watch's next request.
        if let Some(Ok(since)) = progress.ready.take() {
            batch.events.extend(since.events);
            batch.next = since.next;
        }
        progress.ready = Some(Ok(batch));
    }

    /// Returns the revision at which a new watch must start in order to miss no events, if that revision is known.
    pub fn next_revision(&self) -> Option<Revision> {
        let progress = locked(&self.progress);
        match &progress.ready {
            // The watch's position is already past the buffered events, but a new watch must deliver them.
            Some(Ok(batch)) => batch.events.first().map(|event| event.entry.mod_revision),
            _ => progress.next,
        }
    }

    /// Closes the watch. Waiting callers are notified.
    pub fn close(&self) {
        let mut progress = locked(&self.progress);
        progress.is_closed = true;
        progress.ready = None;
        let waiter = progress.waiter.take();
        let begun = progress.begun.take();
        drop(progress);
        self.inner.transport.unwatch(self.number);
        if let Some(begun) = begun {
            begun(Err(self.inner.stopped()));
        }
        if let Some(waiter) = waiter {
            (waiter.done)(Ok(None));
        }
    }

    fn ask_if_idle(self: &Arc<Self>) {
        let mut progress = locked(&self.progress);
        // Two requests from the same position would deliver the same events twice.
        if !progress.asking && progress.has_room() {
            progress.asking = true;
            drop(progress);
            self.ask(true);
        }
    }

    /// Asks for events. With `wait`, the member answers once there are events. If the transport
    /// supports subscriptions, the member then pushes each further batch without another request.
    fn ask(self: &Arc<Self>, wait: bool) {
        self.ask_or_subscribe(wait, wait);
    }

    fn ask_or_subscribe(self: &Arc<Self>, wait: bool, subscribe: bool) {
        let from = locked(&self.progress).next;
        // The callback holds only a weak reference to the watch. If the watch is dropped, the current request
        // is its last one.
        let this: Weak<Self> = Arc::downgrade(self);
        // Given a start revision, any member can serve the watch, because every member eventually applies all events.
        // Without one, the watch needs the current revision, which only a quorum or a leader with a lease can confirm.
        let consistency = if from.is_some() { Consistency::Stale } else { Consistency::Lease };
        let mut watch = self.query.clone();
        watch.from = from.unwrap_or(0);
        watch.wait = wait && from.is_some();
        if subscribe && from.is_some() && self.subscribe(&watch) {
            return;
        }
        // Round the deadlines, so that thousands of waiting watches expire together. One scan for expired
        // requests then finds them all, and a scan costs the same no matter how many it finds.
        let deadline = Instant::from_nanos(
            (self.inner.now() + POLL).as_nanos().next_multiple_of(GRID.as_nanos() as u64),
        );
        self.inner.transport.expect_events();
        self.inner.query(&StoreQuery::Watch(watch), consistency, deadline, move |answer| {
            let Some(this) = this.upgrade() else { return };
            if let Some(wait) = this.answered(wait, answer) {
                this.ask(wait);
            }
        });
    }

    /// Subscribes to events, which the member then sends as they happen. Returns `false` if the transport
    /// does not support subscriptions.
    fn subscribe(self: &Arc<Self>, watch: &WatchQuery) -> bool {
        let this: Weak<Self> = Arc::downgrade(self);
        // Collects the events of a large answer that arrives in pieces. If the connection ends, they are
        // dropped and requested again.
        let mut pieces = Vec::new();
        let hear = move |reply: MemberResult| {
            let Some(this) = this.upgrade() else { return false };
            let mut answer = this.inner.queried(reply);
            // A `next` of 0 marks a piece that is not the last one.
            if let Ok(StoreAnswer { reply: CommandOutcome::Events { events, next }, .. }) = &mut answer
                && (*next == 0 || !pieces.is_empty())
            {
                pieces.append(events);
                if *next == 0 {
                    return true;
                }
                *events = std::mem::take(&mut pieces);
            }
            if answer.as_ref().is_err_and(ClientFailure::is_brief_overload) {
                // Switch to a plain request, because plain requests back off and retry, and subscriptions do not.
                this.ask_or_subscribe(true, false);
                return false;
            }
            let goes_on = answer.is_ok();
            let more = this.answered(true, answer).is_some();
            if more && !goes_on {
                // The connection has ended. The watch goes on over the next one, from its current position.
                this.ask(true);
            }
            more && goes_on
        };
        self.inner.transport.watch(self.number, watch, Box::new(hear))
    }

    /// Handles an answer. Returns `None` if the watch should stop asking. Otherwise returns whether the next request
    /// waits for events (`true`) or only fetches the current revision (`false`).
    fn answered(self: &Arc<Self>, waited: bool, answer: CallResult) -> Option<bool> {
        let mut progress = locked(&self.progress);
        // Do not report a timeout to the `begun` callback, because the watch retries the request.
        if let Some(begun) = progress.begun.take_if(|_| !matches!(answer, Err(ClientFailure::Unavailable(_))))
        {
            if let Ok(StoreAnswer { reply: CommandOutcome::Events { next, .. }, .. }) = &answer {
                // Set the position before running the callback, because the callback may read the position.
                progress.next = progress.next.or(Some(*next));
            }
            drop(progress);
            begun(answer.as_ref().map(|_| ()).map_err(Clone::clone));
            progress = locked(&self.progress);
        }
        let result = match answer.map(|answer| answer.reply) {
            Ok(CommandOutcome::Events { events, next }) => {
                // An answer from a member that lags behind must not move the position back.
                let next = progress.next.map_or(next, |before| before.max(next));
                progress.next = Some(next);
                if events.is_empty() {
                    return progress.continue_if_room(true);
                }
                Ok(EventBatch { events, next })
            }
            Ok(_) => Err(ClientFailure::Internal("the answer to the request for a watch has the wrong type")),
            // There were no events within the timeout, so the watch asks for the current revision.
            Err(ClientFailure::Unavailable(_)) => return progress.continue_if_room(!waited),
            Err(failure) => Err(failure),
        };
        let failed = result.is_err();
        let handed = if let Some(waiter) = progress.waiter.take() {
            Some((waiter, result))
        } else {
            progress.keep(result);
            None
        };
        // After an error the watch stops asking. It resumes when a caller has received the buffered result and waits
        // again.
        let then = if failed { None } else { progress.continue_if_room(true) };
        progress.asking = then.is_some();
        drop(progress);
        // The callback runs without the lock, because it may call `next` or `put_back`.
        if let Some((waiter, result)) = handed {
            (waiter.done)(result.map(Some));
        }
        then
    }
}

/// A watch ends when it is dropped.
impl Drop for Watcher {
    fn drop(&mut self) {
        self.inner.transport.unwatch(self.number);
    }
}

impl WatchState {
    /// Returns `Some(wait)` if the watch should keep asking, and `None` if there is no room for more events.
    fn continue_if_room(&mut self, wait: bool) -> Option<bool> {
        self.asking = self.has_room();
        self.asking.then_some(wait)
    }

    /// Whether there is room for more events.
    fn has_room(&self) -> bool {
        match &self.ready {
            _ if self.is_closed => false,
            None => true,
            Some(Ok(batch)) => batch.events.iter().map(KeyEvent::weight).sum::<usize>() < READY_BYTES_MAX,
            Some(Err(_)) => false,
        }
    }

    /// Keeps a batch or an error for the next caller.
    fn keep(&mut self, result: Result<EventBatch, ClientFailure>) {
        match (&mut self.ready, result) {
            _ if self.is_closed => {}
            (Some(Ok(before)), Ok(batch)) => {
                before.events.extend(batch.events);
                before.next = batch.next;
            }
            // Drop this error. It will recur when the watch asks again, after a caller has received the earlier result.
            (Some(_), Err(_)) => {}
            (ready, result) => *ready = Some(result),
        }
    }
}
