"""Arguments that many functions share: axes, shapes, `out=`, and options that matter only to dask."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from numbers import Integral
from typing import Any, TypeVar

import numpy as np

from coterie.array._core.base import Array, assign, known_shape, map_arrays
from coterie.array._core.calls import unmasked
from coterie.array._core.interface import SplitEvery
from coterie.array._core.types import Axes, Casting, Shape, Span
from coterie.array._routines import elementwise

_Part = TypeVar("_Part")


def as_tuple(numbers: Any) -> tuple[Any, ...]:
    """Return an argument that is one number or a sequence of numbers as a tuple."""
    return numbers if isinstance(numbers, tuple) else tuple(numbers) if np.ndim(numbers) else (numbers,)


def as_shape(shape: Any) -> Shape:
    """Return an argument that is one integer or an iterable of lengths as a tuple."""
    return (shape,) if isinstance(shape, Integral) else tuple(shape)


def axis_of(axis: int, ndim: int) -> int:
    """Return an axis counted from 0; raise an error if it does not exist."""
    if not -ndim <= axis < ndim:
        raise np.exceptions.AxisError(axis, ndim)
    return int(axis) % ndim


def axes_of(axis: Axes, ndim: int) -> tuple[int, ...]:
    """Return the axes that `axis` names, counted from 0; raise an error for missing or repeated axes."""
    if axis is None:
        return tuple(range(ndim))
    if isinstance(axis, int):
        return (axis_of(axis, ndim),)
    axes = tuple(axis_of(one, ndim) for one in as_tuple(axis))
    if len(set(axes)) < len(axes):
        raise ValueError("duplicate value in 'axis'")
    return axes


def key_along(axis: int, part: _Part) -> tuple[slice | _Part, ...]:
    """Return an index that applies `part` to one axis, counted from 0, and keeps all other axes."""
    return (*(slice(None),) * axis, part)


def spans_along(x: Array, axis: int, ranges: list[tuple[int, int]]) -> list[Span]:
    """Return the spans with which each block reads its entry of `ranges` along `axis`, and its own region elsewhere."""
    return [(axis, ranges) if one == axis else one for one in range(x.ndim)]


def of_block(by_axis: Sequence[Sequence[_Part]], block: Sequence[int]) -> tuple[_Part, ...]:
    """Pick a block's entry for each axis. For example, ``of_block(chunks, block)`` is the shape of the block."""
    return tuple(entries[index] for entries, index in zip(by_axis, block, strict=True))


class _Gap:
    """A placeholder for an array that :func:`template_of` has taken out."""


def template_of(thing: object) -> Callable[[Sequence[object]], Any]:
    """Return a function that rebuilds `thing`, with the given values in place of its chunked arrays.

    The function holds no reference to those arrays, so it can be sent to workers: pickling an array would compute it.
    """
    template = map_arrays(lambda _: _Gap(), thing)

    def filled(values: Sequence[object]) -> Any:
        remaining = iter(values)
        return map_arrays(lambda _: next(remaining), template, lambda one: type(one) is _Gap)

    return filled


def check_split(split_every: SplitEvery) -> None:
    """Validate `split_every=` as dask does, although it has no effect here."""
    counts = split_every.values() if isinstance(split_every, dict) else [split_every]
    if split_every is not None and not all(isinstance(one, Integral) and int(one) >= 0 for one in counts):
        raise ValueError(f"split_every= must be a number of chunks, or a dict of them, not {split_every!r}")


def write(out: object, result: Array, casting: Casting = "same_kind", stretches: bool = False) -> Any:
    """Write a result to the array that was given as `out=`, and return that array.

    If `out` is a chunked array, it stays lazy; if it is a NumPy array, it is written immediately. With `stretches`, the
    result is broadcast to a larger `out`, as ufuncs do.
    """
    if not isinstance(out, (Array, np.ndarray)):
        raise TypeError(f"out= must be an array, not {type(out).__name__}")
    shape = known_shape(result)
    if out.shape != shape:
        # The result may be broadcast to the target, but never the target to the result.
        if not stretches or np.broadcast_shapes(shape, out.shape) != out.shape:
            raise ValueError(f"out= has the shape {out.shape}, but the result has the shape {shape}")
        result = elementwise.broadcast(result, out.shape)
    if isinstance(out, np.ndarray):
        elements = (result if np.ma.isMaskedArray(out) else unmasked(result)).compute()
        np.copyto(out, elements, casting)
        if np.ma.isMaskedArray(elements):
            out.mask = np.ma.getmaskarray(elements)  # type: ignore[attr-defined]
    else:
        assign(out, elementwise.astype(result, out.dtype, casting))
    return out
