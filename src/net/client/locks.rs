//! Locks and elections. Each contender has a position in a queue, and loses it when its lease ends.
//!
//! A client leaves a queue by sending a command. A deadline would not be enough, because it cannot cancel an
//! acquire command that is still in transit.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::time::Instant;
use coterie_core::store::{CommandOutcome, LeaseId, LockKind, Revision, StoreCommand, StoreRefusal};

use super::calls::{CallHandler, CallResult, ClientInner};
use super::leases::{LeaseClaim, LeaseKind};
use super::{Client, ClientFailure, Lost, OnDone};
use crate::system::locked;

/// The options for acquiring a lock or a permit, or running for election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcquireOptions {
    /// The kind of lock, permit or election.
    pub lock_kind: LockKind,
    /// The name of the lock, election or semaphore.
    pub name: Bytes,
    /// The value of the holder's key. For a semaphore, this is the number of permits.
    pub value: Bytes,
    /// The time to live of the lease: how long the lock stays held if the client cannot renew the lease.
    pub ttl: Duration,
    /// If true, the lock counts as held during an outage of any length, until a member reports that the lock
    /// has ended. Another client may already hold the lock by then. So use this option only to keep the
    /// lease's keys alive, not for mutual exclusion.
    pub outlasts_outages: bool,
    /// Whether to wait in the queue until the lock is granted or the acquisition is [cancelled](Acquisition::cancel).
    pub wait: bool,
    /// How long to wait for a member's answer. If `wait` is true, this applies only after [`Acquisition::time_out`].
    pub timeout: Duration,
}

/// A lock that is held. Dropping the value releases the lock, unless [`HeldLock::keep`] was called.
pub struct HeldLock {
    claim: LeaseClaim,
    lost: Arc<Lost>,
    kept: bool,
}

/// An in-progress attempt to acquire a lock.
pub struct Acquisition {
    inner: Arc<ClientInner>,
    acquire: AcquireOptions,
    deadline: Instant,
    progress: Mutex<AcquireState>,
}

struct AcquireState {
    /// The callback. `None` once it was called or the acquisition was cancelled.
    done: Option<CallHandler<Option<HeldLock>>>,
    /// The lease that the client's position in the lock's queue is tied to.
    lease: Option<LeaseId>,
    /// When the client most recently joined the queue.
    since: Instant,
    tries: u32,
    /// Whether the caller's wait is over. From then on, the client only asks whether the lock is free.
    is_timed_out: bool,
    /// Whether the client has asked to leave the queue, while its acquire command for `lease` is still pending.
    is_leaving: bool,
}

/// The maximum number of attempts to join a lock's queue, if the position is lost soon after each attempt.
const TRIES_MAX: u32 = 8;

/// The count of attempts is reset if the client kept its position in the queue for longer than this.
const TRIES_RESET_AFTER: Duration = Duration::from_secs(1);

/// The timeout of one request to release a lock or a place in its queue.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before retrying a failed acquisition or release.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The longest time that the client waits for a member's answer after the caller's own wait is over.
const LAST_ANSWER_MAX: Duration = Duration::from_secs(5);

impl Client {
    /// Acquires a lock. `done` receives the held lock, or `None` if the lock is held elsewhere and `wait` is
    /// false.
    pub fn acquire(&self, acquire: AcquireOptions, done: impl OnDone<Option<HeldLock>>) -> Arc<Acquisition> {
        let progress = AcquireState {
            done: Some(Box::new(done)),
            lease: None,
            since: self.inner.now(),
            tries: 0,
            is_timed_out: false,
            is_leaving: false,
        };
        let acquisition = Arc::new(Acquisition {
            inner: Arc::clone(&self.inner),
            // A waiting client has no deadline. It leaves the queue only by an explicit request, never because a
            // deadline has passed at some member.
            deadline: if acquire.wait { Instant::NEVER } else { self.inner.now() + acquire.timeout },
            acquire,
            progress: Mutex::new(progress),
        });
        acquisition.begin();
        acquisition
    }
}

