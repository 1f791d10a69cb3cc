//! An allocator for large buffers in the memory shared by a pool and its workers. The memory is divided into
//! fixed-size *granules*. A buffer is written once and read in place.
//!
//! ```text
//!  words   │ h T T │ . │ h │ h T T T T T T T │ . . . │    a word for each granule: free, a head, or a tail
//!  bytes   │ 32 KiB … each                              │
//!  views   │ worker 0: a bit per granule │ worker 1: … │
//! ```
//!
//! An extent is a head granule and the tail granules that follow it. The head's word holds the extent's owner and its
//! generation, which counts how often that granule has become a head. The generation distinguishes an extent from later
//! extents at the same position.
//!
//! A *party* is the pool or a worker. It allocates by compare-and-swap, one granule at a time, starting with the head.
//! It frees the tails in reverse order, and the head last. So at any moment each tail belongs to the head before it,
//! and the pool can clean up if the owner dies during either step. There is no lock, list or count that could be left
//! inconsistent.
//!
//! Ownership of extents:
//! - *Arguments* belong to the pool until the worker that reads the message takes them over, by one
//!   compare-and-swap on the head. The worker frees them when it drops the last object that refers to them.
//!   The pool frees them if no worker has taken them over and none will. If a work item may be retried, the
//!   worker copies the arguments instead of taking them over.
//! - *Results* belong to the worker until the pool reads the message and takes them over. The pool copies them
//!   out when it decodes them, so that a result that is kept holds no shared memory.
//! - *Shared* extents belong to the pool until it drops them. They then become *orphans*, which are freed when
//!   no worker uses them. Each worker has an in-use bit (its *view* bit) for each granule. To use an extent, a
//!   worker sets its bit and then checks the owner. To drop an extent, the pool marks it as an orphan and then
//!   checks the bits. A worker that is done with the extent clears its bit before it checks anything. All of
//!   these operations are sequentially consistent, so the last user always sees that no other user is left.
//! - An extent is *pinned* if an object still referred to it when this process forked. The child can see
//!   these extents, so they are never reused.
//!
//! The pool maps all granules. A worker maps only those that it uses (`windows.rs`).

mod windows;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use std::sync::{Arc, Mutex, Weak};

use self::windows::{Window, Windows};
use super::channel::PoolMemory;
use super::locked;
use super::system::{self, HUGE_PAGE};

/// The size of a granule, the unit of allocation, in bytes. It is a multiple of the page size, so that each extent
/// can be preserved separately for forked children. Kernels for aarch64 and powerpc64 may use 64 KiB pages.
pub const GRANULE: usize =
    if cfg!(any(target_arch = "aarch64", target_arch = "powerpc64")) { 1 << 16 } else { 1 << 15 };
/// Buffers of this many bytes or more travel through the arena. Copying a smaller buffer is faster than allocating an
/// extent.
pub const THRESHOLD: usize = 1 << 15;

/// The maximum number of granules to return to the operating system in one call.
const TRIM_GRANULES_MAX: usize = 1 << 10;

/// The number of words in the index that precede those of the granules.
const HEADER_WORDS: usize = 3;

// Each granule has a word in the index. Its low 16 bits hold the owner, and the higher bits hold the generation.
const OWNER: u64 = 0xffff;
const GENERATION: u64 = 1 << 16;
const FREE: u64 = 0;
const POOL: u64 = 1;
const WORKERS: u64 = 2;
/// The owner value of an extent that the pool is freeing. No worker can take ownership of such an extent.
const LEAVING: u64 = 0xfffc;
const PINNED: u64 = 0xfffd;
const ORPHAN: u64 = 0xfffe;
const TAIL: u64 = 0xffff;

/// A process that uses an arena: the pool or one of its workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArenaParty {
    /// The process that created the arena.
    Pool,
    /// The worker with this number.
    Worker(usize),
}

