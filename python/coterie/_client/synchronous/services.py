"""Service discovery: the addresses of the processes that offer a service."""

from __future__ import annotations

import contextlib
import logging
import uuid
import weakref
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from coterie._client.arguments import refused, text
from coterie._client.holds import checked_ttl
from coterie._client.keys import home_of
from coterie._client.mapping import KeyValue
from coterie._client.synchronous.leases import KeyLease, open_lease
from coterie._client.synchronous.mirrors import Follower
from coterie._client.threads import ClientCore, run_beside, sleep
from coterie._client.values import Entries, Event
from coterie.exceptions import ConfigError, RequestError, UnavailableError, UnknownNodeError

if TYPE_CHECKING:
    from coterie.balance import Balancer

_log = logging.getLogger("coterie.client")

# Seconds between two attempts to register again.
_RETRY_INTERVAL = 0.2


class Service(Follower):
    """The addresses of the processes that offer a service: a collection that stays current.

    Made by `coterie.Client.service`. Every balancer of `coterie.balance` that takes `backends` accepts it and
    follows it.

    Examples
    --------
    >>> import coterie
    >>> from coterie.balance import RoundRobin
    >>> with coterie.connect("memory:") as client:
    ...     web = client.service("web")
    ...     balancer = RoundRobin(web)
    ...     web.register("10.0.0.5:80")
    ...     print(list(web), balancer.pick())
    ['10.0.0.5:80'] 10.0.0.5:80
    """

    def __init__(
        self, core: ClientCore, kv: KeyValue, name: str, ttl: float, timeout: float, registered: set[object]
    ) -> None:
        super().__init__(core, kv, home_of("service", name).encode(), timeout)
        self._name, self._ttl = name, checked_ttl(ttl)
        self._addresses: dict[bytes, str] = {}
        # The addresses that this object has registered, each with its key; None while it is registered again.
        self._own: dict[str, tuple[bytes, KeyLease] | None] = {}
        # The client remembers the services in which it is registered, because they register again after an outage.
        self._registered = registered
        # A layer comes before the balancer that it wraps, because a layer also has to check new backends.
        self._balancers: list[weakref.ref[Balancer[Any]]] = []

    def register(self, address: str) -> None:
        """Add the address of this process. It vanishes with the process, and when the client is closed.

        A process that was cut off from the cluster for so long that its address has vanished registers again by
        itself.
        """
        if not text("address", address):
            raise refused("address", address, "the address of this process")
        if address in self._own:
            return
        # Before the first request, so that a second call meanwhile does not register the address twice.
        self._own[address] = None
        try:
            self._add(address)
        except BaseException:
            self._own.pop(address, None)
            raise
        self._registered.add(self)

    def unregister(self, address: str) -> None:
        """Remove an address that this object has registered."""
        if address not in self._own:
            raise RequestError(f"{address!r} was not registered by this object")
        own = self._own.pop(address)
        if not self._own:
            self._registered.discard(self)
        if own is not None:
            own[1].release()

    def _add(self, address: str) -> None:
        lease = open_lease(self._core, self._ttl, self._timeout)
        key = self._prefix + uuid.uuid4().hex.encode()
        try:
            self._wait(lease._put_unique(key, address), None)
        except BaseException:
            # The key may be set, and `unregister` would not know it. An interrupted caller must not wait for this.
            with contextlib.suppress(RuntimeError):  # the program ends
                run_beside(lease.release)
            raise
        with self._changed:
            # `unregister` may have been called meanwhile, and has found no key to delete.
            is_wanted = address in self._own
            if is_wanted:
                self._own[address] = key, lease
                # If the key has vanished already, its event came before it was known as ours.
                self._find_vanished()
        if not is_wanted:
            lease.release()

    def _find_vanished(self) -> None:
        for address, own in [*self._own.items()]:
            if own is not None and own[0] not in self._addresses:
                self._own[address] = None
                run_beside(self._add_again, address, own[1])

    def _add_again(self, address: str, lease: KeyLease) -> None:
        """Register an address again if its lease was lost. If not, an operator has deleted the key on purpose."""
        if not lease.lost.wait(self._ttl):
            self._own.pop(address, None)
            return
        while address in self._own:
            try:
                self._add(address)
            except UnavailableError:
                sleep(_RETRY_INTERVAL)
            else:
                return

    def _install(self, entries: Entries) -> None:
        # In the order of the registrations, as events would have given them.
        found = sorted(entries, key=lambda entry: entry.create_revision)
        self._change({entry.key: entry.value.decode() for entry in found})

    def _apply(self, events: list[Event]) -> None:
        # A new dict, because readers iterate over the present one without a lock.
        addresses = dict(self._addresses)
        for event in events:
            if event.value is None:
                addresses.pop(event.key, None)
            else:
                addresses[event.key] = event.value.decode()
        self._change(addresses)

    def _change(self, addresses: dict[bytes, str]) -> None:
        before, self._addresses = set(self._addresses.values()), addresses
        self._balancers = [each for each in self._balancers if each() is not None]
        for each in self._balancers:
            if (balancer := each()) is not None:
                self._update(balancer, before)
        self._find_vanished()

    def _update(self, balancer: Balancer[Any], before: set[str]) -> None:
        """Add new addresses to a balancer, and remove those that are gone. Other backends of it stay."""
        now, known = dict.fromkeys(self._addresses.values()), balancer.backends
        # Additions come first, so that the balancer is not empty while one address replaces another.
        changes: list[tuple[Callable[[str], None], str]] = [
            *((balancer.add, address) for address in now if address not in known),
            *((balancer.remove, address) for address in before - {*now} if address in known),
        ]
        for change, address in changes:
            try:
                change(address)
            except (ConfigError, UnknownNodeError):
                pass  # the program has made the same change
            except BaseException:  # noqa: BLE001 - of the program, as in the labels of a `Trusted` layer
                _log.exception(
                    "a balancer does not follow the service %r: %r is missing or stays", self._name, address
                )

    def feed(self, balancer: Balancer[Any]) -> None:
        """Keep the backends of a balancer equal to the addresses. A balancer that is made from a service calls this."""
        with self._changed:
            self._check()
            self._balancers.insert(0, weakref.ref(balancer))
            self._update(balancer, {*balancer.backends})

    def _present(self) -> list[str]:
        self._check()
        # An address has two keys if its process has restarted before the old lease has expired.
        return list(dict.fromkeys(self._addresses.values()))

    def __iter__(self) -> Iterator[str]:
        return iter(self._present())

    def __len__(self) -> int:
        return len(self._present())

    def __contains__(self, address: object) -> bool:
        return address in self._present()

    def __repr__(self) -> str:
        addresses = ", ".join(self._addresses.values()) or "no addresses"
        return f"<{type(self).__name__} {self._name!r}: {addresses}>"
