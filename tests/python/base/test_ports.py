"""A port that one process has chosen is not chosen again while its server is down."""

from __future__ import annotations

import contextlib
import random
import socket

import pytest

import coterie
from coterie._base.ports import free_ports


def is_chosen(port, monkeypatch):
    """Whether `free_ports` accepts this port if it draws it first."""
    draws, draw = [port], random.SystemRandom.randrange
    with monkeypatch.context() as patch:
        patch.setattr(random.SystemRandom, "randrange", lambda *args: draws.pop() if draws else draw(*args))
        return free_ports(1) == [port]


@pytest.mark.slow
def test_a_killed_member_keeps_its_port_until_the_cluster_closes(tmp_path, monkeypatch):
    for _ in range(2):  # the second cluster takes its port from the directory
        with coterie.Cluster(1, tmp_path) as cluster:
            port = int(cluster.url.rpartition(":")[2])
            cluster.kill(0)
            assert not is_chosen(port, monkeypatch)
            cluster.restart(0)
            assert cluster.wait_for_leader() == 0
        assert is_chosen(port, monkeypatch)


def test_a_port_is_not_free_while_it_is_reserved_or_has_a_server(monkeypatch):
    with contextlib.ExitStack() as stack:
        with contextlib.ExitStack() as reservations:
            (port,) = free_ports(1, reservations)
            assert not is_chosen(port, monkeypatch)
            stack.enter_context(socket.create_server(("127.0.0.1", port)))
        assert not is_chosen(port, monkeypatch)
