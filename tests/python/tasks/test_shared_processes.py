"""With `--processes`, jobs share a process: coroutines on its event loop, and functions in threads."""

import json
import os
import re
import signal

import pytest

import coterie
from coterie._cluster.recipes.queues.messages import Consumed
from coterie.tasks import Tasks
from coterie.tasks._worker.taking import Taker
from coterie.tasks._worker.worker import Options
from support.cluster.queue_keys import queue_key
from support.consoles import signal_group
from support.programs import read_program
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually


def shared(slots):
    return "--concurrency=" + str(slots), "--processes", "1"


@pytest.mark.parametrize(
    ("concurrency", "processes", "slots"), [(3, None, [1, 1, 1]), (7, 3, [3, 2, 2]), (None, 999, [1] * 999)]
)
def test_the_processes_share_the_concurrency(concurrency, processes, slots):
    assert Options(concurrency, None, None, False, processes).slots() == slots


def test_more_processes_than_jobs_are_refused():
    with coterie.connect("memory:") as client, pytest.raises(coterie.ConfigError, match="at least 3, not 2"):
        Tasks("shop", client).work(concurrency=2, processes=3)


def test_batches_keep_the_order_and_take_no_more_than_asked():
    with coterie.connect("memory:") as client:
        queue = client.queue("numbers")
        for number in range(20):
            queue.put(str(number))
        taker = Taker(queue)
        batches = [taker.exchange((), 6)[1] for _ in range(3)]
        claims = [claim for batch in batches for claim in batch]
        ends, taken = taker.exchange([claim.end(Consumed(), 1) for claim in claims], 6)
        assert (ends, [len(batch) for batch in (*batches, taken)]) == (("stored",) * 18, [6, 6, 6, 2])
        assert [int(claim.job.call) for claim in claims + taken] == list(range(20))
        assert (taker.exchange((), 6)[1], queue.qsize()) == ([], 2)
        client.kv.delete(queue_key("numbers", f"live/item/{taken[0].job.id}"))
        assert taker.exchange([claim.end(Consumed(), 1) for claim in taken], 6) == (("lost", "stored"), [])


@pytest.mark.slow
@pytest.mark.ci
def test_coroutines_and_functions_run_at_the_same_time_in_one_process(shop):
    shop.write_module(read_program(__file__, "shop_with_context_variables.py"))
    jobs = [shop.enqueue("function" if number < 10 else "coroutine", number) for number in range(110)]
    shop.burst(*shared(110))
    results = [job.result(timeout=0) for job in jobs]
    assert [result[1:] for result in results] == [
        ("nobody", number, job.id) for number, job in enumerate(jobs)
    ]
    assert (len({result[0] for result in results}), shop.read()) == (1, "end\n")


@pytest.mark.slow
@pytest.mark.parametrize("hook", ["def", "async def"])
def test_failures_postponements_and_hooks_follow_the_same_rules(shop, hook, monkeypatch):
    monkeypatch.setenv("HOOK_KIND", hook)
    shop.write_module(read_program(__file__, "shop_with_failing_hook.py"))
    jobs = {
        way: shop.enqueue(way, way) for way in ("blocked", "uncommitted", "stubborn", "exit", "postponed")
    }
    shop.burst(*shared(4))
    calls = "exit 1, exit 2, postponed 1, stubborn 1, stubborn 2, uncommitted 1"
    assert ", ".join(sorted(shop.read().splitlines())) == calls
    assert [job.status() for job in jobs.values()] == ["waiting", "failed", "failed", "failed", "waiting"]


@pytest.mark.slow
@pytest.mark.ci
def test_after_a_crash_only_the_culprit_uses_up_tries(shop):
    shop.write_module(read_program(__file__, "shop_with_crash.py"))
    crash = shop.enqueue("crash")
    jobs = [shop.enqueue("steady", number) for number in range(3)]
    shop.start(*shared(5))
    eventually(lambda: len(shop.read().split()) == 3)
    (shop.directory / "go").touch()
    assert [job.result(timeout=TIMEOUT) for job in jobs] == [1, 1, 1]
    eventually(shop.tasks.failures)
    [failure] = shop.tasks.failures()
    assert (failure.id, failure.tries, "status 3" in failure.reason) == (crash.id, 2, True)
    assert "4 of its jobs start again alone" in shop.read("log")
    assert shop.enqueue("steady", 4).result(timeout=TIMEOUT) == 1


@pytest.mark.slow
def test_a_coroutine_is_canceled_at_its_time_limit_and_its_process_goes_on(shop):
    shop.write("""
        @tasks.task(tries=1)
        async def hang():
            try:
                await asyncio.sleep(600)
            finally:
                note(os.getpid())

        @tasks.task(time_limit=60)
        def neighbor():
            wait_for("notes")
            return os.getpid()
    """)
    shop.enqueue("hang")
    neighbor = shop.enqueue("neighbor")
    shop.burst(*shared(2), "--time-limit", "0.2")
    [failure] = shop.tasks.failures()
    assert ("time limit of 0.2" in failure.reason, "in hang" in failure.traceback) == (True, True)
    assert neighbor.result(timeout=0) == int(shop.read())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_job_that_cannot_be_canceled_is_killed_and_its_neighbor_keeps_its_try(shop, kind):
    shop.write(f"""
        @tasks.task(tries=1, time_limit=0.5)
        {kind} hang():
            note("hang")
            try: time.sleep(600)
            finally: time.sleep(600)

        @tasks.task(tries=2)
        def neighbor():
            if not os.path.exists("started"):
                pathlib.Path("started").touch()
                time.sleep(600)
            return current_job().try_number
    """)
    neighbor = shop.enqueue("neighbor")
    shop.enqueue("hang")
    shop.burst(*shared(2))
    [failure] = shop.tasks.failures()
    assert (re.findall(r", in (\w+)", failure.traceback), shop.read()) == (["hang"], "hang\n")
    assert neighbor.result(timeout=0) == 1


