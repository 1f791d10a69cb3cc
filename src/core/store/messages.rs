//! The commands and queries of a store, and its answers.

use std::time::Duration;

use bytes::Bytes;
use coterie_macros::Wire;

use super::scheduler::{Finish, JobLinks, NewItems, TakeRequest, TaskCounts, WorkBatch};
use super::{QueueAnswer, QueueCommand, QueueQuery, QueueReply, RateDecision, RateError, RateLimit, Right};
use crate::base::wire::{Decode, Encode, Malformed, WireReader};
use crate::state::{LeaseId, LeaseTerms, Milliseconds, Revision};

/// The log index of a blocked command, which identifies it while it waits.
pub type CommandTicket = u64;

/// The id of a watch, chosen by the caller.
pub type WatchToken = u64;

/// A key with its value, revisions, version and lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub struct KeyEntry {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The revision that created the key.
    pub create_revision: Revision,
    /// The revision that last changed the key.
    pub mod_revision: Revision,
    /// How many times the key has been set since it was created. A new key has version 1.
    pub version: u64,
    /// The lease to which the key is attached, or 0 if it has none. For a key that [expires](PutLease::For), a
    /// number that is the id of no lease.
    pub lease: LeaseId,
}

/// A range of keys, in the order of their bytes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Wire)]
pub enum KeyRange {
    /// A single key.
    #[tag(1)]
    One(Bytes),
    /// The keys from a start key (inclusive) to an end key (exclusive).
    #[tag(2)]
    Between(Bytes, Bytes),
    /// All keys that are greater than or equal to this key.
    #[tag(3)]
    From(Bytes),
}

/// The point in the store's history at which a query reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire)]
pub enum ReadAt {
    /// The current state.
    #[tag(1)]
    Now,
    /// The state after this revision.
    #[tag(2)]
    At(Revision),
}

/// A query that reads a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub struct RangeQuery {
    /// The keys to read.
    pub keys: KeyRange,
    /// Whether to read the current state or a past revision.
    pub past: ReadAt,
    /// The maximum number of entries, or 0 for as many as fit into an answer.
    pub limit: u64,
    /// The order of the entries. With a limit, the first entries in this order are returned.
    pub sort: Sort,
    /// Whether to leave out the values.
    pub keys_only: bool,
    /// Whether to return only the number of entries.
    pub count_only: bool,
    /// Restricts the result to entries whose `mod_revision` is in this inclusive range.
    pub modified: Option<(Revision, Revision)>,
    /// Restricts the result to entries whose `create_revision` is in this inclusive range.
    pub created: Option<(Revision, Revision)>,
}

/// How to sort the entries of a result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Wire)]
pub struct Sort {
    /// The field to sort by. Equal entries stay in the order of their keys.
    pub by: EntryField,
    /// Ascending or descending.
    pub order: SortDirection,
}

/// A field by which entries are sorted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Wire)]
pub enum EntryField {
    /// The key.
    #[default]
    #[tag(1)]
    Key,
    /// The number of times that the key was set since it was created.
    #[tag(2)]
    Version,
    /// The revision that created the key.
    #[tag(3)]
    Created,
    /// The revision that last changed the key.
    #[tag(4)]
    Modified,
    /// The value.
    #[tag(5)]
    Value,
}

/// Ascending or descending.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Wire)]
pub enum SortDirection {
    /// The smallest entry first.
    #[default]
    #[tag(1)]
    Ascending,
    /// The greatest entry first.
    #[tag(2)]
    Descending,
}

/// Sets a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub struct Put {
    /// The key to set. Must not be empty.
    pub key: Bytes,
    /// The new value. If `None`, the key keeps its value, and must already exist.
    pub value: Option<Bytes>,
    /// The new lease of the key.
    pub lease: PutLease,
    /// Whether to return the previous entry.
    pub previous: bool,
}

/// What a put does with the key's lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire)]
pub enum PutLease {
    /// The key has no lease from now on.
    #[tag(1)]
    None,
    /// The key has this lease from now on. The lease must exist.
    #[tag(2)]
    With(LeaseId),
    /// The key keeps its lease or its deadline. The key must exist.
    #[tag(3)]
    Keep,
    /// The key has no lease, and is deleted after this time. Refused as malformed if the semantics version is below
    /// [`DEADLINES_FROM`](super::DEADLINES_FROM).
    #[tag(4)]
    For(Duration),
}

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub enum StoreOperation {
    /// Sets a key.
    #[tag(1)]
    Put(Put),
    /// Deletes keys.
    #[tag(2)]
    Delete {
        /// The keys to delete.
        keys: KeyRange,
        /// Whether to return the deleted entries.
        previous: bool,
    },
    /// Reads keys. The read sees the changes that earlier steps have made.
    #[tag(3)]
    Range(RangeQuery),
}

/// A condition of a transaction. It must hold for every existing key in the range. If the range contains no
/// keys, the revisions, version and lease are taken to be 0, and any comparison with a value fails.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub struct Compare {
    /// The keys for which the condition must hold.
    pub keys: KeyRange,
    /// The operator that compares the key's field with the expected value.
    pub is: Comparison,
    /// The value, version, revision or lease to compare with.
    pub expected: ComparedValue,
}

/// A comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire)]
pub enum Comparison {
    /// The key's field equals the expected value.
    #[tag(1)]
    Equal,
    /// The key's field differs from the expected value.
    #[tag(2)]
    NotEqual,
    /// The key's field is greater than the expected value.
    #[tag(3)]
    Greater,
    /// The key's field is less than the expected value.
    #[tag(4)]
    Less,
}

