//! The keys of a queue that the scheduler reads. They follow the queue's prefix:
//!
//! | Key | Value |
//! |---|---|
//! | `live/item/NAME` | An item: the header that `work.rs` describes, and the item's bytes. |
//! | `live+/item/NAME` | The same, for a job in a line. Consumers of earlier releases do not look here. |
//! | `ticket/NAME` | When the item was first due. If a worker cannot start it, also its next time, and the reason. |
//! | `failed/NAME` | An item that has failed for good. |
//! | `paused/TASK` | Exists while a task is paused. The name is percent-encoded. |
//! | `live/consumer/ID` | Exists while a consumer lives. |
//! | `live+/worker/ID` | The [`Profile`](super::Profile) of a consumer that is a worker. It has the consumer's lease. |
//!
//! The bytes of a job are a JSON object whose first members are `"task"`, `"line"` if it has one, and `"args"`.

use std::borrow::Cow;
use std::sync::Arc;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::{Item, QueueKey, Time};
use crate::store::work::{FAILED, ItemRecord, TICKETS, microseconds};

/// The prefixes of items.
pub(in crate::store) const ITEM_PREFIXES: [&[u8]; 2] = [b"live/item/", b"live+/item/"];
/// The prefix of consumers.
pub(in crate::store) const CONSUMER_PREFIX: &[u8] = b"live/consumer/";

/// The prefixes of all keys that the scheduler reads. None ends with another, so each key belongs to one queue.
pub(in crate::store) const PREFIXES: [(&[u8], KeyKind); 7] = [
    (TICKETS, KeyKind::Ticket),
    (ITEM_PREFIXES[0], KeyKind::Item),
    (ITEM_PREFIXES[1], KeyKind::Item),
    (FAILED, KeyKind::Failure),
    (b"paused/", KeyKind::Pause),
    (CONSUMER_PREFIX, KeyKind::Consumer),
    (b"live+/worker/", KeyKind::Profile),
];

/// The year 3000. Workers of 0.10.0 give this time to a job that waits for a pause or a rate limit.
const PARKED: Time = 32_503_680_000_000_000;
/// What precedes and follows the name of a task whose arguments have types that JSON lacks.
const TAGGED: (&[u8], &str) = (br#""tagged": true, "#, " (for workers newer than 0.9.0)");
/// The characters that Python's `urllib.parse.quote(name, safe="")` encodes.
const QUOTED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum KeyKind {
    Item,
    Ticket,
    Failure,
    Pause,
    Consumer,
    Profile,
}

#[derive(Clone, Debug)]
pub(super) struct Ticket {
    /// 0 if it is unknown, because 0.9.0 or an earlier release has added the item.
    pub(super) first_due: Time,
    /// The time that a worker gave the item because it could not start it, and the reason.
    refusal: Option<Box<(Time, String)>>,
}

impl Ticket {
    /// Reads a value. Its times are big-endian doubles, in seconds since 1970.
    pub(super) fn parse(value: &[u8]) -> Self {
        fn time(value: &[u8]) -> Option<(Time, &[u8])> {
            value.split_first_chunk().map(|(time, rest)| (microseconds(f64::from_be_bytes(*time)), rest))
        }
        let (first_due, rest) = time(value).unwrap_or_default();
        let refusal = time(rest).map(|(due, reason)| Box::new((due, String::from_utf8_lossy(reason).into())));
        Self { first_due, refusal }
    }

    /// Returns why a worker could not start an item, unless it has been taken since.
    pub(super) fn refusal_of(&self, item: &Item) -> Option<&str> {
        let (due, reason) = self.refusal.as_deref()?;
        (*due == item.due && item.consumer.is_none()).then_some(reason)
    }
}

/// Splits a key of a queue into the queue's prefix, the kind of the key, and its last part.
pub(in crate::store) fn classify(key: &[u8]) -> Option<(&[u8], KeyKind, &[u8])> {
    let name = name_of(key);
    let start = &key[..key.len() - name.len()];
    PREFIXES.iter().find_map(|(prefix, kind)| Some((start.strip_suffix(*prefix)?, *kind, name)))
}

/// Returns the last part of a key.
pub(in crate::store) fn name_of(key: &[u8]) -> &[u8] {
    key.rsplit(|byte| *byte == b'/').next().unwrap_or(key)
}

/// Returns the name of a task as it stands in the key of its pause.
pub(super) fn quoted(task: &str) -> Cow<'_, str> {
    utf8_percent_encode(task, QUOTED).into()
}

/// Reads an item; `None` if no client has written it. `task_name` returns the name to keep for its task.
pub(super) fn parse_item(
    path: &[u8],
    key: QueueKey<'_>,
    task_name: impl FnOnce(&str) -> Arc<str>,
) -> Option<Item> {
    let record = ItemRecord::parse_any_priority(key.value)?;
    let (task, line) = job_of(key.value).unwrap_or_default();
    Some(Item {
        priority: record.priority,
        created: key.created,
        due: if record.due == PARKED { 0 } else { record.due },
        tries: record.tries,
        bytes: key.value.len() as u32,
        has_started: key.version > 1,
        consumer: Some(record.consumer).filter(|id| !id.is_empty()).map(|id| id.as_bytes().into()),
        task: task_name(&task),
        // The value of a plain item is the user's, and may look like a job in a line.
        line: line.filter(|_| path.starts_with(ITEM_PREFIXES[1])).map(Into::into),
    })
}

/// Returns the task in the value of an item or a failure; empty if it is no job.
pub(super) fn task_of(value: &[u8]) -> String {
    job_of(value).unwrap_or_default().0
}

fn job_of(value: &[u8]) -> Option<(String, Option<String>)> {
    let members = value[value.iter().position(|byte| *byte == b'\n')?..].strip_prefix(b"\n{")?;
    let tagged = members.strip_prefix(TAGGED.0);
    let (mut task, rest) = leading_string(tagged.unwrap_or(members).strip_prefix(br#""task": "#)?)?;
    if tagged.is_some() && task.ends_with(TAGGED.1) {
        task.truncate(task.len() - TAGGED.1.len());
    }
    let line = rest.strip_prefix(br#", "line": "#).and_then(leading_string);
    let (line, rest) = line.map_or((None, rest), |(line, rest)| (Some(line), rest));
    rest.starts_with(br#", "args": ["#).then_some((task, line))
}

/// Reads a JSON string, and returns it with the bytes that follow it.
fn leading_string(json: &[u8]) -> Option<(String, &[u8])> {
    let mut values = serde_json::Deserializer::from_slice(json).into_iter();
    Some((values.next()?.ok()?, &json[values.byte_offset()..]))
}
