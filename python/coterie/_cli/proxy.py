"""`coterie proxy`: a load balancer as a process of its own."""

from __future__ import annotations

import argparse
import inspect
import logging
import re
import signal
import time
from contextlib import ExitStack
from typing import Any

from coterie._cli.command import add_settings, add_trust, trust
from coterie.exceptions import ConfigError

_POLICIES = {
    "round-robin": "RoundRobin",
    "least-connections": "LeastConnections",
    "random": "Random",
    "power-of-two-choices": "PowerOfTwoChoices",
    "peak-ewma": "PeakEwma",
}


def add(commands: Any, *, is_wanted: bool) -> None:
    """Add the command to the argument parser of `coterie`; its options only if it is wanted.

    They are read off the class `Proxy`, whose import would delay the start of every member.
    """
    command = commands.add_parser(
        "proxy",
        help="balance HTTP or TCP connections over several backends",
        description="Passes requests on to backends until SIGTERM or Ctrl-C, and then lets the open ones end.",
    )
    if not is_wanted:
        return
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
    add_settings(command, "coterie.balance", "Proxy", without=("balancer",))
    command.add_argument("--metrics", metavar="HOST:PORT", help="serve /metrics for Prometheus")
    add_trust(command)
    command.set_defaults(run=_run)


def _run(chosen: argparse.Namespace) -> int:
    from coterie import balance, client, connect, ring  # noqa: PLC0415 - other commands do without

    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    if chosen.listen is None:
        raise ConfigError("listen: it is missing; name the address for clients, such as 127.0.0.1:8000")
    settings = {
        name: value
        for name, value in vars(chosen).items()
        if name in inspect.signature(balance.Proxy).parameters
    }
    with ExitStack() as stack:
        backends: client.Service | list[str] = [each.strip() for each in chosen.to.split(",") if each.strip()]
        if found := re.fullmatch(r"(coterie://[^/]+)/(.+)", chosen.to):
            backends = stack.enter_context(connect(found[1], **trust(chosen))).service(found[2])
        elif not backends:
            raise ConfigError("to: it names no backend")
        elif any(trust(chosen).values()):
            raise ConfigError(
                "--secret-file and --tls-… are for a cluster, as in --to coterie://HOST:PORT/NAME; clients get --certificate"
            )
        elif chosen.authorities and not any(each.startswith("https://") for each in backends):
            raise ConfigError("authorities: they are for backends with https:// addresses, and there is none")
        if chosen.policy == "client":
            balancer = balance.Hashed(ring.Maglev(list(backends)))
            balancer._follow(backends)
        else:
            balancer = getattr(balance, _POLICIES[chosen.policy])(backends)
        proxy = stack.enter_context(balance.Proxy(settings.pop("listen"), balancer, **settings))
        if chosen.metrics is not None:
            from coterie import metrics  # noqa: PLC0415 - see above

            stack.enter_context(metrics.serve(chosen.metrics, proxy))
        # A list, because a handler that sets an `Event` would wait for the lock that its own thread holds.
        signals: list[int] = []
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda number, _: signals.append(number))
        print(f"listens on {proxy.address}", flush=True)
        while not signals:
            time.sleep(0.05)
    return 0
