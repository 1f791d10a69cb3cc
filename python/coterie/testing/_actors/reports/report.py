"""Tells what has happened in a run, in terms of the user's code."""

from __future__ import annotations

import asyncio
import itertools
import json
import linecache
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from coterie._base.inspection.frames import callers
from coterie._cluster.client.cores import PRESENT
from coterie._cluster.client.keys import encoded
from coterie.exceptions import CoterieError
from coterie.testing._actors.replacements.databases.statements import ROWS_MAX, keyword_of
from coterie.testing._actors.simulator.events import (
    Effect,
    Site,
    ThreadEvent,
    origin_of,
    place_of,
    site_of,
)
from coterie.testing._actors.simulator.objects import shown
from coterie.testing._actors.simulator.scheduler import SECOND, Thread, frame_of
from coterie.testing._actors.simulator.simulation import Simulation

# How many of the last rows a report shows, and how many rows of its actor before each earlier fault.
_ROWS = 24
_CONTEXT = 3
_SOURCE_MAX = 70
_SQL_MAX = 110
# The tables that a statement reads, and the one that it changes.
_NAME = r'\s+(?:[\w"`]+\.)?["`]?(\w+)'
_READ_TABLES = re.compile(rf"\b(?:FROM|JOIN){_NAME}", re.IGNORECASE)
_CHANGED_TABLE = re.compile(rf"\b(?:INTO|UPDATE(?:\s+OR\s+\w+)?|DELETE\s+FROM){_NAME}", re.IGNORECASE)
_WRITES = frozenset({"put", "put_expiring", "compare_and_swap", "put_many", "transaction", "delete"})
_STORE_MODULES = (
    "coterie._cluster.",
    "coterie.django.",
    "coterie.tasks.",
    "coterie.testing._actors.replacements.databases.",
)


class Deed(NamedTuple):
    """An effect of an actor, in words that can follow "it had"."""

    text: str
    is_write: bool
    #: What it reads or writes: keys as bytes, tables as text, and the subjects of `values`.
    subjects: frozenset[object] = frozenset()
    #: The value that it has read or written, if it is known.
    value: str = ""
    #: Whether it reads all keys that begin with its subject.
    is_range: bool = False

    def overlaps(self, other: Deed) -> bool:
        """Return whether another deed uses something that this one uses."""
        if not self.is_range:
            return not self.subjects.isdisjoint(other.subjects)
        prefixes: Any = tuple(self.subjects)
        return any(isinstance(key, bytes) and key.startswith(prefixes) for key in other.subjects)


@dataclass
class Row:
    """One statement of an actor with its requests, or one fault."""

    time: int
    thread: str
    site: Site | None
    #: What happens, unless the row is a statement.
    text: str
    is_fault: bool = False
    effect: Effect | None = None
    notes: list[str] = field(default_factory=list)
    deeds: list[Deed] = field(default_factory=list)
    #: The keys that it writes only if they have not changed.
    checked_keys: set[object] = field(default_factory=set)
    #: Whether the row is a statement that has used nothing but its actor's own data.
    is_harmless: bool = False
    #: The store's revision after the row's last event.
    revision: int = 0

    @property
    def sentence(self) -> str:
        """The row without its time, its actor and its place."""
        parts = self.text or source_of(self.site), "; ".join(self.notes[-3:])
        return "  # ".join(filter(None, parts))


def source_of(site: Site | None) -> str:
    """Return the code in a line."""
    source = linecache.getline(*site).strip() if site else ""
    return source if len(source) <= _SOURCE_MAX else f"{source[:_SOURCE_MAX]}…"


def _note(event: ThreadEvent) -> str:
    """Describe a request and its outcome."""
    name = event.text
    outcome = event.outcome
    key = shown(event.arguments[0]) if event.arguments and name != "transaction" else ""
    if name in ("put", "put_expiring"):
        request = f"the write of {shown(event.arguments[1])} to {key}"
    elif name == "compare_and_swap" and event.arguments[3] is not None:
        request = f"{name} {key} to {shown(event.arguments[3])}"
    elif name == "put_many":
        request = f"{name} {shown(dict(event.arguments[0]))}"  # type: ignore[call-overload]
    elif name == "transaction" and (writes := _writes_of(event)):
        request = f"{name} {shown(writes)}"
    else:
        request = f"{'watch' if name == 'next' else name} {key}".strip()
    if event.is_late:
        return "waits"
    if isinstance(outcome, BaseException):
        return f"{'a request' if event.is_internal else request} raised {type(outcome).__name__}"
    if event.is_internal or name == "close" or event.arguments == PRESENT:
        return _recipe_note(name, outcome)
    if not event.is_answered:
        return f"{request} got no answer"
    return f"{request} {_result(name, outcome)}"


