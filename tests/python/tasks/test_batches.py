"""`enqueue_many` keeps the order of its jobs, and says which it has stored if it fails."""

import asyncio

import pytest

import coterie
from coterie.tasks import Tasks
from coterie.tasks._store import JobStore


@pytest.fixture
def tasks():
    with coterie.connect("memory:", timeout=30) as client:
        yield Tasks("shop", client)


@pytest.mark.parametrize("options", [{}, {"line": "ann"}, {"priority": 3}])
@pytest.mark.parametrize("is_async", [False, True])
def test_the_jobs_run_in_the_order_of_their_arguments(tasks, options, is_async):
    runs = []
    note = tasks.task(lambda number: runs.append(number) or number, name="note").options(**options)
    arguments = zip(range(150))
    jobs = asyncio.run(note.aenqueue_many(arguments)) if is_async else note.enqueue_many(arguments)
    tasks.drain()
    assert runs == [job.result(0) for job in jobs] == [*range(150)]


def test_large_jobs_are_spread_over_requests_and_a_delay_holds_for_all(tasks):
    size = tasks.task(len)
    assert size.enqueue_many([]) == []
    jobs = size.options(delay=3600).enqueue_many([("x" * 1_000_000,), *[("x" * 400_000,)] * 5])
    assert tasks.counts()["len"].waits_for == {"delay": 6}
    tasks.drain()
    assert [job.result(0) for job in jobs] == [1_000_000, *[400_000] * 5]


@pytest.mark.parametrize("last", [(1, 2), (object(),), "text"])
def test_wrong_arguments_store_nothing(tasks, last):
    with pytest.raises(TypeError, match="arguments"):
        tasks.task(abs).enqueue_many([*zip(range(100)), last])
    assert not tasks.queue.qsize()


def test_one_key_for_all_jobs_is_refused(tasks):
    with pytest.raises(coterie.ConfigError, match="key="):
        tasks.task(abs).options(key="k").enqueue_many([(1,)])


def test_an_error_names_the_stored_jobs(tmp_path):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=1_200_000) as member:
        tasks = Tasks("shop", member)
        with pytest.raises(coterie.QuotaError, match=r"the first \d+ of 5000 jobs are stored") as caught:
            tasks.task(abs).enqueue_many(zip(range(5000)))
        assert (len(caught.value.stored), caught.value.uncertain) == (tasks.queue.qsize(), [])
        assert tasks.job(caught.value.stored[-1]).status() == "waiting"


def test_an_error_names_the_jobs_whose_request_got_no_answer(tasks, monkeypatch):
    enqueue = JobStore.enqueue

    def lose_the_second_answer(store, jobs):
        ids = enqueue(store, jobs)
        if store.queue.qsize() > len(jobs):
            raise coterie.UnknownOutcomeError("no answer")
        return ids

    monkeypatch.setattr(JobStore, "enqueue", lose_the_second_answer)
    with pytest.raises(coterie.UnknownOutcomeError, match="may be") as caught:
        tasks.task(abs).enqueue_many(zip(range(1100)))
    ids = caught.value.stored + caught.value.uncertain
    tasks.drain()
    assert caught.value.uncertain
    assert [tasks.job(id).result(0) for id in ids] == [*range(len(ids))]
