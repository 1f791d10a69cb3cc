//! Reads the keys of rings and balancers from Python objects: single keys, iterables and NumPy arrays.

use std::ffi::c_int;
use std::sync::Mutex;

use coterie_core::ring::RingKey;
use pyo3::buffer::{Element, ElementType, PyUntypedBuffer};
use pyo3::exceptions::PyTypeError;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyInt, PyList, PyString};

/// The keys for a batch lookup. The lookup runs detached from the interpreter, so other threads may modify
/// the original Python objects meanwhile. Such changes do not affect this batch.
#[derive(Default)]
pub(super) struct KeyBatch<'py> {
    /// The keys. They borrow from `full`, `open` and `kept`, so they must not outlive this batch.
    keys: Vec<RingKey<'static>>,
    /// The buffers that have filled up. Each holds the bytes of short keys, back to back. Buffers never
    /// reallocate, so the bytes never move.
    full: Vec<Vec<u8>>,
    /// The buffer to which the next short key is appended.
    open: Vec<u8>,
    /// The Python objects of keys that are too long to be worth copying.
    kept: Vec<Bound<'py, PyAny>>,
    /// Empty buffers from an earlier batch.
    spare: Vec<Vec<u8>>,
}

/// The last batch's allocations, kept for reuse. With fresh memory, the page faults would take longer than
/// the lookups themselves.
static MEMORY: Mutex<Option<Allocations>> = Mutex::new(None);

