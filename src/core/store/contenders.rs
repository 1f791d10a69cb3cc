//! A *contender* is a holder or a waiter in the queue of a lock, an election or a semaphore. Each contender is a key of
//! the store, so that it is deleted with its lease, and a transaction can require that it exists.
//!
//! One rule decides who holds the lock: **a contender holds the lock as long as no older contender excludes it.** A
//! contender for a plain lock excludes all others. Readers exclude only writers, so they share the lock. New readers
//! cannot overtake a waiting writer. In a semaphore with `n` permits, only the `n` oldest contenders hold one.
//!
//! In version 1 of the store's semantics a contender is an ordinary key, `name/lease`. From version 2 on, contenders
//! have a key range of their own, which queries of ordinary keys leave out:
//!
//! ```text
//!   \0queue/lock/ name \0 lease          \0queue/election/ name \0 lease
//!   \0queue/any/ name \0 lease           from a version 1 client, which does not say which it means
//! ```
//!
//! Version 3 adds `reader`, `writer` and `permit`.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::history::StoreHistory;
use super::versions::KeyHistory;
use super::{KeyRange, LeaseId, LockKind, Revision, lock_key};

/// The key prefix of all contenders in lock queues.
const QUEUES_PREFIX: &[u8] = b"\0queue/";

/// Separates the name from the lease id. A name may contain this byte, but a lease id cannot, so its last occurrence in
/// a key is the separator.
const END: u8 = 0;

impl LockKind {
    const ALL: [Self; 6] = [Self::Any, Self::Lock, Self::Election, Self::Reader, Self::Writer, Self::Permit];

    /// Returns the kinds of lock that the given [semantics version](super::SEMANTICS) supports.
    pub(super) fn of(semantics: u16) -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().take(match semantics {
            1 => 1,
            2 => 3,
            _ => Self::ALL.len(),
        })
    }

    const fn prefix(self) -> &'static [u8] {
        match self {
            Self::Any => b"\0queue/any/",
            Self::Lock => b"\0queue/lock/",
            Self::Election => b"\0queue/election/",
            Self::Reader => b"\0queue/reader/",
            Self::Writer => b"\0queue/writer/",
            Self::Permit => b"\0queue/permit/",
        }
    }

    /// Returns the lock kind with the given name, such as `lock`.
    pub fn named(name: &str) -> Option<Self> {
        let is_it = |prefix: &[u8]| prefix[QUEUES_PREFIX.len()..].strip_suffix(b"/") == Some(name.as_bytes());
        Self::ALL.into_iter().find(|lock_kind| is_it(lock_kind.prefix()))
    }

    /// Returns whether one contender can stand for both lock kinds. The relation is symmetric.
    pub(super) fn covers(self, other: Self) -> bool {
        let either = |lock_kind| matches!(lock_kind, Self::Any | Self::Lock | Self::Election);
        self == other || [self, other].contains(&Self::Any) && either(self) && either(other)
    }

    /// Returns the lock kinds that conflict with this one. For example, `Writer` conflicts with `Reader`.
    pub(super) fn exclusive(self) -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(move |other| match (self, other) {
            // Even a waiting writer blocks the readers behind it, so a stream of readers cannot starve it.
            (Self::Reader, _) => *other == Self::Writer,
            (Self::Writer, Self::Reader) => true,
            _ => self.covers(*other),
        })
    }
}

/// Parses a semaphore's number of permits from the value of one of its contenders.
pub(super) fn permits(value: &[u8]) -> Option<u64> {
    std::str::from_utf8(value).ok()?.parse().ok().filter(|permits| *permits > 0)
}

/// Returns whether a key is in the range that is reserved for lock queues.
pub(super) fn is_contender_key(key: &[u8]) -> bool {
    key.starts_with(QUEUES_PREFIX)
}

/// The parts of a contender's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Contender<'a> {
    pub(super) lock_kind: LockKind,
    pub(super) name: &'a [u8],
    /// The lease's id, in hexadecimal digits.
    lease: &'a [u8],
}

impl<'a> Contender<'a> {
    /// Parses the key of a contender. Returns `None` for ordinary keys.
    pub(super) fn read(key: &'a [u8]) -> Option<Self> {
        if !is_contender_key(key) {
            return None;
        }
        let lock_kind = LockKind::ALL.into_iter().find(|lock_kind| key.starts_with(lock_kind.prefix()))?;
        let rest = &key[lock_kind.prefix().len()..];
        let end = rest.iter().rposition(|byte| *byte == END)?;
        Some(Self { lock_kind, name: &rest[..end], lease: &rest[end + 1..] })
    }

    /// Returns the ordinary key that this contender has in version 1.
    pub(super) fn ordinary_key(self) -> Bytes {
        [self.name, b"/", self.lease].concat().into()
    }
}

/// Returns the key of a lease's contender in the queue of a lock or an election. This key format applies to
/// version 2 of the [semantics](super::SEMANTICS) and later.
pub fn contender_key(lock_kind: LockKind, name: &[u8], lease: LeaseId) -> Bytes {
    [lock_kind.prefix(), name, &[END], format!("{lease:x}").as_bytes()].concat().into()
}

