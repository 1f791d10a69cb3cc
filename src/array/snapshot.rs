//! Copies a user's array, so that later changes to it do not reach the expressions that read it.

mod spares;
mod streaming;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use self::spares::{Reusable, take_spare};
use self::streaming::stream;
use super::error::{ComputeError, Result};
use super::expression::ExpressionNode;
use super::memory::{Block, Buffer, ElementMemory, HUGE, strides};
use super::settings::SolveSettings;
use super::solve::compute;
use super::workers::PROGRESS_INTERVAL;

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
