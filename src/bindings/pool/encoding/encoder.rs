//! Writes built-in values and containers. `reduction.rs` writes all other objects.
//!
//! The C API is used because PyO3's iterators would change each element's reference count. A count of one shows that
//! nothing else refers to an element, so that it need not be looked up.

use std::ptr;

use pyo3::exceptions::PyException;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyDict, PyFloat, PyFrozenSet, PyList, PyString, PyTuple};

use super::super::super::errors::internal;
use super::super::codec::references;
use super::constants::{ConstantForm, ConstantRoute, Constants, is_frozen};
use super::index::ObjectIndex;
use super::reduction::Reductions;
use super::{
    BIG_INT, BYTEARRAY, BYTES, CONSTANT, DEPTH_MAX, DICT, FALSE, FLOAT, FROZENSET, INT32, INT64, LABEL, LIST,
    LONG_LENGTH, MEMO, NONE, NUMBERED, REFERENCE, SENT_CONSTANT, SET, STR, TRUE, TUPLE,
};

/// A string, bytes or tuple of at least this length counts as a part, so that items that share it send it only once.
const LONG: usize = 1 << 12;
/// A short string is simply repeated while the message is small, because that is faster than looking it up.
const SHORT_TEXT: usize = 64;
const SMALL_MESSAGE: usize = 1 << 12;
/// Results share tuples that are nested up to this deep.
const FROZEN_DEPTH_MAX: u32 = 4;
/// A part of a result counts as large from this many encoded bytes on. Its objects may take ten times as many.
const LARGE_PART: usize = 1 << 10;
/// How many large parts of a result are watched for repeats.
const LARGE_PARTS_MAX: usize = 64;
/// The memory that is kept for the next message, in bytes.
const KEPT_MAX: usize = 1 << 20;

/// Encodes the objects of a batch, one message at a time.
///
/// The methods that write return `None` if the encoder declines the object.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts about the message")]
pub(in super::super::super) struct Encoder {
    /// The message.
    pub(in super::super::super) bytes: Vec<u8>,
    /// The message's out-of-band buffers.
    pub(in super::super) buffers: Vec<Py<PyAny>>,
    /// Whether something outside the object may refer to one of its [`Encoder::parts`].
    pub(in super::super::super) may_be_shared: bool,
    /// Whether the message has objects that are not built in, so that decoding it may run any code.
    pub(in super::super) is_reduced: bool,
    has_references: bool,
    pub(super) memo: ObjectIndex,
    /// The positions of the parts in `memo`.
    parts: Vec<usize>,
    /// Without these, only built-in values and containers are encoded.
    pub(super) reductions: Option<Box<Reductions>>,
    pub(in super::super) constants: Constants,
    /// Whether the messages are results. Those share immutable values, whereas items share them through their chunk.
    pub(super) has_results: bool,
    /// The large mutable parts of a result to which something else may refer, with their sizes. The worker takes them.
    pub(in super::super) large_parts: Vec<(Py<PyAny>, usize)>,
    /// The total size of all out-of-band buffers so far.
    pub(super) buffer_bytes: usize,
    error: Option<PyErr>,
}

impl Encoder {
    /// Returns an encoder that follows `rules`, a `coterie._pool.reductions.Rules`.
    pub(in super::super) fn new(rules: Bound<'_, PyAny>, route: ConstantRoute) -> Self {
        Self {
            reductions: Some(Box::new(Reductions::new(rules))),
            has_results: matches!(route, ConstantRoute::Results),
            constants: Constants::new(route),
            ..Self::default()
        }
    }

    /// Replaces the message with the encoding of an object. Returns false if the object is left to pickle.
    /// `is_shared` says whether other items may refer to the object itself.
    #[inline]
    pub(in super::super::super) fn encode(
        &mut self,
        object: &Bound<'_, PyAny>,
        is_shared: bool,
    ) -> PyResult<bool> {
        self.clear(object.py());
        self.constants.trim(object.py());
        if self.append_root(object, is_shared).is_none() {
            return self.decline(object.py());
        }
        if self.has_references {
            self.bytes.insert(0, NUMBERED);
        }
        Ok(true)
    }

