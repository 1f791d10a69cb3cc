"""Locks and elections in etcd, with the same keys as etcd's own clients, so that both exclude each other.

To acquire a lock, a client creates the key `name/lease`. It holds the lock as soon as no older key of this
form exists. The revision that created the key is the fencing token. When the client's process no longer
renews the lease, etcd lets the lease expire and deletes the key.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from math import ceil

from coterie._base.system.clocks import now
from coterie._cluster.backends.claims import Queues, Ticket
from coterie._cluster.backends.core import next_wait, should_stop
from coterie._cluster.backends.etcd.expiry import EtcdExpiringKeys
from coterie._cluster.backends.etcd.lock_keys import Range, gaps, key_question, marked_lease, no_leases
from coterie._cluster.backends.etcd.server import Json, text_of
from coterie._cluster.backends.etcd.statuses import LeaseExistsError, LeaseNotFoundError
from coterie._cluster.backends.etcd.watch import decode_entry
from coterie._cluster.backends.renewals import CLOSE_TIMEOUT, DRIFT, RenewedHold
from coterie._cluster.client.keys import encoded
from coterie._cluster.client.values import Entry, Key, RawEntry
from coterie.exceptions import CompactedError, CoterieError, StoppedError, UnavailableError

# Seconds after which a waiter rereads the queue, in case the server has lost the watch's events.
_POLL_INTERVAL = 10.0
# How many of the newest keys under a lock's name are listed at first. The gaps between them must fit into a transaction.
_NEWEST = 100


class _Lease:
    """A lease in etcd, which expires unless it is renewed. Successive locks with an equal ttl reuse leases."""

    def __init__(self, id: int, wanted: int, ttl: float, until: float) -> None:
        # `wanted` is the requested time to live, `ttl` the granted one, and `until` the time of expiry.
        self.id = id
        self.wanted = wanted
        self.ttl = ttl
        self.until = until
        # Whether a request with this lease was retried. If so, a delayed duplicate could still create a key.
        self.is_doubtful = False


class _EtcdHold(RenewedHold):
    """A waiter in a lock's queue, or its holder, as long as its lease is renewed."""

    core: EtcdCore

    def __init__(self, core: EtcdCore, lease: _Lease, key: bytes, token: int, asked: float) -> None:
        super().__init__(core, key, token, lease.ttl, asked)
        self._lease = lease
        self.lease = lease.id
        # A reused lease has less time left than a new one, so it must be renewed sooner.
        self.holds_until(lease.until)
        self.renew_at = min(self.renew_at, lease.until - lease.ttl * 2 / 3)

    def renew(self, timeout: float) -> None:
        asked = now()
        etcd = self.core
        response = etcd.request("lease/keepalive", {"ID": str(self.lease)}, timeout)
        is_alive = int(response["result"].get("TTL", 0)) > 0
        # Check the key as well, because someone may have deleted it, or detached it from the lease by `put` or `expire`.
        entry = etcd.entry(self.key, None, timeout) if is_alive else None
        self.renewed(asked, held=entry is not None and Entry(*entry).lease == self.lease)
        self._lease.until = asked + self.ttl * (1 - DRIFT)

    def free(self, timeout: float) -> bool:
        name = text_of(self.key)
        # Compare the create revision. Otherwise a delayed duplicate of this request could delete a later
        # waiter that has the same lease and key.
        same = {"key": name, "target": "CREATE", "result": "EQUAL", "create_revision": str(self.token)}
        question = {"compare": [same], "success": [{"request_delete_range": {"key": name}}]}
        freed = bool(self.core.request("kv/txn", question, timeout).get("succeeded", False))
        # Reuse the lease only if the key is known to be gone, because the next lock with this lease could have the same
        # key.
        self._lease.is_doubtful = self._lease.is_doubtful or not freed
        self.core.reuse(self._lease)
        return freed


class _EtcdTicket(Ticket):
    """A claim to join a queue. The waiter's key contains the lease id, so a retry finds the same key."""

    core: EtcdCore
    _lease: _Lease | None = None

    def take(self, timeout: float) -> tuple[RenewedHold, list[Entry] | None]:
        until = now() + timeout
        if self._lease is not None and self._lease.until <= now():
            # Revoke the old lease, because its key would block the new waiter until etcd notices that the lease has
            # expired.
            self.core.cleanups.add(functools.partial(self.core.revoke, self._lease.id))
            self._lease = None
        while True:
            if self._lease is None:
                self._lease = self.core.lend(self.ttl, max(0.0, until - now()))
            try:
                taken = self.core.enqueue(self.queue, self.value, self._lease, until - now())
            except LeaseNotFoundError as error:
                self._lease = None  # the lease expired in an outage, or etcd has lost its data
                if now() >= until:
                    raise UnavailableError(f"the lease expired while etcd did not answer: {error}") from error
            else:
                self._lease = None
                return taken

    def drop(self, timeout: float) -> None:
        if self._lease is not None:
            self.core.revoke(self._lease.id, timeout)
            self._lease = None


