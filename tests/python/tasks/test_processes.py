"""A job's process starts clean, keeps one event loop, runs the hooks, and exits normally."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from datetime import timedelta

import pytest

import coterie
from coterie._base.system import signals
from coterie.tasks import Postpone, Tasks, current_job
from support.consoles import signal_group
from support.programs import read_program
from support.systems import IS_WINDOWS
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually, is_running


@pytest.fixture
def tasks():
    with coterie.connect("memory:", timeout=30) as client:
        yield Tasks("shop", client, tries=2)


@pytest.fixture
def connection():
    """An open connection, which a forked process would share."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as it,
    ):
        yield it


@pytest.mark.slow
@pytest.mark.ci
def test_each_process_imports_the_module_runs_its_hooks_on_one_loop_and_exits_normally(shop):
    shop.write_module(read_program(__file__, "shop_with_hooks.py"))
    jobs = [shop.enqueue(name) for name in ("own_loop", "check", "check")]
    shop.burst("--max-jobs", "2")
    assert [job.result(timeout=0) for job in jobs] == [True] * 3
    first = "start, before own_loop, after, before check, after, end, atexit"
    assert ", ".join(shop.read().splitlines()) == f"{first}, start, before check, after, end, atexit"


@pytest.mark.slow
def test_the_loop_runs_between_jobs(shop):
    shop.write("""
        background = []

        @tasks.task
        async def begin():
            async def later():
                await asyncio.to_thread(wait_for, "go")
                note("went on")
            background.append(asyncio.create_task(later()))
    """)
    shop.start()
    shop.enqueue("begin").result(timeout=TIMEOUT)
    (shop.directory / "go").touch()
    eventually(lambda: shop.read() == "went on\n")


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.unix("signals")
def test_a_stop_that_reaches_every_process_twice_is_one_stop(shop, number):
    shop.write("""
        @tasks.task
        def send():
            note(os.getpid())
            wait_for("go")
    """)
    job = shop.enqueue("send")
    # The launcher is a shell that forwards the signal, and reports the worker's exit status.
    script = 'trap "kill -$0 \\$child" $0; "$@" & child=$!; wait $child; wait $child'
    launcher = shop.start(launcher=("sh", "-c", script, number.name.removeprefix("SIG")))
    eventually(shop.read)
    os.killpg(launcher.pid, number)
    os.kill(int(shop.read()), signal.SIGTERM)  # as systemd does
    eventually(lambda: "stopping" in shop.read("log"))
    (shop.directory / "go").touch()
    assert (launcher.wait(TIMEOUT), job.status()) == (0, "done")


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_the_same_signal_a_second_later_returns_the_job(shop):
    shop.write("tasks.task(lambda: note('started') or wait_for('never'), name='send')")
    job = shop.enqueue("send")
    worker = shop.start()
    eventually(shop.read)
    eventually(lambda: worker.terminate() or worker.poll() is not None)
    assert (worker.returncode, job.status()) == (130, "waiting")


@pytest.mark.slow
def test_a_process_that_cannot_start_or_dies_idle_costs_no_try(shop):
    shop.write("""
        @tasks.around_process
        def connect():
            open("database").close()

        @tasks.task(tries=1)
        def pid():
            return os.getpid()
    """)
    job = shop.enqueue("pid")
    assert shop.start("--burst").wait(TIMEOUT) == 1
    shop.start()
    eventually(lambda: shop.read("log").count("FileNotFoundError") > 1)
    (shop.directory / "database").touch()
    signals.kill(first := job.result(timeout=TIMEOUT))
    eventually(lambda: not is_running(first))
    assert shop.enqueue("pid").result(timeout=TIMEOUT) != first


