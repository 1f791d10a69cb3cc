"""Says in one sentence why a run has failed."""

from __future__ import annotations

import re
from collections.abc import Sequence

from coterie.testing._actors.events import place_of
from coterie.testing._actors.report import Deed, Row, source_of

# The sentence names at most this many faults.
_FAULTS_MAX = 3
_LATE = "got an answer late"
# The beginnings of a fault's row, and how the sentence says them.
_VERBS = {
    "CRASHES": "crashed",
    "IS KILLED": "was killed",
    "IS PAUSED": "was paused",
    "IS CUT OFF": "was cut off",
    "LETS THE OTHERS RUN": "was held up",
    "GETS ITS ANSWER LATE": _LATE,
    "LOSES THE ANSWER TO ITS NEXT WRITE": "lost the answer to a write that took effect",
    "LOSES ITS NEXT WRITE": "lost a write",
    "LOSES": "lost a lock",
}
_PLAIN = (
    "the test fails without any fault or switch, perhaps because of what an earlier run has left (see setup=)"
)
_ENDINGS = "crashed", "was killed"


def cause_of(rows: Sequence[Row], *, is_endless: bool) -> str:
    """Return the sentence for the rows of a run. `is_endless` tells whether the test has waited forever."""
    clauses = [clause for index in range(len(rows)) if (clause := _clause(rows, index))]
    if len(clauses) > _FAULTS_MAX:
        clauses = [
            f"{len(clauses) - _FAULTS_MAX} earlier faults and switches struck",
            *clauses[-_FAULTS_MAX:],
        ]
    clauses = clauses or [_overlap(rows) or _PLAIN]
    ending = "; then the test waited forever" if is_endless else ""
    return f"Cause: {'; then '.join(clauses)}{ending}."


def _overlap(rows: Sequence[Row]) -> str:
    """Describe the first write of one actor between a read and a write of another."""
    reads: dict[str, tuple[Deed, Row]] = {}
    overtaken: dict[str, str] = {}
    for row in rows:
        actor = row.thread.partition("/")[0]
        for deed in row.deeds:
            if not deed.is_write:
                reads[actor] = deed, row
                overtaken.pop(actor, None)
            elif actor in overtaken:
                return overtaken[actor]
            else:
                reads.pop(actor, None)
                for reader, (read, place) in reads.items():
                    sentence = f"{reader} had {read.text}{_at(place)}, and before its own write, {actor} had {deed.text}"
                    overtaken.setdefault(reader, sentence + _at(row))
    return ""


def _clause(rows: Sequence[Row], index: int) -> str:
    """Describe a fault: whom it struck, after which effect, and what another thread did meanwhile."""
    row = rows[index]
    text = row.text.removeprefix("then ")
    verb = next((verb for start, verb in _VERBS.items() if row.is_fault and text.startswith(start)), "")
    if not verb:
        return ""
    if verb.startswith("lost"):
        return f"{row.thread} {verb}{_at(row)}"
    deeds = [(deed, it) for it in rows[:index] if it.thread == row.thread for deed in it.deeds]
    if verb in _ENDINGS:
        # What a process has read dies with it.
        deeds = [each for each in deeds if each[0].is_write]
    since = (
        f" after it had {deeds[-1][0].text}{_at(deeds[-1][1])}"
        if deeds
        else _last_statement(row, rows[:index])
    )
    later = rows[index + 1 :]
    if verb in _ENDINGS:
        return f"{row.thread} {verb}{since}{_left_undone(row, later)}"
    consequence = _failed_request(row, later) or _meanwhile(row, later, is_task=verb == _LATE)
    if expiry := re.search(r", and (.*? expires)\b", text.partition(" before: ")[0]):
        verb += f" for so long that {expiry[1].removesuffix('s')}d,"
    return f"{row.thread} {verb}{since or _at(row)}{consequence}"


def _last_statement(fault: Row, earlier: Sequence[Row]) -> str:
    """Name what a thread has run last, if no effect of it is known, as for a call of a library."""
    rows = (
        row for row in reversed(earlier) if row.thread == fault.thread and row.site not in (None, fault.site)
    )
    last = next((row for row in rows if not (row.text or row.is_harmless)), None)
    return "" if last is None else f" after it had run `{source_of(last.site)}`{_at(last)}"


def _failed_request(fault: Row, later: Sequence[Row]) -> str:
    actor = fault.thread.partition("/")[0]
    rows = (row for row in later if "IS CUT OFF" in fault.text and row.thread.partition("/")[0] == actor)
    return next((f", so {note}{_at(row)}" for row in rows for note in row.notes if " raised " in note), "")


def _at(row: Row) -> str:
    return f" at {place_of(row.site)}" if row.site else ""


def _left_undone(crash: Row, later: Sequence[Row]) -> str:
    actor = crash.thread.partition("/")[0]
    if any(row.thread.partition("/")[0] == actor and row.deeds for row in later):
        return ", and was started again"
    return f", and never finished {place_of(crash.site) or 'its work'}"


def _meanwhile(fault: Row, later: Sequence[Row], *, is_task: bool) -> str:
    """Name the first write of another thread. The other tasks of an event loop have the same thread."""
    for row in later:
        if row.thread == fault.thread and row.deeds and not is_task and "IS CUT OFF" not in fault.text:
            break
        writes = [deed for deed in row.deeds if deed.is_write]
        if writes and (is_task or row.thread != fault.thread):
            name = "another task" if row.thread == fault.thread else row.thread
            return f", until {name} had {writes[0].text}{_at(row)}"
    return ""
