"""The adapters of httpx and requests, against HTTP servers on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import io
import pickle
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
import requests
from pymemcache import HashClient

import coterie
from coterie.balance import Hashed, Healthy, RoundRobin
from coterie.balance.httpx import AsyncTransport, Transport
from coterie.balance.requests import Adapter
from coterie.ring import ConsistentHash, MemcacheHasher
from support.proxy.socket_ends import openssl
from support.waiting import TIMEOUT, eventually, refusing_address

ERRORS = (httpx.TransportError, requests.ConnectionError, requests.Timeout)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def answer(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.seen.append((self.path, self.headers["Host"], self.headers["Cookie"], body))
        self.server.clients.add(self.client_address)
        if self.server.status == "hangs":
            self.rfile.read()  # until the client leaves
        if isinstance(self.server.status, str):
            self.close_connection = True
            return
        self.send_response(302 if self.path == "/old" else self.server.status)
        if self.path == "/old":
            self.send_header("Location", "/new")
            self.send_header("Set-Cookie", "visit=1")
        self.send_header("Content-Length", str(len(self.server.address)))
        self.end_headers()
        self.wfile.write(self.server.address.encode())

    do_GET = do_PUT = do_POST = answer  # noqa: N815 - the names of http.server

    def log_message(self, *_: Any) -> None:
        pass


class Server(ThreadingHTTPServer):
    """Answers with a status and its address. With "closes" or "hangs" it reads the request, and does not answer."""

    def __init__(self, status: int | str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.status, self.seen = status, list[tuple[str, str, str | None, bytes]]()
        self.address, self.clients = f"127.0.0.1:{self.server_port}", set()

    def handle_error(self, *_: Any) -> None:
        """Clients reset the connections of responses that they do not read."""


@pytest.fixture
def serve() -> Iterator[Callable[..., Server]]:
    with contextlib.ExitStack() as stack:

        def start(status: int | str = 200, tls: ssl.SSLContext | None = None) -> Server:
            server = stack.enter_context(Server(status))
            if tls is not None:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            threading.Thread(target=server.serve_forever, args=[0.005]).start()
            stack.callback(server.shutdown)
            return server

        yield start


class Client:
    """One of the three clients, with an adapter for http://web.test."""

    def __init__(self, kind: Any, stack: contextlib.ExitStack, backends: Any, **settings: Any) -> None:
        adapter = kind(backends, **settings)
        self.kind, self.balancer = kind, adapter.balancer
        options = {"mounts": {"http://web.test": adapter}, "follow_redirects": True, "trust_env": False}
        if kind is Adapter:
            self.client = stack.enter_context(requests.Session())
            self.client.trust_env = False
            self.client.mount("http://web.test/", adapter)
        elif kind is Transport:
            self.client = stack.enter_context(httpx.Client(transport=httpx.BaseTransport(), **options))
        else:
            self.runner = stack.enter_context(asyncio.Runner())
            self.client = httpx.AsyncClient(transport=httpx.AsyncBaseTransport(), **options)
            stack.callback(lambda: self.runner.run(self.client.aclose()))

    def request(self, method: str = "GET", path: str = "/", body: Any = None, **options: Any) -> Any:
        if self.kind is AsyncTransport and isinstance(body, Iterator):
            body = asynchronous(body)
        options = {"data" if self.kind is Adapter else "content": body, "timeout": TIMEOUT, **options}
        response = self.client.request(method, f"http://web.test{path}", **options)
        return self.runner.run(response) if self.kind is AsyncTransport else response

    def failures(self) -> list[int]:
        stats = self.balancer.stats()
        assert stats.in_flight == 0
        return [backend.failures for backend in stats.backends.values()]


async def asynchronous(parts: Iterator[bytes]) -> AsyncIterator[bytes]:
    for part in parts:
        yield part


@pytest.fixture(params=[Transport, AsyncTransport, Adapter])
def connect(request: pytest.FixtureRequest) -> Iterator[Callable[..., Client]]:
    with contextlib.ExitStack() as stack:
        yield lambda backends, **settings: Client(request.param, stack, backends, **settings)


@pytest.mark.slow
def test_backends_take_turns_and_see_the_request_as_it_was_made(connect: Any, serve: Any) -> None:
    one, other = serve(), serve()
    client = connect([one.address, f"http://{other.address}/"])
    responses = [client.request("POST", "/a%2Fb?q=%20", b"body") for _ in range(2)]
    assert {response.text for response in responses} == {one.address, other.address}
    assert one.seen == other.seen == [("/a%2Fb?q=%20", "web.test", None, b"body")]
    assert str(responses[0].url) == "http://web.test/a%2Fb?q=%20"


@pytest.mark.slow
def test_a_redirect_is_balanced_and_carries_cookies(connect: Any, serve: Any) -> None:
    one, other = serve(), serve()
    assert connect(RoundRobin([one.address, other.address])).request(path="/old").text == other.address
    assert other.seen == [("/new", "web.test", "visit=1", b"")]


