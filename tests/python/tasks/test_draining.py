"""Users' tests run jobs in their own process, and users look at failed jobs."""

from __future__ import annotations

import asyncio
import contextvars
import signal
import sys
import time
from unittest import mock

import pytest

import coterie
from coterie.tasks import Postpone, Tasks, current_job
from coterie.tasks._testing import draining
from support.waiting import eventually


@pytest.fixture
def tasks():
    with coterie.connect("memory:", timeout=30) as client:
        yield Tasks("shop", client, retry_delays=[3600])


def test_a_drain_passes_retries_and_delays_in_their_order_and_shares_mocks(tasks):
    send = mock.Mock(side_effect=[OSError, Postpone(60), "sent", "reminded"])
    mail = tasks.task(lambda text: send(text, current_job().try_number), name="mail")

    @tasks.task
    async def check_out():
        return [mail.options(delay=delay).enqueue(text).id for text, delay in (("later", 900), ("soon", 30))]

    job = check_out.enqueue()
    tasks.drain()
    assert [call.args for call in send.call_args_list] == [
        ("soon", 1),
        ("soon", 2),
        ("soon", 2),
        ("later", 1),
    ]
    assert [tasks.job(id).result(timeout=0) for id in job.result(timeout=0)] == ["reminded", "sent"]
    assert current_job() is None


def test_a_burst_in_memory_runs_here_and_leaves_delayed_jobs(tasks):
    failing = mock.Mock(side_effect=LookupError)
    task = tasks.task(lambda: failing())  # noqa: PLW0108 - a task needs a name
    jobs = [task.enqueue(), task.options(delay=60).enqueue()]
    tasks.work(burst=True)
    assert ([job.status() for job in jobs], failing.call_count) == (["failed", "waiting"], 5)


@pytest.mark.parametrize("sleep", [time.sleep, asyncio.sleep])
def test_a_drain_keeps_time_limits(tasks, sleep):
    job = tasks.task(lambda: sleep(60), time_limit=0.01, tries=1).enqueue()
    tasks.drain()
    with pytest.raises(coterie.TaskError, match=r"time limit of 0\.01"):
        job.result(timeout=0)


def test_an_asynchronous_test_drains_on_its_own_loop(tasks):
    loops = []
    timeouts = []

    @tasks.around_job
    async def patience():
        async with asyncio.timeout(None) as timeout:
            timeouts.append(timeout)
            yield

    @tasks.task(tries=1)
    async def hang():
        loops.append(asyncio.get_running_loop())
        timeouts[-1].reschedule(loops[-1].time() + 0.01)
        await asyncio.Event().wait()

    async def test():
        hang.enqueue()
        await tasks.adrain()
        assert loops == [asyncio.get_running_loop()]
        hang.enqueue()
        tasks.drain()

    asyncio.run(test())
    assert [failure.reason for failure in tasks.failures()] == ["TimeoutError"] * 2


def test_a_timeout_of_a_hook_that_expires_before_the_task_begins_is_not_lost(tasks):
    timeouts = []

    @tasks.around_job
    async def patience():
        async with asyncio.timeout(0.01) as timeout:
            timeouts.append(timeout)
            yield

    tasks.around_job(lambda: eventually(timeouts[0].expired))
    tasks.task(lambda: asyncio.sleep(0), tries=1).enqueue()
    asyncio.run(tasks.adrain())
    assert [failure.reason for failure in tasks.failures()] == ["TimeoutError"]


def test_a_drain_ends_although_its_jobs_do_not(tasks, monkeypatch):
    monkeypatch.setattr(draining, "_TRIES_MAX", 10)
    unknown = Tasks("shop", tasks.client).task(abs).enqueue(1)
    tasks.drain()
    assert unknown.status() == "waiting"
    again = tasks.task(lambda: again.options(delay=60).enqueue().id)
    again.enqueue()
    with pytest.raises(coterie.TaskError, match="keeps enqueuing"):
        tasks.drain()


def test_ctrl_c_ends_a_drain_and_an_exit_only_a_try(tasks):
    exiting = tasks.task(lambda: sys.exit(1), name="exit").enqueue()
    interrupted = tasks.task(lambda: signal.default_int_handler(signal.SIGINT, None)).enqueue()
    with pytest.raises(KeyboardInterrupt):
        tasks.drain()
    assert exiting.status() == "failed"
    eventually(lambda: interrupted.status() == "waiting")  # Ctrl-C waits for no request


def test_the_fixture_replaces_every_client(tasks, request):
    own = tasks.client
    client = request.getfixturevalue("coterie_tasks")
    tasks.task(abs).enqueue(1)
    assert (own.queue("shop").qsize(), client.queue("shop").qsize(), Tasks().client) == (0, 1, client)


def test_a_failed_job_has_its_traceback_until_it_is_retried_or_discarded(tasks):
    prices = {}
    price = tasks.task(lambda name, *, count: count * prices[name], name="price", tries=7)
    jobs = [price.enqueue(name, count=2) for name in ("tea", "milk")]
    tasks.drain()
    first, _ = tasks.failures()
    assert first[:6] == (jobs[0].id, "price", ["tea"], {"count": 2}, 7, "KeyError: 'tea'")
    assert "count * prices[name]" in first.traceback
    prices["tea"] = 3
    assert (jobs[0].retry(), jobs[0].retry()) == (True, False)
    tasks.drain()
    assert (jobs[0].result(timeout=0), tasks.queue.discard_failures()) == (6, 1)
    assert not tasks.client.kv.range("coterie/queue/shop/trace/")


def test_each_job_begins_with_the_context_variables_of_its_process(tasks):
    user = contextvars.ContextVar("user")

    @tasks.around_process
    def log_in():
        token = user.set("nobody")
        yield
        user.reset(token)

    @tasks.task
    def plain():
        return user.set("plain").old_value

    @tasks.task
    async def coroutine():
        return user.set("coroutine").old_value

    jobs = [task.enqueue() for task in (plain, coroutine, coroutine, plain)]
    tasks.drain()
    assert [job.result(timeout=0) for job in jobs] == ["nobody"] * 4


def test_long_messages_leave_room_for_the_types_and_frames_of_a_traceback(tasks):
    @tasks.task(tries=1)
    def insert():
        raise ValueError("INSERT " + "x" * 100_000 + " has failed") from KeyError("y" * 100_000)

    insert.enqueue()
    tasks.drain()
    trace = tasks.failures()[0].traceback
    for part in ("KeyError: 'yyy", ", in insert", "ValueError: INSERT xxx", "xxx has failed"):
        assert part in trace
    assert len(trace) <= 16_000