/// Empty vectors for a batch's keys and for its text buffers.
type Allocations = (Vec<RingKey<'static>>, Vec<Vec<u8>>);

/// Maximum capacity that is kept for the next batch, in keys.
const MEMORY_KEYS_MAX: usize = 1 << 18;
/// Maximum capacity that is kept for the next batch, in bytes of text.
const MEMORY_TEXTS_MAX: usize = 1 << 23;

/// Text keys of up to this many bytes are copied. Longer ones are borrowed from their Python objects. Copying
/// a short key is cheaper than keeping a reference, which has to be released at the end of the batch.
const COPIED_MAX: usize = 256;
/// Capacity in bytes of each buffer that holds copied keys.
const TEXTS: usize = 1 << 16;

impl<'py> KeyBatch<'py> {
    pub(super) fn read(keys: &Bound<'py, PyAny>, wraps: bool) -> PyResult<Self> {
        let mut batch = Self::default();
        // Reuse the allocations of the last batch. If another batch is using them, start with empty vectors.
        if let Some((keys, spare)) = MEMORY.try_lock().ok().and_then(|mut memory| memory.take()) {
            batch.keys = keys;
            batch.spare = spare;
        }
        if let Ok(list) = keys.cast::<PyList>() {
            batch.keys.reserve(list.len());
            list.iter().try_for_each(|item| batch.add(item, wraps))?;
            return Ok(batch);
        }
        // A `str` or `bytes` is iterable too, and would silently become one key per character.
        if keys.is_instance_of::<PyString>() || keys.is_instance_of::<PyBytes>() {
            let kind = keys.get_type().name()?;
            let message = format!("keys is one {kind}, not several keys; for one key call get");
            return Err(PyTypeError::new_err(message));
        }
        if let Ok(buffer) = PyUntypedBuffer::get(keys)
            && batch.read_array(keys.py(), &buffer)?
        {
            return Ok(batch);
        }
        // For any other iterable, including an array that `read_array` does not support, read the elements as Python
        // objects.
        let items = if keys.hasattr("tolist")? { keys.call_method0("tolist")? } else { keys.clone() };
        items.try_iter()?.try_for_each(|item| batch.add(item?, wraps))?;
        Ok(batch)
    }

    pub(super) fn keys(&self) -> &[RingKey<'_>] {
        &self.keys
    }

    /// Keeps the allocations for the next batch.
    pub(super) fn recycle(self) {
        let Self { mut keys, full, open, mut spare, .. } = self;
        keys.clear();
        keys.shrink_to(MEMORY_KEYS_MAX);
        // Keep only standard-size buffers, so that limiting their count also limits their memory.
        let used = full.into_iter().chain([open]).filter(|texts| texts.capacity() == TEXTS);
        spare.extend(used);
        spare.truncate(MEMORY_TEXTS_MAX / TEXTS);
        spare.iter_mut().for_each(Vec::clear);
        if let Ok(mut memory) = MEMORY.try_lock() {
            *memory = Some((keys, spare));
        }
    }

    #[inline]
    fn add(&mut self, item: Bound<'py, PyAny>, wraps: bool) -> PyResult<()> {
        // Nearly all keys are short strings, so this fast path keeps the text's address and length in registers.
        // `add_any` takes twice as long, because it stores them in memory and reloads them as a `RingKey`.
        if item.is_exact_instance_of::<PyString>() {
            let text = item.cast_exact::<PyString>()?.to_str()?.as_bytes();
            if text.len() <= COPIED_MAX {
                let text = self.copied(text);
                self.keys.push(RingKey::Text(text));
                return Ok(());
            }
        }
        self.add_any(item, wraps)
    }

    fn add_any(&mut self, item: Bound<'py, PyAny>, wraps: bool) -> PyResult<()> {
        let mut digits = None;
        let key = match read_key(&item, wraps, &mut digits)? {
            RingKey::Integer(integer) => RingKey::Integer(integer),
            RingKey::Text(text) if text.len() <= COPIED_MAX => RingKey::Text(self.copied(text)),
            RingKey::Text(text) => {
                // SAFETY: the bytes belong to `item` or to `digits`, which are kept alive as long as the keys. Moving a
                // reference does not move the Python object.
                let text = unsafe { std::mem::transmute::<&[u8], &'static [u8]>(text) };
                self.kept.extend(digits);
                self.kept.push(item);
                RingKey::Text(text)
            }
        };
        self.keys.push(key);
        Ok(())
    }

    #[inline]
    fn copied(&mut self, text: &[u8]) -> &'static [u8] {
        if self.open.capacity() - self.open.len() < text.len() {
            let fits = |spare: &Vec<u8>| spare.capacity() >= text.len();
            let next =
                self.spare.pop().filter(fits).unwrap_or_else(|| Vec::with_capacity(TEXTS.max(text.len())));
            self.full.push(std::mem::replace(&mut self.open, next));
        }
        let start = self.open.len();
        self.open.extend_from_slice(text);
        // SAFETY: the buffer had room and never reallocates, so the bytes stay in place until the batch and
        // its keys are dropped.
        unsafe { std::mem::transmute::<&[u8], &'static [u8]>(&self.open[start..]) }
    }

    /// Reads the keys from an array of integers or strings. Returns false if the array has any other type.
    fn read_array(&mut self, py: Python<'py>, buffer: &PyUntypedBuffer) -> PyResult<bool> {
        if buffer.dimensions() != 1 {
            let message = format!("keys has {} dimensions, not 1; call ravel on it", buffer.dimensions());
            return Err(PyTypeError::new_err(message));
        }
        let format = buffer.format();
        if format.to_bytes() == b"c" {
            return Ok(false); // single bytes, which Python reads as `bytes` of length 1
        }
        // If the byte order is not native, the caller falls back to `tolist`, which converts the elements.
        let foreign: &[u8] = if cfg!(target_endian = "little") { b">!" } else { b"<" };
        if format.to_bytes().first().is_some_and(|order| foreign.contains(order)) {
            return Ok(false);
        }
        let integers = match ElementType::from_format(format) {
            ElementType::SignedInteger { bytes: 1 } => widened::<i8>(py, buffer)?,
            ElementType::SignedInteger { bytes: 2 } => widened::<i16>(py, buffer)?,
            ElementType::SignedInteger { bytes: 4 } => widened::<i32>(py, buffer)?,
            ElementType::SignedInteger { bytes: 8 } => widened::<i64>(py, buffer)?,
            ElementType::UnsignedInteger { bytes: 1 } => widened::<u8>(py, buffer)?,
            ElementType::UnsignedInteger { bytes: 2 } => widened::<u16>(py, buffer)?,
            ElementType::UnsignedInteger { bytes: 4 } => widened::<u32>(py, buffer)?,
            // If an element is 2^63 or greater, all elements are read as Python integers instead.
            ElementType::UnsignedInteger { bytes: 8 } => widened::<u64>(py, buffer)?,
            _ => return Ok(self.read_texts(buffer).is_some()),
        };
        Ok(integers.map(|keys| self.keys = keys).is_some())
    }

    /// Reads the strings of a NumPy `U` or `S` array. Returns `None` if the array has another type, or if a
    /// string cannot be encoded as UTF-8.
    fn read_texts(&mut self, buffer: &PyUntypedBuffer) -> Option<()> {
        let format = buffer.format().to_bytes();
        let (&unit, digits) = format.split_last()?;
        let digits = if let [b'<' | b'>' | b'=' | b'@', digits @ ..] = digits { digits } else { digits };
        // In a buffer's format string, `s` means bytes and `w` means four-byte code points. The letter is preceded by a
        // count.
        if !digits.iter().all(u8::is_ascii_digit) || (unit != b'w' && unit != b's') {
            return None;
        }
        let count = buffer.item_count();
        let size = buffer.item_size();
        let mut keys = Vec::with_capacity(count);
        let mut text = Vec::with_capacity(size);
        for i in 0..count {
            // SAFETY: the array is one-dimensional, `i` is in bounds, and each element has `size` bytes.
            let element = unsafe { std::slice::from_raw_parts(buffer.get_ptr(&[i]).cast::<u8>(), size) };
            text.clear();
            if unit == b's' {
                text.extend_from_slice(&element[..length_without_padding(element, 1)]);
            } else {
                let points = element[..length_without_padding(element, 4)].as_chunks().0;
                let points = points.iter().map(|point| u32::from_ne_bytes(*point));
                // An all-ASCII string needs no encoding, because each code point is already its UTF-8 byte.
                if points.clone().fold(0, |all, point| all | point) < 0x80 {
                    text.extend(points.map(|point| point as u8));
                } else {
                    for point in points {
                        text.extend_from_slice(char::from_u32(point)?.encode_utf8(&mut [0; 4]).as_bytes());
                    }
                }
            }
            keys.push(RingKey::Text(self.copied(&text)));
        }
        self.keys = keys;
        Some(())
    }
}

/// Returns the elements as keys; `None` if an element does not fit into a signed 64-bit integer.
fn widened<T: Element + TryInto<i64>>(
    py: Python<'_>,
    buffer: &PyUntypedBuffer,
) -> PyResult<Option<Vec<RingKey<'static>>>> {
    let elements = buffer.as_typed::<T>()?.to_vec(py)?;
    Ok(elements.into_iter().map(|element| element.try_into().ok().map(RingKey::Integer)).collect())
}

/// Returns the length of an element without its trailing zeros. NumPy pads strings with zeros, and strips
/// that padding when it reads them.
fn length_without_padding(element: &[u8], unit: usize) -> usize {
    let last = element.chunks_exact(unit).rposition(|unit| unit.iter().any(|&byte| byte != 0));
    last.map_or(0, |last| (last + 1) * unit)
}

/// Reads a key. The result borrows from `item`, or from a new string that is stored in `kept`.
#[inline]
pub(super) fn read_key<'a, 'py: 'a>(
    item: &'a Bound<'py, PyAny>,
    wraps: bool,
    kept: &'a mut Option<Bound<'py, PyAny>>,
) -> PyResult<RingKey<'a>> {
    // Test for an exact `str` first. That is a pointer comparison, while a subclass test needs a function call.
    if item.is_exact_instance_of::<PyString>() {
        return Ok(RingKey::Text(item.cast_exact::<PyString>()?.to_str()?.as_bytes()));
    }
    if item.is_instance_of::<PyString>() {
        return Ok(RingKey::Text(item.extract::<&str>()?.as_bytes()));
    }
    if item.is_instance_of::<PyBytes>() {
        return Ok(RingKey::Text(item.extract()?));
    }
    if item.is_instance_of::<PyInt>() {
        return read_integer(item, wraps, kept);
    }
    // SAFETY: `PyIndex_Check` accepts any object.
    if unsafe { ffi::PyIndex_Check(item.as_ptr()) } == 0 {
        return read_uuid(item, kept);
    }
    let index = item.py().import("operator")?.call_method1("index", (item,))?;
    read_integer(&index, wraps, kept)
}

