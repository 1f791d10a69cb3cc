//! A ring buffer of bytes with one writer and one reader, in memory that they share.
//!
//! The writer's position is the `tail`, and the reader's is the `head`. Positions only grow; a position modulo the
//! size is the offset in the ring. The ring does not store them. Each side publishes its own position (see
//! `channel.rs`), and passes in the other side's last known position. Messages never wrap around. At the end of the
//! ring, the writer fills the remaining space with a *pad* (a message that readers skip) and continues at the start.

use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicU64, Ordering};

use super::message::{BodyKind, HEADER, Header, Number};

/// The memory of a ring, whose size is a power of two.
#[derive(Clone, Copy, Debug)]
pub struct ByteRing {
    base: NonNull<u8>,
    size: usize,
}

// SAFETY: this is a pointer into memory that outlives the ring; the two ends never access the same bytes at
// the same time.
unsafe impl Send for ByteRing {}
// SAFETY: as above.
unsafe impl Sync for ByteRing {}

impl ByteRing {
    /// A ring in the `size` bytes at `base`.
    ///
    /// # Safety
    /// The bytes must be valid for reads and writes as long as the ring is used, aligned to 8, and accessed
    /// only by this ring's two ends.
    pub unsafe fn new(base: NonNull<u8>, size: usize) -> Self {
        assert!(size.is_power_of_two() && size >= 64 && base.as_ptr().addr().is_multiple_of(HEADER));
        Self { base, size }
    }

    /// Returns the largest body of one message in a ring of `size` bytes; a larger body is sent in fragments.
    pub const fn body_max(size: usize) -> usize {
        size / 4 - HEADER
    }

    /// Returns how many contiguous bytes may be written at `tail`.
    pub fn room(&self, tail: u64, head: u64) -> usize {
        self.free(tail, head).min(self.until_end(tail))
    }

    /// Returns the position at which a message of `span` bytes may be written, or `None` when there is no
    /// room. Writes a pad first if the message would reach past the ring's end.
    #[inline]
    pub fn reserve(&self, tail: u64, head: u64, span: usize) -> Option<u64> {
        let free = self.free(tail, head);
        let until_end = self.until_end(tail);
        if span <= until_end {
            return (span <= free).then_some(tail);
        }
        // The pad takes space too. Write it only if there is room for both the pad and the message.
        if until_end + span > free {
            return None;
        }
        self.store(tail, Header::new(BodyKind::Pad, 0, until_end - HEADER).encode());
        Some(tail + until_end as u64)
    }

    /// Copies `bytes` to position `at`. They must not reach past the end of the ring.
    pub fn put(&self, at: u64, bytes: &[u8]) {
        assert!(bytes.len() <= self.until_end(at));
        // SAFETY: the range is inside the ring, in the part that belongs to the writer.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), self.address(at), bytes.len()) };
    }

    /// Writes a message at a position that [`ByteRing::reserve`] returned; returns the position after the
    /// message.
    #[inline]
    pub fn put_message(&self, at: u64, header: Header, body: &[u8]) -> u64 {
        self.store(at, header.encode());
        self.put(at + HEADER as u64, body);
        at + header.span() as u64
    }

    /// Like [`ByteRing::put_message`], for a number.
    #[inline]
    pub fn put_number(&self, at: u64, number: Number) -> u64 {
        let header = number.header(0);
        assert!(header.span() <= self.until_end(at));
        self.store(at, header.encode());
        if header.length > 0 {
            self.store(at + HEADER as u64, number.bits);
        }
        at + header.span() as u64
    }

    /// If the message at `at` holds a [`Number`], returns it, the index of the function to call, and the next
    /// position. As with [`ByteRing::message`], the writer must have published the whole message.
    #[inline]
    pub fn number(&self, at: u64) -> Option<(Number, u32, u64)> {
        let word = self.load(at);
        let (kind, span) = Number::kind_of(word)?;
        if span > self.until_end(at) {
            return None;
        }
        // `None` has no second word.
        let bits = if span > HEADER { self.load(at + HEADER as u64) } else { 0 };
        Some((Number { kind, bits }, (word >> 46) as u32, at + span as u64))
    }

