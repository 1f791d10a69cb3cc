//! Processes of the previous build are replaced by processes of this build, which take over their data.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use coterie_core::base::wire::VERSION;
use coterie_core::store::Put;
use coterie_net::client::{self, HeldLock};

use crate::client::{Client, RetryingClient};
use crate::clients::{acquire, connect_to, get, wait};
use crate::group::{TIMEOUT, eventually, put_command};
use crate::processes::{Processes, read};

/// Clients write numbers, each to its own keys, while `disturb` disrupts the cluster. Afterwards, all
/// acknowledged writes must be readable.
pub(crate) fn writes_are_kept(client: impl Fn() -> RetryingClient + Sync, disturb: impl FnOnce(&AtomicU64)) {
    let (stop, acknowledged) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..3)
            .map(|writer| {
                let (mut client, stop, acknowledged) = (client(), &stop, &acknowledged);
                scope.spawn(move || {
                    let mut number = 0u64;
                    while !stop.load(SeqCst) {
                        number += 1;
                        let key = format!("{writer}/{}", number % 100);
                        client.command(&put_command(&key, &number.to_string()));
                        acknowledged.fetch_add(1, SeqCst);
                    }
                    number
                })
            })
            .collect();
        // The writers must be stopped even if `disturb` panics.
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| disturb(&acknowledged)));
        stop.store(true, SeqCst);
        let mut reader = client();
        for (writer, thread) in writers.into_iter().enumerate() {
            let last = thread.join().expect("a writer");
            for number in last.saturating_sub(99).max(1)..=last {
                let stored = read(&mut reader, &format!("{writer}/{}", number % 100));
                assert_eq!(stored, Some(number), "writer {writer} was told that {number} is written");
            }
        }
        outcome.expect("the disturbance has ended");
    });
}

/// A client that holds a lock and has expiring keys throughout an upgrade.
struct Holder {
    client: client::Client,
    lock: HeldLock,
}

impl Holder {
    fn start(addresses: Vec<String>) -> Self {
        let (client, _) = connect_to(addresses);
        let lock = acquire(&client, "job", false).expect("a free lock");
        let holder = Self { client, lock };
        holder.put("lasting", Duration::from_secs(3600));
        holder
    }

    fn put(&self, key: &'static str, ttl: Duration) {
        let put = Put::new(key.into(), "value".into());
        wait(|done| self.client.put_expiring(put, ttl, TIMEOUT, done)).expect("written");
    }

    /// Checks that only the key "brief" ends.
    fn check(&self) {
        eventually("expiry", || get(&self.client, "brief").is_none().then_some(()));
        assert!(get(&self.client, "lasting").is_some());
        assert!(acquire(&self.client, "job", false).is_none());
        assert!(!self.lock.lost().is_lost());
    }
}

/// `make test-upgrade` sets `COTERIE_BUILD_BEFORE` to the test binary of the previous build, which can run
/// members.
#[test]
fn members_of_the_previous_build_and_of_this_one_form_a_cluster() {
    let Some(before) = std::env::var_os("COTERIE_BUILD_BEFORE") else {
        println!("skipped: COTERIE_BUILD_BEFORE does not name the tests of a build of the version before");
        return;
    };
    let mut group = Processes::prepare(3);
    for name in ["a", "b", "c"] {
        group.builds.insert(name.to_owned(), PathBuf::from(&before));
        group.start_one(name);
    }
    let addresses: Vec<String> = group.peers.values().cloned().collect();
    let client = || RetryingClient::new(addresses.clone());
    writes_are_kept(client, |acknowledged| {
        // Wait in steps, because a slow machine may need more than one timeout for all the writes.
        let wait = |count| {
            let seen = acknowledged.load(SeqCst);
            for step in (100..=count).step_by(100) {
                eventually("writes", || (acknowledged.load(SeqCst) > seen + step).then_some(()));
            }
        };
        wait(100);
        let holder = Holder::start(addresses.clone());
        for name in ["a", "b", "c"] {
            holder.put("brief", Duration::from_secs(2));
            group.kill(name);
            group.builds.remove(name);
            group.start_one(name);
            wait(3_000);
            let client = Client::connect(&group.peers[name]).expect("a member");
            assert_eq!(client.version, VERSION, "{name}");
            // Kill a member of the previous build for long enough that it needs a snapshot when it restarts.
            if let Some(old) = group.builds.keys().next().cloned() {
                group.kill(&old);
                wait(4_000);
                group.start_one(&old);
                wait(100);
            }
            assert!(group.ended().is_empty(), "{:?} could not go on", group.ended());
            holder.check();
        }
    });
}
