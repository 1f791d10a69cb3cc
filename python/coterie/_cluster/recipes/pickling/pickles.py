"""Pickles and digests of the values of shared objects."""

from __future__ import annotations

import contextlib
import copy
import hashlib
import io
import json
import operator
import pickle
import sys
from collections.abc import Callable
from enum import Enum
from types import FunctionType
from typing import Any, Final, NoReturn, Self, TypeVar, cast

from coterie._cluster.client.connections import Origin
from coterie._cluster.recipes.pickling.deep_copies import IMMUTABLE
from coterie._cluster.recipes.pickling.local_classes import LOCALS, find_local_class, name_local_class
from coterie._cluster.recipes.pickling.read_only import is_read_only
from coterie._cluster.recipes.pickling.shapes import (
    UNKNOWN,
    Shape,
    ShapeError,
    ShapeUnpickler,
    Unconverted,
    can_hold,
    reduced_by_name,
    shape_of,
)
from coterie.exceptions import StoppedError

_T = TypeVar("_T")

# The types whose ordinary pickle differs between processes.
_SPECIAL: Final = (type, set, frozenset)


class _StorePickler(pickle.Pickler):
    """Pickles values for the store. It refuses clients, whose pickles would reveal the secret to all readers."""

    def reducer_override(self, value: object) -> Any:
        if type(value) is Origin:
            raise TypeError(
                "a client, or a queue or shared object of one, cannot be stored in the cluster; store its name"
            )
        return NotImplemented


class NamingPickler(_StorePickler):
    """Names the classes of the shared object's module without that module, which may be `__main__` in one process."""

    _numbers_local_classes = True

    def __init__(self, stream: io.BytesIO, kind: type) -> None:
        super().__init__(stream, 4)
        self._kind = kind
        self.shapes: dict[str, Shape] = {}

    def name_of(self, value: object) -> str | None:
        """Return the persistent id of a class or a sentinel, if it needs one. Note the shape of a class."""
        if not isinstance(value, type):
            return self._name_of_sentinel(value) if type(value) is object else None
        is_local = LOCALS in value.__qualname__
        name = "" if value is self._kind else value.__qualname__
        if name and is_local and self._numbers_local_classes:
            name = name_local_class(value)
        is_in_same_module = value.__module__ == self._kind.__module__
        if not is_in_same_module:
            name = f"{value.__module__}:{name}"
        if shape := shape_of(value):
            self.shapes[name] = shape
        return name if is_in_same_module or is_local else None

    def _name_of_sentinel(self, sentinel: object) -> str | None:
        """Return the name of an ``object()`` in the class or its module. A copy would not be the same object."""
        module = getattr(sys.modules.get(self._kind.__module__), "__dict__", {})
        members = {f"{self._kind.__qualname__}.{name}": each for name, each in vars(self._kind).items()}
        return next((name for name, each in (module | members).items() if each is sentinel), None)


class _Pickler(NamingPickler):
    persistent_id = NamingPickler.name_of

    def reducer_override(self, value: object) -> Any:
        return reduced_by_name(value) if isinstance(value, Enum) else super().reducer_override(value)


class _ShapeFinder(_Pickler):
    """Only collects shapes, so it accepts classes that cannot be imported."""

    # The keys of caches contain these names, so they must be the same in all processes.
    _numbers_local_classes = False

    def persistent_id(self, value: object) -> str | None:
        super().persistent_id(value)
        return "" if isinstance(value, type) else None


class _ResultPickler(_StorePickler):
    """Writes an ordinary pickle in which enum members are stored by name, and collects the shapes of classes."""

    def __init__(self, stream: io.BytesIO) -> None:
        super().__init__(stream, 4)
        self.shapes: dict[str, Shape] = {}

    def reducer_override(self, value: object) -> Any:
        if isinstance(value, type) and (shape := shape_of(value)):
            self.shapes[f"{value.__module__}:{value.__qualname__}"] = shape
        return reduced_by_name(value) if isinstance(value, Enum) else super().reducer_override(value)


class _ResultUnpickler(pickle.Unpickler):
    def __init__(self, data: bytes) -> None:
        super().__init__(io.BytesIO(data))
        self._shapes = json.loads(shapes_in(data))

    def find_class(self, module: str, name: str) -> object:
        kind = super().find_class(module, name)
        if isinstance(kind, type) and shape_of(kind) != self._shapes.get(f"{module}:{name}"):
            raise ShapeError(f"{name} had other fields or members")
        return kind


