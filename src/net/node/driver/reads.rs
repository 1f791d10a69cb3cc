//! Shares the member's time and memory among the queries and watches of its clients.
//!
//! Queries that are ready to be answered, and watches that have events, wait in per-connection queues called
//! lanes. After each batch of inputs, the lanes are served round-robin for a slice of time. A lane is skipped
//! while its client has a large backlog of replies. So an answer is built only when it can be sent, and a
//! waiting read costs only a few bytes. Delaying an answer is safe, because the store only gets newer while
//! the caller waits.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::protocol::Application;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::Encode;
use coterie_core::replica::asks::MemberAnswer;
use coterie_core::replica::{ReplicaEvent, ReplicaRequest, RequestToken};
use coterie_core::store::{CommandOutcome, KeyEvent, Revision, StoreAnswer};

use super::Driver;
use crate::node::clients::{LARGE, ServedConnection};
use crate::node::clock;
use crate::node::inbox::RequestSource;
use crate::rpc::Priority;

/// The minimum time slice for serving reads after a batch of inputs. If the batch took longer than this, the
/// slice is as long as the batch, so that writes cannot starve reads.
const SLICE_MIN: Duration = Duration::from_millis(2);
/// No query is answered while this many bytes are queued for its client. Watches pause at half this limit, so
/// that they leave room for the client's other calls.
const BACKLOG_MAX: usize = 8 << 20;
/// How often blocked lanes are checked. There is no signal when queued bytes have been sent.
const ROOM_EVERY: Duration = Duration::from_millis(1);
/// Answers are handed to their connections whenever this many bytes accumulate, so that they count as backlog.
const PASS_BYTES: usize = 256 << 10;
/// The size of the pieces in which the events of a large revision are sent.
const PIECE_BYTES: usize = 4 << 20;
/// How often the current revision is reported to idle watches.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);
/// The interval between groups of progress notifications. They are staggered, because a thousand clients that
/// wake up together delay everything else on their machine.
const PROGRESS_STEP: Duration = Duration::from_millis(50);
/// The maximum number of steps (groups of progress notifications), chosen so that all fit into [`PROGRESS_EVERY`].
const PROGRESS_STEPS_MAX: usize = 80;
/// The minimum number of watches per step.
const PROGRESS_WATCHES_MIN: usize = 128;

/// The queries and watches that wait for their turn.
#[derive(Default)]
pub(super) struct ReadLanes {
    lanes: BTreeMap<LaneKey, ReadLane>,
    /// The keys of all lanes, in the order of their turns.
    turns: VecDeque<LaneKey>,
    /// The latest large answer. Identical answers share its memory, which helps when many clients watch one key.
    latest_large: Bytes,
    progress_at: Instant,
    /// The watches that still await a progress notification, grouped by step. `step_at` is when the next step is due.
    lagging: Vec<Vec<(LaneKey, RequestToken)>>,
    step_at: Instant,
}

/// Identifies a lane. The first field is the connection's memory address, or 0 for callers in this process.
/// The second is true for the connection's watch lane and false for its query lane.
type LaneKey = (usize, bool);

struct ReadLane {
    connection: Option<Arc<ServedConnection>>,
    jobs: VecDeque<(RequestToken, ReadJob)>,
}

enum ReadJob {
    Query(Bytes),
    /// Answer a watch if it has events.
    Events,
    /// Report the current revision to a watch that has no events.
    Progress,
    /// Send an answer that was built in the background.
    Built(Box<StoreAnswer>),
    /// Send the next piece of an answer.
    Pieces(Box<UnsentEvents>),
}

struct UnsentEvents {
    revision: Revision,
    events: VecDeque<KeyEvent>,
    next: Revision,
}

impl ReadLane {
    fn has_room(&self, (_, is_of_watches): LaneKey) -> bool {
        let limit = if is_of_watches { BACKLOG_MAX / 2 } else { BACKLOG_MAX };
        self.connection.as_ref().is_none_or(|connection| connection.backlog() < limit)
    }
}

impl ReadLanes {
    /// Returns the time at which the lanes next need attention.
    pub(super) fn next_alarm(&self) -> Instant {
        if !self.lanes.is_empty() {
            return clock::now() + ROOM_EVERY;
        }
        if self.lagging.is_empty() { self.progress_at } else { self.step_at }
    }

    /// Returns whether any lane can be served now.
    pub(super) fn has_work(&self) -> bool {
        self.lanes.iter().any(|(key, lane)| lane.has_room(*key))
    }

