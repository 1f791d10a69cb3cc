"""The command `coterie logs`: the last records of all members, merged by time."""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import re
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from coterie._cli.command import LEVELS
from coterie._cluster.client.values import members_of
from coterie._cluster.connect.urls import member_addresses, open_core
from coterie._cluster.member.reports import report
from coterie._coterie import ClientCore
from coterie.exceptions import AuthError, ConfigError, CoterieError, RequestError, UnavailableError

# Seconds between two questions of `--follow`.
_EVERY = 0.25
_UNITS = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86_400}


class _Record(NamedTuple):
    """A record of a log, with its time by the clock of this machine."""

    time: float
    member: str
    level: str
    text: str


class _Reader:
    """Reads the log of one member, each record once."""

    def __init__(self, address: str, core: ClientCore) -> None:
        self.name, self.address, self.core = address, address, core
        # Why the member has not answered the last time.
        self.trouble: CoterieError | None = None
        self.others: dict[str, str] = {}
        # Each start of a member numbers its records from 0.
        self._start: tuple[int, int] | None = None
        self._next = 0

    def read(self, timeout: float) -> list[_Record]:
        """Return the new records."""
        self.others = {member.address: member.name for member in members_of(self.core.members(timeout))}
        told = report(self.core, timeout, self._next)
        if told is None:
            raise RequestError("it runs a release, or with a --format-version, that keeps no records")
        if told["records"] is None:
            raise AuthError("only administrators may read the logs, because they name keys and users")
        self.name, start = told["name"], (told["id"], told["start"])
        # The member has restarted, so the request has skipped the first records of its new log.
        if start != self._start and self._next:
            self._start, self._next = start, 0
            return self.read(timeout)
        records = told["records"]
        found = [_Record(at - told["ahead"], self.name, level, text) for _, at, level, text in records]
        if records:
            # Records are numbered without gaps. Those that were discarded before the first read are no news.
            lost = records[-1][0] + 1 - self._next - len(records)
            if lost and self._next:
                _say(f"{self.name} has discarded {lost:,} records before they could be read")
            self._start, self._next = start, records[-1][0] + 1
        return found


class _Logs:
    """The logs of all members, as far as those that answer know them."""

    def __init__(self, url: str, timeout: float, connect: Callable[[str], ClientCore]) -> None:
        self._connect, self._timeout = connect, timeout
        self.readers = {address: _Reader(address, connect(address)) for address in member_addresses(url)}
        self._threads = ThreadPoolExecutor(16)
        self._asked: dict[_Reader, Future[list[_Record]]] = {}
        # A member may be reached at two addresses.
        self._read_at: dict[str, str] = {}

    def read(self, *, is_patient: bool) -> list[_Record]:
        """Return the new records, in order. Without patience, a member that is slow has its turn the next time."""
        records, unasked = [], [reader for reader in self.readers.values() if reader not in self._asked]
        # Each answer may name further members.
        while unasked:
            self._asked |= {reader: self._threads.submit(reader.read, self._timeout) for reader in unasked}
            wait(self._asked.values(), None if is_patient else _EVERY)
            for reader in [reader for reader, answer in self._asked.items() if answer.done()]:
                records += self._take(reader)
            named = {address: name for each in self.readers.values() for address, name in each.others.items()}
            unasked = [
                _Reader(each, self._connect(each)) for each in named if each and each not in self.readers
            ]
            self.readers |= {reader.address: reader for reader in unasked}
            for address, reader in self.readers.items():
                reader.name = named.get(address, reader.name)
        return sorted(records, key=lambda record: record.time)

    def _take(self, reader: _Reader) -> list[_Record]:
        try:
            records, reader.trouble = self._asked.pop(reader).result(), None
        except CoterieError as error:
            reader.trouble = error
            return []
        # Only the first address of a member counts, or its records would be printed twice.
        return records if self._read_at.setdefault(reader.name, reader.address) == reader.address else []

    def close(self) -> None:
        for reader in self.readers.values():
            reader.core.close()
        self._threads.shutdown()


