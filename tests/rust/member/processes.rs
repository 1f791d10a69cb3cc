//! Members in separate processes that are killed, are suspended, or run out of disk space.

use std::collections::BTreeMap;
use std::env;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use coterie_core::raft::RaftRole;
use coterie_core::replica::Consistency;
use coterie_core::replica::asks::{MemberAnswer, MemberRequest, MemberStatus};
use coterie_net::node::{Config, Member, SecretSource};
use tempfile::TempDir;

use crate::client::{Client, RetryingClient, SECRET};
use crate::group::{eventually, free_peers, get_request, put_command, value};
use crate::system::{resume, suspend};
use crate::upgrade::writes_are_kept;

const MEMBER: &str = "COTERIE_TEST_MEMBER";

/// Not a real test: other tests run this binary with only this test to start a member in a child process.
/// They also run the binaries of earlier releases, so the name must not change.
#[test]
fn a_member_in_a_process_of_its_own() {
    let Ok(settings) = env::var(MEMBER) else { return };
    let [name, directory, peers] = settings.splitn(3, '|').collect::<Vec<_>>()[..] else {
        panic!("{settings}")
    };
    let peers: BTreeMap<String, String> = peers
        .split(',')
        .filter_map(|peer| peer.split_once('='))
        .map(|(name, at)| (name.to_owned(), at.to_owned()))
        .collect();
    let mut config = Config::new(name, Path::new(directory));
    config.listen.clone_from(&peers[name]);
    config.peers = peers;
    config.secret = SecretSource::Bytes(SECRET.to_vec());
    config.snapshot_entries = 2_000;
    config.segment_bytes = 1 << 20;
    let report = |failure: &dyn std::fmt::Display| {
        let mut file = std::fs::File::create(Path::new(directory).with_extension("failure")).expect("a file");
        write!(file, "{failure}").expect("written");
    };
    let member = match Member::start(&config) {
        Ok(member) => member,
        Err(error) => {
            report(&error);
            std::process::exit(4);
        }
    };
    std::thread::spawn(|| {
        // Standard input closes when the parent process exits or wants the member to stop.
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        std::process::exit(0);
    });
    member.wait(Duration::from_secs(600));
    let failure = member.failure().expect("nobody has told it to end");
    report(&failure);
    std::process::exit(3);
}

pub(crate) struct Processes {
    scratch: TempDir,
    pub(crate) peers: BTreeMap<String, String>,
    children: BTreeMap<String, Child>,
    /// Members that run another build, each with the path of that build's test binary.
    pub(crate) builds: BTreeMap<String, PathBuf>,
}

impl Processes {
    fn start(count: usize) -> Self {
        let mut group = Self::prepare(count);
        for name in group.peers.clone().into_keys() {
            group.start_one(&name);
        }
        group
    }

    /// Prepares members without starting them.
    pub(crate) fn prepare(count: usize) -> Self {
        let (children, builds) = (BTreeMap::new(), BTreeMap::new());
        Self { scratch: TempDir::new().expect("a directory"), peers: free_peers(count), children, builds }
    }

    pub(crate) fn start_one(&mut self, name: &str) {
        let peers: Vec<String> = self.peers.iter().map(|(name, at)| format!("{name}={at}")).collect();
        let directory = self.scratch.path().join(name);
        let settings = format!("{name}|{}|{}", directory.display(), peers.join(","));
        let build = self.builds.get(name).cloned();
        let child = Command::new(build.unwrap_or_else(|| env::current_exe().expect("this binary")))
            .args([
                "--exact",
                "processes::a_member_in_a_process_of_its_own",
                "--nocapture",
                "--test-threads=1",
            ])
            .env(MEMBER, settings)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .expect("a process");
        self.children.insert(name.to_owned(), child);
    }

    /// Returns the members whose processes have exited without being killed.
    pub(crate) fn ended(&mut self) -> Vec<String> {
        let mut ended = Vec::new();
        for (name, child) in &mut self.children {
            if child.try_wait().expect("a child").is_some() {
                ended.push(name.clone());
            }
        }
        ended
    }

    /// Kills a member's process.
    pub(crate) fn kill(&mut self, name: &str) {
        let mut child = self.children.remove(name).expect("a process");
        child.kill().expect("killed");
        child.wait().expect("gone");
    }

    fn client(&self) -> RetryingClient {
        RetryingClient::new(self.peers.values().cloned())
    }

