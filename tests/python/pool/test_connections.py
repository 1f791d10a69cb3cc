"""Where a program does not expect a fork, a pool warns of the connections that its workers would share."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import socket
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest

import coterie
from coterie._base import fork_safe
from coterie._pool import forks
from support.programs import run_python

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="elsewhere workers are not forked by default")


@pytest.fixture
def server() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


def address_of(server: socket.socket) -> str:
    return f"127.0.0.1:{server.getsockname()[1]}"


def test_only_the_clients_end_of_a_connection_counts(server: socket.socket) -> None:
    before = set(forks.open_connections(()))
    with socket.create_connection(server.getsockname()), server.accept()[0]:
        assert set(forks.open_connections(())) - before == {address_of(server)}
    assert address_of(server) not in forks.open_connections(())


def test_a_databases_unix_socket_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with socket.create_server("database", family=socket.AF_UNIX), socket.socket(socket.AF_UNIX) as client:
        client.connect("database")
        assert "database" in forks.open_connections(())


def test_the_search_leaves_a_connection_blocking(server: socket.socket) -> None:
    with socket.create_connection(server.getsockname()) as client:
        socket.setdefaulttimeout(5)
        try:
            assert address_of(server) in forks.open_connections(())
        finally:
            socket.setdefaulttimeout(None)
        assert os.get_blocking(client.fileno())


def test_connections_of_event_loops_and_of_our_clients_do_not_count(server: socket.socket) -> None:
    async def search() -> list[str]:
        _, writer = await asyncio.open_connection(*server.getsockname())
        servers = forks.open_connections(())
        writer.close()
        await writer.wait_closed()
        return servers

    with socket.create_connection(server.getsockname()) as ours:
        fork_safe.add(ours)
        assert address_of(server) not in asyncio.run(search())


@pytest.mark.slow
def test_a_manager_and_a_client_of_a_cluster_do_not_count() -> None:
    before = set(forks.open_connections(()))
    with multiprocessing.get_context("spawn").Manager() as manager, coterie.Cluster(1) as cluster:
        shared = manager.list([1])
        assert len(shared) == 1
        with cluster.connect() as client:
            client.kv.put("key", b"value")
            assert set(forks.open_connections(())) <= before


PROGRAM = """
import asyncio, multiprocessing, socket, coterie, coterie.aio, coterie.bag
fork = multiprocessing.get_context("fork")
async def use_aio():
    async with coterie.aio.Pool(1) as pool: await pool.apply(abs, (1,))
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
{}
"""
IS_FORK_UNUSUAL = sys.version_info >= (3, 14)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "warns"),
    [
        ("coterie.Pool(1).terminate()", IS_FORK_UNUSUAL),
        ("coterie.Executor(1).submit(abs, 1).result()", IS_FORK_UNUSUAL),
        ("asyncio.run(use_aio())", IS_FORK_UNUSUAL),
        ("coterie.Executor(1, max_tasks_per_child=1).submit(abs, 1).result()", False),
        ("coterie.bag.from_sequence(range(4), npartitions=2).map(abs).compute(scheduler='processes')", True),
        ("coterie.Pool(1, context=fork).terminate()", False),
        ("multiprocessing.set_start_method('forkserver'); coterie.Pool(1).terminate()", False),
        ("coterie.Pool(1, backend='thread').terminate()", False),
        ("client.close(); coterie.Pool(1).terminate()", False),
    ],
)
def test_a_pool_warns_if_its_peer_would_not_fork(line: str, warns: bool) -> None:
    done = run_python("-c", PROGRAM.format(line))
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("RuntimeWarning") == warns, done.stderr
    if warns:
        assert done.stderr.startswith("<string>:"), "the warning points to the program's line"
        assert "127.0.0.1:" in done.stderr
        assert "forkserver" in done.stderr


def test_no_worker_starts_if_the_warning_is_an_error(server: socket.socket) -> None:
    before = set(multiprocessing.active_children())
    with socket.create_connection(server.getsockname()), warnings.catch_warnings():
        warnings.simplefilter("error", RuntimeWarning)
        with pytest.raises(RuntimeWarning):
            coterie.bag.range(2, npartitions=2).map(abs).compute(scheduler="processes")
    assert set(multiprocessing.active_children()) <= before
