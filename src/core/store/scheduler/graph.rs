//! Which jobs need which others, and which keys have outlived the jobs that they serve.
//!
//! A *source* is a key that names other jobs: an item or a failure that has them as arguments, or a parent's record of
//! its children, or the outcome of a job that they stand for. The outcome of a job stays while it has a source. Both that and whether a job must wait are computed
//! from the keys, so no way of ending a job can leave another one waiting.

use std::collections::{BTreeMap, BTreeSet};

use super::keys::{self, CANCELED, CHILDREN, DROPPED, FAILED, ITEM_PREFIXES, MOVED, NEEDED, OUTCOMES};
use super::{JobLinks, Name, Path, QueueKey, Revision, WorkScheduler, toggle};

#[derive(Clone, Debug, Default)]
pub(super) struct Graph {
    /// The jobs that have a source, or a key of their own besides their item and ticket.
    pub(super) nodes: BTreeMap<Name, Node>,
    /// The jobs that each source names.
    pub(super) edges: BTreeMap<Path, Box<[Name]>>,
    garbage: BTreeSet<Path>,
    /// The records of children that have more than one try.
    repeatable: BTreeSet<Path>,
    /// The jobs that have recorded children, and may enqueue more.
    pub(super) parents: BTreeSet<Name>,
    /// The jobs that have an outcome, in the order in which they got it.
    pub(super) outcomes: BTreeSet<(Revision, Name)>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Node {
    /// The state by which the job's dependents are indexed.
    pub(super) state: NodeState,
    pub(super) sources: BTreeSet<Path>,
    /// Its notes and its records of children.
    pub(super) owned: BTreeSet<Path>,
    is_needed: bool,
    /// What its outcome tells.
    outcome: Option<NodeState>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "keys of earlier releases combine them in any way")]
pub(super) struct NodeState {
    pub(super) is_live: bool,
    pub(super) has_failed: bool,
    has_returned: bool,
    /// From format 12 on: whether it was or will be canceled, and whether it is done without a result.
    pub(super) is_canceled: bool,
    pub(super) is_dropped: bool,
    /// The revision in which it has ended, or 0.
    ended: Revision,
}

/// How many of the jobs that an item needs are still in the queue, how many have no result, and how many are canceled.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Arguments {
    pub(super) live: u32,
    pub(super) failed: u32,
    pub(super) canceled: u32,
}

impl Arguments {
    fn change(&mut self, old: NodeState, new: NodeState) {
        self.live = self.live + u32::from(new.is_live) - u32::from(old.is_live);
        self.failed = self.failed + u32::from(new.has_failed || new.is_dropped)
            - u32::from(old.has_failed || old.is_dropped);
        self.canceled = self.canceled + u32::from(new.is_canceled) - u32::from(old.is_canceled);
    }
}

impl Node {
    fn is_parent(&self) -> bool {
        // Records of children sort before notes.
        self.state.is_live
            && !self.state.has_returned
            && self.owned.first().is_some_and(|path| path.starts_with(CHILDREN))
    }
}

impl Graph {
    pub(super) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Finds out whether a key that a job owns is of no further use.
    fn review_owned(&mut self, path: &Path) {
        let Some(owner) = keys::owner_of(path).and_then(|owner| self.nodes.get(owner)) else {
            self.garbage.remove(path);
            return;
        };
        let has_ended = |child: &Name| {
            let state = self.nodes[child].state;
            !state.is_live && !state.has_failed && state.ended > 0
        };
        let is_useless = !(owner.state.is_live || owner.state.has_failed)
            || (owner.state.has_returned && path.starts_with(CHILDREN))
            || (owner.state.has_failed
                && self.repeatable.contains(path)
                && self.edges[path].iter().all(has_ended));
        let is_garbage = is_useless && owner.owned.contains(path);
        toggle(&mut self.garbage, path.clone(), is_garbage);
    }
}

impl WorkScheduler {
    /// Returns the path of a key that no job needs any more. Its deletion may make further keys useless.
    pub(in crate::store) fn first_garbage(&self) -> Option<Path> {
        self.graph.garbage.first().cloned()
    }

