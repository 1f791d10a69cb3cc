"""The backend for `django.tasks`, which needs Django 6. Each of its queues is a `JobStore` that keeps histories."""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from importlib import import_module
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core import checks
from django.tasks import (
    DEFAULT_TASK_QUEUE_NAME,
    Task,
    TaskContext,
    TaskResult,
    TaskResultStatus,
    task_backends,
)
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

import coterie.tasks._django as former_module  # type: ignore[import-not-found]
from coterie._cluster.client.arguments import checked_flag
from coterie._cluster.connect.client_sync import Client
from coterie._cluster.connect.following import has_shared_client, shared_client
from coterie._cluster.recipes.queues.items import Retries
from coterie._cluster.recipes.queues.messages import Enqueue, JobDetails, NewJob, Release
from coterie._cluster.recipes.queues.new_items import check_size, checked_delay, new_ids
from coterie._cluster.recipes.queues.reasons import described, in_words
from coterie.django import _holds as holds
from coterie.exceptions import ConfigError
from coterie.tasks import _framework as framework
from coterie.tasks._annotations import Annotations
from coterie.tasks._process.current import current_run
from coterie.tasks._process.running import encoded_result, is_final, outcome_of, postponement
from coterie.tasks._program.api import checked_enqueue_hook, checked_hook, new_store, optional_count
from coterie.tasks._program.headers import enqueuing
from coterie.tasks._records import last_try_of
from coterie.tasks._schedules import optional_seconds
from coterie.tasks._store import (
    DEFAULT_BUDGET,
    Attempt,
    JobCall,
    JobStore,
    TaskSpec,
    UnknownTaskError,
    check_address,
    local_address,
    worker_client,
)
from coterie.tasks._values import decode_result, decoded, to_json

_log = logging.getLogger("coterie.tasks")
# A result's id is the name of its queue, a hyphen and 32 digits. Django promises fewer than 64 characters.
_QUEUE_NAME_MAX = 30
_STATUSES = {
    "waiting": TaskResultStatus.READY,
    "running": TaskResultStatus.RUNNING,
    "done": TaskResultStatus.SUCCESSFUL,
    "failed": TaskResultStatus.FAILED,
}
# Django creates a backend for each thread. They share their stores, by alias, options and queue.
_stores: dict[tuple[str, str], dict[str, _QueueStore]] = {}
# What each ``url`` of the options meant when its first backend was created, as the import of a task does.
_first_addresses: dict[str | None, tuple[str, str] | None] = {}


@dataclass(frozen=True, slots=True, kw_only=True)
class DjangoTask(Task):  # type: ignore[misc]
    """A task with Coterie's own settings, which ``@task`` takes from Django 6.1 on."""

    tries: int | None = None
    time_limit: float | timedelta | None = None


# The path that the last release reads in pickles. Unless that module is loaded, cloudpickle copies the class.
DjangoTask.__module__ = former_module.__name__


