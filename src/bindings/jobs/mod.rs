//! What a worker and its processes do for each job. `coterie.tasks._process.protocol` describes how they talk.
//!
//! ```text
//!   worker:  Holdings ◄── starts and ends ── Scoreboard ◄── ClaimedJob ◄── QueuedJobs  :process
//! ```

mod holdings;
mod queued;
mod scoreboard;

pub(crate) use holdings::{Holding, Holdings};
pub(crate) use queued::{ClaimedJob, QueuedJobs};
pub(crate) use scoreboard::Scoreboard;
