//! The memory that a pool and its workers share: for each worker, a page of control words and two ring
//! buffers.
//!
//! ```text
//!  ┌──────┬───────────────────────────┬───────────────────────────┬─ ─ ┬───────┐
//!  │ bell │ words │ tasks → │ ← results │ words │ tasks → │ ← results │     │ arena │
//!  └──────┴───────────────────────────┴───────────────────────────┴─ ─ ┴───────┘
//! ```
//!
//! When workers are processes, the memory ends with the arena for large buffers (`arena.rs`).
//!
//! Each word has one writer, except `claim`. It counts the items handed to the worker and the items claimed. The
//! worker claims items, and the pool adds items or takes unclaimed ones back. Each change is one compare-and-swap of
//! both counts. So an item always belongs to either the worker or the pool, and a dead worker leaves no lock behind.
//!
//! The possible races, and why they are harmless:
//! - *Sleep.* A worker reads `wake`, sets `asleep`, and checks for work once more. It then sleeps, unless
//!   `wake` has changed since it was read. The pool publishes work first and reads `asleep` afterwards. All
//!   of this is sequentially consistent, so at least one side sees what the other wrote. The pool's threads
//!   sleep in the same way, with `bell` and `awake`.
//! - *Crash.* A worker writes a result to the ring and moves `result_tail` past it before it claims the next
//!   item. So after a crash, the pool can tell which item was running: it is the one that was claimed but has
//!   no readable result.
//! - *Taking back.* Unclaimed items are the last ones in the ring, and a worker never reads past what it has
//!   claimed. So the pool may set its tail back and overwrite them.

use std::io;
use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use coterie_core::base::time::Instant;
use crossbeam_utils::CachePadded;

use super::arena::{GRANULE, index_words};
use super::message::{BodyKind, Header, Number};
use super::ring::{ByteRing, FragmentReader, FragmentWriter, ReaderResult, publish};
use super::system::{
    self, Descriptor, HUGE_PAGE, Interrupts, Mapping, SleepWords, Sleeper, Sleepers, WaitResult,
};

/// Size of one ring in bytes. The two rings of a worker fit into a core's second-level cache.
pub const RING: usize = 1 << 18;
/// The largest body, in bytes, that fits into one message.
pub const BODY_MAX: usize = ByteRing::body_max(RING);
const PAGE: usize = 4096;
const STRIDE: usize = PAGE + 2 * RING;
/// The bits of a `measured` word that count items. The pool reads it long before a worker can finish that many.
const MEASURED_ITEM_BITS: u32 = 20;

/// The control words that all workers share.
#[repr(C)]
#[derive(Debug)]
pub struct PoolWords {
    /// Incremented by workers to notify the pool ("ring the bell"). The pool's threads sleep on this word.
    pub bell: AtomicU32,
    /// The number of pool threads that are awake and will check `bell` before they sleep. While this is nonzero, no
    /// thread needs to be woken.
    pub awake: AtomicU32,
    /// A bit for each thread that sleeps on `bell`. Used on systems without futexes.
    asleep: AtomicU32,
    /// The total size of all granules in the arena, in bytes. It is written before any worker reads it.
    arena: AtomicU64,
}

/// The control words that one worker and the pool share. Padding keeps the two sides' words on separate cache
/// lines, so that neither side's writes slow the other's.
#[repr(C)]
#[derive(Debug)]
struct WorkerWords {
    worker: CachePadded<WrittenByWorker>,
    pool: CachePadded<WrittenByPool>,
}

#[repr(C)]
#[derive(Debug)]
struct WrittenByWorker {
    /// The upper half counts the items claimed, and the lower half counts the items handed over, both modulo
    /// 2^32. Unlike the other worker words, this word is also written by the pool.
    claim: AtomicU64,
    /// The position up to which results are published.
    result_tail: AtomicU64,
    /// The position up to which the worker has read tasks.
    task_head: AtomicU64,
    /// Whether the worker's initializer has finished.
    ready: AtomicU32,
    /// Whether the worker sleeps.
    asleep: AtomicU32,
    /// Nanoseconds that the worker spent reading arguments, running calls, and writing results.
    spent: [AtomicU64; 3],
    /// A wrapping sum of the items that the worker has measured, in the low bits, and of their nanoseconds.
    measured: AtomicU64,
}

