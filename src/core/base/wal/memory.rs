//! A simulated directory in memory, which loses data in a crash as a real disk does.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::segment::{SECTOR, sectors};
use super::{DirectoryAccess, FileAction, FileError, FileErrorReason, HighWater};

/// An in-memory directory that simulates disk faults. It tracks which data is durable and which is not synced
/// yet.
///
/// Methods that make random choices take a closure that maps `bound` to a number in `0..bound`. Any seeded
/// generator will do: `memory.crash(|bound| random.below(bound))`.
#[derive(Clone, Debug, Default)]
pub struct MemoryFiles {
    files: BTreeMap<FileId, MemoryFile>,
    /// The directory entries that survive a power failure.
    durable: BTreeMap<String, FileId>,
    /// The current directory entries.
    names: BTreeMap<String, FileId>,
    /// The directory's changes since its last sync: `(name, Some(file))` for a creation, and `(name, None)`
    /// for a removal.
    name_changes: Vec<(String, Option<FileId>)>,
    high_water: HighWater,
    /// The high-water mark that certainly survives a power failure.
    durable_high_water: HighWater,
    last_file_id: u64,
    preallocates: bool,
    capacity: Option<u64>,
    failing: BTreeSet<FileAction>,
    ignored: BTreeSet<FileAction>,
    operations: u64,
    halts_at: Option<u64>,
}

type FileId = u64;

#[derive(Clone, Debug, Default)]
struct MemoryFile {
    /// The contents that survive a power failure.
    durable: Vec<u8>,
    /// The current contents, as a read returns them.
    bytes: Vec<u8>,
    /// The writes since the last sync.
    pending: Vec<FileWrite>,
    /// The writes that were pending when a sync failed. They are still visible to readers, but no later sync
    /// makes them durable, because their pages are marked clean.
    abandoned: Vec<FileWrite>,
    /// The length with which the file was created, in bytes.
    room: usize,
    /// Whether the file's length (`room`) is durable.
    has_length: bool,
    /// The disk space that was allocated for the file, in bytes.
    reserved: usize,
}

/// Bytes that were written at an offset.
#[derive(Clone, Debug)]
struct FileWrite {
    offset: usize,
    bytes: Vec<u8>,
}

impl MemoryFiles {
    /// Returns an empty directory.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns an empty directory on a disk that allocates the space of its files in advance.
    pub fn preallocating() -> Self {
        Self { preallocates: true, ..Self::default() }
    }

    /// Simulates a power failure, in which a random part of the unsynced data survives. Each file keeps either a prefix
    /// of its writes, with the last write torn, or an arbitrary set of the written sectors. The directory keeps an
    /// arbitrary subset of its changes. (A killed process loses nothing: to simulate that, just drop the write-ahead
    /// log.)
    pub fn crash(&mut self, mut below: impl FnMut(u64) -> u64) {
        for file in self.files.values_mut() {
            file.lose(&mut below);
        }
        for (name, file) in std::mem::take(&mut self.name_changes) {
            if below(2) == 0 {
                match file {
                    Some(file) => self.durable.insert(name, file),
                    None => self.durable.remove(&name),
                };
            }
        }
        // An unsynced high-water mark is lost if the operation count is even. This avoids a random draw,
        // which would change all later draws of a seeded simulation.
        if self.operations.is_multiple_of(2) {
            self.high_water = self.durable_high_water;
        }
        self.durable_high_water = self.high_water;
        self.names = self.durable.clone();
        self.drop_unlinked();
        self.resume();
    }

    /// Flips a random bit on the disk, after making all pending writes durable. Returns the file and the
    /// offset, or `None` if the disk is empty.
    pub fn rot(&mut self, mut below: impl FnMut(u64) -> u64) -> Option<(String, u64)> {
        self.files.values_mut().for_each(MemoryFile::write_back);
        let length = |id: FileId| self.files[&id].durable.len() as u64;
        let lengths: Vec<_> = self.durable.iter().map(|(name, id)| (name.clone(), length(*id))).collect();
        let total: u64 = lengths.iter().map(|(_, length)| length).sum();
        let mut at = (total > 0).then(|| below(total))?;
        for (name, length) in lengths {
            if at < length {
                self.flip(&name, at, below(8) as u8);
                return Some((name, at));
            }
            at -= length;
        }
        None
    }

