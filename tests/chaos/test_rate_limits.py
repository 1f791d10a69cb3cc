"""No window of a rate limit holds more than its units, while real members are killed and paused, and clocks jump."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

import coterie
from machines import with_faulty_clocks
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs LD_PRELOAD")]

N = 5
PER = 1.5
SECRET = "s" * 32


class Members:
    """Members in processes of their own, whose wall clocks can be set."""

    def __init__(self, directory, count, stack):
        self.directory = directory
        self.stack = stack
        self.environments = with_faulty_clocks(directory, count)
        addresses = [f"127.0.0.1:{port}" for port in free_ports(count)]
        self.peers = dict(zip(self.environments, addresses, strict=True))
        self.skews = dict.fromkeys(self.peers, 0)
        self.processes = {name: self.start(name) for name in self.peers}

    def start(self, name):
        options = (
            f"listen={self.peers[name]!r}, peers={self.peers}, secret=b{SECRET!r}, segment_bytes=1 << 20"
        )
        program = f"import coterie; member = coterie.Member({name!r}, data_dir={name!r}, {options}); input()"
        environment = os.environ | self.environments[name]
        words = [sys.executable, "-c", program]
        process = subprocess.Popen(words, cwd=self.directory, env=environment, stdin=subprocess.PIPE)
        self.stack.callback(self.stack.enter_context(process).kill)
        return process

    def connect(self):
        url = f"coterie://{','.join(self.peers.values())}"
        return self.stack.enter_context(coterie.connect(url, secret=SECRET.encode(), timeout=TIMEOUT))

    def restart(self, *names):
        for name in names:
            self.processes[name].kill()
            self.processes[name].wait()
        self.processes |= {name: self.start(name) for name in names}

    def pause(self, name):
        self.processes[name].send_signal(signal.SIGSTOP)
        time.sleep(1)
        self.processes[name].send_signal(signal.SIGCONT)

    def move_clocks(self, seconds, *names):
        for name in names:
            self.skews[name] += seconds
            (draft := self.directory / "clock").write_text(str(self.skews[name]))
            draft.replace(self.directory / f"{name}.faults" / "clock")


@pytest.mark.parametrize("count", [1, 3])
def test_no_window_holds_more_than_the_limit(tmp_path, count):
    passes = []
    done = Event()

    def ask(client):
        limit = client.rate_limit("partner", N, per=PER)
        while not done.wait(0.01):
            sent = time.monotonic()
            if limit.try_acquire():
                passes.append((sent, time.monotonic()))

    with contextlib.ExitStack() as stack:
        members = Members(tmp_path, count, stack)
        client = members.connect()

        def leader():
            while (member := client.members.leader()) is None:
                time.sleep(0.01)
            return member.name

        def jump_and_return(name):
            members.move_clocks(3600, name)
            time.sleep(0.5)
            members.move_clocks(-3600, name)

        faults = [
            lambda: members.restart(leader()),
            lambda: members.restart(*members.peers),
            lambda: members.pause(leader()),
            lambda: jump_and_return(leader()),
            lambda: members.move_clocks(1, *members.peers),
            lambda: members.move_clocks(7200, *members.peers),
            lambda: members.move_clocks(-86400, *members.peers),
        ]
        random.Random(count).shuffle(faults)
        threads = stack.enter_context(ThreadPoolExecutor())
        stack.callback(done.set)
        askers = [threads.submit(ask, members.connect()) for _ in range(3)]
        for fault in [*faults, done.set]:
            # Each fault comes just after units have passed, so that a shortened window would show.
            goal = len(passes) + N
            eventually(lambda goal=goal: len(passes) >= goal or any(asker.done() for asker in askers))
            fault()
        for asker in askers:
            asker.result()

    for start, _ in passes:
        assert sum(start <= sent and answered <= start + PER for sent, answered in passes) <= N


def test_a_request_that_is_sent_again_counts_once(tmp_path):
    done = Event()

    def ask(client):
        limit = client.rate_limit("partner", 10**9, per=3600)
        passed = 0
        while not done.is_set():
            passed += limit.try_acquire().allowed
        return passed

    with contextlib.ExitStack() as stack:
        members = Members(tmp_path, 3, stack)
        limit = members.connect().rate_limit("partner", 10**9, per=3600)
        threads = stack.enter_context(ThreadPoolExecutor(8))
        stack.callback(done.set)
        askers = [threads.submit(ask, members.connect()) for _ in range(8)]
        for name in [*members.peers] * 2:
            goal = limit.try_acquire(cost=0).remaining - 500
            eventually(lambda goal=goal: limit.try_acquire(cost=0).remaining < goal)
            members.restart(name)
        done.set()
        assert sum(asker.result() for asker in askers) == 10**9 - limit.try_acquire(cost=0).remaining
