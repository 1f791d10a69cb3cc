//! Running a program tile by tile, in buffers that stay in the CPU's cache.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::iter::repeat;
use std::ops::Range;
use std::{mem, slice};

use coterie_core::base::random::Random;
use smallvec::SmallVec;

use super::boxes::{Bounds, whole};
use super::dots::{Factors, Summed};
use super::fold::ReductionLoops;
use super::kernel::Operand;
use super::lookahead::Lookahead;
use super::memory::{Buffer, ElementMemory, dense_steps};
use super::program::{Leaf, LeafSource, MORE, Program, RowOperation, SiteResults, Step};
use super::random::Distribution;
use super::strided::{copy, copy_row, repeat_along_rows};
use super::table::Table;
use super::view::Address;

/// A tile: the box of elements that a program computes at a time.
pub(super) struct Tile {
    pub(super) start: Vec<usize>,
    pub(super) lengths: Vec<usize>,
}

impl Tile {
    pub(super) fn count(&self) -> usize {
        self.lengths.iter().product()
    }

    /// Returns the box of the sums along an axis of the tile.
    pub(super) fn summed(&self, summed: Summed) -> Self {
        let mut lengths = self.lengths.clone();
        lengths[summed.axis(self.lengths.len())] = 1;
        Self { start: self.start.clone(), lengths }
    }

    /// Returns the tile's address in a larger box in C order, if it is contiguous there. The box's first element has
    /// the index `origin` and the address `to`.
    pub(super) fn dense_address(
        &self,
        to: *mut u8,
        origin: impl Iterator<Item = usize>,
        shape: &[usize],
        size: usize,
    ) -> Option<*mut u8> {
        let mut offset = 0;
        let mut is_inner = false;
        for (((start, length), origin), all) in self.start.iter().zip(&self.lengths).zip(origin).zip(shape) {
            if is_inner && length != all {
                return None;
            }
            is_inner |= *length > 1;
            offset = offset * all + start - origin;
        }
        Some(to.wrapping_add(offset * size))
    }

    /// Returns the distance in bytes from the index `origin` to the tile, in a box with these strides.
    fn offset(&self, origin: impl Iterator<Item = usize>, steps: &[isize]) -> isize {
        let axes = self.start.iter().zip(origin).zip(steps);
        axes.map(|((at, origin), step)| (at - origin) as isize * step).sum()
    }

    /// Copies the tile to its position in a larger box. `from` points to the tile's elements in C order. The box's
    /// first element has the index `origin` and the address `to`. `steps` holds the box's strides.
    ///
    /// # Safety
    /// The tile must lie in the box. The other requirements are those of [`copy`].
    pub(super) unsafe fn copy(
        &self,
        from: *const u8,
        to: *mut u8,
        origin: impl Iterator<Item = usize>,
        steps: &[isize],
        size: usize,
    ) {
        let offset = self.offset(origin, steps);
        // SAFETY: as the caller promises.
        unsafe {
            copy(from, &dense_steps(&self.lengths, size), to.offset(offset), steps, &self.lengths, size);
        }
    }
}

/// Calls `body` for each tile of a box, in C order.
pub(super) fn each_tile<E>(
    region: &Bounds,
    lengths: &[usize],
    mut body: impl FnMut(&Tile) -> Result<(), E>,
) -> Result<(), E> {
    if region.iter().any(Range::is_empty) {
        return Ok(());
    }
    let mut tile =
        Tile { start: region.iter().map(|range| range.start).collect(), lengths: lengths.to_vec() };
    'tiles: loop {
        for dim in 0..region.len() {
            tile.lengths[dim] = lengths[dim].min(region[dim].end - tile.start[dim]);
        }
        body(&tile)?;
        for dim in (0..region.len()).rev() {
            tile.start[dim] += lengths[dim];
            if tile.start[dim] < region[dim].end {
                continue 'tiles;
            }
            tile.start[dim] = region[dim].start;
        }
        return Ok(());
    }
}

