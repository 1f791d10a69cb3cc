"""Waiting until a queue is empty."""

import asyncio
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

import coterie.aio
import coterie.testing
from coterie.exceptions import StoppedError
from support.waiting import TIMEOUT


def test_waiting_running_and_delayed_items_count_and_failed_ones_do_not(backend, name):
    with coterie.connect(backend.url, timeout=TIMEOUT, **backend.settings) as client:
        mails = client.queue(name, tries=1)
        mails.join(timeout=0)
        mails.put("to: ann")
        with pytest.raises(TimeoutError, match="still has items after 0 seconds"):
            mails.join(timeout=0)
        mail = mails.get()
        with pytest.raises(TimeoutError):
            mails.join(timeout=0.02)
        mail.give_back()
        mails.join(timeout=0)
        mails.put("to: bob", delay=3600)
        with pytest.raises(TimeoutError):
            mails.join(timeout=0.02)


def test_a_producer_waits_for_retries_and_for_items_that_consumers_add(connect):
    produced = connect().queue("numbers")
    consumed = connect().queue("numbers")
    for number in range(20):
        produced.put(str(number))
    with ThreadPoolExecutor(1) as threads:
        joined = threads.submit(produced.join, timeout=TIMEOUT)
        consumed.get().give_back()
        for _ in range(19):
            consumed.get().done()
        with consumed.get():
            consumed.put("one more")
        with consumed.get():
            assert not wait([joined], timeout=0.05).done
        joined.result()


def test_closing_the_client_ends_the_wait(connect):
    client = connect()
    mails = client.queue("mails")
    mails.put("to: ann")
    with ThreadPoolExecutor(1) as threads:
        joined = threads.submit(mails.join, timeout=TIMEOUT)
        assert not wait([joined], timeout=0.05).done
        client.close()
        with pytest.raises(StoppedError):
            joined.result()


def test_tasks_wait_together_and_one_can_be_canceled():
    async def main():
        async with coterie.aio.connect("memory:") as client:
            mails = client.queue("mails")
            await mails.put("to: ann")
            canceled, *others = [asyncio.create_task(mails.join()) for _ in range(3)]
            async with await mails.get():
                with pytest.raises(TimeoutError):
                    await mails.join(timeout=0.02)
                canceled.cancel()
                assert not any(task.done() for task in others)
            await asyncio.wait_for(asyncio.gather(*others), TIMEOUT)
            assert canceled.cancelled()

    asyncio.run(main())


@pytest.mark.slow
def test_the_wait_continues_through_an_outage():
    with (
        coterie.Cluster(1) as cluster,
        cluster.connect(timeout=0.5) as client,
        ThreadPoolExecutor(1) as threads,
    ):
        with cluster.connect(timeout=TIMEOUT) as producer:
            producer.queue("mails").put("to: ann")
        joined = threads.submit(client.queue("mails").join, timeout=TIMEOUT)
        assert not wait([joined], timeout=1).done
        cluster.kill(0)
        assert not wait([joined], timeout=1.5).done
        cluster.restart(0)
        with cluster.connect(timeout=TIMEOUT) as consumer:
            consumer.queue("mails").get().done()
        joined.result()


@pytest.mark.slow
@coterie.testing.actors(faults=(), seeds=5)
def test_a_simulated_producer_waits_for_its_consumer(world):
    finished = []

    def consume():
        while True:
            with coterie.connect().queue("mails").get() as mail:
                finished.append(mail.value)

    def produce():
        mails = coterie.connect().queue("mails")
        mails.put("to: ann")
        mails.put("to: bob", delay=60)
        mails.join()
        assert finished == [b"to: ann", b"to: bob"]

    world.start(consume, daemon=True)
    world.start(produce)
    world.run()
