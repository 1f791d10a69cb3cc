//! After any crash, the write-ahead log has all synced records. Damage is reported.

use std::assert_matches;

use coterie_core::base::id::NodeId;
use coterie_core::base::random::Random;
use coterie_core::base::wal::{
    DirectoryAccess, FileAction, FileError, FileErrorReason, FileOperation, HighWater, MemoryFiles, Recovery,
    SyncPlan, Wal, WalError, WalSettings,
};
use coterie_core::base::wire::{Encode, VERSION};
use coterie_core::raft::RaftRecord;

const SMALL: WalSettings = WalSettings { segment_bytes: 2048, version: VERSION };

#[test]
#[ignore = "slow"]
fn a_crash_between_any_two_operations_loses_no_synced_record() {
    let (mut runs, mut operations, mut torn) = (0, 0, 0);
    for seed in 0..4000 {
        let mut random = Random::new(seed);
        let mut files = if seed % 2 == 0 { MemoryFiles::new() } else { MemoryFiles::preallocating() };
        let mut model = Model::default();
        for _ in 0..6 {
            torn += u32::from(model.run_process(&mut files, &mut random, seed));
            runs += 1;
        }
        operations += files.operations();
    }
    println!("{runs} lives, {operations} operations on files, {torn} torn tails");
    assert!(torn > 500, "only {torn} torn tails: the disk is too kind");
}

#[test]
fn bit_rot_is_an_error_or_harmless_and_never_shortens_the_log() {
    let (mut refused, mut harmless) = (0, 0);
    for seed in 0..2000 {
        let mut random = Random::new(seed);
        let mut files = if seed % 2 == 0 { MemoryFiles::new() } else { MemoryFiles::preallocating() };
        let (mut wal, _) = open(&mut files);
        for round in 0..3 + random.below(12) {
            let record = vec![round as u8; random.below(600) as usize];
            if random.below(6) == 0 { wal.checkpoint(&record) } else { wal.append(&record) }.expect("queued");
            let last = sync(&mut wal, &mut files);
            assert_eq!(last, wal.appended());
        }
        let (_, before) = open(&mut files);
        let rotten = files.rot(|bound| random.below(bound));
        match Wal::open(&mut files, SMALL) {
            Ok((_, after)) => {
                assert_eq!(bytes(&before), bytes(&after), "seed {seed}: {rotten:?}");
                harmless += 1;
            }
            Err(WalError::Rotten { segment, offset, .. }) => {
                let (file, at) = rotten.expect("something rotted");
                assert!(segment < file || (segment == file && offset <= at), "seed {seed}: {file} at {at}");
                refused += 1;
            }
            Err(other) => panic!("seed {seed}: {rotten:?} gave {other}"),
        }
    }
    println!("{refused} refused, {harmless} harmless");
    assert!(refused > 1000 && harmless < 500, "{refused} refused, {harmless} harmless");
}

#[test]
fn an_empty_directory_is_an_empty_log() {
    let mut files = MemoryFiles::new();
    let (mut wal, recovery) = open(&mut files);
    assert_eq!(recovery, Recovery::default());
    assert!(wal.begin_sync().is_none(), "nothing is queued");
    assert_eq!(files.used(), 0);
}

#[test]
fn a_sync_covers_the_records_queued_before_it_and_only_one_runs_at_a_time() {
    let mut files = MemoryFiles::new();
    let (mut wal, _) = open(&mut files);
    wal.append(b"one").expect("queued");
    wal.append(b"two").expect("queued");
    let first = wal.begin_sync().expect("two are queued");
    assert_eq!(wal.append(b"three"), Ok(3));
    assert!(wal.begin_sync().is_none(), "one is under way");
    assert_eq!(wal.end_sync(first.run(&mut files)), Ok(2));
    assert_eq!(sync(&mut wal, &mut files), 3);
    assert!(wal.begin_sync().is_none(), "nothing is left in the queue");
    let (_, recovery) = open(&mut files);
    assert_eq!(bytes(&recovery), [&b"one"[..], b"two", b"three"]);
}

#[test]
fn a_sync_is_one_write_and_one_fsync_while_the_segment_has_room() {
    let mut files = MemoryFiles::new();
    let (mut wal, _) = open(&mut files);
    let first = queue(&mut wal, &[b"one"]);
    let kinds = |sync: &SyncPlan| sync.operations().map(std::mem::discriminant).count();
    assert_eq!(kinds(&first), 7, "create, sync, header, batch, sync, folder, mark");
    wal.end_sync(first.run(&mut files)).expect("synced");
    let second = queue(&mut wal, &[b"two", b"three"]);
    let operations: Vec<&FileOperation> = second.operations().collect();
    assert!(
        matches!(
            operations[..],
            [FileOperation::Write { .. }, FileOperation::Sync { .. }, FileOperation::Mark { .. }]
        ),
        "{operations:?}"
    );
}

