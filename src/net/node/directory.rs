//! The data directory of a member.
//!
//! ```text
//!   LOCK            locked by the running member; contains its process id
//!   member          this member's identity and its peers' last addresses; checksummed, replaced atomically
//!   member.json     the same as JSON, for people, `coterie doctor` and the Python layer; never read from Rust
//!   restored        like `member`, with the peers given to a restore; read until the cluster is formed
//!   origin          the store and the revision of the backup that was restored here, each checksummed
//!   quota           the quota under which the log began, checksummed; earlier releases did not write it
//!   cluster         the cluster's identity, checksummed, for handshakes before the log is applied
//!   superseded      why the member must not start: an older cluster has its name, or a copy of this directory has run
//!   wal/            the write-ahead log, which is authoritative
//!   newest          the high-water mark of synced data in wal/, checksummed; absent in earlier releases
//!   snap/           snapshots
//!   audited         the number of the last line in the audit file, if there is one
//!   reserve         disk space for a graceful shutdown when the disk is full
//! ```

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::wire::{Decode, Encode, VERSION, VERSION_MIN};
use coterie_core::raft::RaftRecord::{self, Append, Checkpoint};
use coterie_core::store::StoreLimits;
use coterie_macros::Wire;
use serde_json::json;

use super::config::{cluster_id, ensure};
use super::failure::StorageResult;
use super::files::WalFiles;
use super::reserve::Reserve;
use super::{Config, ConfigError, MemberFailure, StartError};
use crate::rpc::{KnownMember, OwnedSocket};
use crate::system::files::{
    IfExists, create_private_directory, open_private, rename, resolve, sync_directory, sync_parent, try_lock,
};

/// A locked data directory, which only this process uses.
#[derive(Debug)]
pub(super) struct DataDirectory {
    pub(super) path: PathBuf,
    pub(super) reserve: Arc<Reserve>,
    /// The open lock file, which holds the lock.
    _lock: OwnedSocket<File>,
}

/// The identity file of a member, which the member keeps next to its write-ahead log.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub(super) struct MemberIdentity {
    /// The name of the cluster.
    pub(super) cluster: String,
    /// The member's id, as in its write-ahead log.
    pub(super) id: NodeId,
    /// The member's name.
    pub(super) name: String,
    /// The address at which the member listens.
    pub(super) listen: String,
    /// The number of times that the member was started.
    pub(super) life: u64,
    /// All members that this member knows.
    pub(super) members: Vec<KnownMember>,
}

const DAMAGED: &str = "is damaged; start this member with an empty directory and `--peers` or `--join`";
const MAGIC: &[u8; 8] = b"coterimb";
const IDENTITY: &str = "member";
const RESTORED: &str = "restored";
const QUOTA: &str = "quota";
const ORIGIN: &str = "origin";
const CLUSTER: &str = "cluster";
const SUPERSEDED: &str = "superseded";

impl DataDirectory {
    /// Opens and locks a directory, and reserves disk space in it. Creates the directory if it does not
    /// exist.
    pub(super) fn open(path: &Path, segment_bytes: u64) -> Result<Self, StartError> {
        let complain = |error| ConfigError::new("data_dir", format!("{}: {error}", path.display()));
        let new: Vec<&Path> = path.ancestors().take_while(|directory| !directory.exists()).collect();
        for directory in [path.to_owned(), path.join("wal"), path.join("snap")] {
            create_private_directory(&directory).map_err(complain)?;
        }
        // A new directory whose parent was not synced may be lost in a power failure, with everything in it.
        for made in new.into_iter().chain([path]) {
            sync_parent(made).map_err(complain)?;
        }
        // Empty `LOCK` only after locking it, because until then it may name the process that holds the lock.
        // The operating system releases the lock when a process ends, so a lock is never stale.
        let mut lock = OwnedSocket::new(open_private(&path.join("LOCK"), IfExists::Keep).map_err(complain)?);
        if !try_lock(&lock).map_err(complain)? {
            let holder = fs::read_to_string(path.join("LOCK")).unwrap_or_default();
            let process = if holder.trim().is_empty() { "(unknown)" } else { holder.trim() };
            let complaint = format!("{} is in use by process {process}", path.display());
            return Err(ConfigError { setting: "data_dir", complaint }.into());
        }
        lock.set_len(0).map_err(complain)?;
        lock.write_all(std::process::id().to_string().as_bytes()).map_err(complain)?;
        // Make the path absolute, because the program may change its working directory.
        let path = resolve(path).map_err(complain)?;
        let reserve = Arc::new(Reserve::take(&path, segment_bytes)?);
        Ok(Self { path, reserve, _lock: lock })
    }

