"""Finds the modules that pickles import, without importing any."""

from __future__ import annotations

import contextlib
import functools
import io
import itertools
import pickle
import re
from collections.abc import Iterable
from types import CodeType
from typing import Any

# How a pickle of protocol 4 or 5 begins.
_HEADERS = (b"\x80\x04", b"\x80\x05")


def find_references(pickles: Iterable[bytes], packages: frozenset[str]) -> tuple[set[str], list[CodeType]]:
    """Return the modules that loading these pickles imports, and the code of the functions that they hold by value.

    The pickles inside them count too. One that does not mention any of the top-level `packages` is skipped.
    """
    modules: set[str] = set()
    codes: list[CodeType] = []
    pending = list(pickles) if packages else []
    while pending:
        if not _compile_search(packages).search(data := pending.pop()):
            continue
        reader = _Reader(data, modules)
        with contextlib.suppress(Exception):  # the user's bytes may only look like a pickle
            reader.load()
        parts: Iterable[object] = reader.memo.copy().values()
        for part in parts:
            if isinstance(part, CodeType):
                codes.append(part)
            elif isinstance(part, bytes | bytearray) and part.startswith(_HEADERS):
                pending.append(bytes(part))
    return modules, codes


@functools.lru_cache(1)
def _compile_search(packages: frozenset[str]) -> re.Pattern[bytes]:
    names = b"|".join(re.escape(name.encode()) for name in packages)
    return re.compile(pickle.SHORT_BINUNICODE + b".(?:%b)[.%b]" % (names, pickle.MEMOIZE), re.DOTALL)


def _ignore(*_: object) -> None:
    pass


class _AnyType(type):
    """Accepts all that an unpickler does to an object."""

    __setitem__ = __setstate__ = add = append = extend = _ignore


class _Anything(metaclass=_AnyType):
    """Stands in for each class and function of a pickle, and for the results of calling them."""

    def __new__(cls, *_: object, **__: object) -> Any:
        return cls


class _Reader(pickle.Unpickler):
    """Loads only plain data and code objects, and adds the modules that the pickle names to `modules`."""

    def __init__(self, data: bytes, modules: set[str]) -> None:
        super().__init__(io.BytesIO(data), buffers=itertools.repeat(b""))
        self._modules = modules

    def persistent_load(self, _: object, /) -> Any:
        return _Anything

    def find_class(self, module: str, name: str) -> Any:
        self._modules.add(module)
        # cloudpickle's pickles call these two for a module and for the type of code.
        if module.startswith("cloudpickle") and name == "subimport":
            return self._modules.add
        if module.startswith("cloudpickle") and name == "_builtin_type":
            return lambda kind: CodeType if kind == "CodeType" else _Anything
        return _Anything