/// Calls `body` with each index of a box, in C order.
pub(super) fn each_index(region: &Bounds, mut body: impl FnMut(&[usize])) {
    let Ok(()) = each_tile::<Infallible>(region, &vec![1; region.len()], |tile| {
        body(&tile.start);
        Ok(())
    });
}

/// A program, together with the buffers that one thread uses to run it.
pub(super) struct TileProgram<'a> {
    program: &'a Program,
    /// The steps that each tile needs: all but the loads of constants.
    steps: Vec<&'a Step>,
    /// The greatest number of elements in a tile.
    capacity: usize,
    buffers: Vec<Buffer>,
    values: Vec<Operand>,
    /// For each input that is an assembled array, one program per part, created when a tile first overlaps the part.
    /// A nested program is the only part of its input.
    parts: Vec<BTreeMap<usize, Self>>,
    /// For each result that is a scalar, a buffer filled with copies of the scalar.
    spread: Vec<Option<Buffer>>,
    /// For each input that repeats its rows, the offset and the shape of the tile that was loaded last.
    loaded: Vec<Option<(isize, Vec<usize>)>>,
    /// The first column of the current tile, if the program has columns.
    column: Tile,
    lookahead: Lookahead,
}

/// The maximum number of parts of an assembled array whose buffers a thread caches for neighbouring tiles.
const PARTS_KEPT: usize = 64;

impl<'a> TileProgram<'a> {
    /// Allocates the buffers. Returns `None` if there is not enough memory.
    pub(super) fn new(program: &'a Program) -> Option<Self> {
        Self::with_capacity(program, program.capacity)
    }

    fn with_capacity(program: &'a Program, capacity: usize) -> Option<Self> {
        let buffers = program
            .widths
            .iter()
            .map(|width| Buffer::new(width * (capacity + MORE)))
            .collect::<Option<_>>()?;
        let mut values = vec![Operand::array(std::ptr::null()); program.sizes.len()];
        let mut steps = Vec::new();
        for step in &program.steps {
            if let Step::Load { leaf, value } = step
                && let leaf @ Leaf { source: LeafSource::Memory(memory), address } = &program.leaves[*leaf]
                && leaf.is_constant()
            {
                values[*value] =
                    Operand { start: memory.start.wrapping_offset(address.base), is_scalar: true };
            } else {
                steps.push(step);
            }
        }
        Some(Self {
            program,
            steps,
            capacity,
            buffers,
            values,
            loaded: program.leaves.iter().map(|leaf| leaf.repeats_rows().then(Default::default)).collect(),
            lookahead: Lookahead::new(program.leaves.len(), program.loops()),
            column: Tile { start: vec![0; program.within.len()], lengths: vec![1; program.within.len()] },
            parts: program.leaves.iter().map(|_| BTreeMap::new()).collect(),
            spread: program.results.iter().map(|_| None).collect(),
        })
    }

