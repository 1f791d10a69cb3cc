"""The summary names the clocks of SQL that actors read, and Django's local-memory caches are reset."""

import sqlite3
from contextlib import closing

import pytest

from coterie.testing import actors
from coterie.testing._actors.replacements.real_clocks import _reads_clock
from support.actors.simulation import calm, flaw_of, report_of, running

pytestmark = pytest.mark.usefixtures("nothing_is_saved")


@pytest.mark.parametrize("column", ["max(at) AS current_time", "`current_time`", "[current_date]"])
def test_a_column_may_have_the_name_of_a_clock(column):
    assert not _reads_clock(f"SELECT {column} FROM player")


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
def test_a_clock_counts_unless_it_is_stored(condition):
    for sql in (
        "SELECT {}",
        "SELECT id FROM job GROUP BY id HAVING {}",
        "SELECT 1 FROM job LEFT JOIN lease ON job = id AND {}",
        "SELECT DISTINCT ON (id) {} FROM job JOIN lease ON job = id",
        "SELECT 1 FROM job JOIN lease ON job = id ORDER BY {}",
        "DELETE FROM job WHERE {}",
        "DELETE FROM job WHERE id = 1 RETURNING {}",
        "UPDATE job SET late = 0; SELECT {}",
        "WITH due AS (SELECT id, {} AS late FROM job) UPDATE job SET late = due.late FROM due",
        "INSERT INTO log SELECT id FROM job JOIN lease ON {}",
        "WITH due AS (SELECT {} AS late) INSERT INTO log SELECT 1 FROM due WHERE late",
        "INSERT INTO job VALUES (1) ON CONFLICT (id) DO UPDATE SET late = 1 WHERE {}",
    ):
        assert _reads_clock(sql.format(condition)), sql
    for sql in (
        "CREATE TABLE job (id REFERENCES a ON DELETE CASCADE, late DEFAULT ({}))",
        "CREATE TABLE copy AS SELECT {} FROM job",
        "WITH due AS (SELECT {} AS late) INSERT INTO log SELECT late FROM due",
        "UPDATE job SET late = {} WHERE id = 1",
        "UPDATE job SET owner = (SELECT id FROM worker WHERE idle), late = (SELECT {})",
        "INSERT INTO log SELECT id, 0 FROM job WHERE done UNION SELECT id, {} FROM job",
        "INSERT INTO job SELECT 1 WHERE true ON CONFLICT (id) DO UPDATE SET late = {}",
        "WITH due AS (SELECT 1 WHERE true) UPDATE job SET late = {}",
        "WITH new AS (INSERT INTO job VALUES ({}) RETURNING id) SELECT id FROM new",
        "DELETE FROM job WHERE id = 1 -- AND {}",
    ):
        assert not _reads_clock(sql.format(condition)), sql


@pytest.mark.parametrize(
    "value",
    ["'now'", "'now()'", '"current_date"', ":current_time", "%(current_time)s", "snow()", "date(until)"],
)
def test_a_name_or_a_text_is_no_clock(value):
    assert not _reads_clock(f"SELECT * FROM job WHERE due = {value}")


def test_the_time_now_in_a_parameter_is_refused():
    def select(value):
        with closing(sqlite3.connect(":memory:")) as connection:
            connection.execute("SELECT * FROM sqlite_master WHERE name < datetime(?)", [value])

    running(lambda: select("2000-01-01"))()
    flaw_of(running(lambda: select("now")), "database-clock")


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


def test_all_runs_see_the_statement_of_a_function_of_one_line():
    def write(): dict.fromkeys("a")["a"] = 1  # fmt: skip

    @actors(seeds=3)
    def test(world):
        world.start(write)
        world.run()

    test()
