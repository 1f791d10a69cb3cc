"""The timeline of a trace: its rows with their values, and each arrival or loss with the message that was sent.

The diagram, the terminal and the player all read a trace through it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from coterie.sim import _old_traces
from coterie.sim._rows import Row
from coterie.sim._values import name_of

Columns = dict[str, list[Any]]


@dataclass(slots=True, eq=False)
class Flight:
    """One message. All rows about it share this object."""

    sender: int
    receiver: int
    value: Any
    #: A word or two; empty unless the simulation was recorded.
    name: str
    #: When the message was passed to `out.promise`, if the trace has that row.
    promised: float | None = None
    #: How often the message has been received so far, and how often it has been received or lost.
    receipts: int = 0
    landings: int = 0


class Entry(NamedTuple):
    """A row with its index, its value, and its message if it is about one."""

    place: int
    row: Row
    value: Any
    flight: Flight | None = None


class Timeline:
    """The rows of a trace. `before` has the earlier rows that give the initial state."""

    def __init__(self, columns: Columns, before: Columns) -> None:
        self._columns = columns
        self._before = before
        # The highest id in any row gives the number of processes. A process that is down may appear only in `before`.
        ids = {id for table in (columns, before) for name in ("node", "peer") for id in table[name]} - {None}
        self.nodes = list(range(1, max(ids, default=0) + 1))
        times: list[float] = columns["at"] or [0.0]
        self.start = times[0]
        self.end = times[-1]
        self._is_old = not any(columns["encoded"]) and not any(columns["message_id"])

    def before(self) -> Iterator[Entry]:
        """Yield the rows that describe the state at the start."""
        for row in _rows_of(self._before):
            is_old_fault = row.encoded is None and row.node is None
            yield Entry(0, row, _old_traces.value_of(row) if is_old_fault else row.value)

    def entries(self, skipped: Collection[str] = ()) -> Iterator[Entry]:
        """Yield the rows in order, except those with the `skipped` verbs."""
        columns = self._columns
        ids = _old_traces.message_ids(_rows_of(columns)) if self._is_old else columns["message_id"]
        flights: dict[int, Flight] = {}
        for place, verb in enumerate(columns["verb"]):
            # Check the verb first, because creating a `Row` takes most of the time.
            if verb in skipped:
                continue
            row = Row(*[values[place] for values in columns.values()])
            if (id := ids[place]) is None:
                yield Entry(place, row, self._value_of(row))
                continue
            if id not in flights:
                flights[id] = self._flight_of(row)
            flight = flights[id]
            flight.receipts += verb == "receive"
            flight.landings += verb in {"receive", "lost"}
            yield Entry(place, row, flight.value, flight)

    def _value_of(self, row: Row) -> Any:
        return _old_traces.value_of(row) if self._is_old else row.value

    def _flight_of(self, row: Row) -> Flight:
        # A loss belongs to the receiver if the message got that far.
        is_at_receiver = row.verb == "receive" or row.sent is not None
        sender, receiver = (row.peer, row.node) if is_at_receiver else (row.node, row.peer)
        value = self._value_of(row)
        if self._is_old:
            name = value.kind
        elif row.encoded is None:
            name = "damaged" if row.text else ""
        else:
            name = name_of(value)
        return Flight(sender or 0, receiver or 0, value, name, row.at if row.verb == "promise" else None)


def unsent_messages(columns: Columns) -> set[int]:
    """Return the ids of the promises that have not left: they still wait for the disk, or did so at a crash."""
    unsent: set[int] = set()
    # For each process since its last crash: the numbers of its records, and how many of them each promise needs.
    written: Counter[int] = Counter()
    durable: Counter[int] = Counter()
    promises: defaultdict[int, dict[int, int]] = defaultdict(dict)
    verbs, nodes, times = columns["verb"], columns["node"], columns["at"]
    for index, (verb, node) in enumerate(zip(verbs, nodes, strict=True)):
        if verb in {"persist", "checkpoint"}:
            written[node] += 1
        elif verb == "promise" and (id := columns["message_id"][index]) is not None:
            promises[node][id] = written[node]
        elif verb == "synced":
            # A sync that fails crashes its process at once. The fingerprint of a sync is its number of records.
            after = slice(index + 1, index + 2)
            if (verbs[after], nodes[after], times[after]) != (["crash"], [node], [times[index]]):
                durable[node] = int(columns["fingerprint"][index], 16)
        elif verb == "crash":
            unsent.update(id for id, needed in promises.pop(node, {}).items() if needed > durable[node])
            del written[node], durable[node]
    return unsent | {
        id for node in promises for id, needed in promises[node].items() if needed > durable[node]
    }


def _rows_of(columns: Columns) -> Iterator[Row]:
    return (Row(*values) for values in zip(*columns.values(), strict=True))
