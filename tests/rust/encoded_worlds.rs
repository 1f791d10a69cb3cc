//! Simulations that send encoded frames and write real write-ahead logs give the same guarantees as those
//! that pass values. They also detect corrupted bytes.

use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::Protocol;
use coterie_core::base::random::Random;
use coterie_core::base::wal::{DirectoryAccess, HighWater};
use coterie_core::base::wire::{Decode, Encode};
use coterie_core::verification::sim::{
    ByteJournal, ByteMedium, Damage, DiskFailed, Fault, FaultKind, FaultPlan, Links, Medium, NoApplication,
    SentFrame, SimulatedJournal, TraceVerb, World, WorldFailure, WorldSettings, replay,
};

use crate::helpers::ms;
use crate::raft_simulation::{self, Standard, StandardScenario};
use crate::sim::toys::{Keep, Ping, Pinger, Replicator};
use crate::sim::{Durable, swarm};

fn pingers(settings: WorldSettings) -> World<Pinger, NoApplication, (), (), ByteMedium> {
    let members = settings.members;
    World::with(settings, move |id| Pinger::new(id, members), (), ())
}

fn replicators<M: Medium<Replicator>>(
    settings: WorldSettings,
) -> World<Replicator, NoApplication, Durable, (), M> {
    let members = settings.members;
    World::with(settings, move |id| Replicator::new(id, members), Durable::default(), ())
}

fn send_requests<M: Medium<Replicator>>(
    world: &mut World<Replicator, NoApplication, Durable, (), M>,
) -> Result<(), WorldFailure> {
    for value in 0..300 {
        world.request(NodeId(1), value);
        world.run(ms(10))?;
    }
    Ok(())
}

#[test]
fn replication_through_bytes_gives_the_same_answers_as_by_value() {
    let mut world = replicators::<ByteMedium>(WorldSettings::new(2, 3));
    let ids: Vec<_> = (0..20).map(|value| world.request(NodeId(1), 100 + value)).collect();
    world.run(ms(100)).unwrap_or_else(|failure| panic!("{failure}"));
    for (position, id) in ids.into_iter().enumerate() {
        assert_eq!(world.answer(id), Some(&Ok(position as u64)));
    }
    for node in world.nodes() {
        assert_eq!(world.machine(node).expect("it runs").kept, (100..120).collect::<Vec<u64>>());
    }
}

#[test]
#[ignore = "slow"]
fn a_promise_is_never_sent_before_its_records_are_durable() {
    let (mut promised, mut starts) = (0, 0);
    for seed in 0..60 {
        let mut world = replicators::<ByteMedium>(swarm(seed, 3));
        send_requests(&mut world).unwrap_or_else(|failure| panic!("{failure}"));
        promised += world.watch().promised;
        starts += world.watch().starts - 3;
    }
    assert!(promised > 10_000 && starts > 100, "{promised} promises, {starts} restarts");
}

#[test]
#[ignore = "slow"]
fn a_simulation_through_bytes_is_deterministic() {
    for seed in 0..10 {
        replay(|| replicators::<ByteMedium>(swarm(seed, 3)), ms(3_000))
            .unwrap_or_else(|differs| panic!("{differs}"));
    }
    for seed in [3, 4] {
        replay(|| StandardScenario::through_bytes(seed).build_over::<ByteMedium>(), ms(20_000))
            .unwrap_or_else(|differs| panic!("{differs}"));
    }
}

#[test]
fn damaged_frames_are_refused_and_counted() {
    let mut settings = WorldSettings::new(5, 5);
    let corrupt = FaultKind::Corrupt { on: Links::ALL, rate: 0.3 };
    settings.faults = FaultPlan::new([Fault::new(Duration::ZERO, ms(900), corrupt)]);
    let mut world = pingers(settings);
    world.run(ms(1_000)).unwrap_or_else(|failure| panic!("{failure}"));
    let statistics = world.statistics();
    let share = statistics.corrupted as f64 / statistics.sent as f64;
    assert!((0.2..0.3).contains(&share), "{statistics:?}");
    let in_flight = statistics.sent - statistics.delivered - statistics.corrupted;
    assert!(in_flight < 20, "the rest arrives, but for what was under way at the end: {statistics:?}");
}

