//! Schedules a computation that reads chunks. A dry run (`Schedule::rehearse`) counts how often each chunk
//! will be read.
//!
//! Independent passes, such as those that compute the mean of each month, run as one batch. Their tasks are
//! interleaved so that the tasks that read a chunk run back to back. The chunk can then be freed early.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::boxes::{Bounds, Cuts, bounding, box_count, count, region};
use super::cache::Demand;
use super::chunks::{ChunkId, ChunkRead};
use super::error::with_unit;
use super::program::{ChunkedArray, ProgramPiece};
use super::sink::Sink;

/// One pass: a program over a box, the boundaries of its tasks, and the destinations of its results.
pub(super) struct Pass {
    pub(super) piece: ProgramPiece,
    pub(super) cuts: Cuts,
    pub(super) sinks: Vec<Sink>,
}

impl Pass {
    /// Returns the size in bytes of the largest task's cells, for all reductions of the pass.
    pub(super) fn cell_bytes(&self) -> usize {
        let bytes =
            |sink: &Sink| if let Sink::Fold(folding) = sink { folding.task_bytes(&self.cuts) } else { 0 };
        self.sinks.iter().map(bytes).sum()
    }
}

/// How a batch of passes runs.
#[derive(Default)]
pub(super) struct BatchOrder {
    /// Each task, as the index of its pass and its index within that pass. The tasks of each pass keep their order.
    pub(super) tasks: Vec<(usize, usize)>,
    /// The chunks that the batch fetches or computes. Each chunk is listed after its inputs.
    pub(super) chunks: VecDeque<ChunkId>,
    /// The peak memory, in bytes, that the functions of any one task need.
    pub(super) task_bytes: usize,
    /// Whether a source is remote, so that more threads than CPUs are useful.
    pub(super) is_remote: bool,
}

/// The statistics of all arrays that have the same name, for `explain`.
#[derive(Default)]
struct Tally {
    chunks: usize,
    bytes: usize,
    /// The chunks that a later batch reads again, and their bytes.
    waiting: BTreeMap<ChunkId, usize>,
    /// The tasks that read each chunk in the batch that makes it.
    spans: BTreeMap<ChunkId, Span>,
}

/// The first and the last task that read a chunk, and the chunk's size.
struct Span {
    first: usize,
    last: usize,
    bytes: usize,
}

impl Tally {
    /// Returns the number and the bytes of the chunks that wait for a later task of their batch, where these are most.
    fn most_between_tasks(&self) -> (usize, usize) {
        let spans =
            self.spans.iter().filter(|(id, span)| span.first < span.last && !self.waiting.contains_key(id));
        // At each task, the chunks that it reads for the last time come first.
        let mut events: Vec<(usize, bool, usize)> = spans
            .flat_map(|(_, span)| [(span.first, true, span.bytes), (span.last, false, span.bytes)])
            .collect();
        events.sort_unstable();
        let (mut chunks, mut bytes) = (0, 0);
        let mut most = (0, 0);
        for (_, begins, size) in events {
            (chunks, bytes) = if begins { (chunks + 1, bytes + size) } else { (chunks - 1, bytes - size) };
            if bytes > most.1 {
                most = (chunks, bytes);
            }
        }
        most
    }
}

#[derive(Default)]
pub(super) struct Schedule {
    pub(super) demands: BTreeMap<ChunkId, Demand>,
    pub(super) batches: VecDeque<BatchOrder>,
    pub(super) has_sources: bool,
    /// The [`Demand::rank`] of the current batch's first chunk.
    first_rank: usize,
    /// The number of tasks that have been rehearsed.
    tasks: usize,
    /// The statistics for `explain`, keyed by whether the array is a source and by its name.
    tallies: Option<BTreeMap<(bool, String), Tally>>,
}

impl Schedule {
    /// Returns a schedule that also collects statistics for `explain`.
    pub(super) fn for_explaining() -> Self {
        Self { tallies: Some(BTreeMap::new()), ..Self::default() }
    }

