"""The proxy's features for web sites: kinds of backends, routes, buffering, trust, stickiness, and the process."""

from __future__ import annotations

import contextlib
import os
import re
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import psutil
import pytest

from coterie import aio, metrics
from coterie.balance import Healthy, Proxy, RoundRobin
from coterie.exceptions import ConfigError
from support.proxy.socket_ends import GET, OK, Wire, rest, until, wire_fixture  # noqa: F401 - a fixture
from support.systems import IS_WINDOWS
from support.waiting import TIMEOUT, eventually, refusing_address

CHUNKS = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n"


class Named(BaseHTTPRequestHandler):
    """Answers with its address. The first server is healthy for the host `site`; the others redirect its check."""

    protocol_version = "HTTP/1.1"
    wbufsize = -1
    server: Any

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/slow":
            self.server.release.wait(TIMEOUT)
        is_sick = self.path == "/health" and not (self.server.is_first and self.headers["Host"] == "site")
        self.send_response(301 if is_sick else 200)
        self.send_header("Content-Length", str(len(self.server.address)))
        self.end_headers()
        self.wfile.write(self.server.address.encode())

    def log_message(self, *_: Any) -> None:
        pass


RELEASE = threading.Event()


@pytest.fixture(scope="module")
def servers() -> Iterator[list[str]]:
    with contextlib.ExitStack() as stack:
        addresses: list[str] = []
        for _ in range(5):
            server: Any = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Named))
            server.address, server.is_first, server.release = (
                f"127.0.0.1:{server.server_port}",
                not addresses,
                RELEASE,
            )
            threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
            stack.callback(server.shutdown)
            addresses.append(server.address)
        yield addresses


def get(address: str, path: str = "/", **headers: str) -> str:
    with contextlib.closing(HTTPConnection(address, timeout=TIMEOUT)) as client:
        client.request("GET", path, headers=headers)
        return client.getresponse().read().decode()


