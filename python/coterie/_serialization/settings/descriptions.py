"""Describes objects so that another process can compare them with its own, and copy what differs.

A `Fingerprint` cannot do that, because it holds addresses and salted hashes.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import gc
import inspect
import io
import itertools
import logging
import pickle
import sys
import zlib
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Set as AbstractSet
from contextvars import ContextVar
from importlib import import_module
from types import FunctionType, ModuleType
from typing import Any, NamedTuple, NoReturn

from coterie._base.inspection.objects import read_namespace, stored_attributes
from coterie._base.inspection.origins import is_user_code
from coterie._serialization import by_value, introspection
from coterie._serialization.fingerprints import ATOMS, is_generator
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.reducing import Call

# A value with a larger pickle is sent only if `Describer.room` allows it.
_SMALL_BYTES = 1 << 14
# A container that is longer or deeper is pickled as a whole, which is many times faster than describing its parts.
_PARTS_MAX = 128
_DEPTH_MAX = 8
_OBJECTS_MAX = 1_000_000
_DICTS = (dict, defaultdict, OrderedDict)
# The names that Python, `abc` and pytest add to modules and classes.
_INTERNAL_PREFIXES = ("__", "_abc_", "@")
_TABLE_ITEMS = ATOMS | {dict, list, tuple}
DEFINITIONS = (FunctionType, type, ModuleType, introspection.Cached)
_PLAIN_BASES = ("object", "ABC", "Generic", "Protocol", "SimpleNamespace", "Namespace", "_AttributeHolder")
# The methods of objects that stand for something outside the process, and of lazy ones, which pickling would load.
_RESOURCE_METHODS = frozenset({"fileno", "close", "aclose", "__del__", "__class__", "_fetch_all"})
# These store their result in the object at the first use. The last two are those of Django's URL patterns.
_CACHING_DESCRIPTORS = ("cached_property", "LocaleRegexDescriptor", "LocaleRegexRouteDescriptor")
# The attributes in which libraries do the same by hand.
_CACHES = {
    "click": ("_help_option",),
    "matplotlib": ("_isinit", "_lut"),
    "numpy": ("_ufunc",),
    "pandas": ("_cache",),
    "scipy": ("_has_canonical_format", "_has_sorted_indices"),
    "sklearn": ("_stop_words_id",),
}


class Description(NamedTuple):
    """An object of another process."""

    #: The name of its class. A function or a class has its own name.
    kind: str
    #: Its `id`, which tells where two variables hold one object. It is 0 for numbers and text.
    address: int
    #: Stands for its contents. It is None if they cannot be compared, as with a connection.
    digest: object
    #: Its pickle, or None if it cannot be sent. With `parts`, the pickle of an object that they can be put into.
    pickled: bytes | None
    #: Its items or attributes, if they are described one by one.
    parts: dict[Any, Description] | None = None
    #: Whether its pickle holds a random generator.
    is_random: bool = False

    def equals(self, other: Description | None) -> bool:
        """Return whether two objects have the same class and contents."""
        return other is not None and self.kind == other.kind and self.digest == other.digest

    def walk(self) -> Iterator[Any]:
        """Yield this description and those of all parts."""
        return introspection.walk([self], lambda each: (each.parts or {}).values())

    def is_complete(self) -> bool:
        """Return whether the object can be copied. A part that refers back to its owner has no pickle of its own."""
        sent = {each.address for each in self.walk() if each.pickled is not None}
        return all(each.address in sent for each in self.walk())


#: While a description's pickle is loaded: returns this process's object for a description that the pickle refers to.
resolver: ContextVar[Callable[[Description], object]] = ContextVar("resolver")


class Cache(NamedTuple):
    """The descriptions of one moment that the next can reuse, by address."""

    #: Numbers, text and definitions, which cannot change. Each entry keeps its object, and so its address, alive.
    constants: dict[int, tuple[object, Description]]
    #: Other objects. Their contents are compared again.
    others: dict[int, Description]


class Scope(NamedTuple):
    """What belongs to the program, besides the modules that are not installed."""

    packages: AbstractSet[str] = frozenset()
    #: Whether the user has named the settings. Then all that can be pickled counts as data.
    is_named: bool = False
    #: Whether each process keeps its own entries of a `cached_property`, and of `_CACHES`.
    skips_cached: bool = False

    def has_module(self, name: str) -> bool:
        """Return whether an imported module is the program's."""
        module: Any = sys.modules.get(name)
        return type(module) is ModuleType and (
            name.partition(".")[0] in self.packages or is_user_code(module)
        )

    def has_class(self, kind: type) -> bool:
        """Return whether a class is the program's."""
        return str(kind.__module__).partition(".")[0] in self.packages or is_user_code(kind)


