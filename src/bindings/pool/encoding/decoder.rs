//! Reads what the encoder has written, and rebuilds objects as pickle does.

use std::ffi::CString;
use std::ptr;
use std::sync::Arc;

use coterie_pool::store::SentConstants;
use hashbrown::HashTable;
use pyo3::ffi::{self, Py_ssize_t};
use pyo3::prelude::*;
use pyo3::types::{
    PyBool, PyByteArray, PyBytes, PyDict, PyFloat, PyFrozenSet, PyList, PyMemoryView, PySet, PyString,
    PyTuple,
};
use xxhash_rust::xxh3::xxh3_64;

use super::super::super::errors;
use super::super::collector::CollectorPause;
use super::super::stopwatch::count_as_fixed;
use super::index::hash;
use super::rebuilding::{extend, interned, new_object, set_state};
use super::{
    BIG_INT, BUFFER, BYTEARRAY, BYTES, CALL, CONSTANT, CONSTANT_BYTES_MAX, CONSTANTS_MAX, DICT, FALSE, FLOAT,
    FROZENSET, HAS_DICT_ITEMS, HAS_LIST_ITEMS, HAS_STATE, HAS_STATE_SETTER, INSTANCE, INT32, INT64, LABEL,
    LIST, LONG_LENGTH, MEMO, NEW, NONE, NUMBERED, PICKLE, READONLY_BUFFER, REFERENCE, SENT_CONSTANT, SET,
    STR, TRUE, TUPLE,
};
use crate::cached::{Cached, intern};

/// The maximum length of a cached key, in bytes.
const SHORT: usize = 30;
/// The number of cached keys.
const KEYS: usize = 128;
/// How many labels are remembered. A batch that has more starts again.
const LABELS_MAX: usize = 1 << 16;
/// A bound on the nesting that no encoder reaches, so that a corrupt message cannot overflow the stack.
const DEPTH_MAX: u32 = 3 * super::DEPTH_MAX;

static LOADS: Cached<PyAny> = Cached::new();

/// Decodes the messages of a batch.
#[derive(Default)]
pub(in super::super::super) struct Decoder {
    /// Most dicts and objects have the same few keys, so recent keys are cached as objects.
    keys: Vec<Option<RecentKey>>,
    constants: HashTable<Constant>,
    /// The encoded size of `constants`.
    constant_bytes: usize,
    /// The constants that were sent ahead of the messages.
    pub(in super::super) sent: SentConstants,
    /// The labels so far, each with the hash of its text.
    labels: HashTable<(u64, Py<PyString>)>,
    /// The numbered objects of the message that is being read.
    memo: Vec<Py<PyAny>>,
}

struct RecentKey {
    length: u8,
    is_interned: bool,
    bytes: [u8; SHORT],
    object: Py<PyAny>,
}

struct Constant {
    /// The address in the sender, which may be reused. So `encoded` is compared, too.
    address: usize,
    encoded: Arc<[u8]>,
    is_sent: bool,
    object: Py<PyAny>,
}