#[test]
fn a_full_segment_rolls_over_to_a_new_one() {
    let mut files = MemoryFiles::new();
    let (mut wal, _) = open(&mut files);
    for round in 0..10u8 {
        wal.append(&[round; 700]).expect("queued");
        sync(&mut wal, &mut files);
    }
    assert_eq!(files.list().expect("listed").len(), 5);
    wal.append(&[10; 5000]).expect("larger than a segment");
    sync(&mut wal, &mut files);
    let (mut wal, recovery) = open(&mut files);
    assert_eq!(recovery.records.len(), 11);
    wal.checkpoint(b"all of it").expect("queued");
    wal.append(b"and more").expect("queued");
    sync(&mut wal, &mut files);
    assert_eq!(files.list(), Ok(vec!["0000000000000007.wal".to_owned()]));
    let (_, recovery) = open(&mut files);
    assert_eq!(bytes(&recovery), [&b"all of it"[..], b"and more"]);
}

#[test]
fn recovery_syncs_the_writes_of_a_killed_process_before_returning_them() {
    let mut files = MemoryFiles::new();
    let (mut wal, _) = open(&mut files);
    let mut first = queue(&mut wal, &[b"one"]);
    first.step(&mut files).expect("create");
    first.step(&mut files).expect("sync its length");
    first.step(&mut files).expect("the header");
    first.step(&mut files).expect("the batch, and here the process is killed");
    let (_, recovery) = open(&mut files);
    assert_eq!(bytes(&recovery), [b"one"]);
    files.crash(|_| 1); // Then the power fails.
    files.crash(|bound| bound - 1);
    let (_, recovery) = open(&mut files);
    assert_eq!(bytes(&recovery), [b"one"]);
}

#[test]
fn a_failed_sync_is_never_retried() {
    let mut files = MemoryFiles::new();
    let (mut wal, _) = open(&mut files);
    let first = queue(&mut wal, &[b"one"]);
    files.fail_next(FileAction::Sync);
    let error = wal.end_sync(first.run(&mut files)).expect_err("the sync failed");
    assert_matches!(error, WalError::Disk(FileError { action: FileAction::Sync, .. }), "{error}");
    assert_eq!(wal.append(b"two"), Err(WalError::Poisoned));
    assert_eq!(wal.checkpoint(b"two"), Err(WalError::Poisoned));
    assert!(wal.begin_sync().is_none());
    assert_eq!(wal.end_sync(Ok(())), Err(WalError::Poisoned));
    assert_eq!(wal.durable(), 0);
}

/// Rebello and others, "Can Applications Recover from fsync Failures?" (ATC 2020): a failed fsync marks pages
/// as clean. After a restart, they are read from the page cache, but no later fsync writes them.
#[test]
fn rebello_2020_recovery_rewrites_data_that_a_failed_sync_left_in_the_page_cache() {
    // The failing batch opens the first segment, follows another batch, opens the next segment, or is a
    // checkpoint.
    for synced in [0, 1, 2, 3] {
        let mut files = MemoryFiles::preallocating();
        let (mut wal, _) = open(&mut files);
        for round in 0..synced {
            wal.append(&[round; 700]).expect("queued");
            sync(&mut wal, &mut files);
        }
        if synced == 3 { wal.checkpoint(&[9; 700]) } else { wal.append(&[9; 700]) }.expect("queued");
        let mut failing = wal.begin_sync().expect("one is queued");
        let is_sync = |operation: &&FileOperation| matches!(operation, FileOperation::Sync { .. });
        while failing.operations().filter(is_sync).count() > 1 {
            failing.step(&mut files).expect("the length of a new segment is synced");
        }
        files.fail_next(FileAction::Sync);
        wal.end_sync(failing.run(&mut files)).expect_err("the sync failed");
        // Sync the directory, so that the test is only about file contents.
        files.sync_directory().expect("synced");
        let mut without_power = files.clone();
        without_power.crash(|bound| bound - 1);
        without_power.crash(|bound| bound - 1);
        let (_, lost) = open(&mut without_power);
        assert_eq!(lost.records.len(), usize::from(synced), "the disk never had it");

        let (mut wal, kept) = open(&mut files);
        assert_eq!(
            kept.records.last().map(|last| &last.bytes[..]),
            Some(&[9; 700][..]),
            "{synced} before it"
        );
        wal.append(b"after").expect("queued");
        sync(&mut wal, &mut files);
        files.crash(|bound| bound - 1);
        let (_, after) = open(&mut files);
        let expected = [bytes(&kept), vec![b"after".to_vec()]].concat();
        assert_eq!(bytes(&after), expected, "{synced} before it");
    }
}

