"""Locks, reentrant locks and fences, with every backend."""

from __future__ import annotations

import ctypes
import gc
import pickle
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

import coterie
from coterie.client import Client
from support.waiting import TIMEOUT, eventually, in_threads

Connect = Callable[[], Client]


@pytest.mark.slow
def test_a_lock_excludes_threads_and_clients_and_its_tokens_grow(connect: Connect, prefix: str) -> None:
    clients = [connect(), connect()]
    inside: list[int] = []
    tokens: list[int] = []

    def enter(which: int) -> None:
        for _ in range(20):
            with clients[which % 2].lock(prefix) as lock:
                inside.append(which)
                tokens.append(lock.token)
                time.sleep(0.0005)
                assert inside.pop() == which
                assert not inside

    in_threads(6, enter, numbered=True)
    assert len(tokens) == 120
    assert tokens == sorted(set(tokens))


@pytest.mark.slow
def test_a_lock_is_granted_in_the_order_of_requests(client: Client, prefix: str) -> None:
    order: list[int] = []
    first = client.lock(prefix)
    first.acquire()

    def wait(which: int) -> None:
        with client.lock(prefix):
            order.append(which)

    threads = []
    for which in range(10):
        threads.append(threading.Thread(target=wait, args=[which]))
        threads[-1].start()
        eventually(lambda: client.kv.count(f"\0queue/lock/{prefix}\0") == which + 2)  # noqa: B023 - it is called at once
    first.release()
    for thread in threads:
        thread.join(TIMEOUT)
    assert order == list(range(10))


def test_acquire_takes_the_arguments_of_a_threading_lock(client: Client, prefix: str) -> None:
    lock, other = client.lock(prefix), client.lock(prefix)
    assert lock.acquire()
    assert lock.locked()
    assert not other.acquire(blocking=False)
    began = time.monotonic()
    assert not other.acquire(timeout=0.1)
    assert 0.1 <= time.monotonic() - began < 30
    assert not other.locked()
    eventually(lambda: client.kv.count(f"\0queue/lock/{prefix}\0") == 1)
    lock.release()
    assert other.acquire(timeout=TIMEOUT)
    assert not lock.acquire(blocking=False, timeout=None)
    other.release()
    for wrong in (lambda: lock.acquire(blocking=False, timeout=1), lambda: lock.acquire(timeout=-2)):
        with pytest.raises(ValueError, match="timeout"):
            wrong()
    with pytest.raises(RuntimeError, match="unlocked"):
        lock.release()
    with pytest.raises(coterie.ConfigError, match="ttl"):
        client.lock(prefix, ttl=0)


def test_a_with_statement_raises_after_its_timeout(client: Client, prefix: str) -> None:
    in_vain = pytest.raises(coterie.LockTimeoutError, match=r"held by another for 0\.05 seconds")
    with client.lock(prefix), in_vain, client.lock(prefix, timeout=0.05):
        pytest.fail("it is another's")
    with client.lock(prefix, timeout=TIMEOUT):
        pass


def test_acquire_waits_beyond_the_timeout_of_the_with_statement(client: Client, prefix: str) -> None:
    held, waiter = client.lock(prefix), client.lock(prefix, timeout=0)
    held.acquire()
    with ThreadPoolExecutor(1) as threads:
        acquiring = threads.submit(waiter.acquire)
        assert not wait([acquiring], timeout=0.1).done
        held.release()
        assert acquiring.result(TIMEOUT)
    waiter.release()


def test_a_transaction_that_requires_a_former_token_writes_nothing(client: Client, prefix: str) -> None:
    with client.lock(prefix) as lock:
        fenced = client.kv.transaction().require(lock.key, create_revision=lock.token)
    assert not fenced.put(f"{prefix}report", "late").commit()
    assert f"{prefix}report" not in client.kv


@pytest.mark.slow
def test_a_lock_outlives_its_time_to_live_as_long_as_its_process_does(client: Client, prefix: str) -> None:
    with client.lock(prefix, ttl=1.5) as lock:
        assert not lock.lost.wait(2.0)
        assert not client.lock(prefix).acquire(blocking=False)


@pytest.mark.slow
@pytest.mark.unsimulated
def test_holding_the_gil_loses_no_lock(client: Client, prefix: str) -> None:
    with client.lock(prefix, ttl=1.5) as lock:
        assert ctypes.PyDLL(None).sleep(2) == 0  # no other thread runs Python meanwhile
        assert not lock.lost.is_set()


