"""A secret alone encrypts and authenticates, whatever a relay between the two ends does.

Members that listen on 0.0.0.0 are off loopback, and so is that host for a client, although it leads to this machine.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import secrets
import select
import socket
import socketserver
import ssl
import struct
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie import AuthError, ConfigError, Member, _coterie
from coterie.__main__ import main
from coterie._cluster.member.member import runtime_of
from coterie._cluster.operations.certificates import issue
from support.ports import free_ports
from support.systems import is_private
from support.waiting import TIMEOUT, eventually

SECRET = secrets.token_hex(32).encode()
ANYWHERE = "0.0.0.0"
KEY, VALUE = "a key that nobody may read", b"a value that nobody may read"
MAGIC = b"coterie\x01"
Relaying = Callable[[socket.socket, socket.socket], None]


def port_of(member: Member) -> int:
    return int(member.address.rpartition(":")[2])


def connect(port: int, host: str = ANYWHERE, **settings: Any) -> coterie.client.Client:
    return coterie.connect(f"coterie://{host}:{port}", **{"secret": SECRET, "timeout": TIMEOUT} | settings)


@contextlib.contextmanager
def alone(directory: Path, **settings: Any) -> Iterator[Member]:
    settings = {"listen": f"{ANYWHERE}:0", "secret": SECRET, "timeout": TIMEOUT} | settings
    with Member("a", data_dir=directory / "a", **settings) as member:
        member.wait_for_leader(TIMEOUT)
        yield member


@contextlib.contextmanager
def relay(target: int, relaying: Relaying) -> Iterator[int]:
    """The port of a server that calls `relaying` with each connection, and with one to the port `target`."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", target)) as onward:
                relaying(self.request, onward)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()
            thread.join()


def copy(one: socket.socket, other: socket.socket, seen: list[bytes]) -> None:
    """Pass bytes both ways, until an end closes."""
    while True:
        for source in select.select([one, other], [], [])[0]:
            if not (chunk := source.recv(1 << 16)):
                return
            seen.append(chunk)
            (other if source is one else one).sendall(chunk)


def encrypted(onward: socket.socket, key_log: Path | None = None) -> ssl.SSLSocket:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["coterie-secret"])
    if key_log is not None:
        context.keylog_filename = str(key_log)
    return context.wrap_socket(onward)


def begins_tls(connection: socket.socket) -> bool:
    return connection.recv(1, socket.MSG_PEEK) == b"\x16"


