//! The bindings of `coterie.textbook.Ledger`.
#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::wire::{Decode, Encode, VERSION};
use coterie_core::textbook::ledger::{
    BallotKind, BlockId, LedgerBallot, LedgerBlock, LedgerCertificate, LedgerEntry, LedgerKeys, LedgerMember,
    LedgerProof, LedgerRequest, SignatureScheme,
};
use coterie_core::verification::sim::World;
use coterie_macros::shielded;
use coterie_net::system::locked;
use data_encoding::HEXLOWER;
use pyo3::prelude::*;
use ring::digest;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

use super::guard;
use super::textbook::{answered, start_group};
use super::verification::sim::TraceRows;

const SCHEME: SignatureScheme = SignatureScheme {
    hash: sha256,
    sign: |secret, text| Bytes::copy_from_slice(key_pair(secret).sign(text).as_ref()),
    verify: |public, text, signature| {
        UnparsedPublicKey::new(&ED25519, public).verify(text, signature).is_ok()
    },
};

fn sha256(text: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest::digest(&digest::SHA256, text).as_ref())
}

pub(super) fn secret_key(seed: u64, member: u64) -> Bytes {
    sha256(&(String::from("a key for lessons"), (seed, member)).to_bytes())
}

fn key_pair(secret: &[u8]) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(secret).expect("`secret_key` returns 32 bytes")
}

/// Returns a ledger's public keys and chain id. The id is a hash of the member list, so changing a member
/// gives a different chain.
fn ledger_keys(members: &[(String, Bytes)]) -> LedgerKeys {
    let chain = sha256(&members.to_bytes());
    let public = (1..).map(NodeId).zip(members.iter().map(|(_, key)| key.clone())).collect();
    LedgerKeys::new(SCHEME, chain, public)
}

/// Returns the keys of a ledger whose members have these names.
pub(super) fn ledger_of(names: Vec<String>, seed: u64) -> LedgerKeys {
    let public = |member| Bytes::copy_from_slice(key_pair(&secret_key(seed, member)).public_key().as_ref());
    ledger_keys(&names.into_iter().zip((1..).map(public)).collect::<Vec<_>>())
}

fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Parses the output of `hex`, and rejects any other text.
fn unhex(text: &str) -> Option<Bytes> {
    HEXLOWER.decode(text.as_bytes()).ok().map(Bytes::from)
}

/// Pairs of a member's id and its signature in hexadecimal.
type Signatures = Vec<(u64, String)>;
/// A block: height, hash, the parent's height and hash, entries, signatures.
type BlockRow = (u64, String, (u64, String), Vec<(u64, String)>, Signatures);

fn signatures(certificate: &LedgerCertificate) -> Signatures {
    certificate.signatures.iter().map(|(member, signature)| (member.0, hex(signature))).collect()
}

fn entry(number: u64, text: String) -> LedgerEntry {
    LedgerEntry { number, data: text.into() }
}

/// Members that keep a ledger. Some of them may be Byzantine.
#[pyclass(frozen, module = "coterie._coterie")]
pub(super) struct TextbookLedger {
    keys: LedgerKeys,
    liars: Arc<Mutex<BTreeSet<NodeId>>>,
    world: Mutex<World<LedgerMember>>,
}

#[shielded]
#[pymethods]
impl TextbookLedger {
    #[new]
    #[pyo3(signature = (names, seed, record=false))]
    fn new(names: Vec<String>, seed: u64, record: bool) -> Self {
        let keys = ledger_of(names, seed);
        let liars = Arc::new(Mutex::new(BTreeSet::new()));
        let known = keys.clone();
        let lying = Arc::clone(&liars);
        let make = move |id: NodeId| {
            let is_liar = locked(&lying).contains(&id);
            let kind = if is_liar { LedgerMember::two_faced } else { LedgerMember::honest };
            kind(id, secret_key(seed, id.0), known.clone())
        };
        let world = start_group(keys.members.len() as u64, seed, record, make);
        Self { keys, liars, world }
    }

