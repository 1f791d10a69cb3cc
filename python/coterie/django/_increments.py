"""Saves requests when a process increments a key often: its threads share a write, and a sole writer skips the read.

The increments that arrive during a write form the next batch. Its first caller writes it, and the others wait.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, Hashable
from typing import Any

from coterie._base.simulated import PerProcess
from coterie._base.system import at_fork
from coterie.exceptions import CoterieError, UnknownOutcomeError

# A wrong expectation costs a write, so it takes this many increments in a row without another writer.
_STREAK_MIN = 8
# How many keys' streaks are remembered.
_STREAKS_MAX = 1024


class Batch:
    """Increments of one key that are written together."""

    def __init__(self, delta: float) -> None:
        self.deltas = [delta]
        #: Whether a write was sent that may have taken effect.
        self.may_be_written = False
        self.is_open = True
        #: The key's value after each increment.
        self.totals: list[Any] | None = None
        self.error: CoterieError | None = None
        #: Created by the first caller that has to wait, because most batches have none.
        self.ended: threading.Event | None = None


class _Batches:
    """The latest batch of each key that this process is incrementing."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all batches, as in a forked child, which lacks their threads."""
        self._lock = threading.RLock()
        self._latest: dict[Hashable, Batch] = {}

    def increment(
        self, key: Hashable, delta: int, write: Callable[[Batch], list[Any]], timeout: float
    ) -> Any:
        """Return the total after `delta`. `write` stores a batch, and returns its totals."""
        own = Batch(delta)
        try:
            batch, position, awaited = self._join(key, own)
            if awaited is not None:
                # A writer may stop waiting for its turn, because two writes at once only cause a conflict.
                awaited.wait(timeout if batch is own else None)
            if batch is own:
                with self._lock:
                    own.is_open = False
                own.totals = write(own)
        except CoterieError as error:
            own.error = copy.copy(error)  # without the traceback, which refers to the batch
            raise
        finally:
            self._end(key, own)
        if batch.totals is not None:
            return batch.totals[position]
        if batch.error is not None:
            raise copy.copy(batch.error)
        if batch.may_be_written:
            raise UnknownOutcomeError(
                "the thread that wrote this increment was interrupted, so it may or may not count: read the key"
            )
        return write(Batch(delta))[0]  # the writer's exception may be meant for its thread alone

    def _join(self, key: Hashable, own: Batch) -> tuple[Batch, int, threading.Event | None]:
        """Return the batch that takes the increment of `own`, its position there, and the event to wait for."""
        with self._lock:
            latest = self._latest.setdefault(key, own)
            if latest is own:
                return own, 0, None
            latest.ended = latest.ended or threading.Event()
            if latest.is_open:
                latest.deltas += own.deltas
                return latest, len(latest.deltas) - 1, latest.ended
            self._latest[key] = own
            return own, 0, latest.ended

    def _end(self, key: Hashable, batch: Batch) -> None:
        with self._lock:
            if self._latest.get(key) is batch:
                del self._latest[key]
        if batch.ended is not None:
            batch.ended.set()


class _Streaks:
    """Remembers the counters that only this process has been changing, so that an increment need not read them."""

    def __init__(self) -> None:
        self._written: dict[bytes, tuple[bytes, int]] = {}

    def expected(self, key: bytes) -> bytes | None:
        """Return the value that a key probably has. The write must check it."""
        value, streak = self._written.get(key, (b"", 0))
        return value if streak >= _STREAK_MIN else None

    def note(self, key: bytes, before: bytes, after: bytes) -> None:
        """Record that this process has changed a key."""
        value, streak = self._written.get(key, (b"", 0))
        if len(self._written) > _STREAKS_MAX:
            self._written.clear()
        self._written[key] = after, (streak + 1 if value == before else 1)

    def forget(self, key: bytes) -> None:
        """Record that a key does not exist."""
        self._written.pop(key, None)


streaks = PerProcess(_Streaks)
batches = PerProcess(_Batches)
at_fork(after_in_child=lambda: batches.get().reset())
