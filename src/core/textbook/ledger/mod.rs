//! A ledger that tolerates Byzantine faults in fewer than a third of its members (the *liars*): Simplex (Chan
//! and Pass, "Simplex Consensus", 2023).
//!
//! ```text
//!   leader of the height   Propose block ──►  members
//!   each member            Vote notarize ──►  members    two thirds: the block is notarized, the next height begins
//!                          Vote finalize ──►  members    two thirds: the block and all before it are final
//!   after a timeout        Vote skip     ──►  members    two thirds: the next height begins without a block
//! ```
//!
//! An honest member notarizes one block per height. If it votes to skip a height, it never votes to finalize
//! it, and vice versa. Any two quorums share an honest member. So a height has at most one notarized block.
//! Once that block is final, its height cannot be skipped, and every later block builds on it.
//!
//! **Deviations from the paper.** Messages may be lost and members may crash. So a member stores its votes
//! before it sends them, and asks one peer after another for any certificates and blocks that it lacks. A
//! leader sends each block together with the certificates that the block builds on. Members vote only while
//! some entry is not yet final.

mod block;
mod liar;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

#[cfg(feature = "mutants")]
pub use block::LedgerMutant;
use block::merkle_path;
pub use block::{
    BallotKind, BlockHeader, BlockId, CertifiedHeight, LedgerBallot, LedgerBlock, LedgerCertificate,
    LedgerEntry, LedgerHash, LedgerKeys, LedgerProof, SignatureScheme,
};
use bytes::Bytes;
use coterie_macros::{Describe, Wire};
pub use liar::{LedgerLiar, LedgerMember};

use super::{NotAMember, peers};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Outbox, Promises, Protocol, planted};
use crate::base::random::Random;
use crate::base::time::Instant;

/// The messages between members.
#[derive(Clone, PartialEq, Eq, Hash, Wire, Describe)]
pub enum LedgerMessage {
    /// Asks the members to write these entries.
    #[tag(1)]
    Entries(Vec<LedgerEntry>),
    /// Proposes a block. Sent by the leader of the block's height.
    #[tag(2)]
    Propose {
        /// The block.
        block: LedgerBlock,
        /// The leader's own vote to notarize the block.
        signature: Bytes,
        /// The certificates for the parent block and for the heights that were skipped since.
        proof: Vec<CertifiedHeight>,
    },
    /// A vote, with the sender's signature.
    #[tag(3)]
    Vote(LedgerBallot, Bytes),
    /// Asks for all certificates and votes, starting at height `from`.
    #[tag(4)]
    Ask {
        /// The first height for which the sender lacks a certificate or a block.
        from: u64,
        /// The height of the sender's last final block.
        last: u64,
    },
    /// A certificate, in answer to [`LedgerMessage::Ask`].
    #[tag(5)]
    Certified(CertifiedHeight),
}

// Traces and diagrams label a vote with its kind, and show no signatures.
impl fmt::Debug for LedgerMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Entries(entries) => f.debug_tuple("Entries").field(entries).finish(),
            Self::Propose { block, .. } => f.debug_tuple("Propose").field(block).finish(),
            Self::Vote(ballot, _) => ballot.fmt(f),
            Self::Ask { from, last } => write!(f, "Ask {{ from: {from}, last: {last} }}"),
            Self::Certified(it) => f.debug_tuple("Certified").field(&it.certificate.ballot).finish(),
        }
    }
}

/// The records in the write-ahead log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub enum LedgerRecord {
    /// The member has voted. A vote to notarize is stored with its block, so that the voter still has the
    /// block after a restart.
    #[tag(1)]
    Voted(LedgerBallot, Option<LedgerBlock>),
    /// A quorum has voted.
    #[tag(2)]
    Certified(CertifiedHeight),
}

/// The timers of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Describe)]
pub enum LedgerTimer {
    /// When this timer expires, the member votes to skip the current height.
    Skip,
    /// When this timer expires, the member asks the next peer for missing certificates and blocks.
    Ask,
}

