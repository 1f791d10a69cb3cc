"""Each process takes its own jobs. `test_ahead.py` has those that it takes before it can start them."""

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

import coterie
from coterie._cluster.recipes.queues.messages import Ahead
from coterie.tasks import Tasks
from coterie.tasks._testing.draining import Drain
from coterie.tasks._worker.joining import Joiner
from support.programs import read_program
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")]

WAITING_TASK = """
    import threading
    import time

    @tasks.task
    def wait(name):
        note(name)
        time.sleep(0.05)  # The jobs of a shorter task may be taken ahead.
        wait_for(name)
        return os.getpid(), threading.current_thread() is threading.main_thread()
"""


@pytest.mark.ci
def test_a_job_is_taken_only_for_a_free_slot_and_runs_on_the_main_thread_of_its_process(shop):
    shop.write(WAITING_TASK)
    jobs = [shop.enqueue("wait", name) for name in "abcde"]
    shop.start("--concurrency=3")
    eventually(lambda: len(shop.read().split()) == 3)
    assert [job.status() for job in jobs] == ["running"] * 3 + ["waiting"] * 2
    (shop.directory / "b").touch()
    jobs[1].result(timeout=TIMEOUT)
    eventually(lambda: "d" in shop.read())
    assert [job.status() for job in jobs] == ["running", "done", "running", "running", "waiting"]
    for name in "acde":
        (shop.directory / name).touch()
    processes, are_main = zip(*(job.result(timeout=TIMEOUT) for job in jobs), strict=True)
    assert (len(set(processes[:3])), processes[3], set(are_main)) == (3, processes[1], {True})


def test_with_one_slot_each_job_finds_the_result_of_the_previous_one(shop):
    shop.write("tasks.task(lambda id: id and tasks.job(id).status(), name='look')")
    jobs = [shop.enqueue("look", "")]
    for _ in range(20):
        jobs.append(shop.enqueue("look", jobs[-1].id))
    shop.burst()
    assert {job.result(timeout=0) for job in jobs[1:]} == {"done"}


@pytest.mark.parametrize("options", [[], ["--processes=1"]])
def test_the_jobs_of_a_lost_worker_get_their_last_tries_one_at_a_time(shop, options):
    shop.write(WAITING_TASK.replace("@tasks.task", "tasks = Tasks('shop', tries=2)\n\n    @tasks.task"))
    jobs = [shop.enqueue("wait", name) for name in "ab"]
    items = [shop.tasks.queue.get(timeout=0) for _ in jobs]
    shop.member.kv.delete(prefix="coterie/queue/shop/live/consumer/")
    shop.start("--concurrency=2", *options)
    eventually(shop.read)
    (shop.directory / "c").touch()
    shop.enqueue("wait", "c").result(timeout=TIMEOUT)
    assert shop.read().split() == ["a", "c"]
    for name in "ab":
        (shop.directory / name).touch()
    for job, item in zip(jobs, items, strict=True):
        job.result(timeout=TIMEOUT)
        with pytest.raises(coterie.LockLostError):
            item.done()


@pytest.mark.unix("signals")
def test_a_process_that_does_not_read_its_large_job_holds_up_no_other_process(shop):
    shop.write("tasks.around_process(lambda: note(os.getpid()))\ntasks.task(len)")
    shop.start("--concurrency=2")
    eventually(lambda: len(shop.read().split()) == 2)
    shop.enqueue("len", "").result(timeout=TIMEOUT)
    stuck = int(shop.read().split()[0])
    os.kill(stuck, signal.SIGSTOP)
    try:
        jobs = [shop.enqueue("len", "x" * 1_000_000) for _ in range(4)]
        eventually(lambda: [job.status() for job in jobs].count("done") >= 3)
    finally:
        os.kill(stuck, signal.SIGCONT)
    assert {job.result(timeout=TIMEOUT) for job in jobs} == {1_000_000}


def test_a_process_that_dies_before_its_first_job_is_replaced_after_a_pause(shop):
    shop.write("""
        async def die():
            if not os.path.exists("died"):
                pathlib.Path("died").touch()
                os._exit(3)

        @tasks.around_process
        def start():  # the loop first runs when the process is ready and waits for a job
            global dying
            dying = asyncio.get_event_loop().create_task(die())

        tasks.task(abs, tries=1)
    """)
    shop.start()
    eventually(lambda: "status 3 before its first job, and starts again in 1 s" in shop.read("log"))
    assert shop.enqueue("abs", -1).result(timeout=TIMEOUT) == 1


def test_an_error_while_a_result_is_stored_stops_an_idle_worker(shop):
    shop.write("""
        import logging
        logging.getLogger("coterie.tasks").addFilter(lambda record: "is done" not in record.msg or 1 / 0)
        tasks.task(abs)
    """)
    shop.enqueue("abs", -1)
    assert shop.start("--concurrency=2").wait(TIMEOUT) == 1
    assert "ZeroDivisionError" in shop.read("log")


def test_closing_the_queue_ends_a_worker_in_another_thread():
    with coterie.connect("memory:", timeout=30) as client, ThreadPoolExecutor(1) as thread:
        tasks = Tasks("shop", client)
        job = tasks.task(abs).enqueue(-1)
        worker = thread.submit(tasks.work, concurrency=1)
        assert job.result(TIMEOUT) == 1
        tasks.queue.close()
        assert worker.result(TIMEOUT) is None


