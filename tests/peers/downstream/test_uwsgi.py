"""uWSGI loads a site once, and forks its workers in C, without Python's hooks and without the GIL."""

import contextlib
import importlib.util
import os
import signal
import socket
import subprocess
import sys
import time

import pytest

import coterie
from support.waiting import TIMEOUT

pytestmark = pytest.mark.skipif(importlib.util.find_spec("pyuwsgi") is None, reason="needs pyuwsgi")


@pytest.fixture(params=["local", "member"], autouse=True)
def store(request, tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:
        url = f"local:{tmp_path / 'store'}"
        if request.param == "member":
            url = stack.enter_context(coterie.Member("a", listen="127.0.0.1:0", data_dir="data")).url
        monkeypatch.setenv("COTERIE_URL", url)
        yield


@contextlib.contextmanager
def serving(options):
    """Run uWSGI, and yield its address."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options += f" --http-socket fd://{listener.fileno()} --module preforked_site --need-app"
        options += f" --socket-timeout {TIMEOUT}"
        command = [sys.executable, "-c", "import pyuwsgi; pyuwsgi.run()", *options.split()]
        with subprocess.Popen(command, pass_fds=[listener.fileno()], start_new_session=True) as server:
            try:
                yield listener.getsockname()
            finally:
                os.killpg(server.pid, signal.SIGKILL)


def await_workers(address, count):
    """Request the page, and check its counts, until so many workers have answered."""
    deadline = time.monotonic() + TIMEOUT
    workers = set()
    requests = 0
    while len(workers) < count:
        assert time.monotonic() < deadline, f"only {len(workers)} workers have answered"
        with contextlib.ExitStack() as stack:
            # A connection occupies a worker until its request arrives, so the others get their turn.
            connections = [
                stack.enter_context(socket.create_connection(address, TIMEOUT)) for _ in range(2 * count)
            ]
            for connection in connections:
                connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
                response = stack.enter_context(connection.makefile("rb")).read()
                worker, hits, visits = map(int, response.split()[-3:])
                requests += 1
                assert hits == visits == requests
                workers.add(worker)


@pytest.mark.parametrize(
    "options", ["", "--master", "--master --threads 2", "--master --py-call-uwsgi-fork-hooks"]
)
def test_each_worker_uses_the_clients_from_before_the_fork(options):
    with serving(f"--processes 4 {options}") as address:
        await_workers(address, 4)


@pytest.mark.parametrize("options", ["", "--master"])
def test_no_worker_is_forked_while_a_background_thread_wants_the_gil(options):
    with serving(f"--processes 40 {options}") as address:
        await_workers(address, 40)


def test_workers_exit_and_are_replaced():
    with serving("--master --processes 1 --max-requests 4 --min-worker-lifetime 0") as address:
        await_workers(address, 3)
