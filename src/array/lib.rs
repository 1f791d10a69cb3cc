//! Chunked arrays: expressions over whole arrays, computed tile by tile on all CPUs.
//!
//! ```text
//!   expression   what is to be computed; nothing happens when it is built
//!   rewrite      traverses expressions, and replaces their nodes
//!   loops        functions on blocks that are known as expressions
//!   plan         which expressions get memory, and in what order
//!   need         the box of each expression that the results depend on
//!   split        what is too large for memory, as functions on blocks
//!   solve        the passes over memory that this takes
//!   program      one pass as a list of loops; views become the places at which memory is read
//!   rows         what several values of a program have in common
//!   site         the functions that a pass calls
//!   grid  boxes  where the chunks of an expression begin, which tasks follow
//!   chunks       which chunks of a source, or blocks of a function, a box needs
//!   schedule     a rehearsal that orders the tasks and counts the reads of each chunk
//!   cache  spill each chunk is made once, and waits in memory or in a file for its last reader
//!   run  frame   threads take boxes, and go through them in tiles that fit the CPU's cache
//!   sink  budget where the results of tiles go, and how much memory they may take
//!   kernel fold  the loops: one operation over a tile, compiled for old and for modern CPUs
//!   workers      the threads for functions, which nobody can stop
//!   bins  sort   what functions on blocks leave to the engine
//! ```
//!
//! Tiles are not chunks. A chunk is what a source reads, or a function on blocks computes, at a time.

#![expect(
    clippy::inline_always,
    clippy::items_after_statements,
    reason = "inner loops are compiled for several CPUs, each with all that it calls"
)]
#![expect(
    clippy::cast_ptr_alignment,
    reason = "buffers of ours are aligned for every type, and others are read unaligned"
)]
#![expect(
    clippy::float_cmp,
    clippy::needless_bitwise_bool,
    reason = "loops compare what users ask them to, without branches"
)]

#[macro_use]
mod typed;

pub mod bag;
mod bins;
mod boxes;
mod budget;
mod cache;
mod chunks;
mod dtype;
mod expression;
mod fold;
mod frame;
mod grid;
pub mod kernel;
mod loops;
mod math;
mod memory;
mod need;
mod plan;
mod program;
mod random;
pub mod rewrite;
mod rows;
mod run;
mod schedule;
mod sink;
mod site;
mod solve;
mod sort;
mod spill;
mod split;
mod workers;

pub use bins::count_in_bins;
pub use dtype::DType;
pub use expression::{
    ArrayPart, Axis, AxisSpan, Block, BlockFunction, Call, Expression, ExpressionNode, FunctionFailure,
    FunctionInput, Op,
};
pub use fold::Fold;
pub use grid::grid;
pub use memory::{ElementMemory, strides};
pub use random::Distribution;
pub use run::{ByteCount, ComputeError, ComputeObserver};
pub use solve::{SolveSettings, compute, explain};
pub use sort::sort_lines;
pub use split::{compute_block, cuts};
pub use workers::functions_run;
