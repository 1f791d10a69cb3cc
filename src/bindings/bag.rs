//! The Rust kernels of `coterie.bag`: counting words, parsing JSON lines, and summing or packing values by
//! key.

#![forbid(unsafe_code)]

use std::borrow::Cow;
use std::iter;

use coterie_array::bag::{JsonReader, JsonSum, JsonSums, JsonToken, TextTable, WordCounts};
use coterie_macros::shielded;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyInt, PyIterator, PyList, PyString, PyTuple};
use smallvec::SmallVec;

use super::pool::encoding::{Decoder, Encoder};

/// Return the distinct words of the texts, joined by spaces, and their counts as 64-bit integers.
///
/// Stop reading once there are more than `most` distinct words. Return None if a text is not valid UTF-8.
#[shielded]
#[pyfunction]
pub(super) fn bag_words<'py>(texts: &Bound<'py, PyAny>, most: usize) -> PyResult<Option<CountedWords<'py>>> {
    let mut words = WordCounts::default();
    for text in texts.try_iter()? {
        let text = text?.cast_into::<PyBytes>()?;
        let Ok(text) = str::from_utf8(text.as_bytes()) else { return Ok(None) };
        words.add(text, iter::repeat(1));
        if words.key_count() > most {
            break;
        }
    }
    Ok(Some(counted(texts.py(), words)))
}

/// Merge results of `bag_words`.
#[shielded]
#[pyfunction]
pub(super) fn bag_merged_words<'py>(parts: &Bound<'py, PyAny>) -> PyResult<CountedWords<'py>> {
    let mut words = WordCounts::default();
    for part in parts.try_iter()? {
        let (text, counts): CountedWords<'py> = part?.extract()?;
        words.add(text.to_str()?, counts.as_bytes().as_chunks().0.iter().copied().map(u64::from_ne_bytes));
    }
    Ok(counted(parts.py(), words))
}

/// The distinct words, joined by spaces, and their counts.
type CountedWords<'py> = (Bound<'py, PyString>, Bound<'py, PyBytes>);

fn counted(py: Python<'_>, words: WordCounts) -> CountedWords<'_> {
    let (text, counts) = words.into_parts();
    let counts: Vec<_> = counts.into_iter().flat_map(u64::to_ne_bytes).collect();
    (PyString::new(py, &text), PyBytes::new(py, &counts))
}

/// Return the JSON value of each line or, if `keys` is given, the values of those fields. Return None if `data` is not
/// valid UTF-8.
///
/// A line that only Python can parse is returned as bytes; the second result is true if there is no such line. With
/// several keys, each line yields a tuple.
#[shielded]
#[pyfunction]
#[pyo3(signature = (data, keys=None))]
pub(super) fn bag_json<'py>(
    data: &Bound<'py, PyBytes>,
    keys: Option<Vec<String>>,
) -> PyResult<Option<(Bound<'py, PyList>, bool)>> {
    let py = data.py();
    let Ok(text) = str::from_utf8(data.as_bytes()) else { return Ok(None) };
    let mut values = JsonValues { py, names: Vec::new(), next: 0 };
    let rows = PyList::empty(py);
    let mut is_complete = true;
    for line in text.split_inclusive('\n') {
        let mut reader = JsonReader::new(line);
        let row = match &keys {
            None => values.value(&mut reader),
            Some(keys) => values.items(&mut reader, keys),
        };
        // Trailing data after the value is an error. Leave the line to Python, which raises with its own message.
        if let Some(value) = row.filter(|_| reader.is_at_end()) {
            rows.append(value)?;
        } else {
            is_complete = false;
            rows.append(PyBytes::new(py, line.as_bytes()))?;
        }
    }
    Ok(Some((rows, is_complete)))
}

