"""Client-side load balancing: chooses a backend for each request, inside your process.

::

    pick(key) ──► layers narrow the candidates ──► the policy chooses one ──► backend
                  Trusted: labels satisfy a policy     RoundRobin, LeastConnections, PeakEwma, …
                  Healthy: not ejected, warmed up
    done(backend, latency, ok) ──► the policy learns the load, the layers learn the health

===========================  =====================================================================
policy                       chooses
===========================  =====================================================================
:class:`RoundRobin`          each backend in turn
:class:`WeightedRoundRobin`  each in turn, in proportion to its weight (nginx's sequence)
:class:`Random`              a random backend
:class:`WeightedRandom`      a random backend, with a probability in proportion to its weight
:class:`LeastConnections`    the backend with the fewest open requests
:class:`PowerOfTwoChoices`   the less loaded of two random backends
:class:`PeakEwma`            of two random backends, the one expected to answer first
:class:`Hashed`              the owner of the request's key on a ring of :mod:`coterie.ring`
===========================  =====================================================================

:class:`Healthy` and :class:`Trusted` are layers that wrap any of these balancers, and each other. Backends
are any hashable objects. All balancers may be used by many threads at once. Policies that keep no state
between picks except a counter (round robin, the random ones, a ring without loads) take no lock.

Examples
--------
>>> from coterie.balance import LeastConnections
>>> balancer = LeastConnections(["10.0.0.1:80", "10.0.0.2:80"])
>>> with balancer.lease() as backend:
...     print("asking", backend)
asking 10.0.0.1:80
"""

from __future__ import annotations

import operator
import os
import warnings
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Any, Generic, Literal, Self, SupportsFloat, TypeAlias, TypeVar

from coterie import _coterie
from coterie._base.types import Key, Weights, checked_weight, weighed
from coterie.exceptions import ConfigError, RequestError

if TYPE_CHECKING:
    from types import TracebackType

    from coterie.balance._proxy import Proxy, ProxyStats
    from coterie.ring import Ring


__all__ = [
    "BackendStats",
    "Balancer",
    "Hashed",
    "Healthy",
    "Lease",
    "LeastConnections",
    "PeakEwma",
    "PowerOfTwoChoices",
    "Proxy",
    "ProxyStats",
    "Random",
    "RoundRobin",
    "Stats",
    "Trusted",
    "WeightedRandom",
    "WeightedRoundRobin",
]

Backend = TypeVar("Backend", bound=Hashable)
Clock: TypeAlias = Callable[[], float]
Labels: TypeAlias = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class BackendStats:
    """The statistics of one backend, from :meth:`Balancer.stats`.

    Attributes
    ----------
    weight : float
        The backend's share of the requests, relative to the other backends.
    picks, failures, in_flight : int
        Numbers of requests that were given to the backend, that failed, and that have not ended.
    latency : float or None
        The latency that the policy expects of the backend, in seconds; None if the policy does not measure
        latency.
    state : {"active", "warming", "refused", "draining"}
        ``refused``: a layer gives it no requests. ``warming``: it returned or was added recently, and gets
        fewer requests. ``draining``: it was removed, and finishes its open requests.
    reason : str
        Why the backend is refused or draining; empty otherwise.

    Examples
    --------
    >>> from coterie.balance import RoundRobin
    >>> balancer = RoundRobin(["a"])
    >>> balancer.pick()
    'a'
    >>> balancer.stats().backends["a"].in_flight
    1
    """

    weight: float
    picks: int
    failures: int
    in_flight: int
    latency: float | None
    state: Literal["active", "warming", "refused", "draining"]
    reason: str


@dataclass(frozen=True, slots=True)
class Stats(Generic[Backend]):
    """The statistics of a balancer at one moment.

    Attributes
    ----------
    backends : dict
        The :class:`BackendStats` of each backend, including draining ones.
    panicking : bool
        Whether a :class:`Healthy` layer ignores health, because too few backends are healthy.
    not_ejected : int
        How often a failing backend was kept in service because of a :class:`Healthy` layer's `ejected_max`. A
        backend counts once, and again only after it has answered a request successfully.

    Examples
    --------
    >>> from coterie.balance import Random
    >>> Random(["a", "b"]).stats().in_flight
    0
    """

    backends: dict[Backend, BackendStats]
    panicking: bool
    not_ejected: int

    @property
    def picks(self) -> int:
        """Number of requests given to all backends."""
        return sum(backend.picks for backend in self.backends.values())

    @property
    def failures(self) -> int:
        """Number of requests that failed."""
        return sum(backend.failures for backend in self.backends.values())

    @property
    def in_flight(self) -> int:
        """Number of requests that have not ended."""
        return sum(backend.in_flight for backend in self.backends.values())


