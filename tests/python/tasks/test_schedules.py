"""Periodic tasks get one job in each period, whatever the clocks and the calendar do."""

from __future__ import annotations

import time
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
import pytz

import coterie
from coterie.tasks import Tasks
from coterie.tasks._worker.periodic import PeriodicJobs
from support.tasks.graphs import key_of

BERLIN = ZoneInfo("Europe/Berlin")
YEAR = 365 * 86_400


@pytest.fixture
def tasks():
    with coterie.connect("memory:", timeout=30) as client:
        yield Tasks("shop", client)


@pytest.fixture
def look(tasks, monkeypatch):
    """Let a worker look at its clock. Return how many jobs there are, and finish them unless `keep` is set."""

    def look(now, periodic=None, *, keep=False):
        monkeypatch.setattr(time, "time", lambda: now)
        (periodic or PeriodicJobs(tasks._store)).enqueue_due()
        count = tasks.queue.qsize()
        for _ in range(0 if keep else count):
            tasks.queue.get(timeout=0).done()
        return count

    return look


@pytest.mark.requires(package="cronsim")
@pytest.mark.parametrize(
    ("cron", "begin", "expected"),
    [
        ("30 2 * * *", "2026-03-29T00:10+01:00", ["03:00+02:00"]),
        ("30 2 * * *", "2026-10-25T01:10+02:00", ["02:30+02:00"]),
        ("30 * * * *", "2026-03-29T01:10+01:00", ["01:30+01:00", "03:30+02:00", "04:30+02:00"]),
        ("30 * * * *", "2026-10-25T01:10+02:00", ["01:30+02:00", "02:30+02:00", "02:30+01:00"]),
    ],
)
@pytest.mark.parametrize("restarts", [False, True])
def test_a_cron_job_follows_both_changes_of_daylight_saving_time(
    tasks, look, cron, begin, expected, restarts
):
    task = tasks.task(cron=cron, timezone="Europe/Berlin")(lambda: None)
    periodic = None if restarts else PeriodicJobs(tasks._store)
    start = datetime.fromisoformat(begin).timestamp()
    times = []
    for now in (start + 600 * step for step in range(18)):
        if restarts:
            task._spec.cron._period = 0, 0
        times += [datetime.fromtimestamp(now, BERLIN).isoformat(timespec="minutes")[11:]] * look(
            now, periodic
        )
    assert times == expected


@pytest.mark.requires(package="cronsim")
def test_a_cron_job_waits_for_its_first_time_and_makes_up_only_for_the_last(tasks, look):
    tasks.task(cron="0 3 * * *")(lambda: None)
    assert [look(3600 * hour) for hour in (12, 26, 27, 28, 200, 201)] == [0, 0, 1, 0, 1, 0]


@pytest.mark.requires(package="cronsim")
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"cron": "61 * * * *"}, "five fields"),
        ({"cron": "* * * * * *"}, "five fields"),
        ({"cron": "@reboot"}, "@daily"),
        ({"cron": "0 0 31 2 *"}, "match some day"),
        ({"cron": "0 0 * * *", "timezone": "Berlin"}, "Europe/Berlin"),
        ({"cron": "0 0 * * *", "every": 60}, "both"),
        ({"every": 60, "timezone": "UTC"}, "without cron"),
    ],
)
def test_a_wrong_schedule_is_refused(tasks, settings, message):
    with pytest.raises(coterie.ConfigError, match=message):
        tasks.task(**settings)(lambda: None)


def test_periodic_jobs_do_not_pile_up(tasks, look):
    tasks.task(every=60)(lambda: None)
    assert [look(now, keep=True) for now in (6000, 6060)] == [1, 1]
    with tasks.queue.get(timeout=0):
        assert look(6120, keep=True) == 1
    assert [look(now) for now in (6130, 6180)] == [0, 1]


def test_a_new_period_ends_the_delay_of_a_retry(tasks, look):
    task = tasks.task(every=60)(lambda: None)
    look(6000, keep=True)
    tasks.queue.get(timeout=0).give_back(delay=3600)
    assert tasks.counts()[task.name].waits_for == {"delay": 1}
    assert look(6060) == 1


