//! Reads the items of a map, and finds the chunks whose items share objects.
#![forbid(unsafe_code)]

use pyo3::PyTraverseError;
use pyo3::gc::PyVisit;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyIterator, PyList, PyRange, PyRangeMethods, PyTuple};

use super::PoolFunction;
use super::codec;
use super::encoding::{ConstantRoute, Encoder, ObjectIndex, PoolItem};
use crate::cached::intern;

/// While a chunk is checked, its items are kept in encoded form up to this many bytes. Later ones are only scanned.
const ENCODED_AHEAD_MAX: usize = 1 << 25;

/// The input of a map, from which items are read one by one.
pub(super) struct ItemSource {
    items: Items,
    /// The checked items of the current chunk that have not been read yet, in reverse order.
    ahead: Vec<Py<PyAny>>,
    chunks: Option<ItemChunks>,
    /// The number of items of the current chunk that are left in `items`.
    chunk_left: u64,
    /// Whether the current chunk has been checked for shared objects.
    is_checked: bool,
    /// The current chunk's own copy of a function that has state.
    function: Option<Py<PoolFunction>>,
}

/// How the items of a map are divided into chunks.
struct ItemChunks {
    /// The `coterie._pool.chunks.Chunks`.
    object: Py<PyAny>,
    size: u64,
    /// Whether the function has state, which the items of a chunk share.
    has_state: bool,
    /// Whether an encoding of the function can be loaded only once, so that each chunk needs its own.
    is_single_use: bool,
}

/// The input items. Lists, tuples and ranges are read directly, without a Python iterator.
enum Items {
    Range { next: u64, step: u64, left: u64 },
    List(Py<PyList>, usize),
    Tuple(Py<PyTuple>, usize),
    Iterator(Py<PyIterator>),
}

/// An item that was read from its source.
pub(super) enum Item<'py> {
    Number(u64),
    Object(Bound<'py, PyAny>),
}

/// Items that share objects. They were pickled together with the function, which takes the index of an item.
pub(super) struct JoinedItems {
    pub(super) function: Py<PoolFunction>,
    pub(super) count: u64,
}

