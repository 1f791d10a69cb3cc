//! Which jobs need which others, and which keys have outlived the jobs that they serve.
//!
//! A *source* is a key that names other jobs: an item or a failure that has them as arguments, or a parent's record of
//! its children. The outcome of a job stays while it has a source. Both that and whether a job must wait are computed
//! from the keys, so no way of ending a job can leave another one waiting.

use std::collections::{BTreeMap, BTreeSet};

use super::keys::{self, CHILDREN, FAILED, ITEM_PREFIXES, NEEDED, OUTCOMES};
use super::{Item, JobLinks, Name, Path, Revision, WorkScheduler, toggle};

#[derive(Clone, Debug, Default)]
pub(super) struct Graph {
    /// The jobs that have a source, or a key of their own besides their item and ticket.
    nodes: BTreeMap<Name, Node>,
    /// The jobs that each source names.
    edges: BTreeMap<Path, Box<[Name]>>,
    garbage: BTreeSet<Path>,
}

#[derive(Clone, Debug, Default)]
struct Node {
    /// The state by which the job's dependents are indexed.
    state: JobState,
    sources: BTreeSet<Path>,
    /// Its notes and its records of children.
    owned: BTreeSet<Path>,
    is_needed: bool,
    /// The revision in which its outcome was stored.
    outcome: Option<Revision>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct JobState {
    is_live: bool,
    has_failed: bool,
    has_returned: bool,
    /// The revision in which it has ended, or 0.
    ended: Revision,
}

/// How many of the jobs that an item needs are still in the queue, and how many have failed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Arguments {
    pub(super) live: u32,
    pub(super) failed: u32,
}

impl Arguments {
    fn change(&mut self, old: JobState, new: JobState) {
        self.live = self.live + u32::from(new.is_live) - u32::from(old.is_live);
        self.failed = self.failed + u32::from(new.has_failed) - u32::from(old.has_failed);
    }
}

impl JobState {
    /// Returns whether a key that the job owns is of no further use.
    fn has_outlived(self, path: &[u8]) -> bool {
        !(self.is_live || self.has_failed) || (self.has_returned && path.starts_with(CHILDREN))
    }
}

impl Graph {
    pub(super) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }
}

impl WorkScheduler {
    /// Returns the paths of the keys that no job needs any more. Their deletion may make further keys useless.
    pub fn garbage(&self) -> impl Iterator<Item = &Path> {
        self.graph.garbage.iter()
    }

    /// Returns what depends on a job.
    pub fn links_of(&self, name: &[u8]) -> JobLinks {
        let mut links = JobLinks { waits_for_itself: self.waits_for_itself(name), ..JobLinks::default() };
        for path in self.graph.nodes.get(name).into_iter().flat_map(|node| &node.sources) {
            let name = keys::name_of(path).to_vec().into();
            if self.items.get(path).is_some() {
                links.dependents.push(name);
                continue;
            }
            links.has_others |= !self.graph.garbage.contains(path);
            let has_failed = |name: &Name| self.graph.nodes[name].state.has_failed;
            if path.starts_with(FAILED) && !self.graph.edges[path].iter().any(has_failed) {
                links.revivable.push(name);
            }
        }
        links
    }

    /// Only a job that has returned another can close a cycle, because a new job has no dependents.
    fn waits_for_itself(&self, name: &[u8]) -> bool {
        let mut open = if self.state_of(name).has_returned { vec![name] } else { Vec::new() };
        let mut seen = BTreeSet::new();
        while let Some(job) = open.pop() {
            let needs = self.graph.edges.get(&[ITEM_PREFIXES[1], job].concat()[..]);
            open.extend(needs.into_iter().flatten().map(|each| &each[..]).filter(|each| seen.insert(*each)));
        }
        seen.contains(name)
    }

    /// Returns the revision in which the last of an item's arguments has ended.
    pub(super) fn last_argument_ended(&self, path: &[u8]) -> Revision {
        let needs = self.graph.edges.get(path).into_iter().flatten();
        needs.map(|name| self.graph.nodes[name].state.ended).max().unwrap_or(0)
    }

