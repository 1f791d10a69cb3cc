"""Drives the recipes through random calls and faults, and compares them with a plain model.

A seed gives the steps, but not the timing of the threads. `COTERIE_MODEL_SEEDS=100` runs more seeds, and
`COTERIE_MODEL_SEED=N` the seeds from N on.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import queue
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import Any

import pytest

import coterie
import coterie.aio
from coterie._cluster.recipes.objects import definitions, histories
from coterie._cluster.recipes.queues.queues_async import WorkQueue
from coterie._cluster.recipes.queues.watches_async import QueueWatch
from support.cluster.internals import storing_calls
from support.cluster.quota import fill_store, make_room
from support.cluster.runners import any_runner_fixture  # noqa: F401 - a fixture

pytestmark = pytest.mark.ci

FIRST = int(os.environ.get("COTERIE_MODEL_SEED") or 0)
SEEDS = range(FIRST, FIRST + int(os.environ.get("COTERIE_MODEL_SEEDS") or 1))
STEPS, TRIES, QUOTA = 120, 3, 1_400_000

# The releases differ in a constant, an attribute and a method. The entry of a call shows which one has applied it.
LEDGER = """
FEE = {release}
class Ledger:
    def __init__(self):
        self.entries = []
        {attribute}
    def book(self, number):
        self.entries.append((number, FEE))
        if number % 7 == 0:
            raise ValueError(number)
        return self.entries
    def method_{release}(self): pass
