//! The handle of a running member.

use std::net::{SocketAddr, TcpListener as StdListener};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use super::audit_file::AuditFile;
use super::config::{Checked, cluster_id};
use super::driver::{Driver, MemberWork};
use super::files::FolderFiles;
use super::folder::{DataFolder, MemberIdentity};
use super::inbox::{Inbox, MemberInput, RequestSource};
use super::network::MemberNetwork;
use super::shared::{NodeStatus, PublishedStatus, PublishedStatusHandle};
use super::threads::{panicked, run_journal, run_tasks, spawn};
use super::{Config, ConfigError, MemberFailure, snapshots};
use crate::base::executor::Executor;
use crate::base::id::NodeId;
use crate::base::random::Random;
use crate::base::wal::Wal;
use crate::cluster::net::{ConnectionParty, Hello, KnownMember, forks};
use crate::cluster::raft::{Checkpoint, RaftRecord};
use crate::cluster::replica::asks::{MemberRequest, MemberResult, MemberStatus, ReplicaError};
use crate::cluster::replica::{Machine, Replica, SessionLimits, SnapshotStore};
use crate::cluster::store::{Store, StoreLimits};

/// A running member. Dropping it closes the member.
pub struct Member {
    inbox: Arc<Inbox>,
    shared: PublishedStatusHandle,
    end: Arc<MemberEnd>,
    id: NodeId,
    name: String,
    address: SocketAddr,
    /// The number of forks when the member was started. In a forked child process the number differs, and the
    /// member does not exist.
    forks: u64,
    threads: Mutex<Vec<JoinHandle<()>>>,
    cuts: mpsc::Sender<NetworkCut>,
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

/// The end of a member, on which other threads can wait.
#[derive(Default)]
struct MemberEnd {
    how: Mutex<MemberEnding>,
    known: Condvar,
}

#[derive(Clone, Debug, Default, PartialEq)]
enum MemberEnding {
    /// The member is running.
    #[default]
    NotYet,
    /// The member was closed.
    Told,
    /// The member has failed.
    Failed(MemberFailure),
}

/// The network failures that tests can cause.
enum NetworkCut {
    Off(String, bool),
    Heal,
}

/// The time for which queued data may still be sent when a member ends.
const LINGER: Duration = Duration::from_millis(100);

/// Discards the part of a member's journal that comes after the first damage. The member forgets what it has
/// promised in that part. Returns the file and the offset at which it was cut off, or `None` if nothing is
/// damaged.
pub fn accept_loss(data_dir: &Path) -> Result<Option<(PathBuf, u64)>, StartError> {
    let folder = DataFolder::find(data_dir)?;
    let mut files = FolderFiles::new(folder.wal(), Arc::clone(folder.reserve()));
    let lost = Wal::accept_loss(&mut files).map_err(|error| MemberFailure::journal(&folder.wal(), &error))?;
    Ok(lost.map(|torn| (folder.wal().join(torn.segment), torn.offset)))
}

impl Member {
    /// Checks the settings, opens the folder, reads the journal, listens, and starts the member's threads. A member of a
    /// cluster that is not formed yet waits for the others.
    pub fn start(config: &Config) -> Result<Self, StartError> {
        let checked = config.check()?;
        let folder = DataFolder::open(&config.data_dir, config.segment_bytes)?;
        let mut opened = OpenedFolder::open(&folder, &checked)?;
        let listener = opened.listen(&checked.config)?;
        let address = listener.local_addr().map_err(|error| unusable(&checked.config.listen, &error))?;
        opened.card.listen = address.to_string();
        folder.write_card(&opened.card, checked.config.format_version)?;
        Self::spawn(checked, folder, opened, listener, address)
    }

