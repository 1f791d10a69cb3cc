"""A holder in a process of its own, the faults of its path, and a rival that waits for what it holds."""

from __future__ import annotations

import contextlib
import json
import queue
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import coterie
from paths import Route, drop_packets, pass_packets
from support.waiting import TIMEOUT


class Holder:
    """Runs `holder_program.py` on a path to a cluster. Its first connection leads to the server number `first`."""

    def __init__(self, cluster, path, name, ttl, first):
        self.name = name
        self.path = path
        self._route = Route(path, cluster.scheme, cluster.ports[first:] + cluster.ports[:first])
        command = [sys.executable, Path(__file__).with_name("holder_program.py")]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        secret = cluster.secret and cluster.secret.decode()
        settings = {
            "url": self._route.url,
            "secret": secret,
            "name": name,
            "ttl": ttl,
            "timeout": TIMEOUT / 2,
        }
        print(json.dumps(settings), file=self._process.stdin, flush=True)

    def ask(self, method):
        """Call a method of the program. Return its result, or raise its error."""
        print(method, file=self._process.stdin, flush=True)
        answer = json.loads(self._process.stdout.readline())
        if "error" in answer:
            raise getattr(coterie, answer["error"], coterie.CoterieError)(f"{self.name}: {answer['text']}")
        return answer["result"]

    @contextlib.contextmanager
    def lost_packets(self):
        if self.path == "direct":
            self.ask("lose_packets")
        for relay in self._route.relays:
            relay.filter(drop_packets)
        yield
        for relay in self._route.relays:
            relay.filter(pass_packets)
        if self.path == "direct":
            self.ask("pass_packets")

    @contextlib.contextmanager
    def paused_client(self):
        self._process.send_signal(signal.SIGSTOP)
        yield
        self._process.send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def restarted_proxy(self):
        """Stop the forwarder, the balancer, or the proxies of the published ports."""
        assert self._route.relays
        for relay in self._route.relays:
            relay.stop()
        yield
        for relay in self._route.relays:
            relay.start()

    def kill(self):
        self._process.kill()
        self._process.wait()

    def close(self):
        self.kill()
        self._process.stdin.close()
        self._process.stdout.close()
        self._route.close()


class Rival:
    """Waits for a holder's lock and for its item, and notes when it gets them."""

    def __init__(self, client, name, ttl):
        self.lock_at = None
        self.item_at = None
        self.token = None
        self._lock = client.lock(name, ttl=ttl)
        self._queue = client.queue(name, ttl=ttl)
        self._closing = threading.Event()
        self._threads = [
            threading.Thread(target=self._repeat, args=(attempt,), daemon=True)
            for attempt in (self._take_lock, self._take_item)
        ]
        for thread in self._threads:
            thread.start()

    def _repeat(self, attempt):
        while not self._closing.is_set():
            with contextlib.suppress(queue.Empty, coterie.UnavailableError, coterie.UnknownOutcomeError):
                if attempt():
                    return

    def _take_lock(self):
        if not self._lock.acquire(timeout=2):
            return False
        self.token = self._lock.token
        self.lock_at = time.monotonic()
        self._lock.release()
        return True

    def _take_item(self):
        with self._queue.get(timeout=2):
            self.item_at = time.monotonic()
        return True

    def stop(self):
        """Begin to close, so that many rivals can do so together."""
        self._closing.set()

    def close(self):
        self.stop()
        for thread in self._threads:
            thread.join()
