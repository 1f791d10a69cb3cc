"""Generalized ufuncs: functions that need some axes whole."""

from __future__ import annotations

import functools
import inspect
import math
import re
from collections.abc import Callable
from typing import Any

import numpy as np

from coterie.array._core import calls, chunking
from coterie.array._core.base import Array, known_shape
from coterie.array._core.types import ArrayLike, DType, NDArray, Shape
from coterie.array._core.validation import fitting
from coterie.array._routines import elementwise, shapes
from coterie.array._routines.arguments import as_shape
from coterie.array._routines.blocks import aligned, lengths_of, name_of
from coterie.array._routines.outputs import Output, call_once

__all__ = ["apply_gufunc", "as_gufunc", "gufunc"]

# The names of an array's core axes.
_Names = tuple[str, ...]
_REMEDY = "the signature says which axes the function returns, and output_sizes= how long new ones are"


def _signature(text: str) -> tuple[list[_Names], list[_Names], bool]:
    """Parse a signature like ``"(i,j),(j)->(i)"``.

    Return the core axes of the inputs and of the outputs, and whether the function returns a tuple.
    """
    left, _, right = text.replace(" ", "").partition("->")
    inputs, outputs = (
        [tuple(filter(None, group.split(","))) for group in re.findall(r"\(([^)]*)\)", side)]
        for side in (left, right)
    )
    if not outputs or (left and not inputs):
        raise ValueError(f"not a valid gufunc signature: {text!r}; it looks like '(i,j),(j)->(i)'")
    return inputs, outputs, len(outputs) > 1 or right.endswith(",")


def _core_sizes(arrays: list[Array], inner: list[_Names]) -> dict[str, int]:
    sizes: dict[str, int] = {}
    for array, names in zip(arrays, inner, strict=True):
        if array.ndim < len(names):
            raise ValueError(f"an array of shape {array.shape} does not have the axes {names}")
        for name, length in zip(names, known_shape(array)[array.ndim - len(names) :], strict=True):
            if sizes.setdefault(name, length) != length:
                raise ValueError(f"axis {name!r} has different lengths: {sizes[name]} and {length}")
    return sizes


def _trial(func: Callable[..., object], arrays: list[Array], loops: list[int]) -> object:
    """Call a function for one item, to find the dtypes of its results."""
    # Give the leading loop axes length one. Keep the core axes' lengths, since the function may depend on them.
    small = [np.ones((1,) * n + array.shape[n:], array.dtype) for array, n in zip(arrays, loops, strict=True)]
    try:
        with np.errstate(all="ignore"):
            return func(*small)
    except Exception as error:
        raise ValueError(
            "apply_gufunc: the dtype of the results could not be found by calling the function for one item; say it "
            f"with output_dtypes=. The call raised {type(error).__name__}: {error}"
        ) from error


def _vectorized(func: Callable[..., object], signature: str, dtypes: list[DType]) -> Callable[..., Any]:
    """Vectorize a function that takes one item."""
    # Collect strings as objects, because with a signature `np.vectorize` would truncate them to one character.
    otypes = [object if one.kind in "SU" else one for one in dtypes]
    loop = np.vectorize(func, signature=signature, otypes=otypes)

    def call(*blocks: NDArray) -> object:
        outputs = loop(*blocks)
        results = tuple(
            np.asarray(one, dtype.kind) if dtype.kind in "SU" else one
            for one, dtype in zip(outputs if len(dtypes) > 1 else [outputs], dtypes, strict=True)
        )
        return results if len(dtypes) > 1 else results[0]

    return call


def _core_axes(
    axes: Any, axis: int | None, keepdims: bool, inner: list[_Names], outer: list[_Names]
) -> tuple[list[tuple[int, ...]], list[tuple[int, ...]]]:
    """Return the positions of the core axes in each input and in each output."""
    if keepdims:
        if any(outer) or len({len(names) for names in inner}) > 1:
            raise ValueError("keepdims= needs inputs with equally many core axes, and outputs without any")
        outer = [inner[0]] * len(outer)
    every = [*inner, *outer]
    if axis is not None:
        if axes is not None:
            raise ValueError("only one of axis= and axes= can be given")
        if len({names for names in inner if names}) != 1 or max(map(len, every)) > 1:
            raise ValueError("axis= is for functions with a single core axis; use axes= for others")
        axes = [(axis,) * len(names) for names in every]
    if axes is None:
        axes = [tuple(range(-len(names), 0)) for names in every]
    if not isinstance(axes, (list, tuple)):
        raise ValueError(f"axes= must be a list with an entry for each array, not {axes!r}")  # noqa: TRY004 - dask raises this type
    core_axes = list(map(as_shape, axes))
    if len(core_axes) == len(inner):  # outputs may be omitted if they have no core axes, or with `keepdims`
        core_axes += [core_axes[0] if keepdims else ()] * len(outer)
    if list(map(len, core_axes)) != list(map(len, every)):
        raise ValueError(f"axes={axes} does not fit the core axes {every}")
    return core_axes[: len(inner)], core_axes[len(inner) :]


