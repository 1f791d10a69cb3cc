"""Metrics of members, pools and balancers, for Prometheus.

`register` adds them to the registry of ``prometheus_client``, which the program exposes. `serve` exposes them by itself,
without another package; it is what ``coterie member --metrics`` does. Where a figure is the same as one of etcd, it has etcd's
name, so that alerts and dashboards for etcd work.
"""

from __future__ import annotations

import json
import resource
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple, Self, TypeAlias

from coterie._client.arguments import address as checked_address, refused
from coterie._member import figures
from coterie._member.member import Member
from coterie._pool.asynchronous import Pool as AsyncPool
from coterie._pool.executor import Executor
from coterie._pool.pool import Pool
from coterie._proxy import Proxy
from coterie.balance import Balancer
from coterie.exceptions import ConfigError

__all__ = ["MetricsServer", "register", "serve"]


#: What can be measured.
Source: TypeAlias = Member | Pool | AsyncPool | Executor | Balancer[Any] | Proxy


class _Metric(NamedTuple):
    """A metric with its samples, each with its labels. The samples of a counter get a name that ends with ``_total``."""

    name: str
    is_counter: bool
    text: str
    samples: list[tuple[dict[str, str], float]]


_Reader: TypeAlias = Callable[[], Iterable[_Metric]]
# What is registered, by registry. One collector reads all, because the samples of a name belong together.
_registered: weakref.WeakKeyDictionary[Any, list[_Reader]] = weakref.WeakKeyDictionary()


def register(source: Source, *, name: str = "", registry: Any = None) -> None:
    """Add the metrics of a member, a pool or a balancer to a registry of ``prometheus_client``.

    They vanish when the program no longer refers to the source.

    Parameters
    ----------
    source : Member, Pool, Executor, Balancer or Proxy
        What to measure. It is read each time that the metrics are collected, and costs nothing in between.
    name : str, optional
        The value of the label ``pool`` or ``balancer``, by default the name of the pool or the class. Two sources in one
        registry need different names. A member has its own name, in the label ``member``.
    registry : prometheus_client.CollectorRegistry, optional
        The registry; by default the one that ``prometheus_client`` uses for everything.

    Raises
    ------
    ConfigError
        ``prometheus_client`` is not installed.

    Examples
    --------
    >>> import coterie
    >>> def expose(member, pool):  # together with the program's own metrics
    ...     import prometheus_client
    ...
    ...     coterie.metrics.register(member)
    ...     coterie.metrics.register(pool, name="thumbnails")
    ...     prometheus_client.start_http_server(9433)
    """
    try:
        core = import_module("prometheus_client.core")  # an optional dependency
    except ModuleNotFoundError:
        raise ConfigError(
            "prometheus_client is not installed: `pip install prometheus_client`, or use coterie.metrics.serve"
        ) from None
    read, registry = _reader(source, name), core.REGISTRY if registry is None else registry
    if registry in _registered:
        _registered[registry].append(read)
        return
    readers = _registered[registry] = [read]

    class Collector:
        """Reads the metrics when somebody asks for them."""

        def collect(self) -> Iterator[Any]:
            for metric in _collect(readers):
                kind = core.CounterMetricFamily if metric.is_counter else core.GaugeMetricFamily
                labels = list(metric.samples[0][0]) if metric.samples else []
                family = kind(metric.name, metric.text, labels=labels)
                for values, number in metric.samples:
                    family.add_metric([values[label] for label in labels], number)
                yield family

        def describe(self) -> list[Any]:
            return []  # otherwise the registry would collect at once

    registry.register(Collector())


def serve(address: str, *sources: Source) -> MetricsServer:
    """Serve metrics over HTTP, in a thread: ``/metrics`` for Prometheus, and ``/health``.

    ``/health`` answers with status 200 if each member among the sources could carry out a write now, and else with 503 and
    the reason. Everybody who reaches the address can read the metrics, so it should not be a public one.

    Parameters
    ----------
    address : str
        ``host:port`` at which to listen. Port 0 picks a free port.
    *sources : Member, Pool, Executor, Balancer or Proxy
        What to measure.

    Returns
    -------
    MetricsServer
        The running server, which ends with `close` or with the program.

    Raises
    ------
    ConfigError
        Nobody can listen at `address`.

    Examples
    --------
    >>> import tempfile
    >>> from urllib.request import urlopen
    >>> import coterie
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     with coterie.Member("a", listen="127.0.0.1:0", data_dir=folder) as member:
    ...         with coterie.metrics.serve("127.0.0.1:0", member) as server:
    ...             print(urlopen(f"{server.url}/health").read().decode())
    {"health": "true", "reason": ""}
    """
    return MetricsServer(address, sources)


