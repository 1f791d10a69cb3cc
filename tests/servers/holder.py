"""A process that takes a lock again and again, and writes down when it held it. `test_chaos.py` starts it.

Usage: holder.py ADDRESS FILE SEED. Each line of the file is written at once, because the process may be killed.
Times are those of a clock that all processes of the machine share.
"""

from __future__ import annotations

import json
import logging
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import coterie

TTL = 4.0


def hold(lock: coterie.client.Lock, fence: coterie.Fence, seconds: float, write: Callable[..., None]) -> None:
    """Hold the lock, and pass the fence once."""
    until, is_admitted = time.monotonic() + seconds, None
    while is_admitted is None or time.monotonic() < until:
        now = time.monotonic()
        if lock.lost.is_set():
            return
        write(held=lock.token, at=now)
        if is_admitted is None:
            is_admitted = fence.admits(lock.token)
            write(fence=lock.token, admitted=is_admitted, began=now, ended=time.monotonic())
        time.sleep(0.01)


def main(url: str, path: str, seed: int) -> None:
    """Take the lock until the process is killed."""
    rng = random.Random(seed)
    with Path(path).open("a", buffering=1) as file:

        def write(**record: Any) -> None:
            file.write(json.dumps(record | {"written": time.monotonic()}) + "\n")

        client = coterie.connect(url, timeout=4)
        fence = coterie.Fence(client.kv, "fence")
        while True:
            lock, wait = client.lock("job", ttl=TTL), rng.choice([0.3, 2, 10])
            begun = time.monotonic()
            try:
                if not lock.acquire(timeout=wait):
                    write(waited=time.monotonic() - begun, at_most=wait)
                    continue
                write(got=lock.token, at=time.monotonic())
                try:
                    # Some hold it for longer than it lasts without renewals.
                    hold(lock, fence, rng.choice([0.0, 0.05, 0.3, 1.5 * TTL]), write)
                finally:
                    lock.release()
            except coterie.CoterieError as error:
                write(error=type(error).__name__, text=str(error)[:200])


if __name__ == "__main__":
    logging.disable()
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