class Lease(_coterie.Lease, Generic[Backend]):
    """An open request. Closing the lease tells the balancer how the request ended.

    :meth:`Balancer.lease` creates leases. As a context manager, with ``with`` or ``async with``, a lease
    gives the backend. An exception that leaves the block counts as a failure, unless it only ends the task
    (``KeyboardInterrupt``, ``asyncio.CancelledError``): then the outcome of the request is unknown, and no
    failure is counted. Put a time-out *inside* the block, where its ``TimeoutError`` counts, or call
    ``close(ok=False)``. A lease that is never closed ends when it is garbage-collected, with a
    `ResourceWarning`, or when its time-out has passed.

    Examples
    --------
    >>> from coterie.balance import RoundRobin
    >>> balancer = RoundRobin(["a"])
    >>> lease = balancer.lease()
    >>> lease.backend
    'a'
    >>> lease.close(), lease.close()
    (True, False)
    """

    _closed: bool

    if TYPE_CHECKING:

        @property
        def backend(self) -> Backend:
            """The backend that serves the request."""

    def __new__(
        cls,
        balancer: Balancer[Backend],
        key: Key | None,
        exclude: Iterable[Backend] | None,
        timeout: float | None,
    ) -> Self:
        lease = super().__new__(cls, balancer, key, exclude, timeout)
        lease._closed = False
        return lease

    def close(self, ok: bool | None = True) -> bool:
        """End the lease.

        Parameters
        ----------
        ok : bool or None, default True
            Whether the request succeeded; ``None`` if that is unknown.

        Returns
        -------
        bool
            True if this call ended the lease; False if it had ended before, by an earlier call or by its
            time-out.
        """
        self._closed = True
        return self._finish(ok)

    def __enter__(self) -> Backend:
        if self._closed:
            raise RequestError(f"{self!r} has served its request; take a new lease for another one")
        return self.backend

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close(ok=True)
        else:
            # A cancellation or Ctrl-C says nothing about the backend, so it must not count toward an
            # ejection.
            self.close(ok=False if isinstance(error, Exception) else None)

    async def __aenter__(self) -> Backend:
        return self.__enter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.__exit__(kind, error, trace)

    def __del__(self) -> None:
        # `_closed` is missing if `__new__` has raised because no backend was available.
        if not getattr(self, "_closed", True):
            # The text is taken first, because afterwards it would say "closed".
            forgotten = repr(self)
            self.close(ok=None)
            warnings.warn(f"{forgotten} was never closed", ResourceWarning, stacklevel=2, source=self)

    def __repr__(self) -> str:
        return f"Lease({self.backend!r}{', closed' if self._closed else ''})"


