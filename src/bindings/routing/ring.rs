//! The rings for Python: a single class for all kinds.
//!
//! A lookup reads one snapshot, which has the placement and the node objects together. So it sees the ring either
//! before or after a change, never a mixture, and takes no lock. A change computes the next snapshot while detached
//! from the interpreter, and swaps it in under the lock. If another thread has changed the ring meanwhile, the change
//! starts again. Only `BoundedLoad`'s placement is kept under the lock itself, because each `acquire` changes it.

use std::any::Any;
use std::os::raw::c_int;
use std::sync::{Arc, Mutex, OnceLock};

use arc_swap::ArcSwap;
use coterie_macros::shielded;
use pyo3::buffer::{Element, ElementType, PyBuffer, PyUntypedBuffer};
use pyo3::exceptions::{PyModuleNotFoundError, PyTypeError};
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyInt, PyList, PyString};
use pyo3::{ffi, import_exception};

use crate::bindings::errors::{ConfigError, EmptyRingError, UnknownNodeError};
use crate::bindings::guard;
use crate::routing::ring::{
    Anchor, BoundedLoad, ConsistentHash, HashFunction, Jump, Ketama, Maglev, Rendezvous, Ring, RingError,
    RingKey, RingMemory, RingNode, Variant, downcast, moved, position,
};

import_exception!(coterie.exceptions, RequestError);

/// Minimum number of keys in a batch for which starting threads pays off (some 50 µs for each thread).
const PARALLEL_MIN: usize = 16_384;
/// Maximum number of threads for a batch. More threads would only wait for memory.
const THREADS_MAX: usize = 8;

/// The compiled part of a ring. Use the classes of `coterie.ring`.
#[pyclass(name = "Ring", module = "coterie._coterie", frozen, subclass)]
pub(in crate::bindings) struct PyRing {
    snapshot: ArcSwap<RingSnapshot>,
    /// Whether integer keys beyond 64 bits are taken modulo 2^64, as [`Ring::wraps`] says.
    wraps: bool,
    /// The placement of a `BoundedLoad`, `None` for other kinds. Every change of the ring holds this lock. Lock only
    /// through `guard`.
    bounded: Mutex<Option<BoundedLoad>>,
}

/// The nodes and the placement of a ring at one moment. It has Python objects, so its last reference must be dropped
/// while attached to the interpreter.
struct RingSnapshot {
    nodes: Vec<Py<PyAny>>,
    /// `None`: the placement is in `PyRing::bounded`, and matches this snapshot while that lock is held.
    ring: Option<Arc<dyn Ring>>,
}

/// The settings of a ring, by the names of the Python parameters. Each Python class passes only its own.
#[derive(FromPyObject)]
struct RingSettings {
    #[pyo3(item)]
    kind: String,
    #[pyo3(item, default = 128)]
    replicas: u32,
    #[pyo3(item, default = "md5".to_owned())]
    hash: String,
    #[pyo3(item, default = "ketama".to_owned())]
    variant: String,
    #[pyo3(item, default = 65_537)]
    table_size: usize,
    #[pyo3(item, default = 16)]
    capacity: usize,
    #[pyo3(item, default = 0.25)]
    epsilon: f64,
}

/// The placement of a ring, and its nodes by position.
pub(in crate::bindings) type RingParts = (Arc<dyn Ring>, Vec<Py<PyAny>>);

/// The state of a ring for pickling: nodes, names, weights and [`RingMemory`].
type RingState = (Vec<Py<PyAny>>, Vec<String>, Vec<f64>, RingMemory);

