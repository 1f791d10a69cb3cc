"""What all recipes have in common: arguments, copies, asyncio, cancellation and the end of the program."""

from __future__ import annotations

import asyncio
import copy
import pickle
import queue
from collections.abc import Callable
from typing import Any

import pytest

import coterie
import coterie.aio
from coterie.balance import RoundRobin
from coterie.client import Client
from support.programs import read_program, run_python

Connect = Callable[[], Client]


def test_copying_a_recipe_gives_a_static_copy_or_is_refused(connect: Connect) -> None:
    client = connect()
    client.kv["a"] = "1"
    mirror, jobs = client.mirror(""), client.queue("jobs")
    copies = copy.copy(mirror), copy.deepcopy(mirror)
    mirror.wait(client.kv.put("a", "2"))
    assert copies == ({"a": b"1"}, {"a": b"1"})
    jobs.put("job")
    with jobs.get(timeout=5) as job:
        for thing in (jobs, job, client.service("web")):
            for function in (copy.copy, copy.deepcopy, pickle.dumps):
                with pytest.raises(TypeError, match="cannot be copied or pickled"):
                    function(thing)


def test_functions_of_the_wrong_kind_are_refused_when_they_are_given(connect: Connect) -> None:
    async def work() -> int:
        return 1

    with pytest.raises(coterie.ConfigError, match="use an asyncio client"):
        connect().cached("work", ttl=1)(work)
    with pytest.raises(coterie.ConfigError, match="factory"):
        connect().object("work", work)

    async def main() -> None:
        async with coterie.aio.connect("memory:") as client:
            with pytest.raises(coterie.ConfigError, match="a coroutine function"):
                client.cached("work", ttl=1)(lambda: 1)

    asyncio.run(main())


@pytest.mark.slow
def test_closing_a_client_in_an_event_loop_leaves_no_errors(name: str) -> None:
    code = read_program(__file__, "close_in_event_loop.py")
    assert run(code, name) == (0, "", "")


def test_the_same_calls_work_in_asyncio(name: str) -> None:
    async def main() -> None:
        async with coterie.aio.connect("memory:") as client:
            jobs, barrier = client.queue(name), client.barrier(name, 2)
            hits, web = await client.counter(name), await client.service(name)
            await web.register("a:80")
            balancer = RoundRobin(web)
            assert balancer.pick() == "a:80"

            async def work(number: int) -> bytes:
                async with await jobs.get(timeout=20) as job:
                    await hits.add(number)
                    await barrier.wait(timeout=20)
                    return job.value

            await asyncio.gather(jobs.put("x"), jobs.put("y"))
            assert sorted(await asyncio.gather(work(1), work(2))) == [b"x", b"y"]
            assert await hits.value == 3
            with pytest.raises(queue.Empty):
                await jobs.get(timeout=0.01)
            with pytest.raises(coterie.LockTimeoutError):
                await barrier.wait(timeout=0.01)
            await web.unregister("a:80")
            async with asyncio.timeout(20):
                while balancer.backends:
                    await asyncio.sleep(0.001)

    asyncio.run(main())


def run(code: str, *arguments: str) -> tuple[int, str, str]:
    done = run_python("-c", code, *arguments)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.slow
def test_a_program_that_leaves_everything_open_ends_normally() -> None:
    code = """
import coterie
cluster = coterie.Cluster(1); client = cluster.connect()
prices, mirror, hits = client.object("prices", dict), client.mirror(""), client.counter("hits")
web, jobs = client.service("web"), client.queue("jobs")
prices["tea"] = hits.add(); web.register("a:80"); jobs.put("job"); job = jobs.get()
print(prices, job)
"""
    assert run(code) == (0, "<SharedObject 'prices': {'tea': 1}> WorkItem(b'job', tries=1)\n", "")


@pytest.mark.slow
def test_a_daemon_thread_that_waits_ends_silently_with_the_program(
    cluster: coterie.Cluster, name: str
) -> None:
    code = f"""
import coterie, threading, time
client = coterie.connect({cluster.url!r}, secret={cluster.secret!r})
prices = client.object({name!r}, dict)
for wait in (client.queue({name!r}).get, client.barrier({name!r}, 2).wait):
    threading.Thread(target=wait, daemon=True).start()
time.sleep(0.5)
"""
    assert [run(code) for _ in range(3)] == [(0, "", "")] * 3


@pytest.mark.slow
def test_greenlets_share_objects_and_queues() -> None:
    code = """
import warnings
warnings.filterwarnings("ignore", "The global interpreter lock .* module 'gevent")
from gevent import monkey; monkey.patch_all()
import coterie, gevent
with coterie.connect("memory:", timeout=30) as client:
    numbers, jobs = client.object("numbers", set), client.queue("jobs")
    gevent.joinall([gevent.spawn(numbers.add, number) for number in range(20)], raise_error=True)
    gevent.spawn_later(0.05, jobs.put, "job")
    with jobs.get(timeout=30) as job:
        print(len(numbers), job.value)
"""
    assert run(code) == (0, "20 b'job'\n", "")


@pytest.mark.parametrize("kind", ["service", "barrier", "queue"])
def test_a_task_that_is_cancelled_while_it_sets_its_key_leaves_none(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with coterie.aio.connect("memory:") as client:
            web, put = await client.service("web"), client._core.put

            async def put_without_answer(*arguments: Any) -> None:
                await put(*arguments)
                raise asyncio.CancelledError

            monkeypatch.setattr(client._core, "put", put_without_answer)
            calls = {
                "service": lambda: web.register("a:80"),
                "barrier": client.barrier("start", 2).wait,
                "queue": client.queue("jobs").get,
            }
            with pytest.raises(asyncio.CancelledError):
                await calls[kind]()
            async with asyncio.timeout(20):
                while await client.kv.count(f"coterie/{kind}/"):
                    await asyncio.sleep(0.001)

    asyncio.run(main())


@pytest.mark.slow
def test_a_lock_that_is_granted_to_a_cancelled_task_is_released() -> None:
    async def main() -> None:
        async with coterie.aio.connect("memory:", timeout=30) as client:
            errors = []

            async def use() -> None:
                try:
                    hold = await client._core.acquire("door", b"", 60, 30, 30)
                    assert hold is not None
                    await hold.release(30)
                except asyncio.CancelledError as error:
                    errors.append(error)  # it refers to the frames of the call

            # In some rounds the lock is granted, and the loop has not heard of it when the task is cancelled.
            for _ in range(200):
                task = asyncio.create_task(use())
                await asyncio.sleep(0)
                task.cancel()
                await task
                async with client.lock("door", ttl=60, timeout=10):
                    assert errors

    asyncio.run(main())