#[test]
fn any_flipped_bit_in_a_frame_is_detected() {
    let pack = || <ByteMedium as Medium<Replicator>>::pack(Keep::All((0..40).collect()));
    let open = |frame: SentFrame| <ByteMedium as Medium<Replicator>>::open(frame);
    assert_eq!(open(pack()), Ok(Keep::All((0..40).collect())));
    let (mut noticed, mut random) = (0, Random::new(1));
    for _ in 0..20_000 {
        let damaged =
            <ByteMedium as Medium<Replicator>>::damage(pack(), random.word()).expect("frames stay frames");
        match open(damaged) {
            Err(Damage::Noticed(_)) => noticed += 1,
            // Both flips hit the same bit.
            Ok(message) => assert_eq!(message, Keep::All((0..40).collect())),
            Err(Damage::Missed(violation)) => panic!("{violation}"),
        }
    }
    assert!(noticed > 19_900, "{noticed} of 20000");
}

#[test]
fn an_intact_frame_that_cannot_be_decoded_is_a_violation() {
    // The receiver expects a `Keep`, but gets a `Ping`.
    let frame = <ByteMedium as Medium<Pinger>>::pack(Ping::Ping(7));
    let Err(Damage::Missed(violation)) = <ByteMedium as Medium<Replicator>>::open(frame) else {
        panic!("it was not noticed")
    };
    assert_eq!(violation.invariant, "valid frames are accepted");
}

/// A write-ahead log of numbers on a simulated disk.
struct Numbers {
    journal: ByteJournal<u64>,
    random: Random,
    written: u64,
}

impl Numbers {
    fn new(seed: u64) -> Self {
        let mut numbers = Self { journal: ByteJournal::new(seed), random: Random::new(seed), written: 0 };
        assert_eq!(numbers.recover(), Ok(Vec::new()));
        numbers
    }

    fn recover(&mut self) -> Result<Vec<u64>, Damage> {
        SimulatedJournal::<Replicator>::recover(&mut self.journal, &mut self.random)
    }

    fn crash(&mut self) {
        SimulatedJournal::<Replicator>::crash(&mut self.journal, &mut self.random);
    }

    fn append(&mut self, count: u64) {
        for _ in 0..count {
            SimulatedJournal::<Replicator>::append(&mut self.journal, self.written);
            self.written += 1;
        }
    }

    fn begin(&mut self) {
        SimulatedJournal::<Replicator>::begin_sync(&mut self.journal);
    }

    fn end(&mut self, failing: Option<u64>) -> Result<u64, DiskFailed> {
        SimulatedJournal::<Replicator>::end_sync(&mut self.journal, self.written, failing)
    }

    fn sync(&mut self, count: u64) {
        self.append(count);
        self.begin();
        assert_eq!(self.end(None), Ok(self.written));
    }
}

#[test]
fn a_crash_during_a_sync_loses_or_keeps_the_whole_batch() {
    let (mut lost, mut kept) = (0, 0);
    for seed in 0..400 {
        let mut numbers = Numbers::new(seed);
        numbers.sync(3);
        numbers.append(40);
        numbers.begin();
        numbers.append(2);
        numbers.crash();
        let records = numbers.recover().unwrap_or_else(|damage| panic!("seed {seed}: {damage}"));
        assert_eq!(records, (0..records.len() as u64).collect::<Vec<_>>());
        match records.len() {
            3 => lost += 1,
            43 => kept += 1,
            other => panic!("seed {seed}: {other} records, but a batch is there whole or not at all"),
        }
    }
    assert!(lost > 50 && kept > 50, "{lost} lost, {kept} kept");
}

#[test]
fn a_failed_sync_loses_no_earlier_records() {
    let (mut kept, mut failed) = (0, 0);
    for seed in 0..400 {
        let mut numbers = Numbers::new(seed);
        numbers.sync(3);
        numbers.append(40);
        numbers.begin();
        let word = numbers.random.word();
        let outcome = numbers.end(Some(word));
        failed += u64::from(outcome == Err(DiskFailed));
        numbers.crash();
        let records = numbers.recover().unwrap_or_else(|damage| panic!("seed {seed}: {damage}"));
        assert_eq!(records, (0..records.len() as u64).collect::<Vec<_>>());
        assert!(records.len() == 43 || records.len() == 3 && outcome.is_err(), "seed {seed}");
        kept += u64::from(records.len() == 43);
    }
    assert!((200..400).contains(&failed) && kept > 20, "{failed} failed, {kept} kept");
}

#[test]
fn bit_rot_is_detected_at_the_next_start() {
    let (mut noticed, mut harmless) = (0, 0);
    for seed in 0..400 {
        let mut numbers = Numbers::new(seed);
        for _ in 0..30 {
            numbers.sync(2);
        }
        assert!(SimulatedJournal::<Replicator>::rot(&mut numbers.journal, &mut numbers.random));
        numbers.sync(2);
        numbers.crash();
        match numbers.recover() {
            Err(Damage::Noticed(_)) => noticed += 1,
            Err(Damage::Missed(violation)) => panic!("seed {seed}: {violation}"),
            // If anything had been missing, recovery would have reported a violation.
            Ok(_) => harmless += 1,
        }
    }
    println!("{noticed} noticed, {harmless} harmless");
    assert!(noticed > 380, "a mark may rot without harm, and little else: {harmless} were harmless");
}

