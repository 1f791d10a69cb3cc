//! Simulations of the textbook protocols: each keeps its guarantees under all faults that it claims to
//! survive, and planted bugs are found.

mod commit;
mod election;
mod gossip;
pub(crate) mod ledger;
mod paxos;
mod replication;

use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::Protocol;
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use coterie_core::verification::sim::{Latency, LoadRequests, Swarm, WorldLoad, WorldSettings};

/// Faults occur until this time, and then heal.
const HORIZON: Duration = Duration::from_secs(3);
/// The time after the faults, which is long enough for every protocol to finish.
const CALM: Duration = Duration::from_secs(8);

/// Returns the settings of a simulation with frequent, short faults of all kinds, and with slow disks.
fn broken(seed: u64, members: u64) -> WorldSettings {
    let swarm = Swarm {
        heals: false,
        interval: Duration::from_millis(300),
        length: Duration::from_millis(200),
        ..Swarm::new(members, HORIZON)
    };
    let mut settings = WorldSettings::new(seed, members);
    settings.disk.sync = Latency::new(Duration::from_millis(1), Duration::from_millis(5));
    settings.faults = swarm.draw(seed);
    settings
}

/// Sends random requests to random members while faults occur.
struct Callers<P: Protocol> {
    random: Random,
    every: Duration,
    draw: fn(&mut Random, u64) -> P::Request,
    count: u64,
    /// When the requests begin.
    from: Duration,
}

impl<P: Protocol> Callers<P> {
    fn new(seed: u64, every: Duration, draw: fn(&mut Random, u64) -> P::Request) -> Self {
        Self { random: Random::new(!seed), every, draw, count: 0, from: Duration::from_millis(1) }
    }
}

impl<P: Protocol> WorldLoad<P> for Callers<P> {
    fn begin(&mut self, asks: &mut LoadRequests<'_, P>) {
        asks.wake_at(Instant::ZERO + self.from, 0);
    }

    fn wake(&mut self, _token: u64, asks: &mut LoadRequests<'_, P>) {
        self.count += 1;
        let request = (self.draw)(&mut self.random, self.count);
        asks.request(NodeId(1 + self.random.below(asks.processes())), request);
        let pause = Duration::from_nanos(self.random.below(2 * self.every.as_nanos() as u64));
        if asks.now() + pause < Instant::ZERO + HORIZON {
            asks.wake_at(asks.now() + pause, 0);
        }
    }
}

/// Looks for each planted bug in the simulations of the first `seeds` seeds, and fails if one is not found.
#[cfg(feature = "mutants")]
fn find<M: Copy + std::fmt::Debug>(mutants: &[M], seeds: u64, holds: impl Fn(u64, M) -> Result<(), String>) {
    let mut undetected = Vec::new();
    for &mutant in mutants {
        match (0..seeds).find_map(|seed| Some((seed, holds(seed, mutant).err()?))) {
            Some((seed, error)) => println!("{mutant:?}: seed {seed}: {error}"),
            None => undetected.push(mutant),
        }
    }
    assert!(undetected.is_empty(), "no world shows {undetected:?}");
}