#[repr(C)]
#[derive(Debug)]
struct WrittenByPool {
    /// The position up to which tasks are published.
    task_tail: AtomicU64,
    /// The position up to which the pool has read results.
    result_head: AtomicU64,
    /// Identifies the item that a SIGINT should interrupt: its claim index plus one, or zero for no item.
    interrupt: AtomicU64,
    /// Incremented to wake the worker, which sleeps on this word.
    wake: AtomicU32,
    /// When the worker has claimed this many items, it notifies the pool through `bell` to ask for more.
    refill: AtomicU32,
    /// Whether the worker should exit when it has nothing to do.
    quit: AtomicU32,
}

/// The shared memory of a pool.
#[derive(Debug)]
pub struct PoolMemory {
    pub(super) mapping: Mapping,
    sleepers: Sleepers,
    pub(super) interrupts: Interrupts,
    pub(super) workers: usize,
    /// The number of granules in the arena.
    pub(super) granules: usize,
}

impl PoolMemory {
    /// Creates the memory for process workers, with at most `arena` bytes for large buffers.
    pub fn shared(workers: usize, arena: usize) -> io::Result<Self> {
        let granules = arena / GRANULE;
        let mapping = Mapping::shared(Self::bytes(workers, granules), Self::arena_start(workers, granules))?;
        let interrupts = Interrupts::new(workers)?;
        let memory = Self { mapping, sleepers: Sleepers::new(workers)?, interrupts, workers, granules };
        // Workers learn the arena's size from this word: they need it before they can map the memory.
        memory.pool().arena.store((granules * GRANULE) as u64, Ordering::Release);
        Ok(memory)
    }

    /// Creates the memory for thread workers.
    pub fn private(workers: usize) -> io::Result<Self> {
        let mapping = Mapping::private(Self::bytes(workers, 0))?;
        Ok(Self {
            mapping,
            sleepers: Sleepers::new(workers)?,
            interrupts: Interrupts::new(0)?,
            workers,
            granules: 0,
        })
    }

    /// Opens the memory in the process of `worker`, which has inherited the descriptors `files`.
    pub fn open(files: &[Descriptor], workers: usize, worker: usize) -> io::Result<Self> {
        let (&file, others) = files.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let file = system::duplicate(file)?;
        let granules = system::read_word(&file, mem::offset_of!(PoolWords, arena))? as usize / GRANULE;
        // The arena maps its granules when it needs them.
        let mapping =
            Mapping::open(file, Self::bytes(workers, granules), Self::index_end(workers, granules))?;
        let (interrupts, others) = Interrupts::open(others)?;
        Ok(Self { mapping, sleepers: Sleepers::open(others, worker)?, interrupts, workers, granules })
    }

    /// The descriptors that a worker inherits; none when workers are threads.
    pub fn files(&self, worker: usize) -> Vec<Descriptor> {
        let Some(file) = self.mapping.file() else { return Vec::new() };
        [file].into_iter().chain(self.interrupts.file(worker)).chain(self.sleepers.files(worker)).collect()
    }

    /// Whether workers are processes.
    pub fn is_shared(&self) -> bool {
        self.mapping.file().is_some()
    }

    /// Gives the memory of the rings back to the operating system, once all worker processes have ended.
    pub(super) fn release_rings(&self) {
        // A granule is a whole number of pages. The first page is still used to wake the pool's threads.
        let end = Self::index_start(self.workers) / GRANULE * GRANULE;
        if self.is_shared() && end > GRANULE {
            system::release(self.mapping.at(GRANULE), end - GRANULE);
        }
    }

    /// Sleeps until woken or until `deadline`. Returns at once if the word that `sleeper` sleeps on is not `value`.
    pub fn sleep(&self, sleeper: Sleeper, value: u32, deadline: Instant) -> WaitResult {
        self.sleepers.wait(sleeper, self.sleep_words(sleeper), value, deadline)
    }

    /// Wakes `sleeper`, and returns whether it was asleep. The caller must first change the word it sleeps on.
    pub fn wake(&self, sleeper: Sleeper) -> bool {
        self.sleepers.wake(sleeper, self.sleep_words(sleeper))
    }

