//! Invents what clients and workers do, and the faults that they suffer.

use std::time::Duration;

use coterie_core::store::{JobStatus, KeyRange, QueueAction, Timestamp, TryEnd, TryOutcome};

use super::tasks::{JobSpec, TASKS, Try, Worker, failure};
use super::world::{OTHER_DATA, Setup, World};
use crate::helpers::bytes;

const ACTIONS: usize = 150;

pub(super) struct Actor {
    pub(super) world: World,
    /// The ids of all jobs, the latest last.
    jobs: Vec<String>,
    /// Each world prefers a task, so that its jobs meet.
    favorite: &'static str,
    last_end: Option<(Worker, TryEnd)>,
}

impl Actor {
    /// Runs a random world to its end.
    pub(super) fn run(setup: Setup) -> Self {
        let favorite = TASKS[setup.seed as usize % TASKS.len()];
        let mut actor = Self { world: World::new(setup), jobs: Vec::new(), favorite, last_end: None };
        actor.world.has_faults = true;
        for _ in 0..ACTIONS {
            actor.act();
        }
        actor.world.members.check_index();
        actor.world.drain();
        actor
    }

    fn act(&mut self) {
        match self.below(100) {
            0..20 => self.enqueue(None),
            20..40 => self.take(),
            40..68 => self.end_try(),
            68..74 => self.end_lost_try(),
            74..84 => self.steer(),
            84..90 => self.change_workers(),
            90..92 => self.repeat_end(),
            92..94 => {
                let (task, is_paused) = (self.task(), self.chance(2));
                self.world.pause(task, is_paused);
            }
            94..96 => {
                self.world.members.check_index();
                self.world.members.reload_replica();
            }
            _ => {
                let time = 250 * (1 + self.below(6));
                self.world.pass(time);
            }
        }
        if self.world.setup.has_other_data {
            self.change_other_data();
        } else if self.world.setup.quota.is_some() && self.world.has_room_for_locks {
            assert!(self.world.members.can_lock(), "jobs leave no room for a lock");
        }
    }

    // Clients

    fn enqueue(&mut self, parent: Option<&Try>) {
        // Plain items may fill the store.
        let is_plain =
            (self.world.setup.quota.is_none() || self.world.setup.has_other_data) && self.chance(12);
        let task = if is_plain { "" } else { self.task() };
        let mut options = self.options(task);
        options.depth = parent.map_or(0, |parent| parent.job.depth + 1);
        let has_key = !is_plain && options.needs.is_empty() && self.chance(4);
        options.unique_for = (has_key && self.chance(2)).then_some(Duration::from_millis(2100));
        let count = if self.chance(5) { 2 + self.below(4) } else { 1 };
        let specs: Vec<_> = (0..count)
            .map(|at| {
                let key = if has_key { format!("{task}{}", self.below(2)) } else { String::new() };
                let is_recorded = parent.is_some() && !is_plain && (!has_key || task == "once");
                let record = if is_recorded { format!("{task}.{at}") } else { String::new() };
                JobSpec { id: key + &self.spec(task).id, record, ..options.clone() }
            })
            .collect();
        let ids = self.world.enqueue(&specs, parent.filter(|_| !is_plain), false);
        self.jobs.extend(ids.into_iter().filter(|_| !is_plain));
    }

    fn options(&mut self, task: &'static str) -> JobSpec {
        let mut spec =
            JobSpec { priority: self.pick(&[0, 0, 0, -1, 1]), due: self.delay(6), ..self.spec(task) };
        if task.is_empty() {
            return spec;
        }
        spec.line = self.chance(3).then(|| self.below(2));
        spec.expires = self.delay(6);
        if self.chance(12) {
            // A large join. Older jobs may be gone, so it takes those that the store knows.
            let states = self.world.members.states(self.jobs.iter().rev().take(40).cloned().collect());
            let usable = states
                .into_iter()
                .filter(|state| !matches!(state.status, JobStatus::Unknown | JobStatus::Canceled));
            spec.needs = usable.map(|state| state.id).collect();
        } else if self.chance(3) {
            spec.needs = (0..=self.below(2)).filter_map(|_| self.recent_job()).collect();
        }
        spec.needs.sort();
        spec.needs.dedup();
        spec.allows_failures = !spec.needs.is_empty() && self.chance(3);
        spec
    }

    fn steer(&mut self) {
        let failures = self.world.jobs_with(JobStatus::Failed);
        let kind = self.below(5);
        let failure = (kind > 1 && !failures.is_empty() && !self.chance(5)).then(|| self.pick(&failures).id);
        let Some(job) = failure.or_else(|| self.recent_job()) else { return };
        self.world.steer(&match kind {
            0 | 1 => QueueAction::Cancel { job, stops: kind == 1 },
            2 | 3 => QueueAction::Retry { job },
            _ => QueueAction::Discard { jobs: vec![job] },
        });
    }

    fn change_other_data(&mut self) {
        let members = &mut self.world.members;
        match self.world.random.below(25) {
            0 => members.delete([KeyRange::prefix(bytes(OTHER_DATA))]),
            1 => {
                let free = members.store.limits().quota.saturating_sub(members.store.bytes());
                let size = free.saturating_sub(self.world.random.below(4).pow(2) * 1000 + 100) as usize;
                let key = format!("{OTHER_DATA}{}", members.store.revision());
                members.put([(bytes(&key), vec![0; size].into())]);
                // This one sets the alarm if little is left.
                members.put([(bytes(OTHER_DATA), vec![0; 500].into())]);
            }
            _ => {}
        }
    }

    // Workers

