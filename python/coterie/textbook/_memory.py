"""Keeps a protocol's state for each node, from one call to the next.

The state is kept beside the node, because a program may print, compare or serialize the attributes of its objects.
"""

from __future__ import annotations

import sys
import threading
import weakref
from enum import Enum
from typing import Any, Literal

_Subject = Literal["paxos", "raft", "log", "held", "node"]

# The methods and attributes by which an object takes part in a protocol.
_HOOKS = ("process", "receive_decision", "receive_log", "receive_vote", "role")
_NAMES = (str, bytes, int, float, tuple)
# The key of the states in a pickle.
_KEY = "_protocol_states"


class _Memories:
    """The states of all nodes, by the id of the node. They last as long as their node."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._states: dict[int, dict[str, Any]] = {}
        self._references: dict[int, weakref.ref[object]] = {}
        # The nodes without weak references, such as a `SimpleNamespace`. They are held, so that no other gets their id.
        self._held: dict[int, object] = {}
        self._next_sweep = 64

    def get(self, node: object) -> dict[str, Any]:
        return self._states.get(id(node), {})

    def update(self, node: object, states: dict[str, Any]) -> None:
        key = id(node)
        with self._lock:
            if key in self._states:
                states = self._states[key] | states
            else:
                self._follow(node, key)
            self._states[key] = states

    def _follow(self, node: object, key: int) -> None:
        def forget(_: object) -> None:
            self._states.pop(key, None)
            self._references.pop(key, None)

        try:
            self._references[key] = weakref.ref(node, forget)
        except TypeError:
            if len(self._held) >= self._next_sweep:
                self._sweep()
            self._held[key] = node

    def _sweep(self) -> None:
        """Drop the held nodes that nothing else refers to."""
        self._held[0] = object()  # it shows how many references such a node has
        counts = {key: sys.getrefcount(self._held[key]) for key in self._held}
        for key, count in counts.items():
            if count <= counts[0]:
                self._states.pop(key, None)
                del self._held[key]
        self._next_sweep = 64 + 2 * len(self._held)


_memories = _Memories()


class Remembering:
    """A node whose copies and pickles have its states."""

    def __getstate__(self) -> Any:
        state: Any = super().__getstate__()
        if not (states := _memories.get(self)):
            return state
        attributes, slots = state if isinstance(state, tuple) else (state, {})
        attributes = {**(attributes or {}), _KEY: states}
        return (attributes, slots) if slots else attributes

    def __setstate__(self, state: Any) -> None:
        attributes, slots = state if isinstance(state, tuple) else (state, {})
        vars(self).update(attributes or {})
        for name, value in slots.items():
            setattr(self, name, value)
        if states := vars(self).pop(_KEY, None):
            _memories.update(self, states)


def has_memory(node: object) -> bool:
    """Return whether a node keeps a state. A name does not, because any number of groups may use it."""
    if isinstance(node, Enum):
        return False
    is_name = isinstance(node, _NAMES)
    return (hasattr(node, "__dict__") and not is_name) or any(hasattr(node, hook) for hook in _HOOKS)


def recall(node: object, subject: _Subject) -> dict[str, Any] | None:
    """Return a node's state, if it has one."""
    return _memories.get(node).get(subject)


def remember(node: object, subject: _Subject, state: dict[str, Any]) -> bool:
    """Replace a node's state. Return whether the node keeps one."""
    is_kept = isinstance(node, Remembering) or has_memory(node)
    if is_kept:
        _memories.update(node, {subject: state})
    return is_kept
