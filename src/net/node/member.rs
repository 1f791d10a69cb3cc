//! The handle of a running member.

use std::net::{SocketAddr, TcpListener as StdListener};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use coterie_core::base::executor::Executor;
use coterie_core::base::id::NodeId;
use coterie_core::base::random::Random;
use coterie_core::base::wal::{TornEnd, Wal, WalSettings};
use coterie_core::base::wire::PROTOCOL_MIN;
use coterie_core::raft::RaftRecord;
use coterie_core::replica::asks::{MemberRequest, MemberResult, MemberStatus, ReplicaError};
use coterie_core::replica::{Machine, Replica, SessionLimits, SnapshotStore};
use coterie_core::store::{SEMANTICS, Store, StoreLimits};

use super::audit_file::AuditFile;
use super::config::{cluster_id, ensure};
use super::directory::{DataDirectory, MemberIdentity};
use super::driver::{Driver, MemberWork};
use super::failure::REPLACE;
use super::files::WalFiles;
use super::inbox::{MemberInput, RequestSource};
use super::network::MemberNetwork;
use super::shared::{MemberShared, NodeStatus};
use super::snapshots::SnapshotFiles;
use super::threads::{run_journal, run_member, run_tasks, spawn};
use super::{Config, ConfigError, MemberFailure, open_files, snapshots};
use crate::rpc::{ConnectionParty, Hello, KnownMember, Tls, forks, random_bytes};
use crate::system::locked;
use crate::system::sockets::{is_port_taken, listen_at};

/// A running member. Dropping it closes the member.
pub struct Member {
    shared: Arc<MemberShared>,
    id: NodeId,
    name: String,
    address: SocketAddr,
    /// The process's fork count when the member was started. In a forked child the count differs, and the member does
    /// not exist.
    forks: u64,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// Why a member was not started. No thread is left running, and no data was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// A setting is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The disk failed, or its data is damaged.
    #[error(transparent)]
    Failure(#[from] MemberFailure),
}

/// Truncates a member's write-ahead log at the first damage. The member forgets the votes and entries after
/// that point. Returns the file and the offset at which the log was cut off, or `None` if nothing is damaged.
pub fn accept_loss(data_dir: &Path) -> Result<Option<(PathBuf, u64)>, StartError> {
    let directory = DataDirectory::find(data_dir)?;
    let journal = |error| MemberFailure::journal(&directory, &error);
    let lost = Wal::accept_loss(&mut directory.journal_files()).map_err(journal)?;
    Ok(lost.map(|torn| (directory.wal().join(torn.segment), torn.offset)))
}

impl Member {
    /// Checks the settings, opens the directory, reads the write-ahead log, listens, and starts the member's
    /// threads. If the cluster has not been formed yet, the member waits for the other members.
    pub fn start(config: &Config) -> Result<Self, StartError> {
        let (mut replica, credentials) = config.check()?;
        // Each client may have a lifeline besides its connection.
        open_files::raise_limit(config.clients_max.saturating_mul(2));
        // Lock the directory before reading anything in it, and before binding the port.
        let directory = DataDirectory::open(&config.data_dir, config.segment_bytes)?;
        directory.check_superseded()?;
        let mut config = config.clone();
        if config.upgrades_on_demand {
            config.format_version = directory.read_format()?.unwrap_or(0).max(PROTOCOL_MIN);
            replica.semantics = config.format_version.min(SEMANTICS);
        }
        let OpenedDirectory { mut files, wal, records, mut identity, mut random, audit } =
            OpenedDirectory::open(&directory, &config)?;
        let (listener, address) = listen(&config, &identity.listen)?;
        identity.listen = address.to_string();
        // Make the start count (`identity.life`) durable before any peer sees it. Peers use the count to tell which
        // of a member's addresses is newer, so no two starts may have the same count.
        directory.write_identity(&identity, config.format_version)?;
        let quota = directory.settle_initial_quota(&records, &config)?;

        let id = identity.id;
        let name = config.name.clone();
        let executor = Executor::new(id, Replica::new(id, replica).map_err(ConfigError::from)?, wal);
        let history_bytes = config.history_bytes.unwrap_or(u64::MAX);
        let mut store = Store::new(StoreLimits { quota, history_bytes, ..StoreLimits::default() });
        store.pace_watches();
        if audit.is_some() {
            store.keep_audit_lines();
        }
        let machine = Machine::open(id, store, SessionLimits::default(), SnapshotStore::new());
        let own =
            first_hello(&config, &identity, announced_address(&config, credentials.tls.as_ref(), address));
        let shared = Arc::new(MemberShared::new(machine, first_status(&own)));

        // Send sync jobs over the standard library's channel. Crossbeam's receiver spins before it sleeps,
        // which would occupy the CPU just when the member's thread needs it.
        let (syncs, to_sync) = std::sync::mpsc::channel();
        let (jobs, to_do) = crossbeam_channel::unbounded();
        files.remover = Some(jobs.clone());
        let snapshot_files = SnapshotFiles::new(&directory, audit);
        let for_driver = Arc::clone(&shared);
        // Build the network and the driver on the member's thread, because the network uses `Rc`.
        let drive = move |listener| {
            let shared = for_driver;
            let work = MemberWork::default();
            let network = MemberNetwork::new(own, &config, credentials, Arc::clone(&shared), random.split());
            let driver = Driver { config, executor, shared, network, directory, identity, syncs, jobs, work };
            driver.run(listener, random, records)
        };
        let threads = vec![
            spawn(&name, "journal", &shared, move |shared| run_journal(files, &to_sync, &shared.inbox))?,
            spawn(&name, "snapshots", &shared, move |shared| snapshots::run(snapshot_files, &to_do, shared))?,
            spawn(&name, "member", &shared, move |shared| run_member(shared, || run_tasks(listener, drive)))?,
        ];
        Ok(Self { shared, id, name, address, forks: forks(), threads: Mutex::new(threads) })
    }

