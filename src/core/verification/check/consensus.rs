//! Checks the safety properties of a replicated log: those from the Raft papers, and those that every
//! replicated log must have.
//!
//! The checker mirrors each member's log. For each entry it keeps a *chain hash*: a one-word digest of that
//! entry and all entries before it. If two logs have the same chain hash at an index, they are equal up to
//! that index. So each rule costs one comparison per entry.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::{Checked, Violation, ensure};
use crate::base::id::NodeId;

/// An entry of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEntryDigest {
    /// The term in which a leader appended it.
    pub term: u64,
    /// A digest of its content.
    pub digest: u64,
}

/// Checks a replicated log while it grows. Indexes count from 1.
#[derive(Clone, Debug, Default)]
pub struct ConsensusChecker {
    /// For each term, the member that was elected and its incarnation at the time.
    elected: BTreeMap<u64, (NodeId, u32)>,
    members: BTreeMap<NodeId, MemberLog>,
    /// For each index, all entries that have been seen at that index.
    known: Vec<Versions>,
    /// The committed entry at each index.
    committed: Vec<CommittedEntry>,
}

/// The term and chain hash of every entry that any log has ever held at one index.
type Versions = SmallVec<(u64, u64), 1>;

#[derive(Clone, Copy, Debug)]
struct CommittedEntry {
    entry: LogEntryDigest,
    chain: u64,
    /// The member that applied it first.
    by: NodeId,
    /// The term in which `by` committed the entry as leader; `None` if `by` was not the leader.
    led: Option<u64>,
}

#[derive(Clone, Debug, Default)]
struct MemberLog {
    /// The log begins after this index. A snapshot covers the entries up to here.
    base: u64,
    /// The term and chain hash of the entry at `base`.
    base_entry: (u64, u64),
    /// The term and chain hash of each entry after `base`.
    log: Vec<(u64, u64)>,
    /// The last index that the state machine has applied since the member's last start.
    applied: u64,
    /// The term in which the member leads, if it does.
    leads: Option<u64>,
    /// The member's incarnation: the number of times that it has crashed.
    incarnation: u32,
    /// The last index that the member has reported as durable. It is lowered when acknowledged entries are replaced.
    acknowledged: u64,
    /// The index and chain hash of the last acknowledged entry, which must be in the log after a restart.
    owed: Option<(u64, u64)>,
}

impl MemberLog {
    fn last(&self) -> u64 {
        self.base + self.log.len() as u64
    }

    /// Returns the term and chain hash of the last entry.
    fn last_entry(&self) -> (u64, u64) {
        self.log.last().copied().unwrap_or(self.base_entry)
    }

    fn at(&self, index: u64) -> Option<(u64, u64)> {
        if index == self.base {
            return Some(self.base_entry);
        }
        self.log.get(index.checked_sub(self.base + 1)? as usize).copied()
    }

    /// Returns whether the log has an entry with this chain hash at `index`.
    fn has(&self, index: u64, chain: u64) -> bool {
        self.at(index).is_some_and(|(_, found)| found == chain)
    }

    /// Drops the entries up to index `last`. Also drops the rest, unless the chain hash at `last` equals `chain`.
    fn rebase(&mut self, last: u64, term: u64, chain: u64) {
        if self.has(last, chain) {
            self.log.drain(..(last - self.base) as usize);
        } else {
            self.log.clear();
            // Reset the acknowledged index, because it is not known where the old log diverged from the snapshot.
            self.acknowledged = 0;
        }
        self.base = last;
        self.base_entry = (term, chain);
    }
}