@pytest.mark.slow
@pytest.mark.ci
def test_jobs_wait_for_a_worker_that_knows_their_task_and_their_arguments(shop):
    shop.write("tasks.task(lambda order: 'old', name='ship', tries=1)")
    shop.write(
        """
        tasks.task(lambda order, express: 'new', name='ship', tries=1)
        tasks.task(lambda: 'new', name='invoice', tries=1)
        """,
        "next_shop.py",
    )
    jobs = [shop.enqueue("invoice"), shop.enqueue("ship", 1, express=True)]
    shop.start()
    assert shop.enqueue("ship", 2).result(timeout=TIMEOUT) == "old"
    assert shop.read("log").count("jobs wait for another worker") == 2
    shop.start(module="next_shop")
    assert [job.result(timeout=TIMEOUT) for job in jobs] == ["new", "new"]


@pytest.mark.slow
def test_crashing_jobs_leave_their_neighbor_alone(shop):
    shop.write("""
        tasks.task(lambda: os._exit(1), name="crash", tries=3)
        tasks.task(lambda: wait_for("go") or current_job().try_number, name="steady")
    """)
    steady = shop.enqueue("steady")
    for _ in range(2):
        shop.enqueue("crash")
    shop.start("--concurrency", "2")
    eventually(lambda: [failure.tries for failure in shop.tasks.failures()] == [3, 3])
    (shop.directory / "go").touch()
    assert steady.result(timeout=TIMEOUT) == 1


@pytest.mark.slow
def test_a_script_with_a_guard_is_imported_again(shop):
    shop.write("""
        import threading
        IMPORTER, lock = os.getpid(), threading.Lock()

        @tasks.task
        def check():
            with lock:
                return IMPORTER == os.getpid()

        if __name__ == "__main__":
            tasks.task(lambda: check.enqueue().id, name="late")
            tasks.work(concurrency=1, burst=True, settings=[])
    """)
    job = shop.enqueue("late")
    assert shop.launch(sys.executable, "shop.py").wait(TIMEOUT) == 0, shop.read("log")
    assert shop.tasks.job(job.result(timeout=0)).result(timeout=0) is True


@pytest.mark.slow
@pytest.mark.parametrize("is_connected", [False, True])
def test_tasks_that_are_defined_on_the_spot_run_and_enqueue(tasks, request, is_connected):
    if is_connected:
        request.getfixturevalue("connection")
    offset = 10
    add = tasks.task(lambda number: number + offset, name="add")
    job = tasks.task(lambda: (add.enqueue(1).id, "pytest" in sys.modules)).enqueue()
    tasks.work(concurrency=1, burst=True)
    added, has_inherited = job.result(timeout=0)
    assert tasks.job(added).result(timeout=0) == 11
    assert not (is_connected and has_inherited)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists a process's connections")
def test_a_task_that_would_share_a_connection_is_refused(tasks, connection):
    tasks.task(lambda: connection.send(b"query"))
    with pytest.raises(coterie.ConfigError, match="at the top level of a module"):
        tasks.work(concurrency=1, burst=True)


@pytest.mark.skipif(not IS_WINDOWS, reason="other systems fork")
def test_a_task_that_cannot_be_pickled_is_refused(tasks):
    lock = threading.Lock()
    tasks.task(lambda: lock.locked())  # noqa: PLW0108 - a task needs a signature
    with pytest.raises(coterie.ConfigError, match=r"cannot fork: .* at the top level of a module"):
        tasks.work(concurrency=1, burst=True)


@pytest.mark.slow
def test_a_module_that_runs_a_member_is_never_imported_twice(shop):
    shop.write("""
        import coterie
        note("imported")
        tasks = Tasks("shop", coterie.Member("b", listen="127.0.0.1:0", data_dir="b"))
        tasks.task(lambda: note("ran"), name="run").enqueue()
    """)
    status = shop.launch(sys.executable, "-m", "coterie", "worker", "shop", "--burst").wait(TIMEOUT)
    if IS_WINDOWS:
        assert (status, shop.read()) == (1, "imported\n")
        assert "run `coterie member` as a process of its own" in shop.read("log")
    else:
        assert (status, shop.read()) == (0, "imported\nran\n")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.skipif(not IS_WINDOWS, reason="only Windows limits a wait to 64 handles")
