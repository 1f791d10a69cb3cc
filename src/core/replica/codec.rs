//! The encoding of a replica's log entries.

use super::{SessionId, SessionStamp};
use crate::state::{ClockLeap, LeaseId, Milliseconds, Revision};

/// The command in one log entry, which every member applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogCommand<'a> {
    /// A command without a session, applied at most once.
    Plain(&'a [u8]),
    /// A command sent in a session, applied exactly once.
    Stamped(SessionStamp, &'a [u8]),
    /// Opens a session.
    Open,
    /// Closes a session.
    Close(SessionId),
    /// Ends a lease. Proposed by the leader, when the lease has expired or its holder is gone.
    Expire {
        /// The lease to end.
        lease: LeaseId,
        /// The attachment (the holder's connection) that has ended. If the lease has been attached again
        /// since then, this entry has no effect.
        attachment: u64,
    },
    /// Drops the store's history before this revision. The leader proposes this once that history is old.
    Compact(Revision),
    /// Switches to a newer version of the command semantics. Proposed by the leader once all members support it.
    Upgrade {
        /// The semantics version to switch to.
        semantics: u16,
    },
    /// Sets the store's size quota, in bytes. The leader proposes this only if all members support semantics
    /// version [`LOGGED_QUOTA_FROM`](crate::state::LOGGED_QUOTA_FROM).
    Quota(u64),
    /// The time on which most voters' wall clocks agree. Below
    /// [`AGREED_TIME_FROM`](crate::state::AGREED_TIME_FROM), it may be that of the leader's clock alone.
    Clock(Milliseconds),
    /// Stands in for [`LogCommand::Clock`] while the leader knows no agreed time.
    Elapsed {
        /// The time since the previous entry of either kind, as far as the leader's monotonic clock has measured it.
        elapsed: Milliseconds,
        /// A time that the wall clocks have reached, or 0. It gives a new log its first time.
        earliest: Milliseconds,
    },
    /// Precedes a [`LogCommand::Clock`] that may be further ahead of the previous entry than time has elapsed. It has
    /// no effect below [`RATE_LIMITS_FROM`](crate::state::RATE_LIMITS_FROM), and earlier releases skip it.
    Leap(ClockLeap),
    /// Deletes the next slice of the keys that have expired.
    Sweep,
    /// Gives the cluster this identity, unless it has one.
    Identify(u64),
    /// A query whose answer depends on the leader's time.
    Query(&'a [u8]),
}

/// The version of the encoding. A later version appears in a log only once every member supports it.
const VERSION: u8 = 1;
const PLAIN: u8 = 0;
const STAMPED: u8 = 1;
const OPEN: u8 = 2;
const CLOSE: u8 = 3;
const EXPIRE: u8 = 4;
const COMPACT: u8 = 5;
const UPGRADE: u8 = 6;
const QUOTA: u8 = 7;
const CLOCK: u8 = 8;
const IDENTIFY: u8 = 9;
const QUERY: u8 = 10;
const ELAPSED: u8 = 11;
const SWEEP: u8 = 12;
const LEAP: u8 = 13;

/// The maximum size of an entry's header (version, kind and stamp), in bytes. Excludes the command itself.
pub const HEADER_BYTES: usize = 2 + 3 * 8;

impl<'a> LogCommand<'a> {
    /// Appends the entry's bytes to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        // The command comes last and needs no length prefix, because the log stores the length of each entry.
        let mut write = |kind: u8, words: &[u64], rest: &[u8]| {
            out.extend_from_slice(&[VERSION, kind]);
            for word in words {
                out.extend_from_slice(&word.to_le_bytes());
            }
            out.extend_from_slice(rest);
        };
        match *self {
            Self::Plain(command) => write(PLAIN, &[], command),
            Self::Stamped(stamp, command) => {
                write(STAMPED, &[stamp.session, stamp.sequence, stamp.answered_below], command);
            }
            Self::Open => write(OPEN, &[], &[]),
            Self::Close(session) => write(CLOSE, &[session], &[]),
            Self::Expire { lease, attachment } => write(EXPIRE, &[lease, attachment], &[]),
            Self::Compact(revision) => write(COMPACT, &[revision], &[]),
            Self::Upgrade { semantics } => write(UPGRADE, &[], &semantics.to_le_bytes()),
            Self::Quota(bytes) => write(QUOTA, &[bytes], &[]),
            Self::Clock(time) => write(CLOCK, &[time], &[]),
            Self::Elapsed { elapsed, earliest } => write(ELAPSED, &[elapsed, earliest], &[]),
            Self::Leap(leap) => write(LEAP, &[leap.to, leap.elapsed, leap.at_most], &[]),
            Self::Sweep => write(SWEEP, &[], &[]),
            Self::Identify(identity) => write(IDENTIFY, &[identity], &[]),
            Self::Query(query) => write(QUERY, &[], query),
        }
    }

    /// Decodes an entry. Returns `None` if it is malformed. A correct member never writes such an entry.
    pub fn decode(entry: &'a [u8]) -> Option<Self> {
        let [VERSION, kind, rest @ ..] = entry else { return None };
        let word = u64::from_le_bytes;
        // `as_chunks` splits the bytes into whole words and a remainder.
        Some(match (*kind, rest.as_chunks::<8>()) {
            (PLAIN, _) => Self::Plain(rest),
            (STAMPED, (&[session, sequence, answered_below, ..], _)) => {
                let [session, sequence, answered_below] = [session, sequence, answered_below].map(word);
                Self::Stamped(SessionStamp { session, sequence, answered_below }, &entry[HEADER_BYTES..])
            }
            (OPEN, ([], [])) => Self::Open,
            (CLOSE, (&[session], [])) => Self::Close(word(session)),
            (EXPIRE, (&[lease, index], [])) => Self::Expire { lease: word(lease), attachment: word(index) },
            (COMPACT, (&[revision], [])) => Self::Compact(word(revision)),
            (UPGRADE, ([], &[low, high])) => Self::Upgrade { semantics: u16::from_le_bytes([low, high]) },
            (QUOTA, (&[bytes], [])) => Self::Quota(word(bytes)),
            (CLOCK, (&[time], [])) => Self::Clock(word(time)),
            (ELAPSED, (&[elapsed, earliest], [])) => {
                Self::Elapsed { elapsed: word(elapsed), earliest: word(earliest) }
            }
            (LEAP, (&[to, elapsed, at_most], [])) => {
                Self::Leap(ClockLeap { to: word(to), elapsed: word(elapsed), at_most: word(at_most) })
            }
            (SWEEP, ([], [])) => Self::Sweep,
            (IDENTIFY, (&[identity], [])) => Self::Identify(word(identity)),
            (QUERY, _) => Self::Query(rest),
            _ => return None,
        })
    }

    /// Whether applying the command twice has the same effect as applying it once. If so, it may be resent before
    /// its outcome is known. A duplicate `Open` only leaves an unused session, which expires (thesis §6.3).
    pub const fn is_repeatable(&self) -> bool {
        !matches!(self, Self::Plain(_))
    }

    /// Whether a client may send this command. Only the leader proposes the other commands.
    pub const fn is_of_clients(&self) -> bool {
        matches!(self, Self::Plain(_) | Self::Stamped(..) | Self::Open | Self::Close(_) | Self::Query(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip_and_malformed_ones_are_refused() {
        let stamp = SessionStamp { session: 7, sequence: 8, answered_below: 6 };
        for command in [
            LogCommand::Plain(b"x"),
            LogCommand::Plain(b""),
            LogCommand::Stamped(stamp, b"put"),
            LogCommand::Open,
            LogCommand::Close(9),
            LogCommand::Expire { lease: 3, attachment: 12 },
            LogCommand::Compact(8),
            LogCommand::Upgrade { semantics: 2 },
            LogCommand::Quota(1 << 40),
            LogCommand::Clock(1 << 41),
            LogCommand::Elapsed { elapsed: 3, earliest: 1 << 41 },
            LogCommand::Leap(ClockLeap { to: 1 << 41, elapsed: 3, at_most: 2_000 }),
            LogCommand::Sweep,
            LogCommand::Identify(7),
            LogCommand::Query(b"get"),
        ] {
            let mut bytes = Vec::new();
            command.encode(&mut bytes);
            assert_eq!(LogCommand::decode(&bytes), Some(command));
            let kept = match command {
                LogCommand::Plain(command) | LogCommand::Stamped(_, command) | LogCommand::Query(command) => {
                    command.len()
                }
                _ => 0,
            };
            assert!(bytes.len() - kept <= HEADER_BYTES);
            for cut in 0..bytes.len() - kept {
                assert_eq!(LogCommand::decode(&bytes[..cut]), None, "{command:?} cut to {cut} bytes");
            }
        }
        for malformed in
            [&b"\x02\x00x"[..], b"\x01\x07", b"\x01\x06\x02\x00\x02", b"\x01\x02x", b"\x01\x0312345678x"]
        {
            assert_eq!(LogCommand::decode(malformed), None);
        }
    }
}
