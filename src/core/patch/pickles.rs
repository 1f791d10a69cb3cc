//! A form of pickles in which a change to one value leaves the bytes of the others as they are.
//!
//! A pickle numbers its values, and refers to a repeated one, such as an attribute's name, by that number. So one new
//! value changes all later references. It also moves the borders of all later frames. The relative form has no
//! frames, and gives each reference in relation to an earlier reference.

use super::opcodes::{BINGET, FRAME, LONG_BINGET, PROTO, next_instruction};

/// In the relative form: the same value as that of the reference that is this many (one byte) references back.
const REPEATED: u8 = BINGET;
/// In the relative form: the number of the previous reference of this kind, plus this difference (four bytes).
const MOVED: u8 = LONG_BINGET;

/// Returns the relative form of a pickle of protocol 4. Other data, and whatever follows a pickle, stays as it is.
pub(super) fn to_relative(mut pickle: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(pickle.len());
    // For each value's number, how many references there were up to the last one to it; 0 if there was none.
    let mut last_use = Vec::<usize>::new();
    let (size, mut references, mut previous) = (pickle.len(), 0, 0u32);
    while let Some(instruction) = next_instruction(&mut pickle) {
        let number = match *instruction {
            [FRAME, ..] => continue,
            [BINGET, number] => u32::from(number),
            [LONG_BINGET, a, b, c, d] => u32::from_le_bytes([a, b, c, d]),
            _ => {
                out.extend_from_slice(instruction);
                continue;
            }
        };
        references += 1;
        // A pickle has fewer values than bytes. The bound keeps a damaged one from using up the memory.
        last_use.resize(last_use.len().max(size.min(number as usize + 1)), 0);
        let used = last_use.get_mut(number as usize).map_or(0, |used| std::mem::replace(used, references));
        if let (1.., Ok(distance)) = (used, u8::try_from(references - used)) {
            out.extend([REPEATED, distance]);
        } else {
            out.push(MOVED);
            out.extend(number.wrapping_sub(previous).to_le_bytes());
            previous = number;
        }
    }
    out.extend_from_slice(pickle);
    out
}

/// Returns the pickle for a relative form; `None` if that is damaged.
pub(super) fn from_relative(mut relative: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(relative.len() + relative.len() / 4);
    let mut references = Vec::<u32>::new();
    let (mut previous, mut frame) = (0u32, None);
    while let Some(instruction) = next_instruction(&mut relative) {
        let number = match *instruction {
            [REPEATED, distance] => *references.get(references.len().checked_sub(distance.into())?)?,
            [MOVED, a, b, c, d] => {
                previous = previous.wrapping_add(u32::from_le_bytes([a, b, c, d]));
                previous
            }
            // One frame holds the whole pickle. Without frames, Python would read a stream a few bytes at a time.
            [PROTO, protocol] if frame.is_none() => {
                out.extend([PROTO, protocol, FRAME, 0, 0, 0, 0, 0, 0, 0, 0]);
                frame = Some(out.len());
                continue;
            }
            _ => {
                out.extend_from_slice(instruction);
                continue;
            }
        };
        references.push(number);
        if let Ok(number) = u8::try_from(number) {
            out.extend([BINGET, number]);
        } else {
            out.push(LONG_BINGET);
            out.extend(number.to_le_bytes());
        }
    }
    if let Some(start) = frame {
        let length = (out.len() + 1 - start) as u64; // `STOP` is next
        out[start - 8..start].copy_from_slice(&length.to_le_bytes());
    }
    out.extend_from_slice(relative);
    Some(out)
}
