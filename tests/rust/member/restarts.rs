//! Members start, write, stop and start again.

use std::assert_matches;

use coterie_core::replica::Consistency;
use coterie_core::replica::asks::{MemberAnswer, MemberChange, MemberRequest};
use coterie_net::node::{Member, MemberPart, StartError};

use crate::group::{Group, ask, eventually, free_addresses, get, put};

#[test]
fn three_members_elect_a_leader_and_each_serves_writes_and_reads() {
    let group = Group::start(3);
    group.leader();
    for (number, (name, member)) in group.members.iter().enumerate() {
        let answer = put(member, name, "here").expect("written");
        assert_eq!(answer.revision, 2 + number as u64);
    }
    for member in group.members.values() {
        for name in group.members.keys() {
            let read = get(member, name, Consistency::Linearizable).expect("read");
            assert_eq!(read.as_deref(), Some("here"));
        }
    }
}

#[test]
fn acknowledged_writes_survive_when_all_members_are_killed() {
    let mut group = Group::start(3);
    let leader = group.leader();
    for number in 0..50 {
        put(&group.members[&leader], &format!("key {number}"), &number.to_string()).expect("written");
    }
    for name in ["a", "b", "c"] {
        group.kill(name);
    }
    for name in ["a", "b", "c"] {
        group.start_one(name);
    }
    let leader = group.leader();
    for number in 0..50 {
        let read = get(&group.members[&leader], &format!("key {number}"), Consistency::Linearizable);
        assert_eq!(read.expect("read"), Some(number.to_string()));
    }
    eventually("all revisions", || {
        group.members.values().all(|member| member.status().revision == 51).then_some(())
    });
}

#[test]
fn a_single_member_forms_a_cluster() {
    let group = Group::start(1);
    assert_eq!(put(&group.members["a"], "x", "1").expect("written").revision, 2);
}

#[test]
fn a_leader_that_closes_hands_over_and_its_writes_survive() {
    let mut group = Group::start(3);
    let leader = group.leader();
    put(&group.members[&leader], "x", "1").expect("written");
    let begun = std::time::Instant::now();
    group.members.remove(&leader).expect("a member").close();
    assert!(begun.elapsed() < std::time::Duration::from_secs(2));
    let next = group.leader();
    assert_ne!(next, leader);
    let read = get(&group.members[&next], "x", Consistency::Linearizable).expect("read");
    assert_eq!(read.as_deref(), Some("1"));
}

#[test]
fn a_data_directory_serves_one_process_and_one_member_of_one_cluster() {
    let mut group = Group::start(1);
    let error_message = |outcome: Result<Member, StartError>| match outcome {
        Err(StartError::Config(error)) => error.to_string(),
        other => panic!("{other:?}"),
    };
    let again = error_message(Member::start(&group.config("a")));
    assert!(again.contains("in use by process"), "{again}");
    group.kill("a");
    let mut config = group.config("a");
    config.name = "z".to_owned();
    config.peers.clear();
    let other = error_message(Member::start(&config));
    assert!(other.contains("belongs to the member \"a\""), "{other}");
    config = group.config("a");
    config.cluster = "another".to_owned();
    let other = error_message(Member::start(&config));
    assert!(other.contains("belongs to the cluster \"coterie\""), "{other}");
}

#[test]
fn a_member_with_a_wiped_directory_does_not_rejoin_under_its_old_name() {
    let mut group = Group::start(3);
    let follower = group.follower();
    group.kill(&follower);
    std::fs::remove_dir_all(group.scratch.path().join(&follower)).expect("removed");
    group.start_one(&follower);
    eventually("the news of the cluster", || group.members[&follower].status().has_met_cluster.then_some(()));
    put(&group.members[&group.leader()], "x", "1").expect("written");
    let status = group.members[&follower].status();
    assert_eq!((status.part, status.member.last), (MemberPart::Waiting, 0));
}

