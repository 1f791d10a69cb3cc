"""Reductions with your own functions, as in `dask.array.reductions`.

Examples
--------
>>> import numpy as np
>>> from coterie.array.reductions import cumreduction
>>> cumreduction(np.maximum.accumulate, np.maximum, 0, da.asarray([1, 3, 2])).compute()
array([1, 3, 3])
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from coterie.array._core import calls
from coterie.array._core.base import Array, known_shape
from coterie.array._core.interface import Out
from coterie.array._core.types import ArrayLike, DTypeLike
from coterie.array._core.validation import takes
from coterie.array._routines.arguments import write
from coterie.array._routines.reductions import reduction
from coterie.array._routines.shapes import with_axis

__all__ = ["cumreduction", "reduction"]


def __dir__() -> list[str]:
    return __all__


def cumreduction(
    func: Callable[..., Any],
    binop: object,  # noqa: ARG001 - dask's parameter
    ident: object,  # noqa: ARG001 - dask's parameter
    x: ArrayLike,
    axis: int | None = None,
    dtype: DTypeLike | None = None,
    out: Out = None,
    method: str = "sequential",  # noqa: ARG001 - dask's parameter
    preop: object = None,  # noqa: ARG001 - dask's parameter
) -> Array:
    """Apply a cumulative function along an axis, or to the flattened array: ``func(lines, axis=axis)``.

    The function gets whole lines. So `binop`, `ident`, `method` and `preop`, which tell dask how to combine the
    results for chunks, are not needed.

    >>> import numpy as np
    >>> da.reductions.cumreduction(np.cumsum, np.add, 0, da.ones(3, chunks=2)).compute()
    array([1., 2., 3.])
    """
    x, one = with_axis(x, axis)
    is_typed = takes(func, "dtype") or isinstance(getattr(func, "__self__", None), np.ufunc)
    settings = {"axis": one, "dtype": dtype} if is_typed and dtype is not None else {"axis": one}
    if dtype is None:
        dtype = func(np.ones((1,) * x.ndim, x.dtype), **settings).dtype
    result = calls.along(
        lambda lines: func(lines, **settings), "scan", x, [one], [known_shape(x)[one]], dtype, is_opaque=True
    )
    return result.rechunk(x.chunks) if out is None else write(out, result, "unsafe")
