//! Converts protocol values to frozen Python dataclasses that have the same names and fields as the Rust types.

use std::fmt::{Debug, Display};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyList, PyString, PyTuple, PyType};

use crate::cached::intern;

/// A value that can be converted to a Python object and back.
pub(crate) trait PythonValue: Sized {
    /// Converts the value to a Python object.
    fn show<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>>;

    /// Reads the value from a Python object.
    fn read(value: &Bound<'_, PyAny>) -> PyResult<Self>;

    /// Like [`PythonValue::read`], but returns `None` if the object is of another class.
    fn read_if(value: &Bound<'_, PyAny>) -> PyResult<Option<Self>> {
        Self::read(value).map(Some)
    }
}

/// Returns the Python class `$name` from `$module`. Each call site imports the class once and caches it.
macro_rules! class {
    ($py:expr, $module:expr, $name:expr) => {{
        static CLASS: $crate::cached::Cached<pyo3::types::PyType> = $crate::cached::Cached::new();
        CLASS.import($py, $module, $name)
    }};
}
pub(crate) use class;

/// Implements [`PythonValue`] for types that derive `Dataclass`. The types must be in scope.
macro_rules! dataclasses {
    ($($type:ident)*) => { $(coterie_core::$type!();)* };
}
pub(crate) use dataclasses;

/// Calls a class with all its fields. The constructor of a named tuple is Python code that only passes them on.
pub(crate) fn instance<'py>(
    class: &Bound<'py, PyType>,
    fields: Bound<'py, PyTuple>,
) -> PyResult<Bound<'py, PyAny>> {
    if class.is_subclass_of::<PyTuple>()? {
        return class
            .py()
            .get_type::<PyTuple>()
            .call_method1(intern!(class.py(), "__new__"), (class, fields));
    }
    class.call1(fields)
}

/// Reads the field `name` of `value`. Error messages include the class name and the field name.
pub(crate) fn field<'py, T: PythonValue>(
    value: &Bound<'py, PyAny>,
    name: impl IntoPyObject<'py, Target = PyString> + Display + Copy,
) -> PyResult<T> {
    T::read(&value.getattr(name)?).map_err(|error| wrong_field(value, &name, error))
}

// `field` is generic, so it is compiled once per type. This part is split off to be compiled only once.
fn wrong_field(value: &Bound<'_, PyAny>, name: &dyn Display, error: PyErr) -> PyErr {
    let py = value.py();
    let message = format!("{}.{name}: {}", type_name(value), error.value(py));
    let wrong = if error.is_instance_of::<PyTypeError>(py) {
        PyTypeError::new_err(message)
    } else {
        PyValueError::new_err(message)
    };
    wrong.set_cause(py, Some(error));
    wrong
}

/// Builds a settings struct of type `$of`. The listed fields come from the dict `$given`; the rest keep their defaults.
macro_rules! read_settings {
    ($given:expr, $of:ident: $($name:ident)*) => {{
        let mut settings = $of::default();
        $( settings.$name = crate::words::setting($given, stringify!($name))?; )*
        settings
    }};
}
pub(crate) use read_settings;

/// Reads the setting `name`. An error includes the setting's name.
pub(crate) fn setting<T: PythonValue>(given: &Bound<'_, PyDict>, name: &str) -> PyResult<T> {
    // Use `as_any`, so that a missing name raises `KeyError`. `PyDict::get_item` would return `None` instead.
    let value = given.as_any().get_item(name)?;
    T::read(&value).map_err(|error| {
        super::errors::ConfigError::new_err(format!("{name} is {value}: {}", error.value(value.py())))
    })
}

/// Returns the error for an object of the wrong class.
pub(crate) fn unexpected(value: &Bound<'_, PyAny>, wanted: &str) -> PyErr {
    PyTypeError::new_err(format!("expected {wanted}, not {}", type_name(value)))
}

fn type_name(value: &Bound<'_, PyAny>) -> String {
    value.get_type().name().map_or_else(|_| "?".to_owned(), |name| name.to_string())
}

/// Implements [`PythonValue`], given the bodies of `show` and `read`. A generic type lists its parameters in brackets.
macro_rules! convert {
    ($type:ty, $([$($param:ident),*],)? |$this:ident, $py:ident| $show:expr, |$value:ident| $read:expr $(,)?) => {
        impl<$($($param: PythonValue),*)?> PythonValue for $type {
            fn show<'py>(&self, $py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
                let $this = self;
                $show
            }

            fn read($value: &Bound<'_, PyAny>) -> PyResult<Self> {
                $read
            }
        }
    };
}

macro_rules! plain {
    ($($type:ty),*) => { $(convert!($type, |plain, py| plain.into_bound_py_any(py), |value| value.extract());)* };
}
plain!(u8, u32, u64, usize, i64, f64, bool, String);

convert!(NodeId, |id, py| id.0.show(py), |value| u64::read(value).map(Self));

