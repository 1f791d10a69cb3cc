//! Patches between the stored states of a shared object, so that a small change to a large state is a small write.
//!
//! A state is a pickle or JSON. A patch is a checksum of its result, followed by steps. Each step inserts some bytes,
//! and then copies a range of the previous state. Both refer to the form that the module `pickles` gives a state.
//!
//! ```
//! use coterie_core::patch;
//!
//! let old = format!(r#"{{"text":"{}","count":9}}"#, "lorem ipsum ".repeat(1000));
//! let new = old.replace(":9}", ":10}");
//! let change = patch::between(old.as_bytes(), new.as_bytes(), 1000).unwrap();
//! assert!(change.len() < 100);
//! assert_eq!(patch::apply(old.as_bytes(), &[&change]).unwrap(), new.as_bytes());
//! ```

mod opcodes;
mod pickles;

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

/// The size of the blocks of the old state that the search can find again.
const BLOCK: usize = 32;

/// The error returned for a patch that is damaged, or was made for another state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a patch does not fit the state before it")]
pub struct Mismatch;

/// Returns the patch that turns `old` into `new`; `None` if it would be longer than `limit` bytes.
///
/// The patch is empty if both states are the same.
pub fn between(old: &[u8], new: &[u8], limit: usize) -> Option<Vec<u8>> {
    let (old, new) = (pickles::to_relative(old), pickles::to_relative(new));
    if old == new {
        return Some(Vec::new());
    }
    let mut patch = xxh3_64(&new).to_le_bytes().to_vec();
    // Most changes are in one place, so only the part between the equal ends is indexed.
    let start = common_prefix(&old, &new);
    let tail = common_suffix(&old[start..], &new[start..]);
    let (old_end, new_end) = (old.len() - tail, new.len() - tail);
    write_step(&mut patch, &[], 0..start);
    let blocks = BlockIndex::new(&old, start..old_end);
    let (mut written, mut at) = (start, start);
    while at + BLOCK <= new_end && patch.len() + (at - written) <= limit {
        let Some(source) = blocks.find(&new[at..at + BLOCK]) else {
            at += 1;
            continue;
        };
        let before = common_suffix(&old[..source], &new[written..at]);
        let after = common_prefix(&old[source..], &new[at..new_end]);
        write_step(&mut patch, &new[written..at - before], source - before..source + after);
        at += after;
        written = at;
    }
    write_step(&mut patch, &new[written..new_end], old_end..old.len());
    (patch.len() <= limit).then_some(patch)
}

/// Returns the state that results from applying the patches in order. It copies the state once, however many they are.
pub fn apply(old: &[u8], patches: &[&[u8]]) -> Result<Vec<u8>, Mismatch> {
    let old = pickles::to_relative(old);
    let mut state = Pieces::default();
    state.push(&old);
    let mut checksum = None;
    for mut patch in patches.iter().copied().filter(|patch| !patch.is_empty()) {
        checksum = Some(read_number(&mut patch)?);
        let mut next = Pieces::default();
        while !patch.is_empty() {
            let inserted = read_length(&mut patch)?;
            next.push(patch.split_off(..inserted).ok_or(Mismatch)?);
            next.push_range(&state, read_length(&mut patch)?..read_length(&mut patch)?)?;
        }
        state = next;
    }
    let new = state.slices.concat();
    if checksum.is_some_and(|checksum| checksum != xxh3_64(&new)) {
        return Err(Mismatch);
    }
    pickles::from_relative(&new).ok_or(Mismatch)
}

fn write_step(patch: &mut Vec<u8>, inserted: &[u8], copied: Range<usize>) {
    patch.extend((inserted.len() as u64).to_le_bytes());
    patch.extend(inserted);
    patch.extend((copied.start as u64).to_le_bytes());
    patch.extend((copied.end as u64).to_le_bytes());
}

fn read_number(patch: &mut &[u8]) -> Result<u64, Mismatch> {
    let (number, rest) = patch.split_first_chunk().ok_or(Mismatch)?;
    *patch = rest;
    Ok(u64::from_le_bytes(*number))
}

fn read_length(patch: &mut &[u8]) -> Result<usize, Mismatch> {
    read_number(patch)?.try_into().map_err(|_| Mismatch)
}

fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    let blocks = one.as_chunks::<BLOCK>().0.iter().zip(other.as_chunks::<BLOCK>().0);
    let same = BLOCK * blocks.take_while(|(a, b)| a == b).count();
    same + one[same..].iter().zip(&other[same..]).take_while(|(a, b)| a == b).count()
}