/// The field to compare, with its expected value.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub enum ComparedValue {
    /// A value.
    #[tag(1)]
    Value(Bytes),
    /// A version.
    #[tag(2)]
    Version(u64),
    /// The revision that created the key.
    #[tag(3)]
    Created(Revision),
    /// The revision that last changed the key.
    #[tag(4)]
    Modified(Revision),
    /// The lease of the key.
    #[tag(5)]
    Lease(LeaseId),
}

/// A command that changes the store. Each has its own entry in the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub enum StoreCommand {
    /// Sets a key. Answered with [`OperationOutcome::Put`].
    #[tag(1)]
    Put(Put),
    /// Deletes keys. Answered with [`OperationOutcome::Deleted`].
    #[tag(2)]
    Delete {
        /// The keys to delete.
        keys: KeyRange,
        /// Whether to return the deleted entries.
        previous: bool,
    },
    /// Executes the steps of `success` if all conditions hold, and those of `failure` otherwise. All steps
    /// take effect in one revision. If any step is refused, no step takes effect. The steps of a branch must
    /// not set a key twice, nor both set and delete it. Transactions cannot be nested. Answered with
    /// [`CommandOutcome::Transaction`].
    #[tag(3)]
    Transaction {
        /// The conditions.
        compares: Vec<Compare>,
        /// The steps to take when all conditions hold.
        success: Vec<StoreOperation>,
        /// The steps to take when at least one condition does not hold.
        failure: Vec<StoreOperation>,
    },
    /// Sets a key if it matches `expected`. If `value` is `None`, deletes the key instead of setting it. This
    /// is shorthand for a transaction. Answered with [`CommandOutcome::Swapped`].
    #[tag(4)]
    CompareAndSwap {
        /// The key to set or to delete.
        key: Bytes,
        /// The field to compare, with its expected value. If `None`, the key must not exist.
        expected: Option<ComparedValue>,
        /// The new value, or `None` to delete the key.
        value: Option<Bytes>,
        /// The new lease of the key.
        lease: PutLease,
    },
    /// Creates a lease. Answered with [`CommandOutcome::Granted`].
    #[tag(5)]
    Grant {
        /// The id of the lease, or 0 to let the store choose an unused id.
        lease: LeaseId,
        /// The time to live of the lease if it is not renewed.
        ttl: Duration,
        /// The member that runs in the same process as the lease's holder, or 0 if there is none.
        home: u64,
    },
    /// Ends a lease and deletes all its keys, in one revision. Answered with [`CommandOutcome::Revoked`].
    #[tag(6)]
    Revoke {
        /// The lease to end.
        lease: LeaseId,
    },
    /// Records that the holder of a lease has connected again, to the same or another member. Answered with
    /// [`CommandOutcome::Attached`].
    #[tag(7)]
    Attach {
        /// The lease whose holder has reconnected.
        lease: LeaseId,
        /// The member that runs in the same process as the lease's holder, or 0 if there is none.
        home: u64,
    },
    /// Compacts history: deletes old versions, except those needed to read at `revision` or later. Answered
    /// with [`CommandOutcome::Compacted`].
    #[tag(8)]
    Compact {
        /// The earliest revision that can still be read afterwards.
        revision: Revision,
    },
    /// Joins the queue of a lock or an election. The lease becomes a *contender*, which is stored as a
    /// key. The oldest contender holds the lock. In [semantics version](super::SEMANTICS) 1, a contender is an
    /// ordinary key: `name/` followed by the lease id in hexadecimal. Answered with
    /// [`CommandOutcome::Locked`] once this contender holds the lock.
    #[tag(9)]
    Acquire {
        /// The name of the lock or election.
        name: Bytes,
        /// The lease that owns the contender. The lease must exist. When it ends, the contender is deleted and the
        /// command stops waiting.
        lease: LeaseId,
        /// The value of the contender's key. In an election, this is the value that the leader publishes.
        value: Bytes,
        /// Whether to wait in the queue. If this is false and another lease holds the lock, nothing changes
        /// and the answer is [`CommandOutcome::Held`].
        wait: bool,
    },
    /// Like [`StoreCommand::Acquire`], but specifies the kind of lock. A lock, an election, a read-write lock
    /// and a semaphore with the same name are independent of each other. Refused as malformed if the
    /// [semantics](super::SEMANTICS) version is below 2, or is too old to support `lock_kind`.
    #[tag(12)]
    AcquireFor {
        /// The kind of lock to acquire.
        lock_kind: LockKind,
        /// The name of the lock, election or semaphore.
        name: Bytes,
        /// As in [`StoreCommand::Acquire`].
        lease: LeaseId,
        /// As in [`StoreCommand::Acquire`]. For a semaphore, the value is its number of permits, in decimal.
        value: Bytes,
        /// As in [`StoreCommand::Acquire`].
        wait: bool,
    },
    /// Leaves the queue of a lock or an election. If this lease was the holder, the next waiter becomes the holder in
    /// the same log entry. Answered with [`CommandOutcome::Released`].
    #[tag(10)]
    Release {
        /// The name of the lock or election.
        name: Bytes,
        /// The lease that leaves the queue.
        lease: LeaseId,
    },
    /// Clears the out-of-space alarm, so that the store accepts new data again. Refused while the store is
    /// full. Answered with [`CommandOutcome::Disarmed`].
    #[tag(11)]
    Disarm,
    /// Claims the first free item of a work queue, in order of priority and age. The store records the
    /// consumer in the item and counts an attempt. Answered with an [`OperationOutcome::Range`] that holds
    /// the updated item. The range is empty if no item is free, if the first free item has used all its
    /// attempts, or if the consumer's key is gone. Refused as malformed if the semantics version is below
    /// [`CLAIMS_FROM`](super::CLAIMS_FROM), or if the queue has an item that members cannot parse.
    #[tag(13)]
    Claim {
        /// The prefix of the queue's items and consumers.
        queue: Bytes,
        /// The id of the consumer, in letters and digits.
        consumer: Bytes,
        /// The consumer's current time, in microseconds since 1970. Items that are due later are not free.
        now: u64,
        /// The maximum number of attempts for an item.
        tries: u64,
    },
    /// Takes the first free item of a work queue, even if the store is full. This command replaces
    /// [`StoreCommand::Claim`], which clients of 0.4.0 send. Answered with [`CommandOutcome::Offer`]. Refused
    /// as malformed while the queue has an item that members cannot parse. Like `ReturnItem` and `HeldItems`,
    /// it is also refused as malformed while the semantics version is below [`ITEMS_FROM`](super::ITEMS_FROM).
    #[tag(14)]
    TakeItem {
        /// The prefix of all keys of the queue.
        queue: Bytes,
        /// The consumer's id, and the conditions that the item must meet.
        request: ItemRequest,
    },
    /// Ends an attempt to process an item, provided that the item has not changed since it was taken. Works
    /// even if the store is full. Answered with a [`CommandOutcome::Transaction`] whose `results` are empty.
    #[tag(15)]
    ReturnItem {
        /// The prefix of all keys of the queue.
        queue: Bytes,
        /// The last part of the item's key.
        name: Bytes,
        /// The revision in which the item was taken.
        revision: Revision,
        /// The new first line of the item's value, with its line feed.
        header: Bytes,
        /// Whether the item has failed for good. If so, it moves under the queue's `failed/` prefix.
        has_failed: bool,
    },
    /// Lists the items that a consumer holds, without their values. Although it changes nothing, it is a
    /// command rather than a query, so that the log orders it after any pending `TakeItem`. Answered with
    /// [`OperationOutcome::Range`].
    #[tag(16)]
    HeldItems {
        /// The prefix of all keys of the queue.
        queue: Bytes,
        /// The id of the consumer.
        consumer: Bytes,
    },
    /// Executes a [`StoreCommand::Put`] for each key-value pair, in order. Each put has its own revision and
    /// its own line in the audit trail. A refused put does not stop the others. Answered with
    /// [`CommandOutcome::Batch`]. Refused as malformed if the semantics version is below
    /// [`BATCHES_FROM`](super::BATCHES_FROM).
    #[tag(17)]
    PutMany(Vec<(Bytes, Bytes)>),
    /// Asks when a key expires. Although it changes nothing, it is a command rather than a query, because only the
    /// log has the leader's time. Answered with [`CommandOutcome::TimeToLive`]. Refused as malformed if the semantics
    /// version is below [`DEADLINES_FROM`](super::DEADLINES_FROM).
    #[tag(18)]
    TimeToLive(Bytes),
    /// Lets `cost` units pass if the limit has room for them. Otherwise, or if `cost` is 0, nothing changes. Answered
    /// with [`CommandOutcome::RateLimit`]. Refused as malformed if the semantics version is below
    /// [`RATE_LIMITS_FROM`](super::RATE_LIMITS_FROM).
    #[tag(19)]
    RateLimit {
        /// The key that holds the state of the limit. It expires when it counts nothing any more.
        key: Bytes,
        /// The limit.
        limit: RateLimit,
        /// The number of units.
        cost: u64,
    },
    /// Removes the items of a queue that are done, and then takes the next ones that may start, all in one revision.
    /// It replaces [`StoreCommand::TakeItem`]. Answered with [`CommandOutcome::Work`]. Only the values that are kept
    /// need room in the store. Refused as malformed if the semantics version is below
    /// [`SCHEDULER_FROM`](super::SCHEDULER_FROM). From [`JOBS_FROM`](super::JOBS_FROM) on, workers cannot take with it.
    #[tag(20)]
    ExchangeItems {
        /// The prefix of all keys of the queue.
        queue: Bytes,
        /// The items that are done.
        finishes: Vec<Finish>,
        /// The consumer's id, and the items that it wants.
        request: Box<TakeRequest>,
    },
    /// Adds items to a queue, each with its ticket, all or none and in one revision. It holds more items than a
    /// transaction can, and is answered as one without steps. Refused as malformed if the semantics version is below
    /// [`SCHEDULER_FROM`](super::SCHEDULER_FROM).
    #[tag(21)]
    AddItems {
        /// The prefix of all keys of the queue.
        queue: Bytes,
        /// The items.
        batch: Box<NewItems>,
    },
    /// Changes the jobs or items of a queue, in one revision. It replaces all other commands of queues. Answered with
    /// [`CommandOutcome::Queue`]. Refused as malformed if the semantics version is below
    /// [`JOBS_FROM`](super::JOBS_FROM).
    #[tag(22)]
    Queue {
        /// The prefix of all keys of the queue.
        queue: Bytes,
        /// The change.
        command: Box<QueueCommand>,
    },
}

