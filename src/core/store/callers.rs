//! The caller of a request, and whether the [roles](super::roles) allow the request.
//!
//! The member to which a client is connected knows the client's identity, and prepends it to the client's
//! command as a header. So the log records the caller, and every member makes the same decision when it
//! applies the command.
//!
//! ```text
//!   255 │ is trusted u8 │ milliseconds since 1970 u64 │ length u8 │ name │ command or query
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::contenders::is_contender_key;
use super::roles::{ROLES_KEY, Right, Roles, UserRights};
use super::{
    CommandOutcome, KeyRange, LeaseId, Put, PutLease, RangeQuery, Refusable, Store, StoreCommand,
    StoreOperation, StoreQuery, StoreRefusal, WatchQuery,
};

/// The first [semantics version](super::SEMANTICS) in which commands may identify their caller.
pub const CALLERS_FROM: u16 = 4;
/// The maximum size of the header that names a caller, in bytes.
pub const CALLER_BYTES_MAX: usize = FIXED + NAME_BYTES_MAX;

/// The first byte of the header. No command or query uses it as a tag.
const MARK: u8 = 255;
const FIXED: usize = 11;
const NAME_BYTES_MAX: usize = 255;

/// A client's identity, as authenticated by the member that the client is connected to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The name in the client's certificate or secret; empty if there is none.
    pub name: String,
    /// Whether the caller has a member's credentials. If so, roles do not restrict it.
    pub is_trusted: bool,
}

/// The hash of a user's name. The default, 0, means no user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct UserId(pub(super) u64);

/// A copy of the leases' owners, by which a member authorizes renewals while another thread has the store. It is `None`
/// if roles are off.
#[derive(Debug, Default)]
pub struct LeaseOwners(Option<BTreeMap<LeaseId, UserId>>);

/// The header that precedes a request and names its caller.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallerHeader<'a> {
    pub(super) name: &'a [u8],
    pub(super) user: ServedUser,
    /// When the member received the request, by its own clock.
    pub(super) milliseconds: u64,
}

/// The caller of the request that the store is executing. The default is the member itself.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ServedUser {
    pub(super) id: UserId,
    /// Whether the caller is subject to the roles.
    pub(super) is_limited: bool,
}

/// The right that a caller lacks, and the key or lock name to which it applies.
type Denial = (Right, Bytes);

impl UserId {
    #[inline]
    pub(super) fn of(name: &[u8]) -> Self {
        // The lowest bit is set so that the id is never 0, which means no user.
        Self(xxh3_64(name) | 1)
    }

    fn may_use_lease_of(self, owner: Self) -> bool {
        owner == self || owner == Self::default()
    }
}

impl Caller {
    /// Prepends this caller's header to an encoded command or query, and returns the result.
    pub fn with_header(&self, request: &[u8], milliseconds: u64) -> Bytes {
        let name = self.short_name();
        let head = [MARK, u8::from(self.is_trusted)];
        [&head[..], &milliseconds.to_le_bytes(), &[name.len() as u8], name, request].concat().into()
    }

    /// Returns whether a request begins with a caller's header, which only members may write.
    pub fn is_in(request: &[u8]) -> bool {
        request.first() == Some(&MARK)
    }

    /// Describes the caller, for use in messages.
    pub fn described(&self) -> String {
        let name = &self.name;
        if name.is_empty() { "a client without a name".to_owned() } else { format!("the client {name:?}") }
    }

    fn short_name(&self) -> &[u8] {
        // The header has one byte for the length.
        &self.name.as_bytes()[..self.name.len().min(NAME_BYTES_MAX)]
    }

    fn served(&self) -> ServedUser {
        // Use the truncated name, as the header does. The id then matches the one that the store computes
        // from the header in the log.
        ServedUser { id: UserId::of(self.short_name()), is_limited: !self.is_trusted }
    }
}

impl LeaseOwners {
    /// Returns whether the copy shows that a caller may use a lease. If not, [`Store::may_use_lease`] decides.
    pub fn allows(&self, caller: &Caller, lease: LeaseId) -> bool {
        let Some(owners) = &self.0 else { return true };
        caller.is_trusted
            || owners.get(&lease).is_some_and(|owner| caller.served().id.may_use_lease_of(*owner))
    }
}

impl<'a> CallerHeader<'a> {
    /// Splits a request into its header and the rest. Returns `None` if there is no header.
    #[inline]
    pub(super) fn split(request: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (&[MARK, is_trusted, time @ .., length], rest) = request.split_first_chunk::<FIXED>()? else {
            return None;
        };
        let (name, rest) = rest.split_at_checked(usize::from(length))?;
        let user = ServedUser { id: UserId::of(name), is_limited: is_trusted != 1 };
        Some((Self { name, user, milliseconds: u64::from_le_bytes(time) }, rest))
    }
}

impl Store {
    /// Returns whether roles are enabled.
    pub const fn has_roles(&self) -> bool {
        self.roles.is_on
    }

