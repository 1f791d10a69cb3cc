//! Converts values between Python and the store.

#![expect(
    clippy::needless_pass_by_value,
    clippy::unnecessary_wraps,
    reason = "shapes of answers have one signature"
)]

use bytes::Bytes;
use pyo3::BoundObject as _;
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyByteArray, PyBytes, PyList, PyString, PyTuple};

use super::{AnswerView, CallAnswer, ClientHold};
use crate::bindings::errors::{self, ConfigError};
use crate::cluster::raft::RaftRole;
use crate::cluster::replica::asks;
use crate::cluster::store::{
    CommandAnswer, Compare, ComparedValue, Comparison, EventKind, KeyEntry, KeyRange, OperationResult, Put,
    RangeQuery, StoreAnswer, StoreOperation,
};

/// Reads a key or a name. A str stands for its UTF-8.
pub(super) fn text(key: &Bound<'_, PyAny>) -> PyResult<Bytes> {
    if let Ok(text) = key.cast::<PyString>() {
        return Ok(Bytes::copy_from_slice(text.to_cow()?.as_bytes()));
    }
    if let Ok(bytes) = key.cast::<PyBytes>() {
        return Ok(Bytes::copy_from_slice(bytes.as_bytes()));
    }
    Err(PyTypeError::new_err(format!("a key must be str or bytes, not {}", key.get_type().name()?)))
}

/// Reads a value: bytes of any kind, or a str for its UTF-8.
pub(super) fn bytes(value: &Bound<'_, PyAny>) -> PyResult<Bytes> {
    if let Ok(bytes) = value.cast::<PyBytes>() {
        return Ok(Bytes::copy_from_slice(bytes.as_bytes()));
    }
    if let Ok(text) = value.cast::<PyString>() {
        return Ok(Bytes::copy_from_slice(text.to_cow()?.as_bytes()));
    }
    if let Ok(array) = value.cast::<PyByteArray>() {
        return Ok(array.to_vec().into());
    }
    // Other buffers, which the limited API of CPython 3.11 can only read this way.
    if value.hasattr("tobytes")? {
        let copy = value.call_method0("tobytes")?;
        return Ok(Bytes::copy_from_slice(copy.cast::<PyBytes>()?.as_bytes()));
    }
    Err(PyTypeError::new_err(format!("a value must be bytes or str, not {}", value.get_type().name()?)))
}

/// Returns the range of one key, or of all keys with that prefix.
pub(super) fn keys(key: &Bound<'_, PyAny>, prefix: bool) -> PyResult<KeyRange> {
    let key = text(key)?;
    Ok(if prefix { KeyRange::prefix(key) } else { KeyRange::One(key) })
}

/// Reads a condition, `(what, comparison, key, prefix, expected)`.
pub(super) fn compare(compare: &Bound<'_, PyAny>) -> PyResult<Compare> {
    let (what, is, key, prefix, expected): (String, String, Bound<'_, PyAny>, bool, Bound<'_, PyAny>) =
        compare.extract()?;
    let is = match is.as_str() {
        "==" => Comparison::Equal,
        "!=" => Comparison::NotEqual,
        ">" => Comparison::Greater,
        "<" => Comparison::Less,
        other => {
            return Err(ConfigError::new_err(format!(
                "comparison is {other:?}; it must be '==', '!=', '<' or '>'"
            )));
        }
    };
    let expected = match what.as_str() {
        "value" => ComparedValue::Value(bytes(&expected)?),
        "version" => ComparedValue::Version(expected.extract()?),
        "create_revision" => ComparedValue::Created(expected.extract()?),
        "mod_revision" => ComparedValue::Modified(expected.extract()?),
        "lease" => ComparedValue::Lease(expected.extract()?),
        other => return Err(ConfigError::new_err(format!("an entry has no {other:?} to compare"))),
    };
    Ok(Compare { keys: keys(&key, prefix)?, is, expected })
}

