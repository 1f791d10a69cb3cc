"""Ties a job to the Django transactions in which it was enqueued: it waits for their commit, and a rollback cancels it.

A held job is an ordinary delayed job. The enqueuing thread releases it by ending that delay. Django tells nobody of a
rollback, but it drops the callbacks of `on_commit`. So each job has such a callback, and a weak reference to it.
"""

from __future__ import annotations

import functools
import logging
import os
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from django.core.signals import request_finished
from django.db import connections

from coterie._base import simulated
from coterie._cluster.recipes.queues.backlog import StoredItem
from coterie.exceptions import CoterieError
from coterie.tasks._new_jobs import NewJob
from coterie.tasks._store import JobStore

_log = logging.getLogger("coterie.tasks")


class _Held(NamedTuple):
    """A job that was enqueued in a transaction."""

    store: JobStore
    name: str
    #: Gives the job the time that it would have without a hold.
    release: Callable[[], object]
    #: Called when a rollback has canceled it.
    on_cancel: Callable[[], object] = lambda: None

    @property
    def id(self) -> str:
        return self.store.public_id(self.name)


class _Holds:
    """The jobs that one thread has enqueued in its transactions."""

    def __init__(self) -> None:
        #: The held jobs, by their public ids.
        self.jobs: dict[str, _Held] = {}
        #: The jobs that were rolled back, and are not yet canceled.
        self.rolled_back: list[_Held] = []

    def note_dropped(self, commit: _Commit, job: _Held) -> None:
        """Cancel a job whose callback Django has dropped, unless that has happened after the commit."""
        # A forked child drops the callbacks of its parent when it closes the inherited connections.
        if commit.has_happened or commit.process != os.getpid():
            return
        self.jobs.pop(job.id, None)
        self.rolled_back.append(job)
        # In an outage, only the first job waits for the cluster. A simulated fault must not strike in a finalizer.
        if len(self.rolled_back) == 1 and not commit.is_simulated:
            self.cancel_rolled_back()

    def cancel_rolled_back(self) -> None:
        """Cancel the jobs that were rolled back. After an error, they are left for the next call."""
        try:
            while self.rolled_back:
                job = self.rolled_back[-1]
                if job.store.cancel(job.name):
                    job.on_cancel()
                    _log.warning("the job %s is canceled, because its transaction was rolled back", job.id)
                self.rolled_back.pop()
        except CoterieError as error:
            _log.warning(
                "jobs of a rollback cannot be canceled now, and may run after hold_timeout: %s", error
            )


class _Thread(threading.local):
    def __init__(self) -> None:
        self.holds = _Holds()


_thread = _Thread()


class _Commit:
    """The first callback of a transaction. Django would skip a later one after another callback's error."""

    def __init__(self) -> None:
        self.has_happened = False
        self.process = os.getpid()
        self.is_simulated = simulated.current.process is not None

    def __call__(self) -> None:
        self.has_happened = True
        _end_holds()


class _EarlierSavepoints:
    """The ids of the savepoints that a connection has created so far. Django's own set lacks those of `savepoint()`."""

    def __init__(self, database: Any) -> None:
        self._database = database
        self._last: int = database.savepoint_state

    def __contains__(self, savepoint: str) -> bool:
        number = savepoint.rpartition("_x")[2]
        # After `clean_savepoints`, Django counts from 1 again.
        return number.isdecimal() and int(number) <= self._last <= self._database.savepoint_state


def add(store: JobStore, item: StoredItem) -> None:
    """Store a job of `django.tasks`. Inside transactions, it is due when they are committed, or after `hold_timeout`."""
    databases = _committing_databases() if store.hold_timeout else []
    until = time.time() + store.hold_timeout
    is_held = bool(databases) and item.due < until
    store.enqueue([NewJob(item._replace(due=until) if is_held else item)])
    release = functools.partial(store.rewrite_new, item) if is_held else lambda: None
    _tie(databases, [_Held(store, item.name.decode(), release)])


def enqueue(store: JobStore, jobs: list[NewJob], on_cancel: Callable[[NewJob], None]) -> list[str]:
    """Do as `add` does for the jobs of a `Tasks` object, and return their ids. Keys count only from the commit on."""
    if not (databases := _committing_databases()):
        return store.enqueue(jobs)
    until = time.time() + store.hold_timeout
    marked = [job.with_rules(store.keys, held=True)._replace(group="", unique_for=None) for job in jobs]
    ids = store.enqueue(
        [job._replace(item=job.item._replace(due=max(job.item.due, until))) for job in marked]
    )
    held = []
    for id, job in zip(ids, jobs, strict=True):
        if id == job.id:  # otherwise, an earlier try has enqueued it
            free = job.with_rules(store.keys, writes=2)
            release = functools.partial(store.enqueue, [free._replace(record=b"", replaces=free.item.key)])
            held.append(_Held(store, id, release, functools.partial(on_cancel, job)))
    _tie(databases, held)
    return ids


def _tie(databases: list[Any], jobs: list[_Held]) -> None:
    """Release some jobs after the commit of all these databases, and cancel them after a rollback of any."""
    holds = _thread.holds
    for database in databases:
        callbacks = database.run_on_commit
        if not (callbacks and isinstance(callbacks[0][1], _Commit)):
            callbacks.insert(0, (set(), _Commit(), False))
        callbacks.append((_EarlierSavepoints(database), marker := lambda: None, False))
        for job in jobs:
            holds.jobs[job.id] = job
            weakref.finalize(marker, holds.note_dropped, callbacks[0][1], job).atexit = False
    holds.cancel_rolled_back()


def is_held(job: str) -> bool:
    """Return whether this thread holds a job."""
    return job in _thread.holds.jobs


def release(job: str) -> None:
    """Release a job, if this thread holds it."""
    if (held := _thread.holds.jobs.pop(job, None)) is not None:
        held.release()


def release_all() -> None:
    """Release all jobs that this thread holds."""
    _thread.holds.cancel_rolled_back()
    for job in [*_thread.holds.jobs]:
        release(job)


def after_commit(action: Callable[[], None]) -> None:
    """Call a function when all transactions of this thread have been committed, and never after a rollback."""
    for database in _databases_in_blocks():
        action = functools.partial(database.on_commit, action)
    action()


def _end_holds(**_: object) -> None:
    """Release all jobs that this thread holds, unless it is still in a transaction."""
    holds = _thread.holds
    if not (holds.jobs or holds.rolled_back) or _committing_databases():
        return
    try:
        release_all()
    except CoterieError as error:
        # The data is committed and the jobs are stored, so the request must not fail.
        _log.warning("%d jobs wait until their hold_timeout is over: %s", len(holds.jobs) + 1, error)
        holds.jobs.clear()


def _databases_in_blocks() -> list[Any]:
    return [database for database in connections.all(initialized_only=True) if database.in_atomic_block]


def _committing_databases() -> list[Any]:
    return [*filter(_will_commit, _databases_in_blocks())]


def _will_commit(database: Any) -> bool:
    # Django runs no callback at the end of a `TestCase`, or of a block under manual transaction management.
    is_test = any(block._from_testcase for block in database.atomic_blocks)  # noqa: SLF001 - Django has no public sign
    return bool(database.commit_on_exit) and not is_test


request_finished.connect(_end_holds)