class Balancer(_coterie.Balancer, Generic[Backend]):
    """The base class of all balancers. Use one of its subclasses.

    Parameters
    ----------
    backends : iterable of hashable, or mapping from backend to weight
        The backends, in the order in which they take turns. The balancer follows a
        :class:`coterie.client.Service`: it adds and removes backends as their processes begin and end.
    weights : sequence or mapping, optional
        The weights in the order of the backends, or by backend; 1 for backends that a mapping lacks. Not all
        policies have weights.
    seed : int, optional
        The seed of random choices, for policies that make them: the same seed gives the same sequence on
        every platform. Random by default.
    clock : callable, optional
        The clock that times leases: returns seconds as a float, and never goes backwards. The machine's
        monotonic clock by default.

    Examples
    --------
    >>> from coterie.balance import Balancer, RoundRobin
    >>> isinstance(RoundRobin(["a"]), Balancer)
    True
    """

    _weighted = True
    # What keeps the backends current, if anything does.
    _source: Any = None

    if TYPE_CHECKING:
        # Both are implemented and documented in the compiled base class.
        def pick(self, key: Key | None = None, *, exclude: Iterable[Backend] | None = None) -> Backend: ...
        def done(self, backend: Backend, latency: float, ok: bool = True) -> None: ...

    def __new__(
        cls,
        backends: Iterable[Backend] = (),
        *,
        weights: Weights[Backend] | None = None,
        clock: Clock | None = None,
    ) -> Self:
        return cls._of(backends, weights, clock=clock)

    @classmethod
    def _build(cls, *, clock: Clock | None = None, **settings: Any) -> Self:
        # The engine knows a policy by the name of its class in this module.
        policy = next(base.__name__ for base in cls.__mro__ if base.__module__ == __name__)
        if policy == "Balancer":
            raise TypeError(f"{cls.__name__} is a base class; build one of its subclasses")
        if clock is not None and not callable(clock):
            raise ConfigError(f"clock is {clock!r}; it must be a function that returns seconds")
        return _coterie.Balancer.__new__(cls, policy, clock=clock, **settings)

    def lease(
        self,
        key: Key | None = None,
        *,
        exclude: Iterable[Backend] | None = None,
        timeout: float | None = 3600.0,
    ) -> Lease[Backend]:
        """Pick a backend for a ``with`` block, and report the block's duration and outcome at its end.

        This replaces calls of :meth:`pick` and :meth:`done`.

        Parameters
        ----------
        key : str, bytes or int, optional
            The key of the request, such as a user's name. Only :class:`Hashed` uses it.
        exclude : iterable, optional
            Backends that must not get the request, such as those that have failed it before.
        timeout : float or None, default 3600.0
            Seconds after which the request no longer counts as open, in case the lease is never closed.
            ``None`` sets no limit.

        Returns
        -------
        Lease
            A context manager, for ``with`` and for ``async with``, that gives the backend.

        Raises
        ------
        NoBackendError
            No backend can take the request. The counters are unchanged.
        """
        if timeout is not None:
            _positive(timeout=timeout)
        return Lease(self, key, exclude, timeout)

    def add(self, backend: Backend, weight: SupportsFloat = 1, *, labels: Labels | None = None) -> None:
        """Add a backend while serving, or return a draining backend to service.

        Parameters
        ----------
        backend : hashable
            Any object; equal objects are the same backend.
        weight : float, default 1
            The backend's share of the requests, relative to the other backends. Must be positive.
        labels : mapping, optional
            The labels that a :class:`Trusted` layer checks.

        Raises
        ------
        ConfigError
            The balancer has this backend already, the weight is not positive, the policy has no weights, or
            there are labels but no :class:`Trusted` layer. The balancer is unchanged.
        """
        if labels is not None:
            raise ConfigError("labels have no effect here: only a Trusted balancer uses them")
        self._insert(backend, self._checked_weight(backend, weight), False)

    def set_weight(self, backend: Backend, weight: SupportsFloat) -> None:
        """Change the weight of a backend while serving.

        Raises
        ------
        UnknownNodeError
            The balancer does not have this backend.
        ConfigError
            The weight is not positive, or the policy has no weights.
        """
        self._weigh(backend, self._checked_weight(backend, weight))

    def remove(self, backend: Backend, *, drain: bool = True) -> None:
        """Take a backend out of service.

        Parameters
        ----------
        backend : hashable
            The backend.
        drain : bool, default True
            Whether to wait for open requests: the backend gets no new ones, and is removed when its last
            request has ended. With False it is removed at once.

        Raises
        ------
        UnknownNodeError
            The balancer does not have this backend.

        Examples
        --------
        >>> from coterie.balance import RoundRobin
        >>> balancer = RoundRobin(["a", "b"])
        >>> busy = balancer.pick()
        >>> balancer.remove(busy)
        >>> balancer.stats().backends[busy].state
        'draining'
        >>> balancer.done(busy, 0.5)
        >>> busy in balancer.stats().backends
        False
        """
        self._discard(backend, drain)

    def label(self, backend: Backend, labels: Labels) -> None:
        """Replace the labels of a backend, and check them in all :class:`Trusted` layers of this balancer.

        Parameters
        ----------
        backend : hashable
            The backend.
        labels : mapping
            All labels of the backend; they replace the earlier ones.

        Raises
        ------
        UnknownNodeError
            The balancer does not have this backend.
        ConfigError
            The balancer has no :class:`Trusted` layer.
        """
        raise ConfigError(
            f"the labels {sorted(labels)} of {backend!r} would have no effect: no layer of this balancer is a Trusted"
        )

    def stats(self) -> Stats[Backend]:
        """Return the counters and the state of each backend."""
        panicking, not_ejected = self._health()
        return Stats(
            {state[0]: _backend_stats(*state[1:]) for state in self._states()}, panicking, not_ejected
        )

    @property
    def backends(self) -> list[Backend]:
        """The backends in service, in the order in which they were added, without draining ones."""
        return [state[0] for state in self._states() if not state[6]]

    def __len__(self) -> int:
        return len(self.backends)

    def __iter__(self) -> Iterator[Backend]:
        return iter(self.backends)

    def __contains__(self, backend: object) -> bool:
        return backend in self.backends

    def __repr__(self) -> str:
        count = len(self)
        return f"{type(self).__name__}({count} backend{'' if count == 1 else 's'})"

    def _checked_weight(self, backend: Backend, weight: SupportsFloat) -> float:
        number = checked_weight(backend, weight)
        if not self._weighted and number != 1:
            raise ConfigError(
                f"{type(self).__name__} has no weights, so {backend!r} cannot have the weight {weight!r}"
            )
        return number

    @classmethod
    def _of(cls, backends: Iterable[Backend], weights: Weights[Backend] | None, **settings: Any) -> Self:
        self = cls._build(**settings)
        for backend, weight in weighed(backends, weights, "backend"):
            self._insert(backend, self._checked_weight(backend, weight), True)
        self._publish()
        self._follow(backends)
        return self

    def _follow(self, source: Any) -> None:
        """Take each change of the backends from a service, and keep it alive."""
        if hasattr(source, "feed"):
            self._source = source
            source.feed(self)


