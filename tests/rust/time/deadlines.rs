//! A key with a time to live is read until its deadline and never after it, and is gone within a second.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::time::Instant;
use coterie_core::base::wire::Encode;
use coterie_core::raft::RaftRequest;
use coterie_core::replica::{Consistency, ReplicaRequest};
use coterie_core::store::{
    CommandOutcome, KeyRange, OperationOutcome, Put, PutLease, RangeQuery, StoreCommand, StoreQuery,
};

use super::{MEMBERS, Members};
use crate::helpers::{bytes, ms};

/// The resolution of the time of the log.
const TICK: Duration = Duration::from_millis(1);
const YEAR: i64 = 365 * 24 * 3_600_000;

/// A key whose put was acknowledged. Its deadline lies between `earliest` and `latest`.
#[derive(Clone, Debug)]
struct Expiring {
    key: Bytes,
    earliest: Instant,
    latest: Instant,
}

impl Members {
    pub(super) fn put(&mut self, node: NodeId, key: &Bytes, ttl: Duration) -> RequestId {
        let put = Put { lease: PutLease::For(ttl), ..Put::new(key.clone(), Bytes::new()) };
        self.command(node, &StoreCommand::Put(put))
    }

    pub(super) fn read(&mut self, node: NodeId, keys: KeyRange) -> RequestId {
        let query = StoreQuery::Range(RangeQuery::of(keys)).to_bytes();
        let consistency = Consistency::Linearizable;
        self.world.request(node, ReplicaRequest::Query { query, consistency, deadline: Instant::NEVER })
    }

    pub(super) fn has_read(&self, read: RequestId, key: &Bytes) -> Option<bool> {
        let CommandOutcome::Done(OperationOutcome::Range { entries, .. }) = self.reply(read)? else {
            panic!("a range")
        };
        Some(entries.iter().any(|entry| entry.key == key))
    }

    pub(super) fn has_key(&self, key: &Bytes) -> bool {
        MEMBERS.iter().filter_map(|node| self.store(*node)).any(|store| store.get(key).is_some())
    }

    pub(super) fn lead_by(&mut self, to: NodeId) {
        for node in MEMBERS {
            self.world.request(node, ReplicaRequest::Raft(RaftRequest::Transfer { to }));
        }
        self.run(ms(100));
        assert_eq!(self.world.machine(to).and_then(|replica| replica.raft().leader()), Some(to));
    }
}

/// Returns the number of reads that were sent within 50 ms after a deadline.
fn simulate(seed: u64) -> u32 {
    let mut members = Members::start(seed, 0);
    let mut puts = Vec::new();
    let mut keys: Vec<Expiring> = Vec::new();
    let mut reads = Vec::new();
    let mut close_calls = 0;
    for step in 0..600 {
        if step % 5 == 0 {
            let key = bytes(&format!("{step:04}"));
            let ttl = ms(100 + members.random.below(2_000));
            let node = members.any();
            puts.push((members.put(node, &key, ttl), key, ttl, members.now()));
        }
        let now = members.now();
        for expiring in keys.iter().filter(|it| now + ms(100) > it.earliest && now < it.latest + ms(100)) {
            let range = [KeyRange::One, KeyRange::From][members.random.below(2) as usize];
            let node = members.any();
            reads.push((members.read(node, range(expiring.key.clone())), expiring.clone(), now));
        }
        members.step_with_faults();
        let now = members.now();
        puts.retain(|(put, key, ttl, sent)| {
            let is_set = members.reply(*put).is_some();
            keys.extend(is_set.then(|| Expiring {
                key: key.clone(),
                earliest: *sent + *ttl,
                latest: now + *ttl,
            }));
            !is_set
        });
        reads.retain(|(read, expiring, sent)| {
            let Some(exists) = members.has_read(*read, &expiring.key) else { return true };
            assert!(
                exists || now + TICK >= expiring.earliest,
                "seed {seed}: {expiring:?} is gone at {now:?}"
            );
            assert!(!exists || *sent < expiring.latest, "seed {seed}: {expiring:?} is read at {sent:?}");
            close_calls += u32::from((expiring.latest..expiring.latest + ms(50)).contains(sent));
            false
        });
    }
    members.heal();
    members.run(ms(2_100 + 1_000));
    assert!(keys.iter().all(|expiring| !members.has_key(&expiring.key)), "seed {seed}");
    close_calls
}

#[test]
fn a_key_is_read_until_its_deadline_and_never_after_it() {
    assert!((0..2).map(simulate).sum::<u32>() > 100);
}

#[test]
#[ignore = "slow"]
fn a_key_is_read_until_its_deadline_in_many_simulations() {
    assert!((2..200).map(simulate).all(|close_calls| close_calls > 0));
}

#[test]
fn changes_of_leader_give_a_key_no_more_time() {
    let mut members = Members::start(1, 0);
    let key = bytes("code");
    members.put(MEMBERS[0], &key, ms(1_050));
    for turn in 0..10 {
        members.lead_by(MEMBERS[turn % 3]);
    }
    assert!(members.has_key(&key));
    members.run(ms(200));
    assert!(!members.has_key(&key));
}

#[test]
fn a_follower_whose_clock_is_ahead_reads_what_the_leader_reads() {
    let mut members = Members::start(1, 0);
    let key = bytes("code");
    members.lead_by(MEMBERS[0]);
    members.set_clock(MEMBERS[1], YEAR);
    members.put(MEMBERS[1], &key, ms(1_000));
    members.run(ms(100));
    let read = members.read(MEMBERS[1], KeyRange::One(key.clone()));
    members.run(ms(100));
    assert_eq!(members.has_read(read, &key), Some(true));
}

#[test]
fn keys_expire_on_time_after_a_clock_was_set_back() {
    let mut members = Members::start(1, 0);
    let key = bytes("code");
    members.lead_by(MEMBERS[0]);
    members.set_clock(MEMBERS[0], YEAR);
    members.put(MEMBERS[0], &key, ms(1_000));
    members.run(ms(100));
    members.set_clock(MEMBERS[0], 0);
    members.run(ms(800));
    assert!(members.has_key(&key));
    members.run(ms(400));
    assert!(!members.has_key(&key));
}

#[test]
fn members_agree_on_an_identity_that_no_leader_changes() {
    let mut members = Members::start(1, 0);
    let first = members.store(MEMBERS[0]).map(coterie_core::store::Store::identity);
    for node in MEMBERS {
        members.lead_by(node);
        members.put(node, &bytes("code"), ms(1_000));
        members.run(ms(100));
        assert_eq!(members.store(node).map(coterie_core::store::Store::identity), first);
    }
    assert_ne!(first, Some(0));
}
