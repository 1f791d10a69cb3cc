//! Compares the store with a simple model, tests for bugs that other implementations had, and checks its
//! encoding.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::wire::{Decode, Encode, VERSION};
use coterie_core::replica::{SnapshotPieces as _, StateMachine as _};
use coterie_core::store::{
    CommandOutcome, Compare, ComparedValue, Comparison, Deferrable, EntryField, EventKind, HistoryExcess,
    ItemRequest, KeyEntry, KeyRange, LeaseTerms, LockKind, OperationOutcome, Put, PutLease, RangeQuery,
    ReadAt, SEMANTICS, Sort, SortDirection, Store, StoreAnswer, StoreCommand, StoreLimits, StoreOperation,
    StoreQuery, StoreRefusal, WatchQuery, contender_key, lock_key,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use crate::helpers::bytes;
use crate::store_simulation::Plain;
use crate::wire::{bytes_of, hexadecimal};

// ── Random commands and queries ────────────────────────────────────────────────────────────────────────────

/// Generates keys from a small set, so that commands collide. Some are keys of entries in lock queues.
fn key() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        8 => (0u8..6).prop_map(|n| bytes(&format!("k{n}"))),
        2 => (0u8..3).prop_map(|n| bytes(&format!("k1{}", char::from(b'a' + n)))),
        3 => (0u64..3, 1u64..5).prop_map(|(name, lease)| lock_key(format!("l{name}").as_bytes(), lease)),
        1 => Just(bytes("l0/sub/x")),
        1 => (lock_kind(), lease()).prop_map(|(lock_kind, lease)| contender_key(lock_kind, b"l0", lease)),
        1 => Just(Bytes::new()),
        1 => vec(254u8.., 0..3).prop_map(Bytes::from),
    ]
}

fn keys() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        4 => key().prop_map(KeyRange::One),
        2 => key().prop_map(KeyRange::prefix),
        2 => (key(), key()).prop_map(|(start, end)| KeyRange::Between(start, end)),
        1 => key().prop_map(KeyRange::From),
        1 => Just(KeyRange::all()),
    ]
}

fn value() -> impl Strategy<Value = Bytes> {
    prop_oneof![vec(b'a'..b'd', 0..4), vec(b'x'..b'y', 0..60)].prop_map(Bytes::from)
}

fn lease() -> impl Strategy<Value = u64> {
    1u64..5
}

fn put_lease() -> impl Strategy<Value = PutLease> {
    prop_oneof![
        3 => Just(PutLease::None),
        3 => (0u64..5).prop_map(PutLease::With),
        1 => Just(PutLease::Keep),
        2 => (0u64..9).prop_map(Duration::from_secs).prop_map(PutLease::For),
    ]
}

fn put() -> impl Strategy<Value = Put> {
    (key(), option::weighted(0.9, value()), put_lease(), any::<bool>())
        .prop_map(|(key, value, lease, previous)| Put { key, value, lease, previous })
}

fn past() -> impl Strategy<Value = ReadAt> {
    prop_oneof![3 => Just(ReadAt::Now), 1 => (0u64..80).prop_map(ReadAt::At)]
}

fn range() -> impl Strategy<Value = RangeQuery> {
    let by = prop_oneof![
        Just(EntryField::Key),
        Just(EntryField::Version),
        Just(EntryField::Created),
        Just(EntryField::Modified),
        Just(EntryField::Value)
    ];
    let order = prop_oneof![Just(SortDirection::Ascending), Just(SortDirection::Descending)];
    let bounds = || option::weighted(0.2, (0u64..40, 0u64..60));
    (keys(), past(), 0u64..4, (by, order), any::<bool>(), option::weighted(0.1, Just(())), bounds(), bounds())
        .prop_map(|(keys, past, limit, (by, order), keys_only, counts, modified, created)| RangeQuery {
            keys,
            past,
            limit,
            sort: Sort { by, order },
            keys_only,
            count_only: counts.is_some(),
            modified,
            created,
        })
}

fn operation() -> impl Strategy<Value = StoreOperation> {
    prop_oneof![
        4 => put().prop_map(StoreOperation::Put),
        2 => (keys(), any::<bool>()).prop_map(|(keys, previous)| StoreOperation::Delete { keys, previous }),
        2 => range().prop_map(StoreOperation::Range),
    ]
}

fn expected() -> impl Strategy<Value = ComparedValue> {
    prop_oneof![
        value().prop_map(ComparedValue::Value),
        (0u64..3).prop_map(ComparedValue::Version),
        (0u64..40).prop_map(ComparedValue::Created),
        (0u64..40).prop_map(ComparedValue::Modified),
        (0u64..5).prop_map(ComparedValue::Lease),
    ]
}

fn compare() -> impl Strategy<Value = Compare> {
    let is = prop_oneof![
        Just(Comparison::Equal),
        Just(Comparison::NotEqual),
        Just(Comparison::Greater),
        Just(Comparison::Less)
    ];
    (keys(), is, expected()).prop_map(|(keys, is, expected)| Compare { keys, is, expected })
}

fn name() -> impl Strategy<Value = Bytes> {
    (0u64..3).prop_map(|name| bytes(&format!("l{name}")))
}

fn lock_kind() -> impl Strategy<Value = LockKind> {
    use LockKind::{Any, Election, Lock, Permit, Reader, Writer};
    prop::sample::select(vec![Any, Lock, Election, Reader, Writer, Permit])
}

