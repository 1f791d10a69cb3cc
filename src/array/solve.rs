//! The scheduler: it divides expressions into passes over memory, and runs the passes in order.
//!
//! Elementwise operations share one pass, however many there are. A reduction ends a pass, and all
//! expressions that need its result are computed in later passes. Reductions over the same boxes share a pass.
//! If the expressions call users' functions, the scheduler first does a dry run of the whole computation: see
//! [`super::schedule`].

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{mem, slice};

use super::boxes::{Cuts, Region, box_count, whole};
use super::budget::{ComputeBudget, Reserved, machine_memory};
use super::cache::ChunkCache;
use super::compile::PinnedExpression;
use super::dots::Summed;
use super::dtype::DType;
use super::error::{ComputeError, Result, with_unit};
use super::expression::{Call, Expression, ExpressionNode, FinishedResults, Op, memory_of};
use super::fold::Fold;
use super::grid::Grids;
use super::loops::with_loops;
use super::memory::{Block, Buffer, ElementMemory, new_block, strides};
use super::merge::Merger;
use super::need::{clipped, read_of_input};
use super::plan::{ArrayPlan, ends_a_pass};
use super::program::{ChunkedArray, ChunkedArrays, LeafSource, ProgramPiece, RowOperation, Step};
use super::rewrite::deduplicated;
use super::rows::{MANY_SCANS, fuse_rows};
use super::run::{ROW, Runner, cuts, cuts_on_grid};
use super::schedule::{Pass, Schedule, counted};
use super::settings::SolveSettings;
use super::sink::{Folding, Sink};
use super::spill::buffer_in_file;
use super::split::split;
use super::ufunc::ElementLoop;
use super::view::Axis;
use super::workers::{watched, with_deep_stack};

/// The most chunks that one pass may read. The dry run keeps a record of each.
const MAX_CHUNKS: usize = 20_000_000;

/// Computes expressions together, so that shared inputs are read only once.
pub fn compute(roots: &[Expression], settings: SolveSettings<'_>) -> Result<Vec<Block>> {
    with_plan(roots, settings, |plan, settings| {
        let mut schedule = Schedule::default();
        if plan.needs.is_some() {
            let unlimited = SolveSettings { limit: None, spills_results: true, ..settings };
            schedule = Solver::new(plan, unlimited, schedule, true).solve()?.schedule;
        }
        let done = Solver::new(plan, settings, schedule, false).solve()?.done;
        Ok(plan.roots.iter().map(|root| root.block(done[&Arc::as_ptr(root)].clone())).collect())
    })
}

/// Computes an expression without starting threads, as is required inside a function on blocks.
pub fn compute_block(expression: Expression) -> Result<Block> {
    if let Op::Memory(memory) = &expression.op {
        return Ok(expression.block(memory.clone()));
    }
    // The enclosing pass already uses all threads and handles signals.
    Ok(compute(&[expression], SolveSettings::default())?.remove(0))
}

/// Describes the passes that [`compute`] would run, the chunks that it would fetch, and its peak memory use.
/// Computes nothing.
pub fn explain(roots: &[Expression]) -> Result<String> {
    with_plan(roots, SolveSettings { threads: 1, ..SolveSettings::default() }, |plan, settings| {
        let mut solver = Solver::new(plan, settings, Schedule::for_explaining(), true);
        solver.notes = Some(Vec::new());
        let Solver { notes, schedule, runner, .. } = solver.solve()?;
        let passes = notes.iter().flatten().zip(1..).map(|(note, number)| format!("{number}. {note}"));
        let peak = with_unit(runner.budget.peak.load(Ordering::Relaxed));
        let memory = format!("memory: at most {peak}, with the results");
        Ok(passes.chain(schedule.describe()).chain([memory]).collect::<Vec<_>>().join("\n"))
    })
}

