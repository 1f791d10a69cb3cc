//! The questions that the scheduler answers: which items start next, and why the others wait.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::sync::Arc;

use bytes::Bytes;

use super::limits::Limits;
use super::lines::Line;
use super::{
    Condition, Item, Obstacle, Path, Place, RateRule, TakeRequest, TaskCounts, TaskItems, Time,
    WorkScheduler, keys,
};
use crate::store::{Milliseconds, WorkerProfile};

/// How many jobs of a task are looked at to find those that no other job needs. Most tasks have only one kind.
const LOOK_AHEAD: usize = 256;

/// What a rate limit allows now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RateRoom {
    /// This many starts, and more after this time.
    Open(u64, Milliseconds),
    /// Its key cannot be used.
    Unusable,
}

impl RateRoom {
    /// Any number of starts.
    pub const UNLIMITED: Self = Self::Open(u64::MAX, 0);
}

/// The result of [`WorkScheduler::choose`]. Its other fields are those of [`WorkBatch`](super::WorkBatch).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkChoice {
    /// The items that may start together, in order.
    pub items: Vec<ChosenItem>,
    /// The paths of items that could start, but have used all their attempts.
    pub exhausted: Vec<Arc<[u8]>>,
    /// Whether no further item can start now.
    pub is_empty: bool,
    /// When an item may be able to start although no key changes.
    pub due: Option<u64>,
    /// Whether an item waits until another one has ended.
    pub awaits_end: bool,
    /// The tasks whose due items cannot start.
    pub obstacles: Vec<(String, Obstacle)>,
}

/// An item that may start, and what that depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChosenItem {
    /// Its key, without the queue's prefix.
    pub path: Arc<[u8]>,
    /// Its priority.
    pub priority: i64,
    /// Its task; empty if it is no job.
    pub task: Arc<str>,
    /// Whether it is taken only to be failed, canceled or ended, and must not run. It then has no line and no limits.
    pub is_chore: bool,
    /// Its line.
    pub line: Option<Box<str>>,
    /// Whether its task has a limit on its concurrency.
    pub has_concurrency: bool,
    /// The rate limit that its start must be charged to.
    pub rate: Option<RateRule>,
    /// How many tries the consumer gives it in all.
    pub tries: u64,
}

/// How a command of format 12 chooses. It leaves out the chores.
#[derive(Clone, Copy)]
pub(in crate::store) struct Choosing<'a> {
    pub(in crate::store) selection: Selection<'a>,
    /// The consumer's profile, if it has stored none.
    pub(in crate::store) profile: Option<&'a WorkerProfile>,
    /// Whether other consumers will see that the chosen jobs run.
    pub(in crate::store) counts_running: bool,
    /// Whether to leave out the jobs whose results others need.
    pub(in crate::store) skips_needed: bool,
}

/// The items that a choice considers.
#[derive(Clone, Copy)]
pub(in crate::store) enum Selection<'a> {
    All,
    /// The jobs that other jobs have led to, the latest generation first. Their ends free space soonest.
    Descendants,
    /// The jobs with these ids.
    Only(&'a [String]),
    /// The same, as if the queue had no other jobs, and no task had limits.
    Alone(&'a [String]),
}

/// Items in the order in which they start.
type Ranked<'a> = Peekable<Box<dyn Iterator<Item = (Reverse<u8>, &'a Place)> + 'a>>;

/// A task with items that this consumer may take, as far as its limits allow.
struct Candidate<'a> {
    task: &'a str,
    ready: Ranked<'a>,
    /// How many more of its jobs may run.
    slots: Option<u64>,
    rate: Option<&'a RateRule>,
    has_chores: bool,
}

impl Candidate<'_> {
    fn obstacle(&self, rooms: &BTreeMap<&Bytes, RateRoom>) -> Option<Obstacle> {
        match self.rate.map(|rate| rooms[&rate.key]) {
            _ if self.slots == Some(0) => Some(Obstacle::Concurrency),
            Some(RateRoom::Unusable) => Some(Obstacle::RateKey),
            Some(RateRoom::Open(0, _)) => Some(Obstacle::Rate),
            _ => None,
        }
    }
}

