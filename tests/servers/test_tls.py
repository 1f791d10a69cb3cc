"""Connections to other backends' servers with TLS, with certificates on both sides."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

import coterie
from support.programs import output_of

Servers = Any  # the class is in conftest.py, which tests cannot import

# Kazoo leaves a socket open when it refuses a server's certificate.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Certificates of two authorities that no machine trusts."""
    directory = tmp_path_factory.mktemp("certificates")
    for authority in ("ours", "theirs"):
        output_of("-m", "coterie", "certs", directory / authority, "server", "client")
    return directory


def files(directory: Path) -> tuple[Path, Path, Path]:
    return directory / "client.pem", directory / "client-key.pem", directory / "authority.pem"


def test_client_and_server_verify_each_other(kinds: Servers, certificates: Path, tmp_path: Path) -> None:
    with kinds(tmp_path, certificates / "ours") as server:
        with coterie.connect(server.tls_url, tls=files(certificates / "ours"), timeout=60) as client:
            client.kv["a"] = b"1"
            with client.lock("a"):
                assert client.kv["a"] == b"1"
        # The client refuses the server's certificate, or the server refuses the client's.
        foreign = files(certificates / "theirs")
        for tls in (None, foreign, (*foreign[:2], certificates / "ours/authority.pem")):
            with (
                coterie.connect(server.tls_url, tls=tls, timeout=20) as client,
                pytest.raises(coterie.AuthError, match="certificate"),
            ):
                client.kv.get("a")


def test_a_client_of_etcd_keeps_its_certificate_until_the_new_key_arrives(
    kind_of: Servers, certificates: Path, tmp_path: Path
) -> None:
    own = shutil.copytree(certificates / "ours", tmp_path / "own")
    with (
        kind_of("etcd")(tmp_path, certificates / "ours") as server,
        coterie.connect(server.tls_url, tls=files(own), timeout=30) as client,
    ):
        client.kv["a"] = b"1"
        shutil.copy2(certificates / "theirs/client.pem", own)
        server.cut()
        assert client.kv["a"] == b"1"
        shutil.copy2(certificates / "theirs/client-key.pem", own)
        server.cut()
        # The server does not trust the new certificate, which shows that it is in use.
        with pytest.raises(coterie.AuthError):
            client.kv.get("a")


def test_without_tls_certificates_are_refused(certificates: Path) -> None:
    for url in ("etcd://localhost", "redis://localhost", "shm://a"):
        with pytest.raises(coterie.ConfigError, match="does not use TLS"):
            coterie.connect(url, tls=files(certificates / "ours"))
    for wrong in ((b"", b"", b""), ("client.pem", "client-key.pem"), "folder"):
        with pytest.raises(coterie.ConfigError, match="three files"):
            coterie.connect("rediss://localhost", tls=wrong)  # type: ignore[arg-type]


@pytest.mark.parametrize("scheme", ["etcds", "rediss", "zookeepers"])
def test_wrong_files_are_refused_at_once(certificates: Path, scheme: str) -> None:
    certificate, key, authority = files(certificates / "ours")
    _, foreign_key, _ = files(certificates / "theirs")
    for wrong, why in (
        ((certificate, "missing.pem", authority), "missing.pem"),
        ((certificate, foreign_key, authority), "(?i)mismatch"),
        ((certificate, key, key), "(?i)no certificate"),
    ):
        with pytest.raises(coterie.ConfigError, match=why):
            coterie.connect(f"{scheme}://localhost", tls=wrong)
