"""Runs the manual's programs that consist of several files, and compares what they print with their page."""

import shlex
from pathlib import Path

import pytest
from database_servers import Postgres, psycopg

from support.manual import read_block
from support.programs import output_of, run_python
from support.waiting import TIMEOUT

pytestmark = pytest.mark.ci


@pytest.fixture(autouse=True)
def own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COTERIE_TIMEOUT", str(TIMEOUT))


def split_session(session):
    """Return the arguments of each `python` command in a console block, and all the output that the block shows."""
    lines = session.splitlines(keepends=True)
    commands = [shlex.split(line.removeprefix("$ python")) for line in lines if line.startswith("$ ")]
    return commands, "".join(line for line in lines if not line.startswith("$ "))


def test_a_new_django_project_passes_the_test_of_its_task_and_views():
    output_of("-m", "django", "startproject", "mysite", ".")
    with Path("mysite/settings.py").open("a", encoding="utf-8") as settings:
        settings.write(read_block("docs/django.md", "TEST_RUNNER"))
    Path("mysite/tasks.py").write_text(read_block("docs/django.md", "def count_words"))
    Path("mysite/urls.py").write_text(read_block("docs/django.md", "urlpatterns"))
    Path("mysite/tests.py").write_text(read_block("docs/django.md", "class CountTests"))
    [command], shown = split_session(read_block("docs/django.md", "manage.py test"))
    assert output_of(*command) == shown


def test_recover_completes_the_sale_of_a_crashed_process():
    (crash, recover), shown = split_session(read_block("docs/transactions.md", "$ python crash.py"))
    with Postgres() as server:
        with psycopg.connect(server.address, autocommit=True) as connection:
            connection.execute("CREATE DATABASE stock")
            connection.execute("CREATE DATABASE sales")
        with psycopg.connect(server.address, dbname="stock") as stock:
            stock.execute("CREATE TABLE bolts AS SELECT 10 AS number")
        with psycopg.connect(server.address, dbname="sales") as sales:
            sales.execute("CREATE TABLE sold (article text)")
        hosts = dict.fromkeys(["host=a", "host=b"], server.address)
        Path("crash.py").write_text(read_block("docs/transactions.md", "class DyingConnection", hosts))
        Path("recover.py").write_text(read_block("docs/transactions.md", "def count_bolts", hosts))

        crashed = run_python(*crash)
        assert (crashed.stdout + crashed.stderr, server.prepared()) == ("", 2)
        assert output_of(*recover) == shown
        with psycopg.connect(server.address, dbname="sales") as sales:
            assert sales.execute("SELECT * FROM sold").fetchall() == [("bolt",)]
