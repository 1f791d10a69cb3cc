"""Whose fault a failed request is, and that a part of a body never looks like the whole."""

from __future__ import annotations

import contextlib
import time

import pytest

from coterie.balance import PeakEwma
from support.proxy.socket_ends import GET, OK, Wire, expect_reset, reset, rest, until, wire_fixture  # noqa: F401 - a fixture
from support.systems import skip_on_windows
from support.waiting import eventually

UPLOAD = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\nstart"
OLD = b"GET / HTTP/1.0\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nrow\r\n"
UNFRAMED = b"HTTP/1.0 200 OK\r\n\r\nrow"


@pytest.mark.slow
def test_a_stalled_upload_is_the_fault_of_the_client(wire: Wire, caplog: pytest.LogCaptureFixture) -> None:
    proxy = wire.start(PeakEwma, timeout=2)
    client, backend = wire.ask(UPLOAD)
    assert rest(client).startswith(b"HTTP/1.1 408 ")
    assert rest(backend) == b"start"
    assert wire.failures() == 0
    assert proxy.stats().backends[wire.address].latency is None
    assert wire.address not in caplog.text


@pytest.mark.parametrize("answer", [b"", b"HTTP/1.1 500 Error\r\nContent-Length: 0\r\n\r\n"])
def test_a_backend_may_give_up_on_a_stalled_upload(wire: Wire, answer: bytes) -> None:
    wire.start()
    client, backend = wire.ask(UPLOAD)
    until(backend, b"start")
    backend.sendall(answer)
    backend.close()
    assert rest(client).startswith(answer[:12] or b"HTTP/1.1 502 ")
    assert wire.failures() == 0


@pytest.mark.slow
def test_a_silent_backend_is_at_fault(wire: Wire) -> None:
    wire.start(timeout=2)
    assert rest(wire.client(GET)).startswith(b"HTTP/1.1 504 ")
    assert wire.failures() == 1


@pytest.mark.slow
def test_a_paused_download_is_the_fault_of_the_client(wire: Wire) -> None:
    wire.start(timeout=2)
    _, backend = wire.ask()
    backend.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n")
    with contextlib.suppress(ConnectionError):
        while True:
            backend.sendall(bytes(1 << 20))
    assert wire.failures() == 0


@pytest.mark.slow
def test_a_backend_may_give_up_on_a_paused_download(wire: Wire) -> None:
    wire.start()
    client, backend = wire.ask()
    backend.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n")
    until(client)
    backend.settimeout(3)
    with contextlib.suppress(TimeoutError):
        while True:
            backend.send(bytes(1 << 20))
    backend.close()
    assert rest(client)
    assert wire.failures() == 0


def test_neither_a_slow_upload_nor_a_long_stream_is_a_slow_answer(wire: Wire) -> None:
    proxy = wire.start(lambda backends: PeakEwma(backends, decay=1e6))
    client, backend = wire.ask(UPLOAD)
    time.sleep(0.2)
    began = time.monotonic()
    client.sendall(b"+end.")
    until(backend, b"+end.")
    backend.sendall(CHUNKED)
    until(client, b"row\r\n")
    longest = time.monotonic() - began
    time.sleep(0.2)
    backend.sendall(b"0\r\n\r\n")
    assert wire.failures() == 0
    assert 0 < (proxy.stats().backends[wire.address].latency or 0) <= longest


@pytest.mark.unix("wine")
def test_a_body_without_a_length_ends_with_a_last_chunk_only_if_it_is_whole(
    wire: Wire, caplog: pytest.LogCaptureFixture
) -> None:
    wire.start()
    client, backend = wire.ask()
    backend.sendall(UNFRAMED)
    backend.close()
    assert until(client, b"0\r\n\r\n") == CHUNKED + b"0\r\n\r\n"
    client.sendall(GET)
    backend = wire.accept()
    until(backend)
    backend.sendall(UNFRAMED)
    assert until(client, b"row\r\n") == CHUNKED
    reset(backend)
    assert rest(client) == b""
    assert wire.failures() == 1
    eventually(lambda: f"is cut: {wire.address} has closed" in caplog.text)


@pytest.mark.parametrize("response", [CHUNKED, UNFRAMED])
@pytest.mark.parametrize("cause", ["backend", "proxy"])
def test_an_old_client_gets_a_reset_if_a_body_is_cut(wire: Wire, response: bytes, cause: str) -> None:
    if response == UNFRAMED and cause == "backend":
        skip_on_windows("wine")  # it shows the proxy a reset as an orderly close
    proxy = wire.start()
    client, backend = wire.ask(OLD)
    backend.sendall(response)
    until(client, b"\r\n\r\nrow")
    if cause == "proxy":
        proxy.close(0)
    else:
        reset(backend)
    expect_reset(client)


@pytest.mark.parametrize("who", [0, 1])
@pytest.mark.unix("wine")
def test_a_reset_passes_over_tcp(wire: Wire, who: int) -> None:
    wire.start(tcp=True)
    ends = wire.ask()
    reset(ends[who])
    expect_reset(ends[1 - who])


@pytest.mark.parametrize("response", [b"", CHUNKED])
def test_the_backend_learns_that_the_client_has_left(wire: Wire, response: bytes) -> None:
    wire.start(timeout=3600)
    client, backend = wire.ask()
    backend.sendall(response)
    assert until(client, response) == response
    client.close()
    assert rest(backend) == b""
    assert wire.failures() == 0


def test_a_client_that_leaves_the_queue_costs_the_backend_nothing(wire: Wire) -> None:
    proxy = wire.start(requests=1, queue_timeout=3600)
    _, backend = wire.ask()
    waiting = wire.client(GET)
    eventually(lambda: proxy.stats().requests_open == 2)
    waiting.close()
    eventually(lambda: proxy.stats().requests_open == 1)
    backend.sendall(OK)
    assert wire.failures() == 0
    assert proxy.stats().backends[wire.address].picks == 1
