"""Lists the locks, queues, services and keys of a store, within limits on requests and time. Decodes no stored object."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable
from typing import Any
from urllib.parse import quote, unquote_to_bytes

from coterie._cluster.client.cores import Core
from coterie._cluster.client.holders import LEASES, LOCK_KINDS, QUEUES_PREFIX, lock_infos
from coterie._cluster.client.keys import RECIPES, prefix_end
from coterie._cluster.client.keyvalue_sync import KeyValue
from coterie._cluster.client.rules import ROLES_KEY
from coterie._cluster.client.values import Entry
from coterie._cluster.recipes.queues.backlog import Layout, task_of
from coterie._cluster.recipes.queues.survey import Consumer, QueueSurvey, oldest_due_age
from coterie.exceptions import AuthError

#: A JSON object for the page.
Row = dict[str, Any]

# The limits: rows per table, examples per row, clients read per lock, and bytes shown per name.
ROWS = 50
_EXAMPLES = 8
_CLIENTS = 1000
_SHOWN = 200
# The longest key that may be part of a URL, in bytes.
_LINKED = 8192
# Seconds that the search for the oldest due item of one queue may take, in a store that has no index.
_SEARCH_MAX = 0.5
# The readers and the writers of a read-write lock share one row.
_KINDS = {"reader": "read-write lock", "writer": "read-write lock"}


class Contents:
    """Reads the tables of the page, as far as the client's role allows.

    `requests` counts the reads, and `commands` the requests that the members count as writes.
    """

    def __init__(self, core: Core, timeout: float) -> None:
        self._core = core
        self._timeout = timeout
        self._kv = KeyValue(core, timeout)
        self.requests = 0
        self.commands = 0

    def locks(self, search: bytes) -> Row:
        """Return the locks, semaphores and elections whose names begin with `search`."""
        lock_kinds: dict[bytes, list[str]] = {}
        for lock_kind in LOCK_KINDS:
            kind_prefix = b"%s%s/" % (QUEUES_PREFIX, lock_kind.encode())

            def group(key: bytes, kind_prefix: bytes = kind_prefix) -> bytes:
                return (
                    kind_prefix + LEASES
                    if key.startswith(kind_prefix + LEASES)
                    else key[: key.rindex(b"\0") + 1]
                )

            for prefix in self._groups(kind_prefix + search, group, limit=ROWS + 2):
                if prefix != kind_prefix + LEASES:
                    lock_kinds.setdefault(prefix[len(kind_prefix) : -1], []).append(lock_kind)
        rows = [row for name in sorted(lock_kinds)[:ROWS] for row in self._lock(name, lock_kinds[name])]
        return {"rows": rows, "more": len(lock_kinds) > ROWS}

    def queues(self, search: bytes) -> Row:
        """Return the queues whose names begin with `search`, and the first workers of these queues."""
        parts = {"backlog": b"live/item/", "consumers": b"live/consumer/", "failures": b"failed/"}
        workers: list[Row] = []

        def describe(prefix: bytes) -> Row:
            row: Row = {it: self._count(prefix + parts[it]) for it in parts} | {"age": None}
            if in_lines := self._count(prefix + b"live+/item/"):
                row["backlog"] = (row["backlog"] or 0) + in_lines
            name = unquote_to_bytes(prefix.split(b"/")[2])
            survey = QueueSurvey(self._core, Layout(name.decode(errors="replace")), self._timeout)
            # The role may not allow the reads, and a program may have stored something else under these keys.
            with contextlib.suppress(AuthError, ValueError, LookupError, TypeError):
                consumers = survey.consumers[: ROWS + 1 - len(workers)]
                workers.extend({"queue": shown(name), **_worker(survey, it)} for it in consumers)
                row["age"] = oldest_due_age(survey.count_tasks(_SEARCH_MAX))
            self.requests += survey.reads
            self.commands += survey.commands
            return row

        queues = self._recipes("queue", search, describe)
        return queues | {"workers": {"rows": workers[:ROWS], "more": len(workers) > ROWS}}

    def services(self, search: bytes) -> Row:
        """Return the services whose names begin with `search`."""

        def describe(prefix: bytes) -> Row:
            addresses = sorted(shown(entry.value) for entry in self._range(prefix, limit=_EXAMPLES))
            return {"addresses": addresses, "count": self._count(prefix)}

        return self._recipes("service", search, describe)

    def keys(self, prefix: bytes, start: bytes) -> Row:
        """Return the keys below `prefix` from `start` on. Keys that are equal up to the next slash share a row."""
        group = functools.partial(_through_slash, offset=len(prefix))
        if prefix or start >= RECIPES:
            groups = self._groups(prefix, group, start)
        else:  # a range includes the keys of recipes only if it starts among them
            groups = self._groups(prefix, group, start, end=RECIPES) | self._groups(prefix, group, RECIPES)
        rows = []
        for key, entry in [*groups.items()][:ROWS]:
            row: Row = {"name": shown(key[len(prefix) :] or key)}
            if key == prefix or not key.endswith(b"/"):
                rows.append(row | {"revision": entry.mod_revision})
            else:
                rows.append(row | {"count": self._count(key), "prefix": len(key) < _LINKED and key.hex()})
        path = [shown(part) for part in prefix.split(b"/")[:-1]]
        following = [*groups][ROWS][:_LINKED].hex() if len(groups) > ROWS else None
        return {"rows": rows, "path": path, "prefix": prefix.hex(), "start": start.hex(), "next": following}

    def is_restricted(self) -> bool:
        """Return whether roles may hide something from this client. Only administrators may read the roles."""
        self.requests += 1
        try:
            self._kv.entry(ROLES_KEY)
        except AuthError:
            return True
        return False

    def _lock(self, name: bytes, lock_kinds: list[str]) -> list[Row]:
        """Return a row for each kind of lock with this name."""
        contenders: dict[bytes, Entry] = {}
        for lock_kind in lock_kinds:
            prefix = b"%s%s/%s\0" % (QUEUES_PREFIX, lock_kind.encode(), name)
            # The values of an election may be large, and only the leader's is shown.
            entries = self._range(prefix, limit=_CLIENTS + 1, keys_only=lock_kind == "election")
            if len(entries) > _CLIENTS:  # the holder is unknown, because it may be among the unread entries
                kind = _KINDS.get(lock_kind, LOCK_KINDS[lock_kind][0])
                waiting = self._count(prefix)
                return [{"name": shown(name), "kind": kind, "holders": [], "waiters": [], "waiting": waiting}]
            contenders |= {entry.key: entry for entry in entries}
        rows: dict[str, Row] = {}
        # Compare the name exactly, because a longer name that contains the separator also matches the prefix.
        for info in (it for it in lock_infos(contenders.values()) if it.name == name):
            kind = _KINDS.get(info.kind, info.kind)
            empty: Row = {"name": shown(name), "kind": kind, "holders": [], "waiters": []}
            row = rows.setdefault(kind, empty | {"holding": 0, "waiting": 0})
            row["holding" if info.holds else "waiting"] += 1
            listed = row["holders" if info.holds else "waiters"]
            if len(listed) < _EXAMPLES:
                label: str = info.kind if info.kind in _KINDS else ""
                if kind == "election" and info.holds:
                    label = "".join(shown(it.value) for it in self._range(info.key, limit=1))
                client = {"label": label, "token": info.token, "lease": f"{contenders[info.key].lease:x}"}
                host = info.host and shown(os.fsencode(info.host))
                listed.append(client | {"host": host, "pid": info.pid, "since": info.since})
        return [*rows.values()]

    def _recipes(self, kind: str, search: bytes, describe: Callable[[bytes], Row]) -> Row:
        """Return a table of queues or services. `describe` gets the key prefix of each, and returns its columns."""
        kind_prefix = f"coterie/{kind}/".encode()
        prefixes = self._groups(
            kind_prefix + quote(search, safe="").encode(), lambda it: _through_slash(it, len(kind_prefix))
        )
        rows = [
            {"name": shown(unquote_to_bytes(it[len(kind_prefix) :].rstrip(b"/"))), **describe(it)}
            for it in [*prefixes][:ROWS]
        ]
        return {"rows": rows, "more": len(prefixes) > ROWS}

    def _groups(
        self,
        prefix: bytes,
        group: Callable[[bytes], bytes],
        start: bytes = b"",
        limit: int = ROWS + 1,
        end: bytes | None = None,
    ) -> dict[bytes, Entry]:
        """Return the first groups of keys, each with its first entry.

        A group is either a single key, or a prefix whose remaining keys are skipped.
        """
        groups: dict[bytes, Entry] = {}
        while len(groups) < limit:
            entries = self._range(prefix, start=start or None, end=end, limit=limit, keys_only=True)
            for entry in entries:
                groups.setdefault(group(entry.key), entry)
            if len(entries) < limit:
                break
            # Continue after the last group. A prefix group ends with its separator, so `prefix_end` is never None.
            last = group(entries[-1].key)
            start = last + b"\0" if last == entries[-1].key else prefix_end(last) or b""
        return groups

    def _range(
        self,
        prefix: bytes,
        *,
        limit: int,
        start: bytes | None = None,
        end: bytes | None = None,
        keys_only: bool = False,
    ) -> list[Entry]:
        self.requests += 1
        try:
            return self._kv.range(prefix, start=start, end=end, limit=limit, keys_only=keys_only)
        except AuthError:  # the client's role may not read any key in this range
            return []

    def _count(self, prefix: bytes) -> int | None:
        self.requests += 1
        try:
            return self._kv.count(prefix)
        except AuthError:
            return None


def _worker(survey: QueueSurvey, consumer: Consumer) -> Row:
    """Return a consumer with its first items. Of their values, only the name of a job's task is shown."""
    row: Row = {"id": shown(consumer.id.encode()), "running": None, "jobs": []}
    if (label := consumer.label) is not None:
        row |= label._asdict() | {"host": shown(os.fsencode(label.host))}
    if survey.held is not None:
        keys = survey.held[consumer.id]
        row["running"] = len(keys)
        for item in map(survey.item, keys[:_EXAMPLES]):
            if item is not None and item.consumer == consumer.id:
                name = shown(task_of(item.value).encode(errors="backslashreplace"))
                row["jobs"].append({"id": shown(item.name), "task": name, "try": item.tries})
    return row


def shown(data: bytes) -> str:
    """Return the beginning of a name or a value as text, with escapes for unprintable characters."""
    text = data[:_SHOWN].decode(errors="backslashreplace")
    return "".join(it if it.isprintable() else ascii(it)[1:-1] for it in text) + "…" * (len(data) > _SHOWN)


def _through_slash(key: bytes, offset: int) -> bytes:
    return key[: key.find(b"/", offset) + 1] or key