#[shielded]
#[pymethods]
impl PyRing {
    /// Create a ring of the kind in `settings`, or a copy of `origin`.
    #[new]
    #[pyo3(signature = (nodes, names, weights, settings: "dict[str, Any]", memory=None, origin=None))]
    fn new(
        py: Python<'_>,
        nodes: Vec<Py<PyAny>>,
        names: Vec<String>,
        weights: Vec<f64>,
        settings: &Bound<'_, PyDict>,
        memory: Option<RingMemory>,
        origin: Option<&Bound<'_, Self>>,
    ) -> PyResult<Self> {
        if let Some(origin) = origin {
            // The copy needs references of its own: the garbage collector expects that each reference is
            // visited through a single owner.
            let (ring, nodes) = origin.get().parts(py)?;
            return Ok(Self::of(nodes, ring));
        }
        let settings: RingSettings = settings.extract()?;
        let cores =
            names.into_iter().zip(weights).map(|(name, weight)| RingNode::weighted(&name, weight)).collect();
        let built =
            py.detach(|| build(cores, &settings, memory)).map_err(|error| refused(py, &error, None))?;
        Ok(Self::of(nodes, built))
    }

    /// Return the node that owns a key.
    ///
    /// Parameters
    /// ----------
    /// key : str, bytes or int
    ///     The key. A text is hashed as its UTF-8, and an integer as its decimal text (in `Jump` as its 64 bits), so
    ///     ``7``, ``"7"`` and ``b"7"`` have the same owner.
    ///
    /// Returns
    /// -------
    /// object
    ///     The node object that was added to the ring.
    ///
    /// Raises
    /// ------
    /// EmptyRingError
    ///     The ring has no nodes.
    /// TypeError
    ///     The key is of another type.
    ///
    /// Examples
    /// --------
    /// >>> from coterie import ConsistentHash
    /// >>> ring = ConsistentHash(["red", "green", "blue"])
    /// >>> ring.get("user:42") in ring.nodes
    /// True
    /// >>> ring.get(7) == ring.get("7") == ring.get(b"7")
    /// True
    fn get(&self, py: Python<'_>, key: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let mut kept = None;
        // `load` borrows the snapshot without changing its reference count, for which threads would contend.
        let snapshot = self.snapshot.load();
        let key = read_key(key, self.wraps, &mut kept)?;
        let Some(ring) = &snapshot.ring else {
            drop(snapshot);
            let (owner, snapshot) = self.read(py, |ring| ring.owner(key))?;
            return snapshot.node(py, owner);
        };
        snapshot.node(py, ring.owner(key))
    }

    /// Return several nodes for a key, for replication.
    ///
    /// Parameters
    /// ----------
    /// key : str, bytes or int
    ///     The key, as for `get`.
    /// n : int
    ///     The number of nodes, at least 1.
    ///
    /// Returns
    /// -------
    /// list
    ///     `n` distinct nodes, the owner first; all nodes if the ring has fewer.
    ///
    /// Raises
    /// ------
    /// EmptyRingError
    ///     The ring has no nodes.
    /// ConfigError
    ///     `n` is below 1.
    ///
    /// Examples
    /// --------
    /// >>> from coterie import ConsistentHash
    /// >>> ring = ConsistentHash(["red", "green", "blue"])
    /// >>> first, second = ring.get_n("user:42", 2)
    /// >>> first == ring.get("user:42")
    /// True
    /// >>> ring.remove_node(first)
    /// >>> ring.get("user:42") == second
    /// True
    #[pyo3(signature = (key, n) -> "list[Any]")]
    fn get_n<'py>(&self, py: Python<'py>, key: &Bound<'py, PyAny>, n: isize) -> PyResult<Bound<'py, PyList>> {
        let count = usize::try_from(n).ok().filter(|&count| count > 0);
        let count = count.ok_or_else(|| ConfigError::new_err(format!("n is {n}; it must be at least 1")))?;
        let mut kept = None;
        let key = read_key(key, self.wraps, &mut kept)?;
        let (owners, snapshot) = self.read(py, |ring| ring.several(key, count))?;
        if owners.is_empty() {
            return Err(empty());
        }
        snapshot.list(py, &owners)
    }