    /// Computes a tile. If possible, the program's first result is written straight to the address `direct`.
    /// Call [`Self::result`] to find out where a result was written.
    pub(super) fn run(&mut self, tile: &Tile, direct: Option<*mut u8>, sites: &SiteResults) {
        let count = tile.count();
        let program = self.program;
        self.lookahead.begin_tile();
        let mut rows = 0;
        if program.has_columns {
            rows = 1;
            for dim in 0..tile.lengths.len() - 1 {
                self.column.start[dim] = tile.start[dim];
                self.column.lengths[dim] = tile.lengths[dim];
                rows *= tile.lengths[dim];
            }
        }
        for at in 0..self.steps.len() {
            match self.steps[at] {
                Step::Load { leaf, value } => {
                    self.values[*value] = self.load(*leaf, *value, tile, direct, sites);
                }
                Step::Rows { operation, of, value } => {
                    let length = tile.lengths[tile.lengths.len() - 1];
                    let table =
                        Table { start: self.values[*of].start, size: program.sizes[*of], rows, length };
                    self.values[*value] = self.on_rows(operation, *of, table, *value, direct);
                    self.lookahead.advance();
                }
                Step::Dots { summed, inputs, vector, value } => {
                    self.values[*value] = self.dots(*summed, inputs, vector.as_ref(), *value, tile);
                }
                Step::Shift { of, by, value } => {
                    let Operand { start, is_scalar } = self.values[*of];
                    let start = if is_scalar { start } else { start.wrapping_add(by * program.sizes[*of]) };
                    self.values[*value] = Operand { start, is_scalar };
                }
                Step::Apply { kernel, inputs, outputs, more, .. } => {
                    let none = Operand { start: std::ptr::null(), is_scalar: false };
                    let mut operands = [none; 3];
                    let mut targets = [std::ptr::null_mut(); 2];
                    for (operand, value) in operands.iter_mut().zip(inputs) {
                        *operand = self.values[*value];
                    }
                    let operands = &operands[..inputs.len()];
                    // A function of scalars is a scalar, so it is computed once for the whole tile.
                    let is_scalar = operands.iter().all(|operand| operand.is_scalar);
                    for (target, value) in targets.iter_mut().zip(outputs) {
                        // A result may be written to `direct` only if it is exactly the size of the tile. This
                        // rules out scalars, and results that extend past the end of the tile (`more > 0`).
                        let is_own = is_scalar || *more > 0;
                        *target = if is_own { self.own(*value) } else { self.target(*value, direct) };
                        self.values[*value] = Operand { start: *target, is_scalar };
                    }
                    let count = if program.is_column[outputs[0]] { rows } else { count + more };
                    let count = if is_scalar { 1 } else { count };
                    // SAFETY: each buffer has room for a tile, no output overlaps an operand, and earlier steps
                    // have written the operands.
                    unsafe { kernel.run(operands, &targets[..outputs.len()], count) };
                    self.lookahead.advance();
                }
            }
        }
    }

    /// Computes `value` from the rows of the value `of`, which `table` describes.
    fn on_rows(
        &self,
        operation: &RowOperation,
        of: usize,
        table: Table,
        value: usize,
        direct: Option<*mut u8>,
    ) -> Operand {
        let Table { start, size, rows, length } = table;
        let is_scalar = self.values[of].is_scalar;
        let whole = || Table {
            start: if is_scalar { spread(start, self.own(of), size, rows * length) } else { start },
            ..table
        };
        let target = self.target(value, direct);
        // SAFETY: the target has room for a tile, and is not the buffer of the operand.
        unsafe {
            match operation {
                // The scalar is copied, because a later step may reuse its buffer.
                RowOperation::Repeat if is_scalar => {
                    return Operand { start: spread(start, self.own(value), size, 1), is_scalar };
                }
                RowOperation::Repeat => repeat_along_rows(start, size as isize, target, [rows, length], size),
                RowOperation::Scan(fold, dtype) => whole().scan_rows(*fold, *dtype, target),
                RowOperation::Reduce(loops) => {
                    whole().write_results(loops, target);
                    return Operand { start: target, is_scalar: rows == 1 };
                }
            }
        }
        Operand::array(target)
    }

