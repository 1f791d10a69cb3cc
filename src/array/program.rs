//! Programs: lists of loops over tiles, and the functions whose results they read. [`super::compile`] writes them.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::ops::Range;
use std::slice;
use std::sync::Arc;

use coterie_core::base::random::Random;

use super::boxes::{Bounds, BoxIndex, Region, count, lengths, offset};
use super::dots::Summed;
use super::dtype::DType;
use super::expression::Expression;
use super::fold::{Fold, ReductionLoops};
use super::kernel::Fusible;
use super::memory::{Block, ElementMemory, dense_steps};
use super::random::Distribution;
use super::ufunc::ElementLoop;
use super::view::{Address, Axis, identity};

/// The source of a leaf's elements. A leaf is an input of a program.
pub(super) enum LeafSource {
    Memory(ElementMemory),
    Count,
    Random(Distribution, Random),
    /// The result of a function, identified by the index of its call site.
    Site(usize),
    /// An assembled array, with one program for each part. Where several parts overlap, the last one wins.
    Parts(Vec<Program>, BoxIndex),
    /// The reduced rows of a program whose box has one more axis.
    Nested(Box<Program>, ReductionLoops),
}

pub(super) struct Leaf {
    pub(super) source: LeafSource,
    pub(super) address: Address,
}

impl Leaf {
    /// Returns the memory that the leaf reads, if it reads memory without any index table.
    pub(super) fn strided_memory(&self) -> Option<&ElementMemory> {
        let LeafSource::Memory(memory) = &self.source else { return None };
        self.address.tables.iter().all(Option::is_none).then_some(memory)
    }

    /// Whether the leaf is in memory, and each row of this length begins where the one before it ends.
    fn joins_rows(&self, length: usize) -> bool {
        let [.., outer, inner] = self.address.steps[..] else { return false };
        self.strided_memory().is_some() && outer == inner * length as isize
    }

    /// Whether the leaf is in memory, where a box of this shape has no gaps between its elements of `size` bytes.
    fn is_contiguous(&self, shape: &[usize], size: usize) -> bool {
        let mut axes = dense_steps(shape, size).into_iter().zip(&self.address.steps).zip(shape);
        self.strided_memory().is_some() && axes.all(|((dense, step), length)| *length == 1 || dense == *step)
    }

    /// Whether the leaf is a single element in memory, repeated over the whole box.
    pub(super) fn is_constant(&self) -> bool {
        self.strided_memory().is_some() && self.address.steps.iter().all(|step| *step == 0)
    }

    /// Whether the leaf is in memory, and has a single element for each row.
    pub(super) fn is_column(&self) -> bool {
        self.strided_memory().is_some() && self.address.steps.last() == Some(&0)
    }

    /// Whether the leaf is in memory, and repeats its rows. Consecutive tiles are then often equal.
    pub(super) fn repeats_rows(&self) -> bool {
        self.strided_memory().is_some() && !self.is_column() && self.address.steps.contains(&0)
    }
}

/// One step of a program. Values are numbered, and each is written by a single step.
pub(super) enum Step {
    /// Reads a tile of the leaf with this index.
    Load { leaf: usize, value: usize },
    /// Applies a kernel. `more` is the number of extra elements that are computed beyond the end of the tile.
    Apply {
        kernel: ElementLoop,
        known: Option<Fusible>,
        inputs: Vec<usize>,
        outputs: Vec<usize>,
        more: usize,
    },
    /// The elements of the value `of`, starting at the offset `by`.
    Shift { of: usize, by: usize, value: usize },
    /// Works on each row of the value `of`.
    Rows { operation: RowOperation, of: usize, value: usize },
    /// Sums products along an axis of the tile: those of two inputs, or of one input and a contiguous `vector` that
    /// applies to each of its rows.
    Dots { summed: Summed, inputs: Vec<usize>, vector: Option<ElementMemory>, value: usize },
}

pub(super) enum RowOperation {
    /// Reduces each row to one element.
    Reduce(ReductionLoops),
    /// Repeats one element along each row.
    Repeat,
    /// Computes running sums or products.
    Scan(Fold, DType),
}

impl Step {
    /// Returns the values that the step reads.
    pub(super) fn inputs(&self) -> &[usize] {
        match self {
            Self::Load { .. } => &[],
            Self::Apply { inputs, .. } | Self::Dots { inputs, .. } => inputs,
            Self::Shift { of, .. } | Self::Rows { of, .. } => slice::from_ref(of),
        }
    }

