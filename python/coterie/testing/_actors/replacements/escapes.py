"""Notices calls that the simulation cannot control."""

from __future__ import annotations

import sqlite3
import sys
from types import FrameType
from typing import Any

from coterie._base.inspection.frames import callers
from coterie.testing._actors.replacements.databases.statements import SHARED_CONNECTION
from coterie.testing._actors.replacements.outside import Outside
from coterie.testing._actors.simulator.events import site_of
from coterie.testing._actors.simulator.simulation import current
from coterie.testing._runner import Reason

_NETWORK = frozenset({"socket.connect", "socket.connect_ex"})
_PLAIN_SQLITE = sqlite3.Connection, sqlite3.Cursor


class Escapes:
    """Watches the compiled functions that the actors of a run call."""

    def __init__(self, outside: Outside) -> None:
        self._outside = outside

    def watch_thread(self) -> None:
        """Watch the calling thread until it ends."""
        sys.setprofile(self._profile)

    def _profile(self, frame: FrameType, event: str, function: Any) -> None:
        if event != "c_call" or current.thread is None:
            return
        if getattr(function, "__qualname__", "").startswith("SimpleQueue.put"):
            self._outside.note_signal(site_of(frame))
        elif problem := _problem_of(function, frame):
            current.simulation.note_escape(site_of(frame), *problem)


def _problem_of(function: Any, frame: FrameType) -> tuple[str, Reason | None] | None:
    name = getattr(function, "__qualname__", "")
    # On Windows, `socket.socketpair` connects through loopback.
    if name in _NETWORK and not any(it.f_code.co_name.endswith("socketpair") for it in callers(frame)):
        return "opens a real connection, which simulated time does not wait for", None
    if getattr(function, "__module__", None) == "psycopg2._psycopg" and name == "_connect":
        return "connects with psycopg2, so nothing is tried between its statements: use psycopg 3", "psycopg2"
    if type(getattr(function, "__self__", None)) in _PLAIN_SQLITE and name.endswith(".execute"):
        return (
            None
            if frame.f_globals["__name__"].startswith("coterie.")
            else (SHARED_CONNECTION, "shared-connection")
        )
    if name == "lockf":
        return (
            "locks a file with lockf, which excludes no other actor, because they share a process: use flock",
            None,
        )
    return None
