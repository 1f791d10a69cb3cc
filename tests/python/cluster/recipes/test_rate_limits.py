"""A rate limit lets at most n units pass in any period, and serves those that wait in order."""

from __future__ import annotations

import asyncio
import pickle
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

import coterie
import coterie.aio
from support.cluster.rate_limits import check_forgetting, check_gathered_callers, check_looks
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
def test_limits_work_on_a_member_of_format_10_and_in_a_local_directory(tmp_path):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", format_version=10) as member:
        for url in (member.url, f"local:{tmp_path / 'local'}"):
            with coterie.connect(url) as client:
                check_looks(client, "looks")
                check_forgetting(client, "forgets")
                asyncio.run(check_gathered_callers(url, "gathers"))
        check_looks(member, "own")


def test_a_key_and_a_whole_limit_can_be_forgotten(backend, name):
    with coterie.connect(backend.url, **backend.settings) as client:
        check_forgetting(client, name)


def test_an_integer_or_a_uuid_is_the_same_key_as_its_text(connect):
    limit = connect().rate_limit("x", 1, per=600)
    for key in (7, -7, 0, uuid.uuid4()):
        assert limit.acquire(key)
        assert not limit.try_acquire(str(key))
        limit.reset(key)
        assert limit.try_acquire(key)
    for key in (None, True, 1.0, ("ann", 1)):
        with pytest.raises(TypeError, match="str, bytes, int or UUID"):
            limit.try_acquire(key)


def test_a_turn_refuses_its_arguments_before_the_first_call(connect):
    limit = connect().rate_limit("x", 3, per=600)
    with pytest.raises(TypeError, match="not function"):

        @limit.turn
        def forgot_the_parentheses():
            pass

    with pytest.raises(coterie.ConfigError, match="cost"):
        limit.turn(cost=4)


def test_a_limit_and_a_turn_decorate_functions(backend, name):
    with coterie.connect(backend.url, **backend.settings) as client:
        limit = client.rate_limit(name, 3, per=600)

        @limit
        @limit.turn("large", cost=2, timeout=0)
        def double(number):
            return 2 * number

        assert (double(number=4), double.__name__) == (8, "double")
        assert [limit.try_acquire(key, cost=0).remaining for key in ("", "large")] == [2, 1]
        with pytest.raises(coterie.LockTimeoutError):
            double(4)
        with pytest.raises(coterie.ConfigError, match="use an asyncio client"):
            limit(asyncio.sleep)
        with pytest.raises(coterie.ConfigError, match="inside a generator"):
            limit(lambda: (yield))


def test_a_limit_decorates_a_coroutine_function():
    async def main():
        async with coterie.aio.connect("memory:") as client:
            limit = client.rate_limit("x", 3, per=600)
            assert await limit(asyncio.sleep)(0, "result") == "result"
            assert (await limit.try_acquire(cost=0)).remaining == 2
            with pytest.raises(coterie.ConfigError, match="use a synchronous client"):
                limit(abs)

    asyncio.run(main())


def take_a_unit(limit):
    return bool(limit.try_acquire())


def take_a_unit_in_a_loop(limit):
    return asyncio.run(limit.acquire()).remaining


@pytest.mark.slow
def test_the_tasks_of_a_pool_share_a_limit(cluster, name):
    with cluster.connect() as client, coterie.Pool(2) as pool:
        assert sum(pool.map(take_a_unit, [client.rate_limit(name, 5, per=600)] * 12, chunksize=1)) == 5
        limit = coterie.aio.connect(cluster.url, secret=cluster.secret).rate_limit(name, 9, per=600)
        assert sorted(pool.map(take_a_unit_in_a_loop, [limit] * 4, chunksize=1)) == [0, 1, 2, 3]


def test_a_limit_in_memory_cannot_be_pickled(connect):
    with pytest.raises(TypeError, match="connect again"):
        pickle.dumps(connect().rate_limit("x", 1, per=1))


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_refusals_and_looks_add_nothing_to_the_log(count):
    with coterie.Cluster(count) as cluster, cluster.connect() as client, cluster.connect() as other:
        limit, theirs = (each.rate_limit("x", 1, per=600) for each in (client, other))
        assert all(limit.try_acquire(user) for user in range(20))
        before = client.status().committed
        for user in range(20):
            assert not any(each.try_acquire(user, cost) for each in (limit, theirs) for cost in (1, 0))
        assert client.status().committed == before
        # Time passes although the log stands still, and a reset by another client counts at once.
        wait = theirs.try_acquire(0).retry_after
        eventually(lambda: theirs.try_acquire(0).retry_after < wait - 0.05)
        limit.reset(0)
        assert theirs.try_acquire(0)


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
        eventually(lambda: in_line(observer) == 1)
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
