"""Notices whether a value has changed, without copying it and without running any of its code."""

from __future__ import annotations

import functools
import io
import itertools
import math
import pickle
import sys
import weakref
import zlib
from collections import deque
from collections.abc import Callable
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType
from typing import Any

from coterie._base.inspection.objects import list_slots, read_namespace, stored_attributes
from coterie._base.inspection.origins import is_standard, is_user_code
from coterie._serialization import introspection
from coterie._serialization.reducing import Reduced, is_shared

#: The types whose values never change.
ATOMS = frozenset({bool, bytes, complex, float, int, str, type(None)})
# A fingerprint covers this many bytes of plain data and this many other objects. The rest is not compared.
_BYTES_MAX = 1 << 16
_OBJECTS_MAX = 1000
# An array that has more than `_BYTES_MAX` bytes is compared by about this many evenly spaced elements. So is a long
# container inside a large value.
_SAMPLE = 128
# A single call does not compare the contents of a value with more objects than this, which takes longer than the call.
_OBJECTS_OF_SMALL = 50
# The standard library's classes that hold the program's values: as items or arguments, and as attributes.
_HOLDERS = (
    bytearray,
    deque,
    dict,
    frozenset,
    list,
    set,
    tuple,
    functools.partial,
    MethodType,
    introspection.Cached,
)
# The attributes in which pandas's own kinds of columns, such as dates and text, keep their data.
_COLUMN_DATA = ("_ndarray", "_data", "_mask", "_pa_array")
_IMMUTABLE: tuple[Any, ...] = (*ATOMS, type(...), ModuleType)
_RECORDS = ("types.SimpleNamespace", "argparse.Namespace")
_GENERATORS = (("random", "Random"), ("numpy.random", "Generator"), ("numpy.random", "RandomState"))


class Fingerprint:
    """The identity and the contents of a value at one time."""

    def __init__(self, value: object) -> None:
        self._value = _reference(value)
        self._kind = type(value)
        contents = Contents(value)
        self.contents = contents
        # While these objects live, no other object can have one of their addresses.
        self._identified = [_reference(each) for each in contents.identified]
        contents.identified.clear()

    def matches(self, value: object, *, is_thorough: bool) -> bool:
        """Return whether `value` is unchanged. Unless `is_thorough`, a large value is compared only by its length."""
        earlier = self._value()
        if type(value) is not self._kind:
            return False
        if self._kind in ATOMS:
            return earlier is value or earlier == value
        if earlier is not value or self.contents.length != _length(value):
            return False
        if self.contents.is_opaque or (self.contents.is_large and not is_thorough):
            return True
        if any(each() is None for each in self._identified):
            return False
        return Contents(value).data == self.contents.data

    def compute_checksum(self) -> int:
        """Return a checksum of all that the value holds now. It is 0 if the value is nested too deeply for that."""
        contents = _WholeContents(self._value())
        return contents.checksum if contents.is_complete else 0


def _reference(value: object) -> Callable[[], object]:
    """Return a weak reference if possible. A strong one would keep a file open, or a large array in memory."""
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value


