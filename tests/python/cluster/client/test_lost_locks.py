"""A client always knows whether it still holds a lock, even if members or clients end, restart or pause."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coterie
import coterie.aio
from coterie import Cluster, LockLostError, LockTimeoutError, UnavailableError
from support.programs import output_of, read_program, run_python
from support.waiting import TIMEOUT, eventually, refusing_address, suspend


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as cluster:
        yield cluster


def queue_length(client: coterie.client.Client, name: str) -> int:
    """How many hold the lock or wait for it."""
    return client.kv.count(f"\0queue/lock/{name}\0")


@pytest.mark.slow
def test_a_client_that_waits_while_all_members_restart_gets_the_lock_alone() -> None:
    with (
        Cluster(1) as cluster,
        cluster.connect(timeout=TIMEOUT) as a,
        cluster.connect(timeout=TIMEOUT) as b,
        cluster.connect(timeout=TIMEOUT) as c,
    ):
        first = a.lock("job", ttl=2)
        first.acquire()
        waiting, got = b.lock("job", ttl=2), threading.Event()
        thread = threading.Thread(target=lambda: waiting.acquire(timeout=TIMEOUT) and got.set())
        thread.start()
        eventually(lambda: queue_length(c, "job") == 2)
        cluster.stop(0)
        cluster.restart(0)
        # The holder keeps its lock if it is back within its grace period, which is longer on a busy machine.
        if not got.wait(5):
            with contextlib.suppress(LockLostError):
                first.release()
        thread.join(TIMEOUT)
        third = c.lock("job").acquire(blocking=False)
        assert got.is_set()
        assert not (third and waiting.locked())


WAITING_IN_A_LOOP = read_program(__file__, "measure_repeated_waits.py")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the system does not tell the memory")
def test_waiting_for_the_loss_of_a_lock_again_and_again_takes_no_memory() -> None:
    grown = output_of("-c", WAITING_IN_A_LOOP).split()
    assert [int(size) >> 21 for size in grown] == [0, 0], grown


@pytest.mark.slow
def test_a_client_that_is_closed_enters_no_critical_section(cluster: Cluster) -> None:
    for number in range(10):
        name = f"closed {number}"
        with cluster.connect(timeout=TIMEOUT) as other:
            client = cluster.connect(timeout=TIMEOUT)
            client.lock(name).acquire()
            said: list[str] = []

            def work(client: coterie.client.Client, name: str, said: list[str]) -> None:
                try:
                    with client.lock(name):
                        said.append("it runs")
                except coterie.StoppedError:
                    said.append("closed")

            thread = threading.Thread(target=work, args=(client, name, said))
            thread.start()
            eventually(lambda: queue_length(other, name) == 2)  # noqa: B023 - it is called at once
            client.close()
            assert other.lock(name).acquire(timeout=TIMEOUT)
            thread.join(TIMEOUT)
            assert said == ["closed"]


def test_threads_that_share_a_lock_each_have_their_own_hold(cluster: Cluster) -> None:
    with cluster.connect(timeout=TIMEOUT) as client, cluster.connect(timeout=TIMEOUT) as other:
        shared = client.lock("shared")
        entered, end = (threading.Event(), threading.Event()), (threading.Event(), threading.Event())
        heard: list[object] = [None, None]
        tokens = [0, 0]

        def hold(number: int) -> None:
            try:
                with shared as lock:
                    entered[number].set()
                    end[number].wait(TIMEOUT)
                    tokens[number] = lock.token
            except LockLostError as error:
                heard[number] = error.token

        first, second = (threading.Thread(target=hold, args=(number,)) for number in range(2))
        first.start()
        assert entered[0].wait(TIMEOUT)
        second.start()
        other.kv.delete(shared.key)  # as an operator may do
        assert entered[1].wait(TIMEOUT)
        end[0].set()
        first.join(TIMEOUT)
        assert heard == [tokens[0], None]
        assert not other.lock("shared").acquire(blocking=False), "the second one has it"
        end[1].set()
        second.join(TIMEOUT)
        assert heard == [tokens[0], None]
        assert tokens[1] > tokens[0]


def test_a_lock_that_was_not_acquired_has_a_token_that_no_fence_admits(cluster: Cluster) -> None:
    with (
        cluster.connect(timeout=TIMEOUT) as client,
        cluster.connect(timeout=TIMEOUT) as other,
        client.lock("refused"),
    ):
        lock = other.lock("refused")
        with pytest.raises(RuntimeError, match="not acquired"):
            _ = lock.token  # before any call of `acquire`
        assert not lock.acquire(blocking=False)
        assert lock.token == 0
        fence = coterie.Fence()
        assert not fence.admits(lock.token)
        with pytest.raises(LockLostError, match="acquire returned False"):
            fence.check(lock.token)


@pytest.mark.slow
def test_tasks_that_share_a_lock_each_have_their_own_hold(cluster: Cluster) -> None:
    async def main() -> None:
        async with coterie.aio.connect(cluster.url, secret=cluster.secret) as client:
            shared, entered, observed = client.lock("tasks"), [asyncio.Event(), asyncio.Event()], []

            async def hold(number: int) -> None:
                try:
                    async with shared:
                        entered[number].set()
                        await asyncio.sleep(TIMEOUT if number == 0 else 0.1)
                except LockLostError:
                    observed.append(number)

            tasks = [asyncio.create_task(hold(0))]
            await entered[0].wait()
            tasks.append(asyncio.create_task(hold(1)))
            await client._core.ask(client._core.compiled.revoke, shared._acquired().lease, TIMEOUT)
            await asyncio.wait_for(asyncio.gather(*tasks), TIMEOUT)
            assert observed == [0]
            assert await client.lock("tasks").acquire(blocking=False), "the second one has released it"

    asyncio.run(main())


class SlowNames(weakref.WeakValueDictionary[bytes, Any]):
    """A mapping that lets other threads run in the middle of `setdefault`, as the standard library's may."""

    def setdefault(self, key: bytes, default: Any = None) -> Any:
        value = self.get(key)
        time.sleep(0.01)
        if value is None:
            value = self[key] = default
        return value


