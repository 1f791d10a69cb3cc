//! Blocks, their Merkle trees, and the signed votes that certify them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use coterie_macros::{Describe, Wire};

use crate::base::id::NodeId;
use crate::base::protocol::planted;
use crate::base::wire::Encode;

/// An entry of the ledger. Equal entries count as duplicates, and the ledger stores only one of them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Wire, Describe)]
pub struct LedgerEntry {
    /// A number that distinguishes entries with the same data.
    pub number: u64,
    /// The user's data.
    pub data: Bytes,
}

/// The id of a block.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Wire, Describe)]
pub struct BlockId {
    /// The height: the number of the round in which the members voted on the block. Rounds without a block
    /// leave gaps in the chain.
    pub height: u64,
    /// The hash of the block's [`BlockHeader`]. At height 0, where the chain begins, this is the chain's own id.
    pub hash: Bytes,
}

/// The fields that the hash of a block covers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub struct BlockHeader {
    /// The height of the block.
    pub height: u64,
    /// The preceding block.
    pub parent: BlockId,
    /// The root of the Merkle tree of the entries.
    pub root: Bytes,
}

/// A block of the chain.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub struct LedgerBlock {
    /// The height of the block.
    pub height: u64,
    /// The preceding block.
    pub parent: BlockId,
    /// The entries, in order.
    pub entries: Vec<LedgerEntry>,
}

/// What a vote says about a height or its block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Wire, Describe)]
pub enum BallotKind {
    /// The block is valid, and it is the first block that the voter has received for this height.
    #[tag(1)]
    Notarize,
    /// The height gets no block, because none arrived in time. The paper calls this a vote for the dummy block.
    #[tag(2)]
    Skip,
    /// The block is notarized, and the voter has not voted to skip the block's height and never will.
    #[tag(3)]
    Finalize,
}

/// A vote, without its signature.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Wire, Describe)]
pub struct LedgerBallot {
    /// The height.
    pub height: u64,
    /// The kind of the vote.
    pub kind: BallotKind,
    /// The hash of the block; empty in a vote to skip the height.
    pub block: Bytes,
}

impl LedgerBallot {
    /// Creates a vote of the given kind for `block`.
    pub fn new(kind: BallotKind, block: BlockId) -> Self {
        Self { height: block.height, kind, block: block.hash }
    }

    /// Returns the id of the block that the vote is about.
    pub fn block_id(&self) -> BlockId {
        BlockId { height: self.height, hash: self.block.clone() }
    }
}

// Traces and diagrams label a vote with its kind.
impl fmt::Debug for LedgerBallot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {{ height: {} }}", self.kind, self.height)
    }
}

/// The signatures of a quorum on the same ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub struct LedgerCertificate {
    /// The vote that was signed.
    pub ballot: LedgerBallot,
    /// The signatures, by member.
    pub signatures: Vec<(NodeId, Bytes)>,
}

/// A certificate, together with the block that it notarizes, if any.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub struct CertifiedHeight {
    /// The certificate.
    pub certificate: LedgerCertificate,
    /// The block that the certificate notarizes, if any.
    pub block: Option<LedgerBlock>,
}

/// A proof that an entry is in the ledger. Anybody who knows the members' public keys can check it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub struct LedgerProof {
    /// The entry.
    pub entry: LedgerEntry,
    /// The sibling hashes on the path from the entry up to the root. Each hash has a flag that is true if the sibling
    /// is on the left.
    pub path: Vec<(bool, Bytes)>,
    /// The chain of headers, starting at the entry's block and ending at the block that `certificate` finalizes.
    pub headers: Vec<BlockHeader>,
    /// The certificate.
    pub certificate: LedgerCertificate,
}

/// A collision-resistant hash function.
pub type LedgerHash = fn(&[u8]) -> Bytes;

/// The cryptographic functions of a ledger. They are configurable, so that simulations can use fast ones.
#[derive(Clone, Copy, Debug)]
pub struct SignatureScheme {
    /// Hashes a byte string.
    pub hash: LedgerHash,
    /// Signs with a secret key: `sign(secret, text)`.
    pub sign: fn(&[u8], &[u8]) -> Bytes,
    /// Checks a signature with a public key: `verify(public, text, signature)`.
    pub verify: fn(&[u8], &[u8], &[u8]) -> bool,
}

