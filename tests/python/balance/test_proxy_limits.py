"""A proxy at its limits: connections, retries, heads, new backends, the access log, and the end of the process."""

from __future__ import annotations

import contextlib
import os
import re
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

import coterie
from coterie.__main__ import main
from coterie.balance import RoundRobin
from support.ports import free_ports
from support.proxy.socket_ends import GET, OK, Wire, rest, until, wire_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually, refusing_address


def answer(client: socket.socket, backend: socket.socket) -> bytes:
    backend.sendall(OK)
    return until(client, b"\r\n\r\nok")


def connect(wire: Wire, address: str) -> socket.socket:
    port = int(address.rpartition(":")[2])
    return wire.stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT))


@contextlib.contextmanager
def command(wire: Wire, to: str = "") -> Iterator[tuple[subprocess.Popen[str], str]]:
    words = [sys.executable, "-m", "coterie", "proxy", "--listen", "127.0.0.1:0", "--to", to or wire.address]
    words += ["--timeout", "3600", "--connect-timeout", "3600"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process, process.stdout.readline().split()[-1]
        finally:
            process.kill()


@pytest.mark.slow
def test_a_new_client_replaces_an_idle_connection_but_no_busy_one(wire: Wire) -> None:
    wire.start(connections=2, timeout=3600)
    busy, busy_backend = wire.ask()
    idle, backend = wire.ask()
    assert answer(idle, backend) == OK
    new = wire.client(GET)
    assert rest(idle) == b""
    until(backend)
    assert answer(new, backend) == OK
    assert answer(busy, busy_backend) == OK


def test_a_connection_that_is_never_idle_yields_to_a_waiting_client(
    wire: Wire, caplog: pytest.LogCaptureFixture
) -> None:
    wire.start(connections=1, timeout=3600)
    busy, backend = wire.ask()
    new = wire.client(GET)
    eventually(lambda: "all 1 connections are in use" in caplog.text)
    assert b"Connection: close" in answer(busy, backend)
    busy.close()
    until(backend)
    assert answer(new, backend) == OK


@pytest.mark.slow
def test_an_added_backend_gets_no_request_before_it_passes_the_check(wire: Wire) -> None:
    added = Wire(wire.stack)  # never answers its check
    proxy = wire.start(RoundRobin, check="/health", connect_timeout=3600)

    def serve_until(path: bytes) -> None:
        line = b""
        while not line.startswith(b"GET %s " % path):
            with wire.accept() as backend:
                line = until(backend)
                backend.sendall(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")

    # The second check starts only after the proxy has handled the result of the first.
    serve_until(b"/health")
    serve_until(b"/health")
    proxy.add(added.address)
    for _ in range(4):
        client = wire.client(GET)
        eventually(lambda: proxy.stats().backends[wire.address].in_flight)
        serve_until(b"/")
        assert until(client).startswith(b"HTTP/1.1 204 ")
        eventually(lambda: not proxy.stats().requests_open)
    assert until(added.accept()).startswith(b"GET /health ")


@pytest.mark.slow
def test_a_request_is_retried_once_after_a_timeout(wire: Wire) -> None:
    proxy = wire.start(lambda _: [Wire(wire.stack).address for _ in range(5)], timeout=1)
    assert rest(wire.client(GET)).startswith(b"HTTP/1.1 504 ")
    assert sum(backend.picks for backend in proxy.stats().backends.values()) == 2


def test_a_request_that_crashes_backends_is_retried_twice(wire: Wire) -> None:
    backends = {each.listener: each for each in (Wire(wire.stack) for _ in range(5))}
    proxy = wire.start(lambda _: [each.address for each in backends.values()])
    client = wire.client(GET)
    while (ready := select.select([client, *backends], [], [], TIMEOUT)[0][0]) is not client:
        with backends[ready].accept() as backend:
            until(backend)
    assert rest(client).startswith(b"HTTP/1.1 502 ")
    assert proxy.stats().repeated == 2


def test_a_client_cannot_keep_its_connection_by_sending_its_head_slowly(wire: Wire) -> None:
    proxy = wire.start(timeout=0.3)
    client = wire.client()
    with contextlib.suppress(ConnectionError):
        # A proxy that lingers after its 408 takes all these bytes, whose pauses add up to 10 seconds.
        for _ in range(1000):
            client.sendall(b"G")
            time.sleep(0.01)
        pytest.fail("the connection is still open")
    eventually(lambda: proxy.stats().connections_open == 0)


@pytest.mark.parametrize("last", [b"A: b", b"Connection: close"], ids=["unchanged", "rewritten"])
def test_a_head_may_have_1000_fields(wire: Wire, last: bytes) -> None:
    wire.start()
    fields = b"X: y\r\n" * 998 + last + b"\r\n\r\n"
    client, backend = wire.ask(GET[:-2] + fields)
    backend.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n" + fields)
    assert wire.head.count(b"X: y") == until(client).count(b"X: y") == 998


def test_a_head_beyond_the_limits_is_refused(wire: Wire, caplog: pytest.LogCaptureFixture) -> None:
    wire.start()
    assert rest(wire.client(GET[:-2] + b"X: y\r\n" * 1000 + b"\r\n")).startswith(b"HTTP/1.1 431 ")
    assert rest(wire.client(GET[:-2] + b"Connection: " + b"a," * 101 + b"\r\n\r\n")).startswith(
        b"HTTP/1.1 400 "
    )
    client, backend = wire.ask()
    backend.sendall(b"HTTP/1.1 200 OK\r\n" + b"X: y\r\n" * 1001 + b"\r\n")
    assert rest(client).startswith(b"HTTP/1.1 502 ")
    eventually(lambda: "more than 1000 header fields" in caplog.text)


@pytest.mark.parametrize(
    ("chain", "logged"),
    [
        (b"192.0.2.3:5123, 127.0.0.2:80", "192.0.2.3"),
        (b"[2001:db8::1]:5123", "2001:db8::1"),
        (b"[2001:db8::1]", "2001:db8::1"),
        (b"2001:db8::1:80", "2001:db8::1:80"),
        (b"192.0.2.3:port", "127.0.0.1"),
    ],
)
def test_a_forwarded_address_may_have_a_port(wire: Wire, tmp_path: Path, chain: bytes, logged: str) -> None:
    proxy = wire.start(trusted_proxies=["127.0.0.0/8"], access_log=tmp_path / "log")
    answer(*wire.ask(GET[:-2] + b"X-Forwarded-For: %s\r\n\r\n" % chain))
    proxy.close()
    assert (tmp_path / "log").read_text().split()[0] == logged


@pytest.mark.parametrize("version", [b"1.1", b"1.0"])
@pytest.mark.parametrize(
    "parts",
    [
        (b"Transfer-Encoding: chunked\r\n\r\n3\r\nrow\r\n", b"2\r\nok\r\n0\r\nSum: 1\r\n\r\n"),
        (b"\r\nrow", b"ok"),
    ],
    ids=["chunked", "unframed"],
)
def test_the_access_log_counts_a_body_without_its_framing(
    wire: Wire, tmp_path: Path, version: bytes, parts: tuple[bytes, bytes]
) -> None:
    proxy = wire.start(access_log=tmp_path / "log")
    client, backend = wire.ask(GET.replace(b"1.1", version))
    backend.sendall(b"HTTP/1.1 200 OK\r\n" + parts[0])
    until(client, b"row")
    backend.sendall(parts[1])
    backend.close()
    proxy.close()
    assert '" 200 5 ' in (tmp_path / "log").read_text()


@pytest.mark.slow
@pytest.mark.unix("tools")
def test_a_blocked_access_log_stops_neither_requests_nor_the_end(
    wire: Wire, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    os.mkfifo(tmp_path / "pipe")
    wire.stack.callback(os.close, os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK))
    proxy = wire.start(access_log=tmp_path / "pipe")
    # Each of these lines has 32 KiB. The writer's batch and the pending lines hold at most 4 MiB each.
    for _ in range(300):
        with wire.client(b"\1" * 8192) as client:
            assert rest(client).startswith(b"HTTP/1.1 400 ")
    assert answer(*wire.ask()) == OK
    proxy.close()
    eventually(lambda: "its last lines may be lost" in caplog.text)
    assert caplog.text.count("so lines are dropped") == 1


@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
def test_a_full_disk_causes_a_warning(wire: Wire, caplog: pytest.LogCaptureFixture) -> None:
    proxy = wire.start(access_log="/dev/full")
    assert answer(*wire.ask()) == OK
    proxy.close()
    eventually(lambda: "/dev/full cannot be written, so lines are lost: No space" in caplog.text)


@pytest.mark.slow
def test_a_rotated_access_log_is_created_again(wire: Wire, tmp_path: Path) -> None:
    log = tmp_path / "log"
    proxy = wire.start(access_log=log)
    log.rename(tmp_path / "old")
    eventually(log.exists)
    answer(*wire.ask())
    proxy.close()
    assert '"GET / HTTP/1.1" 200 2 ' in log.read_text()


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_a_second_signal_ends_the_wait_for_open_requests(wire: Wire) -> None:
    with command(wire) as (process, address):
        assert process.stderr is not None
        connect(wire, address).sendall(GET)
        until(wire.accept())
        process.send_signal(signal.SIGINT)
        assert any("waiting up to 30 seconds for 1 open request" in line for line in process.stderr)
        process.send_signal(signal.SIGINT)
        assert process.wait(25) == 0
        assert "1 unfinished request" in process.stderr.read()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="changes the limit of another process")
def test_a_lack_of_descriptors_is_logged_once(wire: Wire) -> None:
    with command(wire) as (process, address):
        assert process.stderr is not None
        limits = psutil.Process(process.pid).rlimit(psutil.RLIMIT_NOFILE)
        psutil.Process(process.pid).rlimit(psutil.RLIMIT_NOFILE, (3, limits[1]))
        client = connect(wire, address)
        client.sendall(GET)
        assert any("cannot accept" in line for line in process.stderr)
        assert not select.select([client], [], [], 0.2)[0]  # four more attempts
        psutil.Process(process.pid).rlimit(psutil.RLIMIT_NOFILE, limits)
        assert answer(client, wire.accept()) == OK
        process.terminate()
        assert "cannot accept" not in process.stderr.read()


def test_the_help_has_the_default_timeout_and_sets_the_options_for_a_cluster_apart(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with contextlib.suppress(SystemExit):
        main(["proxy", "--help"])
    text = " ".join(capsys.readouterr().out.split())
    assert "(default 60, or 3600 with --tcp)" in text
    assert re.search(r"connection to a cluster:.* --tls-certificate", text)


@pytest.mark.slow
def test_the_command_follows_its_service_into_a_new_cluster(wire: Wire, tmp_path: Path) -> None:
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    with coterie.Member("a", listen=listen, data_dir=tmp_path / "lost") as member:
        for number in range(100):
            member.kv["key"] = str(number)
        member.service("web").register(wire.stack.enter_context(refusing_address()))
        process, address = wire.stack.enter_context(command(wire, f"{member.url}/web"))
    with coterie.Member("a", listen=listen, data_dir=tmp_path / "new") as member:
        member.service("web").register(wire.address)
        assert any("follows the service 'web' again" in line for line in process.stderr)
        client = connect(wire, address)
        client.sendall(GET)
        assert answer(client, wire.accept()) == OK
