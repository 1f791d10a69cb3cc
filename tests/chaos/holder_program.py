"""A process that holds a lock and a queue's item. `holders.py` starts it.

The first line of its input has its settings, and each further line names a method of `Program`. It answers in JSON.
Times are those of a clock that all processes of the machine share.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import resource
import socket
import sys
import threading
import time

import coterie
from paths import drop_packets, pass_packets


class Program:
    def __init__(self, url, secret, name, ttl, timeout):
        self._client = coterie.connect(url, timeout=timeout, secret=secret and secret.encode())
        self._name = name
        self._timeout = timeout
        self._lock = self._client.lock(name, ttl=ttl)
        self._queue = self._client.queue(name, ttl=ttl)
        self._believed_at = 0.0
        self._file_limits = resource.getrlimit(resource.RLIMIT_NOFILE)

    def connect(self):
        self._client.kv.get("nothing")

    def take(self):
        """Take the item and the lock. Return the token."""
        self._queue.put("job")
        self._item = self._queue.get(timeout=self._timeout)
        assert self._lock.acquire(timeout=self._timeout)
        threading.Thread(target=self._keep_checking, daemon=True).start()
        return self._lock.token

    def _keep_checking(self):
        while self.holds():
            time.sleep(0.02)

    def holds(self):
        now = time.monotonic()
        if self._lock.lost.is_set():
            return False
        self._believed_at = now
        return True

    def believed_at(self):
        """Return the last time at which the lock did not count as lost."""
        return self._believed_at

    def work(self):
        """Read a key, write it, and read it again."""
        key, value = f"work/{self._name}", str(time.monotonic()).encode()
        self._client.kv.get(key)
        self._client.kv[key] = value
        assert self._client.kv[key] == value

    def finish_item(self):
        self._item.done()

    def release(self):
        self._lock.release()

    def lose_packets(self):
        """Drop the packets of all connections. A new socket would have no filter, so none can be opened."""
        self._descriptors = [int(name) for name in os.listdir("/proc/self/fd")]  # noqa: PTH208 - only names
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, self._file_limits[1]))
        assert self._filter(drop_packets)

    def pass_packets(self):
        self._filter(pass_packets)
        resource.setrlimit(resource.RLIMIT_NOFILE, self._file_limits)

    def _filter(self, change):
        """Apply a change to each TCP socket, and return their number."""
        count = 0
        for descriptor in self._descriptors:
            with contextlib.suppress(OSError):  # it is no socket, or is closed
                borrowed = socket.socket(fileno=descriptor)
                try:
                    if borrowed.family == socket.AF_INET:
                        change(borrowed)
                        count += 1
                finally:
                    borrowed.detach()
        return count


def main():
    logging.disable()
    program = Program(**json.loads(sys.stdin.readline()))
    for line in sys.stdin:
        try:
            answer = {"result": getattr(program, line.strip())()}
        except coterie.CoterieError as error:
            answer = {"error": type(error).__name__, "text": str(error)}
        print(json.dumps(answer), flush=True)  # noqa: T201 - the parent reads it


if __name__ == "__main__":
    main()