@pytest.mark.slow
def test_a_process_is_replaced_after_its_jobs_and_a_burst_runs_the_jobs_of_jobs(shop):
    shop.write("""
        @tasks.task
        async def split(depth):
            note(os.getpid())
            for _ in range(2 if depth else 0):
                await asyncio.to_thread(split.enqueue, depth - 1)
    """)
    shop.enqueue("split", 3)
    shop.burst(*shared(4), "--max-jobs", "5")
    pids = shop.read().split()
    assert [pids.count(pid) for pid in set(pids)] == [5, 5, 5]


@pytest.mark.slow
@pytest.mark.unix("signals")
@pytest.mark.parametrize("aborts", [False, True])
def test_a_stop_waits_for_all_jobs_and_an_abort_returns_them(shop, aborts):
    shop.write("tasks.task(lambda: note('started') or wait_for('go'), name='wait', tries=2)")
    jobs = [shop.enqueue("wait") for _ in range(4)]
    worker = shop.start(*shared(3))
    eventually(lambda: len(shop.read().split()) == 3)
    signal_group(worker, signal.SIGTERM)
    eventually(lambda: "stopping" in shop.read("log"))
    if aborts:
        worker.send_signal(signal.SIGINT)
    else:
        (shop.directory / "go").touch()
    assert worker.wait(TIMEOUT) == (130 if aborts else 0)
    assert [job.status() for job in jobs] == ["waiting" if aborts else "done"] * 3 + ["waiting"]
    items = shop.member.kv.range("coterie/queue/shop/live/item/")
    assert {json.loads(item.value.partition(b"\n")[0])["tries"] for item in items} == {0}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_jobs_enqueue_through_a_worker_whose_client_cannot_leave_it():
    with coterie.connect("memory:", timeout=30) as client:
        tasks = Tasks("shop", client)
        double = tasks.task(lambda text: (2 * len(text), os.getpid()), name="double")
        delegate = tasks.task(lambda text: double.enqueue(text).id)
        jobs = [delegate.enqueue("x" * 50_000 * number) for number in range(12)]
        tasks.work(concurrency=6, processes=1, burst=True)
        results = [tasks.job(job.result(timeout=0)).result(timeout=0) for job in jobs]
    assert [size for size, _ in results] == [100_000 * number for number in range(12)]
    assert len({pid for _, pid in results}) == 1


@pytest.mark.slow
@pytest.mark.requires(package="django")
def test_each_job_has_database_connections_of_its_own(shop):
    shop.write_module(read_program(__file__, "shop_with_database.py"))
    jobs = [shop.enqueue(name) for name in ("query", "query_later") * 2]
    shop.burst(*shared(4))
    assert len({job.result(timeout=0) for job in jobs}) == 4


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [1.4, 600])
def test_a_coroutine_that_blocks_the_loop_costs_its_neighbors_no_try(shop, seconds, monkeypatch):
    monkeypatch.setenv("BLOCKED_SECONDS", str(seconds))
    shop.write_module(read_program(__file__, "shop_with_blocked_loop.py"))
    shop.enqueue("block")
    jobs = [shop.enqueue("neighbor") for _ in range(3)]
    shop.burst(*shared(4))
    assert [job.result(timeout=0) for job in jobs] == [1, 1, 1]
    assert len(shop.tasks.failures()) == (seconds == 600)


@pytest.mark.slow
def test_after_a_time_limit_the_neighbors_start_again_together(shop):
    shop.write("""
        import threading
        barrier = threading.Barrier(2)
        tasks.task(lambda: pathlib.Path(f"doomed-{os.getpid()}").touch() or time.sleep(600), name="hang", tries=1, time_limit=0.2)

        @tasks.task(tries=2, time_limit=30)
        def meet():
            while [*pathlib.Path().glob("doomed-*")] in ([], [pathlib.Path(f"doomed-{os.getpid()}")]):
                time.sleep(0.01)
            return barrier.wait()
    """)
    jobs = [shop.enqueue("meet") for _ in range(2)]
    shop.enqueue("hang")
    shop.burst(*shared(3))
    assert {job.result(timeout=0) for job in jobs} == {0, 1}


@pytest.mark.slow
def test_a_thread_of_a_canceled_coroutine_is_killed_and_the_next_try_runs_alone(shop):
    shop.write("""
        def hang():
            note(os.getpid())
            time.sleep(600)

        @tasks.task(tries=2, time_limit=0.3)
        async def delegate():
            await asyncio.to_thread(hang)
    """)
    shop.enqueue("delegate")
    shop.burst(*shared(2))
    first, second = shop.read().split()
    assert (first != second, shop.tasks.failures()[0].tries) == (True, 2)
    assert "in hang" in shop.read("log")
