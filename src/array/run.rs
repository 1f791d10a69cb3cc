//! Running passes: a box is divided into tasks, and threads take the next one from a shared counter.

#![expect(
    clippy::disallowed_methods,
    reason = "this is the driver: its threads work, and one of them looks at the clock"
)]

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;
use std::{io, iter, thread};

use smallvec::{SmallVec, smallvec};

use super::dtype::DType;
use super::expression::FunctionFailure;
use super::fold::{Fold, ReductionLoops};
use super::frame::{Tile, TileProgram, each_tile};
use super::kernel::Operand;
use super::memory::{Buffer, strides};
use super::program::ProgramPiece;
use super::site::{Site, SiteResults, bytes, called};
use super::workers::{LOOK, watched};

/// An observer that never cancels.
pub(super) struct NoObserver;

impl ComputeObserver for NoObserver {
    fn on_progress(&self, _share: f64) -> Result<(), FunctionFailure> {
        Ok(())
    }
}

/// The reason why a computation failed.
#[derive(Debug, thiserror::Error)]
pub enum ComputeError {
    /// The computation needs more memory than its limit allows.
    #[error("{what} needs {needed}, but only {left} of the memory limit of {limit} are left")]
    TooLarge {
        /// The array or buffer for which the memory was wanted.
        what: String,
        /// The size of the array or buffer.
        needed: ByteCount,
        /// The part of the limit that is still free.
        left: ByteCount,
        /// The memory limit of the computation.
        limit: ByteCount,
    },
    /// The system could not allocate the memory.
    #[error("the machine does not have {0} of free memory for {1}")]
    NoMemory(ByteCount, String),
    /// A part that does not fit into memory could not be written to a file either.
    #[error(
        "{what} needs {needed}, which do not fit into memory, and a file in {folder} cannot have them: {error}; \
         TMPDIR names another folder"
    )]
    NoFile {
        /// The array for which the space was wanted.
        what: String,
        /// The size of the array.
        needed: ByteCount,
        /// The folder for temporary files.
        folder: String,
        /// The system's reason.
        error: io::Error,
    },
    /// A function failed, or the observer cancelled the computation.
    #[error(transparent)]
    Failed(FunctionFailure),
    /// A check of the engine's own work failed.
    #[error("{0}")]
    Internal(&'static str),
}

/// A number of bytes, which is displayed with a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteCount(pub usize);

impl std::fmt::Display for ByteCount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut amount = self.0 as f64;
        for unit in ["B", "KiB", "MiB", "GiB"] {
            if amount < 1024.0 {
                return if unit == "B" { write!(f, "{amount} B") } else { write!(f, "{amount:.1} {unit}") };
            }
            amount /= 1024.0;
        }
        write!(f, "{amount:.1} TiB")
    }
}

/// An observer of a computation, which may show its progress and may cancel it.
pub trait ComputeObserver: Sync {
    /// Called regularly on the thread that waits for the results, with the finished share of the present
    /// pass. An error cancels the computation.
    fn on_progress(&self, share: f64) -> Result<(), FunctionFailure>;
}

/// The memory that a computation may use.
#[derive(Debug)]
pub(super) struct ComputeBudget {
    limit: usize,
    used: AtomicUsize,
    pub(super) peak: AtomicUsize,
}

impl ComputeBudget {
    pub(super) fn new(limit: Option<usize>) -> Arc<Self> {
        Arc::new(Self {
            limit: limit.unwrap_or(usize::MAX),
            used: AtomicUsize::new(0),
            peak: AtomicUsize::new(0),
        })
    }

    pub(super) fn left(&self) -> usize {
        self.limit.saturating_sub(self.used.load(Ordering::Relaxed))
    }

    /// Returns how much of the limit, or of the machine's memory, is left.
    pub(super) fn left_in_machine(&self) -> usize {
        self.limit.min(machine_memory()).saturating_sub(self.used.load(Ordering::Relaxed))
    }

