//! Acknowledged writes survive each change of primary, and no read returns an older value.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::Effect;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::textbook::replication::{
    PrimaryView, Replication, ReplicationAnswer, ReplicationError, ReplicationEvent, ReplicationRequest,
    WriteVersion,
};
use coterie_core::verification::check::Violation;
use coterie_core::verification::sim::{
    LoadRequests, NoApplication, ProcessView, World, WorldLoad, WorldWatch,
};

use super::{CALM, HORIZON, broken};

/// The checker. All written values are distinct, so a value is identified by its first version.
#[derive(Default)]
struct Judge {
    versions: BTreeMap<Bytes, WriteVersion>,
    /// The latest write that a client knows of.
    known: WriteVersion,
    /// Each open request, with the latest write known when it was sent.
    asked: BTreeMap<RequestId, (ReplicationRequest, WriteVersion)>,
    written: u64,
    read: u64,
}

impl WorldWatch<Replication, NoApplication> for Judge {
    fn asked(&mut self, _at: Instant, _node: NodeId, id: RequestId, request: &ReplicationRequest) {
        self.asked.insert(id, (request.clone(), self.known));
    }

    fn effect(
        &mut self,
        seen: &ProcessView<'_, Replication, NoApplication>,
        effect: &Effect<Replication>,
    ) -> Result<(), Violation> {
        match effect {
            Effect::Notify(ReplicationEvent::Changed(version, value)) => {
                self.versions.entry(value.clone()).or_insert(*version);
            }
            Effect::Answer(id, Ok(answer)) => {
                let Some((request, known)) = self.asked.remove(id) else { return Ok(()) };
                let value = match (answer, request) {
                    (ReplicationAnswer::Value(value), _) => {
                        self.read += 1;
                        value.clone()
                    }
                    (ReplicationAnswer::Written, ReplicationRequest::Write(value)) => {
                        self.written += 1;
                        value
                    }
                    _ => return Ok(()),
                };
                let version = self.versions.get(&value).copied().unwrap_or_default();
                if version < known {
                    let detail = format!("{:?} says {version:?}, when {known:?} was known", seen.node);
                    return Err(Violation::new("nothing that was acknowledged is lost", detail));
                }
                self.known = self.known.max(version);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Installs valid new views, whether or not the primary is healthy. In between, it writes and reads at random
/// members.
struct ViewService {
    random: Random,
    members: u64,
    /// The last view that its primary confirmed, and all later views.
    views: Vec<PrimaryView>,
    asked: BTreeMap<RequestId, u64>,
    count: u64,
}

const PAUSE: Duration = Duration::from_millis(10);

impl ViewService {
    fn next_view(&mut self) -> PrimaryView {
        let epoch = self.views.last().map_or(0, |view| view.epoch) + 1;
        let is_in = |view: &PrimaryView, node: &NodeId| view.primary == *node || view.backups.contains(node);
        let all = (1..=self.members).map(NodeId);
        let eligible: Vec<NodeId> =
            all.clone().filter(|node| self.views.iter().all(|view| is_in(view, node))).collect();
        let primary = eligible[self.random.below(eligible.len() as u64) as usize];
        let backups = all.filter(|node| *node != primary && self.random.below(3) > 0).collect();
        PrimaryView { epoch, primary, backups }
    }
}

impl WorldLoad<Replication> for ViewService {
    fn begin(&mut self, asks: &mut LoadRequests<'_, Replication>) {
        self.wake(0, asks);
    }

    fn wake(&mut self, _token: u64, asks: &mut LoadRequests<'_, Replication>) {
        self.count += 1;
        let ends = asks.now() > Instant::ZERO + HORIZON + CALM / 2;
        let last = self.views.last().map_or(NodeId(1), |view| view.primary);
        let target =
            if self.random.below(4) == 0 { NodeId(1 + self.random.below(self.members)) } else { last };
        match self.random.below(40) {
            0 if !ends => {
                let view = self.next_view();
                let id = asks.request(view.primary, ReplicationRequest::View(view.clone()));
                self.asked.insert(id, view.epoch);
                self.views.push(view);
            }
            1..20 => drop(asks.request(target, ReplicationRequest::Read)),
            _ => drop(asks.request(target, ReplicationRequest::Write(self.count.to_string().into()))),
        }
        if asks.now() < Instant::ZERO + HORIZON + CALM {
            asks.wake_at(asks.now() + PAUSE, 0);
        }
    }

    fn answered(
        &mut self,
        _node: NodeId,
        id: RequestId,
        answer: Result<ReplicationAnswer, ReplicationError>,
        _asks: &mut LoadRequests<'_, Replication>,
    ) {
        if let Some(epoch) = self.asked.remove(&id)
            && answer == Ok(ReplicationAnswer::Serves)
        {
            self.views.retain(|view| view.epoch >= epoch);
        }
    }
}

fn run(seed: u64, make: impl Fn(Replication) -> Replication + Send + 'static) -> Result<(u64, u64), String> {
    let members = 3 + seed % 3;
    let first = PrimaryView { epoch: 0, primary: NodeId(1), backups: (2..=members).map(NodeId).collect() };
    let load = ViewService {
        random: Random::new(!seed),
        members,
        views: vec![first],
        asked: BTreeMap::new(),
        count: 0,
    };
    let make = move |id| make(Replication::new(id));
    let mut world: World<Replication, NoApplication, Judge, ViewService> =
        World::with(broken(seed, members), make, Judge::default(), load);
    world.run(HORIZON + CALM).map_err(|failure| failure.to_string())?;
    Ok((world.watch().written, world.watch().read))
}

#[test]
#[ignore = "slow"]
fn no_acknowledged_write_is_lost_when_the_primary_changes() {
    let (mut written, mut read) = (0, 0);
    for seed in 0..300 {
        let (writes, reads) = run(seed, |machine| machine).unwrap_or_else(|error| panic!("{error}"));
        assert!(writes > 0, "seed {seed}: nothing was ever written");
        (written, read) = (written + writes, read + reads);
    }
    println!("{written} written, {read} read");
    assert!(written > 10_000 && read > 10_000, "{written} written, {read} read");
}

#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn planted_bugs_of_replication_are_found() {
    use coterie_core::textbook::replication::ReplicationMutant::{
        HeldBeforeItsRecord, OneBackupIsEnough, ReadsAlone, TakesFromEarlierEpochs,
    };
    let all = [OneBackupIsEnough, TakesFromEarlierEpochs, HeldBeforeItsRecord, ReadsAlone];
    super::find(&all, 5_000, |seed, mutant| run(seed, move |machine| machine.with(mutant)).map(drop));
}