class Describer:
    """Describes objects at one moment, for the receiver that `main` describes. Without one, it pickles nothing."""

    def __init__(self, scope: Scope, main: WorkerNamespace | None = None, cache: Cache | None = None) -> None:
        self._scope = scope
        #: How many more bytes of large values are pickled. Other large values can only be compared.
        self.room = 0.0
        self._earlier = cache or Cache({}, {})
        #: What to give to the next describer.
        self.cache = Cache({}, {})
        # Keeps the objects alive, so that no address is used twice.
        self._seen: dict[int, tuple[object, Description]] = {}
        self._main = main and _ReferringNamespace(main, self._seen)
        self._own_modules: dict[str, bool] = {}

    def describe(self, value: Any, depth: int = 0) -> Description:
        """Return the description of an object."""
        if constant := self._earlier.constants.get(id(value)):
            self.cache.constants[id(value)] = constant
            return constant[1]
        if type(value) in ATOMS and sys.getsizeof(value) < _SMALL_BYTES:
            pickled = pickle.dumps(value)
            description = Description(type(value).__name__, 0, pickled, pickled)
            self.cache.constants[id(value)] = value, description
            return description
        if id(value) not in self._seen:
            opaque = Description(name_kind(value), id(value), None, None)
            self._seen[id(value)] = value, opaque  # for the parts that refer back to the object
            # The interpreter's own tables are no settings, and an unusual object may refuse to be inspected.
            if value is not sys.modules and not (type(value) is dict and "__builtins__" in value):
                with contextlib.suppress(Exception):
                    self._seen[id(value)] = value, self._describe_object(value, opaque, depth)
        return self._seen[id(value)][1]

    def describe_copy(self, value: object) -> Description:
        """Return a description that has neither parts nor an address."""
        if type(value) in ATOMS:
            return self.describe(value)
        return self._describe_whole(value, Description(name_kind(value), 0, None, None))

    def has_parts(self, value: Any) -> bool:
        """Return whether an object is a small container, or consists of attributes that the program has defined."""
        kind: Any = type(value)
        if kind is FunctionType:
            return bool(value.__closure__) and self._is_own(introspection.module_name(value.__globals__))
        if kind is introspection.Cached:
            return self._scope.is_named and self._is_own(value.__module__) and is_filled_getter(value)
        if kind is list:
            return len(value) <= _PARTS_MAX and not _is_table(value)
        if kind in _DICTS:
            is_small = len(value) <= _PARTS_MAX and not _is_table(value)
            return is_small and ATOMS.issuperset(map(type, list(value)))
        if issubclass(kind, type):
            return self._is_own(value.__module__) and not issubclass(kind, enum.EnumType)
        # An object that is hashed by its contents must not change.
        return kind.__hash__ in (None, object.__hash__) and self._has_own_bases(kind)

    def _has_own_bases(self, kind: type) -> bool:
        return all(base.__name__ in _PLAIN_BASES or self._is_own(base.__module__) for base in kind.__mro__)

    def _is_own(self, module: str) -> bool:
        if module not in self._own_modules:
            self._own_modules[module] = self._scope.has_module(str(module))
        return self._own_modules[module]

    def _describe_object(self, value: Any, opaque: Description, depth: int) -> Description:  # noqa: PLR0911 - one for each kind of object
        kind = type(value)
        if issubclass(kind, DEFINITIONS):
            return self._describe_definition(value, opaque, depth)
        if depth < _DEPTH_MAX and self.has_parts(value):
            return self._add_parts(opaque._replace(pickled=self._dump_empty(value)), read_parts(value), depth)
        if kind is ContextVar:
            return self._add_parts(opaque, read_parts(value), depth)
        if value is sys.__stdout__ or value is sys.__stderr__:  # each process has its own
            stream = "stdout" if value is sys.__stdout__ else "stderr"
            return opaque._replace(digest=stream, pickled=self._dump(Call(getattr, sys, stream)))
        if self._scope.is_named and not is_constant(value):
            pickled = self._dump(value)
            return opaque._replace(digest=pickled, pickled=pickled)
        # If all workers had the state of the program's generator, they would draw the same numbers.
        if is_generator(value):
            return opaque._replace(pickled=self._dump(value), is_random=True)
        whole = self._describe_whole(value, opaque)
        if whole.digest is not None or depth >= _DEPTH_MAX or opaque.kind.startswith("coterie."):
            return whole
        if issubclass(kind, (tuple, list, set, dict)):  # it holds more than plain data
            items = value if issubclass(kind, tuple) else ()
            return whole._replace(
                digest=(len(value), [self.describe(each, depth + 1).digest for each in items])
            )
        return whole

    def _describe_definition(self, value: Any, opaque: Description, depth: int) -> Description:
        earlier = self._earlier.others.get(id(value))
        is_same = (
            earlier
            and earlier.kind == opaque.kind
            and "__main__" not in opaque.kind
            and isinstance(value, type)
        )
        whole = Description(
            opaque.kind,
            id(value),
            0,
            earlier.pickled if earlier and is_same else self._dump_definition(value),
        )
        if self.has_parts(value):
            return self._add_parts(whole, self._read_variables(value), depth)
        # A function that is sent by value has its globals, and a cached function may get an entry.
        if not (type(value) is introspection.Cached or "__main__" in opaque.kind or self._scope.is_named):
            self.cache.constants[id(value)] = value, whole
        return whole

    def _read_variables(self, definition: Any) -> dict[Any, Any]:
        """Return the variables of a closure or of a class, without what a library's base class has put there."""
        parts = read_parts(definition)
        if not isinstance(definition, type):
            return parts
        is_plain = self._has_own_bases(definition)
        return {
            name: each
            for name, each in parts.items()
            if (is_plain and not hasattr(type(each), "__get__"))
            or (type(each) in ATOMS and not name.startswith("_"))
        }

    def _add_parts(self, whole: Description, values: dict[Any, Any], depth: int) -> Description:
        parts = {key: self.describe(each, depth + 1) for key, each in values.items()}
        earlier = self._earlier.others.get(whole.address)
        is_same = earlier and (earlier.kind, earlier.pickled) == (whole.kind, whole.pickled)
        if earlier and is_same and earlier.parts == parts and [*earlier.parts] == [*parts]:
            self.cache.others[whole.address] = earlier
            return earlier
        digest = zlib.crc32(ascii([(key, each.kind, each.digest) for key, each in parts.items()]).encode())
        description = whole._replace(digest=digest, parts=parts)
        self.cache.others[whole.address] = description
        return description

    def _describe_whole(self, value: object, opaque: Description) -> Description:
        checksum = _Checksum()
        try:
            # A comparison must not miss a set, but visiting each item of a table would take long.
            is_exact = self._scope.skips_cached and not opaque.kind.startswith(("numpy.", "pandas."))
            is_sorted = is_exact or _holds_sets(value)
            pickler = (_SortingPickler if is_sorted else _PlainPickler)(checksum, self._scope)
            pickler.dump(value)
        except Exception:  # noqa: BLE001 - whatever a user's class raises
            return opaque
        whole = opaque._replace(digest=(checksum.size, checksum.value), is_random=pickler.is_random)
        earlier = self._earlier.others.get(id(value))
        if earlier and earlier.pickled and whole.equals(earlier):
            whole = whole._replace(pickled=earlier.pickled)
        elif checksum.size <= max(self.room, _SMALL_BYTES):
            whole = whole._replace(pickled=self._dump(value))
        self.room -= len(whole.pickled or b"")
        self.cache.others[id(value)] = whole
        if whole.address and checksum.size < _SMALL_BYTES and is_constant(value):
            self.cache.constants[id(value)] = value, whole
        return whole

    def _dump_definition(self, value: Any) -> bytes | None:
        if self._main is None:
            return None
        if issubclass(type(value), ModuleType):
            return pickle.dumps(Call(import_module, introspection.module_name(read_namespace(value))))
        if value.__module__ == "__main__" or self._scope.is_named:
            return self._dump(value)
        # A module's lambda is not sent, because it would take copies of the module's globals along.
        try:
            return pickle.dumps(value)
        except (pickle.PicklingError, AttributeError, TypeError):
            return None

    def _dump_empty(self, value: Any) -> bytes | None:
        kind = type(value)
        if kind in (list, dict):
            return pickle.dumps(kind())
        if kind is defaultdict:
            return self._dump(defaultdict(value.default_factory))
        if hasattr(kind, "__del__") or hasattr(kind, "fileno"):
            return None
        return self._dump(Call(_create_empty, kind))

    def _dump(self, value: object) -> bytes | None:
        if self._main is None:
            return None
        file = io.BytesIO()
        try:
            by_value.Pickler(file, self._main, None, {io.TextIOWrapper: refuse_object}).dump(value)
        except Exception:  # noqa: BLE001 - whatever a user's class raises
            return None
        return file.getvalue()


