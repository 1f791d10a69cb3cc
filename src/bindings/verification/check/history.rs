//! A history as a table of numbers. Each value, key and process is interned once, whichever model is used.

use coterie_core::verification::check::linearizability::{NEVER, NOTHING, SequenceKind, ValueNumber};
use pyo3::PyTraverseError;
use pyo3::gc::PyVisit;
use pyo3::prelude::*;
use pyo3::types::{
    IntoPyDict, PyBool, PyBytes, PyDict, PyFrozenSet, PyInt, PyList, PySet, PyString, PyTuple,
};

use super::malformed;
use crate::cached::intern;
use crate::errors;

/// The outcome of a recorded operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordOutcome {
    Ok,
    Fail,
    Unknown,
}

/// A row of the history, with interned values.
#[derive(Clone, Copy, Debug)]
pub(super) struct HistoryRecord {
    pub(super) process: u32,
    /// An index into the names of operations.
    pub(super) operation: u32,
    pub(super) value: ValueNumber,
    pub(super) result: ValueNumber,
    /// Whether the result is `True` itself, which has the same number as 1.
    pub(super) is_true: bool,
    pub(super) key: u32,
    pub(super) outcome: RecordOutcome,
    /// The call's position in the time-ordered sequence of all call and end events.
    pub(super) call: u32,
    /// The position of the operation's end event, or [`NEVER`].
    pub(super) end: u32,
    /// The expected and the new value of a compare-and-swap.
    pub(super) pair: Option<(ValueNumber, ValueNumber)>,
    /// For an append, the interned one-item list `[value]`.
    pub(super) single: ValueNumber,
}

impl HistoryRecord {
    pub(super) fn is_answered(&self) -> bool {
        self.outcome == RecordOutcome::Ok
    }

    /// Returns the result if the operation succeeded and its result is not Python's `None`.
    pub(super) fn reported(&self) -> Option<ValueNumber> {
        (self.is_answered() && self.result != NOTHING).then_some(self.result)
    }

    /// Like [`HistoryRecord::reported`], for a result that may be a number. `True` only reports success.
    pub(super) fn reported_number(&self) -> Option<ValueNumber> {
        self.reported().filter(|_| !self.is_true)
    }
}

/// A table that assigns a number to each value, counting from 0. Values that are equal in Python get the same number.
pub(super) struct InternedValues {
    numbers: Py<PyDict>,
    pub(super) values: Vec<Py<PyAny>>,
}

impl InternedValues {
    /// Creates a table in which `first` has the number 0.
    pub(super) fn new(first: &Bound<'_, PyAny>) -> PyResult<Self> {
        let numbers = [(first, 0)].into_py_dict(first.py())?.unbind();
        Ok(Self { numbers, values: vec![first.clone().unbind()] })
    }

    /// Creates a table for the values of a history, in which None has the number [`NOTHING`].
    fn with_none(py: Python<'_>) -> PyResult<Self> {
        Self::new(py.None().bind(py))
    }

    /// Returns the number of a hashable value.
    pub(super) fn intern(&mut self, value: Bound<'_, PyAny>) -> PyResult<ValueNumber> {
        let numbers = self.numbers.bind(value.py());
        if let Some(known) = numbers.get_item(&value)? {
            return known.extract();
        }
        let number = self.values.len() as ValueNumber;
        numbers.set_item(&value, number)?;
        self.values.push(value.unbind());
        Ok(number)
    }

    /// Returns the number of a value in a history, which may contain lists, sets and dicts.
    fn number(&mut self, value: &Bound<'_, PyAny>) -> PyResult<ValueNumber> {
        // `None`, the most frequent value, needs no lookup.
        if value.is_none() { Ok(NOTHING) } else { self.intern(freeze(value, DEPTH_MAX)?) }
    }

    pub(super) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.numbers)?;
        self.values.iter().try_for_each(|value| visit.call(value))
    }
}

