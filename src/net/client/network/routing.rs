//! Decides from a member's list of the members whether the client should move to another one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::replica::asks::{MemberAnswer, MemberInfo, MemberResult};

use super::NetworkTask;
use super::dialling::{ROUND, jittered};
use super::probe::ReadProbe;
use super::search::{MemberSearch, Wanted};
use crate::rpc::{Agreement, Hello};
use crate::system::{locked, now};

/// The longest pause before the client dials a member again that has had no leader.
const LEADERLESS_PAUSE_MAX: Duration = Duration::from_secs(10);
/// The initial and the maximum pause between two attempts to return to an observer.
const RETURN_PAUSE_MIN: Duration = Duration::from_secs(2);
const RETURN_PAUSE_MAX: Duration = Duration::from_secs(60);

/// A member that the client should move to, and the addresses at which to look for it.
type Move = (Wanted, Vec<String>);

/// A period in which the client has found no member with a leader.
pub(super) struct Outage {
    pub(super) since: Instant,
    /// For each member that has had no leader, when it may be dialled again. The pauses grow with the outage, so that a
    /// member without a majority is not kept busy with handshakes.
    dial_at: BTreeMap<String, Instant>,
}

impl Outage {
    /// Whether the member at this address has had no leader.
    pub(super) fn includes(&self, address: &str) -> bool {
        self.dial_at.contains_key(address)
    }
}

/// Which members a client prefers: those that it was given if they are all observers, and otherwise the leader.
#[derive(Default)]
pub(super) struct Preference {
    /// Whether the client follows the leader, whatever it was given.
    pub(super) needs_leader: bool,
    /// The members that have answered at the given addresses. They may advertise other ones.
    reached: BTreeSet<NodeId>,
    /// While the client is away from its observers: when it has left or last tried to return, and the pause after that.
    away: Option<(Instant, Duration)>,
}

impl Preference {
    fn is_for_observers(&self, members: &[MemberInfo], given: &[String]) -> bool {
        let is_given = |it: &&MemberInfo| self.reached.contains(&it.id) || given.contains(&it.address);
        let mut given_members = members.iter().filter(is_given).peekable();
        !self.needs_leader && given_members.peek().is_some() && given_members.all(|it| it.vote.is_none())
    }

    /// Whether to look for the observers now: for two rounds, with growing pauses. They may be unable to serve for long.
    fn is_time_to_return(&mut self) -> bool {
        let time = now();
        let (last, pause) = self.away.get_or_insert((time, RETURN_PAUSE_MIN));
        if *last + *pause <= time {
            *last = time;
            *pause = (*pause * 2).min(RETURN_PAUSE_MAX);
        }
        *pause > RETURN_PAUSE_MIN && time < *last + ROUND * 2
    }
}

impl NetworkTask {
    /// Learns the members from the `reply` of the member at `address`, and returns where the client should move.
    pub(super) fn better_member(
        &mut self,
        (address, agreement): (&str, &Agreement),
        reply: MemberResult,
        probe: &ReadProbe,
        search: &MemberSearch,
    ) -> Option<Move> {
        let here = &agreement.hello;
        let Ok(MemberAnswer::Members { leader, members, .. }) = reply else { return None };
        if self.endpoints.stays {
            return None;
        }
        self.members = members.iter().map(|member| member.id).collect();
        let known = members.iter().filter(|member| !member.address.is_empty());
        let addresses: Vec<String> = known.map(|member| member.address.clone()).collect();
        // On its first start, a member lists no members while it waits for the others. Keep the known addresses in that
        // case.
        if !addresses.is_empty() {
            self.learn_addresses(addresses);
        }
        let is_given = self.endpoints.addresses.iter().any(|it| it == address);
        if is_given {
            self.preference.reached.insert(here.id);
            self.preference.away = None;
        }
        let Some(leader) = leader else {
            return self.leave_leaderless((address, here), members.is_empty(), search);
        };
        self.leaderless = 0;
        self.outage = None;
        locked(&self.shared.trouble).leaderless = None;
        if probe.has_failed {
            let mut addresses = self.addresses_to_leave(address);
            addresses.sort_by_key(|it| !self.endpoints.addresses.contains(it));
            return Some((Wanted::Serving, addresses));
        }
        if self.preference.is_for_observers(&members, &self.endpoints.addresses) {
            if is_given {
                return None;
            }
            if self.preference.is_time_to_return() {
                return Some((Wanted::Serving, self.endpoints.addresses.clone()));
            }
        }
        let leader = members.into_iter().find(|member| member.id == leader && member.id != here.id)?;
        (!leader.address.is_empty()).then(|| (Wanted::Leader(leader.id), vec![leader.address]))
    }

    /// Dials the wanted member, or goes on doing so.
    pub(super) fn search_for(&self, (wanted, addresses): Move, search: &mut MemberSearch) {
        let mut dialler = self.dialler();
        // Only a member that can serve shows that the present one is cut off, and not in an election.
        dialler.probes = self.leaderless > 1 && self.uploading_since().is_some();
        search.look_for(wanted, dialler, &addresses);
    }

    fn leave_leaderless(
        &mut self,
        (address, here): (&str, &Hello),
        is_forming: bool,
        search: &MemberSearch,
    ) -> Option<Move> {
        self.leaderless += 1;
        let missing = if is_forming {
            "waits for the other members: at the first start all of them must run"
        } else {
            "knows of no leader: a majority of the members must run"
        };
        let caution = search.other_cluster.as_ref().map_or_else(String::new, |other| {
            format!(". But another cluster answers at {other}, so run `coterie doctor` before you start any")
        });
        locked(&self.shared.trouble).leaderless = Some(format!("{} {missing}{caution}", here.address));
        let time = now();
        let mut addresses = self.addresses_to_leave(address);
        let outage = self.outage.get_or_insert_with(|| Outage { since: time, dial_at: BTreeMap::new() });
        let next = time + jittered(((time - outage.since) / 3).min(LEADERLESS_PAUSE_MAX), &mut self.random);
        // Behind a load balancer, the same address may lead to another member next time.
        addresses.retain(|other| {
            let is_due = outage.dial_at.get(other).is_none_or(|at| *at <= time);
            is_due && *other != here.address
        });
        addresses.sort_by_key(|it| outage.includes(it));
        let dial_at = outage.dial_at.entry(address.to_owned()).or_insert(next);
        if *dial_at <= time && search.is_due() && self.leaderless > 1 {
            *dial_at = next;
        }
        // The first report of no leader may mean that an election is in progress. A second report may
        // mean that the majority has a leader, but this member is cut off from it.
        (self.leaderless > 1).then_some((Wanted::OtherThan(here.id), addresses))
    }
}
