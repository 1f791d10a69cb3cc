"""Workers report their schedules. A missed run is a finding, and nothing else is."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import pytest

import coterie
from coterie.tasks import Tasks
from coterie.tasks._process.running import Outcome
from coterie.tasks._worker.periodic import PeriodicJobs
from support.tasks.reports import FAILED, Clock, SteppedWorker, findings, rows

HOUR = 3600
DAY = 24 * HOUR
START = datetime(2030, 3, 30, tzinfo=UTC).timestamp()


@pytest.fixture
def client():
    with coterie.connect("memory:", timeout=30) as client:
        yield client


@pytest.fixture
def clock(monkeypatch):
    return Clock(monkeypatch, START)


def code(client, **settings):
    """Return the tasks of a deployment. With settings, it has the task "bill"."""
    tasks = Tasks("shop", client, ttl=600)
    tasks.task(abs, name="other")
    if settings:
        tasks.task(lambda region="": None, name="bill", **settings)
    return tasks


def started(tasks, **options):
    worker = SteppedWorker(tasks, **options)
    worker.step()
    return worker


def faults(client):
    return [finding.fault for finding in findings(client)]


def run_without_findings(client, clock, seconds, *workers):
    for _ in range(0, seconds, 10):
        clock.now += 10
        assert faults(client) == []
        for worker in workers:
            worker.step()


def test_a_run_is_missed_after_a_minute_without_any_worker(client, clock):
    started(code(client, every=HOUR)).stop()
    row = rows(client, "schedules")["bill"]
    assert (row["times"], row["due"], row["last_run"]["status"]) == ("every 1 h", START + HOUR, "done")
    clock.now += HOUR + 60
    assert faults(client) == []
    clock.now += 1
    [finding] = findings(client)
    assert finding.text == (
        "the task 'bill' of the queue 'shop' has missed its run since 2030-03-30 01:00:00 UTC. The queue has no worker"
    )
    assert rows(client, "schedules")["bill"]["missed"]
    # The finding ends with the enqueue, even before the new worker has reported.
    PeriodicJobs(code(client, every=HOUR)._store).enqueue_due()
    assert "missed run" not in faults(client)


@pytest.mark.requires(package="cronsim")
def test_the_next_run_follows_its_time_zone_and_survives_a_killed_worker(client, clock):
    worker = started(code(client, cron="0 6 * * *", timezone="Europe/Berlin"))
    row = rows(client, "schedules")["bill"]
    assert (row["times"], row["due"], row["last_run"]) == (
        "cron 0 6 * * * Europe/Berlin",
        START + 5 * HOUR,
        None,
    )
    clock.now += 5 * HOUR
    worker.periodic.enqueue_due()
    worker.run_jobs()
    worker.queue.close()
    assert rows(client, "schedules")["bill"]["due"] == START + DAY + 4 * HOUR  # summer time has begun
    clock.now = START + DAY + 4 * HOUR
    assert faults(client) == []
    clock.now += 61
    assert faults(client) == ["missed run"]


@pytest.mark.parametrize("settings", [{}, {"every": DAY}], ids=["removed", "changed"])
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("old_is_last", [False, True])
def test_a_deployment_causes_no_finding(client, clock, settings, is_killed, old_is_last):
    codes = [code(client, every=20), code(client, **settings)]
    old, new = [*map(started, codes[::-1])][::-1] if old_is_last else map(started, codes)
    run_without_findings(client, clock, 90, old, new)
    if not (old_is_last and settings):
        assert rows(client, "schedules")["bill"]["times"] == "every 20 s"
    if not is_killed:  # otherwise its lease lasts
        old.stop()
    run_without_findings(client, clock, 120, new)
    new.stop()
    clock.now += HOUR
    assert faults(client) == []
    assert [row["times"] for row in rows(client, "schedules").values()] == ["every 1 d"] * bool(settings)


@pytest.mark.usefixtures("clock")
def test_a_rollback_brings_a_schedule_back_with_its_last_run(client):
    started(code(client, every=HOUR)).stop()
    last = rows(client, "schedules")["bill"]["last_run"]
    started(code(client)).stop()
    assert rows(client, "schedules") == {}
    started(code(client, every=HOUR)).stop()
    assert rows(client, "schedules")["bill"]["last_run"] == last


@pytest.mark.parametrize("is_excluded", [False, True])
def test_workers_of_other_tasks_do_not_hide_a_missed_run(client, clock, is_excluded):
    started(code(client, every=HOUR), only={"bill"}).stop()
    other = (
        started(code(client, every=HOUR), only={"other"})
        if is_excluded
        else started(code(client), program="mail")
    )
    clock.now += 2 * HOUR
    other.step()
    [finding] = findings(client)
    assert (finding.fault, "--exclude" in finding.text) == ("missed run", True)
    other.reporter._activity.forget_schedule("bill")
    run_without_findings(client, clock, 60, other)


def test_a_worker_that_cannot_enqueue_is_a_finding_of_its_own(client, clock):
    started(code(client, every=10)).stop()
    tasks = code(client, every=10)
    tasks._store.enqueue_hooks = (lambda *_: 1 / 0,)
    clock.now += 10
    worker = started(tasks)
    for _ in range(7):
        clock.now += 10
        worker.step()
    assert faults(client) == ["stuck schedule"]


def test_a_paused_task_misses_no_run(client, clock):
    tasks = code(client, every=HOUR)
    started(tasks).stop()
    tasks._store.pause("bill")
    clock.now += DAY
    assert (faults(client), rows(client, "schedules")["bill"]["paused"]) == ([], True)
    tasks._store.resume("bill")
    assert faults(client) == ["missed run"]


def test_a_run_that_is_too_late_is_shown_as_skipped(client, clock):
    clock.now += 601
    started(code(client, every=HOUR, max_lateness=600)).stop()
    assert (
        rows(client, "schedules")["bill"]["last_run"] is None
    )  # that period began before the schedule existed
    clock.now += HOUR
    started(code(client, every=HOUR, max_lateness=600))
    run = rows(client, "schedules")["bill"]["last_run"]
    assert (faults(client), run["status"], run["job"], run["time"]) == ([], "skipped", "", START + HOUR)


@pytest.mark.parametrize(("max_lateness", "allowed"), [(None, HOUR), (600, 600)])
def test_between_bursts_a_run_is_missed_only_when_it_is_lost(client, clock, max_lateness, allowed):
    started(code(client, every=HOUR, max_lateness=max_lateness), burst=True).stop()
    clock.now += HOUR + allowed + 60
    assert faults(client) == []
    clock.now += 1
    assert faults(client) == ["missed run"]


@pytest.mark.parametrize("skews", [[-DAY - 7], [DAY + 7], [0, DAY], [DAY, 0], [-DAY, 0], [0, -DAY]], ids=str)
def test_wrong_clocks_neither_cause_nor_hide_a_finding(client, clock, skews):
    workers = {skew: SteppedWorker(code(client, every=20)) for skew in skews}
    for _ in range(12):
        for clock.skew, worker in workers.items():
            worker.step()
        clock.skew = 9 * DAY  # that of the dashboard
        clock.now += 10
        row = rows(client, "schedules")["bill"]
        assert faults(client) == []
        assert abs(row["due_in"]) <= 20
        assert row["last_run"]["age"] <= 30
    for clock.skew, worker in workers.items():
        worker.stop()
    clock.now += 90
    assert faults(client) == ["missed run"]


def test_each_schedule_of_a_task_has_its_own_row_and_no_arguments(client, clock):
    tasks = code(client)
    export = tasks.task(lambda region: None, name="export")
    export.schedule(every=HOUR, args=["confidential"])
    export.schedule(every=DAY, args=["south"])
    worker = started(tasks)
    clock.now += HOUR
    export.enqueue("by hand")
    worker.step(FAILED)
    schedules = rows(client, "schedules")
    assert {row["times"]: row["last_run"]["status"] for row in schedules.values()} == {
        "every 1 h": "failed",
        "every 1 d": "done",
    }
    assert "confidential" not in json.dumps(schedules)


def test_the_last_run_follows_its_job_and_outlasts_its_result(client, clock):
    tasks = code(client, every=HOUR)

    def last():
        run = rows(client, "schedules")["bill"]["last_run"]
        return run["status"], run["error"], run["seconds"]

    def expire_results():
        for kind in ("result", "record", "canceled"):
            client.kv.delete(prefix=f"coterie/queue/shop/{kind}/")

    worker = SteppedWorker(tasks)
    worker.step(Outcome("failed", "try again"))
    job = tasks.job(rows(client, "schedules")["bill"]["last_run"]["job"])
    assert last() == ("waiting", "", None)
    worker.step(FAILED)
    assert last() == ("failed", "KeyError", 0.25)
    job.retry()
    assert last()[0] == "waiting"
    worker.run_jobs()
    expire_results()
    worker.reporter.report()
    assert (job.status(), last()) == ("unknown", ("done", "", 0.25))

    # No try tells of a cancellation.
    clock.now += HOUR
    worker.periodic.enqueue_due()
    worker.reporter.report()
    assert tasks.job(tasks.jobs()[0].id).cancel()
    clock.now += 30
    worker.reporter.report()
    expire_results()
    assert last()[0] == "canceled"


def test_a_failed_run_whose_retry_succeeds_through_another_job_stays_done(client, clock):
    tasks = code(client, every=HOUR)
    worker = SteppedWorker(tasks)
    worker.step(FAILED)
    tasks.job(rows(client, "schedules")["bill"]["last_run"]["job"]).retry()
    returned = tasks.task(round).enqueue(1)
    worker.step(Outcome("done", returned=returned.id))
    SteppedWorker(tasks, only={"round"}).run_jobs()
    clock.now += 30
    worker.reporter.report()
    for kind in ("result", "record"):
        client.kv.delete(prefix=f"coterie/queue/shop/{kind}/")
    assert rows(client, "schedules")["bill"]["last_run"]["status"] == "done"


def test_a_drain_and_a_burst_in_memory_report_nothing(client):
    tasks = code(client, every=HOUR)
    tasks.work(burst=True)
    tasks.drain()
    assert (rows(client, "schedules"), rows(client, "rates")) == ({}, {})


@pytest.mark.parametrize("value", ["", "[]", "{}", '{"every": "a"}', "[" * 100_000, None], ids=range(6))
def test_other_data_in_the_place_of_a_record_is_replaced(client, clock, value):
    started(code(client, every=HOUR)).stop()
    for kind in ("timetable", "activity"):
        key = f"coterie/queue/shop/{kind}/bill"
        client.kv[key] = client.kv[key].replace(b'"time":', b'"time":NaN,"x":') if value is None else value
    assert (rows(client, "schedules"), rows(client, "rates"), faults(client)) == ({}, {}, [])
    clock.now += HOUR
    started(code(client, every=HOUR))
    assert [*rows(client, "schedules"), *rows(client, "rates")] == ["bill", "bill"]
