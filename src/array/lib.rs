//! Chunked arrays: expressions over whole arrays, computed tile by tile on all CPUs.
//!
//! # Computing an expression
//!
//! An [`Expression`] is a graph of operations named as in NumPy. Building an expression computes nothing.
//! [`compute`] runs it and returns a [`Block`] for each root, and [`explain`] describes the plan.
//!
//! ```
//! use coterie_array::{ExpressionNode, Fold, SolveSettings};
//!
//! // The sum of the squares of 0, 1, ..., 999. The squares are never stored as an array.
//! let numbers = ExpressionNode::count(vec![1000]);
//! let squares = ExpressionNode::map("square", &[numbers], &[1000]).unwrap();
//! let roots = [ExpressionNode::fold(Fold::Sum, &squares, vec![true]).unwrap()];
//! assert!(coterie_array::explain(&roots).unwrap().contains("computes the sum"));
//!
//! let settings = SolveSettings { threads: 2, ..SolveSettings::default() };
//! let blocks = coterie_array::compute(&roots, settings).unwrap();
//! let (start, _strides) = blocks[0].memory.layout();
//! // SAFETY: the block holds one `i64`, and keeps its memory alive.
//! assert_eq!(unsafe { start.cast::<i64>().read_unaligned() }, 332_833_500);
//! ```
//!
//! A reduction along rows is a step of the loop that reads its result, unless many passes would repeat it.
//!
//! # Terms
//!
//! - A *box* is a range of indices along each axis.
//! - A *chunk* is a box that is read from a source, or computed by a block function, as one unit.
//! - A *pass* is one traversal of an array. It is divided into *tasks*, which threads run.
//! - A *tile* is the part of a task that is computed at a time. It fits the CPU's cache.
//! - A *cell* is an accumulator of a reduction.
//!
//! # Modules
//!
//! No modules import each other in a cycle.
//!
//! ```text
//!   expression   the graph of operations
//!   rewrite      traverses expressions, and replaces their nodes
//!   loops        inlines block functions that can be traced as expressions
//!   plan         which expressions get memory, and in what order
//!   need         the box of each expression that the results depend on
//!   split        turns operations that are too large for memory into block functions
//!   rows         moves reductions along rows into the pass that reads them
//!   regroup      reorders the axes of other reductions, so that their loops follow memory
//!   solve        divides a plan into passes, and runs them
//!   compile      turns a pass into a `program`, a list of loops
//!   view         the indices and addresses that a view reads
//!   optimize     fuses the steps of a program, and assigns buffers
//!   shifts       shares work between values that differ by an offset along a row
//!   site         the functions that a pass calls
//!   grid  boxes  the chunk boundaries of an expression, which tasks follow
//!   chunks       which chunks of a source, or blocks of a function, a box needs
//!   schedule     a dry run that orders the tasks and counts the reads of each chunk
//!   cache  spill keep each chunk in memory or in a file until its last read
//!   run  frame   threads take tasks, and compute them tile by tile
//!   sink  budget where the results of tiles go, and how much memory they may take
//!   merge        combines the cells of a reduction's tasks, in task order
//!   kernel fold  the loops: one operation over a tile, compiled for old and for modern CPUs
//!   cpu          chooses among the versions of a loop
//!   table        reduces the rows or columns of a tile; short rows are transposed for `columns`
//!   accumulate   the loops that update cells, with `lanes` for sums and `extremes` for minima and maxima
//!   dots         sums of products along the rows or columns of a tile
//!   lookahead    prefetches the next tile
//!   cast  math   the loops that convert types; sines, logarithms and the like without branches
//!   ufunc        NumPy's own loops, for all other elementwise operations
//!   workers      the threads for functions, which cannot be interrupted
//!   memory       blocks and buffers; `strided` and `transpose` copy between them
//!   snapshot     the copy that protects an expression from changes to its input
//!   system       what differs between Linux, macOS and Windows
//!   bins  sort   histograms and sorting, for use by block functions
//!   correlate    weighted sums of sliding windows, likewise
//!   bag          word counts and JSON parsing for bags
//! ```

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

mod accumulate;
pub mod bag;
mod bins;
mod boxes;
mod budget;
mod cache;
mod cast;
mod chunks;
mod columns;
mod compile;
mod correlate;
#[cfg(target_arch = "x86_64")]
mod cpu;
mod dots;
mod dtype;
mod error;
mod expression;
mod extremes;
mod fold;
mod frame;
mod grid;
pub mod kernel;
mod lanes;
mod lookahead;
mod loops;
mod math;
mod memory;
mod merge;
mod need;
mod optimize;
mod plan;
mod program;
mod random;
mod regroup;
pub mod rewrite;
mod rows;
mod run;
mod schedule;
mod settings;
mod shifts;
mod sink;
mod site;
mod snapshot;
mod solve;
mod sort;
mod spill;
mod split;
mod strided;
mod system;
mod table;
mod transpose;
mod ufunc;
mod view;
mod workers;

pub use bins::count_in_bins;
pub use boxes::{Bounds, Region};
pub use correlate::correlate;
pub use dtype::DType;
pub use error::{ComputeError, FunctionFailure};
pub use expression::{AxisSpan, BlockFunction, Call, Expression, ExpressionNode, Op, TracedBlock};
pub use fold::Fold;
pub use grid::grid;
pub use memory::{Block, ElementMemory, strides};
pub use random::Distribution;
pub use settings::{ComputeObserver, SolveSettings, ThreadWrapper};
pub use snapshot::snapshot;
pub use solve::{compute, compute_block, explain};
pub use sort::sort_lines;
pub use split::cuts;
pub use system::{container_memory_limit, memory_size};
pub use ufunc::{ElementLoop, Ufunc, UfuncFunction};
pub use view::Axis;
pub use workers::any_function_running;