    /// Return the owner of each key. This is much faster than a loop over `get`.
    ///
    /// Parameters
    /// ----------
    /// keys : iterable of str, bytes or int, or NumPy array of integers or strings
    ///     The keys, as for `get`. An array is read without creating a Python object for each element.
    ///
    /// Returns
    /// -------
    /// list
    ///     One node for each key. All belong to the same state of the ring, even if it is changed meanwhile.
    ///
    /// Raises
    /// ------
    /// EmptyRingError
    ///     There are keys, but the ring has no nodes.
    /// TypeError
    ///     A key, or `keys` itself, is of a wrong type.
    ///
    /// Notes
    /// -----
    /// Other Python threads can run during the lookups, and large batches use several cores.
    ///
    /// Examples
    /// --------
    /// >>> from coterie import ConsistentHash
    /// >>> ring = ConsistentHash(["red", "green", "blue"])
    /// >>> keys = ["user:1", "user:2", "user:3"]
    /// >>> ring.get_many(keys) == [ring.get(key) for key in keys]
    /// True
    #[pyo3(signature = (keys) -> "list[Any]")]
    fn get_many<'py>(&self, py: Python<'py>, keys: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyList>> {
        let (owners, snapshot) = self.batch(py, keys)?;
        snapshot.list(py, &owners)
    }

    /// Return the owner of each key as its position in ``list(ring)``. Needs NumPy.
    ///
    /// Parameters
    /// ----------
    /// keys : iterable of str, bytes or int, or NumPy array of integers or strings
    ///     The keys, as for `get_many`.
    ///
    /// Returns
    /// -------
    /// numpy.ndarray of intp, shape (len(keys),)
    ///     The positions. All belong to the same state of the ring, even if it is changed meanwhile.
    ///
    /// Raises
    /// ------
    /// EmptyRingError
    ///     There are keys, but the ring has no nodes.
    /// ModuleNotFoundError
    ///     NumPy is not installed.
    ///
    /// Examples
    /// --------
    /// >>> import numpy as np
    /// >>> from coterie import ConsistentHash
    /// >>> ring = ConsistentHash(["red", "green", "blue"])
    /// >>> positions = ring.get_many_indices(np.arange(1_000))
    /// >>> np.bincount(positions).sum()
    /// np.int64(1000)
    /// >>> list(ring)[positions[7]] == ring.get(7)
    /// True
    fn get_many_indices<'py>(
        &self,
        py: Python<'py>,
        keys: &Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyAny>> {
        // First, so that a missing NumPy is reported before a large batch is looked up.
        let numpy = py.import("numpy").map_err(|cause| without_numpy(py, cause))?;
        let (owners, _) = self.batch(py, keys)?;
        let positions: Vec<isize> = owners.into_iter().map(|owner| owner as isize).collect();
        let array = numpy.call_method1("empty", (positions.len(), "intp"))?;
        PyBuffer::<isize>::get(&array)?.copy_from_slice(py, &positions)?;
        Ok(array)
    }

    fn __len__(&self) -> PyResult<usize> {
        Ok(self.snapshot.load().nodes.len())
    }

    /// Return the nodes, in the order in which they were added.
    fn _nodes(&self, py: Python<'_>) -> PyResult<Vec<Py<PyAny>>> {
        Ok(self.snapshot.load_full().objects(py))
    }

    /// Return the node of a name in a tuple, or None if there is no such node; the node itself may be None.
    fn _find(&self, py: Python<'_>, name: &str) -> PyResult<Option<(Py<PyAny>,)>> {
        let (at, snapshot) = self.read(py, |ring| position(ring.nodes(), name).ok())?;
        Ok(at.map(|at| (snapshot.nodes[at].clone_ref(py),)))
    }

    fn _add(&self, py: Python<'_>, node: &Bound<'_, PyAny>, name: &str, weight: f64) -> PyResult<()> {
        self.change(py, node, name, |ring| ring.insert(RingNode::weighted(name, weight)))
    }

    fn _remove(&self, py: Python<'_>, node: &Bound<'_, PyAny>, name: &str) -> PyResult<()> {
        self.change(py, node, name, |ring| ring.remove(name).map(|_| ()))
    }

    /// Return the nodes, and the share of the key space that each of them owns.
    fn _shares(&self, py: Python<'_>) -> PyResult<(Vec<Py<PyAny>>, Vec<f64>)> {
        let (shares, snapshot) = self.read(py, Ring::shares)?;
        Ok((snapshot.objects(py), shares))
    }

