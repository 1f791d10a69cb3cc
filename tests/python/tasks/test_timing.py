"""When a job is due: at the time that its caller names, or after its task's own retry delays."""

import os
import time
from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

import coterie
from coterie.tasks import Tasks


@pytest.fixture
def tasks():
    with coterie.connect("memory:") as client:
        yield Tasks("shop", client, retry_delays=[500])


def seconds_until(job):
    due = job.info().due_at
    return 0 if due is None else due.timestamp() - time.time()


def test_a_job_is_due_at_its_time_however_late_it_is_enqueued(tasks, monkeypatch):
    at = datetime.now(ZoneInfo("Asia/Tokyo")) + timedelta(hours=1)
    task = tasks.task(abs).options(at=at)
    assert seconds_until(task.enqueue(1)) == pytest.approx(3600, abs=60)
    monkeypatch.setattr(time, "time", lambda: at.timestamp() - 100)
    assert seconds_until(task.enqueue(1)) == pytest.approx(100)


def test_a_past_time_is_due_at_once_and_a_later_option_replaces_an_earlier_one(tasks):
    task = tasks.task(abs)
    past = datetime(2000, 1, 1, tzinfo=UTC)
    assert seconds_until(task.options(delay=900).options(at=past).enqueue(1)) == 0
    job = task.options(at=past).options(delay=900).options(priority=1).enqueue(1)
    assert seconds_until(job) == pytest.approx(900, abs=60)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"at": datetime(2030, 1, 1)}, "time zone"),  # noqa: DTZ001 - it is refused
        ({"at": date(2030, 1, 1)}, "datetime"),
        ({"at": datetime.now(UTC), "delay": 0}, "both"),
    ],
)
def test_an_unclear_time_is_refused(tasks, options, message):
    with pytest.raises((TypeError, coterie.ConfigError), match=message):
        tasks.task(abs).options(**options)


@pytest.mark.parametrize("option", ["delay", "expires"])
def test_a_time_that_cannot_be_shown_is_refused(tasks, option):
    with pytest.raises(coterie.ConfigError, match=f"{option}=1.8e\\+12, which ends after the year 9999"):
        tasks.task(abs).options(**{option: 1_800_000_000_000}).enqueue(1)
    assert tasks.jobs() == []


@pytest.mark.slow
def test_a_task_has_its_own_retry_delays_whether_it_raises_or_dies(tasks):
    delays = [0, timedelta(hours=1)]
    raises = tasks.task(name="raises", retry_delays=iter(delays))(lambda: 1 / 0).enqueue()
    dies = tasks.task(name="dies", retry_delays=delays)(lambda: os._exit(3)).enqueue()
    other = tasks.task(name="other")(lambda: 1 / 0).enqueue()
    tasks.work(concurrency=1, burst=True)
    waits = [seconds_until(job) for job in (raises, dies, other)]
    assert waits == pytest.approx([3600, 3600, 500], abs=120)


def test_a_drain_skips_the_retry_delays_of_a_task(tasks):
    tasks.task(retry_delays=[3600], tries=3)(divmod).enqueue(1, 0)
    tasks.drain()
    assert [failure.tries for failure in tasks.failures()] == [3]


@pytest.mark.parametrize("delays", [[-1], 5])
def test_a_wrong_retry_delay_is_refused(tasks, delays):
    with pytest.raises(coterie.ConfigError, match="retry_delays"):
        tasks.task(retry_delays=delays)(abs)
