"""Processes of a release and of this build share a ``local:`` directory, whichever of them serves it.

`make test-mixed` runs it. `COTERIE_PYTHON_BEFORE` names a Python with the release.
"""

import contextlib
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

import coterie
from support.waiting import TIMEOUT, eventually

CONTENDER = Path(__file__).parent / "programs" / "local_contender.py"
KILLS = 15


@pytest.fixture
def start(tmp_path):
    """A function that starts a Python of the release or of this build, and waits for its first line."""
    release = os.environ["COTERIE_PYTHON_BEFORE"]
    with contextlib.ExitStack() as stack:

        def start(version, *arguments):
            python = [release, "-I"] if version == "release" else [sys.executable]
            process = subprocess.Popen(
                [*python, *arguments], cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
            stack.callback(stack.enter_context(process).kill)
            assert process.stdout.readline()
            return process

        yield start


def holding(name):
    client = f"import coterie; client = coterie.connect('local:store', timeout={TIMEOUT})"
    return f"{client}; lock = client.lock({name!r}, ttl=600); print(lock.acquire(), flush=True); input()"


def test_a_dead_holder_is_freed_while_the_release_serves(start, tmp_path):
    first = start("build", "-c", holding("dead"))
    second = start("release", "-c", holding("alive"))
    first.kill()
    first.wait()
    eventually(lambda: (tmp_path / "store" / "LOCK").read_text().strip() == str(second.pid))
    with coterie.connect(f"local:{tmp_path / 'store'}", timeout=TIMEOUT) as client:
        assert client.lock("dead").acquire(blocking=False)
        assert not client.lock("alive").acquire(blocking=False)


@pytest.mark.parametrize("first", ["release", "build"])
def test_a_lock_has_no_second_holder_under_random_kills(first, start, tmp_path):
    log = tmp_path / "log"
    log.touch()

    def turns():
        return [line.split() for line in log.read_text().split("\n")[:-1]]

    def wait_for_a_turn_of_each():
        before = len(turns())

        def have_all_had_one():
            assert all(process.poll() is None for process in versions)
            return {int(pid) for pid, _, _ in turns()[before:]} >= {process.pid for process in versions}

        eventually(have_all_had_one)

    chance = random.Random(first)
    versions = {start(each, CONTENDER): each for each in (first, "release", "build", "release", "build")}
    for _ in range(KILLS):
        wait_for_a_turn_of_each()
        processes = {process.pid: process for process in versions}
        host = int((tmp_path / "store" / "LOCK").read_text())
        holder = int(turns()[-1][0])
        victim = processes[chance.choice([host, host, holder, chance.choice([*processes])])]
        victim.kill()
        victim.wait()
        version = versions.pop(victim)
        versions[start(version, CONTENDER)] = version
    wait_for_a_turn_of_each()
    _, tokens, counts = zip(*turns(), strict=True)
    for numbers in ([*map(int, tokens)], [*map(int, counts)]):
        assert numbers == sorted(set(numbers))


def test_a_rate_limit_is_shared_whichever_version_serves(start, tmp_path):
    client = f"coterie.connect('local:store', timeout={TIMEOUT})"
    program = f"import coterie; print({client}.rate_limit('logins', 5, per=3600).try_acquire().remaining)"

    def acquire_in_release():
        command = [os.environ["COTERIE_PYTHON_BEFORE"], "-I", "-c", program]
        return int(subprocess.check_output(command, cwd=tmp_path))

    server = start("release", "-c", holding("door"))
    with coterie.connect(f"local:{tmp_path / 'store'}", timeout=TIMEOUT) as client:
        limit = client.rate_limit("logins", 5, per=3600)
        assert (limit.try_acquire().remaining, acquire_in_release()) == (4, 3)
        server.kill()
        server.wait()
        assert (limit.try_acquire().remaining, acquire_in_release()) == (2, 1)
