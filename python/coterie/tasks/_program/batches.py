"""Turns the calls of a task into jobs, and stores them with few requests."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any, cast

from coterie._base.awaitables import in_thread
from coterie._cluster.recipes.queues.messages import Enqueue, NewJob
from coterie._cluster.recipes.queues.new_items import BATCH_MAX, REQUEST_MAX, check_size, new_ids
from coterie.exceptions import ConfigError, CoterieError, RequestError, TaskError, UnavailableError
from coterie.tasks import _framework as framework
from coterie.tasks._options import JobOptions
from coterie.tasks._process.current import ARGUMENTS_MAX, Run, current_run
from coterie.tasks._records import TIME_MAX
from coterie.tasks._store import JobStore, TaskSpec
from coterie.tasks._values import ONE_QUEUE, Arguments, JobReference, is_in_queue, plain_call

_BYTES_MAX = REQUEST_MAX // 2
# The bytes that a job among the arguments adds to a request, and the least number of jobs that a request may have.
_NEED_BYTES = 36
_COUNT_MIN = 64
_AS_IT_IS = contextlib.nullcontext()


class Batches:
    """The jobs for some calls of a task. Creating it checks them all. If a job enqueues them, it is their *parent*."""

    def __init__(
        self,
        store: JobStore,
        task: TaskSpec,
        options: JobOptions,
        calls: Sequence[Arguments],
        headers: dict[str, str],
    ) -> None:
        self._store = store
        self._task = task
        self._options = options
        # One tenant's job must not stand for another's.
        self._key = options.key and options.key + options.group
        self._parent = current_run()
        self._tries = task.tries or store.tries
        # The records in which a parent of another queue remembers the jobs. No write can span two stores.
        self._foreign_records: dict[str, str] = {}
        # The most jobs in a request.
        self._count = BATCH_MAX
        now = time.time()
        self._command = self._new_command(now)
        self._jobs = self._new_jobs(calls, now, headers) if calls else []
        # The ids of the jobs that are stored, and the number of those that are being sent.
        self._ids: list[str] = []
        self._sending = 0

    def store(self) -> list[str]:
        """Store the jobs, and return their ids."""
        try:
            with self._parent.enqueuing() if self._parent else _AS_IT_IS:
                if self._parent and self._needs_fixed_siblings():
                    self._parent.fix_children(id for job in self._jobs for id in job.needs)
                for batch in self._split():
                    ids = self._enqueue_foreign(batch) if self._foreign_records else self._enqueue(batch)
                    self._note_stored(batch, ids)
        except TaskError:
            if not self._leave_ended_parent():
                raise
            return self.store()
        return self._ids

    async def store_in_loop(self) -> list[str]:
        """Do as `store` does, without blocking the event loop."""
        if self._store.waits_for_commit and framework.chooses_threads():
            stored: list[str] = await framework.to_async(self.store)()
            return stored
        # A process whose client is in its worker has only a blocking pipe.
        if self._foreign_records or self._store.forward is not None or self._needs_fixed_siblings():
            return await in_thread(self.store)
        from coterie.tasks._program.event_loops import enqueue  # the client for event loops is slow to import

        try:
            with self._parent.enqueuing() if self._parent else _AS_IT_IS:
                for batch in self._split():
                    self._note_stored(batch, await enqueue(self._store, Enqueue(batch, *self._command[1:])))
        except TaskError:
            if not self._leave_ended_parent():
                raise
            return await self.store_in_loop()
        return self._ids

    def _leave_ended_parent(self) -> bool:
        """Make the remaining jobs independent, if the caller has outlived its try meanwhile. Return whether it has."""
        if self._parent is None or not self._parent.is_over:
            return False
        self._parent = None
        self._command = self._command._replace(parent=None)
        self._jobs = [job._replace(needs_siblings=False, record="") for job in self._jobs]
        self._foreign_records = {}
        return True

    def _needs_fixed_siblings(self) -> bool:
        return self._parent is not None and self._tries == 1 and any(job.needs for job in self._jobs)

    @contextlib.contextmanager
    def reporting(self) -> Iterator[None]:
        """Let an exception say which jobs were stored."""
        try:
            yield
        except BaseException as error:
            count = len(self._ids)
            has_no_effect = isinstance(error, (RequestError, TaskError, UnavailableError))
            uncertain = [] if has_no_effect else [job.id for job in self._jobs[count : count + self._sending]]
            note = f"the first {count} of {len(self._jobs)} jobs are stored"
            error.add_note(f"{note}, and the next {len(uncertain)} may be" if uncertain else note)
            if isinstance(error, CoterieError):
                vars(error).update(stored=self._ids, uncertain=uncertain)
            raise

    # Building the jobs

    def _new_command(self, now: float) -> Enqueue:
        """Return the command without its jobs."""
        options, parent = self._options, self._parent
        if options.unique_for is not None and options.key is None:
            raise ConfigError(f"the task {self._task.name!r} has unique_for= without key=: add a key")
        # Without a delay no time is stored, so that a worker whose clock is behind need not wait.
        due = self._time_of("delay", options.delay, now) if options.delay else None
        return Enqueue(
            (),
            self._task.priority if options.priority is None else options.priority,
            due if due is not None and due > now else None,
            expires=None if options.expires is None else self._time_of("expires", options.expires, now),
            allows_failures=options.allow_failures,
            unique_for=options.unique_for,
            parent=parent.as_parent(self._store, self._tries) if parent else None,
            group=options.group,
        )

    def _time_of(self, option: str, value: float | datetime, now: float) -> float:
        if isinstance(value, datetime):
            return value.timestamp()
        if now + value > TIME_MAX:
            raise ConfigError(
                f"the task {self._task.name!r} has {option}={value:g}, which ends after the year 9999: "
                "give the seconds from now on, or a datetime"
            )
        return now + value

    def _new_jobs(self, calls: Sequence[Arguments], now: float, headers: dict[str, str]) -> list[NewJob]:
        depth = self._parent.depth + 1 if self._parent else 0
        encoded = self._task.encoded(calls, self._options.line, now, depth, headers)
        ids = new_ids(len(calls), self._key)
        group_bytes = 6 * len(self._options.group)  # if each character is escaped
        values, arguments = zip(*encoded, strict=True)
        if self._parent is None and not any(arguments):
            check_size(self._store.prefix, max(map(len, values)) + group_bytes)
            return [
                tuple.__new__(NewJob, (id, call, (), False, "")) for id, call in zip(ids, values, strict=True)
            ]
        # All jobs are checked before the parent counts the first call.
        needs = [self._ids_of(jobs) for jobs in arguments]
        sizes = (len(call) + _NEED_BYTES * len(own) for call, own in zip(values, needs, strict=True))
        check_size(self._store.prefix, max(sizes) + group_bytes)
        kept = self._parent.kept if self._parent and self._parent.store is self._store else set()
        return [
            NewJob(id, call, own, kept.issuperset(own), self._record_for(id, call))
            for id, call, own in zip(ids, values, needs, strict=True)
        ]

    def _ids_of(self, needs: Sequence[JobReference]) -> list[str]:
        """Return the ids of the jobs among the arguments of a call."""
        name = self._task.name
        ids = [*dict.fromkeys(job.id for job in needs)]
        if ids and self._options.key is not None:
            raise ConfigError(
                f"the task {name!r} has both key= and a job among its arguments: leave out the key"
            )
        if len(ids) > ARGUMENTS_MAX:
            raise RequestError(
                f"a job of {name!r} has {len(ids):,} jobs among its arguments, and the limit is {ARGUMENTS_MAX:,}: "
                "join them in groups"
            )
        if other := next((job for job in needs if not is_in_queue(job, self._store)), None):
            raise ConfigError(f"{other!r} cannot be an argument of a job of {self._store!r}: {ONE_QUEUE}")
        return ids

    def _record_for(self, id: str, call: bytes) -> str:
        if self._parent is None:
            return ""
        record = self._parent.record_for([self._store.name, self._key, plain_call(call)])
        if record and self._parent.store is not self._store:
            self._foreign_records[id] = record
            return ""
        return record

    # Storing them

    def _split(self) -> Iterator[list[NewJob]]:
        """Yield each batch when the previous one is stored."""
        while (start := len(self._ids)) < len(self._jobs):
            batch = self._jobs[start : start + self._count]
            while (
                len(batch) > 1
                and sum([len(call) + 2 * _NEED_BYTES * len(needs) for _, call, needs, _, _ in batch])
                > _BYTES_MAX
            ):
                del batch[len(batch) // 2 :]
            self._sending = len(batch)
            yield batch

    def _enqueue(self, jobs: list[NewJob]) -> list[str]:
        """Store the first of some jobs, and return their ids."""
        command = Enqueue(jobs, *self._command[1:])
        if not (self._store.waits_for_commit and (holds := transaction_holds())):
            return self._store.enqueue(command)
        ids: list[str] = holds.enqueue(self._store, command, self._forget)
        return ids

    def _enqueue_foreign(self, batch: list[NewJob]) -> list[str]:
        """Do as `_enqueue` does, but leave out the jobs that an earlier try of the parent has enqueued."""
        parent = cast("Run", self._parent)
        records = {job.id: self._foreign_records[job.id] for job in batch if job.id in self._foreign_records}
        earlier = dict(zip(records, parent.recall(self._store, [*records.values()]), strict=True))
        new = [job for job in batch if earlier.get(job.id) is None]
        added = dict(zip([job.id for job in new], self._enqueue(new) if new else [], strict=False))
        # A job with a key follows the rule of its key alone, unless it must never start twice.
        is_recorded = self._options.key is None or self._tries == 1
        if is_recorded and (
            children := [(records[id], child) for id, child in added.items() if id in records]
        ):
            parent.remember(children, self._tries)
        return [*itertools.takewhile(bool, (earlier.get(job.id) or added.get(job.id, "") for job in batch))]

    def _forget(self, job: NewJob) -> None:
        """Let the parent's next try enqueue a job again, because a rollback has canceled it."""
        if self._parent is not None and (record := job.record or self._foreign_records.get(job.id)):
            self._parent.forget(record)

    def _note_stored(self, batch: list[NewJob], ids: list[str]) -> None:
        self._ids += ids
        if len(ids) < len(batch):  # this store takes only small transactions
            self._count = max(2 * len(ids), _COUNT_MIN)
        if self._parent is not None:
            stored = [*zip(batch, ids, strict=False)]
            self._parent.children.update((id, self._foreign_records.get(job.id, "")) for job, id in stored)
            for job, id in stored if self._tries > 1 else ():
                if record := job.record or self._foreign_records.get(job.id):
                    self._parent.repeatable[id] = record, job.needs
            # A job that has absorbed this one may have ended already, and a rollback deletes the record.
            if self._options.key is None and not self._store.waits_for_commit:
                self._parent.kept.update(id for job, id in stored if job.record)


def transaction_holds() -> Any:
    """Return the module that ties jobs to Django's transactions; None if this process has not used a database."""
    if not framework.uses_databases():
        return None
    from coterie.django import _holds

    return _holds
