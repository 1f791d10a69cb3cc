//! Tracks the age of the store's revisions, by the leader's clock, to decide when to compact them.
//!
//! The leader proposes each compaction as a log entry, so all members keep the same history even if their
//! settings differ.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::time::Instant;
use crate::state::{HistoryExcess, Revision};

/// Samples of this member's revision over time, at most `PARTS` per retention period. Followers take samples
/// too, because a leader's term may be shorter than the retention period. A follower reaches each revision
/// after the leader does, so its samples can delay a compaction but never cause an early one.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RevisionAges {
    /// How old history must be before it is compacted. If this is `None`, only clients compact the history.
    pub(crate) retention: Option<Duration>,
    /// Whether this member leads. Only a leader compacts.
    pub(crate) leads: bool,
    revision: Revision,
    reached: VecDeque<(Instant, Revision)>,
    /// The history that exceeds the size limit, and when it is to be dropped.
    excess: Option<(Instant, HistoryExcess)>,
    /// The latest revision that the store has had time to deliver to its watchers.
    delivered: Revision,
}

/// How long the store has to deliver the latest revisions to its watchers. After that, it may drop those
/// revisions to keep the history within its size limit.
const DELIVERY_TIME: Duration = Duration::from_secs(3);

/// The number of sampling intervals in the retention period.
const PARTS: u32 = 64;

impl RevisionAges {
    /// Records that the history has reached `revision`.
    pub(crate) fn note(&mut self, now: Instant, revision: Revision) {
        let Some(kept) = self.retention else { return };
        // Keeping one sample per interval bounds the memory. A revision that is not sampled is compacted together with
        // a later revision.
        let recent = self.reached.back().is_some_and(|(at, _)| *at + kept / PARTS > now);
        if revision > self.revision && !recent {
            self.reached.push_back((now, revision));
            // Keep only the newest of the samples that are past the retention period. Several can pile up
            // only on a follower, which does not compact.
            while self.reached.get(1).is_some_and(|(at, _)| *at + kept <= now) {
                self.reached.pop_front();
            }
        }
        self.revision = revision;
    }

    /// Records history that exceeds the size limit. Returns the revision before which to compact now, if any.
    pub(crate) fn note_excess(&mut self, now: Instant, excess: HistoryExcess) -> Option<Revision> {
        // Without a retention period, the leader never compacts by itself.
        self.retention?;
        if !self.leads {
            // The application reports each excess only once. So a follower remembers it, in case the leader
            // fails before compacting and this member takes over.
            self.excess = Some((now + DELIVERY_TIME, excess));
            return None;
        }
        if excess.awaited.is_none() || excess.revision <= self.delivered {
            self.excess = None;
            return Some(excess.revision);
        }
        // If a compaction is already scheduled, keep its deadline. Otherwise steady writes would postpone it forever.
        // Do not raise its revision above `awaited`, because watchers need more time to receive later revisions.
        let (_, waiting) = self.excess.get_or_insert((now + DELIVERY_TIME, excess));
        waiting.revision = excess.revision.min(waiting.awaited.unwrap_or(excess.revision));
        None
    }

    /// Returns the time of the next compaction: when the oldest sample leaves the retention period or when excess
    /// history is due to be dropped, whichever comes first.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let kept = self.retention.filter(|_| self.leads)?;
        let old = self.reached.front().map(|(at, _)| *at + kept);
        old.into_iter().chain(self.excess.map(|(due, _)| due)).min()
    }

    /// Returns the latest revision that is old enough to compact, and removes the samples that have expired.
    pub(crate) fn take_old(&mut self, now: Instant) -> Option<Revision> {
        let kept = self.retention.filter(|_| self.leads)?;
        let mut old = None;
        while let Some(&(_, revision)) = self.reached.front().filter(|(at, _)| *at + kept <= now) {
            self.reached.pop_front();
            old = Some(revision);
        }
        if let Some((_, excess)) = self.excess.take_if(|(due, _)| *due <= now) {
            self.delivered = excess.awaited.unwrap_or(self.delivered);
            old = old.max(Some(excess.revision));
        }
        old
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    fn follower() -> RevisionAges {
        RevisionAges { retention: Some(Duration::from_secs(64)), ..RevisionAges::default() }
    }

    #[test]
    fn revisions_are_compacted_after_the_retention_period() {
        let mut ages = follower();
        ages.note(at(0), 5);
        assert_eq!(ages.next_due(), None, "it does not lead");
        ages.leads = true;
        for (seconds, revision) in [(1, 10), (1, 11), (2, 20), (3, 20), (50, 50)] {
            ages.note(at(seconds), revision);
        }
        assert_eq!(ages.next_due(), Some(at(64)));
        assert_eq!(ages.take_old(at(63)), None);
        assert_eq!(ages.take_old(at(70)), Some(20));
        assert_eq!(ages.next_due(), Some(at(114)));
        ages.leads = false;
        assert_eq!(ages.next_due(), None);
    }

    #[test]
    fn excess_history_waits_for_watches_once_even_under_a_new_leader() {
        let excess = |revision, latest| HistoryExcess { revision, awaited: Some(latest) };
        let mut ages = follower();
        assert_eq!(ages.note_excess(at(0), excess(5, 10)), None);
        ages.leads = true;
        assert_eq!(ages.note_excess(at(2), excess(12, 24)), None);
        assert_eq!(ages.next_due(), Some(at(3)));
        assert_eq!(ages.take_old(at(3)), Some(10), "later revisions have not waited");
        assert_eq!(ages.note_excess(at(3), excess(17, 24)), None);
        assert_eq!(ages.take_old(at(6)), Some(17));
        assert_eq!(ages.note_excess(at(6), excess(21, 24)), Some(21));
        assert_eq!(ages.note_excess(at(6), HistoryExcess { revision: 30, awaited: None }), Some(30));
    }

    #[test]
    fn a_new_leader_knows_the_age_of_revisions() {
        let mut ages = follower();
        for second in 1..=1000 {
            ages.note(at(second), second);
        }
        assert_eq!(ages.take_old(at(1000)), None, "it does not lead");
        assert!(ages.reached.len() <= 66, "{} records", ages.reached.len());
        ages.leads = true;
        assert_eq!(ages.take_old(at(1000)), Some(936));
    }
}
