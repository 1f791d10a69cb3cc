//! The client's transport to a member in the same process.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::replica::asks::{MemberRequest, ReplicaError};
use coterie_core::store::{StoreAnswer, StoreQuery};

use super::deadlines::Deadlines;
use super::transport::{AnswerHandler, ConnectionObserver, MemberConnection, Transport};
use crate::node::Member;
use crate::system::locked;

/// A client's [`Transport`] to a member in the same process.
pub struct Local {
    member: Arc<Member>,
    closed: AtomicBool,
    deadlines: Arc<Deadlines>,
    observer: Mutex<Option<Weak<dyn ConnectionObserver>>>,
}

impl Transport for Local {
    fn submit(&self, timeout: Duration, ask: MemberRequest, respond: AnswerHandler) {
        if self.closed.load(Ordering::Acquire) {
            respond(Err(ReplicaError::Stopped("the client is closed".into())));
        } else {
            let respond = self.deadlines.guard(timeout, &ask, respond);
            self.member.submit(timeout, ask, respond);
        }
    }

    fn read(&self, query: &StoreQuery) -> Option<StoreAnswer> {
        self.member.lease_read(|store| store.query(query))
    }

    fn connection(&self) -> Option<MemberConnection> {
        // There is one connection, which lasts as long as the member.
        let connection = MemberConnection { member: self.member.id(), ..MemberConnection::default() };
        (!self.member.has_ended()).then_some(connection)
    }

    fn home(&self) -> Option<NodeId> {
        Some(self.member.id())
    }

    fn trouble(&self) -> Option<String> {
        let status = self.member.status();
        (!status.awaited.is_empty()).then(|| {
            let (name, awaited) = (self.member.name(), status.awaited.join(" and "));
            format!("{name} waits for {awaited} to start: at the first start all members must run")
        })
    }

    fn listen(&self, observer: Weak<dyn ConnectionObserver>) {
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
        let (closed, observer) = (AtomicBool::new(false), Mutex::new(None));
        let local = Arc::new(Self { member, closed, deadlines: Arc::default(), observer });
        let watched = Arc::downgrade(&local);
        // When the member ends, the client loses its locks. This thread notices the end and tells the client.
        std::thread::Builder::new().name("coterie-member-end".to_owned()).spawn(move || {
            while let Some(local) = watched.upgrade() {
                if local.member.wait(CHECK_INTERVAL) {
                    let observer = locked(&local.observer).take();
                    if let Some(observer) = observer.and_then(|observer| observer.upgrade()) {
                        observer.changed();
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
        self.deadlines.close();
    }
}

/// How often the thread that waits for a member's end checks whether the transport still exists.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
