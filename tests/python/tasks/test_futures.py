"""A job among the arguments is replaced by its result, and a task that returns a job ends as that job does."""

import asyncio
import contextlib
import functools
import logging
import multiprocessing
import pickle
import time
from collections import Counter
from unittest import mock

import pytest

import coterie
import coterie.testing
from coterie.tasks import Fail, Postpone, Tasks, current_job
from coterie.tasks._process.running import Outcome
from coterie.tasks._worker.periodic import PeriodicJobs
from support.cluster.runners import any_runner_fixture  # noqa: F401 - a fixture
from support.programs import read_program
from support.tasks.graphs import Graphs, check_random_graph, ends_of, key_of, keys_left
from support.tasks.tries import run_try, settler_of
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually


@pytest.fixture
def client():
    with coterie.connect("memory:", timeout=30) as client:
        yield client


@pytest.fixture
def tasks(any_runner, client):  # noqa: ARG001 - needed for its effect
    return Tasks("shop", client)


@pytest.fixture
def same(tasks):
    return tasks.task(lambda value: value, name="same")


def expire_results(tasks):
    for part in ("result", "canceled", "dropped", "moved", "record"):
        tasks.client.kv.delete(prefix=key_of(tasks, f"{part}/"))


# Arguments


def test_jobs_are_found_wherever_an_argument_may_nest(tasks, same):
    one, pair = same.enqueue(1), same.enqueue((2, b"3"))
    job = same.options(priority=-1).enqueue(value={"a": [one, (pair,)], one: {pair}})
    assert (job.status(), job.info().depends_on) == ("waiting", [one.id, pair.id])
    assert tasks.counts()["same"].waits_for["jobs"] == 1
    tasks.drain()
    assert job.result() == {"a": [1, ((2, b"3"),)], 1: {(2, b"3")}}
    assert keys_left(tasks) == []


@pytest.mark.parametrize("count", [1, 200])
@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.slow
@pytest.mark.ci
def test_a_result_stays_while_a_job_needs_it(tasks, same, count, has_ended):
    total = tasks.task(lambda parts: sum(parts), name="total")  # noqa: PLW0108 - the built-in takes no keyword
    parts = same.enqueue_many(zip(range(count)))
    if has_ended:
        tasks.drain()
    total.pause()
    job = total.enqueue([tasks.job(part.id) for part in parts])
    tasks.drain()
    expire_results(tasks)
    assert parts[-1].result(0) == count - 1
    total.resume()
    tasks.drain()
    assert (job.result(), parts[0].status(), keys_left(tasks)) == (sum(range(count)), "unknown", [])


def test_large_results_can_be_joined(tasks):
    parts = tasks.task(lambda: "x" * 1_400_000, name="large").enqueue_many([()] * 3)
    lengths = tasks.task(lambda parts: [*map(len, parts)], name="lengths")
    early = lengths.enqueue(parts)
    tasks.drain()
    late = lengths.enqueue(parts)
    expire_results(tasks)
    tasks.drain()
    assert (late.result(), early.status()) == ([1_400_000] * 3, "unknown")


@pytest.mark.parametrize("count", [1, 200])
def test_an_argument_whose_result_is_gone_is_refused(tasks, same, count):
    parts = same.enqueue_many(zip(range(count)))
    tasks.drain()
    tasks.client.kv.delete(key_of(tasks, f"result/{parts[-1].id}"))
    with pytest.raises(coterie.TaskError, match=f"{parts[-1].id} cannot be an argument.*result_ttl"):
        same.enqueue(parts)
    assert keys_left(tasks) == []


def test_what_is_refused_at_once(tasks, same):
    job = same.enqueue(1)
    with pytest.raises(coterie.ConfigError, match="both key= and a job"):
        same.options(key="a").enqueue(job)
    with pytest.raises(coterie.ConfigError, match="one Tasks object"):
        Tasks("other", tasks.client).task(abs).enqueue(job)
    with pytest.raises(coterie.RequestError, match=r"10,001 jobs.*limit is 10,000"):
        same.enqueue([tasks.job(str(number)) for number in range(10_001)])
    assert tasks.queue.qsize() == 1