    /// Orders the tasks of a batch, and counts how often they read each chunk.
    pub(super) fn rehearse(&mut self, passes: &[Pass]) -> &BatchOrder {
        self.first_rank = self.demands.len();
        let mut order = BatchOrder::default();
        let mut heads = Heads::default();
        let mut next = vec![0; passes.len()];
        let offer = |schedule: &Self, heads: &mut Heads, number: usize, task: usize| {
            let pass = &passes[number];
            if task < box_count(&pass.cuts) {
                let mut needed = BTreeSet::new();
                if passes.len() > 1 {
                    schedule.footprint(&pass.piece, &region(&pass.cuts, task), &mut needed);
                }
                heads.add(number, &needed, |id| schedule.demands.contains_key(id));
            }
        };
        (0..passes.len()).for_each(|number| offer(self, &mut heads, number, 0));
        while let Some(number) = heads.take_best() {
            let pass = &passes[number];
            let task = next[number];
            let made = order.chunks.len();
            let bytes = self.visit(&pass.piece, &region(&pass.cuts, task), &mut order);
            order.task_bytes = order.task_bytes.max(bytes);
            order.tasks.push((number, task));
            self.tasks += 1;
            order.chunks.range(made..).for_each(|id| heads.made(id));
            next[number] += 1;
            offer(self, &mut heads, number, task + 1);
        }
        self.batches.push_back(order);
        &self.batches[self.batches.len() - 1]
    }

    /// Adds the chunks that `region` reads to `needed`. If a chunk is not scheduled yet, also adds its inputs.
    fn footprint(&self, piece: &ProgramPiece, region: &Bounds, needed: &mut BTreeSet<ChunkId>) {
        for (_, site, region) in piece.sites_in(region) {
            let Some((array, reading)) = site.reading(&region) else { continue };
            for read in reading.reads {
                let id = array.id(read.chunk);
                if needed.insert(id) && !self.demands.contains_key(&id) {
                    for (input, region) in array.inputs_of(read.chunk) {
                        self.footprint(input, &region, needed);
                    }
                }
            }
        }
    }

    /// Counts the chunk reads that [`ProgramPiece::call_sites`] will make for a box, and returns the peak memory use.
    /// A function's result stays in memory until its last reader returns. Its inputs are freed when the call ends.
    fn visit(&mut self, piece: &ProgramPiece, region: &Bounds, order: &mut BatchOrder) -> usize {
        let mut results = BTreeMap::new();
        let mut held = 0;
        let mut most = 0;
        for (number, site, region) in piece.sites_in(region) {
            let [result, inputs] = match site.reading(&region) {
                None => site.elementwise_bytes(&region),
                Some((array, reading)) => {
                    let needs = reading.reads.iter().map(|read| self.count_read(array, read, order));
                    let [chunk, inputs] = needs.fold([0, 0], |a, b| [a[0].max(b[0]), a[1].max(b[1])]);
                    let joined = reading.size * array.node.dtype.size();
                    if reading.reads.len() == 1 { [chunk, inputs] } else { [joined, chunk + inputs] }
                }
            };
            most = most.max(held + result + inputs);
            held += result;
            results.insert(number, result);
            held -= site.finished.iter().filter_map(|finished| results.remove(finished)).sum::<usize>();
        }
        most
    }

