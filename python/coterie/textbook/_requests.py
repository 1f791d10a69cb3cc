"""How a system shares requests among its nodes."""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import threading
from collections.abc import Callable, Hashable
from contextvars import ContextVar
from types import FunctionType, MethodType
from typing import Any, SupportsFloat

from coterie.balance import Balancer, Hashed, Lease, RoundRobin, WeightedRandom, WeightedRoundRobin
from coterie.balance._balancer import layers
from coterie.balance._policies import takes_weights
from coterie.exceptions import ConfigError
from coterie.textbook._group import Stoppable, require
from coterie.textbook._lists import is_among, is_same_list, position_of

Policy = Callable[[list[Any]], Balancer[Any]]

# The request for which a node is being selected, and its leases.
_current: ContextVar[tuple[Any, list[Lease[Any]]] | None] = ContextVar("request", default=None)


class Dispatcher:
    """Selects nodes with a balancer, which follows the nodes and their weights."""

    def __init__(self, policy: Policy, last: object = None) -> None:
        self.policy = policy
        #: The node that was selected last.
        self.last = last
        self._lock = threading.RLock()
        self._nodes: list[Any] = []
        self._backends: list[Any] = []
        # The nodes that can be stopped, each with its backend.
        self._stoppable: list[tuple[Stoppable, Any]] = []
        self._balancer: Balancer[Any] | None = None
        self._takes_key = False
        self._has_plain_lease = False
        # The nodes' weights when the balancer last got them; None if it takes none.
        self._weights: list[object] | None = None

    def select(self, nodes: list[Any]) -> Any:
        """Return the running node that the balancer picks."""
        with self._lock:
            balancer = self.follow(nodes)
            if self._weights is not None:
                self._follow_weights(balancer)
            stopped = [backend for node, backend in self._stoppable if not node.running]
            current = _current.get()
            # These two policies ignore how requests end, and the program cannot see their balancer.
            if current is None or self.policy is RoundRobin or self.policy is WeightedRoundRobin:
                backend = balancer.pick(exclude=stopped)
            else:
                request, leases = current
                lease = self._lease(balancer, request, stopped)
                backend = lease.__enter__()  # `dispatch` leaves it
                leases.append(lease)
            self.last = backend if self._backends is self._nodes else nodes[backend]
            return self.last

    def _lease(self, balancer: Balancer[Any], request: Any, stopped: list[Any]) -> Lease[Any]:
        if self._has_plain_lease:
            # `dispatch` ends each lease, so it needs no timeout, which doubles its cost. An override may lack the option.
            return balancer.lease(request if self._takes_key else None, exclude=stopped, timeout=None)
        keys = [request] if self._takes_key else []
        return balancer.lease(*keys, exclude=stopped)

    def follow(self, nodes: list[Any]) -> Balancer[Any]:
        """Return a balancer of these nodes. The list must not change afterward."""
        if self._balancer is None or not (nodes is self._nodes or is_same_list(nodes, self._nodes)):
            self._balancer = self._new_balancer(nodes)
        return self._balancer

    def _new_balancer(self, nodes: list[Any]) -> Balancer[Any]:
        # A balancer needs distinct, hashable backends. If the nodes are not, their positions stand for them.
        are_backends = all(isinstance(node, Hashable) for node in nodes) and len(set(nodes)) == len(nodes)
        backends = nodes if are_backends else list(range(len(nodes)))
        balancer = self.policy(list(backends))
        self._nodes = nodes
        self._backends = backends
        self._stoppable = [
            pair for pair in zip(nodes, backends, strict=True) if isinstance(pair[0], Stoppable)
        ]
        self._takes_key = any(isinstance(layer, Hashed) for layer in layers(balancer))
        self._has_plain_lease = getattr(type(balancer), "lease", None) is Balancer.lease
        self._weights = [] if self._needs_weights(balancer) else None
        if self.policy is RoundRobin and is_among(self.last, nodes):
            # Go on after the node whose turn it was.
            for _ in range(1 + position_of(self.last, nodes)):
                balancer.pick()
        return balancer

    def _needs_weights(self, balancer: Balancer[Any]) -> bool:
        """Return whether the policy takes weights, and has not chosen any itself."""
        is_weighted = takes_weights(self.policy) or any(
            isinstance(layer, WeightedRoundRobin | WeightedRandom) for layer in layers(balancer)
        )
        return is_weighted and all(backend.weight == 1 for backend in balancer.stats().backends.values())

    def _follow_weights(self, balancer: Balancer[Any]) -> None:
        weights: list[Any] = [getattr(node, "weight", 0) for node in self._nodes]
        if weights == self._weights:
            return
        if any(weights) and not all(map(_is_positive, weights)):
            raise ConfigError(
                f"no node was selected, because the policy cannot use the weights {weights}: "
                "give each node a positive weight, or use policy=RoundRobin, which needs none"
            )
        served = set(balancer.backends)
        for backend, weight in zip(self._backends, weights, strict=True):
            if backend in served:
                balancer.set_weight(backend, weight or 1)
        self._weights = weights


def _is_positive(weight: object) -> bool:
    return isinstance(weight, SupportsFloat) and 0 < float(weight) < math.inf


def dispatch(select_node: Callable[[], object], request: object) -> Any:
    """Return the selected node's answer to a request. A balancer that has picked the node learns how the request ended."""
    leases: list[Lease[Any]] = []
    try:
        token = _current.set((request, leases))
        try:
            node = select_node()
        finally:
            _current.reset(token)
        process = require(node, "process_request", "process a request")
        answer = process(request) if takes(process, 1) else process()
    except BaseException:
        with contextlib.ExitStack() as stack:
            for lease in leases:
                stack.push(lease)
            raise
    else:
        # Only a failed request pays for an `ExitStack`, which is slow.
        while leases:
            leases.pop().__exit__(None, None, None)
        return answer


def takes(method: Callable[..., object], count: int) -> bool:
    """Return whether a method can be called with this number of arguments."""
    if type(method) is MethodType and type(method.__func__) is FunctionType:
        return _function_takes(method.__func__, count + 1)
    return _accepts(method, count)


def _accepts(function: Callable[..., object], count: int) -> bool:
    try:
        inspect.signature(function).bind(*range(count))
    except TypeError:
        return False
    except ValueError:  # a compiled function without a signature
        return True
    return True


# Only the functions of classes are cached, because other callables may keep nodes alive.
_function_takes = functools.lru_cache(_accepts)