    /// Opens an existing directory.
    pub(super) fn find(path: &Path) -> Result<Self, StartError> {
        let complaint = format!("{} is not the directory of a member", path.display());
        ensure(path.join("wal").is_dir(), "data_dir", complaint)?;
        // Pass the current size of the `reserve` file as the segment size, so that `open` does not resize the file.
        Self::open(path, fs::metadata(path.join("reserve")).map_or(0, |reserve| reserve.len()).max(1))
    }

    pub(super) fn wal(&self) -> PathBuf {
        self.path.join("wal")
    }

    /// Returns a handle to the files of the write-ahead log.
    pub(super) fn journal_files(&self) -> WalFiles {
        WalFiles::new(self.wal(), Arc::clone(&self.reserve))
    }

    pub(super) fn snapshots(&self) -> PathBuf {
        self.path.join("snap")
    }

    /// Reads the identity file. Returns `None` if it was never written.
    pub(super) fn read_identity(&self) -> StorageResult<Option<MemberIdentity>> {
        self.read(IDENTITY, decode_identity)
    }

    /// Returns the format of the identity file, or `None` if it was never written.
    pub(super) fn read_format(&self) -> StorageResult<Option<u16>> {
        self.read(IDENTITY, |bytes| Ok(decode_identity_file(bytes)?.0))
    }

    /// Returns the initial members of a restored cluster, without their ids.
    pub(super) fn read_restored(&self) -> StorageResult<Vec<KnownMember>> {
        let missing =
            || MemberFailure::unusable(self.path.join(RESTORED), "is missing: restore this member again");
        Ok(self.read(RESTORED, decode_identity)?.ok_or_else(missing)?.members)
    }

    /// Writes the initial members of a restored cluster durably, for [`DataDirectory::read_restored`].
    pub(super) fn write_restored(&self, identity: &MemberIdentity) -> StorageResult<()> {
        self.replace(RESTORED, &encode_identity(identity, VERSION))
    }

    /// Writes the identity file durably.
    pub(super) fn write_identity(&self, identity: &MemberIdentity, version: u16) -> StorageResult<()> {
        self.replace(IDENTITY, &encode_identity(identity, version))?;
        self.replace("member.json", identity.to_json(version).as_bytes())
    }

    /// Reads the quota that was in force at the start of the log. Returns `None` if it was never written.
    pub(super) fn read_initial_quota(&self) -> StorageResult<Option<u64>> {
        self.read(QUOTA, decode_number)
    }

    /// Durably writes the quota that is in force at the start of the log.
    pub(super) fn write_initial_quota(&self, quota: u64) -> StorageResult<()> {
        self.replace(QUOTA, &with_checksum(&quota.to_le_bytes()))
    }

    /// Returns the initial quota, under which the log must be replayed. Falls back to the quota in the
    /// settings, and saves it, if there is no log yet or an earlier release did not record the log's quota.
    pub(super) fn settle_initial_quota(&self, records: &[RaftRecord], config: &Config) -> StorageResult<u64> {
        let has_log = records.iter().any(|record| matches!(record, Append(_) | Checkpoint(_)));
        let given = config.quota.unwrap_or_else(|| StoreLimits::default().quota);
        let recorded = self.read_initial_quota()?.filter(|_| has_log);
        recorded.map_or_else(|| self.write_initial_quota(given).map(|()| given), Ok)
    }

