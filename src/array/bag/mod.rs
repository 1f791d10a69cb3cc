//! Native text processing for bags: word counts, JSON parsing, and sums over lines of JSON.
//!
//! Each operation returns exactly Python's result, or `None`, in which case the caller falls back to Python.

#![forbid(unsafe_code)]

mod json;
mod sums;
mod table;
mod words;

pub use json::{JsonReader, JsonToken};
pub use sums::{JsonSum, JsonSums};
pub use table::TextTable;
pub use words::WordCounts;

/// A `u64` in which every byte is 1.
const ONES: u64 = 0x0101_0101_0101_0101;
