//! The messages in a ring: one header word and a body, padded to whole words.
//!
//! ```text
//!   63       46 45   44    40 39                 0
//!  ┌───────────┬──────┬───────┬───────────────────┐
//!  │ function  │ more │ kind  │ bytes of the body │  body … padding to 8
//!  └───────────┴──────┴───────┴───────────────────┘
//! ```
//!
//! `function` is the function that a task calls, as an index into the table that both sides keep. It is zero
//! in a result. A message is never larger than a quarter of its ring, so a longer body is split into
//! fragments. `more` means that the body continues in the next message. [`BodyKind::Function`] and the kinds
//! after it are not items, so they are neither claimed nor counted.
#![forbid(unsafe_code)]

/// The size of a header in bytes.
pub const HEADER: usize = 8;
/// The maximum number of functions that a pool can have at a time.
pub const FUNCTIONS: u32 = 1 << 18;

/// The kind of a message's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum BodyKind {
    /// No content: skip to the ring's end.
    Pad = 0,
    /// `None`; no body.
    None = 1,
    /// An exact `int` (not a subclass) that fits into 64 bits.
    Int = 2,
    /// An exact `float` (not a subclass), stored as its bits.
    Float = 3,
    /// Text in UTF-8.
    Str = 4,
    /// Bytes.
    Bytes = 5,
    /// Any other object, pickled.
    Pickle = 6,
    /// A handle of an object in the same process.
    Object = 7,
    /// A result that is an exception, pickled.
    Error = 8,
    /// A result that is an exception, passed as a handle to an object in the same process.
    ObjectError = 9,
    /// The worker died while it ran the item. The body is its process id and the signal that killed it.
    Died = 10,
    /// The item exceeded its time limit. The body is as for `Died`.
    TimedOut = 11,
    /// A message whose large parts are in the arena (`parcel.rs`).
    Parcel = 12,
    /// Built-in values and containers, in the encoding of the bindings.
    Nested = 13,
    /// Like `Nested`, but with other objects, so that decoding it may run any code.
    Reduced = 14,
    /// Not an item: defines the function that the header names.
    Function = 16,
    /// Not an item: reports that the worker cannot run tasks. The body is a pickled exception that says why.
    Broken = 17,
    /// Not an item: a long constant, such as a class, to which later messages refer by its number. Among tasks, the
    /// header has that number. Among results, constants are numbered in order, and an empty one starts again from zero.
    Constant = 18,
    /// Not an item: reports that results keep repeating a large object. The body is the name of its class.
    Repeats = 19,
    /// Not an item: reports that the worker is about to exit, and holds descriptors of unread results.
    Unfetched = 20,
}

impl BodyKind {
    /// Returns whether a message of this kind is an item or its result.
    #[inline]
    pub(super) const fn is_item(self) -> bool {
        !matches!(self, Self::Pad) && (self as u8) < Self::Function as u8
    }

    pub(super) const fn from_bits(bits: u64) -> Option<Self> {
        Some(match bits {
            0 => Self::Pad,
            1 => Self::None,
            2 => Self::Int,
            3 => Self::Float,
            4 => Self::Str,
            5 => Self::Bytes,
            6 => Self::Pickle,
            7 => Self::Object,
            8 => Self::Error,
            9 => Self::ObjectError,
            10 => Self::Died,
            11 => Self::TimedOut,
            12 => Self::Parcel,
            13 => Self::Nested,
            14 => Self::Reduced,
            16 => Self::Function,
            17 => Self::Broken,
            18 => Self::Constant,
            19 => Self::Repeats,
            20 => Self::Unfetched,
            _ => return None,
        })
    }
}

/// The first word of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The kind of the body.
    pub kind: BodyKind,
    /// Whether the body continues in the next message.
    pub more: bool,
    /// The function that a task calls.
    pub function: u32,
    /// The size of the body in bytes.
    pub length: usize,
}

impl Header {
    /// Returns the header of a message that is not a fragment.
    #[inline]
    pub const fn new(kind: BodyKind, function: u32, length: usize) -> Self {
        Self { kind, more: false, function, length }
    }

    /// Returns the header as a word.
    #[inline]
    pub const fn encode(self) -> u64 {
        debug_assert!(self.length < 1 << 40 && self.function < FUNCTIONS);
        self.length as u64
            | (self.kind as u64) << 40
            | (self.more as u64) << 45
            | (self.function as u64) << 46
    }

    /// Returns the header that a word holds, or `None` if the word is not a valid header.
    pub const fn decode(word: u64) -> Option<Self> {
        let Some(kind) = BodyKind::from_bits(word >> 40 & 31) else { return None };
        let length = (word & ((1 << 40) - 1)) as usize;
        Some(Self { kind, more: word >> 45 & 1 == 1, function: (word >> 46) as u32, length })
    }

    /// Returns the size of the whole message in bytes.
    #[inline]
    pub const fn span(self) -> usize {
        HEADER + self.length.next_multiple_of(HEADER)
    }
}

/// A message that holds just a number or `None`. Most small items and results are of this kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Number {
    /// `None`, `Int` or `Float`.
    pub kind: BodyKind,
    /// The bits of the number; zero for `None`.
    pub bits: u64,
}

impl Number {
    /// Returns the header of the number's message.
    #[inline]
    pub const fn header(self, function: u32) -> Header {
        Header::new(self.kind, function, if matches!(self.kind, BodyKind::None) { 0 } else { HEADER })
    }