    /// Returns whether a caller may do everything.
    pub fn may_administer(&self, caller: &Caller) -> bool {
        self.limits_of(caller.served()).is_none()
    }

    /// Returns whether a caller may renew or end a lease.
    pub fn may_use_lease(&self, caller: &Caller, lease: LeaseId) -> bool {
        self.may_administer(caller) || self.check_lease(caller.served().id, lease).is_ok()
    }

    /// Returns a copy of the leases' owners.
    pub fn lease_owners(&self) -> LeaseOwners {
        let owners = || self.leases.iter().map(|(id, lease)| (*id, lease.owner)).collect();
        LeaseOwners(self.has_roles().then(owners))
    }

    /// Returns a user's rights; `None` if the user is unrestricted.
    #[inline]
    pub(super) fn limits_of(&self, user: ServedUser) -> Option<&UserRights> {
        if user.is_limited { self.roles.limits(user.id) } else { None }
    }

    /// Returns a denial if the roles do not allow the current caller to execute this command.
    #[inline]
    pub(super) fn deny_command(&self, command: &StoreCommand) -> Option<CommandOutcome> {
        let (right, key) = self.check_command(self.limits_of(self.served)?, command).err()?;
        Some(CommandOutcome::Denied { right, key })
    }

    /// Returns a denial if the roles do not allow the current caller to run this query.
    #[inline]
    pub(super) fn deny_query(&self, query: &StoreQuery) -> Option<CommandOutcome> {
        let user = self.limits_of(self.served)?;
        let checked = match query {
            StoreQuery::Range(range) => check_range(user, range),
            StoreQuery::Holder(name) => require(user.sees_queue(name), Right::Read, name),
            StoreQuery::Tasks { queue, .. }
            | StoreQuery::Links { queue, .. }
            | StoreQuery::Queue { queue, .. } => {
                require(user.read.cover(&KeyRange::prefix(queue.clone())), Right::Read, queue)
            }
            StoreQuery::RateLimit { key, .. } => check_reading(user, &KeyRange::One(key.clone())),
            StoreQuery::Lease(lease) => self.check_lease(self.served.id, *lease),
            // Only administrators may list the leases, because the list includes the leases of other users.
            StoreQuery::Leases => require(false, Right::Administer, &Bytes::new()),
            StoreQuery::Status | StoreQuery::Identity | StoreQuery::ClockLead | StoreQuery::UndatedTime => {
                Ok(())
            }
            StoreQuery::Watch(watch) if sees_queue(user, watch) => Ok(()),
            StoreQuery::Watch(watch) => check_reading(user, &watch.keys),
        };
        checked.err().map(|(right, key)| CommandOutcome::Denied { right, key })
    }

    /// Refuses a watch if the caller's read access to the watched range has changed since the watch's start
    /// revision. Otherwise a client's cached copy of these keys would silently become wrong.
    pub(super) fn check_continuity(&self, watch: &WatchQuery) -> Refusable<()> {
        // Single-key watches need no check here: they are denied outright if the caller may not read the key.
        let is_range = self.served.is_limited && watch.from > 0 && !matches!(watch.keys, KeyRange::One(_));
        let Some(slot) = is_range.then(|| self.history.slot_of(ROLES_KEY)).flatten() else { return Ok(()) };
        let now = self.limits_of(self.served);
        let is_of_queue = watch.places && now.is_none_or(|user| sees_queue(user, watch));
        if slot.latest.mod_revision < watch.from || is_of_queue {
            return Ok(());
        }
        let earlier =
            slot.at(watch.from - 1).and_then(|version| Roles::parse(version.value())).unwrap_or_default();
        let [before, now] = [earlier.limits(self.served.id), now].map(|user| user?.read.within(&watch.keys));
        // If the caller previously had no access to these keys, it has no cached copy that could become wrong.
        if before == now || before.is_some_and(|prefixes| prefixes.is_empty()) {
            return Ok(());
        }
        Err(StoreRefusal::RightsChanged { revision: slot.latest.mod_revision + 1 })
    }

