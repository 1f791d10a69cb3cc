//! The undo log, which records each change to files and directories.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Identifies a file. The inode number alone is not enough, because a later file may reuse it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Id {
    /// The inode.
    pub inode: u64,
    /// When the file was created, in nanoseconds.
    pub born: u64,
}

impl Id {
    /// Returns the id of an open file.
    pub fn of(file: &File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let born = metadata.created().map_or(0, |time| {
            time.duration_since(std::time::UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64)
        });
        Ok(Self { inode: metadata.ino(), born })
    }
}

/// A record of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// Logged before a write.
    Undo {
        /// The file.
        id: Id,
        /// The file's length before the write.
        length: u64,
        /// The offset of the write.
        offset: u64,
        /// The bytes that the write replaces, up to the file's old end.
        bytes: Vec<u8>,
        /// How many bytes the write covers.
        covers: u64,
    },
    /// Logged before a change of a file's length.
    Resized {
        /// The file.
        id: Id,
        /// The length before.
        from: u64,
        /// The new length.
        to: u64,
        /// The bytes that are cut off.
        tail: Vec<u8>,
    },
    /// Logged after a sync of a file. The sync covers all records before the log offset `place`.
    Synced {
        /// The file.
        id: Id,
        /// The length of the log when the sync began.
        place: u64,
    },
    /// Logged after a file was created.
    Created {
        /// The file's path.
        path: PathBuf,
    },
    /// Logged before a file is removed.
    Removed {
        /// The file's path.
        path: PathBuf,
        /// A hard link that preserves the file.
        stash: PathBuf,
    },
    /// Logged before a file is renamed.
    Renamed {
        /// The old name.
        from: PathBuf,
        /// The new name.
        to: PathBuf,
        /// A hard link that preserves the file that the rename replaces, if there is one.
        stash: Option<PathBuf>,
    },
    /// Logged after a sync of a directory. The sync covers all records before the log offset `place`.
    Folder {
        /// The directory's path.
        path: PathBuf,
        /// The length of the log when the sync began.
        place: u64,
    },
}

impl Record {
    /// Encodes the record: a length, a kind, and then the fields.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = vec![0; 4];
        let mut put = |kind: u8, numbers: &[u64], parts: &[&[u8]]| {
            out.push(kind);
            for number in numbers {
                out.extend_from_slice(&number.to_le_bytes());
            }
            for part in parts {
                out.extend_from_slice(&(part.len() as u32).to_le_bytes());
                out.extend_from_slice(part);
            }
        };
        match self {
            Self::Undo { id, length, offset, bytes, covers } => {
                put(0, &[id.inode, id.born, *length, *offset, *covers], &[bytes]);
            }
            Self::Synced { id, place } => put(1, &[id.inode, id.born, *place], &[]),
            Self::Created { path } => put(2, &[], &[raw(path)]),
            Self::Removed { path, stash } => put(3, &[], &[raw(path), raw(stash)]),
            Self::Renamed { from, to, stash } => {
                put(4, &[], &[raw(from), raw(to), stash.as_deref().map_or(b"", raw)]);
            }
            Self::Resized { id, from, to, tail } => put(6, &[id.inode, id.born, *from, *to], &[tail]),
            Self::Folder { path, place } => put(5, &[*place], &[raw(path)]),
        }
        let length = (out.len() - 4) as u32;
        out[..4].copy_from_slice(&length.to_le_bytes());
        out
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut rest = Reader(bytes);
        let record = match rest.take(1)?[0] {
            0 => {
                let id = rest.id()?;
                let (length, offset, covers) = (rest.number()?, rest.number()?, rest.number()?);
                Self::Undo { id, length, offset, covers, bytes: rest.part()?.to_vec() }
            }
            1 => Self::Synced { id: rest.id()?, place: rest.number()? },
            2 => Self::Created { path: rest.path()? },
            3 => Self::Removed { path: rest.path()?, stash: rest.path()? },
            4 => {
                let (from, to, stash) = (rest.path()?, rest.path()?, rest.path()?);
                Self::Renamed { from, to, stash: Some(stash).filter(|stash| stash != Path::new("")) }
            }
            5 => Self::Folder { place: rest.number()?, path: rest.path()? },
            6 => {
                let (id, from, to) = (rest.id()?, rest.number()?, rest.number()?);
                Self::Resized { id, from, to, tail: rest.part()?.to_vec() }
            }
            _ => return None,
        };
        rest.0.is_empty().then_some(record)
    }
}

/// Returns all records with their offsets in the log. The last record may be torn because its process was
/// killed. It is then ignored, since its change was never made.
pub fn read(log: &Path) -> io::Result<Vec<(u64, Record)>> {
    let mut bytes = Vec::new();
    File::open(log)?.read_to_end(&mut bytes)?;
    let mut records = Vec::new();
    let mut place = 0;
    while let Some(head) = bytes.get(place..place + 4) {
        let length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let Some(record) = bytes.get(place + 4..place + 4 + length).and_then(Record::from_bytes) else {
            break;
        };
        records.push((place as u64, record));
        place += 4 + length;
    }
    Ok(records)
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    fn number(&mut self) -> Option<u64> {
        self.take(8).map(|bytes| u64::from_le_bytes(bytes.try_into().expect("eight bytes")))
    }

    fn id(&mut self) -> Option<Id> {
        Some(Id { inode: self.number()?, born: self.number()? })
    }

    fn part(&mut self) -> Option<&'a [u8]> {
        let length = self.take(4)?;
        self.take(u32::from_le_bytes(length.try_into().expect("four bytes")) as usize)
    }

    fn path(&mut self) -> Option<PathBuf> {
        use std::os::unix::ffi::OsStrExt;
        self.part().map(|bytes| PathBuf::from(std::ffi::OsStr::from_bytes(bytes)))
    }
}

fn raw(path: &Path) -> &[u8] {
    use std::os::unix::ffi::OsStrExt;
    path.as_os_str().as_bytes()
}