@contextlib.contextmanager
def command(*options: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    words = ["sh", "-c", 'ulimit -Sn 256; exec "$@"', "-", sys.executable, "-m", "coterie", "proxy"]
    with subprocess.Popen(
        [*words, "--listen", "127.0.0.1:0", *options], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        try:
            yield process, process.stdout.readline().split()[-1]
        finally:
            process.kill()


@pytest.mark.skipif(not IS_WINDOWS, reason="other systems have Unix sockets")
@pytest.mark.parametrize("path", ["/run/web.sock", r"C:\web.sock"])
def test_a_unix_socket_is_refused_on_windows(path: str) -> None:
    with pytest.raises(
        ConfigError, match=r"not available on Windows; let the backend listen at 127\.0\.0\.1"
    ):
        Proxy("127.0.0.1:0", [f"unix:{path}"])


@pytest.mark.unix("refused")
def test_a_backend_may_be_a_unix_socket(wire: Wire) -> None:
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as wire.listener:
        wire.listener.bind(f"{directory}/web")
        wire.listener.listen()
        wire.start(lambda _: [f"unix:{directory}/web"])
        client, backend = wire.ask()
        backend.sendall(OK)
        assert until(client, b"ok") == OK
        client.sendall(GET)
        assert until(backend) == wire.head


def test_a_full_backend_queues_instead_of_overflowing_to_one_that_fails_its_check(
    wire: Wire, servers: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    checks = {"check": "/health", "check_host": "site", "check_status": 200}
    proxy = wire.start(lambda _: servers[:2], requests=1, queue_timeout=3600, **checks)
    eventually(lambda: f"{servers[1]} is unhealthy (/health answers 301)" in caplog.text)
    # Until the other backend has passed its first check, both take turns.
    eventually(lambda: {get(proxy.address) for _ in range(3)} == {servers[0]})
    eventually(lambda: proxy.stats().requests_open == 0)
    clients = [wire.client(b"GET /slow HTTP/1.0\r\n\r\n") for _ in range(3)]
    eventually(lambda: proxy.stats().requests_open == 3)
    RELEASE.set()
    assert all(rest(client).endswith(servers[0].encode()) for client in clients)


def test_the_most_specific_host_and_then_the_longest_prefix_gets_a_request(servers: list[str]) -> None:
    routes = dict(
        zip(
            ["/api", "/api/v2/", "*.example.com", "shop.example.com/api"],
            ([each] for each in servers[1:]),
            strict=True,
        )
    )
    with Proxy("127.0.0.1:0", servers[:1], routes=routes) as proxy:
        for host, path, expected in [
            ("a", "/", 0),
            ("a", "/api", 1),
            ("a", "/api?b", 1),
            ("a", "/apis", 0),
            ("a", "/api/v2", 1),
            ("a", "/api/v2/b", 2),
            ("a", "/b/..//%61pi/./v2/", 2),
            ("a", "/api/%2e%2e/b", 0),
            ("example.com", "/", 0),
            ("www.example.com", "/api", 3),
            ("shop.example.com", "/", 3),
            ("SHOP.example.com.:80", "/api/v2/", 4),
            ("a", "http://shop.example.com/api", 4),
        ]:
            assert get(proxy.address, path, Host=host) == servers[expected], (host, path)
        assert list(proxy.stats().backends) == servers
        proxy.routes["/api"].add(servers[0])
        assert {get(proxy.address, "/api") for _ in range(6)} == set(servers[:2])


@pytest.mark.parametrize("size", [5, 65_536, 65_537, 1_000_000])
@pytest.mark.parametrize("buffers", [None, True])
def test_a_buffered_body_reaches_the_backend_whole_and_with_a_length(
    wire: Wire, size: int, buffers: bool | None
) -> None:
    proxy = wire.start(buffer_requests=buffers)
    body = os.urandom(size)
    client = wire.client(CHUNKS + b"Expect: 100-continue\r\n\r\n")
    assert until(client) == b"HTTP/1.1 100 Continue\r\n\r\n"
    client.sendall(b"1\r\n%s\r\n%x\r\n%s\r\n" % (body[:1], size - 1, body[1:]))
    assert (proxy.stats().requests_open, proxy.stats().backends[wire.address].picks) == (1, 0)
    client.sendall(b"0\r\n\r\n" + GET)
    backend = wire.accept()
    assert until(backend).startswith(
        b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\nX-Forwarded" % size
    )
    with backend.makefile("rb") as reader:
        assert reader.read(size) == body
    backend.sendall(OK)
    assert until(client, b"ok") == OK
    assert until(backend).startswith(b"GET / ")


def test_a_body_above_the_limit_is_refused(wire: Wire) -> None:
    wire.start(buffer_requests=True, buffer_max=4)
    for message in (CHUNKS + b"\r\n3\r\nabc\r\n2\r\nde\r\n", b"POST / HTTP/1.0\r\nContent-Length: 5\r\n\r\n"):
        assert rest(wire.client(message)).startswith(b"HTTP/1.1 413 ")
    assert not select.select([wire.listener], [], [], 0)[0]


def test_by_default_only_chunked_bodies_are_buffered_and_limited(wire: Wire) -> None:
    wire.start(buffer_max=4)
    assert b"buffer_max" in rest(wire.client(CHUNKS + b"\r\n5\r\nabcde\r\n"))
    wire.ask(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\n")
    _, backend = wire.ask(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nabcde")
    assert until(backend, b"e") == b"abcde"


def test_without_buffering_chunks_are_streamed(wire: Wire) -> None:
    wire.start(buffer_requests=False)
    _, backend = wire.ask(CHUNKS + b"\r\n3\r\nabc\r\n")
    assert until(backend, b"abc") == b"3\r\nabc"


@pytest.mark.parametrize(
    "name", [b"True-Client-IP", b"x-scheme", b"Client-IP", b"X-Forwarded-Ssl", b"SCRIPT_NAME"]
)
@pytest.mark.parametrize("trusted", [None, [], ["127.0.0.1"]])
def test_other_forwarding_headers_need_trust_too(
    wire: Wire, caplog: pytest.LogCaptureFixture, name: bytes, trusted: list[str] | None
) -> None:
    wire.start(trusted_proxies=trusted)
    wire.ask(GET[:-2] + name + b": claim\r\nX-Request-ID: 7\r\n\r\n")
    assert (b"claim" in wire.head) == bool(trusted)
    assert b"X-Request-ID: 7" in wire.head
    if trusted is None:
        eventually(lambda: "name it in trusted_proxies" in caplog.text)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_the_statistics_and_metrics_show_a_backend_that_is_down(servers: list[str], host: str) -> None:
    with refusing_address() as address:
        dead = address.replace("127.0.0.1", host)
        with Proxy("127.0.0.1:0", [servers[0]], routes={"/a": [dead]}, check="/") as proxy:
            eventually(lambda: proxy.stats().backends[dead].reason.startswith("down"))
            eventually(lambda: proxy.stats().backends[servers[0]].state == "active")
            assert proxy.stats().backends[dead].state == "refused"
            assert proxy.routes["/a"].stats().backends[dead].state == "refused"
            assert proxy.balancer.stats().backends[servers[0]].state == "active"
            with metrics.serve("127.0.0.1:0", proxy) as server, urlopen(f"{server.url}/metrics") as page:
                assert re.search(rf'is_active\{{.*"{dead}".*\}} 0', page.read().decode())


def test_a_client_that_awaits_a_response_in_a_chunked_body_learns_how_to_stream(wire: Wire) -> None:
    host, port = wire.start(timeout=0.2).address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=10) as client:
        client.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n")
        response = rest(client)
    assert response.startswith(b"HTTP/1.1 408")
    assert b"--no-buffer-requests" in response


def test_a_backend_is_shown_as_avoided_until_it_answers(wire: Wire) -> None:
    proxy = wire.start()
    client, backend = wire.ask()
    backend.close()
    rest(client)
    assert proxy.stats().backends[wire.address].reason.startswith("avoided")
    client, backend = wire.ask()
    backend.sendall(OK)
    until(client, b"ok")
    assert proxy.stats().backends[wire.address].state == "active"


@pytest.mark.parametrize(
    ("name", "remedy"),
    [("balancer", "reload"), ("routes", "reload"), ("backups", "reload"), ("timeout", "another proxy")],
)
def test_an_assignment_without_effect_is_refused(wire: Wire, name: str, remedy: str) -> None:
    proxy = wire.start()
    with pytest.raises(AttributeError, match=remedy):
        setattr(proxy, name, {"/a": RoundRobin(["127.0.0.1:1"])})
    with pytest.raises(AttributeError):
        setattr(aio.Proxy("127.0.0.1:0", [wire.address]), name, None)
    proxy.balancer, proxy.note = proxy.balancer, "the user's own"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="changes the limit of another process")
def test_idle_clients_leave_descriptors_for_new_ones(servers: list[str]) -> None:
    with (
        command("--to", servers[0], "--timeout", "none") as (process, address),
        contextlib.ExitStack() as stack,
    ):
        psutil.Process(process.pid).rlimit(psutil.RLIMIT_NOFILE, (100, 100))
        for _ in range(110):
            client = stack.enter_context(contextlib.closing(HTTPConnection(address, timeout=TIMEOUT)))
            client.request("GET", "/")
            assert client.getresponse().read().decode() == servers[0]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="changes the limit of another process")
def test_large_buffered_uploads_wait_for_descriptors() -> None:
    class Slow(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            time.sleep(0.3)
            self.send_response(204)
            self.end_headers()

    class Server(ThreadingHTTPServer):
        request_queue_size = 128

    def body() -> Iterator[bytes]:
        yield bytes(100_000)
        time.sleep(0.3)  # until the proxy has admitted as many clients as it can

    def upload(_: int) -> int:
        with contextlib.closing(HTTPConnection(address, timeout=TIMEOUT)) as client:
            client.request("POST", "/", body())
            return client.getresponse().status

    with (
        Server(("127.0.0.1", 0), Slow) as server,
        command("--to", f"127.0.0.1:{server.server_port}") as (process, address),
        ThreadPoolExecutor(81) as threads,
    ):
        psutil.Process(process.pid).rlimit(psutil.RLIMIT_NOFILE, (128, 128))
        threads.submit(server.serve_forever)
        try:
            assert set(threads.map(upload, range(80))) == {204}
        finally:
            server.shutdown()


@pytest.mark.slow
def test_a_client_that_stalls_in_its_handshake_yields_to_a_new_one(wire: Wire) -> None:
    wire.start(connections=1, proxy_protocol=True, timeout=3600)
    stalled = wire.client()
    wire.ask(b"PROXY UNKNOWN\r\n" + GET)
    assert rest(stalled) == b""


@pytest.mark.parametrize(
    ("trusted", "chain", "protocol", "others", "logged"),
    [
        (None, "127.0.0.1", "http", False, "127.0.0.1"),
        (["127.0.0.1", "10.0.0.0/8"], "1.1.1.1, 2.2.2.2, 10.0.0.1, 127.0.0.1", "https", True, "2.2.2.2"),
        (["10.0.0.0/8", "::/0"], "127.0.0.1", "http", False, "127.0.0.1"),
        ([], "127.0.0.1", "http", False, "127.0.0.1"),
    ],
)
def test_only_trusted_proxies_may_describe_a_client(
    wire: Wire,
    tmp_path: Path,
    *,
    trusted: list[str] | None,
    chain: str,
    protocol: str,
    others: bool,
    logged: str,
) -> None:
    proxy = wire.start(trusted_proxies=trusted, access_log=tmp_path / "log")
    client, backend = wire.ask(
        GET[:-2]
        + b"X-Forwarded-For: 1.1.1.1, 2.2.2.2, 10.0.0.1\r\nX-Forwarded-Proto: https\r\nX_Forwarded_For: 6.6.6.6\r\n"
        b"X-Forwarded-Host: b\r\nForwarded: for=c\r\nX-Real-IP: d\r\n\r\n"
    )
    expected = ["Host: a", f"X-Forwarded-For: {chain}", f"X-Forwarded-Proto: {protocol}"]
    expected += ["X-Forwarded-Host: b", "Forwarded: for=c", "X-Real-IP: d"] if others else []
    assert sorted(wire.head.decode().splitlines()[1:-1]) == sorted(expected)
    backend.sendall(OK)
    until(client, b"ok")
    proxy.close()
    assert (tmp_path / "log").read_text().split()[0] == logged


@pytest.mark.parametrize(
    ("sticky", "field", "form"),
    [("cookie:id", "Cookie", "sid={1}; id={0}; b={1}"), ("header:user", "User", "{0}")],
)
def test_a_cookie_or_header_keeps_its_backend(servers: list[str], sticky: str, field: str, form: str) -> None:
    with Proxy("127.0.0.1:0", servers, sticky=sticky) as proxy:
        for user in range(10):
            owner = proxy.balancer.pick(str(user))
            assert {get(proxy.address, **{field: form.format(user, noise)}) for noise in range(3)} == {owner}
        assert get(proxy.address) == proxy.balancer.pick("127.0.0.1")


def test_the_access_log_names_a_refused_request_and_each_connection_of_tcp(
    wire: Wire, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    proxy = wire.start(access_log=log)
    client, backend = wire.ask()
    backend.sendall(OK)
    until(client, b"ok")
    client.sendall(b"GET /second HTTP/1.1\r\nCookie: " + b"a" * 70_000)
    body = rest(client).partition(b"\r\n\r\n")[2]
    proxy.close()
    proxy = wire.start(access_log=log, tcp=True)
    client, backend = wire.ask()
    backend.sendall(b"hello")
    backend.close()
    assert rest(client) == b"hello"
    client.close()
    proxy.close()
    assert re.findall(r'"(.*)" (\d+) (\d+) (\S+)', log.read_text()) == [
        ("GET / HTTP/1.1", "200", "2", wire.address),
        ("GET /second HTTP/1.1", "431", str(len(body)), "-"),
        ("TCP", "200", "5", wire.address),
    ]


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_the_command_takes_several_options_and_survives_the_signals_of_nginx(servers: list[str]) -> None:
    options = [
        "--to",
        servers[0],
        "--to",
        servers[1],
        "--route",
        f"/a={servers[2]}",
        "--trusted-proxies",
        "none",
    ]
    with command(*options, "--policy", "round-robin") as (process, address):
        process.send_signal(signal.SIGHUP)
        process.send_signal(signal.SIGUSR1)
        assert [get(address, path) for path in ("/", "/", "/a")] == servers[:3]
        process.terminate()
        assert process.wait(TIMEOUT) == 0


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_command_raises_its_limit_of_files_and_idle_connections_hold_no_buffers(
    servers: list[str],
) -> None:
    with command("--to", servers[0]) as (process, address), contextlib.ExitStack() as stack:
        soft, hard = psutil.Process(process.pid).rlimit(psutil.RLIMIT_NOFILE)
        assert soft >= min(hard, 20_000)

        def kibibytes_after(connections: int) -> int:
            for _ in range(connections):
                client = stack.enter_context(contextlib.closing(HTTPConnection(address, timeout=TIMEOUT)))
                client.request("GET", "/", bytes(200_000))
                assert client.getresponse().read()
            return int(re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[0])

        before = kibibytes_after(10)
        assert kibibytes_after(150) - before < 150 * 25


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="changes the limit of another process")
def test_too_many_open_files_are_not_the_fault_of_the_backend(
    servers: list[str], capfd: pytest.CaptureFixture[str]
) -> None:
    with command("--to", servers[0]) as (process, address):
        used = {int(each.name) for each in Path(f"/proc/{process.pid}/fd").iterdir()}
        limit = min(set(range(1000)) - used) + 1  # room for the client's connection alone
        psutil.Process(process.pid).rlimit(psutil.RLIMIT_NOFILE, (limit, limit))
        assert get(address).startswith("503 ")
    assert "is unhealthy" not in capfd.readouterr().err


class Picky(RoundRobin[str]):
    def pick(self, *_: Any, **__: Any) -> str:
        return "a:1"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"balancer": Picky(["a:1"])}, "Picky overrides pick"),
        ({"routes": {"/a": Healthy(Picky(["a:1"]))}}, "Picky overrides pick"),
        ({"routes": {"/a": "a:1"}}, "list"),
        ({"routes": {"a:80/b": ["a:1"]}}, "without a port"),
        ({"routes": {"/a/*": ["a:1"]}}, "patterns"),
        ({"routes": {"a": ["a:1"], "A/": ["a:1"]}}, "the same"),
        ({"routes": {"/a": ["a:1"]}, "tcp": True}, "needs HTTP"),
        ({"sticky": "id"}, "cookie:NAME"),
        ({"sticky": "cookie:id", "balancer": RoundRobin(["a:1"])}, "Hashed"),
        ({"buffer_max": 5, "buffer_requests": False}, "buffer_requests"),
        ({"buffer_max": 5, "tcp": True}, "needs HTTP"),
        ({"check_host": "a"}, "need `check`"),
        ({"check": "/", "check_status": 99}, "check_status"),
        ({"trusted_proxies": ["office"]}, "trusted_proxies"),
    ],
)
def test_arguments_without_effect_are_refused(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Proxy(**({"listen": "127.0.0.1:0", "balancer": ["a:1"]} | arguments))
