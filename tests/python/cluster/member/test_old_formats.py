"""Members speak only format 9 and later, and open the directories of all formats."""

import contextlib
import os
import subprocess
import time
from pathlib import Path

import pytest

import coterie
from coterie.__main__ import main
from coterie.tasks import Tasks
from support.cluster.old_formats import unpack, written_contents
from support.ports import free_ports
from support.programs import read_program
from support.waiting import TIMEOUT, eventually

NAMES = ["n0", "n1", "n2"]


def remaining_logins(client):
    """Since format 10, `programs/old_directories.py` takes two units before its snapshot, and one after it."""
    return client.rate_limit("logins", 5, per=90 * 365 * 86400).try_acquire("ann", 0).remaining


def has_rate_limits(client):
    with contextlib.suppress(coterie.RequestError):
        return remaining_logins(client) >= 0


def check_cluster(directory: Path, written, logins=5) -> None:
    """Start two of the three members of `programs/old_directories.py`, use the cluster, and start the third."""
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(NAMES, free_ports(3), strict=True)}
    options = {"secret": directory / "secret", "timeout": TIMEOUT}

    def start(name):
        settings = {"listen": peers[name], "peers": peers, "segment_bytes": 1 << 16, **options}
        return stack.enter_context(coterie.Member(name, data_dir=directory / name, **settings))

    def contents(client):
        return {entry.key: (entry.value, entry.mod_revision) for entry in client.kv.range("key/")}

    with contextlib.ExitStack() as stack:
        start("n0")
        client = stack.enter_context(coterie.connect(start("n1").url, **options))
        # The very first command needs a later format than the directories have.
        began = time.monotonic()
        client.kv.put("lasting", "", ttl=600)
        assert 599 - (time.monotonic() - began) <= client.kv.ttl("lasting") <= 600
        assert contents(client) == written
        assert not client.lock("door").acquire(blocking=False)
        with client.semaphore("seats", 2), client.lock("other") as lock:
            assert lock.token > int((directory / "token").read_text())
        client.kv.put_many({"one": "1", "two": "2"})
        client.queue("jobs").put("job")
        with client.queue("jobs").get(timeout=TIMEOUT) as job:
            assert job.value == b"job"
        client.kv.put("brief", "", ttl=0.01)
        eventually(lambda: "brief" not in client.kv)

        last = start("n2")
        assert (contents(last), last.kv["two"]) == (written, b"2")
        eventually(lambda: has_rate_limits(last))
        assert remaining_logins(last) == logins


@pytest.mark.slow
@pytest.mark.parametrize("version", range(1, 13))
def test_a_cluster_of_each_format_opens_whole_with_one_member_down(tmp_path, version):
    check_cluster(tmp_path, unpack(f"format-{version}", tmp_path), 2 if version >= 10 else 5)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("version", [11, 12])
def test_the_jobs_that_members_have_scheduled_keep_their_states(tmp_path, version):
    unpack(f"format-{version}", tmp_path)
    target = tmp_path / "restored"
    assert main(["backup", str(tmp_path / "n0"), str(tmp_path / "backup"), "--accept-loss"]) == 0
    assert main(["restore", str(tmp_path / "backup"), "--data-dir", str(target), "--name", "a"]) == 0
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=target, timeout=TIMEOUT) as member:
        tasks = Tasks("shop", member)
        *done, last = map(tasks.job, member.kv["jobs"].decode().split())
        assert ([job.result(0) for job in done], last.status()) == ([1, 2], "waiting")
        with tasks.queue.get(timeout=0) as item:
            assert b'"line": "ann", "args": [-3]' in item.value


@pytest.mark.skipif("COTERIE_PYTHON_BEFORE" not in os.environ, reason="`make test-upgrade` installs releases")
def test_the_members_of_a_release_are_all_stopped_and_replaced(tmp_path):
    program = read_program(__file__, "old_directories.py")
    command = [os.environ["COTERIE_PYTHON_BEFORE"], "-c", program, "cluster", tmp_path]
    subprocess.run(command, cwd=tmp_path, check=True)
    check_cluster(tmp_path, written_contents(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("version", range(1, 13))
def test_a_directory_of_each_format_can_be_backed_up_and_restored(tmp_path, version):
    written = unpack(f"format-{version}", tmp_path)
    target = tmp_path / "restored"
    assert main(["backup", str(tmp_path / "n0"), str(tmp_path / "backup"), "--accept-loss"]) == 0
    assert main(["restore", str(tmp_path / "backup"), "--data-dir", str(target), "--name", "a"]) == 0
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=target, timeout=TIMEOUT) as member:
        assert {it.key: (it.value, it.mod_revision) for it in member.kv.range("key/")} == written
        assert remaining_logins(member) == (2 if version >= 10 else 5)


@pytest.mark.parametrize("version", [1, 8])
def test_a_member_cannot_be_pinned_to_an_older_format(tmp_path, version):
    with pytest.raises(coterie.ConfigError, match=f"at least 9, not {version}: leave it out"):
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", format_version=version)
    assert not (tmp_path / "a").exists()
