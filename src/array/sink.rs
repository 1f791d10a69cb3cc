//! Where the results of tiles go: into memory, into the cells of a reduction, or into running sums.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::{iter, slice};

use smallvec::SmallVec;

use super::accumulate::{BLOCK, Indices};
use super::boxes::{Bounds, Cuts, Region, box_count, coordinates, count, lengths, region, whole};
use super::budget::Reserved;
use super::dtype::DType;
use super::fold::{Fold, NarrowCells, ReductionLoops};
use super::frame::{Tile, each_index};
use super::kernel::Operand;
use super::memory::{Block, Buffer, ElementMemory, copy_box, dense_steps, strides};
use super::merge::{Merger, Unmerged};
use super::table::{Planes, SHORT, Table};

/// Runs of at most this length are added without compensation, which would take longer than adding them.
const SHORT_RUN: usize = 8;
/// Columns of fewer elements are added row by row, as NumPy does, and so get its bits.
const LONG_COLUMN: usize = 1 << 10;

/// The destination of one of the program's results.
pub(super) enum Sink {
    /// The result is written to memory, in C order.
    Write(Arc<Buffer>),
    /// The result is reduced along some axes.
    Fold(Folding),
    /// Cumulative sums or products along an axis. `carries` holds each task's initial totals. A task without
    /// an entry starts from the identity element `start`.
    Scan { fold: Fold, dtype: DType, axis: usize, output: Arc<Buffer>, start: u64, carries: Vec<Vec<u64>> },
}

pub(super) struct Folding {
    fold: Fold,
    pub(super) loops: ReductionLoops,
    narrow: Option<NarrowCells>,
    reduced: Vec<bool>,
    /// The result's memory. It is `None` in the first pass of a cumulative sum, which keeps each task's cells separate.
    output: Option<Arc<Buffer>>,
    /// The cells of each task, if there is no `output`.
    of_tasks: Mutex<BTreeMap<usize, Vec<u64>>>,
    /// Needed if several tasks contribute to the same cells of `output`.
    pub(super) merger: Option<Box<Merger>>,
    /// The memory reservation for the merger's cells.
    pub(super) reserved: Option<Reserved>,
}

/// The state that one task keeps for a sink.
#[derive(Default)]
pub(super) struct SinkState<'a> {
    /// The shape of the array that the pass iterates over.
    shape: &'a [usize],
    cells: Vec<u64>,
    /// A narrow accumulator for each cell. There are none until a tile uses them.
    narrow: Vec<u64>,
    /// The number of elements that the task reduces to each cell.
    per_cell: usize,
    /// The number of cells, and so the number of words in each plane (see [`ReductionLoops`]).
    plane: usize,
    /// For each axis, the distance between the cells of neighbouring elements; 0 for a reduced axis.
    steps: Vec<isize>,
    /// For each reduced axis, its stride in the flat index that `argmin` and `argmax` return; 0 for other axes.
    index_steps: Vec<isize>,
    start: Vec<usize>,
    /// The number of elements that are reduced to each result, by all tasks together.
    per_result: usize,
    /// Whether each tile completes consecutive results, which then need no cells.
    is_direct: bool,
}

impl<'a> SinkState<'a> {
    /// `tile` is the shape of the task's tiles, if it has only one.
    pub(super) fn new(
        sink: &Sink,
        task: usize,
        region: &Bounds,
        shape: &'a [usize],
        tile: Option<&[usize]>,
    ) -> Self {
        let is_direct = matches!((sink, tile), (Sink::Fold(folding), Some(tile)) if folding.completes(tile, region, shape));
        let is_reduced = |dim: usize| match sink {
            Sink::Write(_) => false,
            Sink::Fold(folding) => folding.reduced[dim],
            Sink::Scan { axis, .. } => dim == *axis,
        };
        let plane = (0..region.len()).filter(|dim| !is_reduced(*dim)).map(|dim| region[dim].len()).product();
        let cells = match sink {
            Sink::Write(_) => return Self { shape, ..Self::default() },
            Sink::Fold(_) if is_direct => Vec::new(),
            Sink::Fold(folding) => folding.empty_cells(plane),
            Sink::Scan { start, carries, .. } => {
                carries.get(task).cloned().unwrap_or_else(|| vec![*start; plane])
            }
        };
        let mut steps = vec![0; shape.len()];
        let mut index_steps = vec![0; shape.len()];
        let mut step = 1;
        for dim in (0..shape.len()).rev().filter(|dim| !is_reduced(*dim)) {
            steps[dim] = step;
            step *= region[dim].len() as isize;
        }
        let is_fortran = matches!(sink, Sink::Fold(folding) if folding.fold.is_fortran());
        let mut index_step = 1;
        for at in 0..shape.len() {
            let dim = if is_fortran { at } else { shape.len() - 1 - at };
            if is_reduced(dim) {
                index_steps[dim] = index_step;
                index_step *= shape[dim] as isize;
            }
        }
        let start = region.iter().map(|range| range.start).collect();
        let per_result = index_step as usize;
        let per_cell = count(region) / plane.max(1);
        Self {
            shape,
            cells,
            narrow: Vec::new(),
            per_cell,
            plane,
            steps,
            index_steps,
            start,
            per_result,
            is_direct,
        }
    }

