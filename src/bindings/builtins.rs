//! Replaces built-in functions, such as `time.time`, for the threads of a simulation.
//!
//! All references to a built-in function share one `PyMethodDef`. Its pointer to the C function is overwritten with a
//! hook, so the replacement also reaches the references that a program has stored. It gets the function's module or
//! class before the arguments. If it returns `NotImplemented`, the original runs.

use std::ptr;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use coterie_macros::shielded;
use pyo3::exceptions::PyTypeError;
use pyo3::ffi::{self, Py_ssize_t, PyMethodDef, PyMethodDefPointer, PyObject};
use pyo3::prelude::*;
use pyo3::types::{PyCFunction, PyDict, PyTuple};

use super::cluster::simulated::is_simulated_thread;
use super::interpreter::protect_thread;

const FAST_WITH_KEYWORDS: i32 = ffi::METH_FASTCALL | ffi::METH_KEYWORDS;

/// A C function has no closure, so each slot has its own hooks.
macro_rules! hooks {
    ($($slot:literal)*) => { [$(hook::<$slot>),*] };
}
const HOOKS: [fn(i32) -> Option<PyMethodDefPointer>; 20] =
    hooks!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19);

/// A slot is never emptied, because another thread may just have entered its hook.
static SLOTS: [ArcSwapOption<Slot>; HOOKS.len()] = [const { ArcSwapOption::const_empty() }; HOOKS.len()];

struct Slot {
    original: PyMethodDef,
    replacement: Py<PyAny>,
}

// SAFETY: the pointers of `original` lead to static code and text.
unsafe impl Send for Slot {}
// SAFETY: as above.
unsafe impl Sync for Slot {}

/// The start of CPython's `PyCFunctionObject`, which the stable ABI hides.
#[repr(C)]
struct FunctionObject {
    base: PyObject,
    definition: *mut PyMethodDef,
}

/// Let simulated threads call `replacement` instead of a built-in function. Each function needs its own `slot`.
#[shielded]
#[pyfunction]
pub(super) fn builtin_replace(
    slot: usize,
    function: &Bound<'_, PyAny>,
    replacement: Py<PyAny>,
) -> PyResult<()> {
    let (definition, hook) = definition_and_hook(slot, function)?;
    // SAFETY: the definition is static and writable, and the hook has its calling convention.
    unsafe {
        if (*definition).ml_meth != hook {
            SLOTS[slot].store(Some(Arc::new(Slot { original: *definition, replacement })));
            (*definition).ml_meth = hook;
        }
    }
    Ok(())
}

/// Undo `builtin_replace`, unless another library has overwritten the hook.
#[shielded]
#[pyfunction]
pub(super) fn builtin_restore(slot: usize, function: &Bound<'_, PyAny>) -> PyResult<()> {
    let (definition, hook) = definition_and_hook(slot, function)?;
    // SAFETY: the definition is static and writable. It has this slot's hook, so the original is its own.
    unsafe {
        if let Some(slot) = SLOTS[slot].load_full().filter(|_| (*definition).ml_meth == hook) {
            (*definition).ml_meth = slot.original.ml_meth;
        }
    }
    Ok(())
}

fn definition_and_hook(
    slot: usize,
    function: &Bound<'_, PyAny>,
) -> PyResult<(*mut PyMethodDef, PyMethodDefPointer)> {
    let function = function.cast::<PyCFunction>()?;
    // SAFETY: the object is a built-in function, which has begun with these fields in every version of CPython.
    let definition = unsafe { (*function.as_ptr().cast::<FunctionObject>()).definition };
    // SAFETY: a function's definition outlives it.
    let hook = HOOKS[slot](unsafe { (*definition).ml_flags } & !ffi::METH_CLASS);
    let unknown = || PyTypeError::new_err(format!("{function} has an unknown calling convention"));
    Ok((definition, hook.ok_or_else(unknown)?))
}

