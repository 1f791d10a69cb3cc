//! Backup files. A backup is taken from a running cluster or from the directory of a stopped member. It is
//! restored into the directories of new members.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::{Application, Effect, Outbox, Protocol};
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::base::wal::{Wal, WalSettings};
use coterie_core::base::wire::VERSION;
use coterie_core::raft::{
    Checkpoint, Entries, HardState, Membership, Position, Raft, RaftEvent, RaftRecord, RaftSettings,
    Snapshot, SnapshotId, WEIGHT,
};
use coterie_core::replica::{Machine, ReplicaEvent, SessionLimits, SnapshotStore};
use coterie_core::state::SNAPSHOT_LAYOUT;
use coterie_core::store::{
    BackupPages, CommandOutcome, Dating, KeyRange, OperationOutcome, ROLES_KEY, RangeQuery, ReadAt, Store,
    StoreAnswer, StoreLimits, StoreQuery, source_of_backup,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::config::{cluster_id, ensure};
use super::directory::{DataDirectory, MemberIdentity};
use super::snapshots::{self, SnapshotFiles};
use super::{ConfigError, MemberFailure, StartError};
use crate::rpc::{KnownMember, random_bytes};
use crate::system::files::{FileExt as _, IfExists, open_private, remove, rename, sync_parent};
use crate::system::trim_memory;

/// A backup that is being written to a file. The file gets its final name only when it is complete.
pub struct BackupWriter {
    path: PathBuf,
    part: PathBuf,
    file: File,
    /// The identity of the store; `None` before the first answer.
    store: Option<u64>,
    /// The pages so far; `None` before the first page.
    backup: Option<BackupPages>,
    clock_lead: i64,
    length: u64,
    /// The key range to query for the next page.
    next: KeyRange,
}

/// A summary of a finished backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedBackup {
    /// The revision of the backup.
    pub revision: u64,
    /// The number of keys.
    pub keys: u64,
    /// The length of the file, in bytes.
    pub bytes: u64,
}

impl BackupWriter {
    /// Creates a backup of a store with this [`Store::clock_lead`]. An existing file at `path` is replaced when the
    /// backup is finished.
    pub fn create(path: &Path, clock_lead: i64) -> io::Result<Self> {
        let mut part = path.to_owned();
        part.as_mut_os_string().push(".part");
        let file = open_private(&part, IfExists::Truncate)?;
        // Fetch the roles as a separate page, because a query for all keys omits them. Reading the roles requires
        // permission to read everything, so a restricted user cannot make an incomplete backup by accident.
        let next = KeyRange::One(Bytes::from_static(ROLES_KEY));
        Ok(Self { path: path.to_owned(), part, file, store: None, backup: None, clock_lead, length: 0, next })
    }

    /// Returns the query for the next page.
    pub fn query(&self) -> StoreQuery {
        if self.store.is_none() {
            return StoreQuery::Identity;
        }
        // All pages are read at the revision of the first page, so the backup is consistent even while clients write.
        let past = self.backup.as_ref().map_or(ReadAt::Now, |backup| ReadAt::At(backup.revision()));
        StoreQuery::Range(RangeQuery { past, limit: PAGE, ..RangeQuery::of(self.next.clone()) })
    }

