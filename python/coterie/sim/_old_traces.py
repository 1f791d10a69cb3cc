"""Reads traces that have only texts: those of releases up to 0.6, and those that are built from `Trace.columns`.

This is the only module that parses the text of a row.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterable

from coterie.sim._rows import Row
from coterie.sim._values import Value, short

_LOSS_REASON = re.compile(r"^(damaged|receiver down): ")
_FIELD = re.compile(r"(\w+): (\[[^\]]*\]|Links \{[^}]*\}|[^,{}]+)")
_UNITS = {"s": 1.0, "ms": 1e-3, "µs": 1e-6, "ns": 1e-9}


def message_ids(rows: Iterable[Row]) -> list[int | None]:
    """Return the id of each row's message. Messages are matched by their ends, their texts and their times."""
    ids: list[int | None] = []
    in_flight: defaultdict[tuple[object, ...], dict[int, Row]] = defaultdict(dict)
    received: dict[tuple[object, ...], int] = {}
    for index, row in enumerate(rows):
        if row.verb in {"send", "promise"}:
            in_flight[row.node, row.peer, row.text][index] = row
            ids.append(index)
        elif row.verb in {"receive", "lost"}:
            is_at_sender = row.verb == "lost" and row.sent is None
            ends = (row.node, row.peer) if is_at_sender else (row.peer, row.node)
            sent = row.at if row.sent is None else row.sent
            id = _take_sent(in_flight[*ends, _LOSS_REASON.sub("", row.text)], sent)
            if row.verb == "receive" and row.node != row.peer:
                # A message that no row has sent is a duplicate if an equal one has arrived before.
                key = (*ends, row.text or row.fingerprint, sent)
                id = received.get(key, index) if id is None else id
                received[key] = id
            ids.append(index if id is None else id)
        else:
            ids.append(None)
    return ids


def _take_sent(waiting: dict[int, Row], sent: float) -> int | None:
    """Remove the first message that can have entered the network at `sent`, and return its id."""
    for id, row in waiting.items():
        if row.at == sent or (row.verb == "promise" and row.at < sent):
            del waiting[id]
            return id
    return None


def value_of(row: Row) -> Value:
    """Return as much of a row's value as a diagram needs: all of a fault, and the kind of anything else."""
    if row.verb in {"begin", "end"}:
        return fault_of(row.text)
    if row.verb == "notify":
        return Value(re.split(r"\W", row.text, maxsplit=1)[0])
    return Value(name_of(row.text))


def fault_of(text: str) -> Value:
    """Parse a fault, such as ``Partition { side: [n1, n2] }``."""
    fields = {name: _field_of(name, value.strip()) for name, value in _FIELD.findall(text)}
    return Value(text.split(" ", 1)[0], fields)


def _field_of(name: str, text: str) -> object:
    nodes = tuple(int(id) for id in re.findall(r"n(\d+)", text))
    match name:
        case "on":
            ends = {end: int(id) for end, id in re.findall(r"(from|to): Some\(n(\d+)\)", text)}
            return Value("Links", {"from": ends.get("from"), "to": ends.get("to")})
        case "by":
            number, unit = re.findall(r"([\d.]+)(.*)", text)[0]
            return float(number) * _UNITS[unit]
        case "rate" | "ppm" | "refused":
            return json.loads(text)
        case "node" | "about":
            return nodes[0]
        case _:
            return nodes


def name_of(text: str) -> str:
    """Return a short name for a message: ``Vote yes`` for ``Vote term=2 granted``."""
    text = _LOSS_REASON.sub("", text[:200])
    if quoted := re.match(r"b?(['\"])(.*?)\1", text):
        return short(quoted[2], 14)
    if inner := re.match(r"(?:Raft\()?([A-Za-z_]\w*)", text):
        return short(inner[1], 20) + _decision_of(text)
    if in_tuple := re.match(r"[(\[{](['\"])(.*?)\1", text):
        return short(in_tuple[2], 14)
    return short(text, 14)


def _decision_of(text: str) -> str:
    if decision := re.search(r"granted[:=] ?(true|false)|\b(granted|refused)$", text, flags=re.IGNORECASE):
        return " yes" if decision[0].lower().endswith(("true", "granted")) else " no"
    return ""
