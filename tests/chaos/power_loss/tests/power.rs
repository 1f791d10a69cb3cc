//! Checks which changes a program loses in a simulated power failure. The programs are written in Python,
//! like many members.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use preload::rollback::{Lost, lose_power};

struct Machine {
    root: PathBuf,
}

impl Machine {
    fn new(name: &str) -> Self {
        let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        let _ = fs::remove_dir_all(&root);
        fs::create_dir_all(root.join("disk")).unwrap();
        Self { root }
    }

    fn disk(&self) -> PathBuf {
        self.root.join("disk")
    }

    /// Runs a program that ends by SIGKILL.
    fn run(&self, program: &str, lies: bool) {
        let program = format!(
            "import os, signal\nos.chdir({:?})\n{program}\nos.kill(os.getpid(), signal.SIGKILL)",
            self.disk()
        );
        let status = Command::new("python3")
            .args(["-c", &program])
            .env("LD_PRELOAD", library())
            .env("PRELOAD_FOLDER", self.disk())
            .env("PRELOAD_LOG", self.root.join("log"))
            .env("PRELOAD_LIES", if lies { "1" } else { "0" })
            .status()
            .unwrap();
        assert_eq!(status.code(), None, "it was killed: {program}");
    }

    fn lose_power(&self, seed: u64) -> Lost {
        lose_power(&self.disk(), &self.root.join("log"), seed).unwrap()
    }

    fn read(&self, file: &str) -> Option<Vec<u8>> {
        fs::read(self.disk().join(file)).ok()
    }
}

fn library() -> PathBuf {
    let here = std::env::current_exe().unwrap();
    let library = here.with_file_name("libpreload.so");
    assert!(library.exists(), "cargo builds the shim beside its tests");
    library
}

const WRITE: &str = "
folder = os.open('.', os.O_RDONLY)
f = os.open('a', os.O_CREAT | os.O_RDWR)
os.pwrite(f, b'safe' * 1000, 0)
os.fdatasync(f)
os.fsync(folder)
os.pwrite(f, b'lost' * 2000, 2000)
";

#[test]
fn synced_writes_survive_and_unsynced_writes_are_lost() {
    let machine = Machine::new("synced");
    machine.run(WRITE, false);
    assert_eq!(machine.read("a").unwrap().len(), 10_000, "the page cache survives a SIGKILL");
    let lost = machine.lose_power(0);
    assert_eq!(lost, Lost { writes: 1, kept: 0, names: 0 });
    assert_eq!(machine.read("a").unwrap(), b"safe".repeat(1000));
}

#[test]
fn a_fake_sync_makes_nothing_durable() {
    let machine = Machine::new("lies");
    machine.run(WRITE, true);
    machine.lose_power(0);
    assert_eq!(machine.read("a"), None, "not even the name was durable");
}

#[test]
fn a_directory_entry_is_durable_once_its_directory_is_synced() {
    let machine = Machine::new("names");
    machine.run(
        "folder = os.open('.', os.O_RDONLY)
for name in 'abc':
    f = os.open(name, os.O_CREAT | os.O_WRONLY)
    os.write(f, name.encode())
    os.fsync(f)
os.fsync(folder)
os.unlink('a')
os.rename('b', 'c')
open('d', 'w').close()",
        false,
    );
    assert_eq!(machine.read("c").unwrap(), b"b");
    let lost = machine.lose_power(0);
    assert_eq!(lost.names, 3);
    assert_eq!(
        ["a", "b", "c", "d"].map(|name| machine.read(name)),
        [Some(b"a".to_vec()), Some(b"b".to_vec()), Some(b"c".to_vec()), None]
    );
}

#[test]
fn a_later_process_can_sync_the_writes_of_an_earlier_one() {
    let machine = Machine::new("lives");
    machine.run(WRITE, false);
    machine.run("f = os.open('a', os.O_RDWR)\nos.fsync(f)\nos.pwrite(f, b'x', 0)", false);
    machine.lose_power(0);
    let left = machine.read("a").unwrap();
    assert_eq!(left.len(), 10_000);
    assert_eq!(&left[..4], b"safe");
}

#[test]
fn unsynced_allocations_and_truncations_are_undone() {
    let machine = Machine::new("lengths");
    machine.run(
        "folder = os.open('.', os.O_RDONLY)
f = os.open('a', os.O_CREAT | os.O_RDWR)
os.write(f, b'12345678')
os.fsync(f); os.fsync(folder)
os.ftruncate(f, 3)
os.posix_fallocate(f, 0, 1 << 20)
os.pwrite(f, b'z', 5)",
        false,
    );
    assert_eq!(machine.read("a").unwrap().len(), 1 << 20);
    machine.lose_power(0);
    assert_eq!(machine.read("a").unwrap(), b"12345678");
}

#[test]
fn a_nonzero_seed_keeps_some_unsynced_sectors() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 1..20 {
        let machine = Machine::new(&format!("seed-{seed}"));
        machine.run(WRITE, false);
        machine.lose_power(seed);
        let left = machine.read("a").unwrap();
        assert_eq!(&left[..2000], &b"safe".repeat(500)[..]);
        let reached = left.windows(4).skip(2000).step_by(4).filter(|word| word == b"lost").count();
        assert!(reached * 4 % 512 == 0 || reached == 2000, "a tear is at a sector");
        seen.insert(reached);
    }
    assert!(seen.contains(&0) && seen.contains(&2000) && seen.len() > 3, "nothing, all, and parts: {seen:?}");
}