def test_threads_that_ask_for_a_reentrant_lock_at_once_share_it() -> None:
    with coterie.connect("memory:") as client, ThreadPoolExecutor(4) as threads:
        client._reentrances = SlowNames()
        locks = list(threads.map(client.rlock, ["one"] * 4))
        assert len({lock._state for lock in locks}) == 1


def test_a_reentrant_lock_that_was_lost_says_so(cluster: Cluster) -> None:
    with cluster.connect(timeout=TIMEOUT) as client, cluster.connect(timeout=TIMEOUT) as other:
        entered, end = threading.Event(), threading.Event()
        heard: list[type[BaseException]] = []

        def hold() -> None:
            try:
                with client.rlock("again"), client.rlock("again"):
                    entered.set()
                    end.wait(TIMEOUT)
            except LockLostError as error:
                heard.append(type(error))

        thread = threading.Thread(target=hold)
        thread.start()
        assert entered.wait(TIMEOUT)
        mine = client.rlock("again")
        other.kv.delete(mine.key)
        assert mine.acquire(timeout=TIMEOUT)
        end.set()
        thread.join(TIMEOUT)
        assert heard == [LockLostError]
        assert not other.lock("again").acquire(blocking=False)
        mine.release()


HOLDER = """
import sys, coterie
with coterie.connect(sys.argv[1], secret=sys.argv[2].encode()) as client:
    lock = client.lock("pause", ttl=0.3)
    lock.acquire()
    print("held", flush=True)
    sys.stdin.readline()  # the line is written during the pause
    print(lock.lost.is_set(), flush=True)
"""


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_a_holder_knows_right_after_a_pause_that_its_lock_is_lost(cluster: Cluster) -> None:
    with cluster.connect(timeout=TIMEOUT) as client:
        for _ in range(5):
            arguments = [sys.executable, "-c", HOLDER, cluster.url, cluster.secret.decode()]
            with subprocess.Popen(
                arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            ) as holder:
                assert holder.stdout is not None
                holder.stdout.readline()
                suspend(holder.pid)
                with client.lock("pause", timeout=TIMEOUT):
                    time.sleep(0.4)  # at least its time to live
                    print(file=holder.stdin, flush=True)
                    holder.send_signal(signal.SIGCONT)
                    assert holder.stdout.readline() == "True\n"


@pytest.fixture
def address() -> Iterator[str]:
    with refusing_address() as address:
        yield address


@pytest.mark.slow
def test_a_member_that_cannot_be_reached_is_named_with_the_reason(address: str) -> None:
    with coterie.connect(f"coterie://{address}", secret=b"s" * 32, timeout=1) as client:
        refused = rf"{address}: .*refused.*start the members with `coterie member`"
        with pytest.raises(UnavailableError, match=refused):
            client.kv.get("x")
        with pytest.raises(LockTimeoutError, match=refused), client.lock("x", timeout=0.2):
            pass
        assert not client.lock("x").acquire(timeout=0.1)
    completed = run_python(
        "-m", "coterie", "status", f"coterie://{address}", "--timeout", "600", timeout=TIMEOUT
    )
    assert completed.returncode != 0
    assert "refused" in completed.stderr


@pytest.mark.slow
def test_many_waiters_for_one_lock_all_get_it(cluster: Cluster) -> None:
    clients = [cluster.connect(timeout=TIMEOUT) for _ in range(50)]
    count, inside = 0, 0

    def work(client: coterie.client.Client) -> None:
        nonlocal count, inside
        with client.lock("crowd"):
            inside += 1
            assert inside == 1
            count += 1
            inside -= 1

    threads = [threading.Thread(target=work, args=(client,)) for client in clients]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT)
    assert count == len(clients)
    for client in clients:
        client.close()
