"""Sessions stay where they are, and no request fails, while a proxy's backends and configuration change."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import select
import shutil
import signal
import socket
import ssl
import threading
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

import coterie
import coterie.metrics
from coterie.__main__ import main
from coterie.balance import Proxy, RoundRobin, Route
from coterie.ring import Maglev
from support.proxy.http_ends import Named, Session, command, reloaded
from support.proxy.socket_ends import GET, OK, Wire, until, wire_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually


@pytest.fixture
def serve() -> Iterator[Any]:
    """A function that starts a server which answers with its address, and returns that."""
    with contextlib.ExitStack() as stack:

        def start(tls: ssl.SSLContext | None = None) -> str:
            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Named))
            if tls is not None:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
            stack.callback(server.shutdown)
            return f"127.0.0.1:{server.server_port}"

        yield start


@pytest.fixture
def certificates(tmp_path: Path) -> Path:
    assert main(["certs", str(tmp_path / "certs"), "one=one.test", "two=two.test"]) == 0
    return tmp_path / "certs"


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_reloads_under_load_move_only_the_sessions_of_removed_backends(serve: Any, tmp_path: Path) -> None:
    first, second, third, other = (serve() for _ in range(4))
    config, is_over = tmp_path / "proxy.conf", threading.Event()
    config.write_text(f"# the shop\n--to {first},{second}\n--sticky set-cookie:home --check /\n")
    histories: list[list[str]] = [[] for _ in range(6)]

    def shop(history: list[str]) -> None:
        with Session(address) as session:
            while not is_over.is_set():
                history.append(session.ask())

    def wait_for_requests() -> None:
        before = list(map(len, histories))
        eventually(
            lambda: (
                any(one.done() for one in runs)
                or all(len(one) > count + 5 for one, count in zip(histories, before, strict=True))
            )
        )

    with (
        command("--config", str(config), "--policy", "round-robin") as (process, address),
        ThreadPoolExecutor(6) as threads,
    ):
        with contextlib.ExitStack() as stack:
            stack.callback(is_over.set)
            eventually(lambda: len({stack.enter_context(Session(address)).ask() for _ in "ab"}) == 2)
            runs = [threads.submit(shop, history) for history in histories]
            for text, outcome in (
                (f"--to {first},{second},{third} --route '/new={other} check=none'", "has reloaded"),
                (f"--to {first} --to nonsense", "is no address"),
                (f"--to {first} --requests 5", "--requests: a change needs a restart"),
                (f"--to {first} --access-log a#1 --unknown", "see the error above"),
                (f"--to '{first}", "no closing quotation in the line"),
                (f"--to {first} --route '/a={first} check=/a check=none'", "has two values"),
                (f"--to {first} --unknown", "keeps its configuration"),
                (f"--to {second},{third} --timeout 60 \\\n  --route /new={other}", "has reloaded"),
            ):
                wait_for_requests()
                config.write_text(f"{text} --sticky set-cookie:home --check /")
                assert outcome in reloaded(process)
            wait_for_requests()
            assert stack.enter_context(Session(address)).ask("/new") == other
        for run in runs:
            run.result()
    moves = {tuple(dict.fromkeys(history)) for history in histories}
    assert (second,) in moves
    assert moves - {(second,)} <= {(first, second), (first, third)}
    assert len(moves) > 1


def test_each_route_has_a_cookie_that_other_proxies_understand(serve: Any) -> None:
    shop, chat = [serve() for _ in range(3)], [serve() for _ in range(3)]
    settings = {"routes": {"/chat": chat}, "sticky": "set-cookie:home"}
    with Proxy("127.0.0.1:0", shop, **settings) as one, Session(one.address) as session:
        homes = session.ask(), session.ask("/chat")
        assert {(session.ask(), session.ask("/chat")) for _ in range(5)} == {homes}
    with Proxy("127.0.0.1:0", RoundRobin(shop[::-1]), **settings) as other, Session(other.address) as again:
        again.cookies = session.cookies
        assert {(again.ask(), again.ask("/chat")) for _ in range(5)} == {homes}
        again.cookies["home"] = "nonsense"
        assert len({again.ask() for _ in range(5)}) == 1


def test_a_reload_keeps_the_balancer_of_a_list_and_changes_nothing_after_an_error(serve: Any) -> None:
    first, second = serve(), serve()
    with Proxy("127.0.0.1:0", balancer := RoundRobin([first])) as proxy, Session(proxy.address) as session:
        with pytest.raises(coterie.ConfigError, match="routes"):
            proxy.reload([second], routes={"no route": [first]})
        assert session.ask() == first
        proxy.reload([second], routes={"/old": Route([first], check="/")})
        assert (session.ask(), session.ask("/old"), proxy.balancer) == (second, first, balancer)
        assert proxy.stats().connections == 1
    with pytest.raises(coterie.StoppedError):
        proxy.reload([first])


def test_a_reload_separates_routes_that_shared_a_balancer(serve: Any) -> None:
    first, second = serve(), serve()
    shared = RoundRobin([first])
    with Proxy("127.0.0.1:0", shared, routes={"/r": shared}) as proxy, Session(proxy.address) as session:
        proxy.reload([first], routes={"/r": [second]})
        assert (session.ask(), session.ask("/r")) == (first, second)
        with (
            coterie.metrics.serve("127.0.0.1:0", proxy) as server,
            urllib.request.urlopen(f"{server.url}/metrics") as page,
        ):
            text = page.read().decode()
        assert ('balancer="Proxy /r"' in text, text.count("# TYPE coterie_balancer_picks")) == (True, 1)


def test_a_hashed_session_waits_for_the_first_check_of_its_backend(wire: Wire, serve: Any) -> None:
    backends = [serve(), wire.address]
    key = next(key for key in map(str, range(99)) if Maglev(backends).get(key) == wire.address)
    wire.start(lambda _: backends, check="/", sticky="header:Id", queue_timeout=TIMEOUT)
    check, other = (
        wire.accept(),
        next(key for key in map(str, range(99)) if Maglev(backends).get(key) != wire.address),
    )
    until(wire.client(f"GET / HTTP/1.1\r\nHost: a\r\nId: {other}\r\n\r\n".encode()))
    wire.client(f"GET /mine HTTP/1.1\r\nHost: a\r\nId: {key}\r\n\r\n".encode())
    eventually(lambda: wire.proxy.stats().requests == 2)
    check.sendall(OK)
    while not until(backend := wire.accept()).startswith(b"GET /mine "):
        backend.sendall(OK)


@pytest.mark.parametrize("settings", [{"requests": 1}, {"check": "/"}])
def test_a_waiting_request_goes_to_the_backends_of_a_reload(wire: Wire, serve: Any, settings: Any) -> None:
    proxy = wire.start(queue_timeout=3600, **settings)
    wire.ask()  # the backend is now full, or hangs in its first check
    waiting = wire.client(GET)
    eventually(lambda: proxy.stats().requests_open == 2)
    proxy.reload(RoundRobin([serve()]))
    assert until(waiting).startswith(b"HTTP/1.1 200 ")


def test_a_retry_does_not_move_a_session(wire: Wire, serve: Any) -> None:
    wire.start(lambda own: RoundRobin([*own, serve()]), sticky="set-cookie:home")
    client, backend = wire.ask()
    backend.sendall(b"HTTP/1.0 204 -\r\n\r\n")
    cookie = re.search(rb"home=\w+", until(client))[0]
    client, backend = wire.ask(b"GET / HTTP/1.1\r\nHost: a\r\nCookie: home=1; %s\r\n\r\n" % cookie)
    backend.close()
    assert re.fullmatch(rb"HTTP/1.1 200 (?!.*Set-Cookie).*", until(client), re.DOTALL)


def test_listeners_with_and_without_tls_share_a_proxy(serve: Any, certificates: Path) -> None:
    def files(name: str) -> dict[str, Path]:
        return {"certificate": certificates / f"{name}.pem", "key": certificates / f"{name}-key.pem"}

    def head(name: str) -> bytes:
        context = ssl.create_default_context(cafile=certificates / "authority.pem")
        plain = socket.create_connection(("127.0.0.1", int(proxy.address.rpartition(":")[2])), TIMEOUT)
        with context.wrap_socket(plain, server_hostname=f"{name}.test") as secure:
            secure.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            return secure.recv(4096)

    listen, backends = ["127.0.0.1:0", "http://127.0.0.1:0"], [serve()]
    with Proxy(listen, backends, sticky="set-cookie:home", **files("one")) as proxy:
        with Session(proxy.addresses[1]) as session:
            assert [session.ask()] == backends
        assert b"; HttpOnly; SameSite=Lax; Secure\r\n" in head("one")
        proxy.reload(backends, **files("two"))
        assert head("two").startswith(b"HTTP/1.1 200 ")


def test_a_backend_with_an_ip_address_is_verified_by_name_against_a_directory(
    serve: Any, certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates / "one.pem", certificates / "one-key.pem")
    backend, names = serve(context), []
    context.sni_callback = lambda _socket, name, _context: names.append(name)
    (certificates / "authority.pem").rename(certificates / "1a2b3c4d.0")
    monkeypatch.setenv("SSL_CERT_DIR", os.pathsep.join(["/missing", str(certificates)]))
    for name in ("one.test", "two.test"):
        with (
            Proxy("127.0.0.1:0", [f"https://{backend}"], server_name=name, connect_timeout=TIMEOUT) as proxy,
            Session(proxy.address) as session,
            pytest.raises(AssertionError, match="502") if name == "two.test" else contextlib.nullcontext(),
        ):
            assert session.ask() == backend
    assert names[:2] == ["one.test", "two.test"]


def test_the_server_name_replaces_the_name_of_a_backend(serve: Any, tmp_path: Path) -> None:
    assert main(["certs", str(tmp_path / "certs"), "shop=shop.test", "own=localhost"]) == 0
    options = {"server_name": "shop.test", "authorities": tmp_path / "certs/authority.pem"}
    names = []
    for owner in ("shop", "own"):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(tmp_path / f"certs/{owner}.pem", tmp_path / f"certs/{owner}-key.pem")
        context.sni_callback = lambda _socket, name, _context: names.append(name)
        backend = serve(context)
        named = backend.replace("127.0.0.1", "https://localhost")
        with (
            Proxy("127.0.0.1:0", [named], connect_timeout=TIMEOUT, **options) as proxy,
            Session(proxy.address) as session,
            pytest.raises(AssertionError, match="502") if owner == "own" else contextlib.nullcontext(),
        ):
            assert session.ask() == backend
    assert set(names) == {"shop.test"}


def serves(proxy: Proxy, certificate: Path) -> bool:
    served = ssl.get_server_certificate(("127.0.0.1", int(proxy.address.rpartition(":")[2])), timeout=TIMEOUT)
    return "".join(served.split()) in "".join(certificate.read_text().split())


@pytest.mark.slow
@pytest.mark.parametrize("order", [(".pem", "-key.pem"), ("-key.pem", ".pem")], ids=["key last", "key first"])
def test_a_renewed_certificate_is_served_whichever_file_arrives_first(
    serve: Any, certificates: Path, caplog: pytest.LogCaptureFixture, order: tuple[str, str]
) -> None:
    def install(name: str, ending: str) -> None:
        shutil.copy(certificates / f"{name}{ending}", certificates / "next")
        os.utime(certificates / "next", (1e9, 1e9))
        (certificates / "next").replace(certificates / f"site{ending}")

    for ending in order:
        install("one", ending)
    files = {"certificate": certificates / "site.pem", "key": certificates / "site-key.pem"}
    with Proxy("127.0.0.1:0", [serve()], **files) as proxy:
        install("two", order[0])
        eventually(lambda: "keeps the old certificate" in caplog.text)
        assert serves(proxy, certificates / "one.pem")
        install("two", order[1])
        eventually(lambda: serves(proxy, certificates / "two.pem"))
    assert caplog.text.count("keeps the old certificate") == 1


@pytest.mark.slow
@pytest.mark.unix("modes")
def test_a_certificate_is_renewed_by_swapping_a_link_as_kubernetes_does(
    serve: Any, certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(certificates)
    for name in ("one", "two"):
        Path(name).mkdir()
        for ending in (".pem", "-key.pem"):
            os.utime(shutil.copy(f"{name}{ending}", f"{name}/site{ending}"), (1e9, 1e9))
        Path(f"..{name}").symlink_to(name)
    for file in ("site.pem", "site-key.pem"):
        Path(file).symlink_to(f"..one/{file}")
    with Proxy("127.0.0.1:0", [serve()], certificate="site.pem", key="site-key.pem") as proxy:
        assert serves(proxy, certificates / "one.pem")
        monkeypatch.chdir(certificates.parent)
        (certificates / "..two").replace(certificates / "..one")
        eventually(lambda: serves(proxy, certificates / "two.pem"))


@pytest.mark.unix("tools")
def test_a_key_from_a_pipe_is_read_only_once(serve: Any, certificates: Path) -> None:
    pipe = certificates / "pipe"
    os.mkfifo(pipe)
    key = (certificates / "one-key.pem").read_bytes()
    threading.Thread(target=pipe.write_bytes, args=(key,), daemon=True).start()
    with Proxy("127.0.0.1:0", [serve()], certificate=certificates / "one.pem", key=pipe) as proxy:
        assert serves(proxy, certificates / "one.pem")


@pytest.mark.slow
@pytest.mark.parametrize("target", ["-", "/dev/stdout", "/dev/stderr"])
@pytest.mark.unix("tools")
def test_the_access_log_reaches_a_socket(serve: Any, target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_SECRET", "a secret for other commands, which is no option")
    with command("--to", serve(), "--access-log", target, "--timeout", "none") as (process, address):
        with Session(address) as session:
            session.ask("/page")
        assert any('"POST /page HTTP/1.1" 200' in line for line in process.output)


def test_a_reload_refuses_only_new_names_that_do_not_exist(serve: Any) -> None:
    first, unknown = serve(), "no..name:80"  # the resolver refuses this name without asking a server
    with Proxy("127.0.0.1:0", [first, unknown]) as proxy, Session(proxy.address) as session:
        with pytest.raises(coterie.ConfigError, match=r"'no\.\.other:80' is unknown"):
            proxy.reload(["no..other:80"])
        proxy.reload([first, unknown])
        assert {session.ask() for _ in range(4)} == {first}


def test_a_reload_uses_new_addresses_at_once_and_keeps_them_if_a_lookup_fails(
    serve: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = (address := serve()).replace("127.0.0.1", "no..name")
    with Proxy("127.0.0.1:0", [name]) as proxy, Session(proxy.address) as session:
        with monkeypatch.context() as patch:
            patch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", ("127.0.0.1", 0))])
            proxy.reload([name])
        assert session.ask() == address
        proxy.reload(Route(RoundRobin([name]), check="/"))
        assert session.ask() == address


def test_a_backend_that_closes_without_an_answer_is_avoided(wire: Wire, serve: Any) -> None:
    healthy = serve()
    wire.start(lambda own: RoundRobin([*own, healthy]))
    client, backend = wire.ask()
    backend.close()
    assert until(client).startswith(b"HTTP/1.1 200 ")
    with Session(wire.proxy.address) as session:
        assert {session.ask() for _ in range(4)} == {healthy}


@pytest.mark.parametrize("status", [b"204", b"304"])
def test_a_response_without_a_body_announces_no_chunks(wire: Wire, status: bytes) -> None:
    wire.start()
    client, backend = wire.ask()
    backend.sendall(b"HTTP/1.1 %b No\r\nTransfer-Encoding: chunked\r\n\r\n" % status)
    assert until(client) == b"HTTP/1.1 %b No\r\n\r\n" % status


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_a_reload_may_reorder_listeners_and_remove_the_last_backend_with_tls(
    serve: Any, certificates: Path, tmp_path: Path
) -> None:
    config, listeners = tmp_path / "proxy.conf", ["127.0.0.1:0", "http://127.0.0.1:0"]
    config.write_text(f"--listen {','.join(listeners)} --to https://{serve()}")
    with command("--config", str(config), "--authorities", str(certificates / "authority.pem")) as (
        process,
        _,
    ):
        config.write_text(f"--listen {','.join(listeners[::-1])} --to {serve()} --queue-timeout 5")
        process.send_signal(signal.SIGHUP)
        warning, outcome = itertools.islice((line for line in process.output if "listens" not in line), 2)
        assert ("--queue-timeout has no effect" in warning, "has reloaded" in outcome) == (True, True)


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_a_blocked_log_holds_up_neither_reloads_nor_sigquit(serve: Any, tmp_path: Path) -> None:
    config, backends = tmp_path / "proxy.conf", [serve() for _ in range(3)]
    config.write_text(f"--to {backends[0]} --access-log -")
    with command("--config", str(config)) as (process, address), Session(address) as session:
        for _ in range(100):
            session.ask("/" + "x" * 8000)
        # The log is written once a second.
        eventually(lambda: select.select([process.output], [], [], 0)[0])
        for backend in backends[1:]:
            config.write_text(f"--to {backend} --access-log -")
            process.send_signal(signal.SIGHUP)
            eventually(lambda wanted=backend: session.ask() == wanted)
        process.send_signal(signal.SIGQUIT)
        assert process.wait(TIMEOUT) == 0


def test_a_session_leaves_a_backend_after_three_unanswered_requests(wire: Wire, serve: Any) -> None:
    proxy, healthy = wire.start(sticky="set-cookie:home"), serve()
    client, backend = wire.ask()
    backend.sendall(OK.replace(b"OK\r\n", b"OK\r\nConnection: close\r\n"))
    cookie = re.search(rb"home=\w+", until(client))[0]
    proxy.add(healthy)
    moves = []
    for _ in range(3):
        client, backend = wire.ask(GET[:-2] + b"Cookie: %b\r\n\r\n" % cookie)
        backend.close()
        moves.append(b"Set-Cookie" in until(client))
    assert moves == [False, False, True]


def test_a_session_stays_if_overlapping_requests_fail_together(wire: Wire, serve: Any) -> None:
    proxy, healthy = wire.start(sticky="set-cookie:home"), serve()
    client, backend = wire.ask()
    backend.sendall(OK.replace(b"OK\r\n", b"OK\r\nConnection: close\r\n"))
    request = GET[:-2] + b"Cookie: %b\r\n\r\n" % re.search(rb"home=\w+", until(client))[0]
    proxy.add(healthy)
    for client, backend in [wire.ask(request) for _ in range(4)]:
        backend.close()
        assert b"Set-Cookie" not in until(client)


def test_the_first_request_finds_a_name_resolved(serve: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    address = serve()
    with monkeypatch.context() as patch:
        patch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", ("127.0.0.1", 0))])
        proxy = Proxy("127.0.0.1:0", [address.replace("127.0.0.1", "no..name")])
    with proxy, Session(proxy.address) as session:
        assert session.ask() == address
