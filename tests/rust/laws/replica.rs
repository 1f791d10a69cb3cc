//! A replica as a subject of the law tests. It builds on the implementation for Raft.

use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::raft::{self, Membership, Raft, RunPayload};
use coterie_core::replica::{
    Consistency, EntryOutcome, ForwardReply, LeaseReply, Replica, ReplicaError, ReplicaEvent, ReplicaMessage,
    ReplicaRequest, ReplicaSettings, ReplicaTimer, SessionStamp,
};
use coterie_core::store::{LeaseChange, LeaseTerms};

use super::Subject;

impl Subject for Replica {
    fn fresh(id: NodeId, seed: u64) -> Self {
        let raft = Raft::fresh(id, seed).settings().clone();
        let settings =
            ReplicaSettings { raft, pending_max: 20, pending_bytes_max: 400, ..ReplicaSettings::default() };
        Self::new(id, settings).expect("these settings can work")
    }

    fn bootstrap_request(members: &[NodeId]) -> Option<ReplicaRequest> {
        Some(ReplicaRequest::Raft(raft::RaftRequest::Bootstrap(Membership::of(members.iter().copied()))))
    }

    fn any_request(random: &mut Random, now: Instant) -> ReplicaRequest {
        let deadline = match random.below(4) {
            0 => now,
            1 => now + Duration::from_millis(random.below(400)),
            _ => Instant::NEVER,
        };
        match random.below(28) {
            20..24 => ReplicaRequest::Lease { lease: random.below(5), renew: random.below(3) > 0, deadline },
            24 => ReplicaRequest::Detached { lease: random.below(5), attachment: random.below(4) },
            25 => ReplicaRequest::Noted {
                anew: random.below(8) == 0,
                leases: (0..random.below(3)).map(|_| any_lease(random)).collect(),
                revision: random.below(1_000),
            },
            26 => {
                let ticket = random.below(30);
                ReplicaRequest::Woken(vec![(ticket, (random.below(2) > 0).then(|| "at last".into()))])
            }
            27 => ReplicaRequest::Held { token: random.word() },
            0..9 => {
                let stamp = SessionStamp {
                    session: random.below(20),
                    sequence: random.below(5),
                    answered_below: random.below(3),
                };
                let command = vec![b'x'; random.below(30) as usize].into();
                ReplicaRequest::Command { session: (random.below(2) > 0).then_some(stamp), command, deadline }
            }
            9 => ReplicaRequest::OpenSession { deadline },
            10 => ReplicaRequest::CloseSession { session: random.below(20), deadline },
            11..15 => {
                let kinds = [Consistency::Linearizable, Consistency::Lease, Consistency::Stale];
                let consistency = kinds[random.below(3) as usize];
                ReplicaRequest::Query { query: "what".into(), consistency, deadline }
            }
            15 => ReplicaRequest::Queried { token: random.word(), result: "nobody asked".into() },
            16 => ReplicaRequest::Applied { through: random.below(4), outcomes: Vec::new() },
            _ => of_raft(Raft::any_request(random, now)),
        }
    }

    fn reaction(&self, event: &ReplicaEvent) -> Option<ReplicaRequest> {
        Some(match event {
            ReplicaEvent::Apply { entries, wanted } => {
                let last = entries.last()?.index;
                let outcomes = entries.runs().iter().flat_map(|run| {
                    let commands = matches!(run.payload, RunPayload::Commands(_));
                    (run.first..=run.last()).map(move |index| {
                        if commands && index % 7 == 0 {
                            EntryOutcome::Waiting { ticket: index }
                        } else if commands {
                            EntryOutcome::Result { index, result: "applied".into() }
                        } else {
                            EntryOutcome::Nothing
                        }
                    })
                });
                ReplicaRequest::Applied { through: last, outcomes: outcomes.filter(|_| *wanted).collect() }
            }
            ReplicaEvent::Raft(raft::RaftEvent::Restore(snapshot) | raft::RaftEvent::Install(snapshot)) => {
                ReplicaRequest::Applied { through: snapshot.id.last.index, outcomes: Vec::new() }
            }
            ReplicaEvent::Parked(tickets) => ReplicaRequest::Woken(
                tickets.iter().map(|ticket| (*ticket, Some("long ago".into()))).collect(),
            ),
            ReplicaEvent::Query { token, .. } if token % 3 == 0 => ReplicaRequest::Held { token: *token },
            ReplicaEvent::Query { token, .. } => {
                ReplicaRequest::Queried { token: *token, result: "so".into() }
            }
            ReplicaEvent::Raft(raft::RaftEvent::MakeSnapshot) => {
                ReplicaRequest::Raft(raft::RaftRequest::Snapshotted { last: self.applied(), length: 12 })
            }
            ReplicaEvent::Raft(raft::RaftEvent::Read { snapshot, offset, length, to }) => {
                let data = (*length < 100).then(|| vec![0; *length as usize].into());
                ReplicaRequest::Raft(raft::RaftRequest::Chunk {
                    snapshot: *snapshot,
                    offset: *offset,
                    to: *to,
                    data,
                })
            }
            ReplicaEvent::Raft(raft::RaftEvent::Write { snapshot, offset, data }) => {
                ReplicaRequest::Raft(raft::RaftRequest::Written {
                    snapshot: snapshot.id,
                    offset: offset + data.len() as u64,
                })
            }
            _ => return None,
        })
    }

