"""Computing arrays on the workers of a pool or cluster, with large reductions and results in pieces."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from coterie._coterie import ArrayNode, array_compute, array_folds, array_part, array_replace, array_steps

if TYPE_CHECKING:
    from coterie._pool.pool import Pool

__all__ = ["compute"]

_Array = np.ndarray[Any, Any]
# An array with fewer elements is computed in this process: sending it would take longer.
_MIN_ELEMENTS = 1 << 18
# The number of pieces for each worker: enough that no worker idles long while the last piece is computed.
_PIECES_PER_WORKER = 4


def compute(nodes: Sequence[ArrayNode], shapes: Sequence[tuple[int, ...]], pool: Pool) -> list[_Array]:
    """Compute expressions together on a pool's workers."""
    nodes = list(nodes)
    # Each round computes the large reductions that depend on no other one; results replace them in `nodes`.
    while folds := [_Fold(*fields) for fields in array_folds(nodes, _MIN_ELEMENTS)]:
        count = _PIECES_PER_WORKER * pool._processes
        # All reductions of a round go into one map, so the workers stay busy. Each takes its results in turn.
        results = iter(pool.map(_work, [task for fold in folds for task in fold.tasks(count)], chunksize=1))
        others = [(fold.node, ArrayNode.memory(fold.merged(results, count))) for fold in folds]
        nodes = [array_replace(node, others) for node in nodes]
    return [_whole(node, shape, pool) for node, shape in zip(nodes, shapes, strict=True)]


def _whole(node: ArrayNode, shape: tuple[int, ...], pool: Pool) -> _Array:
    if math.prod(shape) < _MIN_ELEMENTS:
        return np.asarray(array_compute([node], 1)[0])
    axis = int(np.argmax(shape))
    ranges = _ranges(shape[axis], _PIECES_PER_WORKER * pool._processes)
    tasks = (_task([array_part(node, _box(shape, axis, at))]) for at in ranges)
    result = np.empty(shape, node.kind)
    for (start, end), (piece,) in zip(ranges, pool.imap(_work, tasks), strict=True):
        result[(slice(None),) * axis + (slice(start, end),)] = piece
    return result


def _ranges(length: int, count: int) -> list[tuple[int, int]]:
    cuts = np.linspace(0, length, min(length, count) + 1).astype(int).tolist()
    return list(pairwise(cuts))


def _box(shape: Sequence[int], axis: int, part: tuple[int, int]) -> list[tuple[int, int]]:
    return [part if one == axis else (0, length) for one, length in enumerate(shape)]


class _Fold(NamedTuple):
    """A reduction whose input is divided: workers reduce the pieces, and their results are merged here."""

    node: ArrayNode
    name: str
    input: ArrayNode
    shape: list[int]
    reduced: list[bool]

    @property
    def axis(self) -> int:
        """The axis along which the input is divided: the longest that can be."""
        axes = list(range(len(self.shape)))
        if self.name.startswith("where"):
            # Indices count the reduced axes in C order: only along the first one do pieces differ by an
            # offset.
            reduced = [axis for axis in axes if self.reduced[axis] and self.shape[axis] > 1]
            axes = [axis for axis in axes if axis not in reduced[1:]]
        return max(axes, key=lambda axis: self.shape[axis])

    def ranges(self, count: int) -> list[tuple[int, int]]:
        """Return the start and end of each piece along `axis`."""
        return _ranges(self.shape[self.axis], count)

    def tasks(self, count: int) -> Iterator[Any]:
        """Yield a task for each piece: its reduction, and the other reductions that merging needs."""
        more = {"deviations": ["sum"], "where_minimum": ["minimum"], "where_maximum": ["maximum"]}
        for part in self.ranges(count):
            box = _box(self.shape, self.axis, part)
            piece = array_part(self.input, box)
            folds = [piece.fold(name, self.reduced) for name in (self.name, *more.get(self.name, []))]
            if self.name == "skip_deviations":
                folds += _sum_and_count(piece, [end - start for start, end in box], self.reduced)
            yield _task([fold for fold in folds if fold is not None])

    def merged(self, results: Iterator[list[_Array]], count: int) -> _Array:
        """Return the result of the reduction; `results` yields the results of the pieces."""
        ranges = self.ranges(count)
        pieces = [next(results) for _ in ranges]
        # Pieces along an axis that is kept are finished parts of the result.
        if not self.reduced[self.axis]:
            kept = sum(not reduced for reduced in self.reduced[: self.axis])
            return np.concatenate([part[0] for part in pieces], axis=kept)
        first, *more = (np.stack(parts) for parts in zip(*pieces, strict=True))
        others = math.prod(
            length
            for axis, (length, reduced) in enumerate(zip(self.shape, self.reduced, strict=True))
            if reduced and axis != self.axis
        )
        along = (-1, *(1,) * (first.ndim - 1))
        with np.errstate(all="ignore"):  # the engine's own loops do not warn either
            if self.name.endswith("deviations"):
                # Each piece has summed the squared deviations from its own mean. Those from the mean of all
                # are greater by the piece's size times the squared difference of both means.
                sizes = np.reshape([(end - start) * others for start, end in ranges], along)
                counts = more[1] if len(more) > 1 else sizes
                mean = more[0].sum(axis=0) / counts.sum(axis=0)
                apart = np.where(counts > 0, (more[0] / counts - mean) ** 2 * counts, 0)
                return np.asarray((first + apart).sum(axis=0))
            if self.name.startswith("where"):
                # Of equal extremes NumPy takes the first piece's, which has the least index.
                best = (np.argmin if self.name == "where_minimum" else np.argmax)(more[0], axis=0)
                indices = first + np.reshape([start * others for start, _ in ranges], along)
                return np.asarray(np.take_along_axis(indices, np.asarray(best)[None], axis=0)[0])
            return np.asarray(_MERGE[self.name].reduce(first, axis=0))


