//! A client with a member in memory: commands take effect once, a lock has one holder at a time, and watches
//! miss nothing.

#![expect(clippy::disallowed_methods, reason = "clients are used from threads")]

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::store::{
    CommandOutcome, EventKind, KeyRange, LockKind, OperationOutcome, Put, RangeQuery, Revision, StoreAnswer,
    StoreCommand, StoreQuery, StoreRefusal,
};
use coterie_net::client::{
    AcquireOptions, Client, ClientFailure, ClientSettings, EventBatch, HeldLock, MemoryMember, Watcher,
};

use crate::helpers::bytes;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Waits for the value that `call` passes to its callback.
fn wait<T: Send + 'static>(call: impl FnOnce(Box<dyn FnOnce(T) + Send>)) -> T {
    let (sender, receiver) = crossbeam_channel::unbounded();
    call(Box::new(move |value| drop(sender.send(value))));
    receiver.recv_timeout(TIMEOUT).expect("an answer in time")
}

fn client(memory: &Arc<MemoryMember>) -> Client {
    Client::new(memory.connect(), ClientSettings::default())
}

fn memory() -> Arc<MemoryMember> {
    MemoryMember::start().expect("a thread")
}

fn run(client: &Client, command: &StoreCommand) -> Result<StoreAnswer, ClientFailure> {
    wait(|done| client.command(command, TIMEOUT, done))
}

fn put(client: &Client, key: &str, value: &str) -> Revision {
    run(client, &StoreCommand::Put(Put::new(bytes(key), bytes(value)))).expect("a put").revision
}

fn get(client: &Client, key: &str) -> Option<String> {
    let answer = wait(|done| client.query(&StoreQuery::Range(RangeQuery::one(bytes(key))), TIMEOUT, done));
    let Ok(StoreAnswer { reply: CommandOutcome::Done(OperationOutcome::Range { entries, .. }), .. }) = answer
    else {
        panic!("not a range: {answer:?}")
    };
    entries.first().map(|entry| String::from_utf8_lossy(&entry.value).into_owned())
}

fn lock_options(name: &str, wait: bool) -> AcquireOptions {
    AcquireOptions {
        lock_kind: LockKind::Lock,
        name: bytes(name),
        value: Bytes::new(),
        ttl: TIMEOUT,
        outlasts_outages: false,
        wait,
        timeout: TIMEOUT,
    }
}

fn acquire(client: &Client, name: &str, queues: bool) -> Option<HeldLock> {
    let held: Result<Option<HeldLock>, ClientFailure> =
        wait(|done| drop(client.acquire(lock_options(name, queues), done)));
    held.expect("an answer of the lock")
}

fn release(held: HeldLock) -> bool {
    wait(|done| held.release(TIMEOUT, done)).expect("a release")
}

/// Returns the length of the queue of the lock "lock", including the holder.
fn queue_length(client: &Client) -> u64 {
    let range =
        RangeQuery { count_only: true, ..RangeQuery::of(KeyRange::prefix(bytes("\0queue/lock/lock\0"))) };
    let answer = wait(|done| client.query(&StoreQuery::Range(range), TIMEOUT, done)).expect("a count");
    let CommandOutcome::Done(OperationOutcome::Range { count, .. }) = answer.reply else {
        panic!("{answer:?}")
    };
    count
}

fn next(watcher: &Arc<Watcher>) -> Result<Option<EventBatch>, ClientFailure> {
    wait(|done| watcher.next(done))
}

#[test]
fn one_client_reads_the_writes_of_another() {
    let memory = memory();
    let (one, other) = (client(&memory), client(&memory));
    assert_eq!(get(&other, "k"), None);
    let first = put(&one, "k", "v");
    assert_eq!(get(&other, "k").as_deref(), Some("v"));
    assert_eq!(put(&other, "k", "w"), first + 1);
    assert_eq!(get(&one, "k").as_deref(), Some("w"));
}

#[test]
fn thousands_of_commands_in_flight_are_each_applied_once() {
    let memory = memory();
    let client = client(&memory);
    let (sender, receiver) = crossbeam_channel::unbounded();
    for n in 0..10_000 {
        let sender = sender.clone();
        let command = StoreCommand::Put(Put::new(bytes("k"), bytes(&n.to_string())));
        client.command(&command, TIMEOUT, move |answer| drop(sender.send(answer)));
    }
    drop(sender);
    let revisions: BTreeSet<Revision> =
        receiver.iter().map(|answer| answer.expect("a put").revision).collect();
    assert_eq!(revisions.len(), 10_000);
    assert_eq!(revisions.last().map(|last| last - 10_000), revisions.first().map(|first| first - 1));
    assert_eq!(get(&client, "k").as_deref(), Some("9999"), "in the order in which they were asked");
}

#[test]
fn a_refused_command_names_its_cause_and_changes_nothing() {
    let memory = memory();
    let client = client(&memory);
    let refused = run(&client, &StoreCommand::Put(Put::new(Bytes::new(), bytes("v"))));
    assert_eq!(refused, Err(ClientFailure::Refused(StoreRefusal::EmptyKey)));
    assert_eq!(put(&client, "k", "v"), 2);
}