def test_more_than_64_jobs_run_at_a_time(shop):
    shop.write("""
        @tasks.task
        def meet():
            pathlib.Path(f"busy-{os.getpid()}").touch()
            while len([*pathlib.Path().glob("busy-*")]) < 66:
                time.sleep(2)
    """)
    jobs = [shop.enqueue("meet") for _ in range(66)]
    assert shop.start("--burst", "--concurrency", "66").wait(500) == 0, shop.read("log")
    assert {job.status() for job in jobs} == {"done"}


@pytest.mark.slow
def test_only_a_function_that_started_and_did_not_return_uses_a_try(tasks, tmp_path):
    @tasks.around_job
    def session():
        if current_job().task == "blocked":
            raise ConnectionError("before")
        with contextlib.suppress(LookupError):
            yield
        if current_job().task == "uncommitted":
            raise ConnectionError("after")

    def define(name, result, **settings):
        def function():
            with (tmp_path / "calls").open("a") as calls:
                print(name, current_job().try_number, file=calls)
            return result()

        return tasks.task(name=name, **settings)(function).enqueue()

    blocked = define("blocked", int)
    uncommitted = define("uncommitted", int)
    unfit = define("unfit", complex)
    huge = define("huge", lambda: "x" * 2_000_000)
    stubborn = define("stubborn", {}.popitem, tries=3)
    tasks.work(concurrency=1, burst=True)
    calls = ", ".join((tmp_path / "calls").read_text().splitlines())
    assert calls == "uncommitted 1, unfit 1, huge 1, stubborn 1, stubborn 2, stubborn 3"
    assert [job.status() for job in (blocked, unfit, huge)] == ["waiting", "done", "done"]
    reasons = {uncommitted: "after", unfit: "of type complex", huge: "1.5 MB", stubborn: "KeyError"}
    for job, reason in reasons.items():
        with pytest.raises(coterie.TaskError, match=reason):
            job.result(timeout=0)


@pytest.mark.slow
def test_results_give_way_to_newer_ones(tasks):
    tasks = Tasks("pages", tasks.client, result_budget="100 kB")
    render = tasks.task(lambda size: "x" * size)
    jobs = [render.enqueue(size) for size in [10_000] * 30 + [200_000]]
    tasks.work(concurrency=1, burst=True)
    assert sum(len(entry.value) for entry in tasks.client.kv.range("coterie/queue/pages/result/")) < 100_000
    assert (jobs[0].status(), len(jobs[-2].result(timeout=0))) == ("unknown", 10_000)
    with pytest.raises(coterie.TaskError, match="all results may use 100,000"):
        jobs[-1].result(timeout=0)


@pytest.mark.slow
def test_neither_a_backlog_nor_its_results_fill_the_store(tmp_path):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=4_000_000) as member:
        tasks = Tasks("pages", member)
        echo = tasks.task(lambda page: page)
        with pytest.raises(coterie.QuotaError, match="nearly full"):
            [echo.enqueue("x" * 100_000) for _ in range(50)]
        tasks.work(concurrency=1, burst=True)
        with member.lock("nightly", timeout=TIMEOUT):
            assert tasks.queue.counts() == {"waiting": 0, "running": 0, "failed": 0}


@pytest.mark.slow
def test_a_short_queue_works_in_a_store_that_other_data_has_nearly_filled(tmp_path):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=1_000_000) as member:
        member.kv["much"] = bytes(900_000)
        tasks = Tasks("shop", member)
        task = tasks.task(abs)
        jobs = [task.enqueue(-number) for number in range(10)]
        tasks.drain()
        assert [job.result(timeout=0) for job in jobs] == list(range(10))


@pytest.mark.slow
def test_without_a_reserve_a_backlog_may_use_the_whole_store(tmp_path):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=1_000_000) as member:
        tasks = Tasks("pages", member, reserve=0)
        task = tasks.task(len)
        for _ in range(19):
            task.enqueue("x" * 50_000)
        assert tasks.queue.counts()["waiting"] == 19


