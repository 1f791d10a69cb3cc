"""The replicated data of a primary and its backups."""

from __future__ import annotations

import threading
from typing import Any, NamedTuple

from coterie._base.warning import warn_caller
from coterie._coterie import TextbookReplication
from coterie.exceptions import UnavailableError
from coterie.sim import Player
from coterie.sim._player.attributes import shown
from coterie.textbook._group import is_running, require
from coterie.textbook._lists import is_among, is_same_list, without
from coterie.textbook._narrators import ReplicationNarrator
from coterie.textbook._nodes import Node
from coterie.textbook._playing import CALLS_MAX, by_number, names_of, replay, replayable
from coterie.textbook._values import same, snapshot


class _Holder(NamedTuple):
    """A node that has the last write."""

    node: Any
    #: A copy of its attribute `data` just after it has received the write.
    data: object
    has_backup: bool
    #: Whether that attribute shows the writes. A node may store them elsewhere.
    shows_write: bool


class _Members:
    """The Rust core, with a member for each of some nodes. It replicates only each value's sequence number."""

    def __init__(self, nodes: list[Any]) -> None:
        self.nodes = list(nodes)
        self._ids = {id(node): member for member, node in enumerate(nodes, 1)}
        self._core = replayable(TextbookReplication, len(nodes), 0)
        self._number_at = self._core.value
        self._epoch = 0
        self._view: list[int] = []
        # The last write, by its number. Every running node has it, so older values would never be read.
        self._values: dict[int | None, object] = {}
        self._written = 0
        # The texts of the first values, for the player.
        self._shown: list[str] = []

    def begin(self, nodes: list[Any]) -> None:
        """Begin a view, whose first node is the primary."""
        view = list(dict.fromkeys(self._ids[id(node)] for node in nodes))
        for member in range(1, len(self.nodes) + 1):
            if member not in view:
                self._core.crash(member)
            elif member not in self._view:
                self._core.restart(member)
        self._epoch += 1
        if not self._core.begin(self._epoch, view[0], view[1:]):
            raise UnavailableError("the primary's data could not be copied to all backups")
        self._view = view

    def write(self, value: object) -> None:
        self._written += 1
        if self._written <= CALLS_MAX:
            self._shown.append(shown(value))
        if not self._core.write(self._view[0], self._written):
            raise UnavailableError("the value could not be copied to all backups")
        self._values = {self._written: value}

    def value_at(self, node: object) -> object:
        """Return a copy of the value that the protocol has brought to a node of the view."""
        return snapshot(self._values[self._number_at(self._ids[id(node)])])

    def play(self) -> Player:
        show = by_number(lambda number: self._shown[number - 1])
        return replay(self._core, ReplicationNarrator(names_of(self.nodes), show))


