"""The backend for `django.tasks`. Its cases run in a process of their own, because they configure Django."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import coterie
from support.programs import output_of

pytest.importorskip("django.tasks", reason="it needs Django 6")
SITE = Path(__file__).with_name("django_backend")


@pytest.mark.ci
@pytest.mark.parametrize("cases", ["backend_cases.py", "commit_cases.py"])
def test_the_cases_pass_under_pytest_django(cases: str) -> None:
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--tb=short",
        "-p",
        "no:cacheprovider",
        cases,
    ]
    done = subprocess.run(command, cwd=SITE, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture
def manage_tests(tmp_path):
    """Yield a function that runs `manage.py test` beside a real site's jobs, and returns the cluster's jobs."""
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member:
        options = {
            "cwd": SITE,
            "env": {"COTERIE_URL": member.url, "DJANGO_SETTINGS_MODULE": "backend_settings"},
        }
        output_of(
            "-c", "from runner_cases import *; remind.enqueue('real'); greet.enqueue('real')", **options
        )

        def run(*arguments):
            output_of("-m", "django", "test", *arguments, **options)
            entries = member.kv.range("coterie/queue/")
            return [entry.version for entry in entries if b"/live/item/" in entry.key]

        yield run


@pytest.mark.ci
def test_a_drain_under_the_test_runner_leaves_the_jobs_of_the_site_untouched(manage_tests):
    assert manage_tests("runner_cases.Draining") == [1, 1]


@pytest.mark.parametrize("options", [[], ["--parallel=2"], ["--debug-sql"]])
def test_our_test_runner_gives_each_test_an_empty_store(manage_tests, options):
    assert manage_tests("runner_cases", "--testrunner=coterie.tasks.DjangoTestRunner", *options) == [1, 1]
