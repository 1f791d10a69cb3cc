//! The client's leases, and the thread that renews them.
//!
//! The client relies on a lease only while no member could have ended it. That period starts when the latest renewal
//! is sent, and lasts for the time to live minus the maximum clock drift. A lease is also lost when a member reports
//! that it has ended. Nothing that happens to a connection costs a lease.
//!
//! A lease that only keeps keys alive provides no mutual exclusion. The client keeps renewing it through any
//! outage, and treats it as lost only when a member reports that it has ended.
//!
//! [`Lost::is_lost`] checks the lease on every call, because a process that was suspended may call it before any of the
//! client's threads has run again.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::Encode;
use coterie_core::replica::asks::{MemberAnswer, MemberRequest, ReplicaError};
use coterie_core::store::{CommandOutcome, LeaseId, StoreCommand};

use super::calls::ClientInner;
use super::{ClientFailure, Lost, OnDone, now};
use crate::system::locked;

/// The state that a client shares with its renewal thread, which also runs the client's delayed tasks.
#[derive(Default)]
pub(super) struct LeaseRenewer {
    state: Mutex<RenewerState>,
    wakeup: Condvar,
}

#[derive(Default)]
struct RenewerState {
    leases: BTreeMap<LeaseId, ClientLease>,
    /// Leases that are lost, but whose holders were not notified yet.
    over: Vec<(LeaseId, ClientLease)>,
    is_running: bool,
    is_closed: bool,
    /// When the renewal thread wakes up, unless it is notified earlier.
    sleeps_until: Instant,
    /// Delayed tasks, by the time when they are due and the order in which they were submitted.
    delayed_tasks: BTreeMap<(Instant, u64), DelayedTask>,
    delayed_count: u64,
}

type DelayedTask = Box<dyn FnOnce(&Arc<ClientInner>) + Send>;

/// The options of a lease. Two locks can share a lease only if these options are equal.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LeaseKind {
    pub(super) ttl: Duration,
    /// See [`super::AcquireOptions::outlasts_outages`].
    pub(super) outlasts_outages: bool,
}

#[derive(Default)]
struct ClientLease {
    kind: LeaseKind,
    /// The log index of the grant, by which a member recognizes the lease.
    attachment: u64,
    /// The earliest time at which a member could let the lease expire. `Instant::NEVER` if the lease outlasts outages.
    trusted_until: Instant,
    renew_at: Instant,
    renewing: bool,
    /// Whether the lease's [label](super::labels) was sent.
    is_labeled: bool,
    /// The names of the locks that the lease holds or is waiting for.
    names: BTreeMap<Bytes, LeaseUse>,
}

/// The state of one lock that uses a lease.
#[derive(Default)]
pub(super) struct LeaseUse {
    /// The number of unanswered commands for the lock, plus one while the lock is held.
    pub(super) count: u32,
    /// Whether an acquire or release command has an unknown outcome. The command may still take effect, so
    /// this lease must not be reused for this lock.
    pub(super) outcome_unknown: bool,
    /// Set while the lock is held. It tells the holder when the lock is lost.
    pub(super) lost: Option<Arc<Lost>>,
}

/// A handle to one lock's [`LeaseUse`] in a lease. Dropping the handle does not remove that entry.
#[derive(Clone)]
pub(super) struct LeaseClaim {
    pub(super) inner: Arc<ClientInner>,
    pub(super) lease: LeaseId,
    pub(super) name: Bytes,
}

/// A lease is renewed after a third of its time to live, so that it survives the loss of one renewal.
const RENEWALS: u32 = 3;

/// A lease may be renewed up to `ttl / TOGETHER` early, so that it shares a batch with other leases that are
/// due. This lets the renewal thread wake up less often.
const TOGETHER: u32 = 30;

/// The maximum number of unused leases with the same time to live. Any further unused leases are revoked.
const IDLE_MAX: usize = 8;

/// Clocks are assumed to drift apart by less than 1 / 2^7, which is 0.8 %. The client subtracts that fraction
/// from a lease's time to live.
const DRIFT_SHIFT: u32 = 7;

/// The delay before a failed renewal is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The timeout of the request to revoke a lease.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(2);

