"""black, which is compiled with mypyc, drives a `ProcessPoolExecutor` from asyncio, and sends it a manager's lock."""

import re

import pytest

pytestmark = pytest.mark.ci

BLACK = ["black", "--workers=2", "--no-cache"]


def split_diffs(output):
    """Return the diff of each file without its timestamps, in a fixed order."""
    return sorted(re.split(r"^--- .*\n\+\+\+ .*\n", output, flags=re.MULTILINE)[1:])


def test_black_makes_the_same_changes(run_on_both_pools, sources):
    expected, actual = run_on_both_pools(*BLACK, "--diff", *sources, items=len(sources))
    assert len(split_diffs(expected.stdout)) > 1
    assert split_diffs(actual.stdout) == split_diffs(expected.stdout)
    assert sorted(actual.stderr.splitlines()) == sorted(expected.stderr.splitlines())


def test_black_reports_the_same_syntax_error(run_on_both_pools, sources, invalid_source):
    expected, actual = run_on_both_pools(*BLACK, "--check", sources[0], invalid_source, items=2, status=123)
    assert "def f(:" in expected.stderr
    assert sorted(actual.stderr.splitlines()) == sorted(expected.stderr.splitlines())