def _writes_of(transaction: ThreadEvent) -> dict[object, object]:
    steps: Any = transaction.arguments[1]
    return {step[1]: step[2] if step[0] == "put" else None for step in steps if step[0] != "get"}


def _deed_of(event: ThreadEvent) -> Deed | None:
    """Return what a request has done, if it matters."""
    name = event.text
    outcome: Any = event.outcome
    has_result = event.is_answered and not event.is_late and not isinstance(outcome, BaseException)
    if not has_result or event.arguments == PRESENT:
        return None
    if event.is_internal:
        note = _recipe_note(name, outcome)
        text = (
            note.replace("took", "taken", 1) if note.startswith("took") else f"run `{source_of(event.site)}`"
        )
        return Deed(text, is_write=True) if note else None
    return _read_of(event) or _write_of(event)


def _read_of(event: ThreadEvent) -> Deed | None:
    """Describe a request that changes no key of the user's."""
    key: Any = event.arguments[0] if event.arguments else ""
    match event.text:
        case "get" | "entry":
            value = _result(event.text, event.outcome).removeprefix("returned ")
            return Deed(f"read {value} from {shown(key)}", is_write=False, subjects=_keys(key), value=value)
        case "range":
            return Deed(f"read the keys at {shown(key)}", is_write=False, subjects=_keys(key), is_range=True)
        case "acquire" if event.outcome is not None:
            return Deed(f"acquired {shown(key)}", is_write=False)
        case "release":
            return Deed(f"released {shown(key)}", is_write=False)
        case _:
            return None


def _write_of(event: ThreadEvent) -> Deed | None:
    name = event.text
    if name not in _WRITES or _result(name, event.outcome) != "succeeded":
        return None
    first: Any = event.arguments[0]
    if name in ("put", "put_expiring"):
        value = shown(event.arguments[1])
        return Deed(f"written {value} to {shown(first)}", is_write=True, subjects=_keys(first), value=value)
    keys = _writes_of(event) if name == "transaction" else dict(first) if name == "put_many" else [first]
    text = f"done {_note(event).removesuffix(' succeeded')}"
    return Deed(text, is_write=True, subjects=_keys(*keys), value=shown(None) if name == "delete" else "")


def _keys(*keys: Any) -> frozenset[object]:
    return frozenset(map(encoded, keys))


def _sql_of(event: ThreadEvent) -> str:
    """Return a statement with its values, without the lists of columns that an ORM spells out."""
    sql = re.sub(r'"\w+"\.|"', "", " ".join(event.text.split()))
    if len(sql) > _SQL_MAX:
        sql = re.sub(r"^SELECT .{30,}? FROM ", "SELECT … FROM ", sql)
    if len(sql) > _SQL_MAX:
        sql = f"{sql[:_SQL_MAX]}…"
    parameters = event.arguments[0]
    return (
        f"{sql} with {shown(parameters)}"
        if isinstance(parameters, (tuple, list, dict)) and parameters
        else sql
    )


def _sql_note(event: ThreadEvent) -> str:
    outcome = event.outcome
    if event.is_late:
        return f"{_sql_of(event)} waits for a lock"
    if isinstance(outcome, BaseException):
        return f"{_sql_of(event)} raised {type(outcome).__name__}"
    if isinstance(outcome, list):
        rows = ", ".join([*map(shown, outcome[:ROWS_MAX]), *["…"] * (len(outcome) > ROWS_MAX)])
        return f"{_sql_of(event)} returned {rows or 'no rows'}"
    return f"{_sql_of(event)} changed no rows" if outcome == 0 else _sql_of(event)


def _recipe_note(name: str, outcome: Any) -> str:
    """Describe a request of a queue, a counter or another recipe, whose keys mean nothing to the user."""
    if name == "change_queue" and outcome:
        reply = outcome[0]
        if reply.offer and reply.offer.taken:
            return f"took {', '.join(shown(job.call) for job in reply.offer.taken)}"
        is_stored = bool(reply.handled or reply.changed) and "lost" not in reply.ends
    else:
        is_stored = name == "transaction" and outcome and outcome[0]
    return "the change is stored" if is_stored else ""


def _result(name: str, outcome: Any) -> str:
    if name in ("get", "entry", "holder", "time_to_live"):
        return f"returned {shown(outcome[1] if isinstance(outcome, tuple) else outcome)}"
    if name == "range":
        values = {entry[0]: entry[1] for entry in outcome[0][:ROWS_MAX]}
        return f"found {outcome[2]} keys{f': {shown(values)}' if values else ''}"
    if name == "next":
        return f"reported {len(outcome or ())} changes"
    if name == "acquire":
        return "was refused" if outcome is None else f"got the token {outcome}"
    if outcome is False or (name == "transaction" and not outcome[0]):
        return "came too late" if name == "release" else "was refused"
    return "succeeded"


