"""Selects among a release's tests, and expects the differences that `releases.toml` lists."""

from __future__ import annotations

import collections
import gc
import tomllib
from pathlib import Path

import pytest
from private_names import VANISHED

TABLE = tomllib.loads(Path(__file__).with_name("releases.toml").read_text(encoding="utf-8"))
REASONS = ("corrected result", "lifted refusal", "warning", "wording", "conflict")
# If one vanished name takes more tests with it, the table must say where it has moved.
DROPPED_MAX = 50


def pytest_addoption(parser):
    parser.addoption("--release", help="the version whose tests these are")
    parser.addoption("--slow", action="store_true", help="run the slow tests instead of the quick ones")


def pytest_configure(config):
    for test, reason in differences(config).items():
        kind, _, explanation = reason.partition(": ")
        if kind not in REASONS or not explanation:
            raise pytest.UsageError(f"the reason for {test} must be 'KIND: why', with a kind among {REASONS}")


def differences(config) -> dict[str, str]:
    return TABLE["differences"][config.option.release]


def names_of(item) -> set[str]:
    """Return what selects a test in the table: its file, its function, and its case."""
    case = item.nodeid.removeprefix("tests/python/")
    return {case, case.partition("[")[0], case.partition("::")[0]}


def is_selected(item) -> bool:
    names = names_of(item)
    is_slow = item.get_closest_marker("slow") is not None and names.isdisjoint(TABLE["examples"])
    # The manual's programs run twice. The run with spawned workers takes longer, and counts as slow.
    is_repetition = "test_docs.py" in names and item.name.endswith("-spawn]")
    return (is_slow or is_repetition) == item.config.option.slow


def pytest_collection_modifyitems(config, items):
    items[:] = filter(is_selected, items)
    for item in items:
        for name in names_of(item).intersection(differences(config)):
            item.add_marker(pytest.mark.xfail(reason=differences(config)[name], strict=True))


def count_dropped(config) -> collections.Counter[str]:
    """Return how many tests have dropped out, for each vanished name."""
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    reports = reporter.stats.get("skipped", []) if reporter else []
    causes = (report.longrepr[2].removeprefix("Skipped: ") for report in reports)
    return collections.Counter(cause for cause in causes if cause.startswith(VANISHED))


def pytest_collection_finish():
    gc.freeze()  # each collection of garbage would take seconds to visit the collected tests


def pytest_sessionfinish(session):
    if any(count > DROPPED_MAX for count in count_dropped(session.config).values()):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter, config):
    for cause, count in count_dropped(config).most_common():
        terminalreporter.line(f"{count} dropped out, because {cause}")
        if count > DROPPED_MAX:
            terminalreporter.line("That is too many: add the name to [moved] in releases.toml", red=True)
