//! The binary encoding of messages and stored records. This module defines frames, and the traits that each
//! protocol implements to encode its own types.
//!
//! Integers are little-endian and of fixed width; a byte string is preceded by its length (u32). Decoding
//! slices the frame instead of copying, checks every length against the remaining bytes, and never panics.
//! The encoding is canonical: a decoded value that is encoded again gives the same bytes.
//!
//! **Versions.** Frames use the newest version that both ends of a connection support, and frames of any
//! other version are rejected. Snapshots use the newest version that all members support, because any member
//! may need them. A member writes its write-ahead log in its own newest version, because no other member reads
//! that log. The `format_version` setting limits the versions that a member writes, but not those it reads.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

pub mod frame;
pub mod value;

/// The version of the encoding that this build writes. The `raised-version` feature increases it, so that
/// tests can simulate an upgrade to a future release.
pub const VERSION: u16 = if cfg!(feature = "raised-version") { 13 } else { 12 };
/// The oldest version that this build still reads.
pub const VERSION_MIN: u16 = 1;
/// The oldest version that a member speaks, such as the host of a `local:` directory. Only stored data may be older.
pub const PROTOCOL_MIN: u16 = 9;
/// The oldest version that a client must know. Older clients would misread the jobs and results that newer ones store.
pub const CLIENT_MIN: u16 = 10;

/// A value that can be encoded.
pub trait Encode {
    /// Appends the encoded value to `out`.
    fn encode(&self, out: &mut Vec<u8>);

    /// Returns the encoded value.
    fn to_bytes(&self) -> Bytes {
        // Enough capacity for most messages, so that a short one is not reallocated while it is written.
        let mut out = Vec::with_capacity(128);
        self.encode(&mut out);
        out.into()
    }
}

/// A value that can be decoded.
pub trait Decode: Sized {
    /// The minimum size of an encoded value, in bytes. Decoders use it to reject a sequence that claims to
    /// have more values than the remaining input can hold.
    const SIZE_MIN: usize;

    /// Decodes a value from the next bytes of `input`.
    fn decode(input: &mut WireReader) -> Result<Self, Malformed>;

    /// Decodes a value from `bytes`, which were written in the given `version` of the encoding. Fails if any
    /// bytes are left over.
    fn from_bytes(bytes: Bytes, version: u16) -> Result<Self, Malformed> {
        let mut input = WireReader::new(bytes, version);
        let value = Self::decode(&mut input)?;
        input.finish()?;
        Ok(value)
    }
}

/// The error returned when the input is not a valid encoding of a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed at byte {at}: expected {what}")]
pub struct Malformed {
    /// The offset in the frame.
    pub at: usize,
    /// A description of what was expected at this offset.
    pub what: &'static str,
}

impl Malformed {
    /// The value of [`Malformed::what`] for an unknown version: the data is not damaged, but was written by
    /// another build.
    pub const UNKNOWN_VERSION: &str = "a version that this build reads before this";
}

/// Decodes the values of a frame in order. Decoded byte strings share the frame's memory.
#[derive(Clone, Debug)]
pub struct WireReader {
    bytes: Bytes,
    at: usize,
    version: u16,
}

impl WireReader {
    /// Returns a reader for `bytes`, which were written in the given `version` of the encoding.
    pub const fn new(bytes: Bytes, version: u16) -> Self {
        Self { bytes, at: 0, version }
    }

    /// Returns a reader for `bytes`, which must start with the encoding's version number. Fails if this build
    /// does not support that version.
    pub fn versioned(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = Self::new(bytes, VERSION);
        reader.version = reader.u16()?;
        let is_known = (VERSION_MIN..=VERSION).contains(&reader.version);
        if is_known { Ok(reader) } else { Err(reader.malformed(Malformed::UNKNOWN_VERSION)) }
    }

    /// Returns the version in which the bytes were written.
    pub const fn version(&self) -> u16 {
        self.version
    }

    /// Returns the number of bytes that are left.
    pub fn remaining(&self) -> usize {
        self.bytes.len() - self.at
    }

    /// Returns an error that says that `what` was expected at the current offset.
    pub const fn malformed(&self, what: &'static str) -> Malformed {
        Malformed { at: self.at, what }
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let Some(array) = self.bytes.get(self.at..).and_then(<[u8]>::first_chunk::<N>) else {
            return Err(self.malformed("more bytes"));
        };
        self.at += N;
        Ok(*array)
    }

