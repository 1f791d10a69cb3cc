//! Runs passes. A box is divided into tasks, and each thread takes its next task from a shared counter.

#![forbid(unsafe_code)]
#![expect(
    clippy::disallowed_methods,
    reason = "this is the driver: its threads work, and one of them looks at the clock"
)]

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;
use std::{iter, thread};

use super::boxes::{Bounds, Cuts, box_count, common, region};
use super::budget::{ComputeBudget, Reserved};
use super::cache::ChunkCache;
use super::error::{ComputeError, Result};
use super::frame::{TileProgram, each_tile};
use super::grid::{ends, largest, refined};
use super::merge::Unmerged;
use super::program::{ChunkedArrays, Program, ProgramPiece, SiteResults};
use super::schedule::{BatchOrder, Pass};
use super::settings::{ComputeObserver, SolveSettings};
use super::sink::{Sink, SinkState};
use super::workers::{PROGRESS_INTERVAL, watched};

/// The minimum number of words that justifies a separate task.
const TASK: usize = 1 << 16;
/// The maximum number of tasks in a pass without functions.
const TASKS: usize = 128;
/// The number of elements that NumPy's functions receive at a time.
const CALL: usize = 1 << 17;
/// The last axis is split into at most `length / ROW` parts, rounded up. Tasks need long rows, because the
/// CPU prefetches only within a row.
pub(super) const ROW: usize = 4096;

/// The maximum number of elements in a chunk-aligned task, unless the chunks themselves are larger. The limit
/// is needed because a broadcast or a shuffle may leave the grid's boundaries far apart.
const GRID_TASK: usize = 1 << 21;

/// The bytes of a reduction's cells that may always wait for an earlier task, if the budget has room.
const BACKLOG: usize = 16 << 20;

/// Returns the task boundaries for programs that read chunks. `grid` holds the chunk boundaries.
pub(super) fn cuts_on_grid(piece: &ProgramPiece, grid: &Cuts) -> Cuts {
    let calls = piece.sites.iter().map(|site| site.node.as_call()).filter(|call| call.has_chunks());
    let chunk = calls.map(|call| largest(&call.cuts)).max().unwrap_or(0);
    // A single chunk is divided into smaller tasks, so that all threads have work.
    refined(grid.clone(), if box_count(grid) == 1 { GRID_TASK / 4 } else { GRID_TASK.max(2 * chunk) })
}

/// Returns the task boundaries for programs that read no chunks. The boundaries do not depend on the number
/// of threads, so that sums are always bit-identical. The axis `whole` is not divided. The last axis is
/// divided into at most `length / row` parts, rounded up.
pub(super) fn cuts(piece: &ProgramPiece, reduced: &[bool], whole: Option<usize>, row: usize) -> Cuts {
    let shape = &piece.shape;
    let mut cuts = ends(shape);
    let size = piece.elements();
    if size == 0 {
        return cuts;
    }
    let task = TASK * piece.programs[0].density();
    let mut left = if piece.sites.is_empty() { (size / task).clamp(1, TASKS) } else { size.div_ceil(CALL) };
    // Cut the outer axes only at tile boundaries. If an input is transposed, a partial tile wastes cache lines.
    let tile = piece.programs[0].tile(&piece.programs[0].within);
    // Split the non-reduced axes before the reduced ones. If a reduced axis is split, the tasks' results have
    // to be merged.
    let wanted = left;
    for wants_reduced in [false, true] {
        // Twice as many tasks are not worth that merge, if there are many already.
        if wants_reduced && left <= 2 && wanted >= TASKS / 4 {
            break;
        }
        for (dim, length) in shape.iter().enumerate() {
            if left <= 1 || reduced[dim] != wants_reduced || whole == Some(dim) {
                continue;
            }
            let is_last = dim + 1 == shape.len();
            if is_last && piece.needs_whole_rows() {
                continue;
            }
            let unit = if is_last { 1 } else { tile[dim] };
            let units = length.div_ceil(unit);
            let pieces = left.min(if is_last { length.div_ceil(row) } else { units });
            cuts[dim] = (0..=pieces).map(|piece| (piece * units / pieces * unit).min(*length)).collect();
            left = left.div_ceil(pieces);
        }
    }
    cuts
}

