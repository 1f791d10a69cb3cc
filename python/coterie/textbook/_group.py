"""The base class for groups of user-defined nodes, and helpers that find nodes and call their methods."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NoReturn, Protocol, Self, TypeVar

from coterie.exceptions import ConfigError, UnknownNodeError
from coterie.textbook._lists import WatchedList, without

_T = TypeVar("_T")


class Stoppable:
    """A node that keeps its own record of whether it is running. Every group that contains it follows that record."""

    running = True

    def start(self) -> None:
        """Start the node, or restart it with the state that it had."""
        self.running = True

    def stop(self) -> None:
        """Stop the node, as a crash would. It sends and receives nothing until :meth:`start`."""
        self.running = False


def is_stopped(node: object) -> bool:
    """Return whether a node was stopped. Names and objects of other classes are never stopped."""
    return isinstance(node, Stoppable) and not node.running


def is_running(node: object) -> bool:
    """Return whether a node of a system is running. Objects of other classes may have the attribute `running`, too."""
    return bool(getattr(node, "running", True))


def require(node: object, name: str, purpose: str) -> Any:
    """Return a method or an attribute that a node must have for a purpose."""
    try:
        return getattr(node, name)
    except AttributeError:
        raise AttributeError(
            f"{node!r} cannot {purpose}, because it has no attribute {name!r}: "
            f"add it to {type(node).__name__}, or use a coterie.textbook.Node"
        ) from None


def call_if_defined(node: object, method: str, *arguments: object) -> None:
    """Call a method of a node, if the node has it and is not stopped."""
    callback = getattr(node, method, None)
    if callable(callback) and not is_stopped(node):
        callback(*arguments)


def refuse_count(nodes: object) -> None:
    """Raise `TypeError` if a program has passed the number of nodes in place of the nodes."""
    if isinstance(nodes, int):
        raise TypeError(f"nodes is {nodes}; pass the nodes or their names, such as range({nodes})")


def listed(nodes: Iterable[_T], kind: str = "node") -> list[_T]:
    """Return the given nodes as a list, which must not be empty."""
    members = list(nodes)
    if not members:
        raise ConfigError(f"there must be at least one {kind}; the list is empty")
    return members


def side_of(side: Iterable[object], nodes: Sequence[object]) -> frozenset[int]:
    """Return the indexes of the nodes on one side of a partition."""
    if not isinstance(side, Iterable) or (isinstance(side, str | tuple) and side in nodes):
        raise TypeError(f"nodes is {side!r}; pass a list of nodes, such as [{side!r}]")
    return frozenset(index_of(node, nodes) for node in side)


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


class FixedNodes:
    """Has a fixed number of nodes, in a fixed order. Only the object at a position can be replaced."""

    _lineup: Sequence[Any] = ()

    def __init__(self, nodes: Iterable[object], kind: str = "node") -> None:
        refuse_count(nodes)
        self._lineup = listed(nodes, kind)

    @property
    def nodes(self) -> list[Any]:
        """The members, in order. Adding, removing or reordering them raises `TypeError`."""
        return WatchedList(
            [self._lineup[index] for index in self._visible()], lambda _, after: self._replace_nodes(after)
        )

    @nodes.setter
    def nodes(self, nodes: Iterable[Any]) -> None:
        self._replace_nodes(list(nodes))

    def _visible(self) -> Sequence[int]:
        """Return the indexes of the nodes that are members."""
        return range(len(self._lineup))

    def _replace_nodes(self, nodes: list[Any]) -> None:
        if not self._lineup:  # a subclass has not called `__init__` yet
            self._lineup = nodes
            return
        members = dict(zip(self._visible(), nodes, strict=False))
        replacements = [new for index, new in members.items() if new is not self._lineup[index]]
        is_moved = len(without(replacements, self._lineup)) < len(replacements)
        if is_moved or len(nodes) != len(self._visible()):
            raise TypeError(f"`nodes` cannot change: {self._remedy()}. For a copy, use list(group.nodes)")
        self._lineup = [members.get(index, old) for index, old in enumerate(self._lineup)]

    def _remedy(self) -> str:
        return f"the members of a {type(self).__name__} are fixed, so create another one"


class Uncopyable:
    """An object with running state machines. A shallow copy shares them, and other copies are refused."""

    def __copy__(self) -> Self:
        duplicate = object.__new__(type(self))
        vars(duplicate).update(vars(self))
        return duplicate

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"cannot copy or pickle a {type(self).__name__}, because it contains running members: "
            "copy its results, or create it in the process that uses it"
        )


class Group(FixedNodes):
    """A group of nodes, which are your own objects or just names. Each node represents a member that may crash."""

    _members: _Members

    def __init__(self, nodes: Iterable[object]) -> None:
        super().__init__(nodes)
        self._crashed: set[int] = set()

    def _remedy(self) -> str:
        return f"{super()._remedy()}, or use crash(node) and restart(node)"

    def crash(self, node: object) -> None:
        """Crash a node. The data on its disk is kept, and none of its methods is called until it restarts.

        Parameters
        ----------
        node : object
            One of :attr:`nodes`.

        Raises
        ------
        UnknownNodeError
            `node` is not in :attr:`nodes`.
        """
        self._set_running(index_of(node, self._lineup), running=False)

    def restart(self, node: object) -> None:
        """Restart a crashed node; see :meth:`crash`."""
        self._set_running(index_of(node, self._lineup), running=True)

    def _set_running(self, index: int, *, running: bool) -> None:
        node = self._lineup[index]
        if isinstance(node, Stoppable):
            node.running = running
        if running:
            self._crashed.discard(index)
        else:
            self._crashed.add(index)
        self._switch(index + 1, running=running)

    def _switch(self, id: int, *, running: bool) -> None:
        (self._members.restart if running else self._members.crash)(id)

    def _follow_nodes(self) -> None:
        """Crash or restart the members whose nodes were stopped or started through their own methods."""
        for index, node in enumerate(self._lineup):
            if isinstance(node, Stoppable) and node.running == (index in self._crashed):
                self._set_running(index, running=node.running)

    def _running(self) -> list[int]:
        """Return the indexes of the nodes that have not crashed."""
        self._follow_nodes()
        return [index for index in range(len(self._lineup)) if index not in self._crashed]
