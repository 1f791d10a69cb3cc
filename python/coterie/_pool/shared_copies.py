"""Keeps a single copy of large data in the pool's shared memory when several calls use that data.

Each call sees the data through its own copy-on-write mapping. So calls do not see each other's changes, and a retry
starts from unchanged arguments.

A copy is kept at most until the pool has no unfinished calls. It is reused for a later call only if its bytes still
match the buffer, because two different arrays may have had the same address.
"""

from __future__ import annotations

import contextlib
import mmap
import pickle
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Iterator
from typing import TYPE_CHECKING, Any, TypeAlias

from coterie._base.system import libraries, workers
from coterie._coterie import PoolCore
from coterie._serialization.reducing import Reduced, UnpickledAsCall

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Array: TypeAlias = NDArray[Any]

# The minimum size of a shared buffer, in bytes. Smaller buffers are faster to copy than to map.
_LARGE = 1 << 20
# The number of bytes that are sampled from a buffer, to distinguish it from an earlier buffer at the same address.
_SAMPLE = 1024
# How many copies outlive their arrays. An object may create equal temporary arrays each time that it is pickled.
_ORPHANS_MAX = 8
# In a worker: the descriptor of the pool's shared memory.
memory_file = -1

# A buffer's address, its length and a sample of its bytes.
Key = tuple[int, int, bytes]


