"""What Django's reference and its tests of backends ask of a backend. `test_django_backend.py` runs this file."""

import asyncio
import json
import logging
import os
import pickle
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import cloudpickle
import pytest
from asgiref.sync import async_to_sync
from django.core import checks
from django.core.signals import request_finished
from django.db import connection, transaction
from django.dispatch import receiver
from django.tasks import TaskResultStatus as Status, default_task_backend as backend, task, task_backends
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist, TaskResultMismatch
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone

import coterie
from coterie.tasks import DjangoBackend, DjangoTestRunner, Tasks, current_job

calls = []


@task
def echo(*args, **kwargs):
    calls.append(args)
    return args, kwargs


@task
async def echo_later(*args, **kwargs):
    await asyncio.sleep(0)
    return args, kwargs


@task
def count_by_number():
    return {"totals": {1: 20}, "~odd": {"~key": 1}}


@task
def fail(name):
    raise {"ValueError": ValueError, "SystemExit": SystemExit, "KeyboardInterrupt": KeyboardInterrupt}[name](
        "no"
    )


@task
def unstorable(size):
    calls.append(size)
    return "x" * size or {"error": OSError()}


@task(takes_context=True, tries=4)
def succeed_in(context, attempt):
    result = context.task_result
    assert (result.status, len(result.errors)) == (Status.RUNNING, context.attempt - 1)
    if context.attempt < attempt:
        raise OSError(context.attempt)
    return result.id, result.task.get_result(result.id).status


@task(time_limit=2)
def misbehave(way):
    if way != "hang":
        os.kill(os.getppid() if way == "worker" else os.getpid(), 9)
    time.sleep(600)


def export():
    yield 1


@receiver(task_finished)
def note_end(task_result, **_):
    if path := os.environ.get("ENDS"):
        errors = [error.exception_class.__name__ for error in task_result.errors]
        with Path(path).open("a") as file:
            print(
                task_result.id,
                task_result.status,
                task_result.attempts,
                *errors,
                sys.exc_info()[0] is None,
                file=file,
            )


@pytest.fixture(autouse=True)
def clean(request):
    calls.clear()
    if "worker" not in request.node.name:
        request.getfixturevalue("coterie_tasks")


def finished(result):
    result.task.get_backend().drain()
    result.refresh()
    assert result.is_finished
    assert result.enqueued_at <= result.started_at <= result.last_attempted_at <= result.finished_at
    return result


def test_the_backend_supports_everything():
    assert isinstance(task_backends["default"], DjangoBackend)
    assert all(getattr(backend, f"supports_{it}") for it in ("defer", "async_task", "get_result", "priority"))
    assert (backend.alias, backend.options, checks.run_checks()) == ("default", {}, [])


@pytest.mark.parametrize("dumps", [pickle.dumps, cloudpickle.dumps])
def test_the_pickle_of_a_result_names_the_module_that_the_last_release_has(dumps):
    data = dumps(echo.enqueue())
    assert b"coterie.tasks._django" in data
    assert b"_make_skeleton_class" not in data  # cloudpickle's copy of a class
    assert pickle.loads(data).task == echo


def test_the_last_releases_pickles_of_the_classes_load():
    assert pickle.loads(b"ccoterie.tasks._django\nDjangoBackend\n.") is DjangoBackend
    assert pickle.loads(b"ccoterie.tasks._django_tests\nDjangoTestRunner\n.") is DjangoTestRunner


@pytest.mark.parametrize("function", [echo, echo_later])
def test_a_result_is_ready_and_then_successful(function):
    result = function.enqueue(1, (b"two",), three=3)
    assert (result.status, result.attempts, result.started_at, result.finished_at) == (
        Status.READY,
        0,
        None,
        None,
    )
    assert (result.task, result.args, result.kwargs) == (function, [1, ["two"]], {"three": 3})
    assert result == function.get_result(result.id) == pickle.loads(pickle.dumps(result))
    assert len(result.id) < 64
    with pytest.raises(ValueError, match="not finished"):
        _ = result.return_value
    assert finished(result).return_value == [[1, ["two"]], {"three": 3}]
    assert (result.status, result.attempts, result.errors) == (Status.SUCCESSFUL, 1, [])
    assert result == backend.get_result(result.id)


@pytest.mark.parametrize("run", [lambda test: asyncio.run(test()), lambda test: async_to_sync(test)()])
def test_the_asynchronous_methods_do_the_same(run):
    async def test():
        results = [await function.aenqueue(1) for function in (echo, echo_later)]
        assert results == [await backend.aget_result(result.id) for result in results]
        await backend.adrain()
        for result in results:
            await result.arefresh()
            assert result.return_value == [[1], {}]

    run(test)


