"""Pickles that refer to objects in this process, for which no copy can stand in.

Those are objects that cannot be pickled, such as locks, and markers that programs test with ``is``, such as
``MISSING = object()``.
"""

from __future__ import annotations

import enum
import io
import math
import pickle
import struct
import types
from collections.abc import Callable, Generator, Iterator
from typing import Any, Self

from coterie.exceptions import ConfigError

Dump = Callable[[object], bytes | memoryview]

# Loading a pickle gives the same object again, or one that behaves the same.
_BY_NAME = (type, types.FunctionType, types.ModuleType, enum.Enum)
_PLAIN = frozenset({str, int, list, dict, set, tuple})
# Only cloudpickle can copy these. They are read-only, so readers may share them.
_VIEWS: tuple[type, ...] = (types.MappingProxyType, type({}.keys()), type({}.values()), type({}.items()))
_OPAQUE = (*_BY_NAME, *_VIEWS)
_NAN = pickle.BINFLOAT + struct.pack(">d", math.nan)


class LocalPickle(bytes):
    """A pickle whose persistent IDs are indices of `objects`. It leaves its process as a plain pickle, or raises."""

    objects: list[object]
    dump: Dump

    def __new__(cls, data: bytes | memoryview, objects: list[object], dump: Dump) -> Self:
        self = super().__new__(cls, data)
        self.objects = objects
        self.dump = dump
        return self

    def load(self) -> Any:
        """Return the elements."""
        return _Unpickler(self).load()

    def portable(self) -> bytes:
        """Return a plain pickle of the elements."""
        try:
            return bytes(self.dump(self.load()))
        except Exception as error:
            raise _refusal(error) from error

    def __reduce_ex__(self, _protocol: object) -> tuple[object, ...]:
        return bytes, (self.portable(),)


def dump_shared(elements: object, dump: Dump) -> bytes | memoryview:
    """Pickle elements with `dump`, or return a `LocalPickle` if copies cannot stand in for them."""
    try:
        blob = dump(elements)
        scanner = _Scanner()
        scanner.dump(elements)
    except Exception:  # noqa: BLE001 - whatever a user's class raises
        is_kept = _is_not_copied
    else:
        if not scanner.has_marker and _NAN not in bytes(blob):
            return blob
        is_kept = _is_marker
    try:
        return _local_pickle(elements, is_kept, dump)
    except (TypeError, pickle.PicklingError) as error:
        raise _refusal(error) from error


def _local_pickle(elements: object, is_kept: Callable[[object], bool], dump: Dump) -> LocalPickle:
    objects: list[object] = []

    class Pickler(pickle.Pickler):
        def persistent_id(self, thing: object) -> int | None:
            if type(thing) in _PLAIN or not (isinstance(thing, _OPAQUE) or is_kept(thing)):
                return None
            objects.append(thing)
            return len(objects) - 1

    Pickler(file := io.BytesIO(), pickle.HIGHEST_PROTOCOL).dump(elements)
    return LocalPickle(file.getbuffer(), objects, dump)


def _is_marker(thing: object) -> bool:
    """Return whether an object is equal only to itself, and is NaN, an exception, or has no attributes to change."""
    kind = type(thing)
    if kind is float:
        return thing != thing  # noqa: PLR0124 - the test for NaN
    if kind.__eq__ is not object.__eq__ or isinstance(thing, BaseException):
        return isinstance(thing, BaseException)
    is_empty = kind.__reduce__ is object.__reduce__ and kind.__reduce_ex__ is object.__reduce_ex__
    return is_empty and thing is not None and thing.__getstate__() is None


def _is_not_copied(thing: object) -> bool:
    """Return whether readers may share an object. The first would exhaust an iterator, unless it is a file or a cursor."""
    is_resource = hasattr(thing, "close") and not isinstance(thing, (Generator, io.BytesIO, io.StringIO))
    return is_resource or not isinstance(thing, Iterator)


def _refusal(error: Exception) -> ConfigError:
    return ConfigError(
        f"several steps need a result that cannot be copied for them ({error}): return plain data, or create the "
        "object in each function that uses it"
    )


class _Unpickler(pickle.Unpickler):
    def __init__(self, source: LocalPickle) -> None:
        super().__init__(io.BytesIO(source))
        self._objects = source.objects

    def persistent_load(self, index: int) -> object:
        return self._objects[index]


class _Scanner(pickle.Pickler):
    """Looks for a marker. It is fast, because it is not called for numbers, strings and the built-in containers."""

    has_marker = False

    def __init__(self) -> None:
        super().__init__(io.BytesIO(), protocol=5, buffer_callback=lambda _: None)

    def reducer_override(self, thing: object) -> Any:
        if isinstance(thing, _OPAQUE):
            return NotImplemented if thing is int else (int, ())  # look no further
        self.has_marker = self.has_marker or _is_marker(thing)
        return NotImplemented
