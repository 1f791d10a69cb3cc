//! While most voters' wall clocks are correct, the others move no deadline by more than two seconds. The exception
//! is a restart of all members, after which a key may be late by the time in which no majority agreed.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::raft::RaftRequest;
use coterie_core::replica::ReplicaRequest;
use coterie_core::store::{AGREED_TIME_FROM, KeyRange, SEMANTICS};

use super::{MEMBERS, Members, STEP};
use crate::helpers::{bytes, ms};

const BOUND: Duration = Duration::from_secs(2);
const HOUR: i64 = 3_600_000;
const YEAR: i64 = 365 * 24 * HOUR;
const A: NodeId = MEMBERS[0];
const B: NodeId = MEMBERS[1];
const C: NodeId = MEMBERS[2];

/// A key whose put was acknowledged. It must exist until `earliest`, and be gone from `latest` on.
#[derive(Clone, Debug)]
struct Expiring {
    key: Bytes,
    earliest: Instant,
    latest: Instant,
}

/// Makes one clock at a time wrong, and restarts all members now and then.
struct Attack {
    members: Members,
    /// The member whose clock may be wrong.
    wrong: NodeId,
    /// Until then all clocks are correct, so that no answer of the previous wrong one counts any longer.
    calm_until: Instant,
    /// The members that wait for their restart, after all have crashed.
    restarts: Vec<(NodeId, Instant)>,
}

impl Attack {
    fn step(&mut self) {
        let members = &mut self.members;
        let now = members.now();
        match members.random.below(200) {
            0..8 if self.calm_until <= now => {
                let size = [700, 1_500, 5_000, 2 * HOUR, YEAR][members.random.below(5) as usize];
                let sign = [-1, 1][members.random.below(2) as usize];
                members.set_clock(self.wrong, sign * size);
            }
            8 => {
                members.set_clock(self.wrong, 0);
                self.wrong = members.any();
                self.calm_until = now + ms(4_000);
            }
            9..17 => {
                let to = members.any();
                for node in MEMBERS {
                    members.world.request(node, ReplicaRequest::Raft(RaftRequest::Transfer { to }));
                }
            }
            17 if self.restarts.is_empty() => {
                members.heal();
                for node in MEMBERS {
                    members.world.crash(node);
                    self.restarts.push((node, now + ms(members.random.below(4_000))));
                }
            }
            _ => {}
        }
        if self.restarts.is_empty() {
            return members.step_with_faults();
        }
        for (node, _) in self.restarts.extract_if(.., |(_, at)| *at <= now) {
            members.restart(node);
        }
        members.run(STEP);
    }
}

/// Returns the number of reads that were checked, or the first one that breaks the bound.
fn simulate(seed: u64, semantics: u16) -> Result<u32, String> {
    let members = Members::start_in(semantics, seed, 0);
    let mut attack = Attack { members, wrong: A, calm_until: Instant::ZERO, restarts: Vec::new() };
    let (mut puts, mut reads, mut keys) = (Vec::new(), Vec::new(), Vec::<Expiring>::new());
    let mut checked = 0;
    for step in 0..800 {
        let is_outage = !attack.restarts.is_empty();
        let members = &mut attack.members;
        let now = members.now();
        if step % 10 == 0 {
            let key = bytes(&format!("{step:04}"));
            let ttl = ms(2_500 + members.random.below(4_000));
            let node = members.any();
            puts.push((members.put(node, &key, ttl), key, ttl, now));
        }
        for expiring in &mut keys {
            expiring.latest = expiring.latest + if is_outage { STEP } else { Duration::ZERO };
            let is_close = |limit: Instant| (limit..limit + STEP).contains(&now);
            if is_close(expiring.latest) || (now + ms(90)..now + ms(110)).contains(&expiring.earliest) {
                let node = members.any();
                reads.push((members.read(node, KeyRange::One(expiring.key.clone())), expiring.clone(), now));
            }
        }
        attack.step();
        let members = &attack.members;
        let now = members.now();
        for (_, key, ttl, sent) in puts.extract_if(.., |(put, ..)| members.reply(*put).is_some()) {
            keys.push(Expiring {
                key,
                earliest: sent + ttl.saturating_sub(BOUND),
                latest: now + ttl + BOUND,
            });
        }
        for (read, expiring, sent) in reads.extract_if(.., |(read, ..)| members.reply(*read).is_some()) {
            let exists = members.has_read(read, &expiring.key) == Some(true);
            if exists && sent >= expiring.latest || !exists && now < expiring.earliest {
                return Err(format!(
                    "seed {seed}: {expiring:?}, exists: {exists}, between {sent:?} and {now:?}"
                ));
            }
            checked += 1;
        }
    }
    Ok(checked)
}

