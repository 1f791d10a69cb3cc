//! The `memory:` cluster. Its single member runs in a thread of this process. It has the same state machine
//! as other members, but no write-ahead log on disk. Its data is discarded when its last client is gone.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::raft::RaftSettings;
use coterie_core::replica::asks::MemberRequest;
use coterie_core::store::LeaseId;
use crossbeam_channel::{Receiver, SendError, Sender};

use super::memory_driver::{MEMBER, MemoryDriver, MemoryInput, STOPPED};
use super::now;
use super::transport::{AnswerHandler, Transport};
use crate::system::{WallClockWatch, locked};

/// A member that runs in a thread of this process.
pub struct MemoryMember {
    inputs: Sender<MemoryInput>,
    users: Mutex<MemoryUsers>,
    thread: Option<JoinHandle<()>>,
}

/// A client's connection to a [`MemoryMember`].
struct MemoryConnection {
    memory: Arc<MemoryMember>,
    number: u64,
    closed: AtomicBool,
}

#[derive(Default)]
struct MemoryUsers {
    /// The number of connections opened so far, used to number the next connection.
    connections: u64,
    /// The number of open connections.
    open: u64,
    /// The number of callers that have asked for this member by its name and are about to connect.
    awaited: u64,
}

/// The named members, keyed by process id and name. A forked child must not find its parent's members,
/// because their threads do not exist in the child.
static NAMED: Mutex<BTreeMap<(u32, String), Weak<MemoryMember>>> = Mutex::new(BTreeMap::new());

impl MemoryMember {
    /// Starts an unnamed member. Only the caller can connect to it.
    pub fn start() -> std::io::Result<Arc<Self>> {
        let (inputs, received) = crossbeam_channel::unbounded();
        let thread = std::thread::Builder::new().name("coterie-memory".to_owned());
        let thread = thread.spawn(move || drive(&received))?;
        Ok(Arc::new(Self { inputs, users: Mutex::default(), thread: Some(thread) }))
    }

    /// Returns the member of that name, which all callers in this process share. Starts the member if there
    /// is none.
    pub fn named(name: &str) -> std::io::Result<Arc<Self>> {
        let mut named = locked(&NAMED);
        named.retain(|_, memory| memory.strong_count() > 0);
        let key = (std::process::id(), name.to_owned());
        // Do not reuse a member that all clients have left. Such a member may still exist while a thread handles its
        // last answer.
        if let Some(memory) = named.get(&key).and_then(Weak::upgrade)
            && memory.await_one_more()
        {
            return Ok(memory);
        }
        let memory = Self::start()?;
        // Count this caller in `awaited`. Otherwise the member would look abandoned to other callers until
        // this caller connects.
        locked(&memory.users).awaited += 1;
        named.insert(key, Arc::downgrade(&memory));
        Ok(memory)
    }

    /// Opens a new connection.
    pub fn connect(self: &Arc<Self>) -> Arc<dyn Transport> {
        let mut users = locked(&self.users);
        users.connections += 1;
        users.open += 1;
        users.awaited = users.awaited.saturating_sub(1);
        let memory = Arc::clone(self);
        let number = users.connections;
        Arc::new(MemoryConnection { memory, number, closed: AtomicBool::new(false) })
    }

    /// Returns whether the member is in use. If so, adds the caller to `awaited`.
    fn await_one_more(&self) -> bool {
        let mut users = locked(&self.users);
        let in_use = users.open + users.awaited > 0;
        users.awaited += u64::from(in_use);
        in_use
    }
}

impl Drop for MemoryMember {
    fn drop(&mut self) {
        let _ = self.inputs.send(MemoryInput::Stop);
        let thread = self.thread.take();
        // This code may be running on the member's own thread, if a reply callback dropped the last
        // reference. A thread cannot join itself.
        if let Some(thread) = thread.filter(|thread| thread.thread().id() != std::thread::current().id()) {
            let _ = thread.join();
        }
    }
}

impl Transport for MemoryConnection {
    fn submit(&self, timeout: Duration, ask: MemberRequest, respond: AnswerHandler) {
        let ask = MemoryInput::Ask { connection: self.number, deadline: now() + timeout, ask, respond };
        if let Err(SendError(MemoryInput::Ask { respond, .. })) = self.memory.inputs.send(ask) {
            respond(Err(STOPPED));
        }
    }

    fn member(&self) -> Option<NodeId> {
        Some(MEMBER)
    }

    fn hold(&self, lease: LeaseId, attachment: u64) {
        self.submit(Duration::from_secs(1), MemberRequest::Hold { lease, attachment }, Box::new(drop));
    }

    fn close(&self) {
        // `Drop` calls `close` again, and the count of open connections must be decremented only once.
        if !self.closed.swap(true, Ordering::AcqRel) {
            locked(&self.memory.users).open -= 1;
            let _ = self.memory.inputs.send(MemoryInput::Closed(self.number));
        }
    }
}

impl Drop for MemoryConnection {
    fn drop(&mut self) {
        self.close();
    }
}

/// Runs a member on the system's clock, until it is stopped.
fn drive(inputs: &Receiver<MemoryInput>) {
    let mut driver = MemoryDriver::start(now(), &RaftSettings::default());
    let mut wall_clock = WallClockWatch::default();
    let mut batch = Vec::new();
    loop {
        let time = now();
        batch.extend(wall_clock.read_if_moved(time).map(MemoryInput::WallClock));
        if !driver.handle(time, batch) {
            return;
        }
        let first = inputs.recv_timeout((driver.next_alarm() - now()).min(Duration::from_secs(60)));
        // Collect the batch before handling it. Otherwise clients that keep sending could postpone their answers.
        batch = first.into_iter().chain(inputs.try_iter()).collect();
    }
}
