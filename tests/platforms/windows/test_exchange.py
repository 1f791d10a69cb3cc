"""Linux and Windows open each other's directories, backups and archives, and their members form one cluster.

These tests run on Linux, through `scripts/wine.sh`. The commands of each system are separate processes.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

import coterie
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

# Text mode on Windows would change each of these bytes.
VALUES = {f"key/é/{number}": b"\r\n\n\x1a\0" * number for number in range(200)}
DIRECTIONS = pytest.mark.parametrize(("writer", "reader"), [("linux", "windows"), ("windows", "linux")])


def command(system, *arguments):
    if system == "linux":
        return [sys.executable, "-m", "coterie", *map(str, arguments)]
    python = Path(os.environ["WINEPREFIX"]).with_name("environment") / "Scripts" / "python.exe"
    words = [f"Z:{each}" if isinstance(each, Path) else str(each) for each in arguments]
    return ["wine", python, "-m", "coterie", *words]


def run(system, *arguments):
    done = subprocess.run(
        command(system, *arguments), input=b"", capture_output=True, timeout=TIMEOUT, check=False
    )
    assert done.returncode == 0, done.stderr


@contextlib.contextmanager
def running(system, *arguments):
    """Run a command, and kill it afterwards."""
    # Python does not start under Wine if its output is a file, as it is under pytest.
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as log,
        subprocess.Popen(
            command(system, *arguments), stdin=subprocess.PIPE, stdout=log.stdin, stderr=log.stdin
        ) as process,
    ):
        try:
            yield
        finally:
            # The python.exe of a virtual environment takes the real one with it. `cat` ends when both have ended.
            process.kill()


@pytest.fixture
def secret(tmp_path):
    run("windows", "secret", tmp_path / "secret")
    return tmp_path / "secret"


@pytest.fixture
def address():
    return f"127.0.0.1:{free_ports(1)[0]}"


@contextlib.contextmanager
def client_of_member(system, directory, address, secret):
    options = ["--data-dir", directory, "--peers", f"a={address}", "--secret-file", secret]
    with (
        running(system, "member", "a", *options),
        coterie.connect(f"coterie://{address}", secret=secret, timeout=TIMEOUT) as client,
    ):
        yield client


def values_in(client):
    return {key: client.kv[key] for key in VALUES}


@DIRECTIONS
def test_a_directory_and_its_backup_move(writer, reader, tmp_path, address, secret):
    with client_of_member(writer, tmp_path / "data", address, secret) as client:
        client.kv.put_many(VALUES)
        run(writer, "backup", f"coterie://{address}", tmp_path / "backup", "--secret-file", secret)
    with client_of_member(reader, tmp_path / "data", address, secret) as client:
        assert values_in(client) == VALUES
    options = ["--data-dir", tmp_path / "restored", "--name", "a", "--peers", f"a={address}"]
    run(reader, "restore", tmp_path / "backup", *options)
    with client_of_member(reader, tmp_path / "restored", address, secret) as client:
        assert values_in(client) == VALUES


@DIRECTIONS
def test_an_archive_moves(writer, reader, tmp_path, address, secret):
    archive = tmp_path / "archive"
    with (
        client_of_member(writer, tmp_path / "data", address, secret) as client,
        running(writer, "archive", f"coterie://{address}", archive, "--secret-file", secret),
    ):
        eventually(lambda: any(archive.glob("full-*")))
        client.kv.put_many(VALUES)
        revision = client.kv.put("last", "")
        eventually(
            lambda: any(int(file.name.split("-")[2]) >= revision for file in archive.glob("changes-*"))
        )
    run(reader, "archive", "verify", archive)
    run(
        reader,
        "restore",
        archive,
        "--data-dir",
        tmp_path / "restored",
        "--name",
        "a",
        "--peers",
        f"a={address}",
    )
    with client_of_member(reader, tmp_path / "restored", address, secret) as client:
        assert values_in(client) == VALUES


def test_a_cluster_has_members_on_both_systems(tmp_path, secret):
    systems = {"a": "linux", "b": "windows", "c": "windows"}
    addresses = {name: f"127.0.0.1:{port}" for name, port in zip(systems, free_ports(3), strict=True)}
    peers = ",".join(f"{name}={address}" for name, address in addresses.items())
    url = "coterie://" + ",".join(addresses.values())

    def member(name):
        options = ["--data-dir", tmp_path / name, "--peers", peers, "--secret-file", secret]
        return running(systems[name], "member", name, *options)

    with member("a"), coterie.connect(url, secret=secret, timeout=TIMEOUT) as client:
        with member("b"), member("c"):
            eventually(lambda: all((tmp_path / name / "member.json").exists() for name in systems))
            client.kv.put("formed", "yes")
        # Each of these majorities needs both systems.
        with member("b"):
            client.kv.put_many(VALUES)
        with member("c"), client.lock("door", timeout=TIMEOUT):
            assert values_in(client) == VALUES