impl ClientInner {
    /// Reserves a lease of this kind for `name`. Reuses a lease that is not already in use for `name`, or else requests
    /// a new lease.
    pub(super) fn claim_lease(
        self: &Arc<Self>,
        name: Bytes,
        kind: LeaseKind,
        deadline: Instant,
        done: impl OnDone<LeaseId>,
    ) {
        let time = self.now();
        let mut state = locked(&self.leases.state);
        // Skip leases with less than a quarter of their time to live left. A lease is normally renewed when
        // two thirds are left, so these renewals must be failing, and a new lock would soon be lost.
        let is_healthy = |lease: &ClientLease| lease.trusted_until - time > kind.ttl / 4;
        let is_free = |lease: &ClientLease| lease.kind == kind && !lease.names.contains_key(&name);
        let free = state.leases.iter_mut().find(|(_, lease)| is_free(lease) && is_healthy(lease));
        if let Some((&id, lease)) = free {
            lease.names.entry(name).or_default().count = 1;
            drop(state);
            return done(Ok(id));
        }
        drop(state);
        let grant = move |inner: &Arc<Self>| {
            if !inner.needs_sweep() {
                return inner.grant(name, kind, deadline, done);
            }
            let this = Arc::clone(inner);
            inner.free_dead_holders(deadline, move || this.grant(name, kind, deadline, done));
        };
        if self.transport.member().is_some() {
            return grant(self);
        }
        // Wait for a connection first, because the time to live counts from when the lease is requested. Send
        // a read-only request now, and request the lease when the reply arrives.
        self.submit(deadline - self.now(), MemberRequest::Members, |inner, _| grant(inner));
    }

    /// Requests a new lease, which is reserved for `name`.
    fn grant(self: &Arc<Self>, name: Bytes, kind: LeaseKind, deadline: Instant, done: impl OnDone<LeaseId>) {
        let home = self.settings.grace.map_or(0, |_| self.transport.home());
        self.transport.expect_events();
        let command = StoreCommand::Grant { lease: self.new_lease_id(), ttl: kind.ttl, home };
        self.record_expiry(kind.ttl);
        let asked = self.now();
        let this = Arc::clone(self);
        self.command(&command, deadline, move |answer| {
            done(match answer.map(|answer| answer.reply) {
                Ok(CommandOutcome::Granted { lease, attachment }) => {
                    let mut granted = ClientLease {
                        kind,
                        attachment,
                        trusted_until: if kind.outlasts_outages { Instant::NEVER } else { asked },
                        names: BTreeMap::from([(name, LeaseUse { count: 1, ..LeaseUse::default() })]),
                        ..ClientLease::default()
                    };
                    granted.extend(asked, kind.ttl);
                    this.add_lease(lease, granted);
                    Ok(lease)
                }
                Ok(_) => {
                    Err(ClientFailure::Internal("the answer to the request for a lease has the wrong type"))
                }
                // Report a plain timeout. If the lease was granted after all, it expires unused.
                Err(ClientFailure::Unknown(why)) => {
                    Err(why.map_or_else(|| ReplicaError::TimedOut.into(), ClientFailure::Unavailable))
                }
                Err(failure) => Err(failure),
            });
        });
    }

    fn add_lease(self: &Arc<Self>, id: LeaseId, lease: ClientLease) {
        let ClientLease { attachment, renew_at, .. } = lease;
        let mut state = locked(&self.leases.state);
        state.leases.insert(id, lease);
        self.wake_renewer_by(state, renew_at);
        if self.settings.grace.is_some() {
            self.transport.hold(id, attachment);
        }
    }

    /// Runs `then` on the renewal thread after `pause`, or at once if the client closes. `then` must not block.
    pub(super) fn run_later(
        self: &Arc<Self>,
        pause: Duration,
        then: impl FnOnce(&Arc<Self>) + Send + 'static,
    ) {
        let mut state = locked(&self.leases.state);
        if state.is_closed {
            drop(state);
            return then(self);
        }
        state.delayed_count += 1;
        let at = (self.now() + pause, state.delayed_count);
        state.delayed_tasks.insert(at, Box::new(then));
        self.wake_renewer_by(state, at.0);
    }

