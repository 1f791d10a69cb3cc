"""Which addresses a service lists, and which ones its balancers use. Nothing here does I/O or waits."""

from __future__ import annotations

import logging
import os
import sys
import time
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from math import inf
from typing import Any, Protocol

from coterie._base.address import without_password
from coterie._cluster.client.connections import origin_of
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.keys import prefix_of
from coterie._cluster.client.values import Entries, Entry, Event
from coterie._cluster.recipes.local_copies import AnyContext, LocalCopy, Uncopied
from coterie._cluster.recipes.offers import offer_of
from coterie.exceptions import ConfigError, CoterieError, StoppedError, UnknownNodeError, _refusal_of
from coterie.ring._following import accepting_overlap

log = logging.getLogger("coterie.client")

# If an address's key vanishes just after an outage, the address stays listed for this grace period, in
# seconds. The outage may have ended the lease of a live process, which needs a moment to register again. If
# the list becomes empty, balancers keep its last addresses for the same period.
_REPRIEVE = 2.0
# The maximum interval between checks of a service's registrations, in seconds. A check contacts the cluster only
# after a problem.
_CHECK_INTERVAL = 0.1
# The maximum interval between probes of the cluster, in seconds. Probes must detect a paused cluster within two
# thirds of any registered server's `ttl`, and that `ttl` may be shorter than the one used in this process.
_ASK_INTERVAL = 1.0


class Balancer(Protocol):
    """The part of a `coterie.balance.Balancer` that a service uses. A ring has an adapter with it."""

    # The service that the balancer follows.
    _source: Any

    @property
    def backends(self) -> Collection[object]: ...
    def add(self, backend: str, /) -> None: ...
    def remove(self, backend: str, /) -> None: ...
    def _follow_weights(self, weights: dict[str, float], /) -> None: ...


class BaseService(Uncopied):
    """The base class of `Service` in both clients."""

    def __init__(self, follower: ServiceCopy) -> None:
        self._follower = follower

    def feed(self, balancer: Balancer, taken: Iterable[object] | None = None) -> None:
        """Keep a balancer's backends equal to the addresses. A balancer created from a service calls this method.

        `taken` lists the balancer's backends that came from this service, by default all of them. Its other
        backends are left alone.
        """
        with self._follower.changed:
            self._follower.check()
            self._follower.roster.feed(balancer, balancer.backends if taken is None else taken)

    def _resume(self) -> None:
        """Let the balancers follow the service again in a forked child. They call this at their first use."""
        asyncio = sys.modules.get("asyncio")
        is_in_loop = asyncio is not None and asyncio._get_running_loop() is not None  # noqa: SLF001 - unlike the public function, it returns None without a loop
        self._follower.resume(waits=not is_in_loop)

    def __iter__(self) -> Iterator[str]:
        return iter(self._follower.addresses())

    def __len__(self) -> int:
        return len(self._follower.addresses())

    def __contains__(self, address: object) -> bool:
        return address in self._follower.addresses()

    def __repr__(self) -> str:
        addresses = ", ".join(map(without_password, self._follower.roster.listed)) or "no addresses"
        return f"<{type(self).__name__} {self._follower.name!r}: {addresses}>"


