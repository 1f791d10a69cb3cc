"""Failures and their handlers, records of jobs, progress, and the ways to cancel a job or to absorb a duplicate."""

import asyncio
import contextlib
import contextvars
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

import coterie
from coterie._cluster.recipes.queues.messages import Enqueue, NewJob, ReadStopping, Release, Settle
from coterie.tasks import Fail, Postpone, Tasks, current_job
from coterie.tasks._process.running import Outcome
from support.cluster.runners import any_runner_fixture  # noqa: F401 - a fixture
from support.tasks.graphs import key_of, keys_left
from support.tasks.tries import run_try, settler_of
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually


@pytest.fixture
def tasks(any_runner):  # noqa: ARG001 - needed for its effect
    with coterie.connect("memory:", timeout=30) as client:
        yield Tasks("shop", client)


@pytest.fixture
def same(tasks):
    return tasks.task(lambda value: value, name="same")


def lose_worker(tasks):
    tasks.client.kv.delete(prefix=key_of(tasks, "live/consumer/"))


# Failures


@pytest.mark.parametrize("error", [Fail("declined"), ExceptionGroup("two", [OSError(), Fail("declined")])])
@pytest.mark.parametrize("padding", [0, 1_000_000])
def test_fail_ends_a_job_at_once_and_its_handler_gets_the_failure(tasks, same, error, padding):
    handled = []

    @tasks.task
    def charge(*_, **__):
        raise error

    charge.on_failure(lambda failure: handled.append(failure))  # noqa: PLW0108 - the built-in has no signature
    before = datetime.now(UTC)
    argument = same.enqueue(1)
    charge.enqueue(argument, (2,), text="x" * padding)
    tasks.drain()
    [failure] = tasks.failures()
    assert handled == [failure]
    assert (failure.args, len(failure.kwargs["text"]), failure.tries) == ([argument, (2,)], padding, 1)
    assert "declined" in failure.traceback
    assert before <= failure.enqueued_at <= failure.failed_at <= datetime.now(UTC)


def test_the_failures_and_handlers_of_a_cascade_keep_their_order(tasks):
    handled = []
    step = tasks.task(lambda number, _: 1 / number, name="step", tries=1)
    step.on_failure(lambda failure: handled.append(failure.args[0]))
    cause = step.enqueue(0, None)
    for number in range(1, 9):
        step.enqueue(number, cause)
    tasks.drain()
    assert [failure.args[0] for failure in tasks.failures()] == handled == [*range(9)]


def test_the_records_of_expired_jobs_stay_within_the_budget(tasks):
    small = Tasks("shop", tasks.client, result_budget="200 KiB")
    small.task(len).options(expires=0.001).enqueue_many([("x" * 20_000,)] * 50)
    time.sleep(0.01)
    small.drain()
    assert sum(len(entry.value) for entry in tasks.client.kv.range(key_of(tasks, ""))) < 210 << 10


def test_a_held_job_does_not_fail_before_its_release(tasks):
    failed = tasks.task(divmod, tries=1).enqueue(1, 0)
    tasks.drain()
    job = NewJob("a" * 32, b'{"task": "abs", "args": [], "kwargs": {}}', [failed.id])
    tasks._store.enqueue(Enqueue([job], 0, due=time.time() + 300, is_held=True))
    tasks._store.change(Settle())
    assert tasks.job(job.id).status() == "waiting"
    tasks._store.change(Release([job.id]), Settle())
    assert tasks.job(job.id).status() == "failed"


def test_a_handler_is_retried_and_has_no_handler(tasks):
    divide = tasks.task(divmod, tries=1)
    divide.on_failure(lambda failure: 1 / 0)
    divide.enqueue(1, 0)
    tasks.drain()
    assert [(it.task, it.tries) for it in tasks.failures()] == [("divmod", 1), ("divmod.on_failure", 5)]
    assert tasks.failures()[1].args == [tasks.failures()[0]]
    with pytest.raises(coterie.ConfigError, match="already has a handler"):
        divide.on_failure(print)
    with pytest.raises(coterie.ConfigError, match="takes one argument"):
        tasks.task(abs).on_failure(lambda: None)


