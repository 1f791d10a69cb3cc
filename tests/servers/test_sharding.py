"""Rings over real memcached and Redis servers."""

from __future__ import annotations

import contextlib
import os
import platform
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from pymemcache import Client, HashClient, MemcacheError
from redis.exceptions import NoPermissionError

from coterie import ConfigError
from coterie.ring import Jump, Ketama, Maglev, MemcacheHasher
from support.manual import ROOT, read_block, run_fragment

PROGRAMS = ROOT / ".venv/servers"
KEYS = [f"user:{number}" for number in range(200)]

Servers = dict[str, subprocess.Popen[bytes]]


@pytest.fixture
def start(any_port: Callable[[], int], tmp_path: Path) -> Iterator[Callable[..., Servers]]:
    """A function that starts three servers. Their port follows the given arguments."""
    processes = []

    def start_three(name: str, *arguments: str) -> Servers:
        path = [PROGRAMS / "bin", PROGRAMS / "unpacked/usr/bin", os.environ["PATH"]]
        if (program := shutil.which(name, path=os.pathsep.join(map(str, path)))) is None:
            pytest.skip(f"there is no {name}: `make test-servers` installs it")
        libraries = os.pathsep.join(map(str, PROGRAMS.glob("unpacked/usr/lib/*-linux-gnu")))
        environment = os.environ | ({"LD_LIBRARY_PATH": libraries} if "unpacked" in program else {})
        servers = {}
        for _ in range(3):
            port, deadline = any_port(), time.monotonic() + 60
            command = [program, *arguments, str(port)]
            process = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.DEVNULL)
            processes.append(process)
            servers[f"127.0.0.1:{port}"] = process
            while not listens(port):
                assert process.poll() is None, f"{name} has ended"
                assert time.monotonic() < deadline, f"{name} does not start"
                time.sleep(0.01)
        return servers

    yield start_three
    for process in processes:
        process.kill()
        process.wait()


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture
def memcached(start: Callable[..., Servers]) -> Servers:
    # It refuses to run as root, and ignores the user otherwise.
    return start("memcached", "-u", "nobody", "-t", "1", "-l", "127.0.0.1", "-p")


def assert_stored_as_on(ring: Any) -> None:
    for address in ring:
        with contextlib.closing(Client(address)) as server:
            assert {*server.get_many(KEYS)} == {key for key in KEYS if ring.get(key) == address}


def test_pymemcache_stores_keys_where_ketama_places_them(memcached: Servers) -> None:
    with contextlib.closing(HashClient(memcached, hasher=MemcacheHasher, default_noreply=False)) as client:
        assert client.set_many(dict.fromkeys(KEYS, b"value")) == []
        assert [client.get(key.encode()) for key in KEYS] == [b"value"] * len(KEYS)
    assert_stored_as_on(Ketama(list(memcached)))


def test_another_ring_gives_its_weights_but_not_its_servers(memcached: Servers) -> None:
    weights = dict(zip(memcached, [1, 2, 5], strict=True))
    hasher = partial(MemcacheHasher, Maglev(weights | {"unused:11211": 9}))
    with contextlib.closing(HashClient(memcached, hasher=hasher, default_noreply=False)) as client:
        client.add_server(*next(iter(memcached)).split(":"))  # a second time
        client.set_many(dict.fromkeys(KEYS, b"value"))
    assert_stored_as_on(Maglev(weights))


def test_the_keys_of_a_dead_server_go_to_the_others(memcached: Servers) -> None:
    dead, *living = memcached
    memcached[dead].kill()
    memcached[dead].wait()
    settings = {"retry_attempts": 1, "retry_timeout": -1, "dead_timeout": 600, "default_noreply": False}
    with contextlib.closing(HashClient(memcached, hasher=MemcacheHasher, **settings)) as client:
        for key in KEYS * 2:
            with contextlib.suppress(OSError):
                client.set(key, b"value")
    assert_stored_as_on(Ketama(living))


def test_pymemcache_reports_that_there_is_no_server() -> None:
    with pytest.raises(MemcacheError, match="All servers"):
        HashClient([], hasher=MemcacheHasher).get("key")
    with pytest.raises(ConfigError, match="cannot remove a dead server"):
        MemcacheHasher(Jump([]))