    /// Destroys the end of the log by deleting, truncating or zeroing the newest file. Truncation and zeroing
    /// start either at offset 0 or at a random offset.
    pub fn lose_end(&mut self, mut below: impl FnMut(u64) -> u64) {
        let Some((name, id)) = self.names.last_key_value() else { return };
        let name = name.clone();
        let file = self.files.entry(*id).or_default();
        let from = if below(4) == 0 { 0 } else { below(file.bytes.len() as u64 + 1) };
        match below(4) {
            0 => {
                self.names.remove(&name);
                self.name_changes.push((name, None));
            }
            1 => drop(self.cut(&name, from)),
            _ => {
                file.bytes[from as usize..].fill(0);
                file.pending.clear();
                file.durable.clone_from(&file.bytes);
            }
        }
    }

    /// Truncates a file, like an interrupted copy. Returns whether the file exists.
    pub fn cut(&mut self, file: &str, length: u64) -> bool {
        let Some(file) = self.names.get(file).and_then(|id| self.files.get_mut(id)) else { return false };
        file.bytes.truncate(length as usize);
        file.pending.clear();
        file.room = file.room.min(length as usize);
        file.durable.clone_from(&file.bytes);
        true
    }

    /// Flips one bit of a file, durably. Returns whether the file has a byte at this offset.
    pub fn flip(&mut self, file: &str, offset: u64, bit: u8) -> bool {
        let Some(file) = self.durable.get(file).and_then(|id| self.files.get_mut(id)) else { return false };
        let copies = [&mut file.durable, &mut file.bytes].map(|bytes| bytes.get_mut(offset as usize));
        let has_byte = copies.iter().any(Option::is_some);
        copies.into_iter().flatten().for_each(|byte| *byte ^= 1 << (bit % 8));
        has_byte
    }

    /// Sets the capacity of the disk in bytes, or removes the limit if `bytes` is `None`. A write that does not fit is
    /// applied partially.
    pub const fn set_capacity(&mut self, bytes: Option<u64>) {
        self.capacity = bytes;
    }

    /// Returns the disk space that all files take, in bytes.
    pub fn used(&self) -> u64 {
        self.names.values().map(|id| self.files[id].takes() as u64).sum()
    }

    /// Makes the next operation of this kind fail. After a failed sync, reads still return the unsynced data, but no
    /// later sync makes that data durable unless it is written again. This is how fsync behaves (Rebello and others,
    /// "Can Applications Recover from fsync Failures?", ATC 2020).
    pub fn fail_next(&mut self, action: FileAction) {
        self.failing.insert(action);
    }

    /// Makes the disk report success for operations of this kind without performing them. A test can use this
    /// to verify that its checks detect lost data. Only [`FileAction::Sync`], [`FileAction::SyncDirectory`]
    /// and [`FileAction::Mark`] can be skipped, because skipping any other operation would be noticed at once.
    pub fn ignore(&mut self, action: FileAction) {
        self.ignored.insert(action);
    }

    /// Simulates a killed process: allows `operations` more operations, and then fails every operation until
    /// [`MemoryFiles::crash`] or [`MemoryFiles::resume`] is called.
    pub const fn halt_after(&mut self, operations: u64) {
        self.halts_at = Some(self.operations + operations);
    }

    /// Cancels [`MemoryFiles::halt_after`] and [`MemoryFiles::fail_next`].
    pub fn resume(&mut self) {
        self.halts_at = None;
        self.failing.clear();
    }