impl ArenaParty {
    const fn word(self) -> u64 {
        match self {
            Self::Pool => POOL,
            Self::Worker(worker) => WORKERS + worker as u64,
        }
    }
}

/// A reference to bytes in the arena, in the form that is stored in messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArenaLocation {
    /// The first granule of the extent.
    pub head: u32,
    /// Distinguishes the extent from earlier and later ones that begin at the same granule.
    pub generation: u64,
    /// The offset of the bytes in the extent.
    pub offset: usize,
    /// The number of bytes.
    pub length: usize,
}

/// Shared memory that is divided into granules.
#[derive(Debug)]
pub struct Arena {
    /// The arena's metadata: [`Arena::lowest`], [`Arena::counter`], [`Arena::high_water`], a state word for each
    /// granule, and each worker's in-use bits.
    index: NonNull<[AtomicU64]>,
    /// The offset of the first granule in the memory file.
    start: usize,
    /// The mapped parts of the file. Used only in workers.
    windows: Windows,
    granules: usize,
    workers: usize,
    party: ArenaParty,
    /// The reference counts of the extents used by objects in this process, keyed by head granule.
    view_counts: Mutex<BTreeMap<u32, ExtentViews>>,
    /// The shared extents, keyed by head granule. Used only in the pool's process.
    shared: Mutex<BTreeMap<u32, Weak<SharedExtent>>>,
    /// Whether the pool has ended. If so, freed memory is released to the operating system at once.
    retired: AtomicBool,
    memory: Arc<PoolMemory>,
}

/// How many objects refer to an extent, and whether a fork has pinned it.
#[derive(Debug, Default)]
struct ExtentViews {
    count: u32,
    pinned: bool,
    /// In a worker, the window through which all these objects see the extent.
    window: Option<Arc<Window>>,
}

// SAFETY: the `memory` field keeps the pointers valid. The granule words and in-use bits are atomic, and only
// an extent's owner accesses its bytes.
unsafe impl Send for Arena {}
// SAFETY: as above.
unsafe impl Sync for Arena {}

/// Returns the number of words in the index of an arena.
pub(super) const fn index_words(granules: usize, workers: usize) -> usize {
    HEADER_WORDS + granules + workers * granules.div_ceil(64)
}

/// The arenas of this process. Only threads that are attached to the Python interpreter take this lock, so it
/// is never held during a fork.
static ARENAS: Mutex<Vec<Weak<Arena>>> = Mutex::new(Vec::new());

/// Prepares for a fork. The child will see the current contents of every arena buffer that an object in this
/// process refers to.
pub fn pin_arenas() {
    for arena in locked(&ARENAS).iter().filter_map(Weak::upgrade).filter(|arena| arena.is_ours()) {
        // If `keep_for_children` fails, the child will lack these pages. Ignore the error: there is no way to
        // report it to the child, and the child may never read the pages.
        arena.pin(|bytes, offsets| drop(arena.memory.mapping.keep_for_children(bytes, offsets)));
    }
}

impl Arena {
    /// Opens the arena in `memory` on behalf of `party`. Returns `None` if the arena has no room for any buffer.
    pub fn open(memory: &Arc<PoolMemory>, party: ArenaParty) -> Option<Arc<Self>> {
        let PoolMemory { granules, workers, .. } = **memory;
        if granules == 0 {
            return None;
        }
        let index = memory.mapping.at(PoolMemory::index_start(workers));
        let arena = Arc::new(Self {
            index: NonNull::slice_from_raw_parts(index.cast(), index_words(granules, workers)),
            start: PoolMemory::arena_start(workers, granules),
            windows: Windows::default(),
            granules,
            workers,
            party,
            view_counts: Mutex::default(),
            shared: Mutex::default(),
            retired: AtomicBool::new(false),
            memory: Arc::clone(memory),
        });
        let mut all = locked(&ARENAS);
        // Drop the entries of pools that have ended, because arenas do not remove themselves from this list.
        all.retain(|arena| arena.strong_count() > 0);
        all.push(Arc::downgrade(&arena));
        Some(arena)
    }