def _backend_stats(
    weight: float,
    picks: int,
    failures: int,
    in_flight: int,
    latency: float | None,
    draining: bool,
    refusal: str | None,
    warmth: float | None,
) -> BackendStats:
    state: Literal["active", "warming", "refused", "draining"] = "active"
    if draining:
        state = "draining"
    elif refusal is not None:
        state = "refused"
    elif warmth is not None:
        state = "warming"
    return BackendStats(weight, picks, failures, in_flight, latency, state, refusal or "")


def _seed(seed: int | None) -> int:
    if seed is None:
        return int.from_bytes(os.urandom(8), "big")
    # Any integer is a seed, as for `random.seed`; the generator takes its low 64 bits.
    return _whole("seed", seed) & (2**64 - 1)


def _whole(setting: str, value: int) -> int:
    try:
        return operator.index(value)
    except TypeError:
        raise ConfigError(f"{setting} is {value!r}; it must be a whole number") from None


def _positive(**spans: float) -> None:
    for name, span in spans.items():
        if not (isinstance(span, (int, float)) and span > 0):
            raise ConfigError(f"{name} is {span!r}; it must be a positive number of seconds")


def _share(**shares: float) -> None:
    for name, share in shares.items():
        if not (isinstance(share, (int, float)) and 0 <= share <= 1):
            raise ConfigError(f"{name} is {share!r}; it must lie between 0 and 1")


class RoundRobin(Balancer[Backend]):
    """Chooses each backend in turn.

    Parameters
    ----------
    backends, clock
        As in :class:`Balancer`.

    Notes
    -----
    A pick takes one atomic addition and no lock.

    Examples
    --------
    >>> from coterie.balance import RoundRobin
    >>> balancer = RoundRobin(["a", "b", "c"])
    >>> "".join(balancer.pick() for _ in range(7))
    'abcabca'
    """

    _weighted = False

    def __new__(cls, backends: Iterable[Backend] = (), *, clock: Clock | None = None) -> Self:
        return cls._of(backends, None, clock=clock)


class WeightedRoundRobin(Balancer[Backend]):
    """Chooses each backend in turn, in proportion to its weight, and spreads its turns as evenly as possible.

    Parameters
    ----------
    backends, weights, clock
        As in :class:`Balancer`.

    Notes
    -----
    The sequence is nginx's smooth weighted round robin, ties included. A pick costs O(backends).

    References
    ----------
    .. [1] nginx, commit 52327e0627f4, "Upstream: smooth weighted round-robin balancing", 2012.

    Examples
    --------
    >>> from coterie.balance import WeightedRoundRobin
    >>> balancer = WeightedRoundRobin({"a": 5, "b": 1, "c": 1})
    >>> "".join(balancer.pick() for _ in range(7))
    'aabacaa'
    """


class Random(Balancer[Backend]):
    """Chooses a random backend, all with the same probability.

    Parameters
    ----------
    backends, seed, clock
        As in :class:`Balancer`.

    Notes
    -----
    A pick takes one atomic addition, the mixing function of SplitMix64, and no lock.

    Examples
    --------
    >>> from coterie.balance import Random
    >>> balancer = Random(["a", "b", "c"], seed=2)
    >>> "".join(balancer.pick() for _ in range(6))
    'bcbcab'
    """

    _weighted = False

    def __new__(
        cls, backends: Iterable[Backend] = (), *, seed: int | None = None, clock: Clock | None = None
    ) -> Self:
        return cls._of(backends, None, seed=_seed(seed), clock=clock)


