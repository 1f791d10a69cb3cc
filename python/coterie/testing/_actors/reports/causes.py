"""Says in one sentence why a run has failed."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from coterie.testing._actors.reports.report import Deed, Row, source_of
from coterie.testing._actors.simulator.events import place_of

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
_PLAIN = "the test fails without any fault or switch"
# After these rows, a thread knows nothing of what it has read.
_BEGINNINGS = "starts again", "starts try"
_ENDINGS = "crashed", "was killed"


class _StaleRead(NamedTuple):
    """A read, and the write of another thread or task that has made it outdated."""

    read: Deed
    row: Row
    write: Deed
    writing_row: Row


def cause_of(rows: Sequence[Row], *, is_endless: bool, foreign_wait: str = "") -> str:
    """Return the sentence for the rows of a run.

    `is_endless` tells whether the test has waited forever, and `foreign_wait` which actor does so outside the cluster.
    """
    clauses = [clause for index in range(len(rows)) if (clause := _clause(rows, index))]
    if len(clauses) > _FAULTS_MAX:
        clauses = [
            f"{len(clauses) - _FAULTS_MAX} earlier faults and switches struck",
            *clauses[-_FAULTS_MAX:],
        ]
    clauses = clauses or [_overlap(rows, is_endless=is_endless) or _PLAIN]
    ending = "; then the test waited forever" if is_endless else ""
    crashed = next((row.thread for row in reversed(rows) if row.effect == ("crashed", 0)), "")
    if foreign_wait and crashed:
        ending += (
            f". {foreign_wait}, and not for the cluster. If it waits for a lock that {crashed} held, such as a lock "
            "file, the cause is that this lock is not simulated, so the crash has not freed it"
        )
    return f"Cause: {'; then '.join(clauses)}{ending}."


def _overlap(rows: Sequence[Row], *, is_endless: bool) -> str:
    """Describe the read that was outdated when its thread wrote or began to wait, if there is only one."""
    stale: list[_StaleRead] = []
    for thread in dict.fromkeys(row.thread for row in rows):
        own = [index for index, row in enumerate(rows) if row.thread == thread]
        writes = [index for index in own if any(deed.is_write for deed in rows[index].deeds)]
        end = len(rows) if is_endless else max(writes, default=0)
        stale += _stale_reads(rows, thread, range(end))
    if not (culprits := _same_reads(stale)):
        return ""
    read, row, write, writing_row = culprits[0]
    return f"{row.thread} had {read.text}{_at(row)}, and then {writing_row.thread} had {write.text}{_at(writing_row)}"


def _stale_reads(rows: Sequence[Row], thread: str, span: range, *, is_task: bool = False) -> list[_StaleRead]:
    """Return the reads of a thread that others have made outdated in a span of rows.

    With `is_task`, the thread's own writes in that span count as those of other tasks.
    """
    reads: dict[tuple[object, ...], tuple[Deed, Row]] = {}
    stale: list[_StaleRead] = []
    for index, row in enumerate(rows[: span.stop]):
        is_own = row.thread == thread and not (is_task and index in span)
        if is_own and row.text.startswith(_BEGINNINGS):
            reads.clear()
        for deed in row.deeds:
            if not deed.is_write:
                if is_own and deed.subjects:
                    reads[_identity(deed, row)] = deed, row
            elif is_own or index in span:
                outdated = [key for key, (read, _) in reads.items() if _outdates(deed, read)]
                ended = [reads.pop(key) for key in outdated]
                stale += () if is_own else (_StaleRead(*each, deed, row) for each in ended)
    # A compare-and-swap notices that its key has changed.
    checked = {key for row in rows[span.start :] if row.thread == thread for key in row.checked_keys}
    return [each for each in stale if checked.isdisjoint(each.read.subjects)]


def _outdates(write: Deed, read: Deed) -> bool:
    return read.overlaps(write) and not (read.value and read.value == write.value)


def _identity(read: Deed, row: Row) -> tuple[object, ...]:
    """Return what is equal for the repetitions of a read. Two queries of one table may read different rows."""
    query = read.text.partition(", which returned ")[0] if read.text.startswith("run ") else ""
    return row.site, read.subjects, query


def _same_reads(stale: list[_StaleRead]) -> list[_StaleRead]:
    """Return some reads if they are all the same one. Otherwise nobody can tell on which the failure depends."""
    return stale if len({_identity(each.read, each.row) for each in stale}) == 1 else []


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
    later = rows[index + 1 :]
    if verb in _ENDINGS:
        # What a process has read dies with it.
        writes = [each for each in deeds if each[0].is_write]
        since = _after(*writes[-1]) if writes else _last_statement(row, rows[:index])
        return f"{row.thread} {verb}{since}{_left_undone(row, later, since)}"
    is_task = verb == _LATE
    span = range(index + 1, len(rows) if is_task else _end_of_fault(rows, index))
    stale = _stale_reads(rows, row.thread, span, is_task=is_task)
    since = ""
    until = ""
    if culprits := _same_reads(stale):
        since = _after(culprits[0].read, culprits[0].row)
        until = _until(row, culprits[0].write, culprits[0].writing_row)
    elif not deeds:
        since = _last_statement(row, rows[:index])
    elif not stale and (deeds[-1][0].is_write or not deeds[-1][0].subjects):
        since = _after(*deeds[-1])
        others = (it for it in rows[span.start : span.stop] if it.thread != row.thread)
        uses = ((deed, it) for it in others for deed in it.deeds if deed.overlaps(deeds[-1][0]))
        until = next((_until(row, *use) for use in uses), "")
    if expiry := re.search(r", and (.*? expires)\b", text.partition(" before: ")[0]):
        verb += f" for so long that {expiry[1].removesuffix('s')}d,"
    return f"{row.thread} {verb}{since or _at(row)}{_failed_request(row, later) or until}"


def _end_of_fault(rows: Sequence[Row], index: int) -> int:
    """Return the place of a struck thread's next write. An actor that is cut off goes on all the time."""
    fault = rows[index]
    if "IS CUT OFF" not in fault.text:
        for place, row in enumerate(rows[index:], index):
            if row.thread == fault.thread and any(deed.is_write for deed in row.deeds):
                return place
    return len(rows)


def _after(deed: Deed, row: Row) -> str:
    return f" after it had {deed.text}{_at(row)}"


def _until(fault: Row, deed: Deed, row: Row) -> str:
    name = "another task" if row.thread == fault.thread else row.thread
    return f", until {name} had {deed.text}{_at(row)}"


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


def _left_undone(crash: Row, later: Sequence[Row], since: str) -> str:
    actor = crash.thread.partition("/")[0]
    if any(row.thread.partition("/")[0] == actor and row.deeds for row in later):
        return ", and was started again"
    place = place_of(crash.site)
    is_new_place = place and not since.endswith(place)
    return f", and never finished {place if is_new_place else 'its work'}"
