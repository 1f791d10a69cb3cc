//! Messages between clients and members round-trip through their encoding, and malformed bytes are refused.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, Encode, VERSION};
use coterie_core::raft::RaftRole;
use coterie_core::replica::asks::{
    AnswerEnvelope, MemberAnswer, MemberChange, MemberInfo, MemberRequest, MemberResult, MemberStatus,
    ReplicaError, RequestEnvelope,
};
use coterie_core::replica::{Consistency, ReplicaRequest, SessionStamp};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::wire::hexadecimal;

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn requests_and_replies_round_trip(asks in vec(request_envelope(), 0..5), replies in vec(answer_envelope(), 0..5)) {
        prop_assert_eq!(Vec::<RequestEnvelope>::from_bytes(asks.to_bytes(), VERSION), Ok(asks));
        prop_assert_eq!(Vec::<AnswerEnvelope>::from_bytes(replies.to_bytes(), VERSION), Ok(replies));
    }

    #[test]
    fn a_damaged_request_or_reply_is_refused_or_decodes_to_another_message(
        ask in request_envelope(), reply in answer_envelope(), at in any::<usize>(), damage in 1u8..
    ) {
        for mut bytes in [ask.to_bytes().to_vec(), reply.to_bytes().to_vec()] {
            let at = at % bytes.len();
            bytes[at] ^= damage;
            assert_canonical(bytes);
        }
    }

    #[test]
    fn a_truncated_or_padded_request_is_refused(ask in request_envelope(), extra in 1usize..9, cut in any::<usize>()) {
        let bytes = ask.to_bytes();
        let mut longer = bytes.to_vec();
        longer.resize(bytes.len() + extra, 0);
        prop_assert!(RequestEnvelope::from_bytes(longer.into(), VERSION).is_err());
        prop_assert!(RequestEnvelope::from_bytes(bytes.slice(..cut % bytes.len()), VERSION).is_err());
    }

    #[test]
    fn random_bytes_are_refused_or_are_a_canonical_encoding(bytes in vec(any::<u8>(), 0..200)) {
        assert_canonical(bytes);
    }
}

#[test]
fn the_version_1_encoding_of_requests_and_replies_is_unchanged() {
    let pinned: BTreeMap<String, String> =
        serde_json::from_str(include_str!("../data/asks-v1.json")).expect("names and hexadecimal bytes");
    let asks = example_requests().into_iter().map(|ask| {
        let name = format!("{ask:?}");
        (name, RequestEnvelope { id: 7, timeout: Duration::from_secs(5), ask }.to_bytes())
    });
    let replies = example_replies().into_iter().map(|reply| {
        let name = format!("{reply:?}");
        (name, AnswerEnvelope { id: 7, reply }.to_bytes())
    });
    let written: BTreeMap<String, String> =
        asks.chain(replies).map(|(name, bytes)| (name, hexadecimal(&bytes))).collect();
    println!("{} examples", written.len());
    assert_eq!(written, pinned, "\n{}\n", serde_json::to_string_pretty(&written).expect("strings"));
}

#[test]
fn an_infinite_timeout_becomes_a_deadline_that_never_expires() {
    let request_envelope = RequestEnvelope { id: 1, timeout: Duration::MAX, ask: MemberRequest::OpenSession };
    let read =
        RequestEnvelope::from_bytes(request_envelope.to_bytes(), VERSION).expect("what was written is read");
    let deadline = Instant::from_nanos(123) + read.timeout;
    assert_eq!(read.ask.into_request(deadline), Ok(ReplicaRequest::OpenSession { deadline: Instant::NEVER }));
}

#[test]
fn requests_that_a_replica_does_not_handle_are_returned_to_its_driver() {
    for ask in example_requests() {
        let is_for_driver = matches!(
            ask,
            MemberRequest::Hold { .. }
                | MemberRequest::Status
                | MemberRequest::Members
                | MemberRequest::Change(_)
        );
        assert_eq!(ask.clone().into_request(Instant::NEVER).is_err(), is_for_driver, "{ask:?}");
    }
}

fn assert_canonical(bytes: Vec<u8>) {
    let bytes = Bytes::from(bytes);
    if let Ok(ask) = RequestEnvelope::from_bytes(bytes.clone(), VERSION) {
        assert_eq!(ask.to_bytes(), bytes);
    }
    if let Ok(reply) = AnswerEnvelope::from_bytes(bytes.clone(), VERSION) {
        assert_eq!(reply.to_bytes(), bytes);
    }
}