#[test]
fn in_memory_members_are_shared_by_name() {
    let one = client(&MemoryMember::named("shared by a test").expect("a thread"));
    let other = client(&MemoryMember::named("shared by a test").expect("a thread"));
    put(&one, "k", "v");
    assert_eq!(get(&other, "k").as_deref(), Some("v"));
    assert_eq!(get(&client(&MemoryMember::named("another").expect("a thread")), "k"), None);
    for client in [one, other] {
        let (done, closed) = crossbeam_channel::unbounded();
        client.close(move || {
            let _ = done.send(());
        });
        closed.recv_timeout(TIMEOUT).expect("closed");
    }
    let reopened = client(&MemoryMember::named("shared by a test").expect("a thread"));
    assert_eq!(get(&reopened, "k"), None, "what it kept is gone with its last client");
}

#[test]
fn a_lock_has_one_holder_at_a_time_and_its_tokens_increase() {
    let memory = memory();
    let clients = [client(&memory), client(&memory)];
    let (inside, entries) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let tokens = thread::scope(|scope| {
        let holders: Vec<_> = (0..6)
            .map(|n| {
                let client = clients[n % 2].clone();
                let (inside, entries) = (Arc::clone(&inside), Arc::clone(&entries));
                scope.spawn(move || {
                    let mut tokens = Vec::new();
                    for _ in 0..50 {
                        let held = acquire(&client, "lock", true).expect("it was waited for");
                        assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "somebody else is inside");
                        tokens.push((entries.fetch_add(1, Ordering::SeqCst), held.token()));
                        inside.fetch_sub(1, Ordering::SeqCst);
                        assert!(release(held));
                    }
                    tokens
                })
            })
            .collect();
        let mut tokens: Vec<_> =
            holders.into_iter().flat_map(|holder| holder.join().expect("no panic")).collect();
        tokens.sort_unstable();
        tokens
    });
    assert_eq!(tokens.len(), 300);
    assert!(tokens.is_sorted_by(|one, other| one.1 < other.1), "who enters later has the greater token");
}

#[test]
fn a_lock_is_granted_in_request_order() {
    let memory = memory();
    let client = client(&memory);
    let first = acquire(&client, "lock", true).expect("it is free");
    let (sender, receiver) = crossbeam_channel::unbounded();
    for n in 0..20 {
        let sender = sender.clone();
        client.acquire(lock_options("lock", true), move |held| drop(sender.send((n, held))));
        while queue_length(&client) < n + 2 {}
    }
    assert!(release(first));
    for expected in 0..20 {
        let (n, held) = receiver.recv_timeout(TIMEOUT).expect("the next one");
        assert_eq!(n, expected);
        assert!(release(held.expect("held").expect("held")));
    }
    assert_eq!(queue_length(&client), 0);
}

#[test]
fn a_nonblocking_acquire_fails_at_once_and_leaves_no_queue_entry() {
    let memory = memory();
    let client = client(&memory);
    let held = acquire(&client, "lock", false).expect("it is free");
    assert!(acquire(&client, "lock", false).is_none());
    assert_eq!(queue_length(&client), 1);
    assert!(release(held));
    assert!(acquire(&client, "lock", false).is_some());
}

#[test]
fn a_cancelled_acquire_leaves_the_queue() {
    let memory = memory();
    let client = client(&memory);
    let held = acquire(&client, "lock", true).expect("it is free");
    for _ in 0..20 {
        let waiting = client.acquire(lock_options("lock", true), |_| panic!("nobody wants to know"));
        assert!(waiting.cancel());
        assert!(!waiting.cancel());
    }
    let later = client.acquire(lock_options("lock", true), |_| panic!("nobody wants to know"));
    while queue_length(&client) != 2 {}
    assert!(later.cancel());
    while queue_length(&client) != 1 {}
    assert!(release(held));
    let again = acquire(&client, "lock", false);
    assert!(again.is_some(), "those who gave up have left nothing");
}

#[test]
fn dropping_a_held_lock_releases_it() {
    let memory = memory();
    let client = client(&memory);
    drop(acquire(&client, "lock", true));
    assert!(acquire(&client, "lock", true).is_some());
}

#[test]
fn a_lock_is_lost_when_its_lease_ends_and_can_be_acquired_again() {
    let memory = memory();
    let (one, other) = (client(&memory), client(&memory));
    let short_ttl = AcquireOptions { ttl: Duration::from_millis(300), ..lock_options("lock", true) };
    let held: Result<Option<HeldLock>, ClientFailure> = wait(|done| drop(one.acquire(short_ttl, done)));
    let held = held.expect("an answer").expect("it is free");
    let (sender, receiver) = crossbeam_channel::unbounded();
    held.lost().listen(move || {
        let _ = sender.send(());
    });
    assert!(receiver.recv_timeout(Duration::from_millis(700)).is_err(), "it is renewed");
    run(&other, &StoreCommand::Revoke { lease: held.lease() }).expect("an operator may");
    receiver.recv_timeout(TIMEOUT).expect("it is lost");
    assert!(held.lost().is_lost());
    let next = acquire(&other, "lock", true).expect("it is free");
    assert!(next.token() > held.token());
    assert!(!release(held));
    assert!(acquire(&one, "lock", false).is_none(), "the release of what was lost releases nothing");
}

