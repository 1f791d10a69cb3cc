"""The client as a whole: addresses, status, closing, interrupts and the end of the program."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

import coterie
from coterie._cluster.connect.urls import open_core
from coterie.client import Client, MemberInfo
from support.programs import read_program, run_python
from support.waiting import TIMEOUT, eventually, refusing_address

Connect = Callable[[], Client]


@pytest.mark.slow
def test_greenlets_go_on_while_one_waits() -> None:
    program = read_program(__file__, "wait_in_greenlets.py")
    done = run_python("-c", program)
    assert (done.stdout, done.stderr) == ("True\n", "")


def test_status_and_members_say_who_leads(client: Client, prefix: str) -> None:
    client.kv.put(prefix, "v")
    leader = client.members.leader()
    assert leader is not None
    assert client.status().leader == leader.id
    assert leader in client.members.list()
    status = client.status()
    assert status.keys >= 1
    assert status.applied <= status.committed <= status.last
    assert not status.alarm


def test_a_closed_client_raises(connect: Connect, prefix: str) -> None:
    client = connect()
    waiting: list[BaseException] = []
    lock = connect().lock(prefix)
    lock.acquire()

    def wait() -> None:
        try:
            client.lock(prefix).acquire()
        except coterie.CoterieError as error:
            waiting.append(error)

    thread = threading.Thread(target=wait)
    thread.start()
    eventually(lambda: connect().kv.count(f"\0queue/lock/{prefix}\0") == 2)
    client.close()
    client.close()
    thread.join(TIMEOUT)
    assert [type(error) for error in waiting] == [coterie.StoppedError]
    with pytest.raises(coterie.StoppedError, match="closed"):
        client.kv.get(prefix)
    assert "closed" in repr(client)


def test_addresses_that_name_nothing_are_refused() -> None:
    for wrong in ("", "memory", "http://localhost", "nonsense:"):
        with pytest.raises(coterie.ConfigError, match="is not the address of a cluster"):
            coterie.connect(wrong)
    with pytest.raises(coterie.ConfigError, match="timeout"):
        coterie.connect("memory:", timeout=0)


def test_a_missing_address_suggests_a_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COTERIE_URL", raising=False)
    with pytest.raises(coterie.ConfigError, match=r"needs an address.*COTERIE_URL.*local:store"):
        coterie.connect()


def test_a_backend_without_a_feature_suggests_a_directory(tmp_path: Path) -> None:
    with coterie.connect(tmp_path.as_uri()) as client:
        for call in (client.lease, client.locks, lambda: client.semaphore("uploads", 2).acquire()):
            with pytest.raises(coterie.RequestError, match=r"connect to .*local:"):
                call()


def test_stores_in_memory_are_separate_unless_they_have_a_name() -> None:
    with coterie.connect("memory:") as one, coterie.connect("memory:") as other:
        one.kv.put("k", "v")
        assert other.kv.get("k") is None


@pytest.mark.slow
def test_ctrl_c_ends_waiting_and_leaves_the_queue() -> None:
    program = read_program(__file__, "interrupt_each_wait.py")
    assert run(program) == "done\n"


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_sigint_from_outside_reaches_a_blocked_acquire() -> None:
    program = read_program(__file__, "wait_for_sigint.py")
    process = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    with process:
        assert process.stdout.readline() == "waiting\n"
        process.send_signal(signal.SIGINT)
        assert process.stdout.readline() == "interrupted\n"
        assert process.wait(TIMEOUT) == 0


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="nothing forks here")
@pytest.mark.unix("fork")
def test_a_forked_child_of_a_client_in_memory_is_told_to_connect_anew_and_harms_nobody() -> None:
    program = read_program(__file__, "fork_client_in_memory.py")
    assert run(program) == "done\n"


def test_the_interpreter_exits_although_clients_are_open() -> None:
    program = """
        import threading
        import coterie

        client = coterie.connect("memory:")
        client.lock("door").acquire()
        threading.Thread(target=client.lock("door").acquire, daemon=True).start()
        threading.Thread(target=list, args=[client.watch("k")], daemon=True).start()
        print("done")
    """
    assert run(program) == "done\n"


def run(program: str) -> str:
    done = run_python("-W", "ignore", "-c", textwrap.dedent(program))
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("password", ["secret", "sec@ret"])
def test_a_client_does_not_show_the_password_of_its_address(password: str) -> None:
    with refusing_address() as address, coterie.connect(f"etcd://user:{password}@{address}") as client:
        assert repr(client) == f"Client('etcd://***@{address}')"


@pytest.mark.requires(package="redis")
@pytest.mark.parametrize(("scheme", "package"), [("redis", "redis"), ("zookeeper", "kazoo.client")])
def test_the_error_for_a_missing_package_shows_no_password(scheme, package, monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, package, None)
    with refusing_address() as address, pytest.raises(coterie.ConfigError, match="pip install") as caught:
        coterie.connect(f"{scheme}://user:secret@{address}")
    assert "secret" not in str(caught.value)


def test_a_client_does_not_show_a_password_in_the_query() -> None:
    with refusing_address() as address, coterie.connect(f"redis://{address}?password=a@b&db=1") as client:
        assert repr(client) == f"Client('redis://{address}?password=***&db=1')"


def test_a_client_that_reaches_one_member_transfers_and_names_the_leader_for_changes() -> None:
    def forwarded(member: MemberInfo) -> Client:
        url = f"coterie://{member.address}"
        # It stays with its member, as a client does that cannot reach the others.
        return Client(url, open_core(url, 60, None, secret=cluster.secret, stays=True), 60)

    with coterie.Cluster(2) as cluster, cluster.connect(timeout=60) as client:
        client.kv["color"] = "red"
        follower, leader = sorted(client.members, key=lambda member: member.leads)
        with forwarded(follower) as distant:
            distant.kv.get("color")
            with pytest.raises(coterie.NotLeaderError, match=f"forward it to {leader.name}"):
                distant.members.demote(follower, timeout=0.5)
            distant.members.transfer(follower)
            assert distant.members.leader() == follower._replace(leads=True)
            distant.members.transfer(leader)
        eventually(lambda: client.members.leader() == leader)
