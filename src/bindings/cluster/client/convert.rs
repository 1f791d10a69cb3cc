//! Converts values between Python and the store.

#![expect(
    clippy::needless_pass_by_value,
    clippy::unnecessary_wraps,
    reason = "all converters must have the same signature"
)]

use bytes::Bytes;
use coterie_core::raft::RaftRole;
use coterie_core::replica::MemberAnswer;
use coterie_core::store::CommandOutcome::Done;
use coterie_core::store::{
    CommandOutcome, Compare, ComparedValue, Comparison, EventKind, KeyEntry, KeyRange, LeaseId,
    OperationOutcome, Put, PutLease, RangeQuery, StoreAnswer, StoreOperation,
};
use coterie_net::client::HeldLock;
use coterie_net::rpc::{DialCause, DialFailure};
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyList, PyString};

use super::handles::WatchedEvents;
use super::{Arg, ClientHold, PyReply, duration};
use crate::cluster::queues;
use crate::errors;
use crate::words::PythonValue as _;

/// Reads a key or a name. A str is encoded as UTF-8.
pub(super) fn text(key: &Arg<'_>) -> PyResult<Bytes> {
    if key.is_instance_of::<PyString>() || key.is_instance_of::<PyBytes>() {
        return bytes(key);
    }
    Err(PyTypeError::new_err(format!("a key must be str or bytes, not {}", key.get_type().name()?)))
}

/// Reads a value: a bytes-like object, or a str, which is encoded as UTF-8.
pub(super) fn bytes(value: &Arg<'_>) -> PyResult<Bytes> {
    if let Ok(bytes) = value.cast::<PyBytes>() {
        return Ok(Bytes::copy_from_slice(bytes.as_bytes()));
    }
    if let Ok(text) = value.cast::<PyString>() {
        return Ok(Bytes::copy_from_slice(text.to_cow()?.as_bytes()));
    }
    if let Ok(array) = value.cast::<PyByteArray>() {
        return Ok(array.to_vec().into());
    }
    // Other buffers are copied with `tobytes`, because the limited API of CPython 3.11 has no other way to read them.
    if value.hasattr("tobytes")? {
        let copy = value.call_method0("tobytes")?;
        return Ok(Bytes::copy_from_slice(copy.cast::<PyBytes>()?.as_bytes()));
    }
    let name = value.get_type().name()?;
    Err(PyTypeError::new_err(format!(
        "a value must be bytes or str, not {name}; encode it first, for example with json.dumps"
    )))
}

/// Returns a range that covers just `key` or, if `prefix` is true, all keys that start with `key`.
/// In place of a prefix, Python may pass a `KeySpan`: bytes with an attribute `end`.
pub(super) fn keys(key: &Arg<'_>, prefix: bool) -> PyResult<KeyRange> {
    let start = text(key)?;
    if !prefix {
        return Ok(KeyRange::One(start));
    }
    let span = key.is_instance_of::<PyBytes>().then(|| key.getattr_opt("end")).transpose()?;
    Ok(match span.flatten() {
        None => KeyRange::prefix(start),
        Some(end) if end.is_none() => KeyRange::From(start),
        Some(end) => KeyRange::Between(start, text(&end)?),
    })
}

/// Reads a condition, `(what, comparison, key, prefix, expected)`.
pub(super) fn compare(compare: &Arg<'_>) -> PyResult<Compare> {
    let (what, is, key, prefix, expected): (String, String, Arg<'_>, bool, Arg<'_>) = compare.extract()?;
    let is = match is.as_str() {
        "==" => Comparison::Equal,
        "!=" => Comparison::NotEqual,
        ">" => Comparison::Greater,
        "<" => Comparison::Less,
        _ => return Err(errors::config(format!("comparison is {is:?}; it must be '==', '!=', '<' or '>'"))),
    };
    let expected = match what.as_str() {
        "value" => ComparedValue::Value(bytes(&expected)?),
        "version" => ComparedValue::Version(expected.extract()?),
        "create_revision" => ComparedValue::Created(expected.extract()?),
        "mod_revision" => ComparedValue::Modified(expected.extract()?),
        "lease" => ComparedValue::Lease(expected.extract()?),
        other => return Err(errors::config(format!("an entry has no {other:?} to compare"))),
    };
    Ok(Compare { keys: keys(&key, prefix)?, is, expected })
}

