//! Functions in a pass: which blocks each of them gets, and where their results are read.
//!
//! | function | is called for |
//! |---|---|
//! | elementwise, such as one of NumPy's | exactly the elements that the pass reads, in the shape of the pass |
//! | a source, such as a file | the parts of chunks that the pass reads |
//! | a user's function on blocks | whole blocks, each of them once |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::dtype::DType;
use super::expression::{Axis, AxisSpan, Block, Call, Expression, ExpressionNode, Op};
use super::frame::{TileProgram, copy, each_tile};
use super::memory::{Buffer, ElementMemory, strides};
use super::program::{
    Address, GraphPlace, LeafSource, PinnedExpression, Program, ProgramPart, ProgramPiece, Step, graph_place,
    identity,
};
use super::run::{ByteCount, ComputeError, common};

/// A function's result for one box.
#[derive(Debug)]
pub(super) struct SiteResult {
    pub(super) memory: ElementMemory,
    /// Where the box reads the result.
    pub(super) address: Address,
}

/// The results of all functions of a piece for one box; `None` where none is needed, or not any more.
pub(super) type SiteResults = Vec<Option<SiteResult>>;

/// What several sites read of the same sources. Each source is read once, so that data and labels may come from one file.
#[derive(Default)]
pub(super) struct SharedReads(BTreeMap<*const ExpressionNode, (Vec<Range<usize>>, Block)>);

impl SharedReads {
    /// Reads what more than one of these sites needs, if it lies together. Each has the box in which its result is read.
    fn new<'a>(sites: impl Iterator<Item = (&'a Site, Vec<Range<usize>>)>) -> Result<Self, ComputeError> {
        let mut wanted: BTreeMap<_, (&Site, Vec<Range<usize>>, usize, usize)> = BTreeMap::new();
        for (site, region) in sites {
            if !site.call().is_source() || site.is_scattered() || region.iter().any(Range::is_empty) {
                continue;
            }
            let read = read_region(&site.axes, &region);
            let found = wanted.entry(Arc::as_ptr(&site.node)).or_insert((site, read.clone(), 0, 0));
            for (whole, range) in found.1.iter_mut().zip(&read) {
                *whole = whole.start.min(range.start)..whole.end.max(range.end);
            }
            (found.2, found.3) = (found.2 + 1, found.3 + size_of(&read));
        }
        let mut found = BTreeMap::new();
        for (node, (site, whole, readers, elements)) in wanted {
            // A few columns between them cost less than another read.
            if readers > 1 && size_of(&whole) <= elements + elements / 8 {
                let block = site.called(&vec![0; whole.len()], &whole, Vec::new())?;
                found.insert(node, (whole, block));
            }
        }
        Ok(Self(found))
    }
}

/// The inputs of a function.
#[derive(Debug)]
pub(super) enum SiteInputs {
    /// Programs over the same box, which may read the results of earlier functions.
    Elementwise(Vec<ProgramPart>),
    /// Pieces over the whole inputs.
    Blocks(Vec<ProgramPiece>),
}

/// A function whose result a program reads.
#[derive(Debug)]
pub(super) struct Site {
    node: Expression,
    /// Where the box reads the result.
    axes: Vec<Axis>,
    /// The part of the box that reads the result.
    within: Vec<Range<usize>>,
    inputs: SiteInputs,
    /// The earlier functions whose results nobody reads after this one was called.
    finished: Vec<usize>,
}

/// The functions of a piece, in the order in which they are called.
#[derive(Debug, Default)]
pub(super) struct Sites {
    list: Vec<Site>,
    known: BTreeMap<(GraphPlace, Vec<[usize; 2]>), usize>,
}

impl Sites {
    fn key(node: &Expression, axes: &[Axis], within: &[Range<usize>]) -> (GraphPlace, Vec<[usize; 2]>) {
        (graph_place(node, axes), within.iter().map(|range| [range.start, range.end]).collect())
    }

    /// Returns the number of the site that reads the same result in the same way.
    pub(super) fn find(&self, node: &Expression, axes: &[Axis], within: &[Range<usize>]) -> Option<usize> {
        self.known.get(&Self::key(node, axes, within)).copied()
    }