    /// Writes the object itself. The caller keeps it alive, which spares the most common items some work.
    #[inline]
    fn append_root(&mut self, object: &Bound<'_, PyAny>, is_shared: bool) -> Option<()> {
        if !is_shared && object.is_exact_instance_of::<PyTuple>() {
            self.append_tuple(object, 0, DEPTH_MAX - 1)?;
            (!self.has_references || self.memo.find(object).is_none()).then_some(())
        } else if !is_shared && object.is_exact_instance_of::<PyDict>() {
            self.append_dict(object, is_shared, DEPTH_MAX - 1)
        } else {
            self.append(object, if is_shared { 0 } else { isize::MAX }, DEPTH_MAX)
        }
    }

    #[cold]
    fn decline(&mut self, py: Python<'_>) -> PyResult<bool> {
        self.clear(py);
        // Pickle will raise an ordinary error again, in its own words. But Ctrl-C happens only once.
        match self.error.take() {
            Some(error) if !error.is_instance_of::<PyException>(py) => Err(error),
            _ => Ok(false),
        }
    }

    /// Drops the message, and the references to its objects.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call for each item slows a map of small containers")]
    pub(in super::super) fn clear(&mut self, py: Python<'_>) {
        if self.bytes.capacity() > KEPT_MAX {
            self.bytes = Vec::new();
        }
        self.bytes.clear();
        self.may_be_shared = false;
        self.has_references = false;
        if self.is_reduced {
            self.is_reduced = false;
            self.buffers = Vec::new();
        }
        if self.memo.len() > 0 {
            self.parts.clear();
            self.memo.clear(py);
        }
    }

    /// Forgets the classes and constants of the batch.
    pub(in super::super) fn end_batch(&mut self, py: Python<'_>) {
        if let Some(reductions) = &mut self.reductions {
            reductions.forget_classes(py);
        }
        self.constants.clear(py);
    }

    /// Returns the objects in the message that other messages must not copy: those that are mutable or long.
    pub(in super::super) fn parts<'a, 'py>(
        &'a self,
        py: Python<'py>,
    ) -> impl Iterator<Item = &'a Bound<'py, PyAny>>
    where
        'py: 'a,
    {
        self.parts.iter().map(move |&position| self.memo.get(position).bind(py))
    }

    /// Writes an object. It is shared if it has more references than the `known` ones.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call for each element slows a map of small containers")]
    pub(super) fn append(&mut self, object: &Bound<'_, PyAny>, known: isize, depth: u32) -> Option<()> {
        // SAFETY: the object is alive, and each cast follows a test of its exact type.
        unsafe {
            let kind = ffi::Py_TYPE(object.as_ptr());
            if ptr::eq(kind, &raw const ffi::PyUnicode_Type) {
                // Text with lone surrogates is not valid UTF-8, but pickle can encode it.
                let text = object.cast_unchecked::<PyString>().to_str().ok()?;
                self.append_text(STR, object, text.as_bytes(), known)
            } else if ptr::eq(kind, &raw const ffi::PyLong_Type) {
                self.append_int(object)
            } else if ptr::eq(kind, &raw const ffi::PyFloat_Type) {
                self.append_word(FLOAT, object.cast_unchecked::<PyFloat>().value().to_bits());
                Some(())
            } else {
                self.append_other(object, known, depth)
            }
        }
    }

    fn append_other(&mut self, object: &Bound<'_, PyAny>, known: isize, depth: u32) -> Option<()> {
        let address = object.as_ptr();
        // SAFETY: these functions only return addresses.
        let singletons =
            unsafe { [(ffi::Py_None(), NONE), (ffi::Py_True(), TRUE), (ffi::Py_False(), FALSE)] };
        if let Some(&(_, tag)) = singletons.iter().find(|(singleton, _)| *singleton == address) {
            self.bytes.push(tag);
            return Some(());
        }
        if let Ok(bytes) = object.cast_exact::<PyBytes>() {
            return self.append_text(BYTES, object, bytes.as_bytes(), known);
        }
        // The memo has a reference of its own, so an object that is not shared cannot be in it.
        let is_shared = references(object) > known;
        if is_shared && let Some(position) = self.memo.find(object) {
            return self.append_reference(position);
        }
        if is_shared && self.has_results {
            return self.append_shared_by_result(&object.clone(), depth);
        }
        self.append_new(object, is_shared, depth)
    }

