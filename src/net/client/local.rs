//! The client's transport to a member in the same process.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::replica::asks::{MemberRequest, MemberResult, ReplicaError};
use coterie_core::store::{Store, StoreAnswer, StoreQuery};

use super::calls::ClientInner;
use super::now;
use super::transport::{AnswerHandler, Transport};
use crate::node::Member;
use crate::system::locked;

/// A client's [`Transport`] to a member in the same process.
pub struct Local {
    member: Arc<Member>,
    closed: AtomicBool,
    deadlines: Arc<Deadlines>,
    observer: Mutex<Option<Weak<ClientInner>>>,
}

impl Transport for Local {
    fn submit(&self, timeout: Duration, ask: MemberRequest, respond: AnswerHandler) {
        if self.closed.load(Ordering::Acquire) {
            return respond(Err(ReplicaError::Stopped("the client is closed".into())));
        }
        let respond = self.deadlines.guard(timeout, &ask, respond);
        self.member.submit(timeout, ask, respond);
    }

    fn read(&self, query: &StoreQuery) -> Option<StoreAnswer> {
        let is_overdue = |store: &Store| {
            store.next_deadline().is_some() && store.reads_overdue_key(query, self.member.time())
        };
        self.member.lease_read(|store| (!is_overdue(store)).then(|| store.query(query)))?
    }

    fn member(&self) -> Option<NodeId> {
        Some(self.member.id())
    }

    fn home(&self) -> u64 {
        self.member.id().0
    }

    fn has_lost_home(&self) -> bool {
        self.member.has_stopped_listening()
    }

    fn trouble(&self) -> Option<String> {
        let status = self.member.status();
        (!status.awaited.is_empty()).then(|| {
            let name = self.member.name();
            let awaited = status.awaited.join(" and ");
            format!("{name} waits for {awaited} to start: at the first start all members must run")
        })
    }

    fn is_unavailable(&self) -> bool {
        self.member.status().member.leader.is_none()
    }

    fn listen(&self, observer: Weak<ClientInner>) {
        *locked(&self.observer) = Some(observer);
    }

    fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }
}

impl Local {
    /// Returns a client's transport to this member.
    pub fn start(member: &Arc<Member>) -> std::io::Result<Arc<Self>> {
        let member = Arc::clone(member);
        let closed = AtomicBool::new(false);
        let observer = Mutex::new(None);
        let local = Arc::new(Self { member, closed, deadlines: Arc::default(), observer });
        let watched = Arc::downgrade(&local);
        // When the member ends, the client loses its locks. This thread notices the end and tells the client.
        std::thread::Builder::new().name("coterie-member-end".to_owned()).spawn(move || {
            while let Some(local) = watched.upgrade() {
                if local.member.wait(CHECK_INTERVAL) {
                    let observer = locked(&local.observer).take();
                    if let Some(observer) = observer.and_then(|observer| observer.upgrade()) {
                        observer.leases.lose_all();
                    }
                    return;
                }
            }
        })?;
        Ok(local)
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        // Tell the `coterie-deadlines` thread to exit once all waiting callers have been answered.
        locked(&self.deadlines.waiting).is_closed = true;
        self.deadlines.wakeup.notify_one();
    }
}

/// The `coterie-member-end` thread checks at this interval whether the transport still exists.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The callers that wait for the member's replies, and their deadlines. The transport must enforce the deadlines
/// itself, because the member answers no requests while it loads its store.
#[derive(Default)]
struct Deadlines {
    waiting: Mutex<WaitingCallers>,
    wakeup: Condvar,
}

#[derive(Default)]
struct WaitingCallers {
    /// The callbacks, each with the error to report if no reply comes. They are sorted by deadline, and ties
    /// are in submission order.
    all: BTreeMap<(Instant, u64), (AnswerHandler, ReplicaError)>,
    count: u64,
    is_running: bool,
    is_closed: bool,
}

/// The extra time that a request waits after its deadline, so that the member's own timeout reply can arrive.
const SLACK: Duration = Duration::from_millis(50);

impl Deadlines {
    /// Returns the callback for the reply to `ask`. If no reply comes, `respond` receives an error a little
    /// after `timeout`.
    fn guard(
        self: &Arc<Self>,
        timeout: Duration,
        ask: &MemberRequest,
        respond: AnswerHandler,
    ) -> impl FnOnce(MemberResult) + Send + use<> {
        let error = if ask.only_reads() { ReplicaError::TimedOut } else { ReplicaError::Unknown };
        let mut waiting = locked(&self.waiting);
        waiting.count += 1;
        // The count makes the key unique even if two requests have the same deadline.
        let key = (now() + timeout + SLACK, waiting.count);
        let is_first = waiting.all.first_key_value().is_none_or(|(first, _)| key < *first);
        waiting.all.insert(key, (respond, error));
        if !std::mem::replace(&mut waiting.is_running, true) {
            let shared = Arc::clone(self);
            // If the thread cannot be started, requests end only when the member replies.
            let thread = std::thread::Builder::new().name("coterie-deadlines".to_owned());
            let _ = thread.spawn(move || shared.run());
        }
        drop(waiting);
        // The thread sleeps until the earliest deadline, so wake it only if the new deadline is earlier.
        if is_first {
            self.wakeup.notify_one();
        }
        let shared = Arc::clone(self);
        move |reply| {
            // The reply races with the deadline. Whichever side removes the entry runs the callback, so the callback
            // runs exactly once.
            let waiter = locked(&shared.waiting).all.remove(&key);
            if let Some((respond, _)) = waiter {
                respond(reply);
            }
        }
    }

    fn run(&self) {
        let mut waiting = locked(&self.waiting);
        while !waiting.is_closed || !waiting.all.is_empty() {
            let next = waiting.all.first_key_value().map_or(Instant::NEVER, |((at, _), _)| *at);
            let wait = (next - now()).min(Duration::from_secs(3600));
            if !wait.is_zero() {
                waiting = self.wakeup.wait_timeout(waiting, wait).unwrap_or_else(PoisonError::into_inner).0;
            } else if let Some((_, (respond, error))) = waiting.all.pop_first() {
                // The callback runs without the lock, because it may submit another request.
                drop(waiting);
                respond(Err(error));
                waiting = locked(&self.waiting);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_gets_one_reply_or_a_timeout() {
        let deadlines = Arc::<Deadlines>::default();
        let (sender, heard) = crossbeam_channel::unbounded();
        let respond = |name: &'static str| -> AnswerHandler {
            let sender = sender.clone();
            Box::new(move |reply| drop(sender.send((name, reply))))
        };
        let lease = MemberRequest::Lease { lease: 1, renew: true };
        let answered = deadlines.guard(Duration::from_secs(60), &MemberRequest::Status, respond("answered"));
        let late = deadlines.guard(Duration::ZERO, &MemberRequest::Status, respond("read"));
        let lost = deadlines.guard(Duration::from_millis(1), &lease, respond("renewed"));
        answered(Ok(coterie_core::replica::asks::MemberAnswer::Done));
        let all: Vec<_> = heard.iter().take(3).collect();
        assert_eq!(all[0].0, "answered");
        assert!(all.contains(&("read", Err(ReplicaError::TimedOut))));
        assert!(all.contains(&("renewed", Err(ReplicaError::Unknown))));
        late(Err(ReplicaError::Unknown));
        drop(lost);
        assert!(heard.try_recv().is_err(), "whatever comes now is too late");
    }
}