    fn index(&self) -> &[AtomicU64] {
        // SAFETY: the index is aligned and inside the mapping, which `memory` keeps alive.
        unsafe { self.index.as_ref() }
    }

    /// Returns the lowest granule that may be free. This is a hint, which may be stale after a lower granule
    /// is freed.
    fn lowest(&self) -> &AtomicU64 {
        &self.index()[0]
    }

    /// Returns the count of allocations and frees.
    fn counter(&self) -> &AtomicU64 {
        &self.index()[1]
    }

    /// Returns the end of the granules that have ever been allocated.
    fn high_water(&self) -> &AtomicU64 {
        &self.index()[2]
    }

    /// Returns the granules that may be in use. A scan of all granules would allocate megabytes of the index.
    fn touched(&self) -> Range<usize> {
        0..self.granules.min(self.high_water().load(Ordering::SeqCst) as usize)
    }

    fn word(&self, granule: usize) -> &AtomicU64 {
        &self.index()[HEADER_WORDS..HEADER_WORDS + self.granules][granule]
    }

    fn is_free(&self, granule: usize) -> bool {
        self.word(granule).load(Ordering::Relaxed) & OWNER == FREE
    }

    /// Returns the index word and the mask that select `worker`'s in-use bit for the shared extent at `granule`.
    fn view(&self, worker: usize, granule: u32) -> (&AtomicU64, u64) {
        assert!(worker < self.workers && (granule as usize) < self.granules);
        let offset = worker * self.granules.div_ceil(64) + granule as usize / 64;
        (&self.index()[HEADER_WORDS + self.granules + offset], 1 << (granule % 64))
    }

    /// Returns the offset of a granule in the memory file.
    fn offset(&self, granule: usize) -> usize {
        assert!(granule <= self.granules);
        self.start + granule * GRANULE
    }

    /// Returns the offsets of an extent in the memory file.
    fn offsets(&self, head: usize) -> Range<usize> {
        self.offset(head)..self.offset(head + self.count(head))
    }

    /// Returns the address of a granule in the pool's process.
    fn at(&self, granule: usize) -> NonNull<u8> {
        self.memory.mapping.at(self.offset(granule))
    }

    /// Returns the address of an extent that an object in this process refers to. A worker maps it on the first call.
    fn address(&self, head: u32) -> io::Result<NonNull<u8>> {
        if self.party == ArenaParty::Pool {
            if system::NEEDS_COMMIT {
                self.memory.mapping.commit(self.offsets(head as usize))?;
            }
            return Ok(self.at(head as usize));
        }
        let mut counts = locked(&self.view_counts);
        let views = counts.get_mut(&head).expect("only an extent that is viewed has an address");
        let window = match views.window.take() {
            Some(window) => window,
            None => self.windows.get(&self.memory.mapping, self.offsets(head as usize))?,
        };
        Ok(views.window.insert(window).at(self.offset(head as usize)))
    }

    /// Calls `visit` for consecutive pieces of the `length` bytes at `offset` in the file, with each piece's address
    /// and its range within those bytes. So a worker can copy more bytes than it could map at once.
    fn visit_pieces(
        &self,
        offset: usize,
        length: usize,
        mut visit: impl FnMut(NonNull<u8>, Range<usize>),
    ) -> io::Result<()> {
        if self.party == ArenaParty::Pool {
            self.memory.mapping.commit(offset..offset + length)?;
            visit(self.memory.mapping.at(offset), 0..length);
            return Ok(());
        }
        let alignment = windows::alignment();
        let mut start = offset;
        while start < offset + length {
            let end = (start + 1).next_multiple_of(alignment).min(offset + length);
            let window = self.windows.get(&self.memory.mapping, start..end)?;
            visit(window.at(start), start - offset..end - offset);
            drop(window);
            self.windows.trim(length);
            start = end;
        }
        Ok(())
    }