    /// Writes a part of a result that later results may have too.
    #[inline(never)]
    fn append_shared_by_result(&mut self, object: &Bound<'_, PyAny>, depth: u32) -> Option<()> {
        let is_container =
            object.is_exact_instance_of::<PyTuple>() || object.is_exact_instance_of::<PyFrozenSet>();
        if is_container && self.constants.has_seen(object) {
            return self.append_repeated(object);
        }
        let start = self.bytes.len() + self.buffer_bytes;
        self.append_new(object, true, depth)?;
        let size = self.bytes.len() + self.buffer_bytes - start;
        if is_container && is_frozen(object, FROZEN_DEPTH_MAX, self.reductions.as_mut()?) {
            self.constants.mark_seen(object, size);
        } else if size >= LARGE_PART && self.large_parts.len() < LARGE_PARTS_MAX {
            self.large_parts.push((object.clone().unbind(), size));
        }
        Some(())
    }

    /// Writes an immutable value that an earlier result had too, as a constant.
    fn append_repeated(&mut self, value: &Bound<'_, PyAny>) -> Option<()> {
        let encode = || {
            let mut encoder = Self::default();
            if encoder.encode(value, false)? {
                return Ok(encoder.bytes.into());
            }
            let reductions =
                self.reductions.as_ref().ok_or_else(|| internal("a value cannot be encoded again"))?;
            reductions.pickle_constant(value)
        };
        let position = self.constants.find(value).map_or_else(|| self.constants.add(value, encode), Ok);
        let position = self.checked(position)?;
        self.append_constant(value.clone(), position)
    }

    pub(super) fn append_constant(&mut self, object: Bound<'_, PyAny>, position: usize) -> Option<()> {
        match self.constants.form(position) {
            ConstantForm::Inline(encoded) => self.begin(CONSTANT, encoded.len())?,
            &ConstantForm::Sent(number) => self.begin(SENT_CONSTANT, number as usize)?,
        }
        if let ConstantForm::Inline(encoded) = self.constants.form(position) {
            self.bytes.extend_from_slice(encoded);
        }
        self.bytes.extend_from_slice(&(object.as_ptr().addr() as u64).to_le_bytes());
        self.memo.push(object);
        Some(())
    }

    /// Writes a container or an instance that the message does not have yet.
    #[inline]
    fn append_new(&mut self, object: &Bound<'_, PyAny>, is_shared: bool, depth: u32) -> Option<()> {
        // Python code may run from here on, and remove the object from its container.
        let object = object.clone();
        let depth = depth.checked_sub(1)?;
        let kind = object.get_type_ptr().cast_const();
        if ptr::eq(kind, &raw const ffi::PyTuple_Type) {
            self.append_immutable(object, is_shared, |this, tuple| this.append_tuple(tuple, 0, depth))
        } else if ptr::eq(kind, &raw const ffi::PyDict_Type) {
            self.append_dict(&object, is_shared, depth)
        } else if ptr::eq(kind, &raw const ffi::PyList_Type) {
            self.remember_part(object.clone(), is_shared);
            self.append_list(LIST, &object, 1, depth)
        } else {
            self.append_rare(object, is_shared, depth)
        }
    }

    #[inline(never)]
    fn append_rare(&mut self, object: Bound<'_, PyAny>, is_shared: bool, depth: u32) -> Option<()> {
        let kind = object.get_type_ptr().cast_const();
        if ptr::eq(kind, &raw const ffi::PySet_Type) {
            self.remember_part(object.clone(), is_shared);
            self.append_set(SET, &object, depth)
        } else if ptr::eq(kind, &raw const ffi::PyFrozenSet_Type) {
            self.append_immutable(object, is_shared, |this, set| this.append_set(FROZENSET, set, depth))
        } else if let Ok(array) = object.cast_exact::<PyByteArray>() {
            self.remember_part(object.clone(), is_shared);
            // SAFETY: no Python code runs while the bytes are copied.
            self.append_bytes(BYTEARRAY, unsafe { array.as_bytes() })
        } else {
            self.append_reduced(object, is_shared, depth)
        }
    }

    #[inline]
    fn append_int(&mut self, object: &Bound<'_, PyAny>) -> Option<()> {
        let mut overflow = 0;
        // SAFETY: the object is a live int.
        let value = unsafe { ffi::PyLong_AsLongLongAndOverflow(object.as_ptr(), &raw mut overflow) };
        if overflow != 0 {
            return self.append_big_int(object);
        }
        if let Ok(small) = i32::try_from(value) {
            let [a, b, c, d] = small.to_le_bytes();
            self.bytes.extend_from_slice(&[INT32, a, b, c, d]);
        } else {
            self.append_word(INT64, value as u64);
        }
        Some(())
    }