    fn check_command(&self, user: &UserRights, command: &StoreCommand) -> Result<(), Denial> {
        let nothing = &Bytes::new();
        match command {
            StoreCommand::Put(put) => self.check_put(user, put),
            StoreCommand::Delete { keys, previous } => check_change(user, keys, *previous),
            StoreCommand::Transaction { compares, success, failure } => {
                // A condition reveals information about every key in its range, so the user must be allowed
                // to read them all.
                for keys in compares.iter().map(|compare| &compare.keys) {
                    let is_seen = matches!(keys, KeyRange::One(key) if user.sees(key));
                    require(is_seen || user.read.cover(keys), Right::Read, keys.start())?;
                }
                // Check both branches, because the conditions have not been evaluated yet.
                success.iter().chain(failure).try_for_each(|step| match step {
                    StoreOperation::Put(put) => self.check_put(user, put),
                    StoreOperation::Delete { keys, previous } => check_change(user, keys, *previous),
                    StoreOperation::Range(range) => check_range(user, range),
                })
            }
            StoreCommand::CompareAndSwap { key, lease, .. } => {
                // A swap always returns the previous entry, so it needs the right to read, too.
                self.check_put(user, &Put { key: key.clone(), value: None, lease: *lease, previous: true })
            }
            // Only users who may write keys or take locks get a lease. For others it would just waste space.
            StoreCommand::Grant { .. } => {
                require(!user.write.is_empty() || !user.lock.is_empty(), Right::Lock, nothing)
            }
            // Check only who owns the lease, so that a user who has lost access to a lock can still release it.
            StoreCommand::Revoke { lease }
            | StoreCommand::Attach { lease, .. }
            | StoreCommand::Release { lease, .. } => self.check_lease(self.served.id, *lease),
            StoreCommand::Acquire { name, lease, .. } | StoreCommand::AcquireFor { name, lease, .. } => {
                require(user.lock.contain(name), Right::Lock, name)?;
                self.check_lease(self.served.id, *lease)
            }
            StoreCommand::Claim { queue, .. }
            | StoreCommand::TakeItem { queue, .. }
            | StoreCommand::ReturnItem { queue, .. }
            | StoreCommand::HeldItems { queue, .. }
            | StoreCommand::AddItems { queue, .. }
            | StoreCommand::ExchangeItems { queue, .. } => {
                check_change(user, &KeyRange::prefix(queue.clone()), true)
            }
            StoreCommand::Queue { queue, command } => {
                check_change(user, &KeyRange::prefix(queue.clone()), !command.action.only_adds())
            }
            StoreCommand::TimeToLive(key) => check_reading(user, &KeyRange::One(key.clone())),
            // The decision tells something of the key's value, so it needs the right to read, too.
            StoreCommand::RateLimit { key, .. } => self.check_put(
                user,
                &Put { key: key.clone(), value: None, lease: PutLease::None, previous: true },
            ),
            // Each put of a batch is checked when it is executed.
            StoreCommand::PutMany(_) => Ok(()),
            StoreCommand::Compact { .. } | StoreCommand::Disarm => require(false, Right::Administer, nothing),
        }
    }

    fn check_put(&self, user: &UserRights, put: &Put) -> Result<(), Denial> {
        require(!is_contender_key(&put.key), Right::Administer, &put.key)?;
        require(user.write.contain(&put.key), Right::Write, &put.key)?;
        require(!put.previous || user.read.contain(&put.key), Right::Read, &put.key)?;
        // Lease ids are easy to guess, so only the user who created a lease may use it.
        if let PutLease::With(lease) = put.lease { self.check_lease(self.served.id, lease) } else { Ok(()) }
    }

    /// Checks that a user may use a lease. A lease has no owner if it was created before commands began to
    /// carry a caller header.
    fn check_lease(&self, user: UserId, lease: LeaseId) -> Result<(), Denial> {
        // A lease that does not exist passes the check, so that its former holder is told that it has ended.
        let owner = self.leases.get(&lease).map_or(user, |lease| lease.owner);
        require(user.may_use_lease_of(owner), Right::Lease, &Bytes::new())
    }
}

#[inline]
fn require(is_allowed: bool, right: Right, key: &Bytes) -> Result<(), Denial> {
    if is_allowed { Ok(()) } else { Err((right, key.clone())) }
}

fn check_change(user: &UserRights, keys: &KeyRange, previous: bool) -> Result<(), Denial> {
    // Only administrators may delete a contender (a key in a lock's queue), because its holder would lose the lock.
    // Only the range's start is checked, because a deletion that starts at an ordinary key skips all contenders.
    require(!is_contender_key(keys.start()), Right::Administer, keys.start())?;
    // A read skips forbidden keys, but a deletion is denied if its range has any. Otherwise the caller would
    // believe that the whole range was deleted.
    require(user.write.cover(keys), Right::Write, keys.start())?;
    require(!previous || user.read.cover(keys), Right::Read, keys.start())
}

fn check_range(user: &UserRights, range: &RangeQuery) -> Result<(), Denial> {
    // A count-only query for the key `\0` needs no rights. Clients send one on each reconnect to learn the revision.
    let is_probe = range.count_only && matches!(&range.keys, KeyRange::One(key) if key[..] == [0]);
    if is_probe { Ok(()) } else { check_reading(user, &range.keys) }
}

/// Returns whether `watch` targets the queue of a lock or an election, and the user may see that queue.
fn sees_queue(user: &UserRights, watch: &WatchQuery) -> bool {
    watch.places && watch.keys.start().strip_suffix(b"/").is_some_and(|name| user.sees_queue(name))
}

/// Checks that the user may read at least some of the keys. Forbidden keys are left out of the answer. If the
/// whole range is forbidden, the read is denied, because an empty answer would be misleading.
fn check_reading(user: &UserRights, keys: &KeyRange) -> Result<(), Denial> {
    let start = keys.start();
    if is_contender_key(start) {
        return require(!matches!(keys, KeyRange::One(_)) || user.sees(start), Right::Administer, start);
    }
    require(user.read.overlap(keys), Right::Read, start)
}
