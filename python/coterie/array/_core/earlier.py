"""The release 0.2 signatures that differ from Dask's. Release 0.3 adopted Dask's, but calls in both forms work.

Each function here has the earlier signature. It returns the arguments under their present names, or None if the types
of the arguments show that the call is in the present form.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TypeVar, cast

import numpy as np

from coterie._coterie import ArrayNode

_F = TypeVar("_F", bound=Callable[..., object])
_Arguments = dict[str, object] | None
_BOOL = (bool, np.bool_)


def also_accepts(earlier: Callable[..., _Arguments], *, is_method: bool = True) -> Callable[[_F], _F]:
    """Let a function also take the calls of an `earlier` signature."""

    def decorate(function: _F) -> _F:
        @functools.wraps(function)
        def call(*args: object, **keywords: object) -> object:
            try:
                translated = earlier(*args[is_method:], **keywords)
            except TypeError:  # the call does not fit the earlier signature
                translated = None
            if translated is None:
                return function(*args, **keywords)
            return function(*args[:is_method], **translated)

        vars(call)["_earlier"] = earlier
        return cast("_F", call)

    return decorate


def constructor(node: object, chunks: object, dtype: object, later: object = None) -> _Arguments:
    if node is not None and not isinstance(node, ArrayNode):
        return None
    return {"dask": (node, later), "name": None, "chunks": chunks, "dtype": dtype}


def astype(dtype: object, casting: object, copy: object = True) -> _Arguments:
    is_casting = casting in ("no", "equiv", "safe", "same_kind", "same_value", "unsafe")
    return {"dtype": dtype, "casting": casting, "copy": copy} if is_casting else None


def moment(order: object, axis: object, keepdims: object, **others: object) -> _Arguments:
    # Dask's signature has `dtype` in this position. A dtype is never a bool or an int, so those mean `keepdims`.
    is_flag = isinstance(keepdims, (*_BOOL, int))
    return {"order": order, "axis": axis, "keepdims": keepdims, **others} if is_flag else None


def rechunk(chunks: object, balance: object, **others: object) -> _Arguments:
    return {"chunks": chunks, "balance": balance, **others} if isinstance(balance, _BOOL) else None


def map_blocks(function: object, **others: object) -> _Arguments:
    return None if "func" in others else {"func": function, **others}


def map_overlap(function: object, depth: object, boundary: object = None, **others: object) -> _Arguments:
    return map_blocks(function, depth=depth, boundary=boundary, **others)


def array(a: object, dtype: object = None, **others: object) -> _Arguments:
    return None if "x" in others else {"x": a, "dtype": dtype, **others}


def choice(
    a: object, size: object, replace: object, p: object, axis: object, chunks: object, **others: object
) -> _Arguments:
    if isinstance(chunks, _BOOL):
        return None
    return {"a": a, "size": size, "replace": replace, "p": p, "axis": axis, "chunks": chunks, **others}