    /// Return the `coterie.sim.Trace`, which is complete if the group was created with ``record``.
    fn trace<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        guard::attached(py, &self.world, |world| TraceRows::of(world.trace()))?.show(py, None)
    }

    /// Return the public keys of the members, in hexadecimal.
    fn keys(&self) -> Vec<String> {
        self.keys.members.values().map(|key| hex(key)).collect()
    }

    /// Write an entry. Return the height of its block, or None if too few members are running and honest.
    fn append(&self, py: Python<'_>, member: u64, number: u64, text: String) -> PyResult<Option<u64>> {
        guard::attached(py, &self.world, |world| {
            let height = answered(world, member, LedgerRequest::Append(entry(number, text)))?.ok();
            // Run until the other honest members have learned that the block is final. The wait is bounded,
            // because a member that holds a different block may never find out.
            let honest = |world: &World<LedgerMember>| {
                let running = world.nodes().filter_map(|id| world.machine(id)?.as_honest());
                running.map(|ledger| ledger.last().height).collect::<BTreeSet<_>>().len() == 1
            };
            let _ = world.run_until(Duration::from_secs(1), honest);
            height
        })
    }

    /// Return the height and the hash of the last final block of an honest member.
    fn last(&self, py: Python<'_>, member: u64) -> PyResult<Option<(u64, String)>> {
        guard::attached(py, &self.world, |world| {
            let BlockId { height, hash } = world.machine(NodeId(member))?.as_honest()?.last();
            Some((height, hex(&hash)))
        })
    }

    /// Return the final blocks that an honest member has, and the signatures that finalize the last one.
    fn blocks(&self, py: Python<'_>, member: u64) -> PyResult<Option<(Vec<BlockRow>, Signatures)>> {
        let row = |(block, notarized): (&LedgerBlock, &LedgerCertificate)| {
            let BlockId { height, hash } = block.id(SCHEME.hash);
            let text =
                |entry: &LedgerEntry| (entry.number, String::from_utf8_lossy(&entry.data).into_owned());
            let parent = (block.parent.height, hex(&block.parent.hash));
            (height, hex(&hash), parent, block.entries.iter().map(text).collect(), signatures(notarized))
        };
        guard::attached(py, &self.world, |world| {
            let ledger = world.machine(NodeId(member))?.as_honest()?;
            let last = ledger.last_certificate().map_or_default(signatures);
            Some((ledger.blocks().map(row).collect(), last))
        })
    }

    /// Return a proof that an entry is in a final block, or None if this member has no such block.
    fn proof(&self, py: Python<'_>, member: u64, number: u64, text: String) -> PyResult<Option<Vec<u8>>> {
        guard::attached(py, &self.world, |world| {
            let ledger = world.machine(NodeId(member))?.as_honest()?;
            Some(ledger.proof(&entry(number, text))?.to_bytes().into())
        })
    }

    /// Return the height and the text of the entry that a proof proves, or None if it proves nothing.
    fn proven(&self, proof: &[u8]) -> Option<(u64, String)> {
        let proof = LedgerProof::from_bytes(Bytes::copy_from_slice(proof), VERSION).ok()?;
        let height = proof.headers.first()?.height;
        self.keys.proves(&proof).then(|| (height, String::from_utf8_lossy(&proof.entry.data).into_owned()))
    }

    /// Make a member Byzantine from now on.
    fn lie(&self, py: Python<'_>, member: u64) -> PyResult<()> {
        locked(&self.liars).insert(NodeId(member));
        guard::attached(py, &self.world, |world| {
            // Restart the member so that the change to `liars` takes effect. The simulation rebuilds a member
            // each time the member starts.
            world.crash(NodeId(member));
            world.restart(NodeId(member));
        })
    }

    /// Crash a member.
    fn crash(&self, py: Python<'_>, member: u64) -> PyResult<()> {
        guard::attached(py, &self.world, |world| world.crash(NodeId(member)))
    }

    /// Restart a member with the data on its disk, and let the members commit the pending entries.
    fn restart(&self, py: Python<'_>, member: u64) -> PyResult<()> {
        guard::attached(py, &self.world, |world| {
            world.restart(NodeId(member));
            let _ = world.run(Duration::from_secs(1));
        })
    }
}

/// The names and public keys of a ledger's members, which suffice to verify their signatures.
#[pyclass(frozen, module = "coterie._coterie")]
pub(super) struct TextbookLedgerKeys(LedgerKeys);

#[shielded]
#[pymethods]
impl TextbookLedgerKeys {
    /// Create the keys from each member's name and hexadecimal public key.
    #[new]
    fn new(members: Vec<(String, String)>) -> Self {
        // An invalid key becomes the empty key, which verifies no signature.
        let key = |(name, key): (String, String)| (name, unhex(&key).unwrap_or_default());
        Self(ledger_keys(&members.into_iter().map(key).collect::<Vec<_>>()))
    }

    /// Return why a block is not a valid successor of `before` (None for the first block), or None if it is
    /// valid.
    fn fault(&self, before: Option<(u64, String)>, block: BlockRow) -> Option<&'static str> {
        let (height, hash, parent, entries, signatures) = block;
        let before = before.unwrap_or_else(|| (0, hex(&self.0.chain)));
        let entries = entries.into_iter().map(|(number, text)| entry(number, text)).collect();
        let after = BlockId { height: parent.0, hash: unhex(&parent.1).unwrap_or_default() };
        // Recompute the hash instead of trusting the stored one. Anyone who changed the content could have
        // changed the stored hash too.
        let id = LedgerBlock { height, parent: after, entries }.id(SCHEME.hash);
        if hash != hex(&id.hash) || !self.has_certified(id, BallotKind::Notarize, signatures) {
            return Some("was changed: its members have not signed it like this");
        }
        (parent != before)
            .then_some("does not follow the block before: blocks are missing or in another order")
    }

    /// Return whether these signatures finalize a block.
    fn is_final(&self, height: u64, hash: &str, signatures: Signatures) -> bool {
        let id = unhex(hash).map(|hash| BlockId { height, hash });
        id.is_some_and(|id| self.has_certified(id, BallotKind::Finalize, signatures))
    }
}

impl TextbookLedgerKeys {
    fn has_certified(&self, id: BlockId, kind: BallotKind, signatures: Signatures) -> bool {
        let ballot = LedgerBallot::new(kind, id);
        let signed = signatures.into_iter().map(|(member, text)| Some((NodeId(member), unhex(&text)?)));
        let signatures: Option<Vec<_>> = signed.collect();
        signatures.is_some_and(|signatures| self.0.is_valid(&LedgerCertificate { ballot, signatures }))
    }
}
