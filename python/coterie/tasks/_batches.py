"""Enqueues many jobs with few requests. Nothing here waits."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from coterie._cluster.client.cores import STEPS_MAX
from coterie._cluster.recipes.queues.backlog import REQUEST_MAX, StoredItem
from coterie.exceptions import CoterieError, RequestError, UnavailableError

# Each job has two steps: its item and its ticket.
_JOBS_MAX = STEPS_MAX // 2
_BYTES_MAX = REQUEST_MAX // 2


class Batches:
    """Splits new items into transactions, and keeps track of those that are stored."""

    def __init__(self, items: list[StoredItem]) -> None:
        self._items = items
        self.ids = [item.name.decode() for item in items]
        # The items before `_start` are stored, and those from there to `_end` are being sent.
        self._start = self._end = 0

    def __iter__(self) -> Iterator[list[StoredItem]]:
        """Yield each batch when the caller has stored the previous one."""
        while self._start < len(self._items):
            batch = self._items[self._start : self._start + _JOBS_MAX]
            while len(batch) > 1 and sum([len(item.value) for item in batch]) > _BYTES_MAX:
                del batch[len(batch) // 2 :]
            self._end = self._start + len(batch)
            yield batch
            self._start = self._end

    @contextlib.contextmanager
    def reporting(self) -> Iterator[None]:
        """Let an exception say which jobs were stored."""
        try:
            yield
        except BaseException as error:
            has_no_effect = isinstance(error, (RequestError, UnavailableError))
            uncertain = [] if has_no_effect else self.ids[self._start : self._end]
            note = f"the first {self._start} of {len(self.ids)} jobs are stored"
            error.add_note(f"{note}, and the next {len(uncertain)} may be" if uncertain else note)
            if isinstance(error, CoterieError):
                vars(error).update(stored=self.ids[: self._start], uncertain=uncertain)
            raise
