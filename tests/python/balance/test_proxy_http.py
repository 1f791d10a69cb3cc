"""HTTP/1.1 as RFC 9110 and 9112 have it, TLS, and the PROXY protocol."""

from __future__ import annotations

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from coterie.__main__ import main
from coterie.balance import Proxy
from support.proxy.socket_ends import GET, OK, Wire, expect_reset, openssl, rest, until, wire_fixture  # noqa: F401 - a fixture
from support.waiting import eventually, refusing_address

CHUNKS = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"


@pytest.fixture
def files(tmp_path: Path) -> dict[str, Any]:
    main(["certs", str(tmp_path), "web"])
    return {"certificate": tmp_path / "web.pem", "key": tmp_path / "web-key.pem"}


def encrypted(wire: Wire, files: dict[str, Any], *protocols: str) -> ssl.SSLSocket:
    context = ssl.create_default_context(cafile=files["key"].with_name("authority.pem"))
    context.set_alpn_protocols(protocols)
    # Early releases of Python 3.11, such as Debian 12's, set this option, which hides a missing close_notify.
    context.options &= ~getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)
    client = context.wrap_socket(wire.client(), server_hostname="localhost", suppress_ragged_eofs=False)
    return wire.stack.enter_context(client)


def handshake(wire: Wire, backend: socket.socket, files: dict[str, Any], *protocols: str) -> ssl.SSLSocket:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files["certificate"], files["key"])
    context.set_alpn_protocols(protocols)
    return wire.stack.enter_context(context.wrap_socket(backend, server_side=True))


def test_an_old_client_gets_no_chunks_and_no_interim_response(wire: Wire) -> None:
    wire.start()
    client, backend = wire.ask(b"GET / HTTP/1.0\r\n\r\n")
    backend.sendall(
        b"HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
        b"2;a=b\r\nhe\r\n3\r\nllo\r\n0\r\nSum: 1\r\n\r\n"
    )
    assert rest(client) == b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nhello"


@pytest.mark.parametrize(
    "message",
    [
        CHUNKS + b"2 2\r\nab\r\n0\r\n\r\n",
        CHUNKS + b"2;\0\r\nab\r\n0\r\n\r\n",
        CHUNKS + b"0\r\nSum: 1\r\n folded\r\n\r\n",
        CHUNKS + b"0\r\nno name\r\n\r\n",
        *(
            b"GET / HTTP/1.1\r\nHost: %s\r\n\r\n" % host
            for host in (b"a b", b"", b"a/b", b"a:b", b"[a]", b"u@a")
        ),
        b"GET http://user@a/ HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET * HTTP/1.1\r\nHost: a\r\n\r\n",
    ],
)
def test_malformed_chunks_trailers_and_hosts_are_refused(wire: Wire, message: bytes) -> None:
    proxy = wire.start()
    assert rest(wire.client(message)).startswith(b"HTTP/1.1 400 ")
    assert proxy.stats().backends[wire.address].picks == 0


def test_a_malformed_chunk_that_comes_later_is_refused(wire: Wire) -> None:
    wire.start(buffer_requests=False)
    client, backend = wire.ask(CHUNKS)
    client.sendall(b"2 2\r\nab\r\n0\r\n\r\n")
    assert rest(client).startswith(b"HTTP/1.1 400 ")
    assert (rest(backend), wire.failures()) == (b"", 0)


@pytest.mark.parametrize("response", [b"\r\n" + OK, b"\n\r\n" + OK, OK.replace(b"\r\n", b"\n")])
def test_the_line_ends_of_a_response_are_repaired(wire: Wire, response: bytes) -> None:
    wire.start()
    client, backend = wire.ask()
    backend.sendall(response)
    assert until(client, b"ok") == OK