    /// Computes the `value` of a [`Step::Dots`].
    fn dots(
        &self,
        summed: Summed,
        inputs: &[usize],
        vector: Option<&ElementMemory>,
        value: usize,
        tile: &Tile,
    ) -> Operand {
        let size = self.program.sizes[inputs[0]];
        let last = tile.lengths.len() - 1;
        let whole = |of: usize| match self.values[of] {
            Operand { start, is_scalar: true } => spread(start, self.own(of), size, tile.count()),
            Operand { start, .. } => start,
        };
        let other = inputs[inputs.len() - 1];
        let (second, row_step, is_column) = match (vector, summed, self.values[other]) {
            (Some(vector), ..) => (vector.start.wrapping_add(tile.start[last] * size), 0, false),
            (None, Summed::Columns, Operand { start, is_scalar })
                if is_scalar || self.program.is_column[other] =>
            {
                (start, usize::from(!is_scalar), true)
            }
            (None, ..) => (whole(other), tile.lengths[last], false),
        };
        let starts = [whole(inputs[0]), second];
        let factors = Factors { starts, size, lengths: &tile.lengths, summed, row_step, is_column };
        // SAFETY: `Compiler` has bounds-checked the vector, earlier steps have written the inputs, and the value's own
        // buffer has a word for each element of a tile.
        unsafe { factors.write_sums(self.own(value)) };
        let is_scalar = self.program.is_column[value] && self.column.count() == 1;
        Operand { start: self.own(value), is_scalar }
    }

    /// Computes a row for each element of the enclosing program's tile, and writes their reductions to `to`.
    fn reduce_rows(&mut self, outer: &Tile, loops: &ReductionLoops, mut to: *mut u8) {
        let program = self.program;
        let size = program.sizes[program.results[0]];
        let mut region = program.within.clone();
        for ((range, start), length) in region.iter_mut().zip(&outer.start).zip(&outer.lengths) {
            *range = *start..start + length;
        }
        let sites = SiteResults::new();
        let Ok(()) = each_tile::<Infallible>(&region, &program.tile(&region), |tile| {
            self.run(tile, None, &sites);
            let rows = self.column.count();
            let length = if program.summed.is_empty() { tile.lengths[outer.lengths.len()] } else { 1 };
            let table = Table { start: self.result(0, rows * length), size, rows, length };
            // SAFETY: the tiles have whole rows in C order, and `to` has a word for each.
            unsafe {
                if program.summed.is_empty() {
                    table.write_results(loops, to);
                } else {
                    to.copy_from_nonoverlapping(table.start, rows * 8);
                }
            }
            to = to.wrapping_add(rows * 8);
            Ok(())
        });
    }

    fn own(&self, value: usize) -> *mut u8 {
        self.buffers[self.program.buffers[value]].start()
    }

    fn target(&self, value: usize, direct: Option<*mut u8>) -> *mut u8 {
        direct.filter(|_| self.program.results[0] == value).unwrap_or_else(|| self.own(value))
    }

    /// Returns the elements of a result; a scalar is repeated.
    pub(super) fn result(&mut self, result: usize, count: usize) -> *const u8 {
        let value = self.program.results[result];
        let operand = self.values[value];
        if !operand.is_scalar {
            return operand.start;
        }
        let size = self.program.sizes[value];
        // SAFETY: `start` points to the scalar or to the buffer of copies, and each holds at least one element.
        let element = |start: *const u8| unsafe { slice::from_raw_parts(start, size) };
        // A scalar is usually the same as in the previous tile, so its copies can be reused.
        if let Some(buffer) = &self.spread[result]
            && element(buffer.start()) == element(operand.start)
        {
            return buffer.start();
        }
        let Some(buffer) = self.spread[result].take().or_else(|| Buffer::new(size * self.capacity)) else {
            // There is no memory for another buffer, so use the value's own buffer, which no later step needs.
            return spread(operand.start, self.own(value), size, count);
        };
        // The whole buffer is filled, because a later tile may be longer than this one.
        spread(operand.start, self.spread[result].insert(buffer).start(), size, self.capacity)
    }