    /// Returns the address of a cell's narrow accumulator.
    fn narrow_cell(&mut self, narrow: NarrowCells, cell: usize) -> Planes {
        let size = narrow.dtype.size();
        self.narrow.resize((self.plane * size).div_ceil(8), narrow.initial);
        [self.narrow.as_mut_ptr().cast::<u8>().wrapping_add(cell * size); 4]
    }
}

impl Sink {
    /// Returns a larger tile for which this sink gives the same bits, if there is one.
    pub(super) fn larger_tile(&self, tile: &[usize], region: &Bounds, shape: &[usize]) -> Option<Vec<usize>> {
        const FACTOR: usize = 16;
        let Self::Fold(folding) = self else { return None };
        let last = tile.len().checked_sub(1)?;
        if !folding.reduced[last] {
            // Columns are accumulated row by row, unless they are few.
            let mut larger = tile.to_vec();
            larger[last] = region[last].len();
            larger[last.checked_sub(1)?] *= FACTOR;
            return (SHORT..=4 * BLOCK).contains(&larger[last]).then_some(larger);
        }
        // Each loop divides a long run into blocks of a tile's length, except that of products.
        let is_long_row = tile[last].is_multiple_of(BLOCK)
            && region[last].len() > tile[last]
            && folding.fold != Fold::Product;
        let dim = if is_long_row { last } else { (0..last).rfind(|dim| tile[*dim] < region[*dim].len())? };
        let mut larger = tile.to_vec();
        larger[dim] = (FACTOR * tile[dim]).min(region[dim].len());
        let has_any_order = folding.fold.is_exact() && !folding.reduced.contains(&false);
        (is_long_row || has_any_order || folding.completes(tile, region, shape)).then_some(larger)
    }

    pub(super) fn take(&self, elements: *const u8, tile: &Tile, size: usize, state: &mut SinkState<'_>) {
        let shape = state.shape;
        match self {
            Self::Write(output) => {
                // The last loop has already written the tile directly into the output.
                if tile.dense_address(output.start(), iter::repeat(0), shape, size)
                    == Some(elements.cast_mut())
                {
                    return;
                }
                // SAFETY: the tile lies in the result, and no other task writes there.
                unsafe {
                    tile.copy(elements, output.start(), iter::repeat(0), &dense_steps(shape, size), size);
                }
            }
            Self::Fold(folding) => folding.take(elements, tile, size, state),
            Self::Scan { fold, dtype, axis, output, .. } => {
                // SAFETY: each element of the result belongs to one task, and all elements have eight bytes.
                unsafe {
                    scanning!(fold, dtype, join, scan(*axis, elements, output.start(), tile, state, join));
                }
            }
        }
    }
}

/// Adjacent axes that one loop covers.
#[derive(Clone, Copy)]
struct AxisGroup {
    length: usize,
    is_reduced: bool,
    cell_step: isize,
    index_step: isize,
}

impl Folding {
    /// Creates the state for a reduction whose input elements have the type `input`.
    pub(super) fn new(fold: Fold, input: DType, reduced: Vec<bool>, output: Option<Arc<Buffer>>) -> Self {
        let loops = fold.known_loops(input);
        let narrow = fold.narrow_cells(input);
        Self {
            fold,
            loops,
            narrow,
            reduced,
            output,
            of_tasks: Mutex::default(),
            merger: None,
            reserved: None,
        }
    }

