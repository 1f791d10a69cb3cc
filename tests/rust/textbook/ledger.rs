//! No height has two final blocks while fewer than a third of the members are Byzantine, and entries become
//! final once messages arrive in time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::Effect;
use coterie_core::base::time::Instant;
use coterie_core::textbook::ledger::{
    LedgerBlock, LedgerEntry, LedgerEvent, LedgerKeys, LedgerMember, LedgerRequest, SignatureScheme,
};
use coterie_core::verification::check::Violation;
use coterie_core::verification::sim::{NoApplication, ProcessView, World, WorldWatch};
use xxhash_rust::xxh3::xxh3_128;

use super::{CALM, Callers, HORIZON, broken};

/// A fast, insecure scheme in which the public key is the secret key. Byzantine members in these simulations
/// sign only with their own key.
const PLAIN: SignatureScheme = SignatureScheme {
    hash: plain_hash,
    sign: |secret, text| plain_hash(&[secret, text].concat()),
    verify: |public, text, signature| plain_hash(&[public, text].concat()) == signature,
};

fn plain_hash(text: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&xxh3_128(text).to_le_bytes())
}

pub(crate) fn plain_secret(member: NodeId) -> Bytes {
    Bytes::copy_from_slice(&member.0.to_le_bytes())
}

/// Returns the keys of the members 1 to `members`.
pub(crate) fn plain_keys(members: u64) -> LedgerKeys {
    let public = (1..=members).map(|id| (NodeId(id), plain_secret(NodeId(id)))).collect();
    LedgerKeys::new(PLAIN, Bytes::from_static(b"a chain"), public)
}

#[derive(Default)]
struct Judge {
    liars: BTreeSet<NodeId>,
    requested: BTreeSet<LedgerEntry>,
    /// The final blocks.
    blocks: BTreeMap<u64, LedgerBlock>,
    /// The height of the last final block of each member.
    last: BTreeMap<NodeId, u64>,
}

impl WorldWatch<LedgerMember, NoApplication> for Judge {
    fn asked(&mut self, _at: Instant, _node: NodeId, _id: RequestId, request: &LedgerRequest) {
        let LedgerRequest::Append(entry) = request;
        self.requested.insert(entry.clone());
    }

    fn effect(
        &mut self,
        seen: &ProcessView<'_, LedgerMember, NoApplication>,
        effect: &Effect<LedgerMember>,
    ) -> Result<(), Violation> {
        let Effect::Notify(LedgerEvent::Finalized(block)) = effect else { return Ok(()) };
        if self.liars.contains(&seen.node) {
            return Ok(());
        }
        let known = self.blocks.entry(block.height).or_insert_with(|| block.clone());
        if known != block {
            let detail = format!("{known:?} and, says {:?}, {block:?}", seen.node);
            return Err(Violation::new("one final block a height", detail));
        }
        let last = self.last.insert(seen.node, block.height).unwrap_or(0);
        // After a restart, a member begins again with its first block.
        if block.parent.height != last && block.parent.height != 0 {
            let detail = format!("{:?} has {last} before {block:?}", seen.node);
            return Err(Violation::new("final blocks form a chain", detail));
        }
        match block.entries.iter().find(|entry| !self.requested.contains(entry)) {
            Some(entry) => Err(Violation::new("what is written was requested", format!("{entry:?}"))),
            None => Ok(()),
        }
    }
}

type LedgerWorld = World<LedgerMember, NoApplication, Judge, Callers<LedgerMember>>;

fn entry(number: u64) -> LedgerEntry {
    LedgerEntry { number, data: Bytes::from_static(b"entry") }
}

/// Runs a simulation with `liars` Byzantine members. At the end, every honest member must be able to append
/// an entry.
fn run(seed: u64, members: u64, liars: u64, keys: LedgerKeys) -> Result<LedgerWorld, String> {
    let is_liar = move |id: NodeId| (id.0 + seed) % members < liars;
    let make = move |id| {
        let (secret, keys) = (plain_secret(id), keys.clone());
        if is_liar(id) {
            LedgerMember::any_liar(id, secret, keys, seed)
        } else {
            LedgerMember::honest(id, secret, keys)
        }
    };
    let load = Callers::new(seed, Duration::from_millis(40), |_, count| LedgerRequest::Append(entry(count)));
    let judge =
        Judge { liars: (1..=members).map(NodeId).filter(|id| is_liar(*id)).collect(), ..Judge::default() };
    let mut world: LedgerWorld = World::with(broken(seed, members), make, judge, load);
    world.run(HORIZON + Duration::from_secs(1)).map_err(|failure| failure.to_string())?;
    let honest = world.nodes().filter(|id| !is_liar(*id)).collect::<Vec<_>>();
    let asked: Vec<RequestId> =
        honest.iter().map(|id| world.request(*id, LedgerRequest::Append(entry(u64::MAX - id.0)))).collect();
    let is_done = |world: &LedgerWorld| asked.iter().all(|id| world.answer(*id).is_some());
    match world.run_until(CALM, is_done) {
        Ok(true) => Ok(world),
        Ok(false) => Err(format!("seed {seed}: an entry is not final {CALM:?} after the last fault")),
        Err(failure) => Err(failure.to_string()),
    }
}

/// Returns how many members may be Byzantine: fewer than a third.
const fn tolerated(members: u64) -> u64 {
    (members - 1) / 3
}

/// `COTERIE_WORLDS=100000 cargo test --release members_agree -- --ignored` runs more simulations.
#[test]
#[ignore = "slow"]
fn members_agree_under_all_faults_while_fewer_than_a_third_are_byzantine() {
    let worlds = std::env::var("COTERIE_WORLDS").ok().and_then(|count| count.parse().ok()).unwrap_or(1_000);
    let mut blocks = 0;
    for seed in 0..worlds {
        let members = [4, 4, 5, 7][seed as usize % 4];
        let world = run(seed, members, tolerated(members), plain_keys(members));
        blocks += world.unwrap_or_else(|error| panic!("{error}")).watch().blocks.len();
    }
    println!("{worlds} worlds, {blocks} final blocks");
    assert!(blocks > 5 * worlds as usize, "only {blocks} blocks");
}

#[test]
#[ignore = "slow"]
fn members_can_disagree_once_a_third_are_byzantine() {
    let is_fork = |error: &String| error.contains("one final block a height");
    let forks = (0..100).filter(|seed| run(*seed, 3, 1, plain_keys(3)).is_err_and(|it| is_fork(&it))).count();
    println!(
        "{forks} of 100 worlds with three members, one of which lies, have two final blocks at one height"
    );
    assert!(forks > 0);
}

#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn planted_bugs_of_the_ledger_are_found() {
    use coterie_core::textbook::ledger::LedgerMutant::{
        CountsAVoteTwice, FinalizesAfterSkip, SignsNoHeight, SignsNoKind,
    };
    let all = [CountsAVoteTwice, SignsNoHeight, SignsNoKind, FinalizesAfterSkip];
    super::find(&all, 20_000, |seed, mutant| run(seed, 4, 1, plain_keys(4).with(mutant)).map(drop));
}
