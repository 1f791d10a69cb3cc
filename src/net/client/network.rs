//! The client's transport over TCP: one connection to one member, preferably the leader. When the connection
//! ends, the client connects to another member.
//!
//! ```text
//!   submit ──► inbox ──► the client's thread ── requests ──► a member
//!                          │  waiting requests, by id ◄── replies ──
//!                          └── the connection has ended: dial the others, resend repeatable requests
//! ```
//!
//! Any member accepts requests, but only the leader can serve them without forwarding. So the client
//! regularly asks the connected member who the leader is, and reconnects to the leader. The client also
//! leaves a member that does not answer this leader query. A client that was given only observers stays with them,
//! as long as they can serve it ([`probe`]).
//!
//! No lease depends on a connection. A client that has leases keeps a second, idle one ([`lifeline`]) only so that
//! the member notices when this process exits.

mod choice;
mod connection;
mod dialling;
mod identity;
mod lifeline;
mod probe;
mod requests;
mod routing;
mod search;
mod shared;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::Encode;
use coterie_core::raft::RaftSettings;
use coterie_core::replica::asks::{MEMBERS_REQUEST_ID, MemberRequest, ReplicaError};
use coterie_core::store::{LeaseId, WatchQuery};
use tokio::runtime::{Handle, Runtime};

use self::connection::Disconnect;
use self::identity::KnownCluster;
use self::requests::{AnswerListener, WaitingRequest, weight};
use self::routing::{Outage, Preference};
use self::shared::SharedConnection;
use super::calls::ClientInner;
use super::transport::{AnswerHandler, Transport, WatchHandler};
use super::turns::Turns;
use super::{WaitingCall, now};
use crate::rpc::{self, CLIENT_PAYLOAD_MAX, DialFailure, Secret, Tls};
use crate::system::locked;

/// The addresses of a cluster's members, and the client's credentials for them.
#[derive(Clone, Debug)]
pub struct Endpoints {
    /// Addresses of members, as `host:port`. One is enough, because the client learns the others from that member.
    pub addresses: Vec<String>,
    /// The cluster's name.
    pub cluster: String,
    /// The secret that members and clients share, if the cluster has one.
    pub secret: Option<Secret>,
    /// The certificates for TLS, if the members require TLS.
    pub tls: Option<Tls>,
    /// If true, the client uses only these addresses and does not follow the leader. This is useful for
    /// asking a specific member about itself.
    pub stays: bool,
    /// The `local:` directory whose only member has these addresses, if there is one.
    pub directory: Option<PathBuf>,
}

/// A client's [`Transport`] to the members of a cluster, over TCP.
pub struct ClientNetwork {
    shared: Arc<SharedConnection>,
    directory: Option<PathBuf>,
    /// The process's fork count when the client was created. A different count means that this is a forked
    /// child, where `thread` does not exist.
    forks: u64,
    turns: Arc<Turns>,
    runtime: Weak<Runtime>,
    thread: Option<JoinHandle<()>>,
}

/// The extra time that the client waits after a request's deadline, so that the member's own timeout reply can arrive.
const SLACK: Duration = Duration::from_millis(50);

