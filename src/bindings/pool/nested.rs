//! Encodes small tuples, lists and dicts of plain values directly, because pickling them often takes longer
//! than the task itself.
//!
//! Each element is encoded as a tag followed by its content. A number takes eight bytes. A `str` or `bytes`
//! is a length followed by the bytes, and a container is a count followed by the elements.

use std::ptr;

use coterie_pool::message::{BodyKind, Number};
use pyo3::ffi::{self, Py_ssize_t};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PyFloat, PyList, PyString, PyTuple};

use super::super::errors;
use super::codec::{self, PlainObject};

/// The maximum size of an encoding in bytes. Pickle is better for larger objects, because it sends a repeated
/// object only once.
const BYTES_MAX: usize = 1 << 12;
/// How deep containers may be nested.
const DEPTH_MAX: u32 = 8;

const NONE: u8 = 0;
const FALSE: u8 = 1;
const TRUE: u8 = 2;
const INT: u8 = 3;
const FLOAT: u8 = 4;
const STR: u8 = 5;
const BYTES: u8 = 6;
const TUPLE: u8 = 7;
const LIST: u8 = 8;
const DICT: u8 = 9;

/// Appends the object. Returns false if this module cannot encode it; in that case, part of it may already have been
/// appended.
pub(super) fn encode(object: &Bound<'_, PyAny>, bytes: &mut Vec<u8>) -> bool {
    append(object, bytes, DEPTH_MAX).is_some()
}

/// Like [`encode`], but also accepts a plain value. `bytes` must be empty.
pub(in super::super) fn encode_any(object: &Bound<'_, PyAny>, bytes: &mut Vec<u8>) -> bool {
    match codec::plain(object) {
        Some(plain) => append_plain(&plain, bytes).is_some(),
        None => encode(object, bytes),
    }
}

fn append(object: &Bound<'_, PyAny>, bytes: &mut Vec<u8>, depth: u32) -> Option<()> {
    let (py, container) = (object.py(), object.as_ptr());
    // The C API is used because PyO3's iterators over lists and dicts would change each element's reference count.
    //
    // SAFETY: the object is alive and of the type that each function expects, and indices are within its length. No
    // Python code runs here, so borrowed elements stay alive.
    unsafe {
        let kind = ffi::Py_TYPE(container);
        let element = |element, bytes: &mut _| append_element(&Borrowed::from_ptr(py, element), bytes, depth);
        if ptr::eq(kind, &raw const ffi::PyTuple_Type) {
            let length = ffi::PyTuple_Size(container);
            begin(TUPLE, length as usize, bytes)?;
            (0..length).try_for_each(|at| element(ffi::PyTuple_GetItem(container, at), bytes))
        } else if ptr::eq(kind, &raw const ffi::PyList_Type) {
            let length = ffi::PyList_Size(container);
            begin(LIST, length as usize, bytes)?;
            (0..length).try_for_each(|at| element(ffi::PyList_GetItem(container, at), bytes))
        } else if ptr::eq(kind, &raw const ffi::PyDict_Type) {
            begin(DICT, ffi::PyDict_Size(container) as usize, bytes)?;
            let (mut at, mut key, mut value) = (0, ptr::null_mut(), ptr::null_mut());
            while ffi::PyDict_Next(container, &raw mut at, &raw mut key, &raw mut value) != 0 {
                element(key, bytes)?;
                element(value, bytes)?;
            }
            Some(())
        } else if ptr::eq(kind, &raw const ffi::PyBool_Type) {
            bytes.push(if ptr::eq(container, ffi::Py_True()) { TRUE } else { FALSE });
            Some(())
        } else {
            None
        }
    }
}

/// Appends an element of a container. The receiver gets a copy, so object identity is lost. That matters if
/// there are other references to the element, perhaps within the same item. In that case, the element must be
/// immutable: a plain value, a bool, or a tuple of plain values.
#[inline(always)]
#[expect(clippy::inline_always, reason = "a call for each element slows a map of small containers")]
fn append_element(element: &Bound<'_, PyAny>, bytes: &mut Vec<u8>, depth: u32) -> Option<()> {
    if let Some(plain) = codec::plain(element) {
        return append_plain(&plain, bytes);
    }
    // Check only the lower 32 bits of the reference count: some interpreters use the rest for other purposes.
    let depth = if codec::references(element) as u32 == 1 {
        depth.checked_sub(1)?
    } else {
        let is_tuple = depth > 0 && element.is_exact_instance_of::<PyTuple>();
        (is_tuple || element.is_exact_instance_of::<PyBool>()).then_some(0)?
    };
    append(element, bytes, depth)
}