/// Plans a computation, and passes the plan to `body`. Both run on a stack large enough for the expressions.
fn with_plan<T: Send>(
    roots: &[Expression],
    settings: SolveSettings<'_>,
    body: impl FnOnce(&ArrayPlan, SolveSettings<'_>) -> Result<T> + Send,
) -> Result<T> {
    let roots = with_loops(roots);
    let depth = roots.iter().map(|root| root.depth).max().unwrap_or(0);
    with_deep_stack(depth, settings.watch, |watch| {
        // Limit optional intermediate results to `room` bytes, so that the required results still fit in memory.
        let room = (settings.limit.unwrap_or(usize::MAX) / 2).min(machine_memory() / 8);
        let roots = fuse_rows(split(&deduplicated(&roots), room, compute_block));
        body(&ArrayPlan::new(&roots, room, Some(compute_block)), SolveSettings { watch, ..settings })
    })
}

struct Solver<'a> {
    plan: &'a ArrayPlan,
    runner: Runner<'a>,
    done: FinishedResults,
    reserved: BTreeMap<*const ExpressionNode, Reserved>,
    /// Whether this is a dry run, which only writes the schedule for a second solver to follow.
    is_rehearsal: bool,
    schedule: Schedule,
    grids: Grids,
    /// The pending passes that call functions. They run together, and write their output to `batch_results`.
    /// `arrays` holds the sources and block functions that these passes read.
    batch: Vec<Pass>,
    batch_results: Vec<(*const ExpressionNode, ElementMemory)>,
    arrays: ChunkedArrays,
    /// For [`explain`], a description of each pass.
    notes: Option<Vec<String>>,
    /// The size in bytes of each final result that still needs memory.
    results: BTreeMap<*const ExpressionNode, usize>,
    /// The expressions whose results are stored in files.
    in_files: BTreeSet<*const ExpressionNode>,
}

impl<'a> Solver<'a> {
    fn new(
        plan: &'a ArrayPlan,
        settings: SolveSettings<'a>,
        mut schedule: Schedule,
        is_rehearsal: bool,
    ) -> Self {
        let demands = mem::take(&mut schedule.demands);
        let cache = Arc::new(ChunkCache::new(demands, schedule.has_sources, ChunkedArray::make));
        let result = |root: &Expression| {
            // A reshape reuses the memory of its input.
            let node = if matches!(root.op, Op::Reshape) { &root.inputs[0] } else { root };
            (Arc::as_ptr(node), root.bytes())
        };
        Self {
            plan,
            runner: Runner {
                settings,
                budget: ComputeBudget::new(settings.limit, settings.may_exceed_limit),
                cache,
            },
            done: FinishedResults::new(),
            reserved: BTreeMap::new(),
            is_rehearsal,
            schedule,
            grids: Grids::default(),
            batch: Vec::new(),
            batch_results: Vec::new(),
            arrays: ChunkedArrays::new(),
            notes: None,
            results: plan.roots.iter().filter(|_| !settings.spills_results).map(result).collect(),
            in_files: BTreeSet::new(),
        }
    }

    /// Computes the roots of the plan, and returns the solver with their results in `done`.
    fn solve(mut self) -> Result<Self> {
        let plan = self.plan;
        for (level, results) in plan.levels.iter().enumerate() {
            // Short passes do not report progress, so report it at each level.
            let share = if self.is_rehearsal { 0.0 } else { level as f64 / plan.levels.len() as f64 };
            (self.runner.settings.watch)(share)?;
            self.level(results)?;
            // Free the results that no later level reads.
            let is_read = |node: &*const ExpressionNode| plan.last_read.get(node) > Some(&(level + 1));
            self.done.retain(|node, _| is_read(node));
            self.reserved.retain(|node, _| is_read(node));
        }
        Ok(self)
    }

