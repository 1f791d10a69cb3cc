//! Converts the records of a history to the actions of a model.

use std::collections::BTreeMap;

use coterie_core::verification::check::linearizability::{
    Counter, CounterAction, FifoAction, Lock, LockAction, Model, NOTHING, Operation, Queue, Register,
    RegisterAction, SequenceKind, Sequences, Set, SetAction, ValueNumber,
};
use pyo3::prelude::*;
use pyo3::types::{PyFrozenSet, PyTuple};

use super::history::{HistoryRecord, HistoryTable, RecordOutcome, show};
use super::python_model::PythonModel;
use super::{Raises, malformed};

/// A model, and the history's rows converted to that model's operations.
pub(super) type Prepared<M> = (M, Vec<Operation<<M as Model>::Action>>);

/// Builds a model of kind `$kind` from its Python settings, and converts `$rows` to that model's operations. Then
/// evaluates `$body` with `$prepared` bound to the resulting [`Prepared`]. This works for any model type.
macro_rules! with_model {
    ($rows:ident, $kind:ident, $settings:ident, |$prepared:ident| $body:expr) => {{
        let first = || $settings.get_item(0);
        match $kind {
            "register" | "cas-register" | "key-value" => {
                $rows.register(&first()?, $kind).and_then(|$prepared| $body)
            }
            "list" => $rows.list().and_then(|$prepared| $body),
            "queue" => $rows.queue().and_then(|$prepared| $body),
            "lock" => $rows.lock(first()?.extract()?).and_then(|$prepared| $body),
            "counter" => $rows.counter(first()?.extract()?).and_then(|$prepared| $body),
            "set" => $rows.set().and_then(|$prepared| $body),
            "python" => $rows.python($settings).and_then(|$prepared| $body),
            other => Err(errors::ConfigError::new_err(format!("there is no model '{other}'"))),
        }
    }};
}
pub(super) use with_model;

/// The rows of a history to check.
pub(super) struct Rows<'a> {
    pub(super) py: Python<'a>,
    pub(super) table: &'a HistoryTable,
    /// The object to which each record belongs, if the history is not partitioned by key.
    pub(super) objects: Option<&'a [u32]>,
    /// If set, only these records are checked. They all belong to one object.
    pub(super) part: Option<&'a [u32]>,
}

