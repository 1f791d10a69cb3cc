//! While most voters' wall clocks are correct, the others move no deadline by more than two seconds. While no majority
//! agrees, time only elapses: a key may be late by an outage of all members or by the pause of a machine, but not early.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::raft::RaftRequest;
use coterie_core::replica::ReplicaRequest;
use coterie_core::store::KeyRange;
use coterie_core::verification::sim::FaultKind;

use super::{EPOCH, MEMBERS, Members, STEP};
use crate::helpers::{bytes, ms};

const BOUND: Duration = Duration::from_secs(2);
pub(super) const HOUR: i64 = 3_600_000;
pub(super) const YEAR: i64 = 365 * 24 * HOUR;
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

/// What happens to the clocks in a simulation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ClockFaults {
    /// One clock at a time is wrong.
    Minority,
    /// Each clock is either correct, or wrong by an amount of its own.
    AllDiffer,
    /// One machine is paused now and then, together with its clocks.
    Pauses,
    /// All clocks jump together, while no member is down.
    AllJump,
}

impl Members {
    /// Pauses a machine. Its clocks run at a tenth of their speed, which is the slowest that a simulation allows.
    fn freeze(&mut self, node: NodeId, milliseconds: u64) {
        self.world.pause(node);
        self.world.cut(FaultKind::Drift { node, ppm: -900_000 });
        self.run(ms(milliseconds));
        self.world.cut(FaultKind::Drift { node, ppm: 900_000 });
        self.skews[node.0 as usize - 1] -= milliseconds as i64 * 9 / 10;
        self.world.go_on(node);
    }
}

/// Makes clocks wrong, and restarts all members now and then.
pub(super) struct Attack {
    pub(super) members: Members,
    faults: ClockFaults,
    /// The member whose clock may be wrong.
    wrong: NodeId,
    /// Until then all clocks are correct, so that no answer of the previous wrong one counts any longer.
    calm_until: Instant,
    /// The members that wait for their restart, after all have crashed.
    restarts: Vec<(NodeId, Instant)>,
}

impl Attack {
    pub(super) const fn new(members: Members, faults: ClockFaults) -> Self {
        Self { members, faults, wrong: A, calm_until: Instant::ZERO, restarts: Vec::new() }
    }

    pub(super) fn step(&mut self) {
        let members = &mut self.members;
        let now = members.now();
        match members.random.below(200) {
            0..9 if self.faults == ClockFaults::AllDiffer => {
                let node = members.any();
                let size = [0, -HOUR, 5_000, YEAR][members.random.below(4) as usize];
                members.set_clock(node, size * node.0 as i64);
            }
            0..9 if self.faults == ClockFaults::AllJump
                && MEMBERS.iter().any(|node| members.world.machine(*node).is_none()) => {}
            0..9 if self.faults == ClockFaults::AllJump => {
                let skew = members.skews[0] + [300, 1_500, HOUR, -HOUR][members.random.below(4) as usize];
                for node in MEMBERS {
                    members.set_clock(node, skew);
                }
                members.run(ms(100));
            }
            0 if self.faults == ClockFaults::Pauses && self.restarts.is_empty() => {
                members.heal();
                members.freeze(self.wrong, 4_000);
                members.world.crash(B);
                members.faulty = Some((B, members.now() + ms(1_500)));
            }
            0..9 if self.faults == ClockFaults::Pauses => {}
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
            17 if self.restarts.is_empty() && self.faults != ClockFaults::AllJump => {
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
fn simulate(seed: u64, faults: ClockFaults) -> Result<u32, String> {
    let mut attack = Attack::new(Members::start(seed, 0), faults);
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
        let paused = (attack.members.now() - now).saturating_sub(STEP);
        for expiring in &mut keys {
            expiring.latest = expiring.latest + paused;
        }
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
                    "{faults:?}, seed {seed}: {expiring:?}, exists: {exists}, between {sent:?} and {now:?}"
                ));
            }
            checked += 1;
        }
    }
    Ok(checked)
}

#[test]
fn no_minority_of_clocks_moves_a_deadline_beyond_the_bound() {
    assert!((0..2).map(|seed| simulate(seed, ClockFaults::Minority).unwrap()).sum::<u32>() > 50);
}

#[test]
#[ignore = "slow"]
fn no_minority_of_clocks_moves_a_deadline_in_many_simulations() {
    assert!((2..300).map(|seed| simulate(seed, ClockFaults::Minority).unwrap()).sum::<u32>() > 10_000);
}

#[test]
#[ignore = "slow"]
fn time_only_elapses_while_all_clocks_differ_in_many_simulations() {
    assert!((0..100).map(|seed| simulate(seed, ClockFaults::AllDiffer).unwrap()).sum::<u32>() > 2_000);
}

#[test]
#[ignore = "slow"]
fn a_paused_machine_shortens_no_deadline_in_many_simulations() {
    assert!((0..100).map(|seed| simulate(seed, ClockFaults::Pauses).unwrap()).sum::<u32>() > 2_000);
}

#[test]
fn the_simulation_finds_the_early_expiry_that_a_jump_of_all_clocks_causes() {
    assert!((0..3).any(|seed| simulate(seed, ClockFaults::AllJump).is_err()));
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
fn a_leader_with_a_wrong_clock_continues_the_time_of_the_only_other_member() {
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

#[test]
fn keys_keep_their_time_through_changes_of_leader_while_all_clocks_differ() {
    let (mut members, key) = with_key_and_skew(2 * HOUR);
    members.set_clock(B, HOUR);
    for node in [B, C, A, B, C, A] {
        members.lead_by(node);
        members.put(node, &bytes("code"), ms(60_000));
        members.run(ms(900));
    }
    expires_in(&mut members, &key, 3_000);
}

#[test]
fn a_paused_machine_that_leads_afterward_shortens_no_deadline() {
    let (mut members, key) = with_key_and_skew(0);
    members.put(A, &bytes("code"), ms(3_900));
    members.freeze(C, 4_000);
    members.world.crash(B);
    members.run(ms(100));
    members.lead_by(C);
    members.run(ms(800));
    members.restart(B);
    expires_in(&mut members, &key, 4_000);
}

#[test]
fn a_key_keeps_its_time_if_it_is_set_after_the_pause_of_a_leader_that_nobody_could_replace() {
    let (mut members, key) = with_key_and_skew(0);
    members.world.crash(B);
    members.freeze(A, 4_000);
    let put = members.put(A, &key, ms(7_000));
    members.run(ms(1_000));
    assert!(members.reply(put).is_some());
    members.restart(B);
    expires_in(&mut members, &key, 6_000);
}

#[test]
fn a_deadline_that_is_set_while_no_clocks_agree_gets_its_true_date() {
    let (mut members, key) = with_key_and_skew(-HOUR);
    restart_without_agreement(&mut members);
    let date = |members: &Members| (EPOCH + (members.now() - Instant::ZERO)).as_millis() as u64;
    let expected = date(&members) + 60_000;
    members.put(A, &key, ms(60_000));
    for is_exact in [false, true] {
        if is_exact {
            members.restart(B);
        }
        members.run(ms(2_000));
        let store = members.store(A).unwrap();
        let dating = store.dating(date(&members));
        let deadline = store.next_deadline().unwrap().saturating_add_signed(store.clock_lead());
        assert_eq!(dating.is_exact, is_exact);
        assert!(deadline.saturating_add_signed(-dating.lead).abs_diff(expected) < 1_000);
    }
}
