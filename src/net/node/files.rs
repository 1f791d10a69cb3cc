//! The write-ahead log's directory on a real disk.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::base::wal::{DirectoryAccess, FileAction, FileError, FileErrorReason, HighWater};
use crossbeam_channel::Sender;

use super::directory::with_checksum;
use super::reserve::Reserve;
use super::snapshots::SnapshotJob;
use crate::rpc::OwnedSocket;
use crate::system::files::{
    FileExt as _, IfExists, allocate, open_private, remove, sync_directory, sync_parent, written,
};

/// Access to the files of the write-ahead log.
#[derive(Debug)]
pub(super) struct WalFiles {
    path: PathBuf,
    /// The files that are open for writing, usually one or two.
    open: BTreeMap<String, OpenSegment>,
    /// The channel to the snapshot thread, which removes files so that the write-ahead log need not wait for that.
    pub(super) remover: Option<Sender<SnapshotJob>>,
    reserve: Arc<Reserve>,
    /// The file that holds the high-water mark; `None` until the first mark is written.
    high_water: Option<OwnedSocket<File>>,
}

/// A file that is open for writing.
#[derive(Debug)]
struct OpenSegment {
    file: OwnedSocket<File>,
    /// The file offset at which the unwritten space begins.
    unwritten: u64,
}

/// The number of zero bytes to write after a small batch that extends into unwritten space.
const ZEROS_BYTES: u64 = 256 << 10;
/// The maximum size in bytes of a batch that counts as small. For larger batches, writing the space twice (zeros first,
/// then data) costs more than it saves.
const SMALL_BYTES: usize = 64 << 10;
/// The greatest number of open files. Older ones are closed, and opened again when they are needed.
const OPEN_MAX: usize = 4;
/// The name of the file that holds the high-water mark, which shows how far the log has been synced. The file
/// is outside the log's directory, so that it survives if that directory's contents are deleted.
const HIGH_WATER: &str = "newest";

impl WalFiles {
    pub(super) const fn new(path: PathBuf, reserve: Arc<Reserve>) -> Self {
        Self { path, open: BTreeMap::new(), remover: None, reserve, high_water: None }
    }

    fn segment(&mut self, name: &str) -> io::Result<&mut OpenSegment> {
        if !self.open.contains_key(name) {
            let file = File::options().read(true).write(true).open(self.path.join(name))?;
            self.keep(name, file)?;
        }
        self.open.get_mut(name).ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn keep(&mut self, name: &str, file: File) -> io::Result<()> {
        if self.open.len() >= OPEN_MAX {
            // The names sort by age, so this is the oldest segment.
            self.open.pop_first();
        }
        let unwritten = written(&file)?;
        self.open.insert(name.to_owned(), OpenSegment { file: OwnedSocket::new(file), unwritten });
        Ok(())
    }
}

impl OpenSegment {
    /// Writes a batch. A small batch that extends into unwritten space is followed by zeros, to speed up later syncs.
    ///
    /// The first sync of a disk block must record that the block is in use, which costs extra disk writes. Writing
    /// zeros ahead pays that cost once for many batches. The contents do not change: unwritten space reads as zeros.
    fn write(&mut self, offset: u64, bytes: &[u8], reserve: &Reserve) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        let is_new_space = end > self.unwritten;
        self.unwritten = self.unwritten.max(end);
        reserve.cover(|| self.file.write_all_at(bytes, offset))?;
        if !is_new_space || bytes.len() > SMALL_BYTES || reserve.is_given_up() {
            return Ok(());
        }
        // The file's length must not change, because recovery relies on it.
        let count = self.file.metadata()?.len().saturating_sub(end).min(ZEROS_BYTES);
        self.unwritten = end + count;
        let zeroed = self.file.write_all_at(&vec![0; count as usize], end);
        if zeroed.as_ref().is_err_and(is_full) { Ok(()) } else { zeroed }
    }
}

impl DirectoryAccess for WalFiles {
    fn list(&mut self) -> Result<Vec<String>, FileError> {
        let entries = fs::read_dir(&self.path).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let entries = entries.map_err(|error| refused(FileAction::List, "", &error))?;
        // Skip names that are not valid UTF-8, because the write-ahead log creates no such file.
        Ok(entries.iter().filter_map(|entry| entry.file_name().into_string().ok()).collect())
    }

