//! Clients over TCP: they find a member, find the leader, and fail over when members stop.

use std::assert_matches;
use std::env;
use std::io::Read as _;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coterie_core::store::{
    CommandOutcome, KeyRange, OperationOutcome, Put, RangeQuery, StoreAnswer, StoreCommand, StoreQuery,
};
use coterie_net::client::{
    AcquireOptions, Client, ClientFailure, ClientNetwork, ClientSettings, Endpoints, HeldLock, Transport,
};
use coterie_net::rpc::Secret;

use crate::group::{Group, TIMEOUT, eventually, free_addresses};

/// The address of the member to which a holder in a child process connects.
const HOLDER: &str = "COTERIE_TEST_HOLDER";

pub(crate) fn wait<T: Send + 'static>(call: impl FnOnce(Box<dyn FnOnce(T) + Send>)) -> T {
    let (sender, receiver) = crossbeam_channel::unbounded();
    call(Box::new(move |value| drop(sender.send(value))));
    receiver.recv_timeout(TIMEOUT * 2).expect("an answer in time")
}

fn endpoints(addresses: impl IntoIterator<Item = String>) -> Endpoints {
    Endpoints {
        addresses: addresses.into_iter().collect(),
        cluster: "coterie".to_owned(),
        stays: false,
        directory: None,
        secret: Some(Secret::new(b"the secret of these tests")),
        tls: None,
    }
}

pub(crate) fn connect(group: &Group) -> (Client, Arc<ClientNetwork>) {
    connect_to(group.peers.values().cloned())
}

pub(crate) fn connect_to(addresses: impl IntoIterator<Item = String>) -> (Client, Arc<ClientNetwork>) {
    let network = ClientNetwork::start(endpoints(addresses), true).expect("a thread");
    let transport: Arc<dyn Transport> = network.clone();
    (Client::new(transport, ClientSettings::default()), network)
}

fn put(client: &Client, key: &str, value: &str) -> Result<StoreAnswer, ClientFailure> {
    let put = StoreCommand::Put(Put::new(key.to_owned().into(), value.to_owned().into()));
    wait(|done| client.command(&put, TIMEOUT, done))
}

pub(crate) fn get(client: &Client, key: &str) -> Option<Bytes> {
    let query = StoreQuery::Range(RangeQuery::one(key.to_owned().into()));
    let answer = wait(|done| client.query(&query, TIMEOUT, done)).expect("read");
    let CommandOutcome::Done(OperationOutcome::Range { entries, .. }) = answer.reply else {
        panic!("{answer:?}")
    };
    entries.first().map(|entry| entry.value.clone())
}

pub(crate) fn acquire(client: &Client, name: &str, queues: bool) -> Option<HeldLock> {
    let acquire = AcquireOptions {
        lock_kind: coterie_core::store::LockKind::Lock,
        name: name.to_owned().into(),
        value: Bytes::new(),
        ttl: TIMEOUT,
        outlasts_outages: false,
        wait: queues,
        timeout: TIMEOUT,
    };
    let held: Result<Option<HeldLock>, ClientFailure> = wait(|done| drop(client.acquire(acquire, done)));
    held.expect("an answer of the lock")
}

#[test]
fn a_client_writes_and_reads_and_reconnects_to_the_leader() {
    let group = Group::start(3);
    let leader = group.members[&group.leader()].id();
    let (client, network) = connect(&group);
    assert_eq!(put(&client, "x", "1").expect("written").revision, 2);
    assert_eq!(get(&client, "x").as_deref(), Some(&b"1"[..]));
    eventually("a connection to the leader", || {
        put(&client, "y", "2").expect("written");
        (network.member()? == leader).then_some(())
    });
}

#[test]
fn a_call_made_without_a_leader_waits_for_the_next_leader() {
    let mut group = Group::start(3);
    let (client, _) = connect(&group);
    for round in 0..3 {
        put(&client, "x", "before").expect("written");
        let leader = group.leader();
        group.kill(&leader);
        let begun = Instant::now();
        put(&client, "x", "after").expect("written by the next leader");
        println!("round {round}: {:?} without a write", begun.elapsed());
        assert_eq!(get(&client, "x").as_deref(), Some(&b"after"[..]));
        group.start_one(&leader);
        group.leader();
    }
}

