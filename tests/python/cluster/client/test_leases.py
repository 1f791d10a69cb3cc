"""The keys of a lease vanish with it, and with its process."""

from __future__ import annotations

import uuid
from collections.abc import Callable

import pytest

import coterie
import coterie.aio
from coterie.client import Client
from support.programs import client_program
from support.waiting import eventually

Connect = Callable[[], Client]


def test_the_keys_of_a_lease_vanish_with_it_but_not_those_that_another_has_set(connect: Connect) -> None:
    client = connect()
    with client.lease(5) as lease:
        lease.put("mine", "1")
        lease.put("taken", "1")
        client.kv["taken"] = "2"
        assert client.kv["mine"] == b"1"
    assert (client.kv.get("mine"), client.kv["taken"]) == (None, b"2")


@pytest.mark.slow
def test_keys_vanish_when_the_process_of_their_lease_is_killed(cluster: coterie.Cluster) -> None:
    name = f"test-{uuid.uuid4()}"
    with cluster.connect() as client:
        code = f"""
            lease = client.lease(60)
            lease.put({name!r}, "up")
            print("ready")
            time.sleep(60)
        """
        with client_program(cluster, code) as process:
            assert client.kv[name] == b"up"
            process.kill()
            eventually(lambda: client.kv.get(name) is None)