    /// Returns whether this process opened the arena. A forked child does not inherit the arena's index. It
    /// has only copies of the pinned extents.
    pub fn is_ours(&self) -> bool {
        self.memory.mapping.is_ours()
    }

    /// Returns the total size of the arena in bytes, including allocated space.
    pub fn capacity(&self) -> usize {
        self.granules * GRANULE
    }

    /// Returns the number of bytes that are allocated.
    pub fn used(&self) -> usize {
        self.touched().filter(|&granule| !self.is_free(granule)).count() * GRANULE
    }

    /// Allocates an extent for `length` bytes; returns `None` when there is no room.
    pub fn claim(self: &Arc<Self>, length: usize) -> Option<OwnedExtent> {
        let count = length.div_ceil(GRANULE).max(1);
        let lowest = self.lowest().load(Ordering::Relaxed);
        // The `lowest` hint may be too high, so if the search fails, repeat it from the first granule.
        let from_start = || if lowest > 0 { self.find(0, count) } else { None };
        let head = self.find(lowest as usize, count).or_else(from_start)?;
        // The search for a larger extent may skip gaps that a smaller extent could use, so only a
        // single-granule allocation moves the hint.
        if count == 1 {
            // If a lower granule was freed meanwhile, the hint has changed, and this exchange leaves it
            // alone.
            let next = head as u64 + 1;
            let _ = self.lowest().compare_exchange(lowest, next, Ordering::Relaxed, Ordering::Relaxed);
        }
        // A relaxed load is enough, because this thread has just written the head granule's word.
        let generation = self.word(head).load(Ordering::Relaxed) / GENERATION;
        self.counter().fetch_add(1, Ordering::Relaxed);
        Some(OwnedExtent::new(self, head as u32, generation))
    }

    /// Allocates the first run of `count` free granules at or after `start`, and returns its head.
    fn find(&self, start: usize, count: usize) -> Option<usize> {
        // An extent that can fill a huge page begins at a huge-page boundary.
        let step = if count * GRANULE >= HUGE_PAGE { HUGE_PAGE / GRANULE } else { 1 };
        let mut head = start.next_multiple_of(step);
        while head + count <= self.granules {
            // Scan backwards to find the last allocated granule in the range, so that the search can resume after it.
            let in_use = (head..head + count).rfind(|&granule| !self.is_free(granule));
            // `take` fails if another party has allocated one of these granules since they were checked.
            let Some(in_use) = in_use.or_else(|| self.take(head, count).err()) else { return Some(head) };
            head = (in_use + 1).next_multiple_of(step);
        }
        None
    }

    /// Allocates `count` granules starting at `head`, or none at all. On failure, returns the granule that was in use.
    fn take(&self, head: usize, count: usize) -> Result<(), usize> {
        // Raise the mark first, so that `sweep` finds these granules if this party dies.
        self.high_water().fetch_max((head + count) as u64, Ordering::SeqCst);
        for granule in head..head + count {
            let word = self.word(granule);
            let seen = word.load(Ordering::Relaxed);
            // A tail keeps its old generation, so a granule gets a new generation each time it becomes a head.
            let new = (seen & !OWNER) + if granule == head { GENERATION + self.party.word() } else { TAIL };
            // `Acquire` makes the previous owner's accesses to the bytes happen before this party's.
            let taken = seen & OWNER == FREE
                && word.compare_exchange(seen, new, Ordering::Acquire, Ordering::Relaxed).is_ok();
            if !taken {
                if granule > head {
                    self.free(head);
                }
                return Err(granule);
            }
        }
        Ok(())
    }

    /// Returns the number of granules of the extent.
    fn count(&self, head: usize) -> usize {
        let is_tail = |&granule: &usize| self.word(granule).load(Ordering::Relaxed) & OWNER == TAIL;
        1 + (head + 1..self.granules).take_while(is_tail).count()
    }

