//! The encoder and the decoder as Python sees them.
#![forbid(unsafe_code)]

use std::sync::Mutex;

use coterie_macros::shielded;
use coterie_pool::arena::THRESHOLD;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PyList, PyTuple};

use super::super::super::{errors, guard};
use super::super::codec::{self, LentBytes, PlainObject};
use super::{ConstantRoute, Decoder, Encoder};

/// A message and its buffers.
type Message<'py> = (Bound<'py, PyBytes>, Vec<Py<PyAny>>);

/// An item that has been encoded before the pool needs it. It can be offered in place of the item.
#[pyclass(frozen, module = "coterie._coterie")]
pub(in super::super) struct PoolItem {
    pub(in super::super) bytes: Box<[u8]>,
    pub(in super::super) buffers: Vec<Py<PyAny>>,
    pub(in super::super) is_reduced: bool,
}

impl PoolItem {
    /// Takes the message that an encoder holds.
    pub(in super::super) fn take(encoder: &mut Encoder, py: Python<'_>) -> Self {
        let bytes = encoder.bytes[..].into();
        let item =
            Self { bytes, buffers: std::mem::take(&mut encoder.buffers), is_reduced: encoder.is_reduced };
        encoder.clear(py);
        item
    }

    /// Returns the size of the message and its buffers, in bytes.
    pub(in super::super) fn size(&self, py: Python<'_>) -> PyResult<usize> {
        let buffers = self.buffers.iter().map(|view| view.bind(py).len());
        Ok(self.bytes.len() + buffers.sum::<PyResult<usize>>()?)
    }
}

/// Encodes the objects of one batch by the given `coterie._pool.reductions.Rules`. For one thread at a time.
#[pyclass(frozen, module = "coterie._coterie")]
pub(in super::super::super) struct PoolEncoder(Mutex<Option<Encoder>>);

impl PoolEncoder {
    pub(in super::super) fn with_route(rules: Bound<'_, PyAny>, route: ConstantRoute) -> Self {
        Self(Mutex::new(Some(Encoder::new(rules, route))))
    }

    /// Encodes an object, and passes the encoder to `read`. Returns `None` if the object is left to pickle.
    fn with<R>(
        &self,
        object: &Bound<'_, PyAny>,
        read: impl FnOnce(&mut Encoder) -> PyResult<R>,
    ) -> PyResult<Option<R>> {
        let py = object.py();
        // Encoding runs Python code, during which no lock may be held.
        let encoder = guard::attached(py, &self.0, Option::take)?;
        let mut encoder = encoder.ok_or_else(|| errors::internal("two threads use one encoder"))?;
        let result = encoder.encode(object, false);
        let result = result.and_then(|is_encoded| is_encoded.then(|| read(&mut encoder)).transpose());
        encoder.clear(py);
        guard::attached(py, &self.0, |stored| *stored = Some(encoder))?;
        result
    }
}

#[shielded]
#[pymethods]
impl PoolEncoder {
    #[new]
    fn new(rules: Bound<'_, PyAny>) -> Self {
        Self::with_route(rules, ConstantRoute::Inline)
    }

    /// Returns the arguments for `pool_decode`: a message and its buffers. Returns None if the object needs pickle.
    /// Adds the object's mutable or long parts to `parts`, by their `id`.
    #[pyo3(signature = (thing, parts = None))]
    fn encode<'py>(
        &self,
        thing: &Bound<'py, PyAny>,
        parts: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Option<Message<'py>>> {
        let py = thing.py();
        self.with(thing, |encoder| {
            if let Some(parts) = parts {
                encoder.parts(py).try_for_each(|part| parts.set_item(part.as_ptr().addr(), part))?;
            }
            Ok((PyBytes::new(py, &encoder.bytes), std::mem::take(&mut encoder.buffers)))
        })
    }

    /// Appends an item to `items`; with `may_encode`, as it is at this moment. Returns whether the item may be
    /// offered later, because it is small and can no longer change.
    fn snapshot(
        &self,
        item: &Bound<'_, PyAny>,
        items: &Bound<'_, PyList>,
        may_encode: bool,
    ) -> PyResult<bool> {
        let py = item.py();
        let is_constant = is_constant(item);
        let must_encode = may_encode && !is_constant && codec::plain(item).is_none();
        let take = |encoder: &mut Encoder| Ok(PoolItem::take(encoder, py));
        let Some(encoded) = (if must_encode { self.with(item, take)? } else { None }) else {
            items.append(item)?;
            return Ok(is_constant);
        };
        let is_small = encoded.buffers.is_empty() && encoded.bytes.len() < THRESHOLD;
        items.append(encoded)?;
        Ok(is_small)
    }
}

/// Returns whether an item is a small plain value, or a tuple of those.
fn is_constant(item: &Bound<'_, PyAny>) -> bool {
    let is_small = |part: &Bound<'_, PyAny>| match codec::plain(part) {
        Some(PlainObject::Number(_)) => true,
        Some(PlainObject::Str(text)) => text.len() < THRESHOLD,
        Some(PlainObject::Bytes(bytes)) => bytes.len() < THRESHOLD,
        None => part.is_exact_instance_of::<PyBool>(),
    };
    match item.cast_exact::<PyTuple>() {
        Ok(tuple) => tuple.iter_borrowed().all(|part| is_small(&part)),
        Err(_) => is_small(item),
    }
}

/// Returns the object that `PoolEncoder.encode` has encoded.
#[shielded]
#[pyfunction]
#[pyo3(signature = (message, *buffers))]
pub(in super::super::super) fn pool_decode<'py>(
    message: &Bound<'py, PyAny>,
    buffers: &Bound<'py, PyTuple>,
) -> PyResult<Bound<'py, PyAny>> {
    let buffers: Vec<_> = buffers.iter().collect();
    Decoder::default().decode(message.py(), LentBytes::of(message)?.bytes(), &buffers)
}