class WeightedRandom(Balancer[Backend]):
    """Chooses a random backend, with a probability in proportion to its weight.

    Parameters
    ----------
    backends, weights, seed, clock
        As in :class:`Balancer`.

    Notes
    -----
    The alias method: a pick takes constant time, whatever the weights, and no lock. A change of the backends
    or of a weight takes O(backends).

    References
    ----------
    .. [1] A. J. Walker, "An efficient method for generating discrete random variables with general
       distributions", ACM Transactions on Mathematical Software 3 (1977).
    .. [2] M. D. Vose, "A linear algorithm for generating random numbers with a given distribution", 1991.

    Examples
    --------
    >>> from collections import Counter
    >>> from coterie.balance import WeightedRandom
    >>> balancer = WeightedRandom({"a": 3, "b": 1}, seed=7)
    >>> shares = Counter(balancer.pick() for _ in range(4000))
    >>> 2900 < shares["a"] < 3100
    True
    """

    def __new__(
        cls,
        backends: Iterable[Backend] = (),
        *,
        weights: Weights[Backend] | None = None,
        seed: int | None = None,
        clock: Clock | None = None,
    ) -> Self:
        return cls._of(backends, weights, seed=_seed(seed), clock=clock)


class LeastConnections(Balancer[Backend]):
    """Chooses the backend with the fewest open requests relative to its weight. Ties are resolved in turn.

    Parameters
    ----------
    backends, weights, clock
        As in :class:`Balancer`.

    Notes
    -----
    The end of every request must be reported by :meth:`~Balancer.done` or by its lease. A failed request
    still counts as open for the next ``8 * backends`` picks: otherwise a backend that fails at once would
    look idle, and attract all requests. A pick takes O(backends).

    Examples
    --------
    >>> from coterie.balance import LeastConnections
    >>> balancer = LeastConnections(["a", "b"])
    >>> balancer.pick(), balancer.pick(), balancer.pick()
    ('a', 'b', 'a')
    >>> balancer.done("b", 0.1)
    >>> balancer.pick()
    'b'
    """


class PowerOfTwoChoices(Balancer[Backend]):
    """Chooses the less loaded of two random backends.

    Parameters
    ----------
    backends, weights, seed, clock
        As in :class:`Balancer`.

    Notes
    -----
    The load is nearly as even as with :class:`LeastConnections`, but a pick takes constant time, and requests
    of several clients do not all rush to the same idle backend. As there, failed requests count as open for a
    while.

    References
    ----------
    .. [1] M. Mitzenmacher, "The power of two choices in randomized load balancing", IEEE Transactions on Parallel
       and Distributed Systems 12 (2001).

    Examples
    --------
    >>> from coterie.balance import PowerOfTwoChoices
    >>> balancer = PowerOfTwoChoices(["a", "b"], seed=1)
    >>> sorted([balancer.pick(), balancer.pick()])
    ['a', 'b']
    """

    def __new__(
        cls,
        backends: Iterable[Backend] = (),
        *,
        weights: Weights[Backend] | None = None,
        seed: int | None = None,
        clock: Clock | None = None,
    ) -> Self:
        return cls._of(backends, weights, seed=_seed(seed), clock=clock)


class PeakEwma(Balancer[Backend]):
    """Chooses the one of two random backends that is expected to answer first: balancing by performance.

    The expected time is a moving average of the latency, multiplied by the number of open requests. The
    average rises to each peak at once, and decays exponentially.

    Parameters
    ----------
    backends, weights, seed, clock
        As in :class:`Balancer`.
    decay : float, default 10.0
        Seconds after which the weight of an observation has decayed to 1/e; at least a microsecond.
    penalty : float, default 1.0
        Minimum latency of a failed request in seconds, so that a backend that fails fast does not look fast.

    References
    ----------
    .. [1] Twitter, Finagle, ``PeakEwma``, 2015.
    .. [2] linkerd/linkerd2-proxy#4537: a backend that fails fast draws all requests to itself.

    Examples
    --------
    >>> from coterie.balance import PeakEwma
    >>> balancer = PeakEwma(["slow", "fast"], seed=1)
    >>> for _ in range(20):
    ...     backend = balancer.pick()
    ...     balancer.done(backend, 0.5 if backend == "slow" else 0.01)
    >>> balancer.stats().backends["fast"].picks > 15
    True
    """

    def __new__(
        cls,
        backends: Iterable[Backend] = (),
        *,
        weights: Weights[Backend] | None = None,
        decay: float = 10.0,
        penalty: float = 1.0,
        seed: int | None = None,
        clock: Clock | None = None,
    ) -> Self:
        _positive(decay=decay, penalty=penalty)
        if decay < 1e-6:
            raise ConfigError(f"decay is {decay!r}; it must be at least a microsecond")
        return cls._of(backends, weights, seed=_seed(seed), clock=clock, decay=decay, penalty=penalty)