    fn read(&mut self, file: &str) -> Result<Bytes, FileError> {
        let read = || {
            let opened = File::open(self.path.join(file))?;
            let mut bytes = vec![0; usize::try_from(written(&opened)?).map_err(|_| ErrorKind::FileTooLarge)?];
            opened.read_exact_at(&mut bytes, 0)?;
            trim_blank_blocks(&mut bytes);
            Ok(Bytes::from(bytes))
        };
        read().map_err(|error: io::Error| refused(FileAction::Read, file, &error))
    }

    fn length(&mut self, file: &str) -> Result<u64, FileError> {
        let metadata = fs::metadata(self.path.join(file));
        metadata.map(|metadata| metadata.len()).map_err(|error| refused(FileAction::Read, file, &error))
    }

    fn create(&mut self, file: &str, room: u64) -> Result<(), FileError> {
        let path = self.path.join(file);
        let created = self.reserve.cover(|| {
            let created = open_private(&path, IfExists::Fail)?;
            // Do not preallocate once the reserve has been freed: the remaining space is needed for actual writes.
            let allocated = if self.reserve.is_given_up() { Ok(false) } else { allocate(&created, room) };
            if let Err(error) = allocated.and_then(|done| if done { Ok(()) } else { created.set_len(room) }) {
                // Remove the file, because `cover` may retry and the file must not exist then.
                drop(created);
                remove(&path)?;
                return Err(error);
            }
            Ok(created)
        });
        let kept = created.and_then(|created| self.keep(file, created));
        kept.map_err(|error| refused(FileAction::Create, file, &error))
    }

    fn write(&mut self, file: &str, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        let reserve = Arc::clone(&self.reserve);
        let written = self.segment(file).and_then(|segment| segment.write(offset, bytes, &reserve));
        written.map_err(|error| refused(FileAction::Write, file, &error))
    }

    fn sync(&mut self, file: &str) -> Result<(), FileError> {
        // This does not use `Reserve::cover`, because a failed sync must not be retried.
        let synced = self.segment(file).and_then(|segment| segment.file.sync_data());
        synced.map_err(|error| refused(FileAction::Sync, file, &error))
    }

    fn sync_directory(&mut self) -> Result<(), FileError> {
        sync_directory(&self.path).map_err(|error| refused(FileAction::SyncDirectory, "", &error))
    }

    fn remove(&mut self, file: &str) -> Result<(), FileError> {
        self.open.remove(file);
        let path = self.path.join(file);
        let Some(remover) = &self.remover else {
            return remove(&path).map_err(|error| refused(FileAction::Remove, file, &error));
        };
        // The snapshot thread ends early only after it has reported its error, so this result can be ignored.
        let _ = remover.send(SnapshotJob::Remove(path));
        Ok(())
    }

    fn high_water(&mut self) -> Result<HighWater, FileError> {
        let bytes = match fs::read(self.path.with_file_name(HIGH_WATER)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.map_err(|error| refused_high_water(FileAction::Read, &error))?,
        };
        let word = |at: usize| bytes.get(at..)?.first_chunk().copied().map(u64::from_le_bytes);
        let mark = word(0).zip(word(8)).map(|(segment, end)| HighWater { segment, end });
        Ok(mark.filter(|mark| bytes.starts_with(&encode_high_water(*mark))).unwrap_or_default())
    }

    fn set_high_water(&mut self, mark: HighWater, syncs: bool) -> Result<(), FileError> {
        let mut set = || {
            let path = || self.path.with_file_name(HIGH_WATER);
            let file = match &mut self.high_water {
                Some(file) => file,
                unopened => unopened
                    .insert(OwnedSocket::new(self.reserve.cover(|| open_private(&path(), IfExists::Keep))?)),
            };
            self.reserve.cover(|| file.write_all_at(&encode_high_water(mark), 0))?;
            if syncs { file.sync_data().and_then(|()| sync_parent(&path())) } else { Ok(()) }
        };
        set().map_err(|error| refused_high_water(FileAction::Mark, &error))
    }
}

