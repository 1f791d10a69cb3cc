"""Turns the calls of a task into jobs, and stores them with few requests."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from coterie._base.awaitables import in_thread
from coterie._cluster.client.cores import STEPS_MAX
from coterie._cluster.recipes.queues.backlog import REQUEST_MAX, At, with_rules
from coterie._cluster.recipes.queues.workers import BATCH_MAX
from coterie.exceptions import ConfigError, CoterieError, RequestError, TaskError, UnavailableError
from coterie.tasks import _framework as framework
from coterie.tasks._current import current_run
from coterie.tasks._new_jobs import ARGUMENTS_MAX, NewJob
from coterie.tasks._store import JobStore, TaskSpec
from coterie.tasks._values import JobReference, call_in, is_in_queue

# Each job has two steps: its item and its ticket.
_JOBS_MAX = STEPS_MAX // 2
_BYTES_MAX = REQUEST_MAX // 2

#: The positional and the keyword arguments of a call.
Arguments = tuple[Sequence[object], dict[str, object]]


class JobOptions(NamedTuple):
    """The checked arguments of `Task.options`."""

    priority: int | None = None
    delay: float | datetime = 0.0
    #: The name of the task and the user's key, as JSON.
    key: str | None = None
    unique_for: float | None = None
    line: str | None = None
    expires: float | datetime | None = None
    allow_failures: bool = False


class Batches:
    """The jobs for some calls of a task. Creating it checks them all."""

    def __init__(
        self, store: JobStore, task: TaskSpec, options: JobOptions, calls: Sequence[Arguments]
    ) -> None:
        self._store = store
        self._task = task
        self._options = options
        self._parent = current_run()
        # The keys in which a parent of another queue records the jobs. No transaction can span two stores.
        self._foreign_records: dict[str, bytes] = {}
        # The most jobs in a request. A child has two more steps than a job, and each argument has one.
        self._count = _JOBS_MAX // 2
        self._jobs = self._new_jobs(calls) if calls else []
        # The ids of the jobs that are stored, and the number of those that are being sent.
        self._ids: list[str] = []
        self._sending = 0

    def store(self) -> list[str]:
        """Store the jobs, and return their ids."""
        for batch in self._split():
            earlier = self._recall(batch) if self._foreign_records else {}
            new = [job for job in batch if job.id not in earlier] if earlier else batch
            ids = self._enqueue(new) if new else []
            if self._foreign_records:
                ids = self._remember(batch, earlier | dict(zip([job.id for job in new], ids, strict=True)))
            self._note_stored(batch, ids)
        return self._ids

    async def store_in_loop(self) -> list[str]:
        """Do as `store` does, without blocking the event loop."""
        if self._store.waits_for_commit and framework.chooses_threads():
            stored: list[str] = await framework.to_async(self.store)()
            return stored
        # A process whose client is in its worker has only a blocking pipe.
        if self._foreign_records or self._store.forward is not None:
            return await in_thread(self.store)
        from coterie.tasks._loops import enqueue  # the client for event loops is slow to import

        for batch in self._split():
            self._note_stored(batch, await enqueue(self._store, batch))
        return self._ids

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

    def _new_jobs(self, calls: Sequence[Arguments]) -> list[NewJob]:
        options, keys = self._options, self._store.keys
        now = time.time()
        depth = self._parent.depth + 1 if self._parent else 0
        encoded = [self._task.encoded(args, kwargs, options.line, now, depth) for args, kwargs in calls]
        rules = self._common_rules(now)
        values = [self._with_rules(*each, rules) if rules or each[1] else each[0] for each in encoded]
        group = b"" if options.key is None else keys.group(options.key)[len(keys.items) :]
        priority = self._task.priority if options.priority is None else options.priority
        delay = At(options.delay.timestamp()) if isinstance(options.delay, datetime) else options.delay
        prefix = keys.item_prefixes[options.line is not None or bool(rules)]
        items = keys.new_items(values, priority, delay, prefix + group)
        if not (group or self._parent or any(needs for _, needs in encoded)):
            self._count = _JOBS_MAX if self._store.waits_for_commit else BATCH_MAX
            return [*map(NewJob, items)]
        jobs = []
        for item, (value, needs) in zip(items, encoded, strict=True):
            job = NewJob(item._replace(key=keys.item_prefixes[1] + item.name) if needs else item)
            record = self._record_for(job, value)
            jobs.append(NewJob(job.item, self._unkept(needs), group.decode(), options.unique_for, record))
        return jobs

    def _common_rules(self, now: float) -> dict[str, Any]:
        options = self._options
        if options.unique_for is not None and options.key is None:
            raise ConfigError(f"the task {self._task.name!r} has unique_for= without key=: add a key")
        rules = {} if options.unique_for is None else {"unique_until": now + options.unique_for}
        if (expires := options.expires) is not None:
            rules["expires"] = expires.timestamp() if isinstance(expires, datetime) else now + expires
        return rules

    def _with_rules(self, value: bytes, needs: Sequence[JobReference], rules: dict[str, Any]) -> bytes:
        if not needs:
            return with_rules(value, rules)
        name = self._task.name
        ids = [*dict.fromkeys(job.id for job in needs)]
        if self._options.key is not None:
            raise ConfigError(
                f"the task {name!r} has both key= and a job among its arguments: leave out the key"
            )
        if len(ids) > ARGUMENTS_MAX:
            raise RequestError(
                f"a job of {name!r} has {len(ids):,} jobs among its arguments, and the limit is {ARGUMENTS_MAX:,}: "
                "join them in groups"
            )
        if other := next((job for job in needs if not is_in_queue(job, self._store)), None):
            raise ConfigError(
                f"{other!r} cannot be an argument of a job of {self._store!r}: register both tasks with one Tasks object"
            )
        allowance = {"allow_failures": True} if self._options.allow_failures else {}
        return with_rules(value, {**rules, **allowance, "needs": ids})

    def _unkept(self, needs: Sequence[JobReference]) -> frozenset[str]:
        """Return the jobs whose results do not stay anyway."""
        kept = self._parent.kept if self._parent and self._parent.store is self._store else ()
        return frozenset(job.id for job in needs if job.id not in kept)

    def _record_for(self, job: NewJob, value: bytes) -> bytes:
        if self._parent is None:
            return b""
        record = self._parent.record_for(
            [self._store.name, self._options.key, json.loads(call_in(value) + b"}")]
        )
        if record and self._parent.store is not self._store:
            self._foreign_records[job.id] = record
            return b""
        return record

    # Storing them

    def _split(self) -> Iterator[list[NewJob]]:
        """Yield each batch when the previous one is stored."""
        while (start := len(self._ids)) < len(self._jobs):
            batch = self._jobs[start : start + self._count]
            if self._count < _JOBS_MAX and any(job.arguments for job in batch):
                del batch[STEPS_MAX // 5 :]
            while len(batch) > 1 and sum([len(job.item.value) for job in batch]) > _BYTES_MAX:
                del batch[len(batch) // 2 :]
            self._sending = len(batch)
            yield batch

    def _enqueue(self, jobs: list[NewJob]) -> list[str]:
        if not (self._store.waits_for_commit and (holds := transaction_holds())):
            return self._store.enqueue(jobs)
        ids: list[str] = holds.enqueue(self._store, jobs, self._forget)
        return ids

    def _forget(self, job: NewJob) -> None:
        """Let the parent's next try enqueue a job again, because a rollback has canceled it."""
        if self._parent is not None and (record := job.record or self._foreign_records.get(job.id)):
            self._parent.forget(record)

    def _recall(self, batch: list[NewJob]) -> dict[str, str]:
        """Return the jobs that an earlier try has enqueued in place of some of these."""
        records = {job.id: self._foreign_records[job.id] for job in batch if job.id in self._foreign_records}
        earlier = self._parent.recall([*records.values()]) if self._parent else []
        return {id: other for id, other in zip(records, earlier, strict=True) if other is not None}

    def _remember(self, batch: list[NewJob], ids: dict[str, str]) -> list[str]:
        records = [(self._foreign_records.get(job.id), ids[job.id].encode()) for job in batch]
        if self._parent is not None:
            self._parent.store.write([("put", key, id) for key, id in records if key])
        return [ids[job.id] for job in batch]

    def _note_stored(self, batch: list[NewJob], ids: list[str]) -> None:
        self._ids += ids
        if len(ids) < len(batch):  # this store takes only transactions
            self._count = len(ids)
        if self._parent is not None:
            records = [job.record or self._foreign_records.get(job.id, b"") for job in batch]
            self._parent.children.update(zip(ids, records, strict=True))
            # A job that has absorbed this one may have ended already, and a rollback deletes the record.
            if self._options.key is None and not self._store.waits_for_commit:
                self._parent.kept.update(id for job, id in zip(batch, ids, strict=True) if job.record)


def transaction_holds() -> Any:
    """Return the module that ties jobs to Django's transactions; None if this process has not used a database."""
    if not framework.uses_databases():
        return None
    from coterie.tasks import _django_holds

    return _django_holds