    /// Returns what depends on a job.
    pub fn links_of(&self, name: &[u8]) -> JobLinks {
        let (waits_for_itself, revivable) = (self.waits_for_itself(name), self.revivable(name));
        let mut links = JobLinks { revivable, waits_for_itself, ..JobLinks::default() };
        for path in self.graph.nodes.get(name).into_iter().flat_map(|node| &node.sources) {
            let name = keys::name_of(path).to_vec().into();
            if self.items.get(path).is_some() {
                links.dependents.push(name);
                continue;
            }
            links.has_others |= !self.graph.garbage.contains(path);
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
                arguments.change(NodeState::default(), node.state);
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

    pub(super) fn update_outcome(&mut self, path: &[u8], key: Option<QueueKey<'_>>) {
        let name = keys::name_of(path);
        let value = key.filter(|_| self.has_cascades).map_or_default(|key| key.value);
        let (is_canceled, is_dropped) = (value == CANCELED, value.starts_with(DROPPED));
        let state =
            key.map(|key| NodeState { is_canceled, is_dropped, ended: key.created, ..NodeState::default() });
        let old = self.graph.nodes.get(name).and_then(|node| node.outcome);
        for (outcome, is_added) in [(old, false), (state, true)] {
            if let Some(outcome) = outcome {
                toggle(&mut self.graph.outcomes, (outcome.ended, name.into()), is_added);
            }
        }
        self.change_node(name, |node| node.outcome = state);
        self.set_edges(&path.into(), value.strip_prefix(MOVED).into_iter().map(Into::into).collect());
        self.follow_job(name);
    }

    /// Notes a key that belongs to a job, and names some others.
    pub(super) fn update_owned(&mut self, path: &[u8], names: Option<Vec<Name>>, is_repeatable: bool) {
        let path = Path::from(path);
        toggle(&mut self.graph.repeatable, path.clone(), is_repeatable);
        if let Some(owner) = keys::owner_of(&path) {
            self.change_node(owner, |node| toggle(&mut node.owned, path.clone(), names.is_some()));
        }
        self.set_edges(&path, names.unwrap_or_default());
        self.graph.review_owned(&path);
    }

    /// Passes a job's state on to the items that need it, and to the keys that it owns.
    pub(super) fn follow_job(&mut self, name: &[u8]) {
        let Some(old) = self.graph.nodes.get(name).map(|node| node.state) else { return };
        let new = self.state_of(name);
        if old == new {
            return;
        }
        let node = &self.graph.nodes[name];
        let records = node.sources.iter().filter(|path| self.graph.repeatable.contains(*path));
        let owned: Vec<Path> = node.owned.iter().chain(records).cloned().collect();
        let dependents: Vec<Path> =
            node.sources.iter().filter(|path| self.items.get(path).is_some()).cloned().collect();
        for path in &dependents {
            self.change_line(path, false);
        }
        self.change_node(name, |node| node.state = new);
        for path in &owned {
            self.graph.review_owned(path);
        }
        for path in &dependents {
            if let Some(rules) = self.items.get_mut(path).and_then(|item| item.rules.as_mut()) {
                rules.arguments.change(old, new);
            }
            self.change_line(path, true);
        }
    }

    fn state_of(&self, name: &[u8]) -> NodeState {
        let items = self.items_named(name).map(|item| item.map(|(_, item)| item));
        let failure = self.failures.get(&[FAILED, name].concat()[..]);
        let outcome = self.graph.nodes.get(name).and_then(|node| node.outcome).unwrap_or_default();
        let is_live = items.iter().any(Option::is_some);
        if !is_live && failure.is_none() {
            return outcome;
        }
        NodeState {
            is_live,
            has_failed: failure.is_some(),
            has_returned: items[1].is_some_and(super::Item::has_returned),
            is_canceled: self.has_cascades && items.iter().flatten().any(|item| item.is_to_be_canceled()),
            is_dropped: false,
            ended: failure.map_or(outcome.ended, |failure| failure.created),
        }
    }

    fn change_node(&mut self, name: &[u8], change: impl FnOnce(&mut Node)) {
        let known = self.graph.nodes.remove_entry(name);
        let (name, mut node) =
            known.unwrap_or_else(|| (name.into(), Node { state: self.state_of(name), ..Node::default() }));
        let useless = |node: &Node| {
            [node.is_needed, node.outcome.is_some()].map(|exists| exists && node.sources.is_empty())
        };
        let (before, was_parent) = (useless(&node), node.is_parent());
        change(&mut node);
        if was_parent != node.is_parent() {
            toggle(&mut self.graph.parents, name.clone(), !was_parent);
        }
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
