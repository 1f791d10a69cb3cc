"""The holders and waiters of locks: the labels that clients write into the keys of locks, and how to list these keys."""

from __future__ import annotations

import os
import re
import socket
import time
from collections import Counter
from collections.abc import Collection
from typing import NamedTuple

from coterie._cluster.client.values import Entry, LockInfo, LockKind

#: The prefix of all lock keys. See `src/core/store/contenders.rs` for their layout and for how the holder is chosen.
QUEUES_PREFIX = b"\0queue/"
#: Each `client.lease()` holds a lock whose name has this prefix.
LEASES = b"coterie/lease/"
#: This prefix and a lease's id in hexadecimal are the key of that lease's label. See `src/net/client/labels.rs`.
LEASE_LABELS = b"%sreader/%slabel\0" % (QUEUES_PREFIX, LEASES)
#: The lock kinds that keys name. Each has the `kind` that `LockInfo` reports, and the lock kinds that block it.
LOCK_KINDS: dict[str, tuple[LockKind, tuple[str, ...]]] = {
    "lock": ("lock", ("lock", "any")),
    "any": ("lock", ("lock", "election", "any")),
    "election": ("election", ("election", "any")),
    "reader": ("reader", ("writer",)),
    "writer": ("writer", ("reader", "writer")),
    "permit": ("semaphore", ("permit",)),
}
# A name may contain zero bytes, so the pattern treats the last zero byte as the end of the name.
_CONTENDER_KEY = re.compile(b"%s(%s)/(.*)\0" % (QUEUES_PREFIX, "|".join(LOCK_KINDS).encode()), re.DOTALL)
_LABEL = re.compile(rb"(\d{1,10}\.\d+) (\d{1,10}) (.*)")


class Labels:
    """Creates the labels of one client's lock requests. A label contains the time, the process id and the host."""

    def __init__(self) -> None:
        self._host = os.fsencode(socket.gethostname())

    def new(self) -> bytes:
        """Return the value for a request that is sent now."""
        return b"%.3f %d %s" % (time.time(), os.getpid(), self._host)


class Label(NamedTuple):
    """The process that has written a key, and when it did so, in seconds since 1970."""

    host: str
    pid: int
    since: float


def read_label(value: bytes) -> Label | None:
    """Return the label that `Labels` has created; None for any other value."""
    match = _LABEL.fullmatch(value)
    return None if match is None else Label(os.fsdecode(match[3]), int(match[2]), float(match[1]))


def labeled(info: LockInfo, lease_label: bytes) -> LockInfo:
    """Add the host and the process from the label of the client's lease. Its time may be that of an earlier request."""
    label = read_label(lease_label)
    return info if label is None else info._replace(host=label.host, pid=label.pid)


def lock_infos(entries: Collection[Entry], prefix: bytes = b"") -> list[LockInfo]:
    """Return the holders and waiters of the locks whose names begin with `prefix`, by name and then by age."""
    lease_labels = {entry.lease: entry.value for entry in entries if entry.key.startswith(LEASE_LABELS)}
    contenders = sorted(
        (match[2], entry.create_revision, match[1].decode(), entry)
        for entry in entries
        if (match := _CONTENDER_KEY.match(entry.key)) and match[2].startswith(prefix)
    )
    infos = []
    older = Counter[tuple[bytes, str]]()
    for name, token, lock_kind, entry in contenders:
        kind, blockers = LOCK_KINDS[lock_kind]
        permits = int(entry.value) if lock_kind == "permit" else 1
        holds = sum(older[name, blocker] for blocker in blockers) < permits
        older[name, lock_kind] += 1
        info = LockInfo(name, kind, holds, token, None, None, None, entry.key)
        if kind != "election" and (label := read_label(entry.value)):
            info = info._replace(host=label.host, pid=label.pid, since=label.since)
        else:
            info = labeled(info, lease_labels.get(entry.lease, b""))
        if not name.startswith(LEASES):
            infos.append(info)
    return infos