    /// Adds a site, and returns its number. A function whose blocks could not all be computed only once in
    /// this piece has to be computed first.
    pub(super) fn add(&mut self, site: Site, shape: &[usize]) -> Result<usize, PinnedExpression> {
        site.check_inputs()?;
        if site.is_once() {
            // A task computes one block of each such function. So all need the same blocks, and none may be
            // read in two ways or with repeated elements.
            let mut others = self.list.iter().filter(|other| other.is_once());
            let grid = site.grid(shape);
            let is_alone =
                others.all(|other| other.grid(shape) == grid && !Arc::ptr_eq(&other.node, &site.node));
            if !is_alone || !is_one_to_one(&site.axes, shape) {
                return Err(PinnedExpression(site.node));
            }
        }
        let number = self.list.len();
        self.known.insert(Self::key(&site.node, &site.axes, &site.within), number);
        self.list.push(site);
        Ok(number)
    }

    /// Returns the sites of a piece with this program.
    pub(super) fn finish(self, program: &Program) -> Vec<Site> {
        let mut sites = self.list;
        let mut last_reader = vec![None; sites.len()];
        for (reader, site) in sites.iter().enumerate() {
            if let SiteInputs::Elementwise(programs) = &site.inputs {
                for (_, input) in programs {
                    input.each_site(&mut |site| last_reader[site] = Some(reader));
                }
            }
        }
        // What the program itself reads has to stay until the end of the task.
        program.each_site(&mut |site| last_reader[site] = None);
        for (site, reader) in last_reader.into_iter().enumerate() {
            if let Some(reader) = reader {
                sites[reader].finished.push(site);
            }
        }
        sites
    }
}

impl Site {
    pub(super) fn new(node: &Expression, axes: &[Axis], within: &[Range<usize>], inputs: SiteInputs) -> Self {
        Self {
            node: Arc::clone(node),
            axes: axes.to_vec(),
            within: within.to_vec(),
            inputs,
            finished: Vec::new(),
        }
    }

    pub(super) fn call(&self) -> &Call {
        match &self.node.op {
            Op::Call(call) => call,
            _ => unreachable!("a site is where a function is called"),
        }
    }

    /// Whether blocks have to be computed whole.
    pub(super) fn has_grid(&self) -> bool {
        !self.call().is_elastic
    }

    /// Whether each block may be computed only once, too.
    pub(super) fn is_once(&self) -> bool {
        let SiteInputs::Blocks(pieces) = &self.inputs else { return false };
        // Repeating this function would repeat those that compute its inputs.
        let is_once_below = || pieces.iter().flat_map(|piece| &piece.sites).any(Self::is_once);
        self.has_grid() && (!self.call().function.may_repeat() || is_once_below())
    }

    /// Returns for each axis of the box where blocks or chunks begin, both ends of the box included.
    pub(super) fn grid(&self, shape: &[usize]) -> Vec<Vec<usize>> {
        let cuts = &self.call().cuts;
        shape.iter().enumerate().map(|(dim, length)| cuts_along(cuts, &self.axes, dim, *length)).collect()
    }

    /// Whether the box reads elements of a source by a list of indices.
    pub(super) fn is_scattered(&self) -> bool {
        self.call().is_source() && self.axes.iter().any(|axis| matches!(axis, Axis::Table { .. }))
    }

    /// Fails with a function that would be called several times for a block, as several blocks of this site's
    /// function need it.
    fn check_inputs(&self) -> Result<(), PinnedExpression> {
        let SiteInputs::Blocks(pieces) = &self.inputs else { return Ok(()) };
        let mut met = BTreeSet::new();
        for (input, piece) in self.call().inputs.iter().zip(pieces) {
            for site in piece.sites.iter().filter(|site| site.is_once()) {
                if !met.insert(Arc::as_ptr(&site.node))
                    || !fits(self.call(), &input.spans, site, &piece.shape)
                {
                    return Err(PinnedExpression(Arc::clone(&site.node)));
                }
            }
        }
        Ok(())
    }

    /// For each axis of the box, whether the result changes along it.
    fn varies(&self, ndim: usize) -> Vec<bool> {
        (0..ndim).map(|dim| self.axes.iter().any(|axis| axis.dim() == Some(dim))).collect()
    }

    /// Returns a box of the result's own shape: one element is enough along an axis on which nothing depends.
    fn narrowed(&self, region: &[Range<usize>]) -> Vec<Range<usize>> {
        let varies = self.varies(region.len()).into_iter().zip(region);
        varies.map(|(varies, range)| range.start..if varies { range.end } else { range.start + 1 }).collect()
    }

