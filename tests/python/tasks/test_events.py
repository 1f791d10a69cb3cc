"""Each try ends with one event, which the log and the metrics read, whatever the cause."""

import logging
import os
import re
import threading
import traceback
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from prometheus_client.parser import text_string_to_metric_families

import coterie
from coterie.tasks import Tasks
from coterie.tasks._process.running import Outcome
from support.tasks.graphs import key_of
from support.tasks.tries import begin, run_try, settler_of
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually


class DeclinedError(Exception):
    def __init__(self, *, card):
        self.card = card

    def __str__(self):
        return f"card {self.card}"


@pytest.fixture
def tasks():
    with coterie.connect("memory:", timeout=30) as client:
        yield Tasks("shop", client, tries=2, retry_delays=[0])


def errors_in(caplog):
    return [record for record in caplog.records if record.levelno == logging.ERROR]


def lose_workers(tasks):
    tasks.client.kv.delete(prefix=key_of(tasks, "live/consumer/"))


@pytest.mark.parametrize(
    "error", [KeyError("tea"), ValueError(1, 2), OSError(2, "gone", "x"), DeclinedError(card=7)]
)
def test_the_log_record_has_the_class_the_message_the_frames_and_the_cause(tasks, caplog, error):
    def pay():
        raise error from LookupError("cause")

    tasks.task(lambda: pay(), name="order", tries=1).enqueue()  # noqa: PLW0108 - it adds a frame
    tasks.drain()
    [record] = errors_in(caplog)
    kind, logged, frames = record.exc_info
    assert (kind.__module__, kind.__name__, str(logged)) == (
        type(error).__module__,
        type(error).__name__,
        str(error),
    )
    assert [(frame.name, frame.line[:11]) for frame in traceback.extract_tb(frames)] == [
        ("<lambda>", "tasks.task("),
        ("pay", "raise error"),
    ]
    assert (type(logged.__cause__), caplog.text.count("raise error from")) == (LookupError, 1)
    assert (kind is type(error)) == (not isinstance(error, DeclinedError))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
@pytest.mark.parametrize("processes", [None, 1])
def test_a_time_limit_and_a_death_are_logged_with_an_exception(tasks, caplog, processes):
    tasks.task(lambda: threading.Event().wait(), name="hang", tries=1, time_limit=0.2).enqueue()
    tasks.work(concurrency=2, processes=processes, burst=True)
    tasks.task(lambda: os._exit(1), name="die", tries=1).enqueue()
    tasks.work(concurrency=2, processes=processes, burst=True)
    hang, die = (record.exc_info for record in errors_in(caplog))
    assert (hang[0], traceback.extract_tb(hang[2])[0].name) == (TimeoutError, "<lambda>")
    assert die[0] is coterie.WorkerDiedError


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
@pytest.mark.parametrize(("tries", "losses", "status"), [(2, 1, "done"), (1, 1, "failed"), (2, 2, "failed")])
def test_the_next_worker_logs_the_try_of_a_lost_one(tasks, caplog, tries, losses, status):
    job = tasks.task(abs, tries=tries).enqueue(1)
    items = []
    for _ in range(losses):
        items.append(tasks.queue.get(timeout=0))
        lose_workers(tasks)
    tasks.work(concurrency=1, burst=True)
    [record] = errors_in(caplog)
    assert record.message == f"abs {job.id} has failed in try {losses}: its worker died or was disconnected"
    assert (record.exc_info[0], job.status()) == (coterie.WorkerDiedError, status)
    for item in items:
        with pytest.raises(coterie.LockLostError):
            item.done()


@pytest.mark.parametrize("outcome", [Outcome("done", result=b"1"), Outcome("failed"), Outcome("postponed")])
def test_a_worker_that_is_offered_its_running_job_goes_on_with_that_try(tasks, outcome):
    job = tasks.task(abs).enqueue(1)
    settler = settler_of(tasks, tasks.queue)

    def run_through_an_outage(current):
        current.note_start("abs", 2)
        lose_workers(tasks)
        run_try(settler, tasks.queue.get(timeout=0), lambda _: pytest.fail("it runs twice"))
        assert job.status() == "running"
        return outcome

    run_try(settler, tasks.queue.get(timeout=0), run_through_an_outage)
    assert not settler.running
    if outcome.kind == "done":
        assert job.result(timeout=0) == 1
        assert tasks.queue.qsize() == 0
    else:
        with tasks.queue.get(timeout=0) as item:
            assert item.tries == (2 if outcome.kind == "failed" else 1)


