"""A consumer that starts in a full store gets no lease, and still keeps its items."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import coterie
import coterie.aio
from coterie._cluster.recipes.queues.machines_sync import QueueMachine
from coterie._cluster.recipes.queues.messages import Renewed
from coterie.tasks import Tasks
from support.cluster.quota import fill_store, make_room
from support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.slow

TTL = 1.5
LONGER = 2.5


@pytest.fixture
def member(tmp_path: Path) -> Iterator[coterie.Member]:
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=200_000) as member:
        yield member


@pytest.mark.parametrize("ending", ["done", "give back", "close", "room", "lost answers"])
def test_a_living_consumer_keeps_its_item(member: coterie.Member, monkeypatch, ending: str) -> None:
    def lose_the_answers_to_renewals(machine: QueueMachine, action: Any, *args: Any) -> Any:
        answer = send(machine, action, *args)
        if any(isinstance(end.outcome, Renewed) for end in getattr(action, "ends", ())):
            raise coterie.UnknownOutcomeError("no answer")
        return answer

    send = QueueMachine.send
    if ending == "lost answers":
        monkeypatch.setattr(QueueMachine, "send", lose_the_answers_to_renewals)
    (rival := member.queue("jobs")).put("job")
    fill_store(member.kv)
    with coterie.connect(member.url, timeout=TIMEOUT) as client:
        job = client.queue("jobs", ttl=TTL).get(timeout=0)
        with pytest.raises(queue.Empty):
            rival.get(timeout=LONGER)
        if ending == "room":
            make_room(member)
            eventually(lambda: rival.counts()["running"] == 1)
        if ending == "give back":
            job.give_back()
        elif ending != "close":
            job.done()
    if ending in {"give back", "close"}:
        with rival.get(timeout=0) as again:
            assert again.tries == (1 if ending == "close" else 2)
    assert rival.qsize() == 0


def test_an_event_loop_keeps_its_item(member: coterie.Member) -> None:
    async def main() -> None:
        async with coterie.aio.connect(member.url, timeout=TIMEOUT) as client:
            jobs = client.queue("jobs", ttl=TTL)
            async with await jobs.get(timeout=0):
                with pytest.raises(queue.Empty):
                    await jobs.get(timeout=LONGER)
            assert await jobs.qsize() == 0

    member.queue("jobs").put("job")
    fill_store(member.kv)
    asyncio.run(main())


def wait_for(started: str, finished: str) -> None:
    Path(started).touch()
    eventually(Path(finished).exists)


def test_a_worker_keeps_its_job(member: coterie.Member, tmp_path_factory: pytest.TempPathFactory) -> None:
    def compete() -> None:
        eventually(started.exists)
        try:
            taken.append(member.queue("shop").get(timeout=LONGER))
        except queue.Empty:
            taken.append(None)
        finished.touch()

    started, finished = (tmp_path_factory.mktemp("job") / name for name in ("started", "finished"))
    taken = list[object]()
    with coterie.connect(member.url, timeout=TIMEOUT) as client:
        tasks = Tasks("shop", client, ttl=TTL)
        tasks.task(wait_for).enqueue(str(started), str(finished))
        fill_store(member.kv)
        (rival := threading.Thread(target=compete)).start()
        tasks.work(concurrency=1, burst=True)
        rival.join()
    assert (taken, member.queue("shop").qsize()) == ([None], 0)