class SharedCopies:
    """The copies of this process's buffers in a pool's shared memory."""

    def __init__(self, core: Callable[[], PoolCore | None]) -> None:
        self._core = core
        self._is_kept = False
        # The shared copy of each buffer. The value is None for a buffer that has been sent only once, because the
        # first call gets a private copy instead.
        self._arrays: dict[Key, memoryview | None] = {}
        # For each copy, the array that owned the buffer when the two were last compared.
        self._owners: dict[Key, weakref.ref[Array]] = {}
        # The last large pickle of a function, and its copy.
        self._function: tuple[bytes, memoryview] | None = None
        # The buffers that the previous chunk of a map used.
        self._of_last_chunk: set[Key] = set()
        # For each thread in an `unchanged` block: the buffers known to match their copies, and the buffers sent so far.
        self._scopes: dict[int, tuple[Collection[Key], set[Key]]] = {}

    @contextlib.contextmanager
    def unchanged(self, known: Collection[Key] = ()) -> Iterator[set[Key]]:
        """Inside the ``with`` block, compare each array with its copy only once, and skip those in `known`.

        This is meant for the arguments of calls that are queued together, which the program must not change in the
        meantime. The context manager yields the set of buffers that are sent in the block.
        """
        thread = threading.get_ident()
        before = self._scopes.get(thread)
        self._scopes[thread] = known, set()
        try:
            yield self._scopes[thread][1]
        finally:
            if before is None:
                del self._scopes[thread]
            else:
                self._scopes[thread] = before

    @contextlib.contextmanager
    def only_for_chunks(self) -> Iterator[None]:
        """Send a chunk in the ``with`` block, then drop the copies that only the previous chunk used."""
        _, compared = self._scopes.get(threading.get_ident(), ((), set()))
        with self.unchanged(compared) as sent:
            yield
        compared |= sent
        for key in self._of_last_chunk - sent:
            self._arrays.pop(key, None)
        self._of_last_chunk = sent

    def keep(self, kept: bool) -> None:
        """Set whether copies are kept for later calls even while the pool has no unfinished call."""
        self._is_kept = kept
        self.release()

    def release(self, *, at_once: bool = False) -> None:
        """Drop all copies if the pool has no unfinished call, or if `at_once`. Calls keep the copies that they use."""
        # This method runs for every result, so it reads the core's statistics only if there is a copy to drop.
        if self._is_kept or (not self._arrays and self._function is None):
            return
        core = self._core()
        if at_once or core is None or core.statistics()["waiting"] == 0:
            self._arrays = {}
            self._owners = {}
            self._function = None

    def reduce_array(self, array: Array, *, at_once: bool = False) -> Reduced | None:
        """Reduce a NumPy array to a reference to its shared copy; return None if it is not shared.

        An array that is sent for the first time is shared only if `at_once` is true. Most arrays are sent only once,
        and the worker can then own the memory.
        """
        if array.nbytes < _LARGE or array.dtype.hasobject:
            return None
        order = "F" if array.flags.fnc else "C"
        in_order = array.T if order == "F" else array
        sample = in_order.flat[:: max(1, array.nbytes // _SAMPLE)].tobytes()
        # A non-contiguous array also needs its layout in the key, because other views of the same memory have different
        # elements.
        if not array.flags.forc:
            sample += repr((array.shape, array.strides)).encode()
        key = (array.__array_interface__["data"][0], array.nbytes, sample)
        owner = array
        ndarray = sys.modules["numpy"].ndarray
        while isinstance(owner.base, ndarray):
            owner = owner.base
        # `ravel` copies an array that is not contiguous.
        copy = self._copy(key, lambda: in_order.ravel().view("u1").data, owner, at_once=at_once)
        if copy is None:
            return None
        buffer = UnpickledAsCall(map_privately, pickle.PickleBuffer(copy))
        return ndarray, (array.shape, array.dtype, buffer, 0, None, order)

    def share_view(self, view: memoryview, *, at_once: bool = False) -> memoryview:
        """Return the shared copy of a large read-only buffer, such as Arrow's. Return other buffers unchanged."""
        if not view.readonly or view.nbytes < _LARGE or sys.modules.get("numpy") is None:
            return view
        core = self._core()
        if core is None or core.is_placed(view):
            return view
        key = (_address(view), view.nbytes, bytes(view[:: view.nbytes // _SAMPLE]))
        return self._copy(key, lambda: view, None, at_once=at_once) or view

    def _copy(
        self, key: Key, read: Callable[[], memoryview], owner: Array | None, *, at_once: bool
    ) -> memoryview | None:
        """Return the shared copy of the bytes that `read` returns; None if they are not shared."""
        # When a buffer is first seen, only record its key. It is shared if it is sent again.
        if key not in self._arrays and not at_once:
            self._arrays[key] = None
            return None
        copy = self._arrays.get(key)
        scope = self._scopes.get(threading.get_ident())
        is_known = scope is not None and (key in scope[0] or key in scope[1])
        # The key holds only a sample of the bytes, and a new array may have the address of a freed one. So a copy is
        # reused only after a full comparison with the memory of this very owner.
        compared = self._owners.get(key)
        if copy is None or not is_known or owner is None or compared is None or compared() is not owner:
            view = read()
            if copy is None or not _is_same(view, copy):
                self._drop_orphans()
                copy = self._place(view)
            if copy is None:
                return None
            self._arrays[key] = copy
            if owner is None:
                self._owners.pop(key, None)
            else:
                self._owners[key] = weakref.ref(owner)
        if scope is not None:
            scope[1].add(key)
        return copy

    def _drop_orphans(self) -> None:
        """Drop the copies of arrays that were freed, except for the latest ones."""
        orphans = [key for key, owner in self._owners.copy().items() if owner() is None]
        for key in orphans[:-_ORPHANS_MAX]:
            self._owners.pop(key, None)
            self._arrays.pop(key, None)

    def of_function(self, body: bytes) -> memoryview | None:
        """Return a shared copy of an encoded function, if it is large.

        This lets calls of the same bound method share one copy, although its object is encoded again for each call.
        """
        if len(body) < PoolCore.threshold():
            return None
        last = self._function
        if last is None or last[0] != body:
            copy = self._place(memoryview(body))
            if copy is None:
                return None
            last = body, copy
            self._function = last
        return last[1]

    def _place(self, view: memoryview) -> memoryview | None:
        core = self._core()
        return None if core is None else core.place(view)


def _is_same(view: memoryview, copy: memoryview) -> bool:
    """Return whether a copy has the same bytes as the buffer."""
    import ctypes  # NumPy has loaded it already

    compare = libraries.c_library().memcmp  # Unlike a comparison in Python, `memcmp` lets other threads run.
    compare.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t]
    return bool(compare(_address(view), _address(copy), view.nbytes) == 0)


def _address(view: memoryview) -> int:
    return int(sys.modules["numpy"].frombuffer(view, "u1").__array_interface__["data"][0])


def load(body: bytes | memoryview, *buffers: object) -> object:
    """Unpickle an object whose buffers were taken out of its pickle."""
    return pickle.loads(body, buffers=buffers)


class _PrivateMapping(mmap.mmap):
    """A copy-on-write mapping of shared memory."""

    # This reference keeps the pool from reusing the memory while it is mapped.
    shared: memoryview


def map_privately(shared: memoryview) -> mmap.mmap | bytearray:
    """Return a writable buffer with the bytes of shared memory; a page is copied when it is first written to."""
    offset = getattr(memoryview(shared).obj, "file_offset", None)
    if offset is None or not workers.CAN_COPY_ON_WRITE:
        return bytearray(shared)
    try:
        mapping = _PrivateMapping(memory_file, len(shared), access=mmap.ACCESS_COPY, offset=offset)
    except (OSError, ValueError):  # pages are larger than the pool's units of memory
        return bytearray(shared)
    mapping.shared = shared
    return mapping
