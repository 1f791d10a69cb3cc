//! Encodes items and hands them to the pool.
#![forbid(unsafe_code)]

use coterie_macros::shielded;
use coterie_pool::arena::THRESHOLD;
use coterie_pool::channel::RING;
use coterie_pool::message::{BodyKind, Number};
use coterie_pool::scheduler::JobId;
use coterie_pool::store::ItemOffer;
use pyo3::PyTraverseError;
use pyo3::exceptions::PyKeyboardInterrupt;
use pyo3::gc::PyVisit;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDict, PyIterator, PyList, PyRange, PyRangeMethods, PyTuple};

use super::codec::{self, Encoded, PlainObject, Sender};
use super::stopwatch::Spent;
use super::{PoolCore, PoolFunction};

/// Items are submitted in batches of this many bytes, so that workers can start before all items are encoded.
/// The size is half the ring buffer. Smaller batches would wake the workers more often.
const SLICE: usize = RING / 2;

/// The input of a map, from which items are read one by one.
pub(super) struct ItemSource {
    items: Items,
    /// Items that were read ahead, and how many of them have been consumed.
    ahead: Option<(Py<PyList>, usize)>,
    chunks: Option<ItemChunks>,
    /// The number of items left in the current chunk.
    chunk_left: u64,
    /// Whether `ItemChunks::join` has been called for the current chunk.
    is_joined: bool,
}

/// How the items of a map are divided into chunks. Items of one chunk may share objects.
#[derive(FromPyObject)]
struct ItemChunks {
    /// A Python callable that receives the items of a chunk. If they share objects, it returns a function
    /// that holds all the items and runs one of them, given its index. Otherwise it returns `None`.
    join: Py<PyAny>,
    /// Whether `join` is called for every chunk. If false, it is called only when an item has to be pickled.
    is_always: bool,
    size: u64,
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

impl ItemSource {
    /// Returns a source that reads `items`. If `numbers` is true, a `range` may be read without creating
    /// Python ints. For `chunks`, see `coterie._pool.chunks.Chunks`.
    pub(super) fn of(
        items: &Bound<'_, PyAny>,
        numbers: bool,
        chunks: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Self> {
        let chunks = chunks.map(PyAnyMethods::extract).transpose()?;
        let items = if let Ok(list) = items.cast_exact::<PyList>() {
            Items::List(list.clone().unbind(), 0)
        } else if let Ok(tuple) = items.cast_exact::<PyTuple>() {
            Items::Tuple(tuple.clone().unbind(), 0)
        } else if numbers && let Some(range) = items.cast_exact::<PyRange>().ok().and_then(Items::of_range) {
            range
        } else {
            Items::Iterator(items.try_iter()?.unbind())
        };
        Ok(Self { items, ahead: None, chunks, chunk_left: 0, is_joined: false })
    }

    /// Returns how many items are left, or 0 if that is unknown.
    pub(super) fn left(&self, py: Python<'_>) -> u64 {
        let ahead = self.ahead.as_ref().map_or(0, |(list, at)| list.bind(py).len() - at);
        let unread = match &self.items {
            Items::Range { left, .. } => *left,
            Items::List(list, at) => list.bind(py).len().saturating_sub(*at) as u64,
            Items::Tuple(tuple, at) => (tuple.bind(py).len() - at) as u64,
            Items::Iterator(_) => 0,
        };
        unread + ahead as u64
    }

    /// Returns whether reading the source can be deferred, which is the case if reading it runs no user code.
    pub(super) fn can_be_read_later(&self) -> bool {
        !matches!(self.items, Items::Iterator(_))
    }

    /// Visits the source's Python objects for the garbage collector.
    pub(super) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(self.ahead.as_ref().map(|(list, _)| list))?;
        visit.call(self.chunks.as_ref().map(|chunks| &chunks.join))?;
        match &self.items {
            Items::Range { .. } => Ok(()),
            Items::List(list, _) => visit.call(list),
            Items::Tuple(tuple, _) => visit.call(tuple),
            Items::Iterator(iterator) => visit.call(iterator),
        }
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call for each item slows a map of numbers")]
    fn next<'py>(&mut self, py: Python<'py>) -> PyResult<Option<Item<'py>>> {
        if let Some((list, at)) = &mut self.ahead {
            let item = list.bind(py).get_item(*at)?;
            *at += 1;
            if *at == list.bind(py).len() {
                self.ahead = None;
            }
            return Ok(Some(Item::Object(item)));
        }
        let item = self.items.next(py)?;
        if let Some(chunks) = self.chunks.as_ref().filter(|_| item.is_some()) {
            if self.chunk_left == 0 {
                (self.chunk_left, self.is_joined) = (chunks.size, false); // the item begins a new chunk
            }
            self.chunk_left -= 1;
        }
        Ok(item)
    }

