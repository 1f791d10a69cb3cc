"""The jobs of a line run one at a time and in order, and a task's `concurrency` holds over all workers."""

import contextlib
import functools
import itertools
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from math import inf

import pytest

import coterie
import coterie.testing
from coterie.tasks import Fail, Postpone, Tasks, current_job
from coterie.tasks._process.running import Outcome
from support.cluster.quota import fill_store, make_room
from support.cluster.runners import any_runner_fixture  # noqa: F401 - a fixture
from support.tasks.graphs import key_of
from support.tasks.tries import begin, settler_of, take_items
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually

calm = coterie.testing.actors(seeds=3, faults=[], shrink=0)


@pytest.fixture
def tasks(any_runner):  # noqa: ARG001 - needed for its effect
    with coterie.connect("memory:", timeout=30) as client:
        yield Tasks("shop", client, retry_delays=[0])


@pytest.fixture
def take(tasks):
    """Starts a new worker that takes all that it may. The test ends its items."""
    with contextlib.ExitStack() as stack:

        def take(of=tasks):
            queue = stack.enter_context(of._store.worker_queue())
            batches = itertools.takewhile(bool, iter(functools.partial(take_items, queue, 10), None))
            return [stack.enter_context(item) for batch in batches for item in batch]

        yield take


def test_a_line_keeps_its_order_over_tasks_priorities_and_retries(tasks):
    runs = []

    def run(name, fails=False):
        runs.append(name)
        if fails and current_job().try_number == 1:
            raise OSError

    first, second = (tasks.task(run, name=name, retry_delays=[60]) for name in "12")
    first.options(line="ann").enqueue("a", fails=True)
    second.options(line="ann", priority=-5).enqueue(("b",))  # a tuple makes the job's form another
    second.options(line="bob").enqueue("c")
    tasks.work(burst=True)
    assert runs == ["a", "a", ("b",), "c"]


def test_a_job_holds_its_line_while_it_is_postponed(tasks):
    runs = []

    @tasks.task
    def run(name):
        runs.append(name)
        if len(runs) == 1:
            raise Postpone(3600)

    jobs = [run.options(line="ann").enqueue(name) for name in "ab"]
    run.options(line="ann", delay=60).enqueue("c")
    tasks.work(burst=True)
    assert (runs, tasks.counts()["run"].waits_for) == (["a"], {"line": 1, "delay": 2})
    assert (tasks.queue.qsize(), jobs[1].status()) == (3, "waiting")
    with pytest.raises(TimeoutError):
        tasks.queue.join(timeout=0)
    tasks.drain()
    assert (runs[:2], sorted(runs)) == (["a", "a"], ["a", "a", "b", "c"])


def test_a_delayed_job_does_not_hold_its_line(tasks):
    call = tasks.task(abs).options(line="ann")
    later, now = call.options(delay=3600).enqueue(1), call.enqueue(2)
    tasks.work(burst=True)
    assert (later.status(), now.status()) == ("waiting", "done")


def test_the_jobs_of_a_line_that_are_due_at_one_time_keep_their_order(tasks):
    runs = []
    note = tasks.task(runs.append, name="note").options(
        line="ann", at=datetime.now(UTC) + timedelta(seconds=0.3)
    )
    for number in range(20):
        note.enqueue(number)
    eventually(lambda: tasks.work(burst=True) or len(runs) == 20)
    assert runs == [*range(20)]


def test_a_job_that_fails_or_is_canceled_frees_its_line_and_a_retry_joins_its_end(tasks, take):
    call = tasks.task(abs, tries=1).options(line="ann")
    failing, canceled, last = call.enqueue_many([("text",), (1,), (2,)])
    assert canceled.cancel()
    tasks.drain()
    assert [job.status() for job in (failing, canceled, last)] == ["failed", "canceled", "done"]
    ahead = call.enqueue(3)
    assert failing.retry()
    assert (len(take()), ahead.status(), failing.status()) == (1, "running", "waiting")