    /// Returns `count` cells with their initial values, laid out plane by plane.
    fn empty_cells(&self, count: usize) -> Vec<u64> {
        let words = &self.loops.initial[..self.loops.planes];
        let mut cells = Vec::with_capacity(words.len() * count);
        for word in words {
            cells.resize(cells.len() + count, *word);
        }
        cells
    }

    /// Returns the address of a cell's word in each plane, where a plane has `length` words. If the reduction has
    /// fewer than four planes, the last address is repeated, and the kernel ignores the repetitions.
    #[inline(always)]
    fn planes(&self, cells: &mut [u64], length: usize, cell: usize) -> Planes {
        let start = cells.as_mut_ptr();
        [0, 1, 2, 3].map(|plane| start.wrapping_add(plane.min(self.loops.planes - 1) * length + cell).cast())
    }

    /// Whether tiles of this shape in `region` hold all elements of consecutive results, one result after the other.
    fn completes(&self, tile: &[usize], region: &Bounds, shape: &[usize]) -> bool {
        let kept = self.reduced.iter().take_while(|is_reduced| !**is_reduced).count();
        let partial = tile.iter().take_while(|length| **length == 1).count() + 1;
        self.output.is_some()
            && self.merger.is_none()
            && !self.fold.is_fortran()
            && !self.reduced[kept..].contains(&false)
            && (kept.min(partial)..shape.len()).all(|dim| tile[dim].min(region[dim].len()) == shape[dim])
    }

