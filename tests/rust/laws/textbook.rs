//! The textbook protocols as subjects of the law tests.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::textbook::NotAMember;
use coterie_core::textbook::commit::{self, Commit, CommitState, Phases};
use coterie_core::textbook::election::{self, Election};
use coterie_core::textbook::gossip::{self, Gossip, GossipVersion, Versioned};
use coterie_core::textbook::ledger::{
    self, BallotKind, BlockId, CertifiedHeight, Ledger, LedgerBallot, LedgerBlock, LedgerCertificate,
    LedgerEntry,
};
use coterie_core::textbook::paxos::{self, Ballot, Paxos};
use coterie_core::textbook::replication::{self, PrimaryView, Replication};

use super::{FOUNDERS, MEMBERS, Subject};
use crate::textbook::ledger::{plain_keys, plain_secret};

fn members() -> impl Iterator<Item = NodeId> {
    (1..=FOUNDERS).map(NodeId)
}

fn any_member(random: &mut Random) -> NodeId {
    NodeId(1 + random.below(MEMBERS))
}

fn any_value(random: &mut Random) -> Bytes {
    random.below(1000).to_string().into()
}

/// Returns a small number, or sometimes any number.
fn any_number(random: &mut Random) -> u64 {
    if random.below(10) == 0 { random.word() } else { random.below(8) }
}

fn require(holds: bool) -> Result<(), String> {
    if holds { Ok(()) } else { Err("the journal does not say so".to_owned()) }
}

impl Subject for Paxos {
    fn fresh(id: NodeId, _seed: u64) -> Self {
        Self::new(id, members())
    }

    fn bootstrap_request(_members: &[NodeId]) -> Option<paxos::PaxosRequest> {
        None
    }

    fn any_request(random: &mut Random, _now: Instant) -> paxos::PaxosRequest {
        paxos::PaxosRequest::Propose(any_value(random))
    }

    fn reaction(&self, _event: &paxos::PaxosEvent) -> Option<paxos::PaxosRequest> {
        None
    }

    fn invalid_message(random: &mut Random, like: Option<&paxos::PaxosMessage>) -> paxos::PaxosMessage {
        use paxos::PaxosMessage;
        let mut ballot = || Ballot { round: any_number(random), node: any_member(random) };
        let (ballot, other) = (ballot(), ballot());
        match (random.below(9), like) {
            (0, _) => PaxosMessage::Prepare(ballot),
            (1, _) => PaxosMessage::Prepared { ballot, accepted: Some((other, any_value(random))) },
            (2, _) => PaxosMessage::Accept(ballot, any_value(random)),
            (3, _) => PaxosMessage::Accepted(ballot),
            (4, _) => PaxosMessage::Refused { ballot, promised: other },
            (5, _) | (_, None) => PaxosMessage::Learned,
            (_, Some(like)) => like.clone(),
        }
    }

    fn timers() -> Vec<paxos::PaxosTimer> {
        vec![paxos::PaxosTimer::Retry]
    }

    fn is_unknown(_error: &NotAMember) -> bool {
        false
    }

    fn needs_sync(message: &paxos::PaxosMessage) -> bool {
        use paxos::PaxosMessage::{Accepted, Learned, Prepare, Prepared};
        matches!(message, Prepare(_) | Prepared { .. } | Accepted(_) | Learned)
    }

    fn check_promise(
        records: &[paxos::PaxosRecord],
        _to: NodeId,
        promise: &paxos::PaxosMessage,
    ) -> Result<(), String> {
        use paxos::{PaxosMessage, PaxosRecord};
        let promised = |ballot: Ballot| {
            records.iter().any(|record| match record {
                PaxosRecord::Promised(other) | PaxosRecord::Accepted(other, _) => *other >= ballot,
                PaxosRecord::Chosen(_) => false,
            })
        };
        let accepted = |ballot: Ballot| {
            records.iter().any(|record| matches!(record, PaxosRecord::Accepted(other, _) if *other == ballot))
        };
        require(match promise {
            PaxosMessage::Prepare(ballot) => promised(*ballot),
            PaxosMessage::Prepared { ballot, accepted: vote } => {
                promised(*ballot) && vote.as_ref().is_none_or(|(ballot, _)| accepted(*ballot))
            }
            PaxosMessage::Accepted(ballot) => accepted(*ballot),
            PaxosMessage::Learned => records.iter().any(|record| matches!(record, PaxosRecord::Chosen(_))),
            _ => false,
        })
    }

