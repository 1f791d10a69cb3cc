"""Turns the rows of a run into an animation: the actors, the cluster, and the requests between them."""

from __future__ import annotations

import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from coterie.sim import Player
from coterie.sim._player.recording import Message, PlayerEvent, State
from coterie.testing._actors.reports.report import Row, source_of
from coterie.testing._actors.reports.store_history import StoreHistory
from coterie.testing._actors.simulator.events import Site
from coterie.testing._actors.simulator.scheduler import SECOND, nanoseconds
from coterie.testing._actors.simulator.simulation import Simulation, site_of_error

_CLUSTER = "cluster"
_STATUSES: dict[str, Any] = {"crashed": "down", "paused": "paused"}


def player_of(simulation: Simulation, rows: Sequence[Row], failure: BaseException | None = None) -> Player:
    """Return the player of a run. Its last event tells of the `failure`, if there is one."""
    actors = list(dict.fromkeys(row.thread.partition("/")[0] for row in rows))
    history = StoreHistory(simulation)
    states = {_CLUSTER: history.state_at(0)} | dict.fromkeys(actors, State("running"))
    events = [PlayerEvent(0.0, "The test begins.", states=states), *_events(rows, history)]
    store = history.state_at(simulation.last_revision or simulation.scheduler.cluster.revision)
    last = PlayerEvent(simulation.scheduler.now / SECOND, "The recording ends.", states={_CLUSTER: store})
    if failure is not None:
        site = site_of_error(failure)
        last.sentence = (
            f"The test fails at {_place(site)}, in `{source_of(site)}`." if site else "The test fails."
        )
        last.explanation = traceback.format_exception_only(failure)[0].strip().partition("\n")[0]
        last.importance = "key"
    return Player([*actors, _CLUSTER], [*events, last])


def _place(site: Site) -> str:
    return f"{Path(site.file).name}:{site.line}"


def _events(rows: Sequence[Row], history: StoreHistory) -> Iterator[PlayerEvent]:
    revision = 0
    # When each actor's outage ends.
    outages: dict[str, int] = {}
    for row in rows:
        actor = row.thread.partition("/")[0]
        at = row.time / SECOND
        role, seconds = row.effect or ("running", 0)
        if role == "cut off":
            outages[actor] = row.time + nanoseconds(seconds)
        isolated = [name for name, end in outages.items() if end > row.time]
        facts = {"at": _place(row.site)} if row.site and not row.is_fault else {}
        state = State("cut off" if actor in isolated else role, facts, _STATUSES.get(role, "up"))
        event = PlayerEvent(
            at,
            _sentence(actor, row),
            actor,
            "key" if row.effect or row.is_fault else "normal",
            {actor: state},
        )
        event.cuts = [link for name in isolated for link in ((name, _CLUSTER), (_CLUSTER, name))]
        # The change of the store is shown when the request arrives, if the row has one.
        store = {_CLUSTER: history.state_at(row.revision)} if row.revision > revision else {}
        revision = max(revision, row.revision)
        outcome = "; ".join(note for note in row.notes if note != "waits")
        if outcome and actor not in isolated:
            event.sends.append(request := Message(actor, _CLUSTER, "request", outcome))
            yield event
            yield PlayerEvent(at, f"For {actor}: {outcome}.", _CLUSTER, "key", store, arrives=request)
        else:
            event.states |= store
            yield event


def _sentence(actor: str, row: Row) -> str:
    if row.text:
        return f"{actor} {row.text.removeprefix('then ')}"
    verb = "waits at" if "waits" in row.notes else "runs"
    return f"{actor} {verb} {source_of(row.site) or 'a request'}"