    fn sleep_words(&self, sleeper: Sleeper) -> SleepWords<'_> {
        match sleeper {
            Sleeper::Helper | Sleeper::Dispatcher => {
                SleepWords { word: &self.pool().bell, asleep: &self.pool().asleep }
            }
            Sleeper::Worker(worker) => {
                let words = self.words(worker);
                SleepWords { word: &words.pool.wake, asleep: &words.worker.asleep }
            }
        }
    }

    /// Returns the control words that all workers share.
    pub fn pool(&self) -> &PoolWords {
        // SAFETY: the first page holds the control words, which are atomics for which zero is a valid value.
        unsafe { self.mapping.base().cast().as_ref() }
    }

    /// If a SIGINT targets the worker's most recently claimed item, returns how many items it has claimed.
    pub fn interrupted_claim(&self, worker: usize) -> Option<u32> {
        let words = self.words(worker);
        let (claimed, _) = halves(words.worker.claim.load(Ordering::SeqCst));
        // A signal that arrives after the worker has claimed its next item no longer matches, and is ignored.
        (words.pool.interrupt.load(Ordering::SeqCst) == u64::from(claimed) && claimed != 0).then_some(claimed)
    }

    /// Returns whether the worker was told to exit and has no item left.
    pub fn is_superfluous(&self, worker: usize) -> bool {
        let words = self.words(worker);
        let quits = words.pool.quit.load(Ordering::SeqCst) != 0;
        // Read `claim` after `quit`. No item is handed over once `quit` is set, so no new item can be missed.
        quits && unclaimed(words.worker.claim.load(Ordering::SeqCst)) == 0
    }

    #[inline]
    fn words(&self, worker: usize) -> &WorkerWords {
        // SAFETY: the words are atomics for which zero is valid, and `offset` checks that they are inside the mapping.
        unsafe { self.mapping.base().add(self.offset(worker)).cast().as_ref() }
    }

    #[inline]
    fn offset(&self, worker: usize) -> usize {
        assert!(worker < self.workers);
        PAGE + worker * STRIDE
    }

    /// Returns the offset of the arena's index, which follows the workers' rings.
    pub(super) const fn index_start(workers: usize) -> usize {
        PAGE + workers * STRIDE
    }

    const fn index_end(workers: usize, granules: usize) -> usize {
        Self::index_start(workers) + 8 * index_words(granules, workers)
    }

    /// Returns the offset of the arena's granules, which begin at a huge-page boundary.
    pub(super) const fn arena_start(workers: usize, granules: usize) -> usize {
        Self::index_end(workers, granules).next_multiple_of(HUGE_PAGE)
    }

    /// Returns the total size of the memory.
    const fn bytes(workers: usize, granules: usize) -> usize {
        if granules == 0 {
            return Self::index_end(workers, 0);
        }
        Self::arena_start(workers, granules) + granules * GRANULE
    }
}

/// The parts that both ends of a worker's channel need: the control words and the two rings.
#[derive(Debug)]
struct ChannelEnd {
    memory: Arc<PoolMemory>,
    worker: usize,
    tasks: ByteRing,
    results: ByteRing,
}

impl ChannelEnd {
    fn new(memory: Arc<PoolMemory>, worker: usize) -> Self {
        let starts = [PAGE, PAGE + RING].map(|start| memory.mapping.at(memory.offset(worker) + start));
        // SAFETY: both rings are page-aligned and inside the mapping, and only this worker's channel accesses them.
        let [tasks, results] = starts.map(|start| unsafe { ByteRing::new(start, RING) });
        Self { memory, worker, tasks, results }
    }

    #[inline]
    fn words(&self) -> &WorkerWords {
        self.memory.words(self.worker)
    }
}

/// The pool's end of one worker's channel.
#[derive(Debug)]
pub struct WorkerLane {
    end: ChannelEnd,
    /// The position at which the next message will be written.
    pub(super) task_tail: u64,
    /// The number of items handed over since the channel was opened.
    pub(super) handed: u64,
    /// The number of items claimed, as of the last call to [`WorkerLane::claimed`].
    claimed: u64,
    /// The worker's `measured` word, as of the last call to [`WorkerLane::take_measurement`].
    measured: u64,
    reader: FragmentReader,
}

impl WorkerLane {
    /// Resets and opens the channel of `worker`, which is about to start.
    pub fn new(memory: &Arc<PoolMemory>, worker: usize) -> Self {
        // Relaxed stores are enough: the worker does not exist yet, and it will see all stores made before it starts.
        let WorkerWords { worker: theirs, pool: ours } = memory.words(worker);
        let positions = [&ours.task_tail, &theirs.task_head, &theirs.result_tail, &ours.result_head];
        for word in positions
            .into_iter()
            .chain([&theirs.claim, &theirs.measured, &ours.interrupt])
            .chain(&theirs.spent)
        {
            word.store(0, Ordering::Relaxed);
        }
        for word in [&theirs.ready, &theirs.asleep, &ours.wake, &ours.refill, &ours.quit] {
            word.store(0, Ordering::Relaxed);
        }
        let end = ChannelEnd::new(Arc::clone(memory), worker);
        Self { end, task_tail: 0, handed: 0, claimed: 0, measured: 0, reader: FragmentReader::default() }
    }