    /// Returns the number of operations that were tried so far.
    pub const fn operations(&self) -> u64 {
        self.operations
    }

    fn begin(&mut self, action: FileAction, file: &str) -> Result<(), FileError> {
        if self.is_halted() {
            return Err(failed(action, file, "halted"));
        }
        self.operations += 1;
        if self.failing.remove(&action) {
            return Err(failed(action, file, "an input or output error"));
        }
        Ok(())
    }

    fn is_halted(&self) -> bool {
        self.halts_at.is_some_and(|at| self.operations >= at)
    }

    fn find(&mut self, action: FileAction, name: &str) -> Result<&mut MemoryFile, FileError> {
        let stored = self.names.get(name).and_then(|id| self.files.get_mut(id));
        stored.ok_or_else(|| failed(action, name, "no such file"))
    }

    fn free(&self) -> u64 {
        self.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(self.used()))
    }

    /// Frees each file that has no directory entry, unless a power failure could restore its entry.
    fn drop_unlinked(&mut self) {
        let renamed = self.name_changes.iter().filter_map(|(_, file)| *file);
        let named: BTreeSet<FileId> =
            self.names.values().chain(self.durable.values()).copied().chain(renamed).collect();
        self.files.retain(|id, _| named.contains(id));
    }
}

impl DirectoryAccess for MemoryFiles {
    fn list(&mut self) -> Result<Vec<String>, FileError> {
        self.begin(FileAction::List, "")?;
        Ok(self.names.keys().cloned().collect())
    }

    fn read(&mut self, file: &str) -> Result<Bytes, FileError> {
        self.begin(FileAction::Read, file)?;
        Ok(self.find(FileAction::Read, file)?.bytes.clone().into())
    }

    fn length(&mut self, file: &str) -> Result<u64, FileError> {
        self.begin(FileAction::Read, file)?;
        let stored = self.find(FileAction::Read, file)?;
        Ok(stored.bytes.len().max(stored.room) as u64)
    }

    fn create(&mut self, file: &str, room: u64) -> Result<(), FileError> {
        self.begin(FileAction::Create, file)?;
        if self.names.contains_key(file) {
            return Err(failed(FileAction::Create, file, "the file exists"));
        }
        let reserved = if self.preallocates { room } else { 0 };
        if reserved > self.free() {
            return Err(full(FileAction::Create, file));
        }
        self.last_file_id += 1;
        let created =
            MemoryFile { room: room as usize, reserved: reserved as usize, ..MemoryFile::default() };
        self.files.insert(self.last_file_id, created);
        self.names.insert(file.to_owned(), self.last_file_id);
        self.name_changes.push((file.to_owned(), Some(self.last_file_id)));
        Ok(())
    }

    fn write(&mut self, file: &str, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        self.begin(FileAction::Write, file)?;
        let free = self.free();
        let stored = self.find(FileAction::Write, file)?;
        let end = (stored.takes() as u64).saturating_add(free);
        // Disks allocate whole sectors.
        let fits = if end < offset + bytes.len() as u64 { end - end % SECTOR as u64 } else { end };
        let fitting = bytes.len().min(fits.saturating_sub(offset) as usize);
        let change = FileWrite { offset: offset as usize, bytes: bytes[..fitting].to_vec() };
        change.apply(&mut stored.bytes);
        stored.pending.push(change);
        if fitting < bytes.len() { Err(full(FileAction::Write, file)) } else { Ok(()) }
    }

    fn sync(&mut self, file: &str) -> Result<(), FileError> {
        let halted = self.is_halted();
        let is_ignored = self.ignored.contains(&FileAction::Sync);
        let begun = self.begin(FileAction::Sync, file);
        let stored = self.find(FileAction::Sync, file)?;
        // As on Linux, a failed sync marks the dirty pages clean, whether or not they reached the disk. If
        // `halted` is true, the process was killed before it could call sync, so its writes stay pending.
        if begun.is_err() && !halted {
            stored.abandoned.append(&mut stored.pending);
        } else if begun.is_ok() && !is_ignored {
            // Writes that were pending when an earlier sync failed are skipped, because their pages count as clean.
            stored.abandoned.clear();
            stored.write_back();
        }
        begun
    }