/// The events for the application. After a restart, they are replayed, starting with the first block.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Describe)]
pub enum LedgerEvent {
    /// This block is final, as are all before it.
    Finalized(LedgerBlock),
}

/// The requests that a member accepts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Describe)]
pub enum LedgerRequest {
    /// Writes an entry, unless the ledger already contains it. Once the entry's block is final, the member
    /// answers with the height of that block.
    Append(LedgerEntry),
}

/// How long a member waits for a certificate before it votes to skip the height. The paper requires three
/// times the maximum message delay.
const SKIP_TIMEOUT: Duration = Duration::from_millis(300);
/// The time between two catch-up requests to other members.
const ASK_EVERY: Duration = Duration::from_millis(50);
/// A member ignores votes and blocks that are at least this many heights ahead, so that a Byzantine peer
/// cannot exhaust its memory. A member that falls this far behind catches up by fetching certificates.
const HEIGHTS_AHEAD: u64 = 16;
/// The maximum number of certificates in the answer to one catch-up request.
const ANSWER_MAX: usize = 64;
/// The maximum number of entries in a block.
const ENTRIES_MAX: usize = 100;
/// The maximum number of pending entries that a member accepts from others.
const WAITING_MAX: usize = 10_000;

/// An honest member.
#[derive(Clone, Debug, PartialEq)]
pub struct Ledger {
    id: NodeId,
    secret: Bytes,
    keys: LedgerKeys,
    /// The maximum number of entries in this member's own blocks.
    entries_max: usize,
    /// The height that this member is voting on. All lower heights have a certificate.
    height: u64,
    certified: BTreeMap<(u64, BallotKind), CertifiedHeight>,
    /// The proposed blocks for the current height and for later heights.
    proposals: BTreeMap<u64, LedgerBlock>,
    /// Maps `(height, kind, member)` to the block hash and signature of the member's first such vote.
    votes: BTreeMap<(u64, BallotKind, NodeId), (Bytes, Bytes)>,
    /// This member's own votes.
    given: BTreeMap<(u64, BallotKind), LedgerBallot>,
    /// The ids of the final blocks.
    chain: Vec<BlockId>,
    /// The entries of the final blocks, each with its height.
    written: BTreeMap<LedgerEntry, u64>,
    /// The entries that are not final.
    pending: BTreeSet<LedgerEntry>,
    asked: BTreeMap<LedgerEntry, Vec<RequestId>>,
    is_timing: bool,
    questions: usize,
}

impl Ledger {
    /// Creates a member that has not started yet. Pass the same `keys` to every member.
    pub fn new(id: NodeId, secret: Bytes, keys: LedgerKeys) -> Self {
        Self {
            id,
            secret,
            keys,
            entries_max: ENTRIES_MAX,
            height: 1,
            certified: BTreeMap::new(),
            proposals: BTreeMap::new(),
            votes: BTreeMap::new(),
            given: BTreeMap::new(),
            chain: Vec::new(),
            written: BTreeMap::new(),
            pending: BTreeSet::new(),
            asked: BTreeMap::new(),
            is_timing: false,
            questions: 0,
        }
    }

    /// Returns the final blocks, in order, each with the certificate that notarized it.
    pub fn blocks(&self) -> impl Iterator<Item = (&LedgerBlock, &LedgerCertificate)> {
        self.chain.iter().filter_map(|id| {
            let notarized = self.certified.get(&(id.height, BallotKind::Notarize))?;
            Some((notarized.block.as_ref()?, &notarized.certificate))
        })
    }

    /// Returns the certificate that finalized the last block.
    pub fn last_certificate(&self) -> Option<&LedgerCertificate> {
        self.chain.last().and_then(|last| self.finalization(last.height))
    }