    /// Returns how many task bytes and result bytes have passed through the channel since it was opened.
    pub fn traffic(&self) -> [u64; 2] {
        [self.task_tail, self.reader.head]
    }

    /// Nanoseconds that the worker spent reading arguments, running calls, and writing results.
    pub fn spent(&self) -> [u64; 3] {
        // Relaxed: these are statistics, and no other data depends on them.
        self.end.words().worker.spent.each_ref().map(|word| word.load(Ordering::Relaxed))
    }

    /// Returns how many items the worker has measured since the last call, if any, and how long they took.
    pub fn take_measurement(&mut self) -> Option<(u64, Duration)> {
        let measured = self.end.words().worker.measured.load(Ordering::Relaxed);
        let added = measured.wrapping_sub(mem::replace(&mut self.measured, measured));
        let count = added % (1 << MEASURED_ITEM_BITS);
        (count > 0).then(|| (count, Duration::from_nanos(added >> MEASURED_ITEM_BITS)))
    }

    /// Returns whether the worker has finished its initializer.
    pub fn is_ready(&self) -> bool {
        self.end.words().worker.ready.load(Ordering::Acquire) != 0
    }

    /// Writes as many messages from `bytes` as fit contiguously. `starts` holds the offset of each message. Returns how
    /// many were written, if any, and the position of the first. They can be claimed only after [`WorkerLane::hand`].
    pub fn write_run(&mut self, bytes: &[u8], starts: &[u32]) -> Option<(usize, u64)> {
        let head = self.head();
        let base = starts[0] as usize;
        let end = |count: usize| starts.get(count).map_or(bytes.len(), |&start| start as usize) - base;
        let room = self.end.tasks.room(self.task_tail, head);
        // Write messages up to the last one that fits completely.
        let fitting = || starts.partition_point(|&start| start as usize - base <= room).saturating_sub(1);
        let mut count = if end(starts.len()) <= room { starts.len() } else { fitting() };
        let mut at = self.task_tail;
        // If no message fits before the end of the ring, try padding to the end and wrapping around.
        if count == 0 {
            count = 1;
            at = self.end.tasks.reserve(at, head, end(1))?;
        }
        let length = end(count);
        self.end.tasks.put(at, &bytes[base..base + length]);
        self.task_tail = at + length as u64;
        Some((count, at))
    }

    /// Writes one message, and returns whether there was room for it. The worker reads it before the next item.
    pub fn write_message(&mut self, header: Header, body: &[u8]) -> bool {
        let Some(at) = self.end.tasks.reserve(self.task_tail, self.head(), header.span()) else {
            return false;
        };
        self.task_tail = self.end.tasks.put_message(at, header, body);
        true
    }

    /// Writes as much of a large message as there is room for; returns whether all of it is written.
    pub fn write_stream(&mut self, stream: &mut FragmentWriter, body: &[u8]) -> bool {
        let head = self.head();
        let done = stream.push(&self.end.tasks, &mut self.task_tail, head, body);
        // The worker has claimed this item already, or soon will, and may be asleep waiting for the
        // fragments.
        self.publish_and_wake(&self.end.words().pool.task_tail, self.task_tail);
        done
    }

    /// Returns the position up to which the worker has read tasks.
    pub fn head(&self) -> u64 {
        self.end.words().worker.task_head.load(Ordering::Acquire)
    }

    /// Lets the worker claim the next `count` items, which are written already. The worker rings the bell
    /// after claiming half of the items that are available at this point.
    pub fn hand(&mut self, count: u64) {
        // Publish the bytes first: an item that can be claimed must be readable.
        publish(&self.end.words().pool.task_tail, self.task_tail);
        self.handed += count;
        let words = self.end.words();
        let handed = self.handed as u32;
        let _ = words.worker.claim.try_update(Ordering::SeqCst, Ordering::Relaxed, |seen| {
            let (claimed, _) = halves(seen);
            // Store `refill` before the items can be claimed, so that the worker knows when to ring the bell.
            words.pool.refill.store(handed.wrapping_sub(handed.wrapping_sub(claimed) / 2), Ordering::Relaxed);
            Some(joined(claimed, handed))
        });
        self.wake_if_asleep();
    }

