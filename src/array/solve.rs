//! The scheduler: it divides expressions into passes over memory, and runs the passes in order.
//!
//! Elementwise operations share one pass, however many there are. A reduction ends a pass, and all
//! expressions that need its result are computed in later ones. Reductions of boxes of the same shape share a
//! pass.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError, mpsc};

use super::dtype::DType;
use super::expression::{Block, Call, Expression, ExpressionNode, Op};
use super::fold::Fold;
use super::loops::with_loops;
use super::memory::{Buffer, ElementMemory, spill_folder, strides};
use super::plan::Plan;
use super::program::{FinishedResults, LeafSource, PinnedExpression, ProgramPiece, Step, memory_of};
use super::run::{
    ByteCount, ComputeBudget, ComputeError, ComputeObserver, ComputeSettings, Folding, NoObserver, Pass,
    Reserved, Sink, cuts, joined, lanes, machine_memory, tasks,
};
use super::split::split;
use super::workers::{watched, with_deep_stack};

/// The resources and the observer of a computation.
#[derive(Clone, Copy)]
pub struct SolveSettings<'a> {
    /// The number of threads; 0 stands for the caller alone, also while functions run.
    pub threads: usize,
    /// The number of bytes that the computation may add to the memory of the process; `None` means no limit.
    pub limit: Option<usize>,
    /// Whether results that do not fit may lie in files, as intermediate ones do.
    pub spills_results: bool,
    /// Is told the progress, and may cancel the computation.
    pub watch: &'a dyn ComputeObserver,
}

/// Computes expressions together, so that inputs which they share are read only once.
pub fn compute(roots: &[Expression], settings: SolveSettings<'_>) -> Result<Vec<Block>, ComputeError> {
    solved(roots, settings, None, |solver, roots| {
        roots.iter().map(|root| root.block(solver.done[&Arc::as_ptr(root)].clone())).collect()
    })
}

/// Describes the passes of [`compute`] and its greatest use of memory, without computing anything.
pub fn explain(roots: &[Expression], limit: Option<usize>) -> Result<String, ComputeError> {
    let settings = SolveSettings { threads: 1, limit, spills_results: false, watch: &NoObserver };
    solved(roots, settings, Some(String::new()), |solver, _| {
        let peak = ByteCount(solver.crew.budget.peak.load(Ordering::Relaxed));
        format!("{}memory: at most {peak}, with the results", solver.notes.unwrap_or_default())
    })
}

/// Runs a solver, and calls `finish` with it and with the expressions that stand for `roots` in its results.
fn solved<T: Send>(
    roots: &[Expression],
    settings: SolveSettings<'_>,
    notes: Option<String>,
    finish: impl FnOnce(Solver<'_>, &[Expression]) -> T + Send,
) -> Result<T, ComputeError> {
    let roots = with_loops(roots).unwrap_or_else(|| roots.to_vec());
    let depth = roots.iter().map(|root| root.depth).max().unwrap_or(0);
    with_deep_stack(depth, settings.watch, |watch| {
        let budget = ComputeBudget::new(settings.limit);
        let mut solver = Solver {
            crew: ComputeSettings { threads: settings.threads, budget: &budget, watch },
            done: FinishedResults::new(),
            reserved: BTreeMap::new(),
            notes,
            passes: 0,
            results: BTreeMap::new(),
            in_files: BTreeSet::new(),
        };
        let roots = solver.solve(&roots, settings.spills_results)?;
        Ok(finish(solver, &roots))
    })
}

struct Solver<'a> {
    crew: ComputeSettings<'a>,
    done: FinishedResults,
    reserved: BTreeMap<*const ExpressionNode, Reserved>,
    /// The text of [`explain`]. If there is one, nothing is computed.
    notes: Option<String>,
    passes: usize,
    /// The results that are still to be computed, with their sizes in bytes. They need memory.
    results: BTreeMap<*const ExpressionNode, usize>,
    /// What lies in a file.
    in_files: BTreeSet<*const ExpressionNode>,
}