/// Reads an operation: `("put", key, value)`, `("delete", key, prefix)` or `("get", key, prefix)`.
pub(super) fn operation(operation: &Bound<'_, PyAny>) -> PyResult<StoreOperation> {
    let (kind, key, rest): (String, Bound<'_, PyAny>, Bound<'_, PyAny>) = operation.extract()?;
    Ok(match kind.as_str() {
        "put" => StoreOperation::Put(Put::new(text(&key)?, bytes(&rest)?)),
        "delete" => StoreOperation::Delete { keys: keys(&key, rest.extract()?)?, previous: false },
        _ => StoreOperation::Range(RangeQuery::of(keys(&key, rest.extract()?)?)),
    })
}

/// Returns a function that converts an answer of the store with `shape`.
pub(super) fn shaped(shape: AnswerView) -> impl FnOnce(Python<'_>, CallAnswer) -> PyResult<Py<PyAny>> + Send {
    move |py, outcome| match outcome {
        CallAnswer::Answer(answer) => shape(py, answer),
        _ => Err(unexpected()),
    }
}

fn unexpected() -> PyErr {
    errors::internal("the answer to a request has the wrong type")
}

fn object<'py, T: IntoPyObject<'py>>(py: Python<'py>, value: T) -> PyResult<Py<PyAny>>
where
    PyErr: From<T::Error>,
{
    Ok(value.into_pyobject(py)?.into_any().into_bound().unbind())
}

pub(super) fn nothing(py: Python<'_>, _answer: StoreAnswer) -> PyResult<Py<PyAny>> {
    Ok(py.None())
}

pub(super) fn revision(py: Python<'_>, answer: StoreAnswer) -> PyResult<Py<PyAny>> {
    object(py, answer.revision)
}

pub(super) fn value(py: Python<'_>, answer: StoreAnswer) -> PyResult<Py<PyAny>> {
    let CommandAnswer::Done(OperationResult::Range { entries, .. }) = answer.reply else {
        return Err(unexpected());
    };
    Ok(entries.first().map_or_else(|| py.None(), |entry| PyBytes::new(py, &entry.value).into_any().unbind()))
}

pub(super) fn first(py: Python<'_>, answer: StoreAnswer) -> PyResult<Py<PyAny>> {
    let CommandAnswer::Done(OperationResult::Range { entries, .. }) = answer.reply else {
        return Err(unexpected());
    };
    entries.first().map_or_else(|| Ok(py.None()), |found| Ok(entry(py, found)?.into_any().unbind()))
}

pub(super) fn range(py: Python<'_>, answer: StoreAnswer) -> PyResult<Py<PyAny>> {
    let CommandAnswer::Done(OperationResult::Range { entries, more, count }) = answer.reply else {
        return Err(unexpected());
    };
    object(py, (entries_of(py, &entries)?, more, count, answer.revision))
}

pub(super) fn count(py: Python<'_>, answer: StoreAnswer) -> PyResult<Py<PyAny>> {
    let CommandAnswer::Done(OperationResult::Deleted { count, .. }) = answer.reply else {
        return Err(unexpected());
    };
    object(py, count)
}

pub(super) fn swapped(py: Python<'_>, answer: StoreAnswer) -> PyResult<Py<PyAny>> {
    let CommandAnswer::Swapped { swapped, .. } = answer.reply else { return Err(unexpected()) };
    Ok(PyBool::new(py, swapped).to_owned().into_any().unbind())
}

pub(super) fn transaction(py: Python<'_>, answer: StoreAnswer) -> PyResult<Py<PyAny>> {
    let CommandAnswer::Transaction { succeeded, results } = answer.reply else { return Err(unexpected()) };
    let shown = PyList::empty(py);
    for result in results {
        match result {
            OperationResult::Put { .. } => shown.append(py.None())?,
            OperationResult::Deleted { count, .. } => shown.append(count)?,
            OperationResult::Range { entries, .. } => shown.append(entries_of(py, &entries)?)?,
        }
    }
    object(py, (succeeded, shown, answer.revision))
}

pub(super) fn status(py: Python<'_>, answer: StoreAnswer) -> PyResult<Py<PyAny>> {
    let CommandAnswer::Status(status) = answer.reply else { return Err(unexpected()) };
    object(
        py,
        (
            answer.revision,
            status.compacted,
            status.keys,
            status.leases,
            status.bytes,
            status.alarm,
            status.digest,
        ),
    )
}

pub(super) fn many(py: Python<'_>, outcome: CallAnswer) -> PyResult<Py<PyAny>> {
    let CallAnswer::Many(revisions) = outcome else { return Err(unexpected()) };
    Ok(PyList::new(py, revisions)?.into_any().unbind())
}

pub(super) fn flag(py: Python<'_>, outcome: CallAnswer) -> PyResult<Py<PyAny>> {
    let CallAnswer::Flag(flag) = outcome else { return Err(unexpected()) };
    Ok(PyBool::new(py, flag).to_owned().into_any().unbind())
}

pub(super) fn held(py: Python<'_>, outcome: CallAnswer) -> PyResult<Py<PyAny>> {
    match outcome {
        CallAnswer::Held(Some(held)) => Ok(Py::new(py, ClientHold::new(held))?.into_any()),
        CallAnswer::Held(None) => Ok(py.None()),
        _ => Err(unexpected()),
    }
}

/// Converts events to tuples `(is_put, entry, previous)`, and the end of a watch to None.
pub(super) fn batch(py: Python<'_>, outcome: CallAnswer) -> PyResult<Py<PyAny>> {
    let CallAnswer::Batch(_, batch) = outcome else { return Err(unexpected()) };
    let Some(batch) = batch else { return Ok(py.None()) };
    let shown = PyList::empty(py);
    for event in &batch.events {
        let previous = event.previous.as_ref().map(|previous| entry(py, previous)).transpose()?;
        shown.append((event.kind == EventKind::Put, entry(py, &event.entry)?, previous))?;
    }
    Ok(shown.into_any().unbind())
}

pub(super) fn no_events(py: Python<'_>) -> PyResult<Py<PyAny>> {
    Ok(PyList::empty(py).into_any().unbind())
}

/// Converts answers about members, such as a status, to tuples.
pub(super) fn member(py: Python<'_>, outcome: CallAnswer) -> PyResult<Py<PyAny>> {
    match outcome {
        CallAnswer::Member(asks::MemberAnswer::Status(status)) => {
            let role = match status.role {
                RaftRole::Follower => "follower",
                RaftRole::PreCandidate => "pre-candidate",
                RaftRole::Candidate => "candidate",
                RaftRole::Leader => "leader",
            };
            let log = (status.last, status.commit, status.applied, status.pending);
            let leader = status.leader.map(|leader| leader.0);
            object(py, (status.cluster, status.id.0, status.name, role, status.term, leader, log))
        }
        CallAnswer::Member(asks::MemberAnswer::Members { term, leader, members }) => {
            let members =
                members.into_iter().map(|member| (member.id.0, member.name, member.address, member.vote));
            object(py, (term, leader.map(|leader| leader.0), members.collect::<Vec<_>>()))
        }
        CallAnswer::Member(asks::MemberAnswer::Report(report)) => object(py, report),
        CallAnswer::Member(asks::MemberAnswer::Changed(index)) => object(py, index),
        CallAnswer::Member(asks::MemberAnswer::Transferred { leader, term }) => object(py, (leader.0, term)),
        CallAnswer::Member(asks::MemberAnswer::Done) => Ok(py.None()),
        _ => Err(unexpected()),
    }
}

fn entries_of<'py>(py: Python<'py>, entries: &[KeyEntry]) -> PyResult<Bound<'py, PyList>> {
    let shown = PyList::empty(py);
    for found in entries {
        shown.append(entry(py, found)?)?;
    }
    Ok(shown)
}

fn entry<'py>(py: Python<'py>, entry: &KeyEntry) -> PyResult<Bound<'py, PyTuple>> {
    let (key, value) = (PyBytes::new(py, &entry.key), PyBytes::new(py, &entry.value));
    (key, value, entry.create_revision, entry.mod_revision, entry.version, entry.lease).into_pyobject(py)
}
