//! A model written in Python. Its states are interned as numbers, and the results of its `step` method are cached.

use std::collections::BTreeMap;

use coterie_core::verification::check::linearizability::{Model, StateNumber, ValueNumber};
use pyo3::prelude::*;
use pyo3::types::{PyString, PyTuple};

use super::Raises;
use super::history::{HistoryTable, InternedValues};
use crate::{errors, interpreter};

/// A record as the model sees it: the index of the operation's name, the value, and the result if it is
/// known.
type ModelInput = (u32, ValueNumber, Option<ValueNumber>);

struct ModelAction {
    operation: Py<PyString>,
    value: Py<PyAny>,
    result: Py<PyAny>,
    is_read: bool,
    /// The number of the action that is identical to this one, except that its result is unknown.
    without_result: u32,
}

pub(super) struct PythonModel {
    step: Py<PyAny>,
    /// The names of the operations that never change the state.
    reads: Vec<String>,
    /// The object that `step` returns to refuse an action.
    refused: Py<PyAny>,
    /// The object that `step` receives in place of an unknown result.
    unknown: Py<PyAny>,
    states: InternedValues,
    actions: Vec<ModelAction>,
    by_content: BTreeMap<ModelInput, u32>,
    /// Cached results of `step`. Maps a state and an action to the next state, or to `None` if the model refuses the
    /// action.
    step_cache: BTreeMap<(StateNumber, u32), Option<StateNumber>>,
    raised: Option<PyErr>,
}

/// The estimated size of a state in Python, in bytes. The true size is unknown.
const STATE_BYTES: usize = 256;
/// The estimated size of an entry in `step_cache`, in bytes.
const STEP_BYTES: usize = 48;

impl PythonModel {
    pub(super) fn new(settings: &Bound<'_, PyTuple>) -> PyResult<Self> {
        let (model, reads, refused, unknown): (Bound<'_, PyAny>, _, _, _) = settings.extract()?;
        Ok(Self {
            step: model.getattr("step")?.unbind(),
            reads,
            refused,
            unknown,
            // The initial state gets the number 0, with which the search begins.
            states: InternedValues::new(&model.call_method0("initial")?)?,
            actions: Vec::new(),
            by_content: BTreeMap::new(),
            step_cache: BTreeMap::new(),
            raised: None,
        })
    }

    /// Returns the number of an action. Also registers a copy of the action with an unknown result. The
    /// search for a minimal conflict uses that copy when it ignores an operation's result.
    pub(super) fn action(&mut self, py: Python<'_>, table: &HistoryTable, input: ModelInput) -> u32 {
        // Equal records become one action. So `step` runs once for all of them, and the search sees that they are
        // interchangeable.
        if let Some(&known) = self.by_content.get(&input) {
            return known;
        }
        let (operation, value, result) = input;
        let without_result = result.map(|_| self.action(py, table, (operation, value, None)));
        let name = &table.names[operation as usize];
        let number = self.actions.len() as u32;
        self.by_content.insert(input, number);
        self.actions.push(ModelAction {
            operation: PyString::new(py, name).unbind(),
            value: table.value(py, value).clone().unbind(),
            result: result.map_or(self.unknown.bind(py), |result| table.value(py, result)).clone().unbind(),
            is_read: self.reads.contains(name),
            without_result: without_result.unwrap_or(number),
        });
        number
    }

    fn ask(&mut self, py: Python<'_>, state: StateNumber, action: u32) -> PyResult<Option<StateNumber>> {
        let states = &self.states.values;
        let asked = &self.actions[action as usize];
        let arguments = (&states[state as usize], &asked.operation, &asked.value, &asked.result);
        let next = self.step.bind(py).call1(arguments)?;
        if next.is(&self.refused) {
            return Ok(None);
        }
        // Without this check, a `step` that forgets to return the next state would accept every history.
        if next.is_none() && !states[0].is_none(py) {
            let name = asked.operation.bind(py);
            return Err(errors::ConfigError::new_err(format!(
                "the model's step() returned None for {name}: it returns the next state, or check.REFUSED"
            )));
        }
        self.states.intern(next).map(Some)
    }
}

impl Model for PythonModel {
    type Action = u32;

    fn step(&mut self, state: StateNumber, action: u32) -> Option<StateNumber> {
        if let Some(&next) = self.step_cache.get(&(state, action)) {
            return next;
        }
        // After an exception the model is not called again. The search stops when it sees `has_failed`.
        if self.raised.is_some() {
            return None;
        }
        // The search runs detached, and attaches to the interpreter only for a step that is not cached.
        let next = interpreter::attach(|py| self.ask(py, state, action))
            .map_err(|error| self.raised = Some(error))
            .ok()?;
        self.step_cache.insert((state, action), next);
        next
    }

    fn is_pure(&self, action: u32) -> bool {
        self.actions[action as usize].is_read
    }

    fn forget(&self, action: u32) -> Option<u32> {
        let action = &self.actions[action as usize];
        (!action.is_read).then_some(action.without_result)
    }

    fn has_failed(&self) -> bool {
        self.raised.is_some()
    }

    fn memory(&self) -> usize {
        self.states.values.len() * STATE_BYTES + self.step_cache.len() * STEP_BYTES
    }
}

impl Raises for PythonModel {
    fn check(&self, py: Python<'_>) -> PyResult<()> {
        self.raised.as_ref().map_or(Ok(()), |error| Err(error.clone_ref(py)))
    }
}