/// Returns a slot's hook for a calling convention.
#[inline(never)] // a copy could have another address for the hook
fn hook<const SLOT: usize>(flags: i32) -> Option<PyMethodDefPointer> {
    match flags {
        ffi::METH_NOARGS | ffi::METH_O | ffi::METH_VARARGS => {
            Some(PyMethodDefPointer { PyCFunction: plain::<SLOT> })
        }
        ffi::METH_FASTCALL => Some(PyMethodDefPointer { PyCFunctionFast: fast::<SLOT> }),
        FAST_WITH_KEYWORDS => {
            Some(PyMethodDefPointer { PyCFunctionFastWithKeywords: fast_with_keywords::<SLOT> })
        }
        _ => None,
    }
}

unsafe extern "C" fn plain<const SLOT: usize>(
    owner: *mut PyObject,
    argument: *mut PyObject,
) -> *mut PyObject {
    let values = if argument.is_null() { &[][..] } else { &[argument] };
    // SAFETY: CPython has passed these arguments for the original's convention.
    unsafe { call(SLOT, owner, values, ptr::null_mut(), &|original| (original.PyCFunction)(owner, argument)) }
}

unsafe extern "C" fn fast<const SLOT: usize>(
    owner: *mut PyObject,
    values: *mut *mut PyObject,
    count: Py_ssize_t,
) -> *mut PyObject {
    // SAFETY: as in `plain`.
    unsafe {
        let original = |original: PyMethodDefPointer| (original.PyCFunctionFast)(owner, values, count);
        call(SLOT, owner, slice_of(values, count), ptr::null_mut(), &original)
    }
}

unsafe extern "C" fn fast_with_keywords<const SLOT: usize>(
    owner: *mut PyObject,
    values: *const *mut PyObject,
    count: Py_ssize_t,
    names: *mut PyObject,
) -> *mut PyObject {
    // SAFETY: as in `plain`. The values of the keywords follow the positional ones.
    unsafe {
        let all = slice_of(values, count + if names.is_null() { 0 } else { ffi::PyTuple_Size(names) });
        call(SLOT, owner, all, names, &|original| {
            (original.PyCFunctionFastWithKeywords)(owner, values, count, names)
        })
    }
}

/// Returns the arguments of a call. Without any, the pointer may be null.
unsafe fn slice_of<'a>(values: *const *mut PyObject, count: Py_ssize_t) -> &'a [*mut PyObject] {
    // SAFETY: the caller passes an array of this length.
    if count == 0 { &[] } else { unsafe { std::slice::from_raw_parts(values, count.unsigned_abs()) } }
}

/// Calls a slot's replacement or its original. The thread must be attached, and `names` a tuple or null.
unsafe fn call(
    slot: usize,
    owner: *mut PyObject,
    values: &[*mut PyObject],
    names: *mut PyObject,
    call_original: &dyn Fn(PyMethodDefPointer) -> *mut PyObject,
) -> *mut PyObject {
    protect_thread(); // a daemon thread may sleep in here until the interpreter ends
    let slot = SLOTS[slot].load_full().expect("a slot is filled before its hook is installed");
    if !is_simulated_thread() {
        return call_original(slot.original.ml_meth);
    }
    // SAFETY: the thread is attached, and the caller keeps the objects alive.
    let (py, mut values, names) = unsafe {
        let py = Python::assume_attached();
        let values: Vec<_> =
            [owner].iter().chain(values).map(|&it| Bound::from_borrowed_ptr(py, it)).collect();
        (py, values, Bound::from_borrowed_ptr_or_opt(py, names))
    };
    let replace = || {
        let keywords = PyDict::new(py);
        if let Some(names) = names {
            for name in names.cast::<PyTuple>()?.iter().rev() {
                keywords.set_item(name, values.pop())?;
            }
        }
        if slot.original.ml_flags & ffi::METH_VARARGS != 0 {
            let packed = values.remove(1);
            values.extend(packed.cast::<PyTuple>()?.iter());
        }
        slot.replacement.bind(py).call(PyTuple::new(py, values)?, Some(&keywords))
    };
    match replace() {
        Ok(result) if result.is(py.NotImplemented()) => call_original(slot.original.ml_meth),
        Ok(result) => result.into_ptr(),
        Err(error) => {
            error.restore(py);
            ptr::null_mut()
        }
    }
}
