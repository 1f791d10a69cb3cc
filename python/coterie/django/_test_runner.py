"""A runner for ``manage.py test`` that keeps the tests' jobs away from the real cluster."""

from __future__ import annotations

import unittest
from collections.abc import Sequence
from math import inf
from typing import Any

from django.test.runner import DiscoverRunner, ParallelTestSuite, RemoteTestResult, RemoteTestRunner

from coterie._cluster.client.keys import RECIPES
from coterie._cluster.connect.client_sync import Client, connect
from coterie._cluster.connect.following import test_client

# A key, its value and its time to live.
_Key = tuple[bytes, bytes, float]
# The client that this module has given to the tasks.
_current: list[Client] = []


def _drop_client() -> None:
    if _current:
        client = _current.pop()
        test_client.remove(client)
        client.close()


def _replace_client(keys: Sequence[_Key] = ()) -> None:
    """Give all tasks a new store with these keys."""
    _drop_client()
    client = connect("memory:", timeout=60)
    for key, value, ttl in keys:
        client.kv.put(key, value, ttl=ttl)
    _current.append(client)
    test_client.append(client)


def _read_keys() -> list[_Key]:
    """Return the keys of the present store, in the order of their creation. Those of leases end with their client."""
    kv = _current[0].kv
    entries = sorted([*kv.range(), *kv.range(RECIPES)], key=lambda entry: entry.create_revision)
    ttls = [kv.ttl(entry.key) if entry.lease else inf for entry in entries]
    pairs = zip(entries, ttls, strict=True)
    return [(entry.key, entry.value, ttl) for entry, ttl in pairs if ttl and (ttl < inf or not entry.lease)]


class _IsolatingResult(unittest.TestResult):
    """Begins each test with the keys that the set-up of its class has left."""

    _test_class: type | None = None
    _class_keys: Sequence[_Key] = ()

    def startTest(self, test: unittest.TestCase) -> None:  # noqa: N802 - as in unittest
        if type(test) is not self._test_class:
            self._test_class = type(test)
            self._class_keys = _read_keys()
        _replace_client(self._class_keys)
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
    """Django's test runner, which also gives each test its own ``memory:`` store, with the jobs of its class's set-up.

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

    def run_suite(self, suite: unittest.TestSuite, **options: object) -> Any:
        """Run the tests, without the jobs that the migrations have enqueued."""
        _replace_client()
        return super().run_suite(suite, **options)

    def get_resultclass(self) -> type[unittest.TestResult]:
        """Return a class of results that replaces the store around each test."""
        base = super().get_resultclass() or self.test_runner.resultclass
        return type(base.__name__, (_IsolatingResult, base), {})
