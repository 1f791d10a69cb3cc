"""Finds out whether a thread may hold a lock that is not simulated. If it waited then, its siblings would be stuck.

Such a lock was created before the test, or by a reference to `threading.Lock` from then, as in a dataclass's field.
"""

from __future__ import annotations

import _thread
import ast
import threading
from collections import defaultdict
from types import FrameType

from coterie.testing._actors.instrumentation.accesses import access_of, paths_in
from coterie.testing._actors.simulator.objects import UNKNOWN, attribute_of, is_a
from coterie.testing._actors.simulator.scheduler import Thread
from coterie.testing._actors.simulator.statements import Statement


class RealLocks:
    """Follows how the application's statements take real locks in one run."""

    def __init__(self) -> None:
        # The lines of the outermost `with` block that may hold a real lock, by the id of its frame.
        self._blocks: dict[int, range] = {}
        # The locks whose `acquire` each thread has called, by the thread's name.
        self._acquired = defaultdict[str, set[object]](set)

    def on_start(self, frame: FrameType) -> None:
        """Note that a function begins."""
        self._blocks.pop(id(frame), None)

    def on_statement(self, thread: Thread, frame: FrameType, statement: Statement) -> None:
        """Note that a statement is about to run."""
        if statement.line not in self._blocks.get(id(frame), ()):
            self._blocks.pop(id(frame), None)
        for node in statement.nodes:
            if isinstance(node, ast.With) and any(_may_be_real(it.context_expr, frame) for it in node.items):
                self._blocks.setdefault(id(frame), range(node.lineno, (node.end_lineno or node.lineno) + 1))
        if "acquire" in frame.f_code.co_names:
            for path in (it for expression in statement.expressions for it in paths_in(expression)):
                if isinstance(method := path.nodes[-1], ast.Attribute) and method.attr == "acquire":
                    self._acquired[thread.name].add(_real_lock(_value_of(method.value, frame)))

    def is_in_block(self, frame: FrameType) -> bool:
        """Return whether a function of the application is in a ``with`` block that may hold a real lock."""
        return frame.f_lineno in self._blocks.get(id(frame), ())

    def has_acquired(self, thread: Thread) -> bool:
        """Return whether a real lock is held whose `acquire` a thread has called."""
        return any(map(_is_held, self._acquired[thread.name]))


def names_held_lock(frame: FrameType) -> bool:
    """Return whether a library's function names a real lock that is held."""
    variables = frame.f_locals
    owner = variables.get("self", variables.get("cls"))
    names = frame.f_code.co_names
    values = [
        *variables.values(),
        *map(frame.f_globals.get, names),
        *(attribute_of(owner, it) for it in names),
    ]
    return any(_is_held(_real_lock(value)) for value in values)


def _may_be_real(manager: ast.expr, frame: FrameType) -> bool:
    value = _value_of(manager, frame)
    # A descriptor, such as a property, may return any lock.
    is_unknown = value is UNKNOWN or attribute_of(value, "__get__") is not UNKNOWN
    return is_unknown or _real_lock(value) is not None


def _value_of(expression: ast.expr, frame: FrameType) -> object:
    path = next((it for it in paths_in(expression) if it.nodes[-1] is expression), None)
    access = None if path is None else access_of(path, frame, frame.f_locals)
    return UNKNOWN if access is None or access.is_opaque else access.values[-1]


def _real_lock(value: object) -> object:
    lock = attribute_of(value, "_lock") if is_a(value, threading.Condition) else value
    return lock if type(lock) is _thread.LockType or type(lock) is _thread.RLock else None


def _is_held(lock: object) -> bool:
    if type(lock) is _thread.RLock:
        return bool(attribute_of(lock, "_is_owned")(lock))
    return type(lock) is _thread.LockType and lock.locked()
