"""Three etcd servers, with those methods of `coterie.Cluster` that cause faults."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
import urllib3

import coterie
from support.ports import free_ports
from support.waiting import eventually, suspend

PROGRAMS = Path(__file__).parents[2] / ".venv/servers"


class EtcdCluster:
    scheme = "etcd"
    secret = None

    def __init__(self, directory):
        path = [PROGRAMS / "bin", PROGRAMS / "unpacked/usr/bin", os.environ["PATH"]]
        self._program = shutil.which("etcd", path=os.pathsep.join(map(str, path)))
        if self._program is None:
            pytest.skip("there is no etcd: `make test-servers` installs it")
        self._directory = directory
        self.ports = free_ports(3)
        self._peers = [f"http://127.0.0.1:{port}" for port in free_ports(3)]
        self._processes = {}
        for number in range(3):
            self.restart(number)

    def restart(self, number):
        clients = f"http://127.0.0.1:{self.ports[number]}"
        options = {
            "name": f"n{number}",
            "data-dir": self._directory / f"n{number}",
            "listen-client-urls": clients,
            "advertise-client-urls": clients,
            "listen-peer-urls": self._peers[number],
            "initial-advertise-peer-urls": self._peers[number],
            "initial-cluster": ",".join(f"n{each}={url}" for each, url in enumerate(self._peers)),
        }
        command = [self._program, *(f"--{name}={value}" for name, value in options.items())]
        self._processes[number] = subprocess.Popen(command, stderr=subprocess.DEVNULL)

    def wait_for_leader(self, _timeout):
        """Wait until all three answer and one of them leads, and return its number."""
        leaders = []

        def has_leader():
            try:
                leaders[:] = [number for number in range(3) if self._leads(number)]
            except urllib3.exceptions.HTTPError:
                return False
            return len(leaders) == 1

        eventually(has_leader)
        return leaders[0]

    def _leads(self, number):
        url = f"http://127.0.0.1:{self.ports[number]}/v3/maintenance/status"
        status = urllib3.request("POST", url, json={}, retries=False, timeout=5).json()
        return "leader" in status and status["leader"] == status["header"]["member_id"]

    def connect(self, timeout):
        return coterie.connect(
            "etcd://" + ",".join(f"127.0.0.1:{port}" for port in self.ports), timeout=timeout
        )

    def pause(self, number):
        suspend(self._processes[number].pid)

    def resume(self, number):
        self._processes[number].send_signal(signal.SIGCONT)

    def stop(self, number):
        """Shut a server down in order. Open watches can delay its exit, so it is killed after a second."""
        self._processes[number].terminate()
        try:
            self._processes[number].wait(1)
        except subprocess.TimeoutExpired:
            self.kill(number)

    def kill(self, number):
        self._processes[number].kill()
        self._processes[number].wait()

    def close(self):
        for number in self._processes:
            self.kill(number)
