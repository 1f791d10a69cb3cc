//! Encodes Python objects by pickle's protocol, in a format that suits many small messages.
//!
//! Each item and each result must be a message of its own: any worker may get any item, and a result must have left
//! its worker before the next item can crash it. A pickler for each message would repeat the expensive part of
//! pickling, which is to find out how a class is reduced, and to look up classes and functions by name on both sides.
//! So one [`Encoder`] serves a whole batch and remembers those answers, and so does one [`Decoder`].
//!
//! - Built-in values and containers are written directly.
//! - A *constant*, such as a class, a function or a dtype, is pickled once per batch, and unpickled once.
//!   So is an immutable value that several results share. A long constant is also sent only once: see `constants.rs`.
//! - Any other object is reduced as pickle reduces it. `coterie._pool.reductions` has the rules.
//!
//! Messages share nothing mutable, so each is a snapshot of its object. Within a message, an object keeps its identity.
//! The encoder declines whatever is unusual, such as a lambda or an error, and the caller then uses pickle itself.
//!
//! An object is a tag, followed by its content. Both sides number the objects of a message that a later `REFERENCE`
//! may name: mutable objects when they are created, and constants and `MEMO` objects when they are complete.

mod constants;
mod decoder;
mod encoder;
mod index;
mod python;
mod rebuilding;
mod reduction;

pub(super) use constants::{ConstantRoute, MapConstants};
pub(in super::super) use decoder::Decoder;
pub(in super::super) use encoder::Encoder;
pub(super) use index::ObjectIndex;
pub(super) use python::PoolItem;
pub(in super::super) use python::{PoolEncoder, pool_decode};

/// How deep objects may be nested. Pickle handles deeper ones, and knows how much stack is left.
const DEPTH_MAX: u32 = 100;
/// How many classes are remembered. A batch that has more starts again.
const CACHED_MAX: usize = 1024;
/// The same for constants, and for their bytes.
const CONSTANTS_MAX: usize = 1 << 14;
const CONSTANT_BYTES_MAX: usize = 1 << 23;

const NONE: u8 = 0;
const FALSE: u8 = 1;
const TRUE: u8 = 2;
/// Four bytes follow.
const INT32: u8 = 3;
/// Eight bytes follow.
const INT64: u8 = 4;
const FLOAT: u8 = 5;
/// A length follows, and then as many bytes.
const STR: u8 = 6;
const BYTES: u8 = 7;
const BYTEARRAY: u8 = 8;
/// The bytes are hexadecimal digits.
const BIG_INT: u8 = 9;
/// The bytes are a pickle or a message, and are followed by the constant's address in the sender.
const CONSTANT: u8 = 10;
/// A length follows, and then as many elements.
const TUPLE: u8 = 11;
const LIST: u8 = 12;
const SET: u8 = 13;
const FROZENSET: u8 = 14;
/// The elements are pairs of a key and a value.
const DICT: u8 = 15;
/// An immutable object follows, to which the message may refer again.
const MEMO: u8 = 16;
/// The number of an earlier object follows, written as a length.
const REFERENCE: u8 = 17;
/// The next out-of-band buffer.
const BUFFER: u8 = 18;
const READONLY_BUFFER: u8 = 19;
/// A class follows, then the arguments of its `__new__`, and then the object's `__dict__` and its slots, each
/// written as the length and the pairs of a dict.
const INSTANCE: u8 = 20;
/// A class and the arguments of its `__new__` follow, then a byte of `HAS_…` flags, and then the flagged parts.
const NEW: u8 = 21;
/// Like `NEW`, but with a callable and its arguments.
const CALL: u8 = 22;
/// Precedes a message that has a `REFERENCE`. In other messages, the receiver need not number the objects.
const NUMBERED: u8 = 23;
/// Like `CONSTANT`, but with the number of a constant that was sent ahead in place of the bytes.
const SENT_CONSTANT: u8 = 24;
/// Like `STR`, for a short string that other results may have too. The receiver reuses an equal one.
const LABEL: u8 = 25;
/// The first byte of a pickle, which is no tag.
const PICKLE: u8 = 0x80;

const HAS_LIST_ITEMS: u8 = 1;
const HAS_DICT_ITEMS: u8 = 2;
const HAS_STATE: u8 = 4;
const HAS_STATE_SETTER: u8 = 8;

/// A length is one byte. If that byte has this value, the length is in the next four bytes.
const LONG_LENGTH: u8 = u8::MAX;
