//! Recovery of write-ahead logs. Whatever files the directory holds, the log is either refused or can be
//! continued.

use bolero::TypeGenerator;
use coterie_core::base::wal::{DirectoryAccess, MemoryFiles, Recovery, Wal, WalError, WalSettings};
use coterie_core::raft::RaftRecord;
use fuzz::{Edit, bounded, corrupt, number};

const SETTINGS: WalSettings = WalSettings { segment_bytes: 1024, version: coterie_core::base::wire::VERSION };

#[derive(Clone, Debug, TypeGenerator)]
struct Input {
    preallocates: bool,
    /// The records that were written, and whether each was synced afterwards.
    #[generator(bolero::produce::<Vec<(Write, bool)>>().with().len(0usize..12))]
    writes: Vec<(Write, bool)>,
    /// The damage to the files, in order.
    #[generator(bolero::produce::<Vec<Damage>>().with().len(0usize..4))]
    damages: Vec<Damage>,
}

#[derive(Clone, Debug, TypeGenerator)]
struct Write {
    checkpoint: bool,
    byte: u8,
    #[generator(0u16..700)]
    length: u16,
}

#[derive(Clone, Debug, TypeGenerator)]
enum Damage {
    /// Edits a file. If `has_valid_checksums`, the checksums are corrected afterwards.
    Corrupted {
        file: u8,
        #[generator(bolero::produce::<Vec<Edit>>().with().len(0usize..4))]
        edits: Vec<Edit>,
        has_valid_checksums: bool,
    },
    /// Deletes a file.
    Gone(u8),
    /// Gives a file another number.
    Renumbered { file: u8, number: u8, has_valid_checksums: bool },
    /// Adds a file of arbitrary bytes under a segment's name.
    Foreign {
        number: u8,
        #[generator(bolero::produce::<Vec<u8>>().with().len(0usize..200))]
        bytes: Vec<u8>,
        has_valid_checksums: bool,
    },
}

#[test]
fn a_directory_of_segments() {
    bolero::check!().with_type::<Input>().for_each(|input| {
        let mut files = written(input);
        for damage in &input.damages {
            damage.apply(&mut files);
        }
        let length = files.used() as usize;
        let opened = bounded(length, || Wal::open(&mut files, SETTINGS));
        if let Ok((wal, recovery)) = opened {
            assert_continues(&mut files, wal, &recovery);
        }
    });
}

/// Checks that the next start finds the recovered records, and also a record that is appended now.
fn assert_continues(files: &mut MemoryFiles, mut wal: Wal, recovery: &Recovery) {
    let _ = recovery.decode::<RaftRecord>();
    let (_, again) = Wal::open(files, SETTINGS).expect("what was repaired is sound");
    assert!(again.repaired.is_none(), "repaired twice: {again:?}");
    assert_eq!(again.records, recovery.records);
    match wal.append(b"after") {
        // The files were renumbered to the highest segment number.
        Err(WalError::Exhausted) => return,
        queued => queued.expect("queued"),
    };
    let sync = wal.begin_sync().expect("one is queued");
    wal.end_sync(sync.run(files)).expect("the disk is sound");
    files.crash(|bound| bound - 1);
    let (_, after) = Wal::open(files, SETTINGS).expect("what was synced is there");
    let (last, before) = after.records.split_last().expect("one at least");
    assert_eq!(&last.bytes[..], b"after");
    assert_eq!(before, recovery.records);
}

fn written(input: &Input) -> MemoryFiles {
    let mut files = if input.preallocates { MemoryFiles::preallocating() } else { MemoryFiles::new() };
    let (mut wal, _) = Wal::open(&mut files, SETTINGS).expect("an empty folder");
    for (write, synced) in &input.writes {
        let record = vec![write.byte; usize::from(write.length)];
        if write.checkpoint { wal.checkpoint(&record) } else { wal.append(&record) }.expect("queued");
        if *synced && let Some(sync) = wal.begin_sync() {
            wal.end_sync(sync.run(&mut files)).expect("the disk is sound");
        }
    }
    files
}

