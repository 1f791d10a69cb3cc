//! The data of a job: its encoded items until they are finished, and its encoded results until they are
//! fetched.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::arena::{ExtentKeeper, OwnedExtent};
use super::message::{BodyKind, append, split};
use super::parcel::Parcel;

/// The maximum size in bytes that a batch may grow to.
const BATCH_BYTES: usize = 1 << 16;
/// Offers smaller than this are appended to the last batch. Single calls arrive one by one, and a separate
/// batch for each would cost more than the call itself.
const SMALL_OFFER_BYTES: usize = 1 << 12;

/// Encoded items that are offered together.
#[derive(Debug, Default)]
pub struct ItemOffer {
    /// The items' messages, one after another.
    pub bytes: Vec<u8>,
    /// The offset of each item in `bytes`.
    pub starts: Vec<u32>,
    /// The items' arena extents, each paired with its item's position in this offer.
    pub kept: Vec<(u32, Vec<ExtentKeeper>)>,
    /// Whether the process is running out of descriptors, so that later offers should wait for this one.
    pub lacks_descriptors: bool,
}

/// Consecutive encoded items that call the same function.
#[derive(Debug)]
pub struct ItemBatch {
    /// The index of the first item.
    pub first: u64,
    /// The number of the function that the items call.
    pub function: u32,
    /// The items' messages, one after another.
    pub bytes: Vec<u8>,
    /// The offset of each item in `bytes`.
    pub starts: Vec<u32>,
    unfinished: u64,
}

impl ItemBatch {
    /// Selects at most `most` messages, starting at index `offset`. Returns the batch's bytes up to the end of the last
    /// selected message, and the byte offset of each selected message.
    pub fn run(&self, offset: usize, most: u64) -> (&[u8], &[u32]) {
        let end = self.starts.len().min(offset.saturating_add(usize::try_from(most).unwrap_or(usize::MAX)));
        let until = self.starts.get(end).map_or(self.bytes.len(), |&start| start as usize);
        (&self.bytes[..until], &self.starts[offset..end])
    }

    fn end(&self) -> u64 {
        self.first + self.starts.len() as u64
    }
}

/// The items of a job that are not finished.
#[derive(Debug, Default)]
pub struct PendingItems {
    batches: VecDeque<ItemBatch>,
    count: u64,
    /// Each item's arena extents, keyed by item index.
    extents: BTreeMap<u64, Vec<ExtentKeeper>>,
    /// The entries of the function table that hold the job's long constants. A worker gets them before its first item.
    pub(super) constants: Vec<u32>,
}

impl PendingItems {
    /// Returns how many items were added, including finished ones.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Appends items, and keeps their arena extents until the items finish. An item larger than
    /// `ByteRing::body_max` must be pushed alone. Returns whether the items start a new batch. Each batch
    /// holds one reference to its function. The caller must release that reference when
    /// [`PendingItems::finished`] or [`PendingItems::functions`] reports the function.
    pub fn push(&mut self, function: u32, ItemOffer { bytes, starts, kept, .. }: ItemOffer) -> bool {
        let first = self.count;
        let unfinished = starts.len() as u64;
        self.extents.extend(kept.into_iter().map(|(offset, extents)| (first + u64::from(offset), extents)));
        self.count += unfinished;
        if let Some(last) = self.batches.back_mut() {
            let fits = bytes.len() < SMALL_OFFER_BYTES && last.bytes.len() + bytes.len() <= BATCH_BYTES;
            // Do not extend a finished batch, because it has released its bytes and its function. Also start
            // a new batch after a skipped item, because the indexes in a batch must be consecutive.
            if last.function == function && fits && last.unfinished > 0 && last.end() == first {
                let base = last.bytes.len() as u32;
                last.bytes.extend_from_slice(&bytes);
                last.starts.extend(starts.iter().map(|start| base + start));
                last.unfinished += unfinished;
                return false;
            }
        }
        self.batches.push_back(ItemBatch { first, function, bytes, starts, unfinished });
        true
    }

    /// Reserves an index for an item that will not be handed out, and returns it.
    pub fn skip(&mut self) -> u64 {
        self.count += 1;
        self.count - 1
    }

