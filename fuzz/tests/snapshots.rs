//! The snapshot decoders of the store and of a replica's whole state machine. The session table's decoder is
//! tested in `decoders`.

use std::sync::Arc;
use std::time::Duration;

use bolero::TypeGenerator;
use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::Application;
use coterie_core::base::wire::Encode;
use coterie_core::raft::{
    self, CommandBatch, Entries, Membership, Position, Run, RunPayload, Snapshot, SnapshotId,
};
use coterie_core::replica::{
    self, LogCommand, Machine, ReplicaEvent, SessionStamp, SnapshotStore, StateMachine as _,
};
use coterie_core::store::{self, ComparedValue, KeyRange, Put, PutLease, Store, StoreOperation};
use fuzz::{Edit, bounded, corrupt};

/// A small command. There are few keys, so that several commands use the same ones.
#[derive(Clone, Copy, Debug, TypeGenerator)]
enum Action {
    Put { key: u8, value: u8, lease: u8 },
    Delete { key: u8 },
    Swap { key: u8, value: u8 },
    Grant { lease: u8 },
    Revoke { lease: u8 },
    Acquire { name: u8, lease: u8 },
    Release { name: u8, lease: u8 },
    Compact { revision: u8 },
    Several { key: u8, value: u8 },
}

impl Action {
    fn command(self) -> store::StoreCommand {
        let key = |key: u8| Bytes::from(format!("k{}", key % 4));
        let name = |name: u8| Bytes::from(format!("l{}", name % 2));
        let lease = |lease: u8| u64::from(lease % 4);
        let put = |at: u8, value: u8, with: u8| Put {
            key: key(at),
            value: Some(Bytes::copy_from_slice(&[value])),
            lease: if with.is_multiple_of(4) { PutLease::None } else { PutLease::With(lease(with)) },
            previous: value.is_multiple_of(2),
        };
        match self {
            Self::Put { key, value, lease } => store::StoreCommand::Put(put(key, value, lease)),
            Self::Delete { key: at } => {
                store::StoreCommand::Delete { keys: KeyRange::From(key(at)), previous: true }
            }
            Self::Swap { key: at, value } => store::StoreCommand::CompareAndSwap {
                key: key(at),
                expected: Some(ComparedValue::Version(u64::from(value % 3))),
                value: Some(Bytes::copy_from_slice(&[value])),
                lease: PutLease::Keep,
            },
            Self::Grant { lease: id } => {
                store::StoreCommand::Grant { lease: lease(id), ttl: Duration::from_secs(1), home: 1 }
            }
            Self::Revoke { lease: id } => store::StoreCommand::Revoke { lease: lease(id) },
            Self::Acquire { name: of, lease: by } => store::StoreCommand::Acquire {
                name: name(of),
                lease: lease(by),
                value: Bytes::new(),
                wait: true,
            },
            Self::Release { name: of, lease: by } => {
                store::StoreCommand::Release { name: name(of), lease: lease(by) }
            }
            Self::Compact { revision } => store::StoreCommand::Compact { revision: u64::from(revision) },
            Self::Several { key: at, value } => store::StoreCommand::Transaction {
                compares: Vec::new(),
                success: vec![
                    StoreOperation::Put(put(at, value, 0)),
                    StoreOperation::Delete { keys: KeyRange::One(key(at.wrapping_add(1))), previous: false },
                ],
                failure: Vec::new(),
            },
        }
    }
}

#[derive(Clone, Debug, TypeGenerator)]
struct Input {
    #[generator(bolero::produce::<Vec<Action>>().with().len(0usize..24))]
    before: Vec<Action>,
    #[generator(bolero::produce::<Vec<Edit>>().with().len(0usize..4))]
    edits: Vec<Edit>,
    /// Whether the checksum is corrected afterwards.
    has_valid_checksum: bool,
    #[generator(bolero::produce::<Vec<Action>>().with().len(0usize..12))]
    after: Vec<Action>,
}

#[test]
fn a_snapshot_of_a_store() {
    bolero::check!().with_type::<Input>().for_each(|input| {
        let mut store = Store::new(store::StoreLimits::default());
        let mut ticket = run(&mut store, 0, &input.before);
        let mut bytes = store.snapshot();
        corrupt(&mut bytes, &input.edits);
        let bytes = Bytes::from(bytes);
        let before = store.snapshot();
        // The store keeps its old state until the new one has proved valid, so there must be room for both.
        match bounded(bytes.len() + before.len(), || store.restore(bytes)) {
            Err(_) => assert_eq!(store.snapshot(), before, "a refused snapshot changes nothing"),
            Ok(()) => assert_snapshot_round_trip(&store),
        }
        ticket = run(&mut store, ticket, &input.after);
        assert_snapshot_round_trip(&store);
        run(&mut store, ticket, &input.before);
    });
}