    /// Reserves memory until the returned value is dropped; fails if the limit does not allow it.
    pub(super) fn reserve(self: &Arc<Self>, bytes: usize, what: &str) -> Result<Reserved, ComputeError> {
        // The check and the addition need not be one atomic step: only the thread that runs the solver
        // reserves memory.
        if bytes > self.left() {
            return Err(ComputeError::TooLarge {
                what: what.to_owned(),
                needed: ByteCount(bytes),
                left: ByteCount(self.left()),
                limit: ByteCount(self.limit),
            });
        }
        let used = self.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.peak.fetch_max(used, Ordering::Relaxed);
        Ok(Reserved(bytes, Arc::clone(self)))
    }
}

/// Returns the size of the machine's memory.
pub(super) fn machine_memory() -> usize {
    // SAFETY: both calls only return a number.
    let (pages, size) = unsafe { (libc::sysconf(libc::_SC_PHYS_PAGES), libc::sysconf(libc::_SC_PAGESIZE)) };
    usize::try_from(pages)
        .ok()
        .zip(usize::try_from(size).ok())
        .map_or(usize::MAX, |(pages, size)| pages * size)
}

/// Memory that counts against a budget until this is dropped.
#[derive(Debug)]
pub(super) struct Reserved(usize, Arc<ComputeBudget>);

impl Drop for Reserved {
    fn drop(&mut self) {
        self.1.used.fetch_sub(self.0, Ordering::Relaxed);
    }
}

/// The destination of one of the program's results.
pub(super) enum Sink {
    /// The result is written to memory, in C order.
    Write(Arc<Buffer>),
    /// The result is reduced along some axes.
    Fold(Folding),
    /// Cumulative sums or products along an axis. `carries` has the values with which each task begins.
    Scan { fold: Fold, dtype: DType, axis: usize, output: Arc<Buffer>, carries: Vec<Vec<u64>> },
}

pub(super) struct Folding {
    pub(super) fold: Fold,
    pub(super) folder: ReductionLoops,
    pub(super) reduced: Vec<bool>,
    /// Whether the cells of each task are needed.
    pub(super) keeps_cells: bool,
    pub(super) cells: Mutex<TaskCells>,
}

/// The cells (accumulators) of a reduction's tasks.
#[derive(Default)]
pub(super) struct TaskCells {
    /// For each task its cells, from its end until they are merged.
    pub(super) of_tasks: Vec<Option<Vec<u64>>>,
    /// The number of cells that are not merged.
    waiting: usize,
    /// The cells of the whole result, into which those of the first `next` tasks are merged.
    merged: Vec<u64>,
    next: usize,
}

/// With more cells than this, those of finished tasks are merged before the pass has ended.
const CELLS: usize = 1 << 20;

/// One pass: a program over a box, the boundaries of its tasks, and the destinations of its results.
pub(super) struct Pass {
    pub(super) piece: Arc<ProgramPiece>,
    pub(super) cuts: Vec<Vec<usize>>,
    pub(super) sinks: Vec<Sink>,
}

/// The number of elements that are worth a task of their own.
const TASK: usize = 1 << 16;
/// The greatest number of tasks in a pass without functions.
const TASKS: usize = 128;
/// The number of elements that NumPy's functions receive at a time.
const CALL: usize = 1 << 17;
/// The last axis is divided into at most one piece for each of this many elements, to keep rows of memory
/// long.
const ROW: usize = 512;

