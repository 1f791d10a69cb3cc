"""Reductions of groups: the elements that have the same label are reduced together."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Any

import numpy as np

from coterie.array._core import calls
from coterie.array._core.base import Array, known_shape
from coterie.array._core.calls import unmasked
from coterie.array._core.expressions import Region
from coterie.array._core.masks import is_masked
from coterie.array._core.types import ArrayLike, NDArray, Span
from coterie.array._routines import creation, elementwise, indexing, reductions, shapes
from coterie.array._routines.elementwise import apply, astype
from coterie.array._routines.masking import filled
from coterie.array._runtime.foreign import admit

__all__ = ["groupby_reduce"]

# For each reduction: the ufunc that combines two elements, and its identity. For min and max, the identity is
# the greatest or least value of the dtype, so the table stores only the sign of that value.
_FOLDS: dict[str, tuple[np.ufunc, float]] = {
    "all": (np.logical_and, 1),
    "any": (np.logical_or, 0),
    "max": (np.maximum, -1),
    "min": (np.minimum, 1),
    "prod": (np.multiply, 1),
    "sum": (np.add, 0),
}
_SKIPPING_NAN = ("nanmax", "nanmean", "nanmin", "nanprod", "nanstd", "nansum", "nanvar")
_NAMES = (*_FOLDS, "count", "mean", "std", "var", *_SKIPPING_NAN)
# The reductions that complex numbers, durations and dates support, in addition to "count".
_POSSIBLE = {
    "c": ("all", "any", "mean", "prod", "std", "sum", "var"),
    "m": ("max", "mean", "min", "sum"),
    "M": ("max", "mean", "min"),
}


def groupby_reduce(
    array: ArrayLike,
    by: ArrayLike,
    func: str = "mean",
    *,
    expected_groups: ArrayLike | None = None,
    ddof: float = 0,
) -> tuple[Array, NDArray]:
    """Reduce the elements of each group, in one pass over the array, as `flox.groupby_reduce` does.

    Parameters
    ----------
    array : array_like
        The elements: numbers, dates or durations.
    by : array_like
        A label for each element along the last axis, or the last axes. Elements whose label is masked, None, nan or NaT
        are left out.
    func : str
        ``"sum"``, ``"mean"``, ``"count"``, ``"min"``, ``"max"``, ``"var"``, ``"std"``, ``"prod"``, ``"any"`` or ``"all"``. With the
        prefix "nan", they skip nan and NaT; "count" always does.
    expected_groups : array_like, optional
        The labels to look for; by default all labels in `by`, sorted.
    ddof : float, default 0
        The number that `var` and `std` subtract from the count of elements.

    Returns
    -------
    tuple of Array and numpy.ndarray
        The results, with the groups along the last axis, and the label of each group.

    Examples
    --------
    >>> month = [1, 1, 2, 2, 2]
    >>> means, months = da.groupby_reduce(da.arange(5), month, "mean")
    >>> means.compute(), months
    (array([0.5, 3. ]), array([1, 2]))
    """
    if func not in _NAMES:
        raise ValueError(f"func={func!r} is not one of {', '.join(_NAMES)}")
    x = elementwise.asarray(array)
    if func == "count" and is_masked(x):  # integers would be counted without being read
        x = filled(elementwise.notnull(x), False).astype(np.intp)
        func = "sum"
    x = unmasked(x, groupby_reduce)
    labels = np.asanyarray(admit(by))
    kind = x.dtype.kind
    if kind not in "biuf" and func.removeprefix("nan") not in ("count", *_POSSIBLE.get(kind, ())):
        raise TypeError(f"func={func!r} is not possible for elements of {x.dtype}; convert them by astype()")
    if not labels.ndim or labels.shape != known_shape(x)[-labels.ndim :]:
        raise ValueError(
            f"by= needs a label for each element: its shape is {labels.shape}, that of the array {x.shape}"
        )
    # Merge the labelled axes into one, so that the groups always lie along the last axis.
    x = shapes.reshape(x, (*x.shape[: x.ndim - labels.ndim], labels.size))
    groups, codes = _numbered(labels.reshape(-1), expected_groups)
    return _Groups(codes, len(groups), func).reduce(x, ddof), groups


def _numbered(labels: NDArray, expected: ArrayLike | None) -> tuple[NDArray, NDArray]:
    """Return the group labels, and each element's group index, or -1 if it has no group."""
    known = ~np.ma.getmaskarray(labels)
    labels = np.asarray(labels)
    known &= np.fromiter(map(_is_label, labels), bool) if labels.dtype == object else labels == labels  # noqa: PLR0124 - nan and NaT differ from themselves
    codes = np.full(len(labels), -1)
    labels = labels[known]
    if expected is None:
        groups, codes[known] = np.unique(labels, return_inverse=True)
        return groups, codes
    if np.ma.is_masked(expected):
        raise ValueError("expected_groups= must not have masked labels; leave them out")
    groups = np.asarray(expected)
    if len(np.unique(groups)) < len(groups) or not len(groups):
        raise ValueError("expected_groups= must have labels that all differ")
    # The groups keep the caller's order. If a label is not in `groups`, `searchsorted` finds a neighbouring
    # group, and the comparison below rejects it.
    order = np.argsort(groups)
    # NumPy would search for int64 among uint64 as floats, which cannot tell large integers apart.
    keys = labels.astype(groups.dtype) if {labels.dtype.kind, groups.dtype.kind} == {"i", "u"} else labels
    positions = order.take(np.searchsorted(groups, keys, sorter=order), mode="clip")
    positions[groups[positions] != labels] = -1
    codes[known] = positions
    return groups, codes


