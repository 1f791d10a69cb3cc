"""The base class of backends, which are the client cores for etcd, Redis, ZooKeeper and files."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from math import inf
from typing import NoReturn

from coterie._base.system.clocks import now
from coterie._cluster.client.cores import PRESENT, Core, RangeReply, StoppableCore, WatchCore
from coterie._cluster.client.keys import (
    encoded,
    key_range as key_range,  # noqa: PLC0414 - the backends import it from here
)
from coterie._cluster.client.values import Key, RawEvent, Value
from coterie.exceptions import RequestError, UnavailableError

#: A caller that is waiting for a lock checks at this interval, in seconds, whether it should stop.
STOP_EVERY = 0.5
#: The name of a feature that most backends refuse.
EXPIRING_KEYS = "keys that expire"
# Seconds between two polls for the leader of a watched election.
_POLL_INTERVAL = 0.1


def should_stop(until: float, stop: threading.Event | None) -> bool:
    """Return whether a caller must stop waiting for a lock: its deadline has passed, or `stop` is set."""
    return now() >= until or (stop is not None and stop.is_set())


def next_wait(until: float, stop: threading.Event | None) -> float:
    """Return how many seconds a caller may wait before it checks `should_stop` again."""
    return max(0.0, min(until - now(), inf if stop is None else STOP_EVERY))


def covered(key: Key, *, prefix: bool) -> tuple[bytes, bytes | None]:
    """Return the range that consists of one key, or of all keys with a prefix."""
    return key_range(key, encoded(key) + b"\0", prefix=prefix)


def is_within(key: bytes, low: bytes, high: bytes | None) -> bool:
    """Return whether a key is in a range."""
    return low <= key and (high is None or key < high)


def value_bytes(value: object) -> bytes:
    """Return a value as bytes. Text is encoded as UTF-8."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise TypeError(
        f"a value must be bytes or str, not {type(value).__name__}; encode it first, for example with json.dumps"
    )


class Backend(StoppableCore):
    """The base class of backends. The requests that a backend does not implement raise `RequestError`."""

    #: The backend's name and the features that it supports, as shown in messages.
    product = ""
    serves = "locks and elections"
    _closed = False
    # Why no server answered the last request; None if one did.
    _trouble: str | None = None

    def is_closed(self) -> bool:
        return self._closed

    def close(self) -> None:
        self._closed = True

    def trouble(self) -> str | None:
        return self._trouble

    def watch_queue(self, name: Key, _start: int | None, /) -> WatchCore:
        return LeaderWatch(self, name)

    def range(self, *arguments: object) -> RangeReply:
        """Answer only the request for the current revision, which is always 0 in a backend without keys."""
        if arguments[:-1] != PRESENT:
            self.refuse("range")
        return [], False, 0, 0

    def put_expiring(self, _key: Key, _value: Value, _ttl: float, _timeout: float, /) -> int:
        self.refuse(EXPIRING_KEYS)

    def time_to_live(self, _key: Key, _timeout: float, /) -> float | None:
        self.refuse(EXPIRING_KEYS)

    def expire(self, _key: Key, _ttl: float | None, _timeout: float, /) -> bool:
        self.refuse(EXPIRING_KEYS)

    def elects(self, lock_kind: str) -> bool:
        """Return True if `lock_kind` is an election and False if it is a lock. Refuse any other kind."""
        if lock_kind == "lease":
            self.refuse("leases that outlast outages")
        if lock_kind not in ("lock", "election"):
            self.refuse("read-write locks and semaphores")
        return lock_kind == "election"

    def refuse(self, feature: str) -> NoReturn:
        """Raise an exception that names an unsupported feature."""
        raise RequestError(
            f"{self.product} supports {self.serves}, but not {feature}: for that, connect to local:DIRECTORY "
            "on one machine, or start members with `coterie member` and connect to coterie://"
        )


def _refusal(request: str) -> Callable[..., None]:
    return lambda backend, *_: backend.refuse(request.replace("_", " "))


# Give `Backend` a default for each `Core` method that it lacks. The default refuses the request.
for _request in vars(Core).keys() - vars(Backend).keys():
    if not _request.startswith("_"):
        setattr(Backend, _request, _refusal(_request))


class BackendWatch:
    """The base class of the backends' watches, which implement `WatchCore`."""

    _closed = False

    def begun(self) -> None:
        """Return at once: the watch begins when it is created."""

    def close(self) -> None:
        self._closed = True


class LeaderWatch(BackendWatch):
    """A watch that polls for the leader, because backends do not report that a holder has expired or died."""

    next_revision = None
    _timeout = 5.0

    def __init__(self, backend: Backend, name: Key) -> None:
        self._backend = backend
        self._name = name
        self._seen = backend.holder(name, self._timeout)

    def next(self, timeout: float | None) -> list[RawEvent] | None:
        until = inf if timeout is None else now() + timeout
        while not self._closed and not self._backend.is_closed():
            try:
                holder = self._backend.holder(self._name, self._timeout)
            except UnavailableError:  # the backend reports an outage in the log
                holder = self._seen
            if holder != self._seen:
                self._seen = holder
                return [(holder is not None, holder or (encoded(self._name), b"", 0, 0, 0, 0), None)]
            if now() >= until:
                return []
            time.sleep(min(_POLL_INTERVAL, max(0.0, until - now())))
        return None