@pytest.mark.parametrize("kind", [ValueError, SystemExit])
def test_a_failure_has_its_class_and_traceback_and_is_logged_once(kind, caplog):
    result = finished(fail.enqueue(kind.__name__))
    [error] = result.errors
    assert (result.status, result.attempts, error.exception_class) == (Status.FAILED, 1, kind)
    assert error.traceback.endswith(f"{kind.__name__}: no\n")
    with pytest.raises(ValueError, match="Task failed"):
        _ = result.return_value
    assert [
        it.exc_info[0] for it in caplog.records if (it.name, it.levelname) == ("django.tasks", "ERROR")
    ] == [kind]
    assert error.traceback.count("  File ") == 1


def test_ctrl_c_is_no_failure():
    result = fail.enqueue("KeyboardInterrupt")
    with pytest.raises(KeyboardInterrupt):
        backend.drain()
    assert fail.get_result(result.id).status == Status.READY


@pytest.mark.parametrize(("size", "message"), [(0, "Unsupported type"), (2_000_000, "1.5 MB")])
def test_a_value_that_cannot_be_stored_fails_without_a_retry(size, message):
    result = finished(unstorable.using(backend="patient").enqueue(size))
    assert (result.status, calls) == (Status.FAILED, [size])
    assert message in result.errors[0].traceback


def test_the_context_and_the_result_count_the_tries():
    result = finished(succeed_in.enqueue(3))
    assert (result.return_value, result.attempts) == ([result.id, "RUNNING"], 3)
    assert [error.traceback[-2] for error in result.errors] == ["1", "2"]
    assert len(finished(succeed_in.enqueue(9)).errors) == 4
    assert finished(fail.using(backend="patient", queue_name="any").enqueue("ValueError")).attempts == 3


def test_a_result_keeps_its_keys_as_with_the_immediate_backend():
    assert finished(count_by_number.enqueue()).return_value == count_by_number.call()


def test_a_failure_outlasts_its_history(coterie_tasks):
    result = finished(fail.enqueue("ValueError"))
    assert coterie_tasks.kv.delete(prefix="coterie/queue/django.default.default/history/") == 1
    assert fail.get_result(result.id) == result


def test_signals_and_logs_follow_a_job(caplog):
    seen = []

    def listen(sender, task_result, **_):
        seen.append((sender, task_result.status))
        assert task_result.status == Status.READY, "an error in a receiver does not affect the job"

    for signal in (task_enqueued, task_started, task_finished):
        signal.connect(listen)
    with caplog.at_level(logging.DEBUG, "django.tasks"):
        result = finished(echo.enqueue())
    for signal in (task_enqueued, task_started, task_finished):
        signal.disconnect(listen)
    assert seen == [(DjangoBackend, status) for status in (Status.READY, Status.RUNNING, Status.SUCCESSFUL)]
    records = [record for record in caplog.records if record.name == "django.tasks"]
    assert [(result.id in record.message, record.exc_info) for record in records] == [(True, None)] * 3


def test_higher_priorities_come_first_and_deferred_jobs_last():
    deferred = echo.using(priority=100, run_after=timezone.now() + timedelta(hours=1))
    result = deferred.enqueue("deferred")
    for priority in (-100, 0, 100):
        echo.using(priority=priority).enqueue(priority)
    echo.using(run_after=timezone.now() - timedelta(hours=1)).enqueue("overdue")
    backend.drain()
    assert calls == [(100,), (0,), ("overdue",), (-100,), ("deferred",)]
    assert echo.get_result(result.id).task == deferred


@pytest.mark.parametrize("id", ["123", 123, "", "default-" + "0" * 32, "other-" + "0" * 32])
def test_an_unknown_id_has_no_result(id):
    with pytest.raises(TaskResultDoesNotExist):
        backend.get_result(id)


def test_wrong_calls_and_settings_are_refused(settings):
    with pytest.raises(TaskResultMismatch):
        fail.get_result(echo.enqueue().id)
    for call in (lambda: echo.enqueue(OSError()), fail.enqueue):
        with pytest.raises(TypeError):
            call()
    with pytest.raises(InvalidTask, match="longer than 30"):
        echo.using(backend="patient", queue_name="x" * 31)
    bulk = echo.using(queue_name="bulk-mail")
    for options in ({"retries": 3}, {"tries": 0}, {"hold_timeout": -1}, {"enqueue_on_commit": "no"}):
        configure(settings, **options)
        assert [error.id for error in checks.run_checks()] == ["coterie.E001"]
    with pytest.raises(InvalidTask, match="bulk-mail"):
        bulk.enqueue()