/// The maximum nesting depth of a value, equal to Python's default recursion limit. Without a bound, a list that
/// contains itself would overflow the stack.
const DEPTH_MAX: usize = 1_000;

/// Converts lists, sets and dicts to hashable objects, allowing at most `depth` levels of nesting. A list
/// becomes a tuple with the same items.
fn freeze<'py>(value: &Bound<'py, PyAny>, depth: usize) -> PyResult<Bound<'py, PyAny>> {
    let py = value.py();
    // Fast path: ints and strings are the most common values, and need none of the container checks below.
    if value.is_exact_instance_of::<PyInt>() || value.is_exact_instance_of::<PyString>() {
        return Ok(value.clone());
    }
    let Some(below) = depth.checked_sub(1) else {
        let message = format!("the value contains itself, or has more than {DEPTH_MAX} levels");
        return Err(errors::config(message));
    };
    let is_sequence = value.is_instance_of::<PyList>() || value.is_exact_instance_of::<PyTuple>();
    let is_set = value.is_instance_of::<PySet>() || value.is_instance_of::<PyFrozenSet>();
    // These are plain loops, because iterator adapters would add several frames to each level. A thread on Windows
    // has too small a stack for that.
    let mut items = Vec::new();
    if is_sequence || is_set {
        for item in value.try_iter()? {
            items.push(freeze(&item?, below)?);
        }
    } else if let Ok(pairs) = value.cast::<PyDict>() {
        // A dict becomes a set of pairs, because key order does not affect the equality of dicts. The keys are already
        // hashable.
        for (key, value) in pairs.iter() {
            items.push(PyTuple::new(py, [key, freeze(&value, below)?])?.into_any());
        }
    } else {
        return Ok(value.clone());
    }
    if is_sequence {
        Ok(PyTuple::new(py, items)?.into_any())
    } else {
        Ok(PyFrozenSet::new(py, items)?.into_any())
    }
}

/// The kind of a value, and its characters, bytes, items or set elements.
type ValueContent = (SequenceKind, Box<[ValueNumber]>);

/// The whole history.
pub(super) struct HistoryTable {
    pub(super) records: Vec<HistoryRecord>,
    pub(super) names: Vec<String>,
    pub(super) values: InternedValues,
    /// Maps a call's position to the index of its record. Positions of end events hold `u32::MAX`.
    at: Vec<u32>,
    /// The kind and the items of each value, indexed by value number. Used for appends and sets.
    pub(super) contents: Vec<ValueContent>,
    /// The numbers under which `True` and `False` are interned, if they occur in the history.
    pub(super) truth: Option<ValueNumber>,
    pub(super) false_number: Option<ValueNumber>,
    pub(super) empty_list: ValueNumber,
}

