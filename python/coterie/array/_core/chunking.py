"""Chunks: the division of an array that users see. The engine ignores them, and computes in its own tiles."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, pairwise
from numbers import Integral, Number, Real
from typing import Any

import numpy as np

from coterie._base.sizes import parse_bytes
from coterie.array._core import adapters
from coterie.array._core.types import Chunks, DType, Shape

# The size of an "auto" chunk in bytes, which is dask's default.
TARGET = 128 << 20
# As in Dask, a chunk of an indexing result may exceed the source's mean chunk length by up to this factor.
TOLERANCE = 1.25
# The most chunks along one axis. An array lists their lengths, and most operations copy the list several times.
MAX_CHUNKS = 20_000_000


def check_count(count: int) -> None:
    """Refuse too many chunks along an axis. Call this before listing them."""
    if count > MAX_CHUNKS:
        raise ValueError(
            f"an axis would have {count:,} chunks, but the limit is {MAX_CHUNKS:,}: chunks= is the length of each "
            "chunk, not their number; choose longer chunks, such as chunks='auto', or rechunk the input"
        )


def auto_size() -> int:
    """Return the size of an "auto" chunk in bytes: Dask's setting, or its default."""
    return parse_bytes(adapters.setting("array.chunk-size") or TARGET)


def uniform(length: int, size: int) -> tuple[int, ...]:
    """Divide a length into chunks of one size; the last chunk has the remainder."""
    if not length:
        return (0,)
    if size < 1:
        raise ValueError(f"a chunk must have at least one element, not {size}")
    check_count(-(-length // size))
    return (size,) * (length // size) + ((length % size,) if length % size else ())


def cuts(chunks: Iterable[int]) -> list[int]:
    """Return the start of each chunk, and the end of the last one."""
    return [0, *accumulate(chunks)]


def normalize(
    chunks: Any, shape: Sequence[int], dtype: DType | None = None, previous: Chunks | None = None
) -> Chunks:
    """Return the lengths of all chunks that `chunks` describes, in any notation of dask.array."""
    if not shape:
        return ()
    if type(chunks) is int:
        chunks = (chunks,) * len(shape)
    is_tuple_of_ints = type(chunks) is tuple and {*map(type, chunks)} == {int}
    if is_tuple_of_ints and len(chunks) == len(shape) and min(chunks) > 0:
        # The usual case, one positive length for each axis, takes this fast path.
        _check_known(shape)
        return tuple(map(uniform, shape, chunks))
    if isinstance(chunks, (tuple, list)) and not chunks and not any(shape):
        chunks = 0  # as in Dask, an empty array accepts `chunks=()`
    specs = _specs_by_axis(chunks, len(shape))
    amounts = {parse_bytes(spec) for spec in specs if isinstance(spec, str) and spec != "auto"}
    if len(amounts) > 1:
        raise ValueError(f"chunks= can have only one amount of memory, not two: chunks={chunks!r}")
    specs = [
        length if spec is None or (isinstance(spec, Integral) and spec == -1) else spec
        for spec, length in zip(specs, shape, strict=True)
    ]
    if any(isinstance(spec, str) for spec in specs):
        if dtype is None or dtype.hasobject:
            raise NotImplementedError(
                f"chunk sizes cannot be chosen automatically for dtype {dtype}; give the number of elements"
            )
        _check_known(shape)
        _fill(specs, shape, dtype, amounts.pop() if amounts else auto_size(), previous)
    return tuple(_divided(spec, length) for spec, length in zip(specs, shape, strict=True))


def _check_known(shape: Sequence[float]) -> None:
    if any(map(math.isnan, shape)):
        raise ValueError("the length of an axis is not known yet; call x.compute_chunk_sizes() first")


def _divided(spec: Any, length: int) -> Shape:
    if not isinstance(spec, Iterable):
        _check_known([length])
        if not isinstance(spec, (Integral, float, np.floating)) or spec != spec // 1:
            raise ValueError(f"chunks must be whole numbers, not {spec!r}")
        return uniform(length, int(spec))
    parts = tuple(part if isinstance(part, Real) and math.isnan(part) else int(part) for part in spec)
    if not parts:
        raise ValueError(
            "an axis needs at least one chunk; an axis without elements has one chunk of length 0"
        )
    total = sum(parts)
    if math.isnan(total) and not math.isnan(length):
        raise ValueError(
            f"these chunks are not known yet: {parts}; call compute_chunk_sizes() of their array first"
        )
    if total != length and not math.isnan(total) and not math.isnan(length):
        raise ValueError(f"chunks do not add up to the shape: {parts} along an axis of {length}")
    return parts


def _specs_by_axis(chunks: Any, ndim: int) -> list[Any]:
    if chunks is None:
        raise ValueError("chunks must not be None; use -1 for one chunk, or 'auto'")
    if isinstance(chunks, Mapping):
        given = {axis % ndim if axis < 0 else axis: spec for axis, spec in chunks.items()}
        return [given.get(axis) for axis in range(ndim)]
    if isinstance(chunks, (Number, str)):
        return [chunks] * ndim
    specs = list(chunks)
    # As in dask, (2, 3) for a single axis stands for ((2, 3),).
    if ndim == 1 and len(specs) > 1 and all(isinstance(spec, Number) for spec in specs):
        return [tuple(specs)]
    if len(specs) != ndim:
        raise ValueError(
            f"there are chunks for {len(specs)} axes, but the array has {ndim}: chunks={chunks!r}"
        )
    return specs


def _fill(specs: list[Any], shape: Sequence[int], dtype: DType, target: int, previous: Chunks | None) -> None:
    """Replace each string in `specs`, such as "auto", as Dask does, so that a chunk has about `target` bytes.

    All "auto" axes get the same length or, with `previous`, the same multiple of their median chunk in `previous`.
    """
    free = [axis for axis, spec in enumerate(specs) if isinstance(spec, str)]
    given = (spec for spec in specs if not isinstance(spec, str))
    fixed = math.prod(max(spec) if isinstance(spec, Iterable) else spec for spec in given)
    elements = max(target, 1) / max(dtype.itemsize, 1)
    steps = {axis: 1 if previous is None else max(float(np.median(previous[axis])), 1) for axis in free}
    if previous is not None and elements / max(fixed, 1) < math.prod(steps.values()):
        _shrink(specs, steps, elements / max(fixed, 1), previous)
        return
    while free:
        times = (elements / max(fixed, 1) / math.prod(steps[axis] for axis in free)) ** (1 / len(free))
        # An axis that is shorter than its target chunk length becomes one chunk. The next round divides the
        # remaining size budget among the other axes.
        short = [axis for axis in free if shape[axis] < times * steps[axis]]
        for axis in short or free:
            length = times * steps[axis]
            if short:
                specs[axis] = shape[axis]
                fixed *= max(shape[axis], 1)
            elif previous is None:
                specs[axis] = max(int(length), 1)
            elif max(previous[axis]) > length * TOLERANCE ** (1 / len(free)):
                specs[axis] = _rounded(length, previous[axis])
            else:
                specs[axis] = _grouped(previous[axis], length)
        free = [axis for axis in free if axis not in short] if short else []


def _shrink(specs: list[Any], lengths: dict[int, float], elements: float, previous: Chunks) -> None:
    """Scale the chunk lengths of some axes alike, until rounding them leaves a chunk of `elements` unchanged."""
    free = list(lengths)
    last = None
    while free and (factor := elements / math.prod(lengths.values())) != last:
        times = factor ** (1 / len(free))
        last = factor
        for axis in free.copy():
            length = lengths[axis] * times
            specs[axis] = lengths[axis] = _rounded(length, previous[axis])
            if not 1 <= length <= sum(previous[axis]):
                free.remove(axis)


def _rounded(length: float, previous: Shape) -> int:
    """Round a chunk length down: to a multiple of the usual length of the previous chunks, if it is longer."""
    usual, count = Counter(previous).most_common(1)[0]
    unit = usual if usual > 1 and 2 * count >= len(previous) else sum(previous)
    return max(int(length if length <= unit or not unit else length // unit * unit), 1)


def _grouped(chunks: Shape, limit: float) -> Shape:
    """Join neighbouring chunks as long as their length stays within a limit."""
    lengths = [0]
    for length in chunks:
        if lengths[-1] and lengths[-1] + length > limit:
            lengths.append(0)
        lengths[-1] += length
    return tuple(lengths)


def common(candidates: Iterable[Shape]) -> Shape:
    """Return chunks that have a boundary wherever any of the candidates has one."""
    different = set(candidates)
    divided = {chunks for chunks in different if len(chunks) > 1}
    # If only one candidate has several chunks, return it as is. This works even if its lengths are unknown.
    if len(divided) == 1:
        return divided.pop()
    if not divided:
        return max(different)
    if any(math.isnan(part) for chunks in divided for part in chunks):
        raise ValueError(
            f"the sizes of chunks are not known yet: {sorted(map(str, divided))}; call compute_chunk_sizes() first"
        )
    every = sorted({cut for chunks in divided for cut in cuts(chunks)})
    return tuple(end - start for start, end in pairwise(every))


def balanced(chunks: tuple[int, ...]) -> tuple[int, ...]:
    """Return chunks of about equal length.

    As in Dask, there is one chunk fewer if the shortest chunk was at most half as long as the longest.
    """
    count = max(len(chunks) - (2 * min(chunks) <= max(chunks)), 1)
    even = uniform(sum(chunks), -(-sum(chunks) // count))
    return even if len(even) == count and even[0] <= 1.5 * np.median(chunks) else chunks


def joined(chunks: Chunks, size: int) -> Chunks:
    """Join neighbouring chunks until they have about `size` elements, along the last axis first."""
    result = list(chunks)
    room = size // max(math.prod(map(max, chunks)), 1)
    for axis in reversed(range(len(result))):
        parts = result[axis]
        if room > 1:
            result[axis] = tuple(sum(parts[start : start + room]) for start in range(0, len(parts), room))
            # If this axis is now a single chunk and there is still `room`, join chunks along the previous axis too.
            room //= len(parts)
    return tuple(result)


def stored_chunks(thing: Any) -> tuple[Any, ...] | None:
    """Return the shards that a source or target declares, or else its chunks; None if it has neither.

    Each axis has one length or, in an uneven grid, the lengths of all its chunks.
    """
    try:
        stored = getattr(thing, "shards", None) or getattr(thing, "chunks", None)
    except NotImplementedError:  # Zarr's answer for an uneven grid
        return tuple(tuple(lengths) or (0,) for lengths in thing.write_chunk_sizes)
    return stored if isinstance(stored, tuple) else None


def stored_cuts(array: Any) -> list[list[int]]:
    """Return the bounds of a Zarr array's shards, or else of its chunks, along each axis."""
    return list(map(cuts, normalize(stored_chunks(array), array.shape)))


def of_source(source: object, chunks: object, shape: tuple[int, ...], dtype: DType) -> Chunks:
    """Return the lengths of the chunks of an array that is read from memory or from a file."""
    # "auto" chunks become multiples of the file's chunks, so that no stored chunk is read twice.
    stored = stored_chunks(source)
    previous = normalize(stored, shape) if stored is not None and shape else None
    # The size of objects is not known, so chunks cannot be chosen by bytes.
    return normalize(-1 if dtype.hasobject and isinstance(chunks, str) else chunks, shape, dtype, previous)


def limited(chunks: object, size: int) -> Any:
    """Replace each "auto" in a `chunks` argument by `size` bytes."""
    if isinstance(chunks, dict):
        return {axis: limited(spec, size) for axis, spec in chunks.items()}
    if isinstance(chunks, (list, tuple)):
        return tuple(limited(spec, size) for spec in chunks)
    return f"{size} B" if isinstance(chunks, str) and chunks == "auto" else chunks


def with_counts(chunks: Chunks, counts: Sequence[int]) -> Chunks:
    """Return the chunks of an array whose lengths have become known, with `counts` chunks along each axis.

    If an axis turned out to have another number of chunks, its first chunk gets all elements.
    """
    return tuple(
        lengths if len(lengths) == count else (sum(lengths), *[0] * (count - 1))
        for lengths, count in zip(chunks, counts, strict=True)
    )