#[cold]
fn read_uuid<'a, 'py>(
    item: &Bound<'py, PyAny>,
    kept: &'a mut Option<Bound<'py, PyAny>>,
) -> PyResult<RingKey<'a>> {
    let uuid = item.py().import("uuid")?.getattr("UUID")?;
    if !item.is_instance(&uuid)? {
        let kind = item.get_type().name()?;
        return Err(PyTypeError::new_err(format!("a key is str, bytes, int or UUID, not {kind}")));
    }
    // Equal UUIDs have the same owner, even if a subclass prints them differently.
    let text = kept.insert(uuid.call_method1("__str__", (item,))?);
    Ok(RingKey::Text(Bound::cast::<PyString>(text)?.to_str()?.as_bytes()))
}

fn read_integer<'a, 'py>(
    integer: &Bound<'py, PyAny>,
    wraps: bool,
    kept: &'a mut Option<Bound<'py, PyAny>>,
) -> PyResult<RingKey<'a>> {
    let mut overflow: c_int = 0;
    // SAFETY: the object is an int; this neither fails nor calls Python code.
    let small = unsafe { ffi::PyLong_AsLongLongAndOverflow(integer.as_ptr(), &raw mut overflow) };
    if overflow == 0 {
        return Ok(RingKey::Integer(small));
    }
    if wraps {
        // Python's `&` treats a negative number as two's complement, so this is the remainder modulo 2^64.
        let low: u64 = integer.call_method1("__and__", (u64::MAX,))?.extract()?;
        return Ok(RingKey::Integer(low as i64));
    }
    // Call `int.__repr__` to get the digits even for a subclass with its own `repr`, such as an `IntEnum`.
    let digits = kept.insert(integer.py().get_type::<PyInt>().call_method1("__repr__", (integer,))?);
    Ok(RingKey::Text(Bound::cast::<PyString>(digits)?.to_str()?.as_bytes()))
}