    /// Computes expressions whose inputs are all ready.
    fn level(&mut self, results: &[Expression]) -> Result<()> {
        // Expressions share a pass if they have the same shape and read the same chunks in the same way.
        let mut passes: Vec<Vec<Expression>> = Vec::new();
        let mut numbers = BTreeMap::new();
        for node in results {
            let has_own_pass = ends_a_pass(&node.op) && !matches!(node.op, Op::Fold(..));
            if has_own_pass || self.is_unneeded(node) {
                self.one(node)?;
                continue;
            }
            let input = input_of_pass(node);
            let region: Vec<_> =
                self.region_of_pass(node).iter().map(|range| [range.start, range.end]).collect();
            let mut reads: BTreeSet<(*const ExpressionNode, Vec<Axis>)> = BTreeSet::new();
            if self.plan.needs.is_some() {
                let sites = self.piece(slice::from_ref(input))?.sites.into_iter();
                let chunked = sites.filter(|site| site.node.as_call().has_chunks());
                reads.extend(chunked.map(|site| (Arc::as_ptr(&site.node), site.axes)));
            }
            let number = *numbers.entry((&input.shape, region, reads)).or_insert(passes.len());
            passes.resize_with(passes.len().max(number + 1), Vec::new);
            passes[number].push(Arc::clone(node));
        }
        for mut jobs in passes {
            jobs.retain(|job| !self.done.contains_key(&Arc::as_ptr(job)));
            if !jobs.is_empty() {
                self.pass(&jobs)?;
            }
        }
        self.run_batch()
    }

    fn is_unneeded(&self, node: &Expression) -> bool {
        // `replace_by_copy` creates `Memory` nodes that are not in the plan, but are needed all the same.
        self.plan.needs.as_ref().is_some_and(|needs| !needs.contains_key(&Arc::as_ptr(node)))
            && !matches!(node.op, Op::Memory(_))
    }

    /// Returns the box that the pass for an expression iterates over.
    fn region_of_pass(&self, node: &Expression) -> Region {
        let needed = self.plan.needs.as_ref().and_then(|needs| needs.get(&Arc::as_ptr(node)));
        let region = needed.and_then(|region| match &node.op {
            Op::Fold(..) | Op::Scan(..) => read_of_input(node, region, 0),
            _ => Some(region.clone()),
        });
        region.unwrap_or_else(|| whole(&input_of_pass(node).shape))
    }

    /// Computes an expression now.
    fn one(&mut self, node: &Expression) -> Result<()> {
        // Run the pending batch first, because it may compute this expression.
        self.run_batch()?;
        match &node.op {
            _ if self.done.contains_key(&Arc::as_ptr(node)) => Ok(()),
            _ if self.is_unneeded(node) => {
                // Compiled programs refer to this expression but never read its elements, so a placeholder is enough.
                let (nothing, _) = new_block(&[], node.dtype)?;
                let memory = nothing.memory.with(nothing.memory.start, vec![0; node.shape.len()]);
                self.done.insert(Arc::as_ptr(node), memory);
                Ok(())
            }
            Op::Scan(fold, axis) => self.scan(node, *fold, *axis),
            Op::Call(call) if call.is_whole() => self.whole(node, call),
            Op::Reshape => self.reshape(node, &node.inputs[0]),
            _ => self.pass(slice::from_ref(node)).and_then(|()| self.run_batch()),
        }
    }

    /// Compiles expressions of the same shape. First computes any inputs that must be in memory.
    fn piece(&mut self, nodes: &[Expression]) -> Result<ProgramPiece> {
        self.summing_piece(nodes, &BTreeMap::new())
    }

    fn summing_piece(
        &mut self,
        nodes: &[Expression],
        summed: &BTreeMap<usize, Summed>,
    ) -> Result<ProgramPiece> {
        // Each failed attempt computes one more input, so the loop ends.
        loop {
            match ProgramPiece::new(nodes, summed, &self.done, &mut self.arrays) {
                Ok(piece) => return Ok(piece),
                Err(PinnedExpression(first)) => self.one(&first)?,
            }
        }
    }