// Python counts time in seconds. Times up to 2^51 nanoseconds (26 days) survive the round trip through Python exactly.
convert!(Instant, |time, py| seconds_of(*time).show(py), |value| instant(value.extract()?));

/// Converts an instant to seconds. [`Instant::NEVER`] is infinity.
pub(super) fn seconds_of(instant: Instant) -> f64 {
    if instant == Instant::NEVER { f64::INFINITY } else { instant.as_nanos() as f64 / 1e9 }
}

/// Returns the instant nearest to this many seconds.
pub(super) fn instant(seconds: f64) -> PyResult<Instant> {
    if seconds.is_nan() || seconds < 0.0 {
        let message = format!("{seconds} is not a time: times are seconds, from 0 to infinity");
        return Err(PyValueError::new_err(message));
    }
    // The cast saturates at `u64::MAX`, which is `Instant::NEVER`.
    Ok(Instant::from_nanos((seconds * 1e9).round() as u64))
}

/// Like [`instant`], but rounds up where the result would convert back to fewer seconds.
pub(super) fn instant_not_before(seconds: f64) -> PyResult<Instant> {
    let mut at = instant(seconds)?;
    // This takes more than one round only after 26 days, when a float cannot tell nanoseconds apart.
    while seconds_of(at) < seconds {
        at = at + Duration::from_nanos(1);
    }
    Ok(at)
}

/// Returns the duration nearest to this many seconds.
pub(super) fn span(seconds: f64) -> PyResult<Duration> {
    instant(seconds).map(|at| if at == Instant::NEVER { Duration::MAX } else { at - Instant::ZERO })
}

convert!(Bytes, |bytes, py| Ok(PyBytes::new(py, bytes).into_any()), |value| {
    let bytes = value.cast_exact::<PyBytes>().map_err(|_| unexpected(value, "bytes"))?;
    Ok(Self::copy_from_slice(bytes.as_bytes()))
});

convert!(
    Option<T>,
    [T],
    |option, py| option.as_ref().map_or_else(|| Ok(py.None().into_bound(py)), |value| value.show(py)),
    |value| if value.is_none() { Ok(None) } else { T::read(value).map(Some) }
);

convert!(Arc<T>, [T], |shared, py| T::show(shared, py), |value| T::read(value).map(Self::new));

convert!((A, B), [A, B], |pair, py| (pair.0.show(py)?, pair.1.show(py)?).into_bound_py_any(py), |value| {
    let (one, two): (Bound<'_, PyAny>, Bound<'_, PyAny>) = value.extract()?;
    Ok((A::read(&one)?, B::read(&two)?))
});

impl<T: PythonValue> PythonValue for Box<T> {
    fn show<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        (**self).show(py)
    }

    fn read(value: &Bound<'_, PyAny>) -> PyResult<Self> {
        T::read(value).map(Self::new)
    }

    fn read_if(value: &Bound<'_, PyAny>) -> PyResult<Option<Self>> {
        Ok(T::read_if(value)?.map(Self::new))
    }
}

impl<T: PythonValue> PythonValue for Vec<T> {
    fn show<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let items = self.iter().map(|item| item.show(py)).collect::<PyResult<Vec<_>>>()?;
        // A tuple is used so that the frozen dataclass that contains it stays immutable and hashable.
        Ok(PyTuple::new(py, items)?.into_any())
    }

    fn read(value: &Bound<'_, PyAny>) -> PyResult<Self> {
        // Accept only tuples and lists, so that a str or bytes cannot pass as a sequence of items.
        if !(value.is_instance_of::<PyTuple>() || value.is_instance_of::<PyList>()) {
            return Err(unexpected(value, "a tuple"));
        }
        value.try_iter()?.map(|item| T::read(&item?)).collect()
    }
}

/// Converts an enum without fields, such as a role or a timer, to and from the names of its variants.
macro_rules! named {
    ($type:ty, $what:literal: $($variant:ident)*) => {
        impl crate::words::PythonValue for $type {
            fn show<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
                format!("{self:?}").show(py)
            }

            fn read(value: &Bound<'_, PyAny>) -> PyResult<Self> {
                crate::words::one_of(value, &[$(Self::$variant),*], $what)
            }
        }
    };
}
pub(super) use named;

/// Returns the element of `all` whose `Debug` output equals the string `value`.
pub(super) fn one_of<T: Copy + Debug>(value: &Bound<'_, PyAny>, all: &[T], what: &str) -> PyResult<T> {
    let word = value.cast::<PyString>().map_err(|_| unexpected(value, what))?.to_cow()?;
    all.iter().copied().find(|known| format!("{known:?}") == *word).ok_or_else(|| {
        let known: Vec<String> = all.iter().map(|known| format!("\"{known:?}\"")).collect();
        PyValueError::new_err(format!("{word:?} is no {what}; there are {}", known.join(", ")))
    })
}
