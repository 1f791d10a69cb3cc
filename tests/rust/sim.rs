//! The simulator's own guarantees.

mod rows;
pub(crate) mod toys;

use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::{Effect, PeerLink, Protocol};
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::verification::check::Violation;
use coterie_core::verification::sim::{
    Fault, FaultKind, FaultPlan, LEADER, Latency, Links, NoApplication, ProcessView, Swarm, TraceVerb, VOTER,
    World, WorldSettings, WorldWatch, replay,
};
use toys::{Keep, PING_INTERVAL, Pinger, Replicator};

use crate::helpers::ms;

fn pingers(settings: WorldSettings) -> World<Pinger> {
    let members = settings.members;
    World::new(settings, move |id| Pinger::new(id, members))
}

fn replicators(settings: WorldSettings) -> World<Replicator> {
    let members = settings.members;
    World::new(settings, move |id| Replicator::new(id, members))
}

pub(crate) fn swarm(seed: u64, members: u64) -> WorldSettings {
    let mut settings = WorldSettings::new(seed, members);
    let mut swarm = Swarm::new(members, ms(2_000));
    swarm.interval = ms(200);
    swarm.length = ms(80);
    swarm.share = 0.6;
    swarm.jump_max = ms(50);
    settings.faults = swarm.draw(seed);
    settings
}

#[test]
fn every_ping_is_answered_when_there_are_no_faults() {
    let mut world = pingers(WorldSettings::new(1, 5));
    world.run(ms(1_000)).expect("nothing is watched");
    for node in world.nodes() {
        let heard = world.machine(node).expect("it runs").heard;
        assert!((4 * 98..=4 * 101).contains(&heard), "{node:?} heard {heard}");
    }
    assert_eq!((world.statistics().lost, world.statistics().crashes), (0, 0));
}

#[test]
fn a_heal_cancels_a_partition_that_is_due_but_has_not_begun() {
    let mut world = pingers(WorldSettings::new(1, 3));
    world.strike(Fault::FOR_EVER, FaultKind::Partition { side: vec![NodeId(1)] });
    world.heal();
    world.run(ms(1_000)).expect("nothing is watched");
    assert_eq!(world.statistics().lost, 0);
}

#[test]
fn a_value_stored_by_all_processes_is_answered_once() {
    let mut world = replicators(WorldSettings::new(2, 3));
    let ids: Vec<_> = (0..20).map(|value| world.request(NodeId(1), 100 + value)).collect();
    let refused = world.request(NodeId(2), 7);
    world.run(ms(100)).expect("nothing breaks");
    for (position, id) in ids.into_iter().enumerate() {
        assert_eq!(world.answer(id), Some(&Ok(position as u64)));
    }
    assert_eq!(world.answer(refused), Some(&Err("ask process 1")));
    for node in world.nodes() {
        assert_eq!(world.machine(node).expect("it runs").kept, (100..120).collect::<Vec<u64>>());
    }
}

#[test]
fn equal_seeds_give_equal_digests_and_different_seeds_differ() {
    let mut digests: Vec<u64> = (0..20)
        .map(|seed| {
            replay(|| replicators(swarm(seed, 3)), ms(3_000)).unwrap_or_else(|differs| panic!("{differs}"))
        })
        .collect();
    digests.sort_unstable();
    digests.dedup();
    assert_eq!(digests.len(), 20);
}

#[test]
fn digests_are_the_same_on_every_platform() {
    let digest = |seed| {
        let mut world = pingers(swarm(seed, 5));
        world.run(ms(3_000)).expect("nothing is watched");
        format!("{:016x}", world.digest())
    };
    assert_eq!([1, 2, 3].map(digest), ["5f33d61af3500934", "e30e919329d4c095", "c282535c3be8657b"]);
}

