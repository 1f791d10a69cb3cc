//! Upgrades from one release to the next. Data of version 1 can be read by this build, and by a build with a
//! raised version (`make test-next-format`). Data of a later version is refused with an error that names the
//! cause.
//!
//! `tests/data/member-v1.json` has the files that a member of version 1 leaves on its disk: its write-ahead
//! log and a snapshot. `member-v2.json` has the same for version 2.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::Application;
use coterie_core::base::wal::{DirectoryAccess, MemoryFiles, Wal, WalError, WalSettings};
use coterie_core::base::wire::frame::{self, BadFrame};
use coterie_core::base::wire::{Decode, Encode, VERSION, VERSION_MIN};
use coterie_core::raft::{
    self, CommandBatch, Entries, Membership, RaftMessage, RaftRecord, Run, RunPayload, Snapshot, SnapshotId,
};
use coterie_core::replica::{self, LogCommand, Machine, ReplicaEvent, SessionStamp, SnapshotStore};
use coterie_core::store::Store;

use crate::wire::{bytes_of, hexadecimal};

/// The segments are so small that a few records fill several of them.
const SETTINGS: WalSettings = WalSettings { segment_bytes: 512, version: VERSION };
/// The oldest version that can still be read.
const FIRST: u16 = 1;
/// The version that a wheel writes.
const NEWEST: u16 = 12;

type Pinned = BTreeMap<String, String>;

#[test]
fn all_versions_since_the_first_are_readable() {
    assert_eq!(VERSION_MIN, FIRST, "when version 1 is given up, its pins go, too");
    assert_eq!(VERSION, NEWEST + u16::from(cfg!(feature = "raised-version")));
}

#[test]
fn the_version_2_files_of_a_member_are_unchanged() {
    let mut written: Pinned =
        wal_files(2).into_iter().map(|(name, bytes)| (name, hexadecimal(&bytes))).collect();
    written.insert("snapshot".to_owned(), hexadecimal(&snapshot_of(&machine(), 2)));
    let pins = pinned("member of version 2");
    assert_eq!(written, pins, "\n{}\n", serde_json::to_string_pretty(&written).expect("strings"));
}

#[test]
fn a_log_of_version_1_can_be_read_and_continued() {
    let mut files = directory(&wal_files_of_version_1());
    let (mut wal, recovery) = Wal::open(&mut files, SETTINGS).expect("a journal of version 1");
    assert_eq!(recovery.decode::<RaftRecord>(), Ok(records()));
    assert!(recovery.records.iter().all(|stored| stored.version == FIRST));
    let more = records().swap_remove(1);
    wal.append_encoded(&more).expect("queued");
    let sync = wal.begin_sync().expect("one is queued");
    wal.end_sync(sync.run(&mut files)).expect("the disk is sound");
    let (_, again) = Wal::open(&mut files, SETTINGS).expect("what both versions wrote");
    assert_eq!(again.records.last().map(|stored| stored.version), Some(VERSION));
    let mut all = records();
    all.push(more);
    assert_eq!(again.decode::<RaftRecord>(), Ok(all));
}

#[test]
fn a_snapshot_of_an_earlier_version_restores_the_same_state() {
    for pins in ["member", "member of version 2"] {
        let machine = restored(&bytes_of(&pinned(pins)["snapshot"]));
        assert_eq!(machine.damage(), None);
        let expected = self::machine();
        assert_eq!(machine.state().digest(), expected.state().digest());
        assert_eq!(machine.state().contents(), expected.state().contents());
        assert_eq!(machine.sessions(), expected.sessions());
        assert_eq!(machine.applied(), expected.applied());
    }
}

#[test]
fn messages_of_version_1_are_read_from_their_frames() {
    let mut count = 0;
    for (name, digits) in pinned("wire") {
        let payload = bytes_of(&digits);
        let Ok(message) = RaftMessage::from_bytes(payload.clone(), FIRST) else { continue };
        let mut stream = Vec::new();
        frame::write_in(FIRST, 1, 0, &mut stream, |out| out.extend_from_slice(&payload));
        let frame =
            frame::take_shared(&mut stream.into(), 1 << 20).expect(&name).expect("all of it is there");
        assert_eq!((frame.version, frame.decode()), (FIRST, Ok(message)), "{name}");
        count += 1;
    }
    assert!(count >= 14, "{count} messages");
    let mut pinned = bytes_of(&pinned("wire")["frame"]);
    assert_matches!(frame::take_shared(&mut pinned, 100), Ok(Some(frame)) if frame.version == FIRST);
}

