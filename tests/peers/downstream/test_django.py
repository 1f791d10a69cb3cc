"""Django's test runner numbers the workers of a `multiprocessing.Pool`, and gives each a copy of the database."""

import re

import pytest


def split_report(output):
    """Return the report of each failure and the summary, without the progress and the time, in a fixed order."""
    return sorted(re.split(r"={70}\n|-{70}\nRan \d+ tests in \S+\n", output)[1:])


@pytest.mark.ci
def test_parallel_tests_have_the_same_outcomes_and_tracebacks(run_on_both_pools):
    command = ["django", "test", "shop.tests", "--settings=shop.settings", "--parallel=2"]
    expected, actual = run_on_both_pools(*command, items=4, status=1)
    assert "FAILED (failures=2, errors=1, skipped=1, expected failures=1)" in expected.stderr
    assert "Ran 8 tests" in actual.stderr
    assert split_report(actual.stderr) == split_report(expected.stderr)
    assert actual.stdout == expected.stdout
