//! A member of a conversation's cluster: its Raft state machine, disk, timers and application.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::raft::{
    Entries, Index, Position, Raft, RaftEvent, RaftMessage, RaftRecord, RaftRequest, RaftTimer, Run,
    RunPayload, Snapshot, SnapshotId, Term,
};

pub(super) struct Member {
    /// `None` while the member is down.
    pub(super) machine: Option<Raft>,
    pub(super) paused: bool,
    pub(super) starts: u64,
    pub(super) disk: Disk,
    pub(super) alarms: BTreeMap<RaftTimer, Instant>,
    pub(super) application: Application,
}

impl Member {
    pub(super) fn new(records: Vec<RaftRecord>) -> Self {
        Self {
            machine: None,
            paused: false,
            starts: 0,
            disk: Disk { durable: records, ..Disk::default() },
            alarms: BTreeMap::new(),
            application: Application::default(),
        }
    }

    /// Returns whether the member takes input now.
    pub(super) const fn running(&self) -> bool {
        self.machine.is_some() && !self.paused
    }
}

/// A write-ahead log whose tail may not be durable yet, and the promises (messages) that wait for its sync.
#[derive(Default)]
pub(super) struct Disk {
    pub(super) durable: Vec<RaftRecord>,
    pub(super) queued: Vec<RaftRecord>,
    /// Each promise with the number of queued records for which it waits.
    pub(super) promises: VecDeque<(usize, NodeId, RaftMessage)>,
    /// The application's requests, which are held until its writes are synced.
    pub(super) written: Vec<RaftRequest>,
    pub(super) held: bool,
}

impl Disk {
    pub(super) fn promise(&mut self, to: NodeId, message: RaftMessage) {
        self.promises.push_back((self.queued.len(), to, message));
    }

    /// Makes all queued records durable. Returns the promises that waited for them.
    pub(super) fn sync(&mut self) -> Vec<(NodeId, RaftMessage)> {
        self.keep(self.queued.len());
        self.promises.drain(..).map(|(_, to, message)| (to, message)).collect()
    }

    /// Crashes: the first `keep` queued records survive, and all waiting promises are lost.
    pub(super) fn crash(&mut self, keep: usize) {
        self.keep(keep.min(self.queued.len()));
        self.queued.clear();
        self.promises.clear();
        self.written.clear();
    }

    fn keep(&mut self, count: usize) {
        for record in self.queued.drain(..count) {
            if matches!(record, RaftRecord::Checkpoint(_)) {
                self.durable.clear();
            }
            self.durable.push(record);
        }
    }

    /// Returns the latest term that is durable.
    pub(super) fn durable_term(&self) -> Term {
        let terms = self.durable.iter().filter_map(|record| match record {
            RaftRecord::HardState(hard) => Some(hard.term),
            RaftRecord::Checkpoint(checkpoint) => Some(checkpoint.hard.term),
            RaftRecord::Identity { .. } | RaftRecord::Append(_) => None,
        });
        terms.fold(0, |_, later| later)
    }

    /// Returns the log that results from all records, durable or not. It must equal the state machine's log.
    pub(super) fn log(&self) -> Log {
        let mut log = Log::default();
        for record in self.durable.iter().chain(&self.queued) {
            match record {
                RaftRecord::Append(entries) => log.append(entries),
                RaftRecord::Checkpoint(checkpoint) => {
                    log = Log { base: checkpoint.base, entries: Vec::new() };
                    log.append(&checkpoint.entries);
                }
                RaftRecord::Identity { .. } | RaftRecord::HardState(_) => {}
            }
        }
        log
    }
}

/// A log as a plain list of entries.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Log {
    pub(super) base: Position,
    pub(super) entries: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Entry {
    pub(super) index: Index,
    pub(super) term: Term,
    pub(super) payload: RunPayload,
}

impl Log {
    fn append(&mut self, entries: &Entries) {
        if let Some(first) = entries.first() {
            self.entries.retain(|entry| entry.index < first);
        }
        self.entries.extend(one_by_one(entries));
    }

    pub(super) fn at(&self, index: Index) -> Option<&Entry> {
        let offset = index.checked_sub(self.base.index + 1)?;
        self.entries.get(offset as usize)
    }

    pub(super) fn last(&self) -> Position {
        self.entries.last().map_or(self.base, |entry| Position { term: entry.term, index: entry.index })
    }

    /// Returns the terms of the entries after the base, for example `1,1,4`.
    pub(super) fn terms(&self) -> String {
        self.entries.iter().map(|entry| entry.term.to_string()).collect::<Vec<_>>().join(",")
    }
}