    /// Returns the deadline for the reads that follow a batch of inputs. The batch began at `began`.
    pub(super) fn end_of_slice(began: Instant) -> Instant {
        let now = clock::now();
        now + now.since(began).max(SLICE_MIN)
    }

    fn share(&mut self, answer: Bytes) -> Bytes {
        if answer.len() < LARGE {
            return answer;
        }
        if self.latest_large != answer {
            self.latest_large = answer;
        }
        self.latest_large.clone()
    }
}

impl Driver {
    /// Accepts a query once the replica allows it to be answered.
    pub(super) fn take_query(&mut self, token: RequestToken, query: Bytes) {
        // A watch's query bypasses the read queues (lanes), because it only registers the watch with the
        // store. The costly search for events happens later, when the watch's lane is served.
        if matches!(self.source_of(token), Some(RequestSource::Watcher(..))) {
            self.change_store(|machine| machine.hear(ReplicaEvent::Query { token, query }));
        } else {
            self.note_read_of_history(&query);
            self.queue_read(token, ReadJob::Query(query));
        }
    }

    /// Periodically advances idle watches to the current revision, so that they have little to catch up on
    /// when their clients reconnect.
    pub(super) fn advance_watches(&mut self) {
        if self.work.background.has_store() {
            return;
        }
        let now = self.work.now;
        if self.work.reads.lagging.is_empty() && self.work.reads.progress_at <= now {
            self.work.reads.progress_at = now + PROGRESS_EVERY;
            self.work.reads.lagging = self.lagging_in_steps();
        }
        let reads = &mut self.work.reads;
        if reads.step_at <= now
            && let Some(mut step) = reads.lagging.pop()
        {
            reads.step_at = now + PROGRESS_STEP;
            // Skip lanes that still have jobs, so that progress jobs for a slow client do not pile up without bound.
            step.retain(|(lane, _)| !reads.lanes.contains_key(lane));
            for (_, token) in step {
                self.queue_read(token, ReadJob::Progress);
            }
        }
    }

    /// Returns the watches that are behind the current revision, grouped by step. They are sorted by connection, so
    /// that the notifications for one client can share a frame.
    fn lagging_in_steps(&self) -> Vec<Vec<(LaneKey, RequestToken)>> {
        let with_lane = |token| match self.source_of(token)? {
            RequestSource::Watcher(connection, ..) => Some(((Arc::as_ptr(connection).addr(), true), token)),
            _ => None,
        };
        let tokens = self.with_machine(|machine| machine.state().lagging_watches());
        let mut watches: Vec<_> = tokens.into_iter().filter_map(with_lane).collect();
        watches.sort_by_key(|(lane, _)| *lane);
        let size = watches.len().div_ceil(PROGRESS_STEPS_MAX).max(PROGRESS_WATCHES_MIN);
        watches.chunks(size).map(<[_]>::to_vec).collect()
    }

    /// Puts the watches that may have events into their lanes.
    pub(super) fn queue_woken_watches(&mut self) {
        if self.work.background.has_store() {
            return;
        }
        for token in self.with_machine(|machine| machine.state_mut().take_woken_watches()) {
            self.queue_read(token, ReadJob::Events);
        }
    }

    /// Serves the lanes round-robin until the time `until`, or until the answers reach [`PASS_BYTES`].
    /// Returns whether any lane was served.
    pub(super) fn serve_reads(&mut self, until: Instant) -> bool {
        let mut bytes = 0;
        let mut passed_over = 0;
        let mut has_served = false;
        while passed_over < self.work.reads.turns.len()
            && bytes < PASS_BYTES
            && !self.work.background.has_store()
            && !(has_served && until <= clock::now())
        {
            let reads = &mut self.work.reads;
            let Some(key) = reads.turns.pop_front() else { break };
            let lane = reads.lanes.get_mut(&key).filter(|lane| lane.has_room(key));
            if let Some((token, job)) = lane.and_then(|lane| lane.jobs.pop_front()) {
                bytes += self.run_read(key, token, job);
                passed_over = 0;
                has_served = true;
            } else {
                passed_over += 1;
            }
            let reads = &mut self.work.reads;
            if reads.lanes.get(&key).is_some_and(|lane| !lane.jobs.is_empty()) {
                reads.turns.push_back(key);
            } else {
                reads.lanes.remove(&key);
            }
        }
        if self.work.reads.lanes.is_empty() {
            self.work.reads.latest_large = Bytes::new();
        }
        has_served
    }

