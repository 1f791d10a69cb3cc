//! No window of a rate limit holds more than `n` units, whatever happens to members and their clocks.

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::Encode;
use coterie_core::replica::StateMachine as _;
use coterie_core::store::{
    ClockLeap, CommandOutcome, Deferrable, Put, RATE_LIMITS_FROM, RateDecision, RateError, RateLimit,
    SEMANTICS, Store, StoreCommand, StoreLimits, StoreQuery, StoreRefusal,
};

use super::clocks::{Attack, ClockFaults, HOUR, YEAR};
use super::{MEMBERS, Members};
use crate::helpers::{bytes, ms};
use crate::wire::hexadecimal;

const LIMIT: RateLimit = RateLimit { n: 5, per: 3_000, fixed_window: false };
const START: u64 = 1_000_000;

fn take(key: &str, cost: u64) -> StoreCommand {
    StoreCommand::RateLimit { key: bytes(key), limit: LIMIT, cost }
}

/// Asks for a unit in each step, and returns how many have passed.
fn simulate(seed: u64, faults: ClockFaults) -> usize {
    let mut attack = Attack::new(Members::start(seed, 0), faults);
    let (mut requests, mut passes) = (Vec::new(), Vec::<(Instant, Instant)>::new());
    for _ in 0..1_000 {
        let node = attack.members.any();
        requests.push((attack.members.command(node, &take("limit", 1)), attack.members.now()));
        attack.step();
        let members = &attack.members;
        for (request, sent) in requests.extract_if(.., |(request, _)| members.reply(*request).is_some()) {
            let Some(CommandOutcome::RateLimit(decision)) = members.reply(request) else {
                panic!("seed {seed}")
            };
            passes.extend(decision.allowed.then_some((sent, members.now())));
        }
    }
    for &(start, _) in &passes {
        let within =
            passes.iter().filter(|(sent, answered)| *sent >= start && *answered <= start + ms(LIMIT.per));
        assert!(within.count() as u64 <= LIMIT.n, "{faults:?}, seed {seed}, from {start:?} on: {passes:?}");
    }
    passes.len()
}

fn simulate_all_faults(seeds: std::ops::Range<u64>) {
    for faults in [ClockFaults::Minority, ClockFaults::AllDiffer, ClockFaults::Pauses, ClockFaults::AllJump] {
        let passes: usize = seeds.clone().map(|seed| simulate(seed, faults)).sum();
        assert!(passes > 15 * seeds.clone().count(), "{faults:?}: only {passes} units have passed");
    }
}

#[test]
fn no_window_holds_more_than_the_limit() {
    simulate_all_faults(0..2);
}

#[test]
#[ignore = "slow"]
fn no_window_holds_more_than_the_limit_in_many_simulations() {
    simulate_all_faults(2..100);
}

impl Members {
    fn decide(&mut self, node: NodeId, cost: u64) -> RateDecision {
        let request = self.command(node, &take("limit", cost));
        self.run(ms(100));
        let Some(CommandOutcome::RateLimit(decision)) = self.reply(request) else { panic!("no decision") };
        decision
    }
}

#[test]
fn a_window_keeps_its_length_when_all_clocks_jump() {
    for skew in [500, HOUR, YEAR, -YEAR] {
        let mut members = Members::start(1, 0);
        assert!(members.decide(MEMBERS[0], 5).allowed);
        for node in MEMBERS {
            members.set_clock(node, skew);
        }
        for node in MEMBERS {
            members.run(ms(700));
            members.lead_by(node);
        }
        members.run(ms(300));
        assert!(!members.decide(MEMBERS[0], 1).allowed, "{skew}");
        members.run(ms(400));
        assert!(members.decide(MEMBERS[0], 5).allowed, "{skew}");
        members.run(ms(3_400));
        assert!(!members.has_key(&bytes("limit")), "{skew}");
    }
}

#[test]
fn an_outage_of_all_members_counts_as_time() {
    let mut members = Members::start(1, 0);
    assert!(members.decide(MEMBERS[0], 5).allowed);
    for node in MEMBERS {
        members.world.crash(node);
    }
    members.run(ms(5_000));
    for node in MEMBERS {
        members.restart(node);
    }
    members.run(ms(1_000));
    assert!(members.decide(MEMBERS[0], 5).allowed);
}

fn store_with(limits: StoreLimits) -> Store {
    let mut store = Store::new(limits);
    store.upgrade(SEMANTICS);
    store.set_clock(START);
    store
}

fn reply(store: &mut Store, command: StoreCommand) -> CommandOutcome {
    let Deferrable::Now(answer) = store.operate(store.revision(), command) else { panic!("it waits") };
    answer.reply
}

fn decide(store: &mut Store, key: &str, cost: u64) -> RateDecision {
    let CommandOutcome::RateLimit(decision) = reply(store, take(key, cost)) else { panic!("no decision") };
    decision
}

fn leap_to(store: &mut Store, to: u64) {
    store.leap(ClockLeap { to, elapsed: 0, at_most: u64::MAX });
}

