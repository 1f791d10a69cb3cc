//! Turns Python objects into messages, and back. A 64-bit int, float, str, bytes or `None` is the body of its message.
//! Other objects go through `encoding.rs`, or through pickle if that declines them. Large message bodies and
//! out-of-band buffers are stored in the arena, the pool's shared memory.

use std::collections::VecDeque;
use std::ffi::c_int;
use std::sync::{Arc, Mutex};
use std::{mem, ptr};

use coterie_macros::shielded;
use coterie_pool::arena::{Arena, ArenaParty, ExtentKeeper, OwnedExtent, THRESHOLD};
use coterie_pool::channel::BODY_MAX;
use coterie_pool::message::{BodyKind, Number, append};
use coterie_pool::parcel::{MessagePart, Parcel, PartMode};
use coterie_pool::store::ItemOffer;
use coterie_pool::system;
use pyo3::PyTraverseError;
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::ffi;
use pyo3::gc::PyVisit;
use pyo3::prelude::*;
use pyo3::types::{IntoPyDict, PyByteArray, PyBytes, PyFloat, PyInt, PyMemoryView, PyString, PyTuple};

use super::super::{errors, guard};
use super::encoding::{ConstantRoute, Decoder, Encoder, PoolItem};
use crate::cached::intern;

/// A table of objects that this process's threads pass to each other by handle. A handle's lower half is a slot
/// index. Its upper half counts how often that slot has been used, so a stale handle never refers to a later object.
#[derive(Default)]
pub(super) struct Objects(Mutex<ObjectTable>);

#[derive(Default)]
struct ObjectTable {
    slots: Vec<Option<(u64, Py<PyAny>)>>,
    /// For each free slot, the handle that its next object will get.
    free: Vec<u64>,
}

impl ObjectTable {
    fn take(&mut self, handle: u64) -> Option<Py<PyAny>> {
        let (_, object) = self.slots.get_mut(handle as u32 as usize)?.take_if(|(own, _)| *own == handle)?;
        self.free.push(handle.wrapping_add(1 << 32));
        Some(object)
    }
}

impl Objects {
    pub(super) fn put(&self, object: &Bound<'_, PyAny>) -> PyResult<u64> {
        let owned = object.clone().unbind();
        guard::attached(object.py(), &self.0, |table| {
            let handle = table.free.pop().unwrap_or_else(|| {
                table.slots.push(None);
                table.slots.len() as u64 - 1
            });
            table.slots[handle as u32 as usize] = Some((handle, owned));
            handle
        })
    }

    pub(super) fn take<'py>(&self, py: Python<'py>, handle: u64) -> PyResult<Bound<'py, PyAny>> {
        let taken = guard::attached(py, &self.0, |table| table.take(handle))?;
        taken.map(|object| object.into_bound(py)).ok_or_else(|| errors::internal("an object was lost"))
    }

    /// Removes these objects from the table. Ignores the handles of objects that were removed already.
    pub(super) fn discard(&self, py: Python<'_>, handles: &[u64]) -> PyResult<()> {
        // The objects are dropped after the lock is released, because dropping them may run user code.
        let take =
            |table: &mut ObjectTable| handles.iter().filter_map(|&handle| table.take(handle)).collect();
        guard::attached(py, &self.0, take).map(drop::<Vec<_>>)
    }

    /// Returns an object but leaves it in the table. Use this for functions, which are called repeatedly.
    pub(super) fn get<'py>(&self, py: Python<'py>, handle: u64) -> PyResult<Bound<'py, PyAny>> {
        let object = guard::attached(py, &self.0, |table| {
            let (own, object) = table.slots.get(handle as u32 as usize)?.as_ref()?;
            (*own == handle).then(|| object.bind(py).clone())
        })?;
        object.ok_or_else(|| errors::internal("a function was lost"))
    }

    /// Visits the objects in the table for the garbage collector.
    pub(super) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        guard::collecting(&self.0, |table| {
            table.slots.iter().flatten().try_for_each(|(_, object)| visit.call(object))
        })
    }
}