    /// Runs a pass, or adds it to the batch if it calls functions.
    fn pass(&mut self, jobs: &[Expression]) -> Result<()> {
        let inputs: Vec<_> = jobs.iter().map(input_of_pass).cloned().collect();
        let summed = jobs.iter().enumerate().filter_map(|(at, job)| match &job.op {
            Op::Fold(Fold::Sum, reduced) if inputs[at].is_pending_term(&self.done) => {
                Some((at, Summed::of(reduced)?))
            }
            _ => None,
        });
        let summed = summed.collect();
        let piece = self.summing_piece(&inputs, &summed)?;
        let reduces = |job: &Expression, dim: usize| matches!(&job.op, Op::Fold(_, reduced) if reduced[dim]);
        let mut reduced: Vec<_> =
            (0..piece.shape.len()).map(|dim| jobs.iter().any(|job| reduces(job, dim))).collect();
        // If each axis is reduced by some job, divide the longest first. That leaves the fewest cells to merge.
        if !reduced.contains(&false)
            && let Some(longest) = (0..reduced.len()).rev().max_by_key(|dim| piece.shape[*dim])
        {
            reduced[longest] = jobs.iter().all(|job| reduces(job, longest));
        }
        let cuts = clipped(self.cuts(&piece, &inputs, &reduced), &self.region_of_pass(&jobs[0]));
        let tasks = box_count(&cuts);
        if tasks > MAX_CHUNKS && piece.sites.iter().any(|site| site.node.as_call().has_chunks()) {
            return Err(ComputeError::OutOfMemory(format!(
                "this computation needs {tasks} chunks of one array, but the limit is {MAX_CHUNKS}: chunks= is \
                 the length of each chunk, not their number; choose longer chunks, or select a part of the array"
            )));
        }
        let mut sinks = Vec::new();
        let mut results = Vec::new();
        for (at, job) in jobs.iter().enumerate() {
            let output = self.output(job)?;
            results.push((Arc::as_ptr(job), dense(&output, job)));
            sinks.push(match &job.op {
                Op::Fold(fold, reduced) => {
                    let dtype = if summed.contains_key(&at) { DType::F64 } else { inputs[at].dtype };
                    let mut folding = Folding::new(*fold, dtype, reduced.clone(), Some(output));
                    if folding.merges(&cuts) {
                        let (cells, reserved) = self.merged_cells(job.size() * folding.loops.planes * 8)?;
                        folding.reserved = reserved;
                        folding.merger =
                            cells.map(|cells| Box::new(Merger::new(folding.loops, &cuts, reduced, cells)));
                    }
                    Sink::Fold(folding)
                }
                _ => Sink::Write(output),
            });
        }
        let pass = Pass { piece, cuts, sinks };
        self.note(&pass, jobs);
        if pass.piece.sites.is_empty() {
            self.run_loops(pass)?;
            self.done.extend(results);
        } else {
            self.batch.push(pass);
            self.batch_results.extend(results);
        }
        Ok(())
    }

    /// Returns the boundaries of a pass's tasks. If the pass reads chunks, the tasks are aligned with them.
    fn cuts(&mut self, piece: &ProgramPiece, inputs: &[Expression], reduced: &[bool]) -> Cuts {
        let grid = if piece.sites.is_empty() { None } else { self.grids.of(inputs, &self.done) };
        grid.map_or_else(|| cuts(piece, reduced, None, ROW), |grid| cuts_on_grid(piece, &grid))
    }

    fn run_loops(&self, pass: Pass) -> Result<Pass> {
        if self.is_rehearsal { Ok(pass) } else { self.runner.run_loops(pass) }
    }

    /// Runs the passes that call functions.
    fn run_batch(&mut self) -> Result<()> {
        let passes = mem::take(&mut self.batch);
        let arrays = mem::take(&mut self.arrays);
        if passes.is_empty() {
            return Ok(());
        }
        if self.is_rehearsal {
            self.runner.reserve_threads(self.schedule.rehearse(&passes), 0)?;
        } else {
            let tasks: usize = passes.iter().map(|pass| box_count(&pass.cuts)).sum();
            let order = self.schedule.batches.pop_front().filter(|order| order.tasks.len() == tasks);
            let order = order.ok_or(ComputeError::Internal("the passes differ from their rehearsal"))?;
            self.runner.run_calls(passes, order, arrays)?;
        }
        self.done.extend(self.batch_results.drain(..));
        Ok(())
    }

    /// Whether an intermediate buffer must be stored in a file. To stay in memory, it may take at most half of
    /// the free memory. Unless it is tiny, it must also leave a quarter of the memory budget for the tasks.
    fn belongs_in_file(&self, bytes: usize) -> bool {
        let budget = &self.runner.budget;
        let wanted: usize = self.results.values().sum();
        let left = budget.left_in_machine().saturating_sub(wanted);
        bytes > left / 2 || bytes >= 1 << 16 && left - bytes < budget.total() / 4
    }

