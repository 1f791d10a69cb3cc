"""Generated exchanges, cut at random bytes, through nginx and through the proxy; and names with several addresses.

COTERIE_PROXY_SEEDS=5000 runs more exchanges. h11 reads what either proxy sends, so no parser of ours is the judge.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import shutil
import socket
import struct
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import h11
import pytest

from coterie.balance import Proxy
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

UNPACKED = Path(__file__).parents[2] / ".venv/servers/unpacked"
SEEDS = int(os.environ.get("COTERIE_PROXY_SEEDS", "300"))
NGINX = """daemon off; master_process off; pid nginx.pid; error_log stderr crit; events {}
http { access_log off; client_max_body_size 0; %s
  server { listen 127.0.0.1:%d;
    location / { proxy_pass http://127.0.0.1:%d; proxy_http_version 1.1; proxy_buffering off; } } }
"""
# Replacements in the bytes of a request that make it malformed for both proxies.
FLAWS = [
    (b"Host: site", b"Host: a b"),
    (b"Host: site", b"Host: a/b"),
    (b"Host: site", b"Host: site\r\nHost: other"),
    (b"X-Note:", b"X Note:"),
    (b"X-Note:", b"Content-Length: -1\r\nX-Note:"),
    (b"X-Note:", b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\nX-Note:"),
    (b"chunked\r\n\r\n", b"chunked\r\n\r\nz\r\n"),
    (b"chunked\r\n\r\n", b"chunked\r\n\r\nfffffffffffffffff\r\n"),
]


def framed(draw: random.Random, framing: str) -> bytes:
    """Return the end of a head, and a body."""
    body = draw.randbytes(draw.choice([0, 1, 7, 300, 5000, 70_000, 200_000]))
    if framing == "length":
        return b"Content-Length: %d\r\n\r\n%s" % (len(body), body)
    if framing == "close":
        return b"\r\n" + body
    chunks = [
        draw.choice([b"%x", b"%X", b"00%x", b"%x;a=b"]) % len(piece) + b"\r\n%s\r\n" % piece
        for piece in cut(draw, body)
    ]
    return b"Transfer-Encoding: chunked\r\n\r\n%s0\r\n%s\r\n" % (
        b"".join(chunks),
        draw.choice([b"", b"Sum: 1\r\n"]),
    )


def cut(draw: random.Random, data: bytes) -> list[bytes]:
    """Return pieces of `data`. Most cuts are near its ends, where the framing is."""
    near = [
        draw.randrange(120),
        draw.randrange(120),
        len(data) - draw.randrange(20),
        draw.randint(0, len(data)),
    ]
    cuts = sorted({0, len(data), *(at for at in near if 0 < at < len(data))})
    return [data[start:end] for start, end in zip(cuts, cuts[1:], strict=False)]  # noqa: RUF007 - as short


@dataclass
class Exchange:
    method: str
    request: list[bytes]
    response: list[bytes]
    is_old: bool
    is_cut: bool
    resets: bool
    # Set when the client has the head of the response. A reset before that could overtake it.
    has_head: threading.Event = field(default_factory=threading.Event)
    seen: list[Any] = field(default_factory=list)


def generate(seed: int) -> Exchange:
    draw = random.Random(seed)
    method, is_old = draw.choice(["GET", "HEAD", "POST", "PUT", "DELETE"]), draw.random() < 0.25
    request = f"{method} /{seed}{draw.choice(['', '?a=%20', '/b;c'])} HTTP/1.{int(not is_old)}\r\n".encode()
    request += b"Host: site\r\nX-Note:%s\r\n" % draw.choice([b"a", b" a, b ", b" \xe4", b" " + b"a" * 3000])
    request += draw.choice([b"", b"Connection: close\r\n", b"Keep-Alive: 5\r\n", b"TE: trailers\r\n"])
    request += (
        framed(draw, draw.choice(["length"] if is_old else ["length", "chunks"]))
        if method[0] == "P"
        else b"\r\n"
    )
    if draw.random() < 0.15:
        request = request.replace(*draw.choice(FLAWS), 1)
    status, framing = (
        draw.choice([200, 200, 201, 204, 304, 404, 500]),
        draw.choice(["length", "chunks", "close"]),
    )
    version = 1 if framing == "chunks" else draw.randrange(2)
    start = b"HTTP/1.%d %d%s\r\nX-Note: %d\r\nConnection: close\r\n" % (
        version,
        status,
        draw.choice([b" Yes", b" "]),
        seed,
    )
    response = start + (b"\r\n" if status in (204, 304) else framed(draw, framing))
    head = response.index(b"\r\n\r\n") + 4
    if method == "HEAD":
        response = response[:head]
    is_cut = len(response) > head and draw.random() < 0.3
    if is_cut:
        response = response[: draw.randrange(head, len(response))]
    return Exchange(
        method, cut(draw, request), cut(draw, response), is_old, is_cut, is_cut and framing == "close"
    )


def send(connection: socket.socket, pieces: list[bytes]) -> None:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for piece in pieces:
        connection.sendall(piece)
        time.sleep(
            0.0002
        )  # most often lets the proxy read each piece alone; the result must not depend on it


def receive(
    connection: socket.socket, parser: h11.Connection, has_head: threading.Event
) -> tuple[Any, bytes | None]:
    """Return the head of a message and its body, which is None if it is incomplete."""
    head, body = None, b""
    with contextlib.suppress(h11.RemoteProtocolError, ConnectionError):
        while not isinstance(event := parser.next_event(), h11.ConnectionClosed):
            if event is h11.NEED_DATA:
                parser.receive_data(connection.recv(1 << 16))
            elif isinstance(event, h11.Data):
                body += event.data
            elif isinstance(event, h11.EndOfMessage):
                return head, body
            else:
                head = event
                has_head.set()
    return head, None


def passed_on(head: Any) -> list[tuple[bytes, bytes]]:
    return [(name, value) for name, value in head.headers if name in (b"x-note", b"te", b"keep-alive")]


def serve(listener: socket.socket, current: list[Exchange]) -> None:
    with contextlib.suppress(OSError):
        while True:
            with listener.accept()[0] as connection, contextlib.suppress(ConnectionError):
                head, body = receive(connection, h11.Connection(h11.SERVER), threading.Event())
                if body is None:
                    continue
                exchange = current[0]
                exchange.seen.append((head.method, head.target, passed_on(head), body))
                send(connection, exchange.response)
                if exchange.resets:
                    exchange.has_head.wait(TIMEOUT)
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def run(port: int, exchange: Exchange) -> dict[str, Any]:
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as client:
        with contextlib.suppress(ConnectionError):
            send(client, exchange.request)
        parser = h11.Connection(h11.CLIENT)
        parser.send(h11.Request(method=exchange.method, target="/", headers=[("Host", "site")]))
        head, body = receive(client, parser, exchange.has_head)
    assert not (exchange.is_old and b"transfer-encoding" in dict(head.headers))
    body = body if exchange.seen else b"the proxy's own text"
    return {"backend got": exchange.seen, "status": head.status_code, "fields": passed_on(head), "body": body}


@contextlib.contextmanager
def running(words: list[Any], port: int, **options: Any) -> Iterator[None]:
    def accepts() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(words, **options) as process:
        try:
            eventually(accepts)
            yield
        finally:
            process.kill()


@pytest.mark.parametrize("buffers", [False, None, True])
def test_generated_exchanges_end_as_they_do_through_nginx(tmp_path: Path, buffers: bool | None) -> None:
    nginx = shutil.which("nginx", path=f"{UNPACKED}/usr/sbin:{os.environ['PATH']}:/usr/sbin")
    if nginx is None:
        pytest.skip("there is no nginx: `make test-servers` installs it")
    current, [port] = list[Exchange](), free_ports(1)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, args=(listener, current), daemon=True).start()
        backend = listener.getsockname()[1]
        paths = " ".join(
            f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        )
        (tmp_path / "nginx.conf").write_text(NGINX % (paths, port, backend))
        with (
            running([nginx, "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"], port),
            Proxy(
                "127.0.0.1:0", [f"127.0.0.1:{backend}"], buffer_requests=buffers, connect_timeout=TIMEOUT
            ) as proxy,
        ):
            for seed in range([False, None, True].index(buffers), SEEDS, 3):
                results = []
                for each in (port, int(proxy.address.rpartition(":")[2])):
                    current[:] = [generate(seed)]
                    results.append(run(each, current[0]))
                theirs, ours = results
                if current[0].is_cut and current[0].is_old and theirs["backend got"]:
                    theirs["body"] = None  # nginx lets a cut body without a length look whole to HTTP/1.0
                assert ours == theirs, f"seed {seed}"


class Address(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.connection.getsockname()[0].encode())

    def log_message(self, *_: Any) -> None:
        pass


@pytest.mark.parametrize("sticky", ["cookie:id", "set-cookie:home"])
def test_sessions_stay_while_the_addresses_of_a_name_change(tmp_path: Path, sticky: str) -> None:
    library = next(UNPACKED.glob("usr/lib/*/libnss_wrapper.so"), None)
    if library is None:
        pytest.skip("there is no nss_wrapper: `make test-servers` installs it")
    port, backend = free_ports(2)
    hosts, cookies, changes = tmp_path / "hosts", {}, itertools.count(1)

    def scale(*numbers: int) -> None:
        (tmp_path / "new").write_text("".join(f"127.0.0.{number} web.test\n" for number in numbers))
        os.utime(tmp_path / "new", (0, next(changes)))  # the library notices a change by the time, in seconds
        (tmp_path / "new").replace(hosts)

    def home(session: str) -> int:
        headers = {"Cookie": cookies.get(session, f"id={session}")}
        request = urllib.request.Request(f"http://127.0.0.1:{port}/", headers=headers)
        with urllib.request.urlopen(request, timeout=TIMEOUT) as answer:
            if cookie := answer.headers["Set-Cookie"]:
                cookies[session] = cookie.partition(";")[0]
            return int(answer.read().split(b".")[-1])

    def homes() -> list[int]:
        return [home(f"session{number}") for number in range(40)]

    def wait_for(numbers: set[int]) -> None:
        eventually(lambda: homes() and {home(os.urandom(8).hex()) for _ in range(60)} == numbers)

    with contextlib.ExitStack() as stack:
        for number in (1, 2, 3):
            server = stack.enter_context(HTTPServer((f"127.0.0.{number}", backend), Address))
            threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
            stack.callback(server.shutdown)
        scale(1, 2, 9)  # the last one refuses
        words = (
            f"-m coterie proxy --listen 127.0.0.1:{port} --to web.test:{backend} --sticky {sticky} --check /"
        )
        environment = os.environ | {"LD_PRELOAD": str(library), "NSS_WRAPPER_HOSTS": str(hosts)}
        command = [sys.executable, *words.split(), "--connect-timeout", str(TIMEOUT)]
        stack.enter_context(running(command, port, env=environment))
        eventually(lambda: {home(os.urandom(8).hex()) for _ in range(60)} == {1, 2})
        first = homes()
        assert homes() == first
        scale(1, 2, 3)
        wait_for({1, 2, 3})
        second = homes()
        moved = {after for before, after in zip(first, second, strict=True) if before != after}
        assert moved <= ({3} if sticky == "cookie:id" else set())
        scale(2, 3)
        wait_for({2, 3})
        assert {before for before, after in zip(second, homes(), strict=True) if before != after} == {1}
