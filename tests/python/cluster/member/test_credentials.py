"""Credentials over time: secrets change, members leave, certificates are revoked, and their files have defects."""

from __future__ import annotations

import base64
import contextlib
import json
import shutil
import ssl
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie import AuthError, ConfigError, Member, UnavailableError, _coterie
from coterie.__main__ import main
from coterie._base.system.files import replace as replace_file
from coterie._cluster.operations.certificates import issue
from support.cluster.log_entries import put_each
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

OLD, NEW = "the old secret of this test", "the new secret of this test"
Files = tuple[Path, Path, Path]

needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="it needs openssl")


def is_refused(call: Callable[[], object]) -> bool:
    try:
        call()
    except AuthError:
        return True
    return False


def replace(file: Path, text: str) -> None:
    beside = file.with_suffix(".new")
    beside.write_bytes(text.encode())
    replace_file(beside, file)  # on Windows, this waits for a member that is reading the file


class Members(contextlib.ExitStack):
    """Starts members with fixed addresses, and closes them and their clients."""

    def __init__(self, directory: Path, names: str) -> None:
        super().__init__()
        self.directory = directory
        self.peers = {
            name: f"127.0.0.1:{port}" for name, port in zip(names, free_ports(len(names)), strict=True)
        }

    def start(self, name: str, **settings: Any) -> Member:
        own = {"listen": self.peers[name], "peers": self.peers, "data_dir": self.directory / name}
        return self.enter_context(Member(name, **own, timeout=TIMEOUT, grace=None, **settings))

    def connect(self, name: str, **settings: Any) -> coterie.client.Client:
        url = f"coterie://{self.peers[name]}"
        return self.enter_context(coterie.connect(url, timeout=TIMEOUT, grace=None, **settings))


