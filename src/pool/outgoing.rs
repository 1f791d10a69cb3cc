//! Writes items into a worker's ring, and takes them back.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::channel::{BODY_MAX, PoolMemory, WorkerLane};
use super::functions::{FunctionTable, KnownFunctions};
use super::message::{BodyKind, HEADER, Header, split};
use super::ring::FragmentWriter;
use super::scheduler::{JobId, Lanes};
use super::store::{ItemBatch, PendingItems};

/// The pool's end of one worker's channel, with the messages that were sent on it or remain to be written.
#[derive(Debug)]
pub(super) struct WorkerLink {
    pub(super) lane: WorkerLane,
    known: KnownFunctions,
    /// Runs of items in the ring that may still be taken back, in order.
    marks: VecDeque<ItemRunMark>,
    /// Messages that did not fit into the ring at once. They belong to the item that was handed over last.
    sending: VecDeque<(FragmentWriter, Arc<[u8]>)>,
}

/// A contiguous run of items: the sequence number of its first item, how many items it has, and its position in the
/// ring.
#[derive(Clone, Copy, Debug)]
struct ItemRunMark {
    number: u64,
    count: u64,
    position: u64,
}

impl WorkerLink {
    /// Resets and opens the channel of `worker`.
    pub(super) fn new(memory: &Arc<PoolMemory>, worker: usize) -> Self {
        let lane = WorkerLane::new(memory, worker);
        Self { lane, known: KnownFunctions::default(), marks: VecDeque::new(), sending: VecDeque::new() }
    }

    /// Continues to write the messages that did not fit.
    pub(super) fn resume(&mut self) {
        while self.sending.front_mut().is_some_and(|(stream, body)| self.lane.write_stream(stream, body)) {
            self.sending.pop_front();
        }
    }

    /// Hands the worker up to `most` items of a batch, starting at `offset`. Returns the number handed over.
    /// A large item is handed over alone, and its fragments are written as soon as there is room.
    fn hand_run(&mut self, functions: &FunctionTable, batch: &ItemBatch, offset: usize, most: u64) -> u64 {
        let (bytes, starts) = batch.run(offset, most);
        let definition = self.known.missing(functions, batch.function).cloned();
        // An item that needs fragments is always alone in its batch: see `PendingItems::push`.
        let is_large = starts.len() == 1 && bytes.len() - starts[0] as usize > HEADER + BODY_MAX;
        if is_large || definition.as_ref().is_some_and(|definition| definition.len() > BODY_MAX) {
            let Some((header, body, _)) = split(&bytes[starts[0] as usize..]) else { return 0 };
            // Record the item at the position where its function definition starts, so that taking the item
            // back also removes the definition's fragments.
            let position = self.lane.task_tail;
            if let Some(definition) = definition {
                self.known.record_sent(functions, batch.function, position, self.lane.head());
                self.sending.push_back((FragmentWriter::new(BodyKind::Function, batch.function), definition));
            }
            self.sending.push_back((FragmentWriter::new(header.kind, header.function), body.into()));
            // Hand the item over before it is written, so that the worker claims it and reads the fragments as they
            // arrive. Otherwise the ring could fill up and never be read.
            self.hand(1, position);
            self.resume();
            return 1;
        }
        // A definition does not count as an item. The worker reads it when it claims the item that follows it.
        if let Some(definition) = definition {
            let header = Header::new(BodyKind::Function, batch.function, definition.len());
            let Some(at) = self.lane.write_message(header, &definition) else { return 0 };
            self.known.record_sent(functions, batch.function, at, self.lane.head());
        }
        let (count, position) = self.lane.write_run(bytes, starts);
        if count > 0 {
            self.hand(count as u64, position);
        }
        count as u64
    }

    fn hand(&mut self, count: u64, position: u64) {
        // Remove fully claimed runs from `marks`, because they cannot be taken back. Do this only
        // occasionally, because reading the `claim` word slows the worker down.
        if self.marks.len() > 64 {
            let claimed = self.lane.claimed();
            self.marks.retain(|mark| mark.number + mark.count > claimed);
        }
        self.marks.push_back(ItemRunMark { number: self.lane.handed, count, position });
        self.lane.hand(count);
    }

    fn recall(&mut self, spare: impl Fn(u64) -> u64) -> u64 {
        let (handed, mut back_to) = (self.lane.handed, 0);
        let (marks, ring) = (&mut self.marks, self.lane.tasks());
        let count = self.lane.recall(spare, |count| {
            let first = handed - count;
            while let Some(mark) = marks.back().filter(|mark| mark.number >= first) {
                back_to = mark.position;
                marks.pop_back();
            }
            // If the worker keeps the first part of this run, rewind the tail to the end of that part.
            if let Some(mark) = marks.back_mut().filter(|mark| mark.number + mark.count > first) {
                mark.count = first - mark.number;
                back_to = ring.skip(mark.position, mark.count);
            }
            back_to
        });
        if count > 0 {
            self.known.forget_sent_after(back_to);
            self.sending.clear(); // these messages belong to the last item, which was taken back
        }
        count
    }
}

/// The rings of all workers, and the data to be written to them. Carries out the scheduler's requests.
#[derive(Default)]
pub(super) struct RingLanes {
    pub(super) links: Vec<WorkerLink>,
    /// The functions that tasks call, by number.
    pub(super) functions: FunctionTable,
    /// The items of each job.
    pub(super) items: BTreeMap<JobId, PendingItems>,
    /// Workers that the scheduler wants killed, because their items ran too long.
    pub(super) overdue: Vec<usize>,
}

impl RingLanes {
    pub(super) fn new(memory: &Arc<PoolMemory>) -> Self {
        let links = (0..memory.workers).map(|worker| WorkerLink::new(memory, worker)).collect();
        // If workers are threads, keep freed function definitions so that the host can release their Python objects.
        Self { links, functions: FunctionTable::new(!memory.is_shared()), ..Self::default() }
    }

    /// Tells all workers to exit when they have nothing to do.
    pub(super) fn quit(&self) {
        self.links.iter().for_each(|link| link.lane.quit());
    }
}

impl Lanes for RingLanes {
    fn hand(&mut self, worker: usize, job: JobId, items: Range<u64>) -> u64 {
        let (link, mut next) = (&mut self.links[worker], items.start);
        // Nothing may be written between the fragments of a large message.
        while next < items.end
            && link.sending.is_empty()
            && let Some((batch, offset)) = self.items.get(&job).and_then(|pending| pending.find(next))
        {
            let count = link.hand_run(&self.functions, batch, offset, items.end - next);
            if count == 0 {
                break;
            }
            next += count;
        }
        next - items.start
    }

    fn recall(&mut self, worker: usize, spare: impl Fn(u64) -> u64) -> u64 {
        self.links[worker].recall(spare)
    }

    fn kill(&mut self, worker: usize) {
        self.overdue.push(worker);
    }

    fn retire(&mut self, worker: usize) {
        self.links[worker].lane.quit();
    }
}
