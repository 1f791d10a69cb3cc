//! Backlogs of graphs that have filled the store, and whose results do not fit into the reserve together.

use std::ops::Range;
use std::time::Duration;

use coterie_core::base::random::Random;
use coterie_core::replica::StateMachine as _;
use coterie_core::store::{
    CommandOutcome, EndResult, Enqueue, HistoryExcess, Parent, QueueAction, QueueQuery, QueueReply,
    StoreCommand, StoreLimits, Timestamp, TryEnd, TryOutcome,
};

use super::members::{Members, key};
use super::tasks::{JobSpec, TASKS, Try, Worker};

const QUOTA: u64 = 1 << 20;
/// The results of one graph take about a third of the reserve.
const RESULT_BYTES: usize = 40_000;
/// The task whose jobs enqueue some parts, and return a join of them.
const PARENT: &str = "handled";

#[derive(Clone, Copy, Debug)]
enum Shape {
    Parents {
        parts: usize,
    },
    /// The same, but the parts have large arguments and small results.
    WideParents,
    /// Joins of a fast job and one with a rate limit.
    UnevenJoins,
    /// Chains of four jobs, which are enqueued stage by stage. The third has a rate limit.
    Stages,
}

struct Backlog {
    members: Members,
    shape: Shape,
    last_id: u64,
    /// The tries whose results were thrown away.
    deferred: u64,
}

#[test]
fn graphs_take_turns_in_a_full_store() {
    work_off_all(0..1);
}

#[test]
#[ignore = "slow"]
fn graphs_take_turns_in_many_more_orders() {
    work_off_all(1..24);
}

#[test]
fn the_history_of_tries_refuses_no_other_write_while_a_compaction_is_on_its_way() {
    let mut backlog = Backlog::without_compactions();
    backlog.interrupt_tries(12);
    backlog.members.reload_replica();
    assert!(backlog.members.store.bytes() > QUOTA);
    assert!(backlog.members.put([("lock".into(), "holder".into())]));
}

#[test]
fn a_full_store_in_which_jobs_run_discards_its_history_without_waiting_for_watches() {
    let mut backlog = Backlog::without_compactions();
    backlog.interrupt_tries(12);
    backlog.interrupt_tries(12);
    assert!(!backlog.members.put([("lock".into(), "holder".into())]));
    let store = &mut backlog.members.store;
    assert_eq!(store.crowded(), Some(HistoryExcess { revision: store.revision(), awaited: None }));
    store.compact(store.revision());
    assert!(!store.is_full());
}

fn work_off_all(seeds: Range<u64>) {
    let shapes = [
        Shape::Parents { parts: 2 },
        Shape::Parents { parts: 10 },
        Shape::WideParents,
        Shape::UnevenJoins,
        Shape::Stages,
    ];
    for (shape, seed) in shapes.into_iter().flat_map(|shape| seeds.clone().map(move |seed| (shape, seed))) {
        for slots in [1, 4, 16, 64] {
            let mut backlog = Backlog::new(shape);
            backlog.work_off(slots, &mut Random::new(seed));
            // More jobs at a time have more results than the store has room for.
            assert!(slots > 1 || backlog.deferred == 0, "{shape:?}: tries were in vain");
        }
    }
}

impl Backlog {
    fn new(shape: Shape) -> Self {
        let members =
            Members::new(StoreLimits { quota: QUOTA, ..StoreLimits::default() }, Duration::from_secs(600));
        let mut backlog = Self { members, shape, last_id: 0, deferred: 0 };
        backlog.fill();
        backlog
    }

    fn without_compactions() -> Self {
        let mut backlog = Self::new(Shape::WideParents);
        backlog.members.compacts = false;
        backlog
    }

    /// Takes some jobs, and gives them back.
    fn interrupt_tries(&mut self, count: u64) {
        let worker = Worker::new(0, &TASKS, 3, 1);
        assert!(self.members.add_worker(&worker));
        let reply = self.send(QueueAction::Settle { ends: Vec::new(), take: Some(worker.take(count)) });
        let (revision, started) = (self.members.answered_at, self.members.now());
        let taken = reply.offer.expect("an offer").taken.into_iter();
        let tries = taken.map(|job| Try { job, worker: worker.clone(), revision, started, is_ahead: false });
        let ends = tries.map(|running| running.end(TryOutcome::Interrupted { due: None })).collect();
        self.send(QueueAction::Settle { ends, take: None });
    }

