//! Chunked arrays: expressions over whole arrays, computed tile by tile on all processors.
//!
//! ```text
//!   expression   what is to be computed; nothing happens when it is built
//!   part         boxes of expressions, for whoever computes them elsewhere
//!   loops        functions on blocks that are known as expressions
//!   plan         which expressions get memory, and in what order
//!   split        what is too large for memory, as functions on blocks
//!   solve        the passes over memory that this takes
//!   program      one pass as a list of loops; views become the places at which memory is read
//!   rows         what several values of a program have in common
//!   site         functions in a pass: which blocks each of them gets
//!   run  frame   threads take boxes, go through them in tiles that fit the cache, and keep what comes of them
//!   kernel fold  the loops: one operation over a tile, compiled for old and for modern processors
//!   workers      the threads for functions, which nobody can stop
//!   bins         what functions on blocks leave to the engine
//! ```
//!
//! Tiles are not chunks. Chunks are what users see, and matter only to functions that work on blocks.

#![expect(
    clippy::inline_always,
    clippy::items_after_statements,
    reason = "inner loops are compiled for several processors, each with all that it calls"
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

mod bins;
mod dtype;
mod expression;
mod fold;
mod frame;
pub mod kernel;
mod loops;
mod math;
mod memory;
pub mod part;
mod plan;
mod program;
mod random;
mod rows;
mod run;
mod site;
mod solve;
mod split;
mod workers;

pub use bins::count_in_bins;
pub use dtype::DType;
pub use expression::{
    ArrayPart, Axis, AxisSpan, Block, BlockFunction, Call, Expression, ExpressionNode, FunctionFailure,
    FunctionInput, Op,
};
pub use fold::Fold;
pub use memory::{ElementMemory, strides};
pub use random::Distribution;
pub use run::{ByteCount, ComputeError, ComputeObserver};
pub use solve::{SolveSettings, compute, explain};
pub use split::{compute_block, cuts};
pub use workers::functions_run;