impl HistoryTable {
    /// Reads a history from columns of equal length: process, operation, value, result, start, end, outcome,
    /// key.
    pub(super) fn new(py: Python<'_>, columns: [&Bound<'_, PyAny>; 8]) -> PyResult<Self> {
        let [process, operation, value, result, start, end, outcome, key] =
            columns.map(|it| it.cast::<PyList>());
        let count = columns[0].len()?;
        let mut table = Self {
            records: Vec::with_capacity(count),
            names: Vec::new(),
            values: InternedValues::with_none(py)?,
            at: Vec::new(),
            contents: Vec::new(),
            truth: None,
            false_number: None,
            empty_list: NOTHING,
        };
        let mut names = InternedValues { numbers: PyDict::new(py).unbind(), values: Vec::new() };
        let mut processes = InternedValues::with_none(py)?;
        let mut keys = InternedValues::with_none(py)?;
        let process = process?;
        let operation = operation?;
        let value = value?;
        let result = result?;
        let start = start?;
        let end = end?;
        let outcome = outcome?;
        let key = key?;
        for index in 0..count {
            let say = |column: &'static str| {
                move |error: PyErr| {
                    caused_by(py, malformed(index, format!("{column}: {}", error.value(py))), error)
                }
            };
            let name = operation.get_item(index)?;
            let name_number = names.intern(name.clone()).map_err(say("operation"))?;
            if name_number as usize == table.names.len() {
                let wrong = |_| malformed(index, "the operation is a name, such as \"read\"");
                table.names.push(name.extract().map_err(wrong)?);
            }
            let given = value.get_item(index)?;
            let returned = result.get_item(index)?;
            let mut record = HistoryRecord {
                process: processes.number(&process.get_item(index)?).map_err(say("process"))?,
                operation: name_number,
                value: table.values.number(&given).map_err(say("value"))?,
                result: table.values.number(&returned).map_err(say("result"))?,
                is_true: is_true(&returned),
                key: keys.number(&key.get_item(index)?).map_err(say("key"))?,
                outcome: outcome_of(index, &outcome.get_item(index)?)?,
                // `assign_positions` sets both positions, once all times are known.
                call: 0,
                end: NEVER,
                pair: None,
                single: NOTHING,
            };
            // Some models need the two values of a `cas` separately, or an appended item as a one-item list.
            // Intern these values now, because the table is read-only by the time the model is known.
            match &*table.names[name_number as usize] {
                "cas" => record.pair = table.pair(&given)?,
                "append" => {
                    let single = PyTuple::new(py, [&given])?;
                    record.single = table.values.number(&single).map_err(say("value"))?;
                }
                _ => {}
            }
            table.records.push(record);
        }
        table.assign_positions(start, end)?;
        // Fill `contents` only after all records have been read, so that it covers every value.
        table.look_inside(py)?;
        Ok(table)
    }

    /// Returns the records that took effect or may have taken effect, in call order.
    pub(super) fn calls(&self) -> impl Iterator<Item = u32> + '_ {
        self.at.iter().copied().filter(|&record| record != u32::MAX)
    }

    pub(super) fn has_appends(&self) -> bool {
        self.names.iter().any(|name| name == "append")
    }

    /// Returns the record whose call is at this position.
    pub(super) fn record_at(&self, position: u32) -> u32 {
        self.at[position as usize]
    }

    /// Returns the number of the object that each record touches. Used if the history is not partitioned by key.
    pub(super) fn objects(keys: &Bound<'_, PyAny>) -> PyResult<Vec<u32>> {
        let mut numbers = InternedValues::with_none(keys.py())?;
        let object = |(index, key): (usize, PyResult<Bound<'_, PyAny>>)| {
            let wrong =
                |error: PyErr| malformed(index, format_args!("partition: {}", error.value(keys.py())));
            numbers.number(&key?).map_err(wrong)
        };
        keys.try_iter()?.enumerate().map(object).collect()
    }

    fn pair(&mut self, value: &Bound<'_, PyAny>) -> PyResult<Option<(ValueNumber, ValueNumber)>> {
        let is_sequence = value.is_instance_of::<PyTuple>() || value.is_instance_of::<PyList>();
        // If the value is not a pair, do not raise yet: a Python model may accept other values for a `cas`.
        if !is_sequence || value.len()? != 2 {
            return Ok(None);
        }
        let expected = value.get_item(0)?;
        let new = value.get_item(1)?;
        Ok(Some((self.values.number(&expected)?, self.values.number(&new)?)))
    }

    /// Sorts the operations' call and end events by time, and stores each event's position.
    fn assign_positions(&mut self, start: &Bound<'_, PyList>, end: &Bound<'_, PyList>) -> PyResult<()> {
        let times = times(&self.records, start, end)?;
        // The events to sort, as indices into `times`.
        let mut marks = Vec::with_capacity(2 * self.records.len());
        for (index, record) in self.records.iter().enumerate() {
            match record.outcome {
                RecordOutcome::Ok if times[2 * index + 1] < times[2 * index] => {
                    let start = start.get_item(index)?;
                    let end = end.get_item(index)?;
                    return Err(malformed(index, format!("it ends at {end}, before it starts at {start}")));
                }
                RecordOutcome::Ok => marks.extend([2 * index, 2 * index + 1]),
                // An operation with an unknown outcome may take effect at any later time, so it has no end. A failed
                // operation is treated as if it never happened.
                RecordOutcome::Unknown => marks.push(2 * index),
                RecordOutcome::Fail => {}
            }
        }
        // At equal times, calls come before ends, so that operations which may have overlapped count as concurrent.
        marks.sort_unstable_by_key(|&mark| (times[mark], mark % 2, mark));
        self.at = vec![u32::MAX; marks.len()];
        for (position, mark) in (0..).zip(marks) {
            let record = &mut self.records[mark / 2];
            if mark % 2 == 0 {
                record.call = position;
                self.at[position as usize] = (mark / 2) as u32;
            } else {
                record.end = position;
            }
        }
        Ok(())
    }

    /// Fills `contents` with the items that each value contains. Some models need them.
    fn look_inside(&mut self, py: Python<'_>) -> PyResult<()> {
        let appends = self.has_appends();
        // The list model starts with the empty list, so intern it even if it is not in the history.
        self.empty_list = self.values.number(&PyTuple::empty(py))?;
        // `True == 1` and `False == 0` in Python, so 1 and 0 are interned under the same numbers.
        self.truth = self.number(&PyBool::new(py, true))?;
        self.false_number = self.number(&PyBool::new(py, false))?;
        // The loop interns the items of each container, so the list of values may grow meanwhile.
        while let Some(value) = self.values.values.get(self.contents.len()) {
            let value = value.bind(py).clone();
            let content = if value.is_exact_instance_of::<PyFrozenSet>() {
                (SequenceKind::Opaque, self.items(&value)?)
            } else if value.is_exact_instance_of::<PyTuple>() {
                (SequenceKind::List, self.items(&value)?)
            } else if appends {
                // Splitting a string into characters copies it, so do that only if the history has appends.
                symbols(&value)?
            } else {
                (SequenceKind::Opaque, Box::from([]))
            };
            self.contents.push(content);
        }
        Ok(())
    }

    fn items(&mut self, items: &Bound<'_, PyAny>) -> PyResult<Box<[ValueNumber]>> {
        items.try_iter()?.map(|item| self.values.number(&item?)).collect()
    }

    /// Returns the kind and the items of a value that does not occur in this history.
    pub(super) fn content_of(&self, value: &Bound<'_, PyAny>) -> PyResult<ValueContent> {
        let frozen = freeze(value, DEPTH_MAX)?;
        let Ok(items) = frozen.cast_exact::<PyTuple>() else { return symbols(value) };
        // If an item was never interned, no read in the history returned it. So all such items can share one number.
        let numbers = items.iter().map(|item| Ok(self.number(&item)?.unwrap_or(ValueNumber::MAX)));
        Ok((SequenceKind::List, numbers.collect::<PyResult<_>>()?))
    }

    pub(super) fn value<'py>(&self, py: Python<'py>, value: ValueNumber) -> &Bound<'py, PyAny> {
        self.values.values[value as usize].bind(py)
    }

    /// Returns the number of a value, if the value occurs in this history.
    pub(super) fn number(&self, value: &Bound<'_, PyAny>) -> PyResult<Option<ValueNumber>> {
        let numbers = self.values.numbers.bind(value.py());
        numbers.get_item(freeze(value, DEPTH_MAX)?)?.map(|number| number.extract()).transpose()
    }
}

