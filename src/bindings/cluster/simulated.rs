//! The cluster that the actors of `coterie.testing` use. Times are nanoseconds since the simulation began.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::base::time::Instant;
use coterie_core::store::{LeaseId, Revision};
use coterie_macros::shielded;
use coterie_net::client::{Client, Host, HostFault, SimulatedCluster};
use pyo3::prelude::*;

use super::client::ClientCore;
use crate::errors;

thread_local! {
    /// Whether this thread runs in a simulation.
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn is_simulated_thread() -> bool {
    IS_SIMULATED.get()
}

/// Refuses a real client in a simulation, where it would change a real store unnoticed.
pub(super) fn check_thread(client: &Client) -> PyResult<()> {
    if IS_SIMULATED.get() && !client.is_simulated() {
        return Err(errors::config(
            "this object was opened before the simulation, so it belongs to a real cluster: open it in the actor, \
             from a client"
                .to_owned(),
        ));
    }
    Ok(())
}

type StoredVersion = (Revision, Vec<u8>, Option<Vec<u8>>);

/// A member and its network in simulated time.
#[pyclass(frozen, name = "SimulatedCluster", module = "coterie._coterie")]
pub(crate) struct PySimulatedCluster {
    cluster: Arc<SimulatedCluster>,
}

#[shielded]
#[pymethods]
impl PySimulatedCluster {
    /// Start an empty cluster, whose wall clock shows ``epoch`` seconds since 1970.
    #[new]
    fn new(epoch: u64) -> Self {
        Self { cluster: SimulatedCluster::new(Duration::from_secs(epoch)) }
    }

    /// Say whether the calling thread runs in a simulation.
    #[staticmethod]
    fn mark_thread(is_simulated: bool) {
        IS_SIMULATED.set(is_simulated);
    }

    /// The store's revision.
    #[getter]
    fn revision(&self) -> Revision {
        self.cluster.revision()
    }

    /// Return the versions of all keys as (revision, key, value), and the revision up to which they were compacted.
    /// The value of a deletion is None.
    fn history(&self) -> (Vec<StoredVersion>, Revision) {
        let contents = self.cluster.contents();
        let versions = contents.versions.into_iter().map(|entry| {
            let value = (entry.create_revision > 0).then(|| entry.value.to_vec());
            (entry.mod_revision, entry.key.to_vec(), value)
        });
        (versions.collect(), contents.compacted)
    }

    /// Return a new client of a process. Its calls must not block, so each needs a queue and a future.
    fn connect(&self, host: Host, grace: Option<f64>) -> ClientCore {
        ClientCore::over(self.cluster.connect(host), grace)
    }

    /// Let time pass until ``until``, or until something happens to a client. Return the new time.
    fn advance(&self, until: u64) -> u64 {
        self.cluster.advance(Instant::from_nanos(until)).as_nanos()
    }

    /// Stop the clients of a process until the given time.
    fn pause(&self, host: Host, until: u64) {
        self.cluster.strike(host, HostFault::Pause, Instant::from_nanos(until));
    }

    /// Cut a process off until the given time. Unless ``applies`` is None, do so when it sends its next command.
    fn disconnect(&self, host: Host, until: u64, applies: Option<bool>) {
        let fault = applies.map_or(HostFault::Outage, |is_applied| HostFault::Unknown { is_applied });
        self.cluster.strike(host, fault, Instant::from_nanos(until));
    }

    /// End all pauses and outages.
    fn heal(&self) {
        self.cluster.heal();
    }

    /// Close the connections of a process that has ended.
    fn kill(&self, host: Host) {
        self.cluster.kill(host);
    }

    /// Revoke a lease, and tell its holder.
    fn end_lease(&self, lease: LeaseId) {
        self.cluster.end_lease(lease);
    }
}