impl PartialEq for SignatureScheme {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::fn_addr_eq(self.hash, other.hash)
            && std::ptr::fn_addr_eq(self.sign, other.sign)
            && std::ptr::fn_addr_eq(self.verify, other.verify)
    }
}

/// Bugs that tests can plant. They are never compiled into a Python wheel.
#[cfg(feature = "mutants")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LedgerMutant {
    /// A vote that occurs twice in a certificate counts twice.
    CountsAVoteTwice,
    /// The signature does not cover the height, so a vote is valid at every height.
    SignsNoHeight,
    /// The signature does not cover the kind of the vote.
    SignsNoKind,
    /// A member votes to finalize a block although it has voted to skip the height.
    FinalizesAfterSkip,
}

/// The chain's id and the public keys of its members: all that is needed to check certificates and proofs.
#[derive(Clone, Debug, PartialEq)]
pub struct LedgerKeys {
    /// The functions for hashing, signing and verifying.
    pub scheme: SignatureScheme,
    /// The id of the chain. Votes for one chain are invalid in another.
    pub chain: Bytes,
    /// The public key of each member.
    pub members: BTreeMap<NodeId, Bytes>,
    #[cfg(feature = "mutants")]
    pub(super) mutant: Option<LedgerMutant>,
}

impl LedgerKeys {
    /// Creates the keys of a chain.
    pub const fn new(scheme: SignatureScheme, chain: Bytes, members: BTreeMap<NodeId, Bytes>) -> Self {
        Self {
            scheme,
            chain,
            members,
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }

    /// Plants a bug in the ledger that uses these keys.
    #[cfg(feature = "mutants")]
    #[must_use]
    pub fn with(self, mutant: LedgerMutant) -> Self {
        Self { mutant: Some(mutant), ..self }
    }

    /// Returns the size of a quorum: two thirds of the members. Any two quorums overlap in at least a third
    /// of the members. So if fewer than a third are Byzantine, the overlap includes an honest member.
    pub fn quorum(&self) -> usize {
        (2 * self.members.len()).div_ceil(3)
    }

    /// Returns the member that proposes the block of this height. The members take turns.
    pub fn leader(&self, height: u64) -> Option<NodeId> {
        let turn = height.wrapping_sub(1) % self.members.len().max(1) as u64;
        self.members.keys().nth(turn as usize).copied()
    }

    /// Returns the start of the chain: the parent of its first block.
    pub fn genesis(&self) -> BlockId {
        BlockId { height: 0, hash: self.chain.clone() }
    }

    /// Signs a vote.
    pub fn sign(&self, secret: &[u8], ballot: &LedgerBallot) -> Bytes {
        (self.scheme.sign)(secret, &self.signed_text(ballot))
    }

    /// Returns whether `signature` is a valid signature by `member` on `ballot`.
    pub fn has_signed(&self, member: NodeId, ballot: &LedgerBallot, signature: &[u8]) -> bool {
        let key = self.members.get(&member);
        key.is_some_and(|key| (self.scheme.verify)(key, &self.signed_text(ballot), signature))
    }

    /// Returns the bytes to sign. They include everything that determines the vote's meaning, so that a
    /// signature cannot be reused for a different vote.
    fn signed_text(&self, ballot: &LedgerBallot) -> Bytes {
        let mut text = ballot.clone();
        if planted!(self, LedgerMutant::SignsNoHeight) {
            text.height = 0;
        }
        if planted!(self, LedgerMutant::SignsNoKind) {
            text.kind = BallotKind::Notarize;
        }
        (self.chain.clone(), text).to_bytes()
    }

    /// Returns whether a quorum has signed a certificate.
    pub fn is_valid(&self, certificate: &LedgerCertificate) -> bool {
        let LedgerCertificate { ballot, signatures } = certificate;
        let signers: BTreeSet<NodeId> = signatures.iter().map(|(member, _)| *member).collect();
        // The signers must be distinct. Otherwise a Byzantine member could fake a quorum by repeating its signature.
        let are_distinct = signers.len() == signatures.len();
        (are_distinct || planted!(self, LedgerMutant::CountsAVoteTwice))
            && signatures.len() >= self.quorum()
            && signatures.iter().all(|(member, signature)| self.has_signed(*member, ballot, signature))
    }

    /// Returns whether a proof is valid. Its path must lead to the Merkle root of the entry's block, and that block
    /// must be finalized or be an ancestor of a finalized block.
    pub fn proves(&self, proof: &LedgerProof) -> bool {
        let mut node = leaf(self.scheme.hash, &proof.entry.to_bytes());
        for (is_left, beside) in &proof.path {
            let (left, right) = if *is_left { (beside, &node) } else { (&node, beside) };
            node = parent_node(self.scheme.hash, left, right);
        }
        // Each header contains the hash of its parent, so the certificate for the last header covers all earlier
        // headers.
        let links = proof.headers.windows(2).all(|pair| pair[1].parent == pair[0].id(self.scheme.hash));
        let (Some(first), Some(last)) = (proof.headers.first(), proof.headers.last()) else { return false };
        let ballot = LedgerBallot::new(BallotKind::Finalize, last.id(self.scheme.hash));
        first.root == node && links && proof.certificate.ballot == ballot && self.is_valid(&proof.certificate)
    }
}

impl BlockHeader {
    /// Returns the id of the block.
    pub fn id(&self, hash: LedgerHash) -> BlockId {
        BlockId { height: self.height, hash: hash(&self.to_bytes()) }
    }
}

impl LedgerBlock {
    /// Returns the header.
    pub fn header(&self, hash: LedgerHash) -> BlockHeader {
        let root = merkle_root(hash, &self.leaves(hash));
        BlockHeader { height: self.height, parent: self.parent.clone(), root }
    }