/// Drops whole blocks of zeros from the end. Some systems cannot say how much of a preallocated file was written.
fn trim_blank_blocks(bytes: &mut Vec<u8>) {
    const BLANK: [u8; 4096] = [0; 4096];
    while bytes.ends_with(&BLANK) {
        bytes.truncate(bytes.len() - BLANK.len());
    }
    bytes.shrink_to_fit();
}

/// Encodes a high-water mark as its segment, its offset and a checksum of those two fields.
fn encode_high_water(mark: HighWater) -> Vec<u8> {
    with_checksum([mark.segment, mark.end].map(u64::to_le_bytes).as_flattened())
}

fn refused_high_water(action: FileAction, error: &io::Error) -> FileError {
    refused(action, &format!("../{HIGH_WATER}"), error)
}

pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

fn refused(action: FileAction, file: &str, error: &io::Error) -> FileError {
    let reason =
        if is_full(error) { FileErrorReason::Full } else { FileErrorReason::Failed(error.to_string()) };
    FileError { action, file: file.to_owned(), reason }
}

#[cfg(test)]
mod tests {
    use coterie_core::base::wal::{Wal, WalSettings};

    use super::*;

    #[test]
    fn the_zeros_after_a_small_batch_change_neither_other_bytes_nor_the_length() {
        const ROOM: usize = 600_000;
        let scratch = tempfile::tempdir().expect("a directory");
        let reserve = Arc::new(Reserve::take(scratch.path(), 1 << 16).expect("room"));
        let open = || WalFiles::new(scratch.path().to_owned(), Arc::clone(&reserve));
        open().create("file", ROOM as u64).expect("room");
        let mut files = open();
        let mut expected = vec![0; ROOM];
        // Include writes that start inside the existing data of a reopened file, because recovery can make such writes.
        let writes = [(9000, false), (0, true), (400_000, false), (300_000, false), (ROOM - 9, true)];
        for (offset, reopens) in writes {
            if reopens {
                files = open();
            }
            files.write("file", offset as u64, b"batch").expect("written");
            expected[offset..][..5].copy_from_slice(b"batch");
            assert!(fs::read(scratch.path().join("file")).expect("there") == expected, "after {offset}");
        }
    }

    #[test]
    fn a_wal_on_disk_is_read_back_and_a_torn_end_is_cut_off() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("wal");
        fs::create_dir_all(&path).expect("a directory");
        let settings = WalSettings { segment_bytes: 1 << 16, ..WalSettings::default() };
        let reserve = Arc::new(Reserve::take(scratch.path(), 1 << 16).expect("room"));
        let open = || WalFiles::new(path.clone(), Arc::clone(&reserve));
        let mut files = open();
        let (mut wal, recovery) = Wal::open(&mut files, settings).expect("a write-ahead log");
        assert!(recovery.records.is_empty());
        for number in 0..40u8 {
            wal.append(&[number; 4000]).expect("room");
            let sync = wal.begin_sync().expect("something to do");
            wal.end_sync(sync.run(&mut files)).expect("done");
        }
        assert!(files.list().expect("names").len() > 2, "several segments");
        drop((wal, files));
        let newest = open().list().expect("names").into_iter().max().expect("one");
        // Check that the log reopens intact. Then simulate a crash that leaves a partly written batch.
        let mut files = open();
        let (wal, recovery) = Wal::open(&mut files, settings).expect("a write-ahead log");
        assert_eq!(recovery.records.len(), 40);
        assert_eq!(recovery.records[39].bytes, [39; 4000][..]);
        drop(wal);
        let end =
            fs::read(path.join(&newest)).expect("there").iter().rposition(|byte| *byte != 0).expect("bytes");
        files.write(&newest, (end as u64 + 9).next_multiple_of(8), b"half a batch").expect("written");
        let (_, recovery) = Wal::open(&mut files, settings).expect("repaired");
        assert_eq!(recovery.records.len(), 40);
        assert!(recovery.repaired.is_some());
    }
}
