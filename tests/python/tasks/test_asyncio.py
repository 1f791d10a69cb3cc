"""An event loop enqueues jobs and waits for their results, without blocking and without threads."""

import asyncio
import gc
import threading

import pytest

import coterie
from coterie.tasks import Tasks


@pytest.fixture(params=["memory", "member", "network", "local"])
def tasks(request, tmp_path, monkeypatch):
    if request.param == "memory":
        with coterie.connect("memory:") as client:
            yield Tasks("shop", client, tries=1)
        return
    if request.param == "local":
        monkeypatch.setenv("COTERIE_URL", f"local:{tmp_path}")
        with (tasks := Tasks("shop", tries=1)).client:
            yield tasks
        return
    with (
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member,
        coterie.connect(member.url) as client,
    ):
        yield Tasks("shop", member if request.param == "member" else client, tries=1)


@pytest.mark.slow
def test_many_callers_wait_in_one_loop_after_another_without_threads(tasks, monkeypatch):
    divide = tasks.task(divmod)

    async def main():
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", lambda _: pytest.fail("a thread was started"))
            jobs = await asyncio.gather(*(divide.aenqueue(number, 3) for number in range(20)))
            results = asyncio.gather(*(job.aresult(timeout=60) for job in jobs))
            with pytest.raises(TimeoutError, match="still waiting"):
                await jobs[0].aresult(timeout=0.05)
        await tasks.adrain()
        return await results

    for _ in range(2):
        assert asyncio.run(main()) == [divmod(number, 3) for number in range(20)]
        gc.collect()
    assert divide.enqueue(1, 1).status() == "waiting"


def test_options_errors_and_cancellation_are_those_of_the_blocking_calls():
    async def main(tasks):
        divide = tasks.task(divmod)
        with pytest.raises(TypeError, match="cannot be enqueued"):
            await divide.aenqueue(1)
        job, same = [await divide.options(key="k", delay=60).aenqueue(1, 0) for _ in range(2)]
        assert job.id == same.id
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(job.aresult(), 0.01)
        await tasks.adrain()
        with pytest.raises(coterie.TaskError, match="ZeroDivisionError"):
            await job.aresult()

    with coterie.connect("memory:") as client:
        asyncio.run(main(Tasks("shop", client)))


def test_a_wait_ends_when_the_client_closes():
    async def main(client):
        job = await Tasks("shop", client).task(abs).aenqueue(1)
        asyncio.get_running_loop().call_later(0.05, client.close)
        with pytest.raises(coterie.exceptions.StoppedError):
            await job.aresult(timeout=60)

    asyncio.run(main(coterie.connect("memory:")))


@pytest.mark.slow
def test_a_backlog_leaves_the_reserve_free(tmp_path):
    async def fill(task):
        for _ in range(100):
            await task.aenqueue("x" * 20_000)

    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=1_000_000) as member:
        with pytest.raises(coterie.exceptions.QuotaError, match="nearly full"):
            asyncio.run(fill(Tasks("shop", member).task(len)))
        member.kv.put("other", "x" * 20_000)


@pytest.mark.slow
def test_a_job_enqueues_through_a_worker_whose_client_is_in_memory():
    with coterie.connect("memory:") as client:
        tasks = Tasks("shop", client)
        child = tasks.task(abs)

        @tasks.task
        async def parent():
            return (await child.aenqueue(-1)).id

        job = parent.enqueue()
        tasks.work(concurrency=1, burst=True)
        assert tasks.job(job.result(timeout=0)).result(timeout=0) == 1
