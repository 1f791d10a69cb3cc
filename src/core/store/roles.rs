//! Roles define which key prefixes each user may read, write and lock, and which users are administrators.
//!
//! The roles are stored in one reserved key, [`ROLES_KEY`]. So snapshots and backups include them, and they
//! are changed with an ordinary compare-and-swap. The value is text: `on` or `off`, then one rule per line.
//!
//! ```text
//!   on
//!   rw 6a6f62732f ann        the rights (read, write, lock, administer), the prefix in hexadecimal, the name
//!   a  ops
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_macros::Wire;

use super::KeyRange;
use super::callers::UserId;
use super::contenders::{Contender, is_contender_key};

/// The key that holds the roles. It is in the key range reserved for lock queues, for two reasons. First, no release
/// lets clients store their own data there. Second, requests that read, watch or delete all keys skip that range.
pub const ROLES_KEY: &[u8] = b"\0queue/roles";

/// A right that a request may require.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire)]
pub enum Right {
    /// To read and to watch keys.
    #[tag(1)]
    Read,
    /// To set and to delete keys.
    #[tag(2)]
    Write,
    /// To acquire locks and permits, and to take part in elections.
    #[tag(3)]
    Lock,
    /// To do anything, including changing the roles or the members.
    #[tag(4)]
    Administer,
    /// To use a lease. Only the user who created the lease has this right.
    #[tag(5)]
    Lease,
}

impl Right {
    /// Returns the name of this right in audit files. These names must never change.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Lock => "lock",
            Self::Administer => "administer",
            Self::Lease => "lease",
        }
    }
}

/// The rights of all users.
#[derive(Clone, Debug, Default)]
pub(super) struct Roles {
    pub(super) is_on: bool,
    users: BTreeMap<UserId, UserRights>,
    /// The empty set of rights, for users that no rule mentions.
    nothing: UserRights,
}

/// The rights of one user.
#[derive(Clone, Debug, Default)]
pub(super) struct UserRights {
    pub(super) administers: bool,
    pub(super) read: Prefixes,
    pub(super) write: Prefixes,
    pub(super) lock: Prefixes,
}

/// A sorted list of prefixes, in which no prefix starts with another. So the only prefix that can match a key
/// is the last one that is less than or equal to the key.
#[derive(Clone, Debug, Default)]
pub(super) struct Prefixes(Vec<Bytes>);

impl Roles {
    /// Reads the value of [`ROLES_KEY`]. Returns `None` if it is malformed.
    pub(super) fn parse(value: &[u8]) -> Option<Self> {
        let mut lines = std::str::from_utf8(value).ok()?.split('\n');
        let is_on = lines.next().filter(|state| ["on", "off"].contains(state))? == "on";
        let mut users = BTreeMap::<UserId, UserRights>::new();
        for line in lines {
            let (letters, rest) = line.split_once(' ')?;
            // The name comes last, so it may contain spaces.
            let (digits, name) = rest.split_once(' ')?;
            let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
            let prefix: Bytes = (0..digits.len()).step_by(2).map(byte).collect::<Option<Vec<u8>>>()?.into();
            let user = users.entry(UserId::of(name.as_bytes())).or_default();
            for letter in letters.chars() {
                match letter {
                    'r' => user.read.0.push(prefix.clone()),
                    'w' => user.write.0.push(prefix.clone()),
                    'l' => user.lock.0.push(prefix.clone()),
                    'a' => user.administers = true,
                    _ => return None,
                }
            }
        }
        for user in users.values_mut() {
            for Prefixes(prefixes) in [&mut user.read, &mut user.write, &mut user.lock] {
                prefixes.sort();
                // Drop each prefix that starts with a shorter one. Sorting puts them together, so one pass is enough.
                prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
            }
        }
        Some(Self { is_on, users, nothing: UserRights::default() })
    }

    /// Returns a user's rights; `None` if the user is unrestricted.
    #[inline]
    pub(super) fn limits(&self, user: UserId) -> Option<&UserRights> {
        self.is_on.then(|| self.users.get(&user).unwrap_or(&self.nothing)).filter(|user| !user.administers)
    }
}