/// Apart from the version number, this build writes the same bytes as version 1, with three additions: an end
/// mark in each file of the write-ahead log, the owners of sessions, and the store's semantics version. So
/// the test below, in which this build refuses a later version, also shows how a build of version 1 refuses
/// data of this build.
#[test]
fn this_build_writes_the_version_1_format_with_known_additions() {
    let mut files = wal_files(VERSION);
    for (name, bytes) in &mut files {
        assert_eq!(bytes[12..14], VERSION.to_le_bytes(), "{name}");
        set_segment_version(bytes, FIRST);
        bytes.truncate(bytes.len() - 24);
    }
    assert_eq!(files, wal_files_of_version_1());
    let mut snapshot = snapshot_of(&machine(), VERSION);
    assert_eq!(snapshot[..2], VERSION.to_le_bytes());
    let semantics = start_of_the_store() + 2;
    assert_eq!(snapshot.drain(semantics..semantics + 2).collect::<Vec<_>>(), [1, 0]);
    set_snapshot_version(&mut snapshot, FIRST);
    // The session's owner follows the version, the three limits, the count, and three words of the only
    // session.
    let owner = 2 + 24 + 4 + 24;
    assert_eq!(snapshot.drain(owner..owner + 8).collect::<Vec<_>>(), [0; 8]);
    update_checksum(&mut snapshot);
    assert_eq!(snapshot, bytes_of(&pinned("member")["snapshot"]));
    let (mut ours, mut first) = (Vec::new(), Vec::new());
    frame::write(1, 0, &mut ours, |out| out.push(7));
    frame::write_in(VERSION, 1, 0, &mut first, |out| out.push(7));
    assert_eq!(ours, first);
}

#[test]
fn a_later_version_is_refused_with_a_clear_error() {
    let later = VERSION + 1;
    let mut files = wal_files_of_version_1();
    let (name, newest) = files.iter_mut().next_back().expect("a segment");
    set_segment_version(newest, later);
    let segment = name.clone();
    let mut files = directory(&files);
    let before = files.clone().used();
    let error = Wal::open(&mut files, SETTINGS).expect_err("a later version");
    assert_eq!(error, WalError::UnknownVersion { segment: segment.clone(), version: later });
    assert_eq!(
        error.to_string(),
        format!("{segment} has version {later}; this build reads versions {VERSION_MIN} to {VERSION}")
    );
    assert_eq!(files.used(), before, "nothing was repaired");

    let mut snapshot = snapshot_of(&machine(), VERSION);
    set_snapshot_version(&mut snapshot, later);
    let why = restored(&snapshot).damage().expect("a later version");
    assert!(why.contains("a version that this build does not read"), "{why}");

    let mut stream = Vec::new();
    frame::write_in(later, 1, 0, &mut stream, |out| out.push(7));
    let error = frame::take_shared(&mut stream.into(), 10).expect_err("a later version");
    assert_eq!(error, BadFrame::Version(later));
    assert_eq!(
        error.to_string(),
        format!("the frame has version {later}; this build reads versions {VERSION_MIN} to {VERSION}")
    );
}

// ── A member's files ───────────────────────────────────────────────────────────────────────────────────────

/// Returns the records that the write-ahead log ends up with: a checkpoint, and the records after it.
fn records() -> Vec<RaftRecord> {
    let pins = pinned("wire");
    ["record Checkpoint", "record HardState", "record Append"]
        .into_iter()
        .map(|name| RaftRecord::from_bytes(bytes_of(&pins[name]), FIRST).expect(name))
        .collect()
}

/// Returns the files of a write-ahead log as this build writes them in format `version`.
fn wal_files(version: u16) -> BTreeMap<String, Vec<u8>> {
    let pins = pinned("wire");
    let identity = RaftRecord::from_bytes(bytes_of(&pins["record Identity"]), FIRST).expect("a record");
    let mut files = MemoryFiles::new();
    let (mut wal, _) = Wal::open(&mut files, WalSettings { version, ..SETTINGS }).expect("an empty folder");
    let mut sync = |wal: &mut Wal| {
        let sync = wal.begin_sync().expect("something is queued");
        wal.end_sync(sync.run(&mut files)).expect("the disk is sound");
    };
    wal.append_encoded(&identity).expect("queued");
    sync(&mut wal);
    let [checkpoint, hard, append] = records().try_into().expect("three");
    wal.checkpoint_encoded(&checkpoint).expect("queued");
    wal.append_encoded(&hard).expect("queued");
    sync(&mut wal);
    wal.append_encoded(&append).expect("queued");
    sync(&mut wal);
    let names = files.list().expect("the folder is sound");
    names.into_iter().map(|name| (name.clone(), files.read(&name).expect("it is listed").to_vec())).collect()
}