#[test]
#[ignore = "slow"]
fn a_record_larger_than_the_queue_changes_nothing() {
    struct Huge;
    impl Encode for Huge {
        fn encode(&self, out: &mut Vec<u8>) {
            out.resize(out.len() + (1 << 30), 0);
        }
    }
    let mut files = MemoryFiles::new();
    let (mut wal, _) = open(&mut files);
    wal.append(b"one").expect("queued");
    let refused = wal.checkpoint_encoded(&Huge).expect_err("1 GiB and its length");
    assert_matches!(refused, WalError::TooLarge { .. }, "{refused}");
    sync(&mut wal, &mut files);
    let (_, recovery) = open(&mut files);
    assert_eq!(bytes(&recovery), [b"one"]);
}

#[test]
fn bit_rot_is_reported_with_its_file_and_offset_and_a_remedy() {
    let mut files = MemoryFiles::new();
    let (mut wal, _) = open(&mut files);
    for record in [b"one", b"two"] {
        wal.append(record).expect("queued");
        sync(&mut wal, &mut files);
    }
    assert!(files.flip("0000000000000001.wal", 60, 3), "the first batch's body");
    let error = Wal::open(&mut files, SMALL).expect_err("rot");
    assert_eq!(
        error.to_string(),
        "0000000000000001.wal is damaged at byte 32, where there should be a batch, because a later one is there; remove this member from \
         the cluster and add it again with an empty directory, or restore the file"
    );
}

#[test]
fn a_missing_segment_is_an_error() {
    let mut files = MemoryFiles::new();
    let (mut wal, _) = open(&mut files);
    for round in 0..9u8 {
        wal.append(&[round; 700]).expect("queued");
        sync(&mut wal, &mut files);
    }
    let mut without_the_first = files.clone();
    without_the_first.remove("0000000000000001.wal").expect("removed");
    let error = Wal::open(&mut without_the_first, SMALL).expect_err("no beginning");
    assert!(
        matches!(&error, WalError::Rotten { segment, .. } if segment == "0000000000000002.wal"),
        "{error}"
    );
    files.remove("0000000000000003.wal").expect("removed");
    let error = Wal::open(&mut files, SMALL).expect_err("a gap");
    assert_eq!(error, WalError::Missing { segment: "0000000000000003.wal".to_owned() });
}

/// Segment numbers are limited. A log whose files were renumbered to the last numbers can be read, but
/// accepts no record that the next start would miss.
#[test]
fn a_log_that_runs_out_of_segment_numbers_refuses_appends() {
    let last: u64 = 1 << 62;
    for (number, takes) in [(last - 1, true), (last, false)] {
        let mut files = MemoryFiles::new();
        let (mut wal, _) = open(&mut files);
        wal.checkpoint(&[7; 700]).expect("queued");
        sync(&mut wal, &mut files);
        renumber(&mut files, number);
        let Ok((mut wal, recovery)) = Wal::open(&mut files, SMALL) else {
            panic!("{number:x}: what is sound is read");
        };
        for round in 0..4u8 {
            match wal.append(&[round; 1900]) {
                Ok(_) => drop(sync(&mut wal, &mut files)),
                Err(error) => assert_eq!(error, WalError::Exhausted),
            }
        }
        assert_eq!(wal.append(b"more"), Err(WalError::Exhausted), "{number:x}");
        let (_, again) = open(&mut files);
        let kept = recovery.records.len() as u64 + wal.durable();
        assert_eq!(again.records.len() as u64, kept, "{number:x}");
        assert_eq!(wal.durable() > 0, takes, "{number:x}");
    }
}

/// Renumbers the only segment, which has one batch, and updates its checksums.
fn renumber(files: &mut MemoryFiles, number: u64) {
    const FILE: &str = "0000000000000001.wal";
    let mut bytes = files.read(FILE).expect("it is there").to_vec();
    files.remove(FILE).expect("it is there");
    bytes[16..24].copy_from_slice(&number.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes[12..32]);
    bytes[8..12].copy_from_slice(&checksum.to_le_bytes());
    let seed = crc32c::crc32c(&number.to_le_bytes());
    let checksum = crc32c::crc32c_append(seed, &bytes[32..52]);
    bytes[52..56].copy_from_slice(&checksum.to_le_bytes());
    let file = format!("{number:016x}.wal");
    files.create(&file, 0).expect("it is not there");
    files.write(&file, 0, &bytes).expect("the disk has room");
    files.sync(&file).expect("the disk is sound");
    files.sync_directory().expect("the disk is sound");
}

