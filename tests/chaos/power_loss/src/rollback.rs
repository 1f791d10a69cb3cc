//! Rolls files back to a state that a power failure could leave on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::log::{Id, Record, read};

/// A torn write consists of whole sectors of this size.
const SECTOR: u64 = 512;

/// The changes lost in a power failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    /// The number of unsynced file changes that are lost, at least in part.
    pub writes: u64,
    /// The number of unsynced file changes that reached the disk, at least in part.
    pub kept: u64,
    /// The number of file creations, removals and renames that are lost.
    pub names: u64,
}

/// Undoes the unsynced changes in `directory`, and empties the log. No process may use the directory
/// meanwhile. The seed decides which of these changes had reached the disk anyway; with seed 0, none had.
pub fn lose_power(directory: &Path, log: &Path, seed: u64) -> io::Result<Lost> {
    let records = read(log)?;
    let mut random = Random(seed);
    let mut lost = Lost::default();
    let files = find_files(directory, &records)?;
    let synced = last_offsets(&records, |record| match record {
        Record::Synced { id, place } => Some((*id, *place)),
        _ => None,
    });
    let directories = last_offsets(&records, |record| match record {
        Record::Folder { path, place } => Some((path.clone(), *place)),
        _ => None,
    });
    let mut undone = Vec::new();
    for (place, record) in records.iter().rev() {
        let (Record::Undo { id, .. } | Record::Resized { id, .. }) = record else { continue };
        if synced.get(id).is_some_and(|covered| place < covered) {
            continue;
        }
        if let Some(file) = files.get(id) {
            undone.push((file, undo(file, record)?));
        }
    }
    for (file, change) in undone.into_iter().rev() {
        let reached = random.share(change.covers());
        if reached > 0 {
            lost.kept += 1;
        }
        if reached < change.covers() {
            lost.writes += 1;
        }
        change.redo(file, reached)?;
    }
    let names: Vec<&Record> = records
        .iter()
        .filter(|(place, record)| {
            changed_directory(record)
                .is_some_and(|directory| directories.get(directory).is_none_or(|covered| place >= covered))
        })
        .map(|(_, record)| record)
        .collect();
    let kept = if seed == 0 { 0 } else { random.below(names.len() as u64 + 1) as usize };
    for record in names[kept..].iter().rev() {
        lost.names += 1;
        rename_back(record)?;
    }
    for file in files.values() {
        file.sync_all()?;
    }
    fs::write(log, b"")?;
    Ok(lost)
}

/// Opens all files to which the log may refer, including those that were removed or replaced.
fn find_files(directory: &Path, records: &[(u64, Record)]) -> io::Result<BTreeMap<Id, File>> {
    let mut paths = BTreeSet::new();
    walk(directory, &mut paths)?;
    for (_, record) in records {
        if let Record::Removed { stash, .. } | Record::Renamed { stash: Some(stash), .. } = record {
            paths.insert(stash.clone());
        }
    }
    let mut files = BTreeMap::new();
    for path in paths {
        if let Ok(file) = OpenOptions::new().read(true).write(true).open(path) {
            files.insert(Id::of(&file)?, file);
        }
    }
    Ok(files)
}

fn walk(directory: &Path, paths: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            walk(&entry.path(), paths)?;
        } else {
            paths.insert(entry.path());
        }
    }
    Ok(())
}

fn last_offsets<K: Ord>(
    records: &[(u64, Record)],
    mut select: impl FnMut(&Record) -> Option<(K, u64)>,
) -> BTreeMap<K, u64> {
    let mut last = BTreeMap::new();
    for (key, place) in records.iter().filter_map(|(_, record)| select(record)) {
        let known = last.entry(key).or_insert(place);
        *known = (*known).max(place);
    }
    last
}

fn changed_directory(record: &Record) -> Option<&Path> {
    match record {
        Record::Created { path } | Record::Removed { path, .. } => path.parent(),
        Record::Renamed { to, .. } => to.parent(),
        _ => None,
    }
}

/// A change of a file, as the program requested it.
enum Change {
    Write { offset: u64, bytes: Vec<u8> },
    Length(u64),
}

/// Undoes a change, and returns it. All later changes are already undone, so the file holds the bytes that
/// this change wrote.
fn undo(file: &File, record: &Record) -> io::Result<Change> {
    match record {
        Record::Undo { length, offset, bytes, covers, .. } => {
            let present = file.metadata()?.len().saturating_sub(*offset).min(*covers);
            let mut written = vec![0; present as usize];
            file.read_exact_at(&mut written, *offset)?;
            file.set_len(*length)?;
            file.write_all_at(bytes, *offset)?;
            Ok(Change::Write { offset: *offset, bytes: written })
        }
        Record::Resized { from, to, tail, .. } => {
            file.set_len(*from)?;
            file.write_all_at(tail, *to)?;
            Ok(Change::Length(*to))
        }
        _ => unreachable!("only changes of files are undone"),
    }
}

impl Change {
    fn covers(&self) -> u64 {
        match self {
            Self::Write { bytes, .. } => bytes.len() as u64,
            Self::Length(_) => 1,
        }
    }

    /// Redoes the first `reached` bytes of a change, which had reached the disk.
    fn redo(&self, file: &File, reached: u64) -> io::Result<()> {
        match self {
            Self::Write { offset, bytes } => file.write_all_at(&bytes[..reached as usize], *offset),
            Self::Length(to) if reached > 0 => file.set_len(*to),
            Self::Length(_) => Ok(()),
        }
    }
}

fn rename_back(record: &Record) -> io::Result<()> {
    match record {
        Record::Created { path } => ignore_missing(fs::remove_file(path)),
        Record::Removed { path, stash } => ignore_missing(fs::rename(stash, path)),
        Record::Renamed { from, to, stash } => {
            ignore_missing(fs::rename(to, from))?;
            stash.as_ref().map_or(Ok(()), |stash| ignore_missing(fs::rename(stash, to)))
        }
        _ => Ok(()),
    }
}

/// Ignores a missing file: the logged call may have failed, or the process may have been killed before it.
fn ignore_missing(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// The SplitMix64 generator. With seed 0, no change reaches the disk.
struct Random(u64);

impl Random {
    fn word(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.0;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        word ^ (word >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.word() % bound }
    }

    /// Returns how much of a write had reached the disk: nothing, everything, or some sectors.
    fn share(&mut self, covers: u64) -> u64 {
        if self.0 == 0 {
            return 0;
        }
        match self.below(3) {
            0 => 0,
            1 => covers,
            _ => (self.below(covers / SECTOR + 1) * SECTOR).min(covers),
        }
    }
}