    fn take(&self, elements: *const u8, tile: &Tile, size: usize, state: &mut SinkState<'_>) {
        if state.is_direct
            && let Some(output) = &self.output
        {
            let mut first = 0;
            let mut rows = 1;
            for dim in (0..state.shape.len()).take_while(|dim| !self.reduced[*dim]) {
                first = first * state.shape[dim] + tile.start[dim];
                rows *= tile.lengths[dim];
            }
            let table = Table { start: elements, size, rows, length: tile.count() / rows };
            // SAFETY: the tile is this table, and no other task writes its results.
            return unsafe { table.write_results(&self.loops, output.start().add(first * 8)) };
        }
        // Fast path: with a single cell, one call of the kernel reduces the whole tile. The general code below
        // gives the same result, but makes a sum about 50% slower.
        if state.plane == 1 && !self.fold.is_index() {
            let planes = self.planes(&mut state.cells, 1, 0);
            let table = Table { start: elements, size, rows: 1, length: tile.count() };
            // SAFETY: the tile has `tile.count()` elements, and the cell has a word in each plane.
            return unsafe { table.reduce_rows(&self.loops, planes, Indices::ALL) };
        }
        let mut groups: SmallVec<AxisGroup, 4> = SmallVec::new();
        let mut cell = 0;
        let mut index = 0;
        for (dim, length) in tile.lengths.iter().copied().enumerate() {
            let is_reduced = self.reduced[dim];
            cell += (tile.start[dim] - state.start[dim]) as isize * state.steps[dim];
            let index_step = state.index_steps[dim];
            index += tile.start[dim] as isize * index_step;
            // Skip axes of length one. They need no loop, and could prevent the axes on either side from being merged.
            if length == 1 {
                continue;
            }
            let group = AxisGroup { length, is_reduced, cell_step: state.steps[dim], index_step };
            // Axes merge into one longer loop if their cells are contiguous. For a reduction that returns an index,
            // their element indices must be contiguous too.
            let times = length as isize;
            match groups.last_mut() {
                Some(last)
                    if last.is_reduced == is_reduced
                        && last.cell_step == group.cell_step * times
                        && (!self.fold.is_index() || last.index_step == index_step * times) =>
                {
                    *last = AxisGroup { length: last.length * length, ..group };
                }
                _ => groups.push(group),
            }
        }
        // The `rows` kernel needs contiguous cells. If a tile is one element wide (as the last tile of a 33-column
        // array can be), its cells have gaps between them. Such a tile is reduced one element at a time.
        let is_row = groups.last().is_some_and(|last| last.is_reduced || last.cell_step == 1);
        let inner = if is_row { groups.pop() } else { None };
        let inner = inner.unwrap_or(AxisGroup { length: 1, is_reduced: true, cell_step: 0, index_step: 1 });
        // One call also covers the next axis, if that makes a table with a cell for each row or for each column.
        let is_table = groups.last().is_some_and(|last| last.cell_step == isize::from(inner.is_reduced));
        let outer = if is_table { groups.pop() } else { None };
        let rows = outer.map_or(1, |outer| outer.length);
        let step = (inner.index_step + outer.map_or(0, |outer| outer.index_step)) as i64;
        let reduce = match inner.is_reduced {
            true if inner.length <= SHORT_RUN || self.fold.is_exact() => Table::reduce_short_rows,
            true => Table::reduce_rows,
            false if state.per_result > LONG_COLUMN || self.fold.is_exact() => Table::reduce_long_columns,
            false => Table::reduce_columns,
        };
        let mut table = Table { start: elements, size, rows, length: inner.length };
        let may_be_narrow = !inner.is_reduced && !table.is_narrow() && state.per_cell <= NarrowCells::ROWS;
        let narrow = self.narrow.filter(|_| may_be_narrow);
        let loops =
            ReductionLoops { rows: narrow.map_or(self.loops.rows, |narrow| narrow.rows), ..self.loops };
        let mut at: SmallVec<usize, 4> = smallvec::from_elem(0, groups.len());
        'rows: loop {
            let planes = match narrow {
                Some(narrow) => state.narrow_cell(narrow, cell as usize),
                None => self.planes(&mut state.cells, state.plane, cell as usize),
            };
            // SAFETY: the table lies in the tile. The task has a cell for each index along the non-reduced axes.
            unsafe { reduce(table, &loops, planes, Indices { first: index as i64, step }) }
            table.start = table.start.wrapping_add(rows * inner.length * size);
            for (axis, group) in groups.iter().enumerate().rev() {
                at[axis] += 1;
                cell += group.cell_step;
                index += group.index_step;
                if at[axis] < group.length {
                    continue 'rows;
                }
                cell -= group.cell_step * group.length as isize;
                index -= group.index_step * group.length as isize;
                at[axis] = 0;
            }
            return;
        }
    }

    /// Returns the result of each cell as one word.
    fn words(&self, mut cells: Vec<u64>) -> Vec<u64> {
        let count = cells.len() / self.loops.planes;
        // SAFETY: each plane has `count` words.
        unsafe { (self.loops.finish)(&[], &self.planes(&mut cells, count, 0), count) };
        cells.truncate(count);
        cells
    }

    /// Whether several tasks contribute to the same cells, because `cuts` divide a reduced axis.
    pub(super) fn merges(&self, cuts: &[Vec<usize>]) -> bool {
        cuts.iter().zip(&self.reduced).any(|(cuts, reduced)| *reduced && cuts.len() > 2)
    }

    /// Returns the size in bytes of the largest task's cells.
    pub(super) fn task_bytes(&self, cuts: &Cuts) -> usize {
        let longest = |cuts: &Vec<usize>| cuts.windows(2).map(|ends| ends[1] - ends[0]).max().unwrap_or(0);
        let kept = cuts.iter().zip(&self.reduced).filter(|(_, reduced)| !**reduced);
        kept.map(|(cuts, _)| longest(cuts)).product::<usize>() * self.loops.planes * 8
    }

    /// Collects the cells of a finished task, and writes the results that are now complete.
    pub(super) fn end_task(
        &self,
        cuts: &Cuts,
        task: usize,
        mut state: SinkState<'_>,
        backlog: &Arc<Unmerged>,
    ) {
        if state.is_direct {
            return;
        }
        if let Some(narrow) = self.narrow.filter(|_| !state.narrow.is_empty()) {
            let elements = [Operand::array(state.narrow.as_ptr().cast())];
            let planes = self.planes(&mut state.cells, state.plane, 0);
            // SAFETY: each cell has a narrow accumulator.
            unsafe { (self.fold.known_loops(narrow.dtype).rows)(&elements, &planes, state.plane) };
        }
        let Some(output) = &self.output else {
            self.of_tasks.lock().unwrap_or_else(PoisonError::into_inner).insert(task, state.cells);
            return;
        };
        let finished = if let Some(merger) = &self.merger {
            merger.add(cuts, task, state.cells, backlog)
        } else {
            let part = self.cell_box(region(cuts, task));
            let shape = lengths(&part);
            let memory = ElementMemory::of_words(self.words(state.cells), &shape);
            Some((part, Block { memory, shape, dtype: DType::U64 }))
        };
        if let Some((part, results)) = finished {
            copy_box(&part, &results, &part, output, &self.cell_box(whole(state.shape)));
        }
    }

    /// Returns the box of cells into which a box of elements is reduced. Its reduced axes have length 1.
    fn cell_box(&self, elements: Region) -> Region {
        let axes = elements.into_iter().zip(&self.reduced);
        axes.map(|(range, is_reduced)| if *is_reduced { 0..1 } else { range }).collect()
    }

    /// Returns the sink for running sums or products along `axis`. If a first pass has already run this reduction
    /// with the same `cuts`, each task starts from the combined total of the tasks that precede it along `axis`.
    pub(super) fn to_scan(&self, cuts: &Cuts, axis: usize, dtype: DType, output: Arc<Buffer>) -> Sink {
        let fold = self.fold;
        let start = self.loops.initial[0];
        let cells = self.of_tasks.lock().unwrap_or_else(PoisonError::into_inner);
        let totals: Vec<Vec<u64>> = cells.values().map(|cells| self.words(cells.clone())).collect();
        let mut carries: Vec<Vec<u64>> = Vec::new();
        for task in 0..totals.len() {
            carries.push(if coordinates(cuts, task)[axis] == 0 {
                vec![start; totals[task].len()]
            } else {
                let before = task - box_count(&cuts[axis + 1..]);
                let mut carry = carries[before].clone();
                let total = Operand { start: totals[before].as_ptr().cast(), is_scalar: false };
                // SAFETY: a task's carry and its total have the same length, and each scan element is one word.
                unsafe { (self.loops.rows)(&[total], &[carry.as_mut_ptr().cast()], carry.len()) };
                carry
            });
        }
        Sink::Scan { fold, dtype, axis, output, start, carries }
    }
}