class Hashed(Balancer[Backend]):
    """Chooses the owner of the request's key on a ring, or the next node if the owner is unavailable.

    Parameters
    ----------
    ring : coterie.ring.Ring
        Any ring; its nodes are the backends. The balancer copies the ring. Change the copy through
        :meth:`~Balancer.add` and :meth:`~Balancer.remove`.
    clock : callable, optional
        The clock that times leases: returns seconds as a float. The machine's monotonic clock by default.

    Notes
    -----
    Requests with the same key go to the same backend, and few keys move when a backend is added, removed, or
    refused by a layer. On a :class:`~coterie.ring.BoundedLoad` a pick adds to the load of its node until
    :meth:`~Balancer.done`, and keys of a full node go to the next one; on all other rings a pick takes no
    lock.

    Examples
    --------
    >>> from coterie.balance import Hashed
    >>> from coterie.ring import ConsistentHash
    >>> ring = ConsistentHash(["a", "b", "c"])
    >>> balancer = Hashed(ring)
    >>> balancer.pick("user:42") == balancer.pick("user:42") == ring.get("user:42")
    True
    """

    _ring: Ring[Backend]

    def __new__(cls, ring: Ring[Backend], *, clock: Clock | None = None) -> Self:
        ring = ring.copy()
        self = cls._build(ring=ring, clock=clock)
        self._ring = ring
        for node, weight in ring.weights.items():
            self._insert(node, weight, True)
        self._place(ring)
        return self

    @property
    def ring(self) -> Ring[Backend]:
        """A copy of the current ring, for inspecting its distribution or the keys that a change would move."""
        return self._ring.copy()

    def add(self, backend: Backend, weight: SupportsFloat = 1, *, labels: Labels | None = None) -> None:
        if labels is not None:
            raise ConfigError("labels have no effect here: only a Trusted balancer uses them")
        weight = self._checked_weight(backend, weight)
        with self._changes:
            # The ring refuses a duplicate or a weight before the table changes. Picks see the node only after
            # `_place`, when it has a slot.
            self._ring.add_node(backend, weight)
            try:
                self._insert(backend, weight, False)
            except BaseException:
                self._ring.remove_node(backend)
                raise
            self._place(self._ring)

    def set_weight(self, backend: Backend, weight: SupportsFloat) -> None:
        weight = self._checked_weight(backend, weight)
        weighted = self._ring.laws.weights
        if not weighted and weight != 1:
            raise ConfigError(
                f"{type(self._ring).__name__} has no weights, so {backend!r} cannot have the weight {weight!r}"
            )
        with self._changes:
            if weighted:
                # A ring cannot change a weight in place. Picks keep the old placement until `_place`, so they
                # never see the node missing.
                self._ring.remove_node(backend)
                self._ring.add_node(backend, weight)
            self._weigh(backend, weight)
            self._place(self._ring)

    def remove(self, backend: Backend, *, drain: bool = True) -> None:
        with self._changes:
            # The ring comes first, because it may refuse: `Jump` removes only its last node.
            self._ring.remove_node(backend)
            self._place(self._ring)
            self._discard(backend, drain)


class _Layer(Balancer[Backend]):
    """A layer over another balancer. Both stay usable, and share their backends and counters."""

    _below: Balancer[Backend]

    @property
    def below(self) -> Balancer[Backend]:
        """The balancer that this one wraps."""
        return self._below

    def add(self, backend: Backend, weight: SupportsFloat = 1, *, labels: Labels | None = None) -> None:
        self._below.add(backend, weight, labels=labels)

    def label(self, backend: Backend, labels: Labels) -> None:
        self._below.label(backend, labels)

    def set_weight(self, backend: Backend, weight: SupportsFloat) -> None:
        self._below.set_weight(backend, weight)

    def remove(self, backend: Backend, *, drain: bool = True) -> None:
        self._below.remove(backend, drain=drain)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._below!r})"


