//! Seeded simulations of what `ttl` promises, for leases and for keys, on members that crash, pause and are cut off.

mod clocks;
mod deadlines;
mod holders;
mod rate_limits;
mod slices;

use std::time::Duration;

use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, Encode};
use coterie_core::raft::{Membership, RaftRequest};
use coterie_core::replica::{MemberAnswer, Replica, ReplicaRequest, ReplicaSettings};
use coterie_core::store::{CommandOutcome, SEMANTICS, Store, StoreAnswer, StoreCommand, VERSION};
use coterie_core::verification::sim::{FaultKind, World, WorldSettings};

use crate::helpers::ms;
use crate::store_simulation::StoreHost;

const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const STEP: Duration = Duration::from_millis(20);
/// The time of a correct wall clock when a simulation begins.
const EPOCH: Duration = Duration::from_hours(500_000);

/// Three members of this release.
struct Members {
    world: World<Replica, StoreHost, (), ()>,
    random: Random,
    /// The member that has a fault, and when that fault ends.
    faulty: Option<(NodeId, Instant)>,
    /// How far each member's wall clock is ahead, in milliseconds.
    skews: [i64; 3],
}

impl Members {
    fn start(seed: u64, drift_ppm_max: i64) -> Self {
        let settings = WorldSettings { drift_ppm_max, ..WorldSettings::new(seed, 3) };
        let make = |id| Replica::new(id, ReplicaSettings::default()).expect("settings that work");
        let world = World::with(settings, make, (), ());
        let mut members = Self { world, random: Random::new(seed), faulty: None, skews: [0; 3] };
        members.run(STEP);
        for node in MEMBERS {
            // A simulated store is of the first release until it has crashed.
            members.world.crash(node);
            members.restart(node);
            members
                .world
                .request(node, ReplicaRequest::Raft(RaftRequest::Bootstrap(Membership::of(MEMBERS))));
        }
        members.run(ms(2_000));
        assert_eq!(members.store(MEMBERS[0]).map(Store::semantics), Some(SEMANTICS));
        members
    }

    fn restart(&mut self, node: NodeId) {
        self.world.restart(node);
        for member in MEMBERS {
            self.world.request(node, ReplicaRequest::Met { member, semantics: SEMANTICS });
        }
        self.set_clock(node, self.skews[node.0 as usize - 1]);
    }

    fn set_clock(&mut self, node: NodeId, skew: i64) {
        self.skews[node.0 as usize - 1] = skew;
        let epoch = ms((EPOCH.as_millis() as u64).saturating_add_signed(skew));
        self.world.request(node, ReplicaRequest::WallClock(epoch + (self.now() - Instant::ZERO)));
    }

    const fn now(&self) -> Instant {
        self.world.now()
    }

    fn run(&mut self, span: Duration) {
        self.world.run(span).unwrap_or_else(|failure| panic!("{failure}"));
    }

    /// Runs for one step, in which a member's fault may begin or end.
    fn step_with_faults(&mut self) {
        match self.faulty {
            Some((_, until)) if until <= self.now() => self.heal(),
            None if self.random.below(40) == 0 => {
                let node = self.any();
                self.faulty = Some((node, self.now() + ms(self.random.below(1_500))));
                match self.random.below(3) {
                    0 => self.world.crash(node),
                    1 => self.world.pause(node),
                    _ => self.world.cut(FaultKind::Partition { side: vec![node] }),
                }
            }
            _ => {}
        }
        self.run(STEP);
    }

    fn heal(&mut self) {
        let Some((node, _)) = self.faulty.take() else { return };
        if self.world.machine(node).is_none() {
            self.restart(node);
        }
        self.world.go_on(node);
        self.world.heal();
    }

    fn any(&mut self) -> NodeId {
        MEMBERS[self.random.below(3) as usize]
    }

    fn command(&mut self, node: NodeId, command: &StoreCommand) -> RequestId {
        let command = command.to_bytes();
        self.world.request(node, ReplicaRequest::Command { session: None, command, deadline: Instant::NEVER })
    }

    /// Returns the store's reply to a request, if there is one yet.
    fn reply(&self, id: RequestId) -> Option<CommandOutcome> {
        let Ok(MemberAnswer::Result { result, .. } | MemberAnswer::Queried(result)) =
            self.world.answer(id)?
        else {
            return None;
        };
        Some(StoreAnswer::from_bytes(result.clone(), VERSION).expect("an answer").reply)
    }

    fn store(&self, node: NodeId) -> Option<&Store> {
        Some(self.world.host(node)?.as_ref().state())
    }
}