class Contents:
    """What a value consists of."""

    _objects_max: float = _OBJECTS_MAX
    _items_max: float = _BYTES_MAX

    def __init__(self, value: object) -> None:
        self.data = bytearray()
        #: Whether `data` leaves out a part of the value.
        self.is_sampled = False
        self.length = _length(value)
        self.is_large = False
        #: The program's own functions, classes and modules that the value refers to.
        self.code: list[Any] = []
        self.generators: list[object] = []
        #: The addresses of arrays whose memory is shared between processes. Writes to a copy of one would be lost.
        self.shared_arrays: set[int] = set()
        #: Whether it has a text file, which cloudpickle would turn into a copy in memory.
        self.has_file = False
        #: The objects for which `data` has only an address.
        self.identified: list[object] = []
        #: Whether the value has nothing to compare but its identity.
        self.is_opaque = issubclass(type(value), (FunctionType, type, ModuleType)) or _is_opaque(type(value))
        self._count = 0
        self._end = _BYTES_MAX
        self._shortens = False
        if type(value) not in ATOMS:
            self._read(value)

    def _read(self, value: object) -> None:
        if not self._walk(value):
            # Walk again with samples of the long parts, so that they do not hide the small ones that follow them.
            self.is_large = self.is_sampled = True
            self._shortens = True
            self._count = 0
            self._end = len(self.data) + _BYTES_MAX
            self._walk(value)
        self.is_large |= self._count > _OBJECTS_OF_SMALL

    def _walk(self, value: object) -> bool:
        """Add a value to `data`, and return whether all of it has fit."""
        try:
            _Walker(self).dump(_shortened(value) if self._shortens else value)
        except Exception:  # noqa: BLE001 - the value is too long or too deep, or another thread is changing it
            return False
        return True

    def write(self, data: bytes) -> None:
        """Take the next bytes from the pickler."""
        self.data += memoryview(data)[:_BYTES_MAX]
        if len(self.data) >= self._end:
            raise OverflowError

    def state_of(self, thing: Any) -> object:
        """Return what is compared of an object that is not plain data."""
        self._count += 1
        kind = type(thing)
        if self._count > self._objects_max:
            self.is_sampled = True
            return None
        if issubclass(kind, (FunctionType, type, ModuleType)):
            if is_user_code(thing):
                self.code.append(thing)
            return self._address(thing), *(introspection.wrapped(thing) if kind is FunctionType else ())
        if issubclass(kind, (functools.partial, MethodType, introspection.Cached)):
            return *introspection.held(thing), getattr(thing, "__func__", None)
        if issubclass(kind, getattr(sys.modules.get("numpy"), "ndarray", ())):
            return self._elements(thing)
        if is_generator(thing):
            self.generators.append(thing)
            return self._address(thing)
        self.has_file |= kind is io.TextIOWrapper
        state = kind, self._read_items(thing), read_attributes(thing) or self._address(thing)
        return _shortened(state) if self._shortens else state

    def _read_items(self, thing: Any) -> object:
        """Return the items of a subclass of a built-in container, such as a `defaultdict`."""
        base: Any
        for base in (dict, list, tuple, set, deque):
            if issubclass(type(thing), base):
                if base.__len__(thing) < self._items_max:
                    return dict.copy(thing) if base is dict else list(base.__iter__(thing))
                self.is_sampled = True
                return base.__len__(thing)
        return None

    def _address(self, thing: object) -> int:
        self.identified.append(thing)
        return id(thing)

    def _elements(self, array: Any) -> object:
        if is_shared(array):
            self.shared_arrays.add(id(array))
            return self._address(array)
        return self._read_array(sys.modules["numpy"].asarray(array))

    def _read_array(self, plain: Any) -> object:
        if plain.nbytes <= _BYTES_MAX:
            return plain.shape, hash(plain.tobytes())
        self.is_sampled = True
        # A step that is coprime to the size does not keep to some of a table's columns.
        steps = itertools.count(plain.size // _SAMPLE + 1)
        step = next(each for each in steps if math.gcd(each, plain.size) == 1)
        return plain.shape, hash(plain.flat[::step].tobytes())


class _WholeContents(Contents):
    """Reads all of a value, and keeps only a checksum."""

    _objects_max = _items_max = math.inf
    checksum = 0
    is_complete = False

    def _read(self, value: object) -> None:
        # By the address of a class: whether the ``__dict__`` of its instances is all that they hold.
        self._is_record: dict[int, bool] = {}
        self.is_complete = self._walk(value)

    def state_of(self, thing: Any) -> object:
        kind = type(thing)
        if id(kind) not in self._is_record:
            self._is_record[id(kind)] = all(map(is_user_code, kind.__mro__[:-1])) and not list_slots(kind)
        if self._is_record[id(kind)]:
            return id(kind), read_namespace(thing) or id(thing)
        return super().state_of(thing)

    def write(self, data: bytes) -> None:
        self.checksum = zlib.crc32(data, self.checksum)

    def _read_array(self, plain: Any) -> object:
        if plain.dtype.hasobject:
            return plain.tolist()
        if plain.flags.forc:
            self.write(plain.ravel("K").view("u1"))
        elif (owner := _find_owner(plain)).nbytes < plain.nbytes and not owner.dtype.hasobject:
            self._read_array(owner)  # the elements overlap, as in a broadcast or in sliding windows
        else:
            for part in sys.modules["numpy"].nditer(
                plain, ["external_loop", "buffered"], buffersize=_BYTES_MAX
            ):
                self.write(part.tobytes())
        return plain.shape, plain.strides


class _PlainContents(Contents):
    """Reads a small value that consists of numbers, text and built-in containers, and gives up at anything else."""

    is_complete = False

    def _read(self, value: object) -> None:
        self.is_complete = self._walk(value)

    def state_of(self, thing: Any) -> object:
        raise TypeError(type(thing))


def _find_owner(view: Any) -> Any:
    """Return the array whose memory a view shows. NumPy's stride tricks put an object of their own in between."""
    owner = base = view
    while (base := getattr(base, "base", None)) is not None:
        if type(base) is type(view):
            owner = base
    return owner


class _Walker(pickle.Pickler):
    """Pickles plain data, which is fast, and asks `Contents.state_of` about all other objects."""

    def __init__(self, contents: Contents) -> None:
        super().__init__(contents, 5)
        self._state_of = contents.state_of

    def reducer_override(self, thing: Any) -> Reduced:
        if thing is object:
            return NotImplemented  # type: ignore[no-any-return]
        # The state is pickled after the object, so objects may refer to each other.
        return object, (), [self._state_of(thing)]


def is_generator(thing: object) -> bool:
    """Return whether an object is a random generator of Python or NumPy."""
    return any(type(thing) is getattr(sys.modules.get(module), name, None) for module, name in _GENERATORS)


def _is_opaque(kind: type) -> bool:
    return _is_internal(kind) and not issubclass(kind, _HOLDERS)


def _is_internal(kind: type) -> bool:
    """Return whether the attributes of a class's objects are machinery, like those of locks and loggers."""
    package = _package(kind)
    is_record = f"{package}.{kind.__name__}" in _RECORDS
    return package == "coterie" or (is_standard(kind) and not is_record)


def _package(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def _shortened(value: Any, depth: int = 4) -> object:
    """Return a copy of plain data in which each long text or container is replaced by its length and a sample."""
    kind = type(value)
    if kind in (str, bytes):
        return len(value), hash(value)
    if kind not in (dict, list, tuple, set, frozenset):
        return value
    if depth == 0:
        return len(value)
    parts = value.values() if kind is dict else value
    if len(value) > _SAMPLE:
        # Each of many parts gets only its share of the room.
        sample = itertools.islice(parts, 0, None, len(value) // _SAMPLE) if len(value) < _BYTES_MAX else ()
        return len(value), [_shortened(each, 0) for each in sample if type(each) in ATOMS]
    return [_shortened(each, depth - 1) for each in parts]


def _length(value: Any) -> int | None:
    return len(value) if type(value) in (dict, list, set) else None


def read_attributes(thing: object) -> object:
    """Return the attributes that make up an object's value. A library's private attributes are often only caches."""
    kind = type(thing)
    package = _package(kind)
    if _is_internal(kind):
        return None
    attributes = stored_attributes(thing)
    if package == "pandas" and "_mgr" in attributes:
        # pandas has no public way to reach its arrays without copying them. Without this one, only rebinding is noticed.
        blocks = getattr(attributes["_mgr"], "blocks", ())
        return [block.values for block in blocks]
    if package == "pandas" and (arrays := [attributes[name] for name in _COLUMN_DATA if name in attributes]):
        return arrays
    if is_standard(kind) or is_user_code(kind):
        return attributes
    # Generators are kept, because SciPy's distributions hold theirs in a private attribute.
    return {name: each for name, each in attributes.items() if name[:1] != "_" or is_generator(each)}


def summarize_state(value: object) -> object:
    """Return a value that is equal before and after a call only if the call cannot have changed `value`.

    A `Fingerprint` takes what it cannot compare as unchanged. This takes it as changed.
    """
    # The objects that a method or a `partial` holds are compared separately.
    if issubclass(type(value), (*_IMMUTABLE, MethodType, BuiltinMethodType, functools.partial)):
        return None
    if issubclass(type(value), type | FunctionType):
        attributes = [each for name, each in vars(value).items() if not name.startswith("__")]
        return [(id(each), type(each) in (dict, list, set) and summarize_state(each)) for each in attributes]
    contents = _PlainContents(value)
    return contents.data if contents.is_complete else object()