pub(super) fn one_by_one(entries: &Entries) -> Vec<Entry> {
    let each = |run: &Arc<Run>| {
        let run = Arc::clone(run);
        (run.first..=run.last()).map(move |index| Entry {
            index,
            term: run.term,
            payload: run.slice(index, index).payload,
        })
    };
    entries.runs().iter().flat_map(each).collect()
}

/// An application that keeps all commands in their order. Its snapshots have one command per line.
#[derive(Default)]
pub(super) struct Application {
    pub(super) state: Vec<(Index, String)>,
    pub(super) applied: Position,
    /// The terms of the entries that were applied since the last start. They are needed to name snapshots.
    terms: BTreeMap<Index, Term>,
    /// The snapshots, which survive a crash.
    snapshots: BTreeMap<SnapshotId, Vec<u8>>,
}

impl Application {
    /// Handles an event. Returns the application's request, if there is one.
    pub(super) fn handle(&mut self, event: &RaftEvent) -> Result<Option<RaftRequest>, String> {
        match event {
            RaftEvent::Committed(entries) => self.apply(entries)?,
            RaftEvent::Restore(snapshot) | RaftEvent::Install(snapshot) => self.install(snapshot)?,
            RaftEvent::Read { snapshot, offset, length, to } => {
                let bytes = self.snapshots.get(snapshot);
                let range = *offset as usize..(offset + length) as usize;
                let data = bytes.and_then(|bytes| bytes.get(range)).map(|data| data.to_vec().into());
                return Ok(Some(RaftRequest::Chunk { snapshot: *snapshot, offset: *offset, to: *to, data }));
            }
            RaftEvent::Write { snapshot, offset, data } => {
                let bytes = self.snapshots.entry(snapshot.id).or_default();
                // A chunk that would leave a gap is ignored. The answer says how much has been written, and
                // the leader continues from there.
                if *offset as usize <= bytes.len() {
                    bytes.truncate(*offset as usize);
                    bytes.extend_from_slice(data);
                }
                return Ok(Some(RaftRequest::Written { snapshot: snapshot.id, offset: bytes.len() as u64 }));
            }
            RaftEvent::Discard(snapshot) => drop(self.snapshots.remove(snapshot)),
            RaftEvent::Role { .. }
            | RaftEvent::Membership(..)
            | RaftEvent::MakeSnapshot
            | RaftEvent::Halted(_) => {}
        }
        Ok(None)
    }

    fn apply(&mut self, entries: &Entries) -> Result<(), String> {
        for Entry { index, term, payload } in one_by_one(entries) {
            if index != self.applied.index + 1 {
                return Err(format!("entry {term}/{index} was committed after {}", self.applied));
            }
            self.applied = Position { term, index };
            self.terms.insert(index, term);
            if let RunPayload::Commands(batch) = payload {
                let command = batch.iter().next().unwrap_or_default();
                self.state.push((index, String::from_utf8_lossy(command).into_owned()));
            }
        }
        Ok(())
    }

    fn install(&mut self, snapshot: &Snapshot) -> Result<(), String> {
        let Some(bytes) =
            self.snapshots.get(&snapshot.id).filter(|bytes| bytes.len() as u64 == snapshot.length)
        else {
            return Err(format!("snapshot {snapshot} is not whole here"));
        };
        let text = String::from_utf8_lossy(bytes).into_owned();
        self.applied = snapshot.id.last;
        self.state = text.lines().map(|command| (self.applied.index, command.to_owned())).collect();
        Ok(())
    }

    /// Makes a snapshot of the commands up to index `last`. Returns its length.
    pub(super) fn snapshot(&mut self, by: NodeId, last: Index) -> u64 {
        let covered = self.state.iter().filter(|(index, _)| *index <= last);
        let bytes: Vec<u8> = covered.flat_map(|(_, command)| format!("{command}\n").into_bytes()).collect();
        let length = bytes.len() as u64;
        let term = self.terms.get(&last).copied().unwrap_or_default();
        self.snapshots.insert(SnapshotId { last: Position { term, index: last }, by }, bytes);
        length
    }

    /// Deletes the state when the member crashes. The snapshots remain.
    pub(super) fn forget(&mut self) {
        *self = Self { snapshots: std::mem::take(&mut self.snapshots), ..Self::default() };
    }

    pub(super) fn commands(&self) -> Vec<&str> {
        self.state.iter().map(|(_, command)| command.as_str()).collect()
    }
}