/// An object that is sent by value.
pub(super) enum PlainObject<'a> {
    Number(Number),
    Str(&'a str),
    Bytes(&'a [u8]),
}

/// Returns the object's value if it can be sent by value.
#[inline(always)]
#[expect(clippy::inline_always, reason = "a call for each element slows a map of small containers")]
pub(super) fn plain<'a>(object: &'a Bound<'_, PyAny>) -> Option<PlainObject<'a>> {
    if let Some(number) = number(object) {
        return Some(PlainObject::Number(number));
    }
    if let Ok(text) = object.cast_exact::<PyString>() {
        // Text with lone surrogates is not valid UTF-8, but pickle can encode it.
        return text.to_str().ok().map(PlainObject::Str);
    }
    object.cast_exact::<PyBytes>().ok().map(|bytes| PlainObject::Bytes(bytes.as_bytes()))
}

/// Returns the object as a [`Number`] if it is a 64-bit int, a float, or `None`. Subclasses do not qualify.
#[inline]
pub(super) fn number(object: &Bound<'_, PyAny>) -> Option<Number> {
    if object.is_exact_instance_of::<PyInt>() {
        // `PyLong_AsLongLongAndOverflow` is part of the stable ABI, and reports an overflow without raising an
        // exception.
        let mut overflow = 0;
        // SAFETY: the object is a live int, and this thread is attached.
        let value = unsafe { ffi::PyLong_AsLongLongAndOverflow(object.as_ptr(), &raw mut overflow) };
        return (overflow == 0).then_some(Number { kind: BodyKind::Int, bits: value as u64 });
    }
    if object.is_exact_instance_of::<PyFloat>() {
        let value = object.cast_exact::<PyFloat>().ok()?.value();
        return Some(Number { kind: BodyKind::Float, bits: value.to_bits() });
    }
    object.is_none().then_some(Number { kind: BodyKind::None, bits: 0 })
}

/// Returns the object's reference count.
#[inline]
pub(super) fn references(object: &Bound<'_, PyAny>) -> isize {
    // SAFETY: the object is alive.
    unsafe { ffi::Py_REFCNT(object.as_ptr()) }
}

/// Returns the number as a Python object.
#[inline]
pub(super) fn from_number(py: Python<'_>, number: Number) -> PyResult<Bound<'_, PyAny>> {
    Ok(match number.kind {
        BodyKind::Int => (number.bits as i64).into_pyobject(py)?.into_any(),
        BodyKind::Float => PyFloat::new(py, f64::from_bits(number.bits)).into_any(),
        _ => py.None().into_bound(py),
    })
}

/// Bytes that are borrowed from a Python object.
pub(super) struct LentBytes(PyBuffer<u8>);

impl LentBytes {
    pub(super) fn of(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        Self::new(PyBuffer::get(object)?)
    }

    pub(super) fn new(buffer: PyBuffer<u8>) -> PyResult<Self> {
        if !buffer.is_c_contiguous() {
            return Err(PyValueError::new_err("the bytes must be contiguous in memory"));
        }
        Ok(Self(buffer))
    }

    pub(super) fn bytes(&self) -> &[u8] {
        if self.0.len_bytes() == 0 {
            return &[];
        }
        // SAFETY: the bytes are contiguous, and `self` keeps their object alive. If another thread modifies
        // the object while it is being sent, the receiver gets a mix of old and new bytes.
        unsafe { std::slice::from_raw_parts(self.0.buf_ptr().cast::<u8>(), self.0.len_bytes()) }
    }
}

/// Encodes objects that leave this process.
pub(super) struct Sender<'a, 'py> {
    dumps: Bound<'py, PyAny>,
    arena: Option<&'a Arc<Arena>>,
    /// Whether the receiver takes ownership of data placed in the arena, or copies that data.
    mode: PartMode,
    route: ConstantRoute,
    /// Whether more items should wait, for example because some data did not fit into the arena.
    pub(super) is_crowded: bool,
    /// Whether the pickles that wait for their receivers hold too many of the process's descriptors.
    pub(super) lacks_descriptors: bool,
    /// The encoder of the current batch, once an object has needed it.
    encoder: Option<Encoder>,
}

impl<'a, 'py> Sender<'a, 'py> {
    pub(super) fn new(
        dumps: Bound<'py, PyAny>,
        arena: Option<&'a Arc<Arena>>,
        mode: PartMode,
        route: ConstantRoute,
    ) -> Self {
        Self { dumps, arena, mode, route, is_crowded: false, lacks_descriptors: false, encoder: None }
    }

    pub(super) fn py(&self) -> Python<'py> {
        self.dumps.py()
    }

    #[inline]
    pub(super) fn encoder(&mut self) -> PyResult<&mut Encoder> {
        match &mut self.encoder {
            Some(encoder) => Ok(encoder),
            none => Ok(none.insert(Encoder::new(
                self.dumps.getattr(intern!(self.dumps.py(), "rules"))?,
                self.route.clone(),
            ))),
        }
    }

    /// Updates `lacks_descriptors`, after something has been pickled.
    pub(super) fn count_descriptors(&mut self) -> PyResult<()> {
        let descriptors = self.dumps.getattr(intern!(self.py(), "descriptors"))?;
        self.lacks_descriptors = descriptors.getattr(intern!(self.py(), "are_scarce"))?.is_truthy()?;
        Ok(())
    }

    /// Encodes a result for [`Sender::pack_encoded`]. Returns false if it is left to [`Sender::pack_unencoded`].
    #[inline]
    pub(super) fn encode_result(&mut self, result: &Bound<'py, PyAny>) -> PyResult<bool> {
        let is_shared = references(result) > 1;
        let encoder = self.encoder()?;
        let size = match plain(result) {
            None => return encoder.encode(result, is_shared),
            Some(PlainObject::Str(text)) if is_shared => text.len(),
            Some(PlainObject::Bytes(bytes)) if is_shared => bytes.len(),
            Some(_) => return Ok(false),
        };
        if size < THRESHOLD || encoder.constants.has_seen(result) {
            return encoder.encode(result, true);
        }
        // The encoder would copy a large value once more, which pays only if the value is repeated.
        encoder.constants.trim(result.py());
        encoder.constants.mark_seen(result, size);
        Ok(false)
    }

    /// Ends the batch, so that the next one looks at its classes and functions again.
    pub(super) fn end_batch(&mut self) {
        if let Some(encoder) = &mut self.encoder {
            encoder.end_batch(self.dumps.py());
        }
    }

    /// Encodes the object as a message. Then calls `send` with the message's kind, its body, and the arena extents
    /// that it refers to.
    #[inline]
    pub(super) fn pack<R>(
        &mut self,
        object: &Bound<'py, PyAny>,
        send: impl FnOnce(BodyKind, &[u8], Vec<ExtentKeeper>) -> R,
    ) -> PyResult<R> {
        if plain(object).is_none() && self.encoder()?.encode(object, false)? {
            self.pack_encoded(send)
        } else {
            self.pack_unencoded(object, send)
        }
    }

    /// Like [`Sender::pack`], for a plain value or an object that the encoder has declined.
    #[inline]
    pub(super) fn pack_unencoded<R>(
        &mut self,
        object: &Bound<'py, PyAny>,
        send: impl FnOnce(BodyKind, &[u8], Vec<ExtentKeeper>) -> R,
    ) -> PyResult<R> {
        let bits;
        let (kind, body) = match plain(object) {
            Some(PlainObject::Number(number)) => {
                bits = number.bits.to_le_bytes();
                (number.kind, &bits[..number.header(0).length])
            }
            Some(PlainObject::Str(text)) => (BodyKind::Str, text.as_bytes()),
            Some(PlainObject::Bytes(bytes)) => (BodyKind::Bytes, bytes),
            None => return self.pickle(object, send),
        };
        if body.len() < THRESHOLD {
            return Ok(send(kind, body, Vec::new()));
        }
        Ok(self.pack_body(kind, body, &[], send))
    }

    /// Like [`Sender::pack`], for an item that was encoded earlier.
    pub(super) fn pack_item<R>(
        &mut self,
        item: &PoolItem,
        send: impl FnOnce(BodyKind, &[u8], Vec<ExtentKeeper>) -> R,
    ) -> PyResult<R> {
        self.pack_message(&item.bytes, &item.buffers, item.is_reduced, send)
    }

    /// Like [`Sender::pack`], for the object that [`Sender::encoder`] has just encoded.
    #[inline]
    pub(super) fn pack_encoded<R>(
        &mut self,
        send: impl FnOnce(BodyKind, &[u8], Vec<ExtentKeeper>) -> R,
    ) -> PyResult<R> {
        let py = self.dumps.py();
        let encoder = self.encoder()?;
        if encoder.buffers.is_empty() && encoder.bytes.len() < THRESHOLD {
            let sent = send(encoded_kind(encoder.is_reduced), &encoder.bytes, Vec::new());
            encoder.clear(py);
            return Ok(sent);
        }
        let bytes = mem::take(&mut encoder.bytes);
        let buffers = mem::take(&mut encoder.buffers);
        let is_reduced = encoder.is_reduced;
        encoder.clear(py);
        self.pack_message(&bytes, &buffers, is_reduced, send)
    }

    fn pack_message<R>(
        &mut self,
        bytes: &[u8],
        buffers: &[Py<PyAny>],
        is_reduced: bool,
        send: impl FnOnce(BodyKind, &[u8], Vec<ExtentKeeper>) -> R,
    ) -> PyResult<R> {
        let py = self.dumps.py();
        let buffers =
            buffers.iter().map(|view| LentBytes::of(view.bind(py))).collect::<PyResult<Vec<_>>>()?;
        Ok(self.pack_body(encoded_kind(is_reduced), bytes, &buffers, send))
    }

    fn pickle<R>(
        &mut self,
        object: &Bound<'py, PyAny>,
        send: impl FnOnce(BodyKind, &[u8], Vec<ExtentKeeper>) -> R,
    ) -> PyResult<R> {
        let made = self.dumps.call1((object,))?;
        self.count_descriptors()?;
        // `dumps` returns either the pickle alone (as bytes or another buffer), or a tuple of the pickle and its
        // out-of-band buffers.
        if let Ok(bytes) = made.cast::<PyBytes>() {
            return Ok(self.pack_body(BodyKind::Pickle, bytes.as_bytes(), &[], send));
        }
        let Ok(pair) = made.cast::<PyTuple>() else {
            return Ok(self.pack_body(BodyKind::Pickle, LentBytes::of(&made)?.bytes(), &[], send));
        };
        let body = LentBytes::of(&pair.get_item(0)?)?;
        let buffers = pair.get_item(1)?.try_iter()?.map(|buffer| LentBytes::of(&buffer?));
        Ok(self.pack_body(BodyKind::Pickle, body.bytes(), &buffers.collect::<PyResult<Vec<_>>>()?, send))
    }

    /// Sends a [`Parcel`] if the body goes into the arena or `buffers` is not empty. Otherwise sends the body as is.
    fn pack_body<R>(
        &mut self,
        kind: BodyKind,
        body: &[u8],
        buffers: &[LentBytes],
        send: impl FnOnce(BodyKind, &[u8], Vec<ExtentKeeper>) -> R,
    ) -> R {
        let mut kept = Vec::new();
        let part =
            if body.len() >= THRESHOLD { self.place(body, &mut kept) } else { MessagePart::Here(body) };
        if kept.is_empty() && buffers.is_empty() {
            return send(kind, body, kept);
        }
        let buffers = self.place_buffers(buffers, &mut kept);
        send(BodyKind::Parcel, &Parcel { kind, body: part, buffers }.write(), kept)
    }

    /// Returns a message part for each buffer, and adds the buffers' arena extents to `kept`. A buffer that
    /// is already in a shared, read-only extent is not copied.
    pub(super) fn place_buffers<'b>(
        &mut self,
        buffers: &'b [LentBytes],
        kept: &mut Vec<ExtentKeeper>,
    ) -> Vec<MessagePart<'b>> {
        let part = |bytes: &'b [u8]| {
            let shared = self.arena.and_then(|arena| arena.find_shared(bytes.as_ptr(), bytes.len()));
            let Some((shared, location)) = shared else { return self.place(bytes, kept) };
            kept.push(ExtentKeeper::Shared(shared));
            MessagePart::Placed(PartMode::Shared, location)
        };
        buffers.iter().map(LentBytes::bytes).map(part).collect()
    }

    /// Copies bytes into the arena, and adds their extent to `kept`. If there is no room, returns an inline part.
    fn place<'b>(&mut self, bytes: &'b [u8], kept: &mut Vec<ExtentKeeper>) -> MessagePart<'b> {
        let Some(arena) = self.arena else { return MessagePart::Here(bytes) };
        let Some(extent) = place(self.dumps.py(), arena, bytes) else {
            self.is_crowded = true;
            return MessagePart::Here(bytes);
        };
        let location = extent.location(bytes.len());
        kept.push(ExtentKeeper::Own(extent));
        MessagePart::Placed(self.mode, location)
    }
}