pub(crate) fn command() -> impl Strategy<Value = StoreCommand> {
    let ttl = prop_oneof![9 => (1u64..9).prop_map(Duration::from_secs), 1 => Just(Duration::ZERO)];
    prop_oneof![
        8 => put().prop_map(StoreCommand::Put),
        3 => (keys(), any::<bool>()).prop_map(|(keys, previous)| StoreCommand::Delete { keys, previous }),
        4 => (vec(compare(), 0..3), vec(operation(), 0..5), vec(operation(), 0..5))
            .prop_map(|(compares, success, failure)| StoreCommand::Transaction { compares, success, failure }),
        3 => (key(), option::of(expected()), option::weighted(0.8, value()), put_lease())
            .prop_map(|(key, expected, value, lease)| StoreCommand::CompareAndSwap { key, expected, value, lease }),
        3 => (0u64..5, ttl, prop_oneof![0u64..3, Just(LeaseTerms::NO_HOLDER)]).prop_map(|(lease, ttl, home)| StoreCommand::Grant { lease, ttl, home }),
        2 => lease().prop_map(|lease| StoreCommand::Revoke { lease }),
        1 => (lease(), 0u64..3).prop_map(|(lease, home)| StoreCommand::Attach { lease, home }),
        1 => (0u64..60).prop_map(|revision| StoreCommand::Compact { revision }),
        6 => (name(), lease(), value(), any::<bool>())
            .prop_map(|(name, lease, value, wait)| StoreCommand::Acquire { name, lease, value, wait }),
        9 => (lock_kind(), name(), lease(), value(), any::<bool>()).prop_map(|(lock_kind, name, lease, value, wait)| {
            // The value of a semaphore entry must be its number of permits, which few random values are.
            let permits = if value.len() > 3 { "1" } else { "2" };
            let value = if lock_kind == LockKind::Permit { permits.into() } else { value };
            StoreCommand::AcquireFor { lock_kind, name, lease, value, wait }
        }),
        3 => (name(), lease()).prop_map(|(name, lease)| StoreCommand::Release { name, lease }),
        1 => Just(StoreCommand::Disarm),
        1 => key().prop_map(StoreCommand::TimeToLive),
    ]
}

fn watch() -> impl Strategy<Value = WatchQuery> {
    // Some watches observe an election as the first release does.
    let keys = prop_oneof![
        4 => keys(),
        1 => name().prop_map(|name| KeyRange::prefix([&name[..], b"/"].concat().into())),
    ];
    (keys, 0u64..60, any::<bool>(), any::<bool>(), any::<bool>())
        .prop_map(|(keys, from, previous, wait, places)| WatchQuery { keys, from, previous, wait, places })
}

pub(crate) fn query() -> impl Strategy<Value = StoreQuery> {
    prop_oneof![
        4 => range().prop_map(StoreQuery::Range),
        2 => name().prop_map(StoreQuery::Holder),
        1 => lease().prop_map(StoreQuery::Lease),
        1 => Just(StoreQuery::Leases),
        1 => Just(StoreQuery::Status),
        2 => watch().prop_map(StoreQuery::Watch),
    ]
}

/// An operation on a store.
#[derive(Clone, Debug)]
enum Step {
    Command(StoreCommand),
    /// A lease expires. If the flag is set, the expiry refers to an earlier attachment of the lease.
    Expire(u64, bool),
    Query(StoreQuery),
    Watch(WatchQuery),
    /// The store is written to a snapshot, and restored.
    Restart,
    /// The store switches to later semantics.
    Upgrade(u16),
    /// The leader's clock moves by so many milliseconds.
    Clock(i64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => command().prop_map(Step::Command).boxed(),
        2 => (lease(), any::<bool>()).prop_map(|(lease, late)| Step::Expire(lease, late)),
        6 => query().prop_map(Step::Query),
        3 => watch().prop_map(Step::Watch),
        1 => Just(Step::Restart),
        1 => (2..=SEMANTICS).prop_map(Step::Upgrade),
        1 => Just(Step::Upgrade(SEMANTICS)),
        4 => (-3_000i64..5_000).prop_map(Step::Clock),
    ]
}

fn limits() -> impl Strategy<Value = StoreLimits> {
    (option::weighted(0.3, 200u64..4_000), option::weighted(0.5, 1u64..20), option::weighted(0.3, 20u64..200))
        .prop_map(|(quota, revisions, answer)| StoreLimits {
            quota: quota.unwrap_or(StoreLimits::default().quota),
            revisions_max: revisions.unwrap_or(0),
            answer_bytes_max: answer.unwrap_or(StoreLimits::default().answer_bytes_max),
            operations_max: 4,
            ..StoreLimits::default()
        })
}

// ── Comparison with the model ──────────────────────────────────────────────────────────────────────────────

/// A store and its model. Both get the same steps.
struct StoreAndModel {
    store: Store,
    plain: Plain,
    index: u64,
    /// The waiting watches, each with its token.
    watches: Vec<(u64, WatchQuery)>,
    token: u64,
    clock: u64,
}