/// Returns where tasks begin along each axis, and where the last one ends. This does not depend on the number
/// of threads, so that sums always have the same bits. The axis `whole` is not divided; only a piece without
/// functions may have one.
pub(super) fn cuts(
    piece: &ProgramPiece,
    reduced: &dyn Fn(usize) -> bool,
    whole: Option<usize>,
) -> Vec<Vec<usize>> {
    let shape = &piece.shape;
    let mut cuts: Vec<Vec<usize>> = shape.iter().map(|length| vec![0, *length]).collect();
    // Each task lies in a single block of users' functions, which all have the same blocks.
    let grids = || piece.sites.iter().filter(|site| site.has_grid());
    if let Some(site) = grids().find(|site| site.is_once()).or_else(|| grids().next()) {
        return site.grid(shape);
    }
    // Sources such as files are read chunk by chunk.
    for site in piece.sites.iter().filter(|site| site.call().is_source()) {
        for (cuts, grid) in cuts.iter_mut().zip(site.grid(shape)) {
            if cuts.len() <= 2 {
                *cuts = grid;
            }
        }
    }
    let size: usize = shape.iter().product();
    if size == 0 || cuts.iter().any(|cuts| cuts.len() > 2) {
        return cuts;
    }
    let mut left = if piece.sites.is_empty() {
        (size / TASK).clamp(1, TASKS)
    } else if piece.sites.iter().any(Site::is_scattered) {
        // Each task may need each chunk of a source.
        size.div_ceil(CALL).min(4)
    } else {
        size.div_ceil(CALL)
    };
    // Divide the axes that are kept first: the results of tasks along reduced axes have to be merged.
    for wants_reduced in [false, true] {
        for (dim, length) in shape.iter().enumerate() {
            if left <= 1 || reduced(dim) != wants_reduced || whole == Some(dim) {
                continue;
            }
            let most = if dim + 1 == shape.len() { length.div_ceil(ROW) } else { *length };
            let pieces = left.min(most);
            cuts[dim] = (0..=pieces).map(|piece| piece * length / pieces).collect();
            left = left.div_ceil(pieces);
        }
    }
    cuts
}

/// Returns the box that two boxes have in common.
pub(super) fn common(one: &[Range<usize>], other: &[Range<usize>]) -> Vec<Range<usize>> {
    one.iter().zip(other).map(|(a, b)| a.start.max(b.start)..a.end.min(b.end)).collect()
}

/// Returns the box of a task.
pub(super) fn region(cuts: &[Vec<usize>], mut task: usize) -> Vec<Range<usize>> {
    let mut region: Vec<Range<usize>> = cuts
        .iter()
        .rev()
        .map(|cuts| {
            let pieces = cuts.len() - 1;
            let at = task % pieces;
            task /= pieces;
            cuts[at]..cuts[at + 1]
        })
        .collect();
    region.reverse();
    region
}

/// Returns how many separate sums along `axis` a task computes.
pub(super) fn lanes(cuts: &[Vec<usize>], task: usize, axis: usize) -> usize {
    let region = region(cuts, task);
    region.iter().enumerate().filter(|(dim, _)| *dim != axis).map(|(_, range)| range.len()).product()
}

pub(super) fn tasks(cuts: &[Vec<usize>]) -> usize {
    cuts.iter().map(|cuts| cuts.len() - 1).product()
}

/// The resources and the observer of a computation.
#[derive(Clone, Copy)]
pub(super) struct ComputeSettings<'a> {
    pub(super) threads: usize,
    pub(super) budget: &'a Arc<ComputeBudget>,
    pub(super) watch: &'a dyn ComputeObserver,
}

/// The state that the threads of a pass share.
#[derive(Default)]
struct PassProgress {
    /// The next task. Relaxed operations suffice here and below: the end of the pass waits for all threads, and
    /// so publishes their results.
    next: AtomicUsize,
    stopped: AtomicBool,
    failed: Mutex<Option<ComputeError>>,
}