impl UserRights {
    /// Returns whether the user may read a key. Handles both ordinary keys and the keys of lock queues.
    pub(super) fn sees(&self, key: &[u8]) -> bool {
        if is_contender_key(key) {
            Contender::read(key).is_some_and(|contender| self.sees_queue(contender.name))
        } else {
            self.read.contain(key)
        }
    }

    /// Returns whether the user may know who holds a lock or leads an election.
    pub(super) fn sees_queue(&self, name: &[u8]) -> bool {
        self.lock.contain(name) || self.read.contain(name)
    }
}

impl Prefixes {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether a key begins with one of the prefixes.
    pub(super) fn contain(&self, key: &[u8]) -> bool {
        self.prefix_of(key).is_some()
    }

    /// Returns whether a single prefix covers all keys of a range. No prefix covers the keys of lock queues.
    pub(super) fn cover(&self, keys: &KeyRange) -> bool {
        let start = keys.start();
        let Some(prefix) = self.prefix_of(start).filter(|_| !is_contender_key(start)) else { return false };
        match keys {
            KeyRange::One(_) => true,
            keys => match (KeyRange::prefix(prefix.clone()), keys) {
                (KeyRange::Between(_, limit), KeyRange::Between(_, end)) => *end <= limit,
                // A prefix covers an unbounded range only if the prefix's own key range is unbounded too.
                (covered, _) => matches!(covered, KeyRange::From(_)),
            },
        }
    }

    /// Returns whether any key of a range begins with one of the prefixes.
    pub(super) fn overlap(&self, keys: &KeyRange) -> bool {
        // The range overlaps if its first key matches a prefix, or if the next prefix in sort order lies inside the
        // range.
        let next = self.0.get(self.after(keys.start()));
        self.contain(keys.start()) || next.is_some_and(|prefix| keys.contains(prefix))
    }

    /// Returns the prefixes that overlap a range; `None` if one of them covers the whole range.
    pub(super) fn within(&self, keys: &KeyRange) -> Option<Vec<&Bytes>> {
        let has_any = |prefix: &&Bytes| keys.start().starts_with(prefix) || keys.contains(prefix);
        (!self.cover(keys)).then(|| self.0.iter().filter(has_any).collect())
    }

    fn prefix_of(&self, key: &[u8]) -> Option<&Bytes> {
        self.0[..self.after(key)].last().filter(|prefix| key.starts_with(prefix))
    }

    fn after(&self, key: &[u8]) -> usize {
        self.0.partition_point(|prefix| prefix[..] <= *key)
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(vec![b'a', b'b', 255]), 0..3).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn the_prefix_search_matches_a_linear_scan(
            prefixes in prop::collection::vec(key(), 0..5),
            keys in prop_oneof![
                key().prop_map(KeyRange::One),
                key().prop_map(KeyRange::From),
                key().prop_map(KeyRange::prefix),
                (key(), key()).prop_map(|(one, other)| KeyRange::Between(one, other)),
            ],
            key in key(),
        ) {
            let mut text = "on".to_owned();
            for prefix in &prefixes {
                text += "\nr ";
                prefix.iter().for_each(|byte| write!(text, "{byte:02x}").expect("a string"));
                text += " ann";
            }
            let roles = Roles::parse(text.as_bytes()).expect("roles");
            let read = &roles.limits(UserId::of(b"ann")).expect("no administrator").read;
            let is_allowed = prefixes.iter().any(|prefix| key.starts_with(prefix));
            prop_assert_eq!(read.contain(&key), is_allowed);
            if keys.contains(&key) {
                prop_assert!(is_allowed || !read.cover(&keys));
                prop_assert!(!is_allowed || read.overlap(&keys));
            }
            prop_assert_eq!(read.cover(&KeyRange::prefix(key)), is_allowed);
        }
    }

    #[test]
    fn malformed_roles_are_refused() {
        for text in
            ["", "yes", "on\n", "on\nx  ann", "on\nr 6 ann", "on\nr zz ann", "on\nr ä ann", "on\nr 61"]
        {
            assert!(Roles::parse(text.as_bytes()).is_none(), "{text:?}");
        }
    }
}