def test_jobs_can_be_passed_on_in_an_event_loop(tasks, same):
    async def main():
        parts = await same.aenqueue_many(zip(range(150)))
        job = await same.aenqueue(await same.aenqueue_many(zip(parts)))
        await tasks.adrain()
        return await job.aresult()

    assert asyncio.run(main()) == [*range(150)]


def test_a_job_joins_its_line_when_its_arguments_have_ended(tasks, same):
    order = []
    note = tasks.task(lambda name, *_: order.append(name), name="note").options(line=7)
    note.pause()
    note.enqueue("dependent", same.enqueue(1))
    note.enqueue("earlier")
    tasks.drain()
    note.enqueue("later")
    note.resume()
    tasks.drain()
    assert order == ["earlier", "dependent", "later"]


# Failures and cancellations


def test_a_failure_fails_the_dependents_and_its_retry_revives_them(tasks, same):
    cards = {}
    charge = tasks.task(lambda card: cards[card], name="charge", tries=1)
    mail = tasks.task(mock.Mock(side_effect=lambda *values: values), name="mail", rate=1, per=3600)
    tasks.task(abs).pause()
    first, second, slow = charge.enqueue("a"), charge.enqueue("b"), tasks.task(abs, name="slow")
    slow.pause()
    last = mail.enqueue(same.enqueue([first, second]), slow.enqueue(-3))
    tasks.drain()
    with pytest.raises(coterie.TaskError, match=f"{first.id} of charge, which has failed: KeyError: 'a'"):
        last.result(0)
    assert (last.info().tries, mail.__wrapped__.call_count) == (0, 0)
    cards.update(a=1, b=2)
    assert (first.retry(), last.status()) == (True, "failed")
    assert (second.retry(), last.status()) == (True, "waiting")
    slow.resume()
    tasks.drain()
    assert (last.result(), keys_left(tasks)) == (([1, 2], 3), [])


def test_a_retry_of_a_dependent_retries_its_causes(tasks, same):
    cards, handled = {}, []
    charge = tasks.task(lambda card: cards[card], name="charge", tries=1)
    report = tasks.task(lambda: same.enqueue(charge.enqueue_many(zip("ab"))), name="report")
    report.on_failure(lambda failure: handled.append(failure.id))
    job = report.enqueue()
    tasks.drain()
    cards.update(a=1, b=2)
    assert job.retry()
    tasks.drain()
    assert (job.result(), handled) == ([1, 2], [job.id])


def test_discarded_failures_free_the_results_that_they_needed(tasks, same):
    tasks.task(divmod).enqueue(same.enqueue(1), 0)
    tasks.drain()
    tasks.queue.discard_failures()
    assert not tasks.client.kv.range(key_of(tasks, "outcome/"))


def test_a_result_that_a_set_cannot_hold_fails_the_job_with_that_cause(tasks, same):
    job = same.enqueue({same.enqueue({})})
    tasks.drain()
    assert "unhashable" in job.info().error


def test_all_failures_are_retried_with_their_ids(tasks, same):
    cards = {}
    job = same.enqueue([same.enqueue(2), tasks.task(lambda: cards["a"], name="charge").enqueue()])
    tasks.drain()
    expire_results(tasks)
    cards["a"] = 1
    assert tasks.queue.retry_failures() == 2
    tasks.drain()
    assert job.result() == [2, 1]


def test_a_job_that_allows_failures_gets_the_errors(tasks, same):
    divide = tasks.task(divmod)
    parts = [same.enqueue(1), divide.enqueue(1, 0), tasks.task(complex).enqueue()]
    describe = tasks.task(lambda parts: [f"{type(it).__name__} {it}" for it in parts], name="describe")
    job, strict = describe.options(allow_failures=True).enqueue(parts), same.enqueue(parts[2])
    tasks.drain()
    assert job.result()[0] == "int 1"
    assert job.result()[1].startswith(f"TaskError the job {parts[1].id} has failed: ZeroDivisionError")
    assert "result cannot be stored" in job.result()[2]
    assert "result cannot be stored" in strict.info().error