#[test]
fn stale_bytes_of_another_segment_are_never_read() {
    let journal = |records: &[&[u8]]| {
        let mut files = MemoryFiles::new();
        let (mut wal, _) = open(&mut files);
        for record in records {
            wal.append(record).expect("queued");
            sync(&mut wal, &mut files);
        }
        (files, wal)
    };
    // The disk held an older log before it was wiped. The third batch of that log's first segment now
    // directly follows the new log's checkpoint, and has the batch number that is expected there.
    let (mut wiped, _) = journal(&[b"one", b"two", b"stale"]);
    let old = wiped.read("0000000000000001.wal").expect("three batches");
    // In the old file, a 24-byte end mark follows the batch.
    let stale = &old[old.len() - 64..old.len() - 24];
    assert_eq!(stale[..8], 3u64.to_le_bytes());
    let (mut files, mut wal) = journal(&[b"one"]);
    wal.checkpoint(b"new").expect("queued");
    sync(&mut wal, &mut files);
    let end = files.read("0000000000000002.wal").expect("the checkpoint, batch 2, and a mark").len() - 24;
    files.write("0000000000000002.wal", end as u64, stale).expect("written");
    let error =
        Wal::open(&mut files, SMALL).expect_err("somebody has written there, and no batch of this journal");
    assert_matches!(error, WalError::Rotten { offset, .. } if offset == end as u64, "{error}");
}

#[test]
fn a_damaged_last_batch_is_distinguished_from_a_torn_one() {
    const FILE: &str = "0000000000000001.wal";
    let whole = || {
        let mut files = MemoryFiles::new();
        let (mut wal, _) = open(&mut files);
        wal.append(b"first").expect("queued");
        sync(&mut wal, &mut files);
        wal.append(&[7; 1200]).expect("queued");
        sync(&mut wal, &mut files);
        files
    };
    let written = whole().read(FILE).expect("there").len() as u64;
    let (start, end) = (72, written - 24);
    for with_mark in [true, false] {
        for offset in start..end {
            let mut files = whole();
            if !with_mark {
                files.write(FILE, end, &[0; 24]).expect("written");
            }
            assert!(files.flip(FILE, offset, 5));
            let error = Wal::open(&mut files, SMALL).expect_err("an acknowledged batch");
            assert_matches!(error, WalError::Rotten { offset: 72, .. }, "{offset}: {error}");
        }
    }
    // A damaged end mark loses no records.
    for offset in end..written {
        let mut files = whole();
        files.flip(FILE, offset, 5);
        assert_eq!(open(&mut files).1.records.len(), 2, "{offset}");
    }
    // A torn write: one sector never reached the disk.
    for sector in [512, 1024] {
        let mut files = whole();
        files.write(FILE, end, &[0; 24]).expect("written");
        files.write(FILE, sector, &vec![0; 512.min(end - sector) as usize]).expect("written");
        let lost = Wal::open(&mut files, SMALL).expect_err("the high-water mark knows better");
        assert_eq!(lost, WalError::LostEnd { segment: FILE.to_owned(), offset: start });
        files.set_high_water(HighWater { segment: 1, end: start }, true).expect("written");
        let (_, recovery) = open(&mut files);
        assert_eq!((recovery.records.len(), recovery.repaired.map(|torn| torn.offset)), (1, Some(72)));
    }
}

#[test]
fn a_lost_tail_is_an_error_until_the_loss_is_accepted() {
    let mut refused = 0;
    for seed in 0..500 {
        let (mut files, mut random) = (MemoryFiles::new(), Random::new(seed));
        let (mut wal, _) = open(&mut files);
        let count = 8 + random.below(12) as usize;
        for _ in 0..count {
            wal.append(&[7; 300]).expect("queued");
            sync(&mut wal, &mut files);
        }
        files.lose_end(|bound| random.below(bound));
        if let Ok((_, recovery)) = Wal::open(&mut files, SMALL) {
            assert_eq!(recovery.records.len(), count, "seed {seed}");
            continue;
        }
        refused += 1;
        assert!(Wal::open(&mut files, SMALL).is_err(), "seed {seed}: the attempt has changed nothing");
        assert_matches!(Wal::accept_loss(&mut files), Ok(Some(_)), "seed {seed}");
        let (mut wal, left) =
            Wal::open(&mut files, SMALL).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        wal.append(b"more").expect("queued");
        sync(&mut wal, &mut files);
        assert_eq!(open(&mut files).1.records.len(), left.records.len() + 1, "seed {seed}");
    }
    assert!(refused > 400, "{refused} refused");
}

