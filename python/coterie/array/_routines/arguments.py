"""Arguments that many functions have: where their result is written, and what only steers dask."""

from __future__ import annotations

from numbers import Integral
from typing import Any, TypedDict

import numpy as np

from coterie.array._core.base import Array
from coterie.array._routines import elementwise


class Options(TypedDict, total=False):
    """What reductions accept in NumPy or dask besides their own arguments.

    A reduction refuses those that NumPy's function of its name does not have.
    """

    out: Any
    """An array that the result is written to, and that is returned."""
    where: Any
    """A mask of the elements to reduce."""
    initial: Any
    """The value that the reduction starts with."""
    mean: Any
    """The mean, computed with ``keepdims=True``, if it is known already."""
    split_every: Any
    """How dask combines the results of chunks. It has no effect here."""


def check_split(split_every: Any) -> None:
    """Refuse what dask refuses as `split_every=`, which has no effect here."""
    counts = split_every.values() if isinstance(split_every, dict) else [split_every]
    if split_every is not None and not all(isinstance(one, Integral) and int(one) >= 0 for one in counts):
        raise ValueError(f"split_every= must be a number of chunks, or a dict of them, not {split_every!r}")


def write(out: Any, result: Array, casting: Any = "same_kind", stretches: bool = False) -> Any:
    """Write a result to the array that was given as `out=`, and return that array.

    A chunked array stays lazy. A NumPy array is written to at once. With `stretches`, the result is broadcast
    to a larger array, as ufuncs do.
    """
    if not isinstance(out, (Array, np.ndarray)):
        raise TypeError(f"out= must be an array, not {type(out).__name__}")
    shape = result._known()
    if out.shape != shape:
        # The result may be stretched to the target, but never the target to the result.
        if not stretches or np.broadcast_shapes(shape, out.shape) != out.shape:
            raise ValueError(f"out= has the shape {out.shape}, but the result has the shape {shape}")
        result = elementwise.broadcast(result, out.shape)
    if isinstance(out, np.ndarray):
        np.copyto(out, result.compute(), casting)
    else:
        out._change(elementwise.astype(result, out.dtype, casting))
    return out