/// Runs the passes of one computation.
pub(super) struct Runner<'a> {
    pub(super) settings: SolveSettings<'a>,
    pub(super) budget: Arc<ComputeBudget>,
    pub(super) cache: Arc<ChunkCache>,
}

impl Runner<'_> {
    /// Spills the cached chunks for which the budget has no room any more.
    pub(super) fn trim_cache(&self) -> Result<()> {
        self.cache.limit(self.budget.room_for_chunks())
    }

    /// Runs a pass that calls no external function, and returns the pass. The calling thread also runs tasks,
    /// because it can still check for cancellation after each tile.
    pub(super) fn run_loops(&self, pass: Pass) -> Result<Pass> {
        self.trim_cache()?;
        let tasks = box_count(&pass.cuts);
        // Starting a thread costs as much as a few hundred thousand additions, so first estimate the work as
        // elements times steps. Constants are not loaded per element, so they do not count as steps. A pass
        // that reads only constants still writes or reduces each element, which counts as a quarter of a step.
        let steps = |program: &Program| {
            let constants = program.leaves.iter().filter(|leaf| leaf.is_constant()).count();
            program.steps.len().saturating_sub(constants)
        };
        let steps = pass.piece.programs.iter().map(steps).max().unwrap_or(0);
        let size = pass.piece.elements();
        let work = size.saturating_mul(steps).max(size / 4);
        let cell_bytes = pass.cell_bytes();
        let fitting = self.budget.left() / cell_bytes.max(1);
        let threads = if work < 1 << 19 { 1 } else { self.settings.threads.min(tasks).min(fitting) };
        let backlog =
            self.backlog(threads * cell_bytes, self.budget.left().saturating_sub(threads * cell_bytes));
        let mut batch =
            Batch::new(vec![pass], (0..tasks).map(|task| (0, task)).collect(), &self.cache, backlog);
        thread::scope(|scope| {
            for _ in 1..threads {
                scope.spawn(|| batch.work(None));
            }
            batch.work(Some(self.settings.watch));
        });
        batch.outcome().map(|()| batch.passes.remove(0))
    }

    /// Runs passes that call functions. A function cannot be interrupted, so the calling thread runs no tasks and only
    /// waits.
    pub(super) fn run_calls(
        &self,
        passes: Vec<Pass>,
        order: BatchOrder,
        arrays: ChunkedArrays,
    ) -> Result<()> {
        let cell_bytes = passes.iter().map(Pass::cell_bytes).max().unwrap_or(0);
        let (threads, _working) = self.reserve_threads(&order, cell_bytes)?;
        self.trim_cache()?;
        let ahead = (self.budget.left() / 2 / order.task_bytes.max(1)).min(threads);
        self.cache.expect(order.chunks, arrays, ahead);
        let backlog = self.backlog(threads * cell_bytes, self.budget.left());
        let batch = Arc::new(Batch::new(passes, order.tasks, &self.cache, backlog));
        if self.settings.threads == 0 {
            batch.work(Some(self.settings.watch));
        } else {
            let jobs = iter::repeat_n(Arc::clone(&batch), threads).map(|batch| move || batch.work(None));
            let share = || batch.begun() as f64 / batch.tasks.len() as f64;
            // After an error, the caller does not wait for the threads. Each one stops before its next tile or call.
            watched(jobs, self.settings.wrapper, self.settings.watch, share).inspect_err(|_| batch.stop())?;
        }
        // Clear the cache's schedule. Its compiled programs would prevent earlier results from being freed.
        self.cache.expect(VecDeque::new(), BTreeMap::new(), 0);
        batch.outcome()
    }

    /// Returns the number of threads for a batch, and reserves the memory of their tasks. Each task of a reduction also
    /// needs `cell_bytes`.
    pub(super) fn reserve_threads(&self, order: &BatchOrder, cell_bytes: usize) -> Result<(usize, Reserved)> {
        let SolveSettings { threads, remote_threads, .. } = self.settings;
        // Fail if there is not even memory for one task's blocks. A single thread runs even if its cells do not fit.
        drop(self.budget.reserve(order.task_bytes, "a block with its inputs")?);
        let task_bytes = (order.task_bytes + cell_bytes).max(1);
        // Limit the number of threads that wait for the network, so that the chunks they fetch do not fill the memory.
        let waiting = remote_threads.min(self.budget.room_for_chunks() / task_bytes);
        let wanted = if order.is_remote { threads.max(waiting) } else { threads };
        let threads = wanted.min(order.tasks.len()).min(self.budget.left() / task_bytes).max(1);
        let bytes = ((order.task_bytes + cell_bytes) * threads).min(self.budget.left());
        Ok((threads, self.budget.reserve(bytes, "blocks")?))
    }

    /// Returns the backlog for threads whose tasks have `running` bytes of cells in all. Each thread may get two tasks
    /// ahead, within a quarter of the `free` bytes. The rest of these is for chunks.
    fn backlog(&self, running: usize, free: usize) -> Arc<Unmerged> {
        Unmerged::new((2 * running).max(BACKLOG).min(free.min(self.budget.left_in_machine()) / 4))
    }
}