    /// Frees an extent that this party owns.
    fn free(&self, head: usize) {
        let count = self.count(head);
        // Return the memory to the operating system before freeing the granules, because another party may write to
        // them as soon as they are free.
        if self.retired.load(Ordering::Acquire) {
            system::release(self.at(head), count * GRANULE);
        }
        self.free_taken(head, count);
        self.counter().fetch_add(1, Ordering::Relaxed);
    }

    fn free_taken(&self, head: usize, count: usize) {
        // Free the head last. Otherwise another party could allocate it, and our tails would join the new extent.
        for granule in (head..head + count).rev() {
            let word = self.word(granule);
            // `Release` makes this party's accesses to the bytes happen before the next owner's.
            word.store(word.load(Ordering::Relaxed) & !OWNER, Ordering::Release);
        }
        self.lowest().fetch_min(head as u64, Ordering::Relaxed);
    }

    /// Changes the owner of the extent, if it still belongs to `from`; returns whether it did.
    fn transfer(&self, head: u32, generation: u64, from: u64, to: u64) -> bool {
        // Check the bounds, because `head` comes from a message that a faulty worker may have written.
        if head as usize >= self.granules {
            return false;
        }
        let old = (generation * GENERATION) | from;
        let new = (generation * GENERATION) | to;
        self.word(head as usize).compare_exchange(old, new, Ordering::SeqCst, Ordering::Relaxed).is_ok()
    }

    /// Takes over the extent named in a message sent by `from`. Returns `None` if the extent does not belong
    /// to `from`, or is shorter than the message says.
    pub fn adopt(self: &Arc<Self>, location: &ArenaLocation, from: ArenaParty) -> Option<OwnedExtent> {
        if !self.transfer(location.head, location.generation, from.word(), self.party.word()) {
            return None;
        }
        let extent = OwnedExtent::new(self, location.head, location.generation);
        self.has(location).then_some(extent)
    }

    /// Copies bytes from an extent that the pool owns. Returns false if the pool freed it before the copy finished.
    pub fn copy(&self, location: &ArenaLocation, into: &mut [u8]) -> io::Result<bool> {
        if !self.is_live(location) || into.len() != location.length {
            return Ok(false);
        }
        let offset = self.offset(location.head as usize) + location.offset;
        self.visit_pieces(offset, into.len(), |from, piece| {
            let piece = &mut into[piece];
            // SAFETY: the piece is mapped and inside the extent. If its next owner is writing there already, the
            // copy is torn, and the check below rejects it.
            unsafe { ptr::copy_nonoverlapping(from.as_ptr(), piece.as_mut_ptr(), piece.len()) };
        })?;
        fence(Ordering::Acquire); // the copy is over before the extent is checked again
        Ok(self.is_live(location))
    }

    /// Returns whether the extent at `location` is still allocated, and its owner has not begun to free it.
    fn is_live(&self, location: &ArenaLocation) -> bool {
        if location.head as usize >= self.granules {
            return false;
        }
        let word = self.word(location.head as usize).load(Ordering::SeqCst);
        let is_owned = !matches!(word & OWNER, FREE | LEAVING | ORPHAN | TAIL);
        is_owned && word / GENERATION == location.generation && self.has(location)
    }

    /// Returns whether the byte range of `location` fits within its extent.
    fn has(&self, location: &ArenaLocation) -> bool {
        let size = self.count(location.head as usize) * GRANULE;
        location.offset.checked_add(location.length).is_some_and(|end| end <= size)
    }

    /// Frees all extents that a dead worker owned, and clears its in-use bits.
    pub fn sweep(&self, worker: usize) {
        let owner = ArenaParty::Worker(worker).word();
        for head in self.touched() {
            if self.word(head).load(Ordering::Acquire) & OWNER == owner {
                self.free(head);
            }
        }
        // The worker may have been the last user of shared extents that the pool has dropped.
        for first in (0..self.touched().end as u32).step_by(64) {
            let (view, _) = self.view(worker, first);
            let seen = view.swap(0, Ordering::SeqCst);
            for bit in (0..64).filter(|bit| seen >> bit & 1 == 1) {
                self.free_unused_orphan(first + bit);
            }
        }
    }