#[test]
fn nondeterminism_is_reported_at_the_first_step_that_differs() {
    // The factory behaves differently in its second run, as it would if it used a clock, a hash seed or an
    // address.
    let mut runs = 0;
    let build = || {
        runs += 1;
        let members = if runs == 1 { 3 } else { 4 };
        let mut settings = WorldSettings::new(1, 3);
        settings.network.hints = false;
        World::<Pinger>::new(settings, move |id| Pinger::new(id, members))
    };
    let divergence = replay(build, ms(100)).expect_err("the runs differ");
    assert_eq!(divergence.step, 4, "the lives begin alike; {divergence}");
    let two = divergence.two.clone().expect("the second run does more");
    assert_eq!((two.verb, two.peer), (TraceVerb::Send, Some(NodeId(4))), "{divergence}");
    assert_ne!(divergence.one, divergence.two);
}

/// Checks durability: promises (messages that wait for a sync) are sent in order, and the records that they
/// acknowledge survive a crash.
#[derive(Default)]
pub(crate) struct Durable {
    /// For each process, the greatest number of records that it has acknowledged.
    acknowledged: Vec<u64>,
    pub(crate) promised: u64,
    pub(crate) starts: u64,
}

impl WorldWatch<Replicator, NoApplication> for Durable {
    fn recovered(&mut self, _at: Instant, node: NodeId, records: &[u64]) -> Result<(), Violation> {
        self.acknowledged.resize(self.acknowledged.len().max(node.0 as usize + 1), 0);
        self.starts += 1;
        let acknowledged = self.acknowledged[node.0 as usize];
        if (records.len() as u64) < acknowledged {
            return Err(Violation::new(
                "durability",
                format!("{node:?} forgot: {} of {acknowledged}", records.len()),
            ));
        }
        Ok(())
    }

    fn promised(
        &mut self,
        seen: &ProcessView<'_, Replicator, NoApplication>,
        _to: NodeId,
        message: &Keep,
    ) -> Result<(), Violation> {
        let acknowledged = &mut self.acknowledged[seen.node.0 as usize];
        self.promised += 1;
        if let Keep::Kept(count) = message {
            if count < acknowledged {
                return Err(Violation::new("order of promises", format!("{count} after {acknowledged}")));
            }
            *acknowledged = *count;
        }
        Ok(())
    }

    fn effect(
        &mut self,
        seen: &ProcessView<'_, Replicator, NoApplication>,
        effect: &Effect<Replicator>,
    ) -> Result<(), Violation> {
        // The planted bug uses `Send` for a message that must wait for a sync.
        if let Effect::Send(_, Keep::Kept(count)) = effect {
            self.acknowledged[seen.node.0 as usize] = *count;
        }
        Ok(())
    }
}

fn watched_replicators(seed: u64, acks_early: bool) -> World<Replicator, NoApplication, Durable> {
    let members = 3;
    let make = move |id| {
        let mut replicator = Replicator::new(id, members);
        replicator.acks_early = acks_early;
        replicator
    };
    World::with(swarm(seed, members), make, Durable::default(), ())
}

