//! The follower: accepts the leader's entries (thesis §3.5).

use std::sync::Arc;

use super::machine::Raft;
use super::{Entries, Index, Position, RaftMessage, RaftRecord, Run};
use crate::base::id::NodeId;
use crate::base::protocol::{Effect, Outbox};

impl Raft {
    /// Handles a [`RaftMessage::Append`]: accepts or rejects the entries that follow `previous`.
    pub(super) fn append(&mut self, from: NodeId, append: RaftMessage, out: &mut Outbox<Self>) {
        let RaftMessage::Append { term, previous, commit, matched, joined, beat, entries } = append else {
            return;
        };
        if !self.accepts_leader(from, term, beat, out) {
            return;
        }
        // The consistency check of §3.5: if the entry at `previous` matches, so do all entries before it.
        let agrees = self.has(previous);
        // This member has acknowledged all entries up to `matched`. If one is missing now, the disk has lost it.
        let has_lost = matched > self.log.last().index || !agrees && matched >= previous.index;
        if has_lost && !mutant!(self, LostEntriesAreForgotten) {
            self.lost = self.lost.max(Position { term, index: matched });
        }
        if !agrees {
            // The hint is the last entry at which the logs may agree. It lets the leader skip whole terms, instead of
            // going back one entry for each rejection.
            let hint = self.log.agreement(previous.index, previous.term).unwrap_or_else(|| self.log.base());
            out.send(from, RaftMessage::Rejected { term, previous: previous.index, hint, joined, beat });
            return;
        }
        if let Some(beat) = beat {
            // The answer does not wait for the disk, so a slow disk does not look like a dead member.
            self.answer_beat(from, beat, out);
            // Retry unanswered forwarded reads on each heartbeat, so that they need no timer of their own.
            self.forwarded_reads.forward_late(self.now, self.settings.election_timeout / 2);
        }
        let end = entries.last().map_or(previous.index, |last| last.index);
        // An empty append needs an acknowledgement only if the leader does not know yet that this log reaches
        // `previous`. That happens if the append is a probe, or if an acknowledgement was lost.
        let asks = !entries.is_empty() || previous.index > matched;
        #[cfg(feature = "mutants")]
        if mutant!(self, TruncationBelowCommit) && end < self.log.last().index && end >= self.log.base().index
        {
            self.log.truncate(end + 1);
            self.commit = self.commit.min(end);
        }
        if !entries.is_empty() && !self.take(entries, out) {
            return;
        }
        // Commit only up to the last entry of this append. Later entries of this log have not been checked against
        // the leader's log, and may differ from it (etcd#14143).
        let known = if mutant!(self, CommitBeyondALostTail) { self.log.last().index } else { end };
        self.commit = self.commit.max(commit.min(known));
        if asks {
            // All appends until the next `flush` share one acknowledgement. A late append must not lower its index.
            let so_far = self.acknowledge.map_or(0, |(so_far, _)| so_far);
            self.acknowledge = Some((so_far.max(end), joined));
            if mutant!(self, DuplicateAppendAcknowledgedEarly) {
                self.acknowledge_early(from, out);
            }
        }
    }

    /// A planted bug: acknowledges an append that has no new entries, without waiting for the disk.
    fn acknowledge_early(&mut self, from: NodeId, out: &mut Outbox<Self>) {
        let is_append = |effect: &Effect<Self>| matches!(effect, Effect::Persist(RaftRecord::Append(_)));
        let has_new_entries = out.as_slice().iter().any(is_append);
        if !has_new_entries && let Some((matched, joined)) = self.acknowledge.take() {
            out.send(from, RaftMessage::Appended { term: self.hard.term, matched, joined });
        }
    }

    /// Returns whether a leader's append contradicts the committed entries of this log. That happens only
    /// after a majority has lost entries from its disks. This member's state would then differ permanently
    /// from the leader's.
    pub fn is_contradicted_by(&self, message: &RaftMessage) -> bool {
        let RaftMessage::Append { term, previous, entries, .. } = message else { return false };
        let differs = |index: Index, term| match self.log.term_at(index) {
            Some(own) => own != term,
            // For an entry inside the snapshot, only an upper bound on its term is known.
            None => term > self.log.base().term,
        };
        let committed_runs = || entries.runs().iter().take_while(|run| run.first <= self.commit);
        *term >= self.hard.term
            && (previous.index <= self.commit && differs(previous.index, previous.term)
                || committed_runs().any(|run| differs(run.last().min(self.commit), run.term)))
    }

    /// Returns whether the log has this entry. Always true for a committed index, because all logs agree there.
    pub(super) fn has(&self, entry: Position) -> bool {
        entry.index <= self.commit || self.log.term_at(entry.index) == Some(entry.term)
    }

    /// Appends the new entries. Truncates the log only where a term differs, and never removes a committed
    /// entry (nebula PR 2483). Returns false if the entries contradict committed ones.
    fn take(&mut self, entries: Entries, out: &mut Outbox<Self>) -> bool {
        let mut fresh = Entries::new();
        let mut changed = false;
        for run in entries {
            // Entries that the log already has are skipped, not rewritten: a late or duplicate append must
            // not truncate later entries that were acknowledged.
            let Some(from) = self.first_new(&run, &fresh) else { continue };
            if from <= self.commit {
                return false; // contradicts committed entries, which no correct leader does
            }
            if from <= self.log.last().index {
                changed |= self.log.truncate(from);
            }
            let run = if from == run.first { run } else { Arc::new(run.slice(from, run.last())) };
            changed |= self.log.append(Arc::clone(&run));
            fresh.push(run);
        }
        if changed {
            self.notify_membership(out);
        }
        if !fresh.is_empty() {
            // The term is persisted first: a write-ahead log must never hold an entry of a term later than
            // its stored term.
            self.persist_hard_state(out);
            out.persist(RaftRecord::Append(fresh));
        }
        true
    }

    /// Returns the index of the first entry of `run` that the log lacks. `fresh` holds the entries that the same
    /// message has already added to the log.
    fn first_new(&self, run: &Run, fresh: &Entries) -> Option<Index> {
        let last = self.log.last().index;
        // Usually the run starts right after the log's last entry, so there is nothing to compare.
        if !fresh.is_empty() || run.first == last + 1 {
            return Some(run.first);
        }
        // Committed entries are skipped, because they are identical on all members.
        let start = run.first.max(self.commit + 1).max(self.log.base().index + 1);
        (start..=run.last()).find(|&index| self.log.term_at(index) != Some(run.term))
    }

    /// Finishes a batch of inputs on a follower. Sends one acknowledgement for all appends in the batch, once their
    /// entries are on disk.
    pub(super) fn follow(&mut self, out: &mut Outbox<Self>) {
        let Some(leader) = self.leader else { return };
        if let Some((matched, joined)) = self.acknowledge.take() {
            // The acknowledgement waits for the disk sync even if these appends added nothing to the log. An
            // earlier append may have added the same entries, and they may not be durable yet.
            out.send_after_sync(leader, RaftMessage::Appended { term: self.hard.term, matched, joined });
        }
        self.forward_reads(leader, out);
    }
}
