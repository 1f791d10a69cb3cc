//! Checks the details in a trace's rows that the digest does not cover: when messages were sent, where they
//! were lost, which role a process has, and which faults are active.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::raft::{self, Raft};
use coterie_core::verification::sim::standard::KeyWrites;
use coterie_core::verification::sim::{
    Fault, FaultKind, FaultPlan, Links, ProcessRole, Row, Swarm, Trace, TraceVerb, World, WorldSettings,
};

use super::toys::Pinger;
use super::{ms, pingers, replicators, swarm};
use crate::raft_simulation::StandardScenario;

type MessageKey = (Option<NodeId>, Option<NodeId>, String);

fn rafts(settings: WorldSettings) -> World<Raft, KeyWrites, ()> {
    let members = settings.members;
    let mut world: World<Raft, KeyWrites, ()> = World::with(
        settings,
        |id| Raft::new(id, raft::RaftSettings::default()).expect("settings that work"),
        (),
        (),
    );
    for node in (1..=members).map(NodeId) {
        let membership = raft::Membership::of((1..=members).map(NodeId));
        world.request(node, raft::RaftRequest::Bootstrap(membership));
    }
    world
}

#[test]
fn a_received_message_records_when_it_was_sent() {
    for seed in 0..10 {
        let mut settings = swarm(seed, 4);
        settings.record = true;
        let mut world = replicators(settings);
        for value in 0..40 {
            world.request(NodeId(1), 100 + value);
            world.run(ms(40)).expect("nothing is watched");
        }
        // For each sender, receiver and text: when the message was sent, and whether it waited for a sync.
        let mut sends: BTreeMap<MessageKey, Vec<(Instant, bool)>> = BTreeMap::new();
        let mut arrived = 0;
        for row in world.trace().rows() {
            match row.verb {
                TraceVerb::Send | TraceVerb::Promise => {
                    let words = (row.node, row.peer, row.text.clone());
                    sends.entry(words).or_default().push((row.at, row.verb == TraceVerb::Promise));
                }
                TraceVerb::Receive if row.peer != row.node => {
                    let sent = row.sent.expect("it came over a link");
                    assert!(sent <= row.at, "{row}");
                    let times = &sends[&(row.peer, row.node, row.text.clone())];
                    let left = |&(at, promise): &(Instant, bool)| at == sent || promise && at < sent;
                    assert!(times.iter().any(left), "{row} left when nobody sent it: {sent:?}");
                    arrived += 1;
                }
                TraceVerb::Lost => {}
                _ => assert_eq!(row.sent, None, "{row}"),
            }
        }
        assert!(arrived > 100, "{arrived}");
    }
}

#[test]
fn a_message_is_in_flight_for_the_configured_latency() {
    let mut settings = WorldSettings::new(3, 2);
    settings.poll = ms(0);
    settings.network.latency = coterie_core::verification::sim::Latency::fixed(ms(7));
    let mut world = pingers(settings);
    world.run(ms(500)).expect("nothing is watched");
    let took: BTreeSet<_> = (world.trace().rows())
        .filter_map(|row| Some((row.verb == TraceVerb::Receive).then_some(row.at)? - row.sent?))
        .collect();
    assert_eq!(took.into_iter().collect::<Vec<_>>(), [ms(7)]);
}

/// Returns the numbers of messages lost at the sender and at the receiver.
fn lost(trace: &Trace) -> (usize, usize) {
    let rows = trace.rows().filter(|row| row.verb == TraceVerb::Lost);
    let (early, late): (Vec<&Row>, Vec<&Row>) = rows.partition(|row| row.sent.is_none());
    (early.len(), late.len())
}

