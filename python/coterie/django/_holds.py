"""Ties a job to the Django transactions in which it was enqueued: it waits for their commit, and a rollback cancels it.

A held job is a delayed job with a mark. The enqueuing thread releases it by ending that delay. Django tells nobody of a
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
from dataclasses import dataclass
from typing import Any

from django.core.signals import request_finished
from django.db import connections

from coterie._base import simulated
from coterie._cluster.recipes.queues.messages import Enqueue, NewJob, Release
from coterie.exceptions import CoterieError
from coterie.tasks._store import JobStore
from coterie.tasks._texts import escape_line
from coterie.tasks._values import decoded

_log = logging.getLogger("coterie.tasks")


@dataclass(eq=False)
class _Held:
    """Jobs that were enqueued together in a transaction."""

    store: JobStore
    #: The jobs that a rollback cancels, by their names.
    jobs: dict[str, NewJob]
    #: Gives the jobs the times that they would have without a hold.
    release: Callable[[], object]
    #: Called with each job that a rollback has canceled.
    on_cancel: Callable[[NewJob], None] = lambda _: None

    @property
    def ids(self) -> list[str]:
        return [*map(self.store.public_id, self.jobs)]

    def cancel(self) -> None:
        """Cancel the jobs. After an error, a further call goes on with those that are left."""
        for name, job in [*self.jobs.items()]:
            if self.store.cancel(name):
                self.on_cancel(job)
                _log.warning(
                    "%s %s is canceled, because its transaction was rolled back",
                    escape_line(decoded(job.call)["task"]),
                    self.store.public_id(name),
                )
            del self.jobs[name]


class _Holds:
    """The jobs that one thread has enqueued in its transactions."""

    def __init__(self) -> None:
        #: The held jobs by their public ids, oldest first.
        self.jobs: dict[str, _Held] = {}
        #: The jobs that were rolled back, and are not yet canceled.
        self.rolled_back: list[_Held] = []

    def remove(self, held: _Held) -> None:
        """Note that some jobs are no longer held."""
        for id in held.ids:
            self.jobs.pop(id, None)

    def note_dropped(self, commit: _Commit, held: _Held) -> None:
        """Cancel jobs whose callback Django has dropped, unless that has happened after the commit."""
        # A forked child drops the callbacks of its parent when it closes the inherited connections.
        if commit.has_happened or commit.process != os.getpid():
            return
        self.remove(held)
        self.rolled_back.append(held)
        # In an outage, only the first job waits for the cluster. A simulated fault must not strike in a finalizer.
        if len(self.rolled_back) == 1 and not commit.is_simulated:
            self.cancel_rolled_back()

    def cancel_rolled_back(self) -> None:
        """Cancel the jobs that were rolled back. After an error, they are left for the next call."""
        try:
            while self.rolled_back:
                (held := self.rolled_back[-1]).cancel()
                self.rolled_back.remove(held)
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


def enqueue(store: JobStore, command: Enqueue, on_cancel: Callable[[NewJob], None]) -> list[str]:
    """Do as `JobStore.enqueue` does. Inside transactions, jobs are due when those are committed, or after `hold_timeout`.

    Keys count only from the commit on.
    """
    if not (store.hold_timeout and (databases := _committing_databases())):
        return store.enqueue(command)
    _thread.holds.cancel_rolled_back()  # first, or the parent's record could name a job that is about to be canceled
    until = time.time() + store.hold_timeout
    ids = store.enqueue(command._replace(due=max(command.due or 0, until), is_held=True))
    jobs = dict(zip(ids, command.jobs, strict=False))
    # An earlier try of the parent may have enqueued some. If it died in its transaction, this one takes them over.
    earlier = [id for id, job in jobs.items() if id != job.id]
    for id, details in zip(earlier, store.read_details(earlier), strict=True):
        if not details.is_held:
            del jobs[id]
    _tie(databases, _Held(store, jobs, functools.partial(_release, store, jobs, command), on_cancel))
    return ids


def _release(store: JobStore, jobs: dict[str, NewJob], command: Enqueue) -> None:
    """Give held jobs the times that they would have without a hold. Remove from `jobs` those that others absorb."""
    ids = [*jobs]
    [reply] = store.change(Release(ids, command.due, command.unique_for))
    for position, _ in reply.duplicates:
        del jobs[ids[position]]  # its id now stands for a job that no rollback of ours may cancel


def _tie(databases: list[Any], held: _Held) -> None:
    """Release some jobs after the commit of all these databases, and cancel them after a rollback of any."""
    holds = _thread.holds
    for database in databases:
        callbacks = database.run_on_commit
        if not (callbacks and isinstance(callbacks[0][1], _Commit)):
            callbacks.insert(0, (set(), _Commit(), False))
        callbacks.append((_EarlierSavepoints(database), marker := lambda: None, False))
        holds.jobs |= dict.fromkeys(held.ids, held)
        weakref.finalize(marker, holds.note_dropped, callbacks[0][1], held).atexit = False
    holds.cancel_rolled_back()


def is_held(job: str) -> bool:
    """Return whether this thread holds a job."""
    return job in _thread.holds.jobs


def release(job: str) -> None:
    """Release a job and those that were enqueued with it, if this thread holds them."""
    if (held := _thread.holds.jobs.get(job)) is not None:
        _thread.holds.remove(held)
        held.release()


def release_all() -> None:
    """Release all jobs that this thread holds."""
    _thread.holds.cancel_rolled_back()
    for job in [*_thread.holds.jobs]:
        release(job)


def after_commit(action: Callable[[], object]) -> None:
    """Call a function when all transactions of this thread have been committed, and never after a rollback."""
    for database in _databases_in_blocks():
        action = functools.partial(database.on_commit, action)
    action()


def _end_holds(**_: object) -> None:
    """Release all jobs that this thread holds, unless it is still in a transaction."""
    holds = _thread.holds
    if not (holds.jobs or holds.rolled_back) or _committing_databases():
        return
    count = len(holds.jobs)
    try:
        release_all()
    except CoterieError as error:
        # The data is committed and the jobs are stored, so the request must not fail.
        _log.warning("up to %d jobs wait until their hold_timeout is over: %s", count, error)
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