    /// Writes the answer to the last query as a page. Returns whether there are more pages.
    pub fn take(&mut self, answer: StoreAnswer) -> io::Result<bool> {
        let (store, entries, more) = match (self.store, answer.reply) {
            (None, CommandOutcome::Identity(identity)) => {
                self.store = Some(identity);
                return Ok(true);
            }
            (Some(store), CommandOutcome::Done(OperationOutcome::Range { entries, more, .. })) => {
                (store, entries, more)
            }
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        let backup =
            self.backup.get_or_insert_with(|| BackupPages::new(store, answer.revision, self.clock_lead));
        if self.length == 0 {
            // Leave room for the file header. `finish` writes it once the digest and the checksum are known.
            self.length = backup.head().len() as u64;
        }
        let is_first = matches!(self.next, KeyRange::One(_));
        let last = entries.last().filter(|_| !is_first);
        // Appending a zero byte to a key gives the smallest key that follows it.
        self.next =
            last.map_or(KeyRange::all(), |last| KeyRange::From([&last.key[..], &[0]].concat().into()));
        let more = more || is_first;
        let mut bytes = Vec::new();
        backup.add(entries, &mut bytes);
        if !more {
            backup.end(&mut bytes);
        }
        self.file.write_all_at(&bytes, self.length)?;
        self.length += bytes.len() as u64;
        Ok(more)
    }

    /// Makes the file durable and gives it its final name.
    pub fn finish(mut self) -> io::Result<SavedBackup> {
        let backup = self.backup.take().ok_or(io::ErrorKind::UnexpectedEof)?;
        self.file.write_all_at(&backup.head(), 0)?;
        // Sync before the rename, so that a crash never replaces an earlier backup with an incomplete one.
        self.file.sync_all()?;
        rename(&self.part, &self.path)?;
        sync_parent(&self.path)?;
        Ok(SavedBackup { revision: backup.revision(), keys: backup.keys(), bytes: self.length })
    }
}

impl Drop for BackupWriter {
    fn drop(&mut self) {
        // If the backup was finished, the file has already been renamed, so this removes nothing.
        let _ = remove(&self.part);
    }
}

/// The number of keys that are requested at once. The answer may have fewer.
const PAGE: u64 = 10_000;

/// The data of a stopped member, read from its directory. When a majority of the members is lost for good, a
/// new cluster can be restored from this data.
pub struct StoppedMember {
    /// The member's name.
    pub name: String,
    /// The last entry of the member's log. When several directories are compared, the one with the greatest
    /// position has the most recent data.
    pub last: Position,
    /// Whether the directory is known to have all acknowledged writes. This is true if the member is the only
    /// voter. Otherwise, other voters may have acknowledged writes that this member never received.
    pub is_complete: bool,
    /// Whether the directory records the quota that applies to its log entries. Earlier releases stored the
    /// quota only in snapshots.
    pub knows_quota: bool,
    /// The store and the revision from which the directory was restored, or zeros.
    pub origin: (u64, u64),
    store: Store,
}

impl StoppedMember {
    /// Reads the directory of a stopped member. Applies the whole log, because an entry may have been
    /// acknowledged even if this member never learned that it was committed. Pass `quota` only if the
    /// directory does not record the member's quota.
    pub fn read(data_dir: &Path, quota: Option<u64>) -> Result<Self, StartError> {
        let directory = DataDirectory::find(data_dir)?;
        let unusable = |complaint: &str| MemberFailure::unusable(&directory.path, complaint);
        let identity =
            directory.read_identity()?.ok_or_else(|| unusable("has no data: its member never ran"))?;
        let journal = |error| MemberFailure::journal(&directory, &error);
        let (_, recovery) =
            Wal::open(&mut directory.journal_files(), WalSettings::default()).map_err(journal)?;
        let settings = RaftSettings { cluster: cluster_id(&identity.cluster), ..RaftSettings::default() };
        // Raft is started only to rebuild its log from the records. Its messages and writes are discarded.
        let mut raft = Raft::new(identity.id, settings).map_err(|invalid| unusable(invalid.complaint))?;
        let mut out = Outbox::new();
        raft.start(Instant::ZERO, Random::new(0), recovery.decode().map_err(journal)?, &mut out);
        let recorded = directory.read_initial_quota()?;
        let limits = StoreLimits::default();
        // A snapshot includes the store's limits, and the quota is one of them.
        let knows_quota = recorded.is_some() || raft.snapshot().is_some();
        let complaint = format!("{} has recorded its quota: leave this setting out", data_dir.display());
        ensure(!knows_quota || quota.is_none(), "quota", complaint)?;
        let store = Store::new(StoreLimits { quota: recorded.or(quota).unwrap_or(limits.quota), ..limits });
        let mut machine = Machine::open(identity.id, store, SessionLimits::default(), SnapshotStore::new());
        for effect in out.drain() {
            match effect {
                Effect::Notify(RaftEvent::Restore(snapshot)) => {
                    machine.install(&snapshot, snapshots::load(&directory.snapshots(), &snapshot)?);
                }
                Effect::Notify(RaftEvent::Halted(why)) => return Err(unusable(why).into()),
                _ => {}
            }
        }
        let applied = machine.applied().index;
        let last = raft.last();
        let mut entries = Entries::new();
        for run in raft.runs().filter(|run| run.last() > applied) {
            entries.push(run.slice(applied + 1, run.last()));
        }
        machine.hear(ReplicaEvent::Apply { entries, wanted: false });
        let membership = raft.membership();
        let is_complete = membership.voters().len() == 1 && membership.is_voter(identity.id);
        let emptiness = (last.index == 0).then_some("its member has never been part of a cluster");
        if let Some(damage) = machine.damage().or(emptiness) {
            return Err(unusable(&format!("cannot be used: {damage}")).into());
        }
        Ok(Self {
            name: identity.name,
            last,
            is_complete,
            knows_quota,
            origin: directory.read_origin(),
            store: machine.into_state(),
        })
    }