@pytest.mark.parametrize("reserve", [-0.1, 1, "1 MB", float("nan")])
def test_a_reserve_that_is_no_fraction_is_refused(reserve):
    with pytest.raises(coterie.ConfigError, match="reserve"):
        Tasks("shop", reserve=reserve)


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_a_module_that_cannot_be_imported_twice_needs_fork(shop):
    shop.write("os.mkdir('once')\ntasks.task(abs)")
    jobs = [shop.enqueue("abs", -1) for _ in range(3)]
    assert shop.start().wait(TIMEOUT) != 0
    assert "--fork" in shop.read("log")
    (shop.directory / "once").rmdir()
    shop.burst("--max-jobs", "1", "--fork")
    assert [job.result(timeout=0) for job in jobs] == [1] * 3


def test_asking_about_jobs_writes_nothing(tasks):
    job = tasks.task(abs).enqueue(1)
    assert job.cancel()
    before = tasks.client.status()
    jobs = job, tasks.job("missing"), tasks.job("")
    assert [each.status() for each in jobs] == ["canceled", "unknown", "unknown"]
    assert tasks.client.status().committed == before.committed
    assert [each.cancel() for each in jobs] == [True, False, False]
    assert tasks.client.status().revision == before.revision


def test_a_timedelta_stands_for_seconds(tasks):
    minute = timedelta(minutes=1)
    tasks = Tasks("shop", tasks.client, result_ttl=minute, ttl=minute, retry_delays=[minute])
    assert tasks.queue is tasks.client.queue("shop", ttl=60, retry_delays=[60])
    job = tasks.task(time_limit=minute, every=minute)(lambda: None).options(delay=minute).enqueue()
    with pytest.raises(TimeoutError, match=r"0\.001 seconds"):
        job.result(timeout=timedelta(milliseconds=1))
    assert Postpone(minute).delay == 60


@pytest.mark.slow
def test_the_command_lists_failed_jobs_and_retries_one(shop):
    shop.write("tasks.task(lambda name: open(name[1:]).read(), name='load', tries=1)")
    job = shop.enqueue("load", "\x1bprices")
    shop.burst()

    def jobs(*options):
        command = [sys.executable, "-m", "coterie", "jobs", "shop", "--url", shop.member.url, *options]
        return subprocess.run(command, cwd=shop.directory, capture_output=True, text=True, check=False)

    listing = jobs().stdout
    assert listing.startswith(f"{job.id} load('")
    assert ("Traceback" in listing, "FileNotFoundError" in listing, "\x1b" in listing) == (True, True, False)
    assert [failure["args"] for failure in json.loads(jobs("--json").stdout)] == [["\x1bprices"]]
    retried = jobs("--retry", job.id, "missing")
    assert (retried.returncode, retried.stdout, job.status()) == (1, "retried 1 job\n", "waiting")
    assert "no failed job has the id missing" in retried.stderr


@pytest.mark.slow
def test_a_process_that_dies_in_a_hook_does_not_use_a_try_or_repeat_the_function(shop):
    shop.write("""
        @tasks.around_job
        def fatal():
            if current_job().task == "before":
                os._exit(1)
            yield
            time.sleep(600)

        tasks.task(lambda: note("before"), name="before", tries=1)
        tasks.task(lambda: note("after"), name="after", time_limit=1)
    """)
    before = shop.enqueue("before")
    after = shop.enqueue("after")
    shop.start()
    with pytest.raises(coterie.TaskError, match="time limit"):
        after.result(timeout=TIMEOUT)
    assert (shop.read(), before.status() in ("waiting", "running")) == ("after\n", True)


