//! The age of the store's history, by the leader's clock.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::time::Instant;
use crate::cluster::state::Revision;

/// When each of some revisions was reached here, recorded at intervals of a fraction of the time for which
/// history is kept. Every member records them, because a leader may lead for a shorter time than history is kept. A
/// follower reaches a revision later than the leader, so history is kept longer, never shorter.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RevisionAges {
    leads: bool,
    revision: Revision,
    reached: VecDeque<(Instant, Revision)>,
}

/// The number of intervals in the time for which history is kept.
const PARTS: u32 = 64;

impl RevisionAges {
    /// Notes whether this member leads. Only a leader compacts.
    #[inline]
    pub(crate) fn lead(&mut self, leads: bool) {
        self.leads = leads;
    }

    /// Notes that the history has reached `revision`.
    pub(crate) fn note(&mut self, now: Instant, revision: Revision, kept: Option<Duration>) {
        let Some(kept) = kept else { return };
        // One record for each interval bounds the memory. A revision without a record becomes old with a
        // later one.
        let recent = self.reached.back().is_some_and(|(at, _)| *at + kept / PARTS > now);
        if revision > self.revision && !recent {
            self.reached.push_back((now, revision));
            // Of the old ones the latest is enough. Only a follower has several.
            while self.reached.get(1).is_some_and(|(at, _)| *at + kept <= now) {
                self.reached.pop_front();
            }
        }
        self.revision = revision;
    }

    /// Returns when the oldest recorded revision becomes old.
    pub(crate) fn next_due(&self, kept: Option<Duration>) -> Option<Instant> {
        self.reached.front().filter(|_| self.leads).zip(kept).map(|((at, _), kept)| *at + kept)
    }

    /// Returns the latest revision that is old enough, and forgets it with the earlier ones.
    pub(crate) fn take_old(&mut self, now: Instant, kept: Option<Duration>) -> Option<Revision> {
        let kept = kept.filter(|_| self.leads)?;
        let mut old = None;
        while let Some(&(_, revision)) = self.reached.front().filter(|(at, _)| *at + kept <= now) {
            self.reached.pop_front();
            old = Some(revision);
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

    #[test]
    fn what_was_reached_long_ago_is_old() {
        let kept = Some(Duration::from_secs(64));
        let mut ages = RevisionAges::default();
        ages.note(at(0), 5, kept);
        assert_eq!(ages.next_due(kept), None, "it does not lead");
        ages.lead(true);
        for (seconds, revision) in [(1, 10), (1, 11), (2, 20), (3, 20), (50, 50)] {
            ages.note(at(seconds), revision, kept);
        }
        assert_eq!(ages.next_due(kept), Some(at(64)));
        assert_eq!(ages.take_old(at(63), kept), None);
        assert_eq!(ages.take_old(at(70), kept), Some(20));
        assert_eq!(ages.next_due(kept), Some(at(114)));
        ages.lead(false);
        assert_eq!(ages.next_due(kept), None);
    }

    #[test]
    fn a_new_leader_knows_what_is_old() {
        let kept = Some(Duration::from_secs(64));
        let mut ages = RevisionAges::default();
        for second in 1..=1000 {
            ages.note(at(second), second, kept);
        }
        assert_eq!(ages.take_old(at(1000), kept), None, "it does not lead");
        assert!(ages.reached.len() <= 66, "{} records", ages.reached.len());
        ages.lead(true);
        assert_eq!(ages.take_old(at(1000), kept), Some(936));
    }
}