class ServiceCopy(LocalCopy):
    """The base class of `ServiceFollower` in both clients. It keeps a `Roster` current."""

    # The addresses that this object has registered.
    _own: Collection[str]
    resume: Callable[..., None]

    def __init__(self, context: AnyContext, name: str, ttl: float, require: dict[str, str]) -> None:
        super().__init__(context, prefix_of("service", name).encode())
        self.name = name
        self.ttl = checked_ttl(ttl)
        self.check_interval = min(self.ttl / 10, _CHECK_INTERVAL)
        self.ask_interval = min(self.ttl / 4, _ASK_INTERVAL)
        self._answer_timeout = min(self.ask_interval, _ASK_INTERVAL / 2)
        self.require = require
        self.roster = Roster(name, self.ttl, require)
        self.is_ending = False
        self._pid = os.getpid()
        # After a close, only reopening the client resumes the balancers. A fork does not.
        self._was_closed = False
        # The permission error that stopped the watch. It is set while this object waits to regain read access.
        self._refusal: CoterieError | None = None

    def fail(self, failure: CoterieError) -> None:
        # Log an unexpected failure, because balancers and registrations have no caller to receive the error. A
        # `StoppedError` is expected after a close or a fork, but not if the cluster was restored from a backup.
        is_unexpected = self.failure is None and (
            not isinstance(failure, StoppedError) or _refusal_of(failure) == "cluster_replaced"
        )
        if is_unexpected and (self._own or any(each() is not None for each in self.roster.balancers)):
            log.error("the service %r is no longer followed or registered: %s", self.name, failure)
        self._was_closed |= not (self.is_forked or is_unexpected)
        super().fail(failure)

    def addresses(self) -> list[str]:
        """Return the listed addresses, or raise the reason why they are not current."""
        self.check()
        if (refusal := self._refusal) is not None:
            raise refusal.with_traceback(None)
        return self.roster.listed

    def _install(self, entries: Entries) -> None:
        self.roster.install(entries, time.monotonic())

    def _apply(self, events: list[Event]) -> None:
        self.roster.apply(events, time.monotonic())

    def _end(self) -> None:
        """End the background threads, because the program is exiting."""
        with self.changed:
            self.is_ending = True
            self.changed.notify_all()

    def _ender(self) -> Callable[[], None]:
        """Return a function that calls `_end`, and does not keep this object alive."""
        reference = weakref.WeakMethod(self._end)

        def end() -> None:
            if (method := reference()) is not None:
                method()

        return end

    def _take_inherited_balancers(self, *, is_blocking: bool) -> list[weakref.ref[Balancer]]:
        """In a forked child, detach and return the balancers. Raise an error if the child cannot follow the service."""
        if self._pid == os.getpid() or self._was_closed:
            return []
        if self.roster.balancers and not (is_blocking and origin_of(self.core) is not None):
            raise StoppedError(
                f"after a fork, this balancer or ring cannot follow the service {self.name!r}: create it in the child, or from a client of coterie.connect, or from list(service) to keep fixed addresses"
            )
        return self.roster.take_balancers()