    /// Return the share of the keys that belong to a node of a different name in `other`.
    fn _moved(&self, py: Python<'_>, other: &Bound<'_, Self>) -> PyResult<f64> {
        // One after the other, so that no thread holds the locks of two rings.
        let ((mine, _), (theirs, _)) = (self.current(py)?, other.get().current(py)?);
        Ok(py.detach(|| mine.moved(&*theirs).unwrap_or_else(|| moved(&*mine, &*theirs))))
    }

    /// Return all state that another process needs to rebuild the ring, except the settings.
    fn _state(&self, py: Python<'_>) -> PyResult<RingState> {
        let describe = |ring: &dyn Ring| {
            let names = ring.nodes().iter().map(|node| node.name.to_string()).collect();
            let weights = ring.nodes().iter().map(|node| node.weight).collect();
            (names, weights, ring.memory())
        };
        let ((names, weights, memory), snapshot) = self.read(py, describe)?;
        Ok((snapshot.objects(py), names, weights, memory))
    }

    /// Place a key on a node, increase its load, and return the node. Only for `BoundedLoad`.
    fn _acquire(&self, py: Python<'_>, key: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let mut kept = None;
        let key = read_key(key, false, &mut kept)?;
        let (owner, snapshot) = self.locked(py, |bounded, snapshot| (bounded.acquire(key), snapshot))?;
        snapshot.node(py, owner)
    }

    /// Decrease the load of a node by one key. Only for `BoundedLoad`.
    fn _release(&self, py: Python<'_>, node: &Bound<'_, PyAny>, name: &str) -> PyResult<()> {
        let released = self.locked(py, |bounded, _| bounded.release(name))?;
        released.map_err(|error| refused(py, &error, Some(node)))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        self.snapshot.load().nodes.iter().try_for_each(|node| visit.call(node))
    }

    fn __clear__(&self) {
        // A finalizer may still use a cleared ring, so it becomes a valid ring without nodes.
        let empty = Jump::new(Vec::new()).expect("no node to refuse");
        self.snapshot.store(Arc::new(RingSnapshot { nodes: Vec::new(), ring: Some(Arc::new(empty)) }));
    }
}

impl PyRing {
    fn of(nodes: Vec<Py<PyAny>>, ring: Arc<dyn Ring>) -> Self {
        let wraps = ring.wraps();
        let (ring, bounded) = separate(ring);
        Self {
            snapshot: ArcSwap::from_pointee(RingSnapshot { nodes, ring }),
            wraps,
            bounded: Mutex::new(bounded),
        }
    }

    /// Returns the placement, and new references to the nodes by position.
    pub(in crate::bindings) fn parts(&self, py: Python<'_>) -> PyResult<RingParts> {
        let (ring, snapshot) = self.current(py)?;
        Ok((ring, snapshot.objects(py)))
    }

    /// Calls `body` with the placement. Returns its result, and the snapshot to which the placement belongs.
    fn read<R>(&self, py: Python<'_>, body: impl FnOnce(&dyn Ring) -> R) -> PyResult<(R, Arc<RingSnapshot>)> {
        let snapshot = self.snapshot.load_full();
        if let Some(ring) = &snapshot.ring {
            return Ok((body(&**ring), snapshot));
        }
        self.locked(py, |bounded, snapshot| (body(bounded), snapshot))
    }

    /// Calls `body` with `BoundedLoad`'s placement and the snapshot to which it belongs, under the lock.
    fn locked<R>(
        &self,
        py: Python<'_>,
        body: impl FnOnce(&mut BoundedLoad, Arc<RingSnapshot>) -> R,
    ) -> PyResult<R> {
        guard::attached(py, &self.bounded, |bounded| {
            let bounded = bounded.as_mut().expect("only BoundedLoad asks for the lock to read");
            // The snapshot is loaded under the lock, because a change swaps both together.
            body(bounded, self.snapshot.load_full())
        })
    }

