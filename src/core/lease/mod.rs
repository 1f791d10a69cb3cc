//! Lease deadlines. Every member tracks the leases that its application has reported, and the leader also
//! tracks when each of them expires.
//!
//! ```text
//!   granted, attached, renewed, or new leader ──► ttl ────┐
//!                                                         ├──► expiry proposed; requests wait for it
//!   evidence that the holder is dead ───────────► grace ──┘
//! ```
//!
//! [`connection`] says what counts as evidence. A member's death, restart or isolation says nothing about clients in
//! other processes.
//!
//! The leader measures time by its own monotonic clock alone. A new leader grants each lease its full TTL again,
//! because it cannot know which renewals the previous leader has confirmed. The time for which a leader was suspended
//! does not count, because no holder could renew meanwhile.

mod ages;
mod connection;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(crate) use ages::RevisionAges;
pub use connection::{ConnectionEnd, ConnectionLeases, ConnectionTerms};

use crate::base::id::NodeId;
use crate::base::protocol::PeerLink;
use crate::base::time::Instant;
use crate::raft::Term;
use crate::state::{LeaseChange, LeaseId, LeaseTerms};

/// One member's view of all leases: their deadlines, and how their holders are attached (see [`connection`]).
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LeaseTimes {
    /// How long a lease survives once its holder seems to be dead; `None` if only its TTL ends a lease.
    pub(crate) grace: Option<Duration>,
    terms: BTreeMap<LeaseId, LeaseTerms>,
    /// The newest attachment that the application has reported for any lease. An attachment's id is its log index.
    attachment_max: u64,
    /// For each lease whose holder has disconnected without releasing it: the attachment that has ended. On
    /// the leader, this includes the disconnections that other members have reported.
    detached: BTreeMap<LeaseId, u64>,
    /// The entries of `detached` that concern connections to this member. They must be reported to every new leader.
    ended_here: BTreeMap<LeaseId, u64>,
    /// Whether `ended_here` still has to be reported to the leader.
    pub(crate) unreported: bool,
    /// The members whose process has died, each with the commit index at that time. A lease that was attached after
    /// that index survives, because its holder may be in the member's restarted process.
    dead: BTreeMap<NodeId, u64>,
    /// How long the leases whose [`LeaseTerms::home`] is each member outlive it, if that is longer than `grace`.
    pub(crate) graces: BTreeMap<NodeId, Duration>,
    /// The time at which the latest outage ended, and the last log index at that time. Attachments are log
    /// indexes, so an attachment up to that index was made before the outage ended.
    resumed: Option<(Instant, u64)>,
    lead: Option<LeaderCounts>,
}

/// The deadlines that only a leader keeps.
#[derive(Clone, Debug, Default, PartialEq)]
struct LeaderCounts {
    term: Term,
    /// How long the leader has been suspended in all. The times in `due` and `queue` are earlier by that much, so a
    /// stall postpones all leases in one step.
    stalled: Duration,
    due: BTreeMap<LeaseId, Instant>,
    queue: BTreeSet<(Instant, LeaseId)>,
    /// The leases whose expiry has been proposed.
    ending: BTreeSet<LeaseId>,
    /// The leases that have had [`OUTAGE_GRACE`] since their last renewal. They do not get it again.
    spared: BTreeSet<LeaseId>,
    /// The members whose process has died, each with the time at which the leases held in that process expire.
    lost: BTreeMap<NodeId, Instant>,
}

/// The status of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseStatus {
    /// The lease lasts until this time, unless it is renewed.
    Alive(LeaseTerms, Instant),
    /// The lease's expiry has been proposed, but is not committed yet.
    Ending,
    /// There is no such lease.
    Over,
}

/// The maximum number of ended attachments to remember. A limit is needed because peers may report leases that are not
/// known here yet.
const DETACHED_MAX: usize = 1 << 14;

