"""All accepted jobs end rightly in a store that they have filled, and locks work throughout."""

import contextlib
import logging
import threading
import time

import pytest

import coterie
from coterie.tasks import Fail, Tasks, current_job
from coterie.tasks._worker.periodic import PeriodicJobs
from support.cluster.quota import fill_store, make_room
from support.cluster.runners import run_in_client
from support.tasks.graphs import key_of, keys_left
from support.waiting import TIMEOUT, eventually

QUOTA = 1 << 20


@pytest.fixture
def tasks(tmp_path):
    logging.disable()
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=QUOTA, timeout=TIMEOUT) as member:
        yield Tasks("shop", member, tries=2, retry_delays=[0])
    logging.disable(logging.NOTSET)


def enqueue_until_full(enqueue):
    jobs = []
    with contextlib.suppress(coterie.QuotaError):
        while True:
            jobs.append(enqueue(len(jobs)))
    assert len(jobs) > 20
    return jobs


@contextlib.contextmanager
def using_a_lock(client):
    """Acquire a lock again and again, which must always work."""
    errors, is_over = [], threading.Event()

    def acquire():
        while not is_over.wait(0.01):
            try:
                with client.lock("nightly"):
                    pass
            except coterie.CoterieError as error:
                errors.append(error)

    thread = threading.Thread(target=acquire)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
    assert errors == []


@pytest.mark.slow
def test_a_backlog_of_chains_ends(tasks):
    ends = []
    grow = tasks.task(lambda text: text + "x" * 3000, name="grow")
    last = tasks.task(lambda number, text: ends.append((number, len(text))), name="last")
    with using_a_lock(tasks.client):
        jobs = enqueue_until_full(lambda number: last.enqueue(number, grow.enqueue(grow.enqueue("x" * 3000))))
        tasks.drain()
    assert sorted(ends) == [(number, 9000) for number in range(len(jobs))]
    assert (tasks.failures(), keys_left(tasks)) == ([], [])


@pytest.mark.slow
@pytest.mark.parametrize("runner", ["drain", pytest.param("worker", marks=pytest.mark.ci)])
def test_a_backlog_of_parents_with_many_children_ends(tasks, runner, tmp_path):
    part = tasks.task(lambda number, text: len(text), name="part")

    @tasks.task
    def join(number, parts):
        (tmp_path / f"{number} has {sum(parts)}").touch(exist_ok=False)

    @tasks.task
    def parent(number, text):
        return join.enqueue(number, part.enqueue_many((each, text[:500]) for each in range(20)))

    with using_a_lock(tasks.client):
        jobs = enqueue_until_full(lambda number: parent.enqueue(number, "x" * 20_000))
        while tasks.queue.qsize():
            tasks.drain() if runner == "drain" else tasks.work(concurrency=4, burst=True, fork=True)
    assert {path.name for path in tmp_path.glob("* has *")} == {f"{n} has 10000" for n in range(len(jobs))}
    assert (tasks.failures(), keys_left(tasks)) == ([], [])


def work_off(tasks, concurrency):
    end = time.monotonic() + 2 * TIMEOUT
    while tasks.queue.qsize():
        assert time.monotonic() < end, tasks.counts()
        tasks.work(concurrency=concurrency, processes=1, burst=True, fork=True)
    assert (tasks.failures(), keys_left(tasks)) == ([], [])


@pytest.mark.slow
@pytest.mark.ci
def test_parents_whose_results_do_not_fit_together_take_turns(tasks):
    part = tasks.task(lambda _: "x" * 3300, name="part")
    join = tasks.task(len)
    parent = tasks.task(lambda _: join.enqueue(part.enqueue_many(zip(range(10)))), name="parent")
    enqueue_until_full(lambda _: parent.enqueue("x" * 30_000))
    work_off(tasks, 16)


@pytest.mark.slow
@pytest.mark.ci
def test_a_fast_task_leaves_room_for_the_results_of_a_slow_one(tasks):
    fast = tasks.task(lambda: "x" * 8000, name="fast")
    slow = tasks.task(lambda: "x" * 8000, name="slow", rate=10, per=1)
    join = tasks.task(lambda *_: None, name="join")
    enqueue_until_full(lambda _: join.enqueue(fast.enqueue(), slow.enqueue(), "x" * 25_000))
    work_off(tasks, 2)


@pytest.mark.slow
def test_each_job_of_a_failing_backlog_gets_its_handler(tasks):
    handled = []

    @tasks.task(tries=1)
    def charge(*_):
        raise ConnectionError("<p>Service unavailable</p>" * 200)

    charge.on_failure(lambda failure: handled.append(failure.args[0]))
    with using_a_lock(tasks.client):
        jobs = enqueue_until_full(lambda number: charge.enqueue(number, "x" * 2000))
        tasks.drain()
    assert (sorted(handled), len(tasks.failures())) == ([*range(len(jobs))], len(jobs))
    tasks.queue.discard_failures()
    assert keys_left(tasks) == []