impl ItemSource {
    /// Returns a source that reads `items`. If `numbers` is true, a `range` may be read without creating
    /// Python ints. For `chunks`, see `coterie._pool.chunks.Chunks`.
    pub(super) fn of(
        items: &Bound<'_, PyAny>,
        numbers: bool,
        chunks: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Self> {
        let chunks = chunks.map(ItemChunks::of).transpose()?;
        let items = if let Ok(list) = items.cast_exact::<PyList>() {
            Items::List(list.clone().unbind(), 0)
        } else if let Ok(tuple) = items.cast_exact::<PyTuple>() {
            Items::Tuple(tuple.clone().unbind(), 0)
        } else if numbers && let Some(range) = items.cast_exact::<PyRange>().ok().and_then(Items::of_range) {
            range
        } else {
            Items::Iterator(items.try_iter()?.unbind())
        };
        Ok(Self { items, ahead: Vec::new(), chunks, chunk_left: 0, is_checked: false, function: None })
    }

    /// Returns how many items are left, or 0 if that is unknown.
    pub(super) fn left(&self, py: Python<'_>) -> u64 {
        let unread = match &self.items {
            Items::Range { left, .. } => *left,
            Items::List(list, at) => list.bind(py).len().saturating_sub(*at) as u64,
            Items::Tuple(tuple, at) => (tuple.bind(py).len() - at) as u64,
            Items::Iterator(_) => 0,
        };
        unread + self.ahead.len() as u64
    }

    /// Returns whether reading the source can be deferred, which is the case if reading it runs no user code.
    pub(super) fn can_be_read_later(&self) -> bool {
        !matches!(self.items, Items::Iterator(_))
    }

    /// Returns the number of the function that the current chunk calls instead of the map's function.
    pub(super) fn function(&self) -> Option<u32> {
        self.function.as_ref().map(|function| function.get().number)
    }

    /// Visits the source's Python objects for the garbage collector.
    pub(super) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        self.ahead.iter().try_for_each(|item| visit.call(item))?;
        visit.call(self.chunks.as_ref().map(|chunks| &chunks.object))?;
        match &self.items {
            Items::Range { .. } => Ok(()),
            Items::List(list, _) => visit.call(list),
            Items::Tuple(tuple, _) => visit.call(tuple),
            Items::Iterator(iterator) => visit.call(iterator),
        }
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call for each item slows a map of numbers")]
    pub(super) fn next<'py>(&mut self, py: Python<'py>) -> PyResult<Option<Item<'py>>> {
        if let Some(item) = self.ahead.pop() {
            return Ok(Some(Item::Object(item.into_bound(py))));
        }
        let item = self.items.next(py)?;
        if let Some(chunks) = self.chunks.as_ref().filter(|_| item.is_some()) {
            if self.chunk_left == 0 {
                self.chunk_left = chunks.size;
                self.is_checked = false;
            }
            self.chunk_left -= 1;
        }
        Ok(item)
    }

    /// Returns whether the next item begins a chunk that must be checked before any of its items is offered.
    #[inline]
    pub(super) fn must_check(&self) -> bool {
        let has_state = self.chunks.as_ref().is_some_and(|chunks| chunks.has_state);
        has_state && self.chunk_left == 0 && self.ahead.is_empty()
    }

    /// Returns whether later items of the current chunk might share objects with the item that was just read.
    #[inline]
    pub(super) fn is_unchecked(&self) -> bool {
        self.chunks.is_some() && !self.is_checked
    }

    /// Checks the whole next chunk of a function that has state. Unless its items are joined, they are read next.
    pub(super) fn check_next(
        &mut self,
        py: Python<'_>,
        encoder: &mut Encoder,
    ) -> PyResult<Option<JoinedItems>> {
        let Some(chunks) = &self.chunks else { return Ok(None) };
        // The numbers of a range share nothing.
        let count = if let Items::Range { left, .. } = self.items
            && !chunks.is_single_use
        {
            left.min(chunks.size)
        } else {
            let items = self.rest_of_chunk(py, Vec::new())?;
            if let Some(joined) = self.check(py, items, encoder, None)? {
                return Ok(Some(joined));
            }
            self.ahead.len() as u64
        };
        // With one item in a chunk, the map's own function is loaded again for each call.
        if let Some(chunks) = self.chunks.as_ref().filter(|chunks| chunks.size > 1 && count > 0) {
            let copy = chunks.object.bind(py).call_method1(intern!(py, "copy"), (count,))?;
            self.function = Some(copy.cast_into::<PoolFunction>()?.unbind());
        }
        Ok(None)
    }

    /// Checks the item that was just read, and the rest of its chunk. `is_encoded` says whether `encoder` holds that
    /// item, or has declined it. Unless the items are joined, they are read next.
    pub(super) fn check_rest(
        &mut self,
        first: Bound<'_, PyAny>,
        is_encoded: bool,
        encoder: &mut Encoder,
    ) -> PyResult<Option<JoinedItems>> {
        let py = first.py();
        let items = self.rest_of_chunk(py, vec![first])?;
        self.check(py, items, encoder, Some(is_encoded))
    }

    fn rest_of_chunk<'py>(
        &mut self,
        py: Python<'py>,
        mut items: Vec<Bound<'py, PyAny>>,
    ) -> PyResult<Vec<Bound<'py, PyAny>>> {
        while self.chunk_left > 0 || items.is_empty() {
            match self.next(py)? {
                Some(Item::Number(bits)) => items.push((bits as i64).into_pyobject(py)?.into_any()),
                Some(Item::Object(item)) => items.push(item),
                None => break,
            }
        }
        Ok(items)
    }

    fn check<'py>(
        &mut self,
        py: Python<'py>,
        items: Vec<Bound<'py, PyAny>>,
        encoder: &mut Encoder,
        is_first_encoded: Option<bool>,
    ) -> PyResult<Option<JoinedItems>> {
        let Some(chunks) = &self.chunks else { return Ok(None) };
        self.is_checked = true;
        let separate = chunks.separate(py, &items, encoder, is_first_encoded);
        encoder.clear(py);
        let separate = separate?;
        if separate.is_none() {
            let function = chunks.object.bind(py).call_method1(intern!(py, "join"), (&items,))?;
            // Items that cannot be pickled together are sent singly, so that only the unpicklable one fails.
            if let Ok(function) = function.cast_into::<PoolFunction>() {
                return Ok(Some(JoinedItems { function: function.unbind(), count: items.len() as u64 }));
            }
        }
        self.ahead = separate.unwrap_or(items).into_iter().rev().map(Bound::unbind).collect();
        Ok(None)
    }
}

