"""The state behind `coterie.tasks`: the registered functions, and the keys of their jobs."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

from coterie._cluster.client.cores import Compare, Step, TransactionReply
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.keys import home_of
from coterie._cluster.client.synchronous.contexts import context_of
from coterie._cluster.client.values import Entry
from coterie._cluster.connect.synchronous import Client, WorkQueue, connect
from coterie._cluster.recipes.backlog import Layout, StoredItem

JobStatus = Literal["waiting", "running", "done", "failed", "canceled", "unknown"]

#: The client of `coterie worker`, used by every `Tasks` object that has no client of its own.
worker_client: list[Client] = []
#: The module that `coterie worker` has imported. Child processes import it too, unless they were forked.
worker_modules: list[str] = []


class TaskSpec:
    """A registered function and its settings."""

    def __init__(
        self, function: Callable[..., object], name: str, time_limit: float | None, every: float | None
    ) -> None:
        self.function, self.name, self.time_limit, self.every = function, name, time_limit, every
        self._signature = inspect.signature(function, follow_wrapped=False)
        # A spawned process imports the main script as `__mp_main__`, so normalize that name.
        self.address = function.__module__.replace("__mp_main__", "__main__"), function.__qualname__, name
        if every is not None:
            self.encoded((), {})

    def encoded(self, args: tuple[object, ...], kwargs: dict[str, object]) -> bytes:
        """Return the value of the queue item for a job with these arguments."""
        try:
            self._signature.bind(*args, **kwargs)
            return to_json({"task": self.name, "args": args, "kwargs": kwargs})
        except (TypeError, ValueError) as error:
            raise TypeError(
                f"the task {self.name!r} cannot be enqueued with these arguments: {error}"
            ) from None


class JobState(NamedTuple):
    """A job as of one revision."""

    status: JobStatus
    revision: int
    #: The job's item in the work queue, if the job is waiting, running or failed.
    item: StoredItem | None = None
    #: The result of a job that is done, as JSON.
    result: bytes = b""


class JobStore:
    """The queue, the tasks and the results of one `Tasks` object."""

    def __init__(self, name: str, client: Client | None, result_ttl: float, settings: dict[str, Any]) -> None:
        self._name, self.home, self.keys, self._client = name, home_of("queue", name), Layout(name), client
        self.result_ttl, self._settings = checked_ttl(result_ttl, "result_ttl"), settings
        self.tasks: dict[str, TaskSpec] = {}

    @property
    def client(self) -> Client:
        """The client, which is chosen at its first use."""
        if self._client is None:
            self._client = worker_client[0] if worker_client else connect()
        return self._client

    @property
    def queue(self) -> WorkQueue:
        """The queue of the jobs."""
        return self.client.queue(self._name, **self._settings)

    def key(self, part: str, job: str) -> str:
        """Return one of the keys of a job."""
        return f"{self.home}{part}/{job}"

    def commit(self, conditions: Sequence[Compare], steps: Sequence[Step]) -> TransactionReply:
        """Run a transaction."""
        context = context_of(self.client)
        return context.core.transaction(conditions, steps, [], context.timeout)

    def read(self, job: str) -> JobState:
        """Return the state of a job."""
        steps = [
            ("get", self.key(part, job), False) for part in ("result", "live/item", "failed", "canceled")
        ]
        _, (result, live, failed, canceled), revision = self.commit([], steps)
        if result:
            return JobState("done", revision, result=Entry(*result[0]).value)
        if live:
            item = StoredItem.of(live[0])
            is_running = item.consumer and self.keys.consumer(item.consumer) in self.client.kv
            return JobState("running" if is_running else "waiting", revision, item)
        if failed:
            return JobState("failed", revision, StoredItem.of(failed[0]))
        return JobState("canceled" if canceled else "unknown", revision)

    def __repr__(self) -> str:
        return f"Tasks({self._name!r})"


def to_json(value: object) -> bytes:
    """Return JSON in UTF-8. Only a lone surrogate, as in an undecodable file name, is escaped."""
    return json.dumps(value, ensure_ascii=False).encode(errors="backslashreplace")