    /// Returns the function of each batch that is not finished.
    pub fn functions(&self) -> impl Iterator<Item = u32> + '_ {
        self.batches.iter().filter(|batch| batch.unfinished > 0).map(|batch| batch.function)
    }

    /// Returns the messages of each unfinished batch, including the messages of items that have already finished.
    pub fn messages(&self) -> impl Iterator<Item = &[u8]> {
        self.batches.iter().map(|batch| &batch.bytes[..])
    }

    /// Returns the batch of an item, and the item's position in the batch.
    pub fn find(&self, index: u64) -> Option<(&ItemBatch, usize)> {
        let position = self.batches.partition_point(|batch| batch.end() <= index);
        let batch = self.batches.get(position).filter(|batch| batch.first <= index)?;
        Some((batch, (index - batch.first) as usize))
    }

    /// Marks items as finished, and frees batches and extents that are no longer needed. For each batch that
    /// this completes, calls `release` with the batch's function.
    pub fn finished(&mut self, first: u64, count: u64, mut release: impl FnMut(u32)) {
        let end = first + count;
        while let Some((&index, _)) = self.extents.range(first..end).next() {
            self.extents.remove(&index);
        }
        let position = self.batches.partition_point(|batch| batch.end() <= first);
        for batch in self.batches.range_mut(position..).take_while(|batch| batch.first < end) {
            batch.unfinished -= batch.end().min(end) - batch.first.max(first);
            if batch.unfinished == 0 {
                // Free the bytes at once, because the batch itself stays in the queue until all earlier batches are
                // finished too.
                batch.bytes = Vec::new();
                release(batch.function);
            }
        }
        while self.batches.front().is_some_and(|batch| batch.unfinished == 0) {
            self.batches.pop_front();
        }
    }
}

/// The bodies of the [`BodyKind::Constant`] messages that a receiver has, by their numbers.
#[derive(Clone, Debug, Default)]
pub struct SentConstants(Option<Arc<Vec<Arc<[u8]>>>>);

impl SentConstants {
    /// Returns the constant with this number.
    pub fn get(&self, number: usize) -> Option<&Arc<[u8]>> {
        self.0.as_ref()?.get(number)
    }

    /// Adds or replaces a constant. Clones of the table do not change.
    pub fn set(&mut self, number: usize, body: &[u8]) {
        let bodies = Arc::make_mut(self.0.get_or_insert_default());
        bodies.resize(bodies.len().max(number + 1), Arc::default());
        bodies[number] = body.into();
    }

    /// Applies a message that a worker has sent among its results.
    pub(super) fn receive(&mut self, body: &[u8]) {
        if body.is_empty() {
            self.0 = None;
        } else {
            self.set(self.0.as_ref().map_or(0, |bodies| bodies.len()), body);
        }
    }
}

/// Consecutive results.
#[derive(Debug)]
pub struct ResultRun {
    /// The index of the first result.
    pub first: u64,
    /// The number of results.
    pub count: u64,
    /// The results' messages, one after another.
    pub bytes: Vec<u8>,
    /// The arena extents of the results, in their order.
    pub extents: VecDeque<OwnedExtent>,
    /// The constants to which the results may refer.
    pub constants: SentConstants,
}

/// The order in which results are fetched.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResultOrder {
    /// In the order of the items, up to the first missing result.
    #[default]
    Sorted,
    /// In the order of arrival.
    Arrival,
    /// Single calls, each fetched by its index.
    Single,
    /// Single calls, in order of arrival. Each call has its own function, and more calls can be added at any time.
    Calls,
}

/// The results of a job that were not fetched yet.
#[derive(Debug, Default)]
pub struct PendingResults {
    order: ResultOrder,
    arrived: VecDeque<ResultRun>,
    /// The runs of results, keyed by the index of their first result.
    sorted: BTreeMap<u64, ResultRun>,
    /// How many results were fetched, not counting those fetched by index.
    pub(super) fetched: u64,
    /// Single calls whose results will not be fetched.
    forgotten: BTreeSet<u64>,
}

impl PendingResults {
    /// Returns an empty collection.
    pub fn new(order: ResultOrder) -> Self {
        Self { order, ..Self::default() }
    }

    /// Adds results that arrived together. Calls `discard` with the message of each result that `forget` has marked as
    /// unwanted.
    pub fn put(&mut self, mut run: ResultRun, mut discard: impl FnMut(&[u8])) {
        match self.order {
            ResultOrder::Arrival | ResultOrder::Calls => self.arrived.push_back(run),
            ResultOrder::Sorted => _ = self.sorted.insert(run.first, run),
            ResultOrder::Single => {
                // Each result is fetched or discarded separately, so split the run into single results, each
                // with its own extents.
                let mut bytes = &run.bytes[..];
                for index in run.first..run.first + run.count {
                    let Some((header, body, rest)) = split(bytes) else { return };
                    let parcel = if header.kind == BodyKind::Parcel { Parcel::read(body) } else { None };
                    let owned = parcel.map_or(0, |parcel| parcel.owned().count());
                    let extents = run.extents.drain(..owned.min(run.extents.len())).collect();
                    if self.forgotten.remove(&index) {
                        discard(&bytes[..header.span()]);
                    } else {
                        let constants = run.constants.clone();
                        self.sorted.insert(
                            index,
                            ResultRun { extents, constants, ..single(index, header.kind, body) },
                        );
                    }
                    bytes = rest;
                }
            }
        }
    }

