//! Requests over raw client connections. Unauthorized or malformed connections are refused, counted and
//! harmless.

use std::assert_matches;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::wire::{Decode, Encode, VERSION, frame};
use coterie_core::replica::Consistency;
use coterie_core::replica::asks::{AnswerEnvelope, MemberAnswer, MemberRequest, ReplicaError};
use coterie_core::store::{self, CommandOutcome, KeyRange, Put, PutLease, StoreCommand, WatchQuery};
use coterie_net::rpc::{ConnectionParty, HandshakeError, HandshakeRefusal, Hello, MESSAGE, Secret};

use crate::client::{Client, SECRET, hello, refused};
use crate::group::{Group, eventually, get, get_request, put, put_command, result};

#[test]
#[ignore = "slow"]
fn each_member_answers_pipelined_requests_once_and_in_order() {
    // On a busy machine, an election would fail these commands, because nothing retries them.
    let group = Group::start_with(3, |config| config.election_timeout = Duration::from_secs(2));
    group.leader();
    for address in group.peers.values() {
        let mut client = Client::connect(address).expect("a connection");
        assert!(client.member.members.len() >= 2, "a client learns where the members are");
        let asks = (0..2_000).map(|number| MemberRequest::Command {
            stamp: None,
            command: put_command("x", &number.to_string()),
        });
        let replies = client.ask_all(asks, Duration::from_secs(20)).expect("replies");
        let mut revisions: Vec<u64> =
            replies.into_iter().map(|reply| result(reply.expect("written")).revision).collect();
        revisions.dedup();
        assert_eq!(revisions.len(), 2_000, "each in the order in which it was asked");
        assert!(revisions.is_sorted());
        let Some(Ok(MemberAnswer::Members { members, leader, .. })) = client.ask(MemberRequest::Members)
        else {
            panic!("members")
        };
        assert_eq!(members.len(), 3);
        assert!(
            members
                .iter()
                .any(|member| Some(member.id) == leader && group.peers[&member.name] == member.address)
        );
        assert!(
            matches!(client.ask(MemberRequest::Status), Some(Ok(MemberAnswer::Status(status))) if status.applied > 2_000)
        );
    }
}

#[test]
fn a_member_resumes_reading_once_a_slow_client_reads_its_replies() {
    let group = Group::start(1);
    put(&group.members["a"], "x", &"x".repeat(1 << 20)).expect("written");
    let mut client = Client::connect(&group.peers["a"]).expect("a connection");
    // The unread replies to the first requests exceed the limit at which the member stops reading requests.
    for _ in 0..40 {
        client.send(get_request("x", Consistency::Stale));
        std::thread::sleep(Duration::from_millis(20));
    }
    let mut replies = 0;
    while replies < 40 {
        replies += client.receive().expect("a reply to each request").len();
    }
}

#[test]
fn a_connection_stays_usable_after_a_refused_watch() {
    let group = Group::start(1);
    let mut client = Client::connect(&group.peers["a"]).expect("a connection");
    let refused = client.ask(MemberRequest::Watch { watch: Bytes::from_static(b"?") });
    assert_eq!(refused, Some(Err(ReplicaError::Malformed)));
    assert_matches!(client.ask(MemberRequest::Status), Some(Ok(_)));
}

#[test]
fn one_watch_request_gets_an_answer_for_each_change() {
    let group = Group::start(1);
    group.leader();
    let address = &group.peers["a"];
    let (mut watching, mut writing) =
        (Client::connect(address).expect("up"), Client::connect(address).expect("up"));
    let mut put = |key: &str| {
        let command = put_command(key, "1");
        result(writing.ask(MemberRequest::Command { stamp: None, command }).expect("up").expect("written"))
            .revision
    };
    let from = put("elsewhere") + 1;
    let keys = KeyRange::prefix(Bytes::from_static(b"a/"));
    let watch = watching.send(MemberRequest::Watch {
        watch: WatchQuery { keys, from, previous: false, wait: true, places: false }.to_bytes(),
    });
    let next = |watching: &mut Client| {
        let [AnswerEnvelope { id, reply }] = &watching.receive().expect("up")[..] else {
            panic!("one reply")
        };
        assert_eq!(*id, watch);
        let Ok(MemberAnswer::Queried(answer)) = reply else { return None };
        let answer = store::StoreAnswer::from_bytes(answer.clone(), VERSION).expect("an answer");
        let CommandOutcome::Events { events, .. } = answer.reply else { panic!("events") };
        Some(events.into_iter().map(|event| event.entry.mod_revision).collect::<Vec<_>>())
    };
    for number in 0..3 {
        put("b/1");
        let written = put(&format!("a/{number}"));
        assert_eq!(next(&mut watching), Some(vec![written]));
    }
    // The last answer of a cancelled watch reports that it has ended.
    watching.send(MemberRequest::Unwatch(watch));
    let last = watching.receive().expect("up");
    assert!(last.iter().any(|replied| replied.id == watch + 1 && replied.reply == Ok(MemberAnswer::Done)));
    put("a/4");
    let mut after = last.iter().filter(|replied| replied.id == watch).map(|replied| replied.reply.is_ok());
    assert_ne!(after.next().or_else(|| next(&mut watching).map(|_| true)), Some(true));
    assert_eq!(
        watching.ask(MemberRequest::Hold { lease: 1, attachment: 1 }),
        Some(Ok(MemberAnswer::Done)),
        "nothing else came"
    );
}