    /// Returns one tile of the program input `leaf`, which becomes `value`. Elements are used in place if possible.
    fn load(
        &mut self,
        leaf: usize,
        value: usize,
        tile: &Tile,
        direct: Option<*mut u8>,
        sites: &SiteResults,
    ) -> Operand {
        let Leaf { source, address } = &self.program.leaves[leaf];
        let size = self.program.sizes[value];
        let mut to = self.target(value, direct);
        match source {
            LeafSource::Memory(memory) => {
                if let Some((last_offset, last_lengths)) = &mut self.loaded[leaf] {
                    let offset = tile.offset(repeat(0), &address.steps);
                    if *last_offset == offset && *last_lengths == tile.lengths {
                        return self.values[value];
                    }
                    *last_offset = offset;
                    last_lengths.clone_from(&tile.lengths);
                    to = self.own(value);
                }
                let tile = if self.program.is_column[value] { &self.column } else { tile };
                let operand = read(memory.start, address, size, tile, to);
                if !operand.is_scalar && operand.start != to {
                    self.lookahead.note_read(leaf, operand.start, tile.count() * size);
                }
                return operand;
            }
            LeafSource::Site(site) => {
                // `sites` has no result for the function if this tile reads none of the function's output.
                if let Some(result) = sites.get(site) {
                    return read(result.memory.start, &result.address, size, tile, to);
                }
            }
            // SAFETY: the buffer has a word for each element.
            LeafSource::Count => write_indices(address, tile, unsafe { words(to, tile) }),
            // SAFETY: as above.
            LeafSource::Random(law, seed) => generate(*law, seed, address, tile, unsafe { words(to, tile) }),
            LeafSource::Nested(program, loops) => {
                let new = || Self::new(program).expect("no memory for the buffers of a tile");
                self.parts[leaf].entry(0).or_insert_with(new).reduce_rows(tile, loops, to);
            }
            LeafSource::Parts(parts, index) => {
                let range = |axis: usize| tile.start[axis]..tile.start[axis] + tile.lengths[axis];
                // The parts are written in order, so that the last part wins where parts overlap.
                for number in index.candidates(range) {
                    self.write_part(leaf, number, &parts[number], tile, to, sites);
                }
            }
        }
        Operand { start: to, is_scalar: false }
    }

    /// Writes the elements that one part of an assembled array has in a tile. `to` has room for the whole tile.
    fn write_part(
        &mut self,
        leaf: usize,
        number: usize,
        part: &'a Program,
        tile: &Tile,
        to: *mut u8,
        sites: &SiteResults,
    ) {
        let Some(inner) = met(&part.within, tile) else { return };
        let size = part.sizes[part.results[0]];
        let origin = || tile.start.iter().copied();
        let steps = dense_steps(&tile.lengths, size);
        if let Some((memory, address)) = part.only_read() {
            let from = memory.start.wrapping_offset(address.base + inner.offset(repeat(0), &address.steps));
            let to = to.wrapping_offset(inner.offset(origin(), &steps));
            // SAFETY: `Compiler` has bounds-checked the reads, and the box lies in the tile.
            return unsafe { copy(from, &address.steps, to, &steps, &inner.lengths, size) };
        }
        let frames = &mut self.parts[leaf];
        if !frames.contains_key(&number) && frames.len() >= PARTS_KEPT {
            frames.clear();
        }
        let new = || Self::with_capacity(part, self.capacity).expect("no memory for the buffers of a tile");
        let frame = frames.entry(number).or_insert_with(new);
        let direct = inner.dense_address(to, origin(), &tile.lengths, size);
        frame.run(&inner, direct, sites);
        let elements = frame.result(0, inner.count());
        if direct != Some(elements.cast_mut()) {
            // SAFETY: the box lies in the tile.
            unsafe { inner.copy(elements, to, origin(), &steps, size) }
        }
    }
}

/// # Safety
/// `start` must have room for a word for each element of the tile.
unsafe fn words<'a>(start: *mut u8, tile: &Tile) -> &'a mut [u64] {
    // SAFETY: as the caller promises.
    unsafe { slice::from_raw_parts_mut(start.cast(), tile.count()) }
}

/// Writes the index that each element of a tile has in its generated array.
fn write_indices(address: &Address, tile: &Tile, output: &mut [u64]) {
    each_run(address, tile, |at, first, run| {
        for (k, output) in output[at..at + run.count].iter_mut().enumerate() {
            *output = (first + run.offset(k)) as u64;
        }
    });
}

