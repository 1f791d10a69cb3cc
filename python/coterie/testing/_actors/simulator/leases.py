"""The locks and expiring keys that each process relies on, so that a fault can outlast them."""

from __future__ import annotations

from collections import defaultdict
from typing import Any, NamedTuple

from coterie import _coterie
from coterie._cluster.client.keys import encoded
from coterie.testing._actors.simulator.plans import USUAL_TTL, longest_outlasted_ttl
from coterie.testing._actors.simulator.scheduler import Process, Scheduler


class _Lock(NamedTuple):
    process: Process
    name: str
    ttl: float


class _Unread:
    """Stands in for the future of a request whose answer nobody needs."""

    def done(self) -> bool:
        return True


class Leases:
    """A fault outlasts a short time to live. It ends a long one early instead, or the test's own waits would time out."""

    def __init__(self, scheduler: Scheduler, seconds: float) -> None:
        self._scheduler = scheduler
        self._ttl_max = longest_outlasted_ttl(seconds)
        self._locks: dict[_coterie.ClientHold, _Lock] = {}
        # The keys that expire, each with the process that has written it last.
        self._keys: dict[str, tuple[Process, float, Any]] = {}
        # The keys that were written under a condition.
        self._claimed: set[str] = set()
        self._longest_ttl = 0.0
        #: By the names of the actors, the expiring keys that they have claimed and then deleted, as they would a lock.
        self.released_keys = defaultdict[str, set[str]](set)

    def note_lock(self, process: Process, name: bytes, ttl: float, hold: _coterie.ClientHold) -> None:
        """Note that a process has got a lock or a lease."""
        self._locks[hold] = _Lock(process, _text(name), ttl)
        self._note_ttl(ttl)

    def note_release(self, hold: _coterie.ClientHold) -> None:
        """Note that a process gives a lock or a lease up."""
        self._locks.pop(hold, None)

    def note_key(self, process: Process, key: Any, ttl: float | None, *, is_conditional: bool) -> None:
        """Note that a process writes a key with a time to live, or without one (0), or deletes it (None)."""
        if not (ttl or is_conditional or self._keys):
            return
        name = _text(encoded(key))
        if is_conditional and ttl is not None:
            self._claimed.add(name)
        former = self._keys.pop(name, None)
        if ttl:
            self._keys[name] = process, ttl, key
            self._note_ttl(ttl)
        elif ttl is None and former is not None and former[0] is process and name in self._claimed:
            self.released_keys[process.name].add(name)

    def _note_ttl(self, ttl: float) -> None:
        if ttl <= self._ttl_max:
            self._longest_ttl = max(self._longest_ttl, ttl)

    def short_ttls(self, process: Process) -> list[float]:
        """Return the times to live that a fault of a process should outlast."""
        locks = [lock.ttl for lock in self._locks.values() if lock.process is process]
        keys = [ttl for writer, ttl, _ in self._keys.values() if writer is process]
        own = {ttl for ttl in (*locks, *keys) if ttl <= self._ttl_max}
        return sorted(own) or [self._longest_ttl or USUAL_TTL]

    def long_locks(self, process: Process) -> list[str]:
        """Return the names of the locks of a process that no fault outlasts."""
        return [it.name for it in self._locks.values() if it.process is process and it.ttl > self._ttl_max]

    def long_keys(self, process: Process) -> list[str]:
        """Return the expiring keys of a process that no fault outlasts."""
        return [
            name for name, (writer, ttl, _) in self._keys.items() if writer is process and ttl > self._ttl_max
        ]

    def expire(self, process: Process, name: str) -> None:
        """End a lock or an expiring key of a process now."""
        cluster = self._scheduler.cluster
        for hold, lock in self._locks.items():
            if lock.process is process and lock.name == name:
                cluster.end_lease(hold.lease)
        if name in self.long_keys(process):
            client = cluster.connect(0, None)
            target: Any = (USUAL_TTL, self._scheduler.answers, _Unread())
            client.delete(self._keys.pop(name)[2], False, target)
            self._scheduler.pass_time(0)


def _text(name: bytes) -> str:
    return name.decode(errors="backslashreplace")