/// The grace period after an outage. During the outage, clients may have backed off or tried other members.
const OUTAGE_GRACE: Duration = Duration::from_secs(2);

impl LeaseTimes {
    /// Applies the changes that the application has reported. If `anew` is true, they replace all known leases.
    pub(crate) fn note(&mut self, now: Instant, anew: bool, changes: Vec<LeaseChange>) {
        if anew {
            for lease in std::mem::take(&mut self.terms).into_keys() {
                self.change(now, LeaseChange { lease, terms: None });
            }
        }
        for change in changes {
            self.change(now, change);
        }
    }

    fn change(&mut self, now: Instant, LeaseChange { lease, terms }: LeaseChange) {
        if let Some(lead) = &mut self.lead {
            lead.forget(lease);
        }
        let Some(terms) = terms else {
            self.terms.remove(&lease);
            self.detached.remove(&lease);
            self.ended_here.remove(&lease);
            return;
        };
        self.terms.insert(lease, terms);
        self.attachment_max = self.attachment_max.max(terms.attachment);
        for ended in [&mut self.detached, &mut self.ended_here] {
            // The holder has reconnected, so drop any older disconnection report. Keep a report about this attachment
            // or a later one: a report may arrive before this member has applied the attachment's log entry.
            if ended.get(&lease).is_some_and(|attachment| *attachment < terms.attachment) {
                ended.remove(&lease);
            }
        }
        self.count(now, lease, terms);
    }

    /// Starts the countdown of a lease, if this member leads.
    fn count(&mut self, now: Instant, lease: LeaseId, terms: LeaseTerms) {
        let ended = self.detached.get(&lease) == Some(&terms.attachment);
        // The grace period only ever shortens the time to live.
        let span = self.grace.filter(|_| ended).map_or(terms.ttl, |grace| grace.min(terms.ttl));
        if let Some(lead) = &mut self.lead {
            lead.set(lease, now + span);
        }
    }

    /// Records the term in which this member is the leader, or `None` if it is not the leader. A new leader grants
    /// each lease its full TTL, unless `no_time` enables a deliberate bug for testing.
    pub(crate) fn lead(&mut self, now: Instant, term: Option<Term>, no_time: bool) {
        if self.lead.as_ref().map(|lead| lead.term) == term {
            return;
        }
        // Disconnection reports are not in the log, so a new leader lacks them and must be sent them again.
        self.unreported = !self.ended_here.is_empty();
        // Keep only the disconnections seen here. Those reported by other members were meant for an earlier leader.
        self.detached = self.ended_here.clone();
        self.lead = term.map(|term| LeaderCounts { term, ..LeaderCounts::default() });
        if self.lead.is_none() {
            return;
        }
        for (lease, terms) in self.terms.clone() {
            let terms = if no_time { LeaseTerms { ttl: terms.ttl / 16, ..terms } } else { terms };
            self.count(now, lease, terms);
        }
        // Start the grace period for the leases held by dead members, which may include the previous leader.
        for peer in self.dead.clone().into_keys() {
            self.lose(now, peer);
        }
    }

    /// Records the end of an outage, during which no holder could renew or attach. The time for which this member has
    /// `stalled` does not count. A lease whose attachment's log index is at most `last_index` also gets a longer
    /// grace period.
    pub(crate) fn resume(&mut self, now: Instant, stalled: Duration, last_index: u64) {
        // A follower records the outage, too, because it may be elected in a moment.
        self.resumed = Some((now, last_index));
        if let Some(lead) = &mut self.lead {
            lead.stalled += stalled;
        }
    }

    /// Whether no lease exists.
    pub(crate) fn is_empty(&self) -> bool {
        self.terms.is_empty()
    }

    /// Whether the lease has ended, or has an attachment later than `attachment`. A lease whose log entry is not
    /// applied yet does not count as ended.
    pub(crate) fn is_outdated(&self, lease: LeaseId, attachment: u64) -> bool {
        // An attachment is the index of a log entry, and all entries up to `attachment_max` are applied. So an unknown
        // lease with an attachment in that range has ended.
        self.attachment(lease).map_or(attachment <= self.attachment_max, |latest| attachment < latest)
    }