@pytest.mark.parametrize("reaction", ["nothing", "handler", "dependent"])
def test_a_late_success_counts_unless_others_have_acted_on_the_failure(reaction, caplog):
    with coterie.connect("memory:", timeout=30) as client:
        tasks = Tasks("shop", client, tries=1)
        charge, handled = tasks.task(abs), []
        job = charge.enqueue(-1)
        if reaction == "handler":
            charge.on_failure(lambda failure: handled.append(failure))  # noqa: PLW0108 - no signature
        elif reaction == "dependent":
            charge.enqueue(job)

        def run_while_lost(_):
            lose_worker(tasks)
            tasks.drain()
            assert job.info()[1::9] == ("failed", None)
            assert job.info().finished_at > job.info().started_at
            return Outcome("done", result=b"1")

        with tasks._store.worker_queue() as queue:
            run_try(settler_of(tasks, queue), queue.get(timeout=0), run_while_lost)
        assert job.status() == ("done" if reaction == "nothing" else "failed")
        assert ("succeeded too late" in caplog.text) == (reaction != "nothing")
        assert ["died" in failure.reason for failure in handled] == [True] * (reaction == "handler")


@pytest.mark.parametrize("caught", [Exception, BaseException])
@pytest.mark.parametrize("is_coroutine", [False, True])
def test_a_task_cannot_swallow_its_time_limit_in_a_drain(tasks, caught, is_coroutine):
    def function():
        with contextlib.suppress(caught):
            time.sleep(TIMEOUT)

    async def coroutine():
        with contextlib.suppress(caught):
            await asyncio.sleep(TIMEOUT)

    task = tasks.task(coroutine if is_coroutine else function, time_limit=0.01, tries=1)
    handled = []
    task.on_failure(lambda failure: handled.append(failure.reason))
    task.enqueue()
    tasks.drain()
    assert handled == ["TimeoutError: the time limit of 0.01 seconds was exceeded"]


def test_a_delay_that_has_passed_means_at_once(same):
    assert same.options(delay=timedelta(seconds=-1)).enqueue(1).info().due_at is None
    assert Postpone(-0.5).delay == 0


# Records


def test_a_job_tells_its_state_from_the_enqueue_to_the_end(tasks):
    seen = []

    @tasks.task(retry_delays=[60])
    def export(name, *, rows):
        seen.append(job.info())
        current_job().report({"rows": (rows, len(seen))})
        if len(seen) == 1:
            raise OSError(name)

    before = datetime.now(UTC)
    job = export.options(delay=60).enqueue("a", rows=3)
    waiting = job.info()
    assert waiting[:6] == (job.id, "waiting", "export", ["a"], {"rows": 3}, 0)
    assert 59 < (waiting.due_at - waiting.enqueued_at).total_seconds() < 61
    tasks.drain()
    states = [(it.status, it.tries, it.progress, it.error) for it in (*seen, job.info())]
    assert states == [
        ("running", 1, None, ""),
        ("running", 2, {"rows": (3, 1)}, "OSError: a"),
        ("done", 2, {"rows": (3, 2)}, "OSError: a"),
    ]
    done = asyncio.run(job.ainfo())
    assert before <= done.enqueued_at <= seen[0].started_at <= done.started_at <= done.finished_at
    assert (done.args, tasks.job("other").info()[:3], keys_left(tasks)) == (
        ["a"],
        ("other", "unknown", ""),
        [],
    )


def test_large_arguments_and_progress_are_not_kept(tasks):
    job = tasks.task(lambda text: current_job().report(text), name="report", tries=1).enqueue("x" * 70_000)
    large = tasks.task(len).enqueue("x" * 70_000)
    tasks.drain()
    assert "limit is 64 kB" in job.info().error
    assert large.info()[1:5] == ("done", "len", None, None)


@pytest.mark.slow
@pytest.mark.ci
def test_jobs_are_listed_in_pages(tasks, same):
    divide, paused = tasks.task(divmod, tries=1), tasks.task(abs)
    paused.pause()
    ids = {
        "done": same.enqueue_many(zip(range(300))),
        "failed": divide.enqueue_many([(1, 0)] * 3),
        "waiting": paused.enqueue_many(zip(range(300)))
        + paused.options(line="a").enqueue_many(zip(range(300))),
        "canceled": [same.enqueue(1)],
    }
    ids["canceled"][0].cancel()
    tasks.drain()
    ids["running"] = [same.enqueue(2)]
    with tasks._store.worker_queue() as queue, queue.get(timeout=0):
        for status, jobs in ids.items():
            assert [info.id for info in tasks.jobs(status=status)] == sorted(job.id for job in jobs)
        pages = [tasks.jobs(limit=400)]
        while page := asyncio.run(tasks.ajobs(limit=400, after=pages[-1][-1].id)):
            pages.append(page)
        assert [len(page) for page in pages] == [400, 400, 105]
        assert [info for page in pages for info in page] == tasks.jobs()
        assert tasks.jobs(task="divmod") == [
            job.info() for job in sorted(ids["failed"], key=lambda it: it.id)
        ]
    with pytest.raises(coterie.ConfigError, match="'waiting', 'running'"):
        tasks.jobs(status="pending")