/// Writes the random numbers of a tile. Consecutive ones are faster, because normally distributed numbers come in pairs.
fn generate(law: Distribution, seed: &Random, address: &Address, tile: &Tile, output: &mut [u64]) {
    const LONG: usize = 32;
    let mut axes: Vec<usize> = (0..tile.lengths.len()).collect();
    axes.sort_by_key(|dim| (tile.lengths[*dim] > 1, Reverse(address.steps[*dim].unsigned_abs())));
    // Find the axes that make up runs of consecutive indices, and the strides of the tile in that order.
    let mut run = 1;
    let mut starts = tile.lengths.clone();
    let mut steps = vec![0; axes.len()];
    let mut step = 1;
    for dim in axes.iter().rev().copied() {
        if run == step && address.steps[dim] == run as isize {
            run *= mem::replace(&mut starts[dim], 1);
        }
        steps[dim] = step as isize * 8;
        step *= tile.lengths[dim];
    }
    if run < LONG || address.tables.iter().any(Option::is_some) {
        write_indices(address, tile, output);
        return law.replace_indices(seed, output);
    }
    let dense = dense_steps(&tile.lengths, 8);
    let is_dense = axes.iter().all(|dim| tile.lengths[*dim] == 1 || steps[*dim] == dense[*dim]);
    let mut transposed = if is_dense { Vec::new() } else { vec![0; output.len()] };
    let numbers = if is_dense { &mut *output } else { &mut transposed[..] };
    each_index(&whole(&starts), |index| {
        let mut first = address.base;
        let mut at = 0;
        for (dim, k) in index.iter().enumerate() {
            first += (tile.start[dim] + k) as isize * address.steps[dim];
            at += k * steps[dim] as usize / 8;
        }
        law.fill(seed, first as u64, &mut numbers[at..at + run]);
    });
    if !is_dense {
        // SAFETY: both slices have a word for each element.
        unsafe {
            copy(transposed.as_ptr().cast(), &steps, output.as_mut_ptr().cast(), &dense, &tile.lengths, 8);
        }
    }
}

fn spread(element: *const u8, target: *mut u8, size: usize, count: usize) -> *const u8 {
    // SAFETY: the target has room for `count` elements; `element` may be the first of them.
    unsafe {
        std::ptr::copy(element, target, size);
        if count > 1 {
            repeat_along_rows(target, 0, target.add(size), [1, count - 1], size);
        }
    }
    target
}

/// Returns the part of a tile that lies in `within`.
fn met(within: &Bounds, tile: &Tile) -> Option<Tile> {
    let axes = || tile.start.iter().zip(&tile.lengths).zip(within);
    if axes().any(|((start, length), within)| *start >= within.end || start + length <= within.start) {
        return None;
    }
    let inner = axes().map(|((start, length), within)| {
        let first = (*start).max(within.start);
        let end = (start + length).min(within.end);
        (first, end - first)
    });
    let (start, lengths) = inner.unzip();
    Some(Tile { start, lengths })
}

/// A run of elements along the last axis: how many there are, and the offset of each from the first element.
struct Run<'a> {
    count: usize,
    step: isize,
    table: Option<&'a [isize]>,
}

impl Run<'_> {
    #[inline]
    fn offset(&self, k: usize) -> isize {
        self.table.map_or(0, |table| table[k]) + self.step * k as isize
    }
}