    /// Given a message's first word, returns its kind and size in bytes, or `None` if it is not a number.
    #[inline]
    pub const fn kind_of(word: u64) -> Option<(BodyKind, usize)> {
        // Compare all bits except the function's number.
        match word & ((1 << 46) - 1) {
            NONE => Some((BodyKind::None, HEADER)),
            INT => Some((BodyKind::Int, 2 * HEADER)),
            FLOAT => Some((BodyKind::Float, 2 * HEADER)),
            _ => None,
        }
    }

    /// Returns the number at the start of `bytes`, if there is one, and the bytes after it.
    #[inline]
    pub fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (kind, span) = Self::kind_of(u64::from_le_bytes(*bytes.first_chunk()?))?;
        if span == HEADER {
            return Some((Self { kind, bits: 0 }, &bytes[HEADER..]));
        }
        let bits = u64::from_le_bytes(*bytes.get(HEADER..)?.first_chunk()?);
        Some((Self { kind, bits }, &bytes[span..]))
    }

    /// Appends the number as a whole message.
    #[inline]
    pub fn append(self, bytes: &mut Vec<u8>, function: u32) {
        let header = self.header(function).encode();
        if matches!(self.kind, BodyKind::None) {
            bytes.extend_from_slice(&header.to_le_bytes());
        } else {
            // Header and bits are appended together, with one check of the capacity.
            bytes.extend_from_slice(&(u128::from(self.bits) << 64 | u128::from(header)).to_le_bytes());
        }
    }
}

const NONE: u64 = Header::new(BodyKind::None, 0, 0).encode();
const INT: u64 = Header::new(BodyKind::Int, 0, HEADER).encode();
const FLOAT: u64 = Header::new(BodyKind::Float, 0, HEADER).encode();

/// Appends a whole message to `bytes`.
#[inline]
pub fn append(bytes: &mut Vec<u8>, kind: BodyKind, function: u32, body: &[u8]) {
    let header = Header::new(kind, function, body.len());
    let end = bytes.len() + header.span();
    bytes.reserve(header.span() + HEADER);
    bytes.extend_from_slice(&header.encode().to_le_bytes());
    bytes.extend_from_slice(body);
    // Append a whole word of zeros and truncate. That is one instruction, whereas exact padding would call `memset`.
    bytes.extend_from_slice(&[0; HEADER]);
    bytes.truncate(end);
}

/// Splits the first message off `bytes`, which must have been written by [`append`]. Returns the header, the
/// body and the remaining bytes.
#[inline]
pub fn split(bytes: &[u8]) -> Option<(Header, &[u8], &[u8])> {
    let word = bytes.first_chunk::<HEADER>()?;
    let header = Header::decode(u64::from_le_bytes(*word))?;
    let body = bytes.get(HEADER..HEADER + header.length)?;
    Some((header, body, bytes.get(header.span()..)?))
}

/// Returns the handles of the objects that the messages in `bytes` refer to.
pub fn handles(mut bytes: &[u8]) -> Vec<u64> {
    let mut handles = Vec::new();
    while let Some((header, body, rest)) = split(bytes) {
        if matches!(header.kind, BodyKind::Object | BodyKind::ObjectError) {
            handles.extend(body.first_chunk().copied().map(u64::from_le_bytes));
        }
        bytes = rest;
    }
    handles
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_round_trips() {
        for (function, length, more) in [(0, 0, false), (FUNCTIONS - 1, (1 << 40) - 1, true), (7, 8, false)] {
            for kind in (0..32).filter_map(BodyKind::from_bits) {
                let header = Header { kind, more, function, length };
                assert_eq!(Header::decode(header.encode()), Some(header));
            }
        }
    }

    #[test]
    fn messages_that_were_appended_split_again() {
        let mut bytes = Vec::new();
        append(&mut bytes, BodyKind::Str, 3, b"seven b");
        append(&mut bytes, BodyKind::None, 0, b"");
        append(&mut bytes, BodyKind::Int, 1, &9_i64.to_le_bytes());
        let (first, body, rest) = split(&bytes).expect("a message");
        assert_eq!((first.kind, first.function, body), (BodyKind::Str, 3, &b"seven b"[..]));
        let (second, body, rest) = split(rest).expect("a message");
        assert_eq!((second.kind, body), (BodyKind::None, &b""[..]));
        let (third, body, rest) = split(rest).expect("a message");
        assert_eq!((third.kind, body, rest), (BodyKind::Int, &9_i64.to_le_bytes()[..], &b""[..]));
        assert_eq!(split(rest), None);
    }

    #[test]
    fn numbers_are_messages_like_others() {
        let numbers = [(BodyKind::Int, 9_u64), (BodyKind::None, 0), (BodyKind::Float, 1.5_f64.to_bits())];
        let mut quickly = Vec::new();
        let mut slowly = Vec::new();
        for (kind, bits) in numbers {
            Number { kind, bits }.append(&mut quickly, 7);
            let body = bits.to_le_bytes();
            append(&mut slowly, kind, 7, if kind == BodyKind::None { &[] } else { &body });
        }
        assert_eq!(quickly, slowly);
        let mut rest = &quickly[..];
        for (kind, bits) in numbers {
            let (number, after) = Number::split(rest).expect("a number");
            assert_eq!(number, Number { kind, bits });
            rest = after;
        }
        let mut text = Vec::new();
        append(&mut text, BodyKind::Str, 7, b"8 bytes!");
        assert_eq!(Number::split(&text), None);
        assert_eq!(Number::split(&quickly[..12]), None);
    }

    #[test]
    fn a_header_of_an_unknown_kind_is_refused() {
        assert_eq!(Header::decode(31 << 40), None);
    }
}