    /// Returns the leader, asking all running members but `except`.
    fn leader(&self, except: &str) -> String {
        eventually("a leader", || {
            let of = |name: &String| status(&self.peers[name]).map(|status| (name.clone(), status));
            let statuses = self.children.keys().filter(|name| *name != except).filter_map(of);
            let leads = statuses.filter(|(_, status)| status.role == RaftRole::Leader);
            leads.max_by_key(|(_, status)| status.term).map(|(name, _)| name)
        })
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for child in self.children.values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn status(address: &str) -> Option<MemberStatus> {
    match Client::connect(address).ok()?.ask(MemberRequest::Status)? {
        Ok(MemberAnswer::Status(status)) => Some(status),
        _ => None,
    }
}

/// Returns the number stored at `key`, using a linearizable read.
pub(crate) fn read(client: &mut RetryingClient, key: &str) -> Option<u64> {
    let stored = value(client.ask(&get_request(key, Consistency::Linearizable)))?;
    Some(stored.parse().expect("a number"))
}

#[test]
#[ignore = "slow"]
fn no_acknowledged_write_is_lost_while_members_are_killed_repeatedly() {
    let mut group = Processes::start(3);
    let addresses: Vec<String> = group.peers.values().cloned().collect();
    let client = || RetryingClient::new(addresses.clone());
    writes_are_kept(client, |acknowledged| {
        for round in 0..8 {
            // Every other round kills the leader, and the rounds between kill the members in turn.
            let name = if round % 2 == 0 { group.leader("") } else { ["a", "b", "c"][round % 3].to_owned() };
            let before = acknowledged.load(SeqCst);
            group.kill(&name);
            eventually("writes by the other two", || (acknowledged.load(SeqCst) > before + 20).then_some(()));
            group.start_one(&name);
            let before = acknowledged.load(SeqCst);
            eventually("writes by all three", || (acknowledged.load(SeqCst) > before + 20).then_some(()));
        }
    });
}

#[test]
fn a_suspended_leader_serves_no_stale_read_when_it_resumes() {
    let group = Processes::start(3);
    let mut client = group.client();
    client.command(&put_command("x", "1"));
    let leader = group.leader("");
    let mut stopped = Client::connect(&group.peers[&leader]).expect("a connection");
    suspend(&group.children[&leader]);
    let others = group.peers.iter().filter(|(name, _)| **name != leader).map(|(_, address)| address.clone());
    let mut others = RetryingClient::new(others);
    others.command(&put_command("x", "2"));
    assert_ne!(group.leader(&leader), leader);
    resume(&group.children[&leader]);
    for consistency in [Consistency::Lease, Consistency::Linearizable] {
        let answer = stopped.ask(get_request("x", consistency)).expect("up").expect("read");
        assert_eq!(value(answer).as_deref(), Some("2"), "{consistency:?}");
    }
}

/// Mounts a small disk for a member that has not started. Returns `None` if mounting is not possible, and the
/// caller then skips its test.
fn mount_small_disk(directory: &Path, bytes: usize) -> Option<SmallDisk> {
    std::fs::create_dir_all(directory).expect("a folder");
    let size = format!("size={bytes}");
    let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "coterie"]).arg(directory).status();
    if mounted.is_ok_and(|status| status.success()) {
        return Some(SmallDisk(directory.to_owned()));
    }
    println!("skipped: no disk can be mounted here");
    None
}

struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Fills the disk, except for `bytes`.
    fn fill(&self, bytes: usize) {
        let ballast = self.0.join("ballast");
        let mut file = std::fs::File::create(&ballast).expect("a file");
        while file.write_all(&[1; 1 << 12]).is_ok() {}
        let length = file.metadata().expect("there").len();
        file.set_len(length.saturating_sub(bytes as u64)).expect("shorter");
    }

    fn make_room(&self) {
        std::fs::remove_file(self.0.join("ballast")).expect("removed");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[test]
fn a_leader_with_a_full_disk_hands_over_and_stops_and_restarts_once_space_is_free() {
    let mut group = Processes::prepare(3);
    let directory = group.scratch.path().join("c");
    let Some(disk) = mount_small_disk(&directory, 16 << 20) else { return };
    for name in ["a", "b", "c"] {
        group.start_one(name);
    }
    let mut client = group.client();
    client.command(&put_command("x", "1"));
    eventually("the leadership of the one with the small disk", || {
        let leader = group.leader("");
        let successor = status(&group.peers["c"])?.id;
        if leader != "c" {
            Client::connect(&group.peers[&leader]).ok()?.ask(MemberRequest::Transfer(successor));
        }
        (leader == "c").then_some(())
    });
    assert!(directory.join("reserve").exists());
    disk.fill(100_000);
    let (big, mut number) = ("x".repeat(100_000), 1);
    let ended = eventually("an end for want of room", || {
        number += 1;
        client.command(&put_command(&format!("big {}", number % 30), &big));
        client.command(&put_command("x", &number.to_string()));
        group.children.get_mut("c").expect("a process").try_wait().expect("a child")
    });
    let reason = || std::fs::read_to_string(directory.with_extension("failure")).expect("it has said why");
    assert_eq!(ended.code(), Some(3));
    assert!(reason().contains("transferred its leadership and stopped; free disk space"), "{}", reason());
    assert!(!directory.join("reserve").exists(), "it was needed");
    assert_ne!(group.leader("c"), "c");
    assert_eq!(read(&mut client, "x"), Some(number));

    // A member refuses to start if its disk has no room for the reserve that a clean shutdown needs.
    group.children.remove("c");
    disk.fill(100_000);
    group.start_one("c");
    let ended = eventually("a refusal", || {
        group.children.get_mut("c").expect("a process").try_wait().expect("a child")
    });
    assert_eq!(ended.code(), Some(4));
    assert!(reason().contains("reserve could not be given"), "{}", reason());
    group.children.remove("c");
    disk.make_room();
    group.start_one("c");
    let committed = status(&group.peers[&group.leader("c")]).expect("a leader").commit;
    eventually("it has what the others have", || {
        status(&group.peers["c"]).filter(|status| status.applied >= committed).map(|_| ())
    });
}