    fn batch(&self, py: Python<'_>, keys: &Bound<'_, PyAny>) -> PyResult<(Vec<u32>, Arc<RingSnapshot>)> {
        // Reading keys may run Python code that changes the ring, so the snapshot is taken afterwards.
        let batch = KeyBatch::read(keys, self.wraps)?;
        let keys = batch.keys();
        let mut owners = vec![0; keys.len()];
        let (ring, snapshot) = self.current(py)?;
        py.detach(|| owners_in_parallel(&*ring, keys, &mut owners));
        batch.recycle();
        if snapshot.nodes.is_empty() && !owners.is_empty() { Err(empty()) } else { Ok((owners, snapshot)) }
    }

    /// Replaces the snapshot. `edit` removes the node `name` from the placement, or appends it.
    ///
    /// The next placement is computed while detached and without the lock. The lock must only be held for a short time,
    /// because a fork would copy it in its locked state. If another thread has changed the ring meanwhile, the loop
    /// repeats.
    fn change(
        &self,
        py: Python<'_>,
        node: &Bound<'_, PyAny>,
        name: &str,
        edit: impl Fn(&mut dyn Ring) -> Result<(), RingError> + Sync + Send,
    ) -> PyResult<()> {
        loop {
            let (mut ring, current) = self.current(py)?;
            let at = position(ring.nodes(), name).ok();
            let next = py.detach(|| {
                // The placement of a free ring belongs to its snapshot, too. `BoundedLoad`'s is a copy already.
                if Arc::get_mut(&mut ring).is_none() {
                    ring = ring.copy();
                }
                edit(Arc::get_mut(&mut ring).expect("a new copy")).map(|()| separate(ring))
            });
            let (ring, mut bounded) = next.map_err(|error| refused(py, &error, Some(node)))?;
            let mut nodes = current.objects(py);
            match at {
                Some(at) => drop(nodes.remove(at)),
                None => nodes.push(node.clone().unbind()),
            }
            // After the swap this holds the unused snapshot, old or new. It is dropped outside the lock,
            // because that may free Python objects and so run Python code.
            let mut spare = Some(Arc::new(RingSnapshot { nodes, ring }));
            let swapped = guard::attached(py, &self.bounded, |held| {
                // `current` keeps the old snapshot alive, so no new one can have its address.
                if !Arc::ptr_eq(&self.snapshot.load(), &current) {
                    return false;
                }
                if let (Some(held), Some(next)) = (held, &mut bounded) {
                    // Take over the current loads: other threads may have placed and released keys since the
                    // copy.
                    next.succeed(held, at.map(|at| at as u32));
                    std::mem::swap(held, next);
                }
                spare = spare.take().map(|next| self.snapshot.swap(next));
                true
            })?;
            if swapped {
                return Ok(());
            }
        }
    }

    /// Returns the current placement, and the snapshot to which it belongs. `BoundedLoad`'s placement is copied, so
    /// that long computations need no lock.
    fn current(&self, py: Python<'_>) -> PyResult<(Arc<dyn Ring>, Arc<RingSnapshot>)> {
        let snapshot = self.snapshot.load_full();
        if let Some(ring) = &snapshot.ring {
            return Ok((Arc::clone(ring), snapshot));
        }
        self.locked(py, |bounded, snapshot| (Arc::new(bounded.clone()) as Arc<dyn Ring>, snapshot))
    }
}

/// Returns a ring as a snapshot holds it, or, if it is a `BoundedLoad`, as `PyRing::bounded` does.
fn separate(ring: Arc<dyn Ring>) -> (Option<Arc<dyn Ring>>, Option<BoundedLoad>) {
    if downcast::<BoundedLoad>(&*ring).is_none() {
        return (Some(ring), None);
    }
    let ring: Arc<dyn Any + Send + Sync> = ring;
    (None, ring.downcast().ok().map(Arc::unwrap_or_clone))
}

impl RingSnapshot {
    fn node(&self, py: Python<'_>, owner: Option<u32>) -> PyResult<Py<PyAny>> {
        owner.map(|owner| self.nodes[owner as usize].clone_ref(py)).ok_or_else(empty)
    }