    /// Returns the header and the body of the message at `at`, or `None` if it is malformed. The writer must
    /// have published all of its bytes.
    #[inline]
    pub fn message(&self, at: u64) -> Option<(Header, &[u8])> {
        let header = Header::decode(self.load(at))?;
        let body = at + HEADER as u64;
        // Check the length, because it comes from another process, which may have overwritten the ring.
        (header.span() <= self.until_end(at)).then(|| (header, self.bytes(body, body + header.length as u64)))
    }

    /// Returns the bytes of several contiguous messages.
    #[inline]
    pub fn bytes(&self, from: u64, to: u64) -> &[u8] {
        let length = (to - from) as usize;
        assert!(length <= self.until_end(from));
        // SAFETY: the range is inside the ring and published, so the writer does not touch it until the reader has
        // moved on.
        unsafe { std::slice::from_raw_parts(self.address(from), length) }
    }

    #[inline]
    fn free(&self, tail: u64, head: u64) -> usize {
        // The reader may have died midway or published a corrupt position. That must not cause an
        // out-of-bounds write, so the subtractions saturate. `put` checks the bounds again.
        self.size.saturating_sub(tail.saturating_sub(head) as usize)
    }

    /// Returns the number of bytes from a position to the ring's end.
    #[inline]
    pub fn until_end(&self, at: u64) -> usize {
        self.size - (at as usize & (self.size - 1))
    }

    #[inline]
    fn load(&self, at: u64) -> u64 {
        // SAFETY: the word is aligned and inside the ring, and the writer has published it.
        unsafe { self.word(at).read() }
    }

    #[inline]
    fn store(&self, at: u64, word: u64) {
        // SAFETY: the word is aligned and inside the ring, in the part that belongs to the writer.
        unsafe { self.word(at).write(word) };
    }

    /// Returns an aligned pointer to the word at `at`. `base` is a multiple of 8, and so is every position
    /// that a pool writes to.
    #[inline]
    fn word(&self, at: u64) -> *mut u64 {
        self.address(at & !7).cast()
    }

    #[inline]
    fn address(&self, at: u64) -> *mut u8 {
        self.base.as_ptr().wrapping_add(at as usize & (self.size - 1))
    }
}

/// Writes one message in as many fragments as its body needs.
#[derive(Clone, Copy, Debug)]
pub struct FragmentWriter {
    kind: BodyKind,
    function: u32,
    /// The number of bytes of the body that were written.
    sent: usize,
}

impl FragmentWriter {
    /// Returns a writer that has written nothing yet.
    pub const fn new(kind: BodyKind, function: u32) -> Self {
        Self { kind, function, sent: 0 }
    }

    /// Writes as many fragments as there is room for; returns whether all are written. `tail` is the writer's
    /// position.
    pub fn push(&mut self, ring: &ByteRing, tail: &mut u64, head: u64, body: &[u8]) -> bool {
        loop {
            let left = &body[self.sent..];
            let part = &left[..left.len().min(ByteRing::body_max(ring.size))];
            let more = part.len() < left.len();
            let header = Header { kind: self.kind, more, function: self.function, length: part.len() };
            let Some(at) = ring.reserve(*tail, head, header.span()) else { return false };
            *tail = ring.put_message(at, header, part);
            self.sent += part.len();
            if !more {
                return true;
            }
        }
    }
}

/// Reads messages, and reassembles their fragments.
#[derive(Debug, Default)]
pub struct FragmentReader {
    /// The reader's position.
    pub head: u64,
    parts: Vec<u8>,
    /// Whether `parts` holds a whole message that was returned already, and must be cleared before the next
    /// read.
    is_whole: bool,
}

/// The result of reading from a ring.
#[derive(Debug)]
pub enum ReaderResult<'a> {
    /// A whole message.
    Message(Header, &'a [u8]),
    /// No further message is published.
    Nothing,
    /// The bytes are not a valid message.
    Corrupt,
}

impl FragmentReader {
    /// Reads the next message if it holds a [`Number`]. Returns it and the index of the function to call.
    #[inline]
    pub fn next_number(&mut self, ring: &ByteRing, tail: u64) -> Option<(Number, u32)> {
        // If `parts` is not empty, the caller must use `next` instead. This method could mistake a message's
        // last fragment for a number, and it does not clear the previous message from `parts`.
        if !self.parts.is_empty() || self.head >= tail {
            return None;
        }
        let (number, function, end) = ring.number(self.head)?;
        self.head = end;
        Some((number, function))
    }

