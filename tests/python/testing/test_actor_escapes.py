"""The summary names the real clocks that actors read, and Django's local-memory caches are reset."""

import dataclasses
import logging
import sched
import sqlite3
import time
from contextlib import closing
from datetime import datetime

import pytest
import sqlalchemy

from coterie.testing import actors
from coterie.testing._actors.replacements.real_clocks import _has_clock_in_where
from support.actors.simulation import calm, report_of, running

pytestmark = pytest.mark.usefixtures("nothing_is_saved")


def test_a_clock_in_a_default_argument_of_a_library_is_named(remarks):
    def plan():
        sched.scheduler().enter(60, 0, print)

    running(plan)()
    [remark] = remarks
    line = plan.__code__.co_firstlineno + 1
    assert f"escapes.py:{line} calls the real time.monotonic, which sched has kept" in remark
    assert "pass a lambda that calls time.monotonic" in remark


def test_a_clock_that_a_dataclass_has_kept_is_named_where_the_object_is_created(remarks):
    @dataclasses.dataclass
    class Lease:
        start: float = dataclasses.field(default_factory=time.time)

    def claim():
        Lease()

    running(claim)()
    [remark] = remarks
    line = claim.__code__.co_firstlineno + 1
    assert f"escapes.py:{line} calls the real time.time, which a dataclass has kept" in remark


def test_a_kept_clock_is_named_if_the_first_seed_does_not_reach_it(remarks):
    calls = []

    @actors(seeds=3, faults=[])
    def test(world):
        calls.append(None)
        world.start(lambda: len(calls) > 2 and sched.scheduler().enter(60, 0, print))
        world.run()

    test()
    assert any("which sched has kept" in remark for remark in remarks)


def test_a_clock_is_named_without_a_line_of_the_users(remarks):
    calm(lambda world: world.start(sched.scheduler().enter, 60, 0, print) and world.run() and None)()
    assert "sched.py:" in remarks[0]


@pytest.mark.parametrize(("default", "count"), [(datetime.now, 1), (lambda: datetime.now(), 0)])  # noqa: DTZ005, PLW0108
def test_a_clock_in_the_default_of_a_column_is_named(remarks, tmp_path, default, count):
    column = sqlalchemy.Column("at", sqlalchemy.DateTime, default=default)
    table = sqlalchemy.Table("visits", sqlalchemy.MetaData(), column)
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/visits.db", poolclass=sqlalchemy.NullPool)
    table.create(engine)

    def visit():
        with engine.begin() as connection:
            connection.execute(table.insert())

    running(visit)()
    assert ["real datetime.now, which sqlalchemy" in remark for remark in remarks] == [True] * count


def test_a_clock_in_the_default_of_a_django_field_is_named(remarks):
    field = pytest.importorskip("django.db.models").FloatField(default=time.time)
    running(field.get_default)()
    assert "real time.time, which django.db.models.fields has kept" in remarks[0]


def test_logging_gets_no_remark(remarks):
    logger = logging.Logger("shop")  # noqa: LOG001 - it must not outlive the test
    logger.addFilter(lambda _: sched.scheduler().enter(60, 0, print))
    logger.addHandler(logging.NullHandler())
    running(lambda: logger.critical("sold"))()
    assert remarks == []


@pytest.mark.parametrize(
    "condition",
    [
        "until < now()",
        "until < pg_catalog.NOW ()",
        "(done OR until < CURRENT_TIMESTAMP)",
        "until < (SELECT clock_timestamp())",
        "id IN (SELECT id FROM job ORDER BY id) AND until < STATEMENT_TIMESTAMP()",
        "until < 'now'::timestamp",
        "until < datetime('now', '-1 minute')",
        "until < unixepoch()",
        "until < strftime('%s')",
        'until < datetime("now")',
        "until < STRFTIME('%Y-%m-%d %H:%M:%f', 'NOW')",
    ],
)
def test_a_clock_counts_only_in_a_where_clause(condition):
    assert _has_clock_in_where(f"DELETE FROM job WHERE {condition}")
    assert not _has_clock_in_where(f"UPDATE job SET late = {condition} WHERE id = 1")
    assert not _has_clock_in_where(f"DELETE FROM job WHERE id = 1 RETURNING {condition}")
    assert not _has_clock_in_where(f"DELETE FROM job WHERE id = 1; SELECT {condition}")
    assert not _has_clock_in_where(f"WITH due AS (SELECT 1 WHERE true) UPDATE job SET late = {condition}")
    assert not _has_clock_in_where(f"DELETE FROM job WHERE id = 1 -- AND {condition}")


@pytest.mark.parametrize(
    "value",
    ["'now'", "'now()'", '"current_date"', ":current_time", "%(current_time)s", "snow()", "date(until)"],
)
def test_a_name_or_a_text_is_no_clock(value):
    assert not _has_clock_in_where(f"SELECT * FROM job WHERE due = {value}")


@pytest.mark.parametrize(("value", "count"), [("now", 1), ("2000-01-01", 0)])
def test_the_time_now_in_a_parameter_is_named(remarks, value, count):
    def select():
        with closing(sqlite3.connect(":memory:")) as connection:
            connection.execute("SELECT * FROM sqlite_master WHERE name < datetime(?)", [value])

    running(select)()
    assert ["in a WHERE clause" in remark for remark in remarks] == [True] * count


@pytest.fixture
def new_cache(request):
    locmem = pytest.importorskip("django.core.cache.backends.locmem")
    return lambda name: locmem.LocMemCache(f"{request.node.name}-{name}", {})


def test_each_run_begins_with_the_caches_of_the_first(new_cache):
    cache = new_cache("old")
    cache.set("stock", 1, timeout=None)

    @calm
    def test(world):
        assert cache.get("stock") == 1
        assert new_cache("new").add("sold", 1)
        world.start(cache.set, "stock", 0, 1)
        world.run(2)

    test()
    assert cache.get("stock") == 1


def test_a_race_around_a_cache_is_found(new_cache):
    cache = new_cache("default")

    def send(mails):
        if not cache.get("sent"):
            cache.set("sent", 1)
            mails.append("link")

    @actors(seeds=10, faults=[], shrink=0)
    def test(world):
        mails = []
        world.start(send, mails)
        world.start(send, mails)
        world.run()
        assert len(mails) <= 1, "two mails"

    assert "two mails" in report_of(test)


def test_all_runs_see_the_statement_of_a_function_of_one_line(remarks):
    def write(): dict.fromkeys("a")["a"] = 1  # fmt: skip

    @actors(seeds=3)
    def test(world):
        world.start(write)
        world.run()

    test()
    assert not [remark for remark in remarks if "differ" in remark]