#[inline(always)]
#[expect(clippy::inline_always, reason = "a call for each element slows a map of small containers")]
fn append_plain(plain: &PlainObject<'_>, bytes: &mut Vec<u8>) -> Option<()> {
    match plain {
        PlainObject::Number(Number { kind: BodyKind::Int, bits }) => append_word(INT, *bits, bytes),
        PlainObject::Number(Number { kind: BodyKind::Float, bits }) => append_word(FLOAT, *bits, bytes),
        PlainObject::Number(_) => bytes.push(NONE),
        PlainObject::Str(value) => {
            begin(STR, value.len(), bytes)?;
            bytes.extend_from_slice(value.as_bytes());
        }
        PlainObject::Bytes(value) => {
            begin(BYTES, value.len(), bytes)?;
            bytes.extend_from_slice(value);
        }
    }
    Some(())
}

fn append_word(tag: u8, word: u64, bytes: &mut Vec<u8>) {
    let mut both = [tag; 9];
    both[1..].copy_from_slice(&word.to_le_bytes());
    bytes.extend_from_slice(&both);
}

/// Appends a tag and a length, if there is room for `length` bytes or elements.
fn begin(tag: u8, length: usize, bytes: &mut Vec<u8>) -> Option<()> {
    if bytes.len().saturating_add(length) > BYTES_MAX {
        return None;
    }
    // Two bytes are enough, because `BYTES_MAX` is below 2^16.
    let [low, high, ..] = length.to_le_bytes();
    bytes.extend_from_slice(&[tag, low, high]);
    Some(())
}

/// Decodes the output of [`encode`]. Most dicts have the same few keys, so recent keys are cached as objects.
#[derive(Default)]
pub(in super::super) struct Decoder {
    keys: Vec<Option<RecentKey>>,
}

/// A short key that was decoded recently.
struct RecentKey {
    length: u8,
    bytes: [u8; SHORT],
    object: Py<PyAny>,
}

/// The maximum length of a cached key, in bytes.
const SHORT: usize = 23;
/// The number of cached keys.
const KEYS: usize = 64;

impl Decoder {
    pub(super) fn decode<'py>(&mut self, py: Python<'py>, bytes: &[u8]) -> PyResult<Bound<'py, PyAny>> {
        NestedReader { py, bytes, keys: &mut self.keys }.next()
    }

    /// Decodes consecutive encodings, and appends the objects to a list.
    pub(in super::super) fn decode_all(&mut self, bytes: &[u8], list: &Bound<'_, PyList>) -> PyResult<()> {
        let mut reader = NestedReader { py: list.py(), bytes, keys: &mut self.keys };
        while !reader.bytes.is_empty() {
            list.append(reader.next()?)?;
        }
        Ok(())
    }
}

struct NestedReader<'a, 'py> {
    py: Python<'py>,
    bytes: &'a [u8],
    keys: &'a mut Vec<Option<RecentKey>>,
}

