"""The command `coterie status`."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from coterie._client.synchronous import Client
from coterie._client.urls import open_core
from coterie._client.values import MemberInfo, Status
from coterie.exceptions import CoterieError, UnavailableError

# The fields that are ids. JSON has them also as text, because JavaScript and jq round numbers above 2**53.
_IDS = ("id", "cluster", "member", "leader")


def show(chosen: argparse.Namespace, trust: dict[str, Any]) -> list[str]:
    """Print the members of a cluster as a table or as JSON. Return the names of those that do not answer.

    Without a majority, the exception about the missing leader is raised after that.
    """

    def connect(url: str, *, stays: bool = False) -> Client:
        core = open_core(url, chosen.timeout, None, chosen.cluster, **trust, waits=False, stays=stays)
        return Client(url, core, chosen.timeout)

    status, keys, trouble = None, 0, None
    with connect(chosen.url) as client:
        # The list needs no majority, so the table is printed in an outage, too.
        members = sorted(client.members, key=lambda member: member.name)
        try:
            status, keys = client.status(), client.kv.count()
        except UnavailableError as error:
            trouble = error
    # All at once, so that silent members cost one time-out in all.
    with ThreadPoolExecutor(max(1, len(members))) as threads:
        logs = list(threads.map(lambda member: _log(partial(connect, stays=True), member), members))
    silent = [member.name for member, log in zip(members, logs, strict=True) if log is None]
    if chosen.json:
        applied = [log and log[1] for log in logs]
        found = [_fields(member) | {"applied": each} for member, each in zip(members, applied, strict=True)]
        print(json.dumps({"status": status and _fields(status), "members": found}))
        if trouble is not None:
            raise trouble
        return silent
    rows = [("name", "address", "role", "id", "log")]
    for member, log in zip(members, logs, strict=True):
        rows.append((member.name, member.address, _role(member), _hex(member.id), _progress(status, log)))
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    for row in rows:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())
    if status is None:
        if 2 * len(silent) >= len(members):
            print(
                "If these members are lost for good, `coterie backup --help` says how to go on without them."
            )
        raise trouble or UnavailableError("no leader answers")
    print(f"term {status.term}, revision {status.revision}: {counted(keys, 'key')}, {status.bytes:,} bytes")
    return silent


def counted(number: int, noun: str, plural: str = "") -> str:
    """Return a number with its noun."""
    return f"{number:,} {noun if number == 1 else plural or f'{noun}s'}"


def _fields(value: MemberInfo | Status) -> dict[str, Any]:
    fields = value._asdict()
    ids = {f"{name}_hex": fields[name] for name in _IDS if name in fields}
    return fields | {name: None if id is None else _hex(id) for name, id in ids.items()}


def _hex(id: int) -> str:
    return f"{id:016x}"


def _log(connect: Callable[[str], Client], member: MemberInfo) -> tuple[int, int] | None:
    """Return the last entries that the member itself has stored and applied; None if it does not answer."""
    try:
        with connect(f"coterie://{member.address}") as client:
            # Unlike `client.status`, this needs no majority.
            _, id, *_, (last, _, applied, _) = client._core.member_status(client._timeout)
    except CoterieError:
        return None
    # Another member may listen at this address by now.
    return (last, applied) if id == member.id else None


def _progress(status: Status | None, log: tuple[int, int] | None) -> str:
    if log is None:
        return "no answer"
    last, applied = log
    if status is None:
        # A member that has just started applies its log once there is a leader, so `applied` says little.
        return f"answers, has {counted(last, 'entry', 'entries')}"
    behind = status.committed - applied
    return "up to date" if behind <= 0 else f"{counted(behind, 'entry', 'entries')} behind"


def _role(member: MemberInfo) -> str:
    if member.leads:
        return "leader"
    return "observer" if member.vote is None else "voter"
