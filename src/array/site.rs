//! Call sites: the functions that a pass calls, and how the pass locates their results.
//!
//! | function | is called for |
//! |---|---|
//! | elementwise, such as one of NumPy's | exactly the elements that the pass reads, in the shape of the pass |
//! | a source, such as a file | the part of each chunk that the computation needs, once |
//! | a function on blocks | each block that the computation needs, once |

use std::collections::BTreeMap;
use std::slice;
use std::sync::Arc;

use super::boxes::{Bounds, Region, common, count, lengths, offset};
use super::cache::ChunkReader;
use super::chunks::{ChunkedArray, Reading};
use super::dtype::DType;
use super::expression::{Axis, Block, Expression, identity};
use super::frame::{TileProgram, each_tile};
use super::memory::{ElementMemory, new_block, strides};
use super::program::{Address, LeafSource, Program, ProgramPiece, Step};
use super::run::{ComputeError, Result};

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

    /// Like `new`, but the block has the same axes as the pass. `region` comes from [`CallSite::narrowed`].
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

/// The inputs of a function.
pub(super) enum SiteInputs {
    /// One program per input, run over the call site's box. The programs may read the results of earlier functions.
    Elementwise(Vec<Program>),
    /// The inputs of a source or a block function, shared by all its sites.
    Chunks(Arc<ChunkedArray>),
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

/// Fills in [`CallSite::finished`]. `program` runs after all of the functions have been called.
pub(super) fn find_last_readers(sites: &mut [CallSite], program: &Program) {
    let mut last_readers = BTreeMap::new();
    for (reader, site) in sites.iter().enumerate() {
        let SiteInputs::Elementwise(inputs) = &site.inputs else { continue };
        last_readers.extend(inputs.iter().flat_map(Program::sites).map(|site| (site, reader)));
    }
    // Results that the program itself reads must stay until the end of the task.
    for site in program.sites() {
        last_readers.remove(&site);
    }
    for (site, reader) in last_readers {
        sites[reader].finished.push(site);
    }
}

impl ProgramPiece {
    /// Returns the call sites whose results `region` needs, as `(index, site, overlap with the region)`.
    pub(super) fn sites_in(&self, region: &Bounds) -> impl Iterator<Item = (usize, &CallSite, Region)> {
        let numbers = self.site_index.candidates(|axis| region[axis].clone()).into_iter();
        let parts = numbers.map(|at| (at, &self.sites[at], common(region, &self.sites[at].within)));
        parts.filter(|(_, _, part)| count(part) > 0)
    }

    /// Calls each function whose result is needed for the box `region`.
    pub(super) fn call_sites(&self, region: &Bounds, reader: ChunkReader<'_>) -> Result<SiteResults> {
        let mut results = SiteResults::new();
        for (number, site, part) in self.sites_in(region) {
            let result = site.result(&part, &results, reader)?;
            if !result.address.fits(&part, &result.memory, site.node.dtype.size()) {
                return Err(ComputeError::Internal("a function's block does not have all elements"));
            }
            results.insert(number, result);
            // Free results early, so that a long chain of functions does not hold all of its blocks at once.
            for finished in &site.finished {
                results.remove(finished);
            }
        }
        Ok(results)
    }
}

/// Whether any index in `axes` varies along axis `dim` of the box.
fn varies(axes: &[Axis], dim: usize) -> bool {
    axes.iter().any(|axis| axis.dim() == Some(dim))
}

impl CallSite {
    /// Shrinks `region` to length 1 along each axis that does not affect the result.
    fn narrowed(&self, region: &Bounds) -> Region {
        let end = |dim: usize| if varies(&self.axes, dim) { region[dim].end } else { region[dim].start + 1 };
        (0..region.len()).map(|dim| region[dim].start..end(dim)).collect()
    }

    /// Returns the chunks that this call site reads for `region`, or `None` if the function is elementwise.
    pub(super) fn reading(&self, region: &Bounds) -> Option<(&ChunkedArray, Reading)> {
        let SiteInputs::Chunks(array) = &self.inputs else { return None };
        Some((array, array.reading(&self.axes, &self.narrowed(region))))
    }

