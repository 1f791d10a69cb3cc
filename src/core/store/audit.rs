//! The audit trail: one line of JSON for each command that changes something or is refused. Each line contains the
//! SHA-256 of the previous line.
//!
//! ```text
//!   {"line":7,"revision":9,"time":"2030-12-31T23:59:00.000Z","user":"ann","put":["jobs/1"],"previous":"5f2c…"}
//! ```
//!
//! The lines are derived from the log alone, and the hash of the last line is replicated state. So any change
//! to the line format requires a new version of the [semantics](super::SEMANTICS). The trail begins with the
//! first command that names its caller.
//!
//! Every member computes the hash, so a member's audit file can start at any line and still be compared with
//! the other members' files.

use coterie_macros::Wire;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use ring::digest::{SHA256, digest};
use smallvec::SmallVec;

use super::callers::CallerHeader;
use super::contenders::Contender;
use super::roles::ROLES_KEY;
use super::versions::KeyHistory;
use super::{CommandOutcome, Put, Revision, StoreCommand, StoreOperation, StoreRefusal};

/// The position and hash of an audit trail's last line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub struct AuditHead {
    /// The number of the last line, or 0 if the trail is empty.
    pub line: u64,
    /// The revision in the last line.
    pub revision: Revision,
    /// The SHA-256 of the last line, without its line break.
    pub hash: [u8; 32],
}

/// Lines of the audit trail, each with its line break.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditLines {
    /// The head of the trail before these lines.
    pub after: AuditHead,
    /// The lines.
    pub text: Vec<u8>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct AuditTrail {
    pub(super) head: AuditHead,
    /// Whether the current command gets a line.
    pub(super) is_recording: bool,
    /// The JSON fields that describe what the current command has done.
    fields: Vec<u8>,
    /// The lines that the member has not fetched yet. Holds only the latest line unless `keeps` is set.
    pub(super) lines: AuditLines,
    /// Whether lines are kept until `Store::take_audit_lines` fetches them.
    pub(super) keeps: bool,
    /// The latest line's timestamp and its formatted text. They are cached because all puts in a batch share them.
    time: Option<(u64, [u8; 26])>,
}

impl AuditTrail {
    /// Records the keys that the current command has changed. `slots` must be in key order.
    #[inline]
    pub(super) fn note_changes<'a>(&mut self, slots: impl Iterator<Item = &'a KeyHistory>) {
        // Write the fields in a fixed order, because the line is hashed and must be identical on all members.
        const ORDER: [&str; 5] = ["put", "delete", "acquire", "release", "roles"];
        let mut changes: SmallVec<_, 4> = slots.map(change_of).collect();
        changes.sort_by_key(|(field, _)| ORDER.iter().position(|other| other == field));
        for list in changes.chunk_by(|one, next| one.0 == next.0) {
            write_name(list[0].0, &mut self.fields);
            for (at, (_, text)) in list.iter().enumerate() {
                self.fields.push(if at == 0 { b'[' } else { b',' });
                write_json_text(text, &mut self.fields);
            }
            self.fields.push(b']');
        }
    }

    /// Records what a command has done besides changing keys, or why it was refused.
    #[inline]
    pub(super) fn note_answer(&mut self, answer: &CommandOutcome, command: Option<&StoreCommand>) {
        let (reason, key) = match answer {
            CommandOutcome::Compacted { revision } => return self.note_number("compact", *revision),
            CommandOutcome::Disarmed => return self.fields.extend_from_slice(br#","disarm":true"#),
            CommandOutcome::Denied { right, key } => (right.word(), Some(key)),
            // This refusal is not recorded, because it is how clients normally learn that a lease has ended.
            CommandOutcome::Refused(StoreRefusal::LeaseNotFound) => return,
            // The reason is one of two fixed words, because an error's message may change between releases.
            CommandOutcome::Refused(refusal) => {
                let reason = if matches!(refusal, StoreRefusal::Quota { .. }) { "quota" } else { "invalid" };
                (reason, command.and_then(first_key))
            }
            _ => return,
        };
        write_name("refused", &mut self.fields);
        write_json_text(reason.as_bytes(), &mut self.fields);
        if let Some(key) = key.filter(|key| !key.is_empty()) {
            write_name("key", &mut self.fields);
            write_json_text(key, &mut self.fields);
        }
    }

    /// Records that the current log entry deleted keys because their lease expired; `lease` is 0 if their own
    /// deadlines passed. Does nothing if it deleted none.
    pub(super) fn note_expiry(&mut self, lease: u64) {
        if !self.fields.is_empty() {
            self.note_number("expired", lease);
        }
    }

    fn note_number(&mut self, field: &str, number: u64) {
        write_name(field, &mut self.fields);
        write_number(number, &mut self.fields);
    }

    /// Ends the current command, and adds its line if it has recorded any field.
    #[inline]
    pub(super) fn finish(&mut self, revision: Revision, caller: Option<&CallerHeader<'_>>) {
        self.is_recording = false;
        if self.fields.is_empty() {
            return;
        }
        let out = &mut self.lines.text;
        // Even a member without an audit file builds the line, because the line's hash is replicated state.
        if !self.keeps {
            out.clear();
        }
        let start = out.len();
        let line = self.head.line + 1;
        AuditHead::begin_line(line, revision, out);
        if let Some(&CallerHeader { name, milliseconds, .. }) = caller {
            self.time.take_if(|(cached, _)| *cached != milliseconds);
            let (_, time) = self.time.get_or_insert_with(|| (milliseconds, time_text(milliseconds)));
            write_name("time", out);
            out.extend_from_slice(time);
            write_name("user", out);
            write_json_text(name, out);
        }
        out.append(&mut self.fields);
        // Each line contains the hash of the one before, so the last hash covers the whole trail.
        self.head.end_line("previous", out);
        self.head = AuditHead { line, revision, hash: AuditHead::hash_of(&out[start..out.len() - 1]) };
    }
}