fn run_with_requests(
    world: &mut World<Replicator, NoApplication, Durable>,
) -> Result<(), coterie_core::verification::sim::WorldFailure> {
    for value in 0..300 {
        world.request(NodeId(1), value);
        world.run(ms(10))?;
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn a_promise_is_never_sent_before_its_records_are_durable() {
    let (mut promised, mut starts) = (0, 0);
    for seed in 0..60 {
        let mut world = watched_replicators(seed, false);
        run_with_requests(&mut world).unwrap_or_else(|failure| panic!("{failure}"));
        promised += world.watch().promised;
        starts += world.watch().starts - 3;
    }
    println!("{promised} promises, {starts} restarts");
    assert!(promised > 10_000 && starts > 100, "{promised} promises, {starts} restarts");
}

#[test]
#[ignore = "slow"]
fn an_acknowledgement_before_the_sync_is_detected() {
    let failures =
        (0..60).filter(|&seed| run_with_requests(&mut watched_replicators(seed, true)).is_err()).count();
    assert!(failures > 5, "found in {failures} of 60 worlds");
}

#[test]
fn promises_to_the_sender_itself_arrive_in_order() {
    let mut world = replicators(WorldSettings::new(3, 3));
    for value in 0..200 {
        world.request(NodeId(1), value);
        world.run(Duration::from_micros(30)).expect("nothing breaks");
    }
    world.run(ms(10)).expect("nothing breaks");
    let promised = &world.machine(NodeId(1)).expect("it runs").promised_to_self;
    assert_eq!(*promised, (1..=200).collect::<Vec<u64>>());
    assert!(world.statistics().syncs < 300, "a sync serves all that queued: {}", world.statistics().syncs);
}

/// Counts how many effects of each outbox are carried out.
#[derive(Default)]
struct Cuts {
    planned: usize,
    done: usize,
    cut: Vec<(usize, usize)>,
}

impl WorldWatch<Replicator, NoApplication> for Cuts {
    fn handled(
        &mut self,
        _seen: &ProcessView<'_, Replicator, NoApplication>,
        effects: &[Effect<Replicator>],
    ) -> Result<(), Violation> {
        (self.planned, self.done) = (effects.len(), 0);
        Ok(())
    }

    fn effect(
        &mut self,
        _seen: &ProcessView<'_, Replicator, NoApplication>,
        _effect: &Effect<Replicator>,
    ) -> Result<(), Violation> {
        self.done += 1;
        Ok(())
    }

    fn crashed(&mut self, _at: Instant, _node: NodeId) {
        self.cut.push((self.done, self.planned));
    }
}

#[test]
fn a_crash_can_happen_between_any_two_effects() {
    let mut seen = [0; 7];
    for seed in 0..200 {
        let mut settings = WorldSettings::new(seed, 3);
        let crash = Fault::new(ms(12), ms(5), FaultKind::Crash { node: NodeId(1) });
        settings.faults = FaultPlan::new([crash]);
        let mut world: World<Replicator, NoApplication, Cuts> =
            World::with(settings, |id| Replicator::new(id, 3), Cuts::default(), ());
        world.run(ms(30)).expect("nothing is judged");
        // The outbox of the primary's timer has five effects: two messages, two timers set, and one
        // cancelled.
        assert_eq!(world.watch().cut.len(), 1);
        let (done, planned) = world.watch().cut[0];
        assert_eq!(planned, 5);
        seen[done] += 1;
        assert!(world.machine(NodeId(1)).is_some(), "it came back");
    }
    assert!(seen[..=5].iter().all(|&count| count > 15), "{seen:?}");
}

#[test]
fn a_cancelled_timer_never_fires_and_a_reset_one_fires_once() {
    let mut settings = WorldSettings::new(4, 3);
    settings.record = true;
    let mut world = replicators(settings);
    world.run(ms(1_000)).expect("nothing breaks");
    let fired: Vec<_> = world.trace().rows().filter(|row| row.verb == TraceVerb::Expire).collect();
    assert!(fired.iter().all(|row| row.text == "0"), "alarm 1 was cancelled");
    assert!((195..=200).contains(&fired.len()), "every 5 ms: {}", fired.len());
}

#[test]
fn removing_a_fault_does_not_change_the_random_draws_of_the_others() {
    // The removed faults affect only the links between 3 and 4, so messages between 1 and 2 must arrive at
    // exactly the same times.
    let heard = |plan: FaultPlan| {
        let mut settings = WorldSettings::new(9, 4);
        settings.faults = plan;
        settings.record = true;
        let mut world = pingers(settings);
        world.run(ms(500)).expect("nothing is watched");
        let pair = [Some(NodeId(1)), Some(NodeId(2))];
        let rows = world.trace().rows();
        let rows = rows.filter(|row| {
            row.verb == TraceVerb::Receive && pair.contains(&row.node) && pair.contains(&row.peer)
        });
        rows.map(|row| (row.at, row.node, row.peer, row.fingerprint)).collect::<Vec<_>>()
    };
    let between = |from, to| Links { from: Some(NodeId(from)), to: Some(NodeId(to)) };
    let plan = FaultPlan::new([
        Fault::new(ms(10), ms(400), FaultKind::Drop { on: between(3, 4), rate: 0.5 }),
        Fault::new(ms(20), ms(400), FaultKind::Duplicate { on: between(1, 2), rate: 0.3 }),
        Fault::new(ms(30), ms(400), FaultKind::Drop { on: between(2, 1), rate: 0.3 }),
        Fault::new(ms(40), ms(400), FaultKind::Reorder { on: between(4, 3), rate: 0.5, by: ms(30) }),
    ]);
    let all = heard(plan.clone());
    assert!(all.len() > 100);
    let fewer = heard(FaultPlan::new(plan.faults[1..3].to_vec()));
    // Pings carry the number of answers so far, which may differ, so only times, senders and receivers are
    // compared.
    let times = |rows: &[(Instant, Option<NodeId>, Option<NodeId>, u64)]| {
        rows.iter().map(|&(at, node, peer, _)| (at, node, peer)).collect::<Vec<_>>()
    };
    assert_eq!(times(&all), times(&fewer));
}

#[test]
fn messages_that_arrive_during_a_pause_are_delivered_after_it() {
    let mut settings = WorldSettings::new(5, 3);
    settings.faults = FaultPlan::new([Fault::new(ms(100), ms(300), FaultKind::Pause { node: NodeId(2) })]);
    settings.record = true;
    let mut world = pingers(settings);
    world.run(ms(1_000)).expect("nothing is watched");
    let inputs: Vec<_> = world
        .trace()
        .rows()
        .filter(|row| row.node == Some(NodeId(2)) && row.verb.is_input())
        .map(|row| row.at.as_nanos() / 1_000_000)
        .collect();
    assert!(inputs.iter().all(|at| !(100..400).contains(at)), "{inputs:?}");
    assert!(inputs.iter().filter(|&&at| at == 400).count() >= 60, "two peers pinged for 300 ms");
    assert_eq!(world.statistics().lost + world.statistics().astray, 0);
}

#[test]
fn the_time_of_a_process_never_goes_back_under_clock_faults() {
    // `Replicator` asserts this at each call. The test also compares the times before and after a crash.
    let mut latest = [Instant::ZERO; 4];
    for seed in 0..30 {
        let mut settings = swarm(seed, 3);
        settings.drift_ppm_max = 100_000;
        let mut world = replicators(settings);
        latest.fill(Instant::ZERO);
        for _ in 0..3_000 {
            world.run(ms(1)).expect("nothing is watched");
            for node in world.nodes() {
                if let Some(machine) = world.machine(node) {
                    let latest = &mut latest[node.0 as usize];
                    assert!(machine.latest >= *latest, "seed {seed}: {node:?} went back");
                    *latest = machine.latest;
                }
            }
        }
    }
}

#[test]
fn timers_follow_the_clock_of_their_process() {
    let mut settings = WorldSettings::new(6, 2);
    settings.faults = FaultPlan::new([
        Fault::new(ms(0), Fault::FOR_EVER, FaultKind::Drift { node: NodeId(1), ppm: 500_000 }),
        Fault::new(ms(500), ms(0), FaultKind::Jump { node: NodeId(2), by: ms(100) }),
    ]);
    let mut world = pingers(settings);
    world.run(ms(1_000)).expect("nothing is watched");
    let fired = |node| world.machine(NodeId(node)).expect("it runs").times.clone();
    assert!((148..=151).contains(&fired(1).len()), "half as fast again: {}", fired(1).len());
    assert!((99..=101).contains(&fired(2).len()), "one leap: {}", fired(2).len());
    let longest = fired(2).windows(2).map(|pair| pair[1] - pair[0]).max();
    assert!(longest >= Some(ms(90)) && longest < Some(ms(115)), "{longest:?}");
    assert!(fired(1).windows(2).all(|pair| pair[1] - pair[0] >= PING_INTERVAL));
}

#[test]
fn partitions_cut_exactly_the_named_links() {
    let n = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
    let cut = |kind: FaultKind| {
        let mut settings = WorldSettings::new(7, 4);
        settings.faults = FaultPlan::new([Fault::new(ms(0), Fault::FOR_EVER, kind)]);
        settings.record = true;
        let mut world = pingers(settings);
        world.run(ms(200)).expect("nothing is watched");
        let rows = world.trace().rows().filter(|row| row.verb == TraceVerb::Receive);
        let mut heard: Vec<(u64, u64)> = rows.filter_map(|row| Some((row.peer?.0, row.node?.0))).collect();
        heard.sort_unstable();
        heard.dedup();
        let all = (1..=4).flat_map(|from| (1..=4).map(move |to| (from, to))).filter(|(from, to)| from != to);
        all.filter(|pair| !heard.contains(pair)).collect::<Vec<_>>()
    };
    assert_eq!(cut(FaultKind::Partition { side: n(&[1]) }), [(1, 2), (1, 3), (1, 4), (2, 1), (3, 1), (4, 1)]);
    assert_eq!(cut(FaultKind::OneWay { from: n(&[1]), to: n(&[2]) }), [(1, 2)]);
    assert_eq!(cut(FaultKind::OneWay { from: n(&[]), to: n(&[2]) }), [(1, 2), (3, 2), (4, 2)]);
    assert_eq!(
        cut(FaultKind::Bridge { left: n(&[1]), right: n(&[3, 4]) }),
        [(1, 3), (1, 4), (3, 1), (4, 1)],
        "2 is the bridge"
    );
}

#[test]
fn a_heal_ends_only_earlier_faults_and_only_for_the_named_processes() {
    let mut settings = WorldSettings::new(8, 3);
    let core = vec![NodeId(1), NodeId(2)];
    settings.faults = FaultPlan::new([
        Fault::new(ms(50), Fault::FOR_EVER, FaultKind::Crash { node: NodeId(2) }),
        Fault::new(ms(50), Fault::FOR_EVER, FaultKind::Crash { node: NodeId(3) }),
        Fault::new(ms(60), Fault::FOR_EVER, FaultKind::Drop { on: Links::ALL, rate: 1.0 }),
        Fault::new(ms(200), ms(50), FaultKind::Pause { node: NodeId(1) }),
        Fault::new(ms(100), Fault::FOR_EVER, FaultKind::Heal { core }),
        Fault::new(ms(300), ms(50), FaultKind::StalledDisk { node: NodeId(1) }),
    ]);
    let mut world = pingers(settings);
    world.run(ms(110)).expect("nothing is watched");
    let lost = world.statistics().lost;
    let before = world.machine(NodeId(2)).expect("it came back").heard;
    world.run(ms(1_000)).expect("nothing is watched");
    assert!(world.machine(NodeId(2)).expect("it runs").heard >= before + 99);
    assert!(world.machine(NodeId(3)).is_none(), "the rest stays broken");
    assert!(world.statistics().lost > lost, "so do its links");
    let begun = |kind: FaultKind| world.statistics().faults[kind.number()];
    assert_eq!(begun(FaultKind::Pause { node: NodeId(1) }), 0);
    assert_eq!(begun(FaultKind::StalledDisk { node: NodeId(1) }), 1, "it comes after the heal in the plan");
}

#[test]
fn slow_stalled_or_full_disks_delay_promises_until_they_recover() {
    for kind in [
        FaultKind::FullDisk { node: NodeId(2) },
        FaultKind::StalledDisk { node: NodeId(2) },
        FaultKind::SlowDisk { node: NodeId(2), by: ms(100) },
    ] {
        let mut settings = WorldSettings::new(10, 3);
        settings.faults = FaultPlan::new([Fault::new(ms(0), ms(100), kind.clone())]);
        let mut world = replicators(settings);
        world.run(ms(10)).expect("nothing breaks");
        let id = world.request(NodeId(1), 5);
        world.run(ms(85)).expect("nothing breaks");
        assert_eq!(world.answer(id), None, "{kind:?}");
        world.run(ms(25)).expect("nothing breaks");
        assert_eq!(world.answer(id), Some(&Ok(0)), "{kind:?}");
    }
}

#[test]
fn a_failed_sync_crashes_the_process_without_sending_its_promises() {
    let mut settings = WorldSettings::new(11, 3);
    settings.faults = FaultPlan::new([Fault::new(ms(5), ms(50), FaultKind::FailSync { node: NodeId(2) })]);
    let mut world = replicators(settings);
    world.run(ms(10)).expect("nothing breaks");
    let id = world.request(NodeId(1), 5);
    world.run(ms(20)).expect("nothing breaks");
    assert!(world.machine(NodeId(2)).is_none() && world.answer(id).is_none());
    world.run(ms(50)).expect("nothing breaks");
    assert_eq!(world.answer(id), Some(&Ok(0)), "it came back and took it again");
}

#[test]
fn peers_are_notified_of_real_and_falsely_reported_crashes() {
    let mut settings = WorldSettings::new(12, 3);
    settings.faults = FaultPlan::new([
        Fault::new(ms(50), ms(20), FaultKind::Crash { node: NodeId(2) }),
        Fault::new(ms(200), ms(20), FaultKind::FalseEvidence { about: NodeId(3), refused: true }),
    ]);
    let mut world = pingers(settings);
    world.run(ms(400)).expect("nothing is watched");
    let links = &world.machine(NodeId(1)).expect("it runs").links;
    let of =
        |peer| links.iter().filter(|(id, _)| *id == NodeId(peer)).map(|(_, link)| *link).collect::<Vec<_>>();
    assert_eq!(of(2)[of(2).len() - 3..], [PeerLink::Down, PeerLink::Refused, PeerLink::Up]);
    assert_eq!(of(3)[of(3).len() - 2..], [PeerLink::Refused, PeerLink::Up]);
}

#[test]
fn a_process_takes_several_inputs_before_it_flushes() {
    let mut settings = WorldSettings::new(13, 2);
    settings.poll = ms(4);
    let mut world = replicators(settings);
    for value in 0..100 {
        world.request(NodeId(1), value);
    }
    world.run(ms(20)).expect("nothing breaks");
    let machine = world.machine(NodeId(1)).expect("it runs");
    assert!(machine.inputs > 2 * machine.flushes, "{} inputs, {} flushes", machine.inputs, machine.flushes);
}

#[test]
fn only_fifo_links_preserve_order() {
    let overtaken = |fifo| {
        let mut settings = WorldSettings::new(14, 3);
        settings.network.fifo = fifo;
        settings.network.latency = Latency::new(ms(1), ms(30));
        settings.record = true;
        let mut world = pingers(settings);
        world.run(ms(2_000)).expect("nothing is watched");
        let rows = world.trace().rows();
        let pings = rows.filter(|row| {
            row.verb == TraceVerb::Receive && row.node == Some(NodeId(2)) && row.peer == Some(NodeId(1))
        });
        let numbers: Vec<u64> =
            pings.filter_map(|row| row.text.strip_prefix("Ping(")?.strip_suffix(')')?.parse().ok()).collect();
        numbers.windows(2).filter(|pair| pair[0] > pair[1]).count()
    };
    assert_eq!(overtaken(true), 0);
    assert!(overtaken(false) > 10);
}

#[test]
fn each_fault_in_a_plan_has_a_unique_key() {
    for seed in 0..200 {
        let plan = Swarm::new(5, Duration::from_secs(30)).draw(seed);
        let mut keys: Vec<u64> = plan.faults.iter().map(|fault| fault.key).collect();
        keys.sort_unstable();
        keys.dedup();
        assert_eq!(keys.len(), plan.faults.len());
        let heals: Vec<_> = plan
            .faults
            .iter()
            .filter_map(|fault| match &fault.kind {
                FaultKind::Heal { core } => Some(core.len()),
                _ => None,
            })
            .collect();
        assert_eq!(heals, [3], "a quorum of five");
    }
}

/// Names process 2 as the leader and process 3 as the latest voter, and records which processes crash.
#[derive(Default)]
struct FixedTargets {
    crashed: Vec<NodeId>,
}

impl WorldWatch<Replicator, NoApplication> for FixedTargets {
    fn target(&self, whom: NodeId) -> Option<NodeId> {
        [(LEADER, NodeId(2)), (VOTER, NodeId(3))]
            .into_iter()
            .find(|(name, _)| *name == whom)
            .map(|(_, node)| node)
    }

    fn crashed(&mut self, _at: Instant, node: NodeId) {
        self.crashed.push(node);
    }
}

#[test]
fn a_fault_can_target_the_current_leader_or_voter() {
    let mut settings = WorldSettings::new(5, 3);
    let crash = |at, node| Fault::new(ms(at), ms(5), FaultKind::Crash { node });
    settings.faults = FaultPlan::new([crash(10, LEADER), crash(50, VOTER)]);
    let mut world: World<_, _, _, _> =
        World::with(settings, |id| Replicator::new(id, 3), FixedTargets::default(), ());
    world.run(ms(100)).expect("nothing is judged");
    assert_eq!(world.watch().crashed, [NodeId(2), NodeId(3)]);
    assert!(world.nodes().all(|node| world.machine(node).is_some()), "they came back");
}

#[test]
fn a_fault_aimed_at_an_unknown_leader_hits_a_random_process() {
    let crashed: std::collections::BTreeSet<_> = (0..40)
        .map(|seed| {
            let mut settings = WorldSettings::new(seed, 3);
            settings.faults =
                FaultPlan::new([Fault::new(ms(10), Fault::FOR_EVER, FaultKind::Crash { node: LEADER })]);
            let mut world = replicators(settings);
            world.run(ms(60)).expect("nothing is watched");
            let down: Vec<_> = world.nodes().filter(|&node| world.machine(node).is_none()).collect();
            assert_eq!(down.len(), 1, "{down:?}");
            down[0]
        })
        .collect();
    assert_eq!(crashed.len(), 3);
}

#[test]
fn messages_held_during_a_pause_keep_their_order_per_sender() {
    let mut firsts = std::collections::BTreeSet::new();
    for seed in 0..40 {
        let mut settings = WorldSettings::new(seed, 4);
        settings.record = true;
        settings.faults = FaultPlan::new([Fault::new(ms(20), ms(200), FaultKind::Pause { node: NodeId(1) })]);
        let mut world = pingers(settings);
        world.run(ms(220)).expect("nothing is watched");
        world.run(ms(2)).expect("nothing is watched");
        let taken: Vec<(u64, u64)> = (world.trace().rows())
            .filter(|row| {
                row.at >= Instant::ZERO + ms(220)
                    && row.verb == TraceVerb::Receive
                    && row.node == Some(NodeId(1))
            })
            .filter_map(|row| {
                let number = row.text.strip_prefix("Ping(")?.strip_suffix(')')?.parse().ok()?;
                Some((row.peer?.0, number))
            })
            .collect();
        let senders: Vec<u64> = taken.iter().map(|(peer, _)| *peer).collect();
        assert!(senders.len() > 40, "{senders:?}");
        for peer in 2..=4 {
            let of: Vec<u64> = taken.iter().filter(|(from, _)| *from == peer).map(|(_, n)| *n).collect();
            assert!(of.is_sorted(), "each sender's in order: {of:?}");
        }
        firsts.insert(senders[0]);
    }
    assert_eq!(firsts.len(), 3, "and any sender first");
}

#[test]
fn an_answer_given_twice_is_a_violation() {
    #[derive(Debug)]
    struct Echo;
    impl Protocol for Echo {
        type Message = ();
        type Record = ();
        type Timer = ();
        type Event = ();
        type Request = ();
        type Answer = ();
        type Error = ();

        fn start(
            &mut self,
            _: Instant,
            _: Random,
            _: Vec<()>,
            _: &mut coterie_core::base::protocol::Outbox<Self>,
        ) {
        }

        fn receive(
            &mut self,
            _: Instant,
            _: NodeId,
            (): (),
            _: &mut coterie_core::base::protocol::Outbox<Self>,
        ) {
        }

        fn expire(&mut self, _: Instant, (): (), _: &mut coterie_core::base::protocol::Outbox<Self>) {}

        fn request(
            &mut self,
            _: Instant,
            id: coterie_core::base::id::RequestId,
            (): (),
            out: &mut coterie_core::base::protocol::Outbox<Self>,
        ) {
            out.answer(id, Ok(()));
            out.answer(id, Ok(()));
        }
    }
    impl coterie_core::verification::sim::Fingerprint for Echo {}
    let mut world = World::<Echo>::new(WorldSettings::new(15, 1), |_| Echo);
    world.request(NodeId(1), ());
    let failure = world.run(ms(1)).expect_err("twice");
    assert_eq!((failure.violation.invariant, failure.node, failure.seed), ("answered once", NodeId(1), 15));
}
