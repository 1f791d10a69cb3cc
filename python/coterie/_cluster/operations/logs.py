"""Reads the last log records of all members, merged by time."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Generator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from typing import NamedTuple

from coterie._cluster.client.values import members_of
from coterie._cluster.connect.urls import member_addresses
from coterie._cluster.member.dialer import Dialer
from coterie._cluster.member.reports import report
from coterie.exceptions import AuthError, CoterieError, UnavailableError

#: The levels of log records, the least urgent first.
LEVELS = ("debug", "info", "warning", "error")
# Seconds between two requests for new records.
_POLL_INTERVAL = 0.25


class Record(NamedTuple):
    """A log record. Its time is converted to this machine's clock."""

    time: float
    member: str
    level: str
    text: str


def read(url: str, dialer: Dialer, *, follow: bool, warn: Callable[[str], None]) -> Generator[list[Record]]:
    """Yield the records that the members have kept and, with `follow`, batches of new ones without end.

    `warn` is called with a sentence when a member stops or starts to answer, or has discarded unread records.
    """
    with contextlib.closing(_Logs(url, dialer, warn)) as logs:
        records = logs.read(waits_for_all=True)
        silent = set[_Reader]()
        troubles = [reader.trouble for reader in logs.readers.values()]
        may_come_back = follow and all(isinstance(each, UnavailableError) for each in troubles)
        if all(troubles) and not may_come_back:
            # A refusal is more informative than a timeout.
            raise max(filter(None, troubles), key=lambda trouble: isinstance(trouble, AuthError))
        while True:
            yield records
            for reader in logs.readers.values():
                if reader.trouble and reader not in silent:
                    is_away = isinstance(reader.trouble, UnavailableError)
                    why = "it does not answer" if is_away else reader.trouble
                    warn(f"the records of {reader.name} ({reader.address}) are missing: {why}")
                elif reader in silent and not reader.trouble:
                    warn(f"{reader.name} answers again")
            silent = {reader for reader in logs.readers.values() if reader.trouble}
            if not follow:
                return
            time.sleep(_POLL_INTERVAL)
            records = logs.read(waits_for_all=False)


class _Reader:
    """Reads the log of one member, each record once."""

    def __init__(self, address: str, dialer: Dialer, warn: Callable[[str], None]) -> None:
        self.name = address
        self.address = address
        self.core = dialer.open_member(address)
        self._warn = warn
        # Why the member did not answer the last request.
        self.trouble: CoterieError | None = None
        # The names of all members that this member knows, keyed by address.
        self.others: dict[str, str] = {}
        # The member's id, and a number that identifies its current run. Record numbers restart from 0 in each run.
        self._start: tuple[int, int] | None = None
        self._next = 0

    def read(self, timeout: float) -> list[Record]:
        """Return the new records."""
        self.others = {member.address: member.name for member in members_of(self.core.members(timeout))}
        reply = report(self.core, timeout, self._next)
        if reply["records"] is None:
            raise AuthError("only administrators may read the logs, because they name keys and users")
        self.name = reply["name"]
        start = (reply["id"], reply["start"])
        # If the member has restarted, the stale `_next` made us skip the start of its new log. Read again from 0.
        if start != self._start and self._next:
            self._start = start
            self._next = 0
            return self.read(timeout)
        records = reply["records"]
        new = [Record(at - reply["ahead"], self.name, level, text) for _, at, level, text in records]
        if records:
            # Record numbers are consecutive, so a gap means lost records. Do not warn about that on the first read.
            lost = records[-1][0] + 1 - self._next - len(records)
            if lost and self._next:
                self._warn(f"{self.name} has discarded {lost:,} records before they could be read")
            self._start = start
            self._next = records[-1][0] + 1
        return new


class _Logs:
    """The logs of the members in a URL, and of all other members that they name."""

    def __init__(self, url: str, dialer: Dialer, warn: Callable[[str], None]) -> None:
        self._connect = partial(_Reader, dialer=dialer, warn=warn)
        self._timeout = dialer.timeout
        self.readers = {address: self._connect(address) for address in member_addresses(url)}
        self._threads = ThreadPoolExecutor(16)
        self._asked: dict[_Reader, Future[list[Record]]] = {}
        # The address from which each member's log is read, because a member may be reachable at two addresses.
        self._read_at: dict[str, str] = {}

    def read(self, *, waits_for_all: bool) -> list[Record]:
        """Return the new records, in order.

        Without `waits_for_all`, the records of a slow member are left for a later call.
        """
        records = []
        unasked = [reader for reader in self.readers.values() if reader not in self._asked]
        # Each answer may name further members.
        while unasked:
            self._asked |= {reader: self._threads.submit(reader.read, self._timeout) for reader in unasked}
            wait(self._asked.values(), None if waits_for_all else _POLL_INTERVAL)
            for reader in [reader for reader, answer in self._asked.items() if answer.done()]:
                records += self._take(reader)
            named = {address: name for each in self.readers.values() for address, name in each.others.items()}
            unasked = [self._connect(each) for each in named if each and each not in self.readers]
            self.readers |= {reader.address: reader for reader in unasked}
            for address, reader in self.readers.items():
                reader.name = named.get(address, reader.name)
        return sorted(records, key=lambda record: record.time)

    def _take(self, reader: _Reader) -> list[Record]:
        try:
            records = self._asked.pop(reader).result()
            reader.trouble = None
        except CoterieError as error:
            reader.trouble = error
            return []
        # Use only the first address of each member. Otherwise its records would be printed twice.
        return records if self._read_at.setdefault(reader.name, reader.address) == reader.address else []

    def close(self) -> None:
        for reader in self.readers.values():
            reader.core.close()
        self._threads.shutdown()