def test_a_job_can_get_an_argument_that_has_failed_or_is_then_discarded(tasks, same):
    failed = tasks.task(divmod).enqueue(1, 0)
    tasks.drain()
    strict = same.enqueue(failed)
    tasks.drain()
    assert failed.id in strict.info().error
    tolerant = tasks.task(ascii).options(allow_failures=True).enqueue(failed)
    assert tasks.queue.discard_failures() == 2
    tasks.drain()
    assert "is unknown" in tolerant.result()


def test_a_cancellation_reaches_the_dependents_at_once_and_runs_no_handler(tasks, same):
    same.on_failure(lambda _: pytest.fail("it ran"))
    first, other = same.enqueue(1), same.enqueue(2)
    last = same.options(allow_failures=True).enqueue(same.enqueue([other, first]))
    assert (first.cancel(), last.status(), other.status()) == (True, "canceled", "waiting")
    late = same.enqueue(same.enqueue(first))
    tasks.drain()
    assert (late.status(), other.result(), keys_left(tasks)) == ("canceled", 2, [])


@pytest.mark.parametrize("seed", range(2))
def test_random_graphs_end_as_a_model_says(tasks, seed):
    check_random_graph(tasks, seed, 30)


# Returned jobs


def test_a_job_ends_as_the_job_that_it_returns(tasks, same):
    cards = {}
    charge = tasks.task(lambda: cards["a"], name="charge", tries=1)
    runs = []

    @tasks.task(concurrency=1)
    def order():
        runs.append(current_job().id)
        return charge.enqueue()

    charge.pause()
    job, second = order.options(line="a").enqueue(), order.options(line="a").enqueue()
    dependent = same.enqueue(job)
    tasks.drain()
    assert (runs, job.status()) == (
        [job.id, second.id],
        "waiting",
    )  # it has freed its line and its concurrency
    assert second.cancel()
    assert Counter(info.status for info in tasks.jobs(task=charge)) == {"waiting": 1, "canceled": 1}
    order.pause()
    charge.resume()
    tasks.drain()
    assert "KeyError" in dependent.info().error
    cards["a"] = (1, 2)
    assert job.retry()
    tasks.drain()
    assert (dependent.result(), job.info().tries, len(runs), keys_left(tasks)) == ((1, 2), 1, 2, [])


@pytest.mark.parametrize("priority", [-1, 0, 1])
@pytest.mark.slow
@pytest.mark.ci
def test_a_loop_takes_constant_space(tasks, same, priority):
    sizes, ids = [], []

    @tasks.task
    def count(number):
        sizes.append(tasks.queue.qsize())
        ids.append(current_job().id)
        if number == 30:  # a job in the middle still stands for the end
            ids.append(same.enqueue(tasks.job(ids[5])))
        return count.options(priority=priority * number).enqueue(number + 1) if number < 40 else "end"

    count.on_failure(print)
    job = count.enqueue(0)
    tasks.drain()
    assert (job.result(), tasks.job(ids[20]).result(), ids[31].result()) == ("end",) * 3
    assert max(sizes) <= 5
    assert keys_left(tasks) == []


@pytest.mark.slow
@pytest.mark.ci
def test_only_a_loop_merges_jobs_of_different_tasks(tasks, same):
    ping = tasks.task(lambda left: pong.enqueue(left), name="ping")  # noqa: PLW0108 - it does not exist yet
    pong = tasks.task(lambda left: ping.enqueue(left - 1) if left else same.enqueue("end"), name="pong")
    same.pause()
    short, long = ping.enqueue(0), ping.enqueue(60)
    tasks.drain()
    expire_results(tasks)
    middle = tasks.job(*short.info().depends_on).info()
    assert (middle.task, middle.status, tasks.queue.qsize() < 40) == ("pong", "waiting", True)
    same.resume()
    tasks.drain()
    assert long.result() == "end"