    #[cold]
    fn append_big_int(&mut self, object: &Bound<'_, PyAny>) -> Option<()> {
        // SAFETY: the object is a live int. The call returns a new reference, or null with an exception set.
        let digits =
            unsafe { Bound::from_owned_ptr_or_err(object.py(), ffi::PyNumber_ToBase(object.as_ptr(), 16)) };
        let digits = self.checked(digits)?;
        self.append_bytes(BIG_INT, digits.cast::<PyString>().ok()?.to_str().ok()?.as_bytes())
    }

    /// Writes a `str` or `bytes` object, whose bytes are `text`.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call for each element slows a map of small containers")]
    fn append_text(&mut self, tag: u8, object: &Bound<'_, PyAny>, text: &[u8], known: isize) -> Option<()> {
        let is_repeated = text.len() <= SHORT_TEXT && self.bytes.len() < SMALL_MESSAGE;
        let is_shared = references(object) > known;
        let may_recur = is_shared && self.has_results;
        let tag = if may_recur && tag == STR && text.len() <= SHORT_TEXT { LABEL } else { tag };
        if (is_repeated && !(may_recur && tag == BYTES)) || (text.len() < LONG && !is_shared) {
            return self.append_bytes(tag, text);
        }
        self.append_shared_text(tag, object, text, is_shared)
    }

    fn append_shared_text(
        &mut self,
        tag: u8,
        object: &Bound<'_, PyAny>,
        text: &[u8],
        is_shared: bool,
    ) -> Option<()> {
        if is_shared && let Some(position) = self.memo.find(object) {
            return self.append_reference(position);
        }
        if is_shared && self.has_results && tag != LABEL {
            if self.constants.has_seen(object) {
                return self.append_repeated(object);
            }
            self.constants.mark_seen(object, text.len());
        }
        if text.len() >= LONG {
            self.remember_part(object.clone(), is_shared);
        } else {
            self.memo.push(object.clone());
        }
        self.bytes.push(MEMO);
        self.append_bytes(tag, text)
    }

    /// Writes a tuple or a frozenset with `write`.
    #[inline]
    fn append_immutable<'py>(
        &mut self,
        object: Bound<'py, PyAny>,
        is_shared: bool,
        write: impl FnOnce(&mut Self, &Bound<'py, PyAny>) -> Option<()>,
    ) -> Option<()> {
        if !is_shared {
            write(self, &object)?;
            return (!self.has_contained_itself(&object, false)).then_some(());
        }
        let start = self.bytes.len();
        let parts = self.parts.len();
        self.bytes.push(MEMO);
        write(self, &object)?;
        // Whatever refers to this object also refers to the parts inside it.
        self.may_be_shared |= self.parts.len() > parts;
        let is_long = self.bytes.len() - start >= LONG;
        self.remember_created(object, is_long, true)
    }

    /// Writes the elements of a tuple, from the index `first` on, as a tuple.
    #[inline]
    pub(super) fn append_tuple(&mut self, tuple: &Bound<'_, PyAny>, first: isize, depth: u32) -> Option<()> {
        // SAFETY: the caller has checked that this is a tuple, which keeps its elements alive. The indices are valid.
        unsafe {
            let length = ffi::PyTuple_Size(tuple.as_ptr());
            self.begin(TUPLE, usize::try_from(length - first).ok()?)?;
            for index in first..length {
                let element = Borrowed::from_ptr(tuple.py(), ffi::PyTuple_GetItem(tuple.as_ptr(), index));
                self.append(&element, 1, depth)?;
            }
        }
        Some(())
    }

    /// Writes the elements of a list, each of which has `known` references of its own.
    #[inline]
    pub(super) fn append_list(
        &mut self,
        tag: u8,
        list: &Bound<'_, PyAny>,
        known: isize,
        depth: u32,
    ) -> Option<()> {
        // SAFETY: the caller has checked that this is a list. `append` takes a reference before it runs Python code.
        unsafe {
            let length = ffi::PyList_Size(list.as_ptr());
            self.begin(tag, length as usize)?;
            for index in 0..length {
                // That code may have shortened the list.
                let element = ffi::PyList_GetItem(list.as_ptr(), index);
                let element = self.checked(Borrowed::from_ptr_or_err(list.py(), element))?;
                self.append(&element, known, depth)?;
            }
        }
        Some(())
    }

