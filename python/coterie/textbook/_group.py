"""The base class for groups of user-defined nodes, and helpers that find nodes and call their methods."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Protocol, TypeVar

from coterie.exceptions import ConfigError, UnknownNodeError

_T = TypeVar("_T")


def call_if_defined(node: object, method: str, *arguments: object) -> None:
    """Call a method of a node, if the node has it."""
    callback = getattr(node, method, None)
    if callable(callback):
        callback(*arguments)


def listed(nodes: Iterable[_T], kind: str = "node") -> list[_T]:
    """Return the given nodes as a list, which must not be empty."""
    members = list(nodes)
    if not members:
        raise ConfigError(f"there must be at least one {kind}; the list is empty")
    return members


def index_of(node: object, nodes: Sequence[object]) -> int:
    """Return the index of a node in a sequence: by identity if possible, otherwise by equality.

    Identity comes first because several nodes may be equal to each other.
    """
    for index, known in enumerate(nodes):
        if known is node:
            return index
    for index, known in enumerate(nodes):
        if known == node:
            return index
    raise UnknownNodeError(f"there is no node {node!r}", node=node)


class _Members(Protocol):
    """The simulated members of a group. Their ids start at 1."""

    def crash(self, member: int, /) -> None: ...
    def restart(self, member: int, /) -> None: ...


class Group:
    """A group of nodes, which are your own objects or just names. Each node represents a member that may crash."""

    _members: _Members

    def __init__(self, nodes: Iterable[object]) -> None:
        self.nodes: list[Any] = listed(nodes)
        self._crashed: set[int] = set()

    def crash(self, node: object) -> None:
        """Crash a node. The data on its disk is kept.

        Parameters
        ----------
        node : object
            One of :attr:`nodes`.

        Raises
        ------
        UnknownNodeError
            `node` is not in :attr:`nodes`.
        """
        index = index_of(node, self.nodes)
        self._crashed.add(index)
        self._members.crash(index + 1)

    def restart(self, node: object) -> None:
        """Restart a crashed node; see :meth:`crash`."""
        index = index_of(node, self.nodes)
        self._crashed.discard(index)
        self._members.restart(index + 1)

    def _running(self) -> list[int]:
        """Return the indexes of the nodes that have not crashed."""
        return [index for index in range(len(self.nodes)) if index not in self._crashed]
