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
use super::store::{ItemBatch, PendingItems, SentConstants};

/// The pool's end of one worker's channel, with the messages that were sent on it or remain to be written.
#[derive(Debug)]
pub(super) struct WorkerLink {
    pub(super) lane: WorkerLane,
    known: KnownFunctions,
    /// The constants to which the worker's next results may refer.
    pub(super) constants: SentConstants,
    /// Runs of items in the ring that may still be taken back, in order.
    marks: VecDeque<ItemRunMark>,
    /// Messages that did not fit into the ring at once. They belong to the item that was handed over last.
    sending: VecDeque<(FragmentWriter, Arc<[u8]>)>,
}

/// A run of items that were handed over together.
#[derive(Debug)]
struct ItemRunMark {
    /// The sequence number of the first item.
    number: u64,
    /// For each item, the position to which the ring is rewound to take it back. The ring cannot tell, because
    /// the start of a run may be overwritten once the worker has read it.
    positions: Vec<u64>,
}

impl WorkerLink {
    /// Resets and opens the channel of `worker`.
    pub(super) fn new(memory: &Arc<PoolMemory>, worker: usize) -> Self {
        let lane = WorkerLane::new(memory, worker);
        Self {
            lane,
            known: KnownFunctions::default(),
            constants: SentConstants::default(),
            marks: VecDeque::new(),
            sending: VecDeque::new(),
        }
    }

    /// Returns whether the worker is in the middle of reading a large item, or of writing a large result.
    pub(super) fn is_transferring(&mut self) -> bool {
        self.lane.is_inside_result() || !self.sending.is_empty() && self.lane.claimed() == self.lane.handed
    }

    /// Continues to write the messages that did not fit.
    pub(super) fn resume(&mut self) {
        while self.sending.front_mut().is_some_and(|(stream, body)| self.lane.write_stream(stream, body)) {
            self.sending.pop_front();
        }
    }

    /// Hands the worker up to `most` items of a batch, starting at `offset`. Returns the number handed over.
    /// A large item is handed over alone, and its fragments are written as soon as there is room.
    ///
    /// The definitions of the function and of the job's `constants` are written and taken back together with their first
    /// item. The worker reads only when it has claimed an item, so definitions alone could fill the ring for good.
    fn hand_run(
        &mut self,
        functions: &FunctionTable,
        constants: &[u32],
        batch: &ItemBatch,
        offset: usize,
        most: u64,
    ) -> u64 {
        let (bytes, starts) = batch.run(offset, most);
        let definitions = self.missing_definitions(functions, constants, batch.function);
        let definitions_size: usize = definitions.iter().map(|(header, _)| header.span()).sum();
        let mut positions = vec![self.lane.task_tail];
        // An item that needs fragments is always alone in its batch: see `PendingItems::push`.
        let is_large = starts.len() == 1 && bytes.len() - starts[0] as usize > HEADER + BODY_MAX;
        if is_large || definitions_size > HEADER + BODY_MAX {
            let Some((header, body, _)) = split(&bytes[starts[0] as usize..]) else { return 0 };
            let writer = |header: Header| FragmentWriter::new(header.kind, header.function);
            self.sending.extend(definitions.iter().map(|&(header, body)| (writer(header), Arc::clone(body))));
            self.sending.push_back((writer(header), body.into()));
        } else {
            let is_defined = definitions.iter().all(|&(header, body)| self.lane.write_message(header, body));
            let written = is_defined.then(|| self.lane.write_run(bytes, starts)).flatten();
            let Some((count, at)) = written else {
                self.lane.task_tail = positions[0];
                return 0;
            };
            positions.extend(starts[1..count].iter().map(|start| at + u64::from(start - starts[0])));
        }
        for (header, _) in definitions {
            self.known.record_sent(functions, header.function, positions[0], self.lane.head());
        }
        let count = positions.len() as u64;
        let claimed = self.lane.claimed();
        while self.marks.front().is_some_and(|mark| mark.number + mark.positions.len() as u64 <= claimed) {
            self.marks.pop_front();
        }
        self.marks.push_back(ItemRunMark { number: self.lane.handed, positions });
        // Hand a large item over before it is written, so that the worker claims it and reads the fragments as they
        // arrive. Otherwise the ring could fill up and never be read.
        self.lane.hand(count);
        self.resume();
        count
    }