impl ClientNetwork {
    /// Starts the client's thread, which dials the members. With `wait`, requests wait for a member until they time
    /// out. Without it, the client is an operator's tool: its requests fail at once if no member is reachable, and it
    /// does not count toward `clients_max`.
    pub fn start(endpoints: Endpoints, wait: bool) -> std::io::Result<Arc<Self>> {
        let shared = Arc::<SharedConnection>::default();
        let runtime = Arc::new(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
        let turns = Arc::<Turns>::default();
        let directory = endpoints.directory.clone();
        let main_task = runtime.spawn(NetworkTask::new(endpoints, wait, Arc::clone(&shared)).run());
        // Only the thread owns the runtime, because dropping the runtime from one of its own tasks would panic.
        let weak = Arc::downgrade(&runtime);
        let theirs = Arc::clone(&turns);
        let thread = std::thread::Builder::new().name("coterie-client".to_owned());
        let thread = thread.spawn(move || {
            theirs.run(&runtime, main_task);
            // Dropping the runtime would wait for any slow DNS lookup, blocking whoever drops the client.
            if let Some(runtime) = Arc::into_inner(runtime) {
                runtime.shutdown_background();
            }
        })?;
        Ok(Arc::new(Self {
            shared,
            directory,
            forks: rpc::forks(),
            turns,
            runtime: weak,
            thread: Some(thread),
        }))
    }

    fn is_inherited(&self) -> bool {
        self.forks != rpc::forks()
    }
}

impl Transport for ClientNetwork {
    fn submit(&self, timeout: Duration, ask: MemberRequest, respond: AnswerHandler) {
        // A forked child has no thread that could answer, and may have inherited the inbox's lock in the locked state.
        if self.is_inherited() {
            let why = "the client belongs to the parent process; connect again in this one";
            return respond(Err(ReplicaError::Stopped(why.into())));
        }
        let bytes = weight(&ask);
        let limit = CLIENT_PAYLOAD_MAX / 2;
        if bytes > limit {
            // Name the members' lower limit for commands, which a smaller value would meet next.
            let is_command = matches!(ask, MemberRequest::Command { .. });
            let limit = if is_command { RaftSettings::ENTRY_BYTES_MAX } else { limit };
            // Fail the request here. A member that receives such a large frame closes the connection, which
            // would affect the other pending requests too.
            return respond(Err(ReplicaError::TooLarge { bytes: bytes as u64, limit: limit as u64 }));
        }
        self.shared.submit(now() + timeout, ask, AnswerListener::Once(respond));
    }

    fn watch(&self, number: u64, watch: &WatchQuery, hear: WatchHandler) -> bool {
        let is_ours = !self.is_inherited();
        if is_ours {
            let ask = MemberRequest::Watch { watch: watch.to_bytes() };
            self.shared.submit(Instant::NEVER, ask, AnswerListener::Each(number, hear));
        }
        is_ours
    }

    fn unwatch(&self, number: u64) {
        if !self.is_inherited() {
            locked(&self.shared.inbox).unwatched.push(number);
            self.shared.wakeup.notify_one();
        }
    }

    fn cork(&self, is_on: bool) -> bool {
        if self.is_inherited() {
            return false;
        }
        let mut inbox = locked(&self.shared.inbox);
        inbox.is_corked = is_on;
        if !is_on && !inbox.asks.is_empty() {
            drop(inbox);
            self.shared.wakeup.notify_one();
        }
        is_on
    }

    fn note_hold(&self) {
        locked(&self.shared.inbox).held_since.get_or_insert_with(now);
        self.shared.wakeup.notify_one();
    }

    fn member(&self) -> Option<NodeId> {
        *locked(&self.shared.member)
    }

    fn hold(&self, lease: LeaseId, attachment: u64) {
        locked(&self.shared.tied).hold(lease, attachment);
        if !self.shared.has_leases.swap(true, Relaxed) {
            self.shared.wakeup.notify_one();
        }
    }

    fn directory(&self) -> Option<&Path> {
        self.directory.as_deref()
    }

    fn trouble(&self) -> Option<String> {
        let trouble = locked(&self.shared.trouble).describe()?;
        let Some(host) = self.directory().map(rpc::describe_silent_host) else { return Some(trouble) };
        // The cause may also be in this process, such as a lack of descriptors.
        let causes: BTreeSet<String> =
            locked(&self.shared.trouble).unreached.values().map(|it| it.why.clone()).collect();
        Some(if causes.is_empty() { host } else { format!("{host} ({})", Vec::from_iter(causes).join("; ")) })
    }

    fn dial_failure(&self, address: &str) -> Option<DialFailure> {
        locked(&self.shared.trouble).unreached.get(address).cloned()
    }

    fn is_unavailable(&self) -> bool {
        let trouble = locked(&self.shared.trouble);
        trouble.silent_from.is_some_and(|from| from <= now())
            || if trouble.is_connected { trouble.leaderless.is_some() } else { trouble.has_tried_all }
    }

    fn is_in_contact(&self) -> bool {
        let trouble = locked(&self.shared.trouble);
        trouble.is_connected && trouble.silent_from.is_none()
    }