/// A consumer's request for an item. Times come from the consumer's clock, in microseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub struct ItemRequest {
    /// The id of the consumer, in letters and digits. Empty if the store was too full to give it a lease.
    pub consumer: Bytes,
    /// The current time. Items that are due later are not free.
    pub now: u64,
    /// The time at which the taken item becomes free again. Used only if the consumer has no id.
    pub until: u64,
    /// The maximum number of attempts for an item.
    pub tries: u64,
    /// Whether to skip *suspects* while this consumer holds an item that is on its last attempt. A suspect is
    /// an item that has one attempt left and whose previous consumer has died.
    pub isolates: bool,
}

/// The answer to an [`ItemRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub enum WorkOffer {
    /// The consumer now holds this item, and the attempt is counted.
    #[tag(1)]
    Taken(KeyEntry),
    /// The first free item has used all its attempts. It is unchanged.
    #[tag(2)]
    Exhausted(KeyEntry),
    /// No item is free.
    #[tag(3)]
    Empty {
        /// When the next delayed item is due.
        due: Option<u64>,
    },
    /// The key that registers the consumer is gone, so the consumer counts as dead. It gets no item, because
    /// any other consumer could take that item away at once.
    #[tag(4)]
    Expired,
}

/// A query, which changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub enum StoreQuery {
    /// Reads keys. Answered with [`OperationOutcome::Range`].
    #[tag(1)]
    Range(RangeQuery),
    /// Reads the leader's key in the queue of an election. [Semantics version](super::SEMANTICS) 1 does not
    /// distinguish locks from elections. So a lock's holder also counts as a leader if the holder or the
    /// store uses that version. Answered with an [`OperationOutcome::Range`] of at most one entry.
    #[tag(2)]
    Holder(Bytes),
    /// The time to live and the keys of a lease. Answered with [`CommandOutcome::Lease`].
    #[tag(3)]
    Lease(LeaseId),
    /// The ids of all leases. Answered with [`CommandOutcome::Leases`].
    #[tag(4)]
    Leases,
    /// The store's size statistics, alarm state and digest. Answered with [`CommandOutcome::Status`].
    #[tag(5)]
    Status,
    /// Watches a range of keys for changes. Answered with [`CommandOutcome::Events`], possibly much later.
    #[tag(6)]
    Watch(WatchQuery),
    /// The cluster's identity. Answered with [`CommandOutcome::Identity`].
    #[tag(7)]
    Identity,
    /// How the time of the log relates to the wall clocks. Answered with [`CommandOutcome::ClockLead`].
    #[tag(8)]
    ClockLead,
    /// The time of the log, if its date is unknown. Answered with [`CommandOutcome::UndatedTime`]. Members up to 0.7.0
    /// refuse it as malformed.
    #[tag(9)]
    UndatedTime,
    /// How many items of each task of a queue wait, run and have failed. Answered with [`CommandOutcome::Tasks`].
    /// Members up to 0.10.0 refuse it as malformed.
    #[tag(10)]
    Tasks {
        /// The prefix of all keys of the queue.
        queue: Bytes,
        /// The caller's time, in microseconds since 1970.
        now: u64,
    },
    /// What depends on a job. Answered with [`CommandOutcome::Links`]. Members up to 0.10.0 refuse it as malformed.
    #[tag(11)]
    Links {
        /// The prefix of all keys of the queue.
        queue: Bytes,
        /// The last part of the job's key.
        name: Bytes,
    },
    /// What [`StoreCommand::RateLimit`] would answer, without taking anything. Members up to 0.10.0 refuse it as
    /// malformed, and so does a member that has not [set the time](StoreQuery::set_time).
    #[tag(12)]
    RateLimit {
        /// The key that holds the state.
        key: Bytes,
        /// The limit.
        limit: RateLimit,
        /// The number of units.
        cost: u64,
        /// The time of the members' wall clocks, or 0. The log's own time stands still while nothing is written.
        now: Milliseconds,
    },
    /// Asks about the jobs or items of a queue. Answered with [`CommandOutcome::QueueAnswer`]. Refused as malformed if
    /// the semantics version is below [`JOBS_FROM`](super::JOBS_FROM).
    #[tag(13)]
    Queue {
        /// The prefix of all keys of the queue.
        queue: Bytes,
        /// The question.
        query: Box<QueueQuery>,
    },
}

