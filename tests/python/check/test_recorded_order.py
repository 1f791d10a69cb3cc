"""A recorder keeps the order of calls that have the same time."""

import csv
import dataclasses
import datetime as dt
import io
import pickle
import sys
import time

import pytest

import coterie
from coterie import check
from coterie.testing import actors
from support.programs import run_python


def stale_read(time=0.5):
    recorder = check.Recorder(clock=lambda: time)
    with recorder.operation("a", "write", value=1):
        pass
    with recorder.operation("b", "read") as recording:
        recording.ok(None)
    return recorder.history()


def through_csv(history):
    text = io.StringIO()
    columns = history.columns()
    csv.writer(text).writerows([columns, *zip(*columns.values(), strict=True)])
    return check.History.from_csv(text.getvalue())


@pytest.mark.parametrize("time", [0, 0.5, 2**62, dt.date(2026, 1, 1)])
def test_a_read_after_a_write_at_the_same_time_must_see_it(time):
    history = stale_read(time)
    assert {(it.start, it.end) for it in history} == {(time, time)}
    assert "1 had ended before 2 began" in str(check.linearizable(history))


@pytest.mark.parametrize(
    "copy",
    [
        list,
        through_csv,
        check.History.columns,
        lambda history: list(history)[::-1],
        lambda history: check.History.from_json(history.to_json()),
        lambda history: pickle.loads(pickle.dumps(history)),
        lambda history: map(dataclasses.astuple, history),
        lambda history: map(dataclasses.asdict, history),
    ],
)
def test_the_order_survives_saving_and_loading(copy):
    assert check.linearizable(copy(stale_read())).is_violation


def test_operations_that_overlap_at_one_time_may_take_effect_in_any_order():
    recorder = check.Recorder(clock=lambda: 0)
    recorder.operation("a", "read").begin().ok(None)
    read = recorder.operation("a", "read").begin()
    recorder.operation("b", "write", value=1).begin().ok()
    read.ok(None)
    assert check.linearizable(recorder.history()).is_linearizable


def test_recordings_whose_order_is_lost_by_joining_them_are_not_called_linearizable():
    other = check.Recorder(clock=lambda: 0.5)
    other.operation("c", "read").begin().ok(None)
    # Equal runs give recordings with equal names.
    for second in (other.history(), stale_read()):
        joined = pickle.loads(pickle.dumps(check.History([*stale_read(), *second])))
        with pytest.raises(coterie.ConfigError, match="with one Recorder"):
            check.linearizable(joined)


def test_joined_recordings_get_a_verdict_that_no_lost_order_can_change():
    assert check.linearizable([*stale_read(0), *stale_read(1)]).is_violation
    assert check.linearizable([stale_read(0)[1], stale_read(1)[0]]).is_linearizable
    impossible = check.Operation("c", "read", result=7, start=0.5, end=0.5)
    assert check.linearizable([*stale_read(), impossible]).is_violation


def write(clock=time.monotonic_ns):
    recorder = check.Recorder(clock=clock)
    recorder.operation("a", "write", value=1).begin().ok()
    return recorder.history()


@pytest.mark.parametrize("copy", [list, through_csv, lambda it: check.History.from_json(it.to_json())])
@pytest.mark.parametrize(
    "clocks",
    [(time.time, time.monotonic_ns), (time.time_ns, time.monotonic_ns), (time.monotonic, time.monotonic_ns)],
)
def test_recordings_with_different_clocks_open_but_get_no_verdict(clocks, copy):
    joined = check.History([it for clock in clocks for it in copy(write(clock))])
    with pytest.raises(coterie.ConfigError, match="clocks cannot be compared"):
        check.linearizable(joined)
    assert check.linearizable(dataclasses.replace(it, recorded_order=None) for it in joined).is_linearizable


def test_the_monotonic_clocks_of_two_boots_differ_but_their_dates_do_not(monkeypatch, tmp_path):
    monotonic, dated = write(), write(time.time_ns)
    (tmp_path / "boot_id").write_text("another boot")
    monkeypatch.setattr("coterie._base.system.clocks.BOOT_ID", tmp_path / "boot_id")
    assert check.linearizable([*dated, *write(time.time_ns)]).is_linearizable
    with pytest.raises(coterie.ConfigError, match="clocks cannot be compared"):
        check.linearizable([*monotonic, *write()])


def test_a_simulated_clock_differs_from_the_real_one():
    simulated = []

    @actors(seeds=1, faults=[])
    def test(world):
        world.start(lambda: simulated.append(write()))
        world.run()

    test()
    with pytest.raises(coterie.ConfigError, match="simulated_monotonic_ns"):
        check.linearizable([*simulated[0], *write()])


def test_recordings_of_one_clock_join_across_processes():
    program = """
from coterie import check
recorder = check.Recorder()
recorder.operation("b", "read").begin().ok(None)
print(recorder.history().to_json())
"""
    # A function of the user's may read any clock.
    written = [*write(), *write(lambda: time.monotonic_ns())]  # noqa: PLW0108 - it hides the clock
    if sys.platform == "linux":
        written += write(time.perf_counter_ns)
    assert check.linearizable(
        [*written, *check.History.from_json(run_python("-c", program).stdout)]
    ).is_violation