    /// Records that a lease's holder has closed all its connections without releasing the lease. `here` is
    /// true if this member observed that, and false if a peer reported it.
    pub(crate) fn detach(&mut self, now: Instant, (lease, attachment): (LeaseId, u64), here: bool) {
        // Ignore reports about leases that have already ended. Nothing would ever remove them from `detached`, so
        // they would fill it up.
        let is_superseded = self.detached.get(&lease).is_some_and(|later| *later > attachment);
        if self.is_outdated(lease, attachment) || is_superseded || self.detached.len() >= DETACHED_MAX {
            return;
        }
        let is_new = self.detached.insert(lease, attachment) != Some(attachment);
        if here {
            self.ended_here.insert(lease, attachment);
            self.unreported = true;
        }
        // Shorten the deadline only for the first report about the current attachment. If the attachment's
        // entry is not applied yet, `count` starts the grace period later.
        if is_new
            && self.attachment(lease) == Some(attachment)
            && let (Some(lead), Some(grace)) = (&mut self.lead, self.grace)
        {
            lead.set_if_earlier(lease, now + grace);
        }
    }

    /// Returns the latest attachment of a lease, if the lease exists.
    pub(crate) fn attachment(&self, lease: LeaseId) -> Option<u64> {
        self.terms.get(&lease).map(|terms| terms.attachment)
    }

    /// Returns the attachments that ended on connections to this member. They must be reported to a new leader.
    pub(crate) fn ended_here(&self) -> Vec<(LeaseId, u64)> {
        self.ended_here.iter().map(|(lease, attachment)| (*lease, *attachment)).collect()
    }

    /// Records a change of the connection to a peer. `commit` is the current commit index.
    pub(crate) fn link(&mut self, now: Instant, (peer, link): (NodeId, PeerLink), commit: u64) {
        match link {
            PeerLink::Up => self.heard(peer),
            // Only the first report starts the grace period. Otherwise each failed attempt to connect would
            // restart it.
            PeerLink::Refused if !self.dead.contains_key(&peer) => {
                self.dead.insert(peer, commit);
                self.lose(now, peer);
            }
            // A closed connection proves nothing: the network may have failed while the peer's process keeps using its
            // locks.
            PeerLink::Refused | PeerLink::Down => {}
        }
    }

    /// Records a message from a peer, which is therefore alive.
    #[inline]
    pub(crate) fn heard(&mut self, peer: NodeId) {
        if !self.dead.is_empty()
            && self.dead.remove(&peer).is_some()
            && let Some(lead) = &mut self.lead
        {
            lead.lost.remove(&peer);
        }
    }

    fn lose(&mut self, now: Instant, peer: NodeId) {
        if let (Some(lead), Some(grace)) = (&mut self.lead, self.grace) {
            let needed = self.graces.get(&peer).copied().unwrap_or_default();
            lead.lost.insert(peer, now + grace.max(needed));
        }
    }

    /// Returns the status of a lease by the leader's clock; `None` if this member does not lead.
    pub(crate) fn standing(&self, lease: LeaseId) -> Option<LeaseStatus> {
        let lead = self.lead.as_ref()?;
        Some(match (self.terms.get(&lease), lead.due(lease)) {
            (Some(_), _) if lead.ending.contains(&lease) => LeaseStatus::Ending,
            (Some(terms), Some(due)) => LeaseStatus::Alive(*terms, due),
            _ => LeaseStatus::Over,
        })
    }

