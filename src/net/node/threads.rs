//! The threads of a member.

use std::net::TcpListener as StdListener;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::thread::{self, JoinHandle};

use coterie_core::base::wal::{FileOperation, SyncPlan};
use tokio::net::TcpListener;
use tokio::runtime;
use tokio::task::{LocalSet, spawn_local};

use super::MemberFailure;
use super::files::WalFiles;
use super::inbox::{Inbox, MemberInput};
use super::shared::MemberShared;
use crate::rpc::MarkedDescriptor;
use crate::system::locked;

/// Starts a thread of the member `name`.
pub(super) fn spawn(
    name: &str,
    what: &str,
    shared: &Arc<MemberShared>,
    work: impl FnOnce(&MemberShared) + Send + 'static,
) -> Result<JoinHandle<()>, MemberFailure> {
    let shared = Arc::clone(shared);
    let thread = thread::Builder::new().name(format!("coterie-{what} {name}")).spawn(move || work(&shared));
    thread.map_err(|error| MemberFailure::internal(format!("no thread could be started: {error}")))
}

/// Writes and syncs the batches of the write-ahead log in a thread of its own, so that the member's thread
/// never waits for the disk.
pub(super) fn run_journal(mut files: WalFiles, syncs: &Receiver<SyncPlan>, inbox: &Inbox) {
    let is_mark = |operation: &FileOperation| matches!(operation, FileOperation::Mark { syncs: false, .. });
    for mut sync in syncs {
        let mut outcome = Ok(());
        while outcome.is_ok() && !sync.operations().all(is_mark) {
            outcome = sync.step(&mut files).map(drop);
        }
        let failed = outcome.is_err();
        inbox.push(MemberInput::Synced(outcome));
        // After a failed sync the contents of the disk are unknown, so nothing more is written.
        if failed {
            return;
        }
        // Write the high-water marks after reporting the sync, because no acknowledgement depends on them.
        let _ = sync.run(&mut files);
    }
}

/// Runs the member's own thread, and records how it has ended.
pub(super) fn run_member(shared: &MemberShared, run: impl FnOnce() -> Result<(), MemberFailure>) {
    let outcome = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("without a message");
        Err(MemberFailure::internal(format!("the member's thread panicked: {text}")))
    });
    // Refuse any requests that are still queued. A panic in the driver leaves them unanswered.
    for input in shared.inbox.close(outcome.as_ref().err()) {
        input.refuse(outcome.as_ref().err());
    }
    *locked(&shared.outcome) = Some(outcome);
    shared.ended.notify_all();
}

/// Runs a member's tasks on this thread until `drive` has finished.
pub(super) fn run_tasks<F: Future<Output = Result<(), MemberFailure>> + 'static>(
    listener: StdListener,
    drive: impl FnOnce(TcpListener) -> F,
) -> Result<(), MemberFailure> {
    let no_runtime = |error| MemberFailure::internal(format!("no event loop could be started: {error}"));
    let runtime = runtime::Builder::new_current_thread().enable_all().build().map_err(no_runtime)?;
    let tasks = LocalSet::new();
    let outcome = tasks.block_on(&runtime, async {
        let listener = TcpListener::from_std(listener).map_err(MemberFailure::internal)?;
        let _mark = MarkedDescriptor::of(&listener);
        // Spawn the driver as a task to save a system call: the runtime can switch between tasks without
        // polling for network events.
        spawn_local(drive(listener)).await.unwrap_or_else(|panicked| resume_unwind(panicked.into_panic()))
    });
    // Dropping the tasks closes their connections. The shutdown does not wait for blocking work, such as the
    // lookup of a host name.
    drop(tasks);
    runtime.shutdown_background();
    outcome
}
