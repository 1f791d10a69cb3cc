"""Decides whether a member may take the place of its namesake: a listed member with its name and another id."""

from __future__ import annotations

from coterie._cluster.client.values import MemberInfo
from coterie._cluster.member.probes import Prober, port_state
from coterie._coterie import MemberCore
from coterie.exceptions import ConfigError, UnavailableError

# The leader must not have heard from a namesake for this many election timeouts.
_SILENT_TIMEOUTS = 3


class NamesakeRunsError(ConfigError):
    """The namesake has answered."""


class NamesakeCheck:
    """Collects evidence, over several attempts to join, that a namesake has stopped."""

    def __init__(self, member: MemberCore, prober: Prober) -> None:
        self._member = member
        self._prober = prober
        # The address that has last accepted a connection without answering.
        self._open_address: str | None = None
        # The namesake's id and the leader's term, if the last attempt has found no sign of life.
        self._last_silence: tuple[int, int] | None = None

    def has_stopped(self, namesake: MemberInfo, members: list[MemberInfo]) -> bool:
        """Return whether two calls in a row have found no sign of life, under the same leader.

        One call is not enough, because a leader that was just elected has not heard from anybody yet.

        Raises
        ------
        NamesakeRunsError
            The namesake answers.
        UnavailableError
            The namesake may be running. The message says why.
        """
        before = self._last_silence
        self._last_silence = None
        answering = self._prober.id_at(namesake.address)
        if answering == namesake.id:
            raise NamesakeRunsError(
                f"a member named {namesake.name!r} runs at {namesake.address}: choose another name, or stop that one"
            )
        if answering is None:
            self._check_port(namesake)
        term = self._check_leader(namesake, members)
        self._last_silence = (namesake.id, term)
        return self._last_silence == before

    def _check_port(self, namesake: MemberInfo) -> None:
        state = port_state(namesake.address)
        # The backlog of a paused process fills up. Its port then looks like that of a dead machine.
        if state == "open" or (state == "unreachable" and self._open_address == namesake.address):
            self._open_address = namesake.address
            raise _may_run(namesake, "its address accepts connections, so it may be paused or busy")
        self._open_address = None

    def _check_leader(self, namesake: MemberInfo, members: list[MemberInfo]) -> int:
        """Raise an error unless the leader has lost touch with the namesake. Return the leader's term."""
        leader = next((each for each in members if each.leads), None)
        if leader == namesake:
            raise _may_run(namesake, "it is the leader")
        view = leader and self._prober.view_at(leader.address)
        if view is None or view.leader != view.id:
            raise _may_run(namesake, "the leader, which would know, does not answer")
        report = view.report
        for peer in report.get("peers", ()):
            if peer["id"] != namesake.id:
                continue
            if peer["silent_for"] < _SILENT_TIMEOUTS * report.get("election_timeout", 0):
                raise _may_run(namesake, "the leader still hears from it")
            if peer["connected"] and not self._is_dialled():
                raise _may_run(namesake, "the leader is still connected to it")
        return view.term

    def _is_dialled(self) -> bool:
        """Return whether the cluster's connections for this name lead to this member, and so not to the namesake."""
        status = self._member.status()
        return bool(status["met_address"]) or status["leader"] is not None


def _may_run(namesake: MemberInfo, reason: str) -> UnavailableError:
    return UnavailableError(
        f"a member named {namesake.name!r} may still run at {namesake.address}: {reason}. This member waits until that "
        "one has stopped. If it is gone for good, run `coterie members remove`, and join with an empty directory"
    )