/// Group JSON lines by their field `key`, and return each key with the sum of the field `value`, or with its
/// count if `value` is None.
///
/// Return None if the input needs Python's parser or arithmetic, or has more than `most` keys.
#[shielded]
#[pyfunction]
#[pyo3(signature = (texts, key, value=None, *, most, skips_blank))]
pub(super) fn bag_json_sums<'py>(
    texts: &Bound<'py, PyAny>,
    key: &str,
    value: Option<&str>,
    most: usize,
    skips_blank: bool,
) -> PyResult<Option<Bound<'py, PyList>>> {
    let py = texts.py();
    let mut sums = JsonSums::new(key, value);
    for text in texts.try_iter()? {
        let Ok(text) = text?.cast_into::<PyBytes>() else { return Ok(None) };
        let Ok(text) = str::from_utf8(text.as_bytes()) else { return Ok(None) };
        let mut is_added =
            |line: &str| sums.add(line).is_some() || skips_blank && line.trim_ascii().is_empty();
        if !text.split_inclusive('\n').all(&mut is_added) || sums.key_count() > most {
            return Ok(None);
        }
    }
    let pairs = PyList::empty(py);
    for (key, sum) in sums.iter() {
        let key = match key {
            JsonToken::Text(text) => text.into_bound_py_any(py)?,
            JsonToken::Integer(number) => number.into_bound_py_any(py)?,
            _ => py.None().into_bound(py),
        };
        match sum {
            JsonSum::Integer(sum) => pairs.append((key, sum))?,
            JsonSum::Float(sum) => pairs.append((key, sum))?,
        }
    }
    Ok(Some(pairs))
}

/// Converts JSON values to Python objects.
struct JsonValues<'a, 'py> {
    py: Python<'py>,
    /// The field names seen so far. The objects of a file mostly have the same names in the same order.
    names: Vec<(Cow<'a, str>, Bound<'py, PyString>)>,
    /// The index of the name that is expected next.
    next: usize,
}

/// The maximum number of cached field names. If a file has more, the names are probably data, not a schema.
const NAMES_MAX: usize = 64;