    /// Returns the values that the step writes.
    pub(super) fn outputs(&self) -> &[usize] {
        match self {
            Self::Load { value, .. }
            | Self::Shift { value, .. }
            | Self::Rows { value, .. }
            | Self::Dots { value, .. } => slice::from_ref(value),
            Self::Apply { outputs, .. } => outputs,
        }
    }

    /// Returns the operation and its operands, if the step can be fused with another one.
    pub(super) fn fusible(&self) -> Option<(Fusible, &[usize])> {
        let Self::Apply { known, inputs, .. } = self else { return None };
        Some(((*known)?, inputs))
    }
}

/// A list of steps that computes a tile of the results.
#[derive(Default)]
pub(super) struct Program {
    /// The box in which the program is valid.
    pub(super) within: Region,
    pub(super) leaves: Vec<Leaf>,
    pub(super) steps: Vec<Step>,
    /// For each value, the size of an element in bytes.
    pub(super) sizes: Vec<usize>,
    /// For each value, its buffer. A buffer is reused once no later step reads its value.
    pub(super) buffers: Vec<usize>,
    /// For each buffer, the size of an element in bytes.
    pub(super) widths: Vec<usize>,
    pub(super) results: Vec<usize>,
    /// The results that are sums along an axis of the tile, by their index. They have one element along that axis.
    pub(super) summed: BTreeMap<usize, Summed>,
    /// The length of a row, if the program reduces or scans rows. Its tiles must then consist of whole rows.
    pub(super) whole_row: Option<usize>,
    /// For each value, whether it has only one element for each row of a tile.
    pub(super) is_column: Vec<bool>,
    /// Whether `is_column` may be true.
    pub(super) has_columns: bool,
    /// The greatest number of elements in a tile.
    pub(super) capacity: usize,
    /// The result of [`Self::transposed_axis`].
    pub(super) across: Option<usize>,
}

impl Program {
    /// Returns how many of the program's widest elements fit a word. Tiles and tasks are that much larger.
    pub(super) fn density(&self) -> usize {
        let parts = self.leaves.iter().flat_map(|leaf| match &leaf.source {
            LeafSource::Parts(parts, _) => &parts[..],
            _ => &[],
        });
        let own = 8 / self.sizes.iter().max().map_or(8, |size| size.next_power_of_two().min(8));
        parts.map(Self::density).fold(own, usize::min)
    }