    fn decided(event: &paxos::PaxosEvent) -> Vec<(u64, String)> {
        let paxos::PaxosEvent::Chosen(value) = event;
        vec![(0, format!("{value:?}"))]
    }
}

impl Subject for Gossip {
    fn fresh(id: NodeId, _seed: u64) -> Self {
        Self::new(id, members())
    }

    fn bootstrap_request(_members: &[NodeId]) -> Option<gossip::GossipRequest> {
        None
    }

    fn any_request(random: &mut Random, _now: Instant) -> gossip::GossipRequest {
        gossip::GossipRequest::Write(any_value(random))
    }

    fn reaction(&self, _event: &gossip::GossipEvent) -> Option<gossip::GossipRequest> {
        None
    }

    fn invalid_message(random: &mut Random, _like: Option<&gossip::GossipMessage>) -> gossip::GossipMessage {
        let version = GossipVersion { clock: any_number(random), writer: any_member(random) };
        match random.below(2) {
            0 => gossip::GossipMessage::Offer(version),
            _ => gossip::GossipMessage::Value(Versioned { version, value: any_value(random) }),
        }
    }

    fn timers() -> Vec<gossip::GossipTimer> {
        vec![gossip::GossipTimer::Round]
    }

    fn is_unknown(_error: &NotAMember) -> bool {
        false
    }

    fn needs_sync(message: &gossip::GossipMessage) -> bool {
        matches!(message, gossip::GossipMessage::Value(_))
    }

    fn check_promise(
        records: &[Versioned],
        _to: NodeId,
        promise: &gossip::GossipMessage,
    ) -> Result<(), String> {
        require(matches!(promise, gossip::GossipMessage::Value(value) if records.contains(value)))
    }

    fn decided(event: &gossip::GossipEvent) -> Vec<(u64, String)> {
        let gossip::GossipEvent::Changed { to: Versioned { version, value }, .. } = event;
        vec![(version.clock << 8 | version.writer.0, format!("{value:?}"))]
    }
}

impl Subject for Election {
    fn fresh(id: NodeId, seed: u64) -> Self {
        Self::new(id, members(), seed.rotate_right(id.0 as u32) % 5)
    }

    fn bootstrap_request(_members: &[NodeId]) -> Option<election::ElectionRequest> {
        None
    }

    fn any_request(random: &mut Random, _now: Instant) -> election::ElectionRequest {
        election::ElectionRequest::Weigh(random.below(5))
    }

    fn reaction(&self, _event: &election::ElectionEvent) -> Option<election::ElectionRequest> {
        None
    }

    fn invalid_message(
        random: &mut Random,
        _like: Option<&election::ElectionMessage>,
    ) -> election::ElectionMessage {
        let (term, weight) = (any_number(random), any_number(random));
        match random.below(3) {
            0 => election::ElectionMessage::Campaign { term, weight },
            1 => election::ElectionMessage::Vote { term, granted: random.below(2) == 0 },
            _ => election::ElectionMessage::Lead { term, weight },
        }
    }

    fn timers() -> Vec<election::ElectionTimer> {
        vec![election::ElectionTimer::Election, election::ElectionTimer::Lead]
    }

    fn is_unknown(_error: &NotAMember) -> bool {
        false
    }

    fn needs_sync(message: &election::ElectionMessage) -> bool {
        use election::ElectionMessage::{Campaign, Vote};
        matches!(message, Campaign { .. } | Vote { granted: true, .. })
    }

    fn check_promise(
        records: &[election::ElectionVote],
        to: NodeId,
        promise: &election::ElectionMessage,
    ) -> Result<(), String> {
        use election::ElectionMessage::{Campaign, Vote};
        let last = records.last().copied().unwrap_or_default();
        require(match promise {
            Campaign { term, .. } => last.term == *term,
            Vote { term, granted: true } => last == election::ElectionVote { term: *term, candidate: to },
            _ => false,
        })
    }

    fn decided(event: &election::ElectionEvent) -> Vec<(u64, String)> {
        let election::ElectionEvent::Elected { term, leader } = event;
        vec![(*term, leader.to_string())]
    }
}

impl Subject for Replication {
    fn fresh(id: NodeId, _seed: u64) -> Self {
        Self::new(id)
    }

    fn bootstrap_request(_members: &[NodeId]) -> Option<replication::ReplicationRequest> {
        Some(replication::ReplicationRequest::View(view(1)))
    }

    fn any_request(random: &mut Random, _now: Instant) -> replication::ReplicationRequest {
        match random.below(10) {
            0 => replication::ReplicationRequest::View(view(any_number(random) % 64)),
            1..3 => replication::ReplicationRequest::Read,
            _ => replication::ReplicationRequest::Write(any_value(random)),
        }
    }

