"""`coterie proxy`: a load balancer as a process of its own."""

from __future__ import annotations

import argparse
import contextlib
import functools
import logging
import re
import resource
import signal
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, cast

from coterie import balance
from coterie._cli._shared import add_settings, add_trust, counted, log_to_stderr, settings_of, trust
from coterie._cluster.connect.synchronous import connect
from coterie.balance._proxy import hashed
from coterie.exceptions import ConfigError, CoterieError

if TYPE_CHECKING:
    from coterie.client import Service

_log = logging.getLogger("coterie.proxy")

_POLICIES: dict[str, Callable[[Iterable[str]], balance.Balancer[str]]] = {
    "round-robin": balance.RoundRobin,
    "least-connections": balance.LeastConnections,
    "random": balance.Random,
    "power-of-two-choices": balance.PowerOfTwoChoices,
    "peak-ewma": balance.PeakEwma,
    "client": hashed,
}
# Seconds that open requests get after a signal.
_GRACE = 30
_SERVICE = re.compile(r"(coterie://[^/]+)/(.+)")


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = (
        "Forwards requests to backends. After SIGTERM or Ctrl-C, it waits up to "
        f"{_GRACE} seconds for the open requests. A second signal ends the wait."
    )
    command.add_argument(
        "--to",
        required=True,
        action="append",
        metavar="HOST:PORT,…",
        help="the backends, also https://HOST:PORT and unix:/PATH; may be repeated. "
        "Or coterie://HOST:PORT/NAME, which follows client.service(NAME) of a cluster",
    )
    command.add_argument(
        "--route",
        action="append",
        dest="routes",
        metavar="[HOST][/PREFIX]=BACKENDS",
        help="other backends, as in --to, for the requests to a host or below a path; may be repeated. "
        "/static matches /static and /static/a, while /static/ does not match /static",
    )
    command.add_argument(
        "--policy",
        choices=_POLICIES,
        help="how a backend is chosen; client: always the same one for an address, or for the value of --sticky "
        "(default least-connections, and client with --sticky)",
    )
    add_settings(command, balance.Proxy, without=("balancer", "routes", "trusted_proxies"))
    command.add_argument(
        "--trusted-proxies",
        action="extend",
        type=lambda text: [] if text == "none" else _split([text]),
        metavar="NETWORK,…",
        help="addresses or networks whose X-Forwarded-* fields are passed on, or none; those of other clients are removed",
    )
    command.add_argument("--metrics", metavar="HOST:PORT", help="serve /metrics for Prometheus")
    cluster = command.add_argument_group(
        "connection to a cluster",
        "Only for coterie:// in --to or --route. For TLS with clients and backends, see --certificate and --authorities.",
    )
    add_trust(cast("argparse.ArgumentParser", cluster))


def run(args: argparse.Namespace) -> int:
    """Serve until SIGTERM or Ctrl-C."""
    log_to_stderr()
    if args.listen is None:
        raise ConfigError("listen: it is missing; name the address for clients, such as 127.0.0.1:8000")
    settings = settings_of(args, balance.Proxy)
    routes: dict[str, list[str]] = {}
    for text in args.routes or ():
        route, _, backends = text.partition("=")
        routes.setdefault(route, []).append(backends)
    _check(args, [*args.to, *(each for texts in routes.values() for each in texts)])
    _raise_descriptor_limit(args.connections)
    sources: list[_Source] = []
    with contextlib.ExitStack() as stack:

        def balancer(option: str, texts: list[str]) -> balance.Balancer[str]:
            policy = _POLICIES[args.policy or ("client" if args.sticky else "least-connections")]
            if url := next(filter(None, map(_SERVICE.fullmatch, texts)), None):
                if len(texts) > 1:
                    raise ConfigError(
                        f"{option}: the service {url[0]} cannot be combined with other backends"
                    )
                source = stack.enter_context(contextlib.closing(_Source(url[1], url[2], args, policy)))
                sources.append(source)
                return source.balancer
            if not _split(texts):
                raise ConfigError(f"{option}: it names no backend")
            return policy(_split(texts))

        settings["routes"] = {route: balancer("routes", texts) for route, texts in routes.items()} or None
        proxy = stack.enter_context(
            balance.Proxy(settings.pop("listen"), balancer("to", args.to), **settings)
        )
        if args.metrics is not None:
            from coterie import metrics  # noqa: PLC0415 - slow to import, and few runs need it

            stack.enter_context(metrics.serve(args.metrics, proxy))
        _serve_until_signal(proxy, sources)
    return 0