    /// Whether the next chunk must be passed to `ItemChunks::join` before any of its items is encoded.
    #[inline]
    fn must_join(&self) -> bool {
        let is_always = self.chunks.as_ref().is_some_and(|chunks| chunks.is_always);
        is_always && self.chunk_left == 0 && self.ahead.is_none()
    }

    /// Passes `first` and the rest of its chunk to `ItemChunks::join`. If `first` is `None`, passes the whole
    /// next chunk. Returns the item count and the result of that call. If the result is `None`, the items are
    /// buffered so that they can be read again one by one.
    fn join<'py>(
        &mut self,
        py: Python<'py>,
        first: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<(usize, Option<Py<PoolFunction>>)> {
        let list = PyList::new(py, first)?;
        while self.chunk_left > 0 || list.is_empty() {
            match self.next(py)? {
                Some(Item::Number(bits)) => list.append(bits as i64)?,
                Some(Item::Object(item)) => list.append(item)?,
                None => break,
            }
        }
        let Some(chunks) = self.chunks.as_ref().filter(|_| !list.is_empty()) else { return Ok((0, None)) };
        self.is_joined = true;
        let function = chunks.join.call1(py, (&list,))?.extract::<Option<Py<PoolFunction>>>(py)?;
        if function.is_none() {
            self.ahead = Some((list.clone().unbind(), 0));
        }
        Ok((list.len(), function))
    }
}

impl Items {
    /// Returns `None` if the range has numbers that do not fit into 64 bits.
    fn of_range(range: &Bound<'_, PyRange>) -> Option<Self> {
        let (start, step) = (range.start().ok()?, range.step().ok()?);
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

/// Returns a snapshot of a small item that is safe to encode later, or None. A constant or a tuple of constants is
/// its own snapshot; with `may_copy`, a list or dict of constants is copied.
#[shielded]
#[pyfunction]
pub(in super::super) fn pool_snapshot(
    item: Bound<'_, PyAny>,
    may_copy: bool,
) -> PyResult<Option<Bound<'_, PyAny>>> {
    let is_constant = |part: &Bound<'_, PyAny>| match codec::plain(part) {
        Some(PlainObject::Number(_)) => true,
        Some(PlainObject::Str(text)) => text.len() < THRESHOLD,
        Some(PlainObject::Bytes(bytes)) => bytes.len() < THRESHOLD,
        None => part.is_exact_instance_of::<PyBool>(),
    };
    if let Ok(tuple) = item.cast_exact::<PyTuple>() {
        return Ok(tuple.iter_borrowed().all(|part| is_constant(&part)).then_some(item));
    }
    if may_copy && let Ok(list) = item.cast_exact::<PyList>() {
        let copy = list.get_slice(0, list.len());
        return Ok(copy.iter().all(|part| is_constant(&part)).then(|| copy.into_any()));
    }
    if may_copy && let Ok(dict) = item.cast_exact::<PyDict>() {
        let copy = dict.copy()?;
        let has_constants = copy.iter().all(|(key, part)| is_constant(&key) && is_constant(&part));
        return Ok(has_constants.then(|| copy.into_any()));
    }
    Ok(is_constant(&item).then_some(item))
}

/// Encodes the items of one job and offers them in batches.
pub(super) struct Offering<'a, 'py> {
    core: &'a PoolCore,
    py: Python<'py>,
    sender: Sender<'a, 'py>,
    job: JobId,
    function: u32,
    waits: bool,
    batch: Encoded,
    /// If `pauses` is set, [`Self::some`] returns after it submits a batch. `has_handed_out` records whether
    /// the current call to `some` has submitted a batch.
    pauses: bool,
    has_handed_out: bool,
    watch: Spent<'a>,
}

impl<'a, 'py> Offering<'a, 'py> {
    pub(super) fn new(
        core: &'a PoolCore,
        job: JobId,
        function: &Bound<'py, PoolFunction>,
        waits: bool,
    ) -> PyResult<Self> {
        Ok(Self {
            core,
            py: function.py(),
            sender: core.sender(function.py())?,
            job,
            function: function.get().number,
            waits,
            batch: Encoded::default(),
            pauses: false,
            has_handed_out: false,
            watch: Spent::on(&core.encoding),
        })
    }

