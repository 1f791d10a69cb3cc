//! Job handling: adding items, making them wait for room, finishing or dropping them, and fetching their results.

use super::direct::is_plain;
use super::{LockedPool, Pool, PoolNotice, PoolState};
use crate::arena::ExtentKeeper;
use crate::backlog::Backlog;
use crate::message::{BodyKind, handles};
use crate::scheduler::JobId;
use crate::store::{ItemOffer, PendingItems, PendingResults, ResultOrder, ResultRun, single};

#[derive(Default)]
pub(super) struct PoolJobState {
    pub(super) results: PendingResults,
    /// Whether no more items will come.
    sealed: bool,
    /// Whether the results are unwanted, so that the job is dropped as soon as it is over.
    abandoned: bool,
    /// Whether the host has been notified of results since its last fetch. This prevents repeated notices.
    /// `None` if the host does not observe the job.
    is_notified: Option<bool>,
    /// The call that a thread is waiting for directly (see `direct.rs`). If the call's result is a plain
    /// value, the host is not notified of it.
    pub(super) awaited: Option<u64>,
    backlog: Backlog,
}

impl PoolJobState {
    fn fetch(&mut self, call: Option<u64>) -> Vec<ResultRun> {
        self.is_notified = self.is_notified.map(|_| false);
        self.results.fetch(call)
    }

    /// Queues a `Results` notice, if the host observes the job and has not been notified yet.
    pub(super) fn notify(&mut self, job: JobId, notices: &mut Vec<PoolNotice>) {
        if self.is_notified == Some(false) {
            self.is_notified = Some(true);
            notices.push(PoolNotice::Results(job));
        }
    }
}

impl Pool {
    /// Opens a job. With `is_observed`, the host is told when results may be fetched. Returns `None` when the
    /// pool accepts no work.
    pub fn open(&self, order: ResultOrder, chunk: u64, is_observed: bool) -> Option<JobId> {
        let mut core = self.lock();
        if core.state != PoolState::Running {
            return None;
        }
        let job = core.next_job;
        core.next_job += 1;
        core.scheduler.open(job, chunk);
        core.rings.items.insert(job, PendingItems::default());
        let results = PendingResults::new(order);
        let is_notified = is_observed.then_some(false);
        core.jobs.insert(job, PoolJobState { results, is_notified, ..PoolJobState::default() });
        Some(job)
    }

    /// Adds items to a job and assigns as many as possible to workers. Returns the index of the first item. `sealed`
    /// means that no more items will come. `waits` means that the caller will wait for the items, so no other thread
    /// needs to watch for them.
    pub fn offer(&self, job: JobId, function: u32, offer: ItemOffer, sealed: bool, waits: bool) -> u64 {
        let core = &mut *self.lock();
        let is_open = core.jobs.get(&job).is_some_and(|state| !state.sealed);
        let Some(items) = core.rings.items.get_mut(&job).filter(|_| is_open) else {
            return self.refuse(core, &offer.bytes);
        };
        let first = items.count();
        let count = offer.starts.len() as u64;
        if count > 0 {
            // Include the items' own arena extents in the load. The messages hold only short references to them.
            let kept = offer.kept.iter().flat_map(|(_, kept)| kept);
            let extents: usize =
                kept.filter(|kept| matches!(kept, ExtentKeeper::Own(_))).map(ExtentKeeper::size).sum();
            // A chunk whose items share objects is sent as a function, so a map's functions count too.
            let is_map = core.jobs.get(&job).is_some_and(|state| !state.results.is_single());
            let definition = if is_map { core.rings.functions.unshared_size(function) } else { 0 };
            if offer.lacks_descriptors {
                core.load.fill(job, first);
            } else {
                core.load.add(job, first, offer.bytes.len() + extents + definition);
            }
            if !offer.kept.is_empty() {
                self.arena_is_used();
            }
            // Each batch holds a reference to its function, so the definition outlives the caller's handle.
            if items.push(function, offer) {
                core.rings.functions.share(function);
            }
            core.scheduler.offer(job, count);
            core.entered(job);
        }
        if let Some(state) = core.jobs.get_mut(&job) {
            core.scheduler.expect_more(job, !state.results.is_single() && !sealed);
            state.sealed = sealed;
        }
        core.conclude(job);
        self.pump(core);
        self.wake_dispatcher_if_due(core, waits);
        first
    }

