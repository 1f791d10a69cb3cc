//! The bindings of `coterie_core::verification::sim::shrink`, for `World.shrink` and the test plugin. Python
//! runs the trials.

use std::time::Duration;

use coterie_core::verification::sim::{Fault, FaultPlan, ShrinkTrial, Shrunk, shrink};
use coterie_macros::shielded;
use pyo3::exceptions::PyStopIteration;
use pyo3::prelude::*;

use crate::words::{PythonValue, span};

/// The shrunk plan, the time at which it fails (in seconds), the number of trials, and whether the search ran
/// to completion.
type ShrinkResult<'py> = (Bound<'py, PyAny>, f64, u64, bool);

/// Make a failing plan smaller. Return None if the plan does not fail again.
///
/// ``trial(faults, seconds)`` runs a plan for at most ``seconds``. It returns the time at which the original failure
/// recurred, or None if it did not. It raises `StopIteration` to end the search.
#[shielded]
#[pyfunction]
pub(crate) fn sim_shrink<'py>(
    py: Python<'py>,
    faults: &Bound<'py, PyAny>,
    seconds: f64,
    trial: &Bound<'py, PyAny>,
) -> PyResult<Option<ShrinkResult<'py>>> {
    let plan = FaultPlan::new(Vec::<Fault>::read(faults)?);
    // The shrinker cannot propagate exceptions. An exception from a trial stops the search, and is re-raised
    // afterwards.
    let mut raised = None;
    let shrunk = shrink(&plan, span(seconds)?, |plan, length| {
        try_plan(trial, plan, length).map_err(|error| raised = Some(error)).unwrap_or(ShrinkTrial::Stop)
    });
    if let Some(error) = raised.filter(|error| !error.is_instance_of::<PyStopIteration>(py)) {
        return Err(error);
    }
    let Some(Shrunk { plan, length, trials, exhausted }) = shrunk else { return Ok(None) };
    Ok(Some((plan.faults.show(py)?, length.as_nanos() as f64 / 1e9, trials, exhausted)))
}

fn try_plan(trial: &Bound<'_, PyAny>, plan: &FaultPlan, length: Duration) -> PyResult<ShrinkTrial> {
    let py = trial.py();
    let failed: Option<f64> = trial.call1((plan.faults.show(py)?, length.show(py)?))?.extract()?;
    failed.map_or(Ok(ShrinkTrial::Different), |at| Ok(ShrinkTrial::Same(span(at)?)))
}