@pytest.mark.parametrize("fails", [False, True])
def test_any_worker_ends_a_job_that_has_returned_another(tasks, fails):
    invert = tasks.task(lambda number: 1 / number, name="invert", tries=1)
    old = tasks.task(lambda: invert.enqueue(0 if fails else 1), name="old")
    old.on_failure(print)
    invert.pause()
    job = old.enqueue()
    tasks.drain()
    invert.resume()
    renamed = Tasks("shop", tasks.client)
    renamed.task(invert.__wrapped__, name="invert", tries=1)
    with renamed._store.worker_queue() as queue:
        settler = settler_of(renamed, queue)
        outcome = Outcome("given up") if fails else Outcome("done", result=b"1")
        run_try(settler, queue.get(timeout=TIMEOUT), lambda _: outcome)
    assert (job.status(), len(tasks.jobs(task="old.on_failure"))) == ("failed" if fails else "done", fails)


def test_a_job_cannot_return_a_job_of_another_queue(tasks):
    render = Tasks("heavy", tasks.client).task(abs)
    job = tasks.task(lambda: render.enqueue(1), name="fulfill").enqueue()
    tasks.drain()
    assert (job.status(), job.info().tries) == ("failed", 1)
    assert "register both tasks with one Tasks object" in job.info().error


def test_a_loop_of_tasks_with_handlers_takes_constant_space_and_runs_both_handlers(tasks):
    sizes, handled = [], set()

    def step(page):
        sizes.append(tasks.queue.qsize())
        if page == 200:
            raise Fail("the last page")
        return (fetch if page % 2 else parse).enqueue(page + 1)

    fetch, parse = (tasks.task(step, name=name) for name in ("fetch", "parse"))
    for task in (fetch, parse):
        task.on_failure(lambda failure: handled.add(failure.task))
    job = fetch.enqueue(0)
    tasks.drain()
    assert (job.status(), handled, max(sizes[100:])) == ("failed", {"fetch", "parse"}, max(sizes[:100]))


def test_a_job_cannot_return_itself_or_a_job_that_waits_for_it(tasks, same):
    itself = tasks.task(lambda: tasks.job(current_job().id), name="itself").enqueue()
    cycle = tasks.task(
        lambda: same.enqueue(same.enqueue(tasks.job(current_job().id))), name="cycle"
    ).enqueue()
    other = tasks.task(lambda number: pair[number], name="other")
    pair = [other.enqueue(1), other.enqueue(0)]
    tasks.drain()
    assert "cannot return itself" in itself.info().error
    for job in (cycle, *pair):
        assert "which waits for it" in job.info().error
    assert tasks.queue.qsize() == 0


def test_a_periodic_task_gets_no_job_until_its_returned_job_has_ended(tasks, same):
    nightly = tasks.task(lambda: same.enqueue(1), name="nightly", every=0.001)
    same.pause()
    for _ in range(2):
        time.sleep(0.002)
        PeriodicJobs(tasks._store).enqueue_due()
        tasks.drain()
    assert len(tasks.jobs(task=nightly)) == 1


def test_a_job_that_has_returned_another_absorbs_no_duplicate(tasks, same):
    same.pause()
    sync = tasks.task(lambda: same.enqueue(1), name="sync").options(key="a")
    job = sync.enqueue()
    tasks.drain()
    assert sync.enqueue() != job


# Children


@pytest.mark.parametrize("queue", ["shop", "other"])
def test_a_retry_does_not_repeat_children(tasks, queue):
    others = tasks if queue == "shop" else Tasks(queue, tasks.client)
    charged, seen = [], []
    charge = others.task(lambda value: charged.append(value), name="charge", tries=1)  # noqa: PLW0108 - no signature

    @tasks.task(tries=3, priority=5)
    def parent():
        jobs = [charge.enqueue(1), charge.enqueue(1), charge.options(key="k").enqueue(2)]
        seen.append(jobs + charge.enqueue_many(zip(range(10, 60 + len(seen)))))
        others.drain() if others is not tasks else expire_results(tasks)
        raise OSError

    job = parent.enqueue()
    tasks.drain()
    job.retry()
    tasks.drain()
    assert [jobs[:53] for jobs in seen] == [seen[0]] * 6
    assert charged == [1, 1, 2, *range(10, 65)]
    tasks.queue.discard_failures()
    assert keys_left(tasks) == []