    /// Makes the renewal thread wake up no later than `at`. Starts the thread on first use.
    fn wake_renewer_by(self: &Arc<Self>, mut state: MutexGuard<'_, RenewerState>, at: Instant) {
        if !std::mem::replace(&mut state.is_running, true) && !self.transport.is_simulated() {
            // With a strong reference, a client that its user has dropped would renew its leases forever.
            let leases = Arc::clone(&self.leases);
            let inner = Arc::downgrade(self);
            // If no thread can be started, no lease is renewed, and each is lost when it expires by the client's
            // own clock.
            let thread = std::thread::Builder::new().name("coterie-leases".to_owned());
            let _ = thread.spawn(move || leases.run(&inner));
        }
        // Do not notify the thread if it will wake up in time anyway. That saves a context switch.
        if at < state.sleeps_until {
            self.leases.wake(state);
        }
    }

    /// Does the work of the renewal thread, which a simulated client lacks. Returns when the next work is due, or `None`
    /// if there was some.
    pub(super) fn run_due_actions(self: &Arc<Self>) -> Option<Instant> {
        let time = self.now();
        let actions = locked(&self.leases.state).take_actions(time);
        if actions.is_empty() {
            return Some(actions.next);
        }
        actions.run(self);
        None
    }

    /// Whether a lease is valid right now.
    pub(super) fn lease_lives(&self, lease: LeaseId) -> bool {
        let mut state = locked(&self.leases.state);
        let lives = state.leases.get(&lease).is_some_and(|lease| self.trusts(lease));
        // Remove the lease, so that a late renewal cannot revive it after a caller was told that it is lost. The
        // renewal thread notifies the lease's other holders.
        if !lives && let Some(over) = state.leases.remove_entry(&lease) {
            state.over.push(over);
            self.leases.wake(state);
        }
        lives
    }

    /// Whether no member can have ended a lease by itself.
    fn trusts(&self, lease: &ClientLease) -> bool {
        self.now() < lease.trusted_until && !self.transport.has_lost_home()
    }

    /// Runs the delayed tasks at once. Then uses `send` to revoke all leases, thereby releasing all locks.
    pub(super) fn revoke_leases(self: &Arc<Self>, send: impl Fn(MemberRequest)) {
        // Remove the tasks before `take_all` wakes the renewal thread. Otherwise that thread might get the tasks, and
        // run them only after this call has returned.
        let later = std::mem::take(&mut locked(&self.leases.state).delayed_tasks);
        let leases = self.leases.take_all();
        for then in later.into_values() {
            then(self);
        }
        for (lease, over) in leases {
            // The holders are notified first, because the revocation passes their locks on to other clients.
            over.notify_lost();
            // The command has no session stamp, because the closing client ends its sessions too.
            send(MemberRequest::Command { stamp: None, command: StoreCommand::Revoke { lease }.to_bytes() });
        }
    }
}

/// Stops the renewal thread of a client that was dropped without being closed.
impl Drop for ClientInner {
    fn drop(&mut self) {
        locked(&self.leases.state).is_closed = true;
        self.leases.wakeup.notify_all();
    }
}

impl LeaseClaim {
    /// Takes the lock that a member has granted to the lease. Returns `false` if the lease is lost already.
    pub(super) fn confirm(&self, lost: &Arc<Lost>) -> bool {
        let mut state = locked(&self.inner.leases.state);
        let is_closed = state.is_closed;
        let lease = state.leases.get_mut(&self.lease).filter(|lease| !is_closed && self.inner.trusts(lease));
        let used = lease.and_then(|lease| lease.names.get_mut(&self.name));
        used.map(|used| used.lost = Some(Arc::clone(lost))).is_some()
    }

    /// Changes the lease's entry for the lock, unless the lease is lost.
    pub(super) fn update(&self, change: impl FnOnce(&mut LeaseUse)) {
        let mut state = locked(&self.inner.leases.state);
        let lease = state.leases.get_mut(&self.lease);
        if let Some(used) = lease.and_then(|lease| lease.names.get_mut(&self.name)) {
            change(used);
        }
    }

