//! When the members end a lease by themselves, its holder no longer relies on it, whatever happens to its connection.
//!
//! The members are real. What each incident looks like to a member is a model of TCP, which `test_ttl_under_faults.py`
//! checks on real sockets.

use std::time::Duration;

use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::time::Instant;
use coterie_core::replica::{ConnectionEnd, ConnectionTerms, MemberAnswer, ReplicaRequest};
use coterie_core::store::{CommandOutcome, LeaseId, StoreCommand};

use super::{MEMBERS, Members};

const TTL: Duration = Duration::from_secs(3);

/// Decides whether the end of a connection ends a lease.
type Rule = fn(ConnectionTerms, ConnectionEnd) -> bool;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Incident {
    Exit,
    ExitWithUnreadBytes,
    /// The holder gives up a connection, to dial another member.
    Move,
    FirewallReset,
    ProxyRestart,
    Silence,
}

impl Incident {
    const ALL: [Self; 6] = [
        Self::Exit,
        Self::ExitWithUnreadBytes,
        Self::Move,
        Self::FirewallReset,
        Self::ProxyRestart,
        Self::Silence,
    ];

    /// Returns what the member sees, if the incident can happen on such a connection.
    const fn seen_as(self, is_direct: bool) -> Option<ConnectionEnd> {
        match (self, is_direct) {
            (Self::Silence, _) => Some(ConnectionEnd::Abandoned),
            (Self::ProxyRestart, true) => None,
            // A proxy closes its side in order, whatever has happened on the other one.
            (Self::Exit, _) | (_, false) => Some(ConnectionEnd::Closed),
            (Self::ExitWithUnreadBytes | Self::Move | Self::FirewallReset, true) => {
                Some(ConnectionEnd::Reset)
            }
        }
    }
}

struct Holder {
    lease: LeaseId,
    attachment: u64,
    member: NodeId,
    trusted_until: Instant,
    /// The latest renewal, and when it was sent.
    renewal: (RequestId, Instant),
    exited: Option<Instant>,
}

#[derive(Debug, Default)]
struct Totals {
    survived_incidents: u32,
    freed_early: u32,
}

impl Holder {
    fn renew(&mut self, members: &mut Members) {
        let (id, sent) = self.renewal;
        if let Some(Ok(MemberAnswer::Lease { left, .. })) = members.world.answer(id) {
            self.trusted_until = self.trusted_until.max(sent + trusted(*left));
        }
        if members.now() - sent > TTL / 3 {
            let renewal = ReplicaRequest::Lease { lease: self.lease, renew: true, deadline: Instant::NEVER };
            self.renewal = (members.world.request(self.member, renewal), members.now());
        }
    }

    fn suffer(&mut self, incident: Incident, members: &mut Members, rule: Rule) {
        let terms = ConnectionTerms { is_direct: members.random.below(2) == 0 };
        let Some(end) = incident.seen_as(terms.is_direct) else { return };
        if rule(terms, end) {
            members.world.request(
                self.member,
                ReplicaRequest::Detached { lease: self.lease, attachment: self.attachment },
            );
        }
        self.member = members.any();
        self.exited =
            matches!(incident, Incident::Exit | Incident::ExitWithUnreadBytes).then(|| members.now());
    }

    fn has_lost_lease(&self, members: &Members) -> bool {
        let mut machines = MEMBERS.iter().filter_map(|node| members.world.host(*node)).map(AsRef::as_ref);
        machines.any(|machine| {
            machine.applied().index >= self.attachment && machine.state().lease(self.lease).is_none()
        })
    }
}

/// Returns how long a client relies on a lease that lasts for `span` by the leader's clock.
fn trusted(span: Duration) -> Duration {
    span.saturating_sub(span / 128)
}

fn simulate(seed: u64, rule: Rule, totals: &mut Totals) -> Result<(), String> {
    let mut members = Members::start(seed, 5_000);
    let mut grants = Vec::new();
    let mut holders: Vec<Holder> = Vec::new();
    for step in 0..1_000 {
        if step % 25 == 0 {
            let member = members.any();
            let grant = members.command(member, &StoreCommand::Grant { lease: 0, ttl: TTL, home: 0 });
            grants.push((grant, member, members.now()));
        }
        members.step_with_faults();
        grants.retain(|&(grant, member, sent)| {
            let Some(CommandOutcome::Granted { lease, attachment }) = members.reply(grant) else {
                return true;
            };
            let trusted_until = sent + trusted(TTL);
            holders.push(Holder {
                lease,
                attachment,
                member,
                trusted_until,
                renewal: (grant, sent),
                exited: None,
            });
            false
        });
        for holder in holders.iter_mut().filter(|holder| holder.exited.is_none()) {
            if holder.has_lost_lease(&members) && members.now() < holder.trusted_until {
                return Err(format!("seed {seed}: lease {} has ended at {:?}", holder.lease, members.now()));
            }
            holder.renew(&mut members);
            if members.random.below(50) == 0 {
                holder.suffer(Incident::ALL[members.random.below(6) as usize], &mut members, rule);
                totals.survived_incidents += u32::from(holder.exited.is_none());
            }
        }
        holders.retain(|holder| {
            let has_ended = holder.has_lost_lease(&members);
            let is_early = holder.exited.is_some_and(|exited| members.now() - exited < TTL / 10);
            totals.freed_early += u32::from(has_ended && is_early);
            !has_ended
        });
    }
    Ok(())
}

fn check(seeds: std::ops::Range<u64>) {
    let mut totals = Totals::default();
    for seed in seeds {
        simulate(seed, ConnectionTerms::proves_exit, &mut totals).unwrap_or_else(|why| panic!("{why}"));
    }
    assert!(totals.survived_incidents > 50 && totals.freed_early > 5, "{totals:?}");
}

#[test]
fn no_lease_ends_while_its_holder_relies_on_it() {
    check(0..3);
}

#[test]
#[ignore = "slow"]
fn no_lease_ends_while_its_holder_relies_on_it_in_many_simulations() {
    check(3..300);
}

#[test]
fn each_laxer_rule_ends_a_lease_of_a_running_holder() {
    let rules: [Rule; 3] = [
        |_, end| end == ConnectionEnd::Closed,
        |terms, end| terms.is_direct && end != ConnectionEnd::Abandoned,
        |terms, end| terms.is_direct && end != ConnectionEnd::Reset,
    ];
    for rule in rules {
        assert!(simulate(0, rule, &mut Totals::default()).is_err());
    }
}