#[test]
fn an_added_member_catches_up_and_votes_once_promoted() {
    let mut group = Group::start(3);
    let leader = group.leader();
    put(&group.members[&leader], "x", "1").expect("written");
    let address = free_addresses(1).remove(0);
    group.peers.insert("d".to_owned(), address.clone());
    group.start_one("d");
    let add = MemberChange::Add { name: "d".to_owned(), address };
    let added = ask(&group.members[&leader], MemberRequest::Change(vec![add]));
    assert_matches!(added, Ok(MemberAnswer::Changed(_)));
    let id = group.members["d"].id();
    eventually("a learner that has all", || (group.members["d"].status().revision == 2).then_some(()));
    let promoted = eventually("a promotion", || {
        let promote = MemberChange::Promote { id, weight: 1 };
        ask(&group.members[&leader], MemberRequest::Change(vec![promote])).ok()
    });
    assert_matches!(promoted, MemberAnswer::Changed(_));
    // With one of the four voters down, the other three are a bare majority, so the new member is needed.
    let other = group.members.keys().find(|name| **name != leader && *name != "d").expect("another").clone();
    group.kill(&other);
    put(&group.members["d"], "y", "2").expect("written");
    let removed = ask(&group.members[&leader], MemberRequest::Change(vec![MemberChange::Remove(id)]));
    assert_matches!(removed, Ok(MemberAnswer::Changed(_)));
    let members = eventually("a membership", || {
        let members = group.members[&leader].status().members;
        (members.len() == 3).then_some(members)
    });
    assert!(members.iter().all(|member| member.name != "d"));
}

#[test]
fn an_observer_replicates_the_data_but_does_not_vote() {
    let group = Group::start_with(3, |config| config.observer = config.name == "c");
    let leader = group.leader();
    put(&group.members[&leader], "x", "1").expect("written");
    let observer = &group.members["c"];
    let part =
        eventually("a learner", || Some(observer.status().part).filter(|part| *part == MemberPart::Learner));
    assert_eq!(part, MemberPart::Learner);
    assert_eq!(get(observer, "x", Consistency::Linearizable).expect("read").as_deref(), Some("1"));
    let members = observer.status().members;
    assert_eq!(members.iter().filter(|member| member.vote.is_some()).count(), 2);
}

#[test]
fn a_member_announces_its_new_address_to_the_others() {
    let mut group = Group::start(3);
    group.leader();
    put(&group.members["a"], "x", "1").expect("written");
    group.kill("b");
    let elsewhere = free_addresses(1).remove(0);
    group.peers.insert("b".to_owned(), elsewhere.clone());
    group.start_one("b");
    // Without the third member, b is needed for a majority. So the remaining member must know b's new
    // address.
    let third = if group.leader() == "c" { "a" } else { "c" };
    eventually("the new address", || {
        let members = group.members.values().map(|member| member.status().members);
        let mut of_b = members.flatten().filter(|member| member.name == "b");
        of_b.all(|member| member.address == elsewhere).then_some(())
    });
    group.kill(third);
    let left = group.members.keys().next().expect("two").clone();
    put(&group.members[&left], "x", "2").expect("the two go on");
}

#[test]
fn an_automatically_chosen_port_stays_the_same_after_a_restart() {
    let mut group = Group::prepare(1);
    group.change = Box::new(|config| {
        config.listen = "127.0.0.1:0".to_owned();
        config.peers.clear();
    });
    group.start_all();
    let (address, id) = (group.members["a"].address(), group.members["a"].id());
    // Ephemeral ports start at 32,768 on Linux and at 49,152 on macOS.
    assert!(address.port() < 32_768, "a connection could take {address} while the member is stopped");
    put(&group.members["a"], "x", "1").expect("written");
    group.kill("a");
    group.start_one("a");
    assert_eq!((group.members["a"].address(), group.members["a"].id()), (address, id));
    let read = get(&group.members["a"], "x", Consistency::Linearizable).expect("read");
    assert_eq!(read.as_deref(), Some("1"));
}
