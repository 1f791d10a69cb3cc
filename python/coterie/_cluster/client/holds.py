"""The acquisitions of a lock by thread or task, and the errors about them."""

from __future__ import annotations

from datetime import timedelta
from math import inf
from typing import Generic, TypeVar

from coterie._cluster.client.arguments import refused, seconds
from coterie._cluster.client.cores import HoldState
from coterie._cluster.client.values import Key
from coterie.exceptions import LockLostError, LockTimeoutError

_H = TypeVar("_H", bound=HoldState)


class Holds(Generic[_H]):
    """The acquisitions that were made through one lock object, by thread or task.

    A lost lock passes to the next waiting client, which may use the same object, and a semaphore has several
    holders. So one object can have several acquisitions, and each thread or task must find its own.
    """

    def __init__(self) -> None:
        # The acquisitions, keyed by owner and token, from oldest to newest.
        self._held: dict[tuple[object, int], _H] = {}
        self._latest: _H | None = None
        #: Whether any `acquire` has returned False.
        self.was_refused = False
        #: Why no member answered the latest such `acquire`; None if one did.
        self.silence: str | None = None

    def add(self, owner: object, hold: _H) -> None:
        """Record that `owner` has acquired the lock."""
        # Drop the owner's lost acquisitions, which would pile up if it acquires again without releasing them.
        # The loop runs over a copy, because other threads change the dict without a lock.
        for key, before in [*self._held.items()]:
            if key[0] == owner and before.is_lost():
                self._held.pop(key, None)
        self._held[owner, hold.token] = hold
        self._latest = hold

    def _find(self, owner: object) -> tuple[object, int] | None:
        keys = [*self._held]
        for key in reversed(keys):
            if key[0] == owner:
                return key
        return keys[-1] if keys else None

    def of(self, owner: object) -> _H | None:
        """Return the unreleased acquisition of `owner`, or else the newest one, since any owner may release a lock."""
        while (key := self._find(owner)) is not None:
            if (hold := self._held.get(key)) is not None:  # None: another thread has just released it
                return hold
        return None

    def latest(self, owner: object) -> _H | None:
        """Return the same as `of`; or, if nothing is held, the latest acquisition, released or not."""
        return self.of(owner) or self._latest

    def take(self, owner: object) -> _H | None:
        """Remove the acquisition that `of` returns, and return it, for its release."""
        while (key := self._find(owner)) is not None:
            if (hold := self._held.pop(key, None)) is not None:
                return hold
        return None

    def is_held(self) -> bool:
        """Return whether any acquisition is still valid, as far as this process knows."""
        return any(not hold.is_lost() for hold in [*self._held.values()])

    def __repr__(self) -> str:
        if (hold := self.of(None)) is None:
            return "not held"
        return f"token={hold.token}{', lost' if hold.is_lost() else ''}"


def checked_ttl(ttl: float | timedelta, name: str = "ttl") -> float:
    """Return `ttl` as a float; raise `ConfigError` if it is not a valid number of seconds."""
    if (number := seconds(name, ttl)) >= 3e9:
        raise refused(name, ttl, "less than 3e9 seconds")
    return number


def checked_key_ttl(ttl: float | timedelta | None) -> float | None:
    """Return the seconds after which a key expires, or None for never; raise `ConfigError` if `ttl` is not valid."""
    if ttl is None or ttl == inf:
        return None
    if isinstance(ttl, bool):
        raise refused("ttl", ttl, "a number of seconds or a timedelta")
    return checked_ttl(ttl)


def lock_timeout(timeout: float | timedelta | None, *, blocking: bool) -> float | None:
    """Return the seconds to wait for a lock, from the arguments of `acquire`; None: no limit."""
    # The value -1 and the message below are those of `threading.Lock.acquire`.
    if timeout is None or timeout == -1:
        return None if blocking else 0.0
    if not blocking:
        raise ValueError("can't specify a timeout for a non-blocking call")
    return seconds("timeout", timeout, or_zero=True)


def shown(name: Key) -> str:
    """Return a lock's name as it appears in messages."""
    return repr(name if isinstance(name, str) else name.decode(errors="backslashreplace"))


def lost_error(name: Key, token: int) -> LockLostError:
    """Return the exception for a holder that has lost its lock."""
    return LockLostError(
        f"{shown(name)} was lost while it was held: others may have held it since", token=token
    )


def timeout_error(name: Key, timeout: float, trouble: str | None) -> LockTimeoutError:
    """Return the exception for a timeout; `trouble` says why no member answers, None if one does."""
    if trouble is not None:
        return LockTimeoutError(f"{shown(name)} could not be acquired within {timeout:g} seconds: {trouble}")
    return LockTimeoutError(f"{shown(name)} was held by another for {timeout:g} seconds")