def _is_label(thing: Any) -> bool:
    """Whether an object is not None and equals itself, which nan, NaT and pandas' NA do not."""
    same = thing == thing  # noqa: PLR0124 - nan differs from itself
    return thing is not None and (same is True or same is np.True_)


class _Groups:
    """The groups of the elements along the last axis."""

    def __init__(self, codes: NDArray, count: int, func: str) -> None:
        self._codes = codes
        self._count = count
        self._func = func

    def reduce(self, x: Array, ddof: float) -> Array:
        """Apply the function to each group."""
        name = self._func.removeprefix("nan")
        is_inexact = x.dtype.kind in "fc"
        if x.dtype.kind in "mM":
            return self._of_times(name, x)
        numbers = None  # if nan is skipped, a mask of the other elements
        if is_inexact and (name != self._func or name == "count"):
            numbers = ~apply(np.isnan, x)
            sizes = self._fold("sum", astype(numbers, np.int64))
        else:
            sizes = creation.from_array(np.bincount(self._codes[self._codes >= 0], minlength=self._count))
        if name == "count":
            return shapes.broadcast_to(sizes, (*x.shape[:-1], self._count))
        if name in ("mean", "var", "std"):
            result = self._mean(x, sizes, numbers)
            if name != "mean":
                # Sum the squared deviations, because a difference of two large sums would lose precision.
                # Elements without a group use the mean of group 0 as a placeholder, and `_fold()` ignores them.
                deviations = x - indexing.take(result, np.maximum(self._codes, 0), -1)
                squares = self._fold("sum", astype(abs(deviations) ** 2, float), numbers)
                result = squares / apply(np.maximum, sizes - ddof, 0)
            result = apply(np.sqrt, result) if name == "std" else result
            return astype(result, x.dtype) if x.dtype.kind == "f" else result
        if name in ("sum", "prod"):
            x = astype(x, reductions.sum_dtype(x.dtype))
        result = self._fold(name, astype(x, bool) if name in ("any", "all") else x, numbers)
        if name not in ("min", "max") or (numbers is None and np.isin(range(self._count), self._codes).all()):
            return result
        # An empty group gets nan instead of the identity, which is the greatest or least value of the dtype.
        return elementwise.where(sizes > 0, result, math.nan)

    def _of_times(self, name: str, x: Array) -> Array:
        """Reduce dates or durations as 64-bit integers."""
        dtype = x.dtype.newbyteorder("=")
        ticks = astype(x, np.int64)
        known = ~apply(np.isnat, x)
        sizes = self._fold("sum", astype(known, np.int64))
        if name == "count":
            return sizes
        reduced = self._fold("min" if name == "mean" else name, ticks, known)
        if name == "mean":
            # Average the offsets from the minimum, because the dates themselves would lose precision as floats.
            offsets = ticks - indexing.take(reduced, np.maximum(self._codes, 0), -1)
            reduced += astype(self._mean(offsets, apply(np.maximum, sizes, 1), known), np.int64)
        is_time = sizes >= (0 if name == "sum" else 1)
        if name == self._func:
            is_time &= self._fold("all", known)
        # NaT is stored as the least 64-bit integer.
        return elementwise.view(elementwise.where(is_time, reduced, np.iinfo(np.int64).min), dtype)

    def _mean(self, x: Array, sizes: Array, numbers: Array | None) -> Array:
        return self._fold("sum", astype(x, np.result_type(x.dtype, float)), numbers) / elementwise.where(
            sizes > 0, sizes, np.nan
        )

    def _fold(self, name: str, x: Array, numbers: Array | None = None) -> Array:
        ufunc, neutral = _FOLDS[name]
        if name in ("min", "max"):
            neutral = reductions.limit_of(x.dtype, int(neutral))
        if numbers is not None:
            x = elementwise.where(numbers, x, np.asarray(neutral, x.dtype))
        dtype = x.dtype  # `fold` must not hold `x`, which pickling for a cluster would compute

        def fold(block: NDArray, codes: NDArray, count: int = self._count) -> NDArray:
            # Sort by group, because `reduceat` needs each group's elements to be adjacent. Elements without a
            # group have the code -1, so they sort first and are dropped.
            order = np.argsort(codes, kind="stable")
            order = order[np.searchsorted(codes[order], 0) :]
            totals = np.full((*block.shape[:-1], count), neutral, dtype)
            if order.size:
                present, starts = np.unique(codes[order], return_index=True)
                totals[..., present] = ufunc.reduceat(block[..., order], starts, axis=-1)
            return totals

        def fold_run(_block: object, region: Region, blocks: list[NDArray]) -> NDArray:
            first, end = region[-1]
            with np.errstate(all="ignore"):
                return fold(blocks[0], blocks[1] - first, end - first)

        label = f"{self._func} of groups"
        leading = list(range(x.ndim - 1))
        chunks = (*x.chunks[:-1], (self._count,))
        codes = creation.from_array(self._codes, copy=False)
        cuts = calls.block_cuts(x)
        runs = group_runs(x, -1, self._codes)
        # Prefer blocks that hold whole groups, unless they would be too long. Otherwise each block has to
        # return a total for every group, which is slow if there are many short groups.
        if runs and np.diff(runs[1]).max() <= 4 * np.diff(cuts[-1]).max():
            cuts[-1] = [*runs[0], self._count]
            span = (x.ndim - 1, runs[1])
            inputs: list[tuple[Array, list[Span]]] = [(x, [*leading, span]), (codes, [span])]
            return calls.on_blocks(fold_run, label, inputs, cuts, dtype, chunks)
        letters: list[list[object]] = [[*leading, "element"], ["element"]]
        return calls.in_pieces(fold, label, [x, codes], letters, [*leading, "group"], chunks, dtype, name)


def group_runs(x: Array, axis: int, codes: NDArray) -> tuple[list[int], list[tuple[int, int]]] | None:
    """Divide an axis into blocks of whole groups, and return the first group and the range of each block.

    Return None if the array is small, or the elements are not sorted by group.
    """
    known = np.flatnonzero(codes >= 0)
    codes = codes[known]
    if x.size <= calls.PIECE or not known.size or np.any(codes[1:] < codes[:-1]):
        return None
    # If a block boundary falls inside a group, move it back to the start of that group.
    cuts = calls.block_cuts(x)[axis]
    firsts = np.unique(codes[np.minimum(np.searchsorted(known, cuts[:-1]), len(known) - 1)])
    bounds = [*known[np.searchsorted(codes, firsts)].tolist(), int(known[-1]) + 1]
    return [0, *firsts[1:].tolist()], list(pairwise(bounds))
