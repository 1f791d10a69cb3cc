"""A recorder keeps the order of calls that have the same time."""

import csv
import dataclasses
import datetime as dt
import io
import pickle

import pytest

import coterie
from coterie import check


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