fn example_requests() -> Vec<MemberRequest> {
    let stamp = SessionStamp { session: 3, sequence: 9, answered_below: 8 };
    let command = Bytes::from_static(b"command");
    let query = Bytes::from_static(b"query");
    let add = MemberChange::Add { name: "d".to_owned(), address: "127.0.0.1:7433".to_owned() };
    vec![
        MemberRequest::OpenSession,
        MemberRequest::CloseSession(3),
        MemberRequest::Command { stamp: None, command: command.clone() },
        MemberRequest::Command { stamp: Some(stamp), command },
        MemberRequest::Query { query: query.clone(), consistency: Consistency::Linearizable },
        MemberRequest::Query { query: query.clone(), consistency: Consistency::Lease },
        MemberRequest::Query { query, consistency: Consistency::Stale },
        MemberRequest::Lease { lease: 5, renew: true },
        MemberRequest::Hold { lease: 5, attachment: 12 },
        MemberRequest::Detached { lease: 5, attachment: 12 },
        MemberRequest::Status,
        MemberRequest::Members,
        MemberRequest::Change(vec![add, MemberChange::Promote { id: NodeId(4), weight: 2 }]),
        MemberRequest::Change(vec![MemberChange::Demote(NodeId(4)), MemberChange::Remove(NodeId(1))]),
        MemberRequest::Transfer(NodeId(2)),
    ]
}

fn example_replies() -> Vec<MemberResult> {
    let status = MemberStatus {
        cluster: 1,
        id: NodeId(2),
        name: "b".to_owned(),
        role: RaftRole::Leader,
        term: 3,
        leader: Some(NodeId(2)),
        last: 6,
        commit: 5,
        applied: 4,
        pending: 1,
    };
    let role = |role| Ok(MemberAnswer::Status(MemberStatus { role, leader: None, ..status.clone() }));
    let voter = MemberInfo {
        id: NodeId(2),
        name: "b".to_owned(),
        address: "127.0.0.1:7433".to_owned(),
        vote: Some(1),
    };
    let learner = MemberInfo { id: NodeId(3), vote: None, ..voter.clone() };
    vec![
        Ok(MemberAnswer::Done),
        Ok(MemberAnswer::Session(9)),
        Ok(MemberAnswer::Result { index: 12, result: Bytes::from_static(b"result") }),
        Ok(MemberAnswer::Queried(Bytes::from_static(b"result"))),
        Ok(MemberAnswer::Lease { ttl: Duration::from_secs(10), left: Duration::from_secs(7) }),
        Ok(MemberAnswer::Changed(13)),
        Ok(MemberAnswer::Transferred { leader: NodeId(2), term: 4 }),
        Ok(MemberAnswer::Status(status.clone())),
        role(RaftRole::Follower),
        role(RaftRole::PreCandidate),
        role(RaftRole::Candidate),
        Ok(MemberAnswer::Members { term: 3, leader: Some(NodeId(2)), members: vec![voter, learner] }),
        Err(ReplicaError::NotLeader { term: 3, leader: None }),
        Err(ReplicaError::Overloaded { limit: "pending_max".into() }),
        Err(ReplicaError::TooLarge { bytes: 9, limit: 8 }),
        Err(ReplicaError::TimedOut),
        Err(ReplicaError::SessionExpired),
        Err(ReplicaError::LeaseNotFound),
        Err(ReplicaError::Malformed),
        Err(ReplicaError::Refused("no such member".to_owned().into())),
        Err(ReplicaError::Stopped("closed".into())),
        Err(ReplicaError::Unknown),
    ]
}

fn request_envelope() -> impl Strategy<Value = RequestEnvelope> {
    let ask = prop_oneof![
        3 => proptest::sample::select(example_requests()),
        1 => vec(any::<u8>(), 0..40).prop_map(|command| MemberRequest::Command { stamp: None, command: command.into() }),
    ];
    (any::<u64>(), any::<u64>(), ask).prop_map(|(id, timeout, ask)| RequestEnvelope {
        id,
        timeout: Duration::from_nanos(timeout),
        ask,
    })
}

fn answer_envelope() -> impl Strategy<Value = AnswerEnvelope> {
    let reply = prop_oneof![
        3 => proptest::sample::select(example_replies()),
        1 => (any::<u64>(), vec(any::<u8>(), 0..40))
            .prop_map(|(index, result)| Ok(MemberAnswer::Result { index, result: result.into() })),
    ];
    (any::<u64>(), reply).prop_map(|(id, reply)| AnswerEnvelope { id, reply })
}
