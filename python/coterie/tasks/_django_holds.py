"""Keeps a job from starting before the Django transaction that has enqueued it ends.

A held job is an ordinary delayed job. The enqueuing thread releases it by ending that delay.
"""

from __future__ import annotations

import functools
import logging
import threading
import weakref
from collections.abc import Callable
from typing import Any

from django.core.signals import request_finished
from django.db import connections

from coterie._base import simulated
from coterie._cluster.recipes.queues.backlog import StoredItem
from coterie.exceptions import CoterieError
from coterie.tasks._store import JobStore

_log = logging.getLogger("coterie.tasks")


class _Holds(threading.local):
    def __init__(self) -> None:
        #: The jobs that this thread holds, by their public ids. Each item has the time that it would have without a hold.
        self.jobs: dict[str, tuple[JobStore, StoredItem]] = {}


_holds = _Holds()


def is_in_transaction() -> bool:
    """Return whether this thread is in an ``atomic`` block that will end with a commit or a rollback."""
    return any(map(_will_commit, _databases_in_blocks()))


def hold(store: JobStore, item: StoredItem, until: float) -> None:
    """Store a job that is due when this thread's transactions have ended, and at the latest at a given time."""
    store.add(item._replace(due=until))
    _holds.jobs[store.public_id(item.name.decode())] = store, item
    for database in filter(_will_commit, _databases_in_blocks()):
        _release_at_end(database)


def release(job: str) -> None:
    """Release a job, if this thread holds it."""
    if job in _holds.jobs:
        store, item = _holds.jobs.pop(job)
        store.rewrite_new(item)


def release_all() -> None:
    """Release all jobs that this thread holds."""
    for job in [*_holds.jobs]:
        release(job)


def after_commit(action: Callable[[], None]) -> None:
    """Call a function when all transactions of this thread have been committed, and never after a rollback."""
    for database in _databases_in_blocks():
        action = functools.partial(database.on_commit, action)
    action()


def _release_after_transactions(**_: object) -> None:
    """Release all jobs that this thread holds, unless it is still in a transaction."""
    if not _holds.jobs or is_in_transaction():
        return
    try:
        release_all()
    except (
        CoterieError
    ) as error:  # the data is committed and the jobs are stored, so the request must not fail
        _log.warning("%d jobs wait until their hold_timeout is over: %s", len(_holds.jobs) + 1, error)
        _holds.jobs.clear()


class _Release:
    """The callback of one transaction."""

    def __call__(self) -> None:
        _release_after_transactions()


def _release_at_end(database: Any) -> None:
    """Release this thread's jobs when a database's transaction ends."""
    callbacks = database.run_on_commit
    if callbacks and isinstance(callbacks[0][1], _Release):
        return
    # `on_commit` would drop the callback when a savepoint is rolled back, and skip it after another callback's error.
    callbacks.insert(0, (set(), release := _Release(), False))
    # Django tells nobody of a rollback, but it drops the callbacks. A simulated fault must not strike in a finalizer.
    if simulated.current.process is None:
        weakref.finalize(release, _release_after_transactions).atexit = False


def _databases_in_blocks() -> list[Any]:
    return [database for database in connections.all(initialized_only=True) if database.in_atomic_block]


def _will_commit(database: Any) -> bool:
    # Django runs no callback at the end of a `TestCase`, or of a block under manual transaction management.
    is_test = any(block._from_testcase for block in database.atomic_blocks)  # noqa: SLF001 - Django has no public sign
    return bool(database.commit_on_exit) and not is_test


# This covers a connection that was closed in the middle of its transaction.
request_finished.connect(_release_after_transactions)
