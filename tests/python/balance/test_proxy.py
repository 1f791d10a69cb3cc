"""Proxies in front of real servers."""

from __future__ import annotations

import contextlib
import http.client
import os
import re
import socket
import ssl
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie.__main__ import main
from coterie.balance import Healthy, LeastConnections, PeakEwma, Proxy, RoundRobin
from coterie.exceptions import ConfigError
from support.ports import free_ports
from support.programs import output_of
from support.systems import IS_WINDOWS
from support.waiting import TIMEOUT, eventually, refusing_address


class Backend(ThreadingHTTPServer):
    """A web server that answers with its name, or as a test tells it."""

    daemon_threads = True
    request_queue_size = 200

    def __init__(self, name: str, port: int = 0) -> None:
        self.name, self.seen, self.status = name, list[str](), 200
        self.may_answer = threading.Event()
        self.may_answer.set()
        self.connections: list[socket.socket] = []
        super().__init__(("127.0.0.1", port), Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def process_request(self, request: Any, client_address: Any) -> None:
        self.connections.append(request)
        super().process_request(request, client_address)

    def end(self) -> None:
        self.shutdown()
        self.server_close()
        for connection in self.connections:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Backend

    def do_GET(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if self.headers.get("Transfer-Encoding") == "chunked":
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size + 2)[:-2]
            self.rfile.readline()
        self.server.seen.append(self.path)
        self.server.may_answer.wait(TIMEOUT)
        text = self.headers["X-Forwarded-For"] if self.path == "/who" else self.server.name
        answer = body or str(text).encode()
        self.send_response(self.server.status)
        if self.path == "/stream":
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()
            self.wfile.write(
                b"".join(b"%x\r\n%s\r\n" % (len(answer), answer) for _ in range(100)) + b"0\r\n\r\n"
            )
            return
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(answer)

    def log_message(self, *_: Any) -> None:
        pass


for method in ("HEAD", "POST", "PUT"):
    setattr(Handler, f"do_{method}", Handler.do_GET)


@pytest.fixture
def backends() -> Iterator[Callable[[str], Backend]]:
    with contextlib.ExitStack() as stack:

        def start(name: str, port: int = 0) -> Backend:
            backend = Backend(name, port)
            stack.callback(backend.end)
            return backend

        yield start


def get(proxy: Proxy, path: str = "/", **options: Any) -> bytes:
    with urllib.request.urlopen(
        urllib.request.Request(f"http://{proxy.address}{path}", **options), timeout=TIMEOUT
    ) as answer:
        body: bytes = answer.read()
        return body


def raw(address: str, request: bytes) -> bytes:
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), TIMEOUT) as connection:
        connection.sendall(request)
        return b"".join(iter(lambda: connection.recv(65536), b""))


def test_requests_are_balanced_over_kept_connections(backends: Callable[[str], Backend]) -> None:
    one, other = backends("one"), backends("other")
    with Proxy("127.0.0.1:0", RoundRobin([one.address, other.address])) as proxy:
        client = http.client.HTTPConnection(proxy.address, timeout=TIMEOUT)
        answers = []
        for _ in range(6):
            client.request("GET", "/")
            answers.append(client.getresponse().read())
        assert answers == [b"one", b"other"] * 3
        client.request("HEAD", "/")
        assert client.getresponse().read() == b""
        client.request("GET", "/who")
        assert client.getresponse().read() == b"127.0.0.1"
        client.close()
        stats = proxy.stats()
        assert (stats.requests, stats.connections, stats.refused) == (8, 1, 0)
        assert sum(each.picks for each in stats.backends.values()) == 8


def test_bodies_of_any_size_and_kind_arrive_whole(backends: Callable[[str], Backend]) -> None:
    with Proxy("127.0.0.1:0", [backends("one").address]) as proxy:
        for size in (1, 5_000, 70_000, 5_000_000):
            body = os.urandom(size)
            assert get(proxy, data=body) == body
            client = http.client.HTTPConnection(proxy.address, timeout=TIMEOUT)
            client.request(
                "POST",
                "/",
                body=iter([body[:100], body[100:]]),
                encode_chunked=True,
                headers={"Transfer-Encoding": "chunked"},
            )
            assert client.getresponse().read() == body
            client.close()
        assert get(proxy, "/stream") == b"one" * 100