    /// Frees the extent if it is an orphan (a shared extent that the pool has dropped) and no worker uses it.
    fn free_unused_orphan(&self, head: u32) {
        let seen = self.word(head as usize).load(Ordering::SeqCst);
        let mut views = (0..self.workers).map(|worker| self.view(worker, head));
        let unused =
            seen & OWNER == ORPHAN && views.all(|(view, bit)| view.load(Ordering::SeqCst) & bit == 0);
        // Two parties may get here at the same time. The transfer succeeds for only one of them.
        if unused && self.transfer(head, seen / GENERATION, ORPHAN, self.party.word()) {
            self.free(head as usize);
        }
    }

    /// Releases free memory to the operating system, both now and whenever an extent is freed later. Called
    /// when the pool ends.
    pub fn retire(&self) {
        self.retired.store(true, Ordering::Release);
        self.trim();
    }

    /// Releases free memory to the operating system. The granules are reserved while they are being released,
    /// so no party writes to them.
    pub fn trim(&self) {
        let mut head = 0;
        // The system may have allocated the whole of a huge page.
        let touched = self.touched().end.next_multiple_of(HUGE_PAGE / GRANULE).min(self.granules);
        while head < touched {
            // Reserve only a limited range at a time, so that concurrent allocations can still find free granules.
            let end = touched.min(head + TRIM_GRANULES_MAX);
            let count = (head..end).take_while(|&granule| self.is_free(granule)).count();
            if count > 0 && self.take(head, count).is_ok() {
                system::release(self.at(head), count * GRANULE);
                self.free_taken(head, count);
            }
            head += count.max(1);
        }
    }

    /// Returns the total number of allocations and frees so far.
    pub fn changes(&self) -> u64 {
        self.counter().load(Ordering::Relaxed)
    }

    /// Increments this process's reference count for the extent. `release_view` decrements it.
    fn add_view(&self, head: u32) {
        locked(&self.view_counts).entry(head).or_default().count += 1;
    }

    /// Decrements this process's reference count for the extent. Returns whether that was the last reference,
    /// and whether the extent is pinned.
    fn release_view(&self, head: u32) -> (bool, bool) {
        let mut counts = locked(&self.view_counts);
        let Some(views) = counts.get_mut(&head) else { return (true, false) };
        views.count -= 1;
        let is_last = views.count == 0;
        let pinned = views.pinned;
        if is_last && let Some(window) = counts.remove(&head).and_then(|views| views.window) {
            let size = window.size();
            drop(window);
            self.windows.trim(size);
        }
        (is_last, pinned)
    }

    /// Prepares for a fork. Pins every extent that an object in this process refers to, so that the extent is
    /// never reused. Calls `keep` with the address and the file offsets of each newly pinned extent.
    fn pin(&self, mut keep: impl FnMut(NonNull<u8>, Range<usize>)) {
        let mut counts = locked(&self.view_counts);
        for (&head, views) in counts.iter_mut().filter(|(_, views)| !views.pinned) {
            views.pinned = true;
            // Update the word atomically, because the pool may be dropping a shared extent at this moment.
            let pin = |seen| Some(seen & !OWNER | PINNED);
            let _ = self.word(head as usize).try_update(Ordering::SeqCst, Ordering::SeqCst, pin);
            // The pinned extent has no owner, so neither `drop` nor `sweep` will free it.
            let offsets = self.offsets(head as usize);
            match &views.window {
                Some(window) => keep(window.at(offsets.start), offsets),
                None if self.party == ArenaParty::Pool => keep(self.at(head as usize), offsets),
                None => {} // no object can see the bytes
            }
        }
    }