impl<'a, 'py> JsonValues<'a, 'py> {
    fn value(&mut self, reader: &mut JsonReader<'a>) -> Option<Bound<'py, PyAny>> {
        let py = self.py;
        Some(match reader.token()? {
            JsonToken::Null => py.None().into_bound(py),
            JsonToken::Bool(truth) => truth.into_pyobject(py).ok()?.to_owned().into_any(),
            JsonToken::Integer(number) => number.into_pyobject(py).ok()?.into_any(),
            JsonToken::Float(number) => number.into_pyobject(py).ok()?.into_any(),
            JsonToken::Text(text) => PyString::new(py, &text).into_any(),
            JsonToken::Object => {
                let object = PyDict::new(py);
                reader.members(|reader, name| {
                    let name = self.name(name);
                    object.set_item(name, self.value(reader)?).ok()
                })?;
                object.into_any()
            }
            JsonToken::Array => {
                let array = PyList::empty(py);
                reader.elements(|reader| array.append(self.value(reader)?).ok())?;
                array.into_any()
            }
        })
    }

    /// Returns the values of the fields `keys` in a JSON object, or `None` if a field is missing.
    fn items(&mut self, reader: &mut JsonReader<'a>, keys: &[String]) -> Option<Bound<'py, PyAny>> {
        if reader.token()? != JsonToken::Object {
            return None;
        }
        let mut items: SmallVec<Option<Bound<'py, PyAny>>, 4> = smallvec::from_elem(None, keys.len());
        reader.members(|reader, name| {
            // The caller may ask for the same key several times.
            let mut indices = (0..keys.len()).filter(|index| keys[*index] == name);
            let Some(first) = indices.next() else { return reader.skip() };
            let value = self.value(reader)?;
            for index in indices {
                items[index] = Some(value.clone());
            }
            items[first] = Some(value);
            Some(())
        })?;
        if items.iter().any(Option::is_none) {
            return None;
        }
        // A single key gives the item itself, as `operator.itemgetter` does.
        if let [value] = &mut items[..] {
            return value.take();
        }
        PyTuple::new(self.py, items).ok().map(Bound::into_any)
    }

    fn name(&mut self, name: Cow<'a, str>) -> Bound<'py, PyString> {
        let count = self.names.len();
        // Start the search after the previous match, so that it usually succeeds on the first try. Reusing a
        // cached string also saves Python from hashing it again.
        let mut indices = (self.next..count).chain(0..self.next);
        let Some(index) = indices.find(|index| self.names[*index].0 == name) else {
            let text = PyString::new(self.py, &name);
            if count < NAMES_MAX {
                self.names.push((name, text.clone()));
            }
            self.next = 0;
            return text;
        };
        self.next = (index + 1) % count;
        self.names[index].1.clone()
    }
}

/// Add the value of each pair to its key's total in `totals`. A new total starts from 0, or from the first
/// value if `from_zero` is false.
///
/// Stop reading pairs soon after there are more than `most` keys.
#[shielded]
#[pyfunction]
#[pyo3(signature = (totals, pairs, *, from_zero=true, most=None))]
pub(super) fn bag_sums(
    totals: &Bound<'_, PyDict>,
    pairs: &Bound<'_, PyAny>,
    from_zero: bool,
    most: Option<usize>,
) -> PyResult<()> {
    let zero = PyInt::new(totals.py(), 0_i32).into_any();
    let mut pairs = pairs.try_iter()?;
    let most = most.unwrap_or(usize::MAX);
    // Use `add_integers` only if `totals` is empty. An existing total may be a float, which rounds at each addition.
    let mut next =
        if totals.is_empty() { add_integers(totals, &mut pairs, most)? } else { next_pair(&mut pairs)? };
    while let Some((key, value)) = next {
        let total = totals.get_item(&key)?;
        // With `from_zero`, add a key's first value to 0, as Python's `sum` does. This addition may fail or
        // change the value (`0 + True` is 1), so it can be skipped only for an exact `int`.
        if total.is_none() && (!from_zero || value.is_exact_instance_of::<PyInt>()) {
            totals.set_item(key, value)?;
        } else {
            totals.set_item(key, total.as_ref().unwrap_or(&zero).add(value)?)?;
        }
        next = if totals.len() > most { None } else { next_pair(&mut pairs)? };
    }
    Ok(())
}

type Pair<'py> = (Bound<'py, PyAny>, Bound<'py, PyAny>);

/// How many keys are looked up in one batch. With no Python code between the lookups, the CPU can overlap their cache
/// misses.
const BATCH: usize = 512;

/// Sums `(str, int)` pairs by key, using Rust integers for the running totals. Stops at the first pair that
/// needs Python's arithmetic or key comparison, and returns that pair.
fn add_integers<'py>(
    totals: &Bound<'py, PyDict>,
    pairs: &mut Bound<'py, PyIterator>,
    most: usize,
) -> PyResult<Option<Pair<'py>>> {
    let mut sums = TextTable::<i64>::default();
    let mut other = None;
    // No total can overflow as long as the sum of all absolute values fits in an `i64`.
    let mut magnitudes = 0_i64;
    let mut keys = String::new();
    let mut batch = Vec::with_capacity(BATCH);
    loop {
        for pair in pairs.by_ref().take(BATCH) {
            let pair = pair?;
            // Require exact types, because a subclass may override comparison or addition.
            if let Ok(tuple) = pair.cast_exact::<PyTuple>()
                && tuple.len() == 2
                && let (Ok(key), Ok(value)) = (tuple.get_borrowed_item(0), tuple.get_borrowed_item(1))
                && let (Ok(key), Ok(value)) = (key.cast_exact::<PyString>(), value.cast_exact::<PyInt>())
                && let (Ok(key), Ok(value)) = (key.to_str(), value.extract::<i64>())
                && let Some(sum) = magnitudes.checked_add_unsigned(value.unsigned_abs())
            {
                magnitudes = sum;
                keys.push_str(key);
                batch.push((keys.len(), value));
            } else {
                other = Some(unpacked(&pair)?);
                break;
            }
        }
        let is_last = batch.len() < BATCH;
        let mut start = 0;
        for (end, value) in batch.drain(..) {
            sums.update(&keys, start, end, value, |total| *total += value);
            start = end;
        }
        keys.clear();
        if is_last || sums.key_count() > most {
            break;
        }
    }
    sums.iter().try_for_each(|(key, total)| totals.set_item(key, total))?;
    Ok(other)
}

#[inline]
fn next_pair<'py>(pairs: &mut Bound<'py, PyIterator>) -> PyResult<Option<Pair<'py>>> {
    pairs.next().map(|pair| unpacked(&pair?)).transpose()
}