impl StoreAndModel {
    fn new(limits: StoreLimits) -> Self {
        Self {
            store: Store::new(limits),
            plain: Plain::new(limits),
            index: 0,
            watches: Vec::new(),
            token: 0,
            clock: 1 << 40,
        }
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Command(command) => self.command(&command),
            Step::Expire(lease, late) => {
                self.index += 1;
                let attachment = self.plain.lease(lease).map_or(0, |terms| terms.attachment);
                let attachment = attachment - u64::from(late && attachment > 0);
                self.store.expire(lease, attachment);
                self.plain.expire(lease, attachment);
            }
            Step::Query(query) => self.query(&query),
            Step::Watch(watch) => self.watch(watch),
            Step::Upgrade(semantics) => {
                self.index += 1;
                assert!(self.store.upgrade(semantics));
                self.plain.upgrade(semantics);
            }
            Step::Clock(step) => {
                self.clock = self.clock.saturating_add_signed(step);
                self.check_overdue_keys();
            }
            Step::Restart => {
                let snapshot = self.store.snapshot();
                let digest = self.store.digest();
                self.store.restore(snapshot.into()).expect("what was written out");
                assert_eq!(self.store.digest(), digest);
            }
        }
        self.compare();
    }

    /// Sets the clocks, and checks that the store has foreseen which reads that changes.
    fn check_overdue_keys(&mut self) {
        let ranges = |key: &Bytes| [KeyRange::One(key.clone()), KeyRange::prefix(key.clone())];
        let keys = self.plain.state().keys().flat_map(ranges).chain([KeyRange::all()]);
        let queries = keys.map(|keys| StoreQuery::Range(RangeQuery::of(keys)));
        let is_quiet = |query: &StoreQuery| !self.store.reads_overdue_key(query, self.clock);
        let before: Vec<_> =
            queries.filter(is_quiet).map(|query| (self.store.query(&query).reply, query)).collect();
        self.store.set_clock(self.clock);
        self.plain.set_clock(self.clock);
        for (reply, query) in before {
            assert_eq!(self.store.query(&query).reply, reply, "{query:?}");
        }
    }

    fn command(&mut self, command: &StoreCommand) {
        if self.plain.semantics() == 1 && format!("{command:?}").contains("queue/") {
            return; // clients do not use queue keys before semantics 2
        }
        self.index += 1;
        let answer = match self.store.execute(self.index, &command.to_bytes()) {
            Deferrable::Now(answer) => Some(StoreAnswer::from_bytes(answer, VERSION).expect("an answer")),
            Deferrable::Later => None,
        };
        assert_eq!(answer, self.plain.operate(self.index, command), "{command:?}");
    }

    fn query(&mut self, query: &StoreQuery) {
        match query {
            StoreQuery::Watch(watch) => self.watch(WatchQuery { wait: false, ..watch.clone() }),
            StoreQuery::Status => {
                let status = self.store.status();
                assert_eq!(status.keys, self.plain.state().len() as u64);
                assert_eq!(status.bytes, self.plain.bytes());
            }
            query => assert_eq!(self.store.query(query), self.plain.query(query), "{query:?}"),
        }
    }

    fn watch(&mut self, mut watch: WatchQuery) {
        self.token += 1;
        if watch.from == 0 {
            watch.from = self.plain.revision() + 1;
        }
        match self.store.watch(self.token, watch.clone()) {
            Deferrable::Now(answer) => self.check_watch_answer(&watch, &answer),
            Deferrable::Later => {
                assert!(watch.wait);
                self.watches.push((self.token, watch));
            }
        }
    }

    /// Checks the answer to a watch: it must have all events from the watch's start up to the revision
    /// `next`.
    fn check_watch_answer(&self, watch: &WatchQuery, answer: &StoreAnswer) {
        let CommandOutcome::Events { events, next } = &answer.reply else {
            assert_eq!(answer, &self.plain.query(&StoreQuery::Watch(watch.clone())), "{watch:?}");
            return;
        };
        let known = |entry: &KeyEntry| watch.previous && self.plain.knows(entry);
        let expected = self.plain.events_of(watch, watch.from, *next, known);
        assert_eq!(events, &expected, "{watch:?}");
        assert!(*next > watch.from || events.is_empty());
        assert!(*next <= self.plain.revision().max(watch.from) + 1);
        // The answer ends at `next` because there are no more events, or because it is full.
        let all = *next > self.plain.revision();
        assert!(all || !events.is_empty(), "{watch:?} was told nothing, and has not come to the end");
    }

    /// Checks that the store and the model are in the same state, and that a waiting watch is answered only
    /// if it has events or is behind.
    fn compare(&mut self) {
        assert_eq!(self.store.contents(), self.plain.contents());
        assert_eq!(self.store.bytes(), self.plain.bytes());
        let mut woken = self.store.take_woken();
        woken.sort_by_key(|(ticket, _)| *ticket);
        assert_eq!(woken, self.plain.take_woken());
        let mut answers = self.store.take_watched();
        // Only a store that paces its watches reports woken watches. It may also advance any idle watch.
        for token in self.store.take_woken_watches() {
            answers.extend(self.store.answer_watch(token).map(|answer| (token, answer)));
            let lagging = self.store.lagging_watches().first().copied();
            answers.extend(lagging.and_then(|token| Some((token, self.store.advance_watch(token)?))));
        }
        for (token, answer) in answers {
            let at = self.watches.iter().position(|(waits, _)| *waits == token).expect("it waits");
            let (_, watch) = self.watches.remove(at);
            let is_quiet =
                matches!(&answer.reply, CommandOutcome::Events { events, .. } if events.is_empty());
            assert!(
                !is_quiet || watch.from <= self.plain.revision(),
                "it is told nothing, and was not behind"
            );
            self.check_watch_answer(&watch, &answer);
        }
        for (_, watch) in &self.watches {
            assert_eq!(
                self.plain.events_of(watch, watch.from, u64::MAX, |_| true),
                [],
                "{watch:?} was not told"
            );
        }
        let leases: Vec<(u64, LeaseTerms)> = self.store.leases().collect();
        assert_eq!(leases, self.plain.leases().collect::<Vec<_>>());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 1_500, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn the_store_matches_the_model(limits in limits(), steps in vec(step(), 1..90), is_paced in any::<bool>()) {
        let mut pair = StoreAndModel::new(limits);
        if is_paced {
            pair.store.pace_watches();
        }
        for step in steps {
            pair.take(step);
        }
    }

    /// A pinned state can be written out in pieces, and is not affected by later commands.
    #[test]
    #[ignore = "slow"]
    fn a_pinned_state_is_unaffected_by_later_commands(
        limits in limits(),
        before in vec(command(), 1..60),
        meanwhile in vec((command(), 1usize..300), 1..60),
    ) {
        let mut store = Store::new(limits);
        for (index, command) in (1..).zip(before) {
            store.operate(index, command);
        }
        let (contents, digest) = (store.contents(), store.digest());
        let mut pinned = store.pin(VERSION);
        let mut written = Vec::new();
        for (index, (command, size)) in (100..).zip(meanwhile) {
            store.write(&mut pinned, size, &mut written);
            store.operate(index, command);
        }
        while store.write(&mut pinned, 50, &mut written) {}
        prop_assert!(Store::is_whole(&pinned));
        store.unpin(pinned);
        let mut restored = Store::default();
        restored.restore(written.into()).expect("what was written out");
        prop_assert_eq!(restored.contents(), contents);
        prop_assert_eq!(restored.digest(), digest);
        prop_assert_eq!(restored.limits(), limits);
    }

    #[test]
    #[ignore = "slow"]
    fn commands_queries_and_answers_round_trip(command in command(), query in query()) {
        assert_round_trip(&command);
        assert_round_trip(&query);
        let mut store = Store::default();
        if let Deferrable::Now(answer) = store.operate(1, command) {
            assert_round_trip(&answer);
        }
        assert_round_trip(&store.query(&query));
    }

    #[test]
    fn random_bytes_cause_no_panic_and_malformed_commands_change_nothing(noise in vec(any::<u8>(), 0..80), tag in 0u8..14) {
        let noise: Vec<u8> = std::iter::once(tag).chain(noise).collect();
        let mut store = Store::default();
        let before = store.contents();
        if let Err(refused) = StoreCommand::from_bytes(noise.clone().into(), VERSION) {
            let answer = StoreAnswer { revision: 1, reply: CommandOutcome::Refused(StoreRefusal::Malformed) };
            prop_assert_eq!(store.execute(1, &noise.clone().into()), Deferrable::Now(answer.to_bytes()), "{}", refused);
            prop_assert_eq!(store.contents(), before);
        } else {
            store.execute(1, &noise.clone().into());
        }
        store.ask(1, &noise.clone().into());
        let _ = StoreAnswer::from_bytes(noise.clone().into(), VERSION);
        let _ = store.restore(noise.into());
    }

    #[test]
    #[ignore = "slow"]
    fn a_damaged_snapshot_is_refused_and_changes_nothing(
        commands in vec(command(), 1..40), at in any::<usize>(), damage in 1u8.., cut in any::<usize>()
    ) {
        let mut store = Store::default();
        for (index, command) in (1..).zip(commands) {
            store.operate(index, command);
        }
        let snapshot = store.snapshot();
        let mut restored = Store::default();
        restored.operate(1, StoreCommand::Put(Put::new(bytes("k"), bytes("v"))));
        let before = restored.contents();
        prop_assert!(restored.restore(snapshot[..cut % snapshot.len()].to_vec().into()).is_err());
        let mut damaged = snapshot;
        let at = at % damaged.len();
        damaged[at] ^= damage;
        // The store may accept an altered lease or limit. `Machine`'s checksum over the whole snapshot
        // detects that.
        if restored.restore(damaged.into()).is_err() {
            prop_assert_eq!(restored.contents(), before);
        }
    }
}