    /// Returns where the box reads a result that has been computed for [`Self::narrowed`].
    fn axes_in_box(&self, region: &[Range<usize>]) -> Vec<Axis> {
        let axes = identity(region.len()).into_iter().zip(self.varies(region.len()).into_iter().zip(region));
        axes.map(|(along, (varies, range))| if varies { along } else { Axis::Fixed(range.start) }).collect()
    }

    /// Returns the part of a box that reads the result.
    fn met(&self, region: &[Range<usize>]) -> Vec<Range<usize>> {
        common(region, &self.within)
    }

    /// Calls the function for what `region` reads.
    fn result(
        &self,
        shape: &[usize],
        region: &[Range<usize>],
        earlier: &SiteResults,
        shared: &SharedReads,
    ) -> Result<SiteResult, ComputeError> {
        if let Some((whole, block)) = shared.0.get(&Arc::as_ptr(&self.node)) {
            return Ok(placed(block.clone(), &self.axes, whole, shape));
        }
        match &self.inputs {
            SiteInputs::Elementwise(programs) => {
                let region = self.narrowed(region);
                let call = self.call();
                let inputs = programs.iter().zip(&call.inputs).map(|(program, input)| {
                    let part = std::slice::from_ref(program);
                    filled(part, &region, input.expression.dtype, call.borrows, earlier)
                });
                let block =
                    self.called(&vec![0; region.len()], &region, inputs.collect::<Result<_, _>>()?)?;
                Ok(placed(block, &self.axes_in_box(&region), &region, shape))
            }
            SiteInputs::Blocks(_) if self.call().is_source() => {
                let wanted = read_region(&self.axes, region);
                // A source is read in one piece unless most of that is not needed.
                if size_of(&wanted) <= (4 * size_of(&self.narrowed(region))).max(DENSE) {
                    let block = self.called(&vec![0; wanted.len()], &wanted, Vec::new())?;
                    return Ok(placed(block, &self.axes, &wanted, shape));
                }
                let region = self.narrowed(region);
                Ok(placed(self.gathered(&region)?, &self.axes_in_box(&region), &region, shape))
            }
            SiteInputs::Blocks(pieces) => {
                let (block, whole) = self.joined(&read_region(&self.axes, region), pieces)?;
                Ok(placed(block, &self.axes, &whole, shape))
            }
        }
    }

    fn called(
        &self,
        place: &[usize],
        region: &[Range<usize>],
        inputs: Vec<Block>,
    ) -> Result<Block, ComputeError> {
        let block = self.call().function.call(place, region, inputs).map_err(ComputeError::Failed)?;
        // The block comes from foreign code, and is read through raw pointers.
        let is_right = block.dtype.size() == self.node.dtype.size()
            && block.shape.iter().copied().eq(region.iter().map(Range::len));
        if is_right { Ok(block) } else { Err(ComputeError::Internal("a function's block has another shape")) }
    }

    /// Calls the function for each block that meets `wanted`. Returns the blocks as one, with its place.
    fn joined(
        &self,
        wanted: &[Range<usize>],
        pieces: &[ProgramPiece],
    ) -> Result<(Block, Vec<Range<usize>>), ComputeError> {
        let call = self.call();
        let numbers = block_numbers(&call.cuts, wanted);
        let one = |place: &[usize]| {
            let numbers: Vec<_> = place.iter().map(|number| *number..number + 1).collect();
            let part = area(&call.cuts, &numbers);
            let needed = call.inputs.iter().zip(pieces);
            let needed = needed.map(|(input, piece)| input_region(&input.spans, &piece.shape, place, &part));
            let needed: Vec<_> = needed.collect();
            let sites = pieces.iter().zip(&needed);
            let sites =
                sites.flat_map(|(piece, needed)| piece.sites.iter().map(|site| (site, site.met(needed))));
            let shared = SharedReads::new(sites)?;
            let inputs = call.inputs.iter().zip(pieces).zip(&needed).map(|((input, piece), needed)| {
                piece.filled(needed, input.expression.dtype, call.borrows, &shared)
            });
            Ok((self.called(place, &part, inputs.collect::<Result<_, _>>()?)?, part))
        };
        // A single block is used where it lies, without a copy.
        if size_of(&numbers) == 1 {
            return one(&numbers.iter().map(|range| range.start).collect::<Vec<_>>());
        }
        let whole = area(&call.cuts, &numbers);
        let lengths: Vec<usize> = whole.iter().map(Range::len).collect();
        let size = self.node.dtype.size();
        let outer = strides(&lengths, size);
        let (joined, buffer) = block_of(&lengths, self.node.dtype)?;
        each_tile(&numbers, &vec![1; numbers.len()], |tile| {
            let (block, part) = one(&tile.start)?;
            let places = part.iter().zip(&whole).zip(&outer);
            let offset: isize =
                places.map(|((part, whole), step)| (part.start - whole.start) as isize * step).sum();
            // SAFETY: the block has the shape of `part`, which lies in the joined one.
            unsafe {
                let target = buffer.start().offset(offset);
                copy(block.memory.start, &block.memory.strides, target, &outer, &block.shape, size);
            }
            Ok(())
        })?;
        Ok((joined, whole))
    }

