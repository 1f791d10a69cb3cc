//! Reads results from the rings, reports them to the scheduler, and assigns items to workers.

use std::collections::VecDeque;
use std::sync::MutexGuard;

use coterie_core::base::time::Instant;

use super::{LockedPool, Pool, PoolFailure, PoolNotice, PoolState};
use crate::arena::{ArenaParty, OwnedExtent};
use crate::message::{BodyKind, append, split};
use crate::parcel::Parcel;
use crate::ring::ReaderResult;
use crate::store::ResultRun;
use crate::system;

impl Pool {
    /// Runs `pump` once. This reads new results, and tells the host if there is now room for waiting items.
    pub fn pump_once(&self) {
        drop(self.pumped());
    }

    /// Takes the lock and calls `pump`, so that the caller sees the latest state.
    pub(super) fn pumped(&self) -> MutexGuard<'_, LockedPool> {
        let mut core = self.lock();
        self.pump(&mut core);
        core
    }

    /// Reads results, reports them to the scheduler, and assigns items to workers.
    pub(super) fn pump(&self, core: &mut LockedPool) {
        let now = system::now();
        let mut arrived = false;
        for worker in 0..core.processes.len() {
            arrived |= core.read_worker(worker, now);
        }
        if std::mem::take(&mut core.has_adopted) {
            self.arena_is_used();
        }
        // Read the results before scheduling. They show which workers are idle, and free up room for pending offers.
        core.schedule(now);
        core.announce_room();
        if arrived || !core.notices.is_empty() {
            self.wake_waiters(core);
        }
        // Tell workers to exit only after the last item has finished, because a retry may need any of them.
        if core.state == PoolState::Closing && core.is_idle() {
            core.rings.quit();
            self.bell.ring();
        }
        core.past.pumping += (system::now() - now).as_nanos() as u64;
    }
}

impl LockedPool {
    /// Reads a worker's results and claim count, and resumes writing any large message to it. Returns whether
    /// any results arrived.
    pub(super) fn read_worker(&mut self, worker: usize, now: Instant) -> bool {
        if self.processes[worker].is_none() {
            return false;
        }
        let mut arrived = false;
        // Read only what is there now. Following a busy worker result by result would slow both sides.
        let unread = self.rings.links[worker].lane.unread();
        while unread.contains(&self.rings.links[worker].lane.unread().start) && self.read(worker, now) {
            arrived = true;
        }
        if arrived {
            // Release the ring space once for all results, because each release may have to wake the worker.
            self.rings.links[worker].lane.release();
        }
        if let Some((count, span)) = self.rings.links[worker].lane.take_measurement() {
            self.scheduler.measure(worker, count, span);
        }
        // Read the claim count after the results, so that every item with a result is counted as claimed.
        let link = &mut self.rings.links[worker];
        self.scheduler.claimed(worker, link.lane.claimed(), now);
        if link.lane.is_ready() {
            self.scheduler.mark_ready(worker, now);
        }
        if link.is_transferring() {
            self.scheduler.transfers(worker, now);
        }
        link.resume();
        arrived
    }

    fn read(&mut self, worker: usize, now: Instant) -> bool {
        // Results carry no index. A worker returns them in order, so they belong to the oldest unfinished
        // items that it was given.
        let piece = self.scheduler.front(worker);
        let mut bytes = Vec::new();
        let lane = &mut self.rings.links[worker].lane;
        let (mut count, mut has_parcels) = lane.read_run(piece.map_or(0, |piece| piece.count), &mut bytes);
        // `read_run` stops at padding, a fragment or a message that is no result, so read those separately.
        if count == 0 {
            match lane.read_one() {
                ReaderResult::Message(header, body) if !header.kind.is_item() => {
                    let body = body.to_vec();
                    self.accept_report(worker, header.kind, body);
                    return true;
                }
                ReaderResult::Message(header, body) => {
                    append(&mut bytes, header.kind, 0, body);
                    count = 1;
                    has_parcels = header.kind == BodyKind::Parcel;
                }
                ReaderResult::Nothing => {
                    lane.release(); // any fragments were copied, so the worker may reuse their space
                    return false;
                }
                ReaderResult::Corrupt => {
                    // The worker has overwritten the shared memory, so nothing that it writes can be trusted.
                    self.kill(worker);
                    return false;
                }
            }
        }
        let Some(piece) = piece else { return false };
        // Take over the results' extents now. If the worker still owned them and died before the results were
        // fetched, `Arena::sweep` would free them.
        let extents = if has_parcels { self.adopt(worker, &bytes) } else { Some(VecDeque::new()) };
        let Some(extents) = extents else {
            self.kill(worker); // the worker has sent extents that it does not own
            return false;
        };
        self.has_adopted |= has_parcels;
        self.scheduler.finished(worker, count, now);
        let constants = self.rings.links[worker].constants.clone();
        self.deliver(piece.job, ResultRun { first: piece.first, count, bytes, extents, constants });
        true
    }

    /// Handles a worker's message that is not a result.
    fn accept_report(&mut self, worker: usize, kind: BodyKind, body: Vec<u8>) {
        match kind {
            BodyKind::Broken => self.fail(PoolFailure::Initializer(body.into())),
            BodyKind::Constant => self.rings.links[worker].constants.receive(&body),
            BodyKind::Unfetched => self.notices.push(PoolNotice::Unfetched(body)),
            // Without chunks, multiprocessing repeats the object as often.
            BodyKind::Repeats if !self.has_reported_repeats && self.scheduler.last_chunk_size(worker) > 1 => {
                self.has_reported_repeats = true;
                self.notices.push(PoolNotice::Repeats(String::from_utf8_lossy(&body).into_owned()));
            }
            _ => {}
        }
    }

    /// Takes over the arena extents that a worker's results refer to. Returns `None` if an extent does not belong to
    /// that worker.
    fn adopt(&self, worker: usize, mut bytes: &[u8]) -> Option<VecDeque<OwnedExtent>> {
        let mut extents = VecDeque::new();
        while !bytes.is_empty() {
            let (header, body, rest) = split(bytes)?;
            if header.kind == BodyKind::Parcel {
                for location in Parcel::read(body)?.owned() {
                    extents.push_back(self.arena.as_ref()?.adopt(location, ArenaParty::Worker(worker))?);
                }
            }
            bytes = rest;
        }
        Some(extents)
    }

    fn schedule(&mut self, now: Instant) {
        if self.failure.is_none() {
            self.scheduler.poll(now, &mut self.rings);
        }
        // The scheduler can access only the rings, so it cannot kill workers itself. Kill them here on its behalf.
        for worker in std::mem::take(&mut self.rings.overdue) {
            self.kill(worker);
        }
        self.deadline = self.scheduler.deadline(now);
    }
}
