"""The measurements of a member of this process, for `coterie.metrics`."""

from __future__ import annotations

import contextlib
from typing import Any

from coterie._cluster.member import reports
from coterie._cluster.member.member import Member
from coterie.exceptions import CoterieError

# Seconds to wait for a majority. Prometheus gives a scrape ten seconds by default.
_TIMEOUT = 1.0
_REPORTED = ("quota", "disk_free", "sync_seconds", "syncing_for", "watches", "connections", "latency")


def read(member: Member) -> dict[str, Any] | None:
    """Return the status of a member, its disk and its store; None if it has stopped.

    ``store`` is None if no majority confirms the leader.
    """
    try:
        values = member._status()
        report = reports.report(member._core, _TIMEOUT) or {}
    except CoterieError:
        return None
    values |= {name: report.get(name) for name in _REPORTED}
    values |= {"store": None, "archive": None}
    # These need a majority. Without one, the member's own measurements are needed all the more.
    with contextlib.suppress(CoterieError):
        values["store"] = reports.StoreStatus(*member._core.store_status(_TIMEOUT))
        values["archive"] = reports.archive_state(member._core, _TIMEOUT)
    return values


def complaint(member: Member) -> str:
    """Return why a member cannot carry out a write now; an empty text if it can."""
    try:
        member._raise_if_failed()
        store = reports.StoreStatus(*member._core.store_status(_TIMEOUT))
        report = reports.report(member._core, _TIMEOUT) or {}
    except CoterieError as error:
        return f"{member.name}: {error}"
    is_full = reports.is_full(store.size, report.get("quota"), alarm=store.alarm)
    return f"{member.name}: the store has reached its quota" if is_full else ""


def why_not_alive(member: Member) -> str:
    """Return why a member needs a restart; an empty text if it runs and answers."""
    try:
        member._status()
        member.members.list(timeout=_TIMEOUT)
    except CoterieError as error:
        return f"{member.name}: {error}"
    return ""


def why_not_ready(member: Member) -> str:
    """Return why a supervisor should not continue with the next member yet; an empty text if it may."""
    try:
        member._core.store_status(_TIMEOUT)
    except CoterieError:
        if reason := why_not_alive(member):
            return reason
        # Without a leader, the cluster may need the very members that wait for this one to be ready.
        if member._member.status()["leader"] is not None:
            return f"{member.name}: it is catching up with the leader"
    joining = member._joining
    return f"{member.name}: it is joining" if joining and joining.obstacle and joining.has_majority else ""
