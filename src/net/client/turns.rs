//! Decides which thread runs a client's tasks: the client's own thread, or a caller that is waiting for its reply.
//!
//! Handing a request to another thread takes two context switches, which cost more than all the client's
//! other work for that request. So as long as a single thread makes calls back to back, that thread sends the
//! requests and receives the replies itself, and the client's thread sleeps. The client's thread takes over
//! again when the calls stop, become slow, or come from several threads. A client that has never had a watch or a
//! lease awaits nothing between its calls, and so allows slower ones.

use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

use coterie_core::base::time::Instant;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::now;
use crate::system::locked;

/// The client's thread takes the tasks back when a pause between calls lasts longer than this. No thread serves the
/// connection during a pause, so this limit must be much shorter than the grace period of a lease.
const PAUSE_MAX: Duration = Duration::from_millis(2);
/// The same for a call of a client that expects no events, which may wait for a busy disk. The caller serves the connection meanwhile.
const CALL_MAX: Duration = Duration::from_millis(32);
/// The longest that a pause after slow calls of such a client goes unnoticed.
const REST_MAX: Duration = Duration::from_millis(10);
/// After this many back-to-back calls, the calling thread runs the tasks itself.
const CALLS_MIN: u32 = 8;

/// Decides which thread runs the tasks.
#[derive(Default)]
pub(super) struct Turns {
    state: Mutex<TurnState>,
    /// Tells the client's thread that calling threads will run the tasks from now on.
    lent: Notify,
}

#[derive(Default)]
struct TurnState {
    /// The client's thread.
    thread: Option<Thread>,
    /// Whether calling threads are running the tasks. The client's thread sleeps in the meantime.
    is_lent: bool,
    /// The number of threads that wait for a reply.
    callers: usize,
    /// The number of consecutive short calls that did not overlap with a call from another thread.
    calls: u32,
    /// When the last call began or ended.
    changed: Instant,
    /// How long the last call took.
    took: Duration,
    /// Whether the client has had a watch or a lease.
    expects_events: bool,
}

impl TurnState {
    const fn call_max(&self) -> Duration {
        if self.expects_events { PAUSE_MAX } else { CALL_MAX }
    }

    /// Hands the tasks back to the client's thread.
    fn take_back(&mut self) {
        self.calls = 0;
        if std::mem::take(&mut self.is_lent)
            && let Some(thread) = &self.thread
        {
            thread.unpark();
        }
    }
}

impl Turns {
    /// Runs all tasks on this thread until `main_task` has ended, except while callers run them.
    pub(super) fn run(&self, runtime: &Runtime, mut main_task: JoinHandle<()>) {
        locked(&self.state).thread = Some(std::thread::current());
        loop {
            // Only one thread at a time can run the tasks of this runtime, so the client's thread leaves
            // `block_on` while callers run them.
            let is_over = runtime.block_on(async {
                tokio::select! {
                    _ = &mut main_task => true,
                    () = self.lent.notified() => false,
                }
            });
            if is_over {
                return;
            }
            self.rest();
        }
    }

    /// Notes that answers may from now on arrive between calls.
    pub(super) fn expect_events(&self) {
        let mut state = locked(&self.state);
        if !std::mem::replace(&mut state.expects_events, true) {
            state.take_back();
        }
    }

    /// Sleeps until the tasks need this thread again.
    fn rest(&self) {
        loop {
            let mut state = locked(&self.state);
            let left = state.changed + if state.callers > 0 { state.call_max() } else { PAUSE_MAX } - now();
            // No call has begun or ended for too long, so this thread must serve the connection again.
            if left.is_zero() {
                state.take_back();
            }
            if !state.is_lent {
                return;
            }
            // Sleep through a few calls. Waking during each would cost as much as running its tasks here.
            let pause = left.min((state.took * 4).clamp(PAUSE_MAX, REST_MAX));
            drop(state);
            std::thread::park_timeout(pause);
        }
    }