    fn list<'py>(&self, py: Python<'py>, owners: &[u32]) -> PyResult<Bound<'py, PyList>> {
        PyList::new(py, owners.iter().map(|&owner| &self.nodes[owner as usize]))
    }

    fn objects(&self, py: Python<'_>) -> Vec<Py<PyAny>> {
        self.nodes.iter().map(|node| node.clone_ref(py)).collect()
    }
}

fn build(
    nodes: Vec<RingNode>,
    settings: &RingSettings,
    memory: Option<RingMemory>,
) -> Result<Arc<dyn Ring>, RingError> {
    let circle = |nodes| {
        let hash = if settings.hash == "xxh3" { HashFunction::Xxh3 } else { HashFunction::Md5 };
        ConsistentHash::new(nodes, settings.replicas, hash)
    };
    Ok(match settings.kind.as_str() {
        "ConsistentHash" => Arc::new(circle(nodes)?),
        "Ketama" => {
            let variant = match settings.variant.as_str() {
                "ketama" => Variant::Ketama,
                "ketama_weighted" => Variant::KetamaWeighted,
                _ => Variant::Spy,
            };
            Arc::new(Ketama::new(nodes, variant)?)
        }
        "Jump" => Arc::new(Jump::new(nodes)?),
        "Rendezvous" => Arc::new(Rendezvous::new(nodes)?),
        "Maglev" => Arc::new(Maglev::new(nodes, settings.table_size)?),
        "Anchor" => Arc::new(match memory {
            Some((removed, buckets, _)) => Anchor::restore(nodes, settings.capacity, &removed, buckets)?,
            None => Anchor::new(nodes, settings.capacity)?,
        }),
        "BoundedLoad" => Arc::new(match memory {
            Some((_, _, loads)) => BoundedLoad::restore(circle(nodes)?, settings.epsilon, loads)?,
            None => BoundedLoad::new(circle(nodes)?, settings.epsilon)?,
        }),
        _ => return Err(RingError::State { reason: "its kind is unknown" }),
    })
}

fn owners_in_parallel(ring: &dyn Ring, keys: &[RingKey<'_>], owners: &mut [u32]) {
    let threads = if keys.len() < PARALLEL_MIN { 1 } else { threads() };
    // `chunks` panics for a length of 0, which an empty batch would give.
    let share = keys.len().div_ceil(threads).max(1);
    let mut shares = keys.chunks(share).zip(owners.chunks_mut(share));
    // The calling thread takes a share itself, so a small batch starts no thread.
    let first = shares.next();
    #[expect(
        clippy::disallowed_methods,
        reason = "bindings may spawn; these threads end before the call does, so a fork never meets them"
    )]
    std::thread::scope(|scope| {
        for (keys, owners) in shares {
            scope.spawn(move || ring.owners(keys, owners));
        }
        if let Some((keys, owners)) = first {
            ring.owners(keys, owners);
        }
    });
}

fn threads() -> usize {
    // Cached, because `available_parallelism` reads files if control groups limit the processors. No Python
    // code runs in here, so `OnceLock` cannot deadlock.
    static THREADS: OnceLock<usize> = OnceLock::new();
    *THREADS.get_or_init(|| {
        std::thread::available_parallelism().map_or(1, |threads| threads.get().min(THREADS_MAX))
    })
}

/// The keys of a batch, independent of the Python objects from which they were read: other threads may change those
/// during the lookups, which run detached.
#[derive(Default)]
struct KeyBatch<'py> {
    /// The keys. They borrow from `full`, `open` and `kept`, so they must not outlive this batch.
    keys: Vec<RingKey<'static>>,
    /// Buffers with the texts of short keys, one after the other. No buffer grows beyond its capacity, so no text
    /// moves.
    full: Vec<Vec<u8>>,
    /// The buffer to which the next text is appended.
    open: Vec<u8>,
    /// The objects whose texts are too long to be copied.
    kept: Vec<Bound<'py, PyAny>>,
    /// Empty buffers from an earlier batch.
    spare: Vec<Vec<u8>>,
}

