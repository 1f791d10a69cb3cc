"""A runner for ``manage.py test`` that keeps the tests' jobs away from the real cluster."""

from __future__ import annotations

import unittest
from typing import Any

from django.test.runner import DiscoverRunner, ParallelTestSuite, RemoteTestResult, RemoteTestRunner

from coterie._cluster.connect.jobs import test_client
from coterie._cluster.connect.synchronous import Client, connect

# The client that this module has given to the tasks.
_current: list[Client] = []


def _drop_client() -> None:
    if _current:
        client = _current.pop()
        test_client.remove(client)
        client.close()


def _replace_client() -> None:
    """Give all tasks a new, empty store."""
    _drop_client()
    _current.append(connect("memory:", timeout=60))
    test_client.append(_current[0])


class _IsolatingResult(unittest.TestResult):
    def startTest(self, test: unittest.TestCase) -> None:  # noqa: N802 - as in unittest
        _replace_client()
        super().startTest(test)

    def stopTest(self, test: unittest.TestCase) -> None:  # noqa: N802 - as in unittest
        super().stopTest(test)
        _replace_client()  # for the set-up of the next class


class _RemoteResult(_IsolatingResult, RemoteTestResult):  # type: ignore[misc]
    """The result of the tests in one process of ``--parallel``."""


class _RemoteRunner(RemoteTestRunner):  # type: ignore[misc]
    resultclass = _RemoteResult

    def run(self, test: unittest.TestSuite) -> Any:
        # A forked process cannot use the client of its parent, and must not close it.
        _current.clear()
        _replace_client()
        return super().run(test)


class _ParallelSuite(ParallelTestSuite):  # type: ignore[misc]
    runner_class = _RemoteRunner


class DjangoTestRunner(DiscoverRunner):  # type: ignore[misc]
    """Django's test runner, which also gives each test an empty ``memory:`` store for all its jobs.

    Choose it with ``TEST_RUNNER = "coterie.tasks.DjangoTestRunner"``, or derive your own runner from it.
    """

    parallel_test_suite = _ParallelSuite

    def setup_test_environment(self, **options: object) -> None:
        """Also replace the client of all tasks, because migrations and imports may enqueue."""
        super().setup_test_environment(**options)
        _replace_client()

    def teardown_test_environment(self, **options: object) -> None:
        """Also give the tasks their own clients back."""
        _drop_client()
        super().teardown_test_environment(**options)

    def get_resultclass(self) -> type[unittest.TestResult]:
        """Return a class of results that replaces the store around each test."""
        base = super().get_resultclass() or self.test_runner.resultclass
        return type(base.__name__, (_IsolatingResult, base), {})
