"""Notices what a worker's calls and later imports do to the values that it has got from the program."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterable, Iterator
from typing import Any

from coterie._serialization.settings.descriptions import Describer, Description, Scope
from coterie._serialization.settings.merging import Path, follow_path, refill_object


class Watcher:
    """The copied values of one worker. Paths begin with a module."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._copies: dict[Path, Description] = {}
        # The containers that have been changed, each with what the imports had put into it, by address.
        self._originals: dict[int, tuple[Any, Any]] = {}

    def add_copies(self, paths: Iterable[Path], originals: Iterable[tuple[Any, Any]]) -> None:
        """Watch values that have just been copied. An item of a list stands for the list."""
        describer = Describer(self._scope)
        for path in {path[: [*map(type, path), int].index(int)] for path in paths}:
            self._copies[path] = describer.describe(follow_path(path))
        for container, contents in originals:
            self._originals.setdefault(id(container), (container, contents))

    def take_changed(self) -> list[Path]:
        """Return the copied values that have changed since the last call."""
        earlier = self._copies.copy()
        describer = Describer(self._scope)
        self._copies.update({path: describer.describe(follow_path(path)) for path in earlier})
        return [path for path, each in earlier.items() if not each.equals(self._copies[path])]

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
