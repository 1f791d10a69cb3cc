"""The sharded cache in `examples/`, while its server processes come and go."""

from __future__ import annotations

import contextlib
import runpy
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import coterie
from support.programs import output_of
from support.waiting import eventually

EXAMPLE = Path(__file__).parents[3] / "examples/sharded_cache.py"
SERVE = "import runpy, sys; runpy.run_path(sys.argv[1])['serve'](sys.argv[2], bytes.fromhex(sys.argv[3]))"
KEYS = [f"user {number}/é?" for number in range(30)]

pytestmark = pytest.mark.slow


class Site:
    """A database, a cache in front of it, and the cache's servers."""

    def __init__(self, stack):
        self.stack = stack
        self.cluster = stack.enter_context(coterie.Cluster(1))
        self.cache = self.connect()
        self.database = dict.fromkeys(KEYS, 0)
        self.servers = {}
        self.loads = 0

    def connect(self):
        return runpy.run_path(str(EXAMPLE))["Cache"](self.stack.enter_context(self.cluster.connect()))

    def start(self):
        command = [sys.executable, "-c", SERVE, EXAMPLE, self.cluster.url, self.cluster.secret.hex()]
        process = subprocess.Popen(command)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        eventually(lambda: len(self.cache.ring) > len(self.servers))
        [address] = set(self.cache.ring) - self.servers.keys()
        self.servers[address] = process
        return address

    def kill(self, address):
        self.servers.pop(address).kill()
        eventually(lambda: address not in self.cache.ring)

    def load(self, key):
        self.loads += 1
        return b"%d" % self.database[key]

    def change(self, key):
        self.database[key] += 1
        self.cache.invalidate(key)

    def read_all(self):
        """Check all values, and return how many were loaded."""
        before = self.loads
        assert {key: int(self.cache.get(key, self.load)) for key in KEYS} == self.database
        return self.loads - before


@pytest.fixture
def site():
    with contextlib.ExitStack() as stack:
        yield Site(stack)


def test_the_program_loads_only_what_has_changed():
    assert output_of(EXAMPLE).splitlines() == [
        "at first: 100 loaded, all current: True",
        "after a server has died: 0 loaded, all current: True",
        "after a change: 1 loaded, all current: True",
    ]


def test_values_outlive_all_servers_that_first_stored_them(site):
    assert site.read_all() == len(KEYS)
    first = [site.start() for _ in range(3)]
    assert site.read_all() == len(KEYS)
    for address in first:
        site.kill(address)
        assert site.read_all() == 0
        site.start()
        assert site.read_all() == 0


def test_servers_that_get_their_keys_back_do_not_return_old_values(site):
    site.start()
    site.read_all()
    others = [site.start() for _ in range(3)]
    for key in KEYS:
        site.change(key)
    site.read_all()
    for address in others:
        site.kill(address)
    site.read_all()


def test_a_value_that_changes_while_it_is_loaded_is_not_served_later(site):
    site.start()

    def load_slowly(key):
        value = site.load(key)
        site.change(key)
        return value

    assert site.cache.get(KEYS[0], load_slowly) == b"0"
    assert site.cache.get(KEYS[0], site.load) == b"1"


def test_another_client_reads_nothing_stale_while_servers_come_and_go(site):
    reader = site.connect()
    stop = threading.Event()

    def change_and_read():
        count = 0
        while not stop.is_set():
            key = KEYS[count % len(KEYS)]
            if count % 7 == 0:
                site.change(key)
            assert int(reader.get(key, site.load)) == site.database[key]
            count += 1
        return count

    with ThreadPoolExecutor() as threads:
        reads = threads.submit(change_and_read)
        try:
            site.start()
            for _ in range(3):
                site.start()
                site.kill(site.start())
        finally:
            stop.set()
        assert reads.result() > site.loads
