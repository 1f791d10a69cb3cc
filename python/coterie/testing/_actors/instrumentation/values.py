"""Records the shared values that statements read and write, for the report of a failure."""

from __future__ import annotations

import ast
from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType, ModuleType
from typing import Any

from coterie.testing._actors.instrumentation.accesses import Access, reader_of
from coterie.testing._actors.simulator.events import Kind, Site, ThreadEvent
from coterie.testing._actors.simulator.objects import COLLECTIONS, UNKNOWN, is_a, shown
from coterie.testing._actors.simulator.scheduler import Thread
from coterie.testing._actors.simulator.simulation import Simulation

# The changes of this many values are looked for after a statement.
_WATCHED_MAX = 6


@dataclass
class _Value:
    """A shared value that a statement has used, and may change."""

    thread: Thread
    site: Site | None
    expression: str
    read: Callable[[], Any]
    text: str
    #: Identify the variable, the object that holds it, and its value if that is a container.
    variable: object
    holder: int | None
    container: int | None


class Values:
    """Adds an event for each value that is read, and for each change."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._watched: dict[str, _Value] = {}
        simulation.scheduler.on_turn_end = self.note_changes

    def note_access(self, thread: Thread, site: Site | None, access: Access, frame: FrameType) -> None:
        """Note the value that a statement is about to use."""
        used = access.values[-1]
        if not _is_plain(used):
            return
        expression = ast.unparse(access.path.nodes[len(access.values) - 1])
        read = reader_of(access, frame, frame.f_locals)
        holder = id(access.values[-2]) if len(access.values) > 1 else None
        variable = holder, _key_of(access, frame)
        value = _Value(thread, site, expression, read, shown(used), variable, holder, _container_id(used))
        is_only_passed = len(access.path.nodes) == 1 and not access.is_global
        if not (access.may_write or is_only_passed):
            self._record("read", value, {value.variable, value.container})
        self._watched.pop(expression, None)
        self._watched[expression] = value
        for oldest in [*self._watched][:-_WATCHED_MAX]:
            del self._watched[oldest]

    def note_changes(self, thread: Thread) -> None:
        """Record the values that a thread has changed."""
        texts = set()
        for value in reversed(self._watched.values()):
            former = value.text
            present = value.read()
            value.text = "nothing" if present is UNKNOWN else shown(present)
            # The same object may be known by several expressions.
            if value.text != former and value.thread is thread and value.text not in texts:
                texts.add(value.text)
                is_in_place = value.container is not None and value.container == _container_id(present)
                self._record(
                    "write", value, {value.container} if is_in_place else {value.variable, value.holder}
                )

    def _record(self, kind: Kind, value: _Value, subjects: set[object]) -> None:
        now = self._simulation.scheduler.now
        event = ThreadEvent(now, value.thread.name, kind, value.site, value.expression, outcome=value.text)
        event.subjects = frozenset(subjects - {None})
        self._simulation.events.append(event)


def _container_id(value: object) -> int | None:
    return id(value) if is_a(value, (dict, *COLLECTIONS)) else None


def _key_of(access: Access, frame: FrameType) -> str:
    """Return the name or the key under which the last known value of an access is stored."""
    match access.path.nodes[len(access.values) - 1]:
        case ast.Attribute(attr=name) | ast.Name(id=name):
            return name
        case ast.Subscript(slice=ast.Name(id=name)):
            return shown(frame.f_locals.get(name))
        case ast.Subscript(slice=ast.Constant(value=key)):
            return shown(key)
        case _:
            return ""


def _is_plain(value: object) -> bool:
    if value is UNKNOWN or is_a(value, (type, ModuleType)):
        return False
    return is_a(value, (dict, *COLLECTIONS)) or not shown(value).startswith("<")
