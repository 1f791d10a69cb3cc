//! Helpers for the fuzz targets: valid bytes, ways to damage them, and a limit on the memory that decoding
//! takes.
//!
//! The targets modify valid examples, because most random bytes are rejected at once.

mod corrupt;
mod examples;
mod memory;

use std::fmt::Debug;

use bytes::Bytes;
pub use corrupt::{Edit, corrupt, number};
use coterie_core::base::wire::{Decode, Encode, VERSION};
pub use examples::{all, examples};
pub use memory::bounded;

/// Checks that the bytes are either refused or the canonical encoding of a `T`.
pub fn assert_canonical<T: Decode + Encode + Debug>(bytes: &Bytes) {
    let read = bounded(bytes.len(), || T::from_bytes(bytes.clone(), VERSION));
    if let Ok(value) = read {
        assert_eq!(value.to_bytes(), bytes, "{value:?}");
    }
}