def test_any_request_that_was_not_sent_goes_to_another_backend(connect: Any, serve: Any) -> None:
    living = serve()
    with refusing_address() as dead:
        client = connect(RoundRobin([dead, living.address]))
        if client.kind is Adapter:
            response = client.request("POST", body=io.BytesIO(b"body"))
        else:
            response = client.request("POST", body=iter([b"body"]), headers={"Content-Length": "4"})
    assert (response.text, living.seen[0][3], client.failures()) == (living.address, b"body", [1, 0])


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["closes", 503])
@pytest.mark.parametrize(("method", "is_streamed"), [("PUT", False), ("PUT", True), ("POST", False)])
def test_a_request_that_was_sent_is_repeated_only_if_idempotent_and_in_memory(
    connect: Any, serve: Any, failure: int | str, method: str, is_streamed: bool
) -> None:
    sick, healthy = serve(failure), serve()
    client = connect(RoundRobin([sick.address, healthy.address]))
    body = io.BytesIO(b"body") if is_streamed else b"body"
    try:
        outcome = client.request(method, body=body, headers={"Content-Length": "4"}).status_code
    except ERRORS:
        outcome = "closes"
    expected = (200, [b"body"]) if method == "PUT" and not is_streamed else (failure, [])
    assert (outcome, [seen[3] for seen in healthy.seen]) == expected
    assert client.failures() == [1, 0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "attempts", "failures"),
    [(404, 3, [0, 0, 0]), (500, 3, [1, 0, 0]), (503, 2, [0, 1, 1]), (503, 9, [1, 1, 1])],
)
def test_the_last_answer_is_returned_and_5xx_is_reported(
    connect: Any, serve: Any, status: int, attempts: int, failures: list[int]
) -> None:
    client = connect(RoundRobin([serve(status).address for _ in range(3)]), attempts=attempts)
    response = client.request()
    assert (response.status_code, response.text in client.balancer) == (status, True)
    assert sorted(client.failures()) == sorted(failures)


def test_a_timeout_counts_against_the_backend(connect: Any, serve: Any) -> None:
    client = connect([serve("hangs").address])
    with pytest.raises(ERRORS):
        client.request(timeout=0.05)
    assert client.failures() == [1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "error",
    [
        ValueError("planted"),
        FileNotFoundError("planted"),
        httpx.ConnectError("planted", request=httpx.Request("GET", "http://download.test/")),
        requests.ConnectionError("planted"),
    ],
)
def test_an_error_in_the_body_does_not_count(connect: Any, serve: Any, error: Exception) -> None:
    def body() -> Iterator[bytes]:
        yield b"part"
        raise error

    client = connect([serve("hangs").address, serve("hangs").address])
    with pytest.raises(Exception, match="planted"):
        client.request("PUT", body=body())
    assert (client.failures(), client.balancer.stats().picks) == ([0, 0], 1)


def test_a_cancelled_request_does_not_count(serve: Any) -> None:
    server = serve("hangs")
    transport = AsyncTransport([server.address])

    async def main() -> None:
        async with httpx.AsyncClient(transport=transport, timeout=TIMEOUT, trust_env=False) as client:
            task = asyncio.create_task(client.get("http://web.test/"))
            await asyncio.to_thread(eventually, lambda: server.seen)
            assert transport.balancer.stats().in_flight == 1
            task.cancel()
            await asyncio.wait([task])

    asyncio.run(main())
    assert (transport.balancer.stats().in_flight, transport.balancer.stats().failures) == (0, 0)


def test_a_failing_backend_is_ejected(connect: Any, serve: Any) -> None:
    sick, healthy = serve(503), serve()
    policy = RoundRobin([sick.address, healthy.address])
    client = connect(Healthy(policy, consecutive_failures=2, clock=lambda: 0.0))
    assert {client.request().text for _ in range(8)} == {healthy.address}
    assert len(sick.seen) == 2


def test_a_service_is_followed(connect: Any, serve: Any) -> None:
    with coterie.connect("memory:") as cluster, cluster.service("web") as web:
        client = connect(web)
        for server in serve(), serve():
            with pytest.raises((httpx.ConnectError, requests.ConnectionError)) as caught:
                client.request()
            assert isinstance(caught.value.__cause__, coterie.NoBackendError)
            web.register(server.address)
            eventually(lambda: client.balancer.backends)
            assert client.request().text == server.address
            web.unregister(server.address)


def test_a_key_chooses_the_backend(connect: Any, serve: Any) -> None:
    ring = coterie.ConsistentHash([serve().address for _ in range(3)])
    client = connect(Healthy(Hashed(ring)), key=lambda request: request.headers["User"])
    assert [client.request(headers={"User": user}).text for user in "abcdef"] == ring.get_many([*"abcdef"])


