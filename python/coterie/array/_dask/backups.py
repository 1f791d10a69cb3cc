"""Local copies of inputs that a Dask cluster holds, so that results can be computed after its client has closed."""

from __future__ import annotations

import os
import weakref
from collections.abc import Hashable, Sequence
from typing import Any

from coterie._base.borrowed import dask as borrowed_dask
from coterie.array._core.default_engines import DefaultEngine
from coterie.array._core.expressions import Block, BlockFunction, Region
from coterie.array._core.types import NDArray
from coterie.exceptions import UnavailableError

#: The most bytes of an input that are copied.
SIZE_MAX = 128 << 20


class Backup:
    """The values of a client's futures, unless they are too large or have failed."""

    def __init__(self, client: Any, values: dict[Hashable, Any] | None) -> None:
        self._client = client
        self._process = os.getpid()
        self._values = values

    def __reduce__(self) -> tuple[object, ...]:
        return type(None), ()  # unpickles as None, because a client cannot be pickled

    @property
    def is_needed(self) -> bool:
        """Whether the client has closed, or belongs to the parent of this process."""
        return self._client.status != "running" or self._process != os.getpid()

    def values(self) -> dict[Hashable, Any]:
        """Return the value of each future by its key."""
        if self._values is None:
            raise UnavailableError(
                "an input is held by a Dask client that has closed or belongs to another process; compute the result "
                "before that, or pass x.compute() instead of x"
            )
        return self._values


# An input that goes to several functions is fetched once.
_alive: weakref.WeakValueDictionary[Hashable, Backup] = weakref.WeakValueDictionary()


def back_up(client: Any, futures: Sequence[Any], size: float | None = None) -> Backup:
    """Wait for futures and fetch their values. `size` is their total size in bytes, if it is known."""
    name = client.id, frozenset(future.key for future in futures)
    backup = _alive.get(name)
    if backup is None:
        is_large = size is not None and size > SIZE_MAX
        backup = Backup(client, None if is_large else _fetch_values(client, futures))
        _alive[name] = backup
    return backup


def _fetch_values(client: Any, futures: Sequence[Any]) -> dict[Hashable, Any] | None:
    if not futures:
        return {}
    import distributed

    # Leave an error to the computation, which may not need that chunk.
    completed = distributed.as_completed(futures, loop=client.loop)
    if any(future.status != "finished" for future in completed):
        return None
    keys = [future.key for future in futures]
    if sum(client.nbytes(keys, summary=False).values()) > SIZE_MAX:
        return None
    return dict(zip(keys, client.gather(list(futures)), strict=True))


def restore_futures(graph: Any, backups: Sequence[Backup]) -> dict[Hashable, Any]:
    """Return Dask's tasks with the copied values in place of their futures."""
    known = borrowed_dask.task_spec().DataNode
    values = {key: known(key, value) for backup in backups for key, value in backup.values().items()}
    return {**graph, **values}


class WithBackup(BlockFunction):
    """Reads from a cluster while its client is open, and then by `read_backup`."""

    def __init__(self, remote: BlockFunction, backup: Backup, read_backup: BlockFunction) -> None:
        self._remote = remote
        self._backup = backup
        self._read_backup = read_backup

    @property
    def default_engine(self) -> DefaultEngine | None:  # type: ignore[override]
        return None if self._backup.is_needed else self._remote.default_engine

    @property
    def stays_here(self) -> bool:  # type: ignore[override]
        return self._backup.is_needed

    def call(self, block: Block, region: Region, inputs: Sequence[Any]) -> NDArray:
        function = self._read_backup if self._backup.is_needed else self._remote
        return function.call(block, region, inputs)