    /// Allocates a reduction's merged cells (its accumulators): within the memory budget, or else in a file. A dry
    /// run only counts them.
    fn merged_cells(&self, bytes: usize) -> Result<(Option<Buffer>, Option<Reserved>)> {
        let what = "a reduction";
        let mut reserved = None;
        if !self.belongs_in_file(bytes) {
            reserved = Some(self.runner.budget.reserve(bytes, what)?);
        } else if !self.is_rehearsal && bytes >= 1 << 16 {
            // If no file can be created, keep the cells in memory, even though that exceeds the limit.
            if let Ok(cells) = buffer_in_file(bytes) {
                return Ok((Some(cells), None));
            }
        }
        let allocate = || Buffer::new(bytes).ok_or_else(|| ComputeError::no_memory(bytes, what));
        Ok(((!self.is_rehearsal).then(allocate).transpose()?, reserved))
    }

    /// Allocates the memory of a result, and counts it against the budget. An intermediate result is stored
    /// in a file if it would take most of the memory.
    fn output(&mut self, node: &Expression) -> Result<Arc<Buffer>> {
        let bytes = node.bytes();
        let what = format!("an array of shape {:?}", node.shape);
        let is_result = self.results.remove(&Arc::as_ptr(node)).is_some();
        if !is_result && self.belongs_in_file(bytes) {
            self.in_files.insert(Arc::as_ptr(node));
            if !self.is_rehearsal {
                let failed = |error| ComputeError::no_file(&what, bytes, &error);
                return buffer_in_file(bytes).map(Arc::new).map_err(failed);
            }
        } else {
            self.reserve(node, &what)?;
        }
        // A dry run counts the memory against its budget, but does not allocate it.
        let buffer = Buffer::new(if self.is_rehearsal { 0 } else { bytes });
        buffer.map(Arc::new).ok_or_else(|| ComputeError::no_memory(bytes, &what))
    }

    /// Counts the result of `node` against the budget, until the result is freed.
    fn reserve(&mut self, node: &Expression, what: &str) -> Result<()> {
        self.reserved.insert(Arc::as_ptr(node), self.runner.budget.reserve(node.bytes(), what)?);
        Ok(())
    }

    /// Gives a result another shape. This needs no copy, unless a function returned its result in an order
    /// other than C order.
    fn reshape(&mut self, node: &Expression, input: &Expression) -> Result<()> {
        let mut memory = self.done[&Arc::as_ptr(input)].clone();
        let dense = strides(&input.shape, input.dtype.size());
        let mut axes = input.shape.iter().zip(memory.strides.iter().zip(&dense));
        let is_dense = axes.all(|(length, (stride, dense))| *length <= 1 || stride == dense);
        let reserved = if is_dense { None } else { self.replace_by_copy(&mut memory, input)? };
        let renamed = memory.with(memory.start, strides(&node.shape, node.dtype.size()));
        self.done.insert(Arc::as_ptr(node), renamed);
        // The reshaped result still uses this memory after the input is dropped, so it takes over the reservation.
        if let Some(reserved) = reserved.or_else(|| self.reserved.remove(&Arc::as_ptr(input))) {
            self.reserved.insert(Arc::as_ptr(node), reserved);
        }
        Ok(())
    }

    /// Replaces `memory`, which holds the elements of `node`, with a copy in C order. Returns the copy's reservation.
    fn replace_by_copy(&mut self, memory: &mut ElementMemory, node: &Expression) -> Result<Option<Reserved>> {
        let copied = ExpressionNode::memory(memory.clone(), node.shape.clone(), node.dtype);
        self.one(&copied)?;
        // `copied` is dropped on return, and another node may reuse its address. So remove its map entries now.
        let address = Arc::as_ptr(&copied);
        *memory = self.done.remove(&address).ok_or(ComputeError::Internal("a copy was not made"))?;
        Ok(self.reserved.remove(&address))
    }

