//! A deterministic simulator: networks, disks, clocks and their faults, in virtual time.
//!
//! ```text
//!   Settings ─► World ── input ──► machines ── effects ──► network, disks, applications
//!   Plan ──────►  │                                              │
//!                 └── digest, trace, statistics ◄── watchers ◄───┘
//! ```
//!
//! A [`World`] uses one thread, one event queue and no real clock, so the same settings give the same simulation on
//! every platform. Each link, disk, process and fault has its own sequence of random draws, so that removing one fault
//! leaves all other draws unchanged.
//!
//! Disk faults are injected into the simulated disk itself. They cover a missing sync, a directory that was not
//! synced, and a snapshot that is gone after a crash.

mod bytes;
mod clients;
mod clock;
mod faults;
mod host;
mod latency;
mod medium;
mod network;
mod process;
mod queue;
mod replay;
mod rot;
mod settings;
mod shrink;
pub mod standard;
mod statistics;
mod subject;
mod trace;
mod world;

pub use clients::{ClientOperation, ClientWorkload};
pub use faults::{Fault, FaultKind, FaultPlan, LEADER, Links, Swarm, VOTER};
pub use host::{LoadRequests, NoApplication, ProcessView, SimulatedHost, WorldLoad, WorldWatch};
pub use latency::Latency;
pub use medium::{Damage, DiskFailed, Medium, SimulatedJournal, ValueJournal, ValueMedium};
pub use network::NetworkSettings;
pub use replay::{Divergence, replay};
pub use settings::{DiskSettings, WorldSettings};
pub use shrink::{ShrinkTrial, Shrunk, shrink};
pub use statistics::WorldStatistics;
pub use subject::TraceSubject;
pub use trace::{Fingerprint, ProcessRole, Row, Trace, TraceDigest, TraceVerb, of_debug, of_hash};
pub use world::{World, WorldFailure};

pub use self::bytes::{ByteJournal, ByteMedium, SentFrame};
