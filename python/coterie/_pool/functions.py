"""Pickling of functions and arguments for workers, and of their results.

Functions and classes that a worker can import are pickled by name. Those that it cannot import (a lambda, a
closure, or a definition that the worker's ``__main__`` lacks) are pickled by value, with cloudpickle.
"""

from __future__ import annotations

import contextlib
import copyreg
import functools
import io
import pickle
import sys
from collections.abc import Callable
from multiprocessing.reduction import ForkingPickler
from types import BuiltinFunctionType, FunctionType, ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any, Literal, cast

from coterie._base.borrowed import stdlib
from coterie._coterie import PoolCore, PoolEncoder, pool_decode
from coterie._pool import mapped_files
from coterie._pool.failures import tblib_reducers
from coterie._pool.reductions import Rules, is_value
from coterie._pool.shared_copies import SharedCopies, load
from coterie._pool.side_effects import SentDescriptors, SideEffectError, Transfer, refusing_reducers
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.reducing import CLUSTER_REDUCERS, Reduced, Reducers, Take, UnpickledAsCall

if TYPE_CHECKING:
    from coterie._pool.shared_copies import Array

loads = pickle.loads
# The minimum size in bytes of a buffer that is placed in shared memory. Smaller buffers are faster to copy.
_THRESHOLD = PoolCore.threshold()

_ViewTest = Callable[[memoryview], bool]
# A user's function.
Function = Callable[..., object]
# The pickle of a function, and the shared buffers that it refers to.
Definition = tuple[bytes, list[memoryview]]

# How an item is passed to the function: as the only argument, as all positional arguments, or as a pair of
# positional and keyword arguments.
CallStyle = Literal["one", "star", "call"]
ONE: CallStyle = "one"
STAR: CallStyle = "star"
CALL: CallStyle = "call"
# How many bytes at the start of a pickle are searched for a reference to `__main__`.
_SEARCHED_BYTES = 1 << 16
# A task cannot change these objects in a way that a later item of its chunk should see.
_UNCHANGING = (FunctionType, BuiltinFunctionType, type, ModuleType, tuple, frozenset)


def call_with(function: Function, style: CallStyle, item: Any) -> object:
    """Call a function with an item, as a worker does."""
    if style == ONE:
        return function(item)
    args, kwds = (item, {}) if style == STAR else item
    return function(*args, **kwds)


def dump_by_value(
    thing: object, main: WorkerNamespace, take: Take | None = None, reducers: Reducers | None = None
) -> bytes:
    """Pickle an object with cloudpickle, for the receiver that `main` describes."""
    file = io.BytesIO()
    _cloudpickler(file, main, take, reducers or {}).dump(thing)
    return file.getvalue()


def dump_reusable(thing: object, main: WorkerNamespace, *, maps_files: bool = False) -> bytes:
    """Pickle an object by value, to be loaded any number of times. Raise `SideEffectError` if that is impossible."""
    arrays = mapped_files.array_reducers(mapped_files.reduce_array) if maps_files else {}
    return dump_by_value(thing, main, reducers=arrays | refusing_reducers())


def _cloudpickler(
    file: io.BytesIO, main: WorkerNamespace, take: Take | None, reducers: Reducers
) -> pickle.Pickler:
    from coterie._serialization import by_value  # cloudpickle loads slowly

    return by_value.Pickler(file, main, take, _extra_reducers(reducers))


class _Pickler(ForkingPickler):
    """Pickles by name, as multiprocessing does, and takes large buffers out of band."""

    def __init__(self, file: io.BytesIO, take: Take | None, reducers: Reducers) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL, True, take)
        self.dispatch_table = {**copyreg.dispatch_table, **_extra_reducers(reducers)}


def dump_by_name(thing: object, take: Take | None = None, reducers: Reducers | None = None) -> memoryview:
    """Pickle an object as multiprocessing does."""
    file = io.BytesIO()
    _Pickler(file, take, reducers or {}).dump(thing)
    return file.getbuffer()


def _extra_reducers(reducers: Reducers) -> Reducers:
    """Return `reducers` together with those of multiprocessing and of a cluster, and those for tblib's exceptions."""
    errors = tblib_reducers() if sys.modules.get("tblib") is not None else {}
    return {**errors, **stdlib.REDUCERS, **CLUSTER_REDUCERS, **reducers}


class LeftOut:
    """Takes buffers out of a pickle, and collects them in `views`."""

    __slots__ = ("_share", "_wanted", "views")

    def __init__(
        self, wanted: _ViewTest, share: Callable[[memoryview], memoryview] = lambda view: view
    ) -> None:
        self._wanted = wanted
        self._share = share
        self.views: list[memoryview] = []

    def __call__(self, buffer: pickle.PickleBuffer) -> bool:
        """Return whether the buffer stays in the pickle."""
        try:
            view = self._share(buffer.raw())
        except BufferError:  # the buffer is not contiguous
            return True
        if not self._wanted(view):
            return True
        self.views.append(view)
        return False


