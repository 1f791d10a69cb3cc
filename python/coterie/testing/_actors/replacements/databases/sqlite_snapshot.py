"""Restores an SQLite file page by page, so no trigger fires, and rowids and virtual tables stay as they were."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path

from coterie.testing._runner import UnfitTestError

# The header of a file has counters that each write changes.
_HEADER_SIZE = 100
# A comparison takes as long as the copy, so a larger file is compared only after its first reset.
_ALWAYS_CHECKED_SIZE = 256 * 1024


class SqliteSnapshot:
    """The contents of an SQLite file. A file that does not exist counts as empty."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._copy = sqlite3.connect(":memory:")
        self._pages = b""
        self._needs_check = True
        if not path.exists():
            return
        with contextlib.ExitStack() as on_error:
            on_error.callback(self.close)
            with self._connection(timeout=5) as source:
                source.backup(self._copy, progress=self._refuse_lock)
                self._pages = image_of(self._copy)[_HEADER_SIZE:]
            on_error.pop_all()

    def restore(self) -> None:
        """Write the contents back, and check them."""
        if self._pages:
            self._path.parent.mkdir(parents=True, exist_ok=True)  # the run may have deleted it
        elif not self._path.exists():
            return
        with self._connection(timeout=1) as target:
            with contextlib.suppress(sqlite3.OperationalError):
                target.execute("PRAGMA synchronous = OFF")
            self._copy.backup(target, progress=self._refuse_lock)
            if self._needs_check and not self._is_restored(target):
                raise self._refusal("it differs from its copy afterward. Let nothing else write to it")
        self._needs_check = len(self._pages) <= _ALWAYS_CHECKED_SIZE

    def close(self) -> None:
        """Free the copy."""
        self._copy.close()

    def _is_restored(self, target: sqlite3.Connection) -> bool:
        if not self._pages:
            return not target.execute("SELECT 1 FROM sqlite_master").fetchall()
        image = image_of(target)
        return len(image) == _HEADER_SIZE + len(self._pages) and image.endswith(self._pages)

    @contextlib.contextmanager
    def _connection(self, timeout: float) -> Iterator[sqlite3.Connection]:
        try:
            with contextlib.closing(sqlite3.connect(self._path, timeout=timeout)) as connection:
                yield connection
        except sqlite3.Error as error:
            raise self._refusal(
                f'SQLite reports "{error}". Name an SQLite file that the test may write'
            ) from error

    def _refuse_lock(self, status: int, *_: int) -> None:
        if status in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):  # Python would try again forever
            raise self._refusal("a connection has not ended its transaction")

    def _refusal(self, reason: str) -> UnfitTestError:
        return UnfitTestError(f"{self._path} cannot be reset, because {reason}")


def image_of(connection: sqlite3.Connection) -> bytes:
    """Return the pages of a database, with the changes of the connection's open transaction."""
    is_empty = not connection.execute("PRAGMA page_count").fetchone()[0]
    return b"" if is_empty else connection.serialize()