    /// Returns a proof that an entry is in a final block.
    pub fn proof(&self, entry: &LedgerEntry) -> Option<LedgerProof> {
        let height = *self.written.get(entry)?;
        let onward = &self.chain[self.chain.iter().position(|id| id.height == height)?..];
        let block = self.block(&onward[0])?;
        let hash = self.keys.scheme.hash;
        let at = block.entries.iter().position(|other| other == entry)?;
        // A final block may lack a finalization certificate of its own, but then one of its successors has one.
        let finalization =
            |id: &BlockId| self.finalization(id.height).filter(|it| it.ballot.block == id.hash);
        let certificate = onward.iter().find_map(finalization)?;
        let between = onward.iter().take_while(|id| id.height <= certificate.ballot.height);
        Some(LedgerProof {
            entry: entry.clone(),
            path: merkle_path(hash, &block.leaves(hash), at),
            headers: between.filter_map(|id| Some(self.block(id)?.header(hash))).collect(),
            certificate: certificate.clone(),
        })
    }

    fn is_member(&self, id: NodeId) -> bool {
        self.keys.members.contains_key(&id)
    }

    /// Returns the id of the last final block, or the genesis id if there is none.
    pub fn last(&self) -> BlockId {
        self.chain.last().cloned().unwrap_or_else(|| self.keys.genesis())
    }

    fn finalization(&self, height: u64) -> Option<&LedgerCertificate> {
        self.certified.get(&(height, BallotKind::Finalize)).map(|it| &it.certificate)
    }

    /// Returns the certified vote that ends a height: the `Notarize` vote if there is one, or else the `Skip` vote.
    fn ending(&self, height: u64) -> Option<&LedgerBallot> {
        let endings = (height, BallotKind::Notarize)..(height, BallotKind::Finalize);
        self.certified.range(endings).next().map(|(_, it)| &it.certificate.ballot)
    }

    /// Returns a notarized block.
    fn block(&self, id: &BlockId) -> Option<&LedgerBlock> {
        let notarized = self.certified.get(&(id.height, BallotKind::Notarize))?;
        notarized.block.as_ref().filter(|_| notarized.certificate.ballot.block == id.hash)
    }

    /// Returns block `id` and its ancestors, stopping before the last final block. Returns `None` if a block
    /// is missing, or if `id` does not descend from the last final block.
    fn branch(&self, id: &BlockId) -> Option<Vec<&LedgerBlock>> {
        let last = self.last();
        let mut branch = Vec::new();
        let mut id = id;
        while id.height > last.height {
            let block = self.block(id)?;
            branch.push(block);
            id = &block.parent;
        }
        (*id == last).then_some(branch)
    }

    /// Returns the height from which this member needs to catch up. If the parents of some known blocks are
    /// missing, this is the height of the lowest such parent. Otherwise it is the current height.
    fn first_missing(&self) -> u64 {
        let last = self.last().height;
        let later = self.certified.range((last + 1, BallotKind::Notarize)..);
        let parents = later.filter_map(|(_, it)| Some(&it.block.as_ref()?.parent));
        let missing = parents.filter(|id| id.height > last && self.block(id).is_none()).map(|id| id.height);
        missing.fold(self.height, u64::min)
    }

    /// Returns the latest notarized block below the current height. The next block builds on it, because all
    /// heights in between were skipped.
    fn tip(&self) -> BlockId {
        let before = self.certified.range(..(self.height, BallotKind::Notarize));
        let notarized = before.rev().find(|((_, kind), _)| *kind == BallotKind::Notarize);
        notarized.map_or_else(|| self.keys.genesis(), |(_, it)| it.certificate.ballot.block_id())
    }

    /// Stores a vote of this member, and sends it once it is durable.
    fn vote(&mut self, ballot: &LedgerBallot, out: &mut Outbox<Self>) {
        let signature = self.give(ballot, out);
        for member in self.keys.members.keys() {
            out.send_after_sync(*member, LedgerMessage::Vote(ballot.clone(), signature.clone()));
        }
    }