    /// Adds a long constant to which the job's later items may refer. Returns its number, or `None` if the job was
    /// dropped or no number is free.
    pub fn add_constant(&self, job: JobId, body: &[u8]) -> Option<u32> {
        let rings = &mut self.lock().rings;
        let items = rings.items.get_mut(&job)?;
        let number = rings.functions.define(body, Vec::new())?;
        items.constants.push(number);
        Some(number)
    }

    /// Adds an item that no worker will run, and returns its index. If the item could not be encoded, `outcome`
    /// holds its result. Otherwise the item is a single call that was withdrawn while it waited for room.
    pub fn offer_finished(&self, job: JobId, outcome: Option<(BodyKind, &[u8])>) -> u64 {
        let mut core = self.lock();
        let Some(items) = core.rings.items.get_mut(&job) else {
            return outcome.map_or(0, |(kind, body)| self.refuse(&mut core, &single(0, kind, body).bytes));
        };
        // Reserve the item's index in both the store and the scheduler, so that later items keep their indices.
        let index = items.skip();
        core.scheduler.offer_finished(job);
        core.entered(job);
        if let Some((kind, body)) = outcome {
            core.deliver(job, single(index, kind, body));
            self.pump(&mut core); // the item may have completed a chunk
            self.wake_waiters(&core);
            self.wake_dispatcher_if_due(&core, false);
        }
        index
    }

    /// Rejects messages offered to a sealed or dropped job, and releases their objects. Returns 0 as a dummy index.
    fn refuse(&self, core: &mut LockedPool, messages: &[u8]) -> u64 {
        core.discard(messages);
        self.wake_waiters(core);
        0
    }

    /// Ensures that for each chunk added to the job from now on, a single worker runs all of the chunk's items.
    pub fn keep_together(&self, job: JobId) {
        self.lock().scheduler.keep_together(job);
    }

    /// Returns whether the job needs more items before every worker can get a whole chunk.
    pub fn lacks_chunks(&self, job: JobId) -> bool {
        self.lock().scheduler.lacks_chunks(job)
    }

    /// Registers a single call. Returns `None` if it may be encoded and offered at once. Otherwise returns
    /// its index, and the call must wait until the host receives [`PoolNotice::Room`].
    pub fn enter(&self, job: JobId) -> Option<u64> {
        let mut core = self.lock();
        // This check is stricter than `has_room`. The caller may be an event loop, so it encodes the call only when
        // workers may run out of work. Otherwise the dispatcher encodes it.
        let count = core.rings.items.get(&job)?.count();
        let has_room = core.load.is_short();
        let index = core.jobs.get_mut(&job)?.backlog.enter(count, has_room);
        if index.is_some() {
            core.backlogged.insert(job);
        }
        index
    }

    /// Returns whether more items of the job should be encoded now.
    pub fn has_room(&self, job: JobId) -> bool {
        let core = self.lock();
        // New items must not overtake waiting items of the same job.
        !core.backlogged.contains(&job) && core.has_room(job)
    }

    /// Records that a job's remaining items must wait until the host receives [`PoolNotice::Room`]. Returns
    /// their position in the order in which offers enter the pool.
    pub fn wait_for_room(&self, job: JobId) -> Option<u64> {
        let mut core = self.lock();
        let position = core.jobs.get_mut(&job).filter(|state| !state.sealed)?.backlog.wait();
        core.backlogged.insert(job);
        Some(position)
    }

    /// If the job's next waiting offer may enter the pool, returns the job's current item count. Otherwise
    /// returns `None`. Call this after the host has received [`PoolNotice::Room`].
    pub fn next_waiting(&self, job: JobId) -> Option<u64> {
        let mut core = self.lock();
        let has_room = core.has_room(job);
        // Record the response even if there is no room: otherwise the host would never be notified again.
        let is_next = core.jobs.get_mut(&job)?.backlog.host_responded();
        (is_next && has_room).then(|| core.rings.items.get(&job).map(PendingItems::count))?
    }

    /// Records that a `map` job is no longer waiting for room, because all of its items have entered the pool.
    pub fn served(&self, job: JobId) {
        self.lock().update_backlog(job, Backlog::served);
    }

