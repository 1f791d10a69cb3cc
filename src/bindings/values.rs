//! The values that simulated Python processes exchange. A value is encoded as soon as a process sends or stores
//! it, so that processes share no state.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use coterie_core::base::wire::value::{DEPTH_MAX, Integer, WireValue};
use coterie_core::base::wire::{Decode as _, Encode, VERSION};
use coterie_macros::shielded;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{
    PyBool, PyBytes, PyDict, PyFloat, PyFrozenSet, PyInt, PyList, PySet, PyString, PyTuple, PyType,
};

use super::guard;
use crate::words::class;

/// The classes that the encoder has seen, keyed by name. This table lets the decoder restore a value's
/// original class, no matter where that class was defined.
#[derive(Default)]
pub(super) struct Classes(Mutex<BTreeMap<String, Py<PyType>>>);

impl Classes {
    /// Encodes a Python object.
    pub(super) fn encode(&self, value: &Bound<'_, PyAny>) -> PyResult<WireValue> {
        self.nested(value, DEPTH_MAX)
    }

    fn nested(&self, value: &Bound<'_, PyAny>, depth: usize) -> PyResult<WireValue> {
        // The depth limit also prevents a stack overflow if a list contains itself.
        let Some(below) = depth.checked_sub(1) else {
            let message = format!("the value is nested too deeply; at most {DEPTH_MAX} levels are allowed");
            return Err(PyValueError::new_err(message));
        };
        if value.is_none() {
            return Ok(WireValue::None);
        }
        // Only exact types are accepted, because an instance of a subclass would be decoded as its base class.
        if let Ok(truth) = value.cast_exact::<PyBool>() {
            return Ok(WireValue::Bool(truth.is_true()));
        }
        if let Ok(number) = value.cast_exact::<PyInt>() {
            return integer(number).map(WireValue::Int);
        }
        if let Ok(number) = value.cast_exact::<PyFloat>() {
            return Ok(WireValue::float(number.value()));
        }
        if let Ok(text) = value.cast_exact::<PyString>() {
            return Ok(WireValue::Str(text.to_cow()?.into_owned()));
        }
        if let Ok(bytes) = value.cast_exact::<PyBytes>() {
            return Ok(WireValue::Bytes(bytes.as_bytes().to_vec().into()));
        }
        let item = |item| self.nested(&item, below);
        if let Ok(items) = value.cast_exact::<PyTuple>() {
            return items.iter().map(item).collect::<PyResult<_>>().map(WireValue::Tuple);
        }
        if let Ok(items) = value.cast_exact::<PyList>() {
            return items.iter().map(item).collect::<PyResult<_>>().map(WireValue::List);
        }
        if let Ok(pairs) = value.cast_exact::<PyDict>() {
            let pair = |(key, value)| Ok((self.nested(&key, below)?, self.nested(&value, below)?));
            return pairs.iter().map(pair).collect::<PyResult<_>>().map(WireValue::Dict);
        }
        if value.is_exact_instance_of::<PySet>() {
            return self.sorted(value, below).map(WireValue::Set);
        }
        if value.is_exact_instance_of::<PyFrozenSet>() {
            return self.sorted(value, below).map(WireValue::FrozenSet);
        }
        if value.is_instance(class!(value.py(), "enum", "Enum")?)? {
            return self.member(value, below);
        }
        if is_named_tuple(value)? {
            return self.record(value, &value.getattr("_fields")?, below);
        }
        self.dataclass(value, below)
    }

    /// Encodes the items of a set in an order that does not depend on Python's hash seed.
    fn sorted(&self, set: &Bound<'_, PyAny>, below: usize) -> PyResult<Vec<WireValue>> {
        let mut items =
            set.try_iter()?.map(|item| self.nested(&item?, below)).collect::<PyResult<Vec<_>>>()?;
        items.sort_by_cached_key(Encode::to_bytes);
        Ok(items)
    }

