//! Snapshot files, and the dedicated thread that reads and writes them.
//!
//! A complete snapshot has the extension `.snap`, and an incomplete one has `.part`. The file name holds the last log
//! position and the id of the member that made the snapshot. To complete a snapshot, the thread syncs and renames the
//! file, syncs the directory, and only then tells the replica. Incomplete files are removed when the member starts.

use std::collections::btree_map::{BTreeMap, Entry};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::raft::{RaftRequest, Snapshot, SnapshotId};
use coterie_core::store::AuditLines;
use crossbeam_channel::Receiver;

use super::MemberFailure;
use super::audit_file::AuditFile;
use super::directory::{DataDirectory, read_if_exists};
use super::inbox::{Inbox, MemberInput};
use super::reserve::Reserve;
use super::shared::MemberShared;
use crate::rpc::OwnedSocket;
use crate::system::files::{FileExt as _, IfExists, open_private, remove, rename, sync_directory};
use crate::system::trim_memory;

/// A job for the snapshot thread.
#[derive(Debug)]
pub(super) enum SnapshotJob {
    /// Writes a part of a snapshot that arrives from another member.
    Write { id: SnapshotId, length: u64, offset: u64, data: Bytes },
    /// Appends a part to this member's own snapshot.
    Append { id: SnapshotId, data: Vec<u8>, last: bool },
    /// Reads a byte range for the member `to`. `version` is the newest snapshot version that `to` supports.
    Read { id: SnapshotId, offset: u64, length: u64, to: NodeId, version: u16 },
    /// Deletes a snapshot that is not needed any more.
    Discard(SnapshotId),
    /// Deletes a write-ahead log file that is no longer needed. This runs on the snapshot thread because
    /// deleting a large file takes milliseconds and would delay the write-ahead log.
    Remove(PathBuf),
    /// Returns free memory to the system. This runs on the snapshot thread because it takes milliseconds.
    TrimMemory,
    /// Appends to the audit file. This runs on the snapshot thread because the file must be synced before a
    /// snapshot is completed.
    Audit(AuditLines),
}

/// Runs the jobs in order until the member closes their channel.
pub(super) fn run(mut snapshots: SnapshotFiles, jobs: &Receiver<SnapshotJob>, shared: &MemberShared) {
    let MemberShared { inbox, pieces, .. } = shared;
    for job in jobs {
        let piece = matches!(job, SnapshotJob::Append { .. });
        let result = snapshots.perform(job, inbox);
        if piece {
            // Decrement `pieces` before reporting that the snapshot is complete. The replica may respond by
            // asking for the next snapshot, and the driver begins one only if `pieces` is zero.
            pieces.fetch_sub(1, Relaxed);
        }
        match result {
            // Wake the driver, which may be waiting for room to queue the next piece.
            Ok(None) if piece => inbox.wake(),
            Ok(None) => {}
            Ok(Some(request)) => inbox.push(MemberInput::Snapshots(Ok(request))),
            Err(failure) => return inbox.push(MemberInput::Snapshots(Err(failure))),
        }
    }
    // The member has stopped. If this sync fails, the member writes the audit lines again when it restarts.
    let _ = snapshots.audit.as_ref().map(AuditFile::sync);
}

/// Returns a whole snapshot, or `None` if there is none with this id and length.
pub(super) fn load(path: &Path, snapshot: &Snapshot) -> Result<Option<Bytes>, MemberFailure> {
    let bytes = read_if_exists(&path.join(name(snapshot.id, FINISHED)))?;
    Ok(bytes.filter(|bytes| bytes.len() as u64 == snapshot.length).map(Bytes::from))
}

/// Removes the files of earlier runs: all snapshots but `kept`, and all incomplete ones.
pub(super) fn tidy(path: &Path, kept: Option<SnapshotId>) -> Result<(), MemberFailure> {
    let kept = kept.map(|id| path.join(name(id, FINISHED)));
    let failure = |error| MemberFailure::storage(path, "could not be cleaned up", &error);
    for entry in fs::read_dir(path).map_err(failure)? {
        let file = entry.map_err(failure)?.path();
        // Files with other extensions do not belong to the member, and are left alone.
        let ours = file.extension().is_some_and(|ending| ending == FINISHED || ending == PART);
        if ours && kept.as_ref() != Some(&file) {
            remove(&file).map_err(failure)?;
        }
    }
    Ok(())
}

/// An incomplete snapshot is synced each time it grows by this many bytes. A smaller value would slow
/// snapshots down, as a sync may take 10 ms however little it writes. Snapshots must be fast, because writers
/// block if the log reaches its limit before the snapshot is complete.
const SYNC_BYTES: u64 = 2 << 20;

const FINISHED: &str = "snap";
const PART: &str = "part";

fn name(id: SnapshotId, ending: &str) -> String {
    format!("{:016x}-{:016x}-{:016x}.{ending}", id.last.index, id.last.term, id.by.0)
}

/// The state of the snapshot thread.
pub(super) struct SnapshotFiles {
    path: PathBuf,
    reserve: Arc<Reserve>,
    audit: Option<AuditFile>,
    /// The incomplete snapshots, with the number of bytes that each has so far.
    parts: BTreeMap<SnapshotId, (OwnedSocket<File>, u64)>,
}

impl SnapshotFiles {
    pub(super) fn new(directory: &DataDirectory, audit: Option<AuditFile>) -> Self {
        let reserve = Arc::clone(&directory.reserve);
        Self { path: directory.snapshots(), reserve, audit, parts: BTreeMap::new() }
    }