impl Solver<'_> {
    /// Computes expressions. Returns those that have their results in `done`.
    fn solve(&mut self, roots: &[Expression], spills_results: bool) -> Result<Vec<Expression>, ComputeError> {
        // `room` bounds what is kept in memory only to save time, so that most memory stays free for what has
        // to be there.
        let room = (self.crew.budget.left() / 2).min(machine_memory() / 8);
        let roots = split(roots, room).unwrap_or_else(|| roots.to_vec());
        let plan = Plan::new(&roots, room);
        if !spills_results {
            let result = |root: &Expression| {
                // A change of shape takes over the memory of its input.
                let node = if let Op::Reshape(input) = &root.op { input } else { root };
                (Arc::as_ptr(node), root.size() * root.dtype.size())
            };
            self.results = roots.iter().map(result).collect();
        }
        let levels = plan.levels.len();
        for (level, results) in plan.levels.into_iter().enumerate() {
            // Passes look themselves only if they take long.
            self.crew.watch.on_progress(level as f64 / levels as f64).map_err(ComputeError::Failed)?;
            self.level(results)?;
            // Free the results that no later level reads.
            let is_read = |node: &*const ExpressionNode| plan.last_read.get(node) > Some(&(level + 1));
            self.done.retain(|node, _| is_read(node));
            self.reserved.retain(|node, _| is_read(node));
        }
        Ok(roots)
    }

    /// Computes expressions whose inputs are all ready.
    fn level(&mut self, results: Vec<Expression>) -> Result<(), ComputeError> {
        // Passes over boxes of one shape are joined, so that sources which they share are read only once.
        let mut passes: Vec<Vec<Expression>> = Vec::new();
        for node in results {
            if !is_pass(&node.op) {
                self.one(&node)?;
                continue;
            }
            let shape = &input_of_pass(&node).shape;
            match passes.iter_mut().find(|jobs| input_of_pass(&jobs[0]).shape == *shape) {
                Some(jobs) => jobs.push(node),
                None => passes.push(vec![node]),
            }
        }
        for jobs in passes {
            if jobs.len() == 1 || !self.pass(&jobs)? {
                self.groups(jobs)?;
            }
        }
        Ok(())
    }

    /// Computes expressions that do not fit one pass, for example because their functions need different
    /// blocks, in as few passes as possible.
    fn groups(&mut self, jobs: Vec<Expression>) -> Result<(), ComputeError> {
        let mut groups: Vec<Vec<Expression>> = Vec::new();
        for job in jobs {
            let fits = |group: &&mut Vec<Expression>| {
                let inputs: Vec<_> = group.iter().chain([&job]).map(input_of_pass).collect();
                ProgramPiece::new(&inputs[0].shape, &inputs, &self.done).is_ok()
            };
            match groups.iter_mut().find(fits) {
                Some(group) => group.push(job),
                None => groups.push(vec![job]),
            }
        }
        // A group compiled when it was formed. If its pass is refused all the same, each job is computed
        // alone.
        for group in groups {
            if group.len() == 1 || !self.pass(&group)? {
                for job in &group {
                    self.one(job)?;
                }
            }
        }
        Ok(())
    }

    /// Computes an expression, and before it those that cannot be part of its pass.
    fn one(&mut self, node: &Expression) -> Result<(), ComputeError> {
        if self.done.contains_key(&Arc::as_ptr(node)) {
            return Ok(());
        }
        match &node.op {
            Op::Scan { fold, input, axis } => self.scan(node, *fold, input, *axis),
            Op::Call(call) if call.is_whole() => self.whole(node, call),
            Op::Reshape(input) => self.rename(node, input),
            _ => {
                // Each refusal has computed one more input, so the loop ends.
                while !self.pass(std::slice::from_ref(node))? {}
                Ok(())
            }
        }
    }

    /// Compiles an expression, after computing those that have to be computed first.
    fn piece(&mut self, node: &Expression) -> Result<ProgramPiece, ComputeError> {
        loop {
            match ProgramPiece::new(&node.shape, &[node], &self.done) {
                Ok(piece) => return Ok(piece),
                Err(PinnedExpression(first)) => self.first(node, &first)?,
            }
        }
    }

    /// Computes an expression that `node` needs in memory.
    fn first(&mut self, node: &Expression, first: &Expression) -> Result<(), ComputeError> {
        // Without this check the solver would recurse without end.
        if Arc::ptr_eq(node, first) {
            return Err(ComputeError::Internal("an expression needs itself"));
        }
        self.one(first)
    }

    /// Runs a pass. Returns `false` if the expressions do not fit one.
    fn pass(&mut self, jobs: &[Expression]) -> Result<bool, ComputeError> {
        let inputs: Vec<&Expression> = jobs.iter().map(input_of_pass).collect();
        let shape = &inputs[0].shape;
        let piece = match ProgramPiece::new(shape, &inputs, &self.done) {
            Ok(piece) => Arc::new(piece),
            Err(PinnedExpression(first)) => {
                // Several jobs may be refused only because they do not fit together, so nothing is computed
                // for them here: the caller divides them first.
                if let [job] = inputs[..] {
                    self.first(job, &first)?;
                }
                return Ok(false);
            }
        };
        let is_reduced =
            |dim: usize| jobs.iter().any(|job| matches!(&job.op, Op::Fold { reduced, .. } if reduced[dim]));
        let cuts = cuts(&piece, &is_reduced, None);

        let mut sinks = Vec::new();
        let mut outputs = Vec::new();
        for job in jobs {
            let output = self.output(job)?;
            sinks.push(match &job.op {
                Op::Fold { fold, input, reduced } => {
                    Sink::Fold(Folding::new(*fold, input.dtype, reduced.clone(), tasks(&cuts))?)
                }
                _ => Sink::Write(Arc::clone(&output)),
            });
            outputs.push(output);
        }
        let pass = Arc::new(Pass { piece, cuts, sinks });
        self.note(&pass, jobs);
        if self.notes.is_none() {
            pass.run(self.crew)?;
            for (sink, output) in pass.sinks.iter().zip(&outputs) {
                if let Sink::Fold(folding) = sink {
                    folding.finish(shape, &pass.cuts, output);
                }
            }
        }
        for (job, output) in jobs.iter().zip(outputs) {
            self.done.insert(Arc::as_ptr(job), ElementMemory::dense(output, &job.shape, job.dtype));
        }
        Ok(true)
    }

    /// Allocates the memory of a result, and counts it against the budget. What only later passes need lies in a
    /// file if it would take most of the memory.
    fn output(&mut self, node: &Expression) -> Result<Arc<Buffer>, ComputeError> {
        let bytes = node.size() * node.dtype.size();
        // `explain` counts the memory against the budget, but does not take it.
        let taken = if self.notes.is_some() { 0 } else { bytes };
        let what = format!("an array of shape {:?}", node.shape);
        let is_result = self.results.remove(&Arc::as_ptr(node)).is_some();
        // The results that are still to come may not lie in files, so their memory is not available.
        let wanted: usize = self.results.values().sum();
        if !is_result && bytes > self.crew.budget.left_in_machine().saturating_sub(wanted) / 2 {
            self.in_files.insert(Arc::as_ptr(node));
            return Buffer::in_file(taken).map(Arc::new).map_err(|error| {
                let folder = spill_folder().display().to_string();
                ComputeError::NoFile { what, needed: ByteCount(bytes), folder, error }
            });
        }
        self.reserved.insert(Arc::as_ptr(node), self.crew.budget.reserve(bytes, &what)?);
        Buffer::new(taken).map(Arc::new).ok_or(ComputeError::NoMemory(ByteCount(bytes), what))
    }

    /// Gives a result another shape. That takes no copy, as results are in C order; only functions may return
    /// another one.
    fn rename(&mut self, node: &Expression, input: &Expression) -> Result<(), ComputeError> {
        let mut memory = self.done[&Arc::as_ptr(input)].clone();
        let dense = strides(&input.shape, input.dtype.size());
        let mut axes = input.shape.iter().zip(memory.strides.iter().zip(&dense));
        let mut reserved = None;
        if axes.any(|(length, (stride, dense))| *length > 1 && stride != dense) {
            (memory, reserved) = self.copied(memory, input)?;
        }
        let renamed = memory.with(memory.place().0, strides(&node.shape, node.dtype.size()));
        self.done.insert(Arc::as_ptr(node), renamed);
        // The memory outlives the input under its new shape, so the reservation moves with it.
        if let Some(reserved) = reserved.or_else(|| self.reserved.remove(&Arc::as_ptr(input))) {
            self.reserved.insert(Arc::as_ptr(node), reserved);
        }
        Ok(())
    }

    /// Copies the elements of an expression, in C order.
    fn copied(
        &mut self,
        memory: ElementMemory,
        node: &Expression,
    ) -> Result<(ElementMemory, Option<Reserved>), ComputeError> {
        let copied = ExpressionNode::memory(memory, node.shape.clone(), node.dtype);
        self.one(&copied)?;
        // The expression ends here, and its address may be used again.
        let place = Arc::as_ptr(&copied);
        let memory = self.done.remove(&place).ok_or(ComputeError::Internal("a copy was not made"))?;
        Ok((memory, self.reserved.remove(&place)))
    }

    fn whole(&mut self, node: &Expression, call: &Call) -> Result<(), ComputeError> {
        let bytes = node.size() * node.dtype.size();
        let is_result = self.results.remove(&Arc::as_ptr(node)).is_some();
        // A function may return the copy of its last input, overwritten. If that lies in a file, it takes no memory.
        let may_overwrite = !is_result
            && !call.borrows
            && call.inputs.last().is_some_and(|input| input.expression.shape == node.shape);
        if !may_overwrite {
            self.reserved.insert(Arc::as_ptr(node), self.crew.budget.reserve(bytes, call.function.name())?);
        }
        if let Some(notes) = &mut self.notes {
            self.passes += 1;
            let name = call.function.name();
            let _ = writeln!(notes, "{}. calls {name} with whole arrays", self.passes);
            let nothing = Buffer::new(0).ok_or(ComputeError::NoMemory(ByteCount(0), name.into()))?;
            let memory = ElementMemory::dense(Arc::new(nothing), &node.shape, node.dtype);
            self.done.insert(Arc::as_ptr(node), memory);
            return Ok(());
        }
        let mut inputs = Vec::new();
        let mut copies = Vec::new();
        for input in node.op.inputs() {
            if memory_of(input, &self.done).is_none() {
                self.one(input)?;
            }
            let mut memory =
                memory_of(input, &self.done).ok_or(ComputeError::Internal("an input was not computed"))?;
            // The function may change or keep its inputs, so it gets copies.
            if !call.borrows {
                let reserved;
                (memory, reserved) = self.copied(memory, input)?;
                copies.push(reserved);
            }
            inputs.push(input.block(memory));
        }
        // A copy without a reservation lies in a file.
        let in_file = copies.last().is_some_and(Option::is_none);
        let copy = inputs.last().filter(|_| in_file).map(|input| input.memory.place().0);
        let region: Vec<Range<usize>> = node.shape.iter().map(|length| 0..*length).collect();
        let place = vec![0; region.len()];
        let block = if self.crew.threads == 0 {
            self.crew.watch.on_progress(0.0).map_err(ComputeError::Failed)?;
            call.function.call(&place, &region, inputs)
        } else {
            // `watched` takes a closure that may be called many times, so the inputs can leave it only
            // through a mutex. A clone would keep them alive during the call.
            let (function, inputs) = (Arc::clone(&call.function), Mutex::new(Some(inputs)));
            let (sender, found) = mpsc::channel();
            let work = move || {
                let inputs = inputs.lock().unwrap_or_else(PoisonError::into_inner).take().unwrap_or_default();
                let _ = sender.send(function.call(&place, &region, inputs));
            };
            watched(1, self.crew.watch, || 0.0, work)?;
            found.try_recv().map_err(|_| ComputeError::Internal("a function ended without a result"))?
        };
        let block = block.map_err(ComputeError::Failed)?;
        // Later passes read the block through raw pointers, by the shape of the node.
        if block.shape != node.shape || block.dtype.size() != node.dtype.size() {
            return Err(ComputeError::Internal("a function's result has another shape"));
        }
        // The copies are given back to the budget first, so that the result can take their place.
        drop(copies);
        if may_overwrite && copy != Some(block.memory.place().0) {
            self.reserved.insert(Arc::as_ptr(node), self.crew.budget.reserve(bytes, call.function.name())?);
        }
        self.done.insert(Arc::as_ptr(node), block.memory);
        Ok(())
    }

    fn scan(
        &mut self,
        node: &Expression,
        fold: Fold,
        input: &Expression,
        axis: usize,
    ) -> Result<(), ComputeError> {
        let output = self.output(node)?;
        let mut piece = self.piece(input)?;
        if !piece.sites.is_empty() {
            // Functions return their results block by block, but the sums run through all blocks. So the
            // elements are written first, and then replaced by their sums.
            let sinks = vec![Sink::Write(Arc::clone(&output))];
            let cuts = cuts(&piece, &|_| false, None);
            let pass = Arc::new(Pass { piece: Arc::new(piece), cuts, sinks });
            self.note(&pass, std::slice::from_ref(input));
            if self.notes.is_none() {
                pass.run(self.crew)?;
            }
            let memory = ElementMemory::dense(Arc::clone(&output), &node.shape, node.dtype);
            let written = ExpressionNode::memory(memory, node.shape.clone(), node.dtype);
            piece = self.piece(&written)?;
        }

        // Many separate sums along the axis keep all threads busy. If there are few, the axis itself is
        // divided: a first pass sums each piece, so that the second knows where each piece has to begin.
        let is_cut = node.size() / node.shape[axis].max(1) < 64;
        let cuts = cuts(&piece, &|dim| is_cut && dim != axis, (!is_cut).then_some(axis));
        let tasks = tasks(&cuts);
        let reduced = (0..node.shape.len()).map(|dim| dim == axis).collect();
        let folding = Folding { keeps_cells: true, ..Folding::new(fold, input.dtype, reduced, tasks)? };
        let start = folding.folder.initial[0];
        let pass = Arc::new(Pass { piece: Arc::new(piece), cuts, sinks: vec![Sink::Fold(folding)] });
        self.note(&pass, std::slice::from_ref(node));
        if self.notes.is_none() {
            // Otherwise each task has whole lines, and the first pass is not needed.
            let carries = if is_cut && tasks > 1 {
                pass.run(self.crew)?;
                carries(&pass, axis, fold, node.dtype, start)
            } else {
                (0..tasks).map(|task| vec![start; lanes(&pass.cuts, task, axis)]).collect()
            };
            let sink = Sink::Scan { fold, dtype: node.dtype, axis, output: Arc::clone(&output), carries };
            let (piece, cuts) = (Arc::clone(&pass.piece), pass.cuts.clone());
            Arc::new(Pass { piece, cuts, sinks: vec![sink] }).run(self.crew)?;
        }
        self.done.insert(Arc::as_ptr(node), ElementMemory::dense(output, &node.shape, node.dtype));
        Ok(())
    }

    fn note(&mut self, pass: &Pass, jobs: &[Expression]) {
        let Some(notes) = &mut self.notes else { return };
        self.passes += 1;
        let mut sources = Vec::new();
        let programs = || pass.piece.programs.iter().map(|(_, program)| program);
        for leaf in programs().flat_map(|program| &program.leaves) {
            let source = match &leaf.source {
                LeafSource::Memory(_) if leaf.is_constant() => continue,
                LeafSource::Memory(_) => "memory".to_owned(),
                LeafSource::Count => "a range".to_owned(),
                LeafSource::Random(..) => "random numbers".to_owned(),
                LeafSource::Parts(parts) => format!("{} joined parts", parts.len()),
                LeafSource::Site(site) => {
                    let call = pass.piece.sites[*site].call();
                    let how = match call {
                        _ if call.is_elementwise() => " (by NumPy)",
                        _ if call.is_source() => "",
                        _ => " on blocks",
                    };
                    format!("{}{how}", call.function.name())
                }
            };
            if !sources.contains(&source) {
                sources.push(source);
            }
        }
        let is_loop = |step: &&Step| matches!(step, Step::Apply { .. });
        let loops = programs().map(|program| program.steps.iter().filter(is_loop).count()).max().unwrap_or(0);
        let ends = jobs.iter().map(|job| match &job.op {
            Op::Fold { fold, .. } => match fold.name().split_once('_') {
                Some(("where", extreme)) => format!("the place of the {extreme}"),
                Some((_, extreme)) => format!("the {extreme} without nan"),
                None => format!("the {}", fold.name()),
            },
            Op::Scan { .. } => "running sums".to_owned(),
            _ if self.in_files.contains(&Arc::as_ptr(job)) => "an array in a file".to_owned(),
            _ => "an array in memory".to_owned(),
        });
        let ends: Vec<String> = ends.collect();

        let count =
            |number: usize, what: &str| format!("{number} {what}{}", if number == 1 { "" } else { "s" });
        let _ = writeln!(
            notes,
            "{}. reads {} of shape {:?} in {}, applies {}, computes {}",
            self.passes,
            if sources.is_empty() { "constants".to_owned() } else { sources.join(", ") },
            pass.piece.shape,
            count(tasks(&pass.cuts), "task"),
            count(loops, "operation"),
            ends.join(", "),
        );
    }
}