impl Acquisition {
    /// Cancels the acquisition: gives up the place in the queue, or the lock if it was granted already, and
    /// never calls `done`. Returns `false`, and does nothing, if `done` was called before.
    pub fn cancel(&self) -> bool {
        self.withdraw().is_some()
    }

    /// Ends the wait for the lock. `done` receives `None` only once a member has said that the lock is held, because the
    /// time may have gone into connecting. It receives a free lock, and [`ClientFailure::Unanswered`] if no member answers.
    ///
    /// A simulated client [cancels](Self::cancel) instead, so that seeds keep their runs. Returns whether it has done so.
    pub fn time_out(self: &Arc<Self>) -> bool {
        if self.inner.transport.is_simulated() {
            return self.cancel();
        }
        let mut progress = locked(&self.progress);
        let lease = progress.lease.filter(|_| progress.done.is_some());
        progress.is_timed_out = true;
        progress.is_leaving = lease.is_some();
        drop(progress);
        // The answer to the pending acquire command then tells whether the client had to queue.
        if let Some(lease) = lease {
            self.claim(lease).leave_queue();
        }
        let was_unavailable = self.inner.transport.trouble().is_some();
        self.await_last_answer(self.inner.now() + self.acquire.timeout.min(LAST_ANSWER_MAX), was_unavailable);
        false
    }

    fn await_last_answer(self: &Arc<Self>, until: Instant, was_unavailable: bool) {
        let transport = &self.inner.transport;
        let failure = if self.inner.is_closed() {
            self.inner.stopped()
        } else if transport.is_unavailable() || until <= self.inner.now() {
            let silent = || "no majority of the members answered in time".to_owned();
            let why = self.inner.silent_host().or_else(|| transport.trouble()).unwrap_or_else(silent);
            ClientFailure::Unanswered { why, was_unavailable }
        } else {
            // The task must not keep a dropped client alive. A pending request keeps the acquisition alive.
            let this = Arc::downgrade(self);
            return self.inner.run_later(RETRY_DELAY.min(until - self.inner.now()), move |_| {
                if let Some(this) = this.upgrade().filter(|this| locked(&this.progress).done.is_some()) {
                    this.await_last_answer(until, was_unavailable);
                }
            });
        };
        if let Some(done) = self.withdraw() {
            done(Err(failure));
        }
    }

    /// Takes the callback and leaves the queue, unless the callback was taken before.
    fn withdraw(&self) -> Option<CallHandler<Option<HeldLock>>> {
        let mut progress = locked(&self.progress);
        // This and `finish` race to take the callback. The one that gets it decides the outcome.
        let done = progress.done.take()?;
        let lease = progress.lease.filter(|_| !progress.is_leaving);
        drop(progress);
        if let Some(lease) = lease {
            self.claim(lease).leave_queue();
        }
        Some(done)
    }

    fn claim(&self, lease: LeaseId) -> LeaseClaim {
        LeaseClaim { inner: Arc::clone(&self.inner), lease, name: self.acquire.name.clone() }
    }

    fn begin(self: &Arc<Self>) {
        let this = Arc::clone(self);
        let AcquireOptions { ref name, ttl, outlasts_outages, .. } = self.acquire;
        let kind = LeaseKind { ttl, outlasts_outages };
        self.inner.claim_lease(name.clone(), kind, self.deadline, move |lease| match lease {
            Ok(lease) => this.queue(lease),
            Err(failure) => this.fail(failure),
        });
    }

    /// Joins the queue again after the client has lost its position. Fails after too many attempts.
    fn begin_again(self: &Arc<Self>) {
        let mut progress = locked(&self.progress);
        progress.lease = None;
        progress.is_leaving = false;
        // A client that waits a long time may lose its position now and then, so only losses in quick succession are
        // counted.
        if self.inner.now() - progress.since > TRIES_RESET_AFTER {
            progress.tries = 0;
        }
        let again = progress.tries < TRIES_MAX && progress.done.is_some() && self.deadline > self.inner.now();
        drop(progress);
        if again { self.begin() } else { self.finish(Err(ClientFailure::LeaseLost)) }
    }

