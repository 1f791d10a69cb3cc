//! Call sites: the functions that a pass calls, and how the pass locates their results.
//!
//! | function | is called for |
//! |---|---|
//! | elementwise, such as one of NumPy's | exactly the elements that the pass reads, in the shape of the pass |
//! | a source, such as a file | the part of each chunk that the computation needs, once |
//! | a function on blocks | each block that the computation needs, once |

use std::slice;

use super::boxes::{Bounds, Region, common, coordinates, count, lengths, offset, region};
use super::cache::ChunkReader;
use super::chunks::{Chunk, Reading, gather};
use super::dtype::DType;
use super::error::{ComputeError, Result};
use super::frame::{TileProgram, each_tile};
use super::memory::{Block, copy_box, new_block, strides};
use super::program::{
    CallSite, ChunkedArray, LeafSource, Program, ProgramPiece, SiteInputs, SiteResult, SiteResults, Step,
    varies,
};
use super::view::Axis;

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

impl ChunkedArray {
    /// Makes one chunk. For a source, reads only the region `needed`. For a function, computes the whole chunk.
    pub(super) fn make(&self, chunk: usize, needed: Region, reader: ChunkReader<'_>) -> Result<Chunk> {
        let call = self.node.as_call();
        let region = if call.is_source() { needed } else { region(&call.cuts, chunk) };
        let inputs = self.inputs_of(chunk).zip(&self.node.inputs).map(|((piece, region), input)| {
            let results = piece.call_sites(&region, reader)?;
            filled(&piece.programs, &region, input.dtype, call.borrows, &results)
        });
        let inputs = inputs.collect::<Result<_>>()?;
        Ok(Chunk { block: self.node.checked_call(&coordinates(&call.cuts, chunk), &region, inputs)?, region })
    }

    /// Returns the elements for the output box `region`. `axes` maps the box's indices to the array's indices.
    fn read(&self, axes: &[Axis], region: &Bounds, reader: ChunkReader<'_>) -> Result<SiteResult> {
        let Reading { reads, joined, .. } = self.reading(axes, region);
        // A single chunk is used in place, without a copy.
        if let [read] = &reads[..] {
            let chunk = reader.read(self, read)?;
            return Ok(SiteResult::new(chunk.block, axes, &chunk.region, region.len()));
        }
        let target = joined.as_deref().unwrap_or(region);
        let (block, buffer) = new_block(target, self.node.dtype)?;
        reader.read_all(self, &reads, |read, chunk| {
            if joined.is_some() {
                copy_box(&read.region, &chunk.block, &chunk.region, &buffer, target);
            } else {
                // SAFETY: the buffer was made for the output box, and only this thread has it.
                unsafe { gather(read, chunk, axes, region, buffer.start()) }
            }
        })?;
        Ok(match joined {
            Some(joined) => SiteResult::new(block, axes, &joined, region.len()),
            None => SiteResult::of_box(block, axes, region),
        })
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
            let origin = || region.iter().map(|range| range.start);
            let direct = tile.dense_address(buffer.start(), origin(), &block.shape, size);
            frame.run(tile, direct, results);
            let elements = frame.result(0, tile.count());
            if direct != Some(elements.cast_mut()) {
                // SAFETY: the tile lies in the box.
                unsafe { tile.copy(elements, buffer.start(), origin(), &outer, size) }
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