class Roster:
    """The addresses of a service, with grace periods for those that may have vanished only because of an outage."""

    def __init__(self, name: str, ttl: float, require: Mapping[str, str]) -> None:
        self._name = name
        self._ttl = ttl
        self._require = require
        #: The addresses, by store key. Each change creates a new dict and new lists, because readers take no lock.
        self.addresses: dict[bytes, str] = {}
        #: `listed` is the visible list: the addresses that have keys and the required labels, plus those in a grace
        #: period. `reprieved` maps each address in a grace period to the time at which that period ends.
        self.listed: list[str] = []
        self.reprieved: dict[str, float] = {}
        #: The balancers' backends, with their weights. These are the listed addresses or, if there are none, the last
        #: nonempty list until `_backends_until`.
        self.backends: dict[str, float] = {}
        self._backends_until = inf
        #: Until this time, the cluster is considered to be recovering from an outage.
        self.unsettled_until = 0.0
        #: If the pending probe has no response by this time, the cluster is considered to be down.
        self.answer_due = inf
        #: The balancers to update. If one balancer wraps another, the wrapper comes first in the list,
        #: because it also has to check new backends.
        self.balancers: list[weakref.ref[Balancer]] = []

    def install(self, entries: Iterable[Entry], now: float) -> None:
        """Replace the addresses with those of all keys."""
        # Sort by registration order, which is the order in which events would have delivered the addresses.
        registrations = sorted(entries, key=lambda entry: entry.create_revision)
        self._change({entry.key: entry.value.decode() for entry in registrations}, now)

    def apply(self, events: list[Event], now: float) -> None:
        """Apply changes to the keys."""
        addresses = dict(self.addresses)
        for event in events:
            if event.value is None:
                addresses.pop(event.key, None)
            else:
                addresses[event.key] = event.value.decode()
        self._change(addresses, now)

    def note_probe(self, now: float, *, is_down: bool) -> None:
        """Record the result of a cluster probe, and end the grace periods that have expired."""
        if is_down or now > self.answer_due:
            self.unsettled_until = now + self._ttl
        self.answer_due = inf
        self._end_reprieves([address for address, end in self.reprieved.items() if end <= now], now)
        if now >= self._backends_until:
            self._drop_last_backends()

    def withdraw(self, addresses: Iterable[str], now: float) -> None:
        """Allow no grace period for addresses that this process has deleted on purpose."""
        self._end_reprieves([*addresses], now)
        self._drop_last_backends()

    def feed(self, balancer: Balancer, taken: Iterable[Any]) -> None:
        """Keep a balancer up to date. `taken` are its backends that came from this service."""
        self.balancers.insert(0, weakref.ref(balancer))
        self._update(balancer, dict.fromkeys(taken, 1))

    def take_balancers(self) -> list[weakref.ref[Balancer]]:
        """Stop updating the balancers, and return those that still exist."""
        balancers = [each for each in self.balancers if each() is not None]
        self.balancers = []
        return balancers

    def hand_over(self, service: object) -> None:
        """Set `service` as the source of the balancers, so that they keep it alive."""
        for each in self.balancers:
            if (balancer := each()) is not None:
                balancer._source = service  # noqa: SLF001 - `_source` is shared with services, and is not public

    def _end_reprieves(self, addresses: list[str], now: float) -> None:
        if any([self.reprieved.pop(address, None) for address in addresses]):  # noqa: C419 - a generator would stop at the first match
            self._change(self.addresses, now)

    def _drop_last_backends(self) -> None:
        if self.backends and not self.listed:
            before = self.backends
            self.backends = {}
            self._update_all(before)

    def _change(self, addresses: dict[bytes, str], now: float) -> None:
        before = self.backends
        # An address has two keys while its weight changes, or if its process has restarted before the old lease has
        # expired. The later key counts.
        offers = {address: offer_of(key) for key, address in addresses.items()}
        if now > self.answer_due or now < self.unsettled_until:
            vanished = {*self.addresses.values()}.intersection(self.listed) - offers.keys()
            self.reprieved |= dict.fromkeys(vanished, now + min(self._ttl, _REPRIEVE))
        if self.reprieved:
            for address in addresses.values():
                self.reprieved.pop(address, None)
        self.addresses = addresses
        required = self._require.items()
        weights = {
            address: offer.weight for address, offer in offers.items() if required <= offer.labels.items()
        }
        weights |= {address: before.get(address, 1) for address in self.reprieved}
        self.listed = [*weights]
        if self.listed:
            self.backends = weights
            self._backends_until = inf
        else:
            # Keep the last backends for a while. They may still answer, whereas an empty balancer fails every request.
            self._backends_until = min(self._backends_until, now + min(self._ttl, _REPRIEVE))
        self._update_all(before)

    def _update_all(self, before: dict[str, float]) -> None:
        self.balancers = [each for each in self.balancers if each() is not None]
        for each in self.balancers:
            if (balancer := each()) is not None:
                self._update(balancer, before)

    def _update(self, balancer: Balancer, before: dict[Any, float]) -> None:
        """Give a balancer the changes since `before`. Its other backends stay."""
        with accepting_overlap():
            self._update_backends(balancer, before)
            weights = {
                address: weight
                for address, weight in self.backends.items()
                if weight != before.get(address, 1)
            }
            if weights and hasattr(balancer, "_follow_weights"):
                try:
                    balancer._follow_weights(weights)  # noqa: SLF001 - shared with services, and not public
                except Exception:  # a subclass may have its own `set_weight`
                    log.exception("a balancer does not follow the weights of the service %r", self._name)

    def _update_backends(self, balancer: Balancer, before: dict[Any, float]) -> None:
        now = self.backends
        known = {*balancer.backends}
        # Additions come first, so that the balancer is not empty while one address replaces another.
        changes = [(balancer.add, address) for address in now if address not in known]
        changes += [
            (balancer.remove, address) for address in before if address in known and address not in now
        ]
        for change, address in changes:
            try:
                change(address)
            # The error may come from user code, such as the `labels` function of a `Trusted` layer.
            except BaseException as error:
                is_done = (address in balancer.backends) == (address in now)
                if is_done and isinstance(error, (ConfigError, UnknownNodeError)):
                    continue  # the program has made the same change
                message = "a balancer does not follow the service %r: %r could not be added or removed"
                log.exception(message, self._name, address)