    /// Returns the cluster's identity, or 0 if it cannot be read. The member then learns it from the log again.
    pub(super) fn read_cluster_identity(&self) -> u64 {
        self.read(CLUSTER, decode_number).ok().flatten().unwrap_or(0)
    }

    /// Writes the cluster's identity durably.
    pub(super) fn write_cluster_identity(&self, identity: u64) -> StorageResult<()> {
        self.replace(CLUSTER, &with_checksum(&identity.to_le_bytes()))
    }

    /// Reads the store and the revision from which this directory was restored. Returns zeros if they are unknown.
    pub(super) fn read_origin(&self) -> (u64, u64) {
        let decode = |bytes: &[u8]| {
            let (store, revision) = bytes.split_at(bytes.len() / 2);
            Ok((decode_number(store)?, decode_number(revision)?))
        };
        self.read(ORIGIN, decode).ok().flatten().unwrap_or_default()
    }

    /// Writes both durably, for [`DataDirectory::read_origin`].
    pub(super) fn write_origin(&self, (store, revision): (u64, u64)) -> StorageResult<()> {
        self.replace(ORIGIN, &[store, revision].map(|it| with_checksum(&it.to_le_bytes())).concat())
    }

    /// Durably records why the member must not start again.
    pub(super) fn write_superseded(&self, complaint: &str) -> StorageResult<()> {
        self.replace(SUPERSEDED, complaint.as_bytes())
    }

    /// Returns an error if the member must not start again.
    pub(super) fn check_superseded(&self) -> StorageResult<()> {
        let file = self.path.join(SUPERSEDED);
        let Some(why) = read_if_exists(&file)? else { return Ok(()) };
        let why = String::from_utf8_lossy(&why);
        let file = file.display();
        let complaint = format!("{why}. If the data of the others is lost for good, delete {file} instead");
        Err(MemberFailure::Refused { complaint })
    }

