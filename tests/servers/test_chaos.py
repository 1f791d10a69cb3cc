"""While servers and processes are killed and paused and connections fail, no lock is held twice.

`make chaos-servers SECONDS=600` runs this for longer. COTERIE_CHAOS_SEED=N takes the faults of that seed.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from proxy import Link  # conftest.py makes it importable

Server = Any  # the class is in conftest.py, which tests cannot import
Record = dict[str, Any]

SECONDS = float(os.environ.get("COTERIE_CHAOS_SECONDS", "15"))
SEED = int(os.environ.get("COTERIE_CHAOS_SEED", time.time_ns() % 1_000_000))
PROCESSES = 4
# Seconds within which everybody gets the lock again after the last fault, even on a busy machine.
TIMEOUT = 120


class Holders:
    """Processes that take the lock."""

    def __init__(self, url: str, directory: Path, rng: random.Random) -> None:
        self._url, self._directory, self._rng = url, directory, rng
        self._running: list[subprocess.Popen[bytes]] = []
        self.started = 0
        for _ in range(PROCESSES):
            self.start()

    def start(self) -> None:
        program, file = Path(__file__).with_name("holder.py"), self._directory / f"{self.started}.jsonl"
        command = [sys.executable, str(program), self._url, str(file), str(self._rng.random())[2:]]
        self._running.append(subprocess.Popen(command))
        self.started += 1

    def kill_one(self) -> None:
        """Kill a process, and start another."""
        self._end(self._running.pop(self._rng.randrange(PROCESSES)))
        self.start()

    def pause_one(self, seconds: float) -> None:
        process = self._rng.choice(self._running)
        process.send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        process.send_signal(signal.SIGCONT)

    def records(self) -> list[list[Record]]:
        """What each process has written so far."""
        return [
            [json.loads(line) for line in file.read_text().splitlines(keepends=True) if line.endswith("\n")]
            for file in self._directory.glob("*.jsonl")
        ]

    def wait_for_all(self) -> None:
        """Wait until as many processes as there are have got the lock from now on."""
        # Read only what is new: the proxy runs in this process, and would be slow meanwhile.
        sizes = {file: file.stat().st_size for file in self._directory.glob("*.jsonl")}
        until = time.monotonic() + TIMEOUT
        got = set[Path]()
        while len(got) < PROCESSES:
            assert all(process.poll() is None for process in self._running), "a process has failed"
            assert time.monotonic() < until, f"only {len(got)} processes got the lock after the last fault"
            time.sleep(0.5)
            for file in set(self._directory.glob("*.jsonl")) - got:
                with file.open("rb") as opened:
                    opened.seek(sizes.get(file, 0))
                    if b'"got"' in opened.read():
                        got.add(file)

    def _end(self, process: subprocess.Popen[bytes]) -> None:
        process.kill()
        process.wait()

    def end(self) -> None:
        for process in self._running:
            self._end(process)


@contextlib.contextmanager
def holders(url: str, directory: Path, rng: random.Random) -> Iterator[Holders]:
    running = Holders(url, directory, rng)
    try:
        yield running
    finally:
        running.end()


def mistakes(records: list[Record]) -> list[str]:
    """Whoever held the lock after another had got it with a greater token, and who passed the fence too late."""
    problems = []
    got = sorted((record["got"], record["at"]) for record in records if "got" in record)
    problems += [
        f"token {token} was given twice" for token, count in Counter(t for t, _ in got).items() if count > 1
    ]
    last_held: dict[int, float] = {}
    for record in records:
        if "held" in record:
            last_held[record["held"]] = max(last_held.get(record["held"], 0.0), record["at"])
    admitted = sorted(
        (record["fence"], record["began"], record["ended"]) for record in records if record.get("admitted")
    )
    # Go from the greatest token down, with the earliest time at which a greater one was got or admitted.
    next_got = next_admitted = float("inf")
    for token, at in reversed(got):
        if last_held.get(token, 0.0) > next_got:
            problems.append(
                f"token {token} was held {last_held[token] - next_got:.3f} s after a greater one was got"
            )
        next_got = min(next_got, at)
    for token, began, ended in reversed(admitted):
        if began > next_admitted:
            problems.append(
                f"token {token} passed the fence {began - next_admitted:.3f} s after a greater one"
            )
        next_admitted = min(next_admitted, ended)
    return problems


def faults(server: Server, proxy: Any, holders: Holders, rng: random.Random) -> dict[str, Callable[[], None]]:
    """What may go wrong, each with its end."""

    def paused() -> None:
        server.pause()
        time.sleep(rng.uniform(0.5, 6))
        server.resume()

    def killed() -> None:
        server.stop()
        time.sleep(rng.choice([0, 1, 4]))
        server.start()

    def link(**rules: Any) -> None:
        both = [("client", server.scheme), (server.scheme, "client")]
        pairs = rng.choice([both, both[:1], both[1:]])
        with proxy.links(pairs, Link(**rules)):
            time.sleep(rng.uniform(0.5, 6))

    return {
        "the server is paused": paused,
        "the server is killed": killed,
        "connections go silent": proxy.silence,
        "connections are reset": lambda: proxy.reset(lambda _source, _target: True),
        "the network is cut": lambda: link(cut=True),
        "the network is slow": lambda: link(delay=rng.uniform(0.01, 0.2)),
        "a process is paused": lambda: holders.pause_one(rng.uniform(0.5, 6)),
        "a process is killed": holders.kill_one,
    }


@pytest.mark.timeout(SECONDS + 400)
def test_no_lock_is_held_twice_whatever_fails(mortal: Server, proxy: Any, tmp_path: Path) -> None:
    rng, directory = random.Random(SEED), tmp_path / "records"
    directory.mkdir()
    print(f"{mortal.scheme}: COTERIE_CHAOS_SEED={SEED}")  # noqa: T201 - for people
    done = Counter[str]()
    with holders(mortal.behind(proxy), directory, rng) as running:
        running.wait_for_all()
        until = time.monotonic() + SECONDS
        what = faults(mortal, proxy, running, rng)
        while time.monotonic() < until:
            name, begun = rng.choice(list(what)), time.monotonic()
            what[name]()
            done[name] += 1
            with (tmp_path / "faults").open("a") as file:
                file.write(f"{begun:.1f} to {time.monotonic():.1f}: {name}\n")
            time.sleep(rng.choice([0, 0.5, 3]))
        running.wait_for_all()
        records = [record for each in running.records() for record in each]
    got = sum("got" in record for record in records)
    errors = Counter(record["error"] for record in records if "error" in record)
    late = max(
        (record["waited"] - record["at_most"] for record in records if "waited" in record), default=0.0
    )
    print(  # noqa: T201 - for people
        f"{mortal.scheme}: {got} acquisitions; {dict(done)}; errors {dict(errors)}; latest return {late:.1f} s"
    )
    assert mistakes(records) == []


def test_the_checker_finds_both_mistakes() -> None:
    good = [{"got": 1, "at": 1.0}, {"held": 1, "at": 1.9}, {"got": 2, "at": 2.0}, {"held": 2, "at": 2.1}]
    assert mistakes(good) == []
    assert mistakes([*good, {"held": 1, "at": 2.05}]) == [
        "token 1 was held 0.050 s after a greater one was got"
    ]
    assert mistakes([*good, {"got": 2, "at": 3.0}]) == ["token 2 was given twice"]
    passed = [
        {"fence": 2, "admitted": True, "began": 2.0, "ended": 2.1},
        {"fence": 1, "admitted": True, "began": 2.3, "ended": 2.4},
    ]
    assert mistakes(passed) == ["token 1 passed the fence 0.200 s after a greater one"]
