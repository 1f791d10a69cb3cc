//! What workers do with text that needs no Python: words are counted, and lines of JSON read and added up.
//!
//! All give exactly what Python's own functions give, or nothing: then the caller asks Python.

#![forbid(unsafe_code)]

mod json;
mod sums;
mod table;
mod words;

pub use json::{JsonReader, JsonToken};
pub use sums::{JsonSum, JsonSums};
pub use table::TextTable;
pub use words::WordCounts;

/// One in each of eight bytes.
const ONES: u64 = 0x0101_0101_0101_0101;
