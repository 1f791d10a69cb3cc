"""Shows a balancer in a notebook: a table of its backends."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from coterie._base.tables import ROWS_MAX, label, table

if TYPE_CHECKING:
    from coterie.balance._balancer import BackendStats, Stats

_TITLES = ("backend", "weight", "state", "open requests", "picks", "failures")


def balancer_html(title: str, stats: Stats[Any]) -> str:
    """Return a table with a row for each backend. A long table sums up its last rows in one."""
    backends = list(stats.backends.items())
    if len(backends) > ROWS_MAX:
        # The reader looks for the backends that are not in full service.
        backends.sort(key=lambda pair: pair[1].state == "active")
        title += f", {ROWS_MAX} listed, those out of service first"
    rows = [_row(label(str(backend)), _state(each), [each]) for backend, each in backends[:ROWS_MAX]]
    if others := [each for _, each in backends[ROWS_MAX:]]:
        states = Counter(each.state for each in others)
        summary = ", ".join(f"{count:,} {state}" for state, count in states.items())
        rows.append(_row(f"{len(others):,} more", summary, others))
    note = ": too few backends are healthy, so health is ignored" if stats.panicking else ""
    return table(title + note, _TITLES, rows)


def _state(backend: BackendStats) -> str:
    return f"refused: {label(backend.reason)}" if backend.state == "refused" else backend.state


def _row(name: str, state: str, backends: Sequence[BackendStats]) -> list[str]:
    return [
        name,
        f"{sum(each.weight for each in backends):g}",
        state,
        f"{sum(each.in_flight for each in backends):,}",
        f"{sum(each.picks for each in backends):,}",
        f"{sum(each.failures for each in backends):,}",
    ]
