//! Keeps the buffers of dropped copies.
//!
//! The system takes longer to clear new pages than the engine takes to fill them. So the memory of a dropped copy is
//! kept for the next one, but only in a state in which the system can take it back when it needs memory.

use std::sync::Mutex;

use crate::budget::machine_memory;
use crate::memory::Buffer;

/// The most bytes that spare buffers have together, unless that exceeds 1/32 of the machine's memory.
const SPARE_BYTES: usize = 512 << 20;

/// The buffers of dropped copies. No thread waits for the lock, because it may stay locked forever in a forked child.
static SPARES: Mutex<Vec<Buffer>> = Mutex::new(Vec::new());

/// Returns a spare buffer of about this size. If there is none, frees the others, because a new one is about to be made.
pub(super) fn take_spare(bytes: usize) -> Option<Buffer> {
    let mut spares = SPARES.try_lock().ok()?;
    let Some(at) = spares.iter().position(|spare| (bytes..=bytes + bytes / 4).contains(&spare.bytes()))
    else {
        spares.clear();
        return None;
    };
    Some(spares.remove(at))
}

/// A buffer that becomes a spare when it is dropped.
pub(super) struct Reusable(pub(super) Option<Buffer>);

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
