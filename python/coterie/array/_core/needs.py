"""Estimates which elements of each operation the results depend on. Only speed and reads rely on the estimate."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from coterie.array._core.expressions import (
    Assemble,
    Call,
    Fold,
    ListedAxis,
    Map,
    Operation,
    View,
    inputs_of,
    shape_of,
)


class Need(NamedTuple):
    """The indices that are needed along an axis: at most `most` of those from `start` to `end`."""

    start: int
    end: int
    most: int

    @property
    def length(self) -> int:
        return self.end - self.start

    @property
    def density(self) -> float:
        return min(self.most / self.length, 1)

    def with_halo(self, halo: int) -> Need:
        """Return the need for each of these indices and the `halo` indices after it."""
        return Need(self.start, self.end + halo, self.most * (halo + 1))


def needs_of(operations: Sequence[Operation], results: Sequence[int]) -> dict[int, list[Need]]:
    """Return the needs along each axis, by slot. An operation without an entry is not needed, or is empty."""
    shapes: list[list[int]] = []
    for one in operations:
        shapes.append(shape_of(one, [shapes[source] for source in inputs_of(one)]))
    needs = {slot: [_between(0, length) for length in shapes[slot]] for slot in results if all(shapes[slot])}
    for slot in reversed(range(len(operations))):
        for number, source in enumerate(inputs_of(operations[slot]) if slot in needs else ()):
            read = _of_input(operations[slot], needs[slot], number, shapes[source])
            if all(need.length > 0 for need in read):
                needs[source] = list(map(_union, needs.get(source, read), read))
    return needs


def _of_input(operation: Operation, needs: list[Need], number: int, shape: list[int]) -> list[Need]:
    whole = [_between(0, length) for length in shape]
    match operation:
        case Map() | Call(is_elastic=True):
            return needs
        case View():
            return [_viewed(axis, needs) for axis in operation.axes]
        case Fold():
            kept = iter(needs)
            return [one if flag else next(kept) for one, flag in zip(whole, operation.reduced, strict=True)]
        case Assemble():
            return [
                Need(max(need.start - origin, 0), min(need.end - origin, length), need.most)
                for need, origin, length in zip(needs, operation.parts[number][0], shape, strict=True)
            ]
        case Call():
            spans = zip(operation.inputs[number][1], whole, strict=True)
            return [one if span is None else _spanned(operation, span, needs, one.end) for span, one in spans]
        case _:
            return whole


def _viewed(axis: ListedAxis, needs: list[Need]) -> Need:
    if isinstance(axis, int):
        return _between(axis, axis + 1)
    need = needs[axis[0]]
    if len(axis) == 2:
        indices = axis[1][need.start : need.end]
    else:
        indices = [axis[1] + axis[2] * index for index in (need.start, need.end - 1)]
    return Need(min(indices), max(indices) + 1, need.most)


def _spanned(
    call: Call, span: int | tuple[int, Sequence[tuple[int, int]]], needs: list[Need], length: int
) -> Need:
    """Return what the needed blocks of a function read along an axis of this length."""
    axis = span if isinstance(span, int) else span[0]
    if call.function.has_halo:
        return needs[axis].with_halo(length - call.shape[axis])
    cuts = call.cuts
    first = bisect_right(cuts[axis], needs[axis].start) - 1
    end = bisect_left(cuts[axis], needs[axis].end)
    if isinstance(span, int):
        return _between(cuts[axis][first], cuts[axis][end])
    starts, ends = zip(*span[1][first:end], strict=True)
    return _between(min(starts), max(ends))


def _between(start: int, end: int) -> Need:
    return Need(start, end, end - start)


def _union(one: Need, other: Need) -> Need:
    if one == other:
        return one
    return Need(min(one.start, other.start), max(one.end, other.end), one.most + other.most)
