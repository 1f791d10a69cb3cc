"""Notices what a worker's calls and later imports do to the values that it has got from the program."""

from __future__ import annotations

import contextlib
import copy
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from coterie._serialization.settings.descriptions import Describer, Description, Scope
from coterie._serialization.settings.merging import Path, follow_path, refill_object

# The checks after calls take at most this share of a worker's time.
_TIME_SHARE = 0.05


class Watcher:
    """The copied values of one worker. Paths begin with a module."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._copies: dict[Path, Description] = {}
        #: The program's values of what this process creates for itself, at its first use.
        self.lazy_values: dict[Path, Description] = {}
        #: The digests of the program's cached properties.
        self.cached: Mapping[Path, int] = {}
        # The containers that have been changed, each with what the imports had put into it, by address.
        self._originals: dict[int, tuple[Any, Any]] = {}
        self._next_check = 0.0

    def add_copies(self, paths: Iterable[Path], originals: Iterable[tuple[Any, Any]]) -> None:
        """Watch values that have just been copied. An item of a list stands for the list."""
        describer = Describer(self._scope)
        for path in {path[: [*map(type, path), int].index(int)] for path in paths}:
            self._copies[path] = describer.describe(follow_path(path))
        for container, contents in originals:
            self._originals.setdefault(id(container), (container, contents))
        self._next_check = 0.0

    def watch_cached(self, digests: Mapping[Path, int]) -> None:
        """Replace `cached`, and make a check due if it has changed."""
        if digests != self.cached:
            self.cached = digests
            self._next_check = 0.0

    def take_changed(self) -> list[Path]:
        """Return the copied values that have changed since the last call."""
        earlier = self._copies.copy()
        describer = Describer(self._scope)
        self._copies.update({path: describer.describe(follow_path(path)) for path in earlier})
        return [path for path, each in earlier.items() if not each.equals(self._copies[path])]

    def find_different(self) -> list[Path]:
        """Return the lazy values that this process has created, and that are not the program's."""
        describe = Describer(self._scope).describe
        pairs = [
            (path, wanted, describe(follow_path(path))) for path, wanted in self.lazy_values.copy().items()
        ]
        return [
            path
            for path, wanted, own in pairs
            if own.is_immutable and not (own.is_blank() or own.equals(wanted))
        ]

    def is_due(self) -> bool:
        """Return whether it is time for another check after a call."""
        return bool(self._copies or self.lazy_values or self.cached) and time.monotonic() >= self._next_check

    @contextlib.contextmanager
    def checking(self) -> Iterator[None]:
        """Postpone the next check in proportion to the time that this one takes."""
        start = time.monotonic()
        yield
        self._next_check = start + (time.monotonic() - start) / _TIME_SHARE

    def has_changed_containers(self) -> bool:
        """Return whether `undoing_copies` would change anything."""
        return bool(self._originals)

    @contextlib.contextmanager
    def undoing_copies(self) -> Iterator[None]:
        """Give the containers their contents from before the copies, for the time of the block."""
        current = [
            (container, copy.copy(container), contents) for container, contents in self._originals.values()
        ]
        for container, _, contents in current:
            refill_object(container, contents)
        try:
            yield
        finally:
            for container, contents, _ in current:
                refill_object(container, contents)