class Unreadable:
    """Replaces a value whose class is not loaded here. It runs no code, and cannot be copied, compared or stored."""

    name = ""
    problem = "make its class importable"
    arguments: tuple[object, ...]
    state: Any = None

    def __new__(cls, *arguments: object, **_named: object) -> Self:
        value = super().__new__(cls)
        value.arguments = arguments
        return value

    def __setstate__(self, state: object) -> None:
        self.state = state

    def __class_getitem__(cls, _member: str) -> Self:
        return cls()

    def __or__(self, _flag: object) -> Self:
        return self

    def _ignore(self, *_: object) -> None:
        pass

    def _refuse(self, *_: object) -> NoReturn:
        raise StoppedError(
            f"this process cannot unpickle a stored {self.name}: {self.problem}, or replace or delete the entry"
        )

    __setitem__ = append = extend = _ignore
    __reduce_ex__ = __eq__ = __hash__ = _refuse


class _ChangedError(BaseException):
    """The fast unpickler has met a class whose shape has changed."""


class _Classes:
    """Finds classes for an unpickler.

    If `imports` is given, a class is replaced with an `Unreadable` when `imports` rejects its module or the class is
    missing.
    """

    def __init__(
        self,
        data: bytes,
        kind: type,
        imports: Callable[[str], bool] | None = None,
        unconverted: Unconverted | None = None,
        problem: str = Unreadable.problem,
        classes: set[type] | None = None,
    ) -> None:
        super().__init__(io.BytesIO(data))  # type: ignore[call-arg]
        self.whole = kind
        self._imports = imports
        self.unconverted = unconverted
        self._problem = problem
        self._classes = set() if classes is None else classes
        self._shapes: dict[str, Shape] = json.loads(shapes) if (shapes := shapes_in(data)) else {}
        self.changed = dict[type, Shape]()
        self.keys: dict[int, tuple[object, set[object]]] = {}
        # Classes that are defined in the same module as the shared object's class, keyed by name.
        self._same_module_classes: dict[str, object] = {}

    def persistent_load(self, name: object) -> object:
        if not isinstance(name, str):
            return name  # a sorted set
        # Cache the lookup, because this method is called once for each instance of a class.
        if name not in self._same_module_classes:
            self._same_module_classes[name] = self._find_in_same_module(name)
        return self._same_module_classes[name]

    def _find_in_same_module(self, name: str) -> object:
        module = self.whole.__module__
        if LOCALS in name:
            return self._find_local(name)
        if self._imports is not None and (name or not self._imports(module)):
            return self.find_class(module, name)
        return self._compared(operator.attrgetter(name)(sys.modules[module]) if name else self.whole, name)

    def find_class(self, module: str, name: str) -> object:
        try:
            if self._imports is None or self._imports(module):
                kind = super().find_class(module, name)  # type: ignore[misc]
                return self._compared(kind, name if module == self.whole.__module__ else f"{module}:{name}")
        except Exception:
            if self._imports is None:
                raise
        return self._unreadable(module, name)

    def _find_local(self, stored_name: str) -> object:
        module, _, name = stored_name.rpartition(":")
        module = module or self.whole.__module__
        try:
            if self._imports is None or self._imports(module):
                return self._compared(find_local_class(module, name), stored_name)
        except Exception:
            if self._imports is None:
                raise
        return self._unreadable(module, name)

    def _unreadable(self, module: str, name: str) -> type:
        details = {"name": f"{module}.{name}", "problem": self._problem}
        return type(Unreadable.__name__, (Unreadable,), details)

    def _compared(self, kind: Any, name: str) -> object:
        """Compare a class's shape with the stored one, and return the class or its stand-in."""
        shape = None
        if isinstance(kind, type):
            self._classes.add(kind)
            shape = shape_of(kind)
        # If no shape was stored, the class was a plain class back then. Its values are matched by attribute name.
        stored = self._shapes.get(name, UNKNOWN if shape and shape[0] not in ("enum", "tuple") else shape)
        if stored is None or stored == shape:
            return kind
        forms = {stored[0], shape[0] if shape else ""}
        is_another_kind = stored is not UNKNOWN and len(forms) > 1 and forms & {"enum", "tuple", "model"}
        if (migration := self.unconverted) is not None and migration.makes_stand_ins:
            # Skip `can_hold` for the shared object's class, which can be subclassed to accept any attribute.
            if is_another_kind or (shape and kind is not self.whole and not can_hold(kind, stored)):
                return migration.stand_in(kind, stored)
        elif is_another_kind:
            raise ShapeError(f"{kind.__name__} was another kind of class when its values were stored")
        if shape is not None:
            if not isinstance(self, ShapeUnpickler):
                raise _ChangedError
            self.changed[kind] = stored
        return kind


