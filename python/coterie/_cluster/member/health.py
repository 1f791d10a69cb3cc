"""The health checks of a member in this process, for `coterie.metrics` and `coterie member`."""

from __future__ import annotations

import contextlib

from coterie._cluster.connect.client_sync import connect
from coterie._cluster.member import reports
from coterie._cluster.member.member import Member, runtime_of
from coterie.exceptions import AuthError, CoterieError

# The timeout, in seconds, for each request that a health check sends.
_TIMEOUT = 1.0


def why_not_healthy(member: Member) -> str:
    """Return why a member cannot carry out a write now; an empty string if it can."""
    runtime = runtime_of(member)
    try:
        runtime.raise_if_failed()
        store = reports.store_status(runtime.client, _TIMEOUT)
        report = _report(member)
    except CoterieError as error:
        return f"{member.name}: {error}"
    is_full = reports.is_full(store.size, report.get("quota"), alarm=store.alarm)
    return f"{member.name}: the store has reached its quota" if is_full else ""


def why_not_alive(member: Member) -> str:
    """Return why a member needs a restart; an empty string if it runs and answers."""
    try:
        runtime_of(member).status()
        member.members.list(timeout=_TIMEOUT)
    except CoterieError as error:
        return f"{member.name}: {error}"
    return ""


def why_not_ready(member: Member) -> str:
    """Return why a supervisor should not continue with the next member yet; an empty string if it may."""
    try:
        refusal = _report(member).get("certificate_refusal")
    except CoterieError as error:
        return why_not_alive(member) or f"{member.name}: {error}"
    return f"{member.name}: {refusal}" if refusal else _why_not_in_cluster(member)


def _why_not_in_cluster(member: Member) -> str:
    """Return what keeps a member from taking part in its cluster, other than the lack of a majority."""
    runtime = runtime_of(member)
    joining = runtime.joining
    status = runtime.last_status()
    # If the member has not joined a cluster yet, report it as not ready only after it has found one. This cannot
    # block a new cluster from starting, because the cluster does not exist until all members are running.
    if not status["members"] and (status["has_met_cluster"] or (joining and joining.has_met_cluster)):
        obstacle = f": {joining.obstacle}" if joining and joining.obstacle else ""
        reason = f"{member.name}: it is empty, and has not joined the cluster{obstacle}"
        return why_not_alive(member) or reason
    try:
        runtime.client.store_status(_TIMEOUT)
    except CoterieError:
        if reason := why_not_alive(member):
            return reason
        with contextlib.suppress(CoterieError):
            if refusal := _report(member).get("refusal"):
                return f"{member.name}: {refusal}"
        if was_removed(member):
            return f"{member.name}: it was removed from the cluster"
        # If there is no leader, report the member as ready. A supervisor may wait for this member to be ready
        # before it starts the others, and the cluster needs them to elect a leader.
        if runtime.last_status()["leader"] is not None:
            return f"{member.name}: it is catching up with the leader"
    return f"{member.name}: it is joining" if joining and joining.obstacle and joining.has_majority else ""


def was_removed(member: Member) -> bool:
    """Return whether a majority of the cluster confirms that the member no longer belongs to it."""
    runtime = runtime_of(member)
    with contextlib.suppress(CoterieError):
        status = runtime.status()
        report = _report(member)
        others = {each["id"]: each["address"] for each in status["members"] if each["id"] != status["id"]}
        # A member is not told when it is removed, so it must ask the cluster as a client would. Heartbeats alone do
        # not prove membership: a replaced member may get those of its successor, but cannot connect to the leader.
        has_leader = status["role"] == "leader" or any(
            each["id"] == status["leader"] and each["connected"] and each["silent_for"] < _TIMEOUT
            for each in report.get("peers", ())
        )
        is_joining = runtime.joining and (runtime.joining.obstacle or runtime.joining.may_return)
        if has_leader or not any(others.values()) or is_joining:
            return False
        url = "coterie://" + ",".join(filter(None, others.values()))
        for dialer in runtime.dialers:
            options = dialer._replace(timeout=_TIMEOUT)._asdict()
            with contextlib.suppress(AuthError), connect(url, **options) as client:
                client.status()  # needs a majority, so the list that follows is current
                current = {each.id for each in client.members}
                # If the two lists share no member, a different cluster has taken over these addresses.
                return status["id"] not in current and not current.isdisjoint(others)
    return False


def _report(member: Member) -> reports.Report:
    return reports.report(runtime_of(member).client, _TIMEOUT)
