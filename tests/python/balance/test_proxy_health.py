"""Which backend gets a request when some are unhealthy, and what happens to requests when the proxy closes."""

from __future__ import annotations

import select
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie.balance import Healthy, RoundRobin, Route, _proxy
from support.proxy.socket_ends import GET, OK, Wire, rest, until, wire_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually


class Handler(BaseHTTPRequestHandler):
    server: Any

    def do_GET(self) -> None:
        if self.path != "/health":
            self.server.paths.append(self.path)
        if self.path == "/slow":
            self.server.release.wait(TIMEOUT)
            return
        self.send_response({"/health": self.server.health, "/bug": 500}.get(self.path, 200))
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        pass


class Server(ThreadingHTTPServer):
    """A backend that fails its check at first, and records the paths of all other requests."""

    def __init__(self, wire: Wire) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.address, self.health, self.release = f"127.0.0.1:{self.server_port}", 503, threading.Event()
        self.paths: list[str] = []
        wire.stack.enter_context(self)
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        wire.stack.callback(self.shutdown)
        wire.stack.callback(self.release.set)

    def recover(self, caplog: pytest.LogCaptureFixture) -> None:
        """Pass the check, and wait until the proxy knows."""
        eventually(lambda: f"{self.address} is unhealthy (/health answers 503)" in caplog.text)
        self.health = 200
        eventually(lambda: f"{self.address} is healthy again" in caplog.text)


@pytest.fixture(autouse=True)
def _log_recoveries(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "coterie")


def status(wire: Wire, path: str = "/") -> int:
    return int(rest(wire.client(f"GET {path} HTTP/1.0\r\n\r\n".encode())).split()[1])


@pytest.mark.slow
def test_a_timeout_sends_no_request_to_a_backend_that_fails_its_check(
    wire: Wire, caplog: pytest.LogCaptureFixture
) -> None:
    ready, cold = Server(wire), Server(wire)
    wire.start(lambda _: [ready.address, cold.address], check="/health", timeout=2)
    ready.recover(caplog)
    assert status(wire, "/slow") == 504
    status(wire, "/next")
    eventually(lambda: "/next" in ready.paths + cold.paths)
    assert cold.paths == []


def test_an_ejected_backend_is_preferred_to_one_that_fails_its_check(
    wire: Wire, caplog: pytest.LogCaptureFixture
) -> None:
    ready, cold = Server(wire), Server(wire)
    wire.start(lambda _: Healthy(RoundRobin([ready.address, cold.address])), check="/health")
    ready.recover(caplog)
    assert [status(wire, "/bug") for _ in range(5)] == [500] * 5
    eventually(lambda: f"ejected {ready.address!r}" in caplog.text)
    assert [status(wire) for _ in range(4)] == [200] * 4
    assert cold.paths == []


@pytest.mark.slow
def test_a_sole_backend_gets_requests_once_it_has_passed_its_check(
    wire: Wire, caplog: pytest.LogCaptureFixture
) -> None:
    server = Server(wire)
    wire.start(lambda _: [server.address], check="/health", check_failures=1, queue_timeout=3600)
    assert (status(wire), server.paths) == (503, [])
    server.recover(caplog)
    server.health = 500
    eventually(lambda: "/health answers 500" in caplog.text)
    assert status(wire) == 200


def test_a_request_waits_for_the_first_check(wire: Wire) -> None:
    wire.start(check="/health", queue_timeout=3600)
    client, check = wire.client(GET), wire.accept()
    eventually(lambda: wire.proxy.stats().requests_open)
    assert until(check).startswith(b"GET /health ")
    check.sendall(OK)
    while (head := until(backend := wire.accept())).startswith(b"GET /health "):
        backend.sendall(OK)
    backend.sendall(OK)
    assert head.startswith(b"GET / ")
    assert until(client).startswith(b"HTTP/1.1 200 ")


@pytest.mark.slow
def test_a_route_has_its_own_thresholds(wire: Wire, caplog: pytest.LogCaptureFixture) -> None:
    route = Route([wire.address], check="/ping", check_failures=2, check_successes=3)
    wire.start(lambda _: ["127.0.0.1:1"], routes={"/a": route})
    before = []
    for code in (200, 500, 200, 500, 500, 200, 200, 500, 200, 200, 200):
        check = wire.accept()
        assert until(check).startswith(b"GET /ping ")
        before.append(len(caplog.records))
        check.sendall(b"HTTP/1.1 %d -\r\n\r\n" % code)
    eventually(lambda: "healthy again" in caplog.text)
    eventually(lambda: "unhealthy" in caplog.records[0].message)
    assert (before[:5], before[-1], len(caplog.records)) == ([0] * 5, 1, 2)


