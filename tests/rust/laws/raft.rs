//! Raft as a subject of the law tests.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
#[cfg(feature = "mutants")]
use coterie_core::raft::RaftMutant;
use coterie_core::raft::{
    CommandBatch, Entries, HardState, Heartbeat, LeaderLease, Membership, MembershipChange, Position, Raft,
    RaftError, RaftEvent, RaftMessage, RaftRecord, RaftRequest, RaftSettings, RaftTimer, Run, RunPayload,
    Snapshot, SnapshotId,
};

use super::{MEMBERS, Subject};

impl Subject for Raft {
    fn fresh(id: NodeId, seed: u64) -> Self {
        let settings = RaftSettings {
            lease: seed.is_multiple_of(3).then(LeaderLease::default),
            pre_vote: seed % 4 != 1,
            check_quorum: seed % 5 != 2,
            message_bytes_max: 64,
            in_flight_messages_max: 3,
            snapshot_log_entries: 8,
            retained_entries: 2,
            chunk_bytes: 5,
            pending_max: 20,
            uncommitted_bytes_max: 400,
            entry_bytes_max: 40,
            #[cfg(feature = "mutants")]
            mutant: seed
                .checked_shr(32)
                .and_then(|number| RaftMutant::ALL.get((number as usize).checked_sub(1)?))
                .copied(),
            ..RaftSettings::default()
        };
        Self::new(id, settings).expect("these settings can work")
    }

    fn bootstrap_request(members: &[NodeId]) -> Option<RaftRequest> {
        Some(RaftRequest::Bootstrap(Membership::of(members.iter().copied())))
    }

    fn any_request(random: &mut Random, now: Instant) -> RaftRequest {
        let deadline = match random.below(4) {
            0 => now,
            1 => now + Duration::from_millis(random.below(400)),
            _ => Instant::NEVER,
        };
        let id = NodeId(1 + random.below(MEMBERS + 1));
        match random.below(20) {
            // Only an invalid bootstrap, because all founding members must get the same membership.
            0 => RaftRequest::Bootstrap(Membership::default()),
            1..9 => {
                let commands = (0..random.below(4)).map(|_| vec![b'x'; random.below(50) as usize]);
                RaftRequest::Propose { commands: CommandBatch::new(commands), deadline }
            }
            9..12 => RaftRequest::Read { lease: random.below(2) > 0, deadline },
            12..15 => RaftRequest::Change {
                changes: (0..=random.below(2)).map(|_| any_change(random)).collect(),
                deadline,
            },
            15 => RaftRequest::Transfer { to: id },
            16 => RaftRequest::Campaign,
            17 => RaftRequest::Snapshotted { last: random.below(40), length: 12 },
            18 => RaftRequest::Chunk { snapshot: any_snapshot(random).id, offset: 0, to: id, data: None },
            _ => RaftRequest::Written { snapshot: any_snapshot(random).id, offset: random.below(20) },
        }
    }

    fn reaction(&self, event: &RaftEvent) -> Option<RaftRequest> {
        Some(match event {
            RaftEvent::MakeSnapshot => RaftRequest::Snapshotted { last: self.commit(), length: 12 },
            RaftEvent::Read { snapshot, offset, length, to } => {
                let data = (*length < 100).then(|| vec![0; *length as usize].into());
                RaftRequest::Chunk { snapshot: *snapshot, offset: *offset, to: *to, data }
            }
            RaftEvent::Write { snapshot, offset, data } => {
                RaftRequest::Written { snapshot: snapshot.id, offset: offset + data.len() as u64 }
            }
            _ => return None,
        })
    }

    fn invalid_message(random: &mut Random, like: Option<&RaftMessage>) -> RaftMessage {
        let mut message = like.cloned().unwrap_or_else(|| any_message(random));
        for _ in 0..random.below(3) {
            alter_field(random, &mut message);
        }
        message
    }

    fn timers() -> Vec<RaftTimer> {
        vec![
            RaftTimer::Election,
            RaftTimer::Heartbeat,
            RaftTimer::Quorum,
            RaftTimer::Transfer,
            RaftTimer::Deadline,
        ]
    }

    fn is_unknown(error: &RaftError) -> bool {
        *error == RaftError::Unknown
    }