@pytest.mark.ci
def test_the_recipe_shards_over_redis_servers(start: Callable[..., Servers]) -> None:
    addresses = list(start("redis-server", "--bind", "127.0.0.1", "--save", "", "--port"))
    recipe = run_fragment(read_block("docs/rings.md", "class Shards"))
    writer, reader = recipe["Shards"](addresses), recipe["Shards"](addresses[::-1])
    for key in KEYS:
        writer.server(key).set(key, key)
    assert reader.get_many([*KEYS, "missing"]) == {key: key.encode() for key in KEYS} | {"missing": None}
    counts = [server.dbsize() for server in reader.servers.values()]
    assert (sum(counts), all(counts)) == (len(KEYS), True)
    for server in *writer.servers.values(), *reader.servers.values():
        server.close()


@pytest.mark.ci
def test_the_recipe_moves_exactly_the_keys_whose_owner_changes(start: Callable[..., Servers]) -> None:
    *old, new = start("redis-server", "--bind", "127.0.0.1", "--save", "", "--port")
    shards = run_fragment(read_block("docs/rings.md", "class Shards"))["Shards"](old)
    add_server = run_fragment(read_block("docs/rings.md", "def add_server"))["add_server"]
    texts = [f"text:{number}".encode() for number in range(3000)]
    lists = [b"list:\xff%d" % number for number in range(100)]
    for key in texts:
        shards.server(key).set(key, key)
    for key in lists:
        shards.server(key).rpush(key, "first", key)
        shards.server(key).expire(key, 3600)
    before = {key: shards.ring.get(key) for key in texts + lists}

    # The first attempt fails halfway, at the second server.
    shards.servers[old[1]].execute_command("ACL", "SETUSER", "default", "-migrate")
    with pytest.raises(NoPermissionError):
        add_server(shards, new)
    shards.servers[old[1]].execute_command("ACL", "SETUSER", "default", "+migrate")
    add_server(shards, new)

    moved = {key for key, owner in before.items() if shards.ring.get(key) != owner}
    assert set(shards.servers[new].keys()) == moved
    assert shards.servers[new].info("commandstats")["cmdstat_restore"]["calls"] == len(moved) > 0
    for address in old:
        assert (
            set(shards.servers[address].keys()) == {key for key in before if before[key] == address} - moved
        )
    assert shards.get_many(texts) == {key: key for key in texts}
    for key in lists:
        assert shards.server(key).lrange(key, 0, -1) == [b"first", key]
        assert 0 < shards.server(key).ttl(key) <= 3600
    for server in shards.servers.values():
        server.close()


@pytest.mark.ci
def test_the_recipe_also_moves_keys_between_the_old_servers(start: Callable[..., Servers]) -> None:
    *old, new = start("redis-server", "--bind", "127.0.0.1", "--save", "", "--port")
    shards = run_fragment(read_block("docs/rings.md", "class Shards"))["Shards"](old)
    shards.ring = Ketama({old[0]: 1, old[1]: 7})  # each weight changes the points of all nodes
    for key in KEYS:
        shards.server(key).set(key, key)
    run_fragment(read_block("docs/rings.md", "def add_server"))["add_server"](shards, new)
    assert shards.get_many(KEYS) == {key: key.encode() for key in KEYS}
    for server in shards.servers.values():
        server.close()


@pytest.mark.parametrize("weights", [[1, 1, 1], [1] * 50, [1, 2, 5]])
def test_a_ring_places_keys_as_pylibmc_does(weights: list[int]) -> None:
    pylibmc = pytest.importorskip("pylibmc")
    servers = {f"127.0.0.{number + 1}:{11211 + number % 2}": weight for number, weight in enumerate(weights)}
    client = pylibmc.Client(
        [f"{server}:{weight}" for server, weight in servers.items()], behaviors={"ketama": True}
    )
    keys = [
        f"{word}:{number}"
        for word in ("user", "café")[: 1 + (platform.machine() == "x86_64")]
        for number in range(500)
    ]
    ring = Ketama(servers, variant="pylibmc")
    # `hash` returns the position of a key's server, without a connection.
    assert (
        ring.get_many(keys)
        == [ring.get(key) for key in keys]
        == [[*servers][client.hash(key)] for key in keys]
    )