class DjangoBackend(BaseTaskBackend):  # type: ignore[misc]
    """Stores the tasks of `django.tasks` in a cluster. :doc:`/django` lists its options.

    A queue's name has at most 30 characters. A return value that is not JSON, or is too large, fails the job without a
    retry. ``task_started`` is sent for each try, and ``task_finished`` after the last, before the new state is stored.
    They are sent in the job's process. If that process or its worker is gone, the worker that stores the failure sends
    ``task_finished``.

    A worker closes Django's old database connections around each job, and checks persistent ones before it. So a
    restart of the database fails only the tries that overlap with it.
    """

    task_class = DjangoTask
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        url = self.options.get("url")
        _first_addresses.setdefault(url, local_address(url))

    def validate_task(self, task: Task) -> None:
        """Raise `InvalidTask` if this backend cannot run a task."""
        super().validate_task(task)
        if len(task.queue_name) > _QUEUE_NAME_MAX:
            raise InvalidTask(
                f"The name of the queue {task.queue_name!r} is longer than {_QUEUE_NAME_MAX} characters."
            )
        try:
            _spec_of(task)
        except ConfigError as error:
            raise InvalidTask(str(error)) from None

    def enqueue(self, task: Task, args: Sequence[object], kwargs: dict[str, object]) -> TaskResult:
        """Add a job. Inside a transaction, it does not start before the commit, and a rollback cancels it.

        In a job that is retried, the nth call with the same arguments returns the job that an earlier try has enqueued.
        """
        self.validate_task(task)
        store = self.store(task.queue_name)
        with enqueuing(store, task.module_path) as (headers, note_stored):
            result = self._enqueue(store, task, normalize_json(args), normalize_json(kwargs), headers)
            note_stored([result.id.rpartition("-")[2]])
        return result

    def _enqueue(
        self, store: _QueueStore, task: Task, args: list[Any], kwargs: dict[str, Any], headers: dict[str, str]
    ) -> TaskResult:
        job = {
            "task": task.module_path,
            "args": args,
            "kwargs": kwargs,
            **({"headers": headers} if headers else {}),
            "priority": int(task.priority),
            "run_after": task.run_after and task.run_after.isoformat(),
            "enqueued": time.time(),
        }
        spec = _spec_of(task)
        spec.encoded([([None] * task.takes_context + job["args"], job["kwargs"])])  # checks the arguments
        due = (
            task.run_after.timestamp()
            if task.run_after and task.run_after.timestamp() > time.time()
            else None
        )
        new = NewJob(new_ids(1)[0], to_json(job))
        check_size(store.prefix, len(new.call))
        parent = current_run()
        call = [store.name, job["task"], job["args"], job["kwargs"]]
        record = parent.record_for(json.loads(to_json(call))) if parent else ""
        [earlier] = parent.recall(store, [record]) if parent and record else [None]
        result = store.result(task, earlier or new.id, job, TaskResultStatus.READY, [])
        if earlier is not None:
            # That try may have died in its transaction, and left the job held.
            holds.after_commit(functools.partial(store.change, Release([earlier], due)))
            return result
        lineage = parent.as_parent(store, 0) if parent else None

        def add() -> None:
            command = Enqueue([new], -job["priority"], due, parent=lineage)
            with parent.enqueuing() if parent else contextlib.nullcontext():
                holds.enqueue(store, command, lambda _: parent.forget(record) if parent and record else None)
            if parent and record:
                parent.remember([(record, new.id)], spec.tries or store.tries)
            task_enqueued.send(type(self), task_result=result)

        if store.enqueues_on_commit:
            holds.after_commit(add)
        else:
            add()
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Return the state of a job, or raise `TaskResultDoesNotExist`."""
        queue, _, name = str(result_id).rpartition("-")
        is_valid = queue and len(queue) <= _QUEUE_NAME_MAX and len(name) == 32 and name.isalnum()
        if not is_valid or (self.queues and queue not in self.queues):
            raise TaskResultDoesNotExist(result_id)
        holds.release(str(result_id))  # or a thread that waits for the result would wait for itself
        # An id may come from a URL, so the store of an unknown queue is not kept.
        return (self._own_stores().get(queue) or self._new_store(queue)).stored_result(name)

    def check(self, **_: object) -> list[checks.Error]:
        """Report wrong options, without a request to the cluster."""
        try:
            self._new_store(DEFAULT_TASK_QUEUE_NAME)
        except (ConfigError, TypeError) as error:
            return [checks.Error(f"TASKS[{self.alias!r}]['OPTIONS']: {error}", id="coterie.E001")]
        return []

    def drain(self) -> None:
        """Run all jobs of this backend in this process, as `Tasks.drain` does."""
        holds.release_all()
        from coterie.tasks._testing.draining import Drain

        Drain(self._all_stores()).run()

    async def adrain(self) -> None:
        """Run all jobs as `drain` does, with their coroutines on the running event loop."""
        await sync_to_async(holds.release_all)()
        from coterie.tasks._testing.draining import Drain

        await Drain(self._all_stores()).run_in_loop()

    def store(self, queue: str) -> _QueueStore:
        """Return the store of a queue."""
        stores = self._own_stores()
        return stores.get(queue) or stores.setdefault(queue, self._new_store(queue))

    def _own_stores(self) -> dict[str, _QueueStore]:
        return _stores.setdefault((self.alias, repr(self.options)), {})

    def _all_stores(self) -> list[_QueueStore]:
        return [
            self.store(queue)
            for queue in sorted(self.queues or {DEFAULT_TASK_QUEUE_NAME, *self._own_stores()})
        ]

    def _new_store(self, queue: str) -> _QueueStore:
        options: dict[str, Any] = {"tries": 1, **self.options}
        url = options.pop("url", None)
        name = f"{options.pop('name', f'django.{self.alias}')}.{queue}"
        result_ttl = options.pop("result_ttl", timedelta(days=1))
        budget = options.pop("result_budget", DEFAULT_BUDGET)
        hold_timeout = options.pop("hold_timeout", JobStore.hold_timeout)
        on_commit = checked_flag("enqueue_on_commit", options.pop("enqueue_on_commit", False))
        enqueue_hooks, job_hooks = _hooks_in(options, "around_enqueue"), _hooks_in(options, "around_job")
        store = new_store(name, None, result_ttl, budget, options, _QueueStore)
        store.enqueue_hooks += tuple(map(checked_enqueue_hook, enqueue_hooks))
        store.job_hooks += tuple(map(checked_hook, job_hooks))
        Retries(store.tries, ())  # checks the number
        store.url = url
        store.hold_timeout = checked_delay("hold_timeout", hold_timeout)
        store.enqueues_on_commit = on_commit
        store.alias = self.alias
        store.sender = type(self)
        store.queue_name = queue
        return store


class _QueueStore(JobStore):
    """The jobs of one queue. A job names its task by the path from which it is imported."""

    keeps_history = True
    imports_tasks = True
    alias: str
    #: The class of the backend, which sends Django's signals.
    sender: type
    queue_name: str
    enqueues_on_commit: bool

    def _is_real_site(self) -> bool:
        """Return whether the address is that of the settings module or the environment, and not one that a test gave."""
        module = sys.modules.get(os.environ.get("DJANGO_SETTINGS_MODULE", ""))
        urls = [each.get("OPTIONS", {}).get("url") for each in getattr(module, "TASKS", {}).values()]
        return super()._is_real_site() and (not self.url or self.url in urls)

    def _connect(self) -> Client:
        if worker_client and not self.url:
            return worker_client[0]
        if not has_shared_client(self.url):
            check_address(_first_addresses.get(self.url), self.url)
        return shared_client(self.url)

    def _most_tries(self) -> int:
        return 1 << 31  # the worker learns of a task only from its jobs

    def public_id(self, job: str) -> str:
        return f"{self.queue_name}-{job}"

    def has_task(self, name: str) -> bool:
        try:
            return isinstance(import_string(name), Task)
        except ImportError:
            return False

    def prepare(self, attempt: Attempt, job: dict[str, Any]) -> JobCall:
        task = self._task(job)
        tries = [*attempt.history, {"worker": attempt.worker, "started": attempt.started}]
        result = self.result(task, attempt.job, job, TaskResultStatus.RUNNING, tries)
        context = [TaskContext(task_result=result)] if task.takes_context else []
        call = JobCall(_spec_of(task), self.tries, [*context, *job["args"]], job["kwargs"])
        call.added_args = len(context)
        call.job = job
        call.hooks = (functools.partial(_signals, self.sender, call, result),)
        return call

    def report_failure(self, attempt: Attempt, tries: Sequence[dict[str, Any]], error: BaseException) -> None:
        job = decoded(attempt.value)
        *earlier, last = tries
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        last = {"finished": time.time(), "error": path, "trace": str(error)} | last
        try:
            result = self.result(self._task(job), attempt.job, job, TaskResultStatus.FAILED, [*earlier, last])
        except UnknownTaskError as problem:
            _log.warning("task_finished is not sent for %s: %s", self.public_id(attempt.job), problem)
            return
        try:
            raise error  # noqa: TRY301 - Django's receivers read `sys.exc_info()`
        except BaseException:  # noqa: BLE001 - it was raised just now
            task_finished.send_robust(self.sender, task_result=result)
        finally:
            framework.after_last_job()

    def _task(self, job: dict[str, Any]) -> Task:
        """Import the task of a job, with the settings that it was enqueued with."""
        try:
            # Django's `import_string` would report any `AttributeError` in the module as a missing task.
            module, _, name = job["task"].rpartition(".")
            task = getattr(import_module(module), name)
            if not isinstance(task, Task):
                raise TypeError("it is not a task")  # noqa: TRY301 - it gets the same message as the other errors
            run_after = job["run_after"] and datetime.fromisoformat(job["run_after"])
            fields = job["priority"], self.queue_name, self.alias, run_after
            if (task.priority, task.queue_name, task.backend, task.run_after) == fields:
                return task
            return replace(
                task,
                priority=job["priority"],
                queue_name=self.queue_name,
                backend=self.alias,
                run_after=run_after,
            )
        except Exception as error:
            raise UnknownTaskError(
                f"the task {job['task']} cannot be imported: {described(error)}"
            ) from error

    def stored_result(self, name: str) -> TaskResult:
        """Return the state of a job as the cluster has it."""
        state = self.read(name)
        [details] = self.read_details([name])
        if details.status != state.status:
            return self.stored_result(name)  # it has changed in between
        history = json.loads(details.history or "{}")
        job = decoded(details.call) if details.revision else history.get("job")
        dropped = in_words(state.reason) if state.status == "done" else ""
        if state.status not in _STATUSES or job is None or dropped:
            raise TaskResultDoesNotExist(f"{self.public_id(name)} {dropped}".rstrip())
        try:
            task = self._task(job)
        except UnknownTaskError as error:
            raise TaskResultDoesNotExist(str(error)) from error
        tries = self._tries(details, history.get("tries", []))
        result = self.result(task, name, job, _STATUSES[state.status], tries)
        if state.result:
            _set(result, _return_value=decode_result(state.result))
        return result

    def _tries(self, job: JobDetails, tries: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Complete the history of a job, which may have expired or be ahead of its state."""
        if job.status == "done":
            return tries
        if job.status != "failed":
            return [*tries, *[{}] * job.tries][: job.tries]
        # A failure stays longer than its history, and a worker that has died left no record of the error.
        last = last_try_of(job)
        if not last.get("error"):
            lost = {"error": "coterie.exceptions.WorkerDiedError", "trace": in_words(job.error)}
            return [*tries[:-1], last | (tries or [{}])[-1] | lost]
        return [*tries[:-1], {"trace": in_words(job.error)} | last]

    def result(
        self,
        task: Task,
        name: str,
        job: dict[str, Any],
        status: TaskResultStatus,
        tries: list[dict[str, Any]],
    ) -> TaskResult:
        """Return Django's view of a job and its tries."""
        last = tries[-1] if tries else {}
        is_finished = status in (TaskResultStatus.SUCCESSFUL, TaskResultStatus.FAILED)
        return TaskResult(
            task=task,
            id=self.public_id(name),
            status=status,
            enqueued_at=_datetime(job["enqueued"]),
            started_at=_datetime(next((each["started"] for each in tries if "started" in each), None)),
            last_attempted_at=_datetime(last.get("started")),
            finished_at=_datetime(last.get("finished") if is_finished else None),
            args=job["args"],
            kwargs=job["kwargs"],
            backend=self.alias,
            errors=[
                TaskError(exception_class_path=each["error"], traceback=each["trace"])
                for each in tries
                if each.get("error")
            ],
            worker_ids=[each.get("worker", "") for each in tries],
        )