/// Calls `body` for each run of elements along the last axis of a tile. `body` gets the index of the run's first
/// element in the tile, the offset at which that element is read, and the offsets of the following elements.
fn each_run(address: &Address, tile: &Tile, mut body: impl FnMut(usize, isize, &Run<'_>)) {
    let offset = |dim: usize, k: usize| {
        address.steps[dim] * k as isize + address.tables[dim].as_ref().map_or(0, |table| table[k])
    };
    let Some(last) = tile.lengths.len().checked_sub(1) else {
        return body(0, address.base, &Run { count: 1, step: 0, table: None });
    };
    let range = tile.start[last]..tile.start[last] + tile.lengths[last];
    let run = Run {
        count: tile.lengths[last],
        step: address.steps[last],
        table: address.tables[last].as_deref().map(|table| &table[range.clone()]),
    };
    // Iterate over the outer axes in C order.
    let mut at: SmallVec<usize, 4> = smallvec::from_elem(0, last);
    let mut done = 0;
    'runs: loop {
        let outer: isize = at.iter().enumerate().map(|(dim, k)| offset(dim, tile.start[dim] + k)).sum();
        body(done, address.base + outer + address.steps[last] * range.start as isize, &run);
        done += run.count;
        for dim in (0..last).rev() {
            at[dim] += 1;
            if at[dim] < tile.lengths[dim] {
                continue 'runs;
            }
            at[dim] = 0;
        }
        return;
    }
}

/// Returns a tile's elements. They are used in place if they are contiguous or if they all have the same
/// address. Otherwise they are copied to `target`.
fn read(start: *const u8, address: &Address, size: usize, tile: &Tile, target: *mut u8) -> Operand {
    // Use a single plain loop for speed, because this function runs for every tile of every input.
    let mut first = address.base;
    let mut dense = size as isize;
    let mut is_dense = true;
    let mut is_scalar = true;
    let mut has_table = false;
    for dim in (0..tile.lengths.len()).rev() {
        let length = tile.lengths[dim];
        let step = address.steps[dim];
        // The stride of an axis with a single element is never applied, so it may have any value.
        if length > 1 {
            is_dense &= step == dense;
            is_scalar &= step == 0;
        }
        dense *= length as isize;
        first += tile.start[dim] as isize * step;
        match &address.tables[dim] {
            Some(table) if length == 1 => first += table[tile.start[dim]],
            table => has_table |= table.is_some(),
        }
    }
    if has_table {
        gather(start, address, size, tile, target);
        return Operand { start: target, is_scalar: false };
    }
    let start = start.wrapping_offset(first);
    if is_dense || is_scalar {
        // A one-element tile is both contiguous and scalar. Kernels may read past the end of the tile (see
        // `shifts::join`), so treat it as a scalar only if the whole row repeats that element.
        return Operand { start, is_scalar: !is_dense || is_scalar && address.steps.last() == Some(&0) };
    }
    // SAFETY: `program::Compiler` has bounds-checked the reads, and the buffer has room for a tile.
    unsafe { copy(start, &address.steps, target, &dense_steps(&tile.lengths, size), &tile.lengths, size) }
    Operand { start: target, is_scalar: false }
}

fn gather(start: *const u8, address: &Address, size: usize, tile: &Tile, target: *mut u8) {
    each_run(address, tile, |at, first, run| {
        // SAFETY: `program::Compiler` has bounds-checked the reads, and the buffer has room for a tile.
        unsafe {
            let from = start.wrapping_offset(first);
            let to = target.add(at * size);
            let Some(table) = run.table else {
                return copy_row(from, to, (run.count, run.step, size as isize), size);
            };
            // With a constant size, the copy compiles to a single instruction instead of a call to `memcpy`.
            match (size, run.step) {
                (1, 0) => pick(from, table, 0, to, 1),
                (2, 0) => pick(from, table, 0, to, 2),
                (4, 0) => pick(from, table, 0, to, 4),
                (8, 0) => pick(from, table, 0, to, 8),
                _ => pick(from, table, run.step, to, size),
            }
        }
    });
}

/// Copies the element at `table[k] + step * k` to the position `k`.
#[inline(always)]
unsafe fn pick(from: *const u8, table: &[isize], step: isize, to: *mut u8, size: usize) {
    for (k, offset) in table.iter().enumerate() {
        // SAFETY: as the caller promises.
        unsafe {
            to.add(k * size).copy_from_nonoverlapping(from.wrapping_offset(offset + step * k as isize), size);
        }
    }
}
