"""Collects the data for the page. The cluster is asked only when a page asks, and pages share the answers."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from coterie._cluster.connect.urls import member_addresses
from coterie._cluster.member.dialer import Dialer
from coterie._cluster.operations.dashboard.contents import Contents, Row
from coterie._cluster.operations.doctor import diagnose
from coterie._cluster.operations.examination import REFUSALS, Facts, gather
from coterie.exceptions import AuthError, CoterieError

# In seconds: the minimum and maximum time to cache a result, and the time span of the charts.
_REUSE = 1.0
_REUSE_MAX = 30.0
_HISTORY = 600
# Cache a table for `_REST` times the duration of its query. Queries can be slow: members count keys one by one.
_REST = 20


class _Table(NamedTuple):
    """A table of the page: a method of `Contents`, and its arguments."""

    method: Callable[..., Row]
    arguments: tuple[bytes, ...]


class Overview:
    """The state of the cluster at `url`. Raises `AuthError` if all members refuse the client."""

    def __init__(self, url: str, dialer: Dialer) -> None:
        self._given = member_addresses(url)
        self._dialer = dialer
        self._lock = threading.Lock()
        # The latest `Facts` that had a member list. The page keeps showing that list while all members are down.
        self._known = Facts()
        self._history: deque[Row] = deque(maxlen=_HISTORY)
        # The totals of each member since it started: reads, writes, and the seconds spent on writes.
        self._totals: dict[tuple[int, int], tuple[int, int, float]] = {}
        self._own_reads = 0
        self._own_writes = 0
        self._examined = -math.inf
        # The cached tables, each with the time at which it expires.
        self._tables: dict[_Table, tuple[float, Row]] = {}
        # Once true, it is not asked again, because the members log each refused read.
        self._is_restricted = False
        self._examine()
        refusals = [it.why for it in self._facts.silences.values() if it.fault in REFUSALS]
        if refusals and not self._facts.answers:
            raise AuthError(refusals[0])

    def read(self, search: bytes = b"", prefix: bytes = b"", start: bytes = b"") -> Row:
        """Return all data for the page. `Contents` describes the arguments."""
        wanted = [_Table(it, (search,)) for it in (Contents.locks, Contents.queues, Contents.services)]
        wanted.append(_Table(Contents.keys, (prefix, start)))
        with self._lock:
            if time.monotonic() > self._examined + _REUSE:
                self._examine()
            facts = self._facts
            now = time.monotonic()
            self._tables = {table: kept for table, kept in self._tables.items() if kept[0] > now}
            trouble = self._read_tables([table for table in wanted if table not in self._tables])
            return {
                "cluster": self._dialer.cluster,
                "available": facts.majority_leader is not None,
                "findings": [finding._asdict() for finding in diagnose(facts)],
                "members": self._members(),
                "store": facts.store and {**facts.store._asdict(), "digest": None},
                "quota": min((report["quota"] for report in facts.reports), default=None),
                "history": [it for it in self._history if it["time"] > self._examined - _HISTORY],
                "trouble": trouble,
                "restricted": self._is_restricted,
                **{it.method.__name__: self._tables[it][1] for it in wanted if it in self._tables},
            }

    def _examine(self) -> None:
        # Also ask the members that were discovered earlier, because the given ones may be down.
        addresses = dict.fromkeys([*self._given, *(it.address for it in self._known.members if it.address)])
        facts = gather(_url(addresses), self._dialer)
        facts.earlier_names = {it.address: it.name for it in self._known.members}
        self._facts = facts
        self._known = facts if facts.members else self._known
        now = time.monotonic()
        totals = {}
        for report in facts.reports:
            read = report["latency"]["read"]
            write = report["latency"]["write"]
            totals[report["id"], report["start"]] = sum(read["counts"]), sum(write["counts"]), write["sum"]
        point: Row = {"time": now, "size": facts.store and facts.store.size}
        if both := totals.keys() & self._totals.keys():
            reads, writes, spent = (sum(totals[it][n] - self._totals[it][n] for it in both) for n in range(3))
            point["reads"] = max(reads - self._own_reads, 0) / (now - self._examined)
            point["writes"] = max(writes - self._own_writes, 0) / (now - self._examined)
            point["latency"] = spent / writes if writes > self._own_writes else None
        self._history.append(point)
        # Count the dashboard's own reads, to subtract them from the chart's next point. `gather` read the store's
        # status and the archive's state after it fetched the reports, so the totals do not include those reads yet.
        self._own_reads = 2 * bool(facts.store) + bool(facts.archive)
        self._own_writes = 0
        self._totals = totals
        self._examined = now

    def _members(self) -> list[Row]:
        facts = self._facts
        leader = self._facts.majority_leader
        rows = []
        answers = {answer.id: answer for answer in facts.member_answers}
        committed = max((answer.committed for answer in answers.values()), default=0)
        for member in self._known.members:
            role = "leader" if member == leader else "observer" if member.vote is None else "voter"
            row: Row = {"name": member.name, "address": member.address, "role": role}
            if answer := answers.get(member.id):
                report = answer.report
                lag = committed - answer.applied
                row |= {"term": answer.term, "lag": lag, "follows": answer.leader is not None}
                row |= {it: report.get(it) for it in ("connections", "resident_bytes", "disk_free")}
            rows.append(row)
        return rows

    def _read_tables(self, tables: list[_Table]) -> str | None:
        """Read these tables. Return the reason if reading fails, and otherwise None."""
        if self._facts.majority_leader is None:
            self._tables.clear()
            return "reading needs a leader and a majority"
        if not tables:
            return None
        members = self._facts.member_answers
        url = _url(address for address, answer in self._facts.answers.items() if answer in members)
        try:
            with contextlib.closing(self._dialer.open(url)) as core:
                for table in tables:
                    contents = Contents(core, self._dialer.timeout)
                    began = time.monotonic()
                    rows = table.method(contents, *table.arguments)
                    now = time.monotonic()
                    expires = now + max(_REUSE, min(_REST * (now - began), _REUSE_MAX))
                    self._tables[table] = expires, rows
                    self._own_reads += contents.requests
                    self._own_writes += contents.commands
                if not self._is_restricted:
                    contents = Contents(core, self._dialer.timeout)
                    self._is_restricted = contents.is_restricted()
                    self._own_reads += contents.requests
        except CoterieError as error:
            return str(error)
        return None


def _url(addresses: Iterable[str]) -> str:
    return "coterie://" + ",".join(addresses)