def is_large(view: memoryview) -> bool:
    """Return whether a buffer is sent separately, through shared memory."""
    return view.nbytes >= _THRESHOLD


class Dumper:
    """Pickles objects for workers or for the pool's process. `main` says which functions the receiver knows.

    Large buffers are taken out of the pickle, so that they are copied only once; with `copies`, an array
    that is sent repeatedly is copied once for all calls. Arrays arrive writable, even if they are read-only
    here. Only the results of `Pool.share` stay read-only, because all processes share their memory.

    `copies` is given for workers on this machine. They also get memory maps as files: see `mapped_files`. Results hold
    copies instead, because the program or the next task may overwrite the file.
    """

    def __init__(
        self,
        main: WorkerNamespace,
        is_shared: _ViewTest = lambda _: False,
        copies: SharedCopies | None = None,
    ) -> None:
        self.main = main
        self._is_shared = is_shared
        self.copies = copies
        self.descriptors = SentDescriptors()
        by_value = functools.partial(dump_reusable, main=main, maps_files=copies is not None)
        #: The rules by which the core encodes items and results. It calls this object for those that need pickle.
        self.rules = Rules(main, by_value, self._reduce_array, self._reduce_view, self._take)
        #: Rules for looking at the parts of an object. They put nothing into shared memory.
        self.scanning_rules = Rules(
            main, by_value, _reduce_to_objects, self._reduce_view, pickle.PickleBuffer.raw, is_scan=True
        )
        self._function_rules = Rules(main, by_value, self._share_array, self._reduce_view, self._take_shared)

    def __call__(self, thing: object) -> Any:
        """Return the pickle of `thing`, or a pair of the pickle and its large buffers if it has any.

        Objects that `pickle` cannot pickle are tried with cloudpickle.
        """
        with Transfer(self.descriptors, thing) as transferring:
            return self._dump_object(thing, self._reducers(self._reduce_array) | transferring)

    def _dump_object(self, thing: object, reducers: Reducers) -> Any:
        left_out = LeftOut(is_large, self._share)
        pickled: bytes | memoryview | None
        try:
            pickled = by_name = dump_by_name(thing, left_out, reducers)
        except Exception:
            # The failed attempt may have collected buffers that the next pickle does not refer to.
            left_out.views.clear()
            try:
                pickled = dump_by_value(thing, self.main, left_out, reducers)
            except Exception:
                if isinstance(thing, FunctionType) and not self.main.is_pool:
                    # Raise cloudpickle's error. Unlike pickle's, it names the unpicklable object in the function.
                    raise
                pickled = None
            if pickled is None:
                raise
        else:
            if not self.main.is_pool and b"__main__" in bytes(by_name[:_SEARCHED_BYTES]):
                # The pickle refers to ``__main__`` by name, perhaps to a class that workers do not have.
                again = LeftOut(is_large, self._share)
                # Pickling by value may fail, for example if a function's globals include a lock. In that case
                # keep the first pickle, which may still work.
                with contextlib.suppress(Exception):
                    pickled = dump_by_value(thing, self.main, again, reducers)
                    left_out = again
        return (pickled, left_out.views) if left_out.views else pickled

    def _share(self, view: memoryview, *, at_once: bool = False) -> memoryview:
        return view if self.copies is None else self.copies.share_view(view, at_once=at_once)

    def _take(self, buffer: pickle.PickleBuffer) -> memoryview:
        return self._share(buffer.raw())

    def _take_shared(self, buffer: pickle.PickleBuffer) -> memoryview | None:
        view = self._share(buffer.raw(), at_once=True)
        return view if self._is_shared(view) else None

    def encode(self, function: object, parts: dict[int, object] | None = None) -> Definition | None:
        """Return the definition of a function for workers on this machine; None if it needs `function`.

        The function's mutable objects are added to `parts`, by their `id`.
        """
        encoded = PoolEncoder(self._function_rules).encode(function, parts)
        if encoded is None:
            return None
        message, views = encoded
        if self.copies is not None and (shared := self.copies.of_function(message)) is not None:
            return dump_call(pool_decode, shared, *views)
        return dump_call(pool_decode, message, *views)

    def chunk(self, chunk: object) -> Definition:
        """Return the definition of a function that holds the items of a chunk."""
        with contextlib.nullcontext() if self.copies is None else self.copies.only_for_chunks():
            return self.encode(chunk) or self.function(chunk)

    def function(self, function: object) -> Definition:
        """Pickle a function for a receiver that loads it once."""
        with Transfer(self.descriptors) as transferring:
            return self._dump_function(function, transferring)

    def reusable_function(self, function: object) -> Definition | None:
        """Pickle a function that may be loaded any number of times; return None if pickling it has side effects."""
        try:
            return self._dump_function(function, refusing_reducers())
        except SideEffectError:
            return None

    def _dump_function(self, function: object, for_side_effects: Reducers) -> Definition:
        left_out = LeftOut(self._is_shared, functools.partial(self._share, at_once=True))
        reducers = self._reducers(self._share_array) | for_side_effects
        try:
            pickled = bytes(dump_by_name(function, left_out, reducers))
        except SideEffectError:
            raise
        except Exception:  # noqa: BLE001 - cloudpickle's error says what the function holds
            # This placeholder triggers the attempt to pickle by value below.
            pickled = b"__main__"
        if b"__main__" in pickled[:_SEARCHED_BYTES]:
            left_out.views.clear()
            try:
                pickled = dump_by_value(function, self.main, left_out, reducers)
            except SideEffectError:
                raise
            except Exception as error:
                if isinstance(function, FunctionType):
                    self._name_variables(error, function)
                raise
        if self.copies is not None and (shared := self.copies.of_function(pickled)) is not None:
            return dump_call(load, shared, *left_out.views)
        return pickled, left_out.views

    def _name_variables(self, error: Exception, function: FunctionType) -> None:
        """Add a note to an error for each variable of a function that cannot be pickled."""
        import inspect  # it loads slowly

        reducers = self._reducers(self._reduce_array) | refusing_reducers()
        used = inspect.getclosurevars(function)
        for name, value in {**used.nonlocals, **used.globals}.items():
            try:
                dump_by_value(value, self.main, LeftOut(is_large), reducers)
            except SideEffectError:
                pass
            except Exception:  # noqa: BLE001 - whatever a user's class raises
                error.add_note(
                    f"{name!r}, which the function uses, cannot be sent to a worker: make it inside of the function, or in "
                    "the initializer of a pool"
                )

    def needs_pickle(self, thing: object) -> bool:
        """Return whether the encoder declines an object, as it does one that holds a lambda."""
        return PoolEncoder(self.scanning_rules).encode(thing) is None

    def parts(self, thing: object) -> dict[int, object]:
        """Return the mutable objects in `thing` by their `id`, or an empty dict if it cannot be pickled.

        Raises `SideEffectError` if only a reducer with side effects could tell.
        """
        parts: dict[int, object] = {}
        if PoolEncoder(self.scanning_rules).encode(thing, parts) is not None:
            return parts
        # Only the pickler's memo is needed, so use a file that discards all bytes.
        file = cast("io.BytesIO", SimpleNamespace(write=len))

        def take(_: object) -> bool:
            return False

        reducers = mapped_files.array_reducers(_reduce_to_objects) | refusing_reducers()
        make: Callable[[], pickle.Pickler]
        for make in (
            lambda: _Pickler(file, take, reducers),
            lambda: _cloudpickler(file, self.main, take, reducers),
        ):
            pickler = make()
            try:
                pickler.dump(thing)
            except SideEffectError:
                raise
            except Exception:  # noqa: BLE001, S112 - whatever a user's class raises
                continue
            # The memo holds each object that the pickler has seen and might have to refer to again.
            return {address: part for address, (_, part) in pickler.memo.copy().items() if _is_mutable(part)}
        return {}

    def parted(self, thing: object) -> tuple[memoryview, list[memoryview], bool]:
        """Return the pickle of `thing`, all buffers that can be taken out of it, and whether it refers to mapped files."""
        left_out = LeftOut(lambda view: view.nbytes > 0)
        has_files = False

        def reduce(array: Array) -> Reduced:
            nonlocal has_files
            numpy = sys.modules["numpy"]
            mapped = mapped_files.backing_map(array) if type(array) is numpy.memmap else None
            reduced = None if mapped is None else mapped_files.reduce_to_file(array, mapped)
            has_files |= reduced is not None
            return reduced or _reduce_whole(numpy.asarray(array))

        with Transfer(self.descriptors) as transferring:
            pickled = dump_by_name(thing, left_out, self._reducers(reduce) | transferring)
        return pickled, left_out.views, has_files

    def _reducers(self, reduce_array: Callable[[Array], Reduced]) -> Reducers:
        """Return the reducers for a pickler. The one for NumPy arrays is included once NumPy is loaded."""
        reducers: Reducers = {memoryview: self._reduce_view}
        reducers |= mapped_files.array_reducers(reduce_array)
        return {kind: reduce for kind, reduce in reducers.items() if kind not in stdlib.REDUCERS}

    def _share_array(self, array: Array) -> Reduced:
        """Reduce an array of a function, which is likely to be called repeatedly. So share it the first time."""
        return self._reduce_array(array, at_once=True)

    def _reduce_array(self, array: Array, at_once: bool = False, is_copied: bool = False) -> Reduced:  # noqa: PLR0911 - one for each kind of array
        is_memmap = type(array).__name__ == "memmap"
        # The base of a view of a memory map has a base itself. Asking that first keeps the rows of an array fast.
        may_be_mapped = is_memmap or getattr(array.base, "base", None) is not None
        if may_be_mapped and not is_copied and (reduced := self._reduce_mapped(array, at_once)):
            return reduced
        if is_memmap:
            return array.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        dtype = array.dtype
        flags = array.flags
        has_buffer = dtype.kind in "biufc" or not (dtype.hasobject or _has_dates(dtype))
        if not flags.forc and _is_permuted(array):
            # Its layout in the receiver depends on NumPy's version and on the protocol, so use multiprocessing's.
            writable = array if flags.writeable else array.copy(order="K")
            return writable.__reduce_ex__(pickle.DEFAULT_PROTOCOL)
        is_fixed = not flags.writeable and has_buffer and flags.forc
        if is_fixed and self._is_shared(pickle.PickleBuffer(array).raw()):
            return array.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        # NumPy's own reducer takes three times as long for a small array. `fnc` means Fortran's order.
        if has_buffer and 0 < array.nbytes < _THRESHOLD and not flags.fnc:
            return type(array), (array.shape, dtype, bytearray(array.tobytes()))
        if dtype.kind in "mM":
            return _reduce_dates(array)
        if self.copies is not None and (shared := self.copies.reduce_array(array, at_once=at_once)):
            return shared
        return _reduce_writable(array) if is_fixed else array.__reduce_ex__(pickle.HIGHEST_PROTOCOL)

    def _reduce_mapped(self, array: Array, at_once: bool) -> Reduced | None:
        if self.copies is None or (mapped := mapped_files.backing_map(array)) is None:
            return None
        return mapped_files.reduce_mapped(
            array, mapped, lambda plain: self._reduce_array(plain, at_once, True)
        )

    def _reduce_view(self, view: memoryview) -> Reduced:
        # Also accept a buffer from the shared memory of another pool, or of an earlier notebook cell's
        # workers. Such a buffer is copied.
        is_shared = type(view.obj).__name__ == "PoolBuffer" and view.readonly
        if not view.c_contiguous or not (is_shared or self._is_shared(view)):
            raise TypeError("cannot pickle 'memoryview' object")
        return memoryview, (pickle.PickleBuffer(view),)