    /// Extends a lease when a renewal request arrives, so that the lease cannot expire before the request is
    /// answered. The holder cannot rely on the extension until it gets the answer.
    pub(crate) fn renew(&mut self, now: Instant, lease: LeaseId) {
        let Some(terms) = self.terms.get(&lease) else { return };
        // Do not renew the lease of a disconnected holder, because the renewal may have been sent before the
        // disconnection. The holder must attach again instead.
        let ended = self.detached.get(&lease) == Some(&terms.attachment);
        if let Some(lead) = &mut self.lead
            && !ended
            // A proposed expiry may be committed at any moment, so no renewal can be promised any more.
            && !lead.ending.contains(&lease)
            && lead.due(lease).is_some_and(|due| due < now + terms.ttl)
        {
            lead.spared.remove(&lease);
            lead.set(lease, now + terms.ttl);
        }
    }

    /// Returns the next time at which a lease may expire or a dead member's grace period ends.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let lead = self.lead.as_ref()?;
        let lost = lead.lost.values().min().copied();
        lead.first().map(|(due, _)| due).into_iter().chain(lost).min()
    }

    /// Returns the leases that have expired, with their attachments. A call after `timeout` returns the same
    /// lease again, unless the lease has ended or has a new attachment by then.
    pub(crate) fn take_due(&mut self, now: Instant, timeout: Duration) -> Vec<(LeaseId, u64)> {
        let Some(lead) = &mut self.lead else { return Vec::new() };
        let lost: Vec<NodeId> =
            lead.lost.iter().filter(|(_, at)| **at <= now).map(|(peer, _)| *peer).collect();
        for peer in lost {
            lead.lost.remove(&peer);
            let before = self.dead.get(&peer).copied().unwrap_or_default();
            let has_died = |terms: &LeaseTerms| terms.home == peer.0 && terms.attachment <= before;
            for (lease, _) in self.terms.iter().filter(|(_, terms)| has_died(terms)) {
                lead.set_if_earlier(*lease, now);
            }
        }
        let mut over = Vec::new();
        while let Some((_, lease)) = lead.first().filter(|(due, _)| *due <= now) {
            lead.queue.pop_first();
            let Some(terms) = self.terms.get(&lease) else { continue };
            if let Some((resumed, last_index)) = self.resumed
                && terms.attachment <= last_index
                && let spared_until = resumed + OUTAGE_GRACE.min(terms.ttl)
                && now < spared_until
                && lead.spared.insert(lease)
            {
                lead.set(lease, spared_until);
                continue;
            }
            // The lease ends only through a log entry, and the proposal of that entry may be refused or lost. So the
            // expiry is retried after `timeout`.
            lead.set(lease, now + timeout);
            lead.ending.insert(lease);
            over.push((lease, terms.attachment));
        }
        over
    }
}

impl LeaderCounts {
    fn due(&self, lease: LeaseId) -> Option<Instant> {
        self.due.get(&lease).map(|due| *due + self.stalled)
    }

    /// Returns the lease that is due first, with that time.
    fn first(&self) -> Option<(Instant, LeaseId)> {
        self.queue.first().map(|(due, lease)| (*due + self.stalled, *lease))
    }

    fn set(&mut self, lease: LeaseId, due: Instant) {
        let due = Instant::from_nanos(due.as_nanos().saturating_sub(self.stalled.as_nanos() as u64));
        if let Some(before) = self.due.insert(lease, due) {
            self.queue.remove(&(before, lease));
        }
        self.queue.insert((due, lease));
    }

    fn set_if_earlier(&mut self, lease: LeaseId, due: Instant) {
        if self.due(lease).is_none_or(|before| due < before) {
            self.set(lease, due);
        }
    }

    fn forget(&mut self, lease: LeaseId) {
        if let Some(due) = self.due.remove(&lease) {
            self.queue.remove(&(due, lease));
        }
        self.ending.remove(&lease);
        self.spared.remove(&lease);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);
    const GRACE: Option<Duration> = Some(Duration::from_millis(30));
    const AGAIN_AFTER: Duration = Duration::from_millis(300);
    const HOME: NodeId = NodeId(2);