    /// Takes back unclaimed items from the end of the ring, and returns how many it took. `spare` receives
    /// the number of unclaimed items and returns how many to take back. `back_to` receives the number taken
    /// back and returns the ring position of the first of those items.
    pub fn recall(&mut self, spare: impl Fn(u64) -> u64, back_to: impl FnOnce(u64) -> u64) -> u64 {
        let words = self.end.words();
        // If the worker claims an item meanwhile, the compare-and-swap fails and the unclaimed items are counted again.
        let recalled = words.worker.claim.try_update(Ordering::SeqCst, Ordering::Acquire, |seen| {
            let (claimed, handed) = halves(seen);
            let count = spare(unclaimed(seen));
            (count > 0).then_some(joined(claimed, handed.wrapping_sub(count as u32)))
        });
        let Ok(count) = recalled.map(|seen| spare(unclaimed(seen))) else { return 0 };
        self.handed -= count;
        // The worker reads only what it has claimed, so the tail may move backwards.
        self.task_tail = back_to(count);
        publish(&words.pool.task_tail, self.task_tail);
        count
    }

    /// Returns the number of items claimed since the channel was opened.
    pub fn claimed(&mut self) -> u64 {
        let (claimed, _) = halves(self.end.words().worker.claim.load(Ordering::SeqCst));
        // The shared count wraps at 2^32. A ring holds far fewer items than that, so the difference is exact.
        self.claimed += u64::from(claimed.wrapping_sub(self.claimed as u32));
        self.claimed
    }

    /// Returns the positions of the results that are published but not read.
    pub fn unread(&self) -> Range<u64> {
        self.reader.head..self.end.words().worker.result_tail.load(Ordering::SeqCst)
    }

    /// Returns whether some fragments of a result have been read, but not the last one.
    pub fn is_inside_result(&self) -> bool {
        self.reader.is_inside_message()
    }

    /// Reads one result, reassembled from its fragments.
    pub fn read_one(&mut self) -> ReaderResult<'_> {
        let tail = self.end.words().worker.result_tail.load(Ordering::Acquire);
        self.reader.next(&self.end.results, tail)
    }

    /// Appends up to `most` contiguous, unfragmented results to `into`. Stops before any other kind of message.
    /// Returns the number of results, and whether any of them is a parcel (a message with parts in the arena).
    pub fn read_run(&mut self, most: u64, into: &mut Vec<u8>) -> (u64, bool) {
        if self.reader.is_inside_message() {
            return (0, false);
        }
        let tail = self.end.words().worker.result_tail.load(Ordering::Acquire);
        let from = self.reader.head;
        let mut at = from;
        let mut count = 0;
        let mut has_parcels = false;
        // A run is contiguous in memory, so it stops at the end of the ring.
        let end = tail.min(from + self.end.results.until_end(from) as u64);
        while count < most && at < end {
            if let Some((_, _, next)) = self.end.results.number(at) {
                at = next;
            } else if let Some((header, _)) = self.end.results.message(at)
                && !header.more
                && header.kind.is_item()
            {
                at += header.span() as u64;
                has_parcels |= header.kind == BodyKind::Parcel;
            } else {
                break; // `read_one` handles other messages: it skips pads and joins fragments
            }
            count += 1;
        }
        into.extend_from_slice(self.end.results.bytes(from, at));
        self.reader.head = at;
        (count, has_parcels)
    }

    /// Lets the worker overwrite the results that were read.
    pub fn release(&mut self) {
        let words = self.end.words();
        let before = words.pool.result_head.swap(self.reader.head, Ordering::SeqCst);
        // A message and its padding take at most half of the ring. So a worker that has used less sleeps for lack of
        // items, and waking it would be in vain. Read its tail last: it is final only once the worker is asleep.
        let is_asleep = words.worker.asleep.load(Ordering::SeqCst) != 0;
        if is_asleep && self.unread().end.wrapping_sub(before) > RING as u64 / 4 {
            self.wake_if_asleep();
        }
    }

    /// Tells the worker to exit when it has nothing to do.
    pub fn quit(&self) {
        self.end.words().pool.quit.store(1, Ordering::SeqCst);
        self.wake_if_asleep();
    }

    /// Marks the next SIGINT as meant for the item with the zero-based claim index `claim`.
    pub fn interrupt(&self, claim: u64) {
        self.end.words().pool.interrupt.store((claim & 0xffff_ffff) + 1, Ordering::SeqCst);
    }

    /// Publishes a position that the worker may be waiting for, and wakes the worker if it is asleep. The store must be
    /// sequentially consistent. Otherwise `asleep` might be read before the position is visible, and the worker would
    /// stay asleep.
    fn publish_and_wake(&self, word: &AtomicU64, position: u64) {
        word.store(position, Ordering::SeqCst);
        self.wake_if_asleep();
    }

    fn wake_if_asleep(&self) {
        let words = self.end.words();
        if words.worker.asleep.load(Ordering::SeqCst) != 0 {
            words.pool.wake.fetch_add(1, Ordering::SeqCst);
            self.end.memory.wake(Sleeper::Worker(self.end.worker));
        }
    }
}

