"""Selections by a lazy mask, `x[mask]`, whose length is unknown. Many operations can run before the selection."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import calls, chunking
from coterie.array._core.base import Array, arrays_in, from_node, is_same, is_unresolved, map_arrays
from coterie.array._core.calls import node
from coterie.array._core.resolver import Resolver, Unresolved, unresolved_of
from coterie.array._core.types import Chunks, NDArray
from coterie.array._core.unresolved import promise


class Filtered(Unresolved):
    """The elements that a mask selects along the first axis of an array; the engine can compute both inputs."""

    def __init__(self, values: Array, mask: Array) -> None:
        super().__init__(values, mask)
        self.values, self.mask = self.inputs

    def runs(self) -> Sequence[object]:
        return [self.mask, self.values]

    def step(self, resolver: Resolver) -> Array:
        values, mask = resolver.known(self.inputs)
        is_large = not is_unresolved([values, mask]) and values.size > calls.PIECE
        if is_large and (kept := resolver.keep_remotely(mask)) is not None:
            return _selected_remotely(values, kept, resolver)
        # Compute the mask first, so that only the selected elements need to be computed.
        flags = resolver.compute(mask)
        # The length of each result chunk is the number of elements that the mask selects from the input chunk.
        cuts = itertools.pairwise(chunking.cuts(mask.chunks[0]))
        counts = tuple(int(np.count_nonzero(flags[start:end])) for start, end in cuts)
        # If many elements are selected, an array of their indices would take too much memory.
        is_many = sum(counts) > calls.PIECE and values.size and not is_unresolved(values)
        selected = _selected(values, flags) if is_many else values[np.flatnonzero(flags)]
        return resolver.keep_result(resolver.compute(selected), (counts, *values.chunks[1:]))


def _selected(values: Array, flags: NDArray) -> Array:
    """Return the rows of `values` whose flags are set. The rows are selected piece by piece."""
    rows = max(calls.PIECE * len(values) // values.size, 1)
    # Pieces from which nothing is selected are never computed.
    pieces = [(a, b) for a, b in itertools.pairwise(node(values).cuts(0, rows)) if flags[a:b].any()]
    mask = from_node(ArrayNode.memory(flags), [flags.shape], flags.dtype)
    return _picked(values, mask, pieces, [int(np.count_nonzero(flags[a:b])) for a, b in pieces])


def _selected_remotely(values: Array, mask: Array, resolver: Resolver) -> Array:
    """Return the rows that a mask selects. Only the row count of each piece is fetched to this process."""
    chunk_cuts = chunking.cuts(mask.chunks[0])
    cuts = sorted({*chunk_cuts, *node(values).cuts(0, max(calls.PIECE * len(values) // values.size, 1))})
    pieces = list(itertools.pairwise(cuts))
    inputs = [(mask, [(0, pieces)])]
    grid = [list(range(len(cuts)))]
    counted = calls.on_blocks(lambda _, __, flags: np.count_nonzero(flags[0]), "count", inputs, grid, int)
    counts = resolver.compute(counted)
    before = np.concatenate([[0], np.cumsum(counts)])
    chunks = tuple(np.diff(before[np.searchsorted(cuts, chunk_cuts)]).tolist()), *values.chunks[1:]
    if not before[-1]:
        return resolver.keep_result(np.empty((0, *values.shape[1:]), values.dtype), chunks)
    used = [piece for piece, count in zip(pieces, counts, strict=True) if count]
    return _picked(values, mask, used, counts[counts > 0].tolist(), chunks)


def _picked(
    values: Array, mask: Array, pieces: list[tuple[int, int]], counts: list[int], chunks: Chunks | None = None
) -> Array:
    """Return the rows that a mask selects from some pieces; `counts` says how many from each."""
    cuts = [chunking.cuts(tuple(counts)), *([0, length] for length in values.shape[1:])]
    inputs: calls.Inputs = [(array, [(0, pieces), *[None] * (array.ndim - 1)]) for array in (values, mask)]
    return calls.on_blocks(
        lambda _block, _region, both: both[0][both[1]], "x[mask]", inputs, cuts, values.dtype, chunks
    )


def before_selection(
    function: Callable[..., Any], args: Sequence[object], kwargs: Mapping[str, object]
) -> object:
    """Apply an elementwise function before the selection, if its arrays share one mask; otherwise return None.

    For example, `f(x[mask])` becomes `f(x)[mask]`. A reduction of that needs no copy of the selected elements.
    """
    arrays = arrays_in([args, kwargs])
    selections = list(filter(None, map(selection_of, arrays)))
    # Give up on a NumPy array or list operand, because its shape matches `x[mask]` rather than `x`.
    if not selections or any(isinstance(one, (np.ndarray, list, tuple)) for one in args):
        return None
    mask = selections[0].mask
    ndim = selections[0].values.ndim
    for array in arrays:
        if (selection := selection_of(array)) is not None:
            if array.ndim != ndim or not is_same(selection.mask, mask):
                return None
        elif is_unresolved(array) or array.ndim >= ndim:
            return None  # this operand may vary along the masked axis
    args, kwargs = map_arrays(lambda one: kept.values if (kept := selection_of(one)) else one, [args, kwargs])
    values = function(*args, **kwargs)
    if is_unresolved(values):
        return None
    lengths = next(array for array in arrays if array.ndim == ndim).chunks[0]
    return map_arrays(lambda result: apply_mask(result, mask, (lengths, *result.chunks[1:])), values)


def apply_mask(values: Array, mask: Array, chunks: Chunks) -> Array:
    """Return the elements that a mask selects along the first axis."""
    return promise(Filtered(values, mask), chunks, values.dtype)


def selection_of(x: Array) -> Filtered | None:
    """Return the source array and the mask of a selection; None for another array."""
    unresolved = unresolved_of(x)
    return unresolved if isinstance(unresolved, Filtered) else None
