"""Clients of each backend in turn."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator

import pytest

import coterie
from coterie.client import Client
from support.waiting import TIMEOUT

Connect = Callable[[], Client]


@pytest.fixture
def prefix() -> str:
    """A prefix for keys and names that no other test uses."""
    return f"test-{uuid.uuid4()}/"


@pytest.fixture
def connect(backend) -> Iterator[Connect]:
    """A function that connects clients to one cluster, and closes them when the test ends."""
    clients: list[Client] = []

    def connect() -> Client:
        clients.append(coterie.connect(backend.url, timeout=TIMEOUT, **backend.settings))
        return clients[-1]

    connect()  # a cluster in memory lives as long as a client is connected to it
    yield connect
    for client in clients:
        client.close()


@pytest.fixture
def client(connect: Connect) -> Client:
    return connect()
