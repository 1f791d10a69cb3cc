"""Types the shell sessions of docs/proxy.md from top to bottom, and compares their output."""

import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from support.manual import fences, replace_all
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ci,
    pytest.mark.unix("tools"),
    pytest.mark.skipif(not shutil.which("curl"), reason="needs curl"),
]

STEP = re.compile(r"^\$ (.*)\n((?:[^$\n].*\n)*)", flags=re.MULTILINE)


class Shell:
    """Runs commands as a reader does, who waits until a server has started or ended before typing the next one."""

    def __init__(self, stack, directory):
        self.stack = stack
        self.options = {"cwd": directory, "env": os.environ | {"no_proxy": "*"}, "text": True}
        self.jobs = []

    def run(self, command):
        """Return what a command prints. For a server, that is its first line."""
        if command.startswith("kill "):
            for name in command.split()[1:]:
                job = self.jobs[-1 if name == "$!" else int(name.removeprefix("%")) - 1]
                job.terminate()
                job.wait(TIMEOUT)
            return ""
        if command.endswith(" &"):
            return self.start(command.removesuffix(" &"))
        return subprocess.check_output(["sh", "-c", command], timeout=TIMEOUT, **self.options)

    def start(self, command):
        arguments = command.removeprefix("python -m ")
        words = ["sh", "-c", f"exec {shlex.quote(sys.executable)} -m {arguments}"]
        job = self.stack.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE, **self.options))
        self.stack.callback(job.kill)
        self.jobs.append(job)
        if arguments.startswith("http.server"):
            eventually(lambda: is_listening(int(arguments.split()[1])))
            return ""
        return job.stdout.readline()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_curl_prints_what_the_manual_shows(tmp_path):
    sessions = "".join(text for language, text in fences("docs/proxy.md") if language == "console")
    ports = dict(zip(["8000", "8001", "8002"], free_ports(3), strict=True))
    steps = STEP.findall(replace_all(sessions, ports))
    assert any(command.startswith("curl ") for command, _ in steps)
    with ExitStack() as stack:
        shell = Shell(stack, tmp_path)
        for command, shown in steps:
            assert shell.run(command) == shown, command
        assert all(job.poll() is not None for job in shell.jobs), "the page leaves a server running"