def due_in(client):
    """Return the seconds until each job of the default queue is due, rounded to tens."""
    prefix = "coterie/queue/django.default.default"
    entries = [entry for part in ("live", "live+") for entry in client.kv.range(f"{prefix}/{part}/item/")]
    times = [json.loads(entry.value.partition(b"\n")[0])["due"] for entry in entries]
    return sorted(round(due - time.time(), -1) if due else 0 for due in times)


def configure(settings, **options):
    settings.TASKS = {"default": {"BACKEND": "coterie.tasks.DjangoBackend", "OPTIONS": options}}


@pytest.mark.django_db(transaction=True, databases="__all__")
def test_a_job_is_stored_at_once_and_held_until_the_last_commit(coterie_tasks):
    with transaction.atomic("other"):
        with transaction.atomic():
            for seconds in (0, 100, 1000):
                echo.using(run_after=timezone.now() + timedelta(seconds=seconds)).enqueue()
        assert due_in(coterie_tasks) == [300, 300, 1000]
    assert due_in(coterie_tasks) == [0, 100, 1000]


@pytest.mark.django_db(transaction=True)
def test_a_rollback_cancels_the_jobs_of_its_savepoint_or_transaction(coterie_tasks, settings):
    configure(settings, hold_timeout=timedelta(minutes=1))
    for rolls_back in (True, False):
        with transaction.atomic():
            with transaction.atomic():
                echo.enqueue("kept")
            with transaction.atomic():
                echo.enqueue("savepoint")
                echo.using(run_after=timezone.now() + timedelta(days=1)).enqueue("deferred")
                transaction.set_rollback(True)
            savepoint = connection.savepoint()
            echo.enqueue("manual savepoint")
            transaction.savepoint_rollback(savepoint)
            request_finished.send(None)
            assert due_in(coterie_tasks) == [60]
            transaction.set_rollback(rolls_back)
        assert due_in(coterie_tasks) == ([] if rolls_back else [0])
    backend.drain()
    assert calls == [("kept",)]


@pytest.mark.django_db(transaction=True)
def test_a_savepoint_that_reuses_a_number_cancels_no_earlier_job(coterie_tasks):
    with transaction.atomic():
        for _ in range(2):
            transaction.savepoint_commit(connection.savepoint())
        echo.enqueue("kept")
        transaction.clean_savepoints()
        with transaction.atomic():
            transaction.set_rollback(True)
    assert due_in(coterie_tasks) == [0]


@pytest.mark.django_db(transaction=True, databases="__all__")
def test_a_rollback_in_any_database_cancels_a_job(coterie_tasks):
    with transaction.atomic("other"):
        with transaction.atomic():
            result = echo.enqueue()
        transaction.set_rollback(True, "other")
    assert due_in(coterie_tasks) == []
    with pytest.raises(TaskResultDoesNotExist):
        result.refresh()


def test_a_generator_is_no_task():
    with pytest.raises(InvalidTask, match="generator function"):
        task(export)


@pytest.mark.django_db(transaction=True)
def test_a_callback_that_fails_does_not_keep_a_job_held(coterie_tasks):
    with pytest.raises(ZeroDivisionError), transaction.atomic():  # noqa: PT012 - the commit raises it
        transaction.on_commit(lambda: 1 / 0)
        echo.enqueue()
    assert due_in(coterie_tasks) == [0]


@pytest.mark.django_db(transaction=True)
def test_only_the_enqueuing_thread_releases_a_job_by_asking_for_it(coterie_tasks):
    with transaction.atomic(), ThreadPoolExecutor(1) as other:
        first, second = echo.enqueue(), echo.enqueue()
        other.submit(first.refresh).result()
        assert due_in(coterie_tasks) == [300, 300]
        first.refresh()
        assert due_in(coterie_tasks) == [0, 300]
        assert finished(second).status == Status.SUCCESSFUL
    assert (due_in(coterie_tasks), len(calls)) == ([], 2)


@pytest.mark.django_db(transaction=True)
def test_a_commit_does_not_revive_a_job_that_has_run_or_fail_in_an_outage(coterie_tasks, caplog):
    with transaction.atomic():
        echo.enqueue()
        coterie_tasks.kv.delete(prefix="coterie/queue/")
    assert due_in(coterie_tasks) == []
    with transaction.atomic():
        echo.enqueue()
        coterie_tasks.close()
    assert "up to 1 jobs wait until their hold_timeout is over" in caplog.text


@pytest.mark.django_db
def test_a_test_case_holds_no_job_and_gets_no_callback(coterie_tasks, django_capture_on_commit_callbacks):
    with django_capture_on_commit_callbacks() as callbacks, transaction.atomic():
        echo.enqueue()
    assert (due_in(coterie_tasks), callbacks) == ([0], [])