/// Reads an operation: `("put", key, value)`, `("put", key, value, ttl)`, `("delete", key, prefix)` or
/// `("get", key, prefix)`.
pub(super) fn operation(operation: &Arg<'_>) -> PyResult<StoreOperation> {
    let (kind, key, rest, ttl): (String, Arg<'_>, Arg<'_>, _) = if operation.len()? > 3 {
        operation.extract()?
    } else {
        operation.extract().map(|(kind, key, rest)| (kind, key, rest, None))?
    };
    Ok(match kind.as_str() {
        "put" => StoreOperation::Put(Put { lease: expiry(ttl), ..Put::new(text(&key)?, bytes(&rest)?) }),
        "delete" => StoreOperation::Delete { keys: keys(&key, rest.extract()?)?, previous: false },
        _ => StoreOperation::Range(RangeQuery::of(keys(&key, rest.extract()?)?)),
    })
}

/// Reads the seconds after which a key expires, if it does.
pub(super) fn expiry(ttl: Option<f64>) -> PutLease {
    ttl.map_or(PutLease::None, |ttl| PutLease::For(duration(ttl)))
}

fn unexpected() -> PyErr {
    errors::internal("the answer to a request has the wrong type")
}

/// Converts an answer with the standard `PyO3` conversion for its type.
pub(super) fn plain<T: for<'py> IntoPyObject<'py>>(py: Python<'_>, answer: T) -> PyReply {
    answer.into_py_any(py)
}

pub(super) fn nothing<T>(py: Python<'_>, _answer: T) -> PyReply {
    Ok(py.None())
}

pub(super) fn revision(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    answer.revision.into_py_any(py)
}

pub(super) fn value(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    let Done(OperationOutcome::Range { entries, .. }) = answer.reply else { return Err(unexpected()) };
    entries.first().map(|entry| PyBytes::new(py, &entry.value)).into_py_any(py)
}

pub(super) fn first(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    let Done(OperationOutcome::Range { entries, .. }) = answer.reply else { return Err(unexpected()) };
    entries.first().map(entry).into_py_any(py)
}

pub(super) fn queue_reply(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    let CommandOutcome::Queue(reply) = answer.reply else { return Err(unexpected()) };
    (reply.show(py)?, answer.revision).into_py_any(py)
}

pub(super) fn queue_answer(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    let CommandOutcome::QueueAnswer(reply) = answer.reply else { return Err(unexpected()) };
    (queues::show_answer(py, &reply)?, answer.revision).into_py_any(py)
}

pub(super) fn range(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    let Done(OperationOutcome::Range { entries, more, count }) = answer.reply else {
        return Err(unexpected());
    };
    (entries_of(py, &entries)?, more, count, answer.revision).into_py_any(py)
}

pub(super) fn count(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    let Done(OperationOutcome::Deleted { count, .. }) = answer.reply else { return Err(unexpected()) };
    count.into_py_any(py)
}

pub(super) fn swapped(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    let CommandOutcome::Swapped { swapped, .. } = answer.reply else { return Err(unexpected()) };
    swapped.into_py_any(py)
}

pub(super) fn succeeded(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    let CommandOutcome::Transaction { succeeded, .. } = answer.reply else { return Err(unexpected()) };
    succeeded.into_py_any(py)
}

pub(super) fn time_to_live(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    let CommandOutcome::TimeToLive { exists, left } = answer.reply else { return Err(unexpected()) };
    exists.then(|| left.map_or(f64::INFINITY, |left| left.as_secs_f64())).into_py_any(py)
}

pub(super) fn rate_decision(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    let CommandOutcome::RateLimit(decision) = answer.reply else { return Err(unexpected()) };
    (decision.allowed, decision.remaining, decision.retry_after, decision.reset_after).into_py_any(py)
}