    fn queue(self: &Arc<Self>, lease: LeaseId) {
        let AcquireOptions { lock_kind, name, value, .. } = self.acquire.clone();
        let mut progress = locked(&self.progress);
        // The acquisition was cancelled while the lease was being requested, so give the lease back unused.
        if progress.done.is_none() {
            drop(progress);
            return self.claim(lease).leave();
        }
        progress.lease = Some(lease);
        progress.since = self.inner.now();
        progress.tries += 1;
        let wait = self.acquire.wait && !progress.is_timed_out;
        drop(progress);
        // The label goes first, so that it is there as soon as the contender is.
        if matches!(lock_kind, LockKind::Election | LockKind::Permit) {
            self.inner.label(lease, self.deadline);
        }
        let command = StoreCommand::AcquireFor { lock_kind, name, lease, value, wait };
        let this = Arc::clone(self);
        self.inner.command(&command, self.deadline, move |answer| this.answered(lease, answer));
    }

    fn answered(self: &Arc<Self>, lease: LeaseId, answer: CallResult) {
        let claim = self.claim(lease);
        match answer.map(|answer| answer.reply) {
            Ok(CommandOutcome::Locked { key, token }) => self.granted(claim, key, token),
            // The client has left the queue, in which it had to wait.
            Ok(CommandOutcome::Released { .. }) if locked(&self.progress).is_leaving => {
                claim.leave();
                self.finish(Ok(None));
            }
            // An operator has deleted the key of this client's queue entry, so the client joins the queue again.
            Ok(CommandOutcome::Released { .. }) => {
                claim.leave();
                self.begin_again();
            }
            // The lease ended before the lock was granted. The caller has not relied on the lock yet, so the
            // client rejoins the queue with another lease.
            Err(ClientFailure::Refused(StoreRefusal::LeaseNotFound)) => {
                self.inner.leases.lose(lease);
                self.begin_again();
            }
            // The command may already have added the lease to the queue, or may still do so.
            Err(unknown @ ClientFailure::Unknown(_)) => {
                claim.update(|used| used.outcome_unknown = true);
                claim.give_back();
                self.fail(unknown);
            }
            Ok(CommandOutcome::Held { .. }) => {
                claim.leave();
                self.finish(Ok(None));
            }
            Err(failure) => {
                claim.leave();
                self.fail(failure);
            }
            Ok(_) => {
                claim.give_back();
                let bug = "the answer to the request for a lock has the wrong type";
                self.finish(Err(ClientFailure::Internal(bug)));
            }
        }
    }

    /// Handles a lock that the members have granted to this lease. The lock is held only if the lease is still valid.
    fn granted(self: &Arc<Self>, claim: LeaseClaim, key: Bytes, token: Revision) {
        let lost = Arc::new(Lost::new(&self.inner, claim.lease, key, token));
        if !claim.confirm(&lost) {
            claim.give_back();
            return self.begin_again();
        }
        // A lock that is not handed to the caller is dropped, which releases it.
        let held = HeldLock { claim, lost, kept: false };
        let mut progress = locked(&self.progress);
        if progress.is_leaving {
            // The lock was free, but the command to leave the queue is on its way.
            drop(progress);
            drop(held);
            return self.begin_again();
        }
        let done = progress.done.take();
        drop(progress);
        if let Some(done) = done {
            done(Ok(Some(held)));
        }
    }

    /// Ends the acquisition after a failure. A client that waits for the lock outlasts any outage, so it tries again.
    fn fail(self: &Arc<Self>, failure: ClientFailure) {
        let is_outage = matches!(failure, ClientFailure::Unavailable(_) | ClientFailure::Unknown(_));
        if self.inner.is_closed() {
            self.finish(Err(self.inner.stopped()));
        } else if is_outage && self.acquire.wait && locked(&self.progress).done.is_some() {
            let this = Arc::clone(self);
            let mut progress = locked(&self.progress);
            progress.lease = None;
            progress.is_leaving = false;
            drop(progress);
            self.inner.run_later(RETRY_DELAY, move |_| this.begin());
        } else {
            self.finish(Err(failure));
        }
    }

