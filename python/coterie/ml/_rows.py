"""Passes over the rows of arrays: a function is called once for each block of rows, and its results are merged."""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

import numpy as np

from coterie._base.sizes import parse_bytes
from coterie._base.system.free_memory import free_memory
from coterie._distributed.cancellation import checked
from coterie.array import Array, compute, from_array, ma, persist
from coterie.array._core import calls, chunking, sharing
from coterie.array._core.base import is_same, is_unresolved
from coterie.array._core.calls import node
from coterie.array._core.expressions import Call, Map, View, operations_of
from coterie.array._core.masks import is_masked
from coterie.array._core.selection import selection_of
from coterie.array._core.types import DType, NDArray, Shape
from coterie.array._core.unresolved import AwaitsLengths, Part, promise
from coterie.array._core.validation import fitting
from coterie.array._routines.products import one_thread
from coterie.array._runtime import running
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._distributed.graph import Engine

_T = TypeVar("_T")
_Merge = Callable[[_T, _T], _T]
# How many bytes of rows are passed to a function in one call. This is small enough for the rows to stay in
# the CPU cache while the function reads them several times.
_IN_CACHE = 1 << 21
# How many bytes of rows a thread reads at a time. It may read more if a file has larger chunks: see `_cuts`.
_BLOCK = 1 << 23


def with_known_rows(*data: object, **settings: Any) -> list[Any]:
    """Return arrays whose number of rows is known. Object arrays become NumPy arrays, as only NumPy handles them.

    The rows of all arrays are found in one request, with these settings of `compute`.
    """
    known = [with_nan(one) if isinstance(one, Array) else one for one in data]
    arrays = {at: one for at, one in enumerate(known) if isinstance(one, Array)}
    if not any(one.dtype.hasobject or math.isnan(one.size) for one in arrays.values()):
        return known
    with running.request(list(arrays.values()), **settings) as context:
        # The limit is for the passes of an estimator. Here it only moves large results to files.
        step = replace(context.for_step(), may_exceed_limit=True)
        resolved = running.resolve_all(step, _with_rows_by_index(list(arrays.values())))
    for at, array in zip(arrays, resolved, strict=True):
        known[at] = np.asarray(array) if array.dtype.hasobject else array
    return known


def _with_rows_by_index(arrays: list[Array]) -> list[Array]:
    """Let selections by a boolean mask take their rows by index, so that these need not be loaded into memory."""
    selections = {
        at: selection
        for at, selection in enumerate(map(selection_of, arrays))
        if selection is not None and not is_unresolved([selection.values, selection.mask])
    }
    changed = list(arrays)
    while selections:
        mask = next(iter(selections.values())).mask
        # Samples and targets usually share a mask.
        positions = [at for at, one in selections.items() if is_same(one.mask, mask)]
        values = [selections.pop(at).values for at in positions]
        call = AwaitsLengths(functools.partial(_selected_rows, mask.chunks[0]), [values], {}, values=mask)
        for number, at in enumerate(positions):
            changed[at] = promise(Part(call, number), arrays[at].chunks, arrays[at].dtype)
    return changed


def _selected_rows(chunks: Shape, arrays: list[Array], mask: NDArray) -> list[Array]:
    indices = np.flatnonzero(mask)
    counts = np.diff(np.searchsorted(indices, chunking.cuts(chunks)))
    # The selected rows keep the chunk boundaries of their source. Chunks that become empty are dropped.
    return [array[indices].rechunk({0: tuple(counts[counts > 0].tolist()) or (0,)}) for array in arrays]


def with_nan(array: Array) -> Array:
    """Replace masked elements by nan, which stands for a missing value in scikit-learn."""
    if not is_masked(array):
        return array
    filled: Array = ma.filled(array if array.dtype.kind == "f" else array.astype(float), np.nan)
    return filled


def stored_order(array: object) -> NDArray | None:
    """Return the indices that put shuffled rows back into source order, or None if that gains nothing.

    Each block of shuffled rows needs all chunks of the source. A computation that does not depend on the
    order can avoid that cost.
    """
    if not isinstance(array, Array) or is_unresolved(array) or array.nbytes <= _BLOCK:
        return None
    operations = operations_of(node(array))
    last = operations[-1]
    while isinstance(last, Map):  # skip elementwise operations, such as a conversion to floats
        last = operations[last.inputs[0]]
    for axis in last.axes if isinstance(last, View) else ():
        # An axis that is indexed with an array is stored as a pair: (result axis, source index of each element).
        if isinstance(axis, tuple) and len(axis) == 2 and axis[0] == 0:
            table = np.asarray(axis[1])
            if len(table) == len(array) and (table[1:] < table[:-1]).any():
                return np.argsort(table, kind="stable")
    return None