/// This includes bit rot in the last batch that remains after a torn tail was repaired.
#[test]
#[ignore = "slow"]
fn bit_rot_is_detected_anywhere_in_the_log() {
    for seed in 0..2_000 {
        let mut numbers = Numbers::new(seed);
        for batch in 1..=3 {
            numbers.sync(batch);
        }
        numbers.append(40);
        numbers.begin();
        numbers.crash();
        numbers.recover().unwrap_or_else(|damage| panic!("seed {seed}: {damage}"));
        SimulatedJournal::<Replicator>::rot(&mut numbers.journal, &mut numbers.random);
        numbers.crash();
        if let Err(Damage::Missed(violation)) = numbers.recover() {
            panic!("seed {seed}: {violation}");
        }
    }
}

#[test]
fn silent_loss_of_durable_records_is_a_violation() {
    let mut numbers = Numbers::new(8);
    numbers.sync(5);
    let files = numbers.journal.files();
    let first = files.list().expect("a list").remove(0);
    // The disk loses written data without reporting an error.
    let written = files.read(&first).expect("a segment").len();
    files.write(&first, 32, &vec![0; written - 32]).expect("nothing fails");
    files.sync(&first).expect("nothing fails");
    files.set_high_water(HighWater::default(), true).expect("nothing fails");
    numbers.crash();
    let Err(Damage::Missed(violation)) = numbers.recover() else { panic!("it was not noticed") };
    assert_eq!(violation.invariant, "recovery returns what was written");
}

#[test]
fn a_process_with_a_corrupt_log_stays_down_and_sends_nothing() {
    let node = NodeId(3);
    let mut settings = WorldSettings::new(6, 3);
    settings.record = true;
    settings.faults = FaultPlan::new([
        Fault::new(ms(1_000), Duration::ZERO, FaultKind::Rot { node }),
        Fault::new(ms(1_100), ms(50), FaultKind::Crash { node }),
        Fault::new(ms(2_000), ms(50), FaultKind::Crash { node }),
        Fault::new(ms(2_500), Fault::FOR_EVER, FaultKind::Heal { core: Vec::new() }),
    ]);
    let mut world = replicators::<ByteMedium>(settings);
    send_requests(&mut world).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!((world.statistics().rotted, world.statistics().damaged), (1, 1));
    assert!(world.machine(node).is_none());
    let crashed = world
        .trace()
        .rows()
        .find(|row| row.verb == TraceVerb::Crash && row.node == Some(node))
        .expect("it crashed")
        .step;
    // Messages to the stopped process are traced as lost at its node. Those rows are not its own activity.
    let own_rows = (world.trace().rows())
        .filter(|row| row.step > crashed && row.node == Some(node) && row.verb != TraceVerb::Lost);
    let lines: Vec<String> = own_rows.map(ToString::to_string).collect();
    assert_eq!(lines.len(), 1, "it tried to start, once: {lines:?}");
    assert!(lines[0].contains("remove this member from the cluster"), "{lines:?}");
}

/// A planted bug: a write-ahead log that reports records as durable at the end of a sync, but only then
/// starts to write them.
struct EarlyAck;

struct EarlyAckJournal<R>(ByteJournal<R>);

impl<P> Medium<P> for EarlyAck
where
    P: Protocol,
    P::Message: Encode + Decode,
    P::Record: Encode + Decode,
{
    type Parcel = SentFrame;
    type Journal = EarlyAckJournal<P::Record>;

    fn journal(word: u64) -> Self::Journal {
        EarlyAckJournal(ByteJournal::new(word))
    }

    fn pack(message: P::Message) -> SentFrame {
        <ByteMedium as Medium<P>>::pack(message)
    }

    fn open(parcel: SentFrame) -> Result<P::Message, Damage> {
        <ByteMedium as Medium<P>>::open(parcel)
    }

    fn damage(parcel: SentFrame, word: u64) -> Option<SentFrame> {
        <ByteMedium as Medium<P>>::damage(parcel, word)
    }
}