    /// Calls a function once, with whole arrays.
    fn whole(&mut self, node: &Expression, call: &Call) -> Result<()> {
        let name = &call.name;
        let is_result = self.results.remove(&Arc::as_ptr(node)).is_some();
        // A function may get a copy of its last input, overwrite it, and return it as the result. If that copy is
        // in a file, the result needs no memory. So for such a function, decide on the reservation after the call.
        let has_same_shape = node.inputs.last().is_some_and(|input| input.shape == node.shape);
        let may_overwrite = !is_result && !call.borrows && has_same_shape;
        if !may_overwrite {
            self.reserve(node, name)?;
        }
        if self.is_rehearsal {
            if let Some(notes) = &mut self.notes {
                notes.push(format!("calls {name} with whole arrays"));
            }
            let nothing = Buffer::new(0).ok_or_else(|| ComputeError::no_memory(0, name))?;
            self.done.insert(Arc::as_ptr(node), dense(&Arc::new(nothing), node));
            return Ok(());
        }
        self.runner.trim_cache()?;
        let mut inputs = Vec::new();
        let mut copies = Vec::new();
        for input in &node.inputs {
            if memory_of(input, &self.done).is_none() {
                self.one(input)?;
            }
            let mut memory =
                memory_of(input, &self.done).ok_or(ComputeError::Internal("an input was not computed"))?;
            // The function may change or keep its inputs, so it gets copies.
            if !call.borrows {
                copies.push(self.replace_by_copy(&mut memory, input)?);
            }
            inputs.push(input.block(memory));
        }
        // If a copy has no memory reservation, it is stored in a file.
        let in_file = copies.last().is_some_and(Option::is_none);
        let copy = inputs.last().filter(|_| in_file).map(|input| input.memory.start);
        let function = Arc::clone(&call.function);
        let region = whole(&node.shape);
        let work = move || function.call(&vec![0; region.len()], &region, inputs);
        let SolveSettings { threads, watch, wrapper, .. } = self.runner.settings;
        let block = if threads == 0 {
            watch(0.0)?;
            work()?
        } else {
            let (sender, receiver) = crossbeam_channel::bounded(1);
            watched([move || drop(sender.send(work()))], wrapper, watch, || 0.0)?;
            receiver.try_recv().map_err(|_| ComputeError::Internal("a function ended without a result"))??
        };
        // Check the block, because later passes read it through raw pointers and assume the node's shape.
        if block.shape != node.shape || block.dtype.size() != node.dtype.size() {
            return Err(ComputeError::Internal("a function's result has another shape"));
        }
        // The copies are released first, so that the result can use their share of the budget.
        drop(copies);
        if may_overwrite && copy != Some(block.memory.start) {
            self.reserve(node, name)?;
        }
        self.done.insert(Arc::as_ptr(node), block.memory);
        Ok(())
    }

    fn scan(&mut self, node: &Expression, fold: Fold, axis: usize) -> Result<()> {
        let output = self.output(node)?;
        let region = self.region_of_pass(node);
        let none_reduced = vec![false; node.shape.len()];
        let mut piece = self.piece(&node.inputs)?;
        if !piece.sites.is_empty() {
            // Functions return their results block by block, but a running sum spans all blocks. So first write
            // the elements to `output`, and then replace them with their running sums.
            let cuts = clipped(self.cuts(&piece, &node.inputs, &none_reduced), &region);
            let pass = Pass { piece, cuts, sinks: vec![Sink::Write(Arc::clone(&output))] };
            self.note(&pass, &node.inputs);
            self.batch.push(pass);
            self.run_batch()?;
            let written = ExpressionNode::memory(dense(&output, node), node.shape.clone(), node.dtype);
            piece = self.piece(&[written])?;
        }

        // If there are too few independent running sums to keep all threads busy, split `axis` into segments. A
        // first pass totals each segment. A second pass starts each segment from the total of the earlier ones.
        let is_cut = node.size() / node.shape[axis].max(1) < MANY_SCANS;
        let cuts = if is_cut {
            cuts(&piece, &(0..node.shape.len()).map(|dim| dim != axis).collect::<Vec<_>>(), None, ROW)
        } else {
            // Divide the last axis into two pieces per thread. The sums still do not depend on the number of threads,
            // because each task covers the full length of `axis`.
            let row = node.shape[node.shape.len() - 1].div_ceil(2 * self.runner.settings.threads.max(1));
            cuts(&piece, &none_reduced, Some(axis), row.clamp(ROW / 8, ROW))
        };
        let cuts = clipped(cuts, &region);
        let reduced = (0..node.shape.len()).map(|dim| dim == axis).collect();
        let folding = Folding::new(fold, node.dtype, reduced, None);
        let mut pass = Pass { piece, cuts, sinks: vec![Sink::Fold(folding)] };
        self.note(&pass, slice::from_ref(node));
        // The first pass is needed only if the axis is divided among tasks.
        if is_cut && box_count(&pass.cuts) > 1 {
            pass = self.run_loops(pass)?;
        }
        if let Sink::Fold(totals) = &pass.sinks[0] {
            pass.sinks[0] = totals.to_scan(&pass.cuts, axis, node.dtype, Arc::clone(&output));
        }
        self.run_loops(pass)?;
        self.done.insert(Arc::as_ptr(node), dense(&output, node));
        Ok(())
    }