    /// Returns the shared extent that contains these bytes, if any, and their location within it.
    pub fn find_shared(&self, bytes: *const u8, length: usize) -> Option<(Arc<SharedExtent>, ArenaLocation)> {
        if self.party != ArenaParty::Pool {
            return None;
        }
        let offset = bytes.addr().checked_sub(self.at(0).as_ptr().addr())?;
        if offset.checked_add(length)? > self.capacity() {
            return None;
        }
        let shared = locked(&self.shared);
        // The bytes may be a slice from the middle of an extent, so look up the nearest preceding head.
        let (&head, extent) = shared.range(..=(offset / GRANULE) as u32).next_back()?;
        let extent = extent.upgrade()?;
        drop(shared); // dropping the last handle takes this lock, too
        let offset = offset - head as usize * GRANULE;
        let location = ArenaLocation { head, generation: extent.generation, offset, length };
        self.has(&location).then_some((extent, location))
    }

    /// Returns a handle through which this worker can use a shared extent. The pool keeps the extent
    /// allocated until the work item that refers to it has finished.
    pub fn view_shared(self: &Arc<Self>, location: &ArenaLocation) -> Option<Arc<SharedExtent>> {
        let ArenaParty::Worker(worker) = self.party else { return None };
        if location.head as usize >= self.granules {
            return None;
        }
        let extent = SharedExtent::new(self, location.head, location.generation);
        let (view, bit) = self.view(worker, location.head);
        // Set the bit before checking the owner. If the pool is dropping the extent at the same time, either
        // the pool sees the bit or this worker sees that the extent is an orphan.
        view.fetch_or(bit, Ordering::SeqCst);
        // If the work item was cancelled, the pool may have freed the extent already. If so, drop the new handle.
        self.is_live(location).then_some(extent)
    }
}

/// An extent owned by this party. Dropping this value frees the extent.
#[derive(Debug)]
pub struct OwnedExtent {
    arena: Arc<Arena>,
    head: u32,
    generation: u64,
    is_sent: bool,
    /// Whether an object in this process refers to the extent. If so, a fork must pin the extent.
    is_viewed: bool,
}

impl OwnedExtent {
    fn new(arena: &Arc<Arena>, head: u32, generation: u64) -> Self {
        Self { arena: Arc::clone(arena), head, generation, is_sent: false, is_viewed: false }
    }

    /// Returns the location of the first `length` bytes, in the form that is sent in a message.
    pub fn location(&self, length: usize) -> ArenaLocation {
        ArenaLocation { head: self.head, generation: self.generation, offset: 0, length }
    }

    /// Copies bytes to the beginning of the extent. Fails if it cannot be mapped or committed.
    ///
    /// # Panics
    /// If there are more bytes than the extent holds.
    pub fn fill(&self, bytes: &[u8]) -> io::Result<()> {
        assert!(bytes.len() <= self.size());
        self.arena.visit_pieces(self.arena.offset(self.head as usize), bytes.len(), |into, piece| {
            let piece = &bytes[piece];
            // SAFETY: the piece is mapped. This party owns the extent, and no other party reads it yet.
            unsafe { ptr::copy_nonoverlapping(piece.as_ptr(), into.as_ptr(), piece.len()) };
        })
    }

    /// Gives up the extent without freeing it, because a message refers to it. The reader of the message takes
    /// the extent over. If this party dies first, [`Arena::sweep`] frees the extent.
    pub fn send(mut self) {
        self.is_sent = true;
    }

    /// Returns the size of the extent in bytes.
    pub fn size(&self) -> usize {
        self.arena.count(self.head as usize) * GRANULE
    }

    /// Records that an object in this process will refer to the extent. Call this at most once.
    #[must_use]
    pub fn into_viewed(mut self) -> Self {
        self.arena.add_view(self.head);
        self.is_viewed = true;
        self
    }

