"""How a worker stays within its memory: it measures elements by their pickles, and moves them to temporary files."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

from coterie.bag._tasks import Extent, Spill, Stored, batches, dump, here, keep

T = TypeVar("T")

#: The estimated ratio of an object's size in memory to its pickled size.
GROWTH = 8


def pickled_size(elements: Sequence[object]) -> int:
    """Estimate the pickled size of elements from a sample.

    Return 0 if the elements cannot be pickled, so that they stay in memory.
    """
    # The step is a prime, so that the sample does not line up with a pattern in the elements.
    sample = elements[::13]
    try:
        return len(dump(sample)) * len(elements) // len(sample)
    except Exception:  # noqa: BLE001 - whatever a user's class raises
        return 0


def fill(elements: Iterator[T]) -> tuple[list[T], bool]:
    """Take as many elements as fit into memory.

    Also return whether memory is full, in which case the iterator may have more elements.
    """
    taken: list[T] = []
    room = here.budget // GROWTH
    for batch, learn in batches(elements, room // 8):
        more = list(batch)
        learn(size := pickled_size(more))
        taken += more
        if (room := room - size) < 0:
            return taken, True
    return taken, False


def divided(
    elements: Iterable[T],
    stream_of: Callable[[T], int],
    count: int,
    file: Spill | str | None,
    pack: Callable[[Iterable[T]], Iterable[T]] = iter,
    batch_size: int | None = None,
) -> list[Stored]:
    """Divide elements among `count` stored streams. Each batch of elements first goes through `pack`."""
    extents: list[list[Extent]] = [[] for _ in range(count)]
    path = None if file is None else str(file)
    for batch, learn in batches(elements, batch_size or here.budget // 32):
        parts = defaultdict[int, list[T]](list)
        for element in pack(batch):
            parts[stream_of(element)].append(element)
        blobs = list(map(dump, parts.values()))
        learn(sum(map(len, blobs)))
        # Store all parts of a batch in one call. A single part might be too small for `keep` to write it to
        # the file, and such parts would pile up in memory.
        for part, extent in zip(parts, keep(path, blobs), strict=True):
            extents[part].append(extent)
    return [Stored(file, stream) for stream in extents]