    fn reaction(&self, _event: &replication::ReplicationEvent) -> Option<replication::ReplicationRequest> {
        None
    }

    fn invalid_message(
        random: &mut Random,
        like: Option<&replication::ReplicationMessage>,
    ) -> replication::ReplicationMessage {
        use replication::{ReplicationMessage, WriteVersion};
        let version = WriteVersion { epoch: any_number(random), number: any_number(random) };
        match (random.below(5), like) {
            (0, _) => {
                let view = PrimaryView { primary: any_member(random), ..view(any_number(random)) };
                ReplicationMessage::Update { view, version, value: any_value(random) }
            }
            (1, _) => ReplicationMessage::Held(version),
            (2, _) | (_, None) => ReplicationMessage::Superseded(any_number(random)),
            (_, Some(like)) => like.clone(),
        }
    }

    fn timers() -> Vec<replication::ReplicationTimer> {
        vec![replication::ReplicationTimer::Retry]
    }

    fn is_unknown(error: &replication::ReplicationError) -> bool {
        *error == replication::ReplicationError::Unknown
    }

    fn needs_sync(message: &replication::ReplicationMessage) -> bool {
        !matches!(message, replication::ReplicationMessage::Superseded(_))
    }

    fn check_promise(
        records: &[replication::ReplicationRecord],
        _to: NodeId,
        promise: &replication::ReplicationMessage,
    ) -> Result<(), String> {
        use replication::{ReplicationMessage, ReplicationRecord};
        let held = |version| {
            records
                .iter()
                .any(|record| matches!(record, ReplicationRecord::Write(written, _) if *written >= version))
        };
        require(match promise {
            ReplicationMessage::Update { version, .. } | ReplicationMessage::Held(version) => held(*version),
            ReplicationMessage::Superseded(_) => false,
        })
    }

    fn decided(event: &replication::ReplicationEvent) -> Vec<(u64, String)> {
        let replication::ReplicationEvent::Changed(version, value) = event;
        vec![(version.epoch << 32 | version.number, format!("{value:?}"))]
    }
}

/// Returns the view of this epoch. Each epoch has only one.
fn view(epoch: u64) -> PrimaryView {
    let primary = NodeId(1 + epoch % FOUNDERS);
    PrimaryView { epoch, primary, backups: members().filter(|member| *member != primary).collect() }
}

/// The tests use two-phase commit. Three-phase commit is safe only if delays are bounded, and here they are
/// not.
impl Subject for Commit {
    fn fresh(id: NodeId, _seed: u64) -> Self {
        let mut settings = commit::CommitSettings::new(Phases::Two, NodeId(1), (2..=FOUNDERS).map(NodeId));
        settings.delay = Duration::from_millis(10);
        Self::new(id, settings)
    }

    fn bootstrap_request(_members: &[NodeId]) -> Option<commit::CommitRequest> {
        None
    }

    fn any_request(random: &mut Random, _now: Instant) -> commit::CommitRequest {
        match random.below(20) {
            0 => commit::CommitRequest::Vote(false),
            1..5 => commit::CommitRequest::Vote(true),
            5 => commit::CommitRequest::Abort,
            _ => commit::CommitRequest::Commit,
        }
    }

    fn reaction(&self, event: &commit::CommitEvent) -> Option<commit::CommitRequest> {
        (*event == commit::CommitEvent::Prepare).then_some(commit::CommitRequest::Vote(true))
    }

    fn invalid_message(random: &mut Random, _like: Option<&commit::CommitMessage>) -> commit::CommitMessage {
        use commit::CommitMessage;
        let yes = random.below(2) == 0;
        let states = [
            CommitState::Idle,
            CommitState::Asked,
            CommitState::Prepared,
            CommitState::Ready,
            CommitState::Aborted,
            CommitState::Committed,
        ];
        match random.below(7) {
            0 => CommitMessage::Prepare,
            1 => CommitMessage::Vote(yes),
            2 => CommitMessage::Ready,
            3 => CommitMessage::Acknowledged,
            4 => CommitMessage::Decided(yes),
            5 => CommitMessage::Ask { was_down: yes },
            _ => CommitMessage::Stand { state: states[random.below(6) as usize], was_down: yes },
        }
    }

    fn timers() -> Vec<commit::CommitTimer> {
        vec![commit::CommitTimer::Silence]
    }

    fn is_unknown(_error: &commit::CommitError) -> bool {
        false
    }

    fn needs_sync(message: &commit::CommitMessage) -> bool {
        !matches!(message, commit::CommitMessage::Ask { .. })
    }

