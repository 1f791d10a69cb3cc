//! The naive twin: a map of jobs, without keys, an index or a budget. It finds cascades by a loop to a fixed point.
//!
//! Where the rules leave a choice, it checks the machine's choice and adopts it: which job absorbs a duplicate, which
//! steps of a loop are merged, and when a take notices that a job cannot run.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coterie_core::store::{EndResult, JobStatus, QueueRefusal, Revision, Timestamp, TryEnd, TryOutcome};

use super::tasks::{JobSpec, Try, Worker, is_last_failure};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Queued,
    /// The result is empty if it was dropped.
    Done(Bytes),
    Failed,
    Canceled,
    /// It was discarded, or was a plain item.
    Gone,
    MergedInto(String),
}

#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub(super) struct TwinJob {
    pub(super) spec: JobSpec,
    pub(super) phase: Phase,
    pub(super) tries: u32,
    /// The worker that has taken it last and the revision, until that try ends.
    pub(super) holder: Option<(String, Revision)>,
    pub(super) has_started: bool,
    /// If so, `spec.needs` has only the returned job.
    pub(super) has_returned: bool,
    is_shared: bool,
    has_handler_job: bool,
    /// Whether it is to be canceled, and with `stops`.
    mark: Option<bool>,
    /// The result of a lost try that has succeeded while another one ran.
    pub(super) late_result: Option<Bytes>,
    children: BTreeMap<String, String>,
    /// The steps of the world in which it was added, and has ended.
    pub(super) added: u64,
    pub(super) ended: u64,
}

#[derive(Default)]
pub(super) struct Twin {
    pub(super) jobs: BTreeMap<String, TwinJob>,
    pub(super) workers: BTreeSet<String>,
    /// For each key, the job that absorbs duplicates until a time.
    unique: BTreeMap<String, (String, Timestamp)>,
    pub(super) now: Timestamp,
    pub(super) step: u64,
}

impl Twin {
    /// Returns the job that an id refers to.
    pub(super) fn job(&self, id: &str) -> &TwinJob {
        let job = &self.jobs[id];
        if let Phase::MergedInto(other) = &job.phase { self.job(other) } else { job }
    }

    fn job_mut(&mut self, id: &str) -> &mut TwinJob {
        let id = self.job(id).spec.id.clone();
        self.jobs.get_mut(&id).expect("it was just found")
    }

    pub(super) fn queued(&self) -> impl Iterator<Item = &TwinJob> {
        self.jobs.values().filter(|job| job.phase == Phase::Queued)
    }

    pub(super) fn arguments<'a>(&'a self, job: &'a TwinJob) -> impl Iterator<Item = &'a TwinJob> {
        job.spec.needs.iter().map(|id| self.job(id))
    }

    pub(super) fn is_running(&self, job: &TwinJob) -> bool {
        job.phase == Phase::Queued
            && job.holder.as_ref().is_some_and(|(worker, _)| self.workers.contains(worker))
    }

    /// Returns the status and the result.
    pub(super) fn state(&self, id: &str) -> (JobStatus, Bytes) {
        let job = self.job(id);
        let status = match &job.phase {
            Phase::Done(result) => return (JobStatus::Done, result.clone()),
            Phase::Queued if self.is_running(job) => JobStatus::Running,
            Phase::Queued => JobStatus::Waiting,
            Phase::Failed => JobStatus::Failed,
            Phase::Canceled => JobStatus::Canceled,
            Phase::Gone | Phase::MergedInto(_) => JobStatus::Unknown,
        };
        (status, Bytes::new())
    }

    // Enqueues

    /// Adds a job, and checks the machine's answer: the id of the job, or of the one that stands for it.
    pub(super) fn enqueue(
        &mut self,
        spec: &JobSpec,
        parent: Option<&str>,
        answer: Result<&str, &QueueRefusal>,
    ) {
        let parent = parent.map(|id| &self.jobs[id]);
        let earlier = parent.and_then(|parent| parent.children.get(&spec.record)).filter(|child| {
            let child = self.job(child);
            child.mark.is_none() && !matches!(child.phase, Phase::Canceled | Phase::Gone)
        });
        if let Some(earlier) = earlier {
            return assert_eq!(answer, Ok(&earlier[..]), "a later try gets the earlier child");
        }
        if parent.is_some_and(|parent| {
            parent.has_returned || !matches!(parent.phase, Phase::Queued | Phase::Failed)
        }) {
            return assert_eq!(answer, Err(&QueueRefusal::ParentEnded));
        }
        if let Some(gone) = spec.needs.iter().find(|id| self.job(id).phase == Phase::Gone) {
            return assert_eq!(answer, Err(&QueueRefusal::UnknownArgument { job: gone.clone() }));
        }
        let (id, parent) =
            (answer.expect("nothing is wrong with the job"), parent.map(|job| job.spec.id.clone()));
        let absorbers = self.absorbers(spec, id);
        if absorbers.is_empty() {
            assert_eq!(id, spec.id, "no job stands for this one");
            self.add(spec.clone());
            if parent.as_ref().is_some_and(|parent| self.job(parent).mark == Some(true)) {
                self.job_mut(id).mark = Some(true);
            }
        } else {
            assert!(absorbers.iter().any(|other| other == id), "{id} is none of the absorbers {absorbers:?}");
            self.absorb(id, spec);
        }
        if let Some(parent) = parent.filter(|_| !spec.record.is_empty()) {
            self.job_mut(&parent).children.insert(spec.record.clone(), id.into());
        }
    }