    /// Reads scattered elements of a source: from each chunk only the box around those that are needed. Returns
    /// a block of the region's shape.
    fn gathered(&self, region: &[Range<usize>]) -> Result<Block, ComputeError> {
        let cuts = &self.call().cuts;
        // For each axis of the region, its indices in groups, each of which reads one chunk.
        let groups: Vec<Vec<Vec<usize>>> = region
            .iter()
            .enumerate()
            .map(|(dim, range)| {
                let mut groups: BTreeMap<Vec<usize>, Vec<usize>> = BTreeMap::new();
                for k in range.clone() {
                    let axes = self.axes.iter().zip(cuts).filter(|(axis, _)| axis.dim() == Some(dim));
                    let chunk = axes.map(|(axis, cuts)| cuts.partition_point(|cut| *cut <= axis.index(k)));
                    groups.entry(chunk.collect()).or_default().push(k);
                }
                groups.into_values().collect()
            })
            .collect();
        let lengths: Vec<usize> = region.iter().map(Range::len).collect();
        let size = self.node.dtype.size();
        let outer = strides(&lengths, size);
        let (block, buffer) = block_of(&lengths, self.node.dtype)?;
        let numbers: Vec<Range<usize>> = groups.iter().map(|groups| 0..groups.len()).collect();
        each_tile(&numbers, &vec![1; numbers.len()], |tile| {
            let chosen: Vec<&[usize]> =
                groups.iter().zip(&tile.start).map(|(groups, number)| &groups[*number][..]).collect();
            let around = |axis: &Axis| {
                // A fixed axis has the same index for any element, so one is enough.
                let places = axis.dim().map_or(&[0][..], |dim| chosen[dim]).iter().map(|k| axis.index(*k));
                let (low, high) = (places.clone().min(), places.max());
                low.unwrap_or(0)..high.map_or(0, |high| high + 1)
            };
            let wanted: Vec<Range<usize>> = self.axes.iter().map(around).collect();
            let part = self.called(&vec![0; wanted.len()], &wanted, Vec::new())?;
            // For each axis of the region, where its elements are read in the part and written in the block.
            let offsets = chosen.iter().enumerate().map(|(dim, indices)| {
                let read = |k: usize| -> isize {
                    let axes = self.axes.iter().zip(&wanted).zip(&part.memory.strides);
                    let along = axes.filter(|((axis, _), _)| axis.dim() == Some(dim));
                    along.map(|((axis, range), step)| (axis.index(k) - range.start) as isize * step).sum()
                };
                let written = |k: usize| (k - region[dim].start) as isize * outer[dim];
                indices.iter().map(|k| [read(*k), written(*k)]).collect()
            });
            let offsets: Vec<Vec<[isize; 2]>> = offsets.collect();
            // SAFETY: `wanted` covers all elements that are read, and the block has room for the region's.
            unsafe { scatter(part.memory.start, buffer.start(), &offsets, size) }
            Ok(())
        })?;
        Ok(block)
    }

