"""Replaces the members of a release one by one, while clients of both versions work, hold locks and let keys expire.

`make test-mixed` runs it. `COTERIE_PYTHON_BEFORE` names a Python with the release.
"""

import contextlib
import functools
import os
import shutil
import socket
import subprocess
import sys
import time

import pytest

from support.interpreters import Interpreter
from support.programs import read_program
from support.waiting import eventually

NAMES = "abc"
HOUR = 3600
RELEASE_FORMAT = 11
TAKE_A_TURN = f"client.rate_limit('partner', 100, per={HOUR}).try_acquire().remaining"
SHOP = """
from coterie.tasks import Tasks

tasks = Tasks("shop")

@tasks.task
def double(number):
    return 2 * number
"""


class Deployment:
    """Three members, which start on the release."""

    def __init__(self, directory, stack):
        self.directory = directory
        self.stack = stack
        self.release = os.environ["COTERIE_PYTHON_BEFORE"]
        with contextlib.ExitStack() as sockets:
            servers = [sockets.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in NAMES]
            addresses = [f"127.0.0.1:{server.getsockname()[1]}" for server in servers]
        self.peers = dict(zip(NAMES, addresses, strict=True))
        self.members = {name: self.member(name, self.release) for name in NAMES}

    def start(self, python, *prelude):
        interpreter = Interpreter(python, self.directory, *prelude)
        self.stack.callback(interpreter.kill)
        return interpreter

    def member(self, name, python, **settings):
        member = self.start(python)
        options = f"listen={self.peers[name]!r}, peers={self.peers}, data_dir={name!r}, **{settings}"
        member.assign(member=f"coterie.Member({name!r}, {options})")
        return member

    def client(self, python, *prelude):
        client = self.start(python, *prelude)
        client.assign(client=f"coterie.connect('coterie://{','.join(self.peers.values())}', timeout=30)")
        return client

    def upgrade(self, name):
        self.replace(name, sys.executable)

    def replace(self, name, python, **settings):
        self.members[name]("member.close()")
        self.members[name].kill()
        self.members[name] = self.member(name, python, **settings)
        self.members[name]("member.kv.get('ready')")


@pytest.fixture
def deployment(tmp_path):
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, tmp_path)  # the members reserve hundreds of megabytes
        yield Deployment(tmp_path, stack)


def test_no_write_or_event_is_lost_under_load(deployment):
    pythons = {"old": deployment.release, "new": sys.executable}
    prelude = read_program(__file__, "counting_load.py")
    clients = {name: deployment.client(python, prelude) for name, python in pythons.items()}
    for name, client in clients.items():
        client.assign(load=f"begin(client, {name!r})")

    def await_progress():
        for client in clients.values():
            client.assign(goal="len(rounds) + 10")
            eventually(functools.partial(client, "len(rounds) >= goal or load.done()"))

    await_progress()
    for member in NAMES:
        deployment.upgrade(member)
        await_progress()

    rounds = {name: client("finish(load)") for name, client in clients.items()}
    for name, client in clients.items():
        assert client(f"client.kv.count('{name}/')") == 3 * rounds[name]
        assert client("int(client.kv['count'])") == sum(rounds.values())


def test_locks_are_held_throughout(deployment):
    holders = {"old": deployment.client(deployment.release), "new": deployment.client(sys.executable)}
    rival = deployment.client(sys.executable)
    for name, holder in holders.items():
        holder.assign(lock=f"client.lock({name!r}, ttl=120)")
        assert holder("bool(lock.acquire())")
    tokens = {name: holder("lock.token") for name, holder in holders.items()}

    for member in NAMES:
        deployment.upgrade(member)
        for name, holder in holders.items():
            assert holder("client.kv.get('ready'), lock.lost.is_set()") == (None, False)
            assert holder("lock.token") == tokens[name]
            assert not rival(f"bool(client.lock({name!r}).acquire(blocking=False))")

    for name, holder in holders.items():
        holder.kill()
        rival.assign(lock=f"client.lock({name!r})")
        assert rival("bool(lock.acquire(timeout=60))"), "a dead holder's lock does not wait for its ttl"
        assert rival("lock.token") > tokens[name]


def test_expiring_keys_keep_a_deadline(deployment):
    writers = {"old": deployment.client(deployment.release), "new": deployment.client(sys.executable)}
    reader = writers["new"]
    long_lived = []
    short_lived = []

    def write(stage):
        for name, writer in writers.items():
            long_lived.append(f"long/{name}/{stage}")
            short_lived.append(f"short/{name}/{stage}")
            writer(f"client.kv.put({long_lived[-1]!r}, 'value', ttl={HOUR})")
            writer(f"client.kv.put({short_lived[-1]!r}, 'value', ttl=5)")

    started = time.monotonic()
    write("before")
    for member in NAMES:
        deployment.upgrade(member)
        for writer in writers.values():  # a read is retried until the client has found a member
            writer("client.kv.get('ready')")
        write(member)

    eventually(lambda: all(reader(f"client.kv.get({key!r})") is None for key in short_lived))
    for key in long_lived:
        assert reader(f"client.kv.get({key!r})") == b"value"
        remaining = reader(f"client.kv.ttl({key!r})")
        assert HOUR - (time.monotonic() - started) - 1 <= remaining <= HOUR


def test_jobs_run_and_a_rate_limit_counts_throughout(deployment):
    prelude = read_program(__file__, "job_load.py")
    clients = [deployment.client(python, prelude) for python in (deployment.release, sys.executable)]
    (deployment.directory / "shop.py").write_text(SHOP)
    url = f"coterie://{','.join(deployment.peers.values())}"
    words = [sys.executable, "-m", "coterie", "worker", "shop", "--processes=1"]
    worker = subprocess.Popen(words, cwd=deployment.directory, env=os.environ | {"COTERIE_URL": url})
    deployment.stack.callback(deployment.stack.enter_context(worker).kill)
    for client in clients:
        client.assign(load=f"begin({url!r})")

    def await_progress():
        for client in clients:
            client.assign(goal="len(results) + 10")
            eventually(functools.partial(client, "len(results) >= goal or load.done()"))

    remaining = []
    for member in NAMES:
        await_progress()
        remaining += [client(TAKE_A_TURN) for client in clients]
        deployment.upgrade(member)
    await_progress()
    remaining += [client(TAKE_A_TURN) for client in clients]
    assert remaining == [*range(99, 91, -1)]

    for client in clients:
        results = client("finish(load)")
        assert results == [2 * number for number in range(len(results))]


def test_members_that_are_held_in_the_format_of_the_release_can_be_downgraded(deployment):
    old = deployment.client(deployment.release)
    new = deployment.client(sys.executable)
    for member in NAMES:
        deployment.replace(member, sys.executable, format_version=RELEASE_FORMAT, snapshot_entries=100)
    new(f"[client.kv.put(f'key/{{number}}', 'value', ttl={HOUR}) for number in range(300)]")
    assert new(TAKE_A_TURN) == 99
    for member in NAMES:
        deployment.replace(member, deployment.release)
    assert old("client.kv.count('key/')") == 300
    assert old(TAKE_A_TURN) == 98