/// Passes that run together, and the state that their threads share.
struct Batch {
    passes: Vec<Pass>,
    tasks: Vec<(usize, usize)>,
    cache: Arc<ChunkCache>,
    backlog: Arc<Unmerged>,
    /// The index of the next task. `next` and `stopped` need only relaxed ordering: the batch waits for all
    /// threads before it ends, and that wait makes their results visible.
    next: AtomicUsize,
    stopped: AtomicBool,
    failed: Mutex<Option<ComputeError>>,
}

/// The buffers of a thread, which outlive its tasks.
#[derive(Default)]
struct ThreadBuffers<'a> {
    /// The program that this thread ran last, as `[pass index, program index]`, and its buffers.
    frame: Option<([usize; 2], TileProgram<'a>)>,
    results: SiteResults,
}

impl Batch {
    fn new(
        mut passes: Vec<Pass>,
        tasks: Vec<(usize, usize)>,
        cache: &Arc<ChunkCache>,
        backlog: Arc<Unmerged>,
    ) -> Self {
        for pass in passes.iter_mut().filter(|pass| matches!(pass.sinks[..], [Sink::Write(_)])) {
            pass.piece.programs.iter_mut().for_each(Program::enlarge_tiles);
        }
        let (next, stopped, failed) = Default::default();
        Self { passes, tasks, cache: Arc::clone(cache), backlog, next, stopped, failed }
    }

    /// Returns the number of tasks that threads have taken.
    fn begun(&self) -> usize {
        self.next.load(Ordering::Relaxed).min(self.tasks.len())
    }

    fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
        self.cache.stop();
    }

    fn outcome(&self) -> Result<()> {
        self.failed.lock().unwrap_or_else(PoisonError::into_inner).take().map_or(Ok(()), Err)
    }

    /// Runs tasks until none is left. An error stops all threads.
    fn work(&self, watch: Option<&ComputeObserver<'_>>) {
        if let Err(error) = self.run_tasks(watch) {
            // Record the error before stopping the other threads. Otherwise their `Stopped` could be recorded instead.
            self.failed.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(error);
            self.stop();
        }
    }

    fn run_tasks(&self, watch: Option<&ComputeObserver<'_>>) -> Result<()> {
        let mut buffers = ThreadBuffers::default();
        let mut looked = Instant::now();
        let mut tiles = 0_u32;
        let mut pause = || {
            if self.stopped.load(Ordering::Relaxed) {
                return Err(ComputeError::Stopped);
            }
            tiles += 1;
            // Read the clock only for every eighth tile, because reading it takes as long as computing a small tile.
            if tiles.is_multiple_of(8)
                && let Some(watch) = watch
                && looked.elapsed() > PROGRESS_INTERVAL
            {
                looked = Instant::now();
                watch((self.begun() - 1) as f64 / self.tasks.len() as f64)?;
            }
            Ok(())
        };
        loop {
            while !self.backlog.wait_for_room(PROGRESS_INTERVAL) {
                pause()?;
            }
            let next = self.tasks.get(self.next.fetch_add(1, Ordering::Relaxed));
            let Some((pass, task)) = next else { return Ok(()) };
            self.run_task(*pass, *task, &mut buffers, &mut pause)?;
        }
    }

    fn run_task<'a>(
        &'a self,
        pass: usize,
        task: usize,
        buffers: &mut ThreadBuffers<'a>,
        pause: &mut dyn FnMut() -> Result<()>,
    ) -> Result<()> {
        let Pass { piece, cuts, sinks } = &self.passes[pass];
        let region = region(cuts, task);
        if !piece.sites.is_empty() {
            pause()?;
            // Free the previous task's results only after this call. If they were freed earlier, the allocator would
            // return their pages to the OS. Faulting the pages back in takes as long as calling a simple function.
            buffers.results = piece.call_sites(&region, self.cache.reader())?;
        }
        let tile_of = |program: &Program, region: &Bounds| {
            let tile = program.tile(region);
            let [sink] = &sinks[..] else { return tile };
            sink.larger_tile(&tile, region, &piece.shape)
                .filter(|larger| program.reads_in_place(larger))
                .unwrap_or(tile)
        };
        let tile = match &piece.programs[..] {
            [program] if !region.iter().any(Range::is_empty) => Some(tile_of(program, &region)),
            _ => None,
        };
        // Each task has its own accumulators, so the result does not depend on which thread runs the task.
        let mut states: Vec<_> = sinks
            .iter()
            .map(|sink| SinkState::new(sink, task, &region, &piece.shape, tile.as_deref()))
            .collect();
        for (number, program) in piece.programs.iter().enumerate() {
            let region = common(&region, &program.within);
            if region.iter().any(Range::is_empty) {
                continue;
            }
            if buffers.frame.as_ref().is_none_or(|(last, _)| *last != [pass, number]) {
                let bytes = program.widths.iter().sum::<usize>() * program.capacity;
                let frame =
                    TileProgram::new(program).ok_or_else(|| ComputeError::no_memory(bytes, "tiles"))?;
                buffers.frame = Some(([pass, number], frame));
            }
            let Some((_, frame)) = &mut buffers.frame else { continue };
            let size = |result: usize| program.sizes[program.results[result]];
            each_tile(&region, &tile_of(program, &region), |tile| {
                pause()?;
                // If the tile is contiguous in the output, the program's last step writes directly to the
                // output, which saves a copy.
                let direct = match &sinks[0] {
                    Sink::Write(output) => {
                        tile.dense_address(output.start(), iter::repeat(0), &piece.shape, size(0))
                    }
                    _ => None,
                };
                frame.run(tile, direct, &buffers.results);
                for (result, (sink, state)) in sinks.iter().zip(&mut states).enumerate() {
                    let sums = program.summed.get(&result).map(|summed| tile.summed(*summed));
                    let tile = sums.as_ref().unwrap_or(tile);
                    sink.take(frame.result(result, tile.count()), tile, size(result), state);
                }
                Ok::<(), ComputeError>(())
            })?;
        }
        for (sink, state) in sinks.iter().zip(states) {
            if let Sink::Fold(folding) = sink {
                folding.end_task(cuts, task, state, &self.backlog);
            }
        }
        Ok(())
    }
}