def add(one: Any, other: Any) -> Any:
    """Join the results of two blocks: numbers, arrays, lists, objects with a method `merge`, or tuples of them."""
    if hasattr(one, "merge"):
        return one.merge(other)
    if isinstance(one, tuple):
        return tuple(map(add, one, other))
    one += other
    return one


class Rows:
    """The rows of several arrays of the same length, in blocks that are read together.

    Where an array is None, functions get None instead of a block. `engine` and `memory_limit` are as for
    :func:`coterie.array.compute`. `keeps` says that there may be several passes. Rows from files or functions then stay
    in memory, if they fit. On a cluster, all rows stay on the workers. `compares` says that the passes rely on seeing
    the same rows. If those do not fit, the blocks of a user's function then go to a temporary file.
    """

    def __init__(
        self,
        *arrays: Array | NDArray | None,
        engine: Any = None,
        memory_limit: float | str | None = None,
        keeps: bool = False,
        compares: bool = False,
    ) -> None:
        engine = running.engine_for(arrays, engine)
        if engine is not None and memory_limit is not None:
            raise ConfigError("memory_limit applies only to this machine; it cannot be combined with engine=")
        self._engine = engine
        self._limit = memory_limit
        self._keeps = keeps
        # These two fields are used only with an engine, which groups the blocks into pieces. `_pieces` holds each
        # piece's task or handle. `_cuts` holds the index of each piece's first block, and its block boundaries.
        self._pieces: list[Any] | None = None
        self._cuts: list[tuple[int, list[int]]] = []
        self._is_given = [array is not None for array in arrays]
        self._arrays = [_chunked(array) for array in with_known_rows(*arrays) if array is not None]
        lengths = [len(array) for array in self._arrays]
        if len(set(lengths)) > 1:
            raise ValueError(f"Found input variables with inconsistent numbers of samples: {lengths}")
        #: The row indices in the order in which the rows are read, or None if the rows are not reordered.
        self.order = stored_order(self._arrays[0])
        if self.order is not None:
            self._arrays = [array[self.order] for array in self._arrays]
        self._bytes = max(self._arrays[0].nbytes // max(lengths[0], 1), 1)
        limit = math.inf if memory_limit is None else parse_bytes(memory_limit)
        if limit <= 0:
            raise ValueError(f"memory_limit must be greater than 0, not {memory_limit!r}")
        # Several threads hold a block each, so one block gets only a part of the limit.
        block = min(_BLOCK, limit // 8)
        self._ranges = list(pairwise(_cuts(self._arrays, max(int(block // self._bytes), 1))))
        size = sum(array.nbytes for array in self._arrays)
        # Compute small arrays once and keep them, because a pass over them takes less time than starting threads.
        is_small = engine is None and size < block
        self._held = list(map(np.asarray, self._as_declared(compute(*self._arrays)))) if is_small else None
        room = free_memory() if memory_limit is None else limit
        fits = engine is None and not is_small and size <= room / 2
        if keeps and fits and any(map(_has_calls, self._arrays)):
            # persist() keeps the block ranges, so it does not change the order in which sums are merged.
            self._arrays = self._as_declared(persist(*self._arrays, memory_limit=memory_limit))
            self._limit = None if memory_limit is None else limit - size
        elif compares and not is_small and (engine is None or (engine.is_local and size <= room / 2)):
            self._keep_users_blocks()

    def _as_declared(self, results: Sequence[Any]) -> list[Any]:
        """Check the shapes of the computed arrays, on which the ranges of rows rely."""
        return [fitting(new, old.shape, "a function") for new, old in zip(results, self._arrays, strict=True)]

    def _keep_users_blocks(self) -> None:
        with running.request(self._arrays, engine=self._engine, memory_limit=self._limit) as context:
            keep = functools.partial(running.keep, replace(context, may_exceed_limit=True))
            pairs = sharing.replacements([self._arrays, self._arrays], keep)
        self._arrays = [kept for _, kept in pairs[: len(self._arrays)]] or self._arrays

    def __enter__(self) -> Self:
        # Blocks already run on all CPUs, so each matrix product must use only one thread.
        one_thread.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        self._pieces = None
        one_thread.__exit__(*error)

    @property
    def arrays(self) -> list[Any]:
        """The arrays as they are read: in `order`, and from memory if they are kept there."""
        arrays = iter(self._arrays if self._held is None else map(_chunked, self._held))
        return [next(arrays) if is_given else None for is_given in self._is_given]

    @property
    def is_on_workers(self) -> bool:
        """Whether the first pass leaves the rows on a cluster. `arrays` would compute them again."""
        return self._keeps and self._engine is not None and not self._engine.is_local

    def each(self, function: Callable[[Any], Any]) -> Array:
        """Compute a value for each row of the first array now. Large results are stored in a temporary file."""
        if self.is_on_workers:
            values = np.concatenate(self.total(functools.partial(_of_first, function)))
        else:
            lazy = function(self.arrays[0])
            with running.request([lazy], engine=self._engine, memory_limit=self._limit) as context:
                (values,) = running.run(context.for_step(), [lazy])
        result = from_array(values, copy=False)
        return result if self.order is None else result[np.argsort(self.order)]

    def total(
        self, function: Callable[..., _T], *state: object, merge: _Merge[_T] = add, least: int = 1
    ) -> _T:
        """Call ``function(*blocks, *state)`` for all blocks, and join the results in the order of the rows.

        `function` must not modify the blocks or keep references to them. `merge` joins the results of two neighboring
        blocks, and may modify these results in place. A block is not divided into parts of fewer than `least` rows.
        """
        step = max(_IN_CACHE // self._bytes, least, 1)
        call = functools.partial(_in_steps, function, merge, state, self._is_given, step)
        if self._engine is not None:
            return self._total_on_engine(self._engine, getattr(function, "__name__", ""), call, merge)
        if self._held is not None:
            return call(self._held)
        tree = _MergeTree(merge)

        def block(index: tuple[int, ...], _region: object, blocks: list[NDArray]) -> NDArray:
            tree.add(index[0], call(blocks))
            # The results go to `tree`, so return a dummy. `on_blocks` only reads blocks and runs calls on threads.
            return np.zeros(1, bool)

        inputs = [(array, [(0, self._ranges), *[None] * (array.ndim - 1)]) for array in self._arrays]
        cuts = [list(range(len(self._ranges) + 1))]
        calls.on_blocks(block, "learning", inputs, cuts, bool).compute(memory_limit=self._limit)
        return tree.total()

    def _total_on_engine(
        self, engine: Engine, name: str, call: Callable[[list[NDArray]], _T], merge: _Merge[_T]
    ) -> _T:
        """Make a pass on an engine's workers, with one task for each piece of whole blocks."""
        from coterie._distributed.graph import Handle, Task  # only clusters need these
        from coterie.array._distributed import plan, running as cluster, steps

        if self._pieces is None:
            size = sum(array.nbytes for array in self._arrays)
            count = engine.size * math.ceil(size / steps.Workers.of(engine).piece / engine.size or 1)
            firsts = steps.spaced(range(len(self._ranges) + 1), max(count, 2))
            bounds = [*(start for start, _ in self._ranges), self._ranges[-1][1]]
            self._cuts = [(first, bounds[first : end + 1]) for first, end in pairwise(firsts)]
            ranges = [range(cuts[0], cuts[-1]) for _, cuts in self._cuts]
            nodes = running.prepare(self._arrays, engine)
            self._pieces = cluster.row_tasks(nodes, engine, ranges)
        kept = [piece for piece in self._pieces if isinstance(piece, Handle)]
        with engine.cancelling_on_error(kept):
            if self._keeps and not engine.is_local and not kept:
                kept += engine.start(self._pieces)
                self._pieces = kept
            name = name.strip("_") or "pass"
            dtypes = [array.dtype for array in self._arrays]
            tasks = [
                Task(name, _on_worker, call, merge, dtypes, first, [cut - cuts[0] for cut in cuts], piece)
                for (first, cuts), piece in zip(self._cuts, self._pieces, strict=True)
            ]
            while len(tasks) > plan.FAN:
                groups = [tasks[start : start + plan.FAN] for start in range(0, len(tasks), plan.FAN)]
                tasks = [Task(f"merge {name}", _merged_trees, group) for group in groups]
            handles = engine.start(tasks)
            engine.wait([*handles, *kept])
        tree: _MergeTree[_T] = _merged_trees(engine.fetch(handles))
        return tree.total()


def _of_first(function: Callable[[NDArray], NDArray], first: NDArray, *_: object) -> list[NDArray]:
    return [function(first)]


def _chunked(array: Array | NDArray) -> Array:
    return array if isinstance(array, Array) else from_array(array, -1, copy=False)


def _has_calls(array: Array) -> bool:
    """Whether any elements of an array come from a file or a function."""
    return any(isinstance(one, Call) for one in operations_of(node(array)))


def _cuts(arrays: Sequence[Array], size: int) -> list[int]:
    """Return the boundaries of blocks of about `size` rows: the start of each block, and the end of the last.

    Chunks that come from a file or a function are never split, so that no chunk is computed twice. Short chunks are
    joined.
    """
    if (array := next(filter(_has_calls, arrays), None)) is not None:
        return sorted({*chunking.cuts(chunking.joined(array.chunks[:1], size)[0])})
    return chunking.cuts(chunking.uniform(len(arrays[0]), size))


def _in_steps(
    function: Callable[..., _T],
    merge: _Merge[_T],
    state: tuple[object, ...],
    is_given: list[bool],
    step: int,
    blocks: list[NDArray],
) -> _T:
    """Call a function on a block in parts that are small enough to stay in the CPU cache."""

    def one(start: int) -> _T:
        parts = (block[start : start + step] for block in blocks)
        return function(*(next(parts) if given else None for given in is_given), *state)

    with np.errstate(all="ignore"):  # the engine's own loops do not warn either
        return functools.reduce(merge, map(one, range(0, len(blocks[0]), step)))


def _on_worker(
    call: Callable[[list[NDArray]], _T],
    merge: _Merge[_T],
    dtypes: list[DType],
    first: int,
    cuts: list[int],
    arrays: list[NDArray],
) -> _MergeTree[_T]:
    """Process the blocks of a piece; `first` is the index of its first block."""
    tree = _MergeTree(merge)
    typed = [np.require(one, requirements="A").view(dtype) for one, dtype in zip(arrays, dtypes, strict=True)]
    with one_thread:
        for number, (start, end) in checked(enumerate(pairwise(cuts), first)):
            tree.add(number, call([array[start:end] for array in typed]))
    return tree


def _merged_trees(parts: list[_MergeTree[_T]]) -> _MergeTree[_T]:
    # Copy the trees, because merging modifies them and a task may run again.
    tree, *others = copy.deepcopy(parts)
    for other in others:
        tree.update(other)
    return tree


class _MergeTree(Generic[_T]):
    """Joins the results of blocks as a binary tree.

    The merge order does not depend on which block finishes first, so sums are bit-identical in every run. Only a few
    results are kept at a time.
    """

    def __init__(self, merge: _Merge[_T]) -> None:
        self._merge = merge
        # Results whose sibling is not ready yet. Maps (level, parent's index) to (index in the level, result).
        self._waiting: dict[tuple[int, int], tuple[int, _T]] = {}

    def update(self, other: _MergeTree[_T]) -> None:
        """Add the results of other blocks."""
        for (level, _), (number, value) in other._waiting.items():
            self.add(number, value, level)

    def add(self, number: int, value: _T, level: int = 0) -> None:
        """Add the result of a block, or of a subtree. Several threads may call this at once."""
        # Siblings have the same key. `setdefault` is atomic, so only the second sibling to arrive does the merge.
        while self._waiting.setdefault((level, number >> 1), (number, value))[0] != number:
            _, other = self._waiting.pop((level, number >> 1))
            # Always pass the result for the earlier rows as the first argument.
            value = self._merge(other, value) if number & 1 else self._merge(value, other)
            level += 1
            number = number >> 1

    def total(self) -> _T:
        """Return the joined results of all blocks."""
        # The remaining subtrees have no siblings. Merge them in the order of their first blocks.
        by_block = {number << level: value for (level, _), (number, value) in self._waiting.items()}
        return functools.reduce(self._merge, (by_block[first] for first in sorted(by_block)))
