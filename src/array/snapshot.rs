//! Copies a user's array, so that later changes to it do not reach the expressions that read it.
//!
//! The system takes longer to clear new pages than the engine takes to fill them. So the memory of a dropped copy is
//! kept for the next one, but only in a state in which the system can take it back when it needs memory.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;
use std::{ptr, thread};

use super::budget::machine_memory;
use super::error::{ComputeError, Result};
use super::expression::ExpressionNode;
use super::memory::{Block, Buffer, ElementMemory, HUGE, strides};
use super::settings::SolveSettings;
use super::solve::compute;
use super::workers::PROGRESS_INTERVAL;

/// The most bytes that spare buffers have together, unless that exceeds 1/32 of the machine's memory.
const SPARE_BYTES: usize = 512 << 20;

/// The buffers of dropped copies. No thread waits for the lock, because it may stay locked forever in a forked child.
static SPARES: Mutex<Vec<Buffer>> = Mutex::new(Vec::new());

/// Returns a copy of a block, in C order.
#[expect(clippy::disallowed_methods, reason = "its threads copy, and one of them looks at the clock")]
pub fn snapshot(block: Block, settings: SolveSettings<'_>) -> Result<Block> {
    let Block { memory, shape, dtype } = block;
    let dense = strides(&shape, dtype.size());
    if memory.strides != dense {
        return Ok(compute(&[ExpressionNode::memory(memory, shape, dtype)], settings)?.remove(0));
    }
    let bytes = shape.iter().product::<usize>() * dtype.size();
    let buffer = take_spare(bytes).or_else(|| Buffer::new(bytes));
    let buffer = buffer.ok_or_else(|| ComputeError::no_memory(bytes, "the copy of an array"))?;
    // A thread takes a whole huge page at a time. Two threads that faulted in the same page would both clear one.
    let next = AtomicUsize::new(0);
    let copy_page = || {
        let at = next.fetch_add(HUGE, Ordering::Relaxed);
        // SAFETY: both arrays have these bytes, and only this thread has taken them. A buffer begins at a cache line.
        let copy =
            || unsafe { stream(memory.layout().0.add(at), buffer.start().add(at), HUGE.min(bytes - at)) };
        (at < bytes).then(copy).is_some()
    };
    thread::scope(|scope| {
        for _ in 1..settings.threads.min(bytes / (2 * HUGE)) {
            // If a thread cannot start, the others copy its share.
            let _ = thread::Builder::new().spawn_scoped(scope, || while copy_page() {});
        }
        let mut looked = Instant::now();
        while copy_page() {
            if looked.elapsed() > PROGRESS_INTERVAL {
                looked = Instant::now();
                (settings.watch)(0.0).inspect_err(|_| next.store(bytes, Ordering::Relaxed))?;
            }
        }
        Ok::<(), ComputeError>(())
    })?;
    let start = buffer.start();
    let owner = Arc::new(Reusable(Some(buffer)));
    // SAFETY: all elements have been written, and `owner` keeps them alive.
    let memory = unsafe { ElementMemory::borrow(start, dense, &shape, dtype.size(), owner) };
    Ok(Block { memory, shape, dtype })
}

/// Returns a spare buffer of about this size. If there is none, frees the others, because a new one is about to be made.
fn take_spare(bytes: usize) -> Option<Buffer> {
    let mut spares = SPARES.try_lock().ok()?;
    let Some(at) = spares.iter().position(|spare| (bytes..=bytes + bytes / 4).contains(&spare.bytes()))
    else {
        spares.clear();
        return None;
    };
    Some(spares.remove(at))
}

/// A buffer that becomes a spare when it is dropped.
struct Reusable(Option<Buffer>);

impl Drop for Reusable {
    fn drop(&mut self) {
        if let Some(mut buffer) = self.0.take()
            && let Ok(mut spares) = SPARES.try_lock()
            && spares.iter().chain([&buffer]).map(Buffer::bytes).sum::<usize>()
                <= SPARE_BYTES.min(machine_memory() / 32)
            && buffer.discard()
        {
            spares.push(buffer);
        }
    }
}

/// Copies bytes past the CPU's cache, which saves reading the old contents of the target.
///
/// # Safety
/// As for [`ptr::copy_nonoverlapping`], and `to` is a multiple of 16.
unsafe fn stream(from: *const u8, to: *mut u8, bytes: usize) {
    let streamed = if cfg!(target_arch = "x86_64") { bytes / 64 * 64 } else { 0 };
    #[cfg(target_arch = "x86_64")]
    // SAFETY: as the caller promises. The fence orders these stores before any later access.
    unsafe {
        use std::arch::x86_64::{_mm_loadu_si128, _mm_sfence, _mm_stream_si128};
        const AHEAD: usize = 2048;
        for line in (0..streamed).step_by(64) {
            super::kernel::prefetch_line(from.wrapping_add(line + AHEAD));
            for at in [0, 16, 32, 48].map(|at| line + at) {
                _mm_stream_si128(to.add(at).cast(), _mm_loadu_si128(from.add(at).cast()));
            }
        }
        _mm_sfence();
    }
    // SAFETY: as the caller promises.
    unsafe { ptr::copy_nonoverlapping(from.add(streamed), to.add(streamed), bytes - streamed) }
}