#[test]
fn a_missing_newest_segment_is_detected_after_a_power_failure() {
    for rounds in 3..9 {
        let mut files = MemoryFiles::new();
        let (mut wal, _) = open(&mut files);
        for _ in 0..rounds {
            wal.append(&[7; 700]).expect("queued");
            sync(&mut wal, &mut files);
        }
        files.crash(|_| 0);
        let segment = files.list().expect("listed").pop().expect("a segment");
        files.remove(&segment).expect("removed");
        assert_eq!(Wal::open(&mut files, SMALL).err(), Some(WalError::LostEnd { segment, offset: 0 }));
    }
}

#[test]
fn a_truncated_log_is_refused_at_any_length() {
    const FILE: &str = "0000000000000001.wal";
    let mut whole = MemoryFiles::new();
    let (mut wal, _) = open(&mut whole);
    for round in 0..6u8 {
        wal.append(&[round; 200]).expect("queued");
        sync(&mut wal, &mut whole);
    }
    let written = whole.read(FILE).expect("there").len() as u64;
    assert!(whole.length(FILE).expect("there") >= written);
    for length in 32..written {
        let mut files = whole.clone();
        assert!(files.cut(FILE, length));
        let opened = Wal::open(&mut files, SMALL);
        assert_matches!(opened, Err(WalError::Rotten { .. }), "{length}: {opened:?}");
    }
    // Files of version 1 have no end mark.
    let first = WalSettings { version: 1, ..SMALL };
    let mut files = MemoryFiles::new();
    let (mut wal, _) = Wal::open(&mut files, first).expect("an empty folder");
    wal.append(b"one").expect("queued");
    sync(&mut wal, &mut files);
    let length = files.read(FILE).expect("there").len() as u64 - 24;
    files.cut(FILE, length);
    assert_eq!(bytes(&open(&mut files).1), [b"one"]);
}

/// The first release does not know end marks. It reads one as an empty batch, and appends after it.
#[test]
fn an_empty_batch_may_appear_between_others() {
    const FILE: &str = "0000000000000001.wal";
    let (mut files, _) = with_an_old_log();
    let written = files.read(FILE).expect("there");
    let (end, mark) = (written.len(), &written[written.len() - 24..]);
    let seed = crc32c::crc32c(&1u64.to_le_bytes());
    let mut batch = Vec::from(&mark[..16]);
    batch[..8].copy_from_slice(&(u64::from(mark[0]) + 1).to_le_bytes());
    batch[8..12].copy_from_slice(&8u32.to_le_bytes());
    batch[12..16].copy_from_slice(&1u32.to_le_bytes());
    let body = [4, 0, 0, 0, b'f', b'o', b'u', b'r'];
    batch.extend(crc32c::crc32c(&body).to_le_bytes());
    let checksum = crc32c::crc32c_append(seed, &batch);
    batch.extend(checksum.to_le_bytes());
    batch.extend(body);
    files.write(FILE, end as u64, &batch).expect("written");
    let (mut wal, recovery) = open(&mut files);
    assert_eq!(bytes(&recovery), [&b"one"[..], b"two", b"three", b"four"]);
    wal.append(b"five").expect("queued");
    sync(&mut wal, &mut files);
    assert_eq!(bytes(&open(&mut files).1).len(), 5);
}

#[test]
fn accepting_a_loss_keeps_the_records_before_the_damage() {
    let mut files = MemoryFiles::new();
    let (mut wal, _) = open(&mut files);
    assert_eq!(Wal::accept_loss(&mut files), Ok(None));
    for round in 0..12u8 {
        wal.append(&[round; 700]).expect("queued");
        sync(&mut wal, &mut files);
    }
    assert_eq!(Wal::accept_loss(&mut files), Ok(None));
    assert_eq!(open(&mut files).1.records.len(), 12);
    let damaged = "0000000000000003.wal";
    assert!(files.flip(damaged, 900, 1));
    assert_matches!(Wal::open(&mut files, SMALL), Err(WalError::Rotten { .. }));
    let lost = Wal::accept_loss(&mut files).expect("a beginning is there").expect("damage");
    assert_eq!((&*lost.segment, lost.offset), (damaged, 32 + 24 + 4 + 700));
    let (mut wal, recovery) = open(&mut files);
    assert_eq!(recovery.records.len(), 5);
    wal.append(b"more").expect("queued");
    sync(&mut wal, &mut files);
    files.crash(|bound| bound - 1);
    assert_eq!(open(&mut files).1.records.len(), 6);
    // If the first batch is damaged, there is nothing to keep.
    files.flip("0000000000000001.wal", 100, 1);
    assert_matches!(Wal::accept_loss(&mut files), Err(WalError::Rotten { .. }));
}