/// The kind of lock that a lease is queued for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire)]
pub enum LockKind {
    /// Either a lock or an election. Clients that use [semantics version](super::SEMANTICS) 1 do not say
    /// which they want, so their requests block both locks and elections.
    #[tag(1)]
    Any,
    /// A lock.
    #[tag(2)]
    Lock,
    /// An election.
    #[tag(3)]
    Election,
    /// A reader of a read-write lock. Excludes writers. `Reader`, `Writer` and `Permit` need semantics version 3.
    #[tag(4)]
    Reader,
    /// A writer of a read-write lock. Excludes readers and writers.
    #[tag(5)]
    Writer,
    /// A permit of a semaphore. Once all permits are taken, later requests must wait.
    #[tag(6)]
    Permit,
}

/// A query for changes to a range of keys. It is answered once, with all available events. To receive more, a
/// client queries any member again, from the `next` revision of [`CommandOutcome::Events`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WatchQuery {
    /// The keys to watch.
    pub keys: KeyRange,
    /// The revision at which the watch starts, or 0 to start at the store's next revision.
    pub from: Revision,
    /// Whether to return the previous entry with each event, if history still has it.
    pub previous: bool,
    /// Whether to wait for an event. If not, the answer comes at once and gives the revision from which to
    /// continue. When the watched keys are idle, a client can use this to move on to a newer revision before
    /// its old one is compacted.
    pub wait: bool,
    /// Whether to also return events for contenders (the keys in lock and election queues). Clients observe an
    /// election by watching `name/`, so these events report the key as `name/lease`. That is the key's format
    /// in [semantics version](super::SEMANTICS) 1.
    pub places: bool,
}

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub struct KeyEvent {
    /// Whether the key was set or deleted.
    pub kind: EventKind,
    /// The entry after the event. For a deletion, only `key` and `mod_revision` are set, and `mod_revision`
    /// is the revision of the deletion.
    pub entry: KeyEntry,
    /// The entry before the event, if the query asked for it and history still has it.
    pub previous: Option<KeyEntry>,
}

