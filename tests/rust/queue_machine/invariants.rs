//! What must hold whatever the room, the budget and the order of cascades. It knows only what the replies tell.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::store::{EndResult, JobStatus, Notice, NoticeKind, Timestamp, TryEnd, TryOutcome};

use super::members::Members;
use super::tasks::{JobSpec, RATE, Try, Worker, is_last_failure};

#[derive(Default)]
pub(super) struct Invariants {
    pub(super) jobs: BTreeMap<String, JobHistory>,
    pub(super) workers: Vec<Worker>,
    pub(super) paused: BTreeSet<&'static str>,
    /// The tries that living workers hold.
    pub(super) running: Vec<Try>,
    /// The starts that count toward the rate limit, and those that may: a refund needs a worker that knows the rate.
    rated: Vec<Try>,
    unrefunded: Vec<Try>,
}

#[derive(Debug, Default)]
pub(super) struct JobHistory {
    pub(super) spec: JobSpec,
    /// The tries that count, since it was enqueued or retried.
    tries: u64,
    /// Whether a reply has said that it is done or canceled.
    pub(super) is_over: bool,
    pub(super) is_discarded: bool,
    has_returned: bool,
    handler: Handler,
}

/// Whether the last failure of a job still lacks its handler's job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Handler {
    #[default]
    NotOwed,
    Owed,
    /// The command could not know of the handler. It is owed only if the job stays failed.
    Unknown,
}

impl Invariants {
    pub(super) fn add(&mut self, spec: JobSpec) {
        self.jobs.entry(spec.id.clone()).or_insert_with(|| JobHistory { spec, ..JobHistory::default() });
    }

    pub(super) fn job(&mut self, id: &str) -> &mut JobHistory {
        self.jobs.get_mut(id).unwrap_or_else(|| panic!("nobody has enqueued {id}"))
    }

    /// Returns whether the limits of a task let a further job start.
    pub(super) fn has_room_for(&self, task: &str, now: Timestamp) -> bool {
        !self.paused.contains(task)
            && self.has_slot(task, &self.workers)
            && (task != "rated" || starts_since(&self.unrefunded, now.0 - RATE.1 * 1000) < RATE.0)
    }

    fn has_slot(&self, task: &str, workers: &[Worker]) -> bool {
        let limit = workers.iter().filter_map(|worker| worker.task(task)?.concurrency).min();
        limit.is_none_or(|limit| {
            (self.running.iter().filter(|other| other.job.task == task).count() as u64) < limit
        })
    }

    /// Checks a start. A copy that is not current may lack the limits of other workers.
    pub(super) fn start(&mut self, taken: &Try, is_current: bool, members: &mut Members) {
        let Try { job: given, worker, started, .. } = taken;
        self.job(&given.id).tries += 1;
        let job = &self.jobs[&given.id];
        let JobSpec { task, line, due, .. } = job.spec;
        assert!(!job.is_over && !job.is_discarded && !job.has_returned, "it has ended: {job:?}");
        assert!(worker.knows(task) && !self.paused.contains(task), "its task is paused or unknown: {job:?}");
        assert!(due.is_none_or(|due| due <= *started), "it is not due: {job:?}");
        assert!(job.tries <= worker.tries(task), "it has no tries left: {job:?}");
        assert!(
            self.has_slot(task, if is_current { &self.workers } else { std::slice::from_ref(worker) }),
            "no slot is free"
        );
        let shares_line = |other: &Try| line.is_some() && self.jobs[&other.job.id].spec.line == line;
        let rival = self.running.iter().find(|other| other.job.id == given.id || shares_line(other));
        assert!(rival.is_none(), "{job:?} starts beside {rival:?}");
        assert!(given.needs.starts_with(&job.spec.needs) && given.needs.len() == given.arguments.len());
        for argument in &given.arguments {
            let is_missing = argument.status == JobStatus::Unknown && !self.jobs[&argument.id].is_discarded;
            assert!(argument.status != JobStatus::Waiting && !is_missing, "{job:?} starts with {argument:?}");
            assert!(
                job.spec.allows_failures || !argument.result.is_empty(),
                "{job:?} starts with {argument:?}"
            );
            if !argument.result.is_empty() {
                assert_eq!(members.state(&argument.id).result, argument.result, "an argument is not kept");
            }
        }
        if task == "rated" {
            assert!(
                starts_since(&self.rated, started.0 - RATE.1 * 1000 + 1) < RATE.0,
                "the rate is exceeded"
            );
            self.rated.push(taken.clone());
            self.unrefunded.push(taken.clone());
        }
        let is_limited = line.is_some() || ["once", "limited", "rated", ""].contains(&task);
        assert!(!taken.is_ahead || (given.number == 1 && !is_limited), "it is taken ahead: {job:?}");
        self.running.push(taken.clone());
    }

