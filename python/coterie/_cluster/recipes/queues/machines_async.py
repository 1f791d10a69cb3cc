"""Sends the commands and queries of a queue to the members, or else runs them here."""

from __future__ import annotations

import time
from collections.abc import Sequence
from math import inf
from typing import TYPE_CHECKING, Any

from coterie._cluster.client.contexts_async import Context
from coterie._cluster.recipes.local_copies import at_fork
from coterie._cluster.recipes.queues.enqueue_listeners import note_enqueued
from coterie._cluster.recipes.queues.messages import (
    JobDetails,
    JobStatus,
    QueueAction,
    QueueCommand,
    QueueQuery,
    QueueReply,
    ReadDetails,
    ReadPage,
    ReadStates,
    Retention,
    Settle,
)
from coterie._cluster.recipes.queues.new_items import BATCH_MAX
from coterie.exceptions import RequestError

if TYPE_CHECKING:
    from coterie._cluster.recipes.queues.swapping_async import SwappingRunner

#: What a command assumes unless a `Tasks` object sends it.
DEFAULT_RETENTION = Retention(result_ttl=600.0, reserve=125_000)
# Seconds after which members of an older format are asked again.
_ASK_AGAIN = 10.0


class QueueMachine:
    """The state machine of one queue. Close it after a command that may have read the whole queue."""

    def __init__(self, context: Context, prefix: bytes, retention: Retention = DEFAULT_RETENTION) -> None:
        self.context = context
        self.prefix = prefix
        self.retention = retention
        #: The number of requests that it has sent for queries.
        self.reads = 0
        #: The revision of its latest command.
        self.revision = 0
        self._asks_members_at = -inf if context.capabilities.has_members else inf
        self._runner: SwappingRunner | None = None

    @property
    def is_on_members(self) -> bool:
        """Whether members run the commands, as far as is known."""
        return self._asks_members_at == -inf

    async def send(self, action: QueueAction, since: int = 0) -> tuple[QueueReply, int]:
        """Send a command, which is one write. Return its reply and its revision. It sees all changes up to `since`."""
        command = QueueCommand(time.time(), self.retention, action)
        if (answer := await self._send_to_members(command)) is None:
            answer = await self._own_runner().run(command, since)
        self.revision = max(self.revision, answer[1])
        for notice in answer[0].notices:
            if notice.kind == "added":
                note_enqueued(self.prefix, [notice.job], notice.reason)
        return answer

    async def change(self, action: QueueAction) -> tuple[QueueReply, int]:
        """Send a command until it has dealt with all its jobs, and finish its cascades. Return the sum of the replies."""
        reply, revision = await self.send(action)
        total = reply
        handled = 0
        while reply.is_unfinished and reply.refusal is None:
            handled += reply.handled
            action = _rest_of(action, reply.handled)
            reply, revision = await self.send(action)
            total = reply._replace(
                changed=total.changed + reply.changed,
                kept_bytes=total.kept_bytes + reply.kept_bytes,
                duplicates=[*total.duplicates, *((handled + at, id) for at, id in reply.duplicates)],
                notices=[*total.notices, *reply.notices],
            )
        return total, revision

    async def ask(self, query: QueueQuery, time_limit: float = inf) -> Any:
        """Return the answer to a query. Raise `TimeoutError` if it needs a copy of the queue, and that takes too long."""
        return (await self.ask_with_revision(query, time_limit))[0]

    async def ask_with_revision(self, query: QueueQuery, time_limit: float = inf) -> tuple[Any, int]:
        """Do as `ask` does, and also return a revision up to which the answer includes all changes."""
        return await self._ask(query, self.context.timeout, time_limit)

    async def ask_briefly(self, query: QueueQuery, timeout: float) -> Any:
        """Do as `ask` does, but wait for members no longer than `timeout` seconds."""
        return (await self._ask(query, timeout, inf))[0]

    async def read_each(self, kind: type[ReadStates | ReadDetails], jobs: Sequence[str]) -> list[Any]:
        """Return the answer for each of some jobs."""
        answers: list[Any] = []
        while len(answers) < len(jobs):
            answers += await self.ask(kind(jobs[len(answers) : len(answers) + BATCH_MAX]))
        return answers

    async def read_all(self, statuses: Sequence[JobStatus], *, is_brief: bool = False) -> list[JobDetails]:
        """Return the jobs with some statuses, in the order in which they were added or have failed."""
        jobs: list[JobDetails] = []
        after: str | None = ""
        while after is not None:
            page, after = await self.ask(ReadPage(BATCH_MAX, statuses, None, after, is_brief))
            jobs += page
        return sorted(jobs, key=lambda job: job.created)

    def close(self) -> None:
        """Drop the copy of the queue, if there is one."""
        runner, self._runner = self._runner, None
        if runner is not None:
            runner.close()

    def drop_copy(self) -> None:
        """Do as `close` does, but let the calls of other threads or tasks finish."""
        if self._runner is not None and self._runner.has_started():
            self._drop_runner()

    async def _ask(self, query: QueueQuery, timeout: float, time_limit: float) -> tuple[Any, int]:
        if time.monotonic() >= self._asks_members_at:
            self.reads += 1
            try:
                return await self.context.core.read_queue(self.prefix, query, timeout)
            except RequestError as error:
                if not _is_unsupported(error):
                    raise
        self.reads += 1
        return await self._own_runner().answer(query, time_limit)

    async def _send_to_members(self, command: QueueCommand) -> tuple[QueueReply, int] | None:
        if not self.is_on_members and time.monotonic() < self._asks_members_at:
            return None
        try:
            answer = await self.context.core.change_queue(self.prefix, command, self.context.timeout)
        except RequestError as error:
            if not _is_unsupported(error):
                raise
            self._asks_members_at = time.monotonic() + _ASK_AGAIN
            return None
        if not self.is_on_members:
            self._asks_members_at = -inf
            self._drop_runner()
        return answer

    def _own_runner(self) -> SwappingRunner:
        if (runner := self._runner) is None:
            from coterie._cluster.recipes.queues.swapping_async import SwappingRunner  # members need none

            runner = self._runner = SwappingRunner(self.context, self.prefix)
            at_fork(self, QueueMachine._drop_runner, self.context.core)  # another thread may hold its lock
        return runner

    def _drop_runner(self) -> None:
        """Let other callers finish with the runner. Its watch ends when the last of them has."""
        self._runner = None


def _is_unsupported(error: RequestError) -> bool:
    return vars(error).get("_refusal") == "unsupported"


def _rest_of(action: Any, handled: int) -> QueueAction:
    """Return what remains of a command after some of its jobs. A `Settle` continues the cascades."""
    for field in ("jobs", "children", "paths"):
        if field in action._fields:
            rest = getattr(action, field)[handled:]
            return action._replace(**{field: rest}) if rest else Settle()
    return Settle() if handled else action
