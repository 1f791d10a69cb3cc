"""The running parts of a `Member`. The commands, the metrics and `Cluster` also use them."""

from __future__ import annotations

import atexit
import weakref
from typing import TypedDict, cast

from coterie._cluster.member.dialer import Dialer
from coterie._cluster.member.joining import Joining
from coterie._coterie import MemberCore
from coterie.exceptions import StoppedError


class PeerStatus(TypedDict):
    """An entry in a member's list of members."""

    id: int
    name: str
    address: str
    connected: bool


class MemberStatus(TypedDict):
    """The fields of `MemberCore.status` that the package reads."""

    id: int
    role: str
    term: int
    leader: int | None
    commit: int
    applied: int
    pending: int
    syncs: int
    has_met_cluster: bool
    members: list[PeerStatus]
    network: dict[str, int]


class MemberRuntime:
    """The compiled member, its in-process client, and the thread that joins a cluster."""

    def __init__(self, core: MemberCore, grace: float | None, dialers: list[Dialer]) -> None:
        self.core = core
        self.client = core.client(grace)
        #: The credentials with which to connect to other members, in the order in which to try them.
        self.dialers = dialers
        self.joining: Joining | None = None
        _open.add(self)

    def last_status(self) -> MemberStatus:
        """Return the member's status. After the member has ended, this is its final status."""
        return cast("MemberStatus", self.core.status())

    def status(self) -> MemberStatus:
        """Return the member's status, and raise an exception if it has failed or is closed."""
        self.raise_if_failed()
        if self.core.has_ended():
            raise StoppedError(f"the member {self.core.name!r} is closed")
        return self.last_status()

    def raise_if_failed(self) -> None:
        """Raise the error that has stopped the member, if there is one."""
        failure = self.core.failure() or (self.joining.failure if self.joining else None)
        if failure is not None:
            raise failure

    def execute(self, command: str) -> MemberStatus:
        """Run a command of `Cluster`: ``partition NAME``, ``heal`` or ``status``. Return the status after it."""
        if command.startswith("partition "):
            self.core.partition(command.removeprefix("partition "))
        elif command == "heal":
            self.core.heal()
        return self.last_status()

    def stop_joining(self) -> None:
        """End the thread that joins a cluster, if there is one."""
        if self.joining is not None:
            self.joining.close()

    def close(self) -> None:
        """Shut the member down cleanly."""
        _open.discard(self)
        self.stop_joining()
        self.core.close()


# All open members. They are closed before the interpreter shuts down, so that no thread outlives it.
_open: weakref.WeakSet[MemberRuntime] = weakref.WeakSet()


@atexit.register
def _close_all() -> None:
    for runtime in list(_open):
        runtime.close()