@pytest.mark.slow
def test_a_backend_that_ends_costs_no_request_and_is_used_again(backends: Callable[..., Backend]) -> None:
    one, other = backends("one"), backends("other", *free_ports(1))  # no connection takes this port meanwhile
    with Proxy("127.0.0.1:0", RoundRobin([one.address, other.address])) as proxy:
        assert {get(proxy), get(proxy)} == {b"one", b"other"}
        other.end()
        assert {get(proxy) for _ in range(20)} == {b"one"}
        backends("other again", other.server_port)
        eventually(lambda: get(proxy) == b"other again", "the backend gets no requests although it is back")


def test_a_request_that_may_have_been_seen_is_not_sent_twice() -> None:
    seen = []

    def hang_up(listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = listener.accept()
                seen.append(connection.recv(1000).split()[0])
                connection.close()

    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        for listener in (one, other):
            threading.Thread(target=hang_up, args=(listener,), daemon=True).start()
        addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in (one, other)]
        with Proxy("127.0.0.1:0", RoundRobin(addresses)) as proxy:
            for method, times in (("POST", 1), ("GET", 2)):
                seen.clear()
                answer = raw(
                    proxy.address, f"{method} / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n".encode()
                )
                assert answer.startswith(b"HTTP/1.1 502 ")
                assert seen == [method.encode()] * times


