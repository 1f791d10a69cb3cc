//! The properties of a simulation without faults.

use std::time::Duration;

use super::faults::FaultPlan;
use super::latency::Latency;
use super::network::NetworkSettings;

/// The settings of a simulation.
#[derive(Clone, Debug, PartialEq)]
pub struct WorldSettings {
    /// The seed of all random draws.
    pub seed: u64,
    /// The number of processes. Their ids are the `NodeId`s from 1 to this number.
    pub members: u64,
    /// The links between the processes.
    pub network: NetworkSettings,
    /// The disks of the processes.
    pub disk: DiskSettings,
    /// Each clock starts at a random time between zero and this maximum. Default one hour.
    pub skew_max: Duration,
    /// The maximum drift of a clock in parts per million, fast or slow; each clock draws its own. Default 0.
    pub drift_ppm_max: i64,
    /// The delay from when the application receives an event until its resulting requests arrive. Default: zero.
    pub apply: Latency,
    /// The interval at which a process polls for inputs, rounded up to a power of two in nanoseconds. Inputs that
    /// arrive between two polls become due at the same time. If zero, each input is handled immediately. Default 16 µs.
    pub poll: Duration,
    /// The planned faults.
    pub faults: FaultPlan,
    /// The number of recent events that the trace keeps. Default 256.
    pub trace_rows: usize,
    /// Whether the trace keeps all events, including their text. This is slow.
    pub record: bool,
}

/// The properties of disks.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DiskSettings {
    /// How long a sync takes. Default: 100 µs plus an exponential tail with a mean of 100 µs.
    pub sync: Latency,
}

impl Default for DiskSettings {
    fn default() -> Self {
        Self { sync: Latency::new(Duration::from_micros(100), Duration::from_micros(100)) }
    }
}

impl WorldSettings {
    /// Creates the default settings of a simulation of `members` processes without faults.
    pub fn new(seed: u64, members: u64) -> Self {
        Self {
            seed,
            members,
            network: NetworkSettings::default(),
            disk: DiskSettings::default(),
            skew_max: Duration::from_secs(3600),
            drift_ppm_max: 0,
            apply: Latency::fixed(Duration::ZERO),
            poll: Duration::from_micros(16),
            faults: FaultPlan::none(),
            trace_rows: 256,
            record: false,
        }
    }
}