    fn check_promise(
        records: &[CommitState],
        _to: NodeId,
        promise: &commit::CommitMessage,
    ) -> Result<(), String> {
        use commit::CommitMessage;
        let last = records.last().copied().unwrap_or_default();
        require(match promise {
            CommitMessage::Prepare => last >= CommitState::Asked,
            CommitMessage::Vote(true) | CommitMessage::Ready | CommitMessage::Acknowledged => {
                last >= CommitState::Prepared
            }
            CommitMessage::Decided(commits) => (last == CommitState::Committed) == *commits,
            CommitMessage::Vote(false) => last != CommitState::Committed,
            CommitMessage::Stand { state, .. } => {
                last == *state || *state == CommitState::Aborted && last < CommitState::Ready
            }
            CommitMessage::Ask { .. } => false,
        })
    }

    fn decided(event: &commit::CommitEvent) -> Vec<(u64, String)> {
        match event {
            commit::CommitEvent::Decided(commits) => vec![(0, commits.to_string())],
            commit::CommitEvent::Prepare => Vec::new(),
        }
    }
}

fn any_entry(random: &mut Random) -> LedgerEntry {
    LedgerEntry { number: 0, data: any_value(random) }
}

impl Subject for Ledger {
    fn fresh(id: NodeId, _seed: u64) -> Self {
        Self::new(id, plain_secret(id), plain_keys(FOUNDERS))
    }

    fn bootstrap_request(_members: &[NodeId]) -> Option<ledger::LedgerRequest> {
        None
    }

    fn any_request(random: &mut Random, _now: Instant) -> ledger::LedgerRequest {
        ledger::LedgerRequest::Append(any_entry(random))
    }

    fn reaction(&self, _event: &ledger::LedgerEvent) -> Option<ledger::LedgerRequest> {
        None
    }

    /// Returns a message that a Byzantine member could send: all its signatures are by one member's key.
    fn invalid_message(random: &mut Random, like: Option<&ledger::LedgerMessage>) -> ledger::LedgerMessage {
        use ledger::LedgerMessage;
        let (keys, member, height) = (plain_keys(FOUNDERS), any_member(random), any_number(random));
        let parent = BlockId { height: any_number(random), hash: keys.chain.clone() };
        let block = LedgerBlock { height, parent, entries: vec![any_entry(random), any_entry(random)] };
        let kind = [BallotKind::Notarize, BallotKind::Skip, BallotKind::Finalize][random.below(3) as usize];
        let ballot = LedgerBallot { height, kind, block: block.id(keys.scheme.hash).hash };
        let signature = keys.sign(&plain_secret(member), &ballot);
        match (random.below(8), like) {
            (0, _) => LedgerMessage::Entries(block.entries),
            (1, _) => LedgerMessage::Propose { block, signature, proof: Vec::new() },
            (2, _) => LedgerMessage::Vote(ballot, signature),
            (3, _) => LedgerMessage::Ask { from: height, last: any_number(random) },
            (4, _) | (_, None) => {
                let signatures = vec![(member, signature); keys.quorum()];
                let certificate = LedgerCertificate { ballot, signatures };
                LedgerMessage::Certified(CertifiedHeight { certificate, block: Some(block) })
            }
            (_, Some(like)) => like.clone(),
        }
    }

    fn timers() -> Vec<ledger::LedgerTimer> {
        vec![ledger::LedgerTimer::Skip, ledger::LedgerTimer::Ask]
    }

    fn is_unknown(_error: &NotAMember) -> bool {
        false
    }

    fn needs_sync(message: &ledger::LedgerMessage) -> bool {
        matches!(message, ledger::LedgerMessage::Vote(..) | ledger::LedgerMessage::Propose { .. })
    }

    fn check_promise(
        records: &[ledger::LedgerRecord],
        _to: NodeId,
        promise: &ledger::LedgerMessage,
    ) -> Result<(), String> {
        use ledger::{LedgerMessage, LedgerRecord};
        require(records.iter().any(|record| match (record, promise) {
            (LedgerRecord::Voted(vote, _), LedgerMessage::Vote(ballot, _)) => vote == ballot,
            (LedgerRecord::Voted(_, voted), LedgerMessage::Propose { block, .. }) => {
                voted.as_ref() == Some(block)
            }
            _ => false,
        }))
    }

    fn decided(event: &ledger::LedgerEvent) -> Vec<(u64, String)> {
        let ledger::LedgerEvent::Finalized(block) = event;
        vec![(block.height, format!("{block:?}"))]
    }
}
