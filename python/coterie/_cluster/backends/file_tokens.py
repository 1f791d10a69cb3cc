"""The counter from which the locks of a directory take their fencing tokens."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Self

from coterie._base.system import at_fork, files, lock_files
from coterie._base.system.clocks import now
from coterie.exceptions import UnavailableError

_NAME = ".tokens"
_BYTES = 8
# Seconds between two attempts to lock the counter.
_PAUSE = 0.00005

# The open counters. A forked child's copy of one would stay locked if the parent died just then.
_open: set[int] = set()


def clock_token() -> int:
    """Return the time in microseconds. It exceeds the tokens that were lost with a directory, as at a reboot."""
    return time.time_ns() // 1000


class TokenCounter:
    """The counter beside a lock's file. It is locked inside a ``with`` block, and is on disk after it."""

    def __init__(self, lock_file: str, timeout: float, *, is_durable: bool = True) -> None:
        self._is_durable = is_durable
        self._path = f"{lock_file.rpartition(os.sep)[0]}{os.sep}{_NAME}"
        self._timeout = timeout
        self._token = 0

    def __enter__(self) -> Self:
        self._descriptor = files.open_file(self._path, os.O_RDWR | os.O_CREAT)
        _open.add(self._descriptor)
        try:
            self._lock()
            #: The count at the start of the block; 0 if the counter is new.
            self.stored = int.from_bytes(files.read_at(self._descriptor, _BYTES, 0))
        except BaseException:
            self._close()
            raise
        return self

    def _lock(self) -> None:
        until = now() + self._timeout
        while not files.try_lock(self._descriptor):
            if now() > until:
                raise UnavailableError(
                    f"a process has not let go of {self._path} for {self._timeout:g} seconds: it may be suspended"
                )
            time.sleep(_PAUSE)

    def advance(self, least: int) -> int:
        """Return a token that exceeds all earlier ones, and is at least `least`."""
        self._token = max(self.stored + 1, least, clock_token())
        files.write_at(self._descriptor, self._token.to_bytes(_BYTES), 0)
        return self._token

    def __exit__(self, *_: object) -> None:
        try:
            # Unlock first, so that locks of other names need not wait for the disk.
            files.unlock(self._descriptor)
            # The counter keeps tokens growing if the clock is set back, even during a power loss.
            if self._token and self._is_durable:
                lock_files.sync_data(self._descriptor)
                if not self.stored:
                    files.sync_directory(Path(self._path).parent)
        finally:
            self._close()

    def _close(self) -> None:
        _open.discard(self._descriptor)
        os.close(self._descriptor)


def _close_in_child() -> None:
    while _open:
        os.close(_open.pop())


at_fork(after_in_child=_close_in_child)