fn common_suffix(one: &[u8], other: &[u8]) -> usize {
    let blocks = one.rchunks_exact(BLOCK).zip(other.rchunks_exact(BLOCK));
    let same = BLOCK * blocks.take_while(|(a, b)| a == b).count();
    let (one, other) = (&one[..one.len() - same], &other[..other.len() - same]);
    same + one.iter().rev().zip(other.iter().rev()).take_while(|(a, b)| a == b).count()
}

/// Finds blocks of a state by their contents. Of the blocks that share a slot, it knows only the first.
struct BlockIndex<'a> {
    state: &'a [u8],
    offsets: Vec<usize>,
}

impl<'a> BlockIndex<'a> {
    fn new(state: &'a [u8], range: Range<usize>) -> Self {
        let blocks = range.len() / BLOCK;
        let mut index = Self { state, offsets: vec![range.start; blocks.next_power_of_two()] };
        for offset in (0..blocks).rev().map(|block| range.start + block * BLOCK) {
            let slot = index.slot(&state[offset..offset + BLOCK]);
            index.offsets[slot] = offset;
        }
        index
    }

    fn find(&self, block: &[u8]) -> Option<usize> {
        let offset = self.offsets[self.slot(block)];
        self.state[offset..].starts_with(block).then_some(offset)
    }

    fn slot(&self, block: &[u8]) -> usize {
        xxh3_64(block) as usize & (self.offsets.len() - 1)
    }
}

/// A state as slices of the first state and of the patches.
#[derive(Default)]
struct Pieces<'a> {
    slices: Vec<&'a [u8]>,
    /// The offset in the state at which each slice ends.
    ends: Vec<usize>,
}

impl<'a> Pieces<'a> {
    fn len(&self) -> usize {
        self.ends.last().copied().unwrap_or(0)
    }

    fn push(&mut self, slice: &'a [u8]) {
        if !slice.is_empty() {
            self.ends.push(self.len() + slice.len());
            self.slices.push(slice);
        }
    }

    fn push_range(&mut self, source: &Self, range: Range<usize>) -> Result<(), Mismatch> {
        if range.start > range.end || range.end > source.len() {
            return Err(Mismatch);
        }
        let first = source.ends.partition_point(|end| *end <= range.start);
        for (slice, end) in source.slices[first..].iter().zip(&source.ends[first..]) {
            let start = end - slice.len();
            if start >= range.end {
                break;
            }
            self.push(&slice[range.start.saturating_sub(start)..range.end.min(*end) - start]);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Returns text that does not begin like a pickle, and repeats itself often.
    fn text(length: Range<usize>) -> impl Strategy<Value = Vec<u8>> {
        vec(b'v'..=b'x', length)
    }

    proptest! {
        #[test]
        fn a_chain_of_patches_gives_the_last_state(
            first in text(0..2000),
            calls in vec(vec((0..2000usize, 0..200usize, text(0..100)), 0..4), 0..8),
        ) {
            let (mut state, mut patches) = (first.clone(), Vec::new());
            for edits in calls {
                let before = state.clone();
                for (at, removed, inserted) in edits {
                    state.splice(at.min(state.len())..(at + removed).min(state.len()), inserted);
                }
                patches.push(between(&before, &state, usize::MAX).unwrap());
            }
            let patches: Vec<&[u8]> = patches.iter().map(Vec::as_slice).collect();
            prop_assert_eq!(apply(&first, &patches), Ok(state));
        }

        #[test]
        fn a_damaged_patch_never_gives_another_state(
            old in text(100..300), new in text(100..300), at: prop::sample::Index, flipped in 1..=255u8,
        ) {
            let mut patch = between(&old, &new, usize::MAX).unwrap();
            *at.get_mut(&mut patch) ^= flipped;
            prop_assert!(apply(&old, &[&patch]).ok().is_none_or(|state| state == new));
        }

        #[test]
        fn any_bytes_can_be_compared(old: Vec<u8>, new: Vec<u8>) {
            prop_assert!(between(&old, &new, usize::MAX).is_some());
        }
    }

    #[test]
    fn a_patch_beyond_the_limit_is_not_made() {
        assert_eq!(between(&[b'x'; 5000], &[b'y'; 5000], 1000), None);
    }

    #[test]
    fn a_patch_for_another_state_is_refused() {
        let patch = between(b"{an old state}", b"{an old state!}", 1000).unwrap();
        assert_eq!(apply(b"{an odd state}", &[&patch]), Err(Mismatch));
    }
}
