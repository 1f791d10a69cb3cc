//! The bindings of `coterie.check`. They take a history from Python and check it for linearizability.

mod history;
mod models;
mod python_model;

use std::time::{Duration, Instant};

use coterie_core::verification::check::linearizability::{
    Conflict, ConflictRole, Judge, Model, UnknownReason, Verdict,
};
use coterie_macros::shielded;
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use self::history::HistoryTable;
use self::models::{Prepared, Rows, with_model};
use crate::errors;

/// How many configurations the search explores between two checks for a timeout or Ctrl-C. Exploring that
/// many takes a few milliseconds.
const SLICE: u64 = 50_000;

/// The compiled part of `coterie.check.History`.
#[pyclass(frozen, module = "coterie._coterie")]
pub(crate) struct CheckHistory {
    table: HistoryTable,
}

/// The operations on one object that cannot be linearized, and the position in the history where the search ended.
#[pyclass(frozen, module = "coterie._coterie")]
pub(crate) struct CheckPart {
    /// The part's records, in the order of their calls.
    records: Vec<u32>,
    position: Option<u32>,
}

#[shielded]
#[pymethods]
impl CheckPart {
    fn __len__(&self) -> usize {
        self.records.len()
    }
}

/// A verdict for Python: the outcome, the reason if it is "unknown", and any non-linearizable subhistory.
type PyJudgment = (&'static str, Option<String>, Option<CheckPart>);

/// A conflict (a set of non-linearizable operations): its record indices, their roles, and whether it is minimal.
type PyConflict = (Vec<u32>, Vec<&'static str>, bool);

#[shielded]
#[pymethods]
impl CheckHistory {
    #[new]
    #[expect(clippy::too_many_arguments, reason = "one for each column")]
    fn new(
        py: Python<'_>,
        process: &Bound<'_, PyAny>,
        operation: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        result: &Bound<'_, PyAny>,
        start: &Bound<'_, PyAny>,
        end: &Bound<'_, PyAny>,
        outcome: &Bound<'_, PyAny>,
        key: &Bound<'_, PyAny>,
    ) -> PyResult<Self> {
        let table = HistoryTable::new(py, [process, operation, value, result, start, end, outcome, key])?;
        Ok(Self { table })
    }

    /// Check the history against a model.
    ///
    /// ``keys`` are the objects that the records touch, if these differ from the keys of the history.
    fn _judge(
        &self,
        py: Python<'_>,
        model: &str,
        settings: &Bound<'_, PyTuple>,
        keys: Option<&Bound<'_, PyAny>>,
        timeout: f64,
        memory: u64,
    ) -> PyResult<PyJudgment> {
        // A Python model may partition the history with its own function instead of by key.
        let objects = keys.map(HistoryTable::objects).transpose()?;
        let rows = Rows { py, table: &self.table, objects: objects.as_deref(), part: None };
        with_model!(rows, model, settings, |prepared| rows.judge(prepared, JudgeBudget::new(timeout, memory)))
    }

    /// Return the smallest conflict in a part that is not linearizable.
    fn _conflict(
        &self,
        py: Python<'_>,
        part: &CheckPart,
        model: &str,
        settings: &Bound<'_, PyTuple>,
        timeout: f64,
        memory: u64,
    ) -> PyResult<PyConflict> {
        // Rebuild the model and the actions. The verdict keeps only record indices, so that a check stays cheap if the
        // user never asks for the conflict.
        let rows = Rows { py, table: &self.table, objects: None, part: Some(&part.records) };
        with_model!(rows, model, settings, |prepared| {
            rows.conflict(prepared, part.position, JudgeBudget::new(timeout, memory))
        })
    }

    fn __len__(&self) -> usize {
        self.table.records.len()
    }

    fn __traverse__(&self, visit: pyo3::gc::PyVisit<'_>) -> Result<(), pyo3::PyTraverseError> {
        self.table.values.traverse(&visit)
    }
}

/// A model that may raise an exception in Python.
pub(crate) trait Raises: Model<Action: Send> + Send {
    /// Returns an error if the model has raised an exception.
    fn check(&self, _py: Python<'_>) -> PyResult<()> {
        Ok(())
    }
}

/// The time and memory limits of a search.
#[derive(Clone, Copy)]
struct JudgeBudget {
    /// `None`: no limit.
    deadline: Option<Instant>,
    memory: usize,
}

#[expect(clippy::disallowed_methods, reason = "this is where a time-out is kept: cores read no clock")]
impl JudgeBudget {
    fn new(timeout: f64, memory: u64) -> Self {
        // A timeout that no `Duration` or `Instant` can hold, such as infinity, means no limit.
        let deadline =
            Duration::try_from_secs_f64(timeout).ok().and_then(|span| Instant::now().checked_add(span));
        Self { deadline, memory: usize::try_from(memory).unwrap_or(usize::MAX) }
    }

    fn is_over(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }
}

impl Rows<'_> {
    fn judge<M: Raises>(
        &self,
        (model, operations): Prepared<M>,
        budget: JudgeBudget,
    ) -> PyResult<PyJudgment> {
        // Detach from the interpreter before creating the checker, because a new checker sorts the operations, which
        // is slow for a long history.
        let (mut verdict, mut judge) = self.py.detach(|| {
            let mut judge = Judge::new(model, operations, budget.memory);
            (judge.advance(SLICE), judge)
        });
        loop {
            // Raise the model's exception instead of returning a verdict. Once the model has raised, it
            // rejects every step, so the verdict proves nothing about the history.
            judge.model().check(self.py)?;
            match verdict {
                // The deadline applies only while there is no verdict, so a short history is checked even
                // with a timeout of 0.
                None if budget.is_over() => {
                    return Ok(("unknown", Some("the timeout has passed".to_owned()), None));
                }
                None => self.py.check_signals()?,
                Some(Verdict::Linearizable) => return Ok(("linearizable", None, None)),
                Some(Verdict::Unknown(reason)) => return Ok(("unknown", Some(explanation(reason)), None)),
                Some(Verdict::Violation { position }) => {
                    // The checker has reordered the operations, so find each one's record by its call position.
                    let records = judge.part().iter().map(|it| self.table.record_at(it.call)).collect();
                    return Ok(("violation", None, Some(CheckPart { records, position })));
                }
            }
            verdict = self.py.detach(|| judge.advance(SLICE));
        }
    }

    fn conflict<M: Raises>(
        &self,
        (model, operations): Prepared<M>,
        position: Option<u32>,
        budget: JudgeBudget,
    ) -> PyResult<PyConflict> {
        let mut conflict = Conflict::new(model, operations, position, budget.memory);
        // A timeout is not an error here. Wherever the search stops, the remaining operations still form a
        // conflict, though perhaps not the smallest one.
        while !self.py.detach(|| conflict.advance(SLICE)) && !budget.is_over() {
            conflict.model().check(self.py)?;
            self.py.check_signals()?;
        }
        conflict.model().check(self.py)?;
        let word = |role| match role {
            ConflictRole::Answered => "answered",
            ConflictRole::Perhaps => "perhaps",
            ConflictRole::Last => "last",
        };
        let culprits = conflict.operations();
        let (records, roles) =
            culprits.map(|(operation, role)| (self.table.record_at(operation.call), word(role))).unzip();
        Ok((records, roles, conflict.is_smallest()))
    }
}

fn explanation(reason: UnknownReason) -> String {
    match reason {
        UnknownReason::Memory => "the search would have needed more memory than allowed".to_owned(),
        UnknownReason::Width { operations } => format!(
            "{operations} operations on one object are pending at once or have unknown outcomes, more than the search \
             keeps apart (1,024)"
        ),
        UnknownReason::Model => "the model failed".to_owned(),
        UnknownReason::Steps => "the search has used up its steps".to_owned(),
    }
}

/// Returns the error for a malformed record.
fn malformed(record: usize, what: impl std::fmt::Display) -> PyErr {
    errors::ConfigError::new_err(format!("record {record}: {what}"))
}