impl ConsensusChecker {
    /// Records that `leader` was elected in `term`. Checks that the term has no other leader, and that the newest
    /// leader has all committed entries.
    pub fn elected(&mut self, leader: NodeId, term: u64) -> Checked {
        let member = self.members.entry(leader).or_default();
        // Compare the incarnation as well as the id. If a member wins the same term again after a crash, it
        // may have forgotten entries that it had sent in that term.
        if let Some(&(other, incarnation)) = self.elected.get(&term)
            && (other, incarnation) != (leader, member.incarnation)
        {
            let lives = if other == leader {
                format!(" (lives {incarnation} and {})", member.incarnation)
            } else {
                String::new()
            };
            let detail = format!("{other:?} and {leader:?} both lead term {term}{lives}");
            return Err(Violation::new("election safety", detail));
        }
        let newest = self.elected.last_key_value().is_none_or(|(&latest, _)| latest < term);
        self.elected.insert(term, (leader, member.incarnation));
        member.leads = Some(term);
        // A delayed vote may still elect a candidate from an old term. That leader does not need to have the
        // entries that were committed in later terms.
        if newest { self.is_complete(leader, term) } else { Ok(()) }
    }

    /// Records that `member` does not lead any more.
    pub fn stepped_down(&mut self, member: NodeId) {
        self.members.entry(member).or_default().leads = None;
    }

    /// Records that `member` crashed. Its log and its state are unknown until it has recovered.
    pub fn crashed(&mut self, member: NodeId) {
        let member = self.members.entry(member).or_default();
        // Save the last acknowledged entry before the log is cleared. Its chain hash covers all earlier entries.
        member.owed = member.at(member.acknowledged).map(|(_, chain)| (member.acknowledged, chain));
        member.leads = None;
        member.incarnation += 1;
        member.log.clear();
        member.applied = 0;
    }

    /// Records that `member` has told others that its log is durable up to `index`.
    pub fn acknowledged(&mut self, member: NodeId, index: u64) {
        let member = self.members.entry(member).or_default();
        // Keep the maximum, because the answer to a repeated message may acknowledge a lower index than before.
        member.acknowledged = member.acknowledged.max(index.min(member.last()));
    }

    /// Records that `leader` treats the log up to `index` as committed because a quorum stores it. That is
    /// allowed only if the entry at `index` is from the leader's own term (Raft thesis §3.6.2), because an
    /// entry from an earlier term could still be overwritten.
    pub fn counted(&self, leader: NodeId, index: u64) -> Checked {
        let Some(state) = self.members.get(&leader) else { return Ok(()) };
        let (Some(leads), Some((term, _))) = (state.leads, state.at(index)) else { return Ok(()) };
        ensure(leads == term, "leaders commit by an entry of their own term", || {
            format!(
                "{leader:?}, the leader of term {leads}, takes {term}/{index} for committed because a majority has it"
            )
        })
    }

    /// Records that `leader` appends a membership change. The previous membership entry is at index `before`,
    /// and the leader knows that the log is committed up to `commit`. Only one change may be in progress at a
    /// time (Raft thesis §4.1), and the leader must first commit an entry from its own term.
    pub fn changes(&self, leader: NodeId, before: u64, commit: u64) -> Checked {
        let Some(state) = self.members.get(&leader) else { return Ok(()) };
        let Some(leads) = state.leads else { return Ok(()) };
        // If a snapshot covers the entry at `commit`, its term is unknown, so assume that it is the leader's term.
        let settled = state.at(commit).is_none_or(|(term, _)| term == leads);
        ensure(before <= commit && settled, "one membership change at a time", || {
            format!(
                "{leader:?}, the leader of term {leads}, replaces the membership at index {before}, and has committed up to {commit}"
            )
        })
    }

    /// Records that `member` starts with a log that begins after index `base`, whose term is `base_term`.
    pub fn recovered(
        &mut self,
        member: NodeId,
        base: u64,
        base_term: u64,
        entries: impl IntoIterator<Item = LogEntryDigest>,
    ) -> Checked {
        let base_entry = (base_term, self.snapshot_chain(member, base, base_term)?);
        let state = self.members.entry(member).or_default();
        let owed = state.owed.take();
        *state = MemberLog { base, base_entry, log: Vec::new(), applied: base, leads: None, ..*state };
        // Treat the recovered entries as an append, so that the log matching check also covers them.
        self.appended(member, base + 1, entries)?;
        // An acknowledged entry before `base` is not checked, because a snapshot has replaced it.
        let Some((index, chain)) = owed.filter(|&(index, _)| index >= base) else { return Ok(()) };
        let state = &self.members[&member];
        ensure(state.has(index, chain), "a restart forgets no promise", || {
            format!(
                "{member:?} had acknowledged its log up to index {index}, but restarts with another log, up to {}",
                state.last()
            )
        })
    }