    /// Marks the results of the job as unwanted. Its items still run.
    pub fn abandon(&self, job: JobId) {
        let mut core = self.lock();
        if let Some(state) = core.jobs.get_mut(&job) {
            state.abandoned = true;
        }
        core.conclude(job);
        self.wake_waiters(&core);
    }

    /// Discards the result of a single call, now or when it arrives.
    pub fn forget_single(&self, job: JobId, index: u64) {
        let mut core = self.lock();
        if let Some(run) = core.jobs.get_mut(&job).and_then(|state| state.results.forget(index)) {
            core.discard(&run.bytes);
            self.wake_waiters(&core);
        }
    }

    /// Removes and returns the results that may be fetched now, or only the result of `call`.
    pub fn fetch(&self, job: JobId, call: Option<u64>) -> Vec<ResultRun> {
        self.lock().jobs.get_mut(&job).map_or_else(Vec::new, |state| state.fetch(call))
    }

    /// Pumps once. Returns the available results, whether the job is over, and how many more items to offer
    /// to keep all workers busy. Returns `None` if the job was dropped.
    pub fn turn(&self, job: JobId) -> Option<(Vec<ResultRun>, bool, u64)> {
        let mut core = self.pumped();
        let runs = core.jobs.get_mut(&job)?.fetch(None);
        let unfinished = core.scheduler.unfinished(job);
        // It takes `window` items to keep all workers busy. Double that, so they have work while the caller decodes.
        let wanted = (2 * core.scheduler.window(job)).saturating_sub(unfinished);
        let has_room = unfinished == 0 || core.has_room(job);
        Some((runs, core.is_over(job), if has_room { wanted } else { 0 }))
    }

    /// Returns how many more items to draw from the job's input to keep all workers busy. The number of items
    /// offered but not yet fetched is limited to `most`.
    pub fn wanted_items(&self, job: JobId, most: u64) -> u64 {
        let core = self.lock();
        let Some(state) = core.jobs.get(&job) else { return 0 };
        let there = core.rings.items.get(&job).map_or(0, PendingItems::count);
        // Include results that have not been fetched yet, so that a slow consumer throttles the input.
        core.scheduler.window(job).min(most).saturating_sub(there - state.results.fetched)
    }

    /// Drops the job. No new item or chunk is started, and the results of running ones are discarded.
    pub fn cancel(&self, job: JobId) {
        let core = &mut *self.lock();
        // Take the items back from the rings before the job is dropped, or workers would still run them.
        core.scheduler.cancel(job, &mut core.rings);
        match core.jobs.get_mut(&job).filter(|_| core.scheduler.runs_chunk(job)) {
            // A running chunk still needs its items, so keep the job until the chunk has finished.
            Some(state) => {
                state.sealed = true;
                state.abandoned = true;
                state.backlog = Backlog::default();
                core.backlogged.remove(&job);
            }
            None => core.forget(job),
        }
        self.pump(core);
    }

    /// Withdraws a single call that has not started yet. Returns false if it is too late.
    pub fn withdraw(&self, job: JobId, index: u64) -> bool {
        let core = &mut *self.lock();
        let withdrawn = core.scheduler.withdraw(job, index, &mut core.rings);
        // Free a withdrawn item here. Other items are freed when their result arrives, but this one gets none.
        if withdrawn {
            let item = core.rings.items.get(&job).and_then(|items| items.find(index));
            if let Some((batch, offset)) = item.filter(|_| core.has_handles) {
                let (bytes, starts) = batch.run(offset, 1);
                core.notices.push(PoolNotice::Discarded(handles(&bytes[starts[0] as usize..])));
            }
            core.finish_items(job, index, 1);
        }
        self.pump(core);
        withdrawn
    }

    /// Returns the job's finished item count, its total item count, and whether it is over (no more results
    /// will come). Returns `None` if the job was dropped.
    pub fn progress(&self, job: JobId) -> Option<(u64, u64, bool)> {
        let core = self.pumped();
        let count = core.rings.items.get(&job)?.count();
        Some((count - core.scheduler.unfinished(job), count, core.is_over(job)))
    }
}

