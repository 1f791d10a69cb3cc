//! Converts Rust errors to the exceptions in `coterie.exceptions`, and fills in the exceptions' fields.

use std::fmt::Display;
use std::path::Path;

use coterie_core::store::{SEMANTICS, StoreRefusal};
use coterie_net::client::ClientFailure;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use pyo3::{PyTypeInfo, import_exception};

macro_rules! import_exceptions {
    ($($name:ident)*) => {
        $(import_exception!(coterie.exceptions, $name);)*

        /// Fills PyO3's caches of the classes, which must not be half filled at a fork. See [`crate::cached`].
        pub(super) fn import_classes(py: Python<'_>) -> PyResult<()> {
            // PyO3 would panic if this import failed.
            py.import("coterie.exceptions")?;
            $(py.get_type::<$name>();)*
            Ok(())
        }
    };
}
import_exceptions!(
    _LockUnansweredError
    AmbiguousClusterError AuthError CompactedError ConfigError EmptyRingError InternalError InvariantViolated
    LockLostError NoBackendError NotLeaderError OverloadedError QuotaError RequestError StorageError
    StoppedError UnavailableError UnknownNodeError UnknownOutcomeError
);

/// Returns the error for a bug in Coterie.
pub(super) fn internal(what: &str) -> PyErr {
    InternalError::new_err(format!("{what}; this is a bug in coterie, please report it"))
}

/// Returns the error for an invalid setting.
pub(super) fn config(error: impl Display) -> PyErr {
    ConfigError::new_err(error.to_string())
}

/// Returns the error for a thread that could not be started.
pub(super) fn no_thread(error: impl Display) -> PyErr {
    config(format!("no thread can be started: {error}"))
}

/// Creates an exception of class `E`, and lets `fill` set its fields. If either step fails, returns that step's error.
pub(super) fn with_fields<'py, E: PyTypeInfo>(
    py: Python<'py>,
    message: &str,
    fill: impl FnOnce(&Bound<'py, PyDict>) -> PyResult<()>,
) -> PyErr {
    let fields = PyDict::new(py);
    let instance = fill(&fields).and_then(|()| py.get_type::<E>().call((message,), Some(&fields)));
    instance.map_or_else(|error| error, PyErr::from_value)
}

/// Creates an exception of class `E`, for which `_refusal_of` in `coterie.exceptions` returns `refusal`.
fn with_refusal<E: PyTypeInfo>(py: Python<'_>, message: &str, refusal: &str) -> PyErr {
    with_fields::<E>(py, message, |fields| fields.set_item("_refusal", refusal))
}

/// Returns the error for a node or a backend that is not in its ring or balancer.
pub(super) fn unknown_node(node: &Bound<'_, PyAny>, message: &str) -> PyErr {
    with_fields::<UnknownNodeError>(node.py(), message, |fields| fields.set_item("node", node))
}

/// Converts a failed client call into a Python exception.
pub(super) fn failure(py: Python<'_>, failure: &ClientFailure) -> PyErr {
    let message = failure.to_string();
    match failure {
        ClientFailure::Unavailable(_) => UnavailableError::new_err(message),
        ClientFailure::Unanswered { was_unavailable, .. } => {
            with_fields::<_LockUnansweredError>(py, &message, |fields| {
                fields.set_item("was_unavailable", was_unavailable)
            })
        }
        ClientFailure::Replaced(_) => with_refusal::<StoppedError>(py, &message, "cluster_replaced"),
        ClientFailure::Unsupported => with_refusal::<RequestError>(py, &message, "unsupported"),
        ClientFailure::Refused(StoreRefusal::LeaseNotFound) => {
            with_refusal::<RequestError>(py, &message, "lease_not_found")
        }
        ClientFailure::Unknown(_) => UnknownOutcomeError::new_err(message),
        ClientFailure::Stopped(_) => StoppedError::new_err(message),
        ClientFailure::LeaseLost => LockLostError::new_err(message),
        ClientFailure::AmbiguousCluster(_) => AmbiguousClusterError::new_err(message),
        ClientFailure::Auth(_) => AuthError::new_err(message),
        ClientFailure::Internal(what) => internal(what),
        ClientFailure::NotLeader { term, leader } => with_fields::<NotLeaderError>(py, &message, |fields| {
            fields.set_item("term", term)?;
            fields.set_item("leader", leader.map(|leader| leader.0))
        }),
        ClientFailure::Overloaded { limit } => {
            with_fields::<OverloadedError>(py, &message, |fields| fields.set_item("limit", limit))
        }
        ClientFailure::Refused(StoreRefusal::Quota { .. }) => QuotaError::new_err(message),
        ClientFailure::Refused(
            StoreRefusal::Compacted { revision } | StoreRefusal::RightsChanged { revision },
        ) => with_fields::<CompactedError>(py, &message, |fields| fields.set_item("revision", revision)),
        ClientFailure::Refused(StoreRefusal::Malformed) => {
            let message = format!(
                "{message} for the members, or the cluster is in a format below {SEMANTICS}: finish the upgrade, by \
                 starting all members on this release without `format_version`"
            );
            with_refusal::<RequestError>(py, &message, "unsupported")
        }
        ClientFailure::Rejected(_) | ClientFailure::Refused(_) => RequestError::new_err(message),
    }
}

/// Returns the error for a file that could not be written.
pub(super) fn unwritable(py: Python<'_>, path: &Path, error: &std::io::Error) -> PyErr {
    let message = format!("{} could not be written: {error}", path.display());
    storage(py, &message, &path.to_string_lossy(), None)
}

/// Returns the error for data that could not be stored, or is damaged.
pub(super) fn storage(py: Python<'_>, message: &str, path: &str, offset: Option<u64>) -> PyErr {
    with_fields::<StorageError>(py, message, |fields| {
        fields.set_item("path", path)?;
        fields.set_item("offset", offset)
    })
}