    /// Records that `member` removed any entries at index `first` and above, and then appended `entries`.
    pub fn appended(
        &mut self,
        member: NodeId,
        first: u64,
        entries: impl IntoIterator<Item = LogEntryDigest>,
    ) -> Checked {
        let state = self.members.entry(member).or_default();
        let oldest = state.base + 1;
        let last = state.last();
        let detail = || format!("{member:?} has the entries {oldest} to {last}, and writes from {first} on");
        ensure((oldest..=last + 1).contains(&first), "a log without gaps", detail)?;
        let replaced = state.log.split_off((first - oldest) as usize);
        let (_, mut chain) = state.last_entry();
        for (index, entry) in (first..).zip(entries) {
            chain = link(chain, entry);
            recognise(&mut self.known, member, index, entry.term, chain)?;
            state.log.push((entry.term, chain));
        }
        // A later leader may replace entries that were acknowledged but not committed. The member need not
        // keep those any longer.
        let changed = (first..).zip(&replaced).find(|(index, was)| state.at(*index) != Some(**was));
        if let Some((index, _)) = changed {
            state.acknowledged = state.acknowledged.min(index - 1);
        }
        self.replaced(member, first, &replaced)
    }

    /// Records that `member` replaced its state with a snapshot. The snapshot ends at index `last`, whose
    /// term is `term`. Later entries are kept if the log matches the snapshot at `last`.
    pub fn installed(&mut self, member: NodeId, last: u64, term: u64) -> Checked {
        self.compacted(member, last, term)?;
        self.restored(member, last, term)
    }

    /// Records that `member` starts with its state restored from a snapshot. The snapshot ends at index
    /// `last`, whose term is `term`. The member's log may begin before `last`.
    pub fn restored(&mut self, member: NodeId, last: u64, term: u64) -> Checked {
        // This call only validates the snapshot. The log stays as it was recovered.
        self.snapshot_chain(member, last, term)?;
        let state = self.members.entry(member).or_default();
        state.applied = state.applied.max(last);
        Ok(())
    }

    /// Records that `member` dropped its log through index `last` (of term `term`), because a snapshot covers it.
    pub fn compacted(&mut self, member: NodeId, last: u64, term: u64) -> Checked {
        let chain = self.snapshot_chain(member, last, term)?;
        self.members.entry(member).or_default().rebase(last, term, chain);
        Ok(())
    }

    /// Records that `member` applies `entries` from index `first` on.
    pub fn committed(
        &mut self,
        member: NodeId,
        first: u64,
        entries: impl IntoIterator<Item = LogEntryDigest>,
    ) -> Checked {
        let state = self.members.entry(member).or_default();
        let detail = || format!("{member:?} has applied index {}, and then applies {first}", state.applied);
        ensure(first == state.applied + 1, "applied in order", detail)?;
        let committed_before = self.committed.len();
        for (index, entry) in (first..).zip(entries) {
            if let Some(&CommittedEntry { entry: known, by, .. }) = self.committed.get(index as usize - 1) {
                ensure(known == entry, "state-machine safety", || {
                    format!(
                        "at index {index}, {by:?} has applied {known:?}, but {member:?} applies {entry:?}"
                    )
                })?;
            } else {
                let next = self.committed.len() as u64 + 1;
                let detail = || format!("{member:?} applies index {index}, but no member has applied {next}");
                ensure(index == next, "applied in order", detail)?;
                // The first member to apply an entry determines its content. All others must agree.
                let chain = link(self.committed.last().map_or(0, |last| last.chain), entry);
                recognise(&mut self.known, member, index, entry.term, chain)?;
                self.committed.push(CommittedEntry { entry, chain, by: member, led: state.leads });
            }
            state.applied = index;
        }
        // Check the newest leader again. At its election, an entry may have been committed but not yet
        // applied by any member. The check at that time would have missed such an entry.
        if self.committed.len() > committed_before
            && let Some((&term, &(leader, _))) = self.elected.last_key_value()
            && self.members.get(&leader).is_some_and(|state| state.leads == Some(term))
        {
            return self.is_complete(leader, term);
        }
        Ok(())
    }

