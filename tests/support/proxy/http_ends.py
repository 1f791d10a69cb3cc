"""An HTTP backend, an HTTP client, and `coterie proxy` as a process between them."""

from __future__ import annotations

import contextlib
import http.client
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from typing import Any

from support.waiting import TIMEOUT


class Named(BaseHTTPRequestHandler):
    protocol_version, wbufsize = "HTTP/1.1", -1

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        name = f"127.0.0.1:{self.server.server_port}".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(name)))
        self.end_headers()
        self.wfile.write(name)

    do_POST = do_GET  # noqa: N815 - the base class's name

    def log_message(self, *_: Any) -> None:
        pass


class Session(contextlib.closing):
    """A client that keeps its connection and its cookies."""

    def __init__(self, address: str) -> None:
        super().__init__(http.client.HTTPConnection(address, timeout=TIMEOUT))
        self.cookies: dict[str, str] = {}

    def __enter__(self) -> Any:
        return self

    def ask(self, path: str = "/") -> str:
        cookies = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        self.thing.request("POST", path, b"order", {"Cookie": cookies})
        response = self.thing.getresponse()
        if cookie := response.getheader("Set-Cookie"):
            self.cookies.update([cookie.partition(";")[0].split("=")])
        body = response.read().decode()
        assert response.status == 200, body
        return body


@contextlib.contextmanager
def command(*words: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run the proxy with sockets as its outputs, as systemd does; yield it and its address."""
    ours, theirs = socket.socketpair()
    ours.settimeout(TIMEOUT)
    words = (sys.executable, "-m", "coterie", "proxy", "--listen", "127.0.0.1:0", *words)
    with (
        ours,
        theirs,
        subprocess.Popen(words, stdout=theirs, stderr=theirs) as process,
        ours.makefile() as output,
    ):
        process.output = output
        try:
            yield process, next(line for line in output if line.startswith("listens on")).split()[-1]
        finally:
            process.kill()


def reloaded(process: Any) -> str:
    process.send_signal(signal.SIGHUP)
    return next(line for line in process.output if "its configuration" in line)