#[test]
fn a_request_that_takes_nothing_changes_nothing() {
    let mut store = store_with(StoreLimits { quota: 1_000, ..StoreLimits::default() });
    reply(&mut store, StoreCommand::Put(Put::new(bytes("other"), bytes("12"))));
    assert!(decide(&mut store, "limit", 4).allowed);
    let before = store.contents();
    assert_eq!(decide(&mut store, "limit", 2).retry_after, 3_001);
    assert_eq!(decide(&mut store, "limit", 0).remaining, 1);
    assert_eq!(decide(&mut store, "unused", 0).remaining, 5);
    let endless =
        StoreCommand::RateLimit { key: bytes("a"), limit: RateLimit { per: u64::MAX, ..LIMIT }, cost: 1 };
    for (command, refusal) in [
        (take("limit", 6), StoreRefusal::RateLimit(RateError::CostAboveLimit)),
        (take("other", 1), StoreRefusal::RateLimit(RateError::ForeignValue)),
        (take("", 1), StoreRefusal::EmptyKey),
        (take("\0queue/lock/a", 1), StoreRefusal::ReservedKey),
        (endless, StoreRefusal::BadTtl),
    ] {
        assert_eq!(reply(&mut store, command), CommandOutcome::Refused(refusal));
    }
    assert_eq!(store.contents(), before);
    let full = reply(&mut store, take(&"a".repeat(1_000), 1));
    assert_eq!(full, CommandOutcome::Refused(StoreRefusal::Quota { limit: 1_000 }));
}

#[test]
fn a_query_answers_as_the_command_would_at_the_members_time() {
    let mut store = store_with(StoreLimits::default());
    assert!(decide(&mut store, "limit", 4).allowed);
    let query = |cost, now| StoreQuery::RateLimit { key: bytes("limit"), limit: LIMIT, cost, now };
    for now in [1, START - 500, START, START + 3_000, START + 3_001, 2 * START] {
        for cost in [0, 1, 2, 6] {
            let mut later = store.clone();
            later.set_clock(now);
            assert_eq!(store.query(&query(cost, now)).reply, reply(&mut later, take("limit", cost)), "{now}");
        }
    }
    assert_eq!(store.query(&query(1, 0)).reply, CommandOutcome::Refused(StoreRefusal::Malformed));
    let mut encoded = query(1, 7).to_bytes();
    StoreQuery::set_time(&mut encoded, || START);
    assert_eq!(encoded, query(1, START).to_bytes());
}

#[test]
fn format_9_ignores_a_leap() {
    let mut store = Store::default();
    store.upgrade(RATE_LIMITS_FROM - 1);
    store.set_clock(START);
    let before = store.snapshot();
    leap_to(&mut store, 2 * START);
    assert_eq!(store.snapshot(), before);
}

#[test]
fn keys_that_a_leap_has_made_overdue_keep_counting_also_after_a_snapshot() {
    let mut before = store_with(StoreLimits::default());
    let keys: Vec<String> = (0..3_000).map(|number| number.to_string()).collect();
    for key in &keys {
        decide(&mut before, key, 5);
    }
    leap_to(&mut before, 2 * START);
    assert!(before.has_overdue_keys());
    let mut store = Store::default();
    store.restore(before.snapshot().into()).expect("a snapshot");
    store.sweep();
    store.set_clock(2 * START + 1_000);
    assert!(keys.iter().all(|key| decide(&mut store, key, 1).retry_after == 2_001));
}

fn check_that_idle_keys_leave_nothing(count: u64) {
    let mut store = store_with(StoreLimits::default());
    for number in 0..count {
        decide(&mut store, &number.to_string(), 1);
    }
    store.set_clock(START + LIMIT.per + 200);
    while store.has_overdue_keys() {
        store.sweep();
    }
    assert_eq!(store.status().keys, 0);
    // A compaction keeps the deletions of its own revision for watches, so another one must follow.
    reply(&mut store, StoreCommand::Put(Put::new(bytes("other"), Bytes::new())));
    store.compact(store.revision());
    assert_eq!(store.contents().versions.len(), 1);
    assert!(store.snapshot().len() < 500);
}

#[test]
fn idle_keys_leave_nothing_behind() {
    check_that_idle_keys_leave_nothing(5_000);
}

#[test]
#[ignore = "slow"]
fn a_million_idle_keys_leave_nothing_behind() {
    check_that_idle_keys_leave_nothing(1_000_000);
}

#[test]
fn the_encoding_of_format_10_is_unchanged() {
    let mut store = store_with(StoreLimits::default());
    leap_to(&mut store, 2 * START);
    let written = serde_json::json!({
        "command": hexadecimal(&take("limit", 2).to_bytes()),
        "answer": hexadecimal(&reply(&mut store, take("limit", 2)).to_bytes()),
        "refusal": hexadecimal(&reply(&mut store, take("limit", 6)).to_bytes()),
        "value": hexadecimal(&store.get(b"limit").expect("a key").value),
    });
    let pinned: serde_json::Value =
        serde_json::from_str(include_str!("../../data/store-v10.json")).expect("JSON");
    assert_eq!(written, pinned, "\n{written:#}\n");
}
