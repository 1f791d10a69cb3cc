//! Client-side load balancing: chooses a backend for each request.
//!
//! ```text
//!   pick(key) ──► layers narrow the candidates ──► the policy chooses one of them ──► slot
//!                 Trusted: labels satisfy a trust policy   RoundRobin, LeastConnections, PeakEwma, …
//!                 Healthy: not ejected, warmed up
//!   done(slot, outcome) ──► the policy tracks load, the layers track health
//! ```
//!
//! A [`Balancer`] has a table of backends, a [`Policy`], and any number of layers. Each call passes a
//! *view*, which lists the layers to apply. So calls with and without a `Healthy` layer can share one policy
//! and one set of counters.
//!
//! Backends are identified by *slot*, a small number that is reused only after its backend was removed. The
//! caller keeps the mapping from slots to the actual backends.
//!
//! The caller supplies the current time, and random numbers are seeded, so simulations are reproducible.
//!
//! ```
//! use std::time::Duration;
//! use coterie_core::{balance::*, base::time::Instant};
//!
//! let now = Instant::ZERO;
//! let mut balancer = Balancer::new(Box::new(RoundRobin::default()));
//! let [_, broken] = [1.0, 1.0].map(|weight| balancer.add(now, weight, true));
//! // The default view has no layers.
//! let view = balancer.watch(&LayerView::default(), Healthy::new(HealthSettings::default(), 0));
//! let mut failures = 0;
//! for _ in 0..100 {
//!     let slot = balancer.pick(BackendRequest { now, key: None, exclude: &[] }, &view).unwrap();
//!     let outcome = if slot == broken { RequestOutcome::Failed } else { RequestOutcome::Answered };
//!     balancer.done(now, slot, outcome(Duration::from_millis(1)), &view);
//!     failures += u32::from(slot == broken);
//! }
//! assert_eq!(failures, 5); // then the backend was ejected
//! ```

use std::time::Duration;

mod alias;
mod balancer;
mod hashed;
mod healthy;
mod least_connections;
mod peak_ewma;
mod policy;
mod stateless;
mod weighted_round_robin;

pub use balancer::{
    BackendRefusal, Balancer, BalancerEvent, LayerView, NoBackend, OpenRequestId, RequestCounters, SlotState,
};
pub use hashed::{NOWHERE, RingBackends};
pub use healthy::{HealthSettings, Healthy};
pub use least_connections::{LeastConnections, TwoChoices};
pub use peak_ewma::PeakEwma;
pub use policy::{BackendRequest, Policy, RequestOutcome, cell};
pub use stateless::{RandomChoice, RoundRobin, Stateless, WeightedRandom};
pub use weighted_round_robin::WeightedRoundRobin;

/// Returns the policy with this name, which is its class name in Python: `RoundRobin`, `WeightedRoundRobin`, `Random`,
/// `WeightedRandom`, `LeastConnections`, `PowerOfTwoChoices` or `PeakEwma`.
///
/// `seed` determines the policy's random choices. Only [`PeakEwma::new`] uses `decay` and `penalty`.
pub fn policy(name: &str, seed: u64, decay: Duration, penalty: Duration) -> Option<Box<dyn Policy>> {
    Some(match name {
        "RoundRobin" => Box::new(RoundRobin::default()),
        "WeightedRoundRobin" => Box::new(WeightedRoundRobin::default()),
        "Random" => Box::new(RandomChoice::new(seed)),
        "WeightedRandom" => Box::new(WeightedRandom::new(seed)),
        "LeastConnections" => Box::new(LeastConnections::default()),
        "PowerOfTwoChoices" => Box::new(TwoChoices::new(seed)),
        "PeakEwma" => Box::new(PeakEwma::new(seed, decay, penalty)),
        _ => return None,
    })
}

/// Index of a backend in its balancer's table.
pub type BackendIndex = u32;