fn wal_files_of_version_1() -> BTreeMap<String, Vec<u8>> {
    let files = pinned("member").into_iter().filter(|(name, _)| name != "snapshot");
    let files: BTreeMap<_, _> = files.map(|(name, digits)| (name, bytes_of(&digits).to_vec())).collect();
    assert!(files.len() > 1, "more than one segment: {:?}", files.keys());
    files
}

fn directory(files: &BTreeMap<String, Vec<u8>>) -> MemoryFiles {
    let mut directory = MemoryFiles::new();
    for (name, bytes) in files {
        directory.create(name, 0).expect("it is not there");
        directory.write(name, 0, bytes).expect("the disk has room");
        directory.sync(name).expect("the disk is sound");
    }
    directory.sync_directory().expect("the disk is sound");
    directory
}

/// Returns the state machine of a member that has executed all pinned commands of the store, half of them in
/// a session.
fn machine() -> Machine<Store> {
    let mut machine = open(SnapshotStore::new());
    let mut commands = vec![encoded(LogCommand::Open)];
    for (position, (name, digits)) in pinned("store").into_iter().enumerate() {
        if name.starts_with("command") {
            let command = bytes_of(&digits);
            let stamp = SessionStamp { session: 1, sequence: position as u64 + 1, answered_below: 2 };
            let stamped = position % 2 == 0;
            commands.push(encoded(if stamped {
                LogCommand::Stamped(stamp, &command)
            } else {
                LogCommand::Plain(&command)
            }));
        }
    }
    let run = Run { term: 1, first: 1, payload: RunPayload::Commands(CommandBatch::new(commands)) };
    machine.hear(ReplicaEvent::Apply { entries: Entries::one(run), wanted: false });
    machine
}

fn encoded(command: LogCommand<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode(&mut bytes);
    bytes
}

fn open(snapshots: SnapshotStore) -> Machine<Store> {
    Machine::open(NodeId(1), Store::default(), replica::SessionLimits::default(), snapshots)
}

/// Returns a snapshot as this build writes it in format `version`.
fn snapshot_of(machine: &Machine<Store>, version: u16) -> Vec<u8> {
    let mut machine = machine.clone();
    let mut writing = machine.begin_snapshot(version);
    let mut snapshot = Vec::new();
    while machine.write_snapshot(&mut writing, 1 << 20, &mut snapshot) {}
    snapshot
}

fn restored(bytes: &[u8]) -> Machine<Store> {
    let id = SnapshotId { last: machine().applied(), by: NodeId(1) };
    let mut snapshots = SnapshotStore::new();
    snapshots.put(id, Bytes::copy_from_slice(bytes));
    let mut machine = open(snapshots);
    let membership = (0, Arc::new(Membership::default()));
    machine.hear(ReplicaEvent::Raft(raft::RaftEvent::Restore(Arc::new(Snapshot {
        id,
        membership,
        length: bytes.len() as u64,
    }))));
    machine
}

/// Changes the version in the header of a segment, and updates the checksum.
fn set_segment_version(segment: &mut [u8], version: u16) {
    segment[12..14].copy_from_slice(&version.to_le_bytes());
    let checksum = crc32c::crc32c(&segment[12..32]);
    segment[8..12].copy_from_slice(&checksum.to_le_bytes());
}

/// Returns the offset of the store's part in a snapshot.
fn start_of_the_store() -> usize {
    2 + machine().sessions().to_bytes().len()
}

/// Changes both versions in a snapshot, the machine's and the store's, and updates the checksum.
fn set_snapshot_version(snapshot: &mut [u8], version: u16) {
    for at in [0, start_of_the_store()] {
        snapshot[at..at + 2].copy_from_slice(&version.to_le_bytes());
    }
    update_checksum(snapshot);
}

fn update_checksum(snapshot: &mut [u8]) {
    let whole = snapshot.len();
    let sum = xxhash_rust::xxh3::xxh3_64(&snapshot[2..whole - 8]);
    snapshot[whole - 8..].copy_from_slice(&sum.to_le_bytes());
}

fn pinned(name: &str) -> Pinned {
    let text = match name {
        "member" => include_str!("../data/member-v1.json"),
        "member of version 2" => include_str!("../data/member-v2.json"),
        "store" => include_str!("../data/store-v1.json"),
        "wire" => include_str!("../data/wire-v1.json"),
        other => panic!("no pins of {other}"),
    };
    serde_json::from_str(text).expect("names and hexadecimal bytes")
}