    fn change_workers(&mut self) {
        let workers = self.world.invariants.workers.clone();
        if workers.len() as u64 > self.below(3) {
            let worker = self.pick(&workers);
            self.world.lose_worker(&worker);
        } else {
            self.add_worker();
        }
    }

    fn add_worker(&mut self) {
        let tasks: Vec<_> = TASKS.into_iter().filter(|_| !self.chance(6)).collect();
        let worker = Worker::new(self.world.random.word(), &tasks, 2 + self.below(2), 1 + self.below(2));
        self.world.add_worker(&worker);
    }

    fn take(&mut self) {
        let workers = self.world.invariants.workers.clone();
        if workers.is_empty() {
            return self.add_worker();
        }
        let (worker, most) = (self.pick(&workers), 1 + self.below(4));
        // It ends some of its tries in the same command.
        let own = self.world.invariants.running.iter().filter(|taken| taken.worker.id == worker.id);
        let ends: Vec<_> = own.map(|taken| taken.end(taken.success(0))).collect();
        let ends = if self.chance(5) { ends } else { Vec::new() };
        self.world.settle(&worker, ends, most);
    }

    fn end_try(&mut self) {
        if self.world.invariants.running.is_empty() {
            return self.take();
        }
        let taken = self.pick(&self.world.invariants.running.clone());
        if !taken.job.task.is_empty() && self.chance(6) {
            self.world.steer(&QueueAction::Report { job: taken.job.id.clone(), progress: bytes("50") });
        }
        let most = self.below(3);
        self.end(&taken, most);
    }

    fn end_lost_try(&mut self) {
        if !self.world.lost.is_empty() {
            let at = self.below(self.world.lost.len() as u64) as usize;
            let taken = self.world.lost.remove(at);
            self.end(&taken, 0);
        }
    }

    fn repeat_end(&mut self) {
        if let Some((worker, end)) = self.last_end.take() {
            self.world.settle(&worker, vec![end], 0);
        }
    }

    fn end(&mut self, taken: &Try, most: u64) {
        let is_job = !taken.job.task.is_empty();
        while is_job && self.chance(4) {
            self.enqueue(Some(taken));
        }
        let (due, padding) = (self.delay(3), self.padding());
        let outcome = match self.below(20) {
            0..5 => failure(due, self.chance(3)),
            5 => TryOutcome::Postponed { due },
            6 => TryOutcome::Interrupted { due },
            7 | 8 => TryOutcome::NotStarted { due, reason: "it has other parameters".into() },
            9 if is_job => TryOutcome::Dropped { reason: "it is too large".into() },
            10..15 if is_job => self
                .job_to_return(taken)
                .map_or(TryOutcome::Interrupted { due }, |job| TryOutcome::Returned { job }),
            _ => taken.success(padding),
        };
        let end = taken.end(outcome);
        self.last_end = Some((taken.worker.clone(), end.clone()));
        self.world.settle(&taken.worker, vec![end], most);
    }

    /// Returns the next step of a loop, a join of children, or any job, which may close a cycle.
    fn job_to_return(&mut self, taken: &Try) -> Option<String> {
        let task = self.world.invariants.jobs[&taken.job.id].spec.task;
        let mut child = |task, record: &str, needs: Vec<String>| {
            let record = format!("{task}.{record}");
            let spec = JobSpec { record, needs, depth: taken.job.depth + 1, priority: -1, ..self.spec(task) };
            let is_alive = self.world.invariants.running.iter().any(|other| other.revision == taken.revision);
            let id = self
                .world
                .enqueue(std::slice::from_ref(&spec), Some(taken), is_alive && !spec.needs.is_empty())
                .pop()?;
            self.jobs.push(id.clone());
            Some(id)
        };
        match (taken.revision + taken.started.0 / 250_000) % 6 {
            0..3 if TASKS.contains(&task) => child(task, "next", Vec::new()),
            3 => {
                let parts = vec![child("simple", "left", Vec::new())?, child("once", "right", Vec::new())?];
                child("handled", "join", parts)
            }
            4 => self.dependent_of(taken),
            _ => self.recent_job(),
        }
    }

    fn dependent_of(&mut self, taken: &Try) -> Option<String> {
        let spec = JobSpec {
            needs: vec![taken.job.id.clone()],
            allows_failures: self.chance(3),
            ..self.spec("simple")
        };
        self.world.enqueue(&[spec], None, false).pop()
    }

    // Random choices

    fn spec(&mut self, task: &'static str) -> JobSpec {
        JobSpec { padding: self.padding(), ..JobSpec::new(self.world.random.word(), task) }
    }

    fn padding(&mut self) -> usize {
        self.world.setup.quota.map_or(0, |quota| self.pick(&[0, 0, quota / 100, quota / 16]) as usize)
    }

    fn task(&mut self) -> &'static str {
        let task = if self.chance(3) { self.favorite } else { self.pick(&TASKS) };
        // Here, members and copies do not share their rate limit.
        let [first, .., last] = self.world.setup.budgets;
        if task == "rated" && first.is_some() != last.is_some() { "limited" } else { task }
    }

    fn recent_job(&mut self) -> Option<String> {
        let age = self.pick(&[3, 8, 20]);
        let age = self.below(age) as usize;
        self.jobs.iter().rev().nth(age).cloned()
    }

    /// Returns a time in the near future, once in so many calls.
    fn delay(&mut self, odds: u64) -> Option<Timestamp> {
        self.chance(odds).then(|| Timestamp(self.world.members.now().0 + 250_000 * (1 + self.below(8))))
    }

    fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        values[self.below(values.len() as u64) as usize].clone()
    }

    const fn chance(&mut self, odds: u64) -> bool {
        self.below(odds) == 0
    }

    const fn below(&mut self, bound: u64) -> u64 {
        self.world.random.below(bound)
    }
}