    fn finish(&self, result: Result<Option<HeldLock>, ClientFailure>) {
        let done = locked(&self.progress).done.take();
        if let Some(done) = done {
            done(result);
        }
    }
}

impl HeldLock {
    /// Returns the client that holds the lock.
    pub fn client(&self) -> Client {
        Client { inner: Arc::clone(&self.claim.inner) }
    }

    /// The fencing token, which is greater than the token of every earlier holder.
    pub fn token(&self) -> Revision {
        self.lost.token
    }

    /// The holder's key. The key exists exactly as long as the lock is held.
    pub fn key(&self) -> &Bytes {
        &self.lost.key
    }

    /// The lease on which the lock depends.
    pub const fn lease(&self) -> LeaseId {
        self.claim.lease
    }

    /// Returns the object that reports the loss of the lock.
    pub const fn lost(&self) -> &Arc<Lost> {
        &self.lost
    }

    /// Keeps the lock held when this value is dropped.
    pub const fn keep(&mut self) {
        self.kept = true;
    }

    /// Releases the lock. `done` receives whether the lock was held until then. If the request fails, the
    /// client keeps retrying.
    pub fn release(mut self, timeout: Duration, done: impl OnDone<bool>) {
        // Set `kept`, because otherwise dropping `self` would release the lock a second time.
        self.kept = true;
        self.unlock(timeout, done);
    }

    fn unlock(&self, timeout: Duration, done: impl OnDone<bool>) {
        // Call `is_lost` first, because it no longer checks the lease once `settle` has been called.
        let is_lost = self.lost.is_lost();
        self.lost.settle();
        self.claim.update(|used| used.lost = None);
        // A lost lock needs no release command, because its key is already deleted or will be deleted with its lease.
        if is_lost {
            self.claim.leave();
            done(Ok(false));
        } else {
            self.claim.release(timeout, done);
        }
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        if !self.kept {
            self.unlock(RELEASE_TIMEOUT, drop);
        }
    }
}

impl LeaseClaim {
    /// Releases the lock, or the position in its queue, in the background.
    fn give_back(&self) {
        self.release(RELEASE_TIMEOUT, drop);
    }

    /// Releases the lock, or the position in its queue, and retries as long as the client has the lease. `done`
    /// receives the result of the first attempt.
    fn release(&self, timeout: Duration, done: impl OnDone<bool>) {
        self.send_release(timeout, |claim, answer| {
            if answer.is_ok() {
                claim.leave();
            } else if claim.inner.leases.contains(claim.lease) {
                // The failed command may still take effect, and release the lock after this lease has reacquired it.
                claim.update(|used| used.outcome_unknown = true);
                // The retry task must not capture `claim`, because that would keep a dropped client alive.
                let Self { inner, lease, name } = claim;
                inner.run_later(RETRY_DELAY, move |inner| {
                    if inner.leases.contains(lease) {
                        Self { inner: Arc::clone(inner), lease, name }.give_back();
                    }
                });
            }
            done(answer.map(|answer| answer.reply == CommandOutcome::Released { was_queued: true }));
        });
    }

    /// Leaves the queue while this client's acquire command is still pending. Leaving makes the members
    /// answer that command. If leaving fails, the client releases the lock as soon as it is granted.
    fn leave_queue(&self) {
        // Keep the lease reserved until the members have answered this release command too. Otherwise the
        // command could release the lock after this lease has reacquired it.
        self.update(|used| used.count += 1);
        self.send_release(RELEASE_TIMEOUT, |claim, answer| {
            claim.update(|used| used.outcome_unknown |= matches!(answer, Err(ClientFailure::Unknown(_))));
            claim.leave();
        });
    }

    fn send_release(&self, timeout: Duration, done: impl FnOnce(Self, CallResult) + Send + 'static) {
        let claim = self.clone();
        let command = StoreCommand::Release { name: self.name.clone(), lease: self.lease };
        self.inner.command(&command, self.inner.now() + timeout, |answer| done(claim, answer));
    }
}