def test_a_child_without_room_costs_its_parent_no_try(tasks):
    tries = []
    child = tasks.task(len)

    @tasks.task
    def parent():
        tries.append(current_job().try_number)
        if len(tries) == 1:
            fill_store(tasks.client.kv)
        elif len(tries) == 4:
            make_room(tasks.client)
            eventually(lambda: tasks.client.status().bytes < QUOTA / 2)
        return child.enqueue("x" * 10_000)

    job = parent.enqueue()
    tasks.drain()
    assert (job.result(timeout=0), tries) == (10_000, [1] * 4)


def test_a_drain_leaves_a_job_whose_result_never_fits(tasks):
    large = tasks.task(lambda: "x" * 100_000, name="large").enqueue()
    job = tasks.task(len).enqueue(large)
    fill_store(tasks.client.kv)
    tasks.drain()
    assert (job.status(), large.status(), large.info().tries) == ("waiting", "waiting", 0)


def test_a_store_that_accepts_no_writes_starts_no_job_that_has_dependents(tasks, monkeypatch):
    run_in_client(monkeypatch)
    runs = []
    run = tasks.task(lambda name: runs.append(name) or name, name="run")
    last = run.enqueue(run.enqueue("needed"))
    run.enqueue("alone")
    fill_store(tasks.client.kv)
    tasks.drain()
    assert runs == ["alone"]
    make_room(tasks.client)
    eventually(lambda: tasks.drain() or last.status() == "done")
    assert runs == ["alone", "needed", "needed"]


def test_a_periodic_task_gets_its_job_beside_a_full_backlog(tasks):
    runs = tasks.task(lambda: None, name="clean up", every=3600)
    later = tasks.task(len).options(delay=3600)
    for size in (20_000, 100):
        with contextlib.suppress(coterie.QuotaError):
            while True:
                later.enqueue("x" * size)
    PeriodicJobs(tasks._store).enqueue_due()
    assert len(tasks.jobs(task=runs)) == 1


def test_a_job_with_one_try_fails_if_its_child_finds_no_room(tasks):
    child = tasks.task(len)
    job = tasks.task(
        lambda: fill_store(tasks.client.kv) or child.enqueue("x"), name="parent", tries=1
    ).enqueue()
    tasks.drain()
    assert (job.status(), job.info().error[:10]) == ("failed", "QuotaError")


def test_a_handler_that_found_no_room_runs_when_there_is_some(tasks):
    refunds = []

    @tasks.task
    def ship(_):
        fill_store(tasks.client.kv)
        raise Fail("out of stock")

    ship.on_failure(lambda failure: refunds.append(failure.args))
    job = ship.enqueue("A1")
    tasks.drain()
    assert (job.status(), refunds) == ("failed", [])
    with pytest.raises(coterie.QuotaError):
        job.retry()
    make_room(tasks.client)
    eventually(lambda: tasks.drain() or refunds)
    assert refunds == [["A1"]]


def test_jobs_are_paused_canceled_and_discarded_in_a_full_store(tasks):
    divide = tasks.task(divmod, tries=1)
    divide.enqueue(1, 0)
    tasks.drain()
    first = divide.enqueue(1, 1)
    second = divide.enqueue(first, 1)
    fill_store(tasks.client.kv)
    divide.pause()
    assert divide.is_paused()
    assert first.cancel()
    assert (tasks.queue.discard_failures(), tasks.queue.qsize()) == (1, 0)
    assert second.status() in ("canceled", "unknown")


def test_a_failed_parent_frees_the_results_of_its_children(tasks):
    page = tasks.task(lambda number: "x" * 1000, name="page")

    @tasks.task
    def crawl():
        page.enqueue_many(zip(range(5)))
        raise OSError

    crawl.enqueue()
    tasks.drain()
    assert not tasks.client.kv.range(key_of(tasks, "outcome/"))


def test_the_largest_job_gets_its_handler(tmp_path):
    handled = []
    with coterie.connect(f"local:{tmp_path}", timeout=TIMEOUT) as client:
        tasks = Tasks("imports", client)

        @tasks.task(tries=1)
        def load(document):
            raise ValueError(document)

        load.on_failure(lambda failure: handled.append(len(failure.args[0])))
        for size in range(1_573_000, 0, -100):
            with contextlib.suppress(coterie.RequestError):
                load.enqueue("x" * size)
                break
        tasks.drain()
    assert handled == [size]
    assert size >= 1_571_200  # 0.11.0 accepts that much


@pytest.mark.slow
def test_a_try_that_does_not_start_gives_its_turn_back(tasks):
    Tasks("shop", tasks.client).task(abs, name="send").enqueue_many(zip(range(10)))
    jobs = tasks.task(divmod, name="send", rate=2, per=3600).enqueue_many([(1, 1)] * 3)
    started = time.monotonic()
    while {job.status() for job in jobs[:2]} != {"done"} and time.monotonic() < started + TIMEOUT:
        tasks.work(concurrency=1, burst=True, fork=True)
    assert [job.status() for job in jobs] == ["done", "done", "waiting"]
