"""Reads of shared objects and counters see all completed changes."""

from __future__ import annotations

import asyncio
import copy
import gc
import inspect
import pickle
import threading
from collections import deque

import pytest

import coterie
import coterie.aio
from coterie._cluster.recipes.followers_sync import Follower
from coterie._cluster.recipes.objects import histories
from coterie.client import reads
from support.waiting import eventually


class Door:
    def __init__(self):
        self.is_open = False

    @reads
    def __len__(self):
        return 3

    @reads
    def width(self):
        return 0

    @property
    def is_locked(self):
        return False


@pytest.fixture
def late_events(monkeypatch):
    """Holds back each event until a read waits for it, as a busy process does."""
    wanted = threading.Event()
    handle, wait_until = Follower.handle, Follower.wait_until

    def handle_late(*arguments):
        if arguments[0].prefix.endswith(b"/log/") and arguments[0] in late:
            assert wanted.wait(30)
        return handle(*arguments)

    def wait(follower, *arguments):
        if follower not in late:
            return wait_until(follower, *arguments)
        wanted.set()
        try:
            return wait_until(follower, *arguments)
        finally:
            wanted.clear()

    late = []
    monkeypatch.setattr(Follower, "handle", handle_late)
    monkeypatch.setattr(Follower, "wait_until", wait)
    yield lambda shared: late.append(shared._follower) or shared
    late.clear()
    wanted.set()


@pytest.mark.parametrize("calls", [0, 1, 40])
def test_a_read_sees_a_change_whose_event_is_late(connect, late_events, calls):
    client = connect()
    prices, hits = client.object("prices", dict), client.counter("hits")
    for _ in range(calls):
        prices["tea"] = 0
    seen, counted = late_events(connect().object("prices", dict)), late_events(connect().counter("hits"))
    target = client.object("target", dict)
    for price in range(1, 4):
        client.kv["other"] = "key"
        assert seen.get("tea", 0) == price - 1
        prices["tea"] = price
        if price == 2:
            target.update(seen)
        assert (target if price == 2 else seen)["tea"] == price
        assert hits.add() == counted.value


@pytest.mark.slow
def test_a_read_sees_changes_that_leave_as_many_keys_in_the_log(connect, late_events, monkeypatch):
    monkeypatch.setattr(histories, "COMMANDS_MIN", 50)
    numbers = connect().object("numbers", list)
    for number in range(40):
        numbers.append(number)
    seen = late_events(connect().object("numbers", list))
    for number in range(50):
        numbers.append(number)
    assert connect().kv.count("coterie/object/numbers/log/") == 42
    assert len(seen) == 90


@pytest.mark.slow
def test_in_an_outage_only_local_reads_work_and_pickles_keep_their_mode():
    with coterie.Cluster(1) as cluster, cluster.connect(timeout=3) as client:
        handles = [client.object("prices", dict), client.counter("hits")]
        local = [
            client.object("prices", dict, linearizable=False),
            client.counter("hits", linearizable=False),
        ]
        local += [handles[0].synced(), *pickle.loads(pickle.dumps(local))]
        handles[1] = pickle.loads(pickle.dumps(handles[1]))
        assert not any(handles + local)
        cluster.kill(cluster.leader)
        assert not any(local)
        for each in handles:
            with pytest.raises(coterie.UnavailableError):
                bool(each)


def in_loop(test):
    async def main():
        async with coterie.aio.connect("memory:", timeout=30) as client:
            await test(client)

    asyncio.run(main())


def test_each_operator_names_an_awaitable_spelling_that_works():
    async def test(client):
        prices, hits = await client.object("prices", lambda: {"tea": 3}), await client.counter("hits")
        door, line = await client.object("door", Door), await client.object("line", lambda: deque("a"))
        for use in ("x['tea'] == 3", "len(x) == 1", "'tea' in x", "[*x]", "x == {'tea': 3}", "bool(x)"):
            with pytest.raises(TypeError, match=r"await shared\.synced\(\)"):
                eval(use, {"x": prices})
            assert eval(use, {"x": await prices.synced()})
        for use in (int, bool, str, "{:d}".format, lambda x: x == 0, lambda x: x > 0):
            with pytest.raises(TypeError, match=r"await counter\.value"):
                use(hits)
        with pytest.raises(TypeError, match=r"await copy\.copy\(shared\)"):
            len(line)
        with pytest.raises(TypeError, match=r"await copy\.copy\(shared\)"):
            copy.deepcopy([prices])
        assert (await hits.value, len(await door.synced()), len(await copy.copy(line))) == (0, 3, 1)
        assert not hasattr(prices, "model_dump")
        other = await client.object("other", dict)
        await (await client.object("prices", lambda: {"tea": 3})).update(milk=1)
        await other.update(prices)
        assert await other.copy() == {"tea": 3, "milk": 1}
        assert (await client.counter("hits", linearizable=False)).value == 0

    in_loop(test)


@pytest.mark.parametrize(
    "use",
    ["not x", "x == 0", "0 != x", "1 < x", "f'{x}'", "'%s' % x", "x + 1", "1 - x", "-x", "[*x]", "x[0]"],
)
def test_a_forgotten_await_never_passes_for_a_value(use):
    async def test(client):
        door, hits = await client.object("door", Door), await client.counter("hits")
        for read in ("door.is_open", "door.width()", "door.is_locked", "hits.value", "hits.add()"):
            with pytest.raises(TypeError, match="write `await`"):
                eval(use, {"x": eval(read, {"door": door, "hits": hits})})

    in_loop(test)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("codec", ["pickle", "json"])
def test_a_forgotten_await_is_not_stored(codec):
    async def test(client):
        prices = await client.object("prices", dict, codec=codec)
        with pytest.raises(coterie.ConfigError, match="write `await`" if codec == "pickle" else "JSON"):
            await prices.update(milk=prices.get("tea"))
        assert await prices.copy() == {}

    in_loop(test)
    gc.collect()


def test_a_call_is_a_coroutine_for_asyncio():
    async def test(client):
        hits = await client.counter("hits")
        call = hits.add()
        assert inspect.iscoroutine(call)
        task = asyncio.create_task(call)
        assert "change" in repr(task)
        assert await task == await asyncio.wait_for(hits.value, 30) == 1
        assert await asyncio.gather(hits.value, hits.value) == [1, 1]
        (canceled := asyncio.ensure_future(hits.value)).cancel()
        await asyncio.wait([canceled])
        assert canceled.cancelled()
        assert "done" in repr(task)
        assert "cancelled" in repr(canceled)

    in_loop(test)


def test_the_task_of_a_call_has_a_repr_before_its_loop_runs():
    with asyncio.Runner() as runner:
        client = coterie.aio.connect("memory:", timeout=30)
        loop = runner.get_loop()
        hits = loop.run_until_complete(client.counter("hits"))
        task = loop.create_task(hits.add())
        assert "pending" in repr(task)
        with pytest.raises(TypeError, match="write `await`"):
            bool(hits.value)
        assert loop.run_until_complete(task) == 1
        loop.run_until_complete(client.close())


@pytest.mark.parametrize("factory", [dict, Door])
def test_a_dropped_object_frees_its_thread(connect, factory):
    client = connect()
    before = set(threading.enumerate())
    for number in range(5):
        shared = client.object(f"cart-{number}", factory)
        assert not (shared.is_locked if factory is Door else shared.pop("tea", None))
    assert set(threading.enumerate()) - before
    del shared
    gc.collect()
    eventually(lambda: set(threading.enumerate()) <= before)