    /// Reads and decodes a file. Returns `None` if it was never written.
    fn read<T>(&self, name: &str, decode: fn(&[u8]) -> Result<T, String>) -> StorageResult<Option<T>> {
        let path = self.path.join(name);
        let decoded = read_if_exists(&path)?.as_deref().map(decode).transpose();
        decoded.map_err(|complaint| MemberFailure::Storage { path, offset: Some(0), complaint })
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> StorageResult<()> {
        let path = self.path.join(name);
        let beside = self.path.join(format!("{name}.new"));
        let written = self.reserve.cover(|| {
            // The rename replaces the file in one step, so a crash leaves the old or the new one.
            let mut file = open_private(&beside, IfExists::Truncate)?;
            file.write_all(bytes)?;
            file.sync_all()?;
            rename(&beside, &path)?;
            sync_directory(&self.path)
        });
        written.map_err(|error: io::Error| MemberFailure::storage(path, "could not be written", &error))
    }
}

/// Returns the bytes, followed by their checksum.
pub(super) fn with_checksum(bytes: &[u8]) -> Vec<u8> {
    [bytes, &crc32c::crc32c(bytes).to_le_bytes()].concat()
}

fn decode_number(bytes: &[u8]) -> Result<u64, String> {
    match bytes.first_chunk() {
        Some(number) if bytes == with_checksum(number) => Ok(u64::from_le_bytes(*number)),
        _ => Err(DAMAGED.to_owned()),
    }
}

fn encode_identity(identity: &MemberIdentity, version: u16) -> Vec<u8> {
    let body = identity.to_bytes();
    [MAGIC.as_slice(), &version.to_le_bytes(), &crc32c::crc32c(&body).to_le_bytes(), &body].concat()
}

fn decode_identity(bytes: &[u8]) -> Result<MemberIdentity, String> {
    Ok(decode_identity_file(bytes)?.1)
}

/// Returns the format and the contents of the identity file, or what is wrong with it.
fn decode_identity_file(bytes: &[u8]) -> Result<(u16, MemberIdentity), String> {
    let parts = || {
        let (version, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (checksum, body) = rest.split_first_chunk()?;
        let sound = crc32c::crc32c(body) == u32::from_le_bytes(*checksum);
        sound.then_some((u16::from_le_bytes(*version), body))
    };
    let (version, body) = parts().ok_or(DAMAGED)?;
    if !(VERSION_MIN..=VERSION).contains(&version) {
        return Err(format!(
            "is of version {version}, and this build reads {VERSION_MIN} to {VERSION}: start the build that wrote it"
        ));
    }
    let identity = MemberIdentity::from_bytes(Bytes::copy_from_slice(body), version);
    Ok((version, identity.map_err(|_| DAMAGED)?))
}

impl MemberIdentity {
    pub(super) fn new(cluster: &str, name: &str, id: NodeId) -> Self {
        let cluster = cluster.to_owned();
        let name = name.to_owned();
        Self { cluster, id, name, listen: String::new(), life: 0, members: Vec::new() }
    }

    /// Returns an error if the settings name another cluster or member.
    pub(super) fn check(&self, config: &Config) -> Result<(), ConfigError> {
        let path = config.data_dir.display();
        let check = |setting, owner, stored: &str, given: &str| {
            let why = format!("the directory {path} belongs to the {owner} {stored:?}, not to {given:?}");
            ensure(stored == given, setting, why)
        };
        check("cluster", "cluster", &self.cluster, &config.cluster)?;
        check("name", "member", &self.name, &config.name)
    }

    fn to_json(&self, version: u16) -> String {
        let hexadecimal = |id: u64| format!("{id:016x}");
        let entry = |known: &KnownMember| json!({"id": hexadecimal(known.id.0), "name": known.name, "address": known.address});
        let identity = json!({
            "format": version,
            "cluster": self.cluster,
            "cluster_id": hexadecimal(cluster_id(&self.cluster)),
            "member_id": hexadecimal(self.id.0),
            "name": self.name,
            "listen": self.listen,
            "members": self.members.iter().map(entry).collect::<Vec<_>>(),
        });
        format!("{identity:#}\n")
    }
}

pub(super) fn read_if_exists(path: &Path) -> StorageResult<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|error| MemberFailure::storage(path, "could not be read", &error)),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_directory_is_locked_and_its_identity_file_is_read_back() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("new");
        let directory = DataDirectory::open(&path, 1 << 16).expect("a directory");
        let Err(StartError::Config(refused)) = DataDirectory::open(&path, 1 << 16) else { panic!("in use") };
        assert!(refused.complaint.ends_with(&format!("in use by process {}", std::process::id())));
        assert_eq!(directory.read_identity().expect("readable"), None);
        let known =
            KnownMember { id: NodeId(7), name: "b \"c\"\n".to_owned(), address: "h:1".to_owned(), life: 2 };
        let listen = "127.0.0.1:9".to_owned();
        let members = vec![known.clone(), known];
        let new = MemberIdentity::new("ours", "a", NodeId(9));
        let identity = MemberIdentity { listen, life: 3, members, ..new };
        directory.write_identity(&identity, VERSION).expect("written");
        assert_eq!(directory.read_identity().expect("readable"), Some(identity));
        let json = fs::read_to_string(path.join("member.json")).expect("there");
        let value: serde_json::Value = serde_json::from_str(&json).expect("JSON");
        assert_eq!(value["members"][1]["name"], "b \"c\"\n");
        drop(directory);
        let sound = fs::read(path.join(IDENTITY)).expect("there");
        let mut later = sound.clone();
        later[MAGIC.len()] += 1;
        let complaint = decode_identity(&later).expect_err("of a later version");
        assert!(complaint.contains("start the build that wrote it"), "{complaint}");
        let mut damaged = sound;
        *damaged.last_mut().expect("bytes") ^= 1;
        fs::write(path.join(IDENTITY), damaged).expect("written");
        let directory = DataDirectory::open(&path, 1 << 16).expect("free again");
        assert_matches!(directory.read_identity(), Err(MemberFailure::Storage { .. }));
    }
}
