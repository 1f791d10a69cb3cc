//! The keys of a queue that the scheduler reads. They follow the queue's prefix:
//!
//! | Key | Value |
//! |---|---|
//! | `live/item/NAME` | An item: the header that `work.rs` describes, and the item's bytes. |
//! | `live+/item/NAME` | The same, for a job with a line or rules. Consumers of earlier releases do not look here. |
//! | `ticket/NAME` | When the item was first due. If a worker cannot start it, also its next time, and the reason. |
//! | `failed/NAME` | An item that has failed for good. |
//! | `paused/TASK` | Exists while a task is paused. The name is percent-encoded. |
//! | `live/consumer/ID` | Exists while a consumer lives. |
//! | `live+/worker/ID` | The [`Profile`](super::Profile) of a consumer that is a worker. It has the consumer's lease. |
//! | `needed/NAME` | Empty. It asks whoever ends the job to store its outcome. |
//! | `outcome/NAME` | The outcome of a job that others need. Unlike its result, it does not expire. |
//! | `child/NAME.X` | The names of jobs that this job has enqueued, with spaces between. `NAME` is empty for a client. |
//! | `note/NAME.X` | Anything else that ends with the job, such as its progress. |
//!
//! The bytes of a job are a JSON object whose first members are `"task"`, `"line"` and `"rules"` if it has them, and
//! `"args"`. [`Rules`] describes the members of the third.

use std::borrow::Cow;
use std::sync::Arc;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::graph::Arguments;
use super::{Item, Name, QueueKey, Time};
pub(super) use crate::store::work::FAILED;
use crate::store::work::{ItemRecord, TICKETS, microseconds};

/// The prefixes of items.
pub(in crate::store) const ITEM_PREFIXES: [&[u8]; 2] = [b"live/item/", b"live+/item/"];
/// The prefix of consumers.
pub(in crate::store) const CONSUMER_PREFIX: &[u8] = b"live/consumer/";
pub(in crate::store) const NEEDED: &[u8] = b"needed/";
pub(in crate::store) const OUTCOMES: &[u8] = b"outcome/";
pub(super) const CHILDREN: &[u8] = b"child/";

/// The prefixes of all keys that the scheduler reads. None ends with another, so each key belongs to one queue.
pub(in crate::store) const PREFIXES: [(&[u8], KeyKind); 11] = [
    (TICKETS, KeyKind::Ticket),
    (ITEM_PREFIXES[0], KeyKind::Item),
    (ITEM_PREFIXES[1], KeyKind::Item),
    (FAILED, KeyKind::Failure),
    (b"paused/", KeyKind::Pause),
    (CONSUMER_PREFIX, KeyKind::Consumer),
    (b"live+/worker/", KeyKind::Profile),
    (NEEDED, KeyKind::Needed),
    (OUTCOMES, KeyKind::Outcome),
    (CHILDREN, KeyKind::Children),
    (b"note/", KeyKind::Note),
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
    Needed,
    Outcome,
    Children,
    Note,
}

/// What a job waits for besides its time. The names in the comments are those of the JSON object, and `"needs"` lists
/// the jobs among its arguments.
#[derive(Clone, Debug, Default)]
pub(super) struct Rules {
    /// The state of the jobs in `"needs"`.
    pub(super) arguments: Arguments,
    /// `"allow_failures"`: whether the job runs although one of those has failed.
    pub(super) allows_failures: bool,
    /// `"returned"`: the function has run, and has returned the only job in `"needs"`.
    pub(super) returned: Option<Returned>,
    /// `"canceled"`: the job was canceled while it ran.
    pub(super) is_canceled: bool,
    /// `"expires"`: when the job is canceled unless it has started.
    pub(super) expires: Option<Time>,
}

/// Whether a worker has looked at the job that a function has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Returned {
    Unchecked,
    Checked,
}

/// The start of the bytes of a job.
#[derive(Default)]
pub(super) struct JobHead {
    pub(super) task: String,
    line: Option<String>,
    rules: Option<Value>,
}