    pub(super) fn add(&mut self, spec: JobSpec) {
        if let Some((key, span)) = spec.key().zip(spec.unique_for) {
            self.unique
                .insert(key.into(), (spec.id.clone(), Timestamp(self.now.0 + span.as_micros() as u64)));
        }
        self.jobs.insert(spec.id.clone(), TwinJob { spec, added: self.step, ..TwinJob::default() });
    }

    fn absorbers(&self, new: &JobSpec, chosen: &str) -> Vec<String> {
        let Some(key) = new.key() else { return Vec::new() };
        // A lost job counts if it gets another try. Without a profile, the machine cannot know that a task has only one.
        let waits = |job: &TwinJob| {
            let has_try = job.tries < 2 && (job.spec.task != "once" || job.spec.id == chosen);
            !job.has_returned && (job.holder.is_none() || (has_try && !self.is_running(job)))
        };
        let same = self.queued().filter(|job| job.spec.key() == Some(key) && job.mark.is_none());
        let jobs: Vec<_> = same
            .filter(|job| new.unique_for.is_some() || waits(job))
            .map(|job| job.spec.id.clone())
            .collect();
        match self.unique.get(key) {
            Some((id, until)) if jobs.is_empty() && new.unique_for.is_some() && *until > self.now => {
                vec![id.clone()]
            }
            _ => jobs,
        }
    }

    fn absorb(&mut self, id: &str, new: &JobSpec) {
        let job = self.jobs.get_mut(id).expect("an absorber");
        if job.phase == Phase::Queued && job.mark.is_none() {
            job.is_shared = true;
            if let Some((key, span)) = new.key().zip(new.unique_for)
                && self.unique.get(key).is_none_or(|(_, until)| *until <= self.now)
            {
                self.unique.insert(key.into(), (id.into(), Timestamp(self.now.0 + span.as_micros() as u64)));
            }
            if job.tries == 0 {
                job.spec.expires = job.spec.expires.zip(new.expires).map(|(own, new)| own.max(new));
            }
        }
    }

    // Tries

    pub(super) fn start(&mut self, taken: &Try) {
        let job = self.job_mut(&taken.job.id);
        assert_eq!(taken.job.follows_loss, job.holder.is_some() && job.tries > 0);
        assert!(!taken.is_ahead || job.holder.is_none(), "a lost job is taken ahead");
        job.holder = Some((taken.worker.id.clone(), taken.revision));
        assert_eq!(taken.job.number, job.tries + 1);
        (job.tries, job.has_started) = (job.tries + u32::from(!taken.is_ahead), true);
    }

    pub(super) fn end_try(&mut self, end: &TryEnd) -> EndResult {
        let id = &end.job[..];
        let job = self.jobs.get_mut(id).expect("a job");
        if job.phase != Phase::Queued
            || job.holder.take_if(|(_, revision)| *revision == end.revision).is_none()
        {
            return self.end_lost_try(end);
        }
        job.tries = end.number;
        if let Some(stops) = job.mark {
            self.cancel(id, stops);
            if let TryOutcome::Returned { job: returned } = &end.outcome {
                self.mark_returned(returned, stops);
            }
            return EndResult::Canceled;
        }
        if let Some(result) = result_of(end).or_else(|| job.late_result.clone()) {
            self.end(id, Phase::Done(result));
            return EndResult::Stored;
        }
        match &end.outcome {
            TryOutcome::Returned { job: returned } => self.wait_for(id, returned),
            TryOutcome::Failed { .. } if is_last_failure(end) => self.end(id, Phase::Failed),
            TryOutcome::Failed { due, .. } => job.spec.due = *due,
            TryOutcome::Postponed { due } => {
                job.children.clear();
                (job.tries, job.spec.due, job.spec.expires) = (job.tries - 1, *due, None);
            }
            TryOutcome::Interrupted { due } | TryOutcome::NotStarted { due, .. } => {
                (job.tries, job.spec.due) = (job.tries - 1, *due);
            }
            _ => self.end(id, Phase::Gone),
        }
        EndResult::Stored
    }