class EtcdCore(EtcdExpiringKeys, Queues):
    """The core of a client for etcd."""

    def __init__(self, url: str, timeout: float, tls: object) -> None:
        super().__init__(url, timeout, tls)
        self._leasing = threading.Lock()
        self._free_leases = list[_Lease]()

    def _claim(self, name: bytes, value: bytes, ttl: float, *, elects: bool) -> Ticket:  # noqa: ARG002 - elections are locks
        return _EtcdTicket(self, name, value, ttl)

    def holder(self, name: Key, timeout: float) -> RawEntry | None:
        while waiters := self.waiters(encoded(name), timeout):
            # The listing has no values. The first waiter stays the first for as long as its key exists.
            entry = self.entry(waiters[0].key, None, timeout)
            if entry is not None and Entry(*entry).create_revision == waiters[0].create_revision:
                return entry
        return None

    def lend(self, ttl: float, timeout: float) -> _Lease:
        """Return an unused lease for this `ttl` with at least half of its time left, or a new one."""
        # Leases in etcd last whole seconds.
        wanted = ceil(ttl)
        asked = now()
        with self._leasing:
            for lease in self._free_leases:
                if lease.wanted == wanted and lease.until - asked > lease.ttl / 2:
                    self._free_leases.remove(lease)
                    return lease
        while True:
            # The id may be in use by chance, or by an attempt whose response was lost.
            with contextlib.suppress(LeaseExistsError):
                response = self.request(
                    "lease/grant", {"ID": str(marked_lease()), "TTL": str(wanted)}, timeout
                )
                break
        granted = float(response["TTL"])
        # The server may grant a longer TTL than was requested. The expiry is counted from when the request was sent,
        # which is no later than when the server starts counting.
        return _Lease(int(response["ID"]), wanted, granted, asked + granted * (1 - DRIFT))

    def reuse(self, lease: _Lease) -> None:
        """Keep a lease that is no longer used, for the next lock."""
        if lease.is_doubtful:
            self.cleanups.add(functools.partial(self.revoke, lease.id), lease.until)
            return
        with self._leasing:
            self._free_leases = [*(free for free in self._free_leases if free.until > now()), lease]

    def waiters(self, queue: bytes, timeout: float) -> list[Entry]:
        return self._waiters(queue, self.request("kv/range", _newest_keys(queue), timeout), timeout)

    def _waiters(self, queue: bytes, newest: Json, timeout: float) -> list[Entry]:
        """Return the holder of a lock and the waiting clients in order, given the response to `_newest_keys`."""
        keys = _queue_range(queue)
        entries = [entry for each in newest.get("kvs", []) if (entry := Entry(*decode_entry(each))).lease]
        # The range may have any number of the user's keys. List them only if one of them could be an older waiter.
        if newest.get("more", False):
            question = {"compare": [*map(no_leases, gaps(keys, entries))]}
            if not self.request("kv/txn", question, timeout).get("succeeded", False):
                entries = self._leased(keys, timeout)
        # The range also has the keys of locks whose names begin with this name and a slash.
        waiters = [entry for entry in entries if entry.key == queue + b"/%x" % entry.lease]
        return sorted(waiters, key=lambda entry: entry.create_revision)

    def enqueue(
        self, queue: bytes, value: bytes, lease: _Lease, timeout: float
    ) -> tuple[_EtcdHold, list[Entry]]:
        """Join a queue, and return the new waiter and the list of all waiters."""
        asked = now()
        key = queue + b"/%x" % lease.id
        listing = {"request_range": _newest_keys(queue)}
        put = {"request_put": {"key": text_of(key), "value": text_of(value), "lease": str(lease.id)}}
        # Retrying after a lost response is safe: the retry finds the key that the first attempt created.
        absent = {"key": text_of(key), "target": "CREATE", "result": "EQUAL", "create_revision": "0"}
        question = {"compare": [absent], "success": [put, listing], "failure": [listing]}
        troubles = self.troubles
        try:
            response = self.request("kv/txn", question, timeout)
        finally:
            # Other threads' unanswered requests also increase `troubles`. At worst, we then fail to reuse the lease.
            lease.is_doubtful = lease.is_doubtful or troubles != self.troubles
        waiters = self._waiters(queue, response["responses"][-1]["response_range"], timeout)
        if (token := next((entry.create_revision for entry in waiters if entry.key == key), None)) is None:
            raise LeaseNotFoundError("the waiter's key was deleted while its queue was read")
        waiter = _EtcdHold(self, lease, key, token, asked)
        self.renewals.add(waiter)
        return waiter, waiters

    def await_change(self, waiter: Entry, until: float, stop: threading.Event | None) -> None:
        # Watch from the revision after the one that was read, so that a deletion since that read is not missed.
        watch = self.watch(waiter.key, False, waiter.mod_revision + 1, False)
        until = min(until, now() + _POLL_INTERVAL)
        # After an error, return so that the queue is reread. The deletion event may have been compacted or lost.
        with contextlib.closing(watch), contextlib.suppress(CompactedError, StoppedError):
            while not (should_stop(until, stop) or self.is_closed()):
                # Only a deletion ends the wait. A put just means that the key's owner has set it again.
                if not all(is_put for is_put, _, _ in watch.next(next_wait(until, stop)) or ()):
                    return

    def close(self) -> None:
        self.renewals.release_all()
        # Give up at the first error. The other leases expire by themselves, and waiting for each would delay closing.
        with contextlib.suppress(CoterieError):
            for lease in self._free_leases:
                self.revoke(lease.id, CLOSE_TIMEOUT)
        super().close()


def _queue_range(name: bytes) -> Range:
    # A lease in hexadecimal begins with one of the characters from "-" to "f". Other programs may choose negative ids.
    return name + b"/-", name + b"/g"


def _newest_keys(name: bytes) -> Json:
    """Return the request for the newest keys that may be in a lock's queue, without their values."""
    options = {"keys_only": True, "sort_target": "CREATE", "sort_order": "DESCEND", "limit": _NEWEST}
    return key_question(*_queue_range(name)) | options
