//! Measures the cost of one command, read or watch on an in-memory store, without replication.
//!
//! ```text
//! cargo run --release --example store -- [--keys 100000] [--count 1000000] [--bytes 256]
//! ```
#![expect(clippy::disallowed_methods, reason = "a command: it measures")]

use std::time::{Duration, Instant};

use bytes::Bytes;
use coterie_core::base::random::Random;
use coterie_core::base::wire::Encode;
use coterie_core::store::{
    Deferrable, KeyRange, Put, PutLease, RangeQuery, Store, StoreCommand, StoreLimits, StoreOperation,
    StoreQuery, WatchQuery,
};

struct Options {
    keys: u64,
    count: u64,
    bytes: usize,
}

fn options() -> Options {
    let mut options = Options { keys: 100_000, count: 1_000_000, bytes: 256 };
    let mut arguments = std::env::args().skip(1);
    while let Some(name) = arguments.next() {
        let value = arguments.next().and_then(|value| value.parse().ok());
        let value: u64 = value.unwrap_or_else(|| panic!("{name} needs a number"));
        match name.as_str() {
            "--keys" => options.keys = value,
            "--count" => options.count = value,
            "--bytes" => options.bytes = value as usize,
            other => panic!("{other}? See the head of examples/store.rs"),
        }
    }
    options
}

fn main() {
    let options = options();
    let mut random = Random::new(1);
    let key = |number: u64| Bytes::from(format!("/registry/pods/default/{number:08}"));
    let value = Bytes::from(vec![b'x'; options.bytes]);
    let puts: Vec<Bytes> = (0..options.count)
        .map(|_| StoreCommand::Put(Put::new(key(random.below(options.keys)), value.clone())).to_bytes())
        .collect();
    println!("{} keys, {} commands, values of {} bytes", options.keys, options.count, options.bytes);

    let mut store = Store::new(StoreLimits { quota: u64::MAX, ..StoreLimits::default() });
    measure("put, from bytes to bytes, history bounded", options.count, || {
        for (index, put) in (1..).zip(&puts) {
            store.execute(index, put);
        }
    });

    let mut whole = Store::new(StoreLimits { quota: u64::MAX, revisions_max: 0, ..StoreLimits::default() });
    measure("put, all history kept", options.count, || {
        for (index, put) in (1..).zip(&puts) {
            whole.execute(index, put);
        }
    });
    let half = whole.revision() / 2;
    measure("compact half of it, per revision", half, || {
        whole.operate(options.count + 1, StoreCommand::Compact { revision: half });
    });

    let gets: Vec<Bytes> = (0..options.count)
        .map(|_| StoreQuery::Range(RangeQuery::one(key(random.below(options.keys)))).to_bytes())
        .collect();
    measure("get, from bytes to bytes", options.count, || {
        for get in &gets {
            store.ask(1, get);
        }
    });
    let pages = options.count / 100;
    measure("range of 100 keys", pages, || {
        for _ in 0..pages {
            let from = KeyRange::From(key(random.below(options.keys)));
            store.query(&StoreQuery::Range(RangeQuery { limit: 100, ..RangeQuery::of(from) }));
        }
    });
    measure("transaction of 10 puts", options.count / 10, || {
        for index in 0..options.count / 10 {
            // The ten keys are seven apart, so that no two steps have the same key.
            let first = random.below(options.keys);
            let step =
                |n: u64| StoreOperation::Put(Put::new(key((first + n * 7) % options.keys), value.clone()));
            let success = (0..10).map(step).collect();
            store.operate(
                index,
                StoreCommand::Transaction { compares: Vec::new(), success, failure: Vec::new() },
            );
        }
    });
    watches(&mut store, &puts, options.keys, key);
    leases_and_locks(options.count / 10);

    let mut bytes = 0;
    measure("snapshot, per key", options.keys, || bytes = store.snapshot().len());
    let snapshot = Bytes::from(store.snapshot());
    measure("restore, per key", options.keys, || {
        Store::default().restore(snapshot).expect("its own snapshot");
    });
    println!("{:>12.1} MB of snapshot", bytes as f64 / 1e6);
}

/// Measures puts under 10,000 watches of one key each, and 100 of prefixes that never change.
fn watches(store: &mut Store, puts: &[Bytes], keys: u64, key: impl Fn(u64) -> Bytes) {
    let watch = |keys| WatchQuery { keys, from: 0, previous: false, wait: true, places: false };
    for token in 0..10_000.min(keys) {
        store.watch(token, watch(KeyRange::One(key(token))));
    }
    for token in 10_000..10_100 {
        store.watch(token, watch(KeyRange::prefix(format!("/quiet/{token}").into())));
    }
    let mut notified = 0;
    measure("put under 10,000 watches of one key each", puts.len() as u64, || {
        for (index, put) in (1..).zip(puts) {
            store.execute(index, put);
            for (token, _) in store.take_watched() {
                notified += 1;
                store.watch(token, watch(KeyRange::One(key(token))));
            }
        }
    });
    println!("{notified:>12} of them told");
}

/// Measures short-lived leases with one key each, and a lock that is passed among eight holders.
fn leases_and_locks(count: u64) {
    let mut store = Store::default();
    let ttl = Duration::from_secs(10);
    let mut index = 0;
    let mut submit = |store: &mut Store, command| {
        index += 1;
        matches!(store.operate(index, command), Deferrable::Later)
    };
    measure("grant, put under the lease, revoke", count, || {
        for lease in 1..=count {
            let put = Put { lease: PutLease::With(lease), ..Put::new("key".into(), "value".into()) };
            submit(&mut store, StoreCommand::Grant { lease, ttl, home: 0 });
            submit(&mut store, StoreCommand::Put(put));
            submit(&mut store, StoreCommand::Revoke { lease });
        }
    });
    for lease in 1..=8 {
        submit(&mut store, StoreCommand::Grant { lease, ttl, home: 0 });
    }
    let acquire =
        |lease| StoreCommand::Acquire { name: "lock".into(), lease, value: Bytes::new(), wait: true };
    let mut waits = (1..=8).filter(|lease| submit(&mut store, acquire(*lease))).count() as u64;
    measure("hand-over of a lock among 8: release and queue again", count, || {
        for turn in 0..count {
            let lease = 1 + turn % 8;
            submit(&mut store, StoreCommand::Release { name: "lock".into(), lease });
            waits += u64::from(submit(&mut store, acquire(lease)));
        }
    });
    assert_eq!(waits, count + 7);
}

fn measure(what: &str, count: u64, work: impl FnOnce()) {
    let begun = Instant::now();
    work();
    let each = begun.elapsed().as_nanos() as f64 / count.max(1) as f64;
    println!("{each:>9.0} ns  {what}");
}