    pub(super) fn has_dots(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Dots { .. }))
    }

    /// Returns the axis along which an input is closer in memory than along the rows, if there is such an input.
    pub(super) fn transposed_axis(&self) -> Option<usize> {
        let last = self.within.iter().rposition(|range| range.len() > 1)?;
        self.leaves.iter().find_map(|leaf| {
            if let LeafSource::Parts(parts, _) = &leaf.source {
                return parts.iter().find_map(Self::transposed_axis);
            }
            let step = |dim: &usize| leaf.address.steps.get(*dim).map_or(0, |step| step.unsigned_abs());
            let closer =
                (0..last).filter(|dim| self.within[*dim].len() > 1 && (1..step(&last)).contains(&step(dim)));
            closer.min_by_key(step).filter(|_| !matches!(leaf.source, LeafSource::Count))
        })
    }

    /// Chooses the size of the tiles, and the axis that they transpose.
    pub(super) fn plan_tiles(&mut self) {
        self.across = self.transposed_axis();
        let has_room = self.sizes.iter().all(|size| *size <= 16); // long strings fill the cache as it is
        let usual = TILE * self.density() * if self.across.is_some() && has_room { TRANSPOSED } else { 1 };
        // A long row is read in place. Several would have to be copied, unless they are adjacent.
        let row = self.within.last().map_or(1, Range::len);
        let is_single =
            row > TILE / 2 && self.across.is_none() && !self.leaves.iter().all(|leaf| leaf.joins_rows(row));
        let most = if is_single { row } else { count(&self.within) };
        self.capacity = usual.min(most).max(TILE).max(self.whole_row.unwrap_or(0));
        if self.has_dots() && has_room {
            // Tasks may divide longer rows, whose parts would have to be copied if a tile had several.
            let most = if row > DOTS_ROW { DOTS_ROW } else { DOTS };
            self.capacity = self.capacity.max(count(&self.within).min(most));
        }
    }

    /// Returns the number of steps that compute elements.
    pub(super) fn loops(&self) -> usize {
        self.steps
            .iter()
            .filter(|step| matches!(step, Step::Apply { .. } | Step::Rows { .. } | Step::Dots { .. }))
            .count()
    }

    /// Enlarges the tiles of a program whose result goes to memory, if no value has to stay in the cache meanwhile:
    /// the program only copies, or has a single loop over contiguous arrays.
    pub(super) fn enlarge_tiles(&mut self) {
        let is_direct = |step: &Step| match step {
            Step::Load { leaf, .. } if self.steps.len() == 1 => {
                matches!(self.leaves[*leaf].source, LeafSource::Memory(_) | LeafSource::Site(_))
            }
            Step::Load { leaf, value } => {
                let leaf = &self.leaves[*leaf];
                leaf.is_constant() || leaf.is_contiguous(&lengths(&self.within), self.sizes[*value])
            }
            Step::Apply { .. } => true,
            Step::Shift { .. } | Step::Rows { .. } | Step::Dots { .. } => false,
        };
        let has_room = self.sizes.iter().all(|size| *size <= 16);
        if self.loops() <= 1 && self.across.is_none() && has_room && self.steps.iter().all(is_direct) {
            self.capacity = (DIRECT * TILE * self.density()).min(count(&self.within)).max(self.capacity);
        }
    }

    /// Returns the shape of the tiles for a box: long rows, or squares if an input is transposed.
    pub(super) fn tile(&self, within: &Bounds) -> Vec<usize> {
        let shape = lengths(within);
        let mut tile = vec![1; shape.len()];
        if let Some(row) = tile.last_mut()
            && self.steps.iter().any(|step| matches!(step, Step::Shift { .. }))
        {
            *row = self.capacity; // a shift needs tiles of a single row
            return tile;
        }
        assert!(self.whole_row.is_none_or(|length| shape.last() == Some(&length)), "a box divides its rows");
        let mut left = self.capacity;
        let across = self.across.filter(|_| self.whole_row.is_none());
        if let Some(dim) = across {
            let row: usize = shape[dim + 1..].iter().product();
            let side = 1 << (left.ilog2() / 2);
            tile[dim] = shape[dim].clamp(1, side.max(left / row.max(1)));
            left /= tile[dim];
        }
        for dim in (0..shape.len()).rev() {
            if across != Some(dim) {
                tile[dim] = shape[dim].clamp(1, left);
                left /= tile[dim];
            }
        }
        tile
    }

    /// Returns the memory that the program reads without an index table, if it does nothing else.
    pub(super) fn only_read(&self) -> Option<(&ElementMemory, &Address)> {
        let [Step::Load { leaf, .. }] = self.steps[..] else { return None };
        let leaf = &self.leaves[leaf];
        Some((leaf.strided_memory()?, &leaf.address))
    }

    /// Whether the program only reads an array, in which tiles of this shape are contiguous. They need no buffer.
    pub(super) fn reads_in_place(&self, tile: &[usize]) -> bool {
        let [Step::Load { leaf, value }] = self.steps[..] else { return false };
        self.leaves[leaf].is_contiguous(tile, self.sizes[value])
    }

    /// Returns the indices of the call sites whose results the program reads.
    pub(super) fn sites(&self) -> Vec<usize> {
        let sites = |leaf: &Leaf| match &leaf.source {
            LeafSource::Site(number) => vec![*number],
            LeafSource::Parts(parts, _) => parts.iter().flat_map(Self::sites).collect(),
            _ => Vec::new(),
        };
        self.leaves.iter().flat_map(sites).collect()
    }
}

/// A *piece*: the compiled programs for a set of expressions that cover the same box.
pub(super) struct ProgramPiece {
    pub(super) shape: Vec<usize>,
    /// Programs for non-overlapping parts of the box, in C order. Usually there is only one part.
    pub(super) programs: Vec<Program>,
    /// The functions whose results the program reads, in the order in which they are called.
    pub(super) sites: Vec<CallSite>,
    /// A lookup structure that finds call sites by the boxes that they cover.
    pub(super) site_index: BoxIndex,
}