    /// Replaces the jobs that a source names, and counts them. An item must be out of the index meanwhile.
    pub(super) fn set_edges(&mut self, source: &Path, mut names: Vec<Name>) -> Arguments {
        names.sort_unstable();
        names.dedup();
        let old = self.graph.edges.remove(source).unwrap_or_default();
        let mut arguments = Arguments::default();
        for name in &names {
            self.change_node(name, |node| {
                node.sources.insert(source.clone());
                arguments.change(JobState::default(), node.state);
            });
        }
        for name in old.iter().filter(|name| names.binary_search(name).is_err()) {
            self.change_node(name, |node| _ = node.sources.remove(source));
        }
        if !names.is_empty() {
            self.graph.edges.insert(source.clone(), names.into());
        }
        arguments
    }

    pub(super) fn update_needed(&mut self, name: &[u8], exists: bool) {
        self.change_node(name, |node| node.is_needed = exists);
    }

    pub(super) fn update_outcome(&mut self, name: &[u8], created: Option<Revision>) {
        self.change_node(name, |node| node.outcome = created);
        self.follow_job(name);
    }

    /// Notes a key that belongs to a job, and names some others.
    pub(super) fn update_owned(&mut self, path: &[u8], names: Option<Vec<Name>>) {
        let path = Path::from(path);
        if let Some(owner) = keys::owner_of(&path) {
            let mut is_garbage = false;
            self.change_node(owner, |node| {
                toggle(&mut node.owned, path.clone(), names.is_some());
                is_garbage = names.is_some() && node.state.has_outlived(&path);
            });
            toggle(&mut self.graph.garbage, path.clone(), is_garbage);
        }
        self.set_edges(&path, names.unwrap_or_default());
    }

    /// Passes a job's state on to the items that need it, and to the keys that it owns.
    pub(super) fn follow_job(&mut self, name: &[u8]) {
        let Some(old) = self.graph.nodes.get(name).map(|node| node.state) else { return };
        let new = self.state_of(name);
        if old == new {
            return;
        }
        let node = &self.graph.nodes[name];
        for path in &node.owned {
            toggle(&mut self.graph.garbage, path.clone(), new.has_outlived(path));
        }
        let dependents: Vec<Path> =
            node.sources.iter().filter(|path| self.items.get(path).is_some()).cloned().collect();
        for path in &dependents {
            self.change_line(path, false);
        }
        self.change_node(name, |node| node.state = new);
        for path in &dependents {
            if let Some(rules) = self.items.get_mut(path).and_then(|item| item.rules.as_mut()) {
                rules.arguments.change(old, new);
            }
            self.change_line(path, true);
        }
    }

    fn state_of(&self, name: &[u8]) -> JobState {
        let items = ITEM_PREFIXES.map(|prefix| self.items.get(&[prefix, name].concat()[..]));
        let failure = self.failures.get(&[FAILED, name].concat()[..]);
        let outcome = self.graph.nodes.get(name).and_then(|node| node.outcome);
        JobState {
            is_live: items.iter().any(Option::is_some),
            has_failed: failure.is_some(),
            has_returned: items[1].is_some_and(Item::has_returned),
            ended: failure.map(|(_, created)| *created).or(outcome).unwrap_or(0),
        }
    }

    fn change_node(&mut self, name: &[u8], change: impl FnOnce(&mut Node)) {
        let known = self.graph.nodes.remove_entry(name);
        let (name, mut node) =
            known.unwrap_or_else(|| (name.into(), Node { state: self.state_of(name), ..Node::default() }));
        let useless = |node: &Node| {
            [node.is_needed, node.outcome.is_some()].map(|exists| exists && node.sources.is_empty())
        };
        let before = useless(&node);
        change(&mut node);
        for ((prefix, was), is) in [NEEDED, OUTCOMES].into_iter().zip(before).zip(useless(&node)) {
            if was != is {
                toggle(&mut self.graph.garbage, [prefix, &name].concat().into(), is);
            }
        }
        if node.is_needed || node.outcome.is_some() || !node.sources.is_empty() || !node.owned.is_empty() {
            self.graph.nodes.insert(name, node);
        }
    }
}