def dump_call(function: Function, message: bytes | memoryview, *views: memoryview) -> Definition:
    """Pickle the call that rebuilds a function from its message. Views stay out of the pickle, and are returned."""
    arguments = (message, *views)
    call = UnpickledAsCall(
        function, *(each if type(each) is bytes else pickle.PickleBuffer(each) for each in arguments)
    )
    pickled = pickle.dumps(call, pickle.HIGHEST_PROTOCOL, buffer_callback=lambda _: False)
    return pickled, [each for each in arguments if isinstance(each, memoryview)]


def _is_mutable(thing: object) -> bool:
    return not isinstance(thing, _UNCHANGING) and not is_value(cast("type", type(thing)))


def _has_dates(dtype: Any) -> bool:
    """Return whether a dtype or one of its fields holds dates or time spans, for which NumPy exposes no buffer."""
    if dtype.names is None:
        return dtype.kind in "mM"
    return any(_has_dates(dtype[name].base) for name in dtype.names)


def _is_permuted(array: Array) -> bool:
    """Return whether an array that is not contiguous would be so with its axes in another order."""
    if array.ndim < 3:
        return False
    axes = sorted(range(array.ndim), key=array.strides.__getitem__)
    return array.transpose(axes).flags.f_contiguous


def _reduce_to_objects(array: Array) -> Reduced:
    """Reduce a NumPy array to the Python objects that it holds, and leave out its other data."""
    return array.__reduce__() if array.dtype.hasobject else (tuple, ())


def _reduce_writable(array: Array) -> Reduced:
    """Reduce a read-only array so that the receiver's copy is writable."""
    if array.nbytes < _THRESHOLD:
        return array.__reduce_ex__(4)  # this protocol has no out-of-band buffers, which stay read-only
    return array.copy(order="A").__reduce_ex__(pickle.HIGHEST_PROTOCOL)


def _reduce_whole(array: Array) -> Reduced:
    """Reduce a NumPy array so that its buffer can be taken out of the pickle, if it has one at all."""
    if array.dtype.kind in "mM":
        return _reduce_dates(array)
    whole = array if array.flags.forc else array.copy()
    return whole.__reduce_ex__(pickle.HIGHEST_PROTOCOL)


def _reduce_dates(array: Array) -> Reduced:
    """Reduce an array of dates or time spans, which exposes no buffer, as an array of integers."""
    return type(array).view, (array.view("i8"), array.dtype)