#[test]
fn a_lease_ends_soon_after_its_holder_disconnects_and_other_leases_remain() {
    let group = Group::start(3);
    group.leader();
    let address = &group.peers["a"];
    let grant = |client: &mut Client, key: &str| {
        let grant = StoreCommand::Grant { lease: 0, ttl: Duration::from_secs(60), home: client.member.id.0 };
        let granted = client.ask(MemberRequest::Command { stamp: None, command: grant.to_bytes() });
        let CommandOutcome::Granted { lease, attachment } =
            result(granted.expect("up").expect("granted")).reply
        else {
            panic!("a lease")
        };
        let put =
            Put { lease: PutLease::With(lease), ..Put::new(key.to_owned().into(), Bytes::from_static(b"1")) };
        let put =
            client.ask(MemberRequest::Command { stamp: None, command: StoreCommand::Put(put).to_bytes() });
        put.expect("up").expect("written");
        let held = client.ask(MemberRequest::Hold { lease, attachment });
        assert_eq!(held, Some(Ok(MemberAnswer::Done)));
    };
    let (mut lost, mut kept) = (Client::connect(address).expect("up"), Client::connect(address).expect("up"));
    grant(&mut lost, "lost");
    grant(&mut kept, "kept");
    drop(lost);
    let begun = Instant::now();
    let exists = |key| get(&group.members["b"], key, Consistency::Linearizable).expect("read").is_some();
    eventually("an end of the lease", || (!exists("lost")).then_some(()));
    assert!(begun.elapsed() < Duration::from_secs(10), "long before its time to live");
    assert!(exists("kept"));
}

/// Clients of earlier releases set the `home` of a lease to the member that they are connected to.
#[test]
fn a_lease_ends_with_a_member_only_if_its_holder_runs_in_that_process() {
    let mut group = Group::start(3);
    let (leader, victim) = (group.leader(), group.follower());
    let grant = |lease| {
        let home = group.members[&victim].id().0;
        StoreCommand::Grant { lease, ttl: Duration::from_secs(600), home }.to_bytes()
    };
    let mut client = Client::connect(&group.peers[&victim]).expect("up");
    client.ask(MemberRequest::Command { stamp: None, command: grant(1) }).expect("up").expect("granted");
    crate::group::execute(&group.members[&victim], grant(2)).expect("granted");
    group.kill(&victim);
    let is_alive = |lease| {
        crate::group::ask(&group.members[&leader], MemberRequest::Lease { lease, renew: false }).is_ok()
    };
    eventually("the end of the lease in the member's process", || (!is_alive(2)).then_some(()));
    assert!(is_alive(1));
}

#[test]
fn invalid_connections_are_refused_and_counted_without_harming_the_cluster() {
    let group = Group::start(3);
    let leader = group.leader();
    let address = &group.peers[&leader];
    let count =
        |what: &str| refused(&group.members[&leader].status().network).get(what).copied().unwrap_or(0);
    let counted = |what: &str, at_least: u64| {
        eventually(what, || (count(what) >= at_least).then_some(()));
        put(&group.members[&leader], "x", "1").expect("the cluster goes on");
    };
    let refusal_of = |hello: &Hello, secret: Option<&str>| {
        let secret = secret.map(|words| Secret::new(words.as_bytes()));
        match Client::connect_as(address, hello, secret.as_ref()) {
            Err(HandshakeError::Here(refusal) | HandshakeError::ByPeer(refusal)) => refusal,
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("a stranger was let in"),
        }
    };
    assert_eq!(refusal_of(&hello("coterie"), Some("another secret of somebody")), HandshakeRefusal::Secret);
    assert_eq!(refusal_of(&hello("coterie"), None), HandshakeRefusal::Secret);
    counted("strangers", 2);
    let secret = std::str::from_utf8(SECRET).expect("text");
    assert_eq!(refusal_of(&hello("theirs"), Some(secret)), HandshakeRefusal::OtherCluster);
    counted("other_clusters", 1);
    let impostor =
        Hello { party: ConnectionParty::Peer, name: "b".to_owned(), id: NodeId(7), ..hello("coterie") };
    assert_matches!(refusal_of(&impostor, Some(secret)), HandshakeRefusal::NameTaken { .. });
    counted("names_taken", 1);

    let mut garbage = TcpStream::connect(address).expect("a connection");
    garbage.write_all(b"GET / HTTP/1.1\r\nHost: here\r\n\r\n").expect("sent");
    assert_eq!(garbage.read(&mut [0; 16]).unwrap_or(0), 0, "it is closed without a word");
    counted("garbage", 1);
    drop(TcpStream::connect(address).expect("a connection"));
    counted("half_open", 1);

    // Clients that pass the handshake, but then send invalid frames.
    let mut client = Client::connect(address).expect("a connection");
    client.send_raw(&[0xff; 64]);
    assert_eq!(client.ask(MemberRequest::Status), None);
    counted("bad_frames", 1);
    let mut client = Client::connect(address).expect("a connection");
    let mut frame = Vec::new();
    frame::write(MESSAGE, 0, &mut frame, |payload| {
        payload.extend_from_slice(b"a peer's frame from a client");
    });
    client.send_raw(&frame);
    assert_eq!(client.ask(MemberRequest::Status), None);
    counted("bad_frames", 2);

    // A client that sends nothing is disconnected, and does not block others.
    let mut silent = TcpStream::connect(address).expect("a connection");
    counted("too_slow", 1);
    assert_eq!(silent.read(&mut [0; 16]).unwrap_or(0), 0);
}