class _ReferringNamespace(WorkerNamespace):
    """Makes a pickle refer to objects that have been described, so that a constant in a set keeps its identity."""

    def __init__(self, main: WorkerNamespace, seen: dict[int, tuple[object, Description]]) -> None:
        super().__init__()
        self._main = main
        self._seen = seen

    def has(self, thing: FunctionType | type) -> bool:
        return self._main.has(thing)

    def reduce_sentinel(self, thing: object) -> tuple[Any, ...] | None:
        _, description = self._seen.get(id(thing), (None, None))
        if description is None or description.parts is None or issubclass(type(thing), DEFINITIONS):
            return None
        return _resolve_reference, (description,)


def _resolve_reference(description: Description) -> object:
    return resolver.get()(description)


def is_filled_getter(value: Any) -> bool:
    """Return whether an object is a cached function without parameters that has its result."""
    if type(value) is not introspection.Cached:
        return False
    cached: Any = value
    code = getattr(cached.__wrapped__, "__code__", None)
    return code is not None and cached.cache_info().currsize == 1 and not any(inspect.getargs(code))


def _is_table(container: object) -> bool:
    """Return whether a container holds only built-in data, and more than `_PARTS_MAX` items with the nested ones."""
    level = [container]
    count = 0
    for _ in range(_DEPTH_MAX):
        level = gc.get_referents(*level)
        count += len(level)
        if not level:
            return count > _PARTS_MAX
        if count > _PARTS_MAX**2 or not _TABLE_ITEMS.issuperset(map(type, level)):
            break
    return False


