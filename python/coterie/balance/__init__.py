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

:mod:`coterie.balance.httpx` and :mod:`coterie.balance.requests` put a balancer inside these HTTP clients.

Examples
--------
>>> from coterie.balance import LeastConnections
>>> balancer = LeastConnections(["10.0.0.1:80", "10.0.0.2:80"])
>>> with balancer.lease() as backend:
...     print("asking", backend)
asking 10.0.0.1:80
"""

# ruff: noqa: F403 - each module says in its `__all__` what is public
from __future__ import annotations

from typing import TYPE_CHECKING

from coterie._base import exports as _exports
from coterie.balance import _balancer, _layers, _policies
from coterie.balance._balancer import *
from coterie.balance._layers import *
from coterie.balance._policies import *

if TYPE_CHECKING:
    from coterie.balance._proxy import Proxy, ProxyStats
    from coterie.balance._routes import Route

__all__: list[str] = []
__all__ += _balancer.__all__
__all__ += _layers.__all__
__all__ += _policies.__all__
_exports.publish_classes(__name__)

# Imported on first use, because few programs need them.
__all__ += ["Proxy", "ProxyStats", "Route"]
__getattr__ = _exports.import_on_use(
    __name__, dict.fromkeys(["Proxy", "ProxyStats"], f"{__name__}._proxy") | {"Route": f"{__name__}._routes"}
)


def __dir__() -> list[str]:
    return sorted(__all__)
