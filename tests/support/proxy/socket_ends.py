"""Both ends of a proxy as plain sockets, so that a test decides each byte and their order."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie.balance import Proxy
from support.systems import is_wine
from support.waiting import TIMEOUT, eventually

GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


def until(connection: socket.socket, end: bytes = b"\r\n\r\n") -> bytes:
    """Read up to `end`, and nothing behind it."""
    received = b""
    while not received.endswith(end):
        byte = connection.recv(1)
        assert byte, f"the connection has ended after {received!r}"
        received += byte
    return received


def rest(connection: socket.socket) -> bytes:
    return b"".join(iter(lambda: connection.recv(1 << 16), b""))


def reset(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


def expect_reset(connection: socket.socket) -> None:
    """Read until the connection ends, which must be with a reset."""
    if is_wine():  # which reports a reset only to a writer
        rest(connection)
        with pytest.raises(ConnectionResetError):
            connection.send(b"")
    else:
        with pytest.raises(ConnectionResetError):
            rest(connection)


def openssl(arguments: str, directory: Path) -> None:
    """Run OpenSSL's command. Conda's Python for Windows has it, but off the path and without a configuration."""
    program = shutil.which("openssl") or Path(sys.base_prefix, "Library", "bin", "openssl.exe")
    (directory / "openssl.cnf").write_text("[req]\ndistinguished_name = name\n[name]\n")
    environment = os.environ | {"OPENSSL_CONF": "openssl.cnf"}
    subprocess.run(
        [program, *arguments.split()], cwd=directory, env=environment, check=True, capture_output=True
    )


class Wire:
    """A listener in the place of a backend, and a proxy in front of it."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack = stack
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listener.settimeout(TIMEOUT)
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"

    def start(self, balancer: Callable[[list[str]], Any] = list, **settings: Any) -> Proxy:
        self.proxy = Proxy("127.0.0.1:0", balancer([self.address]), **{"connect_timeout": TIMEOUT} | settings)
        self.stack.callback(self.proxy.close, 0)
        return self.proxy

    def client(self, request: bytes = b"") -> socket.socket:
        port = int(self.proxy.address.rpartition(":")[2])
        client = self.stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT))
        client.sendall(request)
        return client

    def accept(self) -> socket.socket:
        backend = self.stack.enter_context(self.listener.accept()[0])
        backend.settimeout(TIMEOUT)
        return backend

    def ask(self, request: bytes = GET) -> tuple[socket.socket, socket.socket]:
        """Send a request, and return the client and the backend, which has read the head into `self.head`."""
        client, backend = self.client(request), self.accept()
        self.head = until(backend)
        return client, backend

    def failures(self) -> int:
        """Wait until all requests have ended, and return how many count against the backend."""
        eventually(lambda: not self.proxy.stats().requests_open)
        return self.proxy.stats().backends[self.address].failures


@pytest.fixture(name="wire")
def wire_fixture() -> Iterator[Wire]:
    with contextlib.ExitStack() as stack:
        yield Wire(stack)