    /// Enqueues graphs until the store refuses one. Their last jobs take most of the space.
    fn fill(&mut self) -> Option<()> {
        let mut inputs = Vec::new();
        if matches!(self.shape, Shape::Stages) {
            inputs = vec![Vec::new(); 25];
            for (task, needs) in
                ["simple", "simple", "rated"].into_iter().flat_map(|task| (0..25).map(move |at| (task, at)))
            {
                inputs[needs] = vec![self.add(task, &inputs[needs], 0, None)?];
            }
        }
        loop {
            match self.shape {
                Shape::Parents { .. } | Shape::WideParents => self.add(PARENT, &[], 30_000, None)?,
                Shape::UnevenJoins => {
                    let needs = [self.add("simple", &[], 0, None)?, self.add("rated", &[], 0, None)?];
                    self.add("once", &needs, 30_000, None)?
                }
                Shape::Stages => self.add("once", &inputs.pop()?, 36_000, None)?,
            };
        }
    }

    /// Runs all jobs. The running ones end in a random order.
    fn work_off(&mut self, slots: u64, random: &mut Random) {
        let worker = Worker::new(0, &TASKS, 3, 1);
        assert!(self.members.add_worker(&worker));
        let pause_max = [1, 20, 400][random.below(3) as usize];
        let (mut running, mut ends) = (Vec::<Try>::new(), Vec::new());
        for _ in 0..5000 {
            let take = Some(worker.take(slots - running.len() as u64));
            let reply = self.send(QueueAction::Settle { ends: std::mem::take(&mut ends), take });
            self.deferred += reply.ends.iter().filter(|end| **end == EndResult::Deferred).count() as u64;
            let (revision, started) = (self.members.answered_at, self.members.now());
            assert!(reply.notices.is_empty() && self.members.can_lock());
            let offer = reply.offer.expect("an offer");
            running.extend(offer.taken.into_iter().map(|job| Try {
                is_ahead: false,
                job,
                worker: worker.clone(),
                revision,
                started,
            }));
            if running.is_empty() && offer.due.is_none() && !offer.awaits_end {
                return;
            }
            self.members.pass(if running.is_empty() { 200 } else { 1 + random.below(pause_max) });
            if !running.is_empty() {
                let ending = running.swap_remove(random.below(running.len() as u64) as usize);
                ends.push(self.run(&ending));
            }
        }
        panic!(
            "{:?} is stuck with {slots} slots: {:?}",
            self.shape,
            self.members.ask(QueueQuery::ReadCounts { now: self.members.now() })
        );
    }

    fn run(&mut self, running: &Try) -> TryEnd {
        running.end(match (self.shape, &running.job.task[..]) {
            (Shape::Parents { parts }, PARENT) => self.fan_out(running, parts, 0),
            (Shape::WideParents, PARENT) => self.fan_out(running, 20, 1000),
            (Shape::WideParents, _) | (_, "once") => running.success(0),
            (Shape::Parents { parts }, _) => running.success(RESULT_BYTES / parts),
            _ => running.success(RESULT_BYTES / 2),
        })
    }

    fn fan_out(&mut self, parent: &Try, parts: usize, padding: usize) -> TryOutcome {
        let mut add =
            |task, needs: &[String], record: usize| self.add(task, needs, padding, Some((parent, record)));
        let needs = (0..parts).map(|record| add("simple", &[], record)).collect::<Option<Vec<_>>>();
        match needs.and_then(|needs| add("once", &needs, parts)) {
            Some(job) => TryOutcome::Returned { job },
            None => TryOutcome::Interrupted { due: Some(Timestamp(self.members.now().0 + 1_000_000)) },
        }
    }

    /// Enqueues a job, and returns its id unless there is no room. A child has its parent and the number of its record.
    fn add(
        &mut self,
        task: &'static str,
        needs: &[String],
        padding: usize,
        child: Option<(&Try, usize)>,
    ) -> Option<String> {
        self.last_id += 1;
        let (depth, record) = child.map_or_default(|(_, record)| (1, record.to_string()));
        let job = JobSpec { needs: needs.into(), padding, depth, record, ..JobSpec::new(self.last_id, task) };
        let parent =
            child.map(|(parent, _)| Parent { depth: 0, id: parent.job.id.clone(), is_repeatable: true });
        let mut reply = self.send(QueueAction::Enqueue(Enqueue {
            jobs: vec![job.encode()],
            parent,
            ..Enqueue::default()
        }));
        reply.refusal.is_none().then(|| reply.duplicates.pop().map_or(job.id, |(_, earlier)| earlier))
    }

    fn send(&mut self, action: QueueAction) -> QueueReply {
        let command = self.members.command(action).into();
        match self.members.apply(StoreCommand::Queue { queue: key(b""), command }) {
            CommandOutcome::Queue(reply) => *reply,
            other => panic!("{other:?}"),
        }
    }
}