/// Writes the cumulative sums or products of a tile, continuing from the totals in the task's state.
///
/// # Safety
/// `elements` must point to the elements of a tile, and `output` to the elements of the whole array. `T` must be the
/// type of the elements, and must have eight bytes.
unsafe fn scan<T: Copy>(
    axis: usize,
    elements: *const u8,
    output: *mut u8,
    tile: &Tile,
    state: &mut SinkState<'_>,
    join: impl Fn(T, T) -> T,
) {
    // SAFETY: as the caller promises, each word holds a `T`.
    let cells = unsafe { slice::from_raw_parts_mut(state.cells.as_mut_ptr().cast::<T>(), state.cells.len()) };
    let outer = strides(state.shape, 1);
    let inner = strides(&tile.lengths, 1);
    // Prefer the tile's last axis for the inner loop: the sums in a row are independent, so that loop is
    // vectorized. The last axis must either be at least as long as `axis`, or fill a cache line.
    let last = outer.len() - 1;
    let is_across = axis != last && tile.lengths[last] >= tile.lengths[axis].min(8);
    let along = if is_across { last } else { axis };
    let count = tile.lengths[along];
    let mut lines = whole(&tile.lengths);
    lines[along] = 0..1;
    each_index(&lines, |line| {
        let mut from = 0;
        let mut to = 0;
        let mut cell = 0;
        for (dim, at) in line.iter().enumerate() {
            from += *at as isize * inner[dim];
            to += (tile.start[dim] + at) as isize * outer[dim];
            cell += (tile.start[dim] - state.start[dim] + at) as isize * state.steps[dim];
        }
        let from = elements.cast::<T>().wrapping_offset(from);
        let to = output.cast::<T>().wrapping_offset(to);
        let cells = &mut cells[cell as usize..];
        if is_across {
            // Sum first, and copy afterwards. `elements` may point into the output itself, and that aliasing would keep
            // the compiler from vectorizing a loop that does both.
            for (k, cell) in cells[..count].iter_mut().enumerate() {
                // SAFETY: as the caller promises.
                *cell = join(*cell, unsafe { from.add(k).read_unaligned() });
            }
            // SAFETY: as the caller promises.
            return unsafe { to.copy_from_nonoverlapping(cells.as_ptr(), count) };
        }
        let from_step = inner[axis];
        let to_step = outer[axis];
        let mut total = cells[0];
        for k in 0..count as isize {
            // SAFETY: as the caller promises.
            unsafe {
                total = join(total, from.offset(k * from_step).read_unaligned());
                to.offset(k * to_step).write(total);
            }
        }
        cells[0] = total;
    });
}