impl ItemChunks {
    fn of(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        let py = object.py();
        Ok(Self {
            object: object.clone().unbind(),
            size: object.getattr(intern!(py, "size"))?.extract()?,
            has_state: object.getattr(intern!(py, "has_state"))?.extract()?,
            is_single_use: object.getattr(intern!(py, "is_single_use"))?.extract()?,
        })
    }

    /// Returns the items, most of them encoded. Returns `None` if they must be pickled with the function: if that is
    /// single-use, or if an item cannot be scanned, or shares a part with another or with the function.
    fn separate<'py>(
        &self,
        py: Python<'py>,
        items: &[Bound<'py, PyAny>],
        encoder: &mut Encoder,
        mut is_first_encoded: Option<bool>,
    ) -> PyResult<Option<Vec<Bound<'py, PyAny>>>> {
        if self.is_single_use && !items.is_empty() {
            return Ok(None);
        }
        let object = self.object.bind(py);
        let mut separate = Vec::with_capacity(items.len());
        let mut seen = ObjectIndex::default();
        let mut of_function = None;
        let mut size = 0;
        let mut scanner = None;
        for item in items {
            if codec::plain(item).is_some() {
                separate.push(item.clone());
                continue;
            }
            let is_kept = size < ENCODED_AHEAD_MAX
                && is_first_encoded.take().map_or_else(|| encoder.encode(item, true), Ok)?;
            if !is_kept && scanner.is_none() {
                scanner =
                    Some(Encoder::new(object.getattr(intern!(py, "scanning_rules"))?, ConstantRoute::Inline));
            }
            // The scanner also accepts pipes and sockets, which are pickled only when they are sent.
            let encoder = scanner.as_mut().filter(|_| !is_kept).unwrap_or(&mut *encoder);
            if !is_kept && !encoder.encode(item, true)? {
                return Ok(None);
            }
            // A part that only the encoder refers to was made by a reducer.
            for part in encoder.parts(py).filter(|part| codec::references(part) > 1) {
                if self.has_state && of_function.is_none() {
                    of_function = Some(object.getattr(intern!(py, "function_parts"))?.cast_into::<PyDict>()?);
                }
                let is_in_function =
                    of_function.as_ref().map_or(Ok(false), |parts| parts.contains(part.as_ptr().addr()))?;
                if is_in_function || seen.find(part).is_some() {
                    return Ok(None);
                }
                seen.push(part.clone());
            }
            if is_kept {
                let encoded = PoolItem::take(encoder, py);
                size += encoded.size(py)?;
                separate.push(Bound::new(py, encoded)?.into_any());
            } else {
                separate.push(item.clone());
            }
        }
        Ok(Some(separate))
    }
}

impl Items {
    /// Returns `None` if the range has numbers that do not fit into 64 bits.
    fn of_range(range: &Bound<'_, PyRange>) -> Option<Self> {
        let start = range.start().ok()?;
        let step = range.step().ok()?;
        range.stop().ok()?; // both ends fit, so all numbers between them do
        Some(Self::Range { next: start as u64, step: step as u64, left: range.len().ok()? as u64 })
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call for each item slows a map of numbers")]
    fn next<'py>(&mut self, py: Python<'py>) -> PyResult<Option<Item<'py>>> {
        let (object, at) = match self {
            Self::Range { next, step, left } if *left > 0 => {
                let bits = *next;
                // In two's complement, wrapping addition is right for negative steps too.
                *next = bits.wrapping_add(*step);
                *left -= 1;
                return Ok(Some(Item::Number(bits)));
            }
            // Check the length each time, because user code may have shortened the list.
            Self::List(list, at) if *at < list.bind(py).len() => (list.bind(py).get_item(*at)?, at),
            Self::Tuple(tuple, at) if *at < tuple.bind(py).len() => (tuple.bind(py).get_item(*at)?, at),
            Self::Iterator(items) => return Ok(items.bind(py).clone().next().transpose()?.map(Item::Object)),
            Self::Range { .. } | Self::List(..) | Self::Tuple(..) => return Ok(None),
        };
        *at += 1;
        Ok(Some(Item::Object(object)))
    }
}