    /// Reads the next message before `tail`, and moves the reader past it.
    #[inline]
    pub fn next<'a>(&'a mut self, ring: &'a ByteRing, tail: u64) -> ReaderResult<'a> {
        if self.is_whole {
            self.is_whole = false;
            self.parts.clear();
            self.parts.shrink_to(1 << 20); // do not keep the memory of a large message forever
        }
        while self.head < tail {
            let Some((header, body)) = ring.message(self.head) else { return ReaderResult::Corrupt };
            self.head += header.span() as u64;
            if header.kind == BodyKind::Pad {
                continue;
            }
            // An unfragmented message is borrowed from the ring. Fragments are copied out, because the writer
            // needs their space for the rest of the message.
            if self.parts.is_empty() && !header.more {
                return ReaderResult::Message(header, body);
            }
            self.parts.extend_from_slice(body);
            if !header.more {
                self.is_whole = true;
                return ReaderResult::Message(Header { length: self.parts.len(), ..header }, &self.parts);
            }
        }
        ReaderResult::Nothing
    }

    /// Returns whether the reader holds fragments of an unfinished message.
    pub fn is_inside_message(&self) -> bool {
        !self.parts.is_empty() && !self.is_whole
    }
}

/// Publishes a position. The bytes before it have been written (for a tail) or may be overwritten (for a head).
#[inline]
pub fn publish(word: &AtomicU64, position: u64) {
    // With `Release`, a thread that sees the position also sees the bytes before it.
    word.store(position, Ordering::Release);
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    /// Returns a ring of 256 bytes, whose memory is never freed.
    fn ring() -> ByteRing {
        let memory = Box::leak(Box::new([0_u64; 32]));
        // SAFETY: the memory is aligned, lives forever, and is used in no other way.
        unsafe { ByteRing::new(NonNull::from(memory).cast(), 256) }
    }

    /// Reads at most `most` messages, and returns the function and the body of each.
    fn read(ring: &ByteRing, reader: &mut FragmentReader, tail: u64, most: usize) -> Vec<(u32, Vec<u8>)> {
        let next = || match reader.next(ring, tail) {
            ReaderResult::Message(header, body) => Some((header.function, body.to_vec())),
            ReaderResult::Nothing => None,
            ReaderResult::Corrupt => panic!("corrupt at {}", reader.head),
        };
        std::iter::from_fn(next).take(most).collect()
    }

    proptest! {
        #[test]
        fn messages_are_read_in_the_order_of_their_writes(
            lengths in proptest::collection::vec(0_usize..400, 1..60),
            eagerness in 1_usize..5,
        ) {
            let sent: Vec<_> = (0_u32..).zip(lengths).map(|(at, length)| (at, vec![at as u8; length])).collect();
            let ring = ring();
            let mut tail = 0;
            let mut reader = FragmentReader::default();
            let mut received = Vec::new();
            for (function, body) in &sent {
                let mut stream = FragmentWriter::new(BodyKind::Bytes, *function);
                while !stream.push(&ring, &mut tail, reader.head, body) {
                    received.extend(read(&ring, &mut reader, tail, eagerness));
                }
            }
            received.extend(read(&ring, &mut reader, tail, usize::MAX));
            prop_assert_eq!(received, sent);
        }
    }

    #[test]
    fn a_full_ring_takes_nothing_more() {
        let ring = ring();
        assert_eq!(ring.reserve(256, 0, 8), None);
        assert_eq!(ring.reserve(256, 8, 8), Some(256));
        assert_eq!(ring.reserve(248, 8, 16), None); // the pad takes the last free word
    }

    #[test]
    fn a_header_that_reaches_past_the_end_is_corrupt() {
        let ring = ring();
        let mut reader = FragmentReader { head: 248, ..FragmentReader::default() };
        ring.store(248, Header::new(BodyKind::Bytes, 0, 100).encode());
        assert_matches!(reader.next(&ring, 256), ReaderResult::Corrupt);
    }
}