fn encoded_kind(is_reduced: bool) -> BodyKind {
    if is_reduced { BodyKind::Reduced } else { BodyKind::Nested }
}

/// Copies bytes into a new extent of the arena, if there is room.
pub(super) fn place(py: Python<'_>, arena: &Arc<Arena>, bytes: &[u8]) -> Option<OwnedExtent> {
    let extent = arena.claim(bytes.len())?;
    let filled =
        if bytes.len() < DETACHED_COPY_MIN { extent.fill(bytes) } else { py.detach(|| extent.fill(bytes)) };
    filled.ok().map(|()| extent)
}

/// When copying at least this many bytes, the thread detaches, so that other threads can use the interpreter.
const DETACHED_COPY_MIN: usize = 1 << 18;

/// Bytes in a pool's arena, which stay there as long as an object refers to them. Shared bytes are read-only.
#[pyclass(frozen, module = "coterie._coterie")]
pub(super) struct PoolBuffer {
    pub(super) held: ExtentKeeper,
    pub(super) offset: usize,
    pub(super) length: usize,
}

impl PoolBuffer {
    /// Wraps the buffer in a `memoryview`, because classes expect a bytes-like object when they are unpickled.
    pub(super) fn into_view(self, py: Python<'_>) -> PyResult<Bound<'_, PyMemoryView>> {
        PyMemoryView::from(Bound::new(py, self)?.as_any())
    }
}

#[shielded]
#[pymethods]
impl PoolBuffer {
    /// In a worker, the offset of the bytes in the pool's memory file. Otherwise `None`.
    #[getter]
    fn file_offset(&self) -> Option<usize> {
        self.held.file_offset().map(|start| start + self.offset)
    }

