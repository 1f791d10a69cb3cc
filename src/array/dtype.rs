//! Element types.

#![forbid(unsafe_code)]

/// An element type. The engine can compute with every type except `Opaque`, whose elements it can only copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "they are called what they are")]
pub enum DType {
    Bool,
    I8,
    I16,
    I32,
    I64,
    U8,
    U16,
    U32,
    U64,
    F32,
    F64,
    /// A type that the engine does not interpret: complex numbers, dates, text or records. Holds the size in bytes.
    Opaque(u32),
}

impl DType {
    /// Returns the type for NumPy's kind character and item size, in native byte order.
    pub fn new(kind: char, size: u32) -> Self {
        use DType::{Bool, F32, F64, I8, I16, I32, I64, Opaque, U8, U16, U32, U64};
        let mut named = [Bool, I8, I16, I32, I64, U8, U16, U32, U64, F32, F64].into_iter();
        named.find(|known| known.kind() == kind && known.size() == size as usize).unwrap_or(Opaque(size))
    }

    /// Returns the unsigned type of the same size for a signed integer, and any other type unchanged.
    pub(super) fn without_sign(self) -> Self {
        if self.kind() == 'i' { Self::new('u', self.size() as u32) } else { self }
    }

    /// Returns NumPy's kind character.
    pub const fn kind(self) -> char {
        match self {
            Self::Bool => 'b',
            Self::I8 | Self::I16 | Self::I32 | Self::I64 => 'i',
            Self::U8 | Self::U16 | Self::U32 | Self::U64 => 'u',
            Self::F32 | Self::F64 => 'f',
            Self::Opaque(_) => 'V',
        }
    }

    /// Returns the size of an element in bytes.
    pub const fn size(self) -> usize {
        match self {
            Self::Bool | Self::I8 | Self::U8 => 1,
            Self::I16 | Self::U16 => 2,
            Self::I32 | Self::U32 | Self::F32 => 4,
            Self::I64 | Self::U64 | Self::F64 => 8,
            Self::Opaque(size) => size as usize,
        }
    }
}