    /// Returns the source of a query, if it is still pending.
    fn source_of(&self, token: RequestToken) -> Option<&RequestSource> {
        self.work.requests.get(self.replica().request_of(token)?)
    }

    fn queue_read(&mut self, token: RequestToken, job: ReadJob) {
        let connection = self.source_of(token).and_then(RequestSource::connection).cloned();
        let address = connection.as_ref().map_or(0, |connection| Arc::as_ptr(connection).addr());
        let key = (address, !matches!(job, ReadJob::Query(_)));
        let ReadLanes { lanes, turns, .. } = &mut self.work.reads;
        let lane = lanes.entry(key).or_insert_with(|| {
            turns.push_back(key);
            ReadLane { connection, jobs: VecDeque::new() }
        });
        lane.jobs.push_back((token, job));
    }

    /// Runs a job. Returns the size of its answer.
    fn run_read(&mut self, lane: LaneKey, token: RequestToken, job: ReadJob) -> usize {
        let Some(source) = self.source_of(token) else { return 0 };
        let takes_pieces = matches!(source, RequestSource::Watcher(..));
        let answer = match job {
            ReadJob::Query(query) => return self.run_query(token, query),
            ReadJob::Pieces(unsent) => return self.send_piece(lane, token, unsent),
            ReadJob::Built(answer) => Some(*answer),
            ReadJob::Events if self.with_machine(|machine| machine.state().is_slow_to_answer(token)) => {
                self.in_background(
                    move |machine| machine.state_mut().answer_watch(token),
                    move |driver, answer| {
                        if let Some(answer) = answer {
                            driver.queue_read(token, ReadJob::Built(Box::new(answer)));
                        }
                    },
                );
                None
            }
            ReadJob::Events => self.with_machine(|machine| machine.state_mut().answer_watch(token)),
            ReadJob::Progress => self.with_machine(|machine| machine.state_mut().advance_watch(token)),
        };
        match answer {
            // All events of a revision come in one answer, which can be huge because one deletion may cover the whole
            // store.
            Some(StoreAnswer { revision, reply: CommandOutcome::Events { events, next } })
                if takes_pieces && events.iter().map(KeyEvent::weight).sum::<usize>() > 2 * PIECE_BYTES =>
            {
                self.send_piece(lane, token, Box::new(UnsentEvents { revision, events: events.into(), next }))
            }
            Some(answer) => self.answer_query(token, answer.to_bytes()),
            None => 0,
        }
    }

    fn run_query(&mut self, token: RequestToken, query: Bytes) -> usize {
        let mut bytes = 0;
        for request in self.with_machine(|machine| machine.hear(ReplicaEvent::Query { token, query })) {
            match request {
                ReplicaRequest::Queried { token, result } => bytes += self.answer_query(token, result),
                request => self.ask([request]),
            }
        }
        bytes
    }

    fn answer_query(&mut self, token: RequestToken, answer: Bytes) -> usize {
        let result = self.work.reads.share(answer);
        let bytes = result.len();
        self.ask([ReplicaRequest::Queried { token, result }]);
        bytes
    }

    /// Sends the next piece of a watch's answer. The final piece completes the watch's request.
    fn send_piece(&mut self, lane: LaneKey, token: RequestToken, mut unsent: Box<UnsentEvents>) -> usize {
        let mut events = Vec::new();
        let mut weight = 0;
        while weight < PIECE_BYTES
            && let Some(event) = unsent.events.pop_front()
        {
            weight += event.weight();
            events.push(event);
        }
        let next = if unsent.events.is_empty() { unsent.next } else { 0 };
        let reply = CommandOutcome::Events { events, next };
        let piece = StoreAnswer { revision: unsent.revision, reply }.to_bytes();
        if unsent.events.is_empty() {
            return self.answer_query(token, piece);
        }
        if let Some(RequestSource::Watcher(connection, number, _)) = self.source_of(token) {
            let connection = Arc::clone(connection);
            let number = *number;
            let piece = MemberAnswer::Queried(self.work.reads.share(piece));
            if connection.tell(Priority::Bulk, number, Ok(piece)) {
                self.work.replied.push(connection);
            }
        }
        // The job goes to the front of its lane, so that a connection has only one partly sent answer in memory.
        if let Some(lane) = self.work.reads.lanes.get_mut(&lane) {
            lane.jobs.push_front((token, ReadJob::Pieces(unsent)));
        }
        weight
    }
}
