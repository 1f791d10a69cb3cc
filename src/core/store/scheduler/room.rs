//! Which jobs hold the results that others need, and which should go on first if the store has no room for all results.
//!
//! The *first graph* is the job which holds the newest result, with all that it still waits for. If only these jobs add results, the
//! newest one stays among them or goes to their dependent. So one graph is finished, and frees its room, before the next.

use std::collections::BTreeSet;
use std::time::Duration;

use super::keys::{self, CHILDREN, ITEM_PREFIXES};
use super::{Condition, Item, Name, Path, Time, WorkScheduler};

/// The most jobs and results that one search looks at.
const SEARCH_MAX: usize = 1 << 15;
/// A graph may keep others waiting for a job whose delay ends within so many microseconds.
const DELAY_MAX: Time = 60_000_000;
/// The delay of a job that only waits until the store has discarded its history. Its graph stays the first meanwhile.
pub(in crate::store) const BRIEF_DELAY: Duration = Duration::from_millis(250);

impl WorkScheduler {
    /// Returns the jobs of the graph that goes first; none if no graph both holds a result and can go on.
    pub(in crate::store) fn first_graph(&self, has_room_for_children: bool) -> BTreeSet<Name> {
        let mut seen = BTreeSet::new();
        let mut budget = SEARCH_MAX;
        let results = self.graph.outcomes.iter().rev().take(SEARCH_MAX);
        for source in results.flat_map(|(_, name)| self.sources(name)) {
            let holder = match source {
                path if path.starts_with(CHILDREN) => keys::owner_of(path),
                path => keys::is_item(path).then(|| keys::name_of(path)),
            };
            let Some(left) = budget.checked_sub(1) else { break };
            budget = left;
            let jobs = holder.map_or_default(|holder| self.jobs_before(holder, &mut seen, &mut budget));
            if jobs.iter().any(|(path, item)| self.goes_on_soon(path, item, has_room_for_children)) {
                return jobs.into_iter().map(|(path, _)| keys::name_of(path).into()).collect();
            }
        }
        BTreeSet::new()
    }

    /// Returns a job with the unfinished jobs that it needs or has enqueued, directly or not. It skips those in `seen`.
    fn jobs_before<'a>(
        &'a self,
        last: &'a [u8],
        seen: &mut BTreeSet<&'a [u8]>,
        budget: &mut usize,
    ) -> Vec<&'a (Path, Item)> {
        let (mut open, mut jobs) = (vec![last], Vec::new());
        while let Some(name) = open.pop().filter(|_| *budget > 0) {
            *budget -= 1;
            let item = seen.insert(name).then(|| self.items_named(name).into_iter().flatten().next());
            let Some(item) = item.flatten() else { continue };
            jobs.push(item);
            let own = self.graph.edges.get(&[ITEM_PREFIXES[1], name].concat()[..]);
            let records = self.graph.nodes.get(name).into_iter().flat_map(|node| &node.owned);
            let children = records.filter_map(|record| self.graph.edges.get(record));
            open.extend(own.into_iter().chain(children).flatten().map(|name| &name[..]));
        }
        jobs
    }

    /// Returns whether a job runs, or needs no more than a free worker, a turn or a short delay to start.
    fn goes_on_soon(&self, path: &Path, item: &Item, has_room_for_children: bool) -> bool {
        // A try that did not count has found no room, or was refused or postponed. That may happen again and again.
        let can_resume = has_room_for_children && self.graph.parents.contains(keys::name_of(path));
        let delay_max = if item.has_started && item.tries == 0 && !can_resume {
            BRIEF_DELAY.as_micros() as Time
        } else {
            DELAY_MAX
        };
        self.is_running(item)
            || (item.condition(self.now) == Condition::Free
                && item.due <= self.now.saturating_add(delay_max)
                && self.line_of(path, item).is_none_or(|line| self.lines[line].first() == Some(path))
                && !self.is_paused(&item.task)
                && self.has_worker(&item.task))
    }

    /// Returns whether a parent has begun before all others, and no other graph is about to use the room.
    pub(in crate::store) fn is_first_parent(&self, name: &[u8]) -> bool {
        let can_start = |task: &str| !self.is_paused(task) && self.has_worker(task);
        let tasks = self.tasks.iter().filter(|(task, _)| can_start(task));
        let ready: usize = tasks.map(|(_, items)| items.descendants.len()).sum();
        let held = self.consumers.iter().filter_map(|id| self.held.get(id)).flatten();
        let running = held.filter(|path| self.items[path].generation > self.generation_of(name)).count();
        self.graph.parents.first().is_none_or(|first| **first == *name)
            && ready + running <= self.graph.nodes.get(name).map_or(0, |node| node.owned.len())
    }

    fn generation_of(&self, name: &[u8]) -> u8 {
        self.items_named(name).into_iter().flatten().next().map_or(0, |(_, item)| item.generation)
    }

    /// Returns about how many bytes of results a failure keeps. One that several jobs need counts for each in part.
    pub(in crate::store) fn kept_bytes(&self, name: &[u8], bytes_of: impl Fn(&[u8]) -> u64) -> u64 {
        let own = self.graph.edges.get(&[keys::FAILED, name].concat()[..]);
        let records = self.graph.nodes.get(name).into_iter().flat_map(|node| &node.owned);
        let children = records.filter_map(|record| self.graph.edges.get(record));
        let kept: Vec<&Name> = own.into_iter().chain(children).flatten().collect();
        let share = |name: &&Name| bytes_of(name) / self.graph.nodes[*name].sources.len().max(1) as u64;
        let sample = &kept[..kept.len().min(64)];
        sample.iter().map(share).sum::<u64>() * kept.len() as u64 / sample.len().max(1) as u64
    }
}