class _Source:
    """A service and its balancer. A restore of the cluster closes every client, so this one connects again."""

    def __init__(
        self,
        url: str,
        name: str,
        args: argparse.Namespace,
        policy: Callable[[Iterable[str]], balance.Balancer[str]],
    ) -> None:
        self._connect, self._name = functools.partial(connect, url, **trust(args)), name
        self._client = self._connect()
        self._next: Service | None = None
        with contextlib.ExitStack() as on_error:
            on_error.callback(self.close)
            self.balancer = policy(self._client.service(name))
            on_error.pop_all()

    def renew(self) -> None:
        """Follow the service in a restored cluster. The old backends stay until a server has registered there."""
        with contextlib.suppress(CoterieError):  # the next call tries again
            if self._client._core.is_closed():
                self._client, self._next = self._connect(), None
            elif self.balancer._source._core is self._client._core:
                return
            if self._next is None:
                self._next = self._client.service(self._name)
            if len(self._next):
                self.balancer._follow(self._next)
                _log.info("follows the service %r again", self._name)

    def close(self) -> None:
        self._client.close()


def _serve_until_signal(proxy: balance.Proxy, sources: list[_Source]) -> None:
    # A list, because a handler that sets an `Event` would wait for the lock that its own thread holds.
    signals: list[int] = []
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda number, _: signals.append(number))
    # Users of nginx send these for a new certificate or log file, which the proxy looks for each second anyway.
    for number in (signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, signal.SIG_IGN)
    print(f"listens on {proxy.address}", flush=True)
    while not signals:
        time.sleep(0.05)
        for source in sources:
            source.renew()
    # If nobody reads stderr, logging blocks this thread or the exit forever. SIGALRM then ends the process.
    signal.alarm(_GRACE + 15)
    proxy._refuse_more()  # not `close`, whose wait a second signal could not end
    began = time.monotonic()
    if count := proxy.stats().requests_open:
        _log.info(
            "waiting up to %d seconds for %s; press Ctrl-C or send SIGTERM again to exit now",
            _GRACE,
            counted(count, "open request"),
        )
    while proxy._is_busy(began) and len(signals) < 2 and time.monotonic() < began + _GRACE:
        time.sleep(0.01)
    count = proxy.stats().requests_open
    proxy.close(0)
    if count:
        _log.warning("closed the connections of %s", counted(count, "unfinished request"))


def _split(texts: list[str]) -> list[str]:
    return [each.strip() for text in texts for each in text.split(",") if each.strip()]


def _check(args: argparse.Namespace, backends: list[str]) -> None:
    """Refuse options that would have no effect."""
    if args.sticky and args.policy not in (None, "client"):
        raise ConfigError(f"sticky: it needs --policy client, not {args.policy}")
    if any(map(_SERVICE.fullmatch, backends)):
        return
    if any(trust(args).values()):
        raise ConfigError(
            "--secret-file and --tls-… are for a cluster, as in --to coterie://HOST:PORT/NAME; clients get --certificate"
        )
    if not any(each.startswith("https://") for each in _split(backends)):
        if args.authorities:
            raise ConfigError("authorities: they are for backends with https:// addresses, and there is none")
        if args.backend_alpn:
            raise ConfigError("backend_alpn: it is for backends with https:// addresses, and there is none")


def _raise_descriptor_limit(connections: int) -> None:
    # For each client its connection, one to a backend, and a file for its body.
    wanted = 3 * connections + 256
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return
    # macOS has a further limit, which the hard one does not show.
    for limit in (wanted if hard == resource.RLIM_INFINITY else min(wanted, hard), 10_240):
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, limit), hard))
            soft = max(soft, limit)
            break
    if soft < 2 * connections:
        _log.warning(
            "the limit of %d open files is too low for %d connections; raise it (ulimit -Hn), or lower --connections",
            soft,
            connections,
        )