impl Pass {
    /// Runs all tasks.
    pub(super) fn run(self: &Arc<Self>, crew: ComputeSettings<'_>) -> Result<(), ComputeError> {
        let tasks = tasks(&self.cuts);
        let size: usize = self.piece.shape.iter().product();
        let calls = !self.piece.sites.is_empty();
        // Starting a thread takes as long as some hundred thousand additions.
        let steps = self.piece.programs.iter().map(|(_, program)| program.steps.len()).max().unwrap_or(0);
        let work = size.saturating_mul(steps.max(1));
        let mut threads = if work < 1 << 19 && !calls { 1 } else { crew.threads.min(tasks).max(1) };
        let needed = self.task_bytes();
        if needed > 0 {
            // Fail if there is not even memory for one task.
            drop(crew.budget.reserve(needed, "a block with its inputs")?);
            threads = threads.min(crew.budget.left() / needed).max(1);
        }
        let _working = crew.budget.reserve(needed * threads, "blocks")?;
        let progress = Arc::new(PassProgress::default());
        // A function cannot be interrupted, so the caller calls none and only waits. The engine's own loops
        // pause after each tile, so there the caller works too.
        if calls && crew.threads > 0 {
            let (pass, known) = (Arc::clone(self), Arc::clone(&progress));
            let share = || progress.next.load(Ordering::Relaxed).min(tasks) as f64 / tasks as f64;
            let waited = watched(threads, crew.watch, share, move || pass.work(tasks, &known, None));
            // The threads are abandoned. Each ends before its next tile or call.
            if waited.is_err() {
                progress.stopped.store(true, Ordering::Relaxed);
            }
            waited?;
        } else {
            thread::scope(|scope| {
                for _ in 1..threads {
                    scope.spawn(|| self.work(tasks, &progress, None));
                }
                self.work(tasks, &progress, Some(crew.watch));
            });
        }
        progress.failed.lock().unwrap_or_else(PoisonError::into_inner).take().map_or(Ok(()), Err)
    }

    /// Runs tasks until none is left. An error stops all threads.
    fn work(&self, tasks: usize, progress: &PassProgress, watch: Option<&dyn ComputeObserver>) {
        if let Err(error) = self.run_tasks(tasks, progress, watch) {
            progress.stopped.store(true, Ordering::Relaxed);
            progress.failed.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(error);
        }
    }

    fn run_tasks(
        &self,
        tasks: usize,
        progress: &PassProgress,
        watch: Option<&dyn ComputeObserver>,
    ) -> Result<(), ComputeError> {
        // Both outlive a task, so that a thread reuses its buffers.
        let mut frame = None;
        let mut functions = Vec::new();
        let mut looked = Instant::now();
        let mut tiles = 0_u32;
        let mut pause = |done: usize| {
            if progress.stopped.load(Ordering::Relaxed) {
                return Err(None);
            }
            tiles += 1;
            // Read the clock only every eighth time: that takes as long as a small tile.
            if tiles.is_multiple_of(8)
                && let Some(watch) = watch
                && looked.elapsed() > LOOK
            {
                looked = Instant::now();
                watch
                    .on_progress(done as f64 / tasks.max(1) as f64)
                    .map_err(|failure| Some(ComputeError::Failed(failure)))?;
            }
            Ok(())
        };
        loop {
            let task = progress.next.fetch_add(1, Ordering::Relaxed);
            if task >= tasks {
                return Ok(());
            }
            match self.task(task, &mut frame, &mut functions, &mut pause) {
                Ok(()) => {}
                Err(None) => return Ok(()), // another thread reports the error
                Err(Some(error)) => return Err(error),
            }
        }
    }