    /// Returns the messages for those of the constants and the function that the worker lacks.
    fn missing_definitions<'a>(
        &self,
        functions: &'a FunctionTable,
        constants: &[u32],
        function: u32,
    ) -> Vec<(Header, &'a Arc<[u8]>)> {
        let constants = constants.iter().map(|&number| (BodyKind::Constant, number));
        let message = |(kind, number)| {
            let body = self.known.missing(functions, number)?;
            Some((Header::new(kind, number, body.len()), body))
        };
        constants.chain([(BodyKind::Function, function)]).filter_map(message).collect()
    }

    fn recall(&mut self, spare: impl Fn(u64) -> u64) -> u64 {
        let handed = self.lane.handed;
        let mut back_to = 0;
        let marks = &mut self.marks;
        let count = self.lane.recall(spare, |count| {
            let first = handed - count;
            marks.retain(|mark| mark.number <= first);
            if let Some(mark) = marks.back_mut() {
                back_to = mark.positions.split_off((first - mark.number) as usize)[0];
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
        let link = &mut self.links[worker];
        let mut next = items.start;
        // Nothing may be written between the fragments of a large message.
        while next < items.end
            && link.sending.is_empty()
            && let Some(pending) = self.items.get(&job)
            && let Some((batch, offset)) = pending.find(next)
        {
            let count = link.hand_run(&self.functions, &pending.constants, batch, offset, items.end - next);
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

#[cfg(test)]
mod tests {
    use coterie_core::base::random::Random;

    use super::*;
    use crate::channel::{NextTask, WorkerChannel};
    use crate::message::append;
    use crate::ring::ReaderResult;
    use crate::store::ItemOffer;

    /// Returns the function and the body of the item that the worker claims next.
    fn claim(link: &mut WorkerLink, worker: &mut WorkerChannel, defined: &mut Vec<u32>) -> (u32, Vec<u8>) {
        assert_eq!(worker.claim(), NextTask::Item);
        loop {
            let message = match worker.read() {
                ReaderResult::Message(header, body) => Some((header, body.to_vec())),
                ReaderResult::Nothing => None,
                ReaderResult::Corrupt => panic!("the ring is corrupt"),
            };
            worker.release();
            link.resume();
            match message {
                Some((header, _)) if header.kind == BodyKind::Function => defined.push(header.function),
                Some((header, body)) => return (header.function, body),
                None => assert!(worker.has_more(), "the claimed item is missing"),
            }
        }
    }

    /// Hands over, claims and takes back items at random. Items and functions have at most `largest` bytes.
    fn exchange(seed: u64, largest: usize) {
        let mut random = Random::new(seed);
        let memory = Arc::new(PoolMemory::private(1).expect("memory"));
        let mut lanes = RingLanes::new(&memory);
        let mut worker = WorkerChannel::new(memory, 0);
        let mut unclaimed = VecDeque::new();
        let mut defined = Vec::new();
        let size = |random: &mut Random| random.below(largest as u64) as usize;
        for job in 0..200 {
            let function = lanes.functions.define(&vec![0; size(&mut random)], Vec::new()).expect("room");
            let count = if largest > BODY_MAX { 1 } else { 1 + random.below((400_000 / largest) as u64) };
            let bodies: Vec<_> = (0..count).map(|index| vec![index as u8; size(&mut random)]).collect();
            let mut offer = ItemOffer::default();
            for body in &bodies {
                offer.starts.push(offer.bytes.len() as u32);
                append(&mut offer.bytes, BodyKind::Bytes, function, body);
            }
            lanes.items.entry(job).or_default().push(function, offer);
            let handed = lanes.hand(0, job, 0..count);
            assert!(handed > 0 || !unclaimed.is_empty(), "an idle worker has room for an item");
            unclaimed.extend(bodies.into_iter().take(handed as usize).map(|body| (function, body)));
            let most = random.below(2 * unclaimed.len() as u64 + 1);
            if random.below(2) == 0 {
                let taken = lanes.recall(0, |spare| spare.min(most));
                unclaimed.truncate(unclaimed.len() - taken as usize);
            } else {
                for item in unclaimed.drain(..unclaimed.len().min(most as usize / 2)) {
                    assert!(claim(&mut lanes.links[0], &mut worker, &mut defined) == item, "another item");
                    assert!(defined.contains(&item.0), "the function precedes its items");
                }
            }
        }
    }

    #[test]
    fn a_worker_reads_the_items_that_were_handed_over_and_not_taken_back() {
        for seed in 0..10 {
            exchange(seed, 2000);
            exchange(seed, 20_000);
        }
    }

    #[test]
    fn functions_whose_items_were_taken_back_or_did_not_fit_do_not_fill_the_ring() {
        for seed in 0..50 {
            exchange(seed, BODY_MAX);
            exchange(seed, 3 * BODY_MAX);
        }
    }
}
