"""Whether copies can stand in for elements. A sentinel such as ``MISSING = object()`` is not equal to its copy."""

from __future__ import annotations

import datetime as dt
import enum
import io
import math
import pickle
import struct
import types
from collections.abc import Iterator
from typing import Any

# Loading a pickle gives the same object again, or one that behaves the same.
_BY_NAME = (type, types.FunctionType, types.BuiltinFunctionType, types.ModuleType, enum.Enum, dt.tzinfo)
_NAN = pickle.BINFLOAT + struct.pack(">d", math.nan)


class _Discard(io.RawIOBase):
    """Takes a pickle, and looks only for NaN, which programs often test with ``is``."""

    def __init__(self, allows_nan: bool) -> None:
        self._allows_nan = allows_nan

    def write(self, data: Any) -> int:
        if not self._allows_nan and _NAN in bytes(data):
            raise pickle.PicklingError("a copy of NaN is not equal to it")
        return memoryview(data).nbytes


class _Scanner(pickle.Pickler):
    """Visits all objects as pickle does. It is not called for numbers, strings and the built-in containers."""

    def __init__(self, *, is_in_pandas: bool) -> None:
        super().__init__(_Discard(allows_nan=is_in_pandas), protocol=5, buffer_callback=lambda _: None)
        self._is_in_pandas = is_in_pandas

    def reducer_override(self, thing: object) -> Any:
        if thing is int:
            return NotImplemented
        if isinstance(thing, _BY_NAME):
            return int, ()  # look no further
        kind = type(thing)
        if not self._is_in_pandas and kind.__module__.partition(".")[0] == "pandas":
            _Scanner(is_in_pandas=True).dump(thing)  # pandas finds NaN by its value
            return int, ()
        # A class with its own `__reduce__` knows how it is copied, as the helpers in pandas's pickles do.
        is_plain = kind.__reduce__ is object.__reduce__ or isinstance(thing, (BaseException, Iterator))
        if is_plain and kind.__eq__ is object.__eq__:
            raise pickle.PicklingError(f"a copy of a {kind.__name__} object is not equal to it")
        return NotImplemented


def check_copies_are_equal(elements: object) -> None:
    """Raise `PicklingError` if elements hold an object that is equal only to itself."""
    _Scanner(is_in_pandas=False).dump(elements)