#[test]
fn a_callback_for_a_lost_lock_may_register_another_callback() {
    let client = client(&memory());
    let held = acquire(&client, "lock", true).expect("it is free");
    let lost = Arc::clone(held.lost());
    wait(|done| {
        held.lost().listen(move || _ = lost.listen(|| done(())));
        thread::spawn(move || client.close(|| {}));
    });
}

#[test]
fn the_locks_of_a_dropped_client_are_freed_before_they_expire() {
    let memory = memory();
    let (one, other) = (client(&memory), client(&memory));
    let mut held = acquire(&one, "lock", true).expect("it is free");
    held.keep();
    drop((held, one));
    // The lease has a time to live of ten seconds, so it cannot have expired within five.
    let (sender, receiver) = crossbeam_channel::unbounded();
    other.acquire(lock_options("lock", true), move |held| drop(sender.send(held.map(|held| held.is_some()))));
    assert_eq!(receiver.recv_timeout(TIMEOUT / 2), Ok(Ok(true)));
}

#[test]
fn closing_releases_locks_and_fails_pending_acquires() {
    let memory = memory();
    let (one, other) = (client(&memory), client(&memory));
    let held = acquire(&one, "lock", true).expect("it is free");
    let (sender, receiver) = crossbeam_channel::unbounded();
    one.acquire(lock_options("lock", true), move |held| drop(sender.send(held.map(|held| held.is_some()))));
    wait(|done| one.close(move || done(())));
    assert!(held.lost().is_lost());
    assert!(acquire(&other, "lock", false).is_some());
    let ended = receiver.recv_timeout(TIMEOUT).expect("who waits hears of it");
    assert!(ended.is_err(), "{ended:?}");
    let late = run(&one, &StoreCommand::Put(Put::new(bytes("k"), bytes("v"))));
    assert_matches!(late, Err(ClientFailure::Stopped(_)));
    wait(|done| one.close(move || done(())));
}

#[test]
fn a_watch_misses_no_event_and_resumes_where_another_one_stopped() {
    let memory = memory();
    let client = client(&memory);
    put(&client, "a/before", "0");
    let watcher = client.watch(KeyRange::prefix(bytes("a/")), None, false);
    while watcher.next_revision().is_none() {}
    for n in 0..50 {
        put(&client, &format!("a/{n}"), "v");
        put(&client, &format!("b/{n}"), "v");
    }
    run(&client, &StoreCommand::Delete { keys: KeyRange::One(bytes("a/7")), previous: false })
        .expect("a deletion");
    let mut events = Vec::new();
    while events.len() < 20 {
        events.extend(next(&watcher).expect("events").expect("it is open").events);
    }
    let resumed = client.watch(KeyRange::prefix(bytes("a/")), watcher.next_revision(), false);
    while events.len() < 51 {
        events.extend(next(&resumed).expect("events").expect("it is open").events);
    }
    let keys: Vec<_> =
        events.iter().map(|event| String::from_utf8_lossy(&event.entry.key).into_owned()).collect();
    let expected: Vec<_> = (0..50).map(|n| format!("a/{n}")).chain(["a/7".to_owned()]).collect();
    assert_eq!(keys, expected);
    assert_eq!(events[50].kind, EventKind::Delete);
}

#[test]
fn a_watcher_buffers_events_and_redelivers_a_batch_that_is_put_back() {
    let memory = memory();
    let client = client(&memory);
    let watcher = client.watch(KeyRange::prefix(bytes("a/")), Some(1), false);
    watcher.next(|_| panic!("nobody waits any more"));
    assert!(watcher.cancel());
    put(&client, "a/1", "v");
    let batch = next(&watcher).expect("events").expect("it is open");
    watcher.put_back(batch.clone());
    assert_eq!(next(&watcher), Ok(Some(batch)));
    let waiting = Arc::clone(&watcher);
    let closing = thread::spawn(move || next(&waiting));
    watcher.close();
    assert_eq!(closing.join().expect("no panic"), Ok(None));
    assert_eq!(next(&watcher), Ok(None));
}

#[test]
fn a_watch_from_a_compacted_revision_is_refused() {
    let client = client(&memory());
    for n in 0..50 {
        put(&client, "a/1", &n.to_string());
    }
    run(&client, &StoreCommand::Compact { revision: 41 }).expect("it is there");
    let watcher = client.watch(KeyRange::prefix(bytes("a/")), Some(2), false);
    assert_eq!(next(&watcher), Err(ClientFailure::Refused(StoreRefusal::Compacted { revision: 41 })));
}