def decrypting(
    directory: Path,
    seen: list[bytes],
    passing: Callable[[socket.socket, socket.socket, list[bytes]], None] = copy,
) -> Relaying:
    """A relay with a session of TLS to each end, which it gives to `passing`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*issue(directory / "relay", "relay")[:2])
    context.set_alpn_protocols(["coterie-secret"])
    context.num_tickets = 0

    def relaying(inward: socket.socket, onward: socket.socket) -> None:
        with context.wrap_socket(inward, server_side=True) as one, encrypted(onward) as other:
            passing(one, other, seen)

    return relaying


@contextlib.contextmanager
def pair(directory: Path, relaying: Relaying, **settings: Any) -> Iterator[list[Member]]:
    """Two members that all others reach only through relays."""
    ports = dict(zip("ab", free_ports(2), strict=True))
    with contextlib.ExitStack() as stack:
        peers = {
            name: f"{ANYWHERE}:{stack.enter_context(relay(port, relaying))}" for name, port in ports.items()
        }
        settings |= {"peers": peers, "secret": SECRET, "timeout": TIMEOUT}
        yield [
            stack.enter_context(
                Member(name, listen=f"{ANYWHERE}:{port}", data_dir=directory / name, **settings)
            )
            for name, port in ports.items()
        ]


@pytest.mark.slow
@pytest.mark.parametrize("insecure", [False, True])
def test_a_relay_between_members_reads_no_key_unless_they_are_insecure(
    tmp_path: Path, insecure: bool
) -> None:
    seen: list[bytes] = []
    with pair(tmp_path, lambda one, other: copy(one, other, seen), insecure=insecure) as (a, b):
        a.wait_for_leader(TIMEOUT)
        with coterie.connect(a.url, secret=SECRET, timeout=TIMEOUT) as client:
            client.kv[KEY] = VALUE
        assert b.kv[KEY] == VALUE
    assert [text in b"".join(seen) for text in (KEY.encode(), VALUE, MAGIC)] == [insecure] * 3


def test_members_do_not_accept_each_other_through_a_relay_that_decrypts(tmp_path: Path) -> None:
    seen: list[bytes] = []
    with pair(tmp_path, decrypting(tmp_path, seen)) as members:
        eventually(lambda: all(member._status()["network"]["strangers"] >= 2 for member in members))
        assert any(chunk.startswith(MAGIC) for chunk in seen)
        assert [(member.role, member._status()["network"]["connected"]) for member in members] == [
            ("waiting", 0)
        ] * 2


@pytest.mark.parametrize("user", [None, "ann"])
def test_a_client_is_refused_through_a_relay_that_decrypts(tmp_path: Path, user: str | None) -> None:
    seen: list[bytes] = []
    secret = SECRET if user is None else _coterie.named_secret(user, "coterie", SECRET).encode()
    with alone(tmp_path) as member, relay(port_of(member), decrypting(tmp_path, seen)) as port:
        with connect(port, secret=secret) as client, pytest.raises(AuthError, match="the secret differs"):
            client.kv[KEY] = VALUE
        assert member.kv.get(KEY) is None
        if user is not None:
            member.roles.grant(user, read="")
            member.roles.enable()
        with connect(port_of(member), secret=secret) as client:
            assert client.kv.get(KEY) is None
    assert any(chunk.startswith(MAGIC) for chunk in seen)
    assert VALUE not in b"".join(seen)


@pytest.mark.parametrize("encrypts_onward", [False, True])
def test_a_relay_that_blocks_tls_gets_no_plain_text(tmp_path: Path, encrypts_onward: bool) -> None:
    seen: list[bytes] = []

    def relaying(inward: socket.socket, onward: socket.socket) -> None:
        if not begins_tls(inward):
            with encrypted(onward) if encrypts_onward else onward as other:
                copy(inward, other, seen)

    with alone(tmp_path) as member, relay(port_of(member), relaying) as port:
        with connect(port, timeout=0.05) as client:

            def is_refused_after_hello() -> bool:
                with pytest.raises((AuthError, coterie.UnavailableError)):
                    client.kv[KEY] = VALUE
                return member._status()["network"]["strangers"] >= 2

            eventually(is_refused_after_hello)
        assert member.kv.get(KEY) is None
    assert VALUE not in b"".join(seen)


def test_members_use_plain_text_only_if_they_allow_it(tmp_path: Path) -> None:
    first_bytes: list[bytes] = []

    def without_tls(inward: socket.socket, onward: socket.socket) -> None:
        """Behave like a member of an earlier release."""
        first_bytes.append(inward.recv(1, socket.MSG_PEEK))
        if not begins_tls(inward):
            copy(inward, onward, [])

    with alone(tmp_path, insecure=True) as member, relay(port_of(member), without_tls) as port:
        with connect(port) as client:
            client.kv[KEY] = VALUE
        assert first_bytes[0] == b"\x16"
        first_bytes.clear()
        peers = {"a": f"127.0.0.1:{port}", "b": f"{ANYWHERE}:0"}
        with Member("b", data_dir=tmp_path / "b", peers=peers, secret=SECRET):
            eventually(lambda: len(first_bytes) >= 4)
        assert set(first_bytes) <= {b"\x16", b""}


def exporter_value(connection: ssl.SSLSocket, key_log: Path) -> bytes:
    """`tls-exporter` (RFC 9266, section 2), by the formulas of RFC 8446, sections 7.1 and 7.5."""
    [secret] = [
        line.split()[2] for line in key_log.read_text().splitlines() if line.startswith("EXPORTER_SECRET")
    ]
    digest = (connection.cipher() or "")[0].rpartition("_")[2].lower()
    empty = hashlib.new(digest).digest()

    def expand(key: bytes, label: bytes, length: int) -> bytes:
        label = b"tls13 " + label
        info = struct.pack(">HB", length, len(label)) + label + bytes([len(empty)]) + empty
        return hmac.digest(key, info + b"\x01", digest)[:length]

    return expand(expand(bytes.fromhex(secret), b"EXPORTER-Channel-Binding", len(empty)), b"exporter", 32)


def read_part(connection: socket.socket) -> bytes:
    def read(count: int) -> bytes:
        received = b""
        while len(received) < count:
            if not (chunk := connection.recv(count - len(received))):
                raise ConnectionResetError
            received += chunk
        return received

    return read(struct.unpack("<8sII", read(16))[1])


def write_part(connection: socket.socket, part: bytes) -> None:
    crc32c = 0xFFFFFFFF
    for byte in part:
        crc32c ^= byte
        for _ in range(8):
            crc32c = crc32c >> 1 ^ (0x82F63B78 if crc32c & 1 else 0)
    connection.sendall(struct.pack("<8sII", MAGIC, len(part), crc32c ^ 0xFFFFFFFF) + part)


def test_the_proofs_cover_the_exporter_value_of_rfc_9266(tmp_path: Path) -> None:
    """A relay that knows the secret can translate between the proofs of plain text and those of OpenSSL's session."""
    versions = []

    def proof(*pieces: bytes) -> bytes:
        return hmac.digest(SECRET, b"".join(struct.pack("<Q", len(it)) + it for it in pieces), "sha256")

    def translating(inward: socket.socket, onward: socket.socket) -> None:
        key_log = tmp_path / secrets.token_hex(8)
        with encrypted(onward, key_log) as session:
            versions.append(session.version())
            binding = exporter_value(session, key_log)
            write_part(session, dialling := read_part(inward))
            write_part(inward, accepting := read_part(session))
            plain, bound = (proof(b"coterie: dials", dialling, accepting, *more) for more in ([], [binding]))
            write_part(session, read_part(inward).replace(plain, bound))
            plain, bound = (
                proof(b"coterie: accepts", dialling, accepting, *more) for more in ([], [binding])
            )
            versions.append(bound in (verdict := read_part(session)))
            write_part(inward, verdict.replace(bound, plain))
            copy(inward, session, [])

    with alone(tmp_path) as member, relay(port_of(member), translating) as port:
        with connect(port, "127.0.0.1") as client:
            client.kv[KEY] = VALUE
        assert member.kv[KEY] == VALUE
    assert set(versions) == {"TLSv1.3", True}