/// Returns whether a value is Python's or NumPy's `True`.
fn is_true(value: &Bound<'_, PyAny>) -> bool {
    // Rule out the most frequent results first, because a failed conversion is slow.
    let is_other =
        value.is_none() || value.is_exact_instance_of::<PyInt>() || value.is_instance_of::<PyString>();
    !is_other && value.extract().unwrap_or(false)
}

/// Returns the characters of a str, or the bytes of a bytes object.
fn symbols(value: &Bound<'_, PyAny>) -> PyResult<ValueContent> {
    if let Ok(text) = value.cast_exact::<PyString>() {
        return Ok((SequenceKind::Text, text.to_cow()?.chars().map(u32::from).collect()));
    }
    if let Ok(bytes) = value.cast_exact::<PyBytes>() {
        return Ok((SequenceKind::Bytes, bytes.as_bytes().iter().copied().map(u32::from).collect()));
    }
    Ok((SequenceKind::Opaque, Box::from([])))
}

fn outcome_of(index: usize, outcome: &Bound<'_, PyAny>) -> PyResult<RecordOutcome> {
    let py = outcome.py();
    // The usual outcome is recognized by identity, without a copy of the string.
    if outcome.is(intern!(py, "ok")) {
        return Ok(RecordOutcome::Ok);
    }
    let expected = r#"the outcome is "ok", "fail" or "unknown""#;
    match outcome.extract::<String>().as_deref() {
        Ok("ok") => Ok(RecordOutcome::Ok),
        Ok("fail") => Ok(RecordOutcome::Fail),
        Ok("unknown") => Ok(RecordOutcome::Unknown),
        _ => Err(malformed(index, format_args!("{expected}, not {}", outcome.repr()?))),
    }
}

