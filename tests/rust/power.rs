//! Power loss in simulations of a store with real write-ahead logs: the invariants hold, and disks and
//! drivers that skip a sync are detected.

use std::cell::Cell;

use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::{Application, Protocol};
use coterie_core::base::random::Random;
use coterie_core::base::wal::FileAction;
use coterie_core::base::wire::{Decode, Encode};
use coterie_core::raft::SnapshotId;
use coterie_core::replica::{Machine, Replica, ReplicaEvent, ReplicaRequest};
use coterie_core::store::Store;
use coterie_core::verification::sim::{
    ByteJournal, ByteMedium, Damage, Fault, FaultKind, FaultPlan, Medium, SentFrame, SimulatedHost, World,
    WorldFailure,
};

use crate::helpers::ms;
use crate::store_simulation::{self as stored, Disk, Judge, Scenario, StoreClients, StoreHost, Stored};

#[test]
#[ignore = "slow"]
fn store_simulations_through_bytes_keep_their_invariants() {
    let (mut crashes, mut rotted, mut damaged, mut answers) = (0, 0, 0, 0);
    for seed in 0..10 {
        let mut world: Stored<ByteMedium> = Scenario::through_bytes(seed).build_over();
        stored::finish(&mut world).unwrap_or_else(|failure| panic!("{failure}"));
        answers += world.watch().counts().answers;
        let statistics = world.statistics();
        crashes += statistics.crashes;
        rotted += statistics.rotted;
        damaged += statistics.damaged;
    }
    println!("{answers} answers, {crashes} crashes, {damaged} journals of {rotted} refused");
    assert!(answers > 5_000 && crashes > 20, "{answers} answers, {crashes} crashes");
}

#[test]
fn a_disk_that_never_syncs_is_detected() {
    assert_detected_both_ways(FileAction::Sync);
}

#[test]
fn a_directory_that_is_never_synced_is_detected() {
    assert_detected_both_ways(FileAction::SyncDirectory);
}

#[test]
#[ignore = "slow"]
fn a_lost_log_tail_is_detected_only_with_the_high_water_mark() {
    let run = |seed| {
        let (mut scenario, node) = (Scenario::new(seed), NodeId(1));
        scenario.world.faults = FaultPlan::new([
            Fault::new(ms(900), ms(0), FaultKind::Rot { node }),
            Fault::new(ms(1_000), ms(50), FaultKind::Crash { node }),
        ]);
        let mut world: Stored<Lying> = scenario.build_over();
        world.run(ms(1_500)).map(|()| world.statistics().damaged)
    };
    // The simulated disk never skips a removal, so this setting plants no bug.
    LIE.set((FileAction::Remove, true));
    let refused: u64 = (0..12).map(|seed| run(seed).unwrap_or_else(|failure| panic!("{failure}"))).sum();
    assert!(refused > 6, "{refused} logs were refused");
    LIE.set((FileAction::Mark, true));
    let failure = (0..12).find_map(|seed| run(seed).err()).expect("in the same worlds");
    assert_eq!(failure.violation.invariant, "recovery returns what was written");
}

#[test]
fn truncating_the_log_before_its_snapshot_is_durable_is_detected() {
    let (worlds, failure) = find::<ByteMedium, UnsyncedSnapshots>().expect("in its first worlds");
    println!("the snapshot: in world {worlds}: {}", failure.violation);
}

/// Checks that a bug is found in two ways: by the simulated log, which compares recovery with what was
/// durable, and by checkers that see only members and clients.
fn assert_detected_both_ways(ignored: FileAction) {
    for is_watched in [true, false] {
        LIE.set((ignored, is_watched));
        let (worlds, failure) = find::<Lying, StoreHost>().expect("in its first worlds");
        println!("{ignored:?}, watched: {is_watched}: in world {worlds}: {}", failure.violation);
    }
}

/// Returns the first failure in 40 simulations, and how many simulations it took.
fn find<M, H>() -> Option<(u64, WorldFailure)>
where
    M: Medium<Replica>,
    H: SimulatedHost<Replica> + AsRef<Machine<Store>>,
{
    const WORLDS: u64 = 40;
    (0..WORLDS).find_map(|count| {
        let mut world: World<Replica, H, Judge, StoreClients, M> = Scenario::new(count).build_of();
        stored::finish(&mut world).err().map(|failure| (count + 1, failure))
    })
}

thread_local! {
    /// The file operation that `Lying` disks skip, and whether the simulated log compares recovery with what
    /// was durable. These are not type parameters, because each choice would compile the whole simulation
    /// again.
    static LIE: Cell<(FileAction, bool)> = const { Cell::new((FileAction::Sync, true)) };
}

/// A planted bug: disks that report an operation as done without doing it. Their bit rot hits the log's tail.
struct Lying;

impl<P> Medium<P> for Lying
where
    P: Protocol,
    P::Message: Encode + Decode,
    P::Record: Encode + Decode,
{
    type Parcel = SentFrame;
    type Journal = ByteJournal<P::Record>;

    fn journal(word: u64) -> Self::Journal {
        let mut journal = ByteJournal::new(word);
        let (ignored, is_watched) = LIE.get();
        journal.files().ignore(ignored);
        journal.rot_at_the_end();
        if !is_watched {
            journal.trust();
        }
        journal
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

/// A planted bug: a driver that reports a snapshot as durable before it has synced the snapshot. A crash may
/// lose the newest snapshot since the last start.
struct UnsyncedSnapshots {
    host: StoreHost,
    kept: Vec<SnapshotId>,
}

impl AsRef<Machine<Store>> for UnsyncedSnapshots {
    fn as_ref(&self) -> &Machine<Store> {
        self.host.as_ref()
    }
}

impl Application<Replica> for UnsyncedSnapshots {
    fn hear(&mut self, event: ReplicaEvent) -> Vec<ReplicaRequest> {
        Application::<Replica>::hear(&mut self.host, event)
    }
}

impl SimulatedHost<Replica> for UnsyncedSnapshots {
    type Disk = Disk;

    fn open(id: NodeId, disk: Disk) -> Self {
        let kept = disk.snapshots.names().collect();
        Self { host: SimulatedHost::<Replica>::open(id, disk), kept }
    }

    fn crash(self, random: &mut Random) -> Disk {
        let mut disk = SimulatedHost::<Replica>::crash(self.host, random);
        let snapshots = &mut disk.snapshots;
        if random.below(2) == 0
            && let Some(newest) = snapshots.names().max()
            && !self.kept.contains(&newest)
        {
            snapshots.discard(newest);
        }
        disk
    }
}