    /// Returns the member's id.
    pub const fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the member's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the address at which the member listens.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sends a request to the member. `respond` is called exactly once with the reply. It runs on the member's thread,
    /// so it must not block. If the member has already ended, `respond` is called before this function returns.
    pub fn submit(
        &self,
        timeout: Duration,
        ask: MemberRequest,
        respond: impl FnOnce(MemberResult) + Send + 'static,
    ) {
        if self.is_inherited() {
            return respond(Err(ReplicaError::Stopped("the member belongs to the parent process".into())));
        }
        let asked = MemberInput::Ask(RequestSource::Local(Box::new(respond)), timeout, ask);
        if let Err([input]) = self.shared.inbox.offer([asked]) {
            input.refuse(self.shared.inbox.failure().as_ref());
        }
    }

    /// Reads the store on the caller's thread if this member is the leader and holds a lease. The read sees
    /// all previously acknowledged writes. If there is no lease, returns `None`; use [`Member::submit`]
    /// instead. Entries are not applied while `read` runs, so it should be short.
    pub fn lease_read<R>(&self, read: impl FnOnce(&Store) -> R) -> Option<R> {
        if self.is_inherited() { None } else { self.shared.lease_read(read) }
    }

    /// Returns the time on which most voters' clocks agree, or else that of this machine, in milliseconds since 1970.
    pub fn time(&self) -> u64 {
        let skew = self.shared.clock_skew.load(SeqCst);
        (super::clock::unix_time().as_millis() as u64).saturating_add_signed(-skew)
    }

    /// Returns the member's present status.
    pub fn status(&self) -> NodeStatus {
        self.shared.status()
    }

    /// Returns why the member has failed, if it has.
    pub fn failure(&self) -> Option<MemberFailure> {
        if self.is_inherited() { None } else { locked(&self.shared.outcome).clone()?.err() }
    }

    /// Returns whether the member has ended.
    pub fn has_ended(&self) -> bool {
        self.is_inherited() || locked(&self.shared.outcome).is_some()
    }

    /// Returns whether the member has closed its port or is about to. Its peers may then end the leases in this process.
    pub fn has_stopped_listening(&self) -> bool {
        self.shared.has_stopped_listening.load(SeqCst)
    }

    /// Waits until the member has ended, at most for `timeout`. Returns whether it has ended.
    pub fn wait(&self, timeout: Duration) -> bool {
        if self.is_inherited() {
            return true;
        }
        let MemberShared { outcome, ended, .. } = &*self.shared;
        let waited = ended.wait_timeout_while(locked(outcome), timeout, |outcome| outcome.is_none());
        waited.unwrap_or_else(PoisonError::into_inner).0.is_some()
    }

    /// Closes the member gracefully: transfers its leadership to another member, makes its write-ahead log durable
    /// and sends the remaining replies. Each stage has a time limit. The member also waits for its clients to move
    /// to the leader, and each move extends that wait. Returns when the member's threads have ended.
    pub fn close(&self) {
        self.stop(MemberInput::Close);
    }