/// The worker's end of its channel.
#[derive(Debug)]
pub struct WorkerChannel {
    end: ChannelEnd,
    reader: FragmentReader,
    result_tail: u64,
    /// A cached copy of `result_head`, the position up to which the pool has read results.
    seen_head: u64,
    /// The value of `result_tail` when the worker last rang the bell.
    announced_tail: u64,
    /// The bytes that results have placed in the arena since then.
    unannounced_bytes: usize,
    spinner: Spinner,
}

/// The result of a worker's attempt to claim an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextTask {
    /// An item is claimed and can be read.
    Item,
    /// There is no item at the moment.
    Nothing,
    /// There is no item, and none will come.
    Quit,
}

impl WorkerChannel {
    /// Opens `worker`'s own end of its channel.
    pub fn new(memory: Arc<PoolMemory>, worker: usize) -> Self {
        let end = ChannelEnd::new(memory, worker);
        let reader = FragmentReader::default();
        Self {
            end,
            reader,
            result_tail: 0,
            seen_head: 0,
            announced_tail: 0,
            unannounced_bytes: 0,
            spinner: Spinner::new(),
        }
    }

    /// Adds `nanoseconds` to the worker's time counters, which [`WorkerLane::spent`] returns.
    pub fn spend(&self, nanoseconds: [u64; 3]) {
        for (word, more) in self.end.words().worker.spent.iter().zip(nanoseconds) {
            // A load and a store are enough, because the worker is the only writer.
            word.store(word.load(Ordering::Relaxed) + more, Ordering::Relaxed);
        }
    }

    /// Tells the pool that `count` items took `span`, without the fixed costs of their batch.
    pub fn measure(&self, count: u32, span: Duration) {
        let word = &self.end.words().worker.measured;
        // The limit keeps the sum within its bits. Such items are handed over singly in any case.
        let nanoseconds = span.min(Duration::from_secs(1)).as_nanos() as u64;
        let added = nanoseconds << MEASURED_ITEM_BITS | u64::from(count);
        word.store(word.load(Ordering::Relaxed).wrapping_add(added), Ordering::Relaxed);
    }

    /// Tells the pool that the initializer has finished.
    pub fn ready(&self) {
        self.end.words().worker.ready.store(1, Ordering::Release);
        self.ring();
    }

    /// Claims the next item, if any. Rings the bell if no item is left, or if the claim count has reached
    /// `refill`, so that the pool hands over more items.
    #[inline]
    pub fn claim(&mut self) -> NextTask {
        let words = self.end.words();
        // The claimed and handed-over counts share one word, so the pool cannot take back an item mid-claim.
        let taken = words.worker.claim.try_update(Ordering::SeqCst, Ordering::Acquire, |seen| {
            let (claimed, handed) = halves(seen);
            (claimed != handed).then_some(joined(claimed.wrapping_add(1), handed))
        });
        let Ok((claimed, _)) = taken.map(halves) else {
            // The worker has run out of items. Ring the bell now, or the pool would not learn of the last results.
            self.ring_for_new_results();
            // `quit` is checked only now: a worker that is told to exit still runs the items that it was
            // handed.
            let quits = self.end.words().pool.quit.load(Ordering::SeqCst) != 0;
            return if quits { NextTask::Quit } else { NextTask::Nothing };
        };
        // A relaxed load is enough. The pool stores `refill` before `claim`, and this thread has just read `claim`.
        if claimed == words.pool.refill.load(Ordering::Relaxed) {
            // Ring now, so that the pool hands over more items while the worker still has half of its items to run.
            self.ring_for_new_results();
        }
        NextTask::Item
    }