impl Damage {
    fn apply(&self, files: &mut MemoryFiles) {
        match self {
            Self::Corrupted { file, edits, has_valid_checksums } => {
                if let Some(name) = pick(files, *file) {
                    let mut bytes = files.read(&name).expect("it is listed").to_vec();
                    corrupt(&mut bytes, edits);
                    put(files, &name, bytes, *has_valid_checksums);
                }
            }
            Self::Gone(file) => {
                if let Some(name) = pick(files, *file) {
                    files.remove(&name).expect("it is listed");
                }
            }
            Self::Renumbered { file, number: to, has_valid_checksums } => {
                if let Some(name) = pick(files, *file) {
                    let mut bytes = files.read(&name).expect("it is listed").to_vec();
                    files.remove(&name).expect("it is listed");
                    if let Some(field) = bytes.get_mut(16..24) {
                        field.copy_from_slice(&number(*to).to_le_bytes());
                    }
                    put(files, &named(*to), bytes, *has_valid_checksums);
                }
            }
            Self::Foreign { number, bytes, has_valid_checksums } => {
                put(files, &named(*number), bytes.clone(), *has_valid_checksums);
            }
        }
    }
}

fn pick(files: &mut MemoryFiles, which: u8) -> Option<String> {
    let names = files.list().expect("the folder is sound");
    usize::from(which).checked_rem(names.len()).map(|which| names[which].clone())
}

fn named(edge: u8) -> String {
    format!("{:016x}.wal", number(edge))
}

fn put(files: &mut MemoryFiles, name: &str, mut bytes: Vec<u8>, has_valid_checksums: bool) {
    if has_valid_checksums {
        fix_checksums(name, &mut bytes);
    }
    let _ = files.remove(name);
    files.create(name, 0).expect("it is not there");
    files.write(name, 0, &bytes).expect("the disk has room");
    files.sync(name).expect("the disk is sound");
    files.sync_directory().expect("the disk is sound");
}

/// Recomputes all checksums, so that the damage looks like the output of a buggy build or an attacker.
fn fix_checksums(name: &str, bytes: &mut [u8]) {
    const HEADER: usize = 32;
    const BATCH: usize = 24;
    let segment = u64::from_str_radix(&name[..16], 16).expect("a name of ours");
    if bytes.len() >= HEADER {
        bytes[..8].copy_from_slice(b"coterwal");
        bytes[16..24].copy_from_slice(&segment.to_le_bytes());
        let checksum = crc32c::crc32c(&bytes[12..HEADER]);
        bytes[8..12].copy_from_slice(&checksum.to_le_bytes());
    }
    let mut at = HEADER;
    while at + BATCH <= bytes.len() {
        let length = u32::from_le_bytes(bytes[at + 8..at + 12].try_into().expect("four bytes")) as usize;
        let body = at + BATCH;
        let end = body.saturating_add(length).min(bytes.len());
        let checksum = crc32c::crc32c(&bytes[body..end]);
        bytes[at + 16..at + 20].copy_from_slice(&checksum.to_le_bytes());
        let seed = crc32c::crc32c(&segment.to_le_bytes());
        let checksum = crc32c::crc32c_append(seed, &bytes[at..at + 20]);
        bytes[at + 20..at + 24].copy_from_slice(&checksum.to_le_bytes());
        at = end.max(at + 8);
    }
}

/// A write-ahead log of another version is refused because of its version, not as damaged.
#[test]
fn a_segment_of_another_version() {
    bolero::check!().with_type::<(u16, Write)>().for_each(|(version, write)| {
        let input = Input {
            preallocates: false,
            writes: vec![(write.clone(), true)],
            damages: vec![Damage::Corrupted { file: 0, edits: edits(*version), has_valid_checksums: true }],
        };
        let mut files = written(&input);
        input.damages[0].apply(&mut files);
        let known =
            (coterie_core::base::wire::VERSION_MIN..=coterie_core::base::wire::VERSION).contains(version);
        match Wal::open(&mut files, SETTINGS) {
            Ok(_) => assert!(known, "version {version}"),
            Err(WalError::UnknownVersion { version: read, .. }) => {
                assert!(!known && read == *version);
            }
            Err(other) => panic!("version {version}: {other}"),
        }
    });
}

fn edits(version: u16) -> Vec<Edit> {
    let [low, high] = version.to_le_bytes();
    vec![Edit::Set { at: 12, byte: low }, Edit::Set { at: 13, byte: high }]
}
