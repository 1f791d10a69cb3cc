"""Idle connections to backends give up their descriptors, even to another proxy in the process."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from coterie.__main__ import main
from support.programs import read_program
from support.proxy.socket_ends import GET, OK, Wire, rest, until, wire_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, wait_for_file

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="macOS drops a client that it cannot accept"),
]


class Proxies:
    """A process with a proxy in front of `wire`, and another proxy that has idle connections to its own backend."""

    def __init__(self, wire: Wire, idle: int = 8, **settings: str) -> None:
        self.stack = wire.stack
        other = Wire(self.stack)
        program = read_program(__file__, "proxies_without_descriptors.py")
        command = [sys.executable, "-c", program, other.address, wire.address, json.dumps(settings)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.stack.enter_context(self.process)
        self.stack.callback(self.process.kill)
        other_address, self.address = self.process.stdout.readline().split()
        ends = [(self.client(GET, other_address), other.accept()) for _ in range(idle)]
        for client, backend in ends:
            until(backend)
            backend.sendall(OK)
            until(client, b"ok")
        self.other_clients, self.idle = zip(*ends, strict=True)

    def client(self, request: bytes = b"", address: str | None = None) -> socket.socket:
        port = int((address or self.address).rpartition(":")[2])
        client = self.stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT))
        client.sendall(request)
        return client

    def use_up_descriptors(self, clients: int = 0) -> None:
        print(clients, file=self.process.stdin, flush=True)
        assert self.process.stdout.readline() == "full\n"


def test_a_new_client_is_accepted(wire: Wire) -> None:
    proxies = Proxies(wire)
    proxies.use_up_descriptors()
    client = proxies.client(GET)
    wire.accept().sendall(OK)
    assert until(client, b"ok") == OK


def test_an_admitted_client_gets_a_connection_to_a_backend(wire: Wire) -> None:
    proxies = Proxies(wire)
    client = proxies.client()
    proxies.use_up_descriptors(clients=1)
    client.sendall(GET)
    wire.accept().sendall(OK)
    assert until(client, b"ok") == OK
    # Only the older connections were closed.
    assert rest(proxies.idle[0]) == b""
    proxies.other_clients[0].sendall(GET)
    assert until(proxies.idle[-1]).startswith(b"GET /")


def test_an_upload_gets_a_file(wire: Wire) -> None:
    proxies = Proxies(wire)
    client = proxies.client(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n")
    proxies.use_up_descriptors(clients=1)
    body = b"x" * 100_000
    client.sendall(b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body))
    backend = wire.accept()
    until(backend)
    with backend.makefile("rb") as stream:
        assert stream.read(len(body)) == body
    backend.sendall(OK)
    assert until(client, b"ok") == OK


def test_a_rotated_log_is_created_again(wire: Wire, tmp_path: Path) -> None:
    log = tmp_path / "access.log"
    Proxies(wire, access_log=str(log)).use_up_descriptors()
    log.rename(tmp_path / "access.log.1")
    wait_for_file(log)


def test_the_check_for_a_renewed_certificate_gets_a_descriptor(wire: Wire, tmp_path: Path) -> None:
    assert main(["certs", str(tmp_path), "web"]) == 0
    proxies = Proxies(wire, certificate=str(tmp_path / "web.pem"), key=str(tmp_path / "web-key.pem"))
    proxies.use_up_descriptors()
    proxies.use_up_descriptors()  # a check may have held a descriptor the first time
    proxies.idle[0].settimeout(10)  # long before the connection would expire
    assert rest(proxies.idle[0]) == b""


def test_idle_connections_do_not_lower_the_number_of_clients(wire: Wire) -> None:
    proxies = Proxies(wire, idle=70)
    for client in proxies.other_clients:
        client.close()
    ends = [(proxies.client(GET), wire.accept()) for _ in range(80)]
    for client, backend in ends:
        backend.sendall(OK)
        assert until(client, b"ok") == OK
