//! What the fuzz targets share: valid bytes, ways to damage them, and a limit for the memory that reading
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

/// Reads bytes as a `T`. They must be refused, or be exactly what the value is written as.
pub fn one_way_to_write_it<T: Decode + Encode + Debug>(bytes: &Bytes) {
    let read = bounded(bytes.len(), || T::from_bytes(bytes.clone(), VERSION));
    if let Ok(value) = read {
        assert_eq!(value.to_bytes(), bytes, "{value:?}");
    }
}
