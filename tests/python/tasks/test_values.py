"""Arguments and results keep their types, or are refused."""

import collections
import enum
import http
import json
import subprocess
import sys
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from pathlib import Path
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

import coterie
from coterie.tasks import Tasks
from support.tasks.graphs import key_of

BERLIN = ZoneInfo("Europe/Berlin")
VALUES = [
    [None, True, 0, -(2**63), 2**63, 10**40, 1.0, -0.0, 1e16, 1e-7, 5e-324, float("nan"), float("-inf")],
    ["", 'é "\\ \n\0\x7f 🙂', "\udcff", {"\udcff": 1}],
    [(), (1,), [(1, (2, [3]))], set(), {1}, frozenset({(1, "a")}), b"", b"\0\xff"],
    [{7: 30}, {7: 1, "7": 2}, {None: 1, True: 2, 1.5: 3}, {(1, 2): {b"k": {date.max: 1}}}, {}],
    [UUID(int=7), Decimal("1.10"), Decimal("-0"), Decimal("1E+400"), Decimal("NaN")],
    [date.min, time(1, 2, 3, 4), time(1, tzinfo=UTC), time(2, 30, fold=1, tzinfo=BERLIN)],
    [datetime.max, datetime(2026, 1, 1, tzinfo=timezone(-timedelta(hours=3, seconds=1)))],  # noqa: DTZ901 - naive
    [datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN), datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN)],
    [timedelta.max, timedelta(microseconds=-1)],
    [{"~tuple": [1]}, {"~dict": {"~": 1}}, {"~tuple": [1], "b": 2}],
]


@pytest.fixture
def tasks():
    with coterie.connect("memory:") as client:
        yield Tasks("shop", client, tries=1)


def through_job(tasks, value):
    job = tasks.task(lambda value, *, named: [value, named], name="echo").enqueue(value, named=value)
    tasks.drain()
    return job.result(timeout=0)


@pytest.mark.parametrize("value", VALUES)
def test_a_value_arrives_and_returns_as_it_was(tasks, value):
    assert repr(through_job(tasks, value)) == repr([value, value])


def test_a_subclass_arrives_as_its_base_type(tasks):
    ordered = collections.OrderedDict(a=1, b=2)
    ordered.move_to_end("a")
    values = [
        http.HTTPStatus.OK,
        {enum.Enum("Color", {"RED": "red"}, type=str).RED: 1},
        ordered,
        collections.Counter([7]),
        collections.namedtuple("Point", "x y")(1, 2),  # noqa: PYI024 - it needs no types
        type("Money", (Decimal,), {"__str__": lambda _: "$1"})(1),
        type("Moment", (datetime,), {})(2026, 1, 1, tzinfo=UTC),
    ]
    expected = [
        200,
        {"red": 1},
        {"b": 2, "a": 1},
        {7: 1},
        (1, 2),
        Decimal(1),
        datetime(2026, 1, 1, tzinfo=UTC),
    ]
    assert repr(through_job(tasks, values)[0]) == repr(expected)


def test_another_kind_of_time_zone_arrives_as_its_offset(tasks):
    class Zone(tzinfo):
        def utcoffset(self, _):
            return timedelta(hours=2)

    assert through_job(tasks, datetime(2026, 1, 1, tzinfo=Zone()))[0].tzinfo == timezone(timedelta(hours=2))


def endless():
    value = []
    value += [value, value]
    return value


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: {1: [Path()]}, "of type .*Path"),
        (lambda: {1j: 1}, "of type complex"),
        (endless, "contains itself"),
    ],
)
def test_other_values_are_refused_at_enqueue_and_at_result(tasks, make, reason):
    with pytest.raises(TypeError, match=reason):
        tasks.task(len).enqueue(make())
    assert tasks.queue.qsize() == 0
    job = tasks.task(make).enqueue()
    tasks.drain()
    with pytest.raises(coterie.TaskError, match=reason):
        job.result(timeout=0)


def test_the_arguments_of_a_job_without_the_mark_are_plain_json(tasks):
    seen = []
    tasks.task(lambda value: seen.append(value) or {7: (1,)}, name="old")
    tasks.queue.put('{"task": "old", "args": [{"~tuple": [1]}], "kwargs": {}}')
    [item] = tasks.client.kv.range(key_of(tasks, "live/item/"))
    tasks.drain()
    assert seen == [{"~tuple": [1]}]
    assert tasks.job(item.key.decode().rpartition("/")[2]).result(timeout=0) == {7: (1,)}


def test_a_stored_job_with_a_suffix_in_the_name_of_its_task_runs(tasks):
    seen = []
    tasks.task(seen.append, name="old")
    tasks.queue.put(
        '{"tagged": true, "task": "old (for workers newer than 0.9.0)", "args": [{"~tuple": [1]}], "kwargs": {}}'
    )
    tasks.drain()
    assert seen == [(1,)]


@pytest.mark.parametrize(
    "tag",
    [{"~eval": "1"}, {"~uuid": 1}, {"~decimal": "x"}, {"~set": [[]]}, {"~time": ["01:00", 0, "No/Where"]}],
)
def test_a_job_with_an_unreadable_tag_fails_without_running(tasks, tag):
    tasks.task(repr)
    tasks.queue.put(json.dumps({"tagged": True, "task": "repr", "args": [tag], "kwargs": {}}))
    tasks.drain()
    [failure] = tasks.failures()
    assert "cannot be read here" in failure.reason


@pytest.mark.slow
def test_failures_and_the_command_show_the_values(tmp_path):
    (tmp_path / "shop.py").write_text("from coterie.tasks import Tasks\ntasks = Tasks('shop')")
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "data") as member:
        tasks = Tasks("shop", member, tries=1)
        tasks.task(divmod).enqueue({7: (1,)}, Decimal("1.5"))
        tasks.drain()
        assert [each[1:3] for each in tasks.failures()] == [("divmod", [{7: (1,)}, Decimal("1.5")])]
        command = [sys.executable, "-m", "coterie", "jobs", "shop", "--task=divmod", f"--url={member.url}"]
        text = subprocess.check_output(command, cwd=tmp_path, text=True)
        [row] = json.loads(subprocess.check_output([*command, "--json"], cwd=tmp_path))
    assert "divmod({7: (1,)}, Decimal('1.5')) has failed" in text
    assert row["args"] == [{"~dict": [7, {"~tuple": [1]}]}, {"~decimal": "1.5"}]