    fn end_lost_try(&mut self, end: &TryEnd) -> EndResult {
        let (id, job, result) = (&end.job[..], self.job(&end.job), result_of(end));
        let returned = if let TryOutcome::Returned { job } = &end.outcome { Some(job) } else { None };
        let has_failed_dependent =
            || self.dependents(id).any(|other| other.phase == Phase::Failed || !other.spec.allows_failures);
        match job.phase {
            _ if result.is_none() && returned.is_none() => return EndResult::Lost,
            Phase::Gone => return EndResult::Lost,
            Phase::Canceled => return EndResult::TooLate,
            Phase::Done(_) => return EndResult::Stored,
            _ if job.has_returned => return EndResult::Stored,
            _ if job.mark.is_some() => return EndResult::TooLate,
            Phase::Failed if job.has_handler_job || has_failed_dependent() => return EndResult::TooLate,
            _ => {}
        }
        let keeps_its_turn = self.is_running(job) && (job.spec.line.is_some() || job.spec.task == "limited");
        match (result, returned) {
            (Some(result), _) if keeps_its_turn => self.job_mut(id).late_result = Some(result),
            (Some(result), _) => self.end(id, Phase::Done(result)),
            (None, Some(returned)) if !keeps_its_turn => self.wait_for(id, returned),
            _ => return EndResult::Lost,
        }
        EndResult::Stored
    }

    fn wait_for(&mut self, id: &str, returned: &str) {
        let job = self.job_mut(id);
        job.children.clear();
        (job.phase, job.holder, job.has_returned) = (Phase::Queued, None, true);
        job.spec = JobSpec {
            needs: vec![returned.into()],
            allows_failures: false,
            line: None,
            expires: None,
            ..job.spec.clone()
        };
    }

    pub(super) fn end(&mut self, id: &str, phase: Phase) {
        let step = self.step;
        let job = self.job_mut(id);
        if phase != Phase::Failed {
            job.children.clear();
        }
        if matches!(phase, Phase::Canceled | Phase::Gone) {
            self.unique.retain(|_, (owner, _)| owner != id);
        }
        let job = self.job_mut(id);
        (job.phase, job.holder, job.mark, job.ended) = (phase, None, None, step);
    }

    pub(super) fn note_handler_of(&mut self, failure: &str) {
        let job = self.job_mut(failure);
        job.has_handler_job = job.phase == Phase::Failed;
    }

    /// Returns whether a take by this worker ends a job in place of starting it.
    pub(super) fn cannot_start(&self, job: &TwinJob, worker: &Worker) -> bool {
        let lacks_argument =
            !job.spec.allows_failures && self.arguments(job).any(|job| job.phase == Phase::Gone);
        lacks_argument || job.late_result.is_some() || u64::from(job.tries) >= worker.tries(job.spec.task)
    }

    // Steering

    /// Returns whether the job is now canceled.
    pub(super) fn cancel_by_request(&mut self, id: &str, stops: bool) -> bool {
        let job = self.job(id);
        if self.is_running(job) {
            let mark = &mut self.job_mut(id).mark;
            *mark = stops.then_some(true).or(*mark);
            return mark.is_some();
        }
        if job.phase == Phase::Queued {
            self.cancel(&job.spec.id.clone(), stops);
        }
        self.job(id).phase == Phase::Canceled
    }

    fn cancel(&mut self, id: &str, stops: bool) {
        self.end(id, Phase::Canceled);
        let job = self.job(id);
        if job.has_returned {
            self.mark_returned(&job.spec.needs[0].clone(), stops);
        }
    }

    fn mark_returned(&mut self, id: &str, stops: bool) {
        let job = self.job(id);
        if job.phase == Phase::Queued && !job.is_shared {
            self.job_mut(id).mark = Some(stops || job.mark == Some(true));
        }
    }

    /// Returns whether the job had failed.
    pub(super) fn retry(&mut self, id: &str) -> bool {
        if self.job(id).phase != Phase::Failed {
            return false;
        }
        let step = self.step;
        let job = self.job_mut(id);
        (job.phase, job.has_started, job.has_handler_job, job.added) = (Phase::Queued, false, false, step);
        (job.tries, job.spec.due, job.spec.expires) = (0, None, None);
        let spec = job.spec.clone();
        for cause in spec.needs.iter().filter(|_| !spec.allows_failures) {
            self.retry(cause);
        }
        let has_no_cause = |job: &&TwinJob| self.arguments(job).all(|job| job.phase != Phase::Failed);
        let dependents =
            self.dependents(&spec.id).filter(|job| !job.spec.allows_failures).filter(has_no_cause);
        for dependent in dependents.map(|job| job.spec.id.clone()).collect::<Vec<_>>() {
            self.retry(&dependent);
        }
        true
    }