    /// Decrements the lock's [`LeaseUse::count`] after a command is answered or the lock is no longer held.
    /// If this leaves the lease idle, it is kept for reuse, or revoked if too many leases are idle.
    pub(super) fn leave(&self) {
        let mut state = locked(&self.inner.leases.state);
        let Some(lease) = state.leases.get_mut(&self.lease) else { return };
        let Some(used) = lease.names.get_mut(&self.name) else { return };
        used.count = used.count.saturating_sub(1);
        // Keeping the name in `names` stops `claim_lease` from reusing this lease for the same lock.
        if used.count > 0 || used.outcome_unknown {
            return;
        }
        lease.names.remove(&self.name);
        let kind = lease.kind;
        let is_idle = |lease: &ClientLease| lease.kind == kind && lease.names.is_empty();
        if is_idle(lease) && state.leases.values().filter(|other| is_idle(other)).count() > IDLE_MAX {
            state.leases.remove(&self.lease);
            drop(state);
            self.inner.command(
                &StoreCommand::Revoke { lease: self.lease },
                self.inner.now() + REVOKE_TIMEOUT,
                drop,
            );
        }
    }
}

impl LeaseRenewer {
    /// Returns the earliest time at which a member could let a lease expire, unless the lease is lost.
    pub(super) fn trusted_until(&self, lease: LeaseId) -> Option<Instant> {
        locked(&self.state).leases.get(&lease).map(|lease| lease.trusted_until)
    }

    /// Whether this client has the lease and does not know it to be lost. The clock is not checked.
    pub(super) fn contains(&self, lease: LeaseId) -> bool {
        locked(&self.state).leases.contains_key(&lease)
    }

    /// Records whether a lease's label was sent, and returns whether that is a change.
    pub(super) fn set_labeled(&self, lease: LeaseId, is_labeled: bool) -> bool {
        let mut state = locked(&self.state);
        let lease = state.leases.get_mut(&lease);
        lease.is_some_and(|lease| std::mem::replace(&mut lease.is_labeled, is_labeled) != is_labeled)
    }

    /// Removes a lease that a member has reported as ended, and notifies the holders of its locks.
    pub(super) fn lose(&self, lease: LeaseId) {
        let lost = locked(&self.state).leases.remove(&lease);
        if let Some(lost) = lost {
            lost.notify_lost();
        }
    }

    /// Returns each lease with the log index of its grant.
    pub(super) fn attachments(&self) -> Vec<(LeaseId, u64)> {
        locked(&self.state).leases.iter().map(|(id, lease)| (*id, lease.attachment)).collect()
    }

    /// Removes all leases, because they can never be renewed again, and notifies the holders of their locks.
    pub(super) fn lose_all(&self) {
        let lost = std::mem::take(&mut locked(&self.state).leases);
        lost.into_values().for_each(ClientLease::notify_lost);
    }

    /// Drops all leases without revoking them. Only the holders in this process are notified.
    pub(super) fn forget(&self) {
        for (_, lease) in self.take_all() {
            lease.notify_lost();
        }
    }

    /// Stops the thread. Removes and returns all leases, including lost ones whose holders were not notified yet.
    fn take_all(&self) -> Vec<(LeaseId, ClientLease)> {
        let mut state = locked(&self.state);
        // From now on, `confirm` must fail, because revoking the leases will hand their locks to other clients.
        state.is_closed = true;
        self.wakeup.notify_all();
        std::mem::take(&mut state.leases).into_iter().chain(std::mem::take(&mut state.over)).collect()
    }

    /// Unlocks the state, and then wakes the thread.
    fn wake(&self, state: MutexGuard<'_, RenewerState>) {
        drop(state);
        self.wakeup.notify_all();
    }

    fn run(&self, inner: &Weak<ClientInner>) {
        let mut state = locked(&self.state);
        while !state.is_closed {
            let actions = state.take_actions(now());
            if actions.is_empty() {
                let time = now();
                let wait = (actions.next - time).min(Duration::from_secs(3600));
                state.sleeps_until = time + wait;
                let waited = self.wakeup.wait_timeout(state, wait.max(Duration::from_micros(100)));
                state = waited.unwrap_or_else(PoisonError::into_inner).0;
            } else {
                // The actions run without the lock, because their callbacks lock the state too.
                drop(state);
                let Some(inner) = inner.upgrade() else { return };
                actions.run(&inner);
                // Drop the reference before locking. It may be the last one, and dropping the client locks the state.
                drop(inner);
                state = locked(&self.state);
            }
        }
        // Tasks may be left over if the client closed itself. Run them now, because callers are waiting for them.
        let later = std::mem::take(&mut state.delayed_tasks);
        drop(state);
        let Some(inner) = inner.upgrade() else { return };
        for then in later.into_values() {
            then(&inner);
        }
    }
}

