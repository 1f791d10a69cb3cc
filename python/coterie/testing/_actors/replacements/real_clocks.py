"""Names the statements of SQL that read the database's clock, which is not simulated."""

from __future__ import annotations

import functools
import inspect
import re
from types import FrameType

from coterie.testing._actors.simulator.events import Site, callers, site_of
from coterie.testing._actors.simulator.simulation import current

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
_CONDITIONS = frozenset({"WHERE", "HAVING", "ON"})
_CLAUSES = frozenset(
    {
        "WHERE",
        "HAVING",
        "JOIN",
        ";",
        "ORDER",
        "GROUP",
        "RETURNING",
        "UNION",
        "INTERSECT",
        "EXCEPT",
        "CONFLICT",
        "DO",
    }
)
_SQLITE_PLACEHOLDER = re.compile(r"\?\d*|(?<![:\w]):\w+")


def note_statement(sql: str, parameters: object) -> None:
    """Name an actor's statement, if it chooses rows by the database's clock."""
    values = [*parameters.values()] if isinstance(parameters, dict) else parameters
    # SQLAlchemy sends the argument of `func.datetime("now")` as a parameter.
    if isinstance(values, (list, tuple)) and any(type(it) is str and it == "now" for it in values):
        sql = _SQLITE_PLACEHOLDER.sub("'now'", sql)
    if _has_clock_in_condition(sql):
        _note(
            inspect.currentframe(),
            "reads the database's real clock in a condition, so no pause or sleep makes a row expire: "
            "pass the time from Python as a parameter",
        )


@functools.lru_cache(maxsize=256)
def _has_clock_in_condition(sql: str) -> bool:
    # The clause that the statement, and each open parenthesis, has reached.
    levels = [""]
    for token in _SQL_TOKEN.finditer(sql):
        word = token[0].upper()
        if token["clock"] and not _CONDITIONS.isdisjoint(levels):
            return True
        if word == "(":
            levels.append("")
        elif word == ")" and len(levels) > 1:
            levels.pop()
        elif word in _CLAUSES or (word == "ON" and levels[-1] == "JOIN"):
            levels[-1] = word
    return False


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _note(frame: FrameType | None, problem: str) -> None:
    # A generic view of a framework runs without any line of the user's.
    foreign = (it for it in callers(frame) if not _module_of(it).startswith("coterie."))
    sites = (Site(it.f_code.co_filename, it.f_lineno) for it in foreign)
    current.simulation.note_escape(site_of(frame) or next(sites, None), problem, "database-clock")