impl Decoder {
    /// Returns the object that a message and its out-of-band buffers hold.
    #[inline]
    pub(in super::super) fn decode<'py>(
        &mut self,
        py: Python<'py>,
        bytes: &[u8],
        buffers: &[Bound<'py, PyAny>],
    ) -> PyResult<Bound<'py, PyAny>> {
        let _pause = CollectorPause::begin(py, bytes);
        Reader { py, bytes, buffers, decoder: self, is_numbered: false }.next()
    }

    /// Decodes consecutive messages, and appends the objects to a list.
    pub(in super::super::super) fn decode_all(
        &mut self,
        bytes: &[u8],
        list: &Bound<'_, PyList>,
    ) -> PyResult<()> {
        let mut reader = Reader { py: list.py(), bytes, buffers: &[], decoder: self, is_numbered: false };
        while !reader.bytes.is_empty() {
            list.append(reader.next()?)?;
        }
        Ok(())
    }

    /// Ends the batch, so that the next one looks its classes and functions up again. Those that were sent ahead last
    /// as long as their map.
    pub(in super::super) fn end_batch(&mut self) {
        self.constants.retain(|constant| constant.is_sent);
        self.constant_bytes = 0;
    }

    /// Stores a constant that was sent ahead of a map's items. It is loaded anew even if an earlier map had it too,
    /// because tasks may have changed the attributes of a class.
    pub(in super::super) fn define_constant(&mut self, number: usize, encoded: &[u8]) {
        let replaced = self.sent.get(number);
        self.constants.retain(|old| *old.encoded != *encoded && Some(&old.encoded) != replaced);
        self.sent.set(number, encoded);
    }

    fn load_constant<'py>(
        &mut self,
        py: Python<'py>,
        address: usize,
        encoded: Arc<[u8]>,
        is_sent: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let object = if encoded.first() == Some(&PICKLE) {
            count_as_fixed(|| LOADS.import(py, "pickle", "loads")?.call1((PyBytes::new(py, &encoded),)))?
        } else {
            Self::default().decode(py, &encoded, &[])?
        };
        // One constant may have any size, so it counts for at most half of the limit.
        let size = encoded.len().min(CONSTANT_BYTES_MAX / 2);
        self.constant_bytes += size;
        if self.constants.len() == CONSTANTS_MAX || self.constant_bytes > CONSTANT_BYTES_MAX {
            self.constants.clear();
            self.constant_bytes = size;
        }
        // Keep one constant for each address, so that a sender that reuses an address does not slow the search.
        let entry =
            self.constants.entry(hash(address), |old| old.address == address, |old| hash(old.address));
        entry.insert(Constant { address, encoded, is_sent, object: object.clone().unbind() });
        Ok(object)
    }
}

struct Reader<'a, 'py> {
    py: Python<'py>,
    bytes: &'a [u8],
    buffers: &'a [Bound<'py, PyAny>],
    decoder: &'a mut Decoder,
    is_numbered: bool,
}

