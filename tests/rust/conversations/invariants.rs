//! Invariants that must hold after each command, whatever a script expects (thesis, figure 3.2).

use std::collections::BTreeMap;

use coterie_core::base::id::NodeId;
use coterie_core::raft::{Entries, Index, RaftRole, Term};

use super::member::{Entry, Member, one_by_one};

/// The leaders, committed entries and terms observed so far.
#[derive(Default)]
pub(super) struct Invariants {
    leaders: BTreeMap<Term, NodeId>,
    committed: BTreeMap<Index, Entry>,
    terms: BTreeMap<NodeId, Term>,
}

impl Invariants {
    /// Checks state-machine safety: no two members commit different entries at an index (§3.6.3).
    pub(super) fn committed(&mut self, id: NodeId, entries: &Entries) -> Result<(), String> {
        for entry in one_by_one(entries) {
            let known = self.committed.entry(entry.index).or_insert_with(|| entry.clone());
            if *known != entry {
                return Err(format!("{id} commits {entry:?}, another has committed {known:?}"));
            }
        }
        Ok(())
    }

    /// Records a crash, after which the member has only its durable term.
    pub(super) fn restarts(&mut self, id: NodeId, term: Term) {
        self.terms.insert(id, term);
    }

    /// Checks election safety, leader completeness, log matching, and that terms only grow.
    pub(super) fn check(&mut self, members: &BTreeMap<NodeId, Member>) -> Result<(), String> {
        for (&id, member) in members {
            self.check_member(id, member)?;
        }
        let members: Vec<_> = members.iter().collect();
        for (position, one) in members.iter().enumerate() {
            for other in &members[position + 1..] {
                logs_match(*one, *other)?;
            }
        }
        Ok(())
    }

    fn check_member(&mut self, id: NodeId, member: &Member) -> Result<(), String> {
        let Some(machine) = &member.machine else { return Ok(()) };
        let before = self.terms.insert(id, machine.term()).unwrap_or_default();
        if machine.term() < before {
            return Err(format!("{id} goes back from term {before} to {}", machine.term()));
        }
        if machine.commit() > machine.last().index {
            return Err(format!("{id} has committed {} of {}", machine.commit(), machine.last()));
        }
        if machine.role() == RaftRole::Leader {
            let leader = *self.leaders.entry(machine.term()).or_insert(id);
            if leader != id {
                return Err(format!("both {leader} and {id} lead term {}", machine.term()));
            }
            self.check_completeness(id, machine.term(), member)?;
        }
        Ok(())
    }

    fn check_completeness(&self, id: NodeId, term: Term, member: &Member) -> Result<(), String> {
        // A leader of an earlier term than the last committed entry may lack that entry.
        if self.committed.values().next_back().is_some_and(|last| last.term > term) {
            return Ok(());
        }
        let log = member.disk.log();
        for (index, entry) in self.committed.range(log.base.index + 1..) {
            if log.at(*index) != Some(entry) {
                return Err(format!("{id} leads term {term} without the committed {entry:?}"));
            }
        }
        Ok(())
    }
}

/// Checks log matching: if two logs have an entry of the same index and term, they are equal up to there
/// (§3.5).
fn logs_match(one: (&NodeId, &Member), other: (&NodeId, &Member)) -> Result<(), String> {
    let (log, other_log) = (one.1.disk.log(), other.1.disk.log());
    let common = log
        .entries
        .iter()
        .rev()
        .find(|entry| other_log.at(entry.index).is_some_and(|at| at.term == entry.term));
    let Some(common) = common else { return Ok(()) };
    for entry in log.entries.iter().filter(|entry| entry.index <= common.index) {
        if other_log.at(entry.index).is_some_and(|at| at != entry) {
            return Err(format!(
                "{} and {} agree on {} but not on {}",
                one.0, other.0, common.index, entry.index
            ));
        }
    }
    Ok(())
}