impl WorkScheduler {
    /// Returns the items that a consumer may take now. It changes no item: that is up to the caller.
    ///
    /// The choice ends with the item at which their values reach `bytes_max`. `room_of` looks at a rate limit.
    pub fn choose(
        &mut self,
        request: &TakeRequest,
        bytes_max: u64,
        room_of: impl FnMut(&RateRule) -> RateRoom,
    ) -> WorkChoice {
        self.choose_with(request, bytes_max, None, room_of)
    }

    /// Does the same for a command of format 12, in which each task has its own number of tries.
    pub(in crate::store) fn choose_jobs(
        &mut self,
        request: &TakeRequest,
        bytes_max: u64,
        choosing: Choosing<'_>,
        room_of: impl FnMut(&RateRule) -> RateRoom,
    ) -> WorkChoice {
        self.choose_with(request, bytes_max, Some(choosing), room_of)
    }

    fn choose_with(
        &mut self,
        request: &TakeRequest,
        bytes_max: u64,
        choosing: Option<Choosing<'_>>,
        mut room_of: impl FnMut(&RateRule) -> RateRoom,
    ) -> WorkChoice {
        self.set_time(request.now);
        let worker = choosing
            .and_then(|choosing| choosing.profile.or_else(|| self.workers.get(&request.consumer[..])));
        let limits = match &request.profile {
            None => Cow::Borrowed(&self.limits),
            Some(own) => Cow::Owned(Limits::of(self.profiles.values().chain([own]))),
        };
        let mut choice = WorkChoice::default();
        let alone = match choosing.map(|choosing| choosing.selection) {
            Some(Selection::Alone(ids)) => Some(self.ready_alone(ids)),
            _ => None,
        };
        let mut candidates = match &alone {
            Some(tasks) => tasks.iter().map(|(task, places)| unlimited(task, places)).collect(),
            None => self.candidates(request, choosing, &limits, &mut choice),
        };
        for candidate in
            candidates.iter_mut().filter(|_| choosing.is_some_and(|choosing| choosing.skips_needed))
        {
            let is_wanted = |(_, (.., path)): &(_, &Place)| !self.is_named(keys::name_of(path));
            let ready = std::mem::replace(&mut candidate.ready, in_order(std::iter::empty()));
            candidate.ready = (Box::new(ready.take(LOOK_AHEAD).filter(is_wanted))
                as Box<dyn Iterator<Item = _>>)
                .peekable();
        }
        let mut rooms = BTreeMap::new();
        for rate in candidates.iter().filter_map(|candidate| candidate.rate) {
            rooms.entry(&rate.key).or_insert_with(|| room_of(rate));
        }
        let known = |task: &str| worker.and_then(|worker| worker.task(task));
        let tries_of = |task: &str| known(task).map_or(request.tries, |task| task.tries);
        // The jobs of a task with only one try would otherwise hold a lost job back for good.
        let is_last_try =
            |task: &str, number: u64| number >= tries_of(task) && (number > 1 || known(task).is_none());
        let holds_last_try = || {
            let mut held = self.held_by(&request.consumer).filter_map(|path| self.items.get(path));
            held.any(|item| is_last_try(&item.task, item.tries.into()))
        };
        let (mut bytes, mut has_last_try) = (0, None);
        loop {
            let open = candidates.iter_mut().filter(|candidate| candidate.obstacle(&rooms).is_none());
            let firsts = open.filter_map(|candidate| Some((*candidate.ready.peek()?, candidate)));
            let Some(((_, (_, _, path)), candidate)) =
                firsts.min_by_key(|(rank, first)| (!first.has_chores, *rank))
            else {
                break;
            };
            if (choice.items.len() + choice.exhausted.len()) as u64 >= request.count || bytes >= bytes_max {
                return choice;
            }
            candidate.ready.next();
            let item = &self.items[path];
            let next_try = if candidate.has_chores { 0 } else { u64::from(item.tries) + 1 };
            let tries = tries_of(candidate.task);
            // One crash must not fail two items for good.
            let is_suspect = request.isolates && item.consumer.is_some() && next_try == tries;
            if is_suspect && *has_last_try.get_or_insert_with(holds_last_try) {
                continue;
            }
            bytes += u64::from(item.bytes);
            if next_try > tries {
                choice.exhausted.push(path.clone());
                continue;
            }
            if is_last_try(candidate.task, next_try) {
                has_last_try = Some(true);
            }
            candidate.slots = candidate.slots.map(|slots| slots - 1);
            if let Some(RateRoom::Open(room, _)) = candidate.rate.and_then(|rate| rooms.get_mut(&rate.key)) {
                *room -= 1;
            }
            choice.items.push(chosen(path, item, candidate, tries));
        }
        self.explain_rest(&mut candidates, &rooms, &mut choice);
        choice
    }