def name_kind(value: Any) -> str:
    """Return the `Description.kind` of an object."""
    kind = type(value)
    if kind is FunctionType:
        code = value.__code__
        return f"{introspection.module_name(value.__globals__)}.{value.__qualname__}:{code.co_firstlineno}"
    if issubclass(kind, ModuleType):
        return f"module {introspection.module_name(read_namespace(value))}"
    if issubclass(kind, (type, introspection.Cached)):
        name = f"definition {value.__module__}.{getattr(value, '__qualname__', '')}"
    else:
        name = kind.__name__ if kind in ATOMS else f"{kind.__module__}.{kind.__qualname__}"
    return name.replace("__mp_main__", "__main__")


def read_parts(value: Any) -> dict[Any, Any]:
    """Return the items of a container, the variables of a closure, or the attributes of any other object."""
    kind = type(value)
    if kind is list:
        return dict(enumerate(value))
    if kind in _DICTS:
        return dict(value)
    if kind is FunctionType:
        return dict(
            zip(value.__code__.co_freevars, map(introspection.contents, value.__closure__ or ()), strict=True)
        )
    if issubclass(kind, (type, ModuleType)):
        variables = vars(value).copy()
        return {
            name: each for name, each in variables.items() if not str(name).startswith(_INTERNAL_PREFIXES)
        }
    if kind in (ContextVar, introspection.Cached):
        return _read_held(value.get if kind is ContextVar else value)
    return stored_attributes(value)


def _read_held(get: Callable[[], object]) -> dict[Any, Any]:
    try:
        return {None: get()}
    except Exception:  # noqa: BLE001 - the variable is not set, or the user's function fails
        return {}


@functools.lru_cache(4096)
def _list_caches(kind: type) -> set[str]:
    """Return the attributes that using an object of a class fills in."""
    members = (item for base in kind.__mro__ for item in vars(base).items())
    names = {name for name, each in members if type(each).__name__ in _CACHING_DESCRIPTORS}
    return names.union(*(_CACHES.get(base.__module__.partition(".")[0], ()) for base in kind.__mro__))


def is_constant(value: Any) -> bool:
    """Return whether an object's pickle cannot change. That of a logger has only its name."""
    if type(value) in (tuple, frozenset):
        return all(map(is_constant, value))
    is_value = _is_immutable(value) and not (callable(value) or isinstance(value, tuple | frozenset))
    return type(value) is logging.Logger or (is_value and is_standard(type(value)))


def is_proxy(value: object) -> bool:
    """Return whether an object stands for another one, which any use of it may load."""
    return any("__class__" in vars(each) for each in type(value).__mro__[:-1])


def name_logger(logger: logging.Logger) -> str:
    """Return a logger's name as it is in the program. A worker imports the script under another name."""
    return logger.name.replace("__mp_main__", "__main__")