class Healthy(_Layer[Backend]):
    """Ejects failing backends for a while: balancing by availability.

    Parameters
    ----------
    below : Balancer
        The balancer to wrap. It stays usable by itself, but only the outcomes of requests through this layer
        count here.
    consecutive_failures : int, default 5
        Number of failures in a row that eject a backend; 0 turns this rule off.
    success_rate_min : float, default 0.5
        A backend is ejected if a smaller share than this of its requests in the window succeeded; 0 turns
        this rule off.
    window : float, default 30.0
        Length in seconds of the sliding window over which the success rate is measured.
    window_requests_min : int, default 20
        Minimum number of requests in the window for the success rate to apply.
    ejection_time : float, default 10.0
        Length of a first ejection in seconds. If the backend fails again soon after its return, the next
        ejections last twice, three times … as long.
    ejection_time_max : float, default 300.0
        Maximum length of an ejection in seconds.
    ejected_max : float, default 1.0
        Maximum share of backends that may be ejected at once; one backend always may. Backends that this
        limit keeps in service are counted (``stats().not_ejected``) and logged. With a limit above
        ``1 - panic_threshold`` the layer panics before the limit is reached.
    panic_threshold : float, default 0.5
        If a smaller share than this of the backends is healthy, the layer panics: it ignores health and uses
        all backends. Ejected backends are better than none, and when most backends fail, the cause is seldom
        in them. A panic is shown as ``stats().panicking`` and logged. With 0 the layer never panics, and a
        pick without healthy backends raises :class:`~coterie.NoBackendError`.
    slow_start : float, default 0.0
        Seconds over which a backend that returned, or was added later, warms up to its full share of
        requests. Works with every policy.
    seed : int, optional
        The seed for choosing the requests that a warming backend gets. Random by default.
    clock : callable, optional
        The clock: returns seconds as a float, and never goes backwards. By default the clock of the balancer
        below.

    Notes
    -----
    A request with an unknown outcome (a cancelled task, a lease that was never closed) does not count as a
    failure.

    The rules are those of Envoy's outlier detection, without its pitfalls: a limit below one backend does not
    disable ejection (envoyproxy/envoy#12076), and both the limit and the panic are reported (#2671, #40697).

    Examples
    --------
    >>> from coterie.balance import Healthy, RoundRobin
    >>> balancer = Healthy(RoundRobin(["a", "b", "c"]), consecutive_failures=2)
    >>> for _ in range(6):
    ...     backend = balancer.pick()
    ...     balancer.done(backend, 0.01, ok=backend != "b")
    >>> "".join(balancer.pick() for _ in range(4))
    'acac'
    >>> balancer.stats().backends["b"].state
    'refused'
    """

    def __new__(
        cls,
        below: Balancer[Backend],
        *,
        consecutive_failures: int = 5,
        success_rate_min: float = 0.5,
        window: float = 30.0,
        window_requests_min: int = 20,
        ejection_time: float = 10.0,
        ejection_time_max: float = 300.0,
        ejected_max: float = 1.0,
        panic_threshold: float = 0.5,
        slow_start: float = 0.0,
        seed: int | None = None,
        clock: Clock | None = None,
    ) -> Self:
        spans = {"window": window, "ejection_time": ejection_time, "ejection_time_max": ejection_time_max}
        shares = {
            "success_rate_min": success_rate_min,
            "ejected_max": ejected_max,
            "panic_threshold": panic_threshold,
        }
        counts = {"consecutive_failures": consecutive_failures, "window_requests_min": window_requests_min}
        _positive(**spans)
        _share(**shares)
        counts = {name: _whole(name, count) for name, count in counts.items()}
        if not all(0 <= count < 2**32 for count in counts.values()):
            raise ConfigError(
                "consecutive_failures and window_requests_min must be 0 or more, and fit in 32 bits"
            )
        if not (isinstance(slow_start, (int, float)) and 0 <= slow_start < inf):
            raise ConfigError(f"slow_start is {slow_start!r}; it must be a number of seconds, 0 or more")
        health = {**spans, **shares, **counts, "slow_start": slow_start}
        self = cls._build(below=below, health=health, seed=_seed(seed), clock=clock)
        self._below = below
        self._follow(below._source)  # noqa: SLF001 - a balancer, too
        return self