def answering(directory: Path, seen: list[bytes], verdict: Callable[[bytes], bytes]) -> Relaying:
    """A relay that answers the verdict of the dialling end by itself. `seen` gets what that end sends next."""

    def passing(inward: socket.socket, onward: socket.socket, seen: list[bytes]) -> None:
        write_part(onward, read_part(inward))
        write_part(inward, read_part(onward))
        write_part(inward, verdict(read_part(inward)))
        sent = b""
        with contextlib.suppress(OSError):
            sent = inward.recv(1 << 16)
        seen.append(sent)

    return decrypting(directory, seen, passing)


@pytest.mark.parametrize("reflects", [False, True])
def test_a_client_sends_nothing_to_an_end_with_no_proof_or_the_clients_own(
    tmp_path: Path, reflects: bool
) -> None:
    seen: list[bytes] = []
    relaying = answering(tmp_path, seen, lambda own: own if reflects else struct.pack("<I?", 0, False))
    with (
        alone(tmp_path) as member,
        relay(port_of(member), relaying) as port,
        connect(port) as client,
        pytest.raises(AuthError, match="this end refused the connection: the secret differs"),
    ):
        client.kv[KEY] = VALUE
    assert set(seen) == {b""}


def test_a_new_member_ignores_that_its_name_is_taken_unless_that_is_proved(tmp_path: Path) -> None:
    seen: list[bytes] = []
    name_taken = struct.pack("<I?BI1sQ", 0, True, 4, 1, b"b", 7)  # no proof, a refusal, its tag, name and id
    with alone(tmp_path) as a, relay(port_of(a), answering(tmp_path, seen, lambda _: name_taken)) as port:
        peers = {"a": f"127.0.0.1:{port}", "b": f"{ANYWHERE}:0"}
        with Member("b", data_dir=tmp_path / "b", peers=peers, secret=SECRET) as b:
            eventually(lambda: runtime_of(b).raise_if_failed() or len(seen) >= 4)
            assert not b._status()["has_met_cluster"]


@pytest.mark.slow
def test_a_member_that_has_lost_its_data_learns_that_its_name_is_taken(tmp_path: Path) -> None:
    with pair(tmp_path, lambda one, other: copy(one, other, [])) as (a, b):
        a.kv[KEY] = VALUE
        b.close()
        peers = {"a": f"127.0.0.1:{port_of(a)}", "b": f"{ANYWHERE}:0"}
        with Member("b", data_dir=tmp_path / "empty", peers=peers, secret=SECRET) as again:
            eventually(lambda: again._status()["has_met_cluster"])