/// The allocations of the last batch, reused by the next one: page faults in new memory take longer than the lookups.
static MEMORY: Mutex<Option<Memories>> = Mutex::new(None);

/// Empty vectors for keys and for texts.
type Memories = (Vec<RingKey<'static>>, Vec<Vec<u8>>);

/// Maximum capacity that is kept for the next batch, in keys.
const MEMORY_KEYS_MAX: usize = 1 << 18;
/// Maximum capacity that is kept for the next batch, in bytes of text.
const MEMORY_TEXTS_MAX: usize = 1 << 23;

/// Maximum length in bytes of texts that are copied; of longer texts the object is kept. Copying a short text is
/// cheaper than keeping a reference, which has to be released at the end of the batch.
const COPIED_MAX: usize = 256;
/// Capacity in bytes of a buffer for texts.
const TEXTS: usize = 1 << 16;

impl<'py> KeyBatch<'py> {
    fn read(keys: &Bound<'py, PyAny>, wraps: bool) -> PyResult<Self> {
        let mut batch = Self::default();
        // If another batch holds the lock or has taken the memory, start with empty vectors instead of
        // waiting.
        if let Some((keys, spare)) = MEMORY.try_lock().ok().and_then(|mut memory| memory.take()) {
            (batch.keys, batch.spare) = (keys, spare);
        }
        if let Ok(list) = keys.cast::<PyList>() {
            batch.keys.reserve(list.len());
            list.iter().try_for_each(|item| batch.add(item, wraps))?;
            return Ok(batch);
        }
        // A text is iterable too, and would silently become one key for each character.
        if keys.is_instance_of::<PyString>() || keys.is_instance_of::<PyBytes>() {
            let kind = keys.get_type().name()?;
            return Err(PyTypeError::new_err(format!(
                "keys is one {kind}, not several keys; for one key call get"
            )));
        }
        if let Ok(buffer) = PyUntypedBuffer::get(keys)
            && batch.read_array(keys.py(), &buffer)?
        {
            return Ok(batch);
        }
        // Another iterable, or an array that `read_array` does not support: read its elements as Python
        // objects.
        let items = if keys.hasattr("tolist")? { keys.call_method0("tolist")? } else { keys.clone() };
        for item in items.try_iter()? {
            batch.add(item?, wraps)?;
        }
        Ok(batch)
    }

    fn keys(&self) -> &[RingKey<'_>] {
        &self.keys
    }

    /// Keeps the allocations for the next batch.
    fn recycle(self) {
        let Self { mut keys, full, open, mut spare, .. } = self;
        keys.clear();
        keys.shrink_to(MEMORY_KEYS_MAX);
        // Only buffers of the usual size are kept, so that their number bounds the memory.
        let used = full.into_iter().chain([open]).filter(|texts| texts.capacity() == TEXTS);
        spare.extend(used.map(|mut texts| {
            texts.clear();
            texts
        }));
        spare.truncate(MEMORY_TEXTS_MAX / TEXTS);
        if let Ok(mut memory) = MEMORY.try_lock() {
            *memory = Some((keys, spare));
        }
    }

    #[inline]
    fn add(&mut self, item: Bound<'py, PyAny>, wraps: bool) -> PyResult<()> {
        // A fast path for short strings, which nearly all keys are. It keeps the address and the length in
        // registers: writing a `RingKey` to memory in two halves and reading it back as a whole would double
        // the time.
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
                // SAFETY: the bytes belong to `item` or to `digits`, which are kept for as long as the keys; an
                // object stays where it is when the reference to it moves.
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
        // SAFETY: there was room, so the bytes stay where they are until this is dropped, keys and all.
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
        // Elements in another byte order are left to `tolist`, which converts them.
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

    /// Reads the texts of NumPy's `U` and `S` arrays. Returns `None` for other arrays, and if a text has no UTF-8 form.
    fn read_texts(&mut self, buffer: &PyUntypedBuffer) -> Option<()> {
        let format = buffer.format().to_bytes();
        let (&unit, digits) = format.split_last()?;
        let digits = if let [b'<' | b'>' | b'=' | b'@', digits @ ..] = digits { digits } else { digits };
        // In a buffer's format, `s` stands for bytes and `w` for code points of four bytes, each after their
        // count.
        if !digits.iter().all(u8::is_ascii_digit) || (unit != b'w' && unit != b's') {
            return None;
        }
        let (count, size) = (buffer.item_count(), buffer.item_size());
        let (mut keys, mut text) = (Vec::with_capacity(count), Vec::with_capacity(size));
        for i in 0..count {
            // SAFETY: `i` is below the one dimension's length, and an element has `size` bytes.
            let element = unsafe { std::slice::from_raw_parts(buffer.get_ptr(&[i]).cast::<u8>(), size) };
            text.clear();
            if unit == b's' {
                text.extend_from_slice(&element[..length_without_padding(element, 1)]);
            } else {
                let points = element[..length_without_padding(element, 4)].chunks_exact(4);
                let points = points.map(|point| u32::from_ne_bytes([point[0], point[1], point[2], point[3]]));
                // ASCII is its own UTF-8, so such a text needs no encoding.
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

/// Returns the length of an element without the zeros with which NumPy pads texts, and which it ignores when reading.
fn length_without_padding(element: &[u8], unit: usize) -> usize {
    let last = element.chunks_exact(unit).rposition(|unit| unit.iter().any(|&byte| byte != 0));
    last.map_or(0, |last| (last + 1) * unit)
}

/// Reads a key. It borrows from `item`, or from a new text that is stored in `kept`.
#[inline]
pub(in crate::bindings) fn read_key<'a, 'py: 'a>(
    item: &'a Bound<'py, PyAny>,
    wraps: bool,
    kept: &'a mut Option<Bound<'py, PyAny>>,
) -> PyResult<RingKey<'a>> {
    // The exact type check only compares addresses, so it comes before the call that also recognizes
    // subclasses.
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
    // SAFETY: any object may be asked whether it is an index.
    if unsafe { ffi::PyIndex_Check(item.as_ptr()) } == 0 {
        let kind = item.get_type().name()?;
        return Err(PyTypeError::new_err(format!("a key is str, bytes or int, not {kind}")));
    }
    let index = item.py().import("operator")?.call_method1("index", (item,))?;
    read_integer(&index, wraps, kept)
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
    // `int.__repr__` gives the digits also for a subclass that prints itself differently, such as an
    // `IntEnum`.
    let digits = kept.insert(integer.py().get_type::<PyInt>().call_method1("__repr__", (integer,))?);
    Ok(RingKey::Text(Bound::cast::<PyString>(digits)?.to_str()?.as_bytes()))
}

fn empty() -> PyErr {
    EmptyRingError::new_err("the ring has no nodes; add one with add_node")
}

fn without_numpy(py: Python<'_>, cause: PyErr) -> PyErr {
    if !cause.is_instance_of::<PyModuleNotFoundError>(py) {
        return cause;
    }
    let error = PyModuleNotFoundError::new_err(
        "get_many_indices answers with a NumPy array, and NumPy is not installed: pip install numpy, or call get_many",
    );
    error.set_cause(py, Some(cause));
    error
}

/// Returns the Python exception for an error of a ring.
fn refused(py: Python<'_>, error: &RingError, node: Option<&Bound<'_, PyAny>>) -> PyErr {
    match (error, node) {
        (RingError::UnknownName { .. }, Some(node)) => {
            unknown(py, &error.to_string(), node).unwrap_or_else(|error| error)
        }
        (RingError::NotHeld { .. }, _) => RequestError::new_err(error.to_string()),
        _ => ConfigError::new_err(error.to_string()),
    }
}

fn unknown(py: Python<'_>, message: &str, node: &Bound<'_, PyAny>) -> PyResult<PyErr> {
    let fields = PyDict::new(py);
    fields.set_item("node", node)?;
    Ok(PyErr::from_value(py.get_type::<UnknownNodeError>().call((message,), Some(&fields))?))
}