fn assert_round_trip<T: Encode + Decode + PartialEq + Debug>(value: &T) {
    let bytes = value.to_bytes();
    assert_eq!(T::from_bytes(bytes.clone(), VERSION).as_ref(), Ok(value));
    for cut in 0..bytes.len().min(40) {
        assert!(T::from_bytes(bytes.slice(..cut), VERSION).is_err());
    }
}

// ── Deadlines of migrated locks ────────────────────────────────────────────────────────────────────────────

const SECOND: Duration = Duration::from_secs(1);

/// Returns an upgraded store in which lease 1 took the lock `door` under version 1. The lease ends after `ttl`.
fn with_migrated_lock(ttl: Duration) -> StoreAndModel {
    let mut pair = StoreAndModel::new(StoreLimits::default());
    let grant = StoreCommand::Grant { lease: 1, ttl, home: LeaseTerms::NO_HOLDER };
    let acquire = StoreCommand::Acquire { name: bytes("door"), lease: 1, value: Bytes::new(), wait: false };
    for step in [Step::Command(grant), Step::Command(acquire), Step::Upgrade(SEMANTICS), Step::Clock(0)] {
        pair.take(step);
    }
    pair
}

fn put_with(key: Bytes, lease: PutLease) -> StoreCommand {
    StoreCommand::Put(Put { lease, ..Put::new(key, bytes("v")) })
}

#[test]
fn the_old_key_of_a_migrated_lock_is_overdue_with_the_lock() {
    let mut pair = with_migrated_lock(SECOND);
    pair.take(Step::Command(put_with(lock_key(b"door", 1), PutLease::None)));
    pair.take(Step::Clock(1_000));
    assert_eq!(pair.store.status().keys, 0);
}

#[test]
fn the_old_key_of_a_migrated_lock_leaves_no_deadline_behind() {
    let mut pair = with_migrated_lock(60 * SECOND);
    pair.take(Step::Command(put_with(lock_key(b"door", 1), PutLease::For(SECOND))));
    pair.take(Step::Command(StoreCommand::Release { name: bytes("door"), lease: 1 }));
    pair.take(Step::Command(put_with(lock_key(b"door", 1), PutLease::None)));
    pair.take(Step::Clock(1_000));
    assert_eq!(pair.store.status().keys, 1);
}

// ── Bugs of other implementations ──────────────────────────────────────────────────────────────────────────

/// A store that applies commands at consecutive log indexes.
#[derive(Default)]
struct Log {
    store: Store,
    index: u64,
}

impl Log {
    fn with(limits: StoreLimits) -> Self {
        Self { store: Store::new(limits), index: 0 }
    }

    /// Executes a command that does not wait, and returns its reply.
    #[track_caller]
    fn run(&mut self, command: StoreCommand) -> CommandOutcome {
        match self.submit(command) {
            Deferrable::Now(answer) => answer.reply,
            Deferrable::Later => panic!("it waits"),
        }
    }

    fn submit(&mut self, command: StoreCommand) -> Deferrable<StoreAnswer> {
        self.index += 1;
        self.store.operate(self.index, command)
    }

    fn put(&mut self, key: &str, value: &str) -> u64 {
        let reply = self.run(StoreCommand::Put(Put::new(bytes(key), bytes(value))));
        assert_eq!(reply, CommandOutcome::Done(OperationOutcome::Put { previous: None }));
        self.store.revision()
    }

    fn delete(&mut self, key: &str) -> u64 {
        self.run(StoreCommand::Delete { keys: KeyRange::One(bytes(key)), previous: false });
        self.store.revision()
    }

    fn grant(&mut self, lease: u64) {
        let ttl = Duration::from_secs(10);
        let reply = self.run(StoreCommand::Grant { lease, ttl, home: 0 });
        assert_matches!(reply, CommandOutcome::Granted { .. });
    }

    fn acquire(&mut self, name: &str, lease: u64) -> Option<CommandOutcome> {
        let (name, value) = (bytes(name), Bytes::new());
        match self.submit(StoreCommand::Acquire { name, lease, value, wait: true }) {
            Deferrable::Now(answer) => Some(answer.reply),
            Deferrable::Later => None,
        }
    }

    /// Returns the events of a watch on `key` from revision `from`: each revision with its value, or `None`
    /// for a deletion.
    fn events_of(&self, key: &str, from: u64) -> Vec<(u64, Option<String>)> {
        let watch =
            WatchQuery { keys: KeyRange::One(bytes(key)), from, previous: false, wait: false, places: true };
        let CommandOutcome::Events { events, .. } = self.store.query(&StoreQuery::Watch(watch)).reply else {
            panic!("history should reach back to {from}")
        };
        let value = |entry: &KeyEntry| String::from_utf8_lossy(&entry.value).into_owned();
        let changes = events.iter().map(|event| {
            (event.entry.mod_revision, (event.kind == EventKind::Put).then(|| value(&event.entry)))
        });
        changes.collect()
    }

    fn read(&self, key: &str, past: ReadAt) -> Result<Option<String>, StoreRefusal> {
        match self.store.query(&StoreQuery::Range(RangeQuery { past, ..RangeQuery::one(bytes(key)) })).reply {
            CommandOutcome::Done(OperationOutcome::Range { entries, .. }) => {
                Ok(entries.first().map(|entry| String::from_utf8_lossy(&entry.value).into_owned()))
            }
            CommandOutcome::Refused(refusal) => Err(refusal),
            other => panic!("{other:?}"),
        }
    }