def test_a_key_finds_a_waiting_job_in_or_outside_a_line(tasks):
    call = tasks.task(abs).options(key="k")
    job = call.options(line="ann").enqueue(1)
    assert {call.enqueue(1).id, call.options(line="bob").enqueue(1).id} == {job.id}


@pytest.mark.parametrize("line", [7.5, True, b"ann", "\udc80"])
def test_a_line_must_be_text_a_whole_number_or_a_uuid(tasks, line):
    with pytest.raises((TypeError, coterie.ConfigError), match="line"):
        tasks.task(abs).options(line=line)


def test_a_second_worker_gets_no_job_of_a_held_line(tasks, take):
    call = tasks.task(abs)
    for line in ("ann", "ann", 'b"ob', 'b"ob', ""):
        call.options(line=line).enqueue(1)
    held = take()
    assert (len(held), take()) == (3, [])
    held[0].done()
    assert len(take()) == 1


def test_the_lowest_concurrency_of_a_living_worker_holds(tasks, take):
    tasks.task(abs, concurrency=2).enqueue_many(zip(range(9)))
    wider = Tasks("shop", tasks.client)
    wider.task(abs, concurrency=5)
    with tasks._store.worker_queue() as narrow, narrow.get(timeout=0):
        assert len(take(wider)) == 1
        assert tasks.counts()["abs"].waits_for == {"concurrency": 7}
    assert len(take(wider)) == 4


def test_a_job_that_waits_for_a_retried_dependency_holds_no_line(tasks):
    errors = [Fail("down")]

    def charge():
        if errors:
            raise errors.pop()

    def notify(payment):
        if isinstance(payment, coterie.TaskError):
            first.retry()
            raise payment

    first = tasks.task(charge).options(line="ann").enqueue()
    second = tasks.task(notify).options(line="ann", allow_failures=True).enqueue(first)
    third = tasks.task(abs).options(line="ann").enqueue(1)
    tasks.drain()
    assert [job.status() for job in (first, second, third)] == ["done"] * 3


@pytest.mark.parametrize(("limit", "options"), [({}, {"line": "ann"}), ({"concurrency": 1}, {})])
def test_the_late_success_of_a_lost_try_frees_nothing_that_another_try_uses(tasks, limit, options):
    first, second = tasks.task(abs, **limit).options(**options).enqueue_many([(1,), (2,)])
    with tasks._store.worker_queue() as lost, tasks._store.worker_queue() as healthy:
        settlers = [settler_of(tasks, queue) for queue in (lost, healthy)]
        late = begin(settlers[0], lost.get(timeout=0))
        tasks.client.kv.delete(prefix=key_of(tasks, "live/consumer/"))
        current = begin(settlers[1], healthy.get(timeout=TIMEOUT))
        current.note_start("abs", 5)
        settlers[0].settle([(late, Outcome("done", result=b"1"))])
        assert (take_items(healthy, 1), second.status()) == ([], "waiting")
        settlers[1].settle([(current, Outcome("failed"))])
    tasks.drain()
    assert (first.result(timeout=0), first.info().tries, second.result(timeout=0)) == (1, 2, 2)


def test_a_copy_that_is_behind_a_take_of_the_members_takes_nothing(monkeypatch):
    with coterie.connect("memory:", timeout=30) as client:
        tasks = Tasks("shop", client)
        call = tasks.task(abs, concurrency=1)
        call.enqueue(1)
        with tasks._store.worker_queue() as behind, tasks._store.worker_queue() as rival:
            behind._consumer.machine._asks_members_at = inf
            runner = behind._consumer.machine._own_runner()
            commit = runner._commit
            taken = []

            def commit_after_rival(*arguments):
                if not taken:
                    call.options(priority=-1).enqueue(2)
                    taken.append(rival.get(timeout=0))
                return commit(*arguments)

            monkeypatch.setattr(runner, "_commit", commit_after_rival)
            assert not take_items(behind, 1)
            taken[0].done()