"""


def ledger_of(release: int) -> Any:
    scope: dict[str, Any] = {"__name__": "shop"}
    exec(LEDGER.format(release=release, attribute="self.notes = []" * (release == 2)), scope)
    return scope["Ledger"]


@dataclass
class Item:
    """An item of the queue, in the model."""

    key: str | None
    tries: int = 0
    is_taken: bool = False


@dataclass
class Process:
    """A client with all recipes open."""

    client: coterie.aio.Client
    release: int
    address: str
    ledger: Any
    mirror: Any
    service: Any
    jobs: WorkQueue
    taken: list[coterie.aio.WorkItem] = field(default_factory=list)


class Run:
    """One run: the cluster, the processes, and the model."""

    def __init__(self, seed: int, directory: Path, delay_timeout: float = 30) -> None:
        self.random, self.delay_timeout, self.numbers = random.Random(seed), delay_timeout, itertools.count(1)
        self.start_member = lambda: coterie.Member("a", listen="127.0.0.1:0", data_dir=directory, quota=QUOTA)
        self.member, self.processes = self.start_member(), list[Process]()
        self.entries, self.sum, self.keys = list[tuple[int, int]](), 0, dict[str, bytes]()
        self.items, self.failures, self.computed = dict[bytes, Item](), list[bytes](), set[int]()

    async def run(self) -> None:
        steps = [self.book] * 4 + [self.put, self.take, self.end] * 4
        steps += [
            self.cancel_book,
            self.cancel_get,
            self.delay,
            self.add,
            self.set_key,
            self.compute,
            self.meet,
        ]
        steps += [self.deploy, self.deploy, self.kill, self.compact, self.fill]
        try:
            for release in (0, 0, 1):
                await self.start(release)
            await self.compare()
            for number in range(STEPS):
                step = self.restart if number == STEPS // 2 else self.random.choice(steps)
                print(number, step.__name__)  # noqa: T201 - shown if the test fails
                await step(self.random.choice(self.processes))
                await self.compare()
            await self.drain(self.processes[0])
        finally:
            for process in self.processes:
                await process.client.close()
            self.member.close()

    async def until(self, what: str, holds: Callable[[], Any], seconds: float = 30) -> None:
        end = asyncio.get_running_loop().time() + seconds
        while not holds():
            assert asyncio.get_running_loop().time() < end, what
            await asyncio.sleep(0.001)

    async def compare(self) -> None:
        def held() -> int:
            entries = self.member.kv.range("coterie/queue/jobs/live/item/")
            assert sorted(entry.value.partition(b"\n")[2] for entry in entries) == sorted(self.items)
            return sum(
                b'"consumer": ""' not in entry.value and self.is_alive(entry.value) for entry in entries
            )

        await self.until(
            "an item is stranded", lambda: held() == sum(len(each.taken) for each in self.processes)
        )
        process, addresses = self.random.choice(self.processes), {each.address for each in self.processes}
        assert sorted(await process.jobs.failures()) == sorted(self.failures)
        assert await (await process.client.counter("hits")).value == self.sum
        await self.until("a mirror differs", lambda: process.mirror.copy() == self.keys)
        await self.until("a service differs", lambda: set(process.service) == addresses)
        assert await process.ledger.entries == self.entries, "the effect of a call has changed"

    def is_alive(self, record: bytes) -> bool:
        consumers = self.member.kv.range("coterie/queue/jobs/live/consumer/")
        return any(entry.key.rpartition(b"/")[2] in record for entry in consumers)

    async def cancel(self, process: Process, call: Awaitable[Any]) -> Any:
        """Cancel a call after some turns of the event loop; return its result if that was too late."""
        task = asyncio.ensure_future(call)
        for _ in range(self.random.choice([1, 2, 3, 30, 300])):
            await asyncio.sleep(0)
        task.cancel()
        [result] = await asyncio.gather(task, return_exceptions=True)
        assert not isinstance(result, coterie.CoterieError)
        await process.client.kv.put("barrier", "")  # behind what the call has sent
        return result

    # Processes and the cluster

    async def start(self, release: int) -> None:
        client, address = coterie.aio.connect(self.member.url, timeout=60), f"host-{next(self.numbers)}"
        ledger, service = (
            await client.object("ledger", ledger_of(release)),
            await client.service("web", ttl=600),
        )
        jobs = client.queue("jobs", tries=TRIES, ttl=600, retry_delays=[0])
        self.processes.append(
            Process(client, release, address, ledger, await client.mirror("keys/"), service, jobs)
        )
        await service.register(address)

    async def stop(self, process: Process) -> None:
        await process.client.close()
        self.processes.remove(process)
        for job in process.taken:
            self.items[job.value].tries -= 1
            self.items[job.value].is_taken = False

    async def deploy(self, process: Process) -> None:
        await self.stop(process)
        await self.start(self.random.randrange(3))

    async def kill(self, process: Process) -> None:
        for job in [*process.taken]:
            # The next consumer, whichever that is, would move it to the failures, or keep its last try apart.
            if job.tries >= TRIES - 1:
                await self.finish(process, job, ValueError())
        await process.client._core.close()
        self.processes.remove(process)
        for job in process.taken:
            self.items[job.value].is_taken = False
        await self.start(process.release)  # as a supervisor does

    async def restart(self, _process: Process) -> None:
        """Stop everything, and begin again with another release."""
        for process in [*self.processes]:
            await self.stop(process)
        self.member.close()
        self.member, release = self.start_member(), self.random.randrange(3)
        for _ in range(3):
            await self.start(release)

    async def compact(self, process: Process) -> None:
        await process.client.compact(await process.client.kv.put("barrier", ""))

    async def fill(self, process: Process) -> None:
        """Fill the store. Nothing can be added, but items can be done."""
        await self.until(
            "calls are not saved",
            lambda: (
                not any(each.ledger._follower.log.snapshots.has_unsaved_calls() for each in self.processes)
            ),
        )
        await self.compact(process)  # or the member would make room by discarding history
        await asyncio.to_thread(fill_store, self.member.kv)
        for call in (
            process.jobs.put("refused"),
            process.ledger.book(1),
            (await process.client.counter("hits")).add(),
        ):
            with pytest.raises(coterie.QuotaError):
                await call
        if job := await self.take(process):
            await self.finish(process, job, None)
        await asyncio.to_thread(make_room, self.member)

    # The object, and the small recipes

    async def book(self, process: Process) -> None:
        self.entries.append((number := next(self.numbers), process.release))
        with pytest.raises(ValueError, match=str(number)) if number % 7 == 0 else contextlib.nullcontext():
            assert await process.ledger.book(number) == self.entries, "the effect of a call has changed"

    async def cancel_book(self, process: Process) -> None:
        entry = next(self.numbers), process.release
        is_cancelled = isinstance(
            await self.cancel(process, process.ledger.book(entry[0])), asyncio.CancelledError
        )
        with contextlib.suppress(ValueError):
            await process.ledger.book(number := next(self.numbers))
        self.entries += [entry] * (entry in await process.ledger.entries or not is_cancelled) + [
            (number, process.release)
        ]

    async def add(self, process: Process) -> None:
        hits = await process.client.counter("hits")
        result, total = await self.cancel(process, hits.add(10)), await hits.add(1)
        assert total - self.sum in ((1, 11) if isinstance(result, asyncio.CancelledError) else (11,))
        self.sum = total

    async def set_key(self, process: Process) -> None:
        name = self.random.choice("abc")
        self.keys[name] = str(next(self.numbers)).encode()
        await process.client.kv.put(f"keys/{name}", self.keys[name])

    async def compute(self, process: Process) -> None:
        async def double(number: int, computed: set[int]) -> int:
            assert number not in computed
            computed.add(number)
            return 2 * number

        number = self.random.randrange(3)
        cached = process.client.cached("double", ttl=3600, ignore=["computed"])(double)
        assert await cached(number, self.computed) == 2 * number

    async def meet(self, _process: Process) -> None:
        waits = [
            each.client.barrier("start", len(self.processes), ttl=600).wait(timeout=60)
            for each in self.processes
        ]
        assert sorted(await asyncio.gather(*waits)) == [*range(len(self.processes))]

    # The queue

    async def put(self, process: Process) -> None:
        value, key = str(next(self.numbers)).encode(), self.random.choice([None, None, "a", "b"])
        # A killed consumer's name stays in its items, so they do not count as waiting: use no such key.
        if any(item.key == key and item.tries and not item.is_taken for item in self.items.values()):
            key = None
        await process.jobs.put(value, priority=self.random.randrange(2), key=key)
        if key is None or not any(item.key == key and not item.is_taken for item in self.items.values()):
            self.items[value] = Item(key)
            if self.random.random() < 0.3:
                self.note(process, await process.jobs.get(timeout=0))

    def note(self, process: Process, job: coterie.aio.WorkItem) -> coterie.aio.WorkItem:
        process.taken.append(job)
        item = self.items[job.value]
        assert (item.is_taken, item.tries + 1) == (False, job.tries)
        item.is_taken, item.tries = True, job.tries
        return job

    async def take(self, process: Process) -> coterie.aio.WorkItem | None:
        if all(item.is_taken for item in self.items.values()):
            with pytest.raises(queue.Empty):
                await process.jobs.get(timeout=0)
            return None
        return await self.receive(process, asyncio.create_task(process.jobs.get()))

    async def receive(
        self, process: Process, getting: asyncio.Task[Any], seconds: float = 30
    ) -> coterie.aio.WorkItem:
        try:
            await self.until("a waiting consumer gets no item", getting.done, seconds)
        finally:
            getting.cancel()
        return self.note(process, getting.result())

    async def cancel_get(self, process: Process) -> None:
        if isinstance(job := await self.cancel(process, process.jobs.get()), coterie.aio.WorkItem):
            self.note(process, job)

    async def delay(self, process: Process) -> None:
        await self.drain(process)
        getting, value = asyncio.create_task(process.jobs.get()), str(next(self.numbers)).encode()
        await self.until("the consumer does not wait", lambda: process.jobs._consumer.watch.changed._waiting)
        await self.random.choice(self.processes).jobs.put(value, delay=0.1)
        self.items[value] = Item(None)
        await self.receive(process, getting, self.delay_timeout)

    async def drain(self, process: Process) -> None:
        while job := await self.take(process):
            await self.finish(process, job, None)

    async def end(self, process: Process) -> None:
        if process.taken:
            # Nothing cancels this task, so a `CancelledError` is a failure of the job, and not a shutdown.
            error = self.random.choice([None, ValueError(), asyncio.CancelledError(), SystemExit()])
            await self.finish(process, self.random.choice(process.taken), error)

    async def finish(self, process: Process, job: coterie.aio.WorkItem, error: BaseException | None) -> None:
        await job.__aexit__(error and type(error), error, None)
        process.taken.remove(job)
        item = self.items[job.value]
        item.is_taken, item.tries = False, item.tries - isinstance(error, SystemExit)
        if error is None or item.tries == TRIES:
            del self.items[job.value]
            self.failures += [job.value] * (error is not None)


@pytest.mark.slow
@pytest.mark.usefixtures("any_runner")
@pytest.mark.parametrize("seed", SEEDS)
def test_the_recipes_do_what_the_model_does(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(histories, "COMMANDS_MIN", 8)
    asyncio.run(Run(seed, tmp_path).run())


def test_the_model_finds_calls_that_are_replayed_with_other_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(definitions, "fingerprint_of", lambda *_: "")
    with storing_calls(), pytest.raises(AssertionError, match="the effect of a call has changed"):
        asyncio.run(Run(0, tmp_path).run())


@pytest.mark.slow
def test_the_model_finds_a_consumer_that_sleeps_through_a_delay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sleep = QueueWatch._sleeping
    monkeypatch.setattr(QueueWatch, "_sleeping", lambda self, timeout, _due: sleep(self, timeout, inf))
    with pytest.raises(AssertionError, match="a waiting consumer gets no item"):
        asyncio.run(Run(0, tmp_path, delay_timeout=0.5).run())
