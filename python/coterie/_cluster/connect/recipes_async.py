"""The types that the methods of `Client` return, imported only when `typing.get_type_hints` asks for one."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coterie._base.exports import import_on_use

if TYPE_CHECKING:
    from coterie._cluster.recipes.barriers_async import ClusterBarrier
    from coterie._cluster.recipes.caches.interface_async import CachedFunction
    from coterie._cluster.recipes.mirrors_async import Mirror
    from coterie._cluster.recipes.queues.queues_async import WorkQueue
    from coterie._cluster.recipes.rate_limits.limits_async import RateLimit
    from coterie._cluster.recipes.services_async import Service
    from coterie._cluster.recipes.shards.shards_async import Shards

__all__ = ["CachedFunction", "ClusterBarrier", "Mirror", "RateLimit", "Service", "Shards", "WorkQueue"]

__getattr__ = import_on_use(
    __name__,
    dict.fromkeys(__all__, "coterie._cluster.connect.interface_async")
    | {"CachedFunction": "coterie._cluster.recipes.caches.interface_async"},
)