    fn at(milliseconds: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(milliseconds)
    }

    fn granted(lease: LeaseId, attachment: u64) -> LeaseChange {
        LeaseChange { lease, terms: Some(LeaseTerms { ttl: TTL, home: HOME.0, attachment }) }
    }

    fn leading() -> LeaseTimes {
        let mut leases = LeaseTimes { grace: GRACE, ..LeaseTimes::default() };
        leases.lead(at(0), Some(1), false);
        leases.note(at(0), false, vec![granted(7, 3)]);
        leases
    }

    #[test]
    fn a_lease_expires_unless_it_is_renewed_within_its_ttl() {
        let mut leases = leading();
        leases.renew(at(9_000), 7);
        assert_eq!(leases.take_due(at(10_000), AGAIN_AFTER), []);
        assert_eq!(leases.next_due(), Some(at(19_000)));
        assert_eq!(leases.take_due(at(19_000), AGAIN_AFTER), [(7, 3)]);
        assert_eq!(leases.standing(7), Some(LeaseStatus::Ending));
        leases.renew(at(19_100), 7);
        assert_eq!(leases.take_due(at(19_300), AGAIN_AFTER), [(7, 3)], "the proposal may be lost");
        leases.note(at(19_400), false, vec![LeaseChange { lease: 7, terms: None }]);
        assert_eq!(leases.standing(7), Some(LeaseStatus::Over));
        assert_eq!(leases.next_due(), None);
    }

    #[test]
    fn a_new_leader_grants_the_full_ttl() {
        let mut leases = leading();
        leases.lead(at(9_999), None, false);
        assert_eq!((leases.standing(7), leases.next_due()), (None, None));
        leases.lead(at(12_000), Some(3), false);
        assert_eq!(leases.next_due(), Some(at(22_000)));
    }

    #[test]
    fn the_time_of_a_stall_does_not_count() {
        let mut leases = leading();
        leases.resume(at(60_000), Duration::from_secs(56), 3);
        assert_eq!(leases.take_due(at(60_000), AGAIN_AFTER), []);
        assert_eq!(leases.next_due(), Some(at(66_000)));
        leases.renew(at(61_000), 7);
        assert_eq!(
            leases.standing(7),
            granted(7, 3).terms.map(|terms| LeaseStatus::Alive(terms, at(71_000)))
        );
    }

    #[test]
    fn frequent_stalls_keep_no_lease_forever() {
        let mut leases = leading();
        let has_expired = |second: &u64| {
            leases.resume(at(1000 * second), Duration::from_millis(200), 3);
            !leases.take_due(at(1000 * second), AGAIN_AFTER).is_empty()
        };
        assert_eq!((1..100).find(has_expired), Some(16));
    }

    #[test]
    fn only_holders_from_before_an_outage_have_a_longer_grace_after_it() {
        let mut leases = leading();
        leases.resume(at(60_000), Duration::from_secs(56), 3);
        leases.note(at(60_000), false, vec![granted(8, 4)]);
        leases.link(at(60_000), (HOME, PeerLink::Refused), 4);
        assert_eq!(leases.take_due(at(60_030), TTL), [(8, 4)]);
        assert_eq!(leases.take_due(at(61_999), TTL), []);
        assert_eq!(leases.take_due(at(62_000), TTL), [(7, 3)]);
    }

    #[test]
    fn a_disconnected_holder_may_attach_again_within_the_grace_period() {
        let mut leases = leading();
        leases.detach(at(100), (7, 3), true);
        assert_eq!(leases.next_due(), Some(at(130)));
        leases.renew(at(110), 7);
        assert_eq!(leases.next_due(), Some(at(130)), "that may have left before the connection ended");
        leases.note(at(120), false, vec![granted(7, 5)]);
        assert_eq!(leases.next_due(), Some(at(10_120)));
        leases.detach(at(200), (7, 3), false);
        assert_eq!(leases.next_due(), Some(at(10_120)), "the attachment is outdated");
        leases.detach(at(300), (7, 9), false);
        leases.note(at(310), false, vec![granted(7, 9)]);
        assert_eq!(leases.next_due(), Some(at(340)), "it ended before the leader knew that it began");
    }