def test_a_clock_that_is_a_year_ahead_does_not_stop_the_schedule(tasks, look, caplog):
    tasks.task(every=60)(lambda: None)
    look(6000 + YEAR, keep=True)
    tasks.queue.get(timeout=0).postpone(1)
    assert [look(now) for now in (6000, 6010, 6060)] == [1, 0, 1]
    assert "the clock of some worker is wrong" in caplog.text


def test_a_new_period_leaves_the_job_of_a_paused_task_parked(tasks, look):
    task = tasks.task(every=60)(lambda: None)
    look(6000, keep=True)
    task.pause()
    parked = [*tasks.client.kv.range(key_of(tasks, "live/item/"))]
    assert look(6060, keep=True) == 1
    assert [*tasks.client.kv.range(key_of(tasks, "live/item/"))] == parked


def test_workers_whose_clocks_disagree_do_not_enqueue_in_turns(tasks, look):
    tasks.task(every=60)(lambda: None)
    workers = {0: PeriodicJobs(tasks._store), YEAR: PeriodicJobs(tasks._store)}
    assert (
        sum(look(now + error, each) for now in range(6000, 6060, 10) for error, each in workers.items()) == 2
    )


@pytest.mark.requires(package="cronsim")
@pytest.mark.parametrize(
    ("name", "start", "end"),
    [
        ("@hourly", "2026-05-13T10:00", "2026-05-13T11:00"),
        ("@daily", "2026-05-13", "2026-05-14"),
        ("@midnight", "2026-05-13", "2026-05-14"),
        ("@weekly", "2026-05-10", "2026-05-17"),
        ("@monthly", "2026-05-01", "2026-06-01"),
        ("@yearly", "2026-01-01", "2027-01-01"),
        ("@annually", "2026-01-01", "2027-01-01"),
    ],
)
def test_a_schedule_may_have_one_of_crons_names(tasks, name, start, end):
    def timestamp(text):
        return datetime.fromisoformat(text).replace(tzinfo=BERLIN).timestamp()

    task = tasks.task(cron=name, timezone=BERLIN)(lambda: None)
    assert task._spec.cron(timestamp("2026-05-13T10:30")) == (timestamp(start), timestamp(end))


@pytest.mark.requires(package="cronsim")
@pytest.mark.parametrize(("seconds", "jobs"), [(59, 1), (60, 0)])
def test_a_new_cron_job_runs_at_once_within_a_minute_of_its_time(tasks, look, seconds, jobs):
    tasks.task(cron="0 3 * * *")(lambda: None)
    assert look(3600 * 27 + seconds) == jobs


def deploy(tasks, **settings):
    """Replace the periodic task, as a deployment does."""
    tasks._store.tasks.clear()
    return tasks.task(name="bill", **settings)(lambda: None)


@pytest.mark.requires(package="cronsim")
@pytest.mark.parametrize(
    ("changed", "next_hour"),
    [
        ({"cron": "0 5 * * *"}, 53),
        ({"cron": "0 1 * * *"}, 49),
        ({"cron": "0 3,9 * * *"}, 51),
        ({"cron": "0 3 * * *", "timezone": "America/New_York"}, 56),
        ({"every": 8 * 3600}, 40),
    ],
)
def test_a_changed_schedule_waits_for_its_next_time(tasks, look, changed, next_hour):
    deploy(tasks, cron="0 3 * * *")
    assert look(27 * 3600) == 1
    deploy(tasks, **changed)
    assert [look(hour * 3600) for hour in (36, next_hour - 0.5, next_hour + 0.5)] == [0, 0, 1]


def test_a_missed_period_of_a_release_that_stored_no_schedule_is_made_up(tasks, look):
    deploy(tasks, every=3600)
    tasks.client.kv["coterie/queue/shop/period/bill"] = "3600.0"
    assert look(9000) == 1