    /// Stores a vote of this member, and returns its signature.
    fn give(&mut self, ballot: &LedgerBallot, out: &mut Outbox<Self>) -> Bytes {
        let block =
            self.proposals.get(&ballot.height).filter(|_| ballot.kind == BallotKind::Notarize).cloned();
        self.given.insert((ballot.height, ballot.kind), ballot.clone());
        // Persist the vote. Otherwise this member could contradict it after a crash, which is a Byzantine fault.
        out.persist(LedgerRecord::Voted(ballot.clone(), block));
        self.keys.sign(&self.secret, ballot)
    }

    /// Returns the `Propose` message for a block that this member has proposed.
    fn proposal(&self, block: &LedgerBlock, signature: Bytes) -> LedgerMessage {
        let heights = (block.parent.height, BallotKind::Notarize)..(block.height, BallotKind::Notarize);
        let endings = self.certified.range(heights).filter(|((_, kind), _)| *kind != BallotKind::Finalize);
        let proof = endings.map(|(_, it)| it.clone()).collect();
        LedgerMessage::Propose { block: block.clone(), signature, proof }
    }

    /// Stores a new certificate.
    fn certify(&mut self, certified: CertifiedHeight, out: &mut Outbox<Self>) {
        let ballot = &certified.certificate.ballot;
        out.persist(LedgerRecord::Certified(certified.clone()));
        self.certified.insert((ballot.height, ballot.kind), certified);
    }

    /// Handles a certificate from another member, which may be lying.
    fn learn(&mut self, certified: CertifiedHeight, out: &mut Outbox<Self>) {
        let ballot = &certified.certificate.ballot;
        // The signatures cover only the block's hash, so the block itself must be checked against that hash.
        let fits = match (&certified.block, ballot.kind) {
            (Some(block), BallotKind::Notarize) => block.id(self.keys.scheme.hash) == ballot.block_id(),
            (None, BallotKind::Skip | BallotKind::Finalize) => true,
            _ => false,
        };
        let is_new = !self.certified.contains_key(&(ballot.height, ballot.kind));
        // The signatures are checked last, because that check is the most expensive.
        if is_new && fits && self.keys.is_valid(&certified.certificate) {
            self.certify(certified, out);
        }
    }

    /// Counts a vote, and creates a certificate if the vote completes a quorum.
    fn count(&mut self, from: NodeId, ballot: LedgerBallot, signature: Bytes, out: &mut Outbox<Self>) {
        let LedgerBallot { height, kind, block } = ballot.clone();
        // A member votes to finalize a height when it moves on to the next one. So finalize votes can arrive
        // for heights below the current one.
        let oldest = if kind == BallotKind::Finalize { self.last().height + 1 } else { self.height };
        if !(oldest..self.height + HEIGHTS_AHEAD).contains(&height)
            || self.certified.contains_key(&(height, kind))
            || !self.keys.has_signed(from, &ballot, &signature)
        {
            return;
        }
        // Keep only a member's first vote, so that a Byzantine member cannot exhaust memory by voting for many blocks.
        self.votes.entry((height, kind, from)).or_insert((block.clone(), signature));
        let votes = self.votes.range((height, kind, NodeId(0))..=(height, kind, NodeId(u64::MAX)));
        let votes = votes.filter(|(_, (other, _))| *other == block);
        let signatures: Vec<_> = votes.map(|((.., id), (_, signature))| (*id, signature.clone())).collect();
        let proposed = self.proposals.get(&height).filter(|_| kind == BallotKind::Notarize);
        let proposed = proposed.filter(|it| it.id(self.keys.scheme.hash).hash == block).cloned();
        // A notarization certificate is useless without its block. If this member lacks the block, it gets
        // both the certificate and the block later, from another member.
        if signatures.len() >= self.keys.quorum() && (kind != BallotKind::Notarize || proposed.is_some()) {
            let certificate = LedgerCertificate { ballot, signatures };
            self.certify(CertifiedHeight { certificate, block: proposed }, out);
        }
    }

