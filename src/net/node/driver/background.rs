//! Runs work that touches very many keys on another thread, so that the member keeps sending and answering heartbeats.
//!
//! Such a job has the store to itself, so it is as atomic as any other. Whatever needs the store waits in order: the
//! replica's events here, and the requests of clients with [`HoldReason::Store`]. Lease renewals need no store, so
//! locks outlast a job of any length.

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError, mpsc};
use std::thread::{Builder, JoinHandle};

use coterie_core::base::time::Instant;
use coterie_core::raft::RaftEvent;
use coterie_core::replica::{Machine, ReplicaEvent};
use coterie_core::store::{Caller, LeaseId, LeaseOwners, Store};

use super::Driver;
use super::callers::HoldReason;
use crate::node::inbox::MemberInput;
use crate::node::shared::MemberShared;

/// What the driver does with the result of a job.
type Completion = Box<dyn FnOnce(&mut Driver) + Send>;
type Job = Box<dyn FnOnce(&mut Machine<Store>) -> Completion + Send>;

/// The job that has the store, if any, and the events that wait for it.
#[derive(Default)]
pub(super) struct BackgroundJob {
    running: Option<(JoinHandle<Completion>, Instant)>,
    events: VecDeque<ReplicaEvent>,
    /// The owners of the leases when the running job began.
    owners: LeaseOwners,
}

/// Tells the driver that a job has ended, also if it has panicked.
struct ReportEnd(Arc<MemberShared>);

impl Drop for ReportEnd {
    fn drop(&mut self) {
        self.0.inbox.push(MemberInput::JobEnded);
    }
}

impl BackgroundJob {
    /// Whether the member's thread would block if it used the store.
    #[inline]
    pub(super) const fn has_store(&self) -> bool {
        self.running.is_some()
    }

    /// Returns when the running job began.
    pub(super) fn began(&self) -> Option<Instant> {
        self.running.as_ref().map(|(_, began)| *began)
    }

    /// Whether a job has the store, and a caller is known to be allowed to renew a lease.
    pub(super) fn allows_renewal(&self, caller: &Caller, lease: LeaseId) -> bool {
        self.has_store() && self.owners.allows(caller, lease)
    }

    /// Keeps an event until the job has ended, or returns it if it can be handled now.
    #[inline]
    pub(super) fn defer(&mut self, event: ReplicaEvent) -> Option<ReplicaEvent> {
        use RaftEvent::{Halted, Membership, Role};
        if !self.has_store() || matches!(event, ReplicaEvent::Raft(Role { .. } | Membership(..) | Halted(_)))
        {
            return Some(event);
        }
        self.events.push_back(event);
        None
    }

    /// Waits for the running job, and passes its panic on.
    pub(super) fn join(&mut self) -> Option<Completion> {
        let (thread, _) = self.running.take()?;
        self.owners = LeaseOwners::default();
        Some(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    }
}

impl Driver {
    /// Runs `work` on another thread, and then `complete` on this one.
    pub(super) fn in_background<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Machine<Store>) -> T + Send + 'static,
        complete: impl FnOnce(&mut Self, T) + Send + 'static,
    ) {
        let job: Job = Box::new(|machine| {
            let result = work(machine);
            Box::new(|driver| complete(driver, result))
        });
        // The job is sent only once the thread exists, so that it is not lost if the system has no thread left.
        let (sender, receiver) = mpsc::channel::<Job>();
        let end = ReportEnd(Arc::clone(&self.shared));
        let run = move || {
            let job = receiver.recv().expect("the driver sends the job");
            job(&mut end.0.machine.write().unwrap_or_else(PoisonError::into_inner))
        };
        if let Ok(thread) = Builder::new().name("coterie-store".to_owned()).spawn(run) {
            self.work.background.owners = self.with_machine(|machine| machine.state().lease_owners());
            // A read under the leader's lease would block until the job has ended. A client in this process makes such
            // a read on this thread, when its renewal is answered.
            self.shared.lease.publish(None, 0);
            let _ = sender.send(job);
            self.work.background.running = Some((thread, self.work.now));
        } else {
            self.with_machine(job)(self);
        }
    }

    /// Completes a job that has ended, and resumes what has waited for it.
    pub(super) fn end_background_job(&mut self) {
        let Some(complete) = self.work.background.join() else { return };
        complete(self);
        // Requests go first, because one of the events may begin the next job.
        self.release(HoldReason::Store);
        while !self.work.background.has_store()
            && let Some(event) = self.work.background.events.pop_front()
        {
            self.notify(event);
        }
    }
}