/// The methods that read return `Option`, because it fits in a register and `PyResult` does not. `None` means that
/// either a Python exception is set or the bytes are corrupt.
impl<'a, 'py> Reader<'a, 'py> {
    #[inline]
    fn next(&mut self) -> PyResult<Bound<'py, PyAny>> {
        self.object(DEPTH_MAX).ok_or_else(|| PyErr::take(self.py).unwrap_or_else(corrupt))
    }

    /// Reads an object whose parts refer to each other.
    fn numbered(&mut self, depth: u32) -> Option<Bound<'py, PyAny>> {
        self.is_numbered = true;
        let object = self.object(depth);
        self.is_numbered = false;
        while let Some(numbered) = self.decoder.memo.pop() {
            numbered.drop_ref(self.py);
        }
        object
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call for each element slows a map of small containers")]
    fn object(&mut self, depth: u32) -> Option<Bound<'py, PyAny>> {
        let py = self.py;
        let [tag] = self.array()?;
        match tag {
            NONE => Some(py.None().into_bound(py)),
            FALSE | TRUE => Some(PyBool::new(py, tag == TRUE).to_owned().into_any()),
            INT32 => i32::from_le_bytes(self.array()?).into_pyobject(py).ok().map(Bound::into_any),
            INT64 => i64::from_le_bytes(self.array()?).into_pyobject(py).ok().map(Bound::into_any),
            FLOAT => Some(PyFloat::new(py, f64::from_le_bytes(self.array()?)).into_any()),
            STR => text(py, self.body()?),
            LABEL => self.label(),
            TUPLE => self.tuple(depth.checked_sub(1)?),
            LIST => self.list(depth.checked_sub(1)?),
            DICT => self.dict(depth.checked_sub(1)?),
            _ => self.other(tag, depth.checked_sub(1)?),
        }
    }

    fn other(&mut self, tag: u8, depth: u32) -> Option<Bound<'py, PyAny>> {
        let py = self.py;
        match tag {
            BYTES => Some(PyBytes::new(py, self.body()?).into_any()),
            BYTEARRAY => {
                let array = PyByteArray::new(py, self.body()?).into_any();
                Some(self.remember(array))
            }
            BIG_INT => self.big_int(),
            SET | FROZENSET => self.set(tag, depth),
            MEMO => {
                let object = self.object(depth)?;
                Some(self.remember(object))
            }
            REFERENCE => {
                let position = self.length()?;
                Some(self.decoder.memo.get(position)?.bind(py).clone())
            }
            NUMBERED => self.numbered(depth),
            CONSTANT => self.constant(),
            SENT_CONSTANT => self.sent_constant(),
            BUFFER | READONLY_BUFFER => self.buffer(tag == READONLY_BUFFER),
            INSTANCE => self.instance(depth),
            NEW | CALL => self.reduced(tag, depth),
            _ => None,
        }
    }

    /// Reads a tuple. This uses the C API, because PyO3 would need all elements in a vector first.
    fn tuple(&mut self, depth: u32) -> Option<Bound<'py, PyAny>> {
        let length = self.count()? as Py_ssize_t;
        // SAFETY: this thread is attached. The tuple is either filled completely, or dropped.
        let tuple = unsafe { Bound::from_owned_ptr_or_opt(self.py, ffi::PyTuple_New(length))? };
        let mut has_containers = false;
        for index in 0..length {
            has_containers |= self.bytes.first().is_some_and(|&tag| tag > BYTES && tag != LABEL);
            let element = self.object(depth)?.into_ptr();
            // SAFETY: the index is within the tuple, which takes over the reference.
            if unsafe { ffi::PyTuple_SetItem(tuple.as_ptr(), index, element) } != 0 {
                return None;
            }
        }
        if length > 0 && !has_containers {
            // SAFETY: the tuple is new. It holds only plain values, so it cannot be part of a cycle. The
            // garbage collector would eventually untrack it anyway.
            unsafe { ffi::PyObject_GC_UnTrack(tuple.as_ptr().cast()) };
        }
        Some(tuple)
    }

    fn list(&mut self, depth: u32) -> Option<Bound<'py, PyAny>> {
        if self.is_numbered {
            return self.growing_list(depth);
        }
        let length = self.count()? as Py_ssize_t;
        // SAFETY: this thread is attached. Nothing refers to the list until it is filled completely, or dropped.
        let list = unsafe { Bound::from_owned_ptr_or_opt(self.py, ffi::PyList_New(length))? };
        for index in 0..length {
            let element = self.object(depth)?.into_ptr();
            // SAFETY: the index is within the list, which takes over the reference.
            if unsafe { ffi::PyList_SetItem(list.as_ptr(), index, element) } != 0 {
                return None;
            }
        }
        Some(list)
    }

    /// Reads a list whose elements may refer to it and run Python code, so that it must have no empty slots.
    fn growing_list(&mut self, depth: u32) -> Option<Bound<'py, PyAny>> {
        let length = self.count()?;
        let list = PyList::empty(self.py);
        self.remember(list.clone().into_any());
        for _ in 0..length {
            let element = self.object(depth)?;
            raised(self.py, list.append(element))?;
        }
        Some(list.into_any())
    }

    fn dict(&mut self, depth: u32) -> Option<Bound<'py, PyAny>> {
        let dict = PyDict::new(self.py);
        if self.is_numbered {
            self.remember(dict.clone().into_any());
        }
        let length = self.length()?;
        self.entries(&dict, length, false, depth)?;
        Some(dict.into_any())
    }

    #[inline]
    fn entries(&mut self, dict: &Bound<'py, PyDict>, length: usize, interns: bool, depth: u32) -> Option<()> {
        for _ in 0..length {
            let key = self.key(interns, depth)?;
            let value = self.object(depth)?;
            raised(self.py, dict.set_item(key, value))?;
        }
        Some(())
    }

    /// Reads the key of a dict. Python finds an attribute fastest if its name is interned.
    #[inline]
    fn key(&mut self, interns: bool, depth: u32) -> Option<Bound<'py, PyAny>> {
        let (tag, length) = match self.bytes {
            &[tag @ (STR | LABEL), length, ..] if usize::from(length) <= SHORT => (tag, length),
            _ => return self.object(depth).map(|key| if interns { interned(key) } else { key }),
        };
        let body = &self.take(2 + usize::from(length))?[2..];
        let keys = &mut self.decoder.keys;
        // The cache is allocated on first use, because most decoders never see a dict.
        if keys.is_empty() {
            keys.resize_with(KEYS, || None);
        }
        // A cheap hash of the first byte, the last byte and the length. A collision only costs a new string.
        let ends = body.first().zip(body.last());
        let ends = ends.map_or(0, |(first, last)| first.wrapping_mul(5) ^ last.wrapping_mul(3));
        let slot = &mut keys[(usize::from(ends) + body.len()) % KEYS];
        if let Some(key) = slot
            && key.bytes[..usize::from(key.length)] == *body
            && (key.is_interned || !interns)
        {
            return Some(key.object.bind(self.py).clone());
        }
        let object = if tag == LABEL {
            find_label(self.py, &mut self.decoder.labels, body)?
        } else {
            text(self.py, body)?
        };
        let object = if interns { interned(object) } else { object };
        let mut bytes = [0; SHORT];
        bytes[..body.len()].copy_from_slice(body);
        *slot = Some(RecentKey { length, is_interned: interns, bytes, object: object.clone().unbind() });
        Some(object)
    }

    fn set(&mut self, tag: u8, depth: u32) -> Option<Bound<'py, PyAny>> {
        let py = self.py;
        let length = self.count()?;
        if tag == FROZENSET {
            let elements: Vec<_> = (0..length).map(|_| self.object(depth)).collect::<Option<_>>()?;
            return raised(py, PyFrozenSet::new(py, elements)).map(Bound::into_any);
        }
        let set = raised(py, PySet::empty(py))?;
        self.remember(set.clone().into_any());
        for _ in 0..length {
            raised(py, set.add(self.object(depth)?))?;
        }
        Some(set.into_any())
    }

    fn big_int(&mut self) -> Option<Bound<'py, PyAny>> {
        let digits = CString::new(self.body()?).ok()?;
        // SAFETY: the digits are a C string. The call returns a new reference, or null with an exception set.
        unsafe {
            Bound::from_owned_ptr_or_opt(
                self.py,
                ffi::PyLong_FromString(digits.as_ptr(), ptr::null_mut(), 16),
            )
        }
    }

    fn label(&mut self) -> Option<Bound<'py, PyAny>> {
        let body = self.body()?;
        find_label(self.py, &mut self.decoder.labels, body)
    }

    fn constant(&mut self) -> Option<Bound<'py, PyAny>> {
        let py = self.py;
        let encoded = self.body()?;
        let address = u64::from_le_bytes(self.array()?) as usize;
        let is_same = |old: &Constant| old.address == address && *old.encoded == *encoded;
        let object = match self.decoder.constants.find(hash(address), is_same) {
            Some(constant) => constant.object.bind(py).clone(),
            None => raised(py, self.decoder.load_constant(py, address, encoded.into(), false))?,
        };
        Some(self.remember(object))
    }

    fn sent_constant(&mut self) -> Option<Bound<'py, PyAny>> {
        let py = self.py;
        let number = self.length()?;
        let address = u64::from_le_bytes(self.array()?) as usize;
        let encoded = Arc::clone(self.decoder.sent.get(number)?);
        let is_same = |old: &Constant| {
            old.address == address && (Arc::ptr_eq(&old.encoded, &encoded) || old.encoded == encoded)
        };
        let object = match self.decoder.constants.find_mut(hash(address), is_same) {
            Some(constant) => {
                constant.encoded = encoded; // the next comparison then needs no bytes
                constant.object.bind(py).clone()
            }
            None => raised(py, self.decoder.load_constant(py, address, encoded, true))?,
        };
        Some(self.remember(object))
    }

    fn buffer(&mut self, is_readonly: bool) -> Option<Bound<'py, PyAny>> {
        let buffer = self.buffers.split_off_first()?;
        if !is_readonly {
            return Some(buffer.clone());
        }
        let view = raised(self.py, PyMemoryView::from(buffer))?;
        raised(self.py, view.call_method0(intern!(self.py, "toreadonly")))
    }

    fn instance(&mut self, depth: u32) -> Option<Bound<'py, PyAny>> {
        let py = self.py;
        let instance = self.create(NEW, depth)?;
        let length = self.length()?;
        if length > 0 {
            // SAFETY: the object is alive. The call returns a new reference, or null with an exception set.
            let attributes = unsafe {
                Bound::from_owned_ptr_or_opt(
                    py,
                    ffi::PyObject_GenericGetDict(instance.as_ptr(), ptr::null_mut()),
                )?
            };
            self.entries(attributes.cast::<PyDict>().ok()?, length, true, depth)?;
        }
        for _ in 0..self.length()? {
            let name = self.key(true, depth)?.cast_into::<PyString>().ok()?;
            let value = self.object(depth)?;
            raised(py, instance.setattr(name, value))?;
        }
        Some(instance)
    }

    /// Reads a class or callable and its arguments, and returns the object that they create.
    fn create(&mut self, tag: u8, depth: u32) -> Option<Bound<'py, PyAny>> {
        let py = self.py;
        let maker = self.object(depth)?;
        let arguments = self.object(depth)?.cast_into::<PyTuple>().ok()?;
        let object =
            raised(py, if tag == NEW { new_object(&maker, &arguments) } else { maker.call1(arguments) })?;
        Some(self.remember(object))
    }

    fn reduced(&mut self, tag: u8, depth: u32) -> Option<Bound<'py, PyAny>> {
        let py = self.py;
        let object = self.create(tag, depth)?;
        let [flags] = self.array()?;
        if flags & HAS_LIST_ITEMS != 0 {
            let items = self.items(depth)?;
            raised(py, extend(&object, items))?;
        }
        if flags & HAS_DICT_ITEMS != 0 {
            for pair in self.items(depth)? {
                let (key, value): (Bound<'py, PyAny>, Bound<'py, PyAny>) = raised(py, pair.extract())?;
                raised(py, object.set_item(key, value))?;
            }
        }
        if flags & HAS_STATE != 0 {
            let state = self.object(depth)?;
            if flags & HAS_STATE_SETTER == 0 {
                raised(py, set_state(&object, state))?;
            } else {
                raised(py, self.object(depth)?.call1((&object, state)))?;
            }
        }
        Some(object)
    }

    /// Reads the items of a reduced list or dict. They are written as a list, which has no number.
    fn items(&mut self, depth: u32) -> Option<Vec<Bound<'py, PyAny>>> {
        let [LIST] = self.array()? else { return None };
        (0..self.count()?).map(|_| self.object(depth)).collect()
    }

    #[inline]
    fn remember(&mut self, object: Bound<'py, PyAny>) -> Bound<'py, PyAny> {
        if self.is_numbered {
            self.decoder.memo.push(object.clone().unbind());
        }
        object
    }

    #[inline]
    fn body(&mut self) -> Option<&'a [u8]> {
        let length = self.length()?;
        self.take(length)
    }

    /// Reads a number of elements, each of which takes at least a byte.
    #[inline]
    fn count(&mut self) -> Option<usize> {
        self.length().filter(|&count| count <= self.bytes.len())
    }

    #[inline]
    fn length(&mut self) -> Option<usize> {
        match self.array()? {
            [LONG_LENGTH] => Some(u32::from_le_bytes(self.array()?) as usize),
            [length] => Some(usize::from(length)),
        }
    }

    #[inline]
    fn array<const LENGTH: usize>(&mut self) -> Option<[u8; LENGTH]> {
        self.take(LENGTH)?.first_chunk().copied()
    }

    #[inline]
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.bytes.split_at_checked(length)?;
        self.bytes = rest;
        Some(taken)
    }
}