    /// Runs a task. `frame` has the number of the last program, and its buffers.
    fn task<'a>(
        &'a self,
        task: usize,
        frame: &mut Option<(usize, TileProgram<'a>)>,
        functions: &mut SiteResults,
        pause: &mut dyn FnMut(usize) -> Result<(), Option<ComputeError>>,
    ) -> Result<(), Option<ComputeError>> {
        let region = region(&self.cuts, task);
        if !self.piece.sites.is_empty() && region.iter().all(|range| !range.is_empty()) {
            pause(task)?;
            // The results of the last task are freed only now. Otherwise the allocator would give their pages back
            // to the system, and getting them again takes as long as a simple function.
            *functions = called(&self.piece.sites, &self.piece.shape, &region).map_err(Some)?;
        }
        // Cells belong to the task and not to the thread, so the result does not depend on which thread takes
        // which task.
        let mut states: Vec<SinkState> =
            self.sinks.iter().map(|sink| SinkState::new(sink, task, &region, &self.piece.shape)).collect();
        for (number, (within, program)) in self.piece.programs.iter().enumerate() {
            let region = common(&region, within);
            if region.iter().any(Range::is_empty) {
                continue;
            }
            if frame.as_ref().is_none_or(|(last, _)| *last != number) {
                let bytes = ByteCount(program.widths.iter().sum::<usize>() * super::program::TILE);
                let no_memory = || ComputeError::NoMemory(bytes, "tiles".into());
                *frame = Some((number, TileProgram::new(program).ok_or_else(no_memory).map_err(Some)?));
            }
            let Some((_, frame)) = frame else { continue };
            let size = |place: usize| program.sizes[program.results[place]];
            each_tile::<Option<ComputeError>>(&region, &program.tile, |tile| {
                pause(task)?;
                // If the tile is contiguous in the output, the last loop writes there, and nothing has to be
                // copied.
                let direct = match &self.sinks[0] {
                    Sink::Write(output) => dense_place(output, tile, &self.piece.shape, size(0)),
                    _ => None,
                };
                frame.run(tile, direct, functions);
                for (place, (sink, state)) in self.sinks.iter().zip(&mut states).enumerate() {
                    let found = frame.result(place, tile.count());
                    sink.take(found, tile, &self.piece.shape, size(place), state);
                }
                Ok(())
            })?;
        }
        for (sink, state) in self.sinks.iter().zip(states) {
            if let Sink::Fold(folding) = sink {
                let mut cells = folding.cells.lock().unwrap_or_else(PoisonError::into_inner);
                cells.waiting += state.cells.len();
                cells.of_tasks[task] = Some(state.cells);
                // A scan needs the sums of each task, so its cells are never merged.
                if cells.waiting > CELLS && !folding.keeps_cells {
                    folding.merge(&self.piece.shape, &self.cuts, &mut cells);
                }
            }
        }
        Ok(())
    }

    /// Returns the greatest memory that functions need for one task: their results and their inputs.
    pub(super) fn task_bytes(&self) -> usize {
        let task: Vec<Range<usize>> = self
            .cuts
            .iter()
            .map(|cuts| {
                let longest = cuts.windows(2).max_by_key(|pair| pair[1] - pair[0]);
                longest.map_or(0..0, |pair| pair[0]..pair[1])
            })
            .collect();
        bytes(&self.piece.sites, &task)
    }
}

/// Returns the address of a tile in the output if the tile is contiguous there.
fn dense_place(output: &Buffer, tile: &Tile, shape: &[usize], size: usize) -> Option<*mut u8> {
    let (mut dense, mut offset, mut next) = (1, 0, 1);
    for ((start, length), all) in tile.start.iter().zip(&tile.lengths).zip(shape).rev() {
        if *length > 1 && dense != next {
            return None;
        }
        offset += start * next;
        dense *= length;
        next *= all;
    }
    // SAFETY: the tile lies in the result.
    Some(unsafe { output.start().add(offset * size) })
}

/// The state that one task keeps for a sink.
#[derive(Default)]
struct SinkState {
    cells: Vec<u64>,
    /// The number of cells in a plane.
    plane: usize,
    /// For each axis, the distance between the cells of neighbouring elements; 0 for a reduced axis.
    steps: Vec<isize>,
    /// For each axis, the distance between neighbours among the elements that are reduced into one cell.
    places: Vec<isize>,
    start: Vec<usize>,
}

