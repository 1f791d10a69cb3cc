"""Placeholders for the pools on systems that lack them: importable, but they raise an error when called."""

from __future__ import annotations

import sys
from concurrent.futures import Future
from typing import NoReturn

from coterie.exceptions import ConfigError

__all__ = ["AsyncResult", "Executor", "Future", "Pool"]


class Pool:
    """A placeholder that cannot be instantiated."""

    def __new__(cls, *args: object, **settings: object) -> NoReturn:  # noqa: ARG004 - whatever a pool would take
        """Raise an error that says what to use instead."""
        raise ConfigError(
            f"coterie.{cls.__name__} needs Linux or macOS, with backend='thread' too: it is not there for {sys.platform}. "
            "Use multiprocessing or concurrent.futures here."
        )


class Executor(Pool):
    """A placeholder for `Executor`."""


class AsyncResult(Pool):
    """A placeholder for `AsyncResult`."""