class Authority:
    """Somebody's own authority, run with openssl."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.file = directory, directory / "authority.pem"
        (directory / "index").touch()
        (directory / "number").write_text("01\n")
        (directory / "config").write_text(
            "[ca]\ndefault_ca=ours\n[ours]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\ndefault_crl_days=1\n"
            "certificate=ca.pem\nprivate_key=ca.key\n"
        )
        self.run(
            f"req -x509 {self.new_key('ca')} -subj /CN=ca -addext basicConstraints=critical,CA:TRUE -out ca.pem"
        )
        shutil.copy(directory / "ca.pem", self.file)

    @staticmethod
    def new_key(name: str) -> str:
        return f"-config config_of_requests -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key"

    def run(self, command: str) -> str:
        (self.directory / "config_of_requests").write_text("[req]\ndistinguished_name=names\n[names]\n")
        return subprocess.run(
            ["openssl", *command.split()], cwd=self.directory, check=True, capture_output=True, text=True
        ).stdout

    def issue(self, name: str, subject: str = "", extensions: str = "subjectAltName=IP:127.0.0.1") -> Files:
        (self.directory / "extensions").write_text(extensions)
        self.run(f"req -new {self.new_key(name)} -subj {subject or f'/CN={name}'} -out request")
        self.run(
            f"x509 -req -in request -CA ca.pem -CAkey ca.key -CAcreateserial -extfile extensions -out {name}.pem"
        )
        return self.directory / f"{name}.pem", self.directory / f"{name}.key", self.file

    def revoke(self, name: str) -> str:
        self.run(f"ca -config config -revoke {name}.pem")
        revocations = self.run("ca -config config -gencrl")
        replace(
            self.file, (self.directory / "ca.pem").read_text().rstrip() + revocations
        )  # as `cat` may join them
        return revocations


@pytest.mark.slow
def test_a_member_that_starts_alone_tells_a_restricted_user_nothing_until_it_knows_the_roles(
    tmp_path: Path,
) -> None:
    secret = OLD.encode()
    with Members(tmp_path, "ab") as members:
        a, b = (members.start(name, secret=secret, snapshot_entries=50) for name in "ab")
        a.kv["secret/password"] = "swordfish"
        put_each(a, (f"other/{number}" for number in range(60)))
        eventually(lambda: any(file.suffix == ".snap" for file in (tmp_path / "a").rglob("*")))
        a.roles.grant("ann", read="jobs/")
        a.roles.enable()
        a.kv["jobs/1"] = "x"
        a.close()
        b.close()

        members.start("a", secret=secret)
        ann = members.connect("a", secret=_coterie.named_secret("ann", "coterie", secret).encode())
        watch = ann.watch("", 1)
        assert members.connect("a", secret=secret).watch("", 1).next_batch(TIMEOUT), "the snapshot has keys"
        assert len(ann.members.list()) == 2
        with pytest.raises(UnavailableError):
            ann._core.report(0, 0.2)
        assert watch.next_batch(0) == []

        members.start("b", secret=secret)
        with pytest.raises(coterie.CompactedError, match="may read have changed") as refusal:
            watch.next_batch(TIMEOUT)
        assert [event.key for event in ann.watch("", refusal.value.revision).next_batch(TIMEOUT)] == [
            b"jobs/1"
        ]
        assert '"records":null' in ann._core.report(0, TIMEOUT)


@pytest.mark.slow
def test_an_open_connection_loses_its_rights_when_its_member_is_removed(tmp_path: Path) -> None:
    tls = {name: issue(tmp_path, name) for name in "abc"}
    with Members(tmp_path, "abc") as members:
        a, _, c = (members.start(name, tls=tls[name]) for name in "abc")
        a.roles.enable()
        a.members.transfer("a")
        client = members.connect("a", tls=tls["c"])
        client.kv["before"] = "x"
        a.members.remove("c")
        eventually(lambda: is_refused(lambda: client.kv.get("before")))
        assert is_refused(lambda: client.roles.grant("c", administer=True))
        eventually(lambda: "is not that of a member" in a._core.report(0, TIMEOUT))
        c.close()


@pytest.mark.slow
def test_a_replacement_waits_for_the_right_to_administer_and_the_doctor_says_so(tmp_path, capsys):
    tls = {name: issue(tmp_path / "certificates", name) for name in "abc"}
    with Members(tmp_path, "abc") as members:
        a, _, c = (members.start(name, tls=tls[name]) for name in "abc")
        a.roles.enable()
        a.members.transfer("a")
        c.close()
        shutil.rmtree(tmp_path / "c")
        c = members.start("c", tls=tls["c"])
        eventually(lambda: len(a.members.list()) == 2)

        certificate, key, authority = map(str, tls["a"])
        url = "coterie://" + ",".join(members.peers.values())
        files = ["--tls-certificate", certificate, "--tls-key", key, "--tls-authority", authority]
        main(["doctor", url, "--json", "--timeout", "4", *files])
        assert "`coterie roles grant NAME --administer`" in capsys.readouterr().out

        a.roles.grant("c", administer=True)
        eventually(lambda: sum(each.vote is not None for each in a.members) == 3)
        a.roles.revoke("c", administer=True)
        c.kv["after"] = "x"
        assert a.kv["after"] == b"x"


@pytest.mark.slow
@needs_openssl
def test_certificates_without_a_common_name_are_told_apart_by_their_alternative_names(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    tls = {
        name: authority.issue(name, "/O=example", f"subjectAltName=IP:127.0.0.1,DNS:{name}.example")
        for name in ("a", "b", "ann")
    }
    with Members(tmp_path, "ab") as members:
        a, b = (members.start(name, tls=tls[name]) for name in "ab")
        a.roles.enable()
        b.close()
        members.start("b", tls=tls["b"]).kv["x"] = "1"
        members.connect("a", tls=tls["a"]).kv["x"] = "2"
        ann = members.connect("a", tls=tls["ann"])
        assert is_refused(lambda: ann.kv.put("x", "3"))
        a.roles.grant("", read="x")
        assert ann.kv["x"] == b"2"


@pytest.mark.slow
@needs_openssl
def test_a_revoked_certificate_ends_open_connections_and_opens_no_new_ones(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    tls = {name: authority.issue(name) for name in ("a", "ann", "bob")}
    with Members(tmp_path, "a") as members:
        members.start("a", tls=tls["a"]).kv["x"] = "1"
        ann, bob = (members.connect("a", tls=tls[name]) for name in ("ann", "bob"))
        assert ann.kv["x"] == bob.kv["x"]
        revocations = authority.revoke("ann")
        eventually(lambda: is_refused(lambda: ann.kv.get("x")))
        with pytest.raises(AuthError, match="is revoked"):
            members.connect("a", tls=tls["ann"]).kv.get("x")
        assert bob.kv["x"] == b"1"
        assert "bob" not in bob._core.report(0, TIMEOUT).partition("closed a connection")[2]

        authority.revoke("a")
        with pytest.raises(AuthError, match="other end's certificate is revoked"):
            members.connect("a", tls=tls["bob"]).kv.get("x")
        replace(authority.file, authority.file.read_text() + revocations)
        with pytest.raises(ConfigError, match="two revocation lists of one issuer"):
            members.connect("a", tls=tls["bob"])
        root = (tmp_path / "ca.pem").read_text()
        replace(authority.file, f"{root}  {revocations}")
        with pytest.raises(ConfigError, match="at the start of a line"):
            members.connect("a", tls=tls["bob"])
        authority.file.write_bytes(root.encode() + base64.b64decode("".join(revocations.splitlines()[1:-1])))
        with pytest.raises(ConfigError, match="has binary data"):
            members.connect("a", tls=tls["bob"])
        (tmp_path / "new").mkdir()
        replace(authority.file, root + revocations + Authority(tmp_path / "new").file.read_text())
        with pytest.raises(ConfigError, match="give the new authority another name"):
            members.connect("a", tls=tls["bob"])


@pytest.mark.slow
@needs_openssl
def test_a_revoked_intermediate_is_not_trusted_although_the_authoritys_file_has_it(tmp_path):
    authority = Authority(tmp_path)
    tls, (intermediate, _, _) = (
        authority.issue("a"),
        authority.issue("middle", extensions="basicConstraints=CA:TRUE"),
    )
    authority.run(f"req -new {authority.new_key('ann')} -subj /CN=ann -out request")
    (tmp_path / "extensions").write_text("extendedKeyUsage=clientAuth")
    authority.run(
        "x509 -req -in request -CA middle.pem -CAkey middle.key -CAcreateserial -extfile extensions -out ann.pem"
    )
    root, ann = (
        (tmp_path / "ca.pem").read_text(),
        (tmp_path / "ann.pem", tmp_path / "ann.key", tmp_path / "ca.pem"),
    )
    replace(authority.file, root + intermediate.read_text())
    with Members(tmp_path, "a") as members:
        members.start("a", tls=tls)
        assert members.connect("a", tls=ann).kv.get("x") is None
        revocations = authority.revoke("middle")
        replace(authority.file, root + intermediate.read_text() + revocations)
        assert is_refused(lambda: members.connect("a", tls=ann).kv.get("x"))


@pytest.mark.slow
@needs_openssl
def test_a_member_reports_a_renewed_certificate_that_is_for_servers_only(tmp_path):
    authority = Authority(tmp_path)
    tls = {name: authority.issue(name) for name in "ab"}
    with Members(tmp_path, "ab") as members:
        running = [members.start(name, tls=tls[name]) for name in "ab"]
        running[0].kv["x"] = "1"
        authority.issue("a", extensions="subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth")
        assert "for servers only" in json.loads(running[0]._core.report(0, TIMEOUT))["certificate_trouble"]


@pytest.mark.slow
def test_the_secret_changes_while_a_lock_is_held(tmp_path: Path) -> None:
    files = {name: tmp_path / f"{name}.secret" for name in ("a", "b", "client", "ann")}

    def name_ann(secret: str) -> None:
        replace(files["ann"], _coterie.named_secret("ann", "coterie", secret.encode()))

    for name in ("a", "b", "client"):
        replace(files[name], OLD)
    name_ann(OLD)
    with Members(tmp_path, "ab") as members:
        running = {name: members.start(name, secret=files[name]) for name in "ab"}
        client, ann = (members.connect("a", secret=files[name]) for name in ("client", "ann"))
        client.roles.grant("ann", read="x", write="x")
        client.roles.enable()
        lock = client.lock("job", ttl=2 * TIMEOUT)
        lock.acquire()
        ann.kv["x"] = "1"
        for step in (f"{OLD}\nalso-accept: {NEW}\n", f"{NEW}\nalso-accept: {OLD}\n", NEW):
            for name in "ab":
                replace(files[name], step)
                # A restart is not needed, but makes everybody connect anew.
                running[name].close()
                running[name] = members.start(name, secret=files[name])
                assert client.kv["x"] == ann.kv["x"] == b"1"
            replace(files["client"], NEW)
            name_ann(NEW)
        assert not lock.lost.is_set()
        lock.release()
        assert is_refused(lambda: members.connect("a", secret=OLD.encode()).kv.get("x"))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_secret_file_with_a_byte_order_mark_matches_its_bytes_and_its_text(tmp_path, encoding):
    file, named = tmp_path / "secret", tmp_path / "named"
    file.write_text(f"{OLD}\n", encoding, newline="\r\n")
    named.write_text(_coterie.named_secret("ann", "coterie", OLD.encode()), encoding)
    with Members(tmp_path, "a") as marked, Members(tmp_path, "b") as plain:
        marked.start("a", secret=file)
        for secret in (file, file.read_bytes().strip(), OLD.encode()):
            assert marked.connect("a", secret=secret).kv.get("x") is None
        assert is_refused(lambda: marked.connect("a", secret=NEW.encode()).kv.get("x"))
        plain.start("b", secret=OLD.encode())
        roles = plain.connect("b", secret=file).roles
        roles.grant("ann", read="x")
        roles.enable()
        assert plain.connect("b", secret=named).kv.get("x") is None
    with Members(tmp_path, "c") as stored:
        stored.start("c", secret=file.read_bytes().strip())
        assert stored.connect("c", secret=file).kv.get("x") is None


def test_a_running_member_follows_its_secret_file_unless_that_is_unfit(tmp_path, capsys):
    file, two_lines = tmp_path / "secret", f"{OLD}\n{NEW}"
    replace(file, two_lines)
    with Members(tmp_path, "a") as members:
        member = members.start("a", secret=file)

        def accepts(secret: str) -> bool:
            return not is_refused(lambda: members.connect("a", secret=secret.encode()).kv.get("x"))

        assert [accepts(secret) for secret in (two_lines, OLD, NEW)] == [True, False, False]
        replace(file, f"{NEW}\nalso-accept: {two_lines}")
        assert [accepts(secret) for secret in (two_lines, OLD, NEW)] == [True, False, True]
        named = _coterie.named_secret("ann", "coterie", NEW.encode())
        mistyped = f"{NEW}\nalso_accept: {OLD}"
        for unfit in ("short", named, f"{OLD}\nalso-accept: {named}", f"also-accept: {OLD}", mistyped):
            replace(file, unfit)
            assert accepts(NEW)
        replace(tmp_path / "client", NEW)
        assert main(["doctor", member.url, "--secret-file", str(tmp_path / "client")]) == 1
        assert "must begin with exactly `also-accept:`" in capsys.readouterr().out
        assert "keeps its earlier secret" in member._core.report(0, TIMEOUT)
        # An end that has both secrets tries the second, too.
        replace(file, NEW)
        replace(tmp_path / "both", f"{OLD}\nalso-accept: {NEW}")
        assert members.connect("a", secret=tmp_path / "both").kv.get("x") is None


@pytest.mark.slow
@needs_openssl
def test_errors_say_what_is_wrong_with_a_file(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate, key, root = authority.issue("a")
    server_only = authority.issue(
        "server", extensions="subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth"
    )
    authority.run("pkey -in a.key -aes128 -passout pass:password -out encrypted.key")
    authority.run("x509 -in a.pem -outform DER -out a.der")
    (tmp_path / "marked.pem").write_text(certificate.read_text(), encoding="utf-8-sig")
    (tmp_path / "wide.pem").write_text(root.read_text(), encoding="utf-16")
    defects: dict[str, tuple[Any, ...]] = {
        "encrypted.key: is encrypted": (certificate, tmp_path / "encrypted.key", root),
        "a.der: is binary": (tmp_path / "a.der", key, root),
        "server.key: does not belong to the certificate": (certificate, server_only[1], root),
        "a.pem: the file contains no private key": (certificate, certificate, root),
        "the certificate: is of X.509 version 1": (as_version_1(tmp_path / "a.der"), key, root),
    }
    with Members(tmp_path, "ab") as members:
        for message, tls in defects.items():
            with pytest.raises(ConfigError, match=message):
                members.connect("a", tls=tls)
        with pytest.raises(ConfigError, match=r"server\.pem: is for servers only"):
            members.start("a", tls=server_only)
        members.start("a", tls=(tmp_path / "marked.pem", key, tmp_path / "wide.pem"))
        with pytest.raises(AuthError, match=r"server\.pem: is for servers only"):
            members.connect("a", tls=server_only).members.list()
        members.start("b", tls=(root, tmp_path / "ca.key", root))
        with pytest.raises(AuthError, match="is that of an authority"):
            members.connect("b", tls=(certificate, key, root)).members.list()


def as_version_1(file: Path) -> bytes:
    """Return a certificate without its version, in PEM. Recent versions of openssl issue only version 3."""
    der = file.read_bytes()
    version = b"\xa0\x03\x02\x01\x02"
    # A serial number of the same length takes its place, so that all lengths stay right.
    return ssl.DER_cert_to_PEM_cert(der.replace(version, b"\x02\x03\x01\x01\x02", 1)).encode()