def is_standard(kind: type) -> bool:
    """Return whether a class belongs to the standard library."""
    return str(kind.__module__).partition(".")[0] in sys.stdlib_module_names


def _is_immutable(value: Any) -> bool:
    if isinstance(value, tuple | frozenset):
        return all(map(_is_immutable, value))
    kind: Any = type(value)
    return value is None or kind.__hash__ not in (None, object.__hash__)


def refuse_object(thing: object) -> NoReturn:
    """A reducer for objects that must not be copied."""
    raise TypeError(f"cannot pickle {type(thing).__name__!r} object")


def _create_empty(kind: Any) -> object:
    # The class's own `__new__` may need arguments, or return a singleton.
    creators = (base.__new__ for base in kind.__mro__)
    return next(each for each in creators if type(each) is not FunctionType)(kind)


def _holds_sets(value: Any, depth: int = 4) -> bool:
    """Return whether there is a set among the first parts of a value."""
    if issubclass(type(value), (set, frozenset)):
        return True
    if depth == 0 or type(value) in ATOMS or issubclass(type(value), DEFINITIONS):
        return False
    table = value if issubclass(type(value), dict) else read_namespace(value)
    parts = value if type(value) in (list, tuple) else dict.values(table)
    return any(_holds_sets(each, depth - 1) for each in itertools.islice(parts, 6))


class _Checksum:
    """A file that keeps only the size and the checksum of its contents."""

    size = 0
    value = 0

    def write(self, data: Any) -> None:
        view = pickle.PickleBuffer(data).raw()
        self.size += len(view)
        self.value = zlib.crc32(view, self.value)


class _PlainPickler(pickle.Pickler):
    """Writes the same bytes for equal data. It refuses resources, and a library's cycles, as in an ORM's tables."""

    def __init__(self, file: _Checksum, scope: Scope) -> None:
        super().__init__(file, 5)
        self._scope = scope
        self.fast = True  # the memo would make the bytes depend on which strings are interned
        self.is_random = False
        self._count = 0
        # For each class that is no resource: whether its objects may form cycles, and its cached properties.
        self._cached: dict[type, set[str]] = {}
        self._kinds: dict[type, bool] = {}
        self._numbers: dict[int, tuple[int, object]] = {}

    def reducer_override(self, thing: Any) -> Any:
        kind: Any = type(thing)
        if thing is str:
            return NotImplemented
        if issubclass(kind, DEFINITIONS):
            return str, (name_kind(thing),)
        if issubclass(kind, logging.Logger):
            return str, (name_logger(thing),)
        self._count += 1
        if self._count > _OBJECTS_MAX or (kind not in self._kinds and is_resource(thing)):
            refuse_object(thing)
        if kind not in self._kinds:
            self._kinds[kind] = is_user_code(kind) or kind.__module__ == "configparser"
            self._cached[kind] = _list_caches(kind) if self._scope.skips_cached else set()
        if self._kinds[kind]:
            number, _ = self._numbers.setdefault(id(thing), (self._count, thing))
            if number != self._count:
                return str, (number,)
        if is_generator(thing):
            self.is_random = True
            return str, (name_kind(thing),)
        return (
            _drop_attributes(thing.__reduce_ex__(5), self._cached[kind])
            if self._cached[kind]
            else NotImplemented
        )


def _drop_attributes(reduced: Any, names: set[str]) -> Any:
    def drop(state: dict[str, object]) -> object:
        return {key: each for key, each in state.items() if key not in names} or None

    match reduced:
        case (create, arguments, dict() as state, *rest):
            return create, arguments, drop(state), *rest
        case (create, arguments, (*fields, dict() as state), *rest):  # Cython omits an empty dict
            return create, arguments, (*fields, kept) if (kept := drop(state)) else tuple(fields), *rest
        case _:
            return reduced


class _SortingPickler(_PlainPickler):
    """Also sorts sets, whose order differs between processes. It is slower, because it looks at every object."""

    def persistent_id(self, thing: Any) -> object:
        if type(thing) not in (set, frozenset):
            return None
        return sorted(thing, key=lambda each: repr(each) if _is_immutable(each) else name_kind(each))


def is_resource(thing: object) -> bool:
    """Return whether an object stands for something outside the process, or is lazy."""
    kind = type(thing)
    if name_kind(thing).startswith(
        ("coterie.", "multiprocessing.", "itertools.", "os._Environ", "numpy.memmap")
    ):
        return True
    return any(not _RESOURCE_METHODS.isdisjoint(vars(base)) for base in kind.__mro__[:-1])