impl ProgramPiece {
    /// Returns the number of elements that are computed, with those of the longest nested rows.
    pub(super) fn elements(&self) -> usize {
        let rows =
            self.programs.iter().flat_map(|program| &program.leaves).filter_map(|leaf| match &leaf.source {
                LeafSource::Nested(program, _) => program.whole_row,
                _ => None,
            });
        self.shape.iter().product::<usize>() * rows.max().unwrap_or(1)
    }

    /// Whether tasks must not divide the last axis.
    pub(super) fn needs_whole_rows(&self) -> bool {
        let of_sites = self.sites.iter().flat_map(|site| match &site.inputs {
            SiteInputs::Elementwise(programs) => &programs[..],
            SiteInputs::Chunks(_) => &[],
        });
        self.programs.iter().chain(of_sites).any(|program| program.whole_row.is_some())
    }
}

/// A function whose result a program reads.
pub(super) struct CallSite {
    pub(super) node: Expression,
    /// Maps positions in the program's box to indices in the function's result.
    pub(super) axes: Vec<Axis>,
    /// The region in which the program reads the function's result.
    pub(super) within: Region,
    pub(super) inputs: SiteInputs,
    /// The earlier sites whose results are no longer needed once this function has been called.
    pub(super) finished: Vec<usize>,
}

/// The inputs of a function.
pub(super) enum SiteInputs {
    /// One program per input, run over the call site's box. The programs may read the results of earlier functions.
    Elementwise(Vec<Program>),
    /// The inputs of a source or a block function, shared by all its sites.
    Chunks(Arc<ChunkedArray>),
}

/// A function's result for one box.
pub(super) struct SiteResult {
    pub(super) memory: ElementMemory,
    /// Maps positions in the box to locations in `memory`.
    pub(super) address: Address,
}

impl SiteResult {
    /// Wraps a block that covers `region` of a function's result. The pass has `ndim` axes, and `axes` maps its
    /// positions to indices in the result.
    pub(super) fn new(block: Block, axes: &[Axis], region: &Bounds, ndim: usize) -> Self {
        let mut address = Address::new(axes, &block.memory.strides, ndim);
        // The pass indexes the whole array, but the block begins at `region`, so subtract the offset of `region`.
        address.base -= offset(region, &block.memory.strides);
        Self { memory: block.memory, address }
    }

    /// Like `new`, but the block has the same axes as the pass. `region` comes from `CallSite::narrowed`.
    pub(super) fn of_box(block: Block, axes: &[Axis], region: &Bounds) -> Self {
        let mut in_box = identity(region.len());
        for dim in (0..region.len()).filter(|dim| !varies(axes, *dim)) {
            in_box[dim] = Axis::Fixed(region[dim].start);
        }
        Self::new(block, &in_box, region, region.len())
    }
}

/// The results of all function calls that a [`ProgramPiece`] makes for one box, keyed by site index.
pub(super) type SiteResults = BTreeMap<usize, SiteResult>;

/// Whether any index in `axes` varies along axis `dim` of the box.
pub(super) fn varies(axes: &[Axis], dim: usize) -> bool {
    axes.iter().any(|axis| axis.dim() == Some(dim))
}

/// Either a source, or a blockwise function together with its compiled inputs.
pub(super) struct ChunkedArray {
    pub(super) node: Expression,
    pub(super) inputs: Vec<ProgramPiece>,
}

/// The compiled sources and block functions, keyed by the address of their expression.
pub(super) type ChunkedArrays = BTreeMap<usize, Arc<ChunkedArray>>;

/// The number of words in a tile: enough to keep a loop busy, and few enough that several tiles fit in the L1 cache.
pub(super) const TILE: usize = 1024;
/// A tile that transposes is this much larger. It needs long runs in two directions, and so uses the L2 cache.
const TRANSPOSED: usize = 8;
/// A tile that goes straight from memory to memory is this much larger, which saves calls.
const DIRECT: usize = 8;

/// The elements in a tile that sums products. It fills few buffers, and the steps on its sums need many rows.
const DOTS: usize = 8 * TILE;
/// The longest rows of which such a tile has several.
pub(super) const DOTS_ROW: usize = DOTS / 2;

/// The maximum offset between values that [`super::shifts`] computes together, in elements.
pub(super) const NEAR: isize = 16;
/// The maximum number of extra elements that are computed past the end of a tile.
pub(super) const MORE: usize = 2 * NEAR as usize;
