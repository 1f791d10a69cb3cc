//! Keys that expire together are deleted in slices, and no request sees them meanwhile.

use bytes::Bytes;
use coterie_core::replica::StateMachine;
use coterie_core::store::{
    CommandOutcome, Deferrable, KeyRange, OperationOutcome, Put, PutLease, RangeQuery, ReadAt, SEMANTICS,
    Store, StoreCommand, StoreOperation, StoreQuery,
};

use super::{MEMBERS, Members};
use crate::helpers::{bytes, ms};

const SLICE: u64 = 1_024;
const KEYS: u64 = 2 * SLICE + 128;

fn key(number: u64) -> Bytes {
    bytes(&format!("sessions/{number}"))
}

/// Returns the commands that set all keys, with the same time to live.
fn puts() -> impl Iterator<Item = StoreCommand> {
    let put = |number| Put { lease: PutLease::For(ms(500)), ..Put::new(key(number), Bytes::new()) };
    (0..KEYS).step_by(128).map(move |first| StoreCommand::Transaction {
        compares: Vec::new(),
        success: (first..first + 128).map(put).map(StoreOperation::Put).collect(),
        failure: Vec::new(),
    })
}

/// Returns a store in which all keys have just expired.
fn overdue(commands: impl Iterator<Item = StoreCommand>) -> Store {
    let mut store = Store::default();
    store.upgrade(SEMANTICS);
    store.set_clock(1_000);
    for (index, command) in (1..).zip(commands) {
        store.operate(index, command);
    }
    store.set_clock(1_500);
    store
}

fn count(store: &Store, keys: KeyRange, past: ReadAt) -> u64 {
    match store.query(&StoreQuery::Range(RangeQuery { past, count_only: true, ..RangeQuery::of(keys) })).reply
    {
        CommandOutcome::Done(OperationOutcome::Range { count, .. }) => count,
        other => panic!("{other:?}"),
    }
}

fn reply(store: &mut Store, command: StoreCommand) -> CommandOutcome {
    let Deferrable::Now(answer) = store.operate(1_000 + store.revision(), command) else {
        panic!("it waits")
    };
    answer.reply
}

#[test]
fn no_request_sees_an_overdue_key() {
    let mut store = overdue(puts());
    let expired_in = store.revision();
    assert_eq!(store.status().keys, KEYS - SLICE);
    let left: Vec<Bytes> = (0..KEYS).map(key).filter(|key| store.get(key).is_some()).take(4).collect();
    assert_eq!(count(&store, KeyRange::all(), ReadAt::Now), 0);
    assert_eq!(count(&store, KeyRange::One(left[0].clone()), ReadAt::Now), 0);

    let absent = CommandOutcome::TimeToLive { exists: false, left: None };
    assert_eq!(reply(&mut store, StoreCommand::TimeToLive(left[0].clone())), absent);
    let deleted = reply(&mut store, StoreCommand::Delete { keys: KeyRange::all(), previous: false });
    assert_eq!(deleted, CommandOutcome::Done(OperationOutcome::Deleted { count: 0, previous: Vec::new() }));
    let (key, value) = (left[1].clone(), Some(Bytes::new()));
    let swap = StoreCommand::CompareAndSwap { key, expected: None, value, lease: PutLease::None };
    assert_eq!(reply(&mut store, swap), CommandOutcome::Swapped { swapped: true, previous: None });
    reply(
        &mut store,
        StoreCommand::PutMany(left[2..].iter().map(|key| (key.clone(), Bytes::new())).collect()),
    );
    let created = |key: &Bytes| store.get(key).map(|entry| (entry.version, entry.create_revision));
    assert_eq!([created(&left[2]), created(&left[3])], [1, 0].map(|back| Some((1, store.revision() - back))));

    // Past revisions read the same after the sweep, after a compaction, and in a snapshot.
    store.sweep();
    store.sweep();
    assert!(!store.has_overdue_keys());
    store.compact(expired_in - 1);
    let mut restored = Store::default();
    restored.restore(store.snapshot().into()).expect("a snapshot");
    let reads = [ReadAt::At(expired_in - 1), ReadAt::At(expired_in), ReadAt::Now];
    assert_eq!(reads.map(|past| count(&restored, KeyRange::all(), past)), [KEYS, 0, 3]);
}

#[test]
fn a_member_that_has_loaded_a_snapshot_deletes_the_same_slices() {
    let mut store = overdue(puts());
    let mut restored = Store::default();
    restored.restore(store.snapshot().into()).expect("a snapshot");
    store.sweep();
    restored.sweep();
    assert_eq!((restored.status().keys, restored.digest()), (KEYS - 2 * SLICE, store.digest()));
}

#[test]
fn the_leader_sweeps_all_overdue_keys_away() {
    let mut members = Members::start(1, 0);
    members.lead_by(MEMBERS[0]);
    for command in puts() {
        members.command(MEMBERS[0], &command);
    }
    let keys = |members: &Members| MEMBERS.map(|node| members.store(node).expect("running").status().keys);
    members.run(ms(400));
    assert_eq!(keys(&members), [KEYS; 3]);
    members.run(ms(400));
    assert_eq!(keys(&members), [0; 3]);
}