impl LockedPool {
    fn has_room(&self, job: JobId) -> bool {
        self.load.has_room() || self.scheduler.lacks_chunks(job)
    }

    /// Notifies the host about each job whose waiting items now have room to enter the pool.
    pub(super) fn announce_room(&mut self) {
        for &job in &self.backlogged {
            if self.has_room(job) && self.jobs.get_mut(&job).is_some_and(|state| state.backlog.call()) {
                self.notices.push(PoolNotice::Room(job));
            }
        }
    }

    /// Called after an item was added. If the item is a single call, removes it from the job's backlog.
    fn entered(&mut self, job: JobId) {
        if self.jobs.get(&job).is_some_and(|state| state.results.is_single()) {
            self.update_backlog(job, Backlog::entered);
        }
    }

    fn update_backlog(&mut self, job: JobId, change: fn(&mut Backlog)) {
        let Some(state) = self.jobs.get_mut(&job) else { return };
        change(&mut state.backlog);
        // Every pump scans `backlogged` (in `announce_room`), so keep only jobs with waiting offers in it.
        if !state.backlog.is_waiting() {
            self.backlogged.remove(&job);
        }
    }

    pub(super) fn is_over(&self, job: JobId) -> bool {
        self.jobs.get(&job).is_none_or(|state| state.sealed && self.scheduler.unfinished(job) == 0)
    }

    /// If the job is over, notifies the host, and also drops the job if it was abandoned.
    fn conclude(&mut self, job: JobId) {
        if !self.is_over(job) {
            return;
        }
        let Some(state) = self.jobs.get_mut(&job) else { return };
        state.notify(job, &mut self.notices);
        if state.abandoned {
            self.forget(job);
        }
    }

    /// Drops finished items, and releases their references to functions.
    fn finish_items(&mut self, job: JobId, first: u64, count: u64) {
        if let Some(items) = self.rings.items.get_mut(&job) {
            items.finished(first, count, |function| self.rings.functions.release(function));
        }
        self.load.remove(job, first..first + count);
    }

    /// Drops the job with its items and results.
    pub(super) fn forget(&mut self, job: JobId) {
        self.scheduler.close(job);
        self.load.remove(job, 0..u64::MAX);
        self.backlogged.remove(&job);
        let items = self.rings.items.remove(&job).unwrap_or_default();
        items.functions().for_each(|function| self.rings.functions.release(function));
        items.constants.iter().for_each(|&constant| self.rings.functions.release(constant));
        items.messages().for_each(|messages| self.discard(messages));
        if let Some(mut state) = self.jobs.remove(&job) {
            state.results.messages().for_each(|messages| self.discard(messages));
            state.notify(job, &mut self.notices);
        }
    }

    /// Tells the host to release the objects in messages that will never be read.
    fn discard(&mut self, messages: &[u8]) {
        let objects = if self.has_handles { handles(messages) } else { Vec::new() };
        if !objects.is_empty() {
            self.notices.push(PoolNotice::Discarded(objects));
        }
    }

    /// Returns whether no work is left, or the pool has failed.
    pub(super) fn is_idle(&self) -> bool {
        let is_done = |(&job, state): (_, &PoolJobState)| {
            // A job of single calls is never `sealed`. Treat it as complete, since a closing pool accepts no new calls.
            let is_complete = state.sealed || state.results.is_single();
            is_complete && !state.backlog.is_waiting() && self.scheduler.unfinished(job) == 0
        };
        self.failure.is_some() || self.jobs.iter().all(is_done)
    }

    pub(super) fn deliver(&mut self, job: JobId, run: ResultRun) {
        if !self.jobs.contains_key(&job) {
            self.discard(&run.bytes);
            return;
        }
        self.finish_items(job, run.first, run.count);
        self.past.done += run.count;
        let Some(state) = self.jobs.get_mut(&job) else { return };
        let is_awaited = state.awaited == Some(run.first) && is_plain(&run);
        state.results.put(run, |message| {
            if self.has_handles {
                self.notices.push(PoolNotice::Discarded(handles(message)));
            }
        });
        // If the job returns results in order, there is nothing to fetch while an earlier result is missing.
        if state.results.has(None) && !is_awaited {
            state.notify(job, &mut self.notices);
        }
        self.conclude(job);
    }
}