def rows_of(events: Sequence[ThreadEvent]) -> list[Row]:
    """Return the events that the user's code explains, with the requests of a statement in its row."""
    rows: list[Row] = []
    for event in events:
        if event.kind in ("statement", "part"):
            rows.append(Row(event.time, event.thread, event.site, "", is_harmless=event.is_harmless))
        elif event.kind in ("read", "write"):
            _add_access(event, rows)
        elif event.kind == "sql":
            _add_sql(event, rows)
        elif event.kind not in ("request", "sleep"):
            rows.append(_incident(event, rows))
        elif event.site is not None or _matters_without_site(event):
            row = _row_for(event, rows)
            if event.kind == "request" and (note := _note(event)) and note not in row.notes[-1:]:
                row.notes = [*(each for each in row.notes if each != "waits"), note]
                row.deeds += filter(None, [_deed_of(event)])
                if event.text == "compare_and_swap":
                    row.checked_keys |= _keys(event.arguments[0])
        if rows and _is_at(rows[-1], event):
            rows[-1].revision = max(rows[-1].revision, event.revision)
    return rows


def _matters_without_site(event: ThreadEvent) -> bool:
    """Return whether a report shows a request that a library has made for the user's code."""
    if event.kind != "request":
        return False
    return (
        isinstance(event.outcome, CoterieError) and event.text in ("put", "transaction")
        if event.is_internal
        else bool(_note(event))
    )


def _row_for(event: ThreadEvent, rows: list[Row]) -> Row:
    """Return the last row if an event continues it, and otherwise add one."""
    if not (rows and _continues(rows[-1], event)):
        rows.append(Row(event.time, event.thread, event.site, ""))
    rows[-1].is_harmless = False
    return rows[-1]


def _add_sql(event: ThreadEvent, rows: list[Row]) -> None:
    row = _row_for(event, rows)
    row.notes.append(note := _sql_note(event))
    keyword = keyword_of(event.text)
    if keyword == "COMMIT":
        row.deeds.append(Deed("committed", is_write=True))
    elif (
        keyword not in ("BEGIN", "SAVEPOINT", "RELEASE")
        and not event.is_late
        and "set_config(" not in event.text
    ):
        changed = [] if keyword == "SELECT" else _CHANGED_TABLE.findall(event.text)[:1]
        is_write = bool(changed) or keyword not in ("SELECT", "WITH")
        tables = changed if is_write else _READ_TABLES.findall(event.text)
        has_changed_nothing = event.outcome == 0 or (
            is_write and event.outcome == []
        )  # the latter with RETURNING
        has_no_effect = has_changed_nothing or isinstance(event.outcome, BaseException)
        subjects = frozenset(() if has_no_effect else map(str.lower, tables))
        row.deeds.append(Deed(f"run {note.replace(' returned ', ', which returned ')}", is_write, subjects))


def _add_access(event: ThreadEvent, rows: list[Row]) -> None:
    """Add a value to the row of its statement. A change is noticed only when the statement has ended."""
    row = next((it for it in reversed(rows[-_ROWS:]) if _continues(it, event)), None) or _row_for(event, rows)
    is_write = event.kind == "write"
    note = f"{event.text} {'becomes' if is_write else 'is'} {event.outcome}"
    if note not in row.notes:
        row.notes.append(note)
        deed = (
            f"changed {event.text} to {event.outcome}"
            if is_write
            else f"read {event.outcome} from {event.text}"
        )
        row.deeds.append(Deed(deed, is_write, event.subjects))


def _incident(event: ThreadEvent, rows: list[Row]) -> Row:
    """Return the row of a fault, a start or an end."""
    is_within = bool(rows) and _continues(rows[-1], event)
    if event.site is None:
        text = event.text
    elif event.kind == "fault after" or (event.kind == "fault before" and is_within and rows[-1].notes):
        text = f"then {event.text}"
    elif event.kind == "fault before":
        text = f"{event.text} before: {source_of(event.site)}"
        if is_within:
            rows.pop()  # the statement has had no effect yet
    elif event.kind == "fault inside":
        text = event.text
    else:
        text = f"{event.text} at: {source_of(event.site)}"
    return Row(event.time, event.thread, event.site, text, event.kind.startswith("fault"), event.effect)


def _continues(row: Row, event: ThreadEvent) -> bool:
    return not row.text and _is_at(row, event)


def _is_at(row: Row, event: ThreadEvent) -> bool:
    return row.thread == event.thread and row.site == event.site


