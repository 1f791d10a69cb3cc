"""Whether copies can stand in for elements. A sentinel such as ``MISSING = object()`` is not equal to its copy."""

from __future__ import annotations

import datetime as dt
import enum
import io
import pickle
import types
from typing import Any

# Loading a pickle gives the same object again, or one that behaves the same.
_BY_NAME = (type, types.FunctionType, types.BuiltinFunctionType, types.ModuleType, enum.Enum, dt.tzinfo)


class _Discard(io.RawIOBase):
    def write(self, data: Any) -> int:
        return memoryview(data).nbytes


class _Scanner(pickle.Pickler):
    """Visits all objects as pickle does. It is not called for numbers, strings and the built-in containers."""

    def reducer_override(self, thing: object) -> Any:
        if thing is int:
            return NotImplemented
        if isinstance(thing, _BY_NAME):
            return int, ()  # look no further
        kind = type(thing)
        # The second test spares the helpers in the pickles of other objects, such as those of NumPy's dtypes.
        if kind.__eq__ is object.__eq__ and (
            kind.__reduce__ is object.__reduce__ or isinstance(thing, BaseException)
        ):
            raise pickle.PicklingError(f"a copy of a {kind.__name__} object is not equal to it")
        return NotImplemented


def check_copies_are_equal(elements: object) -> None:
    """Raise `PicklingError` if elements hold an object that is equal only to itself."""
    _Scanner(_Discard(), protocol=5, buffer_callback=lambda _: None).dump(elements)
