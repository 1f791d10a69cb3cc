"""Reading and writing the stored bytes of Zarr chunks: in a directory, or through fsspec."""

# ruff: noqa: PTH103, PTH108, PTH118, PTH120, PTH123 - a `Path` for each chunk would cost more than its system calls

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from coterie._base.borrowed import zarr as borrowed_zarr
from coterie._base.remote import is_temporary, with_retries
from coterie._base.system import files

# Linux, macOS and Windows read less than 2 GiB in one call.
_READ_MAX = 1 << 30


class DirectoryChunks:
    """The files of a `LocalStore`."""

    def __init__(self, store: Any) -> None:
        self._store = store
        self._root: tuple[object, str] = None, ""

    def read_all(self, keys: Sequence[str]) -> Iterator[bytes | None]:
        """Yield the bytes of each key, or None if it is missing."""
        return map(self.read, keys)

    def read(self, key: str) -> bytes | None:
        """Return the bytes of a key, or None if it is missing."""
        try:
            descriptor = files.open_file(self._path(key), os.O_RDONLY)
        except (FileNotFoundError, NotADirectoryError):
            return None
        try:
            size = os.fstat(descriptor).st_size
            data = os.read(descriptor, min(size, _READ_MAX))
            while len(data) < size and (rest := os.read(descriptor, _READ_MAX)):
                data += rest
        except IsADirectoryError:
            return None
        finally:
            os.close(descriptor)
        return data

    def write(self, key: str, data: Any) -> None:
        """Replace the bytes of a key. A reader sees either the old or the new file, and so does a hard link to it."""
        path = self._path(key)
        unfinished = f"{path}.{os.urandom(16).hex()}.partial"
        if not os.path.isdir(directory := os.path.dirname(path)):  # noqa: PTH112 - as above
            os.makedirs(directory, exist_ok=True)
        try:
            with open(unfinished, "wb") as file:
                file.write(data)
            files.replace(Path(unfinished), Path(path))
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(unfinished)
            raise

    def delete(self, key: str) -> None:
        """Remove a key, if it exists."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path(key))

    def _path(self, key: str) -> str:
        root, prefix = self._root
        if root is not self._store.root:  # `move` changes the root of a store
            root = self._store.root
            prefix = os.path.join(root, "")
            self._root = root, prefix
        # Windows does not take a slash for a separator in an extended-length path.
        return prefix + key.replace("/", os.sep)


class FsspecChunks:
    """The objects of an `FsspecStore`. Only the requests run on zarr's event loop."""

    def __init__(self, store: Any) -> None:
        import zarr

        self._store = store
        self._concurrency = zarr.config.get("async.concurrency")

    def read_all(self, keys: Sequence[str]) -> Iterator[bytes | None]:
        """Yield the bytes of each key, or None if it is missing."""
        step = self._concurrency or len(keys) or 1
        for start in range(0, len(keys), step):
            some = keys[start : start + step]
            results = borrowed_zarr.run(self._fetch_all(some))
            fetched_at = time.monotonic()
            for key, result in zip(some, results, strict=True):
                # Retry each key on its own. Among many requests, one fails in nearly every round.
                if isinstance(result, Exception):
                    yield self.read(key, result, time.monotonic() - fetched_at)
                elif isinstance(result, BaseException):  # a cancellation
                    raise result
                else:
                    yield result

    def read(self, key: str, first_error: Exception | None = None, waited: float = 0) -> bytes | None:
        """Return the bytes of a key, or None if it is missing."""
        return with_retries(
            lambda: borrowed_zarr.run(self._fetch(key)), f"the chunk {key!r}", first_error, waited
        )

    async def _fetch_all(self, keys: Sequence[str]) -> list[bytes | BaseException | None]:
        import asyncio  # it loads slowly

        return await asyncio.gather(*map(self._fetch, keys), return_exceptions=True)

    async def _fetch(self, key: str) -> bytes | None:
        store = self._store
        root = store.path.rstrip("/")
        try:
            data: bytes = await store.fs._cat_file(f"{root}/{key}" if root else key)  # noqa: SLF001 - fsspec's documented name of the coroutine
        except store.allowed_exceptions as error:
            # Some file systems raise FileNotFoundError from any failure, which zarr would turn into fill values.
            if is_temporary(error):
                raise
            return None
        return data


def chunks_in(store: Any) -> DirectoryChunks | FsspecChunks | None:
    """Return direct access to a store, or None. A subclass or a wrapper of a store has to see each call."""
    import zarr.storage as kinds

    if type(store) is kinds.LocalStore and type(store.root) is type(Path()):
        return DirectoryChunks(store)
    return FsspecChunks(store) if type(store) is kinds.FsspecStore else None