/// The values of one key.
enum PackedValues<'py> {
    /// The values in the encoding that a worker pool uses for small items.
    Encoded(Vec<u8>),
    /// Kept as objects, because at least one value needs pickle.
    Objects(Bound<'py, PyList>),
}

/// Group pairs, and return a dict with the values of each key: bytes for `bag_unpacked` if all are plain
/// data, else a list.
///
/// Each value is encoded and freed while it is in the CPU cache, which is much faster than collecting all
/// values and then pickling them.
#[shielded]
#[pyfunction]
pub(super) fn bag_packed<'py>(pairs: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyDict>> {
    let py = pairs.py();
    let by_key = PyDict::new(py);
    let mut groups = Vec::new();
    let mut encoder = Encoder::default();
    let mut decoder = Decoder::default();
    for pair in pairs.try_iter()? {
        let (key, value) = unpacked(&pair?)?;
        // The keys are looked up in a dict, so that they are compared by Python's own rules.
        let index = if let Some(index) = by_key.get_item(&key)? {
            index.extract()?
        } else {
            by_key.set_item(&key, groups.len())?;
            groups.push((key, PackedValues::Encoded(Vec::new())));
            groups.len() - 1
        };
        let values = &mut groups[index].1;
        match values {
            PackedValues::Objects(objects) => objects.append(value)?,
            PackedValues::Encoded(bytes) if encode_small(&mut encoder, &value)? => {
                bytes.extend_from_slice(&encoder.bytes);
            }
            PackedValues::Encoded(bytes) => {
                let objects = PyList::empty(py);
                decoder.decode_all(bytes, &objects)?;
                objects.append(value)?;
                *values = PackedValues::Objects(objects);
            }
        }
    }
    // Reuse `by_key` as the result. Replacing its values keeps the keys in order of first appearance.
    for (key, values) in groups {
        match values {
            PackedValues::Encoded(bytes) => by_key.set_item(key, PyBytes::new(py, &bytes))?,
            PackedValues::Objects(objects) => by_key.set_item(key, objects)?,
        }
    }
    Ok(by_key)
}

/// Encodes a small value that shares no mutable object, and returns whether `value` is one. Pickle is better for the
/// others, because it sends an object that several values refer to only once.
#[inline]
fn encode_small(encoder: &mut Encoder, value: &Bound<'_, PyAny>) -> PyResult<bool> {
    const BYTES_MAX: usize = 1 << 12;
    Ok(encoder.encode(value, false)? && !encoder.may_be_shared && encoder.bytes.len() <= BYTES_MAX)
}

/// Concatenate the values that several calls of `bag_packed` returned for one key into a list.
#[shielded]
#[pyfunction]
pub(super) fn bag_unpacked<'py>(parts: &Bound<'py, PyList>) -> PyResult<Bound<'py, PyList>> {
    let values = PyList::empty(parts.py());
    let mut decoder = Decoder::default();
    for part in parts {
        match part.cast::<PyBytes>() {
            Ok(bytes) => decoder.decode_all(bytes.as_bytes(), &values)?,
            Err(_) => part.cast::<PyList>()?.iter().try_for_each(|value| values.append(value))?,
        }
    }
    Ok(values)
}

/// Unpacks a pair as Python does, whatever its type.
#[inline]
fn unpacked<'py>(pair: &Bound<'py, PyAny>) -> PyResult<Pair<'py>> {
    // Only an exact tuple is read directly, because a subclass may override iteration.
    if let Ok(pair) = pair.cast_exact::<PyTuple>()
        && pair.len() == 2
    {
        return Ok((pair.get_item(0)?, pair.get_item(1)?));
    }
    let items = pair.try_iter()?.collect::<PyResult<Vec<_>>>()?;
    <[_; 2]>::try_from(items).map(|[key, value]| (key, value)).map_err(|items| {
        PyValueError::new_err(format!("a pair of a key and a value is needed, not {} values", items.len()))
    })
}
