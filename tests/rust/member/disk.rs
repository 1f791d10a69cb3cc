//! A member's write-ahead log: damaged, torn or missing files, and truncation after snapshots.

use std::assert_matches;
use std::fs;
use std::path::PathBuf;

use coterie_core::replica::Consistency;
use coterie_net::node::{Member, MemberFailure, StartError};

use crate::group::{Group, get, put};

fn segments(group: &Group, name: &str) -> Vec<PathBuf> {
    let directory = fs::read_dir(group.scratch.path().join(name).join("wal")).expect("a journal");
    let mut files: Vec<PathBuf> = directory.map(|entry| entry.expect("a file").path()).collect();
    files.sort();
    files
}

#[test]
fn a_flipped_bit_is_reported_with_its_file_and_offset_and_a_remedy() {
    let mut group = Group::start(1);
    for number in 0..20 {
        put(&group.members["a"], "x", &number.to_string()).expect("written");
    }
    group.kill("a");
    let file = segments(&group, "a").pop().expect("a segment");
    let mut bytes = fs::read(&file).expect("readable");
    bytes[300] ^= 1;
    fs::write(&file, bytes).expect("written");
    let Err(StartError::Failure(MemberFailure::Storage { path, offset, complaint })) =
        Member::start(&group.config("a"))
    else {
        panic!("it started")
    };
    assert_eq!(path.file_name(), file.file_name());
    assert!(offset.is_some_and(|offset| offset <= 300), "{offset:?}");
    assert!(complaint.contains("with an empty directory and `--peers`"), "{complaint}");
}

#[test]
#[ignore = "slow"]
fn a_torn_tail_is_repaired_but_a_missing_log_is_an_error() {
    let mut group = Group::start(1);
    put(&group.members["a"], "x", "1").expect("written");
    group.kill("a");
    let file = segments(&group, "a").pop().expect("a segment");
    let mut bytes = fs::read(&file).expect("readable");
    let end = bytes.iter().rposition(|byte| *byte != 0).expect("something");
    bytes.truncate(end + 32);
    bytes.extend_from_slice(b"half of a batch that was being written");
    fs::write(&file, bytes).expect("written");
    group.start_one("a");
    let read = get(&group.members["a"], "x", Consistency::Linearizable).expect("read");
    assert_eq!(read.as_deref(), Some("1"));
    group.kill("a");
    for file in segments(&group, "a") {
        fs::remove_file(file).expect("removed");
    }
    let outcome = Member::start(&group.config("a"));
    assert_matches!(outcome, Err(StartError::Failure(MemberFailure::Storage { .. })));
}

#[test]
#[ignore = "slow"]
fn snapshots_truncate_the_log_and_catch_up_a_lagging_member() {
    let small = |config: &mut coterie_net::node::Config| {
        config.snapshot_entries = 500;
        config.segment_bytes = 1 << 16;
    };
    let mut group = Group::start_with(3, small);
    let leader = group.leader();
    let late = group.follower();
    group.kill(&late);
    for number in 0..4_000 {
        put(&group.members[&leader], &format!("key {}", number % 50), &number.to_string()).expect("written");
    }
    let first = segments(&group, &leader).remove(0);
    assert!(!first.ends_with("0000000000000001.wal"), "what a snapshot holds is gone from the journal");
    group.start_one(&late);
    crate::group::eventually("all of it", || {
        (group.members[&late].status().revision == group.members[&leader].status().revision).then_some(())
    });
    group.kill(&late);
    group.start_one(&late);
    let read = get(&group.members[&late], "key 49", Consistency::Linearizable).expect("read");
    assert_eq!(read.as_deref(), Some("3999"));
}
