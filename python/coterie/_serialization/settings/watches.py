"""Notices quickly whether namespaces and containers still hold the same objects."""

from __future__ import annotations

import gc
import itertools
import operator
from collections.abc import Callable, Iterable, Mapping
from typing import Any


class Watch:
    """The objects that some containers and names hold now. It keeps them alive, so that no address is used twice."""

    def __init__(self, containers: Iterable[Any] = ()) -> None:
        self._containers = list(containers)
        self._items = gc.get_referents(*self._containers)
        # What has a length, because an item may move from one container to the next.
        self._sized = [each for each in self._containers if isinstance(each, (dict, list, set))]
        self._sizes = list(map(len, self._sized))
        self._dicts = [each for each in self._sized if isinstance(each, dict)]
        self._keys = list(itertools.chain(*self._dicts))  # the garbage collector omits keys that are text
        # These three lists have an entry for each name.
        self._owners: list[Any] = []
        self._names: list[Any] = []
        self._values: list[Any] = []

    @classmethod
    def join(cls, watches: Iterable[Watch]) -> Watch:
        """Return a watch that notices what any of these does."""
        joined = cls()
        for watch in watches:
            for name, entries in vars(watch).items():
                vars(joined)[name] += entries
        return joined

    def add_names(self, namespace: Mapping[str, Any], names: list[str]) -> None:
        """Watch some variables of a namespace."""
        self._owners += [namespace] * len(names)
        self._names += names
        self._values += map(namespace.get, names)

    def add_namespace(self, namespace: Any, is_watched: Callable[[str, object], bool]) -> None:
        """Watch the number of a namespace's variables, and those that `is_watched` selects."""
        self._sized.append(namespace)
        self._sizes.append(len(namespace))
        self.add_names(
            namespace, [name for name, value in namespace.copy().items() if is_watched(name, value)]
        )

    def has_changed(self) -> bool:
        """Return whether anything holds other objects now."""
        try:
            return not (
                self._sizes == list(map(len, self._sized))
                and all(map(operator.is_, map(operator.getitem, self._owners, self._names), self._values))
                and all(map(operator.is_, itertools.chain(*self._dicts), self._keys))
                and _are_identical(gc.get_referents(*self._containers), self._items)
            )
        except (KeyError, RuntimeError):  # a name is gone, or another thread is changing a dict
            return True


def _are_identical(first: list[object], second: list[object]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second))