    /// Returns whether the job had failed.
    pub(super) fn discard(&mut self, id: &str) -> bool {
        let has_failed = self.jobs[id].phase == Phase::Failed;
        if has_failed {
            self.end(id, Phase::Gone);
        }
        has_failed
    }

    // Cascades

    /// Lets a job stand for a later step of its loop.
    pub(super) fn merge(&mut self, id: &str, first: &str) {
        let (step, mut between) = (self.job(id), self.job(first));
        assert!(
            step.has_returned
                && between.has_returned
                && step.spec.task == between.spec.task
                && !step.is_shared
        );
        // The steps between them were merged in the same command.
        let mut merged = Vec::new();
        while merged.last() != Some(&step.spec.id) {
            between = self.job(&between.spec.needs[0]);
            assert!(between.has_returned, "{id} cannot be merged");
            merged.push(between.spec.id.clone());
        }
        self.job_mut(first).spec.needs = step.spec.needs.clone();
        for id in merged {
            self.end(&id, Phase::MergedInto(first.into()));
        }
    }

    /// A job may have both a cause to fail and one to be canceled, so `has_failed` tells which has reached it first.
    pub(super) fn cascade(&mut self, mut has_failed: impl FnMut(&str) -> bool) {
        loop {
            let idle = || self.queued().filter(|job| !self.is_running(job));
            let canceled = idle()
                .find(|job| self.is_to_be_canceled(job) && !has_failed(&job.spec.id))
                .map(|job| (job.spec.id.clone(), job.mark));
            if let Some((id, mark)) = canceled {
                self.cancel(&id, mark == Some(true));
                continue;
            }
            let Some((id, phase)) =
                idle().find_map(|job| Some((job.spec.id.clone(), self.end_without_try(job)?)))
            else {
                break;
            };
            self.end(&id, phase);
        }
        let failures: Vec<_> = self
            .jobs
            .values()
            .filter(|job| job.phase == Phase::Failed && !job.children.is_empty())
            .cloned()
            .collect();
        for mut failure in failures {
            let is_forgotten =
                |child: &TwinJob| matches!(child.phase, Phase::Done(_)) && child.spec.task != "once";
            failure.children.retain(|_, child| !is_forgotten(self.job(child)));
            self.jobs.insert(failure.spec.id.clone(), failure);
        }
    }

    fn is_to_be_canceled(&self, job: &TwinJob) -> bool {
        job.mark.is_some()
            || (job.tries == 0 && job.spec.expires.is_some_and(|expiry| expiry <= self.now))
            || self.arguments(job).any(|job| job.phase == Phase::Canceled || job.mark.is_some())
    }

    fn end_without_try(&self, job: &TwinJob) -> Option<Phase> {
        let has_no_result =
            |job: &TwinJob| job.phase == Phase::Failed || job.phase == Phase::Done(Bytes::new());
        if !job.spec.allows_failures && self.arguments(job).any(has_no_result) {
            return Some(Phase::Failed);
        }
        match &self.arguments(job).next().filter(|_| job.has_returned)?.phase {
            Phase::Queued => self.waits_for_itself(job).then_some(Phase::Failed),
            Phase::Done(result) => Some(Phase::Done(result.clone())),
            _ => Some(Phase::Failed),
        }
    }

    fn waits_for_itself(&self, job: &TwinJob) -> bool {
        let (mut open, mut seen) = (vec![job], BTreeSet::new());
        while let Some(next) = open.pop() {
            let stored =
                self.arguments(next).filter(|job| matches!(job.phase, Phase::Queued | Phase::Failed));
            open.extend(stored.filter(|job| seen.insert(&job.spec.id)));
        }
        seen.contains(&job.spec.id)
    }

    /// Returns the queued and the failed jobs that need a job.
    fn dependents<'a>(&'a self, id: &'a str) -> impl Iterator<Item = &'a TwinJob> {
        let stored = self.jobs.values().filter(|job| matches!(job.phase, Phase::Queued | Phase::Failed));
        stored.filter(move |job| self.arguments(job).any(|argument| argument.spec.id == id))
    }
}

fn result_of(end: &TryEnd) -> Option<Bytes> {
    match &end.outcome {
        TryOutcome::Done { result } => Some(result.clone()),
        TryOutcome::Dropped { .. } => Some(Bytes::new()),
        _ => None,
    }
}