def test_records_are_evicted_before_results(tasks):
    small = Tasks("small", tasks.client, result_budget=100_000)
    jobs = small.task(len).enqueue_many([("x" * 5000,)] * 100)
    small.drain()
    assert [job.result(0) for job in jobs] == [5000] * 100
    assert jobs[0].info()[1:3] == ("done", "")
    assert len(small.jobs(status="done")) == 100


# Duplicates and expiry


def test_a_unique_job_absorbs_duplicates_while_it_runs_and_afterward(tasks):
    ids = []
    hook = tasks.task(lambda: ids.append(once.enqueue().id), name="hook")
    once = hook.options(key=7, unique_for=60)
    canceled = once.enqueue()
    canceled.cancel()
    job = once.enqueue()
    tasks.drain()
    assert ids == [job.id] == [hook.options(key="7", unique_for=60).enqueue().id] != [canceled.id]
    [key] = tasks.client.kv.range(key_of(tasks, "unique/"))
    assert 50 < tasks.client.kv.ttl(key.key) <= 61
    tasks.client.kv.delete(key.key)
    assert once.enqueue() != job
    with pytest.raises(coterie.ConfigError, match="without key="):
        hook.options(unique_for=60).enqueue()


def test_a_unique_job_keeps_its_result_for_as_long_as_it_absorbs(tasks, same):
    job = tasks.task(lambda: same.enqueue(1), name="hook").options(key="a", unique_for=86_400).enqueue()
    tasks.drain()
    assert tasks.client.kv.ttl(key_of(tasks, f"result/{job.id}")) > 86_000


def test_a_discarded_job_absorbs_no_duplicate(tasks):
    divide = tasks.task(divmod).options(key="a", unique_for=60)
    job = divide.enqueue(1, 0)
    tasks.drain()
    assert divide.enqueue(1, 0) == job
    tasks.queue.discard_failures()
    assert divide.enqueue(1, 0) != job


def test_a_drain_cancels_a_job_that_would_expire_during_its_delay(tasks, same):
    job = same.options(delay=3600, expires=60).enqueue(1)
    tasks.drain()
    assert job.status() == "canceled"


def test_a_uuid_stands_for_its_text(same):
    id = uuid.uuid4()
    assert same.options(key=id, line=id).enqueue(1) == same.options(key=str(id)).enqueue(2)


def test_a_job_that_has_not_started_in_time_is_canceled(tasks, same):
    runs = []

    @tasks.task
    def slow():
        runs.append(time.sleep(0.05 * (not runs)))
        if len(runs) < 3:
            raise Postpone(0) if len(runs) == 1 else OSError

    same.pause()
    started = slow.options(expires=datetime.now(UTC) + timedelta(seconds=0.05), priority=-1)
    expired, timely = same.options(expires=0.02, delay=60).enqueue(1), same.options(expires=60).enqueue(2)
    dependent = same.enqueue([expired, timely])
    job = started.enqueue()
    tasks.drain()
    assert [it.status() for it in (expired, dependent, timely)] == ["canceled", "canceled", "waiting"]
    assert (job.status(), len(runs)) in (("done", 3), ("canceled", 0))


# Stopping


@pytest.mark.parametrize("end", ["result", "error", "postpone", "job"])
def test_a_job_that_is_canceled_while_it_runs_ends_as_canceled(tasks, same, end):
    seen = []

    @tasks.task
    def export():
        seen.extend([job.cancel(), job.cancel(running=True), job.status(), dependent.status()])
        if end in ("error", "postpone"):
            raise OSError if end == "error" else Postpone(0)
        return same.enqueue(1) if end == "job" else 1

    export.on_failure(lambda _: pytest.fail("it ran"))
    job = export.enqueue()
    dependent = same.enqueue(job)
    tasks.drain()
    assert seen == [False, True, "running", "canceled"]
    assert ({info.status for info in tasks.jobs()}, keys_left(tasks)) == ({"canceled"}, [])