def test_a_task_gives_its_priority_to_periodic_and_other_jobs(tasks, look):
    ordinary = tasks.task(abs).enqueue(1)
    urgent = tasks.task(len, priority=-1)
    jobs = [urgent.enqueue(""), urgent.options(priority=1).enqueue("")]
    tasks.task(name="tick", every=60, priority=-2)(lambda: None)
    look(6000, keep=True)
    order = []
    for _ in range(4):
        with tasks.queue.get(timeout=0) as item:
            order.append(item._claim.job.id)
    assert order[1:] == [jobs[0].id, ordinary.id, jobs[1].id]


def test_a_period_gets_no_job_after_its_limit_of_lateness(tasks, look, caplog):
    deploy(tasks, every=3600, max_lateness=600)
    assert [look(now) for now in (3600, 7801, 7802, 11_400)] == [1, 0, 0, 1]
    assert caplog.text.count("no job for a period that began 601 seconds ago") == 1


@pytest.mark.parametrize(("start", "runs"), [(4200, 1), (4201, 0), (7300, 1)])
def test_a_periodic_job_that_has_waited_too_long_is_canceled(tasks, look, start, runs):
    calls = []
    tasks.task(name="bill", every=3600, max_lateness=600)(lambda: calls.append(1))
    look(3600, keep=True)
    [job] = tasks.jobs()
    look(start, keep=True)
    tasks.drain()
    assert (len(calls), tasks.job(job.id).status()) == (
        runs,
        "done" if runs else "canceled",
    )


def test_a_periodic_job_that_is_retried_is_never_too_late(tasks, look):
    results = [0, 1]
    tasks.task(name="bill", every=3600, max_lateness=600, tries=1)(lambda: 1 / results.pop(0))
    look(3600, keep=True)
    tasks.drain()
    look(6000)
    job = tasks.job(tasks.failures()[0].id)
    job.retry()
    tasks.drain()
    assert job.result(timeout=0) == 1


def test_a_limit_of_lateness_needs_a_schedule(tasks):
    with pytest.raises(coterie.ConfigError, match="no schedule"):
        tasks.task(abs, max_lateness=60)


@pytest.mark.requires(package="cronsim")
@pytest.mark.parametrize("day", ["2030-03-31", "2030-10-27"])
def test_a_zone_of_pytz_follows_daylight_saving_time(tasks, look, day):
    tasks.task(lambda: None, cron="0 9 * * *", timezone=pytz.timezone("Europe/Berlin"))
    start = datetime.fromisoformat(day).replace(tzinfo=BERLIN).timestamp()
    times = [start + 3600 * hour for hour in range(-12, 20)]
    assert [datetime.fromtimestamp(now, BERLIN).hour for now in times if look(now)] == [9]


@pytest.mark.requires(package="cronsim")
def test_each_schedule_of_a_task_gets_its_own_jobs_once(tasks, monkeypatch):
    runs = []
    start = datetime(2030, 1, 1, tzinfo=BERLIN).timestamp() + 3600

    def work_at(hour):
        monkeypatch.setattr(time, "time", lambda: start + 3600 * hour)
        worker = Tasks("shop", tasks.client)
        report = worker.task(lambda region="all": runs.append((hour, region)), name="report", every=86_400)
        for _ in range(2):
            report.schedule(cron="0 1 * * *", args=["north"])
        report.schedule(cron="0 2 * * *", args=["north"])
        report.options(priority=-1, group="a").schedule(cron="0 2 * * *", kwargs={"region": "south"})
        worker.work(burst=True)

    for hour in [0, 1, 1, 2, 2, 3]:
        work_at(hour)
    assert runs == [(0, "all"), (1, "north"), (2, "south"), (2, "north")]


def test_a_schedule_that_could_not_work_is_refused(tasks):
    task = tasks.task(abs)
    with pytest.raises(TypeError, match="missing a required"):
        task.schedule(every=60)
    with pytest.raises(coterie.ConfigError, match="needs every= or cron="):
        task.schedule(args=[1])
    with pytest.raises(coterie.ConfigError, match="cannot have the option delay="):
        task.options(delay=1).schedule(every=60, args=[1])
    with pytest.raises(coterie.ConfigError, match="has a job among its arguments"):
        task.schedule(every=60, args=[task.enqueue(1)])