    fn listen(&self, observer: Weak<ClientInner>) {
        *locked(&self.shared.observer) = Some(observer);
    }

    fn wait(&self, until: Instant, call: &mut WaitingCall<'_>) -> bool {
        self.turns.wait(&self.runtime, until, call)
    }

    fn expect_events(&self) {
        self.turns.expect_events();
    }

    fn close(&self) {
        if !self.is_inherited() {
            locked(&self.shared.inbox).closed = true;
            self.shared.wakeup.notify_one();
        }
    }
}

impl Drop for ClientNetwork {
    fn drop(&mut self) {
        self.close();
        let thread = self.thread.take();
        if self.is_inherited() {
            // The thread does not exist in this process, so it can be neither joined nor detached.
            std::mem::forget(thread);
        } else if let Some(thread) = thread.filter(|_| Handle::try_current().is_err()) {
            // The client's own tasks must not join the thread, because the thread waits for them.
            let _ = thread.join();
        }
    }
}

/// The state of the client's main task.
struct NetworkTask {
    endpoints: Arc<Endpoints>,
    waits: bool,
    shared: Arc<SharedConnection>,
    waiting: BTreeMap<u64, WaitingRequest>,
    deadlines: BTreeSet<(Instant, u64)>,
    /// The id of the next request. Ids only increase, so `waiting` is in the order of submission.
    next: u64,
    /// The request id of each watch, by the watch's number.
    watches: BTreeMap<u64, u64>,
    /// The request ids of closed watches. The member still has to be told to cancel them.
    unwanted: Vec<u64>,
    cluster: KnownCluster,
    /// The ids of the members, as the connected member has last listed them.
    members: Vec<NodeId>,
    /// How many times in a row the member has reported that it knows of no leader.
    leaderless: u32,
    outage: Option<Outage>,
    preference: Preference,
    /// The recent response time of the connected member. If it is high, the client asks for the leader less often
    /// and waits longer before switching members. Switching would resend all watches to a busy leader.
    lag: Duration,
    /// The addresses to dial. Those most likely to answer come first.
    addresses: Vec<String>,
    random: Random,
}

impl NetworkTask {
    fn new(endpoints: Endpoints, waits: bool, shared: Arc<SharedConnection>) -> Self {
        Self {
            addresses: endpoints.addresses.clone(),
            endpoints: Arc::new(endpoints),
            waits,
            shared,
            waiting: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            next: MEMBERS_REQUEST_ID + 1,
            watches: BTreeMap::new(),
            unwanted: Vec::new(),
            cluster: KnownCluster::default(),
            members: Vec::new(),
            leaderless: 0,
            outage: None,
            preference: Preference::default(),
            lag: Duration::ZERO,
            // Seed from the clock, so that the clients on one machine do not all back off for the same time.
            random: Random::new(now().as_nanos()),
        }
    }

    async fn run(mut self) {
        let mut next = self.find_member(true).await;
        while let Some(mut line) = next {
            locked(&self.shared.trouble).connect();
            *locked(&self.shared.member) = Some(line.agreement.hello.id);
            let disconnect = self.serve_connection(&mut line).await;
            *locked(&self.shared.member) = None;
            locked(&self.shared.trouble).is_connected = false;
            let address = line.address.clone();
            drop(line);
            next = match disconnect {
                Disconnect::Closed => break,
                Disconnect::Lost => {
                    self.fail_unrepeatable_requests();
                    self.cluster.is_doubted = true;
                    // The member may have stopped, so its address is dialled last.
                    self.addresses.retain(|other| *other != address);
                    self.addresses.push(address);
                    self.find_member(false).await
                }
                Disconnect::Moved(line) => {
                    self.fail_unrepeatable_requests();
                    Some(*line)
                }
            };
        }
        // Every request gets a reply, including those that are still in the inbox.
        let late = std::mem::take(&mut locked(&self.shared.inbox).asks);
        std::mem::take(&mut self.waiting).into_values().chain(late).for_each(WaitingRequest::stop);
    }
}

async fn sleep_until(until: Instant) {
    tokio::time::sleep((until - now()).min(Duration::from_secs(3600))).await;
}
