"""A process's part in a group while one lease lasts.

Each round compares the local copy of the group's keys with the calls that are running, and makes the requests that are
due. A call starts only when the copy shows its claim, so a request whose outcome is unknown needs no special care.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from typing import NamedTuple

from coterie._cluster.client.asyncio_primitives import sleep, spawn
from coterie._cluster.client.cores import OUTAGES, STEPS_MAX
from coterie._cluster.client.leases_async import RecipeLease
from coterie._cluster.recipes.followers_async import Follower
from coterie._cluster.recipes.shards.calls_async import Call, Work, log
from coterie._cluster.recipes.shards.groups import OWNERS, PROCESSES, Group, Participant, participant_value
from coterie.exceptions import CoterieError, LockLostError, QuotaError

#: The errors after which a request is sent again, and the seconds before that.
TEMPORARY = (*OUTAGES, LockLostError, QuotaError)
RETRY_INTERVAL = 0.2
# One condition of a claim is about the process's key.
_BATCH = STEPS_MAX - 1


class _Round(NamedTuple):
    """What is due, according to one revision of the group's keys."""

    participant: Participant
    starts: list[Call]
    #: The tokens of the claims to delete: this process's finished ones, and those of dead processes.
    releases: dict[bytes, int]
    claims: list[bytes]


class Session:
    """Claims the shards that are assigned to this process, runs their calls, and releases the others."""

    def __init__(self, follower: Follower, group: Group, work: Work, lease: RecipeLease, ttl: float) -> None:
        self._follower = follower
        self._group = group
        self._work = work
        self._lease = lease
        self._ttl = ttl
        self._changed = follower.changed
        self._key = group.prefix + PROCESSES + uuid.uuid4().hex.encode()
        #: A call stays here until its claim is gone, so that it never starts twice with one token. `_changed` guards it.
        self.calls: dict[bytes, Call] = {}
        self._is_leaving = False
        self._is_lost = False
        self._has_news = False

    def leave(self) -> None:
        """Revoke all shards, and take no more."""
        with self._changed:
            self._is_leaving = True
            for call in self.calls.values():
                call.revoke()
            self._wake()

    def is_working(self) -> bool:
        """Return whether any function is still running."""
        return not all(call.is_done for call in [*self.calls.values()])

    async def take_part(self, address: str, weight: float) -> None:
        """Join the group, and own shards until `leave` has handed them over or the lease is lost."""
        joined = await self._lease.put_unique(self._key, participant_value(address, weight))
        spawn(self._await_loss)
        await self._wait(lambda: self._follower.revision >= joined)
        is_reported = False
        while not self._is_over():
            try:
                if not await self._run_round():
                    return
                is_reported = False
            except TEMPORARY as error:
                if self._is_leaving and not self.is_working():
                    return  # the shards move when the process's key is deleted
                if not is_reported:
                    log.warning("cannot move the shards of %r; trying again: %s", self._group.name, error)
                is_reported = True
                with self._changed:
                    await self._changed.wait_for(self._is_over, RETRY_INTERVAL)

    async def end(self) -> None:
        """Wait for all functions, and then delete the process's key, which frees its remaining shards."""
        self.leave()
        with self._changed:
            while not await self._changed.wait_for(lambda: not self.is_working(), self._ttl):
                self._warn_of_late_calls()
        # The key may outlast a lease that is lost here, because other locks of the client can share that lease.
        while True:
            try:
                return await self._lease.release()
            except OUTAGES:
                await sleep(RETRY_INTERVAL)
            except CoterieError:
                await self._lease.hold.release(self._follower.timeout)
                raise

    async def _run_round(self) -> bool:
        """Do what is due, and wait for a change. Return False if nothing is left to do in this session."""
        with self._changed:
            seen = self._follower.revision
            self._has_news = False
            if (participant := self._group.participants.get(self._key)) is None:
                self._lose()
                return False
            due = self._plan(participant)
        for call in due.starts:
            call.start(self._wake)
        if self._is_leaving and participant.weight:
            # The others learn first that this process takes no more, or they would leave its released shards to it.
            revision = await self._lease.put_unique(self._key, participant_value(participant.address, 0))
        elif due.releases or due.claims:
            # If a condition has failed, the copy is out of date, and will change.
            revision = max(await self._send(due), seen + 1)
        elif self._is_leaving and not self.calls:
            return False
        else:
            await self._wait(lambda: self._has_news or self._follower.revision > seen)
            return True
        await self._wait(lambda: self._follower.revision >= revision)
        return True

    def _plan(self, participant: Participant) -> _Round:
        """Bring the calls in line with the claims, and return what is due."""
        group = self._group
        assigned = dict.fromkeys([] if self._is_leaving else group.assigned_to(participant))
        owned = {
            shard: claim.token for shard, claim in group.claims.items() if claim.number == participant.number
        }
        self._drop_unclaimed_calls(owned)
        due = _Round(participant, [], {}, [])
        for shard, token in owned.items():
            if (call := self.calls.get(shard)) is None:
                name = group.shards.names[group.shards.positions[shard]]
                call = self.calls[shard] = Call(
                    self._work, self._lease.hold, name, token, self._key_of(shard)
                )
                call.is_done = shard not in assigned
                due.starts.extend([] if call.is_done else [call])
            if shard not in assigned:
                call.revoke()
            if call.is_revoked and call.is_done:
                due.releases[shard] = token
        for shard in assigned:
            if (claim := group.claims.get(shard)) is None:
                due.claims.extend([] if shard in self.calls else [shard])
            elif group.owner(shard) is None:
                due.releases[shard] = claim.token
        return due

    def _drop_unclaimed_calls(self, owned: dict[bytes, int]) -> None:
        for shard, call in [*self.calls.items()]:
            if owned.get(shard) != call.shard.token:
                call.cancel()  # if it still runs, somebody has deleted its claim
                if call.is_done:
                    del self.calls[shard]

    async def _send(self, due: _Round) -> int:
        """Delete and create claims. Return the revision of the last change; 0 if there was none."""
        revision = 0
        changes = [*due.releases.items(), *((shard, 0) for shard in due.claims)]
        for at in range(0, len(changes), _BATCH):
            # A delayed request must not claim a shard after this process has left.
            batch = self._follower.kv.transaction().require(self._key, create_revision=due.participant.number)
            for shard, token in changes[at : at + _BATCH]:
                batch.require(key := self._key_of(shard), create_revision=token)
                if token:
                    batch.delete(key)
                else:
                    batch.put(key, b"%d" % due.participant.number)
            if (result := await batch.commit()).succeeded:
                revision = result.revision
        return revision

    def _key_of(self, shard: bytes) -> bytes:
        return self._group.prefix + OWNERS + shard

    async def _await_loss(self) -> None:
        try:
            await self._lease.hold.wait_lost(None)  # a release ends the wait, too
        finally:
            self._lose()

    def _lose(self) -> None:
        with self._changed:
            if not (self._is_lost or self._is_leaving):
                log.warning("this process has lost its shards of %r, and joins again", self._group.name)
            self._is_lost = True
            for call in self.calls.values():
                call.cancel()
            self._wake()

    def _is_over(self) -> bool:
        return self._is_lost or self._follower.failure is not None

    def _wake(self) -> None:
        with self._changed:
            self._has_news = True
            self._changed.notify_all()

    async def _wait(self, holds: Callable[[], bool]) -> None:
        with self._changed:
            while not await self._changed.wait_for(lambda: holds() or self._is_over(), self._ttl):
                self._warn_of_late_calls()

    def _warn_of_late_calls(self) -> None:
        for call in self.calls.values():
            call.warn_if_late(self._ttl)