@pytest.mark.slow
@pytest.mark.usefixtures("any_runner")
def test_a_worker_that_starts_in_a_full_store_says_so_and_goes_on_when_there_is_room(tmp_path, caplog):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=200_000) as member:
        tasks = Tasks("shop", member)
        tasks.task(abs, concurrency=1).enqueue(1)
        fill_store(member.kv)
        with tasks._store.worker_queue() as queue, ThreadPoolExecutor(1) as thread:
            settler_of(tasks, queue)
            waiting = thread.submit(queue.get, timeout=TIMEOUT)
            eventually(lambda: "the store is too full to count the running jobs of 'abs'" in caplog.text)
            make_room(member)
            waiting.result(20).done()


def test_one_request_takes_several_jobs_in_their_order(tasks):
    jobs = tasks.task(abs).enqueue_many(zip(range(9)))
    with tasks._store.worker_queue() as queue:
        items = take_items(queue, 8)
        assert [item._claim.job.id for item in items] == [job.id for job in jobs[:8]]
        for item in items:
            item.done()


@pytest.mark.parametrize("concurrency", [0, -1, 1.5])
def test_a_wrong_concurrency_is_refused(tasks, concurrency):
    with pytest.raises(coterie.ConfigError, match="concurrency"):
        tasks.task(abs, concurrency=concurrency)


def test_a_drain_of_a_real_store_keeps_lines_and_pauses(tmp_path):
    with coterie.connect(f"local:{tmp_path}") as client:
        tasks = Tasks("shop", client)
        runs = []
        note = tasks.task(runs.append, name="note")
        paused = tasks.task(abs)
        paused.pause()
        for name, priority in zip("abc", (3, 2, 1), strict=True):
            note.options(line="ann", priority=priority).enqueue(name)
        paused.options(line="ann").enqueue(1)
        note.options(line="ann").enqueue("behind the pause")
        tasks.drain()
        assert runs == [*"abc"]


@pytest.mark.slow
@pytest.mark.usefixtures("any_runner")
def test_simulated_workers_keep_lines_and_concurrency_and_are_woken_by_ends_and_resumes():
    tasks = Tasks("shop")
    running, order, peaks = Counter(), defaultdict(list), Counter()

    @tasks.task(concurrency=2)
    def work(line, number):
        for name in (line, "all"):
            running[name] += 1
            peaks[name] = max(peaks[name], running[name])
        order[line].append(number)
        time.sleep(1)
        running.subtract([line, "all"])

    @calm
    def test(world):
        order.clear()
        work.pause()
        jobs = [work.options(line=line).enqueue(line, number) for number in range(4) for line in "abc"]
        for _ in range(3):
            world.start(functools.partial(tasks.work, concurrency=2), daemon=True)
        time.sleep(5)
        assert not order
        work.resume()
        for job in jobs:
            job.result()
        assert (order, peaks) == ({line: [0, 1, 2, 3] for line in "abc"}, {"a": 1, "b": 1, "c": 1, "all": 2})
        assert world.now < 14

    test()


@pytest.mark.slow
@pytest.mark.ci
def test_real_workers_keep_lines_and_concurrency_when_one_is_killed(shop):
    shop.write_module("""
import os, time
from coterie.tasks import Tasks

tasks = Tasks("shop", ttl=2)

@tasks.task(concurrency=3)
def work(line, number):
    start = time.monotonic()
    time.sleep(0.005)
    return start, time.monotonic()
""")
    work = Tasks("shop", shop.member).task(name="work")(lambda *_: None)
    lines = {line: work.options(line=line).enqueue_many((line, it) for it in range(40)) for line in "abcdef"}
    killed = shop.start("--concurrency=2")
    eventually(lambda: lines["a"][2].status() == "done")
    shop.start("--concurrency=8", "--processes=1")
    shop.start("--concurrency=2")
    killed.kill()
    spans = {line: [job.result(TIMEOUT) for job in jobs] for line, jobs in lines.items()}
    for each in spans.values():
        assert all(earlier[1] <= later[0] for earlier, later in itertools.pairwise(each))
    steps = sorted(step for each in spans.values() for start, end in each for step in ((start, 1), (end, -1)))
    assert max(itertools.accumulate(change for _, change in steps)) <= 3