def _sum_and_count(piece: Any, shape: list[int], reduced: list[bool]) -> list[Any]:
    """Return the sum and the number of the elements that are not nan."""
    is_number: Any = ArrayNode.map("equal", [piece, piece], shape)
    numbers: Any = ArrayNode.select(is_number, piece, ArrayNode.memory(np.zeros((), piece.kind)), shape)
    return [numbers.fold("sum", reduced), is_number.fold("sum", reduced)]


_MERGE = {
    "sum": np.add,
    "product": np.multiply,
    "minimum": np.minimum,
    "maximum": np.maximum,
    "skip_minimum": np.fmin,
    "skip_maximum": np.fmax,
}


def _task(nodes: Sequence[ArrayNode]) -> Any:
    """Return expressions as steps that can be pickled."""
    steps, results = array_steps(nodes)
    return [(name, _packed(*args) if name == "memory" else args) for name, args in steps], results


def _packed(block: Any) -> tuple[_Array, tuple[int, ...]]:
    """Return an array without repeated elements (stride 0), and its full shape."""
    array = np.asarray(block)
    # Pickling would write out each repetition, so da.ones() would be sent in its full size.
    once = tuple(slice(0, 1) if stride == 0 else slice(None) for stride in array.strides)
    return np.asarray(array[once]), array.shape


def _work(task: Any) -> list[_Array]:
    """Rebuild expressions and compute them on one thread: the other CPUs have workers of their own."""
    steps, results = task
    nodes: list[ArrayNode] = []
    for name, args in steps:
        nodes.append(_BUILD[name](nodes, *args))
    return [np.asarray(block) for block in array_compute([nodes[slot] for slot in results], 1)]


def _mapped(nodes: list[ArrayNode], name: str, inputs: list[int], shape: list[int], kind: str) -> Any:
    operands = [nodes[slot] for slot in inputs]
    if name == "cast":
        return operands[0].cast(kind)
    if name == "where":
        mask, yes, no = operands
        return ArrayNode.select(mask, yes, no, shape)
    return ArrayNode.map(name, operands, shape)


def _viewed(nodes: list[ArrayNode], slot: int, shape: list[int], axes: list[Any]) -> ArrayNode:
    known = [
        (axis[0], np.asarray(axis[1], np.int64)) if isinstance(axis, tuple) and len(axis) == 2 else axis
        for axis in axes
    ]
    return nodes[slot].view(shape, known)


# The constructor for each name of a step that `array_steps` returns.
_BUILD: dict[str, Callable[..., Any]] = {
    "memory": lambda _, array, shape: ArrayNode.memory(array).broadcast(shape),
    "count": lambda _, shape: ArrayNode.count(shape),
    "drawn": lambda _, *args: ArrayNode.drawn(*args),
    "map": _mapped,
    "view": _viewed,
    "reshape": lambda nodes, slot, shape: nodes[slot].reshape(shape),
    "assemble": lambda nodes, parts, shape: ArrayNode.assemble(
        [(origin, nodes[slot]) for origin, slot in parts], shape
    ),
    "fold": lambda nodes, slot, name, reduced: nodes[slot].fold(name, reduced),
    "scan": lambda nodes, slot, name, axis: nodes[slot].scan(name, axis),
    "call": lambda nodes, function, name, inputs, *args: ArrayNode.call(
        function, name, [(nodes[slot], spans) for slot, spans in inputs], *args
    ),
}