    /// Runs a job. Returns the request that reports its result to the replica, if there is one.
    fn perform(&mut self, job: SnapshotJob, inbox: &Inbox) -> Result<Option<RaftRequest>, MemberFailure> {
        match job {
            SnapshotJob::Write { id, length, offset, data } => {
                let offset = self.write(id, length, offset, &data).map_err(self.unwritten(id))?;
                return Ok(Some(RaftRequest::Written { snapshot: id, offset }));
            }
            SnapshotJob::Append { id, data, last: false } => {
                self.append(id, &data).map_err(self.unwritten(id))?;
            }
            SnapshotJob::Append { id, data, last: true } => {
                let length = self.complete(id, &data)?;
                return Ok(Some(RaftRequest::Snapshotted { last: id.last.index, length }));
            }
            SnapshotJob::Read { id, offset, length, to, version } => {
                // The snapshot may have been discarded meanwhile, so an error does not stop the member.
                let mut read = self.read(id, offset, length).ok();
                if read.take_if(|(written, _)| *written > version).is_some() {
                    inbox.push(MemberInput::TooNew(id, to));
                }
                let data = read.map(|(_, data)| data);
                return Ok(Some(RaftRequest::Chunk { snapshot: id, offset, to, data }));
            }
            SnapshotJob::Discard(id) => {
                self.parts.remove(&id);
                for ending in [FINISHED, PART] {
                    match remove(&self.path.join(name(id, ending))) {
                        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                        removed => removed.map_err(self.unwritten(id))?,
                    }
                }
            }
            SnapshotJob::Remove(path) => {
                remove(&path)
                    .map_err(|error| MemberFailure::storage(path, "could not be removed", &error))?;
            }
            SnapshotJob::TrimMemory => trim_memory(),
            SnapshotJob::Audit(lines) => self.audit.iter_mut().try_for_each(|audit| audit.append(&lines))?,
        }
        Ok(None)
    }

    /// Appends the last part to this member's own snapshot, and makes the snapshot durable. Returns its length.
    pub(super) fn complete(&mut self, id: SnapshotId, data: &[u8]) -> Result<u64, MemberFailure> {
        // Sync the audit file first. Once the snapshot is complete, its entries are never replayed, so lost
        // audit lines could not be written again.
        self.audit.iter().try_for_each(AuditFile::sync)?;
        self.append(id, data).and_then(|length| self.finish(id).map(|()| length)).map_err(self.unwritten(id))
    }

    /// Returns a function that reports an I/O error as a failure to write the snapshot `id`.
    pub(super) fn unwritten(&self, id: SnapshotId) -> impl FnOnce(io::Error) -> MemberFailure {
        move |error| {
            MemberFailure::storage(self.path.join(name(id, FINISHED)), "could not be written", &error)
        }
    }

    /// Writes a part and returns the number of contiguous bytes received so far. The part is ignored if it
    /// would leave a gap, extends past the end of the snapshot, or contains no new bytes.
    fn write(&mut self, id: SnapshotId, whole: u64, offset: u64, data: &[u8]) -> io::Result<u64> {
        // The snapshot may already be complete: the leader resends the last part if the reply to it was lost.
        if fs::metadata(self.path.join(name(id, FINISHED))).is_ok_and(|finished| finished.len() == whole) {
            return Ok(whole);
        }
        let (_, there) = self.part(id)?;
        let mut there = *there;
        let end = offset.saturating_add(data.len() as u64);
        if offset <= there && there < end && end <= whole {
            // A part may overlap the bytes already written. Append only the new bytes.
            there = self.append(id, &data[(there - offset) as usize..])?;
        }
        if there == whole {
            self.finish(id)?;
        }
        Ok(there)
    }

    /// Appends to an incomplete snapshot and returns its length. The file is synced every [`SYNC_BYTES`],
    /// because one large sync at the end would delay the write-ahead log. These syncs are not needed for
    /// durability, since a restart removes incomplete files.
    pub(super) fn append(&mut self, id: SnapshotId, data: &[u8]) -> io::Result<u64> {
        let reserve = Arc::clone(&self.reserve);
        let (file, length) = self.part(id)?;
        reserve.cover(|| file.write_all_at(data, *length))?;
        let synced = *length / SYNC_BYTES;
        *length += data.len() as u64;
        if *length / SYNC_BYTES > synced {
            file.sync_data()?;
        }
        Ok(*length)
    }

    fn part(&mut self, id: SnapshotId) -> io::Result<&mut (OwnedSocket<File>, u64)> {
        let create = || open_private(&self.path.join(name(id, PART)), IfExists::Truncate);
        Ok(match self.parts.entry(id) {
            Entry::Occupied(part) => part.into_mut(),
            Entry::Vacant(part) => part.insert((OwnedSocket::new(self.reserve.cover(create)?), 0)),
        })
    }

    fn finish(&mut self, id: SnapshotId) -> io::Result<()> {
        let Some((file, _)) = self.parts.remove(&id) else { return Ok(()) };
        // The contents are durable before the name is, so a file with the final name is always complete.
        file.sync_all()?;
        rename(&self.path.join(name(id, PART)), &self.path.join(name(id, FINISHED)))?;
        sync_directory(&self.path)
    }

    /// Returns a snapshot's version and the requested byte range. The version is stored at the start of the file.
    fn read(&self, id: SnapshotId, offset: u64, length: u64) -> io::Result<(u16, Bytes)> {
        let file = File::open(self.path.join(name(id, FINISHED)))?;
        let mut version = [0; size_of::<u16>()];
        file.read_exact_at(&mut version, 0)?;
        let whole = file.metadata()?.len();
        let length = length.min(whole.checked_sub(offset).ok_or(io::ErrorKind::UnexpectedEof)?);
        let mut bytes = vec![0; length as usize];
        file.read_exact_at(&mut bytes, offset)?;
        Ok((u16::from_le_bytes(version), bytes.into()))
    }
}
