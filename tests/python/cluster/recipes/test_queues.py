"""Queues deliver what they accept: after delays, cancellations and shutdowns, and from a full store."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import queue
import signal
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import coterie
import coterie.aio
from coterie._cluster.recipes import local_copies
from coterie._cluster.recipes.queues.consumers_async import QueueConsumer
from coterie._cluster.recipes.queues.items import ItemState
from coterie._cluster.recipes.queues.messages import Settle, Take
from coterie.client import Client, WorkItem
from support.cluster.queue_keys import queue_key
from support.cluster.runners import any_runner_fixture, run_in_client  # noqa: F401 - a fixture
from support.programs import client_program
from support.waiting import eventually

from .stored_items import send

Connect = Callable[[], Client]


def take(jobs: Any, timeout: float | None = 30) -> tuple[bytes, int]:
    with jobs.get(timeout=timeout) as job:
        return job.value, job.tries


@pytest.mark.usefixtures("any_runner")
def test_waiting_consumers_wake_for_delayed_items(connect: Connect) -> None:
    jobs, producer = connect().queue("jobs"), connect().queue("jobs")
    with ThreadPoolExecutor(3) as threads, jobs:
        results = [threads.submit(take, jobs, None) for _ in range(3)]
        eventually(lambda: len(jobs._consumer.watch.changed._waiters) == 3)  # type: ignore[attr-defined]
        for delay in (1e300, 0.2, 0.1, 0.1):
            producer.put(str(delay), delay=delay)
        assert sorted(each.result(30)[0] for each in results) == [b"0.1", b"0.1", b"0.2"]


@pytest.mark.slow
@pytest.mark.usefixtures("any_runner")
def test_a_poll_sees_the_puts_of_its_own_client(cluster: coterie.Cluster) -> None:
    name = str(uuid.uuid4())
    with cluster.connect(timeout=30) as client:
        for number in range(60):
            client.queue(name, tries=5 + number % 2).put(str(number))
            assert take(client.queue(name), 0) == (str(number).encode(), 1)


@pytest.mark.parametrize("closes", [False, True])
def test_a_get_that_is_cancelled_while_it_claims_from_a_copy_strands_nothing_and_is_no_try(
    closes: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_in_client(monkeypatch)

    async def main(url: str) -> None:
        async with (
            coterie.aio.connect(url, timeout=30) as web,
            coterie.aio.connect(url, timeout=30) as worker,
        ):
            await worker.queue("jobs").put("job")
            transaction, jobs = web._core.transaction, web.queue("jobs")

            async def without_answer(*arguments: Any) -> Any:
                if all(step[0] == "get" for step in arguments[1]):
                    return await transaction(*arguments)
                web._core.transaction = transaction  # type: ignore[attr-defined]
                await transaction(*arguments)
                raise asyncio.CancelledError

            web._core.transaction = without_answer  # type: ignore[attr-defined]
            with pytest.raises(asyncio.CancelledError):
                await jobs.get()
            if closes:
                await web.close()
            async with await worker.queue("jobs").get(timeout=30) as job:
                assert job.tries == 1

    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member:
        asyncio.run(main(member.url))


def test_an_item_whose_end_gets_no_answer_is_ended_later(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unavailable(*_: object) -> None:
        monkeypatch.undo()
        raise coterie.UnavailableError("no quorum")

    jobs = connect().queue("jobs")
    jobs.put("job")
    job = jobs.get(timeout=30)
    monkeypatch.setattr(jobs._consumer, "finish", unavailable)
    with pytest.raises(coterie.UnavailableError), job:
        pass
    eventually(lambda: jobs.qsize() == 0)


@pytest.mark.slow
@pytest.mark.usefixtures("any_runner")
def test_several_consumers_drain_a_full_store_and_get_each_item_once(tmp_path: Path) -> None:
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=600_000) as member:
        values = list[bytes]()
        with contextlib.suppress(coterie.QuotaError):
            while True:
                member.queue("jobs").put(value := str(len(values)).encode().ljust(10_000))
                values.append(value)

        def drain(_: int) -> list[bytes]:
            done = []
            with coterie.connect(member.url, timeout=30) as client, contextlib.suppress(queue.Empty):
                jobs = client.queue("jobs", ttl=600)
                while True:
                    job = jobs.get(timeout=0)
                    if job.tries == 1 and int(job.value) % 5 == 0:
                        job.give_back()
                    else:
                        job.done()
                        done.append(job.value)
            return done

        with ThreadPoolExecutor(3) as threads:
            assert sorted(value for done in threads.map(drain, range(3)) for value in done) == sorted(values)
        assert member.kv.count("coterie/queue/") == 0


@pytest.mark.usefixtures("any_runner")
def test_an_item_whose_consumer_dies_in_a_full_store_comes_again(tmp_path: Path) -> None:
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=100_000) as member:
        member.queue("jobs").put("job")
        with pytest.raises(coterie.QuotaError):
            member.kv["much"] = bytes(200_000)
        with coterie.connect(member.url, timeout=30) as client:
            job = client.queue("jobs", ttl=0.2).get(timeout=0)
            client._core.close()  # without giving the item back
        assert take(member.queue("jobs", ttl=0.2))[0] == job.value


@pytest.mark.slow
@pytest.mark.usefixtures("any_runner")
def test_each_item_that_put_accepts_can_be_delivered(connect: Connect) -> None:
    client = connect()
    jobs, size = client.queue("jobs", tries=2), 3 << 19
    while True:
        try:
            jobs.put(bytes(size), key="large")
            break
        except coterie.RequestError as error:
            assert "too large" in str(error)  # noqa: PT017 - most attempts raise
            size -= 50
    for _ in range(2):
        jobs.get(timeout=30).give_back()
    assert (jobs.retry_failures(), len(take(jobs)[0])) == (1, size)
    # As 0.3.0 accepted it: a request with the name of a consumer would be too large.
    head = json.dumps({"priority": 0, "due": 0.0, "tries": 0, "consumer": ""}).encode() + b"\n"
    client.kv[f"coterie/queue/jobs/live/item/{uuid.uuid4().hex}"] = head + bytes((3 << 19) - 200)
    assert len(take(client.queue("jobs", ttl=0.2))[0]) == (3 << 19) - 200


@pytest.mark.usefixtures("any_runner")
def test_the_pause_between_tries_grows(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    now = [1000.0]
    monkeypatch.setattr(time, "time", lambda: now[0])
    jobs = connect().queue("jobs", tries=6)
    jobs.put("job")
    for pause in (0, 0, 2, 8, 30):
        with pytest.raises(ConnectionError), jobs.get(timeout=0):
            raise ConnectionError
        if pause:
            now[0] += pause - 0.5
            with pytest.raises(queue.Empty):
                jobs.get(timeout=0)
            now[0] += 0.5
    assert take(jobs, 0) == (b"job", 6)
    jobs = connect().queue("jobs", retry_delays=[5])
    jobs.put("job")
    for delay, pause in ((None, 5), (None, 5), (1, 1)):
        jobs.get(timeout=0).give_back(delay=delay)
        with pytest.raises(queue.Empty):
            jobs.get(timeout=0)
        now[0] += pause
    assert take(jobs, 0) == (b"job", 4)
    for wrong in (5, [-1], ["soon"]):
        with pytest.raises(coterie.ConfigError, match="retry_delays"):
            connect().queue("jobs", retry_delays=wrong)  # type: ignore[arg-type]


@pytest.mark.usefixtures("any_runner")
def test_an_orderly_shutdown_uses_up_no_try(connect: Connect) -> None:
    jobs = connect().queue("jobs", tries=1)
    jobs.put("job")
    for kind in (KeyboardInterrupt, SystemExit, asyncio.CancelledError):
        with pytest.raises(kind), jobs.get(timeout=30):
            raise kind
    for status in (0, 130, 143):
        with pytest.raises(SystemExit), jobs.get(timeout=30):
            raise SystemExit(status)
    with connect() as client:
        job = client.queue("jobs", tries=1).get(timeout=30)
    assert take(jobs) == (job.value, 1)


@pytest.mark.usefixtures("any_runner")
def test_an_item_that_has_failed_is_revived_with_its_key(connect: Connect) -> None:
    jobs = connect().queue("jobs", tries=2)
    jobs.put("first", key="user/7", priority=-1)
    jobs.put("other")
    for failures in ([], [(b"first", "why")]):
        jobs.get(timeout=0).give_back(reason="why")
        assert jobs.failure_reasons() == failures
    assert jobs.retry_failures() == 1
    jobs.put("second", key="user/7")
    assert [take(jobs, 0), take(jobs, 0), jobs.qsize()] == [(b"first", 1), (b"other", 1), 0]


@pytest.mark.usefixtures("any_runner")
def test_items_with_the_same_key_wait_only_once(connect: Connect) -> None:
    rivals = [connect().queue("jobs") for _ in range(8)]
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda jobs: jobs.put("index", key="page/1"), rivals))
    jobs = rivals[0]
    jobs.put("other", key="page/10")
    assert jobs.qsize() == 2
    with jobs.get(timeout=0):
        for value in ("again", "not this"):
            jobs.put(value, key="page/1")
    assert [take(jobs, 0)[0], take(jobs, 0)[0], jobs.qsize()] == [b"other", b"again", 0]


@pytest.mark.parametrize(
    ("tries", "is_earlier_release", "expected"),
    [(2, False, [(b"first", 2)]), (1, False, [(b"second", 1)]), (2, True, [(b"first", 2), (b"second", 1)])],
)
@pytest.mark.usefixtures("any_runner")
def test_the_item_of_a_dead_consumer_keeps_its_key_if_it_gets_another_try(
    connect: Connect,
    tries: int,
    is_earlier_release: bool,
    expected: list[tuple[bytes, int]],
) -> None:
    client = connect()
    producer, dying = client.queue("jobs", tries=9), connect().queue("jobs", tries=tries)
    producer.put("first", key="page/1")
    if is_earlier_release:  # whose ids have no limit of tries
        client.kv[key := queue_key("jobs", "live/consumer/earlier")] = ""
        assert send(client, Settle(take=Take("earlier", 1, tries, 0))).offer.taken
        client.kv.delete(key)
    else:
        # All that the cluster sees of a death.
        dying.get(timeout=30)._state = ItemState.ENDED
        assert dying._consumer.lease._lease is not None
        dying._consumer.lease._lease.release()
    producer.put("second", key="page/1")
    heir = connect().queue("jobs", tries=tries)
    assert [take(heir) for _ in expected] == expected
    assert heir.qsize() == 0


@pytest.mark.usefixtures("any_runner")
def test_a_closed_queue_finishes_its_items_and_leaves_nothing(connect: Connect) -> None:
    client, before = connect(), set(threading.enumerate())
    jobs = client.queue("jobs")
    jobs.put("job")
    with jobs.get(timeout=30), ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(jobs.get)
        jobs.close()
        with pytest.raises(coterie.StoppedError, match="is closed"):
            waiting.result(30)
    assert client.status().keys == 0
    eventually(lambda: set(threading.enumerate()) <= before)
    client.queue("jobs").put("next")
    assert take(client.queue("jobs")) == (b"next", 1)


@pytest.mark.parametrize("last_step", ["close", "done"])
@pytest.mark.usefixtures("any_runner")
def test_a_queue_that_closes_does_not_give_back_the_item_that_get_is_returning(
    last_step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with coterie.connect("memory:") as client, ThreadPoolExecutor(1) as threads:
        jobs = client.queue("jobs")
        for _ in range(2):
            jobs.put("job")
        earlier = jobs.get()
        consumer = jobs._consumer
        add, settle = consumer.in_progress.add, consumer._await_requests
        is_taken, is_settling = threading.Event(), threading.Event()

        def add_late(claims, holder):
            if claims:
                is_taken.set()
                assert is_settling.wait(30)
            add(claims, holder)

        def report_and_settle():
            is_settling.set()
            settle()

        monkeypatch.setattr(consumer.in_progress, "add", add_late)
        monkeypatch.setattr(consumer, "_await_requests", report_and_settle)
        getting = threads.submit(jobs.get)
        assert is_taken.wait(30)
        for step in (earlier.done, jobs.close) if last_step == "close" else (jobs.close, earlier.done):
            step()
        with getting.result(30):
            assert client.queue("jobs").counts() == {"waiting": 0, "running": 1, "failed": 0}
        assert client.queue("jobs").qsize() == 0


@pytest.mark.usefixtures("any_runner")
def test_an_item_that_a_closing_client_gave_back_is_not_reported_as_lost() -> None:
    async def finish_while_closing(steps: int) -> None:
        async with coterie.aio.connect("memory:") as client:
            jobs = client.queue("jobs")
            for _ in range(2):
                await jobs.put("job")
            first, second = await jobs.get(), await jobs.get()
            closing = asyncio.create_task(client.close())
            for _ in range(steps):
                await asyncio.sleep(0)
            for job in (first, second):
                with contextlib.suppress(coterie.StoppedError, coterie.UnknownOutcomeError):
                    await job.done()
            await closing

    for steps in range(12):
        asyncio.run(finish_while_closing(steps))


@pytest.mark.slow
@pytest.mark.usefixtures("any_runner")
def test_queues_that_nobody_refers_to_leave_nothing(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_copies, "LINGER", 0.05)
    client, before = connect(), set(threading.enumerate())
    for number in range(10):
        client.queue(f"reply-{number}").put("answer")
        take(client.queue(f"reply-{number}"))
    gc.collect()
    eventually(lambda: set(threading.enumerate()) <= before and client.status().keys == 0)


def test_the_work_for_an_item_does_not_grow_with_the_waiting_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    looks, ask = [0], QueueConsumer._request

    def counted(*arguments: Any) -> Any:
        looks[0] += 1
        return ask(*arguments)

    async def main() -> None:
        async with coterie.aio.connect("memory:", timeout=30) as client:
            jobs, done = client.queue("jobs"), asyncio.Queue[None]()

            async def work() -> None:
                while True:
                    async with await jobs.get():
                        done.put_nowait(None)

            workers = [asyncio.create_task(work()) for _ in range(500)]
            while len(jobs._consumer.watch.changed._waiting) < 500:
                await asyncio.sleep(0.001)
            monkeypatch.setattr(QueueConsumer, "_request", counted)
            for number in range(20):
                await jobs.put("job", delay=number % 2 / 100)
                await done.get()
            assert looks[0] < 20 * 25
            for worker in workers:
                worker.cancel()
            await asyncio.wait(workers)

    asyncio.run(main())


def test_a_waiting_get_outlasts_an_outage_but_not_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    with coterie.connect("memory:", timeout=30) as client:
        jobs, errors = client.queue("jobs"), [coterie.UnavailableError("no quorum") for _ in range(3)]
        claim = jobs._consumer.machine.send

        def claim_after_outage(*arguments: Any) -> Any:
            if errors:
                raise errors.pop()
            return claim(*arguments)

        monkeypatch.setattr(jobs._consumer.machine, "send", claim_after_outage)
        jobs.put("job")
        with pytest.raises(coterie.UnavailableError):
            jobs.get(timeout=0)
        with jobs.get(timeout=30) as job:
            assert (job.value, job.tries, errors) == (b"job", 1, [])


def test_the_next_get_completes_a_give_back_that_has_failed(connect, monkeypatch):
    def fail(*_):
        raise coterie.UnavailableError("a planted outage")

    jobs = connect().queue("jobs")
    jobs.put("mail")
    job = jobs.get()
    with monkeypatch.context() as patch, pytest.raises(coterie.UnavailableError):  # noqa: PT012 - the patch is part of it
        patch.setattr(jobs._consumer, "finish", fail)
        job.give_back()
    with jobs.get(timeout=30) as again:
        assert (again.value, again.tries) == (job.value, 2)


def test_a_job_that_awaits_a_cancelled_task_has_failed():
    async def main():
        async with coterie.aio.connect("memory:", timeout=30) as client:
            jobs = client.queue("jobs", tries=1)
            await jobs.put("mail")
            with contextlib.suppress(asyncio.CancelledError):
                async with await jobs.get():
                    (heartbeat := asyncio.create_task(asyncio.sleep(60))).cancel()
                    await heartbeat
            return await jobs.failures()

    assert asyncio.run(main()) == [b"mail"]


@pytest.mark.parametrize("is_caught", [False, True])
def test_the_end_of_a_block_completes_a_postponement_that_has_failed(connect, monkeypatch, is_caught):
    def fail(*_):
        monkeypatch.undo()
        raise coterie.UnavailableError("a planted outage")

    jobs = connect().queue("jobs", tries=1)
    jobs.put("mail")
    with contextlib.suppress(coterie.UnavailableError), jobs.get() as job:
        monkeypatch.setattr(jobs._consumer, "finish", fail)
        with contextlib.suppress(*[coterie.UnavailableError] * is_caught):
            job.postpone(600)
    assert jobs.counts() == {"waiting": 1, "running": 0, "failed": 0}


def test_one_consumer_gets_items_in_order(connect: Connect) -> None:
    jobs, producer = connect().queue("jobs"), connect().queue("jobs")
    producer.put("late", delay=0.3)
    for number in range(5):
        producer.put(str(number), priority=0 if number < 4 else -1)
    assert [take(jobs)[0] for _ in range(5)] == [b"4", b"0", b"1", b"2", b"3"]
    with pytest.raises(queue.Empty):
        jobs.get(timeout=0)
    assert jobs.qsize() == 1
    assert take(jobs)[0] == b"late"
    assert jobs.qsize() == 0


@pytest.mark.usefixtures("any_runner")
def test_an_item_whose_block_fails_comes_again_and_then_is_a_failure(connect: Connect) -> None:
    jobs = connect().queue("jobs", tries=3)
    jobs.put("poison")
    jobs.put("fine")
    for tries in (1, 2, 3):
        job = jobs.get(timeout=5)
        assert (job.value, job.tries) == (b"poison", tries)
        with pytest.raises(ZeroDivisionError), job:
            _ = 1 / 0
    assert take(jobs)[0] == b"fine"
    assert jobs.failures() == [b"poison"]
    assert jobs.retry_failures() == 1
    assert jobs.failures() == []
    assert take(jobs)[0] == b"poison"


def test_an_item_that_is_taken_without_with_comes_again(connect: Connect, caplog) -> None:
    jobs = connect().queue("jobs")
    jobs.put("job")
    job = jobs.get(timeout=5)
    with pytest.warns(ResourceWarning, match="neither done nor given back"):
        del job
    assert "an item of 'jobs' was neither done nor given back" in caplog.text
    with connect().queue("jobs").get(timeout=5) as job:
        assert job.tries == 2
    with pytest.raises(TypeError, match="not dict"):
        jobs.put({"to": "ann"})


def test_an_item_can_be_ended_once_and_inside_its_block(connect: Connect) -> None:
    jobs = connect().queue("jobs")
    jobs.put("a")
    with jobs.get(timeout=5) as job:
        job.give_back()
    with jobs.get(timeout=5) as job:
        assert job.tries == 2
        job.done()
    assert jobs.qsize() == 0
    for again in (job.done, job.give_back, job.__enter__):
        with pytest.raises(coterie.RequestError, match="was already done or given back"):
            again()


@pytest.mark.slow
@pytest.mark.usefixtures("any_runner")
def test_each_item_goes_to_one_of_many_consumers(connect: Connect) -> None:
    queues = [connect().queue("jobs") for _ in range(8)]
    with ThreadPoolExecutor(16) as threads:
        taken = [
            threads.submit(lambda jobs: [take(jobs)[0] for _ in range(25)], queues[n % 8]) for n in range(16)
        ]
        for number in range(400):
            queues[number % 3].put(str(number))
        values = [value for each in taken for value in each.result()]
    assert sorted(values) == sorted(str(number).encode() for number in range(400))


@pytest.mark.usefixtures("any_runner")
def test_a_consumer_that_was_cut_off_too_long_learns_that_its_item_went_to_another(connect: Connect) -> None:
    client = connect()
    slow, quick = client.queue("jobs"), connect().queue("jobs")
    slow.put("job")
    job: WorkItem = slow.get()
    [consumer] = [entry.key for entry in client.kv.range("coterie/queue/jobs/live/consumer/")]
    client.kv.delete(consumer)  # what the members do when the lease of the consumer ends
    assert take(quick)[0] == b"job"
    with pytest.raises(coterie.LockLostError, match="went to another consumer"):
        job.done()
    slow.put("next")
    assert take(slow)[0] == b"next"


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_no_item_is_lost_when_consumers_are_killed_and_stopped(cluster: coterie.Cluster, name: str) -> None:
    code = f"""
        jobs = client.queue({name!r}, tries=100, ttl=1)
        print("ready")
        while True:
            with jobs.get() as job:
                client.kv.put({name!r} + "/done/" + job.value.decode(), "")
    """
    with cluster.connect(timeout=20) as client:
        jobs = client.queue(name)
        for number in range(400):
            jobs.put(str(number))
        with contextlib.ExitStack() as stack:
            consumers = [stack.enter_context(client_program(cluster, code)) for _ in range(3)]
            for number in range(4):
                time.sleep(0.2)
                victim = consumers.pop(0)
                victim.send_signal(signal.SIGKILL if number % 2 else signal.SIGSTOP)
                consumers.append(stack.enter_context(client_program(cluster, code)))
            eventually(lambda: jobs.qsize() == 0)
        assert client.kv.count(f"{name}/done/") == 400


@pytest.mark.usefixtures("any_runner")
def test_a_consumer_that_is_interrupted_before_its_answer_can_still_take_the_item(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*arguments: Any) -> None:
        patch.undo()
        assert ask(*arguments)[0].offer.taken
        raise KeyboardInterrupt

    jobs = connect().queue("jobs", tries=1)
    ask = jobs._consumer.machine.send
    jobs.put("job")
    with monkeypatch.context() as patch:
        patch.setattr(jobs._consumer.machine, "send", interrupt)
        with pytest.raises(KeyboardInterrupt):
            jobs.get(timeout=5)
    assert take(jobs)[0] == b"job"