/// A kind of event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire)]
pub enum EventKind {
    /// The key was set.
    #[tag(1)]
    Put,
    /// The key was deleted.
    #[tag(2)]
    Delete,
}

/// A store's size statistics, out-of-space alarm state and digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire)]
pub struct StoreStatus {
    /// The revision up to which history was compacted: earlier revisions cannot be read.
    pub compacted: Revision,
    /// The number of keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// The total size in bytes of the entries, their history, the leases and the waiting commands.
    pub bytes: u64,
    /// Whether the out-of-space alarm is set: the store refuses new data.
    pub alarm: bool,
    /// A digest of all replicated state.
    pub digest: u64,
}

/// A full copy of the replicated state, for comparing a store with another store or with a model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Contents {
    /// The store's semantics version.
    pub semantics: u16,
    /// The current revision.
    pub revision: Revision,
    /// The revision up to which history was compacted: earlier revisions cannot be read.
    pub compacted: Revision,
    /// Whether the out-of-space alarm is set.
    pub alarm: bool,
    /// All versions in the history, sorted by key and then by revision. For a deletion, `create_revision` and
    /// `version` are 0.
    pub versions: Vec<KeyEntry>,
    /// Each lease with its keys.
    pub leases: Vec<(LeaseId, LeaseTerms, Vec<Bytes>)>,
    /// The waiting commands, grouped by contender. Each tuple holds the contender's key, its lease and the
    /// commands.
    pub waits: Vec<(Bytes, LeaseId, Vec<CommandTicket>)>,
}

/// The answer to a command or a query.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub struct StoreAnswer {
    /// The revision of the store when the answer was given.
    pub revision: Revision,
    /// The reply.
    pub reply: CommandOutcome,
}

/// The result of a put, a delete or a read, either on its own or as a step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub enum OperationOutcome {
    /// The key is set.
    #[tag(1)]
    Put {
        /// The previous entry, if the command asked for it.
        previous: Option<KeyEntry>,
    },
    /// The keys are deleted.
    #[tag(2)]
    Deleted {
        /// The number of keys that were deleted.
        count: u64,
        /// The deleted entries, if the command asked for them.
        previous: Vec<KeyEntry>,
    },
    /// The entries that were read.
    #[tag(3)]
    Range {
        /// The entries, in the order that the query asked for.
        entries: Vec<KeyEntry>,
        /// Whether more entries match, but were left out because of the limit or the maximum answer size.
        more: bool,
        /// The total number of matching entries. If the query has a limit, this is only the number of
        /// returned entries, plus one if there are more.
        count: u64,
    },
}