def test_a_retry_that_is_taken_before_the_failed_try_is_forgotten_keeps_its_number(tasks, monkeypatch):
    tasks.task(abs).enqueue(1)
    settler = settler_of(tasks, tasks.queue)
    exchange = settler.taker.exchange

    def exchange_and_take(*args):
        monkeypatch.undo()
        answer = exchange(*args)
        assert begin(settler, tasks.queue.get(timeout=0)) is None
        return answer

    monkeypatch.setattr(settler.taker, "exchange", exchange_and_take)
    run_try(
        settler, tasks.queue.get(timeout=0), lambda current: current.note_start("abs", 2) or Outcome("failed")
    )
    with tasks.queue.get(timeout=0) as item:
        assert item.tries == 2


def fetch(url):
    try:
        with urlopen(url, timeout=TIMEOUT) as response:
            return response.status, response.read().decode()
    except HTTPError as error:
        with error:
            return error.code, error.read().decode()


@pytest.mark.slow
def test_a_worker_serves_metrics_and_its_health(shop):
    shop.write("""
        tasks.around_process(lambda: open("database").close())
        tasks.task(lambda number: 1 / number, name='in"vert', tries=2)
        tasks.task(lambda: note("waits") or wait_for("go"), name="wait")
    """)
    shop.start("--metrics", "127.0.0.1:0")
    eventually(lambda: "cannot start" in shop.read("log"))
    url = re.search(r"metrics at (\S+)/metrics", shop.read("log"))[1]
    status, reason = fetch(f"{url}/health")
    assert (status, "FileNotFoundError" in reason, fetch(f"{url}/livez")[0]) == (503, True, 200)

    (shop.directory / "database").touch()
    for task, *args in (('in"vert', 1), ('in"vert', 0), ("wait",), ("wait",)):
        shop.enqueue(task, *args)
    eventually(shop.read)
    families = text_string_to_metric_families(fetch(f"{url}/metrics")[1])
    values = {(it.name, *it.labels.values()): it.value for family in families for it in family.samples}
    expected = {
        ("coterie_tasks_tries_total", "shop", 'in"vert', "done"): 1,
        ("coterie_tasks_tries_total", "shop", 'in"vert', "failed"): 2,
        ("coterie_tasks_tries_total", "shop", "wait", "failed"): 0,
        ("coterie_tasks_try_duration_seconds_count", "shop", 'in"vert'): 3,
        ("coterie_tasks_slots", "shop"): 1,
        ("coterie_tasks_running", "shop"): 1,
        ("coterie_tasks_queued", "shop"): 2,
        ("coterie_tasks_failed", "shop"): 1,
        ("coterie_tasks_jobs", "shop", "wait", "waiting"): 1,
        ("coterie_tasks_jobs", "shop", "wait", "running"): 1,
        ("coterie_tasks_jobs", "shop", 'in"vert', "failed"): 1,
    }
    assert {name: values[name] for name in expected} == expected
    assert 0 < values["coterie_tasks_oldest_due_seconds", "shop"] < TIMEOUT
    assert 0 < values["coterie_tasks_task_oldest_due_seconds", "shop", "wait"] < TIMEOUT
    shop.tasks._store.pause("wait")
    assert 'coterie_tasks_held_back{queue="shop",task="wait",reason="paused"} 1' in fetch(f"{url}/metrics")[1]
    assert [fetch(f"{url}/{path}")[0] for path in ("health", "readyz")] == [200, 200]

    shop.member.close()
    assert [fetch(f"{url}/{path}")[0] for path in ("health", "livez", "metrics")] == [503, 200, 200]


def test_a_wrong_address_for_metrics_is_refused(tasks):
    with pytest.raises(coterie.ConfigError, match="metrics"):
        tasks.work(concurrency=1, metrics="127.0.0.1")