@pytest.mark.parametrize("queue", ["shop", "other"])
@pytest.mark.parametrize("returns_job", [False, True])
def test_a_lost_try_enqueues_nothing_after_its_job_has_ended(tasks, queue, returns_job):
    charge = (tasks if queue == "shop" else Tasks(queue, tasks.client)).task(abs)
    later, errors = tasks.task(repr), []

    @tasks.task
    def order():
        if current_job().try_number == 1:
            tasks.client.kv.delete(prefix=key_of(tasks, "live/consumer/"))
            tasks.drain()
        try:
            charge.enqueue(1)
        except coterie.TaskError as error:
            errors.append(str(error))
            raise
        return later.enqueue(1) if returns_job else None

    later.pause()
    order.enqueue()
    tasks.drain()
    assert ["taken for lost" in error for error in errors] == [True]
    assert len(Tasks(queue, tasks.client).jobs(task="abs")) == 1


def test_a_retry_recognizes_equal_dicts_and_sets(tasks, same):
    children = []

    @tasks.task(tries=2)
    def parent():
        keys = [0, 8, 16][:: -1 if children else 1]
        children.append(same.enqueue([dict.fromkeys(map(str, keys)), set(keys)]))
        raise OSError

    parent.enqueue()
    tasks.drain()
    assert children[0] == children[1]


def test_a_child_that_a_try_has_canceled_is_enqueued_again(tasks, same):
    timers = []

    @tasks.task(tries=2)
    def parent():
        timers.extend([same.enqueue(1), same.enqueue(1)])
        if len(timers) == 2:
            timers[0].cancel()
            raise OSError

    parent.enqueue()
    tasks.drain()
    assert ([job.status() for job in timers], timers[1]) == (["canceled", "done", "done", "done"], timers[3])


@pytest.mark.unix("fork")
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
@pytest.mark.slow
@pytest.mark.ci
def test_the_forks_of_a_job_are_not_taken_for_its_retries(tmp_path):
    with (
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member,
        coterie.connect(member.url) as client,
    ):
        tasks = Tasks("shop", client)
        ping = tasks.task(abs)

        @tasks.task
        def parent():
            for _ in range(2):
                helper = multiprocessing.get_context("fork").Process(target=ping.enqueue, args=[1])
                helper.start()
                helper.join()

        parent.enqueue()
        tasks.drain()
        assert len(tasks.jobs(task=ping)) == 2


def test_a_queue_of_the_same_name_in_another_store_is_another_queue(same):
    with coterie.connect("memory:") as client, pytest.raises(coterie.ConfigError, match="one Tasks object"):
        same.enqueue(Tasks("shop", client).task(abs).enqueue(1))


def test_a_retry_leaves_a_plain_item_that_begins_like_a_job_as_it_is(client):
    queue = client.queue("plain", tries=1)
    queue.put(value := b'{"task": "a", "rules": {"expires": 1}, "args": []}')
    queue.get().give_back()
    queue.retry_failures()
    with queue.get(timeout=0) as item:
        assert item.value == value


def test_the_results_of_children_stay_until_the_function_returns(tasks, same):
    @tasks.task(priority=5)
    def parent():
        parts = same.enqueue_many(zip(range(3)))
        if current_job().try_number == 1:
            raise OSError
        expire_results(tasks)
        return same.enqueue(parts)

    job = parent.enqueue()
    tasks.drain()
    assert job.result() == [0, 1, 2]


def test_a_postponed_job_enqueues_its_children_again(tasks, same):
    children = []

    @tasks.task
    def poll():
        children.append(same.enqueue("ping"))
        if len(children) < 3:
            raise Postpone(-0.1)

    poll.enqueue()
    tasks.drain()
    assert (len(set(children)), keys_left(tasks)) == (3, [])


