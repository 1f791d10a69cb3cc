"""What happens around a database statement of a simulated thread."""

from __future__ import annotations

import inspect
import re
from typing import Any

from coterie.testing._actors.replacements import real_clocks
from coterie.testing._actors.simulator.events import ThreadEvent, site_of
from coterie.testing._actors.simulator.scheduler import Thread
from coterie.testing._actors.simulator.simulation import current

#: How many rows of a result a report shows.
ROWS_MAX = 3
#: The problem with a connection that serves several actors.
SHARED_CONNECTION = (
    "uses a database connection that was opened outside the actors, so nothing is tried between its statements: "
    "open it in the actor, or name its model in atomic="
)
# Statements that only configure a connection are no effects.
_SETTINGS = frozenset({"PRAGMA", "SET", "SHOW", "RESET", "DEALLOCATE"})
_READS = frozenset({"SELECT", "BEGIN", "SAVEPOINT", "RELEASE", "VALUES", "EXPLAIN"})
_FIRST_WORD = re.compile(r"(?:\s+|--.*|/\*(?s:.*?)\*/|\()*(\w*)")


def keyword_of(sql: str) -> str:
    """Return the first word of a statement."""
    match = _FIRST_WORD.match(sql)
    return match[1].upper() if match else ""


def is_write(sql: str) -> bool:
    """Return whether a statement changes rows."""
    return keyword_of(sql) in ("DELETE", "INSERT", "REPLACE", "UPDATE")


def begin(thread: Thread, sql: str, parameters: Any = None) -> ThreadEvent | None:
    """Give a fault the chance to strike before an actor's statement, and record the statement."""
    __tracebackhide__ = True
    simulation = current.simulation
    keyword = keyword_of(sql)
    if not thread.process.host or keyword in _SETTINGS:
        return None
    real_clocks.note_statement(sql, parameters)
    frame = inspect.currentframe()
    site = site_of(frame)
    if simulation.tracer is not None:
        simulation.tracer.add_callers(thread, frame)
    del frame
    simulation.part(thread, site, "sql" if keyword in _READS else "sql write")
    thread.requests += 1
    simulation.events.append(
        event := ThreadEvent(simulation.scheduler.now, thread.name, "sql", site, sql, (parameters,))
    )
    return event


def note_wait(thread: Thread, event: ThreadEvent | None) -> ThreadEvent | None:
    """Record that a statement waits for a lock. Return a new event for its outcome, which `note_outcome` records."""
    if event is None or event.is_late:
        return None
    event.is_late = True
    return ThreadEvent(event.time, thread.name, "sql", event.site, event.text, event.arguments)


def note_outcome(late: ThreadEvent | None) -> None:
    """Record that a statement has stopped waiting."""
    if late is not None:
        late.time = current.simulation.scheduler.now
        current.simulation.events.append(late)