def test_a_canceled_job_does_not_start_again_after_the_loss_of_its_worker(tasks):
    job = tasks.task(lambda: pytest.fail("it ran"), name="export").enqueue()
    with tasks._store.worker_queue() as queue, pytest.raises(coterie.LockLostError), queue.get(timeout=0):  # noqa: PT012 - the end of the block raises
        assert job.cancel(running=True)
        lose_worker(tasks)
        tasks.drain()
    assert job.status() == "canceled"


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("def", []),
        ("async def", ["--concurrency=3", "--processes=1"]),
        ("def", ["--concurrency=3", "--processes=1"]),
    ],
)
def test_a_worker_stops_a_canceled_job_before_its_line_goes_on(shop, kind, options):
    shop.write(f"""
        @tasks.task
        {kind} export(seconds):
            current_job().report(os.getpid())
            {"time" if kind == "def" else "await asyncio"}.sleep(seconds)
            return os.getpid()
    """)
    export = shop.tasks.task(lambda seconds: seconds, name="export").options(line="a")
    job, later = export.enqueue(600), export.enqueue(0)
    shop.start(*options)
    eventually(lambda: job.info().progress)
    assert job.cancel(running=True)
    process = later.result(TIMEOUT)
    assert (job.status(), job.info().progress == process) == ("canceled", kind == "async def")
    assert "has failed" not in shop.read("log")


def from_outside(function):
    """Call a function as another process would, and not as a part of the running job."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(contextvars.Context().run, function).result()


@pytest.mark.parametrize("running", [False, True])
@pytest.mark.parametrize("end", ["job", "error"])
def test_a_canceled_loop_ends_with_the_step_that_runs(tasks, running, end):
    steps = []

    @tasks.task
    def page(number):
        steps.append(number)
        if number == 3:
            assert from_outside(lambda: job.cancel(running=running))
            if end == "error":
                raise OSError
        return page.enqueue(number + 1) if number < 9 else None

    page.on_failure(steps.append)
    job = page.enqueue(0)
    tasks.drain()
    assert (steps, job.status(), tasks.failures(), keys_left(tasks)) == ([0, 1, 2, 3], "canceled", [], [])


def test_a_returned_job_is_stopped_only_on_request(tasks):
    @tasks.task
    def step():
        from_outside(job.cancel)
        stopping.append([*tasks._store.ask(ReadStopping())])
        own = current_job().id
        from_outside(lambda: tasks.job(own).cancel(running=True))
        stopping.append([*tasks._store.ask(ReadStopping())] == [own])

    stopping = []
    job = tasks.task(lambda: step.enqueue(), name="start").enqueue()  # noqa: PLW0108 - no signature
    tasks.drain()
    assert stopping == [[], True]


def test_a_stopped_try_leaves_no_child_that_it_could_have_returned(tasks, same):
    @tasks.task
    def export():
        from_outside(lambda: job.cancel(running=True))
        children.append(same.enqueue(1))
        raise OSError  # as if it were killed here

    children = []
    job = export.enqueue()
    tasks.drain()
    assert [job.status(), children[0].status()] == ["canceled"] * 2


@pytest.mark.parametrize("unique_for", [None, 600])
def test_an_expired_job_absorbs_no_duplicate(tasks, same, unique_for):
    old = same.options(key="ann", expires=0.01, unique_for=unique_for).enqueue("old code")
    time.sleep(0.02)
    new = same.options(key="ann", expires=600, unique_for=unique_for).enqueue("new code")
    tasks.drain()
    assert (old.status(), new.result(timeout=0)) == ("canceled", "new code")


@pytest.mark.parametrize("is_canceled", [False, True])
def test_unique_for_holds_if_a_waiting_job_has_absorbed_the_call(tasks, same, is_canceled):
    first = same.options(key="event").enqueue(1)
    unique = same.options(key="event", unique_for=600)
    assert unique.enqueue(1).id == first.id
    if is_canceled:
        first.cancel()
    tasks.drain()
    assert (unique.enqueue(1).id == first.id) != is_canceled
