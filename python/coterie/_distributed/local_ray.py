"""Starts a Ray cluster on this machine that talks to loopback only. Pools, tests and benchmarks all start it here.

By default, a Ray head node contacts other hosts in four ways, regardless of its usage reporting setting:

- Its API server, which runs even without a dashboard, queries the metadata services of three clouds. With `ray start`,
  it also sends a report saying that usage reporting is off (`UsageStatsHead.run`). Tasks do not need this server, so it
  is not started.
- It finds its address by connecting a socket to a public name server, and then listens on all interfaces
  (`services.get_node_ip_address`). So multi-node clusters are disabled, as they are on macOS, which makes Ray use
  loopback.
- On a machine with TPUs it asks Google's metadata service about them. So it is told that there are none,
  and `RAY_OVERRIDE_RESOURCES`, which would override that, may not name them.
- Its agent fetches TPU metrics from an address in one environment variable, and exports events to an address in
  another. Both variables are cleared.

Preventing the first two relies on private parts of Ray. If a version of Ray lacks those parts, no cluster is started.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator
from unittest import mock

from coterie.exceptions import ConfigError

# Ray's own processes, and so its tasks, inherit these variables.
_ENVIRONMENT = {
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_DASHBOARD_AGGREGATOR_AGENT_EVENTS_EXPORT_ADDR": "",
    "TPU_DEVICE_PLUGIN_ADDR": "",
}
_RESOURCES = {"TPU": 0}


def start(cpus: int) -> None:
    """Start a cluster, and connect this process to it. `ray.shutdown` ends it."""
    with _loopback_only():
        import ray

        ray.init("local", num_cpus=cpus, resources=dict(_RESOURCES), include_dashboard=False)


def serve(cpus: int, port: int, client_port: int) -> None:
    """Run a cluster at ``ray://127.0.0.1:client_port`` until this process is terminated."""
    options = ["--head", "--block", "--include-dashboard=false", f"--resources={json.dumps(_RESOURCES)}"]
    options += [f"--num-cpus={cpus}", f"--port={port}", f"--ray-client-server-port={client_port}"]
    with _loopback_only():
        import ray.scripts.scripts

        ray.scripts.scripts.start(options)


def _do_nothing(*_: object, **__: object) -> None:
    pass


@contextlib.contextmanager
def _loopback_only() -> Iterator[None]:
    """Change how Ray starts a head inside the ``with`` block."""
    if "TPU" in json.loads(os.environ.get("RAY_OVERRIDE_RESOURCES") or "{}"):
        raise ConfigError(
            "RAY_OVERRIDE_RESOURCES names TPUs, so Ray would ask Google's metadata service about them. "
            "Remove them from the variable, or call ray.init() before you open the pool"
        )
    with contextlib.ExitStack() as changes:
        # Avoid `mock.patch.dict`, because other threads would see an empty environment while it restores the old one.
        for name, value in _ENVIRONMENT.items():
            if name in os.environ:
                changes.callback(os.environ.update, {name: os.environ[name]})
            else:
                changes.callback(os.environ.pop, name, None)
            os.environ[name] = value
        try:
            changes.enter_context(mock.patch("ray._private.ray_constants.ENABLE_RAY_CLUSTER", new=False))
            changes.enter_context(mock.patch("ray._private.node.Node.start_api_server", new=_do_nothing))
        except (AttributeError, ImportError) as error:
            import ray

            raise ConfigError(
                f"Coterie cannot start Ray {ray.__version__} so that it talks to this machine only. "
                "Call ray.init() before you open the pool, or give the address of a cluster: engine='ray://host:port'"
            ) from error
        yield