#[test]
fn an_interrupted_acceptance_of_a_loss_can_be_repeated() {
    let mut damaged = MemoryFiles::new();
    let (mut wal, _) = open(&mut damaged);
    for round in 0..24u8 {
        wal.append(&[round; 700]).expect("queued");
        sync(&mut wal, &mut damaged);
    }
    assert!(damaged.flip("0000000000000003.wal", 900, 1));
    let mut random = Random::new(1);
    for operations in 0..200 {
        let mut files = damaged.clone();
        files.halt_after(operations);
        let died = Wal::accept_loss(&mut files).is_err();
        if operations % 2 == 0 {
            files.resume();
        } else {
            files.crash(|bound| random.below(bound));
        }
        let again = Wal::accept_loss(&mut files);
        assert!(again.is_ok(), "died after {operations} operations: {again:?}");
        assert_eq!(open(&mut files).1.records.len(), 5, "{operations}");
        if !died {
            return;
        }
    }
    panic!("it takes longer than that");
}

#[test]
fn unrelated_files_are_left_alone() {
    let mut files = MemoryFiles::new();
    for name in ["member.json", "1.wal", "000000000000000G.wal", "0000000000000001.wal.bak"] {
        files.create(name, 0).expect("created");
    }
    let (mut wal, recovery) = open(&mut files);
    assert_eq!(recovery, Recovery::default());
    wal.checkpoint(b"one").expect("queued");
    sync(&mut wal, &mut files);
    assert_eq!(files.list().expect("listed").len(), 5);
}

/// The fuzz target `a_directory_of_segments` found this case.
#[test]
fn out_of_range_segment_and_batch_numbers_are_not_accepted() {
    let (files, _) = with_an_old_log();
    let journal = files.clone().read("0000000000000001.wal").expect("read");
    let forged = |offset: usize| {
        let mut header = journal[..32].to_vec();
        header[offset..offset + 8].copy_from_slice(&u64::MAX.to_le_bytes());
        let checksum = crc32c::crc32c(&header[12..]);
        header[8..12].copy_from_slice(&checksum.to_le_bytes());
        header
    };
    let mut beside = files.clone();
    for name in ["ffffffffffffffff.wal", "0000000000000000.wal"] {
        beside.create(name, 0).expect("created");
        beside.write(name, 0, &forged(16)).expect("written");
    }
    let (mut wal, recovery) = open(&mut beside);
    assert_eq!(bytes(&recovery), OLD);
    wal.checkpoint(NEW).expect("queued");
    sync(&mut wal, &mut beside);
    assert_eq!(beside.list().expect("listed").len(), 3, "what is not ours is left alone");
    let mut within = files.clone();
    within.write("0000000000000001.wal", 0, &forged(24)).expect("written");
    let error = Wal::open(&mut within, SMALL).expect_err("the first batch cannot be the last of all");
    assert_matches!(error, WalError::Rotten { offset: 0, .. }, "{error}");
}

#[test]
fn a_segment_of_a_later_build_is_not_touched() {
    let mut files = MemoryFiles::new();
    let (mut wal, _) = open(&mut files);
    wal.append(b"one").expect("queued");
    sync(&mut wal, &mut files);
    let mut header = files.read("0000000000000001.wal").expect("read")[..32].to_vec();
    header[12] = 99;
    let checksum = crc32c::crc32c(&header[12..]);
    header[8..12].copy_from_slice(&checksum.to_le_bytes());
    files.write("0000000000000001.wal", 0, &header).expect("written");
    let error = Wal::open(&mut files, SMALL).expect_err("version 99");
    assert_eq!(error, WalError::UnknownVersion { segment: "0000000000000001.wal".to_owned(), version: 99 });
}

#[test]
fn encoded_records_round_trip() {
    let mut files = MemoryFiles::new();
    let (mut wal, _) = open(&mut files);
    let identity = RaftRecord::Identity { cluster: 7, id: NodeId(3) };
    wal.append_encoded(&identity).expect("queued");
    sync(&mut wal, &mut files);
    let (mut wal, recovery) = open(&mut files);
    assert_eq!(recovery.decode::<RaftRecord>(), Ok(vec![identity]));
    wal.append(b"no record at all").expect("queued");
    sync(&mut wal, &mut files);
    let (_, recovery) = open(&mut files);
    let error = recovery.decode::<RaftRecord>().expect_err("nonsense with a sound checksum");
    assert_matches!(error, WalError::Malformed { offset: 104, .. });
}

#[test]
fn braft_119_a_crash_during_a_checkpoint_leaves_the_old_log_or_the_new() {
    for (files, _) in every_crash_during_a_checkpoint() {
        let (_, recovery) = open(&mut files.clone());
        old_or_new(&recovery);
    }
}

