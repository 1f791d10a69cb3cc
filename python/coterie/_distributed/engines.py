"""Opening the engine for an address, a client or a pool."""

from __future__ import annotations

import weakref
from typing import Any

from coterie._base.address import Address, safe_repr, wrong_address
from coterie._distributed import clusters
from coterie._distributed.graph import Engine
from coterie._distributed.on_pool import PoolEngine
from coterie._distributed.scope import is_client, is_instance
from coterie.exceptions import ConfigError

# Maps the scheme of an address to the kind of cluster and its default port.
_SCHEMES = {"dask": ("dask", 8786), "tcp": ("dask", 8786), "tls": ("dask", 8786), "ray": ("ray", 10001)}
# The engine of each pool on this machine, keyed by the pool's `id`. An engine keeps its pool alive.
_of_pools: weakref.WeakValueDictionary[int, Engine] = weakref.WeakValueDictionary()


def open_engine(engine: Any, processes: int | None = None) -> Engine:
    """Return the engine for an address, a `distributed.Client` or a pool. It stays open while something refers to it.

    `processes` is the size of a cluster that has to be started.
    """
    if isinstance(engine, Engine):
        return engine
    if is_instance(engine, "coterie._pool.pool.Pool"):
        runtime = engine._check_running()  # noqa: SLF001 - the method is named as in multiprocessing
        if runtime.backend.cluster is not None:
            if names := runtime.backend.cluster.own_settings:
                raise ConfigError(
                    f"only a pool's own calls get its {' and '.join(names)}, and this computation would run without. "
                    "Pass the cluster's address as engine=, and do any setup inside your functions"
                )
            own: Engine = runtime.backend.cluster.engine
            return own
        return _of_pools.setdefault(id(engine), PoolEngine(engine))
    kind = "dask"
    if not is_client(engine) and not is_instance(engine, "distributed.deploy.cluster.Cluster"):
        kind, engine = _checked(engine)
    try:
        if kind == "dask":
            import distributed  # noqa: F401 - so that its absence is explained
        else:
            import ray  # noqa: F401 - the same
    except ImportError as error:
        package = "distributed" if kind == "dask" else "'ray[client]'"
        raise ConfigError(
            f"engine={safe_repr(engine)} needs {kind.title()}, which cannot be imported ({error}): pip install {package}"
        ) from error
    with clusters.lock:
        if kind == "dask":
            from coterie._distributed import dask as dask_engine

            return dask_engine.connect(engine, processes)
        from coterie._distributed import ray as ray_engine

        return ray_engine.connect(engine, processes)


def _checked(engine: object) -> tuple[str, str]:
    """Return the kind of cluster that a string names, and the address with a port."""
    scheme, colon, address = engine.partition("://") if isinstance(engine, str) else ("", "", "")
    if scheme not in _SCHEMES or not (address or engine in ("dask", "ray")):
        raise ConfigError(
            f"engine is {safe_repr(engine)}; it must be 'dask', 'ray', an address that begins with dask://, tcp://, tls:// or "
            "ray://, a distributed.Client, or None for this machine"
        )
    kind, port = _SCHEMES[scheme]
    if not colon:
        return kind, scheme
    form = f"{scheme}://host:port"
    parts = Address.of(str(engine), form, port)
    if parts.user or parts.path or parts.more or len(parts.hosts) > 1:
        raise wrong_address(str(engine), form, "it names one server, and nothing else")
    return kind, f"{scheme}://{parts.hosts[0]}"