    fn append_set(&mut self, tag: u8, set: &Bound<'_, PyAny>, depth: u32) -> Option<()> {
        let elements = self.checked(set.py().get_type::<PyList>().call1((set,)))?;
        self.append_list(tag, &elements, 2, depth)
    }

    #[inline]
    fn append_dict(&mut self, dict: &Bound<'_, PyAny>, is_shared: bool, depth: u32) -> Option<()> {
        self.remember_part(dict.clone(), is_shared);
        self.bytes.push(DICT);
        self.append_entries(dict, depth)
    }

    fn append_reference(&mut self, position: usize) -> Option<()> {
        self.has_references = true;
        self.begin(REFERENCE, position)
    }

    /// Writes the length of a dict, and then each key and its value.
    #[inline]
    pub(super) fn append_entries(&mut self, dict: &Bound<'_, PyAny>, depth: u32) -> Option<()> {
        let py = dict.py();
        let mut position = 0;
        let mut key = ptr::null_mut();
        let mut value = ptr::null_mut();
        // SAFETY: the caller has checked that this is a dict. `PyDict_Next` checks the position even if the dict has
        // changed. Writing a key that is not a string may run Python code, so the value is kept alive meanwhile.
        unsafe {
            let mut left = ffi::PyDict_Size(dict.as_ptr());
            self.append_length(left as usize)?;
            while ffi::PyDict_Next(dict.as_ptr(), &raw mut position, &raw mut key, &raw mut value) != 0 {
                left -= 1;
                let key = Borrowed::from_ptr(py, key);
                let value = Borrowed::from_ptr(py, value);
                let kept = (!key.is_exact_instance_of::<PyString>()).then(|| value.to_owned());
                self.append(&key, 1, depth)?;
                self.append(&value, 1 + isize::from(kept.is_some()), depth)?;
            }
            (left == 0).then_some(())
        }
    }

    /// Gives a mutable or long object its number.
    #[inline]
    pub(super) fn remember_part(&mut self, object: Bound<'_, PyAny>, is_shared: bool) {
        self.may_be_shared |= is_shared;
        let position = self.memo.push(object);
        self.parts.push(position);
    }

    /// Returns whether the objects from which the receiver creates `object` include that object. It would be created
    /// twice, so it must be left to pickle.
    #[inline]
    fn has_contained_itself(&mut self, object: &Bound<'_, PyAny>, is_shared: bool) -> bool {
        // An object that was not shared has two references by now: its owner's, and the encoder's.
        (is_shared || references(object) > 2) && self.memo.find(object).is_some()
    }

    /// Gives a number to an object that the receiver creates from the objects just written.
    pub(super) fn remember_created(
        &mut self,
        object: Bound<'_, PyAny>,
        is_part: bool,
        is_shared: bool,
    ) -> Option<()> {
        if self.has_contained_itself(&object, is_shared) {
            return None;
        }
        if is_part {
            self.remember_part(object, is_shared);
        } else {
            self.memo.push(object);
        }
        Some(())
    }

    #[inline]
    pub(super) fn append_bytes(&mut self, tag: u8, bytes: &[u8]) -> Option<()> {
        self.begin(tag, bytes.len())?;
        self.bytes.extend_from_slice(bytes);
        Some(())
    }

    #[inline]
    fn append_word(&mut self, tag: u8, word: u64) {
        let mut both = [tag; 9];
        both[1..].copy_from_slice(&word.to_le_bytes());
        self.bytes.extend_from_slice(&both);
    }

    #[inline]
    pub(super) fn begin(&mut self, tag: u8, length: usize) -> Option<()> {
        if length < usize::from(LONG_LENGTH) {
            self.bytes.extend_from_slice(&[tag, length as u8]);
            return Some(());
        }
        self.bytes.push(tag);
        self.append_length(length)
    }

    #[inline]
    pub(super) fn append_length(&mut self, length: usize) -> Option<()> {
        if length < usize::from(LONG_LENGTH) {
            self.bytes.push(length as u8);
        } else {
            let [a, b, c, d] = u32::try_from(length).ok()?.to_le_bytes();
            self.bytes.extend_from_slice(&[LONG_LENGTH, a, b, c, d]);
        }
        Some(())
    }

    /// Returns the value of a result, or keeps its error for [`Encoder::encode`].
    #[inline]
    pub(super) fn checked<T>(&mut self, result: PyResult<T>) -> Option<T> {
        result.map_err(|error| self.error = Some(error)).ok()
    }
}