#[test]
fn no_minority_of_clocks_moves_a_deadline_beyond_the_bound() {
    assert!((0..2).map(|seed| simulate(seed, SEMANTICS).unwrap()).sum::<u32>() > 50);
}

#[test]
#[ignore = "slow"]
fn no_minority_of_clocks_moves_a_deadline_in_many_simulations() {
    assert!((2..300).map(|seed| simulate(seed, SEMANTICS).unwrap()).sum::<u32>() > 10_000);
}

#[test]
fn the_simulation_finds_the_early_expiry_of_the_format_that_follows_the_leader() {
    assert!((0..3).any(|seed| simulate(seed, AGREED_TIME_FROM - 1).is_err()));
}

/// Returns members of which `C` has a wrong clock, and which have a key that expires in ten seconds.
fn with_key_and_skew(skew: i64) -> (Members, Bytes) {
    let mut members = Members::start(1, 0);
    let key = bytes("session");
    members.lead_by(A);
    members.set_clock(C, skew);
    members.put(A, &key, ms(10_000));
    members.run(ms(1_000));
    (members, key)
}

/// Checks that a key expires after about `left` milliseconds.
fn expires_in(members: &mut Members, key: &Bytes, left: u64) {
    members.run(ms(left - 300));
    assert!(members.has_key(key), "{key:?} is early");
    members.run(ms(900));
    assert!(!members.has_key(key), "{key:?} is late");
}

#[test]
fn a_wrong_member_learns_the_time_from_the_only_other_one() {
    for skew in [-2 * HOUR, YEAR] {
        let (mut members, key) = with_key_and_skew(skew);
        members.world.crash(B);
        members.world.crash(C);
        members.run(ms(3_000));
        members.restart(C);
        members.run(ms(1_900));
        members.lead_by(C);
        expires_in(&mut members, &key, 4_000);
    }
}

/// Stops all members for three seconds, and runs all but `B` for two more.
fn restart_without_agreement(members: &mut Members) {
    for node in MEMBERS {
        members.world.crash(node);
    }
    members.run(ms(3_000));
    members.restart(A);
    members.restart(C);
    members.run(ms(2_000));
}

#[test]
fn the_log_makes_up_an_outage_once_most_clocks_agree() {
    for skew in [-2 * HOUR, YEAR] {
        let (mut members, key) = with_key_and_skew(skew);
        restart_without_agreement(&mut members);
        members.restart(B);
        expires_in(&mut members, &key, 4_000);
    }
}

#[test]
fn a_key_that_is_set_while_no_clocks_agree_keeps_its_time() {
    for (skew, restarts) in [(-2 * HOUR, true), (-2 * HOUR, false), (YEAR, true), (YEAR, false)] {
        let (mut members, _) = with_key_and_skew(skew);
        restart_without_agreement(&mut members);
        let key = bytes("code");
        members.put(C, &key, ms(5_000));
        members.run(ms(1_000));
        if restarts {
            members.restart(B);
        }
        expires_in(&mut members, &key, 4_000);
    }
}

#[test]
fn keys_keep_their_time_when_all_clocks_are_set_back() {
    let (mut members, key) = with_key_and_skew(0);
    members.run(ms(4_000));
    for node in MEMBERS {
        members.set_clock(node, -YEAR);
    }
    expires_in(&mut members, &key, 5_000);
}

#[test]
fn keys_expire_when_all_clocks_jump_ahead_as_after_a_suspension() {
    let (mut members, key) = with_key_and_skew(0);
    for node in MEMBERS {
        members.set_clock(node, 7_000);
    }
    expires_in(&mut members, &key, 2_000);
}