    /// Notes that a thread begins to wait for a reply. Returns whether that thread should run the tasks meanwhile.
    fn enter(&self) -> bool {
        let time = now();
        let mut state = locked(&self.state);
        // A concurrent caller, or a call that follows a pause, ends the series of calls.
        let follows = state.callers == 0 && time - state.changed <= PAUSE_MAX;
        state.callers += 1;
        state.changed = time;
        if !follows {
            state.take_back();
            return false;
        }
        state.calls = state.calls.saturating_add(1);
        let runs = state.calls > CALLS_MIN;
        // Notify the client's thread once per series of calls. `Notify` stores the signal if the thread is not waiting
        // yet.
        if runs && !std::mem::replace(&mut state.is_lent, true) {
            drop(state);
            self.lent.notify_one();
        }
        runs
    }

    fn leave(&self, is_ready: bool) {
        let time = now();
        let mut state = locked(&self.state);
        state.callers -= 1;
        state.took = time - state.changed;
        // A caller without its reply may go on waiting without running the tasks.
        if state.took > if is_ready { state.call_max() } else { PAUSE_MAX } {
            state.take_back();
        }
        state.changed = time;
    }

    /// Polls `call` on this thread until it is ready or the deadline `until` passes. Returns whether it is ready.
    pub(super) fn wait(&self, runtime: &Weak<Runtime>, until: Instant, call: &mut WaitingCall<'_>) -> bool {
        let runs = self.enter();
        // A thread that is already running the tasks of another client or of a member cannot run this client's tasks
        // too.
        let runtime = runtime.upgrade().filter(|_| runs && Handle::try_current().is_err());
        let is_ready = match runtime {
            Some(runtime) => runtime.block_on(async {
                let call = std::future::poll_fn(|context| call(context));
                tokio::time::timeout(until - now(), call).await.is_ok()
            }),
            None => park(until, call),
        };
        self.leave(is_ready);
        is_ready
    }
}

/// Polls for the reply to a call. Like a future, it wakes the waiting thread when the reply may have arrived.
pub type WaitingCall<'a> = dyn FnMut(&mut Context<'_>) -> Poll<()> + Send + 'a;

/// Polls `call` until it is ready or the deadline `until` passes, sleeping between polls. Returns whether it is ready.
pub fn park(until: Instant, call: &mut WaitingCall<'_>) -> bool {
    struct ParkedThread(Thread);

    impl Wake for ParkedThread {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let waker = Waker::from(Arc::new(ParkedThread(std::thread::current())));
    let mut context = Context::from_waker(&waker);
    loop {
        if call(&mut context).is_ready() {
            return true;
        }
        let left = until - now();
        if left.is_zero() {
            return false;
        }
        // A wake-up between the poll and this call is not lost: `unpark` makes the next `park` return at
        // once.
        std::thread::park_timeout(left);
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::Pin;
    use std::thread::{ThreadId, current};

    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_caller_runs_the_tasks_while_it_makes_one_call_after_the_other() {
        let runtime =
            Arc::new(tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime"));
        let handle = runtime.handle().clone();
        let weak = Arc::downgrade(&runtime);
        let (end, ended) = oneshot::channel::<()>();
        let main_task = runtime.spawn(async move { drop(ended.await) });
        let turns = Arc::<Turns>::default();
        let theirs = Arc::clone(&turns);
        #[expect(clippy::disallowed_methods, reason = "the client's own thread")]
        let thread = std::thread::spawn(move || theirs.run(&runtime, main_task));
        let runs_here = || -> bool {
            let mut task = handle.spawn(async { current().id() });
            let mut by: Option<ThreadId> = None;
            let is_ready = turns.wait(&weak, Instant::NEVER, &mut |context| {
                Pin::new(&mut task).poll(context).map(|id| by = id.ok())
            });
            assert!(is_ready);
            by == Some(current().id())
        };
        assert!(!runs_here(), "the first call");
        let until = now() + Duration::from_secs(60);
        while !runs_here() {
            assert!(now() < until, "no call of a minute");
        }
        // Once the calls stop, the client's thread must take over and run new tasks.
        let (sender, heard) = crossbeam_channel::unbounded();
        handle.spawn(async move { sender.send(current().id()) });
        let by = heard.recv_timeout(Duration::from_secs(60));
        assert_eq!(by, Ok(thread.thread().id()));
        assert!(end.send(()).is_ok());
        thread.join().expect("the client's thread");
    }
}