/// A reply of the store.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub enum CommandOutcome {
    /// The result of a single put, delete or read outside a transaction.
    #[tag(1)]
    Done(OperationOutcome),
    /// The result of a transaction.
    #[tag(2)]
    Transaction {
        /// Whether all conditions held.
        succeeded: bool,
        /// The result of each step of the branch that was executed.
        results: Vec<OperationOutcome>,
    },
    /// The result of a compare-and-swap.
    #[tag(3)]
    Swapped {
        /// Whether the key was as expected, and was set or deleted.
        swapped: bool,
        /// The entry before the command, if the key existed.
        previous: Option<KeyEntry>,
    },
    /// The lease was created.
    #[tag(4)]
    Granted {
        /// The lease's id.
        lease: LeaseId,
        /// Identifies the holder's current connection. If that connection is lost, the lease ends only if the
        /// holder has not reconnected in the meantime.
        attachment: u64,
    },
    /// The lease has ended.
    #[tag(5)]
    Revoked {
        /// The number of keys that were deleted with the lease.
        count: u64,
    },
    /// The new connection of the lease's holder was recorded.
    #[tag(6)]
    Attached {
        /// Identifies the holder's current connection, as in [`CommandOutcome::Granted`].
        attachment: u64,
    },
    /// History was compacted.
    #[tag(7)]
    Compacted {
        /// The oldest revision that can still be read.
        revision: Revision,
    },
    /// The lease holds the lock or leads the election.
    #[tag(8)]
    Locked {
        /// The key of the lease's contender in the queue.
        key: Bytes,
        /// The fencing token, which is the revision that created `key`. It is greater than the tokens of all previous
        /// holders.
        token: Revision,
    },
    /// Another lease holds the lock, and the command was not queued.
    #[tag(9)]
    Held {
        /// The fencing token of the lock's current holder.
        token: Revision,
    },
    /// The lease is no longer in the queue.
    #[tag(10)]
    Released {
        /// Whether this lease was in the queue.
        was_queued: bool,
    },
    /// The time to live and the keys of a lease.
    #[tag(11)]
    Lease {
        /// The time to live if the lease is not renewed. Only the leader knows how much of it is left.
        ttl: Duration,
        /// The keys of the lease, as many as fit into an answer.
        keys: Vec<Bytes>,
    },
    /// The ids of all leases, as many as fit into an answer.
    #[tag(12)]
    Leases(Vec<LeaseId>),
    /// The store's size statistics, out-of-space alarm state and digest.
    #[tag(13)]
    Status(StoreStatus),
    /// The events of the watched keys, in the order of their revisions and, within a revision, of their keys.
    /// The events of one revision always come together.
    #[tag(14)]
    Events {
        /// The events.
        events: Vec<KeyEvent>,
        /// The revision from which to ask for more events. When a member pushes events to a subscribed
        /// client, 0 means that a large answer was split and continues in the next reply.
        next: Revision,
    },
    /// The out-of-space alarm is cleared.
    #[tag(15)]
    Disarmed,
    /// The command or query was refused, and nothing changed.
    #[tag(16)]
    Refused(StoreRefusal),
    /// The roles do not allow the caller to make this request, and nothing changed. Members convert this
    /// outcome into an error that clients of any release can understand.
    #[tag(17)]
    Denied {
        /// The right that the caller lacks.
        right: Right,
        /// The key, range start or lock name that the request refers to; empty if there is none.
        key: Bytes,
    },
    /// The result of a request for an item of a work queue.
    #[tag(18)]
    Offer(WorkOffer),
    /// The puts of a batch that failed, each with its position. The others have consecutive revisions, the last of
    /// which is the answer's.
    #[tag(19)]
    Batch(Vec<(u64, PutFailure)>),
    /// The remaining time of a key.
    #[tag(20)]
    TimeToLive {
        /// Whether the key exists.
        exists: bool,
        /// The time until its deadline, if it has one. For a key of a lease that is renewed, the lease's whole time.
        left: Option<Duration>,
    },
    /// The random number that tells this cluster from all others, or 0 if it has none yet.
    #[tag(21)]
    Identity(u64),
    /// The result of [`Store::clock_lead`](super::Store::clock_lead), in two's complement.
    #[tag(22)]
    ClockLead(u64),
    /// The time of the log, or `None` if [`CommandOutcome::ClockLead`] gives its date.
    #[tag(23)]
    UndatedTime(Option<u64>),
    /// The decision of a rate limit.
    #[tag(24)]
    RateLimit(RateDecision),
    /// The items that a consumer has finished and taken.
    #[tag(25)]
    Work(Box<WorkBatch>),
    /// The counts of a queue's tasks.
    #[tag(26)]
    Tasks(Vec<TaskCounts>),
    /// What depends on a job.
    #[tag(27)]
    Links(JobLinks),
    /// What a command has done to a queue.
    #[tag(28)]
    Queue(Box<QueueReply>),
    /// The answer to a question about a queue.
    #[tag(29)]
    QueueAnswer(Box<QueueAnswer>),
    /// A worker of 0.11.0 has asked for jobs, and nothing changed. Members convert this outcome into an error that the
    /// worker logs.
    #[tag(30)]
    OutdatedWorker,
}

/// Why a put of a batch has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub enum PutFailure {
    /// As [`CommandOutcome::Refused`].
    #[tag(1)]
    Refused(StoreRefusal),
    /// As [`CommandOutcome::Denied`].
    #[tag(2)]
    Denied {
        /// The right that the caller lacks.
        right: Right,
        /// The key of the put.
        key: Bytes,
    },
    /// The message for the caller, with which a member has replaced [`PutFailure::Denied`].
    #[tag(3)]
    Unauthorized(String),
}

/// Why the store refuses a command or a query. Nothing changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error, Wire)]
pub enum StoreRefusal {
    /// The bytes do not encode a command or a query.
    #[error("the request is malformed")]
    #[tag(1)]
    Malformed,
    /// The requested history was compacted.
    #[error("the requested revision was compacted; history begins at revision {revision}")]
    #[tag(2)]
    Compacted {
        /// The earliest revision that can be read.
        revision: Revision,
    },
    /// The store has not reached the requested revision yet.
    #[error("the requested revision does not exist yet; the latest revision is {revision}")]
    #[tag(3)]
    Future {
        /// The current revision.
        revision: Revision,
    },
    /// The store is full, or the command would exceed its quota.
    #[error(
        "the store may hold at most {limit} bytes: delete keys, or raise the quota. If the members keep all history, \
         compact it as well"
    )]
    #[tag(4)]
    Quota {
        /// The store's quota, in bytes.
        limit: u64,
    },
    /// The command, or its answer, is too large.
    #[error("the request or its answer has {bytes} bytes; at most {limit} are allowed")]
    #[tag(5)]
    TooLarge {
        /// The size of the command or of the answer, in bytes.
        bytes: u64,
        /// The maximum size that is allowed, in bytes.
        limit: u64,
    },
    /// The transaction has too many steps or conditions.
    #[error("the transaction has {count} conditions or steps; at most {limit} are allowed")]
    #[tag(6)]
    TooMany {
        /// The number of steps or conditions.
        count: u64,
        /// The maximum number that is allowed.
        limit: u64,
    },
    /// Two steps of one branch set the same key, or one sets and the other deletes it.
    #[error("two steps of a transaction change the same key")]
    #[tag(7)]
    DuplicateKey,
    /// A key is empty.
    #[error("a key must not be empty")]
    #[tag(8)]
    EmptyKey,
    /// A key is in the range that is reserved for lock and election queues.
    #[error(
        "a key must not begin with a zero byte and \"queue/\": these keys are reserved for locks and \
         elections"
    )]
    #[tag(13)]
    ReservedKey,
    /// The command asks to keep a key's value or lease, but the key does not exist.
    #[error("the key does not exist")]
    #[tag(9)]
    KeyNotFound,
    /// The lease does not exist, or has ended.
    #[error("the lease does not exist, or has expired")]
    #[tag(10)]
    LeaseNotFound,
    /// The semaphore is in use with a different number of permits.
    #[error("the semaphore is in use with {permits} permits: all its users must name the same number")]
    #[tag(14)]
    Permits {
        /// The number of permits that the semaphore's current users specified.
        permits: u64,
    },
    /// A lease with this id already exists.
    #[error("a lease with this id already exists")]
    #[tag(11)]
    LeaseExists,
    /// The time to live of a lease or a key is zero or too long.
    #[error("a time to live must be positive, and below a hundred years")]
    #[tag(12)]
    BadTtl,
    /// The new roles would take away the caller's own right to change the roles.
    #[error("these roles would lock this client out: grant its name the right to administer first")]
    #[tag(15)]
    LockedOut,
    /// The caller's rights have changed, so the watch would no longer cover the same keys.
    #[error(
        "the keys that this client may read have changed before revision {revision}: read them anew, and watch from \
         there"
    )]
    #[tag(16)]
    RightsChanged {
        /// The earliest revision from which the client can watch.
        revision: Revision,
    },
    /// A rate limit cannot decide the request.
    #[error("{0}")]
    #[tag(17)]
    RateLimit(RateError),
}