impl JobHead {
    /// Reads the value of an item or a failure. Everything is empty if it is no job.
    pub(super) fn of(value: &[u8]) -> Self {
        Self::parse(value).unwrap_or_default()
    }

    /// Returns the jobs among the arguments.
    pub(super) fn needs(&self) -> Vec<Name> {
        let needs = self.rules.as_ref().and_then(|rules| rules["needs"].as_array());
        needs.into_iter().flatten().filter_map(|name| Some(name.as_str()?.as_bytes().into())).collect()
    }

    fn parse(value: &[u8]) -> Option<Self> {
        let members = value[value.iter().position(|byte| *byte == b'\n')?..].strip_prefix(b"\n{")?;
        let tagged = members.strip_prefix(TAGGED.0);
        let mut rest = tagged.unwrap_or(members);
        let Value::String(mut task) = member(&mut rest, br#""task": "#)? else { return None };
        if tagged.is_some() && task.ends_with(TAGGED.1) {
            task.truncate(task.len() - TAGGED.1.len());
        }
        let line = member(&mut rest, br#", "line": "#).and_then(|line| line.as_str().map(Into::into));
        let rules = member(&mut rest, br#", "rules": "#);
        rest.starts_with(br#", "args": ["#).then_some(Self { task, line, rules })
    }
}

impl Rules {
    fn of(rules: &Value) -> Self {
        let returned = |state: &str| if state == "checked" { Returned::Checked } else { Returned::Unchecked };
        Self {
            arguments: Arguments::default(),
            allows_failures: rules["allow_failures"] == true,
            returned: rules["returned"].as_str().map(returned),
            is_canceled: rules["canceled"] == true,
            expires: rules["expires"].as_f64().map(microseconds),
        }
    }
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

/// Returns the job that a note or a record of children belongs to, if any.
pub(super) fn owner_of(path: &[u8]) -> Option<&[u8]> {
    name_of(path).split(|byte| *byte == b'.').next().filter(|owner| !owner.is_empty())
}

/// Returns the name of a task as it stands in the key of its pause.
pub(super) fn quoted(task: &str) -> Cow<'_, str> {
    utf8_percent_encode(task, QUOTED).into()
}

/// Reads an item, and the jobs that it needs; `None` if no client has written it. `task_name` returns the name to keep
/// for its task.
pub(super) fn parse_item(
    path: &[u8],
    key: QueueKey<'_>,
    task_name: impl FnOnce(&str) -> Arc<str>,
) -> Option<(Item, Vec<Name>)> {
    let record = ItemRecord::parse_any_priority(key.value)?;
    let mut job = JobHead::of(key.value);
    if !path.starts_with(ITEM_PREFIXES[1]) {
        // The value of a plain item is the user's, and may look like a job with a line or rules.
        (job.line, job.rules) = (None, None);
    }
    // `"writes"` counts the versions of the item that were no start, if there are more than its first.
    let writes = job.rules.as_ref().and_then(|rules| rules["writes"].as_u64()).unwrap_or(1);
    let item = Item {
        priority: record.priority,
        created: key.created,
        due: if record.due == PARKED { 0 } else { record.due },
        tries: record.tries,
        bytes: key.value.len() as u32,
        has_started: key.version > writes,
        consumer: Some(record.consumer).filter(|id| !id.is_empty()).map(|id| id.as_bytes().into()),
        task: task_name(&job.task),
        line: job.line.take().map(Into::into),
        rules: job.rules.as_ref().map(|rules| Rules::of(rules).into()),
    };
    Some((item, job.needs()))
}

/// Reads the JSON value after a label, and moves `json` past it.
fn member(json: &mut &[u8], label: &[u8]) -> Option<Value> {
    let rest = json.strip_prefix(label)?;
    let mut values = serde_json::Deserializer::from_slice(rest).into_iter();
    let value = values.next()?.ok()?;
    *json = &rest[values.byte_offset()..];
    Some(value)
}
