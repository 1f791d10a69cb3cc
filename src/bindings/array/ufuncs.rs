//! Finds NumPy's inner loops, through its public C interface.

use std::ffi::{CStr, c_char, c_int, c_void};

use coterie_array::{DType, Ufunc, UfuncFunction};
use pyo3::prelude::*;

use super::{parsed, typestr};

/// The first fields of `PyUFuncObject` in `numpy/ufuncobject.h`.
#[repr(C)]
struct UfuncObject {
    head: pyo3::ffi::PyObject,
    nin: c_int,
    nout: c_int,
    nargs: c_int,
    identity: c_int,
    functions: *const Option<UfuncFunction>,
    data: *const *mut c_void,
    ntypes: c_int,
    flags: c_int,
    name: *const c_char,
}

/// Returns the loop of the ufunc `name` for this many operands of one type, if NumPy has one that cannot raise.
///
/// To the engine, complex numbers and half-precision floats are opaque. For them, `name` has the prefix `complex_` or
/// `half_`.
pub(super) fn find(py: Python<'_>, name: &str, operand: DType, count: usize) -> PyResult<Option<Ufunc>> {
    let (name, kind) = match (name.split_once('_'), operand) {
        (Some(("complex", name)), DType::Opaque(size)) => (name, format!("c{size}")),
        (Some(("half", name)), DType::Opaque(2)) => (name, "f2".to_owned()),
        (_, DType::Opaque(_)) => return Ok(None),
        // A negative exponent raises an exception.
        _ if name == "power" && operand.kind() != 'f' => return Ok(None),
        _ => (name, typestr(operand)),
    };
    let numpy = py.import("numpy")?;
    let Some(ufunc) = numpy.getattr_opt(name)? else { return Ok(None) };
    if count > 2 || !ufunc.get_type().is(numpy.getattr("ufunc")?) || !ufunc.getattr("signature")?.is_none() {
        return Ok(None);
    }
    let dtype = numpy.getattr("dtype")?;
    let code: String = dtype.call1((kind,))?.getattr("char")?.extract()?;
    let wanted = format!("{}->", code.repeat(count));
    let signatures: Vec<String> = ufunc.getattr("types")?.extract()?;
    let Some(index) = signatures.iter().position(|signature| signature.starts_with(&wanted)) else {
        return Ok(None);
    };
    // SAFETY: the object is a ufunc.
    let object = unsafe { &*ufunc.as_ptr().cast::<UfuncObject>() };
    // With these numbers in their places, the layout is the one that we know.
    let numbers = [object.nin, object.nout, object.nargs, object.ntypes].map(|number| number as usize);
    if numbers != [count, 1, count + 1, signatures.len()] || object.functions.is_null() {
        return Ok(None);
    }
    let result: String = dtype.call1((&signatures[index][wanted.len()..],))?.getattr("str")?.extract()?;
    // SAFETY: both tables have `ntypes` entries. NumPy is never unloaded, its names are static, and it calls these loops
    // without the interpreter, too.
    unsafe {
        let Ok(name) = CStr::from_ptr(object.name).to_str() else { return Ok(None) };
        let data = if object.data.is_null() { std::ptr::null_mut() } else { *object.data.add(index) };
        Ok((*object.functions.add(index))
            .map(|function| Ufunc::new(name, function, data, operand, parsed(&result))))
    }
}