pub(super) fn transaction(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    let CommandOutcome::Transaction { succeeded, results } = answer.reply else { return Err(unexpected()) };
    let shown = PyList::empty(py);
    for result in results {
        match result {
            OperationOutcome::Put { .. } => shown.append(py.None())?,
            OperationOutcome::Deleted { count, .. } => shown.append(count)?,
            OperationOutcome::Range { entries, .. } => shown.append(entries_of(py, &entries)?)?,
        }
    }
    (succeeded, shown, answer.revision).into_py_any(py)
}

pub(super) fn status(py: Python<'_>, answer: StoreAnswer) -> PyReply {
    let CommandOutcome::Status(status) = answer.reply else { return Err(unexpected()) };
    (answer.revision, status.compacted, status.keys, status.leases, status.bytes, status.alarm, status.digest)
        .into_py_any(py)
}

pub(super) fn held(py: Python<'_>, held: Option<HeldLock>) -> PyReply {
    held.map(ClientHold::new).into_py_any(py)
}

/// Converts each event to a tuple `(is_put, entry, previous)`. Returns None if the watch has ended.
pub(super) fn batch(py: Python<'_>, mut events: WatchedEvents) -> PyReply {
    let Some(batch) = events.batch.take() else { return Ok(py.None()) };
    let shown = batch
        .events
        .iter()
        .map(|event| (event.kind == EventKind::Put, entry(&event.entry), event.previous.as_ref().map(entry)));
    PyList::new(py, shown)?.into_py_any(py)
}

/// Converts a [`MemberAnswer`], such as a member's status, into a Python value (usually a tuple).
pub(super) fn member(py: Python<'_>, answer: MemberAnswer) -> PyReply {
    match answer {
        MemberAnswer::Status(status) => {
            let role = match status.role {
                RaftRole::Follower => "follower",
                RaftRole::PreCandidate => "pre-candidate",
                RaftRole::Candidate => "candidate",
                RaftRole::Leader => "leader",
            };
            let log = (status.last, status.commit, status.applied, status.pending);
            let leader = status.leader.map(|leader| leader.0);
            (status.cluster, status.id.0, status.name, role, status.term, leader, log).into_py_any(py)
        }
        MemberAnswer::Members { term, leader, members } => {
            let members =
                members.into_iter().map(|member| (member.id.0, member.name, member.address, member.vote));
            (term, leader.map(|leader| leader.0), members.collect::<Vec<_>>()).into_py_any(py)
        }
        MemberAnswer::Report(report) => report.into_py_any(py),
        MemberAnswer::Changed(index) => index.into_py_any(py),
        MemberAnswer::Transferred { leader, term } => (leader.0, term).into_py_any(py),
        MemberAnswer::Done => Ok(py.None()),
        _ => Err(unexpected()),
    }
}

fn entries_of<'py>(py: Python<'py>, entries: &[KeyEntry]) -> PyResult<Bound<'py, PyList>> {
    PyList::new(py, entries.iter().map(entry))
}

/// Returns the fields of an entry, which `PyO3` converts to a tuple.
fn entry(entry: &KeyEntry) -> (&[u8], &[u8], u64, u64, u64, LeaseId) {
    (&entry.key, &entry.value, entry.create_revision, entry.mod_revision, entry.version, entry.lease)
}

/// Returns the name of a failure's cause, and its message.
pub(super) fn dial_failure(failure: DialFailure) -> (&'static str, String) {
    let cause = match failure.cause {
        DialCause::WrongCluster => "wrong cluster",
        DialCause::NoCredentials => "no credentials",
        DialCause::WrongSecret => "wrong secret",
        DialCause::WrongVersion => "wrong version",
        DialCause::OwnCertificateExpired => "own certificate expired",
        DialCause::PeerCertificateExpired => "certificate expired",
        DialCause::WrongCertificate => "wrong certificate",
        DialCause::Timeout => "timeout",
        DialCause::Other => "other",
    };
    (cause, failure.why)
}
