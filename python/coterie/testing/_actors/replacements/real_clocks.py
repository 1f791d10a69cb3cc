"""Names the real clocks that actors read: those that were kept from before the test, and those of SQL."""

from __future__ import annotations

import functools
import inspect
import re
import sys
import time
from types import FrameType

from coterie.testing._actors.simulator.events import Site, callers, origin_of, site_of
from coterie.testing._actors.simulator.simulation import current

_DATE_CLOCKS = frozenset({"datetime.now", "datetime.utcnow", "datetime.today", "date.today"})
# A default argument or an object may hold one of these from before the test.
_ORIGINALS = {
    id(getattr(time, name)): f"time.{name}"
    for name in ("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "sleep")
}
_SQL_TOKEN = re.compile(
    r"""
    (?P<clock>
        (?<![.:@$]) (?:current_(?:timestamp|date|time) | localtimestamp) \b
      | (?:now | (?:clock|statement|transaction)_timestamp) (?= \s* \( )
      | 'now' (?= \s* :: )
      # SQLite's functions read the clock for the time 'now', and without a time.
      | (?:date|time|datetime|julianday|unixepoch) (?= \s* \( \s* (?: 'now' | "now" | 'subsec' | \) ) )
      | strftime (?= \s* \( \s* '[^']*' \s* (?: , \s* 'now' | \) ) )
    )
    | '[^']*' | "[^"]*" | --.* | /\*(?s:.*?)\*/ | %\(\w+\) | \w+ | [();]
    """,
    re.IGNORECASE | re.VERBOSE,
)
_AFTER_WHERE = frozenset(
    {";", "ORDER", "GROUP", "RETURNING", "UNION", "INTERSECT", "EXCEPT", "CONFLICT", "DO"}
)
_SQLITE_PLACEHOLDER = re.compile(r"\?\d*|(?<![:\w]):\w+")


def note_compiled_call(function: object, frame: FrameType) -> None:
    """Name a compiled function that a frame calls, if it is a real clock."""
    clock = _ORIGINALS.get(id(function)) or getattr(function, "__qualname__", "")
    if current.thread is None or not (id(function) in _ORIGINALS or clock in _DATE_CLOCKS):
        return
    module = _module_of(frame)
    if origin_of(frame) == "user":
        keeper = "it"
        # A generated method has no source, so its caller is named.
        if (frame.f_code.co_filename, frame.f_code.co_name) == ("<string>", "__init__") and frame.f_back:
            keeper = "a dataclass"
            frame = frame.f_back
    elif module.startswith("coterie.") or _is_traveling() or "logging" in map(_module_of, callers(frame)):
        return
    else:
        keeper = module
    _note(
        frame,
        f"calls the real {clock}, which {keeper} has kept from before the test: "
        f"pass a lambda that calls {clock} instead",
    )


def note_statement(sql: str, parameters: object) -> None:
    """Name an actor's statement, if it chooses rows by the database's clock."""
    values = [*parameters.values()] if isinstance(parameters, dict) else parameters
    # SQLAlchemy sends the argument of `func.datetime("now")` as a parameter.
    if isinstance(values, (list, tuple)) and any(type(it) is str and it == "now" for it in values):
        sql = _SQLITE_PLACEHOLDER.sub("'now'", sql)
    if _has_clock_in_where(sql):
        _note(
            inspect.currentframe(),
            "reads the database's real clock in a WHERE clause, so no pause or sleep makes a row expire: "
            "pass the time from Python as a parameter",
        )


@functools.lru_cache(maxsize=256)
def _has_clock_in_where(sql: str) -> bool:
    # Whether the statement, and each open parenthesis, is within a WHERE clause.
    levels = [False]
    for token in _SQL_TOKEN.finditer(sql):
        word = token[0].upper()
        if token["clock"] and any(levels):
            return True
        if word == "(":
            levels.append(False)
        elif word == ")" and len(levels) > 1:
            levels.pop()
        elif word == "WHERE" or word in _AFTER_WHERE:
            levels[-1] = word == "WHERE"
    return False


def _is_traveling() -> bool:
    """Return whether time-machine sets the real clocks."""
    travels = sys.modules.get("time_machine")
    return travels is not None and travels.escape_hatch.is_travelling()


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _note(frame: FrameType | None, problem: str) -> None:
    # A generic view of a framework runs without any line of the user's.
    foreign = (it for it in callers(frame) if not _module_of(it).startswith("coterie."))
    sites = (Site(it.f_code.co_filename, it.f_lineno) for it in foreign)
    current.simulation.note_escape(site_of(frame) or next(sites, None), problem)