def show(chosen: argparse.Namespace, trust: dict[str, Any]) -> None:
    """Print the records, or their numbers, and say which members do not answer."""
    if chosen.count and chosen.follow:
        raise ConfigError("--count and --follow exclude each other")
    is_wanted = _filter(chosen)

    def connect(address: str) -> ClientCore:
        url = f"coterie://{address}"
        return open_core(url, chosen.timeout, None, chosen.cluster, **trust, waits=False, stays=True)

    logs, silent = _Logs(chosen.url, chosen.timeout, connect), set[_Reader]()
    try:
        records = logs.read(is_patient=True)
        troubles = [reader.trouble for reader in logs.readers.values()]
        may_come_back = chosen.follow and all(isinstance(each, UnavailableError) for each in troubles)
        if all(troubles) and not may_come_back:
            # A refusal says more than a silence.
            raise max(filter(None, troubles), key=lambda trouble: isinstance(trouble, AuthError))
        while True:
            _print([record for record in records if is_wanted(record)], chosen)
            for reader in logs.readers.values():
                if reader.trouble and reader not in silent:
                    is_away = isinstance(reader.trouble, UnavailableError)
                    why = "it does not answer" if is_away else reader.trouble
                    _say(f"the records of {reader.name} ({reader.address}) are missing: {why}")
                elif reader in silent and not reader.trouble:
                    _say(f"{reader.name} answers again")
            silent = {reader for reader in logs.readers.values() if reader.trouble}
            if not chosen.follow:
                return
            time.sleep(_EVERY)
            records = logs.read(is_patient=False)
    finally:
        logs.close()


def _filter(chosen: argparse.Namespace) -> Callable[[_Record], bool]:
    try:
        pattern = re.compile(chosen.grep or "")
    except re.error as error:
        raise ConfigError(f"--grep is {chosen.grep!r}, which is no regular expression: {error}") from None
    since, levels = _since(chosen.since), LEVELS[LEVELS.index(chosen.level) :]
    return lambda record: (
        record.time >= since
        and record.level in levels
        and bool(pattern.search(f"{record.member}: {record.text}"))
    )


def _since(text: str | None) -> float:
    """Return the seconds since 1970 for the value of `--since`."""
    if text is None:
        return -math.inf
    if ago := re.fullmatch(r"(\d+(?:\.\d+)?) ?([smhd]?)", text):
        return time.time() - float(ago[1]) * _UNITS[ago[2]]
    # A time without a day is the last one that has passed.
    days = [datetime.now().astimezone().date() - timedelta(days) for days in (0, 1)]
    with contextlib.suppress(ValueError):
        for written in [f"{day}T{text}" for day in days] if re.match(r"\d\d:", text) else [text]:
            if (since := datetime.fromisoformat(written).timestamp()) <= time.time():
                return since
    raise ConfigError(
        f"--since is {text!r}; it must be a span such as 90s, 10m, 2h or 1d, or a past time such as 23:59 or 2020-12-31T23:59"
    )


def _print(records: list[_Record], chosen: argparse.Namespace) -> None:
    if chosen.count:
        counts = sorted(Counter((record.member, record.level) for record in records).items())
        for (member, level), count in counts:
            told = {"member": member, "level": level, "count": count}
            print(json.dumps(told) if chosen.json else f"{count:7,} {level:7} {member}")
        if not chosen.json:
            print(f"{len(records):7,} in all")
        return
    for record in records:
        at = datetime.fromtimestamp(record.time).astimezone()
        if chosen.json:
            print(json.dumps(record._asdict() | {"time": at.isoformat(timespec="milliseconds")}))
        else:
            print(
                f"{at:%Y-%m-%d %H:%M:%S}.{at.microsecond // 1000:03} {record.level:7} {record.member}: {record.text}"
            )
    # For `--follow` into a pipe, where the output is buffered.
    sys.stdout.flush()


def _say(text: str) -> None:
    print(f"coterie logs: {text}", file=sys.stderr, flush=True)