    /// Encodes a member of an enum by its name. A combination of flags is encoded by its value.
    fn member(&self, value: &Bound<'_, PyAny>, below: usize) -> PyResult<WireValue> {
        let class = value.get_type();
        let name = value.getattr("_name_")?;
        if class.getattr("__members__")?.contains(&name)? {
            return Ok(WireValue::Member(Box::new((self.register(&class)?, name.extract()?))));
        }
        self.record(value, PyTuple::new(value.py(), ["value"])?.as_any(), below)
    }

    fn dataclass(&self, value: &Bound<'_, PyAny>, below: usize) -> PyResult<WireValue> {
        let class = value.get_type();
        let frozen = class.getattr("__dataclass_params__").and_then(|given| given.getattr("frozen"));
        if !frozen.is_ok_and(|frozen| frozen.is_truthy().unwrap_or(false)) {
            let name = class.name()?;
            return Err(PyTypeError::new_err(format!(
                "a {name} cannot be sent or stored: use only None, bool, int, float, str, bytes, \
                 list, tuple, dict, set, frozenset, an enum, or a named tuple or frozen dataclass of these"
            )));
        }
        self.record(value, &class.getattr("__dataclass_fields__")?, below)
    }

    /// Encodes an object as its class and the attributes with these names.
    fn record(
        &self,
        value: &Bound<'_, PyAny>,
        names: &Bound<'_, PyAny>,
        below: usize,
    ) -> PyResult<WireValue> {
        let name = self.register(&value.get_type())?;
        let mut fields = Vec::new();
        for field in names.try_iter()? {
            let field = field?;
            let content = value.getattr(field.cast::<PyString>()?)?;
            fields.push((field.extract()?, self.nested(&content, below)?));
        }
        Ok(WireValue::Record { name, fields })
    }

    /// Registers a class under the name that its encoded values carry.
    fn register(&self, class: &Bound<'_, PyType>) -> PyResult<String> {
        let py = class.py();
        let qualified = class.qualname()?.extract::<String>()?;
        // For a local class, drop the enclosing function from the name, because it does not matter to the values.
        let name = qualified.rsplit_once("<locals>.").map_or(qualified.as_str(), |(_, name)| name).to_owned();
        let known = guard::attached(py, &self.0, |classes| {
            classes.entry(name.clone()).or_insert_with(|| class.clone().unbind()).clone_ref(py)
        })?;
        let conflict = || format!("two classes of this world are called {name}; their names must differ");
        if known.is(class) { Ok(name) } else { Err(PyTypeError::new_err(conflict())) }
    }

    /// Decodes a value to a Python object.
    pub(super) fn decode<'py>(&self, py: Python<'py>, value: &WireValue) -> PyResult<Bound<'py, PyAny>> {
        decode(py, Some(self), value)
    }

    /// Returns the class that was registered under this name.
    fn named<'py>(&self, py: Python<'py>, name: &str) -> PyResult<Bound<'py, PyType>> {
        let unknown = || PyTypeError::new_err(format!("no class of this world is called {name}"));
        let class = guard::attached(py, &self.0, |classes| Some(classes.get(name)?.clone_ref(py)))?;
        Ok(class.ok_or_else(unknown)?.into_bound(py))
    }

    /// Creates an object from its fields. The constructor is skipped, because it has checked the original's fields.
    fn instance<'py>(
        &self,
        class: &Bound<'py, PyType>,
        fields: &[(String, WireValue)],
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = class.py();
        let values = fields.iter().map(|(_, value)| self.decode(py, value)).collect::<PyResult<Vec<_>>>()?;
        if class.is_subclass(class!(py, "enum", "Enum")?)? {
            return class.call1(PyTuple::new(py, values)?);
        }
        if class.is_subclass_of::<PyTuple>()? {
            return py.get_type::<PyTuple>().call_method1("__new__", (class, values));
        }
        let object = py.get_type::<PyAny>();
        let instance = object.call_method1("__new__", (class,))?;
        // Set the fields with `object.__setattr__`, because a frozen dataclass refuses plain assignment.
        let set = object.getattr("__setattr__")?;
        for ((field, _), value) in fields.iter().zip(values) {
            set.call1((&instance, field, value))?;
        }
        Ok(instance)
    }
}