class Copies:
    """Replicates writes, and delivers them to the nodes through `set_data` and `set_backup`.

    A view lists the running nodes, with the primary first. A new view starts whenever nodes stop, restart, join or
    leave.
    """

    def __init__(self, nodes: list[Any]) -> None:
        self._lock = threading.RLock()
        self._members = _Members(nodes)
        self._view: list[Any] = []
        self._value: object = None
        # By id. There are none before the first write.
        self._holders: dict[int, _Holder] = {}
        self._earlier_holders: dict[int, _Holder] = {}
        # The backups whose `set_backup` has changed their `data`, by id.
        self._merging: dict[int, object] = {}
        # The restarted nodes of other classes than `Node`, by id. A `Node` keeps its own record.
        self._restarted: dict[int, object] = {}
        # Whether the members have a view, and the last write.
        self._has_begun = False
        # The nodes, and the running ones, for which the view was started.
        self._view_basis: tuple[list[Any], list[Any]] | None = None

    def export(self) -> tuple[Any, ...]:
        """Return the state as plain data, without the history that the player shows."""
        with self._lock:
            holders = [*map(tuple, self._holders.values())]
            return self._members.nodes, self._view, self._value, holders, [*self._merging.values()]

    @classmethod
    def restore(
        cls, nodes: list[Any], view: list[Any], value: object, holders: list[Any], merging: list[Any]
    ) -> Copies:
        """Return the copies that `export` has described."""
        copies = cls(nodes)
        copies._view = view
        copies._value = value
        copies._holders = {id(holder[0]): _Holder(*holder) for holder in holders}
        copies._merging = {id(node): node for node in merging}
        return copies

    def enter(self, nodes: list[Any], wanted: object) -> Any:
        """Start a view of the running nodes, and return its primary: `wanted`, if that is running.

        The list must not change afterward.
        """
        with self._lock:
            running = list(filter(is_running, nodes))
            for node in without(nodes, running):
                self.note_restart(node)
            basis = self._view_basis
            if not (
                basis and basis[0] is nodes and is_same_list(basis[1], running) and wanted is self._view[0]
            ):
                self._view_basis = None
                self._change_view(nodes, running, wanted)
                self._view_basis = (nodes, running)
            for node in self._view:
                if self._take_restart(node) and getattr(node, "data", True) is None:
                    self._restore(node)
            if self._holders and id(self._view[0]) not in self._holders:  # its `set_data` has raised
                self._promote(self._view[0])
            self._catch_up()
            return self._view[0]

    def note_restart(self, node: object) -> None:
        """Record that a node was stopped or started, so that it gets the last write back if its `data` is None."""
        if isinstance(node, Node):
            node._has_restarted = True  # noqa: SLF001 - the node's own writes reset it
        else:
            self._restarted[id(node)] = node

    def read(self) -> object:
        """Return the value of the view's primary."""
        with self._lock:
            primary = self._view[0]
            holder = self._holders.get(id(primary))
            if holder and not holder.shows_write and self._is_unchanged(primary):
                return self._members.value_at(primary)
            return require(primary, "data", "be read before the first write")

    def write(self, value: object, *, sets_primary: bool = True) -> None:
        """Write a value to all nodes of the view. If the primary raises an exception, nothing is written.

        If a backup raises one, the others get the write before it is raised again.
        """
        with self._lock:
            primary, *backups = self._view
            for node in backups:
                require(node, "set_backup", "be a backup")
            value = snapshot(value)
            before = _data_of(primary)
            if sets_primary:
                require(primary, "set_data", "be the primary")(snapshot(value))
            self._members.write(value)
            self._value = value
            self._earlier_holders = self._holders
            self._holders = {}
            self._note(primary, before, has_backup=False)
            for node, error in self._deliver(backups):
                error.add_note(
                    f"The primary has the value. The backup {node!r} catches up at the next read or write."
                )
                raise error

    def write_if_new(self, value: object) -> None:
        """Write a value, but pass over the nodes that have it."""
        with self._lock:
            primary = self._view[0]
            is_replicated = bool(self._holders) and same(self._value, value)
            has_value = same(primary.data, value) if hasattr(primary, "data") else is_replicated
            if not (is_replicated and has_value):
                self.write(value, sets_primary=not has_value)

    def play(self) -> Player:
        """Return the player of the writes since the last node has joined."""
        return self._members.play()

    def _change_view(self, nodes: list[Any], running: list[Any], wanted: object) -> None:
        holders = [node for node in running if not self._holders or id(node) in self._holders]
        leaving = without(
            (holder.node for holder in self._holders.values() if is_running(holder.node)), nodes
        )
        if running and leaving and not holders:
            # Only nodes that were removed have the last write, so one of them hands it over.
            self.enter([leaving[0], *nodes], leaving[0])
            holders = running
        # The protocol has brought the write to the whole view, also to a backup whose `set_backup` has raised.
        holders = holders or without(running, without(running, self._view))
        if without(nodes, self._members.nodes):
            self._members = _Members(nodes)
            self._has_begun = False
        if not holders:
            raise UnavailableError("no node that is running has the data; start one that has the last write")
        # The members of the previous view come first, so that a primary that restarts does not take over again.
        outsiders = set(map(id, without(holders, self._view)))
        source = min(holders, key=lambda node: (node is not wanted, id(node) in outsiders))
        # A node that lacks the last write gets it as a backup, before it becomes the primary.
        self._begin(source, running)
        if is_among(wanted, running):
            self._begin(wanted, running)

    def _take_restart(self, node: object) -> bool:
        """Return whether a restart of the node was seen since the last call, and no write has followed it."""
        if isinstance(node, Node):
            return bool(vars(node).pop("_has_restarted", False))
        return self._restarted.pop(id(node), None) is not None

    def _restore(self, node: Any) -> None:
        """Give the last write back to a node that has lost it."""
        holder = self._holders.get(id(node))
        if holder is None or holder.data is None:
            return
        if node is self._view[0]:
            require(node, "set_data", "be the primary")(self._members.value_at(node))
            self._note(node, None, has_backup=False)
        else:
            self._holders[id(node)] = holder._replace(has_backup=False)

    def _begin(self, primary: Any, running: list[Any]) -> None:
        view = [primary, *without(running, [primary])]
        if self._has_begun and is_same_list(view, self._view):
            return
        is_promoted = not self._view or self._view[0] is not primary
        self._members.begin(view)
        self._view = view
        if self._holders and not self._has_begun:
            self._members.write(self._value)
        self._has_begun = True
        if self._holders:
            if is_promoted:
                self._promote(primary)
            self._catch_up()

    def _promote(self, node: Any) -> None:
        if not (hasattr(node, "data") and self._is_unchanged(node)):
            before = _data_of(node)
            require(node, "set_data", "be the primary")(self._members.value_at(node))
            self._note(node, before, has_backup=True)

    def _catch_up(self) -> None:
        """Give the last write to the backups that lack it. One that fails must not block a read or a newer write."""
        if self._holders:
            for node, error in self._deliver(self._view[1:]):
                warn_caller(f"the backup {node!r} lacks the last write: its set_backup has raised {error!r}")

    def _deliver(self, backups: list[Any]) -> list[tuple[object, Exception]]:
        """Give the last write to the backups that lack it. Return those that have raised, with their errors."""
        failures: list[tuple[object, Exception]] = []
        for node in backups:
            holder = self._holders.get(id(node))
            if (holder and holder.has_backup) or not is_running(node):
                continue
            before = _data_of(node)
            set_backup = require(node, "set_backup", "be a backup")
            try:
                set_backup(self._members.value_at(node))
            except Exception as error:  # noqa: BLE001 - the caller reports it
                failures.append((node, error))
                continue
            # A backup's `data` follows, too, unless its `set_backup` takes care of that.
            if not same(getattr(node, "data", None), before):
                self._merging[id(node)] = node
            if hasattr(node, "data") and id(node) not in self._merging:
                node.data = self._members.value_at(node)
            self._note(node, before, has_backup=True)
        return failures

    def _note(self, node: object, before: object, *, has_backup: bool) -> None:
        data = _data_of(node)
        # A node that merges the writes into its data may find nothing new in this one.
        earlier = self._earlier_holders.get(id(node))
        has_shown_writes = earlier is not None and earlier.shows_write
        shows_write = hasattr(node, "data") and (
            same(data, self._value) or not same(data, before) or has_shown_writes
        )
        self._holders[id(node)] = _Holder(node, data, has_backup, shows_write)

    def _is_unchanged(self, node: object) -> bool:
        """Return whether a node has the last write, and nothing has changed its `data` since."""
        holder = self._holders.get(id(node))
        return holder is not None and same(getattr(node, "data", None), holder.data)


def _data_of(node: object) -> object:
    return snapshot(getattr(node, "data", None))