    /// Removes and returns the result of `call`, or all results that are ready if `call` is `None`.
    pub fn fetch(&mut self, call: Option<u64>) -> Vec<ResultRun> {
        if let Some(index) = call {
            return self.sorted.remove(&index).into_iter().collect();
        }
        if self.order != ResultOrder::Sorted {
            self.fetched += self.arrived.iter().map(|run| run.count).sum::<u64>();
            return self.arrived.drain(..).collect();
        }
        let mut runs = Vec::new();
        while let Some(run) = self.sorted.remove(&self.fetched) {
            self.fetched += run.count;
            runs.push(run);
        }
        runs
    }

    /// Returns whether the job consists of individually submitted calls rather than a map.
    pub fn is_single(&self) -> bool {
        matches!(self.order, ResultOrder::Single | ResultOrder::Calls)
    }

    /// Returns whether the result of `call` is ready to fetch. If `call` is `None`, any result counts.
    pub fn has(&self, call: Option<u64>) -> bool {
        call.map_or(!self.arrived.is_empty(), |index| self.sorted.contains_key(&index))
            || self.order == ResultOrder::Sorted && self.sorted.contains_key(&self.fetched)
    }

    /// Returns the unfetched results if they form a single `ResultRun` that begins with the result of `call`.
    pub fn only(&self, call: u64) -> Option<&ResultRun> {
        self.arrived.front().filter(|run| run.first == call && self.arrived.len() == 1)
    }

    /// Returns the messages of all runs that were not fetched.
    pub fn messages(&self) -> impl Iterator<Item = &[u8]> {
        self.arrived.iter().chain(self.sorted.values()).map(|run| &run.bytes[..])
    }

    /// Discards the result of a single call, now or when it arrives. Returns the result if it has already arrived.
    pub fn forget(&mut self, index: u64) -> Option<ResultRun> {
        let arrived = self.sorted.remove(&index);
        if arrived.is_none() {
            self.forgotten.insert(index);
        }
        arrived
    }
}

/// Returns a run of one result.
pub fn single(index: u64, kind: BodyKind, body: &[u8]) -> ResultRun {
    let mut bytes = Vec::new();
    append(&mut bytes, kind, 0, body);
    ResultRun { first: index, count: 1, bytes, extents: VecDeque::new(), constants: SentConstants::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `count` items of 16 bytes each.
    fn offer(count: u32) -> ItemOffer {
        let bytes = single(0, BodyKind::Int, &[0; 8]).bytes.repeat(count as usize);
        ItemOffer { bytes, starts: (0..count).map(|item| 16 * item).collect(), ..ItemOffer::default() }
    }

    #[test]
    fn finished_items_are_freed_in_any_order() {
        let mut items = PendingItems::default();
        let half = BATCH_BYTES as u64 / 16;
        items.push(0, offer(half as u32));
        items.push(0, offer(half as u32));
        assert_eq!(items.batches.len(), 2);
        items.finished(half, half, |_| ()); // the second batch first
        assert_eq!(items.batches.iter().map(|batch| batch.bytes.len()).sum::<usize>(), BATCH_BYTES);
        assert!(items.find(half - 1).is_some());
        items.finished(0, half, |_| ());
        assert!(items.batches.is_empty());
        assert!(items.find(0).is_none());
    }

    #[test]
    fn single_calls_of_one_function_share_a_batch() {
        let mut items = PendingItems::default();
        let new = [0, 0, 1, 1, 1].map(|function| items.push(function, offer(1)));
        assert_eq!((new, items.batches.len()), ([true, false, true, false, false], 2));
        let (batch, offset) = items.find(4).expect("it is there");
        assert_eq!((batch.function, batch.first, offset), (1, 2, 2));
        let (bytes, starts) = batch.run(1, 1);
        assert_eq!((bytes.len(), starts), (32, &[16][..]));
        let mut released = Vec::new();
        items.finished(0, 4, |function| released.push(function));
        assert_eq!((released, items.functions().collect::<Vec<_>>()), (vec![0], vec![1]));
        assert_eq!(items.skip(), 5);
        assert!(items.push(1, offer(1)) && items.find(5).is_none(), "a gap ends a batch");
    }

    #[test]
    fn sorted_results_come_without_a_gap() {
        let mut results = PendingResults::new(ResultOrder::Sorted);
        results.put(single(1, BodyKind::None, &[]), |_| ());
        assert!(!results.has(None));
        results.put(single(0, BodyKind::None, &[]), |_| ());
        let firsts: Vec<u64> = results.fetch(None).iter().map(|run| run.first).collect();
        assert_eq!(firsts, [0, 1]);
    }

    #[test]
    fn a_forgotten_result_is_not_kept() {
        let mut results = PendingResults::new(ResultOrder::Single);
        results.forget(0);
        results.put(single(0, BodyKind::None, &[]), |_| ());
        results.put(single(1, BodyKind::None, &[]), |_| ());
        results.forget(1);
        assert!(results.sorted.is_empty() && results.forgotten.is_empty());
    }
}