impl<P: Protocol> SimulatedJournal<P> for EarlyAckJournal<P::Record>
where
    P::Record: Encode + Decode,
{
    fn append(&mut self, record: P::Record) {
        SimulatedJournal::<P>::append(&mut self.0, record);
    }

    fn checkpoint(&mut self, record: P::Record) {
        SimulatedJournal::<P>::checkpoint(&mut self.0, record);
    }

    fn end_sync(&mut self, count: u64, failing: Option<u64>) -> Result<u64, DiskFailed> {
        // End the real sync, which began at the end of the previous call.
        let _ = SimulatedJournal::<P>::end_sync(&mut self.0, count, failing);
        SimulatedJournal::<P>::begin_sync(&mut self.0);
        if failing.is_some() { Err(DiskFailed) } else { Ok(count) }
    }

    fn crash(&mut self, random: &mut Random) {
        SimulatedJournal::<P>::crash(&mut self.0, random);
    }

    fn recover(&mut self, random: &mut Random) -> Result<Vec<P::Record>, Damage> {
        SimulatedJournal::<P>::recover(&mut self.0, random)
    }
}

#[test]
#[ignore = "slow"]
fn a_log_that_acknowledges_too_early_is_detected() {
    let failures: Vec<WorldFailure> = (0..60)
        .filter_map(|seed| send_requests(&mut replicators::<EarlyAck>(swarm(seed, 3))).err())
        .collect();
    assert!(failures.len() > 10, "found in {} of 60 worlds", failures.len());
    assert!(failures.iter().all(|failure| failure.violation.invariant == "durability"), "{failures:?}");
}

#[test]
fn the_standard_simulation_detects_a_log_that_acknowledges_too_early() {
    let failure = (0..30).find_map(|seed| {
        let mut world: Standard<EarlyAck> = StandardScenario::new(seed).build_over();
        raft_simulation::finish(&mut world).err()
    });
    println!("{}", failure.expect("in 30 worlds"));
}

#[test]
#[ignore = "slow"]
fn standard_simulations_through_bytes_keep_their_invariants() {
    let (mut reads, mut writes, mut corrupted, mut rotted, mut damaged) = (0, 0, 0, 0, 0);
    for seed in 0..24 {
        let world = raft_simulation::run_through_bytes(seed).unwrap_or_else(|failure| panic!("{failure}"));
        let (read, written) = world.watch().requests.counts();
        (reads, writes) = (reads + read, writes + written);
        let statistics = world.statistics();
        corrupted += statistics.corrupted;
        rotted += statistics.rotted;
        damaged += statistics.damaged;
        let down = world.nodes().filter(|&node| world.machine(node).is_none()).count() as u64;
        assert!(down >= statistics.damaged, "{down} are down, {} are damaged", statistics.damaged);
    }
    println!(
        "{reads} reads, {writes} writes, {corrupted} frames refused, {damaged} journals of {rotted} refused"
    );
    assert!(reads > 20_000 && writes > 20_000, "{reads} reads, {writes} writes");
    assert!(corrupted > 1_000 && rotted > 3 && damaged > 1, "{corrupted}, {rotted}, {damaged}");
}

#[test]
fn bit_rot_never_hits_the_members_that_must_make_progress() {
    for seed in 0..200 {
        let plan = StandardScenario::through_bytes(seed).world.faults;
        let core: Vec<NodeId> = plan
            .faults
            .iter()
            .find_map(|fault| match &fault.kind {
                FaultKind::Heal { core } => Some(core.clone()),
                _ => None,
            })
            .unwrap_or_default();
        for fault in &plan.faults {
            if let FaultKind::Rot { node } = fault.kind {
                assert!(!core.is_empty() && !core.contains(&node), "seed {seed}: {node:?} of {core:?}");
            }
        }
    }
}

/// Reruns one simulation and prints how it ends:
/// `SEED=7 cargo test --test rust bytes::one_world -- --ignored --nocapture`.
#[test]
#[ignore = "for debugging a failure"]
fn one_world() {
    let number = |name: &str| std::env::var(name).ok().and_then(|number| number.parse().ok());
    let mut scenario = StandardScenario::through_bytes(number("SEED").unwrap_or(0));
    println!("{:?}\n{:?}", scenario.clients, scenario.raft);
    for fault in &scenario.world.faults.faults {
        println!("{fault:?}");
    }
    scenario.world.record = true;
    let mut world: Standard<ByteMedium> = scenario.build_over();
    let verdict = raft_simulation::finish(&mut world);
    let rows = number("ROWS").unwrap_or(200) as usize;
    for row in world.trace().rows().rev().take(rows).collect::<Vec<_>>().into_iter().rev() {
        println!("{row}");
    }
    println!("{verdict:?}\n{:?}", world.statistics());
}