    /// Returns the last index that `member` has applied.
    pub fn applied(&self, member: NodeId) -> u64 {
        self.members.get(&member).map_or(0, |member| member.applied)
    }

    /// Checks that the log of `leader` has all committed entries.
    fn is_complete(&self, leader: NodeId, term: u64) -> Checked {
        let (Some(last), Some(state)) = (self.committed.last(), self.members.get(&leader)) else {
            return Ok(());
        };
        let index = self.committed.len() as u64;
        // If the chain hashes match at the last committed index, the leader has all committed entries.
        ensure(index < state.base || state.has(index, last.chain), "leader completeness", || {
            let end = state.last();
            let by = last.by;
            format!(
                "{leader:?}, the leader of term {term}, has a log up to index {end}, which lacks entries that {by:?} has committed up to {index}"
            )
        })
    }

    /// Checks the entries that a member overwrote. A leader must not overwrite any entry. Other members must
    /// not overwrite a committed entry, with one exception that is explained below.
    fn replaced(&self, member: NodeId, first: u64, replaced: &[(u64, u64)]) -> Checked {
        let Some(state) = self.members.get(&member) else { return Ok(()) };
        for (index, &(term, chain)) in (first..).zip(replaced) {
            // The same entry was written again.
            if state.has(index, chain) {
                continue;
            }
            if let Some(leads) = state.leads {
                let detail = format!(
                    "{member:?}, the leader of term {leads}, overwrites its own entry {term}/{index}"
                );
                return Err(Violation::new("leader append-only", detail));
            }
            // Replacing a committed entry is not always a violation. A member that has not heard from the committing
            // leader may still follow an older, deposed leader and accept that leader's entries as replacements.
            let (newest, _) = state.last_entry();
            let gives_up = |committed: &CommittedEntry| {
                committed.chain == chain && committed.led.is_none_or(|led| newest >= led || newest <= term)
            };
            let stays = !self.committed.get(index as usize - 1).is_some_and(gives_up);
            let detail = || format!("{member:?} removes the entry {term}/{index}, which is committed");
            ensure(stays, "committed entries stay", detail)?;
        }
        Ok(())
    }

    /// Returns the chain hash of the last entry of a snapshot. Checks that this entry is committed.
    fn snapshot_chain(&self, member: NodeId, last: u64, term: u64) -> Checked<u64> {
        if last == 0 {
            return Ok(0);
        }
        let contradiction = match self.committed.get(last as usize - 1) {
            Some(committed) if committed.entry.term == term => return Ok(committed.chain),
            Some(committed) => format!("but {}/{last} is committed", committed.entry.term),
            None => "which no member has applied".to_owned(),
        };
        let detail = format!("{member:?} has a snapshot up to {term}/{last}, {contradiction}");
        Err(Violation::new("state-machine safety", detail))
    }
}

/// Checks log matching (Raft thesis §3.5): if two entries have the same index and term, they are identical,
/// and so are all entries before them.
fn recognise(known: &mut Vec<Versions>, member: NodeId, index: u64, term: u64, chain: u64) -> Checked {
    let offset = index as usize - 1;
    if known.len() <= offset {
        known.resize_with(offset + 1, SmallVec::new);
    }
    let Some(&(_, expected)) = known[offset].iter().find(|(other, _)| *other == term) else {
        known[offset].push((term, chain));
        return Ok(());
    };
    ensure(chain == expected, "log matching", || {
        format!("entry {term}/{index} of {member:?}, or an entry before it, differs from another member's")
    })
}

/// Returns the chain hash of `entry`. `chain` is the chain hash of the previous entry.
const fn link(chain: u64, entry: LogEntryDigest) -> u64 {
    let word = (chain ^ entry.digest).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 32) ^ entry.term).wrapping_mul(0xd6e8_feb8_6659_fd93);
    word ^ (word >> 32)
}
