"""How the streams of a shuffle travel on a cluster: in bundles, which tasks regroup without unpickling them.

A bundle is a single buffer, so its memory returns to the system when the cluster spills it. Many small pickles would
leave holes in the worker's heap instead.
"""

from __future__ import annotations

import functools
import itertools
import math
import operator
import pickle
import zlib
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple, SupportsIndex

from coterie.bag._tasks import Stored
from coterie.exceptions import WorkerDiedError

#: The maximum number of bundles that one task splits its input into.
FAN_OUT = 32


class ChangedError(WorkerDiedError):
    """A lost input of a shuffle was recomputed, and does not match the parts that were already sent."""

    def __init__(self, *_: object) -> None:
        super().__init__(
            "a worker died, and the partitions that were computed again differ from the lost ones, so a shuffle would "
            "lose or repeat elements. Compute or persist the bag again, or let its functions give the same each time"
        )


class Bundle(NamedTuple):
    """Pickles in a single buffer, sorted by stream index."""

    data: bytes | memoryview
    #: The stream index of each pickle.
    streams: array[int]
    #: The offset in `data` at which each pickle starts, followed by the length of `data`.
    offsets: array[int]

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[object, ...]:
        # Dask and Ray send and spill a `PickleBuffer` without copying it.
        data = pickle.PickleBuffer(self.data) if int(protocol) >= 5 else bytes(self.data)
        return Bundle, (data, self.streams, self.offsets)

    def pickles(self, start: int, end: int) -> Iterator[tuple[int, memoryview]]:
        """Yield `(stream index, pickle)` pairs for the streams in `range(start, end)`."""
        data = memoryview(self.data)
        for index in range(bisect_left(self.streams, start), bisect_left(self.streams, end)):
            yield self.streams[index], data[self.offsets[index] : self.offsets[index + 1]]


def bundle_of(pickles: Iterable[tuple[int, bytes | memoryview]]) -> Bundle:
    """Join `(stream index, pickle)` pairs into a bundle. The pickles of each stream keep their order."""
    ordered = sorted(pickles, key=operator.itemgetter(0))
    blobs = [blob for _, blob in ordered]
    offsets = array("q", itertools.accumulate(map(len, blobs), initial=0))
    return Bundle(b"".join(blobs), array("q", [stream for stream, _ in ordered]), offsets)


def checksum(value: object) -> int:
    """Return the checksum of a bundle or of a stored stream; 0 for anything else."""
    buffers: Any = value if type(value) is Bundle else value.extents if type(value) is Stored else ()
    return functools.reduce(lambda crc, buffer: zlib.crc32(buffer, crc), buffers, 0)


def regrouped(cuts: list[int], bundles: list[Bundle], checksums: Sequence[int]) -> list[Bundle | list[int]]:
    """Split the streams at the indices in `cuts`. Return a bundle for each range, followed by a list of their sizes."""
    if checksums and list(map(checksum, bundles)) != list(checksums):
        raise ChangedError
    parts = [collected(bundles, start, end) for start, end in itertools.pairwise(cuts)]
    return [*parts, [len(part.data) for part in parts]]


def collected(bundles: list[Bundle], start: int, end: int) -> Bundle:
    """Collect the streams in `range(start, end)` from several bundles into one bundle."""
    return bundle_of(pair for bundle in bundles for pair in bundle.pickles(start, end))


def stream(index: int, *bundles: Bundle) -> Stored:
    """Return the stream with this index, gathered from several bundles."""
    return Stored(None, [blob for bundle in bundles for _, blob in bundle.pickles(index, index + 1)])


def all_streams(count: int, *bundles: Bundle) -> Stored:
    """Return all `count` streams as one, bundle by bundle."""
    return Stored(None, [blob for bundle in bundles for _, blob in bundle.pickles(0, count)])


def fan_out(ranges: int) -> int:
    """Return the fan-out per round that splits the streams into `ranges` ranges in the fewest rounds."""
    rounds = next(count for count in itertools.count(1) if FAN_OUT**count >= ranges)
    return min(math.ceil(ranges ** (1 / rounds)), FAN_OUT)


def batched(sizes: Sequence[int], limit: float) -> Iterator[slice]:
    """Split bundles into consecutive batches of at most `limit` bytes. A larger bundle is a batch of its own."""
    start = total = 0
    for index, size in enumerate(sizes):
        if total and total + size > limit:
            yield slice(start, index)
            start = index
            total = 0
        total += size
    yield slice(start, len(sizes))