fn run(store: &mut Store, ticket: u64, actions: &[Action]) -> u64 {
    let mut ticket = ticket;
    for action in actions {
        ticket += 1;
        let _ = store.execute(ticket, &action.command().to_bytes());
        let _ = store.take_woken();
        let _ = store.take_lease_changes();
    }
    ticket
}

fn assert_snapshot_round_trip(store: &Store) {
    let written = store.snapshot();
    let mut restored = Store::new(store::StoreLimits::default());
    restored.restore(written.clone().into()).expect("what a store writes, a store reads");
    assert_eq!(restored.snapshot(), written);
}

#[test]
fn a_snapshot_of_a_member() {
    bolero::check!().with_type::<Input>().for_each(|input| {
        let mut machine = open(SnapshotStore::new());
        apply(&mut machine, &input.before);
        machine.hear(ReplicaEvent::Raft(raft::RaftEvent::MakeSnapshot));
        let id = SnapshotId { last: machine.applied(), by: NodeId(1) };
        let mut bytes = machine.snapshots().read(id, 0, u64::MAX).expect("it was made").to_vec();
        corrupt(&mut bytes, &input.edits);
        if input.has_valid_checksum {
            sum(&mut bytes);
        }
        let snapshot =
            Snapshot { id, membership: (0, Arc::new(Membership::default())), length: bytes.len() as u64 };
        let length = bytes.len();
        let mut snapshots = SnapshotStore::new();
        snapshots.put(id, bytes.into());
        let mut machine = open(snapshots);
        bounded(length, || machine.hear(ReplicaEvent::Raft(raft::RaftEvent::Restore(Arc::new(snapshot)))));
        if machine.damage().is_none() {
            apply(&mut machine, &input.after);
            machine.hear(ReplicaEvent::Raft(raft::RaftEvent::MakeSnapshot));
        }
    });
}

fn open(snapshots: SnapshotStore) -> Machine<Store> {
    let limits = replica::SessionLimits { sessions_max: 4, results_max: 8, result_bytes_max: 4096 };
    Machine::open(NodeId(1), Store::new(store::StoreLimits::default()), limits, snapshots)
}

/// Opens a session, and applies all commands, some of them under the session.
fn apply(machine: &mut Machine<Store>, actions: &[Action]) {
    let first = machine.applied().index + 1;
    let mut commands = vec![encoded(LogCommand::Open)];
    for (position, action) in actions.iter().enumerate() {
        let command = action.command().to_bytes();
        let stamp = SessionStamp { session: first, sequence: position as u64 + 1, answered_below: 1 };
        commands.push(encoded(if position % 3 == 0 {
            LogCommand::Plain(&command)
        } else {
            LogCommand::Stamped(stamp, &command)
        }));
    }
    let run = Run { term: 1, first, payload: RunPayload::Commands(CommandBatch::new(commands)) };
    machine.hear(ReplicaEvent::Apply { entries: Entries::one(run), wanted: true });
    assert_eq!(machine.applied(), Position { term: 1, index: first + actions.len() as u64 });
}

fn encoded(command: LogCommand<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode(&mut bytes);
    bytes
}

/// Corrects the checksum, which covers the bytes between the version and the checksum.
fn sum(bytes: &mut [u8]) {
    if let Some(end) = bytes.len().checked_sub(8).filter(|end| *end >= 2) {
        let sum = xxhash_rust::xxh3::xxh3_64(&bytes[2..end]);
        bytes[end..].copy_from_slice(&sum.to_le_bytes());
    }
}

/// Commands and queries from clients arrive as bytes, too.
#[test]
fn a_store_that_receives_arbitrary_requests() {
    bolero::check!().with_type::<(Vec<Action>, u16, Vec<Edit>, Vec<Edit>)>().for_each(
        |(actions, which, first, second)| {
            let mut store = Store::new(store::StoreLimits::default());
            let mut ticket = run(&mut store, 0, actions);
            for edits in [first, second] {
                let mut bytes = fuzz::all()[usize::from(*which) % fuzz::all().len()].to_vec();
                corrupt(&mut bytes, edits);
                let bytes = Bytes::from(bytes);
                ticket += 1;
                let _ = store.execute(ticket, &bytes);
                let _ = store.ask(ticket, &bytes);
                let _ = store.take_woken();
                let _ = store.take_watched();
            }
            assert_snapshot_round_trip(&store);
        },
    );
}
