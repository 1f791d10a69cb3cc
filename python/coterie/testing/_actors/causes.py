"""Says in one sentence why a run has failed."""

from __future__ import annotations

from collections.abc import Sequence

from coterie.testing._actors.events import place_of
from coterie.testing._actors.report import Row

# The sentence names at most this many faults.
_FAULTS_MAX = 3
# The beginnings of a fault's row, and how the sentence says them.
_VERBS = {
    "CRASHES": "crashed",
    "IS KILLED": "was killed",
    "IS PAUSED": "was paused",
    "IS CUT OFF": "was cut off",
    "LETS THE OTHERS RUN": "was held up",
    "GETS ITS ANSWER LATE": "got an answer late",
    "LOSES THE ANSWER TO ITS NEXT WRITE": "lost the answer to a write that took effect",
    "LOSES ITS NEXT WRITE": "lost a write",
    "LOSES": "lost a lock",
}
_ENDINGS = "crashed", "was killed"


def cause_of(rows: Sequence[Row], *, is_endless: bool) -> str:
    """Return the sentence for the rows of a run. `is_endless` tells whether the test has waited forever."""
    clauses = [clause for index in range(len(rows)) if (clause := _clause(rows, index))]
    if len(clauses) > _FAULTS_MAX:
        clauses = [
            f"{len(clauses) - _FAULTS_MAX} earlier faults and switches struck",
            *clauses[-_FAULTS_MAX:],
        ]
    if not clauses:
        clauses = [
            "no fault and no switch was needed, so the application or the test is wrong even in the plain order"
        ]
    ending = "; then the test waited forever" if is_endless else ""
    return f"Cause: {'; then '.join(clauses)}{ending}."


def _clause(rows: Sequence[Row], index: int) -> str:
    """Describe a fault: whom it struck, after which effect, and what another thread did meanwhile."""
    row = rows[index]
    text = row.text.removeprefix("then ")
    verb = next((verb for start, verb in _VERBS.items() if row.is_fault and text.startswith(start)), "")
    if not verb:
        return ""
    clause = f"{row.thread} {verb}"
    earlier = next((it for it in reversed(rows[:index]) if it.thread == row.thread and it.deeds), None)
    if earlier is not None and not verb.startswith("lost"):
        clause += f" after it had {earlier.deeds[-1].text} at {place_of(earlier.site)}"
    elif row.site is not None:
        clause += f" at {place_of(row.site)}"
    later = rows[index + 1 :]
    if verb in _ENDINGS:
        has_run_again = any(it.thread == row.thread and it.deeds for it in later)
        return f"{clause}, and {'ran again' if has_run_again else 'never finished'}"
    # The other tasks of an event loop have the same thread.
    is_task = verb == "got an answer late"
    for other in later:
        if other.thread == row.thread and other.deeds and not is_task:
            break
        if writes := [deed for deed in other.deeds if deed.is_write]:
            name = "another task" if other.thread == row.thread else other.thread
            return f"{clause}, until {name} had {writes[0].text} at {place_of(other.site)}"
    return clause