/// Returns the label with this text, and adds it if it is new.
fn find_label<'py>(
    py: Python<'py>,
    labels: &mut HashTable<(u64, Py<PyString>)>,
    bytes: &[u8],
) -> Option<Bound<'py, PyAny>> {
    let hash = xxh3_64(bytes);
    let is_same = |(own, label): &(u64, Py<PyString>)| {
        *own == hash && label.bind(py).to_str().is_ok_and(|text| text.as_bytes() == bytes)
    };
    if let Some((_, label)) = labels.find(hash, is_same) {
        return Some(label.bind(py).clone().into_any());
    }
    if labels.len() == LABELS_MAX {
        labels.clear();
    }
    let label = raised(py, PyString::from_bytes(py, bytes))?;
    labels.insert_unique(hash, (hash, label.clone().unbind()), |&(own, _)| own);
    Some(label.into_any())
}

#[inline]
fn text<'py>(py: Python<'py>, bytes: &[u8]) -> Option<Bound<'py, PyAny>> {
    raised(py, PyString::from_bytes(py, bytes)).map(Bound::into_any)
}

/// Returns the value of a result, or sets its exception.
#[inline]
fn raised<T>(py: Python<'_>, result: PyResult<T>) -> Option<T> {
    result.map_err(|error| error.restore(py)).ok()
}

#[cold]
fn corrupt() -> PyErr {
    errors::internal("the data is not an item of a Coterie pool")
}
