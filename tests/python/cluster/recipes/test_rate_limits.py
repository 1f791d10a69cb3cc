"""A rate limit lets at most n units pass in any period, and serves those that wait in order."""

from __future__ import annotations

import asyncio
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

import coterie
import coterie.aio
from support.cluster.rate_limits import check_looks
from support.waiting import eventually


def in_line(client):
    return len(client.locks("coterie/rate_limits/"))


def test_clients_share_a_limit_for_each_key(backend):
    name = str(uuid.uuid4())
    with (
        coterie.connect(backend.url, **backend.settings) as first,
        coterie.connect(backend.url, **backend.settings) as second,
    ):
        ours, theirs = (
            first.rate_limit(name, 5, per=600),
            second.rate_limit(name, 5, per=timedelta(minutes=10)),
        )
        assert ours.try_acquire("ann", cost=3).remaining == 2
        refused = theirs.try_acquire(b"ann", cost=3)
        assert (bool(refused), refused.remaining) == (False, 2)
        assert 500 < refused.retry_after == refused.reset_after <= 606
        assert theirs.acquire("ann", cost=2).remaining == 0
        assert theirs.try_acquire("ann/waiting").remaining == 4


def test_a_refusal_and_a_cost_of_zero_write_nothing(connect):
    client = connect()
    limit = client.rate_limit("x", 1, per=600)
    assert limit.try_acquire(cost=0).remaining == 1
    with limit:
        revision = client.status().revision
    assert not limit.try_acquire()
    assert limit.acquire(cost=0).remaining == 0
    assert client.status().revision == revision


@pytest.mark.slow
def test_a_look_says_whether_one_unit_would_pass(backend, name):
    with coterie.connect(backend.url, **backend.settings) as client:
        check_looks(client, name)


@pytest.mark.slow
def test_a_look_tells_the_truth_on_a_member_of_format_10(tmp_path):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, format_version=10) as member:
        check_looks(member, "x")


def test_another_n_shares_the_count_and_another_period_does_not(connect):
    client = connect()
    assert client.rate_limit("x", 3, per=600).try_acquire(cost=3)
    assert client.rate_limit("x", 2, per=600).try_acquire(cost=0).remaining == 0
    assert client.rate_limit("x", 4, per=600).try_acquire().remaining == 0
    for _ in range(3):
        client.rate_limit("x", 1, per=0.01).acquire()
    assert not client.rate_limit("x", 4, per=600).try_acquire()


@pytest.mark.parametrize(("n", "per"), [(0, 1), (1.5, 1), (1, 0), (1, float("inf")), (1, float("nan"))])
def test_a_wrong_limit_is_refused(connect, n, per):
    with pytest.raises(coterie.ConfigError, match=r"^(n|per) is"):
        connect().rate_limit("x", n, per=per)


@pytest.mark.parametrize("cost", [-1, 0.5, 6])
def test_a_cost_that_could_never_pass_is_refused(connect, cost):
    limit = connect().rate_limit("x", 5, per=1)
    for take in (limit.acquire, limit.try_acquire):
        with pytest.raises(coterie.ConfigError, match=r"^cost is"):
            take(cost=cost)


def test_another_value_in_the_key_is_an_error_and_stays(connect):
    client = connect()
    client.kv.put("coterie/rate_limits/x/1000/", "mine")
    with pytest.raises(coterie.RequestError, match="another value"):
        client.rate_limit("x", 5, per=1).try_acquire()
    assert client.kv.get("coterie/rate_limits/x/1000/") == b"mine"


def test_a_backend_without_expiring_keys_refuses(tmp_path):
    with coterie.connect(tmp_path.as_uri()) as client, pytest.raises(coterie.RequestError, match="expire"):
        client.rate_limit("x", 1, per=1)


@pytest.mark.parametrize("timeout", [0, 0.05])
def test_a_wait_that_times_out_takes_nothing(connect, timeout):
    client = connect()
    limit = client.rate_limit("x", 3, per=600)
    limit.acquire("ann", 2)
    began = time.monotonic()
    with pytest.raises(TimeoutError, match="'x' gave no turn"), limit.turn("ann", 2, timeout):
        pytest.fail("the block ran")
    assert time.monotonic() - began >= timeout
    assert in_line(client) == 0
    assert limit.acquire("ann", timeout=0).remaining == 0


def test_closing_the_client_ends_its_waits(connect):
    client, observer = connect(), connect()
    limit = client.rate_limit("x", 1, per=600)
    limit.acquire()
    with ThreadPoolExecutor() as threads:
        waits = [threads.submit(limit.acquire) for _ in range(2)]
        eventually(lambda: in_line(observer) == 2)
        client.close()
        assert [type(wait.exception(8)) for wait in waits] == [coterie.StoppedError] * 2


def test_a_canceled_task_leaves_the_line():
    async def main():
        async with coterie.aio.connect("memory:") as client, asyncio.timeout(30):
            limit = client.rate_limit("x", 2, per=600)
            await limit.acquire()
            large = asyncio.create_task(limit.acquire(cost=2))
            while not await client.kv.count("coterie/rate_limits/x/600000//waiting"):
                await asyncio.sleep(0.005)
            with pytest.raises(TimeoutError, match="others are waiting"):
                await limit.acquire(timeout=0.01)
            small = asyncio.create_task(limit.acquire())
            large.cancel()
            assert (await small).remaining == 0
            assert await client.locks() == []

    asyncio.run(main())


@pytest.mark.slow
def test_waiters_pass_in_order_without_spinning_and_leave_nothing_behind(connect, monkeypatch):
    client = connect()
    limit = client.rate_limit("x", 1, per=0.1)
    asked, passed = [], []
    try_acquire = limit.try_acquire
    monkeypatch.setattr(limit, "try_acquire", lambda *args: asked.append(1) or try_acquire(*args))

    def wait(number):
        limit.acquire()
        passed.append(number)

    # Hold the line until all have joined it.
    marker = "coterie/rate_limits/x/100//waiting"
    client.kv.put(marker, "")
    with ThreadPoolExecutor(8) as threads, client.lock(marker):
        for number in range(8):
            threads.submit(wait, number)
            eventually(lambda number=number: in_line(client) == number + 2)
        began = time.monotonic()
    assert passed == list(range(8))
    assert time.monotonic() - began >= 0.7
    assert len(asked) <= 3 * 8
    eventually(lambda: client.status().keys == 0)


@pytest.mark.slow
def test_a_stream_of_small_costs_does_not_starve_a_large_one(connect):
    limit = connect().rate_limit("x", 50, per=0.5)
    limit.acquire()
    with ThreadPoolExecutor() as threads:
        large = threads.submit(limit.acquire, cost=50, timeout=20)
        while not large.done():
            limit.acquire()
            time.sleep(0.05)  # far below the limit, so that the small costs are never refused
        assert large.result().remaining == 0


@pytest.mark.slow
def test_concurrent_callers_take_exactly_the_limit(cluster):
    with (
        coterie.connect(cluster.url, secret=cluster.secret, timeout=60) as client,
        ThreadPoolExecutor(8) as threads,
    ):
        limit = client.rate_limit(str(uuid.uuid4()), 40, per=600)
        decisions = list(threads.map(lambda _: limit.try_acquire(), range(100)))
    assert sorted(each.remaining for each in decisions if each) == list(range(40))
