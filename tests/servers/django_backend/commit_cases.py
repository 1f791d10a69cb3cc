"""`Tasks(wait_for_commit=True)`, and Coterie's own features in Django's tasks. `test_django_backend.py` runs this file."""

import contextlib
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.http import HttpResponse
from django.tasks import default_task_backend, task
from django.urls import path

from coterie.__main__ import main
from coterie.tasks import Fail, Tasks, current_job
from coterie.tasks._store import worker_client

pytestmark = [
    pytest.mark.django_db(transaction=True, databases="__all__"),
    pytest.mark.usefixtures("coterie_tasks"),
]

tasks = Tasks("shop", wait_for_commit=True)
calls = []


@tasks.task
def echo(value):
    calls.append(value)
    return value


@pytest.fixture(autouse=True)
def clean(monkeypatch):
    monkeypatch.setenv("COTERIE_URL", "memory:")
    calls.clear()


def in_thread(function):
    """Call a function in a thread that has no transaction and holds no job."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function).result()


def work():
    """Run the jobs that are due, as a worker would, and return the arguments of all calls so far."""
    in_thread(lambda: tasks.work(burst=True))
    return calls


@contextlib.contextmanager
def rolled_back(using=None):
    with transaction.atomic(using):
        yield
        transaction.set_rollback(True, using)


@pytest.fixture
def command(capsys):
    def run(*words):
        assert main([*words]) == 0
        worker_client.clear()
        return capsys.readouterr().out

    return run


def test_a_job_is_stored_at_once_and_starts_after_the_last_commit(command):
    echo.enqueue("outside")
    with transaction.atomic("other"):
        with transaction.atomic():
            job = echo.enqueue("inside")
            later = echo.options(delay=100).enqueue("later")
        assert (work(), job.status()) == (["outside"], "waiting")
        assert command("jobs", "--queue=shop", "--status=waiting").count("held for its transaction") == 2
    assert work() == ["outside", "inside"]
    assert (later.info().due_at - later.info().enqueued_at).total_seconds() == pytest.approx(100, abs=5)


def test_without_the_argument_a_job_ignores_the_transaction():
    with rolled_back():
        Tasks("shop", tasks.client).task(echo.__wrapped__).enqueue("alert")
        assert work() == ["alert"]


def test_a_rollback_cancels_and_logs_the_jobs_of_its_savepoint_once(caplog):
    with transaction.atomic(), transaction.atomic("other"):
        echo.enqueue("kept")
        with rolled_back(), rolled_back("other"):
            jobs = [echo.enqueue("dropped"), *echo.enqueue_many(zip("ab"))]
        echo.enqueue("also kept")
    assert (work(), {job.status() for job in jobs}) == (["kept", "also kept"], {"canceled"})
    expected = [f"echo {job.id} is canceled, because its transaction was rolled back" for job in jobs]
    assert sorted(caplog.messages) == sorted(expected)


def test_many_jobs_are_released_in_their_order_with_few_writes(coterie_tasks):
    with transaction.atomic():
        total = tasks.task(sum).enqueue(echo.enqueue_many(zip(range(300))))
        assert work() == []
        before = coterie_tasks.status().revision
    assert coterie_tasks.status().revision - before < 30
    assert (work(), total.result(0)) == ([*range(300)], sum(range(300)))


def test_a_chain_is_held_and_canceled_as_a_whole():
    first = echo.enqueue("first")
    with rolled_back():
        last = echo.enqueue(echo.enqueue(first))
    assert (work(), last.status()) == (["first"], "canceled")
    with transaction.atomic():
        last = echo.enqueue(echo.enqueue(first))
        assert work() == ["first"]
    assert (len(work()), last.result(0)) == (3, "first")


def test_a_held_job_does_not_block_its_line_and_keeps_its_place_after_the_commit():
    in_line = echo.options(line=7)
    with transaction.atomic():
        in_line.enqueue("second")
        in_line.options(priority=-1).enqueue("third")
        in_thread(lambda: in_line.enqueue("first"))
        assert work() == ["first"]
        in_thread(lambda: in_line.options(priority=-2).enqueue("fourth"))
    assert work() == ["first", "second", "third", "fourth"]


def test_a_job_that_was_canceled_stays_so_after_the_commit():
    with transaction.atomic():
        dependent = echo.enqueue(job := echo.enqueue(1))
        job.cancel()
    assert (work(), dependent.status()) == ([], "canceled")


def test_a_drain_in_the_transaction_runs_the_job():
    with transaction.atomic():
        job = echo.enqueue(1)
        tasks.drain()
        assert job.result(0) == 1
    assert work() == [1]


def test_waiting_for_a_result_in_the_transaction_releases_the_job():
    with transaction.atomic():
        with pytest.raises(TimeoutError):
            echo.enqueue(echo.enqueue(1)).result(0)
        assert work() == [1, 1]


# Keys

with_key = pytest.mark.parametrize(
    "keyed", [echo.options(key=7), echo.options(key=7, unique_for=600)], ids=["key", "unique_for"]
)


@with_key
def test_a_held_job_absorbs_no_other(keyed):
    with rolled_back():
        held = keyed.enqueue("held")
        assert in_thread(lambda: keyed.enqueue("free")) != held
    assert work() == ["free"]


@with_key
def test_a_rollback_leaves_the_key_free(keyed):
    with rolled_back():
        keyed.enqueue("held")
    keyed.enqueue("free")
    assert work() == ["free"]


@with_key
def test_a_held_job_is_absorbed_at_the_commit_and_then_stands_for_the_other(keyed):
    free = keyed.enqueue("free")
    with transaction.atomic():
        dependent = echo.enqueue([held := keyed.enqueue("held")])
        assert held != free
    assert work() == ["free", ["free"]]
    assert (held.result(0), dependent.result(0)) == ("free", ["free"])


@pytest.mark.parametrize(("unique_for", "expected"), [(None, ["free", "held"]), (600, ["free"])])
def test_only_unique_for_lets_a_job_that_has_run_before_the_commit_absorb(unique_for, expected):
    keyed = echo.options(key=7, unique_for=unique_for)
    keyed.enqueue("free")
    with transaction.atomic():
        held = keyed.enqueue("held")
        work()
    assert (work(), held.result(0)) == (expected, expected[-1])


@with_key
@pytest.mark.parametrize("commits", [(True, True), (True, False), (False, True)])
def test_two_transactions_at_once_run_one_job(keyed, commits):
    both = threading.Barrier(2, timeout=60)

    def request(database, commits):
        with transaction.atomic(database) if commits else rolled_back(database):
            job = keyed.enqueue(commits)
            both.wait()
        return job

    with ThreadPoolExecutor(2) as threads:
        jobs = [*threads.map(request, ["default", "other"], commits)]
    assert work() == [True]
    assert [job.status() for job in jobs] == ["done" if each else "canceled" for each in commits]


@with_key
def test_a_rollback_spares_the_job_that_has_absorbed_a_released_one(keyed):
    keyed.enqueue("free")
    with rolled_back(), pytest.raises(TimeoutError):
        keyed.enqueue("held").result(0)
    assert work() == ["free"]


def test_the_dependent_of_a_duplicate_whose_result_is_gone_fails_and_holds_up_no_other(coterie_tasks):
    keyed = echo.options(key=7, unique_for=600)
    keyed.enqueue("free")
    work()
    coterie_tasks.kv.delete(prefix="coterie/queue/shop/result/")
    with transaction.atomic():
        dependent = echo.enqueue(keyed.enqueue("held"))
        echo.enqueue("other")
    assert (work(), dependent.status()) == (["free", "other"], "failed")


# Parents


@tasks.task(tries=3)
def parent(plans):
    """Follow the plan of this try: enqueue the child in each of its transactions. Only the last try succeeds."""
    for commits in plans[current_job().try_number - 1]:
        with transaction.atomic() if commits else rolled_back():
            echo.enqueue("child")
    if current_job().try_number < len(plans):
        raise OSError


@task(tries=3)
def django_parent(plans):
    parent(plans)


@pytest.mark.parametrize(
    "plans",
    [[[False], [True]], [[True], [True]], [[True], [False], [True]], [[False, True], [True]]],
    ids=str,
)
@pytest.mark.parametrize("kind", [parent, django_parent], ids=["Tasks", "django.tasks"])
def test_a_retried_parent_has_one_child_whichever_transactions_were_rolled_back(kind, plans):
    kind.enqueue(plans)
    default_task_backend.drain()
    tasks.drain()
    assert calls == ["child"]


@pytest.mark.parametrize(("commits", "status"), [(True, "done"), (False, "canceled")])
def test_a_retry_takes_over_the_child_of_a_try_that_has_died_in_its_transaction(commits, status):
    own = Tasks("own", wait_for_commit=True, retry_delays=[0])
    child = own.task(abs)
    children, callbacks = [], []

    @own.task
    def die_once():
        is_first = current_job().try_number == 1
        with transaction.atomic() if commits and not is_first else rolled_back():
            children.append(child.enqueue(1))
            if is_first:  # a process that is killed neither calls nor drops them
                callbacks.extend(connection.run_on_commit)
        if is_first:
            raise OSError

    die_once.enqueue()
    own.work(burst=True)
    assert (children[0], children[0].status()) == (children[1], status)
    callbacks.clear()


# Views


def view(request):
    echo.enqueue("view")
    assert work() == []
    return HttpResponse(1 / int(request.GET["number"]))


@transaction.non_atomic_requests
async def async_view(_request):
    await echo.aenqueue("async")
    await echo.aenqueue_many([("many",)])
    return HttpResponse()


urlpatterns = [path("", view), path("async", async_view)]


def test_atomic_requests_hold_the_jobs_of_a_view(client, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    with pytest.raises(ZeroDivisionError):
        client.get("/?number=0")
    client.get("/?number=1")
    assert work() == ["view"]


def test_an_async_view_enqueues_in_the_transaction_of_its_thread(async_client):
    with rolled_back():
        async_to_sync(async_view)(None)
        assert work() == []
    async_to_sync(async_client.get)("/async")
    assert work() == ["async", "many"]


@pytest.mark.django_db
def test_a_test_case_holds_no_job_and_absorbs_at_once():
    with transaction.atomic():
        assert echo.options(key=7).enqueue(1) == echo.options(key=7).enqueue(2)
    assert work() == [1]


# Django's own tasks


@task(tries=5)
def decline():
    raise Fail("declined")


@task
def export(rows):
    current_job().report({"rows": rows})
    main(["jobs", "backend_settings", "--status=running", "--json"])
    return current_job().id


def test_fail_ends_a_task_of_django_without_further_tries():
    result = decline.enqueue()
    default_task_backend.drain()
    result.refresh()
    assert (result.status, result.attempts, result.errors[0].exception_class) == ("FAILED", 1, Fail)


def test_a_task_of_django_has_the_id_of_its_result_and_reports_its_progress(capsys):
    result = export.enqueue(40)
    default_task_backend.drain()
    result.refresh()
    assert result.return_value == result.id
    [row] = json.loads(capsys.readouterr().out)
    assert (row["id"], row["progress"]) == (result.id, {"rows": 40})
    main(["jobs", "backend_settings", "--status=done"])
    worker_client.clear()
    assert capsys.readouterr().out.startswith(f"{result.id} commit_cases.export(40) is done at 20")


def test_a_rollback_logs_a_job_of_django_by_the_id_of_its_result(caplog):
    with rolled_back():
        result = decline.enqueue()
    assert f"commit_cases.decline {result.id} is canceled, because its transaction" in caplog.text


@task
def send_mail(text):
    calls.append(text)


def test_a_retry_repeats_a_task_of_django_only_after_a_rollback():
    own, ids = Tasks("own"), []

    @own.task(tries=4)
    def order():
        with rolled_back() if current_job().try_number == 1 else contextlib.nullcontext():
            ids.append(send_mail.enqueue({200: 17, "total": 19}).id)
        raise OSError

    order.enqueue()
    own.drain()
    default_task_backend.drain()
    assert (calls, ids[0] != ids[1], len(set(ids[1:]))) == ([{"200": 17, "total": 19}], True, 1)