@pytest.mark.slow
@pytest.mark.parametrize("is_draining", [False, True])
def test_a_backend_that_is_added_again_must_pass_the_check_again(
    wire: Wire, caplog: pytest.LogCaptureFixture, is_draining: bool
) -> None:
    steady, restarted = Server(wire), Server(wire)
    proxy = wire.start(lambda _: RoundRobin([restarted.address, steady.address]), check="/health")
    restarted.recover(caplog)
    if is_draining:
        wire.client(b"GET /slow HTTP/1.0\r\n\r\n")
        eventually(lambda: restarted.paths)
    steady.recover(caplog)
    proxy.drain(restarted.address)
    restarted.health = 503
    proxy.add(restarted.address)
    assert [status(wire) for _ in range(4)] == [200] * 4
    assert "/" not in restarted.paths


@pytest.mark.slow
def test_a_check_may_take_as_long_as_a_connection(wire: Wire) -> None:
    wire.start(check="/health", connect_timeout=3600)
    backend = wire.accept()
    until(backend)
    assert not select.select([backend], [], [], 2.2)[0], "the proxy has given up"


def test_an_invalid_address_in_a_service_is_skipped(wire: Wire, caplog: pytest.LogCaptureFixture) -> None:
    server = Server(wire)
    web = wire.stack.enter_context(coterie.connect("memory:")).service("web")
    web.register("127.0.0.1:99999")
    web.register(server.address)
    wire.start(lambda _: Healthy(RoundRobin(web)))
    assert "skips an address of the service: backend '127.0.0.1:99999'" in caplog.text
    assert [status(wire) for _ in range(4)] == [200] * 4


@pytest.mark.parametrize(("line", "expected"), [(b"GET /a b HTTP/1.1", b"400"), (b"GET /a HTTP/2.0", b"505")])
def test_only_another_version_gets_status_505(wire: Wire, line: bytes, expected: bytes) -> None:
    wire.start()
    assert rest(wire.client(line + b"\r\nHost: a\r\n\r\n")).split()[1] == expected


def logged(path: Path) -> list[list[str]]:
    """Return the request, the status, the size and the backend of each line."""
    lines = (line.split('"') for line in path.read_text().splitlines())
    return sorted([request, *outcome.split()[:3]] for _, request, outcome in lines)


def test_requests_that_are_cut_at_the_end_are_logged(wire: Wire, tmp_path: Path) -> None:
    proxy = wire.start(access_log=tmp_path / "log")
    wire.ask(b"POST /pay HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n")
    upgrade = b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n"
    for request, response in [
        (b"GET /ws HTTP/1.1\r\nHost: a\r\n" + upgrade, b"HTTP/1.1 101 Yes\r\n" + upgrade + b"part"),
        (b"GET /long HTTP/1.1\r\nHost: a\r\n\r\n", b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\npart"),
        (GET, OK),
    ]:
        client, backend = wire.ask(request)
        backend.sendall(response)
        until(client, response[-4:])
    proxy.close(0)
    assert logged(tmp_path / "log") == [
        ["GET / HTTP/1.1", "200", "2", wire.address],
        ["GET /long HTTP/1.1", "200", "4", wire.address],
        ["GET /ws HTTP/1.1", "101", "4", wire.address],
        ["POST /pay HTTP/1.1", "444", "0", wire.address],
    ]


def test_a_tcp_connection_that_is_cut_at_the_end_is_logged(wire: Wire, tmp_path: Path) -> None:
    proxy = wire.start(tcp=True, access_log=tmp_path / "log")
    client, backend = wire.ask()
    backend.sendall(b"part")
    until(client, b"part")
    proxy.close(0)
    assert logged(tmp_path / "log") == [["TCP", "200", "4", wire.address]]


def test_a_closing_proxy_waits_for_the_first_request_of_a_client(
    wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_proxy, "_FIRST_REQUEST_WAIT", 3600)
    proxy = wire.start()
    client = wire.client()
    eventually(lambda: proxy.stats().connections_open)
    closing = threading.Thread(target=proxy.close, args=(3600,), daemon=True)
    closing.start()
    closing.join(0.2)
    assert closing.is_alive()
    client.sendall(GET)
    wire.accept().sendall(OK)
    assert rest(client).startswith(b"HTTP/1.1 200 ")
    closing.join(TIMEOUT)
    assert not closing.is_alive()


def test_a_client_that_sends_nothing_does_not_keep_the_proxy_open(
    wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_proxy, "_FIRST_REQUEST_WAIT", 0.05)
    proxy = wire.start(timeout=3600)
    client = wire.client()
    eventually(lambda: proxy.stats().connections_open)
    proxy.close(3600)
    assert rest(client) == b""