    /// Returns the tasks whose ready items this consumer may take, and notes in `choice` what holds the others back.
    fn candidates<'a>(
        &'a self,
        request: &TakeRequest,
        choosing: Option<Choosing<'_>>,
        limits: &'a Limits,
        choice: &mut WorkChoice,
    ) -> Vec<Candidate<'a>> {
        let profile = request.profile.as_ref().or_else(|| self.profiles.get(&request.consumer[..]));
        let mut candidates = Vec::new();
        for (task, items) in &self.tasks {
            choice.awaits_end |= items.in_line > 0 || items.blocked > 0;
            let is_known = || profile.is_none_or(|profile| profile.knows(task));
            for (chores, is_for_anyone) in items.chores.iter().zip([false, true]) {
                if choosing.is_none() && !chores.is_empty() && (is_for_anyone || is_known()) {
                    let ready = in_order(chores.iter());
                    candidates.push(Candidate { task, ready, slots: None, rate: None, has_chores: true });
                }
            }
            if items.ready.is_empty() {
                continue;
            }
            if self.is_paused(task) {
                choice.obstacles.push((task.to_string(), Obstacle::Paused));
            } else if is_known() {
                let mut candidate = candidate(task, items, limits);
                match choosing.map(|choosing| choosing.selection) {
                    None | Some(Selection::All | Selection::Alone(_)) => {}
                    Some(Selection::Descendants) => {
                        let ranked = items.descendants.iter().map(|(generation, place)| (*generation, place));
                        candidate.ready = (Box::new(ranked) as Box<dyn Iterator<Item = _>>).peekable();
                    }
                    Some(Selection::Only(ids)) => {
                        candidate.ready = in_order(self.ready_among(items, ids).into_iter());
                    }
                }
                // Nobody can count the items of a consumer without an id as running.
                let is_counted =
                    !request.consumer.is_empty() && choosing.is_none_or(|choosing| choosing.counts_running);
                candidate.slots = candidate.slots.map(|slots| if is_counted { slots } else { 0 });
                candidate.rate = candidate.rate.filter(|_| !request.ignores_rates);
                candidates.push(candidate);
            } else if !self.has_worker(task) {
                choice.obstacles.push((task.to_string(), Obstacle::NoWorker));
            }
        }
        candidates
    }

    /// Returns the places of those of some jobs that are ready, in order.
    fn ready_among<'a>(&self, items: &'a TaskItems, ids: &[String]) -> Vec<&'a Place> {
        let named = ids.iter().flat_map(|id| self.items_named(id.as_bytes())).flatten();
        let places =
            named.filter_map(|(path, item)| items.ready.get(&(item.priority, item.created, path.clone())));
        let mut places: Vec<_> = places.collect();
        places.sort_unstable();
        places.dedup();
        places
    }

    /// Returns for each task which of some jobs would be ready, if the queue had no others.
    fn ready_alone(&self, ids: &[String]) -> BTreeMap<&str, BTreeSet<Place>> {
        let items: Vec<_> = ids.iter().flat_map(|id| self.items_named(id.as_bytes())).flatten().collect();
        let mut lines = BTreeMap::<_, Line>::new();
        for (path, item) in &items {
            if let Some(line) = self.line_of(path, item) {
                lines.entry(line).or_default().change(self.position_in_line(path), true);
            }
        }
        let mut ready = BTreeMap::<_, BTreeSet<_>>::new();
        for (path, item) in items {
            let is_free = item.condition(self.now) == Condition::Free && item.due <= self.now;
            let is_first = self
                .line_of(path, item)
                .is_none_or(|line| lines[line].compute_first().as_ref() == Some(path));
            if is_free && is_first && !self.is_running(item) && !self.is_paused(&item.task) {
                ready.entry(&item.task[..]).or_default().insert((item.priority, item.created, path.clone()));
            }
        }
        ready
    }

    /// Completes a choice after which no item can start.
    fn explain_rest(
        &self,
        candidates: &mut [Candidate],
        rooms: &BTreeMap<&Bytes, RateRoom>,
        choice: &mut WorkChoice,
    ) {
        choice.is_empty = true;
        choice.due = self.timed_after(self.now).next().map(|(due, _)| *due);
        for candidate in candidates {
            let Some(obstacle) = candidate.ready.peek().copied().and(candidate.obstacle(rooms)) else {
                continue;
            };
            choice.obstacles.push((candidate.task.into(), obstacle));
            choice.awaits_end |= obstacle == Obstacle::Concurrency;
            if let (Obstacle::Rate, Some(RateRoom::Open(_, wait))) =
                (obstacle, candidate.rate.map(|rate| rooms[&rate.key]))
            {
                let due = self.now.saturating_add(wait.saturating_mul(1000));
                choice.due = Some(choice.due.map_or(due, |other| other.min(due)));
            }
        }
    }

    /// Returns the counts of each task that has items or failures, at the time `now`. It reads no item.
    pub fn count(&mut self, now: Time, mut room_of: impl FnMut(&RateRule) -> RateRoom) -> Vec<TaskCounts> {
        self.set_time(now);
        let counts = self.tasks.iter().map(|(task, items)| {
            let candidate = candidate(task, items, &self.limits);
            let rooms = candidate.rate.map(|rate| (&rate.key, room_of(rate))).into_iter().collect();
            let ready = (items.ready.len() + items.chores[0].len() + items.chores[1].len()) as u64;
            let obstacle = match ready == 0 {
                _ if self.is_paused(task) => Some(Obstacle::Paused),
                true => None,
                false if self.has_worker(task) => candidate.obstacle(&rooms),
                false => Some(Obstacle::NoWorker),
            };
            let refusal =
                items.refused.first().and_then(|path| self.ticket_of(path)?.refusal_of(&self.items[path]));
            TaskCounts {
                task: task.to_string(),
                ready,
                obstacle,
                in_line: items.in_line,
                blocked: items.blocked,
                delayed: items.delayed,
                running: items.running,
                failed: items.failed,
                oldest: self.oldest_due(items),
                refused: items.refused.len() as u64,
                refusal: refusal.unwrap_or_default().into(),
            }
        });
        counts.collect()
    }

    fn oldest_due(&self, items: &TaskItems) -> Option<Time> {
        let (since, _) = items.ages.first()?;
        // The clock of a producer may be ahead, so a due item may seem to come from the future.
        let has_due = *since <= self.now || !items.ready.is_empty() || items.in_line > 0;
        has_due.then(|| self.now.min(*since))
    }

    pub(super) fn is_paused(&self, task: &str) -> bool {
        !self.paused.is_empty() && self.paused.contains(keys::quoted(task).as_bytes())
    }

    pub(super) fn has_worker(&self, task: &str) -> bool {
        self.consumers.iter().any(|id| self.profiles.get(id).is_none_or(|profile| profile.knows(task)))
    }
}

fn candidate<'a>(task: &'a str, items: &'a TaskItems, limits: &'a Limits) -> Candidate<'a> {
    let slots = limits.concurrency(task).map(|limit| limit.saturating_sub(items.running));
    Candidate { task, ready: in_order(items.ready.iter()), slots, rate: limits.rate(task), has_chores: false }
}

fn unlimited<'a>(task: &'a str, places: &'a BTreeSet<Place>) -> Candidate<'a> {
    Candidate { task, ready: in_order(places.iter()), slots: None, rate: None, has_chores: false }
}

fn in_order<'a>(places: impl Iterator<Item = &'a Place> + 'a) -> Ranked<'a> {
    (Box::new(places.map(|place| (Reverse(0_u8), place))) as Box<dyn Iterator<Item = _>>).peekable()
}

fn chosen(path: &Path, item: &Item, candidate: &Candidate, tries: u64) -> ChosenItem {
    ChosenItem {
        path: path.clone(),
        priority: item.priority,
        task: item.task.clone(),
        is_chore: candidate.has_chores,
        line: item.line.clone().filter(|_| !candidate.has_chores),
        has_concurrency: candidate.slots.is_some(),
        rate: candidate.rate.cloned(),
        tries,
    }
}
