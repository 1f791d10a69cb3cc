"""The order of starts and ends: the clock of a recording, and the calls that its recorder saw at the same time."""

from __future__ import annotations

import re
import zlib
from collections import defaultdict
from collections.abc import Sequence
from math import inf
from typing import Any

from coterie.check._formats import ORDER, Columns
from coterie.check._times import ranked
from coterie.exceptions import ConfigError

# The name of a recording, and the numbers of an operation's start and end among the recording's events.
# If its clock is known, the name begins with that of the clock and "__". The numbers are 0 if the times tell the order.
_ORDER = re.compile(r"(\w+)/(\d+)/(\d+)")


def with_order(columns: Columns, starts: Sequence[int], ends: Sequence[int], clock: str) -> Columns:
    """Add a recorder's clock, and the numbers of its events if an operation began when an earlier one had ended."""
    prefix = clock and f"{clock}__"
    first_end = {
        time: number
        for number, time in sorted(zip(ends, columns["end"], strict=True), reverse=True)
        if number
    }
    if not any(
        first_end.get(time, inf) < number for time, number in zip(columns["start"], starts, strict=True)
    ):
        return columns | {ORDER: [f"{prefix}/0/0"] * len(starts)} if clock else columns
    # The name tells merged recordings apart. It is not random, so that equal runs give equal histories.
    name = zlib.crc32(ascii([columns[name] for name in ("process", "operation", "key", "start")]).encode())
    return columns | {
        ORDER: [f"{prefix}{name:08x}/{start}/{end}" for start, end in zip(starts, ends, strict=True)]
    }


def clocks_of(columns: Columns) -> set[str]:
    """Return the names of the known clocks with which a history was recorded."""
    return {order.partition("__")[0] for order in map(str, columns.get(ORDER, ())) if "__" in order}


def in_order(
    starts: list[Any], ends: list[Any], orders: Sequence[object] = ()
) -> tuple[list[Any], list[Any]]:
    """Return numbers that are ordered like the starts and ends. The recorded order decides between equal times."""
    starts, ends = ranked(starts, ends)
    if not _has_numbers(orders):
        return starts, ends
    parsed = [_parse(record, order) for record, order in enumerate(orders)]
    events = [(time, name, start) for time, (name, start, _) in zip(starts, parsed, strict=True)]
    events += [(time, name, end) for time, (name, _, end) in zip(ends, parsed, strict=True)]
    by_time = defaultdict[object, list[tuple[str, int]]](list)
    for time, name, number in events:
        by_time[time].append((name, number))
    ordered = {time for time, same_time in by_time.items() if _are_of_one_recording(same_time)}
    keys = [None if time is None else (time, number if time in ordered else 0) for time, _, number in events]
    ranks = {key: rank for rank, key in enumerate(sorted({key for key in keys if key}))}
    result = [key and ranks[key] for key in keys]
    return result[: len(starts)], result[len(starts) :]


def has_lost_order(ranked_starts: list[Any], ranked_ends: list[Any], orders: Sequence[object]) -> bool:
    """Return whether a recorder saw one call end before another began, but that does not count beside other records."""
    if not _has_numbers(orders):
        return False
    parsed = [_parse(record, order) for record, order in enumerate(orders)]
    first_ends: dict[tuple[str, object], int] = {}
    for (name, _, number), rank in zip(parsed, ranked_ends, strict=True):
        if name and rank is not None:
            first_ends[name, rank] = min(number, first_ends.get((name, rank), number))
    pairs = zip(parsed, ranked_starts, strict=True)
    return any(first_ends.get((name, rank), inf) < number for (name, number, _), rank in pairs)


def _has_numbers(orders: Sequence[object]) -> bool:
    return any(order and not str(order).endswith("__/0/0") for order in orders)


def _are_of_one_recording(events: list[tuple[str, int]]) -> bool:
    # No recorder knows whether its events came before or after those of another one.
    return len({name for name, _ in events}) == 1 and len(set(events)) == len(events)


def _parse(record: int, order: object) -> tuple[str, int, int]:
    if order is None:
        return "", 0, 0
    parts = _ORDER.fullmatch(str(order))
    if parts is None:
        raise ConfigError(
            f"record {record}: {ORDER} is {order!r}; keep what the recorder wrote, or leave it out"
        )
    return parts[1], int(parts[2]), int(parts[3])
