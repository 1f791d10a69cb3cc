"""Service discovery: the addresses of the processes that offer a service."""

from __future__ import annotations

import contextlib
import threading
import time
import uuid
import weakref
from collections.abc import Callable, Mapping
from typing import NamedTuple, Self

from coterie._base.address import safe_repr
from coterie._base.exports import public
from coterie._cluster.client.arguments import refused, text
from coterie._cluster.client.asyncio_primitives import OPERATORS_WAIT, Mutex, sleep, spawn
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.leases_async import RecipeLease, open_lease
from coterie._cluster.client.values import RawEvent
from coterie._cluster.recipes.followers_async import Closing, Follower
from coterie._cluster.recipes.inherited_async import RESUME_TIMEOUT
from coterie._cluster.recipes.local_copies import all_copies
from coterie._cluster.recipes.offers import key_suffix
from coterie._cluster.recipes.rosters import Balancer, BaseService, ServiceCopy, log
from coterie.exceptions import AuthError, CoterieError, RequestError, StoppedError


class _Registration(NamedTuple):
    key: bytes
    lease: RecipeLease
    #: The end of `key`, with the weight and the labels.
    suffix: bytes


@public("coterie.aio")
class Service(BaseService, Closing):
    """A collection of the addresses that offer a service, which stays up to date.

    Created by `coterie.aio.Client.service`. You can pass it as the `backends` of any balancer in
    `coterie.balance`, or as the `nodes` of a ring. The balancer or ring then follows its changes. As a
    context manager, the service is closed at the end of the block.

    After an outage, running servers register again automatically. See "Services during an outage" in :doc:`/services`.

    Notes
    -----
    A server keeps trying to register after any error, and the logger ``coterie.client`` warns about failed attempts.
    If it loses its read permission, its service raises `AuthError` until the permission is restored.

    For ``ttl`` seconds after an outage, an address whose key is deleted stays listed for two more seconds (at most
    ``ttl``), even if its server has died or unregistered. If the list becomes empty, balancers keep the last addresses
    for as long, or until another appears. Only `unregister`, `delete` and `close` on this object empty them at once.

    To notice outages, a service checks its connection ten times a second, and reads one key every second, or four
    times per ``ttl`` if that is more often. After an interruption that it has not noticed, an address can be missing
    until its server registers again.

    With an asyncio client or a `Member`, a balancer that a forked child inherits raises `StoppedError`.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> from coterie.balance import RoundRobin
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         web = await client.service("web")
    ...         balancer = RoundRobin(web)
    ...         await web.register("10.0.0.5:80")
    ...         print(list(web), balancer.pick())
    >>> asyncio.run(main())
    ['10.0.0.5:80'] 10.0.0.5:80
    """

    _follower: ServiceFollower

    async def register(
        self, address: str, *, weight: float = 1, labels: Mapping[str, str] | None = None
    ) -> None:
        """Add this process's address. The address is removed when the process exits or the client is closed.

        If the registration expires during an outage, it is renewed automatically. If its key is deleted on
        purpose, it is not renewed. To change the weight or the labels, register the address again.

        Parameters
        ----------
        address
            The address, such as ``10.0.0.5:80``.
        weight
            The address's share of the keys or requests in rings and weighted balancers, from 0.01 to 1000.
        labels
            Strings that describe the server, such as ``{"zone": "eu-1"}``. `Client.service` can require them.
        """
        await self._follower.register(address, key_suffix(weight, labels))

    async def unregister(self, address: str) -> None:
        """Remove an address that this object has registered.

        If the cluster is unreachable, the call raises an error, and the address is removed when the cluster
        returns.
        """
        await self._follower.unregister(address)

    async def delete(self) -> None:
        """Remove the addresses of all processes. An address returns only when its process calls `register` again."""
        await self._follower.delete()

    async def close(self) -> None:
        """Remove the addresses that this object has registered, and stop following the service.

        Balancers keep their other backends. If the cluster is unreachable, the addresses are removed when it
        returns. It is safe to call this method twice.
        """
        await self._follower.close()