/// Converts the key of a contender from the version 1 format to the format of the reserved range. Returns `None`
/// if `key` is not a contender, that is, if it does not end with the id of its lease.
pub(super) fn contender_of_version_1(key: &[u8], value: &[u8], lease: LeaseId) -> Option<Bytes> {
    let name = key.strip_suffix(format!("/{lease:x}").as_bytes()).filter(|_| lease != 0)?;
    Some(contender_key(lock_kind_of_version_1(value), name, lease))
}

/// Infers the lock kind of a version 1 client's request from the value that it sends. Locks never have a value,
/// so a request with a value is for an election.
pub(super) const fn lock_kind_of_version_1(value: &[u8]) -> LockKind {
    if value.is_empty() { LockKind::Any } else { LockKind::Election }
}

/// Orders contenders from oldest to newest: by the revision that created them, and then by key.
pub(super) type ContenderAge = (Revision, Bytes);

/// The contenders in the queue of one lock name, grouped by lock kind and sorted oldest first.
#[derive(Clone, Debug)]
pub(super) struct Contenders {
    by_lock_kind: [BTreeSet<ContenderAge>; LockKind::ALL.len()],
    /// The semaphore's permit count, which is the same in all its contenders. Meaningless if it has no contenders.
    permits: u64,
}

impl Contenders {
    /// Collects the contenders in the queue of `name` that have one of `lock_kinds`.
    pub(super) fn of(
        history: &StoreHistory,
        semantics: u16,
        name: &[u8],
        lock_kinds: impl IntoIterator<Item = LockKind>,
    ) -> Self {
        // `permits` starts at 1 instead of 0, because `barrier` subtracts one from it.
        let mut contenders = Self { by_lock_kind: Default::default(), permits: 1 };
        for lock_kind in lock_kinds {
            if semantics > 1 {
                let prefix = [lock_kind.prefix(), name, &[END]].concat();
                let start = prefix.len();
                // Skip keys with a further separator. They belong to a longer name that contains a zero byte.
                let slots = history.under(prefix).filter(|slot| !slot.key[start..].contains(&END));
                slots.for_each(|slot| contenders.insert(lock_kind, slot));
            } else if lock_kind == LockKind::Any {
                // In semantics version 1, every key under `name/` counts as a contender, and its lock kind is `Any`.
                history.under([name, b"/"].concat()).for_each(|slot| contenders.insert(lock_kind, slot));
            }
        }
        contenders
    }

    pub(super) fn insert(&mut self, lock_kind: LockKind, slot: &KeyHistory) {
        if lock_kind == LockKind::Permit {
            self.permits = permits(slot.latest.value()).unwrap_or(1);
        }
        self.by_lock_kind[lock_kind as usize].insert((slot.latest.origin().create_revision, slot.read_key()));
    }

    pub(super) fn remove(&mut self, lock_kind: LockKind, slot: &KeyHistory, created: Revision) {
        self.by_lock_kind[lock_kind as usize].remove(&(created, slot.read_key()));
    }

    /// Returns the number of the semaphore's permits, if anybody uses the semaphore.
    pub(super) fn permits(&self) -> Option<u64> {
        (!self.by_lock_kind[LockKind::Permit as usize].is_empty()).then_some(self.permits)
    }

    /// Returns the *barrier*: the oldest contender in the queue that blocks all later requests for `lock_kind`. If
    /// the barrier was itself requested for `lock_kind`, it is the last contender that holds the lock.
    pub(super) fn barrier(&self, lock_kind: LockKind) -> Option<&ContenderAge> {
        // A semaphore's barrier is the contender that takes the last permit. For other kinds of lock, the barrier
        // is the oldest contender that conflicts with `lock_kind`.
        let before = if lock_kind == LockKind::Permit { self.permits as usize - 1 } else { 0 };
        lock_kind.exclusive().filter_map(|other| self.by_lock_kind[other as usize].iter().nth(before)).min()
    }

    /// Returns the contenders that hold the lock: those that no older contender excludes. `unfair` enables a planted
    /// bug, which returns the newest contender instead.
    pub(super) fn holders(&self, unfair: bool) -> impl Iterator<Item = &ContenderAge> {
        let newest = self.by_lock_kind.iter().filter_map(BTreeSet::last).max().filter(|_| unfair);
        let holding = LockKind::ALL.into_iter().filter(move |_| !unfair).flat_map(|lock_kind| {
            let barrier = self.barrier(lock_kind);
            let contenders = self.by_lock_kind[lock_kind as usize].iter();
            // The contenders are sorted oldest first, so the walk ends at the first one that waits.
            contenders.take_while(move |contender| barrier.is_none_or(|barrier| *contender <= barrier))
        });
        newest.into_iter().chain(holding)
    }
}

/// Returns the key of a lease's contender in a lock's or election's queue. The key's format depends on `semantics`.
pub(super) fn key_of(semantics: u16, lock_kind: LockKind, name: &[u8], lease: LeaseId) -> Bytes {
    if semantics == 1 { lock_key(name, lease) } else { contender_key(lock_kind, name, lease) }
}

/// Returns the key ranges that store the queues of the lock and the election called `name`.
pub(super) fn contenders_of(name: &[u8]) -> Vec<KeyRange> {
    let prefix = |lock_kind: LockKind| KeyRange::prefix([lock_kind.prefix(), name, &[END]].concat().into());
    // The ranges are in the order of their keys.
    [LockKind::Any, LockKind::Election, LockKind::Lock].into_iter().map(prefix).collect()
}