@pytest.mark.slow
def test_a_task_that_closes_the_loop_does_not_fail_the_next(shop):
    shop.write("""
        tasks.task(lambda: asyncio.get_event_loop().close(), name="close", tries=1)
        tasks.task(lambda: asyncio.sleep(0), name="sleep", tries=1)
    """)
    jobs = [shop.enqueue(name) for name in ("sleep", "close", "sleep", "close")]
    shop.burst()
    assert ({job.status() for job in jobs}, "Traceback" in shop.read("log")) == ({"done"}, False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "program"),
    [
        ("tasks.task(abs)\ntasks.work(concurrency=1, burst=True)", "import shop"),
        (
            "def main():\n global tasks\n tasks = Tasks('shop')\n tasks.task(abs)\n tasks.work(concurrency=1, burst=True)",
            "import shop; shop.main()",
        ),
        pytest.param(
            "from multiprocessing import get_context\ndef main():\n own = Tasks('shop')\n own.task(abs)\n own.work(concurrency=1, burst=True)",
            "import shop; it = shop.get_context('fork').Process(target=shop.main, daemon=True); it.start(); it.join()",
            marks=pytest.mark.unix("fork"),
        ),
    ],
    ids=["during the import", "created later", "in a daemon"],
)
def test_work_runs_tasks_that_an_import_does_not_provide(shop, source, program):
    shop.write(source)
    job = shop.enqueue("abs", -1)
    assert shop.launch(sys.executable, "-B", "-c", program).wait(TIMEOUT) == 0, shop.read("log")
    assert job.result(timeout=0) == 1


@pytest.mark.slow
def test_a_process_that_hangs_at_its_start_does_not_hold_up_a_stop(shop):
    shop.write("tasks.around_process(lambda: note('connecting') or wait_for('never'))")
    worker = shop.start()
    eventually(shop.read)
    signal_group(worker, signal.SIGINT)
    assert worker.wait(TIMEOUT) == 0


@pytest.mark.slow
def test_a_job_that_exceeds_its_time_limit_shows_where_it_was(shop):
    shop.write_module(read_program(__file__, "shop_with_stuck_jobs.py"))
    expected = {
        "plain": ["plain", "stuck"],
        "blocking": ["blocking", "stuck"],
        "awaiting": ["awaiting", "suspended", "sleep"],
        "native": [],
    }
    for name in expected:
        shop.enqueue(name)
    shop.burst("--time-limit", "0.5")
    traces = {failure.task: failure.traceback for failure in shop.tasks.failures()}
    assert {name: re.findall(r", in (\w+)", trace) for name, trace in traces.items()} == expected
    assert all("TimeoutError: the time limit of 0.5 seconds" in trace for trace in traces.values())
    assert "holds the GIL" in traces["native"]
    assert "await suspended()" in shop.read("log")


@pytest.mark.slow
@pytest.mark.requires(package="django")
@pytest.mark.parametrize("kind", ["def", "async def"])
@pytest.mark.parametrize("drains", [False, True])
def test_a_job_leaves_its_language_and_time_zone_to_no_other_job_but_shares_the_caches(
    shop, kind, drains, monkeypatch
):
    monkeypatch.setenv("TASK_KIND", kind)
    shop.write_module(read_program(__file__, "shop_with_languages.py"))
    jobs = [shop.enqueue("localize") for _ in range(2)]
    if drains:
        assert shop.launch(sys.executable, "-c", "import shop; shop.tasks.drain()").wait(TIMEOUT) == 0
    else:
        shop.burst()
        assert [job.result(timeout=0) for job in jobs] == [1, 1]
    assert shop.read() == "en-us UTC\n" * 2


@pytest.mark.slow
@pytest.mark.requires(package="django")
def test_what_the_import_of_a_django_task_sets_holds_for_all_jobs(shop):
    pytest.importorskip("django.tasks")
    shop.write(
        'TASKS = {"default": {"BACKEND": "coterie.tasks.DjangoBackend"}}\ndel tasks', "site_settings.py"
    )
    shop.write("""
        import decimal
        from django.tasks import task

        decimal.setcontext(decimal.Context(prec=3))

        @task
        def divide():
            note(decimal.Decimal(1) / 3)
    """)
    code = "import os; os.environ['DJANGO_SETTINGS_MODULE'] = 'site_settings'; import shop"
    code += "; shop.divide.enqueue(); shop.divide.enqueue()"
    assert shop.launch(sys.executable, "-c", code).wait(TIMEOUT) == 0, shop.read("log")
    assert shop.start("--burst", module="site_settings").wait(TIMEOUT) == 0, shop.read("log")
    assert shop.read() == "0.333\n" * 2