    fn needs_sync(message: &RaftMessage) -> bool {
        matches!(
            message,
            RaftMessage::RequestVote { .. }
                | RaftMessage::Vote { granted: true, .. }
                | RaftMessage::Appended { .. }
                | RaftMessage::Stored { .. }
                | RaftMessage::Superseded { .. }
        )
    }

    fn check_promise(records: &[RaftRecord], to: NodeId, promise: &RaftMessage) -> Result<(), String> {
        let (hard, last) = durable_state(records);
        let require =
            |holds: bool| if holds { Ok(()) } else { Err(format!("the journal says {hard:?}, {last}")) };
        match promise {
            RaftMessage::RequestVote { term, .. } => require(hard.term == *term && hard.vote.is_some()),
            RaftMessage::Vote { term, granted: true } => require(hard.term == *term && hard.vote == Some(to)),
            RaftMessage::Appended { term, matched, .. } => require(hard.term >= *term && last >= *matched),
            RaftMessage::Stored { term, last: stored } => require(hard.term >= *term && last >= *stored),
            RaftMessage::Superseded { snapshot, .. } => {
                let newest = records.iter().rev().find_map(|record| match record {
                    RaftRecord::Checkpoint(checkpoint) => checkpoint.snapshot.as_ref(),
                    _ => None,
                });
                require(newest.is_some_and(|newest| newest.id != *snapshot))
            }
            other => Err(format!("{other} is no promise")),
        }
    }

    fn decided(event: &RaftEvent) -> Vec<(u64, String)> {
        let RaftEvent::Committed(entries) = event else { return Vec::new() };
        let each = |run: &Arc<Run>| {
            let run = Arc::clone(run);
            (run.first..=run.last()).map(move |index| (index, run.slice(index, index).to_string()))
        };
        entries.runs().iter().flat_map(each).collect()
    }
}

/// Returns the term, the vote and the last index of a write-ahead log.
fn durable_state(records: &[RaftRecord]) -> (HardState, u64) {
    let (mut hard, mut last) = (HardState::default(), 0);
    for record in records {
        match record {
            RaftRecord::Identity { .. } => {}
            RaftRecord::HardState(newer) => hard = *newer,
            RaftRecord::Append(entries) => last = entries.last().map_or(last, |position| position.index),
            RaftRecord::Checkpoint(checkpoint) => {
                hard = checkpoint.hard;
                last = checkpoint.entries.last().map_or(checkpoint.base.index, |position| position.index);
            }
        }
    }
    (hard, last)
}

fn any_change(random: &mut Random) -> MembershipChange {
    let id = NodeId(1 + random.below(MEMBERS));
    match random.below(4) {
        0 => MembershipChange::AddLearner(id),
        1 | 2 => MembershipChange::AddVoter(id, random.below(3) as u8),
        _ if random.below(2) > 0 => MembershipChange::Demote(id),
        _ => MembershipChange::Remove(id),
    }
}

/// Returns a small number, a huge one, or one near the limits where sums overflow.
fn number(random: &mut Random) -> u64 {
    match random.below(8) {
        0 => u64::MAX - random.below(3),
        1 => (1 << 62) - 1 + random.below(3),
        2 => random.word(),
        3 => 0,
        _ => random.below(20),
    }
}

fn position(random: &mut Random) -> Position {
    Position { term: number(random), index: number(random) }
}

fn any_snapshot(random: &mut Random) -> Snapshot {
    let id = SnapshotId { last: position(random), by: NodeId(1 + random.below(MEMBERS)) };
    let membership = (number(random), Arc::new(any_membership(random)));
    Snapshot { id, membership, length: number(random) }
}

fn any_membership(random: &mut Random) -> Membership {
    let ids = |random: &mut Random| (0..random.below(4)).map(|_| NodeId(random.below(7))).collect::<Vec<_>>();
    let voters: Vec<_> = ids(random).into_iter().map(|id| (id, random.below(3) as u8)).collect();
    Membership::joint(voters, ids(random), ids(random))
}