impl SinkState {
    fn new(sink: &Sink, task: usize, region: &[Range<usize>], shape: &[usize]) -> Self {
        let is_reduced = |dim: usize| match sink {
            Sink::Write(_) => false,
            Sink::Fold(folding) => folding.reduced[dim],
            Sink::Scan { axis, .. } => dim == *axis,
        };
        let plane = (0..region.len()).filter(|dim| !is_reduced(*dim)).map(|dim| region[dim].len()).product();
        let cells = match sink {
            Sink::Write(_) => return Self::default(),
            Sink::Fold(folding) => folding.empty_cells(plane),
            Sink::Scan { carries, .. } => carries[task].clone(),
        };
        let (mut steps, mut places) = (vec![0; shape.len()], vec![0; shape.len()]);
        let (mut step, mut place) = (1, 1);
        for dim in (0..shape.len()).rev() {
            if is_reduced(dim) {
                places[dim] = place;
                place *= shape[dim] as isize;
            } else {
                steps[dim] = step;
                step *= region[dim].len() as isize;
            }
        }
        Self { cells, plane, steps, places, start: region.iter().map(|range| range.start).collect() }
    }
}

impl Sink {
    fn take(&self, found: *const u8, tile: &Tile, shape: &[usize], size: usize, state: &mut SinkState) {
        match self {
            Self::Write(output) => {
                // The last loop has written the tile to its place already.
                if dense_place(output, tile, shape, size) == Some(found.cast_mut()) {
                    return;
                }
                // SAFETY: the tile lies in the result, and no other task writes there.
                unsafe { tile.copy(found, output.start(), iter::repeat(0), &strides(shape, size), size) }
            }
            Self::Fold(folding) => folding.take(found, tile, size, state),
            Self::Scan { fold, dtype, axis, output, .. } => {
                // One loop for each operation: a choice for each element would cost more than the addition.
                let scan = match (*dtype == DType::F64, *fold == Fold::Product) {
                    (false, false) => scan::<false, false>,
                    (false, true) => scan::<false, true>,
                    (true, false) => scan::<true, false>,
                    (true, true) => scan::<true, true>,
                };
                // SAFETY: each place of the result belongs to one task, and all have eight bytes.
                unsafe { scan(*axis, found, output.start(), tile, shape, state) }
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
    place_step: isize,
}

impl Folding {
    /// Returns the state of a reduction of `input` by this many tasks.
    pub(super) fn new(
        fold: Fold,
        input: DType,
        reduced: Vec<bool>,
        tasks: usize,
    ) -> Result<Self, ComputeError> {
        let folder = fold.folder(input).ok_or(ComputeError::Internal("there is no such reduction"))?;
        let cells = Mutex::new(TaskCells { of_tasks: vec![None; tasks], ..TaskCells::default() });
        Ok(Self { fold, folder, reduced, keeps_cells: false, cells })
    }

    /// Returns this many cells without any elements, plane by plane.
    fn empty_cells(&self, count: usize) -> Vec<u64> {
        let words = &self.folder.initial[..self.folder.planes];
        words.iter().flat_map(|word| iter::repeat_n(*word, count)).collect()
    }

    fn take(&self, found: *const u8, tile: &Tile, size: usize, state: &mut SinkState) {
        let mut groups: SmallVec<[AxisGroup; 4]> = SmallVec::new();
        let (mut cell, mut place) = (0, 0);
        for (dim, length) in tile.lengths.iter().copied().enumerate() {
            let is_reduced = self.reduced[dim];
            cell += (tile.start[dim] - state.start[dim]) as isize * state.steps[dim];
            let place_step = state.places[dim];
            place += tile.start[dim] as isize * place_step;
            // An axis of length one needs no loop, and must not keep its neighbours from merging.
            if length == 1 {
                continue;
            }
            let group = AxisGroup { length, is_reduced, cell_step: state.steps[dim], place_step };
            // Axes merge into one longer loop if their cells follow without a gap, and for an index their
            // places too.
            let times = length as isize;
            match groups.last_mut() {
                Some(last)
                    if last.is_reduced == is_reduced
                        && last.cell_step == group.cell_step * times
                        && (!self.fold.is_place() || last.place_step == place_step * times) =>
                {
                    *last = AxisGroup { length: last.length * length, ..group };
                }
                _ => groups.push(group),
            }
        }
        // The loop for kept elements needs cells that are neighbours. They are not where a tile has a single element
        // along the last axis, as at the end of 33 columns: then it goes from element to element.
        let is_row = groups.last().is_some_and(|last| last.is_reduced || last.cell_step == 1);
        let inner = if is_row { groups.pop() } else { None };
        let inner = inner.unwrap_or(AxisGroup { length: 1, is_reduced: true, cell_step: 0, place_step: 1 });
        let kernel = if inner.is_reduced { self.folder.run } else { self.folder.rows };
        let mut at: SmallVec<[usize; 4]> = smallvec![0; groups.len()];
        let mut element = found;
        'rows: loop {
            let place_words = [place as i64, inner.place_step as i64];
            let inputs = [
                Operand { start: element, is_scalar: false },
                Operand { start: place_words.as_ptr().cast(), is_scalar: false },
            ];
            let start = state.cells.as_mut_ptr();
            let planes = [0, 1, 2].map(|plane| {
                // A kernel ignores the planes that it does not have; they repeat the last one to stay in
                // bounds.
                let plane = plane.min(self.folder.planes - 1);
                start.wrapping_add(plane * state.plane).wrapping_offset(cell).cast::<u8>()
            });
            // SAFETY: the tile has `inner.length` elements from here on, and the task a cell for each that is
            // kept.
            unsafe { kernel(&inputs, &planes, inner.length) }
            element = element.wrapping_add(inner.length * size);
            for (axis, group) in groups.iter().enumerate().rev() {
                at[axis] += 1;
                cell += group.cell_step;
                place += group.place_step;
                if at[axis] < group.length {
                    continue 'rows;
                }
                cell -= group.cell_step * group.length as isize;
                place -= group.place_step * group.length as isize;
                at[axis] = 0;
            }
            return;
        }
    }

    /// Returns the result of each cell as one word.
    pub(super) fn words(&self, cells: &[u64]) -> Vec<u64> {
        let plane = cells.len() / self.folder.planes;
        let word =
            |place: usize, at: usize| if at < self.folder.planes { cells[at * plane + place] } else { 0 };
        (0..plane)
            .map(|place| (self.folder.result)([word(place, 0), word(place, 1), word(place, 2)]))
            .collect()
    }

    /// Merges the cells of all tasks, and writes the results to `output`.
    pub(super) fn finish(&self, shape: &[usize], cuts: &[Vec<usize>], output: &Buffer) {
        let mut cells = self.cells.lock().unwrap_or_else(PoisonError::into_inner);
        self.merge(shape, cuts, &mut cells);
        let words = self.words(&cells.merged);
        // SAFETY: the result has room for as many words.
        unsafe { std::ptr::copy_nonoverlapping(words.as_ptr(), output.start().cast(), words.len()) }
    }

    /// Merges the cells of finished tasks, always in the order of tasks: those after an unfinished one wait.
    fn merge(&self, shape: &[usize], cuts: &[Vec<usize>], found: &mut TaskCells) {
        let length = |dim: usize, length: usize| if self.reduced[dim] { 1 } else { length };
        let lengths: Vec<usize> = shape.iter().enumerate().map(|(dim, all)| length(dim, *all)).collect();
        let size: usize = lengths.iter().product();
        let outer = strides(&lengths, 1);
        let planes = self.folder.planes;

        if found.merged.is_empty() {
            found.merged = self.empty_cells(size);
        }
        // Floating-point addition is not associative, so any other order could change the last bits.
        while let Some(cells) = found.of_tasks.get_mut(found.next).and_then(Option::take) {
            let region = region(cuts, found.next);
            found.next += 1;
            found.waiting -= cells.len();
            let plane = cells.len() / planes;
            let inner: Vec<usize> =
                region.iter().enumerate().map(|(dim, range)| length(dim, range.len())).collect();
            // A task's cells are a box of the result, which is contiguous only along its last axis.
            let row = inner.last().copied().unwrap_or(1);
            let rows: Vec<Range<usize>> = inner.iter().map(|length| 0..*length).collect();
            let mut steps = vec![1; inner.len()];
            if let Some(last) = steps.last_mut() {
                *last = row;
            }
            let mut done = 0;
            let _ = each_tile::<()>(&rows, &steps, |tile| {
                let places = tile.start.iter().enumerate().map(|(dim, at)| {
                    let start = if self.reduced[dim] { 0 } else { region[dim].start };
                    (start + at) as isize * outer[dim]
                });
                let place = places.sum::<isize>() as usize;
                let from = [0, 1, 2].map(|at| {
                    let start = cells[at.min(planes - 1) * plane + done..].as_ptr();
                    Operand { start: start.cast(), is_scalar: false }
                });
                let start = found.merged.as_mut_ptr();
                let into =
                    [0, 1, 2].map(|at| start.wrapping_add(at.min(planes - 1) * size + place).cast::<u8>());
                // SAFETY: both have a row of `row` cells from here on.
                unsafe { (self.folder.merge)(&from, &into, row) }
                done += row;
                Ok(())
            });
        }
    }
}

/// Returns the sum or the product of two words of type `dtype`.
#[inline(always)]
pub(super) fn joined(fold: Fold, dtype: DType, a: u64, b: u64) -> u64 {
    match (dtype, fold) {
        (DType::F64, Fold::Product) => (f64::from_bits(a) * f64::from_bits(b)).to_bits(),
        (DType::F64, _) => (f64::from_bits(a) + f64::from_bits(b)).to_bits(),
        // In two's complement, signed and unsigned integers have the same sums and products.
        (_, Fold::Product) => a.wrapping_mul(b),
        _ => a.wrapping_add(b),
    }
}

/// Writes the cumulative sums or products of a tile, which continue those in the task's state.
///
/// # Safety
/// `found` has the elements of a tile, and `output` those of the whole array, of eight bytes each.
unsafe fn scan<const IS_FLOAT: bool, const IS_PRODUCT: bool>(
    axis: usize,
    found: *const u8,
    output: *mut u8,
    tile: &Tile,
    shape: &[usize],
    state: &mut SinkState,
) {
    let dtype = if IS_FLOAT { DType::F64 } else { DType::I64 };
    let fold = if IS_PRODUCT { Fold::Product } else { Fold::Sum };
    let outer = strides(shape, 1);
    let inner = strides(&tile.lengths, 1);
    let mut lanes: Vec<Range<usize>> = tile.lengths.iter().map(|length| 0..*length).collect();
    lanes[axis] = 0..1;
    let ones = vec![1; lanes.len()];
    let _ = each_tile::<()>(&lanes, &ones, |lane| {
        let (mut from, mut to, mut cell) = (0, 0, 0);
        for (dim, at) in lane.start.iter().enumerate() {
            from += *at as isize * inner[dim];
            to += (tile.start[dim] + at) as isize * outer[dim];
            cell += (tile.start[dim] - state.start[dim] + at) as isize * state.steps[dim];
        }
        let cell = &mut state.cells[cell as usize];
        let mut total = *cell; // in a register: each addition waits for the one before it
        for k in 0..tile.lengths[axis] as isize {
            // SAFETY: as the caller promises.
            unsafe {
                let next = found.cast::<u64>().offset(from + k * inner[axis]).read_unaligned();
                total = joined(fold, dtype, total, next);
                output.cast::<u64>().offset(to + k * outer[axis]).write(total);
            }
        }
        *cell = total;
        Ok(())
    });
}
