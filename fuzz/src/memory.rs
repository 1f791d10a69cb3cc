//! Limits how much memory an operation takes.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// The system's allocator, which also counts the bytes that each thread has allocated.
struct Counting;

#[global_allocator]
static COUNTING: Counting = Counting;

thread_local! {
    static ALLOCATED: Cell<isize> = const { Cell::new(0) };
    static MOST: Cell<isize> = const { Cell::new(0) };
}

/// How many bytes may be allocated for each byte that is read. One byte on the wire can become an enum of
/// about 40 bytes in memory, and a growing vector briefly exists twice.
const PROPORTION: usize = 256;
/// How many bytes may be allocated regardless of the input's size.
const ALLOWANCE: usize = 64 << 10;

/// Runs `work`, and checks that it does not allocate much more memory than the `bytes` that it reads.
pub fn bounded<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    let before = ALLOCATED.get();
    MOST.set(before);
    let outcome = work();
    let most = (MOST.get() - before).unsigned_abs();
    let bound = bytes * PROPORTION + ALLOWANCE;
    assert!(most <= bound, "{bytes} bytes were read, and {most} were taken for it");
    outcome
}

fn count(by: isize) {
    // The counters may already be destroyed while the thread exits.
    let _ = ALLOCATED.try_with(|taken| {
        taken.set(taken.get() + by);
        let _ = MOST.try_with(|most| most.set(most.get().max(taken.get())));
    });
}

// SAFETY: the system's allocator does all the work. Counting allocates nothing, because the counters have no
// destructor and a constant initializer.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: the caller keeps the rules of `GlobalAlloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        // SAFETY: as above.
        unsafe { System.dealloc(block, layout) }
    }
}
