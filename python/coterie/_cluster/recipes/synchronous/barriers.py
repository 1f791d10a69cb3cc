"""Barriers: processes that wait for each other.

Each participant sets a key that vanishes with its process. The participant that completes a group deletes the keys of
the whole group and names its participants, in one transaction, which fails if one of them has gone.
"""

from __future__ import annotations

import json
import time
import uuid

from coterie._base.exports import public
from coterie._cluster.client.arguments import refused, wait_timeout, whole_number
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.keys import home_of
from coterie._cluster.client.mapping import KeyValue
from coterie._cluster.client.synchronous.leases import open_lease
from coterie._cluster.client.threads import ClientCore, Mutex
from coterie._cluster.client.values import Entries, Entry, Event
from coterie._cluster.recipes.synchronous.mirrors import Follower
from coterie.exceptions import ConfigError, LockTimeoutError, UnknownOutcomeError

# A transaction deletes the keys of all participants and sets another one; it may have 128 steps.
_PARTIES_MAX = 127


@public("coterie.client")
class ClusterBarrier(Follower):
    """A barrier at which processes wait for each other. Created by `coterie.client.Client.barrier`.

    Like a `threading.Barrier`, it is reusable. A process that dies while it waits does not count.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     barrier = client.barrier("start", 1)
    ...     print(barrier.wait(timeout=5))
    0
    """

    def __init__(
        self, core: ClientCore, kv: KeyValue, name: str, parties: int, ttl: float, timeout: float
    ) -> None:
        super().__init__(core, kv, home_of("barrier", name).encode(), timeout)
        self._name, self._parties, self._ttl = name, whole_number("parties", parties, 1), checked_ttl(ttl)
        if parties > _PARTIES_MAX:
            raise refused("parties", parties, f"{_PARTIES_MAX} at most")
        self._beginning = Mutex()
        # All waiting participants, each with the revision of its arrival and its number of parties.
        self._arrived: dict[str, tuple[int, int]] = {}
        # The participants in this process, each with its position in the group once the group is complete.
        self._positions: dict[str, int | None] = {}

    def wait(self, *, timeout: float | None = None) -> int:
        """Wait until all parties have arrived, and return the caller's position among them, starting at 0.

        Raises
        ------
        LockTimeoutError
            If the other parties did not arrive within `timeout` seconds. The caller no longer counts as
            waiting.
        """
        wait = wait_timeout(timeout)
        end = None if wait is None else time.monotonic() + wait
        with self._beginning:
            # The barrier is followed from its first use on, because its constructor cannot wait for the
            # cluster.
            if not self._revision:
                self._follow()
        while True:
            me, lease = uuid.uuid4().hex, open_lease(self._core, self._ttl, self._timeout)
            self._positions[me] = None
            try:
                # Until the copy has this arrival, the key would seem to have vanished.
                self._wait(lease._put_unique(self._key(me), str(self._parties)), None)
                if self._is_complete(me, end):
                    return self._positions[me] or 0
                # The key of this participant is gone. If its lease was lost, it arrives again. If not, the group
                # may have opened in history that this copy has missed.
                if not lease.lost.wait(self._ttl):
                    raise UnknownOutcomeError(
                        f"the barrier {self._name!r} may or may not have opened: its history was discarded"
                    )
            finally:
                del self._positions[me]
                lease.release()

    def _key(self, participant: str) -> str:
        return f"{self._prefix.decode()}arrived/{participant}"

    def _is_complete(self, me: str, end: float | None) -> bool:
        """Wait until the group of a participant is complete; return False if the participant's key has vanished."""
        # The group of the last attempt, which is not tried again while the copy has not heard of the result.
        tried = list[str]()

        def is_over() -> bool:
            return self._positions[me] is not None or me not in self._arrived or self._failure is not None

        def can_go_on() -> bool:
            return (
                is_over()
                or self._group(me) not in ([], tried)
                or min(self._arrived.values())[1] != self._parties
            )

        while True:
            with self._changed:
                left = None if end is None else end - time.monotonic()
                self._changed.wait_for(can_go_on, left)
                if is_over():
                    self._check()
                    return self._positions[me] is not None
                # The earliest arrival decides how many parties there are.
                wanted = min(self._arrived.values())[1]
                if wanted != self._parties:
                    raise ConfigError(
                        f"the first process at the barrier {self._name!r} waits for {wanted} parties, not {self._parties}; use the same number everywhere"
                    )
                group, count = self._group(me), len(self._arrived)
            if group and group != tried:
                tried = group if self._open(group) else []
            # Leaving and opening both require this participant's key, so only one of them succeeds.
            elif end is not None and self._leave(me):
                raise LockTimeoutError(
                    f"only {count} of {self._parties} parties arrived at the barrier {self._name!r} in time"
                )
            else:
                end = None  # the barrier has opened at the last moment

    def _group(self, me: str) -> list[str]:
        """Return the group that a participant completes; an empty list if it does not."""
        group = sorted(self._arrived, key=self._arrived.__getitem__)[: self._parties]
        # Only the last of a group opens it, so that the others need not send transactions that would fail.
        return group if len(group) == self._parties and group[-1] == me else []

    def _open(self, group: list[str]) -> bool:
        """Release a group, if all its participants are still there. Return False if the outcome is unknown."""
        change = self._kv.transaction().put(self._prefix + b"opened", json.dumps(group))
        for participant in group:
            change.require(self._key(participant), exists=True).delete(self._key(participant))
        try:
            change.commit()
        except UnknownOutcomeError:
            return False
        return True

    def _leave(self, me: str) -> bool:
        change = self._kv.transaction().require(self._key(me), exists=True).delete(self._key(me))
        return change.commit().succeeded

    def _install(self, entries: Entries) -> None:
        self._arrived = {}
        for entry in entries:
            self._take_entry(entry)

    def _apply(self, events: list[Event]) -> None:
        for event in events:
            if event.kind == "put":
                self._take_entry(event.entry)
            else:
                self._arrived.pop(event.key.rpartition(b"/")[2].decode(), None)

    def _take_entry(self, entry: Entry) -> None:
        name = entry.key[len(self._prefix) :].decode()
        if name != "opened":
            self._arrived[name.rpartition("/")[2]] = entry.create_revision, int(entry.value)
            return
        for position, participant in enumerate(json.loads(entry.value)):
            if participant in self._positions:
                self._positions[participant] = position