    /// Returns the memory for the result that `region` reads, and for the inputs while the function runs.
    fn bytes(&self, region: &[Range<usize>]) -> [usize; 2] {
        let call = self.call();
        let size = self.node.dtype.size();
        match &self.inputs {
            SiteInputs::Elementwise(programs) => {
                let count = size_of(&self.narrowed(region));
                let copied =
                    programs.iter().zip(&call.inputs).filter(|((_, program), _)| program.source().is_none());
                [count * size, count * copied.map(|(_, input)| input.expression.dtype.size()).sum::<usize>()]
            }
            SiteInputs::Blocks(_) if self.is_scattered() => [size_of(region) * size, 0],
            SiteInputs::Blocks(_) if call.is_source() => {
                [size_of(&read_region(&self.axes, region)) * size, 0]
            }
            SiteInputs::Blocks(pieces) => {
                let numbers = block_numbers(&call.cuts, &read_region(&self.axes, region));
                let whole = area(&call.cuts, &numbers);
                let first: Vec<usize> = numbers.iter().map(|range| range.start).collect();
                let inputs = call.inputs.iter().zip(pieces).map(|(input, piece)| {
                    let region = input_region(&input.spans, &piece.shape, &first, &whole);
                    size_of(&region) * input.expression.dtype.size() + bytes(&piece.sites, &region)
                });
                [size_of(&whole) * size, inputs.sum()]
            }
        }
    }
}

/// The most elements of a source that are read in one piece though few of them are needed.
const DENSE: usize = 1 << 14;

/// Calls the functions of a piece for a box. `shared` has what they and others read together.
fn called_with(
    sites: &[Site],
    shape: &[usize],
    region: &[Range<usize>],
    shared: &SharedReads,
) -> Result<SiteResults, ComputeError> {
    let mut results: SiteResults = Vec::with_capacity(sites.len());
    for site in sites {
        let met = site.met(region);
        let result = if met.iter().any(Range::is_empty) {
            None
        } else {
            let result = site.result(shape, &met, &results, shared)?;
            if !result.address.fits(&met, &result.memory, site.node.dtype.size()) {
                return Err(ComputeError::Internal("a function's block does not have all elements"));
            }
            Some(result)
        };
        results.push(result);
        // Freeing them here keeps a long chain of functions from holding all of its blocks at once.
        for finished in &site.finished {
            results[*finished] = None;
        }
    }
    Ok(results)
}

/// Calls the functions of a piece for a box.
pub(super) fn called(
    sites: &[Site],
    shape: &[usize],
    region: &[Range<usize>],
) -> Result<SiteResults, ComputeError> {
    let shared = SharedReads::new(sites.iter().map(|site| (site, site.met(region))))?;
    called_with(sites, shape, region, &shared)
}

/// Returns the greatest memory that the functions of a piece need for a box of this size.
pub(super) fn bytes(sites: &[Site], region: &[Range<usize>]) -> usize {
    if region.iter().any(Range::is_empty) {
        return 0;
    }
    // This follows `called_with`: a result stays until its last reader has returned, and inputs only during
    // their call.
    let mut kept = Vec::with_capacity(sites.len());
    let (mut now, mut most) = (0, 0);
    for site in sites {
        // Another box of this size may meet the part that reads the function, though this one does not.
        let met = region.iter().zip(&site.within).map(|(range, within)| {
            let start = range.start.clamp(within.start, within.end.saturating_sub(1));
            start..(start + range.len()).min(within.end)
        });
        let [result, inputs] = site.bytes(&met.collect::<Vec<_>>());
        most = most.max(now + result + inputs);
        now += result;
        kept.push(result);
        for finished in &site.finished {
            now -= std::mem::take(&mut kept[*finished]);
        }
    }
    most
}

impl ProgramPiece {
    /// Computes a box of a piece that has one result. With `may_borrow`, elements that are in memory are
    /// borrowed.
    pub(super) fn filled(
        &self,
        region: &[Range<usize>],
        dtype: DType,
        may_borrow: bool,
        shared: &SharedReads,
    ) -> Result<Block, ComputeError> {
        let results = called_with(&self.sites, &self.shape, region, shared)?;
        filled(&self.programs, region, dtype, may_borrow, &results)
    }
}