    /// # Safety
    /// Only Python calls this, with a view to fill in.
    unsafe fn __getbuffer__(slf: &Bound<'_, Self>, view: *mut ffi::Py_buffer, flags: c_int) -> PyResult<()> {
        let this = slf.get();
        let read_only = c_int::from(!matches!(this.held, ExtentKeeper::Own(_)));
        let start = this.held.base()?.as_ptr().wrapping_add(this.offset).cast();
        let length = this.length as ffi::Py_ssize_t;
        // SAFETY: the bytes are inside the extent; this was checked when ownership of the extent was taken. The view
        // keeps this object alive, and this object keeps the bytes in place.
        let result = unsafe { ffi::PyBuffer_FillInfo(view, slf.as_ptr(), start, length, read_only, flags) };
        if result == 0 { Ok(()) } else { Err(PyErr::fetch(slf.py())) }
    }
}

/// Decodes objects that reach this process or thread.
pub(super) struct Receiver<'a, 'py> {
    loads: Bound<'py, PyAny>,
    /// The table of objects that are passed by handle; a worker process has none.
    pub(super) objects: Option<&'a Objects>,
    /// Set only in a worker process: the arena that holds the arguments. The worker takes ownership of their extents.
    pub(super) arena: Option<&'a Arc<Arena>>,
    /// Used only in the pool's process: the extents of the pending results, in order. The pool already owns them.
    pub(super) extents: VecDeque<OwnedExtent>,
    pub(super) decoder: Decoder,
}

impl<'a, 'py> Receiver<'a, 'py> {
    pub(super) fn new(loads: Bound<'py, PyAny>, objects: Option<&'a Objects>) -> Self {
        Self { loads, objects, arena: None, extents: VecDeque::new(), decoder: Decoder::default() }
    }

