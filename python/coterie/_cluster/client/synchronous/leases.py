"""Keys that vanish with their owner."""

from __future__ import annotations

import os
import uuid
from typing import Self

from coterie._base.exports import public
from coterie._cluster.client.arguments import request_timeout
from coterie._cluster.client.holds import checked_ttl, lost_error
from coterie._cluster.client.synchronous.locks import Lost
from coterie._cluster.client.threads import ClientCore, ClientHold
from coterie._cluster.client.values import Key, Value
from coterie.exceptions import RequestError, StoppedError, UnavailableError

NO_LEASES = "keys that vanish with their owner exist only in Coterie's members and in etcd: connect to coterie:// or etcd://"


@public("coterie.client")
class KeyLease:
    """Sets keys that vanish with this process, as ZooKeeper's ephemeral nodes do. Made by `coterie.client.Client.lease`.

    The keys are deleted when the lease is released, when the client is closed, or when the process dies: the
    cluster notices that within milliseconds, or after `ttl` if the machine has lost its power or its network.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     with client.lease(10) as lease:
    ...         _ = lease.put("hosts/a", "up")
    ...         print(client.kv.get("hosts/a"))
    ...     print(client.kv.get("hosts/a"))
    b'up'
    None
    """

    def __init__(self, core: ClientCore, name: str, hold: ClientHold, timeout: float) -> None:
        self._core, self._name, self._hold, self._timeout = core, name, hold, timeout
        # The revisions in which this lease has set its keys. A key that somebody else has set since is not ours.
        # None: the answer has not come, but the key is ours whatever its revision is.
        self._revisions: dict[Key, int | None] = {}
        self._process = os.getpid()

    @property
    def lost(self) -> Lost:
        """An event that is set when the lease is lost, and with it the keys; see `Lock.lost`."""
        return Lost(self._hold)

    def put(self, key: Key, value: Value, *, timeout: float | None = None) -> int:
        """Set a key until the lease ends, and return the revision of this change.

        Raises
        ------
        LockLostError
            If the lease is lost. Open another one to set the keys again.
        StoppedError
            In a forked child: the lease stays with the parent.
        """
        self._check_process()
        if self._hold.is_lost():
            raise lost_error(self._name, self._hold.token)
        wait = request_timeout(timeout, self._timeout)
        try:
            revision: int = self._core.put(key, value, self._hold.lease, wait)
        except RequestError as error:
            # The next renewal would have reported it.
            if "the lease does not exist" in str(error):
                raise lost_error(self._name, self._hold.token) from None
            raise
        self._revisions[key] = revision
        return revision

    def _put_unique(self, key: Key, value: Value) -> int:
        """Set a key that nobody else sets. `release` deletes it even if this call fails or is interrupted."""
        self._revisions[key] = None
        return self.put(key, value)

    def release(self) -> None:
        """Delete the keys, except those that somebody else has set since."""
        self._check_process()
        # Releasing the lock does not delete the keys: the cluster's lease lives on, and may serve other
        # locks.
        for key, revision in [*self._revisions.items()]:
            if revision is None:
                self._core.delete(key, False, self._timeout)
            else:
                self._core.compare_and_swap(key, None, revision, None, self._timeout)
            # Only now, so that a release that has failed can be repeated.
            self._revisions.pop(key, None)
        self._hold.release(self._timeout)

    def _check_process(self) -> None:
        if self._process != os.getpid():
            raise StoppedError(
                "this lease belongs to the process that this one was forked from; open another one"
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def __repr__(self) -> str:
        state = "lost" if self._hold.is_lost() else f"{len(self._revisions)} keys"
        return f"<{type(self).__name__}: {state}>"


def open_lease(core: ClientCore, ttl: float, timeout: float, *, outlasts_outages: bool = False) -> KeyLease:
    """Return a new lease. Unless it outlasts outages, it is given up as soon as the members may have ended it."""
    # The lock keeps the lease alive, and tells when it is lost. Nobody else uses its name.
    name = f"coterie/lease/{uuid.uuid4().hex}"
    purpose = "lease" if outlasts_outages else "lock"
    hold = core.acquire(name, b"", checked_ttl(ttl), timeout, timeout, purpose=purpose)
    if hold is None:
        raise UnavailableError(
            f"no lease within {timeout:g} seconds: {core.trouble() or 'the cluster is slow'}"
        )
    if not hold.lease:
        hold.release(timeout)
        raise RequestError(NO_LEASES)
    return KeyLease(core, name, hold, timeout)
