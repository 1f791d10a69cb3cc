//! What a member does while one command keeps it busy, and while it can do nothing.

use std::assert_matches;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coterie_core::base::wire::Encode;
use coterie_core::replica::asks::{MemberAnswer, MemberRequest, ReplicaError};
use coterie_core::store::{CommandOutcome, KeyRange, LeaseId, Put, ROLES_KEY, StoreCommand};
use coterie_net::node::Member;
use coterie_net::rpc::Secret;

use crate::client::{Client, SECRET, hello};
use crate::clients::{acquire, connect};
use crate::group::{Group, TIMEOUT, eventually, execute, result};

const KEYS: usize = 100_000;
const BATCH: usize = 1_000;

fn command(command: &StoreCommand) -> MemberRequest {
    MemberRequest::Command { stamp: None, command: command.to_bytes() }
}

fn connect_user(group: &Group, name: &str) -> Client {
    let secret = Secret::new(Secret::new(SECRET).named(name).as_bytes());
    Client::connect_as(&group.peers["a"], &hello("coterie"), Some(&secret)).expect("a connection")
}

fn grant(client: &mut Client) -> LeaseId {
    let answer = client.ask(command(&StoreCommand::Grant { lease: 0, ttl: TIMEOUT * 10, home: 0 }));
    match result(answer.expect("a connection").expect("an answer")).reply {
        CommandOutcome::Granted { lease, .. } => lease,
        other => panic!("{other:?}"),
    }
}

/// Fills the store, and returns as soon as the member has begun to delete the keys again.
fn begin_large_deletion(member: &Member) {
    for first in (0..KEYS).step_by(BATCH) {
        let items = (first..first + BATCH).map(|number| (format!("many/{number}").into(), Bytes::new()));
        execute(member, StoreCommand::PutMany(items.collect()).to_bytes()).expect("written");
    }
    let delete = StoreCommand::Delete { keys: KeyRange::prefix("many/".into()), previous: false };
    member.submit(TIMEOUT, command(&delete), drop);
    eventually("a deletion in progress", || is_applying(member).then_some(()));
}

fn is_applying(member: &Member) -> bool {
    let status = member.status().member;
    status.applied < status.commit
}

#[test]
#[ignore = "slow"]
fn only_its_owner_renews_a_lease_during_a_large_deletion() {
    let group = Group::start(1);
    let member = &group.members[&group.leader()];
    let roles = Put::new(ROLES_KEY.into(), "on\nl  ann\nl  bob".into());
    assert_eq!(execute(member, StoreCommand::Put(roles).to_bytes()).expect("written").refusal(), None);
    let mut owner = connect_user(&group, "ann");
    let mut stranger = connect_user(&group, "bob");
    let renewal = MemberRequest::Lease { lease: grant(&mut owner), renew: true };

    begin_large_deletion(member);
    assert_matches!(owner.ask(renewal.clone()), Some(Ok(MemberAnswer::Lease { .. })));
    assert!(is_applying(member), "the renewal has waited for the deletion");
    assert_matches!(stranger.ask(renewal), Some(Err(ReplicaError::Denied(_))));
}

#[test]
#[ignore = "slow"]
fn a_read_under_the_leaders_lease_does_not_block_during_a_large_deletion() {
    let group = Group::start_with(3, |config| config.read_lease = Some(Duration::from_millis(200)));
    let member = &group.members[&group.leader()];
    let has_lease = || member.lease_read(|_| ());
    eventually("a lease", has_lease);
    begin_large_deletion(member);
    assert_eq!(has_lease(), None);
    eventually("a lease after the deletion", has_lease);
}

#[test]
fn a_member_without_a_majority_stays_nearly_idle() {
    const CLIENTS: u64 = 20;
    let mut group = Group::start(3);
    let survivor = group.leader();
    let clients: Vec<_> = (0..CLIENTS).map(|_| connect(&group).0).collect();
    let _locks: Vec<_> = clients
        .iter()
        .enumerate()
        .map(|(number, client)| acquire(client, &number.to_string(), false))
        .collect();
    for name in group.peers.clone().keys().filter(|name| **name != survivor) {
        group.kill(name);
    }
    let member = &group.members[&survivor];
    eventually("the loss of the leader", || member.status().member.leader.is_none().then_some(()));
    for client in &clients {
        client.command(&StoreCommand::Put(Put::new("key".into(), Bytes::new())), TIMEOUT, drop);
    }

    let began = Instant::now();
    let before = member.status();
    std::thread::sleep(Duration::from_secs(2));
    let after = member.status();
    // These are upper bounds on rates, which a slow machine only lowers.
    let rate = |count: u64| count as f64 / CLIENTS as f64 / began.elapsed().as_secs_f64();
    let rounds = rate(after.rounds - before.rounds);
    let connections = rate(after.network.accepted - before.network.accepted);
    let bytes = rate(after.network.bytes_received - before.network.bytes_received);
    println!("for each client and second: {rounds} wake-ups, {connections} connections, {bytes} bytes");
    assert!(rounds > 0.0 && rounds < 20.0);
    assert!(connections < 2.0);
    assert!(bytes < 2_000.0);
}