fn any_entries(random: &mut Random) -> Entries {
    let mut first = number(random);
    let count = random.below(4);
    let run = |random: &mut Random, first: u64| {
        let payload = match random.below(4) {
            0 => RunPayload::Blank,
            1 => RunPayload::Membership(Arc::new(any_membership(random))),
            _ => RunPayload::Commands(CommandBatch::new((0..random.below(4)).map(|_| "nonsense"))),
        };
        Run { term: number(random), first, payload }
    };
    let mut runs = Vec::new();
    for _ in 0..count {
        let next = run(random, first);
        first = if random.below(4) > 0 { first.wrapping_add(next.len()) } else { number(random) };
        runs.push(next);
    }
    runs.into_iter().map(Arc::new).collect()
}

fn beat(random: &mut Random) -> Heartbeat {
    Heartbeat { round: number(random), sent: Instant::from_nanos(number(random)) }
}

fn any_message(random: &mut Random) -> RaftMessage {
    let term = number(random);
    let granted = random.below(2) > 0;
    let joined = number(random);
    match random.below(14) {
        0 => RaftMessage::RequestPreVote { term, last: position(random) },
        1 => RaftMessage::PreVote { term, granted },
        2 => {
            let transfer = granted.then(|| (number(random), number(random)));
            RaftMessage::RequestVote { term, last: position(random), transfer }
        }
        3 => RaftMessage::Vote { term, granted },
        4 | 5 => RaftMessage::Append {
            term,
            previous: position(random),
            commit: number(random),
            matched: number(random),
            joined,
            beat: granted.then(|| beat(random)),
            entries: any_entries(random),
        },
        6 => RaftMessage::Appended { term, matched: number(random), joined },
        7 => {
            let (previous, hint) = (number(random), position(random));
            RaftMessage::Rejected { term, previous, hint, joined, beat: granted.then(|| beat(random)) }
        }
        8 => RaftMessage::HeartbeatResponse { term, beat: beat(random), lease: granted },
        9 => {
            let snapshot = Arc::new(any_snapshot(random));
            let data = vec![0; random.below(20) as usize].into();
            RaftMessage::Install { term, snapshot, offset: number(random), data, joined }
        }
        10 => {
            RaftMessage::Installed { term, snapshot: any_snapshot(random).id, offset: number(random), joined }
        }
        11 => RaftMessage::TimeoutNow { term, round: number(random) },
        12 => RaftMessage::RequestRead { term, token: number(random) },
        _ if granted => RaftMessage::Read { term, token: number(random), index: number(random) },
        _ => RaftMessage::Stored { term, last: number(random) },
    }
}

/// Alters one field. The rest stays plausible, so that the message passes the first checks.
fn alter_field(random: &mut Random, message: &mut RaftMessage) {
    let other = number(random);
    match message {
        RaftMessage::Append { term, previous, commit, matched, entries, .. } => match random.below(6) {
            0 => *term = other,
            1 => previous.index = other,
            2 => previous.term = other,
            3 => *commit = other,
            4 => *matched = other,
            _ => *entries = any_entries(random),
        },
        RaftMessage::Appended { matched, .. } => *matched = other,
        RaftMessage::Rejected { previous, hint, .. } => match random.below(3) {
            0 => *previous = other,
            1 => hint.index = other,
            _ => hint.term = other,
        },
        RaftMessage::HeartbeatResponse { term, beat, .. } => match random.below(3) {
            0 => *term = other,
            1 => beat.round = other,
            _ => beat.sent = Instant::from_nanos(other),
        },
        RaftMessage::Install { snapshot, offset, .. } => match random.below(4) {
            0 => Arc::make_mut(snapshot).id.last = position(random),
            1 => Arc::make_mut(snapshot).length = other,
            2 => Arc::make_mut(snapshot).membership = (other, Arc::new(any_membership(random))),
            _ => *offset = other,
        },
        RaftMessage::Installed { offset, .. } => *offset = other,
        RaftMessage::RequestPreVote { term, last } | RaftMessage::RequestVote { term, last, .. } => {
            if random.below(2) > 0 {
                *term = other;
            } else {
                *last = position(random);
            }
        }
        RaftMessage::PreVote { term, .. }
        | RaftMessage::Vote { term, .. }
        | RaftMessage::TimeoutNow { term, .. }
        | RaftMessage::RequestRead { term, .. }
        | RaftMessage::Read { term, .. }
        | RaftMessage::Stored { term, .. }
        | RaftMessage::Superseded { term, .. } => *term = other,
    }
}
