"""flake8 maps files on a `multiprocessing.Pool`, whose forked workers rely on a global that it resets at once."""

import pytest


@pytest.mark.ci
def test_flake8_reports_the_same_violations(run_on_both_pools, sources, invalid_source):
    files = [*sources, invalid_source]
    options = ["--jobs=2", "--isolated", "--statistics", "--show-source", "--max-line-length=70"]
    expected, actual = run_on_both_pools("flake8", *options, *files, items=len(files), status=1)
    assert "E999 SyntaxError" in expected.stdout
    assert "> 70 characters" in expected.stdout
    assert actual.stdout == expected.stdout
    assert actual.stderr == expected.stderr