def loaders_for(module: str, alias: str, queues: list[str]) -> dict[JobStore, Callable[[], JobStore]]:
    """Return the stores of a backend's queues, each with a function that finds it in a process that has set Django up."""
    backend = _backend(module, alias)
    if backend.queues and (others := set(queues) - backend.queues):
        raise ConfigError(f"the QUEUES of TASKS[{alias!r}] lack {', '.join(sorted(others))}")
    names = queues or sorted(backend.queues) or [DEFAULT_TASK_QUEUE_NAME]
    return {backend.store(name): functools.partial(_load, module, alias, name) for name in names}


def _load(module: str, alias: str, queue: str) -> JobStore:
    return _backend(module, alias).store(queue)


def _backend(module: str, alias: str) -> DjangoBackend:
    if alias not in settings.TASKS or not isinstance(backend := task_backends[alias], DjangoBackend):
        raise ConfigError(f'set TASKS[{alias!r}] in {module} to {{"BACKEND": "coterie.tasks.DjangoBackend"}}')
    for error in backend.check():
        raise ConfigError(error.msg)
    return backend


def _hooks_in(options: dict[str, Any], option: str) -> list[Any]:
    """Remove an option that has the dotted paths of hooks, and return those hooks."""
    paths = options.pop(option, [])
    try:
        return [*map(import_string, [paths] if isinstance(paths, str) else paths)]
    except (AttributeError, ImportError, TypeError) as error:
        raise ConfigError(f"{option} must list the dotted paths of functions: {error}") from error