@pytest.mark.parametrize("kind", [Transport, Adapter])
def test_a_certificate_must_name_the_host_of_the_backend(kind: Any, serve: Any, tmp_path: Path) -> None:
    command = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=web "
    command += "-addext subjectAltName=DNS:localhost,DNS:web.test -keyout key.pem -out web.pem"
    openssl(command, tmp_path)
    certificate, tls = str(tmp_path / "web.pem"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, tmp_path / "key.pem")
    server = serve(tls=tls)
    balancer = RoundRobin([f"https://{host}:{server.server_port}" for host in ("127.0.0.1", "localhost")])
    with contextlib.ExitStack() as stack:
        if kind is Adapter:
            client = Client(kind, stack, balancer)
            client.client.verify = certificate
        else:
            inner = httpx.HTTPTransport(verify=ssl.create_default_context(cafile=certificate))
            client = Client(kind, stack, balancer, transport=inner)
        assert (client.request().text, client.failures()) == (server.address, [1, 0])


def test_senseless_arguments_are_refused(connect: Any) -> None:
    for backends, settings, message in [
        (["127.0.0.1:1/path"], {}, "is no address"),
        ([], {"attempts": 0}, "1 or more"),
        ([], {"key": str}, "others take none"),
        (Hashed(coterie.ConsistentHash([])), {}, "needs a function"),
    ]:
        with pytest.raises(coterie.ConfigError, match=message):
            connect(backends, **settings)


def test_an_adapter_is_not_pickled_without_its_balancer() -> None:
    with pytest.raises(TypeError, match="one in each process"):
        pickle.dumps(Adapter([]))


@pytest.mark.parametrize(
    "kind", [Adapter, Transport, lambda backends: Transport(backends, transport=httpx.HTTPTransport())]
)
def test_a_forked_child_opens_its_own_connection(serve, monkeypatch, kind) -> None:
    server = serve()
    adapter = kind([server.address])
    with contextlib.closing(adapter), requests.Session() as session:
        session.trust_env = False
        session.mount("http://", adapter)
        client = session if kind is Adapter else httpx.Client(transport=adapter)
        client.get("http://web.test/"), client.get("http://web.test/")
        assert len(server.clients) == 1
        inherited = getattr(adapter, "_transport", adapter)
        monkeypatch.setattr("coterie.balance._attempts.os", SimpleNamespace(getpid=lambda: 0))
        client.get("http://web.test/"), client.get("http://web.test/")
        inherited.close()
    assert len(server.clients) == 2


@pytest.mark.slow
def test_httpx_keeps_a_connection_to_each_of_many_backends(serve) -> None:
    servers = [serve() for _ in range(25)]
    with httpx.Client(transport=Transport(RoundRobin([server.address for server in servers]))) as client:
        for _ in range(50):
            client.get("http://web.test/")
    assert [len(server.clients) for server in servers] == [1] * 25


def test_requests_applies_no_proxy_to_the_backend(serve, monkeypatch) -> None:
    backend, outer = serve(), serve()
    monkeypatch.setenv("http_proxy", f"http://{outer.address}")
    with requests.Session() as session:
        session.mount("http://web.test/", Adapter([backend.address]))
        for excluded, server in (("127.0.0.1", backend), ("other.test", outer)):
            monkeypatch.setenv("no_proxy", excluded)
            assert session.get("http://web.test/").text == server.address


@pytest.mark.parametrize(
    "servers",
    [
        ("localhost", "127.0.0.1"),
        ("[::1]:1", "[::1]"),
        ("unix:/a", "/b"),
        (("localhost", 1), ("localhost", 2)),
    ],
)
def test_pymemcache_keeps_the_weights_of_servers_in_any_spelling(servers) -> None:
    ring = ConsistentHash(dict(zip(servers, (1, 3), strict=True)))
    client = HashClient(servers, hasher=partial(MemcacheHasher, ring))
    owners = [client.hasher.get_node(f"key {number}") for number in range(3000)]
    assert 0.65 < owners.count(list(client.clients)[1]) / 3000 < 0.85


@pytest.mark.parametrize("kind", [Adapter, Transport, AsyncTransport])
def test_unusable_addresses_of_a_service_are_skipped(serve, caplog, kind) -> None:
    server = serve()
    with coterie.connect("memory:") as cluster, contextlib.ExitStack() as stack:
        service = cluster.service("web")
        for address in ("unix:/run/web.sock", "127.0.0.1:99999", server.address):
            service.register(address)
        client = Client(kind, stack, RoundRobin(service))
        assert [client.request("POST").text for _ in range(4)] == [server.address] * 4
        service.unregister(server.address)
        with pytest.raises(ERRORS):
            client.request()
    assert caplog.text.count("skipping an address") == 2


def test_no_request_fails_while_a_backend_is_left(connect: Any, serve: Any) -> None:
    good, plain = serve(), serve()
    with contextlib.ExitStack() as stack:
        dead = [stack.enter_context(refusing_address()) for _ in range(4)]
        client = connect([*dead, f"https://{plain.address}", good.address])  # one fails in its handshake
        assert {client.request("POST", "/", b"order").text for _ in range(10)} == {good.address}
    assert [count > 0 for count in client.failures()] == [True] * 5 + [False]


def test_an_ejected_backend_is_the_last_resort(connect: Any, serve: Any) -> None:
    client = connect([(server := serve(500)).address])
    assert [client.request().status_code for _ in range(4)] == [500] * 4
    server.status = 200
    assert client.request().status_code == 200