@pytest.mark.slow
def test_a_lost_lock_raises_and_passes_to_the_next_waiter(connect: Connect, prefix: str) -> None:
    one, other = connect(), connect()
    lock = one.lock(prefix)
    lock.acquire()
    heard: list[bool] = []
    listening = threading.Thread(target=lambda: heard.append(lock.lost.wait(TIMEOUT)))
    listening.start()
    other._core.revoke(lock._acquired().lease, TIMEOUT)  # type: ignore[union-attr]
    listening.join(TIMEOUT)
    assert heard == [True]
    assert lock.lost.is_set()
    assert not lock.locked()
    later = other.lock(prefix)
    assert later.acquire(timeout=TIMEOUT)
    assert later.token > lock.token
    with pytest.raises(coterie.LockLostError, match="lost") as caught:
        lock.release()
    assert caught.value.token == lock.token
    assert not one.lock(prefix).acquire(blocking=False)


def test_an_error_of_the_block_takes_precedence_over_the_loss_of_its_lock(
    client: Client, prefix: str
) -> None:
    def fail() -> None:
        with client.lock(prefix) as lock:
            client.kv.delete(lock.key)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError) as caught:
        fail()
    assert "was lost" in str(caught.value.__notes__)


def test_names_of_keys_locks_and_elections_are_independent(connect: Connect, prefix: str) -> None:
    one, other = connect(), connect()
    one.kv.put(f"{prefix}/colour", "red")
    with one.lock(f"{prefix}/7", timeout=TIMEOUT), one.lock(prefix, timeout=TIMEOUT) as lock:
        assert one.election(prefix).leader() is None
        assert one.election(prefix).campaign("one", timeout=TIMEOUT)
        assert other.kv.delete(prefix=prefix) == 1
        assert not other.lock(prefix).acquire(blocking=False)
        assert other.kv.range(prefix) == []
        assert other.kv.entry(lock.key) is not None


@pytest.mark.slow
def test_a_holder_hears_that_an_operator_has_freed_its_lock(connect: Connect, prefix: str) -> None:
    one, other = connect(), connect()
    lock = one.lock(prefix, ttl=3)
    assert lock.acquire()
    assert other.kv.delete(lock.key) == 1
    assert other.lock(prefix).acquire(timeout=TIMEOUT)
    assert lock.lost.wait(TIMEOUT)
    with pytest.raises(coterie.LockLostError):
        lock.release()
    assert not one.lock(prefix).acquire(blocking=False)


def test_locks_of_a_client_that_is_gone_are_free_soon(connect: Connect, prefix: str) -> None:
    gone, other = connect(), connect()
    gone.lock(prefix, ttl=600).acquire()
    gone.close()
    assert other.lock(prefix).acquire(timeout=TIMEOUT)


def test_locks_and_transactions_cannot_be_sent_to_another_process(client: Client) -> None:
    for each in (
        client.members,
        client.lock("a"),
        client.election("a"),
        client.kv.transaction(),
    ):
        with pytest.raises(TypeError, match="in another process, connect again"):
            pickle.dumps(each)


@pytest.mark.slow
def test_rlock_is_reentrant_although_nobody_keeps_its_objects(client: Client, prefix: str) -> None:
    assert client.rlock(prefix).acquire()
    gc.collect()
    assert client.rlock(prefix).acquire(timeout=TIMEOUT)
    client.rlock(prefix).release()
    assert not client.lock(prefix).acquire(blocking=False)
    client.rlock(prefix).release()
    assert client.lock(prefix).acquire(blocking=False)
    assert not client._reentered


def test_rlock_is_reentrant_for_its_thread_alone(client: Client, prefix: str) -> None:
    outer, inner = client.rlock(prefix), client.rlock(prefix)
    with outer, inner, outer:
        assert outer.token == inner.token
        got: list[bool] = []
        in_threads(1, lambda: got.append(client.rlock(prefix).acquire(blocking=False)))
        assert got == [False]
        in_threads(1, lambda: got.append(raises_runtime_error(client.rlock(prefix).release)))
        assert got == [False, True]
    with pytest.raises(RuntimeError):
        outer.release()
    assert client.lock(prefix).acquire(timeout=TIMEOUT)


def test_a_fence_refuses_an_earlier_holder(client: Client, prefix: str) -> None:
    fence = coterie.Fence(client.kv, prefix)
    fence.check(7)
    fence.check(7)
    assert not coterie.Fence(client.kv, prefix).admits(6), "the token is kept for all"
    assert coterie.Fence(client.kv, prefix).admits(9)
    with pytest.raises(coterie.LockLostError) as caught:
        fence.check(8)
    assert caught.value.token == 8
    assert fence.latest == 9
    local = coterie.Fence()
    assert [local.admits(token) for token in (3, 2, 3, 4, 3)] == [True, False, True, True, False]
    with pytest.raises(TypeError):
        coterie.Fence(client.kv)


def raises_runtime_error(call: Callable[[], object]) -> bool:
    try:
        call()
    except RuntimeError:
        return True
    return False
