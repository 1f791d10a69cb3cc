"""Metrics in the text format of Prometheus, and an HTTP server for them and for health checks."""

from __future__ import annotations

import contextlib
import itertools
import json
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Literal, NamedTuple
from urllib.parse import parse_qs

from coterie._base.address import join_host_port, split_listener
from coterie._base.system.sockets import NEEDS_ADDRESS_REUSE
from coterie._base.system.usage import own_usage
from coterie.exceptions import ConfigError

#: Health checks by URL path. Each returns a problem, or an empty string if there is none.
Probes = Mapping[str, Callable[[], str]]


class Sample(NamedTuple):
    """A value of one time series. Its name is the metric's name plus a suffix such as ``_total``."""

    name: str
    labels: dict[str, str]
    value: float


class Metric(NamedTuple):
    """A metric. It has no samples if its value is currently unknown."""

    name: str
    kind: Literal["gauge", "counter", "histogram"]
    text: str
    samples: list[Sample]


def new_gauge(name: str, text: str, value: float | None, /, **labels: str) -> Metric:
    """Return a gauge with one sample, or with none."""
    return Metric(name, "gauge", text, [] if value is None else [Sample(name, labels, float(value))])


def new_counter(name: str, text: str, value: float | None, /, **labels: str) -> Metric:
    """Return a counter with one sample, or with none."""
    samples = [] if value is None else [Sample(f"{name}_total", labels, float(value))]
    return Metric(name, "counter", text, samples)


def histogram_samples(
    name: str, labels: dict[str, str], bounds: Sequence[float], counts: Sequence[int], total: float
) -> list[Sample]:
    """Return the samples of a histogram. `counts` has one number for each bound, and one for the rest."""
    running_counts = list(itertools.accumulate(counts))
    buckets = zip([*map(str, map(float, bounds)), "+Inf"], running_counts, strict=True)
    return [
        *(Sample(f"{name}_bucket", labels | {"le": bound}, float(count)) for bound, count in buckets),
        Sample(f"{name}_sum", labels, float(total)),
        Sample(f"{name}_count", labels, float(running_counts[-1])),
    ]


def merge_metrics(metrics: Iterable[Metric]) -> list[Metric]:
    """Join the samples of metrics with the same name, because Prometheus accepts each name only once."""
    merged: dict[str, Metric] = {}
    for metric in metrics:
        merged.setdefault(metric.name, metric._replace(samples=[])).samples.extend(metric.samples)
    return list(merged.values())


class Server:
    """Serves ``/metrics`` and the health checks in a background thread."""

    def __init__(self, address: str, read: Callable[[], list[Metric]], probes: Probes) -> None:
        host, port = split_listener(address)

        class HttpServer(ThreadingHTTPServer):
            address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
            allow_reuse_address = NEEDS_ADDRESS_REUSE

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                status, kind, text = _answer(self.path, read, probes)
                body = text.encode()
                self.send_response(status)
                self.send_header("Content-Type", kind)
                self.send_header("Content-Length", str(len(body)))
                # The client of a health probe may have disconnected in the meantime.
                with contextlib.suppress(ConnectionError):
                    self.end_headers()
                    self.wfile.write(body)

            def log_message(self, *_: object) -> None:
                """Log nothing: Prometheus asks every few seconds."""

        try:
            self._server = HttpServer((host, port), Handler)
        except OSError as error:
            raise ConfigError(f"metrics cannot be served at {address}: {error.strerror or error}") from None
        self.url = f"http://{join_host_port(host, self._server.server_port)}"
        self._thread = threading.Thread(
            target=self._server.serve_forever, name="coterie-metrics", daemon=True
        )
        self._thread.start()

    def is_serving(self) -> bool:
        """Return whether the server has not been closed."""
        return self._thread.is_alive()

    def close(self) -> None:
        """Stop the server."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


def has_port(address: str) -> bool:
    """Return whether an address is ``host:port`` or ``:port``."""
    try:
        split_listener(address)
    except ValueError:
        return False
    return True


def _answer(target: str, read: Callable[[], list[Metric]], probes: Probes) -> tuple[HTTPStatus, str, str]:
    """Return the status, the content type and the body of the response to a GET request."""
    path, _, query = target.partition("?")
    if path == "/metrics":
        names = parse_qs(query).get("name[]")
        text = "".join(_text(metric, names) for metric in [*_process(), *read()])
        return HTTPStatus.OK, "text/plain; version=0.0.4; charset=utf-8", text
    if path not in probes:
        return HTTPStatus.NOT_FOUND, "text/plain", "try /metrics, /health, /livez or /readyz\n"
    reason = probes[path]()
    body = json.dumps({"health": "false" if reason else "true", "reason": reason})
    return HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK, "application/json", body


def _process() -> Iterator[Metric]:
    """Return the process metrics that `prometheus_client` also provides."""
    usage = own_usage()
    for name, text, value in (
        ("process_max_fds", "Files that the process may open.", usage.files_max),
        ("process_open_fds", "Open files and connections.", usage.open_files),
        ("process_resident_memory_bytes", "Resident memory.", usage.resident_bytes),
        ("process_virtual_memory_bytes", "Virtual memory.", usage.virtual_bytes),
    ):
        if value is not None:
            yield new_gauge(name, text, value)
    yield new_counter("process_cpu_seconds", "CPU time.", time.process_time())


def _text(metric: Metric, names: list[str] | None) -> str:
    """Return a metric's samples with these names (None: all), in the text format of Prometheus."""
    title = f"{metric.name}_total" if metric.kind == "counter" else metric.name
    lines = []
    for name, labels, value in metric.samples:
        if names is None or name in names:
            inside = ",".join(f'{label}="{_escaped(text)}"' for label, text in labels.items())
            lines.append(f"{name}{{{inside}}} {value!r}\n")
    return f"# HELP {title} {metric.text}\n# TYPE {title} {metric.kind}\n{''.join(lines)}" if lines else ""


def _escaped(text: str) -> str:
    # Escape backslashes first, or the backslashes that the other two replacements add would be doubled.
    return text.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