    /// Advances the protocol as far as the known certificates allow.
    fn advance(&mut self, now: Instant, out: &mut Outbox<Self>) {
        while let Some(ballot) = self.ending(self.height) {
            let height = self.height;
            // A member never casts both `Skip` and `Finalize` for one height, so at most one of them reaches a quorum.
            let may_finalize = !self.given.contains_key(&(height, BallotKind::Skip))
                || planted!(self.keys, LedgerMutant::FinalizesAfterSkip);
            if ballot.kind == BallotKind::Notarize && may_finalize {
                self.vote(&LedgerBallot { kind: BallotKind::Finalize, ..ballot.clone() }, out);
            }
            self.enter(height + 1, out);
        }
        self.finalize(out);
        self.propose(false, out);
        self.notarize(out);
        let is_waiting =
            !self.pending.is_empty() && !self.given.contains_key(&(self.height, BallotKind::Skip));
        // Run the skip timer only while entries are pending, so that an idle ledger does not keep skipping heights.
        if is_waiting && !self.is_timing {
            out.set(LedgerTimer::Skip, now + SKIP_TIMEOUT);
        } else if self.is_timing && !is_waiting {
            out.cancel(LedgerTimer::Skip);
        }
        self.is_timing = is_waiting;
    }

    /// Begins to vote on a height.
    fn enter(&mut self, height: u64, out: &mut Outbox<Self>) {
        self.height = height;
        self.proposals = self.proposals.split_off(&height);
        let last = self.last().height;
        self.votes.retain(|(of, kind, _), _| *of >= height || (*kind == BallotKind::Finalize && *of > last));
        if std::mem::take(&mut self.is_timing) {
            out.cancel(LedgerTimer::Skip);
        }
    }

    /// Extends `chain` up to the highest block that has a `Finalize` certificate and whose ancestors are all known.
    fn finalize(&mut self, out: &mut Outbox<Self>) {
        let later = (self.last().height + 1, BallotKind::Notarize)..;
        let finalized =
            self.certified.range(later).rev().filter(|((_, kind), _)| *kind == BallotKind::Finalize);
        let mut ids = finalized.map(|(_, it)| it.certificate.ballot.block_id());
        let Some(branch) = ids.find_map(|id| self.branch(&id)) else { return };
        for block in branch.into_iter().rev().cloned().collect::<Vec<_>>() {
            for entry in &block.entries {
                self.pending.remove(entry);
                self.written.insert(entry.clone(), block.height);
                for id in self.asked.remove(entry).unwrap_or_default() {
                    out.answer(id, Ok(block.height));
                }
            }
            self.chain.push(block.id(self.keys.scheme.hash));
            out.notify(LedgerEvent::Finalized(block));
        }
    }

    /// Proposes a block if it is this member's turn. An empty block helps to finalize the earlier blocks, but
    /// is proposed only if `is_late` is true, which means that the `Ask` timer has expired.
    fn propose(&mut self, is_late: bool, out: &mut Outbox<Self>) {
        let is_turn = self.keys.leader(self.height) == Some(self.id);
        if self.pending.is_empty() || !is_turn || self.proposals.contains_key(&self.height) {
            return;
        }
        let parent = self.tip();
        let Some(branch) = self.branch(&parent) else { return };
        // Entries stay in `pending` until they are final, so skip those that a notarized block already holds.
        let is_new = |entry: &&LedgerEntry| !branch.iter().any(|block| block.entries.contains(entry));
        let mut entries = self.pending.iter().filter(is_new).cloned().peekable();
        if entries.peek().is_none() && !is_late {
            return;
        }
        let entries = entries.take(self.entries_max).collect();
        let block = LedgerBlock { height: self.height, parent, entries };
        self.proposals.insert(self.height, block.clone());
        // The leader stores its vote together with the block, so that it cannot propose a different block for
        // this height after a crash.
        let signature = self.give(&self.notarizes(&block), out);
        let proposal = self.proposal(&block, signature);
        for member in self.keys.members.keys() {
            out.send_after_sync(*member, proposal.clone());
        }
    }

