"""`coterie proxy`: a load balancer as a process of its own."""

from __future__ import annotations

import argparse
import contextlib
import re
import signal
import time

from coterie import balance, ring
from coterie._cli._shared import add_settings, add_trust, log_to_stderr, settings_of, trust
from coterie._cluster.connect.synchronous import Service, connect
from coterie.exceptions import ConfigError

_POLICIES: dict[str, type[balance.Balancer[str]]] = {
    "round-robin": balance.RoundRobin,
    "least-connections": balance.LeastConnections,
    "random": balance.Random,
    "power-of-two-choices": balance.PowerOfTwoChoices,
    "peak-ewma": balance.PeakEwma,
}


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = (
        "Passes requests on to backends until SIGTERM or Ctrl-C, and then lets the open ones end."
    )
    command.add_argument(
        "--to",
        required=True,
        metavar="HOST:PORT,…",
        help="the backends; or coterie://HOST:PORT/NAME, which follows client.service(NAME) of a cluster",
    )
    command.add_argument(
        "--policy",
        choices=[*_POLICIES, "client"],
        default="least-connections",
        help="how a backend is chosen; client: always the same one for an address (default %(default)s)",
    )
    add_settings(command, balance.Proxy, without=("balancer",))
    command.add_argument("--metrics", metavar="HOST:PORT", help="serve /metrics for Prometheus")
    add_trust(command)


def run(args: argparse.Namespace) -> int:
    """Serve until SIGTERM or Ctrl-C."""
    log_to_stderr()
    if args.listen is None:
        raise ConfigError("listen: it is missing; name the address for clients, such as 127.0.0.1:8000")
    settings = settings_of(args, balance.Proxy)
    with contextlib.ExitStack() as stack:
        backends: Service | list[str] = [each.strip() for each in args.to.split(",") if each.strip()]
        if url := re.fullmatch(r"(coterie://[^/]+)/(.+)", args.to):
            backends = stack.enter_context(connect(url[1], **trust(args))).service(url[2])
        elif not backends:
            raise ConfigError("to: it names no backend")
        elif any(trust(args).values()):
            raise ConfigError(
                "--secret-file and --tls-… are for a cluster, as in --to coterie://HOST:PORT/NAME; clients get --certificate"
            )
        elif args.authorities and not any(each.startswith("https://") for each in backends):
            raise ConfigError("authorities: they are for backends with https:// addresses, and there is none")
        if args.policy == "client":
            balancer: balance.Balancer[str] = balance.Hashed(ring.Maglev(list(backends)))
            balancer._follow(backends)
        else:
            balancer = _POLICIES[args.policy](backends)
        proxy = stack.enter_context(balance.Proxy(settings.pop("listen"), balancer, **settings))
        if args.metrics is not None:
            from coterie import metrics  # noqa: PLC0415 - slow to import, and few runs need it

            stack.enter_context(metrics.serve(args.metrics, proxy))
        # A list, because a handler that sets an `Event` would wait for the lock that its own thread holds.
        signals: list[int] = []
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda number, _: signals.append(number))
        print(f"listens on {proxy.address}", flush=True)
        while not signals:
            time.sleep(0.05)
    return 0
