//! Members of two releases in one cluster: the newer ones send and write only formats that the older ones can
//! read. The newer release is the next one, which `make test-next-format` simulates.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

use coterie_core::base::wire::VERSION;
use coterie_core::replica::Consistency;
use coterie_core::replica::asks::MemberRequest;

use crate::client::{Client, RetryingClient};
use crate::group::{Group, ask, eventually, get, put};
use crate::upgrade::writes_are_kept;

const OLD: u16 = VERSION - 1;
const NEW: u16 = VERSION;

/// The release of each member. Members that are not listed are of the old release.
#[derive(Clone, Default)]
struct Releases(Arc<Mutex<BTreeMap<String, u16>>>);

impl Releases {
    fn set(&self, name: &str, version: u16) {
        self.0.lock().expect("sound").insert(name.to_owned(), version);
    }

    fn of(&self, name: &str) -> u16 {
        self.0.lock().expect("sound").get(name).copied().unwrap_or(OLD)
    }

    fn start(&self, count: usize) -> Group {
        let releases = self.clone();
        Group::start_with(count, move |config| {
            config.format_version = releases.of(&config.name);
            config.snapshot_entries = 300;
            config.segment_bytes = 1 << 16;
        })
    }
}

fn files(directory: &Path, ending: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).expect("a folder").map(|entry| entry.expect("a file").path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == ending)).collect()
}

fn u16_at(file: &Path, at: usize) -> u16 {
    let bytes = fs::read(file).expect("readable");
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

/// Returns the format versions in the headers of a member's write-ahead log files and snapshots.
fn stored_versions(group: &Group, name: &str) -> (Vec<u16>, Vec<u16>) {
    let directory = group.scratch.path().join(name);
    let journal = files(&directory.join("wal"), "wal").iter().map(|file| u16_at(file, 12)).collect();
    let snapshots = files(&directory.join("snap"), "snap").iter().map(|file| u16_at(file, 0)).collect();
    (journal, snapshots)
}

fn make_leader(group: &Group, name: &str) {
    eventually("the leader that is wanted", || {
        let leader = group.leader();
        if leader == name {
            return Some(());
        }
        let to = group.members[name].id();
        let _ = ask(&group.members[&leader], MemberRequest::Transfer(to));
        None
    });
}

fn write_many(group: &Group, through: &str, count: usize) {
    for number in 0..count {
        put(&group.members[through], &format!("key {}", number % 20), &number.to_string()).expect("written");
    }
}

fn caught_up(group: &Group, name: &str, leader: &str) {
    let revision = |name: &str| group.members[name].status().revision;
    eventually("all of it", || (revision(name) == revision(leader)).then_some(()));
}

fn no_frame_was_refused(group: &Group) {
    for (name, member) in &group.members {
        assert_eq!(member.status().network.bad_frames, 0, "{name} was told what it does not read");
    }
}

#[test]
#[ignore = "slow"]
fn mixed_releases_replicate_both_ways_and_an_older_member_gets_a_snapshot() {
    let releases = Releases::default();
    releases.set("a", NEW);
    let mut group = releases.start(3);
    for leader in ["a", "b"] {
        make_leader(&group, leader);
        for through in ["a", "b", "c"] {
            put(&group.members[through], leader, through).expect("written");
            let read = get(&group.members[through], leader, Consistency::Linearizable).expect("read");
            assert_eq!(read.as_deref(), Some(through));
        }
    }
    for (name, version) in [("a", NEW), ("b", OLD)] {
        let client = Client::connect(&group.peers[name]).expect("a connection");
        assert_eq!(client.version, version, "clients, too, hear the version of their member");
    }
    make_leader(&group, "a");
    group.kill("c");
    write_many(&group, "a", 4_000);
    // On a busy machine, the leader can change during the writes.
    make_leader(&group, "a");
    group.start_one("c");
    caught_up(&group, "c", "a");
    let by = format!("{:016x}", group.members["a"].id().0);
    let theirs = |path: &PathBuf| path.file_stem().is_some_and(|stem| stem.to_string_lossy().ends_with(&by));
    let got = files(&group.scratch.path().join("c/snap"), "snap");
    assert!(got.iter().any(theirs), "the leader's own snapshot: {got:?}");
    no_frame_was_refused(&group);
    for name in ["b", "c"] {
        let (journal, snapshots) = stored_versions(&group, name);
        assert!(journal.iter().chain(&snapshots).all(|version| *version == OLD), "{journal:?} {snapshots:?}");
    }
    let (journal, _) = stored_versions(&group, "a");
    assert!(journal.iter().all(|version| *version == NEW), "{journal:?}");
}

/// A downgrade works only between releases with the same command semantics.
#[test]
fn a_downgraded_member_gets_a_new_snapshot_in_its_own_format() {
    let releases = Releases::default();
    for name in ["a", "b", "c"] {
        releases.set(name, NEW);
    }
    let mut group = releases.start(3);
    make_leader(&group, "a");
    group.kill("c");
    write_many(&group, "a", 4_000);
    let (_, snapshots) = stored_versions(&group, "a");
    assert!(snapshots.contains(&NEW), "one that all could read when it was made: {snapshots:?}");
    // The member has lost its disk, and was set up again with the previous build.
    releases.set("c", OLD);
    group.start_one("c");
    eventually("all of it, by a snapshot in its version", || {
        put(&group.members["a"], "more", "more").expect("written");
        let (_, snapshots) = stored_versions(&group, "c");
        let revision = |name: &str| group.members[name].status().revision;
        (snapshots == [OLD] && revision("c") + 5 > revision("a")).then_some(())
    });
    no_frame_was_refused(&group);
}

#[test]
#[ignore = "slow"]
fn a_rolling_upgrade_under_load_loses_no_write() {
    let releases = Releases::default();
    let mut group = releases.start(3);
    group.leader();
    let addresses: Vec<String> = group.peers.values().cloned().collect();
    let client = || RetryingClient::new(addresses.clone());
    writes_are_kept(client, |acknowledged| {
        // Upgrade two members, downgrade one of them, and then upgrade all.
        for (name, version) in [("a", NEW), ("b", NEW), ("a", OLD), ("a", NEW), ("c", NEW)] {
            let before = acknowledged.load(SeqCst);
            group.members.remove(name).expect("a member").close();
            releases.set(name, version);
            group.start_one(name);
            // Enough writes for a snapshot. Each has its own timeout, because their rate depends on the disk.
            for count in before..before + 400 {
                eventually("write", || (acknowledged.load(SeqCst) > count).then_some(()));
            }
            caught_up_once(&group, name);
            no_frame_was_refused(&group);
        }
    });
    for name in ["a", "b", "c"] {
        let client = Client::connect(&group.peers[name]).expect("a connection");
        assert_eq!(client.version, NEW, "{name}");
    }
}

/// Waits until a member reaches the cluster's current revision.
fn caught_up_once(group: &Group, name: &str) {
    let revision = |name: &str| group.members[name].status().revision;
    let wanted = group.members.keys().map(|name| revision(name)).max().expect("members");
    eventually("all of it", || (revision(name) >= wanted).then_some(()));
}