    fn invalid_message(random: &mut Random, like: Option<&ReplicaMessage>) -> ReplicaMessage {
        match (random.below(6), like) {
            (0, Some(ReplicaMessage::Raft(like))) => {
                ReplicaMessage::Raft(Raft::invalid_message(random, Some(like)))
            }
            (0, _) => ReplicaMessage::Raft(Raft::invalid_message(random, None)),
            (1, _) => ReplicaMessage::Forward {
                term: random.below(9),
                life: random.word(),
                settled: random.word(),
                first: u64::MAX - random.below(3),
                timeout: Duration::from_nanos(random.word()),
                commands: raft::CommandBatch::new(
                    (0..random.below(4)).map(|_| vec![7; random.below(50) as usize]),
                ),
            },
            (2, _) => ReplicaMessage::AskLeases {
                term: random.below(9),
                asks: (0..random.below(4))
                    .map(|_| (random.word(), (random.below(5), random.below(2) > 0)))
                    .collect(),
            },
            (3, _) => ReplicaMessage::Leases(
                (0..random.below(4)).map(|_| (random.word(), any_lease_reply(random))).collect(),
            ),
            (4, _) if random.below(5) == 0 => ReplicaMessage::AskClock { asked: random.word() },
            (4, _) if random.below(4) == 0 => {
                let wall = Duration::from_nanos(random.word());
                ReplicaMessage::Clock {
                    asked: random.word(),
                    wall,
                    unused: (random.below(2) == 0).then_some(wall),
                }
            }
            (4, _) if random.below(3) == 0 => {
                ReplicaMessage::Transfer { term: random.below(4), to: NodeId(random.below(5)) }
            }
            (4, _) => ReplicaMessage::Detached(
                (0..random.below(4)).map(|_| (random.below(5), random.word())).collect(),
            ),
            _ => ReplicaMessage::Forwarded(
                (0..random.below(4)).map(|_| (random.word(), any_reply(random))).collect(),
            ),
        }
    }

    fn timers() -> Vec<ReplicaTimer> {
        Raft::timers().into_iter().map(ReplicaTimer::Raft).chain(OWN_TIMERS).collect()
    }

    fn is_unknown(error: &ReplicaError) -> bool {
        *error == ReplicaError::Unknown
    }

    fn needs_sync(message: &ReplicaMessage) -> bool {
        matches!(message, ReplicaMessage::Raft(message) if Raft::needs_sync(message))
    }

    fn check_promise(
        records: &[raft::RaftRecord],
        to: NodeId,
        promise: &ReplicaMessage,
    ) -> Result<(), String> {
        match promise {
            ReplicaMessage::Raft(promise) => Raft::check_promise(records, to, promise),
            other => Err(format!("{other:?} is no promise")),
        }
    }

    fn decided(event: &ReplicaEvent) -> Vec<(u64, String)> {
        match event {
            ReplicaEvent::Apply { entries, .. } => {
                Raft::decided(&raft::RaftEvent::Committed(entries.clone()))
            }
            _ => Vec::new(),
        }
    }
}

const OWN_TIMERS: [ReplicaTimer; 4] =
    [ReplicaTimer::Deadline, ReplicaTimer::Retry, ReplicaTimer::Lease, ReplicaTimer::History];

fn any_lease(random: &mut Random) -> LeaseChange {
    let ttl = Duration::from_millis(1 + random.below(500));
    let terms = LeaseTerms { ttl, home: random.below(5), attachment: random.below(4) };
    LeaseChange { lease: random.below(5), terms: (random.below(3) > 0).then_some(terms) }
}

fn any_lease_reply(random: &mut Random) -> LeaseReply {
    let some = Duration::from_nanos(random.word());
    match random.below(3) {
        0 => LeaseReply::Alive { ttl: some, left: some },
        1 => LeaseReply::Over,
        _ => LeaseReply::Refused { term: random.word(), leader: Some(NodeId(random.below(9))) },
    }
}

fn any_reply(random: &mut Random) -> ForwardReply {
    match random.below(5) {
        4 => ForwardReply::Applied(EntryOutcome::Waiting { ticket: random.below(30) }),
        0 => ForwardReply::Applied(EntryOutcome::Result { index: random.word(), result: "made up".into() }),
        1 => ForwardReply::Refused { term: random.word(), leader: Some(NodeId(random.below(9))) },
        2 => ForwardReply::Overloaded,
        _ => ForwardReply::Unknown,
    }
}

/// Wraps a Raft request for a replica. Requests that a replica does not pass through become a campaign.
fn of_raft(request: raft::RaftRequest) -> ReplicaRequest {
    match request {
        raft::RaftRequest::Bootstrap(membership) => {
            ReplicaRequest::Raft(raft::RaftRequest::Bootstrap(membership))
        }
        raft::RaftRequest::Change { changes, deadline } => {
            ReplicaRequest::Raft(raft::RaftRequest::Change { changes, deadline })
        }
        raft::RaftRequest::Transfer { to } => ReplicaRequest::Raft(raft::RaftRequest::Transfer { to }),
        raft::RaftRequest::Snapshotted { last, length } => {
            ReplicaRequest::Raft(raft::RaftRequest::Snapshotted { last, length })
        }
        raft::RaftRequest::Chunk { snapshot, offset, to, data } => {
            ReplicaRequest::Raft(raft::RaftRequest::Chunk { snapshot, offset, to, data })
        }
        raft::RaftRequest::Written { snapshot, offset } => {
            ReplicaRequest::Raft(raft::RaftRequest::Written { snapshot, offset })
        }
        raft::RaftRequest::Propose { .. } | raft::RaftRequest::Read { .. } | raft::RaftRequest::Campaign => {
            ReplicaRequest::Raft(raft::RaftRequest::Campaign)
        }
    }
}
