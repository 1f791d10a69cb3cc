"""The keys and the holders of locks at each revision of a simulated cluster, for the player."""

from __future__ import annotations

from collections import deque

from coterie.sim._player.recording import State
from coterie.testing._actors.simulator.simulation import Simulation

# The store keeps the queues of locks under keys that begin with a zero byte.
_HIDDEN = b"\0"
_RECIPES = b"coterie/"
# How many locks and keys the card of the cluster has room for.
_SHOWN = 11


class StoreHistory:
    """Replays the changes of the store itself, so it also shows lost leases and writes that got no answer."""

    def __init__(self, simulation: Simulation) -> None:
        versions, self._compacted = simulation.scheduler.cluster.history()
        self._changes = deque(sorted(versions, key=lambda version: version[0]))
        self._grants = simulation.grants
        # The keys in the order of their last changes.
        self._keys: dict[bytes, bytes] = {}

    def state_at(self, revision: int) -> State:
        """Return the cluster's state at a revision, which must not be below that of the last call."""
        while self._changes and self._changes[0][0] <= revision:
            _, key, value = self._changes.popleft()
            self._keys.pop(key, None)
            if value is not None:
                self._keys[key] = value
        if revision < self._compacted:
            return State("store", {"keys": "unknown, because the history was compacted"})
        facts = self._locks(revision)
        keys = [key for key in self._keys if not key.startswith(_HIDDEN)]
        # Prefer the user's own keys, and among them those that have changed last.
        keys.sort(key=lambda key: not key.startswith(_RECIPES))
        shown = keys[-max(_SHOWN - len(facts), 1) :]
        facts |= {_text(key): f"= {_text(self._keys[key])!r}" for key in sorted(shown)}
        if len(keys) > len(shown):
            facts["and"] = f"{len(keys) - len(shown)} more keys"
        return State("store", facts)

    def _locks(self, revision: int) -> dict[str, str]:
        holders: dict[str, list[str]] = {}
        for key in self._keys:
            if (grant := self._grants.get(key)) and grant.revision <= revision:
                holders.setdefault(f"lock {_text(grant.lock)}", []).append(grant.holder)
        return {lock: f"held by {', '.join(names)}" for lock, names in sorted(holders.items())}


def _text(data: bytes) -> str:
    return data.decode(errors="backslashreplace")