    pub(super) fn py(&self) -> Python<'py> {
        self.loads.py()
    }

    /// Returns the object that a message holds.
    #[inline]
    pub(super) fn decode(&mut self, kind: BodyKind, body: &[u8]) -> PyResult<Bound<'py, PyAny>> {
        let py = self.loads.py();
        match (kind, self.objects) {
            (BodyKind::None | BodyKind::Int | BodyKind::Float, _) => {
                from_number(py, Number { kind, bits: word(body) })
            }
            (BodyKind::Str, _) => PyString::from_bytes(py, body).map(Bound::into_any),
            (BodyKind::Bytes, _) => Ok(PyBytes::new(py, body).into_any()),
            (BodyKind::Nested | BodyKind::Reduced, _) => self.decoder.decode(py, body, &[]),
            (BodyKind::Pickle, _) => self.loads.call1((PyBytes::new(py, body),)),
            (BodyKind::Parcel, _) => self.unpack(body),
            (BodyKind::Object, Some(objects)) => objects.take(py, word(body)),
            _ => Err(errors::internal("a message has an unknown kind")),
        }
    }

    /// Returns the object that a parcel holds.
    fn unpack(&mut self, message: &[u8]) -> PyResult<Bound<'py, PyAny>> {
        let py = self.loads.py();
        let parcel =
            Parcel::read(message).ok_or_else(|| errors::internal("a message with buffers cannot be read"))?;
        // Take every part, even if one of them fails. Otherwise the remaining extents would stay in
        // `self.extents`, and the next result would get the wrong ones.
        let body = self.lend(&parcel.body);
        let buffers: Vec<_> = parcel.buffers.iter().map(|part| self.take_buffer(part)).collect();
        let body = body?;
        let buffers = buffers.into_iter().collect::<PyResult<Vec<_>>>()?;
        if parcel.kind == BodyKind::Reduced {
            return self.decoder.decode(py, LentBytes::of(&body)?.bytes(), &buffers);
        }
        if parcel.kind != BodyKind::Pickle {
            return self.decode(parcel.kind, LentBytes::of(&body)?.bytes());
        }
        if buffers.is_empty() {
            return self.loads.call1((body,));
        }
        self.loads.call((body,), Some(&[("buffers", buffers)].into_py_dict(py)?))
    }

    /// Returns an out-of-band buffer. That of a result is a copy, because a result may outlive its pool or be inherited
    /// by a fork, and must not hold the pool's memory then.
    fn take_buffer(&mut self, part: &MessagePart<'_>) -> PyResult<Bound<'py, PyAny>> {
        let buffer = self.lend(part)?;
        if self.arena.is_some() || matches!(part, MessagePart::Here(_)) {
            return Ok(buffer);
        }
        let copy = copy_to_bytearray(self.py(), LentBytes::of(&buffer)?.bytes())?;
        PyMemoryView::from(&copy).map(Bound::into_any)
    }

    /// Wraps a message part in a Python object that exposes its bytes through the buffer protocol.
    fn lend(&mut self, part: &MessagePart<'_>) -> PyResult<Bound<'py, PyAny>> {
        let py = self.loads.py();
        let gone = || errors::internal("the shared memory of an item is missing");
        let (mode, location) = match part {
            MessagePart::Here(bytes) => return Ok(PyByteArray::new(py, bytes).into_any()),
            MessagePart::Placed(mode, location) => (mode, location),
        };
        let own = |extent: OwnedExtent| ExtentKeeper::Own(extent.into_viewed());
        let held = match (mode, self.arena) {
            (PartMode::Owned, None) => self.extents.pop_front().map(own),
            (PartMode::Owned, Some(arena)) => arena.adopt(location, ArenaParty::Pool).map(own),
            (PartMode::Shared, Some(arena)) => arena.view_shared(location).map(ExtentKeeper::Shared),
            (PartMode::Kept, Some(arena)) => {
                let copy = |into: &mut [u8]| arena.copy(location, into)?.then_some(()).ok_or_else(gone);
                return PyByteArray::new_with(py, location.length, copy).map(Bound::into_any);
            }
            (_, None) => None,
        };
        let offset = location.offset;
        let length = location.length;
        PoolBuffer { held: held.ok_or_else(gone)?, offset, length }.into_view(py).map(Bound::into_any)
    }
}

fn copy_to_bytearray<'py>(py: Python<'py>, bytes: &[u8]) -> PyResult<Bound<'py, PyAny>> {
    if bytes.len() < DETACHED_COPY_MIN {
        return PyByteArray::new_with(py, bytes.len(), |into| {
            into.copy_from_slice(bytes);
            Ok(())
        })
        .map(Bound::into_any);
    }
    // SAFETY: the first call returns a new bytearray of this length, or null with an exception set. No other thread
    // knows the array until it is filled.
    unsafe {
        let array = ffi::PyByteArray_FromStringAndSize(ptr::null(), bytes.len() as ffi::Py_ssize_t);
        let array = Bound::from_owned_ptr_or_err(py, array)?;
        let start = ffi::PyByteArray_AsString(array.as_ptr()).cast::<mem::MaybeUninit<u8>>();
        let into = std::slice::from_raw_parts_mut(start, bytes.len());
        py.detach(|| {
            system::prepare_to_fill(into.as_mut_ptr().cast(), bytes.len());
            ptr::copy_nonoverlapping(bytes.as_ptr(), into.as_mut_ptr().cast(), bytes.len());
        });
        Ok(array)
    }
}