impl AuditHead {
    /// Returns the hash of `line`, which must not include the line break.
    pub fn hash_of(line: &[u8]) -> [u8; 32] {
        let mut hash = [0; 32];
        hash.copy_from_slice(digest(&SHA256, line).as_ref());
        hash
    }

    /// Returns a line that marks a gap in an audit file: the lines from `before.line + 1` through `self.line`
    /// are missing. The marker itself is not hashed. The chain continues from the marker's `hash` field.
    pub fn gap_after(&self, before: &Self) -> Vec<u8> {
        let mut out = Vec::new();
        Self::begin_line(self.line, self.revision, &mut out);
        let lines = [before.line + 1, self.line];
        let revisions = [before.revision + 1, self.revision];
        out.extend(format!(r#","missing_lines":{lines:?},"missing_revisions":{revisions:?}"#).bytes());
        self.end_line("hash", &mut out);
        out
    }

    /// Parses a line of an audit file, and returns the trail's head as of that line. Returns `None` if it is malformed.
    pub fn after(line: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(line).ok()?;
        let (number, rest) = text.strip_prefix(r#"{"line":"#)?.split_once(r#","revision":"#)?;
        let (revision, rest) = rest.split_once(',')?;
        let mut hash = Self::hash_of(line);
        // A gap marker is not part of the hash chain, which continues from the hash that the marker names.
        if rest.starts_with(r#""missing_lines""#) {
            let (_, digits) = rest.split_once(r#""hash":""#)?;
            HEXLOWER_PERMISSIVE.decode_mut(digits.as_bytes().get(..2 * hash.len())?, &mut hash).ok()?;
        }
        Some(Self { line: number.parse().ok()?, revision: revision.parse().ok()?, hash })
    }

    fn begin_line(line: u64, revision: Revision, out: &mut Vec<u8>) {
        out.extend_from_slice(br#"{"line":"#);
        write_number(line, out);
        write_name("revision", out);
        write_number(revision, out);
    }

    fn end_line(&self, field: &str, out: &mut Vec<u8>) {
        write_name(field, out);
        out.push(b'"');
        write_hexadecimal(&self.hash, out);
        out.extend_from_slice(b"\"}\n");
    }
}

/// Describes a key's latest change for the audit line, as a JSON field name and the text to list under it.
/// Values may be secret, so they are left out, except for the value of the roles key.
#[inline]
fn change_of(slot: &KeyHistory) -> (&'static str, &[u8]) {
    let is_deleted = slot.latest.is_deletion();
    match Contender::read(&slot.key) {
        Some(contender) => (if is_deleted { "release" } else { "acquire" }, contender.name),
        None if *slot.key == *ROLES_KEY => ("roles", slot.latest.value()),
        None => (if is_deleted { "delete" } else { "put" }, &slot.key),
    }
}

/// Returns the first key that a command would change. For a lock command, returns the lock's name.
fn first_key(command: &StoreCommand) -> Option<&bytes::Bytes> {
    match command {
        StoreCommand::Delete { keys, .. } => Some(keys.start()),
        StoreCommand::Put(Put { key, .. })
        | StoreCommand::CompareAndSwap { key, .. }
        | StoreCommand::RateLimit { key, .. }
        | StoreCommand::Claim { queue: key, .. }
        | StoreCommand::TakeItem { queue: key, .. }
        | StoreCommand::ReturnItem { queue: key, .. }
        | StoreCommand::HeldItems { queue: key, .. }
        | StoreCommand::AddItems { queue: key, .. }
        | StoreCommand::Queue { queue: key, .. }
        | StoreCommand::ExchangeItems { queue: key, .. }
        | StoreCommand::Acquire { name: key, .. }
        | StoreCommand::AcquireFor { name: key, .. } => Some(key),
        StoreCommand::Transaction { success, failure, .. } => {
            success.iter().chain(failure).find_map(|step| match step {
                StoreOperation::Put(put) => Some(&put.key),
                StoreOperation::Delete { keys, .. } => Some(keys.start()),
                StoreOperation::Range(_) => None,
            })
        }
        _ => None,
    }
}

/// Appends a JSON string. A byte that is not valid UTF-8 becomes a lone surrogate, as with Python's
/// `surrogateescape`.
pub fn write_json_text(text: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    // Most keys are plain ASCII, and are copied as a whole.
    if text.iter().all(|byte| (b' '..127).contains(byte) && !b"\"\\".contains(byte)) {
        out.extend_from_slice(text);
    } else {
        for chunk in text.utf8_chunks() {
            for byte in chunk.valid().bytes() {
                match byte {
                    b'"' | b'\\' => out.extend([b'\\', byte]),
                    ..b' ' | 127 => {
                        out.extend_from_slice(b"\\u00");
                        write_hexadecimal(&[byte], out);
                    }
                    _ => out.push(byte),
                }
            }
            for &byte in chunk.invalid() {
                out.extend_from_slice(b"\\udc");
                write_hexadecimal(&[byte], out);
            }
        }
    }
    out.push(b'"');
}

#[inline]
fn write_name(field: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(b",\"");
    out.extend_from_slice(field.as_bytes());
    out.extend_from_slice(b"\":");
}

fn write_number(number: u64, out: &mut Vec<u8>) {
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

fn write_hexadecimal(bytes: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + 2 * bytes.len(), 0);
    HEXLOWER.encode_mut(bytes, &mut out[start..]);
}

/// Returns a time as a JSON string in the format of RFC 3339.
fn time_text(milliseconds: u64) -> [u8; 26] {
    // `Date` only supports years up to 9999, but this function must accept any timestamp. The calendar repeats
    // every 400 years, so compute the date within the first cycle, then add 400 years for each full cycle.
    const DAYS_IN_400_YEARS: u64 = 146_097;
    let days = milliseconds / 86_400_000;
    let rest = milliseconds % 86_400_000;
    let date =
        time::OffsetDateTime::UNIX_EPOCH.date() + time::Duration::days((days % DAYS_IN_400_YEARS) as i64);
    let (year, month, day) = date.to_calendar_date();
    let year = year as u64 + days / DAYS_IN_400_YEARS * 400;
    let month = month as u64;
    let day = u64::from(day);
    let hour = rest / 3_600_000;
    let minute = rest / 60_000 % 60;
    let second = rest / 1000 % 60;
    let mut text = *b"\"0000-00-00T00:00:00.000Z\"";
    // Each run of zeros in the template is a field. Fill it with the last digits of the field's value.
    let runs = text.split_mut(|byte| *byte != b'0').skip(1);
    for (digits, mut number) in runs.zip([year, month, day, hour, minute, second, rest]) {
        for digit in digits.iter_mut().rev() {
            *digit = b'0' + (number % 10) as u8;
            number /= 10;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_match_the_calendar() {
        // The expected values come from Python's `datetime`.
        for (milliseconds, time) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_868_799_999, "2000-02-29T23:59:59.999Z"),
            (1_924_991_940_120, "2030-12-31T23:59:00.120Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (253_402_300_799_999, "9999-12-31T23:59:59.999Z"),
            (253_402_300_800_000, "0000-01-01T00:00:00.000Z"), // a year keeps its last four digits
        ] {
            assert_eq!(String::from_utf8_lossy(&time_text(milliseconds)), format!("\"{time}\""));
        }
    }

    #[test]
    fn any_key_stays_one_string_on_one_line() {
        let mut out = Vec::new();
        write_json_text(b"a\"b\\c\nd\xffe\xc3\xa4", &mut out);
        assert_eq!(String::from_utf8_lossy(&out), r#""a\"b\\c\u000ad\udcffeä""#);
    }

    #[test]
    fn the_chain_continues_from_the_head_in_a_gap_marker() {
        let head = AuditHead { line: 9, revision: 12, hash: AuditHead::hash_of(b"any") };
        let gap = head.gap_after(&AuditHead::default());
        assert_eq!(AuditHead::after(gap.trim_ascii_end()), Some(head));
    }
}