/// Computes a box of programs that have one result.
fn filled(
    programs: &[ProgramPart],
    region: &[Range<usize>],
    dtype: DType,
    may_borrow: bool,
    results: &SiteResults,
) -> Result<Block, ComputeError> {
    let parts = programs.iter().map(|(within, program)| (common(region, within), program));
    let parts: Vec<_> = parts.filter(|(part, _)| !part.iter().any(Range::is_empty)).collect();
    if may_borrow
        && let [(_, program)] = parts[..]
        && let Some(block) = program.borrowed(region, dtype, results)
    {
        return Ok(block);
    }
    let lengths: Vec<usize> = region.iter().map(Range::len).collect();
    let (block, buffer) = block_of(&lengths, dtype)?;
    let size = dtype.size();
    let outer = strides(&lengths, size);
    for (part, program) in parts {
        let no_memory = || ComputeError::NoMemory(ByteCount(size_of(region) * size), "a block".into());
        let mut frame = TileProgram::new(program).ok_or_else(no_memory)?;
        each_tile(&part, &program.tile, |tile| {
            frame.run(tile, None, results);
            let found = frame.result(0, tile.count());
            // SAFETY: the tile lies in the box.
            unsafe { tile.copy(found, buffer.start(), region.iter().map(|range| range.start), &outer, size) }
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
        let is_stored = matches!(source, LeafSource::Memory(_) | LeafSource::Site(_));
        (is_stored && self.results == [value]).then_some(source)
    }

    /// Returns a box of the program's only result where it lies, if the program does nothing but read it.
    fn borrowed(&self, region: &[Range<usize>], dtype: DType, results: &SiteResults) -> Option<Block> {
        let (memory, address) = match self.source()? {
            LeafSource::Memory(memory) => (memory, &self.leaves[0].address),
            LeafSource::Site(site) => {
                let result = results.get(*site)?.as_ref()?;
                (&result.memory, &result.address)
            }
            _ => return None,
        };
        // A block has only strides, so it cannot express a list of indices.
        if address.tables.iter().any(Option::is_some) || region.iter().any(Range::is_empty) {
            return None;
        }
        let first = region.iter().zip(&address.steps).map(|(range, step)| range.start as isize * step);
        let start = memory.start.wrapping_offset(address.base + first.sum::<isize>());
        let shape = region.iter().map(Range::len).collect();
        Some(Block { memory: memory.with(start, address.steps.clone()), shape, dtype })
    }
}

/// Returns a new block, and the buffer in which its elements have to be written.
fn block_of(shape: &[usize], dtype: DType) -> Result<(Block, Arc<Buffer>), ComputeError> {
    let bytes = shape.iter().product::<usize>() * dtype.size();
    let buffer =
        Buffer::new(bytes).ok_or_else(|| ComputeError::NoMemory(ByteCount(bytes), "a block".into()))?;
    let buffer = Arc::new(buffer);
    let memory = ElementMemory::dense(Arc::clone(&buffer), shape, dtype);
    Ok((Block { memory, shape: shape.to_vec(), dtype }, buffer))
}

fn size_of(region: &[Range<usize>]) -> usize {
    region.iter().map(Range::len).product()
}

/// Returns a block as the result for a box, which reads it at `axes`. The block begins at `region`.
fn placed(block: Block, axes: &[Axis], region: &[Range<usize>], shape: &[usize]) -> SiteResult {
    let mut address = Address::new(axes, &block.memory.strides, shape);
    let origin = region.iter().zip(&block.memory.strides).map(|(range, step)| range.start as isize * step);
    // The box counts its indices in the whole result, and the block from its own first element.
    address.base -= origin.sum::<isize>();
    SiteResult { memory: block.memory, address }
}

/// Copies elements one by one. `offsets` has for each axis of the target where its elements are read and
/// written.
///
/// # Safety
/// All elements can be read below `from`, and written below `to`.
unsafe fn scatter(from: *const u8, to: *mut u8, offsets: &[Vec<[isize; 2]>], size: usize) {
    let Some((first, rest)) = offsets.split_first() else {
        // SAFETY: as the caller promises.
        unsafe { std::ptr::copy_nonoverlapping(from, to, size) };
        return;
    };
    for [read, written] in first {
        // SAFETY: as the caller promises.
        unsafe { scatter(from.offset(*read), to.offset(*written), rest, size) }
    }
}

/// Returns for each axis the numbers of the blocks that a box meets.
fn block_numbers(cuts: &[Vec<usize>], wanted: &[Range<usize>]) -> Vec<Range<usize>> {
    let numbers = |(cuts, range): (&Vec<usize>, &Range<usize>)| {
        let first = cuts.partition_point(|cut| *cut <= range.start).saturating_sub(1);
        first..cuts.partition_point(|cut| *cut < range.end)
    };
    cuts.iter().zip(wanted).map(numbers).collect()
}

/// Returns the box that blocks cover.
pub(super) fn area(cuts: &[Vec<usize>], numbers: &[Range<usize>]) -> Vec<Range<usize>> {
    cuts.iter().zip(numbers).map(|(cuts, range)| cuts[range.start]..cuts[range.end]).collect()
}

/// Returns the box of an input that the block at `place` needs, which covers `part` of the result.
pub(super) fn input_region(
    spans: &[AxisSpan],
    shape: &[usize],
    place: &[usize],
    part: &[Range<usize>],
) -> Vec<Range<usize>> {
    let one = |(span, length): (&AxisSpan, &usize)| match span {
        AxisSpan::All => 0..*length,
        AxisSpan::Same(dim) => part[*dim].clone(),
        AxisSpan::Ranges(dim, ranges) => ranges[place[*dim]].clone(),
    };
    spans.iter().zip(shape).map(one).collect()
}

/// Whether each index of the box reads an element of its own, with step 1 along each axis.
fn is_one_to_one(axes: &[Axis], shape: &[usize]) -> bool {
    let mut dims: Vec<usize> = Vec::new();
    let is_along = axes.iter().all(|axis| match axis {
        Axis::Along { dim, step: 1, .. } if !dims.contains(dim) => {
            dims.push(*dim);
            true
        }
        _ => false,
    });
    is_along && (0..shape.len()).all(|dim| dims.contains(&dim) || shape[dim] == 1)
}

/// Whether each block of `call` needs whole blocks of the function at `inner`, and no two need the same one.
fn fits(call: &Call, spans: &[AxisSpan], inner: &Site, shape: &[usize]) -> bool {
    let mut differ = vec![false; call.cuts.len()];
    let are_whole = spans.iter().zip(inner.grid(shape)).all(|(span, cuts)| {
        let begins = |at: &usize| cuts.binary_search(at).is_ok();
        match span {
            AxisSpan::All => true,
            AxisSpan::Same(dim) => {
                differ[*dim] = true;
                call.cuts[*dim].iter().all(begins)
            }
            AxisSpan::Ranges(dim, ranges) => {
                differ[*dim] = true;
                ranges.iter().all(|range| begins(&range.start) && begins(&range.end))
                    && ranges.windows(2).all(|pair| pair[0].end <= pair[1].start)
            }
        }
    });
    // Along an axis on which the input does not change, all blocks would need the same inner block.
    are_whole && call.cuts.iter().zip(differ).all(|(cuts, differ)| differ || cuts.len() <= 2)
}

/// Returns the boundaries of blocks along the axis `dim` of a box that reads them at `axes`, both ends
/// included. If no axis of the blocks runs along `dim`, these are only the two ends.
fn cuts_along(cuts: &[Vec<usize>], axes: &[Axis], dim: usize, length: usize) -> Vec<usize> {
    for (axis, cuts) in axes.iter().zip(cuts) {
        if let Axis::Along { dim: along, start, step } = axis
            && *along == dim
            && *step != 0
        {
            // The number of the box's elements that lie before a cut, or for a negative step behind it.
            let before = |cut: usize| {
                let far = if *step > 0 { cut as isize - start } else { start - cut as isize + 1 };
                usize::try_from(far).ok().map(|far| far.div_ceil(step.unsigned_abs()))
            };
            let inner = cuts.iter().filter_map(|cut| before(*cut)).filter(|cut| (1..length).contains(cut));
            let mut cuts: Vec<usize> = std::iter::once(0).chain(inner).chain([length]).collect();
            // A negative step meets the cuts in reverse, and a long one may skip whole blocks.
            cuts.sort_unstable();
            cuts.dedup();
            return cuts;
        }
    }
    vec![0, length]
}

/// Returns the box of a function's result that `region` reads at `axes`.
fn read_region(axes: &[Axis], region: &[Range<usize>]) -> Vec<Range<usize>> {
    let one = |axis: &Axis| match axis {
        Axis::Fixed(at) => *at..*at + 1,
        Axis::Along { dim, .. } => {
            let (a, b) = (axis.index(region[*dim].start), axis.index(region[*dim].end - 1));
            a.min(b)..a.max(b) + 1
        }
        Axis::Table { dim, at } => {
            let places = &at[region[*dim].clone()];
            let (low, high) = (places.iter().min(), places.iter().max());
            low.copied().unwrap_or(0)..high.map_or(0, |high| high + 1)
        }
    };
    axes.iter().map(one).collect()
}