    /// Ends the member as if its process were killed: nothing more is written, sent or answered, and
    /// connections are reset.
    pub fn kill(&self) {
        self.stop(MemberInput::Kill);
    }

    /// Lets peers connect to a [joining](Config::joins) member. Call this only after the cluster has no other
    /// member with the same name. Otherwise peers would send this member the messages meant for the other one.
    pub fn admit_peers(&self) {
        self.shared.admits_peers.store(true, SeqCst);
    }

    /// For tests: drops all messages to and from the peer `peer` silently. The peer itself is not affected.
    pub fn partition(&self, peer: &str) {
        self.push(MemberInput::Partition(peer.to_owned()));
    }

    /// For tests: undoes [`Member::partition`], for all peers.
    pub fn heal(&self) {
        self.push(MemberInput::Heal);
    }

    fn push(&self, input: MemberInput) {
        if !self.is_inherited() {
            self.shared.inbox.push(input);
        }
    }

    fn stop(&self, how: MemberInput) {
        if self.is_inherited() {
            return;
        }
        // Set `stopping` on the caller's thread, so that no new connection is accepted while the request to
        // stop is still in the inbox.
        self.shared.stopping.store(true, SeqCst);
        self.shared.inbox.push(how);
        let threads = std::mem::take(&mut *locked(&self.threads));
        for thread in threads {
            // If the thread panicked, the panic has already been recorded as the member's failure.
            let _ = thread.join();
        }
    }