impl KeyEntry {
    /// Returns the time of the log at which the key expires, if it has a deadline of its own.
    pub const fn deadline(&self) -> Option<Milliseconds> {
        super::deadlines::deadline_in(self.lease)
    }

    /// Returns this entry with a deadline in place of its lease, or with neither.
    #[must_use]
    pub fn with_deadline(self, deadline: Option<Milliseconds>) -> Self {
        Self { lease: deadline.map_or(0, super::deadlines::field_of), ..self }
    }
}

impl KeyEvent {
    /// Returns approximately how many bytes the event takes, in memory or encoded.
    pub fn weight(&self) -> usize {
        let entries = std::iter::once(&self.entry).chain(&self.previous);
        entries.map(|entry| size_of::<Self>() + entry.key.len() + entry.value.len()).sum()
    }
}

impl StoreQuery {
    /// Sets `now` in an encoded `RateLimit`, so that no client's clock matters.
    pub fn set_time(query: &mut Bytes, time: impl FnOnce() -> Milliseconds) {
        if matches!(query[..], [12, ..])
            && let Ok(Self::RateLimit { key, limit, cost, .. }) =
                Self::from_bytes(query.clone(), super::VERSION)
        {
            *query = Self::RateLimit { key, limit, cost, now: time() }.to_bytes();
        }
    }
}

impl StoreCommand {
    /// Returns whether this command needs a semantics version above `semantics`. Such a command is refused as
    /// malformed, because earlier releases cannot decode it. Commands added in versions 2 to 5 are not
    /// checked here but during execution, as in the releases that added them.
    pub(super) fn is_too_new(&self, semantics: u16) -> bool {
        let expires =
            |step: &StoreOperation| matches!(step, StoreOperation::Put(Put { lease: PutLease::For(_), .. }));
        match self {
            Self::Put(Put { lease: PutLease::For(_), .. })
            | Self::CompareAndSwap { lease: PutLease::For(_), .. }
            | Self::TimeToLive(_) => semantics < super::DEADLINES_FROM,
            Self::Transaction { success, failure, .. } => {
                semantics < super::DEADLINES_FROM && success.iter().chain(failure).any(expires)
            }
            Self::TakeItem { .. } | Self::ReturnItem { .. } | Self::HeldItems { .. } => {
                semantics < super::ITEMS_FROM
            }
            Self::RateLimit { .. } => semantics < super::RATE_LIMITS_FROM,
            Self::ExchangeItems { .. } | Self::AddItems { .. } => semantics < super::SCHEDULER_FROM,
            Self::Queue { .. } => semantics < super::JOBS_FROM,
            Self::PutMany(_) => semantics < super::BATCHES_FROM,
            _ => false,
        }
    }

    /// Returns whether an encoded command creates a lease. Reads only the command's tag.
    pub const fn is_grant(command: &[u8]) -> bool {
        matches!(command, [5, ..])
    }

    /// Sets `home` to 0 in an encoded `Grant` or `Attach`, so that the lease is not tied to a member's process.
    pub fn clear_home(command: &mut Bytes) {
        if matches!(command[..], [5 | 7, ..])
            && let Ok(mut decoded) = Self::from_bytes(command.clone(), super::VERSION)
            && let Self::Grant { home, .. } | Self::Attach { home, .. } = &mut decoded
            && *home != super::LeaseTerms::NO_HOLDER
            && std::mem::take(home) != 0
        {
            *command = decoded.to_bytes();
        }
    }

    /// Returns whether an encoded command is a deletion, a transaction, a revocation or a compaction. Reads only its tag.
    pub(super) const fn may_touch_many_keys(command: &[u8]) -> bool {
        matches!(command, [2 | 3 | 6 | 8, ..])
    }