    /// Encodes up to `most` more items of a source; returns whether the source is exhausted. Stops when the
    /// arena is full.
    pub(super) fn some(&mut self, source: &mut ItemSource, mut most: u64) -> PyResult<bool> {
        self.sender.is_crowded = false;
        self.has_handed_out = false;
        while most > 0 && !self.sender.is_crowded && !(self.pauses && self.has_handed_out) {
            if source.must_join()
                && let Some(count) = self.join(source, None)?
            {
                most = most.saturating_sub(count);
                continue;
            }
            match source.next(self.py)? {
                None => return Ok(true),
                Some(Item::Number(bits)) => self.push_number(Number { kind: BodyKind::Int, bits }),
                Some(Item::Object(object)) => {
                    // Items sent by value share no objects. So the chunk is not checked for shared objects
                    // until an item has to be pickled. Then `join` checks the rest of the chunk.
                    self.sender.refuses_pickle = source.chunks.is_some() && !source.is_joined;
                    if !self.push(&object)? {
                        most = most.saturating_sub(self.join(source, Some(&object))?.unwrap_or(0));
                        continue;
                    }
                }
            }
            most -= 1;
        }
        Ok(false)
    }

    /// Reads `first` and the rest of its chunk. If these items share objects, bundles them into one function, submits a
    /// call to it for each item, and returns the item count. Returns `None` if the items must be submitted one by one.
    fn join(&mut self, source: &mut ItemSource, first: Option<&Bound<'py, PyAny>>) -> PyResult<Option<u64>> {
        let (count, Some(function)) = source.join(self.py, first)? else { return Ok(None) };
        // Earlier items have lower indices, so they are submitted first. They may run on any worker.
        self.hand_out(false);
        self.core.pool.keep_together(self.job);
        let mut numbers = Encoded::default();
        for index in 0..count as u64 {
            numbers.push_number(function.get().number, Number { kind: BodyKind::Int, bits: index });
        }
        self.offer(function.get().number, numbers.take(), false);
        Ok(Some(count as u64))
    }

    /// Encodes all items of a source, and returns whether the source is exhausted. If `may_wait` is true, stops early
    /// when there is no more room.
    pub(super) fn with_room(&mut self, source: &mut ItemSource, may_wait: bool) -> PyResult<bool> {
        // Room is checked only once per batch, because the check takes the pool's lock.
        self.pauses = may_wait;
        loop {
            if self.some(source, u64::MAX)? {
                return Ok(true);
            }
            if may_wait && !self.core.pool.has_room(self.job) {
                return Ok(false);
            }
        }
    }

    #[inline]
    fn push_number(&mut self, number: Number) {
        self.batch.push_number(self.function, number);
        if self.batch.items.bytes.len() > SLICE {
            self.hand_out(false);
        }
    }

    /// Encodes an item. Returns false if it would have to be pickled and `refuses_pickle` is set.
    #[inline]
    fn push(&mut self, item: &Bound<'py, PyAny>) -> PyResult<bool> {
        if !self.core.threads
            && let Some(number) = codec::number(item)
        {
            self.push_number(number);
            return Ok(true);
        }
        self.push_other(item)
    }

    fn push_other(&mut self, item: &Bound<'py, PyAny>) -> PyResult<bool> {
        // Two references are expected: one from the input list and one from this function's caller. If there are
        // more, the item may appear twice in the chunk, and copying would turn it into two separate objects.
        if self.sender.refuses_pickle && codec::references(item) > 2 && codec::plain(item).is_none() {
            return Ok(false);
        }
        let encoded = if self.core.threads {
            self.batch.push_object(self.function, item, &self.core.objects)
        } else {
            self.batch.push(self.function, item, &mut self.sender)
        };
        match encoded {
            Ok(is_large) if is_large || self.batch.items.bytes.len() > SLICE => self.hand_out(false),
            Ok(_) => {}
            Err(_) if self.sender.refuses_pickle => return Ok(false),
            Err(error) => {
                // The preceding items are submitted first, so that the error gets this item's index.
                self.hand_out(false);
                self.core.offer_error(self.py, self.job, &error)?;
                // The caller of a blocking map must not have to wait for the other items to learn of Ctrl-C.
                if self.waits && error.is_instance_of::<PyKeyboardInterrupt>(self.py) {
                    return Err(error);
                }
            }
        }
        Ok(true)
    }

    /// Submits the remaining items, and stops measuring the encoding time.
    pub(super) fn finish(mut self, sealed: bool) {
        self.hand_out(sealed);
    }

    /// Submits the items encoded so far. `sealed` means that no more items will come.
    fn hand_out(&mut self, sealed: bool) {
        // An empty batch is offered only to tell the pool that no more items will come.
        if self.batch.items.starts.is_empty() && !sealed {
            return;
        }
        let (large, items) = (self.batch.split_off_large(), self.batch.take());
        self.offer(self.function, items, sealed && large.is_none());
        if let Some(large) = large {
            self.offer(self.function, large, sealed);
        }
    }

    fn offer(&mut self, function: u32, items: ItemOffer, sealed: bool) {
        // `offer` also sends and receives messages. That counts as transport time, not encoding time.
        self.watch.uncounted(|| self.core.pool.offer(self.job, function, items, sealed, self.waits));
        self.has_handed_out = true;
    }
}