class _Unpickler(_Classes, pickle.Unpickler):
    pass


class _FittingUnpickler(_Classes, ShapeUnpickler):
    pass


def _unpickle(*arguments: Any) -> Any:
    try:
        return _Unpickler(*arguments).load()
    except _ChangedError:
        pass
    return _FittingUnpickler(*arguments).load()


class _DigestPickler(_StorePickler):
    """Writes equal bytes for equal objects, regardless of shared references and of the iteration order of sets."""

    def __init__(self, stream: io.BytesIO, defining_module: str | None) -> None:
        super().__init__(stream, 4)
        # Fast mode turns off the memo. With the memo, the bytes would depend on object identity, not just equality.
        self.fast = True
        self._defining_module = defining_module
        self.has_read_only = False

    def reducer_override(self, value: object) -> Any:
        self.has_read_only |= is_read_only(value)
        return super().reducer_override(value)

    def persistent_id(self, value: object) -> object:
        if not isinstance(value, _SPECIAL):
            return None
        if isinstance(value, type):
            name = value.__qualname__
            return name if value.__module__ == self._defining_module else (value.__module__, name)
        # Digests can always be sorted, unlike the elements themselves.
        kind = value.__class__  # a read-only set counts as a plain one
        elements = sorted(self._element(each) for each in value)
        is_subclass = kind not in (set, frozenset)
        return (kind, elements, value.__getstate__()) if is_subclass else (kind.__name__, elements)

    def _element(self, value: object) -> str:
        return _digest(value, self._defining_module)


class _PartFinder(pickle.Pickler):
    """Only fills its memo, so it accepts values that cannot be pickled."""

    def reducer_override(self, value: object) -> Any:
        if value is not int and not isinstance(value, type | FunctionType):
            with contextlib.suppress(Exception):
                if isinstance(reduced := value.__reduce_ex__(4), tuple):
                    return int, (reduced[1],), *reduced[2:]
        return NotImplemented if value is int else (int, ())


def held_ids(state: object) -> dict[int, tuple[int, object]]:
    """Return the values that a pickle of a state holds by their ids, each with its number in the pickle."""
    (finder := _PartFinder(io.BytesIO(), 4)).dump(state)
    return finder.memo.copy()  # it keeps the values alive, so their ids stay unique


def dumps(value: Any, kind: type) -> bytes:
    """Return a value as bytes, for processes that have a class like `kind`."""
    if type(value) is tuple and IMMUTABLE.issuperset(map(type, (*value[1], *value[2].values()))):
        # For a call with plain arguments, the standard pickler gives the same result much faster.
        return pickle.dumps(value)
    (pickler := _Pickler(stream := io.BytesIO(), kind)).dump(value)
    return with_shapes(stream.getvalue(), pickler.shapes)


def with_shapes(data: bytes, shapes: dict[str, Shape]) -> bytes:
    """Add shapes to a pickle. They go after the end of the pickle, where earlier releases do not look."""
    if present := shapes_in(data):
        data = data[: -len(present) - 1]
        shapes = json.loads(present) | shapes
    return data + b"\n" + json.dumps(shapes, sort_keys=True).encode() if shapes else data


def dumps_result(value: object) -> bytes:
    """Return the result of a cached function as a pickle, followed by the shapes of its classes."""
    (pickler := _ResultPickler(stream := io.BytesIO())).dump(value)
    return stream.getvalue() + b"\n" + json.dumps(pickler.shapes).encode()


def loads_result(data: bytes) -> object:
    """Unpickle the output of `dumps_result`, or a bare pickle. Raise `ShapeError` if a class has changed."""
    if shapes_in(data):
        return _ResultUnpickler(data).load()
    return pickle.loads(data)  # noqa: S301 - from clients of the same cluster


