//! The state of a member that other threads can read: its store, its lease and its status.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, PoisonError, RwLock};

use coterie_core::base::id::NodeId;
use coterie_core::raft::{Index, Term};
use coterie_core::replica::Machine;
use coterie_core::replica::asks::{MemberInfo, MemberStatus};
use coterie_core::store::{Revision, Store};

use super::inbox::Inbox;
use super::{MemberFailure, clock};
use crate::rpc::{Counters, Statistics};
use crate::system::locked;

/// The role of a member, in one word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberPart {
    /// The member waits until the cluster is formed, or until it is added to a cluster.
    #[default]
    Waiting,
    /// The member receives the log but does not vote.
    Learner,
    /// The member follows a leader, or waits for one.
    Follower,
    /// The member is a candidate in an election.
    Candidate,
    /// The member leads its cluster.
    Leader,
}

/// The member's status, as other threads see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// The status that is reported to clients.
    pub member: MemberStatus,
    /// The member's role.
    pub part: MemberPart,
    /// The address that the member announces to its peers.
    pub address: String,
    /// The members of the cluster.
    pub members: Vec<MemberInfo>,
    /// The names and addresses of the initial members that are still needed to form the cluster.
    pub awaited: Vec<String>,
    /// Whether this member, while not yet in a cluster, met a peer that belongs to one. If so, this member
    /// does not form its own cluster, and must be added to the peer's cluster.
    pub has_met_cluster: bool,
    /// The address of the most recently met peer that belongs to a cluster. It may not be listed in the settings.
    pub met_address: Option<String>,
    /// The members to which this member has a connection.
    pub connected: Vec<NodeId>,
    /// The revision of the member's store.
    pub revision: Revision,
    /// The number of syncs of the write-ahead log since the member was started.
    pub syncs: u64,
    /// How often the member's thread has woken up to handle inputs or timers.
    pub rounds: u64,
    /// The statistics of the network: connections, bytes and refusals.
    pub network: Statistics,
}

/// The state that a member's threads and its handle share.
pub(super) struct MemberShared {
    pub(super) inbox: Inbox,
    pub(super) machine: RwLock<Machine<Store>>,
    pub(super) lease: PublishedLease,
    /// The milliseconds by which the wall clock is ahead of the time on which most voters agree.
    pub(super) clock_skew: AtomicI64,
    pub(super) counters: Counters,
    status: Mutex<NodeStatus>,
    /// The number of pieces of this member's own snapshot that wait to be written to disk.
    pub(super) pieces: AtomicUsize,
    /// Set when the member is about to end: all new connections are refused.
    pub(super) stopping: AtomicBool,
    /// Set before the member closes its port, which its peers take for the death of this process.
    pub(super) has_stopped_listening: AtomicBool,
    /// Set once a joining member is ready to accept connections from peers.
    pub(super) admits_peers: AtomicBool,
    /// The outcome of the member's run; `None` while it is running. `ended` signals that it has been set.
    pub(super) outcome: Mutex<Option<Result<(), MemberFailure>>>,
    pub(super) ended: Condvar,
}

/// Sets [`MemberShared::has_stopped_listening`] when it is dropped, also during a panic.
pub(super) struct Running(Arc<MemberShared>);

impl Running {
    pub(super) fn new(shared: &Arc<MemberShared>) -> Self {
        Self(Arc::clone(shared))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.has_stopped_listening.store(true, SeqCst);
    }
}

/// The leader's lease: until it expires, this member's store may be read without asking other members.
#[derive(Default)]
pub(super) struct PublishedLease {
    /// The term in which this member is the leader, or 0 if there is no lease.
    term: AtomicU64,
    until: AtomicU64,
    /// A read sees all acknowledged writes once the store has applied the log up to this index.
    read_index: AtomicU64,
}

impl PublishedLease {
    /// Updates the lease. The member's thread calls this before the network sends any message that depends on
    /// the new state.
    pub(super) fn publish(&self, lease: Option<(Term, u64)>, commit: Index) {
        // Store the index first, so that a reader that sees the new lease also sees the matching index. All accesses
        // are `SeqCst`, so that readers see the stores to these three fields in order.
        self.read_index.store(commit, SeqCst);
        let Some((term, until)) = lease else { return self.term.store(0, SeqCst) };
        // Clear the term first, so that no reader combines the old term with the new expiry.
        if self.term.load(SeqCst) != term {
            self.term.store(0, SeqCst);
        }
        self.until.store(until, SeqCst);
        self.term.store(term, SeqCst);
    }
}

impl MemberShared {
    pub(super) fn new(machine: Machine<Store>, status: NodeStatus) -> Self {
        Self {
            inbox: Inbox::default(),
            machine: RwLock::new(machine),
            lease: PublishedLease::default(),
            clock_skew: AtomicI64::new(0),
            counters: Counters::default(),
            status: Mutex::new(status),
            pieces: AtomicUsize::new(0),
            stopping: AtomicBool::new(false),
            has_stopped_listening: AtomicBool::new(false),
            admits_peers: AtomicBool::new(false),
            outcome: Mutex::default(),
            ended: Condvar::new(),
        }
    }

    /// Reads the store if the lease was valid during the whole read.
    ///
    /// The lease must be valid from before the store is locked until after the read, all within one term.
    /// Then no other member was the leader meanwhile, and every acknowledged write is in the store. If the
    /// term changes, the lease may have lapsed in between.
    pub(super) fn lease_read<R>(&self, read: impl FnOnce(&Store) -> R) -> Option<R> {
        let term = self.lease.term.load(SeqCst);
        if term == 0 || self.lease.until.load(SeqCst) <= clock::now().as_nanos() {
            return None;
        }
        let read_index = self.lease.read_index.load(SeqCst);
        let machine = self.machine.read().unwrap_or_else(PoisonError::into_inner);
        if machine.applied().index < read_index {
            return None;
        }
        let value = read(machine.state());
        drop(machine);
        // The thread may have been paused for any length of time, so check the lease again after the read.
        // Load `term` last: if it is unchanged, `until` belongs to the same term.
        let until = self.lease.until.load(SeqCst);
        let now = clock::now().as_nanos();
        (now < until && self.lease.term.load(SeqCst) == term).then_some(value)
    }

    pub(super) fn status(&self) -> NodeStatus {
        let mut status = locked(&self.status).clone();
        status.network = self.counters.read();
        // Use `try_read`, because this call must not block while the store is locked to load a snapshot.
        if let Ok(machine) = self.machine.try_read() {
            status.revision = machine.state().revision();
            locked(&self.status).revision = status.revision;
        }
        status
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut NodeStatus)) {
        change(&mut locked(&self.status));
    }
}
