//! Encodes items and hands them to the pool.
#![forbid(unsafe_code)]

use coterie_pool::channel::RING;
use coterie_pool::message::{BodyKind, Number};
use coterie_pool::scheduler::JobId;
use coterie_pool::store::ItemOffer;
use pyo3::exceptions::PyKeyboardInterrupt;
use pyo3::prelude::*;

use super::codec::{self, Encoded, Sender};
use super::encoding::PoolItem;
use super::source::{Item, ItemSource, JoinedItems};
use super::stopwatch::Spent;
use super::{PoolCore, PoolFunction};

/// Items are submitted in batches of this many bytes, so that workers can start before all items are encoded.
/// The size is half the ring buffer. Smaller batches would wake the workers more often.
const SLICE: usize = RING / 2;

/// Encodes the items of one job and offers them in batches.
pub(super) struct Offering<'s, 'a, 'py> {
    core: &'a PoolCore,
    py: Python<'py>,
    sender: &'s mut Sender<'a, 'py>,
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

impl<'s, 'a, 'py> Offering<'s, 'a, 'py> {
    pub(super) fn new(
        core: &'a PoolCore,
        sender: &'s mut Sender<'a, 'py>,
        job: JobId,
        function: &PoolFunction,
        waits: bool,
    ) -> Self {
        Self {
            core,
            py: sender.py(),
            sender,
            job,
            function: function.number,
            waits,
            batch: Encoded::default(),
            pauses: false,
            has_handed_out: false,
            watch: Spent::on(&core.encoding),
        }
    }

    /// Encodes up to `most` more items of a source; returns whether the source is exhausted. Stops when the
    /// arena or the pool is full, or descriptors are scarce.
    pub(super) fn some(&mut self, source: &mut ItemSource, mut most: u64) -> PyResult<bool> {
        self.sender.is_crowded = false;
        self.has_handed_out = false;
        self.function = source.function().unwrap_or(self.function);
        while most > 0 && !self.sender.is_crowded && !(self.pauses && self.has_handed_out) {
            if source.must_check()
                && let Some(joined) = self.begin_chunk(source)?
            {
                most = most.saturating_sub(self.offer_joined(&joined)?);
                continue;
            }
            let count = match source.next(self.py)? {
                None => return Ok(true),
                Some(Item::Number(bits)) => {
                    self.push_number(Number { kind: BodyKind::Int, bits });
                    1
                }
                Some(Item::Object(item)) if source.is_unchecked() && codec::plain(&item).is_none() => {
                    self.push_unchecked(source, item)?
                }
                Some(Item::Object(item)) => {
                    self.push(&item)?;
                    1
                }
            };
            most = most.saturating_sub(count);
        }
        Ok(false)
    }

    /// Begins a chunk of a function that has state. Each such chunk has a copy of the function.
    fn begin_chunk(&mut self, source: &mut ItemSource) -> PyResult<Option<JoinedItems>> {
        if source.function().is_some() {
            self.hand_out(false); // these items call the copy that is about to be replaced
        }
        let joined = source.check_next(self.py, self.sender.encoder()?)?;
        if let Some(function) = source.function() {
            self.function = function;
            self.core.pool.keep_together(self.job);
        }
        Ok(joined)
    }

    /// Encodes an item whose chunk has not been checked for shared objects. Returns how many items it has offered.
    ///
    /// Most items have the only references to their parts, and are sent at once. The first one that does not makes the
    /// source check the rest of the chunk.
    #[inline]
    fn push_unchecked(&mut self, source: &mut ItemSource, item: Bound<'py, PyAny>) -> PyResult<u64> {
        // Two references are expected: one from the input, and this one.
        let is_shared = codec::references(&item) > 2;
        let encoder = self.sender.encoder()?;
        let is_encoded = encoder.encode(&item, is_shared)?;
        if !is_encoded || encoder.may_be_shared {
            let joined = source.check_rest(item, is_encoded, encoder)?;
            return joined.map_or(Ok(0), |joined| self.offer_joined(&joined));
        }
        let pushed = self.sender.pack_encoded(self.batch.appender(self.function));
        self.pushed(pushed).map(|()| 1)
    }

    /// Submits a call for each of the items, and returns their count.
    fn offer_joined(&mut self, joined: &JoinedItems) -> PyResult<u64> {
        // Earlier items have lower indices, so they are submitted first. They may run on any worker.
        self.hand_out(false);
        self.core.pool.keep_together(self.job);
        let function = joined.function.get().number;
        let mut indices = Encoded::default();
        for index in 0..joined.count {
            indices.push_number(function, Number { kind: BodyKind::Int, bits: index });
        }
        self.sender.count_descriptors()?;
        self.offer(function, indices.take(), false);
        Ok(joined.count)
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

    /// Encodes an item.
    #[inline]
    fn push(&mut self, item: &Bound<'py, PyAny>) -> PyResult<()> {
        let pushed = if self.core.threads {
            self.batch.push_object(self.function, item, &self.core.objects)
        } else if let Some(number) = codec::number(item) {
            self.push_number(number);
            return Ok(());
        } else if let Ok(encoded) = item.cast_exact::<PoolItem>() {
            self.sender.pack_item(encoded.get(), self.batch.appender(self.function))
        } else {
            self.sender.pack(item, self.batch.appender(self.function))
        };
        self.pushed(pushed)
    }

    /// Handles the outcome of adding an item to the batch: whether the item is large, or why it cannot be encoded.
    #[inline]
    fn pushed(&mut self, outcome: PyResult<bool>) -> PyResult<()> {
        match outcome {
            Ok(is_large) if is_large || self.batch.items.bytes.len() > SLICE => self.hand_out(false),
            Ok(_) if self.sender.lacks_descriptors => self.hand_out(false),
            Ok(_) => {}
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
        Ok(())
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
        let large = self.batch.split_off_large();
        let items = self.batch.take();
        self.offer(self.function, items, sealed && large.is_none());
        if let Some(large) = large {
            self.offer(self.function, large, sealed);
        }
    }

    fn offer(&mut self, function: u32, mut items: ItemOffer, sealed: bool) {
        items.lacks_descriptors = std::mem::take(&mut self.sender.lacks_descriptors);
        self.sender.is_crowded |= items.lacks_descriptors;
        // `offer` also sends and receives messages. That counts as transport time, not encoding time.
        self.watch.uncounted(|| self.core.pool.offer(self.job, function, items, sealed, self.waits));
        self.has_handed_out = true;
        self.sender.is_crowded |= self.waits && !self.core.pool.has_room(self.job);
    }
}