    /// Returns the semantics version that an encoded command needs, if that is a recent one. Reads only its tag.
    pub const fn recent_semantics(command: &[u8]) -> Option<u16> {
        match command {
            [19, ..] => Some(super::RATE_LIMITS_FROM),
            [20, ..] => Some(super::SCHEDULER_FROM),
            [22, ..] => Some(super::JOBS_FROM),
            _ => None,
        }
    }

    /// Returns whether an encoded command changes a queue. Reads only the command's tag.
    pub const fn is_of_queue(command: &[u8]) -> bool {
        matches!(command, [22, ..])
    }

    /// Returns false unless an encoded command ends as a [take that waits](super::Take::waits) does.
    pub const fn may_be_waiting_take(command: &[u8]) -> bool {
        matches!(command, [22, .., 1])
    }

    /// Returns whether an encoded command queues for a lock. Reads only the command's tag.
    pub const fn is_acquire(command: &[u8]) -> bool {
        matches!(command, [9 | 12, ..])
    }
}

impl StoreQuery {
    /// Returns whether an encoded query asks for events. Reads only the query's tag.
    pub const fn is_watch(query: &[u8]) -> bool {
        matches!(query, [6, ..])
    }

    /// Returns whether an encoded query asks for the cluster's identity. Reads only the query's tag.
    pub const fn is_identity(query: &[u8]) -> bool {
        matches!(query, [7, ..])
    }
}

impl KeyRange {
    /// Returns the range of all keys.
    pub const fn all() -> Self {
        Self::From(Bytes::new())
    }

    /// Returns the range of the keys that begin with `prefix`.
    pub fn prefix(prefix: Bytes) -> Self {
        // If the prefix is empty or all its bytes are 255, the range has no upper bound.
        let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else { return Self::From(prefix) };
        let mut end = prefix[..=last].to_vec();
        end[last] += 1;
        Self::Between(prefix, end.into())
    }

    /// Returns the first key of the range.
    pub const fn start(&self) -> &Bytes {
        let (Self::One(start) | Self::Between(start, _) | Self::From(start)) = self;
        start
    }

    /// Returns whether the range contains a key.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => one == key,
            Self::Between(start, end) => &start[..] <= key && key < &end[..],
            Self::From(start) => &start[..] <= key,
        }
    }
}

impl RangeQuery {
    /// Returns a query for the current entries of a range, in the order of their keys.
    pub const fn of(keys: KeyRange) -> Self {
        Self {
            keys,
            past: ReadAt::Now,
            limit: 0,
            sort: Sort { by: EntryField::Key, order: SortDirection::Ascending },
            keys_only: false,
            count_only: false,
            modified: None,
            created: None,
        }
    }

    /// Returns a query for the current entry of a single key.
    pub const fn one(key: Bytes) -> Self {
        Self::of(KeyRange::One(key))
    }
}

/// The flag for `WatchQuery::wait`. The last byte of an encoded watch holds this flag and `NO_PLACES`.
const WAIT: u8 = 1;
/// The flag for a watch that leaves out the contenders (queue keys) of locks and elections. Semantics version 1
/// lacks this flag, so its watches always report those keys.
const NO_PLACES: u8 = 2;

impl Encode for WatchQuery {
    fn encode(&self, out: &mut Vec<u8>) {
        let Self { keys, from, previous, wait, places } = self;
        keys.encode(out);
        from.encode(out);
        previous.encode(out);
        out.push(if *wait { WAIT } else { 0 } | if *places { 0 } else { NO_PLACES });
    }
}

impl Decode for WatchQuery {
    const SIZE_MIN: usize = KeyRange::SIZE_MIN + u64::SIZE_MIN + 2 * bool::SIZE_MIN;

    fn decode(input: &mut WireReader) -> Result<Self, Malformed> {
        let keys = KeyRange::decode(input)?;
        let from = input.u64()?;
        let previous = input.bool()?;
        let how = input.u8()?;
        if how > WAIT | NO_PLACES {
            return Err(input.malformed("how to watch before this"));
        }
        Ok(Self { keys, from, previous, wait: how & WAIT != 0, places: how & NO_PLACES == 0 })
    }
}

impl CommandOutcome {
    /// Returns the answer to a read that found exactly these entries.
    pub(super) fn of_entries(entries: Vec<KeyEntry>) -> Self {
        Self::Done(OperationOutcome::Range { count: entries.len() as u64, entries, more: false })
    }
}

impl Put {
    /// Returns a command that sets `key` to `value`, without a lease.
    pub const fn new(key: Bytes, value: Bytes) -> Self {
        Self { key, value: Some(value), lease: PutLease::None, previous: false }
    }
}

impl StoreAnswer {
    /// Decodes an answer only if it may hold a denial: [`CommandOutcome::Denied`], [`CommandOutcome::Batch`] or
    /// [`CommandOutcome::OutdatedWorker`].
    #[inline]
    pub fn with_denials(answer: &Bytes) -> Option<Self> {
        // The reply's tag comes right after the revision.
        answer.get(size_of::<Revision>()).filter(|tag| matches!(tag, 17 | 19 | 30))?;
        Self::from_bytes(answer.clone(), super::VERSION).ok()
    }

    /// Returns the reason for the refusal, if the store refused the request.
    pub const fn refusal(&self) -> Option<StoreRefusal> {
        match self.reply {
            CommandOutcome::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }
}

/// Returns the key of a lease's contender in a lock's queue. This key format applies only to
/// [semantics version](super::SEMANTICS) 1.
pub fn lock_key(name: &[u8], lease: LeaseId) -> Bytes {
    [name, format!("/{lease:x}").as_bytes()].concat().into()
}