    /// Returns the id of the block.
    pub fn id(&self, hash: LedgerHash) -> BlockId {
        self.header(hash).id(hash)
    }

    /// Returns the leaves of the Merkle tree.
    pub fn leaves(&self, hash: LedgerHash) -> Vec<Bytes> {
        self.entries.iter().map(|entry| leaf(hash, &entry.to_bytes())).collect()
    }
}

// The Merkle tree of RFC 6962, section 2.1. Leaves and inner nodes are hashed with different prefix bytes, so that
// neither can be mistaken for the other.

/// Returns the leaf hash of `text`.
fn leaf(hash: LedgerHash, text: &[u8]) -> Bytes {
    hash(&[&[0], text].concat())
}

fn parent_node(hash: LedgerHash, left: &[u8], right: &[u8]) -> Bytes {
    hash(&[&[1], left, right].concat())
}

/// Splits the leaves between the root's two subtrees. The size of the left subtree is the largest power of
/// two that is less than the number of leaves.
fn subtrees(leaves: &[Bytes]) -> (&[Bytes], &[Bytes]) {
    leaves.split_at(leaves.len().next_power_of_two() / 2)
}

/// Returns the root of the tree over these leaves.
fn merkle_root(hash: LedgerHash, leaves: &[Bytes]) -> Bytes {
    match leaves {
        [] => hash(&[]),
        [only] => only.clone(),
        _ => {
            let (left, right) = subtrees(leaves);
            parent_node(hash, &merkle_root(hash, left), &merkle_root(hash, right))
        }
    }
}

/// Returns the sibling hashes on the path from the leaf at index `at` up to the root. Each hash has a flag that is true
/// if the sibling is on the left.
pub(super) fn merkle_path(hash: LedgerHash, leaves: &[Bytes], at: usize) -> Vec<(bool, Bytes)> {
    if leaves.len() < 2 {
        return Vec::new();
    }
    let (left, right) = subtrees(leaves);
    let (mut path, beside) = if at < left.len() {
        (merkle_path(hash, left, at), (false, merkle_root(hash, right)))
    } else {
        (merkle_path(hash, right, at - left.len()), (true, merkle_root(hash, left)))
    };
    path.push(beside);
    path
}