    /// Counts a chunk read. Returns `[chunk bytes, input bytes]`. Inputs count only if this read computes the chunk.
    fn count_read(&mut self, array: &ChunkedArray, read: &ChunkRead, order: &mut BatchOrder) -> [usize; 2] {
        let id = array.id(read.chunk);
        let call = array.node.as_call();
        let elements = if call.is_source() {
            count(&read.region)
        } else if call.function.is_view() {
            array.inputs_of(read.chunk).map(|(_, region)| count(&region)).sum()
        } else {
            count(&region(&call.cuts, read.chunk))
        };
        let size = array.node.dtype.size();
        let bytes = elements * size;
        let key = || (call.is_source(), call.name.clone());
        let tally = self.tallies.as_mut().map(|all| all.entry(key()).or_default());
        if let Some(demand) = self.demands.get_mut(&id) {
            demand.reads += 1;
            let before = count(&demand.region);
            demand.region = bounding(&demand.region, &read.region);
            if let Some(tally) = tally {
                tally.bytes += if call.is_source() { (count(&demand.region) - before) * size } else { 0 };
                let kept = bytes.max(count(&demand.region) * size);
                if demand.rank < self.first_rank {
                    tally.waiting.insert(id, kept);
                } else if let Some(span) = tally.spans.get_mut(&id) {
                    span.last = self.tasks;
                    span.bytes = kept;
                }
            }
            return [bytes, 0];
        }
        if let Some(tally) = tally {
            tally.chunks += 1;
            tally.bytes += bytes;
            tally.spans.insert(id, Span { first: self.tasks, last: self.tasks, bytes });
        }
        // The inputs are computed one after the other, and the block is allocated after the last input.
        let mut inputs = 0;
        let mut most = 0;
        for ((piece, region), input) in array.inputs_of(read.chunk).zip(&array.node.inputs) {
            inputs += count(&region) * input.dtype.size();
            most = most.max(inputs + self.visit(piece, &region, order));
        }
        let inputs = inputs.max(most.saturating_sub(bytes));
        self.demands.insert(id, Demand { reads: 1, region: read.region.clone(), rank: self.demands.len() });
        order.chunks.push_back(id);
        self.has_sources |= call.is_source();
        order.is_remote |= call.is_remote;
        [bytes, inputs]
    }

    /// Returns lines that say how many chunks of each source are fetched, and how many blocks of each function are
    /// computed.
    pub(super) fn describe(&self) -> impl Iterator<Item = String> {
        self.tallies.iter().flatten().rev().map(|((is_source, name), tally)| {
            let (verb, noun) = if *is_source { ("fetches", "chunk") } else { ("computes", "block") };
            let chunks = counted(tally.chunks, noun);
            let mut clauses =
                vec![format!("{name}: {verb} {chunks} ({}), each once", with_unit(tally.bytes))];
            if !tally.waiting.is_empty() {
                let size = with_unit(tally.waiting.values().sum());
                clauses.push(format!("keeps {} for a later pass ({size})", tally.waiting.len()));
            }
            // The memory of a task includes the one chunk that it shares with the next task.
            let (kept, bytes) = tally.most_between_tasks();
            if kept > 1 {
                clauses.push(format!("keeps up to {kept} for later tasks ({})", with_unit(bytes)));
            }
            clauses.join("; ")
        })
    }
}

/// Returns a number with its noun, such as "1 task" or "2 tasks".
pub(super) fn counted(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// The priority of a pass's next task; the lowest runs first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Fit {
    /// How many of the task's chunks are not scheduled yet, or `usize::MAX` if that is all of them.
    missing: usize,
    /// When the task was queued, so that passes of equal priority take turns.
    since: usize,
    pass: usize,
}

/// The next task of each pass.
#[derive(Default)]
struct Heads {
    queue: BTreeSet<Fit>,
    /// Maps each queued pass to its entry in `queue` and its actual number of missing chunks (never `usize::MAX`).
    fits: BTreeMap<usize, (Fit, usize)>,
    /// For each chunk that is not scheduled yet, the passes whose next task needs it.
    waiting: BTreeMap<ChunkId, Vec<usize>>,
    clock: usize,
}

impl Heads {
    fn add(&mut self, pass: usize, needed: &BTreeSet<ChunkId>, is_made: impl Fn(&ChunkId) -> bool) {
        let mut missing = 0;
        for id in needed.iter().filter(|id| !is_made(id)) {
            self.waiting.entry(*id).or_default().push(pass);
            missing += 1;
        }
        self.clock += 1;
        let is_apart = missing > 0 && missing == needed.len();
        let fit = Fit { missing: if is_apart { usize::MAX } else { missing }, since: self.clock, pass };
        self.queue.insert(fit);
        self.fits.insert(pass, (fit, missing));
    }

    fn take_best(&mut self) -> Option<usize> {
        let pass = self.queue.pop_first()?.pass;
        self.fits.remove(&pass);
        Some(pass)
    }

    fn made(&mut self, id: &ChunkId) {
        for pass in self.waiting.remove(id).unwrap_or_default() {
            let Some((fit, missing)) = self.fits.get_mut(&pass) else { continue };
            self.queue.remove(fit);
            *missing -= 1;
            fit.missing = *missing;
            self.queue.insert(*fit);
        }
    }
}
