"""Maps of a pool with ``whole_chunks=True``. The core gets each chunk as one item, whose result is a list."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from coterie._pool.functions import ONE, CallStyle, Function


class WholeChunks:
    """Turns a map over items into a map of `function` over their chunks, and its results back."""

    def __init__(self, function: Function, style: CallStyle, size: int) -> None:
        self.function = functools.partial(_run_chunk, function, style)
        self.size = size
        self._item_count = 0

    def split_items(self, items: Iterable[object]) -> Iterator[Sequence[object]]:
        """Yield the chunks of the input."""
        iterator = iter(items)
        while chunk := tuple(itertools.islice(iterator, self.size)):
            self._item_count += len(chunk)
            yield chunk

    def count_items(self, chunk_count: int) -> int:
        """Return how many items this many chunks have at most."""
        return min(chunk_count * self.size, self._item_count)

    def list_results(self, number: int, is_failure: bool, value: Any) -> list[Any]:
        """Return the results of the chunk with this number. If it has failed, each of its items has the same error."""
        if is_failure:
            return [value] * (self.count_items(number + 1) - self.count_items(number))
        return list(value)


def _run_chunk(function: Function, style: CallStyle, chunk: Sequence[Any]) -> list[object]:
    # `map` would mistake a task's `StopIteration` for the end of the chunk.
    if style == ONE:
        return [function(item) for item in chunk]
    return [function(*item) for item in chunk]
