//! What a user does to jobs: cancel, retry, discard, pause, and end a delay.

use bytes::Bytes;

use super::job::{Home, Job, Timing};
use super::lookups::Found;
use super::lookups::ReadMode::{Binding, Loose};
use super::{JobStatus, NoticeKind, QueueMachine, Step, remains};
use crate::store::Revision;
use crate::store::scheduler::keys::{self, HANDLER_DUE, Note, PROFILES, Returned};
use crate::store::work::TICKETS;

impl QueueMachine<'_> {
    pub(super) fn cancel_by_request(&mut self, name: &[u8], stops: bool) -> Step {
        let is_canceled = match self.batch.find(name, Binding) {
            Found::Gone(state) => state.status == JobStatus::Canceled,
            Found::Stored(job) if job.home == Home::Failed => false,
            Found::Stored(job) => {
                self.require_index_to_cancel(&job);
                if self.batch.is_running(&job) {
                    // Only a worker looks for the mark.
                    let can_stop =
                        stops && self.batch.read(PROFILES, job.consumer.as_bytes(), Loose).is_some();
                    if can_stop {
                        self.mark_canceled(&job, true);
                    }
                    can_stop || self.batch.is_canceled(&job, Binding)
                } else {
                    self.cancel(&job, stops)?;
                    true
                }
            }
        };
        (self.reply.handled, self.reply.changed) = (1, is_canceled.into());
        Ok(())
    }

    /// Lets a client read the whole queue, if a change of a job affects others. The next take deletes any notes.
    fn require_index_for(&self, job: &Job) {
        self.batch.keys.has_index(self.batch.is_needed(&job.name) || !job.rules.needs.is_empty());
    }

    /// Does the same, but leaves the results of the job's arguments to the next take.
    fn require_index_to_cancel(&self, job: &Job) {
        self.batch.keys.has_index(self.batch.is_needed(&job.name) || job.rules.returned.is_some());
    }

    // Retries

    pub(super) fn retry(&mut self, name: &[u8]) -> Step {
        if let Found::Stored(job) = self.batch.find(name, Binding)
            && job.home == Home::Failed
        {
            self.require_index_for(&job);
            if self.due_handler(&job).is_some_and(|handler| !self.has_room_for_handler(&handler)) {
                self.reply.refusal = Some(self.no_room());
                return Ok(());
            }
            self.revive(*job)?;
            self.reply.changed = 1;
        }
        self.reply.handled = 1;
        Ok(())
    }

    /// Returns a failure to the queue. It keeps its id, by which others depend on it.
    fn revive(&mut self, mut job: Job) -> Step {
        self.add_pending_handler(&job)?;
        self.begin_step(job.call.len())?;
        self.remove(&job);
        if !job.task.is_empty() {
            for note in [Note::Final, Note::Progress, Note::Canceled] {
                self.batch.delete(&keys::note(&job.name, note));
            }
        }
        let rules = job.rules.clone();
        (job.rules.expires, job.rules.is_held, job.rules.writes) = (None, false, None);
        job.rules.returned = rules.returned.map(|_| Returned::Unchecked);
        if job.rules != rules {
            job.rewrite_call();
        }
        job.tries = if rules.returned.is_some() { job.tries } else { 0 };
        job.timing = Timing::Due;
        self.add(&mut job);
        if self.batch.is_needed(&job.name) || !rules.needs.is_empty() {
            self.batch.put(&keys::note(&job.name, Note::Retry), Bytes::new());
        }
        self.notify(NoticeKind::Added, &job, String::new());
        Ok(())
    }

    /// Revives the failures for which a retried job has failed, and those that have failed for it.
    pub(super) fn continue_retry(&mut self, name: &[u8]) -> Step {
        self.begin_step(0)?;
        let note = keys::note(name, Note::Retry);
        self.batch.depend_on(&note);
        // With `allow_failures`, a job has failed by itself.
        let job = self.batch.live_job(name, Loose).filter(|job| !job.rules.allows_failures);
        for cause in job.map_or_default(|job| job.rules.needs) {
            if let Found::Stored(failure) = self.batch.find(cause.as_bytes(), Loose)
                && failure.home == Home::Failed
            {
                self.begin_step(0)?;
                self.batch.depend_on(&failure.path());
                self.revive(*failure)?;
            }
        }
        // On a client, this key stands for the dependents that the index lacks.
        self.batch.is_needed(name);
        for dependent in self.batch.index.revivable(name) {
            self.begin_step(0)?;
            let failure = self.batch.job_in(Home::Failed, &dependent, Loose);
            if let Some(failure) = failure.filter(|failure| !failure.rules.allows_failures) {
                self.batch.depend_on(&failure.path());
                self.revive(failure)?;
            }
        }
        self.delete(&note)
    }

    /// Adds the handler of a failure that is about to go, even without room.
    fn add_pending_handler(&mut self, failure: &Job) -> Step {
        if let Some(mut handler) = self.due_handler(failure) {
            self.begin_step(handler.call.len())?;
            self.add(&mut handler);
            self.notify(NoticeKind::Added, &handler, failure.id());
        }
        if !failure.task.is_empty() && self.batch.note(&failure.name, Note::Handler, Binding).is_some() {
            self.batch.delete(&keys::note(&failure.name, Note::Handler));
        }
        Ok(())
    }

    /// Returns the job of a failure's handler, if that is pending and is known to exist.
    fn due_handler(&self, failure: &Job) -> Option<Job> {
        let note =
            (!failure.task.is_empty()).then(|| self.batch.note(&failure.name, Note::Handler, Binding))??;
        (note == HANDLER_DUE || self.has_handler(&failure.task) == Some(true))
            .then(|| self.pending_handler(failure))
    }

    // The others

    pub(super) fn discard(&mut self, name: &[u8]) -> Step {
        if let Some(job) = self.batch.job_in(Home::Failed, name, Binding) {
            self.require_index_for(&job);
            self.add_pending_handler(&job)?;
            self.remove(&job);
            self.release_key(&job);
            self.reply.changed += 1;
        }
        Ok(())
    }

    pub(super) fn make_due(&mut self, name: &[u8], revision: Revision) -> Step {
        self.reply.handled = 1;
        let Some(mut job) = self.batch.live_job(name, Binding).filter(|job| job.revision == revision) else {
            return Ok(());
        };
        if job.expiry().zip(job.timing.due()).is_some_and(|(expiry, due)| expiry <= due) {
            self.require_index_to_cancel(&job);
            return self.cancel(&job, false);
        }
        job.timing = Timing::Due;
        // In a line, the time of the ticket is the job's place.
        if job.line.is_none() && !self.batch.bounds.refuses_puts {
            self.batch.put(&[TICKETS, name].concat(), remains::ticket(self.now));
        }
        self.rewrite(&mut job);
        Ok(())
    }

    pub(super) fn pause(&mut self, task: &str, is_paused: bool) -> Step {
        if !is_paused {
            return self.delete(&keys::pause(task));
        }
        self.batch.put(&keys::pause(task), Bytes::new());
        Ok(())
    }
}
