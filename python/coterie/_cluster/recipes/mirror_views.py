"""The contents of a mirror, and the methods that read them. Nothing here waits."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn

from coterie._cluster.client.holds import shown
from coterie._cluster.client.keys import RECIPES, around_recipes
from coterie._cluster.client.values import Entries, Event, Key
from coterie._cluster.recipes.local_copies import LocalCopy, Uncopied, View
from coterie.exceptions import CoterieError, StoppedError


class MirrorView(View):
    """The values of a mirror, by their keys without the prefix."""

    def __init__(self, prefix: Key) -> None:
        self.prefix = prefix.encode() if isinstance(prefix, str) else prefix
        self._is_text = isinstance(prefix, str)
        self._skips_recipes = bool(around_recipes(prefix, None, True))
        self._values: dict[Key, bytes] = {}
        #: What readers see: the values, or `_Unreadable` while they are not kept current.
        self.entries = self._values

    def install(self, entries: Entries) -> None:
        self._values = {self._name(entry.key): entry.value for entry in entries}
        if not isinstance(self.entries, _Unreadable):
            self.entries = self._values

    def apply(self, events: list[Event]) -> None:
        for event in events:
            if self._skips_recipes and event.key.startswith(RECIPES):
                continue
            if event.value is None:
                self._values.pop(self._name(event.key), None)
            else:
                self._values[self._name(event.key)] = event.value

    def stop(self, failure: CoterieError) -> None:
        self.entries = _Unreadable(failure)

    def resume(self) -> None:
        self.entries = self._values

    def _name(self, key: bytes) -> Key:
        name = key[len(self.prefix) :]
        return name.decode(errors="surrogateescape") if self._is_text else name


class _Unreadable(dict[Key, bytes]):
    """Stands in for the entries once they are stale. Looking up any key raises the error that stopped the copy."""

    def __init__(self, failure: CoterieError) -> None:
        self._failure = failure

    def __missing__(self, _key: Key) -> NoReturn:
        raise self._failure.with_traceback(None)


class MirrorMapping(Uncopied, Mapping[Any, bytes]):
    """The base class of `Mirror` in both clients."""

    # Mappings are unhashable by default, but weak references to a mirror need a hash.
    __hash__ = object.__hash__

    def __init__(self, follower: LocalCopy, view: MirrorView) -> None:
        self._follower = follower
        self._view = view

    @property
    def revision(self) -> int:
        """The revision of the store up to which this copy contains all changes."""
        if self._follower.is_forked:
            with contextlib.suppress(CoterieError):
                self._follower.check()
        return self._follower.revision

    def copy(self) -> dict[Any, bytes]:
        """Return all keys and values as a dict, as of one revision."""
        self._follower.check()  # in a forked child, this waits, and so must not hold the lock
        with self._follower.changed:
            return dict(self._present())

    __copy__ = copy

    def __deepcopy__(self, _memo: object) -> dict[Key, bytes]:
        return self.copy()

    def _present(self) -> dict[Key, bytes]:
        self._follower.check()
        return self._view.entries

    def __getitem__(self, key: Key) -> bytes:
        # No check is needed first, because `_Unreadable` raises an error if the copy has stopped.
        try:
            return self._view.entries[key]
        except StoppedError:
            pass
        return self._present()[key]  # in a forked child, the copy may resume

    def __contains__(self, key: object) -> bool:
        return key in self._present()

    def __len__(self) -> int:
        return len(self._present())

    def __iter__(self) -> Iterator[Any]:
        # Iterate over a copy, because the keys change in the background.
        return iter(self.copy())

    def items(self) -> Any:
        """Return all keys with their values, as of one revision."""
        return self.copy().items()

    def values(self) -> Any:
        """Return all values, as of one revision."""
        return self.copy().values()

    def __repr__(self) -> str:
        revision = self.revision  # first, because in a forked child, this resumes the copy
        state = f"{len(self._view.entries)} keys at revision {revision}"
        state = state if self._follower.failure is None else "stopped"
        return f"<{type(self).__name__} of {shown(self._view.prefix)}: {state}>"