    /// Describes a pass for [`explain`].
    fn note(&mut self, pass: &Pass, jobs: &[Expression]) {
        let Some(notes) = &mut self.notes else { return };
        let ProgramPiece { shape, programs, sites, .. } = &pass.piece;
        let mut sources = Vec::new();
        for leaf in programs.iter().flat_map(|program| &program.leaves).filter(|leaf| !leaf.is_constant()) {
            let source = match &leaf.source {
                LeafSource::Memory(_) => "memory".to_owned(),
                LeafSource::Nested(..) => "reduced rows".to_owned(),
                LeafSource::Count => "a range".to_owned(),
                LeafSource::Random(..) => "random numbers".to_owned(),
                LeafSource::Parts(parts, _) => format!("{} joined parts", parts.len()),
                LeafSource::Site(site) => match sites[*site].node.as_call() {
                    call if call.is_elementwise() => format!("{} (by NumPy)", call.name),
                    call if call.is_source() => call.name.clone(),
                    call => format!("{} on blocks", call.name),
                },
            };
            if !sources.contains(&source) {
                sources.push(source);
            }
        }
        let is_loop = |step: &&Step| {
            matches!(
                step,
                Step::Apply { .. }
                    | Step::Dots { .. }
                    | Step::Rows { operation: RowOperation::Reduce(_) | RowOperation::Scan(..), .. }
            )
        };
        let loops = programs.iter().map(|program| program.steps.iter().filter(is_loop).count());
        let by_numpy = programs.iter().flat_map(|program| &program.steps).filter_map(|step| match step {
            Step::Apply { kernel: ElementLoop::NumPy(ufunc), .. } => Some(ufunc.name),
            _ => None,
        });
        let by_numpy = Vec::from_iter(by_numpy.collect::<BTreeSet<_>>()).join(" and ");
        let ends = jobs.iter().map(|job| match &job.op {
            Op::Fold(fold, _) => match fold.name().split_once('_') {
                Some(("where", extreme)) => format!("the index of the {extreme}"),
                Some((_, extreme)) => format!("the {extreme} without nan"),
                None => format!("the {}", fold.name()),
            },
            Op::Scan(..) => "running sums".to_owned(),
            _ if self.in_files.contains(&Arc::as_ptr(job)) => "an array in a file".to_owned(),
            _ => "an array in memory".to_owned(),
        });
        notes.push(format!(
            "reads {} of shape {shape:?} in {}, applies {}{}, computes {}",
            if sources.is_empty() { "constants".to_owned() } else { sources.join(", ") },
            counted(box_count(&pass.cuts), "task"),
            counted(loops.max().unwrap_or(0), "operation"),
            if by_numpy.is_empty() { by_numpy } else { format!(" including {by_numpy} (by NumPy)") },
            ends.collect::<Vec<_>>().join(", "),
        ));
    }
}

/// Returns the elements of `node`, which `buffer` holds in C order.
fn dense(buffer: &Arc<Buffer>, node: &Expression) -> ElementMemory {
    ElementMemory::dense(Arc::clone(buffer), &node.shape, node.dtype)
}

/// Returns the array that a pass iterates over to compute an expression.
fn input_of_pass(node: &Expression) -> &Expression {
    if matches!(node.op, Op::Fold(..)) { &node.inputs[0] } else { node }
}