/// Return the value that a row of a trace holds, or None if it is nested too deeply.
#[shielded]
#[pyfunction]
pub(super) fn trace_value<'py>(py: Python<'py>, encoded: &[u8]) -> PyResult<Bound<'py, PyAny>> {
    let value = WireValue::from_bytes(Bytes::copy_from_slice(encoded), VERSION);
    decode(py, None, &value.unwrap_or(WireValue::None))
}

/// Decodes a value. Without `classes`, each record and each member of an enum becomes a `coterie.sim.Value`.
fn decode<'py>(py: Python<'py>, classes: Option<&Classes>, value: &WireValue) -> PyResult<Bound<'py, PyAny>> {
    let all = |items: &[WireValue]| {
        items.iter().map(|item| decode(py, classes, item)).collect::<PyResult<Vec<_>>>()
    };
    Ok(match value {
        WireValue::None => py.None().into_bound(py),
        WireValue::Bool(truth) => PyBool::new(py, *truth).to_owned().into_any(),
        WireValue::Int(number) => python_int(py, number)?,
        WireValue::Float(bits) => PyFloat::new(py, f64::from_bits(*bits)).into_any(),
        WireValue::Str(text) => PyString::new(py, text).into_any(),
        WireValue::Bytes(bytes) => PyBytes::new(py, bytes).into_any(),
        WireValue::List(items) => PyList::new(py, all(items)?)?.into_any(),
        WireValue::Tuple(items) => PyTuple::new(py, all(items)?)?.into_any(),
        WireValue::Dict(pairs) => {
            let dict = PyDict::new(py);
            for (key, value) in pairs {
                dict.set_item(decode(py, classes, key)?, decode(py, classes, value)?)?;
            }
            dict.into_any()
        }
        WireValue::Set(items) => PySet::new(py, all(items)?)?.into_any(),
        WireValue::FrozenSet(items) => PyFrozenSet::new(py, all(items)?)?.into_any(),
        WireValue::Member(names) => match classes {
            Some(classes) => classes.named(py, &names.0)?.get_item(&names.1)?,
            None => trace_record(py, &names.1, &[])?,
        },
        WireValue::Record { name, fields } => match classes {
            Some(classes) => classes.instance(&classes.named(py, name)?, fields)?,
            None => trace_record(py, name, fields)?,
        },
    })
}

fn trace_record<'py>(
    py: Python<'py>,
    kind: &str,
    fields: &[(String, WireValue)],
) -> PyResult<Bound<'py, PyAny>> {
    let table = PyDict::new(py);
    for (name, value) in fields {
        table.set_item(name, decode(py, None, value)?)?;
    }
    class!(py, "coterie.sim", "Value")?.call1((kind, table))
}

/// Returns whether a value is a named tuple without further attributes, which its encoding would lose.
fn is_named_tuple(value: &Bound<'_, PyAny>) -> PyResult<bool> {
    if !value.is_instance_of::<PyTuple>() || !value.hasattr("_fields")? {
        return Ok(false);
    }
    value.getattr("__dict__").map_or(Ok(true), |attributes| attributes.is_empty())
}

fn integer(number: &Bound<'_, PyInt>) -> PyResult<Integer> {
    if let Ok(small) = number.extract::<i64>() {
        return Ok(small.into());
    }
    // Larger numbers go through Python's methods, because the limited API has no access to their digits.
    let magnitude = number.call_method0("__abs__")?;
    let bits: usize = magnitude.call_method0("bit_length")?.extract()?;
    let bytes = magnitude.call_method1("to_bytes", (bits.div_ceil(8), "little"))?;
    Ok(Integer::new(number.lt(0)?, bytes.cast::<PyBytes>()?.as_bytes().to_vec()))
}

fn python_int<'py>(py: Python<'py>, number: &Integer) -> PyResult<Bound<'py, PyAny>> {
    if let Some(small) = number.to_i64() {
        return Ok(small.into_pyobject(py)?.into_any());
    }
    let bytes = PyBytes::new(py, number.magnitude());
    let magnitude = py.get_type::<PyInt>().call_method1("from_bytes", (bytes, "little"))?;
    if number.is_negative() { magnitude.neg() } else { Ok(magnitude) }
}