    /// Returns the size in bytes of an elementwise function's result, and of the inputs that must be computed for it.
    pub(super) fn elementwise_bytes(&self, region: &Bounds) -> [usize; 2] {
        let SiteInputs::Elementwise(programs) = &self.inputs else { return [0, 0] };
        let count = count(&self.narrowed(region));
        let copied = programs.iter().filter(|program| program.source().is_none());
        let inputs: usize = copied.map(|program| program.sizes[program.results[0]]).sum();
        [count * self.node.dtype.size(), count * inputs]
    }

    /// Calls the function to compute the elements that are needed for `region`.
    fn result(&self, region: &Bounds, earlier: &SiteResults, reader: ChunkReader<'_>) -> Result<SiteResult> {
        let region = self.narrowed(region);
        match &self.inputs {
            SiteInputs::Chunks(array) => array.read(&self.axes, &region, reader),
            SiteInputs::Elementwise(programs) => {
                let call = self.node.as_call();
                let inputs = programs.iter().zip(&self.node.inputs).map(|(program, input)| {
                    filled(slice::from_ref(program), &region, input.dtype, call.borrows, earlier)
                });
                let inputs = inputs.collect::<Result<_>>()?;
                let block = self.node.checked_call(&vec![0; region.len()], &region, inputs)?;
                Ok(SiteResult::of_box(block, &self.axes, &region))
            }
        }
    }
}

/// Evaluates the programs over `region`, into one block. Each program must have a single result. With
/// `may_borrow`, elements that are already in memory are not copied.
pub(super) fn filled(
    programs: &[Program],
    region: &Bounds,
    dtype: DType,
    may_borrow: bool,
    results: &SiteResults,
) -> Result<Block> {
    let parts = programs.iter().map(|program| (common(region, &program.within), program));
    let parts: Vec<_> = parts.filter(|(part, _)| count(part) > 0).collect();
    if may_borrow
        && let [(_, program)] = parts[..]
        && let Some(block) = program.borrowed(region, dtype, results)
    {
        return Ok(block);
    }
    let (block, buffer) = new_block(region, dtype)?;
    let size = dtype.size();
    let outer = strides(&block.shape, size);
    for (part, program) in parts {
        let no_memory = || ComputeError::no_memory(count(region) * size, "a block");
        let mut frame = TileProgram::new(program).ok_or_else(no_memory)?;
        each_tile(&part, &program.tile(&part), |tile| {
            frame.run(tile, None, results);
            let elements = frame.result(0, tile.count());
            // SAFETY: the tile lies in the box.
            unsafe {
                tile.copy(elements, buffer.start(), region.iter().map(|range| range.start), &outer, size);
            }
            Ok::<(), ComputeError>(())
        })?;
    }
    Ok(block)
}

impl Program {
    /// Returns the source of the elements, if the program does nothing but read them.
    fn source(&self) -> Option<&LeafSource> {
        let [Step::Load { leaf, value }] = self.steps[..] else { return None };
        let source = &self.leaves[leaf].source;
        let is_stored = matches!(source, LeafSource::Memory(_) | LeafSource::Site(_) | LeafSource::Parts(..));
        (is_stored && self.results == [value]).then_some(source)
    }

    /// Returns `region` of the program's single result without copying, if the program only loads stored elements.
    fn borrowed(&self, region: &Bounds, dtype: DType, results: &SiteResults) -> Option<Block> {
        let (memory, address) = match self.source()? {
            LeafSource::Memory(memory) => (memory, &self.leaves[0].address),
            LeafSource::Site(site) => results.get(site).map(|result| (&result.memory, &result.address))?,
            LeafSource::Parts(parts, index) => {
                let near = index.candidates(|axis| region[axis].clone()).into_iter().map(|at| &parts[at]);
                let last = near.rev().find(|part| count(&common(&part.within, region)) > 0)?;
                let covers = common(&last.within, region) == region;
                return if covers { last.borrowed(region, dtype, results) } else { None };
            }
            _ => return None,
        };
        // A block has only strides, so it cannot express a list of indices.
        if address.tables.iter().any(Option::is_some) || count(region) == 0 {
            return None;
        }
        let start = memory.start.wrapping_offset(address.base + offset(region, &address.steps));
        Some(Block { memory: memory.with(start, address.steps.clone()), shape: lengths(region), dtype })
    }
}
