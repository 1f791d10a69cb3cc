"""What happens in a simulation, and at which line of the user's code."""

from __future__ import annotations

import functools
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Literal, NamedTuple

from coterie._base.inspection.frames import callers
from coterie._base.inspection.origins import is_from_index
from coterie.testing import _options

_PACKAGE = f"{Path(__file__).parents[3]}{os.sep}"
_RECIPES = tuple(
    _PACKAGE + str(Path(part))
    for part in ("_cluster/recipes", "tasks", "django/_tasks.py", "django/_holds.py")
)
# The callers of a test, whose lines mean nothing to its author.
_RUNNERS = frozenset({"_pytest", "pluggy", "pytest"})

Origin = Literal["user", "recipe", "other"]
Kind = Literal[
    "note",
    "statement",
    "part",
    "request",
    "sleep",
    "sql",
    "read",
    "write",
    "fault before",
    "fault inside",
    "fault after",
    "fault at",
]
Effect = tuple[Literal["running", "returned", "crashed", "paused", "cut off"], float]


class Site(NamedTuple):
    """A line of the user's code."""

    file: str
    line: int


@dataclass(slots=True)
class ThreadEvent:
    """Something that a thread has done, or that has happened to it."""

    time: int
    thread: str
    kind: Kind
    site: Site | None
    #: The name of a request, an SQL statement, the expression that is read or written, or a description.
    text: str = ""
    arguments: tuple[object, ...] = ()
    #: Whether a recipe has made the request, so that its keys mean nothing to the user.
    is_internal: bool = False
    is_answered: bool = False
    #: Whether a later event tells of the answer.
    is_late: bool = False
    #: The result of a request or its exception, the first rows of an SQL statement, or the text of a value.
    outcome: object = None
    #: The state that the actor enters, and for how many seconds if it passes by itself.
    effect: Effect | None = None
    #: Whether the event is a statement that has used nothing but its actor's own data.
    is_harmless: bool = False
    #: The store's revision after the event; 0 if it was not noted.
    revision: int = 0
    #: Identifies the variable or the container that is read or written.
    subjects: frozenset[object] = frozenset()


class Grant(NamedTuple):
    """An actor has got a lock."""

    lock: bytes
    holder: str
    #: The store's revision when the actor has learned of it.
    revision: int


@functools.cache
def origin(file: str, module: str) -> Origin:
    """Return whose code a file has."""
    if file.startswith(_PACKAGE):
        return "recipe" if file.startswith(_RECIPES) else "other"
    package = module.partition(".")[0]
    is_standard = package in sys.stdlib_module_names and file.startswith((sys.base_prefix, "<frozen"))
    return "other" if is_standard or package in _RUNNERS or is_from_index(file) else "user"


def origin_of(frame: FrameType) -> Origin:
    """Return whose code a frame runs."""
    return origin(frame.f_code.co_filename, frame.f_globals.get("__name__", ""))


def is_written_by_user(frame: FrameType) -> bool:
    """Return whether a frame runs the user's code, and not a wrapper that a library has generated for itself."""
    if origin_of(frame) != "user":
        return False
    if not frame.f_code.co_filename.startswith("<"):
        return True
    name = frame.f_globals.get("__name__", "")
    file = getattr(sys.modules.get(name), "__file__", None)
    return not isinstance(file, str) or origin(file, name) == "user"


def place_of(site: Site | None) -> str:
    """Return a file and a line."""
    return f"{_options.shown(site.file)}:{site.line}" if site else ""


def current_site() -> Site | None:
    """Return the innermost line of the user's code that has led to this call."""
    return site_of(sys._getframe(1))  # noqa: SLF001 - documented, despite its name


def site_of(frame: FrameType | None) -> Site | None:
    """Return the innermost line of the user's code that leads to a frame."""
    for caller in callers(frame):
        if is_written_by_user(caller):
            return Site(caller.f_code.co_filename, caller.f_lineno)
    return None
