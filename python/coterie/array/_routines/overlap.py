"""Applying functions to chunks that overlap with their neighbours."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise, zip_longest
from typing import Any, NamedTuple

import numpy as np

from coterie.array._core import chunking
from coterie.array._core.base import Array, known_shape
from coterie.array._core.types import NDArray, Shape
from coterie.array._core.validation import REMEDY, fitting
from coterie.array._routines import elementwise, padding
from coterie.array._routines.arguments import axis_of, of_block
from coterie.array._routines.blocks import Blocks, Plan, aligned, lengths_of
from coterie.array._runtime import foreign

__all__ = ["map_overlap"]


class Border(NamedTuple):
    """How blocks are extended along one axis."""

    before: int
    after: int
    #: The mode or the value for elements beyond the ends of the array. With None, blocks are not extended there.
    boundary: object

    def inner(self, lengths: Shape) -> list[slice]:
        """Return, for extended blocks of these lengths, the slice of each block that omits the added elements."""
        starts = [self.before] * len(lengths)
        stops = [length - self.after for length in lengths]
        if self.boundary is None:
            starts[0] = 0
            stops[-1] = lengths[-1]
        return list(map(slice, starts, stops))


_NO_BORDER = Border(0, 0, None)


def _for_each_axis(thing: object, ndim: int, default: object) -> list[Any]:
    if isinstance(thing, dict):
        for axis in thing:
            axis_of(axis, ndim)
        return [thing.get(axis, thing.get(axis - ndim, default)) for axis in range(ndim)]
    if not isinstance(thing, (tuple, list)):
        return [default if thing is None else thing] * ndim
    if len(thing) != ndim:
        raise ValueError(f"{thing} has values for {len(thing)} axes, but the array has {ndim}")
    return list(thing)


_REMEDY = f"trim=False is for a function that removes the added elements itself; {REMEDY}"
# Dask's "reflect" repeats the element at the edge, which NumPy calls "symmetric".
_MODES = {"reflect": "symmetric", "periodic": "wrap", "nearest": "edge"}


def map_overlap(
    func: Any,
    *args: Any,
    depth: Any = None,
    boundary: Any = None,
    trim: bool = True,
    align_arrays: bool = True,
    allow_rechunk: bool = True,
    **kwargs: Any,
) -> Array:
    """Call a function on each chunk, extended by elements of its neighbours.

    Parameters
    ----------
    func : callable
        Receives a block that is longer at both ends, and returns a block of the same shape.
    *args : array_like
        Arrays that have the same shape, or can be broadcast to it.
    depth : int, tuple, dict or list
        The number of elements to add at each end of a block, for each axis. An axis may have two numbers, one
        for each end. A list has a depth for each array.
    boundary : str, number, tuple, dict or list, optional
        The elements beyond the edges of the array: "reflect", "periodic", "nearest", or a value. With "none",
        the default, blocks are not extended there. A list has a boundary for each array.
    trim : bool, default True
        Whether to remove the results for the added elements. With False, they stay unless the function removes them.
        Without `chunks`, a call of the function at once tells whether it does; see :func:`map_blocks`.
    align_arrays : bool, default True
        Whether to rechunk the arrays so that their chunks match. Otherwise all arrays must have the same number of
        chunks.
    allow_rechunk : bool, default True
        Whether to join chunks that are shorter than the overlap, instead of raising an error.
    **kwargs : object
        Arguments of :func:`map_blocks`, and of the function.

    Examples
    --------
    >>> import numpy as np
    >>> x = da.arange(6, chunks=3)
    >>> x.map_overlap(lambda b: b + np.roll(b, 1), depth=1, boundary=0).compute()
    array([0, 1, 3, 5, 7, 9])
    """
    if (isinstance(func, Array) or foreign.is_dask_array(func)) and args and callable(args[0]):
        # Old Dask programs pass the array first, then the function, and then the settings.
        array = func
        func = args[0]
        given: list[Any] = [*args[1:]]
        args = (array,)
        defaults = [depth, boundary, trim]
        depth, boundary, trim = given + defaults[len(given) :]
    if not callable(func):
        raise TypeError(
            f"the first argument must be the function, as in map_overlap(function, x), not {type(func).__name__}"
        )
    arrays = [elementwise.asarray(arg) for arg in args]
    depths, boundaries = (one if isinstance(one, list) else [one] * len(arrays) for one in (depth, boundary))
    settings = zip(arrays, depths, boundaries, strict=True)
    borders = [borders_of(deep, edge, array.ndim) for array, deep, edge in settings]
    arrays = _aligned(arrays, borders, align_arrays, allow_rechunk)
    plan = Plan(func, *map(_widened, arrays, borders), **foreign.admit_lazy(kwargs))
    # Trim by the borders of the first array of maximal `ndim`. `plan.letters` counts axes from the end.
    most = max(range(len(arrays)), key=lambda index: arrays[index].ndim)
    edges = dict(enumerate(reversed(borders[most])))
    edges = {one: edge for one, edge in edges.items() if (edge.before or edge.after) and one in plan.letters}
    if not trim:
        # With `trim=False`, the function may or may not trim the extended blocks itself. The engine needs the
        # block lengths in advance, so find them out unless the caller passed `chunks=`.
        if kwargs.get("chunks") is None and edges and _trims(plan, edges):
            plan.chunks = [
                arrays[most].chunks[-1 - letter] if letter in edges else parts
                for letter, parts in zip(plan.letters, plan.chunks, strict=True)
            ]
        return plan.array()
    # `whole` holds the untrimmed block lengths. Give `plan` the trimmed lengths, because `call` trims each block.
    whole = plan.chunks
    kept = [edges.get(letter, _NO_BORDER).inner(whole[axis]) for axis, letter in enumerate(plan.letters)]

    def call(block: tuple[int, ...], blocks: list[NDArray], /, **named: object) -> NDArray:
        result = fitting(plan.call(block, blocks, **named), of_block(whole, block), plan.name, _REMEDY)
        return result[of_block(kept, block)]

    plan.chunks = [tuple(one.stop - one.start for one in slices) for slices in kept]
    return plan.array(call)


def _trims(plan: Plan, edges: dict[int, Border]) -> bool:
    """Whether a function removes the added elements itself, judging by a trial or else by the first block."""

    def length(letter: int) -> int:
        # Make a trial block longer than its borders, so that something is left if the function trims it.
        return 2 * (edges[letter].before + edges[letter].after) + 3 if letter in edges else 1

    zeros = [np.zeros([length(one) for one in letters or ()], arg.dtype) for arg, letters in plan.pairs]
    given = list(map(length, plan.letters))
    if not (shape := plan.trial_shape(zeros)):
        shape = plan.first_shape()
        given = [parts[0] for parts in plan.chunks]
    axes = zip(plan.letters, shape, given, strict=False)
    return any(returned < passed for letter, returned, passed in axes if letter in edges)


def borders_of(depth: object, boundary: object, ndim: int) -> list[Border]:
    """Return the border of each axis, from the arguments of :func:`map_overlap`."""
    borders = []
    depths = _for_each_axis(depth, ndim, 0)
    boundaries = _for_each_axis(boundary, ndim, "none")
    for axis_depth, edge in zip(depths, boundaries, strict=True):
        before, after = (axis_depth, axis_depth) if np.ndim(axis_depth) == 0 else axis_depth
        if min(before, after) < 0:
            raise ValueError(f"depth= must not be negative: {depth}")
        is_none = isinstance(edge, str) and edge == "none"
        borders.append(Border(int(before), int(after), None if is_none else edge))
    return borders


def _aligned(
    arrays: Sequence[Array], borders: Sequence[list[Border]], align: bool, allow_rechunk: bool
) -> list[Array]:
    """Return the arrays with chunks that match, and that are at least as long as the overlap."""
    # The largest depth of any array along each axis, counted from the last axis.
    depths = ([max(one.before, one.after) for one in reversed(several)] for several in borders)
    deepest = [max(each) for each in zip_longest(*depths, fillvalue=0)]
    letters = [tuple(range(array.ndim))[::-1] for array in arrays]
    if align and len(arrays) > 1:
        common = lengths_of(list(zip(arrays, letters, strict=True)), align=True)
        arrays = [aligned(array, each, common) for array, each in zip(arrays, letters, strict=True)]
    result = []
    for array, each in zip(arrays, letters, strict=True):
        known_shape(array)
        chunks = tuple(
            # An axis of length one is broadcast, and may be shorter than the overlap.
            parts if sum(parts) == 1 and len(arrays) > 1 else _long_enough(parts, deepest[letter])
            for letter, parts in zip(each, array.chunks, strict=True)
        )
        if chunks != array.chunks and not allow_rechunk:
            raise ValueError(
                f"the overlap is longer than the shortest of the chunks {array.chunks}; rechunk the array, or leave out "
                "allow_rechunk=False"
            )
        result.append(array.rechunk(chunks))
    return result


def _widened(array: Array, borders: Sequence[Border]) -> Blocks:
    """Return the extended blocks of an array."""
    widened = array
    ranges = []
    for axis, (length, (before, after, edge)) in enumerate(zip(array.shape, borders, strict=True)):
        parts = list(pairwise(chunking.cuts(array.chunks[axis])))
        if edge is None:
            ranges.append(tuple((max(a - before, 0), min(b + after, length)) for a, b in parts))
        else:
            widened = _padded(widened, axis, before, after, edge) if before or after else widened
            # Padding shifts all elements right by `before`, so the block and its left overlap now start at `a`.
            ranges.append(tuple((a, b + before + after) for a, b in parts))
    return Blocks(widened, ranges)


def _long_enough(parts: tuple[int, ...], depth: int) -> tuple[int, ...]:
    """Return chunks that are at least as long as the overlap.

    As in dask, a short chunk borrows elements from the previous chunk, or joins it if that has too few to spare.
    """
    if min(parts) >= depth:
        return parts
    lengths = [parts[0]]
    for previous, length in pairwise(parts):
        follows_long = length < depth <= previous
        if follows_long and lengths[-1] + length > 2 * depth:
            lengths[-1:] = [lengths[-1] + length - depth, depth]
        elif follows_long or lengths[-1] < depth:
            lengths[-1] += length
        else:
            lengths.append(length)
    if len(lengths) > 1 and lengths[-1] < depth:
        lengths[-2:] = [lengths[-2] + lengths[-1]]
    if lengths[0] < depth:
        raise ValueError(
            f"an overlap of {depth} is longer than the whole axis, which has the length {sum(parts)}"
        )
    return tuple(lengths)


def _padded(array: Array, axis: int, before: int, after: int, edge: object) -> Array:
    widths = [(before, after) if one == axis else (0, 0) for one in range(array.ndim)]
    if not isinstance(edge, str):
        return padding.pad(array, widths, constant_values=edge)
    if edge not in _MODES:
        raise ValueError(
            f"boundary is {edge!r}; it must be 'reflect', 'periodic', 'nearest', 'none' or a value"
        )
    return padding.pad(array, widths, _MODES[edge])