def _telling(rows: Sequence[Row]) -> list[int]:
    """Return the places of the rows that are new, and of their neighbors. A loop that repeats itself is left out."""
    seen: set[tuple[object, ...]] = set()
    places = set(range(len(rows))[-_CONTEXT:])
    for place, row in enumerate(rows):
        if (content := (row.thread, row.site, row.text, *row.notes)) not in seen:
            seen.add(content)
            places.update(range(len(rows))[max(place - 2, 0) : place + _CONTEXT])
    return sorted(places)


def story(rows: Sequence[Row], *, is_whole: bool = False) -> list[str]:
    """Return a table of the last rows, and of the earlier faults with the rows that led to them."""
    if not is_whole and len(rows) > _ROWS:
        rows = [row for row in rows if not row.is_harmless]
    chosen = set(range(len(rows)) if is_whole else _telling(rows)[-_ROWS:])
    for place in [place for place, row in enumerate(rows) if row.is_fault][-_ROWS:]:
        own = [
            before for before in range(max(place - 50, 0), place) if rows[before].thread == rows[place].thread
        ]
        chosen.update(own[-_CONTEXT:], range(place, min(place + _CONTEXT, len(rows))))
    name_width = max((len(rows[place].thread) for place in chosen), default=0)
    place_width = max((len(place_of(rows[place].site)) for place in chosen), default=0)
    lines = []
    for place in sorted(chosen):
        row = rows[place]
        if place and place - 1 not in chosen:
            lines.append("  …")
        lines.append(
            f"  {row.time / SECOND:7.3f}  {row.thread:{name_width}}  {place_of(row.site):{place_width}}  {row.sentence}"
        )
    return lines


def as_json(rows: Sequence[Row]) -> str:
    """Return one line of JSON for each row."""
    records = (
        {"at": row.time / SECOND, "actor": row.thread, "place": place_of(row.site), "text": row.sentence}
        for row in rows
    )
    return "".join(f"{json.dumps(record)}\n" for record in records)


def waits(simulation: Simulation) -> list[str]:
    """Say where the threads and tasks of the user's code are now, and who holds the locks that they wait for."""
    scheduler = simulation.scheduler
    pending = {(it.thread, it.site): it for it in simulation.events if it.kind == "request"}
    lines = []
    for thread in sorted(scheduler.queue, key=lambda thread: thread.name):
        verb = (
            "is paused"
            if thread.process.paused_until > scheduler.now
            else "waits"
            if thread.is_ready
            else "is"
        )
        for site in sorted(set(_sites(thread))):
            reason = _reason(simulation, pending.get((thread.name, site)))
            lines.append(f"  {thread.name} {verb} at {place_of(site)}{reason}: {source_of(site)}")
    return lines


def wait_outside_cluster(simulation: Simulation) -> str:
    """Say which actor waits for something else than the cluster or a database, and where."""
    for thread in sorted(simulation.scheduler.queue, key=lambda thread: thread.name):
        if not _waits_for_store(simulation, thread) and (site := next(_sites(thread), None)):
            return f"{thread.name} waits at {place_of(site)}"
    return ""


def _waits_for_store(simulation: Simulation, thread: Thread) -> bool:
    """Return whether a thread is in a call of a client or a database, or may be polling one."""
    frames = itertools.takewhile(lambda frame: origin_of(frame) != "user", callers(frame_of(thread)))
    if any(frame.f_globals.get("__name__", "").startswith(_STORE_MODULES) for frame in frames):
        return True
    # The stack of an event loop does not show what its tasks wait for.
    since = 0 if thread.loop is not None else simulation.scheduler.now // 2
    events = (it for it in simulation.events if it.thread == thread.name and it.time >= since)
    return any(event.kind in ("request", "sql") for event in events)


def _sites(thread: Thread) -> Iterator[Site]:
    if thread.loop is None or not thread.loop.is_running():
        if (site := site_of(frame_of(thread))) is not None:
            yield site
        return
    for task in asyncio.all_tasks(thread.loop):
        awaited: Any = task.get_coro()
        site = None
        while frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "ag_frame", None):
            site = Site(frame.f_code.co_filename, frame.f_lineno) if origin_of(frame) == "user" else site
            awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "ag_await", None)
        if site is not None:
            yield site


def _reason(simulation: Simulation, request: ThreadEvent | None) -> str:
    if request is None or request.is_answered or request.is_internal:
        return ""
    name: Any = request.arguments[0] if request.arguments else ""
    if request.text == "next":
        return f" for a change of {shown(name)}"
    if request.text != "acquire":
        return " for the cluster"
    holders = [
        process.name
        for held, process, hold in simulation.holds
        if held == encoded(name) and not hold.is_lost()
    ]
    return f" for {shown(name)}{', held by ' if holders else ''}{' and '.join(holders)}"