/// Converts the operations' call and end times to integers, preserving their order. Index `2 * i` holds the
/// call time of record `i`, and index `2 * i + 1` holds its end time.
fn times(
    records: &[HistoryRecord],
    start: &Bound<'_, PyList>,
    end: &Bound<'_, PyList>,
) -> PyResult<Vec<i64>> {
    let mut whole = Vec::with_capacity(2 * records.len());
    let mut real = Vec::new();
    let mut inexact = None;
    for (index, record) in records.iter().enumerate() {
        for (column, name, remedy) in [
            (start, "start", ""),
            (end, "end", "; the outcome of an operation without an end is \"unknown\""),
        ] {
            // The end matters only for successful operations.
            if name == "end" && !record.is_answered() {
                whole.push(0);
                real.push(0.0);
                continue;
            }
            let time = column.get_item(index)?;
            if time.is_none() {
                return Err(malformed(index, format_args!("the {name} is missing{remedy}")));
            }
            let wrong = |error| {
                let what = format!("the {name} {} is not a number that can be compared", show(&time));
                caused_by(time.py(), malformed(index, what), error)
            };
            if let Ok(number) = time.cast::<PyInt>() {
                let number: i64 = number.extract().map_err(wrong)?;
                // A float has 53 bits of precision, so different integers above 2^53 could become equal as floats.
                if number.unsigned_abs() > 1 << 53 {
                    inexact = Some(index);
                }
                whole.push(number);
                real.push(number as f64);
                continue;
            }
            let number: f64 = time.extract().map_err(wrong)?;
            if number.is_nan() {
                return Err(malformed(index, format_args!("the {name} is not a number")));
            }
            real.push(number);
        }
    }
    // If all times are integers, use them as they are. Floats are too coarse for nanosecond Unix timestamps.
    if whole.len() == real.len() {
        return Ok(whole);
    }
    if let Some(index) = inexact {
        return Err(malformed(
            index,
            "its time is an integer too large to be compared with the floats that other times are; use one unit",
        ));
    }
    // Non-negative floats have the same order as their bit patterns. Both 0.0 and -0.0 become 0.
    let ordered = |time: f64| time.abs().to_bits() as i64 * if time < 0.0 { -1 } else { 1 };
    Ok(real.into_iter().map(ordered).collect())
}

fn caused_by(py: Python<'_>, error: PyErr, cause: PyErr) -> PyErr {
    error.set_cause(py, Some(cause));
    error
}

/// Returns the `repr` of a value, for an error message.
pub(super) fn show(value: &Bound<'_, PyAny>) -> String {
    value.repr().map_or_else(|_| "?".to_owned(), |shown| shown.to_string())
}
