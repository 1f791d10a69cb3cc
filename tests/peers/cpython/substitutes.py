"""Coterie's executors under CPython's names, for CPython's tests and the scripts that these run."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import coterie

__all__ = ["ProcessPoolExecutor", "ThreadPoolExecutor"]


class Joinable:
    """An object that CPython's tests join under private names."""

    def __init__(self, join: Callable[[], object]) -> None:
        self.join = self.join_thread = join


class ProcessPoolExecutor(coterie.Executor):
    """Coterie's executor, with the class name that scripts print and private names that some tests join."""

    @property
    def _executor_manager_thread(self) -> Joinable:
        return Joinable(self._calls.join)

    @property
    def _call_queue(self) -> Joinable:
        return Joinable(lambda: None)


class ThreadPoolExecutor(coterie.Executor):
    """The same executor with threads, and with CPython's parameters."""

    def __init__(
        self,
        max_workers: int | None = None,
        thread_name_prefix: str = "",
        initializer: Any = None,
        initargs: tuple[Any, ...] = (),
    ) -> None:
        super().__init__(
            max_workers,
            initializer=initializer,
            initargs=initargs,
            backend="thread",
            thread_name_prefix=thread_name_prefix,
        )

    @property
    def _threads(self) -> set[Any]:
        return set(self._calls.pool._pool)