def test_a_put_is_sent_again_if_an_idle_connection_was_stale(wire: Wire) -> None:
    proxy = wire.start()
    client, backend = wire.ask()
    backend.sendall(OK)
    until(client, b"ok")
    body = bytes(20_000) + b"end"
    client.sendall(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
    until(backend)
    backend.close()
    backend = wire.accept()
    assert until(backend, b"end").endswith(b"\r\n\r\n" + body)
    backend.sendall(OK)
    assert until(client, b"ok") == OK
    assert (wire.failures(), proxy.stats().requests) == (0, 2)


def test_an_early_refusal_reaches_a_client_that_first_sends_its_whole_body(wire: Wire) -> None:
    wire.start()
    client, backend = wire.ask(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 30000000\r\n\r\n")
    backend.sendall(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")
    backend.close()
    client.sendall(bytes(30_000_000))
    assert rest(client).startswith(b"HTTP/1.1 413 ")


def test_a_refusal_of_head_has_no_body(wire: Wire) -> None:
    with refusing_address() as address:
        wire.start(lambda _: [address])
        head, _, body = rest(wire.client(b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n")).partition(b"\r\n\r\n")
    assert (head[:12], body) == (b"HTTP/1.1 502", b"")


def test_status_426_keeps_its_upgrade(wire: Wire) -> None:
    wire.start()
    client, backend = wire.ask()
    backend.sendall(
        b"HTTP/1.1 426 No\r\nConnection: upgrade\r\nUpgrade: websocket\r\nContent-Length: 0\r\n\r\n"
    )
    assert until(client).endswith(b"\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n")


def test_tls_ends_with_close_notify_only_after_a_whole_response(wire: Wire, files: dict[str, Any]) -> None:
    wire.start(**files)
    for response in (OK, OK[:-1]):
        client = encrypted(wire, files, "http/1.0")
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        with wire.accept() as backend:
            until(backend)
            backend.sendall(response)
        if response == OK:
            assert rest(client).endswith(b"ok")
        else:
            with pytest.raises(ssl.SSLError):
                rest(client)


@pytest.mark.parametrize(
    ("offered", "chosen"),
    [
        (["grpc-exp", "h2"], "h2"),
        (["postgresql"], "postgresql"),
        (["h2", "http/1.1"], "http/1.1"),
        ([], None),
    ],
)
def test_any_protocol_may_be_named_over_tcp(
    wire: Wire, files: dict[str, Any], offered: list[str], chosen: str | None
) -> None:
    wire.start(tcp=True, **files)
    client = encrypted(wire, files, *offered)
    client.sendall(GET)
    assert (client.selected_alpn_protocol(), until(wire.accept())) == (chosen, GET)


def test_an_encrypted_backend_gets_the_preface_first_and_chooses_the_protocol(
    wire: Wire, files: dict[str, Any]
) -> None:
    authorities = files["key"].with_name("authority.pem")
    address = wire.address.replace("127.0.0.1", "https://localhost")
    wire.start(lambda _: [address], tcp=True, send_proxy_protocol=1, authorities=authorities, **files)
    with ThreadPoolExecutor(1) as pool:
        client = pool.submit(encrypted, wire, files, "http/1.1", "h2")
        backend = wire.accept()
        assert until(backend, b"\r\n").startswith(b"PROXY TCP4 127.0.0.1 ")
        handshake(wire, backend, files, "h2")
        assert client.result().selected_alpn_protocol() == "h2"


def test_an_encrypted_backend_that_is_added_later_is_checked_by_the_system(
    wire: Wire, files: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(files["key"].with_name("authority.pem")))
    wire.start(lambda _: []).add(wire.address.replace("127.0.0.1", "https://localhost"))
    client, backend = wire.client(GET), handshake(wire, wire.accept(), files)
    until(backend)
    backend.sendall(OK)
    assert until(client, b"ok") == OK


def test_authorities_may_come_from_the_store_of_the_system(
    wire: Wire, files: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = ssl.PEM_cert_to_DER_cert(files["key"].with_name("authority.pem").read_text())
    monkeypatch.setattr("coterie.balance._proxy.stored_authorities", lambda: [b"no certificate", authority])
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(files["certificate"], files["key"])
    wire.start(lambda _: [wire.address.replace("127.0.0.1", "https://localhost")])
    wire.client(GET)
    with server.wrap_socket(wire.accept(), server_side=True) as backend:
        assert until(backend).startswith(b"GET / ")


def test_a_certificate_is_served_or_its_problem_is_named(files: dict[str, Any], tmp_path: Path) -> None:
    files["certificate"].write_text(files["certificate"].read_text(), encoding="utf-8-sig")
    Proxy("127.0.0.1:0", [], **files).close()
    for curve, message in (("P-521", "not P-521"), ("P-256", "does not belong to the key")):
        openssl(f"genpkey -algorithm EC -pkeyopt ec_paramgen_curve:{curve} -out other.pem", tmp_path)
        with pytest.raises(OSError, match=message):
            Proxy("127.0.0.1:0", [], certificate=files["certificate"], key=tmp_path / "other.pem")


def test_a_long_preface_passes_on_both_of_its_addresses(wire: Wire) -> None:
    wire.start(tcp=True, proxy_protocol=True, send_proxy_protocol=1)
    data = bytes([10, 1, 2, 3, 10, 0, 0, 1, 0, 7, 0, 80]) + b"\x04\x10\x00" + bytes(4096)
    wire.ask(SIGNATURE + b"\x21\x11" + len(data).to_bytes(2) + data + GET)
    assert wire.head == b"PROXY TCP4 10.1.2.3 10.0.0.1 7 80\r\n" + GET


@pytest.mark.parametrize(
    "preface",
    [
        b"PROXY TCP4 ::1 ::1 1 2\r\n",
        b"PROXY TCP4 1.2.3.4 nonsense 1 2\r\n",
        b"PROXY TCP4 1.2.3.4 1.2.3.4 01 2\r\n",
        b"PROXY TCP4 1.2.3.4 1.2.3.4 1\r\n",
        b"PROXY TCP4 1.2.3.4 1.2.3.4 1 2 3\r\n",
        SIGNATURE + b"\x21\x71\0\0",
    ],
)
def test_a_malformed_preface_ends_the_connection(wire: Wire, preface: bytes) -> None:
    proxy = wire.start(tcp=True, proxy_protocol=True, timeout=3600)
    expect_reset(wire.client(preface))
    assert proxy.stats().requests == 0


def test_plain_http_to_an_encrypted_port_is_refused_in_words(wire: Wire, files: dict[str, Any]) -> None:
    proxy = wire.start(**files)
    response = rest(wire.client(GET))
    assert response.startswith(b"HTTP/1.1 400 ")
    assert b"expects HTTPS" in response
    assert proxy.stats().backends[wire.address].picks == 0


@pytest.mark.parametrize("protocol", ["h2", None])
def test_an_encrypted_backend_of_a_plain_client_is_offered_the_given_protocol(
    wire: Wire, files: dict[str, Any], protocol: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    authority = files["key"].with_name("authority.pem")
    wire.start(lambda _: [f"https://{wire.address}"], tcp=True, authorities=authority, backend_alpn=protocol)
    with wire.client() as client:
        with handshake(wire, wire.accept(), files, "h2") as backend:
            assert backend.selected_alpn_protocol() == protocol
        assert rest(client) == b""
    if protocol is None:
        eventually(lambda: "offered no protocol (ALPN)" in caplog.text)