def test_requests_that_come_during_a_command_share_the_next_one():
    def settle(endings, slots, ahead):
        sent.append((endings, slots, ahead))
        if len(sent) == 1:
            eventually(lambda: len(joiner._pending) == 2)
        return [*range(slots + (ahead.most if ahead else 0))]

    sent, joiner, ahead = [], Joiner(settle), Ahead(2, 100, [("work", 10)])
    with ThreadPoolExecutor(3) as threads:
        first = threads.submit(joiner.settle, ["a"], 0, None)
        eventually(lambda: sent)
        second = threads.submit(joiner.settle, ["b"], 1, ahead)
        eventually(lambda: joiner._pending)
        third = threads.submit(joiner.settle, ["c"], 1, None)
        answers = [future.result(TIMEOUT) for future in [first, second, third]]
    assert sent == [(["a"], 0, None), (["b", "c"], 2, ahead)]
    assert answers == [[], [0, 2, 3], [1]]


@pytest.mark.ci
@pytest.mark.parametrize("starts_thread", [False, True])
def test_each_process_is_a_child_of_its_worker_that_imports_the_module_itself(
    shop, starts_thread, monkeypatch
):
    shop.write_module(
        "import threading, time\nthreading.Thread(target=time.sleep, args=[600], daemon=True).start()",
        "sitecustomize.py",
    )
    if starts_thread:
        monkeypatch.setenv("PYTHONPATH", str(shop.directory), prepend=os.pathsep)
    shop.write("""
        import random, signal, threading
        if sys.platform != "win32":
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        importer = os.getpid()
        alive = any(thread.is_alive() and thread.daemon for thread in threading.enumerate())
        tasks.around_process(lambda: note(os.getppid(), importer == os.getpid(), alive, random.random()))
        atexit.register(note, "exit")
    """)
    worker = shop.start("--concurrency=3", "--burst")
    assert worker.wait(TIMEOUT) == 0
    starts = [line.rsplit(" ", 1) for line in shop.read().splitlines() if line != "exit"]
    assert (len({number for _, number in starts}), shop.read().count("exit")) == (3, 4)
    if sys.platform != "win32":  # there, a launcher is the worker's parent
        assert {facts for facts, _ in starts} == {f"{worker.pid} True {starts_thread}"}


@pytest.mark.ci
def test_coroutines_that_follow_each_other_leave_nothing_to_the_next(shop):
    shop.write_module(read_program(__file__, "shop_with_unruly_coroutines.py"))
    ways = ["plain", "cancel others", "plain", "cancel itself", "plain", "stop", "plain", "exit", "plain"]
    jobs = [shop.enqueue("work", way) for way in ways]
    shop.burst()
    [failure] = shop.tasks.failures()
    assert (failure.args, failure.reason) == (["exit"], "SystemExit: 3")
    assert len({tuple(job.result(timeout=0)) for job in jobs if job.id != failure.id}) == 1


@pytest.mark.parametrize("options", [[], ["--processes=1"]])
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_process_that_ends_writes_out_the_files_of_its_modules(shop, options, kind):
    shop.write(f"""
        file = open("notes", "a")

        @tasks.task
        {kind} write():
            file.write("written")
    """)
    shop.enqueue("write")
    shop.burst("--concurrency=2", *options)
    assert shop.read() == "written"


@pytest.mark.parametrize("options", [[], ["--processes=1"]])
def test_coroutines_are_created_by_the_task_factory_of_the_loop(shop, options):
    shop.write("""
        def factory(loop, coroutine, *, name=None, context=None):
            return asyncio.Task(coroutine, loop=loop, name="from the factory", context=context)

        tasks.around_process(lambda: asyncio.get_event_loop().set_task_factory(factory))

        @tasks.task
        async def name():
            return asyncio.current_task().get_name()
    """)
    job = shop.enqueue("name")
    shop.burst("--concurrency=2", *options)
    assert job.result(timeout=0) == "from the factory"


def test_coroutines_run_although_their_module_has_closed_the_loop(shop):
    shop.write("""
        import contextlib
        with contextlib.suppress(RuntimeError):
            asyncio.get_event_loop().close()
        tasks.task(asyncio.sleep, name="sleep")
    """)
    job = shop.enqueue("sleep", 0, "woken")
    shop.burst()
    assert job.result(timeout=0) == "woken"


@pytest.mark.unix("signals")
def test_the_programs_that_jobs_leave_become_no_zombies_of_their_worker(shop):
    shop.write("""
        import subprocess
        tasks.task(lambda: subprocess.Popen(["sleep", "60"]).pid, name="leave")
    """)
    jobs = [shop.enqueue("leave") for _ in range(40)]
    worker = psutil.Process(shop.start("--concurrency=4", "--max-jobs=1").pid)
    left = {job.result(timeout=TIMEOUT) for job in jobs}
    eventually(lambda: left.isdisjoint(child.pid for child in worker.children()))


def test_the_queues_of_a_drain_take_turns():
    order = []
    with coterie.connect("memory:", timeout=30) as client:
        queues = [Tasks(name, client) for name in "ab"]
        for tasks, names in zip(queues, [["a1", "a2", "a3"], ["b1", "b2"]], strict=True):
            tasks.task(order.append, name="note").enqueue_many(zip(names))
        Drain([tasks._store for tasks in queues]).run()
    assert order == ["a1", "b1", "a2", "b2", "a3"]
