"""Keeps a job from starting before the Django transaction that has enqueued it ends.

A held job is an ordinary delayed job. The enqueuing thread releases it by ending that delay.
"""

from __future__ import annotations

import atexit
import functools
import logging
import threading
from collections.abc import Callable
from typing import Any

from django.core.signals import request_finished
from django.db import connections

from coterie._cluster.connect.jobs import JobStore
from coterie._cluster.recipes.queues.backlog import StoredItem
from coterie.exceptions import CoterieError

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
    _release_at_exit()
    for database in filter(_will_commit, _databases_in_blocks()):
        database.on_commit(release_after_transactions)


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


def release_after_transactions(**_: object) -> None:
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


@functools.cache
def _release_at_exit() -> None:
    # The newest handler runs first, so this one is registered after those that close the client.
    atexit.register(release_after_transactions)


def _databases_in_blocks() -> list[Any]:
    return [database for database in connections.all(initialized_only=True) if database.in_atomic_block]


def _will_commit(database: Any) -> bool:
    # Django runs no callback at the end of a `TestCase`, or of a block under manual transaction management.
    is_test = any(block._from_testcase for block in database.atomic_blocks)  # noqa: SLF001 - Django has no public sign
    return bool(database.commit_on_exit) and not is_test


# Django calls nothing after a rollback.
request_finished.connect(release_after_transactions)