    #[test]
    fn local_disconnections_are_reported_to_every_new_leader() {
        let mut leases = LeaseTimes { grace: GRACE, ..LeaseTimes::default() };
        leases.note(at(0), false, vec![granted(7, 3), granted(8, 4)]);
        leases.detach(at(5), (7, 3), true);
        assert!(leases.unreported);
        assert_eq!(leases.ended_here(), [(7, 3)]);
        leases.lead(at(10), Some(4), false);
        assert_eq!(leases.take_due(at(40), AGAIN_AFTER), [(7, 3)]);
        leases.note(at(50), true, vec![granted(8, 4)]);
        assert_eq!(leases.ended_here(), []);
    }

    #[test]
    fn disconnections_of_ended_leases_are_not_remembered() {
        let mut leases = leading();
        for lease in 10..10 + DETACHED_MAX as u64 {
            let changes = vec![granted(lease, lease), LeaseChange { lease, terms: None }];
            leases.note(at(0), false, changes);
            leases.detach(at(0), (lease, lease), true);
        }
        leases.detach(at(100), (7, 3), true);
        assert_eq!(leases.next_due(), Some(at(130)));
        assert_eq!(leases.ended_here(), [(7, 3)]);
    }

    #[test]
    fn a_lost_connection_to_a_member_ends_no_lease() {
        let mut leases = leading();
        leases.link(at(1_000), (HOME, PeerLink::Down), 3);
        assert_eq!(leases.next_due(), Some(at(10_000)));
    }

    #[test]
    fn the_death_of_a_member_ends_no_lease_of_its_next_process() {
        let mut leases = leading();
        leases.link(at(1_000), (HOME, PeerLink::Refused), 3);
        leases.lead(at(1_000), None, false);
        leases.note(at(2_000), false, vec![granted(8, 4)]);
        leases.lead(at(3_000), Some(3), false);
        assert_eq!(leases.take_due(at(3_030), AGAIN_AFTER), [(7, 3)]);
    }

    #[test]
    fn leases_in_the_process_of_a_dead_member_end_unless_it_is_heard_from() {
        let mut leases = leading();
        leases.link(at(1_000), (HOME, PeerLink::Refused), 3);
        assert_eq!(leases.next_due(), Some(at(1_030)));
        leases.heard(HOME);
        assert_eq!(leases.next_due(), Some(at(10_000)));
        leases.link(at(2_000), (HOME, PeerLink::Refused), 3);
        leases.lead(at(2_010), Some(2), false);
        assert_eq!(leases.next_due(), Some(at(2_040)), "a new leader knows it, too, and waits as long");
        assert_eq!(leases.take_due(at(2_040), AGAIN_AFTER), [(7, 3)]);
    }

    #[test]
    fn clients_of_a_dead_member_get_its_reported_grace_period() {
        let mut leases = leading();
        leases.graces.insert(HOME, Duration::from_millis(200));
        leases.link(at(1_000), (HOME, PeerLink::Refused), 3);
        assert_eq!(leases.next_due(), Some(at(1_200)));
        leases.heard(HOME);
        leases.graces.insert(HOME, Duration::ZERO);
        leases.link(at(2_000), (HOME, PeerLink::Refused), 3);
        assert_eq!(leases.next_due(), Some(at(2_030)));
    }

    #[test]
    fn without_a_grace_period_only_the_ttl_ends_a_lease() {
        let mut leases = LeaseTimes { grace: None, ..leading() };
        leases.detach(at(100), (7, 3), true);
        leases.link(at(100), (HOME, PeerLink::Refused), 3);
        assert_eq!(leases.next_due(), Some(at(10_000)));
    }
}
