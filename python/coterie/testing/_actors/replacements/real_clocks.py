"""Names the statements of SQL that read the database's clock, which is not simulated."""

from __future__ import annotations

import functools
import inspect
import re
from types import FrameType

from coterie._base.inspection.frames import callers
from coterie.testing._actors.simulator.events import Site, site_of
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
    # A column or an alias may have the name of a clock.
    | `[^`]*` | (?<!\w) \[\w+\] | AS \s+ current_\w+
    | '[^']*' | "[^"]*" | --.* | /\*(?s:.*?)\*/ | %\(\w+\) | \w+ | [();]
    """,
    re.IGNORECASE | re.VERBOSE,
)
# After these words, a value chooses rows or is returned, in any statement.
_READING = frozenset({"WHERE", "HAVING", "JOIN", "RETURNING"})
# After these words, the values of a SELECT are stored.
_STORING = frozenset({"INTO", "SET", "CREATE"})
_SQLITE_PLACEHOLDER = re.compile(r"\?\d*|(?<![:\w]):\w+")


def note_statement(sql: str, parameters: object) -> None:
    """Name an actor's statement, if it returns the database's clock or chooses rows by it. It may store it."""
    values = [*parameters.values()] if isinstance(parameters, dict) else parameters
    # SQLAlchemy sends the argument of `func.datetime("now")` as a parameter.
    if isinstance(values, (list, tuple)) and any(type(it) is str and it == "now" for it in values):
        sql = _SQLITE_PLACEHOLDER.sub("'now'", sql)
    if _reads_clock(sql):
        _note(
            inspect.currentframe(),
            "reads the database's real clock, so no pause or sleep makes a row expire: "
            "pass the time from Python",
        )


@functools.lru_cache(maxsize=256)
def _reads_clock(sql: str) -> bool:
    # The words so far of the statement, and of each open parenthesis.
    levels = [set[str]()]
    # Whether a SELECT has read the clock. After a WITH, an INSERT may still only store it.
    is_selected = False
    for token in _SQL_TOKEN.finditer(sql + "\n;"):
        word = token[0].upper()
        if is_selected and (word in _READING or (word == ";" and "INTO" not in levels[0])):
            return True
        if token["clock"]:
            words = set[str]().union(*levels)
            if words & _READING:
                return True
            is_selected |= "SELECT" in words and not words & _STORING
        elif word == "(":
            levels.append(set())
        elif word == ")" and len(levels) > 1:
            levels.pop()
        elif word == ";":
            levels = [set()]
            is_selected = False
        else:
            if word in ("SET", "UNION"):  # a condition ends here, and further values follow
                levels[-1] -= _READING
            levels[-1].add(word)
    return False


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _note(frame: FrameType | None, problem: str) -> None:
    # A generic view of a framework runs without any line of the user's.
    foreign = (it for it in callers(frame) if not _module_of(it).startswith("coterie."))
    sites = (Site(it.f_code.co_filename, it.f_lineno) for it in foreign)
    current.simulation.note_escape(site_of(frame) or next(sites, None), problem, "database-clock")