class ServiceFollower(ServiceCopy, Follower):
    """Follows the addresses of a `Service`, and keeps the addresses that were added through it registered."""

    def __init__(
        self,
        context: Context,
        name: str,
        ttl: float,
        require: dict[str, str],
        registered: set[ServiceFollower],
    ) -> None:
        super().__init__(context, name, ttl, require)
        self._context = context
        # The addresses that this object has registered, and its former keys that may still be in the store.
        self._own: dict[str, _Registration] = {}
        self._obsolete: list[_Registration] = []
        # This mutex is held during each change to `_own` and `_obsolete`, including the requests that the change makes.
        self._turn = Mutex()
        # The client's services that have registrations. The set keeps them alive so they can re-register after outages.
        self._registered = registered

    async def register(self, address: str, suffix: bytes) -> None:
        if not text("address", address):
            raise refused("address", address, "the address of this process")
        # Also check before waiting for the mutex, because a forked child may have inherited a locked mutex.
        self.check()
        async with self._turn:
            self.check()
            own = self._own.get(address)
            if (
                own is None
                or own.suffix != suffix
                or own.lease.lost.is_set()
                or await self.kv.get(own.key) is None
            ):
                await self._add(address, suffix)

    async def unregister(self, address: str) -> None:
        if self.core.is_closed() or self.is_forked:
            self.check()
        async with self._turn:
            if address not in self._own:
                raise RequestError(f"{safe_repr(address)} was not registered by this object")
            await self._withdraw([address])

    async def delete(self) -> None:
        self.check()
        async with self._turn:
            await self.kv.delete(prefix=self.prefix)
            await self._withdraw([*self._own])
            await self._read()
            with self.changed:
                self.roster.withdraw(self.roster.reprieved, time.monotonic())

    async def close(self) -> None:
        if self.core.is_closed() or self.is_forked:  # the addresses are those of the parent process
            if not self.is_forked:
                self.roster.take_balancers()
            return
        async with self._turn:
            try:
                with contextlib.suppress(CoterieError):  # `_maintain` keeps trying
                    await self._withdraw([*self._own])
            finally:
                with self.changed:
                    self.roster.take_balancers()
                self.stop(f"the service {self.name!r}")

    async def _add(self, address: str, suffix: bytes) -> None:
        """Register an address with a new key and lease. Its previous key is kept until the new key is written."""
        lease = await open_lease(RecipeLease, self.core, self.ttl, self.timeout)
        new = _Registration(self.prefix + uuid.uuid4().hex.encode() + suffix, lease, suffix)
        # The new key counts as obsolete until its write is confirmed, because even a failed write may set it.
        self._obsolete.append(new)
        if self not in self._registered:
            # Pass `end` only for a thread, which needs it to stop at exit; a task is canceled instead. For a
            # task, `spawn` would call `end` even after a normal return, and that would stop this service.
            spawn(self._maintain, end=self._end if OPERATORS_WAIT else None)
            self._registered.add(self)
        await self.wait(await lease.put(new.key, address))
        self._obsolete.remove(new)
        if address in self._own:
            self._obsolete.append(self._own[address])
        self._own[address] = new

    async def _withdraw(self, addresses: list[str]) -> None:
        """Delete the given addresses of this object from the store, the local copy and the balancers."""
        self._obsolete += [self._own.pop(address) for address in addresses]
        await self._delete_obsolete()
        if addresses:
            await self._read()
            with self.changed:
                self.roster.withdraw(addresses, time.monotonic())

    async def _delete_obsolete(self) -> None:
        while self._obsolete:
            key, lease, _ = self._obsolete[-1]
            await self.kv.delete(key)
            self._obsolete.pop()
            await lease.hold.release(self.timeout)

    async def _maintain(self) -> None:
        """Keep this object's addresses registered and delete obsolete keys. Return when none of either remain."""
        is_reported = False
        while True:
            with self.changed:
                await self.changed.wait_for(lambda: self.is_ending, self.check_interval)
            async with self._turn:
                has_ended = self.is_ending or self.is_forked or self.core.is_closed()
                if has_ended or not (self._own or self._obsolete):
                    self._registered.discard(self)
                    return
                try:
                    await self._repair()
                    is_reported = False
                except CoterieError as error:  # even a full store or a missing permission may be temporary
                    if not is_reported and not self.core.is_closed():
                        log.warning("the service %r is not up to date; trying again: %s", self.name, error)
                    is_reported = True

    async def _repair(self) -> None:
        # Delete obsolete keys first, so that the keys of failed attempts do not pile up.
        await self._delete_obsolete()
        for address, (key, lease, suffix) in [*self._own.items()] if self.failure is None else []:
            # Register again as soon as the lease is lost. That is often before the cluster deletes the old key.
            if lease.lost.is_set():
                await self._add(address, suffix)
            elif key not in self.roster.addresses:
                if await self.kv.get(lease.hold.key) is None:
                    await self._add(address, suffix)
                else:  # the lease is still valid, so somebody has deleted the key on purpose
                    self._obsolete.append(self._own.pop(address))

    async def follow(self) -> Self:
        is_first = self.watch is None
        await super().follow()
        if is_first:  # `follow` runs again after a compaction, and must not start a second observer then
            spawn(_observe, weakref.ref(self), end=self._ender() if OPERATORS_WAIT else None)
        return self

    async def handle(self, batch: list[RawEvent] | None, failure: CoterieError | None) -> bool:
        if batch or not isinstance(failure, AuthError):
            return await super().handle(batch, failure)
        # Retry until read access is restored. After a call to `fail`, the addresses would never be registered again.
        self._refusal = failure
        while self._own and not (self.failure or self.is_ending or self.core.is_closed()):
            await sleep(self.ask_interval)
            with contextlib.suppress(CoterieError):
                await self.follow()  # `follow` starts a new reader, so this reader ends.
                self._refusal = None
                # Close the new watch if `close` was called before it existed.
                if self.failure is not None and self.watch is not None:
                    self.watch.close()
                return False
        self.fail(self.failure or failure)
        return False

    async def probe(self, *, asks: bool) -> None:
        """Detect an outage, and remove addresses whose grace period has expired."""
        is_down = self.core.trouble() is not None
        if asks and not is_down:  # send a read, because a paused cluster leaves its connections open
            self.roster.answer_due = time.monotonic() + self._answer_timeout
            with contextlib.suppress(CoterieError):
                await self.kv.get(self.prefix)
        # Read the time before taking the lock, so that waiting for the lock does not count as an outage.
        now = time.monotonic()
        with self.changed:
            self.roster.note_probe(now, is_down=is_down)

    def has_read(self) -> bool:
        return self.revision > 0

    def exit(self) -> None:
        self.fail(StoppedError("the program is exiting"))

    def successor(self, balancers: list[weakref.ref[Balancer]]) -> ServiceFollower:
        """Return a new object that feeds these balancers once it follows the service."""
        successor = ServiceFollower(self._context, self.name, self.ttl, self.require, self._registered)
        successor.roster.balancers = balancers
        successor.roster.backends = self.roster.backends
        successor.roster.hand_over(Service(successor))
        successor._register()  # the client may be reopened again before the cluster has answered
        return successor

    def resume(self, *, waits: bool) -> None:
        """In a forked child, hand the balancers over to a new object, which follows the service there."""
        if not (balancers := self._take_inherited_balancers(is_blocking=OPERATORS_WAIT)):
            return
        successor = self.successor(balancers)
        is_current = threading.Event()

        async def follow() -> None:
            await successor.follow_again()
            is_current.set()

        spawn(follow, end=successor.exit)
        if waits:
            is_current.wait(RESUME_TIMEOUT)


async def resume_balancers(core: object) -> None:
    """Let the balancers of a client's former services follow them again, because the client has been reopened."""
    successors = []
    for copy in all_copies():
        if isinstance(copy, ServiceFollower) and copy.core is core and copy.is_forked:
            with copy.changed:
                balancers = copy.roster.take_balancers()
            if balancers:
                successor = copy.successor(balancers)
                spawn(successor.follow_again, end=successor.exit if OPERATORS_WAIT else None)
                successors.append(successor)
    until = time.monotonic() + RESUME_TIMEOUT
    for successor in successors:
        await successor.wait_until(successor.has_read, max(0.0, until - time.monotonic()))


async def _observe(service_of: Callable[[], ServiceFollower | None]) -> None:
    """Watch for outages as long as a service is in use. No strong reference to the service is held while sleeping."""
    asked = time.monotonic()
    while (service := service_of()) is not None and service.failure is None and not service.is_ending:
        now = time.monotonic()
        pause = service.check_interval
        if asks := now - asked >= service.ask_interval:
            asked = now
        await service.probe(asks=asks)
        del service
        await sleep(pause)