/// Returns the first 8 bytes of a body, which hold a number's bits or a handle. Returns 0 if the body is shorter.
#[inline]
pub(super) fn word(body: &[u8]) -> u64 {
    body.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// A batch of encoded items, all of which will be passed to the same function.
#[derive(Default)]
pub(super) struct Encoded {
    pub(super) items: ItemOffer,
    /// The byte count and item count of the previous batch. They are used to preallocate the next batch.
    expected: (usize, usize),
}

impl Encoded {
    /// Returns a function for [`Sender::pack`] that appends one item. That function returns true if the item is large,
    /// in which case the batch should end with it.
    #[inline]
    pub(super) fn appender(
        &mut self,
        function: u32,
    ) -> impl FnOnce(BodyKind, &[u8], Vec<ExtentKeeper>) -> bool {
        let ItemOffer { bytes, starts, kept, .. } = &mut self.items;
        move |kind, body, extents| {
            let start = bytes.len();
            append(bytes, kind, function, body);
            if kind == BodyKind::Parcel {
                kept.push((starts.len() as u32, extents));
            }
            starts.push(start as u32);
            kind == BodyKind::Parcel || bytes.len() - start > BODY_MAX
        }
    }

    /// Appends one item that is a number.
    #[inline]
    pub(super) fn push_number(&mut self, function: u32, number: Number) {
        let ItemOffer { bytes, starts, .. } = &mut self.items;
        if starts.is_empty() {
            bytes.reserve(self.expected.0);
            starts.reserve(self.expected.1);
        }
        starts.push(bytes.len() as u32);
        number.append(bytes, function);
    }

    pub(super) fn push_object(
        &mut self,
        function: u32,
        item: &Bound<'_, PyAny>,
        objects: &Objects,
    ) -> PyResult<bool> {
        self.items.starts.push(self.items.bytes.len() as u32);
        append(&mut self.items.bytes, BodyKind::Object, function, &objects.put(item)?.to_le_bytes());
        Ok(false)
    }

    /// Removes and returns the items of the batch.
    pub(super) fn take(&mut self) -> ItemOffer {
        // Save the size for preallocation, because a map's next batch is likely to be about as large.
        self.expected = (self.items.bytes.len(), self.items.starts.len());
        mem::take(&mut self.items)
    }

    /// Removes and returns the last item, with its arena extents, if it is too large to share the batch with
    /// the items before it.
    pub(super) fn split_off_large(&mut self) -> Option<ItemOffer> {
        let ItemOffer { bytes, starts, kept, .. } = &mut self.items;
        let start = starts.pop_if(|start| *start > 0 && bytes.len() - *start as usize > BODY_MAX)?;
        let of_last = kept.pop_if(|(position, _)| *position as usize == starts.len());
        let kept = of_last.into_iter().map(|(_, extents)| (0, extents)).collect();
        Some(ItemOffer {
            bytes: bytes.split_off(start as usize),
            starts: vec![0],
            kept,
            ..ItemOffer::default()
        })
    }
}
