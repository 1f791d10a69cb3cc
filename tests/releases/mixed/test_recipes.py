"""Drives the recipes with members and clients of this build and of a release, and compares them with a model.

`make test-mixed` runs it. `COTERIE_PYTHON_BEFORE` names a Python with the release.
`COTERIE_MODEL_SEEDS=100` runs more seeds, and `COTERIE_MODEL_SEED=N` the seeds from N on. A seed gives the steps, but not
the timing.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import shutil
import socket
import sys
from pathlib import Path

import pytest

from support.interpreters import Interpreter

FIRST = int(os.environ.get("COTERIE_MODEL_SEED") or 0)
SEEDS = range(FIRST, FIRST + int(os.environ.get("COTERIE_MODEL_SEEDS") or 1))
STEPS, TRIES = 120, 3

PROGRAM = """
import copy
import coterie, coterie.client
from coterie._cluster.recipes.objects import histories
histories.COMMANDS_MIN = 8

class Ledger:
    def __init__(self):
        self.entries = []
    def book(self, number):
        self.entries.append((number, FEE))
        return self.entries
    @coterie.client.reads
    def all(self):
        return self.entries

def in_cents(prices, version):
    return {name: 100 * price for name, price in prices.items()}
"""


class Process(Interpreter):
    """A Python with one of the two releases of Coterie."""

    def __init__(self, python: str, directory: Path) -> None:
        super().__init__(python, directory, PROGRAM)
        self.fee = 0
        self.taken: list[bytes] = []


class Run:
    """One run: three members, three clients, and the model."""

    def __init__(self, seed: int, directory: Path, stack: contextlib.ExitStack) -> None:
        self.random, self.numbers = random.Random(seed), itertools.count(1)
        self.directory, self.stack = directory, stack
        self.pythons = os.environ["COTERIE_PYTHON_BEFORE"], sys.executable
        with contextlib.ExitStack() as sockets:
            ports = [
                sockets.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in "abc"
            ]
        self.peers = {name: f"127.0.0.1:{port}" for name, port in zip("abc", ports, strict=True)}
        self.members = {name: self.member(name, self.pythons[name == "c"]) for name in self.peers}
        self.entries, self.sum, self.prices = list[tuple[int, int]](), 0, dict[int, int]()
        # The tries of each item, the items in progress being in `Process.taken`.
        self.items, self.failures = dict[bytes, int](), list[bytes]()
        self.clients = [
            self.client(python, 0) for python in (*self.pythons, self.random.choice(self.pythons))
        ]

    def run(self) -> None:
        steps = [self.book, self.put, self.take, self.end, self.set_price] * 3
        steps += [self.add, self.migrate, self.deploy, self.kill]
        for number in range(1, STEPS):
            self.step = number
            step = self.upgrade if number % (STEPS // 3) == 0 else self.random.choice(steps)
            print(number, step.__name__)  # noqa: T201 - shown if the test fails
            step(self.random.choice(self.clients))
            client = self.random.choice(self.clients)
            assert client("ledger.all()") == self.entries
            assert client("prices.copy()") == self.prices
            assert client("jobs.qsize(), sorted(jobs.failures())") == (len(self.items), sorted(self.failures))

    def start(self, python: str) -> Process:
        self.stack.callback((process := Process(python, self.directory)).kill)
        return process

    def member(self, name: str, python: str) -> Process:
        member, options = (
            self.start(python),
            f"listen={self.peers[name]!r}, peers={self.peers}, data_dir={name!r}",
        )
        member.assign(member=f"coterie.Member({name!r}, {options})")
        return member

    def client(self, python: str, fee: int) -> Process:
        client = self.start(python)
        client.fee = fee
        client.assign(
            FEE=fee,
            taken={},
            client=f"coterie.connect('coterie://{','.join(self.peers.values())}', timeout=30)",
            ledger="client.object('ledger', Ledger)",
            prices="client.object('prices', dict, linearizable=True)",
            jobs=f"client.queue('jobs', tries={TRIES}, ttl=600, retry_delays=[0])",
        )
        return client

    def upgrade(self, _client: Process) -> None:
        """Replace a member by one of this build. After the second one, no member of the release is left."""
        name = next(name for name, member in self.members.items() if member.python != sys.executable)
        self.members[name]("member.close()")
        self.members[name].kill()
        self.members[name] = self.member(name, sys.executable)
        for client in self.clients:  # a read is retried until the client has found a member
            client("client.kv.get('ready')")

    def deploy(self, client: Process) -> None:
        client("client.close()")
        for value in client.taken:
            self.items[value] -= 1
        self.replace(client, self.random.choice(self.pythons), self.random.randrange(2))

    def kill(self, client: Process) -> None:
        while client.taken:  # they would stay taken for the lease's time
            self.end(client)
        self.replace(client, client.python, client.fee)  # as a supervisor does

    def replace(self, client: Process, python: str, fee: int) -> None:
        client.kill()
        self.clients[self.clients.index(client)] = self.client(python, fee)

    def book(self, client: Process) -> None:
        self.entries.append((number := next(self.numbers), client.fee))
        assert client(f"ledger.book({number})") == self.entries

    def add(self, client: Process) -> None:
        self.sum += 1
        assert client("client.counter('hits').add()") == self.sum

    def set_price(self, client: Process) -> None:
        self.prices |= (change := {self.random.randrange(3): next(self.numbers)})
        client(f"prices.update({change})")

    def migrate(self, client: Process) -> None:
        """Read the prices in a later version, which does not stop the earlier one."""
        client.assign(cents="client.object('prices', dict, version=1, migrate=in_cents)")
        assert client("copy.copy(cents), cents.close()")[0] == {
            name: 100 * each for name, each in self.prices.items()
        }

    def put(self, client: Process) -> None:
        self.items[value := str(next(self.numbers)).encode()] = 0
        client(f"jobs.put({value})")

    def take(self, client: Process) -> None:
        if free := self.items.keys() - {value for each in self.clients for value in each.taken}:
            value, tries = client(
                "(job := jobs.get(timeout=30)).value, taken.update({job.value: job}) or job.tries"
            )
            assert value in free
            assert tries == self.items[value] + 1
            self.items[value] = tries
            client.taken.append(value)

    def end(self, client: Process) -> None:
        if client.taken:
            value, is_done = client.taken.pop(), self.random.random() < 0.4
            client(f"taken.pop({value}).{'done' if is_done else 'give_back'}()")
            if is_done or self.items[value] == TRIES:
                del self.items[value]
                self.failures += [value] * (not is_done)


@pytest.mark.parametrize("seed", SEEDS)
def test_the_recipes_of_both_releases_do_what_the_model_does(seed: int, tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, tmp_path)  # the members reserve hundreds of megabytes
        Run(seed, tmp_path, stack).run()
