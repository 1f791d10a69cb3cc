//! The steps by which pickle rebuilds an object from its reduction.

use std::ptr;

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString, PyTuple, PyType};

use crate::cached::{Cached, intern};

static GETATTR: Cached<PyAny> = Cached::new();

/// Calls `class.__new__(class, *arguments)`.
pub(super) fn new_object<'py>(
    class: &Bound<'py, PyAny>,
    arguments: &Bound<'py, PyTuple>,
) -> PyResult<Bound<'py, PyAny>> {
    let class = class.cast::<PyType>()?;
    // SAFETY: the slot `Py_tp_new` holds a `newfunc` or null. That returns a new reference, or null with an exception.
    unsafe {
        let slot = ffi::PyType_GetSlot(class.as_type_ptr(), ffi::Py_tp_new);
        let Some(new) = std::mem::transmute::<*mut std::ffi::c_void, Option<ffi::newfunc>>(slot) else {
            return class.call0(); // this raises the usual error
        };
        Bound::from_owned_ptr_or_err(
            class.py(),
            new(class.as_type_ptr(), arguments.as_ptr(), ptr::null_mut()),
        )
    }
}

/// Adds the items of a reduced list.
pub(super) fn extend<'py>(object: &Bound<'py, PyAny>, items: Vec<Bound<'py, PyAny>>) -> PyResult<()> {
    let py = object.py();
    if items.is_empty() {
        return Ok(());
    }
    if let Some(extend) = object.getattr_opt(intern!(py, "extend"))? {
        return extend.call1((items,)).map(drop);
    }
    items.into_iter().try_for_each(|item| object.call_method1(intern!(py, "append"), (item,)).map(drop))
}

/// Passes the state to `__setstate__`, or else copies it into the object's `__dict__` and slots.
pub(super) fn set_state<'py>(object: &Bound<'py, PyAny>, state: Bound<'py, PyAny>) -> PyResult<()> {
    let py = object.py();
    // PyO3's `getattr_opt` makes and discards an exception, which takes longer than the rest of this function.
    let method =
        GETATTR.import(py, "builtins", "getattr")?.call1((object, intern!(py, "__setstate__"), py.None()))?;
    if !method.is_none() {
        return method.call1((state,)).map(drop);
    }
    let (attributes, slots) = match state.cast::<PyTuple>() {
        Ok(pair) if pair.len() == 2 => (pair.get_item(0)?, Some(pair.get_item(1)?)),
        _ => (state, None),
    };
    if !attributes.is_none() {
        let own = object.getattr(intern!(py, "__dict__"))?;
        for (name, value) in attributes.cast::<PyDict>()?.copy()? {
            own.set_item(interned(name), value)?;
        }
    }
    if let Some(slots) = slots {
        for (name, value) in slots.cast::<PyDict>()?.copy()? {
            object.setattr(name.cast::<PyString>()?, value)?;
        }
    }
    Ok(())
}

pub(super) fn interned(name: Bound<'_, PyAny>) -> Bound<'_, PyAny> {
    if !name.is_exact_instance_of::<PyString>() {
        return name;
    }
    let py = name.py();
    let mut address = name.into_ptr();
    // SAFETY: the call takes over the reference to a string, and leaves another such reference in its place.
    unsafe {
        ffi::PyUnicode_InternInPlace(&raw mut address);
        Bound::from_owned_ptr(py, address)
    }
}