    fn sync_directory(&mut self) -> Result<(), FileError> {
        self.begin(FileAction::SyncDirectory, "")?;
        if !self.ignored.contains(&FileAction::SyncDirectory) {
            self.durable.clone_from(&self.names);
            self.name_changes.clear();
            self.drop_unlinked();
        }
        Ok(())
    }

    fn remove(&mut self, file: &str) -> Result<(), FileError> {
        self.begin(FileAction::Remove, file)?;
        self.find(FileAction::Remove, file)?;
        // Keep the file's contents, because a power failure may undo the removal of its directory entry.
        self.names.remove(file);
        self.name_changes.push((file.to_owned(), None));
        Ok(())
    }

    fn high_water(&mut self) -> Result<HighWater, FileError> {
        Ok(self.high_water)
    }

    fn set_high_water(&mut self, mark: HighWater, syncs: bool) -> Result<(), FileError> {
        if !self.ignored.contains(&FileAction::Mark) {
            self.high_water = mark;
        }
        if syncs {
            self.durable_high_water = self.high_water;
        }
        Ok(())
    }
}

impl MemoryFile {
    /// Returns the disk space that the file takes, in bytes.
    fn takes(&self) -> usize {
        self.bytes.len().max(self.reserved)
    }

    /// Makes all pending writes durable.
    fn write_back(&mut self) {
        for change in std::mem::take(&mut self.pending) {
            change.apply(&mut self.durable);
        }
        self.has_length = true;
    }

    /// Simulates a power failure: keeps a random part of the pending writes.
    fn lose(&mut self, below: &mut impl FnMut(u64) -> u64) {
        // Writes that were pending when a sync failed may have reached the disk anyway.
        let mut pending = std::mem::take(&mut self.abandoned);
        pending.append(&mut self.pending);
        let in_order = below(2) == 0;
        let kept = below(pending.len() as u64 + 1) as usize;
        for (position, mut change) in pending.into_iter().enumerate() {
            if !in_order {
                change.scatter(&mut self.durable, below);
            } else if position < kept {
                change.apply(&mut self.durable);
            } else if position == kept {
                // The write is torn at a sector boundary.
                let end = change.offset + below(change.bytes.len() as u64 + 1) as usize;
                change.bytes.truncate((end - end % SECTOR).saturating_sub(change.offset));
                change.apply(&mut self.durable);
            }
        }
        self.bytes.clone_from(&self.durable);
        // Until a new file is synced, a power failure may lose its length as well as its contents.
        if !self.has_length && below(2) == 0 {
            self.room = 0;
            self.reserved = 0;
        }
    }
}

impl FileWrite {
    fn apply(&self, to: &mut Vec<u8>) {
        if !self.bytes.is_empty() {
            let end = self.offset + self.bytes.len();
            to.resize(end.max(to.len()), 0);
            to[self.offset..end].copy_from_slice(&self.bytes);
        }
    }

    /// Applies a random part of this write: each of its sectors is written with probability 1/2.
    fn scatter(&self, to: &mut Vec<u8>, below: &mut impl FnMut(u64) -> u64) {
        for part in sectors(self.offset..self.offset + self.bytes.len()) {
            if below(2) == 0 {
                let bytes = self.bytes[part.start - self.offset..part.end - self.offset].to_vec();
                Self { offset: part.start, bytes }.apply(to);
            }
        }
    }
}

fn failed(action: FileAction, file: &str, why: &str) -> FileError {
    FileError { action, file: file.to_owned(), reason: FileErrorReason::Failed(why.to_owned()) }
}

fn full(action: FileAction, file: &str) -> FileError {
    FileError { action, file: file.to_owned(), reason: FileErrorReason::Full }
}