#[test]
fn every_message_is_delivered_or_traced_as_lost_or_still_in_flight() {
    let mut both = (0, 0);
    for seed in 0..20 {
        let mut settings = swarm(seed, 4);
        settings.record = true;
        settings.network.drop = 0.05;
        let plan = &mut settings.faults;
        plan.push(Fault::new(ms(300), ms(900), FaultKind::Corrupt { on: Links::ALL, rate: 0.2 }));
        plan.push(Fault::new(ms(400), ms(500), FaultKind::Crash { node: NodeId(2) }));
        plan.push(Fault::new(ms(350), ms(500), FaultKind::Pause { node: NodeId(2) }));
        // At the end no process is paused, so messages that have not arrived are still in flight.
        plan.push(Fault::new(ms(1_900), Fault::FOR_EVER, FaultKind::Heal { core: Vec::new() }));
        let mut world = pingers(settings);
        world.run(ms(2_000)).expect("nothing is watched");
        let count = |world: &World<Pinger>, verb| {
            world.trace().rows().filter(|row| row.verb == verb && row.node != row.peer).count() as u64
        };
        let statistics = world.statistics();
        let (early, late) = lost(world.trace());
        assert_eq!(count(&world, TraceVerb::Receive), statistics.delivered);
        let copies = statistics.sent + statistics.duplicated;
        let ended = statistics.delivered + (early + late) as u64;
        assert!(ended <= copies, "{ended} of {copies}");
        assert!(copies - ended <= world.pending() as u64, "seed {seed}: {ended} of {copies}");
        both = (both.0 + early, both.1 + late);
    }
    assert!(both.0 > 1_000 && both.1 > 100, "{both:?}");
}

#[test]
fn a_message_to_a_crashed_process_is_lost_at_the_receiver() {
    let mut settings = WorldSettings::new(1, 3);
    settings.record = true;
    let mut world = pingers(settings);
    world.run(ms(100)).expect("nothing is watched");
    world.crash(NodeId(3));
    world.run(ms(100)).expect("nothing is watched");
    let (early, late) = lost(world.trace());
    assert_eq!(early, 0, "the network lost nothing");
    assert!((18..=24).contains(&late), "two pinged every 10 ms for 100 ms: {late}");
    let rows = world.trace().rows().filter(|row| row.verb == TraceVerb::Lost);
    assert!(rows.clone().all(|row| row.node == Some(NodeId(3)) && row.text.starts_with("receiver down: ")));
    let quiet = |world: &World<Pinger>| (world.digest(), lost(world.trace()));
    let mut unrecorded = pingers(WorldSettings::new(1, 3));
    unrecorded.run(ms(100)).expect("nothing is watched");
    unrecorded.crash(NodeId(3));
    unrecorded.run(ms(100)).expect("nothing is watched");
    assert_eq!(quiet(&world), quiet(&unrecorded), "who does not record is told, too, in no words");
}

#[test]
fn role_changes_are_traced_even_without_recording() {
    let run = |record: bool, rows: usize| {
        let mut settings = WorldSettings::new(5, 5);
        (settings.record, settings.trace_rows) = (record, rows);
        settings.faults = Swarm::new(5, ms(8_000)).draw(5);
        let mut world = rafts(settings);
        world.run(ms(10_000)).expect("nothing is watched");
        let becomes: Vec<_> = (world.trace().rows())
            .filter(|row| row.verb == TraceVerb::Become)
            .map(|row| (row.at, row.node, row.part.expect("a part"), row.to_string()))
            .collect();
        (world, becomes)
    };
    let (recorded, parts) = run(true, 0);
    let (_, quiet) = run(false, 1_000_000);
    assert_eq!(parts, quiet);
    let roles: Vec<_> = (recorded.trace().rows())
        .filter(|row| row.verb == TraceVerb::Notify && row.text.starts_with("Role"))
        .collect();
    assert!(parts.len() >= 10 && parts.len() <= roles.len(), "{} of {}", parts.len(), roles.len());
    assert!(parts.iter().any(|(_, _, part, _)| part.role == "Leader"));
    assert!(
        parts
            .iter()
            .all(|(_, _, ProcessRole { role, term }, words)| words.ends_with(&format!("{role} term={term}")))
    );
}

/// The state after some rows: which processes are down, their roles, and the active faults.
#[derive(Debug, Default, PartialEq)]
struct Summary {
    down: BTreeSet<NodeId>,
    parts: BTreeMap<NodeId, ProcessRole>,
    broken: Vec<String>,
}