    /// The revision of the store.
    pub const fn revision(&self) -> u64 {
        self.store.revision()
    }

    /// See [`Store::identity`].
    pub const fn identity(&self) -> u64 {
        self.store.identity()
    }

    /// Returns how a backup that is saved now dates its deadlines.
    pub fn dating(&self) -> Dating {
        self.store.dating(super::clock::unix_time().as_millis() as u64)
    }

    /// Writes all keys into a backup file.
    pub fn save(&self, file: &Path) -> io::Result<SavedBackup> {
        let mut writer = BackupWriter::create(file, self.dating().lead)?;
        while writer.take(self.store.query(&writer.query()))? {}
        writer.finish()
    }
}

/// The member for which a backup is restored.
#[derive(Clone, Debug)]
pub struct RestoreTarget {
    /// The member's data directory, which must be empty or must not exist.
    pub data_dir: PathBuf,
    /// The name of the cluster.
    pub cluster: String,
    /// The member's name.
    pub name: String,
    /// The names and addresses of all members restored from this backup. If empty, this is the only member.
    pub peers: BTreeMap<String, String>,
    /// The quota of the store, in bytes.
    pub quota: u64,
    /// The first revision. By default, it is far above that of the backup.
    pub start: Option<u64>,
}

/// A summary of a restored directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoredMember {
    /// The revision at which the member begins.
    pub revision: u64,
    /// The number of keys whose deadlines have passed, by this machine's clock. The new cluster deletes them.
    pub expired: u64,
    /// The number of keys that expire later.
    pub expiring: u64,
}

/// Returns a new id for a restored member, with the backup's fingerprint in its upper half (see [`backup_of`](crate::rpc::backup_of)).
/// The lower half is random. Each directory has its own votes and log, so even two restores with the same
/// arguments need different ids.
fn restored_id(backup: &[u8], member: &RestoreTarget) -> Result<NodeId, MemberFailure> {
    // The fingerprint includes the settings. Members with different quotas or first revisions would apply the log
    // differently, and members with different peers could form two clusters.
    let seed = member.quota ^ member.start.unwrap_or(0);
    let settings = member.peers.keys().fold(seed, |seed, name| xxh3_64_with_seed(name.as_bytes(), seed));
    let fingerprint = xxh3_64_with_seed(backup, settings) >> 32;
    let random = random_bytes().map_err(MemberFailure::internal)?;
    // The lower half is at least 2, because the id 0 identifies a client in the handshake.
    Ok(NodeId(fingerprint << 32 | u64::from(u32::from_le_bytes(random).max(2) & !1)))
}