    /// Returns the tries of a lost worker. Those that it has taken ahead do not count.
    pub(super) fn lose_tries_of(&mut self, worker: &Worker) -> Vec<Try> {
        let lost: Vec<_> = self.running.extract_if(.., |taken| taken.worker.id == worker.id).collect();
        for taken in lost.iter().filter(|taken| taken.is_ahead) {
            self.job(&taken.job.id).tries -= 1;
        }
        lost
    }

    pub(super) fn end(&mut self, end: &TryEnd, result: EndResult, members: &mut Members) {
        self.running.retain(|taken| !taken.has(end));
        let is_stored = result == EndResult::Stored;
        if is_stored && matches!(end.outcome, TryOutcome::NotStarted { .. }) {
            self.rated.retain(|taken| !taken.has(end));
            let is_recent = end.started.is_some_and(|started| members.now().0 < started.0 + RATE.1 * 1000);
            let is_refunded =
                is_recent && self.knows("rated") && members.state(&end.job).status != JobStatus::Done;
            self.unrefunded.retain(|taken| !(is_refunded && taken.has(end)));
        }
        // A lost try may have succeeded before.
        let has_succeeded = members.state(&end.job).status == JobStatus::Done;
        let job = self.job(&end.job);
        match &end.outcome {
            _ if result == EndResult::Canceled || has_succeeded => job.is_over = true,
            _ if result == EndResult::Deferred => job.tries -= 1,
            _ if !is_stored => {}
            TryOutcome::Returned { .. } => job.has_returned = true,
            TryOutcome::Failed { .. } if is_last_failure(end) => job.fail(Handler::Owed),
            TryOutcome::Failed { due, .. } => job.spec.due = *due,
            TryOutcome::Postponed { due }
            | TryOutcome::Interrupted { due }
            | TryOutcome::NotStarted { due, .. } => {
                (job.tries, job.spec.due) = (job.tries - 1, *due);
            }
            _ => {}
        }
        // A late success takes a failure back, with its pending handler.
        if is_stored
            && matches!(
                end.outcome,
                TryOutcome::Done { .. } | TryOutcome::Dropped { .. } | TryOutcome::Returned { .. }
            )
            && job.handler == Handler::Owed
        {
            job.handler = Handler::Unknown;
        }
    }

    /// Takes note of what has happened to a job other than a new handler's.
    pub(super) fn notice(&mut self, notice: &Notice, is_current: bool) {
        let words: Vec<_> = notice.reason.split(' ').collect();
        if let ["coterie:needs", argument, "unknown", ..] = words[..] {
            let (job, is_discarded) = (&self.jobs[&notice.job], self.jobs[argument].is_discarded);
            let is_own = !job.has_returned && job.spec.needs.iter().any(|id| id == argument);
            assert!(is_discarded || !is_own, "the result of {argument} was not kept for {job:?}");
        }
        let handler = if is_current && self.knows(&notice.task) { Handler::Owed } else { Handler::Unknown };
        let job = self.job(&notice.job);
        match notice.kind {
            NoticeKind::Added => (job.tries, job.spec.due) = (0, None),
            NoticeKind::Failed | NoticeKind::Lost => job.fail(handler),
            NoticeKind::Canceled | NoticeKind::Expired => job.is_over = true,
        }
    }

    pub(super) fn note_handler_of(&mut self, failure: &str) {
        let job = self.job(failure);
        assert!(job.handler != Handler::NotOwed, "it gets a handler too many: {job:?}");
        job.handler = Handler::NotOwed;
    }

    /// Checks the handlers, once workers have had the time and the room to add them.
    pub(super) fn check_handlers(&self, members: &mut Members) {
        for (id, job) in self.jobs.iter().filter(|(_, job)| job.handler != Handler::NotOwed) {
            let state = members.state(id);
            let has_failed = state.status == JobStatus::Failed && state.id == *id;
            assert!(job.handler == Handler::Unknown && !has_failed, "it has got no handler: {job:?}");
        }
    }

    fn knows(&self, task: &str) -> bool {
        self.workers.iter().any(|worker| worker.knows(task))
    }
}

fn starts_since(starts: &[Try], time: u64) -> usize {
    starts.iter().filter(|start| start.started.0 >= time).count()
}

impl JobHistory {
    fn fail(&mut self, handler: Handler) {
        assert!(self.handler != Handler::Owed, "its previous failure has got no handler: {self:?}");
        if self.spec.task == "handled" {
            self.handler = handler;
        }
    }
}