def shapes_of(values: list[object], kind: type = object) -> dict[str, Shape]:
    """Return the shapes of the classes in some values, named as `dumps` names them."""
    if IMMUTABLE.issuperset(map(type, values)):
        return {}
    (finder := _ShapeFinder(io.BytesIO(), kind)).dump(values)
    return finder.shapes


def shapes_in(data: bytes) -> bytes:
    """Return the part of a `dumps` result that holds the class shapes."""
    return data[data.rfind(b"\n") + 1 :] if data.endswith(b"}") else b""


def loads(
    data: bytes, kind: type, unconverted: Unconverted | None = None, classes: set[type] | None = None
) -> Any:
    """Unpickle bytes that a client of the same cluster has written. Add their classes to `classes`."""
    try:
        # Fast path: the standard unpickler is enough if the data has no class shapes attached and imports nothing.
        if data.endswith(b".") and pickle.STACK_GLOBAL not in data:
            return pickle.loads(data)  # noqa: S301 - from clients of the same cluster
    except pickle.UnpicklingError:  # The pickle refers to a class in the module that defines `kind`.
        pass
    return _unpickle(data, kind, None, unconverted, Unreadable.problem, classes)


def loads_partly(data: bytes, kind: type, unconverted: Unconverted | None, error: Exception) -> Any:
    """Unpickle a value after `loads` raised `error`, replacing each part that fails with an `Unreadable`."""
    problem = Unreadable.problem
    if isinstance(error, ShapeError):
        problem = f"{error}; deploy the newer code if a later release has stored it, or migrate it"
    try:
        return _unpickle(data, kind, lambda _: True, unconverted, problem)
    except Exception:  # noqa: BLE001 - a class exists, but refuses the stored value
        return _unpickle(
            data, kind, lambda module: module.partition(".")[0] in sys.stdlib_module_names, None, problem
        )


def loads_number(data: bytes, kind: type) -> object:
    """Unpickle a counter's state or call, without importing or calling anything that the bytes name."""
    value = _Unpickler(data, kind, lambda _: False).load()
    if type(value) is tuple:
        method, args, named = value
        return method, tuple(map(_number, args)), {name: _number(each) for name, each in named.items()}
    tally = kind()
    tally.value = operator.index(value.state["value"])
    return tally


def _number(value: object) -> object:
    """Convert an `IntEnum` member or a NumPy integer to an int. Earlier releases stored these unconverted."""
    match value:
        case Unreadable(arguments=(int(number),)):
            return number
        case Unreadable(arguments=(Unreadable(arguments=(str(code), *_)), bytes(data))) if code[:1] in "iu":
            return int.from_bytes(data, "little", signed=code[:1] == "i")
    return value


def digest_of(value: object, defining_module: str | None = None) -> str:
    """Return a digest that is equal for equal objects in all processes.

    It is empty for an object that contains itself or cannot be pickled.

    `defining_module` is the name of a module that may be `__main__` in one process and not in others.
    """
    try:
        return _digest(value, defining_module)
    except Exception:  # noqa: BLE001 - pickling raises exceptions of many types
        return ""


def _digest(value: object, defining_module: str | None) -> str:
    (first := _DigestPickler(stream := io.BytesIO(), defining_module)).dump(value)
    if first.has_read_only:  # its pickle loads as a plain value, but has other bytes
        _DigestPickler(stream := io.BytesIO(), defining_module).dump(copy.deepcopy(value))
    return hashlib.blake2b(stream.getbuffer(), digest_size=16).hexdigest()


def grafted(value: _T, replacements: dict[int, object]) -> _T:
    """Return a deep copy in which objects are substituted by id, according to `replacements`.

    Methods that are bound to a replaced object are rebound to its replacement.
    """
    kept: list[object] = []

    class Pickler(pickle.Pickler):
        def persistent_id(self, part: object) -> int | None:
            if id(part) not in replacements and not isinstance(part, type | FunctionType | Enum):
                return None
            kept.append(replacements.get(id(part), part))
            return len(kept) - 1

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, index: int) -> object:
            return kept[index]

    Pickler(stream := io.BytesIO()).dump(value)
    return cast("_T", Unpickler(io.BytesIO(stream.getvalue())).load())