class Trusted(_Layer[Backend]):
    """Admits only backends whose labels satisfy a policy: balancing by security.

    Parameters
    ----------
    below : Balancer
        The balancer to wrap.
    require : mapping
        The requirement for each label: a value, a collection of permitted values (set, frozenset, list or
        tuple), or a function that returns whether a value is permitted. A backend without the label is
        refused.
    labels : mapping or callable
        The labels of each backend: a mapping from backend to labels, or a function of the backend. A backend
        without labels is refused.

    Notes
    -----
    Labels are checked when a backend is added or labelled, not at each pick. Trust comes before health
    wherever this layer is in the stack: a panicking :class:`Healthy` layer never sends a request to a backend
    that is not trusted.

    Examples
    --------
    >>> from coterie.balance import RoundRobin, Trusted
    >>> labels = {"a": {"tls": True, "zone": "eu-1"}, "b": {"tls": False, "zone": "eu-1"}}
    >>> balancer = Trusted(
    ...     RoundRobin(["a", "b"]), require={"tls": True, "zone": {"eu-1", "eu-2"}}, labels=labels
    ... )
    >>> balancer.pick(), balancer.pick()
    ('a', 'a')
    >>> balancer.label("b", {"tls": True, "zone": "eu-2"})
    >>> sorted({balancer.pick(), balancer.pick()})
    ['a', 'b']
    """

    _require: dict[str, Any]
    _labels: Callable[[Backend], Labels | None]

    def __new__(
        cls,
        below: Balancer[Backend],
        *,
        require: Mapping[str, Any],
        labels: Mapping[Backend, Labels] | Callable[[Backend], Labels | None] | None = None,
    ) -> Self:
        if not isinstance(require, Mapping):
            raise ConfigError(
                f"require is {require!r}; it must be a mapping from labels to their required values"
            )
        labels = {} if labels is None else labels
        find = labels.get if isinstance(labels, Mapping) else labels
        # All labels are checked before the layer is built: a rule may raise, and a layer cannot be taken off
        # the shared balancer again.
        refusals = [(backend, _refusal(require, find(backend))) for backend in below.backends]
        self = cls._build(below=below)
        self._below, self._require, self._labels = below, dict(require), find
        for backend, refusal in refusals:
            self._judge(backend, refusal)
        self._follow(below._source)  # noqa: SLF001 - a balancer, too
        return self

    def add(self, backend: Backend, weight: SupportsFloat = 1, *, labels: Labels | None = None) -> None:
        # A rule may raise, so it runs before the backend is added.
        refusal = _refusal(self._require, self._labels(backend) if labels is None else labels)
        # The layer refuses the new backend until `_judge` has run, so no request can reach it before its
        # labels are checked.
        with self._changes:
            self._below.add(backend, weight, labels=labels if self._trusted_below else None)
            self._judge(backend, refusal)

    @property
    def _trusted_below(self) -> bool:
        below = self._below
        while isinstance(below, _Layer) and not isinstance(below, Trusted):
            below = below.below
        return isinstance(below, Trusted)

    def label(self, backend: Backend, labels: Labels) -> None:
        refusal = _refusal(self._require, labels)
        if self._trusted_below:
            self._below.label(backend, labels)
        self._judge(backend, refusal)


def _refusal(require: Mapping[str, Any], labels: Labels | None) -> str | None:
    """Return the reason why `labels` do not satisfy `require`; None if they do."""
    if labels is None:
        return "it has no labels"
    for name, wanted in require.items():
        if name not in labels:
            return f"label {name!r} is missing"
        value = labels[name]
        if callable(wanted):
            if not wanted(value):
                return f"label {name!r} is {value!r}, which its rule refuses"
        # A text is a collection too, but `in` would accept any part of it.
        elif isinstance(wanted, Collection) and not isinstance(wanted, (str, bytes, Mapping)):
            if value not in wanted:
                return f"label {name!r} is {value!r}, not one of {sorted(map(repr, wanted))}"
        elif value != wanted:
            return f"label {name!r} is {value!r}, not {wanted!r}"
    return None


def __getattr__(name: str) -> Any:
    if name in ("Proxy", "ProxyStats"):  # loaded late, because few programs need them
        from coterie.balance import _proxy  # noqa: PLC0415 - see above

        globals().update(Proxy=_proxy.Proxy, ProxyStats=_proxy.ProxyStats)
        return globals()[name]
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)