def test_the_log_and_not_the_client_learns_why_no_backend_answers(caplog: pytest.LogCaptureFixture) -> None:
    with refusing_address() as address, Proxy("127.0.0.1:0", [address]) as proxy:
        answer = raw(proxy.address, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        assert answer.startswith(b"HTTP/1.1 502 ")
        assert address.rpartition(":")[2].encode() not in answer
        eventually(lambda: f"answered 502 to 127.0.0.1: {address}: Connection refused" in caplog.text)
        proxy.remove(address)
        assert raw(proxy.address, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").startswith(b"HTTP/1.1 503 ")


def test_a_kept_connection_that_its_backend_closes_costs_no_request() -> None:
    def serve(connection: socket.socket) -> None:
        with connection:
            for _ in range(10):
                if not connection.recv(65536):
                    return
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
            connection.recv(65536)  # the next request meets a connection that closes

    def accept(listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, args=(listener,), daemon=True).start()
        with Proxy("127.0.0.1:0", [f"127.0.0.1:{listener.getsockname()[1]}"]) as proxy:
            assert [get(proxy) for _ in range(60)] == [b"ok"] * 60
            assert proxy.stats().repeated == 0


def test_a_response_that_arrives_together_with_interim_ones_is_passed_on() -> None:
    interim = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"

    def serve(listener: socket.socket) -> None:
        with listener.accept()[0] as connection:
            connection.recv(65536)
            connection.sendall(interim + b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
            connection.recv(65536)  # keeps the connection open

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, args=(listener,), daemon=True).start()
        with Proxy("127.0.0.1:0", [f"127.0.0.1:{listener.getsockname()[1]}"], timeout=30) as proxy:
            answer = raw(proxy.address, b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
    assert answer.startswith(interim + b"HTTP/1.1 200 OK\r\n")
    assert answer.endswith(b"\r\n\r\nok")


@pytest.mark.slow
def test_a_backend_that_hangs_costs_time_but_no_request(backends: Callable[[str], Backend]) -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=50) as hangs:  # it accepts, and never answers
        addresses = [f"127.0.0.1:{hangs.getsockname()[1]}", backends("one").address]
        with Proxy("127.0.0.1:0", RoundRobin(addresses), timeout=2) as proxy:
            assert [get(proxy) for _ in range(10)] == [b"one"] * 10
            assert proxy.stats().repeated == 1


def test_ambiguous_requests_are_refused_and_never_reach_a_backend(backends: Callable[[str], Backend]) -> None:
    one = backends("one")
    with Proxy("127.0.0.1:0", [one.address]) as proxy:
        hidden = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\nGET /hidden HTTP/1.1\r\nHost: a\r\n\r\n"
        answer = raw(proxy.address, hidden)
        assert answer.startswith(b"HTTP/1.1 400 ")
        assert answer.count(b"HTTP/1.1") == 1
        assert one.seen == []


def test_backends_change_under_load_without_a_lost_request(backends: Callable[[str], Backend]) -> None:
    one, other = backends("one"), backends("other")
    with Proxy("127.0.0.1:0", LeastConnections([one.address])) as proxy:
        answers: list[bytes] = []
        over = threading.Event()

        def ask() -> None:
            client = http.client.HTTPConnection(proxy.address, timeout=TIMEOUT)
            while not over.is_set():
                client.request("GET", "/")
                answers.append(client.getresponse().read())
            client.close()

        clients = [threading.Thread(target=ask) for _ in range(4)]
        for each in clients:
            each.start()
        for _ in range(250):
            proxy.add(other.address)
            proxy.drain(one.address)
            proxy.add(one.address)
            proxy.drain(other.address)
        over.set()
        for each in clients:
            each.join()
        assert set(answers) <= {b"one", b"other"}
        assert len(answers) == proxy.stats().requests


def test_a_full_backend_lets_requests_wait_for_a_limited_time(backends: Callable[[str], Backend]) -> None:
    one = backends("one")
    one.may_answer.clear()
    with Proxy("127.0.0.1:0", [one.address], requests=1, queue_timeout=0.3) as proxy:
        statuses = []

        def ask() -> None:
            answer = raw(proxy.address, b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            statuses.append(answer.split()[1])

        clients = [threading.Thread(target=ask) for _ in range(8)]
        for each in clients:
            each.start()
        eventually(lambda: len(statuses) == 7)
        one.may_answer.set()
        for each in clients:
            each.join()
        assert sorted(set(statuses)) == [b"200", b"503"]


def test_an_unhealthy_backend_gets_no_requests_until_it_is_well(backends: Callable[[str], Backend]) -> None:
    one, other = backends("one"), backends("other")
    other.status = 500
    with Proxy("127.0.0.1:0", RoundRobin([one.address, other.address]), check="/health") as proxy:

        def wait_for(expected: set[bytes]) -> None:
            eventually(lambda: {ask(), ask()} == expected)

        def ask() -> bytes:
            return raw(proxy.address, b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").rpartition(
                b"\r\n"
            )[2]

        wait_for({b"one"})
        other.status = 200
        wait_for({b"one", b"other"})


@pytest.mark.slow
def test_the_layers_of_a_balancer_learn_from_the_proxy(backends: Callable[[str], Backend]) -> None:
    one, other = backends("one"), backends("other")
    other.status = 500
    balancer = Healthy(
        PeakEwma([one.address, other.address], seed=1), consecutive_failures=1, ejection_time=60
    )
    with Proxy("127.0.0.1:0", balancer) as proxy:
        for _ in range(30):
            raw(proxy.address, b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        assert proxy.stats().backends[other.address].state == "refused"
        assert proxy.stats().backends[other.address].failures == 1


def test_bytes_and_addresses_pass_over_tcp() -> None:
    def echo(listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = listener.accept()
                with connection:
                    connection.sendall(b"".join(iter(lambda: connection.recv(65536), b"")))  # noqa: B023 - at once

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=echo, args=(listener,), daemon=True).start()
        backend = f"127.0.0.1:{listener.getsockname()[1]}"

        def ask(proxy: Proxy, text: bytes) -> bytes:
            host, _, port = proxy.address.rpartition(":")
            with socket.create_connection((host, int(port)), TIMEOUT) as client:
                client.sendall(text)
                client.shutdown(socket.SHUT_WR)
                return b"".join(iter(lambda: client.recv(65536), b""))

        with (
            Proxy("127.0.0.1:0", [backend], tcp=True, send_proxy_protocol=1) as last,
            Proxy("127.0.0.1:0", [last.address], tcp=True, send_proxy_protocol=2) as middle,
            Proxy("127.0.0.1:0", [backend], tcp=True, proxy_protocol=True, send_proxy_protocol=1) as behind,
        ):
            text = os.urandom(1_000_000)
            assert re.fullmatch(rb"PROXY TCP4 127.0.0.1 127.0.0.1 \d+ \d+\r\n", ask(last, text)[: -len(text)])
            twice = ask(middle, text)
            assert twice.endswith(text)
            assert b"\r\n\r\n\0\r\nQUIT\n" in twice
            reply = ask(behind, b"PROXY TCP4 10.1.2.3 10.0.0.1 4567 80\r\nhello")
            assert reply.startswith(b"PROXY TCP4 10.1.2.3 ")
            assert reply.endswith(b"\r\nhello")


@pytest.mark.slow
def test_connections_are_encrypted_on_both_sides(tmp_path: Path, backends: Callable[[str], Backend]) -> None:
    def certificate(name: str) -> tuple[str, str, str]:
        output_of("-m", "coterie", "certs", tmp_path, name)
        return (
            str(tmp_path / f"{name}.pem"),
            str(tmp_path / f"{name}-key.pem"),
            str(tmp_path / "authority.pem"),
        )

    chain, key, authority = certificate("web")
    trusting = ssl.create_default_context(cafile=authority)
    with (
        Proxy("127.0.0.1:0", [backends("one").address], certificate=chain, key=key) as inner,
        Proxy(
            "127.0.0.1:0", [f"https://localhost:{inner.address.rpartition(':')[2]}"], authorities=authority
        ) as outer,
    ):
        assert get(outer) == b"one"
        url = f"https://localhost:{inner.address.rpartition(':')[2]}/"
        with urllib.request.urlopen(url, context=trusting, timeout=TIMEOUT) as answer:
            assert answer.read() == b"one"

        def served() -> bytes | None:
            host, _, port = inner.address.rpartition(":")
            with (
                socket.create_connection((host, int(port)), TIMEOUT) as plain,
                trusting.wrap_socket(plain, server_hostname="localhost") as secure,
            ):
                return secure.getpeercert(binary_form=True)

        before = served()
        new_chain, new_key, _ = certificate("new")
        Path(key).write_bytes(Path(new_key).read_bytes())
        Path(chain).write_bytes(Path(new_chain).read_bytes())
        eventually(lambda: served() != before, "the new certificate is not used")


@pytest.mark.slow
def test_a_slow_encrypted_client_gets_the_last_bytes_of_a_backend_that_stays_connected(
    tmp_path: Path,
) -> None:
    main(["certs", str(tmp_path), "web"])
    trusting = ssl.create_default_context(cafile=tmp_path / "authority.pem")
    chain, key = tmp_path / "web.pem", tmp_path / "web-key.pem"
    # One of these just exceeds the system's buffers, so that its end stays in the buffer of TLS.
    sizes = range(20_000, 400_000, 20_000)

    def serve(listener: socket.socket) -> None:
        for size in sizes:
            with listener.accept()[0] as connection:
                connection.sendall(bytes(size))
                connection.recv(1)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, args=(listener,), daemon=True).start()
        backend = f"127.0.0.1:{listener.getsockname()[1]}"
        with Proxy("127.0.0.1:0", [backend], tcp=True, certificate=chain, key=key) as proxy:
            for size in sizes:
                plain = socket.socket()
                plain.settimeout(TIMEOUT)
                plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                if sys.platform == "linux":  # Windows and macOS refuse this option here
                    plain.setsockopt(
                        socket.IPPROTO_TCP, socket.TCP_MAXSEG, 536
                    )  # keeps the proxy's buffer small
                plain.connect(("127.0.0.1", int(proxy.address.rpartition(":")[2])))
                with trusting.wrap_socket(plain, server_hostname="localhost") as client:
                    time.sleep(0.05)
                    with client.makefile("rb") as reader:
                        assert len(reader.read(size)) == size


def test_an_access_log_has_a_line_for_each_request(
    tmp_path: Path, backends: Callable[[str], Backend]
) -> None:
    log = tmp_path / "access.log"
    one = backends("one")
    with Proxy("127.0.0.1:0", [one.address], access_log=log) as proxy:
        assert get(proxy, '/a"b') == b"one"
        raw(proxy.address, b"nonsense\r\n\r\n")
    first, second = log.read_text().splitlines()
    assert re.fullmatch(
        rf'127\.0\.0\.1 - - \[\d\d/\w{{3}}/\d{{4}}:\d\d:\d\d:\d\d \+0000\] "GET /a\\x22b HTTP/1\.1" 200 3 {one.address} \d\.\d{{6}}',
        first,
    )
    assert re.search(r'"nonsense" 400 [1-9]\d+ - ', second)


def test_a_proxy_that_closes_lets_requests_end(backends: Callable[[str], Backend]) -> None:
    one = backends("one")
    one.may_answer.clear()
    [port] = free_ports(1)  # no server that asks for any port gets this one afterwards
    proxy = Proxy(f"127.0.0.1:{port}", [one.address])

    def refuses() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) != 0

    answers: list[bytes] = []
    asking = threading.Thread(target=lambda: answers.append(get(proxy)))
    asking.start()
    eventually(lambda: one.seen)
    closing = threading.Thread(target=proxy.close)
    closing.start()
    eventually(refuses)
    one.may_answer.set()
    closing.join()
    asking.join()
    assert answers == [b"one"]
    with pytest.raises(OSError, match="refused"):
        get(proxy)
    proxy.close()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"listen": "8000"}, "listen"),
        ({"balancer": ["10.0.0.1"]}, "host:port"),
        ({"balancer": [("10.0.0.1", 80)]}, "host:port"),
        ({"balancer": RoundRobin(["a:1"], clock=time.monotonic)}, "clock"),
        ({"balancer": ["a:99999"]}, "host:port"),
        ({"timeout": 0}, "timeout"),
        ({"requests": 0}, "requests"),
        ({"certificate": "web.pem"}, "key"),
        ({"check": "health"}, "check"),
        ({"send_proxy_protocol": 1}, "tcp"),
        ({"backend_alpn": "h2"}, "tcp"),
        ({"backend_alpn": "h2,http/1.1", "tcp": True}, "one protocol"),
    ],
)
def test_arguments_that_make_no_sense_are_refused(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Proxy(**({"listen": "127.0.0.1:0", "balancer": ["a:1"]} | arguments))


@pytest.mark.slow
def test_the_command_serves_until_it_is_told_to_stop(backends: Callable[[str], Backend]) -> None:
    one, other = backends("one"), backends("other")
    command = [
        sys.executable,
        "-m",
        "coterie",
        "proxy",
        "--listen",
        "127.0.0.1:0",
        "--to",
        f"{one.address},{other.address}",
    ]
    with subprocess.Popen(
        [*command, "--policy", "round-robin"], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        address = process.stdout.readline().split()[-1]
        answers = {raw(address, b"GET / HTTP/1.0\r\n\r\n")[-3:] for _ in range(4)}
        assert answers == {b"one", b"her"}
        process.terminate()
        # Windows ends the process without asking it.
        assert process.wait(TIMEOUT) == (1 if IS_WINDOWS else 0)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--to", ""], "--to: it names no backend"),
        (["--to", "a:1", "--secret-file", "x"], "--certificate"),
        (["--to", "a:1", "--authorities", "x"], "--authorities: it is for backends with https"),
        (["--to", "a:1", "--certificate", "/nowhere", "--key", "/nowhere"], "nowhere"),
        (["--to", "a:1", "--tcp", "--backend-alpn", "h2"], "--backend-alpn: it is for backends with https"),
    ],
)
def test_the_command_refuses_options_without_effect(
    options: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["proxy", "--listen", "127.0.0.1:0", *options]) == 1
    assert message in capsys.readouterr().err


def test_the_backends_of_a_service_are_followed(backends: Callable[[str], Backend]) -> None:
    with coterie.connect("memory:") as client:
        web = client.service("web")
        one, other = backends("one"), backends("other")
        web.register(one.address)
        with Proxy("127.0.0.1:0", RoundRobin(web)) as proxy:
            assert get(proxy) == b"one"
            web.register(other.address)
            eventually(lambda: get(proxy) == b"other")
