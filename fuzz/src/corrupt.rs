//! Ways to damage valid bytes. Most random bytes are refused at once; valid bytes with a few edits get
//! further.

use bolero::TypeGenerator;

/// An edit of some bytes. Offsets are taken modulo the length.
#[derive(Clone, Debug, TypeGenerator)]
pub enum Edit {
    /// Replaces a byte.
    Set {
        /// The offset.
        at: u16,
        /// The new byte.
        byte: u8,
    },
    /// Replaces a number by one near a limit.
    Number {
        /// The offset.
        at: u16,
        /// Selects the new number; see [`number`].
        edge: u8,
        /// Whether the number has eight bytes; otherwise it has four.
        wide: bool,
    },
    /// Removes bytes.
    Remove {
        /// The offset of the first byte.
        at: u16,
        /// The greatest number of bytes.
        count: u8,
    },
    /// Repeats bytes.
    Double {
        /// The offset of the first byte.
        at: u16,
        /// The greatest number of bytes.
        count: u8,
    },
    /// Inserts bytes.
    Insert {
        /// The offset.
        at: u16,
        /// The new bytes.
        #[generator(bolero::produce::<Vec<u8>>().with().len(0usize..12))]
        bytes: Vec<u8>,
    },
}

/// Applies all edits in order.
pub fn corrupt(bytes: &mut Vec<u8>, edits: &[Edit]) {
    for edit in edits {
        edit.corrupt(bytes);
    }
}

impl Edit {
    fn corrupt(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Set { at, byte } => {
                if let Some(offset) = offset_in(*at, bytes.len()) {
                    bytes[offset] = *byte;
                }
            }
            Self::Number { at, edge, wide } => {
                let width = if *wide { size_of::<u64>() } else { size_of::<u32>() };
                if let Some(offset) = offset_in(*at, (bytes.len() + 1).saturating_sub(width)) {
                    bytes[offset..offset + width].copy_from_slice(&number(*edge).to_le_bytes()[..width]);
                }
            }
            Self::Remove { at, count } => {
                let (from, to) = range_in(*at, *count, bytes.len());
                bytes.drain(from..to);
            }
            Self::Double { at, count } => {
                let (from, to) = range_in(*at, *count, bytes.len());
                let again = bytes[from..to].to_vec();
                bytes.splice(to..to, again);
            }
            Self::Insert { at, bytes: more } => {
                let at = offset_in(*at, bytes.len() + 1).unwrap_or(0);
                bytes.splice(at..at, more.iter().copied());
            }
        }
    }
}

fn offset_in(at: u16, length: usize) -> Option<usize> {
    usize::from(at).checked_rem(length)
}

fn range_in(at: u16, count: u8, length: usize) -> (usize, usize) {
    let from = offset_in(at, length + 1).unwrap_or(0);
    (from, (from + usize::from(count)).min(length))
}

/// Returns a boundary value: a number close to a power of two, or close to `u64::MAX`.
pub fn number(edge: u8) -> u64 {
    let near = u64::from(edge & 3);
    (1_u64 << (edge >> 2)).wrapping_add(near).wrapping_sub(2)
}