impl Rows<'_> {
    /// Returns the operation of each row, in call order. `action` converts a record, or says why it is malformed.
    fn operations<A>(
        &self,
        mut action: impl FnMut(&HistoryRecord) -> Result<A, String>,
    ) -> PyResult<Vec<Operation<A>>> {
        let mut row = |index: u32| {
            let index = index as usize;
            let record = &self.table.records[index];
            let object = self.objects.map_or(record.key, |objects| objects[index]);
            let action = action(record).map_err(|what| malformed(index, what))?;
            Ok(Operation { object, action, call: record.call, end: record.end })
        };
        match self.part {
            Some(part) => part.iter().map(|&index| row(index)).collect(),
            None => self.table.calls().map(row).collect(),
        }
    }

    /// Checks that each operation name in the history is one of `known`.
    fn check_names(&self, model: &str, known: &[&str]) -> PyResult<()> {
        let HistoryTable { names, records, .. } = self.table;
        let Some(number) = names.iter().position(|name| !known.contains(&name.as_str())) else {
            return Ok(());
        };
        // The error message must point to a record, so find the first record that uses the unknown name.
        let record = records.iter().position(|record| record.operation as usize == number);
        let what = format!("a {model} has no operation '{}'; it has {}", names[number], known.join(", "));
        Err(malformed(record.unwrap_or_default(), what))
    }

    /// Returns the name of a record's operation.
    fn name(&self, record: &HistoryRecord) -> &str {
        &self.table.names[record.operation as usize]
    }

    fn value(&self, value: ValueNumber) -> &Bound<'_, PyAny> {
        self.table.value(self.py, value)
    }

    fn kind(&self, value: ValueNumber) -> SequenceKind {
        self.table.contents[value as usize].0
    }

    /// Returns the result if the operation succeeded and returned `True` or `False`.
    fn truth(&self, record: &HistoryRecord) -> Option<bool> {
        match Some(record.reported()?) {
            result if result == self.table.truth => Some(true),
            result if result == self.table.false_number => Some(false),
            _ => None,
        }
    }

    fn integer(&self, value: ValueNumber, what: &str) -> Result<i64, String> {
        let wrong = || format!("{what} is a whole number below 2^63, not {}", show(self.value(value)));
        self.whole(value).ok_or_else(wrong)
    }

    /// Returns the integer that equals a value. The table keeps the first of equal values, such as 1.0 for 1.
    fn whole(&self, value: ValueNumber) -> Option<i64> {
        let value = self.value(value);
        value.extract().ok().or_else(|| {
            let whole: i64 = value.call_method0("__int__").ok()?.extract().ok()?;
            value.eq(whole).ok()?.then_some(whole)
        })
    }

    /// Returns the result if the operation succeeded and returned an integer.
    fn reported_integer(&self, record: &HistoryRecord) -> Option<i64> {
        self.whole(record.reported_number()?)
    }

    /// Returns the action that appends `piece`. The action includes the resulting length if the record has one.
    fn append(&self, piece: ValueNumber, record: &HistoryRecord) -> RegisterAction {
        RegisterAction::Append(piece, self.reported_integer(record).and_then(|length| length.try_into().ok()))
    }

    pub(super) fn register(&self, initial: &Bound<'_, PyAny>, model: &str) -> PyResult<Prepared<Register>> {
        let names: &[&str] = match model {
            "register" => &["read", "write", "get", "put", "set"],
            "cas-register" => &["read", "write", "cas", "get", "put", "set"],
            _ => &["get", "put", "delete", "cas", "append", "read", "write", "set"],
        };
        self.check_names(model, names)?;
        let known = self.table.number(initial)?;
        let operations = self.operations(|record| match self.name(record) {
            "read" | "get" => Ok(RegisterAction::Read(record.result)),
            "delete" => Ok(RegisterAction::Write(NOTHING)),
            "cas" => {
                let (expected, new) = record.pair.ok_or("the value of a cas is a pair: (expected, new)")?;
                let wrong = || {
                    format!("the result of a cas is True or False, not {}", show(self.value(record.result)))
                };
                // If the operation has no answer, `swapped` is meaningless, and `Model::forget` replaces it.
                let swapped = record.is_answered() && self.truth(record).ok_or_else(wrong)?;
                Ok(RegisterAction::CompareAndSwap { expected, new, swapped })
            }
            "append" if self.kind(record.value) == SequenceKind::Opaque => {
                Err("append takes a str, bytes or a list".into())
            }
            "append" => Ok(self.append(record.value, record)),
            _ => Ok(RegisterAction::Write(record.value)),
        })?;
        // Only appends need the contents of values. If there are no appends, the state is just a value's number.
        let mut contents = self.table.has_appends().then(|| self.table.contents.clone());
        // An initial value that does not occur in the history gets the next free number.
        if let (Some(contents), None) = (&mut contents, known) {
            contents.push(self.table.content_of(initial)?);
        }
        let initial = known.unwrap_or(self.table.contents.len() as ValueNumber);
        Ok((Register::new(initial, contents.map(Sequences::new)), operations))
    }

    pub(super) fn list(&self) -> PyResult<Prepared<Register>> {
        self.check_names("list", &["append", "read", "get"])?;
        let operations = self.operations(|record| {
            if self.name(record) == "append" {
                // An append to a list adds one item, while an append to a register adds a whole sequence. So the item
                // is passed as a one-item sequence.
                return Ok(self.append(record.single, record));
            }
            // A result of None counts as an empty list.
            let seen = if record.result == NOTHING { self.table.empty_list } else { record.result };
            if record.is_answered() && self.kind(seen) != SequenceKind::List {
                return Err(format!("the result of a read must be a list, not {}", show(self.value(seen))));
            }
            Ok(RegisterAction::Read(seen))
        })?;
        let sequences = Sequences::new(self.table.contents.clone());
        Ok((Register::new(self.table.empty_list, Some(sequences)), operations))
    }

    pub(super) fn queue(&self) -> PyResult<Prepared<Queue>> {
        self.check_names("queue", &["enqueue", "dequeue", "put", "get", "push", "pop"])?;
        let operations = self.operations(|record| match self.name(record) {
            "enqueue" | "put" | "push" if record.value == NOTHING => {
                Err("None cannot be enqueued, because an empty queue returns None".into())
            }
            "enqueue" | "put" | "push" => Ok(FifoAction::Enqueue(record.value)),
            _ if !record.is_answered() => Ok(FifoAction::DequeueUnheard),
            _ => Ok(record.reported().map_or(FifoAction::DequeueEmpty, FifoAction::Dequeue)),
        })?;
        Ok((Queue::default(), operations))
    }

    pub(super) fn lock(&self, expires: bool) -> PyResult<Prepared<Lock>> {
        self.check_names("lock", &["acquire", "release"])?;
        let mut tokens = BTreeMap::new();
        // `unknown` counts the `acquire` calls whose token is unknown, plus one. If two fencing tokens
        // differ by that much, each of those calls could have received a token in between.
        let mut unknown = 1;
        let records = self.table.records.iter().enumerate();
        for (index, record) in records.filter(|(_, record)| self.name(record) == "acquire") {
            let Some(reported) = record.reported_number() else {
                unknown += i64::from(record.outcome != RecordOutcome::Fail);
                continue;
            };
            // `0 == False` in Python, so a result of 0 also means that the lock was not granted.
            if Some(reported) == self.table.false_number {
                continue;
            }
            let token = self.integer(reported, "a fencing token").map_err(|what| malformed(index, what))?;
            if token < 1 {
                return Err(malformed(index, "a fencing token is greater than 0"));
            }
            tokens.insert(token, 0_u32);
        }
        // If the history has no tokens, the lock is a plain mutex.
        let fenced = !tokens.is_empty();
        // Map the tokens to small numbers. Only two things matter: the tokens' order, and whether each gap
        // has room for the `acquire` calls whose token is unknown.
        let mut before = 0;
        let mut number = 0_u32;
        for (token, small) in &mut tokens {
            number = number.saturating_add((token - before).clamp(0, unknown).try_into().unwrap_or(u32::MAX));
            before = *token;
            *small = number;
        }
        let operations = self.operations(|record| {
            let process = record.process;
            let refused = self.truth(record) == Some(false);
            Ok(match (self.name(record), refused) {
                ("acquire", true) => LockAction::AcquireRefused,
                ("acquire", false) => {
                    let token = self.reported_integer(record).and_then(|token| tokens.get(&token).copied());
                    LockAction::Acquire { process, token }
                }
                (_, true) => LockAction::ReleaseRefused { process },
                (_, false) => LockAction::Release { process },
            })
        })?;
        Ok((Lock::new(fenced, expires), operations))
    }

    pub(super) fn counter(&self, initial: i64) -> PyResult<Prepared<Counter>> {
        self.check_names("counter", &["add", "increment", "decrement", "read", "get"])?;
        let operations = self.operations(|record| match self.name(record) {
            // The checker ignores a read without an answer, so any value will do for it.
            "read" | "get" if !record.is_answered() => Ok(CounterAction::Read(0)),
            "read" | "get" => self.integer(record.result, "the result of a read").map(CounterAction::Read),
            name => {
                let amount =
                    if record.value == NOTHING { 1 } else { self.integer(record.value, "the amount")? };
                let amount = if name == "decrement" { amount.checked_neg() } else { Some(amount) };
                let amount = amount.ok_or("the amount is too large: a counter is below 2^63")?;
                let reported = record.reported_number().map(|sum| self.integer(sum, "the new value"));
                Ok(CounterAction::Add(amount, reported.transpose()?))
            }
        })?;
        Ok((Counter::new(initial), operations))
    }

    pub(super) fn set(&self) -> PyResult<Prepared<Set>> {
        self.check_names("set", &["add", "remove", "contains", "read", "insert", "discard", "get"])?;
        let mut seen = Vec::new();
        let mut numbers = BTreeMap::new();
        let operations = self.operations(|record| {
            Ok(match self.name(record) {
                "add" | "insert" => SetAction::Insert(record.value, self.truth(record)),
                "remove" | "discard" => SetAction::Remove(record.value, self.truth(record)),
                "contains" => {
                    let wrong = "the result of contains is True or False";
                    let is_member = record.is_answered() && self.truth(record).ok_or(wrong)?;
                    SetAction::Contains(record.value, is_member)
                }
                // All other operations read the whole set.
                _ if !record.is_answered() => SetAction::Members(0),
                _ => {
                    // Equal results share one list of members, which is sorted only once.
                    let number = *numbers.entry(record.result).or_insert(seen.len());
                    if number == seen.len() {
                        seen.push(self.elements(record.result)?);
                    }
                    SetAction::Members(number as u32)
                }
            })
        })?;
        Ok((Set::new(seen), operations))
    }

    /// Returns the distinct elements of a value that must be a set or a list, in ascending order.
    fn elements(&self, value: ValueNumber) -> Result<Box<[ValueNumber]>, &'static str> {
        if self.kind(value) != SequenceKind::List && !self.value(value).is_exact_instance_of::<PyFrozenSet>()
        {
            return Err("the result of a read must be a set or a list");
        }
        let mut elements = self.table.contents[value as usize].1.to_vec();
        elements.sort_unstable();
        elements.dedup();
        Ok(elements.into())
    }

    pub(super) fn python(&self, settings: &Bound<'_, PyTuple>) -> PyResult<Prepared<PythonModel>> {
        let mut model = PythonModel::new(settings)?;
        let operations = self.operations(|record| {
            let result = record.is_answered().then_some(record.result);
            Ok(model.action(self.py, self.table, (record.operation, record.value, result)))
        })?;
        Ok((model, operations))
    }
}

impl Raises for Register {}
impl Raises for Queue {}
impl Raises for Lock {}
impl Raises for Counter {}
impl Raises for Set {}