    fn restart(&mut self) {
        let snapshot = self.store.snapshot();
        self.store = Store::default();
        self.store.restore(snapshot.into()).expect("what was written out");
    }
}

#[test]
fn etcd_18089_and_19179_a_watch_from_the_compaction_revision_sees_a_deletion_at_it() {
    for restarts in [false, true] {
        let mut log = Log::default();
        for value in ["v2", "v3", "v4"] {
            log.put("k1", value);
        }
        let deleted = log.delete("k1");
        log.put("k1", "v6");
        assert_eq!(
            log.run(StoreCommand::Compact { revision: deleted }),
            CommandOutcome::Compacted { revision: deleted }
        );
        if restarts {
            log.restart();
        }
        assert_eq!(log.events_of("k1", deleted), [(5, None), (6, Some("v6".to_owned()))]);
        assert_eq!(log.read("k1", ReadAt::At(deleted)), Ok(None));
        assert_eq!(
            log.read("k1", ReadAt::At(deleted - 1)),
            Err(StoreRefusal::Compacted { revision: deleted })
        );
        // The next compaction removes the deletion, and with it the last trace of the key.
        log.delete("k1");
        log.run(StoreCommand::Compact { revision: log.store.revision() });
        log.put("other", "");
        log.run(StoreCommand::Compact { revision: log.store.revision() });
        assert_eq!(log.store.contents().versions.len(), 1);
    }
}

#[test]
fn etcd_17780_and_16693_the_revision_never_decreases_after_compacting_a_deletion() {
    let mut log = Log::default();
    log.put("a", "1");
    log.put("b", "2");
    let deleted = log.delete("b");
    log.run(StoreCommand::Compact { revision: deleted });
    let digest = log.store.digest();
    log.restart();
    assert_eq!((log.store.revision(), log.store.digest()), (deleted, digest));
    assert_eq!(log.put("c", "3"), deleted + 1);
    let future = log.run(StoreCommand::Compact { revision: deleted + 9 });
    assert_eq!(future, CommandOutcome::Refused(StoreRefusal::Future { revision: deleted + 1 }));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// In etcd, members applied the same log in different orders, and a crash between the two writes of a
    /// compaction left one member with a different history.
    #[test]
    #[ignore = "slow"]
    fn etcd_14571_members_that_restart_at_different_points_have_equal_digests(
        commands in vec(command(), 1..80), restarts in vec(any::<prop::sample::Index>(), 0..4)
    ) {
        let (mut straight, mut restarting) = (Log::default(), Log::default());
        let restarts: Vec<usize> = restarts.iter().map(|position| position.index(commands.len())).collect();
        for (position, command) in commands.into_iter().enumerate() {
            if restarts.contains(&position) {
                restarting.restart();
            }
            prop_assert_eq!(straight.submit(command.clone()), restarting.submit(command));
            prop_assert_eq!(straight.store.digest(), restarting.store.digest());
        }
        prop_assert_eq!(straight.store.contents(), restarting.store.contents());
    }
}

#[test]
fn etcd_11456_and_10811_a_lock_is_not_granted_to_a_waiter_whose_lease_ended() {
    let mut log = Log::default();
    log.grant(1);
    log.grant(2);
    log.grant(3);
    let token = |reply| match reply {
        Some(CommandOutcome::Locked { token, .. }) => token,
        other => panic!("{other:?}"),
    };
    let first = token(log.acquire("lock", 1));
    assert_eq!((log.acquire("lock", 2), log.acquire("lock", 3)), (None, None));
    let (second, third) = (log.index - 1, log.index);
    // The second client loses its place in the queue before the holder's lease ends. So the third client gets
    // the lock next.
    log.run(StoreCommand::Transaction {
        compares: Vec::new(),
        success: vec![StoreOperation::Delete { keys: KeyRange::One(lock_key(b"lock", 2)), previous: false }],
        failure: Vec::new(),
    });
    let reply = |woken: &[(u64, StoreAnswer)], ticket| {
        woken.iter().find(|(of, _)| *of == ticket).map(|(_, answer)| answer.reply.clone())
    };
    assert_eq!(reply(&log.store.take_woken(), second), Some(CommandOutcome::Released { was_queued: true }));
    log.run(StoreCommand::Revoke { lease: 1 });
    let woken = log.store.take_woken();
    let granted = token(reply(&woken, third));
    assert!(granted > first);
    // An acquire with a lease that has ended is refused at once.
    assert_eq!(log.acquire("lock", 1), Some(CommandOutcome::Refused(StoreRefusal::LeaseNotFound)));
    // If a lease ends while its client waits for the lock, the waiting command is refused.
    log.grant(4);
    assert_eq!(log.acquire("lock", 4), None);
    log.run(StoreCommand::Revoke { lease: 4 });
    let refused = Some(CommandOutcome::Refused(StoreRefusal::LeaseNotFound));
    assert_eq!(reply(&log.store.take_woken(), log.index - 1), refused);
}

#[test]
fn pysyncobj_108_a_lock_has_one_holder_and_is_granted_in_queue_order() {
    let mut log = Log::default();
    let mut tokens = Vec::new();
    for lease in 1..=8 {
        log.grant(lease);
        if let Some(CommandOutcome::Locked { token, .. }) = log.acquire("l", lease) {
            tokens.push(token);
        }
    }
    assert_eq!(tokens.len(), 1);
    for lease in 1..8 {
        let entries = log.index;
        log.run(StoreCommand::Release { name: bytes("l"), lease });
        let woken = log.store.take_woken();
        let [(_, StoreAnswer { reply: CommandOutcome::Locked { key, token }, .. })] = &woken[..] else {
            panic!("{woken:?}")
        };
        assert_eq!((key, log.index), (&lock_key(b"l", lease + 1), entries + 1), "one entry hands it on");
        tokens.push(*token);
    }
    assert!(tokens.is_sorted() && tokens.len() == 8);
}