impl Summary {
    fn after<'a>(rows: impl Iterator<Item = &'a Row>) -> Self {
        let mut summary = Self::default();
        for row in rows {
            match (row.verb, row.node) {
                (TraceVerb::Start, Some(node)) => {
                    summary.down.remove(&node);
                    summary.parts.remove(&node);
                }
                (TraceVerb::Crash, Some(node)) => {
                    summary.down.insert(node);
                    summary.parts.remove(&node);
                }
                (TraceVerb::Become, Some(node)) => {
                    summary.parts.insert(node, row.part.expect("a part"));
                }
                (TraceVerb::Begin, _) => summary.broken.push(row.text.clone()),
                (TraceVerb::End, _) => {
                    if let Some(position) = summary.broken.iter().position(|words| *words == row.text) {
                        summary.broken.remove(position);
                    }
                }
                _ => {}
            }
        }
        summary
    }
}

#[test]
fn evicted_rows_leave_a_summary_of_crashes_roles_and_faults() {
    let mut summarized = 0;
    for seed in 0..20 {
        let run = |record: bool| {
            let mut settings = swarm(seed, 5);
            (settings.record, settings.trace_rows) = (record, 20);
            settings.faults.push(Fault::new(
                ms(100),
                Fault::FOR_EVER,
                FaultKind::Partition { side: vec![NodeId(1)] },
            ));
            let mut world = rafts(settings);
            world.run(ms(3_000)).expect("nothing is watched");
            world
        };
        let (recorded, quiet) = (run(true), run(false));
        let (all, last) = (recorded.trace(), quiet.trace());
        assert_eq!((last.rows().count(), all.before().count()), (20, 0));
        let kept = Summary::after(last.before().chain(last.rows()));
        assert_eq!(kept, Summary::after(all.rows()), "seed {seed}");
        summarized += last.before().count();
    }
    assert!(summarized > 100, "{summarized}");
}

#[test]
fn the_summary_of_evicted_rows_is_bounded() {
    let mut settings = WorldSettings::new(2, 3);
    settings.trace_rows = 8;
    let crashes = (0..400)
        .map(|turn| Fault::new(ms(20 * turn), ms(8), FaultKind::Crash { node: NodeId(1 + turn % 3) }));
    let drops =
        (0..400).map(|turn| Fault::new(ms(20 * turn), ms(15), FaultKind::Drop { on: Links::ALL, rate: 0.1 }));
    settings.faults = FaultPlan::new(crashes.chain(drops));
    let mut world = rafts(settings);
    world.run(ms(9_000)).expect("nothing is watched");
    assert!(world.statistics().crashes > 300);
    assert!(world.trace().before().count() <= 6, "a start and a part for each");
}

#[test]
fn a_manual_pause_is_traced_and_does_not_change_the_digest() {
    // The expected digest is from a simulation whose trace had no rows for manual pauses.
    let mut settings = WorldSettings::new(6, 3);
    settings.record = true;
    let mut world = pingers(settings);
    world.run(ms(50)).expect("nothing is watched");
    world.go_on(NodeId(2));
    world.pause(NodeId(2));
    world.run(ms(50)).expect("nothing is watched");
    world.go_on(NodeId(2));
    let rows: VecDeque<_> = (world.trace().rows())
        .filter(|row| matches!(row.verb, TraceVerb::Begin | TraceVerb::End))
        .map(|row| format!("{} {}", row.verb.name(), row.text))
        .collect();
    assert_eq!(rows, ["begin Pause { node: n2 }", "end Pause { node: n2 }"]);
    world.run(ms(50)).expect("nothing is watched");
    assert_eq!(format!("{:016x}", world.digest()), "3dcffdd3d84633b7");
}

#[test]
fn standard_simulations_trace_their_leaders() {
    let mut scenario = StandardScenario::new(1);
    scenario.world.faults = FaultPlan::none();
    let mut world = scenario.build();
    world.run(ms(3_000)).expect("nothing breaks");
    let rows = world.trace().before().chain(world.trace().rows());
    let leaders = rows.filter(|row| row.part.is_some_and(|part| part.role == "Leader")).count();
    assert!(leaders >= 1);
}

#[test]
fn a_process_that_crashes_before_its_start_stays_down_until_its_restart() {
    let mut world = rafts(WorldSettings::new(1, 3));
    world.crash(NodeId(2));
    world.run(ms(10)).expect("no invariant is checked");
    assert!(world.machine(NodeId(2)).is_none());
    assert!(world.machine(NodeId(1)).is_some());
    world.restart(NodeId(2));
    assert!(world.machine(NodeId(2)).is_some());
}
