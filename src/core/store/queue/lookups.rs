//! Finds a job by its id.

use bytes::Bytes;

use super::batch::Batch;
use super::job::{Home, Job};
use super::remains::Outcome;
use super::{JobState, JobStatus, StoredKey};
use crate::store::scheduler::keys::{
    self, CANCELLATIONS, CONSUMER_PREFIX, DROPS, MOVES, NEEDED, Note, OUTCOMES, RESULTS, STOPS,
};

/// The most jobs that may stand for each other in a row. Only keys that no command has written could exceed it.
const MOVES_MAX: usize = 1024;

/// What an id refers to.
pub(super) enum Found {
    /// A job that is in the queue, or has failed.
    Stored(Box<Job>),
    /// A job that is done, canceled or unknown.
    Gone(JobState),
}

/// Whether the writes of a command depend on a read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    Binding,
    Loose,
}

impl Found {
    /// Returns the state, in which a running job counts as waiting.
    pub(super) fn state(&self) -> JobState {
        match self {
            Self::Gone(state) => state.clone(),
            Self::Stored(job) if job.home == Home::Failed => JobState {
                id: job.id(),
                status: JobStatus::Failed,
                reason: job.reason.clone(),
                ..JobState::default()
            },
            Self::Stored(job) => JobState {
                id: job.id(),
                status: JobStatus::Waiting,
                path: job.path().into(),
                ..JobState::default()
            },
        }
    }
}

impl Batch<'_> {
    /// Returns a job that is in the queue.
    pub(super) fn live_job(&self, name: &[u8], reading: ReadMode) -> Option<Job> {
        let job = Home::LIVE.into_iter().find_map(|home| self.job_in(home, name, ReadMode::Loose));
        if reading == ReadMode::Binding {
            // A job is never under both prefixes.
            for home in Home::LIVE.into_iter().filter(|home| job.as_ref().is_none_or(|job| job.home == *home))
            {
                self.depend_on(&[home.prefix(), name].concat());
            }
        }
        job
    }

    /// Returns a job that is in the queue, or has failed.
    pub(super) fn stored_job(&self, name: &[u8], reading: ReadMode) -> Option<Job> {
        self.live_job(name, reading).or_else(|| self.job_in(Home::Failed, name, reading))
    }

    pub(super) fn job_in(&self, home: Home, name: &[u8], reading: ReadMode) -> Option<Job> {
        Job::parse(home, name, &self.read(home.prefix(), name, reading)?)
    }

    /// Returns what an id refers to. If another job stands for it, that one is returned.
    pub(super) fn find(&self, name: &[u8], reading: ReadMode) -> Found {
        let mut name = Bytes::copy_from_slice(name);
        for _ in 0..MOVES_MAX {
            if let Some(job) = self.stored_job(&name, reading) {
                return Found::Stored(job.into());
            }
            match self.outcome_of(&name, reading) {
                Outcome::Ended(state) => return Found::Gone(state),
                Outcome::Moved(other) => name = other,
            }
        }
        Found::Gone(JobState { id: String::from_utf8_lossy(&name).into(), ..JobState::default() })
    }

    /// Returns what is left of a job that is neither in the queue nor among the failures.
    fn outcome_of(&self, name: &[u8], reading: ReadMode) -> Outcome {
        let state = JobState { id: String::from_utf8_lossy(name).into(), ..JobState::default() };
        // The other keys never change, and they expire anyway.
        let peek = |prefix| self.read(prefix, name, ReadMode::Loose).map(|key| key.value);
        Outcome::Ended(if let Some(outcome) = self.read(OUTCOMES, name, reading) {
            return Outcome::parse(state.id, &outcome.value);
        } else if let Some(result) = peek(RESULTS) {
            JobState { status: JobStatus::Done, result, ..state }
        } else if let Some(reason) = peek(DROPS) {
            JobState { status: JobStatus::Done, reason: String::from_utf8_lossy(&reason).into(), ..state }
        } else if peek(CANCELLATIONS).is_some() {
            JobState { status: JobStatus::Canceled, ..state }
        } else if let Some(other) = peek(MOVES) {
            return Outcome::Moved(other);
        } else {
            // But a copy may lack a job that has ended since these were read.
            for prefix in [RESULTS, DROPS, CANCELLATIONS, MOVES] {
                self.read(prefix, name, reading);
            }
            state
        })
    }

    /// Returns whether a living consumer holds a job. A consumer that has died never comes back under its id.
    pub(super) fn is_running(&self, job: &Job) -> bool {
        !job.consumer.is_empty()
            && self.read(CONSUMER_PREFIX, job.consumer.as_bytes(), ReadMode::Loose).is_some()
    }

    /// Returns the state of a job whose consumer was lost right after it had stored the result. Earlier releases do that
    /// first, and then remove the item.
    pub(super) fn stored_success(&self, job: &Job) -> Option<JobState> {
        let result = (!job.consumer.is_empty()).then(|| self.read(RESULTS, &job.name, ReadMode::Loose))??;
        Some(JobState { id: job.id(), status: JobStatus::Done, result: result.value, ..JobState::default() })
    }

    /// Returns whether other jobs may need a job's outcome. Whoever comes to need it writes this key again.
    pub(super) fn is_needed(&self, name: &[u8]) -> bool {
        self.read(NEEDED, name, ReadMode::Binding).is_some()
    }

    /// Returns whether a job is to end as canceled.
    pub(super) fn is_canceled(&self, job: &Job, reading: ReadMode) -> bool {
        job.rules.is_canceled || self.note(&job.name, Note::Canceled, reading).is_some()
    }

    /// Returns whether a job is to end as canceled, and its try is to be cut short.
    pub(super) fn is_stopped(&self, job: &Job, reading: ReadMode) -> bool {
        job.rules.is_canceled
            || self.note(&job.name, Note::Canceled, reading).is_some_and(|mark| mark == STOPS)
    }

    pub(super) fn note(&self, name: &[u8], note: Note, reading: ReadMode) -> Option<Bytes> {
        self.read(&keys::note(name, note), b"", reading).map(|key| key.value)
    }

    pub(super) fn read(&self, prefix: &[u8], name: &[u8], reading: ReadMode) -> Option<StoredKey> {
        let mut path = smallvec::SmallVec::<u8, 96>::from(prefix);
        path.extend(name);
        if reading == ReadMode::Binding { self.get(&path) } else { self.peek(&path) }
    }
}