    /// Returns how many items the worker has claimed, modulo 2^32.
    pub fn claims(&self) -> u32 {
        halves(self.end.words().worker.claim.load(Ordering::Relaxed)).0
    }

    fn ring_for_new_results(&mut self) {
        if self.announced_tail != self.result_tail {
            self.ring();
            self.announced_tail = self.result_tail;
            self.unannounced_bytes = 0;
        }
    }

    /// Counts the bytes that the last result has in the arena. Rings the bell before many pile up there, because
    /// reusing a page of the arena costs far less than allocating one.
    #[inline]
    pub fn count_placed(&mut self, bytes: usize) {
        self.unannounced_bytes += bytes;
        if self.unannounced_bytes >= 4 * RING {
            self.ring_for_new_results();
        }
    }

    /// Reads the next message, which is either a claimed item or a function definition that precedes it. Returns
    /// `Nothing` while fragments of the message are missing.
    pub fn read(&mut self) -> ReaderResult<'_> {
        let tail = self.end.words().pool.task_tail.load(Ordering::Acquire);
        self.reader.next(&self.end.tasks, tail)
    }

    /// Reads the claimed item if its argument is a [`Number`]. Returns it and the index of the function to call.
    #[inline]
    pub fn read_number(&mut self) -> Option<(Number, u32)> {
        // Load the tail each time: the pool may have taken items back and written others in their place.
        let tail = self.end.words().pool.task_tail.load(Ordering::Acquire);
        let task = self.reader.next_number(&self.end.tasks, tail)?;
        publish(&self.end.words().worker.task_head, self.reader.head);
        Some(task)
    }

    /// Writes and publishes a numeric result. Returns false if the ring has no room for it yet.
    #[inline]
    pub fn write_number(&mut self, number: Number) -> bool {
        let words = self.end.words();
        let span = number.header(0).span();
        // A stale `seen_head` can only understate the free space, so it is reloaded only when the ring seems full.
        let at = self.end.results.reserve(self.result_tail, self.seen_head, span).or_else(|| {
            self.seen_head = words.pool.result_head.load(Ordering::Acquire);
            self.end.results.reserve(self.result_tail, self.seen_head, span)
        });
        let Some(at) = at else { return false };
        // Publish at once, so that the result survives if the worker dies in its next item. Publishing does not
        // ring the bell.
        self.result_tail = self.end.results.put_number(at, number);
        publish(&words.worker.result_tail, self.result_tail);
        self.ring_if_half_full();
        true
    }

    /// Rings the bell when new results fill half of the ring, so that the pool reads them before the ring is
    /// full.
    #[inline]
    fn ring_if_half_full(&mut self) {
        if self.result_tail - self.announced_tail > RING as u64 / 2 {
            self.ring_for_new_results();
        }
    }

    /// Lets the pool overwrite the tasks that were read. This does not wake the pool.
    pub fn release(&mut self) {
        publish(&self.end.words().worker.task_head, self.reader.head);
    }

    /// Writes and publishes a result that fits in one message. Returns false if the ring has no room for it yet.
    #[inline]
    pub fn write(&mut self, kind: BodyKind, body: &[u8]) -> bool {
        debug_assert!(body.len() <= BODY_MAX);
        let words = self.end.words();
        let head = words.pool.result_head.load(Ordering::Acquire);
        let header = Header::new(kind, 0, body.len());
        let Some(at) = self.end.results.reserve(self.result_tail, head, header.span()) else { return false };
        self.result_tail = self.end.results.put_message(at, header, body);
        publish(&words.worker.result_tail, self.result_tail);
        self.ring_if_half_full();
        true
    }

    /// Writes as much of a large result as there is room for; returns whether all of it is written.
    pub fn write_stream(&mut self, stream: &mut FragmentWriter, body: &[u8]) -> bool {
        let words = self.end.words();
        let head = words.pool.result_head.load(Ordering::Acquire);
        let done = stream.push(&self.end.results, &mut self.result_tail, head, body);
        publish(&words.worker.result_tail, self.result_tail);
        // Always ring the bell, because there will be no room for the rest of the result until the pool has
        // read these fragments.
        self.ring();
        self.announced_tail = self.result_tail;
        done
    }

    /// Rings the bell. Also wakes a pool thread, unless one is already awake and will check the bell anyway.
    pub fn ring(&self) {
        let pool = self.end.memory.pool();
        // This worker increments `bell` before it reads `awake`. A pool thread decrements `awake` before it sleeps on
        // `bell`. So either this worker wakes a thread, or the thread sees that `bell` has changed and stays awake.
        pool.bell.fetch_add(1, Ordering::SeqCst);
        if pool.awake.load(Ordering::SeqCst) == 0 && !self.end.memory.wake(Sleeper::Helper) {
            self.end.memory.wake(Sleeper::Dispatcher);
        }
    }

    /// Spins briefly and then sleeps until `has_arrived` is true. May wake early, so the caller must check again.
    /// Returns whether a signal ended the wait.
    pub fn wait(&mut self, has_arrived: impl Fn(&Self) -> bool) -> WaitResult {
        // Spin first: the next task often arrives in less time than it takes to wake a sleeping process.
        if self.spinner.spin(|| has_arrived(self)) {
            return WaitResult::Woken;
        }
        let words = self.end.words();
        // The pool publishes work and then reads `asleep`; this thread sets `asleep` and then checks for
        // work. So at least one of them sees the other's write, and no wake-up is lost.
        let value = words.pool.wake.load(Ordering::SeqCst);
        words.worker.asleep.store(1, Ordering::SeqCst);
        let waited = if has_arrived(self) {
            WaitResult::Woken
        } else {
            self.end.memory.sleep(Sleeper::Worker(self.end.worker), value, Instant::NEVER)
        };
        words.worker.asleep.store(0, Ordering::SeqCst);
        waited
    }

    /// Returns whether there is an item to claim, or the worker was told to exit.
    pub fn has_next(&self) -> bool {
        let WorkerWords { worker, pool } = self.end.words();
        unclaimed(worker.claim.load(Ordering::SeqCst)) > 0 || pool.quit.load(Ordering::SeqCst) != 0
    }

    /// Returns whether the task ring contains bytes that are published but not yet read.
    pub fn has_more(&self) -> bool {
        self.end.words().pool.task_tail.load(Ordering::SeqCst) > self.reader.head
    }

    /// Returns the position up to which the pool has read results.
    pub fn result_head(&self) -> u64 {
        self.end.words().pool.result_head.load(Ordering::SeqCst)
    }
}

