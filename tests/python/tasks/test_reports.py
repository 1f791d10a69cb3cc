"""The rates and durations that workers report, and what reporting costs them."""

from __future__ import annotations

import json
import random
import signal

import pytest

import coterie
from coterie import _coterie
from coterie.__main__ import main
from coterie._base.system import console
from coterie._cluster.recipes.queues.activity import BATCH, QueueActivity
from coterie._cluster.recipes.queues.rate_records import TryCounts
from coterie.tasks import Tasks
from coterie.tasks._process.running import Outcome
from coterie.tasks._store import worker_client
from support.tasks.reports import FAILED, Clock, SteppedWorker, rows
from support.tasks.workers import shop_fixture  # noqa: F401
from support.waiting import TIMEOUT, eventually

START = 1_900_000_020.0


@pytest.fixture
def client():
    with coterie.connect("memory:", timeout=TIMEOUT) as client:
        yield client


@pytest.fixture
def clock(monkeypatch):
    return Clock(monkeypatch, START)


@pytest.fixture
def tasks(client):
    return Tasks("shop", client, ttl=600)


def figures(client, *fields):
    row = rows(client, "rates")["abs"]
    return [row[field] for field in fields]


def test_the_counts_of_workers_add_up_whatever_their_clocks(client, clock, tasks):
    task = tasks.task(abs)
    first, second = SteppedWorker(tasks), SteppedWorker(tasks)
    task.enqueue_many([(1,)] * 17)
    first.run_jobs(Outcome("postponed"), 100)
    first.run_jobs(seconds=0.01)
    first.reporter.report()
    clock.skew = -86_400
    task.enqueue(task.enqueue_many([(1,)] * 2)[0])
    second.run_jobs(Outcome("failed", "again"), 0.01)
    second.run_jobs(FAILED, 3)
    second.reporter.report()
    clock.skew = 86_400
    assert figures(client, "last_minute", "ended", "failed", "retried", "longest") == [20, 20, 3, 2, 3]
    assert figures(client, "median", "p95") == pytest.approx([0.01, 3], rel=0.1)


@pytest.mark.usefixtures("clock")
def test_a_job_that_fails_with_the_job_that_it_has_returned_counts_once(client, tasks):
    job = tasks.task(abs).enqueue(1)
    returned = tasks.task(round).enqueue(1)
    worker, other = SteppedWorker(tasks, only={"abs"}), SteppedWorker(tasks, only={"round"})
    worker.step(Outcome("done", returned=returned.id))
    other.step(FAILED)
    assert (job.status(), figures(client, "ended", "failed")) == ("failed", [1, 1])


def test_an_idle_task_keeps_its_figures_and_a_busy_one_only_the_latest(client, clock, tasks):
    task = tasks.task(abs)
    worker = SteppedWorker(tasks)
    task.enqueue(1)
    worker.step(FAILED)
    worker.stop()
    clock.now += 86_400
    assert figures(client, "last_minute", "ended", "failed", "idle_for") == [0, 1, 1, 86_400]
    worker = SteppedWorker(tasks)
    for _ in range(83):
        clock.now += 5
        task.enqueue(1)
        worker.step()
    clock.now += 3
    assert figures(client, "last_minute", "ended", "failed") == [12, 72, 0]
    [entry] = client.kv.range("coterie/queue/shop/activity/")
    assert len(entry.value) < 1000
    assert client.kv.ttl(entry.key) == pytest.approx(40 * 86_400, abs=TIMEOUT)


@pytest.mark.parametrize("seed", range(5))
def test_quantiles_are_within_a_tenth_of_the_exact_ones(seed):
    generator = random.Random(seed)
    durations = [generator.lognormvariate(-3, 3) + 1e-6 for _ in range(1000)]
    counts = TryCounts.total(TryCounts.of(0, 0, 0, durations[part::3]) for part in range(3))
    for rank in (500, 950, 1000):
        assert counts.quantile(rank / 1000) == pytest.approx(sorted(durations)[rank - 1], rel=0.1)
    assert TryCounts.of(1, 0, 0, [0.0, -1.0]).quantile(0.5) == 0


@pytest.mark.usefixtures("clock")
def test_more_tasks_and_schedules_than_one_write_holds_are_reported(client, tasks):
    names = {f"a/{number} %" for number in range(BATCH + 1)}
    for name in names:
        tasks.task(lambda: None, name=name, every=60)
    SteppedWorker(tasks).step()
    assert rows(client, "rates").keys() == rows(client, "schedules").keys() == names


@pytest.mark.usefixtures("clock")
def test_a_write_between_the_read_and_the_write_of_a_worker_loses_no_count(client, tasks, monkeypatch):
    task = tasks.task(abs)
    first, second = SteppedWorker(tasks), SteppedWorker(tasks)
    for worker in (first, second):
        task.enqueue(1)
        worker.run_jobs()
    activity = first.reporter._activity
    replace = activity._replace
    monkeypatch.setattr(activity, "_replace", lambda *values: second.reporter.report() or replace(*values))
    first.reporter.report()
    assert figures(client, "ended") == [2]


@pytest.mark.parametrize(
    ("error", "ended", "warnings"),
    [(coterie.UnavailableError, 3, 0), (coterie.AuthError, 3, 1), (coterie.UnknownOutcomeError, 1, 0)],
)
def test_counts_wait_for_the_end_of_an_outage_and_never_count_twice(
    client, clock, tasks, monkeypatch, caplog, error, ended, warnings
):
    def fail(*_):
        raise error("no")

    task = tasks.task(abs)
    worker = SteppedWorker(tasks)
    with monkeypatch.context() as outage:
        outage.setattr(QueueActivity, "_replace", fail)
        for _ in range(2):
            task.enqueue(1)
            worker.step()
    clock.now += 120
    task.enqueue(1)
    worker.step()
    assert figures(client, "last_minute", "ended") == [1, ended]
    assert caplog.text.count("the dashboard may lack") == warnings


