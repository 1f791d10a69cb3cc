"""Machines for tests: Linux network namespaces that one bridge connects with each other, and with nothing else."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest

from support.waiting import TIMEOUT

# `ip` is often in a directory that only root has in its path; `coterie` and `python` are those under test.
_PATH = os.pathsep.join([str(Path(sys.executable).parent), os.defpath, "/usr/sbin", "/sbin"])
_TOOLS = ("unshare", "nsenter", "ip", "mount")


class Machine:
    """A network namespace and a mount namespace, which last as long as the process that holds them."""

    def __init__(self, stack: contextlib.ExitStack[bool | None], directory: Path, unshare: list[str]) -> None:
        self.directory, self._stack = directory, stack
        directory.mkdir()
        command = [*unshare, "--net", "--mount", "sh", "-c", "echo; exec cat"]
        holder = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={"PATH": _PATH})
        )
        assert holder.stdout is not None
        if not holder.stdout.readline():
            pytest.skip("this user may not create namespaces")
        self.pid = holder.pid
        self.enter = ["nsenter", f"-t{self.pid}", "-U", "-n", "-m", "--preserve-credentials"]

    def _command(self, command: Sequence[str]) -> list[str]:
        return [*self.enter, "env", "-C", str(self.directory), *command]

    def run(self, *command: str, env: Mapping[str, str] = {}) -> subprocess.CompletedProcess[str]:
        """Run a command to its end."""
        return subprocess.run(
            self._command(command),
            env={"PATH": _PATH, **env},
            capture_output=True,
            text=True,
            timeout=2 * TIMEOUT,
            check=False,
        )

    def output(self, *command: str, env: Mapping[str, str] = {}) -> str:
        """Return a command's output. It must succeed."""
        done = self.run(*command, env=env)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def start(self, *command: str, env: Mapping[str, str] = {}) -> subprocess.Popen[str]:
        """Start a command, and wait for its first line. It is killed when the network ends."""
        process = subprocess.Popen(
            self._command(command), env={"PATH": _PATH, **env}, stdout=subprocess.PIPE, text=True
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        assert process.stdout is not None
        assert process.stdout.readline(), f"{command} has ended"
        return process

    def set_up(self, script: str) -> None:
        """Run a shell script that needs privileges which some containers withhold."""
        if (done := self.run("sh", "-ec", script)).returncode:
            pytest.skip(f"namespaces cannot be set up here: {done.stderr.strip()}")


@contextlib.contextmanager
def machines(directory: Path, hosts: Sequence[str]) -> Iterator[list[Machine]]:
    """Machines with these host names, at 10.0.0.1, 10.0.0.2 and so on."""
    if missing := [tool for tool in _TOOLS if shutil.which(tool, path=_PATH) is None]:
        pytest.skip(f"network namespaces need {', '.join(missing)}")
    names = directory / "hosts"
    names.write_text("".join(f"10.0.0.{number} {host}\n" for number, host in enumerate(hosts, 1)))
    with contextlib.ExitStack() as stack:
        switch = Machine(stack, directory / "switch", ["unshare", "--user", "--map-root-user"])
        switch.set_up("ip link add name switch type bridge; ip link set dev switch up")
        created = [Machine(stack, directory / host, [*switch.enter, "unshare"]) for host in hosts]
        for number, machine in enumerate(created, 1):
            switch.set_up(
                f"ip link add name port{number} type veth peer name eth0 netns {machine.pid};"
                f"ip link set dev port{number} master switch up"
            )
            machine.set_up(
                f"ip link set dev lo up; ip address add 10.0.0.{number}/24 dev eth0; ip link set dev eth0 up;"
                f"mount --bind '{names}' /etc/hosts"
            )
        yield created
