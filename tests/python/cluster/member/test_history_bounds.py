"""A member and a ``local:`` directory can keep less history than their quota allows."""

import contextlib
import signal
import subprocess
import sys

import pytest

import coterie
from coterie.__main__ import main
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually


def assert_history_is_bounded(client):
    for _ in range(30):
        client.kv["page"] = bytes(10_000)
    eventually(lambda: client.status().bytes < 70_000)


def test_a_member_keeps_its_bound_after_loading_a_snapshot(tmp_path):
    options = {"listen": "127.0.0.1:0", "snapshot_entries": 10, "timeout": TIMEOUT}
    for _ in range(2):
        with coterie.Member("a", data_dir=tmp_path, history_bytes=50_000, **options) as member:
            assert_history_is_bounded(member)


@pytest.mark.slow
def test_the_bound_waits_for_a_read_of_several_pages(tmp_path):
    (tmp_path / "local.history").write_text("50 kB")
    with coterie.connect(f"local:{tmp_path}", timeout=TIMEOUT) as client:
        revision = client.kv.put("page", "first")
        for _ in range(30):
            assert client.kv.range("p", revision=revision)[0].value == b"first"
            client.kv["page"] = bytes(10_000)
        eventually(lambda: client.kv.put("page", "") and client.status().bytes < 70_000)


@contextlib.contextmanager
def archiver_of(store, location):
    """Run `coterie archive`, and wait until its first full copy no longer suspends the bound."""
    (store / "local.history").write_text("50 kB")
    command = [sys.executable, "-m", "coterie", "archive", f"local:{store}", location]
    with coterie.connect(f"local:{store}", timeout=TIMEOUT) as client, subprocess.Popen(command) as archiver:
        try:
            eventually((location / "identity").exists)
            eventually(lambda: client.kv.put("page", bytes(10_000)) and client.status().compacted > 1)
            yield client, archiver
        finally:
            archiver.kill()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="there is no SIGSTOP")
def test_the_bound_keeps_what_a_paused_archiver_needs_until_it_is_archived(tmp_path):
    (store := tmp_path / "store").mkdir()
    with archiver_of(store, tmp_path / "archive") as (client, archiver):
        archiver.send_signal(signal.SIGSTOP)
        first = client.kv.put("page", "first")
        for _ in range(100):
            client.kv["page"] = bytes(100_000)
        assert client.kv.entry("page", revision=first).value == b"first"
        client.kv["page"] = "last"
        archiver.send_signal(signal.SIGCONT)
        eventually(lambda: client.status().bytes < 70_000)
        assert main(["archive", "verify", str(tmp_path / "archive")]) == 0
        archiver.kill()
        last = client.kv.put("page", bytes(100_000))
        eventually(lambda: client.kv.put("page", "") and client.status().compacted > last)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="there is no SIGSTOP")
def test_the_bound_waits_for_an_archiver_whose_storage_fails(tmp_path):
    (store := tmp_path / "store").mkdir()
    with archiver_of(store, tmp_path / "archive") as (client, archiver):
        archiver.send_signal(signal.SIGSTOP)
        (tmp_path / "archive").rename(tmp_path / "away")
        (tmp_path / "archive").touch()
        archiver.send_signal(signal.SIGCONT)
        eventually(lambda: client.kv.put("page", "") and not client.locks())
        first = client.kv.put("page", "first")
        for _ in range(30):
            client.kv["page"] = bytes(100_000)
        assert client.kv.entry("page", revision=first).value == b"first"
        assert archiver.poll() is None


def test_a_member_that_starts_keeps_what_an_archiver_still_needs(tmp_path):
    options = {"data_dir": tmp_path, "history_bytes": 1000, "secret": b"s" * 32, "timeout": TIMEOUT}
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    with coterie.connect(f"coterie://{listen}", secret=options["secret"], timeout=TIMEOUT) as archiver:
        with coterie.Member("a", listen=listen, **options) as member:
            archiver.lock("coterie/archive/ours", ttl=TIMEOUT).acquire()
            first = member.kv.put("page", "first")
            for _ in range(100):
                member.kv["page"] = bytes(1000)
        with coterie.Member("a", listen=listen, **options) as member:
            for _ in range(3):
                member.kv["page"] = "later"
            assert member.kv.entry("page", revision=first).value == b"first"
            archiver.close()


def test_the_quota_bounds_the_history_although_an_archiver_is_behind(tmp_path):
    options = {"listen": "127.0.0.1:0", "history_bytes": 1000, "quota": 800_000, "timeout": TIMEOUT}
    with coterie.Member("a", data_dir=tmp_path, **options) as member, member.lock("coterie/archive/ours"):
        first = member.kv.put("page", "first")
        for _ in range(5):
            member.kv["page"] = bytes(10_000)
        assert member.kv.entry("page", revision=first).value == b"first"
        eventually(lambda: member.kv.put("page", bytes(10_000)) and member.status().compacted > first)


def test_a_member_that_never_compacts_refuses_a_bound(tmp_path):
    with pytest.raises(coterie.ConfigError, match="history_bytes"):
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, history=None, history_bytes=1)


@pytest.mark.parametrize("exists", [False, True])
def test_a_file_bounds_the_history_of_a_directory(tmp_path, exists):
    if exists:
        coterie.connect(f"local:{tmp_path}").close()
    (tmp_path / "local.history").write_text("50 kB\n")
    with coterie.connect(f"local:{tmp_path}", timeout=TIMEOUT) as client:
        assert_history_is_bounded(client)


@pytest.mark.parametrize("text", ["", "0", "1 hour", "1e999"])
def test_a_file_without_a_size_is_named(tmp_path, text):
    (tmp_path / "local.history").write_text(text)
    with pytest.raises(coterie.ConfigError, match=r"local\.history must contain a positive size"):
        coterie.connect(f"local:{tmp_path}")
