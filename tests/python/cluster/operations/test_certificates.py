"""`coterie certs`: clusters use TLS with the files that it makes, and refuse clients without them at once."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import coterie
import coterie.aio
from coterie import AuthError, Cluster, ConfigError, Member
from coterie.__main__ import main
from support.systems import is_private

# Less than a client's time-out, because a refused client does not wait for its time-out.
AT_ONCE = 4.0

Files = tuple[Path, Path, Path]


def certs(directory: Path, *names: str) -> None:
    assert main(["certs", str(directory), *names]) == 0


def files(directory: Path, name: str) -> Files:
    return directory / f"{name}.pem", directory / f"{name}-key.pem", directory / "authority.pem"


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    certs(directory, "member", "client", "elsewhere=elsewhere.example,192.0.2.1")
    return directory


@pytest.fixture(scope="module", params=[False, True], ids=["threads", "processes"])
def cluster(directory: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with Cluster(3, processes=request.param, tls=files(directory, "member")) as cluster:
        yield cluster


@pytest.mark.slow
def test_members_and_clients_with_certificates_of_one_authority_work_together(
    cluster: Cluster, directory: Path
) -> None:
    with coterie.connect(cluster.url, tls=files(directory, "client"), secret=cluster.secret) as client:
        client.kv["colour"] = "green"
        assert client.kv["colour"] == b"green"
    with cluster.connect() as client:
        assert client.kv["colour"] == b"green"


@pytest.mark.slow
def test_certificates_are_files_or_bytes(cluster: Cluster, directory: Path) -> None:
    certificate, key, authority = (path.read_bytes() for path in files(directory, "client"))
    with coterie.connect(cluster.url, tls=(certificate, key, authority), secret=cluster.secret) as client:
        assert client.members.leader() is not None


@pytest.mark.slow
def test_a_client_for_event_loops_shows_its_certificate_too(cluster: Cluster, directory: Path) -> None:
    async def ask() -> bytes | None:
        tls = files(directory, "client")
        async with coterie.aio.connect(cluster.url, tls=tls, secret=cluster.secret) as client:
            await client.kv.put("shape", "round")
            return await client.kv.get("shape")

    assert asyncio.run(ask()) == b"round"


def refused(url: str, tls: Files | None, secret: bytes) -> AuthError:
    begun = time.monotonic()
    with coterie.connect(url, tls=tls, secret=secret) as client, pytest.raises(AuthError) as refusal:
        client.kv.get("colour")
    assert time.monotonic() - begun < AT_ONCE
    return refusal.value


def test_a_client_without_a_certificate_is_refused_at_once(cluster: Cluster) -> None:
    refused(cluster.url, None, cluster.secret)


def test_a_client_of_another_authority_is_refused_at_once(cluster: Cluster, tmp_path: Path) -> None:
    certs(tmp_path, "client")
    refused(cluster.url, files(tmp_path, "client"), cluster.secret)


def test_a_client_does_not_believe_a_member_whose_certificate_is_for_another_host(
    directory: Path, tmp_path: Path
) -> None:
    wrong = files(directory, "elsewhere")
    with Member("a", listen="127.0.0.1:0", data_dir=tmp_path, tls=wrong, secret=False) as member:
        begun = time.monotonic()
        with (
            coterie.connect(member.url, tls=files(directory, "client"), secret=False) as client,
            pytest.raises(AuthError),
        ):
            client.kv.get("colour")
        assert time.monotonic() - begun < AT_ONCE


def test_the_authority_is_kept_and_keys_are_for_their_owner_alone(tmp_path: Path) -> None:
    directory = tmp_path / "new"
    certs(directory, "a")
    authority = (directory / "authority.pem").read_bytes()
    first = (directory / "a.pem").read_bytes()
    certs(directory, "a", "b=localhost")
    assert (directory / "authority.pem").read_bytes() == authority
    assert (directory / "a.pem").read_bytes() != first, "made anew"
    names = {path.name for path in directory.iterdir()}
    assert names == {f"{name}{end}" for name in ("authority", "a", "b") for end in (".pem", "-key.pem")}
    assert all(map(is_private, directory.glob("*-key.pem")))


def test_the_command_prints_the_options_for_a_member(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    certs(tmp_path, "a=10.0.0.1,a.example")
    title, options = capsys.readouterr().out.splitlines()
    assert title == "a, at 10.0.0.1, a.example:"
    assert options.split() == [
        "--tls-certificate", str(tmp_path / "a.pem"), "--tls-key", str(tmp_path / "a-key.pem"),
        "--tls-authority", str(tmp_path / "authority.pem"),
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("name", "word"), [("../a", "cannot name"), ("authority", "cannot name"), ("a=no host", "no host")]
)
def test_invalid_arguments_are_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, word: str
) -> None:
    assert main(["certs", str(tmp_path), name]) == 1
    assert word in capsys.readouterr().err


def test_files_of_two_authorities_are_not_mixed(tmp_path: Path) -> None:
    one, other = tmp_path / "one", tmp_path / "other"
    certs(one, "a")
    certs(other, "a")
    (one / "authority.pem").write_bytes((other / "authority.pem").read_bytes())
    assert main(["certs", str(one), "b"]) == 1
    assert not (one / "b.pem").exists()


def test_half_an_authority_is_not_replaced(tmp_path: Path) -> None:
    certs(tmp_path, "a")
    (tmp_path / "authority-key.pem").unlink()
    assert main(["certs", str(tmp_path), "b"]) == 1


@pytest.mark.slow
def test_a_damaged_key_is_named(tmp_path: Path) -> None:
    certs(tmp_path, "a")
    (tmp_path / "a-key.pem").write_text("nothing")
    with pytest.raises(ConfigError, match=r"a-key\.pem"):
        coterie.connect("coterie://127.0.0.1:1", tls=files(tmp_path, "a"))


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("openssl") is None, reason="it needs openssl")
def test_strict_verifiers_take_the_certificates(directory: Path) -> None:
    for name in ("member", "client"):
        command = [
            "openssl",
            "verify",
            "-x509_strict",
            "-CAfile",
            directory / "authority.pem",
            directory / f"{name}.pem",
        ]
        done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
        assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_members_in_child_processes_take_certificates_as_bytes(directory: Path) -> None:
    tls = tuple(path.read_bytes() for path in files(directory, "member"))
    with Cluster(1, processes=True, tls=tls) as cluster, cluster.connect() as client:
        assert client.members.leader() is not None
