"""Tasks run in workers, and their jobs report how they have ended."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import Empty
from typing import Any

import pytest

import coterie
from coterie.tasks import Postpone, Tasks
from coterie.tasks._process.running import Outcome
from coterie.tasks._worker.periodic import PeriodicJobs
from support.cluster.runners import any_runner_fixture  # noqa: F401 - a fixture
from support.consoles import OWN_GROUP, signal_group
from support.programs import read_program
from support.systems import IS_WINDOWS, skip_on_windows
from support.tasks.graphs import key_of
from support.tasks.tries import run_try, settler_of
from support.waiting import eventually, is_running

pytestmark = pytest.mark.ci

SHOP = read_program(__file__, "shop_with_subprocesses.py")


@pytest.fixture
def tasks() -> Iterator[Tasks]:
    with coterie.connect("memory:", timeout=30) as client:
        yield Tasks("shop", client, tries=2)


@pytest.fixture
def member(tmp_path: Path) -> Iterator[coterie.Member]:
    (tmp_path / "shop.py").write_text(SHOP)
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "data", quota=1_000_000) as member:
        yield member


@contextlib.contextmanager
def worker(directory: Path, *words: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "coterie", "worker", *words]
    with subprocess.Popen(
        command, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **OWN_GROUP
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def remote(member: coterie.Member, name: str) -> Any:
    return Tasks("shop", member).task(name=name)(lambda _: None)


def test_a_job_has_its_result(tasks: Tasks) -> None:
    @tasks.task
    async def pair(a: int, *, b: int) -> tuple[int, int]:
        return a, b

    job = pair.enqueue(1, b=2)
    with pytest.raises(TimeoutError, match="still waiting"):
        job.result(timeout=0.01)
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(tasks.job(job.id).result, 60)
        tasks.work(concurrency=1, burst=True)
        assert waiting.result() == (1, 2)
    assert (job.status(), job.cancel(), tasks.queue.qsize()) == ("done", False, 0)


def test_wrong_arguments_are_refused_where_they_are_given(tasks: Tasks) -> None:
    task: Any = tasks.task(abs)
    for arguments in ((), (1j,)):
        with pytest.raises(TypeError, match="'abs' cannot be enqueued"):
            task.enqueue(*arguments)
    with pytest.raises(TypeError, match="'other' cannot be enqueued"):
        tasks.task(name="other", every=1)(abs)
    with pytest.raises(TypeError, match="retries"):
        Tasks(retries=3)
    for call, message in (
        (lambda: tasks.task(abs), "already has a task"),
        (lambda: tasks.task(time_limit=0)(len), "time_limit"),
        (lambda: tasks.work(concurrency=0), "concurrency"),
        (lambda: Postpone(float("nan")), "delay"),
        (lambda: Tasks(result_ttl=1e10), "result_ttl"),
    ):
        with pytest.raises(coterie.ConfigError, match=message):
            call()


@pytest.mark.slow
def test_each_way_to_fail_has_its_reason_and_spares_the_other_jobs(tasks: Tasks) -> None:
    ways: dict[str, Any] = {
        "ZeroDivisionError: ": lambda: 1 / 0,
        "SystemExit: 0": lambda: sys.exit(0),
        "WorkerDiedError: .* status 3": lambda: os._exit(3),
    }
    if IS_WINDOWS:
        ways["WorkerDiedError: .* status 0xC0000005"] = lambda: os._exit(0xC0000005 - (1 << 32))
    else:
        ways["WorkerDiedError: .* signal 9"] = lambda: os.kill(os.getpid(), signal.SIGKILL)
    jobs = {reason: tasks.task(name=reason)(way).enqueue() for reason, way in ways.items()}
    jobs["time limit of 0.1 seconds"] = tasks.task(name="slow", time_limit=0.1)(
        lambda: time.sleep(600)
    ).enqueue()
    tasks.queue.put("no JSON")
    healthy = tasks.task(abs).enqueue(-1)
    tasks.work(concurrency=2, burst=True)
    for reason, job in jobs.items():
        with pytest.raises(coterie.TaskError, match=reason):
            job.result(timeout=0)
    assert healthy.result(timeout=0) == 1
    assert tasks.queue.counts() == {"waiting": 0, "running": 0, "failed": 6}
    assert (tasks.queue.discard_failures(), jobs["SystemExit: 0"].status()) == (6, "unknown")


@pytest.mark.slow
def test_a_worker_outlasts_many_crashes_in_a_row(tasks: Tasks) -> None:
    crash = tasks.task(name="crash")(lambda: os._exit(3))
    for _ in range(8):
        crash.enqueue()
    eventually(lambda: tasks.work(concurrency=1, burst=True) or not tasks.queue.qsize())
    assert len(tasks.queue.failures()) == 8


def test_a_postponed_job_keeps_its_tries(tasks: Tasks, tmp_path: Path) -> None:
    @tasks.task
    def patient() -> None:
        if (count := len([*tmp_path.iterdir()])) < 4:
            (tmp_path / str(count)).touch()
            raise Postpone(0)
        raise Postpone(600)

    job = patient.enqueue()
    tasks.work(concurrency=1, burst=True)
    assert (job.status(), len([*tmp_path.iterdir()])) == ("waiting", 4)


def test_only_a_waiting_job_can_be_canceled(tasks: Tasks) -> None:
    task = tasks.task(abs)
    job = task.options(key="one").enqueue(1)
    assert task.options(key="one").enqueue(2).id == job.id
    with tasks.queue.get(timeout=0) as item:
        assert (job.status(), job.cancel()) == ("running", False)
        item.give_back()
    assert (job.cancel(), job.cancel(), tasks.queue.qsize()) == (True, True, 0)
    with pytest.raises(coterie.TaskError, match="was canceled"):
        job.result()


@pytest.mark.slow
def test_a_result_expires(tasks: Tasks) -> None:
    tasks = Tasks("brief", tasks.client, result_ttl=0.1)
    job = tasks.task(abs).enqueue(1)
    tasks.work(concurrency=1, burst=True)
    eventually(lambda: job.status() == "unknown")


@pytest.mark.slow
def test_results_and_cancellations_take_no_leases() -> None:
    with coterie.Cluster(1, leases_max=5) as cluster, cluster.connect() as client:
        tasks = Tasks("many", client)
        task = tasks.task(abs)
        assert all(task.enqueue(number).cancel() for number in range(10))
        jobs = [task.enqueue(-number) for number in range(10)]
        tasks.work(concurrency=1, burst=True)
        assert [job.result(timeout=0) for job in jobs] == list(range(10))


def test_all_workers_together_enqueue_one_job_in_each_period(
    tasks: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    tasks.task(name="tick", every=60)(lambda: None)
    workers = [PeriodicJobs(tasks._store) for _ in range(4)]
    now = [0]
    monkeypatch.setattr(time, "time", lambda: now[0])
    with ThreadPoolExecutor(4) as threads:
        for now[0], count in ((6010, 1), (6059, 0), (6060, 1), (6030, 0), (9000, 1)):
            list(threads.map(PeriodicJobs.enqueue_due, workers))
            assert tasks.queue.qsize() == count
            tasks.client.kv.delete(prefix=key_of(tasks, "live/item/"))


@pytest.mark.usefixtures("any_runner")
def test_a_queue_counts_its_items(tmp_path: Path) -> None:
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member:
        jobs = member.queue("jobs", tries=1)
        for number in range(6):
            jobs.put(str(number))
        jobs.get(timeout=0).give_back(reason="no such user")
        jobs.get(timeout=0).postpone(600)
        with jobs.get(timeout=0), jobs.get(timeout=0):
            assert jobs.counts() == {"waiting": 3, "running": 2, "failed": 1}
        assert jobs.failure_reasons() == [(b"0", "no such user")]


def test_jobs_finish_in_a_full_store(member: coterie.Member) -> None:
    tasks = Tasks("shop", member)
    job = tasks.task(abs).enqueue(1)
    with pytest.raises(coterie.QuotaError):
        [member.kv.put(f"much/{number}", bytes(30_000)) for number in range(40)]
    tasks.work(concurrency=1, burst=True)
    assert job.status() == "unknown"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("signals", "task", "status"),
    [(1, "wait_for", "done"), (2, "wait_with_two_tries", "waiting"), (2, "wait_for", "failed")],
    ids=["one signal", "two signals", "two signals and only one try"],
)
def test_a_signal_lets_jobs_end_and_a_second_one_returns_them(
    member: coterie.Member, tmp_path: Path, signals: int, task: str, status: str
) -> None:
    first, second = (remote(member, task).enqueue("go") for _ in range(2))
    with worker(tmp_path, "shop", "--url", member.url, "--concurrency", "1") as process:
        assert process.stderr is not None
        eventually((tmp_path / "started").exists)
        signal_group(process, signal.SIGINT if IS_WINDOWS else signal.SIGTERM)
        assert any("stopping" in line for line in process.stderr)
        if signals == 1:
            (tmp_path / "go").touch()
        elif IS_WINDOWS:
            time.sleep(1)  # an earlier Ctrl-C counts as a copy of the first
            signal_group(process, signal.SIGINT)
        else:
            process.send_signal(signal.SIGINT)
        assert process.wait(60) == (0 if signals == 1 else 130)
    assert (first.status(), second.status()) == (status, "waiting")
    with member.queue("shop").get(timeout=0) as item:
        assert (json.loads(item.value)["args"], item.tries) == (["go"], 1)


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_a_signal_to_the_worker_does_not_end_the_subprocess_of_a_job(
    member: coterie.Member, tmp_path: Path
) -> None:
    job = Tasks("shop", member).task(name="supervise")(lambda: None).enqueue()
    with worker(tmp_path, "shop", "--url", member.url, "--concurrency", "1") as process:
        assert process.stderr is not None
        eventually((tmp_path / "started").exists)
        os.killpg(process.pid, signal.SIGINT)
        assert any("stopping" in line for line in process.stderr)
        (tmp_path / "go").touch()
        assert process.wait(60) == 0
    assert job.result(timeout=0) == (-signal.SIGTERM, 0)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["time limit", "stop", "kill"])
def test_threads_and_programs_of_a_job_end_with_its_process(
    member: coterie.Member, tmp_path: Path, end: str
) -> None:
    job = remote(member, "leave_behind").enqueue(0 if end == "stop" else 600)
    options = "--concurrency", "1", "--time-limit", "5" if end == "time limit" else "600"
    with worker(tmp_path, "shop", "--url", member.url, *options) as process:
        eventually((tmp_path / "started").exists)
        program = int((tmp_path / "pid").read_text())
        if end == "stop":
            signal_group(process, signal.SIGINT)
        elif end == "kill":
            process.kill()
        eventually(lambda: not is_running(program))
        if end == "stop":
            assert process.communicate(timeout=20)[0] == "printed\n"
            assert (process.wait(), job.status()) == (0, "done")


def test_a_job_that_succeeds_after_its_worker_was_given_up_is_no_failure(tasks: Tasks) -> None:
    tasks = Tasks("shop", tasks.client, tries=1)
    job = tasks.task(abs).enqueue(-1)

    def call_in_an_outage(*_: Any) -> Any:
        tasks.client.kv.delete(prefix=key_of(tasks, "live/consumer/"))
        with pytest.raises(Empty):
            tasks.queue.get(timeout=0)
        assert job.status() == "failed"
        return Outcome("done", result=b"1")

    run_try(settler_of(tasks, tasks.queue), tasks.queue.get(timeout=0), call_in_an_outage)
    assert (job.result(timeout=0), tasks.queue.counts()) == (1, {"waiting": 0, "running": 0, "failed": 0})


def test_a_task_takes_the_arguments_that_its_function_takes(tasks: Tasks) -> None:
    def add(injected: str, self: str) -> str:
        return injected + self

    task = tasks.task(functools.wraps(add)(lambda self: add("\udc80", self)))
    job = task.enqueue(self="é" * 700_000)
    tasks.work(concurrency=1, burst=True)
    assert job.result(timeout=0) == task(self="é" * 700_000)


def test_a_job_that_absorbs_a_duplicate_keeps_its_arguments(tasks: Tasks) -> None:
    keyed = tasks.task(abs).options(key="k")
    first, second = keyed.enqueue(-1), keyed.enqueue(-2)
    tasks.drain()
    assert (second.id, second.result()) == (first.id, 1)


def test_each_task_has_its_own_keys(tasks: Tasks) -> None:
    jobs = {task.options(key="7").enqueue(7).id for task in (tasks.task(abs), tasks.task(repr))}
    assert len(jobs) == tasks.queue.qsize() == 2


def test_each_tasks_object_reads_the_environment(
    member: coterie.Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    for url in ("memory:", member.url):
        monkeypatch.setenv("COTERIE_URL", url)
        with (tasks := Tasks("shop")).client:
            tasks.task(abs).enqueue(1)
    assert member.queue("shop").qsize() == 1


def test_options_add_to_earlier_ones(tasks: Tasks) -> None:
    task = tasks.task(abs).options(delay=3600, key="once")
    job = task.options(priority=1).enqueue(-1)
    assert task.enqueue(-1).id == job.id
    with pytest.raises(Empty):
        tasks.queue.get(timeout=0)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_task_enqueues_through_the_client_of_the_command(
    member: coterie.Member, tmp_path: Path, method: str
) -> None:
    if method == "fork":
        skip_on_windows("fork")
    start = f"import multiprocessing\nmultiprocessing.set_start_method({method!r}, force=True)"
    (tmp_path / "shop.py").write_text(f"{start}\n{SHOP}")
    job = remote(member, "delegate").enqueue("shop.py")
    with worker(tmp_path, member.url, "shop:tasks", "--burst", "--concurrency", "1") as process:
        assert process.wait(60) == 0
    assert Tasks("shop", member).job(job.result(timeout=0)).result(timeout=0) == "shop.py"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("shop.py", "not the name of a module"),
        ("C:/shop/jobs.py" if IS_WINDOWS else "/shop/jobs.py", "not the name of a module"),
        ("missing", "there is no module"),
        ("json", "has no coterie.tasks.Tasks"),
        ("two --url memory:", "choose one queue with MODULE:NAME"),
        ("two:b --timeout 3", "has its own client"),
    ],
)
def test_the_command_says_what_is_wrong_with_its_module(tmp_path: Path, words: str, message: str) -> None:
    (tmp_path / "two.py").write_text(
        "import coterie\na, b = coterie.tasks.Tasks('a'), coterie.tasks.Tasks('b', coterie.connect('memory:'))"
    )
    with worker(tmp_path, *words.split()) as process:
        assert message in process.communicate(timeout=60)[1]
        assert process.returncode == 1


@pytest.mark.slow
def test_ctrl_c_leaves_no_lock_of_the_worker_held(tasks: Tasks) -> None:
    nap = tasks.task(name="nap")(lambda: time.sleep(0.02))

    def interrupt(frame: Any, event: str, function: Any) -> None:
        nonlocal has_threads, locks
        has_threads |= frame.f_code is ThreadPoolExecutor.submit.__code__
        if has_threads and event == "c_return" and function.__name__ in ("acquire", "__enter__"):
            locks += 1
            if locks == fatal:
                signal.raise_signal(signal.SIGINT)

    # The signal comes right after the first lock that this thread acquires, then after the second, and so on.
    for fatal in range(1, 13):  # noqa: B007 - `interrupt` reads it
        job, has_threads, locks = nap.enqueue(), False, 0
        sys.setprofile(interrupt)
        try:
            with contextlib.suppress(KeyboardInterrupt):
                tasks.work(concurrency=1, burst=True)
        finally:
            sys.setprofile(None)
        assert job.status() in ("waiting", "done")
        job.cancel()


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
@pytest.mark.unix("fork")
def test_a_child_of_a_job_ends_when_it_leaves_the_task(tasks):
    @tasks.task
    def fork(status):
        if child := os.fork():
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        return sys.exit(status) if status else None

    jobs = [fork.enqueue(status) for status in (0, 3)]
    tasks.work(concurrency=1, burst=True)
    assert [job.result() for job in jobs] == [0, 3]


@pytest.mark.unix("signals")
def test_a_job_leaves_no_alarm_for_the_next(tasks):
    alarm = tasks.task(lambda seconds: signal.alarm(seconds))  # noqa: PLW0108 - a task needs a signature
    jobs = [alarm.enqueue(600), alarm.enqueue(0)]
    tasks.work(concurrency=1, burst=True)
    assert [job.result() for job in jobs] == [0, 0]


def test_a_postponement_in_an_exception_group_uses_no_try(tasks):
    @tasks.task
    def later():
        raise ExceptionGroup("as from a task group", [Postpone(600)])

    job = later.enqueue()
    tasks.work(concurrency=1, burst=True)
    assert job.status() == "waiting"


@pytest.mark.parametrize("name", ["delay", "apply_async"])
def test_celerys_methods_are_missing_and_point_to_enqueue(tasks: Tasks, name: str) -> None:
    task = tasks.task(abs)
    with pytest.raises(AttributeError, match=f"no method '{name}': call enqueue"):
        getattr(task, name)
    assert name not in dir(task)
    setattr(task, name, task.enqueue)
    assert getattr(task, name)(-1).status() == "waiting"


def test_a_misspelled_attribute_of_a_task_raises_the_usual_error(tasks: Tasks) -> None:
    with pytest.raises(AttributeError, match="'Task' object has no attribute 'enque'"):
        tasks.task(abs).enque(-1)


def test_the_mapping_of_all_keys_leaves_out_the_jobs() -> None:
    with coterie.connect("memory:") as client:
        job = Tasks("shop", client).task(abs).enqueue(-1)
        assert list(client.kv) == []
        client.kv.clear()
        assert job.status() == "waiting"
        client.kv.delete(prefix="coterie/")
        assert job.status() == "unknown"