#[test]
fn commands_apply_exactly_once_when_leaders_are_killed_under_load() {
    let mut group = Group::start(3);
    let (client, _) = connect(&group);
    put(&client, "first", "0").expect("written");
    let (sender, receiver) = crossbeam_channel::unbounded();
    let mut sent = 0;
    for round in 0..3 {
        for _ in 0..200 {
            let put = StoreCommand::Put(Put::new(format!("k{sent}").into(), Bytes::from_static(b"v")));
            let sender = sender.clone();
            client.command(&put, TIMEOUT, move |answer| drop(sender.send(answer)));
            sent += 1;
        }
        let leader = group.leader();
        group.kill(&leader);
        group.leader();
        group.start_one(&leader);
        println!("round {round}");
    }
    for _ in 0..sent {
        receiver.recv_timeout(TIMEOUT).expect("each is answered").expect("and written");
    }
    // Each key was set exactly once, so no command was applied twice, even if it was sent twice.
    let count = RangeQuery { limit: 0, ..RangeQuery::of(KeyRange::prefix(Bytes::from_static(b"k"))) };
    let answer = wait(|done| client.query(&StoreQuery::Range(count), TIMEOUT, done)).expect("read");
    let CommandOutcome::Done(OperationOutcome::Range { entries, .. }) = answer.reply else {
        panic!("{answer:?}")
    };
    assert_eq!(entries.len(), sent);
    assert!(entries.iter().all(|entry| entry.version == 1));
    assert_eq!(answer.revision, 2 + sent as u64);
}

#[test]
#[ignore = "slow"]
fn a_watch_resumes_after_a_reconnect_and_reports_each_event_once() {
    let mut group = Group::start(3);
    let (client, network) = connect(&group);
    put(&client, "w/begin", "0").expect("written");
    let watcher = client.watch(KeyRange::prefix(Bytes::from_static(b"w/")), None, false);
    wait(|done| watcher.begun(done)).expect("it has begun");
    let mut seen = Vec::new();
    for round in 0..4 {
        for number in 0..20 {
            put(&client, &format!("w/{round}/{number}"), "1").expect("written");
        }
        // Kill the member to which the client is connected, and start it again.
        let connected = network.member().expect("a connection");
        let (name, _) = group.members.iter().find(|(_, member)| member.id() == connected).expect("a member");
        let name = name.clone();
        group.members.remove(&name).expect("it runs").kill();
        put(&client, &format!("w/{round}/last"), "1").expect("written");
        group.start_one(&name);
        while seen.last() != Some(&format!("w/{round}/last")) {
            let batch = wait(|done| watcher.next(done)).expect("events").expect("open");
            seen.extend(
                batch.events.iter().map(|event| String::from_utf8_lossy(&event.entry.key).into_owned()),
            );
        }
    }
    let keys_of = |round: usize| {
        (0..20).map(move |number| format!("w/{round}/{number}")).chain([format!("w/{round}/last")])
    };
    assert_eq!(seen, (0..4).flat_map(keys_of).collect::<Vec<_>>());
}

#[test]
fn a_client_that_disconnects_abruptly_frees_its_lock_at_once() {
    let group = Group::start(3);
    group.leader();
    let (first, network) = connect(&group);
    let (second, _) = connect(&group);
    let held = acquire(&first, "door", true).expect("free");
    assert!(acquire(&second, "door", false).is_none());
    let begun = Instant::now();
    network.close();
    let next = acquire(&second, "door", true).expect("freed");
    println!("freed after {:?}", begun.elapsed());
    assert!(begun.elapsed() < Duration::from_secs(5), "long before its time to live");
    assert!(next.token() > held.token());
    drop(held);
}