/// Creates the data directory of a member from a backup. Members
/// that are restored from the same backup with the same `peers` form a new cluster once all of them are running, just
/// as members with empty directories do.
pub fn restore(file: &Path, member: &RestoreTarget) -> Result<RestoredMember, StartError> {
    let unreadable = |what: &dyn Display| ConfigError::new("file", format!("{}: {what}", file.display()));
    let RestoreTarget { data_dir, cluster, name, peers, quota, start } = member;
    ensure(peers.is_empty() || peers.contains_key(name), "peers", format!("{name:?} is not among them"))?;
    // The directory must be empty. A restored member is a new member, but a leftover write-ahead log would
    // bring back the old member's id and entries. `lost+found` is allowed, because a fresh ext4 volume has it.
    let is_empty = fs::read_dir(data_dir).map_or(true, |mut entries| {
        entries.all(|entry| entry.is_ok_and(|it| it.file_name() == "lost+found"))
    });
    let complaint = format!("{} is not empty: a member is restored into a new directory", data_dir.display());
    ensure(is_empty, "data_dir", complaint)?;
    // The caller may just have freed all keys of an archive.
    trim_memory();
    let backup = Bytes::from(fs::read(file).map_err(|error| unreadable(&error))?);
    let store = Store::from_backup_at(&backup, *quota, *start).map_err(|what| unreadable(&what))?;
    let id = restored_id(&backup, member)?;
    let origin = source_of_backup(&backup).unwrap_or_default();
    drop(backup);
    let revision = store.revision();
    let (expired, expiring) = store.count_deadlines(super::clock::unix_time().as_millis() as u64);
    // The snapshot lists only this member, because the ids of the others are not known yet. The first entry after the
    // snapshot will list all members. A member that is added later receives both the snapshot and that entry.
    let alone = (1, Arc::new(Membership::new([(id, WEIGHT)], [])));
    let membership = if peers.len() > 1 { (0, Arc::default()) } else { alone.clone() };
    // Session ids are log indexes, and the session ids of old clients must not be reused. So the new log
    // starts at an index equal to the restored revision, which is far greater than any index in the old log.
    let last = Position { term: 1, index: revision };
    let snapshot_id = SnapshotId { last, by: id };

    let directory = DataDirectory::open(data_dir, WalSettings::default().segment_bytes)?;
    // The snapshot must be durable before the write-ahead log's checkpoint, which refers to it.
    let length = write_snapshot(&directory, snapshot_id, store)?;
    let snapshot = Snapshot { id: snapshot_id, membership: alone, length };
    let journal = |error| MemberFailure::journal(&directory, &error);
    let mut files = directory.journal_files();
    let (mut wal, _) = Wal::open(&mut files, WalSettings::default()).map_err(journal)?;
    let checkpoint = Checkpoint {
        cluster: cluster_id(cluster),
        id,
        hard: HardState { term: last.term, vote: None },
        snapshot: Some(snapshot),
        base: last,
        membership,
        entries: Entries::default(),
    };
    wal.checkpoint_encoded(&RaftRecord::Checkpoint(Box::new(checkpoint))).map_err(journal)?;
    if let Some(sync) = wal.begin_sync() {
        wal.end_sync(sync.run(&mut files)).map_err(journal)?;
    }
    let identity = MemberIdentity::new(cluster, name, id);
    let without_id = |(name, address)| KnownMember { id: NodeId(0), name, address, life: 0 };
    let initial = peers.clone().into_iter().map(without_id);
    directory.write_restored(&MemberIdentity { members: initial.collect(), ..identity.clone() })?;
    directory.write_origin(origin)?;
    directory.write_identity(&identity, VERSION)?;
    Ok(RestoredMember { revision, expired, expiring })
}

/// Writes the first snapshot of a restored member in pieces, to save memory. Returns its length.
fn write_snapshot(directory: &DataDirectory, id: SnapshotId, store: Store) -> Result<u64, MemberFailure> {
    const PIECE_BYTES: usize = 1 << 20;
    let mut machine = Machine::open(id.by, store, SessionLimits::default(), SnapshotStore::new());
    let mut writing = machine.begin_snapshot(SNAPSHOT_LAYOUT);
    let mut files = SnapshotFiles::new(directory, None);
    let mut piece = Vec::new();
    while machine.write_snapshot(&mut writing, PIECE_BYTES, &mut piece) {
        files.append(id, &piece).map_err(files.unwritten(id))?;
        piece.clear();
    }
    files.complete(id, &piece)
}