/// Whether an expression is computed by a pass of its own or of others, too.
fn is_pass(op: &Op) -> bool {
    match op {
        Op::Scan { .. } | Op::Reshape(_) => false,
        Op::Call(call) => !call.is_whole(),
        _ => true,
    }
}

/// Returns the array over which a pass goes to compute an expression.
fn input_of_pass(node: &Expression) -> &Expression {
    match &node.op {
        Op::Fold { input, .. } => input,
        _ => node,
    }
}

/// Returns the values with which each task of a scan begins, from the sums of all tasks.
fn carries(pass: &Pass, axis: usize, fold: Fold, dtype: DType, start: u64) -> Vec<Vec<u64>> {
    let [Sink::Fold(folding)] = &pass.sinks[..] else { return Vec::new() };
    let cells = folding.cells.lock().unwrap_or_else(PoisonError::into_inner);
    let sums: Vec<Vec<u64>> = cells.of_tasks.iter().flatten().map(|cells| folding.words(cells)).collect();
    let pieces: Vec<usize> = pass.cuts.iter().map(|cuts| cuts.len() - 1).collect();
    // The distance between the numbers of two tasks that are neighbours along the axis.
    let inner: usize = pieces[axis + 1..].iter().product();
    let mut carries: Vec<Vec<u64>> = Vec::with_capacity(sums.len());
    for task in 0..sums.len() {
        let is_first = (task / inner).is_multiple_of(pieces[axis]);
        carries.push(if is_first {
            vec![start; sums[task].len()]
        } else {
            let before = task - inner;
            let pairs = carries[before].iter().zip(&sums[before]);
            pairs.map(|(a, b)| joined(fold, dtype, *a, *b)).collect()
        });
    }
    carries
}