    fn is_inherited(&self) -> bool {
        self.forks != forks()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if self.is_inherited() {
            // The threads exist only in the parent process and cannot be joined here.
            let threads = self.threads.get_mut().unwrap_or_else(PoisonError::into_inner);
            threads.drain(..).for_each(std::mem::forget);
        } else {
            self.close();
        }
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").field("name", &self.name).field("id", &self.id).finish_non_exhaustive()
    }
}

/// The state that a starting member has read from its directory.
struct OpenedDirectory {
    files: WalFiles,
    wal: Wal,
    records: Vec<RaftRecord>,
    identity: MemberIdentity,
    random: Random,
    audit: Option<AuditFile>,
}

impl OpenedDirectory {
    fn open(directory: &DataDirectory, config: &Config) -> Result<Self, StartError> {
        let identity = directory.read_identity()?;
        identity.iter().try_for_each(|identity| identity.check(config))?;
        let open_audit = |path: &PathBuf| {
            let complain = |error| ConfigError::new("audit", format!("{}: {error}", path.display()));
            AuditFile::open(path, &directory.path).map_err(complain)
        };
        let audit = config.audit.as_ref().map(open_audit).transpose()?;
        let journal = |error| MemberFailure::journal(directory, &error);
        let mut files = directory.journal_files();
        let settings = WalSettings { segment_bytes: config.segment_bytes, version: config.format_version };
        let (mut wal, recovery) = Wal::open(&mut files, settings).map_err(journal)?;
        let mut records: Vec<RaftRecord> = recovery.decode().map_err(journal)?;
        let mut random = Random::new(u64::from_le_bytes(random_bytes().map_err(MemberFailure::internal)?));
        let id = match (identity_in(&records), &identity) {
            // The id in the write-ahead log is authoritative, because the first start may have crashed before the
            // identity file was written.
            (Some((cluster, id)), _) => {
                let path = directory.path.display();
                let name = &config.cluster;
                let complaint = format!("the directory {path} belongs to another cluster, not to {name:?}");
                ensure(cluster == cluster_id(name), "cluster", complaint)?;
                id
            }
            // The identity file is written only after the first record of the write-ahead log. If the file exists
            // without a log, the log was lost, and with it the votes and entries that this member has promised to keep.
            (None, Some(_)) => {
                let complaint =
                    format!("has no write-ahead log any more, though the member had one: {REPLACE}");
                return Err(MemberFailure::unusable(directory.wal(), complaint).into());
            }
            (None, None) => {
                // The id is made durable before any other member learns it, because a member that forgot its id would
                // come back under a new one. The id is odd so that it is never 0, which clients use in their hello.
                let id = NodeId(random.word() | 1);
                let record = RaftRecord::Identity { cluster: cluster_id(&config.cluster), id };
                wal.append_encoded(&record).map_err(journal)?;
                if let Some(sync) = wal.begin_sync() {
                    wal.end_sync(sync.run(&mut files)).map_err(journal)?;
                }
                records.push(record);
                id
            }
        };
        if let Some(TornEnd { segment, offset }) = recovery.repaired {
            let text = "removed an incomplete write from the end of the write-ahead log";
            tracing::info!(member = config.name, segment, offset, "{text}");
        }
        let before = identity.unwrap_or_else(|| MemberIdentity::new(&config.cluster, &config.name, id));
        let identity = MemberIdentity { id, life: before.life + 1, ..before };
        // Delete leftover snapshot files. If the write-ahead log refers to a snapshot, the driver does this
        // later instead, when it restores that snapshot.
        if !records.iter().any(|record| matches!(record, RaftRecord::Checkpoint(it) if it.snapshot.is_some()))
        {
            snapshots::tidy(&directory.snapshots(), None)?;
        }
        Ok(Self { files, wal, records, identity, random, audit })
    }
}

/// Listens at the address in the settings. If its port is 0, reuses the port of `former`, the address at which
/// the member listened last.
fn listen(config: &Config, former: &str) -> Result<(StdListener, SocketAddr), ConfigError> {
    let address = match (config.listen.rsplit_once(':'), former.rsplit_once(':')) {
        (Some((host, "0")), Some((_, port))) => format!("{host}:{port}"),
        _ => config.listen.clone(),
    };
    let unusable = |error| ConfigError::new("listen", format!("{address}: {error}"));
    // The backlog must be large: when a leader stops, all its clients reconnect at once, and a full backlog
    // delays a client by a second.
    let backlog = u16::try_from(config.clients_max).unwrap_or(u16::MAX).max(128);
    let listener = match address.strip_suffix(":0") {
        Some(host) => listen_at_free_port(host, backlog),
        None => listen_at(&address, backlog),
    };
    let listener = listener.map_err(unusable)?;
    let bound = listener.local_addr().map_err(unusable)?;
    Ok((listener, bound))
}

/// Returns the cluster and the member to which a write-ahead log belongs.
fn identity_in(records: &[RaftRecord]) -> Option<(u64, NodeId)> {
    records.iter().find_map(|record| match record {
        RaftRecord::Identity { cluster, id } => Some((*cluster, *id)),
        RaftRecord::Checkpoint(checkpoint) => Some((checkpoint.cluster, checkpoint.id)),
        _ => None,
    })
}

/// Returns the address at which the others are told to reach a member that listens at `bound`.
fn announced_address(config: &Config, tls: Option<&Tls>, bound: SocketAddr) -> String {
    let in_peers = config.peers.get(&config.name);
    if let Some(address) = config.advertise.as_ref().or(in_peers.filter(|_| bound.ip().is_unspecified())) {
        return address.clone();
    }
    let numeric = bound.to_string();
    let Some((tls, (host, _))) = tls.zip(config.listen.rsplit_once(':')) else { return numeric };
    // A certificate for a host name is not valid for that host's IP address, nor the reverse.
    let named = format!("{host}:{}", bound.port());
    let certificate = tls.certificate();
    let uses_name = match (certificate.has_host_of(&named), certificate.has_host_of(&numeric)) {
        (true, false) => true,
        (false, true) => false,
        _ => in_peers == Some(&config.listen),
    };
    if uses_name { named } else { numeric }
}

fn first_hello(config: &Config, identity: &MemberIdentity, address: String) -> Hello {
    let id = identity.id;
    let name = config.name.clone();
    let itself = KnownMember { id, name: name.clone(), address: address.clone(), life: identity.life };
    let members = identity.members.iter().filter(|known| known.id != id).cloned().chain([itself]).collect();
    let cluster = config.cluster.clone();
    let observes = config.observer;
    Hello { party: ConnectionParty::Peer, cluster, id, name, address, formed: false, observes, members }
}

fn first_status(own: &Hello) -> NodeStatus {
    let cluster = cluster_id(&own.cluster);
    let name = own.name.clone();
    let member = MemberStatus { cluster, id: own.id, name, ..MemberStatus::default() };
    NodeStatus { member, address: own.address.clone(), revision: 1, ..NodeStatus::default() }
}

/// Listens at a free port below the ephemeral range, so that no outgoing connection takes the port while the
/// member is stopped.
fn listen_at_free_port(host: &str, backlog: u16) -> std::io::Result<StdListener> {
    for _ in 0..100 {
        let port = 10_000 + u16::from_le_bytes(random_bytes()?) % 10_000;
        match listen_at(&format!("{host}:{port}"), backlog) {
            Err(error) if is_port_taken(&error) => {}
            result => return result,
        }
    }
    listen_at(&format!("{host}:0"), backlog)
}