/// Not a real test: the next test runs it in a child process.
#[test]
fn a_holder_in_a_process_of_its_own() {
    let Ok(address) = env::var(HOLDER) else { return };
    let network = ClientNetwork::start(endpoints([address]), true).expect("a thread");
    let client = Client::new(network, ClientSettings::default());
    let _held = acquire(&client, "door", true).expect("free");
    put(&client, "holder", "started").expect("written");
    // Standard input closes if the parent process exits first.
    let _ = std::io::stdin().read_to_end(&mut Vec::new());
}

#[test]
fn the_lock_of_a_killed_process_is_free_at_once() {
    let group = Group::start(1);
    let (client, _) = connect(&group);
    let mut holder = Command::new(env::current_exe().expect("this binary"))
        .args(["--exact", "clients::a_holder_in_a_process_of_its_own"])
        .env(HOLDER, &group.peers["a"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect("a process");
    eventually("a holder", || get(&client, "holder"));
    assert!(acquire(&client, "door", false).is_none());
    holder.kill().expect("killed");
    holder.wait().expect("gone");
    let begun = Instant::now();
    acquire(&client, "door", true).expect("freed");
    assert!(begun.elapsed() < Duration::from_secs(5), "long before its time to live");
}

#[test]
fn a_lock_outlives_the_member_to_which_its_holder_was_connected() {
    let mut group = Group::start(3);
    let leader = group.leader();
    let (client, network) = connect(&group);
    let held = acquire(&client, "door", true).expect("free");
    eventually("a connection to the leader", || {
        put(&client, "y", "2").expect("written");
        (network.member()? == group.members[&leader].id()).then_some(())
    });
    group.kill(&leader);
    put(&client, "x", "1").expect("written");
    assert!(!held.lost().is_lost(), "it was attached to another member in time");
    assert!(wait(|done| held.release(TIMEOUT, done)).expect("released"));
}

#[test]
fn a_client_without_the_secret_is_refused_at_once() {
    let group = Group::start(1);
    group.leader();
    let endpoints = Endpoints { secret: None, ..endpoints(group.peers.values().cloned()) };
    let client =
        Client::new(ClientNetwork::start(endpoints, true).expect("a thread"), ClientSettings::default());
    let begun = Instant::now();
    let failure = put(&client, "x", "1").expect_err("refused");
    assert_matches!(failure, ClientFailure::Auth(_));
    assert!(begun.elapsed() < TIMEOUT / 2);
}

#[test]
fn an_unreachable_cluster_is_reported_as_unavailable_after_the_timeout() {
    let address = free_addresses(1).remove(0);
    let client = Client::new(
        ClientNetwork::start(endpoints([address]), true).expect("a thread"),
        ClientSettings::default(),
    );
    let begun = Instant::now();
    let put = StoreCommand::Put(Put::new(Bytes::from_static(b"x"), Bytes::new()));
    let failure = wait(|done| client.command(&put, Duration::from_millis(300), done)).expect_err("nobody");
    assert_matches!(failure, ClientFailure::Unavailable(_));
    assert!(begun.elapsed() >= Duration::from_millis(300));
}

#[test]
fn an_oversized_command_is_refused_without_closing_the_connection() {
    let group = Group::start(1);
    let (client, _) = connect(&group);
    put(&client, "k", "v").expect("written");
    let accepted = || group.members.values().map(|member| member.status().network.accepted).sum::<u64>();
    let before = accepted();
    for bytes in [9 << 20, 5 << 20, 2 << 20] {
        let refused = put(&client, "k", &"v".repeat(bytes));
        assert_matches!(refused, Err(ClientFailure::Refused(_)), "{bytes} bytes: {refused:?}");
    }
    assert_eq!(accepted(), before);
}

#[test]
fn closing_a_client_releases_its_locks_and_refuses_further_calls() {
    let group = Group::start(3);
    let ((one, _), (other, _)) = (connect(&group), connect(&group));
    let held = acquire(&one, "lock", true).expect("it is free");
    wait(|done: Box<dyn FnOnce(()) + Send>| one.close(move || done(())));
    assert!(held.lost().is_lost());
    assert!(acquire(&other, "lock", false).is_some());
    assert_matches!(put(&one, "k", "v"), Err(ClientFailure::Stopped(_)));
}