    /// Makes the extent shared and read-only. Many objects may then refer to it, in the pool or in workers.
    pub fn share(self) -> Arc<SharedExtent> {
        let shared = SharedExtent::new(&self.arena, self.head, self.generation);
        locked(&self.arena.shared).insert(self.head, Arc::downgrade(&shared));
        self.send();
        shared
    }
}

impl Drop for OwnedExtent {
    fn drop(&mut self) {
        // A forked child also drops its copy of this value, but must not free the extent: the child has no arena index.
        if self.is_sent || !self.arena.is_ours() {
            return;
        }
        if self.is_viewed {
            self.arena.release_view(self.head);
        }
        let own = self.arena.party.word();
        // The pool marks the extent as `LEAVING` before freeing it. A worker leaves itself as the owner, so
        // that `sweep` can find the extent if the worker dies while freeing it.
        let leaving = if self.arena.party == ArenaParty::Pool { LEAVING } else { own };
        // The transfer fails if a worker has taken the extent over, or a fork has pinned it.
        if self.arena.transfer(self.head, self.generation, own, leaving) {
            self.arena.free(self.head as usize);
        }
    }
}

/// Keeps an extent allocated for a message or a Python object.
#[derive(Debug)]
pub enum ExtentKeeper {
    /// The extent belongs to this message or object alone.
    Own(OwnedExtent),
    /// Other messages and objects may use the extent as well.
    Shared(Arc<SharedExtent>),
}

impl ExtentKeeper {
    /// Returns the address of the first byte of an extent that is viewed or shared. Fails if a worker cannot map it.
    pub fn base(&self) -> io::Result<NonNull<u8>> {
        let (arena, head) = self.arena_and_head();
        arena.address(head)
    }

    /// In a worker, returns the offset of the extent in the memory file.
    pub fn file_offset(&self) -> Option<usize> {
        let (arena, head) = self.arena_and_head();
        (arena.party != ArenaParty::Pool).then(|| arena.offset(head as usize))
    }

    fn arena_and_head(&self) -> (&Arena, u32) {
        match self {
            Self::Own(extent) => (&extent.arena, extent.head),
            Self::Shared(extent) => (&extent.arena, extent.head),
        }
    }

    /// Calls [`OwnedExtent::send`] on an owned extent. For a shared extent, just drops the handle.
    pub fn send(self) {
        if let Self::Own(extent) = self {
            extent.send();
        }
    }

    /// Returns the size of the extent in bytes.
    pub fn size(&self) -> usize {
        let (arena, head) = self.arena_and_head();
        arena.count(head as usize) * GRANULE
    }
}

/// A handle to a read-only extent. The extent is freed once the pool and all workers have dropped their handles.
#[derive(Debug)]
pub struct SharedExtent {
    arena: Arc<Arena>,
    head: u32,
    generation: u64,
}

impl SharedExtent {
    fn new(arena: &Arc<Arena>, head: u32, generation: u64) -> Arc<Self> {
        arena.add_view(head);
        Arc::new(Self { arena: Arc::clone(arena), head, generation })
    }
}

impl Drop for SharedExtent {
    fn drop(&mut self) {
        let arena = &self.arena;
        let head = self.head;
        if !arena.is_ours() {
            return;
        }
        if let ArenaParty::Worker(worker) = arena.party {
            let (is_last, pinned) = arena.release_view(head);
            // All of a worker's objects share one in-use bit per extent, so only the last object clears it.
            if is_last && !pinned {
                let (view, bit) = arena.view(worker, head);
                view.fetch_and(!bit, Ordering::SeqCst);
                arena.free_unused_orphan(head);
            }
        } else {
            // Remove the entry first. Once this extent is free, a new shared extent may start at the same head.
            locked(&arena.shared).remove(&head);
            let (_, pinned) = arena.release_view(head);
            if !pinned && arena.transfer(head, self.generation, POOL, ORPHAN) {
                arena.free_unused_orphan(head);
            }
        }
    }
}

#[cfg(test)]
mod tests;
