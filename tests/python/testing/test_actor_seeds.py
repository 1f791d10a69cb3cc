"""A seed gives the same run on every system and every Python, whatever its hash seed."""

import asyncio
import hashlib
import random
import time

import pytest

from coterie.testing import actors


def count(client, log):
    for number in [n for n in range(3) if n != 1]:
        try:
            with client.lock(
                "door",
                timeout=random.choice([20, 30]),
            ):
                value = int(
                    client.kv.get("count", b"0"),
                )
                if value % 2:
                    client.counter("odd").add()
                elif number:
                    time.sleep(random.random())
                client.kv["count"] = str(value + 1)
        except TimeoutError:
            continue
        finally:
            log.append(("count", number, time.monotonic()))


async def mail(client, log):
    await asyncio.gather(*(client.queue("mails").put(name) for name in ("a", "b")))
    while len(log) < 30:
        async with await client.queue("mails").get(timeout=50) as item:
            log.append((item.value, item.tries, time.monotonic()))
        if item.value == b"b":
            return


@pytest.mark.slow
@pytest.mark.ci
def test_the_runs_of_these_seeds_are_known():
    digest = hashlib.sha256()

    @actors(seeds=range(30))
    def test(world):
        log = []
        for function in (count, mail, count):
            world.start(function, world.client, log)
        world.run()
        digest.update(repr((log, world.actors, world.now)).encode())

    test()
    assert digest.hexdigest()[:16] == "c48542713e1364f8"