def _spec_of(task: Task) -> TaskSpec:
    time_limit = optional_seconds("time_limit", getattr(task, "time_limit", None))
    tries = optional_count("tries", getattr(task, "tries", None))
    return _new_spec(task.func, task.module_path, time_limit, tries)


@functools.lru_cache(1024)
def _new_spec(
    function: Callable[..., object], name: str, time_limit: float | None, tries: int | None
) -> TaskSpec:
    spec = TaskSpec(function, name, time_limit, None)
    spec.tries = tries
    spec.annotations = Annotations(name, None)  # Django's tasks have only the types of JSON
    return spec


def _signals(sender: type, call: JobCall, result: TaskResult) -> Iterator[None]:
    """Send Django's signals around a try. An error in a receiver is logged, and does not affect the job."""
    task_started.send_robust(sender, task_result=result)
    has_returned = False
    try:
        yield
        has_returned = True
        # Django counts a value that cannot be stored as a failure.
        call.value = normalize_json(call.value)
        encoded_result(call)
    except BaseException as error:
        if has_returned or is_final(error) or (result.attempts >= call.tries and postponement(error) is None):
            outcome = outcome_of("failed", error)
            result.errors.append(TaskError(exception_class_path=outcome.error, traceback=outcome.trace))
            _set(result, status=TaskResultStatus.FAILED, finished_at=timezone.now())
            task_finished.send_robust(sender, task_result=result)  # here, so that receivers see the exception
        raise
    _set(result, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=call.value)
    task_finished.send_robust(sender, task_result=result)


def _set(result: TaskResult, **values: object) -> None:
    for name, value in values.items():
        object.__setattr__(result, name, value)  # a result is frozen for everyone but its backend


def _datetime(timestamp: float | None) -> datetime | None:
    return None if timestamp is None else datetime.fromtimestamp(timestamp, UTC if settings.USE_TZ else None)
