//! Prefetches the inputs of the next tile while the current one is computed.
//!
//! Only the first steps of a program read memory. Without a prefetch, the CPU would wait during these steps, and the
//! memory would idle during all others.

#![forbid(unsafe_code)]

use super::kernel::prefetch;

/// The most bytes that one step prefetches. A CPU stalls if it is asked for more cache lines than it can wait for.
const BURST: usize = 1024;
/// With more inputs than this, as in a stencil, most steps read memory anyway.
const INPUTS: usize = 2;
/// With fewer loops than this, the memory hardly idles, and a prefetch only disturbs that of the CPU.
const LOOPS: usize = 4;

pub(super) struct Lookahead {
    /// For each input, the address of its last tile. It is empty if nothing is prefetched.
    last: Vec<*const u8>,
    /// The ranges that remain to be prefetched, as a start and a size in bytes.
    wanted: Vec<(*const u8, usize)>,
    /// The number of inputs that have moved on since the last tile.
    inputs: usize,
}

impl Lookahead {
    pub(super) fn new(inputs: usize, loops: usize) -> Self {
        let inputs = if loops < LOOPS { 0 } else { inputs };
        Self { last: vec![std::ptr::null(); inputs], wanted: Vec::new(), inputs: 0 }
    }

    pub(super) fn begin_tile(&mut self) {
        self.wanted.clear();
        self.inputs = 0;
    }

    /// Notes that an input's tile is read in place. The next one is expected at the same distance as the last.
    pub(super) fn note_read(&mut self, input: usize, start: *const u8, bytes: usize) {
        let Some(last) = self.last.get_mut(input) else { return };
        let distance = start.addr().wrapping_sub(last.addr());
        *last = start;
        // The CPU itself reads far enough ahead for a small tile.
        if distance != 0 && bytes > BURST {
            self.inputs += 1;
            self.wanted.push((start.wrapping_add(distance), bytes));
        }
    }

    /// Prefetches one step's share.
    pub(super) fn advance(&mut self) {
        if self.inputs > INPUTS {
            return;
        }
        let Some((start, bytes)) = self.wanted.pop() else { return };
        prefetch(start, bytes.min(BURST));
        if bytes > BURST {
            self.wanted.push((start.wrapping_add(BURST), bytes - BURST));
        }
    }
}