/// Spins before a thread sleeps. A spin that succeeds doubles the length of the next spin, and one that fails
/// halves it. Unlike crossbeam's `Backoff`, the loop checks its condition after every pause.
#[derive(Debug)]
pub(super) struct Spinner {
    /// The number of iterations of the next spin.
    length: AtomicU32,
    failures: AtomicU32,
}

impl Spinner {
    /// The iterations of the longest spin, which takes about 10 µs.
    const LONGEST: u32 = 1000;
    const SHORTEST: u32 = 32;
    /// After this many failed spins, the longest spin is tried again. Otherwise the length could stay at its
    /// minimum forever, because the shortest spin ends before the other side can respond.
    const RETRY_PERIOD: u32 = 64;

    pub(super) const fn new() -> Self {
        Self { length: AtomicU32::new(Self::LONGEST), failures: AtomicU32::new(0) }
    }

    /// Returns whether `has_arrived` became true during the spin.
    pub(super) fn spin(&self, has_arrived: impl Fn() -> bool) -> bool {
        let length = self.length.load(Ordering::Relaxed);
        for _ in 0..length {
            if has_arrived() {
                self.length.store((length * 2).min(Self::LONGEST), Ordering::Relaxed);
                return true;
            }
            std::hint::spin_loop();
        }
        let failures = self.failures.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        let next = if failures.is_multiple_of(Self::RETRY_PERIOD) { Self::LONGEST } else { length / 2 };
        self.length.store(next.max(Self::SHORTEST), Ordering::Relaxed);
        false
    }
}

/// Splits a `claim` word into the number of items claimed and the number handed over.
const fn halves(word: u64) -> (u32, u32) {
    ((word >> 32) as u32, word as u32)
}

/// Returns how many items were handed over and are not claimed.
const fn unclaimed(word: u64) -> u64 {
    let (claimed, handed) = halves(word);
    handed.wrapping_sub(claimed) as u64
}

const fn joined(claimed: u32, handed: u32) -> u64 {
    (claimed as u64) << 32 | handed as u64
}
