"""Adds items to a queue."""

from __future__ import annotations

from coterie._cluster.client.arguments import check_not_applying
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.leases_async import NO_LEASES
from coterie._cluster.recipes.queues.enqueue_listeners import note_enqueued
from coterie._cluster.recipes.queues.machines_async import QueueMachine
from coterie._cluster.recipes.queues.messages import (
    Enqueue,
    MarkChanged,
    NoRoom,
    ParentEnded,
    QueueAction,
    QueueReply,
    Settle,
    UnknownArgument,
)
from coterie._cluster.recipes.queues.watches_async import Consumers, announce
from coterie.exceptions import QuotaError, RequestError, TaskError


def check_usable(context: Context) -> None:
    """Raise an exception if the backend has no leases, or the caller is a method of a shared object."""
    check_not_applying()
    if not context.capabilities.has_leases:
        raise RequestError(NO_LEASES)


class Producer:
    """Changes a queue for others than its consumers, and tells the consumers in the same client at once."""

    def __init__(self, machine: QueueMachine, siblings: Consumers) -> None:
        self.machine = machine
        self.siblings = siblings

    async def enqueue(self, action: Enqueue) -> tuple[list[str], QueueReply]:
        """Add the first jobs, and return their ids with the reply. A job that exists already has the id of that one.

        Raise an exception if the first job is refused. If a mark has changed, return no ids.
        """
        machine = self.machine
        check_usable(machine.context)
        reply, revision = await machine.send(action)
        while reply.is_unfinished and not reply.handled:
            reply, revision = await machine.send(action._replace(pinned=reply.pinned))
        if not reply.handled and reply.refusal is not None and not isinstance(reply.refusal, MarkChanged):
            raise error_of(reply.refusal, reply.free or 0)
        announce(self.siblings, revision)
        ids = [job.id for job in action.jobs[: reply.handled]]
        for position, id in reply.duplicates:
            ids[position] = id
        note_enqueued(machine.prefix, ids)
        if reply.is_unfinished and reply.handled == len(action.jobs):
            await self.change(Settle())
        return ids, reply

    async def change(self, *actions: QueueAction) -> list[QueueReply]:
        """Carry out some commands, and return their replies. They share the copy of the queue, if they need one."""
        replies = []
        try:
            for action in actions:
                reply, revision = await self.machine.change(action)
                announce(self.siblings, revision)
                if isinstance(reply.refusal, NoRoom):
                    raise error_of(reply.refusal, reply.free or 0)
                replies.append(reply)
        finally:
            self.machine.drop_copy()
        return replies


def error_of(refusal: NoRoom | UnknownArgument | ParentEnded, free: int) -> Exception:
    """Return the error of a job that is not added."""
    match refusal:
        case NoRoom(0):
            return QuotaError("the store is full: free some of its space, or raise its quota")
        case NoRoom(quota):
            return QuotaError(
                f"the store is nearly full, with {free:,} of {quota:,} bytes free: "
                "let workers finish the waiting jobs, discard failed ones, raise the members' quota, or lower reserve="
            )
        case UnknownArgument(job):
            return TaskError(
                f"the job {job} cannot be an argument, because its result is gone or it was discarded: "
                "pass it on sooner, or raise result_ttl or result_budget"
            )
        case _:
            return TaskError(
                "this try enqueues no more jobs, because its worker was taken for lost, and its job has ended without it"
            )