def test_a_member_refuses_tls_before_1_3(tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with (
        alone(tmp_path) as member,
        socket.create_connection(("127.0.0.1", port_of(member))) as connection,
        pytest.raises(ssl.SSLError, match="PROTOCOL_VERSION"),
    ):
        context.wrap_socket(connection)


@pytest.mark.slow
@pytest.mark.parametrize("host", [ANYWHERE, "127.0.0.1"])
def test_refusals_name_what_is_missing(tmp_path: Path, host: str) -> None:
    tls = issue(tmp_path / "certificates", "a", [ANYWHERE, "127.0.0.1"])

    def refusal(member: Member, **settings: Any) -> str:
        with connect(port_of(member), host, **settings) as client, pytest.raises(AuthError) as refused:
            client.kv.get(KEY)
        return str(refused.value)

    with alone(tmp_path) as member:
        assert "the secret differs" in refusal(member, secret=SECRET[::-1])
        assert "and else `secret`" in refusal(member, secret=False)
        assert "must be signed by the authority" in refusal(member, tls=tls)
    with alone(tmp_path, tls=tls) as member:
        assert refusal(member).endswith("requires TLS: give `tls`"), (
            "with certificates, a secret is not enough"
        )


def test_a_secret_changes_while_the_member_serves(tmp_path: Path) -> None:
    file, new = tmp_path / "secret", SECRET[::-1]
    file.write_bytes(SECRET)
    with alone(tmp_path, secret=file) as member:
        file.write_bytes(new + b"\nalso-accept: " + SECRET)
        for secret in (SECRET, new):
            with connect(port_of(member), secret=secret) as client:
                client.kv[KEY] = VALUE
        file.write_bytes(new)
        with connect(port_of(member)) as client, pytest.raises(AuthError):
            client.kv.get(KEY)


@pytest.mark.parametrize("before", ["nothing", "certificates", "the secret"])
def test_roles_limit_a_named_secret(tmp_path: Path, before: str) -> None:
    moving: dict[str, Any] = {"secret": False, "next_secret": SECRET, "listen": "127.0.0.1:0"}
    settings = {"nothing": moving, "certificates": moving | {"tls": issue(tmp_path, "a")}, "the secret": {}}
    named = _coterie.named_secret("ann", "coterie", SECRET).encode()
    with alone(tmp_path, **settings[before]) as member, connect(port_of(member), secret=named) as ann:
        member.roles.grant("ann", write="ann/")
        member.roles.enable()
        ann.kv["ann/1"] = VALUE
        with pytest.raises(AuthError, match="ann"):
            ann.kv[KEY] = VALUE


@pytest.mark.slow
@pytest.mark.parametrize("before", ["certificates", "insecure", "insecure with a secret"])
def test_a_cluster_moves_to_a_secret_while_it_serves(tmp_path: Path, before: str) -> None:
    ports = dict(zip("abc", free_ports(3), strict=True))
    peers = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
    url = "coterie://" + ",".join(peers.values())
    old: dict[str, Any] = {"secret": SECRET if before == "insecure with a secret" else False}
    if before == "certificates":
        old["tls"] = issue(tmp_path / "certificates", "members")
    members: dict[str, Member] = {}

    def restart(name: str, **settings: Any) -> None:
        if name in members:
            members[name].close()
        members[name] = Member(name, data_dir=tmp_path / name, peers=peers, timeout=TIMEOUT, **settings)
        stack.enter_context(members[name])

    def roll(client: coterie.client.Client, host: str, **settings: Any) -> None:
        for name, port in ports.items():
            restart(name, listen=f"{host}:{port}", **settings)
            eventually(lambda: all(len(connected(member)) == 2 for member in members.values()))
            client.kv[KEY] = value = secrets.token_bytes(8)
            assert [member.kv[KEY] for member in members.values()] == [value] * 3

    def connected(member: Member) -> list[str]:
        return [each["name"] for each in member._status()["members"] if each["connected"]]

    with contextlib.ExitStack() as stack:
        # On loopback, so that the test opens no unprotected port. The connections are the same as elsewhere.
        for name in peers:
            restart(name, insecure="tls" not in old, **old)
        with coterie.connect(url, timeout=TIMEOUT, **old) as client:
            client.kv[KEY] = VALUE
            if not old["secret"]:
                roll(client, "127.0.0.1", insecure="tls" not in old, next_secret=SECRET, **old)
        with coterie.connect(url, secret=SECRET, timeout=TIMEOUT) as client:
            roll(client, ANYWHERE, secret=SECRET)
        with coterie.connect(url, **old | {"secret": False}) as client, pytest.raises(AuthError):
            client.kv.get(KEY)


def test_settings_that_protect_nothing_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_SECRET", SECRET.decode())
    named = _coterie.named_secret("ann", "coterie", SECRET).encode()
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"secret": False}, "is not on loopback"),
        ({"next_secret": SECRET}, "next_secret: this member accepts its secret alone already"),
        (
            {"listen": "127.0.0.1:0", "secret": False, "next_secret": named},
            "next_secret: is the named secret",
        ),
        (
            {"listen": "127.0.0.1:0", "secret": False, "next_secret": b"short"},
            "next_secret: must have at least",
        ),
        ({"next_secret": True}, "next_secret must be bytes or the path"),
    ]
    for settings, message in wrong:
        with pytest.raises(ConfigError, match=message), alone(tmp_path, **settings):
            pass


def test_the_command_makes_new_secrets_and_replaces_no_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "secret"
    assert [main(["secret"]), main(["secret"]), main(["secret", str(file)])] == [0] * 3
    made = [*capsys.readouterr().out.split(), file.read_text()]
    assert [len(bytes.fromhex(secret)) for secret in set(made)] == [32] * 3
    assert is_private(file)
    assert (main(["secret", str(file)]), file.read_text()) == (1, made[2])