    fn spawn(
        checked: Checked,
        folder: DataFolder,
        opened: OpenedFolder,
        listener: StdListener,
        address: SocketAddr,
    ) -> Result<Self, StartError> {
        let OpenedFolder { mut files, wal, records, card, mut random, audit } = opened;
        let config = checked.config;
        let (id, name) = (card.id, config.name.clone());
        let replica = Replica::new(id, checked.replica).map_err(|invalid| ConfigError {
            setting: invalid.setting,
            complaint: invalid.complaint.to_owned(),
        })?;
        let limits = StoreLimits { quota: config.quota, ..StoreLimits::default() };
        let mut store = Store::new(limits);
        if audit.is_some() {
            store.keep_audit_lines();
        }
        let machine = Machine::open(id, store, SessionLimits::default(), SnapshotStore::new());
        let shared = Arc::new(PublishedStatus::new(machine, first_status(&config, id, &address)));
        let inbox = Arc::new(Inbox::new());
        let end = Arc::new(MemberEnd::default());
        let (syncs, to_sync) = mpsc::channel();
        let (jobs, to_do) = mpsc::channel();
        files.removes_by(jobs.clone());
        let (cuts, to_cut) = mpsc::channel();
        let own = Hello {
            party: ConnectionParty::Peer,
            cluster: config.cluster.clone(),
            id,
            name: name.clone(),
            address: advertised(&config, &address),
            formed: false,
            observes: config.observer,
            members: Vec::new(),
        };
        let life = card.life;
        let itself = KnownMember { id, name: name.clone(), address: own.address.clone(), life };
        let known = card.members.iter().filter(|known| known.id != id).cloned().chain([itself]).collect();
        let own = Hello { members: known, ..own };

        let mut threads = Vec::new();
        let (snap, reserve) = (folder.snapshots(), Arc::clone(folder.reserve()));
        threads.push(spawn(&name, "journal", {
            let inbox = Arc::clone(&inbox);
            move || run_journal(files, &to_sync, &inbox)
        })?);
        let pieces = Arc::new(AtomicUsize::new(0));
        threads.push(spawn(&name, "snapshots", {
            let (inbox, pieces) = (Arc::clone(&inbox), Arc::clone(&pieces));
            move || snapshots::run(snap, (reserve, audit), &to_do, &pieces, &inbox)
        })?);
        let secrets = (checked.secret, checked.tls);
        threads.push(spawn(&name, "member", {
            let (inbox, shared, end) = (Arc::clone(&inbox), Arc::clone(&shared), Arc::clone(&end));
            move || {
                let lived = catch_unwind(AssertUnwindSafe(|| {
                    let start = (Arc::clone(&inbox), Arc::clone(&shared));
                    live(start, listener, to_cut, move |inbox, shared| {
                        let clients_max = config.clients_max;
                        let random_network = random.split();
                        let network = MemberNetwork::new(
                            own,
                            (life, config.format_version),
                            secrets,
                            Arc::clone(&inbox),
                            (Arc::clone(&shared.counters), Arc::clone(&shared.stopping)),
                            clients_max,
                            random_network,
                        );
                        let work = MemberWork::default();
                        let driver = Driver {
                            config,
                            executor: Executor::new(id, replica, wal),
                            shared,
                            inbox,
                            network,
                            folder,
                            card,
                            syncs,
                            jobs,
                            pieces,
                            work,
                        };
                        (driver, random, records)
                    })
                }));
                let failure = lived.unwrap_or_else(|panic| Some(panicked(&*panic)));
                // After a panic, the driver has not answered the requests that were still queued.
                for input in inbox.close() {
                    refuse(input, failure.as_ref());
                }
                end.tell(failure);
            }
        })?);
        let forks = forks();
        Ok(Self { inbox, shared, end, id, name, address, forks, threads: Mutex::new(threads), cuts })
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

    /// Sends a request to the member. `respond` receives the reply exactly once: on the member's thread,
    /// which it must not block, or, if the member has ended, before this function returns.
    pub fn submit(
        &self,
        timeout: Duration,
        ask: MemberRequest,
        respond: impl FnOnce(MemberResult) + Send + 'static,
    ) {
        if self.is_of_the_parent() {
            respond(Err(ReplicaError::Stopped("the member belongs to the parent process".into())));
            return;
        }
        let asked = MemberInput::Ask(RequestSource::Local(Box::new(respond)), timeout, ask);
        if let Err(input) = self.inbox.offer(asked) {
            refuse(input, self.failure().as_ref());
        }
    }

    /// Reads the store on the caller's thread if this member is the leader and holds a lease. The read sees
    /// all writes that were acknowledged before. Returns `None` without a lease; use [`Member::submit`] then.
    /// Entries are not applied while `read` runs, so it should be short.
    pub fn lease_read<R>(&self, read: impl FnOnce(&Store) -> R) -> Option<R> {
        if self.is_of_the_parent() { None } else { self.shared.lease_read(read) }
    }

    /// Returns the member's present status.
    pub fn status(&self) -> NodeStatus {
        self.shared.status()
    }

    /// Returns why the member has failed, if it has.
    pub fn failure(&self) -> Option<MemberFailure> {
        if self.is_of_the_parent() {
            return None;
        }
        match &*self.end.lock() {
            MemberEnding::Failed(failure) => Some(failure.clone()),
            MemberEnding::NotYet | MemberEnding::Told => None,
        }
    }

    /// Returns whether the member has ended.
    pub fn has_ended(&self) -> bool {
        self.is_of_the_parent() || *self.end.lock() != MemberEnding::NotYet
    }

    /// Waits until the member has ended, at most for `timeout`. Returns whether it has ended.
    pub fn wait(&self, timeout: Duration) -> bool {
        if self.is_of_the_parent() {
            return true;
        }
        let waited =
            self.end.known.wait_timeout_while(self.end.lock(), timeout, |how| *how == MemberEnding::NotYet);
        *waited.unwrap_or_else(PoisonError::into_inner).0 != MemberEnding::NotYet
    }

    /// Closes the member in order: transfers its leadership to another member, makes its journal durable and
    /// sends the remaining replies. Takes 2 s at most. Returns when the member's threads have ended.
    pub fn close(&self) {
        self.stop(MemberInput::Close);
    }

    /// Ends the member as if its process were killed: nothing more is written, sent or answered, and
    /// connections are reset.
    pub fn kill(&self) {
        self.stop(MemberInput::Kill);
    }

    /// For tests: drops all messages to and from the peer `peer` silently. The peer itself is not affected.
    pub fn partition(&self, peer: &str) {
        self.cut(NetworkCut::Off(peer.to_owned(), true));
    }

    /// For tests: undoes [`Member::partition`], for all peers.
    pub fn heal(&self) {
        self.cut(NetworkCut::Heal);
    }

    fn cut(&self, cut: NetworkCut) {
        if !self.is_of_the_parent() && self.cuts.send(cut).is_ok() {
            self.inbox.wake();
        }
    }

    fn stop(&self, how: MemberInput) {
        if self.is_of_the_parent() {
            return;
        }
        self.shared.killed.store(matches!(how, MemberInput::Kill), SeqCst);
        self.shared.stopping.store(true, SeqCst);
        self.inbox.push(how);
        let threads = std::mem::take(&mut *self.threads.lock().unwrap_or_else(PoisonError::into_inner));
        for thread in threads {
            // A panic of the thread is recorded as the member's failure already.
            let _ = thread.join();
        }
    }

    fn is_of_the_parent(&self) -> bool {
        self.forks != forks()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if self.is_of_the_parent() {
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

impl MemberEnd {
    fn lock(&self) -> MutexGuard<'_, MemberEnding> {
        self.how.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tell(&self, failure: Option<MemberFailure>) {
        *self.lock() = failure.map_or(MemberEnding::Told, MemberEnding::Failed);
        self.known.notify_all();
    }
}

/// The state that a starting member has read from its folder.
struct OpenedFolder {
    files: FolderFiles,
    wal: Wal,
    records: Vec<RaftRecord>,
    card: MemberIdentity,
    random: Random,
    audit: Option<AuditFile>,
}

impl OpenedFolder {
    fn open(folder: &DataFolder, checked: &Checked) -> Result<Self, StartError> {
        let config = &checked.config;
        let card = folder.read_identity()?;
        if let Some(card) = &card {
            card.check(config)?;
        }
        let open_audit = |path: &PathBuf| {
            let complain =
                |error| ConfigError { setting: "audit", complaint: format!("{}: {error}", path.display()) };
            AuditFile::open(path, folder.path()).map_err(complain)
        };
        let audit = config.audit.as_ref().map(open_audit).transpose()?;
        let journal = |error| MemberFailure::journal(&folder.wal(), &error);
        let mut files = FolderFiles::new(folder.wal(), Arc::clone(folder.reserve()));
        let (mut wal, recovery) = Wal::open(&mut files, checked.wal).map_err(journal)?;
        let mut records: Vec<RaftRecord> = recovery.decode().map_err(journal)?;
        if let Some(torn) = &recovery.repaired {
            tracing::info!(
                member = config.name,
                segment = torn.segment,
                offset = torn.offset,
                "removed an incomplete write from the end of the journal"
            );
        }
        let mut random = seeded()?;
        let identity = identity(&records);
        let id = match (identity, &card) {
            (Some((cluster, _)), _) if cluster != cluster_id(&config.cluster) => {
                let complaint = format!(
                    "the folder {} belongs to another cluster, not to {:?}",
                    folder.path().display(),
                    config.cluster
                );
                return Err(ConfigError { setting: "cluster", complaint }.into());
            }
            (Some((_, id)), _) => id,
            (None, Some(_)) => {
                let complaint = "has no journal any more, though the member had one: restore it, or remove this member \
                                 from the cluster and add it again with an empty folder";
                let complaint = complaint.to_owned();
                return Err(MemberFailure::Storage {
                    path: folder.wal(),
                    offset: None,
                    complaint,
                    full: false,
                }
                .into());
            }
            (None, None) => {
                // The id is made durable before any other member learns it. A member that forgot its id would
                // come back under a new one.
                let id = NodeId(random.word() | 1);
                let record = RaftRecord::Identity { cluster: cluster_id(&config.cluster), id };
                wal.append_encoded(&record).map_err(journal)?;
                if let Some(sync) = wal.begin_sync() {
                    let outcome = sync.run(&mut files);
                    wal.end_sync(outcome).map_err(journal)?;
                }
                records.push(record);
                id
            }
        };
        let before = card.unwrap_or_else(|| MemberIdentity::new(config, id));
        let card = MemberIdentity { id, life: before.life + 1, ..before };
        if !records.iter().any(
            |record| matches!(record, RaftRecord::Checkpoint(checkpoint) if checkpoint.snapshot.is_some()),
        ) {
            snapshots::tidy(&folder.snapshots(), None)?;
        }
        Ok(Self { files, wal, records, card, random, audit })
    }

    /// Listens at the address in the settings. If their port is 0, uses the port of the first start.
    fn listen(&self, config: &Config) -> Result<StdListener, ConfigError> {
        let port = |address: &str| address.rsplit_once(':').map(|(_, port)| port.to_owned());
        let open = port(&config.listen).as_deref() == Some("0") && !self.card.listen.is_empty();
        let address = match (config.listen.rsplit_once(':'), port(&self.card.listen)) {
            (Some((host, _)), Some(before)) if open => format!("{host}:{before}"),
            _ => config.listen.clone(),
        };
        bind(&address)
    }
}

/// Binds a listener to an address.
pub(super) fn bind(address: &str) -> Result<StdListener, ConfigError> {
    let listener = StdListener::bind(address).and_then(|listener| {
        listener.set_nonblocking(true)?;
        Ok(listener)
    });
    listener.map_err(|error| unusable(address, &error))
}

impl MemberIdentity {
    pub(super) fn new(config: &Config, id: NodeId) -> Self {
        let (cluster, name) = (config.cluster.clone(), config.name.clone());
        Self { cluster, id, name, listen: String::new(), life: 0, members: Vec::new() }
    }

    pub(super) fn check(&self, config: &Config) -> Result<(), ConfigError> {
        let of = config.data_dir.display();
        if self.cluster != config.cluster {
            let complaint = format!(
                "the folder {of} belongs to the cluster {:?}, not to {:?}",
                self.cluster, config.cluster
            );
            return Err(ConfigError { setting: "cluster", complaint });
        }
        if self.name != config.name {
            let complaint =
                format!("the folder {of} belongs to the member {:?}, not to {:?}", self.name, config.name);
            return Err(ConfigError { setting: "name", complaint });
        }
        Ok(())
    }
}

/// Returns the cluster and the member to which a journal belongs.
fn identity(records: &[RaftRecord]) -> Option<(u64, NodeId)> {
    records.iter().find_map(|record| match record {
        RaftRecord::Identity { cluster, id } => Some((*cluster, *id)),
        RaftRecord::Checkpoint(checkpoint) => {
            let Checkpoint { cluster, id, .. } = **checkpoint;
            Some((cluster, id))
        }
        _ => None,
    })
}

/// Returns a random number generator with a seed from the operating system.
pub(super) fn seeded() -> Result<Random, MemberFailure> {
    let mut seed = [0; 8];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut seed)
        .map_err(|_| MemberFailure::Internal { complaint: "the system gives no random bytes".to_owned() })?;
    Ok(Random::new(u64::from_le_bytes(seed)))
}

fn first_status(config: &Config, id: NodeId, address: &SocketAddr) -> NodeStatus {
    let (cluster, name) = (cluster_id(&config.cluster), config.name.clone());
    let member = MemberStatus { cluster, id, name, ..MemberStatus::default() };
    NodeStatus { member, address: advertised(config, address), revision: 1, ..NodeStatus::default() }
}

/// Returns the address that other members use. A member that listens on all interfaces has the address that
/// its `peers` give for it, unless `advertise` is set.
fn advertised(config: &Config, address: &SocketAddr) -> String {
    let named = config.peers.get(&config.name).filter(|_| address.ip().is_unspecified());
    config.advertise.as_ref().or(named).cloned().unwrap_or_else(|| address.to_string())
}

pub(super) fn unusable(address: &str, error: &std::io::Error) -> ConfigError {
    ConfigError { setting: "listen", complaint: format!("{address}: {error}") }
}

/// Runs the member's thread.
fn live(
    (inbox, shared): (Arc<Inbox>, PublishedStatusHandle),
    listener: StdListener,
    cuts: mpsc::Receiver<NetworkCut>,
    build: impl FnOnce(Arc<Inbox>, PublishedStatusHandle) -> (Driver, Random, Vec<RaftRecord>) + 'static,
) -> Option<MemberFailure> {
    run_tasks(listener, |listener| async move {
        let (driver, random, records) = build(inbox, Arc::clone(&shared));
        let network = Rc::clone(&driver.network);
        let listening = tokio::task::spawn_local(Rc::clone(&network).listen(listener));
        let failure = driver.run(random, records, || take_cuts(&cuts, &network)).await;
        listening.abort();
        // Leaves time to send the last queued data.
        let in_order = failure.is_none() && !shared.killed.load(SeqCst);
        tokio::time::sleep(if in_order { LINGER } else { Duration::ZERO }).await;
        failure
    })
}

fn take_cuts(cuts: &mpsc::Receiver<NetworkCut>, network: &MemberNetwork) {
    for cut in cuts.try_iter() {
        match cut {
            NetworkCut::Off(peer, cut) => {
                network.cut(&peer, cut);
            }
            NetworkCut::Heal => network.heal(),
        }
    }
}

/// Answers a request that the ended member will not handle.
fn refuse(input: MemberInput, failure: Option<&MemberFailure>) {
    if let MemberInput::Ask(RequestSource::Local(respond), ..)
    | MemberInput::Change(RequestSource::Local(respond), ..) = input
    {
        let why = failure.map_or_else(|| "the member has ended".to_owned(), ToString::to_string);
        respond(Err(ReplicaError::Stopped(why.into())));
    }
}