#[test]
fn etcd_style_locks_and_native_locks_exclude_each_other() {
    let mut log = Log::default();
    log.grant(0x694d);
    log.grant(7);
    // `etcdctl lock` creates its key if it does not exist, and then waits until the lock's prefix has no
    // older key.
    let key = bytes("mylock/694d");
    let put = Put { lease: PutLease::With(0x694d), ..Put::new(key.clone(), Bytes::new()) };
    let absent =
        Compare { keys: KeyRange::One(key), is: Comparison::Equal, expected: ComparedValue::Created(0) };
    log.run(StoreCommand::Transaction {
        compares: vec![absent],
        success: vec![StoreOperation::Put(put)],
        failure: Vec::new(),
    });
    let theirs = log.store.revision();
    let held =
        log.run(StoreCommand::Acquire { name: bytes("mylock"), lease: 7, value: Bytes::new(), wait: false });
    assert_eq!(held, CommandOutcome::Held { token: theirs });
    assert_eq!(log.acquire("mylock", 7), None);
    log.run(StoreCommand::Delete { keys: KeyRange::One(bytes("mylock/694d")), previous: false });
    let woken = log.store.take_woken();
    let ours = CommandOutcome::Locked { key: bytes("mylock/7"), token: theirs + 1 };
    assert_eq!(woken.first().map(|(_, answer)| &answer.reply), Some(&ours));
    // etcd's clients look for their predecessor this way: the newest key that is older than their own.
    let before = RangeQuery {
        created: Some((0, theirs)),
        limit: 1,
        sort: Sort { by: EntryField::Created, order: SortDirection::Descending },
        ..RangeQuery::of(KeyRange::prefix(bytes("mylock/")))
    };
    let CommandOutcome::Done(OperationOutcome::Range { entries, .. }) =
        log.store.query(&StoreQuery::Range(before)).reply
    else {
        panic!()
    };
    assert_eq!(entries, []);
}

#[test]
fn a_transaction_creates_one_revision_or_has_no_effect() {
    let mut log = Log::default();
    log.grant(1);
    let put = |key: &str, lease| {
        StoreOperation::Put(Put { lease: PutLease::With(lease), ..Put::new(bytes(key), bytes("v")) })
    };
    let transaction = |steps: Vec<StoreOperation>| StoreCommand::Transaction {
        compares: Vec::new(),
        success: steps,
        failure: Vec::new(),
    };
    let revision = log.store.revision();
    let refused = log.run(transaction(vec![put("a", 1), put("b", 1), put("c", 9)]));
    assert_eq!(refused, CommandOutcome::Refused(StoreRefusal::LeaseNotFound));
    assert_eq!((log.store.revision(), log.store.get(b"a")), (revision, None));
    let clash = StoreOperation::Delete { keys: KeyRange::prefix(bytes("a")), previous: false };
    let refused = log.run(transaction(vec![put("ab", 1), clash]));
    assert_eq!(refused, CommandOutcome::Refused(StoreRefusal::DuplicateKey));
    let many = (0..129).map(|n| put(&format!("k{n}"), 1)).collect();
    assert_eq!(
        log.run(transaction(many)),
        CommandOutcome::Refused(StoreRefusal::TooMany { count: 129, limit: 128 })
    );
    let many = (0..128).map(|n| put(&format!("k{n}"), 1)).collect();
    assert_matches!(log.run(transaction(many)), CommandOutcome::Transaction { succeeded: true, .. });
    let all = log.store.query(&StoreQuery::Range(RangeQuery::of(KeyRange::prefix(bytes("k"))))).reply;
    let CommandOutcome::Done(OperationOutcome::Range { entries, count: 128, more: false }) = all else {
        panic!("{all:?}")
    };
    assert!(entries.iter().all(|entry| entry.mod_revision == revision + 1));
    // If a lease ends, all its keys are also deleted in one revision.
    assert_eq!(log.run(StoreCommand::Revoke { lease: 1 }), CommandOutcome::Revoked { count: 128 });
    assert_eq!(log.store.revision(), revision + 2);
}

/// Compaction does not overtake a watch on a key that never changes: the watch is given a later revision to
/// continue from.
#[test]
fn an_idle_watch_advances_past_a_compaction() {
    let mut log = Log::with(StoreLimits::default());
    let quiet = WatchQuery {
        keys: KeyRange::One(bytes("quiet")),
        from: 1,
        previous: false,
        wait: true,
        places: false,
    };
    log.store.watch(7, quiet);
    for n in 0..20 {
        log.put("other", &n.to_string());
    }
    log.run(StoreCommand::Compact { revision: 10 });
    let reply = CommandOutcome::Events { events: Vec::new(), next: 22 };
    assert_eq!(log.store.take_watched(), [(7, StoreAnswer { revision: 21, reply })]);
}