    fn notarizes(&self, block: &LedgerBlock) -> LedgerBallot {
        LedgerBallot::new(BallotKind::Notarize, block.id(self.keys.scheme.hash))
    }

    /// Votes for the first block that the leader proposed at this height, if that block is valid.
    fn notarize(&mut self, out: &mut Outbox<Self>) {
        if let Some(block) = self.proposals.get(&self.height)
            && !self.given.contains_key(&(self.height, BallotKind::Notarize))
            && self.may_follow(block)
        {
            self.vote(&self.notarizes(block), out);
        }
    }

    /// Returns whether a block continues the chain: its parent is notarized, every height between parent and
    /// block was skipped, and no entry would appear twice in the chain.
    fn may_follow(&self, block: &LedgerBlock) -> bool {
        let Some(branch) = self.branch(&block.parent) else { return false };
        let mut seen: BTreeSet<&LedgerEntry> = branch.iter().flat_map(|block| &block.entries).collect();
        block.parent.height < block.height
            // The height of a final block never gets a skip certificate, so no later block can bypass a final block.
            && (block.parent.height + 1..block.height)
                .all(|height| self.certified.contains_key(&(height, BallotKind::Skip)))
            && block.entries.iter().all(|entry| !self.written.contains_key(entry) && seen.insert(entry))
    }

    /// Asks the next member for missing certificates and blocks, and resends the entries that are not final.
    fn ask(&mut self, now: Instant, out: &mut Outbox<Self>) {
        let peers: Vec<NodeId> = peers(self.keys.members.keys(), self.id).collect();
        self.questions += 1;
        if let Some(peer) = peers.get(self.questions % peers.len().max(1)) {
            out.send(*peer, LedgerMessage::Ask { from: self.first_missing(), last: self.last().height });
            if !self.pending.is_empty() {
                let entries = self.pending.iter().take(ENTRIES_MAX).cloned().collect();
                out.send(*peer, LedgerMessage::Entries(entries));
            }
        }
        self.propose(true, out);
        out.set(LedgerTimer::Ask, now + ASK_EVERY);
    }

    /// Answers a catch-up request by sending certificates. If `peer` is at the same height as this member,
    /// also sends this member's votes.
    fn tell(&self, peer: NodeId, from: u64, last: u64, out: &mut Outbox<Self>) {
        for (_, certified) in self.certified.range((from, BallotKind::Notarize)..).take(ANSWER_MAX) {
            out.send(peer, LedgerMessage::Certified(certified.clone()));
        }
        let finalized =
            self.chain.iter().rev().find_map(|id| self.certified.get(&(id.height, BallotKind::Finalize)));
        let is_missing = |height| last < height && height < from;
        if let Some(certified) = finalized.filter(|it| is_missing(it.certificate.ballot.height)) {
            out.send(peer, LedgerMessage::Certified(certified.clone()));
        }
        // Individual votes help only at a height that has no certificate yet.
        if from != self.height {
            return;
        }
        for ballot in self.given.range((from, BallotKind::Notarize)..).map(|(_, ballot)| ballot) {
            let signature = self.keys.sign(&self.secret, ballot);
            let is_own = ballot.kind == BallotKind::Notarize && self.keys.leader(from) == Some(self.id);
            let message = match self.proposals.get(&from).filter(|_| is_own) {
                Some(block) => self.proposal(block, signature),
                None => LedgerMessage::Vote(ballot.clone(), signature),
            };
            out.send_after_sync(peer, message);
        }
    }
}

impl Protocol for Ledger {
    type Message = LedgerMessage;
    type Record = LedgerRecord;
    type Timer = LedgerTimer;
    type Event = LedgerEvent;
    type Request = LedgerRequest;
    type Answer = u64;
    type Error = NotAMember;

