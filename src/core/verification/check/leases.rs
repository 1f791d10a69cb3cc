//! Checks two rules for leases. A member that grants a lease must not vote until the lease ends. A leader
//! must not rely on its lease for longer than a quorum has promised.
//!
//! All times are simulated time. The members' clocks run at different speeds, and the members allow for that.
//! The checker reports a violation only if no clock within 10 % of the correct speed can explain it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Checked, Violation, ensure};
use crate::base::id::NodeId;
use crate::base::time::Instant;

/// The maximum error of a clock's speed, as a divisor: 10 means 10 %. Leases are not safe with a larger error.
const DRIFT: u32 = 10;

/// Checks leases.
#[derive(Clone, Debug, Default)]
pub struct LeaseChecker {
    granted: BTreeMap<NodeId, GrantedLease>,
    /// For each leader, its term and the earliest time at which it may stop relying on its lease.
    counted: BTreeMap<NodeId, (u64, Instant)>,
    /// Leaders have given up all leases that were granted up to this `(term, round)`.
    ended: (u64, u64),
}

#[derive(Clone, Copy, Debug)]
struct GrantedLease {
    /// The latest term and round in which the member granted a lease.
    given: (u64, u64),
    /// The member votes for nobody before this time.
    binds_until: Instant,
    /// No leader can rely on the lease after this time.
    ends: Instant,
}

impl LeaseChecker {
    /// Records that `member` promises not to vote for a period of `length` plus a clock `margin`. `given`
    /// holds the term and the round of the promise.
    pub fn granted(
        &mut self,
        member: NodeId,
        at: Instant,
        given: (u64, u64),
        length: Duration,
        margin: Duration,
    ) {
        let whole = length + margin;
        // Clock drift makes the end of the promise uncertain, so both bounds are lenient. A member may vote
        // from the earliest possible end, and a leader may rely on the lease until the latest possible end.
        let fresh = GrantedLease { given, binds_until: at + length, ends: at + whole + whole / DRIFT };
        let granted = self.granted.entry(member).or_insert(fresh);
        // A later grant never shortens an earlier one.
        granted.given = granted.given.max(given);
        granted.binds_until = granted.binds_until.max(fresh.binds_until);
        granted.ends = granted.ends.max(fresh.ends);
    }

    /// Records that the leader of `term` gives up the leases granted up to `round`, so that members may vote.
    pub fn given_back(&mut self, term: u64, round: u64) {
        self.ended = self.ended.max((term, round));
    }

    /// Checks that no lease forbids `member` from voting now.
    pub fn voted(&self, member: NodeId, at: Instant) -> Checked {
        let Some(&GrantedLease { given, binds_until, .. }) = self.granted.get(&member) else { return Ok(()) };
        // The member may also vote if the leader has given up the lease.
        ensure(at >= binds_until || given <= self.ended, "no votes while a granted lease lasts", || {
            let left = binds_until - at;
            format!(
                "{member:?} votes, {left:?} before the end of the lease that it granted in round {given:?}"
            )
        })
    }

    /// Returns the latest time at which `member`'s promise not to vote may end.
    pub fn promised_until(&self, member: NodeId) -> Instant {
        self.granted.get(&member).map_or(Instant::ZERO, |granted| granted.ends)
    }

    /// Records that `leader` of `term` relies on its lease for the duration `left`, measured on its own clock.
    /// `promised` is the time until which a quorum has promised to vote for nobody.
    pub fn counts(
        &mut self,
        leader: NodeId,
        term: u64,
        at: Instant,
        left: Duration,
        promised: Instant,
    ) -> Checked {
        // The leader's clock may run fast, and then its lease ends sooner in simulated time.
        let until = at + left.saturating_sub(left / DRIFT);
        self.counted.insert(leader, (term, until));
        ensure(until <= promised, "leases last as long as a quorum has promised", || {
            let excess = until - promised;
            format!("{leader:?} relies on its lease for {excess:?} longer than a quorum has promised")
        })
    }

    /// Records that `leader` does not rely on a lease.
    pub fn counts_on_none(&mut self, leader: NodeId) {
        self.counted.remove(&leader);
    }

    /// Checks that no leader of an earlier term still relies on a lease when `leader` is elected in `term`.
    pub fn elected(&self, leader: NodeId, term: u64, at: Instant) -> Checked {
        let holder = self.counted.iter().find(|(_, (earlier, until))| *earlier < term && at < *until);
        let Some((holder, (earlier, until))) = holder else { return Ok(()) };
        let detail = format!(
            "{leader:?} is elected in term {term}, but the lease of {holder:?}, the leader of term {earlier}, lasts for another {:?}",
            *until - at
        );
        Err(Violation::new("no new leader while a lease lasts", detail))
    }
}