/// The methods that decode elements return `Option`, because it fits in a register and `PyResult` does not.
/// `None` means that either a Python exception is set or the bytes are corrupt.
impl<'a, 'py> NestedReader<'a, 'py> {
    fn next(&mut self) -> PyResult<Bound<'py, PyAny>> {
        self.object(DEPTH_MAX + 1).ok_or_else(|| PyErr::take(self.py).unwrap_or_else(corrupt))
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call for each element slows a map of small containers")]
    fn object(&mut self, depth: u32) -> Option<Bound<'py, PyAny>> {
        let py = self.py;
        let tag = self.take(1)?[0];
        match tag {
            NONE => Some(py.None().into_bound(py)),
            FALSE | TRUE => Some(PyBool::new(py, tag == TRUE).to_owned().into_any()),
            INT => (self.word()? as i64).into_pyobject(py).ok().map(Bound::into_any),
            FLOAT => Some(PyFloat::new(py, f64::from_bits(self.word()?)).into_any()),
            STR => text(py, self.body()?),
            BYTES => Some(PyBytes::new(py, self.body()?).into_any()),
            TUPLE | LIST => self.sequence(depth.checked_sub(1)?, tag == TUPLE),
            DICT => self.dict(depth.checked_sub(1)?),
            _ => None,
        }
    }

    /// Reads a tuple or a list. This uses the C API, because PyO3 would need all elements in a vector first.
    fn sequence(&mut self, depth: u32, is_tuple: bool) -> Option<Bound<'py, PyAny>> {
        let new = if is_tuple { ffi::PyTuple_New } else { ffi::PyList_New };
        let set = if is_tuple { ffi::PyTuple_SetItem } else { ffi::PyList_SetItem };
        let length = self.length()? as Py_ssize_t;
        // SAFETY: this thread is attached. The sequence is either filled completely before other code sees it, or
        // dropped.
        let sequence = unsafe { Bound::from_owned_ptr_or_opt(self.py, new(length))? };
        let mut has_containers = false;
        for at in 0..length {
            has_containers |= matches!(self.bytes.first(), Some(&(TUPLE | LIST | DICT)));
            let element = self.object(depth)?.into_ptr();
            // SAFETY: the index is within the sequence, which takes over the reference.
            unsafe { set(sequence.as_ptr(), at, element) };
        }
        if is_tuple && length > 0 && !has_containers {
            // SAFETY: the tuple is new. It holds only plain values, so it cannot be part of a cycle. The
            // garbage collector would eventually untrack it anyway.
            unsafe { ffi::PyObject_GC_UnTrack(sequence.as_ptr().cast()) };
        }
        Some(sequence)
    }

    fn dict(&mut self, depth: u32) -> Option<Bound<'py, PyAny>> {
        let dict = PyDict::new(self.py);
        for _ in 0..self.length()? {
            let key = if self.bytes.first() == Some(&STR) { self.key()? } else { self.object(depth)? };
            dict.set_item(key, self.object(depth)?).map_err(|error| error.restore(self.py)).ok()?;
        }
        Some(dict.into_any())
    }

    /// Reads the key of a dict, which is a str.
    fn key(&mut self) -> Option<Bound<'py, PyAny>> {
        self.take(1)?;
        let body = self.body()?;
        if body.len() > SHORT {
            return text(self.py, body);
        }
        // The cache is allocated on first use, because most decoders never see a dict.
        if self.keys.is_empty() {
            self.keys.resize_with(KEYS, || None);
        }
        // A cheap hash of the first byte, the last byte and the length. A collision only costs a new string.
        let ends = body.first().zip(body.last());
        let ends = ends.map_or(0, |(first, last)| first.wrapping_mul(5) ^ last.wrapping_mul(3));
        let slot = &mut self.keys[(usize::from(ends) + body.len()) % KEYS];
        if let Some(key) = slot
            && key.bytes[..usize::from(key.length)] == *body
        {
            return Some(key.object.bind(self.py).clone());
        }
        let object = text(self.py, body)?;
        let mut bytes = [0; SHORT];
        bytes[..body.len()].copy_from_slice(body);
        *slot = Some(RecentKey { length: body.len() as u8, bytes, object: object.clone().unbind() });
        Some(object)
    }

    fn body(&mut self) -> Option<&'a [u8]> {
        let length = self.length()?;
        self.take(length)
    }

    fn length(&mut self) -> Option<usize> {
        self.take(2)?.first_chunk().map(|two| usize::from(u16::from_le_bytes(*two)))
    }

    fn word(&mut self) -> Option<u64> {
        self.take(8)?.first_chunk().map(|eight| u64::from_le_bytes(*eight))
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.bytes.split_at_checked(length)?;
        self.bytes = rest;
        Some(taken)
    }
}

#[inline]
fn text<'py>(py: Python<'py>, bytes: &[u8]) -> Option<Bound<'py, PyAny>> {
    PyString::from_bytes(py, bytes).map(Bound::into_any).map_err(|error| error.restore(py)).ok()
}

#[cold]
fn corrupt() -> PyErr {
    errors::internal("the data is not an item of a Coterie pool")
}