class MetricsServer:
    """A server of metrics, made by `serve`.

    Attributes
    ----------
    url : str
        The address of the server, to which ``/metrics`` and ``/health`` are added.

    Examples
    --------
    >>> import coterie
    >>> with coterie.metrics.serve("127.0.0.1:0") as server:
    ...     server.url.startswith("http://127.0.0.1:")
    True
    """

    def __init__(self, address: str, sources: Iterable[Source]) -> None:
        host, _, port = checked_address("address", address).rpartition(":")
        if not (port.isdecimal() and int(port) <= 65_535):
            raise refused("address", address, "'host:port', with a port from 0 to 65535")
        sources = tuple(sources)
        readers = [_process, *(_reader(source, "") for source in sources)]
        members = [source for source in sources if isinstance(source, Member)]

        class Handler(BaseHTTPRequestHandler):
            """Answers one request."""

            def do_GET(self) -> None:
                """Answer with the metrics, or with the health of the members."""
                match self.path.partition("?")[0]:
                    case "/metrics":
                        text = "".join(map(_text, _collect(readers)))
                        self._answer(HTTPStatus.OK, "text/plain; version=0.0.4; charset=utf-8", text)
                    case "/health":
                        reason = "; ".join(filter(None, map(figures.complaint, members)))
                        status = HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK
                        told = json.dumps({"health": "false" if reason else "true", "reason": reason})
                        self._answer(status, "application/json", told)
                    case _:
                        self._answer(HTTPStatus.NOT_FOUND, "text/plain", "try /metrics or /health\n")

            def _answer(self, status: HTTPStatus, kind: str, text: str) -> None:
                body = text.encode()
                self.send_response(status)
                self.send_header("Content-Type", kind)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: object) -> None:
                """Log nothing: Prometheus asks every few seconds."""

        try:
            self._server = ThreadingHTTPServer((host, int(port)), Handler)
        except OSError as error:
            raise ConfigError(f"metrics cannot be served at {address}: {error.strerror or error}") from None
        self.url = f"http://{host}:{self._server.server_port}"
        self._thread = threading.Thread(
            target=self._server.serve_forever, name="coterie-metrics", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """End the server."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _reader(source: Source, name: str) -> _Reader:
    """Return the function that reads the metrics of a source, as long as the program refers to it."""
    read: Callable[[Any], Iterable[_Metric]]
    match source:
        case Member():
            if name:
                raise ConfigError("name= is for pools and balancers: a member has its own name")
            status = figures.read(source)
            # Like a counter of Prometheus, the number of leader changes begins at 0.
            read = partial(_member, first_term=status["term"] if status else 0)
        case Pool() | AsyncPool() | Executor():
            read = partial(_pool, name=name)
        case Balancer():
            read = partial(_balancer, name=name)
        case Proxy():
            read = partial(_proxy, name=name)
        case _:
            raise refused("source", source, "a Member, a Pool, an Executor, a Balancer or a Proxy")
    # A registry lives as long as the program, and must not keep a pool's processes alive.
    found = weakref.ref(source)
    return lambda: () if (living := found()) is None else read(living)


def _collect(readers: Iterable[_Reader]) -> Iterable[_Metric]:
    """Read all metrics. Those of several sources with the same name become one."""
    found: dict[str, _Metric] = {}
    for read in readers:
        for metric in read():
            found.setdefault(metric.name, metric._replace(samples=[])).samples.extend(metric.samples)
    return found.values()


def _gauge(name: str, text: str, value: float, /, **labels: str) -> _Metric:
    return _Metric(name, False, text, [(labels, float(value))])


def _counter(name: str, text: str, value: float, /, **labels: str) -> _Metric:
    return _Metric(name, True, text, [(labels, float(value))])


def _member(member: Member, first_term: int) -> Iterator[_Metric]:
    """Return what a member knows, and about the store what a majority has confirmed."""
    told = figures.read(member)
    if told is None:
        return  # it has stopped, as /health says
    who = {"member": member.name}
    gauge, counter = partial(_gauge, **who), partial(_counter, **who)
    yield gauge("etcd_server_has_leader", "Whether the member knows a leader.", told["leader"] is not None)
    yield gauge("etcd_server_is_leader", "Whether the member is the leader.", told["role"] == "leader")
    yield gauge("etcd_server_is_learner", "Whether the member is an observer.", told["role"] == "observer")
    text = "Terms since the metrics are served, each of which has one leader at most."
    yield counter("etcd_server_leader_changes_seen", text, max(0, told["term"] - first_term))
    yield gauge(
        "etcd_server_proposals_committed_total", "The last committed entry of the log.", told["commit"]
    )
    yield gauge("etcd_server_proposals_applied_total", "The last applied entry of the log.", told["applied"])
    yield gauge("etcd_server_proposals_pending", "Requests that wait at the member.", told["pending"])
    yield gauge("etcd_server_quota_backend_bytes", "The quota of the store.", told["quota"])
    others = [each for each in told["members"] if each["id"] != told["id"]]
    links = [(who | {"Remote": each["name"]}, float(each["connected"])) for each in others]
    text = "Whether there is a connection to the other member."
    yield _Metric("etcd_network_active_peers", False, text, links)
    yield counter("coterie_disk_syncs", "Syncs of the journal.", told["syncs"])
    if told["disk_free"] is not None:
        yield gauge(
            "coterie_disk_free_bytes", "Free space on the disk with the member's data.", told["disk_free"]
        )
    text = "The time of the fastest of the last three syncs, or of a longer one that still runs."
    yield gauge("coterie_disk_sync_seconds", text, max(told["sync_seconds"] or 0, told["syncing_for"] or 0))
    for name, count in told["network"].items():
        yield counter(f"coterie_network_{name}", f"Connections, frames or bytes: {name}.", count)
    store = told["store"]
    yield gauge("coterie_has_majority", "Whether a majority confirms the leader.", store is not None)
    if store is not None:
        revision, _, keys, leases, size, alarm, _ = store
        yield gauge("etcd_mvcc_db_total_size_in_bytes", "The size of the store.", size)
        yield gauge("coterie_store_revision", "The revision of the store.", revision)
        yield gauge("coterie_store_keys", "Keys, with those of locks and elections.", keys)
        yield gauge("coterie_store_leases", "Leases.", leases)
        yield gauge("coterie_store_alarm", "Whether the store refuses new data, because it was full.", alarm)
    if (archive := told["archive"]) is not None:
        yield gauge("coterie_archive_runs", "Whether a process archives the cluster.", archive.runs)
        yield gauge(
            "coterie_archive_has_gap", "Whether changes are missing in the archive.", bool(archive.gap)
        )


def _pool(pool: Any, name: str) -> Iterator[_Metric]:
    told = pool.stats()
    who = {"pool": name or told.name}
    yield _counter("coterie_pool_items", "Items that are done.", told.done, **who)
    yield _gauge("coterie_pool_waiting", "Items that wait.", told.waiting, **who)
    yield _gauge("coterie_pool_workers", "Workers that run.", len(told.workers), **who)
    yield _counter("coterie_pool_deaths", "Workers that have died.", told.deaths, **who)
    for kind in ("user_code", "pickling", "transport"):
        text = f"Seconds that workers have spent on {kind.replace('_', ' ')}."
        yield _counter(f"coterie_pool_{kind}_seconds", text, getattr(told, kind), **who)
    yield _gauge("coterie_pool_memory_bytes", "Shared memory in use.", told.memory_used, **who)
    yield _gauge("coterie_pool_memory_limit_bytes", "Limit of the shared memory.", told.memory_limit, **who)


def _balancer(balancer: Any, name: str) -> Iterator[_Metric]:
    told, name = balancer.stats(), name or type(balancer).__name__
    for backend, each in told.backends.items():
        who = {"balancer": name, "backend": str(backend)}
        gauge, counter = partial(_gauge, **who), partial(_counter, **who)
        yield counter("coterie_balancer_picks", "Requests that were given to the backend.", each.picks)
        yield counter("coterie_balancer_failures", "Requests that failed.", each.failures)
        yield gauge("coterie_balancer_in_flight", "Requests that have not ended.", each.in_flight)
        if each.latency is not None:
            yield gauge("coterie_balancer_latency_seconds", "Expected latency.", each.latency)
        is_active = each.state in ("active", "warming")
        yield gauge("coterie_balancer_is_active", "Whether the backend gets requests.", is_active)


def _proxy(proxy: Proxy, name: str) -> Iterator[_Metric]:
    """Return the figures of a proxy, and those of its balancer with the same name."""
    told, name = proxy.stats(), name or "Proxy"
    gauge, counter = partial(_gauge, proxy=name), partial(_counter, proxy=name)
    yield counter("coterie_proxy_connections", "Connections of clients.", told.connections)
    yield gauge("coterie_proxy_open_connections", "Open connections.", told.connections_open)
    yield counter("coterie_proxy_requests", "Requests.", told.requests)
    yield gauge("coterie_proxy_open_requests", "Requests that have not ended.", told.requests_open)
    yield counter("coterie_proxy_repeated", "Requests that another backend got, too.", told.repeated)
    yield counter("coterie_proxy_refused", "Requests that no backend answered.", told.refused)
    yield from _balancer(proxy.balancer, name)


def _process() -> Iterator[_Metric]:
    """Return the figures of this process that `prometheus_client` has, too."""
    yield _gauge(
        "process_max_fds", "Files that the process may open.", resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    )
    files = Path("/proc/self/fd")
    if files.exists():
        yield _gauge("process_open_fds", "Open files and connections.", len(list(files.iterdir())))
    yield _counter("process_cpu_seconds", "Processor time.", time.process_time())


def _text(metric: _Metric) -> str:
    """Return a metric in the text format of Prometheus."""
    name = f"{metric.name}_total" if metric.is_counter else metric.name
    lines = [f"# HELP {name} {metric.text}", f"# TYPE {name} {'counter' if metric.is_counter else 'gauge'}"]
    for labels, value in metric.samples:
        inside = ",".join(f'{label}="{_escaped(text)}"' for label, text in labels.items())
        lines.append(f"{name}{{{inside}}} {value!r}")
    return "\n".join(lines) + "\n"


def _escaped(text: str) -> str:
    # Backslashes first, or those of the other two replacements would be doubled.
    return text.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")


def __dir__() -> list[str]:
    return sorted(__all__)