#[test]
fn braft_461_462_disk_full_while_the_checkpoint_is_written_keeps_the_old_log() {
    let (mut files, mut wal) = with_an_old_log();
    files.set_capacity(Some(files.used() + 100));
    wal.checkpoint(&[9; 500]).expect("queued");
    let sync = wal.begin_sync().expect("a checkpoint is queued");
    let error = wal.end_sync(sync.run(&mut files)).expect_err("the disk is full");
    assert_matches!(error, WalError::Disk(FileError { reason: FileErrorReason::Full, .. }), "{error}");
    assert_eq!(wal.append(b"more"), Err(WalError::Poisoned));
    for seed in 0..200 {
        let (mut files, mut random) = (files.clone(), Random::new(seed));
        files.crash(|bound| random.below(bound));
        let (_, recovery) = open(&mut files);
        assert_eq!(bytes(&recovery), OLD);
    }
    // Without a power loss, the result is the same. Recovery has deleted the partial file, so there is room
    // again.
    let (mut wal, recovery) = open(&mut files);
    assert_eq!(bytes(&recovery), OLD);
    wal.append(b"a vote").expect("queued");
    self::sync(&mut wal, &mut files);
}

#[test]
fn ra_589_crash_between_checkpoint_and_deletion_never_deletes_live_segments() {
    let mut undeleted = 0;
    for (mut files, _) in every_crash_during_a_checkpoint() {
        undeleted += usize::from(files.list().expect("listed").len() > 1);
        let (mut wal, recovery) = open(&mut files);
        let first = bytes(&recovery);
        wal.append(b"after").expect("queued");
        sync(&mut wal, &mut files);
        files.crash(|bound| bound - 1);
        let (_, recovery) = open(&mut files);
        assert_eq!(bytes(&recovery), [&first[..], &[b"after".to_vec()]].concat());
    }
    println!("{undeleted} crashes left old segments beside the checkpoint");
    assert!(undeleted > 50, "{undeleted}");
}

#[test]
fn redisraft_654_a_crash_during_a_checkpoint_leaves_no_gap() {
    let mut seen = [0, 0];
    for (mut files, synced) in every_crash_during_a_checkpoint() {
        let (_, recovery) = open(&mut files);
        let new = old_or_new(&recovery);
        assert!(new || !synced, "an acknowledged checkpoint was forgotten");
        seen[usize::from(new)] += 1;
    }
    println!("{} old journals, {} new ones", seen[0], seen[1]);
    assert!(seen.iter().all(|count| *count > 50), "{seen:?}");
}

#[test]
fn hashicorp_661_a_batch_never_survives_in_part() {
    // Term and vote are one record. A batch survives either completely or not at all.
    for seed in 0..500 {
        let (mut files, mut random) = (MemoryFiles::new(), Random::new(seed));
        let (mut wal, _) = open(&mut files);
        wal.append(b"the term and the vote").expect("queued");
        wal.append(&[7; 3000]).expect("queued");
        let mut sync = wal.begin_sync().expect("two are queued");
        for _ in 0..random.below(6) {
            sync.step(&mut files).expect("done");
        }
        files.crash(|bound| random.below(bound));
        let (_, recovery) = open(&mut files);
        let lengths: Vec<usize> = bytes(&recovery).iter().map(Vec::len).collect();
        assert!(lengths.is_empty() || lengths == [21, 3000], "seed {seed}: {lengths:?}");
    }
}

const OLD: [&[u8]; 3] = [b"one", b"two", b"three"];
const NEW: &[u8] = &[9; 1500];

fn with_an_old_log() -> (MemoryFiles, Wal) {
    let mut files = MemoryFiles::new();
    let (mut wal, _) = open(&mut files);
    for record in OLD {
        wal.append(record).expect("queued");
        sync(&mut wal, &mut files);
    }
    (files, wal)
}

/// Returns the files after a crash at each step of a checkpoint's sync, with many random outcomes for each
/// step. The flag says whether the sync was acknowledged.
fn every_crash_during_a_checkpoint() -> impl Iterator<Item = (MemoryFiles, bool)> {
    (0..9).flat_map(|steps| {
        (0..40).map(move |seed| {
            let (mut files, mut wal) = with_an_old_log();
            wal.append(b"never written, because the checkpoint has it").expect("queued");
            wal.checkpoint(NEW).expect("queued");
            let mut sync = wal.begin_sync().expect("a checkpoint is queued");
            assert_eq!(sync.operations().len(), 8);
            let mut more = true;
            for _ in 0..steps {
                more = more && sync.step(&mut files).expect("done");
            }
            let mut random = Random::new(seed);
            files.crash(|bound| random.below(bound));
            (files, !more)
        })
    })
}

fn old_or_new(recovery: &Recovery) -> bool {
    let records = bytes(recovery);
    assert!(records == OLD || records == [NEW], "{records:?}");
    records == [NEW]
}

fn open(files: &mut MemoryFiles) -> (Wal, Recovery) {
    Wal::open(files, SMALL).expect("a journal that was never damaged")
}