/// Clients of 0.4.0 send `Claim`, and existing logs contain it.
#[test]
fn claim_takes_the_same_items_as_take_item_which_needs_semantics_6() {
    let (queue, consumer) = (Bytes::from_static(b"q/"), Bytes::from_static(b"a"));
    let request = ItemRequest { consumer: consumer.clone(), now: 0, until: 0, tries: 2, isolates: true };
    let take = StoreCommand::TakeItem { queue, request };
    let claim = StoreCommand::Claim { queue: Bytes::from_static(b"q/live/"), consumer, now: 0, tries: 2 };
    let mut logs = [5, 6].map(|semantics| {
        let mut log = Log::with(StoreLimits::default());
        assert!(log.store.upgrade(semantics));
        log.put("q/live/consumer/a", "");
        for (name, (priority, due, holder)) in
            [(1, 0, ""), (0, 9, ""), (0, 0, "a"), (0, 0, "dead"), (-1, 0, "")].into_iter().enumerate()
        {
            let header =
                format!(r#"{{"priority": {priority}, "due": {due}, "tries": 0, "consumer": "{holder}"}}"#);
            log.put(&format!("q/live/item/{name}"), &format!("{header}\njob"));
        }
        log
    });
    let refusal = logs[0].store.operate(99, take.clone());
    let malformed = CommandOutcome::Refused(StoreRefusal::Malformed);
    assert_matches!(refusal, Deferrable::Now(answer) if answer.reply == malformed);
    for name in [4, 3, 0] {
        let key = format!("q/live/item/{name}");
        for (log, command) in logs.iter_mut().zip([&claim, &take]) {
            log.run(command.clone());
            let entry = log.store.get(key.as_bytes()).expect("an item");
            assert!(entry.value.ends_with(b"\"tries\": 1, \"consumer\": \"a\"}\njob"), "{key}");
        }
    }
}

#[test]
fn large_recent_revisions_do_not_outlast_a_bound_on_the_history() {
    let limits = StoreLimits { history_bytes: 8000, request_bytes_max: 2000, ..StoreLimits::default() };
    let mut log = Log::with(limits);
    assert!(log.store.upgrade(SEMANTICS));
    for _ in 0..10 {
        log.put("k", &"v".repeat(1000));
    }
    assert_eq!(log.store.crowded(), Some(HistoryExcess { revision: 6, awaited: None }));
}

/// If the history is too large, the store proposes to compact its older half. If that includes recent
/// revisions, the compaction waits for watches to deliver them.
#[test]
fn oversized_history_is_proposed_for_compaction() {
    let mut log = Log::with(StoreLimits { quota: 80_000, ..StoreLimits::default() });
    assert!(log.store.upgrade(SEMANTICS));
    for _ in 0..100 {
        log.put("k", &"v".repeat(100));
    }
    assert_eq!(log.store.crowded(), Some(HistoryExcess { revision: 51, awaited: Some(101) }));
    for _ in 0..70 {
        log.put("k", &"v".repeat(100));
    }
    assert_eq!(log.store.crowded(), Some(HistoryExcess { revision: 86, awaited: None }));
    log.store.compact(86);
    for n in 0..70 {
        log.put(&format!("{n}"), &"v".repeat(100));
    }
    assert_eq!(
        log.store.crowded(),
        Some(HistoryExcess { revision: 164, awaited: None }),
        "present keys do not count, and history is as heavy as before"
    );
    log.store.compact(200);
    assert_eq!(log.store.crowded(), None);
}

#[test]
fn history_that_nearly_fills_the_store_is_compacted_without_waiting() {
    // Under semantics 4, the latest revision is left for a client to compact.
    for (semantics, revision) in [(4, 2), (5, 3)] {
        let mut log = Log::with(StoreLimits { quota: 80_000, ..StoreLimits::default() });
        assert!(log.store.upgrade(semantics));
        log.put("k", &"v".repeat(75_000));
        log.delete("k");
        assert_eq!(log.store.crowded(), Some(HistoryExcess { revision, awaited: None }));
        log.store.compact(revision);
        assert_eq!(log.store.crowded(), None);
        assert_eq!(log.run(StoreCommand::Compact { revision: 3 }), CommandOutcome::Compacted { revision: 3 });
    }
}

#[test]
fn jepsen_a_watch_from_revision_0_starts_at_the_next_revision() {
    let mut log = Log::default();
    log.put("k", "before");
    let watch =
        WatchQuery { keys: KeyRange::One(bytes("k")), from: 0, previous: true, wait: true, places: true };
    assert_eq!(log.store.watch(1, watch.clone()), Deferrable::Later);
    log.put("other", "");
    assert_eq!(log.store.take_watched(), []);
    log.put("k", "after");
    let answers = log.store.take_watched();
    let [(1, StoreAnswer { reply: CommandOutcome::Events { events, next: 5 }, .. })] = &answers[..] else {
        panic!("{answers:?}")
    };
    assert_eq!(events.len(), 1);
    assert_eq!(events[0].entry.value, "after");
    assert_eq!(events[0].previous.as_ref().map(|entry| &entry.value[..]), Some(&b"before"[..]));
    assert_eq!((log.store.watch(1, watch), log.store.watches()), (Deferrable::Later, 1));
    log.store.forget(1);
    assert_eq!(log.store.watches(), 0);
}

#[test]
fn the_events_of_one_revision_are_never_split_by_the_answer_limit() {
    let mut log = Log::with(StoreLimits { answer_bytes_max: 100, ..StoreLimits::default() });
    let steps =
        (0..20).map(|n| StoreOperation::Put(Put::new(bytes(&format!("k{n:02}")), bytes("value")))).collect();
    log.run(StoreCommand::Transaction { compares: Vec::new(), success: steps, failure: Vec::new() });
    log.put("k99", "");
    let watch = WatchQuery { keys: KeyRange::all(), from: 2, previous: false, wait: false, places: true };
    let first = log.store.query(&StoreQuery::Watch(watch.clone())).reply;
    let CommandOutcome::Events { events, next: 3 } = first else { panic!("{first:?}") };
    assert_eq!(events.len(), 20);
    let rest = log.store.query(&StoreQuery::Watch(WatchQuery { from: 3, ..watch })).reply;
    assert_matches!(rest, CommandOutcome::Events { events, next: 4 } if events.len() == 1);
}

#[test]
fn a_full_store_refuses_writes_until_it_has_room_and_is_disarmed() {
    let mut log = Log::with(StoreLimits { quota: 2_000, ..StoreLimits::default() });
    let full = CommandOutcome::Refused(StoreRefusal::Quota { limit: 2_000 });
    let value = "x".repeat(500);
    log.put("a", &value);
    log.put("b", &value);
    assert_eq!(log.run(StoreCommand::Put(Put::new(bytes("c"), bytes(&"x".repeat(900))))), full);
    assert!(log.store.status().alarm);
    assert_eq!(log.run(StoreCommand::Put(Put::new(bytes("c"), Bytes::new()))), full, "though it would fit");
    assert_eq!(log.run(StoreCommand::Grant { lease: 1, ttl: Duration::from_secs(1), home: 0 }), full);
    log.delete("a");
    log.put_refused("c", &full);
    log.run(StoreCommand::Compact { revision: log.store.revision() });
    log.restart();
    assert!(log.store.status().alarm);
    assert_eq!(log.run(StoreCommand::Disarm), CommandOutcome::Disarmed);
    log.put("c", &value);
}

impl Log {
    fn put_refused(&mut self, key: &str, refused: &CommandOutcome) {
        assert_eq!(&self.run(StoreCommand::Put(Put::new(bytes(key), Bytes::new()))), refused);
    }
}

#[test]
fn an_oversized_command_is_refused_and_history_is_bounded() {
    let mut log =
        Log::with(StoreLimits { request_bytes_max: 100, revisions_max: 10, ..StoreLimits::default() });
    let large = StoreCommand::Put(Put::new(bytes("k"), bytes(&"x".repeat(100))));
    let size = large.to_bytes().len() as u64;
    let Deferrable::Now(refused) = log.store.execute(1, &large.to_bytes()) else {
        panic!("it does not wait")
    };
    let refused = StoreAnswer::from_bytes(refused, VERSION).expect("an answer");
    assert_eq!(refused.refusal(), Some(StoreRefusal::TooLarge { bytes: size, limit: 100 }));
    for n in 0..100 {
        log.put(&format!("k{}", n % 3), "v");
    }
    assert_eq!(log.store.compacted(), log.store.revision() - 10);
    assert!(log.store.contents().versions.len() <= 11 + 3);
}

#[test]
fn an_expiry_is_ignored_once_the_lease_has_been_reattached() {
    let mut log = Log::default();
    log.grant(1);
    let attached = log.run(StoreCommand::Attach { lease: 1, home: 2 });
    assert_eq!(attached, CommandOutcome::Attached { attachment: 2 });
    log.store.expire(1, 1);
    assert!(log.store.lease(1).is_some());
    log.store.expire(1, 2);
    assert_eq!(log.store.lease(1), None);
    // A later lease with the same id is not affected by the old expiry.
    log.grant(1);
    log.store.expire(1, 2);
    assert!(log.store.lease(1).is_some());
}

#[test]
fn a_prefix_of_maximal_bytes_has_no_upper_bound() {
    assert_eq!(KeyRange::prefix(bytes("ab")), KeyRange::Between(bytes("ab"), bytes("ac")));
    let greatest = Bytes::from_static(&[b'a', 255, 255]);
    assert_eq!(KeyRange::prefix(greatest.clone()), KeyRange::Between(greatest, bytes("b")));
    assert_eq!(KeyRange::prefix(Bytes::from_static(&[255])), KeyRange::From(Bytes::from_static(&[255])));
    assert_eq!(KeyRange::prefix(Bytes::new()), KeyRange::all());
}

// ── Encodings that must stay readable ──────────────────────────────────────────────────────────────────────

#[test]
fn the_version_1_encoding_of_the_store_is_unchanged() {
    let pinned: BTreeMap<String, String> =
        serde_json::from_str(include_str!("../data/store-v1.json")).expect("names and hexadecimal bytes");
    let mut written = BTreeMap::new();
    let mut log = Log::default();
    for (name, command) in examples_of_commands() {
        written.insert(format!("command {name}"), hexadecimal(&command.to_bytes()));
        match log.submit(command) {
            Deferrable::Now(answer) => {
                written.insert(format!("answer {name}"), hexadecimal(&answer.to_bytes()));
            }
            Deferrable::Later => assert_eq!(name, "acquire, and wait"),
        }
    }
    for (name, query) in examples_of_queries() {
        written.insert(format!("query {name}"), hexadecimal(&query.to_bytes()));
        if query != StoreQuery::Status {
            let answer = log.store.query(&query);
            written.insert(format!("answer to query {name}"), hexadecimal(&answer.to_bytes()));
        }
    }
    let (mut pinned_state, mut snapshot) = (log.store.pin(1), Vec::new());
    while log.store.write(&mut pinned_state, 1 << 20, &mut snapshot) {}
    log.store.unpin(pinned_state);
    written.insert("snapshot".to_owned(), hexadecimal(&snapshot));
    println!("{} examples", written.len());
    assert_eq!(written, pinned, "\n{}\n", serde_json::to_string_pretty(&written).expect("strings"));
    let mut restored = Store::default();
    restored.restore(bytes_of(&pinned["snapshot"])).expect("a snapshot of version 1");
    assert_eq!(restored.contents(), log.store.contents());
}

fn examples_of_commands() -> Vec<(&'static str, StoreCommand)> {
    let put = Put { previous: true, ..Put::new(bytes("key"), bytes("value")) };
    let compare = |is, expected| Compare { keys: KeyRange::One(bytes("key")), is, expected };
    let range = RangeQuery {
        keys: KeyRange::Between(bytes("a"), bytes("z")),
        past: ReadAt::At(2),
        limit: 5,
        sort: Sort { by: EntryField::Created, order: SortDirection::Descending },
        keys_only: true,
        count_only: false,
        modified: Some((1, 9)),
        created: None,
    };
    let acquire =
        |lease, wait| StoreCommand::Acquire { name: bytes("lock"), lease, value: bytes("me"), wait };
    vec![
        ("put", StoreCommand::Put(put.clone())),
        ("grant", StoreCommand::Grant { lease: 7, ttl: Duration::from_secs(10), home: 3 }),
        ("grant by another name", StoreCommand::Grant { lease: 0, ttl: Duration::from_millis(1), home: 0 }),
        (
            "put with a lease",
            StoreCommand::Put(Put {
                value: None,
                lease: PutLease::With(7),
                key: bytes("key"),
                previous: false,
            }),
        ),
        ("attach", StoreCommand::Attach { lease: 7, home: 2 }),
        (
            "transaction",
            StoreCommand::Transaction {
                compares: vec![
                    compare(Comparison::Equal, ComparedValue::Value(bytes("value"))),
                    compare(Comparison::NotEqual, ComparedValue::Version(9)),
                    compare(Comparison::Greater, ComparedValue::Created(1)),
                    compare(Comparison::Less, ComparedValue::Modified(9)),
                    compare(Comparison::Equal, ComparedValue::Lease(7)),
                ],
                success: vec![
                    StoreOperation::Put(Put { lease: PutLease::Keep, ..put }),
                    StoreOperation::Range(range),
                    StoreOperation::Delete { keys: KeyRange::From(bytes("z")), previous: true },
                ],
                failure: Vec::new(),
            },
        ),
        (
            "compare and swap",
            StoreCommand::CompareAndSwap {
                key: bytes("new"),
                expected: None,
                value: Some(bytes("1")),
                lease: PutLease::None,
            },
        ),
        ("acquire", acquire(7, true)),
        ("acquire, or not", acquire(3, false)),
        ("acquire, and wait", acquire(3, true)),
        ("release", StoreCommand::Release { name: bytes("other"), lease: 7 }),
        ("delete", StoreCommand::Delete { keys: KeyRange::One(bytes("new")), previous: true }),
        ("compact", StoreCommand::Compact { revision: 4 }),
        ("compact again", StoreCommand::Compact { revision: 4 }),
        ("revoke what is not there", StoreCommand::Revoke { lease: 99 }),
        ("disarm", StoreCommand::Disarm),
    ]
}

fn examples_of_queries() -> Vec<(&'static str, StoreQuery)> {
    let watch =
        WatchQuery { keys: KeyRange::prefix(bytes("k")), from: 4, previous: true, wait: true, places: true };
    vec![
        ("range", StoreQuery::Range(RangeQuery::of(KeyRange::all()))),
        ("holder", StoreQuery::Holder(bytes("lock"))),
        ("lease", StoreQuery::Lease(7)),
        ("leases", StoreQuery::Leases),
        ("status", StoreQuery::Status),
        ("watch", StoreQuery::Watch(watch)),
    ]
}