impl ClientLease {
    /// Records that a request sent at `asked` has extended the lease by `span`, and schedules the next renewal.
    /// Counting from `asked` is safe, because the members start counting later, when the request arrives.
    fn extend(&mut self, asked: Instant, span: Duration) {
        let trusted = span.saturating_sub(span / (1 << DRIFT_SHIFT));
        // Never shorten the lease. The leader may confirm less than the full time to live, or another request may
        // have extended the lease meanwhile.
        self.trusted_until = self.trusted_until.max(asked + trusted);
        self.renew_at = asked + self.kind.ttl / RENEWALS;
    }

    /// Reports the loss of the lease to the holders of its locks.
    fn notify_lost(self) {
        for lost in self.names.into_values().filter_map(|used| used.lost) {
            lost.lose();
        }
    }
}

/// The actions that are due.
#[derive(Default)]
struct LeaseActions {
    over: Vec<(LeaseId, ClientLease)>,
    renew: Vec<(LeaseId, Duration)>,
    later: Vec<DelayedTask>,
    /// When the next action is due.
    next: Instant,
}

impl RenewerState {
    fn take_actions(&mut self, time: Instant) -> LeaseActions {
        let mut over = std::mem::take(&mut self.over);
        let ended = self.leases.iter().filter(|(_, lease)| lease.trusted_until <= time);
        let ended: Vec<LeaseId> = ended.map(|(id, _)| *id).collect();
        over.extend(ended.iter().filter_map(|id| self.leases.remove_entry(id)));
        let mut actions = LeaseActions { over, next: Instant::NEVER, ..LeaseActions::default() };
        for (id, lease) in &mut self.leases {
            actions.at(lease.trusted_until);
            if !lease.renewing {
                // Leases that are nearly due are renewed together with the others, in one message.
                if lease.renew_at <= time + lease.kind.ttl / TOGETHER {
                    lease.renewing = true;
                    // Use the lease's remaining time as the timeout, because a later answer would be useless.
                    actions.renew.push((*id, (lease.trusted_until - time).min(lease.kind.ttl)));
                } else {
                    actions.at(lease.renew_at);
                }
            }
        }
        while let Some(first) = self.delayed_tasks.first_entry() {
            if first.key().0 > time {
                actions.at(first.key().0);
                break;
            }
            actions.later.push(first.remove());
        }
        actions
    }
}

impl LeaseActions {
    fn at(&mut self, time: Instant) {
        self.next = self.next.min(time);
    }

    const fn is_empty(&self) -> bool {
        self.over.is_empty() && self.renew.is_empty() && self.later.is_empty()
    }

    fn run(self, inner: &Arc<ClientInner>) {
        for (lease, over) in self.over {
            let until = over.trusted_until.max(inner.now() + REVOKE_TIMEOUT);
            over.notify_lost();
            // The members may still consider the lease valid. Revoke it, so that they free its locks now
            // instead of when it expires.
            inner.command(&StoreCommand::Revoke { lease }, until, drop);
        }
        for (lease, timeout) in self.renew {
            renew(inner, lease, timeout);
        }
        for then in self.later {
            then(inner);
        }
    }
}

fn renew(inner: &Arc<ClientInner>, lease: LeaseId, timeout: Duration) {
    let asked = inner.now();
    inner.submit(timeout, MemberRequest::Lease { lease, renew: true }, move |inner, reply| {
        if reply == Err(ReplicaError::LeaseNotFound) {
            return inner.leases.lose(lease);
        }
        let mut state = locked(&inner.leases.state);
        let Some(renewed) = state.leases.get_mut(&lease) else { return };
        renewed.renewing = false;
        let mut held = Vec::new();
        if let Ok(MemberAnswer::Lease { left, .. }) = reply {
            renewed.extend(asked, left);
            held.extend(renewed.names.values().filter_map(|used| used.lost.clone()));
        } else {
            // Retry sooner if the time to live is short, to fit in several attempts before the lease ends.
            renewed.renew_at = inner.now() + RETRY_DELAY.min(renewed.kind.ttl / 10);
        }
        let ClientLease { renew_at, kind, .. } = *renewed;
        inner.wake_renewer_by(state, renew_at);
        inner.record_expiry(kind.ttl);
        // Check that each lock's key still exists. An operator can delete the key without ending the lease.
        for lost in held {
            lost.check(inner);
        }
    });
}
