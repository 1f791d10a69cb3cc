"""The branches of `_base.system` for macOS, with that system's answers simulated."""

import ctypes
import errno
import os
import runpy
import signal
import subprocess
import sys
from unittest import mock

import pytest

from coterie._base.system import descendants, free_memory, supervision


def load_for(platform, module):
    with mock.patch.object(sys, "platform", platform):
        return runpy.run_path(module.__file__)


@pytest.mark.unix("tools")
def test_free_memory_is_the_sum_of_the_readable_counters(monkeypatch):
    counters = {b"vm.page_free_count": 10, b"vm.page_pageable_external_count": 200}

    def read_counter(name, count, *_):
        count.contents.value = counters.get(name, 999)
        return 0 if name in counters else -1

    monkeypatch.setattr(ctypes.CDLL, "sysctlbyname", staticmethod(read_counter), raising=False)
    assert load_for("darwin", free_memory)["free_memory"]() == 210 * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.unix("signals")
def test_a_command_ends_although_its_group_of_zombies_refuses_signals():
    def kill(target, number):
        if number != signal.SIGTERM:
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))
        os.killpg(-target, number)

    with mock.patch.object(sys, "platform", "darwin"):
        supervisor = runpy.run_path(supervision.__file__)["_Supervisor"](None, 0, [])
        with (
            subprocess.Popen(["sleep", "60"], process_group=0) as child,
            mock.patch("os.kill", kill),
            # The supervisor would end and collect the test's other children, too.
            mock.patch("os.waitpid", lambda _, flags, wait=os.waitpid: wait(child.pid, flags)),
            mock.patch.object(descendants, "find", list),
        ):
            supervisor._has_group, supervisor._command, supervisor._target = True, child.pid, -child.pid
            supervisor._end(30)
    assert os.WTERMSIG(supervisor._status) == signal.SIGTERM