fn queue(wal: &mut Wal, records: &[&[u8]]) -> SyncPlan {
    for record in records {
        wal.append(record).expect("queued");
    }
    wal.begin_sync().expect("something is queued")
}

fn sync(wal: &mut Wal, files: &mut MemoryFiles) -> u64 {
    let sync = wal.begin_sync().expect("something is queued");
    wal.end_sync(sync.run(files)).expect("synced")
}

/// Executes the next operation of a sync. An fsync fails one time in 16.
fn step(sync: &mut SyncPlan, files: &mut MemoryFiles, random: &mut Random) -> Result<bool, FileError> {
    if matches!(sync.operations().next(), Some(FileOperation::Sync { .. })) && random.below(16) == 0 {
        files.fail_next(FileAction::Sync);
    }
    sync.step(files)
}

fn bytes(recovery: &Recovery) -> Vec<Vec<u8>> {
    recovery.records.iter().map(|record| record.bytes.to_vec()).collect()
}

/// A simple model of the write-ahead log, which keeps all records in memory.
#[derive(Default)]
struct Model {
    /// All records that were written and not lost. `true` marks a checkpoint.
    records: Vec<(bool, Vec<u8>)>,
    /// How many of the records must survive a crash.
    durable: usize,
    written: u32,
}

impl Model {
    /// Simulates one run of a process: opens the log (sometimes crashing while doing so), writes to it, and
    /// ends with a power loss or a kill. Returns whether the log had a torn tail.
    fn run_process(&mut self, files: &mut MemoryFiles, random: &mut Random, seed: u64) -> bool {
        while random.below(3) == 0 {
            files.halt_after(random.below(8));
            // An error means that the process died while opening the log. Otherwise it dies before writing.
            let died = Wal::open(files, SMALL);
            assert_matches!(died, Ok(_) | Err(WalError::Disk(_)), "seed {seed}: {died:?}");
            self.die(files, random);
        }
        let (mut wal, recovery) =
            Wal::open(files, SMALL).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        self.compare(&recovery, seed);
        files.halt_after(random.below(40));
        self.write(&mut wal, files, random);
        self.die(files, random);
        recovery.repaired.is_some()
    }

    fn die(&self, files: &mut MemoryFiles, random: &mut Random) {
        let _ = self;
        if random.below(4) == 0 { files.resume() } else { files.crash(|bound| random.below(bound)) }
    }

    fn compare(&mut self, recovery: &Recovery, seed: u64) {
        let records = bytes(recovery);
        let fits = |end: &usize| {
            let kept = &self.records[..*end];
            let start = kept.iter().rposition(|(checkpoint, _)| *checkpoint).unwrap_or(0);
            kept[start..].iter().map(|(_, bytes)| bytes).eq(records.iter())
        };
        let end = (self.durable..=self.records.len()).find(fits);
        let end = end.unwrap_or_else(|| {
            let lengths = |records: &[Vec<u8>]| records.iter().map(Vec::len).collect::<Vec<_>>();
            panic!(
                "seed {seed}: {} durable of {}, found {:?}",
                self.durable,
                self.records.len(),
                lengths(&records)
            )
        });
        self.records.truncate(end);
        self.durable = end;
    }

    /// Appends records, writes checkpoints and syncs, in random order, until the disk halts.
    fn write(&mut self, wal: &mut Wal, files: &mut MemoryFiles, random: &mut Random) {
        let before = self.records.len();
        let mut pending: Option<SyncPlan> = None;
        let mut covered = 0;
        for _ in 0..random.below(120) {
            match (random.below(8), pending.take()) {
                (draw @ 0..=2, sync) => {
                    pending = sync;
                    self.push(wal, draw == 0 && random.below(4) == 0, random.below(900) as usize);
                }
                (_, None) => (pending, covered) = (wal.begin_sync(), wal.appended()),
                (_, Some(mut sync)) => match step(&mut sync, files, random) {
                    Ok(true) => pending = Some(sync),
                    Ok(false) => {
                        let durable = wal.end_sync(Ok(())).expect("all operations are done");
                        assert_eq!(durable, covered);
                        self.durable = before + durable as usize;
                    }
                    Err(error) => {
                        wal.end_sync(Err(error)).expect_err("poisoned");
                        return;
                    }
                },
            }
        }
    }

    fn push(&mut self, wal: &mut Wal, checkpoint: bool, length: usize) {
        self.written += 1;
        let mut record = self.written.to_le_bytes().to_vec();
        record.resize(4 + length, 0xa5);
        if checkpoint { wal.checkpoint(&record) } else { wal.append(&record) }.expect("queued");
        self.records.push((checkpoint, record));
    }
}