    fn start(&mut self, now: Instant, _random: Random, records: Vec<LedgerRecord>, out: &mut Outbox<Self>) {
        for record in records {
            match record {
                LedgerRecord::Voted(ballot, block) => {
                    self.proposals.extend(block.map(|block| (ballot.height, block)));
                    self.given.insert((ballot.height, ballot.kind), ballot);
                }
                LedgerRecord::Certified(certified) => {
                    let LedgerBallot { height, kind, .. } = certified.certificate.ballot;
                    self.certified.insert((height, kind), certified);
                }
            }
        }
        if self.is_member(self.id) {
            // After a restart, this member does not vote to finalize heights that were certified before the crash.
            let mut height = 1;
            while self.ending(height).is_some() {
                height += 1;
            }
            self.finalize(out);
            self.enter(height, out);
            // Count this member's own votes again. The other members resend their votes on request, but nobody sends
            // this member's votes back to it.
            let given = self.given.range((self.last().height, BallotKind::Notarize)..);
            for ballot in given.map(|(_, ballot)| ballot.clone()).collect::<Vec<_>>() {
                let signature = self.keys.sign(&self.secret, &ballot);
                self.count(self.id, ballot, signature, out);
            }
            self.advance(now, out);
            out.set(LedgerTimer::Ask, now + ASK_EVERY);
        }
    }

    fn receive(&mut self, now: Instant, from: NodeId, message: LedgerMessage, out: &mut Outbox<Self>) {
        if !self.is_member(from) || !self.is_member(self.id) {
            return;
        }
        match message {
            LedgerMessage::Entries(entries) => {
                let room = WAITING_MAX.saturating_sub(self.pending.len());
                let unwritten = entries.into_iter().filter(|entry| !self.written.contains_key(entry));
                self.pending.extend(unwritten.take(room));
            }
            LedgerMessage::Propose { block, signature, proof } => {
                let Some(leader) = self.keys.leader(block.height) else { return };
                let ballot = self.notarizes(&block);
                let is_near = (self.height..self.height + HEIGHTS_AHEAD).contains(&block.height);
                if !is_near || !self.keys.has_signed(leader, &ballot, &signature) {
                    return;
                }
                for certified in proof {
                    self.learn(certified, out);
                }
                // A lying leader may propose several blocks for a height. Only the first one can get this
                // member's vote.
                self.proposals.entry(block.height).or_insert(block);
                self.count(leader, ballot, signature, out);
            }
            LedgerMessage::Vote(ballot, signature) => self.count(from, ballot, signature, out),
            // A catch-up request changes no state, so `advance` is not needed.
            LedgerMessage::Ask { from: height, last } => return self.tell(from, height, last, out),
            LedgerMessage::Certified(certified) => self.learn(certified, out),
        }
        self.advance(now, out);
    }

    fn expire(&mut self, now: Instant, timer: LedgerTimer, out: &mut Outbox<Self>) {
        match timer {
            LedgerTimer::Skip if std::mem::take(&mut self.is_timing) => {
                let skip = LedgerBallot { height: self.height, kind: BallotKind::Skip, block: Bytes::new() };
                self.vote(&skip, out);
            }
            LedgerTimer::Ask if self.is_member(self.id) => self.ask(now, out),
            _ => {}
        }
    }

    fn request(&mut self, now: Instant, id: RequestId, request: LedgerRequest, out: &mut Outbox<Self>) {
        let LedgerRequest::Append(entry) = request;
        if !self.is_member(self.id) {
            out.answer(id, Err(NotAMember));
        } else if let Some(height) = self.written.get(&entry) {
            out.answer(id, Ok(*height));
        } else {
            // Send the entry to all peers. The next leader needs it for its block. The other peers need it
            // because they run their skip timers only while they know of a pending entry.
            for peer in peers(self.keys.members.keys(), self.id) {
                out.send(peer, LedgerMessage::Entries(vec![entry.clone()]));
            }
            self.asked.entry(entry.clone()).or_default().push(id);
            self.pending.insert(entry);
            self.advance(now, out);
        }
    }
}

impl Promises for Ledger {
    type Promised = usize;

    /// Returns how many votes this member has cast. The count never decreases.
    fn promised(&self) -> usize {
        self.given.len()
    }
}