    /// Reads a byte that must be 0 or 1.
    #[inline]
    pub fn bool(&mut self) -> Result<bool, Malformed> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            // Any other byte is rejected, because the decoded value would not encode back to the same byte.
            _ => Err(self.malformed("0 or 1 before this")),
        }
    }

    /// Reads the next `length` bytes, which share the frame's memory.
    #[inline]
    pub fn take(&mut self, length: usize) -> Result<Bytes, Malformed> {
        if length > self.remaining() {
            return Err(self.malformed("more bytes"));
        }
        let taken = self.bytes.slice(self.at..self.at + length);
        self.at += length;
        Ok(taken)
    }

    /// Reads a length-prefixed byte string.
    #[inline]
    pub fn range(&mut self) -> Result<Bytes, Malformed> {
        let length = self.u32()? as usize;
        self.take(length)
    }

    /// Reads a length-prefixed string, which must be valid UTF-8.
    fn text(&mut self) -> Result<String, Malformed> {
        let range = self.range()?;
        std::str::from_utf8(&range).map(str::to_owned).map_err(|_| self.malformed("UTF-8 before this"))
    }

    /// Reads the number of values that follow. Each value takes at least `each` bytes. Fails if that many values
    /// cannot fit into the remaining input, so a corrupt count never causes an allocation.
    #[inline]
    pub fn count(&mut self, each: usize) -> Result<usize, Malformed> {
        let count = self.u32()? as usize;
        // Assume at least one byte per value. If values had zero size, a corrupt count could cause a long loop.
        if count.saturating_mul(each.max(1)) > self.remaining() {
            return Err(self.malformed("a count of what is here"));
        }
        Ok(count)
    }

    /// Reads a count and that many values, each of which takes at least `each` bytes.
    #[inline]
    fn sequence<T>(
        &mut self,
        each: usize,
        mut read: impl FnMut(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        let count = self.count(each)?;
        // A value may take more space in memory than on the wire, so cap the preallocation at the size of the
        // remaining input.
        let mut values = Vec::with_capacity(count.min(self.remaining() / size_of::<T>().max(1)));
        for _ in 0..count {
            values.push(read(self)?);
        }
        Ok(values)
    }

    /// Checks that no bytes are left.
    pub fn finish(self) -> Result<(), Malformed> {
        if self.remaining() > 0 { Err(self.malformed("the end")) } else { Ok(()) }
    }
}

/// Appends a length-prefixed byte string, which [`WireReader::range`] can read. The string must be shorter
/// than 4 GiB. The size limits on entries, chunks and records ensure this.
#[inline]
pub fn write_range(range: &[u8], out: &mut Vec<u8>) {
    write_count(range.len(), out);
    out.extend_from_slice(range);
}

/// Appends a count, for [`WireReader::count`].
#[inline]
pub fn write_count(count: usize, out: &mut Vec<u8>) {
    debug_assert!(u32::try_from(count).is_ok(), "a count of {count} has no encoding");
    (count as u32).encode(out);
}

/// Implements [`Encode`] and [`Decode`] for a type, given its minimum size and the bodies of the two methods.
/// For a generic type, put its type parameter in braces before the type.
macro_rules! codec {
    (
        $({$parameter:ident})? $type:ty, $size_min:expr,
        |$value:ident, $out:ident| $encode:expr,
        |$input:ident| $decode:expr
    ) => {
        impl$(<$parameter: Encode>)? Encode for $type {
            #[inline]
            fn encode(&self, $out: &mut Vec<u8>) {
                let $value = self;
                $encode;
            }
        }

        impl$(<$parameter: Decode>)? Decode for $type {
            const SIZE_MIN: usize = $size_min;

            #[inline]
            fn decode($input: &mut WireReader) -> Result<Self, Malformed> {
                $decode
            }
        }
    };
}

macro_rules! integers {
    ($($integer:ident),*) => {$(
        impl WireReader {
            /// Reads a little-endian integer.
            #[inline]
            pub fn $integer(&mut self) -> Result<$integer, Malformed> {
                self.array().map($integer::from_le_bytes)
            }
        }

        codec!(
            $integer, size_of::<Self>(),
            |number, out| out.extend_from_slice(&number.to_le_bytes()),
            |input| input.$integer()
        );
    )*};
}

integers!(u8, u16, u32, u64, i64);

codec!(bool, 1, |flag, out| out.push(u8::from(*flag)), |input| input.bool());
codec!([u8; 32], 32, |hash, out| out.extend_from_slice(hash), |input| input.array());
codec!(Bytes, 4, |bytes, out| write_range(bytes, out), |input| input.range());
codec!(String, 4, |text, out| write_range(text.as_bytes(), out), |input| input.text());
codec! {
    Cow<'static, str>, 4,
    |text, out| write_range(text.as_bytes(), out),
    |input| input.text().map(Self::Owned)
}
// A duration is encoded in nanoseconds. A duration of more than 584 years is encoded as `u64::MAX`.
codec! {
    Duration, 8,
    |span, out| u64::try_from(span.as_nanos()).unwrap_or(u64::MAX).encode(out),
    |input| input.u64().map(Self::from_nanos)
}
codec!({T} Arc<T>, T::SIZE_MIN, |value, out| T::encode(value, out), |input| T::decode(input).map(Self::new));
codec!({T} Box<T>, T::SIZE_MIN, |value, out| T::encode(value, out), |input| T::decode(input).map(Self::new));
codec!({T} Vec<T>, 4, |values, out| values[..].encode(out), |input| input.sequence(T::SIZE_MIN, T::decode));
codec! {
    {T} Option<T>, bool::SIZE_MIN,
    |option, out| {
        option.is_some().encode(out);
        if let Some(value) = option {
            value.encode(out);
        }
    },
    |input| if input.bool()? { T::decode(input).map(Some) } else { Ok(None) }
}

impl<T: Encode> Encode for [T] {
    fn encode(&self, out: &mut Vec<u8>) {
        write_count(self.len(), out);
        for value in self {
            value.encode(out);
        }
    }
}

impl<A: Encode, B: Encode> Encode for (A, B) {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
        self.1.encode(out);
    }
}

impl<A: Decode, B: Decode> Decode for (A, B) {
    const SIZE_MIN: usize = A::SIZE_MIN + B::SIZE_MIN;

    #[inline]
    fn decode(input: &mut WireReader) -> Result<Self, Malformed> {
        Ok((A::decode(input)?, B::decode(input)?))
    }
}