@pytest.mark.parametrize(("settings", "reads"), [({}, 1), ({"every": 86_400}, 2)])
def test_an_idle_worker_writes_nothing_and_rarely_reads(client, clock, tasks, settings, reads):
    tasks.task(lambda: None, **settings)
    workers = [SteppedWorker(tasks) for _ in range(2)]
    for worker in workers:
        worker.step()
    machine = workers[1].reporter._activity.machine
    revision, machine.reads = client.status().revision, 0
    for _ in range(12):
        clock.now += 5
        for worker in workers:
            worker.reporter.report()
    assert (client.status().revision, machine.reads) == (revision, 2 * reads)


def test_reports_leave_the_last_space_of_a_store_alone(tmp_path, caplog):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=1 << 20) as member:
        tasks = Tasks("shop", member, ttl=600)
        job = tasks.task(abs).enqueue(1)
        worker = SteppedWorker(tasks)
        worker.settler.settle([], 0)
        member.kv["other"] = bytes((1 << 20) - 20_000)
        worker.step()
        assert (job.status(), rows(member, "rates")) == ("done", {})
        del member.kv["other"]
        eventually(lambda: worker.step() or rows(member, "rates"))
        assert figures(member, "ended") == [1]
    assert "the dashboard may lack" not in caplog.text


def test_the_roles_of_the_manual_suffice(caplog):
    with coterie.Cluster(1) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        prefix = ["coterie/queue/shop/"]
        client.roles.grant("worker", read=prefix, write=prefix, lock=["coterie/lease/"])
        client.roles.grant("ann", read=prefix)
        client.roles.enable()

        def connect(user):
            secret = _coterie.named_secret(user, "coterie", cluster.secret).encode()
            return coterie.connect(cluster.url, secret=secret, timeout=TIMEOUT)

        with connect("worker") as own, connect("ann") as ann:
            tasks = Tasks("shop", own, ttl=600)
            tasks.task(lambda: None, name="bill", every=1e9)
            SteppedWorker(tasks).step()
            assert [*rows(ann, "schedules"), *rows(ann, "rates")] == ["bill", "bill"]
    assert "the dashboard may lack" not in caplog.text


def test_a_real_worker_reports_and_the_doctors_command_ends_the_finding(shop, monkeypatch, capsys, request):
    request.addfinalizer(worker_client.clear)  # the commands leave their client there
    shop.write("""
        @tasks.task(every=1e9, name="--nightly 'report'")
        def report(): ...
    """)
    shop.burst()
    url = shop.member.url
    assert rows(shop.member, "rates")["--nightly 'report'"]["ended"] == 1
    assert main(["workers", "--queue=shop", "--json", "--url", url]) == 0
    [schedule] = json.loads(capsys.readouterr().out)["schedules"]
    assert (schedule["due"] % 1e9, schedule["last_run"]["status"]) == (0, "done")

    monkeypatch.setattr(QueueActivity, "now", lambda _: 9e9)
    assert main(["workers", "--queue=shop", "--url", url]) == 0
    assert ", done; missed run " in capsys.readouterr().out
    assert main(["doctor", url, "--json", "--timeout", "30"]) == 1
    [finding] = [it for it in json.loads(capsys.readouterr().out)["findings"] if it["queue"]]
    assert finding["fault"] == "missed run"
    assert main(["workers", "--queue=shop", "--forget=nightly", "--url", url]) != 0
    assert "choose among" in capsys.readouterr().err
    assert main(console.split(finding["command"].partition("for good: ")[2])[1:]) == 0
    assert capsys.readouterr().out == "forgot the schedule --nightly 'report'\n"
    assert rows(shop.member, "schedules") == {}


@pytest.mark.slow
def test_only_a_worker_of_the_same_module_removes_a_schedule(shop):
    shop.write("tasks.task(lambda: None, name='bill', every=1e9)")
    shop.write("tasks.task(abs)", "mail.py")
    shop.burst()
    assert shop.start("--burst", module="mail").wait(TIMEOUT) == 0
    assert [*rows(shop.member, "schedules")] == ["bill"]
    shop.write("tasks.task(abs)")
    shop.burst()
    assert rows(shop.member, "schedules") == {}


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_a_worker_reports_while_it_runs_and_stops_during_an_outage(shop):
    shop.write("tasks.task(abs, name='abs')")
    worker = shop.start("--concurrency=2", "--timeout=1")
    shop.tasks.task(abs, name="abs").enqueue_many([(1,)] * 500)
    eventually(lambda: rows(shop.member, "rates").get("abs", {}).get("ended") == 500)
    assert 0 < figures(shop.member, "median")[0] < figures(shop.member, "longest")[0]
    shop.member.close()
    worker.send_signal(signal.SIGTERM)
    assert worker.wait(TIMEOUT) == 0
    assert "Traceback" not in shop.read("log")


def test_members_that_have_not_finished_their_upgrade_keep_the_reports(tmp_path, caplog):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, format_version=11) as member:
        tasks = Tasks("shop", member, ttl=600)
        tasks.task(lambda: None, name="bill", every=1e9)
        worker = SteppedWorker(tasks)
        worker.step()
        worker.stop()
        assert rows(member, "schedules")["bill"]["last_run"]["status"] == "done"
        assert rows(member, "rates")["bill"]["ended"] == 1
    assert "the dashboard may lack" not in caplog.text