@pytest.mark.django_db(transaction=True)
def test_options_turn_the_hold_off_or_enqueue_at_the_commit(coterie_tasks, settings):
    configure(settings, enqueue_on_commit=True)
    for rolls_back in (True, False):
        with transaction.atomic():
            result = echo.enqueue()
            assert due_in(coterie_tasks) == []
            transaction.set_rollback(rolls_back)
    assert (finished(result).status, len(calls)) == (Status.SUCCESSFUL, 1)
    configure(settings, hold_timeout=0)
    with transaction.atomic():
        echo.enqueue()
        assert due_in(coterie_tasks) == [0]


@pytest.mark.parametrize("slots", [["--concurrency=1"], ["--concurrency=4", "--processes=1"]])
def test_a_worker_serves_all_queues_and_reports_what_ends_a_process(tmp_path, monkeypatch, settings, slots):
    def command(*words):
        return subprocess.run([sys.executable, "-m", "coterie", *words], check=False).returncode

    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "data") as member:
        monkeypatch.setenv("COTERIE_URL", member.url)
        settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": {"url": member.url}}}
        monkeypatch.setenv("ENDS", str(tmp_path / "ends"))
        monkeypatch.delenv("DJANGO_SETTINGS_MODULE")
        work = "worker", "backend_settings", "--burst", *slots
        results = [misbehave.enqueue("worker")]
        assert command(*work, "--queue", "default") == -9
        results.append(misbehave.enqueue("process"))
        assert command(*work, "--queue", "default") == 0
        results.append(misbehave.enqueue("hang"))
        bulk = echo_later.using(queue_name="bulk-mail").enqueue(1)
        assert command(*work) == 0
        assert echo_later.get_result(bulk.id).return_value == [[1], {}]
        errors = [[error.exception_class for error in misbehave.get_result(it.id).errors] for it in results]
        assert errors == [[coterie.WorkerDiedError], [coterie.WorkerDiedError], [TimeoutError]]
        assert [misbehave.get_result(result.id).attempts for result in results] == [1, 1, 1]
        ends = [
            f"{it.id} FAILED 1 {error[0].__name__} False" for it, error in zip(results, errors, strict=True)
        ]
        assert sorted((tmp_path / "ends").read_text().splitlines()) == sorted(
            [*ends, f"{bulk.id} SUCCESSFUL 1 True"]
        )
        assert command("jobs", "backend_settings", "--retry", results[1].id) == 0
        assert misbehave.get_result(results[1].id).status == Status.READY
        assert len(Tasks("django.default.default", member).failures()) == 2


def test_a_worker_sets_django_up_for_a_tasks_object_that_needs_models(tmp_path):
    (tmp_path / "classic.py").write_text(
        "from django.apps import apps\n"
        "from coterie.tasks import Tasks\n"
        "apps.get_models()\n"
        "tasks = Tasks('classic')\n"
        "tasks.task(lambda: apps.ready, name='ready')\n"
    )
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "data") as member:
        job = Tasks("classic", member).task(lambda: None, name="ready").enqueue()
        options = "--url", member.url, "--burst", "--concurrency", "1"
        subprocess.run(
            [sys.executable, "-m", "coterie", "worker", "classic", *options], env=environment, check=True
        )
        assert job.result(timeout=0) is True


@task
def count_keys(mapping):
    return len(mapping)


def test_arguments_follow_djangos_rules():
    result = count_keys.enqueue({1: (2, b"3")})
    assert count_keys.get_result(result.id).args == [{"1": [2, "3"]}]


def add_language(name, headers):
    headers["language"] = f"fr for {name.rpartition('.')[2]}"


def note_headers():
    calls.append(current_job().headers["language"])


@task(takes_context=True)
def show_call(context, *_args):  # noqa: ARG001 - Django needs that name
    return [current_job().args, "traceparent" in current_job().headers]


@pytest.mark.django_db(transaction=True)
def test_hooks_and_traces_reach_the_jobs(settings):
    sdk = pytest.importorskip("opentelemetry.sdk.trace")
    hooks = {"around_enqueue": [f"{__name__}.add_language"], "around_job": [f"{__name__}.note_headers"]}
    options = {"url": "memory:", "tracing": True, **hooks}
    settings.TASKS = {"default": {"BACKEND": "coterie.tasks.DjangoBackend", "OPTIONS": options}}
    with sdk.TracerProvider().get_tracer("site").start_as_current_span("request"):
        result = show_call.enqueue(7)
    backend.drain()
    result.refresh()
    assert (result.return_value, calls[-1]) == ([[7], True], "fr for show_call")
