"""The shop of `examples/web_service` under gunicorn, through two rolling deployments and killed members."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import coterie

SHOP = Path(__file__).parents[2] / "examples/web_service/shop.py"
# Each release is the one before with some text replaced: a constant, and then an attribute and a method.
RELEASES = {
    5: [],
    7: [("SHIPPING = 5", "SHIPPING = 7")],
    9: [
        ("SHIPPING = 7", "SHIPPING = 9"),
        ("self.charges = {}", "self.charges, self.latest = {}, None"),
        ("def charge(self, order, price):", "def bill(self, order, price):\n        self.latest = order"),
        ("ledger.charge(", "ledger.bill("),
    ],
}


class Customers:
    """Places orders, and remembers each charge that the shop has shown."""

    def __init__(self, port: int) -> None:
        self.port, self.stop = port, threading.Event()
        self.accepted, self.charges = list[str](), dict[str, int]()

    def ask(self, method: str, path: str) -> Any:
        """Repeat a request until it succeeds, as a client may with PUT and GET."""
        end = time.monotonic() + 90
        while True:
            assert time.monotonic() < end
            with (
                contextlib.suppress(OSError, HTTPException),
                contextlib.closing(HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection,
            ):
                connection.request(method, path)
                response = connection.getresponse()
                assert response.status in (200, 202, 503)
                if response.status != 503:
                    return json.loads(response.read())
            time.sleep(0.05)

    def look(self) -> None:
        for order, amount in self.ask("GET", "/charges")["charges"].items():
            assert self.charges.setdefault(order, amount) == amount, "a charge has changed"

    def order(self) -> None:
        for number in itertools.count():
            if self.stop.wait(0.01):
                return
            self.ask("PUT", f"/orders/{number}?article=tea")
            self.accepted.append(str(number))
            self.look()


def test_the_shop_loses_nothing_in_two_rolling_deployments_with_killed_members(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(coterie.Cluster(3, processes=True))
        (tmp_path / "secret").write_bytes(cluster.secret)
        # All releases accept from one socket, as if a load balancer were in front of them.
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        customers, source = Customers(listener.getsockname()[1]), SHOP.read_text(encoding="utf-8")

        def deploy(shipping: int) -> subprocess.Popen[bytes]:
            nonlocal source
            for old, new in RELEASES[shipping]:
                assert old in source
                source = source.replace(old, new)
            (directory := tmp_path / str(shipping)).mkdir()
            (directory / "shop.py").write_text(source, encoding="utf-8")
            command = [sys.executable, "-m", "gunicorn", "shop:app", "--workers=2", "--timeout=120"]
            command += ["--worker-class=uvicorn_worker.UvicornWorker", f"--bind=fd://{listener.fileno()}"]
            settings = {"SHOP_CLUSTER": cluster.url, "SHOP_SECRET_FILE": str(tmp_path / "secret")}
            settings["GUNICORN_CMD_ARGS"] = "--no-control-socket"
            server = subprocess.Popen(
                command,
                cwd=directory,
                env=os.environ | settings,
                pass_fds=[listener.fileno()],
                start_new_session=True,
            )
            stack.callback(end, server)
            return server

        def until(holds: Callable[[], bool]) -> None:
            deadline = time.monotonic() + 90
            while not holds():
                assert time.monotonic() < deadline
                if ordering.done():
                    ordering.result()
                time.sleep(0.05)

        def charge_more(shipping: int) -> None:
            def count() -> int:
                return [*customers.charges.values()].count(len("tea") + shipping)

            before = count()
            until(lambda: count() >= before + 10)

        threads, old = stack.enter_context(ThreadPoolExecutor(1)), deploy(5)
        stack.callback(customers.stop.set)
        ordering = threads.submit(customers.order)
        charge_more(5)
        for shipping in (7, 9):
            new = deploy(shipping)
            charge_more(shipping)
            cluster.kill(leader := cluster.wait_for_leader(60))
            charge_more(shipping)
            old.terminate()
            assert old.wait(90) == 0
            cluster.restart(leader)
            charge_more(shipping)
            old = new
        customers.stop.set()
        ordering.result()
        with cluster.connect(timeout=60) as client:
            until(lambda: client.queue("orders").qsize() == 0)
            assert client.queue("orders").failures() == []
            assert client.kv.count("coterie/cached/prices/") == 1
        until(lambda: customers.look() or customers.charges.keys() == set(customers.accepted))  # type: ignore[func-returns-value]


def end(server: subprocess.Popen[bytes]) -> None:
    """Kill a gunicorn with its workers."""
    if server.poll() is None:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()
