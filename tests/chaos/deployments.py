"""Clusters of three member processes, for clients on the paths of `paths.py`."""

from __future__ import annotations

import coterie
from paths import Relay
from support.ports import free_ports
from support.waiting import TIMEOUT


class OpenCluster(coterie.Cluster):
    """Members that advertise the addresses at which they listen."""

    scheme = "coterie"

    def __init__(self, directory):
        super().__init__(3, directory, processes=True, timeout=TIMEOUT, segment_bytes=1 << 20)

    @property
    def ports(self):
        return [int(address.rpartition(":")[2]) for address in self._addresses]


class PrivateCluster(OpenCluster):
    """Members that advertise addresses which only they can reach, as in a private network.

    A client that could reach those addresses would leave its proxy, and connect to the leader directly.
    """

    def __init__(self, directory):
        self._gates = []
        super().__init__(directory)

    @property
    def private_url(self):
        return "coterie://" + ",".join(f"127.0.0.1:{gate.port}" for gate in self._gates)

    def _start(self, number):
        if not self._gates:
            pairs = zip(self.ports, free_ports(3), strict=True)
            self._gates = [Relay([target], port, self._is_member) for target, port in pairs]
        peers = {name: f"127.0.0.1:{gate.port}" for name, gate in zip(self.names, self._gates, strict=True)}
        name = self.names[number]
        own = {
            "listen": self._addresses[number],
            "advertise": peers[name],
            "peers": peers,
            "data_dir": self._directory / name,
            "secret": self.secret,
        }
        return self._host(name, self._settings | own)

    def _is_member(self, hello):
        """Only a member's hello has an advertised address."""
        return any(b"127.0.0.1:%d" % gate.port in hello for gate in self._gates)

    def close(self):
        super().close()
        while self._gates:
            self._gates.pop().close()
