//! The constants of a batch: objects that are encoded once, and that the receiver decodes once.
#![forbid(unsafe_code)]

use std::mem;
use std::sync::{Arc, Mutex, Weak};

use coterie_pool::driver::Pool;
use coterie_pool::scheduler::JobId;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyFloat, PyFrozenSet, PyInt, PyString, PyTuple};

use super::super::super::guard;
use super::index::ObjectIndex;
use super::reduction::Reductions;
use super::{CONSTANT_BYTES_MAX, CONSTANTS_MAX};

/// A constant of this many bytes is sent ahead in a message of its own, instead of in each message that has it.
const SENT_MIN: usize = 1 << 9;
/// How many constants are sent ahead for a map's items, or for a batch of results.
const SENT_MAX: usize = 256;

/// How a message holds a constant.
pub(super) enum ConstantForm {
    Inline(Box<[u8]>),
    /// The number of the message in which it was sent ahead.
    Sent(u32),
}

/// How long constants reach the receiver.
#[derive(Clone, Default)]
pub(in super::super) enum ConstantRoute {
    /// Each message has its own copy.
    #[default]
    Inline,
    /// The messages are the items of a map.
    Map(Arc<MapConstants>),
    /// The messages are a worker's results, which sends [`Constants::unsent`] ahead of each.
    Results,
}

/// The long constants of a map's items. Each is pickled once, and sent once to each worker.
pub(in super::super) struct MapConstants {
    pool: Weak<Pool>,
    job: JobId,
    numbers: Mutex<Vec<(Py<PyAny>, u32)>>,
}

impl MapConstants {
    pub(in super::super) fn new(pool: &Arc<Pool>, job: JobId) -> Arc<Self> {
        Arc::new(Self { pool: Arc::downgrade(pool), job, numbers: Mutex::default() })
    }

    /// Drops the references to the constants, because the map has ended.
    pub(in super::super) fn clear(&self, py: Python<'_>) -> PyResult<()> {
        guard::attached(py, &self.numbers, mem::take).map(drop)
    }

    fn find(&self, object: &Bound<'_, PyAny>) -> PyResult<Option<u32>> {
        guard::attached(object.py(), &self.numbers, |numbers| {
            numbers.iter().find(|(constant, _)| constant.is(object)).map(|&(_, number)| number)
        })
    }

    fn send(&self, object: &Bound<'_, PyAny>, encoded: &[u8]) -> PyResult<Option<u32>> {
        let Some(pool) = self.pool.upgrade().filter(|pool| pool.is_ours()) else { return Ok(None) };
        guard::attached(object.py(), &self.numbers, |numbers| {
            let number = (numbers.len() < SENT_MAX).then(|| pool.add_constant(self.job, encoded))??;
            numbers.push((object.clone().unbind(), number));
            Some(number)
        })
    }
}

/// An encoder's table of constants.
#[derive(Default)]
pub(in super::super) struct Constants {
    route: ConstantRoute,
    objects: ObjectIndex,
    /// For each of `objects`, what a message holds.
    forms: Vec<ConstantForm>,
    /// Immutable values that results have shared with something else. One that comes again becomes a constant.
    seen: ObjectIndex,
    /// The encoded size of `objects` and `seen`, which the table keeps alive, and that of the largest one.
    bytes: usize,
    largest: usize,
    sent_count: usize,
    /// The bodies of the `Constant` messages that must precede the next result.
    pub(in super::super) unsent: Vec<Box<[u8]>>,
}

impl Constants {
    pub(super) fn new(route: ConstantRoute) -> Self {
        Self { route, ..Self::default() }
    }

    /// Returns the position of an object that is a constant.
    #[inline]
    pub(super) fn find(&mut self, object: &Bound<'_, PyAny>) -> Option<usize> {
        self.objects.find(object)
    }

    pub(super) fn form(&self, position: usize) -> &ConstantForm {
        &self.forms[position]
    }

    /// Adds a constant, and returns its position. Calls `encode` unless the map has sent the constant already.
    pub(super) fn add(
        &mut self,
        object: &Bound<'_, PyAny>,
        encode: impl FnOnce() -> PyResult<Box<[u8]>>,
    ) -> PyResult<usize> {
        let sent = if let ConstantRoute::Map(map) = &self.route { map.find(object)? } else { None };
        let form = match sent {
            Some(number) => ConstantForm::Sent(number),
            None => self.choose_form(object, encode()?)?,
        };
        self.forms.push(form);
        Ok(self.objects.push(object.clone()))
    }

    fn choose_form(&mut self, object: &Bound<'_, PyAny>, encoded: Box<[u8]>) -> PyResult<ConstantForm> {
        self.count_bytes(encoded.len());
        let is_long = encoded.len() >= SENT_MIN;
        Ok(match &self.route {
            ConstantRoute::Map(map) if is_long => {
                map.send(object, &encoded)?.map_or(ConstantForm::Inline(encoded), ConstantForm::Sent)
            }
            ConstantRoute::Results if is_long && self.sent_count < SENT_MAX => {
                self.unsent.push(encoded);
                self.sent_count += 1;
                ConstantForm::Sent(self.sent_count as u32 - 1)
            }
            _ => ConstantForm::Inline(encoded),
        })
    }

    /// Returns whether [`Constants::mark_seen`] was called with this value.
    pub(in super::super) fn has_seen(&mut self, value: &Bound<'_, PyAny>) -> bool {
        self.seen.find(value).is_some()
    }

    /// Records that a result had an immutable value of `size` bytes, to which something else refers too.
    pub(in super::super) fn mark_seen(&mut self, value: &Bound<'_, PyAny>, size: usize) {
        if self.seen.len() < CONSTANTS_MAX {
            self.seen.push(value.clone());
            self.count_bytes(size);
        }
    }

    fn count_bytes(&mut self, size: usize) {
        self.bytes += size;
        self.largest = self.largest.max(size);
    }

    /// Starts again if the table is full. Call this only between messages, because the numbers start again too.
    #[inline]
    pub(in super::super) fn trim(&mut self, py: Python<'_>) {
        // A value counts twice if it is seen and then becomes a constant. One such value may have any size.
        let is_large = self.bytes > CONSTANT_BYTES_MAX + 2 * self.largest;
        if is_large || self.objects.len().max(self.seen.len()) >= CONSTANTS_MAX {
            self.clear(py);
        }
    }

    pub(super) fn clear(&mut self, py: Python<'_>) {
        self.objects.clear(py);
        self.forms.clear();
        self.seen.clear(py);
        self.bytes = 0;
        self.largest = 0;
        if mem::take(&mut self.sent_count) > 0 {
            self.unsent.push(Box::default());
        }
    }
}

/// Returns whether an object consists of immutable values, which are nested at most `depth` deep.
pub(super) fn is_frozen(object: &Bound<'_, PyAny>, depth: u32, reductions: &mut Reductions) -> bool {
    if let Ok(tuple) = object.cast_exact::<PyTuple>() {
        return depth > 0 && tuple.iter_borrowed().all(|element| is_frozen(&element, depth - 1, reductions));
    }
    if let Ok(set) = object.cast_exact::<PyFrozenSet>() {
        return depth > 0 && set.iter().all(|element| is_frozen(&element, depth - 1, reductions));
    }
    object.is_exact_instance_of::<PyString>()
        || object.is_exact_instance_of::<PyInt>()
        || object.is_exact_instance_of::<PyFloat>()
        || object.is_exact_instance_of::<PyBytes>()
        || object.is_exact_instance_of::<PyBool>()
        || object.is_none()
        || reductions.is_immutable(object)
}