def _innermost(func: Any) -> Any:
    """Return the function underneath any decorators and partial applications."""
    func = inspect.unwrap(func)
    return _innermost(func.func) if isinstance(func, functools.partial) else func


def _ignores_chunks(func: object) -> bool:
    """Whether a function is known to treat items independently. A user's function should do so, but might not."""
    module = str(getattr(_innermost(func), "__module__", ""))
    return isinstance(func, np.ufunc) or module.startswith("xarray.")


def _divided(loops: dict[int, Shape], item: int) -> dict[int, Shape]:
    """Split the chunks of the loop axes if the blocks are large; `item` is the number of elements in the core axes."""
    loops = dict(loops)
    size = item * math.prod(map(max, loops.values()))
    if math.isnan(size) or size <= 8 * calls.PIECE:
        return loops
    for loop in sorted(loops, reverse=True):  # from the first axis on
        row = item * math.prod(max(parts) for other, parts in loops.items() if other != loop)
        length = max(calls.PIECE // row, 1)
        loops[loop] = tuple(piece for part in loops[loop] for piece in chunking.uniform(part, length))
    return loops


def apply_gufunc(
    func: Callable[..., object],
    signature: str,
    *args: ArrayLike,
    axes: Any = None,
    axis: int | None = None,
    keepdims: bool = False,
    output_dtypes: Any = None,
    output_sizes: dict[str, int] | None = None,
    vectorize: bool | None = None,
    allow_rechunk: bool = False,  # noqa: ARG001 - the function always gets these axes whole
    meta: object = None,
    **kwargs: object,
) -> Any:
    """Call a generalized ufunc: a function that needs some axes whole and loops over all others.

    Parameters
    ----------
    func : callable
        A function that behaves like a generalized ufunc of NumPy's.
    signature : str
        The axes that the function needs whole, which are the last ones of each array, and those that it
        returns: ``"(i,j),(j)->(i)"``.
    axes : list of tuple of int, optional
        For each array, and each result, the positions of these axes, if they are not the last ones.
    axis : int, optional
        The position of that axis, for functions that need only one axis whole.
    keepdims : bool, default False
        Whether results keep the axes that the function removes, with the length one.
    output_dtypes : dtype or sequence, optional
        The types of the returned elements.
    output_sizes : dict, optional
        The lengths of returned axes that no array has.
    vectorize : bool, default False
        Whether the function accepts only one item at a time, so that it has to be called in a loop.

    Notes
    -----
    Your own function is called once per chunk, as in Dask. For a NumPy ufunc, an xarray function or
    ``vectorize=True``, chunks of more than 4 million elements are split along the loop axes.

    Examples
    --------
    >>> import numpy as np
    >>> da.apply_gufunc(
    ...     lambda x: np.mean(x, axis=-1), "(i)->()", da.ones((3, 4)), output_dtypes=float
    ... ).compute()
    array([1., 1., 1.])
    """
    inner, outputs, several = _signature(signature)
    if len(inner) != len(args):
        raise ValueError(f"{signature!r} is for {len(inner)} arrays, but {len(args)} were given")
    if meta is not None and output_dtypes is not None:
        raise ValueError("only one of meta= and output_dtypes= can be given")
    input_axes, output_axes = _core_axes(axes, axis, keepdims, inner, outputs)
    arrays = [
        elementwise.asarray(arg)
        if core_axes == tuple(range(-len(core_axes), 0))
        else shapes.moveaxis(arg, core_axes, range(-len(core_axes), 0))
        for arg, core_axes in zip(args, input_axes, strict=True)
    ]
    sizes = _core_sizes(arrays, inner)
    counts = [array.ndim - len(names) for array, names in zip(arrays, inner, strict=True)]  # of loop axes
    given: Any = output_dtypes if meta is None else meta
    if given is None:
        called: Callable[..., object] = functools.partial(func, **kwargs)
        given = _trial(np.vectorize(called, signature=signature) if vectorize else called, arrays, counts)
    single = not isinstance(given, (list, tuple))
    each = [given] if single else given  # dtypes, or else examples of the results
    dtypes = [np.asarray(one).dtype if output_dtypes is None else np.dtype(one) for one in each]
    if len(dtypes) != len(outputs) or (single and several):
        raise ValueError(f"{signature!r} has {len(outputs)} results, but there are dtypes for {len(dtypes)}")
    loops = max(counts, default=0)
    # Number the loop axes from the end, because broadcasting aligns the last axes. Core axes use their names.
    pairs = [(x, (*range(n)[::-1], *names)) for x, n, names in zip(arrays, counts, inner, strict=True)]
    # Each core axis becomes a single chunk. Rechunking costs nothing here, so `allow_rechunk` is not needed.
    lengths = lengths_of(pairs, align=True)
    lengths.update({name: (size,) for name, size in sizes.items()})
    loop_chunks = {loop: lengths[loop] for loop in range(loops)}
    label = name_of(_innermost(func))
    every = sizes | (output_sizes or {})
    item = max(math.prod(every.get(name, 1) for name in names) for names in (*inner, *outputs))
    lengths.update(_divided(loop_chunks, item) if vectorize or _ignores_chunks(func) else {})
    is_cut = any(lengths[loop] is not parts for loop, parts in loop_chunks.items())
    # Pass a 0-dimensional object, such as None for missing weights, as a constant. The engine cannot hold objects.
    inputs = [
        (np.array(arg, object), None)
        if array.dtype == object and not array.ndim and not isinstance(arg, Array)
        else (aligned(array, letters, lengths), letters)
        for arg, (array, letters) in zip(args, pairs, strict=True)
    ]
    # Set the output sizes only after aligning the inputs, because an output may resize an axis that an input also has.
    lengths |= {name: (size,) for name, size in (output_sizes or {}).items()}
    if missing := [name for names in outputs for name in names if name not in lengths]:
        raise ValueError(f"output_sizes= must have the length of the new axis {missing[0]!r}")
    out_inds = [(*range(loops)[::-1], *names) for names in outputs]
    chunks = [[lengths[letter] for letter in out_ind] for out_ind in out_inds]

    def call(blocks: list[NDArray], /, **named: object) -> object:
        # Bind the keyword arguments first, or np.vectorize() would loop over them, too.
        called: Callable[..., Any] = functools.partial(func, **named)
        return (_vectorized(called, signature, dtypes) if vectorize else called)(*blocks)

    def select(number: int, result: Any, shape: tuple[int, ...]) -> NDArray:
        return fitting(result[number] if several else result, shape, label, _REMEDY)

    wanted = [
        Output(out_ind, chunks[number], dtypes[number], functools.partial(select, number))
        for number, out_ind in enumerate(out_inds)
    ]
    results = []
    for computed, core_axes in zip(
        call_once(call, label, inputs, loops, wanted, kwargs), output_axes, strict=True
    ):
        one = (
            computed.rechunk({loops - 1 - loop: parts for loop, parts in loop_chunks.items()})
            if is_cut
            else computed
        )
        if keepdims:
            one = one[(..., *(None,) * len(core_axes))]
        results.append(shapes.moveaxis(one, range(-len(core_axes), 0), core_axes))
    return tuple(results) if several else results[0]


class gufunc:  # noqa: N801 - dask's name
    """A function that is bound to the arguments of :func:`apply_gufunc`.

    >>> import numpy as np
    >>> mean = da.gufunc(lambda x: np.mean(x, axis=-1), signature="(i)->()", output_dtypes=float)
    >>> mean(da.ones((3, 4))).compute()
    array([1., 1., 1.])
    """

    def __init__(self, pyfunc: Callable[..., object], *, signature: str, **settings: Any) -> None:
        self.pyfunc = pyfunc
        self.signature = signature
        self._settings = settings
        functools.update_wrapper(self, pyfunc)

    def __call__(self, *args: ArrayLike, allow_rechunk: bool = False, **kwargs: Any) -> Any:
        kwargs["allow_rechunk"] = allow_rechunk
        return apply_gufunc(self.pyfunc, self.signature, *args, **self._settings | kwargs)

    def __repr__(self) -> str:
        name = getattr(self.pyfunc, "__name__", self.pyfunc)
        return f"gufunc({name}, signature={self.signature!r})"


def as_gufunc(signature: str, **settings: Any) -> Callable[[Callable[..., Any]], gufunc]:
    """Return a decorator that turns a function into a :class:`gufunc`.

    >>> @da.as_gufunc("(i)->()", output_dtypes=float)
    ... def total(x):
    ...     return x.sum(axis=-1)
    >>> total(da.ones((3, 4))).compute()
    array([4., 4., 4.])
    """
    return lambda pyfunc: gufunc(pyfunc, signature=signature, **settings)