@pytest.mark.parametrize("whose", ["child", "other", "other queue"])
def test_a_job_that_waits_for_a_job_fails_at_once(tasks, same, whose):
    done = same.enqueue(1)
    others = Tasks("other", tasks.client).task(abs)

    @tasks.task
    def wait():
        assert done.result() == 1
        with pytest.raises(TimeoutError):
            later.result(0)
        with contextlib.suppress(Exception):
            (same.enqueue(2) if whose == "child" else later).result()

    job = wait.enqueue()
    later = (others if whose == "other queue" else same).enqueue(3)
    tasks.drain()
    assert (job.status(), job.info().tries) == ("failed", 1)
    assert "return merge.enqueue(parts)" in job.info().error


def test_a_job_can_be_pickled_and_compared(tmp_path):
    tasks = Tasks("shop", f"local:{tmp_path}")
    job = tasks.task(abs).enqueue(-1)
    with tasks.client:
        assert {pickle.loads(pickle.dumps(job)), tasks.job(job.id)} == {job}


# Sizes and faults


@pytest.mark.slow
@pytest.mark.parametrize(("address", "size"), [("memory:", 10_000), ("local:", 1000)])
def test_a_drain_runs_the_largest_join_and_a_long_chain(address, size, tmp_path):
    with coterie.connect(address + str(tmp_path) * (address == "local:")) as client:
        tasks = Tasks("shop", client)
        part, total = tasks.task(abs), tasks.task(lambda parts: sum(parts), name="total")  # noqa: PLW0108 - no signature
        report = tasks.task(lambda: total.enqueue(part.enqueue_many(zip(range(size)))), name="report")
        count = tasks.task(lambda left: count.enqueue(left - 1) if left else "end", name="count")
        jobs = report.enqueue(), count.enqueue(size)
        tasks.drain()
        assert [job.result(0) for job in jobs] == [sum(range(size)), "end"]
        assert keys_left(tasks) == []


@pytest.mark.slow
@pytest.mark.parametrize("action", ["nothing", "cancel", "discard"])
def test_no_fault_leaves_a_dependent_waiting(action, caplog):
    caplog.set_level(logging.CRITICAL)

    @coterie.testing.actors(seeds=8, shrink=0, seconds=3000)
    def test(world):
        tasks = Tasks("shop", tries=2, retry_delays=[1], result_ttl=86_400)
        graphs = Graphs(tasks)
        graph = graphs.enqueue(3, 9, Graphs.KINDS[2:])
        for _ in range(2):
            world.start(functools.partial(tasks.work, concurrency=2), daemon=True, restart=True)
        while tasks.queue.qsize():
            if action == "cancel":
                graph[1][0].cancel(running=True)
            elif action == "discard":
                tasks.queue.discard_failures()
            time.sleep(0.5 if world.now < 5 else 20)
        # A fault may fail any job, and a job with `allow_failures` then has another result.
        for (job, _, parts, allows), end in zip(graph, ends := ends_of(graph), strict=True):
            assert isinstance(end, int) or end in ("failed", "canceled", "unknown"), job
            assert allows or not isinstance(end, int) or all(isinstance(ends[it], int) for it in parts)
        failures = {failure.id for failure in tasks.failures() if failure.task == "step"}
        assert failures <= set(graphs.handled) or any(it.task != "step" for it in tasks.failures())

    test()


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("options", [["--concurrency=2"], ["--concurrency=50", "--processes=1"]])
def test_real_workers_run_a_graph_whose_parent_is_killed(shop, options):
    shop.write_module(read_program(__file__, "shop_with_a_killed_report.py"))
    job = shop.enqueue("report")
    shop.start(*options)
    assert job.result(TIMEOUT) == sum(range(200)) + 20
    assert sorted(map(int, shop.read().split())) == [*range(200)]
    eventually(lambda: not shop.tasks.queue.qsize())
    assert keys_left(shop.tasks) == []
